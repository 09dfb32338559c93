//! TCP servers that identify themselves, so that a client of a Service knows which pod it reached.

use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::time::Duration;

use anyhow::Result;

use crate::netns::Netns;

/// Starts a server that sends `id` on each new connection and then echoes. It runs until this
/// process exits.
pub(crate) fn start_server(netns: &Netns, address: SocketAddr, id: usize) -> Result<()> {
    let listener = netns.run(|| TcpListener::bind(address))??;
    std::thread::spawn(move || {
        for mut stream in listener.incoming().map_while(Result::ok) {
            std::thread::spawn(move || -> io::Result<()> {
                stream.write_all(&id.to_be_bytes())?;
                let mut byte = [0];
                loop {
                    stream.read_exact(&mut byte)?;
                    stream.write_all(&byte)?;
                }
            });
        }
    });
    Ok(())
}

/// An established connection to one of the servers.
pub(crate) struct EchoClient {
    stream: TcpStream,
    pub(crate) server_id: usize,
}

impl EchoClient {
    pub(crate) fn connect(from: &Netns, to: SocketAddr, timeout: Duration) -> Result<Self> {
        let mut stream = from.run(|| TcpStream::connect_timeout(&to, timeout))??;
        let mut id = [0; size_of::<usize>()];
        stream.set_read_timeout(Some(timeout))?;
        stream.read_exact(&mut id)?;
        stream.set_nonblocking(true)?;
        Ok(Self { stream, server_id: usize::from_be_bytes(id) })
    }

    /// Sends one byte. An error shows as a missing reply.
    pub(crate) fn send_request(&self) {
        let _ = (&self.stream).write_all(&[1]);
    }

    /// Returns true once the byte has come back. Does not block.
    pub(crate) fn has_reply(&self) -> bool {
        matches!(self.stream.peek(&mut [0]), Ok(1))
    }
}
