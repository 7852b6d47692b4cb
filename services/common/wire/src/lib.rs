//! What is said between processes: the generated protobuf, its conversions to `types`, and the one table from errors to
//! gRPC status. Makes no decision: it translates.

pub mod audit;
mod codec;
mod connected_node;
mod convert;
mod endpoint;
mod error;
mod rpc;

pub use codec::{
    BoundedCodec, BoundedDecoder, GRPC_PREFIX, HTTP_FRAME, PUBLISH_EVENTS, PUBLISH_HEADERS, PublishCounts,
    count_publish, decode, frame_into, framed, framed_before,
};
pub use connected_node::ConnectedNode;
pub use convert::{WireError, origin, parse_uuid};
pub use endpoint::endpoint;
pub use error::{ApiError, DOMAIN, Reason, is_passing};
/// What every generated message is.
pub use prost::Message;
pub use rpc::Rpc;

/// The package `meridian.v1`, generated.
#[allow(missing_docs, clippy::all)]
pub mod v1 {
    tonic::include_proto!("meridian.v1");
}

// The macros `with_client_calls!` and `with_billing_methods!`.
include!(concat!(env!("OUT_DIR"), "/call_tables.rs"));

/// The compiled descriptors of `meridian.v1`.
pub const DESCRIPTORS: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/descriptors.bin"));

/// Those of what clients call and nothing else, for reflection.
pub const CLIENT_DESCRIPTORS: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/client_descriptors.bin"));
/// Metadata: of a call of ClusterService, the id of the node that is to answer it; of each answer, who did. Older nodes pass it by.
pub const NODE_KEY: &str = "meridian-node";
/// Metadata of a call that one node passes on to another: the cluster that both are of.
pub const CLUSTER_KEY: &str = "meridian-cluster";

/// The same: on whose behalf. Only nodes say it, and only to nodes.
pub const PRINCIPAL_KEY: &str = "meridian-principal";

/// Metadata of an answer: what the caller, and the audit stream, know the request by. A caller may choose it, in its request.
pub const REQUEST_ID_KEY: &str = "x-request-id";

/// Metadata of each answer: `UUID/MILLISECONDS`, the node's cluster and the time of its founding. Clients repeat it in their requests,
/// and a node of another founding of that UUID refuses them.
pub const FOUNDING_KEY: &str = "meridian-founding";

/// Whether two values of [`FOUNDING_KEY`] name different foundings of one cluster UUID.
pub fn is_split_brain(one: &[u8], other: &[u8]) -> bool {
    let is_separator = |byte: &u8| *byte == b'/';
    one != other && one.split(is_separator).next() == other.split(is_separator).next()
}

/// The peer protocol versions that this build speaks.
pub const PEER_VERSIONS: std::ops::RangeInclusive<u32> = 1..=1;
