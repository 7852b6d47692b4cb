//! Reads all partitions of a Kafka topic from the beginning.

use bytes::Bytes;
use rdkafka::consumer::{Consumer as _, StreamConsumer};
use rdkafka::message::Message as _;
use rdkafka::{ClientConfig, Offset, TopicPartitionList};

use crate::error::BenchError;
use crate::plan::PARTITIONS_PER_STREAM;

/// Reads one topic. Partitions are assigned manually, so there are no rebalances.
pub struct Reader {
    consumer: StreamConsumer,
}

impl Reader {
    /// Assigns all partitions and starts fetching.
    pub fn new(config: &ClientConfig, topic: &str) -> Result<Self, BenchError> {
        let consumer: StreamConsumer = config.create()?;
        let mut partitions = TopicPartitionList::new();
        for partition in 0..PARTITIONS_PER_STREAM {
            partitions.add_partition_offset(topic, partition as i32, Offset::Beginning)?;
        }
        consumer.assign(&partitions)?;
        Ok(Self { consumer })
    }

    /// Returns the value of the next event from any partition.
    ///
    /// # Errors
    /// Fails on a client error or an event without a value.
    pub async fn next(&mut self) -> Result<Bytes, BenchError> {
        let message = self.consumer.recv().await?;
        let value = message.payload().map(Bytes::copy_from_slice);
        value.ok_or_else(|| BenchError::other("an event was read that has no value"))
    }
}
