//! Reconciles a region's scheduled backups: their CronJobs, their API key and their status.

mod key;
mod report;

use std::time::Duration;

use k8s_openapi::api::batch::v1::{CronJob, Job};
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::jiff::Timestamp;
use kube::ResourceExt as _;
use kube::api::{DeleteParams, ListParams, Patch, PatchParams};
use serde_json::json;

pub use self::report::BackupReport;
use self::report::{FAILURE_ANNOTATION, outdated_job_problem};
use super::cluster::ClusterClient;
use super::crd::{MeridianRegion, REGION_LABEL};
use super::objects;
use super::observation::RegionObservation;
use super::render::{self, BackupKind};
use super::step_error::StepError;

/// Limits how long a catalog without a majority delays the management of the nodes.
const KEY_UPDATE_TIMEOUT: Duration = Duration::from_secs(5);

/// Sets `report` as soon as it is known, so that a later error does not hide a failed backup. Makes no request for a
/// region without backups, so the permissions for Jobs are optional.
pub async fn reconcile_backups(
    client: &kube::Client,
    cluster: ClusterClient<'_>,
    observed: &RegionObservation,
    report: &mut Option<BackupReport>,
) -> Result<(), StepError> {
    let region = cluster.region;
    let previous = region.status.as_ref().and_then(|status| status.backup.as_ref());
    let spec = region.spec.backup.as_deref().filter(|_| observed.deletion.is_none());
    let mut is_full_backup_running = false;
    let (mut jobs, mut pods) = (Vec::new(), Vec::new());
    if spec.is_some() {
        let params = ListParams::default().labels(&render::backup_label_selector(region));
        jobs = Box::pin(objects::namespaced_api::<Job>(client, region).list(&params)).await?.items;
        pods = Box::pin(objects::namespaced_api::<Pod>(client, region).list(&params)).await?.items;
        let current =
            BackupReport::new(previous.cloned().unwrap_or_default(), &jobs, &pods, Timestamp::now());
        is_full_backup_running = current.is_full_backup_running;
        *report = Some(current);
    } else if previous.is_none() {
        return Ok(());
    }
    for kind in BackupKind::ALL {
        let wanted = match spec {
            Some(_) => render::backup_cron_job(region, kind, is_full_backup_running)?.map(Box::new),
            None => None,
        };
        Box::pin(update_cron_job(client, region, kind, wanted.as_deref())).await?;
        let Some(cron_job) = wanted else { continue };
        for job in &jobs {
            if let Some(cause) = outdated_job_problem(job, &cron_job, &pods, Timestamp::now()) {
                Box::pin(fail_job(client, region, job, &cause)).await?;
            }
        }
    }
    let (Some(_), Some(owner)) = (&observed.placement, cluster.owner_credentials) else { return Ok(()) };
    let admin = cluster.admin_client_for_changes(observed)?;
    let update = async {
        match spec {
            Some(spec) => {
                Box::pin(key::ensure_backup_key(client, region, spec, &admin, &owner.ca_bundle)).await
            }
            None => Box::pin(key::delete_backup_key(client, region, &admin)).await,
        }
    };
    tokio::time::timeout(KEY_UPDATE_TIMEOUT, update).await.map_err(|_| StepError::Timeout)??;
    if spec.is_none() {
        // The status is cleared last, because it is what makes the next reconciliation repeat the clean-up.
        *report = Some(BackupReport::default());
    }
    Ok(())
}

/// Makes the Job exceed its deadline. Deleting it would hide that a backup was missed.
async fn fail_job(
    client: &kube::Client,
    region: &MeridianRegion,
    job: &Job,
    cause: &str,
) -> kube::Result<()> {
    let patch = Patch::Merge(json!({
        "metadata": {"uid": job.uid(), "annotations": {FAILURE_ANNOTATION: cause}},
        "spec": {"activeDeadlineSeconds": 1},
    }));
    let (api, name) = (objects::namespaced_api::<Job>(client, region), job.name_any());
    Box::pin(api.patch(&name, &PatchParams::default(), &patch)).await.map(drop)
}

async fn update_cron_job(
    client: &kube::Client,
    region: &MeridianRegion,
    kind: BackupKind,
    wanted: Option<&CronJob>,
) -> Result<(), StepError> {
    let (api, name) = (objects::namespaced_api::<CronJob>(client, region), kind.cron_job_name(region));
    let existing = Box::pin(api.get_metadata_opt(&name)).await?;
    let is_ours =
        existing.map(|existing| existing.labels().get(REGION_LABEL) == region.metadata.name.as_ref());
    match (wanted, is_ours) {
        (Some(_), Some(false)) => {
            let message =
                format!("CronJob {name} exists and does not belong to this region; delete or rename it");
            return Err(StepError::blocked("NameConflict", message));
        }
        (Some(wanted), _) => objects::server_side_apply(&api, wanted)
            .await
            .map_err(|error| StepError::from_rejected_object(error, "correct spec.backup"))?,
        (None, Some(true)) => {
            Box::pin(api.delete_opt(&name, &DeleteParams::background())).await?;
        }
        (None, _) => {}
    }
    Ok(())
}
