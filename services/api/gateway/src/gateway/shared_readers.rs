//! Counts the readers of each stream on this node, and caches encoded responses for those readers to share.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::sync::{Arc, Weak};

use meridian_types::{Lane, Offset, StreamId};
use parking_lot::{Mutex, RwLock};

use meridian_transport::byte_budget::{ByteBudget, BytePermit};

/// Size limit for caching the encoded responses of one batch. Larger responses are not cached, because encoding them
/// again costs little more than copying them.
const MAX_CACHE_ENTRY_BYTES: usize = 16 * 1024;

/// Minimum number of readers for which a stream's responses are cached. With fewer, caching costs more than it saves.
const MIN_READERS_TO_SHARE_RESPONSES: usize = 8;
/// Size of each lane's cache. This holds about 90 ms of events for a stream with 4 partitions that receives 5,000
/// events of 1 KiB per second.
const MAX_LANE_CACHE_RESPONSE_BYTES: usize = 128 * 1024;
const MAX_LANE_CACHE_BATCHES: usize = 1024;
const MEMORY_BYTES_PER_LANE_CACHE: u64 =
    (MAX_LANE_CACHE_RESPONSE_BYTES + MAX_LANE_CACHE_BATCHES * size_of::<CachedBatch>()) as u64;

/// The encoding of responses. Readers that use the same encoding receive identical bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum ResponseEncoding {
    /// Responses carry whole batches, as stored in the log.
    Batches,
    /// Responses carry individual events, with no filter applied.
    Events,
}

/// Tracks the readers of each stream on this node, and caches encoded responses for those readers to share.
#[derive(Debug)]
pub(crate) struct SharedResponseCaches {
    streams: Mutex<BTreeMap<StreamId, Weak<StreamResponseCache>>>,
    memory_budget: Arc<ByteBudget>,
}

#[cfg(test)]
impl Default for SharedResponseCaches {
    fn default() -> Self {
        Self::new(super::budgets::InternalMemoryLimits::DEFAULT.response_cache_bytes)
    }
}

impl SharedResponseCaches {
    /// `cache_bytes` limits the cached responses of all streams together.
    pub fn new(cache_bytes: u64) -> Self {
        Self { streams: Mutex::default(), memory_budget: ByteBudget::new(cache_bytes) }
    }

    /// Registers a reader of `stream` for as long as the returned handle is held.
    pub fn register_reader(&self, stream: StreamId) -> Arc<StreamResponseCache> {
        let mut streams = self.streams.lock();
        if let Some(stream_readers) = streams.get(&stream).and_then(Weak::upgrade) {
            return stream_readers;
        }
        streams.retain(|_, stream_readers| stream_readers.strong_count() > 0);
        let stream_readers = Arc::new(StreamResponseCache {
            lane_caches: RwLock::default(),
            memory_budget: self.memory_budget.clone(),
        });
        streams.insert(stream, Arc::downgrade(&stream_readers));
        stream_readers
    }
}

/// The response caches shared by the readers of one stream. Each reader holds an `Arc` of this struct, so the reference
/// count gives the number of readers.
#[derive(Debug)]
pub(crate) struct StreamResponseCache {
    lane_caches: RwLock<BTreeMap<(Lane, ResponseEncoding), LaneResponseCache>>,
    memory_budget: Arc<ByteBudget>,
}

/// A ring buffer of a lane's most recent encoded responses.
#[derive(Debug)]
struct LaneResponseCache {
    response_bytes: VecDeque<u8>,
    /// The batches in `response_bytes`, in offset order.
    batches: VecDeque<CachedBatch>,
    _permit: BytePermit,
}

#[derive(Debug)]
struct CachedBatch {
    first_offset: Offset,
    next_offset: Offset,
    /// Flow-control credit that the batch's responses consume.
    flow_control_credit: u64,
    /// Byte position of the batch's responses, counted from the first byte ever cached for the lane.
    response_start_byte: u64,
    response_bytes: usize,
}

/// The result of copying from the cache.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct CopiedResponses {
    /// Number of batches whose responses were copied.
    pub batch_count: usize,
    /// Flow-control credit that the copied responses consume.
    pub flow_control_credit: u64,
}

impl StreamResponseCache {
    pub fn reader_count(self: &Arc<Self>) -> usize {
        Arc::strong_count(self)
    }

    /// Whether the stream has enough readers to make caching worthwhile.
    pub fn should_share_responses(self: &Arc<Self>) -> bool {
        self.reader_count() >= MIN_READERS_TO_SHARE_RESPONSES
    }

    /// Appends the cached responses for the longest prefix of `batches` that fits in `max_bytes`. Each batch is
    /// identified by its first offset and the offset after its last.
    pub fn copy_cached(
        &self,
        key: (Lane, ResponseEncoding),
        batches: impl Iterator<Item = (Offset, Offset)>,
        max_bytes: usize,
        out: &mut Vec<u8>,
    ) -> CopiedResponses {
        self.lane_caches
            .read()
            .get(&key)
            .map_or_else(CopiedResponses::default, |cached| cached.copy_responses(batches, max_bytes, out))
    }

    /// Caches a batch's encoded responses, with the flow-control credit needed to send them. Does nothing if the
    /// responses are too large or the memory budget is exhausted.
    pub fn cache_responses(
        &self,
        key: (Lane, ResponseEncoding),
        batch: (Offset, Offset),
        responses: &[u8],
        credit: u64,
    ) {
        if responses.len() > MAX_CACHE_ENTRY_BYTES {
            return;
        }
        let mut caches = self.lane_caches.write();
        let cache = match caches.entry(key) {
            Entry::Occupied(entry) => entry.into_mut(),
            Entry::Vacant(entry) => {
                let Some(permit) = self.memory_budget.try_acquire(MEMORY_BYTES_PER_LANE_CACHE) else {
                    return;
                };
                entry.insert(LaneResponseCache::new(permit))
            }
        };
        cache.add(batch, responses, credit);
    }
}

impl LaneResponseCache {
    /// Allocates the full capacity up front. The cache never grows.
    fn new(permit: BytePermit) -> Self {
        let response_bytes = VecDeque::with_capacity(MAX_LANE_CACHE_RESPONSE_BYTES);
        Self { response_bytes, batches: VecDeque::with_capacity(MAX_LANE_CACHE_BATCHES), _permit: permit }
    }

    fn add(
        &mut self,
        (first_offset, next_offset): (Offset, Offset),
        responses: &[u8],
        flow_control_credit: u64,
    ) {
        let newest_batch = self.batches.back();
        // Skip the batch if another reader already cached it or a later one.
        if newest_batch.is_some_and(|newest_batch| first_offset < newest_batch.next_offset) {
            return;
        }
        let response_start_byte = newest_batch
            .map_or(0, |newest_batch| newest_batch.response_start_byte + newest_batch.response_bytes as u64);
        debug_assert_eq!(
            self.batches.front().map_or(0, |oldest| response_start_byte - oldest.response_start_byte),
            self.response_bytes.len() as u64,
            "the ring buffer holds exactly the responses of the cached batches"
        );
        while self.batches.len() == MAX_LANE_CACHE_BATCHES
            || self.response_bytes.len() + responses.len() > MAX_LANE_CACHE_RESPONSE_BYTES
        {
            let Some(oldest_batch) = self.batches.pop_front() else { break };
            drop(self.response_bytes.drain(..oldest_batch.response_bytes));
        }
        self.response_bytes.extend(responses);
        self.batches.push_back(CachedBatch {
            first_offset,
            next_offset,
            flow_control_credit,
            response_start_byte,
            response_bytes: responses.len(),
        });
    }

    fn copy_responses(
        &self,
        batches: impl Iterator<Item = (Offset, Offset)>,
        max_bytes: usize,
        out: &mut Vec<u8>,
    ) -> CopiedResponses {
        let mut batches = batches.peekable();
        let Some(&(first_offset, _)) = batches.peek() else { return CopiedResponses::default() };
        let index = self.batches.partition_point(|cached| cached.first_offset < first_offset);
        let (mut copied, mut bytes) = (CopiedResponses::default(), 0);
        for (cached, requested_offsets) in self.batches.range(index..).zip(batches) {
            if (cached.first_offset, cached.next_offset) != requested_offsets
                || bytes + cached.response_bytes > max_bytes
            {
                break;
            }
            bytes += cached.response_bytes;
            copied.batch_count += 1;
            copied.flow_control_credit += cached.flow_control_credit;
        }
        if let (Some(oldest_batch), Some(cached)) = (self.batches.front(), self.batches.get(index)) {
            let start_byte = (cached.response_start_byte - oldest_batch.response_start_byte) as usize;
            copy_ring_buffer_range(&self.response_bytes, start_byte..start_byte + bytes, out);
        }
        copied
    }
}

/// Appends a range of the ring buffer, which may wrap around.
fn copy_ring_buffer_range(buffer: &VecDeque<u8>, range: Range<usize>, out: &mut Vec<u8>) {
    let (front, back) = buffer.as_slices();
    let wrap_index = front.len();
    out.extend_from_slice(&front[range.start.min(wrap_index)..range.end.min(wrap_index)]);
    out.extend_from_slice(
        &back[range.start.saturating_sub(wrap_index)..range.end.saturating_sub(wrap_index)],
    );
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
    fn cached_responses(
        stream_readers: &StreamResponseCache,
        key: (Lane, ResponseEncoding),
        batch: (u64, u64),
    ) -> Option<Vec<u8>> {
        let mut responses = Vec::new();
        let batch = (Offset(batch.0), Offset(batch.1));
        let copy_summary = stream_readers.copy_cached(key, [batch].into_iter(), usize::MAX, &mut responses);
        assert_eq!(copy_summary.batch_count == 0, responses.is_empty());
        (copy_summary.batch_count == 1).then_some(responses)
    }

    #[test]
    fn frees_cache_after_last_reader() {
        let shared_readers = SharedResponseCaches::default();
        let mut readers: Vec<_> =
            (1..MIN_READERS_TO_SHARE_RESPONSES).map(|_| shared_readers.register_reader(STREAM)).collect();
        let other_stream_readers = shared_readers.register_reader(StreamId(2));
        assert_eq!(
            (
                readers[0].reader_count(),
                readers[0].should_share_responses(),
                other_stream_readers.reader_count()
            ),
            (MIN_READERS_TO_SHARE_RESPONSES - 1, false, 1)
        );
        readers.push(shared_readers.register_reader(STREAM));
        assert!(readers[0].should_share_responses() && !other_stream_readers.should_share_responses());

        readers[0].cache_responses(
            (lane(0), ResponseEncoding::Batches),
            (Offset(0), Offset(1)),
            b"answers",
            7,
        );
        assert_eq!(shared_readers.memory_budget.used_bytes(), MEMORY_BYTES_PER_LANE_CACHE);
        drop(readers);
        assert_eq!(shared_readers.memory_budget.used_bytes(), 0);
        assert_eq!(
            cached_responses(
                &shared_readers.register_reader(STREAM),
                (lane(0), ResponseEncoding::Batches),
                (0, 1)
            ),
            None
        );
        assert_eq!(shared_readers.streams.lock().len(), 2, "its place is used again");
    }

    #[test]
    fn caches_per_lane_and_response_form() {
        let stream_readers = SharedResponseCaches::default().register_reader(STREAM);
        let cache_keys = [
            (lane(0), ResponseEncoding::Batches),
            (lane(0), ResponseEncoding::Events),
            (lane(1), ResponseEncoding::Batches),
        ];
        for (key, responses) in cache_keys.into_iter().zip([&b"one"[..], b"two", b"three"]) {
            assert_eq!(cached_responses(&stream_readers, key, (5, 7)), None);
            stream_readers.cache_responses(key, (Offset(5), Offset(7)), responses, 1);
            assert_eq!(cached_responses(&stream_readers, key, (5, 7)).as_deref(), Some(responses));
        }
        assert_eq!(cached_responses(&stream_readers, cache_keys[0], (5, 6)), None, "it is another batch");
        assert_eq!(cached_responses(&stream_readers, cache_keys[0], (6, 7)), None, "a part of it is");
        stream_readers.cache_responses(cache_keys[0], (Offset(5), Offset(7)), b"again", 1);
        stream_readers.cache_responses(cache_keys[0], (Offset(0), Offset(5)), b"before", 1);
        assert_eq!(cached_responses(&stream_readers, cache_keys[0], (5, 7)).as_deref(), Some(&b"one"[..]));
        assert_eq!(cached_responses(&stream_readers, cache_keys[0], (0, 5)), None, "the newest are kept");
    }

    #[test]
    fn bounds_memory_per_lane_and_in_total() {
        let shared_readers = SharedResponseCaches::default();
        let stream_readers = shared_readers.register_reader(STREAM);
        let cache_key = (lane(0), ResponseEncoding::Batches);
        for (len, max_batches) in [
            (0, MAX_LANE_CACHE_BATCHES),
            (MAX_CACHE_ENTRY_BYTES, MAX_LANE_CACHE_RESPONSE_BYTES / MAX_CACHE_ENTRY_BYTES),
        ] {
            let start_index = stream_readers
                .lane_caches
                .read()
                .get(&cache_key)
                .map_or(0, |cache| cache.batches.back().unwrap().next_offset.0);
            for batch_index in start_index..start_index + 2 * MAX_LANE_CACHE_BATCHES as u64 {
                stream_readers.cache_responses(
                    cache_key,
                    (Offset(batch_index), Offset(batch_index + 1)),
                    &vec![1; len],
                    1,
                );
            }
            let cache = stream_readers.lane_caches.read();
            let cache = &cache[&cache_key];
            assert_eq!(cache.batches.len(), max_batches);
            let capacity =
                cache.response_bytes.capacity() + cache.batches.capacity() * size_of::<CachedBatch>();
            assert_eq!(capacity as u64, MEMORY_BYTES_PER_LANE_CACHE);
        }
        stream_readers.cache_responses(
            (lane(1), ResponseEncoding::Batches),
            (Offset(0), Offset(1)),
            &vec![1; MAX_CACHE_ENTRY_BYTES + 1],
            1,
        );
        assert_eq!(
            cached_responses(&stream_readers, (lane(1), ResponseEncoding::Batches), (0, 1)),
            None,
            "it is too long"
        );

        for partition in 0..1000 {
            stream_readers.cache_responses(
                (lane(partition), ResponseEncoding::Events),
                (Offset(0), Offset(1)),
                b"1",
                1,
            );
        }
        assert!(shared_readers.memory_budget.used_bytes() <= shared_readers.memory_budget.capacity_bytes());
        let lanes = stream_readers.lane_caches.read().len() as u64;
        assert_eq!(lanes, shared_readers.memory_budget.capacity_bytes() / MEMORY_BYTES_PER_LANE_CACHE);
        assert_eq!(cached_responses(&stream_readers, (lane(999), ResponseEncoding::Events), (0, 1)), None);
    }

    #[test]
    fn copies_cached_responses_from_any_offset() {
        for seed in 0..20 {
            let mut rng = StdRng::seed_from_u64(seed);
            let stream_readers = SharedResponseCaches::default().register_reader(STREAM);
            let key = (lane(0), ResponseEncoding::Batches);
            let mut history: Vec<((Offset, Offset), Vec<u8>)> = Vec::new();
            for round in 0..400_u64 {
                let next_offset = history.last().map_or(Offset(0), |((_, next_offset), _)| *next_offset);
                // Occasionally leave a gap between batches.
                let first_offset = next_offset.plus(rng.random_range(0..10) / 9);
                let batch = (first_offset, first_offset.plus(rng.random_range(1..4)));
                let responses = vec![round as u8; rng.random_range(1..4000)];
                stream_readers.cache_responses(key, batch, &responses, responses.len() as u64);
                history.push((batch, responses));

                let start_index = rng.random_range(history.len().saturating_sub(100)..history.len());
                let max_bytes = rng.random_range(1..100_000);
                let mut output = vec![7];
                let requested_offsets = history[start_index..].iter().map(|(batch, _)| *batch);
                let copy_result = stream_readers.copy_cached(key, requested_offsets, max_bytes, &mut output);
                let expected = history[start_index..start_index + copy_result.batch_count]
                    .iter()
                    .map(|(_, responses)| &responses[..]);
                let expected: Vec<u8> = expected.collect::<Vec<_>>().concat();
                assert_eq!((output[0], &output[1..]), (7, &expected[..]), "seed {seed}, round {round}");
                assert_eq!(copy_result.flow_control_credit, expected.len() as u64);
                let has_copied_all = start_index + copy_result.batch_count == history.len();
                let is_full =
                    || expected.len() + history[start_index + copy_result.batch_count].1.len() > max_bytes;
                let is_cached = |batch_index: usize| {
                    let bytes_since_batch: usize =
                        history[batch_index..].iter().map(|(_, responses)| responses.len()).sum();
                    bytes_since_batch <= MAX_LANE_CACHE_RESPONSE_BYTES
                };
                assert!(has_copied_all || is_full() || !is_cached(start_index), "seed {seed}, round {round}");
            }
        }
    }
}
