//! Compares a declarative resource with its object in the cluster, and plans the change that makes the object match.
//! Performs no I/O.

use std::collections::BTreeSet;
use std::fmt;

use serde_json::Value;

use crate::error::Error;
use crate::object::ObjectId;
use crate::resource::{Resource, Spec};
use crate::stream::StreamMetadata;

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
}

/// A field that differs. `None` means that the field has its default.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FieldChange {
    /// Path within the spec, such as `queue.lease`.
    pub path: String,
    pub old_value: Option<String>,
    pub new_value: Option<String>,
}

/// The creation or update of one object.
#[derive(Clone, Debug, PartialEq)]
pub struct Change {
    pub id: ObjectId,
    pub action: ChangeAction,
    pub field_changes: Vec<FieldChange>,
    /// Describes how the change can delete events, if it can.
    pub data_loss_warning: Option<&'static str>,
    pub(crate) desired_spec: Spec,
    pub(crate) current_object: Option<ExistingObject>,
}

impl Change {
    /// Returns the change from `current` to `resource`, or `None` if they match.
    pub(crate) fn plan(resource: &Resource, current: Option<ExistingObject>) -> Result<Option<Self>, Error> {
        const REGION_REMOVAL_WARNING: &str = "a removed region erases its copy, and cannot be added again";
        let mut desired_spec = resource.spec.clone();
        let mut data_loss_warning = None;
        match (&mut desired_spec, current.as_ref().map(|current| (&current.spec, current.stream_metadata))) {
            (Spec::Stream(new), Some((Spec::Stream(old), revision))) => {
                new.dead_letters_of.clone_from(&old.dead_letters_of);
                new.keep_current_home(old, revision);
                if *new == *old {
                    return Ok(None);
                }
                new.check_update(old, revision)?;
                data_loss_warning =
                    removes_region(&old.regions, &new.regions).then_some(REGION_REMOVAL_WARNING).or_else(
                        || new.shortens_retention(old).then_some("the shorter retention may delete events"),
                    );
            }
            (Spec::Group(new), Some((Spec::Group(old), stream))) => {
                if stream.fails_over_with_tenant {
                    new.scope = old.scope;
                }
                new.start = None;
                new.check_update(old)?;
            }
            (Spec::Tenant(new), Some((Spec::Tenant(old), _))) => {
                new.keep_omitted_settings(old);
                // A tenant's first region restriction loses no data, because it is allowed only if the tenant has no
                // streams.
                let loses_region = !old.regions.is_empty() && removes_region(&old.regions, &new.regions);
                data_loss_warning = loses_region.then_some(REGION_REMOVAL_WARNING);
            }
            // An existing grant never needs an update, because its ID includes all its fields.
            (Spec::Grant(_), Some(_)) => return Ok(None),
            _ => {}
        }
        if current.as_ref().is_some_and(|current| current.spec == desired_spec) {
            return Ok(None);
        }
        let to_json = |spec: &Spec| serde_json::to_value(spec).unwrap_or_default();
        let old = current.as_ref().map(|current| to_json(&current.spec)).unwrap_or_default();
        let mut field_changes = Vec::new();
        collect_field_changes("", &old, &to_json(&desired_spec), &mut field_changes);
        field_changes.retain(|field| field.path != "name" && field.path != "subject");
        let action = if current.is_some() { ChangeAction::Update } else { ChangeAction::Create };
        Ok(Some(Self {
            id: resource.id.clone(),
            action,
            field_changes,
            data_loss_warning,
            desired_spec,
            current_object: current,
        }))
    }
}

/// Returns whether `new` drops a region of `old`. An empty list means all regions.
fn removes_region(old: &[String], new: &[String]) -> bool {
    !new.is_empty() && (old.is_empty() || old.iter().any(|region| !new.contains(region)))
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
        if self.action == ChangeAction::Create {
            return write!(f, "create {}", self.id);
        }
        write!(f, "update {}", self.id)?;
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
