//! Defines the index's row values and their codecs. [`keys`](super::keys) documents the layouts.

use meridian_types::{
    Hlc, Lane, LogEpoch, Offset, ProducerEpoch, Seq, ShardId, ShardNo, TenantId, Timestamp,
};

use super::keys::{self, Family};
use super::row_error::RowError;
use super::{IndexError, KeyRange, KeyValueStore, ScanDirection};
use crate::producer_state::{MAX_RECENT_BATCHES, ProducerState, RecentProducerBatch};
use crate::{ChainHash, FrameLocation};

/// Identifies the last frame of a shard that was applied to the index.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LastAppliedFrame {
    pub seq: Seq,
    pub log_epoch: LogEpoch,
    pub hlc: Hlc,
    /// The chain hash of the last applied frame, which the next frame must continue.
    pub chain_hash: ChainHash,
}

/// Offsets and totals of a lane's applied frames.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LaneState {
    pub shard: ShardId,
    pub tenant: TenantId,
    /// The first retained offset.
    pub start_offset: Offset,
    /// The offset after the last event.
    pub end_offset: Offset,
    /// The HLC timestamp of the lane's last batch.
    pub last_hlc: Hlc,
    /// The highest timestamp in the last batch.
    pub last_batch_max_timestamp: Timestamp,
    /// The highest timestamp in any batch.
    pub max_timestamp: Timestamp,
    /// Total payload bytes since offset 0.
    pub total_bytes: u64,
    /// Total events since offset 0.
    pub total_events: u64,
    /// The part of `total_bytes` that is no longer retained.
    pub dropped_bytes: u64,
    /// The number of compacted offsets before `end_offset` that no frame follows yet.
    pub trailing_hole_len: u64,
}

impl LaneState {
    /// Whether the lane retains no offsets, or only compacted ones.
    pub fn is_empty(&self) -> bool {
        self.start_offset.plus(self.trailing_hole_len) >= self.end_offset
    }

    /// Counts the change in the retained bytes when a frame is replaced by a compacted one, which can be slightly longer.
    pub(super) fn record_resized_frame(&mut self, old_len: u32, new_len: u32) {
        self.dropped_bytes =
            self.dropped_bytes.saturating_add_signed(i64::from(old_len) - i64::from(new_len));
    }
}

/// The amount of data that a tenant has stored in a stream.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct UsageRow {
    pub event_count: u64,
    /// Payload bytes.
    pub payload_bytes: u64,
}

/// Maximum number of frames in one index row of the `places` or `offsets` column family. Rows are kept small because a
/// lookup decodes the whole row.
pub(super) const MAX_FRAMES_PER_ROW: usize = 64;

/// A row of the `places` column family: the locations of consecutive frames of a shard.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct FrameLocationsRow {
    pub locations: Vec<FrameLocation>,
    /// If the row holds a checkpoint, the last seq that it covers.
    pub checkpoint_last_seq: Option<Seq>,
}

impl FrameLocationsRow {
    pub fn new(locations: &[FrameLocation]) -> Self {
        Self { locations: locations.to_vec(), checkpoint_last_seq: None }
    }

    /// Returns the last seq that the row covers, given the seq of its first frame.
    pub fn last_seq(&self, first_seq: Seq) -> Seq {
        self.checkpoint_last_seq.unwrap_or(Seq(first_seq.0 + self.locations.len() as u64 - 1))
    }
}

/// An `offsets` row: consecutive frames of a lane, with no hole between them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct LaneFramesRow {
    pub shard_no: ShardNo,
    /// The number of unused offsets before the first frame.
    pub hole_len: u64,
    /// Whether a stream's move has written the frames.
    pub is_copied: bool,
    pub frames: Vec<LaneFrameEntry>,
}

/// One frame in a [`LaneFramesRow`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct LaneFrameEntry {
    pub event_count: u32,
    pub seq: Seq,
    pub location: FrameLocation,
}

/// A row of the `times` column family: the base offset of the first batch to reach a timestamp.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct TimeIndexRow(pub Offset);

/// A lane's state as stored in the `lanes` column family. The origin is omitted, because it is in the key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct LaneRow {
    pub shard_no: ShardNo,
    pub tenant: TenantId,
    pub start_offset: Offset,
    pub end_offset: Offset,
    pub last_hlc: Hlc,
    pub last_batch_max_timestamp: Timestamp,
    pub max_timestamp: Timestamp,
    pub total_bytes: u64,
    pub total_events: u64,
    pub dropped_bytes: u64,
    pub trailing_hole_len: u64,
}

impl LaneRow {
    pub fn from_state(lane: Lane, state: &LaneState) -> Self {
        debug_assert_eq!(lane.origin, state.shard.origin, "a lane lives in a shard of its origin");
        let LaneState {
            tenant,
            start_offset,
            end_offset,
            last_hlc,
            last_batch_max_timestamp,
            max_timestamp,
            ..
        } = *state;
        let LaneState { shard, total_bytes, total_events, dropped_bytes, trailing_hole_len, .. } = *state;
        Self {
            shard_no: shard.no,
            tenant,
            start_offset,
            end_offset,
            last_hlc,
            last_batch_max_timestamp,
            max_timestamp,
            total_bytes,
            total_events,
            dropped_bytes,
            trailing_hole_len,
        }
    }

    pub fn into_state(self, lane: Lane) -> LaneState {
        let Self {
            shard_no,
            tenant,
            start_offset,
            end_offset,
            last_hlc,
            last_batch_max_timestamp,
            max_timestamp,
            ..
        } = self;
        let Self { total_bytes, total_events, dropped_bytes, trailing_hole_len, .. } = self;
        let shard = ShardId { origin: lane.origin, no: shard_no };
        LaneState {
            shard,
            tenant,
            start_offset,
            end_offset,
            last_hlc,
            last_batch_max_timestamp,
            max_timestamp,
            total_bytes,
            total_events,
            dropped_bytes,
            trailing_hole_len,
        }
    }
}

/// A value in a column family, encoded as a version byte followed by its fields.
pub(super) trait IndexRow: Sized {
    /// The column family that stores this row type.
    const COLUMN_FAMILY: Family;
    /// The row version that this build writes.
    const VERSION: u8 = 1;

    fn encode_fields(&self, out: &mut Vec<u8>);
    fn decode_fields(fields: &mut FieldReader<'_>) -> Result<Self, RowError>;
    /// Decodes the fields of a version other than `VERSION`.
    fn decode_other_version(version: u8, _: &mut FieldReader<'_>) -> Result<Self, RowError> {
        Err(RowError::UnsupportedVersion(version))
    }

    /// Encodes the version byte and the fields.
    fn encode(&self) -> Vec<u8> {
        let mut out = Vec::with_capacity(72);
        out.push(Self::VERSION);
        self.encode_fields(&mut out);
        out
    }

    /// The inverse of [`encode`](Self::encode).
    fn decode(value: &[u8]) -> Result<Self, RowError> {
        let (&version, rest) = value.split_first().ok_or(RowError::ValueTooShort)?;
        let mut fields = FieldReader(rest);
        let row = if version == Self::VERSION {
            Self::decode_fields(&mut fields)?
        } else {
            Self::decode_other_version(version, &mut fields)?
        };
        if fields.0.is_empty() { Ok(row) } else { Err(RowError::ValueTooLong) }
    }
}

/// Reads and decodes the row at `key`.
pub(super) fn read_row<R: IndexRow>(kv: &dyn KeyValueStore, key: &[u8]) -> Result<Option<R>, IndexError> {
    let Some(value) = kv.get(R::COLUMN_FAMILY, key)? else { return Ok(None) };
    let row = R::decode(&value);
    row.map(Some).map_err(|error| IndexError::InvalidRow {
        family: R::COLUMN_FAMILY,
        key: key.to_vec(),
        error,
    })
}

/// Scans a range, decoding each value and parsing each key with `parse_key`.
pub(super) fn read_rows<R: IndexRow, K>(
    kv: &dyn KeyValueStore,
    range: &KeyRange,
    direction: ScanDirection,
    limit: usize,
    parse_key: impl Fn(&[u8]) -> Result<K, RowError>,
) -> Result<Vec<(K, R)>, IndexError> {
    let key_value_pairs = kv.scan(R::COLUMN_FAMILY, range, direction, limit)?;
    let decode_row = |(key, value): (Vec<u8>, Vec<u8>)| match (parse_key(&key), R::decode(&value)) {
        (Ok(parsed), Ok(row)) => Ok((parsed, row)),
        (Err(error), _) | (_, Err(error)) => {
            Err(IndexError::InvalidRow { family: R::COLUMN_FAMILY, key, error })
        }
    };
    key_value_pairs.into_iter().map(decode_row).collect()
}

/// Returns the last location row that starts at or before `seq`, with its first seq.
pub(super) fn find_locations_row(
    kv: &dyn KeyValueStore,
    shard: ShardId,
    seq: Seq,
) -> Result<Option<(Seq, FrameLocationsRow)>, IndexError> {
    let range =
        KeyRange::with_prefix_ending_at(&keys::shard_key(shard), &keys::frame_location_key(shard, seq));
    let floor_row = read_rows(kv, &range, ScanDirection::Reverse, 1, keys::parse_location_key)?.pop();
    Ok(floor_row.map(|((_, first), row)| (first, row)))
}

/// A cursor over the undecoded bytes of a value.
pub(super) struct FieldReader<'a>(&'a [u8]);

impl FieldReader<'_> {
    fn read_array<const N: usize>(&mut self) -> Result<[u8; N], RowError> {
        let (head, rest) = self.0.split_first_chunk::<N>().ok_or(RowError::ValueTooShort)?;
        self.0 = rest;
        Ok(*head)
    }

    pub fn read_u8(&mut self) -> Result<u8, RowError> {
        Ok(self.read_array::<1>()?[0])
    }

    fn read_u16(&mut self) -> Result<u16, RowError> {
        self.read_array().map(u16::from_le_bytes)
    }

    pub fn read_u32(&mut self) -> Result<u32, RowError> {
        self.read_array().map(u32::from_le_bytes)
    }

    pub fn read_u64(&mut self) -> Result<u64, RowError> {
        self.read_array().map(u64::from_le_bytes)
    }

    pub fn read_i16(&mut self) -> Result<i16, RowError> {
        self.read_array().map(i16::from_le_bytes)
    }

    pub fn read_i32(&mut self) -> Result<i32, RowError> {
        self.read_array().map(i32::from_le_bytes)
    }
}

fn encode_location(location: &FrameLocation, out: &mut Vec<u8>) {
    out.extend_from_slice(&location.file_number.to_le_bytes());
    out.extend_from_slice(&location.byte_offset.to_le_bytes());
    out.extend_from_slice(&location.len.to_le_bytes());
}

fn decode_location(fields: &mut FieldReader<'_>) -> Result<FrameLocation, RowError> {
    Ok(FrameLocation {
        file_number: fields.read_u64()?,
        byte_offset: fields.read_u64()?,
        len: fields.read_u32()?,
    })
}

fn encode_frame_count(count: usize, out: &mut Vec<u8>) {
    debug_assert!((1..=MAX_FRAMES_PER_ROW).contains(&count), "a row has frames, and not too many");
    out.extend_from_slice(&(count as u16).to_le_bytes());
}

fn decode_frame_count(fields: &mut FieldReader<'_>) -> Result<usize, RowError> {
    match usize::from(fields.read_u16()?) {
        0 => Err(RowError::InvalidValue("a row of no frames")),
        count if count > MAX_FRAMES_PER_ROW => {
            Err(RowError::InvalidValue("the frame count exceeds the maximum for one index row"))
        }
        count => Ok(count),
    }
}

fn decode_event_count(fields: &mut FieldReader<'_>) -> Result<u32, RowError> {
    match fields.read_u32()? {
        0 => Err(RowError::InvalidValue("a frame of no events")),
        events => Ok(events),
    }
}

impl IndexRow for FrameLocationsRow {
    const COLUMN_FAMILY: Family = Family::Places;
    const VERSION: u8 = 2;

    fn encode_fields(&self, out: &mut Vec<u8>) {
        encode_frame_count(self.locations.len(), out);
        self.locations.iter().for_each(|location| encode_location(location, out));
    }

    fn decode_fields(fields: &mut FieldReader<'_>) -> Result<Self, RowError> {
        let batch_count = decode_frame_count(fields)?;
        let locations = (0..batch_count).map(|_| decode_location(fields)).collect::<Result<_, _>>()?;
        Ok(Self { locations, checkpoint_last_seq: None })
    }

    fn decode_other_version(version: u8, fields: &mut FieldReader<'_>) -> Result<Self, RowError> {
        match version {
            1 => Ok(Self { locations: vec![decode_location(fields)?], checkpoint_last_seq: None }),
            3 => Ok(Self {
                checkpoint_last_seq: Some(Seq(fields.read_u64()?)),
                locations: vec![decode_location(fields)?],
            }),
            _ => Err(RowError::UnsupportedVersion(version)),
        }
    }

    fn encode(&self) -> Vec<u8> {
        let mut out = vec![if self.checkpoint_last_seq.is_some() { 3 } else { Self::VERSION }];
        match (self.checkpoint_last_seq, self.locations.first()) {
            (Some(checkpoint_end), Some(location)) => {
                out.extend_from_slice(&checkpoint_end.0.to_le_bytes());
                encode_location(location, &mut out);
            }
            _ => self.encode_fields(&mut out),
        }
        out
    }
}

impl IndexRow for LaneFramesRow {
    const COLUMN_FAMILY: Family = Family::Offsets;
    const VERSION: u8 = 2;

    fn encode_fields(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.shard_no.0.to_le_bytes());
        encode_frame_count(self.frames.len(), out);
        for frame in &self.frames {
            out.extend_from_slice(&frame.event_count.to_le_bytes());
            out.extend_from_slice(&frame.seq.0.to_le_bytes());
            encode_location(&frame.location, out);
        }
        if self.hole_len > 0 || self.is_copied {
            out.extend_from_slice(&self.hole_len.to_le_bytes());
        }
        if self.is_copied {
            out.extend_from_slice(&1_u16.to_le_bytes());
        }
    }

    fn decode_fields(fields: &mut FieldReader<'_>) -> Result<Self, RowError> {
        let shard_no = ShardNo(fields.read_u16()?);
        let batch_count = decode_frame_count(fields)?;
        let frame = |_| {
            let event_count = decode_event_count(fields)?;
            Ok(LaneFrameEntry {
                event_count,
                seq: Seq(fields.read_u64()?),
                location: decode_location(fields)?,
            })
        };
        let frames = (0..batch_count).map(frame).collect::<Result<_, RowError>>()?;
        let is_copied = fields.0.len() == 10;
        let hole_len = if is_copied || fields.0.len() == 8 { fields.read_u64()? } else { 0 };
        if is_copied && fields.read_u16()? != 1 {
            return Err(RowError::InvalidValue("unknown frame flags"));
        }
        Ok(Self { shard_no, hole_len, is_copied, frames })
    }

    fn decode_other_version(version: u8, fields: &mut FieldReader<'_>) -> Result<Self, RowError> {
        if version != 1 {
            return Err(RowError::UnsupportedVersion(version));
        }
        let (event_count, shard_no) = (decode_event_count(fields)?, ShardNo(fields.read_u16()?));
        Ok(Self {
            shard_no,
            hole_len: 0,
            is_copied: false,
            frames: vec![LaneFrameEntry {
                event_count,
                seq: Seq(fields.read_u64()?),
                location: decode_location(fields)?,
            }],
        })
    }
}

impl IndexRow for TimeIndexRow {
    const COLUMN_FAMILY: Family = Family::Times;

    fn encode_fields(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.0.0.to_le_bytes());
    }

    fn decode_fields(fields: &mut FieldReader<'_>) -> Result<Self, RowError> {
        fields.read_u64().map(Offset).map(Self)
    }
}

impl IndexRow for LaneRow {
    const COLUMN_FAMILY: Family = Family::Lanes;

    fn encode_fields(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.shard_no.0.to_le_bytes());
        out.extend_from_slice(&self.tenant.0.to_le_bytes());
        for number in [
            self.start_offset.0,
            self.end_offset.0,
            self.last_hlc.0,
            self.last_batch_max_timestamp.0,
            self.max_timestamp.0,
            self.total_bytes,
            self.total_events,
        ]
        .into_iter()
        .chain((self.dropped_bytes > 0 || self.trailing_hole_len > 0).then_some(self.dropped_bytes))
        .chain((self.trailing_hole_len > 0).then_some(self.trailing_hole_len))
        {
            out.extend_from_slice(&number.to_le_bytes());
        }
    }

    fn decode_fields(fields: &mut FieldReader<'_>) -> Result<Self, RowError> {
        let row = Self {
            shard_no: ShardNo(fields.read_u16()?),
            tenant: TenantId(fields.read_u32()?),
            start_offset: Offset(fields.read_u64()?),
            end_offset: Offset(fields.read_u64()?),
            last_hlc: Hlc(fields.read_u64()?),
            last_batch_max_timestamp: Timestamp(fields.read_u64()?),
            max_timestamp: Timestamp(fields.read_u64()?),
            total_bytes: fields.read_u64()?,
            total_events: fields.read_u64()?,
            // Trailing fields are omitted if they are zero.
            dropped_bytes: if matches!(fields.0.len(), 8 | 16) { fields.read_u64()? } else { 0 },
            trailing_hole_len: if fields.0.len() == 8 { fields.read_u64()? } else { 0 },
        };
        if row.start_offset > row.end_offset {
            return Err(RowError::InvalidValue("the lane's end offset is lower than its start offset"));
        }
        Ok(row)
    }
}

impl IndexRow for ProducerState {
    const COLUMN_FAMILY: Family = Family::Producers;

    fn encode_fields(&self, out: &mut Vec<u8>) {
        debug_assert!(self.batches.len() <= MAX_RECENT_BATCHES, "old batches are dropped before");
        out.extend_from_slice(&self.epoch.0.to_le_bytes());
        out.push(self.batches.len() as u8);
        for batch in &self.batches {
            out.extend_from_slice(&batch.first_sequence.to_le_bytes());
            out.extend_from_slice(&batch.last_sequence.to_le_bytes());
            out.extend_from_slice(&batch.base_offset.0.to_le_bytes());
            out.extend_from_slice(&batch.seq.0.to_le_bytes());
            out.extend_from_slice(&batch.hlc.0.to_le_bytes());
        }
    }

    fn decode_fields(fields: &mut FieldReader<'_>) -> Result<Self, RowError> {
        let epoch = ProducerEpoch(fields.read_i16()?);
        let batch_count = usize::from(fields.read_u8()?);
        if batch_count > MAX_RECENT_BATCHES {
            return Err(RowError::InvalidValue("the producer's count of recent batches exceeds the maximum"));
        }
        let batches = (0..batch_count)
            .map(|_| {
                Ok(RecentProducerBatch {
                    first_sequence: fields.read_i32()?,
                    last_sequence: fields.read_i32()?,
                    base_offset: Offset(fields.read_u64()?),
                    seq: Seq(fields.read_u64()?),
                    hlc: Hlc(fields.read_u64()?),
                })
            })
            .collect::<Result<_, RowError>>()?;
        Ok(Self { epoch, batches })
    }
}

impl IndexRow for UsageRow {
    const COLUMN_FAMILY: Family = Family::Usage;

    fn encode_fields(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.event_count.to_le_bytes());
        out.extend_from_slice(&self.payload_bytes.to_le_bytes());
    }

    fn decode_fields(fields: &mut FieldReader<'_>) -> Result<Self, RowError> {
        Ok(Self { event_count: fields.read_u64()?, payload_bytes: fields.read_u64()? })
    }
}

impl IndexRow for LastAppliedFrame {
    const COLUMN_FAMILY: Family = Family::Marks;

    fn encode_fields(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.seq.0.to_le_bytes());
        out.extend_from_slice(&self.log_epoch.0.to_le_bytes());
        out.extend_from_slice(&self.hlc.0.to_le_bytes());
        out.extend_from_slice(&self.chain_hash.0);
    }

    fn decode_fields(fields: &mut FieldReader<'_>) -> Result<Self, RowError> {
        Ok(Self {
            seq: Seq(fields.read_u64()?),
            log_epoch: LogEpoch(fields.read_u32()?),
            hlc: Hlc(fields.read_u64()?),
            chain_hash: ChainHash(fields.read_array()?),
        })
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const LOCATION: FrameLocation = FrameLocation { file_number: 0x11, byte_offset: 0x22, len: 0x33 };

    const FRAME: LaneFrameEntry = LaneFrameEntry { event_count: 0x44, seq: Seq(0x77), location: LOCATION };

    fn producer(batches: usize) -> ProducerState {
        let batch = RecentProducerBatch {
            first_sequence: 1,
            last_sequence: -2,
            base_offset: Offset(3),
            seq: Seq(4),
            hlc: Hlc(5),
        };
        ProducerState { epoch: ProducerEpoch(0x0102), batches: vec![batch; batches] }
    }

    fn lane() -> LaneRow {
        LaneRow {
            shard_no: ShardNo(0x0102),
            tenant: TenantId(3),
            start_offset: Offset(4),
            end_offset: Offset(5),
            last_hlc: Hlc(6),
            last_batch_max_timestamp: Timestamp(7),
            max_timestamp: Timestamp(8),
            total_bytes: 9,
            total_events: 10,
            dropped_bytes: 0,
            trailing_hole_len: 0,
        }
    }

    fn sample_applied_mark() -> LastAppliedFrame {
        LastAppliedFrame {
            seq: Seq(1),
            log_epoch: LogEpoch(2),
            hlc: Hlc(3),
            chain_hash: ChainHash([0xcc; 16]),
        }
    }

    /// Asserts that `row` round-trips through `hex`, and that shorter or longer input is rejected.
    fn assert_golden<R: IndexRow + PartialEq + std::fmt::Debug>(row: R, hex: &str) {
        let encoded_row = row.encode();
        assert_eq!(
            encoded_row.iter().map(|parse_hex_byte| format!("{parse_hex_byte:02x}")).collect::<String>(),
            hex.replace(' ', "")
        );
        assert_eq!(R::decode(&encoded_row).as_ref(), Ok(&row));
        for len in 0..encoded_row.len() {
            assert_eq!(
                R::decode(&encoded_row[..len]),
                Err(RowError::ValueTooShort),
                "{len} bytes of {row:?}"
            );
        }
        let mut corrupted_value = encoded_row.clone();
        corrupted_value.push(0);
        assert_eq!(R::decode(&corrupted_value), Err(RowError::ValueTooLong));
        corrupted_value[0] = 9;
        assert_eq!(R::decode(&corrupted_value), Err(RowError::UnsupportedVersion(9)));
    }

    /// Pins the on-disk value encoding. Changing a value requires a new version and a reader for the old one.
    #[test]
    fn value_encoding_is_stable() {
        let location_hex = "1100000000000000 2200000000000000 33000000";
        assert_golden(FrameLocationsRow::new(&[LOCATION]), &format!("02 0100 {location_hex}"));
        assert_golden(
            FrameLocationsRow::new(&[LOCATION; MAX_FRAMES_PER_ROW]),
            &format!("02 4000 {}", location_hex.repeat(MAX_FRAMES_PER_ROW)),
        );
        assert_golden(
            LaneFramesRow {
                shard_no: ShardNo(0x5566),
                hole_len: 0,
                is_copied: false,
                frames: vec![FRAME, FRAME],
            },
            &format!("02 6655 0200 {}", format!("44000000 7700000000000000 {location_hex}").repeat(2)),
        );
        let copied =
            LaneFramesRow { shard_no: ShardNo(0x5566), hole_len: 0, is_copied: true, frames: vec![FRAME] };
        assert!(copied.encode().ends_with(&[0x33, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 1, 0]));
        assert_eq!(LaneFramesRow::decode(&copied.encode()), Ok(copied));
        assert_golden(TimeIndexRow(Offset(0x88)), "01 8800000000000000");
        assert_golden(
            lane(),
            "01 0201 03000000 0400000000000000 0500000000000000 0600000000000000 0700000000000000 \
             0800000000000000 0900000000000000 0a00000000000000",
        );
        assert_golden(
            producer(1),
            "01 0201 01 01000000 feffffff 0300000000000000 0400000000000000 0500000000000000",
        );
        assert_golden(
            producer(MAX_RECENT_BATCHES),
            &format!(
                "01 0201 05 {}",
                "01000000 feffffff 0300000000000000 0400000000000000 0500000000000000".repeat(5)
            ),
        );
        assert_golden(UsageRow { event_count: 1, payload_bytes: 2 }, "01 0100000000000000 0200000000000000");
        assert_golden(
            sample_applied_mark(),
            "01 0100000000000000 02000000 0300000000000000 cccccccccccccccccccccccccccccccc",
        );
    }

    fn from_hex(hex: &str) -> Vec<u8> {
        let digits: Vec<u8> = hex.bytes().filter(u8::is_ascii_hexdigit).collect();
        let parse_hex_byte =
            |pair: &[u8]| u8::from_str_radix(std::str::from_utf8(pair).unwrap(), 16).unwrap();
        digits.chunks(2).map(parse_hex_byte).collect()
    }

    #[test]
    fn decodes_format_1_rows() {
        let location = from_hex("01 1100000000000000 2200000000000000 33000000");
        assert_eq!(FrameLocationsRow::decode(&location), Ok(FrameLocationsRow::new(&[LOCATION])));
        let offset = from_hex("01 44000000 6655 7700000000000000 1100000000000000 2200000000000000 33000000");
        let frames = vec![FRAME];
        assert_eq!(
            LaneFramesRow::decode(&offset),
            Ok(LaneFramesRow { shard_no: ShardNo(0x5566), hole_len: 0, is_copied: false, frames })
        );
        for (value, is_offsets_row) in [(&location, false), (&offset, true)] {
            for len in 0..value.len() {
                assert_eq!(
                    FrameLocationsRow::decode(&value[..len]).is_ok(),
                    is_offsets_row && len == location.len()
                );
                assert!(LaneFramesRow::decode(&value[..len]).is_err());
            }
        }
    }

    #[test]
    fn rejects_invalid_values() {
        let empty_frame = LaneFrameEntry { event_count: 0, ..FRAME };
        let row_with_empty_frame = LaneFramesRow {
            shard_no: ShardNo(0),
            hole_len: 0,
            is_copied: false,
            frames: vec![FRAME, empty_frame],
        };
        assert!(matches!(
            LaneFramesRow::decode(&row_with_empty_frame.encode()),
            Err(RowError::InvalidValue(_))
        ));
        for count in [0, MAX_FRAMES_PER_ROW as u16 + 1] {
            let mut row = FrameLocationsRow::new(&[LOCATION]).encode();
            row[1..3].copy_from_slice(&count.to_le_bytes());
            assert!(matches!(FrameLocationsRow::decode(&row), Err(RowError::InvalidValue(_))));
        }
        let lane_ending_before_start = LaneRow { end_offset: Offset(3), ..lane() };
        assert!(matches!(
            LaneRow::decode(&lane_ending_before_start.encode()),
            Err(RowError::InvalidValue(_))
        ));
        let mut too_many_batches = producer(MAX_RECENT_BATCHES).encode();
        too_many_batches[3] += 1;
        assert!(matches!(ProducerState::decode(&too_many_batches), Err(RowError::InvalidValue(_))));
    }

    proptest! {
        /// Disk bytes are untrusted: decoding must terminate, and accepted input must re-encode identically.
        #[test]
        fn arbitrary_bytes_fail_or_round_trip(value in prop::collection::vec(any::<u8>(), 0..200)) {
            fn round_trips<R: IndexRow>(value: &[u8]) -> bool {
                // An older version is re-encoded as the current one.
                let is_older_version = value.first().is_some_and(|version| *version < R::VERSION);
                R::decode(value).map_or(true, |row| row.encode() == value || is_older_version)
            }
            prop_assert!(round_trips::<FrameLocationsRow>(&value) && round_trips::<LaneFramesRow>(&value) && round_trips::<TimeIndexRow>(&value));
            prop_assert!(round_trips::<LaneRow>(&value) && round_trips::<ProducerState>(&value) && round_trips::<UsageRow>(&value));
            prop_assert!(round_trips::<LastAppliedFrame>(&value));
        }
    }
}
