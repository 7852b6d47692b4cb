//! Defines the controller's cached form of an application resource (such as a stream or a tenant), and the resource's
//! status.

use std::fmt;

use k8s_openapi::api::core::v1::ObjectReference;
use k8s_openapi::jiff::Timestamp;
use kube::api::{ApiResource, DynamicObject, GroupVersionKind, ObjectMeta};
use kube::{Api, Resource as _};
use meridian_resources::{Kind, ObjectId, Spec};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::failure::ReconcileFailure;
use crate::conditions::{self, Condition, READY_CONDITION};

/// The state of the resource, as last seen by the operator.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct ResourceStatus {
    /// The generation of the spec that the conditions describe.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub observed_generation: Option<i64>,
    /// `Ready` is true if the Meridian cluster matches the spec. Otherwise, its message gives the cause.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 8))]
    pub conditions: Vec<Condition>,
    /// The object in the Meridian cluster that this resource has created or adopted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub object: Option<ObjectId>,
    /// UUID of the Meridian cluster that has the object.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cluster_uuid: Option<String>,
    /// ID of the API key in the Secret of a service account.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub key_id: Option<String>,
    /// The consequences of the operator's last change to the object, such as erased events.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub consequences: Vec<String>,
}

/// Identifies a Kubernetes resource. Keys are ordered by namespace first.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ResourceKey {
    /// Empty for a tenant, which is cluster-scoped.
    pub namespace: String,
    pub kind: Kind,
    pub name: String,
}

impl ResourceKey {
    pub fn new(kind: Kind, metadata: &ObjectMeta) -> Self {
        let (namespace, name) = (metadata.namespace.clone(), metadata.name.clone());
        Self { namespace: namespace.unwrap_or_default(), kind, name: name.unwrap_or_default() }
    }

    pub fn api(&self, client: &kube::Client) -> Api<DynamicObject> {
        match self.namespace.as_str() {
            "" => Api::all_with(client.clone(), &api_resource(self.kind)),
            namespace => Api::namespaced_with(client.clone(), namespace, &api_resource(self.kind)),
        }
    }
}

impl fmt::Display for ResourceKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let separator = if self.namespace.is_empty() { "" } else { "/" };
        write!(f, "{} {}{separator}{}", self.kind.as_str(), self.namespace, self.name)
    }
}

pub fn api_resource(kind: Kind) -> ApiResource {
    let plural = format!("{}s", kind.as_str().to_ascii_lowercase());
    ApiResource::from_gvk_with_plural(
        &GroupVersionKind::gvk("meridian.dev", "v1alpha1", kind.as_str()),
        &plural,
    )
}

/// Identifies a MeridianRegion.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RegionKey {
    pub namespace: String,
    pub name: String,
}

impl fmt::Display for RegionKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "MeridianRegion {}/{}", self.namespace, self.name)
    }
}

/// An object in a Meridian cluster, and the region through which it is managed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TargetObject {
    pub region: RegionKey,
    pub cluster_uuid: String,
    pub id: ObjectId,
}

#[derive(Debug)]
pub struct CachedResource {
    pub key: ResourceKey,
    /// The resource without its spec and status.
    pub object: DynamicObject,
    /// The parsed spec, or the parse error. Resources are watched untyped, so that one invalid spec does not stop the
    /// watch.
    pub spec: Result<Spec, ReconcileFailure>,
    pub status: ResourceStatus,
}

impl CachedResource {
    pub fn parse(kind: Kind, mut object: DynamicObject) -> Self {
        let mut data = object.data.take();
        let mut take = |field: &str| data.get_mut(field).map(Value::take).unwrap_or_default();
        let spec = Spec::deserialize(kind, take("spec"))
            .map_err(|error| ReconcileFailure::permanent("InvalidSpec", format!("invalid spec: {error}")));
        let status = serde_json::from_value(take("status")).unwrap_or_default();
        Self { key: ResourceKey::new(kind, &object.metadata), object, spec, status }
    }

    pub fn metadata(&self) -> &ObjectMeta {
        &self.object.metadata
    }

    pub fn object_reference(&self) -> ObjectReference {
        self.object.object_ref(&api_resource(self.key.kind))
    }

    pub fn created_at(&self) -> Timestamp {
        self.metadata().creation_timestamp.as_ref().map(|time| time.0).unwrap_or_default()
    }

    pub fn deleted_at(&self) -> Option<Timestamp> {
        self.metadata().deletion_timestamp.as_ref().map(|time| time.0)
    }

    /// Returns the `Ready` condition if it describes the current spec.
    pub fn ready_condition(&self) -> Option<&Condition> {
        conditions::find(&self.status.conditions, READY_CONDITION)
            .filter(|condition| condition.observed_generation == self.metadata().generation)
    }

    pub fn is_ready(&self) -> bool {
        self.ready_condition().is_some_and(|condition| condition.status == "True")
    }

    /// Whether this resource has created or adopted `target`.
    pub fn manages(&self, target: &TargetObject) -> bool {
        self.status.object.as_ref() == Some(&target.id)
            && self.status.cluster_uuid.as_ref() == Some(&target.cluster_uuid)
    }
}
