//! What peers say of their ledgers, and who listens.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use weft_proto::id::NodeId;
use weft_proto::wire::v1::LedgerHead;

use weft_host::lock;

/// Told whenever a peer tells its ledger position.
pub type HeadCallback = dyn Fn(NodeId, LedgerHead) + Send + Sync;

/// Peers speak as soon as they are connected, while this node may still read its own ledger from the
/// disk. What they say by then is kept: they may not repeat it for a second, and before it is heard
/// no pod gets an address.
#[derive(Default)]
pub struct LedgerHeadListener(Mutex<State>);

#[derive(Default)]
struct State {
    listener: Option<Arc<HeadCallback>>,
    unheard: BTreeMap<NodeId, LedgerHead>,
}

impl LedgerHeadListener {
    /// A peer has told its position.
    pub fn notify(&self, from: NodeId, head: LedgerHead) {
        let listener = {
            let mut state = lock(&self.0);
            if state.listener.is_none() {
                state.unheard.insert(from, head);
            }
            state.listener.clone()
        };
        if let Some(listener) = listener {
            listener(from, head);
        }
    }

    /// From now on `listener` is told, and at once what was said before there was one.
    pub fn listen(&self, listener: Box<HeadCallback>) {
        let listener: Arc<HeadCallback> = Arc::from(listener);
        let unheard = {
            let mut state = lock(&self.0);
            state.listener = Some(Arc::clone(&listener));
            std::mem::take(&mut state.unheard)
        };
        unheard.into_iter().for_each(|(node, head)| listener(node, head));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_was_said_before_anybody_listened_is_heard() {
        let (a, b) = (NodeId([1; 16]), NodeId([2; 16]));
        let heads = LedgerHeadListener::default();
        let tell = |node, index| heads.notify(node, LedgerHead { cluster: None, index });
        tell(b, 5);
        tell(a, 1);
        tell(a, 2);
        let heard: Arc<Mutex<Vec<(NodeId, u64)>>> = Arc::default();
        let write = Arc::clone(&heard);
        heads.listen(Box::new(move |node, head| lock(&write).push((node, head.index))));
        assert_eq!(*lock(&heard), [(a, 2), (b, 5)]);
        tell(a, 3);
        assert_eq!(*lock(&heard), [(a, 2), (b, 5), (a, 3)]);
    }
}
