//! Holds events past their retention: until every region has mirrored them, and, if they arrived late, until consumers
//! have had time to read them.
//!
//! Data held for other regions exceeds the limit for at most one pass, and nothing is held on a full disk. Holds do not
//! apply to explicit trims or deleted streams.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::ops::Range;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use meridian_storage::index::{Index, IndexError};
use meridian_types::{Lane, Offset, Seq, ShardId, Timestamp};
use parking_lot::Mutex;

/// Returns the last frame of a shard that all other regions have mirrored. `None` if another region is the origin,
/// which then holds the data for the others.
pub type ReadByAll = Arc<dyn Fn(ShardId) -> Option<Seq> + Send + Sync>;

/// Events that arrive already expired, for example after a region outage, stay readable for this long, or for the
/// retention period if that is shorter.
const LATE: Duration = Duration::from_secs(3600);
/// Interval between snapshots of the shards' applied marks.
const NOTE_EVERY_MS: u64 = 60_000;
/// Number of index rows read at a time.
const ROWS: usize = 1024;

/// Tracks the expired events that are held for other regions or for late readers.
#[derive(Default)]
pub struct Held {
    rule: OnceLock<Rule>,
    state: Mutex<State>,
}

struct Rule {
    read_by_all: ReadByAll,
    most_bytes: u64,
}

#[derive(Default)]
struct State {
    /// Number of the current pass over all lanes.
    pass: u64,
    lanes: HashMap<Lane, HeldPart>,
    /// Maximum bytes that one lane may hold in this pass.
    of_each: u64,
    is_full: bool,
    /// Snapshots of the shards' applied marks from the last hour, plus the latest one before that.
    notes: VecDeque<(Timestamp, BTreeMap<ShardId, Seq>)>,
}

/// The range of a lane that is held for other regions.
#[derive(Clone, Copy, Debug)]
struct HeldPart {
    from: Offset,
    to: Offset,
    bytes: u64,
    pass: u64,
}

impl Held {
    /// Enables holding up to `max_bytes` for other regions. Only the first call has an effect.
    pub fn keep(&self, read_by_all: ReadByAll, most_bytes: u64) {
        let _ = self.rule.set(Rule { read_by_all, most_bytes });
    }

    /// Returns the bytes that are retained only because another region has not mirrored them.
    pub fn bytes(&self) -> u64 {
        self.state.lock().lanes.values().map(|part| part.bytes).sum()
    }

    /// Returns the limit on the bytes held for other regions.
    pub fn most_bytes(&self) -> u64 {
        self.rule.get().map_or(0, |rule| rule.most_bytes)
    }

    /// Records the applied marks at startup. Frames below them do not count as late arrivals.
    pub(crate) fn begin(&self, shards: impl IntoIterator<Item = (ShardId, Seq)>) {
        self.state.lock().note(Timestamp(0), shards);
    }

    /// Starts a pass over all lanes. `shards` gives the current applied mark of each shard.
    pub(crate) fn begin_pass(
        &self,
        now: Timestamp,
        shards: impl IntoIterator<Item = (ShardId, Seq)>,
        is_full: bool,
    ) {
        let state = &mut *self.state.lock();
        let last = state.pass;
        state.lanes.retain(|_, part| part.pass == last);
        state.pass += 1;
        state.is_full = is_full;
        let mut sizes: Vec<u64> = state.lanes.values().map(|part| part.bytes).collect();
        state.of_each = if is_full { 0 } else { share(&mut sizes, self.most_bytes()) };
        state.note(now, shards);
    }

    /// Returns the first offset in `expired` that must be held because another region has not mirrored it.
    pub(crate) fn for_regions(
        &self,
        index: &Index,
        (lane, shard): (Lane, ShardId),
        past: Range<Offset>,
    ) -> Result<Offset, IndexError> {
        let to = past.end;
        let rule = self.rule.get().filter(|_| !past.is_empty());
        let Some(read) = rule.and_then(|rule| (rule.read_by_all)(shard)) else { return Ok(to) };
        let (known, pass, most) = {
            let state = self.state.lock();
            (state.lanes.get(&lane).copied(), state.pass, state.of_each)
        };
        let unread = first_after(index, lane, past, read)?;
        if unread >= to {
            return Ok(to);
        }
        // Sum only the ranges that changed since the last pass.
        let known = known.filter(|known| known.from <= unread && unread <= known.to && known.to <= to);
        let bytes = match known {
            Some(known) => {
                let read = bytes_within(index, lane, known.from..unread)?;
                known.bytes.saturating_sub(read) + bytes_within(index, lane, known.to..to)?
            }
            None => bytes_within(index, lane, unread..to)?,
        };
        let part = cut(index, lane, HeldPart { from: unread, to, bytes, pass }, most)?;
        self.state.lock().lanes.insert(lane, part);
        Ok(part.from)
    }

    /// Returns the first offset in `expired` that must be held because it was mirrored to this node only recently.
    pub(crate) fn for_readers(
        &self,
        index: &Index,
        (lane, shard): (Lane, ShardId),
        past: Range<Offset>,
        (now, age): (Timestamp, Duration),
    ) -> Result<Offset, IndexError> {
        let rule = self.rule.get().filter(|_| !past.is_empty());
        let is_copy = rule.is_some_and(|rule| (rule.read_by_all)(shard).is_none());
        let late = u64::try_from(age.min(LATE).as_millis()).unwrap_or(u64::MAX);
        let had = {
            let state = self.state.lock();
            if !is_copy || state.is_full {
                return Ok(past.end);
            }
            state.had(shard, Timestamp(now.0.saturating_sub(late)))
        };
        first_after(index, lane, past, had)
    }
}

impl State {
    fn note(&mut self, now: Timestamp, shards: impl IntoIterator<Item = (ShardId, Seq)>) {
        // If the clock was set back, discard the snapshots that now lie in the future.
        while self.notes.pop_back_if(|(at, _)| *at > now).is_some() {}
        if self.notes.back().is_none_or(|(at, _)| now.0 >= at.0 + NOTE_EVERY_MS) {
            // The first snapshot covers data that existed before startup.
            let at = if self.notes.is_empty() { Timestamp(0) } else { now };
            self.notes.push_back((at, shards.into_iter().collect()));
        }
        let late = Timestamp(now.0.saturating_sub(LATE.as_secs() * 1000));
        while self.notes.get(1).is_some_and(|(at, _)| *at <= late) {
            self.notes.pop_front();
        }
    }

    /// Returns a shard's applied mark from the latest snapshot at or before `at`.
    fn had(&self, shard: ShardId, at: Timestamp) -> Seq {
        let noted = self.notes.iter().rev().find(|(noted, _)| *noted <= at);
        noted.and_then(|(_, shards)| shards.get(&shard).copied()).unwrap_or_default()
    }
}

/// Returns the per-lane limit that keeps the total within `max_bytes`, without shrinking the small lanes.
fn share(sizes: &mut [u64], most: u64) -> u64 {
    sizes.sort_unstable();
    let mut left = most;
    for (at, size) in sizes.iter().enumerate() {
        let each = left / (sizes.len() - at) as u64;
        if *size > each {
            return each;
        }
        left -= size;
    }
    // Everything fits, so lanes are unlimited in this pass.
    if most == 0 { 0 } else { u64::MAX }
}

/// Returns the first offset in `range` whose frame comes after `seq`, or the end of the range. Uses binary search,
/// because a lane's frames are in seq order.
fn first_after(index: &Index, lane: Lane, within: Range<Offset>, seq: Seq) -> Result<Offset, IndexError> {
    let (from, to) = (within.start, within.end);
    let last = if from < to { index.read_lane(lane, Offset(to.0 - 1), 1)?.pop() } else { None };
    if last.is_some_and(|last| last.seq <= seq) {
        // Common case: the whole range is at or below `seq`.
        return Ok(to);
    }
    let (mut low, mut high) = (from, to);
    while low < high {
        let middle = if low == from { low } else { Offset(low.0 + (high.0 - low.0) / 2) };
        match index.read_lane(lane, middle, 1)?.pop() {
            Some(frame) if frame.seq <= seq => low = frame.next_offset().max(Offset(middle.0 + 1)),
            Some(_) if middle == from => return Ok(from),
            Some(frame) => high = frame.base_offset.min(middle).max(low),
            None => high = middle,
        }
    }
    Ok(low.min(to))
}

/// Returns the total size of the frames that end within `range`.
fn bytes_within(index: &Index, lane: Lane, within: Range<Offset>) -> Result<u64, IndexError> {
    let (mut next, mut bytes) = (within.start, 0);
    while next < within.end {
        let rows = index.read_lane(lane, next, ROWS)?;
        if rows.is_empty() {
            break;
        }
        for frame in rows {
            next = frame.next_offset();
            if next > within.end {
                break;
            }
            bytes += u64::from(frame.place.len);
        }
    }
    Ok(bytes)
}

/// Releases the oldest frames until at most `max_bytes` remain.
fn cut(index: &Index, lane: Lane, mut part: HeldPart, most: u64) -> Result<HeldPart, IndexError> {
    while part.bytes > most && part.from < part.to {
        let rows = index.read_lane(lane, part.from, ROWS)?;
        if rows.is_empty() {
            break;
        }
        for frame in rows {
            if part.bytes <= most || frame.next_offset() > part.to {
                return Ok(part);
            }
            part.from = frame.next_offset();
            part.bytes = part.bytes.saturating_sub(u64::from(frame.place.len));
        }
    }
    Ok(part)
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU64, Ordering};

    use bytes::Bytes;
    use meridian_storage::index::MemoryKeyValue;
    use meridian_storage::{Chain, Frame, FrameKind, Place};

    use super::*;
    use crate::frame_effects;
    use crate::tests_support::{SHARD, frame};

    const NOW: Timestamp = Timestamp(100_000_000);
    const ALL: Range<Offset> = Offset(0)..Offset(40);

    /// Builds a lane of 20 frames, each with two events and 100 bytes. Every third frame of the shard is not in the
    /// lane.
    fn lane() -> (Index, (Lane, ShardId)) {
        let index = Index::open(Arc::new(MemoryKeyValue::new())).unwrap();
        let (mut chain, mut next, mut effects) = (Chain::GENESIS, 0, Vec::new());
        for seq in 1..=30 {
            let mut header = frame(seq).header;
            if seq % 3 != 0 {
                (header.kind, header.events, header.base_offset) = (FrameKind::Events, 2, Offset(next));
                next += 2;
            }
            let frame = Frame::build(header, chain, Bytes::from_static(b"no batch"));
            chain = frame.header.chain;
            effects.push(frame_effects(&frame, Place { file: 0, at: 4096 * seq, len: 100 }));
        }
        index.apply(SHARD, &effects).unwrap();
        let header = frame(1).header;
        (index, (header.lane(), SHARD))
    }

    #[test]
    fn the_first_frame_that_was_not_read_is_found_wherever_it_is() {
        let (index, (lane, _)) = lane();
        let frames = index.read_lane(lane, Offset(0), 100).unwrap();
        for seq in 0..=31 {
            for (from, to) in [(0, 40), (0, 0), (4, 21), (7, 40), (38, 40)] {
                let behind = frames.iter().find(|frame| frame.next_offset().0 > from && frame.seq.0 > seq);
                let expected = behind.map_or(to, |frame| frame.base_offset.0.clamp(from, to));
                let found = first_after(&index, lane, Offset(from)..Offset(to), Seq(seq)).unwrap();
                assert_eq!(found.0, expected, "after {seq} within {from}..{to}");
            }
        }
    }

    #[test]
    fn what_a_region_has_not_read_stays_up_to_the_limit() {
        let ((index, of), held) = (lane(), Held::default());
        assert_eq!(held.for_regions(&index, of, ALL), Ok(Offset(40)), "nobody has said who reads");
        let read = Arc::new(AtomicU64::new(4));
        let by_all = read.clone();
        held.keep(Arc::new(move |_| Some(Seq(by_all.load(Ordering::Relaxed)))), 1_000);
        let pass = |is_full| {
            held.begin_pass(NOW, [], is_full);
            (held.for_regions(&index, of, ALL).unwrap().0, held.bytes())
        };
        assert_eq!(pass(false), (6, 1_700));
        assert_eq!(pass(false), (20, 1_000), "the oldest go");
        read.store(23, Ordering::Relaxed);
        assert_eq!(pass(false), (32, 400), "it has read on");
        assert_eq!(
            held.for_regions(&index, of, Offset(36)..Offset(40)),
            Ok(Offset(36)),
            "the rest is trimmed"
        );
        assert_eq!(pass(true), (40, 0), "a full disk has no room for that");
        assert_eq!(pass(false).1, 400);
        held.begin_pass(NOW, [], false);
        held.begin_pass(NOW, [], false);
        assert_eq!(held.bytes(), 0, "the lane keeps all again, or is gone");
    }

    #[test]
    fn what_comes_late_has_time_for_its_readers() {
        let ((index, of), held) = (lane(), Held::default());
        held.begin([(SHARD, Seq(4))]);
        held.keep(Arc::new(|_| None), 1_000);
        let hour = Duration::from_secs(3_600);
        let begins = |now, age| held.for_readers(&index, of, ALL, (Timestamp(now), age)).unwrap().0;
        held.begin_pass(NOW, [(SHARD, Seq(23))], false);
        assert_eq!(begins(NOW.0, hour * 24), 6, "all but what was there when the node started");
        assert_eq!(begins(NOW.0 + 60_000, hour / 60), 32, "no longer than its retention");
        assert_eq!(begins(NOW.0 + 3_599_999, hour * 24), 6);
        assert_eq!(begins(NOW.0 + 3_600_000, hour * 24), 32);
        held.begin_pass(NOW, [], true);
        assert_eq!(begins(NOW.0, hour), 40);
        let home = Held::default();
        home.keep(Arc::new(|_| Some(Seq(0))), 1_000);
        assert_eq!(home.for_readers(&index, of, ALL, (NOW, hour)), Ok(Offset(40)), "here it was in time");
    }

    #[test]
    fn the_largest_give_way_first() {
        assert_eq!(share(&mut [], 100), u64::MAX);
        assert_eq!(share(&mut [40, 60], 100), u64::MAX, "all fits");
        assert_eq!(share(&mut [500, 10, 20], 100), 70, "the small ones keep theirs");
        assert_eq!(share(&mut [500, 400], 100), 50);
        assert_eq!(share(&mut [], 0), 0, "nothing is kept for others");
    }

    #[test]
    fn it_is_known_for_an_hour_how_far_a_shard_was() {
        let (hour, start) = (3_600_000, 10_000_000);
        let mut state = State::default();
        for minute in 0..200 {
            state.note(Timestamp(start + minute * 60_000), [(SHARD, Seq(100 + minute))]);
            assert!(state.notes.len() <= 62, "{}", state.notes.len());
        }
        let now = start + 199 * 60_000;
        assert_eq!(state.had(SHARD, Timestamp(now)), Seq(299));
        assert_eq!(state.had(SHARD, Timestamp(now - 90_000)), Seq(297), "shortly before");
        assert_eq!(state.had(SHARD, Timestamp(now - hour)), Seq(239));

        let mut state = State::default();
        state.note(Timestamp(start), [(SHARD, Seq(7))]);
        assert_eq!(state.had(SHARD, Timestamp(start - hour)), Seq(7), "it was there when the node started");
        state.note(Timestamp(start + 60_000), [(SHARD, Seq(9))]);
        assert_eq!(state.had(SHARD, Timestamp(start)), Seq(7));
        state.note(Timestamp(start - hour), [(SHARD, Seq(11))]);
        assert_eq!(state.had(SHARD, Timestamp(start - hour)), Seq(11), "a clock that is set back");
    }
}
