//! Links the plugin as a static, non-PIE binary. It is started for every attach, and relocating
//! itself would cost page faults each time.

fn main() {
    println!("cargo:rerun-if-changed=build.rs");
    let is = |name: &str, value: &str| {
        std::env::var(name).is_ok_and(|found| found.split(',').any(|one| one == value))
    };
    if is("CARGO_CFG_TARGET_OS", "linux") {
        // Put code and read-only data in one segment. Mapping a second one and faulting in its
        // pages would slow down every start too.
        println!("cargo:rustc-link-arg-bins=-Wl,-z,noseparate-code");
    }
    let gnu = is("CARGO_CFG_TARGET_OS", "linux") && is("CARGO_CFG_TARGET_ENV", "gnu");
    if gnu && is("CARGO_CFG_TARGET_FEATURE", "crt-static") {
        for argument in ["-static", "-no-pie"] {
            println!("cargo:rustc-link-arg-bins={argument}");
        }
    }
}
