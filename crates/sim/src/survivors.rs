//! Survivors go on by themselves when most voters are gone with their machines, as in
//! the agent's `kubernetes::recovery`.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep};
use weft_proto::id::NodeId;

use super::agent::Agent;
use super::world::World;
use weft_agent::daemon::MEETING;
use weft_cluster::consensus::JUMP;
use weft_kube::departed::Member;
use weft_kube::recovery::{Me, Outlook, Seen, Step, Survivor, Votes, assess, object};
use weft_mesh::net::PeerNet;

/// Between two looks, with what is asked through the tunnel meanwhile.
const LOOK: Duration = Duration::from_secs(3);
/// As there.
const HOLD: Duration = Duration::from_secs(5);
const TURN: Duration = Duration::from_secs(10);

/// For as long as the agent lives.
pub(crate) async fn recovery(world: Arc<World>, number: usize, agent: Arc<Agent>) {
    // With a list of founders there is no record.
    if world.schedule.listed {
        return;
    }
    let (mut survivor, mut undecided) = (Survivor::default(), None);
    loop {
        sleep(LOOK).await;
        let status = agent.consensus.status();
        if !agent.consensus.joined() || world.api.lock().unwrap().away {
            continue;
        }
        if status.quorum {
            (survivor, undecided) = Default::default();
            if status.role == "leader" {
                keep(&world, &agent);
            }
            continue;
        }
        let since: Instant = *undecided.get_or_insert_with(Instant::now);
        if agent.started.elapsed() < MEETING || since.elapsed() < HOLD + turn(&agent) {
            continue;
        }
        let (seen, version) = world.api.lock().unwrap().votes.clone();
        if survivor.has_right(&seen, Instant::now().into_std()).is_none()
            && outlook(&world, number, &agent, &seen) != Outlook::Lost
        {
            survivor = Survivor::default();
            continue;
        }
        let head = agent.consensus.ledger().head().index;
        let (me, view) = (Me { id: agent.me, head, jump: JUMP }, agent.mesh.view());
        match survivor.next(&seen, me, |n| view.is_alive(n), Instant::now().into_std()) {
            Step::Wait => {}
            Step::Write(next) => write(&world, version, next),
            Step::Recover(at) => {
                world.checker.may_recover();
                let answer = agent.consensus.recover_at(at).await;
                world.trace.say(|| format!("n{number} recovers by itself: {answer:?}"));
                if answer.is_ok() {
                    world.trace.count("recoveries without a person");
                    *world.recovered_on.lock().unwrap() = Some(number);
                }
            }
        }
    }
}

fn write(world: &World, version: u64, votes: Votes) {
    let mut server = world.api.lock().unwrap();
    if server.votes.1 == version {
        server.votes = (votes, version + 1);
    }
}

/// The leader says who votes, if all of them have Nodes, and refuses claims.
fn keep(world: &World, agent: &Agent) {
    let Some(fellows) = agent.consensus.fellow_voters() else { return };
    let voters: BTreeSet<NodeId> = fellows.into_iter().chain([agent.me]).collect();
    let (seen, version) = world.api.lock().unwrap().votes.clone();
    if let Some(right) = object(&seen, &voters) {
        write(world, version, right);
    }
}

fn turn(agent: &Agent) -> Duration {
    let (ledger, view) = (agent.consensus.ledger(), agent.mesh.view());
    let own = ledger.member(agent.me).map(|member| member.joined_at);
    let before = ledger
        .members()
        .filter(|(node, member)| Some(member.joined_at) < own && view.is_alive(*node));
    TURN * u32::try_from(before.count()).unwrap()
}

fn outlook(world: &World, number: usize, agent: &Agent, votes: &Votes) -> Outlook {
    let (view, ledger) = (agent.mesh.view(), agent.consensus.ledger());
    let member = |name: &str, node| Member { name: name.to_owned(), alive: view.is_alive(node) };
    let members: BTreeMap<_, _> =
        ledger.members().map(|(node, m)| (node, member(&m.name, node))).collect();
    let living = view.members.iter().filter(|(node, _)| view.is_alive(**node));
    let deleted = world.api.lock().unwrap().deleted.clone();
    let nodes = world.numbers().filter(|n| !deleted.contains(n));
    let seen = Seen {
        own: &format!("n{number}"),
        enough: agent.consensus.could_decide(),
        members: &members,
        living: &living.map(|(_, member)| member.record.name.as_str()).collect(),
        // What a machine has said of its cluster at its Node stays there.
        nodes: &nodes.map(|n| (format!("n{n}"), true)).collect(),
    };
    assess(votes, seen)
}
