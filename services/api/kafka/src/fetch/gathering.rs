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

use crate::bus::{Given, Wanted};
use crate::fetch::aborted::Aborted;
use crate::refusals;
use crate::topic::names::Topic;

/// Backend memory permits for the batches read, held until the response has been sent.
pub(crate) type Held = Vec<Box<dyn Any + Send + Sync>>;

/// The partitions of a fetch response, in the order in which they are served.
pub(crate) struct Gathering {
    parts: Vec<Result<Part, ResponseError>>,
    /// Index of each partition in the last read, and whether batches were requested for it.
    asked: Vec<(usize, bool)>,
    room: Room,
    held: Held,
    /// Lanes whose requested offset is not available, and the next offset that is.
    gaps: Vec<(Lane, Offset)>,
}

/// Read progress of one partition.
#[derive(Debug)]
pub(crate) struct Part {
    topic: Topic,
    lane: Lane,
    /// The offset that the client asked for.
    from: Offset,
    /// The first offset after `batches`.
    next: Offset,
    batches: Vec<Bytes>,
    room: Room,
    start: Offset,
    end: Offset,
    stable: Offset,
    /// Set for `read_committed` clients.
    aborted: Option<Aborted>,
    /// Stalled or skipped transactions that the reads reported.
    transactions: Vec<(State, Offset)>,
    /// No more of this partition fits in the response.
    is_full: bool,
    /// More data exists, but the last read returned none.
    is_stuck: bool,
    /// Whether the requested offset has been checked against the end of the partition.
    is_checked: bool,
}

/// A requested offset beyond the partition's end as known on this node.
#[derive(Debug)]
pub(crate) struct Ahead {
    part: usize,
    pub topic: Topic,
    pub lane: Lane,
    pub from: Offset,
}

/// A byte limit. As in Kafka, the first batch may exceed it, or the consumer could never get past that batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Room {
    left: usize,
    taken: usize,
}

impl Room {
    fn new(bytes: usize) -> Self {
        // A limit of 0 would request no batches.
        Self { left: bytes.max(1), taken: 0 }
    }

    fn has(&self, bytes: usize) -> bool {
        self.taken == 0 || bytes <= self.left
    }

    fn take(&mut self, bytes: usize) {
        self.taken += bytes;
        self.left = self.left.saturating_sub(bytes);
    }
}

impl Part {
    /// Starts reading up to `bytes` of a lane at `from`.
    pub fn new(topic: Topic, lane: Lane, from: Offset, bytes: usize) -> Self {
        let (is_full, is_stuck, is_checked) = (false, false, false);
        let (batches, room) = (Vec::new(), Room::new(bytes));
        let (next, start, end, stable) = (from, from, from, from);
        Self {
            topic,
            lane,
            from,
            next,
            batches,
            room,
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
    fn readable(&self) -> Offset {
        if self.aborted.is_some() { self.stable } else { self.end }
    }

    fn wanted(&self, bytes: usize) -> Wanted {
        Wanted { lane: self.lane, from: self.next, bytes, only_stable: self.aborted.is_some() }
    }

    fn has_more(&self) -> bool {
        !self.is_full && !self.is_stuck && self.readable() > self.next
    }

    /// Adds the batches that fit and returns their memory permit, or `None` if none were added.
    fn take(
        &mut self,
        given: Given,
        for_batches: bool,
        room: &mut Room,
    ) -> Result<Option<Box<dyn Any + Send + Sync>>, ResponseError> {
        let Given { batches, start, end, stable, aborted, transactions, held } = given;
        if self.next < start {
            return Err(ResponseError::OffsetOutOfRange);
        }
        (self.start, self.end, self.stable) = (start, end, stable);
        // A stall concerns only the last read, and only a client that has nothing else to get from this partition.
        self.transactions.retain(|(state, _)| *state == State::Skipped);
        let applies = |(state, _): &(State, Offset)| *state != State::Stalled || self.batches.is_empty();
        let transactions: Vec<_> = transactions.into_iter().filter(applies).collect();
        self.transactions.extend(transactions);
        self.is_stuck = for_batches && batches.is_empty() && self.readable() > self.next;
        let before = self.batches.len();
        for batch in batches {
            let view = BatchView::new(&batch).map_err(|_| ResponseError::KafkaStorageError)?;
            let next = behind(&view).ok_or(ResponseError::KafkaStorageError)?;
            let admit =
                |named: &mut Aborted| named.admit(&view, aborted.binary_search(&view.base_offset()).is_ok());
            if !self.room.has(batch.len())
                || !room.has(batch.len())
                || !self.aborted.as_mut().is_none_or(admit)
            {
                self.is_full = true;
                break;
            }
            self.room.take(batch.len());
            room.take(batch.len());
            self.next = next;
            self.batches.push(batch);
        }
        self.is_full |= self.room.left == 0;
        Ok((self.batches.len() > before).then_some(held))
    }

    fn into_answer(self) -> PartitionData {
        let records = joined(self.batches, self.topic.epoch());
        PartitionData::default()
            .with_high_watermark(self.end.0 as i64)
            .with_last_stable_offset(self.stable.0 as i64)
            .with_aborted_transactions(self.aborted.map(|aborted| aborted.named))
            .with_log_start_offset(self.start.0 as i64)
            .with_records(Some(records))
    }
}

/// Returns the offset after a stored batch.
fn behind(view: &BatchView<'_>) -> Option<Offset> {
    let last = u64::try_from(view.last_offset_delta()).ok()?;
    view.base_offset().0.checked_add(last + 1).map(Offset)
}

/// Concatenates batches and overwrites their leader epoch with the one in the metadata. Clients remember the newest
/// epoch that they have seen, and reject metadata with an older one.
fn joined(batches: Vec<Bytes>, epoch: i32) -> Bytes {
    let mut joined = BytesMut::with_capacity(batches.iter().map(Bytes::len).sum());
    for batch in batches {
        let at = joined.len() + layout::LEADER_EPOCH;
        joined.extend_from_slice(&batch);
        joined[at..at + 4].copy_from_slice(&epoch.to_be_bytes());
    }
    joined.freeze()
}

/// Maps a read error to a code that consumers expect in a fetch response. Any other code makes them stop.
fn refused(error: &ApiError) -> ResponseError {
    match refusals::error(error) {
        known @ (ResponseError::UnknownTopicOrPartition
        | ResponseError::TopicAuthorizationFailed
        | ResponseError::KafkaStorageError) => known,
        _ if error.reason.is_passing() => ResponseError::NotLeaderOrFollower,
        _ => ResponseError::UnknownServerError,
    }
}

impl Gathering {
    /// Creates a collector that reads up to `bytes` in total from `parts`.
    pub fn new(parts: Vec<Result<Part, ResponseError>>, bytes: usize) -> Self {
        Self { parts, asked: Vec::new(), room: Room::new(bytes), held: Vec::new(), gaps: Vec::new() }
    }

    /// Stops reads at the first open transaction, and lists aborted transactions in the response.
    pub fn read_committed(&mut self) {
        self.parts.iter_mut().flatten().for_each(|part| part.aborted = Some(Aborted::default()));
    }

    /// Returns the partitions that can take more data, with their indexes.
    fn open(&self) -> impl Iterator<Item = (usize, &Part)> {
        let parts = self.parts.iter().enumerate();
        parts.filter_map(|(at, part)| Some((at, part.as_ref().ok()?))).filter(|(_, part)| !part.is_full)
    }

    /// Returns the next reads: of the partitions known to have data if there are any, otherwise of all open partitions.
    pub fn ask(&mut self) -> Vec<Wanted> {
        let has_more = self.has_more();
        let mut left = self.room.left;
        let (mut asked, mut wanted) = (Vec::new(), Vec::new());
        for (at, part) in self.open().filter(|(_, part)| !has_more || part.has_more()) {
            // Partitions with no budget left are only probed. Those that have data are read next.
            let bytes = part.room.left.min(left);
            left -= bytes;
            asked.push((at, bytes > 0));
            wanted.push(part.wanted(bytes));
        }
        self.asked = asked;
        wanted
    }

    /// Applies the results of the reads from [`Self::next_reads`].
    pub fn take(&mut self, given: Vec<Result<Given, ApiError>>) {
        for ((at, for_batches), given) in std::mem::take(&mut self.asked).into_iter().zip(given) {
            let Ok(part) = &mut self.parts[at] else { continue };
            let given = given.map_err(|error| refused(&error));
            let gap = given
                .as_ref()
                .ok()
                .filter(|given| given.start > part.next)
                .map(|given| (part.lane, given.start));
            match given.and_then(|given| part.take(given, for_batches, &mut self.room)) {
                Ok(held) => self.held.extend(held),
                // Return the batches already read. The next fetch reports the error.
                Err(_) if !part.batches.is_empty() => part.is_full = true,
                Err(error) => {
                    self.gaps.extend(gap);
                    self.parts[at] = Err(error);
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
        self.room.taken == 0
    }

    /// Whether `bytes` have been collected or the response is full.
    pub fn has(&self, bytes: usize) -> bool {
        self.room.taken >= bytes || self.room.left == 0
    }

    /// Whether more data can be read without waiting.
    pub fn has_more(&self) -> bool {
        self.open().any(|(_, part)| part.has_more())
    }

    /// Whether to respond without waiting, because a partition has an error or all are full.
    pub fn is_over(&self) -> bool {
        self.parts.iter().any(Result::is_err) || self.open().next().is_none()
    }

    /// Whether a partition has data that could not be read.
    pub fn is_stuck(&self) -> bool {
        self.open().any(|(_, part)| part.is_stuck)
    }

    /// Returns the lane positions at which to wait for new data.
    pub fn awaited(&self) -> Vec<Wanted> {
        self.open().map(|(_, part)| part.wanted(part.room.left)).collect()
    }

    /// Returns each requested offset beyond the end of a locally written lane, once. A mirror may only be lagging, so a
    /// fetch beyond its end waits instead.
    pub fn ahead(&mut self) -> Vec<Ahead> {
        let parts = self.parts.iter_mut().enumerate();
        let ahead = parts.filter_map(|(at, part)| {
            let part = part.as_mut().ok()?;
            let is_ahead = part.topic.is_own() && part.next > part.end && !part.is_checked;
            is_ahead.then(|| {
                part.is_checked = true;
                Ahead { part: at, topic: part.topic.clone(), lane: part.lane, from: part.next }
            })
        });
        ahead.collect()
    }

    /// Fails the partition with OFFSET_OUT_OF_RANGE.
    pub fn refuse(&mut self, ahead: &Ahead) {
        self.parts[ahead.part] = Err(ResponseError::OffsetOutOfRange);
    }

    /// Returns the bytes collected per stream, omitting streams with none.
    pub fn bytes_by_stream(&self) -> BTreeMap<StreamId, u64> {
        let mut streams = BTreeMap::new();
        for part in self.parts.iter().flatten().filter(|part| part.room.taken > 0) {
            *streams.entry(part.lane.stream).or_default() += part.room.taken as u64;
        }
        streams
    }

    /// Returns each partition's response data, without the partition index set.
    pub fn into_answers(self) -> (Vec<PartitionData>, Held) {
        let answer = |part: Result<Part, ResponseError>| match part {
            Ok(part) => part.into_answer(),
            Err(error) => PartitionData::default().with_error_code(error.code()).with_high_watermark(-1),
        };
        (self.parts.into_iter().map(answer).collect(), self.held)
    }
}

#[cfg(test)]
mod tests {
    use meridian_batch::stamped;
    use meridian_types::LogEpoch;
    use meridian_wire::Reason;

    use super::*;
    use crate::fake::{self, FakeBus};

    /// Creates a collector with one partition per start offset in `from`.
    fn gathering(from: &[u64], part: usize, all: usize) -> Gathering {
        let topic = Topic::own(FakeBus::default().stream("orders", 4)).unwrap();
        let read = |(partition, from): (i32, &u64)| {
            Ok(Part::new(topic.clone(), topic.lane(partition).unwrap(), Offset(*from), part))
        };
        Gathering::new((0..).zip(from).map(read).collect(), all)
    }

    /// Builds a stored batch of one event with leader epoch 5.
    fn stored(offset: u64) -> Bytes {
        stamped(fake::batch(&["event"]), Offset(offset), LogEpoch(5))
    }

    fn given(offsets: std::ops::Range<u64>, end: u64) -> Result<Given, ApiError> {
        let batches = offsets.map(stored).collect();
        Ok(Given {
            batches,
            start: Offset(0),
            end: Offset(end),
            stable: Offset(end),
            aborted: Vec::new(),
            transactions: Vec::new(),
            held: Box::new(()),
        })
    }

    /// Returns the partition and offset of each next read, and whether it requests batches.
    fn asked(gathering: &mut Gathering) -> Vec<(u32, u64, bool)> {
        let wanted = gathering.ask();
        wanted.iter().map(|wanted| (wanted.lane.partition.0, wanted.from.0, wanted.bytes > 0)).collect()
    }

    /// Returns the number of batches of each partition in the response.
    fn batches(gathering: Gathering) -> Vec<usize> {
        let (answers, held) = gathering.into_answers();
        let batches = |answer: &PartitionData| answer.records.as_ref().unwrap().len() / stored(0).len();
        let batches: Vec<usize> = answers.iter().map(batches).collect();
        assert_eq!(held.len(), batches.iter().filter(|batches| **batches > 0).count());
        batches
    }

    #[test]
    fn what_is_there_is_read_before_what_may_come() {
        let mut gathering = gathering(&[0, 0, 0], 1, 1);
        assert_eq!(asked(&mut gathering), [(0, 0, true), (1, 0, false), (2, 0, false)]);
        gathering.take(vec![given(0..0, 0), given(0..0, 0), given(0..0, 2)]);
        assert!(gathering.has_more() && !gathering.is_over());
        assert_eq!(asked(&mut gathering), [(2, 0, true)]);
        gathering.take(vec![given(0..1, 2)]);
        assert!(gathering.has(1));
        assert_eq!(batches(gathering), [0, 0, 1]);
    }

    #[test]
    fn only_the_first_batch_may_be_larger_than_what_is_wanted() {
        let bytes = stored(0).len();
        let mut of_all = gathering(&[0, 0], 10 * bytes, 3 * bytes);
        of_all.ask();
        of_all.take(vec![given(0..2, 2), given(0..2, 2)]);
        assert_eq!(batches(of_all), [2, 1]);
        let mut of_each = gathering(&[0, 0], bytes + 1, 10 * bytes);
        of_each.ask();
        of_each.take(vec![given(0..2, 2), given(0..2, 2)]);
        assert_eq!(batches(of_each), [1, 1]);
        let mut of_little = gathering(&[0, 0], 1, 1);
        of_little.ask();
        of_little.take(vec![given(0..2, 2), given(0..2, 2)]);
        assert_eq!(batches(of_little), [1, 0]);
    }

    #[test]
    fn reading_goes_on_behind_what_was_read() {
        let mut gathering = gathering(&[7], 1 << 20, 1 << 20);
        gathering.ask();
        gathering.take(vec![given(7..9, 9)]);
        assert!(!gathering.has(1 << 19) && !gathering.has_more() && !gathering.is_over());
        assert_eq!(asked(&mut gathering), [(0, 9, true)]);
        // A later error is left for the next fetch.
        gathering.take(vec![Err(ApiError::new(Reason::NotLeader, ""))]);
        assert!(gathering.is_over());
        assert_eq!(batches(gathering), [2]);
    }

    #[test]
    fn events_before_a_gap_are_delivered_before_it_is_reported() {
        let gap = || given(0..0, 30).map(|given| Given { start: Offset(20), ..given });
        let mut before = gathering(&[8], 1 << 20, 1 << 20);
        for read in [given(8..10, 30), gap()] {
            before.ask();
            before.take(vec![read]);
        }
        assert!(before.gaps().is_empty());
        assert_eq!(batches(before), [2]);
        let mut at = gathering(&[10], 1 << 20, 1 << 20);
        at.ask();
        at.take(vec![gap()]);
        assert_eq!(at.gaps().iter().map(|(_, resume)| resume.0).collect::<Vec<_>>(), [20]);
        assert_eq!(at.into_answers().0[0].error_code, ResponseError::OffsetOutOfRange.code());
    }

    #[test]
    fn what_cannot_be_read_now_is_tried_again_after_a_while() {
        let mut gathering = gathering(&[0], 1 << 20, 1 << 20);
        gathering.ask();
        gathering.take(vec![given(0..0, 1)]);
        assert!(gathering.is_stuck() && !gathering.has_more() && !gathering.is_over());
        assert_eq!(asked(&mut gathering), [(0, 0, true)]);
    }

    #[test]
    fn who_reads_what_is_committed_waits_where_a_transaction_is_open() {
        let mut gathering = gathering(&[0], 1 << 20, 1 << 20);
        gathering.read_committed();
        assert!(gathering.ask()[0].only_stable);
        gathering.take(vec![given(0..2, 5).map(|given| Given { stable: Offset(2), ..given })]);
        assert!(!gathering.has_more() && !gathering.is_stuck());
        let (answers, _) = gathering.into_answers();
        assert_eq!((answers[0].last_stable_offset, answers[0].high_watermark), (2, 5));
        assert_eq!(answers[0].aborted_transactions, Some(Vec::new()));
    }

    #[test]
    fn clients_see_the_epoch_that_their_metadata_has() {
        let mut gathering = gathering(&[3], 1 << 20, 1 << 20);
        gathering.ask();
        gathering.take(vec![given(3..4, 4)]);
        let (answers, _) = gathering.into_answers();
        let records = answers[0].records.clone().unwrap();
        let batch = BatchView::new(&records).unwrap();
        assert_eq!((batch.partition_leader_epoch(), batch.base_offset()), (LogEpoch(1), Offset(3)));
        assert_eq!(batch.crc(), batch.computed_crc());
    }

    #[test]
    fn consumers_are_told_only_what_they_go_on_after() {
        let goes_on = |reason| {
            let error = refused(&ApiError::new(reason, ""));
            error.is_retriable()
                || matches!(
                    error,
                    ResponseError::TopicAuthorizationFailed | ResponseError::UnknownServerError
                )
        };
        assert!(Reason::ALL.iter().all(|reason| goes_on(*reason)));
        assert_eq!(refused(&ApiError::new(Reason::DeadlineExceeded, "")), ResponseError::NotLeaderOrFollower);
    }
}
