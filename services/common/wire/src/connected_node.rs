//! Identifies the node at the other end of a connection by its certificate.

use http::Extensions;
use meridian_types::NodeId;

use crate::{ApiError, Reason};

/// A request extension that identifies the connected node, as named in its certificate. Contains `None` if the
/// connection is not encrypted. The handshake has already verified that the certificate belongs to this cluster.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ConnectedNode(pub Option<NodeId>);

impl ConnectedNode {
    /// Returns the node at the other end of a request's connection.
    pub fn from_extensions(extensions: &Extensions) -> Option<NodeId> {
        extensions.get::<Self>().and_then(|connected| connected.0)
    }

    /// Checks a request's claimed sender against the certificate. Every peer handshake must call this.
    ///
    /// # Errors
    /// PEER_REFUSED if the certificate belongs to another node.
    pub fn verify_claimed_node(extensions: &Extensions, claimed_node: NodeId) -> Result<(), ApiError> {
        match Self::from_extensions(extensions) {
            Some(node) if node != claimed_node => {
                let message = format!(
                    "node {claimed_node} presented the certificate of node {node}; on node {claimed_node}, set \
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
    fn claimed_node_must_match_certificate() {
        let mut extensions = Extensions::new();
        assert_eq!(ConnectedNode::verify_claimed_node(&extensions, NodeId(3)), Ok(()));
        extensions.insert(ConnectedNode(None));
        assert_eq!(
            ConnectedNode::verify_claimed_node(&extensions, NodeId(3)),
            Ok(()),
            "a plain connection names nobody"
        );
        extensions.insert(ConnectedNode(Some(NodeId(3))));
        assert_eq!(ConnectedNode::verify_claimed_node(&extensions, NodeId(3)), Ok(()));
        let error = ConnectedNode::verify_claimed_node(&extensions, NodeId(4)).unwrap_err();
        assert_eq!(error.reason, Reason::PeerRefused);
        assert!(error.message.contains("node 4 presented the certificate of node 3"), "{error}");
    }
}
