//! Gives each node the zone of the Kubernetes node that its pod was scheduled on.
//!
//! The node's container reads its zone from its entry in the ConfigMap `NAME-zones`, so the kubelet does not start it
//! before that entry exists. An entry is written once the pod is scheduled, and is unchanged until the pod is gone.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{ConfigMap, Node, Pod};
use kube::{Api, ResourceExt as _};

use super::crd::MeridianRegion;
use super::objects;
use super::render::{ZONE_LABEL, ZONE_VARIABLE, owned_object_metadata, zones_config_map_name};

/// The zones of a region's pods.
#[derive(Debug, Default)]
pub struct PodZones {
    /// The zone of each pod's Kubernetes node, by node ID, where it is known.
    pub scheduled: BTreeMap<u32, String>,
    /// The ConfigMap's data. An empty value starts the node without a zone.
    entries: BTreeMap<String, String>,
}

impl PodZones {
    /// Looks up the zones, and updates the ConfigMap. Must run before a pod is created, so that the new pod cannot
    /// read the entry of its predecessor.
    pub async fn reconcile(
        client: &kube::Client,
        region: &MeridianRegion,
        pods: &BTreeMap<u32, Pod>,
    ) -> kube::Result<Self> {
        let mut scheduled = BTreeMap::new();
        for (id, pod) in pods {
            scheduled.extend(scheduled_zone(client, pod).await?.map(|zone| (*id, zone)));
        }
        let (api, name) =
            (objects::namespaced_api::<ConfigMap>(client, region), zones_config_map_name(region));
        let stored = Box::pin(api.get_opt(&name)).await?.and_then(|map| map.data).unwrap_or_default();
        let zones = Self::new(pods, scheduled, &stored);
        if zones.entries != stored {
            let config_map = ConfigMap {
                metadata: owned_object_metadata(region, &name, None),
                data: Some(zones.entries.clone()),
                ..ConfigMap::default()
            };
            objects::server_side_apply(&api, &config_map).await?;
        }
        Ok(zones)
    }

    fn new(
        pods: &BTreeMap<u32, Pod>,
        scheduled: BTreeMap<u32, String>,
        stored: &BTreeMap<String, String>,
    ) -> Self {
        let entry = |id: &u32| {
            let key = id.to_string();
            let zone = stored.get(&key).or(scheduled.get(id)).cloned().unwrap_or_default();
            (key, zone)
        };
        let entries = pods.iter().filter(|(_, pod)| needs_entry(pod)).map(|(id, _)| entry(id)).collect();
        Self { scheduled, entries }
    }

    /// Whether the node's zone is known, but the node was started without it.
    pub fn is_outdated(&self, id: u32) -> bool {
        self.scheduled.get(&id).is_some_and(|zone| self.entries.get(&id.to_string()) != Some(zone))
    }
}

/// Whether the pod is scheduled, and reads the ConfigMap. The pods of an earlier operator do not.
fn needs_entry(pod: &Pod) -> bool {
    pod.spec.as_ref().is_some_and(|spec| {
        let mut variables = spec.containers.iter().flat_map(|container| container.env.iter().flatten());
        spec.node_name.is_some() && variables.any(|variable| variable.name == ZONE_VARIABLE)
    })
}

async fn scheduled_zone(client: &kube::Client, pod: &Pod) -> kube::Result<Option<String>> {
    let Some(spec) = &pod.spec else { return Ok(None) };
    let Some(machine) = &spec.node_name else { return Ok(None) };
    if let Some(zone) = spec.node_selector.as_ref().and_then(|selector| selector.get(ZONE_LABEL)) {
        return Ok(Some(zone.clone()));
    }
    let machines: Api<Node> = Api::all(client.clone());
    match Box::pin(machines.get_metadata(machine)).await {
        Ok(node) => Ok(node.labels().get(ZONE_LABEL).filter(|zone| !zone.is_empty()).cloned()),
        // The permission is optional, and a pod can outlive its Kubernetes node.
        Err(kube::Error::Api(status)) if matches!(status.code, 403 | 404) => Ok(None),
        Err(error) => Err(error),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn pod(machine: Option<&str>, variable: &str) -> Pod {
        let container = json!({"name": "meridian", "env": [{"name": variable}]});
        let spec = json!({"nodeName": machine, "containers": [container]});
        serde_json::from_value(json!({"metadata": {}, "spec": spec})).unwrap()
    }

    /// Reconciles a region that has only node 1. Returns its entry, and whether it needs a restart.
    fn reconcile<'a>(
        zones: &'a mut PodZones,
        pod: Option<&Pod>,
        label: Option<&str>,
    ) -> (Option<&'a str>, bool) {
        let pods: BTreeMap<u32, Pod> = pod.into_iter().map(|pod| (1, pod.clone())).collect();
        let scheduled = label.into_iter().map(|zone| (1, zone.to_owned())).collect();
        *zones = PodZones::new(&pods, scheduled, &zones.entries);
        (zones.entries.get("1").map(String::as_str), zones.is_outdated(1))
    }

    #[test]
    fn an_entry_lasts_from_scheduling_until_the_pod_is_gone() {
        let (mut zones, scheduled) = (PodZones::default(), pod(Some("m"), ZONE_VARIABLE));
        assert_eq!(reconcile(&mut zones, Some(&pod(None, ZONE_VARIABLE)), None), (None, false));
        assert_eq!(reconcile(&mut zones, Some(&scheduled), Some("a")), (Some("a"), false));
        assert_eq!(reconcile(&mut zones, Some(&scheduled), None), (Some("a"), false));
        assert_eq!(reconcile(&mut zones, Some(&scheduled), Some("b")), (Some("a"), true));
        assert_eq!(reconcile(&mut zones, None, None), (None, false));
        assert_eq!(reconcile(&mut zones, Some(&scheduled), Some("b")), (Some("b"), false));
    }

    #[test]
    fn a_node_without_a_zone_needs_a_restart_only_once_the_zone_is_known() {
        for (variable, entry) in [(ZONE_VARIABLE, Some("")), ("OTHER", None)] {
            let (mut zones, scheduled) = (PodZones::default(), pod(Some("m"), variable));
            assert_eq!(reconcile(&mut zones, Some(&scheduled), None), (entry, false));
            assert_eq!(reconcile(&mut zones, Some(&scheduled), Some("a")), (entry, true));
        }
    }
}
