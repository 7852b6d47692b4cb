//! Reads of what the region holds, on whichever of its nodes, and of what only other regions hold.
//!
//! Flows in: shards and lanes to read. Flows out: what their holders say. Must never ask a third node for another: two nodes that
//! see placement differently would ask each other in a circle.

pub(crate) mod anywhere;
pub(crate) mod backlog;
pub(crate) mod confirmed_ends;
pub(crate) mod digest_progress;
pub(crate) mod digests;
pub(crate) mod elsewhere;
pub(crate) mod extents;
pub(crate) mod gather;
pub(crate) mod kept_rows;
pub(crate) mod lane_read;
pub(crate) mod lane_watch;
pub(crate) mod loss;
pub(crate) mod node_word;
pub(crate) mod origin_ends;
pub(crate) mod own_replicas;
pub(crate) mod peers;
pub(crate) mod read_server;
pub(crate) mod read_source;
pub(crate) mod stalled_transactions;
mod uneven_drops;
