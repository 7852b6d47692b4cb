//! Kafka's incremental fetch sessions (KIP-227): a client names its partitions once and then only what changes, and is told only what is
//! news. Pure.
//!
//! Each connection has its own. Clients have one session for each node, and begin anew where theirs is unknown: after they have
//! connected again, or where two share a connection.

use std::collections::BTreeMap;
use std::sync::Arc;

use kafka_protocol::ResponseError;
use kafka_protocol::messages::fetch_response::PartitionData;
use meridian_types::limits::NAME_BYTES;
use uuid::Uuid;

/// What a session may have. With more, or with names that no topic has, a client goes on without one.
const PARTITIONS: usize = 5_000;

/// The epoch of a request that begins a session.
const FIRST: i32 = 0;
/// The epoch of one that wants none, and ends the one that it names.
const NONE: i32 = -1;

/// What a client calls a topic.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Called {
    /// By its name.
    Name(Arc<str>),
    /// By its id, from version 13 of Fetch on.
    Id(Uuid),
}

/// A partition, as a client names it.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Place {
    pub topic: Called,
    pub partition: i32,
}

/// What a client wants of a partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Wish {
    pub offset: i64,
    pub max_bytes: i32,
    /// −1: the client does not say which epoch it knows.
    pub leader_epoch: i32,
}

/// What a request says of its session.
#[derive(Clone, Debug, Default)]
pub(crate) struct Asked {
    pub session: i32,
    pub epoch: i32,
    /// Whether topics are called by their ids.
    pub by_id: bool,
    pub wishes: Vec<(Place, Wish)>,
    pub forgotten: Vec<Place>,
}

/// A request that is being answered.
#[derive(Debug)]
pub(crate) struct Turn {
    in_session: InSession,
    by_id: bool,
    /// All that the client wants, in the order in which it is served.
    pub wishes: Vec<(Place, Wish)>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum InSession {
    No,
    First,
    /// `epoch` is the session's from now on. Where it has another one at the end, the client has asked again meanwhile.
    Next {
        id: i32,
        epoch: i32,
    },
}

/// What a client is told, by partition.
pub(crate) type Told = Vec<(Place, PartitionData)>;

/// The sessions of a connection: the newest one, if there is any.
#[derive(Debug, Default)]
pub(crate) struct Sessions(Option<Open>);

#[derive(Debug)]
struct Open {
    id: i32,
    /// What the next request is to say.
    epoch: i32,
    by_id: bool,
    partitions: BTreeMap<Place, Kept>,
    /// How many ranks were given.
    ranks: u64,
}

#[derive(Debug)]
struct Kept {
    wish: Wish,
    /// Partitions are served in this order.
    rank: u64,
    /// Where the partition begins and ends, as the client was told.
    told: Option<(i64, i64)>,
}

impl Sessions {
    /// Takes up a request.
    ///
    /// # Errors
    /// What the client is told. It then begins a new session.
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
        // An answer without a session tells the client that there is none any more.
        let in_session = if self.0.is_some() { in_session } else { InSession::No };
        Ok(Turn { in_session, by_id, wishes })
    }

    /// Ends it: gives the session's id for the answer, and takes out of `answers`, of which there is one for each wish, what the client
    /// knows. `new` is the id of a session that begins, above 0.
    ///
    /// # Errors
    /// What the client is told instead: it has asked again meanwhile.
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
                // All have their ranks before one that has had its turn goes behind the others.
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
            // A full request is answered in full.
            if open.is_news(&place, &answer) || in_session == InSession::First {
                told.push((place, answer));
            }
        }
        let id = open.id;
        let is_kept = self.0.take_if(|open| !can_keep(open.partitions.keys())).is_none();
        Ok((if is_kept { id } else { 0 }, told))
    }
}

/// Whether a session may have these partitions.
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

    /// Whether the client does not know what it would be told. It does from now on.
    fn is_news(&mut self, place: &Place, answer: &PartitionData) -> bool {
        let Some(kept) = self.partitions.get_mut(place) else { return true };
        let is_error = answer.error_code != 0;
        let has_batches = answer.records.as_ref().is_some_and(|records| !records.is_empty());
        if has_batches {
            // Its turn comes again after those of all others, or one that is always full would leave them no room.
            kept.rank = self.ranks;
            self.ranks += 1;
        }
        // That a trouble is over is news too.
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

    /// An answer that says how far a partition reaches, with events or without.
    fn answer(end: i64, events: &'static str) -> PartitionData {
        let records = Some(Bytes::from_static(events.as_bytes()));
        PartitionData::default().with_log_start_offset(0).with_high_watermark(end).with_records(records)
    }

    fn partitions<T>(places: &[(Place, T)]) -> Vec<i32> {
        places.iter().map(|(place, _)| place.partition).collect()
    }

    /// A session 7 with these partitions, each of which ends at 5.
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

        // What was read of is served last from now on.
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
