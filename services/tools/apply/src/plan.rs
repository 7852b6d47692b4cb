//! Plans the changes that make a cluster match the YAML files, prints them as a diff and applies them in dependency
//! order.

use std::collections::{BTreeMap, HashSet};
use std::fmt::Write as _;

use meridian_resources::{
    Change, ChangeAction, ClusterReconciler, Error, FieldChange, Kind, ObjectId, Resource, Spec,
    run_concurrently,
};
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
    deletions_by_stage: Vec<Vec<ObjectId>>,
    unchanged_count: usize,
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

/// Describes why a stream does not fit a cluster that has these regions.
fn stream_region_error(resource: &Resource, regions: &[String]) -> Option<String> {
    let Spec::Stream(stream) = resource.spec() else { return None };
    let mut named = stream.regions.iter().chain(stream.region_retention.keys());
    let fault = match (named.find(|name| !regions.contains(name)), stream.min_regions) {
        (Some(name), _) => format!("region {name} does not exist"),
        (None, Some(count)) if count as usize > regions.len() => {
            format!("spec.minRegions of {count} is too high")
        }
        _ => return None,
    };
    Some(format!("{fault}; the cluster has the regions {}", regions.join(", ")))
}

impl ApplyPlan {
    /// Compares the files with the cluster. Fails if any change is known to be impossible.
    pub(crate) async fn new(
        cluster: &ClusterReconciler,
        regions: &[String],
        manifest: &Manifest,
        deletions: &[Resource],
    ) -> Result<Self, CommandFailure> {
        let context = |id: &ObjectId| format!("{}: {id}", manifest.source_locations[&id.to_string()]);
        let (mut changes, mut problems) = (Vec::new(), FailureList::default());
        // Maps each object that is needed, but not declared in the files, to the first resource that needs it.
        let mut required: BTreeMap<ObjectId, &ObjectId> = BTreeMap::new();
        for (resource, result) in manifest.resources.iter().zip(cluster.plan(&manifest.resources).await) {
            match result {
                Ok(None) => {}
                Ok(Some(change)) => {
                    for id in resource.dependencies() {
                        if change.action == ChangeAction::Create
                            && !manifest.source_locations.contains_key(&id.to_string())
                        {
                            required.entry(id).or_insert(resource.id());
                        }
                    }
                    if let Some(fault) = stream_region_error(resource, regions) {
                        problems.add_invalid(context(resource.id()), fault);
                    }
                    changes.push((resource, change));
                }
                Err(error) => problems.add(context(resource.id()), error),
            }
        }
        for id in cluster.missing_objects(required.keys().cloned().collect()).await {
            let fault =
                format!("{id} does not exist; correct its name, or add a {} for it", id.kind.as_str());
            problems.add_invalid(context(required[&id]), fault);
        }
        for resource in deletions.iter().filter(|resource| has_deletion_protection(resource)) {
            let fault = "cannot be pruned because it has deletion protection; declare it again, or turn that off first";
            problems.add(resource.id(), Error::OwnershipConflict(fault.to_owned()));
        }
        problems.fail_if_any(NOTHING_CHANGED_MESSAGE)?;
        let mut deletions =
            group_in_dependency_order(deletions.iter().map(|row| (row, row.id().clone())).collect());
        deletions.reverse();
        let unchanged_count = manifest.resources.len() - changes.len();
        Ok(Self {
            changes_by_stage: group_in_dependency_order(changes),
            deletions_by_stage: deletions,
            unchanged_count,
        })
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.changes_by_stage.is_empty() && self.deletions_by_stage.is_empty()
    }

    /// Counts the changes, with the given words for creations, updates and deletions.
    pub(crate) fn format_change_counts(&self, words: [&str; 3]) -> String {
        let count =
            |action| self.changes_by_stage.iter().flatten().filter(|change| change.action == action).count();
        let counts = [
            count(ChangeAction::Create),
            count(ChangeAction::Update),
            self.deletions_by_stage.iter().flatten().count(),
        ];
        let parts = counts.into_iter().zip(words).chain([(self.unchanged_count, "unchanged")]);
        parts
            .map(|(count, word)| format!("{} {word}", format_count(count as u64)))
            .collect::<Vec<_>>()
            .join(", ")
    }

    /// Describes each deletion, and each change that can delete events.
    pub(crate) fn destructive_changes(&self) -> Vec<String> {
        let changes = self.changes_by_stage.iter().flatten();
        let updates = changes.filter_map(|change| Some(format!("{change} ({})", change.data_loss_warning?)));
        let lines = updates.chain(self.deletions_by_stage.iter().flatten().map(describe_deletion));
        lines.map(|line| escape_control_chars(&line)).collect()
    }

    /// Describes every change, field by field.
    pub(crate) fn diff(&self) -> String {
        let mut lines = Vec::new();
        for change in self.changes_by_stage.iter().flatten() {
            let is_new = change.action == ChangeAction::Create;
            lines.push(format!("{} {}", if is_new { "+ create" } else { "~ update" }, change.id));
            // Omit a grant's fields, because its name already shows them.
            for field in change.field_changes.iter().filter(|_| change.id.kind != Kind::Grant) {
                lines.extend(describe_field_change(field, is_new));
            }
            lines.extend(change.data_loss_warning.map(|warning| format!("    warning: {warning}")));
        }
        lines.extend(
            self.deletions_by_stage.iter().flatten().map(|id| format!("- {}", describe_deletion(id))),
        );
        lines.iter().fold(String::new(), |mut text, line| {
            let _ = writeln!(text, "{}", escape_control_chars(&line.replace('\t', "    ")));
            text
        })
    }

    /// Applies the changes, and prints each. Stops after the first step in which one fails.
    pub(crate) async fn execute(&self, cluster: &ClusterReconciler) -> Result<(), CommandFailure> {
        let mut applied = 0;
        for step in &self.changes_by_stage {
            let results = run_concurrently(step.iter().map(|change| cluster.apply(change))).await;
            let verb =
                |change: &Change| if change.action == ChangeAction::Create { "created" } else { "updated" };
            report_applied_changes(
                step.iter().map(|change| (verb(change), &change.id)).zip(results),
                &mut applied,
            )?;
        }
        for step in &self.deletions_by_stage {
            let results = run_concurrently(step.iter().map(|id| cluster.delete(id))).await;
            report_applied_changes(step.iter().map(|id| ("deleted", id)).zip(results), &mut applied)?;
        }
        Ok(())
    }
}

fn report_applied_changes<'a>(
    results: impl Iterator<Item = ((&'static str, &'a ObjectId), Result<(), Error>)>,
    applied: &mut u64,
) -> Result<(), CommandFailure> {
    let mut problems = FailureList::default();
    for ((verb, id), result) in results {
        match result {
            Ok(()) => {
                *applied += 1;
                // Ignore output errors. Otherwise a closed pipe would end the command successfully with only some
                // changes applied.
                let _ = output::print_line(escape_control_chars(&format!("{verb} {id}")));
            }
            Err(error) => problems.add(id, error),
        }
    }
    problems.fail_if_any(&format!(
        "stopped after {}; fix the problem and apply again",
        format_count_with_noun(*applied, "change")
    ))
}

fn describe_deletion(id: &ObjectId) -> String {
    let contents = match id.kind {
        Kind::Stream => ", with its events and groups",
        Kind::Group => ", with its committed positions",
        Kind::Schema => ", with all its versions",
        Kind::ServiceAccount => ", with its API keys and grants",
        Kind::Tenant | Kind::Grant => "",
    };
    format!("delete {id}{contents}")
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
            &schema("cycle", "cycle"),
            "Tenant {name: default}",
        ]);
        let resources = manifest.unwrap().resources;
        let steps =
            group_in_dependency_order(resources.iter().map(|row| (row, row.id().name.as_str())).collect());
        assert_eq!(steps, [["default"], ["b"], ["a"], ["cycle"], ["s"], ["dead"], ["s@g"]]);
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
