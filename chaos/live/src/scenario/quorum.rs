//! Helpers for scenarios with a replicated region: finding leaders, waiting for health and measuring stalls.

use std::time::{Duration, Instant};

use crate::laws::longest_stall;
use crate::scenario::Stage;
use crate::trouble::Trouble;
use crate::world::{DiskKind, Leading, Plan};

/// Number of the region that has several nodes.
pub const US: u8 = 1;
const WELL_WITHIN: Duration = Duration::from_secs(60);
/// A lane counts as available if it had an ack within this time.
const FLOWS: Duration = Duration::from_millis(400);
const LOOK_EVERY: Duration = Duration::from_millis(20);

/// Returns a cluster spec with a three-node region and a second region that mirrors it.
pub fn plan(disk: DiskKind) -> Plan {
    Plan::quorum(3, disk)
}

impl Stage {
    pub(super) fn name(&self, index: usize) -> String {
        self.world.node(index).name.clone()
    }

    /// Waits until the region's nodes agree on all leaders.
    pub(super) fn wait_well(&self) -> Result<Leading, Trouble> {
        self.world.wait_well(US, WELL_WITHIN)
    }

    /// Waits until the region is healthy and returns the node that leads the most shards.
    pub(super) fn leader(&self) -> Result<usize, Trouble> {
        self.wait_well()?.most().ok_or_else(|| Trouble::broken("nobody leads"))
    }

    /// Returns the region's nodes other than `excluded`.
    pub(super) fn others(&self, than: usize) -> Vec<usize> {
        self.world.nodes_of(US).into_iter().filter(|index| *index != than).collect()
    }

    /// Returns the longest time without an ack in any lane of the region's publisher, from `since` onwards.
    pub(super) fn stall(&self, since: Duration) -> Result<Duration, Trouble> {
        Ok(longest_stall(&self.recorder.entries()?, "us/0", since, self.recorder.elapsed()))
    }

    /// Waits until every lane of the region's publisher has acks later than `since`. Returns the longest stall.
    ///
    /// # Errors
    /// Fails on timeout.
    pub(super) fn wait_flows(&self, since: Duration, within: Duration) -> Result<Duration, Trouble> {
        let until = Instant::now() + within;
        loop {
            let now = self.recorder.elapsed();
            // Wait two windows, so that an ack in flight at the time of the fault does not count as recovery.
            if now > since + 2 * FLOWS {
                let entries = self.recorder.entries()?;
                // Every lane has a recent ack, which therefore came after the fault.
                if longest_stall(&entries, "us/0", now, now) < FLOWS {
                    return Ok(longest_stall(&entries, "us/0", since, now));
                }
            }
            if Instant::now() > until {
                let stall = self.stall(since)?;
                return Err(Trouble::broken(format!(
                    "a lane has no acknowledgement for {stall:.1?}, the fault being {:.1?} ago",
                    now.saturating_sub(since)
                )));
            }
            std::thread::sleep(LOOK_EVERY);
        }
    }

    /// Checks that the region acknowledges nothing for `duration`.
    pub(super) fn no_acks(&self, during: Duration) -> Result<(), Trouble> {
        let before = self.acks_of("us");
        std::thread::sleep(during);
        let more = self.acks_of("us") - before;
        if more == 0 {
            Ok(())
        } else {
            Err(Trouble::broken(format!("{more} acknowledgements came meanwhile")))
        }
    }

    /// Logs and records the duration of a stall.
    pub(super) fn figure(&self, what: &str, stall: Duration) {
        self.step(format!("{what}: {:.2} s without an ack", stall.as_secs_f64()));
    }
}
