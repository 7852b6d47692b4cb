//! Builds the Kubernetes pod of a node. The pod meets the `restricted` Pod Security Standard.

use kube::ResourceExt as _;
use serde_json::{Value, json};

use super::names::{
    ADMIN_PORT, BUCKET_CREDENTIALS_FILE, CLIENT_PORT, DATA_DIR, EXTERNAL_CLIENT_PORT, EXTERNAL_KAFKA_PORT,
    KAFKA_PORT, MASTER_KEYS_FILE, PEER_PORT, REGISTRY_PORT, TIERING_DIR, TLS_DIR, node_name,
    nodes_service_name, owner_secret_name, selector_labels, tls_secret_name, zones_config_map_name,
};
use crate::region::crd::{DISK_FORMAT_CONTAINER, MeridianRegion};

pub const NODE_CONTAINER: &str = "meridian";
/// The user and group of the image.
const POD_USER_ID: u32 = 7401;
const CONFIG_DIR: &str = "/etc/meridian";
const OWNER_KEY_DIR: &str = "/etc/meridian-owner";
pub const ZONE_LABEL: &str = "topology.kubernetes.io/zone";
/// Sets `node.zone`. Releases before 0.4 ignore the variable, but would refuse the setting in `node.toml`.
pub const ZONE_VARIABLE: &str = "MERIDIAN_NODE_ZONE";
/// Time for a node to hand over its leaderships and answer the requests in progress.
const TERMINATION_GRACE_SECONDS: u32 = 60;
/// Time for a node to recover its volume before the liveness probe starts.
const STARTUP_TIMEOUT_SECONDS: u32 = 3600;
const SERVICE_ACCOUNT_DIR: &str = "/var/run/secrets/kubernetes.io/serviceaccount/";

/// Returns the pod's `spec`. Only a founder's init container can read the owner key.
pub fn pod_spec(region: &MeridianRegion, id: u32, zone: Option<&str>, is_founder: bool) -> Value {
    let options = &region.spec.pod;
    let mut node_selector = options.node_selector.clone();
    node_selector.extend(zone.map(|zone| (ZONE_LABEL.to_owned(), zone.to_owned())));
    let region_pods = json!({"matchLabels": selector_labels(region, None)});
    let one_per_machine = json!({"podAntiAffinity": {"preferredDuringSchedulingIgnoredDuringExecution": [{
        "weight": 100,
        "podAffinityTerm": {"topologyKey": "kubernetes.io/hostname", "labelSelector": region_pods},
    }]}});
    let zone_spread = json!({
        "maxSkew": 1,
        "topologyKey": ZONE_LABEL,
        "whenUnsatisfiable": "ScheduleAnyway",
        "labelSelector": region_pods,
    });
    let security_context = json!({
        "runAsNonRoot": true,
        "runAsUser": POD_USER_ID,
        "runAsGroup": POD_USER_ID,
        "fsGroup": POD_USER_ID,
        "fsGroupChangePolicy": "OnRootMismatch",
        "seccompProfile": {"type": "RuntimeDefault"},
    });
    let affinity = options.affinity.as_ref().map_or(one_per_machine, |affinity| json!(affinity));
    json!({
        "hostname": node_name(region, id),
        "subdomain": nodes_service_name(region),
        // A node needs the service account token only to fetch the keys with which Kubernetes signs tokens.
        "automountServiceAccountToken": region.spec.config.as_ref().is_some_and(|config| config.contains(SERVICE_ACCOUNT_DIR)),
        // Service links would define environment variables that start with MERIDIAN_.
        "enableServiceLinks": false,
        "terminationGracePeriodSeconds": TERMINATION_GRACE_SECONDS,
        "securityContext": security_context,
        "nodeSelector": node_selector,
        "affinity": affinity,
        "topologySpreadConstraints": [zone_spread],
        "tolerations": options.tolerations,
        "priorityClassName": options.priority_class_name,
        "imagePullSecrets": options.image_pull_secrets,
        "initContainers": [disk_format_container(region, is_founder)],
        "containers": [node_container(region)],
        "volumes": pod_volumes(region, id, is_founder),
    })
}

/// Returns the environment variable from which the node reads its zone.
pub fn zone_variable(region: &MeridianRegion, id: u32) -> Value {
    let entry = json!({"name": zones_config_map_name(region), "key": id.to_string()});
    json!({"name": ZONE_VARIABLE, "valueFrom": {"configMapKeyRef": entry}})
}

fn pod_volumes(region: &MeridianRegion, id: u32, is_founder: bool) -> Vec<Value> {
    let name = node_name(region, id);
    let mut volumes = vec![
        json!({"name": "data", "persistentVolumeClaim": {"claimName": name}}),
        json!({"name": "config", "configMap": {"name": name}}),
        json!({"name": "tls", "secret": {"secretName": tls_secret_name(region, id), "defaultMode": 0o440}}),
    ];
    if is_founder {
        volumes.push(json!({"name": "owner", "secret": {
            "secretName": owner_secret_name(&region.name_any()),
            "items": [{"key": "api-key", "path": "api-key"}],
            "defaultMode": 0o440,
        }}));
    }
    if let Some(tiering) = &region.spec.tiering {
        let source = |name: &str, key: &str, is_optional: bool| {
            let items = json!([{"key": key, "path": key}]);
            json!({"secret": {"name": name, "items": items, "optional": is_optional}})
        };
        let mut sources = vec![source(&tiering.key_secret_name, MASTER_KEYS_FILE, false)];
        if let Some(name) = &tiering.credentials_secret_name {
            // A node starts without credentials, and reports that they are missing.
            sources.extend([BUCKET_CREDENTIALS_FILE, "ca.crt"].map(|key| source(name, key, true)));
        }
        volumes.push(json!({"name": "tiering", "projected": {"sources": sources, "defaultMode": 0o440}}));
    }
    volumes
}

fn disk_format_container(region: &MeridianRegion, is_founder: bool) -> Value {
    let key_file = format!("{OWNER_KEY_DIR}/api-key");
    let mut arguments = vec!["format", "--if-empty", "--report", "/dev/termination-log"];
    let mut mounts = Vec::new();
    if is_founder {
        arguments.extend(["--owner-key-file", key_file.as_str()]);
        mounts.push(json!({"name": "owner", "mountPath": OWNER_KEY_DIR, "readOnly": true}));
    }
    container_manifest(region, DISK_FORMAT_CONTAINER, &arguments, mounts)
}

fn node_container(region: &MeridianRegion) -> Value {
    let listeners = &region.spec.listeners;
    let is_external = listeners.external.is_some();
    let ports = [
        ("grpc", CLIENT_PORT, true),
        ("peer", PEER_PORT, true),
        ("admin", ADMIN_PORT, true),
        ("kafka", KAFKA_PORT, listeners.kafka),
        ("registry", REGISTRY_PORT, listeners.schema_registry),
        ("grpc-external", EXTERNAL_CLIENT_PORT, is_external),
        ("kafka-external", EXTERNAL_KAFKA_PORT, is_external && listeners.kafka),
    ];
    let ports = ports.into_iter().filter(|(_, _, is_enabled)| *is_enabled);
    let mounts = region
        .spec
        .tiering
        .iter()
        .map(|_| json!({"name": "tiering", "mountPath": TIERING_DIR, "readOnly": true}));
    let mut node = container_manifest(region, NODE_CONTAINER, &["serve"], mounts.collect());
    node["ports"] = ports.map(|(name, port, _)| json!({"name": name, "containerPort": port})).collect();
    // `/healthz` succeeds while a node waits for admission or for a majority, so neither causes a restart.
    node["startupProbe"] = http_probe("/healthz", 1, STARTUP_TIMEOUT_SECONDS);
    node["livenessProbe"] = http_probe("/healthz", 10, 12);
    node["readinessProbe"] = http_probe("/readyz", 1, 3);
    node
}

fn http_probe(path: &str, period_seconds: u32, failure_threshold: u32) -> Value {
    json!({
        "httpGet": {"scheme": "HTTPS", "port": "admin", "path": path},
        "periodSeconds": period_seconds,
        "timeoutSeconds": 5,
        "failureThreshold": failure_threshold,
    })
}

fn container_manifest(
    region: &MeridianRegion,
    name: &str,
    arguments: &[&str],
    mut mounts: Vec<Value>,
) -> Value {
    let config_file = format!("{CONFIG_DIR}/node.toml");
    let mut arguments = arguments.to_vec();
    arguments.extend(["--config", config_file.as_str()]);
    mounts.extend([
        json!({"name": "data", "mountPath": DATA_DIR}),
        json!({"name": "config", "mountPath": CONFIG_DIR, "readOnly": true}),
        json!({"name": "tls", "mountPath": TLS_DIR, "readOnly": true}),
    ]);
    json!({
        "name": name,
        "image": region.spec.image,
        "imagePullPolicy": region.spec.pod.image_pull_policy,
        "args": arguments,
        "resources": region.spec.resources,
        "volumeMounts": mounts,
        "terminationMessagePolicy": "FallbackToLogsOnError",
        "securityContext": {
            "allowPrivilegeEscalation": false,
            "readOnlyRootFilesystem": true,
            "capabilities": {"drop": ["ALL"]},
        },
    })
}
