//! Repairs, index rebuilds, imports and shard restores. These need a healthy cluster, so they run after the workloads.

mod diverged_group;
mod import;
mod mirrors;
mod moves;
mod shards;
mod skipped_state;
mod transactions;
mod unmirrored_groups;

use std::collections::BTreeSet;
use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use futures::future::join_all;
use meridian_sdk::types::Cursor;
use meridian_sdk::{Client, Event, PublisherOptions};
use meridian_sim_hosts::control::Exit;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};

use super::events::history::Reading;
use super::events::read_to;
use super::writer::Writer;
use crate::context::Context;
use crate::node::{ADMIN_PORT, Node};
use crate::violation::Invariant::{self, *};
use crate::violation::Violation;

const TIME_LIMIT: Duration = Duration::from_secs(150);
/// Enough for two scrubs, or for a write to reach all replicas.
const SETTLING_TIME: Duration = Duration::from_secs(5);
/// Covers a purge of group state and the compaction of the volume.
const ERASURE_TIME: Duration = Duration::from_secs(35);
/// Covers two retention checks.
const RETENTION_TIME: Duration = Duration::from_secs(25);
/// The time in which a reader of a healthy cluster must catch up.
const READ_TIMEOUT: Duration = Duration::from_secs(25);
const BATCHES_PER_LANE: usize = 6;
const DAMAGE_METRICS: [&str; 3] =
    ["meridian_quarantined_frames", "meridian_damaged_volume_files", "meridian_damaged_shards"];

pub async fn run(context: &Context) -> Result<(), Violation> {
    let options = context.cluster.plan.storage;
    for node in context.cluster.nodes.iter().filter(|node| options.scrubs && node.has_damaged_volume.get()) {
        in_time(context, DamageIsRepaired, "the repair", Box::pin(check_repair(context, node))).await?;
    }
    if options.rebuilds_index {
        in_time(context, Progress, "the index rebuild", Box::pin(rebuild_indexes(context))).await?;
    }
    if options.imports_topic {
        in_time(context, Progress, "the import", Box::pin(import::run(context))).await?;
    }
    if options.hides_groups {
        let work = Box::pin(unmirrored_groups::run(context));
        within(4 * TIME_LIMIT, context, Progress, "the use of unmirrored groups", work).await?;
    }
    if options.diverges_mirrors {
        within(2 * TIME_LIMIT, context, Progress, "the mirror repair", Box::pin(mirrors::run(context)))
            .await?;
    }
    if let Some(scenario) = options.move_scenario {
        let work = Box::pin(moves::run(context, scenario));
        within(2 * TIME_LIMIT, context, Progress, "the moves", work).await?;
    }
    if options.skips_state {
        let work = Box::pin(skipped_state::run(context));
        within(2 * TIME_LIMIT, context, Progress, "the failover to an incomplete copy", work).await?;
    }
    if options.restores_shards {
        in_time(context, Progress, "the shard restore", Box::pin(shards::run(context))).await?;
    }
    Ok(())
}

pub async fn in_time(
    context: &Context,
    invariant: Invariant,
    what: &str,
    work: impl Future<Output = Result<(), Violation>>,
) -> Result<(), Violation> {
    within(TIME_LIMIT, context, invariant, what, work).await
}

async fn within(
    limit: Duration,
    context: &Context,
    invariant: Invariant,
    what: &str,
    work: impl Future<Output = Result<(), Violation>>,
) -> Result<(), Violation> {
    timeout(limit, work).await.map_err(|_| {
        let output = context.cluster.unfinished_output();
        invariant.violated(format!("{what} did not finish in {limit:?}\n{output}").trim_end())
    })?
}

/// Runs a command in the first region, and adds its output to the timeline. A failure violates `invariant`.
async fn operate(context: &Context, invariant: Invariant, args: &str) -> Result<String, Violation> {
    let cluster = &context.cluster;
    cluster.add_to_timeline(format_args!("`{args}` starts"));
    let output = cluster.command(context.regions()[0], args).await;
    let description = output.describe(args);
    cluster.add_to_timeline(&description);
    if output.exit == Exit::Code(0) { Ok(output.stdout) } else { Err(invariant.violated(description)) }
}

/// Publishes one event at a time.
async fn publish(client: Client, stream: &str, events: impl Iterator<Item = Event>) -> Result<(), Violation> {
    let result: Result<(), Box<dyn std::error::Error>> = async {
        let publisher = Box::pin(client.publisher(stream, PublisherOptions::default())).await?;
        for event in events {
            publisher.send(event).await?.await?;
        }
        Ok(())
    }
    .await;
    result.map_err(|error| Progress.violated(format!("cannot publish to {stream}: {error}")))
}

/// Waits until the node reports no damage, and then checks its disk.
async fn check_repair(context: &Context, node: &Node) -> Result<(), Violation> {
    loop {
        sleep(SETTLING_TIME).await;
        if node.has_stopped_because_of_damage() {
            context.count("disks: node stayed down without volume files");
            return Ok(());
        }
        let metrics = fetch_metrics(node).await.unwrap_or_default();
        match DAMAGE_METRICS.iter().find(|name| !metrics.contains(&format!("\n{name} 0\n"))) {
            Some(name) => context.log(format!("{name} is not 0 on {}", node.name())),
            None => break,
        }
    }
    let output = context.cluster.offline_command(node, "disk check").await;
    if output.exit != Exit::Code(0) {
        let detail = format!("`disk check` fails on {}: {}{}", node.name(), output.stdout, output.stderr);
        return Err(DamageIsRepaired.violated(detail));
    }
    context.count("disks: volume intact after damage");
    Ok(())
}

pub async fn fetch_metrics(node: &Node) -> io::Result<String> {
    let mut connection = TcpStream::connect(SocketAddr::from((node.host, ADMIN_PORT))).await?;
    connection.write_all(b"GET /metrics HTTP/1.1\r\nHost: node\r\nConnection: close\r\n\r\n").await?;
    let mut response = String::new();
    connection.read_to_string(&mut response).await?;
    Ok(response)
}

/// Lifts a size limit before the rebuild, so that retention cannot simply delete the same events again.
async fn rebuild_indexes(context: &Context) -> Result<(), Violation> {
    let (writer, region) = (&Writer::create(context, "rebuild").await?, context.random_region());
    let end = &fill(writer).await;
    let published = read_numbers(writer, region, end).await;
    for (limit, wait) in [("100B", RETENTION_TIME), ("all", SETTLING_TIME)] {
        let args = format!("stream update {} --retention-bytes {limit} --yes", writer.stream);
        context.command(region, &args).await?;
        sleep(wait).await;
    }
    let retained = read_numbers(writer, region, end).await;
    if retained == published {
        return Err(ExpiredEventsAreDeleted.violated(format!("a size limit deleted nothing in {region}")));
    }
    rebuild_indexes_in(context, region).await?;
    sleep(RETENTION_TIME).await;
    let rebuilt = read_numbers(writer, region, end).await;
    writer.count("indexes rebuilt");
    let violation = (rebuilt != retained).then(|| {
        let invariant =
            if rebuilt.is_superset(&retained) { TrimmedEventsStayDeleted } else { AcknowledgedEventsSurvive };
        invariant
            .violated(format!("{region} had the events {retained:?}, but {rebuilt:?} after an index rebuild"))
    });
    writer.finish(violation).pop().map_or(Ok(()), Err)
}

pub async fn rebuild_indexes_in(context: &Context, region: &str) -> Result<(), Violation> {
    let cluster = &context.cluster;
    cluster.add_to_timeline(format_args!("{region} rebuilds its indexes"));
    let rebuilds = cluster.nodes_in(region).map(|node| cluster.offline_command(node, "node rebuild-index"));
    for output in join_all(rebuilds).await {
        output.require_success()?;
    }
    Ok(())
}

async fn fill(writer: &Writer<'_>) -> Cursor {
    for _ in 1..BATCHES_PER_LANE {
        writer.publish_markers().await;
    }
    writer.mark_end().await
}

async fn read_numbers(writer: &Writer<'_>, region: &str, end: &Cursor) -> BTreeSet<usize> {
    let mut reading = Reading::new(format!("the reader in {region}"));
    read_to(writer, region, &mut reading, end).await;
    reading.numbers()
}
