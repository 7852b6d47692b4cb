//! Integration tests of shard hosting.

mod digests;
mod dropping;
mod held;
mod host;
mod node;
mod past;
mod pressure;
mod removed;
