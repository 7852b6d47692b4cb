//! Identifies the node at the other end of a connection by its certificate.

use http::Extensions;
use meridian_types::NodeId;

use crate::{ApiError, Reason};

/// A request extension with the node named in the peer's certificate, or `None` if the connection is not encrypted. The
/// handshake has already verified that the certificate belongs to this cluster.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ConnectedNode(pub Option<NodeId>);

impl ConnectedNode {
    /// Returns the node at the other end of a request's connection.
    pub fn of(extensions: &Extensions) -> Option<NodeId> {
        extensions.get::<Self>().and_then(|connected| connected.0)
    }

    /// Checks a request's claimed sender against the certificate. Every peer handshake must call this.
    ///
    /// # Errors
    /// PEER_REFUSED if the certificate belongs to another node.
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
