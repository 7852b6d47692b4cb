//! Checks that native and Kafka consumers cause no traffic between zones, once a region has recovered from its faults.

use std::collections::BTreeSet;
use std::error::Error;
use std::time::Duration;

use meridian_sdk::types::Partition;
use meridian_sdk::{ConsumerOptions, Event, Item, PublisherOptions};
use tokio::time::{sleep, timeout};

use crate::context::Context;
use crate::kafka::{self, TopicPartition};
use crate::violation::Invariant::ReadsStayInZone;
use crate::violation::Violation;
use crate::workloads::disks::fetch_metrics;

const PARTITIONS: u32 = 8;
/// One event is far larger than the nodes' background reads.
const EVENT_BYTES: usize = 64 << 10;
/// Time after which a new replica is known to be in sync.
const SETTLE_TIME: Duration = Duration::from_secs(6);
const TIME_LIMIT: Duration = Duration::from_secs(300);

type Outcome<T> = Result<T, Box<dyn Error>>;

pub async fn check(context: &Context) -> Result<(), Violation> {
    if context.cluster.plan.zones.is_none() {
        return Ok(());
    }
    let stream = context.create_stream("zone-reads", PARTITIONS).await?;
    let outcome = timeout(TIME_LIMIT, Box::pin(check_stream(context, &stream))).await;
    outcome
        .unwrap_or_else(|elapsed| Err(elapsed.into()))
        .map_err(|error| ReadsStayInZone.violated(error.to_string()))
}

async fn check_stream(context: &Context, stream: &str) -> Outcome<()> {
    let region = context.regions()[0];
    let publisher = Box::pin(context.client(region).publisher(stream, PublisherOptions::default())).await?;
    for partition in 0..PARTITIONS {
        let value: Vec<u8> = (0..EVENT_BYTES).map(|_| rand::random()).collect();
        publisher.send(Event::new(value).to_partition(Partition(partition))).await?.await?;
    }
    // A zone's replica is briefly unavailable after it has moved, so only a period without moves counts.
    loop {
        let replica_sets = list_replica_sets(context).await?;
        sleep(SETTLE_TIME).await;
        let zones: BTreeSet<char> =
            context.cluster.nodes_in(region).filter_map(|node| node.zone.get()).collect();
        let mut faults = Vec::new();
        for zone in zones {
            let is_in_zone = |id: &u32| {
                context
                    .cluster
                    .nodes_in(region)
                    .any(|node| node.id == *id as usize && node.zone.get() == Some(zone))
            };
            if replica_sets.iter().all(|members| members.iter().any(is_in_zone)) {
                let before = bytes_from_other_zones(context, zone).await?;
                Box::pin(read_with_both_protocols(context, stream, zone)).await?;
                let after = bytes_from_other_zones(context, zone).await?;
                if before.iter().zip(&after).any(|(before, after)| *after >= before + EVENT_BYTES) {
                    faults.push(format!(
                        "zone {zone}: cross-zone bytes by node rose from {before:?} to {after:?}"
                    ));
                }
                context.count("zones: reads within a zone checked");
            }
        }
        if faults.is_empty() {
            return Ok(());
        } else if list_replica_sets(context).await? == replica_sets {
            return Err(format!("{}; the replica sets are {replica_sets:?}", faults.join("; ")).into());
        }
    }
}

async fn list_replica_sets(context: &Context) -> Outcome<Vec<Vec<u32>>> {
    let list = Box::pin(context.cluster.admin(context.regions()[0]).list_shards()).await?;
    Ok(list.shards.into_iter().map(|shard| shard.members).collect())
}

async fn read_with_both_protocols(context: &Context, stream: &str, zone: char) -> Outcome<()> {
    let region = context.regions()[0];
    let mut consumer =
        context.client(region).in_zone(&zone.to_string()).consumer(stream, ConsumerOptions::default())?;
    let mut kafka_client = kafka::Client::new(context, region);
    kafka_client.rack = Some(zone);
    for index in 0..PARTITIONS.cast_signed() {
        while !matches!(consumer.next().await?, Item::Event(_)) {}
        let (partition, mut position) = (TopicPartition { topic: stream.to_owned(), index }, 0);
        while kafka_client.fetch(&partition, &mut position).await?.is_empty() {}
    }
    Ok(())
}

/// Returns the bytes that each node outside `zone` has delivered, and that each node inside has read from other zones.
async fn bytes_from_other_zones(context: &Context, zone: char) -> Outcome<Vec<usize>> {
    let mut totals = Vec::new();
    for node in context.cluster.nodes_in(context.regions()[0]) {
        let counter = if node.zone.get() == Some(zone) { "cross_zone_read" } else { "delivered" };
        let (metrics, prefix) = (fetch_metrics(node).await?, format!("meridian_{counter}_bytes_total "));
        let value = metrics.lines().find_map(|line| line.strip_prefix(&prefix));
        totals.push(value.ok_or_else(|| format!("{prefix}is missing"))?.parse()?);
    }
    Ok(totals)
}
