//! Loads eBPF maps and programs, for this process or on behalf of another one.
//!
//! bpf(2) needs a capability that not every container runtime can grant, and some seccomp profiles
//! forbid the call anyway. A process that has the file descriptors does not need it: programs are
//! attached through netlink, and maps are memory-mapped. So the agent writes a [`Bundle`] to its
//! run directory, and the CNI plugin, which runs on the host, loads it and sends the descriptors
//! back ([`serve`], [`receive`]).
#![allow(unsafe_code, reason = "there is no safe API for bpf(2) or for received descriptors")]

use std::fs::{self, File};
use std::io::{Error, IoSlice, IoSliceMut, Read, Result};
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd, RawFd};
use std::os::unix::fs::MetadataExt;
use std::os::unix::net::UnixDatagram;
use std::path::Path;

use nix::libc;
use nix::sys::socket::{ControlMessage, ControlMessageOwned, MsgFlags, UnixAddr, recvmsg, sendmsg};
use weft_proto::names::{BPF_REQUEST_FILE, BPF_SOCKET_FILE};

use crate::codec::{Writer, attrs, u32_at};
use crate::nft::expr::ifname;

const BPF_MAP_CREATE: i32 = 0;
const BPF_PROG_LOAD: i32 = 5;
const BPF_LINK_CREATE: i32 = 28;
const BPF_PROG_TYPE_SCHED_CLS: u32 = 3;

/// Types of the parts (maps, programs and links) of a [`Bundle`]. Each part is encoded as a netlink
/// attribute.
const PART_MAP: u16 = 1;
const PART_PROGRAM: u16 = 2;
const PART_LINK: u16 = 3;
/// Flag in the type of a [`Bundle`]'s part: if the part fails to load, loading stops there without
/// an error.
const PART_OPTIONAL: u16 = 1 << 8;
const MAX_PARTS: usize = 24;
const MAX_BUNDLE_BYTES: usize = 64 << 10;
/// Length of the name of a map or program, which `bpftool` shows.
const BPF_OBJ_NAME_LEN: usize = 16;
/// Length of `union bpf_attr` for a map, up to and including `map_name`.
const MAP_ATTR_LEN: usize = 28 + BPF_OBJ_NAME_LEN;

/// The type of an eBPF array map.
#[derive(Debug, Clone, Copy)]
pub enum ArrayKind {
    /// An array that any holder of the descriptor can mmap (`BPF_F_MMAPABLE`).
    Mappable,
    /// An array with separate values for each CPU (`BPF_MAP_TYPE_PERCPU_ARRAY`).
    PerCpu,
}

/// The tcx attach point of a program on a device. Requires Linux 6.6.
#[derive(Debug, Clone, Copy)]
#[repr(u32)]
pub enum TcxHook {
    /// `BPF_TCX_INGRESS`.
    Ingress = 46,
    /// `BPF_TCX_EGRESS`.
    Egress = 47,
}

/// A serialized set of maps and of the tc programs that use them.
#[derive(Default)]
pub struct Bundle {
    parts: Writer,
    count: i32,
}

impl Bundle {
    /// Adds an array map. Returns its index in the bundle, which programs use in place of the map's
    /// file descriptor.
    pub fn add_array(&mut self, name: &str, kind: ArrayKind, value_size: u32, entries: u32) -> i32 {
        let (kind, flags) = match kind {
            ArrayKind::Mappable => (2, 1 << 10),
            ArrayKind::PerCpu => (6, 0),
        };
        let fields = [kind, 4, value_size, entries, flags, 0, 0].map(u32::to_ne_bytes);
        self.add(PART_MAP, &[fields.as_flattened(), &ifname(name)].concat())
    }

    /// Adds a program. The maps that it uses must have been added first.
    pub fn add_program(&mut self, name: &str, code: &[[u8; 8]]) {
        self.add(PART_PROGRAM, &[&ifname(name), code.as_flattened()].concat());
    }

    /// Adds a program that is attached to a device with tcx, after any programs of other software.
    /// tcx needs no qdisc, whose creation would stall the device. The program is detached when the
    /// link's last descriptor is closed. If the kernel rejects the program or the link, the bundle
    /// is loaded without that part and all later ones.
    pub fn add_tcx_program(&mut self, name: &str, code: &[[u8; 8]], device: u32, hook: TcxHook) {
        let program =
            self.add(PART_PROGRAM | PART_OPTIONAL, &[&ifname(name), code.as_flattened()].concat());
        let fields = [program.cast_unsigned(), device, hook as u32].map(u32::to_ne_bytes);
        self.add(PART_LINK | PART_OPTIONAL, fields.as_flattened());
    }

    fn add(&mut self, kind: u16, part: &[u8]) -> i32 {
        self.parts.attr(kind, part);
        self.count += 1;
        self.count - 1
    }

    /// Returns the encoded maps and programs, for [`load`] or for the file that asks the CNI plugin
    /// to load them.
    pub fn bytes(&self) -> &[u8] {
        self.parts.bytes()
    }
}

/// The first fields of `union bpf_attr` for `BPF_PROG_LOAD`. The kernel treats the rest as zero.
#[repr(C)]
struct ProgLoadAttr {
    kind: u32,
    instructions: u32,
    code: u64,
    license: u64,
    /// The verifier log fields, the kernel version and the flags.
    unused: [u64; 3],
    name: [u8; BPF_OBJ_NAME_LEN],
}

/// # Safety
/// `command` must be one that returns a descriptor. `attr` must have the layout that the command
/// expects, and every pointer in it must be valid.
unsafe fn bpf<T>(command: i32, attr: &T) -> Result<OwnedFd> {
    // SAFETY: the size is that of `attr`; the caller guarantees the rest.
    let ret = unsafe { libc::syscall(libc::SYS_bpf, command, attr, size_of::<T>()) };
    let fd = i32::try_from(ret).ok().filter(|fd| *fd >= 0).ok_or_else(Error::last_os_error)?;
    // SAFETY: the kernel has just created the descriptor, so nothing else owns it.
    Ok(unsafe { OwnedFd::from_raw_fd(fd) })
}

fn malformed() -> Error {
    Error::from_raw_os_error(libc::EBADMSG)
}

/// Loads the eBPF maps, programs and links of an encoded [`Bundle`], and returns their descriptors,
/// in order.
pub fn load(bundle: &[u8]) -> Result<Vec<OwnedFd>> {
    let mut loaded = Vec::new();
    for (kind, part) in attrs(bundle) {
        let fd = match (kind & !PART_OPTIONAL, <&[u8; MAP_ATTR_LEN]>::try_from(part)) {
            _ if loaded.len() == MAX_PARTS => Err(malformed()),
            // SAFETY: `attr` contains no pointers.
            (PART_MAP, Ok(attr)) => unsafe { bpf(BPF_MAP_CREATE, attr) },
            (PART_PROGRAM, _) => load_program(part, &loaded),
            (PART_LINK, _) => create_link(part, &loaded),
            _ => Err(malformed()),
        };
        if fd.is_err() && kind & PART_OPTIONAL != 0 {
            break;
        }
        loaded.push(fd?);
    }
    Ok(loaded)
}

fn create_link(part: &[u8], loaded: &[OwnedFd]) -> Result<OwnedFd> {
    let field = |at| u32_at(part, at).ok_or_else(malformed);
    let program = loaded.get(field(0)? as usize).ok_or_else(malformed)?;
    let attr = [program.as_raw_fd().cast_unsigned(), field(4)?, field(8)?];
    // SAFETY: `attr` contains no pointers.
    unsafe { bpf(BPF_LINK_CREATE, &attr) }
}

fn load_program(part: &[u8], maps: &[OwnedFd]) -> Result<OwnedFd> {
    const BPF_LD_IMM64: u8 = 0x18;
    let (name, code) = part.split_first_chunk::<BPF_OBJ_NAME_LEN>().ok_or_else(malformed)?;
    let mut code = code.to_vec();
    for instruction in code.chunks_exact_mut(8) {
        let source =
            if cfg!(target_endian = "little") { instruction[1] >> 4 } else { instruction[1] & 0xf };
        // With a nonzero source register, the immediate is a map index: replace it with the fd.
        if instruction[0] == BPF_LD_IMM64 && source != 0 {
            let map = u32_at(instruction, 4).and_then(|number| maps.get(number as usize));
            instruction[4..].copy_from_slice(&map.ok_or_else(malformed)?.as_raw_fd().to_ne_bytes());
        }
    }
    let attr = ProgLoadAttr {
        kind: BPF_PROG_TYPE_SCHED_CLS,
        instructions: u32::try_from(code.len() / 8).map_err(|_| malformed())?,
        code: code.as_ptr() as u64,
        license: c"Apache-2.0".as_ptr() as u64,
        unused: [0; 3],
        name: *name,
    };
    // SAFETY: the code and the license outlive the call, and the instruction count matches the
    // code.
    unsafe { bpf(BPF_PROG_LOAD, &attr) }
}

/// Loads the bundle of eBPF maps and programs that the agent has requested in `run_dir`, and
/// replies with `errno`, the bundle and its descriptors. Fails if there is no request, which is the
/// usual case.
pub fn serve(run_dir: &Path) -> Result<()> {
    let path = run_dir.join(BPF_REQUEST_FILE);
    let request = File::open(&path)?;
    let metadata = request.metadata()?;
    if metadata.uid() != 0 || metadata.mode() & 0o022 != 0 {
        return Err(Error::from_raw_os_error(libc::EPERM));
    }
    // If several plugin processes run concurrently, only one succeeds in removing the file.
    fs::remove_file(&path)?;
    let mut bundle = Vec::new();
    request.take(MAX_BUNDLE_BYTES as u64).read_to_end(&mut bundle)?;
    let loaded = load(&bundle);
    let errno = loaded.as_ref().err().and_then(Error::raw_os_error).unwrap_or(0);
    let fds: Vec<RawFd> = loaded.iter().flatten().map(AsRawFd::as_raw_fd).collect();
    sendmsg(
        UnixDatagram::unbound()?.as_raw_fd(),
        &[IoSlice::new(&errno.to_ne_bytes()), IoSlice::new(&bundle)],
        &[ControlMessage::ScmRights(&fds)],
        MsgFlags::MSG_DONTWAIT,
        Some(&UnixAddr::new(&run_dir.join(BPF_SOCKET_FILE))?),
    )?;
    Ok(())
}

/// Returns the descriptors that the CNI plugin has loaded for this eBPF bundle (see [`serve`]), if
/// its reply has arrived. Does not block.
pub fn receive(socket: &UnixDatagram, bundle: &[u8]) -> Option<Result<Vec<OwnedFd>>> {
    // One extra byte, so that a truncated reply for a longer bundle cannot match this one.
    let mut reply = vec![0; 4 + bundle.len() + 1];
    let mut control = nix::cmsg_space!([RawFd; MAX_PARTS]);
    loop {
        let flags = MsgFlags::MSG_DONTWAIT | MsgFlags::MSG_CMSG_CLOEXEC;
        let parts = &mut [IoSliceMut::new(&mut reply)];
        let message = recvmsg::<()>(socket.as_raw_fd(), parts, Some(&mut control), flags).ok()?;
        let mut fds = Vec::new();
        for control in message.cmsgs().into_iter().flatten() {
            if let ControlMessageOwned::ScmRights(sent) = control {
                // SAFETY: the kernel has just created the descriptors, so nothing else owns them.
                fds.extend(sent.into_iter().map(|fd| unsafe { OwnedFd::from_raw_fd(fd) }));
            }
        }
        let length = message.bytes;
        if reply.get(4..length) == Some(bundle) {
            let needed = attrs(bundle).filter(|(kind, _)| kind & PART_OPTIONAL == 0).count();
            return Some(match u32_at(&reply, 0)?.cast_signed() {
                0 if fds.len() >= needed => Ok(fds),
                // A Linux security module has blocked the transfer of the descriptors.
                0 => Err(Error::from_raw_os_error(libc::EACCES)),
                errno => Err(Error::from_raw_os_error(errno)),
            });
        }
    }
}

#[cfg(test)]
mod tests {
    use std::fs::Permissions;
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    /// Builds a bundle with one map and a program that refers to the part with index `map`.
    fn bundle(map: u8) -> Bundle {
        let mut bundle = Bundle::default();
        bundle.add_array("test", ArrayKind::Mappable, 8, 1);
        let (zero, exit) = ([0xb7, 0, 0, 0, 0, 0, 0, 0], [0x95, 0, 0, 0, 0, 0, 0, 0]);
        bundle.add_program("test", &[[0x18, 0x11, 0, 0, map, 0, 0, 0], [0; 8], zero, exit]);
        bundle
    }

    #[test]
    fn a_bundle_loads_without_a_link_that_cannot_be_attached() {
        let mut bundle = bundle(0);
        let code = [[0xb7, 0, 0, 0, 0, 0, 0, 0], [0x95, 0, 0, 0, 0, 0, 0, 0]];
        bundle.add_tcx_program("test", &code, i32::MAX.cast_unsigned(), TcxHook::Ingress);
        assert_eq!(load(bundle.bytes()).unwrap().len(), 3);
    }

    #[test]
    fn a_root_owned_request_is_served_once_and_matched_to_its_bundle() {
        let dir = tempfile::tempdir().unwrap();
        let socket = UnixDatagram::bind(dir.path().join(BPF_SOCKET_FILE)).unwrap();
        let request = |bundle: &Bundle, mode| {
            let path = dir.path().join(BPF_REQUEST_FILE);
            fs::write(&path, bundle.bytes()).unwrap();
            fs::set_permissions(&path, Permissions::from_mode(mode)).unwrap();
            serve(dir.path())
        };
        let (good, bad) = (bundle(0), bundle(7));
        assert!(request(&good, 0o666).is_err(), "a world-writable request must be rejected");
        request(&bad, 0o600).unwrap();
        let error = receive(&socket, bad.bytes()).unwrap().unwrap_err();
        assert_eq!(error.raw_os_error(), Some(libc::EBADMSG));
        request(&bad, 0o600).unwrap();
        request(&good, 0o600).unwrap();
        assert_eq!(receive(&socket, good.bytes()).unwrap().unwrap().len(), 2);
        assert!(serve(dir.path()).is_err() && receive(&socket, good.bytes()).is_none());
    }
}
