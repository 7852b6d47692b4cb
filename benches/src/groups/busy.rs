//! Checks that a queue keeps more workers busy than its stream has partitions, regardless of how the jobs were batched.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use meridian_sdk::v1::{QueueSettings, StreamSettings};
use meridian_sdk::{Event, PublisherOptions, StartFrom, WorkerOptions};
use tokio::task::JoinSet;

use super::members::until;
use super::{Figure, cluster, seconds};
use crate::error::BenchError;
use crate::measure::Bench;
use crate::plan::Place;

const STREAM: &str = "jobs";
const QUEUE: &str = "slow";
const JOBS: usize = 120;
const WORKERS: usize = 6;
const JOB: Duration = Duration::from_millis(50);

pub async fn measure(bench: &Bench<'_>) -> Result<Vec<Figure>, BenchError> {
    let mut cluster = cluster(bench, Place::Alone).await?;
    let client = cluster.meridian()?.regions()[0].client.clone();
    client
        .admin()
        .create_stream(STREAM, StreamSettings { partitions: 3, ..StreamSettings::default() })
        .await?;
    client.admin().put_queue(STREAM, QUEUE, QueueSettings::default(), StartFrom::Start).await?;
    let publisher = client.publisher(STREAM, PublisherOptions::default()).await?;
    let mut deliveries = Vec::new();
    for job in 0..JOBS {
        deliveries.push(publisher.send(Event::new("job").with_key(job.to_string())).await?);
    }
    futures::future::try_join_all(deliveries).await?;

    let (done, begun) = (Arc::new(AtomicUsize::new(0)), Instant::now());
    let (mut workers, mut stoppers) = (JoinSet::new(), Vec::new());
    for _ in 0..WORKERS {
        let (worker, done) =
            (client.queue_worker(STREAM, QUEUE, WorkerOptions::default().concurrency(1)), done.clone());
        stoppers.push(worker.stopper());
        let work = move |_| {
            let done = done.clone();
            async move {
                tokio::time::sleep(JOB).await;
                done.fetch_add(1, Ordering::Relaxed);
                Ok(())
            }
        };
        workers.spawn(async move { worker.run(work).await });
    }
    let took = until("all jobs are done", begun, || done.load(Ordering::Relaxed) == JOBS).await?;
    stoppers.iter().for_each(|stopper| stopper.stop());
    while let Some(ended) = workers.join_next().await {
        ended??;
    }
    cluster.end().await?;
    Ok(vec![seconds(
        format!("{JOBS} jobs of {JOB:?} on 3 partitions, by {WORKERS} workers; 1 s is the least"),
        took,
        1.1,
    )])
}
