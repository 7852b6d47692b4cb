//! Finds the late events of a home stream that readers must not receive: retried batches and, in a compacted topic, the
//! values of keys that a newer home has written.
//!
//! A filter depends only on the events between the old home's cut and the late span. Their order is final, so every node
//! computes the same filter, unless some of them were deleted. A node builds it in the background on first use, and caches it.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use meridian_batch::{
    BatchError, BatchLimits, BatchRecordIter, BatchView, Record, clear_transactional_flag, decode_batch,
};
use meridian_reads::gap_search::ReadMode;
use meridian_reads::lane_read::{LaneBatch, damaged_batch_error};
use meridian_reads::lane_reader::{LaneReader, RemoteRangesCache};
use meridian_reads::peers::PeerError;
use meridian_reads::read_source::ReadSource;
use meridian_reads::reads::ReadRouter;
use meridian_reads::residency::stores_stream;
use meridian_reads::routed_read::read_lane_in_region;
use meridian_reads::state_rows::StateRowQuery;
use meridian_reads::visibility::quarantine_end;
use meridian_shard::retry_rows::{
    MAX_RETRY_ROWS_PER_SPAN, fingerprint, is_repartitioned, parse_retry_row, retry_rows_prefix,
};
use meridian_storage::index::{MAX_RECENT_BATCHES, TransactionStatus};
use meridian_transport::byte_budget::ByteBudget;
use meridian_types::home::{SegmentKind, Span, StreamHome};
use meridian_types::{Lane, Offset, Partition, partition_for_key};
use parking_lot::Mutex;
use tokio::sync::{Semaphore, watch};
use tokio::time::{Instant, sleep, timeout};

/// Number of offsets that are searched for retries at each end of a span. A producer retries either when the new home
/// starts, or when its own region reconnects, which is also when the late events arrive and the span ends.
///
/// The search finds the retries that have no retry row: below feature level 14, past the limit on rows, or if the leader
/// failed between a batch and its row.
const RETRY_SEARCH_OFFSETS: u64 = 100_000;
/// Number of late offsets that one filter covers. Limits the memory for keys during a scan.
const OFFSETS_PER_FILTER: u64 = 400_000;
const MAX_CONCURRENT_SCANS: usize = 4;
const BYTES_PER_READ: usize = 1 << 20;
/// How long a read waits for a scan. Short, because the reader holds memory and has other lanes to read.
const SCAN_WAIT_TIMEOUT: Duration = Duration::from_millis(25);
const SCAN_RETRY_DELAY: Duration = Duration::from_secs(1);
const FILTER_IDLE_TIMEOUT: Duration = Duration::from_secs(600);

/// Whether a newer home has written a late event's key. If several statuses apply, the greatest counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum KeyStatus {
    Current,
    /// Newer events were deleted, or the outcome of their transaction is unknown.
    Unknown,
    /// Depends on an open transaction or an unreachable region. Never part of a filter.
    Pending,
    Superseded,
}

/// Identifies the hidden events in a part of a late span.
#[derive(Default)]
pub(crate) struct LateFilter {
    /// Fingerprints of the other homes' batches that may be retries, and of abandoned batches.
    pub fingerprints: HashSet<u64>,
    pub first_offset: Offset,
    /// The status of each event's key, from `first_offset` on. Empty unless the topic is compacted.
    pub key_statuses: Vec<KeyStatus>,
}

impl LateFilter {
    /// Whether another copy of the batch precedes it in the stream's order, or its producer abandoned it.
    pub fn was_retried(&self, records: &BatchRecordIter) -> bool {
        !self.fingerprints.is_empty() && self.fingerprints.contains(&fingerprint(records.clone()))
    }

    /// Joins two filters for a batch that spans both. Only `next` knows the later events, because the scan of this one
    /// may have read a replica on which log compaction has split the batch.
    fn followed_by(&self, next: &Self) -> Self {
        let mut key_statuses = self.key_statuses.clone();
        key_statuses.resize((next.first_offset.0 - self.first_offset.0) as usize, KeyStatus::Current);
        key_statuses.extend(&next.key_statuses);
        Self { fingerprints: self.fingerprints.clone(), first_offset: self.first_offset, key_statuses }
    }

    pub fn key_status(&self, record: &Record) -> KeyStatus {
        let index = record.offset.0.checked_sub(self.first_offset.0).filter(|_| record.event.key.is_some());
        index.and_then(|index| self.key_statuses.get(index as usize)).copied().unwrap_or(KeyStatus::Current)
    }
}

fn hash_key(key: &[u8]) -> u64 {
    let mut hasher = DefaultHasher::new();
    key.hash(&mut hasher);
    hasher.finish()
}

pub(crate) fn decode(batch: LaneBatch) -> Result<BatchRecordIter, BatchError> {
    decode_batch(clear_transactional_flag(batch.batch), &BatchLimits::FOR_STORED_BATCHES)
}

/// Returns the index of the segment during which a span's events were written. For a late span, that is the segment from
/// which they were cut off.
fn writing_segment(home: &StreamHome, span: &Span) -> usize {
    if !span.is_late {
        return span.segment_index;
    }
    let segments = &home.segments[..=span.segment_index];
    let index = segments
        .iter()
        .rposition(|segment| segment.origin == span.origin && segment.kind != SegmentKind::Late);
    index.unwrap_or(0)
}

/// Returns the spans of other origins between a late span and its cut.
fn spans_since_cut(home: &StreamHome, partition: Partition, late_span: &Span) -> Vec<Span> {
    let indexes = writing_segment(home, late_span)..late_span.segment_index;
    home.spans(partition)
        .filter(|span| indexes.contains(&span.segment_index) && span.origin != late_span.origin)
        .collect()
}

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
struct FilterKey {
    lane: Lane,
    first_offset: Offset,
    is_compacted: bool,
    /// A later forced move can exclude transactions that the filter has counted.
    home_term: u16,
}

/// Holds `None` during the scan. The channel closes without a filter if the scan fails.
type FilterReceiver = watch::Receiver<Option<Arc<LateFilter>>>;

pub(crate) struct LateFilterCache {
    /// Each filter with the time of its last use.
    filters: Mutex<HashMap<FilterKey, (Instant, FilterReceiver)>>,
    scan_permits: Arc<Semaphore>,
}

impl Default for LateFilterCache {
    fn default() -> Self {
        Self { filters: Mutex::default(), scan_permits: Arc::new(Semaphore::new(MAX_CONCURRENT_SCANS)) }
    }
}

impl LateFilterCache {
    /// Returns the filter for the late batch at `offsets`, or `None` if the filter is not ready yet.
    pub async fn get(
        &self,
        reads: &ReadRouter,
        home: &StreamHome,
        lane: Lane,
        offsets: Range<Offset>,
        is_compacted: bool,
    ) -> Option<Arc<LateFilter>> {
        let mut filter = self.get_at(reads, home, lane, offsets.start, is_compacted).await?;
        let mut boundary = filter.first_offset.plus(OFFSETS_PER_FILTER);
        while is_compacted && boundary < offsets.end {
            let next = self.get_at(reads, home, lane, boundary, is_compacted).await?;
            (filter, boundary) = (Arc::new(filter.followed_by(&next)), boundary.plus(OFFSETS_PER_FILTER));
        }
        Some(filter)
    }

    async fn get_at(
        &self,
        reads: &ReadRouter,
        home: &StreamHome,
        lane: Lane,
        base_offset: Offset,
        is_compacted: bool,
    ) -> Option<Arc<LateFilter>> {
        let late_span = home.span_of(lane.partition, lane.origin, base_offset)?;
        let first_offset =
            Offset(base_offset.0 - (base_offset.0 - late_span.lane_start.0) % OFFSETS_PER_FILTER);
        let key = FilterKey { lane, first_offset, is_compacted, home_term: home.term };
        let mut receiver = self.get_or_start_scan(reads, home, late_span, key);
        let filter = timeout(SCAN_WAIT_TIMEOUT, receiver.wait_for(Option::is_some)).await.ok()?.ok()?;
        filter.clone()
    }

    fn get_or_start_scan(
        &self,
        reads: &ReadRouter,
        home: &StreamHome,
        late_span: Span,
        key: FilterKey,
    ) -> FilterReceiver {
        let mut filters = self.filters.lock();
        if let Some((used_at, receiver)) = filters.get_mut(&key)
            && (receiver.has_changed().is_ok() || receiver.borrow().is_some())
        {
            *used_at = Instant::now();
            return receiver.clone();
        }
        filters.retain(|_, (used_at, _)| used_at.elapsed() < FILTER_IDLE_TIMEOUT);
        let (sender, receiver) = watch::channel(None);
        filters.insert(key, (Instant::now(), receiver.clone()));
        let scan = FilterScan { reads: reads.clone(), home: home.clone(), late_span, key };
        let permits = self.scan_permits.clone();
        tokio::spawn(async move {
            let result = tokio::select! {
                result = Box::pin(scan.run(&permits)) => result,
                () = scan.reads.wait_until_draining() => Err(PeerError::Unreachable("the node is stopping".to_owned())),
            };
            drop(scan);
            match result {
                Ok(filter) => {
                    sender.send_replace(Some(Arc::new(filter)));
                    return;
                }
                Err(PeerError::Unreachable(reason)) => {
                    tracing::debug!(lane = %key.lane, reason, "late events are waiting for the events before them");
                }
                Err(PeerError::Rejected(error)) => {
                    tracing::warn!(lane = %key.lane, %error, "cannot deliver late events, because earlier events are unreadable");
                }
            }
            sleep(SCAN_RETRY_DELAY).await;
        });
        receiver
    }
}

/// Collects each producer's first batches in a range. Only they can be retries, because a producer has no more in flight.
#[derive(Default)]
struct FirstBatches {
    counts_by_producer: HashMap<i64, usize>,
    fingerprints: Vec<u64>,
}

impl FirstBatches {
    fn add(&mut self, batch: LaneBatch) -> Result<(), BatchError> {
        let view = BatchView::new(&batch.batch)?;
        if view.producer_id().0 >= 0 && !view.is_transactional() {
            let count = self.counts_by_producer.entry(view.producer_id().0).or_default();
            *count += 1;
            if *count <= MAX_RECENT_BATCHES {
                self.fingerprints.push(fingerprint(decode(batch)?));
            }
        }
        Ok(())
    }
}

/// Collects the other partitions to which a retried `Publish` call could have sent a late batch.
struct RetryPartitions {
    late_partition: Partition,
    partition_counts: Vec<u32>,
    partitions: BTreeSet<Partition>,
}

impl RetryPartitions {
    fn add(&mut self, batch: LaneBatch) -> Result<(), BatchError> {
        let view = BatchView::new(&batch.batch)?;
        let producer = view.producer_id().0;
        if producer < 0 || view.is_transactional() {
            return Ok(());
        }
        // All events of an idempotent call go to one partition. Those without a key follow the producer ID.
        let key = decode(batch)?.next().and_then(|record| record.event.key);
        let partitions = self.partition_counts.iter().map(|&count| match &key {
            Some(key) => partition_for_key(key, count),
            None => Partition(producer as u32 % count),
        });
        let late = self.late_partition;
        self.partitions.extend(partitions.skip_while(|other| *other != late).filter(|other| *other != late));
        Ok(())
    }
}

/// Collects the keys of late events, and then removes those that a newer home has written.
struct LateKeys {
    filter_key: FilterKey,
    /// The stream's past and current partition counts.
    partition_counts: Vec<u32>,
    /// The partitions in which a newer home may have written the keys.
    partitions: BTreeSet<Partition>,
    /// The hash of each event's key, from the filter's first offset on.
    hashes: Vec<Option<u64>>,
    /// The keys that are not known to be superseded.
    remaining: HashMap<u64, KeyStatus>,
}

impl LateKeys {
    fn new(filter_key: FilterKey, partition_counts: Vec<u32>) -> Self {
        let partitions = BTreeSet::from([filter_key.lane.partition]);
        Self { filter_key, partition_counts, partitions, hashes: Vec::new(), remaining: HashMap::new() }
    }

    fn add(&mut self, batch: LaneBatch) -> Result<(), BatchError> {
        let FilterKey { lane, first_offset, .. } = self.filter_key;
        if BatchView::new(&batch.batch)?.is_transactional() {
            return Ok(());
        }
        // A batch can start in the previous filter, and later be split by log compaction.
        for Record { offset, event } in decode(batch)?.filter(|record| record.offset >= first_offset) {
            let Some(key) = event.key else { continue };
            let hash = hash_key(&key);
            self.hashes.resize((offset.0 - first_offset.0) as usize, None);
            self.hashes.push(Some(hash));
            self.remaining.insert(hash, KeyStatus::Current);
            let partitions = self.partition_counts.iter().map(|count| partition_for_key(&key, *count));
            self.partitions.extend(partitions.skip_while(|partition| *partition != lane.partition));
        }
        Ok(())
    }

    fn apply_newer_batch(&mut self, batch: LaneBatch) -> Result<(), BatchError> {
        let new_status = match batch.transaction_status {
            TransactionStatus::Aborted => return Ok(()),
            TransactionStatus::Unknown => KeyStatus::Unknown,
            TransactionStatus::Open => KeyStatus::Pending,
            TransactionStatus::Committed => KeyStatus::Superseded,
        };
        for hash in decode(batch)?.filter_map(|record| record.event.key).map(|key| hash_key(&key)) {
            if new_status == KeyStatus::Superseded {
                self.remaining.remove(&hash);
            } else if let Some(status) = self.remaining.get_mut(&hash) {
                *status = new_status.max(*status);
            }
        }
        Ok(())
    }

    /// A late transactional batch counts as aborted, whatever its marker says.
    fn apply_newer_late_batch(&mut self, batch: LaneBatch) -> Result<(), BatchError> {
        if BatchView::new(&batch.batch)?.is_transactional() {
            return Ok(());
        }
        self.apply_newer_batch(batch)
    }

    /// Hides the keyed events before `end` that the scan did not find. A replica that has yet to compact still has them.
    fn hide_compacted(&self, end: Offset, statuses: &mut Vec<KeyStatus>) {
        let count = end.0.saturating_sub(self.filter_key.first_offset.0) as usize;
        statuses.resize(statuses.len().max(count), KeyStatus::Superseded);
        for (status, _) in
            statuses.iter_mut().zip(&self.hashes).take(count).filter(|(_, hash)| hash.is_none())
        {
            *status = KeyStatus::Superseded;
        }
    }

    /// Returns the status of each event's key. `gap_status` applies to all keys, because a missing event can have any key.
    fn statuses(&self, gap_status: KeyStatus) -> Vec<KeyStatus> {
        let status_of = |hash: u64| {
            self.remaining.get(&hash).map_or(KeyStatus::Superseded, |status| gap_status.max(*status))
        };
        self.hashes.iter().map(|hash| hash.map_or(KeyStatus::Unknown, status_of)).collect()
    }
}

/// Reads the events from which one filter is built.
struct FilterScan {
    reads: ReadRouter,
    home: StreamHome,
    late_span: Span,
    key: FilterKey,
}

impl FilterScan {
    async fn run(&self, permits: &Semaphore) -> Result<LateFilter, PeerError> {
        let _permit = permits.acquire().await;
        let FilterKey { lane, first_offset, is_compacted, .. } = self.key;
        let mut filter = LateFilter { first_offset, ..LateFilter::default() };
        for (partition, hash) in self.reads.catalog().state().homes().abandoned_batches(lane.stream) {
            if partition == lane.partition {
                filter.fingerprints.insert(hash);
            }
        }
        for span in spans_since_cut(&self.home, lane.partition, &self.late_span) {
            let era = self.first_era_of(span).await?;
            let head_end = span.lane_start.advanced_to_era(era).plus(RETRY_SEARCH_OFFSETS).min(span.lane_end);
            let tail_start = Offset(span.lane_end.0.saturating_sub(RETRY_SEARCH_OFFSETS)).max(head_end);
            for range in [span.lane_start..head_end, tail_start..span.lane_end] {
                let lane = Lane { origin: span.origin, ..lane };
                let (batches, _) =
                    fold_lane(&self.reads, lane, range, FirstBatches::default(), FirstBatches::add).await?;
                filter.fingerprints.extend(batches.fingerprints);
            }
            filter.fingerprints.extend(Box::pin(self.read_retry_rows(lane.partition, span)).await?);
        }
        filter.fingerprints.extend(Box::pin(self.find_repartitioned_retries()).await?);
        if is_compacted {
            filter.key_statuses = self.find_key_statuses().await?;
        }
        Ok(filter)
    }

    /// Returns the stream's past and current partition counts.
    fn partition_counts(&self) -> Vec<u32> {
        self.reads.catalog().state().stream(self.key.lane.stream).map_or_else(Vec::new, |row| {
            row.past_partition_counts.iter().copied().chain([row.settings.partitions]).collect()
        })
    }

    fn late_offsets(&self) -> Range<Offset> {
        self.key.first_offset..self.key.first_offset.plus(OFFSETS_PER_FILTER).min(self.late_span.lane_end)
    }

    /// Returns the fingerprints of the possible retries that went to other partitions, because partitions were added.
    async fn find_repartitioned_retries(&self) -> Result<Vec<u64>, PeerError> {
        let (lane, partition_counts, mut fingerprints) = (self.key.lane, self.partition_counts(), Vec::new());
        if partition_counts.len() < 2 {
            return Ok(fingerprints);
        }
        let search =
            RetryPartitions { late_partition: lane.partition, partition_counts, partitions: BTreeSet::new() };
        let (search, _) =
            fold_lane(&self.reads, lane, self.late_offsets(), search, RetryPartitions::add).await?;
        for partition in search.partitions {
            for span in spans_since_cut(&self.home, partition, &self.late_span) {
                // Reading the span's last event fails until the span is mirrored.
                let last = Offset(span.lane_end.0.saturating_sub(1)).max(span.lane_start);
                fold_lane(
                    &self.reads,
                    Lane { partition, origin: span.origin, ..lane },
                    last..span.lane_end,
                    (),
                    |_, _| Ok(()),
                )
                .await?;
                fingerprints.extend(Box::pin(self.read_retry_rows(partition, span)).await?);
            }
        }
        Ok(fingerprints)
    }

    /// Returns the era of a span's first event, which can follow a hole.
    async fn first_era_of(&self, span: Span) -> Result<u32, PeerError> {
        if span.lane_start.era() == span.lane_end.era() {
            return Ok(span.lane_start.era());
        }
        let lane = Lane { origin: span.origin, ..self.key.lane };
        let read = Box::pin(read_lane_in_region(&self.reads, lane, span.lane_start, 1)).await;
        let (batches, _) = read.map_err(PeerError::Rejected)?;
        Ok(batches.first().map_or(span.lane_end, |batch| batch.base_offset).era())
    }

    /// Returns the fingerprints that a span's home recorded, including those of deleted batches.
    async fn read_retry_rows(&self, partition: Partition, span: Span) -> Result<Vec<u64>, PeerError> {
        let lane = Lane { partition, origin: span.origin, ..self.key.lane };
        let is_visible = span.lane_start < span.lane_end
            && quarantine_end(&self.reads.catalog().state(), lane, span.lane_start).is_none();
        let Some(shard) = self.reads.shard_of(lane).filter(|_| is_visible) else { return Ok(Vec::new()) };
        let segment = writing_segment(&self.home, &span);
        let writing_span = self.home.spans(lane.partition).find(|other| other.segment_index == segment);
        // The keys name no origin, so those of an adopted lane have its stored partition.
        let stored = self.reads.catalog().state().active_generation(lane.stream).stored_lane(lane);
        let key_lane = if stored.origin == lane.origin { lane } else { stored };
        let query = StateRowQuery {
            key_prefix: retry_rows_prefix(key_lane, writing_span.unwrap_or(span).lane_start),
            after_key: None,
            max_rows_per_shard: MAX_RETRY_ROWS_PER_SPAN,
        };
        let mut rows_by_shard = self.reads.read_rows([shard], &query).await.map_err(PeerError::Rejected)?;
        let (_, rows) = rows_by_shard
            .pop()
            .ok_or_else(|| PeerError::Unreachable(format!("no reachable node serves shard {shard}")))?;
        let batches = rows
            .iter()
            .filter(|row| partition == self.key.lane.partition || is_repartitioned(row))
            .filter_map(parse_retry_row);
        Ok(batches
            .filter(|(offset, _)| (span.lane_start..span.lane_end).contains(offset))
            .map(|(_, hash)| hash)
            .collect())
    }

    /// Fails instead of waiting for a pending key, so that other scans can use the permit. A transaction ends without this
    /// filter, because its outcome comes from the lane's index, even if its marker follows the late span.
    async fn find_key_statuses(&self) -> Result<Vec<KeyStatus>, PeerError> {
        let (lane, keys) = (self.key.lane, LateKeys::new(self.key, self.partition_counts()));
        let (mut keys, late_gap_status) =
            fold_lane(&self.reads, lane, self.late_offsets(), keys, LateKeys::add).await?;
        let (cut_segment, mut gap_status) =
            (writing_segment(&self.home, &self.late_span), KeyStatus::Current);
        for partition in std::mem::take(&mut keys.partitions) {
            for span in spans_since_cut(&self.home, partition, &self.late_span) {
                if keys.remaining.is_empty() || writing_segment(&self.home, &span) < cut_segment {
                    continue;
                }
                let lane = Lane { partition, origin: span.origin, ..lane };
                let visit =
                    if span.is_late { LateKeys::apply_newer_late_batch } else { LateKeys::apply_newer_batch };
                let (updated_keys, status) =
                    fold_lane(&self.reads, lane, span.lane_start..span.lane_end, keys, visit).await?;
                (keys, gap_status) = (updated_keys, gap_status.max(status));
            }
        }
        let mut statuses = keys.statuses(gap_status);
        if late_gap_status == KeyStatus::Current {
            keys.hide_compacted(
                self.reads.compacted_before(lane).min(self.late_offsets().end),
                &mut statuses,
            );
        }
        if statuses.contains(&KeyStatus::Pending) {
            let reason = "an open transaction or an unreachable region may have newer values of their keys";
            return Err(PeerError::Unreachable(reason.to_owned()));
        }
        Ok(statuses)
    }
}

/// Whether an unreachable region may store offsets that a read has just skipped.
fn has_unreachable_holder(reads: &ReadRouter, lane: Lane, skipped: Range<Offset>) -> bool {
    let catalog = reads.catalog().state();
    let is_trimmed = skipped.end <= reads.first_untrimmed_offset(lane);
    let Some(stream) = catalog.stream(lane.stream).filter(|_| !is_trimmed) else { return false };
    let is_within_retention = reads
        .gaps_within_retention(lane.stream)
        .iter()
        .any(|gap| gap.lane == lane && gap.start_offset < skipped.end && skipped.start < gap.end_offset);
    let local = catalog.retention_policy(lane.stream, reads.shard_host().local_origin().region);
    catalog.regions().any(|region| {
        let remote = catalog.retention_policy(lane.stream, region.id);
        let retains_more = remote.max_age.unwrap_or(Duration::MAX) > local.max_age.unwrap_or(Duration::MAX)
            || remote.max_bytes_per_lane.unwrap_or(u64::MAX) > local.max_bytes_per_lane.unwrap_or(u64::MAX);
        let nodes = reads.nodes_in(|id| id == region.id);
        (is_within_retention || retains_more)
            && stores_stream(&catalog, region.id, stream)
            && !region.is_removed()
            && !nodes.is_empty()
            && nodes.iter().all(|node| reads.unreachable_nodes().contains(*node))
    })
}

/// Calls `visit` on a blocking thread for each batch that overlaps `range`, except for transaction markers. Also returns
/// the status that gaps in the range give to older keys.
pub(crate) async fn fold_lane<S: Send + 'static>(
    reads: &ReadRouter,
    lane: Lane,
    range: Range<Offset>,
    mut state: S,
    visit: fn(&mut S, LaneBatch) -> Result<(), BatchError>,
) -> Result<(S, KeyStatus), PeerError> {
    // A scan has its own budget, because the readers that wait for it may hold all of the delivery budget.
    let (budget, remote_ranges) = (ByteBudget::new(BYTES_PER_READ as u64), RemoteRangesCache::default());
    let (mut next, mut gap_status, mut known_gap) = (range.start, KeyStatus::Current, None);
    while next < range.end {
        let from = next;
        let reader = LaneReader {
            read_router: reads,
            lane,
            start_offset: from,
            max_bytes: BYTES_PER_READ,
            read_mode: ReadMode::Committed,
            source: ReadSource::Unavailable,
            remote_ranges_cache: Some(&remote_ranges),
            memory_budget: &budget,
            holds_memory_permit: false,
        };
        let read = Box::pin(reader.read(&mut known_gap)).await?;
        let mut batches = read.map_or_else(Vec::new, |(batches, ..)| batches);
        next = batches.last().map_or(from, LaneBatch::next_offset);
        if next <= from {
            return Err(PeerError::Unreachable(format!("offset {from} of lane {lane} is not mirrored yet")));
        }
        let skipped = from..batches[0].previous_end().min(range.end);
        if !skipped.is_empty() {
            let is_pending = has_unreachable_holder(reads, lane, skipped);
            gap_status = gap_status.max(if is_pending { KeyStatus::Pending } else { KeyStatus::Unknown });
        }
        batches.retain(|batch| {
            batch.base_offset < range.end && BatchView::new(&batch.batch).is_ok_and(|view| !view.is_control())
        });
        let task = tokio::task::spawn_blocking(move || {
            let result = batches.into_iter().try_for_each(|batch| visit(&mut state, batch));
            result.map(|()| state)
        });
        let result = task.await.map_err(|_| PeerError::Rejected(reads.not_ready_error()))?;
        state = result.map_err(|error| PeerError::Rejected(damaged_batch_error(lane, from, &error)))?;
    }
    Ok((state, gap_status))
}

#[cfg(test)]
mod tests {
    use meridian_batch::{BatchBuilder, Codec, Event, set_transactional_flag};
    use meridian_types::home::Move;
    use meridian_types::{Cursor, Origin, RegionId, StreamId, Timestamp};

    use super::*;

    fn batch(keys: &[&'static str]) -> LaneBatch {
        let mut builder = BatchBuilder::new(Codec::None);
        for &key in keys {
            builder.push(&Event { key: Some(key.into()), ..Event::default() }).unwrap();
        }
        LaneBatch {
            event_count: keys.len() as u32,
            batch: builder.build().unwrap(),
            ..LaneBatch::gap_before(Offset::ZERO)
        }
    }

    #[test]
    fn only_a_committed_write_supersedes_a_key() {
        use KeyStatus::{Current, Pending, Superseded, Unknown};
        let transactional = |keys: &[&'static str], transaction_status| LaneBatch {
            batch: set_transactional_flag(batch(keys).batch),
            transaction_status,
            ..batch(keys)
        };
        let key =
            FilterKey { lane: Lane::default(), first_offset: Offset::ZERO, is_compacted: true, home_term: 3 };
        let mut keys = LateKeys::new(key, vec![1]);
        keys.add(batch(&["a", "b", "c", "d"])).unwrap();
        keys.apply_newer_batch(transactional(&["a"], TransactionStatus::Aborted)).unwrap();
        keys.apply_newer_late_batch(transactional(&["a"], TransactionStatus::Committed)).unwrap();
        keys.apply_newer_batch(transactional(&["c", "d"], TransactionStatus::Open)).unwrap();
        keys.apply_newer_batch(transactional(&["b", "c"], TransactionStatus::Unknown)).unwrap();
        keys.apply_newer_batch(transactional(&["d"], TransactionStatus::Committed)).unwrap();
        assert_eq!(keys.statuses(Current), [Current, Unknown, Pending, Superseded]);
        assert_eq!(keys.statuses(Unknown), [Unknown, Unknown, Pending, Superseded]);
        assert_eq!(keys.statuses(Pending), [Pending, Pending, Pending, Superseded]);
    }

    #[test]
    fn late_span_is_as_old_as_its_cut() {
        let [us, eu, ap] = [1, 2, 3].map(|region| Origin::first(RegionId(region)));
        let mut home = StreamHome::new(us, false);
        // The home is forced to eu and then to ap, which appends the late events of us and then those of eu.
        for (to, is_forced, origin, end) in
            [(eu, true, us, 1), (ap, true, eu, 1), (ap, false, us, 2), (ap, false, eu, 2)]
        {
            let mut ends = Cursor::start(StreamId(1));
            ends.set(origin, Partition(0), Offset(end));
            home.begin_move(Move { to: to.region, is_forced });
            home.finish_move(to, &ends, Timestamp(1));
        }
        for (origin, cut_segment, expected) in [(us, 0, vec![1, 2]), (eu, 1, vec![2, 0, 4])] {
            let late_span = home.span_of(Partition(0), origin, Offset(1)).unwrap();
            let spans = spans_since_cut(&home, Partition(0), &late_span);
            assert_eq!(writing_segment(&home, &late_span), cut_segment);
            assert_eq!(spans.iter().map(|span| writing_segment(&home, span)).collect::<Vec<_>>(), expected);
        }
    }

    #[test]
    fn filter_fits_both_the_original_and_the_compacted_batches() {
        use KeyStatus::{Current, Superseded};
        let key =
            FilterKey { lane: Lane::default(), first_offset: Offset(1), is_compacted: true, home_term: 1 };
        let (mut keys, mut survivor) = (LateKeys::new(key, vec![1]), batch(&["c"]));
        survivor.batch =
            meridian_batch::with_offset_and_epoch(survivor.batch, Offset(3), meridian_types::LogEpoch(0));
        keys.add(batch(&["a", "b"])).unwrap();
        keys.add(survivor).unwrap();
        let mut statuses = keys.statuses(Current);
        keys.hide_compacted(Offset(5), &mut statuses);
        assert_eq!(statuses, [Current, Superseded, Current, Superseded]);
    }

    #[test]
    fn later_filter_decides_the_events_after_its_boundary() {
        use KeyStatus::{Current, Superseded, Unknown};
        let filter = |first, key_statuses| LateFilter {
            first_offset: Offset(first),
            key_statuses,
            ..LateFilter::default()
        };
        for statuses in [vec![Unknown], vec![Unknown, Current, Current]] {
            let joined = filter(5, statuses).followed_by(&filter(7, vec![Superseded]));
            assert_eq!(
                (joined.first_offset, joined.key_statuses),
                (Offset(5), vec![Unknown, Current, Superseded])
            );
        }
    }
}
