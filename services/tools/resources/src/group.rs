//! The spec of a consumer group or work queue.

use meridian_sdk::v1::{self, GroupScope, group_start};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::calls::Calls;
use crate::error::Error;
use crate::model::{to_message, to_spec};
use crate::object::{DeletionPolicy, ObjectId};
use crate::units::{DurationText, check_stream_or_group_name, is_default};

/// A consumer group or a work queue.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
#[schemars(!deny_unknown_fields)]
pub struct GroupSpec {
    /// Name of the group. Defaults to `metadata.name`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    /// Tenant of the stream. Required only if several tenants list the namespace.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub tenant: Option<String>,
    /// Name of the stream that the group consumes.
    pub stream: String,
    /// With `region` (the default), each region consumes the stream independently. With `global`, all regions share the
    /// work. A global group cannot become regional.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub scope: Option<GroupScopeSpec>,
    /// Position at which a new group starts. Defaults to `earliest`. It never moves an existing group.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub start: Option<StartPosition>,
    /// CEL expression that selects the events to deliver. Unchanged if omitted; `""` removes it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub filter: Option<String>,
    /// Whether the cluster refuses to delete the group and its stream.
    #[serde(default, skip_serializing_if = "is_default")]
    pub deletion_protection: bool,
    /// Whether a global group stops in a region without a majority.
    #[serde(default, skip_serializing_if = "is_default")]
    pub majority_lease: bool,
    /// Makes the group a work queue. `{}` selects the default settings.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub queue: Option<QueueSpec>,
    /// Whether deleting this resource deletes the group and its committed positions. Defaults to `Retain`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub deletion_policy: Option<DeletionPolicy>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum GroupScopeSpec {
    Region,
    Global,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum StartPosition {
    Earliest,
    Latest,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
#[schemars(!deny_unknown_fields)]
pub struct QueueSpec {
    /// Time after which an event that a worker has not settled is retried, from `1s` to `12h`. Defaults to `30s`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub lease: Option<DurationText>,
    /// Number of delivery attempts before an event becomes a dead letter. Defaults to 5.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 1, max = 1000))]
    pub max_tries: Option<u32>,
    /// Delay before the first retry, which doubles with each retry. Defaults to `1s`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub retry_after: Option<DurationText>,
    /// Delay before an event's first delivery, up to `15m`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub delay: Option<DurationText>,
    /// Stream for dead letters, which is created if it does not exist. Defaults to `STREAM.GROUP.dead`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub dead_letters: Option<String>,
    /// Whether events with the same key are delivered one at a time, in order.
    #[serde(default, skip_serializing_if = "is_default")]
    pub ordered_by_key: bool,
}

impl GroupSpec {
    pub(crate) fn into_canonical(self, name: &str) -> Result<Self, Error> {
        check_stream_or_group_name("name", name)?;
        check_stream_or_group_name("stream", &self.stream)?;
        let group = v1::Group { group: name.to_owned(), ..to_message::<v1::Group>("", &self)? };
        // The message does not distinguish an omitted filter from a removed one.
        Ok(Self { start: self.start, filter: self.filter.clone(), ..Self::from_wire(&self.stream, &group)? })
    }

    pub(crate) fn from_wire(stream: &str, group: &v1::Group) -> Result<Self, Error> {
        let mut spec = to_spec(Self { stream: stream.to_owned(), ..Self::default() }, group)?;
        if let Some(queue) = &mut spec.queue {
            queue
                .dead_letters
                .take_if(|name| *name == format!("{stream}.{}.dead", group.group.replace('.', "_")));
        }
        Ok(spec)
    }

    pub(crate) fn calls(&self, id: &ObjectId, current: Option<&Self>) -> Result<Calls, Error> {
        if current.is_some_and(|group| group.queue.is_some() != self.queue.is_some()) {
            let fault = "spec.queue cannot be added or removed; restore it, or choose another name";
            return Err(Error::UnsupportedChange(fault.to_owned()));
        }
        let mut is_global = current.is_some_and(|group| group.scope.is_some());
        if is_global && self.scope.is_none() {
            return Err(Error::immutable_field("scope", "a global group"));
        }
        let (stream, group) = (id.stream_ref(), self.name.clone().unwrap_or_default());
        let update =
            v1::UpdateGroupRequest { stream: stream.clone(), group: group.clone(), ..Default::default() };
        let scope = i32::from(if self.scope.is_some() { GroupScope::Global } else { GroupScope::Region });
        let (mut calls, start_latest) = (Calls::default(), self.start == Some(StartPosition::Latest));
        let mut filter = (self.filter.as_ref() != current.and_then(|group| group.filter.as_ref()))
            .then(|| self.filter.clone().unwrap_or_default());
        match &self.queue {
            Some(queue) if current.is_none_or(|group| group.queue != self.queue) => {
                let settings = Some(to_message::<v1::QueueSettings>("queue.", queue)?);
                let filter = filter.take();
                calls.add(&v1::PutQueueRequest {
                    stream,
                    group,
                    settings,
                    start_cursor: None,
                    start_latest,
                    filter,
                });
            }
            None if current.is_none() => {
                let from = Some(group_start::From::Latest(v1::Latest {}));
                let start = start_latest.then_some(v1::GroupStart { from });
                let filter = filter.take().unwrap_or_default();
                calls.add(&v1::CreateGroupRequest { stream, group, start, scope, filter });
                is_global = self.scope.is_some();
            }
            _ => {}
        }
        if filter.is_some() {
            calls.add(&v1::UpdateGroupRequest { filter, ..update.clone() });
        }
        if self.scope.is_some() && !is_global {
            calls.add(&v1::UpdateGroupRequest { scope, ..update.clone() });
        }
        if self.majority_lease != current.is_some_and(|group| group.majority_lease) {
            calls
                .add(&v1::UpdateGroupRequest { majority_lease: Some(self.majority_lease), ..update.clone() });
        }
        if self.deletion_protection != current.is_some_and(|group| group.deletion_protection) {
            calls.add(&v1::UpdateGroupRequest {
                deletion_protection: Some(self.deletion_protection),
                ..update
            });
        }
        Ok(calls)
    }
}
