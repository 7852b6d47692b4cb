//! Builds the CronJobs of a region's backups. The image has no shell, so an init container creates the backup, and the
//! main container prunes. Nothing is therefore pruned after a failed backup.

use k8s_openapi::api::batch::v1::CronJob;
use k8s_openapi::api::core::v1::Affinity;
use kube::ResourceExt as _;
use serde_json::{Value, json};

use super::error::RenderError;
use super::names::{
    BACKUP_DIR, BACKUP_KEY_DIR, BUCKET_CREDENTIALS_DIR, SAFE_TO_EVICT_ANNOTATION, in_cluster_endpoint,
    object_from_manifest, owned_object_metadata,
};
use super::revision_hash;
use super::template::{apply_pod_template, check_pod_template, override_fields};
use crate::region::crd::{BackupSpec, MeridianRegion, POD_REVISION_ANNOTATION, PodOptions, REGION_LABEL};

/// Differs from the nodes' name, so that neither the Services nor the disruption budget select a backup's pod.
const BACKUP_APP_NAME: &str = "meridian-backup";
/// The name of the init container, which is also its subcommand.
pub const BACKUP_CREATE_CONTAINER: &str = "create";
/// Karpenter ignores [`SAFE_TO_EVICT_ANNOTATION`].
const DO_NOT_DISRUPT_ANNOTATION: &str = "karpenter.sh/do-not-disrupt";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BackupKind {
    Incremental,
    Full,
}

impl BackupKind {
    pub const ALL: [Self; 2] = [Self::Incremental, Self::Full];
    pub const LABEL: &str = "meridian.dev/backup";

    pub fn label_value(self) -> &'static str {
        match self {
            Self::Incremental => "incremental",
            Self::Full => "full",
        }
    }

    pub fn cron_job_name(self, region: &MeridianRegion) -> String {
        let suffix = if self == Self::Full { "-full" } else { "" };
        format!("{}-backup{suffix}", region.name_any())
    }
}

pub fn backup_key_secret_name(region: &MeridianRegion) -> String {
    format!("{}-backup-key", region.name_any())
}

/// Selects the Jobs and pods of the region's backups.
pub fn backup_label_selector(region: &MeridianRegion) -> String {
    format!("{REGION_LABEL}={},app.kubernetes.io/name={BACKUP_APP_NAME}", region.name_any())
}

/// Returns `None` if the spec has no schedule for `kind`.
pub fn backup_cron_job(
    region: &MeridianRegion,
    kind: BackupKind,
    is_full_backup_running: bool,
) -> Result<Option<CronJob>, RenderError> {
    let Some(backup) = region.spec.backup.as_deref() else { return Ok(None) };
    let (schedule, must_wait) = match (kind, &backup.full_schedule) {
        // Of two overlapping backups, the slower one fails.
        (BackupKind::Incremental, _) => (&backup.schedule, is_full_backup_running),
        (BackupKind::Full, Some(schedule)) => (schedule, false),
        (BackupKind::Full, None) => return Ok(None),
    };
    let mut metadata = owned_object_metadata(region, &kind.cron_job_name(region), None);
    let labels = metadata.labels.get_or_insert_default();
    labels.insert("app.kubernetes.io/name".to_owned(), BACKUP_APP_NAME.to_owned());
    labels.insert(BackupKind::LABEL.to_owned(), kind.label_value().to_owned());

    let mut options = backup_pod_options(region, backup);
    check_pod_template(&options)?;
    options.labels.extend(labels.clone());
    options.annotations.insert(SAFE_TO_EVICT_ANNOTATION.to_owned(), "false".to_owned());
    options.annotations.insert(DO_NOT_DISRUPT_ANNOTATION.to_owned(), "true".to_owned());
    let mut pod = backup_pod_spec(region, backup, kind);
    apply_pod_template(&mut pod, &options);
    let job = json!({
        // `backup create` reports expired events only once, so a retry would hide the loss.
        "backoffLimit": 0,
        "activeDeadlineSeconds": backup.timeout_seconds,
        "template": {"metadata": {"labels": options.labels, "annotations": options.annotations}, "spec": pod},
    });
    let annotations = json!({POD_REVISION_ANNOTATION: revision_hash(job["template"].clone())});
    let spec = json!({
        "schedule": schedule,
        "timeZone": backup.time_zone,
        "suspend": backup.suspend || must_wait,
        "concurrencyPolicy": "Forbid",
        "jobTemplate": {"metadata": {"labels": metadata.labels, "annotations": annotations}, "spec": job},
    });
    Ok(Some(CronJob { metadata, spec: Some(object_from_manifest(spec)), status: None }))
}

fn backup_pod_options(region: &MeridianRegion, backup: &BackupSpec) -> PodOptions {
    // Rules that keep the nodes apart could leave no machine for a backup. Node affinity is kept, because it can select
    // the image's architecture, or the machines that may process the events.
    let node_affinity = region.spec.pod.affinity.as_ref().and_then(|affinity| affinity.node_affinity.clone());
    let affinity = node_affinity.map(|rules| Affinity { node_affinity: Some(rules), ..Affinity::default() });
    let inherited =
        PodOptions { affinity, topology_spread_constraints: Vec::new(), ..region.spec.pod.clone() };
    let mut options = json!(inherited);
    override_fields(&mut options, &json!(backup.pod));
    object_from_manifest(options)
}

fn backup_pod_spec(region: &MeridianRegion, backup: &BackupSpec, kind: BackupKind) -> Value {
    // Naming the keys makes a pod wait until the Secret has both.
    let items = ["api-key", "ca.crt"].map(|key| json!({"key": key, "path": key}));
    let key_source =
        json!({"secretName": backup_key_secret_name(region), "items": items, "defaultMode": 0o440});
    let mut volumes = vec![json!({"name": "backup-key", "secret": key_source})];
    let mut mounts = vec![json!({"name": "backup-key", "mountPath": BACKUP_KEY_DIR, "readOnly": true})];
    let mut variable_sources = Vec::new();
    if let Some(claim) = &backup.claim_name {
        volumes.push(json!({"name": "backup", "persistentVolumeClaim": {"claimName": claim}}));
        mounts.push(json!({"name": "backup", "mountPath": BACKUP_DIR}));
    }
    if let Some(secret) = &backup.credentials_secret_name {
        // A missing Secret then fails in `envFrom`, whose error appears in the pod's status.
        let source = json!({"secretName": secret, "optional": true, "defaultMode": 0o440});
        volumes.push(json!({"name": "bucket", "secret": source}));
        mounts.push(json!({"name": "bucket", "mountPath": BUCKET_CREDENTIALS_DIR, "readOnly": true}));
        variable_sources.push(json!({"secretRef": {"name": secret}}));
    }
    let variables: Vec<Value> = [("AWS_ENDPOINT_URL", &backup.endpoint), ("AWS_REGION", &backup.region)]
        .into_iter()
        .filter_map(|(name, value)| value.as_ref().map(|value| json!({"name": name, "value": value})))
        .collect();
    let location = backup.url.as_deref().unwrap_or(BACKUP_DIR);
    let container = |command: &str, options: Vec<String>| {
        let arguments: Vec<String> =
            ["backup", command, location].into_iter().map(str::to_owned).chain(options).collect();
        json!({
            "name": command,
            "image": region.spec.image,
            "args": arguments,
            "env": variables,
            "envFrom": variable_sources,
            "resources": backup.resources,
            "volumeMounts": mounts,
        })
    };
    let mut create_options = vec![
        format!("--endpoint={}", in_cluster_endpoint(region)),
        format!("--tls-ca={BACKUP_KEY_DIR}/ca.crt"),
        format!("--api-key-file={BACKUP_KEY_DIR}/api-key"),
    ];
    create_options.extend((kind == BackupKind::Full).then(|| "--full".to_owned()));
    let mut prune_options = vec!["--yes".to_owned(), format!("--keep-last={}", backup.keep_last)];
    prune_options.extend(backup.keep_within.iter().map(|time| format!("--keep-within={time}")));
    json!({
        "restartPolicy": "Never",
        "automountServiceAccountToken": false,
        "initContainers": [container(BACKUP_CREATE_CONTAINER, create_options)],
        "containers": [container("prune", prune_options)],
        "volumes": volumes,
    })
}
