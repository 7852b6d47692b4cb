//! Caches each shard's newest frames in memory, so that live readers do not touch the disk.
//!
//! Applied frames are available to all readers, and unapplied frames only to followers.

use std::collections::{BTreeSet, HashMap, VecDeque};
use std::sync::{Arc, Weak};

use meridian_storage::{Frame, FrameKind, Place};
use meridian_types::{Lane, Offset, Seq};
use parking_lot::{Mutex, RwLock};

/// Estimated memory overhead of a cached frame: its allocation, and its slots in three queues, doubled for queues that
/// have just grown.
const FRAME_OVERHEAD: usize = 256;

/// The memory budget shared by the tails of all shards on a node. It keeps the newest applied frames across all shards,
/// so busy shards get most of the capacity.
#[derive(Debug)]
pub struct Tails {
    capacity: usize,
    order: Mutex<Order>,
}

/// All cached applied frames, oldest first.
#[derive(Debug, Default)]
struct Order {
    frames: VecDeque<(Weak<Tail>, Seq, usize)>,
    bytes: usize,
}

/// The cached end of one shard's log: as many consecutive frames up to the applied mark as fit, and every frame after
/// it.
#[derive(Debug)]
pub struct Tail {
    tails: Arc<Tails>,
    me: Weak<Tail>,
    held: RwLock<Held>,
}

#[derive(Debug, Default)]
struct Held {
    applied: VecDeque<Frame>,
    /// The base offset and seq of each lane's frames in `applied`.
    lanes: HashMap<Lane, VecDeque<(Offset, Seq)>>,
    unapplied: VecDeque<Unapplied>,
}

/// A frame above the applied mark.
#[derive(Clone, Debug)]
pub(crate) enum Unapplied {
    /// A frame that was appended since startup.
    InMemory(Frame),
    /// A frame that recovery found in the volume, and that is not in the index yet.
    OnDisk(Seq, Place),
}

impl Unapplied {
    fn seq(&self) -> Seq {
        match self {
            Self::InMemory(frame) => frame.header.seq,
            Self::OnDisk(seq, _) => *seq,
        }
    }
}

impl Tails {
    /// Creates a cache for at most `capacity` bytes of applied frames.
    pub fn new(capacity: usize) -> Arc<Self> {
        Arc::new(Self { capacity, order: Mutex::default() })
    }

    /// Creates an empty tail for a shard.
    pub fn tail(self: &Arc<Self>) -> Arc<Tail> {
        Arc::new_cyclic(|me| Tail { tails: self.clone(), me: me.clone(), held: RwLock::default() })
    }

    /// Accounts for a tail's newly applied frames, and evicts the oldest frames of any shard that exceed the capacity.
    fn hold(&self, tail: &Weak<Tail>, frames: impl Iterator<Item = (Seq, usize)>) {
        let mut oldest: Vec<(Weak<Tail>, Seq)> = Vec::new();
        {
            let mut order = self.order.lock();
            for (seq, bytes) in frames {
                order.bytes += bytes;
                order.frames.push_back((tail.clone(), seq, bytes));
            }
            while order.bytes > self.capacity {
                let Some((tail, seq, bytes)) = order.frames.pop_front() else { break };
                order.bytes -= bytes;
                match oldest.last_mut() {
                    Some((last, through)) if last.ptr_eq(&tail) => *through = seq,
                    _ => oldest.push((tail, seq)),
                }
            }
        }
        for (tail, through) in oldest {
            if let Some(tail) = tail.upgrade() {
                tail.drop_through(through);
            }
        }
    }
}

impl Tail {
    /// Evicts the applied frames up to and including `through`.
    fn drop_through(&self, through: Seq) {
        let mut held = self.held.write();
        let held = &mut *held;
        while let Some(oldest) = held.applied.pop_front_if(|frame| frame.header.seq <= through) {
            let lane = oldest.header.lane();
            if let Some(frames) = held.lanes.get_mut(&lane) {
                while frames.pop_front_if(|(_, seq)| *seq <= oldest.header.seq).is_some() {}
                if frames.is_empty() {
                    held.lanes.remove(&lane);
                } else {
                    shrink(frames);
                }
            }
        }
        // Release the memory, because other shards now use this share of the capacity.
        shrink(&mut held.applied);
    }

    /// Adds the next frame of the log, not applied yet.
    pub(crate) fn append(&self, frame: Unapplied) {
        self.held.write().unapplied.push_back(frame);
    }

    /// Removes the frames after `after`, which must all be unapplied.
    pub(crate) fn truncate(&self, after: Seq) {
        let mut held = self.held.write();
        while held.unapplied.pop_back_if(|frame| frame.seq() > after).is_some() {}
    }

    /// Marks the frames up to `through` as applied.
    pub(crate) fn applied(&self, through: Seq) {
        let mut added = Vec::new();
        {
            let mut held = self.held.write();
            while let Some(frame) = held.unapplied.pop_front_if(|frame| frame.seq() <= through) {
                if let Unapplied::InMemory(frame) = frame {
                    added.push((frame.header.seq, frame.encoded_len() + FRAME_OVERHEAD));
                    held.push(frame);
                }
            }
        }
        self.tails.hold(&self.me, added.into_iter());
    }

    /// Clears the applied frames after the log skipped dropped frames, because they are no longer contiguous with it.
    pub(crate) fn skip(&self) {
        let mut held = self.held.write();
        held.applied.clear();
        held.lanes.clear();
    }

    /// Stops serving a lane's frames before its new start offset.
    pub(crate) fn trim(&self, lane: Lane, start: Offset) {
        let mut held = self.held.write();
        if let Some(frames) = held.lanes.get_mut(&lane) {
            while frames.pop_front_if(|(base, _)| *base < start).is_some() {}
            if frames.is_empty() {
                held.lanes.remove(&lane);
            }
        }
    }

    /// Returns the applied frame at `seq`, if it is cached.
    pub fn get(&self, seq: Seq) -> Option<Frame> {
        let held = self.held.read();
        let first = held.applied.front()?.header.seq;
        let at = usize::try_from(seq.0.checked_sub(first.0)?).ok()?;
        held.applied.get(at).cloned()
    }

    /// Returns the lanes that have applied frames after `seq`. `None` if some of those frames are not cached.
    pub fn lanes_after(&self, seq: Seq) -> Option<BTreeSet<Lane>> {
        let held = self.held.read();
        let first = held.applied.front()?.header.seq;
        let at = usize::try_from(seq.next().0.checked_sub(first.0)?).ok()?;
        let grown = held.applied.iter().skip(at).filter(|frame| frame.header.kind == FrameKind::Events);
        Some(grown.map(|frame| frame.header.lane()).collect())
    }

    /// Returns the applied frames starting at `from`, up to `max_bytes` but at least one. `None` if `from` is not
    /// cached.
    pub fn from(&self, from: Seq, max_bytes: usize) -> Option<Vec<Frame>> {
        let held = self.held.read();
        let first = held.applied.front()?.header.seq;
        let at = usize::try_from(from.0.checked_sub(first.0)?).ok()?;
        let mut budget = Budget { left: max_bytes, any: false };
        let frames: Vec<Frame> = held
            .applied
            .iter()
            .skip(at)
            .take_while(|frame| budget.take(frame.encoded_len()))
            .cloned()
            .collect();
        (!frames.is_empty()).then_some(frames)
    }

    /// Returns a lane's applied frames starting at offset `from`, and its end offset. Reads up to `max_bytes`, but at
    /// least one frame if any exists. `None` if `from` is not cached.
    pub fn of_lane(&self, lane: Lane, from: Offset, max_bytes: usize) -> Option<(Vec<Frame>, Offset)> {
        let held = self.held.read();
        let first = held.applied.front()?.header.seq;
        let lane = held.lanes.get(&lane)?;
        let frame_at = |seq: Seq| held.applied.get(usize::try_from(seq.0.checked_sub(first.0)?).ok()?);
        let end = frame_at(lane.back()?.1)?.header.next_offset();
        if from >= end {
            return Some((Vec::new(), end));
        }
        // The frame that contains `from` is the last one that starts at or before it.
        let at = lane.partition_point(|(base, _)| *base <= from).checked_sub(1)?;
        let mut budget = Budget { left: max_bytes, any: false };
        let frames = lane.range(at..).map_while(|(_, seq)| frame_at(*seq));
        let frames = frames.take_while(|frame| budget.take(frame.encoded_len())).cloned().collect();
        Some((frames, end))
    }

    /// Returns the unapplied frames starting at `from`, up to `max_bytes` but at least one. `None` if `from` is applied
    /// or beyond the log end.
    pub(crate) fn unapplied(&self, from: Seq, max_bytes: usize) -> Option<Vec<Unapplied>> {
        let held = self.held.read();
        let first = held.unapplied.front()?.seq();
        let at = usize::try_from(from.0.checked_sub(first.0)?).ok()?;
        let mut budget = Budget { left: max_bytes, any: false };
        let len = |frame: &Unapplied| match frame {
            Unapplied::InMemory(frame) => frame.encoded_len(),
            Unapplied::OnDisk(_, place) => place.len as usize,
        };
        let frames: Vec<Unapplied> =
            held.unapplied.iter().skip(at).take_while(|frame| budget.take(len(frame))).cloned().collect();
        (!frames.is_empty()).then_some(frames)
    }
}

/// Releases the spare capacity of a queue that is mostly empty.
fn shrink<T>(queue: &mut VecDeque<T>) {
    if queue.capacity() > 64 && queue.len() < queue.capacity() / 4 {
        queue.shrink_to(2 * queue.len());
    }
}

impl Held {
    /// Adds an applied frame. A gap clears the cache first. Gaps follow a replay, whose frames are not in memory.
    fn push(&mut self, frame: Frame) {
        if self.applied.back().is_some_and(|last| last.header.seq.next() != frame.header.seq) {
            self.applied.clear();
            self.lanes.clear();
        }
        let header = &frame.header;
        if header.kind == FrameKind::Events {
            self.lanes.entry(header.lane()).or_default().push_back((header.base_offset, header.seq));
        }
        self.applied.push_back(frame);
    }
}

/// A byte limit that always admits at least one frame.
struct Budget {
    left: usize,
    any: bool,
}

impl Budget {
    fn take(&mut self, bytes: usize) -> bool {
        let fits = !self.any || bytes <= self.left;
        self.any = true;
        self.left = self.left.saturating_sub(bytes);
        fits
    }
}

#[cfg(test)]
mod tests {
    use meridian_types::Partition;

    use super::*;
    use crate::tests_support::frame;

    fn push(tail: &Tail, frame: Frame) {
        let seq = frame.header.seq;
        tail.append(Unapplied::InMemory(frame));
        tail.applied(seq);
    }

    /// Returns the cache cost of one [`frame`].
    fn cost() -> usize {
        frame(1).encoded_len() + FRAME_OVERHEAD
    }

    #[test]
    fn holds_the_newest_within_its_bytes() {
        let one = cost();
        let tail = Tails::new(3 * one).tail();
        for seq in 1..=5 {
            push(&tail, frame(seq));
        }
        assert!(tail.get(Seq(2)).is_none() && tail.from(Seq(2), 1 << 20).is_none());
        assert_eq!(tail.get(Seq(3)).unwrap().header.seq, Seq(3));
        assert_eq!(tail.from(Seq(4), 1 << 20).unwrap().len(), 2);
        assert_eq!(tail.from(Seq(3), frame(3).encoded_len()).unwrap().len(), 1, "within the bytes");
        assert_eq!(tail.from(Seq(3), 1).unwrap().len(), 1, "but at least one");
        assert!(tail.from(Seq(6), 1 << 20).is_none());
        push(&tail, frame(9));
        assert!(tail.get(Seq(5)).is_none(), "a gap starts it anew");
        assert!(tail.get(Seq(9)).is_some());
    }

    #[test]
    fn the_oldest_of_all_shards_goes_first() {
        let tails = Tails::new(3 * cost());
        let (idle, busy) = (tails.tail(), tails.tail());
        push(&idle, frame(7));
        push(&busy, frame(1));
        push(&busy, frame(2));
        assert!(idle.get(Seq(7)).is_some() && busy.get(Seq(1)).is_some());
        push(&busy, frame(3));
        assert!(idle.get(Seq(7)).is_none(), "the one that has all the load has all the room");
        push(&idle, frame(8));
        assert!(busy.get(Seq(1)).is_none() && busy.get(Seq(2)).is_some() && idle.get(Seq(8)).is_some());
        drop(busy);
        push(&idle, frame(9));
        push(&idle, frame(10));
        assert_eq!(idle.from(Seq(8), 1 << 20).unwrap().len(), 3, "a shard that is gone holds nothing");
    }

    #[test]
    fn the_room_of_frames_that_are_gone_is_given_back() {
        let tails = Tails::new(1000 * cost());
        let (before, now) = (tails.tail(), tails.tail());
        (1..=1000).for_each(|seq| push(&before, frame(seq)));
        let large = before.held.read().applied.capacity();
        (1..=990).for_each(|seq| push(&now, frame(seq)));
        let small = before.held.read().applied.capacity();
        assert_eq!(before.held.read().applied.len(), 10);
        assert!(small < large / 8, "{small} of {large}");
    }

    #[test]
    fn what_is_not_applied_is_shown_to_followers_alone_and_can_be_truncated() {
        let tail = Tails::new(1 << 20).tail();
        tail.append(Unapplied::OnDisk(Seq(1), Place { file: 0, at: 4096, len: 10 }));
        for seq in 2..=5 {
            tail.append(Unapplied::InMemory(frame(seq)));
        }
        assert!(tail.get(Seq(2)).is_none() && tail.from(Seq(2), 1 << 20).is_none());
        assert_eq!(tail.unapplied(Seq(1), 1 << 20).unwrap().len(), 5);
        assert_eq!(tail.unapplied(Seq(4), 1).unwrap().len(), 1);
        tail.truncate(Seq(3));
        assert!(tail.unapplied(Seq(4), 1).is_none());
        tail.applied(Seq(2));
        assert!(tail.unapplied(Seq(2), 1).is_none());
        assert_eq!(tail.unapplied(Seq(3), 1).unwrap().len(), 1);
        assert_eq!(tail.get(Seq(2)).unwrap().header.seq, Seq(2));
    }

    #[test]
    fn gives_a_lanes_frames_as_far_as_it_goes_back() {
        let tail = Tails::new(5 * cost()).tail();
        // Alternate between two lanes, with two events in each frame.
        for seq in 1..=6u64 {
            let mut frame = frame(seq);
            let header = &mut frame.header;
            (header.kind, header.partition, header.events) =
                (FrameKind::Events, Partition((seq % 2) as u32), 2);
            header.base_offset = Offset((seq - 1) / 2 * 2);
            push(&tail, frame);
        }
        let lane = frame(2).header.lane();
        let seqs = |from, max_bytes| {
            tail.of_lane(lane, Offset(from), max_bytes).map(|(frames, end)| {
                (frames.iter().map(|frame| frame.header.seq.0).collect::<Vec<_>>(), end.0)
            })
        };
        assert_eq!(seqs(0, 1 << 20), Some((vec![2, 4, 6], 6)));
        assert_eq!(seqs(3, 1 << 20), Some((vec![4, 6], 6)), "the first may begin before");
        assert_eq!(seqs(2, 1), Some((vec![4], 6)), "within the bytes, but at least one");
        assert_eq!(seqs(6, 1 << 20), Some((vec![], 6)));
        let other = Lane { partition: Partition(1), ..lane };
        assert!(tail.of_lane(other, Offset(0), 1 << 20).is_none(), "its first frame is not held any more");
        assert!(tail.of_lane(Lane { partition: Partition(9), ..lane }, Offset(0), 1).is_none());
    }

    #[test]
    fn tells_which_lanes_have_grown_as_far_as_it_goes_back() {
        let tail = Tails::new(3 * cost()).tail();
        for seq in 1..=5 {
            let mut frame = frame(seq);
            // The fourth frame belongs to no lane.
            if seq != 4 {
                (frame.header.kind, frame.header.partition) = (FrameKind::Events, Partition(seq as u32));
            }
            push(&tail, frame);
        }
        let grown = |after| {
            tail.lanes_after(Seq(after)).map(|lanes| lanes.iter().map(|lane| lane.partition.0).collect())
        };
        assert_eq!(grown(2), Some(vec![3, 5]));
        assert_eq!(grown(4), Some(vec![5]));
        assert_eq!(grown(5), Some(vec![]), "nothing has grown");
        assert_eq!(grown(1), None, "frame 2 is not held: what grew by it is not known");
    }
}
