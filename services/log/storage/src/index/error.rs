//! The error type of the index.

use meridian_types::{Lane, Offset, Seq, ShardId};

use super::deletion_log::DELETION_LOG_FILE;
use super::keys::Family;
use super::{KvError, RowError};

/// An error from an index operation. If applying frames fails, the index is unchanged.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum IndexError {
    /// The key-value store failed.
    #[error(transparent)]
    Kv(#[from] KvError),
    /// The deletion log cannot be read or written.
    #[error("cannot access the file volume/{file}: {0}. Check the disk and its free space", file = DELETION_LOG_FILE)]
    DeletionLog(String),
    /// A row cannot be decoded.
    #[error(
        "the index is damaged (a row of {}, key {}: {error}): run `meridian node rebuild-index` to \
         rebuild it from the volume, then restart the node", .family.name(), to_hex(.key)
    )]
    InvalidRow { family: Family, key: Vec<u8>, error: RowError },
    /// The store has rows but no format marker: it is not an index, or it was tampered with.
    #[error(
        "the index directory contains data that is not a Meridian index (the format version is missing); use \
     an empty directory"
    )]
    MissingFormatVersion,
    /// The index was written by a newer version.
    #[error(
        "the index has format {found_version}, but this release supports up to {supported_version}: run the newer release"
    )]
    NewerFormat {
        /// The format version stored in the index.
        found_version: u32,
        /// The newest format that this build supports.
        supported_version: u32,
    },
    /// A frame is not the next one in its shard.
    #[error(
        "internal error: frames of shard {shard} reached the index out of order: expected frame {expected_seq}, \
     but got frame {actual_seq}"
    )]
    OutOfOrder {
        shard: ShardId,
        /// The seq that the frame should have: one more than the seq of the previous frame, or than the shard's last
        /// applied seq.
        expected_seq: Seq,
        /// The frame's actual seq.
        actual_seq: Seq,
    },
    /// A frame's chain hash does not follow from the previous frame's.
    #[error(
        "the log of shard {shard} is inconsistent: frame {seq} does not match the previous frame's hash. \
         This replica must stop accepting writes"
    )]
    ChainMismatch { shard: ShardId, seq: Seq },
    /// The frames to apply include one from another shard.
    #[error(
        "internal error: cannot index frame {seq}: it belongs to shard {actual_shard}, not to shard {expected_shard}"
    )]
    WrongShard {
        /// The shard whose frames are being applied.
        expected_shard: ShardId,
        /// The shard that the frame actually belongs to.
        actual_shard: ShardId,
        seq: Seq,
    },
    /// A batch does not start at its lane's end offset.
    #[error(
        "the log is inconsistent: lane {lane} ends at offset {lane_end_offset}, but the next batch (frame {seq}) \
         starts at offset {batch_base_offset}. This replica must stop accepting writes"
    )]
    LaneGap {
        lane: Lane,
        /// The lane's end offset.
        lane_end_offset: Offset,
        /// The batch's base offset.
        batch_base_offset: Offset,
        seq: Seq,
    },
    /// A lane appears in a second shard of its origin.
    #[error(
        "the log is inconsistent: frame {seq} is in shard {actual_shard}, but its lane {lane} belongs to shard \
         {expected_shard}. This replica must stop accepting writes"
    )]
    LaneShardMismatch {
        lane: Lane,
        /// The shard that holds the lane's earlier frames.
        expected_shard: ShardId,
        /// The shard of the rejected frame.
        actual_shard: ShardId,
        seq: Seq,
    },
    /// The location of a frame cannot be updated, because the index has no applied frame at `seq`, or has a different
    /// one.
    #[error("cannot update the location of frame {seq} of shard {shard}: the frame does not match the index")]
    FrameNotApplied { shard: ShardId, seq: Seq },
    /// An `Events` frame has no events, or would overflow the offset range.
    #[error(
        "the log is corrupt: frame {seq} of lane {lane} has an invalid event count ({event_count}). This replica \
     must stop accepting writes"
    )]
    InvalidEventCount {
        lane: Lane,
        seq: Seq,
        /// The event count in the frame's header.
        event_count: u32,
    },
}

fn to_hex(bytes: &[u8]) -> String {
    use std::fmt::Write as _;
    bytes.iter().fold(String::new(), |mut text, byte| {
        let _ = write!(text, "{byte:02x}");
        text
    })
}
