//! The event loop of the controller for streams, tenants and other application resources. It watches them in
//! Kubernetes, and queues and runs their reconciliation jobs.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::StreamExt as _;
use futures::stream::{BoxStream, select_all};
use k8s_openapi::api::core::v1::Secret;
use kube::Api;
use kube::api::{ApiResource, DynamicObject};
use kube::runtime::WatchStreamExt as _;
use kube::runtime::watcher::{self, Event};
use meridian_resources::Kind;
use tokio::task::JoinSet;
use tokio::time::{MissedTickBehavior, interval, sleep_until};

use super::connection::RegionConnectionCache;
use super::drift::{self, ClientSettingsByRegion};
use super::inventory::{ReconcileJob, ResourceInventory};
use super::item::{CachedResource, RegionKey, ResourceKey, api_resource};
use super::queue::{NextReconcile, ReconcileQueue};
use super::reconcile::Reconciler;
use super::secret;
use crate::context::Context;
use crate::region::crd::MeridianRegion;

/// Maximum number of jobs that run at once. It is high because a job mostly waits for a Raft commit and an etcd commit,
/// and concurrent jobs share both.
const MAX_CONCURRENT_JOBS: usize = 64;
const GAUGE_UPDATE_INTERVAL: Duration = Duration::from_secs(5);

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum WatchSource {
    Resources(Kind),
    Regions,
    Secrets,
}

struct Controller {
    inventory: ResourceInventory,
    queue: ReconcileQueue,
    /// The objects received so far by each watch that is still listing.
    listings_in_progress: HashMap<WatchSource, Vec<DynamicObject>>,
    /// Watches that have not finished their first listing. No job starts until all have, because a job could wrongly
    /// conclude that a tenant or an older resource does not exist.
    sources_awaiting_first_listing: HashSet<WatchSource>,
}

/// Reconciles application resources until the future is dropped, which also aborts the running jobs.
pub async fn run(context: Context, resync_interval: Duration) {
    let sources: Vec<WatchSource> = Kind::ALL
        .into_iter()
        .map(WatchSource::Resources)
        .chain([WatchSource::Regions, WatchSource::Secrets])
        .collect();
    let mut events =
        select_all(sources.iter().map(|source| watch(&context.client, *source)).collect::<Vec<_>>());
    let mut controller = Controller {
        inventory: ResourceInventory::default(),
        queue: ReconcileQueue::default(),
        listings_in_progress: HashMap::new(),
        sources_awaiting_first_listing: sources.into_iter().collect(),
    };
    let reconciler =
        Arc::new(Reconciler { connections: RegionConnectionCache::new(context.client.clone()), context });
    let mut jobs: JoinSet<(ResourceKey, NextReconcile)> = JoinSet::new();
    let mut drift_check: JoinSet<(Vec<ResourceKey>, ClientSettingsByRegion)> = JoinSet::new();
    let mut known_settings = ClientSettingsByRegion::new();
    let (mut resync_timer, mut gauge_timer) = (interval(resync_interval), interval(GAUGE_UPDATE_INTERVAL));
    resync_timer.set_missed_tick_behavior(MissedTickBehavior::Delay);
    gauge_timer.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut are_gauges_stale = true;

    loop {
        let is_listed = controller.sources_awaiting_first_listing.is_empty();
        while is_listed && jobs.len() < MAX_CONCURRENT_JOBS {
            let job_of = |key: &ResourceKey| {
                let job = controller.inventory.job(key)?;
                let lock = job.lock_key();
                Some((job, lock))
            };
            let Some(job) = controller.queue.start_next_job(Instant::now(), job_of) else { break };
            let reconciler = reconciler.clone();
            jobs.spawn(async move { (job.resource.key.clone(), reconciler.run(&job).await) });
        }
        let timer = controller.queue.next_due_at().filter(|_| jobs.len() < MAX_CONCURRENT_JOBS);
        tokio::select! {
            Some((source, event)) = events.next() => {
                match event {
                    Ok(event) => controller.handle_watch_event(source, event),
                    Err(error) => tracing::warn!("cannot watch {}, retrying: {error}", source.api_resource().plural),
                }
                are_gauges_stale = true;
            }
            Some(result) = jobs.join_next() => {
                let (key, next) = result.expect("a job does not panic");
                controller.queue.finish_job(key, next, Instant::now());
            }
            () = sleep_until(timer.unwrap_or_else(Instant::now).into()), if timer.is_some() => {}
            _ = resync_timer.tick(), if is_listed && drift_check.is_empty() => {
                let (idle, mut known) = (controller.jobs_for_drift_check(), std::mem::take(&mut known_settings));
                let reconciler = reconciler.clone();
                drift_check.spawn(async move {
                    let stale = drift::find_drifted_resources(&reconciler.connections, idle, &mut known).await;
                    (stale, known)
                });
            }
            Some(result) = drift_check.join_next() => {
                let (stale, known) = result.expect("a drift check does not panic");
                known_settings = known;
                controller.enqueue(stale);
            }
            _ = gauge_timer.tick(), if is_listed && are_gauges_stale => {
                controller.update_gauges(&reconciler.context);
                are_gauges_stale = false;
            }
        }
    }
}

impl WatchSource {
    fn api_resource(self) -> ApiResource {
        match self {
            Self::Resources(kind) => api_resource(kind),
            Self::Regions => ApiResource::erase::<MeridianRegion>(&()),
            Self::Secrets => ApiResource::erase::<Secret>(&()),
        }
    }
}

fn watch(
    client: &kube::Client,
    source: WatchSource,
) -> BoxStream<'static, (WatchSource, watcher::Result<Event<DynamicObject>>)> {
    let api = Api::<DynamicObject>::all_with(client.clone(), &source.api_resource());
    let config = watcher::Config::default();
    let config =
        if source == WatchSource::Secrets { config.labels(secret::SERVICE_ACCOUNT_LABEL) } else { config };
    // Drop managed fields and annotations, which make up most of an object's size.
    let shrink = |object: &mut DynamicObject| {
        object.metadata.managed_fields = None;
        object.metadata.annotations = None;
    };
    watcher::watcher(api, config).default_backoff().modify(shrink).map(move |event| (source, event)).boxed()
}

impl Controller {
    fn handle_watch_event(&mut self, source: WatchSource, event: Event<DynamicObject>) {
        let changed = match (source, event) {
            (_, Event::Init) => {
                self.listings_in_progress.remove(&source);
                return;
            }
            (_, Event::InitApply(object)) => {
                self.listings_in_progress.entry(source).or_default().push(object);
                return;
            }
            (_, Event::InitDone) => return self.finish_listing(source),
            (WatchSource::Resources(kind), Event::Apply(object)) => {
                self.inventory.insert(CachedResource::parse(kind, object))
            }
            (WatchSource::Resources(kind), Event::Delete(object)) => {
                self.inventory.remove(&ResourceKey::new(kind, &object.metadata))
            }
            (WatchSource::Regions, Event::Apply(object)) => self
                .inventory
                .update_regions(|regions| regions.extend([region_key_and_cluster_uuid(&object)])),
            (WatchSource::Regions, Event::Delete(object)) => self.inventory.update_regions(|regions| {
                regions.remove(&region_key_and_cluster_uuid(&object).0);
            }),
            (WatchSource::Secrets, Event::Apply(object) | Event::Delete(object)) => {
                secret::owning_service_account(&object.metadata).into_iter().collect()
            }
        };
        self.enqueue(changed);
    }

    fn finish_listing(&mut self, source: WatchSource) {
        let objects = self.listings_in_progress.remove(&source).unwrap_or_default();
        let changed = match source {
            WatchSource::Resources(kind) => self.inventory.replace_all_of_kind(
                kind,
                objects.into_iter().map(|object| CachedResource::parse(kind, object)).collect(),
            ),
            WatchSource::Regions => self.inventory.update_regions(|regions| {
                *regions = objects.iter().map(region_key_and_cluster_uuid).collect()
            }),
            WatchSource::Secrets => self.inventory.keys(Kind::ServiceAccount).collect(),
        };
        self.enqueue(changed);
        if self.sources_awaiting_first_listing.remove(&source)
            && self.sources_awaiting_first_listing.is_empty()
        {
            // After becoming the operator's leader, skip jobs that are already done. Always run the jobs of service
            // accounts, to start their key rotation timers.
            let pending = self
                .inventory
                .jobs()
                .filter(|job| !job.is_already_done() || job.resource.key.kind == Kind::ServiceAccount);
            let pending = pending.map(|job| job.resource.key.clone()).collect();
            self.enqueue(pending);
        }
    }

    fn enqueue(&mut self, keys: Vec<ResourceKey>) {
        if self.sources_awaiting_first_listing.is_empty() {
            for key in keys {
                self.queue.push(key);
            }
        }
    }

    /// Returns the jobs to check for drift. Resources with a queued or running job are skipped, because they would look
    /// like drift. Service accounts are always checked, because a running job may be writing outdated settings to the
    /// Secret.
    fn jobs_for_drift_check(&self) -> Vec<ReconcileJob> {
        let is_checked = |key: &ResourceKey| key.kind == Kind::ServiceAccount || !self.queue.contains(key);
        self.inventory.jobs().filter(|job| is_checked(&job.resource.key)).collect()
    }

    fn update_gauges(&self, context: &Context) {
        let mut counts: BTreeMap<Kind, [usize; 2]> =
            Kind::ALL.into_iter().map(|kind| (kind, [0, 0])).collect();
        for item in self.inventory.resources() {
            counts.entry(item.key.kind).or_default()[usize::from(item.is_ready())] += 1;
        }
        for (kind, [not_ready, ready]) in counts {
            context.metrics.set_resource_counts(kind.as_str(), ready, not_ready);
        }
    }
}

/// Returns a region's key and its cluster's UUID.
fn region_key_and_cluster_uuid(region: &DynamicObject) -> (RegionKey, Option<String>) {
    let (namespace, name) = (region.metadata.namespace.clone(), region.metadata.name.clone());
    let key = RegionKey { namespace: namespace.unwrap_or_default(), name: name.unwrap_or_default() };
    (key, region.data["status"]["clusterUuid"].as_str().map(str::to_owned))
}
