//! Loads a [bundle](crate::bundle) with bpf(2). This code is also part of the CNI plugin.
#![allow(unsafe_code, reason = "there is no safe API for bpf(2)")]

use std::io::{Error, Result};
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd};

use nix::libc;
use weft_netlink::codec::{attr, attrs, text, u32_at};

use crate::bundle::{
    MAX_DESCRIPTORS, PART_BTF, PART_BTF_REFERENCES, PART_LINK, PART_MAP, PART_OPTIONAL,
    PART_PROGRAM,
};

const BPF_MAP_CREATE: i32 = 0;
const BPF_PROG_LOAD: i32 = 5;
const BPF_BTF_LOAD: i32 = 18;
const BPF_LINK_CREATE: i32 = 28;
const BPF_PROG_TYPE_SCHED_CLS: u32 = 3;
/// Length of the name of a map or program, which `bpftool` shows.
const BPF_OBJ_NAME_LEN: usize = 16;
/// Length of `union bpf_attr` for a map, up to and including `map_name`.
const MAP_ATTR_LEN: usize = 28 + BPF_OBJ_NAME_LEN;
/// Length of `struct bpf_line_info`.
const LINE_INFO_LEN: u32 = 16;

/// Size of the buffer for the verifier's log. The cause of a rejection is at the end of the log,
/// which Linux before 6.4 drops if the buffer is too small.
const LOG_BUFFER_BYTES: u32 = 1 << 20;
/// Maximum length of [`LoadOutcome::verifier_log`].
pub(crate) const MAX_LOG_BYTES: usize = 4096;

/// The result of loading a bundle.
#[derive(Debug)]
pub struct LoadOutcome {
    /// The descriptors of the maps, programs and links, in the order of the bundle.
    pub fds: Result<Vec<OwnedFd>>,
    /// If the verifier rejected a program, even an optional one: a line with the program's name,
    /// followed by the end of the verifier's log. Empty otherwise, and if the program was too complex.
    pub verifier_log: String,
}

impl From<Error> for LoadOutcome {
    fn from(error: Error) -> Self {
        Self { fds: Err(error), verifier_log: String::new() }
    }
}

/// Loads the eBPF maps, programs and links of a bundle.
pub fn load(bundle: &[u8]) -> LoadOutcome {
    // BTF only helps with debugging, so the bundle is loaded without it if the kernel rejects it.
    let btf = attr(bundle, PART_BTF | PART_OPTIONAL).and_then(|btf| load_btf(btf).ok());
    let (mut fds, mut verifier_log) = (Vec::new(), String::new());
    for (kind, part) in attrs(bundle) {
        let btf = btf.as_ref().and_then(|btf| BtfReferences::find(bundle, fds.len(), btf));
        let fd = match kind & !PART_OPTIONAL {
            _ if fds.len() == MAX_DESCRIPTORS => Err(malformed()),
            PART_MAP => create_map(part, btf),
            PART_PROGRAM => load_program(part, &fds, btf, &mut verifier_log),
            PART_LINK => create_link(part, &fds),
            _ => Err(malformed()),
        };
        match fd {
            Ok(fd) => fds.push(fd),
            Err(_) if kind & PART_OPTIONAL != 0 => break,
            Err(error) => return LoadOutcome { fds: Err(error), verifier_log },
        }
    }
    LoadOutcome { fds: Ok(fds), verifier_log }
}

/// The loaded BTF, and the references of one map or program into it.
#[derive(Clone, Copy)]
struct BtfReferences<'a> {
    fd: u32,
    references: &'a [u8],
}

impl<'a> BtfReferences<'a> {
    fn find(bundle: &'a [u8], index: usize, btf: &OwnedFd) -> Option<Self> {
        let index = u32::try_from(index).ok()?.to_ne_bytes();
        let references = attrs(bundle)
            .filter(|(kind, _)| *kind == PART_BTF_REFERENCES | PART_OPTIONAL)
            .find_map(|(_, part)| part.strip_prefix(&index))?;
        Some(Self { fd: btf.as_raw_fd().cast_unsigned(), references })
    }
}

/// The first fields of `union bpf_attr` for `BPF_PROG_LOAD`. The kernel treats the rest as zero.
#[derive(Default)]
#[repr(C)]
struct ProgLoadAttr {
    prog_type: u32,
    insn_cnt: u32,
    insns: u64,
    license: u64,
    log_level: u32,
    log_size: u32,
    log_buf: u64,
    kern_version: u32,
    prog_flags: u32,
    prog_name: [u8; BPF_OBJ_NAME_LEN],
    prog_ifindex: u32,
    expected_attach_type: u32,
    prog_btf_fd: u32,
    func_info_rec_size: u32,
    func_info: u64,
    func_info_cnt: u32,
    line_info_rec_size: u32,
    line_info: u64,
    line_info_cnt: u32,
    attach_btf_id: u32,
}

/// # Safety
/// `command` must be one that returns a descriptor. `attr` must have the layout that the command
/// expects, and every pointer in it must be valid.
unsafe fn bpf<T: ?Sized>(command: i32, attr: &mut T) -> Result<OwnedFd> {
    let size = size_of_val(attr);
    // SAFETY: the size is that of `attr`; the caller guarantees the rest.
    let ret = unsafe { libc::syscall(libc::SYS_bpf, command, (&raw mut *attr).cast::<u8>(), size) };
    let fd = i32::try_from(ret).ok().filter(|fd| *fd >= 0).ok_or_else(Error::last_os_error)?;
    // SAFETY: the kernel has just created the descriptor, so nothing else owns it.
    Ok(unsafe { OwnedFd::from_raw_fd(fd) })
}

fn malformed() -> Error {
    Error::from_raw_os_error(libc::EBADMSG)
}

/// Returns the number of records of `record_len` bytes in `bytes`.
fn count_records(bytes: &[u8], record_len: u32) -> Result<u32> {
    Ok(u32::try_from(bytes.len()).map_err(|_| malformed())? / record_len)
}

fn load_btf(btf: &[u8]) -> Result<OwnedFd> {
    #[repr(C)]
    struct BtfLoadAttr {
        btf: u64,
        btf_log_buf: u64,
        btf_size: u32,
        btf_log_size: u32,
    }
    let btf_size = count_records(btf, 1)?;
    let mut attr =
        BtfLoadAttr { btf: btf.as_ptr() as u64, btf_log_buf: 0, btf_size, btf_log_size: 0 };
    // SAFETY: `btf` outlives the call, and has the given size.
    unsafe { bpf(BPF_BTF_LOAD, &mut attr) }
}

fn create_map(part: &[u8], btf: Option<BtfReferences<'_>>) -> Result<OwnedFd> {
    let mut attr = <[u8; MAP_ATTR_LEN]>::try_from(part).map_err(|_| malformed())?.to_vec();
    if let Some(btf) = btf {
        // The next fields are `map_ifindex`, `btf_fd`, `btf_key_type_id` and `btf_value_type_id`.
        attr.extend([0, btf.fd].map(u32::to_ne_bytes).as_flattened());
        attr.extend(btf.references.get(..8).ok_or_else(malformed)?);
    }
    // SAFETY: `attr` contains no pointers.
    unsafe { bpf(BPF_MAP_CREATE, attr.as_mut_slice()) }
}

fn create_link(part: &[u8], loaded: &[OwnedFd]) -> Result<OwnedFd> {
    let field = |at| u32_at(part, at).ok_or_else(malformed);
    let program = loaded.get(field(0)? as usize).ok_or_else(malformed)?;
    let mut attr = [program.as_raw_fd().cast_unsigned(), field(4)?, field(8)?];
    // SAFETY: `attr` contains no pointers.
    unsafe { bpf(BPF_LINK_CREATE, &mut attr) }
}

/// Returns the map index in an instruction that loads the address of a map or of its value.
pub(crate) fn map_reference(instruction: &[u8]) -> Option<u32> {
    const BPF_LD_IMM64: u8 = 0x18;
    let source_register = instruction[1] >> 4;
    u32_at(instruction, 4).filter(|_| instruction[0] == BPF_LD_IMM64 && source_register != 0)
}

fn load_program(
    part: &[u8],
    maps: &[OwnedFd],
    btf: Option<BtfReferences<'_>>,
    verifier_log: &mut String,
) -> Result<OwnedFd> {
    let (name, code) = part.split_first_chunk::<BPF_OBJ_NAME_LEN>().ok_or_else(malformed)?;
    let mut code = code.to_vec();
    for instruction in code.as_chunks_mut::<8>().0 {
        if let Some(index) = map_reference(instruction) {
            let map = maps.get(index as usize).ok_or_else(malformed)?;
            instruction[4..].copy_from_slice(&map.as_raw_fd().to_ne_bytes());
        }
    }
    let mut attr = ProgLoadAttr {
        prog_type: BPF_PROG_TYPE_SCHED_CLS,
        insn_cnt: count_records(&code, 8)?,
        insns: code.as_ptr() as u64,
        license: c"Apache-2.0".as_ptr() as u64,
        prog_name: *name,
        ..ProgLoadAttr::default()
    };
    let func_info;
    if let Some(btf) = btf {
        let (function, line_info) = btf.references.split_first_chunk().ok_or_else(malformed)?;
        func_info = [0, u32::from_ne_bytes(*function)];
        attr.prog_btf_fd = btf.fd;
        attr.func_info_rec_size = 8;
        attr.func_info = func_info.as_ptr() as u64;
        attr.func_info_cnt = 1;
        attr.line_info_rec_size = LINE_INFO_LEN;
        attr.line_info = line_info.as_ptr() as u64;
        attr.line_info_cnt = count_records(line_info, LINE_INFO_LEN)?;
    }
    // SAFETY: the code, the license and the records outlive the call, and the counts match them.
    let loaded = unsafe { bpf(BPF_PROG_LOAD, &mut attr) };
    // With `E2BIG`, the verifier has spent seconds on a million instructions, and its log names no fault.
    if loaded.as_ref().is_err_and(|error| error.raw_os_error() != Some(libc::E2BIG)) {
        // Logging slows the verifier down, so only a second attempt asks for the log.
        let mut log = vec![0; LOG_BUFFER_BYTES as usize];
        attr.log_level = 1;
        attr.log_size = LOG_BUFFER_BYTES;
        attr.log_buf = log.as_mut_ptr() as u64;
        // SAFETY: as above, and `log` is writable and has the given size.
        drop(unsafe { bpf(BPF_PROG_LOAD, &mut attr) });
        *verifier_log = format_log(&text(name), &text(&log));
    }
    loaded
}

/// Returns the program's name and as many of the log's last lines as fit in [`MAX_LOG_BYTES`].
fn format_log(program: &str, mut log: &str) -> String {
    while program.len() + 1 + log.len() > MAX_LOG_BYTES {
        log = log.split_once('\n').map_or("", |(_, rest)| rest);
    }
    if log.is_empty() { String::new() } else { [program, "\n", log].concat() }
}
