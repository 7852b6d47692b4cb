//! Publishes the same load to Meridian's home or to Kafka's leader. A run fails unless every region stores as many
//! events as were acknowledged.

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::future::try_join_all;
use meridian_sdk::{Client, ClientOptions};
use tokio::time::sleep;

use super::{STREAM, verify_home};
use crate::ack_tracker::AckTracker;
use crate::cluster::BenchPublisher;
use crate::error::BenchError;
use crate::kafka::{BatchingMode, StretchedCluster};
use crate::latency::Latencies;
use crate::load::publish;
use crate::meridian::{MeridianCluster, Region, SdkPublisher};
use crate::plan::{BenchTimings, KafkaTuning, PublishLoad};

/// Time for librdkafka to obtain a producer ID, which it does in the background.
const PRODUCER_ID_WAIT: Duration = Duration::from_secs(1);

/// A load of identical producers, each with its own connection.
#[derive(Clone, Copy)]
pub struct ProducerLoad {
    pub producers: u64,
    pub load_per_producer: PublishLoad,
    pub timings: BenchTimings,
}

pub struct LoadOutcome {
    events: u64,
    time_to_last_ack: Duration,
    time_to_full_replication: Duration,
    pub ack_latencies: Latencies,
}

impl LoadOutcome {
    pub fn acknowledged_per_sec(&self) -> f64 {
        self.events as f64 / self.time_to_last_ack.as_secs_f64()
    }

    /// Returns the number of events, divided by the time until every region stored them all.
    pub fn replicated_per_sec(&self) -> f64 {
        self.events as f64 / self.time_to_full_replication.as_secs_f64()
    }
}

impl ProducerLoad {
    /// Runs the load against a new cluster, and then stops the cluster.
    pub async fn run(self, cluster: MeridianCluster) -> Result<LoadOutcome, BenchError> {
        let (home, mut producers) = (&cluster.regions()[0], Vec::new());
        for _ in 0..self.producers {
            let client = Client::connect(vec![home.endpoint.clone()], ClientOptions::default())?;
            let region =
                Region { name: home.name, client, endpoint: home.endpoint.clone(), credentials: None };
            let tracker = self.new_tracker();
            let publisher = Box::pin(SdkPublisher::new(&region, STREAM, None, Arc::clone(&tracker))).await?;
            producers.push((BenchPublisher::Sdk(publisher), tracker));
        }
        let started = Instant::now();
        let mut outcome = self.publish_all(producers).await?;
        Box::pin(cluster.verify_event_count(STREAM, outcome.events)).await?;
        outcome.time_to_full_replication = started.elapsed();
        verify_home(&cluster).await?;
        cluster.shutdown().await?;
        Ok(outcome)
    }

    /// Runs the load against a new topic, and then deletes the topic.
    pub async fn run_on_kafka(
        self,
        cluster: &StretchedCluster,
        topic: &str,
        tuning: KafkaTuning,
    ) -> Result<LoadOutcome, BenchError> {
        cluster.create_topic(topic).await?;
        let (broker, mut producers) = (&cluster.broker_client, Vec::new());
        for _ in 0..self.producers {
            let tracker = self.new_tracker();
            let publisher =
                broker.connect_publisher(topic, tuning, BatchingMode::Batched, Arc::clone(&tracker)).await?;
            producers.push((BenchPublisher::Kafka(publisher), tracker));
        }
        sleep(PRODUCER_ID_WAIT).await;
        let outcome = self.publish_all(producers).await?;
        cluster.verify_topic(topic, outcome.events).await?;
        broker.delete_topic(topic).await?;
        Ok(outcome)
    }

    fn new_tracker(self) -> Arc<AckTracker> {
        Arc::new(AckTracker::new(self.timings, self.load_per_producer.max_in_flight))
    }

    async fn publish_all(
        self,
        producers: Vec<(BenchPublisher, Arc<AckTracker>)>,
    ) -> Result<LoadOutcome, BenchError> {
        let mut loads = Vec::new();
        for (publisher, tracker) in producers {
            // Start all clocks now, so that the producers' times are comparable.
            tracker.clock();
            loads.push(publish(publisher, self.load_per_producer, self.timings, tracker));
        }
        let (mut events, mut time_to_last_ack, mut ack_latencies) = (0, Duration::ZERO, Latencies::new());
        for stats in try_join_all(loads).await? {
            events += stats.total_ack_count;
            time_to_last_ack = time_to_last_ack.max(stats.time_to_last_ack);
            ack_latencies.merge(&stats.ack_latency);
        }
        Ok(LoadOutcome {
            events,
            time_to_last_ack,
            time_to_full_replication: time_to_last_ack,
            ack_latencies,
        })
    }
}
