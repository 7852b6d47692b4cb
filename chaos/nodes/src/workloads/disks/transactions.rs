//! Numbered Kafka transactions in the first region. Each writes its number to every partition of one topic.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::time::Duration;

use futures::future::join_all;
use tokio::time::{sleep, timeout};

use super::READ_TIMEOUT;
use crate::context::Context;
use crate::kafka::{Client, Error, Producer, RETRY_BACKOFF, TopicPartition};
use crate::plan::StreamKind;
use crate::violation::{Invariant, Violation};

const PARTITIONS: i32 = 2;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Outcome {
    /// No commit was requested.
    Aborted,
    Unknown,
    Committed,
}

pub struct Transactions<'a> {
    context: &'a Context,
    /// The transactional id and the topic, without the workload's prefix.
    name: &'static str,
    pub topic: String,
    outcomes: RefCell<Vec<Outcome>>,
}

/// A `read_committed` consumer of one partition.
pub struct PartitionReader<'a> {
    client: Client<'a>,
    pub name: String,
    pub partition: TopicPartition,
    pub position: i64,
    /// Offsets and transaction numbers.
    pub events: Vec<(i64, usize)>,
    last_error: Option<Error>,
}

fn partitions_of(topic: &str) -> Vec<TopicPartition> {
    (0..PARTITIONS).map(|index| TopicPartition { topic: topic.to_owned(), index }).collect()
}

impl<'a> Transactions<'a> {
    pub async fn create(context: &'a Context, name: &'static str) -> Result<Self, Violation> {
        let topic = context.create_stream(name, PARTITIONS.cast_unsigned()).await?;
        Ok(Self { context, name, topic, outcomes: RefCell::default() })
    }

    pub fn started_count(&self) -> usize {
        self.outcomes.borrow().len()
    }

    /// The numbers of the confirmed commits.
    pub fn committed(&self) -> BTreeSet<usize> {
        let outcomes = self.outcomes.borrow();
        (0..outcomes.len()).filter(|&number| outcomes[number] == Outcome::Committed).collect()
    }

    /// Commits a transaction for each `true`, and aborts one for each `false`. Starts with a new producer, and retries
    /// with another producer and number after an error.
    pub async fn write(&self, decisions: impl IntoIterator<Item = bool>) {
        let mut producer = None;
        for commits in decisions {
            while let Err(error) = Box::pin(self.attempt(&mut producer, commits)).await {
                self.context.log(format!("a transaction on {} failed: {error}", self.topic));
                sleep(RETRY_BACKOFF).await;
            }
        }
    }

    pub async fn write_forever(&self) {
        self.write(std::iter::repeat_with(|| rand::random_bool(0.7))).await;
    }

    async fn attempt(&self, idle_producer: &mut Option<Producer<'a>>, commits: bool) -> Result<(), Error> {
        let mut producer = match idle_producer.take() {
            Some(producer) => producer,
            None => {
                Box::pin(Producer::init(Client::new(self.context, self.context.regions()[0]), self.name))
                    .await?
            }
        };
        let partitions = partitions_of(&self.topic);
        producer.begin(&partitions).await?;
        let number = self.started_count();
        self.outcomes.borrow_mut().push(Outcome::Aborted);
        for partition in &partitions {
            producer.send(partition, &[number.to_string()]).await?;
            sleep(Duration::from_millis(rand::random_range(0..200))).await;
        }
        if commits {
            self.outcomes.borrow_mut()[number] = Outcome::Unknown;
            producer.commit().await?;
            self.outcomes.borrow_mut()[number] = Outcome::Committed;
            self.context.log(format!("transaction {number} on {} is committed", self.topic));
        } else {
            producer.abort().await?;
        }
        *idle_producer = Some(producer);
        Ok(())
    }

    /// Returns a reader for each partition of `topic`, which is this topic or a copy.
    pub fn readers(&self, topic: &str, region: &'static str, name: &str) -> Vec<PartitionReader<'a>> {
        let topic = match self.context.kind() {
            StreamKind::Regional => format!("{}.{topic}", self.context.regions()[0]),
            StreamKind::Home | StreamKind::Ordered => topic.to_owned(),
        };
        let reader = |partition: TopicPartition| PartitionReader {
            client: Client::new(self.context, region),
            name: format!("{name} of {topic}/{} in {region}", partition.index),
            partition,
            position: 0,
            events: Vec::new(),
            last_error: None,
        };
        partitions_of(&topic).into_iter().map(reader).collect()
    }

    /// Reads until every reader has the `required` transactions. If one does not get them, that violates `invariant`.
    pub async fn require(
        &self,
        readers: &mut [PartitionReader<'_>],
        required: &BTreeSet<usize>,
        invariant: Invariant,
    ) -> Result<(), Violation> {
        let _ = timeout(READ_TIMEOUT, fetch_until(readers, |reader| reader.numbers().is_superset(required)))
            .await;
        let outcomes = self.outcomes.borrow();
        for reader in readers {
            let numbers = reader.numbers();
            let is_uncommitted =
                |number: &&usize| matches!(outcomes.get(**number), None | Some(Outcome::Aborted));
            if let Some(number) = numbers.iter().find(is_uncommitted) {
                let detail = format!("transaction {number} was not committed, but {}", reader.describe());
                return Err(Invariant::AbortedEventsStayHidden.violated(detail));
            }
            if let Some(number) = required.difference(&numbers).next() {
                return Err(
                    invariant.violated(format!("transaction {number} is missing: {}", reader.describe()))
                );
            }
        }
        Ok(())
    }
}

impl PartitionReader<'_> {
    pub fn numbers(&self) -> BTreeSet<usize> {
        self.events.iter().map(|&(_, number)| number).collect()
    }

    pub fn describe(&self) -> String {
        let Self { name, position, events, last_error, .. } = self;
        format!(
            "{name} is at offset {position}, with the (offset, number) pairs {events:?} and the last error {last_error:?}"
        )
    }
}

/// Safe to cancel.
pub async fn fetch_until(
    readers: &mut [PartitionReader<'_>],
    is_done: impl Fn(&PartitionReader<'_>) -> bool,
) {
    let is_done = &is_done;
    join_all(readers.iter_mut().map(|reader| async move {
        while !is_done(reader) {
            match Box::pin(reader.client.fetch(&reader.partition, &mut reader.position)).await {
                Ok(events) => {
                    for (offset, value) in events {
                        // Any other value counts as a transaction that was never started.
                        reader.events.push((offset, value.parse().unwrap_or(usize::MAX)));
                    }
                }
                Err(error) => reader.last_error = Some(error),
            }
            sleep(RETRY_BACKOFF).await;
        }
    }))
    .await;
}
