//! Environment variables of tests and benchmarks.

/// Parses a variable as a number. Returns `None` if it is unset or invalid.
pub fn number<T: std::str::FromStr>(name: &str) -> Option<T> {
    std::env::var(name).ok()?.parse().ok()
}
