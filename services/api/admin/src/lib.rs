//! The administrative services: streams, access control, backups, nodes and shards, and the answers to other nodes' queries.

pub mod access;
pub mod admin;
pub mod backup_service;
mod digest_stream;
mod gap_holders;
pub mod operate;
pub mod read_server;
pub mod streams;
mod unreachable_addresses;
