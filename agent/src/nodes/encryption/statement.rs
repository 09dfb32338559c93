//! What a node says of the key of its encrypted tunnel. Pure.
//!
//! It is signed with the key that is the node. So it may come from anybody, and a member that lies
//! cannot give another node a key.

use ring::signature::{ED25519, UnparsedPublicKey};
use weft_proto::id::NodeId;
use weft_proto::wire::v1::TunnelKey;

use weft_mesh::Identity;
use weft_mesh::identity::node_id;

/// The signed text begins with it. What TLS signs with the same key begins with blanks.
const LABEL: &[u8] = b"weft tunnel key v1";

/// The signed text. Each part has one length, so that no two statements have the same.
fn text(said: &TunnelKey) -> Vec<u8> {
    [
        LABEL,
        &said.session.to_be_bytes(),
        &said.version.to_be_bytes(),
        &said.port.to_be_bytes(),
        &[u8::from(said.key.is_some())],
        &said.key.unwrap_or_default(),
    ]
    .concat()
}

/// The statement of this node.
pub(crate) fn sign(
    identity: &Identity,
    session: u64,
    version: u32,
    key: Option<[u8; 32]>,
    port: u16,
) -> TunnelKey {
    let unsigned = TunnelKey {
        identity: *identity.public(),
        session,
        version,
        key,
        port,
        signature: [[0; 32]; 2],
    };
    TunnelKey { signature: identity.sign(&text(&unsigned)), ..unsigned }
}

/// Whose it is, if the signature is right. Takes some 50 µs.
pub(crate) fn check(said: &TunnelKey) -> Option<NodeId> {
    let key = UnparsedPublicKey::new(&ED25519, &said.identity);
    key.verify(&text(said), said.signature.as_flattened()).ok()?;
    Some(node_id(&said.identity))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_signed_text_is_frozen() {
        let identity = Identity::generate().unwrap();
        let mut said = sign(&identity, 0x0102_0304_0506_0708, 9, Some([7; 32]), 6786);
        let head = b"weft tunnel key v1\x01\x02\x03\x04\x05\x06\x07\x08\0\0\0\x09\x1a\x82";
        assert_eq!(text(&said), [&head[..], &[1], &[7; 32]].concat());
        said.key = None;
        assert_eq!(text(&said), [&head[..], &[0], &[0; 32]].concat());
    }

    #[test]
    fn only_the_node_itself_can_say_it() {
        let [identity, liar] = [(); 2].map(|()| Identity::generate().unwrap());
        let said = sign(&identity, 7, 1, Some([9; 32]), 6786);
        assert_eq!(check(&said), Some(identity.node()));
        let nothing = sign(&identity, 7, 1, None, 6786);
        assert_eq!(check(&nothing), Some(identity.node()));
        let forged = [
            TunnelKey { session: 8, ..said.clone() },
            TunnelKey { version: 2, ..said.clone() },
            TunnelKey { port: 6787, ..said.clone() },
            TunnelKey { key: None, ..said.clone() },
            TunnelKey { key: Some([8; 32]), ..said.clone() },
            TunnelKey { key: Some([0; 32]), ..nothing.clone() },
            // What one has said, in the name of the other; and the halves in the wrong order.
            TunnelKey { identity: *liar.public(), ..said.clone() },
            TunnelKey { signature: sign(&liar, 7, 1, said.key, 6786).signature, ..said.clone() },
            TunnelKey { signature: [said.signature[1], said.signature[0]], ..said.clone() },
            TunnelKey { identity: [0xff; 32], ..said },
        ];
        for said in &forged {
            assert_eq!(check(said), None, "{said:?}");
        }
    }
}
