//! The parts of the Rust runtime's process setup that this binary needs.

use std::fs::OpenOptions;
use std::io;
use std::os::fd::{AsFd, AsRawFd, IntoRawFd};

use nix::errno::Errno;
use nix::fcntl::{FcntlArg, fcntl};
use nix::sys::signal::{SigHandler, Signal, signal};

/// Opens `/dev/null` for any closed standard stream, so that the next opened file does not take its
/// place. Also ignores `SIGPIPE`, so that writing to a closed pipe fails instead of killing the
/// process.
pub(crate) fn prepare() -> io::Result<()> {
    // The order matters, because a new file gets the lowest free descriptor.
    open_if_closed(&io::stdin())?;
    open_if_closed(&io::stdout())?;
    open_if_closed(&io::stderr())?;
    #[allow(unsafe_code, reason = "no handler of ours runs: the signal is ignored")]
    // SAFETY: ignoring a signal installs no code.
    unsafe { signal(Signal::SIGPIPE, SigHandler::SigIgn) }?;
    Ok(())
}

fn open_if_closed(stream: &impl AsFd) -> io::Result<()> {
    if fcntl(stream, FcntlArg::F_GETFD) != Err(Errno::EBADF) {
        return Ok(());
    }
    let fd = stream.as_fd().as_raw_fd();
    let dev_null = OpenOptions::new().read(true).write(true).open("/dev/null")?;
    // The file stays open, under the stream's descriptor.
    if dev_null.into_raw_fd() == fd { Ok(()) } else { Err(Errno::EBADF.into()) }
}
