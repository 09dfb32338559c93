//! The version of the kernel, for what cannot be asked of it.

use std::fs::read_to_string;

/// That of the kernel that runs. Ubuntu's release is "5.15.0" for ever, and tells elsewhere what is in
/// it: `Ubuntu 5.15.0-91.101-generic 5.15.131`.
pub fn version() -> [u32; 3] {
    let signature = read_to_string("/proc/version_signature").unwrap_or_default();
    match signature.split_whitespace().nth(2) {
        Some(contained) => parse(contained),
        None => parse(&read_to_string("/proc/sys/kernel/osrelease").unwrap_or_default()),
    }
}

/// The first three numbers of a release; 0 for what is missing.
pub fn parse(release: &str) -> [u32; 3] {
    let mut numbers = release.split(|c: char| !c.is_ascii_digit());
    [(); 3].map(|()| numbers.next().and_then(|number| number.parse().ok()).unwrap_or(0))
}
