//! Helpers for scenarios with a replicated region: finding leaders, waiting for health and measuring stalls.

use std::time::{Duration, Instant};

use crate::cluster::{ClusterSpec, DiskKind, ShardLeadership};
use crate::error::ChaosError;
use crate::invariants::longest_publisher_stall;
use crate::scenario::ScenarioHarness;

/// Number of the region that has several nodes.
pub const US_REGION: u8 = 1;
const REGION_HEALTHY_TIMEOUT: Duration = Duration::from_secs(60);
/// A lane counts as available if it had an ack within this time.
const MAX_RECENT_ACK_AGE: Duration = Duration::from_millis(400);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Returns a cluster spec with a three-node region and a second region that mirrors it.
pub fn three_node_cluster_spec(disk: DiskKind) -> ClusterSpec {
    ClusterSpec::replicated_region_with_mirror(3, disk)
}

impl ScenarioHarness {
    pub(super) fn node_name(&self, index: usize) -> String {
        self.cluster.node(index).name.clone()
    }

    /// Waits until the region's nodes agree on all leaders.
    pub(super) fn wait_healthy(&self) -> Result<ShardLeadership, ChaosError> {
        self.cluster.wait_healthy(US_REGION, REGION_HEALTHY_TIMEOUT)
    }

    /// Waits until the region is healthy and returns the node that leads the most shards.
    pub(super) fn wait_for_node_leading_most_shards(&self) -> Result<usize, ChaosError> {
        self.wait_healthy()?.node_leading_most_shards().ok_or_else(|| ChaosError::violation("nobody leads"))
    }

    /// Returns the region's nodes other than `excluded`.
    pub(super) fn other_nodes(&self, excluded: usize) -> Vec<usize> {
        self.cluster.nodes_of(US_REGION).into_iter().filter(|index| *index != excluded).collect()
    }

    /// Returns the longest time without an ack in any lane of the region's publisher, from `since` onwards.
    pub(super) fn longest_ack_stall_since(&self, since: Duration) -> Result<Duration, ChaosError> {
        Ok(longest_publisher_stall(&self.recorder.entries()?, "us/0", since, self.recorder.elapsed()))
    }

    /// Waits until every lane of the region's publisher has acks later than `since`. Returns the longest stall.
    ///
    /// # Errors
    /// Fails on timeout.
    pub(super) fn wait_acks_resume(
        &self,
        since: Duration,
        timeout: Duration,
    ) -> Result<Duration, ChaosError> {
        let deadline = Instant::now() + timeout;
        loop {
            let now = self.recorder.elapsed();
            // Wait twice `MAX_RECENT_ACK_AGE`, so that an ack in flight at the time of the fault does not count as
            // recovery.
            if now > since + 2 * MAX_RECENT_ACK_AGE {
                let entries = self.recorder.entries()?;
                // The region has recovered if every lane has a recent ack, because any recent ack was sent after the
                // fault.
                if longest_publisher_stall(&entries, "us/0", now, now) < MAX_RECENT_ACK_AGE {
                    return Ok(longest_publisher_stall(&entries, "us/0", since, now));
                }
            }
            if Instant::now() > deadline {
                let stall_duration = self.longest_ack_stall_since(since)?;
                return Err(ChaosError::violation(format!(
                    "a lane has no acknowledgement for {stall_duration:.1?}, the fault being {:.1?} ago",
                    now.saturating_sub(since)
                )));
            }
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    /// Checks that the region acknowledges nothing for `duration`.
    pub(super) fn expect_no_acks(&self, duration: Duration) -> Result<(), ChaosError> {
        let acks_before = self.count_region_acks("us");
        std::thread::sleep(duration);
        let new_ack_count = self.count_region_acks("us") - acks_before;
        if new_ack_count == 0 {
            Ok(())
        } else {
            Err(ChaosError::violation(format!("{new_ack_count} acknowledgements came meanwhile")))
        }
    }

    /// Logs and records the duration of a stall.
    pub(super) fn log_ack_stall(&self, label: &str, stall: Duration) {
        self.log_step(format!("{label}: {:.2} s without an ack", stall.as_secs_f64()));
    }
}
