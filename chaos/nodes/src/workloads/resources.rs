//! Measures the messages, connections and memory of a cluster's nodes, and checks that links free their memory.

use std::time::Duration;

use futures::future::{join_all, try_join_all};
use meridian_sim_hosts::control::{self, Usage};
use tokio::time::{Instant, sleep, timeout};

use super::disks::fetch_metrics;
use super::events::history::Reading;
use super::events::read_to;
use super::writer::{POLL_INTERVAL, Writer, acknowledged_events};
use crate::context::Context;
use crate::node::Node;
use crate::plan::Plan;
use crate::violation::{Invariant, Violation};

const SETTLING_TIME: Duration = Duration::from_secs(3);
/// One interval of HTTP/2's keepalive pings.
const MEASURED_SECONDS: u64 = 5;
const TIME_LIMIT: Duration = Duration::from_secs(60);

#[derive(clap::Args)]
pub struct ClusterSize {
    #[arg(long, value_parser = clap::value_parser!(u8).range(1..=10))]
    regions: u8,
    /// Nodes in each region.
    #[arg(long, value_parser = clap::value_parser!(u8).range(1..=9))]
    nodes: u8,
    /// Shards in each region.
    #[arg(long, default_value_t = 16, value_parser = clap::value_parser!(u8).range(1..=64))]
    shards: u8,
}

impl ClusterSize {
    /// Returns a plan without workloads, for which the driver calls [`measure`].
    pub fn plan(&self) -> Plan {
        let plan = serde_json::json!({
            "seed": 0, "regions": self.regions, "nodes_per_region": self.nodes, "shards_per_region": self.shards,
            "round_trip_ms": 80, "resolution_ms": 10, "min_regions": 1, "witness": false, "authentication": false,
            "automatic_failover": false, "workloads": [], "steps": [],
        });
        serde_json::from_value(plan).expect("the other fields have defaults")
    }
}

/// Checks that every region reads the events of all regions, and adds the idle nodes' usage to the timeline.
pub async fn measure(context: &Context) -> Result<(), Violation> {
    let cluster = &context.cluster;
    timeout(TIME_LIMIT, Box::pin(exchange_events(context))).await.map_err(|_| {
        Invariant::Progress.violated(format!("the nodes did not start and exchange events in {TIME_LIMIT:?}"))
    })??;
    cluster.add_to_timeline("every region has read the events of all regions");
    let sample = || -> Vec<Usage> {
        cluster.nodes.iter().filter_map(|node| node.process.get()).map(control::usage_of).collect()
    };
    sleep(SETTLING_TIME).await;
    let before = sample();
    sleep(Duration::from_secs(MEASURED_SECONDS)).await;
    let after = sample();
    let report = |name: &str, value: fn(&Usage, &Usage) -> u64| {
        let values: Vec<u64> = before.iter().zip(&after).map(|(old, new)| value(old, new)).collect();
        let (mean, maximum) =
            (values.iter().sum::<u64>() / values.len() as u64, values.iter().copied().max().unwrap_or(0));
        cluster.add_to_timeline(format_args!("{name} per node: mean {mean}, maximum {maximum}"));
    };
    report("messages/s", |old, new| (new.sent_messages - old.sent_messages) / MEASURED_SECONDS);
    report("bytes/s", |old, new| (new.sent_bytes - old.sent_bytes) / MEASURED_SECONDS);
    report("connections", |_, new| new.connections);
    report("MiB of memory", |_, new| new.memory_bytes >> 20);
    Ok(())
}

async fn exchange_events(context: &Context) -> Result<(), Violation> {
    let joiners = context.cluster.nodes.iter().filter(|node| !node.is_founder());
    try_join_all(joiners.map(|node| async move {
        let args = format!("node add --config {}", node.config_path());
        context.cluster.command(node.region, &args).await.require_success()
    }))
    .await?;
    for node in &context.cluster.nodes {
        while !std::fs::read_to_string(node.log_path()).is_ok_and(|log| log.contains("gateway: ready")) {
            sleep(POLL_INTERVAL).await;
        }
    }
    let writer = &Box::pin(Writer::create(context, "size")).await?;
    let end = &Box::pin(writer.mark_end()).await;
    let violations = join_all(context.regions().iter().map(|&region| async move {
        let mut reading = Reading::new(format!("the reader in {region}"));
        Box::pin(read_to(writer, region, &mut reading, end)).await;
        let (numbers, sent) = (reading.numbers(), writer.sent());
        let (_, position) = acknowledged_events(&sent).find(|(number, _)| !numbers.contains(number))?;
        Some(Invariant::AcknowledgedEventsSurvive.violated(format!("{region} lacks {position}")))
    }))
    .await;
    writer.finish(violations.into_iter().flatten().next()).pop().map_or(Ok(()), Err)
}

/// Call this after the workloads. Skips nodes that are down, or whose release lacks the metric.
pub async fn check_link_memory(context: &Context) -> Result<(), Violation> {
    let (cluster, deadline) = (&context.cluster, Instant::now() + TIME_LIMIT);
    let nodes = cluster.nodes.iter().filter(|node| {
        !cluster.is_lost(node.region) && node.process.get().is_some_and(|id| control::exit_of(id).is_none())
    });
    let checks = nodes.map(|node| async move {
        while let Some(bytes) = link_memory_bytes(node).await {
            if bytes == 0 {
                context.count("links: memory freed");
                break;
            }
            if Instant::now() >= deadline {
                let detail = format!("the idle links of {} still hold {bytes} bytes", node.name());
                return Err(Invariant::LinksFreeTheirMemory.violated(detail));
            }
            sleep(POLL_INTERVAL).await;
        }
        Ok(())
    });
    try_join_all(checks).await.map(drop)
}

async fn link_memory_bytes(node: &Node) -> Option<u64> {
    let metrics = timeout(TIME_LIMIT, fetch_metrics(node)).await.ok()?.ok()?;
    metrics.lines().find_map(|line| line.strip_prefix("meridian_link_memory_bytes ")?.parse().ok())
}
