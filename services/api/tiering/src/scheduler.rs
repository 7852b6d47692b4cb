//! Runs the workers of this node's streams, a few at a time, and reports their metrics.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use meridian_compaction::KeyTableBudget;
use meridian_gateway::Gateway;
use meridian_reads::residency::stores_stream;
use meridian_segments::Seek;
use meridian_transport::metrics::{StreamLabel, StreamReasonLabel};
use meridian_types::StreamId;
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tokio::time::{MissedTickBehavior, interval};

use crate::context::{Progress, TierContext, TieringSettings};
use crate::plan::schedule::owner_of;
use crate::store::{eligible_owners, maintain_region, monitor_store};
use crate::worker::{StreamWorker, WorkerStatus};

const MAX_RUNNING_WORKERS: usize = 4;
const MAX_SERIES_PER_GAUGE: usize = 100;

/// Does this node's share of the region's tiering. The node must have a bucket. Never returns.
pub async fn run_tiering(gateway: Gateway, settings: TieringSettings, key_table: KeyTableBudget) {
    let (replaced_objects, compaction_permit) = (Default::default(), Semaphore::new(1));
    let context = Arc::new(TierContext { key_table, gateway, settings, replaced_objects, compaction_permit });
    tokio::join!(monitor_store(&context), maintain_region(&context), Scheduler::default().run(&context));
}

/// A stream for which this node has work.
struct Slot {
    /// `None` while the worker is queued or running.
    idle_worker: Option<Box<StreamWorker>>,
    status: WorkerStatus,
    is_owner: bool,
    failed_reads: Vec<Seek>,
}

#[derive(Default)]
struct Scheduler {
    slots: BTreeMap<StreamId, Slot>,
    queue: VecDeque<(StreamId, Box<StreamWorker>)>,
    running: JoinSet<(StreamId, Box<StreamWorker>, Progress)>,
}

impl Scheduler {
    async fn run(mut self, context: &Arc<TierContext>) {
        let mut rounds = interval(context.settings.round_interval);
        rounds.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                biased;
                _ = rounds.tick() => {
                    self.start_round(context);
                    self.report(context);
                }
                Some(result) = self.running.join_next() => match result {
                    Ok((stream, worker, progress)) => self.finish_step(stream, worker, progress),
                    Err(error) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
                    // The runtime is shutting down.
                    Err(_) => {}
                },
            }
            while self.running.len() < MAX_RUNNING_WORKERS
                && context.gateway.is_ready()
                && let Some((stream, mut worker)) = self.queue.pop_front()
            {
                let (slot, context) = (self.slot(stream), context.clone());
                let (is_owner, failed_reads) = (slot.is_owner, std::mem::take(&mut slot.failed_reads));
                self.running.spawn(async move {
                    let progress = worker.run(&context, stream, is_owner, failed_reads).await;
                    (stream, worker, progress)
                });
            }
        }
    }

    fn slot(&mut self, stream: StreamId) -> &mut Slot {
        self.slots.entry(stream).or_insert_with(|| Slot {
            idle_worker: Some(Box::default()),
            status: WorkerStatus::default(),
            is_owner: false,
            failed_reads: Vec::new(),
        })
    }

    fn finish_step(&mut self, stream: StreamId, worker: Box<StreamWorker>, progress: Progress) {
        self.slot(stream).status = worker.status();
        match progress {
            Progress::Done => self.slot(stream).idle_worker = Some(worker),
            Progress::Unfinished => self.queue.push_back((stream, worker)),
        }
    }

    fn start_round(&mut self, context: &TierContext) {
        let owned = owned_streams(context);
        for stream in &owned {
            self.slot(*stream);
        }
        for (stream, seek) in context.access().take_damaged_streams() {
            self.slot(stream).failed_reads.push(seek);
        }
        self.slots.retain(|stream, slot| {
            slot.is_owner = owned.contains(stream);
            let Some(worker) = slot.idle_worker.take() else { return true };
            let has_work = slot.is_owner
                || !slot.failed_reads.is_empty()
                || worker.has_unfinished_repair()
                || context.replaced_objects.lock().contains_key(stream);
            self.queue.extend(has_work.then_some((*stream, worker)));
            has_work
        });
    }

    fn report(&self, context: &TierContext) {
        let (metrics, now) = (context.gateway.metrics(), context.gateway.clock().now());
        let highest = |value: &dyn Fn(&WorkerStatus) -> Option<u64>| -> Vec<(StreamLabel, u64)> {
            let values = self.slots.iter().filter_map(|(stream, slot)| Some((value(&slot.status)?, *stream)));
            let values: BTreeSet<_> = values.filter(|(value, _)| *value > 0).collect();
            let highest = values.into_iter().rev().take(MAX_SERIES_PER_GAUGE);
            highest
                .map(|(value, stream)| (StreamLabel { stream: context.stream_name(stream) }, value))
                .collect()
        };
        metrics.tier_damaged_objects.replace_series(highest(&|status| Some(status.damaged_objects)));
        metrics
            .tier_upload_lag_seconds
            .replace_series(highest(&|status| Some(status.upload_due_since?.elapsed().as_secs())));
        metrics.tier_erasure_overdue_seconds.replace_series(highest(&|status| {
            (now.0.checked_sub(status.oldest_deletion?.0)? / 1000)
                .checked_sub(context.settings.erase_within.as_secs())
        }));
        metrics
            .tier_upload_backlog_bytes
            .set(self.slots.values().map(|slot| slot.status.backlog_bytes as i64).sum());
        let failing = self.slots.iter().flat_map(|(&stream, slot)| {
            let tasks = slot.status.failing_tasks.iter();
            tasks.map(move |&reason| (StreamReasonLabel { stream: context.stream_name(stream), reason }, 1))
        });
        metrics.tier_failing_streams.replace_series(failing.take(MAX_SERIES_PER_GAUGE).collect());
    }
}

/// Returns this node's share of the streams that are tiered, have a row in any region, or await a fill.
fn owned_streams(context: &TierContext) -> BTreeSet<StreamId> {
    let (catalog, region) = (context.catalog(), context.region());
    let (tiers, nodes) = (catalog.tiers(), eligible_owners(context));
    if tiers.store_id(region).is_none() || !context.gateway.is_ready() {
        return BTreeSet::new();
    }
    let tiered =
        catalog.compacted_or_tiered_streams().filter(|row| catalog.tiering_policy(row.id, region).is_some());
    let uploaded = catalog
        .regions()
        .flat_map(|other| tiers.in_region(other.id))
        .filter_map(|tier| catalog.stream(tier.stream))
        .filter(|row| stores_stream(&catalog, region, row));
    let streams =
        tiered.chain(uploaded).map(|row| row.id).chain(tiers.in_region(region).map(|row| row.stream));
    let mut streams: BTreeSet<_> =
        streams.chain(tiers.pending_fills(region).map(|(stream, _)| stream)).collect();
    streams.retain(|stream| owner_of(*stream, &nodes) == Some(context.gateway.local_node().node));
    streams
}
