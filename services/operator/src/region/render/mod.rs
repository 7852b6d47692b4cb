//! Pure functions from a `MeridianRegion` to the Kubernetes objects of its nodes.

mod backup;
mod error;
mod names;
mod node_toml;
mod pod;
mod seed;
mod services;
mod template;
#[cfg(test)]
mod tests;

use k8s_openapi::api::core::v1::{ConfigMap, PersistentVolumeClaim, Pod};
use serde_json::json;

pub use self::backup::{
    BACKUP_CREATE_CONTAINER, BackupKind, backup_cron_job, backup_key_secret_name, backup_label_selector,
};
pub use self::error::RenderError;
use self::names::object_from_manifest;
pub use self::names::{
    CLIENT_PORT, EXTERNAL_CLIENT_PORT, KAFKA_PORT, PEER_PORT, SAFE_TO_EVICT_ANNOTATION, ZONE_VARIABLE,
    client_url, external_peer_host, in_cluster_endpoint, internal_peer_url, join_endpoint, join_secret_name,
    node_name, operator_query_url, owned_object_metadata, owner_secret_name, peer_url,
    retained_object_metadata, server_certificate_hosts, tls_secret_name, zones_config_map_name,
};
pub use self::pod::{ZONE_LABEL, safe_to_evict_value};
pub use self::seed::{ClusterSeedConfig, SeedNode};
pub use self::services::{disruption_budget, region_services};
use crate::region::crd::{MeridianRegion, NodeRecord, POD_REVISION_ANNOTATION};

fn revision_hash(mut inputs: serde_json::Value) -> String {
    inputs.sort_all_objects();
    blake3::hash(inputs.to_string().as_bytes()).to_hex()[..16].to_owned()
}

/// Renders the objects that exist once for each node.
#[derive(Clone, Copy)]
pub struct NodeManifestRenderer<'a> {
    pub region: &'a MeridianRegion,
    pub cluster_seed: &'a ClusterSeedConfig,
    /// UUIDs of the disks that may bootstrap the cluster.
    pub founding_disks: &'a [String],
}

impl NodeManifestRenderer<'_> {
    pub fn node_toml(&self, id: u32) -> Result<String, RenderError> {
        let mut table = node_toml::node_settings(self.region, id)?;
        node_toml::add_membership_settings(
            &mut table,
            self.region,
            id,
            self.cluster_seed,
            self.founding_disks,
        );
        Ok(table.to_string())
    }

    pub fn config_map(&self, id: u32) -> Result<ConfigMap, RenderError> {
        Ok(ConfigMap {
            metadata: owned_object_metadata(self.region, &node_name(self.region, id), Some(id)),
            data: Some([("node.toml".to_owned(), self.node_toml(id)?)].into()),
            ..ConfigMap::default()
        })
    }

    /// Hashes the settings and the pod fields that take effect only in a new pod. The region's membership, zones,
    /// disks and certificates are not part of the hash.
    pub fn pod_revision(&self, id: u32) -> Result<String, RenderError> {
        let options = &self.region.spec.pod;
        template::check_pod_template(options)?;
        Ok(revision_hash(json!([
            node_toml::node_settings(self.region, id)?,
            peer_url(self.region, id),
            pod::pod_spec(self.region, id, None, false),
            options.labels,
            options.annotations,
        ])))
    }

    pub fn pod(&self, node: &NodeRecord) -> Result<Pod, RenderError> {
        let options = &self.region.spec.pod;
        let mut metadata =
            owned_object_metadata(self.region, &node_name(self.region, node.id), Some(node.id));
        // The operator's labels come last, so that they replace the user's: selectors depend on them.
        let labels = options.labels.clone().into_iter().chain(metadata.labels.take().unwrap_or_default());
        metadata.labels = Some(labels.collect());
        let annotations = metadata.annotations.insert(options.annotations.clone());
        annotations.insert(POD_REVISION_ANNOTATION.to_owned(), self.pod_revision(node.id)?);
        annotations
            .insert("kubectl.kubernetes.io/default-container".to_owned(), pod::NODE_CONTAINER.to_owned());
        if let Some(value) = safe_to_evict_value(self.region) {
            annotations.insert(SAFE_TO_EVICT_ANNOTATION.to_owned(), value.to_owned());
        }
        let mut spec =
            pod::pod_spec(self.region, node.id, node.zone.as_deref(), self.cluster_seed.is_founder(node.id));
        // These variables are not part of the revision, so that upgrading the operator does not outdate every pod.
        template::append_items(&mut spec["containers"][0], "env", &pod::node_variables(self.region, node.id));
        Ok(Pod { metadata, spec: Some(object_from_manifest(spec)), status: None })
    }

    pub fn volume_claim(&self, node: &NodeRecord) -> PersistentVolumeClaim {
        let storage = &self.region.spec.storage;
        PersistentVolumeClaim {
            metadata: retained_object_metadata(self.region, &node_name(self.region, node.id), Some(node.id)),
            spec: Some(object_from_manifest(json!({
                "accessModes": ["ReadWriteOnce"],
                "storageClassName": storage.storage_class_name,
                "resources": {"requests": {"storage": storage.size}},
            }))),
            status: None,
        }
    }
}
