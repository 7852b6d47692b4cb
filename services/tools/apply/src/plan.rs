//! Plans the changes that make a cluster match the YAML files, prints them as a diff and applies them in dependency
//! order.

use std::collections::{BTreeSet, HashSet};
use std::fmt::Write as _;

use meridian_resources::{
    Change, ChangeAction, ClusterReconciler, Error, FieldChange, Kind, ObjectId, Resource, run_concurrently,
};
use meridian_sdk::SdkError;
use meridian_terminal::exit::CommandFailure;
use meridian_terminal::human::{escape_control_chars, format_count, format_count_with_noun};
use meridian_terminal::output;
use similar::TextDiff;

use crate::failure::FailureList;
use crate::json_layout;
use crate::manifest::{Manifest, NOTHING_CHANGED_MESSAGE};
use crate::prune::has_deletion_protection;

/// Steps that run one after the other. The changes within a step are independent.
pub(crate) struct ApplyPlan {
    changes_by_stage: Vec<Vec<Change>>,
    unchanged_count: usize,
    /// Describes each restriction that is lifted only because a file omits `regions`.
    pub omissions: Vec<String>,
}

/// Splits the items into steps, ordered so that dependencies come first. All resources in a step have the same kind.
fn group_in_dependency_order<T>(mut pending: Vec<(&Resource, T)>) -> Vec<Vec<T>> {
    let mut steps = Vec::new();
    while let Some(kind) = pending.iter().map(|(resource, _)| resource.id().kind).min() {
        let ids: HashSet<ObjectId> = pending.iter().map(|(resource, _)| resource.id().clone()).collect();
        let is_ready = |resource: &Resource| {
            !resource.dependencies().iter().any(|id| id.kind == kind && ids.contains(id))
        };
        // Schema subjects can form a cycle by referencing each other's earlier versions. They then share one step.
        let has_cycle = !pending.iter().any(|(resource, _)| resource.id().kind == kind && is_ready(resource));
        let step = pending
            .extract_if(.., |(resource, _)| resource.id().kind == kind && (has_cycle || is_ready(resource)));
        steps.push(step.map(|(_, item)| item).collect());
    }
    steps
}

/// Like [`group_in_dependency_order`], but switches a tenant's `survive` on between creating the streams that it excludes
/// and those that it covers, and after converting streams.
fn group_in_stages(mut changes: Vec<(&Resource, Change)>) -> Vec<Vec<Change>> {
    let created = changes.iter().filter(|(_, change)| change.action == ChangeAction::Create);
    let created: BTreeSet<ObjectId> = created.map(|(_, change)| change.id.clone()).collect();
    let converted = changes.iter().filter(|(_, change)| change.is_conversion());
    let converted: BTreeSet<ObjectId> = converted.map(|(_, change)| change.id.clone()).collect();
    let (mut early_ids, mut deferred) = (BTreeSet::<ObjectId>::new(), Vec::new());
    changes.retain_mut(|(_, change)| {
        let Some((streams, later)) = change.defer_survival(&created, &converted) else { return true };
        early_ids.extend(streams);
        deferred.push(later);
        change.action == ChangeAction::Create || !change.field_changes.is_empty()
    });
    for (resource, _) in &changes {
        if resource.id().kind < Kind::Stream || early_ids.contains(resource.id()) {
            early_ids.insert(resource.id().clone());
            early_ids.extend(resource.dependencies());
        }
    }
    let (early, late): (Vec<_>, Vec<_>) =
        changes.into_iter().partition(|(_, change)| early_ids.contains(&change.id));
    let mut stages = group_in_dependency_order(early);
    stages.extend((!deferred.is_empty()).then_some(deferred));
    stages.extend(group_in_dependency_order(late));
    stages
}

/// Names an object, after its position in the files.
fn locate(manifest: &Manifest, id: &ObjectId) -> String {
    format!("{}: {id}", manifest.source_locations.get(&id.to_string()).map_or("--prune", String::as_str))
}

/// Whether a resource was refused because it names something that does not exist, which is a mistake in the files.
fn names_missing_object(id: &ObjectId, error: &Error) -> bool {
    let Error::Client(SdkError::Refused(refusal)) = error else { return false };
    id.kind != Kind::Tenant
        && (error.reason() == "DependencyNotFound" || refusal.metadata.contains_key("missing"))
}

impl ApplyPlan {
    /// Compares the files with the cluster, and fails if the server's dry run refuses a change.
    pub(crate) async fn new(
        cluster: &ClusterReconciler,
        manifest: &Manifest,
        deletions: &[Resource],
    ) -> Result<Self, CommandFailure> {
        let (mut changes, mut problems) = (Vec::new(), FailureList::default());
        for (resource, result) in manifest.resources.iter().zip(cluster.plan(&manifest.resources).await) {
            match result {
                Ok(change) => changes.extend(change.map(|change| (resource, change))),
                Err(error) => problems.add(locate(manifest, resource.id()), error),
            }
        }
        // Without a dry run, a protected stream would be refused only after its groups had been deleted.
        for resource in deletions.iter().filter(|resource| has_deletion_protection(resource)) {
            let fault = "cannot be pruned because it has deletion protection; declare it again, or turn that off first";
            problems.add(resource.id(), Error::OwnershipConflict(fault.to_owned()));
        }
        problems.fail_if_any(NOTHING_CHANGED_MESSAGE)?;

        let unchanged_count = manifest.resources.len() - changes.len();
        let mut changes_by_stage = group_in_stages(changes);
        let deletions: Vec<_> = deletions.iter().map(|row| (row, Change::deletion(row.id()))).collect();
        changes_by_stage.extend(group_in_dependency_order(deletions).into_iter().rev());
        let changes: Vec<&mut Change> = changes_by_stage.iter_mut().flatten().collect();
        let mut refusals = FailureList::default();
        for (id, error) in cluster.validate(changes).await {
            match names_missing_object(&id, &error) {
                true => refusals.add_invalid(locate(manifest, &id), error),
                false => refusals.add(locate(manifest, &id), error),
            }
        }
        refusals.fail_if_any(NOTHING_CHANGED_MESSAGE)?;
        let mut omissions = Vec::new();
        for change in changes_by_stage.iter().flatten() {
            let fault = change.omitted_regions.clone().map(Error::RegionsOmitted);
            omissions.extend(fault.map(|fault| format!("{}: {fault}", locate(manifest, &change.id))));
        }
        Ok(Self { changes_by_stage, unchanged_count, omissions })
    }

    pub(crate) fn changes(&self) -> impl Iterator<Item = &Change> {
        self.changes_by_stage.iter().flatten()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.changes_by_stage.is_empty()
    }

    /// Says how many changes the dry run could not check, and why it could not check the first.
    pub(crate) fn unchecked_notice(&self) -> Option<String> {
        let reasons: Vec<&String> = self.changes().filter_map(|row| row.unchecked_reason.as_ref()).collect();
        let count = format_count_with_noun(reasons.len() as u64, "change");
        Some(format!("{count} could not be checked: {}", reasons.first()?))
    }

    pub(crate) fn denial_notice(&self) -> Option<String> {
        let denial = self.changes().find_map(|row| row.denial.as_ref())?;
        Some(format!("these credentials can check the changes, but not apply them: {denial}"))
    }

    /// Counts the changes, with the given words for creations, updates and deletions.
    pub(crate) fn format_change_counts(&self, words: [&str; 3]) -> String {
        let counts = [ChangeAction::Create, ChangeAction::Update, ChangeAction::Delete]
            .map(|action| self.changes().filter(|change| change.action == action).count());
        let parts = counts.into_iter().zip(words).chain([(self.unchanged_count, "unchanged")]);
        parts
            .map(|(count, word)| format!("{} {word}", format_count(count as u64)))
            .collect::<Vec<_>>()
            .join(", ")
    }

    /// Describes every change, field by field.
    pub(crate) fn diff(&self) -> String {
        let mut lines = Vec::new();
        for change in self.changes() {
            let is_new = change.action == ChangeAction::Create;
            lines.push(match change.action {
                ChangeAction::Create => format!("+ {change}"),
                ChangeAction::Update => format!("~ update {}", change.id),
                ChangeAction::Delete => format!("- {change}"),
            });
            // Omit a grant's fields, because its name already shows them.
            for field in change.field_changes.iter().filter(|_| change.id.kind != Kind::Grant) {
                lines.extend(describe_field_change(field, is_new));
            }
            lines.extend(change.warnings().iter().map(|warning| format!("    warning: {warning}")));
        }
        lines.iter().fold(String::new(), |mut text, line| {
            let _ = writeln!(text, "{}", escape_control_chars(&line.replace('\t', "    ")));
            text
        })
    }

    /// Applies the changes, and prints each. Stops after the first step in which one fails.
    pub(crate) async fn execute(&self, cluster: &ClusterReconciler) -> Result<(), CommandFailure> {
        let mut applied: u64 = 0;
        for step in &self.changes_by_stage {
            let results = run_concurrently(step.iter().map(|change| cluster.apply(change))).await;
            let mut problems = FailureList::default();
            for (Change { id, action, .. }, result) in step.iter().zip(results) {
                let verb = match action {
                    ChangeAction::Create => "created",
                    ChangeAction::Update => "updated",
                    ChangeAction::Delete => "deleted",
                };
                applied += u64::from(result.is_ok());
                match result {
                    // Ignore output errors. Otherwise a closed pipe would end the command successfully with only some
                    // changes applied.
                    Ok(()) => _ = output::print_line(escape_control_chars(&format!("{verb} {id}"))),
                    Err(error) => problems.add(id, error),
                }
            }
            let count = format_count_with_noun(applied, "change");
            problems.fail_if_any(&format!("stopped after {count}; fix the problem and apply again"))?;
        }
        Ok(())
    }
}

fn describe_field_change(field: &FieldChange, is_new: bool) -> Vec<String> {
    let FieldChange { path, old_value: old, new_value: new } = field;
    if path == "text" || [old, new].into_iter().flatten().any(|value| value.contains('\n')) {
        let [old, new] = [old, new].map(|value| value.as_deref().unwrap_or_default());
        let [old, new] =
            [old, new].map(|value| json_layout::indent_json(value).unwrap_or_else(|| value.to_owned()));
        let diff = TextDiff::from_lines(old.as_str(), new.as_str())
            .unified_diff()
            .missing_newline_hint(false)
            .to_string();
        let lines = diff.lines().filter(|line| !line.starts_with("@@")).map(|line| format!("      {line}"));
        return std::iter::once(format!("    {path}:")).chain(lines).collect();
    }
    let [old, new] = [old, new].map(|value| value.as_deref().unwrap_or("(default)"));
    vec![if is_new { format!("    {path}: {new}") } else { format!("    {path}: {old} -> {new}") }]
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::manifest::test_manifest;

    #[test]
    fn orders_by_kind_and_by_references() {
        let schema = |name: &str, uses: &str| {
            format!(
                "Schema {{name: {name}}}; {{format: json, text: x, references: [{{name: r, subject: {uses}, version: 1}}]}}"
            )
        };
        let manifest = test_manifest(&[
            "Group {name: g}; {stream: s}",
            "Stream {name: dead}; {deadLettersOf: s}",
            "Stream {name: s}",
            &schema("a", "b"),
            &schema("b", "elsewhere"),
            &schema("own", "own"),
            &schema("x", "z"),
            &schema("z", "x"),
            "Tenant {name: default}",
        ]);
        let resources = manifest.unwrap().resources;
        let steps =
            group_in_dependency_order(resources.iter().map(|row| (row, row.id().name.as_str())).collect());
        let steps: Vec<String> = steps.iter().map(|step: &Vec<&str>| step.join(" ")).collect();
        assert_eq!(steps, ["default", "b own", "a", "x z", "s", "dead", "s@g"]);
    }

    #[test]
    fn shows_multi_line_values_as_a_line_diff() {
        let field = FieldChange {
            path: "text".into(),
            old_value: Some("a\nb\n".into()),
            new_value: Some("a\nc\n".into()),
        };
        assert_eq!(describe_field_change(&field, false), ["    text:", "       a", "      -b", "      +c"]);
    }
}
