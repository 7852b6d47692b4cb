//! Rolls back the only node of the first region while the other regions are down, so that its mirrors diverge. After
//! `shard repair`, every reader must receive both histories. Events may be repeated, and may change their offsets.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::future::join_all;
use meridian_sdk::PublisherOptions;
use meridian_sdk::types::Partition;
use meridian_sim_hosts::control::{Fault, inject};
use tokio::time::{Instant, sleep, timeout};

use super::diverged_group::{DivergedGroup, FIRST_DIVERGED_GROUP_SEED};
use super::transactions::{PartitionReader, Transactions, fetch_until};
use super::{READ_TIMEOUT, SETTLING_TIME, operate};
use crate::context::Context;
use crate::plan::{Action, Workload};
use crate::violation::Invariant::{self, *};
use crate::violation::Violation;
use crate::workloads::events::history::Reading;
use crate::workloads::events::read;
use crate::workloads::writer::{POLL_INTERVAL, Writer, acknowledged_events};

/// The origin may refuse some writes until the repair, so the clients give up after this time.
pub(super) const DIVERGED_WRITE_TIMEOUT: Duration = Duration::from_secs(15);

pub(super) struct Streams<'a> {
    pub writer: Writer<'a>,
    transactions: Option<Transactions<'a>>,
}

/// Readers of both streams, which keep their positions between reads.
pub(super) struct Readers<'a> {
    pub native: Vec<(&'static str, Reading)>,
    kafka: Vec<PartitionReader<'a>>,
}

pub async fn run(context: &Context) -> Result<(), Violation> {
    let (cluster, regions) = (&context.cluster, context.regions());
    let (origin, others) = cluster.nodes.split_first().expect("there is a node");
    let streams = Box::pin(Streams::create(context)).await?;
    let group = match cluster.plan.seed >= FIRST_DIVERGED_GROUP_SEED && cluster.plan.erases_quickly() {
        true => Some(Box::pin(DivergedGroup::create(context)).await?),
        false => None,
    };
    let mut before_snapshot = streams.readers(regions, "the reader from before the snapshot");
    streams.write(regions).await;
    streams.require_all(&mut before_snapshot, Progress).await?;

    cluster.add_to_timeline(format_args!("a snapshot is taken of {}, {}", origin.name(), streams.progress()));
    inject(Fault::SnapshotDisk(origin.host));
    let mut first_history = streams.readers(regions, "the reader of the mirrors' history");
    streams.write(regions).await;
    streams.require_all(&mut first_history, Progress).await?;
    if let Some(group) = &group {
        Box::pin(group.replace_commit()).await?;
    }

    cluster.add_to_timeline(format_args!(
        "{} is rolled back and runs alone, {}",
        origin.name(),
        streams.progress()
    ));
    for node in others {
        node.holds.update(|holds| holds + 1);
        node.kill();
    }
    origin.kill();
    inject(Fault::RollBackDisk(origin.host));
    if timeout(DIVERGED_WRITE_TIMEOUT, streams.write(&regions[..1])).await.is_err() {
        context.count("mirrors: origin did not accept all writes alone");
    }
    others.iter().for_each(|node| node.holds.update(|holds| holds - 1));
    sleep(SETTLING_TIME).await;
    let _ = timeout(DIVERGED_WRITE_TIMEOUT, streams.write(&regions[..1])).await;
    let mut second_history = streams.readers(&regions[..1], "the reader of the origin's history");
    let _ = timeout(SETTLING_TIME, fetch_until(&mut second_history.kafka, |_| false)).await;
    streams.read_events(&mut second_history, SETTLING_TIME).await;

    cluster.add_to_timeline(format_args!("the writes stop, {}", streams.progress()));
    let repairs = operate(context, MirrorsAreRepaired, &format!("shard repair {}", origin.region)).await?;
    context.count(if repairs.is_empty() { "mirrors: nothing had diverged" } else { "mirrors: repaired" });
    streams.write(regions).await;
    streams.require_all(&mut streams.readers(regions, "the final reader"), MirrorsAreRepaired).await?;
    for readers in [&mut before_snapshot, &mut first_history, &mut second_history] {
        streams.require_all(readers, LossesAreReported).await?;
    }
    for stream in streams.names() {
        operate(context, MirrorsAreRepaired, &format!("verify {stream} --wait 10s")).await?;
    }
    if let Some(group) = &group {
        Box::pin(group.check_mirrors()).await?;
    }
    Ok(())
}

impl<'a> Streams<'a> {
    pub(super) async fn create(context: &'a Context) -> Result<Self, Violation> {
        let (writer, plan) = (Writer::create(context, "mirrors").await?, &context.cluster.plan);
        if plan.has(Action::AddPartitions) {
            writer.publish_markers().await;
            operate(context, Progress, &format!("stream update {} --partitions 4", writer.stream)).await?;
        }
        let transactions = match plan.runs(Workload::Bank) {
            true => Some(Transactions::create(context, "mirrors-transactions").await?),
            false => None,
        };
        Ok(Self { writer, transactions })
    }

    pub(super) fn names(&self) -> Vec<&str> {
        let topic = self.transactions.as_ref().map(|transactions| transactions.topic.as_str());
        [self.writer.stream.as_str()].into_iter().chain(topic).collect()
    }

    /// Lets the timeline show to which history a number belongs.
    fn progress(&self) -> String {
        let transactions = self.transactions.as_ref().map_or(0, Transactions::started_count);
        format!("before event {} and transaction {transactions}", self.writer.sent().len())
    }

    /// Writes a random amount, so that either history can be the longer one.
    pub(super) async fn write(&self, regions: &[&str]) {
        for _ in 0..rand::random_range(1..=4_u32) {
            join_all(regions.iter().map(|region| async move {
                while Box::pin(self.publish_to_each_partition(region)).await.is_none() {
                    sleep(POLL_INTERVAL).await;
                }
            }))
            .await;
        }
        if let Some(transactions) = &self.transactions {
            transactions.write([rand::random_bool(0.5), rand::random_bool(0.5), true]).await;
        }
    }

    /// Uses a new publisher, because the rollback loses the sequence numbers of the earlier ones.
    pub(super) async fn publish_to_each_partition(&self, region: &str) -> Option<()> {
        let writer = &self.writer;
        let publisher =
            Box::pin(writer.clients[region].publisher(&writer.stream, PublisherOptions::default())).await;
        let publisher = publisher.inspect_err(|error| writer.trace("publisher not created", error)).ok()?;
        for partition in 0..publisher.partitions() {
            writer
                .publish_with(&publisher, format!("{region}-{partition}"), Some(Partition(partition)))
                .await?;
        }
        Some(())
    }

    pub(super) fn readers(&self, regions: &[&'static str], name: &str) -> Readers<'a> {
        let mut readers = Readers { native: Vec::new(), kafka: Vec::new() };
        for &region in regions {
            readers.native.push((region, Reading::new(format!("{name} in {region}"))));
            if let Some(transactions) = &self.transactions {
                readers.kafka.extend(transactions.readers(&transactions.topic, region, name));
            }
        }
        readers
    }

    pub(super) fn missing_events(&self, reading: &Reading) -> BTreeSet<usize> {
        let (sent, received) = (self.writer.sent(), reading.numbers());
        acknowledged_events(&sent)
            .map(|(number, _)| number)
            .filter(|number| !received.contains(number))
            .collect()
    }

    async fn read_events(&self, readers: &mut Readers<'_>, time_limit: Duration) {
        let deadline = Instant::now() + time_limit;
        let is_done =
            |reading: &Reading| self.missing_events(reading).is_empty() || Instant::now() >= deadline;
        join_all(
            readers.native.iter_mut().map(|(region, reading)| read(&self.writer, region, reading, is_done)),
        )
        .await;
    }

    /// Continues the readers until they have every acknowledged event and confirmed commit.
    pub(super) async fn require_all(
        &self,
        readers: &mut Readers<'_>,
        invariant: Invariant,
    ) -> Result<(), Violation> {
        self.read_events(readers, READ_TIMEOUT).await;
        self.writer.finish(None).pop().map_or(Ok(()), Err)?;
        for (_, reading) in &readers.native {
            let (Reading { name, cursor, gaps, .. }, missing) = (reading, self.missing_events(reading));
            if !missing.is_empty() {
                let detail = format!("{name} lacks the events {missing:?}, at {cursor:?} with gaps {gaps:?}");
                return Err(invariant.violated(detail));
            }
        }
        let Some(transactions) = &self.transactions else { return Ok(()) };
        transactions.require(&mut readers.kafka, &transactions.committed(), invariant).await
    }
}
