//! Sets the agent's commit, and the linker options that reduce its memory use.

use std::env;
use std::path::{Path, PathBuf};
use std::process::Command;

/// Most of the agent's resident memory is its own binary, and these options reduce that part.
const OPTIONAL_LINK_ARGS: [&str; 2] = [
    // Compresses the relocation table, which is read in full at startup. Needs glibc 2.36.
    "-Wl,-z,pack-relative-relocs",
    // Merges identical functions, such as each crate's copy of a generic. Needs lld or gold.
    "-Wl,--icf=all",
];

fn main() {
    println!("cargo:rerun-if-changed=build.rs");
    let manifest_dir = env::var("CARGO_MANIFEST_DIR").unwrap_or_default();
    set_commit(&manifest_dir);
    if env::var("HOST") == env::var("TARGET") {
        for argument in OPTIONAL_LINK_ARGS {
            if links_and_runs(argument).unwrap_or(false) {
                println!("cargo:rustc-link-arg-bins={argument}");
            }
        }
    }
}

/// Sets `WEFT_COMMIT` for `cargo install --git`, which reveals the checked-out commit only in the
/// name of the build directory. Other builds set `WEFT_COMMIT` themselves, or have no commit.
fn set_commit(manifest_dir: &str) {
    // …/git/checkouts/weft-0123456789abcdef/0123abc/agent
    let parts: Vec<_> = Path::new(manifest_dir).iter().filter_map(|part| part.to_str()).collect();
    if let [.., "git", "checkouts", _, commit, "agent"] = parts.as_slice() {
        println!("cargo:rustc-env=WEFT_COMMIT={commit}");
    }
}

/// Links an empty program with `argument`, and runs it. Linking alone proves nothing: a static
/// binary with packed relocations and an older glibc links, and then crashes at startup.
fn links_and_runs(argument: &str) -> Result<bool, Box<dyn std::error::Error>> {
    let directory = PathBuf::from(env::var("OUT_DIR")?);
    std::fs::write(directory.join("probe.rs"), "fn main() {}")?;
    let flags = env::var("CARGO_ENCODED_RUSTFLAGS")?;
    let linked = Command::new(env::var("RUSTC")?)
        .current_dir(&directory)
        .args(flags.split_terminator('\x1f'))
        .args(env::var("RUSTC_LINKER").map(|linker| format!("-Clinker={linker}")))
        .args(["probe.rs", &format!("-Clink-arg={argument}")])
        .status()?;
    let mut probe = Command::new(directory.join("probe"));
    Ok(linked.success() && probe.current_dir(&directory).status()?.success())
}
