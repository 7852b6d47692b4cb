//! Reads a tiered stream by offset and by time, over both protocols. A reader retries after an error, but must never
//! receive a gap, a later start or OFFSET_OUT_OF_RANGE.

use std::collections::BTreeSet;

use futures::future::try_join;
use meridian_sdk::types::Cursor;
use tokio::time::sleep;

use super::TieredStream;
use crate::kafka::{Client, EARLIEST_TIMESTAMP, Error, TopicPartition};
use crate::plan::StreamKind;
use crate::violation::Invariant::TieredEventsAreReadable;
use crate::violation::Violation;
use crate::workloads::events::history::{History, Reading};
use crate::workloads::events::read_to;
use crate::workloads::writer::{POLL_INTERVAL, acknowledged_events};

fn require(condition: bool, detail: impl FnOnce() -> String) -> Result<(), Violation> {
    if condition { Ok(()) } else { Err(TieredEventsAreReadable.violated(detail())) }
}

async fn retry<T>(reader: &str, mut request: impl AsyncFnMut() -> Result<T, Error>) -> Result<T, Violation> {
    loop {
        match Box::pin(request()).await {
            Err(error) if error.is_retriable() => sleep(POLL_INTERVAL).await,
            result => {
                return result
                    .map_err(|error| TieredEventsAreReadable.violated(format!("{reader}: {error}")));
            }
        }
    }
}

impl TieredStream<'_> {
    pub(super) async fn read_in_every_way(&self, region: &'static str) -> Result<(), Violation> {
        try_join(Box::pin(self.read_natively(region)), Box::pin(self.read_over_kafka(region))).await?;
        self.writer.count("read by offset and time over both protocols");
        Ok(())
    }

    async fn read_without_gaps(&self, region: &str, mut reading: Reading) -> Result<Reading, Violation> {
        read_to(&self.writer, region, &mut reading, &self.end).await;
        require(reading.gaps.is_empty(), || {
            format!("{} received the gaps {:?}", reading.name, reading.gaps)
        })?;
        Ok(reading)
    }

    pub(super) async fn read_natively(&self, region: &str) -> Result<(), Violation> {
        let name = |start: &str| format!("the reader from {start} in {region}");
        let from_cursor = Reading::from_cursor(name("a cursor"), &Cursor::start(self.end.stream));
        let (whole, resumed) = try_join(
            self.read_without_gaps(region, Reading::new(name("the start"))),
            self.read_without_gaps(region, from_cursor),
        )
        .await?;
        let events = whole.events.clone();
        let history = History {
            live: Vec::new(),
            replays: vec![(whole, None), (resumed, None)],
            deletable_before: None,
        };
        history.check(&self.writer.sent()).into_iter().next().map_or(Ok(()), Err)?;

        let time = events[rand::random_range(0..events.len())].timestamp;
        let from_time = Reading { start_time: Some(time), ..Reading::new(name(&format!("{time:?}"))) };
        let reading = self.read_without_gaps(region, from_time).await?;
        let later = events.iter().filter(|event| event.timestamp >= time);
        let (expected, received) = (BTreeSet::from_iter(later.map(|event| event.number)), reading.numbers());
        require(received == expected, || {
            format!("{} received {received:?} instead of {expected:?}", reading.name)
        })
    }

    async fn read_over_kafka(&self, region: &'static str) -> Result<(), Violation> {
        let (context, stream) = (self.context, &self.writer.stream);
        let partitions = acknowledged_events(&self.writer.sent())
            .map(|(_, position)| {
                // Region IDs start at 1.
                let origin = context.regions()[usize::from(position.lane.origin.region.0) - 1];
                let is_regional = context.kind() == StreamKind::Regional;
                let topic = if is_regional { format!("{origin}.{stream}") } else { stream.clone() };
                TopicPartition { topic, index: position.lane.partition.0.cast_signed() }
            })
            .collect::<BTreeSet<_>>();
        let (mut client, mut received) = (Client::new(context, region), BTreeSet::new());
        for partition in &partitions {
            received.extend(self.read_partition(&mut client, partition).await?);
        }
        let acknowledged =
            BTreeSet::from_iter(acknowledged_events(&self.writer.sent()).map(|(number, _)| number));
        let missing = &acknowledged - &received;
        require(missing.is_empty(), || {
            format!("a Kafka reader in {region} did not receive the events {missing:?}")
        })
    }

    /// Returns the numbers of the partition's events.
    async fn read_partition(
        &self,
        client: &mut Client<'_>,
        partition: &TopicPartition,
    ) -> Result<Vec<usize>, Violation> {
        let reader = &format!("a Kafka reader of {partition:?} in {}", client.region);
        let mut position =
            retry(reader, async || client.list_offset(partition, EARLIEST_TIMESTAMP).await).await?;
        let (mut records, mut end) = (Vec::new(), i64::MAX);
        while position < end {
            let fetched =
                retry(reader, async || client.fetch_records(partition, &mut position, 500).await).await?;
            records.extend(fetched.0);
            end = fetched.1;
        }
        require(!records.is_empty(), || format!("{reader} received nothing"))?;
        let time = records[rand::random_range(0..records.len())].timestamp;
        let expected = records.iter().find(|record| record.timestamp >= time).map(|record| record.offset);
        let found = retry(reader, async || client.list_offset(partition, time).await).await?;
        require(Some(found) == expected, || {
            format!("{reader} found offset {found} at {time}, instead of {expected:?}")
        })?;
        Ok(records
            .iter()
            .filter_map(|record| self.writer.identify(record.key.as_deref(), record.value.as_deref()))
            .collect())
    }
}
