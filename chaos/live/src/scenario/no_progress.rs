//! Fault 28: a link stays connected but makes no progress, as behind a router that drops only large packets. The stall
//! must show in a metric within seconds and lead to a reconnect.
//!
//! The stalled time rises whether the link or HTTP/2 pings close the connection, however long the link's timeout has
//! grown. If the link closes it, the stall count rises first.

use std::time::{Duration, Instant};

use crate::cluster::ClusterSpec;
use crate::error::ChaosError;
use crate::record::PublishLoad;
use crate::scenario::{Harness, RunOptions, ScenarioResult};

/// Large enough for handshakes, acks and pings, but not for batches.
const MAX_PACKET_BYTES: usize = 250;
/// Ten seconds for detection, plus time for data to become pending and for the metric to be polled.
const DETECTION_TIMEOUT: Duration = Duration::from_secs(12);
/// Allows time to mirror the backlog from the previous stall.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(90);

pub fn run(options: RunOptions) -> ScenarioResult {
    let load = PublishLoad { padding_bytes: 1500, ..PublishLoad::default() };
    Harness::run(options, ClusterSpec::default(), load, |harness| {
        let eu_node = harness.cluster.first_node_of("eu")?;
        for _ in 0..options.rounds(2, 1) {
            wait_links_live(harness, eu_node)?;
            let stats_before = stall_stats(harness, eu_node);
            harness.cluster.relay.update(1, 2, |profile| profile.max_packet_bytes = Some(MAX_PACKET_BYTES));
            harness.log_fault("large packets from us to eu vanish");
            let started = Instant::now();
            while !stall_stats(harness, eu_node).has_risen_since(&stats_before) {
                if started.elapsed() > DETECTION_TIMEOUT {
                    return Err(ChaosError::violation(format!(
                        "no metric says within {DETECTION_TIMEOUT:?} that a link makes no progress: \
                         {stats_before:?} -> {:?}",
                        stall_stats(harness, eu_node)
                    )));
                }
                std::thread::sleep(Duration::from_millis(100));
            }
            harness.log_step(format!(
                "noticed after {:.1?}: {stats_before:?} -> {:?}",
                started.elapsed(),
                stall_stats(harness, eu_node)
            ));
            std::thread::sleep(Duration::from_secs(if options.short { 2 } else { 25 }));
            harness.cluster.relay.update(1, 2, |profile| profile.max_packet_bytes = None);
            harness.log_step(format!("large packets pass again: {:?}", stall_stats(harness, eu_node)));
        }
        Ok(())
    })
}

/// The stalled time and stall count from eu's metrics, and the number of lost links from its log.
#[derive(Debug)]
struct StallStats {
    stalled_ms: u64,
    stall_count: u64,
    #[expect(dead_code, reason = "shown")]
    lost_links: usize,
}

impl StallStats {
    /// Returns whether either metric has risen. Which rises first depends on what closes the connection.
    fn has_risen_since(&self, stats_before: &Self) -> bool {
        self.stalled_ms > stats_before.stalled_ms || self.stall_count > stats_before.stall_count
    }
}

fn stall_stats(harness: &Harness, eu_node: usize) -> StallStats {
    let metric = |name| harness.cluster.metric(eu_node, name, "").unwrap_or(0.0) as u64;
    StallStats {
        stalled_ms: metric("meridian_link_stalled_ms"),
        stall_count: metric("meridian_link_stalls"),
        lost_links: harness.cluster.node(eu_node).log().matches("lost the mirroring connection").count(),
    }
}

/// Waits until both links of eu have caught up and eu reads from us directly. A stall needs pending progress, and
/// traffic relayed through a third region (possible right after start-up) bypasses the faulty link.
fn wait_links_live(harness: &Harness, eu_node: usize) -> Result<(), ChaosError> {
    let link_count = harness.cluster.node_count() as u64 - 1;
    let deadline = Instant::now() + CATCH_UP_TIMEOUT;
    while harness.cluster.metric(eu_node, "meridian_link_live", "").unwrap_or(0.0) as u64 != link_count
        || is_relayed(harness, eu_node)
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
fn is_relayed(harness: &Harness, eu_node: usize) -> bool {
    let log = harness.cluster.node(eu_node).log();
    let is_link_event = |line: &&str| {
        line.contains("region=us")
            && (line.contains("connected to the remote region")
                || line.contains("origin region is reachable again"))
    };
    log.lines()
        .rfind(is_link_event)
        .is_none_or(|line| line.contains("through=") && !line.contains("through=us"))
}
