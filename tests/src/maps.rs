//! What any root may do to the eBPF arrays of an agent: find them by name, and overwrite them.
#![allow(unsafe_code, reason = "bpf(2) has no safe way")]

use std::collections::BTreeSet;
use std::io::{Error, Result};
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd};

use nix::libc;

const LOOKUP: i32 = 1;
const UPDATE: i32 = 2;
const PROGRAM_BY_ID: i32 = 13;
const MAP_BY_ID: i32 = 14;
const INFO: i32 = 15;

/// Longest value that is dealt with.
const MOST: usize = 256;

/// `union bpf_attr`, as words: a pointer takes two, from an even one on.
#[derive(Default)]
#[repr(C, align(8))]
struct Attr([u32; 32]);

impl Attr {
    fn of(first: [u32; 2], pointers: &[*mut u8]) -> Self {
        let mut attr = Self::default();
        attr.0[..2].copy_from_slice(&first);
        for (words, pointer) in attr.0[2..].chunks_exact_mut(2).zip(pointers) {
            let address = (*pointer as u64).to_ne_bytes();
            for (word, half) in words.iter_mut().zip(address.chunks_exact(4)) {
                *word = u32::from_ne_bytes([half[0], half[1], half[2], half[3]]);
            }
        }
        attr
    }
}

/// # Safety
/// Every pointer in `attr` must be valid for what the command reads and writes.
unsafe fn bpf(command: i32, attr: &mut Attr) -> Result<i32> {
    // SAFETY: the size is that of `attr`; the rest is the caller's promise.
    let done = unsafe { libc::syscall(libc::SYS_bpf, command, &raw mut *attr, size_of::<Attr>()) };
    i32::try_from(done).ok().filter(|fd| *fd >= 0).ok_or_else(Error::last_os_error)
}

fn open(command: i32, id: u32) -> Result<OwnedFd> {
    // SAFETY: no pointers; the kernel has just made the descriptor for us.
    unsafe { bpf(command, &mut Attr::of([id, 0], &[])).map(|fd| OwnedFd::from_raw_fd(fd)) }
}

/// # Safety
/// Pointers in `info` must be valid for what the kernel writes there.
unsafe fn describe(object: &OwnedFd, info: &mut Attr) -> Result<()> {
    let first = [object.as_raw_fd().cast_unsigned(), u32::try_from(size_of::<Attr>()).unwrap_or(0)];
    // SAFETY: `info` is valid for writing, and as large as is said.
    unsafe { bpf(INFO, &mut Attr::of(first, &[(&raw mut *info).cast()])) }.map(drop)
}

/// The numbers of the maps that the programs of a process use.
fn of_process(pid: i32) -> Result<BTreeSet<u32>> {
    /// In `struct bpf_prog_info`: how many maps, and then where their numbers go.
    const MAPS: usize = 13;
    let mut found = BTreeSet::new();
    for entry in std::fs::read_dir(format!("/proc/{pid}/fdinfo"))? {
        let about = std::fs::read_to_string(entry?.path()).unwrap_or_default();
        let id = about.lines().find_map(|line| line.strip_prefix("prog_id:")?.trim().parse().ok());
        let Some(id) = id else { continue };
        let mut maps = [0_u32; 8];
        let mut pointers = [std::ptr::null_mut(); MAPS / 2 + 1];
        pointers[MAPS / 2] = maps.as_mut_ptr().cast();
        let mut info = Attr::of([0; 2], &pointers);
        info.0[MAPS] = 8;
        // SAFETY: there is room for so many numbers.
        unsafe { describe(&open(PROGRAM_BY_ID, id)?, &mut info) }?;
        found.extend(maps.into_iter().filter(|id| *id != 0));
    }
    Ok(found)
}

/// Overwrites all values in the arrays of that name by zeros; how many had something else.
pub fn zero(pid: i32, name: &str) -> Result<usize> {
    let mut count = 0;
    for id in of_process(pid)? {
        let (map, mut info) = (open(MAP_BY_ID, id)?, Attr::default());
        // SAFETY: no pointers.
        unsafe { describe(&map, &mut info) }?;
        // `struct bpf_map_info`.
        let (size, entries, called) = (info.0[3] as usize, info.0[4], &info.0[6..10]);
        if !called
            .iter()
            .flat_map(|word| word.to_ne_bytes())
            .take_while(|byte| *byte != 0)
            .eq(name.bytes())
        {
            continue;
        }
        assert!(size <= MOST, "values of {name} have {size} bytes");
        for mut key in 0..entries {
            let mut access = |command, value: &mut [u8; MOST]| {
                let pointers = [(&raw mut key).cast(), value.as_mut_ptr()];
                // SAFETY: an array's keys have four bytes, and the value is no longer than `value`.
                unsafe {
                    bpf(command, &mut Attr::of([map.as_raw_fd().cast_unsigned(), 0], &pointers))
                }
            };
            let mut value = [0; MOST];
            access(LOOKUP, &mut value)?;
            if value != [0; MOST] {
                access(UPDATE, &mut [0; MOST])?;
                count += 1;
            }
        }
    }
    Ok(count)
}
