//! Caches each shard's newest frames in memory, so that live readers do not touch the disk.
//!
//! Applied frames are available to all readers, and unapplied frames only to followers.

use std::collections::{BTreeSet, HashMap, VecDeque};
use std::sync::{Arc, Weak};

use meridian_storage::{Frame, FrameKind, FrameLocation};
use meridian_types::{Lane, Offset, Seq};
use parking_lot::{Mutex, RwLock};

/// Estimated memory overhead of a cached frame: the frame's allocation, and its slots in three queues. The slots count
/// twice, because a queue that has just grown is half empty.
const ESTIMATED_FRAME_OVERHEAD_BYTES: usize = 256;

/// The memory budget that all shards on a node share for caching the ends of their logs. It keeps the newest applied
/// frames across all shards, so busy shards get most of the capacity.
#[derive(Debug)]
pub struct TailCache {
    capacity_bytes: usize,
    eviction_queue: Mutex<EvictionQueue>,
}

/// All cached applied frames, oldest first.
#[derive(Debug, Default)]
struct EvictionQueue {
    frames: VecDeque<(Weak<LogTail>, Seq, usize)>,
    total_bytes: usize,
}

/// The cached end of one shard's log: the newest applied frames that fit in the cache, followed by all unapplied
/// frames.
#[derive(Debug)]
pub struct LogTail {
    cache: Arc<TailCache>,
    weak_self: Weak<LogTail>,
    state: RwLock<TailState>,
}

#[derive(Debug, Default)]
struct TailState {
    applied_frames: VecDeque<Frame>,
    /// For each lane, the previous end and seq of each of its frames in `applied_frames`.
    frame_positions_by_lane: HashMap<Lane, VecDeque<(Offset, Seq)>>,
    unapplied_frames: VecDeque<UnappliedFrame>,
}

/// A frame that is in the log but not yet applied to the index.
#[derive(Clone, Debug)]
pub(crate) enum UnappliedFrame {
    /// A frame that was appended since startup.
    InMemory(Frame),
    /// A frame that recovery found in the volume, and that is not in the index yet.
    OnDisk(Seq, FrameLocation),
}

impl UnappliedFrame {
    fn seq(&self) -> Seq {
        match self {
            Self::InMemory(frame) => frame.header.seq,
            Self::OnDisk(seq, _) => *seq,
        }
    }
}

impl TailCache {
    /// Creates a cache for at most `capacity_bytes` of applied frames.
    pub fn new(capacity_bytes: usize) -> Arc<Self> {
        Arc::new(Self { capacity_bytes, eviction_queue: Mutex::default() })
    }

    /// Creates an empty tail for a shard.
    pub fn new_tail(self: &Arc<Self>) -> Arc<LogTail> {
        Arc::new_cyclic(|weak_self| LogTail {
            cache: self.clone(),
            weak_self: weak_self.clone(),
            state: RwLock::default(),
        })
    }

    /// Adds a tail's newly applied frames to the cache's size. While the cache exceeds its capacity, evicts the oldest
    /// frames, whichever shard they belong to.
    fn track_frames_and_evict(&self, tail: &Weak<LogTail>, frames: impl Iterator<Item = (Seq, usize)>) {
        let mut evictions: Vec<(Weak<LogTail>, Seq)> = Vec::new();
        {
            let mut queue = self.eviction_queue.lock();
            for (seq, bytes) in frames {
                queue.total_bytes += bytes;
                queue.frames.push_back((tail.clone(), seq, bytes));
            }
            while queue.total_bytes > self.capacity_bytes {
                let Some((tail, seq, bytes)) = queue.frames.pop_front() else { break };
                queue.total_bytes -= bytes;
                match evictions.last_mut() {
                    Some((last_tail, through)) if last_tail.ptr_eq(&tail) => *through = seq,
                    _ => evictions.push((tail, seq)),
                }
            }
        }
        for (tail, through) in evictions {
            if let Some(tail) = tail.upgrade() {
                tail.evict_through(through);
            }
        }
    }
}

impl LogTail {
    /// Evicts the applied frames up to and including `through`.
    pub(crate) fn evict_through(&self, through: Seq) {
        let mut state = self.state.write();
        let state = &mut *state;
        while let Some(evicted_frame) = state.applied_frames.pop_front_if(|frame| frame.header.seq <= through)
        {
            let lane = evicted_frame.header.stored_lane();
            if let Some(frames) = state.frame_positions_by_lane.get_mut(&lane) {
                while frames.pop_front_if(|(_, seq)| *seq <= evicted_frame.header.seq).is_some() {}
                if frames.is_empty() {
                    state.frame_positions_by_lane.remove(&lane);
                } else {
                    shrink_if_mostly_empty(frames);
                }
            }
        }
        // Free the queue's spare capacity, because other shards now use the cache memory that this shard gave up.
        shrink_if_mostly_empty(&mut state.applied_frames);
    }

    /// Adds the next frame of the log, not applied yet.
    pub(crate) fn append(&self, frame: UnappliedFrame) {
        self.state.write().unapplied_frames.push_back(frame);
    }

    /// Removes the frames after `after`, which must all be unapplied.
    pub(crate) fn truncate(&self, after: Seq) {
        let mut state = self.state.write();
        while state.unapplied_frames.pop_back_if(|frame| frame.seq() > after).is_some() {}
    }

    /// Marks the frames up to `through` as applied.
    pub(crate) fn mark_applied(&self, through: Seq) {
        let mut newly_applied_frames = Vec::new();
        {
            let mut state = self.state.write();
            while let Some(frame) = state.unapplied_frames.pop_front_if(|frame| frame.seq() <= through) {
                if let UnappliedFrame::InMemory(frame) = frame {
                    newly_applied_frames
                        .push((frame.header.seq, frame.encoded_len() + ESTIMATED_FRAME_OVERHEAD_BYTES));
                    state.push(frame);
                }
            }
        }
        self.cache.track_frames_and_evict(&self.weak_self, newly_applied_frames.into_iter());
    }

    /// Like [`LogTail::mark_applied`], but empties the cache, so that no reader finds the frames in memory.
    pub(crate) fn mark_applied_without_caching(&self, through: Seq) {
        self.clear_applied_frames();
        let mut state = self.state.write();
        while state.unapplied_frames.pop_front_if(|frame| frame.seq() <= through).is_some() {}
    }

    /// Clears the cached applied frames. Called after installing a checkpoint, which leaves a gap between those frames
    /// and the log end.
    pub(crate) fn clear_applied_frames(&self) {
        let mut state = self.state.write();
        state.applied_frames.clear();
        state.frame_positions_by_lane.clear();
    }

    /// Stops serving a lane's frames before its new start offset.
    pub(crate) fn trim(&self, lane: Lane, start: Offset) {
        let mut state = self.state.write();
        if let Some(frames) = state.frame_positions_by_lane.get_mut(&lane) {
            while frames.pop_front_if(|(previous_end, _)| *previous_end < start).is_some() {}
            if frames.is_empty() {
                state.frame_positions_by_lane.remove(&lane);
            }
        }
    }

    /// Returns the applied frame at `seq`, if it is cached.
    pub fn get(&self, seq: Seq) -> Option<Frame> {
        let state = self.state.read();
        let first_seq = state.applied_frames.front()?.header.seq;
        let position = usize::try_from(seq.0.checked_sub(first_seq.0)?).ok()?;
        state.applied_frames.get(position).cloned()
    }

    /// Returns a lane's end offset as of frame `seq`. `None` if the cached frames do not show it.
    pub fn lane_end_at(&self, lane: Lane, seq: Seq) -> Option<Offset> {
        let state = self.state.read();
        let first_seq = state.applied_frames.front()?.header.seq;
        let positions =
            state.frame_positions_by_lane.get(&lane).filter(|_| first_seq.0 <= seq.0.saturating_add(1))?;
        if let Some((previous_end, _)) = positions.get(positions.partition_point(|(_, other)| *other <= seq))
        {
            return Some(*previous_end);
        }
        let last_index = usize::try_from(positions.back()?.1.0.checked_sub(first_seq.0)?).ok()?;
        Some(state.applied_frames.get(last_index)?.header.next_offset())
    }

    /// Returns the lanes that have applied frames after `seq`, up to `through`. `None` if some of those frames are not
    /// cached.
    pub fn lanes_written_after(&self, seq: Seq, through: Seq) -> Option<BTreeSet<Lane>> {
        let state = self.state.read();
        let first_seq = state.applied_frames.front()?.header.seq;
        let position = usize::try_from(seq.next().0.checked_sub(first_seq.0)?).ok()?;
        let event_frames = state
            .applied_frames
            .iter()
            .skip(position)
            .take_while(|frame| frame.header.seq <= through)
            .filter(|frame| frame.header.kind == FrameKind::Events);
        Some(event_frames.map(|frame| frame.header.stored_lane()).collect())
    }

    /// Returns the applied frames starting at `from`, up to `max_bytes` but at least one. `None` if `from` is not
    /// cached.
    pub fn frames_from(&self, from: Seq, max_bytes: usize) -> Option<Vec<Frame>> {
        let state = self.state.read();
        let first_seq = state.applied_frames.front()?.header.seq;
        let frame_index = usize::try_from(from.0.checked_sub(first_seq.0)?).ok()?;
        let mut budget = ReadByteLimit { remaining_bytes: max_bytes, has_admitted_frame: false };
        let frames: Vec<Frame> = state
            .applied_frames
            .iter()
            .skip(frame_index)
            .take_while(|frame| budget.try_admit_frame(frame.encoded_len()))
            .cloned()
            .collect();
        (!frames.is_empty()).then_some(frames)
    }

    /// Returns a lane's applied frames starting at offset `from`, and its end offset. Reads up to `max_bytes`, but at
    /// least one frame if any exists. `None` if `from` is not cached.
    pub fn lane_frames(&self, lane: Lane, from: Offset, max_bytes: usize) -> Option<(Vec<Frame>, Offset)> {
        let state = self.state.read();
        let first_seq = state.applied_frames.front()?.header.seq;
        let lane = state.frame_positions_by_lane.get(&lane)?;
        let frame_at =
            |seq: Seq| state.applied_frames.get(usize::try_from(seq.0.checked_sub(first_seq.0)?).ok()?);
        let end_offset = frame_at(lane.back()?.1)?.header.next_offset();
        if from >= end_offset {
            return Some((Vec::new(), end_offset));
        }
        // Find the frame that contains `from`, or that follows the hole which contains it.
        let position = lane.partition_point(|(previous_end, _)| *previous_end <= from).checked_sub(1)?;
        let mut budget = ReadByteLimit { remaining_bytes: max_bytes, has_admitted_frame: false };
        let frames = lane.range(position..).map_while(|(_, seq)| frame_at(*seq));
        let frames =
            frames.take_while(|frame| budget.try_admit_frame(frame.encoded_len())).cloned().collect();
        Some((frames, end_offset))
    }

    /// Returns the unapplied frames starting at `from`, up to a total of `max_bytes`. The first frame is returned even
    /// if it exceeds that limit. Returns `None` if `from` is already applied or beyond the log end.
    pub(crate) fn unapplied_frames_from(&self, from: Seq, max_bytes: usize) -> Option<Vec<UnappliedFrame>> {
        let state = self.state.read();
        let first_seq = state.unapplied_frames.front()?.seq();
        let frame_index = usize::try_from(from.0.checked_sub(first_seq.0)?).ok()?;
        let mut budget = ReadByteLimit { remaining_bytes: max_bytes, has_admitted_frame: false };
        let encoded_len_of = |frame: &UnappliedFrame| match frame {
            UnappliedFrame::InMemory(frame) => frame.encoded_len(),
            UnappliedFrame::OnDisk(_, location) => location.len as usize,
        };
        let frames: Vec<UnappliedFrame> = state
            .unapplied_frames
            .iter()
            .skip(frame_index)
            .take_while(|frame| budget.try_admit_frame(encoded_len_of(frame)))
            .cloned()
            .collect();
        (!frames.is_empty()).then_some(frames)
    }
}

/// Releases the spare capacity of a queue that is mostly empty.
fn shrink_if_mostly_empty<T>(queue: &mut VecDeque<T>) {
    if queue.capacity() > 64 && queue.len() < queue.capacity() / 4 {
        queue.shrink_to(2 * queue.len());
    }
}

impl TailState {
    /// Adds an applied frame. If it does not follow the last cached frame, as after a replay from disk, the cache is
    /// cleared first to stay contiguous.
    fn push(&mut self, frame: Frame) {
        if self
            .applied_frames
            .back()
            .is_some_and(|last_frame| last_frame.header.seq.next() != frame.header.seq)
        {
            self.applied_frames.clear();
            self.frame_positions_by_lane.clear();
        }
        let header = &frame.header;
        if header.is_gap() {
            // Only the index knows about gaps.
            self.frame_positions_by_lane.remove(&header.stored_lane());
        } else if header.kind == FrameKind::Events {
            self.frame_positions_by_lane
                .entry(header.stored_lane())
                .or_default()
                .push_back((header.previous_end(), header.seq));
        }
        self.applied_frames.push_back(frame);
    }
}

/// A byte limit that always admits at least one frame.
struct ReadByteLimit {
    remaining_bytes: usize,
    has_admitted_frame: bool,
}

impl ReadByteLimit {
    fn try_admit_frame(&mut self, bytes: usize) -> bool {
        let fits_budget = !self.has_admitted_frame || bytes <= self.remaining_bytes;
        self.has_admitted_frame = true;
        self.remaining_bytes = self.remaining_bytes.saturating_sub(bytes);
        fits_budget
    }
}

#[cfg(test)]
mod tests {
    use meridian_types::Partition;

    use super::*;
    use crate::tests_support::tick_frame;

    fn push(tail: &LogTail, frame: Frame) {
        let seq = frame.header.seq;
        tail.append(UnappliedFrame::InMemory(frame));
        tail.mark_applied(seq);
    }

    /// Returns the cache cost of one [`frame`].
    fn cache_bytes_per_frame() -> usize {
        tick_frame(1).encoded_len() + ESTIMATED_FRAME_OVERHEAD_BYTES
    }

    #[test]
    fn caches_newest_frames_within_capacity() {
        let frame_bytes = cache_bytes_per_frame();
        let tail = TailCache::new(3 * frame_bytes).new_tail();
        for seq in 1..=5 {
            push(&tail, tick_frame(seq));
        }
        assert!(tail.get(Seq(2)).is_none() && tail.frames_from(Seq(2), 1 << 20).is_none());
        assert_eq!(tail.get(Seq(3)).unwrap().header.seq, Seq(3));
        assert_eq!(tail.frames_from(Seq(4), 1 << 20).unwrap().len(), 2);
        assert_eq!(
            tail.frames_from(Seq(3), tick_frame(3).encoded_len()).unwrap().len(),
            1,
            "within the bytes"
        );
        assert_eq!(tail.frames_from(Seq(3), 1).unwrap().len(), 1, "but at least one");
        assert!(tail.frames_from(Seq(6), 1 << 20).is_none());
        push(&tail, tick_frame(9));
        assert!(tail.get(Seq(5)).is_none(), "a gap resets the cache");
        assert!(tail.get(Seq(9)).is_some());
    }

    #[test]
    fn evicts_oldest_frame_across_shards() {
        let cache = TailCache::new(3 * cache_bytes_per_frame());
        let (idle_tail, busy_tail) = (cache.new_tail(), cache.new_tail());
        push(&idle_tail, tick_frame(7));
        push(&busy_tail, tick_frame(1));
        push(&busy_tail, tick_frame(2));
        assert!(idle_tail.get(Seq(7)).is_some() && busy_tail.get(Seq(1)).is_some());
        push(&busy_tail, tick_frame(3));
        assert!(idle_tail.get(Seq(7)).is_none(), "the one that has all the load has all the room");
        push(&idle_tail, tick_frame(8));
        assert!(
            busy_tail.get(Seq(1)).is_none()
                && busy_tail.get(Seq(2)).is_some()
                && idle_tail.get(Seq(8)).is_some()
        );
        drop(busy_tail);
        push(&idle_tail, tick_frame(9));
        push(&idle_tail, tick_frame(10));
        assert_eq!(
            idle_tail.frames_from(Seq(8), 1 << 20).unwrap().len(),
            3,
            "a shard that is gone holds nothing"
        );
    }

    #[test]
    fn shrinks_queue_after_eviction() {
        let cache = TailCache::new(1000 * cache_bytes_per_frame());
        let (old_tail, new_tail) = (cache.new_tail(), cache.new_tail());
        (1..=1000).for_each(|seq| push(&old_tail, tick_frame(seq)));
        let capacity_before = old_tail.state.read().applied_frames.capacity();
        (1..=990).for_each(|seq| push(&new_tail, tick_frame(seq)));
        let capacity_after = old_tail.state.read().applied_frames.capacity();
        assert_eq!(old_tail.state.read().applied_frames.len(), 10);
        assert!(capacity_after < capacity_before / 8, "{capacity_after} of {capacity_before}");
    }

    #[test]
    fn unapplied_frames_are_only_for_followers_and_can_be_truncated() {
        let tail = TailCache::new(1 << 20).new_tail();
        tail.append(UnappliedFrame::OnDisk(
            Seq(1),
            FrameLocation { file_number: 0, byte_offset: 4096, len: 10 },
        ));
        for seq in 2..=5 {
            tail.append(UnappliedFrame::InMemory(tick_frame(seq)));
        }
        assert!(tail.get(Seq(2)).is_none() && tail.frames_from(Seq(2), 1 << 20).is_none());
        assert_eq!(tail.unapplied_frames_from(Seq(1), 1 << 20).unwrap().len(), 5);
        assert_eq!(tail.unapplied_frames_from(Seq(4), 1).unwrap().len(), 1);
        tail.truncate(Seq(3));
        assert!(tail.unapplied_frames_from(Seq(4), 1).is_none());
        tail.mark_applied(Seq(2));
        assert!(tail.unapplied_frames_from(Seq(2), 1).is_none());
        assert_eq!(tail.unapplied_frames_from(Seq(3), 1).unwrap().len(), 1);
        assert_eq!(tail.get(Seq(2)).unwrap().header.seq, Seq(2));
    }

    #[test]
    fn returns_cached_frames_of_a_lane() {
        let tail = TailCache::new(5 * cache_bytes_per_frame()).new_tail();
        // Alternate between two lanes, with two events in each frame.
        for seq in 1..=6u64 {
            let mut frame = tick_frame(seq);
            let header = &mut frame.header;
            (header.kind, header.partition, header.event_count) =
                (FrameKind::Events, Partition((seq % 2) as u32), 2);
            header.base_offset = Offset((seq - 1) / 2 * 2);
            push(&tail, frame);
        }
        let lane = tick_frame(2).header.stored_lane();
        let cached_seqs = |from, max_bytes| {
            tail.lane_frames(lane, Offset(from), max_bytes).map(|(frames, end)| {
                (frames.iter().map(|frame| frame.header.seq.0).collect::<Vec<_>>(), end.0)
            })
        };
        assert_eq!(cached_seqs(0, 1 << 20), Some((vec![2, 4, 6], 6)));
        assert_eq!(cached_seqs(3, 1 << 20), Some((vec![4, 6], 6)), "the first may begin before");
        assert_eq!(cached_seqs(2, 1), Some((vec![4], 6)), "within the bytes, but at least one");
        assert_eq!(cached_seqs(6, 1 << 20), Some((vec![], 6)));
        let other_lane = Lane { partition: Partition(1), ..lane };
        assert!(
            tail.lane_frames(other_lane, Offset(0), 1 << 20).is_none(),
            "its first frame is not held any more"
        );
        assert!(tail.lane_frames(Lane { partition: Partition(9), ..lane }, Offset(0), 1).is_none());
    }

    #[test]
    fn finds_a_lane_end_as_of_a_cached_frame() {
        let (tail, lane) =
            (TailCache::new(3 * cache_bytes_per_frame()).new_tail(), tick_frame(1).header.stored_lane());
        for seq in 1..=5 {
            let mut frame = tick_frame(seq);
            (frame.header.kind, frame.header.base_offset, frame.header.event_count) =
                (FrameKind::Events, Offset(10 * (seq - 1)), 10);
            push(&tail, frame);
        }
        let ends = [1, 2, 4, 5, 9].map(|seq| tail.lane_end_at(lane, Seq(seq)).map(|end| end.0));
        assert_eq!(ends, [None, Some(20), Some(40), Some(50), Some(50)]);
    }

    #[test]
    fn lists_lanes_with_new_cached_frames() {
        let tail = TailCache::new(3 * cache_bytes_per_frame()).new_tail();
        for seq in 1..=5 {
            let mut frame = tick_frame(seq);
            // The fourth frame belongs to no lane.
            if seq != 4 {
                (frame.header.kind, frame.header.partition) = (FrameKind::Events, Partition(seq as u32));
            }
            push(&tail, frame);
        }
        let list_partitions_changed_after = |after| {
            tail.lanes_written_after(Seq(after), Seq(5))
                .map(|lanes| lanes.iter().map(|lane| lane.partition.0).collect())
        };
        assert_eq!(list_partitions_changed_after(2), Some(vec![3, 5]));
        assert_eq!(list_partitions_changed_after(4), Some(vec![5]));
        assert_eq!(list_partitions_changed_after(5), Some(vec![]), "nothing has grown");
        assert_eq!(
            list_partitions_changed_after(1),
            None,
            "frame 2 is not held: what grew by it is not known"
        );
    }
}
