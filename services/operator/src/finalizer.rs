//! Adds and removes the operator's finalizer.
//!
//! Both changes are conditional on the object's resource version. They fail with a conflict if the object has changed, or was
//! deleted and recreated, since it was read.

use std::fmt::Debug;

use kube::api::{Patch, PatchParams};
use kube::{Api, Resource, ResourceExt as _};
use serde::de::DeserializeOwned;
use serde_json::json;

pub const FINALIZER: &str = "meridian.dev/cleanup";

pub fn is_present<K: Resource>(object: &K) -> bool {
    object.finalizers().iter().any(|name| name == FINALIZER)
}

/// Adds the finalizer if it is missing, and returns the updated object.
pub async fn add<K>(api: &Api<K>, object: &K) -> kube::Result<K>
where
    K: Resource + Clone + DeserializeOwned + Debug,
{
    if is_present(object) {
        return Ok(object.clone());
    }
    let mut finalizers = object.finalizers().to_vec();
    finalizers.push(FINALIZER.to_owned());
    replace_finalizers(api, object, finalizers).await
}

/// Removes the finalizer if it is present. An object that no longer exists is not an error.
pub async fn remove<K>(api: &Api<K>, object: &K) -> kube::Result<()>
where
    K: Resource + Clone + DeserializeOwned + Debug,
{
    if !is_present(object) {
        return Ok(());
    }
    let finalizers = object.finalizers().iter().filter(|name| *name != FINALIZER).cloned().collect();
    match replace_finalizers(api, object, finalizers).await {
        Err(kube::Error::Api(status)) if status.is_not_found() => Ok(()),
        result => result.map(drop),
    }
}

async fn replace_finalizers<K>(api: &Api<K>, object: &K, finalizers: Vec<String>) -> kube::Result<K>
where
    K: Resource + Clone + DeserializeOwned + Debug,
{
    let patch = json!({"metadata": {"resourceVersion": object.resource_version(), "finalizers": finalizers}});
    api.patch(&object.name_any(), &PatchParams::default(), &Patch::Merge(patch)).await
}
