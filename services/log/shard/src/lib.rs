//! Implements a shard's log on one node: a sans-IO replica, and the task that executes its effects.
//!
//! A shard receives publishes, mirrored frames, flush reports and election results. It produces frames for the volume
//! and the index, and acknowledgements. The core ([`Replica`]) never touches a clock, a socket or a file, and the task
//! behind [`ShardHandle`] makes no decisions.
//!
//! [`LogPositions`] checks the order of a replica's log positions after every step (docs/internals/invariants.md):
//!
//! ```text
//! trimmed ≤ checkpointed ≤ applied ≤ min(committed, flushed)        max(committed, flushed) ≤ appended (leader)
//! ```

mod background_reads;
mod barrier_requests;
mod checkpoint_batch;
pub mod checkpoint_queue;
mod checkpoint_repair;
mod cleaner;
mod compaction_order;
mod compaction_throttle;
mod copies;
mod digest;
mod digest_worker;
mod disk_pressure;
mod effects;
mod erase;
mod eviction;
mod file_scans;
mod former_replica;
mod handle;
mod held_state;
pub mod histories;
mod host;
mod invariants;
mod io;
mod key_reads;
mod keyed_publish;
mod lane_starts;
mod lanes_summary;
mod log_compaction;
mod marks;
mod message;
mod open_plan;
mod past_producers;
mod peers;
mod pending_requests;
mod placement;
mod producer_lookups;
mod producer_scan;
mod producers;
mod progress;
mod purge;
mod quarantine;
mod read;
mod repair;
mod replica;
mod replica_set;
mod retention;
mod retention_clock;
mod retention_holds;
mod retire;
pub mod retry_rows;
mod scan_priority;
mod scrub;
mod sparse_files;
mod state_reads;
mod tail;
mod task;
#[cfg(test)]
mod tests_support;
mod traced;
mod unproven_frames;

pub use barrier_requests::{BarrierRequest, BarrierRequestQueue};
pub use checkpoint_repair::{CheckpointRepair, extend_dropped_frame_run, replace_with_checkpoints};
pub use cleaner::{CleanerConfig, CleanupReport};
pub use copies::gap_frame;
pub use digest::{DigestPass, DigestTotals, LaneDigest, LaneRange};
pub use digest_worker::{DigestPriority, MAX_LANES_PER_DIGEST_PASS};
pub use disk_pressure::{DiskFullPolicy, EarlyDeletion};
pub use effects::frame_index_update;
pub use eviction::LaneEviction;
pub use handle::{QueuePermit, ShardHandle};
pub use host::{ErasedShardLookup, ShardHost, ShardHostConfig, ShardOpenError, VolumeUsage};
pub use io::{
    AppendContext, BatchPosition, FenceResponse, KeyPartitioning, LaneEra, PublishAck, PublishRejection,
    ReplicaEffect, ReplicaInput, ReplicationError, RequestId, ShardElectionResult, ShardPublishRequest,
    StoreStateRowsRequest,
};
pub use key_reads::{has_stream_keys, lane_keys};
pub use keyed_publish::PublishKeys;
pub use lane_starts::expired_prefixes;
pub use log_compaction::{LaneCompaction, LogCompactionError, LogCompactionReport};
pub use marks::LogPositions;
pub use message::{LogPoint, ReplicaMessage};
pub use open_plan::{ShardOpenPlan, keep_sealed_frames};
pub use past_producers::find_producer_in_past_incarnations;
pub use peers::{NoopPeerTransport, PeerTransport};
pub use pending_requests::{PublishError, PublishReply};
pub use placement::{ShardPlacementView, SingleNodePlacement, StreamWriteState};
pub use producer_lookups::{LaneProducerState, ProducerLookup, ProducerLookupQueue};
pub use producer_scan::{ProducerBatchFilter, read_producer_state};
pub use producers::{ProducerCache, SequenceCheck};
pub use progress::{ReplicaProgress, ShardTotals};
pub use quarantine::{FrameQuarantine, ScrubStatus};
pub use read::{LaneFrames, LogReader, ReadError};
pub use repair::{DamagedRange, RepairError, RepairVerifier, VerifiedFrames};
pub use replica::{
    LaneMarker, LogCopy, LogOutline, RecoveredReplicaState, RefillError, RefillStep, Replica, ShardKind,
};
pub use replica_set::ReplicaSet;
pub use retention::{LaneRetention, RetentionLookup, first_offset_after_time, start_offset_for_size_limit};
pub use retention_holds::{MirroredSeqLookup, RetentionHolds};
pub use retire::FileRetirer;
pub use scrub::{ScrubConfig, Scrubber};
pub use tail::{LogTail, TailCache};
pub use task::PartitionCountLookup;
pub use unproven_frames::save_unproven_frames;
