//! Kafka's incremental fetch sessions (KIP-227): a client lists its partitions once, and later requests and responses
//! carry only changes.
//!
//! Sessions are stored per connection. Clients keep one session per node, and start a new one if theirs is unknown:
//! after reconnecting, or when two clients share a connection.

use std::collections::BTreeMap;
use std::sync::Arc;

use kafka_protocol::ResponseError;
use kafka_protocol::messages::fetch_response::PartitionData;
use meridian_types::limits::NAME_BYTES;
use uuid::Uuid;

/// A client with more partitions, or with an over-long topic name, fetches without a session.
const PARTITIONS: usize = 5_000;

/// Epoch of a request that starts a session.
const FIRST: i32 = 0;
/// Epoch of a sessionless request. It also closes the session that the request names.
const NONE: i32 = -1;

/// How a request identifies a topic.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Called {
    Name(Arc<str>),
    /// Used from Fetch version 13.
    Id(Uuid),
}

/// A topic and partition as identified in a request.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Place {
    pub topic: Called,
    pub partition: i32,
}

/// Fetch parameters of one partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Wish {
    pub offset: i64,
    pub max_bytes: i32,
    /// -1 if the client sent no epoch.
    pub leader_epoch: i32,
}

/// The session-related fields of a Fetch request.
#[derive(Clone, Debug, Default)]
pub(crate) struct Asked {
    pub session: i32,
    pub epoch: i32,
    /// Whether topics are identified by id.
    pub by_id: bool,
    pub wishes: Vec<(Place, Wish)>,
    pub forgotten: Vec<Place>,
}

/// A fetch between [`FetchSessions::start`] and [`FetchSessions::finish`].
#[derive(Debug)]
pub(crate) struct Turn {
    in_session: InSession,
    by_id: bool,
    /// All partitions to read, in the order in which they are served.
    pub wishes: Vec<(Place, Wish)>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum InSession {
    No,
    First,
    /// `epoch` is the session's new epoch. If it differs when the fetch finishes, the client has sent another request
    /// meanwhile.
    Next {
        id: i32,
        epoch: i32,
    },
}

/// The partitions to include in a response.
pub(crate) type Told = Vec<(Place, PartitionData)>;

/// The fetch sessions of a connection. Only the newest is kept.
#[derive(Debug, Default)]
pub(crate) struct Sessions(Option<Open>);

#[derive(Debug)]
struct Open {
    id: i32,
    /// Epoch expected in the next request.
    epoch: i32,
    by_id: bool,
    partitions: BTreeMap<Place, Kept>,
    ranks: u64,
}

#[derive(Debug)]
struct Kept {
    wish: Wish,
    /// Partitions are served in ascending order of rank.
    rank: u64,
    /// Log start offset and high watermark last sent to the client.
    told: Option<(i64, i64)>,
}

impl Sessions {
    /// Applies a request to its session and returns the partitions to read.
    ///
    /// # Errors
    /// The Kafka error to return to the client, which then starts a new session.
    pub fn begin(&mut self, asked: Asked) -> Result<Turn, ResponseError> {
        let Asked { session, epoch, by_id, wishes, forgotten } = asked;
        if epoch == FIRST || epoch == NONE {
            self.0.take_if(|open| open.id == session);
            let in_session = if epoch == FIRST { InSession::First } else { InSession::No };
            return Ok(Turn { in_session, by_id, wishes });
        }
        let open = self.0.as_mut().filter(|open| open.id == session);
        let open = open.ok_or(ResponseError::FetchSessionIdNotFound)?;
        if open.epoch != epoch {
            return Err(ResponseError::InvalidFetchSessionEpoch);
        }
        if open.by_id != by_id {
            return Err(ResponseError::FetchSessionTopicIdError);
        }
        open.epoch = epoch.checked_add(1).unwrap_or(FIRST + 1);
        for (place, wish) in wishes {
            open.want(place, wish);
        }
        for place in &forgotten {
            open.partitions.remove(place);
        }
        let wishes = open.in_order();
        let in_session = InSession::Next { id: open.id, epoch: open.epoch };
        self.0.take_if(|open| open.partitions.is_empty() || !can_keep(open.partitions.keys()));
        // A response without a session id tells the client that its session is closed.
        let in_session = if self.0.is_some() { in_session } else { InSession::No };
        Ok(Turn { in_session, by_id, wishes })
    }

    /// Returns the session id and the partitions to send, omitting unchanged ones. `responses` has one entry per
    /// fetched partition. `new_id` must be positive, and is used if the fetch starts a session.
    ///
    /// # Errors
    /// INVALID_FETCH_SESSION_EPOCH if the client has sent another request meanwhile.
    pub fn end(
        &mut self,
        turn: Turn,
        answers: Vec<PartitionData>,
        new: i32,
    ) -> Result<(i32, Told), ResponseError> {
        let Turn { in_session, by_id, wishes } = turn;
        let open = match in_session {
            InSession::No => None,
            InSession::First => {
                let mut open =
                    Open { id: new, epoch: FIRST + 1, by_id, partitions: BTreeMap::new(), ranks: 0 };
                // Rank all partitions before those that returned data move to the back.
                wishes.iter().for_each(|(place, wish)| open.want(place.clone(), *wish));
                Some(self.0.insert(open))
            }
            InSession::Next { id, epoch } => {
                let open = self.0.as_mut().filter(|open| open.id == id && open.epoch == epoch);
                Some(open.ok_or(ResponseError::InvalidFetchSessionEpoch)?)
            }
        };
        let answers = wishes.into_iter().zip(answers);
        let Some(open) = open else {
            return Ok((0, answers.map(|((place, _), answer)| (place, answer)).collect()));
        };
        let mut told = Vec::new();
        for ((place, _), answer) in answers {
            // A full fetch gets a full response.
            if open.is_news(&place, &answer) || in_session == InSession::First {
                told.push((place, answer));
            }
        }
        let id = open.id;
        let is_kept = self.0.take_if(|open| !can_keep(open.partitions.keys())).is_none();
        Ok((if is_kept { id } else { 0 }, told))
    }
}

/// Whether these partitions are within the limits of a session.
fn can_keep<'a>(mut places: impl ExactSizeIterator<Item = &'a Place>) -> bool {
    let is_short = |place: &Place| !matches!(&place.topic, Called::Name(name) if name.len() > NAME_BYTES);
    places.len() <= PARTITIONS && places.all(is_short)
}

impl Open {
    fn want(&mut self, place: Place, wish: Wish) {
        let next = self.ranks;
        let kept = self.partitions.entry(place).or_insert(Kept { wish, rank: next, told: None });
        if kept.rank == next {
            self.ranks += 1;
        }
        kept.wish = wish;
    }

    fn in_order(&self) -> Vec<(Place, Wish)> {
        let mut kept: Vec<_> = self.partitions.iter().collect();
        kept.sort_unstable_by_key(|(_, kept)| kept.rank);
        kept.into_iter().map(|(place, kept)| (place.clone(), kept.wish)).collect()
    }

    /// Records a partition's response. Returns whether it must be sent because it has data, an error or changed
    /// offsets.
    fn is_news(&mut self, place: &Place, answer: &PartitionData) -> bool {
        let Some(kept) = self.partitions.get_mut(place) else { return true };
        let is_error = answer.error_code != 0;
        let has_batches = answer.records.as_ref().is_some_and(|records| !records.is_empty());
        if has_batches {
            // Move the partition to the back, so that a busy one cannot starve the others.
            kept.rank = self.ranks;
            self.ranks += 1;
        }
        // Recovery from an error also counts as a change.
        let now = (!is_error).then_some((answer.log_start_offset, answer.high_watermark));
        let before = std::mem::replace(&mut kept.told, now);
        is_error || has_batches || before != now
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;

    fn place(name: &str, partition: i32) -> Place {
        Place { topic: Called::Name(name.into()), partition }
    }

    fn wish(offset: i64) -> Wish {
        Wish { offset, max_bytes: 1 << 20, leader_epoch: -1 }
    }

    fn asked(session: i32, epoch: i32, partitions: &[(i32, i64)]) -> Asked {
        let wishes = partitions.iter().map(|&(partition, offset)| (place("orders", partition), wish(offset)));
        Asked { session, epoch, wishes: wishes.collect(), ..Asked::default() }
    }

    /// Builds response data with the given high watermark and record bytes.
    fn answer(end: i64, events: &'static str) -> PartitionData {
        let records = Some(Bytes::from_static(events.as_bytes()));
        PartitionData::default().with_log_start_offset(0).with_high_watermark(end).with_records(records)
    }

    fn partitions<T>(places: &[(Place, T)]) -> Vec<i32> {
        places.iter().map(|(place, _)| place.partition).collect()
    }

    /// Opens session 7 with these partitions, each of which ends at offset 5.
    fn opened(partitions: &[(i32, i64)]) -> Sessions {
        let mut sessions = Sessions::default();
        let turn = sessions.begin(asked(0, FIRST, partitions)).unwrap();
        let answers = vec![answer(5, ""); partitions.len()];
        let (id, told) = sessions.end(turn, answers, 7).unwrap();
        assert_eq!((id, told.len()), (7, partitions.len()), "a full request is answered in full");
        sessions
    }

    #[test]
    fn only_what_changes_is_said_in_either_direction() {
        let mut sessions = opened(&[(0, 5), (1, 5), (2, 5)]);
        let turn = sessions.begin(asked(7, 1, &[])).unwrap();
        assert_eq!(turn.wishes, asked(0, 0, &[(0, 5), (1, 5), (2, 5)]).wishes);
        let (id, told) = sessions.end(turn, vec![answer(5, ""), answer(6, "e"), answer(5, "")], 0).unwrap();
        assert_eq!((id, partitions(&told)), (7, vec![1]));

        // The partition that returned data is now served after the others.
        let turn = sessions.begin(asked(7, 2, &[(1, 6), (3, 0)])).unwrap();
        assert_eq!(turn.wishes, asked(0, 0, &[(0, 5), (2, 5), (1, 6), (3, 0)]).wishes);
        let answers = vec![answer(5, ""), answer(5, ""), answer(6, ""), answer(0, "")];
        let (_, told) = sessions.end(turn, answers, 0).unwrap();
        assert_eq!(partitions(&told), [3], "a new one is told of once");

        let forgotten = vec![place("orders", 0), place("orders", 1)];
        let turn = sessions.begin(Asked { forgotten, ..asked(7, 3, &[]) }).unwrap();
        assert_eq!(partitions(&turn.wishes), [2, 3]);
    }

    #[test]
    fn a_trouble_is_told_each_time_and_so_is_its_end() {
        let mut sessions = opened(&[(0, 5)]);
        let mut told = |epoch, answer| {
            let turn = sessions.begin(asked(7, epoch, &[])).unwrap();
            sessions.end(turn, vec![answer], 0).unwrap().1.len()
        };
        let trouble = || answer(-1, "").with_error_code(6);
        assert_eq!([told(1, trouble()), told(2, trouble())], [1, 1]);
        assert_eq!([told(3, answer(5, "")), told(4, answer(5, ""))], [1, 0]);
    }

    #[test]
    fn requests_that_do_not_follow_are_refused() {
        let mut sessions = opened(&[(0, 5)]);
        let mut refusal = |asked| sessions.begin(asked).err();
        assert_eq!(refusal(asked(8, 1, &[])), Some(ResponseError::FetchSessionIdNotFound));
        assert_eq!(refusal(asked(7, 2, &[])), Some(ResponseError::InvalidFetchSessionEpoch));
        let by_id = Asked { by_id: true, ..asked(7, 1, &[]) };
        assert_eq!(refusal(by_id), Some(ResponseError::FetchSessionTopicIdError));

        let slow = sessions.begin(asked(7, 1, &[])).unwrap();
        let quick = sessions.begin(asked(7, 2, &[])).unwrap();
        let late = sessions.end(slow, vec![answer(5, "")], 0);
        assert_eq!(late.err(), Some(ResponseError::InvalidFetchSessionEpoch));
        assert!(sessions.end(quick, vec![answer(5, "")], 0).is_ok());
    }

    #[test]
    fn a_session_ends_when_its_client_says_so_or_wants_nothing_more() {
        let mut sessions = opened(&[(0, 5)]);
        let turn = sessions.begin(asked(7, NONE, &[(0, 5)])).unwrap();
        let (id, told) = sessions.end(turn, vec![answer(5, "")], 9).unwrap();
        assert_eq!((id, partitions(&told)), (0, vec![0]), "all is said that was asked for");
        assert!(sessions.0.is_none());

        let mut sessions = opened(&[(0, 5)]);
        let turn = sessions.begin(Asked { forgotten: vec![place("orders", 0)], ..asked(7, 1, &[]) }).unwrap();
        assert!(turn.wishes.is_empty() && sessions.0.is_none());
        assert_eq!(sessions.end(turn, Vec::new(), 9).unwrap().0, 0);
    }

    #[test]
    fn a_session_is_not_kept_where_it_would_be_too_large() {
        let many: Vec<_> = (0..=PARTITIONS as i32).map(|partition| (partition, 0)).collect();
        let long = place(&"x".repeat(NAME_BYTES + 1), 0);
        for wishes in [asked(0, 0, &many).wishes, vec![(long, wish(0))]] {
            let mut sessions = Sessions::default();
            let turn = sessions.begin(Asked { wishes: wishes.clone(), ..Asked::default() }).unwrap();
            let (id, told) = sessions.end(turn, vec![answer(0, ""); wishes.len()], 7).unwrap();
            assert_eq!((id, told.len()), (0, wishes.len()));
            assert!(sessions.0.is_none());
        }
        let mut sessions = opened(&many[1..]);
        let turn = sessions.begin(asked(7, 1, &many[..1])).unwrap();
        assert_eq!(turn.wishes.len(), many.len(), "it is served once more");
        assert!(sessions.0.is_none());
    }
}
