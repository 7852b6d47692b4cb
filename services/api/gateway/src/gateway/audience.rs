//! Counts the readers of each stream on this node, and caches encoded responses so that they can share them.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::sync::{Arc, Weak};

use meridian_types::{Lane, Offset, StreamId};
use parking_lot::{Mutex, RwLock};

use meridian_transport::byte_budget::{ByteBudget, BytePermit};

/// Total memory for cached responses, across all streams.
pub const SHARED_ANSWER_BYTES: u64 = 16 << 20;
/// Maximum cached size of one batch's responses. Encoding larger ones costs little more than copying them.
const SHARED_AT_MOST: usize = 16 * 1024;

/// With fewer readers, caching costs more than it saves, so each reader encodes its own responses.
const SHARED_BY: usize = 8;
/// Cache size per lane. At 5,000 events of 1 KiB per second over 4 partitions, it fills in 90 ms.
const KEPT_BYTES: usize = 128 * 1024;
const KEPT_BATCHES: usize = 1024;
const KEPT_MEMORY: u64 = (KEPT_BYTES + KEPT_BATCHES * size_of::<Batch>()) as u64;

/// The encoding of responses. Readers that use the same form receive identical bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Form {
    /// Batches as they are stored.
    Batches,
    /// Individual events, unfiltered.
    Events,
}

/// The shared reader state of all streams.
#[derive(Debug)]
pub(crate) struct Audiences {
    streams: Mutex<BTreeMap<StreamId, Weak<Audience>>>,
    room: Arc<ByteBudget>,
}

impl Default for Audiences {
    fn default() -> Self {
        Self { streams: Mutex::default(), room: ByteBudget::new(SHARED_ANSWER_BYTES) }
    }
}

impl Audiences {
    /// Registers a reader of `stream` for as long as the returned handle is held.
    pub fn join(&self, stream: StreamId) -> Arc<Audience> {
        let mut streams = self.streams.lock();
        if let Some(audience) = streams.get(&stream).and_then(Weak::upgrade) {
            return audience;
        }
        streams.retain(|_, audience| audience.strong_count() > 0);
        let audience = Arc::new(Audience { kept: RwLock::default(), room: self.room.clone() });
        streams.insert(stream, Arc::downgrade(&audience));
        audience
    }
}

/// The response caches shared by the readers of one stream. The reference count is the number of readers.
#[derive(Debug)]
pub(crate) struct Audience {
    kept: RwLock<BTreeMap<(Lane, Form), Kept>>,
    room: Arc<ByteBudget>,
}

/// A ring buffer of a lane's most recent encoded responses.
#[derive(Debug)]
struct Kept {
    answers: VecDeque<u8>,
    /// The batches in `responses`, in offset order.
    batches: VecDeque<Batch>,
    _room: BytePermit,
}

#[derive(Debug)]
struct Batch {
    first: Offset,
    next: Offset,
    /// Flow-control credit that the batch's responses consume.
    credit: u64,
    /// Byte position of the batch's responses, counted from the first byte ever cached for the lane.
    at: u64,
    bytes: usize,
}

/// The result of copying from the cache.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Copied {
    /// Number of batches whose responses were copied.
    pub batches: usize,
    /// Flow-control credit that the copied responses consume.
    pub credit: u64,
}

impl Audience {
    pub fn readers(self: &Arc<Self>) -> usize {
        Arc::strong_count(self)
    }

    /// Whether the stream has enough readers to make caching worthwhile.
    pub fn shares(self: &Arc<Self>) -> bool {
        self.readers() >= SHARED_BY
    }

    /// Appends the cached responses for the longest prefix of `batches` that fits in `max_bytes`. Each batch is
    /// identified by its first offset and the offset after its last.
    pub fn copy(
        &self,
        of: (Lane, Form),
        batches: impl Iterator<Item = (Offset, Offset)>,
        most: usize,
        into: &mut Vec<u8>,
    ) -> Copied {
        self.kept.read().get(&of).map_or_else(Copied::default, |kept| kept.copy(batches, most, into))
    }

    /// Caches a batch's responses and their credit. Does nothing if they are too large or the budget is exhausted.
    pub fn keep(&self, of: (Lane, Form), batch: (Offset, Offset), answers: &[u8], credit: u64) {
        if answers.len() > SHARED_AT_MOST {
            return;
        }
        let mut kept = self.kept.write();
        let kept = match kept.entry(of) {
            Entry::Occupied(kept) => kept.into_mut(),
            Entry::Vacant(place) => {
                let Some(room) = self.room.take(KEPT_MEMORY) else { return };
                place.insert(Kept::new(room))
            }
        };
        kept.add(batch, answers, credit);
    }
}

impl Kept {
    /// Allocates the full capacity up front. The cache never grows.
    fn new(room: BytePermit) -> Self {
        let answers = VecDeque::with_capacity(KEPT_BYTES);
        Self { answers, batches: VecDeque::with_capacity(KEPT_BATCHES), _room: room }
    }

    fn add(&mut self, (first, next): (Offset, Offset), answers: &[u8], credit: u64) {
        let last = self.batches.back();
        // Another reader already cached this batch, or this reader is lagging.
        if last.is_some_and(|last| first < last.next) {
            return;
        }
        let at = last.map_or(0, |last| last.at + last.bytes as u64);
        while self.batches.len() == KEPT_BATCHES || self.answers.len() + answers.len() > KEPT_BYTES {
            let Some(oldest) = self.batches.pop_front() else { break };
            drop(self.answers.drain(..oldest.bytes));
        }
        self.answers.extend(answers);
        self.batches.push_back(Batch { first, next, credit, at, bytes: answers.len() });
    }

    fn copy(
        &self,
        batches: impl Iterator<Item = (Offset, Offset)>,
        most: usize,
        into: &mut Vec<u8>,
    ) -> Copied {
        let mut batches = batches.peekable();
        let Some(&(first, _)) = batches.peek() else { return Copied::default() };
        let place = self.batches.partition_point(|kept| kept.first < first);
        let (mut copied, mut bytes) = (Copied::default(), 0);
        for (kept, wanted) in self.batches.range(place..).zip(batches) {
            if (kept.first, kept.next) != wanted || bytes + kept.bytes > most {
                break;
            }
            bytes += kept.bytes;
            copied.batches += 1;
            copied.credit += kept.credit;
        }
        if let (Some(oldest), Some(kept)) = (self.batches.front(), self.batches.get(place)) {
            let start = (kept.at - oldest.at) as usize;
            append(&self.answers, start..start + bytes, into);
        }
        copied
    }
}

/// Appends a range of the ring buffer, which may wrap around.
fn append(kept: &VecDeque<u8>, part: Range<usize>, into: &mut Vec<u8>) {
    let (front, back) = kept.as_slices();
    let middle = front.len();
    into.extend_from_slice(&front[part.start.min(middle)..part.end.min(middle)]);
    into.extend_from_slice(&back[part.start.saturating_sub(middle)..part.end.saturating_sub(middle)]);
}

#[cfg(test)]
mod tests {
    use meridian_types::{Origin, Partition, RegionId};
    use rand::rngs::StdRng;
    use rand::{RngExt as _, SeedableRng as _};

    use super::*;

    const STREAM: StreamId = StreamId(1);

    fn lane(partition: u32) -> Lane {
        Lane { stream: STREAM, partition: Partition(partition), origin: Origin::first(RegionId(1)) }
    }

    /// Returns the cached responses for one batch, if any.
    fn kept(audience: &Audience, of: (Lane, Form), batch: (u64, u64)) -> Option<Vec<u8>> {
        let mut answers = Vec::new();
        let batch = (Offset(batch.0), Offset(batch.1));
        let copied = audience.copy(of, [batch].into_iter(), usize::MAX, &mut answers);
        assert_eq!(copied.batches == 0, answers.is_empty());
        (copied.batches == 1).then_some(answers)
    }

    #[test]
    fn an_audience_lasts_as_long_as_anybody_reads() {
        let audiences = Audiences::default();
        let mut readers: Vec<_> = (1..SHARED_BY).map(|_| audiences.join(STREAM)).collect();
        let other = audiences.join(StreamId(2));
        assert_eq!((readers[0].readers(), readers[0].shares(), other.readers()), (SHARED_BY - 1, false, 1));
        readers.push(audiences.join(STREAM));
        assert!(readers[0].shares() && !other.shares());

        readers[0].keep((lane(0), Form::Batches), (Offset(0), Offset(1)), b"answers", 7);
        assert_eq!(audiences.room.taken(), KEPT_MEMORY);
        drop(readers);
        assert_eq!(audiences.room.taken(), 0);
        assert_eq!(kept(&audiences.join(STREAM), (lane(0), Form::Batches), (0, 1)), None);
        assert_eq!(audiences.streams.lock().len(), 2, "its place is used again");
    }

    #[test]
    fn each_lane_and_form_has_its_own_answers() {
        let audience = Audiences::default().join(STREAM);
        let all = [(lane(0), Form::Batches), (lane(0), Form::Events), (lane(1), Form::Batches)];
        for (of, answers) in all.into_iter().zip([&b"one"[..], b"two", b"three"]) {
            assert_eq!(kept(&audience, of, (5, 7)), None);
            audience.keep(of, (Offset(5), Offset(7)), answers, 1);
            assert_eq!(kept(&audience, of, (5, 7)).as_deref(), Some(answers));
        }
        assert_eq!(kept(&audience, all[0], (5, 6)), None, "it is another batch");
        assert_eq!(kept(&audience, all[0], (6, 7)), None, "a part of it is");
        audience.keep(all[0], (Offset(5), Offset(7)), b"again", 1);
        audience.keep(all[0], (Offset(0), Offset(5)), b"before", 1);
        assert_eq!(kept(&audience, all[0], (5, 7)).as_deref(), Some(&b"one"[..]));
        assert_eq!(kept(&audience, all[0], (0, 5)), None, "the newest are kept");
    }

    #[test]
    fn memory_is_bounded_by_lane_and_in_all() {
        let audiences = Audiences::default();
        let audience = audiences.join(STREAM);
        let of = (lane(0), Form::Batches);
        for (len, most) in [(0, KEPT_BATCHES), (SHARED_AT_MOST, KEPT_BYTES / SHARED_AT_MOST)] {
            let from = audience.kept.read().get(&of).map_or(0, |kept| kept.batches.back().unwrap().next.0);
            for at in from..from + 2 * KEPT_BATCHES as u64 {
                audience.keep(of, (Offset(at), Offset(at + 1)), &vec![1; len], 1);
            }
            let kept = audience.kept.read();
            let kept = &kept[&of];
            assert_eq!(kept.batches.len(), most);
            let capacity = kept.answers.capacity() + kept.batches.capacity() * size_of::<Batch>();
            assert_eq!(capacity as u64, KEPT_MEMORY);
        }
        audience.keep((lane(1), Form::Batches), (Offset(0), Offset(1)), &vec![1; SHARED_AT_MOST + 1], 1);
        assert_eq!(kept(&audience, (lane(1), Form::Batches), (0, 1)), None, "it is too long");

        for partition in 0..1000 {
            audience.keep((lane(partition), Form::Events), (Offset(0), Offset(1)), b"1", 1);
        }
        assert!(audiences.room.taken() <= SHARED_ANSWER_BYTES);
        let lanes = audience.kept.read().len() as u64;
        assert_eq!(lanes, SHARED_ANSWER_BYTES / KEPT_MEMORY);
        assert_eq!(kept(&audience, (lane(999), Form::Events), (0, 1)), None);
    }

    #[test]
    fn readers_get_what_was_kept_wherever_they_are() {
        for seed in 0..20 {
            let mut rng = StdRng::seed_from_u64(seed);
            let audience = Audiences::default().join(STREAM);
            let of = (lane(0), Form::Batches);
            let mut all: Vec<((Offset, Offset), Vec<u8>)> = Vec::new();
            for round in 0..400_u64 {
                let next = all.last().map_or(Offset(0), |((_, next), _)| *next);
                // Occasionally leave a gap between batches.
                let first = next.plus(rng.random_range(0..10) / 9);
                let batch = (first, first.plus(rng.random_range(1..4)));
                let answers = vec![round as u8; rng.random_range(1..4000)];
                audience.keep(of, batch, &answers, answers.len() as u64);
                all.push((batch, answers));

                let from = rng.random_range(all.len().saturating_sub(100)..all.len());
                let most = rng.random_range(1..100_000);
                let mut got = vec![7];
                let wanted = all[from..].iter().map(|(batch, _)| *batch);
                let copied = audience.copy(of, wanted, most, &mut got);
                let expected = all[from..from + copied.batches].iter().map(|(_, answers)| &answers[..]);
                let expected: Vec<u8> = expected.collect::<Vec<_>>().concat();
                assert_eq!((got[0], &got[1..]), (7, &expected[..]), "seed {seed}, round {round}");
                assert_eq!(copied.credit, expected.len() as u64);
                let is_all = from + copied.batches == all.len();
                let is_full = || expected.len() + all[from + copied.batches].1.len() > most;
                let is_kept = |at: usize| {
                    let after: usize = all[at..].iter().map(|(_, answers)| answers.len()).sum();
                    after <= KEPT_BYTES
                };
                assert!(is_all || is_full() || !is_kept(from), "seed {seed}, round {round}");
            }
        }
    }
}
