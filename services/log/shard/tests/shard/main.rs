//! Integration tests of shard hosting.

mod digests;
mod cleaner;
mod retention_holds;
mod host;
mod node;
mod past_incarnation;
mod disk_pressure;
mod removed;
