//! Watches regions, their pods and their volume claims, and decides when each region is reconciled.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::StreamExt as _;
use k8s_openapi::api::core::v1::{PersistentVolumeClaim, Pod};
use kube::api::ListParams;
use kube::runtime::controller::{Action as Requeue, Controller};
use kube::runtime::reflector::ObjectRef;
use kube::runtime::watcher;
use kube::{Api, Resource, ResourceExt as _};
use parking_lot::Mutex;

use super::crd::{MeridianRegion, REGION_LABEL};
use super::plan::{PlannedAction, ReconcileStep, RegionPlan};
use super::status::{self, ReconcileFindings};
use super::step_error::StepError;
use super::support::SupportingObjectCache;
use super::{objects, reconcile};
use crate::context::Context;
use crate::election::ApiServerOutage;
use crate::finalizer;

const REGION_KIND: &str = "MeridianRegion";
const RECONCILE_TIMEOUT: Duration = Duration::from_secs(60);
/// The pause between two reconciliation steps. Its only purpose is to limit the rate of a step that keeps repeating.
const PAUSE_BETWEEN_STEPS: Duration = Duration::from_millis(20);
/// Shortest interval for polling a waiting region, as the Meridian cluster has no watch API. The interval grows with
/// the time since the last step.
const MIN_POLL_INTERVAL: Duration = Duration::from_millis(300);
const MAX_POLL_INTERVAL: Duration = Duration::from_secs(10);
const BLOCKED_REQUEUE_INTERVAL: Duration = Duration::from_secs(2);
const IDLE_REQUEUE_INTERVAL: Duration = Duration::from_secs(30);

struct RegionControllerState {
    context: Context,
    supporting_object_cache: SupportingObjectCache,
    /// When each waiting region last made progress, by the resource's UID.
    waiting_since_by_uid: Mutex<BTreeMap<String, Instant>>,
}

/// Reconciles all `MeridianRegion` resources, and never returns. First reports the API server's `outage`, if any, on
/// each resource.
pub async fn run(context: Context, outage: Option<ApiServerOutage>) {
    if let Some(outage) = outage {
        Box::pin(report_api_server_outage(&context, &outage)).await;
    }
    let client = context.client.clone();
    let shared = Arc::new(RegionControllerState {
        context,
        supporting_object_cache: SupportingObjectCache::default(),
        waiting_since_by_uid: Mutex::default(),
    });
    let labelled = watcher::Config::default().labels(REGION_LABEL);
    let results = Controller::new(Api::<MeridianRegion>::all(client.clone()), watcher::Config::default())
        .watches(Api::<Pod>::all(client.clone()), labelled.clone(), owning_region_ref::<Pod>)
        .watches(
            Api::<PersistentVolumeClaim>::all(client),
            labelled,
            owning_region_ref::<PersistentVolumeClaim>,
        )
        .run(|region, shared| Box::pin(reconcile_region(region, shared)), requeue_after_error, shared);
    Box::pin(results.for_each(|result| async move {
        if let Err(error) = result {
            tracing::debug!(kind = REGION_KIND, %error, "a watch or a reconciliation failed");
        }
    }))
    .await;
}

async fn report_api_server_outage(context: &Context, outage: &ApiServerOutage) {
    let note = format!(
        "the Kubernetes API server was unavailable to the operator for {} s, so the region was not managed in that \
         time. Cause: {}",
        outage.duration.as_secs(),
        outage.cause
    );
    let (api, params) = (Api::<MeridianRegion>::all(context.client.clone()), ListParams::default());
    // Retry, because an API server that has just started serves Leases before it serves custom resources.
    let regions = loop {
        match tokio::time::timeout(RECONCILE_TIMEOUT, Box::pin(api.list(&params))).await {
            Ok(Ok(regions)) => break regions.items,
            _ => tokio::time::sleep(BLOCKED_REQUEUE_INTERVAL).await,
        }
    };
    for region in &regions {
        context.publish_warning_event(region, "ApiServerUnavailable", &note).await;
    }
}

fn owning_region_ref<K: Resource>(object: K) -> Option<ObjectRef<MeridianRegion>> {
    Some(ObjectRef::new(object.labels().get(REGION_LABEL)?).within(&object.namespace()?))
}

fn requeue_after_error(
    region: Arc<MeridianRegion>,
    error: &StepError,
    _: Arc<RegionControllerState>,
) -> Requeue {
    if error.is_conflict() {
        return Requeue::requeue(PAUSE_BETWEEN_STEPS);
    }
    let (namespace, name) = (region.namespace(), region.name_any());
    tracing::warn!(kind = REGION_KIND, namespace, name, %error, "cannot reconcile the region; retrying");
    Requeue::requeue(BLOCKED_REQUEUE_INTERVAL)
}

async fn reconcile_region(
    cached: Arc<MeridianRegion>,
    shared: Arc<RegionControllerState>,
) -> Result<Requeue, StepError> {
    let started_at = Instant::now();
    let result =
        tokio::time::timeout(RECONCILE_TIMEOUT, Box::pin(run_reconcile_step(&cached, &shared))).await;
    let result = result.unwrap_or(Err(StepError::Timeout));
    let metrics = &shared.context.metrics;
    metrics.record_reconciliation(REGION_KIND, result.is_ok(), started_at.elapsed());

    let uid = cached.uid().unwrap_or_default();
    let mut waiting_since = shared.waiting_since_by_uid.lock();
    let min_interval = match result? {
        PlannedAction::Wait => MIN_POLL_INTERVAL,
        PlannedAction::Blocked => BLOCKED_REQUEUE_INTERVAL,
        PlannedAction::Execute(ReconcileStep::FinishDeletion) => {
            waiting_since.remove(&uid);
            metrics.remove_region(&cached.namespace().unwrap_or_default(), &cached.name_any());
            return Ok(Requeue::await_change());
        }
        action => {
            waiting_since.remove(&uid);
            return Ok(Requeue::requeue(if action == PlannedAction::Done {
                IDLE_REQUEUE_INTERVAL
            } else {
                PAUSE_BETWEEN_STEPS
            }));
        }
    };
    let waited = waiting_since.entry(uid).or_insert(started_at).elapsed();
    Ok(Requeue::requeue((waited / 20).clamp(min_interval, MAX_POLL_INTERVAL)))
}

async fn run_reconcile_step(
    cached: &MeridianRegion,
    shared: &RegionControllerState,
) -> Result<PlannedAction, StepError> {
    let context = &shared.context;
    let api = objects::namespaced_api::<MeridianRegion>(&context.client, cached);
    // Read the resource again. The cached copy may have an outdated spec, or be an earlier resource of the same name.
    let Some(mut region) = Box::pin(api.get_opt(&cached.name_any())).await?.map(Box::new) else {
        return Ok(PlannedAction::Execute(ReconcileStep::FinishDeletion));
    };
    if region.metadata.deletion_timestamp.is_none() {
        *region = Box::pin(finalizer::add(&api, &*region)).await?;
    } else if !finalizer::is_present(&*region) {
        return Ok(PlannedAction::Execute(ReconcileStep::FinishDeletion));
    }
    let mut findings = ReconcileFindings::default();
    let plan = match Box::pin(reconcile::reconcile(
        context,
        &shared.supporting_object_cache,
        &region,
        &mut findings,
    ))
    .await
    {
        Ok(plan) => plan,
        Err(error) if error.is_conflict() => return Err(error),
        Err(error) => RegionPlan::blocked(error.reason(), error.to_string()),
    };
    if plan.action == PlannedAction::Execute(ReconcileStep::FinishDeletion) {
        context.publish_normal_event(&*region, plan.reason, &plan.message).await;
    } else {
        Box::pin(status::publish_status(context, &region, &plan, &findings)).await?;
    }
    Ok(plan.action)
}
