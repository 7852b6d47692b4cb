//! Manages topics and creates librdkafka clients for any server that speaks the Kafka protocol.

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

/// A Kafka broker, or the Kafka listener of a Meridian node.
pub struct Broker {
    /// Bootstrap address for clients.
    pub address: SocketAddr,
    admin: AdminClient<DefaultClientContext>,
}

impl Broker {
    pub fn at(address: SocketAddr) -> Result<Self, BenchError> {
        Ok(Self { address, admin: settings::client(address).create()? })
    }

    /// Connects a publisher for `topic`.
    pub async fn publisher(
        &self,
        topic: &str,
        tuned: Tuned,
        mode: Mode,
        tally: Arc<Tally>,
    ) -> Result<Publisher, BenchError> {
        Publisher::new(settings::publisher(tuned, mode, self.address), topic, tally).await
    }

    /// Connects a reader of all partitions, from the beginning.
    pub fn reader(&self, topic: &str, tuned: Tuned) -> Result<Reader, BenchError> {
        Reader::new(&settings::reader(tuned, self.address), topic)
    }

    /// Creates a topic and waits until its partitions have leaders.
    pub async fn create(&self, topic: &str) -> Result<(), BenchError> {
        let new = NewTopic::new(topic, PARTITIONS as i32, TopicReplication::Fixed(1));
        let results = self.admin.create_topics(&[new], &options()).await?;
        results.into_iter().try_for_each(|result| result.map(drop).map_err(refused))?;
        // Creation is confirmed before the partitions have leaders.
        let begun = Instant::now();
        while let Err(error) = self.stored(topic).await {
            if begun.elapsed() > PATIENCE {
                return Err(error);
            }
            sleep(POLL).await;
        }
        Ok(())
    }

    pub async fn remove(&self, topic: &str) -> Result<(), BenchError> {
        let results = self.admin.delete_topics(&[topic], &options()).await?;
        results.into_iter().try_for_each(|result| result.map(drop).map_err(refused))
    }

    /// Returns the number of events in a topic. The count is exact, because without transactions and compaction every
    /// offset is an event.
    pub async fn stored(&self, topic: &str) -> Result<u64, BenchError> {
        let (config, topic) = (settings::reader(Tuned::Latency, self.address), topic.to_owned());
        spawn_blocking(move || {
            // Use a new client each time: one that queried the topic too early caches that it does not exist.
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
