//! Collects the batches of one fetch response within its byte limits. It does no I/O: it takes read results and decides
//! what to read next.

use std::any::Any;
use std::collections::BTreeMap;

use bytes::{Bytes, BytesMut};
use kafka_protocol::ResponseError;
use kafka_protocol::messages::fetch_response::PartitionData;
use meridian_batch::{BatchView, layout};
use meridian_types::{Lane, Offset, StreamId};
use meridian_wire::ApiError;
use meridian_wire::v1::stalled_transaction::State;

use crate::backend::{ReadRequest, ReadResult};
use crate::error_codes;
use crate::fetch::aborted::AbortedList;
use crate::topic::names::Topic;

/// Backend memory permits for the batches read, held until the response has been sent.
pub(crate) type MemoryPermits = Vec<Box<dyn Any + Send + Sync>>;

/// The partitions of a fetch response, in the order in which they are served.
pub(crate) struct FetchCollector {
    parts: Vec<Result<PartitionRead, ResponseError>>,
    /// For each read in progress: the index into `partitions`, and whether the read requests batches or only offsets.
    in_flight: Vec<(usize, bool)>,
    budget: ByteBudget,
    permits: MemoryPermits,
    /// Lanes whose requested offset is missing, each with its next available offset.
    gaps: Vec<(Lane, Offset)>,
}

/// Read progress of one partition.
#[derive(Debug)]
pub(crate) struct PartitionRead {
    topic: Topic,
    lane: Lane,
    /// The offset that the client asked for.
    from: Offset,
    /// The first offset after `batches`.
    next: Offset,
    batches: Vec<Bytes>,
    budget: ByteBudget,
    start: Offset,
    end: Offset,
    stable: Offset,
    /// Aborted transactions to list in the response. `None` unless the client uses `read_committed`.
    aborted: Option<AbortedList>,
    /// Stalled or skipped transactions that the reads reported.
    transactions: Vec<(State, Offset)>,
    /// Whether the response has no space for more batches of this partition.
    is_full: bool,
    /// Whether the last read returned no batches although the partition has more data.
    is_stuck: bool,
    /// Whether the requested offset has been checked against the end of the partition.
    is_checked: bool,
}

/// A requested offset beyond the partition's end as known on this node.
#[derive(Debug)]
pub(crate) struct OffsetPastEnd {
    index: usize,
    pub topic: Topic,
    pub lane: Lane,
    pub from: Offset,
}

/// A byte limit. As in Kafka, the first batch may exceed it, or the consumer could never get past that batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct ByteBudget {
    remaining: usize,
    used: usize,
}

impl ByteBudget {
    fn new(bytes: usize) -> Self {
        // A limit of 0 would request no batches.
        Self { remaining: bytes.max(1), used: 0 }
    }

    fn fits(&self, bytes: usize) -> bool {
        self.used == 0 || bytes <= self.remaining
    }

    fn consume(&mut self, bytes: usize) {
        self.used += bytes;
        self.remaining = self.remaining.saturating_sub(bytes);
    }
}

impl PartitionRead {
    /// Starts reading up to `bytes` of a lane at the client's fetch offset.
    pub fn new(topic: Topic, lane: Lane, from: Offset, bytes: usize) -> Self {
        let (is_full, is_stuck, is_checked) = (false, false, false);
        let (batches, budget) = (Vec::new(), ByteBudget::new(bytes));
        let (next, start, end, stable) = (from, from, from, from);
        Self {
            topic,
            lane,
            from,
            next,
            batches,
            budget,
            start,
            end,
            stable,
            aborted: None,
            transactions: Vec::new(),
            is_full,
            is_stuck,
            is_checked,
        }
    }

    /// Returns the end offset under the client's isolation level.
    fn readable_end(&self) -> Offset {
        if self.aborted.is_some() { self.stable } else { self.end }
    }

    fn read_request(&self, max_bytes: usize) -> ReadRequest {
        ReadRequest { lane: self.lane, from: self.next, max_bytes, read_committed: self.aborted.is_some() }
    }

    fn has_more(&self) -> bool {
        !self.is_full && !self.is_stuck && self.readable_end() > self.next
    }

    /// Adds the batches that fit and returns their memory permit, or `None` if none were added.
    fn add_result(
        &mut self,
        result: ReadResult,
        wants_batches: bool,
        budget: &mut ByteBudget,
    ) -> Result<Option<Box<dyn Any + Send + Sync>>, ResponseError> {
        let ReadResult { batches, start, end, stable, aborted, transactions, memory_guard } = result;
        if self.next < start {
            return Err(ResponseError::OffsetOutOfRange);
        }
        (self.start, self.end, self.stable) = (start, end, stable);
        // Report a stalled transaction only if the latest read found it and this partition has no batches to return.
        self.transactions.retain(|(state, _)| *state == State::Skipped);
        let applies = |(state, _): &(State, Offset)| *state != State::Stalled || self.batches.is_empty();
        let transactions: Vec<_> = transactions.into_iter().filter(applies).collect();
        self.transactions.extend(transactions);
        self.is_stuck = wants_batches && batches.is_empty() && self.readable_end() > self.next;
        let previous_len = self.batches.len();
        for batch in batches {
            let view = BatchView::new(&batch).map_err(|_| ResponseError::KafkaStorageError)?;
            let next = next_offset(&view).ok_or(ResponseError::KafkaStorageError)?;
            let admit = |list: &mut AbortedList| {
                list.admit(&view, aborted.binary_search(&view.base_offset()).is_ok())
            };
            if !self.budget.fits(batch.len())
                || !budget.fits(batch.len())
                || !self.aborted.as_mut().is_none_or(admit)
            {
                self.is_full = true;
                break;
            }
            self.budget.consume(batch.len());
            budget.consume(batch.len());
            self.next = next;
            self.batches.push(batch);
        }
        self.is_full |= self.budget.remaining == 0;
        Ok((self.batches.len() > previous_len).then_some(memory_guard))
    }

    fn into_response(self) -> PartitionData {
        let records = concat_batches(self.batches, self.topic.epoch());
        PartitionData::default()
            .with_high_watermark(self.end.0 as i64)
            .with_last_stable_offset(self.stable.0 as i64)
            .with_aborted_transactions(self.aborted.map(|aborted| aborted.transactions))
            .with_log_start_offset(self.start.0 as i64)
            .with_records(Some(records))
    }
}

/// Returns the offset after a stored batch.
fn next_offset(view: &BatchView<'_>) -> Option<Offset> {
    let last = u64::try_from(view.last_offset_delta()).ok()?;
    view.base_offset().0.checked_add(last + 1).map(Offset)
}

/// Concatenates batches and overwrites their leader epoch with the one in the metadata. Clients remember the newest
/// epoch that they have seen, and reject metadata with an older one.
fn concat_batches(batches: Vec<Bytes>, epoch: i32) -> Bytes {
    let mut buffer = BytesMut::with_capacity(batches.iter().map(Bytes::len).sum());
    for batch in batches {
        let epoch_at = buffer.len() + layout::LEADER_EPOCH;
        buffer.extend_from_slice(&batch);
        buffer[epoch_at..epoch_at + 4].copy_from_slice(&epoch.to_be_bytes());
    }
    buffer.freeze()
}

/// Maps a read error to a code that consumers expect in a fetch response. Any other code makes them stop.
fn fetch_error(error: &ApiError) -> ResponseError {
    match error_codes::error(error) {
        code @ (ResponseError::UnknownTopicOrPartition
        | ResponseError::TopicAuthorizationFailed
        | ResponseError::KafkaStorageError) => code,
        _ if error.reason.is_passing() => ResponseError::NotLeaderOrFollower,
        _ => ResponseError::UnknownServerError,
    }
}

impl FetchCollector {
    /// Creates a collector that reads up to `bytes` in total from the given partitions.
    pub fn new(parts: Vec<Result<PartitionRead, ResponseError>>, bytes: usize) -> Self {
        Self {
            parts,
            in_flight: Vec::new(),
            budget: ByteBudget::new(bytes),
            permits: Vec::new(),
            gaps: Vec::new(),
        }
    }

    /// Stops reads at the first open transaction, and lists aborted transactions in the response.
    pub fn read_committed(&mut self) {
        self.parts.iter_mut().flatten().for_each(|part| part.aborted = Some(AbortedList::default()));
    }

    /// Returns the partitions that can take more data, with their indexes.
    fn open_parts(&self) -> impl Iterator<Item = (usize, &PartitionRead)> {
        let parts = self.parts.iter().enumerate();
        parts.filter_map(|(index, part)| Some((index, part.as_ref().ok()?))).filter(|(_, part)| !part.is_full)
    }

    /// Returns the next reads: of the partitions known to have data if there are any, otherwise of all open partitions.
    pub fn next_reads(&mut self) -> Vec<ReadRequest> {
        let has_more = self.has_more();
        let mut remaining = self.budget.remaining;
        let (mut in_flight, mut requests) = (Vec::new(), Vec::new());
        for (index, part) in self.open_parts().filter(|(_, part)| !has_more || part.has_more()) {
            // Once the byte budget is spent, a read of 0 bytes only fetches the partition's offsets. Partitions found
            // to have data are read next.
            let bytes = part.budget.remaining.min(remaining);
            remaining -= bytes;
            in_flight.push((index, bytes > 0));
            requests.push(part.read_request(bytes));
        }
        self.in_flight = in_flight;
        requests
    }

    /// Applies the results of the reads from [`Self::next_reads`].
    pub fn add_results(&mut self, result: Vec<Result<ReadResult, ApiError>>) {
        for ((index, wants_batches), result) in std::mem::take(&mut self.in_flight).into_iter().zip(result) {
            let Ok(part) = &mut self.parts[index] else { continue };
            let result = result.map_err(|error| fetch_error(&error));
            let gap = result
                .as_ref()
                .ok()
                .filter(|result| result.start > part.next)
                .map(|result| (part.lane, result.start));
            match result.and_then(|result| part.add_result(result, wants_batches, &mut self.budget)) {
                Ok(held) => self.permits.extend(held),
                // Return the batches already read. The next fetch reports the error.
                Err(_) if !part.batches.is_empty() => part.is_full = true,
                Err(error) => {
                    self.gaps.extend(gap);
                    self.parts[index] = Err(error);
                }
            }
        }
    }

    /// Lanes that get OFFSET_OUT_OF_RANGE because events are missing, and the offset at which each resumes.
    pub fn gaps(&self) -> &[(Lane, Offset)] {
        &self.gaps
    }

    /// Replaces a partition's response with UNKNOWN_SERVER_ERROR if `must_report` returns `true` for its lane,
    /// requested offset and stalled or skipped transactions. The client keeps its position, and gets the events with
    /// its next fetch.
    pub fn report_transactions(&mut self, must_report: impl Fn(Lane, Offset, &[(State, Offset)]) -> bool) {
        for slot in &mut self.parts {
            if let Ok(part) = slot
                && !part.transactions.is_empty()
                && must_report(part.lane, part.from, &part.transactions)
            {
                *slot = Err(ResponseError::UnknownServerError);
            }
        }
    }

    /// Whether no batch has been read yet.
    pub fn is_empty(&self) -> bool {
        self.budget.used == 0
    }

    /// Whether `bytes` have been collected or the response is full.
    pub fn has_enough(&self, bytes: usize) -> bool {
        self.budget.used >= bytes || self.budget.remaining == 0
    }

    /// Whether more data can be read without waiting.
    pub fn has_more(&self) -> bool {
        self.open_parts().any(|(_, part)| part.has_more())
    }

    /// Whether to respond without waiting, because a partition has an error or all are full.
    pub fn is_done(&self) -> bool {
        self.parts.iter().any(Result::is_err) || self.open_parts().next().is_none()
    }

    /// Whether a partition has data that could not be read.
    pub fn is_stuck(&self) -> bool {
        self.open_parts().any(|(_, part)| part.is_stuck)
    }

    /// Returns the lane positions at which to wait for new data.
    pub fn pending_reads(&self) -> Vec<ReadRequest> {
        self.open_parts().map(|(_, part)| part.read_request(part.budget.remaining)).collect()
    }

    /// Returns the fetch offsets that lie beyond the end of a locally written lane, each only once. Mirrors are
    /// skipped, because they may just be lagging.
    pub fn offsets_past_end(&mut self) -> Vec<OffsetPastEnd> {
        let parts = self.parts.iter_mut().enumerate();
        let ahead = parts.filter_map(|(index, part)| {
            let part = part.as_mut().ok()?;
            let is_ahead = part.topic.is_local() && part.next > part.end && !part.is_checked;
            is_ahead.then(|| {
                part.is_checked = true;
                OffsetPastEnd { index, topic: part.topic.clone(), lane: part.lane, from: part.next }
            })
        });
        ahead.collect()
    }

    /// Fails the partition with OFFSET_OUT_OF_RANGE.
    pub fn reject(&mut self, ahead: &OffsetPastEnd) {
        self.parts[ahead.index] = Err(ResponseError::OffsetOutOfRange);
    }

    /// Returns the bytes collected per stream, omitting streams with none.
    pub fn bytes_by_stream(&self) -> BTreeMap<StreamId, u64> {
        let mut streams = BTreeMap::new();
        for part in self.parts.iter().flatten().filter(|part| part.budget.used > 0) {
            *streams.entry(part.lane.stream).or_default() += part.budget.used as u64;
        }
        streams
    }

    /// Returns each partition's response data, without the partition index set.
    pub fn into_responses(self) -> (Vec<PartitionData>, MemoryPermits) {
        let response = |part: Result<PartitionRead, ResponseError>| match part {
            Ok(part) => part.into_response(),
            Err(error) => PartitionData::default().with_error_code(error.code()).with_high_watermark(-1),
        };
        (self.parts.into_iter().map(response).collect(), self.permits)
    }
}

#[cfg(test)]
mod tests {
    use meridian_batch::stamped;
    use meridian_types::LogEpoch;
    use meridian_wire::Reason;

    use super::*;
    use crate::fake::{self, FakeBackend};

    /// Creates a collector with one partition per start offset.
    fn new_collector(from: &[u64], partition_bytes: usize, total_bytes: usize) -> FetchCollector {
        let topic = Topic::local(FakeBackend::default().stream("orders", 4)).unwrap();
        let read = |(partition, from): (i32, &u64)| {
            Ok(PartitionRead::new(
                topic.clone(),
                topic.lane(partition).unwrap(),
                Offset(*from),
                partition_bytes,
            ))
        };
        FetchCollector::new((0..).zip(from).map(read).collect(), total_bytes)
    }

    /// Builds a stored batch of one event with leader epoch 5.
    fn stored_batch(offset: u64) -> Bytes {
        stamped(fake::batch(&["event"]), Offset(offset), LogEpoch(5))
    }

    fn read_result(offsets: std::ops::Range<u64>, end: u64) -> Result<ReadResult, ApiError> {
        let batches = offsets.map(stored_batch).collect();
        Ok(ReadResult {
            batches,
            start: Offset(0),
            end: Offset(end),
            stable: Offset(end),
            aborted: Vec::new(),
            transactions: Vec::new(),
            memory_guard: Box::new(()),
        })
    }

    /// Returns the partition and offset of each next read, and whether it requests batches.
    fn planned_reads(collector: &mut FetchCollector) -> Vec<(u32, u64, bool)> {
        let requests = collector.next_reads();
        requests
            .iter()
            .map(|requests| (requests.lane.partition.0, requests.from.0, requests.max_bytes > 0))
            .collect()
    }

    /// Returns the number of batches of each partition in the response.
    fn batch_counts(collector: FetchCollector) -> Vec<usize> {
        let (responses, permits) = collector.into_responses();
        let batches =
            |response: &PartitionData| response.records.as_ref().unwrap().len() / stored_batch(0).len();
        let batches: Vec<usize> = responses.iter().map(batches).collect();
        assert_eq!(permits.len(), batches.iter().filter(|batches| **batches > 0).count());
        batches
    }

    #[test]
    fn reads_partitions_with_known_data_first() {
        let mut collector = new_collector(&[0, 0, 0], 1, 1);
        assert_eq!(planned_reads(&mut collector), [(0, 0, true), (1, 0, false), (2, 0, false)]);
        collector.add_results(vec![read_result(0..0, 0), read_result(0..0, 0), read_result(0..0, 2)]);
        assert!(collector.has_more() && !collector.is_done());
        assert_eq!(planned_reads(&mut collector), [(2, 0, true)]);
        collector.add_results(vec![read_result(0..1, 2)]);
        assert!(collector.has_enough(1));
        assert_eq!(batch_counts(collector), [0, 0, 1]);
    }

    #[test]
    fn only_first_batch_may_exceed_byte_limit() {
        let bytes = stored_batch(0).len();
        let mut total_limited = new_collector(&[0, 0], 10 * bytes, 3 * bytes);
        total_limited.next_reads();
        total_limited.add_results(vec![read_result(0..2, 2), read_result(0..2, 2)]);
        assert_eq!(batch_counts(total_limited), [2, 1]);
        let mut partition_limited = new_collector(&[0, 0], bytes + 1, 10 * bytes);
        partition_limited.next_reads();
        partition_limited.add_results(vec![read_result(0..2, 2), read_result(0..2, 2)]);
        assert_eq!(batch_counts(partition_limited), [1, 1]);
        let mut tiny_limit = new_collector(&[0, 0], 1, 1);
        tiny_limit.next_reads();
        tiny_limit.add_results(vec![read_result(0..2, 2), read_result(0..2, 2)]);
        assert_eq!(batch_counts(tiny_limit), [1, 0]);
    }

    #[test]
    fn continues_after_last_batch_read() {
        let mut collector = new_collector(&[7], 1 << 20, 1 << 20);
        collector.next_reads();
        collector.add_results(vec![read_result(7..9, 9)]);
        assert!(!collector.has_enough(1 << 19) && !collector.has_more() && !collector.is_done());
        assert_eq!(planned_reads(&mut collector), [(0, 9, true)]);
        // An error after some batches were read is reported by the next fetch, not this one.
        collector.add_results(vec![Err(ApiError::new(Reason::NotLeader, ""))]);
        assert!(collector.is_done());
        assert_eq!(batch_counts(collector), [2]);
    }

    #[test]
    fn events_before_a_gap_are_delivered_before_it_is_reported() {
        let gap = || read_result(0..0, 30).map(|result| ReadResult { start: Offset(20), ..result });
        let mut before = new_collector(&[8], 1 << 20, 1 << 20);
        for read in [read_result(8..10, 30), gap()] {
            before.next_reads();
            before.add_results(vec![read]);
        }
        assert!(before.gaps().is_empty());
        assert_eq!(batch_counts(before), [2]);
        let mut at = new_collector(&[10], 1 << 20, 1 << 20);
        at.next_reads();
        at.add_results(vec![gap()]);
        assert_eq!(at.gaps().iter().map(|(_, resume)| resume.0).collect::<Vec<_>>(), [20]);
        assert_eq!(at.into_responses().0[0].error_code, ResponseError::OffsetOutOfRange.code());
    }

    #[test]
    fn retries_temporarily_unreadable_data() {
        let mut collector = new_collector(&[0], 1 << 20, 1 << 20);
        collector.next_reads();
        collector.add_results(vec![read_result(0..0, 1)]);
        assert!(collector.is_stuck() && !collector.has_more() && !collector.is_done());
        assert_eq!(planned_reads(&mut collector), [(0, 0, true)]);
    }

    #[test]
    fn read_committed_stops_at_open_transaction() {
        let mut collector = new_collector(&[0], 1 << 20, 1 << 20);
        collector.read_committed();
        assert!(collector.next_reads()[0].read_committed);
        collector
            .add_results(vec![read_result(0..2, 5).map(|result| ReadResult { stable: Offset(2), ..result })]);
        assert!(!collector.has_more() && !collector.is_stuck());
        let (responses, _) = collector.into_responses();
        assert_eq!((responses[0].last_stable_offset, responses[0].high_watermark), (2, 5));
        assert_eq!(responses[0].aborted_transactions, Some(Vec::new()));
    }

    #[test]
    fn rewrites_leader_epoch_to_match_metadata() {
        let mut collector = new_collector(&[3], 1 << 20, 1 << 20);
        collector.next_reads();
        collector.add_results(vec![read_result(3..4, 4)]);
        let (responses, _) = collector.into_responses();
        let records = responses[0].records.clone().unwrap();
        let batch = BatchView::new(&records).unwrap();
        assert_eq!((batch.partition_leader_epoch(), batch.base_offset()), (LogEpoch(1), Offset(3)));
        assert_eq!(batch.crc(), batch.computed_crc());
    }

    #[test]
    fn maps_errors_to_codes_that_consumers_survive() {
        let is_recoverable = |reason| {
            let error = fetch_error(&ApiError::new(reason, ""));
            error.is_retriable()
                || matches!(
                    error,
                    ResponseError::TopicAuthorizationFailed | ResponseError::UnknownServerError
                )
        };
        assert!(Reason::ALL.iter().all(|reason| is_recoverable(*reason)));
        assert_eq!(
            fetch_error(&ApiError::new(Reason::DeadlineExceeded, "")),
            ResponseError::NotLeaderOrFollower
        );
    }
}
