//! Loads eBPF maps and programs, in this process or for another one.
//!
//! bpf(2) needs a capability that a container cannot ask for on every runtime, and some seccomp
//! profiles forbid it anyway. Whoever has the descriptors does without it: programs are attached by
//! netlink, and maps are memory. So an agent leaves a [`Bundle`] in its run directory, and the plugin,
//! which is a process of the host, loads it and sends the descriptors back ([`serve`], [`receive`]).
#![allow(unsafe_code, reason = "bpf(2) and received descriptors have no safe way")]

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

const MAP_CREATE: i32 = 0;
const PROG_LOAD: i32 = 5;
const LINK_CREATE: i32 = 28;
const SCHED_CLS: u32 = 3;

/// The parts of a bundle.
const MAP: u16 = 1;
const PROGRAM: u16 = 2;
const LINK: u16 = 3;
/// In the kind of a part.
const OPTIONAL: u16 = 1 << 8;
const MOST_PARTS: usize = 24;
const MOST_BYTES: usize = 64 << 10;
/// Bytes of a name, as `bpftool` shows it.
const NAME: usize = 16;
/// Bytes of `union bpf_attr` for a map, up to its name.
const MAP_ATTR: usize = 28 + NAME;

/// The kinds of arrays.
#[derive(Debug, Clone, Copy)]
pub enum Array {
    /// Whoever has the descriptor can map it.
    Mappable,
    /// Each processor has values of its own.
    PerProcessor,
}

/// Where a program sees the packets of a device, from Linux 6.6 on (tcx).
#[derive(Debug, Clone, Copy)]
#[repr(u32)]
pub enum Hook {
    /// As they come in.
    Ingress = 46,
    /// As they leave.
    Egress = 47,
}

/// Maps, and programs for packets that use them.
#[derive(Default)]
pub struct Bundle {
    parts: Writer,
    count: i32,
}

impl Bundle {
    /// Adds an array. Programs name it by what is returned, in the place of its descriptor.
    pub fn array(&mut self, name: &str, kind: Array, value: u32, entries: u32) -> i32 {
        let (kind, flags) = match kind {
            Array::Mappable => (2, 1 << 10),
            Array::PerProcessor => (6, 0),
        };
        let fields = [kind, 4, value, entries, flags, 0, 0].map(u32::to_ne_bytes);
        self.add(MAP, &[fields.as_flattened(), &ifname(name)].concat())
    }

    /// Adds a program, after its maps.
    pub fn program(&mut self, name: &str, code: &[[u8; 8]]) {
        self.add(PROGRAM, &[&ifname(name), code.as_flattened()].concat());
    }

    /// Adds a program that is put on a device, behind those of others. That takes no queue, which would
    /// stop the device, and ends when its last descriptor is closed. If the kernel refuses, the bundle
    /// is loaded without this and all that follows.
    pub fn attached(&mut self, name: &str, code: &[[u8; 8]], device: u32, hook: Hook) {
        let program = self.add(PROGRAM | OPTIONAL, &[&ifname(name), code.as_flattened()].concat());
        let fields = [program.cast_unsigned(), device, hook as u32].map(u32::to_ne_bytes);
        self.add(LINK | OPTIONAL, fields.as_flattened());
    }

    fn add(&mut self, kind: u16, part: &[u8]) -> i32 {
        self.parts.attr(kind, part);
        self.count += 1;
        self.count - 1
    }

    /// For [`load`], or for the request file.
    pub fn bytes(&self) -> &[u8] {
        self.parts.bytes()
    }
}

/// The beginning of `union bpf_attr`. The kernel takes what is missing at the end for zero.
#[repr(C)]
struct ProgLoad {
    kind: u32,
    instructions: u32,
    code: u64,
    license: u64,
    /// The verifier's log, the kernel's version, flags.
    unused: [u64; 3],
    name: [u8; NAME],
}

/// # Safety
/// The command must return a descriptor. `attr` must be what it takes, and every pointer in it valid.
unsafe fn bpf<T>(command: i32, attr: &T) -> Result<OwnedFd> {
    // SAFETY: the size is that of `attr`; the rest is the caller's promise.
    let done = unsafe { libc::syscall(libc::SYS_bpf, command, attr, size_of::<T>()) };
    let fd = i32::try_from(done).ok().filter(|fd| *fd >= 0).ok_or_else(Error::last_os_error)?;
    // SAFETY: the kernel has just made it for us, and nobody else knows it.
    Ok(unsafe { OwnedFd::from_raw_fd(fd) })
}

fn malformed() -> Error {
    Error::from_raw_os_error(libc::EBADMSG)
}

/// Loads the parts of a bundle; their descriptors, in order.
pub fn load(bundle: &[u8]) -> Result<Vec<OwnedFd>> {
    let mut loaded = Vec::new();
    for (kind, part) in attrs(bundle) {
        let fd = match (kind & !OPTIONAL, <&[u8; MAP_ATTR]>::try_from(part)) {
            _ if loaded.len() == MOST_PARTS => Err(malformed()),
            // SAFETY: no pointers.
            (MAP, Ok(attr)) => unsafe { bpf(MAP_CREATE, attr) },
            (PROGRAM, _) => load_program(part, &loaded),
            (LINK, _) => link(part, &loaded),
            _ => Err(malformed()),
        };
        if fd.is_err() && kind & OPTIONAL != 0 {
            break;
        }
        loaded.push(fd?);
    }
    Ok(loaded)
}

fn link(part: &[u8], loaded: &[OwnedFd]) -> Result<OwnedFd> {
    let field = |at| u32_at(part, at).ok_or_else(malformed);
    let program = loaded.get(field(0)? as usize).ok_or_else(malformed)?;
    let attr = [program.as_raw_fd().cast_unsigned(), field(4)?, field(8)?];
    // SAFETY: no pointers.
    unsafe { bpf(LINK_CREATE, &attr) }
}

fn load_program(part: &[u8], maps: &[OwnedFd]) -> Result<OwnedFd> {
    const LOAD_64_BITS: u8 = 0x18;
    let (name, code) = part.split_first_chunk::<NAME>().ok_or_else(malformed)?;
    let mut code = code.to_vec();
    for instruction in code.chunks_exact_mut(8) {
        let source =
            if cfg!(target_endian = "little") { instruction[1] >> 4 } else { instruction[1] & 0xf };
        // With a source it is no number, but a map.
        if instruction[0] == LOAD_64_BITS && source != 0 {
            let map = u32_at(instruction, 4).and_then(|number| maps.get(number as usize));
            instruction[4..].copy_from_slice(&map.ok_or_else(malformed)?.as_raw_fd().to_ne_bytes());
        }
    }
    let attr = ProgLoad {
        kind: SCHED_CLS,
        instructions: u32::try_from(code.len() / 8).map_err(|_| malformed())?,
        code: code.as_ptr() as u64,
        license: c"Apache-2.0".as_ptr() as u64,
        unused: [0; 3],
        name: *name,
    };
    // SAFETY: code and licence live until the call returns; the length is the code's.
    unsafe { bpf(PROG_LOAD, &attr) }
}

/// Loads what the agent of this run directory asks for, and answers: `errno`, the bundle, and its
/// descriptors. An error if nothing is asked for, as it usually is.
pub fn serve(run_dir: &Path) -> Result<()> {
    let path = run_dir.join(BPF_REQUEST_FILE);
    let request = File::open(&path)?;
    let about = request.metadata()?;
    if about.uid() != 0 || about.mode() & 0o022 != 0 {
        return Err(Error::from_raw_os_error(libc::EPERM));
    }
    // Of plugins that run at once, only one gets past this.
    fs::remove_file(&path)?;
    let mut bundle = Vec::new();
    request.take(MOST_BYTES as u64).read_to_end(&mut bundle)?;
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

/// What [`serve`] has answered for this bundle, if it has. Does not wait.
pub fn receive(socket: &UnixDatagram, bundle: &[u8]) -> Option<Result<Vec<OwnedFd>>> {
    // One byte more: the answer for a longer bundle does not pass for this one's.
    let mut answer = vec![0; 4 + bundle.len() + 1];
    let mut control = nix::cmsg_space!([RawFd; MOST_PARTS]);
    loop {
        let flags = MsgFlags::MSG_DONTWAIT | MsgFlags::MSG_CMSG_CLOEXEC;
        let parts = &mut [IoSliceMut::new(&mut answer)];
        let message = recvmsg::<()>(socket.as_raw_fd(), parts, Some(&mut control), flags).ok()?;
        let mut fds = Vec::new();
        for control in message.cmsgs().into_iter().flatten() {
            if let ControlMessageOwned::ScmRights(sent) = control {
                // SAFETY: the kernel has just made them for us, and nobody else knows them.
                fds.extend(sent.into_iter().map(|fd| unsafe { OwnedFd::from_raw_fd(fd) }));
            }
        }
        let length = message.bytes;
        if answer.get(4..length) == Some(bundle) {
            let needed = attrs(bundle).filter(|(kind, _)| kind & OPTIONAL == 0).count();
            return Some(match u32_at(&answer, 0)?.cast_signed() {
                0 if fds.len() >= needed => Ok(fds),
                // A security module has held them back.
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

    /// A map, and a program that names the part with this number.
    fn bundle(map: u8) -> Bundle {
        let mut bundle = Bundle::default();
        bundle.array("test", Array::Mappable, 8, 1);
        let (zero, exit) = ([0xb7, 0, 0, 0, 0, 0, 0, 0], [0x95, 0, 0, 0, 0, 0, 0, 0]);
        bundle.program("test", &[[0x18, 0x11, 0, 0, map, 0, 0, 0], [0; 8], zero, exit]);
        bundle
    }

    #[test]
    fn a_bundle_is_loaded_without_what_cannot_be_attached() {
        let mut bundle = bundle(0);
        let code = [[0xb7, 0, 0, 0, 0, 0, 0, 0], [0x95, 0, 0, 0, 0, 0, 0, 0]];
        bundle.attached("test", &code, i32::MAX.cast_unsigned(), Hook::Ingress);
        assert_eq!(load(bundle.bytes()).unwrap().len(), 3);
    }

    #[test]
    fn a_request_of_root_is_served_once_and_for_its_own_bundle() {
        let dir = tempfile::tempdir().unwrap();
        let socket = UnixDatagram::bind(dir.path().join(BPF_SOCKET_FILE)).unwrap();
        let ask = |bundle: &Bundle, mode| {
            let path = dir.path().join(BPF_REQUEST_FILE);
            fs::write(&path, bundle.bytes()).unwrap();
            fs::set_permissions(&path, Permissions::from_mode(mode)).unwrap();
            serve(dir.path())
        };
        let (good, bad) = (bundle(0), bundle(7));
        assert!(ask(&good, 0o666).is_err(), "anybody may have written it");
        ask(&bad, 0o600).unwrap();
        let refused = receive(&socket, bad.bytes()).unwrap().unwrap_err();
        assert_eq!(refused.raw_os_error(), Some(libc::EBADMSG));
        ask(&bad, 0o600).unwrap();
        ask(&good, 0o600).unwrap();
        assert_eq!(receive(&socket, good.bytes()).unwrap().unwrap().len(), 2);
        assert!(serve(dir.path()).is_err() && receive(&socket, good.bytes()).is_none());
    }
}
