//! Compares a declarative resource with its object in the cluster, and plans the change that makes the object match.
//! Performs no I/O.

use std::collections::BTreeSet;
use std::fmt;

use meridian_sdk::v1::consequence::Kind::{DataErased, DataLeavesRegion};
use meridian_sdk::{Reason, SdkError, v1};
use meridian_types::TenantName;
use serde_json::Value;

use crate::account::service_account_principal;
use crate::calls::Calls;
use crate::error::{Error, none_if_not_found};
use crate::grant::parse_grant_name;
use crate::object::{Kind, ObjectId};
use crate::resource::{Resource, Spec};
use crate::stream::{StreamMetadata, StreamSpec};
use crate::tenant::TenantSpec;

/// The registry's error code for a schema that violates its subject's compatibility mode.
const INCOMPATIBLE_SCHEMA_CODE: u32 = 409;
/// The registry's error code for a schema that does not parse, or that references a missing version.
const INVALID_SCHEMA_CODE: u32 = 42201;

/// An existing object.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct ExistingObject {
    /// The object's settings, in canonical form.
    pub spec: Spec,
    pub stream_metadata: StreamMetadata,
}

impl ExistingObject {
    pub(crate) fn new(spec: impl Into<Spec>) -> Self {
        Self { spec: spec.into(), stream_metadata: StreamMetadata::default() }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ChangeAction {
    Create,
    Update,
    Delete,
}

/// A field that differs. `None` means that the field has its default.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FieldChange {
    /// Path within the spec, such as `queue.lease`.
    pub path: String,
    pub old_value: Option<String>,
    pub new_value: Option<String>,
}

/// The creation, update or deletion of one object.
#[derive(Clone, Debug, PartialEq)]
pub struct Change {
    pub id: ObjectId,
    pub action: ChangeAction,
    pub field_changes: Vec<FieldChange>,
    /// The regions whose restriction the change lifts only because the spec omits `regions`.
    pub omitted_regions: Option<String>,
    /// The reason why the dry run could not check the change.
    pub unchecked_reason: Option<String>,
    /// The missing permission, if the change is otherwise valid.
    pub denial: Option<String>,
    consequences: Vec<v1::Consequence>,
    pub(crate) calls: Calls,
    pub(crate) desired_spec: Option<Spec>,
}

impl Change {
    fn new(id: &ObjectId, action: ChangeAction) -> Self {
        let (field_changes, omitted_regions, unchecked_reason, consequences, calls, desired_spec) =
            Default::default();
        let id = id.clone();
        Self {
            id,
            action,
            field_changes,
            omitted_regions,
            unchecked_reason,
            denial: None,
            consequences,
            calls,
            desired_spec,
        }
    }

    /// Returns the change from `current` to `resource`, or `None` if they match.
    pub(crate) fn plan(resource: &Resource, current: Option<ExistingObject>) -> Result<Option<Self>, Error> {
        let (id, mut spec, mut omits_regions) = (&resource.id, resource.spec.clone(), false);
        if let Spec::Tenant(TenantSpec { regions, .. }) | Spec::Stream(StreamSpec { regions, .. }) = &mut spec
        {
            omits_regions = regions.is_empty();
            if *regions == ["*"] {
                regions.clear();
            }
        }
        let stream = current.as_ref().map(|current| current.stream_metadata).unwrap_or_default();
        let current = current.as_ref().map(|current| &current.spec);
        match (&mut spec, current) {
            (Spec::Stream(new), Some(Spec::Stream(old))) => {
                new.dead_letters_of.clone_from(&old.dead_letters_of);
                new.log_compaction = new.log_compaction.or(old.log_compaction);
                new.idempotency_window =
                    new.idempotency_window.take().or_else(|| old.idempotency_window.clone());
                new.keep_current_home(old, stream);
            }
            (Spec::Group(new), Some(Spec::Group(old))) => {
                if stream.fails_over_with_tenant {
                    new.scope = old.scope;
                }
                new.start = None;
                new.filter = new.filter.take().or_else(|| old.filter.clone());
            }
            (Spec::Tenant(new), Some(Spec::Tenant(old))) => new.keep_omitted_settings(old),
            (Spec::Schema(new), Some(Spec::Schema(old))) => new.keep_current_history(old)?,
            // An existing grant never needs an update, because its ID includes all its fields.
            (Spec::Grant(_), Some(_)) => return Ok(None),
            _ => {}
        }
        if let Spec::Group(group) = &mut spec {
            group.filter.take_if(|filter| filter.is_empty());
        }
        if current == Some(&spec) {
            return Ok(None);
        }
        let action = if current.is_some() { ChangeAction::Update } else { ChangeAction::Create };
        let mut change = Self::new(id, action);
        let [old, new] = [current, Some(&spec)].map(|spec| serde_json::to_value(spec).unwrap_or_default());
        collect_field_changes("", &old, &new, &mut change.field_changes);
        change.field_changes.retain(|field| field.path != "name" && field.path != "subject");
        change.omitted_regions = old.get("regions").filter(|_| omits_regions).map(Value::to_string);
        if let Some(regions) = change.omitted_regions.take_if(|_| old["regionsLocked"] == true) {
            return Err(Error::LockedRegionsOmitted(regions));
        }
        /// Returns the current spec, which has the same kind as the desired one.
        macro_rules! current {
            ($kind:ident) => {
                if let Some(Spec::$kind(spec)) = current { Some(spec) } else { None }
            };
        }
        match &spec {
            Spec::Tenant(spec) => change.calls = spec.calls(&id.name, current!(Tenant))?,
            Spec::Schema(spec) => change.calls = spec.calls(&id.tenant, current!(Schema))?,
            Spec::Stream(spec) => change.calls = spec.calls(id, current!(Stream), stream)?,
            Spec::Group(spec) => change.calls = spec.calls(id, current!(Group))?,
            Spec::ServiceAccount(spec) => change.calls = spec.calls(&id.tenant, current.is_none()),
            Spec::Grant(_) => {
                change.calls.add(&v1::CreateGrantRequest { grant: Some(parse_grant_name(&id.name)) })
            }
        }
        Ok(Some(Self { desired_spec: Some(spec), ..change }))
    }

    /// Whether the change converts a stream to another kind.
    pub fn is_conversion(&self) -> bool {
        (0..self.calls.0.len()).any(|index| self.calls.get::<v1::ConvertStreamRequest>(index).is_some())
    }

    /// Splits a tenant's change if its `survive` excludes `created` streams, which must exist first, or covers
    /// `converted` ones, which must have a home first. Returns those streams, and the change that must follow theirs.
    pub fn defer_survival(
        &mut self,
        created: &BTreeSet<ObjectId>,
        converted: &BTreeSet<ObjectId>,
    ) -> Option<(Vec<ObjectId>, Self)> {
        let Some(Spec::Tenant(spec)) = &self.desired_spec else { return None };
        let ids = spec.excluded_streams.iter().map(|name| ObjectId::new(Kind::Stream, &self.id.tenant, name));
        let mut streams: Vec<ObjectId> = ids.filter(|id| created.contains(id)).collect();
        let last = self.calls.0.len().checked_sub(1)?;
        let mut request = self.calls.get::<v1::SetSurvivalRequest>(last)?;
        if request.survival.as_ref()?.goal() == v1::survival::Goal::Region {
            streams.extend(converted.iter().filter(|id| id.tenant == self.id.tenant).cloned());
        }
        if streams.is_empty() {
            return None;
        }
        if self.action == ChangeAction::Create {
            request.survival.as_mut()?.excluded_streams = streams.iter().map(|id| id.name.clone()).collect();
        }
        let mut later = Self::new(&self.id, ChangeAction::Update);
        self.calls.0.truncate(last);
        later.calls.add(&request);
        let paths = ["survive", "preferredRegions", "excludedStreams"];
        later
            .field_changes
            .extend(self.field_changes.extract_if(.., |field| paths.contains(&field.path.as_str())));
        Some((streams, later))
    }

    /// Plans the deletion of an object, which need not exist. The tenant `default` is never deleted.
    pub fn deletion(id: &ObjectId) -> Self {
        let (mut calls, name, stream) = (Calls::default(), id.name.clone(), id.stream_ref());
        let (tenant, group) = (id.tenant.to_string(), id.stream_and_group().1.to_owned());
        match id.kind {
            Kind::Tenant if id.tenant == TenantName::default() => {}
            Kind::Tenant => calls.add(&v1::DeleteTenantRequest { name }),
            Kind::Schema => {
                calls.add(&v1::DeleteSchemaVersionsRequest { tenant, subject: name, ..Default::default() })
            }
            Kind::Stream => calls.add(&v1::DeleteStreamRequest { stream, ..Default::default() }),
            Kind::Group => calls.add(&v1::DeleteGroupRequest { stream, group }),
            Kind::ServiceAccount => {
                calls.add(&v1::DeleteServiceAccountRequest { name: service_account_principal(&name) })
            }
            Kind::Grant => calls.add(&v1::DeleteGrantRequest { grant: Some(parse_grant_name(&name)) }),
        }
        Self { calls, ..Self::new(id, ChangeAction::Delete) }
    }

    /// Interprets the result of the change's calls, in a dry run or a real one.
    pub(crate) fn interpret(&self, mut result: Result<(), SdkError>) -> Result<(), Error> {
        if self.action == ChangeAction::Delete {
            result = none_if_not_found(result).map(drop);
        }
        result.map_err(|error| match (error.registry_code(), error, &self.desired_spec) {
            (Some(INCOMPATIBLE_SCHEMA_CODE), SdkError::Refused(error), _) => {
                Error::IncompatibleSchema(error.message)
            }
            (Some(INVALID_SCHEMA_CODE), error, Some(Spec::Schema(spec)))
                if spec.references.is_empty() && spec.earlier_versions.is_empty() =>
            {
                Error::invalid_field("text", error)
            }
            // The count is within the model's range, so it is lower than the current one.
            (_, SdkError::Refused(error), _) if error.reason == Reason::BadPartitionCount => {
                Error::UnsupportedChange(error.message)
            }
            (_, error, _) => Error::Client(error),
        })
    }

    /// Records the dry run of the change's calls. Fails if one is certain to be refused.
    pub(crate) fn record_dry_run(&mut self, results: Vec<v1::ChangeResult>) -> Result<(), Error> {
        for result in results {
            match result.outcome() {
                Err(error) if error.metadata.contains_key("otherwise_valid") => {
                    _ = self.denial.get_or_insert(error.message)
                }
                // An update of a stream raises the version of its dead-letter streams. Refusing the whole list for
                // that would be permanent.
                Err(error) if result.inconclusive || error.reason == Reason::VersionConflict => {
                    _ = self.unchecked_reason.get_or_insert(error.message)
                }
                outcome => self.interpret(outcome.map(drop).map_err(SdkError::Refused))?,
            }
            self.consequences.extend(result.consequences);
        }
        Ok(())
    }

    /// Whether the change updates `regions`, retention or log compaction, with unknown consequences.
    fn may_affect_events(&self) -> bool {
        let affects_events = |field: &FieldChange| {
            field.path.starts_with("region") && field.path != "regionsLocked"
                || field.path.starts_with("retention")
                || matches!(
                    field.path.as_str(),
                    "cleanupPolicy" | "logCompaction" | "deleteRetention" | "minCompactionLag"
                )
        };
        self.unchecked_reason.is_some()
            && self.action == ChangeAction::Update
            && self.field_changes.iter().any(affects_events)
    }

    /// Whether the change deletes an object, or may erase data or copy it to another region.
    pub fn is_destructive(&self) -> bool {
        self.action == ChangeAction::Delete
            || self.omitted_regions.is_some()
            || self.may_affect_events()
            || self.consequences.iter().any(|row| matches!(row.kind(), DataErased | DataLeavesRegion))
    }

    /// Returns what a consequence says about the extent of this deletion, such as ` with its positions`.
    fn deletion_extent<'a>(&self, row: &'a v1::Consequence) -> Option<&'a str> {
        let is_own = self.action == ChangeAction::Delete
            && (self.id.kind != Kind::Stream || row.object == self.id.to_string());
        row.message.strip_prefix(row.object.as_str())?.strip_prefix(" will be deleted").filter(|_| is_own)
    }

    /// Describes each consequence that the change's summary lacks, in a sentence that names its object.
    pub fn warnings(&self) -> Vec<String> {
        let unknown = self.may_affect_events().then(|| {
            format!(
                "the change of {} is unchecked, and may erase events or copy them to other regions",
                self.id
            )
        });
        let others = self.consequences.iter().filter(|row| self.deletion_extent(row).is_none());
        others.map(|row| row.message.clone()).chain(unknown).collect()
    }
}

/// Appends the differences between two values. `Null` is an omitted field.
fn collect_field_changes(path: &str, old: &Value, new: &Value, fields: &mut Vec<FieldChange>) {
    let keys: BTreeSet<&String> =
        [old, new].into_iter().filter_map(Value::as_object).flat_map(|map| map.keys()).collect();
    for key in &keys {
        let path = if path.is_empty() { (*key).clone() } else { format!("{path}.{key}") };
        collect_field_changes(&path, &old[key.as_str()], &new[key.as_str()], fields);
    }
    if keys.is_empty() && old != new {
        let text = |value: &Value| match value {
            Value::Null => None,
            Value::String(text) => Some(text.clone()),
            other => Some(other.to_string()),
        };
        fields.push(FieldChange { path: path.to_owned(), old_value: text(old), new_value: text(new) });
    }
}

/// Summarises the change in one line. Long values are left out.
impl fmt::Display for Change {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let contents = match self.id.kind {
            Kind::Stream => ", with its events and groups",
            Kind::Group => ", with its committed positions",
            Kind::Schema => ", with all its versions",
            Kind::ServiceAccount => ", with its API keys and grants",
            Kind::Tenant | Kind::Grant => "",
        };
        let contents = self.consequences.iter().find_map(|row| self.deletion_extent(row)).unwrap_or(contents);
        match self.action {
            ChangeAction::Create => return write!(f, "create {}", self.id),
            ChangeAction::Update => write!(f, "update {}", self.id)?,
            ChangeAction::Delete => write!(f, "delete {}{contents}", self.id)?,
        }
        for (index, field) in self.field_changes.iter().enumerate() {
            write!(f, "{} {}", if index == 0 { ":" } else { "," }, field.path)?;
            let [old, new] =
                [&field.old_value, &field.new_value].map(|value| value.as_deref().unwrap_or("(default)"));
            if [old, new].iter().all(|value| value.len() <= 40 && !value.contains(char::is_control)) {
                write!(f, " {old} -> {new}")?;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
#[path = "change_tests.rs"]
mod tests;
