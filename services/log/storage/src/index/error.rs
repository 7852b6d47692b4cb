//! The error type of the index.

use meridian_types::{Lane, Offset, Seq, ShardId};

use super::keys::Family;
use super::{KvError, RowError};

/// An error from an index operation. If applying frames fails, the index is unchanged.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum IndexError {
    /// The key-value store failed.
    #[error(transparent)]
    Kv(#[from] KvError),
    /// A row cannot be decoded.
    #[error(
        "the index is damaged (a row of {}, key {}: {error}): run `meridian node rebuild-index` to \
         rebuild it from the volume, then restart the node", .family.name(), hex(.key)
    )]
    InvalidRow { family: Family, key: Vec<u8>, error: RowError },
    /// The store has rows but no format marker: it is not an index, or it was tampered with.
    #[error(
        "the index directory contains data that is not a Meridian index (the format version is missing); use \
     an empty directory"
    )]
    NoFormat,
    /// The index was written by a newer version.
    #[error(
        "the index has format {found}, but this release supports up to {supported}: run the newer release"
    )]
    NewerFormat {
        /// The format version stored in the index.
        found: u32,
        /// The newest format that this build supports.
        supported: u32,
    },
    /// A frame is not the next one in its shard.
    #[error(
        "internal error: frames of shard {shard} reached the index out of order: expected frame {expected}, \
     but got frame {got}"
    )]
    OutOfOrder {
        shard: ShardId,
        /// The seq that the frame should have: one more than the seq of the previous frame, or than the shard's last
        /// applied seq.
        expected: Seq,
        /// The frame's actual seq.
        got: Seq,
    },
    /// A frame's chain hash does not follow from the previous frame's.
    #[error(
        "the log of shard {shard} is inconsistent: frame {seq} does not match the previous frame's hash. \
         This replica must stop accepting writes"
    )]
    ChainMismatch { shard: ShardId, seq: Seq },
    /// The frames to apply include one from another shard.
    #[error("internal error: cannot index frame {seq}: it belongs to shard {got}, not to shard {shard}")]
    WrongShard {
        /// The shard whose frames are being applied.
        shard: ShardId,
        /// The shard that the frame actually belongs to.
        got: ShardId,
        seq: Seq,
    },
    /// A batch does not start at its lane's end offset.
    #[error(
        "the log is inconsistent: lane {lane} ends at offset {end}, but the next batch (frame {seq}) \
         starts at offset {got}. This replica must stop accepting writes"
    )]
    LaneGap {
        lane: Lane,
        /// The lane's end offset.
        end: Offset,
        /// The batch's base offset.
        got: Offset,
        seq: Seq,
    },
    /// A lane appears in a second shard of its origin.
    #[error(
        "the log is inconsistent: frame {seq} is in shard {got}, but its lane {lane} belongs to shard \
         {home}. This replica must stop accepting writes"
    )]
    LaneShardMismatch {
        lane: Lane,
        /// The shard that holds the lane's earlier frames.
        home: ShardId,
        /// The shard of the rejected frame.
        got: ShardId,
        seq: Seq,
    },
    /// The location of a frame cannot be updated, because the index has no applied frame at `seq`, or has a different
    /// one.
    #[error("cannot update the location of frame {seq} of shard {shard}: the frame does not match the index")]
    NotApplied { shard: ShardId, seq: Seq },
    /// An `Events` frame has no events, or would overflow the offset range.
    #[error(
        "the log is corrupt: frame {seq} of lane {lane} has an invalid event count ({events}). This replica \
     must stop accepting writes"
    )]
    InvalidEventCount {
        lane: Lane,
        seq: Seq,
        /// The event count in the frame's header.
        events: u32,
    },
}

fn hex(bytes: &[u8]) -> String {
    use std::fmt::Write as _;
    bytes.iter().fold(String::new(), |mut text, byte| {
        let _ = write!(text, "{byte:02x}");
        text
    })
}
