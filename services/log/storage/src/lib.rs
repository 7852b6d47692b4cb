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
pub mod inspect;
mod invariants;
mod location;
mod priority;
mod producer_state;
pub mod record;
pub mod round;
mod seq_ranges;
mod state_row;
pub mod volume;
mod writer;

pub use aligned::BLOCK_BYTES;
pub use checkpoint::{DroppedLane, DroppedRun};
pub use disk::{Disk, DiskFile, PowerLossMode, ReadOnlyDisk, RealDisk, SimDisk};
pub use frame::{
    ChainHash, FRAME_HEADER_BYTES, FRAME_PAYLOAD_BYTES_MAX, Frame, FrameError, FrameHeader, FrameKind,
};
pub use identity::{DISK_FORMAT, DiskIdentity, IdentityError, VolumeSecret};
pub use index::{
    AppliedMark, FrameEffects, Index, IndexError, IndexedFrame, LaneState, ProducerBatch, ProducerState,
};
pub use location::FrameLocation;
pub use priority::lower_thread_priority;
pub use record::{Entry, Promise};
pub use seq_ranges::SeqRanges;
pub use state_row::{MAX_STATE_KEY_BYTES, MAX_STATE_ROWS, StateRow};
pub use volume::{
    Damage, DamageKind, Extent, FramePrefixes, PendingReplayPoints, ReadError, RecoveredShard,
    RecoveredVolume, ReplayPoint, RoundTiming, RoundWrite, ScannedEntry, ScannedFile, ScannedRound,
    SpanReader, TornTail, Volume, VolumeConfig, VolumeError, VolumeReader, WriteError,
};
pub use writer::{FlushedSubmission, Submission, VolumeWriter, WriterConfig, WriterHandle};
