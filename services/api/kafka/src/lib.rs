//! The Kafka listener: Kafka's protocol on the streams and groups of the bus.
//!
//! Flows in: connections of Kafka clients. Flows out: calls of the bus, on behalf of whoever has signed in, and Kafka's answers. Batches go
//! through untouched, unless their topic sets a codec. Must never know where an event is stored, or let a client do what its grants do not: it asks the [`Bus`].

mod bus;
mod coordinator;
mod dispatch;
mod fetch;
mod fetch_sessions;
mod gap_notices;
mod group_ids;
mod groups;
mod listener;
mod messages;
mod produce;
mod produce_request;
mod refusals;
mod session;
mod share_v2;
mod topic;
mod topics;
mod transactions;
mod versions;

#[cfg(test)]
mod fake;

pub use bus::{
    Broker, Bus, Caller, Extent, Flow, Given, Names, Peer, Publish, Published, Shown, Sight, StreamView,
    TopicRules, Wanted, World, Writer,
};
pub use listener::{Settings, serve};
pub use topics::topic_rules;
