//! The SPIFFE ID and DNS name that identify a node in a certificate.

use std::fmt;

use meridian_types::{ClusterUuid, NodeId};
use uuid::Uuid;

/// The suffix of node DNS names. These names are never resolved.
const NODE_DNS_SUFFIX: &str = ".meridian.internal";

/// The identity of a node: its cluster and id.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct NodeName {
    pub cluster: ClusterUuid,
    pub node: NodeId,
}

impl NodeName {
    /// Returns the SPIFFE ID: `spiffe://TRUST-DOMAIN/cluster/CLUSTER-UUID/node/ID`.
    pub fn spiffe_id(&self, trust_domain: &str) -> String {
        format!("spiffe://{trust_domain}/cluster/{}/node/{}", self.cluster, self.node)
    }

    /// Returns the DNS name: `node-ID.CLUSTER-UUID.meridian.internal`.
    pub fn dns_name(&self) -> String {
        format!("node-{}.{}{NODE_DNS_SUFFIX}", self.node, self.cluster)
    }

    /// Parses a SPIFFE ID. Any trust domain is accepted, because the CA vouches for it.
    pub(crate) fn from_uri(uri: &str) -> Option<Self> {
        let (_, path) = uri.strip_prefix("spiffe://")?.split_once('/')?;
        let (cluster, node) = path.strip_prefix("cluster/")?.split_once("/node/")?;
        Self::parse(cluster, node)
    }

    pub(crate) fn from_dns(name: &str) -> Option<Self> {
        let name = name.to_ascii_lowercase();
        let (node, cluster) = name.strip_suffix(NODE_DNS_SUFFIX)?.strip_prefix("node-")?.split_once('.')?;
        Self::parse(cluster, node)
    }

    fn parse(cluster: &str, node: &str) -> Option<Self> {
        let cluster = ClusterUuid(Uuid::try_parse(cluster).ok()?);
        // Accept only the canonical form of the id, not "+3" or "03".
        let node = node.parse().ok().map(NodeId).filter(|id| id.to_string() == node)?;
        Some(Self { cluster, node })
    }
}

impl fmt::Display for NodeName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "node {} of cluster {}", self.node, self.cluster)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn node_name_round_trips_as_uri_and_dns() {
        let name = NodeName { cluster: ClusterUuid(Uuid::from_u128(5)), node: NodeId(3) };
        let uuid = "00000000-0000-0000-0000-000000000005";
        assert_eq!(name.spiffe_id("example.com"), format!("spiffe://example.com/cluster/{uuid}/node/3"));
        assert_eq!(name.dns_name(), format!("node-3.{uuid}.meridian.internal"));
        assert_eq!(NodeName::from_uri(&name.spiffe_id("any.domain")), Some(name));
        assert_eq!(NodeName::from_dns(&name.dns_name().to_uppercase()), Some(name));
    }

    #[test]
    fn rejects_malformed_node_names() {
        let uuid = "00000000-0000-0000-0000-000000000005";
        for uri in [
            format!("https://example.com/cluster/{uuid}/node/3"),
            format!("spiffe://example.com/cluster/{uuid}/node/3/more"),
            format!("spiffe://example.com/cluster/{uuid}/node/+3"),
            format!("spiffe://example.com/cluster/{uuid}/node/03"),
            format!("spiffe://example.com/x/cluster/{uuid}/node/3"),
            "spiffe://example.com/cluster/5/node/3".to_owned(),
            "spiffe://example.com/service/billing".to_owned(),
        ] {
            assert_eq!(NodeName::from_uri(&uri), None, "{uri}");
        }
        for dns in [
            format!("node-3.{uuid}.example.com"),
            format!("node3.{uuid}.meridian.internal"),
            format!("x.node-3.{uuid}.meridian.internal"),
        ] {
            assert_eq!(NodeName::from_dns(&dns), None, "{dns}");
        }
    }
}
