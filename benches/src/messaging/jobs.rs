//! Measures a work queue whose jobs have delivery times: their lateness, their memory, and many that are due at once.
//!
//! A job that is lost, delivered twice or delivered early fails the benchmark.

use std::sync::Arc;
use std::time::{Duration, Instant};

use meridian_sdk::Event;
use meridian_sdk::types::Timestamp;
use meridian_sdk::v1::QueueSettings;
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::load::{
    MAX_ADDED_MEMORY, SMALL_VALUE_BYTES, STREAM, added_memory, part_way_to, peak_memory_bytes,
    publish_events, start_node,
};
use crate::error::BenchError;
use crate::figures::{BenchMeasurement, WorkloadScale};
use crate::latency::LatencyQuantiles;
use crate::measure::BenchRunner;
use crate::meridian::{MeridianCluster, Worker};
use crate::ordered::require_latency_quantiles;
use crate::pace::{EventGenerator, ValueHeader, time_since_epoch};
use crate::plan::TargetBound;
use crate::round::{QueueDeliveryTracker, WORKER_COUNT};
use crate::text::{format_count, format_ms};

const QUEUE: &str = "workers";
const WAITING_JOB_COUNT: u64 = 10_000_000;
const BURST_JOB_COUNT: u64 = 1_000_000;
/// Far above the target for lateness, so that the node must wake the workers.
const LONG_POLL_TIMEOUT: Duration = Duration::from_secs(20);
const POLL_INTERVAL: Duration = Duration::from_millis(200);
const HOUR_MS: u64 = 3_600_000;
/// A prime that scatters delivery times, so that they are not in the order of publishing.
const SCATTER_FACTOR: u64 = 2_654_435_761;
/// A header without a meaning, whose name is as long as `meridian-deliver-at`.
const BASELINE_HEADER: &str = "x-unused-deliver-at";
const FEW_KEY_COUNT: u64 = 1_000;

/// The order of a queue, and the keys of its waiting jobs.
#[derive(Clone, Copy, PartialEq, Eq)]
enum JobOrder {
    Unordered,
    FewKeys,
    DistinctKeys,
}

impl JobOrder {
    fn label(self) -> &'static str {
        match self {
            Self::Unordered => "",
            Self::FewKeys => " (ordered, 1,000 keys)",
            Self::DistinctKeys => " (ordered, distinct keys)",
        }
    }

    fn key(self, index: u64) -> String {
        format!("order-{}", if self == Self::DistinctKeys { index } else { index % FEW_KEY_COUNT })
    }
}

pub async fn measure_lateness(
    bench: &BenchRunner<'_>,
    scale: WorkloadScale,
    results: &mut Vec<BenchMeasurement>,
) -> Result<(), BenchError> {
    let cluster = start_node(bench).await?;
    results.push(Box::pin(lateness(&cluster, scale, JobOrder::Unordered, 0)).await?);
    cluster.shutdown().await
}

/// Measures one due job per millisecond, while `waiting_count` other jobs are not due.
async fn lateness(
    cluster: &MeridianCluster,
    scale: WorkloadScale,
    order: JobOrder,
    waiting_count: u64,
) -> Result<BenchMeasurement, BenchError> {
    let count = scale.scaled_duration(8.0).as_millis() as u64;
    let tracker = Arc::new(QueueDeliveryTracker::with_delivery_times(count));
    let workers = start_workers(cluster, order, &tracker).await?;
    let first_due_ms = now_ms() + 1500;
    // Each job has a key of its own, so that it waits for no other.
    let job_at = |index: u64| {
        scheduled_job(index, first_due_ms + index * SCATTER_FACTOR % count).with_key(format!("due-{index}"))
    };
    Box::pin(publish_events(cluster, count, None, job_at)).await?;
    let LatencyQuantiles { p50_micros, p99_micros, max_micros, .. } = finish(workers, &tracker).await?;
    Ok(BenchMeasurement {
        label: format!(
            "lateness of due jobs at p99, with {} other jobs waiting{}",
            format_count(waiting_count),
            order.label()
        ),
        measured_text: format!(
            "{} ms (p50: {} ms, maximum: {} ms)",
            format_ms(p99_micros),
            format_ms(p50_micros),
            format_ms(max_micros)
        ),
        baseline_text: "–".to_owned(),
        value_checked_against_target: p99_micros as f64 / 1e6,
        target_bound: Some(TargetBound::AtMost(1.0)),
    })
}

pub async fn measure_memory(
    bench: &BenchRunner<'_>,
    scale: WorkloadScale,
    deadline: Instant,
    results: &mut Vec<BenchMeasurement>,
) -> Result<(), BenchError> {
    Box::pin(memory(bench, scale, JobOrder::Unordered, deadline, results)).await
}

pub async fn measure_ordered_memory(
    bench: &BenchRunner<'_>,
    scale: WorkloadScale,
    deadline: Instant,
    results: &mut Vec<BenchMeasurement>,
) -> Result<(), BenchError> {
    Box::pin(memory(bench, scale, JobOrder::FewKeys, part_way_to(deadline, 0.5), results)).await?;
    Box::pin(memory(bench, scale, JobOrder::DistinctKeys, deadline, results)).await
}

/// If the jobs cannot all be published well before `deadline`, measures fewer and checks no target for memory.
async fn memory(
    bench: &BenchRunner<'_>,
    scale: WorkloadScale,
    order: JobOrder,
    deadline: Instant,
    results: &mut Vec<BenchMeasurement>,
) -> Result<(), BenchError> {
    let first_due_ms = now_ms() + HOUR_MS;
    let due_ms = |index: u64| first_due_ms + index * SCATTER_FACTOR % (29 * 24 * HOUR_MS);
    // The jobs of `lateness` have the low indexes, so its tracker rejects these.
    let waiting_job_at =
        |index: u64| scheduled_job(WAITING_JOB_COUNT + index, due_ms(index)).with_key(order.key(index));

    let cluster = start_node(bench).await?;
    let mut worker = connect_workers(&cluster, order, 1).await?.remove(0);
    let (goal, stop_at) = (scale.scale_count(WAITING_JOB_COUNT), Some(part_way_to(deadline, 0.3)));
    let started_at = Instant::now();
    let count = Box::pin(publish_events(&cluster, goal, stop_at, waiting_job_at)).await?;
    eprintln!("  {} jobs published after {:.1?}", format_count(count), started_at.elapsed());
    while scheduled_count(&cluster).await? != count {
        if !worker.receive(POLL_INTERVAL).await?.is_empty() {
            return Err(BenchError::other("a job was delivered at least an hour early"));
        }
    }
    let bytes = peak_memory_bytes(&cluster)?;
    eprintln!("  all scheduled after {:.1?}, in {} bytes", started_at.elapsed(), format_count(bytes as u64));
    results.push(Box::pin(lateness(&cluster, scale, order, count)).await?);
    let (bytes, still_waiting) = (peak_memory_bytes(&cluster)?, scheduled_count(&cluster).await?);
    if still_waiting != count {
        return Err(BenchError::other(format!("{still_waiting} jobs are scheduled, instead of {count}")));
    }
    cluster.shutdown().await?;

    let cluster = start_node(bench).await?;
    let mut worker = connect_workers(&cluster, order, 1).await?.remove(0);
    let backlog_job_at = |index: u64| {
        job(index, 0).with_key(order.key(index)).with_header(BASELINE_HEADER, due_ms(index).to_string())
    };
    Box::pin(publish_events(&cluster, count, None, backlog_job_at)).await?;
    worker.receive(LONG_POLL_TIMEOUT).await?;
    let label = format!(
        "peak memory with {} waiting jobs{}; with a backlog of ordinary jobs",
        format_count(count),
        order.label()
    );
    let target_bound = (count == WAITING_JOB_COUNT).then_some(MAX_ADDED_MEMORY);
    results.push(added_memory(label, bytes, peak_memory_bytes(&cluster)?, target_bound));
    cluster.shutdown().await
}

pub async fn measure_burst(
    bench: &BenchRunner<'_>,
    scale: WorkloadScale,
    results: &mut Vec<BenchMeasurement>,
) -> Result<(), BenchError> {
    let count = scale.scale_count(BURST_JOB_COUNT);
    let cluster = start_node(bench).await?;
    let tracker = Arc::new(QueueDeliveryTracker::with_delivery_times(count));
    let workers = start_workers(&cluster, JobOrder::Unordered, &tracker).await?;
    let due_ms = now_ms() + scale.scaled_duration(8.0).as_millis() as u64;
    Box::pin(publish_events(&cluster, count, None, |index| scheduled_job(index, due_ms))).await?;
    sleep(Duration::from_millis(due_ms).saturating_sub(time_since_epoch() + POLL_INTERVAL)).await;
    let scheduled = scheduled_count(&cluster).await?;
    let secs = finish(workers, &tracker).await?.max_micros as f64 / 1e6;
    let bytes = peak_memory_bytes(&cluster)?;
    eprintln!("  the last job arrived {secs:.1} s late");
    cluster.shutdown().await?;

    let cluster = start_node(bench).await?;
    Box::pin(publish_events(&cluster, count, None, |index| job(index, 0))).await?;
    let tracker = Arc::new(QueueDeliveryTracker::new(count));
    wait_for_last_ack(start_workers(&cluster, JobOrder::Unordered, &tracker).await?).await?;
    let baseline_secs = tracker.elapsed().as_secs_f64();
    results.push(BenchMeasurement {
        label: format!(
            "time to deliver {} jobs that are due at once ({} scheduled by then); as many ordinary jobs",
            format_count(count),
            format_count(scheduled)
        ),
        measured_text: format!("{secs:.1} s"),
        baseline_text: format!("{baseline_secs:.1} s"),
        value_checked_against_target: secs / baseline_secs,
        target_bound: None,
    });
    results.push(added_memory("peak memory meanwhile".to_owned(), bytes, peak_memory_bytes(&cluster)?, None));
    cluster.shutdown().await
}

fn now_ms() -> u64 {
    time_since_epoch().as_millis() as u64
}

/// Returns a job whose value has its index and its delivery time.
fn job(index: u64, due_ms: u64) -> Event {
    let events = EventGenerator::new(SMALL_VALUE_BYTES);
    let value = events.value(ValueHeader { index, scheduled_send_time: Duration::from_millis(due_ms) });
    Event::new(value).with_key(events.key(index))
}

fn scheduled_job(index: u64, due_ms: u64) -> Event {
    job(index, due_ms).deliver_at(Timestamp(due_ms))
}

async fn scheduled_count(cluster: &MeridianCluster) -> Result<u64, BenchError> {
    let group = cluster.regions()[0].client.admin().get_group(STREAM, QUEUE).await?;
    Ok(group.queue_counts.map_or(0, |counts| counts.scheduled))
}

/// Creates the queue if it does not exist.
async fn connect_workers(
    cluster: &MeridianCluster,
    order: JobOrder,
    count: usize,
) -> Result<Vec<Worker>, BenchError> {
    let settings = QueueSettings { ordered_by_key: order != JobOrder::Unordered, ..QueueSettings::default() };
    Box::pin(Worker::join_with_settings(&cluster.regions()[0], (STREAM, QUEUE), settings, count)).await
}

type RunningWorkers = JoinSet<Result<Worker, BenchError>>;

async fn start_workers(
    cluster: &MeridianCluster,
    order: JobOrder,
    tracker: &Arc<QueueDeliveryTracker>,
) -> Result<RunningWorkers, BenchError> {
    let workers = connect_workers(cluster, order, WORKER_COUNT).await?.into_iter();
    Ok(workers
        .map(|worker| worker.with_receive_timeout(LONG_POLL_TIMEOUT).run(Arc::clone(tracker)))
        .collect())
}

/// The first worker ends after the last acknowledgement or on a failure. The others are aborted in their long polls.
async fn wait_for_last_ack(mut workers: RunningWorkers) -> Result<(), BenchError> {
    if let Some(outcome) = workers.join_next().await {
        outcome??;
    }
    Ok(())
}

/// Waits until all jobs are acknowledged, and returns their lateness.
async fn finish(
    workers: RunningWorkers,
    tracker: &QueueDeliveryTracker,
) -> Result<LatencyQuantiles, BenchError> {
    wait_for_last_ack(workers).await?;
    require_latency_quantiles(&tracker.lateness())
}
