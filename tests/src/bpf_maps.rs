//! Finds an agent's eBPF array maps by name and overwrites them, as any root process could.
#![allow(unsafe_code, reason = "bpf(2) has no safe wrapper")]

use std::collections::BTreeSet;
use std::io::{Error, Result};
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd};

use nix::libc;

const BPF_MAP_LOOKUP_ELEM: i32 = 1;
const BPF_MAP_UPDATE_ELEM: i32 = 2;
const BPF_PROG_GET_FD_BY_ID: i32 = 13;
const BPF_MAP_GET_FD_BY_ID: i32 = 14;
const BPF_OBJ_GET_INFO_BY_FD: i32 = 15;

/// Largest supported map value, in bytes.
const MAX_VALUE_SIZE: usize = 256;

/// `union bpf_attr` as 32-bit words. A pointer occupies two words, starting at an even index.
#[derive(Default)]
#[repr(C, align(8))]
struct Attr([u32; 32]);

impl Attr {
    fn new(first: [u32; 2], pointers: &[*mut u8]) -> Self {
        let mut attr = Self::default();
        attr.0[..2].copy_from_slice(&first);
        for (words, pointer) in attr.0[2..].as_chunks_mut::<2>().0.iter_mut().zip(pointers) {
            let address = (*pointer as u64).to_ne_bytes();
            for (word, half) in words.iter_mut().zip(address.as_chunks().0) {
                *word = u32::from_ne_bytes(*half);
            }
        }
        attr
    }
}

/// # Safety
/// Every pointer in `attr` must be valid for what the command reads and writes.
unsafe fn bpf(command: i32, attr: &mut Attr) -> Result<i32> {
    // SAFETY: the size passed is that of `attr`, and the caller guarantees that its pointers are
    // valid.
    let result =
        unsafe { libc::syscall(libc::SYS_bpf, command, &raw mut *attr, size_of::<Attr>()) };
    i32::try_from(result).ok().filter(|fd| *fd >= 0).ok_or_else(Error::last_os_error)
}

fn open(command: i32, id: u32) -> Result<OwnedFd> {
    // SAFETY: the attribute has no pointers, and we own the descriptor that the kernel just
    // created.
    unsafe { bpf(command, &mut Attr::new([id, 0], &[])).map(|fd| OwnedFd::from_raw_fd(fd)) }
}

/// # Safety
/// Pointers in `info` must be valid for what the kernel writes there.
unsafe fn get_info(object: &OwnedFd, info: &mut Attr) -> Result<()> {
    let first = [object.as_raw_fd().cast_unsigned(), u32::try_from(size_of::<Attr>()).unwrap_or(0)];
    // SAFETY: `info` is valid for writes of the size passed to the kernel.
    unsafe { bpf(BPF_OBJ_GET_INFO_BY_FD, &mut Attr::new(first, &[(&raw mut *info).cast()])) }
        .map(drop)
}

/// Returns the IDs of the maps used by the eBPF programs of a process.
fn map_ids_of_process(pid: i32) -> Result<BTreeSet<u32>> {
    /// Word index of `nr_map_ids` in `struct bpf_prog_info`. The `map_ids` pointer follows it.
    const NR_MAP_IDS: usize = 13;
    let mut found = BTreeSet::new();
    for entry in std::fs::read_dir(format!("/proc/{pid}/fdinfo"))? {
        let fdinfo = std::fs::read_to_string(entry?.path()).unwrap_or_default();
        let id = fdinfo.lines().find_map(|line| line.strip_prefix("prog_id:")?.trim().parse().ok());
        let Some(id) = id else { continue };
        let mut maps = [0_u32; 8];
        let mut pointers = [std::ptr::null_mut(); NR_MAP_IDS / 2 + 1];
        pointers[NR_MAP_IDS / 2] = maps.as_mut_ptr().cast();
        let mut info = Attr::new([0; 2], &pointers);
        info.0[NR_MAP_IDS] = 8;
        // SAFETY: `maps` has room for the 8 IDs requested.
        unsafe { get_info(&open(BPF_PROG_GET_FD_BY_ID, id)?, &mut info) }?;
        found.extend(maps.into_iter().filter(|id| *id != 0));
    }
    Ok(found)
}

/// Zeroes all values in the array maps named `name`. Returns the number of values that were
/// nonzero.
pub fn zero(pid: i32, name: &str) -> Result<usize> {
    let mut count = 0;
    for id in map_ids_of_process(pid)? {
        let (map, mut info) = (open(BPF_MAP_GET_FD_BY_ID, id)?, Attr::default());
        // SAFETY: `info` contains no pointers.
        unsafe { get_info(&map, &mut info) }?;
        // Fields of `struct bpf_map_info`.
        let (size, entries, map_name) = (info.0[3] as usize, info.0[4], &info.0[6..10]);
        if !map_name
            .iter()
            .flat_map(|word| word.to_ne_bytes())
            .take_while(|byte| *byte != 0)
            .eq(name.bytes())
        {
            continue;
        }
        assert!(size <= MAX_VALUE_SIZE, "values of {name} have {size} bytes");
        for mut key in 0..entries {
            let mut access = |command, value: &mut [u8; MAX_VALUE_SIZE]| {
                let pointers = [(&raw mut key).cast(), value.as_mut_ptr()];
                // SAFETY: array keys are four bytes long, and the map's value size does not exceed
                // `value`.
                unsafe {
                    bpf(command, &mut Attr::new([map.as_raw_fd().cast_unsigned(), 0], &pointers))
                }
            };
            let mut value = [0; MAX_VALUE_SIZE];
            access(BPF_MAP_LOOKUP_ELEM, &mut value)?;
            if value != [0; MAX_VALUE_SIZE] {
                access(BPF_MAP_UPDATE_ELEM, &mut [0; MAX_VALUE_SIZE])?;
                count += 1;
            }
        }
    }
    Ok(count)
}
