//! Reads of what the region holds, on whichever of its nodes, and of what only other regions hold.
//!
//! Flows in: shards and lanes to read. Flows out: what their holders say. Must never ask a third node for another: two nodes that
//! see placement differently would ask each other in a circle.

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
