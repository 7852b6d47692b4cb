//! Which node a connection comes from, as its certificate says.

use http::Extensions;
use meridian_types::NodeId;

use crate::{ApiError, Reason};

/// The node whose certificate is at the other end of a peer's connection, in the extensions of its requests; none where the connection
/// is not encrypted. That the certificate is of this cluster was checked when the connection was made.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ConnectedNode(pub Option<NodeId>);

impl ConnectedNode {
    /// The node that a request's connection comes from.
    pub fn of(extensions: &Extensions) -> Option<NodeId> {
        extensions.get::<Self>().and_then(|connected| connected.0)
    }

    /// Checks what a request says of its sender against the certificate: whatever greets a node goes through this.
    ///
    /// # Errors
    /// PEER_REFUSED: it is another node's.
    pub fn check(extensions: &Extensions, says: NodeId) -> Result<(), ApiError> {
        match Self::of(extensions) {
            Some(node) if node != says => {
                let message = format!(
                    "node {says} presented the certificate of node {node}; on node {says}, set \
                     `tls.peer_cert` in node.toml to the correct certificate"
                );
                Err(ApiError::new(Reason::PeerRefused, message))
            }
            _ => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_greeting_is_to_come_from_the_node_that_the_certificate_names() {
        let mut extensions = Extensions::new();
        assert_eq!(ConnectedNode::check(&extensions, NodeId(3)), Ok(()));
        extensions.insert(ConnectedNode(None));
        assert_eq!(ConnectedNode::check(&extensions, NodeId(3)), Ok(()), "a plain connection names nobody");
        extensions.insert(ConnectedNode(Some(NodeId(3))));
        assert_eq!(ConnectedNode::check(&extensions, NodeId(3)), Ok(()));
        let refused = ConnectedNode::check(&extensions, NodeId(4)).unwrap_err();
        assert_eq!(refused.reason, Reason::PeerRefused);
        assert!(refused.message.contains("node 4 presented the certificate of node 3"), "{refused}");
    }
}
