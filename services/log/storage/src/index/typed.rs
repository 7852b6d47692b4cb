//! Provides [`Index`], the typed interface over the key-value store.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use meridian_types::{Lane, Offset, ProducerId, Seq, ShardId, StreamId, TenantId, Timestamp};
use parking_lot::Mutex;

use super::apply::{FrameApplier, FrameEffects};
use super::changes::LaneChanges;
use super::dead_bytes::{DeadBytes, DeadBytesByFile};
use super::keys::{
    self, BASE_FORMAT, COMPACTION_FORMAT_VERSION, FORMAT_KEY, Family, LATEST_INDEX_FORMAT, StoredFormat,
};
use super::row_cache::RowCache;
use super::rows::{
    IndexRow, LaneRow, LocationsRow, OffsetsRow, TimeRow, find_locations_row, read_row, read_rows,
};
use super::{
    AppliedMark, Direction, IndexError, KeyRange, KeyValueStore, KvBatch, KvError, LaneState, ProducerState,
    RowError, UsageRow,
};
use crate::{FrameHeader, FrameKind, FrameLocation};

/// Number of locks that serialise index updates. Each shard maps to one lock. There are more locks than threads that
/// apply frames, so shards rarely contend.
const LOCK_STRIPES: usize = 32;

/// Maximum number of frame rows read per scan.
const SCAN_BATCH_ROWS: usize = 16;

/// Stores frame locations, lanes, producers, cursors, usage and marks in a [`KeyValueStore`] store.
///
/// All methods are synchronous and may block on disk I/O.
pub struct Index {
    pub(super) kv: Arc<dyn KeyValueStore>,
    /// Striped locks that serialise the index updates of each shard, because an update first reads and validates the
    /// entries that it then writes.
    pub(super) apply_locks: [Mutex<RowCache>; LOCK_STRIPES],
    /// Dead bytes in each volume file.
    pub(super) dead_bytes: Mutex<DeadBytesByFile>,
    /// Each shard's last applied frame as of the last index flush. A crash never rolls the index back further.
    durable_marks: Mutex<BTreeMap<ShardId, AppliedMark>>,
    /// The stored format number, and a lock held while upgrading it.
    format_version: (AtomicU32, Mutex<()>),
    lane_changes: LaneChanges,
}

/// A frame of a lane, with its offsets and location.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct IndexedFrame {
    /// Offset of the frame's first event.
    pub base_offset: Offset,
    /// Number of events in the frame.
    pub events: u32,
    /// The frame's shard. `shard` and `seq` are used to check that the frame read from `location` is the expected one.
    pub shard: ShardId,
    pub seq: Seq,
    pub location: FrameLocation,
}

impl IndexedFrame {
    /// Returns the offset after the frame's last event.
    pub fn next_offset(&self) -> Offset {
        Offset(self.base_offset.0.saturating_add(u64::from(self.events)))
    }
}

/// The type of a row in the `cursors` family.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[repr(u8)]
pub enum CursorKind {
    /// A mirror's position.
    Mirror = 1,
    /// A consumer group's state.
    Group = keys::STATE_ROW_KIND,
    /// The point at which volume recovery starts ([`ReplayPoint`](crate::volume::ReplayPoint)).
    ReplayPoint = 3,
    /// The number of bytes in a volume file that are no longer needed.
    DeadBytes = keys::DEAD_BYTES_KIND,
    /// The time of the last retention check.
    Clock = 5,
}

impl Index {
    /// Opens the index on `kv`. Durably writes the format to a new store, and rejects a newer format without changing
    /// it.
    pub fn open(kv: Arc<dyn KeyValueStore>) -> Result<Self, IndexError> {
        match StoredFormat::parse(kv.get(Family::Default, FORMAT_KEY)?.as_deref()) {
            StoredFormat::Current => {}
            // Upgrade the stored format number now, before writing any row that the older release cannot read.
            StoredFormat::Older => write_format_version(&*kv, BASE_FORMAT)?,
            StoredFormat::Newer(found) => {
                return Err(IndexError::NewerFormat { found, supported: LATEST_INDEX_FORMAT });
            }
            StoredFormat::Invalid => {
                let (family, key) = (Family::Default, FORMAT_KEY.to_vec());
                return Err(IndexError::InvalidRow { family, key, error: RowError::Value("not a format") });
            }
            StoredFormat::Absent => {
                for &family in Family::ALL {
                    if !kv.scan(family, &KeyRange::all(), Direction::Forward, 1)?.is_empty() {
                        return Err(IndexError::NoFormat);
                    }
                }
                write_format_version(&*kv, BASE_FORMAT)?;
            }
        }
        let dead_bytes = Mutex::new(DeadBytes::read_all(&*kv)?);
        let stored_format = kv.get(Family::Default, FORMAT_KEY)?.and_then(|value| value.try_into().ok());
        let format_version =
            (AtomicU32::new(stored_format.map_or(BASE_FORMAT, u32::from_le_bytes)), Mutex::default());
        let (apply_locks, durable_marks, lane_changes) = Default::default();
        let index = Self { kv, apply_locks, dead_bytes, durable_marks, format_version, lane_changes };
        // Nothing has been written since opening, so each shard's stored applied position is already durable.
        *index.durable_marks.lock() = index.applied_marks()?.into_iter().collect();
        Ok(index)
    }

    /// Atomically adds consecutive frames of one shard to the index, and advances the shard's applied position. The
    /// frames must be committed and flushed.
    ///
    /// # Errors
    /// Rejects all frames if they do not directly follow the last applied frame, break the hash chain, or include a
    /// batch that does not start at its lane's end.
    pub fn apply(&self, shard: ShardId, frames: &[FrameEffects]) -> Result<(), IndexError> {
        if frames.is_empty() {
            return Ok(());
        }
        if frames.iter().any(|frame| frame.state_rows.is_some()) {
            self.upgrade_format(COMPACTION_FORMAT_VERSION)?;
        }
        if frames.iter().any(|frame| frame.transaction.is_some()) {
            self.upgrade_format(LATEST_INDEX_FORMAT)?;
        }
        let mut cache = self.apply_locks[lock_stripe_index(shard)].lock();
        let mut run = FrameApplier::new(&*self.kv, &mut cache, shard)?;
        for frame in frames {
            run.add_frame(frame)?;
        }
        let dead_bytes = run.write()?;
        let events = frames.iter().filter(|frame| frame.header.kind == FrameKind::Events);
        self.lane_changes.record_changed_lanes(shard, events.map(|frame| frame.header.lane()));
        let Some(last_frame) = frames.last().filter(|_| !dead_bytes.is_empty()) else { return Ok(()) };
        let mut batch = KvBatch::default();
        self.add_dead_bytes(dead_bytes, last_frame.header.hlc.time(), &mut batch);
        Ok(self.kv.write(batch)?)
    }

    /// Records the new locations of rewritten frames in one batch. Idempotent.
    ///
    /// # Errors
    /// Fails without changes if a frame is not applied, or its lane or offset differs from the applied frame.
    pub fn relocate_frames(
        &self,
        shard: ShardId,
        frames: &[(FrameHeader, FrameLocation)],
    ) -> Result<(), IndexError> {
        let _guard = self.apply_locks[lock_stripe_index(shard)].lock();
        let applied_seq = self.applied_mark(shard)?.map_or(Seq::ZERO, |mark| mark.seq);
        let mut locations_rows = BTreeMap::new();
        let mut offsets_rows = BTreeMap::new();
        for (header, location) in frames {
            let seq = header.seq;
            let not_applied_error = Err(IndexError::NotApplied { shard, seq });
            if header.shard_id() != shard || seq > applied_seq {
                return not_applied_error;
            }
            let existing = self.locations_row(shard, seq)?.filter(|(_, row)| row.checkpoint_end.is_none());
            let Some((row_start, row)) = existing else { return not_applied_error };
            let row = locations_rows.entry(row_start).or_insert(row);
            let Some(existing) =
                index_in_row(seq.0 - row_start.0).and_then(|index| row.locations.get_mut(index))
            else {
                return not_applied_error;
            };
            *existing = *location;
            let (lane, base) = (header.lane(), header.base_offset);
            // A trimmed frame is no longer in the offset index.
            let is_retained = |state: LaneState| header.next_offset() > state.start_offset;
            if header.kind == FrameKind::Events && self.lane(lane)?.is_none_or(is_retained) {
                let Some((row_start, row)) = self.find_offsets_row(lane, base)? else {
                    return not_applied_error;
                };
                let row = offsets_rows.entry((lane, row_start)).or_insert(row);
                let existing = frames_in_row(lane, row_start, row).position(|frame| {
                    (frame.base_offset, frame.shard, frame.seq, frame.events)
                        == (base, shard, seq, header.events)
                });
                let Some(existing) = existing.and_then(|index| row.frames.get_mut(index)) else {
                    return not_applied_error;
                };
                existing.location = *location;
            }
        }
        let mut batch = KvBatch::default();
        for (row_start, row) in locations_rows {
            batch.put(LocationsRow::COLUMN_FAMILY, keys::frame_location(shard, row_start), row.encode());
        }
        for ((lane, row_start), row) in offsets_rows {
            batch.put(OffsetsRow::COLUMN_FAMILY, keys::offset(lane, row_start), row.encode());
        }
        Ok(self.kv.write(batch)?)
    }

    /// The last applied frame of a shard.
    pub fn applied_mark(&self, shard: ShardId) -> Result<Option<AppliedMark>, IndexError> {
        read_row(&*self.kv, &keys::shard(shard))
    }

    /// Returns the shard's last applied frame as of the last index flush. After a crash, the index has at least this
    /// frame.
    pub fn durable_mark(&self, shard: ShardId) -> Option<AppliedMark> {
        self.durable_marks.lock().get(&shard).copied()
    }

    /// Returns the last applied frame of each shard, ordered by shard.
    pub fn applied_marks(&self) -> Result<Vec<(ShardId, AppliedMark)>, IndexError> {
        self.scan_rows(&KeyRange::all(), Direction::Forward, usize::MAX, keys::parse_shard)
    }

    pub fn location(&self, shard: ShardId, seq: Seq) -> Result<Option<FrameLocation>, IndexError> {
        let row = self.locations_row(shard, seq)?;
        Ok(row.and_then(|(first_seq, row)| row.locations.get(index_in_row(seq.0 - first_seq.0)?).copied()))
    }

    /// Returns the first and last seq of the run of deleted frames that contains `seq`, and the location of the
    /// checkpoint that replaced the run. Returns `None` if no checkpoint replaced the frame.
    pub fn dropped_range(
        &self,
        shard: ShardId,
        seq: Seq,
    ) -> Result<Option<(Seq, Seq, FrameLocation)>, IndexError> {
        let Some((first_seq, row)) = self.locations_row(shard, seq)? else { return Ok(None) };
        let run = row
            .checkpoint_end
            .zip(row.locations.first())
            .map(|(last_seq, location)| (first_seq, last_seq, *location));
        Ok(run.filter(|(_, last_seq, _)| seq <= *last_seq))
    }

    /// Returns up to `limit` frame locations from `from` onwards, in seq order. A range of deleted frames appears as
    /// one checkpoint at the range's first seq, which may precede `from`.
    pub fn locations(
        &self,
        shard: ShardId,
        from: Seq,
        limit: usize,
    ) -> Result<Vec<(Seq, FrameLocation)>, IndexError> {
        let mut next_seq = self.locations_row(shard, from)?.map_or(from, |(first_seq, _)| first_seq);
        let mut locations = Vec::new();
        while locations.len() < limit {
            let range = KeyRange::with_prefix_starting_at(
                &keys::shard(shard),
                &keys::frame_location(shard, next_seq),
            );
            let scan_limit = SCAN_BATCH_ROWS.min(limit);
            let rows = self.scan_rows::<LocationsRow, _>(
                &range,
                Direction::Forward,
                scan_limit,
                keys::parse_location_key,
            )?;
            let is_last_page = rows.len() < scan_limit;
            for ((_, first_seq), row) in rows {
                let last_seq = row.last_seq(first_seq);
                next_seq = last_seq.next();
                let is_checkpoint = row.checkpoint_end.is_some();
                let frames = (first_seq.0..).map(Seq).zip(row.locations);
                let frames = frames.filter(|(seq, _)| *seq >= from || is_checkpoint && last_seq >= from);
                locations.extend(frames.take(limit - locations.len()));
            }
            if is_last_page {
                break;
            }
        }
        Ok(locations)
    }

    /// Returns the lane's state, or `None` if none of its frames has been applied.
    pub fn lane(&self, lane: Lane) -> Result<Option<LaneState>, IndexError> {
        Ok(read_row::<LaneRow>(&*self.kv, &keys::lane(lane))?.map(|row| row.into_state(lane)))
    }

    /// The lanes of a stream, by (partition, origin).
    pub fn lanes_of(&self, stream: StreamId) -> Result<Vec<(Lane, LaneState)>, IndexError> {
        self.lanes_in(&KeyRange::prefix(&keys::stream(stream)))
    }

    /// All lanes, by (stream, partition, origin).
    pub fn all_lanes(&self) -> Result<Vec<(Lane, LaneState)>, IndexError> {
        self.lanes_in(&KeyRange::all())
    }

    /// Returns the tracker of recently changed lanes.
    pub fn lane_changes(&self) -> &LaneChanges {
        &self.lane_changes
    }

    /// Returns the frame that holds `offset`, or `None` if the offset is outside the lane's range.
    pub fn find_frame(&self, lane: Lane, offset: Offset) -> Result<Option<IndexedFrame>, IndexError> {
        let Some((first_offset, row)) = self.find_offsets_row(lane, offset)? else { return Ok(None) };
        let contains_offset =
            |frame: &IndexedFrame| (frame.base_offset..frame.next_offset()).contains(&offset);
        Ok(frames_in_row(lane, first_offset, &row).find(contains_offset))
    }

    /// Returns up to `limit` frames in order, starting with the one that holds `from`.
    pub fn read_lane(&self, lane: Lane, from: Offset, limit: usize) -> Result<Vec<IndexedFrame>, IndexError> {
        let mut next_offset =
            self.find_offsets_row(lane, from)?.map_or(from, |(first_offset, _)| first_offset);
        let mut frames: Vec<IndexedFrame> = Vec::new();
        while frames.len() < limit {
            let range =
                KeyRange::with_prefix_starting_at(&keys::lane(lane), &keys::offset(lane, next_offset));
            let scan_limit = SCAN_BATCH_ROWS.min(limit);
            let rows = self.scan_rows::<OffsetsRow, _>(
                &range,
                Direction::Forward,
                scan_limit,
                keys::parse_lane_and_number,
            )?;
            let is_last_page = rows.len() < scan_limit;
            for ((_, first_offset), row) in rows {
                for frame in frames_in_row(lane, Offset(first_offset), &row) {
                    next_offset = frame.next_offset();
                    if next_offset > from && frames.len() < limit {
                        frames.push(frame);
                    }
                }
            }
            if is_last_page {
                break;
            }
        }
        Ok(frames)
    }

    /// Returns the base offset of the first batch with an event at or after `time`, like Kafka's `offsetsForTimes`, but
    /// never below the lane's start. `None` if there is no such batch yet.
    pub fn offset_at_time(&self, lane: Lane, time: Timestamp) -> Result<Option<Offset>, IndexError> {
        let range = KeyRange::with_prefix_starting_at(&keys::lane(lane), &keys::time_key(lane, time));
        let rows =
            self.scan_rows::<TimeRow, _>(&range, Direction::Forward, 1, keys::parse_lane_and_number)?;
        let (Some((_, TimeRow(offset))), Some(state)) = (rows.first(), self.lane(lane)?) else {
            return Ok(None);
        };
        Ok(Some((*offset).max(state.start_offset)))
    }

    /// Returns the state of a producer in a lane.
    pub fn producer(&self, lane: Lane, id: ProducerId) -> Result<Option<ProducerState>, IndexError> {
        read_row(&*self.kv, &keys::producer(lane, id))
    }

    /// Returns up to `limit` producers of a lane in id order, starting at `from`.
    pub fn producers_of(
        &self,
        lane: Lane,
        from: ProducerId,
        limit: usize,
    ) -> Result<Vec<(ProducerId, ProducerState)>, IndexError> {
        let range = KeyRange::with_prefix_starting_at(&keys::lane(lane), &keys::producer(lane, from));
        self.scan_rows(&range, Direction::Forward, limit, |key| {
            Ok(ProducerId(keys::parse_lane_and_number(key)?.1.cast_signed()))
        })
    }

    /// Returns a tenant's usage of a stream on this node, summed over all shards.
    pub fn usage(&self, tenant: TenantId, stream: StreamId) -> Result<UsageRow, IndexError> {
        let range = KeyRange::prefix(&keys::usage_prefix(tenant, stream));
        let rows = self.scan_rows::<UsageRow, _>(&range, Direction::Forward, usize::MAX, |_| Ok(()))?;
        Ok(rows.iter().fold(UsageRow::default(), |sum, (_, usage)| UsageRow {
            events: sum.events.saturating_add(usage.events),
            payload_bytes: sum.payload_bytes.saturating_add(usage.payload_bytes),
        }))
    }

    /// Stores an opaque `position` under `kind` and `name`, such as the volume's replay point. The position becomes
    /// durable at the next flush.
    pub fn put_cursor(&self, kind: CursorKind, name: &[u8], position: &[u8]) -> Result<(), IndexError> {
        let mut batch = KvBatch::default();
        batch.put(Family::Cursors, keys::cursor(kind as u8, name), position);
        Ok(self.kv.write(batch)?)
    }

    /// Returns a stored cursor position.
    pub fn cursor(&self, kind: CursorKind, name: &[u8]) -> Result<Option<Vec<u8>>, IndexError> {
        Ok(self.kv.get(Family::Cursors, &keys::cursor(kind as u8, name))?)
    }

    /// Makes all applied rows durable atomically, and blocks until done.
    pub fn flush(&self) -> Result<(), IndexError> {
        // Read the applied positions before flushing, because frames that are applied during the flush may not become
        // durable.
        let applied_marks = self.applied_marks()?;
        self.kv.flush()?;
        let mut durable_marks = self.durable_marks.lock();
        for (shard, mark) in applied_marks {
            let durable_mark = durable_marks.entry(shard).or_insert(mark);
            if durable_mark.seq < mark.seq {
                *durable_mark = mark;
            }
        }
        Ok(())
    }

    /// Whether a batch of a transaction was ever applied.
    pub fn has_transactions(&self) -> bool {
        self.format_version.0.load(Ordering::Acquire) >= LATEST_INDEX_FORMAT
    }

    /// Raises the stored format to at least `format`. Releases that lack this format can then no longer open the index.
    pub(super) fn upgrade_format(&self, format: u32) -> Result<(), IndexError> {
        let (stored_format, format_lock) = &self.format_version;
        if stored_format.load(Ordering::Acquire) < format {
            let _guard = format_lock.lock();
            if stored_format.load(Ordering::Acquire) < format {
                write_format_version(&*self.kv, format)?;
                stored_format.store(format, Ordering::Release);
            }
        }
        Ok(())
    }

    fn lanes_in(&self, range: &KeyRange) -> Result<Vec<(Lane, LaneState)>, IndexError> {
        let rows = self.scan_rows::<LaneRow, _>(range, Direction::Forward, usize::MAX, keys::parse_lane)?;
        Ok(rows.into_iter().map(|(lane, row)| (lane, row.into_state(lane))).collect())
    }

    /// Returns the last row of frame locations that starts at or before `seq`, together with the seq at which the row
    /// starts.
    pub(super) fn locations_row(
        &self,
        shard: ShardId,
        seq: Seq,
    ) -> Result<Option<(Seq, LocationsRow)>, IndexError> {
        find_locations_row(&*self.kv, shard, seq)
    }

    /// Returns the lane's last `OffsetsRow` that starts at or before `offset`, together with the offset at which that
    /// row starts.
    pub(super) fn find_offsets_row(
        &self,
        lane: Lane,
        offset: Offset,
    ) -> Result<Option<(Offset, OffsetsRow)>, IndexError> {
        let range = KeyRange::prefix_through(&keys::lane(lane), &keys::offset(lane, offset));
        let floor_row = self.scan_rows(&range, Direction::Reverse, 1, keys::parse_lane_and_number)?.pop();
        Ok(floor_row.map(|((_, first), row)| (Offset(first), row)))
    }

    pub(super) fn scan_rows<R: IndexRow, K>(
        &self,
        range: &KeyRange,
        direction: Direction,
        limit: usize,
        parse: impl Fn(&[u8]) -> Result<K, RowError>,
    ) -> Result<Vec<(K, R)>, IndexError> {
        read_rows(&*self.kv, range, direction, limit, parse)
    }
}

/// Durably stores the format number.
fn write_format_version(kv: &dyn KeyValueStore, format: u32) -> Result<(), KvError> {
    let mut batch = KvBatch::default();
    batch.put(Family::Default, FORMAT_KEY, format.to_le_bytes());
    kv.write(batch)?;
    kv.flush()
}

/// Iterates over the frames of a row that starts at `first_offset`.
pub(super) fn frames_in_row(
    lane: Lane,
    first_offset: Offset,
    row: &OffsetsRow,
) -> impl Iterator<Item = IndexedFrame> {
    let shard = ShardId { origin: lane.origin, no: row.shard_no };
    row.frames.iter().scan(first_offset, move |next_offset, frame| {
        let indexed_frame = IndexedFrame {
            base_offset: *next_offset,
            events: frame.events,
            shard,
            seq: frame.seq,
            location: frame.location,
        };
        *next_offset = indexed_frame.next_offset();
        Some(indexed_frame)
    })
}

/// Returns a frame's index within a row, given the frame's seq minus the row's first seq.
fn index_in_row(distance: u64) -> Option<usize> {
    usize::try_from(distance).ok()
}

pub(super) fn lock_stripe_index(shard: ShardId) -> usize {
    (shard.origin.to_u32() as usize).wrapping_mul(31).wrapping_add(usize::from(shard.no.0)) % LOCK_STRIPES
}
