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

mod pending_requests;
pub mod checkpoint_queue;
mod digest;
mod digest_throttle;
mod digest_worker;
mod cleaner;
mod effects;
mod handle;
mod retention_holds;
mod host;
mod io;
mod retention;
mod lane_starts;
mod marks;
mod message;
mod open_plan;
mod retention_clock;
mod past_producers;
mod peers;
mod placement;
mod disk_pressure;
mod producers;
mod progress;
mod quarantine;
mod read;
mod repair;
mod replica;
mod replica_set;
mod invariants;
mod compaction_throttle;
mod tail;
mod task;
#[cfg(test)]
mod tests_support;
mod traced;

pub use pending_requests::{PublishError, Reply};
pub use digest::{DigestPass, DigestTotals, LaneDigest, LaneRange};
pub use digest_worker::{MAX_LANES_PER_PASS, DigestPriority};
pub use cleaner::{CleanupReport, CleanerConfig};
pub use effects::frame_effects;
pub use handle::{QueuePermit, ShardHandle};
pub use retention_holds::{RetentionHolds, MirroredThrough};
pub use host::{HostConfig, OpenError, ShardHost, VolumeUsage};
pub use io::{
    Ack, KeyPartitioning, ReplicationError, Effect, Election, FenceResponse, Input, StoreRows, Publish, Rejection, RequestId,
};
pub use retention::{LaneRetention, RetentionLookup};
pub use marks::Marks;
pub use message::{LogPoint, Message};
pub use open_plan::OpenPlan;
pub use past_producers::past_producer;
pub use peers::{NoPeers, Peers};
pub use placement::{GroupPlacement, Placement, SoleReplica};
pub use disk_pressure::{EarlyDrop, DiskFullPolicy};
pub use producers::{ProducerCache, SequenceCheck};
pub use progress::{Progress, Totals};
pub use quarantine::Quarantine;
pub use read::{LaneFrames, ReadError, Reader};
pub use repair::{DamagedRange, RepairVerifier, VerifiedFrames, RepairError};
pub use replica::{ShardKind, Recovery, Replica};
pub use replica_set::ReplicaSet;
pub use tail::{Tail, TailCache};
pub use task::PartitionCounts;
