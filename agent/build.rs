//! Sets `WEFT_COMMIT` for `cargo install --git`, which reveals the checked-out commit only in the
//! name of the build directory. Other builds set `WEFT_COMMIT` themselves, or have no commit.

use std::path::Path;

fn main() {
    println!("cargo:rerun-if-changed=build.rs");
    let manifest_dir = std::env::var("CARGO_MANIFEST_DIR").unwrap_or_default();
    // …/git/checkouts/weft-0123456789abcdef/0123abc/agent
    let parts: Vec<_> = Path::new(&manifest_dir).iter().filter_map(|part| part.to_str()).collect();
    if let [.., "git", "checkouts", _, commit, "agent"] = parts.as_slice() {
        println!("cargo:rustc-env=WEFT_COMMIT={commit}");
    }
}
