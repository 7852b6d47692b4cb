//! Implements a node's storage: the volume, which is the source of truth, and the index, which is derived from it
//! (docs/internals/storage.md).
//!
//! The volume appends entries (frames and volume records) in rounds (one write and fsync each), acknowledges them once
//! synced, checks CRCs on reads, and recovers after a crash. This crate knows no protocol, bases no decision on a
//! clock, and never changes an acknowledged byte.

mod aligned;
pub mod checkpoint;
pub mod compaction;
pub mod disk;
pub mod frame;
pub mod identity;
pub mod index;
mod invariants;
mod io_scheduler;
mod location;
pub mod partition_barrier;
mod priority;
mod producer_state;
pub mod record;
pub mod round;
mod saved_tails;
mod seq_ranges;
mod state_row;
pub mod volume;
mod writer;

pub use aligned::BLOCK_BYTES;
pub use checkpoint::{DroppedFrameRun, DroppedLaneSummary};
pub use disk::{Disk, DiskFile, PowerLossMode, ReadOnlyDisk, RealDisk, SimDisk};
pub use frame::{
    ChainHash, CopySource, FRAME_HEADER_BYTES, Frame, FrameError, FrameHeader, FrameKind, HeaderExtension,
    MAX_FRAME_HEADER_BYTES, MAX_FRAME_PAYLOAD_BYTES,
};
pub use identity::{DISK_FORMAT_VERSION, DiskIdentity, IdentityError, VolumeCrcSecret};
pub use index::{
    BatchProducerInfo, FrameIndexUpdate, Index, IndexError, IndexedFrame, LaneState, LastAppliedFrame,
    ProducerState,
};
pub use io_scheduler::{BackgroundStep, IoScheduler};
pub use location::FrameLocation;
pub use priority::lower_thread_priority;
pub use record::{EpochPromise, VolumeEntry};
pub use saved_tails::{SavedTail, SavedTailStore};
pub use seq_ranges::SeqRanges;
pub use state_row::{MAX_STATE_KEY_BYTES, MAX_STATE_ROWS_PER_FRAME, StateRow};
pub use volume::{
    BufferedFileRange, DamageKind, FileSpanReader, FramePrefixes, PendingReplayPoints, ReadError,
    RecoveredShard, RecoveredVolume, ReplayPoint, RoundTiming, RoundWrite, ScannedEntry, ScannedFile,
    ScannedRound, TornTail, Volume, VolumeConfig, VolumeDamage, VolumeError, VolumeReader, WriteError,
};
pub use writer::{FlushedSubmission, VolumeWriter, WriteSubmission, WriterConfig, WriterHandle};
