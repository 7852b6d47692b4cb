//! The wire protocol: generated protobuf messages, their conversions to `types`, and the mapping from errors to gRPC
//! status. Also has the retry rules for clients.

pub mod audit;
pub mod backoff;
mod codec;
mod connected_node;
mod convert;
pub mod dry_run;
mod endpoint;
mod error;
pub mod fault;
pub mod residency;
mod rpc;
mod unary;
pub mod verify_report;

pub use codec::{
    BoundedCodec, BoundedDecoder, GRPC_PREFIX_BYTES, MAX_HTTP_FRAME_BYTES, MAX_PUBLISH_EVENTS,
    MAX_PUBLISH_HEADERS, PublishCounts, append_grpc_frame, count_events_and_headers,
    count_idempotent_events_and_headers, decode_message, encode_grpc_frame, encode_grpc_frame_head,
};
pub use connected_node::ConnectedNode;
pub use convert::{WireError, parse_origin, parse_uuid};
pub use endpoint::endpoint_host;
pub use error::{ALLOWED_REGIONS_DETAIL_KEY, ApiError, ERROR_DOMAIN, Reason, is_transient_code};
/// The trait that all generated messages implement.
pub use prost::Message;
pub use rpc::Rpc;
pub use unary::EncodedCodec;

/// Generated code for the `meridian.v1` package.
#[allow(missing_docs, clippy::all)]
pub mod v1 {
    tonic::include_proto!("meridian.v1");
}

// The macros `with_client_calls!` and `with_billing_methods!`.
include!(concat!(env!("OUT_DIR"), "/call_tables.rs"));

/// The compiled descriptors of `meridian.v1`.
pub const PROTO_DESCRIPTORS: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/descriptors.bin"));

/// The descriptors of the client services only, for reflection.
pub const CLIENT_DESCRIPTORS: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/client_descriptors.bin"));
/// Metadata key for a node id. In a ClusterService request, it selects the node that must respond. In any response, it
/// names the node that responded. Older nodes ignore the key.
pub const NODE_METADATA_KEY: &str = "meridian-node";

/// Metadata key with which a client reports that it may have left its preferred region. The value is the `host:port` of
/// its first endpoint. Older nodes ignore the key.
pub const FALLBACK_METADATA_KEY: &str = "meridian-fallback-from";
/// Metadata key for the cluster that both nodes of a forwarded call belong to.
pub const CLUSTER_METADATA_KEY: &str = "meridian-cluster";

/// Metadata key for the principal on whose behalf a call is forwarded. It is sent only between nodes.
pub const PRINCIPAL_METADATA_KEY: &str = "meridian-principal";

/// Metadata key for the request id, which appears in the response and the audit stream. A caller may set it in the
/// request.
pub const REQUEST_ID_KEY: &str = "x-request-id";

/// The gRPC metadata key whose value identifies one bootstrap of a cluster, as `UUID/MILLISECONDS` (cluster id and
/// bootstrap time). Every response has this value, and clients send it back. A node rejects a request whose value has
/// the same UUID but a different bootstrap time.
pub const BOOTSTRAP_ID_KEY: &str = "meridian-founding";

/// Returns whether two values of [`BOOTSTRAP_ID_KEY`] have the same cluster UUID but different bootstrap times, which
/// means that the cluster was bootstrapped twice.
pub fn are_conflicting_bootstrap_ids(left: &[u8], right: &[u8]) -> bool {
    let is_separator = |byte: &u8| *byte == b'/';
    left != right && left.split(is_separator).next() == right.split(is_separator).next()
}

/// The peer protocol versions that this build supports.
pub const PEER_PROTOCOL_VERSIONS: std::ops::RangeInclusive<u32> = 1..=1;
