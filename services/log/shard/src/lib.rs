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
pub use digest::{DigestPass, Digested, LaneDigest, LaneRange};
pub use digesting::{DIGESTED_AT_ONCE, DigestPriority};
pub use dropping::{Dropped, DroppingConfig};
pub use effects::frame_effects;
pub use handle::{QueuePlace, ShardHandle};
pub use held::{Held, ReadByAll};
pub use host::{HostConfig, OpenError, ShardHost, VolumeUse};
pub use io::{
    Ack, Choice, CopyFault, Effect, Election, FenceAnswer, Input, Keep, Publish, Reject, RequestId,
};
pub use keeping::{Keeping, KeepingOf};
pub use marks::Marks;
pub use message::{LogPoint, Message};
pub use opening::Opening;
pub use past_producers::past_producer;
pub use peers::{NoPeers, Peers};
pub use placement::{ByGroup, Placement, SoleReplica};
pub use pressure::{EarlyDrop, WhenFull};
pub use producers::{Producers, Verdict};
pub use progress::{Progress, Totals};
pub use quarantine::Quarantine;
pub use read::{LaneFrames, ReadError, Reader};
pub use repair::{DamagedRange, Proof, Proven, RepairError};
pub use replica::{Home, Recovery, Replica};
pub use replicas::ReplicaSet;
pub use tail::{Tail, Tails};
pub use task::PartitionCounts;
