//! Loses two of a region's nodes, and restores their shards. An idle cluster loses nothing. Under load, the two nodes are
//! first cut off from the others, so that they acknowledge and serve writes that are then lost.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;
use std::time::Duration;

use futures::future::{join, join_all, join4};
use meridian_sdk::types::{Partition, StreamId, shard_of};
use meridian_sdk::{SdkError, v1};
use meridian_sim_hosts::control::{Fault, Impairment, inject};
use rand::seq::SliceRandom as _;
use tokio::time::{sleep, timeout};

use super::transactions::{PartitionReader, Transactions, fetch_until};
use super::{SETTLING_TIME, TIME_LIMIT, fill, operate};
use crate::context::Context;
use crate::node::Node;
use crate::plan::StreamKind;
use crate::violation::Invariant::*;
use crate::violation::Violation;
use crate::workloads::events::history::{History, Reading};
use crate::workloads::events::{read, read_to};
use crate::workloads::writer::{Position, Writer, acknowledged_events};

const CATALOG_VOTERS: usize = 3;
const KEYS_PER_STREAM: usize = 3;
/// Enough for an acknowledged write to reach the third replica.
const REPLICATION_TIME: Duration = Duration::from_secs(1);
/// Enough for the survivors to stop waiting for the lost nodes, and to serve their own replicas.
const OUTAGE_TIME: Duration = Duration::from_secs(8);

/// The numbers of the events or transactions that may be stored only on the lost nodes.
#[derive(Default)]
struct WritesAtRisk {
    /// Those that were confirmed long before the nodes were cut off.
    replicated: BTreeSet<usize>,
    /// The first number after the nodes were killed.
    end: usize,
}

impl WritesAtRisk {
    fn contains(&self, number: usize) -> bool {
        number < self.end && !self.replicated.contains(&number)
    }
}

struct Outage<'a> {
    context: &'a Context,
    lost_nodes: [&'a Node; 2],
    /// The numbers of the shards that lose their majority.
    lost_shards: BTreeSet<u32>,
}

pub async fn run(context: &Context) -> Result<(), Violation> {
    let kinds = [
        ("shards", StreamKind::Regional),
        ("shards-home", StreamKind::Home),
        ("shards-ordered", StreamKind::Ordered),
    ];
    let (contexts, region) =
        (kinds.map(|(name, kind)| (name, context.with_kind(kind))), context.regions()[0]);
    // The expected losses follow from the replica sets before the outage.
    operate(context, Progress, "balance pause").await?;
    let (mut writers, mut resumed) = (Vec::new(), Vec::new());
    for (name, context) in &contexts {
        let writer = Writer::create(context, name).await?;
        if rand::random_bool(0.5) {
            writer.publish_markers().await;
            context.command(region, &format!("stream update {} --partitions 4", writer.stream)).await?;
        }
        let end = fill(&writer).await;
        let mut reading = Reading::new(format!("the reader of {name} that resumed after the shard restore"));
        read_to(&writer, region, &mut reading, &end).await;
        writers.push(writer);
        resumed.push(reading);
    }
    sleep(SETTLING_TIME).await;

    let outage = Outage::choose(context).await?;
    if context.cluster.plan.storage.restores_under_load {
        return Box::pin(restore_under_load(&outage, &writers, resumed)).await;
    }
    outage.kill_nodes();
    sleep(SETTLING_TIME).await;
    outage.restore().await;
    for (writer, resumed) in writers.iter().zip(resumed) {
        Box::pin(check_events(writer, vec![resumed], None, |_, _| false)).await?;
    }
    Ok(())
}

fn lookup_failure(error: SdkError) -> Violation {
    Progress.violated(format!("a lookup failed in a healthy cluster: {error}"))
}

impl<'a> Outage<'a> {
    /// Prefers two nodes that share a shard. The command needs the catalog, so only one of its voters is lost.
    async fn choose(context: &'a Context) -> Result<Self, Violation> {
        let (cluster, region) = (&context.cluster, context.regions()[0]);
        let (nodes, admin): (Vec<&Node>, _) = (cluster.nodes_in(region).collect(), cluster.admin(region));
        let shards = Box::pin(admin.list_shards()).await.map_err(lookup_failure)?.shards;
        let mut outages = Vec::new();
        for &voter in &nodes[..CATALOG_VOTERS] {
            for &other in &nodes[CATALOG_VOTERS..] {
                let lost_nodes = [voter, other];
                let is_lost = |shard: &&v1::Shard| {
                    shard.changing || lost_nodes.iter().all(|node| shard.members.contains(&(node.id as u32)))
                };
                let lost_shards = shards.iter().filter(is_lost).map(|shard| shard.number).collect();
                outages.push(Self { context, lost_nodes, lost_shards });
            }
        }
        outages.shuffle(&mut rand::rng());
        Ok(outages
            .into_iter()
            .min_by_key(|outage| outage.lost_shards.is_empty())
            .expect("there are five nodes"))
    }

    fn affects(&self, stream: StreamId, partition: Partition) -> bool {
        let shard = shard_of(stream, partition, self.context.cluster.plan.shards_per_region as u16);
        self.lost_shards.contains(&u32::from(shard.0))
    }

    /// The partition outlasts the nodes, so that their last packets never arrive.
    fn cut_off_nodes(&self) {
        let (cluster, lost) = (&self.context.cluster, self.lost_nodes.map(|node| node.host).to_vec());
        let others = cluster.hosts(|node| !lost.contains(&node.host));
        cluster.add_to_timeline("two nodes are cut off");
        for (from, to) in [(lost.clone(), others.clone()), (others, lost)] {
            inject(Fault::Network(Impairment { from, to, added_latency: None }, TIME_LIMIT));
        }
    }

    fn kill_nodes(&self) {
        for node in self.lost_nodes {
            node.holds.update(|holds| holds + 1);
            node.kill();
        }
        let (names, shards) = (self.lost_nodes.map(Node::name).join(" and "), &self.lost_shards);
        self.context.cluster.add_to_timeline(format_args!("{names} are lost, with the shards {shards:?}"));
    }

    async fn restore(&self) {
        let [first, second] = self.lost_nodes;
        let args = format!("shard restore {} --lost {},{}", first.region, first.id, second.id);
        while operate(self.context, Progress, &args).await.is_err() {
            sleep(SETTLING_TIME).await;
        }
        self.lost_shards.iter().for_each(|_| self.context.count("shards: shard restored"));
    }
}

async fn publish_forever(writer: &Writer<'_>, key: usize) {
    loop {
        sleep(Duration::from_millis(rand::random_range(100..1000))).await;
        writer.publish(writer.context.regions()[0], format!("load-{key}"), None).await;
    }
}

async fn read_forever(writers: &[Writer<'_>], readings: &mut [Reading]) {
    let readers = writers.iter().zip(readings);
    join_all(readers.map(|(writer, reading)| read(writer, writer.context.regions()[0], reading, |_| false)))
        .await;
}

async fn restore_under_load(
    outage: &Outage<'_>,
    writers: &[Writer<'_>],
    resumed: Vec<Reading>,
) -> Result<(), Violation> {
    let (context, region) = (outage.context, outage.context.regions()[0]);
    let transactions = Transactions::create(context, "shards-transactions").await?;
    transactions.write([true, false, true]).await;
    let topic_id = writers[0].end_of(&transactions.topic).await.stream;
    // A survivor also forwards reads to the other two nodes, so only its responses after their loss must survive.
    let names = ["the live reader", "the survivors' reader"];
    let [mut live, mut served] = names.map(|name| {
        writers.iter().map(|writer| Reading::new(format!("{name} of {}", writer.stream))).collect::<Vec<_>>()
    });
    let [mut live_kafka, mut served_kafka] =
        names.map(|name| transactions.readers(&transactions.topic, region, name));
    let (mut events_at_risk, mut commits_at_risk) = (Vec::<WritesAtRisk>::new(), WritesAtRisk::default());

    let publishers =
        writers.iter().flat_map(|writer| (0..KEYS_PER_STREAM).map(move |key| publish_forever(writer, key)));
    let load = Box::pin(join4(
        join_all(publishers),
        transactions.write_forever(),
        read_forever(writers, &mut live),
        fetch_until(&mut live_kafka, |_| false),
    ));
    let faults = Box::pin(async {
        sleep(Duration::from_millis(rand::random_range(500..1500))).await;
        for writer in writers {
            let replicated = acknowledged_events(&writer.sent()).map(|(number, _)| number).collect();
            events_at_risk.push(WritesAtRisk { replicated, end: 0 });
        }
        commits_at_risk.replicated = transactions.committed();
        sleep(REPLICATION_TIME).await;
        outage.cut_off_nodes();
        sleep(Duration::from_millis(rand::random_range(0..1500))).await;
        outage.kill_nodes();
        for (writer, at_risk) in writers.iter().zip(&mut events_at_risk) {
            at_risk.end = writer.sent().len();
        }
        commits_at_risk.end = transactions.started_count();
        let reads = join(read_forever(writers, &mut served), fetch_until(&mut served_kafka, |_| false));
        let _ = timeout(OUTAGE_TIME, reads).await;
        outage.restore().await;
        sleep(SETTLING_TIME).await;
    });
    tokio::select! {
        biased;
        () = faults => {}
        _ = load => {}
    }

    for (index, ((resumed, served), live)) in resumed.into_iter().zip(served).zip(live).enumerate() {
        let may_be_lost = |number: usize, at: Position| {
            events_at_risk[index].contains(number) && outage.affects(at.lane.stream, at.lane.partition)
        };
        Box::pin(check_events(&writers[index], vec![resumed, served], Some(live), may_be_lost)).await?;
    }
    let may_be_lost = |number: usize, partition: Partition| {
        commits_at_risk.contains(number) && outage.affects(topic_id, partition)
    };
    context.cluster.add_to_timeline(format_args!("{} is checked", transactions.topic));
    Box::pin(check_transactions(&transactions, region, served_kafka, live_kafka, may_be_lost)).await
}

/// Everything that the `safe` readers have received must survive. The `live` reader has also read from the lost nodes.
async fn check_events(
    writer: &Writer<'_>,
    mut safe: Vec<Reading>,
    mut live: Option<Reading>,
    may_be_lost: impl Fn(usize, Position) -> bool,
) -> Result<(), Violation> {
    let (stream, region) = (&writer.stream, writer.context.regions()[0]);
    writer.context.cluster.add_to_timeline(format_args!("{stream} is checked"));
    let mut end = writer.mark_end().await;
    for reading in safe.iter_mut().chain(&mut live) {
        read_to(writer, region, reading, &end).await;
        // An abandoned publish can follow the markers.
        reading.events.iter().for_each(|event| event.position.include_in(&mut end));
    }
    let mut replay = Reading::new(format!("the final reader of {stream}"));
    read_to(writer, region, &mut replay, &end).await;

    let mut sent = writer.sent().clone();
    let events = || safe.iter().chain(&live).chain([&replay]).flat_map(|reading| &reading.events);
    let positions = events().map(|event| (event.number, event.position));
    check_no_reuse(stream, acknowledged_events(&sent).chain(positions))?;
    let stream_offsets = events()
        .filter_map(|event| Some((event.number, (event.position.lane.partition, event.stream_offset?))));
    check_no_reuse(stream, stream_offsets)?;

    let received_by = |reading: &Reading| -> BTreeSet<(usize, Position)> {
        reading.events.iter().map(|event| (event.number, event.position)).collect()
    };
    let stored = received_by(&replay);
    for (index, reading) in safe.iter().chain(&live).enumerate() {
        let (name, received, is_live) = (&reading.name, received_by(reading), index == safe.len());
        for &(number, at) in received.difference(&stored) {
            if !is_live || !may_be_lost(number, at) {
                let detail = format!("{name} received event {number} at {at}, which is lost");
                writer.report(ReceivedEventsSurvive.violated(detail));
            }
        }
        for &(number, at) in stored.difference(&received) {
            if reading.cursor.as_ref().is_some_and(|cursor| at.is_before(cursor)) {
                writer.report(LossesAreReported.violated(format!("{name} skipped event {number} at {at}")));
            }
        }
    }
    for (number, event) in sent.iter_mut().enumerate() {
        if event.acknowledged_at.is_some_and(|at| may_be_lost(number, at) && !stored.contains(&(number, at)))
        {
            event.acknowledged_at = None;
            writer.count("event lost with two replicas");
        }
    }
    let history = History { live: safe, replays: vec![(replay, None)], deletable_before: None };
    writer.finish(history.check(&sent)).into_iter().next().map_or(Ok(()), Err)
}

/// Applies the same rules to each partition. A commit that was at risk can therefore be partial.
async fn check_transactions(
    transactions: &Transactions<'_>,
    region: &'static str,
    mut safe: Vec<PartitionReader<'_>>,
    mut live: Vec<PartitionReader<'_>>,
    may_be_lost: impl Fn(usize, Partition) -> bool,
) -> Result<(), Violation> {
    transactions.write([true]).await;
    let (committed, last) = (transactions.committed(), BTreeSet::from([transactions.started_count() - 1]));
    let mut replays = transactions.readers(&transactions.topic, region, "the final reader");
    transactions.require(&mut replays, &last, Progress).await?;
    transactions.require(&mut safe, &last, Progress).await?;
    transactions.require(&mut live, &last, Progress).await?;
    for ((replay, safe), live) in replays.iter().zip(&safe).zip(&live) {
        let events = replay.events.iter().chain(&safe.events).chain(&live.events);
        check_no_reuse(&transactions.topic, events.map(|&(offset, number)| (number, offset)))?;
        let (stored, partition) = (replay.numbers(), Partition(replay.partition.index.cast_unsigned()));
        let has_lost = |numbers: &BTreeSet<usize>| {
            numbers.difference(&stored).any(|&number| !may_be_lost(number, partition))
        };
        for (invariant, is_violated) in [
            (ConfirmedCommitsSurvive, has_lost(&committed)),
            (RetriesAreStoredOnce, stored.len() < replay.events.len()),
            (ReceivedEventsSurvive, has_lost(&live.numbers()) || !safe.numbers().is_subset(&stored)),
            (LossesAreReported, !stored.is_subset(&live.numbers())),
            (ReadersAgree, safe.events != replay.events),
        ] {
            if is_violated {
                let readers = [replay.describe(), safe.describe(), live.describe()].join("\n");
                return Err(invariant.violated(format!("the confirmed commits are {committed:?}\n{readers}")));
            }
        }
    }
    Ok(())
}

/// Takes the number and the offset of each acknowledgement and read.
fn check_no_reuse<T: Copy + Debug + Ord>(
    stream: &str,
    uses: impl IntoIterator<Item = (usize, T)>,
) -> Result<(), Violation> {
    let mut numbers = BTreeMap::new();
    for (number, offset) in uses {
        if let Some(other) = numbers.insert(offset, number).filter(|other| *other != number) {
            let detail = format!("{stream} has had the events {other} and {number} at {offset:?}");
            return Err(OffsetsAreNotReused.violated(detail));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_retry_may_get_a_new_offset_but_not_that_of_another_event() {
        assert!(check_no_reuse("orders", [(0, 5), (0, 5), (0, 9)]).is_ok());
        assert!(check_no_reuse("orders", [(0, 5), (1, 5)]).is_err());
    }
}
