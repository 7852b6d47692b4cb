//! Selects the cluster objects that `meridian apply --prune` deletes because the YAML files do not declare them.
//!
//! An object is deleted only if the files declare another object of its kind in its tenant. For example, files that
//! declare only streams do not prune the tenant's consumer groups or service accounts.
//!
//! The cluster does not record who created an object, and a client's topic can have any name and settings. Only the
//! previous files prove that an object came from the files, so appearances decide a warning, but never a deletion.

use std::collections::{BTreeMap, BTreeSet, HashSet};

use meridian_resources::{ClusterReconciler, Kind, ObjectId, Resource, Spec};
use meridian_terminal::exit::CommandFailure;
use meridian_types::{TenantName, counted, listed};

use crate::failure::to_failure;
use crate::manifest::Manifest;

#[derive(Debug, Default)]
pub(crate) struct PruneSelection {
    pub deletions: Vec<Resource>,
    /// Says which undeclared objects are kept and why, and which deleted ones clients may have created.
    pub notices: Vec<String>,
}

/// The objects that exist in the cluster, in the tenants that the files use.
#[derive(Debug, Default)]
pub(crate) struct ExistingObjects {
    objects: Vec<Resource>,
    /// Dead-letter streams of the queues in all regions. Fetched only for tenants in which a stream may be pruned.
    dead_letter_streams: Vec<ObjectId>,
}

/// Reads all objects in the tenants of the files.
pub(crate) async fn existing_objects(
    cluster: &ClusterReconciler,
    manifest: &Manifest,
) -> Result<ExistingObjects, CommandFailure> {
    let tenants: BTreeSet<&TenantName> = manifest.resources.iter().map(|row| &row.id().tenant).collect();
    let (declared_kinds, mut existing) = (declared_kinds(manifest), ExistingObjects::default());
    let may_be_pruned =
        |row: &Resource| !is_declared_in_manifest(manifest, row) && !is_dead_letter_stream(row);
    for tenant in tenants {
        for kind in Kind::ALL.into_iter().filter(|kind| *kind != Kind::Tenant) {
            match cluster.export(tenant, kind).await {
                Ok(rows) => {
                    if kind == Kind::Stream
                        && declared_kinds.contains(&(tenant, kind))
                        && rows.iter().any(may_be_pruned)
                    {
                        let streams = Box::pin(cluster.dead_letter_streams(tenant)).await;
                        existing.dead_letter_streams.extend(streams.map_err(to_failure)?);
                    }
                    existing.objects.extend(rows);
                }
                // Ignore the error if the files declare no object of this kind in the tenant, because the principal may
                // lack access to that kind.
                Err(error)
                    if error.reason() != "ClusterUnavailable"
                        && !declared_kinds.contains(&(tenant, kind)) => {}
                Err(error) => return Err(to_failure(error)),
            }
        }
    }
    Ok(existing)
}

fn is_declared_in_manifest(manifest: &Manifest, resource: &Resource) -> bool {
    manifest.source_locations.contains_key(&resource.id().to_string())
}

/// Returns whether `resource` is a dead-letter stream. Queues create such streams, so files do not usually declare
/// them.
fn is_dead_letter_stream(resource: &Resource) -> bool {
    let Spec::Stream(stream) = resource.spec() else { return false };
    stream.dead_letters_of.is_some()
        || resource.id().name.rsplit_once('.').is_some_and(|(_, end)| end == "dead")
}

/// Names the clients that can have created an object, if any can.
fn possible_creator(resource: &Resource) -> Option<&'static str> {
    let name = &resource.id().name;
    Some(match resource.spec() {
        Spec::Stream(_) if name.ends_with("-changelog") || name.ends_with("-repartition") => "Kafka Streams",
        Spec::Stream(stream) if stream.cleanup_policy.as_deref() == Some("compact") => {
            "a client that stores its state, such as Kafka Connect,"
        }
        Spec::Stream(_) => "a client",
        Spec::Group(_) => "a consumer",
        Spec::Schema(_) => "a serializer",
        Spec::Tenant(_) | Spec::ServiceAccount(_) | Spec::Grant(_) => return None,
    })
}

fn declared_kinds(manifest: &Manifest) -> HashSet<(&TenantName, Kind)> {
    manifest.resources.iter().map(|row| (&row.id().tenant, row.id().kind)).collect()
}

/// Returns the objects that a resource uses without needing them to exist first.
fn non_blocking_dependencies(resource: &Resource) -> Vec<ObjectId> {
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

/// Selects which of the `existing` objects to delete. `callers` holds the principal that runs the command, and that
/// principal's groups.
pub(crate) fn select_objects_to_prune(
    manifest: &Manifest,
    previous: Option<&Manifest>,
    existing: ExistingObjects,
    callers: &[String],
) -> PruneSelection {
    let is_caller = |principal: &str| callers.iter().any(|caller| caller == principal);
    let declared_kinds = declared_kinds(manifest);
    let used =
        manifest.resources.iter().flat_map(non_blocking_dependencies).chain(existing.dead_letter_streams);
    let needed = manifest.resources.iter().flat_map(Resource::dependencies).chain(used);
    let needed: HashSet<String> = needed.map(|id| id.to_string()).collect();
    let in_use = |tenant: &TenantName| format!("other resources of tenant {tenant} use them");
    let mut deletions = Vec::new();
    // Each undeclared object that is kept, with the reason to show the user, if any.
    let mut retained: Vec<(Resource, Option<String>)> = Vec::new();
    for resource in existing.objects.into_iter().filter(|row| !is_declared_in_manifest(manifest, row)) {
        let ObjectId { kind, tenant, name } = resource.id().clone();
        let reason = match resource.spec() {
            _ if is_dead_letter_stream(&resource) => None,
            _ if !declared_kinds.contains(&(&tenant, kind)) => {
                Some(format!("the files declare none in tenant {tenant}"))
            }
            _ if needed.contains(&resource.id().to_string()) => Some(in_use(&tenant)),
            Spec::Stream(_) if name.starts_with('_') => {
                Some("Kafka tools keep their state in streams whose names start with _".to_owned())
            }
            Spec::ServiceAccount(_) if is_caller(&format!("service:{name}")) => {
                Some("this command runs as that account".to_owned())
            }
            Spec::Grant(_) if grant_principal(&name).is_some_and(is_caller) => {
                Some("this command runs as their principal".to_owned())
            }
            _ if possible_creator(&resource).is_some()
                && previous.is_some_and(|files| !is_declared_in_manifest(files, &resource)) =>
            {
                Some("the previous files do not declare them either".to_owned())
            }
            _ => {
                deletions.push(resource);
                continue;
            }
        };
        retained.push((resource, reason));
    }
    let deleted_owners = deletions.iter().map(Resource::id).filter(|id| id.kind != Kind::Schema);
    let deleted_owners: HashSet<String> = deleted_owners.map(ToString::to_string).collect();
    // The names of the objects in each notice, by its opening words, kind and reason.
    let mut notices: BTreeMap<(&str, Kind, String), BTreeSet<String>> = BTreeMap::new();
    while let Some((resource, reason)) = retained.pop() {
        let (kind, dependencies) = (resource.id().kind, resource.dependencies());
        // Deleting a stream also deletes its groups, and deleting a service account also deletes its grants.
        if kind != Kind::Stream && dependencies.iter().any(|id| deleted_owners.contains(&id.to_string())) {
            // List a protected object as a deletion, so that planning fails before anything is changed.
            deletions.extend(has_deletion_protection(&resource).then_some(resource));
            continue;
        }
        // Keep the schemas that this object uses. A stream would reject events without its subjects, and a schema needs
        // the schemas that it references.
        for id in dependencies
            .into_iter()
            .chain(non_blocking_dependencies(&resource))
            .filter(|id| id.kind == Kind::Schema)
        {
            if let Some(index) = deletions.iter().position(|row| *row.id() == id) {
                retained.push((deletions.remove(index), Some(in_use(&id.tenant))));
            }
        }
        if let Some(reason) = reason {
            notices.entry(("--prune keeps", kind, reason)).or_default().insert(resource.id().name.clone());
        }
    }
    for resource in deletions.iter().filter(|_| previous.is_none()) {
        let Some(creator) = possible_creator(resource) else { continue };
        let ObjectId { kind, name, .. } = resource.id().clone();
        let reason = format!("{creator} may have created them; to spare such objects, add --previous");
        notices.entry(("warning: --prune deletes", kind, reason)).or_default().insert(name);
    }
    let notices = notices.into_iter().map(|((opening, kind, reason), names)| {
        let more = if names.len() > 3 { ", …" } else { "" };
        let count = counted(names.len(), &format!("undeclared {}", kind.noun()));
        format!("{opening} {count} ({}{more}): {reason}", listed(names.iter().take(3)))
    });
    PruneSelection { deletions, notices: notices.collect() }
}

/// Returns a warning for each undeclared grant of a principal that gets a new one. An edited grant is a new object, so
/// only `--prune` ends the earlier access.
pub(crate) async fn kept_grant_warnings(cluster: &ClusterReconciler, manifest: &Manifest) -> Vec<String> {
    let grants = manifest.resources.iter().map(Resource::id).filter(|id| id.kind == Kind::Grant);
    let tenants: BTreeSet<&TenantName> = grants.map(|id| &id.tenant).collect();
    let mut existing = Vec::new();
    for tenant in tenants {
        // Ignore an error here, because planning reads the same grants and reports it.
        existing.extend(Box::pin(cluster.export(tenant, Kind::Grant)).await.unwrap_or_default());
    }
    describe_kept_grants(manifest, &existing)
}

fn describe_kept_grants(manifest: &Manifest, existing: &[Resource]) -> Vec<String> {
    let existing_ids: HashSet<String> = existing.iter().map(|row| row.id().to_string()).collect();
    let is_new_grant = |id: &&ObjectId| id.kind == Kind::Grant && !existing_ids.contains(&id.to_string());
    let new_grants = manifest.resources.iter().map(Resource::id).filter(is_new_grant);
    let principals: HashSet<_> = new_grants.map(|id| (&id.tenant, grant_principal(&id.name))).collect();
    let undeclared = existing.iter().filter(|row| !is_declared_in_manifest(manifest, row)).map(Resource::id);
    undeclared
        .filter(|id| principals.contains(&(&id.tenant, grant_principal(&id.name))))
        .map(|id| {
            format!(
                "the grant \"{}\" stays in effect, although the files do not declare it; if a new grant replaces it, \
                 add --prune or run `meridian grant delete`",
                id.name
            )
        })
        .collect()
}

/// Returns the principal in a grant's name, which is `PRINCIPAL ROLE RESOURCE`. A group's name can contain spaces.
fn grant_principal(name: &str) -> Option<&str> {
    name.rsplitn(3, ' ').nth(2)
}

pub(crate) fn has_deletion_protection(resource: &Resource) -> bool {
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

    fn selection(declared: &[&str], existing: &[&str]) -> PruneSelection {
        let objects = test_manifest(existing).unwrap().resources;
        let queues = objects.iter().filter(|row| row.id().kind == Kind::Group);
        let dead_letter_streams = queues.flat_map(non_blocking_dependencies).collect();
        select_objects_to_prune(
            &test_manifest(declared).unwrap(),
            None,
            ExistingObjects { objects, dead_letter_streams },
            &["service:ci".to_owned(), "group:CI jobs".to_owned()],
        )
    }

    fn deleted(declared: &[&str], existing: &[&str]) -> Vec<String> {
        selection(declared, existing).deletions.iter().map(|row| row.id().to_string()).collect()
    }

    #[test]
    fn keeps_the_schemas_that_undeclared_objects_use() {
        let existing = [
            "Stream {name: a}; {contract: {valueEnforcement: id}}",
            "Schema {name: base}; {format: json, text: '{}'}",
            "Schema {name: a-value}; {format: json, text: '{}', references: [{name: r, subject: base, version: 1}]}",
            "Schema {name: unused}; {format: json, text: '{}'}",
        ];
        let declared = ["Schema {name: other}; {format: json, text: '{}'}"];
        assert_eq!(deleted(&declared, &existing), ["schema default/unused"]);
    }

    #[test]
    fn objects_of_clients_get_a_warning_or_are_spared() {
        let declared = [
            "Stream {name: a}",
            "Group {name: g}; {stream: a}",
            "Schema {name: s}; {format: json, text: '{}'}",
            "ServiceAccount {name: app}",
        ];
        let existing = [
            "Stream {name: old}",
            "Stream {name: auto-created}",
            "Stream {name: offsets}; {cleanupPolicy: compact}",
            "Stream {name: app-counts-changelog}",
            "Group {name: readers}; {stream: a}",
            "Schema {name: a-value}; {format: json, text: '{}'}",
            "ServiceAccount {name: stray}",
        ];
        let warnings = selection(&declared, &existing).notices.concat();
        for expected in ["auto-created", "Kafka Connect", "Kafka Streams", "a@readers", "a-value"] {
            assert!(warnings.contains(expected), "{warnings}");
        }
        let [manifest, previous, all] =
            [&declared[..], &existing[..1], &existing[..]].map(|lines| test_manifest(lines).unwrap());
        let existing = ExistingObjects { objects: all.resources, dead_letter_streams: Vec::new() };
        let spared = select_objects_to_prune(&manifest, Some(&previous), existing, &[]);
        let names: Vec<&str> = spared.deletions.iter().map(|row| row.id().name.as_str()).collect();
        assert_eq!(names, ["old", "stray"]);
        assert!(!spared.notices.concat().contains("warning"));
    }

    #[test]
    fn edited_grant_warns_that_the_old_one_stays() {
        let old = "Grant {name: a}; {principal: 'group:CI jobs', role: owner, stream: '*'}";
        let edited = "Grant {name: b}; {principal: 'group:CI jobs', role: viewer, stream: '*'}";
        let unrelated = "Grant {name: c}; {principal: 'group:admins', role: owner, stream: '*'}";
        let warnings = |declared: &[&str], existing: &[&str]| {
            describe_kept_grants(
                &test_manifest(declared).unwrap(),
                &test_manifest(existing).unwrap().resources,
            )
        };
        let found = warnings(&[edited], &[old, unrelated]);
        assert!(found.len() == 1 && found[0].contains("group:CI jobs owner"), "{found:?}");
        assert!(warnings(&[old, edited], &[old]).is_empty(), "the old grant is declared");
        assert!(warnings(&[edited], &[old, edited]).is_empty(), "no grant is new");
    }

    #[test]
    fn keeps_the_internal_topics_of_kafka_tools() {
        let existing = ["Stream {name: old}", "Stream {name: schemas}; {name: _schemas}"];
        assert_eq!(deleted(&["Stream {name: a}"], &existing), ["stream default/old"]);
    }

    #[test]
    fn groups_of_a_pruned_stream_are_not_kept() {
        let declared = ["Stream {name: a}"];
        let existing = [
            "Stream {name: old}",
            "Group {name: g}; {stream: old}",
            "Group {name: protected}; {stream: old, deletionProtection: true}",
        ];
        assert_eq!(deleted(&declared, &existing), ["stream default/old", "group default/old@protected"]);
        assert!(!selection(&declared, &existing).notices.concat().contains("keeps"));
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
            "Grant {name: b}; {principal: 'group:CI jobs', role: owner, stream: '*'}",
        ];
        assert_eq!(deleted(&declared, &existing), ["group default/a@jobs"]);
    }
}
