//! Runs the tasks of one stream in turn. A task that fails is retried later, and does not hold up the others.
//!
//! A worker's state only saves requests: a new owner derives all work from the catalog and the bucket.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::BoxFuture;
use meridian_segments::{ObjectName, Seek, SegmentError};
use meridian_types::{StreamId, Timestamp};
use meridian_wire::v1;
use tokio::time::Instant;

use crate::compaction::compact_tier;
use crate::context::{Progress, TierContext};
use crate::error::TierError;
use crate::expiry::Expiry;
use crate::healing::{Healer, record_fill};
use crate::repair::{Repairer, Suspicion};
use crate::rewrite::Rewriter;
use crate::sweep::{delete_replaced_objects, erase_stream, sweep_interval, sweep_stream};
use crate::upload::Uploader;

/// A task is retried after as many rounds as it has failed before, up to this limit. Uploads are retried in every round.
const MAX_RETRY_ROUNDS: u32 = 12;
/// How long a stream waits for the compaction of another, before it tries again in the next round.
const COMPACTION_PERMIT_TIMEOUT: Duration = Duration::from_secs(1);

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Task {
    Upload,
    Expiry,
    Sweep,
    Repair,
    Healing,
    Compaction,
    Rewrite,
    Erasure,
}

impl Task {
    const OF_OWNER: [Self; 7] = [
        Self::Upload,
        Self::Expiry,
        Self::Sweep,
        Self::Repair,
        Self::Healing,
        Self::Compaction,
        Self::Rewrite,
    ];

    fn label(self) -> &'static str {
        match self {
            Self::Upload => "upload",
            Self::Expiry => "expiry",
            Self::Sweep => "sweep",
            Self::Repair => "repair",
            Self::Healing => "healing",
            Self::Compaction => "compaction",
            Self::Rewrite => "rewrite",
            Self::Erasure => "erasure",
        }
    }
}

/// The consecutive failures of a task.
struct Failures {
    count: u32,
    since: Timestamp,
    retry_at: Instant,
    last_error: String,
}

/// A worker's contribution to the node's metrics.
#[derive(Default)]
pub(crate) struct WorkerStatus {
    pub backlog_bytes: u64,
    pub upload_due_since: Option<Instant>,
    /// The time of the oldest deletion whose events may still be in the bucket.
    pub oldest_deletion: Option<Timestamp>,
    pub damaged_objects: u64,
    pub failing_tasks: Vec<&'static str>,
}

#[derive(Default)]
pub(crate) struct StreamWorker {
    stream: StreamId,
    /// Another node only repairs the damage that its readers have found.
    is_owner: bool,
    uploader: Uploader,
    expiry: Expiry,
    repairer: Repairer,
    healer: Healer,
    rewriter: Rewriter,
    swept_at: Option<Instant>,
    /// An upload that has timed out can still arrive after the sweep that follows its failure.
    expects_late_upload: bool,
    /// The last fill that this worker has started.
    fill_id: u64,
    failures: BTreeMap<Task, Failures>,
}

impl StreamWorker {
    /// Runs one step of each task.
    pub async fn run(
        &mut self,
        context: &TierContext,
        stream: StreamId,
        is_owner: bool,
        failed_reads: Vec<Seek>,
    ) -> Progress {
        if (self.stream, self.is_owner) != (stream, is_owner) {
            *self =
                Self { stream, is_owner, repairer: std::mem::take(&mut self.repairer), ..Self::default() };
        }
        self.repairer.suspicions.extend(failed_reads.into_iter().map(Suspicion::FailedRead));
        if let Some(fill) = self.pending_fill(context).filter(|fill| is_owner && fill.id != self.fill_id) {
            (self.fill_id, self.healer) = (fill.id, Healer::default());
            self.repairer.suspicions.push(Suspicion::AllSegments);
            self.failures.retain(|task, _| !matches!(task, Task::Repair | Task::Healing));
        }
        let tasks: &[Task] = match context.row(stream) {
            _ if !is_owner => &[Task::Repair, Task::Sweep],
            Some(row) if row.is_erasing => &[Task::Erasure],
            _ => &Task::OF_OWNER,
        };
        self.failures.retain(|task, _| tasks.contains(task));
        let mut progress = Progress::Done;
        for &task in tasks {
            let started_at = Instant::now();
            if self.failures.get(&task).is_some_and(|failures| started_at < failures.retry_at) {
                continue;
            }
            let result = self.start(context, task).await;
            match result {
                Ok(Progress::Unfinished) if matches!(task, Task::Repair | Task::Healing) => {
                    progress = Progress::Unfinished
                }
                Ok(task_progress) => {
                    if self.failures.remove(&task).is_some_and(|failures| failures.count > 1) {
                        tracing::info!(
                            stream = context.stream_name(stream),
                            task = task.label(),
                            "tiered storage has recovered"
                        );
                    }
                    progress = progress.max(task_progress);
                }
                Err(error) => self.record_failure(context, task, &error, started_at.elapsed()),
            }
        }
        progress
    }

    fn start<'a>(
        &'a mut self,
        context: &'a TierContext,
        task: Task,
    ) -> BoxFuture<'a, Result<Progress, TierError>> {
        match task {
            Task::Upload => self.uploader.run(context, self.stream).boxed(),
            Task::Expiry => self.expiry.run(context, self.stream).boxed(),
            Task::Sweep => self.sweep(context).boxed(),
            Task::Repair => self.repairer.run(context, self.stream).boxed(),
            Task::Healing => self.heal(context).boxed(),
            Task::Compaction => compact_if_due(context, self.stream).boxed(),
            Task::Rewrite => self.rewriter.run(context, self.stream, &self.repairer.damaged).boxed(),
            Task::Erasure => erase_stream(context, self.stream).boxed(),
        }
    }

    fn record_failure(&mut self, context: &TierContext, task: Task, error: &TierError, duration: Duration) {
        if !matches!(error, TierError::SourceUnavailable(..)) {
            // The task may have left orphans, or met a lost object.
            self.swept_at = None;
        }
        match error {
            TierError::Conflict => return,
            TierError::Segment(SegmentError::Corrupt { path, .. }) => {
                self.repairer.suspicions.extend(ObjectName::parse(path).map(Suspicion::Object));
            }
            TierError::Segment(error) if error.is_not_found() => {
                self.repairer.suspicions.push(Suspicion::Manifest)
            }
            _ => {}
        }
        self.expects_late_upload |= self.swept_at.is_none();
        let previous = self.failures.get(&task).map(|failures| (failures.count, failures.since));
        let (earlier_count, since) = previous.unwrap_or((0, context.gateway.clock().now()));
        let rounds = if task == Task::Upload { 0 } else { earlier_count.min(MAX_RETRY_ROUNDS) };
        // A task that fails slowly leaves at least as much time to the others.
        let retry_at = Instant::now() + duration.max(context.settings.round_interval * rounds);
        let (count, stream) = (earlier_count + 1, context.stream_name(self.stream));
        if count > 1 && count.is_power_of_two() {
            tracing::warn!(stream, task = task.label(), attempts = count, %error, "tiered storage keeps failing");
        } else {
            tracing::debug!(stream, task = task.label(), %error, "tiered storage will retry");
        }
        self.failures.insert(task, Failures { count, since, retry_at, last_error: error.to_string() });
    }

    async fn sweep(&mut self, context: &TierContext) -> Result<Progress, TierError> {
        delete_replaced_objects(context, self.stream).await?;
        let interval = if self.expects_late_upload {
            context.settings.erase_within / 2
        } else {
            sweep_interval(context)
        };
        let is_due = self.swept_at.is_none_or(|time| time.elapsed() >= interval);
        if self.is_owner && is_due && context.row(self.stream).is_some() {
            let missing = Box::pin(sweep_stream(context, self.stream)).await?;
            self.repairer.suspicions.extend(missing.into_iter().map(Suspicion::Object));
            if self.swept_at.replace(Instant::now()).is_some() {
                self.expects_late_upload = false;
                self.healer.look_again();
            }
        }
        Ok(Progress::Done)
    }

    fn pending_fill(&self, context: &TierContext) -> Option<v1::StreamFill> {
        context
            .catalog()
            .tiers()
            .fill(self.stream, context.region())
            .filter(|fill| fill.finished_at_ms.is_none())
            .cloned()
    }

    async fn heal(&mut self, context: &TierContext) -> Result<Progress, TierError> {
        let Some(fill) = self.pending_fill(context).filter(|fill| fill.id == self.fill_id) else {
            return self.healer.run(context, self.stream).await;
        };
        let repair_error = self.failures.get(&Task::Repair).map(|failures| failures.last_error.clone());
        if self.repairer.is_verifying() {
            let progress =
                v1::CatalogFillProgress { error: repair_error.unwrap_or_default(), ..Default::default() };
            return record_fill(context, self.stream, &fill, progress).await.map(|()| Progress::Done);
        }
        self.healer.fill(context, self.stream, &fill, repair_error).await
    }

    /// Whether a node that does not own the stream still has work for it.
    pub fn has_unfinished_repair(&self) -> bool {
        self.repairer.is_verifying() || !self.repairer.damaged.is_empty()
    }

    pub fn status(&self) -> WorkerStatus {
        let failing_since = |task: Task| self.failures.get(&task).map(|failures| failures.since);
        let deletions =
            [self.rewriter.oldest_deletion, failing_since(Task::Expiry), failing_since(Task::Sweep)];
        WorkerStatus {
            backlog_bytes: self.uploader.backlog_bytes,
            upload_due_since: self.uploader.due_since,
            oldest_deletion: deletions.into_iter().chain([failing_since(Task::Erasure)]).flatten().min(),
            damaged_objects: self.repairer.damaged.len() as u64,
            failing_tasks: self.failures.keys().map(|task| task.label()).collect(),
        }
    }
}

async fn compact_if_due(context: &TierContext, stream: StreamId) -> Result<Progress, TierError> {
    let generation = context.catalog().compaction_horizon(stream).map_or(0, |horizon| horizon.generation);
    if context.row(stream).is_some_and(|row| row.has_segments() && row.compacted_generation < generation) {
        let permit =
            tokio::time::timeout(COMPACTION_PERMIT_TIMEOUT, context.compaction_permit.acquire()).await;
        if permit.is_ok() {
            Box::pin(compact_tier(context, stream)).await?;
        }
    }
    Ok(Progress::Done)
}
