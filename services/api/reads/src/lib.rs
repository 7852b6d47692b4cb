//! Reads the region's data from any of its nodes, and data that only other regions store.
//!
//! A read from another node is never forwarded to a third: two nodes with different views of placement would forward it
//! in a loop.

pub mod anywhere;
pub mod backlog;
pub mod confirmed_ends;
pub mod context;
pub mod digest_progress;
pub mod digests;
pub mod elsewhere;
pub mod erased_arc;
pub mod extents;
pub mod gap_search;
pub mod gather;
pub mod kept_rows;
pub mod lane_index;
pub mod lane_read;
pub mod lane_reader;
pub mod lane_watch;
mod loss;
pub mod node_word;
pub mod origin_ends;
pub mod origin_ends_cache;
pub mod own_replicas;
pub mod peers;
pub mod read_source;
pub mod reads;
pub mod shard_ages;
pub mod silent_nodes;
pub mod surroundings;
pub mod world_notes;
