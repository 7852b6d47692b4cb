//! What the typed index can answer besides rows.

use meridian_types::{Lane, Offset, Seq, ShardId};

use super::keys::Family;
use super::{KvError, RowError};

/// Why the index did not do what was asked. A refused run has changed nothing.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum IndexError {
    /// The floor failed.
    #[error(transparent)]
    Kv(#[from] KvError),
    /// A row is not one.
    #[error(
        "the index is damaged (a row of {}, key {}: {error}): run `meridian node rebuild-index` to \
         rebuild it from the volume, then restart the node", .family.name(), hex(.key)
    )]
    Row {
        /// Where it is.
        family: Family,
        /// Its key.
        key: Vec<u8>,
        /// What is wrong with it.
        error: RowError,
    },
    /// Rows without a format: not an index, or its making was tampered with.
    #[error(
        "the index directory contains data that is not a Meridian index (the format version is missing); use \
     an empty directory"
    )]
    NoFormat,
    /// The index is of a newer version.
    #[error("the index has format {found}, but this release supports up to {known}: run the newer release")]
    NewerFormat {
        /// What it is.
        found: u32,
        /// The newest that this code knows.
        known: u32,
    },
    /// A run does not go on where the shard stands.
    #[error("shard {shard} must be applied from {expected}, not from {got}: replay from the applied mark")]
    NotNext {
        /// The shard.
        shard: ShardId,
        /// The seq after the applied mark, or after the frame before.
        expected: Seq,
        /// What came.
        got: Seq,
    },
    /// A frame whose chain does not continue the frame before.
    #[error(
        "frame {seq} of shard {shard} does not follow the previously applied frame: the replica must be fenced"
    )]
    Chain {
        /// The shard.
        shard: ShardId,
        /// The seq of the frame.
        seq: Seq,
    },
    /// A frame of another shard in the run.
    #[error(
        "found a frame of shard {got} (seq {seq}) in a run of shard {shard}: a run must contain only one shard"
    )]
    OtherShard {
        /// The shard of the run.
        shard: ShardId,
        /// The shard of the frame.
        got: ShardId,
        /// The seq of the frame.
        seq: Seq,
    },
    /// A batch does not begin where its lane ends.
    #[error(
        "lane {lane} ends at {end}, but frame {seq} starts at {got}: the log is inconsistent, and the \
         replica must be fenced"
    )]
    LaneGap {
        /// The lane.
        lane: Lane,
        /// Its end.
        end: Offset,
        /// The base offset that came.
        got: Offset,
        /// The frame.
        seq: Seq,
    },
    /// A lane turns up in a second shard of its origin.
    #[error(
        "lane {lane} belongs to shard {home}, but frame {seq} puts it in shard {got}: the replica must be fenced"
    )]
    LaneElsewhere {
        /// The lane.
        lane: Lane,
        /// Where its frames were so far.
        home: ShardId,
        /// Where this one came from.
        got: ShardId,
        /// The frame.
        seq: Seq,
    },
    /// A frame is stored again that is not applied, or is not the one that is.
    #[error(
        "cannot update the location of frame {seq} of shard {shard}: the frame differs from the applied frame"
    )]
    NotApplied {
        /// The shard.
        shard: ShardId,
        /// The frame.
        seq: Seq,
    },
    /// A frame of events without any, or past the last offset there is.
    #[error("frame {seq} of lane {lane} has an invalid event count ({events}): the replica must be fenced")]
    EventCount {
        /// The lane.
        lane: Lane,
        /// The frame.
        seq: Seq,
        /// How many it says.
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
