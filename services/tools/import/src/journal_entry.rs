//! The entries of the import journal, and the state that results from applying them in order.

use std::collections::HashMap;

use meridian_types::{Offset, Partition, StreamId};
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::offset_map::{KafkaOffsetMap, KafkaOffsetRun, OffsetMode};

/// One event of the journal stream, stored as JSON. Later releases must be able to read it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct JournalEntry {
    /// The random id of the run that wrote the entry.
    #[serde(rename = "run")]
    pub run_id: Uuid,
    pub stream: StreamId,
    #[serde(rename = "says")]
    pub record: JournalRecord,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum JournalRecord {
    /// The import run claims the stream for this Kafka topic. Later entries from other runs are ignored.
    #[serde(rename = "takes")]
    ClaimStream(SourceTopic),
    /// The Kafka offsets of the events that the run is about to store.
    #[serde(rename = "offsets")]
    KafkaOffsets {
        partition: Partition,
        #[serde(rename = "steps")]
        offset_runs: Vec<KafkaOffsetRun>,
    },
    /// Cancels the last `KafkaOffsets` record, because the previous import run had already stored those events.
    #[serde(rename = "undo")]
    UndoKafkaOffsets { partition: Partition },
    /// Exactly `copied_events` events have been copied. The count is normally derived from the stored batches, so this
    /// record is needed only after retention has deleted those batches. A later `InvalidateCheckpoint` record turns the
    /// count into a lower bound.
    #[serde(rename = "rests")]
    Checkpoint {
        partition: Partition,
        #[serde(rename = "copied")]
        copied_events: u64,
        /// Set if offsets are kept. It is not a record of its own, because earlier releases reject unknown records.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        kept_offsets: Option<KeptOffsets>,
    },
    /// More events are about to be stored, so the count in the last `Checkpoint` is no longer exact.
    #[serde(rename = "stores")]
    InvalidateCheckpoint { partition: Partition },
    /// The import state of one of the stream's groups.
    #[serde(rename = "group")]
    GroupState {
        name: String,
        #[serde(rename = "is")]
        record: JournalledGroupState,
    },
}

/// The progress of a partition that keeps Kafka's offsets.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct KeptOffsets {
    /// The lane contains only the import's batches up to this offset.
    pub lane_end: Offset,
    /// There is nothing to copy from `lane_end` to this offset. If they differ, a marker is about to be stored.
    pub complete_until: Offset,
}

/// The number of events copied from a partition, as recorded in the import journal.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct CopiedEventCount {
    /// A lower bound on the number of copied events.
    pub copied_events: u64,
    /// Whether `copied_events` is exact rather than a lower bound.
    pub is_exact: bool,
}

/// The state of a Meridian consumer group, as recorded in the import journal.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct JournalledGroupState {
    /// The group's creation time, which distinguishes it from a deleted group with the same name.
    #[serde(rename = "created_ms")]
    pub created_at_ms: u64,
    /// The offsets that an import set for the group. During an update, the list contains both the old and the new
    /// offsets.
    #[serde(rename = "at")]
    pub imported_offsets: Vec<(Partition, Offset)>,
    #[serde(rename = "has_moved")]
    pub has_moved_to_meridian: bool,
}

/// Identifies a Kafka topic by cluster, name and topic id, so that a recreated topic counts as a different one.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SourceTopic {
    #[serde(rename = "cluster")]
    pub kafka_cluster_id: String,
    pub topic: String,
    /// The topic id, which is nil before Kafka 2.8.
    #[serde(rename = "id")]
    pub topic_id: Uuid,
}

impl SourceTopic {
    /// Returns `None` if `current` is the same Kafka topic as this previously imported one. Otherwise returns the
    /// reason why the import cannot be resumed.
    pub fn mismatch_reason(&self, current: &Self) -> Option<String> {
        if self.kafka_cluster_id != current.kafka_cluster_id {
            Some(format!("the stream was imported from another Kafka cluster ({})", self.kafka_cluster_id))
        } else if self.topic != current.topic {
            Some(format!("the stream was imported from topic {}", self.topic))
        } else if self.topic_id != current.topic_id && !self.topic_id.is_nil() && !current.topic_id.is_nil() {
            Some("the topic was deleted and recreated after it was imported".to_owned())
        } else {
            None
        }
    }
}

/// The journal's state for one stream.
#[derive(Debug)]
pub(crate) struct JournalStreamState {
    pub owner_run_id: Uuid,
    pub source: SourceTopic,
    pub offset_maps: HashMap<Partition, KafkaOffsetMap>,
    pub copied_counts: HashMap<Partition, CopiedEventCount>,
    pub kept_offsets: HashMap<Partition, KeptOffsets>,
    pub groups: HashMap<String, JournalledGroupState>,
}

/// The journal's state for all streams.
#[derive(Debug, Default)]
pub(crate) struct JournalState(HashMap<StreamId, JournalStreamState>);

impl JournalState {
    pub fn stream(&self, stream: StreamId) -> Option<&JournalStreamState> {
        self.0.get(&stream)
    }

    /// Returns the streams that a topic was imported into, including deleted ones.
    pub fn destination_streams(&self, source: &SourceTopic) -> Vec<StreamId> {
        self.0
            .iter()
            .filter(|(_, state)| state.source.mismatch_reason(source).is_none())
            .map(|(id, _)| *id)
            .collect()
    }

    pub fn copied_count(&self, stream: StreamId, partition: Partition) -> CopiedEventCount {
        self.stream(stream).and_then(|state| state.copied_counts.get(&partition)).copied().unwrap_or_default()
    }

    /// Returns the last checkpoint of a partition that keeps its offsets, and the number of events copied by then.
    pub fn kept_offsets(&self, stream: StreamId, partition: Partition) -> Option<(KeptOffsets, u64)> {
        let offsets = *self.stream(stream)?.kept_offsets.get(&partition)?;
        Some((offsets, self.copied_count(stream, partition).copied_events))
    }

    /// Returns the reason why an import cannot resume in `mode`. Both modes write to the journal before they store a batch.
    pub fn mode_conflict(&self, (name, stream): (&str, StreamId), mode: OffsetMode) -> Option<String> {
        let state = self.stream(stream)?;
        let (started, remedy) = match mode {
            OffsetMode::Keep if !state.offset_maps.is_empty() => ("without", "omit"),
            OffsetMode::Renumber if !state.kept_offsets.is_empty() => ("with", "add"),
            _ => return None,
        };
        Some(format!(
            "the import into stream {name} was started {started} --keep-offsets: {remedy} that option to resume, or \
             choose another stream with --rename"
        ))
    }

    pub fn apply(&mut self, JournalEntry { run_id: owner_run_id, stream, record }: JournalEntry) {
        let owned_stream = self.0.get_mut(&stream).filter(|state| state.owner_run_id == owner_run_id);
        match (record, owned_stream) {
            (JournalRecord::ClaimStream(source), _) => {
                let previous_state =
                    self.0.remove(&stream).filter(|state| state.source.mismatch_reason(&source).is_none());
                let (offset_maps, copied_counts, kept_offsets, groups) = previous_state
                    .map(|state| (state.offset_maps, state.copied_counts, state.kept_offsets, state.groups))
                    .unwrap_or_default();
                self.0.insert(
                    stream,
                    JournalStreamState {
                        owner_run_id,
                        source,
                        offset_maps,
                        copied_counts,
                        kept_offsets,
                        groups,
                    },
                );
            }
            (JournalRecord::KafkaOffsets { partition, offset_runs }, Some(owned_stream)) => {
                owned_stream.offset_maps.entry(partition).or_default().apply_runs(&offset_runs);
            }
            (JournalRecord::UndoKafkaOffsets { partition }, Some(owned_stream)) => {
                owned_stream.offset_maps.entry(partition).or_default().undo_last_apply()
            }
            (JournalRecord::Checkpoint { partition, copied_events, kept_offsets }, Some(owned_stream)) => {
                owned_stream.kept_offsets.extend(kept_offsets.map(|offsets| (partition, offsets)));
                owned_stream
                    .copied_counts
                    .insert(partition, CopiedEventCount { copied_events, is_exact: true });
            }
            (JournalRecord::InvalidateCheckpoint { partition }, Some(owned_stream)) => {
                owned_stream.copied_counts.entry(partition).or_default().is_exact = false
            }
            (JournalRecord::GroupState { name, record: group_record }, Some(owned_stream)) => {
                owned_stream.groups.insert(name, group_record);
            }
            (_, None) => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::offset_map::KafkaOffset;

    fn source_topic(id: u128) -> SourceTopic {
        SourceTopic { kafka_cluster_id: "c".to_owned(), topic: "t".to_owned(), topic_id: Uuid::from_u128(id) }
    }

    #[test]
    fn ignores_entries_of_superseded_run() {
        let mut journal = JournalState::default();
        let new_offsets_record = |number, kafka_offset| JournalRecord::KafkaOffsets {
            partition: Partition(0),
            offset_runs: vec![KafkaOffsetRun(number, KafkaOffset(kafka_offset))],
        };
        let ownership_claim = JournalRecord::ClaimStream(source_topic(1));
        for (run, record) in [
            (1, ownership_claim.clone()),
            (1, new_offsets_record(0, 5)),
            (2, ownership_claim),
            (1, new_offsets_record(3, 50)),
        ] {
            journal.apply(JournalEntry { run_id: Uuid::from_u128(run), stream: StreamId(9), record });
        }
        let state = journal.stream(StreamId(9)).unwrap();
        assert_eq!(state.owner_run_id, Uuid::from_u128(2));
        assert_eq!(state.offset_maps[&Partition(0)].offset_of(3), Some(KafkaOffset(8)));
    }

    #[test]
    fn recreated_topic_differs_but_newly_assigned_id_does_not() {
        assert!(source_topic(1).mismatch_reason(&source_topic(2)).unwrap().contains("recreated"));
        assert_eq!(source_topic(0).mismatch_reason(&source_topic(2)), None);
    }

    #[test]
    fn parses_entries_of_earlier_releases() {
        let nil_run_id = Uuid::nil();
        for (text, record) in [
            (
                format!(r#"{{"takes":{{"cluster":"c","topic":"t","id":"{nil_run_id}"}}}}"#),
                JournalRecord::ClaimStream(source_topic(0)),
            ),
            (
                r#"{"undo":{"partition":2}}"#.to_owned(),
                JournalRecord::UndoKafkaOffsets { partition: Partition(2) },
            ),
            (
                r#"{"offsets":{"partition":2,"steps":[[3,12]]}}"#.to_owned(),
                JournalRecord::KafkaOffsets {
                    partition: Partition(2),
                    offset_runs: vec![KafkaOffsetRun(3, KafkaOffset(12))],
                },
            ),
        ] {
            let entry: JournalEntry =
                serde_json::from_str(&format!(r#"{{"run":"{nil_run_id}","stream":9,"says":{text}}}"#))
                    .unwrap();
            assert_eq!(entry, JournalEntry { run_id: nil_run_id, stream: StreamId(9), record });
        }
    }

    #[test]
    fn resumed_import_cannot_change_offset_mode() {
        let kept = r#"{"rests":{"partition":0,"copied":0,"kept_offsets":{"lane_end":0,"complete_until":5}}}"#;
        let renumbered = r#"{"offsets":{"partition":0,"steps":[[0,5]]}}"#;
        for (text, started_mode) in [(kept, OffsetMode::Keep), (renumbered, OffsetMode::Renumber)] {
            let (mut journal, stream) = (JournalState::default(), StreamId(9));
            let claim = JournalRecord::ClaimStream(source_topic(1));
            for (run, record) in [(1, claim.clone()), (1, serde_json::from_str(text).unwrap()), (2, claim)] {
                journal.apply(JournalEntry { run_id: Uuid::from_u128(run), stream, record });
            }
            for mode in [OffsetMode::Keep, OffsetMode::Renumber] {
                assert_eq!(journal.mode_conflict(("s", stream), mode).is_none(), mode == started_mode);
            }
        }
    }

    #[test]
    fn counts_and_groups_survive_takeover() {
        let (mut journal, stream, partition) = (JournalState::default(), StreamId(9), Partition(0));
        let group_record = JournalledGroupState {
            created_at_ms: 1,
            imported_offsets: vec![(partition, Offset(4))],
            has_moved_to_meridian: true,
        };
        let group = JournalRecord::GroupState { name: "g".to_owned(), record: group_record.clone() };
        let ownership_claim = JournalRecord::ClaimStream(source_topic(1));
        for (run, record) in [
            (1, ownership_claim.clone()),
            (1, JournalRecord::Checkpoint { partition, copied_events: 10, kept_offsets: None }),
            (1, group),
            (2, ownership_claim),
        ] {
            let entry_json =
                serde_json::to_string(&JournalEntry { run_id: Uuid::from_u128(run), stream, record })
                    .unwrap();
            journal.apply(serde_json::from_str(&entry_json).unwrap());
        }
        assert_eq!(
            journal.copied_count(stream, partition),
            CopiedEventCount { copied_events: 10, is_exact: true }
        );
        assert_eq!(journal.stream(stream).unwrap().groups["g"], group_record);
        assert_eq!(
            (journal.destination_streams(&source_topic(1)), journal.destination_streams(&source_topic(2))),
            (vec![stream], vec![])
        );
        journal.apply(JournalEntry {
            run_id: Uuid::from_u128(2),
            stream,
            record: JournalRecord::InvalidateCheckpoint { partition },
        });
        assert_eq!(
            journal.copied_count(stream, partition),
            CopiedEventCount { copied_events: 10, is_exact: false }
        );
    }
}
