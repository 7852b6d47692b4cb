//! The entries of the import journal, and the state that results from applying them in order.

use std::collections::HashMap;

use meridian_types::{Offset, Partition, StreamId};
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::offset_map::{OffsetMap, Step};

/// One event of the journal stream, stored as JSON. Later releases must be able to read it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Note {
    /// The random id of the run that wrote the entry.
    pub run: Uuid,
    pub stream: StreamId,
    pub says: Says,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Says {
    /// The run claims the stream for this topic. Later entries of other runs are ignored.
    Takes(Source),
    /// The Kafka offsets of the events that the run is about to store.
    Offsets { partition: Partition, steps: Vec<Step> },
    /// Cancels the last `Offsets` record, because the previous run had already stored events with those numbers.
    Undo { partition: Partition },
    /// Exactly `copied` events are copied, and no more will be without a `Stores` record. Used once retention has
    /// deleted the batches that show the count.
    Rests { partition: Partition, copied: u64 },
    /// More events are about to be stored, so the recorded count is no longer exact.
    Stores { partition: Partition },
    /// The import state of one of the stream's groups.
    Group { name: String, is: NotedGroup },
}

/// The journal's count of a partition's copied events.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Count {
    /// A lower bound on the number of copied events.
    pub copied: u64,
    /// Whether `copied` is the exact number.
    pub is_exact: bool,
}

/// The recorded state of a Meridian group.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct NotedGroup {
    /// Distinguishes the group from a deleted one with the same name.
    pub created_ms: u64,
    /// The positions that an import set. During an update, both the old and the new ones.
    pub at: Vec<(Partition, Offset)>,
    pub has_moved: bool,
}

/// Identifies a Kafka topic, as distinct from any other with the same name.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Source {
    pub cluster: String,
    pub topic: String,
    /// The topic id, which is nil before Kafka 2.8.
    pub id: Uuid,
}

impl Source {
    /// Returns why an import from this topic cannot resume from `current`, or `None` if they are the same topic.
    pub fn differs(&self, now: &Self) -> Option<String> {
        if self.cluster != now.cluster {
            Some(format!("the stream was imported from another Kafka cluster ({})", self.cluster))
        } else if self.topic != now.topic {
            Some(format!("the stream was imported from topic {}", self.topic))
        } else if self.id != now.id && !self.id.is_nil() && !now.id.is_nil() {
            Some("the topic was deleted and recreated after it was imported".to_owned())
        } else {
            None
        }
    }
}

/// The journal's state for one stream.
#[derive(Debug)]
pub(crate) struct Noted {
    pub run: Uuid,
    pub source: Source,
    pub maps: HashMap<Partition, OffsetMap>,
    pub counts: HashMap<Partition, Count>,
    pub groups: HashMap<String, NotedGroup>,
}

/// The journal's state for all streams.
#[derive(Debug, Default)]
pub(crate) struct Book(HashMap<StreamId, Noted>);

impl Book {
    pub fn of(&self, stream: StreamId) -> Option<&Noted> {
        self.0.get(&stream)
    }

    /// Returns the streams that a topic was imported into, including deleted ones.
    pub fn copies_of(&self, source: &Source) -> Vec<StreamId> {
        self.0.iter().filter(|(_, noted)| noted.source.differs(source).is_none()).map(|(id, _)| *id).collect()
    }

    pub fn count(&self, stream: StreamId, partition: Partition) -> Count {
        self.of(stream).and_then(|noted| noted.counts.get(&partition)).copied().unwrap_or_default()
    }

    pub fn add(&mut self, Note { run, stream, says }: Note) {
        let own = self.0.get_mut(&stream).filter(|noted| noted.run == run);
        match (says, own) {
            (Says::Takes(source), _) => {
                let before = self.0.remove(&stream).filter(|noted| noted.source.differs(&source).is_none());
                let (maps, counts, groups) =
                    before.map(|noted| (noted.maps, noted.counts, noted.groups)).unwrap_or_default();
                self.0.insert(stream, Noted { run, source, maps, counts, groups });
            }
            (Says::Offsets { partition, steps }, Some(own)) => {
                own.maps.entry(partition).or_default().change(&steps);
            }
            (Says::Undo { partition }, Some(own)) => own.maps.entry(partition).or_default().undo(),
            (Says::Rests { partition, copied }, Some(own)) => {
                own.counts.insert(partition, Count { copied, is_exact: true });
            }
            (Says::Stores { partition }, Some(own)) => {
                own.counts.entry(partition).or_default().is_exact = false
            }
            (Says::Group { name, is }, Some(own)) => {
                own.groups.insert(name, is);
            }
            (_, None) => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::offset_map::KafkaOffset;

    fn source(id: u128) -> Source {
        Source { cluster: "c".to_owned(), topic: "t".to_owned(), id: Uuid::from_u128(id) }
    }

    #[test]
    fn what_a_run_notes_after_another_has_taken_over_does_not_count() {
        let mut book = Book::default();
        let offsets = |number, at| Says::Offsets {
            partition: Partition(0),
            steps: vec![Step(number, KafkaOffset(at))],
        };
        let takes = Says::Takes(source(1));
        for (run, says) in [(1, takes.clone()), (1, offsets(0, 5)), (2, takes), (1, offsets(3, 50))] {
            book.add(Note { run: Uuid::from_u128(run), stream: StreamId(9), says });
        }
        let noted = book.of(StreamId(9)).unwrap();
        assert_eq!(noted.run, Uuid::from_u128(2));
        assert_eq!(noted.maps[&Partition(0)].offset_of(3), Some(KafkaOffset(8)));
    }

    #[test]
    fn a_topic_that_is_made_again_is_another_but_not_one_that_got_an_id() {
        assert!(source(1).differs(&source(2)).unwrap().contains("recreated"));
        assert_eq!(source(0).differs(&source(2)), None);
    }

    #[test]
    fn what_is_in_streams_already_is_read() {
        let nil = Uuid::nil();
        for (text, says) in [
            (format!(r#"{{"takes":{{"cluster":"c","topic":"t","id":"{nil}"}}}}"#), Says::Takes(source(0))),
            (r#"{"undo":{"partition":2}}"#.to_owned(), Says::Undo { partition: Partition(2) }),
            (
                r#"{"offsets":{"partition":2,"steps":[[3,12]]}}"#.to_owned(),
                Says::Offsets { partition: Partition(2), steps: vec![Step(3, KafkaOffset(12))] },
            ),
        ] {
            let note: Note =
                serde_json::from_str(&format!(r#"{{"run":"{nil}","stream":9,"says":{text}}}"#)).unwrap();
            assert_eq!(note, Note { run: nil, stream: StreamId(9), says });
        }
    }

    #[test]
    fn counts_and_groups_outlast_their_run() {
        let (mut book, stream, partition) = (Book::default(), StreamId(9), Partition(0));
        let is = NotedGroup { created_ms: 1, at: vec![(partition, Offset(4))], has_moved: true };
        let group = Says::Group { name: "g".to_owned(), is: is.clone() };
        let takes = Says::Takes(source(1));
        for (run, says) in
            [(1, takes.clone()), (1, Says::Rests { partition, copied: 10 }), (1, group), (2, takes)]
        {
            let text = serde_json::to_string(&Note { run: Uuid::from_u128(run), stream, says }).unwrap();
            book.add(serde_json::from_str(&text).unwrap());
        }
        assert_eq!(book.count(stream, partition), Count { copied: 10, is_exact: true });
        assert_eq!(book.of(stream).unwrap().groups["g"], is);
        assert_eq!((book.copies_of(&source(1)), book.copies_of(&source(2))), (vec![stream], vec![]));
        book.add(Note { run: Uuid::from_u128(2), stream, says: Says::Stores { partition } });
        assert_eq!(book.count(stream, partition), Count { copied: 10, is_exact: false });
    }
}
