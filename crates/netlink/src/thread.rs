//! Threads that own sockets: starting one, waking it, and how it waits.

use std::io::{self, Read, Write};
use std::os::unix::net::UnixStream;
use std::time::{Duration, Instant};

use nix::errno::Errno;
use nix::poll::{PollFd, PollTimeout};

/// Events are gathered this long.
pub const GATHER: Duration = Duration::from_millis(20);
/// Somebody who undoes our repairs is not fought at full speed.
pub const GATHER_MAX: Duration = Duration::from_millis(640);

/// How long events are gathered after so many looks in a row that found something undone.
pub fn gather(busy: u32) -> Duration {
    (GATHER * 2_u32.pow(busy.min(5))).min(GATHER_MAX)
}

/// The two ends of a wake-up pipe: one to write to, one to poll.
pub fn pipe() -> io::Result<(UnixStream, UnixStream)> {
    let (waker, woken) = UnixStream::pair()?;
    waker.set_nonblocking(true)?;
    woken.set_nonblocking(true)?;
    Ok((waker, woken))
}

/// Wakes whoever polls the other end.
pub fn wake(mut waker: &UnixStream) {
    // A full pipe means that a wake-up is on its way.
    let _ = waker.write(&[1]);
}

/// Takes all wake-ups there are.
pub fn drain(mut woken: &UnixStream) {
    let mut sink = [0; 64];
    while matches!(woken.read(&mut sink), Ok(n) if n == sink.len()) {}
}

/// Waits until one of them has something to say, or until it is time.
pub fn poll(fds: &mut [PollFd<'_>], due: Instant) -> io::Result<()> {
    let left = due.saturating_duration_since(Instant::now());
    // Rounded up: waking a little early would mean waking twice.
    let millis = u16::try_from(left.as_millis() + 1).unwrap_or(u16::MAX);
    let timeout = if left.is_zero() { PollTimeout::ZERO } else { PollTimeout::from(millis) };
    match nix::poll::poll(fds, timeout) {
        Ok(_) | Err(Errno::EINTR) => Ok(()),
        Err(error) => Err(error.into()),
    }
}

/// Starts a thread of this name that makes its driver in there, and runs it; waits
/// until it is made. `None`: the thread has ended without a word.
pub fn start<D, E: Send + 'static>(
    name: &str,
    make: impl FnOnce() -> Result<D, E> + Send + 'static,
    run: impl FnOnce(D) + Send + 'static,
) -> io::Result<Option<Result<(), E>>> {
    let (tell, told) = std::sync::mpsc::channel();
    let work = move || match make() {
        Ok(driver) => {
            let _ = tell.send(Ok(()));
            run(driver);
        }
        Err(error) => {
            let _ = tell.send(Err(error));
        }
    };
    std::thread::Builder::new().name(name.to_owned()).spawn(work)?;
    Ok(told.recv().ok())
}
