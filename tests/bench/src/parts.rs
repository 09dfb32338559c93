//! Runs the parts of a benchmark that the command line selects.

use anyhow::{Context, Result, bail};

/// The name of a part, and a function that runs it for a number of rounds.
pub(crate) type Part = (&'static str, fn(usize) -> Result<()>);

/// Runs the parts that `arguments` names, or all parts if it is empty. Each part has its own thread, so
/// that the agents of a later part do not inherit its CPU affinity.
pub(crate) fn run_parts(
    benchmark: &str,
    parts: &[Part],
    arguments: &[String],
    rounds: usize,
) -> Result<()> {
    let names = Vec::from_iter(parts.iter().map(|(name, _)| *name));
    if arguments.iter().any(|argument| !names.contains(&argument.as_str())) {
        bail!("usage: bench {benchmark} [{}]...", names.join("|"));
    }
    for &(name, run) in parts {
        if arguments.is_empty() || arguments.iter().any(|argument| argument == name) {
            let result = std::thread::spawn(move || run(rounds)).join();
            result.ok().with_context(|| format!("the part `{name}` panicked"))??;
        }
    }
    Ok(())
}
