//! Suggests CLI commands that resolve schema id conflicts during a restore. An id conflicts if the backup and the
//! cluster's registry use it for different schemas.
//!
//! The restore does not run them, because it cannot tell whether a running client has cached one of the ids.

use std::collections::{BTreeMap, BTreeSet};

use meridian_schema_store::{
    referenced_versions, select_with_references, split_context_and_name, version_key,
};
use meridian_sdk::v1::SchemaVersion;

/// Returns the commands that delete the `existing` subjects that conflict with the backup. A subject conflicts if it
/// uses an id in `mismatches`, has a `saved` version under a different id, or references a conflicting subject. A
/// subject is deleted before the subjects that it references.
pub(crate) fn subject_deletion_commands(
    tenant: &str,
    saved: &[SchemaVersion],
    existing: &[SchemaVersion],
    mismatches: &[SchemaVersion],
) -> Vec<String> {
    if mismatches.is_empty() {
        return Vec::new();
    }
    let id_of = |version: &SchemaVersion| (split_context_and_name(&version.subject).0.to_owned(), version.id);
    let taken_ids: BTreeSet<_> = mismatches.iter().map(id_of).collect();
    let saved_ids: BTreeMap<_, _> = saved.iter().map(|version| (version_key(version), version.id)).collect();
    let mut subjects: BTreeSet<String> = BTreeSet::new();
    loop {
        let count_before = subjects.len();
        for version in existing {
            if taken_ids.contains(&id_of(version))
                || saved_ids.get(&version_key(version)).is_some_and(|id| *id != version.id)
                || referenced_versions(version).iter().any(|(subject, _)| subjects.contains(subject))
            {
                subjects.insert(version.subject.clone());
            }
        }
        if subjects.len() == count_before {
            break;
        }
    }
    // Delete one version at a time, which works even if subjects reference each other.
    let mut commands = Vec::new();
    for version in select_with_references(existing, |_| true).iter().rev() {
        if subjects.contains(&version.subject) {
            let (subject, number) = (shell_quote(&version.subject), version.version);
            let command =
                format!("meridian schema delete {subject} --version {number} --tenant {tenant} --yes");
            if !version.deleted {
                commands.push(command.clone());
            }
            commands.push(format!("{command} --permanent"));
        }
    }
    commands
}

fn shell_quote(text: &str) -> String {
    if text.chars().all(|c| c.is_ascii_alphanumeric() || "-_.:/".contains(c)) {
        text.to_owned()
    } else {
        format!("'{}'", text.replace('\'', r"'\''"))
    }
}

#[cfg(test)]
mod tests {
    use meridian_schema_store::SchemaTransferPlan;
    use meridian_sdk::v1::{SchemaDefinition, SchemaReference};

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

    #[test]
    fn deletes_conflicting_subjects_after_their_referrers() {
        let saved = [version("orders", 1, "order", &[]), version("same", 2, "same", &[])];
        let existing = [
            version("money", 1, "money", &[]),
            SchemaVersion { deleted: true, ..version("it's money", 1, "money", &[]) },
            version("same", 2, "same", &[]),
            version("orders", 3, "order", &[]),
            version("bills", 4, "bill", &["money"]),
            version("unrelated", 5, "other", &["same"]),
        ];
        let mismatches = SchemaTransferPlan::plan(&saved, &existing).mismatched_versions;
        let commands = subject_deletion_commands("shop", &saved, &existing, &mismatches);
        let shorten = |command: &String| {
            command.replace("meridian schema delete ", "").replace(" --version 1 --tenant shop --yes", "")
        };
        let expected = [
            "orders",
            "orders --permanent",
            r"'it'\''s money' --permanent",
            "bills",
            "bills --permanent",
            "money",
            "money --permanent",
        ];
        assert_eq!(commands.iter().map(shorten).collect::<Vec<_>>(), expected);
        assert!(subject_deletion_commands("shop", &saved, &existing, &[]).is_empty());
    }
}
