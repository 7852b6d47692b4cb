//! Encodes and decodes frames, the unit of a shard's log.
//!
//! A frame is copied unchanged between replicas, so it holds nothing specific to one volume. Decoding checks both CRCs
//! and never panics.
//!
//! The header is [`FRAME_HEADER_BYTES`] bytes, little endian, and is followed directly by the payload:
//!
//! | offset | bytes | field |
//! | --- | --- | --- |
//! | 0 | 1 | kind ([`FrameKind`]); 0x80 and above are volume records ([`crate::record`]), never frames |
//! | 1 | 1 | version: 1, 2 if the header has an extension, 3 if the frame is compacted, or 4 if it is a copy |
//! | 2 | 2 | shard number |
//! | 4 | 4 | origin: region in the high 16 bits, incarnation in the low |
//! | 8 | 8 | seq |
//! | 16 | 4 | log epoch |
//! | 20 | 4 | event count |
//! | 24 | 8 | hlc |
//! | 32 | 8 | stream |
//! | 40 | 8 | base offset |
//! | 48 | 4 | tenant |
//! | 52 | 4 | partition |
//! | 56 | 4 | payload length |
//! | 60 | 4 | crc32c of the payload |
//! | 64 | 16 | chain: xxh3-128 over (previous frame's chain ‖ bytes 0..64 of this header) |
//! | 80 | 4 | crc32c of the extension, or zero |
//! | 84 | 4 | crc32c of bytes 0..84 |
//!
//! In version 2, the payload starts with a [`HeaderExtension`]: hole length u64 ‖ original HLC u64. The payload's length
//! and CRC include these 16 bytes, so the chain hash covers them. [`Frame::payload`] does not include them.
//!
//! Log compaction replaces a frame's batch with a part of it. The extension of such a *compacted* frame has 8 more bytes:
//! the original payload's length u32 ‖ crc32c u32. Its chain hash is that of the original header.
//!
//! A stream's move copies its frames. The extension of a copy has all of these fields, and 16 more bytes: the HLC of the
//! first append u64 ‖ the lane's origin u32 ‖ 1 for a gap, or else 0, u32.

use std::ops::Deref;

use bytes::{Bytes, BytesMut};
use meridian_types::checksum::{crc32c, crc32c_append};
use meridian_types::{
    Hlc, Lane, LogEpoch, Offset, Origin, Partition, Seq, ShardId, ShardNo, StreamId, TenantId,
};
use xxhash_rust::xxh3::xxh3_128;

pub const FRAME_HEADER_BYTES: usize = 88;
/// The length of a header with its extension.
pub const MAX_FRAME_HEADER_BYTES: usize = FRAME_HEADER_BYTES + COPIED_EXTENSION_BYTES;
/// Maximum payload size: the batch size limit plus headroom for other frame kinds.
pub const MAX_FRAME_PAYLOAD_BYTES: usize = 16 * 1024 * 1024;
/// The version of a frame without a [`HeaderExtension`].
pub const FRAME_VERSION: u8 = 1;
const EXTENDED_FRAME_VERSION: u8 = 2;
const COMPACTED_FRAME_VERSION: u8 = 3;
const COPIED_FRAME_VERSION: u8 = 4;
pub(crate) const COPIED_EXTENSION_BYTES: usize = 40;
const EXTENSION_BYTES: usize = 16;
const COMPACTED_EXTENSION_BYTES: usize = 24;

/// Length of the header prefix that the chain hash covers.
const CHAIN_HASH_INPUT_BYTES: usize = 64;
const HEADER_CRC_POSITION: usize = FRAME_HEADER_BYTES - 4;

/// The type of a frame's payload.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[repr(u8)]
pub enum FrameKind {
    /// A batch of events, as it was published.
    Events = 1,
    /// Marks the start of a leader epoch. Has no payload.
    EpochStart = 2,
    /// Consumer group state, encoded as [`StateRow`](crate::StateRow)s.
    CursorCommit = 3,
    /// Reserved for a work queue's acknowledgements. Not currently written.
    Acks = 4,
    /// Reserved for tenant usage records. Not currently written.
    Usage = 5,
    /// Advances the HLC of an idle shard.
    Tick = 6,
    /// Reserved for a change to the set of origins in a global order. Not currently written.
    Members = 7,
    /// Replaces a range of dropped frames; see [`crate::checkpoint`].
    Checkpoint = 8,
}

impl FrameKind {
    /// All kinds, in numeric order.
    pub const ALL: [Self; 8] = [
        Self::Events,
        Self::EpochStart,
        Self::CursorCommit,
        Self::Acks,
        Self::Usage,
        Self::Tick,
        Self::Members,
        Self::Checkpoint,
    ];
}

impl TryFrom<u8> for FrameKind {
    type Error = FrameError;

    fn try_from(value: u8) -> Result<Self, FrameError> {
        Self::ALL.into_iter().find(|kind| *kind as u8 == value).ok_or(FrameError::UnsupportedKind(value))
    }
}

/// A hash over every header of a shard's log up to a frame. Equal hashes mean equal logs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct ChainHash(pub [u8; 16]);

impl ChainHash {
    /// The chain hash before a log's first frame.
    pub const GENESIS: Self = Self([0; 16]);
}

/// An error from decoding a frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum FrameError {
    /// The input ends in the middle of the frame.
    #[error("the frame is truncated: {available_bytes} of {needed_bytes} bytes")]
    Truncated {
        /// Bytes available.
        available_bytes: usize,
        /// Bytes needed.
        needed_bytes: usize,
    },
    /// The input has extra bytes after the frame.
    #[error("found {0} unexpected bytes after the frame")]
    TrailingBytes(usize),
    /// Header CRC mismatch: the bytes are corrupt, or no frame starts here.
    #[error("the frame is corrupt: its header checksum (CRC) does not match")]
    HeaderCrcMismatch,
    /// Payload CRC mismatch: the bytes are corrupt.
    #[error("the frame is corrupt: its payload checksum (CRC) does not match")]
    PayloadCrcMismatch,
    /// The frame has an unknown version, so a newer release of Meridian wrote it.
    #[error("frame version {0} is not supported by this release: upgrade the node")]
    UnsupportedVersion(u8),
    /// The frame has an unknown kind, so a newer release of Meridian wrote it.
    #[error("frame kind {0} is not supported by this release: upgrade the node")]
    UnsupportedKind(u8),
    /// The payload length exceeds [`MAX_FRAME_PAYLOAD_BYTES`].
    #[error("the frame's payload is too large: {0} bytes, maximum {max}", max = MAX_FRAME_PAYLOAD_BYTES)]
    PayloadTooLarge(u32),
    /// A reserved field is not zero: written by a newer version of Meridian.
    #[error("the frame was written by a newer release (a reserved header field is set): upgrade the node")]
    ReservedFieldSet,
}

/// The header fields of an `Events` frame that follows a hole, or was restored or compacted. They are stored only if one
/// is not zero, which requires feature level 14.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct HeaderExtension {
    /// The number of unused offsets between the lane's previous frame and this one.
    pub hole_len: u64,
    /// The HLC that a restored batch had in its source, or zero. Always below the frame's own HLC.
    pub original_hlc: Hlc,
    /// The payload length before log compaction, or zero if the frame is not compacted.
    pub original_payload_len: u32,
    /// The payload's crc32c before log compaction.
    pub original_payload_crc: u32,
    /// Set if a stream's move has written the frame.
    pub source: Option<CopySource>,
}

/// The provenance of a copied frame. Further moves preserve it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CopySource {
    /// The HLC of the frame that first stored the batch in this cluster.
    pub hlc: Hlc,
    /// The origin of the logical lane.
    pub origin: Origin,
    /// Whether the frame has no batch. Its hole and its one offset then stand for events that the source lacks.
    pub is_gap: bool,
}

impl HeaderExtension {
    /// Returns the version of a frame with this extension, and the extension's stored length.
    fn version_and_len(self) -> (u8, usize) {
        if self.source.is_some() {
            (COPIED_FRAME_VERSION, COPIED_EXTENSION_BYTES)
        } else if self.original_payload_len > 0 {
            (COMPACTED_FRAME_VERSION, COMPACTED_EXTENSION_BYTES)
        } else if self == Self::default() {
            (FRAME_VERSION, 0)
        } else {
            (EXTENDED_FRAME_VERSION, EXTENSION_BYTES)
        }
    }

    /// Encodes all fields. A frame stores as many of the bytes as its version has.
    fn encode(self) -> [u8; COPIED_EXTENSION_BYTES] {
        let mut out = [0; COPIED_EXTENSION_BYTES];
        out[..8].copy_from_slice(&self.hole_len.to_le_bytes());
        out[8..16].copy_from_slice(&self.original_hlc.0.to_le_bytes());
        out[16..20].copy_from_slice(&self.original_payload_len.to_le_bytes());
        out[20..24].copy_from_slice(&self.original_payload_crc.to_le_bytes());
        if let Some(source) = self.source {
            out[24..32].copy_from_slice(&source.hlc.0.to_le_bytes());
            out[32..36].copy_from_slice(&source.origin.to_u32().to_le_bytes());
            out[36] = source.is_gap.into();
        }
        out
    }

    /// Decodes the extension, of `len` bytes, of the frame that starts at `frame_bytes`.
    fn decode(frame_bytes: &[u8], len: usize, crc: u32, payload_len: u32) -> Result<Self, FrameError> {
        let needed_bytes = FRAME_HEADER_BYTES + len;
        let Some(stored) = frame_bytes.get(FRAME_HEADER_BYTES..needed_bytes) else {
            return Err(FrameError::Truncated { available_bytes: frame_bytes.len(), needed_bytes });
        };
        let mut bytes = [0; COPIED_EXTENSION_BYTES];
        bytes[..len].copy_from_slice(stored);
        let extension = Self {
            hole_len: u64_at(&bytes, 0),
            original_hlc: Hlc(u64_at(&bytes, 8)),
            original_payload_len: u32_at(&bytes, 16),
            original_payload_crc: u32_at(&bytes, 20),
            source: (len == COPIED_EXTENSION_BYTES).then(|| CopySource {
                hlc: Hlc(u64_at(&bytes, 24)),
                origin: Origin::from_u32(u32_at(&bytes, 32)),
                is_gap: bytes[36] == 1,
            }),
        };
        if crc32c(stored) != crc || extension.version_and_len().1 != len || (payload_len as usize) < len {
            return Err(FrameError::HeaderCrcMismatch);
        }
        if u32_at(&bytes, 36) > 1 {
            return Err(FrameError::ReservedFieldSet);
        }
        Ok(extension)
    }
}

/// The bytes of a header, with its extension if it has one.
pub struct EncodedFrameHeader {
    bytes: [u8; MAX_FRAME_HEADER_BYTES],
    len: usize,
}

impl Deref for EncodedFrameHeader {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        &self.bytes[..self.len]
    }
}

/// A decoded frame header. The module documentation gives the layout.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FrameHeader {
    pub kind: FrameKind,
    /// The origin that appends to this log.
    pub origin: Origin,
    /// Shard number within the origin.
    pub shard: ShardNo,
    /// The position in the shard's log.
    pub seq: Seq,
    /// Epoch of the leader that appended the frame.
    pub log_epoch: LogEpoch,
    /// Hybrid logical clock time of the append. Increases within the shard. Readers see [`Self::event_hlc`].
    pub hlc: Hlc,
    /// Tenant that owns the stream; 0 if the frame belongs to no stream.
    pub tenant: TenantId,
    /// The frame's stream, or 0 if it belongs to no stream. A [checkpoint](crate::checkpoint) stores other data here.
    pub stream: StreamId,
    /// The partition of the [stored lane](meridian_types::generation).
    pub partition: Partition,
    /// The offset of the first event.
    pub base_offset: Offset,
    /// Number of events, including any that log compaction has removed; 0 unless the kind is `Events`.
    pub event_count: u32,
    pub extension: HeaderExtension,
    /// The stored length of the payload, including the extension.
    pub payload_len: u32,
    /// The payload's crc32c.
    pub payload_crc: u32,
    /// Chain hash of the log up to and including this frame.
    pub chain_hash: ChainHash,
}

impl FrameHeader {
    pub fn shard_id(&self) -> ShardId {
        ShardId { origin: self.origin, no: self.shard }
    }

    /// Returns the logical lane of an `Events` frame, whichever generation the frame belongs to.
    pub fn lane(&self) -> Lane {
        let origin = self.extension.source.map_or(self.origin, |source| source.origin);
        Lane { stream: self.stream, partition: self.partition.logical(), origin }
    }

    /// When this cluster first stored the batch. Retention counts from this time.
    pub fn received_hlc(&self) -> Hlc {
        self.extension.source.map_or(self.hlc, |source| source.hlc)
    }

    /// Whether the batch was restored from a backup.
    pub fn is_restored(&self) -> bool {
        self.extension.original_hlc != Hlc::ZERO
    }

    /// Whether a stream's move has written the frame.
    pub fn is_copied(&self) -> bool {
        self.extension.source.is_some()
    }

    /// The bytes that count towards size limits, quotas and bills. A move must not increase them.
    pub fn payload_bytes(&self) -> u32 {
        self.payload_len.saturating_sub(if self.is_copied() { COPIED_EXTENSION_BYTES as u32 } else { 0 })
    }

    /// See [`CopySource::is_gap`]. Reads by lane never return such a frame.
    pub fn is_gap(&self) -> bool {
        self.extension.source.is_some_and(|source| source.is_gap)
    }

    /// Returns the lane under which an `Events` frame is indexed.
    pub fn stored_lane(&self) -> Lane {
        Lane { stream: self.stream, partition: self.partition, origin: self.origin }
    }

    /// The end of the lane before this frame. The offsets from there to the base offset are a hole.
    pub fn previous_end(&self) -> Offset {
        Offset(self.base_offset.0.saturating_sub(self.extension.hole_len))
    }

    /// When the batch was first received, which may have been in another cluster. Increases within the lane.
    pub fn event_hlc(&self) -> Hlc {
        if self.is_restored() { self.extension.original_hlc } else { self.received_hlc() }
    }

    /// The length of the header with its extension.
    pub fn encoded_len(&self) -> usize {
        FRAME_HEADER_BYTES + self.extension.version_and_len().1
    }

    /// Whether log compaction has rewritten the frame, so that its batch may lack events.
    pub fn is_compacted(&self) -> bool {
        self.extension.original_payload_len > 0
    }

    /// Returns the header as the origin wrote it, before any log compaction.
    pub fn original(&self) -> Self {
        if !self.is_compacted() {
            return *self;
        }
        Self {
            payload_len: self.extension.original_payload_len,
            payload_crc: self.extension.original_payload_crc,
            extension: HeaderExtension { original_payload_len: 0, original_payload_crc: 0, ..self.extension },
            ..*self
        }
    }

    /// The offset after this frame's last event.
    pub fn next_offset(&self) -> Offset {
        Offset(self.base_offset.0.saturating_add(u64::from(self.event_count)))
    }

    /// Returns the last seq that this frame covers: its own or, for a checkpoint, that of the last dropped frame.
    pub fn last_seq(&self) -> Seq {
        if self.kind == FrameKind::Checkpoint { Seq(self.base_offset.0) } else { self.seq }
    }

    /// The length of the whole frame, header and payload.
    pub fn frame_len(&self) -> usize {
        FRAME_HEADER_BYTES + self.payload_len as usize
    }

    pub fn encode(&self) -> EncodedFrameHeader {
        let mut out = [0u8; MAX_FRAME_HEADER_BYTES];
        out[..CHAIN_HASH_INPUT_BYTES].copy_from_slice(&self.chain_hash_input());
        out[64..80].copy_from_slice(&self.chain_hash.0);
        let (_, extension_len) = self.extension.version_and_len();
        if extension_len > 0 {
            let extension = self.extension.encode();
            out[80..HEADER_CRC_POSITION].copy_from_slice(&crc32c(&extension[..extension_len]).to_le_bytes());
            out[FRAME_HEADER_BYTES..].copy_from_slice(&extension);
        }
        let crc = crc32c(&out[..HEADER_CRC_POSITION]);
        out[HEADER_CRC_POSITION..FRAME_HEADER_BYTES].copy_from_slice(&crc.to_le_bytes());
        EncodedFrameHeader { bytes: out, len: self.encoded_len() }
    }

    /// Decodes a header from the start of `bytes`, ignoring the rest.
    ///
    /// # Errors
    /// Fails if the header is truncated, corrupt or from a newer version.
    pub fn decode(bytes: &[u8]) -> Result<Self, FrameError> {
        let Some(header_bytes) = bytes.first_chunk::<FRAME_HEADER_BYTES>() else {
            return Err(FrameError::Truncated {
                available_bytes: bytes.len(),
                needed_bytes: FRAME_HEADER_BYTES,
            });
        };
        if crc32c(&header_bytes[..HEADER_CRC_POSITION]) != u32_at(header_bytes, HEADER_CRC_POSITION) {
            return Err(FrameError::HeaderCrcMismatch);
        }
        let payload_len = u32_at(header_bytes, 56);
        let extension = match (header_bytes[1], u32_at(header_bytes, 80)) {
            (FRAME_VERSION, 0) => HeaderExtension::default(),
            (FRAME_VERSION, _) => return Err(FrameError::ReservedFieldSet),
            (EXTENDED_FRAME_VERSION, crc) => {
                HeaderExtension::decode(bytes, EXTENSION_BYTES, crc, payload_len)?
            }
            (COMPACTED_FRAME_VERSION, crc) => {
                HeaderExtension::decode(bytes, COMPACTED_EXTENSION_BYTES, crc, payload_len)?
            }
            (COPIED_FRAME_VERSION, crc) => {
                HeaderExtension::decode(bytes, COPIED_EXTENSION_BYTES, crc, payload_len)?
            }
            (version, _) => return Err(FrameError::UnsupportedVersion(version)),
        };
        let kind = FrameKind::try_from(header_bytes[0])?;
        if payload_len as usize > MAX_FRAME_PAYLOAD_BYTES {
            return Err(FrameError::PayloadTooLarge(payload_len));
        }
        let mut chain_hash_bytes = [0u8; 16];
        chain_hash_bytes.copy_from_slice(&header_bytes[64..80]);
        Ok(Self {
            kind,
            origin: Origin::from_u32(u32_at(header_bytes, 4)),
            shard: ShardNo(u16::from_le_bytes([header_bytes[2], header_bytes[3]])),
            seq: Seq(u64_at(header_bytes, 8)),
            log_epoch: LogEpoch(u32_at(header_bytes, 16)),
            hlc: Hlc(u64_at(header_bytes, 24)),
            tenant: TenantId(u32_at(header_bytes, 48)),
            stream: StreamId(u64_at(header_bytes, 32)),
            partition: Partition(u32_at(header_bytes, 52)),
            base_offset: Offset(u64_at(header_bytes, 40)),
            event_count: u32_at(header_bytes, 20),
            extension,
            payload_len,
            payload_crc: u32_at(header_bytes, 60),
            chain_hash: ChainHash(chain_hash_bytes),
        })
    }

    /// Returns whether this header's chain hash follows from `prev_chain_hash`. Always true for a checkpoint, which
    /// carries the hash of the last frame it replaces and so cannot be checked.
    pub fn follows_chain_hash(&self, prev_chain_hash: ChainHash) -> bool {
        self.kind == FrameKind::Checkpoint || self.chain_hash_after(prev_chain_hash) == self.chain_hash
    }

    fn chain_hash_after(&self, prev_chain_hash: ChainHash) -> ChainHash {
        let mut input = [0u8; 16 + CHAIN_HASH_INPUT_BYTES];
        input[..16].copy_from_slice(&prev_chain_hash.0);
        input[16..].copy_from_slice(&self.original().chain_hash_input());
        ChainHash(xxh3_128(&input).to_le_bytes())
    }

    /// Encodes header bytes 0..64, which the chain hash covers.
    fn chain_hash_input(&self) -> [u8; CHAIN_HASH_INPUT_BYTES] {
        let mut out = [0u8; CHAIN_HASH_INPUT_BYTES];
        out[0] = self.kind as u8;
        out[1] = self.extension.version_and_len().0;
        out[2..4].copy_from_slice(&self.shard.0.to_le_bytes());
        out[4..8].copy_from_slice(&self.origin.to_u32().to_le_bytes());
        out[8..16].copy_from_slice(&self.seq.0.to_le_bytes());
        out[16..20].copy_from_slice(&self.log_epoch.0.to_le_bytes());
        out[20..24].copy_from_slice(&self.event_count.to_le_bytes());
        out[24..32].copy_from_slice(&self.hlc.0.to_le_bytes());
        out[32..40].copy_from_slice(&self.stream.0.to_le_bytes());
        out[40..48].copy_from_slice(&self.base_offset.0.to_le_bytes());
        out[48..52].copy_from_slice(&self.tenant.0.to_le_bytes());
        out[52..56].copy_from_slice(&self.partition.0.to_le_bytes());
        out[56..60].copy_from_slice(&self.payload_len.to_le_bytes());
        out[60..64].copy_from_slice(&self.payload_crc.to_le_bytes());
        out
    }
}

/// A header and its payload.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Frame {
    pub header: FrameHeader,
    pub payload: Bytes,
}

impl Frame {
    /// Builds the frame that follows `prev_chain_hash`. The `payload_len`, `payload_crc` and `chain_hash` in
    /// `header_fields` are recomputed.
    ///
    /// # Panics
    /// If the payload exceeds [`MAX_FRAME_PAYLOAD_BYTES`]. The gateway rejects such batches earlier.
    pub fn build(header_fields: FrameHeader, prev_chain_hash: ChainHash, payload: Bytes) -> Self {
        let mut frame = Self::with_payload(header_fields, payload);
        frame.header.chain_hash = frame.header.chain_hash_after(prev_chain_hash);
        frame
    }

    /// Returns the compacted frame that takes this frame's place in the log, and holds `batch`. Returns `None` if the
    /// batch is too large.
    pub fn compacted(&self, batch: Bytes) -> Option<Self> {
        let mut header = self.header.original();
        header.extension.original_payload_len = header.payload_len;
        header.extension.original_payload_crc = header.payload_crc;
        (COPIED_EXTENSION_BYTES + batch.len() <= MAX_FRAME_PAYLOAD_BYTES)
            .then(|| Self::with_payload(header, batch))
    }

    fn with_payload(mut header: FrameHeader, payload: Bytes) -> Self {
        let (payload_len, payload_crc) = match header.extension.version_and_len() {
            (_, 0) => (payload.len(), crc32c(&payload)),
            (_, len) => {
                (len + payload.len(), crc32c_append(crc32c(&header.extension.encode()[..len]), &payload))
            }
        };
        assert!(payload_len <= MAX_FRAME_PAYLOAD_BYTES, "a payload of {payload_len} bytes");
        (header.payload_len, header.payload_crc) = (payload_len as u32, payload_crc);
        Self { header, payload }
    }

    /// Parses exactly one frame and checks both CRCs. The payload is a zero-copy slice of `bytes`.
    ///
    /// # Errors
    /// Fails if the input is truncated, too long, corrupt or from a newer version.
    pub fn parse(bytes: Bytes) -> Result<Self, FrameError> {
        let header = FrameHeader::decode(&bytes)?;
        let (available_bytes, needed_bytes) = (bytes.len(), header.frame_len());
        if available_bytes < needed_bytes {
            return Err(FrameError::Truncated { available_bytes, needed_bytes });
        }
        if available_bytes > needed_bytes {
            return Err(FrameError::TrailingBytes(available_bytes - needed_bytes));
        }
        if crc32c(&bytes[FRAME_HEADER_BYTES..]) != header.payload_crc {
            return Err(FrameError::PayloadCrcMismatch);
        }
        Ok(Self { header, payload: bytes.slice(header.encoded_len()..) })
    }

    /// Returns whether this frame directly follows the frame whose chain hash is `prev_chain_hash`.
    pub fn directly_follows(&self, prev_chain_hash: ChainHash) -> bool {
        self.header.follows_chain_hash(prev_chain_hash)
    }

    /// The length of header and payload.
    pub fn encoded_len(&self) -> usize {
        self.header.encoded_len() + self.payload.len()
    }

    /// Appends header and payload to `out`.
    pub fn encode_into(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.header.encode());
        out.extend_from_slice(&self.payload);
    }

    /// Encodes the header and payload into one buffer.
    pub fn to_bytes(&self) -> Bytes {
        let mut out = BytesMut::with_capacity(self.encoded_len());
        out.extend_from_slice(&self.header.encode());
        out.extend_from_slice(&self.payload);
        out.freeze()
    }
}

// Callers pass constant in-range offsets, so the slicing cannot panic.
fn u32_at<const N: usize>(bytes: &[u8; N], byte_offset: usize) -> u32 {
    let mut out = [0u8; 4];
    out.copy_from_slice(&bytes[byte_offset..byte_offset + 4]);
    u32::from_le_bytes(out)
}

fn u64_at<const N: usize>(bytes: &[u8; N], byte_offset: usize) -> u64 {
    let mut out = [0u8; 8];
    out.copy_from_slice(&bytes[byte_offset..byte_offset + 8]);
    u64::from_le_bytes(out)
}
