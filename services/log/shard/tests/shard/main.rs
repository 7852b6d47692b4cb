//! Integration tests of shard hosting.

mod barriers;
mod checkpoints;
mod cleaner;
mod copies;
mod digests;
mod disk_pressure;
mod eras;
mod erase;
mod former_replica;
mod host;
mod keys;
mod log_compaction;
mod moved_home;
mod node;
mod past_incarnation;
mod rebuild;
mod removed;
mod retention_holds;
mod rewinds;
mod scrub;
