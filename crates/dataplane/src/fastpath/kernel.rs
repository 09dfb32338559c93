//! What an agent can do with loaded maps and programs without bpf(2); and the programs' clock.
#![allow(unsafe_code, reason = "mmap(2) and that clock have no safe way")]

use std::io::{Error, Result};
use std::os::fd::{AsRawFd, OwnedFd};
use std::ptr::NonNull;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use nix::libc;

/// The values of an array, which programs read and write meanwhile.
#[derive(Debug)]
pub(super) struct Mapped(NonNull<[AtomicU64]>);

// SAFETY: the memory is not bound to a thread, and is used as atomics only.
unsafe impl Send for Mapped {}

impl Mapped {
    /// `bytes`: of all its values. The kernel refuses more than there are.
    pub(super) fn new(array: &OwnedFd, bytes: usize) -> Result<Self> {
        let (rights, fd) = (libc::PROT_READ | libc::PROT_WRITE, array.as_raw_fd());
        // SAFETY: the kernel chooses a place that is free.
        let at =
            unsafe { libc::mmap(std::ptr::null_mut(), bytes, rights, libc::MAP_SHARED, fd, 0) };
        let at = NonNull::new(at).filter(|at| at.as_ptr() != libc::MAP_FAILED);
        let at = at.ok_or_else(Error::last_os_error)?;
        Ok(Self(NonNull::slice_from_raw_parts(at.cast(), bytes / 8)))
    }

    pub(super) fn words(&self) -> &[AtomicU64] {
        // SAFETY: it begins at a page, and is there until `self` is dropped.
        unsafe { self.0.as_ref() }
    }
}

impl Drop for Mapped {
    fn drop(&mut self) {
        // SAFETY: it is what `new` has mapped, and nothing borrows it any more.
        unsafe { libc::munmap(self.0.as_ptr().cast(), self.0.len() * 8) };
    }
}

/// A program in the kernel, and the number by which it is listed there.
#[derive(Debug)]
pub(super) struct Program {
    pub(super) fd: OwnedFd,
    pub(super) id: u32,
}

impl Program {
    pub(super) fn of(fd: OwnedFd) -> Result<Self> {
        let about = std::fs::read_to_string(format!("/proc/self/fdinfo/{}", fd.as_raw_fd()))?;
        let id = about.lines().find_map(|line| line.strip_prefix("prog_id:")?.trim().parse().ok());
        let id = id.ok_or_else(|| Error::other("the kernel does not tell a program's number"))?;
        Ok(Self { fd, id })
    }
}

/// The programs' clock.
pub(super) fn now() -> Duration {
    let mut time = libc::timespec { tv_sec: 0, tv_nsec: 0 };
    // SAFETY: `time` is valid for writing.
    unsafe { libc::clock_gettime(libc::CLOCK_MONOTONIC_COARSE, &raw mut time) };
    Duration::new(time.tv_sec.unsigned_abs(), u32::try_from(time.tv_nsec).unwrap_or(0))
}
