//! Implements the Kafka protocol on top of Meridian's streams and groups. The node provides the [`Backend`].
//!
//! Requests become backend calls on behalf of the authenticated client. Batches pass through unchanged unless their
//! topic sets a codec. This crate does not know where events are stored and leaves all authorization to the backend.

mod backend;
mod client_library;
mod coordinator;
mod dispatch;
mod error_codes;
mod fetch;
mod fetch_response;
mod fetch_sessions;
mod forwarding;
mod group_ids;
mod groups;
mod listener;
mod messages;
mod notices;
mod produce;
mod produce_request;
mod redirects;
mod session;
mod stamps;
mod topic;
mod topics;
mod transactions;
mod versions;

#[cfg(test)]
mod fake;

pub use backend::{
    Backend, Broker, Caller, ClusterInfo, Credentials, DomainView, LaneOffsets, Peer, PublishRequest,
    PublishResult, QuotaDirection, ReadRequest, ReadResult, StreamView, StreamVisibilityKey, TopicRules,
    VisibleStreamNames, WriterRegion,
};
pub use forwarding::GroupCoordinator;
pub use listener::{ListenerSettings, serve};
pub use topics::topic_rules;
