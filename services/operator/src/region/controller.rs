//! Watches regions, their pods and their claims, and decides when each region is reconciled.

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
use super::plan::{Action, Plan, Step};
use super::status::{self, Findings};
use super::step_error::StepError;
use super::support::SupportCache;
use super::{objects, reconcile};
use crate::context::Context;
use crate::election::Outage;
use crate::finalizer;

const KIND: &str = "MeridianRegion";
const RECONCILE_TIMEOUT: Duration = Duration::from_secs(60);
/// The pause between two steps. It only bounds the rate of a step that keeps repeating.
const STEP_INTERVAL: Duration = Duration::from_millis(20);
/// The cluster has no watch, so a waiting region is polled. The interval grows with the time since the last step.
const MIN_POLL_INTERVAL: Duration = Duration::from_millis(300);
const MAX_POLL_INTERVAL: Duration = Duration::from_secs(10);
const BLOCKED_INTERVAL: Duration = Duration::from_secs(2);
const IDLE_INTERVAL: Duration = Duration::from_secs(30);

struct Shared {
    context: Context,
    support_cache: SupportCache,
    /// When each waiting region last made progress, by the resource's UID.
    waiting_since: Mutex<BTreeMap<String, Instant>>,
}

/// Reconciles all `MeridianRegion` resources, after it has reported `outage` on each. Never returns.
pub async fn run(context: Context, outage: Option<Outage>) {
    if let Some(outage) = outage {
        Box::pin(report_outage(&context, &outage)).await;
    }
    let client = context.client.clone();
    let shared =
        Arc::new(Shared { context, support_cache: SupportCache::default(), waiting_since: Mutex::default() });
    let labelled = watcher::Config::default().labels(REGION_LABEL);
    let results = Controller::new(Api::<MeridianRegion>::all(client.clone()), watcher::Config::default())
        .watches(Api::<Pod>::all(client.clone()), labelled.clone(), region_of::<Pod>)
        .watches(Api::<PersistentVolumeClaim>::all(client), labelled, region_of::<PersistentVolumeClaim>)
        .run(|region, shared| Box::pin(reconcile_region(region, shared)), on_error, shared);
    Box::pin(results.for_each(|result| async move {
        if let Err(error) = result {
            tracing::debug!(kind = KIND, %error, "a watch or a reconciliation failed");
        }
    }))
    .await;
}

async fn report_outage(context: &Context, outage: &Outage) {
    let note = format!(
        "the Kubernetes API server was unavailable to the operator for {} s, so the region was not managed in that \
         time. Cause: {}",
        outage.duration.as_secs(),
        outage.cause
    );
    let (api, params) = (Api::<MeridianRegion>::all(context.client.clone()), ListParams::default());
    // An API server that has just started serves Leases before it serves custom resources.
    let regions = loop {
        match tokio::time::timeout(RECONCILE_TIMEOUT, Box::pin(api.list(&params))).await {
            Ok(Ok(regions)) => break regions.items,
            _ => tokio::time::sleep(BLOCKED_INTERVAL).await,
        }
    };
    for region in &regions {
        context.warning(region, "ApiServerUnavailable", &note).await;
    }
}

fn region_of<K: Resource>(object: K) -> Option<ObjectRef<MeridianRegion>> {
    Some(ObjectRef::new(object.labels().get(REGION_LABEL)?).within(&object.namespace()?))
}

fn on_error(region: Arc<MeridianRegion>, error: &StepError, _: Arc<Shared>) -> Requeue {
    if error.is_conflict() {
        return Requeue::requeue(STEP_INTERVAL);
    }
    let (namespace, name) = (region.namespace(), region.name_any());
    tracing::warn!(kind = KIND, namespace, name, %error, "cannot reconcile the region; retrying");
    Requeue::requeue(BLOCKED_INTERVAL)
}

async fn reconcile_region(cached: Arc<MeridianRegion>, shared: Arc<Shared>) -> Result<Requeue, StepError> {
    let started_at = Instant::now();
    let result = tokio::time::timeout(RECONCILE_TIMEOUT, Box::pin(advance(&cached, &shared))).await;
    let result = result.unwrap_or(Err(StepError::Timeout));
    let metrics = &shared.context.metrics;
    metrics.reconciled(KIND, result.is_ok(), started_at.elapsed());

    let uid = cached.uid().unwrap_or_default();
    let mut waiting_since = shared.waiting_since.lock();
    let min_interval = match result? {
        Action::Wait => MIN_POLL_INTERVAL,
        Action::Blocked => BLOCKED_INTERVAL,
        Action::Execute(Step::Finish) => {
            waiting_since.remove(&uid);
            metrics.remove_region(&cached.namespace().unwrap_or_default(), &cached.name_any());
            return Ok(Requeue::await_change());
        }
        action => {
            waiting_since.remove(&uid);
            return Ok(Requeue::requeue(if action == Action::Done { IDLE_INTERVAL } else { STEP_INTERVAL }));
        }
    };
    let waited = waiting_since.entry(uid).or_insert(started_at).elapsed();
    Ok(Requeue::requeue((waited / 20).clamp(min_interval, MAX_POLL_INTERVAL)))
}

async fn advance(cached: &MeridianRegion, shared: &Shared) -> Result<Action, StepError> {
    let context = &shared.context;
    let api = objects::api::<MeridianRegion>(&context.client, cached);
    // The cached copy may have an outdated spec, or be an earlier resource of the same name.
    let Some(mut region) = Box::pin(api.get_opt(&cached.name_any())).await?.map(Box::new) else {
        return Ok(Action::Execute(Step::Finish));
    };
    if region.metadata.deletion_timestamp.is_none() {
        *region = Box::pin(finalizer::add(&api, &*region)).await?;
    } else if !finalizer::is_present(&*region) {
        return Ok(Action::Execute(Step::Finish));
    }
    let mut findings = Findings::default();
    let plan =
        match Box::pin(reconcile::reconcile(context, &shared.support_cache, &region, &mut findings)).await {
            Ok(plan) => plan,
            Err(error) if error.is_conflict() => return Err(error),
            Err(error) => Plan::blocked(error.reason(), error.to_string()),
        };
    if plan.action == Action::Execute(Step::Finish) {
        context.event(&*region, plan.reason, &plan.message).await;
    } else {
        Box::pin(status::publish(context, &region, &plan, &findings)).await?;
    }
    Ok(plan.action)
}
