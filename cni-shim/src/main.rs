//! The `weft` CNI plugin binary.
//!
//! It skips the Rust runtime's startup code, which allocates an alternate signal stack for the main
//! thread and another for the helper thread. That saves sixteen system calls per attach, six of
//! which map or unmap memory.

#![no_main]

use std::ffi::{CStr, OsStr, c_char, c_int};
use std::os::unix::ffi::OsStrExt;

/// musl's allocator would spend 10% of this process's 2 ms on mapping and unmapping pages.
#[cfg(target_env = "musl")]
#[global_allocator]
static ALLOCATOR: dlmalloc::GlobalDlmalloc = dlmalloc::GlobalDlmalloc;

#[allow(unsafe_code, reason = "the C library calls it by this name, once, in one thread")]
#[unsafe(no_mangle)]
extern "C" fn main(count: c_int, arguments: *const *const c_char) -> c_int {
    let arguments: Vec<&OsStr> = (0..usize::try_from(count).unwrap_or(0))
        .map(|at| {
            // SAFETY: `arguments` has `count` entries, each a C string that lives until the process
            // exits.
            let argument = unsafe { CStr::from_ptr(*arguments.add(at)) };
            OsStr::from_bytes(argument.to_bytes())
        })
        .collect();
    i32::from(weft_cni_shim::run(&arguments))
}
