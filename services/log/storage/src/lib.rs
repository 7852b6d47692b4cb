//! The volume, which is the truth, and the index, which is derived from it (docs/internals/storage.md).
//!
//! In: entries (frames and volume records) that shards want to append, and places to read. Out: acknowledgements once
//! a round is synced, frames whose CRCs were checked, and after a crash what stands. Must never know a protocol, read a
//! clock to decide anything, or change a byte that it has acknowledged.

mod aligned;
pub mod checkpoint;
pub mod disk;
pub mod frame;
pub mod identity;
pub mod index;
pub mod inspect;
mod kept;
mod place;
mod priority;
mod producer_state;
pub mod record;
pub mod round;
mod rules;
mod seq_ranges;
pub mod settling;
pub mod volume;
mod writer;

pub use aligned::BLOCK;
pub use checkpoint::{Dropped, DroppedLane};
pub use disk::{Disk, DiskFile, PowerLoss, ReadOnlyDisk, RealDisk, SimDisk};
pub use frame::{
    Chain, FRAME_HEADER_BYTES, FRAME_PAYLOAD_BYTES_MAX, Frame, FrameError, FrameHeader, FrameKind,
};
pub use identity::{DISK_FORMAT, DiskIdentity, IdentityError, Secret};
pub use index::{
    AppliedMark, FrameEffects, Index, IndexError, LaneState, Located, ProducerBatch, ProducerState,
};
pub use kept::{KEPT_KEY_BYTES_MAX, KEPT_ROWS_MAX, KeptRow};
pub use place::Place;
pub use priority::lower_priority;
pub use record::{Entry, Promise};
pub use seq_ranges::SeqRanges;
pub use volume::{
    Damage, DamageKind, Extent, ReadError, Recovered, RecoveredShard, ReplayPoint, ReplayPoints, RoundTime,
    ScannedEntry, ScannedFile, ScannedRound, SpanReader, TornTail, Volume, VolumeConfig, VolumeError,
    VolumeReader, WriteError,
};
pub use writer::{Flushed, Submission, VolumeWriter, WriterConfig, WriterHandle};
