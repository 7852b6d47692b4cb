//! The gRPC services that clients call: translate, authenticate, route, push back.
//!
//! Flows in: requests of clients. Flows out: batches for shards, proposals for the catalog, and answers. Must never open
//! a file or know where a frame lies: it reads through the shard's reader, and what it refuses it refuses before an offset
//! is given.

mod access;
mod admission;
mod audit;
mod billing;
mod browser_calls;
mod catalog_changes;
mod coordination;
mod event_service;
mod gateway;
mod groups;
mod guests;
mod metrics;
mod operate;
mod own_events;
mod publish;
mod quotas;
mod region;
mod routes;
mod streams;
mod subscribe;
mod transport;
mod usage;
pub mod world;

pub use admission::credentials::admit_operator;
pub use browser_calls::BrowserCalls;
pub use coordination::memory::GROUPS_BEYOND_LIMIT;
pub use gateway::audience::SHARED_ANSWER_BYTES;
pub use gateway::budgets::{CURSOR_BYTES, DECODED_BYTES, DIGEST_BYTES, OPENED_BYTES, USAGE_BYTES};
pub use gateway::quota_table::HELD_BACK_BYTES;
pub use gateway::stream_counts::name_of_stream;
pub use gateway::surroundings::Surroundings;
pub use gateway::{Environment, Gateway, GatewayConfig, GatewayParts};
pub use guests::{Arrival, GivenLane, Guest, Guests, LaneExtent, LanePart, Traffic, arrivals};
pub use metrics::{
    CertificateLabel, ListenerLabel, MetricRow, Metrics, SetCounter, TraceLabel, list_metrics,
};
pub use operate::address_checks::AddressServer;
pub use operate::node_proxy::NodeProxy;
pub use operate::overview::world_server::WorldServer;
pub use region::read_server::{READ_BYTES, ReadServer};
pub use routes::{Health, routes};
pub use transport::byte_budget::ByteBudget;
pub use transport::connections::{
    ClientStream, ConnectionPlaces, NewConnection, REFUSED_AT_ONCE, accept, accepted,
};
pub use transport::listener::{HttpLimits, serve};
pub use transport::metering::MeteringLayer;
