//! Fault 28: a link stays connected but makes no progress, as behind a router that drops only large packets. The stall
//! must show in a metric within seconds and lead to a reconnect.
//!
//! Either the link's stall timeout or an HTTP/2 ping timeout may close the connection. The stalled-time metric rises in
//! both cases, even if the stall timeout has grown through back-off. If the stall timeout closes the connection, the
//! stall count rises first.

use std::time::{Duration, Instant};

use crate::cluster::ClusterSpec;
use crate::error::ChaosError;
use crate::record::PublishLoad;
use crate::scenario::{RunOptions, ScenarioHarness, ScenarioResult};

/// The packet size limit that the fault imposes on the link. Large enough for handshakes, acks and pings, but not for
/// batches.
const MAX_PACKET_BYTES_DURING_FAULT: usize = 250;
/// Ten seconds for detection, plus time for data to become pending and for the metric to be polled.
const STALL_DETECTION_TIMEOUT: Duration = Duration::from_secs(12);
/// Maximum time for a link to mirror the backlog that built up during the previous stall.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(90);

pub fn run(options: RunOptions) -> ScenarioResult {
    let load = PublishLoad { padding_bytes: 1500, ..PublishLoad::default() };
    ScenarioHarness::run(options, ClusterSpec::default(), load, |harness| {
        let eu_node = harness.cluster.first_node_of("eu")?;
        for _ in 0..options.repeat_count(2, 1) {
            wait_for_direct_links(harness, eu_node)?;
            let stats_before = link_stall_stats(harness, eu_node);
            harness
                .cluster
                .wan_simulator
                .update_link(1, 2, |profile| profile.max_packet_bytes = Some(MAX_PACKET_BYTES_DURING_FAULT));
            harness.log_fault("large packets from us to eu vanish");
            let started = Instant::now();
            while !link_stall_stats(harness, eu_node).has_increased_since(&stats_before) {
                if started.elapsed() > STALL_DETECTION_TIMEOUT {
                    return Err(ChaosError::violation(format!(
                        "no metric says within {STALL_DETECTION_TIMEOUT:?} that a link makes no progress: \
                         {stats_before:?} -> {:?}",
                        link_stall_stats(harness, eu_node)
                    )));
                }
                std::thread::sleep(Duration::from_millis(100));
            }
            harness.log_step(format!(
                "noticed after {:.1?}: {stats_before:?} -> {:?}",
                started.elapsed(),
                link_stall_stats(harness, eu_node)
            ));
            std::thread::sleep(Duration::from_secs(if options.is_short_run { 2 } else { 25 }));
            harness.cluster.wan_simulator.update_link(1, 2, |profile| profile.max_packet_bytes = None);
            harness.log_step(format!("large packets pass again: {:?}", link_stall_stats(harness, eu_node)));
        }
        Ok(())
    })
}

/// Link statistics of a node in `eu`: the stalled time and stall count from its metrics, and the number of lost links
/// from its log.
#[derive(Debug)]
struct LinkStallStats {
    stalled_ms: u64,
    stall_count: u64,
    #[expect(dead_code, reason = "shown")]
    lost_link_count: usize,
}

impl LinkStallStats {
    /// Returns whether `stalled_ms` or `stall_count` has risen since `stats_before`. Either can rise first, depending
    /// on what closes the stalled connection.
    fn has_increased_since(&self, stats_before: &Self) -> bool {
        self.stalled_ms > stats_before.stalled_ms || self.stall_count > stats_before.stall_count
    }
}

fn link_stall_stats(harness: &ScenarioHarness, eu_node: usize) -> LinkStallStats {
    let read_metric = |name| harness.cluster.metric_sum(eu_node, name, "").unwrap_or(0.0) as u64;
    LinkStallStats {
        stalled_ms: read_metric("meridian_link_stalled_ms"),
        stall_count: read_metric("meridian_link_stalls"),
        lost_link_count: harness
            .cluster
            .node(eu_node)
            .read_log()
            .matches("lost the mirroring connection")
            .count(),
    }
}

/// Waits until all links of region `eu` have caught up, and `eu` mirrors region `us` directly.
///
/// A link can stall only while it has frames to deliver. Traffic relayed through a third region, which is possible
/// right after start-up, would bypass the faulty link.
fn wait_for_direct_links(harness: &ScenarioHarness, eu_node: usize) -> Result<(), ChaosError> {
    let link_count = harness.cluster.node_count() as u64 - 1;
    let deadline = Instant::now() + CATCH_UP_TIMEOUT;
    while harness.cluster.metric_sum(eu_node, "meridian_link_live", "").unwrap_or(0.0) as u64 != link_count
        || is_link_relayed(harness, eu_node)
    {
        if Instant::now() > deadline {
            return Err(ChaosError::violation(format!(
                "the links of eu are not live within {CATCH_UP_TIMEOUT:?}"
            )));
        }
        std::thread::sleep(Duration::from_millis(100));
    }
    Ok(())
}

/// Returns whether eu receives the events of us through another region, according to its latest log line for that link.
fn is_link_relayed(harness: &ScenarioHarness, eu_node: usize) -> bool {
    let log = harness.cluster.node(eu_node).read_log();
    let is_link_event = |line: &&str| {
        line.contains("region=us")
            && (line.contains("connected to the remote region")
                || line.contains("origin region is reachable again"))
    };
    log.lines()
        .rfind(is_link_event)
        .is_none_or(|line| line.contains("through=") && !line.contains("through=us"))
}
