//! Ratios from repeated side-by-side measurements, and the thresholds that they must meet.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use serde_json::{Value, json};

/// Threshold that a ratio must meet.
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Threshold {
    /// Inclusive lower bound.
    AtLeast(f64),
    /// Inclusive upper bound.
    AtMost(f64),
}

impl Threshold {
    /// Returns true if `ratio` meets the threshold.
    pub fn is_met_by(self, ratio: f64) -> bool {
        match self {
            Self::AtLeast(bound) => ratio >= bound,
            Self::AtMost(bound) => ratio <= bound,
        }
    }
}

impl std::fmt::Display for Threshold {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::AtLeast(bound) => write!(f, ">= {bound}"),
            Self::AtMost(bound) => write!(f, "<= {bound}"),
        }
    }
}

/// A row of a benchmark's result table.
#[derive(Debug, Clone)]
pub struct Ratio {
    /// Short, stable key of the ratio in the baseline.
    pub name: String,
    /// Description of the numerator and denominator.
    pub what: String,
    /// The measured ratio of each round.
    pub rounds: Vec<f64>,
    /// Threshold for the median.
    pub threshold: Threshold,
    /// Degradation relative to the baseline that still counts as noise: 0.3 means 30%.
    pub slack: f64,
}

/// Returns the given quantiles (nearest rank), or NaN for an empty input.
pub fn quantiles<const N: usize>(
    figures: impl Iterator<Item = f64>,
    fractions: [f64; N],
) -> [f64; N] {
    let mut sorted: Vec<f64> = figures.collect();
    sorted.sort_by(f64::total_cmp);
    let last = sorted.len().saturating_sub(1);
    fractions.map(|fraction| {
        sorted.get((last as f64 * fraction).round() as usize).copied().unwrap_or(f64::NAN)
    })
}

/// Returns the median, or NaN for an empty input.
pub fn median(figures: &[f64]) -> f64 {
    let mut sorted = figures.to_vec();
    sorted.sort_by(f64::total_cmp);
    let middle = sorted.len() / 2;
    match sorted.len() {
        0 => f64::NAN,
        even if even % 2 == 0 => f64::midpoint(sorted[middle - 1], sorted[middle]),
        _ => sorted[middle],
    }
}

impl Ratio {
    /// Returns the median of all rounds, which is the value that is checked.
    pub fn median(&self) -> f64 {
        median(&self.rounds)
    }

    /// Returns the minimum and maximum of all rounds.
    pub fn range(&self) -> (f64, f64) {
        let fold = |f: fn(f64, f64) -> f64| self.rounds.iter().copied().fold(f64::NAN, f);
        (fold(f64::min), fold(f64::max))
    }

    /// Returns true if the median meets the threshold.
    pub fn is_ok(&self) -> bool {
        self.threshold.is_met_by(self.median())
    }

    fn to_json(&self) -> Value {
        let (min, max) = self.range();
        let (at_least, at_most) = match self.threshold {
            Threshold::AtLeast(bound) => (Some(bound), None),
            Threshold::AtMost(bound) => (None, Some(bound)),
        };
        json!({
            "name": self.name, "what": self.what, "ok": self.is_ok(),
            "median": self.median(), "min": min, "max": max, "rounds": self.rounds,
            "at_least": at_least, "at_most": at_most, "slack": self.slack,
        })
    }
}

/// Prints a table of the measured ratios and their thresholds.
pub fn print(ratios: &[Ratio]) {
    println!("{:<66} {:>7} {:>16} {:>9}", "ratio", "median", "[min, max]", "wanted");
    for ratio in ratios {
        let (min, max) = ratio.range();
        println!(
            "{:<66} {:>7.2} {:>16} {:>9}  {}",
            ratio.what,
            ratio.median(),
            format!("[{min:.2}, {max:.2}]"),
            ratio.threshold.to_string(),
            if ratio.is_ok() { "ok" } else { "short" },
        );
    }
}

/// Returns the path of a benchmark's results: `bench/NAME.json` in the target directory.
pub fn path(name: &str) -> PathBuf {
    let current_exe = std::env::current_exe().unwrap_or_default();
    let target = current_exe.ancestors().find(|path| path.ends_with("target"));
    target.unwrap_or(Path::new("target")).join("bench").join(name).with_extension("json")
}

/// Writes the results as JSON and prints the path.
pub fn save(path: &Path, figures: &Value) -> Result<()> {
    let failed = || format!("cannot write {}", path.display());
    if let Some(directory) = path.parent() {
        std::fs::create_dir_all(directory).with_context(failed)?;
    }
    let text = serde_json::to_string_pretty(figures)? + "\n";
    std::fs::write(path, text).with_context(failed)?;
    println!("written to {}", path.display());
    Ok(())
}

/// Writes the ratios, together with absolute figures that are informational only.
pub fn write(path: &Path, ratios: &[Ratio], figures: &Value) -> Result<()> {
    let ratios: Vec<Value> = ratios.iter().map(Ratio::to_json).collect();
    save(path, &json!({ "ratios": ratios, "figures": figures }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn threshold_applies_to_the_median() {
        let mut ratio = Ratio {
            name: "r".to_owned(),
            what: "a over b".to_owned(),
            rounds: vec![9.0, 1.0, 6.5],
            threshold: Threshold::AtLeast(6.0),
            slack: 0.4,
        };
        assert!(ratio.is_ok() && ratio.range() == (1.0, 9.0));
        ratio.rounds.push(5.0);
        assert_eq!(ratio.median(), 5.75);
        assert!(!ratio.is_ok());
        ratio.threshold = Threshold::AtMost(5.75);
        assert!(ratio.is_ok());
        ratio.rounds.clear();
        assert!(!ratio.is_ok(), "a ratio without measurements must fail");
    }
}
