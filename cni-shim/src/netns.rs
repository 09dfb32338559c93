//! Network namespace handling. The namespace is per thread, so entering one affects no other
//! thread.

use std::fs::File;
use std::io;
use std::os::fd::{AsFd, AsRawFd, FromRawFd, RawFd};
use std::os::unix::fs::MetadataExt;

use nix::errno::Errno;
use nix::libc::{NS_GET_NSTYPE, ioctl};
use nix::sched::{CloneFlags, setns};
use nix::sys::socket::{AddressFamily, SockFlag, SockType, socket};
use weft_netlink::uapi::SIOCGSKNS;
use weft_proto::cni::{CniError, code};

use crate::net::KernelError;

/// Handles to the container's network namespace and to the host's.
#[derive(Debug)]
pub(crate) struct Sandbox {
    container: File,
    host: File,
    path: String,
}

#[allow(unsafe_code, reason = "nix does not know this request")]
fn is_netns(namespace: &File) -> bool {
    // SAFETY: the request has no argument.
    let kind = unsafe { ioctl(namespace.as_raw_fd(), NS_GET_NSTYPE) };
    kind == CloneFlags::CLONE_NEWNET.bits()
}

/// Opens this thread's network namespace through a socket. Going through `/proc` would make the
/// kernel create five entries for this thread, and remove them at exit. Requires Linux 4.10.
#[allow(unsafe_code, reason = "nix does not know this request")]
fn open_current() -> Result<File, Errno> {
    let socket = socket(AddressFamily::Unix, SockType::Datagram, SockFlag::SOCK_CLOEXEC, None)?;
    // SAFETY: the request has no argument.
    let fd = unsafe { ioctl(socket.as_raw_fd(), SIOCGSKNS.into()) };
    let fd = Errno::result(fd)?;
    // SAFETY: the kernel has just opened this descriptor, and nothing else owns it.
    Ok(unsafe { File::from_raw_fd(fd) })
}

impl Sandbox {
    /// Opens the namespace at `path`. Fails with CNI error code 8 if that is not a network
    /// namespace, or is the node's own.
    pub(crate) fn open(path: &str) -> Result<Self, CniError> {
        let bad = |error: &dyn std::fmt::Display| {
            CniError::new(
                code::INVALID_NETNS,
                format!("CNI_NETNS {path:?} cannot be opened: {error}"),
            )
            .details("the container may be gone already")
        };
        let container = File::open(path).map_err(|error| bad(&error))?;
        if !is_netns(&container) {
            return Err(bad(&"it is not a network namespace"));
        }
        let host = open_current().map_err(|errno| KernelError {
            what: "open the node's own network namespace".to_owned(),
            errno,
            reason: None,
        })?;
        let (a, b) = (
            container.metadata().map_err(|error| bad(&error))?,
            host.metadata().map_err(|error| bad(&error))?,
        );
        if (a.dev(), a.ino()) == (b.dev(), b.ino()) {
            return Err(CniError::new(
                code::INVALID_NETNS,
                format!("CNI_NETNS {path:?} is the node's own network namespace"),
            )
            .details("weft only attaches containers that have their own network namespace"));
        }
        Ok(Self { container, host, path: path.to_owned() })
    }

    /// Returns the descriptor of the container's network namespace, for `IFLA_NET_NS_FD`.
    pub(crate) fn fd(&self) -> RawFd {
        self.container.as_raw_fd()
    }

    /// Runs `work` in the container's namespace. Sockets that it opens stay in that namespace.
    pub(crate) fn run<T>(&self, work: impl FnOnce() -> io::Result<T>) -> Result<T, CniError> {
        let failed = |what: &str, error: &dyn std::fmt::Display| {
            CniError::new(
                code::INVALID_NETNS,
                format!("{what} network namespace {:?}: {error}", self.path),
            )
        };
        setns(self.container.as_fd(), CloneFlags::CLONE_NEWNET)
            .map_err(|error| failed("cannot enter", &error))?;
        let result = work();
        setns(self.host.as_fd(), CloneFlags::CLONE_NEWNET)
            .map_err(|error| failed("cannot return from", &error))?;
        result.map_err(|error| failed("in", &error))
    }
}
