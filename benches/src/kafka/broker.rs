//! Manages topics and creates librdkafka clients for any server that speaks the Kafka protocol.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use rdkafka::admin::{AdminClient, AdminOptions, AlterConfig, NewTopic, ResourceSpecifier, TopicReplication};
use rdkafka::client::{Client, ClientContext, DefaultClientContext};
use rdkafka::consumer::{BaseConsumer, Consumer as _};
use rdkafka::types::RDKafkaErrorCode;
use tokio::task::spawn_blocking;
use tokio::time::sleep;

use super::server::JVM_START_STOP_TIMEOUT;
use super::{BatchingMode, KafkaFlushPolicy, KafkaTuning, Publisher, Reader, settings};
use crate::DEFAULT_STEP_TIMEOUT;
use crate::ack_tracker::AckTracker;
use crate::error::BenchError;
use crate::plan::PARTITIONS_PER_STREAM;

const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Interval between polls of a topic's event count. It is short, because a poll determines a measurement's end time.
const EVENT_COUNT_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// A Kafka broker, or the Kafka listener of a Meridian node.
pub struct BrokerClient {
    /// Bootstrap address for clients.
    pub address: SocketAddr,
    admin: Arc<AdminClient<DefaultClientContext>>,
}

impl BrokerClient {
    pub fn new(address: SocketAddr) -> Result<Self, BenchError> {
        let admin: AdminClient<DefaultClientContext> = settings::client_config(address).create()?;
        Ok(Self { address, admin: Arc::new(admin) })
    }

    /// Connects a publisher for `topic`.
    pub async fn connect_publisher(
        &self,
        topic: &str,
        tuning: KafkaTuning,
        mode: BatchingMode,
        tracker: Arc<AckTracker>,
    ) -> Result<Publisher, BenchError> {
        Publisher::new(settings::producer_config(tuning, mode, self.address), topic, tracker).await
    }

    /// Connects a reader of all partitions, from the beginning.
    pub fn connect_reader(&self, topic: &str, tuning: KafkaTuning) -> Result<Reader, BenchError> {
        Reader::new(&settings::consumer_config(tuning, self.address), topic)
    }

    /// Creates a topic and waits until its partitions have leaders.
    pub async fn create_topic(
        &self,
        topic: &str,
        replicas: usize,
        flush: KafkaFlushPolicy,
    ) -> Result<(), BenchError> {
        self.create_topic_with_replication(topic, TopicReplication::Fixed(replicas as i32), flush, None).await
    }

    /// Like [`BrokerClient::create_topic`], but can assign the replicas to brokers, and limit the topic's size.
    pub async fn create_topic_with_replication(
        &self,
        topic: &str,
        replication: TopicReplication<'_>,
        flush: KafkaFlushPolicy,
        retention_bytes: Option<u64>,
    ) -> Result<(), BenchError> {
        let configs = settings::topic_configs(flush, retention_bytes);
        let mut new_topic = NewTopic::new(topic, PARTITIONS_PER_STREAM as i32, replication);
        for (name, value) in &configs {
            new_topic = new_topic.set(name, value);
        }
        let results = self.admin.create_topics(&[new_topic], &admin_options()).await?;
        results.into_iter().try_for_each(|result| result.map(drop).map_err(topic_error))?;
        // Wait until the topic is usable, because Kafka confirms its creation before its partitions have leaders.
        let started = Instant::now();
        while let Err(error) = self.stored_event_count(topic).await {
            if started.elapsed() > JVM_START_STOP_TIMEOUT {
                return Err(error);
            }
            sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Sets these configs of a topic, and resets all others.
    pub async fn replace_topic_configs(
        &self,
        topic: &str,
        configs: &[(&str, &str)],
    ) -> Result<(), BenchError> {
        let change = AlterConfig {
            specifier: ResourceSpecifier::Topic(topic),
            entries: configs.iter().copied().collect(),
        };
        let options = AdminOptions::new().request_timeout(Some(JVM_START_STOP_TIMEOUT));
        let results = self.admin.alter_configs(&[change], &options).await?;
        results.into_iter().try_for_each(|result| {
            result.map(drop).map_err(|(_, code)| topic_error((topic.to_owned(), code)))
        })
    }

    pub async fn delete_topic(&self, topic: &str) -> Result<(), BenchError> {
        let results = self.admin.delete_topics(&[topic], &admin_options()).await?;
        results.into_iter().try_for_each(|result| result.map(drop).map_err(topic_error))
    }

    /// Returns the number of events that a topic has stored, including those since removed by retention. The count is
    /// exact, because without transactions every offset is an event.
    pub async fn stored_event_count(&self, topic: &str) -> Result<u64, BenchError> {
        let (config, topic) =
            (settings::consumer_config(KafkaTuning::Latency, self.address), topic.to_owned());
        spawn_blocking(move || {
            // Use a new client each time, because a client that queried the topic too early caches that the topic does
            // not exist.
            let consumer: BaseConsumer = config.create()?;
            count_events(consumer.client(), &topic)
        })
        .await?
    }

    /// Like [`BrokerClient::stored_event_count`], but reuses a connection, so it is cheap enough to call during a load.
    /// The topic must exist.
    pub async fn poll_event_count(&self, topic: &str) -> Result<u64, BenchError> {
        let (admin, topic) = (Arc::clone(&self.admin), topic.to_owned());
        spawn_blocking(move || count_events(admin.inner(), &topic)).await?
    }

    /// Waits until a topic has at least `events` events, and returns the time at which it had them. That time excludes
    /// closing the client, which is slow.
    pub async fn wait_until_stored(&self, topic: &str, events: u64) -> Result<Instant, BenchError> {
        let (config, topic) =
            (settings::consumer_config(KafkaTuning::Latency, self.address), topic.to_owned());
        spawn_blocking(move || {
            let consumer: BaseConsumer = config.create()?;
            let (mut last_count, mut last_progress) = (0, Instant::now());
            loop {
                let count = count_events(consumer.client(), &topic)?;
                if count >= events {
                    return Ok(Instant::now());
                }
                if count > last_count {
                    (last_count, last_progress) = (count, Instant::now());
                } else if last_progress.elapsed() > DEFAULT_STEP_TIMEOUT {
                    return Err(BenchError::other(format!(
                        "topic {topic} stalled at {count} of {events} events"
                    )));
                }
                std::thread::sleep(EVENT_COUNT_POLL_INTERVAL);
            }
        })
        .await?
    }
}

fn count_events<C: ClientContext>(client: &Client<C>, topic: &str) -> Result<u64, BenchError> {
    let mut events = 0;
    for partition in 0..PARTITIONS_PER_STREAM {
        let (_, high_watermark) = client.fetch_watermarks(topic, partition as i32, JVM_START_STOP_TIMEOUT)?;
        events += high_watermark.unsigned_abs();
    }
    Ok(events)
}

fn admin_options() -> AdminOptions {
    AdminOptions::new()
        .request_timeout(Some(JVM_START_STOP_TIMEOUT))
        .operation_timeout(Some(JVM_START_STOP_TIMEOUT))
}

fn topic_error((topic, code): (String, RDKafkaErrorCode)) -> BenchError {
    BenchError::other(format!("Kafka refuses topic {topic}: {code}"))
}
