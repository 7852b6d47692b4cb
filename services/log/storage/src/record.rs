//! Encodes volume records: node-local metadata stored in rounds next to frames.
//!
//! Records are never replicated and never part of a shard's log. Each is [`VOLUME_RECORD_BYTES`] bytes, little endian, with
//! its own CRC:
//!
//! | offset | bytes | field |
//! | --- | --- | --- |
//! | 0 | 1 | kind |
//! | 1 | 1 | version: 1 |
//! | 2 | 2 | shard number |
//! | 4 | 4 | origin |
//! | 8 | 8 | first value (see below) |
//! | 16 | 8 | boot for a Promise, otherwise zero |
//! | 24 | 4 | reserved: zero |
//! | 28 | 4 | crc32c of bytes 0..28 |
//!
//! | kind | first value |
//! | --- | --- |
//! | Promise (0x81) | leader epoch |
//! | Truncation (0x82) | first dropped seq |
//! | Moved (0x83) | seq |
//! | Gap (0x84) | reserved kind |
//! | Doubt (0x85) | first seq in doubt; zero clears the doubt |
//! | Applied (0x86) | seq |
//!
//! A *Moved* record is followed directly, in the same round, by a verbatim copy of that frame, which repair or
//! compaction has rewritten out of log order. If a seq is moved more than once, the last copy wins.
//!
//! A *Doubt* record states that damage may have destroyed frames, from that seq on, which this node had reported as
//! flushed. Until the doubt is cleared, elections do not rely on this log's end. The record accounts for all earlier
//! damage, so recovery derives no further doubt from that damage.
//!
//! *Applied* records that frames up to that seq are committed and applied locally. It is needed because the index loses
//! unflushed state in a crash, and no peer can report the commit point of a shard whose incarnation has ended.

use meridian_types::{Boot, LeaderEpoch, Origin, Seq, ShardId, ShardNo};

use crate::frame::Frame;

/// Kind bytes from this value up are records; lower ones are frames.
pub const MIN_RECORD_KIND_BYTE: u8 = 0x80;
pub const VOLUME_RECORD_BYTES: usize = 32;
/// The only record version that this build reads and writes.
pub const RECORD_VERSION: u8 = 1;
/// Kind byte of an [`EpochPromise`].
pub const EPOCH_PROMISE_RECORD_KIND: u8 = 0x81;
/// Kind byte of a truncation.
pub const TRUNCATION_RECORD_KIND: u8 = 0x82;
/// Kind byte of the record that precedes a rewritten frame.
pub const MOVED_FRAME_RECORD_KIND: u8 = 0x83;
/// Kind byte reserved for a record that marks a range of frames missing from a replica.
pub const GAP_RECORD_KIND: u8 = 0x84;
/// Kind byte of a record that marks, or unmarks, the end of a shard's log as possibly lost to damage.
pub const DOUBT_RECORD_KIND: u8 = 0x85;
/// Kind byte of a record that stores a shard's last applied seq.
pub const APPLIED_SEQ_RECORD_KIND: u8 = 0x86;

/// A node's promise to accept nothing from a lower leader epoch of a shard (see docs/internals/replication.md).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EpochPromise {
    pub shard: ShardId,
    /// The promised epoch. The replica rejects all lower epochs.
    pub epoch: LeaderEpoch,
    /// The node's boot count when it made the promise, or zero if the replica was unsure.
    pub boot_count: Boot,
}

/// An item written to the volume: a frame of a shard's log, or a node-local metadata record.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum VolumeEntry {
    /// A frame, verbatim.
    Frame(Frame),
    /// A promise to reject lower leader epochs. The latest one for a shard wins.
    EpochPromise(EpochPromise),
    /// Truncates the shard's log: drops every previously written frame with a seq of at least `first_dropped_seq`,
    /// whatever its epoch.
    Truncation {
        shard: ShardId,
        /// The first seq that is dropped.
        first_dropped_seq: Seq,
    },
    /// A stored frame, rewritten verbatim and out of log order, for example by repair or compaction.
    MovedFrame(Frame),
    /// Records that the log may lack frames which this node reported as flushed, or clears that state.
    InDoubtStateChange {
        shard: ShardId,
        /// The first seq that may have been lost, or `None` once the log is known to be complete again.
        doubt_start_seq: Option<Seq>,
    },
    /// Records that the log is committed and applied locally up to `through_seq`.
    AppliedSeq {
        shard: ShardId,
        /// The last applied seq.
        through_seq: Seq,
    },
}

impl VolumeEntry {
    /// Returns the entry's encoded size in bytes.
    pub fn encoded_len(&self) -> usize {
        match self {
            Self::Frame(frame) => frame.encoded_len(),
            Self::MovedFrame(frame) => VOLUME_RECORD_BYTES + frame.encoded_len(),
            Self::EpochPromise(_)
            | Self::Truncation { .. }
            | Self::InDoubtStateChange { .. }
            | Self::AppliedSeq { .. } => VOLUME_RECORD_BYTES,
        }
    }

    pub fn shard(&self) -> ShardId {
        match self {
            Self::Frame(frame) | Self::MovedFrame(frame) => frame.header.shard_id(),
            Self::EpochPromise(promise) => promise.shard,
            Self::Truncation { shard, .. }
            | Self::InDoubtStateChange { shard, .. }
            | Self::AppliedSeq { shard, .. } => *shard,
        }
    }
}

/// A node-local metadata record, as stored in the volume.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum VolumeRecord {
    /// See [`EpochPromise`].
    EpochPromise(EpochPromise),
    /// See [`VolumeEntry::Truncation`].
    Truncation {
        shard: ShardId,
        /// The first seq that is dropped.
        first_dropped_seq: Seq,
    },
    /// Announces that the next frame is a rewritten copy of a stored frame. See [`VolumeEntry::MovedFrame`].
    MovedFrame { shard: ShardId, seq: Seq },
    /// See [`VolumeEntry::InDoubtStateChange`].
    InDoubtStateChange {
        shard: ShardId,
        /// The first seq that may have been lost, or `None` once the log is known to be complete again.
        doubt_start_seq: Option<Seq>,
    },
    /// See [`VolumeEntry::AppliedSeq`].
    AppliedSeq {
        shard: ShardId,
        /// The last applied seq.
        through_seq: Seq,
    },
}

/// An error from decoding a record.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RecordError {
    /// The input ends in the middle of the record.
    #[error("the record is truncated: {0} of {VOLUME_RECORD_BYTES} bytes")]
    Truncated(usize),
    /// CRC mismatch: the record is corrupt.
    #[error("the record fails its CRC")]
    CrcMismatch,
    /// Written by a newer version of Meridian.
    #[error("record kind {kind:#x}, version {version}, is not supported by this release: upgrade the node")]
    Unsupported { kind: u8, version: u8 },
}

impl VolumeRecord {
    pub fn encode(&self) -> [u8; VOLUME_RECORD_BYTES] {
        let (kind, shard, epoch_or_seq, boot_number) = match *self {
            Self::EpochPromise(promise) => {
                (EPOCH_PROMISE_RECORD_KIND, promise.shard, u64::from(promise.epoch.0), promise.boot_count.0)
            }
            Self::Truncation { shard, first_dropped_seq } => {
                (TRUNCATION_RECORD_KIND, shard, first_dropped_seq.0, 0)
            }
            Self::MovedFrame { shard, seq } => (MOVED_FRAME_RECORD_KIND, shard, seq.0, 0),
            Self::InDoubtStateChange { shard, doubt_start_seq: from } => {
                (DOUBT_RECORD_KIND, shard, from.map_or(0, |from| from.0), 0)
            }
            Self::AppliedSeq { shard, through_seq } => (APPLIED_SEQ_RECORD_KIND, shard, through_seq.0, 0),
        };
        let mut out = [0u8; VOLUME_RECORD_BYTES];
        out[0] = kind;
        out[1] = RECORD_VERSION;
        out[2..4].copy_from_slice(&shard.no.0.to_le_bytes());
        out[4..8].copy_from_slice(&shard.origin.to_u32().to_le_bytes());
        out[8..16].copy_from_slice(&epoch_or_seq.to_le_bytes());
        out[16..24].copy_from_slice(&boot_number.to_le_bytes());
        let crc = crc32c::crc32c(&out[..28]);
        out[28..].copy_from_slice(&crc.to_le_bytes());
        out
    }

    /// Decodes a record from the start of `bytes`.
    ///
    /// # Errors
    /// Fails if the record is truncated, corrupt or from a newer version.
    pub fn decode(bytes: &[u8]) -> Result<Self, RecordError> {
        let Some(record_bytes) = bytes.first_chunk::<VOLUME_RECORD_BYTES>() else {
            return Err(RecordError::Truncated(bytes.len()));
        };
        if crc32c::crc32c(&record_bytes[..28])
            != u32::from_le_bytes([record_bytes[28], record_bytes[29], record_bytes[30], record_bytes[31]])
        {
            return Err(RecordError::CrcMismatch);
        }
        let shard = ShardId {
            origin: Origin::from_u32(u32::from_le_bytes([
                record_bytes[4],
                record_bytes[5],
                record_bytes[6],
                record_bytes[7],
            ])),
            no: ShardNo(u16::from_le_bytes([record_bytes[2], record_bytes[3]])),
        };
        let epoch_or_seq = u64::from_le_bytes([
            record_bytes[8],
            record_bytes[9],
            record_bytes[10],
            record_bytes[11],
            record_bytes[12],
            record_bytes[13],
            record_bytes[14],
            record_bytes[15],
        ]);
        let boot_number = u64::from_le_bytes([
            record_bytes[16],
            record_bytes[17],
            record_bytes[18],
            record_bytes[19],
            record_bytes[20],
            record_bytes[21],
            record_bytes[22],
            record_bytes[23],
        ]);
        let unknown_record_error =
            RecordError::Unsupported { kind: record_bytes[0], version: record_bytes[1] };
        if record_bytes[1] != RECORD_VERSION || record_bytes[24..28] != [0; 4] {
            return Err(unknown_record_error);
        }
        match record_bytes[0] {
            EPOCH_PROMISE_RECORD_KIND => {
                let epoch = LeaderEpoch(u32::try_from(epoch_or_seq).map_err(|_| unknown_record_error)?);
                Ok(Self::EpochPromise(EpochPromise { shard, epoch, boot_count: Boot(boot_number) }))
            }
            TRUNCATION_RECORD_KIND => Ok(Self::Truncation { shard, first_dropped_seq: Seq(epoch_or_seq) }),
            MOVED_FRAME_RECORD_KIND => Ok(Self::MovedFrame { shard, seq: Seq(epoch_or_seq) }),
            DOUBT_RECORD_KIND => Ok(Self::InDoubtStateChange {
                shard,
                doubt_start_seq: (epoch_or_seq > 0).then_some(Seq(epoch_or_seq)),
            }),
            APPLIED_SEQ_RECORD_KIND => Ok(Self::AppliedSeq { shard, through_seq: Seq(epoch_or_seq) }),
            _ => Err(unknown_record_error),
        }
    }
}
