//! Plans the change that makes an object match its resource. Performs no I/O.

use std::collections::BTreeSet;
use std::fmt;

use serde_json::Value;

use crate::error::Error;
use crate::object::ObjectId;
use crate::resource::{Resource, Spec};
use crate::stream::StreamRevision;

/// An existing object.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Observed {
    /// The object's settings, in canonical form.
    pub spec: Spec,
    pub revision: StreamRevision,
}

impl Observed {
    pub(crate) fn new(spec: impl Into<Spec>) -> Self {
        Self { spec: spec.into(), revision: StreamRevision::default() }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    Create,
    Update,
}

/// A field that differs. `None` means that the field has its default.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FieldChange {
    /// Path within the spec, such as `queue.lease`.
    pub path: String,
    pub old: Option<String>,
    pub new: Option<String>,
}

/// The creation or update of one object.
#[derive(Clone, Debug, PartialEq)]
pub struct Change {
    pub id: ObjectId,
    pub action: Action,
    pub fields: Vec<FieldChange>,
    /// Describes how the change can delete events, if it can.
    pub data_loss: Option<&'static str>,
    pub(crate) desired: Spec,
    pub(crate) current: Option<Observed>,
}

impl Change {
    /// Returns the change from `current` to `resource`, or `None` if they match.
    pub(crate) fn plan(resource: &Resource, current: Option<Observed>) -> Result<Option<Self>, Error> {
        const REGION_REMOVED: &str = "a removed region erases its copy, and cannot be added again";
        let mut desired = resource.spec.clone();
        let mut data_loss = None;
        match (&mut desired, current.as_ref().map(|current| (&current.spec, current.revision))) {
            (Spec::Stream(new), Some((Spec::Stream(old), revision))) => {
                new.dead_letters_of.clone_from(&old.dead_letters_of);
                new.keep_home_of(old);
                if *new == *old {
                    return Ok(None);
                }
                new.check_update(old, revision)?;
                data_loss =
                    removes_region(&old.regions, &new.regions).then_some(REGION_REMOVED).or_else(|| {
                        new.shortens_retention(old).then_some("the shorter retention may delete events")
                    });
            }
            (Spec::Group(new), Some((Spec::Group(old), _))) => {
                new.start = None;
                new.check_update(old)?;
            }
            (Spec::Tenant(new), Some((Spec::Tenant(old), _))) => {
                // Only a tenant without streams can be restricted for the first time.
                let loses_region = !old.regions.is_empty() && removes_region(&old.regions, &new.regions);
                data_loss = loses_region.then_some(REGION_REMOVED);
            }
            // A grant's ID has all its fields.
            (Spec::Grant(_), Some(_)) => return Ok(None),
            _ => {}
        }
        if current.as_ref().is_some_and(|current| current.spec == desired) {
            return Ok(None);
        }
        let to_json = |spec: &Spec| serde_json::to_value(spec).unwrap_or_default();
        let old = current.as_ref().map(|current| to_json(&current.spec)).unwrap_or_default();
        let mut fields = Vec::new();
        compare("", &old, &to_json(&desired), &mut fields);
        fields.retain(|field| field.path != "name" && field.path != "subject");
        let action = if current.is_some() { Action::Update } else { Action::Create };
        Ok(Some(Self { id: resource.id.clone(), action, fields, data_loss, desired, current }))
    }
}

/// An empty list means all regions.
fn removes_region(old: &[String], new: &[String]) -> bool {
    !new.is_empty() && (old.is_empty() || old.iter().any(|region| !new.contains(region)))
}

/// Appends the differences between two values. `Null` is an omitted field.
fn compare(path: &str, old: &Value, new: &Value, fields: &mut Vec<FieldChange>) {
    let keys: BTreeSet<&String> =
        [old, new].into_iter().filter_map(Value::as_object).flat_map(|map| map.keys()).collect();
    for key in &keys {
        let path = if path.is_empty() { (*key).clone() } else { format!("{path}.{key}") };
        compare(&path, &old[key.as_str()], &new[key.as_str()], fields);
    }
    if keys.is_empty() && old != new {
        let text = |value: &Value| match value {
            Value::Null => None,
            Value::String(text) => Some(text.clone()),
            other => Some(other.to_string()),
        };
        fields.push(FieldChange { path: path.to_owned(), old: text(old), new: text(new) });
    }
}

/// Summarises the change in one line. Long values are left out.
impl fmt::Display for Change {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.action == Action::Create {
            return write!(f, "create {}", self.id);
        }
        write!(f, "update {}", self.id)?;
        for (index, field) in self.fields.iter().enumerate() {
            write!(f, "{} {}", if index == 0 { ":" } else { "," }, field.path)?;
            let [old, new] = [&field.old, &field.new].map(|value| value.as_deref().unwrap_or("(default)"));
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
