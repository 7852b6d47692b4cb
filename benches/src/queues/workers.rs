//! A common interface to the queue workers of Meridian, JetStream and Kafka.

use std::sync::Arc;
use std::time::Duration;

use tokio::task::JoinSet;

use crate::cluster::Cluster;
use crate::error::BenchError;
use crate::round::{QueueDeliveryTracker, WORKER_COUNT};
use crate::site::RegionSite;
use crate::tools::Binaries;
use crate::{jetstream, kafka, meridian};

/// Name of the queue, JetStream consumer or Kafka share group.
const QUEUE: &str = "workers";

/// Connected workers.
pub enum QueueWorkers {
    /// Raw gRPC clients.
    Meridian(Vec<meridian::Worker>),
    /// NATS clients.
    JetStream(Vec<jetstream::Worker>),
    /// Kafka's Java client, in a separate process.
    Kafka(Box<kafka::ShareGroupWorkers>),
}

impl QueueWorkers {
    /// Creates a stream and a queue on it, and connects the workers.
    ///
    /// # Errors
    /// Fails if the server rejects a request.
    pub async fn join(
        cluster: &Cluster,
        site: &RegionSite,
        tools: &Binaries,
        stream: &str,
    ) -> Result<Self, BenchError> {
        Ok(match cluster {
            Cluster::Meridian(meridian) => {
                meridian.create_stream(stream).await?;
                let region = &meridian.regions()[0];
                Self::Meridian(meridian::Worker::join(region, (stream, QUEUE), WORKER_COUNT).await?)
            }
            Cluster::JetStream(servers) => {
                Self::JetStream(servers.connect_workers(stream, QUEUE, WORKER_COUNT).await?)
            }
            Cluster::Kafka(servers) => {
                servers.create_topic(stream).await?;
                let workers =
                    servers.start_workers(site, tools.kafka_jars()?, (stream, QUEUE), WORKER_COUNT)?;
                Self::Kafka(Box::new(workers))
            }
        })
    }

    /// Processes `events` already published events and returns the elapsed time.
    ///
    /// # Errors
    /// Fails if an event is lost or duplicated.
    pub async fn measure_processing_time(&mut self, events: u64) -> Result<Duration, BenchError> {
        let round = Arc::new(QueueDeliveryTracker::new(events));
        match self {
            Self::Meridian(workers) => {
                let tasks = std::mem::take(workers).into_iter();
                *workers = run_all(tasks.map(|worker| worker.run(Arc::clone(&round)))).await?;
            }
            Self::JetStream(workers) => {
                let tasks = std::mem::take(workers).into_iter();
                *workers = run_all(tasks.map(|worker| worker.run(Arc::clone(&round)))).await?;
            }
            Self::Kafka(workers) => return workers.time_event_processing(events).await,
        }
        Ok(round.elapsed())
    }

    /// Stops the workers.
    ///
    /// # Errors
    /// Fails if their process does not exit.
    pub async fn shutdown(self) -> Result<(), BenchError> {
        match self {
            Self::Meridian(_) | Self::JetStream(_) => Ok(()),
            Self::Kafka(workers) => workers.shutdown().await,
        }
    }
}

/// Runs each future on its own task. The first failure aborts the others.
async fn run_all<T: Send + 'static>(
    tasks: impl Iterator<Item = impl Future<Output = Result<T, BenchError>> + Send + 'static>,
) -> Result<Vec<T>, BenchError> {
    let mut tasks: JoinSet<_> = tasks.collect();
    let mut workers = Vec::new();
    while let Some(worker) = tasks.join_next().await {
        workers.push(worker??);
    }
    Ok(workers)
}
