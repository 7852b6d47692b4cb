//! Implements a shard's log on one node: a sans-IO replica, and the task that executes its effects.
//!
//! A shard receives publishes, mirrored frames, flush reports and election results. It produces frames for the volume
//! and the index, and acknowledgements. The core ([`Replica`]) never touches a clock, a socket or a file, and the task
//! behind [`ShardHandle`] makes no decisions.
//!
//! [`Marks`] checks the order of a replica's marks after every step (docs/internals/invariants.md):
//!
//! ```text
//! trimmed ≤ checkpointed ≤ applied ≤ min(committed, flushed)        max(committed, flushed) ≤ appended (leader)
//! ```

mod answers;
pub mod behind;
mod digest;
mod digest_pace;
mod digesting;
mod dropping;
mod effects;
mod handle;
mod held;
mod host;
mod io;
mod keeping;
mod lane_starts;
mod marks;
mod message;
mod opening;
mod passed_time;
mod past_producers;
mod peers;
mod placement;
mod pressure;
mod producers;
mod progress;
mod quarantine;
mod read;
mod repair;
mod replica;
mod replicas;
mod rules;
mod settling_pace;
mod tail;
mod task;
#[cfg(test)]
mod tests_support;
mod traced;

pub use answers::{PublishError, Reply};
pub use digest::{DigestPass, DigestTotals, LaneDigest, LaneRange};
pub use digesting::{MAX_LANES_PER_PASS, DigestPriority};
pub use dropping::{CleanupReport, CleanerConfig};
pub use effects::frame_effects;
pub use handle::{QueuePermit, ShardHandle};
pub use held::{RetentionHolds, MirroredThrough};
pub use host::{HostConfig, OpenError, ShardHost, VolumeUsage};
pub use io::{
    Ack, KeyPartitioning, ReplicationError, Effect, Election, FenceResponse, Input, StoreRows, Publish, Rejection, RequestId,
};
pub use keeping::{LaneRetention, RetentionLookup};
pub use marks::Marks;
pub use message::{LogPoint, Message};
pub use opening::OpenPlan;
pub use past_producers::past_producer;
pub use peers::{NoPeers, Peers};
pub use placement::{GroupPlacement, Placement, SoleReplica};
pub use pressure::{EarlyDrop, DiskFullPolicy};
pub use producers::{ProducerCache, SequenceCheck};
pub use progress::{Progress, Totals};
pub use quarantine::Quarantine;
pub use read::{LaneFrames, ReadError, Reader};
pub use repair::{DamagedRange, RepairVerifier, VerifiedFrames, RepairError};
pub use replica::{ShardKind, Recovery, Replica};
pub use replicas::ReplicaSet;
pub use tail::{Tail, TailCache};
pub use task::PartitionCounts;
