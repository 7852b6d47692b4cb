//! Provides [`Index`], the typed interface over the key-value store.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use meridian_types::{Lane, Offset, ProducerId, Seq, ShardId, StreamId, TenantId, Timestamp};
use parking_lot::Mutex;

use super::apply::{FrameEffects, Run};
use super::changes::LaneChanges;
use super::dead_files::{DeadBytes, DeadFiles};
use super::keys::{self, DROPPING_FORMAT, FORMAT, FORMAT_KEY, Family, StoredFormat, WHOLE_FORMAT};
use super::row_cache::RowCache;
use super::rows::{LaneRow, OffsetsRow, PlacesRow, Row, TimeRow, places_row, read_row, read_rows};
use super::{
    AppliedMark, Batch, Direction, IndexError, KeyRange, KeyValue, KvError, LaneState, ProducerState,
    RowError, Usage,
};
use crate::{FrameHeader, FrameKind, Place};

/// Number of apply locks. Exceeds the number of applying threads, so shards rarely contend.
const STRIPES: usize = 32;

/// Maximum number of frame rows read per scan.
const ROWS: usize = 16;

/// Stores frame locations, lanes, producers, cursors, usage and marks in a [`KeyValue`] store.
///
/// All methods are synchronous and may block on disk I/O.
pub struct Index {
    pub(super) kv: Arc<dyn KeyValue>,
    /// Serialises the runs of a shard, because a run validates against the rows that it then writes.
    pub(super) applying: [Mutex<RowCache>; STRIPES],
    /// Dead bytes in each volume file.
    pub(super) dead: Mutex<DeadFiles>,
    /// Marks known to be durable; a crash never rolls back further.
    checkpointed: Mutex<BTreeMap<ShardId, AppliedMark>>,
    /// The stored format number, and a lock held while upgrading it.
    format: (AtomicU32, Mutex<()>),
    changes: LaneChanges,
}

/// A frame of a lane, with its offsets and location.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Located {
    /// Offset of the frame's first event.
    pub base_offset: Offset,
    /// Number of events in the frame.
    pub events: u32,
    /// With `seq`, identifies the frame that a read of the location must return.
    pub shard: ShardId,
    pub seq: Seq,
    pub place: Place,
}

impl Located {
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
    Group = keys::KEPT_ROWS,
    /// The point at which volume recovery starts ([`ReplayPoint`](crate::volume::ReplayPoint)).
    ReplayPoint = 3,
    /// The dead-byte count of a volume file.
    Dead = keys::DEAD_FILES,
    /// The time of the last retention check.
    Clock = 5,
}

impl Index {
    /// Opens the index on `kv`. Durably writes the format to a new store, and rejects a newer format without changing
    /// it.
    pub fn open(kv: Arc<dyn KeyValue>) -> Result<Self, IndexError> {
        match StoredFormat::of(kv.get(Family::Default, FORMAT_KEY)?.as_deref()) {
            StoredFormat::Current => {}
            // Upgrade before writing any row that the older version cannot read.
            StoredFormat::Older => stamp(&*kv, WHOLE_FORMAT)?,
            StoredFormat::Newer(found) => return Err(IndexError::NewerFormat { found, known: FORMAT }),
            StoredFormat::Garbled => {
                let (family, key) = (Family::Default, FORMAT_KEY.to_vec());
                return Err(IndexError::Row { family, key, error: RowError::Value("not a format") });
            }
            StoredFormat::Absent => {
                for &family in Family::ALL {
                    if !kv.scan(family, &KeyRange::all(), Direction::Forward, 1)?.is_empty() {
                        return Err(IndexError::NoFormat);
                    }
                }
                stamp(&*kv, WHOLE_FORMAT)?;
            }
        }
        let dead = Mutex::new(DeadBytes::read_all(&*kv)?);
        let stamped = kv.get(Family::Default, FORMAT_KEY)?.and_then(|value| value.try_into().ok());
        let format = (AtomicU32::new(stamped.map_or(WHOLE_FORMAT, u32::from_le_bytes)), Mutex::default());
        let (applying, checkpointed, changes) = Default::default();
        let index = Self { kv, applying, dead, checkpointed, format, changes };
        // Nothing has been written since opening, so every stored mark is durable.
        *index.checkpointed.lock() = index.shards()?.into_iter().collect();
        Ok(index)
    }

    /// Applies a run of committed, flushed frames of one shard and advances its mark, in one batch.
    ///
    /// # Errors
    /// Rejects the whole run if it does not start after the applied mark, breaks the chain, or has a batch that does
    /// not start at its lane's end.
    pub fn apply(&self, shard: ShardId, frames: &[FrameEffects]) -> Result<(), IndexError> {
        if frames.is_empty() {
            return Ok(());
        }
        if frames.iter().any(|frame| frame.kept.is_some()) {
            self.stamp_at_least(DROPPING_FORMAT)?;
        }
        if frames.iter().any(|frame| frame.transaction.is_some()) {
            self.stamp_at_least(FORMAT)?;
        }
        let mut cache = self.applying[stripe(shard)].lock();
        let mut run = Run::after(&*self.kv, &mut cache, shard)?;
        for frame in frames {
            run.add(frame)?;
        }
        let dead = run.write()?;
        let events = frames.iter().filter(|frame| frame.header.kind == FrameKind::Events);
        self.changes.note(shard, events.map(|frame| frame.header.lane()));
        let Some(last) = frames.last().filter(|_| !dead.is_empty()) else { return Ok(()) };
        let mut batch = Batch::default();
        self.count_dead(dead, last.header.hlc.time(), &mut batch);
        Ok(self.kv.write(batch)?)
    }

    /// Records the new locations of rewritten frames in one batch. Idempotent.
    ///
    /// # Errors
    /// Fails without changes if a frame is not applied, or its lane or offset differs from the applied frame.
    pub fn relocate(&self, shard: ShardId, frames: &[(FrameHeader, Place)]) -> Result<(), IndexError> {
        let _alone = self.applying[stripe(shard)].lock();
        let applied = self.applied(shard)?.map_or(Seq::ZERO, |mark| mark.seq);
        let mut places = BTreeMap::new();
        let mut offsets = BTreeMap::new();
        for (header, place) in frames {
            let seq = header.seq;
            let other = Err(IndexError::NotApplied { shard, seq });
            if header.shard_id() != shard || seq > applied {
                return other;
            }
            let known = self.places_row(shard, seq)?.filter(|(_, row)| row.through.is_none());
            let Some((first, row)) = known else { return other };
            let row = places.entry(first).or_insert(row);
            let Some(known) = nth(seq.0 - first.0).and_then(|at| row.places.get_mut(at)) else {
                return other;
            };
            *known = *place;
            let (lane, base) = (header.lane(), header.base_offset);
            // A trimmed frame no longer has an offsets row.
            let is_kept = |state: LaneState| header.next_offset() > state.start;
            if header.kind == FrameKind::Events && self.lane(lane)?.is_none_or(is_kept) {
                let Some((first, row)) = self.offsets_row(lane, base)? else { return other };
                let row = offsets.entry((lane, first)).or_insert(row);
                let known = located(lane, first, row).position(|frame| {
                    (frame.base_offset, frame.shard, frame.seq, frame.events)
                        == (base, shard, seq, header.events)
                });
                let Some(known) = known.and_then(|at| row.frames.get_mut(at)) else { return other };
                known.place = *place;
            }
        }
        let mut batch = Batch::default();
        for (first, row) in places {
            batch.put(PlacesRow::FAMILY, keys::place(shard, first), row.encode());
        }
        for ((lane, first), row) in offsets {
            batch.put(OffsetsRow::FAMILY, keys::offset(lane, first), row.encode());
        }
        Ok(self.kv.write(batch)?)
    }

    /// The last applied frame of a shard.
    pub fn applied(&self, shard: ShardId) -> Result<Option<AppliedMark>, IndexError> {
        read_row(&*self.kv, &keys::shard(shard))
    }

    /// Returns the shard's last durably applied mark. A crash recovers to this mark or a later one.
    pub fn checkpointed(&self, shard: ShardId) -> Option<AppliedMark> {
        self.checkpointed.lock().get(&shard).copied()
    }

    /// Returns the applied marks of all shards, ordered by shard.
    pub fn shards(&self) -> Result<Vec<(ShardId, AppliedMark)>, IndexError> {
        self.rows(&KeyRange::all(), Direction::Forward, usize::MAX, keys::parse_shard)
    }

    pub fn place(&self, shard: ShardId, seq: Seq) -> Result<Option<Place>, IndexError> {
        let row = self.places_row(shard, seq)?;
        Ok(row.and_then(|(first, row)| row.places.get(nth(seq.0 - first.0)?).copied()))
    }

    /// Returns the first and last seq of the dropped range that contains `seq`, and the location of its checkpoint.
    /// `None` if the frame was not dropped.
    pub fn dropped(&self, shard: ShardId, seq: Seq) -> Result<Option<(Seq, Seq, Place)>, IndexError> {
        let Some((first, row)) = self.places_row(shard, seq)? else { return Ok(None) };
        let run = row.through.zip(row.places.first()).map(|(last, place)| (first, last, *place));
        Ok(run.filter(|(_, last, _)| seq <= *last))
    }

    /// Returns up to `limit` frame locations from `from` onwards, in seq order. A dropped range appears as a checkpoint
    /// at its first seq, which may precede `from`.
    pub fn places(&self, shard: ShardId, from: Seq, limit: usize) -> Result<Vec<(Seq, Place)>, IndexError> {
        let mut next = self.places_row(shard, from)?.map_or(from, |(first, _)| first);
        let mut found = Vec::new();
        while found.len() < limit {
            let range = KeyRange::prefix_from(&keys::shard(shard), &keys::place(shard, next));
            let most = ROWS.min(limit);
            let rows = self.rows::<PlacesRow, _>(&range, Direction::Forward, most, keys::parse_place)?;
            let is_last = rows.len() < most;
            for ((_, first), row) in rows {
                let last = row.last(first);
                next = last.next();
                let is_checkpoint = row.through.is_some();
                let frames = (first.0..).map(Seq).zip(row.places);
                let frames = frames.filter(|(seq, _)| *seq >= from || is_checkpoint && last >= from);
                found.extend(frames.take(limit - found.len()));
            }
            if is_last {
                break;
            }
        }
        Ok(found)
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
    pub fn changes(&self) -> &LaneChanges {
        &self.changes
    }

    /// Returns the frame that holds `offset`, or `None` if the offset is outside the lane's range.
    pub fn locate(&self, lane: Lane, offset: Offset) -> Result<Option<Located>, IndexError> {
        let Some((first, row)) = self.offsets_row(lane, offset)? else { return Ok(None) };
        let holds = |frame: &Located| (frame.base_offset..frame.next_offset()).contains(&offset);
        Ok(located(lane, first, &row).find(holds))
    }

    /// Returns up to `limit` frames in order, starting with the one that holds `from`.
    pub fn read_lane(&self, lane: Lane, from: Offset, limit: usize) -> Result<Vec<Located>, IndexError> {
        let mut next = self.offsets_row(lane, from)?.map_or(from, |(first, _)| first);
        let mut found: Vec<Located> = Vec::new();
        while found.len() < limit {
            let range = KeyRange::prefix_from(&keys::lane(lane), &keys::offset(lane, next));
            let most = ROWS.min(limit);
            let rows =
                self.rows::<OffsetsRow, _>(&range, Direction::Forward, most, keys::parse_under_lane)?;
            let is_last = rows.len() < most;
            for ((_, first), row) in rows {
                for frame in located(lane, Offset(first), &row) {
                    next = frame.next_offset();
                    if next > from && found.len() < limit {
                        found.push(frame);
                    }
                }
            }
            if is_last {
                break;
            }
        }
        Ok(found)
    }

    /// Returns the base offset of the first batch with an event at or after `time`, like Kafka's `offsetsForTimes`, but
    /// never below the lane's start. `None` if there is no such batch yet.
    pub fn offset_at(&self, lane: Lane, time: Timestamp) -> Result<Option<Offset>, IndexError> {
        let range = KeyRange::prefix_from(&keys::lane(lane), &keys::time(lane, time));
        let rows = self.rows::<TimeRow, _>(&range, Direction::Forward, 1, keys::parse_under_lane)?;
        let (Some((_, TimeRow(offset))), Some(state)) = (rows.first(), self.lane(lane)?) else {
            return Ok(None);
        };
        Ok(Some((*offset).max(state.start)))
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
        let range = KeyRange::prefix_from(&keys::lane(lane), &keys::producer(lane, from));
        self.rows(&range, Direction::Forward, limit, |key| {
            Ok(ProducerId(keys::parse_under_lane(key)?.1.cast_signed()))
        })
    }

    /// Returns a tenant's usage of a stream on this node, summed over all shards.
    pub fn usage(&self, tenant: TenantId, stream: StreamId) -> Result<Usage, IndexError> {
        let range = KeyRange::prefix(&keys::usage_of(tenant, stream));
        let rows = self.rows::<Usage, _>(&range, Direction::Forward, usize::MAX, |_| Ok(()))?;
        Ok(rows.iter().fold(Usage::default(), |sum, (_, usage)| Usage {
            events: sum.events.saturating_add(usage.events),
            bytes: sum.bytes.saturating_add(usage.bytes),
        }))
    }

    /// Stores a cursor position, which becomes durable at the next flush.
    pub fn put_cursor(&self, kind: CursorKind, name: &[u8], position: &[u8]) -> Result<(), IndexError> {
        let mut batch = Batch::default();
        batch.put(Family::Cursors, keys::cursor(kind as u8, name), position);
        Ok(self.kv.write(batch)?)
    }

    /// Returns a stored cursor position.
    pub fn cursor(&self, kind: CursorKind, name: &[u8]) -> Result<Option<Vec<u8>>, IndexError> {
        Ok(self.kv.get(Family::Cursors, &keys::cursor(kind as u8, name))?)
    }

    /// Makes all applied rows durable atomically, and blocks until done.
    pub fn flush(&self) -> Result<(), IndexError> {
        // Read the marks first: one that advances during the flush may not be included in it.
        let applied = self.shards()?;
        self.kv.flush()?;
        let mut checkpointed = self.checkpointed.lock();
        for (shard, mark) in applied {
            let known = checkpointed.entry(shard).or_insert(mark);
            if known.seq < mark.seq {
                *known = mark;
            }
        }
        Ok(())
    }

    /// Whether a batch of a transaction was ever applied.
    pub fn has_transactions(&self) -> bool {
        self.format.0.load(Ordering::Acquire) >= FORMAT
    }

    /// Raises the stored format to at least `format`. Releases that lack this format can then no longer open the index.
    pub(super) fn stamp_at_least(&self, format: u32) -> Result<(), IndexError> {
        let (stamped, stamping) = &self.format;
        if stamped.load(Ordering::Acquire) < format {
            let _alone = stamping.lock();
            if stamped.load(Ordering::Acquire) < format {
                stamp(&*self.kv, format)?;
                stamped.store(format, Ordering::Release);
            }
        }
        Ok(())
    }

    fn lanes_in(&self, range: &KeyRange) -> Result<Vec<(Lane, LaneState)>, IndexError> {
        let rows = self.rows::<LaneRow, _>(range, Direction::Forward, usize::MAX, keys::parse_lane)?;
        Ok(rows.into_iter().map(|(lane, row)| (lane, row.into_state(lane))).collect())
    }

    /// Returns the last location row that starts at or before `seq`, with its first seq.
    pub(super) fn places_row(
        &self,
        shard: ShardId,
        seq: Seq,
    ) -> Result<Option<(Seq, PlacesRow)>, IndexError> {
        places_row(&*self.kv, shard, seq)
    }

    /// Returns the last offsets row that starts at or before `offset`, with its first offset.
    pub(super) fn offsets_row(
        &self,
        lane: Lane,
        offset: Offset,
    ) -> Result<Option<(Offset, OffsetsRow)>, IndexError> {
        let range = KeyRange::prefix_through(&keys::lane(lane), &keys::offset(lane, offset));
        let floor = self.rows(&range, Direction::Reverse, 1, keys::parse_under_lane)?.pop();
        Ok(floor.map(|((_, first), row)| (Offset(first), row)))
    }

    pub(super) fn rows<R: Row, K>(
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
fn stamp(kv: &dyn KeyValue, format: u32) -> Result<(), KvError> {
    let mut batch = Batch::default();
    batch.put(Family::Default, FORMAT_KEY, format.to_le_bytes());
    kv.write(batch)?;
    kv.flush()
}

/// Iterates over the frames of a row that starts at offset `first`.
pub(super) fn located(lane: Lane, first: Offset, row: &OffsetsRow) -> impl Iterator<Item = Located> {
    let shard = ShardId { origin: lane.origin, no: row.no };
    row.frames.iter().scan(first, move |next, frame| {
        let located =
            Located { base_offset: *next, events: frame.events, shard, seq: frame.seq, place: frame.place };
        *next = located.next_offset();
        Some(located)
    })
}

/// Converts a frame's distance from the row's first seq to an index.
fn nth(behind: u64) -> Option<usize> {
    usize::try_from(behind).ok()
}

pub(super) fn stripe(shard: ShardId) -> usize {
    (shard.origin.to_u32() as usize).wrapping_mul(31).wrapping_add(usize::from(shard.no.0)) % STRIPES
}
