//! Defines [`Index`], the API for reading and updating a node's index. It wraps the raw key-value store in typed
//! methods.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use meridian_types::{Lane, Offset, ProducerId, Seq, ShardId, StreamId, TenantId, Timestamp};
use parking_lot::Mutex;

use super::apply::{FrameApplier, FrameIndexUpdate};
use super::barrier_counts::BarrierCounts;
use super::changes::LaneChanges;
use super::dead_bytes::{DeadBytes, DeadBytesByFile};
use super::deletion_log::DeletionLog;
use super::keys::{
    self, BASE_FORMAT_VERSION, FORMAT_VERSION_KEY, FORMAT_VERSION_WITH_COMPACTION,
    FORMAT_VERSION_WITH_LOG_COMPACTION, FORMAT_VERSION_WITH_TRANSACTIONS, Family, LATEST_FORMAT_VERSION,
    StoredFormatStatus,
};
use super::row_cache::RowCache;
use super::rows::{
    FrameLocationsRow, IndexRow, LaneFramesRow, LaneRow, TimeIndexRow, find_locations_row, read_row,
    read_rows,
};
use super::{
    IndexError, KeyRange, KeyValueStore, KvBatch, KvError, LaneState, LastAppliedFrame, ProducerState,
    RowError, ScanDirection, UsageRow,
};
use crate::frame::{COPIED_EXTENSION_BYTES, FRAME_HEADER_BYTES};
use crate::partition_barrier::BarrierRowKind;
use crate::{FrameHeader, FrameKind, FrameLocation};

/// Number of locks that serialise index updates. Each shard maps to one lock. There are more locks than threads that
/// apply frames, so shards rarely contend.
const LOCK_STRIPE_COUNT: usize = 32;

/// Maximum number of frame rows read per scan.
const ROWS_PER_SCAN: usize = 16;

/// Stores frame locations, lanes, producers, metadata rows, usage and each shard's last applied frame in a
/// [`KeyValueStore`].
///
/// All methods are synchronous and may block on disk I/O.
pub struct Index {
    pub(super) kv: Arc<dyn KeyValueStore>,
    /// Striped locks that serialise the index updates of each shard, because an update first reads and validates the
    /// entries that it then writes.
    pub(super) row_cache_stripes: [Mutex<RowCache>; LOCK_STRIPE_COUNT],
    /// Dead bytes in each volume file.
    pub(super) dead_bytes: Mutex<DeadBytesByFile>,
    /// Each shard's last applied frame as of the last index flush. A crash never rolls the index back further.
    pub(super) last_durable_frames: Mutex<BTreeMap<ShardId, LastAppliedFrame>>,
    /// Lets a flush detect that a shard's applied position has gone back meanwhile.
    pub(super) shard_reset_count: AtomicU32,
    /// The stored format number, and a lock held while upgrading it.
    format_version_and_upgrade_lock: (AtomicU32, Mutex<()>),
    lane_changes: LaneChanges,
    barrier_counts: BarrierCounts,
    pub(super) deletions: DeletionLog,
    pub(super) expiries: DeletionLog,
}

/// A frame of a lane, with its offsets and location.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct IndexedFrame {
    /// The end of the lane before this frame. The offsets from there to `base_offset` are a hole.
    pub previous_end: Offset,
    /// Offset of the frame's first event.
    pub base_offset: Offset,
    /// Number of events in the frame.
    pub event_count: u32,
    /// The frame's shard. `shard` and `seq` are used to check that the frame read from `location` is the expected one.
    pub shard: ShardId,
    pub seq: Seq,
    pub location: FrameLocation,
    /// Whether a stream's move has written the frame.
    pub is_copied: bool,
}

impl IndexedFrame {
    /// See [`FrameHeader::payload_bytes`].
    pub fn payload_bytes(&self) -> u32 {
        let header_bytes = FRAME_HEADER_BYTES + if self.is_copied { COPIED_EXTENSION_BYTES } else { 0 };
        self.location.len.saturating_sub(header_bytes as u32)
    }

    /// Returns the offset after the frame's last event.
    pub fn next_offset(&self) -> Offset {
        Offset(self.base_offset.0.saturating_add(u64::from(self.event_count)))
    }
}

/// The type of a row in the `cursors` family.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[repr(u8)]
pub enum MetadataRowKind {
    /// A mirror's position.
    MirrorPosition = 1,
    /// A consumer group's state.
    GroupState = keys::STATE_ROW_KEY_TAG,
    /// The point at which volume recovery starts ([`ReplayPoint`](crate::volume::ReplayPoint)).
    ReplayPoint = 3,
    /// The number of bytes in a volume file that are no longer needed.
    DeadBytes = keys::DEAD_BYTES_KEY_TAG,
    /// The time of the last retention check.
    RetentionClock = 5,
    /// The scrubber's progress, and the damaged volume files. Earlier releases ignore these rows.
    Scrub = 16,
    /// An hourly snapshot of the bytes written to each stream of a shard. Earlier releases ignore these rows.
    WrittenBytes = 17,
    /// How far log compaction has processed a lane on this node.
    LogCompactionProgress = 18,
}

impl Index {
    /// Opens the index on `kv`. Durably writes the format to a new store, and rejects a newer format without changing
    /// it.
    pub fn open(kv: Arc<dyn KeyValueStore>) -> Result<Self, IndexError> {
        match StoredFormatStatus::parse(kv.get(Family::Default, FORMAT_VERSION_KEY)?.as_deref()) {
            StoredFormatStatus::Current => {}
            // Upgrade the stored format number now, before writing any row that the older release cannot read.
            StoredFormatStatus::Older => write_format_version(&*kv, BASE_FORMAT_VERSION)?,
            StoredFormatStatus::Newer(found_version) => {
                return Err(IndexError::NewerFormat {
                    found_version,
                    supported_version: LATEST_FORMAT_VERSION,
                });
            }
            StoredFormatStatus::Invalid => {
                let (family, key) = (Family::Default, FORMAT_VERSION_KEY.to_vec());
                return Err(IndexError::InvalidRow {
                    family,
                    key,
                    error: RowError::InvalidValue("not a format"),
                });
            }
            StoredFormatStatus::Absent => {
                for &family in Family::ALL {
                    if !kv.scan(family, &KeyRange::all(), ScanDirection::Forward, 1)?.is_empty() {
                        return Err(IndexError::MissingFormatVersion);
                    }
                }
                write_format_version(&*kv, BASE_FORMAT_VERSION)?;
            }
        }
        let dead_bytes = Mutex::new(DeadBytes::read_all(&*kv)?);
        let stored_format =
            kv.get(Family::Default, FORMAT_VERSION_KEY)?.and_then(|value| value.try_into().ok());
        let format_version_and_upgrade_lock =
            (AtomicU32::new(stored_format.map_or(BASE_FORMAT_VERSION, u32::from_le_bytes)), Mutex::default());
        let (row_cache_stripes, last_durable_frames, lane_changes) = Default::default();
        let index = Self {
            kv,
            row_cache_stripes,
            dead_bytes,
            last_durable_frames,
            shard_reset_count: AtomicU32::new(0),
            format_version_and_upgrade_lock,
            lane_changes,
            barrier_counts: BarrierCounts::default(),
            deletions: DeletionLog::default(),
            expiries: DeletionLog::for_expiries(),
        };
        let last_frames = index.last_applied_frames()?;
        for (shard, _) in &last_frames {
            for row in index.state_rows(*shard, &[BarrierRowKind::Barrier as u8], None, usize::MAX)? {
                index.barrier_counts.record_key(&row.key);
            }
        }
        // Nothing has been written since opening, so each shard's stored applied position is already durable.
        *index.last_durable_frames.lock() = last_frames.into_iter().collect();
        Ok(index)
    }

    /// Returns the tracker of which streams have partition barriers.
    pub fn barrier_counts(&self) -> &BarrierCounts {
        &self.barrier_counts
    }

    /// Atomically adds consecutive frames of one shard to the index, and advances the shard's applied position. The
    /// frames must be committed and flushed.
    ///
    /// # Errors
    /// Rejects all frames if they do not directly follow the last applied frame, break the hash chain, or include a
    /// batch whose previous end is not its lane's end.
    pub fn apply(&self, shard: ShardId, frames: &[FrameIndexUpdate]) -> Result<(), IndexError> {
        if frames.is_empty() {
            return Ok(());
        }
        if frames.iter().any(|frame| frame.state_rows.is_some()) {
            self.upgrade_format(FORMAT_VERSION_WITH_COMPACTION)?;
        }
        if frames.iter().any(|frame| frame.transaction.is_some()) {
            self.upgrade_format(FORMAT_VERSION_WITH_TRANSACTIONS)?;
        }
        if frames.iter().any(|frame| frame.header.is_compacted() || frame.header.is_copied()) {
            self.upgrade_format(FORMAT_VERSION_WITH_LOG_COMPACTION)?;
        }
        let mut cache = self.row_cache_stripes[lock_stripe_index(shard)].lock();
        let mut run = FrameApplier::new(&*self.kv, &mut cache, shard)?;
        for frame in frames {
            let is_deleted = self
                .deletions
                .reconcile(&frame.header)
                .map_err(|error| IndexError::DeletionLog(error.to_string()))?;
            if is_deleted {
                self.upgrade_format(FORMAT_VERSION_WITH_COMPACTION)?;
            }
            if frame.header.is_gap() {
                self.lane_changes.record_loss(frame.header.stream);
            }
            run.add_frame(frame, is_deleted)?;
            if frame.header.is_compacted() {
                let (header, lane) = (&frame.header, frame.header.stored_lane());
                let removed_bytes = header.original().payload_len.saturating_sub(header.payload_len);
                self.lane_changes.record_compacted_bytes(lane, removed_bytes.into(), run.total_bytes(lane));
            }
        }
        run.state_rows.barrier_keys().for_each(|key| self.barrier_counts.record_key(key));
        let dead_bytes = run.write()?;
        let events = frames.iter().filter(|frame| frame.header.kind == FrameKind::Events);
        self.lane_changes.record_changed_lanes(shard, events.map(|frame| frame.header.stored_lane()));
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
        let _guard = self.row_cache_stripes[lock_stripe_index(shard)].lock();
        let applied_seq = self.last_applied_frame(shard)?.map_or(Seq::ZERO, |mark| mark.seq);
        let mut locations_rows = BTreeMap::new();
        let mut offsets_rows = BTreeMap::new();
        for (header, location) in frames {
            let seq = header.seq;
            let not_applied_error = Err(IndexError::FrameNotApplied { shard, seq });
            if header.shard_id() != shard || seq > applied_seq {
                return not_applied_error;
            }
            let existing =
                self.find_locations_row(shard, seq)?.filter(|(_, row)| row.checkpoint_last_seq.is_none());
            let Some((row_start, row)) = existing else { return not_applied_error };
            let row = locations_rows.entry(row_start).or_insert(row);
            let Some(existing) =
                frame_index_in_row(seq.0 - row_start.0).and_then(|index| row.locations.get_mut(index))
            else {
                return not_applied_error;
            };
            *existing = *location;
            let (lane, base) = (header.stored_lane(), header.base_offset);
            // A trimmed frame is no longer in the offset index.
            let is_retained = |state: LaneState| header.next_offset() > state.start_offset;
            if header.kind == FrameKind::Events
                && !header.is_gap()
                && self.lane_state(lane)?.is_none_or(is_retained)
            {
                let Some((row_start, row)) = self.find_lane_frames_row(lane, base)? else {
                    return not_applied_error;
                };
                let row = offsets_rows.entry((lane, row_start)).or_insert(row);
                let existing = frames_in_row(lane, row_start, row).position(|frame| {
                    (frame.base_offset, frame.shard, frame.seq, frame.event_count)
                        == (base, shard, seq, header.event_count)
                });
                let Some(existing) = existing.and_then(|index| row.frames.get_mut(index)) else {
                    return not_applied_error;
                };
                existing.location = *location;
            }
        }
        let mut batch = KvBatch::default();
        for (row_start, row) in locations_rows {
            batch.put(
                FrameLocationsRow::COLUMN_FAMILY,
                keys::frame_location_key(shard, row_start),
                row.encode(),
            );
        }
        for ((lane, row_start), row) in offsets_rows {
            batch.put(LaneFramesRow::COLUMN_FAMILY, keys::lane_offset_key(lane, row_start), row.encode());
        }
        Ok(self.kv.write(batch)?)
    }

    /// The last applied frame of a shard.
    pub fn last_applied_frame(&self, shard: ShardId) -> Result<Option<LastAppliedFrame>, IndexError> {
        read_row(&*self.kv, &keys::shard_key(shard))
    }

    /// Returns the shard's last applied frame as of the last index flush. After a crash, the index has at least this
    /// frame.
    pub fn last_durable_frame(&self, shard: ShardId) -> Option<LastAppliedFrame> {
        self.last_durable_frames.lock().get(&shard).copied()
    }

    /// Returns the last applied frame of each shard, ordered by shard.
    pub fn last_applied_frames(&self) -> Result<Vec<(ShardId, LastAppliedFrame)>, IndexError> {
        self.scan_rows(&KeyRange::all(), ScanDirection::Forward, usize::MAX, keys::parse_shard_key)
    }

    pub fn frame_location(&self, shard: ShardId, seq: Seq) -> Result<Option<FrameLocation>, IndexError> {
        let row = self.find_locations_row(shard, seq)?;
        Ok(row.and_then(|(first_seq, row)| {
            row.locations.get(frame_index_in_row(seq.0 - first_seq.0)?).copied()
        }))
    }

    /// Returns the first and last seq of the run of deleted frames that contains `seq`, and the location of the
    /// checkpoint that replaced the run. Returns `None` if no checkpoint replaced the frame.
    pub fn dropped_seq_range(
        &self,
        shard: ShardId,
        seq: Seq,
    ) -> Result<Option<(Seq, Seq, FrameLocation)>, IndexError> {
        let Some((first_seq, row)) = self.find_locations_row(shard, seq)? else { return Ok(None) };
        let run = row
            .checkpoint_last_seq
            .zip(row.locations.first())
            .map(|(last_seq, location)| (first_seq, last_seq, *location));
        Ok(run.filter(|(_, last_seq, _)| seq <= *last_seq))
    }

    /// Returns up to `limit` frame locations from `from` onwards, in seq order. A range of deleted frames appears as
    /// one checkpoint at the range's first seq, which may precede `from`.
    pub fn frame_locations(
        &self,
        shard: ShardId,
        from: Seq,
        limit: usize,
    ) -> Result<Vec<(Seq, FrameLocation)>, IndexError> {
        let mut next_seq = self.find_locations_row(shard, from)?.map_or(from, |(first_seq, _)| first_seq);
        let mut locations = Vec::new();
        while locations.len() < limit {
            let range = KeyRange::with_prefix_starting_at(
                &keys::shard_key(shard),
                &keys::frame_location_key(shard, next_seq),
            );
            let scan_limit = ROWS_PER_SCAN.min(limit);
            let rows = self.scan_rows::<FrameLocationsRow, _>(
                &range,
                ScanDirection::Forward,
                scan_limit,
                keys::parse_location_key,
            )?;
            let is_last_page = rows.len() < scan_limit;
            for ((_, first_seq), row) in rows {
                let last_seq = row.last_seq(first_seq);
                next_seq = last_seq.next();
                let is_checkpoint = row.checkpoint_last_seq.is_some();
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
    pub fn lane_state(&self, lane: Lane) -> Result<Option<LaneState>, IndexError> {
        Ok(read_row::<LaneRow>(&*self.kv, &keys::lane_key(lane))?.map(|row| row.into_state(lane)))
    }

    /// The lanes of a stream, by (partition, origin).
    pub fn lanes_of(&self, stream: StreamId) -> Result<Vec<(Lane, LaneState)>, IndexError> {
        self.lanes_in_key_range(&KeyRange::prefix(&keys::stream_key_prefix(stream)))
    }

    /// All lanes, by (stream, partition, origin).
    pub fn all_lanes(&self) -> Result<Vec<(Lane, LaneState)>, IndexError> {
        self.lanes_in_key_range(&KeyRange::all())
    }

    /// Like [`Self::all_lanes`], but in constant memory. The lanes are not all read at the same instant.
    pub fn iter_lanes(&self) -> impl Iterator<Item = Result<(Lane, LaneState), IndexError>> {
        // The first pages are small, so that every test with a few lanes crosses a page boundary.
        let (mut remaining, mut page_len) = (Some(KeyRange::all()), 1_usize);
        let pages = std::iter::from_fn(move || {
            page_len = (page_len * 4).min(4096);
            let page = self.scan_rows::<LaneRow, _>(
                &remaining.take()?,
                ScanDirection::Forward,
                page_len,
                keys::parse_lane_key,
            );
            let rows = match page {
                Ok(rows) => rows,
                Err(error) => return Some(vec![Err(error)]),
            };
            remaining = rows.get(page_len - 1).map(|(last, _)| {
                let mut start_key = keys::lane_key(*last).to_vec();
                start_key.push(0);
                KeyRange { start_key, end_key: None }
            });
            Some(rows.into_iter().map(|(lane, row)| Ok((lane, row.into_state(lane)))).collect())
        });
        pages.flatten()
    }

    /// Returns the tracker of recently changed lanes.
    pub fn lane_changes(&self) -> &LaneChanges {
        &self.lane_changes
    }

    /// Returns the frame that holds `offset`, or `None` if the offset is outside the lane's range.
    pub fn find_frame(&self, lane: Lane, offset: Offset) -> Result<Option<IndexedFrame>, IndexError> {
        let Some((first_offset, row)) = self.find_lane_frames_row(lane, offset)? else { return Ok(None) };
        let contains_offset =
            |frame: &IndexedFrame| (frame.base_offset..frame.next_offset()).contains(&offset);
        Ok(frames_in_row(lane, first_offset, &row).find(contains_offset))
    }

    /// Returns up to `limit` frames in order, starting with the first one that ends after `from`.
    pub fn read_lane(&self, lane: Lane, from: Offset, limit: usize) -> Result<Vec<IndexedFrame>, IndexError> {
        let mut next_offset =
            self.find_lane_frames_row(lane, from)?.map_or(from, |(first_offset, _)| first_offset);
        let mut frames: Vec<IndexedFrame> = Vec::new();
        while frames.len() < limit {
            let range = KeyRange::with_prefix_starting_at(
                &keys::lane_key(lane),
                &keys::lane_offset_key(lane, next_offset),
            );
            let scan_limit = ROWS_PER_SCAN.min(limit);
            let rows = self.scan_rows::<LaneFramesRow, _>(
                &range,
                ScanDirection::Forward,
                scan_limit,
                keys::parse_lane_and_number_key,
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
        let range =
            KeyRange::with_prefix_starting_at(&keys::lane_key(lane), &keys::time_index_key(lane, time));
        let rows = self.scan_rows::<TimeIndexRow, _>(
            &range,
            ScanDirection::Forward,
            1,
            keys::parse_lane_and_number_key,
        )?;
        let (Some((_, TimeIndexRow(offset))), Some(state)) = (rows.first(), self.lane_state(lane)?) else {
            return Ok(None);
        };
        Ok(Some((*offset).max(state.start_offset)))
    }

    /// Returns the state of a producer in a lane.
    pub fn producer_state(&self, lane: Lane, id: ProducerId) -> Result<Option<ProducerState>, IndexError> {
        read_row(&*self.kv, &keys::producer_key(lane, id))
    }

    /// Returns up to `limit` producers of a lane in id order, starting at `from`.
    pub fn producers_of(
        &self,
        lane: Lane,
        from: ProducerId,
        limit: usize,
    ) -> Result<Vec<(ProducerId, ProducerState)>, IndexError> {
        let range = KeyRange::with_prefix_starting_at(&keys::lane_key(lane), &keys::producer_key(lane, from));
        self.scan_rows(&range, ScanDirection::Forward, limit, |key| {
            Ok(ProducerId(keys::parse_lane_and_number_key(key)?.1.cast_signed()))
        })
    }

    /// Returns a tenant's usage of a stream on this node, summed over all shards.
    pub fn usage(&self, tenant: TenantId, stream: StreamId) -> Result<UsageRow, IndexError> {
        let range = KeyRange::prefix(&keys::usage_key_prefix(tenant, stream));
        let rows = self.scan_rows::<UsageRow, _>(&range, ScanDirection::Forward, usize::MAX, |_| Ok(()))?;
        Ok(rows.iter().fold(UsageRow::default(), |sum, (_, usage)| UsageRow {
            event_count: sum.event_count.saturating_add(usage.event_count),
            payload_bytes: sum.payload_bytes.saturating_add(usage.payload_bytes),
        }))
    }

    /// Stores an opaque `position` under `kind` and `name`, such as the volume's replay point. The position becomes
    /// durable at the next flush.
    pub fn put_metadata_row(
        &self,
        kind: MetadataRowKind,
        name: &[u8],
        position: &[u8],
    ) -> Result<(), IndexError> {
        let mut batch = KvBatch::default();
        batch.put(Family::Cursors, keys::metadata_row_key(kind as u8, name), position);
        Ok(self.kv.write(batch)?)
    }

    /// Returns the value that `put_metadata_row` stored under `kind` and `name`.
    pub fn metadata_row(&self, kind: MetadataRowKind, name: &[u8]) -> Result<Option<Vec<u8>>, IndexError> {
        Ok(self.kv.get(Family::Cursors, &keys::metadata_row_key(kind as u8, name))?)
    }

    /// Makes all applied rows durable atomically, and blocks until done.
    pub fn flush(&self) -> Result<(), IndexError> {
        let reset_count = self.shard_reset_count.load(Ordering::SeqCst);
        // Read the applied positions before flushing, because frames that are applied during the flush may not become
        // durable.
        let applied_marks = self.last_applied_frames()?;
        self.kv.flush()?;
        let mut durable_marks = self.last_durable_frames.lock();
        if reset_count != self.shard_reset_count.load(Ordering::SeqCst) {
            drop(durable_marks);
            return self.flush();
        }
        for (shard, mark) in applied_marks {
            let durable_mark = durable_marks.entry(shard).or_insert(mark);
            if durable_mark.seq < mark.seq {
                *durable_mark = mark;
            }
        }
        Ok(())
    }

    /// Whether a batch of a transaction may have been applied.
    pub fn has_transactions(&self) -> bool {
        self.format_version_and_upgrade_lock.0.load(Ordering::Acquire) >= FORMAT_VERSION_WITH_TRANSACTIONS
    }

    /// Raises the stored format to at least `format`. Releases that lack this format can then no longer open the index.
    pub(super) fn upgrade_format(&self, format: u32) -> Result<(), IndexError> {
        let (stored_format, format_lock) = &self.format_version_and_upgrade_lock;
        if stored_format.load(Ordering::Acquire) < format {
            let _guard = format_lock.lock();
            if stored_format.load(Ordering::Acquire) < format {
                write_format_version(&*self.kv, format)?;
                stored_format.store(format, Ordering::Release);
            }
        }
        Ok(())
    }

    fn lanes_in_key_range(&self, range: &KeyRange) -> Result<Vec<(Lane, LaneState)>, IndexError> {
        let rows =
            self.scan_rows::<LaneRow, _>(range, ScanDirection::Forward, usize::MAX, keys::parse_lane_key)?;
        Ok(rows.into_iter().map(|(lane, row)| (lane, row.into_state(lane))).collect())
    }

    /// Returns the last row of frame locations that starts at or before `seq`, together with the seq at which the row
    /// starts.
    pub(super) fn find_locations_row(
        &self,
        shard: ShardId,
        seq: Seq,
    ) -> Result<Option<(Seq, FrameLocationsRow)>, IndexError> {
        find_locations_row(&*self.kv, shard, seq)
    }

    /// Returns the lane's last `LaneFramesRow` that starts at or before `offset`, together with the offset at which that
    /// row starts.
    pub(super) fn find_lane_frames_row(
        &self,
        lane: Lane,
        offset: Offset,
    ) -> Result<Option<(Offset, LaneFramesRow)>, IndexError> {
        let range =
            KeyRange::with_prefix_ending_at(&keys::lane_key(lane), &keys::lane_offset_key(lane, offset));
        let floor_row =
            self.scan_rows(&range, ScanDirection::Reverse, 1, keys::parse_lane_and_number_key)?.pop();
        Ok(floor_row.map(|((_, first), row)| (Offset(first), row)))
    }

    pub(super) fn scan_rows<R: IndexRow, K>(
        &self,
        range: &KeyRange,
        direction: ScanDirection,
        limit: usize,
        parse: impl Fn(&[u8]) -> Result<K, RowError>,
    ) -> Result<Vec<(K, R)>, IndexError> {
        read_rows(&*self.kv, range, direction, limit, parse)
    }
}

/// Stores the format number, durably unless the disk is full. Batches persist in order, so even then no later row
/// reaches the disk without it.
fn write_format_version(kv: &dyn KeyValueStore, format: u32) -> Result<(), KvError> {
    let mut batch = KvBatch::default();
    batch.put(Family::Default, FORMAT_VERSION_KEY, format.to_le_bytes());
    kv.write(batch)?;
    match kv.flush() {
        Err(KvError::DiskFull { .. }) => Ok(()),
        result => result,
    }
}

/// Iterates over the frames of a row that starts at `first_offset`.
pub(super) fn frames_in_row(
    lane: Lane,
    first_offset: Offset,
    row: &LaneFramesRow,
) -> impl Iterator<Item = IndexedFrame> {
    let shard = ShardId { origin: lane.origin, no: row.shard_no };
    row.frames.iter().scan(Offset(first_offset.0.saturating_sub(row.hole_len)), move |next_offset, frame| {
        let indexed_frame = IndexedFrame {
            previous_end: *next_offset,
            base_offset: first_offset.max(*next_offset),
            event_count: frame.event_count,
            shard,
            seq: frame.seq,
            location: frame.location,
            is_copied: row.is_copied,
        };
        *next_offset = indexed_frame.next_offset();
        Some(indexed_frame)
    })
}

/// Returns a frame's index within a row, given the frame's seq minus the row's first seq.
fn frame_index_in_row(distance: u64) -> Option<usize> {
    usize::try_from(distance).ok()
}

pub(super) fn lock_stripe_index(shard: ShardId) -> usize {
    (shard.origin.to_u32() as usize).wrapping_mul(31).wrapping_add(usize::from(shard.no.0))
        % LOCK_STRIPE_COUNT
}
