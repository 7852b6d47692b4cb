//! Reads the compacted stream over both protocols, and checks each event that arrives.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use kafka_protocol::ResponseError;
use meridian_sdk::types::Cursor;
use meridian_sdk::{ConsumeError, ConsumerOptions, Item, StartFrom};
use tokio::time::{sleep, timeout};

use super::history::Outcome;
use super::{DELETE_RETENTION, NUMBER_HEADER, Table};
use crate::kafka::{Client, Error, TopicPartition};
use crate::plan::StreamKind;
use crate::violation::Invariant::*;
use crate::violation::Violation;
use crate::workloads::events::cursor_at_cut;
use crate::workloads::writer::{POLL_INTERVAL, Position};

const READ_TIMEOUT: Duration = Duration::from_secs(10);

/// The progress of a native reader.
#[derive(Default)]
pub struct Scan {
    pub numbers: Vec<usize>,
    cursor: Option<Cursor>,
    has_filter: bool,
}

impl Scan {
    /// Returns a reader whose filter matches the even numbers.
    pub fn of_even_numbers() -> Self {
        Self { has_filter: true, ..Self::default() }
    }
}

impl Table<'_> {
    /// Returns the number of a received event, unless no reader may receive it.
    fn identify(&self, reader: &str, [header, key, value]: [Option<Bytes>; 3]) -> Option<usize> {
        let history = self.history();
        let number = header.and_then(|header| String::from_utf8_lossy(&header).parse::<usize>().ok());
        let number = number.filter(|&number| {
            history.writes.get(number).is_some_and(|write| {
                key.as_deref() == Some(write.key.as_bytes())
                    && value == (!write.is_tombstone).then(|| Bytes::from(self.value(number)))
            })
        });
        let violation = match number {
            Some(number) if history.writes[number].outcome != Outcome::Uncommitted => return Some(number),
            Some(number) => AbortedEventsStayHidden.violated(format!("event {number} was not committed")),
            None => EventsAreGenuine.violated(format!("{key:?} = {value:?} was never published")),
        };
        self.report(reader, Err(violation));
        None
    }

    /// Reads up to `end`, or else until the reader has caught up. Safe to cancel.
    async fn subscribe(
        &self,
        region: &str,
        scan: &mut Scan,
        end: Option<&Cursor>,
    ) -> Result<(), ConsumeError> {
        let reader = &format!("a native reader in {region}");
        let from = scan.cursor.clone().map_or(StartFrom::Start, StartFrom::Cursor);
        let options = ConsumerOptions { from, ..ConsumerOptions::default() };
        let mut consumer = self.context.client(region).consumer(&self.stream, options)?;
        if scan.has_filter {
            consumer = consumer.filter(format!("int(headers.{NUMBER_HEADER}) % 2 == 0"));
        }
        while !scan.cursor.as_ref().zip(end).is_some_and(|(cursor, end)| cursor.has_reached(end)) {
            let item = timeout(POLL_INTERVAL, consumer.next()).await.ok().transpose()?;
            if let Some(cursor) = consumer.cursor() {
                scan.cursor = Some(cursor.clone());
            }
            match item {
                Some(Item::Event(event)) => {
                    let header = event.headers.into_iter().find(|header| header.key == NUMBER_HEADER);
                    let parts = [header.and_then(|header| header.value), event.key, event.value];
                    let Some(number) = self.identify(reader, parts) else { continue };
                    let position = Position { lane: event.lane, offset: event.offset };
                    self.report(reader, self.history().record_position(number, position));
                    scan.numbers.push(number);
                }
                Some(Item::Gap(gap)) => {
                    self.report(reader, Err(CompactionLeavesNoGaps.violated(format!("{gap:?}"))))
                }
                Some(Item::Mark(mark)) if mark.caught_up && end.is_none() => break,
                _ => {}
            }
        }
        Ok(())
    }

    /// Continues a scan. Returns an error if it does not finish within `limit`.
    pub(super) async fn scan(
        &self,
        region: &str,
        scan: &mut Scan,
        end: Option<&Cursor>,
        limit: Duration,
    ) -> Result<(), Violation> {
        let reader = format!("a native reader in {region}");
        let result = timeout(limit, Box::pin(self.subscribe(region, scan, end))).await;
        self.context.log(format_args!("{reader} has {:?}: {result:?}", scan.numbers));
        match &result {
            Ok(Ok(())) => return Ok(()),
            Ok(Err(error)) if cursor_at_cut(self.context, error).is_some() => *scan = Scan::default(),
            Ok(Err(ConsumeError::Client(_))) | Err(_) => {}
            Ok(Err(error)) => self.report(&reader, Err(CompactionLeavesNoGaps.violated(error.to_string()))),
        }
        Err(Progress.violated(format!("{reader} stopped at {:?}, before {end:?}: {result:?}", scan.cursor)))
    }

    /// Builds tables from the start. Returns another reader, which has resumed from its cursor in random regions.
    pub(super) async fn scan_during_faults(&self) -> Scan {
        let mut resumed = Scan::default();
        while !self.context.is_healed() {
            let (region, mut scan) = (self.context.random_region(), Scan::default());
            // A slower reader may receive a value and miss its tombstone.
            let _ = self.scan(region, &mut scan, None, DELETE_RETENTION).await;
            if let Some(cursor) = &scan.cursor {
                let result = self.history().check_table(&scan.numbers, Some(cursor));
                self.report(&format!("a table in {region} during the faults"), result);
                self.context.count("compaction: table checked during the faults");
            }
            if rand::random_bool(0.3) {
                let _ = self.scan(self.context.random_region(), &mut resumed, None, DELETE_RETENTION).await;
            }
            self.think(1500).await;
        }
        resumed
    }

    fn kafka_partitions(&self, count: u32) -> Vec<TopicPartition> {
        let topics = match self.context.kind() {
            StreamKind::Regional => {
                self.context.regions().iter().map(|origin| format!("{origin}.{}", self.stream)).collect()
            }
            StreamKind::Home | StreamKind::Ordered => vec![self.stream.clone()],
        };
        let partitions_of = |topic: String| {
            (0..count.cast_signed()).map(move |index| TopicPartition { topic: topic.clone(), index })
        };
        topics.into_iter().flat_map(partitions_of).collect()
    }

    /// Returns the numbers of the next events, and the partition's end offset.
    async fn fetch(
        &self,
        client: &mut Client<'_>,
        partition: &TopicPartition,
        position: &mut i64,
    ) -> Result<(Vec<usize>, i64), Error> {
        let reader = &format!("a Kafka reader at offset {position} of {partition:?} in {}", client.region);
        let result = Box::pin(client.fetch_records(partition, position, 0)).await;
        let (records, end) = result.inspect_err(|error| {
            let is_out_of_range = matches!(error, Error::Broker(ResponseError::OffsetOutOfRange));
            if matches!(error, Error::Malformed(_))
                || (is_out_of_range && !self.history().may_have_late_events)
            {
                self.report(reader, Err(CompactionLeavesNoGaps.violated(error.to_string())));
            }
        })?;
        let mut numbers = Vec::new();
        for record in records {
            let header = record.headers.into_iter().find(|(name, _)| name.as_str() == NUMBER_HEADER);
            let parts = [header.and_then(|(_, value)| value), record.key, record.value];
            let Some(number) = self.identify(reader, parts) else { continue };
            self.report(
                reader,
                self.history().record_kafka_offset(number, (partition.clone(), record.offset)),
            );
            numbers.push(number);
        }
        Ok((numbers, end))
    }

    /// Follows the initial partitions, and sometimes seeks back, often into a hole.
    pub(super) async fn fetch_during_faults(&self) {
        let mut client = Client::new(self.context, self.context.random_region());
        let partitions = self.kafka_partitions(self.initial_partitions);
        let mut positions = BTreeMap::<&TopicPartition, i64>::new();
        for partition in partitions.iter().cycle().take_while(|_| !self.context.is_healed()) {
            let position = positions.entry(partition).or_default();
            if self.fetch(&mut client, partition, position).await.is_err() || rand::random_bool(0.2) {
                *position = (*position - rand::random_range(0..50_i64)).max(0);
            }
            self.think(600).await;
        }
    }

    /// Returns the numbers of the events in each Kafka partition.
    pub(super) async fn fetch_all(
        &self,
        region: &'static str,
        partition_count: u32,
    ) -> Result<Vec<Vec<usize>>, Violation> {
        let (mut client, mut partitions) = (Client::new(self.context, region), Vec::new());
        for partition in self.kafka_partitions(partition_count) {
            let (mut received, mut position) = (Vec::new(), 0);
            let read = async {
                loop {
                    let start = position;
                    let (numbers, end) = self.fetch(&mut client, &partition, &mut position).await?;
                    received.extend(numbers);
                    if position >= end {
                        return Ok::<(), Error>(());
                    } else if position == start {
                        sleep(POLL_INTERVAL).await;
                    }
                }
            };
            let result = timeout(READ_TIMEOUT, read).await;
            if !matches!(result, Ok(Ok(()))) {
                let detail =
                    format!("a reader in {region} stopped at offset {position} of {partition:?}: {result:?}");
                return Err(Progress.violated(detail));
            }
            partitions.push(received);
        }
        Ok(partitions)
    }
}
