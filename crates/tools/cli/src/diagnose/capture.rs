//! `agent capture`.

use std::io::{self, Write};
use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::{Context, anyhow};
use weft_commands::CaptureArgs;
use weft_diagnose::Request;
use weft_diagnose::capture::{CaptureSpec, Packet, Packets, pcapng};
use weft_host::text::{pluralize, sanitize};

use super::endpoints::Endpoint;
use super::resolver::{Role, resolve};
use super::{binary_output, exit_code, parse_reply, run_on_nodes};
use crate::client::Client;
use crate::out::print_stderr;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);
/// Delay between two fetches of captured packets from the agent while few packets arrive.
const PACKET_FETCH_INTERVAL: Duration = Duration::from_millis(100);

/// `agent capture`.
pub(crate) fn capture(client: &Client, args: &CaptureArgs) -> ExitCode {
    exit_code(run(client, args).map(|()| true))
}

fn run(client: &Client, args: &CaptureArgs) -> anyhow::Result<()> {
    let mut out = binary_output("a pcapng file: add `> pod.pcapng`, or `| tcpdump -nr -`")?;
    let namespace = args.namespace.as_deref();
    let pod = resolve(client, &args.pod, namespace, Role::CapturedPod)?;
    let role = Role::Destination(pod.pod.as_deref());
    let peer =
        args.peer.as_deref().map(|peer| resolve(client, peer, namespace, role)).transpose()?;
    let mut ends = vec![(&pod, peer.as_ref())];
    ends.extend(peer.as_ref().filter(|_| args.both).map(|peer| (peer, Some(&pod))));

    let (id, mut nodes, mut names) = (rand::random(), Vec::new(), Vec::new());
    let mut request = CaptureSpec { id, ends: Vec::new(), port: args.port };
    for (end, other) in &ends {
        let location = end.node.clone().zip(end.pod.clone()).zip(end.addresses.first());
        let ((node, name), address) =
            location.with_context(|| format!("{end} is not a pod on a reachable node"))?;
        request
            .ends
            .push((*address, other.map_or_default(|Endpoint { addresses, .. }| addresses.clone())));
        nodes.push(node);
        names.push(name);
    }
    for reply in run_on_nodes(client, &nodes, &Request::CaptureBegin(request), REQUEST_TIMEOUT)? {
        let full_packets: bool =
            parse_reply(&reply).map_err(|why| anyhow!("{}: {why}", reply.node))?;
        let what = match full_packets {
            true => "whole packets".to_owned(),
            false => format!("headers only; for whole packets run this on {}", reply.node),
        };
        for (end, _) in ends.iter().filter(|(end, _)| end.node.as_ref() == Some(&reply.node)) {
            print_stderr(&sanitize(&format!(
                "Capturing at {end} for up to {} s: {what}.",
                args.seconds
            )));
        }
    }

    let fetch = |last| {
        let mut all = Packets::default();
        for reply in
            run_on_nodes(client, &nodes, &Request::CaptureFetch { id, last }, REQUEST_TIMEOUT)?
        {
            let Packets { packets, lost } =
                parse_reply(&reply).map_err(|why| anyhow!("{}: {why}", reply.node))?;
            all.packets.extend(packets.into_iter().filter(|it| usize::from(it.end) < names.len()));
            all.lost = all.lost.saturating_add(lost);
        }
        all.packets.sort_by_key(|packet| packet.at_us);
        anyhow::Ok(all)
    };
    let deadline = Instant::now() + Duration::from_secs(args.seconds.into());
    let (max_packets, mut written, mut lost) = (args.count.unwrap_or(usize::MAX), 0, 0_u64);
    let mut write_result = out.write_all(&pcapng::file_header(&names)).and_then(|()| out.flush());
    loop {
        let last = write_result.is_err() || written >= max_packets || Instant::now() >= deadline;
        let mut batch = fetch(last)?;
        if write_result.is_ok() && written < max_packets {
            batch.packets.truncate(max_packets - written);
            (written, lost) = (written + batch.packets.len(), lost.saturating_add(batch.lost));
            write_result = write_packets(&mut out, &batch.packets);
        }
        if last {
            break;
        }
        if batch.packets.len() < 16 {
            std::thread::sleep(PACKET_FETCH_INTERVAL);
        }
    }
    // It is not an error if the reader closes the pipe early.
    write_result.or_else(|error| {
        if error.kind() == io::ErrorKind::BrokenPipe { Ok(()) } else { Err(error) }
    })?;
    let more = if lost > 0 {
        format!(
            "; at least {lost} more came too fast and were dropped: narrow the capture with a \
             peer or --port"
        )
    } else {
        String::new()
    };
    print_stderr(&format!("{} captured{more}.", pluralize(written, "packet")));
    Ok(())
}

fn write_packets(out: &mut impl Write, packets: &[Packet]) -> io::Result<()> {
    let blocks: Vec<Vec<u8>> = packets.iter().filter_map(pcapng::packet_block).collect();
    out.write_all(&blocks.concat())?;
    out.flush()
}
