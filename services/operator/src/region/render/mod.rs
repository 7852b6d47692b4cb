//! Pure functions from a `MeridianRegion` to the Kubernetes objects of its nodes.

mod error;
mod names;
mod node_toml;
mod pod;
mod seed;
mod services;
#[cfg(test)]
mod tests;

use k8s_openapi::api::core::v1::{ConfigMap, PersistentVolumeClaim, Pod};
use serde_json::json;

pub use self::error::RenderError;
use self::names::object;
pub use self::names::{
    KAFKA_PORT, client_url, endpoint, join_endpoint, join_secret_name, node_name, owned_metadata,
    owner_secret_name, peer_url, query_url, retained_metadata, server_hosts, tls_secret_name,
};
pub use self::seed::{ClusterSeed, SeedNode};
pub use self::services::{disruption_budget, services};
use crate::region::crd::{MeridianRegion, NodeRecord, REVISION_ANNOTATION};

/// Renders the objects that exist once for each node.
#[derive(Clone, Copy)]
pub struct Renderer<'a> {
    pub region: &'a MeridianRegion,
    pub seed: &'a ClusterSeed,
    /// UUIDs of the disks that may bootstrap the cluster.
    pub founding_disks: &'a [String],
}

impl Renderer<'_> {
    pub fn node_toml(&self, id: u32) -> Result<String, RenderError> {
        let mut table = node_toml::settings(self.region, id)?;
        node_toml::add_membership(&mut table, self.region, id, self.seed, self.founding_disks);
        Ok(table.to_string())
    }

    pub fn config_map(&self, id: u32) -> Result<ConfigMap, RenderError> {
        Ok(ConfigMap {
            metadata: owned_metadata(self.region, &node_name(self.region, id), Some(id)),
            data: Some([("node.toml".to_owned(), self.node_toml(id)?)].into()),
            ..ConfigMap::default()
        })
    }

    /// Hashes the settings and the pod fields that take effect only in a new pod. The region's membership, zones,
    /// disks and certificates are not part of the hash.
    pub fn revision(&self, id: u32) -> Result<String, RenderError> {
        let options = &self.region.spec.pod;
        let mut inputs = json!([
            node_toml::settings(self.region, id)?,
            peer_url(self.region, id),
            pod::spec(self.region, id, None, false),
            options.labels,
            options.annotations,
        ]);
        inputs.sort_all_objects();
        Ok(blake3::hash(inputs.to_string().as_bytes()).to_hex()[..16].to_owned())
    }

    pub fn pod(&self, node: &NodeRecord) -> Result<Pod, RenderError> {
        let options = &self.region.spec.pod;
        let mut metadata = owned_metadata(self.region, &node_name(self.region, node.id), Some(node.id));
        // The operator's labels come last, so that they replace the user's: selectors depend on them.
        let labels = options.labels.clone().into_iter().chain(metadata.labels.take().unwrap_or_default());
        metadata.labels = Some(labels.collect());
        let annotations = metadata.annotations.insert(options.annotations.clone());
        annotations.insert(REVISION_ANNOTATION.to_owned(), self.revision(node.id)?);
        annotations
            .insert("kubectl.kubernetes.io/default-container".to_owned(), pod::NODE_CONTAINER.to_owned());
        let spec = pod::spec(self.region, node.id, node.zone.as_deref(), self.seed.is_founder(node.id));
        Ok(Pod { metadata, spec: Some(object(spec)), status: None })
    }

    pub fn claim(&self, node: &NodeRecord) -> PersistentVolumeClaim {
        let storage = &self.region.spec.storage;
        PersistentVolumeClaim {
            metadata: retained_metadata(self.region, &node_name(self.region, node.id), Some(node.id)),
            spec: Some(object(json!({
                "accessModes": ["ReadWriteOnce"],
                "storageClassName": storage.storage_class_name,
                "resources": {"requests": {"storage": storage.size}},
            }))),
            status: None,
        }
    }
}
