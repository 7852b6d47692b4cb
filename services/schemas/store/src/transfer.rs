//! Plans how to copy schema versions between registries while keeping their ids, for backups and migrations.

use std::collections::BTreeMap;

use meridian_wire::Message as _;
use meridian_wire::v1::{SchemaReference, SchemaVersion};

use crate::subject::{Subject, split_context_and_name};

/// Limits of one `ImportSchemas` request. A larger schema gets a request of its own.
const MAX_IMPORT_BATCH_BYTES: usize = 512 * 1024;
const MAX_IMPORT_BATCH_VERSIONS: usize = 200;

/// A subject with its context, and a version number.
pub type VersionKey = (String, u32);
/// A context and a schema id.
type SchemaIdKey = (String, u32);

pub fn version_key(version: &SchemaVersion) -> VersionKey {
    (version.subject.clone(), version.version)
}

fn schema_id_key(version: &SchemaVersion) -> SchemaIdKey {
    (split_context_and_name(&version.subject).0.to_owned(), version.id)
}

fn referenced_version_key(referrer_subject: &str, reference: &SchemaReference) -> VersionKey {
    let subject = Subject::parse_in_context(split_context_and_name(referrer_subject).0, &reference.subject);
    (subject.map_or_else(|_| reference.subject.clone(), |subject| subject.to_string()), reference.version)
}

/// Returns the versions that `version` references directly.
pub fn referenced_versions(version: &SchemaVersion) -> Vec<VersionKey> {
    let references = version.schema.iter().flat_map(|schema| &schema.references);
    references.map(|reference| referenced_version_key(&version.subject, reference)).collect()
}

/// Returns the selected versions and those that they reference, directly or indirectly. Each comes after its references.
pub fn select_with_references<'a>(
    versions: impl IntoIterator<Item = &'a SchemaVersion>,
    is_selected: impl Fn(&SchemaVersion) -> bool,
) -> Vec<SchemaVersion> {
    let mut unvisited: BTreeMap<VersionKey, &SchemaVersion> =
        versions.into_iter().map(|version| (version_key(version), version)).collect();
    let selected: Vec<VersionKey> =
        unvisited.iter().filter(|(_, version)| is_selected(version)).map(|(key, _)| key.clone()).collect();
    let mut ordered = Vec::new();
    for key in selected {
        // Depth-first search. Each entry holds a version and the references of that version that remain to be visited.
        let mut path: Vec<(Option<&SchemaVersion>, Vec<VersionKey>)> = vec![(None, vec![key])];
        while let Some((version, mut references)) = path.pop() {
            let Some(next) = references.pop() else {
                ordered.extend(version.cloned());
                continue;
            };
            path.push((version, references));
            path.extend(unvisited.remove(&next).map(|next| (Some(next), referenced_versions(next))));
        }
    }
    ordered
}

/// Splits versions into the lists for `ImportSchemas` requests, in the order in which to send them.
pub fn split_into_import_batches(versions: &[SchemaVersion]) -> Vec<Vec<SchemaVersion>> {
    let (mut batches, mut bytes) = (Vec::<Vec<SchemaVersion>>::new(), 0);
    for version in select_with_references(versions, |_| true) {
        bytes += version.encoded_len();
        match batches.last_mut() {
            Some(batch) if bytes <= MAX_IMPORT_BATCH_BYTES && batch.len() < MAX_IMPORT_BATCH_VERSIONS => {
                batch.push(version)
            }
            _ => {
                bytes = version.encoded_len();
                batches.push(vec![version]);
            }
        }
    }
    batches
}

/// The changes that make every id of a source registry resolve in a destination registry.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct SchemaTransferPlan {
    /// The versions to import.
    pub versions_to_import: Vec<SchemaVersion>,
    /// Destination versions whose schema id has a different text and GUID in the source. Each entry carries the
    /// source's schema. Importing an entry changes nothing, but fails if the two schemas differ in more than spelling.
    pub mismatched_versions: Vec<SchemaVersion>,
}

impl SchemaTransferPlan {
    /// Plans the imports from `source` into `destination`. A permanent deletion frees a version number, so the
    /// destination may already use a source version's number for another schema id. The source's schema is then added
    /// as a soft-deleted version of the subject `SUBJECT.deleted-ID`, and references to it are redirected.
    pub fn plan(source: &[SchemaVersion], destination: &[SchemaVersion]) -> Self {
        let existing: BTreeMap<SchemaIdKey, &SchemaVersion> =
            destination.iter().map(|version| (schema_id_key(version), version)).collect();
        let mut ids: BTreeMap<VersionKey, u32> =
            destination.iter().map(|version| (version_key(version), version.id)).collect();
        let mut locations: BTreeMap<SchemaIdKey, VersionKey> =
            destination.iter().map(|version| (schema_id_key(version), version_key(version))).collect();
        // Maps each source version whose number is taken in the destination to its new subject and number there.
        let mut moved: BTreeMap<VersionKey, VersionKey> = BTreeMap::new();
        let mut transfer = Self::default();
        for mut version in select_with_references(source, |_| true) {
            let (key, id) = (version_key(&version), schema_id_key(&version));
            for reference in version.schema.iter_mut().flat_map(|schema| &mut schema.references) {
                if let Some((subject, number)) = moved.get(&referenced_version_key(&key.0, reference)) {
                    let (context, name) = split_context_and_name(subject);
                    (reference.subject, reference.version) = (format!(":{context}:{name}"), *number);
                }
            }
            if let Some(stored) = existing.get(&id) {
                let schema = std::mem::replace(&mut version.schema, stored.schema.clone());
                if version.guid != stored.guid && schema != stored.schema {
                    transfer
                        .mismatched_versions
                        .push(SchemaVersion { schema, ..SchemaVersion::clone(stored) });
                }
                version.guid.clone_from(&stored.guid);
            }
            match ids.get(&key).copied() {
                None => {}
                Some(taken_by) if taken_by == version.id => continue,
                Some(_) if locations.contains_key(&id) => {
                    moved.insert(key, locations[&id].clone());
                    continue;
                }
                Some(_) => {
                    (version.subject, version.deleted) = (format!("{}.deleted-{}", key.0, version.id), true);
                    moved.insert(key, version_key(&version));
                }
            }
            ids.insert(version_key(&version), version.id);
            locations.entry(id).or_insert_with(|| version_key(&version));
            transfer.versions_to_import.push(version);
        }
        transfer
    }
}

#[cfg(test)]
mod tests {
    use meridian_wire::v1::SchemaDefinition;

    use super::*;

    /// Returns version 1 of a subject, which references version 1 of `targets`.
    fn version(subject: &str, id: u32, text: &str, targets: &[&str]) -> SchemaVersion {
        let to_reference =
            |target: &&str| SchemaReference { name: "n".into(), subject: (*target).into(), version: 1 };
        let references = targets.iter().map(to_reference).collect();
        let schema = Some(SchemaDefinition { text: text.into(), references, ..Default::default() });
        SchemaVersion {
            subject: subject.into(),
            version: 1,
            id,
            guid: text.into(),
            schema,
            ..Default::default()
        }
    }

    fn subjects(versions: &[SchemaVersion]) -> Vec<&str> {
        versions.iter().map(|version| version.subject.as_str()).collect()
    }

    #[test]
    fn orders_references_first_within_and_across_contexts() {
        let versions = [
            version(":.x:a", 1, "", &["z"]),
            version(":.x:z", 2, "", &[":.:y", "missing"]),
            version("y", 1, "", &[]),
            version("z", 2, "", &["z"]),
        ];
        let ordered = select_with_references(&versions, |version| version.subject == ":.x:a");
        assert_eq!(subjects(&ordered), ["y", ":.x:z", ":.x:a"]);
        assert_eq!(select_with_references(&versions, |_| true).len(), 4, "a cycle ends");
    }

    #[test]
    fn splits_batches_by_count_and_size() {
        let sizes = |versions: &[SchemaVersion]| {
            split_into_import_batches(versions).iter().map(Vec::len).collect::<Vec<_>>()
        };
        let small: Vec<_> = (1..=450).map(|id| version(&format!("s{id}"), id, "", &[])).collect();
        assert_eq!(sizes(&small), [200, 200, 50]);
        let large = "x".repeat(MAX_IMPORT_BATCH_BYTES);
        assert_eq!(
            sizes(&[version("a", 1, "", &[]), version("b", 2, &large, &[]), version("c", 3, "", &[])]),
            [1, 1, 1]
        );
    }

    #[test]
    fn adds_missing_versions_and_reports_ids_with_other_schemas() {
        let source =
            [version("a", 1, "one", &[]), version("b", 2, "two", &[]), version(":.x:a", 2, "three", &[])];
        let transfer = SchemaTransferPlan::plan(&source, &[version("a", 1, "one", &[])]);
        assert_eq!(
            (subjects(&transfer.versions_to_import), transfer.mismatched_versions.len()),
            (vec![":.x:a", "b"], 0)
        );
        let transfer = SchemaTransferPlan::plan(&source, &[version("other", 2, "four", &[])]);
        assert_eq!(subjects(&transfer.mismatched_versions), ["other"]);
        assert_eq!(transfer.mismatched_versions[0].schema, source[1].schema);
    }

    #[test]
    fn keeps_the_id_of_a_version_whose_number_was_reused() {
        let source = [version("money", 1, "old", &[]), version("order", 2, "order", &["money"])];
        let mut destination = vec![version("money", 3, "new", &[])];
        let additions = SchemaTransferPlan::plan(&source, &destination).versions_to_import;
        assert_eq!(subjects(&additions), ["money.deleted-1", "order"]);
        assert_eq!((additions[0].deleted, additions[1].deleted), (true, false));
        assert_eq!(referenced_versions(&additions[1]), [version_key(&additions[0])]);
        destination.extend(additions);
        assert_eq!(SchemaTransferPlan::plan(&source, &destination), SchemaTransferPlan::default());
    }
}
