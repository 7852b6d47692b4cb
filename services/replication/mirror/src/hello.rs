//! The `Hello` handshake, which identifies and validates the peer of a connection.

use std::ops::RangeInclusive;
use std::sync::Arc;

use meridian_types::{Boot, ClusterUuid, DiskUuid, Incarnation, NodeId, RegionName};
use meridian_wire::{ApiError, ConnectedNode, PEER_PROTOCOL_VERSIONS, Reason, parse_uuid, v1};
use tonic::Extensions;

/// The identity that a node presents in its `Hello`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeIdentity {
    pub cluster: ClusterUuid,
    pub region: RegionName,
    pub node: NodeId,
    pub disk: DiskUuid,
    /// How many times the node has started on this disk.
    pub boot_number: Boot,
    /// The region incarnation that the node serves. Zero from older builds, which do not send it.
    pub incarnation: Incarnation,
}

impl NodeIdentity {
    /// Builds the first message of a link, which both sides send.
    pub fn to_hello(&self) -> v1::Hello {
        v1::Hello {
            cluster_uuid: self.cluster.to_string(),
            min_version: *PEER_PROTOCOL_VERSIONS.start(),
            max_version: *PEER_PROTOCOL_VERSIONS.end(),
            region: self.region.to_string(),
            node: self.node.0,
            disk_uuid: self.disk.to_string(),
            boot: self.boot_number.0,
            incarnation: self.incarnation.0.into(),
        }
    }
}

/// A peer's parsed `Hello`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PeerHello {
    pub identity: NodeIdentity,
    /// The protocol versions that the peer supports.
    pub protocol_versions: RangeInclusive<u32>,
}

impl PeerHello {
    /// Parses the `Hello` of an inbound connection and checks it against the certificate in `extensions`.
    ///
    /// # Errors
    /// A field is absent or malformed, or the certificate belongs to another node.
    pub fn from_inbound(hello: &v1::Hello, extensions: &Extensions) -> Result<Self, ApiError> {
        ConnectedNode::verify_claimed_node(extensions, NodeId(hello.node))?;
        Self::parse(hello)
    }

    /// Parses the `Hello` handshake message of a peer.
    ///
    /// # Errors
    /// Fails if a field is absent or malformed.
    pub fn parse(hello: &v1::Hello) -> Result<Self, ApiError> {
        let identity = NodeIdentity {
            cluster: ClusterUuid(parse_uuid("cluster_uuid", &hello.cluster_uuid)?),
            region: RegionName::new(hello.region.as_str())
                .map_err(|error| ApiError::new(Reason::BadName, error.to_string()))?,
            node: NodeId(hello.node),
            disk: DiskUuid(parse_uuid("disk_uuid", &hello.disk_uuid)?),
            boot_number: Boot(hello.boot),
            incarnation: Incarnation(u16::try_from(hello.incarnation).unwrap_or(u16::MAX)),
        };
        Ok(Self { identity, protocol_versions: hello.min_version..=hello.max_version })
    }

    /// Runs the checks that need no catalog: same cluster and a common protocol version.
    ///
    /// # Errors
    /// PEER_REFUSED or VERSION_UNSUPPORTED.
    pub fn check_compatible(&self, local: &NodeIdentity) -> Result<(), ApiError> {
        if self.identity.cluster != local.cluster {
            let (peer_cluster, local_cluster) = (self.identity.cluster, local.cluster);
            return Err(ApiError::new(
                Reason::PeerRefused,
                format!(
                    "node {} belongs to cluster {peer_cluster}, but this is cluster {local_cluster}",
                    self.identity.node
                ),
            ));
        }
        if self.protocol_versions.start() > PEER_PROTOCOL_VERSIONS.end()
            || self.protocol_versions.end() < PEER_PROTOCOL_VERSIONS.start()
        {
            return Err(ApiError::new(
                Reason::VersionUnsupported,
                format!(
                    "the peer supports protocol versions {:?}, but this node supports {PEER_PROTOCOL_VERSIONS:?}: \
                     upgrade the older node",
                    self.protocol_versions
                ),
            ));
        }
        Ok(())
    }
}

impl PeerHello {
    /// Checks that the peer is in this region and serves the same incarnation. A node that has not yet learnt of a
    /// region restore would lead obsolete shards and treat writable shards as mirrors.
    ///
    /// # Errors
    /// PEER_REFUSED if the peer is in another region, or if only one of the two nodes has applied a restore.
    pub fn check_same_region_and_incarnation(&self, local: &NodeIdentity) -> Result<(), ApiError> {
        let NodeIdentity { node, region, incarnation, .. } = &self.identity;
        let message = if *region != local.region {
            format!("node {node} is in region {region}")
        } else if *incarnation != local.incarnation && *incarnation != Incarnation(0) {
            let local_incarnation = local.incarnation;
            format!(
                "one of two nodes has not applied a region restore yet: node {node} runs incarnation \
                 {incarnation} of region {region}, but this node expects incarnation {local_incarnation}"
            )
        } else {
            return Ok(());
        };
        Err(ApiError::new(Reason::PeerRefused, message))
    }
}

/// Validates a peer against the catalog. Rejects an unknown node, and a node whose disk or region differs from the
/// catalog's record.
pub type PeerValidator = Arc<dyn Fn(&PeerHello) -> Result<(), ApiError> + Send + Sync>;
