//! Collects the batches of one fetch response within its byte limits. It does no I/O: it takes read results and decides
//! what to read next.

use std::any::Any;
use std::collections::BTreeMap;
use std::ops::Range;

use bytes::Bytes;
use kafka_protocol::ResponseError;
use kafka_protocol::messages::BrokerId;
use kafka_protocol::messages::fetch_response::PartitionData;
use meridian_batch::{BatchView, TransactionMarker};
use meridian_types::{Lane, Offset, StreamId};
use meridian_wire::ApiError;
use meridian_wire::v1::stalled_transaction::State;

use crate::backend::{ReadRequest, ReadResult};
use crate::error_codes;
use crate::fetch::aborted::AbortedTransactions;
use crate::fetch_response::{PartitionRecords, PartitionResponse};
use crate::notices::ReportedGap;
use crate::topic::names::Topic;

/// Backend memory permits for the batches read, held until the response has been sent.
pub(crate) type MemoryPermits = Vec<Box<dyn Any + Send + Sync>>;

/// The partitions of a fetch response, in the order in which they are served.
pub(crate) struct FetchCollector {
    partitions: Vec<Result<PartitionReadState, ResponseError>>,
    /// For each read in progress: the index into `partitions`, and whether the read requests batches or only offsets.
    in_flight_reads: Vec<(usize, bool)>,
    budget: FetchByteBudget,
    memory_permits: MemoryPermits,
    reported_gaps: Vec<ReportedGap>,
}

/// Read progress of one partition.
#[derive(Debug)]
pub(crate) struct PartitionReadState {
    topic: Topic,
    lane: Lane,
    /// The offset that the client asked for.
    fetch_offset: Offset,
    /// The first offset after `batches`.
    next_offset: Offset,
    batches: Vec<Bytes>,
    budget: FetchByteBudget,
    log_start_offset: Offset,
    high_watermark: Offset,
    last_stable_offset: Offset,
    /// Aborted transactions to list in the response. `None` unless the client uses `read_committed`.
    aborted_transactions: Option<AbortedTransactions>,
    /// Stalled or skipped transactions that the reads reported.
    stalled_transactions: Vec<(State, Offset)>,
    /// Whether the response has no space for more batches of this partition.
    is_response_full: bool,
    /// Whether the last read returned no batches although the partition has more data.
    has_unreadable_data: bool,
    /// Whether the requested offset has been checked against the end of the partition.
    is_fetch_offset_checked: bool,
    omits_empty_batches: bool,
    /// The gaps that the read crosses, because the client already knows of them.
    passable_gaps: Vec<Range<Offset>>,
    /// The broker from which the client should fetch instead.
    preferred_replica: Option<BrokerId>,
}

/// A requested offset beyond the partition's end as known on this node.
#[derive(Debug)]
pub(crate) struct OffsetPastEnd {
    partition_index: usize,
    pub topic: Topic,
    pub lane: Lane,
    pub fetch_offset: Offset,
}

/// A limit on the bytes to fetch. As in Kafka, the first batch may exceed the limit, because otherwise the consumer
/// could never get past a large batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct FetchByteBudget {
    remaining_bytes: usize,
    used_bytes: usize,
}

impl FetchByteBudget {
    fn new(bytes: usize) -> Self {
        // Allow at least one byte, because a read with a limit of 0 returns no batches.
        Self { remaining_bytes: bytes.max(1), used_bytes: 0 }
    }

    fn fits(&self, bytes: usize) -> bool {
        self.used_bytes == 0 || bytes <= self.remaining_bytes
    }

    fn consume(&mut self, bytes: usize) {
        self.used_bytes += bytes;
        self.remaining_bytes = self.remaining_bytes.saturating_sub(bytes);
    }
}

impl PartitionReadState {
    /// Starts reading up to `bytes` of a lane at the client's fetch offset.
    pub fn new(topic: Topic, lane: Lane, fetch_offset: Offset, bytes: usize) -> Self {
        let (is_response_full, has_unreadable_data, is_fetch_offset_checked) = (false, false, false);
        let (batches, budget) = (Vec::new(), FetchByteBudget::new(bytes));
        let (next_offset, log_start_offset, high_watermark, last_stable_offset) =
            (fetch_offset, fetch_offset, fetch_offset, fetch_offset);
        Self {
            topic,
            lane,
            fetch_offset,
            next_offset,
            batches,
            budget,
            log_start_offset,
            high_watermark,
            last_stable_offset,
            aborted_transactions: None,
            stalled_transactions: Vec::new(),
            is_response_full,
            has_unreadable_data,
            is_fetch_offset_checked,
            omits_empty_batches: false,
            passable_gaps: Vec::new(),
            preferred_replica: None,
        }
    }

    /// Returns the end offset under the client's isolation level.
    fn readable_end_offset(&self) -> Offset {
        if self.aborted_transactions.is_some() { self.last_stable_offset } else { self.high_watermark }
    }

    fn read_request(&self, max_bytes: usize) -> ReadRequest {
        ReadRequest {
            lane: self.lane,
            from_offset: self.next_offset,
            max_bytes,
            read_committed: self.aborted_transactions.is_some(),
        }
    }

    fn has_more_data(&self) -> bool {
        !self.is_response_full && !self.has_unreadable_data && self.readable_end_offset() > self.next_offset
    }

    /// Adds the batches that fit and returns their memory permit, or `None` if none were added.
    fn add_result(
        &mut self,
        result: ReadResult,
        wants_batches: bool,
        budget: &mut FetchByteBudget,
    ) -> Result<Option<Box<dyn Any + Send + Sync>>, ResponseError> {
        let ReadResult {
            batches,
            start_offset,
            end_offset,
            stable_offset,
            aborted_batch_offsets,
            stalled_transactions,
            memory_guard,
            is_loading: _,
        } = result;
        if batches.iter().any(|batch| self.topic.predates(batch)) {
            return Err(ResponseError::NotLeaderOrFollower);
        }
        (self.high_watermark, self.last_stable_offset) = (end_offset, stable_offset);
        if self.next_offset < start_offset {
            if !self.passable_gaps.iter().any(|gap| gap.start <= self.next_offset && start_offset <= gap.end)
            {
                return Err(ResponseError::OffsetOutOfRange);
            }
            (self.next_offset, self.has_unreadable_data) = (start_offset, false);
            return Ok(None);
        }
        self.log_start_offset = start_offset;
        // Report a stalled transaction only if the latest read found it and this partition has no batches to return.
        self.stalled_transactions.retain(|(state, _)| *state == State::Skipped);
        let is_reportable =
            |(state, _): &(State, Offset)| *state != State::Stalled || self.batches.is_empty();
        let stalled_transactions: Vec<_> = stalled_transactions.into_iter().filter(is_reportable).collect();
        self.stalled_transactions.extend(stalled_transactions);
        self.has_unreadable_data =
            wants_batches && batches.is_empty() && self.readable_end_offset() > self.next_offset;
        let previous_batch_count = self.batches.len();
        for batch in batches {
            let batch_view = BatchView::new(&batch).map_err(|_| ResponseError::KafkaStorageError)?;
            let batch_end_offset = offset_after_batch(&batch_view).ok_or(ResponseError::KafkaStorageError)?;
            if self.omits_empty_batches
                && (batch_view.records_count() == 0
                    || TransactionMarker::from_batch(&batch_view) == Some(TransactionMarker::FILLER))
            {
                self.next_offset = batch_end_offset;
                continue;
            }
            let admit_batch = |list: &mut AbortedTransactions| {
                list.try_record_batch(
                    &batch_view,
                    aborted_batch_offsets.binary_search(&batch_view.base_offset()).is_ok(),
                )
            };
            if !self.budget.fits(batch.len())
                || !budget.fits(batch.len())
                || !self.aborted_transactions.as_mut().is_none_or(admit_batch)
            {
                self.is_response_full = true;
                break;
            }
            self.budget.consume(batch.len());
            budget.consume(batch.len());
            self.next_offset = batch_end_offset;
            self.batches.push(batch);
        }
        self.is_response_full |= self.budget.remaining_bytes == 0;
        Ok((self.batches.len() > previous_batch_count).then_some(memory_guard))
    }

    fn into_response(self) -> PartitionResponse {
        debug_assert_eq!(
            self.budget.used_bytes,
            self.batches.iter().map(Bytes::len).sum::<usize>(),
            "the bytes counted as egress are the bytes returned"
        );
        let records = PartitionRecords { batches: self.batches, leader_epoch: self.topic.leader_epoch() };
        let data = PartitionData::default()
            .with_high_watermark(self.high_watermark.0 as i64)
            .with_last_stable_offset(self.last_stable_offset.0 as i64)
            .with_aborted_transactions(self.aborted_transactions.map(|aborted| aborted.transactions))
            .with_preferred_read_replica(self.preferred_replica.unwrap_or(BrokerId(-1)))
            .with_log_start_offset(self.log_start_offset.0 as i64);
        PartitionResponse { data, records }
    }
}

/// Returns the offset after a stored batch.
fn offset_after_batch(batch_view: &BatchView<'_>) -> Option<Offset> {
    let last_offset_delta = u64::try_from(batch_view.last_offset_delta()).ok()?;
    batch_view.base_offset().0.checked_add(last_offset_delta + 1).map(Offset)
}

/// Maps a read error to a code that consumers expect in a fetch response. Any other code makes them stop.
fn to_kafka_fetch_error(error: &ApiError) -> ResponseError {
    match error_codes::to_kafka_error(error) {
        code @ (ResponseError::UnknownTopicOrPartition
        | ResponseError::TopicAuthorizationFailed
        | ResponseError::KafkaStorageError) => code,
        _ if error.reason.is_passing() => ResponseError::NotLeaderOrFollower,
        _ => ResponseError::UnknownServerError,
    }
}

impl FetchCollector {
    /// Creates a collector that reads up to `bytes` in total from the given partitions.
    pub fn new(partitions: Vec<Result<PartitionReadState, ResponseError>>, bytes: usize) -> Self {
        Self {
            partitions,
            in_flight_reads: Vec::new(),
            budget: FetchByteBudget::new(bytes),
            memory_permits: Vec::new(),
            reported_gaps: Vec::new(),
        }
    }

    /// Stops reads at the first open transaction, and lists aborted transactions in the response.
    pub fn enable_read_committed(&mut self) {
        self.partitions.iter_mut().flatten().for_each(|partition_read| {
            partition_read.aborted_transactions = Some(AbortedTransactions::default())
        });
    }

    /// Reads past fillers and batches whose events are hidden, instead of returning them.
    pub fn omit_empty_batches(&mut self) {
        for partition_read in self.partitions.iter_mut().flatten() {
            partition_read.omits_empty_batches = true;
        }
    }

    /// Reads past the gaps that `passable_gaps` returns for a lane and its fetch offset.
    pub fn allow_crossing_gaps(&mut self, passable_gaps: impl Fn(Lane, Offset) -> Vec<Range<Offset>>) {
        for read in self.partitions.iter_mut().flatten() {
            read.passable_gaps = passable_gaps(read.lane, read.fetch_offset);
        }
    }

    /// Redirects the partitions that `choose` selects. Only their offsets are read, because clients discard batches that
    /// come with a redirect.
    pub fn redirect_partitions(&mut self, choose: impl Fn(&Topic, Lane) -> Option<BrokerId>) {
        for read in self.partitions.iter_mut().flatten() {
            read.preferred_replica = choose(&read.topic, read.lane);
            if read.preferred_replica.is_some() {
                read.budget.remaining_bytes = 0;
            }
        }
    }

    /// Whether the response has neither batches nor redirects.
    pub fn is_idle(&self) -> bool {
        self.partitions
            .iter()
            .flatten()
            .all(|read| read.budget.used_bytes == 0 && read.preferred_replica.is_none())
    }

    /// Fails the partitions that have no error yet.
    pub fn fail_partitions(&mut self, error: ResponseError) {
        self.partitions.iter_mut().filter(|read| read.is_ok()).for_each(|read| *read = Err(error));
    }

    /// Returns the partitions that can take more data, with their indexes.
    fn partitions_with_room(&self) -> impl Iterator<Item = (usize, &PartitionReadState)> {
        let indexed_partitions = self.partitions.iter().enumerate();
        indexed_partitions
            .filter_map(|(index, partition_read)| Some((index, partition_read.as_ref().ok()?)))
            .filter(|(_, partition_read)| !partition_read.is_response_full)
    }

    /// Returns the reads to issue next. If some partitions are known to have more data, only those are read; otherwise
    /// all partitions that are not full.
    pub fn next_reads(&mut self) -> Vec<ReadRequest> {
        debug_assert!(self.in_flight_reads.is_empty(), "only one round of reads is in flight");
        let has_more = self.has_more_data();
        let mut remaining_bytes = self.budget.remaining_bytes;
        let (mut in_flight, mut requests) = (Vec::new(), Vec::new());
        for (index, partition_read) in self
            .partitions_with_room()
            .filter(|(_, partition_read)| !has_more || partition_read.has_more_data())
        {
            // Once the byte budget is spent, request 0 bytes, which returns only the partition's offsets. A partition
            // that turns out to have data is read in the next round of reads.
            let read_budget_bytes = partition_read.budget.remaining_bytes.min(remaining_bytes);
            remaining_bytes -= read_budget_bytes;
            in_flight.push((index, read_budget_bytes > 0));
            requests.push(partition_read.read_request(read_budget_bytes));
        }
        self.in_flight_reads = in_flight;
        requests
    }

    /// Applies the results of the reads from [`Self::next_reads`].
    pub fn add_results(&mut self, result: Vec<Result<ReadResult, ApiError>>) {
        debug_assert_eq!(result.len(), self.in_flight_reads.len(), "each read has one result");
        for ((index, wants_batches), result) in
            std::mem::take(&mut self.in_flight_reads).into_iter().zip(result)
        {
            let Ok(partition_read) = &mut self.partitions[index] else { continue };
            let result = result.map_err(|error| to_kafka_fetch_error(&error));
            let gap =
                result.as_ref().ok().filter(|result| result.start_offset > partition_read.next_offset).map(
                    |result| ReportedGap {
                        lane: partition_read.lane,
                        fetch_offset: partition_read.fetch_offset,
                        resume_offset: result.start_offset,
                    },
                );
            match result.and_then(|result| partition_read.add_result(result, wants_batches, &mut self.budget))
            {
                Ok(permit) => self.memory_permits.extend(permit),
                // Return the batches already read. The next fetch reports the error.
                Err(_) if !partition_read.batches.is_empty() => partition_read.is_response_full = true,
                Err(error) => {
                    self.reported_gaps.extend(gap);
                    self.partitions[index] = Err(error);
                }
            }
        }
    }

    /// The offsets that the client asked for, in the partitions that have no error.
    pub fn fetch_offsets(&self) -> impl Iterator<Item = (Lane, Offset)> {
        self.partitions.iter().flatten().map(|partition| (partition.lane, partition.fetch_offset))
    }

    /// Lanes that get OFFSET_OUT_OF_RANGE because events are missing, and the offset at which each resumes.
    pub fn reported_gaps(&self) -> &[ReportedGap] {
        &self.reported_gaps
    }

    /// Tells the client of stalled or skipped transactions, by failing each affected partition with
    /// UNKNOWN_SERVER_ERROR if `must_report` returns `true` for it. The client keeps its position, so its next fetch
    /// returns the events that this response omits.
    pub fn report_stalled_transactions(
        &mut self,
        must_report: impl Fn(Lane, Offset, &[(State, Offset)]) -> bool,
    ) {
        for slot in &mut self.partitions {
            if let Ok(partition_read) = slot
                && !partition_read.stalled_transactions.is_empty()
                && must_report(
                    partition_read.lane,
                    partition_read.fetch_offset,
                    &partition_read.stalled_transactions,
                )
            {
                *slot = Err(ResponseError::UnknownServerError);
            }
        }
    }

    /// Whether no batch has been read yet.
    pub fn is_empty(&self) -> bool {
        self.budget.used_bytes == 0
    }

    /// Whether at least `min_bytes` are available, or the response is full. As in Kafka, a partition that has more data
    /// than fits is counted as if it had filled its byte limit, because whole batches rarely fill a limit exactly.
    pub fn has_enough_bytes(&self, min_bytes: usize) -> bool {
        let full_partitions = self.partitions.iter().flatten().filter(|read| read.is_response_full);
        let unfilled_bytes: usize = full_partitions.map(|read| read.budget.remaining_bytes).sum();
        self.budget.used_bytes + unfilled_bytes >= min_bytes || self.budget.remaining_bytes == 0
    }

    /// Whether more data can be read without waiting.
    pub fn has_more_data(&self) -> bool {
        self.partitions_with_room().any(|(_, partition_read)| partition_read.has_more_data())
    }

    /// Whether the fetch can respond without waiting: a partition has an error or a redirect, or none can take more data.
    pub fn is_done(&self) -> bool {
        self.partitions.iter().any(Result::is_err)
            || self.partitions.iter().flatten().any(|read| read.preferred_replica.is_some())
            || self.partitions_with_room().next().is_none()
    }

    /// Whether a partition has data that could not be read.
    pub fn has_unreadable_data(&self) -> bool {
        self.partitions_with_room().any(|(_, partition_read)| partition_read.has_unreadable_data)
    }

    /// Returns the lane positions at which to wait for new data.
    pub fn reads_awaiting_data(&self) -> Vec<ReadRequest> {
        self.partitions_with_room()
            .map(|(_, partition_read)| partition_read.read_request(partition_read.budget.remaining_bytes))
            .collect()
    }

    /// Returns the fetch offsets that lie beyond the end of a lane that this region writes, omitting those that an
    /// earlier call returned. Mirrored lanes are skipped, because a mirror may just be lagging.
    pub fn offsets_past_end(&mut self) -> Vec<OffsetPastEnd> {
        let indexed_partitions = self.partitions.iter_mut().enumerate();
        let offsets_past_end = indexed_partitions.filter_map(|(partition_index, partition_read)| {
            let partition_read = partition_read.as_mut().ok()?;
            let is_past_high_watermark = partition_read.topic.has_authoritative_end_offset()
                && partition_read.next_offset > partition_read.high_watermark
                && !partition_read.is_fetch_offset_checked;
            is_past_high_watermark.then(|| {
                partition_read.is_fetch_offset_checked = true;
                OffsetPastEnd {
                    partition_index,
                    topic: partition_read.topic.clone(),
                    lane: partition_read.lane,
                    fetch_offset: partition_read.next_offset,
                }
            })
        });
        offsets_past_end.collect()
    }

    /// Fails the partition with OFFSET_OUT_OF_RANGE.
    pub fn reject_offset(&mut self, past_end: &OffsetPastEnd) {
        self.partitions[past_end.partition_index] = Err(ResponseError::OffsetOutOfRange);
    }

    /// Returns the bytes collected per stream, omitting streams with none.
    pub fn bytes_by_stream(&self) -> BTreeMap<StreamId, u64> {
        let mut streams = BTreeMap::new();
        for partition_read in
            self.partitions.iter().flatten().filter(|partition_read| partition_read.budget.used_bytes > 0)
        {
            *streams.entry(partition_read.lane.stream).or_default() +=
                partition_read.budget.used_bytes as u64;
        }
        streams
    }

    /// Returns each partition's response data, and the memory permits for that data. The caller must set each
    /// response's partition index.
    pub fn into_responses(self) -> (Vec<PartitionResponse>, MemoryPermits) {
        let response = |partition_read: Result<PartitionReadState, ResponseError>| match partition_read {
            Ok(partition_read) => partition_read.into_response(),
            // librdkafka would reset to a log start offset in this response, without the lookup that skips a gap.
            Err(error) => PartitionResponse {
                data: PartitionData::default().with_error_code(error.code()).with_high_watermark(-1),
                records: PartitionRecords::default(),
            },
        };
        (self.partitions.into_iter().map(response).collect(), self.memory_permits)
    }
}

#[cfg(test)]
mod tests {
    use kafka_protocol::messages::FetchResponse;
    use kafka_protocol::messages::fetch_response::FetchableTopicResponse;
    use meridian_batch::with_offset_and_epoch;
    use meridian_types::LogEpoch;
    use meridian_wire::Reason;

    use super::*;
    use crate::fake::{self, FakeBackend};
    use crate::fetch_response::ChunkedFetchResponse;

    /// Creates a collector with one partition per start offset.
    fn new_collector(start_offsets: &[u64], partition_bytes: usize, total_bytes: usize) -> FetchCollector {
        let topic = Topic::for_local_region(FakeBackend::default().create_stream("orders", 4)).unwrap();
        let new_partition_read = |(partition, start_offsets): (i32, &u64)| {
            Ok(PartitionReadState::new(
                topic.clone(),
                topic.lane(partition).unwrap(),
                Offset(*start_offsets),
                partition_bytes,
            ))
        };
        FetchCollector::new((0..).zip(start_offsets).map(new_partition_read).collect(), total_bytes)
    }

    /// Builds a stored batch of one event with leader epoch 5.
    fn stored_batch(offset: u64) -> Bytes {
        with_offset_and_epoch(fake::build_batch(&["event"]), Offset(offset), LogEpoch(5))
    }

    fn read_result(offsets: Range<u64>, end: u64) -> Result<ReadResult, ApiError> {
        let batches = offsets.map(stored_batch).collect();
        Ok(ReadResult {
            batches,
            start_offset: Offset(0),
            end_offset: Offset(end),
            stable_offset: Offset(end),
            aborted_batch_offsets: Vec::new(),
            stalled_transactions: Vec::new(),
            memory_guard: Box::new(()),
            is_loading: false,
        })
    }

    /// Returns the partition and offset of each next read, and whether it requests batches.
    fn planned_reads(collector: &mut FetchCollector) -> Vec<(u32, u64, bool)> {
        let requests = collector.next_reads();
        requests
            .iter()
            .map(|requests| (requests.lane.partition.0, requests.from_offset.0, requests.max_bytes > 0))
            .collect()
    }

    /// Returns the number of batches of each partition in the response.
    fn batch_counts(collector: FetchCollector) -> Vec<usize> {
        let (responses, permits) = collector.into_responses();
        let batches: Vec<usize> = responses.iter().map(|response| response.records.batches.len()).collect();
        assert_eq!(permits.len(), batches.iter().filter(|batches| **batches > 0).count());
        batches
    }

    #[test]
    fn reads_partitions_with_known_data_first() {
        let mut collector = new_collector(&[0, 0, 0], 1, 1);
        assert_eq!(planned_reads(&mut collector), [(0, 0, true), (1, 0, false), (2, 0, false)]);
        collector.add_results(vec![read_result(0..0, 0), read_result(0..0, 0), read_result(0..0, 2)]);
        assert!(collector.has_more_data() && !collector.is_done());
        assert_eq!(planned_reads(&mut collector), [(2, 0, true)]);
        collector.add_results(vec![read_result(0..1, 2)]);
        assert!(collector.has_enough_bytes(1));
        assert_eq!(batch_counts(collector), [0, 0, 1]);
    }

    #[test]
    fn only_first_batch_may_exceed_byte_limit() {
        let batch_bytes = stored_batch(0).len();
        let mut total_limited_collector = new_collector(&[0, 0], 10 * batch_bytes, 3 * batch_bytes);
        total_limited_collector.next_reads();
        total_limited_collector.add_results(vec![read_result(0..2, 2), read_result(0..2, 2)]);
        assert_eq!(batch_counts(total_limited_collector), [2, 1]);
        let mut partition_limited_collector = new_collector(&[0, 0], batch_bytes + 1, 10 * batch_bytes);
        partition_limited_collector.next_reads();
        partition_limited_collector.add_results(vec![read_result(0..2, 2), read_result(0..2, 2)]);
        assert_eq!(batch_counts(partition_limited_collector), [1, 1]);
        let mut tiny_limit_collector = new_collector(&[0, 0], 1, 1);
        tiny_limit_collector.next_reads();
        tiny_limit_collector.add_results(vec![read_result(0..2, 2), read_result(0..2, 2)]);
        assert_eq!(batch_counts(tiny_limit_collector), [1, 0]);
    }

    #[test]
    fn backlog_satisfies_min_bytes_although_another_partition_is_idle() {
        let limit = stored_batch(0).len() + 1;
        for (partition_bytes, total_bytes) in [(limit, 10 * limit), (10 * limit, limit)] {
            let mut collector = new_collector(&[0, 0], partition_bytes, total_bytes);
            collector.next_reads();
            collector.add_results(vec![read_result(0..2, 2), read_result(0..0, 0)]);
            assert!(collector.has_enough_bytes(partition_bytes));
            assert!(!collector.has_enough_bytes(partition_bytes + 1));
        }
    }

    #[test]
    fn continues_after_last_batch_read() {
        let mut collector = new_collector(&[7], 1 << 20, 1 << 20);
        collector.next_reads();
        collector.add_results(vec![read_result(7..9, 9)]);
        assert!(!collector.has_enough_bytes(1 << 19) && !collector.has_more_data() && !collector.is_done());
        assert_eq!(planned_reads(&mut collector), [(0, 9, true)]);
        // An error after some batches were read is reported by the next fetch, not this one.
        collector.add_results(vec![Err(ApiError::new(Reason::NotLeader, ""))]);
        assert!(collector.is_done());
        assert_eq!(batch_counts(collector), [2]);
    }

    #[test]
    fn events_before_a_gap_are_delivered_before_it_is_reported() {
        let read_with_gap =
            || read_result(0..0, 30).map(|result| ReadResult { start_offset: Offset(20), ..result });
        let mut collector_before_gap = new_collector(&[8], 1 << 20, 1 << 20);
        for read in [read_result(8..10, 30), read_with_gap()] {
            collector_before_gap.next_reads();
            collector_before_gap.add_results(vec![read]);
        }
        assert!(collector_before_gap.reported_gaps().is_empty());
        assert_eq!(batch_counts(collector_before_gap), [2]);
        let mut collector_at_gap = new_collector(&[10], 1 << 20, 1 << 20);
        collector_at_gap.next_reads();
        collector_at_gap.add_results(vec![read_with_gap()]);
        assert_eq!(
            collector_at_gap.reported_gaps().iter().map(|gap| gap.resume_offset.0).collect::<Vec<_>>(),
            [20]
        );
        assert_eq!(
            collector_at_gap.into_responses().0[0].data.error_code,
            ResponseError::OffsetOutOfRange.code()
        );
    }

    #[test]
    fn crosses_a_gap_only_if_all_of_it_is_passable() {
        for (gap, next_reads) in
            [(10..19, vec![]), (11..20, vec![]), (25..27, vec![]), (10..20, vec![(0, 20, true)])]
        {
            let mut collector = new_collector(&[10], 1 << 20, 1 << 20);
            collector.allow_crossing_gaps(|_, _| vec![Offset(gap.start)..Offset(gap.end)]);
            collector.next_reads();
            let result =
                read_result(0..0, 30).map(|result| ReadResult { start_offset: Offset(20), ..result });
            collector.add_results(vec![result]);
            assert_eq!(collector.reported_gaps().len(), 1 - next_reads.len());
            assert_eq!(collector.has_more_data(), !next_reads.is_empty());
            assert_eq!(planned_reads(&mut collector), next_reads);
        }
    }

    #[test]
    fn reads_past_omitted_empty_batches() {
        let mut collector = new_collector(&[0], 1 << 20, 1 << 20);
        collector.omit_empty_batches();
        collector.next_reads();
        let batches = vec![meridian_batch::batch_without_events(&stored_batch(0)).unwrap()];
        collector.add_results(vec![read_result(0..0, 2).map(|result| ReadResult { batches, ..result })]);
        assert!(collector.is_empty() && collector.has_more_data());
        assert_eq!(planned_reads(&mut collector), [(0, 1, true)]);
        collector.add_results(vec![read_result(1..2, 2)]);
        assert_eq!(batch_counts(collector), [1]);
    }

    #[test]
    fn retries_temporarily_unreadable_data() {
        let mut collector = new_collector(&[0], 1 << 20, 1 << 20);
        collector.next_reads();
        collector.add_results(vec![read_result(0..0, 1)]);
        assert!(collector.has_unreadable_data() && !collector.has_more_data() && !collector.is_done());
        assert_eq!(planned_reads(&mut collector), [(0, 0, true)]);
    }

    #[test]
    fn read_committed_stops_at_open_transaction() {
        let mut collector = new_collector(&[0], 1 << 20, 1 << 20);
        collector.enable_read_committed();
        assert!(collector.next_reads()[0].read_committed);
        collector.add_results(vec![
            read_result(0..2, 5).map(|result| ReadResult { stable_offset: Offset(2), ..result }),
        ]);
        assert!(!collector.has_more_data() && !collector.has_unreadable_data());
        let (responses, _) = collector.into_responses();
        assert_eq!((responses[0].data.last_stable_offset, responses[0].data.high_watermark), (2, 5));
        assert_eq!(responses[0].data.aborted_transactions, Some(Vec::new()));
    }

    #[test]
    fn rewrites_leader_epoch_to_match_metadata() {
        let mut collector = new_collector(&[3], 1 << 20, 1 << 20);
        collector.next_reads();
        collector.add_results(vec![read_result(3..4, 4)]);
        let (responses, _) = collector.into_responses();
        let PartitionResponse { data, records } = responses[0].clone();
        let topic = FetchableTopicResponse::default().with_partitions(vec![data]);
        let response_without_records = FetchResponse::default().with_responses(vec![topic]);
        let encoded = ChunkedFetchResponse { response_without_records, records: vec![records] }
            .encode(4, 0)
            .unwrap()
            .concat();
        // In this version, the response ends with the last batch.
        let batch = BatchView::new(&encoded[encoded.len() - stored_batch(3).len()..]).unwrap();
        assert_eq!((batch.partition_leader_epoch(), batch.base_offset()), (LogEpoch(1), Offset(3)));
        assert_eq!(batch.crc(), batch.computed_crc());
    }

    #[test]
    fn maps_errors_to_codes_that_consumers_survive() {
        let is_recoverable = |reason| {
            let error = to_kafka_fetch_error(&ApiError::new(reason, ""));
            error.is_retriable()
                || matches!(
                    error,
                    ResponseError::TopicAuthorizationFailed | ResponseError::UnknownServerError
                )
        };
        assert!(Reason::ALL.iter().all(|reason| is_recoverable(*reason)));
        assert_eq!(
            to_kafka_fetch_error(&ApiError::new(Reason::DeadlineExceeded, "")),
            ResponseError::NotLeaderOrFollower
        );
    }

    #[test]
    fn fetch_crosses_holes_and_omits_fillers_only_on_request() {
        let filler = TransactionMarker::FILLER.to_batch(meridian_types::Timestamp(1)).unwrap();
        let filler = with_offset_and_epoch(filler, Offset(29), LogEpoch(5));
        for (omits, count) in [(false, 3), (true, 2)] {
            let mut collector = new_collector(&[2], 1 << 20, 1 << 20);
            if omits {
                collector.omit_empty_batches();
            }
            collector.next_reads();
            let batches = vec![stored_batch(7), stored_batch(20), filler.clone()];
            collector.add_results(vec![read_result(0..0, 30).map(|result| ReadResult { batches, ..result })]);
            assert!(!collector.has_more_data() && !collector.has_unreadable_data());
            assert_eq!(batch_counts(collector), [count]);
        }
    }
}
