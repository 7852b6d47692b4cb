//! A queue's records of its dead letters, and the headers that link a dead letter to its original event.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use meridian_batch::{Event, Header, ProducerSequence};
use meridian_types::{Cursor, Incarnation, Lane, Offset, Origin, Partition, ProducerId, RegionId, StreamId};

use super::jobs::EventPosition;
use super::restored_letters::RestoredLetters;

/// Maximum number of dead-letter streams tracked per queue. The whole list is written to the log whenever a job is
/// dead-lettered.
const MAX_DEAD_LETTER_STREAMS: usize = 64;
/// Number of recent redrive calls (requests to requeue dead letters) whose results are remembered.
const MAX_REMEMBERED_REDRIVE_CALLS: usize = 16;

/// Maximum number of queue resets that are remembered per dead-letter stream.
const MAX_REMEMBERED_QUEUE_RESETS: usize = 8;

/// Prefix of the headers that are added to a dead letter.
const DEAD_LETTER_HEADER_PREFIX: &str = "meridian-dead-";
const ORIGINAL_LANE_HEADER: &str = "meridian-dead-lane";
const ORIGINAL_OFFSET_HEADER: &str = "meridian-dead-offset";
/// The header that names the queue of a dead letter.
pub const GROUP_HEADER: &str = "meridian-dead-group";
const TRY_COUNT_HEADER: &str = "meridian-dead-tries";
const FAILURE_REASON_HEADER: &str = "meridian-dead-reason";

/// A job that is to be dead-lettered.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FailedJob {
    pub position: EventPosition,
    /// Id of the job's last lease.
    pub lease_id: u64,
    pub tries: u32,
    pub failure_reason: String,
}

/// Dead letters that are published as one batch. The batch has its own idempotent producer, so retries create no
/// duplicates.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DeadLetterBatch {
    pub stream: StreamId,
    pub producer: ProducerId,
    pub sequence: ProducerSequence,
    /// The position and last lease id of each job.
    pub job_positions_and_lease_ids: Vec<(EventPosition, u64)>,
}

/// A queue reset that delivers events again. Earlier dead letters of those events become obsolete, because each event
/// is now either handled or dead-lettered again.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReplayAfterReset {
    /// The end of the dead-letter stream at the time when the queue was reset.
    pub dead_letter_end_cursor: Cursor,
    pub start_cursor: Cursor,
    /// Where this replay ended: the queue's position when it was next reset. `None` if the queue has not been reset
    /// since.
    pub end_cursor: Option<Cursor>,
}

/// A queue's record of its dead letters in one stream.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DeadLetterStreamState {
    /// Number of dead letters that have not been redriven.
    pub dead_letter_count: u64,
    /// The position up to which dead letters have been redriven.
    pub redrive_cursor: Cursor,
    /// The position in the dead-letter stream just after this queue's last dead letter.
    pub end_cursor: Cursor,
    /// The stream's first retained position at the last check. Not stored in the log.
    pub first_retained_cursor: Cursor,
    /// The queue's resets that made existing dead letters obsolete, oldest first.
    pub replays_after_reset: Vec<ReplayAfterReset>,
    /// Whether `dead_letter_count` still includes obsolete dead letters.
    pub needs_recount: bool,
    pub restored: Option<RestoredLetters>,
}

impl DeadLetterStreamState {
    /// Creates the state of a dead-letter stream that has no dead letters yet.
    pub fn new(stream: StreamId) -> Self {
        let start_cursor = || Cursor::start(stream);
        Self {
            dead_letter_count: 0,
            redrive_cursor: start_cursor(),
            end_cursor: start_cursor(),
            first_retained_cursor: start_cursor(),
            replays_after_reset: Vec::new(),
            needs_recount: false,
            restored: None,
        }
    }

    /// Records that the queue is reset from `previous_cursor` to `start`.
    pub fn record_reset(&mut self, previous_cursor: &Cursor, start: &Cursor) {
        self.replays_after_reset
            .retain(|replay| !self.redrive_cursor.has_reached(&replay.dead_letter_end_cursor));
        if let Some(last_replay) = self.replays_after_reset.last_mut() {
            last_replay.end_cursor.get_or_insert_with(|| previous_cursor.clone());
        }
        if self.redrive_cursor.has_reached(&self.end_cursor) {
            return;
        }
        if self.replays_after_reset.len() >= MAX_REMEMBERED_QUEUE_RESETS {
            self.replays_after_reset.remove(0);
        }
        self.replays_after_reset.push(ReplayAfterReset {
            dead_letter_end_cursor: self.end_cursor.clone(),
            start_cursor: start.clone(),
            end_cursor: None,
        });
        self.needs_recount = true;
    }

    /// Returns the dead letter at `position` if it is a valid one of the queue `group` of `stream`, with its event's
    /// position in that stream. A letter that `predates_queue` belongs to a deleted queue, unless it was restored.
    pub fn resolve_letter(
        &self,
        (stream, group): (StreamId, &str),
        position: EventPosition,
        predates_queue: bool,
        mut letter: DeadLetterInfo,
    ) -> Option<DeadLetterInfo> {
        let lane = &mut letter.original_position.lane;
        match self.restored.as_ref().filter(|restored| restored.contains(position)) {
            Some(restored) => *lane = restored.translate(*lane, stream)?,
            None if predates_queue || lane.stream != stream => return None,
            None => {}
        }
        let is_obsolete = self.is_dead_letter_obsolete(position, letter.original_position);
        (letter.group == group && !is_obsolete).then_some(letter)
    }

    /// Whether the dead letter at `letter` is obsolete, because a later reset of the queue made its original `event`
    /// deliverable again.
    pub fn is_dead_letter_obsolete(&self, letter: EventPosition, event: EventPosition) -> bool {
        let is_before_cursor = |position: EventPosition, cursor: &Cursor| {
            position.offset < cursor.next(position.lane.origin, position.lane.partition)
        };
        self.replays_after_reset.iter().any(
            |ReplayAfterReset { dead_letter_end_cursor, start_cursor, end_cursor: replay_end }| {
                is_before_cursor(letter, dead_letter_end_cursor)
                    && !is_before_cursor(event, start_cursor)
                    && replay_end.as_ref().is_none_or(|replay_end| is_before_cursor(event, replay_end))
            },
        )
    }

    /// Returns the number of dead letters that the stream still retains. The number is an upper bound if this queue is
    /// not the stream's only publisher.
    pub fn retained_count(&self) -> u64 {
        self.retained_count_from(&BTreeMap::new())
    }

    /// Like [`Self::retained_count`], but the offsets in `first_retained` override those in `first_retained_cursor`.
    pub(super) fn retained_count_from(&self, first_retained: &BTreeMap<Lane, Offset>) -> u64 {
        let retained_in_lane = |(lane, end): (Lane, Offset)| {
            let from = |cursor: &Cursor| cursor.next(lane.origin, lane.partition);
            let first_offset =
                first_retained.get(&lane).copied().unwrap_or_else(|| from(&self.first_retained_cursor));
            end.count_since(from(&self.redrive_cursor).max(first_offset))
        };
        let mut retained = self.end_cursor.lanes().map(retained_in_lane).peekable();
        // Fall back to `dead_letter_count` if the record was stored in the older format, which has no end position.
        if retained.peek().is_none() {
            self.dead_letter_count
        } else {
            self.dead_letter_count.min(retained.sum())
        }
    }
}

/// The numbers of events that a redrive has processed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RedriveResult {
    pub redriven_count: u32,
    /// Number of events that could not be redriven because the stream has deleted them.
    pub already_deleted_count: u32,
}

/// A redrive request. A client that misses the response resends the request with the same id.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RedriveCall {
    pub id: Bytes,
    /// The result so far.
    pub result: RedriveResult,
    /// Whether `result` is final. Repeated requests then receive the same result.
    pub is_finished: bool,
}

/// A queue's dead-letter state.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DeadLetterState {
    /// The queue's state for each dead-letter stream. There are several entries if the queue's dead-letter stream was
    /// changed.
    pub streams: BTreeMap<StreamId, DeadLetterStreamState>,
    /// The last batch prepared for publishing.
    pub last_batch: Option<DeadLetterBatch>,
    /// The most recent redrive calls.
    pub redrive_calls: VecDeque<RedriveCall>,
    /// Whether this state must be written to the log.
    pub is_dirty: bool,
}

impl DeadLetterState {
    /// Returns a dead-letter stream's record, creating it if necessary. If `MAX_DEAD_LETTER_STREAMS` records already
    /// exist, one is evicted to make room: preferably a record without dead letters, otherwise the record with the
    /// lowest stream id.
    pub fn stream_mut(&mut self, stream: StreamId) -> &mut DeadLetterStreamState {
        if self.streams.len() >= MAX_DEAD_LETTER_STREAMS && !self.streams.contains_key(&stream) {
            let empty_stream = self
                .streams
                .iter()
                .find(|(_, record)| record.dead_letter_count == 0)
                .map(|(stream, _)| *stream);
            if let Some(evicted) = empty_stream.or_else(|| self.streams.keys().next().copied()) {
                self.streams.remove(&evicted);
            }
        }
        self.streams.entry(stream).or_insert_with(|| DeadLetterStreamState::new(stream))
    }

    /// Returns the redrive call with this id, creating it if necessary.
    pub fn get_or_insert_redrive_call(&mut self, id: &Bytes) -> &mut RedriveCall {
        let index = self.redrive_calls.iter().position(|call| call.id == *id).unwrap_or_else(|| {
            if self.redrive_calls.len() >= MAX_REMEMBERED_REDRIVE_CALLS {
                self.redrive_calls.pop_front();
            }
            self.redrive_calls.push_back(RedriveCall { id: id.clone(), ..RedriveCall::default() });
            self.redrive_calls.len() - 1
        });
        &mut self.redrive_calls[index]
    }
}

/// The metadata in a dead letter's headers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DeadLetterInfo {
    pub original_position: EventPosition,
    pub group: String,
    pub tries: u32,
    pub failure_reason: String,
}

/// Adds the dead-letter headers to a failed job's event.
pub fn to_dead_letter(event: Event, failed_job: &FailedJob, stream: &str, group: &str) -> Event {
    let EventPosition { lane, offset } = failed_job.position;
    let Origin { region, incarnation } = lane.origin;
    let added_headers = [
        ("meridian-dead-stream", stream.to_owned()),
        (ORIGINAL_LANE_HEADER, format!("{}/{}/{region}/{incarnation}", lane.stream, lane.partition)),
        (ORIGINAL_OFFSET_HEADER, offset.to_string()),
        (GROUP_HEADER, group.to_owned()),
        (TRY_COUNT_HEADER, failed_job.tries.to_string()),
        (FAILURE_REASON_HEADER, failed_job.failure_reason.clone()),
    ];
    // Drop any existing dead-letter headers, because the event may already be a dead letter of another queue.
    let original_headers = event.headers.into_iter().filter(|header| !is_dead_letter_header(&header.key));
    let added_headers =
        added_headers.into_iter().map(|(key, value)| Header { key: key.into(), value: Some(value.into()) });
    Event { headers: original_headers.chain(added_headers).collect(), ..event }
}

/// Whether a header was added when the event became a dead letter.
pub fn is_dead_letter_header(key: &str) -> bool {
    key.starts_with(DEAD_LETTER_HEADER_PREFIX)
}

/// Parses the dead-letter headers. Returns `None` if the event is not a dead letter.
pub fn parse_dead_letter(headers: &[Header]) -> Option<DeadLetterInfo> {
    let header_value = |key: &str| {
        let value: &Bytes = headers.iter().rfind(|header| header.key == key)?.value.as_ref()?;
        std::str::from_utf8(value).ok()
    };
    let mut lane = header_value(ORIGINAL_LANE_HEADER)?.split('/');
    let lane = Lane {
        stream: StreamId(lane.next()?.parse().ok()?),
        partition: Partition(lane.next()?.parse().ok()?),
        origin: Origin {
            region: RegionId(lane.next()?.parse().ok()?),
            incarnation: Incarnation(lane.next()?.parse().ok()?),
        },
    };
    Some(DeadLetterInfo {
        original_position: EventPosition {
            lane,
            offset: Offset(header_value(ORIGINAL_OFFSET_HEADER)?.parse().ok()?),
        },
        group: header_value(GROUP_HEADER)?.to_owned(),
        tries: header_value(TRY_COUNT_HEADER)?.parse().ok()?,
        failure_reason: header_value(FAILURE_REASON_HEADER).unwrap_or_default().to_owned(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limits_tracked_streams_and_calls() {
        let mut dead_letters = DeadLetterState::default();
        for index in 0..MAX_DEAD_LETTER_STREAMS as u64 {
            dead_letters.stream_mut(StreamId(index)).dead_letter_count = u64::from(index != 5);
        }
        dead_letters.stream_mut(StreamId(1000)).dead_letter_count = 1;
        dead_letters.stream_mut(StreamId(1001)).dead_letter_count = 1;
        let remaining_stream_ids: Vec<u64> =
            dead_letters.streams.keys().map(|stream| stream.0).take(6).collect();
        assert_eq!(
            (remaining_stream_ids, dead_letters.streams.len()),
            (vec![1, 2, 3, 4, 6, 7], MAX_DEAD_LETTER_STREAMS)
        );

        let id = |index: u8| Bytes::from(vec![index]);
        for index in 0..=MAX_REMEMBERED_REDRIVE_CALLS as u8 {
            dead_letters.get_or_insert_redrive_call(&id(index)).result.redriven_count = u32::from(index) + 1;
        }
        assert_eq!(
            (
                dead_letters.get_or_insert_redrive_call(&id(1)).result.redriven_count,
                dead_letters.redrive_calls.len()
            ),
            (2, MAX_REMEMBERED_REDRIVE_CALLS)
        );
        assert_eq!(
            dead_letters.get_or_insert_redrive_call(&id(0)).result,
            RedriveResult::default(),
            "it was long ago"
        );
    }

    #[test]
    fn headers_identify_original_event() {
        let lane = Lane { stream: StreamId(7), partition: Partition(3), origin: Origin::first(RegionId(2)) };
        let position = EventPosition { lane, offset: Offset(99) };
        let failed_job =
            FailedJob { position, lease_id: 5, tries: 4, failure_reason: "no such customer".into() };
        let build_header =
            |key: &str, value: &'static str| Header { key: key.into(), value: Some(value.into()) };
        let event = Event {
            headers: vec![build_header("trace", "1"), build_header(GROUP_HEADER, "other")],
            ..Event::default()
        };
        let letter = to_dead_letter(event, &failed_job, "orders", "billing");
        assert_eq!(letter.headers[0], build_header("trace", "1"));
        assert_eq!(letter.headers[1], build_header("meridian-dead-stream", "orders"));
        assert_eq!(letter.headers.len(), 7, "another queue's headers are omitted");
        let parsed_info = parse_dead_letter(&letter.headers).unwrap();
        let expected = DeadLetterInfo {
            original_position: position,
            group: "billing".into(),
            tries: 4,
            failure_reason: "no such customer".into(),
        };
        assert_eq!(parsed_info, expected);
        assert_eq!(parse_dead_letter(&letter.headers[..1]), None);
        assert_eq!(
            parse_dead_letter(&[
                build_header(ORIGINAL_LANE_HEADER, "7/3/2"),
                build_header(ORIGINAL_OFFSET_HEADER, "1")
            ]),
            None
        );
    }
}
