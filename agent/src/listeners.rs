//! The listeners of the local API: the TCP port and the Unix socket. Both are opened before
//! anything else starts, so that an early client waits instead of getting "connection refused".

use std::io;
use std::net::{SocketAddr, TcpListener as Port};
use std::os::unix::net::UnixListener as Socket;

use anyhow::{Result, bail};
use tokio::net::{TcpListener, UnixListener, UnixStream};
use weft_config::Config;
use weft_proto::names::SOCKET_FILE;

use crate::tcp::listen;

/// The TCP and Unix listeners. At least one of them is present.
#[derive(Debug)]
pub(crate) struct Listeners {
    port: Option<Port>,
    socket: Option<Socket>,
}

impl Listeners {
    pub(crate) async fn open(config: &Config) -> Result<Self> {
        let port = match listen(config.http_addr) {
            Ok(listener) => Some(listener.into_std()?),
            // An unprivileged process that holds the port must not prevent the network from
            // starting.
            Err(error) if is_held_by_other_user(config.http_addr, &error) => {
                tracing::warn!("{error:#}; continuing without the TCP port");
                None
            }
            Err(error) => return Err(error),
        };
        // Replacing the socket file of a running agent would disconnect that agent from its plugin.
        let path = config.run_dir.join(SOCKET_FILE);
        if UnixStream::connect(&path).await.is_ok() {
            bail!("another agent answers at {}; stop it first", path.display());
        }
        let socket = match weft_api::bind_socket(&config.run_dir) {
            Ok(socket) => Some(socket.into_std()?),
            Err(error) if port.is_some() => {
                tracing::warn!("{error}; the plugin will use {} instead", config.http_addr);
                None
            }
            Err(error) => bail!("{error}; {} is not available either", config.http_addr),
        };
        Ok(Self { port, socket })
    }

    /// Returns duplicates of the listeners, for a temporary server.
    pub(crate) fn duplicate(&self) -> Result<(Option<TcpListener>, Option<UnixListener>)> {
        let port = self.port.as_ref().map(Port::try_clone).transpose()?;
        let socket = self.socket.as_ref().map(Socket::try_clone).transpose()?;
        Self { port, socket }.into_tokio()
    }

    /// Converts the listeners for the server that takes them over permanently.
    pub(crate) fn into_tokio(self) -> Result<(Option<TcpListener>, Option<UnixListener>)> {
        let port = self.port.map(TcpListener::from_std).transpose()?;
        Ok((port, self.socket.map(UnixListener::from_std).transpose()?))
    }
}

/// Returns true if binding failed because a user other than root owns the port, so the owner is not
/// an agent.
fn is_held_by_other_user(address: SocketAddr, error: &anyhow::Error) -> bool {
    let error = error.downcast_ref::<io::Error>();
    error.is_some_and(|e| e.kind() == io::ErrorKind::AddrInUse)
        && !weft_api::is_owned_by_root(address)
}

#[cfg(test)]
mod tests {
    use std::os::fd::AsRawFd;

    use nix::sys::socket::{Shutdown, shutdown};
    use weft_config::{Config, Flags, MapEnv};
    use weft_testkit::TempDir;
    use weft_testkit::listen_as_user;

    use super::*;

    #[tokio::test]
    #[cfg_attr(debug_assertions, ignore = "needs root")]
    async fn an_unprivileged_port_owner_does_not_block_startup() {
        let dir = TempDir::new();
        let run_dir = dir.display().to_string();
        let config = |port: &Port| {
            let address = port.local_addr().unwrap().to_string();
            let env = [("HTTP_ADDR", address.as_str()), ("RUN_DIR", run_dir.as_str())];
            Config::parse(&MapEnv::new(env), &Flags::new()).unwrap()
        };
        let (nobody_port, root_port) = (listen_as_user(65534), listen_as_user(0));
        let error = Listeners::open(&config(&root_port)).await.unwrap_err();
        assert!(error.to_string().contains("another agent"), "{error}");
        let config = config(&nobody_port);
        let local = Listeners::open(&config).await.unwrap();
        assert!(local.port.is_none() && local.socket.is_some());
        assert!(Listeners::open(&config).await.is_err(), "an agent answers at the socket");
        // A closed listener stays open while another test's child process has a copy of its descriptor.
        for listener in [local.socket.as_ref().unwrap().as_raw_fd(), nobody_port.as_raw_fd()] {
            shutdown(listener, Shutdown::Both).unwrap();
        }
        drop((local, nobody_port));
        let local = Listeners::open(&config).await.unwrap();
        assert!(local.port.is_some() && local.socket.is_some());
    }
}
