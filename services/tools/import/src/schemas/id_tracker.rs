//! Detects schema ids in imported events whose schemas may not be copied yet. The import must then read the source
//! schema registry before it stores the events.

use std::collections::{HashMap, HashSet};

use meridian_schema::framing::SchemaId;
use meridian_schema_store::split_context_and_name;
use meridian_sdk::v1;
use uuid::Uuid;

/// Limit on the unregistered schema ids in a topic's keys or values. At this limit, they are assumed to be binary data
/// that only looks like ids, and are no longer checked.
const MAX_UNREGISTERED_SCHEMA_IDS: usize = 10;

/// A topic, and 0 for its keys or 1 for its values.
pub(super) type TopicKeysOrValues = (String, usize);

#[derive(Default)]
pub(super) struct SchemaIdTracker {
    /// For each copied schema id, the number of schema contexts that contain it.
    context_count_by_schema_id: HashMap<SchemaId, usize>,
    schema_context_count: usize,
    checked_ids_by_topic: HashMap<TopicKeysOrValues, CheckedSchemaIds>,
}

#[derive(Default)]
struct CheckedSchemaIds {
    ids: HashSet<SchemaId>,
    unregistered_count: usize,
}

impl SchemaIdTracker {
    pub fn set_copied_versions(&mut self, versions: &[v1::SchemaVersion]) {
        let mut contexts = HashSet::new();
        let mut ids = HashSet::new();
        for version in versions {
            let context = split_context_and_name(&version.subject).0;
            contexts.insert(context);
            ids.insert((context, SchemaId::Number(version.id)));
            ids.extend(
                Uuid::try_parse(&version.guid).map(|guid| (context, SchemaId::Guid(guid.into_bytes()))),
            );
        }
        self.schema_context_count = contexts.len();
        self.context_count_by_schema_id.clear();
        for (_, id) in ids {
            *self.context_count_by_schema_id.entry(id).or_default() += 1;
        }
    }

    /// Returns a limited number of the `ids` whose schemas may not be copied yet. An event does not name its schema
    /// context, so a numeric id counts as copied only if every context has it.
    pub fn select_unchecked_ids(&self, part: &TopicKeysOrValues, ids: HashSet<SchemaId>) -> Vec<SchemaId> {
        let checked = self.checked_ids_by_topic.get(part);
        if checked.is_some_and(|checked| checked.unregistered_count >= MAX_UNREGISTERED_SCHEMA_IDS) {
            return Vec::new();
        }
        let is_copied = |id: &SchemaId| {
            self.context_count_by_schema_id
                .get(id)
                .is_some_and(|count| *count == self.schema_context_count || matches!(id, SchemaId::Guid(_)))
        };
        let is_checked = |id: &SchemaId| checked.is_some_and(|checked| checked.ids.contains(id));
        ids.into_iter()
            .filter(|id| !is_copied(id) && !is_checked(id))
            .take(MAX_UNREGISTERED_SCHEMA_IDS)
            .collect()
    }

    /// Marks `ids` as checked. Call it after a copy of the registry that started after the events with these ids were
    /// fetched.
    pub fn mark_checked(&mut self, part: TopicKeysOrValues, ids: Vec<SchemaId>) {
        let checked = self.checked_ids_by_topic.entry(part).or_default();
        for id in ids {
            if checked.ids.insert(id) && !self.context_count_by_schema_id.contains_key(&id) {
                checked.unregistered_count += 1;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn tracker(versions: &[(&str, u32)]) -> SchemaIdTracker {
        let to_version = |(subject, id): &(&str, u32)| v1::SchemaVersion {
            subject: (*subject).into(),
            id: *id,
            ..Default::default()
        };
        let mut tracker = SchemaIdTracker::default();
        tracker.set_copied_versions(&versions.iter().map(to_version).collect::<Vec<_>>());
        tracker
    }

    /// Returns whether events with these ids cause the registry to be read.
    fn reads_registry(
        tracker: &mut SchemaIdTracker,
        topic: &str,
        ids: impl IntoIterator<Item = u32>,
    ) -> bool {
        let part = (topic.to_owned(), 1);
        let unchecked = tracker.select_unchecked_ids(&part, ids.into_iter().map(SchemaId::Number).collect());
        tracker.mark_checked(part, unchecked.clone());
        !unchecked.is_empty()
    }

    #[test]
    fn checks_an_id_once_for_each_topic_unless_all_contexts_have_it() {
        let tracker = &mut tracker(&[("a", 1), ("b", 1), ("a", 2), (":.eu:a", 1)]);
        assert!(!reads_registry(tracker, "orders", [1]));
        for id in [2, 3] {
            assert!(reads_registry(tracker, "orders", [1, id]));
            assert!(!reads_registry(tracker, "orders", [1, id]));
            assert!(reads_registry(tracker, "payments", [id]));
        }
    }

    #[test]
    fn stops_checking_binary_data() {
        let tracker = &mut tracker(&[("a", 1)]);
        assert!(reads_registry(tracker, "images", 1000..2000));
        assert!(!reads_registry(tracker, "images", 2000..3000));
        assert!(reads_registry(tracker, "orders", [2]));
    }
}
