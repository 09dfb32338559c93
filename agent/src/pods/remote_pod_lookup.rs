//! Asks other nodes which of their pods has an address, and answers such questions.
//!
//! The API server tells the address of a pod only once all its containers have started, images and
//! hooks included. Until then the policies of other nodes would not recognise the pod.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use rand::seq::SliceRandom;
use tokio::task::JoinSet;
use weft_host::machine::spawn_in;
use weft_proto::frame::{Frame, FrameError, Message};
use weft_proto::id::NodeId;
use weft_proto::wire::v1::{Failure, HolderAsk, HolderPod, HolderReply};

use super::policy::local_pod;
use crate::daemon::App;
use futures_util::future::BoxFuture;
use weft_cluster::leases::IpamService;
use weft_mesh::MeshHandle;
use weft_mesh::net::{PeerNet, Service};
use weft_policy::lookup_limiter::Questions;
use weft_policy::objects::PodRef;
use weft_policy::world::{Change, PodAddressReport};

/// Longest wait for an answer. A client whose packet was refused sends it again after a second.
const PATIENCE: Duration = Duration::from_secs(2);

/// Asks what the policy engine wants to know, for ever.
pub(crate) async fn ask(app: Arc<App>) {
    let Some(engine) = &app.policy else { return std::future::pending().await };
    // Before, it is not known who owns what, nor who is there to be asked. What the engine wants to
    // know when it starts waits until then: it says so only once.
    app.wait_admitted().await;
    let mut questions = Questions::default();
    let mut answers = JoinSet::new();
    // Addresses that are still to be asked about. There may be many at once: all that other nodes
    // have named are asked about again and again.
    let mut wanted = Vec::<IpAddr>::new();
    loop {
        while questions.has_room()
            && let Some(address) = wanted.pop()
        {
            let (ledger, view) = (app.consensus.ledger(), app.mesh.view());
            let owner = ledger.owner_of(address).map(|block| block.owner);
            let owner = owner.filter(|node| *node != app.me && view.is_alive(*node));
            if let Some(node) = owner
                && let Some(member) = ledger.member(node)
                && questions.ask(address, app.mesh.is_connected(node), Instant::now())
            {
                let (mesh, name) = (app.mesh.clone(), member.name.clone());
                spawn_in(&mut answers, question(mesh, node, name, address));
            }
        }
        tokio::select! {
            more = engine.wanted(), if wanted.is_empty() => {
                wanted.extend(more);
                // If not all may be asked about, they take turns.
                wanted.shuffle(&mut rand::rng());
            }
            Some(answer) = answers.join_next() => {
                // A question that panics ends the process.
                let Ok((address, word)) = answer else { continue };
                let known = word.as_ref().is_some_and(|word| word.holder.is_some());
                questions.answered(address, known, Instant::now());
                engine.changes(word.map(Change::PodAddressReport).into_iter().collect());
            }
        }
    }
}

/// What the node says of its address, if it answers.
async fn question(
    mesh: MeshHandle,
    node: NodeId,
    name: String,
    address: IpAddr,
) -> (IpAddr, Option<PodAddressReport>) {
    let answer = async {
        let asked = Frame::new(&HolderAsk { address }).ok()?;
        let answer = mesh.call(node, asked, PATIENCE).await.ok()?;
        answer.decode::<HolderReply>().ok()
    };
    let word = |HolderReply { pod }| PodAddressReport {
        address,
        node: name.into(),
        holder: pod.map(|pod| (PodRef::new(&pod.namespace, &pod.name), pod.uid.map(Into::into))),
    };
    (address, answer.await.map(word))
}

/// Answers from now on. Every lease of an earlier life must be known.
pub(crate) fn serve(app: &App) {
    let holders: Arc<dyn Service> = Arc::new(Holders(Arc::clone(&app.ipam)));
    app.mesh.register(&[HolderAsk::KIND], &holders);
}

struct Holders(Arc<IpamService>);

impl Holders {
    fn answer(&self, asked: &Frame) -> Result<Frame, FrameError> {
        let HolderAsk { address } = asked.decode()?;
        let lease = self.0.holder(address).and_then(|key| self.0.lease(&key));
        let pod = lease.as_ref().and_then(local_pod).and_then(|lease| {
            let PodRef { namespace, name } = lease.pod?;
            let uid = lease.uid.map(|uid| uid.to_string());
            Some(HolderPod { namespace: namespace.to_string(), name: name.to_string(), uid })
        });
        Frame::new(&HolderReply { pod })
    }
}

impl Service for Holders {
    fn handle(&self, _: NodeId, asked: Frame) -> BoxFuture<'_, Result<Option<Frame>, Failure>> {
        let answer = self.answer(&asked).map(Some).map_err(Failure::from);
        Box::pin(std::future::ready(answer))
    }
}
