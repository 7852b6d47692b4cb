//! Implements the administrative gRPC services: streams, access control, cluster operations and backups. Also serves
//! the queries of other nodes, such as reads of this node's replicas and this region's status report.
//!
//! [`admin::Admin`] owns the state of these services.

pub mod access;
pub mod admin;
pub mod backup_service;
pub mod consequences;
mod digest_stream;
mod gap_holders;
pub mod homes;
mod move_messages;
pub mod operate;
mod peer_access;
pub mod read_server;
pub mod stream_message;
pub mod stream_moves;
mod stream_restore;
pub mod streams;
mod tiering_messages;
pub mod tiering_service;
mod unreachable_addresses;
