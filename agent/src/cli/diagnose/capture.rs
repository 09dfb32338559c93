//! `agent capture`.

use std::io::{self, Write};
use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::{Context, anyhow};
use clap::{Args, value_parser};
use weft_host::text::{clean, count};

use super::ends::{End, find};
use super::{binary_output, order, read, verdict};
use crate::cli::client::Client;
use crate::cli::out::complain;
use crate::diagnose::Request;
use crate::diagnose::capture::{Packet, Packets, Wish, pcapng};

const PATIENCE: Duration = Duration::from_secs(3);
/// Between two questions, while few packets come.
const PAUSE: Duration = Duration::from_millis(100);

#[derive(Debug, Args)]
pub(in crate::cli) struct CaptureArgs {
    /// NAMESPACE/NAME, NAME or an address
    pod: String,
    /// Only what it exchanges with this pod or address
    peer: Option<String>,
    /// Capture at the peer, too, into the same file
    #[arg(long, requires = "peer")]
    both: bool,
    /// Only TCP, UDP and SCTP from or to this port
    #[arg(long, value_parser = value_parser!(u16).range(1..))]
    port: Option<u16>,
    /// End after so long
    #[arg(long, default_value_t = 60, value_parser = value_parser!(u16).range(1..=3600))]
    seconds: u16,
    /// End after so many packets
    #[arg(short, long)]
    count: Option<usize>,
}

/// `agent capture`.
pub(in crate::cli) fn capture(client: &Client, args: &CaptureArgs) -> ExitCode {
    verdict(run(client, args).map(|()| true))
}

fn run(client: &Client, args: &CaptureArgs) -> anyhow::Result<()> {
    let mut out = binary_output("a pcapng file: add `> pod.pcapng`, or `| tcpdump -nr -`")?;
    let pod = find(client, &args.pod)?;
    let peer = args.peer.as_deref().map(|peer| find(client, peer)).transpose()?;
    let mut ends = vec![(&pod, peer.as_ref())];
    ends.extend(peer.as_ref().filter(|_| args.both).map(|peer| (peer, Some(&pod))));

    let (id, mut nodes, mut names) = (rand::random(), Vec::new(), Vec::new());
    let mut wish = Wish { id, ends: Vec::new(), port: args.port };
    for (end, other) in &ends {
        let place = end.node.clone().zip(end.pod.clone()).zip(end.addresses.first());
        let ((node, name), address) =
            place.with_context(|| format!("{end} is no pod of a node that answers"))?;
        wish.ends.push((
            *address,
            other.map(|End { addresses, .. }| addresses.clone()).unwrap_or_default(),
        ));
        nodes.push(node);
        names.push(name);
    }
    for reply in order(client, &nodes, &Request::CaptureBegin(wish), PATIENCE)? {
        let whole: bool = read(&reply).map_err(|why| anyhow!("{}: {why}", reply.node))?;
        let what = match whole {
            true => "whole packets".to_owned(),
            false => format!("headers only; for whole packets run this on {}", reply.node),
        };
        for (end, _) in ends.iter().filter(|(end, _)| end.node.as_ref() == Some(&reply.node)) {
            complain(&clean(&format!("Capturing at {end} for up to {} s: {what}.", args.seconds)));
        }
    }

    let fetch = |last| {
        let mut all = Packets::default();
        for reply in order(client, &nodes, &Request::CaptureFetch { id, last }, PATIENCE)? {
            let Packets { packets, lost } =
                read(&reply).map_err(|why| anyhow!("{}: {why}", reply.node))?;
            all.packets.extend(packets.into_iter().filter(|it| usize::from(it.end) < names.len()));
            all.lost = all.lost.saturating_add(lost);
        }
        all.packets.sort_by_key(|packet| packet.at_us);
        anyhow::Ok(all)
    };
    let deadline = Instant::now() + Duration::from_secs(args.seconds.into());
    let (most, mut written, mut lost) = (args.count.unwrap_or(usize::MAX), 0, 0_u64);
    let mut wrote = out.write_all(&pcapng::head(&names)).and_then(|()| out.flush());
    loop {
        let last = wrote.is_err() || written >= most || Instant::now() >= deadline;
        let mut came = fetch(last)?;
        if wrote.is_ok() && written < most {
            came.packets.truncate(most - written);
            (written, lost) = (written + came.packets.len(), lost.saturating_add(came.lost));
            wrote = write(&mut out, &came.packets);
        }
        if last {
            break;
        }
        if came.packets.len() < 16 {
            std::thread::sleep(PAUSE);
        }
    }
    // A reader that has seen enough is no failure.
    wrote.or_else(
        |error| if error.kind() == io::ErrorKind::BrokenPipe { Ok(()) } else { Err(error) },
    )?;
    let more = if lost > 0 {
        format!("; at least {lost} more came too fast: name a peer or --port")
    } else {
        String::new()
    };
    complain(&format!("{} captured{more}.", count(written, "packet")));
    Ok(())
}

fn write(out: &mut impl Write, packets: &[Packet]) -> io::Result<()> {
    let blocks: Vec<Vec<u8>> = packets.iter().filter_map(pcapng::packet).collect();
    out.write_all(&blocks.concat())?;
    out.flush()
}
