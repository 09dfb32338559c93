//! Recorded benchmark results, used to detect performance regressions.
//!
//! The baseline stores allocation and instruction counts, because unlike times they are comparable
//! across machines. A figure counts as a regression only if it is worse by more than its slack.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail};
use serde_json::{Value, json};

/// Direction in which a figure improves.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Better {
    /// For ratios of the reference to weft.
    Higher,
    /// For ratios of weft to the reference, and for counts.
    Lower,
}

/// A benchmark result with its regression tolerance.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Figure {
    /// The measured value.
    pub value: f64,
    /// Direction in which the value improves.
    pub better: Better,
    /// Relative degradation that still counts as noise: 0.3 means 30%.
    pub slack: f64,
}

impl Figure {
    /// Returns how much worse `now` is than this figure: 0.5 means 50% worse, and a negative value
    /// means better.
    pub fn degradation(&self, now: f64) -> f64 {
        if now == self.value {
            // Both may be zero, and 0 / 0 is NaN.
            return 0.0;
        }
        match self.better {
            Better::Higher => self.value / now - 1.0,
            Better::Lower => now / self.value - 1.0,
        }
    }

    /// Returns true if `now` is worse by more than the slack. A failed measurement (NaN) counts as
    /// a regression.
    pub fn is_regression(&self, now: f64) -> bool {
        let worse = self.degradation(now);
        worse.is_nan() || worse > self.slack
    }
}

/// Figures by name.
pub type Figures = BTreeMap<String, Figure>;

/// Returns the path of the baseline file in the repository.
pub fn path() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("bench/baseline.json")
}

/// Parses a baseline file.
pub fn parse(text: &str) -> Result<Figures> {
    let json: Value = serde_json::from_str(text)?;
    let entries = json.as_object().context("the baseline must be a JSON object of figures")?;
    let figure = |(name, entry): (&String, &Value)| {
        let number = |field: &str| {
            entry.get(field).and_then(Value::as_f64).with_context(|| format!("{name}: no {field}"))
        };
        let better = match entry.get("better").and_then(Value::as_str) {
            Some("higher") => Better::Higher,
            Some("lower") => Better::Lower,
            other => bail!("{name}: better is {other:?}, not \"higher\" or \"lower\""),
        };
        Ok((name.clone(), Figure { value: number("value")?, better, slack: number("slack")? }))
    };
    entries.iter().map(figure).collect()
}

/// Serializes a baseline as JSON.
pub fn to_json(figures: &Figures) -> String {
    let entry = |figure: &Figure| {
        let better = if figure.better == Better::Higher { "higher" } else { "lower" };
        json!({ "value": figure.value, "better": better, "slack": figure.slack })
    };
    let all: serde_json::Map<_, _> =
        figures.iter().map(|(name, figure)| (name.clone(), entry(figure))).collect();
    format!("{:#}\n", Value::Object(all))
}

/// Compares a figure with its baseline. Returns the report line, and false if the figure regressed
/// or was not measured.
pub fn compare(name: &str, before: Option<&Figure>, now: Option<&Figure>) -> (String, bool) {
    let number = |value: f64| {
        if value.abs() < 1000.0 { format!("{value:.2}") } else { format!("{value:.0}") }
    };
    match (before, now) {
        (Some(before), Some(now)) => {
            let bad = before.is_regression(now.value);
            let line = format!(
                "{name:<38} was {:>10}, is {:>10}: {:>+6.1} % worse, {:.0} % allowed  {}",
                number(before.value),
                number(now.value),
                before.degradation(now.value) * 100.0,
                before.slack * 100.0,
                if bad { "REGRESSED" } else { "ok" },
            );
            (line, !bad)
        }
        (Some(before), None) => {
            let was = number(before.value);
            (format!("{name:<38} was {was:>10}, and was not measured  REGRESSED"), false)
        }
        (None, Some(now)) => {
            (format!("{name:<38} is {:>10}: not in the baseline yet", number(now.value)), true)
        }
        (None, None) => (String::new(), true),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const RATIO: Figure = Figure { value: 6.0, better: Better::Higher, slack: 0.3 };
    const COUNT: Figure = Figure { value: 1000.0, better: Better::Lower, slack: 0.05 };

    #[test]
    fn only_degradation_beyond_the_slack_is_a_regression() {
        assert!(!RATIO.is_regression(6.0) && !RATIO.is_regression(60.0));
        assert!(!RATIO.is_regression(4.7) && RATIO.is_regression(4.5));
        assert!(!COUNT.is_regression(10.0) && !COUNT.is_regression(1040.0));
        assert!(COUNT.is_regression(1060.0));
        let none = Figure { value: 0.0, ..COUNT };
        assert!(!none.is_regression(0.0) && none.is_regression(1.0));
        assert!(COUNT.is_regression(f64::NAN) && RATIO.is_regression(f64::NAN));
    }

    #[test]
    fn missing_measurement_is_a_regression() {
        assert!(!compare("r", Some(&RATIO), None).1);
        assert!(compare("r", None, Some(&RATIO)).1);
        let (line, ok) = compare("r", Some(&RATIO), Some(&Figure { value: 3.0, ..RATIO }));
        assert!(!ok && line.contains("+100.0 % worse"), "{line}");
    }

    #[test]
    fn baseline_round_trips_through_json() {
        let figures = Figures::from([("a".to_owned(), RATIO), ("b".to_owned(), COUNT)]);
        assert_eq!(parse(&to_json(&figures)).unwrap(), figures);
        for bad in ["[]", "{\"a\": {}}", "{\"a\": {\"value\": 1, \"slack\": 1, \"better\": \"\"}}"]
        {
            assert!(parse(bad).is_err(), "{bad}");
        }
    }
}
