//! Reads a cluster's configuration for one format, and records what that format cannot express.

use std::collections::{BTreeMap, HashSet};

use meridian_sdk::{Admin, Reason, Resource as _, SdkError, v1};
use meridian_types::TenantName;
use meridian_wire::Message;
use serde_json::{Value, json};

use crate::account::SERVICE_PRINCIPAL_PREFIX;
use crate::cluster::ClusterReconciler;
use crate::error::{Error, empty_if_unsupported};
use crate::grant::grant_name;
use crate::listing::{Listing, stream_name};
use crate::model::{ExportFormat, Fields};
use crate::object::{Kind, ObjectId};
use crate::resource::Resource;
use crate::stream::move_labels_to_fields;

const IMPORT_ONLY_OMISSION: &str = "the import of schemas that cannot be registered (on an empty cluster, first restore a backup or import them)";

/// A resource of the Terraform provider.
#[derive(Debug)]
pub struct TerraformResource {
    /// The resource type in words, such as `rate card`.
    pub kind: &'static str,
    pub import_id: String,
    pub attributes: Vec<(&'static str, Value)>,
    /// The kinds and import IDs of resources to create first, besides those that the attributes refer to.
    pub depends_on: Vec<(&'static str, String)>,
}

/// A cluster's configuration. It has either `yaml` or `terraform` resources.
#[derive(Debug)]
pub struct Export {
    format: ExportFormat,
    pub yaml: Vec<Resource>,
    pub terraform: Vec<TerraformResource>,
    /// Describes each omission, and lists the objects that it affects.
    pub omissions: BTreeMap<String, Vec<String>>,
}

macro_rules! define_add_billing {
    ($($key:ident: $kind:ident,)*) => {
        async fn add_billing(export: &mut Export, admin: &Admin, only: Option<&TenantName>) -> Result<(), Error> {
            $(
                let (kind, rows) = (v1::$kind::KIND, Box::pin(v1::$kind::list_if_supported(admin)).await);
                for row in export.if_readable(rows, kind, "all", false)?.flatten().unwrap_or_default() {
                    if only.is_none_or(|tenant| row.owning_tenant() == Some(tenant.as_str())) {
                        export.add(kind, billing_import_id(&row), &[], &row, row.owning_tenant().is_some());
                    }
                }
            )*
            Ok(())
        }
    };
}

meridian_sdk::with_resources!(define_add_billing);

fn billing_import_id(row: &impl Message) -> String {
    let parts = Fields::of(ExportFormat::Terraform, row).values.into_iter().filter_map(|field| match field {
        ("tenant", Value::String(name)) => Some(format!("tenant:{name}")),
        ("organisation" | "name" | "principal", Value::String(name)) => Some(name),
        _ => None,
    });
    parts.collect::<Vec<_>>().join("/")
}

/// Returns the subjects that cannot be created one after the other, given the dependencies of each.
fn subjects_blocked_by_cycles(dependencies: &BTreeMap<String, Vec<ObjectId>>) -> HashSet<String> {
    let mut blocked: HashSet<String> = dependencies.keys().cloned().collect();
    loop {
        let before = blocked.clone();
        blocked.retain(|subject| {
            dependencies[subject].iter().any(|id| id.kind == Kind::Schema && before.contains(&id.name))
        });
        if blocked.len() == before.len() {
            return blocked;
        }
    }
}

impl Export {
    /// Reads the whole cluster, or `only` one tenant.
    ///
    /// # Errors
    /// The tenant does not exist, or a call fails.
    pub async fn read(
        cluster: &ClusterReconciler,
        format: ExportFormat,
        only: Option<&TenantName>,
        with_regional_groups: bool,
    ) -> Result<Self, Error> {
        let (yaml, terraform, omissions) = Default::default();
        let mut export = Self { format, yaml, terraform, omissions };
        let mut tenants = cluster.tenants().await?;
        tenants.retain(|tenant| only.is_none_or(|only| only == tenant));
        // Terraform manages the grants on the system tenant, but not its other objects.
        let is_system = format == ExportFormat::Terraform && only == Some(&TenantName::system());
        if let Some(tenant) = only.filter(|_| tenants.is_empty() && !is_system) {
            return Err(Error::InvalidSpec(format!(
                "tenant {tenant} does not exist, or you have no permissions in it"
            )));
        }
        let (admin, mut listing) = (cluster.admin(Kind::Tenant, &TenantName::default())?, Listing::default());
        for kind in [Kind::Tenant, Kind::ServiceAccount, Kind::Grant] {
            let result = Box::pin(listing.read(&admin, kind)).await;
            export.if_readable(result, kind.noun(), "all", kind == Kind::ServiceAccount && only.is_some())?;
        }
        for tenant in &tenants {
            let (admin, scope) = (cluster.admin(Kind::Stream, tenant)?, format!("{tenant}/*"));
            for kind in Kind::ALL {
                if matches!(kind, Kind::Schema | Kind::Stream | Kind::Group) {
                    let result = Box::pin(listing.read(&admin, kind)).await;
                    if export.if_readable(result, kind.noun(), &scope, kind == Kind::Schema)?.is_none() {
                        continue;
                    }
                    listing
                        .groups
                        .retain(|row| with_regional_groups || row.scope() == v1::GroupScope::Global);
                }
                if format == ExportFormat::Yaml {
                    export.yaml.extend(listing.resources(tenant, kind)?);
                }
                match kind {
                    Kind::Schema => {
                        export.add_schemas(&listing, tenant)?;
                        for subject in Box::pin(listing.find_import_only_subjects(&admin)).await? {
                            export.omit(IMPORT_ONLY_OMISSION, format!("{tenant}/{subject}"));
                        }
                    }
                    _ => export.add_tenant_objects(&listing, tenant.as_str(), kind),
                }
            }
            let share_groups = empty_if_unsupported(Box::pin(admin.list_share_group_settings()).await);
            for row in export.if_readable(share_groups, "share group", &scope, true)?.unwrap_or_default() {
                export.omit("settings of Kafka share groups", format!("{tenant}/{}", row.group));
            }
        }
        export.add_access(&listing, only);
        if only.is_none() {
            let links = empty_if_unsupported(Box::pin(admin.list_links()).await);
            for row in export.if_readable(links, "link", "all", false)?.unwrap_or_default() {
                let (origin, region) = (row.origin.clone(), row.region.clone());
                if row != (v1::LinkSettings { origin, region, ..Default::default() }) {
                    export.add("link", format!("{}/{}", row.origin, row.region), &[], &row, false);
                }
            }
        }
        Box::pin(add_billing(&mut export, &admin, only)).await?;
        Ok(export)
    }

    fn omit(&mut self, what: &str, object: String) {
        self.omissions.entry(what.to_owned()).or_default().push(object);
    }

    /// Records an omission if only other regions store the objects, or if the principal may not read them. For Terraform,
    /// a missing permission is an error unless the objects `are_optional`.
    fn if_readable<T>(
        &mut self,
        result: Result<T, SdkError>,
        kind: &str,
        scope: &str,
        are_optional: bool,
    ) -> Result<Option<T>, Error> {
        let cause = match result {
            Err(error) if error.allowed_regions().is_some() => "only other regions store",
            Err(SdkError::Refused(error))
                if error.reason == Reason::PermissionDenied
                    && (are_optional || self.format == ExportFormat::Yaml) =>
            {
                "you have no permission to list"
            }
            result => return Ok(Some(result?)),
        };
        self.omit(&format!("{kind}s that {cause}"), scope.to_owned());
        Ok(None)
    }

    /// Adds an object. `identity` has the attributes that its message lacks.
    fn add(
        &mut self,
        kind: &'static str,
        import_id: String,
        identity: &[(&'static str, &str)],
        message: &impl Message,
        is_in_yaml: bool,
    ) {
        if self.format == ExportFormat::Yaml && !is_in_yaml {
            return self.omit(&format!("{kind}s that YAML cannot express"), import_id);
        }
        let Fields { values, omitted } = Fields::of(self.format, message);
        for field in omitted {
            self.omit(&format!("`{field}` of {kind}s"), import_id.clone());
        }
        if self.format == ExportFormat::Terraform {
            let identity = identity.iter().filter(|(_, text)| !text.is_empty());
            let attributes = identity.map(|&(name, text)| (name, Value::from(text))).chain(values).collect();
            self.terraform.push(TerraformResource { kind, import_id, attributes, depends_on: Vec::new() });
        }
    }

    fn add_schemas(&mut self, listing: &Listing, tenant: &TenantName) -> Result<(), Error> {
        let in_tenant = ("tenant", tenant.as_str());
        let dependencies: BTreeMap<String, Vec<ObjectId>> = listing
            .resources(tenant, Kind::Schema)?
            .iter()
            .map(|row| (row.id.name.clone(), row.dependencies()))
            .collect();
        let cyclic = subjects_blocked_by_cycles(&dependencies);
        for row in &listing.schemas {
            let (id, mut earlier_versions) = (format!("{tenant}/{}", row.subject), Vec::new());
            for earlier in listing.earlier_schemas.get(&row.subject).into_iter().flatten() {
                earlier_versions.push(earlier.as_ref().map_or(Value::Null, |schema| {
                    let (fields, mut object) = (Fields::of(self.format, schema), json!({"references": []}));
                    for (name, value) in fields.values {
                        object[name] = value;
                    }
                    for field in fields.omitted {
                        self.omit(&format!("`{field}` of earlier versions of schemas"), id.clone());
                    }
                    object
                }));
            }
            if row.version > 1 && earlier_versions.is_empty() {
                self.omit("earlier versions of schemas", id.clone());
            }
            let is_cyclic = cyclic.contains(&row.subject);
            if is_cyclic {
                self.omit(
                    "the order of subjects that reference each other (an empty cluster needs a backup)",
                    id.clone(),
                );
            }
            self.add("schema", id, &[in_tenant], row, true);
            let Some(schema) = self.terraform.last_mut() else { continue };
            if !earlier_versions.is_empty() {
                schema.attributes.push(("earlier_versions", Value::Array(earlier_versions)));
            }
            let others = dependencies[&row.subject].iter().filter(|id| id.kind == Kind::Schema && !is_cyclic);
            schema.depends_on.extend(others.map(|id| ("schema", format!("{tenant}/{}", id.name))));
        }
        for (subject, settings) in &listing.schema_settings {
            let (id, identity) = (format!("{tenant}/{subject}"), [in_tenant, ("subject", subject.as_str())]);
            self.add("schema config", id, &identity, settings, dependencies.contains_key(subject));
        }
        Ok(())
    }

    fn add_tenant(&mut self, mut row: v1::Tenant) {
        let (name, is_yaml) = (row.name.clone(), self.format == ExportFormat::Yaml);
        // Only existing streams can be excluded, so the setting becomes a resource that depends on them.
        let survival = row.survival.take_if(|survival| !is_yaml && !survival.excluded_streams.is_empty());
        if is_yaml || name != TenantName::default().as_str() {
            self.add("tenant", name.clone(), &[], &row, true);
        } else if Fields::of(self.format, &row).values.len() > 1 {
            self.omit("settings of the built-in tenant (import it as a meridian_tenant)", name.clone());
        }
        if let Some(survival) = survival {
            self.add("tenant survival", name.clone(), &[("tenant", name.as_str())], &survival, true);
        }
        for stream in row.survival.iter().flat_map(|survival| &survival.excluded_streams) {
            self.omit(
                "exclusions from `survive`, if the Kubernetes operator creates the tenant",
                format!("{name}/{stream}"),
            );
        }
    }

    fn add_tenant_objects(&mut self, listing: &Listing, tenant: &str, kind: Kind) {
        let (in_tenant, own_row) =
            (("tenant", tenant), listing.tenants.iter().find(|row| row.name == tenant));
        match kind {
            Kind::Tenant => own_row.into_iter().for_each(|row| self.add_tenant(row.clone())),
            Kind::Stream => {
                let survival = own_row.and_then(|row| row.survival.clone()).unwrap_or_default();
                for (row, contract) in &listing.streams {
                    self.add_stream(tenant, row.clone(), contract, &survival.excluded_streams);
                }
            }
            Kind::Group => {
                for row in &listing.groups {
                    let kind = if row.queue.is_some() { "queue" } else { "consumer group" };
                    let (stream, mut fields) = (stream_name(&row.stream), row.clone());
                    // The default stays implicit, because the queues of provider 0.2.0 have no `scope`.
                    if row.queue.is_some() && row.scope() == v1::GroupScope::Region {
                        fields.set_scope(v1::GroupScope::Unspecified);
                    }
                    self.add(
                        kind,
                        format!("{tenant}/{stream}@{}", row.group),
                        &[in_tenant, ("stream", stream)],
                        &fields,
                        true,
                    );
                }
            }
            Kind::Schema | Kind::ServiceAccount | Kind::Grant => {}
        }
    }

    /// Adds a stream with the attributes that `terraform import` sets, so that the next plan is empty.
    fn add_stream(
        &mut self,
        tenant: &str,
        mut row: v1::Stream,
        contract: &v1::StreamContract,
        excluded: &[String],
    ) {
        let settings = row.settings.get_or_insert_default();
        if settings.home.as_ref().is_some_and(|home| home.global_order) {
            settings.home = Some(v1::HomeSettings { global_order: true, ..Default::default() });
        } else if row.home.as_ref().is_some_and(|home| home.fails_over_with_tenant) {
            settings.home = None;
        }
        let had_labels = !settings.labels.is_empty();
        move_labels_to_fields(settings, self.format);
        let needs_empty_labels = had_labels && settings.labels.is_empty();
        let name = stream_name(&row.name);
        let id = format!("{tenant}/{name}");
        let is_excluded = excluded.iter().any(|other| other == name);
        // A request cannot have both a home and a source, and an excluded stream cannot wait for a covered one.
        if self.format == ExportFormat::Terraform
            && !settings.dead_letters_of.is_empty()
            && (settings.home.is_some() || (is_excluded && !excluded.contains(&settings.dead_letters_of)))
        {
            settings.dead_letters_of.clear();
            self.omit("`dead_letters_of` of streams", id.clone());
        }
        self.add("stream", id.clone(), &[("tenant", tenant), ("name", name)], &row, true);
        if let Some(stream) = self.terraform.last_mut() {
            stream.attributes.extend(needs_empty_labels.then(|| ("labels", json!({}))));
            stream.depends_on.extend((!is_excluded).then(|| ("tenant survival", tenant.to_owned())));
        }
        if row.has_contract {
            self.add("stream contract", id, &[("tenant", tenant), ("stream", name)], contract, true);
        }
    }

    fn add_access(&mut self, listing: &Listing, only: Option<&TenantName>) {
        let in_yaml: HashSet<String> = self.yaml.iter().map(|resource| resource.id().to_string()).collect();
        if only.is_none() {
            let mut homes: BTreeMap<&String, &v1::HomeTenant> =
                listing.accounts.home_rows.iter().map(|home| (&home.principal, home)).collect();
            for row in &listing.accounts.rows {
                let name = row.name.trim_start_matches(SERVICE_PRINCIPAL_PREFIX);
                let is_in_yaml = in_yaml.contains(&format!("service account {name}"));
                self.add("service account", name.to_owned(), &[("name", name)], row, is_in_yaml);
                if let (Some(home), Some(account)) = (homes.remove(&row.name), self.terraform.last_mut()) {
                    account.attributes.extend(Fields::of(self.format, home).values);
                }
            }
            homes.into_keys().for_each(|principal| self.omit("home tenants of users", principal.clone()));
        }
        for row in &listing.grants {
            if only.is_none_or(|tenant| row.resource.starts_with(&format!("{tenant}/"))) {
                let name = grant_name(row);
                let is_in_yaml = in_yaml.contains(&format!("grant {name}"));
                self.add("grant", name, &[], row, is_in_yaml);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::schema::referenced_subject;

    #[test]
    fn finds_cycles_of_references_within_and_across_contexts() {
        let references = [("a", "b"), ("b", "absent"), ("c", ":.x:a"), (":.x:a", "b"), (":.x:b", ":.:c")];
        let dependencies = references.map(|(from, to)| {
            (
                from.to_owned(),
                vec![ObjectId::new(Kind::Schema, &TenantName::default(), &referenced_subject(from, to))],
            )
        });
        let blocked = subjects_blocked_by_cycles(&BTreeMap::from(dependencies));
        assert_eq!(blocked, HashSet::from(["c", ":.x:a", ":.x:b"].map(str::to_owned)));
    }
}
