//! Manages topics and creates librdkafka clients for any server that speaks the Kafka protocol.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use rdkafka::admin::{AdminClient, AdminOptions, AlterConfig, NewTopic, ResourceSpecifier, TopicReplication};
use rdkafka::client::DefaultClientContext;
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
    admin: AdminClient<DefaultClientContext>,
}

impl BrokerClient {
    pub fn new(address: SocketAddr) -> Result<Self, BenchError> {
        Ok(Self { address, admin: settings::client_config(address).create()? })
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
        self.create_topic_with_replication(topic, TopicReplication::Fixed(replicas as i32), flush).await
    }

    /// Like [`BrokerClient::create_topic`], but can assign the replicas to brokers.
    pub async fn create_topic_with_replication(
        &self,
        topic: &str,
        replication: TopicReplication<'_>,
        flush: KafkaFlushPolicy,
    ) -> Result<(), BenchError> {
        let mut new_topic = NewTopic::new(topic, PARTITIONS_PER_STREAM as i32, replication);
        if flush == KafkaFlushPolicy::EachMessage {
            new_topic = new_topic.set("flush.messages", "1");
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

    /// Returns the number of events in a topic. The count is exact, because without transactions and compaction every
    /// offset is an event.
    pub async fn stored_event_count(&self, topic: &str) -> Result<u64, BenchError> {
        let (config, topic) =
            (settings::consumer_config(KafkaTuning::Latency, self.address), topic.to_owned());
        spawn_blocking(move || {
            // Use a new client each time, because a client that queried the topic too early caches that the topic does
            // not exist.
            count_events(&config.create::<BaseConsumer>()?, &topic)
        })
        .await?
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
                let count = count_events(&consumer, &topic)?;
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

fn count_events(consumer: &BaseConsumer, topic: &str) -> Result<u64, BenchError> {
    let mut events = 0;
    for partition in 0..PARTITIONS_PER_STREAM {
        let (low_watermark, high_watermark) =
            consumer.fetch_watermarks(topic, partition as i32, JVM_START_STOP_TIMEOUT)?;
        events += high_watermark.abs_diff(low_watermark);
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
