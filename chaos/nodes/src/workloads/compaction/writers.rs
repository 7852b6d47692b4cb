//! Writes batches of values and tombstones, with a native publisher in each region and one transactional producer.

use bytes::Bytes;
use futures::future::join_all;
use meridian_sdk::{Event, Publisher};
use tokio::time::sleep;

use super::history::{Outcome, PRODUCER, Write};
use super::{NUMBER_HEADER, Table};
use crate::kafka::{Client, Error, Producer, RETRY_BACKOFF, TopicPartition};
use crate::plan::StreamKind;
use crate::workloads::writer::Position;

impl Table<'_> {
    /// Records a few random writes. Keys fall out of use, so that later writes do not repair a damaged table.
    fn next_batch(
        &self,
        writer: &'static str,
        key_prefix: &str,
        outcome: Outcome,
    ) -> (Vec<usize>, Vec<Event>) {
        let writes = &mut self.history().writes;
        let first_key = writes.iter().filter(|write| write.key.starts_with(key_prefix)).count() / 4;
        let add_write = |_: usize| {
            let key = format!("{key_prefix}-{}", first_key + rand::random_range(0..4_usize));
            let (number, is_tombstone) = (writes.len(), rand::random_bool(0.3));
            let value = (!is_tombstone).then(|| Bytes::from(self.value(number)));
            self.context.log(format_args!("{writer} sends event {number}: {key} = {value:?}"));
            let event = Event { value, ..Event::default() }.with_key(key.clone());
            writes.push(Write { writer, key, is_tombstone, outcome, ..Write::default() });
            (number, event.with_header(NUMBER_HEADER, number.to_string()))
        };
        (0..rand::random_range(1..=5_usize)).map(add_write).unzip()
    }

    pub(super) async fn publish_during_faults(&self, region: &'static str, publisher: &Publisher) {
        while !self.context.is_healed() {
            let key_prefix = if rand::random_bool(0.25) { "shared" } else { region };
            self.publish_batch(region, key_prefix, publisher).await;
            self.think(1500).await;
        }
    }

    pub(super) async fn publish_batch(&self, region: &'static str, key_prefix: &str, publisher: &Publisher) {
        let (numbers, events) = self.next_batch(region, key_prefix, Outcome::Unknown);
        let deliveries = numbers.into_iter().zip(events).filter_map(|(number, event)| {
            let delivery = publisher.try_send(event).ok()?;
            Some(async move { (number, delivery.await) })
        });
        for (number, result) in join_all(deliveries).await {
            match result {
                Ok(ack) => {
                    let position = Position { lane: ack.lane, offset: ack.offset };
                    self.trace("publish acknowledged", format_args!("event {number} at {position}"));
                    self.history().writes[number].outcome = Outcome::Acknowledged;
                    self.report(region, self.history().record_position(number, position));
                    self.context.on_confirmation();
                }
                Err(error) => self.trace("publish failed", format_args!("event {number}: {error}")),
            }
        }
    }

    /// Continues after the faults until a transaction has ended, which resolves the earlier ones.
    pub(super) async fn transact_during_faults(&self) {
        let mut region = self.context.regions()[0];
        while let Err(error) = Box::pin(self.run_producer(region)).await {
            self.trace("producer restarted", format_args!("in {region}: {error}"));
            if self.context.kind() == StreamKind::Home {
                region = self.context.random_region();
            }
            sleep(RETRY_BACKOFF).await;
        }
    }

    async fn run_producer(&self, region: &'static str) -> Result<(), Error> {
        let mut producer = Producer::init(Client::new(self.context, region), PRODUCER).await?;
        loop {
            let index = rand::random_range(0..self.initial_partitions).cast_signed();
            let partition = TopicPartition { topic: self.stream.clone(), index };
            producer.begin(std::slice::from_ref(&partition)).await?;
            let mut written = Vec::<usize>::new();
            for _ in 0..rand::random_range(1..=2) {
                let (numbers, events) =
                    self.next_batch(PRODUCER, &format!("{PRODUCER}{index}"), Outcome::Uncommitted);
                written.extend(numbers);
                producer.send_events(&partition, events).await?;
                // Some transactions stay open for several passes.
                self.think(if rand::random_bool(0.1) { 5000 } else { 300 }).await;
            }
            let record = |outcome: Outcome, step: &str| {
                written.iter().for_each(|&number| self.history().writes[number].outcome = outcome);
                self.trace(step, format_args!("events {written:?} in {region}"));
            };
            if rand::random_bool(0.6) {
                record(Outcome::Unknown, "commit requested");
                producer.commit().await?;
                record(Outcome::Acknowledged, "commit confirmed");
            } else {
                producer.abort().await?;
                record(Outcome::Uncommitted, "abort confirmed");
            }
            if self.context.is_healed() {
                return Ok(());
            }
            self.think(1000).await;
        }
    }
}
