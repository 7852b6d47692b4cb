//! Whoever speaks Kafka's protocol at an address, as librdkafka's clients see it: its topics, its publishers and its readers.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use rdkafka::admin::{AdminClient, AdminOptions, NewTopic, TopicReplication};
use rdkafka::client::DefaultClientContext;
use rdkafka::consumer::{BaseConsumer, Consumer as _};
use rdkafka::types::RDKafkaErrorCode;
use tokio::task::spawn_blocking;
use tokio::time::sleep;

use super::server::PATIENCE;
use super::{Mode, Publisher, Reader, Tuned, settings};
use crate::error::BenchError;
use crate::plan::PARTITIONS;
use crate::tally::Tally;

const POLL: Duration = Duration::from_millis(50);

/// A broker of Kafka, or a node's Kafka listener.
pub struct Broker {
    /// What clients dial.
    pub address: SocketAddr,
    admin: AdminClient<DefaultClientContext>,
}

impl Broker {
    /// The one that listens there.
    pub fn at(address: SocketAddr) -> Result<Self, BenchError> {
        Ok(Self { address, admin: settings::client(address).create()? })
    }

    /// Publishes into a topic.
    pub async fn publisher(
        &self,
        topic: &str,
        tuned: Tuned,
        mode: Mode,
        tally: Arc<Tally>,
    ) -> Result<Publisher, BenchError> {
        Publisher::new(settings::publisher(tuned, mode, self.address), topic, tally).await
    }

    /// Reads all partitions of a topic from the beginning.
    pub fn reader(&self, topic: &str, tuned: Tuned) -> Result<Reader, BenchError> {
        Reader::new(&settings::reader(tuned, self.address), topic)
    }

    /// Creates a topic, and waits until its partitions are led.
    pub async fn create(&self, topic: &str) -> Result<(), BenchError> {
        let new = NewTopic::new(topic, PARTITIONS as i32, TopicReplication::Fixed(1));
        let results = self.admin.create_topics(&[new], &options()).await?;
        results.into_iter().try_for_each(|result| result.map(drop).map_err(refused))?;
        // It is said to be there before its partitions are led.
        let begun = Instant::now();
        while let Err(error) = self.stored(topic).await {
            if begun.elapsed() > PATIENCE {
                return Err(error);
            }
            sleep(POLL).await;
        }
        Ok(())
    }

    /// Removes a topic and what it holds.
    pub async fn remove(&self, topic: &str) -> Result<(), BenchError> {
        let results = self.admin.delete_topics(&[topic], &options()).await?;
        results.into_iter().try_for_each(|result| result.map(drop).map_err(refused))
    }

    /// How many events a topic holds. Exact: without transactions and compaction every offset is an event.
    pub async fn stored(&self, topic: &str) -> Result<u64, BenchError> {
        let (config, topic) = (settings::reader(Tuned::Latency, self.address), topic.to_owned());
        spawn_blocking(move || {
            // A new client each time: one that asked for a topic too early keeps to it that there is none.
            let asking: BaseConsumer = config.create()?;
            let mut events = 0;
            for partition in 0..PARTITIONS {
                let (low, high) = asking.fetch_watermarks(&topic, partition as i32, PATIENCE)?;
                events += high.abs_diff(low);
            }
            Ok(events)
        })
        .await?
    }
}

fn options() -> AdminOptions {
    AdminOptions::new().request_timeout(Some(PATIENCE)).operation_timeout(Some(PATIENCE))
}

fn refused((topic, code): (String, RDKafkaErrorCode)) -> BenchError {
    BenchError::wrong(format!("Kafka refuses topic {topic}: {code}"))
}
