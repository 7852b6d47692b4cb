//! Checks that a work queue can keep more workers busy than its stream has partitions, regardless of how the events
//! were batched.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use meridian_sdk::v1::{QueueSettings, StreamSettings};
use meridian_sdk::{Event, PublisherOptions, StartFrom, WorkerOptions};
use tokio::task::JoinSet;

use super::members::wait_until;
use super::{BenchMeasurement, duration_measurement, start_cluster};
use crate::error::BenchError;
use crate::measure::BenchRunner;
use crate::plan::Topology;

const STREAM: &str = "jobs";
const QUEUE_NAME: &str = "slow";
const JOB_COUNT: usize = 120;
const WORKER_COUNT: usize = 6;
const JOB_DURATION: Duration = Duration::from_millis(50);

pub async fn measure(bench: &BenchRunner<'_>) -> Result<Vec<BenchMeasurement>, BenchError> {
    let mut cluster = start_cluster(bench, Topology::SingleNode).await?;
    let client = cluster.as_meridian()?.regions()[0].client.clone();
    client
        .admin()
        .create_stream(STREAM, StreamSettings { partitions: 3, ..StreamSettings::default() })
        .await?;
    client.admin().put_queue(STREAM, QUEUE_NAME, QueueSettings::default(), StartFrom::Start).await?;
    let publisher = client.publisher(STREAM, PublisherOptions::default()).await?;
    let mut deliveries = Vec::new();
    for job in 0..JOB_COUNT {
        deliveries.push(publisher.send(Event::new("job").with_key(job.to_string())).await?);
    }
    futures::future::try_join_all(deliveries).await?;

    let (finished_jobs, started) = (Arc::new(AtomicUsize::new(0)), Instant::now());
    let (mut workers, mut stoppers) = (JoinSet::new(), Vec::new());
    for _ in 0..WORKER_COUNT {
        let (worker, finished_jobs) = (
            client.queue_worker(STREAM, QUEUE_NAME, WorkerOptions::default().concurrency(1)),
            finished_jobs.clone(),
        );
        stoppers.push(worker.stopper());
        let job_handler = move |_| {
            let finished_jobs = finished_jobs.clone();
            async move {
                tokio::time::sleep(JOB_DURATION).await;
                finished_jobs.fetch_add(1, Ordering::Relaxed);
                Ok(())
            }
        };
        workers.spawn(async move { worker.run(job_handler).await });
    }
    let elapsed =
        wait_until("all jobs are done", started, || finished_jobs.load(Ordering::Relaxed) == JOB_COUNT)
            .await?;
    stoppers.iter().for_each(|stopper| stopper.stop());
    while let Some(result) = workers.join_next().await {
        result??;
    }
    cluster.shutdown().await?;
    Ok(vec![duration_measurement(
        format!(
            "{JOB_COUNT} jobs of {JOB_DURATION:?} on 3 partitions, by {WORKER_COUNT} workers; 1 s is the least"
        ),
        elapsed,
        1.1,
    )])
}
