//! Retention holds, which delay the deletion of expired events until every region has mirrored them. Expired events
//! that reached this node only recently are also kept, so that consumers have time to read them.
//!
//! The data held for other regions can exceed its size limit for at most one retention pass. Nothing is held on a full
//! disk. Holds also delay evictions, but do not apply to explicit trims or deleted streams.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::ops::Range;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use meridian_storage::index::{Index, IndexError};
use meridian_types::{Lane, Offset, Seq, ShardId, Timestamp};
use parking_lot::Mutex;

/// A callback that returns the last seq of a shard that all other regions have mirrored. It returns `None` if this
/// region only mirrors the shard, because only the origin retains data for other regions.
pub type MirroredSeqLookup = Arc<dyn Fn(ShardId) -> Option<Seq> + Send + Sync>;

/// Minimum time for which events stay readable if they have already expired when they arrive, for example after a
/// region outage. If the retention period is shorter, the retention period applies instead.
const LATE_ARRIVAL_GRACE_PERIOD: Duration = Duration::from_secs(3600);
/// Minimum interval between snapshots of each shard's last applied seq. A mirror deletes an event only once a snapshot
/// shows when it arrived, so this is shorter than the default interval between retention checks.
const APPLIED_SEQ_SNAPSHOT_INTERVAL_MS: u64 = 5_000;
const INDEX_ENTRIES_PER_LOOKUP: usize = 1024;

/// Tracks the expired events that are held for other regions or for late readers.
#[derive(Default)]
pub struct RetentionHolds {
    policy: OnceLock<RetentionHoldPolicy>,
    state: Mutex<RetentionHoldsState>,
    pub(crate) held_state: Mutex<HeldState>,
    order_lane_trim_limits: Mutex<HashMap<Lane, (Offset, Timestamp)>>,
    majority_starts: Mutex<BTreeMap<Lane, Offset>>,
}

/// The dead frames of state rows that are held (`held_state.rs`).
#[derive(Default)]
pub(crate) struct HeldState {
    /// The size of the held frames. Until the cleaner's next pass, a frame counts once more each time that it moves.
    pub bytes: u64,
    /// A shard's frames up to this seq are being erased, and are not held for a region that joins meanwhile.
    pub erased_through: HashMap<ShardId, Seq>,
}

struct RetentionHoldPolicy {
    mirrored_seq_lookup: MirroredSeqLookup,
    max_held_bytes: u64,
}

#[derive(Default)]
struct RetentionHoldsState {
    /// Number of the current pass over all lanes.
    cleaner_pass_number: u64,
    held_ranges_by_lane: HashMap<Lane, HeldRange>,
    /// Maximum bytes of expired events that one lane may keep until other regions have mirrored them. Applies to the
    /// current pass of the cleaner.
    max_held_bytes_per_lane: u64,
    is_disk_full: bool,
    /// Snapshots of each shard's last applied seq, taken during the last hour, plus the newest older snapshot.
    applied_seq_snapshots: VecDeque<(Timestamp, BTreeMap<ShardId, Seq>)>,
}

/// The expired offsets of a lane that are kept until other regions have mirrored them.
#[derive(Clone, Copy, Debug)]
struct HeldRange {
    start_offset: Offset,
    end_offset: Offset,
    bytes: u64,
    cleaner_pass_number: u64,
}

impl RetentionHolds {
    /// Enables keeping up to `max_held_bytes` of expired events until other regions have mirrored them. Only the first call
    /// has an effect.
    pub fn set_policy(&self, mirrored_seq_lookup: MirroredSeqLookup, max_held_bytes: u64) {
        let _ = self.policy.set(RetentionHoldPolicy { mirrored_seq_lookup, max_held_bytes });
    }

    /// Returns the bytes that are retained only because another region has not mirrored them.
    pub fn held_bytes(&self) -> u64 {
        let event_bytes: u64 = self.state.lock().held_ranges_by_lane.values().map(|range| range.bytes).sum();
        event_bytes + self.held_state.lock().bytes
    }

    /// Returns the last seq that all other regions have mirrored, or `None` if nothing of the shard is held for them.
    pub(crate) fn mirrored_seq(&self, shard: ShardId) -> Option<Seq> {
        (self.policy.get()?.mirrored_seq_lookup)(shard)
    }

    pub(crate) fn is_disk_full(&self) -> bool {
        self.state.lock().is_disk_full
    }

    /// Sets the offsets before which a majority of each lane's replicas has expired its events. They expire here too.
    pub fn set_majority_starts(&self, starts: BTreeMap<Lane, Offset>) {
        *self.majority_starts.lock() = starts;
    }

    pub(crate) fn majority_start(&self, lane: Lane) -> Offset {
        self.majority_starts.lock().get(&lane).copied().unwrap_or(Offset::ZERO)
    }

    /// Returns the limit on the bytes held for other regions.
    pub fn max_held_bytes(&self) -> u64 {
        self.policy.get().map_or(0, |policy| policy.max_held_bytes)
    }

    /// Allows the cleaner to delete an ordered stream's order records in `lane` that are before offset `needed_from`
    /// and were stored no later than `stored_at`.
    pub fn set_order_lane_trim_limit(&self, lane: Lane, needed_from: Offset, stored_at: Timestamp) {
        self.order_lane_trim_limits.lock().insert(lane, (needed_from, stored_at));
    }

    /// Removes and returns the limit that [`RetentionHolds::set_order_lane_trim_limit`] last set for a lane.
    pub(crate) fn take_order_lane_trim_limit(&self, lane: Lane) -> Option<(Offset, Timestamp)> {
        self.order_lane_trim_limits.lock().remove(&lane)
    }

    /// Records each shard's last applied seq at startup. Frames up to that seq were already stored, so they get no
    /// retention hold for arriving late.
    pub(crate) fn record_startup_seqs(&self, shards: impl IntoIterator<Item = (ShardId, Seq)>) {
        self.state.lock().record_snapshot(Timestamp(0), shards);
    }

    /// Prepares the retention holds for the cleaner's next pass over all lanes. `shards` gives each shard's last
    /// applied seq, and `is_full` is whether the disk is full.
    pub(crate) fn begin_cleaner_pass(
        &self,
        now: Timestamp,
        shards: impl IntoIterator<Item = (ShardId, Seq)>,
        is_full: bool,
    ) {
        // State comes first, because a mirror can report missing events, but not missing state.
        let max_event_bytes = self.max_held_bytes().saturating_sub(self.held_state.lock().bytes);
        let state = &mut *self.state.lock();
        let previous_pass = state.cleaner_pass_number;
        state.held_ranges_by_lane.retain(|_, held_range| held_range.cleaner_pass_number == previous_pass);
        state.cleaner_pass_number += 1;
        state.is_disk_full = is_full;
        let mut held_bytes_per_lane: Vec<u64> =
            state.held_ranges_by_lane.values().map(|held_range| held_range.bytes).collect();
        state.max_held_bytes_per_lane =
            if is_full { 0 } else { fair_byte_limit_per_lane(&mut held_bytes_per_lane, max_event_bytes) };
        state.record_snapshot(now, shards);
    }

    /// Returns the first offset in `expired` that must be held because another region has not mirrored it.
    pub(crate) fn first_offset_held_for_mirrors(
        &self,
        index: &Index,
        (lane, shard): (Lane, ShardId),
        expired: Range<Offset>,
    ) -> Result<Offset, IndexError> {
        let end_offset = expired.end;
        let Some(mirrored_seq) = (!expired.is_empty()).then(|| self.mirrored_seq(shard)).flatten() else {
            return Ok(end_offset);
        };
        let (previous_range, run_pass, max_bytes) = {
            let state = self.state.lock();
            (
                state.held_ranges_by_lane.get(&lane).copied(),
                state.cleaner_pass_number,
                state.max_held_bytes_per_lane,
            )
        };
        let first_unmirrored = first_offset_after_seq(index, lane, expired, mirrored_seq)?;
        if first_unmirrored >= end_offset {
            return Ok(end_offset);
        }
        // Update the previous pass's byte count where possible, instead of summing the whole range again.
        let previous_range = previous_range.filter(|previous_range| {
            previous_range.start_offset <= first_unmirrored
                && first_unmirrored <= previous_range.end_offset
                && previous_range.end_offset <= end_offset
        });
        let held_bytes = match previous_range {
            Some(previous_range) => {
                let mirrored_bytes =
                    lane_bytes_in_range(index, lane, previous_range.start_offset..first_unmirrored)?;
                previous_range.bytes.saturating_sub(mirrored_bytes)
                    + lane_bytes_in_range(index, lane, previous_range.end_offset..end_offset)?
            }
            None => lane_bytes_in_range(index, lane, first_unmirrored..end_offset)?,
        };
        let held_range = shrink_held_range(
            index,
            lane,
            HeldRange {
                start_offset: first_unmirrored,
                end_offset,
                bytes: held_bytes,
                cleaner_pass_number: run_pass,
            },
            max_bytes,
        )?;
        self.state.lock().held_ranges_by_lane.insert(lane, held_range);
        Ok(held_range.start_offset)
    }

    /// Returns the first offset in `expired` that must be kept, because the event was mirrored to this node too
    /// recently for consumers to have read it. Returns `expired.end` if no event must be kept.
    pub(crate) fn first_offset_held_for_readers(
        &self,
        index: &Index,
        (lane, shard): (Lane, ShardId),
        expired: Range<Offset>,
        (now, age): (Timestamp, Duration),
    ) -> Result<Offset, IndexError> {
        let policy = self.policy.get().filter(|_| !expired.is_empty());
        let is_mirror = policy.is_some_and(|policy| (policy.mirrored_seq_lookup)(shard).is_none());
        let grace_ms = u64::try_from(age.min(LATE_ARRIVAL_GRACE_PERIOD).as_millis()).unwrap_or(u64::MAX);
        let applied_before_grace = {
            let state = self.state.lock();
            if !is_mirror || state.is_disk_full {
                return Ok(expired.end);
            }
            state.applied_seq_at(shard, Timestamp(now.0.saturating_sub(grace_ms)))
        };
        first_offset_after_seq(index, lane, expired, applied_before_grace)
    }
}

impl RetentionHoldsState {
    fn record_snapshot(&mut self, now: Timestamp, shards: impl IntoIterator<Item = (ShardId, Seq)>) {
        // If the clock was set back, discard the snapshots that now lie in the future.
        while self.applied_seq_snapshots.pop_back_if(|(snapshot_time, _)| *snapshot_time > now).is_some() {}
        if self
            .applied_seq_snapshots
            .back()
            .is_none_or(|(snapshot_time, _)| now.0 >= snapshot_time.0 + APPLIED_SEQ_SNAPSHOT_INTERVAL_MS)
        {
            // Give the first snapshot the time 0, because it covers data that existed before startup.
            let snapshot_time = if self.applied_seq_snapshots.is_empty() { Timestamp(0) } else { now };
            self.applied_seq_snapshots.push_back((snapshot_time, shards.into_iter().collect()));
        }
        let grace_cutoff_time = Timestamp(now.0.saturating_sub(LATE_ARRIVAL_GRACE_PERIOD.as_secs() * 1000));
        while self
            .applied_seq_snapshots
            .get(1)
            .is_some_and(|(snapshot_time, _)| *snapshot_time <= grace_cutoff_time)
        {
            self.applied_seq_snapshots.pop_front();
        }
    }

    /// Returns a shard's last applied seq from the latest snapshot at or before `timestamp`.
    fn applied_seq_at(&self, shard: ShardId, timestamp: Timestamp) -> Seq {
        let snapshot = self.applied_seq_snapshots.iter().rev().find(|(snapshot, _)| *snapshot <= timestamp);
        snapshot.and_then(|(_, shards)| shards.get(&shard).copied()).unwrap_or_default()
    }
}

/// Returns the largest per-lane limit on held bytes that keeps the total within `max_bytes`. Lanes below the limit keep
/// all their bytes, and the other lanes share the remainder equally.
fn fair_byte_limit_per_lane(held_bytes_per_lane: &mut [u64], max_bytes: u64) -> u64 {
    held_bytes_per_lane.sort_unstable();
    let mut remaining_bytes = max_bytes;
    for (position, size) in held_bytes_per_lane.iter().enumerate() {
        let equal_share = remaining_bytes / (held_bytes_per_lane.len() - position) as u64;
        if *size > equal_share {
            return equal_share;
        }
        remaining_bytes -= size;
    }
    // The held bytes of all lanes fit in `max_bytes`, so no per-lane limit is needed. A `max_bytes` of 0 still allows
    // nothing to be held.
    if max_bytes == 0 { 0 } else { u64::MAX }
}

/// Returns the first offset in `range` whose frame comes after `seq`, or the end of the range. Uses binary search,
/// because a lane's frames are in seq order.
pub(crate) fn first_offset_after_seq(
    index: &Index,
    lane: Lane,
    range: Range<Offset>,
    seq: Seq,
) -> Result<Offset, IndexError> {
    let (from, to) = (range.start, range.end);
    let last_frame = if from < to { index.read_lane(lane, Offset(to.0 - 1), 1)?.pop() } else { None };
    if last_frame.is_some_and(|last_frame| last_frame.seq <= seq) {
        // Common case: the whole range is at or below `seq`.
        return Ok(to);
    }
    let (mut low, mut high) = (from, to);
    while low < high {
        let middle_offset = if low == from { low } else { Offset(low.0 + (high.0 - low.0) / 2) };
        match index.read_lane(lane, middle_offset, 1)?.pop() {
            Some(frame) if frame.seq <= seq => low = frame.next_offset().max(Offset(middle_offset.0 + 1)),
            Some(_) if middle_offset == from => return Ok(from),
            Some(frame) => high = frame.base_offset.min(middle_offset).max(low),
            None => high = middle_offset,
        }
    }
    Ok(low.min(to))
}

/// Returns the total size of the frames that end within `range`.
fn lane_bytes_in_range(index: &Index, lane: Lane, range: Range<Offset>) -> Result<u64, IndexError> {
    let (mut next_offset, mut bytes) = (range.start, 0);
    while next_offset < range.end {
        let indexed_frames = index.read_lane(lane, next_offset, INDEX_ENTRIES_PER_LOOKUP)?;
        if indexed_frames.is_empty() {
            break;
        }
        for frame in indexed_frames {
            next_offset = frame.next_offset();
            if next_offset > range.end {
                break;
            }
            bytes += u64::from(frame.location.len);
        }
    }
    Ok(bytes)
}

/// Removes the oldest events from a retention hold's range until at most `max_bytes` remain.
fn shrink_held_range(
    index: &Index,
    lane: Lane,
    mut held_range: HeldRange,
    max_bytes: u64,
) -> Result<HeldRange, IndexError> {
    while held_range.bytes > max_bytes && held_range.start_offset < held_range.end_offset {
        let indexed_frames = index.read_lane(lane, held_range.start_offset, INDEX_ENTRIES_PER_LOOKUP)?;
        if indexed_frames.is_empty() {
            break;
        }
        for frame in indexed_frames {
            if held_range.bytes <= max_bytes || frame.next_offset() > held_range.end_offset {
                return Ok(held_range);
            }
            held_range.start_offset = frame.next_offset();
            held_range.bytes = held_range.bytes.saturating_sub(u64::from(frame.location.len));
        }
    }
    Ok(held_range)
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU64, Ordering};

    use bytes::Bytes;
    use meridian_storage::index::MemoryKeyValueStore;
    use meridian_storage::{ChainHash, Frame, FrameKind, FrameLocation};

    use super::*;
    use crate::frame_index_update;
    use crate::tests_support::{TEST_SHARD, tick_frame};

    const NOW: Timestamp = Timestamp(100_000_000);
    const ALL_OFFSETS: Range<Offset> = Offset(0)..Offset(40);

    /// Builds a lane of 20 frames, each with two events and 100 bytes. Every third frame of the shard is not in the
    /// lane.
    fn indexed_lane() -> (Index, (Lane, ShardId)) {
        let index = Index::open(Arc::new(MemoryKeyValueStore::new())).unwrap();
        let (mut chain, mut next_offset, mut effects) = (ChainHash::GENESIS, 0, Vec::new());
        for seq in 1..=30 {
            let mut header = tick_frame(seq).header;
            if seq % 3 != 0 {
                (header.kind, header.event_count, header.base_offset) =
                    (FrameKind::Events, 2, Offset(next_offset));
                next_offset += 2;
            }
            let frame = Frame::build(header, chain, Bytes::from_static(b"no batch"));
            chain = frame.header.chain_hash;
            effects.push(frame_index_update(
                &frame,
                FrameLocation { file_number: 0, byte_offset: 4096 * seq, len: 100 },
            ));
        }
        index.apply(TEST_SHARD, &effects).unwrap();
        let header = tick_frame(1).header;
        (index, (header.lane(), TEST_SHARD))
    }

    #[test]
    fn finds_first_unread_frame_at_any_position() {
        let (index, (lane, _)) = indexed_lane();
        let frames = index.read_lane(lane, Offset(0), 100).unwrap();
        for seq in 0..=31 {
            for (from, to) in [(0, 40), (0, 0), (4, 21), (7, 40), (38, 40)] {
                let first_unread_frame =
                    frames.iter().find(|frame| frame.next_offset().0 > from && frame.seq.0 > seq);
                let expected_offset =
                    first_unread_frame.map_or(to, |frame| frame.base_offset.0.clamp(from, to));
                let actual_offset =
                    first_offset_after_seq(&index, lane, Offset(from)..Offset(to), Seq(seq)).unwrap();
                assert_eq!(actual_offset.0, expected_offset, "after {seq} within {from}..{to}");
            }
        }
    }

    #[test]
    fn holds_unmirrored_events_up_to_the_limit() {
        let ((index, lane_key), holds) = (indexed_lane(), RetentionHolds::default());
        assert_eq!(
            holds.first_offset_held_for_mirrors(&index, lane_key, ALL_OFFSETS),
            Ok(Offset(40)),
            "the readers are not known yet"
        );
        let mirrored_seq = Arc::new(AtomicU64::new(4));
        let shared_mirrored_seq = mirrored_seq.clone();
        holds.set_policy(Arc::new(move |_| Some(Seq(shared_mirrored_seq.load(Ordering::Relaxed)))), 1_000);
        let run_pass = |is_full| {
            holds.begin_cleaner_pass(NOW, [], is_full);
            (
                holds.first_offset_held_for_mirrors(&index, lane_key, ALL_OFFSETS).unwrap().0,
                holds.held_bytes(),
            )
        };
        assert_eq!(run_pass(false), (6, 1_700));
        assert_eq!(run_pass(false), (20, 1_000), "the oldest go");
        mirrored_seq.store(23, Ordering::Relaxed);
        assert_eq!(run_pass(false), (32, 400), "it has read on");
        assert_eq!(
            holds.first_offset_held_for_mirrors(&index, lane_key, Offset(36)..Offset(40)),
            Ok(Offset(36)),
            "the rest is trimmed"
        );
        assert_eq!(run_pass(true), (40, 0), "a full disk has no room for that");
        assert_eq!(run_pass(false).1, 400);
        holds.begin_cleaner_pass(NOW, [], false);
        holds.begin_cleaner_pass(NOW, [], false);
        assert_eq!(holds.held_bytes(), 0, "the lane keeps all again, or is gone");
    }

    #[test]
    fn holds_late_events_for_a_grace_period() {
        let ((index, lane_key), holds) = (indexed_lane(), RetentionHolds::default());
        holds.record_startup_seqs([(TEST_SHARD, Seq(4))]);
        holds.set_policy(Arc::new(|_| None), 1_000);
        let hour = Duration::from_secs(3_600);
        let retained_start_at = |now, age| {
            holds
                .first_offset_held_for_readers(&index, lane_key, ALL_OFFSETS, (Timestamp(now), age))
                .unwrap()
                .0
        };
        holds.begin_cleaner_pass(NOW, [(TEST_SHARD, Seq(23))], false);
        assert_eq!(retained_start_at(NOW.0, hour * 24), 6, "all but what was there when the node started");
        assert_eq!(retained_start_at(NOW.0 + 60_000, hour / 60), 32, "no longer than its retention");
        assert_eq!(retained_start_at(NOW.0 + 3_599_999, hour * 24), 6);
        assert_eq!(retained_start_at(NOW.0 + 3_600_000, hour * 24), 32);
        holds.begin_cleaner_pass(NOW, [], true);
        assert_eq!(retained_start_at(NOW.0, hour), 40);
        let origin_holds = RetentionHolds::default();
        origin_holds.set_policy(Arc::new(|_| Some(Seq(0))), 1_000);
        assert_eq!(
            origin_holds.first_offset_held_for_readers(&index, lane_key, ALL_OFFSETS, (NOW, hour)),
            Ok(Offset(40)),
            "here it was in time"
        );
    }

    #[test]
    fn fair_share_limits_largest_lanes_first() {
        assert_eq!(fair_byte_limit_per_lane(&mut [], 100), u64::MAX);
        assert_eq!(fair_byte_limit_per_lane(&mut [40, 60], 100), u64::MAX, "all fits");
        assert_eq!(fair_byte_limit_per_lane(&mut [500, 10, 20], 100), 70, "the small ones keep theirs");
        assert_eq!(fair_byte_limit_per_lane(&mut [500, 400], 100), 50);
        assert_eq!(fair_byte_limit_per_lane(&mut [], 0), 0, "nothing is kept for others");
    }

    #[test]
    fn every_retention_check_records_what_has_arrived() {
        let mut state = RetentionHoldsState::default();
        for check in 1..10 {
            let now = Timestamp(check * 9_990);
            state.record_snapshot(now, [(TEST_SHARD, Seq(check))]);
            assert_eq!(state.applied_seq_at(TEST_SHARD, now), Seq(check));
        }
    }

    #[test]
    fn retains_applied_seq_snapshots_for_an_hour() {
        let (hour, start) = (3_600_000, 10_000_000);
        let mut state = RetentionHoldsState::default();
        for minute in 0..200 {
            state.record_snapshot(Timestamp(start + minute * 60_000), [(TEST_SHARD, Seq(100 + minute))]);
            assert!(state.applied_seq_snapshots.len() <= 62, "{}", state.applied_seq_snapshots.len());
        }
        let now = start + 199 * 60_000;
        assert_eq!(state.applied_seq_at(TEST_SHARD, Timestamp(now)), Seq(299));
        assert_eq!(state.applied_seq_at(TEST_SHARD, Timestamp(now - 90_000)), Seq(297), "shortly before");
        assert_eq!(state.applied_seq_at(TEST_SHARD, Timestamp(now - hour)), Seq(239));

        let mut state = RetentionHoldsState::default();
        state.record_snapshot(Timestamp(start), [(TEST_SHARD, Seq(7))]);
        assert_eq!(
            state.applied_seq_at(TEST_SHARD, Timestamp(start - hour)),
            Seq(7),
            "it was there when the node started"
        );
        state.record_snapshot(Timestamp(start + 60_000), [(TEST_SHARD, Seq(9))]);
        assert_eq!(state.applied_seq_at(TEST_SHARD, Timestamp(start)), Seq(7));
        state.record_snapshot(Timestamp(start - hour), [(TEST_SHARD, Seq(11))]);
        assert_eq!(
            state.applied_seq_at(TEST_SHARD, Timestamp(start - hour)),
            Seq(11),
            "a clock that is set back"
        );
    }
}
