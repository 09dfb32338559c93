//! A TCP and UDP server that responds with its name and the client's address, and its client.

use std::io::{self, Read, Write};
use std::net::{IpAddr, Ipv6Addr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::time::Duration;

use anyhow::Result;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::runtime::Runtime;
use weft_lab::eintr::retry_on_eintr;
use weft_lab::netns::Netns;
use weft_proto::Family;

use crate::source_ports::{bind_tcp, bind_udp};

/// The port on which an [`EchoServer`] listens.
pub const ECHO_PORT: u16 = 7070;

/// The transport protocol of a [`Connection`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Transport {
    /// A TCP connection.
    Tcp,
    /// A connected UDP socket.
    Udp,
}

/// A server on all addresses of a namespace. Stops on drop.
#[derive(Debug)]
pub struct EchoServer {
    _runtime: Runtime,
}

impl EchoServer {
    /// Starts a server that calls itself `name`.
    pub fn start(netns: &Netns, name: &str) -> Result<Self> {
        let any = (Ipv6Addr::UNSPECIFIED, ECHO_PORT);
        let (tcp, udp) =
            netns.run(|| io::Result::Ok((TcpListener::bind(any)?, UdpSocket::bind(any)?)))??;
        tcp.set_nonblocking(true)?;
        udp.set_nonblocking(true)?;
        let runtime =
            tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_io().build()?;
        runtime.spawn(serve_tcp(tcp, name.to_owned()));
        runtime.spawn(serve_udp(udp, name.to_owned()));
        Ok(Self { _runtime: runtime })
    }
}

fn format_reply(name: &str, client: SocketAddr) -> String {
    format!("{name} {}", client.ip().to_canonical())
}

async fn serve_tcp(listener: TcpListener, name: String) -> io::Result<()> {
    let listener = tokio::net::TcpListener::from_std(listener)?;
    loop {
        let (mut stream, client) = listener.accept().await?;
        let reply = format_reply(&name, client);
        tokio::spawn(async move {
            while stream.read_u8().await.is_ok() && stream.write_all(reply.as_bytes()).await.is_ok()
            {
            }
        });
    }
}

async fn serve_udp(socket: UdpSocket, name: String) -> io::Result<()> {
    let socket = tokio::net::UdpSocket::from_std(socket)?;
    loop {
        let (_, client) = socket.recv_from(&mut [0]).await?;
        let _ = socket.send_to(format_reply(&name, client).as_bytes(), client).await;
    }
}

/// The response of an [`EchoServer`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Reply {
    /// The server's name.
    pub server: String,
    /// The source address that the server saw.
    pub client: IpAddr,
}

/// A client's socket.
#[derive(Debug)]
pub enum Connection {
    /// A TCP connection.
    Tcp(TcpStream),
    /// A connected UDP socket.
    Udp(UdpSocket),
}

impl Connection {
    /// Connects from the calling thread's namespace. `timeout` also applies to each request.
    pub fn open(transport: Transport, to: SocketAddr, timeout: Duration) -> io::Result<Self> {
        if transport == Transport::Tcp {
            let stream = TcpStream::connect_timeout(&to, timeout)?;
            stream.set_read_timeout(Some(timeout))?;
            return Ok(Self::Tcp(stream));
        }
        Self::connect_udp(bind_udp(Family::of(to.ip()).unspecified())?, to, timeout)
    }

    /// Like [`Self::open`], but a TCP connection also gets the least recently used source port.
    pub(super) fn open_long_lived(
        transport: Transport,
        to: SocketAddr,
        timeout: Duration,
    ) -> io::Result<Self> {
        if transport == Transport::Udp {
            return Self::open(transport, to, timeout);
        }
        let socket = bind_tcp(Family::of(to.ip()).unspecified())?;
        socket.connect_timeout(&to.into(), timeout)?;
        socket.set_read_timeout(Some(timeout))?;
        Ok(Self::Tcp(socket.into()))
    }

    /// Like [`Self::open`], for UDP with a chosen source port.
    pub fn open_udp(source_port: u16, to: SocketAddr, timeout: Duration) -> io::Result<Self> {
        let socket = UdpSocket::bind((Family::of(to.ip()).unspecified(), source_port))?;
        Self::connect_udp(socket, to, timeout)
    }

    fn connect_udp(socket: UdpSocket, to: SocketAddr, timeout: Duration) -> io::Result<Self> {
        socket.connect(to)?;
        socket.set_read_timeout(Some(timeout))?;
        Ok(Self::Udp(socket))
    }

    /// Sends one request and waits for the reply.
    pub fn request(&mut self) -> io::Result<Reply> {
        self.send()?;
        self.receive()
    }

    /// Sends one request. Call [`Self::receive`] before sending another.
    pub fn send(&mut self) -> io::Result<()> {
        match self {
            Self::Tcp(stream) => stream.write_all(b"?"),
            Self::Udp(socket) => socket.send(b"?").map(drop),
        }
    }

    /// Waits for the reply to a request.
    pub fn receive(&mut self) -> io::Result<Reply> {
        let mut buffer = [0; 128];
        let len = match self {
            Self::Tcp(stream) => retry_on_eintr(|| stream.read(&mut buffer)),
            Self::Udp(socket) => retry_on_eintr(|| socket.recv(&mut buffer)),
        }?;
        let text = String::from_utf8_lossy(&buffer[..len]);
        let (server, client) = text.split_once(' ').ok_or(io::ErrorKind::UnexpectedEof)?;
        Ok(Reply { server: server.to_owned(), client: client.parse().map_err(io::Error::other)? })
    }
}
