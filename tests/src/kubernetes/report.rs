//! Runs named test steps and prints a table of their results.

use std::fmt::Write;
use std::time::{Duration, Instant};

use anyhow::{Result, bail};

/// Environment variable with comma-separated words. If set, only steps whose name contains one of
/// them run.
const ONLY_VAR: &str = "WEFT_E2E_ONLY";

/// The steps of one test and their results.
#[derive(Debug)]
pub struct Report {
    title: String,
    start: Instant,
    rows: Vec<Row>,
    only: Vec<String>,
}

#[derive(Debug)]
struct Row {
    name: String,
    elapsed: Duration,
    /// The step's measurement, or its error.
    outcome: Result<String, String>,
}

impl Report {
    /// Creates an empty report and prints its title.
    pub fn new(title: &str) -> Self {
        let only = std::env::var(ONLY_VAR).unwrap_or_default();
        let only = only.split(',').map(str::trim).filter(|word| !word.is_empty());
        let only = only.map(str::to_owned).collect();
        println!("{title}");
        Self { title: title.to_owned(), start: Instant::now(), rows: Vec::new(), only }
    }

    /// Runs a step that later steps depend on. If it fails, prints the table and returns the error.
    pub fn required_step<T>(
        &mut self,
        name: &str,
        work: impl FnOnce() -> Result<(T, String)>,
    ) -> Result<T> {
        let start = Instant::now();
        let (value, outcome) = match work() {
            Ok((value, measured)) => (Ok(value), Ok(measured)),
            Err(error) => {
                let text = format!("{error:#}");
                (Err(error), Err(text))
            }
        };
        self.add(name, start.elapsed(), outcome);
        if value.is_err() {
            self.print();
        }
        value
    }

    /// Runs a step once; its failure does not stop the following steps. Returns false if it failed.
    /// A step that `WEFT_E2E_ONLY` excludes is reported as skipped.
    pub fn step(&mut self, name: &str, work: impl FnOnce() -> Result<String>) -> bool {
        if !self.only.is_empty() && !self.only.iter().any(|word| name.contains(word)) {
            println!("           skipped: {name}");
            return true;
        }
        let start = Instant::now();
        let outcome = work();
        let passed = outcome.is_ok();
        self.add(name, start.elapsed(), outcome.map_err(|error| format!("{error:#}")));
        passed
    }

    fn add(&mut self, name: &str, elapsed: Duration, outcome: Result<String, String>) {
        let (verdict, text) = match &outcome {
            Ok(text) => ("ok  ", text),
            Err(text) => ("FAIL", text),
        };
        println!("[{:7.2}s] {verdict} {name}: {text}", self.start.elapsed().as_secs_f64());
        self.rows.push(Row { name: name.to_owned(), elapsed, outcome });
    }

    fn table(&self) -> String {
        let width = self.rows.iter().map(|row| row.name.chars().count()).max().unwrap_or(0);
        let mut text = format!("\n{}\n", self.title);
        let _ = writeln!(text, "  {:6}  {:width$}  {:>7}  MEASURED", "", "WHAT", "TIME");
        for row in &self.rows {
            let (verdict, outcome) = match &row.outcome {
                Ok(measured) => ("ok", measured.as_str()),
                // The full error was already printed when the step failed.
                Err(error) => ("FAILED", error.lines().next().unwrap_or_default()),
            };
            let seconds = row.elapsed.as_secs_f64();
            let _ = writeln!(text, "  {verdict:6}  {:width$}  {seconds:6.1}s  {outcome}", row.name);
        }
        text
    }

    fn print(&self) {
        println!("{}", self.table());
    }

    /// Prints the table. Fails if any step failed.
    pub fn finish(self) -> Result<()> {
        self.print();
        let failed = self.rows.iter().filter(|row| row.outcome.is_err()).count();
        if failed > 0 {
            bail!("{failed} of {} steps failed: see the table above", self.rows.len());
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failed_step_fails_the_report_and_is_in_the_table() {
        let mut report = Report::new("title");
        assert!(report.step("good", || Ok("42 pods".into())));
        assert!(!report.step("bad", || bail!("first line\nsecond line")));
        let table = report.table();
        assert!(table.contains("42 pods") && table.contains("FAILED"), "{table}");
        assert!(table.contains("first line") && !table.contains("second line"), "{table}");
        assert!(report.finish().is_err());
    }
}
