//! Claims that go on after their callers were answered.

use std::net::IpAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use ipnet::IpNet;
use tokio::task::JoinHandle;

use super::answer::within;
use super::backend::Backend;
use weft_cluster::leases::BackendError;
use weft_host::lock;
use weft_host::machine::spawn;

/// Most of them.
const MOST: usize = 256;
/// How long one try may take.
const TRY: Duration = Duration::from_secs(60);
/// Between the first two tries; twice as long each time, up to the second.
const PAUSE: Duration = Duration::from_secs(1);
const LONGEST: Duration = Duration::from_secs(60);

#[derive(Debug)]
struct Claim {
    id: String,
    net: IpNet,
    task: JoinHandle<()>,
}

/// See the module.
#[derive(Debug, Default)]
pub struct Pending(Mutex<Vec<Claim>>);

impl Pending {
    /// Goes on with a claim; false if too many wait already.
    pub(super) fn add(&self, backend: &Arc<dyn Backend>, id: &str, net: IpNet) -> bool {
        let mut claims = lock(&self.0);
        claims.retain(|claim| !claim.task.is_finished());
        if claims.iter().any(|claim| claim.id == id && claim.net == net) {
            return true;
        }
        if claims.len() >= MOST {
            return false;
        }
        let task = spawn(claim(Arc::clone(backend), id.to_owned(), net));
        claims.push(Claim { id: id.to_owned(), net, task });
        true
    }

    /// How many there are.
    pub(super) fn count(&self) -> usize {
        let claims = lock(&self.0);
        claims.iter().filter(|claim| !claim.task.is_finished()).count()
    }

    /// Ends the claims of an id, or its claim of one address; true if there was one. Once this
    /// returns, they take nothing any more.
    pub(super) async fn cancel(&self, id: &str, address: Option<IpAddr>) -> bool {
        let named = |claim: &mut Claim| {
            claim.id == id && address.is_none_or(|address| claim.net.addr() == address)
        };
        let ended: Vec<Claim> = {
            let mut claims = lock(&self.0);
            claims.extract_if(.., named).collect()
        };
        ended.iter().for_each(|claim| claim.task.abort());
        let mut any = false;
        for claim in ended {
            any |= claim.task.await.is_err();
        }
        any
    }
}

/// There is no deadline: who was told that it is taken care of does not ask again.
async fn claim(backend: Arc<dyn Backend>, id: String, net: IpNet) {
    let mut pause = PAUSE;
    loop {
        match within(TRY, backend.claim(id.clone(), net, TRY)).await {
            Ok(()) => return,
            Err(BackendError::NotReady(_)) => {
                tokio::time::sleep(pause).await;
                pause = LONGEST.min(2 * pause);
            }
            Err(error) => {
                tracing::warn!(%id, %net, %error, "claim failed");
                return;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::tests::fake::Fake;
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_claim_is_repeated_until_it_is_cancelled() {
        let fake = Arc::new(Fake::default());
        let backend: Arc<dyn Backend> = fake.clone();
        let pending = Pending::default();
        let net: IpNet = "10.32.0.9/12".parse().unwrap();
        for _ in 0..2 {
            assert!(pending.add(&backend, "notready", net));
        }
        // An owner may be away for hours.
        tokio::time::sleep(Duration::from_secs(3600)).await;
        let tries = fake.calls().len();
        assert!((60..70).contains(&tries), "{tries}");
        assert!(!pending.cancel("other", None).await);
        assert!(!pending.cancel("notready", Some("10.32.0.8".parse().unwrap())).await);
        assert!(pending.cancel("notready", Some(net.addr())).await);
        fake.calls();
        tokio::time::sleep(2 * TRY).await;
        assert!(fake.calls().is_empty(), "nothing is claimed for who is gone");
        assert!(!pending.cancel("notready", None).await);
        for n in 0..MOST {
            assert!(pending.add(&backend, &n.to_string(), net));
        }
        assert!(!pending.add(&backend, "one more", net));
    }
}
