//! The Kafka clients of a stream that is converted. Each region has a producer, and a group that stops before the first
//! conversion. One consumer in the first home keeps its offset in memory throughout.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::time::Duration;

use futures::future::{join, join_all};
use meridian_sdk::v1::StreamKind;
use tokio::time::sleep;

use crate::kafka::{Client, Error, IdempotentProducer, Producer, RETRY_BACKOFF, TopicPartition};
use crate::violation::{Invariant, Violation};
use crate::workloads::events::history::Reading;
use crate::workloads::writer::{SentEvent, Writer};

const FETCH_WAIT_MS: i32 = 500;

/// The Kafka offset and the number of each event.
type Events = Vec<(i64, usize)>;
type RegionalProducer<'a> = (&'static str, IdempotentProducer<'a>);

pub struct KafkaClients<'a> {
    writer: &'a Writer<'a>,
    home: &'static str,
    /// The numbers of the events that Kafka producers have stored.
    acknowledged: RefCell<Vec<usize>>,
    /// The number of the first event of each region that its group has not read.
    next_events: RefCell<BTreeMap<&'static str, usize>>,
    /// The events that the consumer in the first home has received.
    received: RefCell<Events>,
}

impl<'a> KafkaClients<'a> {
    pub fn new(writer: &'a Writer<'a>) -> Self {
        let conversions = writer.context.cluster.plan.conversions.as_ref().expect("the plan is valid");
        let home = writer.context.regions().iter().copied().find(|region| *region == conversions.home);
        Self {
            writer,
            home: home.expect("the plan is valid"),
            acknowledged: RefCell::default(),
            next_events: RefCell::default(),
            received: RefCell::default(),
        }
    }

    fn client(&self, region: &'static str) -> Client<'a> {
        Client::new(self.writer.context, region)
    }

    fn partition(&self, index: i32) -> TopicPartition {
        TopicPartition { topic: self.writer.stream.clone(), index }
    }

    fn report(&self, invariant: Invariant, detail: String) {
        self.writer.report(invariant.violated(detail));
    }

    /// Gives each region a history and a group that has read part of it.
    pub async fn prepare(&self) -> Result<Vec<RegionalProducer<'a>>, Violation> {
        let failed =
            |error: Error| Invariant::Progress.violated(format!("a Kafka client failed to start: {error}"));
        let regions = self.writer.context.regions().iter();
        let producers = join_all(regions.map(|&region| Box::pin(self.prepare_region(region)))).await;
        Box::pin(self.convert_during_transaction()).await.map_err(failed)?;
        producers.into_iter().collect::<Result<_, _>>().map_err(failed)
    }

    async fn prepare_region(&self, region: &'static str) -> Result<RegionalProducer<'a>, Error> {
        let mut producer = IdempotentProducer::init(self.client(region), self.partition(0)).await?;
        let read_count: i64 = rand::random_range(1..4);
        for _ in 0..=read_count {
            let number = self.produce(region, &mut producer).await?;
            self.next_events.borrow_mut().insert(region, number);
        }
        let group = self.writer.context.name(region);
        self.client(region).commit_offset(&group, &self.partition(0), read_count).await?;
        Ok((region, producer))
    }

    /// An open transaction prevents the conversion, and can still commit.
    async fn convert_during_transaction(&self) -> Result<(), Error> {
        let (context, partition) = (self.writer.context, self.partition(0));
        let mut producer = Producer::init(self.client(context.random_region()), "open").await?;
        producer.begin(std::slice::from_ref(&partition)).await?;
        let (number, event) = self.writer.register("transactional".to_owned());
        producer.send_events(&partition, vec![event]).await?;
        let admin = self.writer.clients[self.home].admin();
        match Box::pin(admin.convert_stream(&self.writer.stream, StreamKind::Home, self.home)).await {
            Err(error) if error.to_string().contains("transaction") => {
                self.writer.trace("refused during a transaction", error);
            }
            result => self.report(
                Invariant::TransactionsAreWhole,
                format!("a conversion during a transaction ended with {result:?}"),
            ),
        }
        producer.commit().await?;
        self.acknowledged.borrow_mut().push(number);
        Ok(())
    }

    async fn produce(&self, region: &str, producer: &mut IdempotentProducer<'_>) -> Result<usize, Error> {
        let (number, event) = self.writer.register(format!("kafka-{region}"));
        Box::pin(producer.send(event)).await?;
        self.writer.trace("Kafka write acknowledged", format_args!("event {number} in {region}"));
        self.acknowledged.borrow_mut().push(number);
        Ok(number)
    }

    /// Produces and consumes until the last conversion has ended.
    pub async fn run(&self, producers: Vec<RegionalProducer<'_>>) {
        let context = self.writer.context;
        let produce = join_all(producers.into_iter().map(|(region, mut producer)| async move {
            while !context.is_healed() {
                if let Err(error) = self.produce(region, &mut producer).await {
                    let detail = format!("the Kafka producer in {region} failed: {error}");
                    return self.report(Invariant::ConversionsAreTransparent, detail);
                }
                sleep(Duration::from_millis(rand::random_range(0..800))).await;
            }
        }));
        let consume = async {
            let (mut client, mut position) = (self.client(self.home), 0);
            while !context.is_healed() {
                let Some(events) = self.fetch(&mut client, 0, &mut position).await else { return };
                self.received.borrow_mut().extend(events);
            }
        };
        join(produce, consume).await;
    }

    /// Returns `None` after reporting an error that would stop a consumer, or reset its offset.
    async fn fetch(&self, client: &mut Client<'_>, index: i32, position: &mut i64) -> Option<Events> {
        let partition = self.partition(index);
        let result = Box::pin(client.fetch_records(&partition, position, FETCH_WAIT_MS)).await;
        let records = match result {
            Ok((records, _)) => records,
            Err(error) if error.is_retriable() => Vec::new(),
            Err(error) => {
                let detail = format!(
                    "a fetch at offset {position} of {partition:?} in {} failed: {error}",
                    client.region
                );
                self.report(Invariant::ConversionsAreTransparent, detail);
                return None;
            }
        };
        if records.is_empty() {
            sleep(RETRY_BACKOFF).await;
        }
        let events = records.iter().map(|record| {
            Some((record.offset, self.writer.identify(record.key.as_deref(), record.value.as_deref())?))
        });
        events.collect()
    }

    /// Compares every region's topic, the live consumer and the groups with a native reading of the whole stream.
    pub async fn check(&self, reference: &Reading) {
        let mut partitions = BTreeMap::<i32, Events>::from([(0, Vec::new())]);
        for event in &reference.events {
            let Some(offset) = event.stream_offset else {
                let detail = format!("{} has no stream offset for {}", reference.name, event.position);
                return self.report(Invariant::ReadersAgree, detail);
            };
            let events = partitions.entry(event.position.lane.partition.0.cast_signed()).or_default();
            events.push((offset.0.cast_signed(), event.number));
        }
        let received = self.received.take();
        self.compare(
            Invariant::EventsKeepTheirOffsets,
            "the live Kafka consumer",
            &received,
            &partitions[&0],
        );
        for &region in self.writer.context.regions() {
            let mut client = self.client(region);
            for (&index, expected) in &partitions {
                let (mut events, mut position) = (Events::new(), 0);
                while expected.last().is_some_and(|(last, _)| position <= *last) {
                    let Some(next) = self.fetch(&mut client, index, &mut position).await else { return };
                    events.extend(next);
                }
                events.resize(expected.len(), (-1, 0));
                let name = format!("partition {index} of the topic in {region}");
                self.compare(Invariant::ReadersAgree, &name, &events, expected);
            }
            Box::pin(self.check_group(&mut client, &partitions[&0])).await;
        }
        self.writer.count("Kafka offsets checked");
    }

    /// Checks that `events` is a prefix of `expected`.
    fn compare(&self, invariant: Invariant, name: &str, events: &[(i64, usize)], expected: &[(i64, usize)]) {
        if let Some(index) = (0..events.len()).find(|&index| events.get(index) != expected.get(index)) {
            let (found, expected) = (events[index], expected.get(index));
            self.report(
                invariant,
                format!("{name} has the offset and event {found:?} instead of {expected:?}"),
            );
        }
    }

    async fn check_group(&self, client: &mut Client<'_>, events: &[(i64, usize)]) {
        let (region, partition) = (client.region, self.partition(0));
        let (group, next_event) = (self.writer.context.name(region), self.next_events.borrow()[region]);
        let committed = loop {
            match client.committed_offset(&group, &partition).await {
                Err(error) if error.is_retriable() => {}
                result => break result,
            }
        };
        // The home's events come first, and no other region's group has read them.
        let first_unread = events.iter().find(|(_, number)| region != self.home || *number == next_event);
        let expected = first_unread.map(|(offset, _)| offset);
        if committed.as_ref().ok() != expected {
            let detail = format!("Kafka group {group} continues at {committed:?} instead of {expected:?}");
            self.report(Invariant::ConversionsAreTransparent, detail);
        }
    }

    /// Returns the writer's events. Those of Kafka producers, which learn no lanes, get their position in `reference`.
    pub fn with_acknowledged_positions(&self, reference: &Reading) -> Vec<SentEvent> {
        let mut sent = self.writer.sent().to_vec();
        for number in self.acknowledged.take() {
            match reference.events.iter().find(|event| event.number == number) {
                Some(event) => sent[number].acknowledged_at = Some(event.position),
                None => self.report(
                    Invariant::AcknowledgedEventsSurvive,
                    format!("{} lacks event {number} of a Kafka producer", reference.name),
                ),
            }
        }
        sent
    }
}
