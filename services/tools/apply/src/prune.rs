//! Selects the objects that `--prune` deletes.
//!
//! An object is deleted only if the files declare another object of its kind in its tenant. Files that have only
//! streams therefore never cost a tenant its consumer positions or its API keys.

use std::collections::{BTreeMap, BTreeSet, HashSet};

use meridian_resources::{Cluster, Kind, ObjectId, Resource, Spec};
use meridian_terminal::exit::Failure;
use meridian_types::{TenantName, counted, listed};

use crate::failure::to_failure;
use crate::manifest::Manifest;

#[derive(Debug, Default)]
pub(crate) struct Selection {
    pub deletions: Vec<Resource>,
    /// Says which undeclared objects are kept, and why.
    pub notices: Vec<String>,
}

/// Reads all objects in the tenants of the files.
pub(crate) async fn existing_objects(
    cluster: &Cluster,
    manifest: &Manifest,
) -> Result<Vec<Resource>, Failure> {
    let tenants: BTreeSet<&TenantName> = manifest.resources.iter().map(|row| &row.id().tenant).collect();
    let (declared_kinds, mut objects) = (declared_kinds(manifest), Vec::new());
    for tenant in tenants {
        for kind in Kind::ALL.into_iter().filter(|kind| *kind != Kind::Tenant) {
            match cluster.export(tenant, kind).await {
                Ok(rows) => objects.extend(rows),
                // The principal need not have access to kinds that it does not manage.
                Err(error)
                    if error.reason() != "ClusterUnavailable"
                        && !declared_kinds.contains(&(tenant, kind)) => {}
                Err(error) => return Err(to_failure(error)),
            }
        }
    }
    Ok(objects)
}

fn declared_kinds(manifest: &Manifest) -> HashSet<(&TenantName, Kind)> {
    manifest.resources.iter().map(|row| (&row.id().tenant, row.id().kind)).collect()
}

/// Returns the objects that a resource uses without needing them to exist first.
fn used_objects(resource: &Resource) -> Vec<ObjectId> {
    let id = resource.id();
    let object = |kind: Kind, name: String| ObjectId { kind, tenant: id.tenant.clone(), name };
    match resource.spec() {
        Spec::Group(group) => {
            let dead_letters = group.queue.as_ref().and_then(|queue| queue.dead_letters.clone());
            dead_letters.into_iter().map(|stream| object(Kind::Stream, stream)).collect()
        }
        Spec::Stream(stream) => {
            let Some(contract) = &stream.contract else { return Vec::new() };
            let parts = [
                (contract.key_enforcement, &contract.key_subject, "key"),
                (contract.value_enforcement, &contract.value_subject, "value"),
            ];
            let enforced = parts.into_iter().filter(|(enforcement, ..)| enforcement.is_some());
            let subjects = enforced.map(|(_, subject, part)| match subject.as_str() {
                "" => format!("{}-{part}", id.name),
                subject => subject.to_owned(),
            });
            subjects.map(|subject| object(Kind::Schema, subject)).collect()
        }
        _ => Vec::new(),
    }
}

/// Selects among the `existing` objects. `caller` is the principal that runs the command.
pub(crate) fn select(manifest: &Manifest, existing: Vec<Resource>, caller: &str) -> Selection {
    let declared_kinds = declared_kinds(manifest);
    let queues = existing.iter().filter(|row| row.id().kind == Kind::Group);
    let used = manifest.resources.iter().chain(queues).flat_map(used_objects);
    let needed = manifest.resources.iter().flat_map(Resource::dependencies).chain(used);
    let needed: HashSet<String> = needed.map(|id| id.to_string()).collect();
    let mut deletions = Vec::new();
    let mut kept: BTreeMap<(Kind, String), Vec<String>> = BTreeMap::new();
    for resource in existing.into_iter().filter(|row| !manifest.positions.contains_key(&row.id().to_string()))
    {
        let ObjectId { kind, tenant, name } = resource.id().clone();
        let reason = match resource.spec() {
            // Queues create these streams, also in other regions, and files do not usually declare them.
            Spec::Stream(stream) if stream.dead_letters_of.is_some() || name.ends_with(".dead") => continue,
            _ if !declared_kinds.contains(&(&tenant, kind)) => {
                format!("the files declare none in tenant {tenant}")
            }
            _ if needed.contains(&resource.id().to_string()) => {
                format!("other resources of tenant {tenant} use them")
            }
            Spec::ServiceAccount(_) if caller.strip_prefix("service:") == Some(name.as_str()) => {
                "this command runs as that account".to_owned()
            }
            Spec::Grant(_) if name.split(' ').next() == Some(caller) => {
                "this command runs as their principal".to_owned()
            }
            _ => {
                deletions.push(resource);
                continue;
            }
        };
        kept.entry((kind, reason)).or_default().push(name);
    }
    let notices = kept.into_iter().map(|((kind, reason), names)| {
        let more = if names.len() > 3 { ", …" } else { "" };
        let count = counted(names.len(), &format!("undeclared {}", kind.noun()));
        format!("--prune keeps {count} ({}{more}): {reason}", listed(names.iter().take(3)))
    });
    Selection { deletions, notices: notices.collect() }
}

pub(crate) fn is_protected(resource: &Resource) -> bool {
    match resource.spec() {
        Spec::Stream(stream) => stream.deletion_protection,
        Spec::Group(group) => group.deletion_protection,
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::manifest::test_manifest;

    fn deleted(declared: &[&str], existing: &[&str]) -> Vec<String> {
        let (manifest, existing) = (test_manifest(declared).unwrap(), test_manifest(existing).unwrap());
        let selection = select(&manifest, existing.resources, "service:ci");
        selection.deletions.iter().map(|row| row.id().to_string()).collect()
    }

    #[test]
    fn deletes_only_kinds_that_the_files_declare_in_that_tenant() {
        let existing = [
            "Stream {name: a}",
            "Stream {name: old}",
            "Stream {name: old}; {tenant: shop}",
            "Group {name: g}; {stream: a}",
            "ServiceAccount {name: app}",
        ];
        assert_eq!(deleted(&["Stream {name: a}", "Tenant {name: shop}"], &existing), ["stream default/old"]);
    }

    #[test]
    fn keeps_dead_letters_dependencies_and_the_callers_access() {
        let declared = [
            "Stream {name: a}; {contract: {valueEnforcement: id}}",
            "Schema {name: other}; {format: json, text: '{}'}",
            "Group {name: g}; {stream: used}",
            "ServiceAccount {name: app}",
            "Grant {name: a}; {serviceAccount: app, role: viewer, stream: a}",
        ];
        let existing = [
            "Stream {name: used}",
            "Stream {name: a.jobs.dead}",
            "Stream {name: failures}",
            "Schema {name: a-value}; {format: json, text: '{}'}",
            "Group {name: jobs}; {stream: a, queue: {deadLetters: failures}}",
            "ServiceAccount {name: ci}",
            "Grant {name: a}; {serviceAccount: ci, role: owner, stream: '*'}",
        ];
        assert_eq!(deleted(&declared, &existing), ["group default/a@jobs"]);
    }
}
