//! Short questions over UDP between pods all the time, as pods ask for names: each from a new port, or
//! all from one.

use std::io;
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use anyhow::{Context, Result};

use super::netns::Netns;

/// Resolvers ask again before they give up.
const TRIES: [Duration; 2] = [Duration::from_secs(1), Duration::from_secs(5)];
const PERIOD: Duration = Duration::from_millis(20);
/// How often a server looks whether it is over.
const LOOK: Duration = Duration::from_millis(500);

/// Pods that ask.
#[derive(Default)]
pub(crate) struct Queries {
    stop: Arc<AtomicBool>,
    /// Servers answer until nobody asks any more.
    over: Arc<AtomicBool>,
    ends: Vec<JoinHandle<Result<Answers>>>,
}

/// What came of the questions.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Answers {
    pub(crate) asked: usize,
    /// Answered at the second try.
    pub(crate) again: usize,
    /// Not answered.
    pub(crate) lost: usize,
}

impl Answers {
    fn add(&mut self, other: &Self) {
        self.asked += other.asked;
        self.again += other.again;
        self.lost += other.lost;
    }
}

impl Queries {
    /// Lets `from` ask a server in `to`, in both ways.
    pub(crate) fn start(&mut self, from: &Netns, to: (&Netns, IpAddr)) -> Result<()> {
        let (netns, address) = to;
        let server = netns.run(|| UdpSocket::bind(SocketAddr::new(address, 0)))??;
        let at = server.local_addr()?;
        server.set_read_timeout(Some(LOOK))?;
        let over = Arc::clone(&self.over);
        std::thread::spawn(move || {
            let mut question = [0; 8];
            while !over.load(Ordering::Relaxed) {
                if let Ok((length, asker)) = server.recv_from(&mut question) {
                    let _ = server.send_to(&question[..length], asker);
                }
            }
        });
        for new_ports in [true, false] {
            let (from, stop) = (from.clone(), Arc::clone(&self.stop));
            let asker = move || from.run(|| ask(at, new_ports, &stop))?.context("cannot ask");
            self.ends.push(std::thread::spawn(asker));
        }
        Ok(())
    }

    /// Ends them all.
    pub(crate) fn close(self) -> Result<Answers> {
        self.stop.store(true, Ordering::Relaxed);
        let mut all = Answers::default();
        for end in self.ends {
            all.add(&end.join().map_err(|_| anyhow::anyhow!("an asker panicked"))??);
        }
        self.over.store(true, Ordering::Relaxed);
        Ok(all)
    }
}

fn ask(server: SocketAddr, new_ports: bool, stop: &AtomicBool) -> io::Result<Answers> {
    let open = || {
        let socket = UdpSocket::bind(SocketAddr::new(IpAddr::from([0, 0, 0, 0]), 0))?;
        socket.connect(server).map(|()| socket)
    };
    let (mut socket, mut out) = (open()?, Answers::default());
    while !stop.load(Ordering::Relaxed) {
        if new_ports {
            socket = open()?;
        }
        out.asked += 1;
        let question = (out.asked as u64).to_be_bytes();
        match TRIES.iter().position(|patience| is_answered(&socket, question, *patience)) {
            Some(0) => {}
            Some(_) => out.again += 1,
            None => out.lost += 1,
        }
        std::thread::sleep(PERIOD);
    }
    Ok(out)
}

/// An error, as without a route, is as good as no answer, but comes at once.
fn is_answered(socket: &UdpSocket, question: [u8; 8], patience: Duration) -> bool {
    let mut answer = [0; 8];
    let heard = socket.set_read_timeout(Some(patience)).and_then(|()| socket.send(&question));
    if heard.is_err() {
        std::thread::sleep(patience);
        return false;
    }
    loop {
        match socket.recv(&mut answer) {
            Ok(_) if answer == question => return true,
            // Late, to an earlier one.
            Ok(_) => {}
            Err(_) => return false,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn questions_are_counted_by_how_they_ended() {
        let server = UdpSocket::bind("127.0.0.1:0").unwrap();
        let at = server.local_addr().unwrap();
        let echo = std::thread::spawn(move || {
            let mut question = [0; 8];
            // The first is lost.
            let _ = server.recv_from(&mut question).unwrap();
            for _ in 0..3 {
                let (_, asker) = server.recv_from(&mut question).unwrap();
                server.send_to(&question, asker).unwrap();
            }
        });
        let stop = Arc::new(AtomicBool::new(false));
        let asker = {
            let stop = Arc::clone(&stop);
            std::thread::spawn(move || ask(at, true, &stop).unwrap())
        };
        echo.join().unwrap();
        stop.store(true, Ordering::Relaxed);
        let out = asker.join().unwrap();
        assert!(out.again == 1 && out.asked >= 3, "{out:?}");
    }
}
