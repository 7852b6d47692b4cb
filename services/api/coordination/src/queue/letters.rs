//! A queue's records of its dead letters, and the headers that link a dead letter to its original event.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use meridian_batch::{Event, Header, Sequence};
use meridian_types::{Cursor, Incarnation, Lane, Offset, Origin, Partition, ProducerId, RegionId, StreamId};

use super::jobs::Place;

/// Maximum number of tracked dead-letter streams. All are listed in the row that is written whenever a job is
/// dead-lettered.
const STREAMS: usize = 64;
/// Number of redrive calls whose results are remembered.
const CALLS: usize = 16;

/// Number of resets that are remembered per dead-letter stream.
const REPLAYS: usize = 8;

/// Prefix of the headers that are added to a dead letter.
const PREFIX: &str = "meridian-dead-";
const LANE: &str = "meridian-dead-lane";
const OFFSET: &str = "meridian-dead-offset";
const GROUP: &str = "meridian-dead-group";
const TRIES: &str = "meridian-dead-tries";
const REASON: &str = "meridian-dead-reason";

/// A job that is to be dead-lettered.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Condemned {
    pub place: Place,
    /// Id of the job's last lease.
    pub number: u64,
    pub tries: u32,
    pub reason: String,
}

/// Dead letters that are published together. Their producer publishes nothing else, so retries create no duplicates.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LetterBatch {
    pub stream: StreamId,
    pub producer: ProducerId,
    pub sequence: Sequence,
    /// The position and last lease id of each job.
    pub letters: Vec<(Place, u64)>,
}

/// A reset that redelivers events. Their earlier dead letters are obsolete: each event is now handled, or dead-lettered
/// again.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Replay {
    /// The end of the dead-letter stream at the time of the reset.
    pub letters_end: Cursor,
    pub from: Cursor,
    /// The position that the queue had reached at the next reset, or `None` if there was no later reset.
    pub to: Option<Cursor>,
}

/// A queue's record of its dead letters in one stream.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Grave {
    /// Number of dead letters that have not been redriven.
    pub dead: u64,
    /// The position up to which dead letters have been redriven.
    pub driven: Cursor,
    /// The position after the last dead letter.
    pub end: Cursor,
    /// The stream's first retained position at the last check. Not stored in the log.
    pub begin: Cursor,
    /// Resets that made dead letters obsolete, oldest first.
    pub replays: Vec<Replay>,
    /// Whether `count` still includes obsolete dead letters.
    pub needs_recount: bool,
}

impl Grave {
    /// Creates a record without dead letters.
    pub fn new(stream: StreamId) -> Self {
        let start = || Cursor::start(stream);
        Self {
            dead: 0,
            driven: start(),
            end: start(),
            begin: start(),
            replays: Vec::new(),
            needs_recount: false,
        }
    }

    /// Records that the queue is reset from `reached` to `start`.
    pub fn note_reset(&mut self, reached: &Cursor, start: &Cursor) {
        self.replays.retain(|replay| !self.driven.has_reached(&replay.letters_end));
        if let Some(last) = self.replays.last_mut() {
            last.to.get_or_insert_with(|| reached.clone());
        }
        if self.driven.has_reached(&self.end) {
            return;
        }
        if self.replays.len() >= REPLAYS {
            self.replays.remove(0);
        }
        self.replays.push(Replay { letters_end: self.end.clone(), from: start.clone(), to: None });
        self.needs_recount = true;
    }

    /// Whether a reset has redelivered `event` since `letter` was written for it.
    pub fn is_obsolete(&self, letter: Place, event: Place) -> bool {
        let is_before = |place: Place, cursor: &Cursor| {
            place.offset < cursor.next(place.lane.origin, place.lane.partition)
        };
        self.replays.iter().any(|Replay { letters_end, from, to }| {
            is_before(letter, letters_end)
                && !is_before(event, from)
                && to.as_ref().is_none_or(|to| is_before(event, to))
        })
    }

    /// Returns the number of dead letters that the stream still retains. This is an upper bound if others also write to
    /// the stream.
    pub fn left(&self) -> u64 {
        let held = |(lane, end): (Lane, Offset)| {
            let from = |cursor: &Cursor| cursor.next(lane.origin, lane.partition);
            end.0.saturating_sub(from(&self.driven).max(from(&self.begin)).0)
        };
        let mut held = self.end.lanes().map(held).peekable();
        // Rows in the older format have no end position.
        if held.peek().is_none() { self.dead } else { self.dead.min(held.sum()) }
    }
}

/// The numbers of events that a redrive has processed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Redriven {
    pub redriven: u32,
    /// Number of events that could not be redriven because the stream has deleted them.
    pub gone: u32,
}

/// A redrive request. A client that misses the response resends the request with the same id.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Call {
    pub id: Bytes,
    /// The result so far.
    pub told: Redriven,
    /// Whether `result` is final. Repeated requests then receive the same result.
    pub is_over: bool,
}

/// A queue's dead-letter state.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Letters {
    /// Records by dead-letter stream. There may be several if the setting has changed.
    pub graves: BTreeMap<StreamId, Grave>,
    /// The last batch prepared for publishing.
    pub batch: Option<LetterBatch>,
    /// The most recent redrive calls.
    pub calls: VecDeque<Call>,
    /// Whether this state must be written to the log.
    pub changed: bool,
}

impl Letters {
    /// Returns or creates a stream's record. At `MAX_STREAMS`, evicts a record without dead letters, or else the first.
    pub fn grave(&mut self, stream: StreamId) -> &mut Grave {
        if self.graves.len() >= STREAMS && !self.graves.contains_key(&stream) {
            let empty = self.graves.iter().find(|(_, grave)| grave.dead == 0).map(|(stream, _)| *stream);
            if let Some(left) = empty.or_else(|| self.graves.keys().next().copied()) {
                self.graves.remove(&left);
            }
        }
        self.graves.entry(stream).or_insert_with(|| Grave::new(stream))
    }

    /// Returns the call with this id, and creates it if it is unknown.
    pub fn call(&mut self, id: &Bytes) -> &mut Call {
        let at = self.calls.iter().position(|call| call.id == *id).unwrap_or_else(|| {
            if self.calls.len() >= CALLS {
                self.calls.pop_front();
            }
            self.calls.push_back(Call { id: id.clone(), ..Call::default() });
            self.calls.len() - 1
        });
        &mut self.calls[at]
    }
}

/// The metadata in a dead letter's headers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Letter {
    pub place: Place,
    pub group: String,
    pub tries: u32,
    pub reason: String,
}

/// Adds the dead-letter headers to a failed job's event.
pub fn letter_of(event: Event, condemned: &Condemned, stream: &str, group: &str) -> Event {
    let Place { lane, offset } = condemned.place;
    let Origin { region, incarnation } = lane.origin;
    let said = [
        ("meridian-dead-stream", stream.to_owned()),
        (LANE, format!("{}/{}/{region}/{incarnation}", lane.stream, lane.partition)),
        (OFFSET, offset.to_string()),
        (GROUP, group.to_owned()),
        (TRIES, condemned.tries.to_string()),
        (REASON, condemned.reason.clone()),
    ];
    // The event may already be a dead letter of another queue.
    let own = event.headers.into_iter().filter(|header| !is_letter_header(&header.key));
    let said = said.into_iter().map(|(key, value)| Header { key: key.into(), value: Some(value.into()) });
    Event { headers: own.chain(said).collect(), ..event }
}

/// Whether a header was added when the event became a dead letter.
pub fn is_letter_header(key: &str) -> bool {
    key.starts_with(PREFIX)
}

/// Parses the dead-letter headers. Returns `None` if the event is not a dead letter.
pub fn read_letter(headers: &[Header]) -> Option<Letter> {
    let said = |key: &str| {
        let value: &Bytes = headers.iter().rfind(|header| header.key == key)?.value.as_ref()?;
        std::str::from_utf8(value).ok()
    };
    let mut lane = said(LANE)?.split('/');
    let lane = Lane {
        stream: StreamId(lane.next()?.parse().ok()?),
        partition: Partition(lane.next()?.parse().ok()?),
        origin: Origin {
            region: RegionId(lane.next()?.parse().ok()?),
            incarnation: Incarnation(lane.next()?.parse().ok()?),
        },
    };
    Some(Letter {
        place: Place { lane, offset: Offset(said(OFFSET)?.parse().ok()?) },
        group: said(GROUP)?.to_owned(),
        tries: said(TRIES)?.parse().ok()?,
        reason: said(REASON).unwrap_or_default().to_owned(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn few_streams_and_calls_are_remembered() {
        let mut letters = Letters::default();
        for number in 0..STREAMS as u64 {
            letters.grave(StreamId(number)).dead = u64::from(number != 5);
        }
        letters.grave(StreamId(1000)).dead = 1;
        letters.grave(StreamId(1001)).dead = 1;
        let left: Vec<u64> = letters.graves.keys().map(|stream| stream.0).take(6).collect();
        assert_eq!((left, letters.graves.len()), (vec![1, 2, 3, 4, 6, 7], STREAMS));

        let id = |number: u8| Bytes::from(vec![number]);
        for number in 0..=CALLS as u8 {
            letters.call(&id(number)).told.redriven = u32::from(number) + 1;
        }
        assert_eq!((letters.call(&id(1)).told.redriven, letters.calls.len()), (2, CALLS));
        assert_eq!(letters.call(&id(0)).told, Redriven::default(), "it was long ago");
    }

    #[test]
    fn a_letter_says_which_event_it_was() {
        let lane = Lane { stream: StreamId(7), partition: Partition(3), origin: Origin::first(RegionId(2)) };
        let place = Place { lane, offset: Offset(99) };
        let condemned = Condemned { place, number: 5, tries: 4, reason: "no such customer".into() };
        let header = |key: &str, value: &'static str| Header { key: key.into(), value: Some(value.into()) };
        let event = Event { headers: vec![header("trace", "1"), header(GROUP, "other")], ..Event::default() };
        let letter = letter_of(event, &condemned, "orders", "billing");
        assert_eq!(letter.headers[0], header("trace", "1"));
        assert_eq!(letter.headers[1], header("meridian-dead-stream", "orders"));
        assert_eq!(letter.headers.len(), 7, "what another queue said is left out");
        let read = read_letter(&letter.headers).unwrap();
        let said = Letter { place, group: "billing".into(), tries: 4, reason: "no such customer".into() };
        assert_eq!(read, said);
        assert_eq!(read_letter(&letter.headers[..1]), None);
        assert_eq!(read_letter(&[header(LANE, "7/3/2"), header(OFFSET, "1")]), None);
    }
}
