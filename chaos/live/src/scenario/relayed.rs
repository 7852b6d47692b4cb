//! Tests relaying (fault 30). The link between two regions is down in both directions, so events must flow through a
//! third region. Once the link is restored, events must come directly from their origin again, without duplicates.

use std::time::{Duration, Instant};

use crate::cluster::ClusterSpec;
use crate::error::ChaosError;
use crate::record::{HistoryEntryKind, PublishLoad};
use crate::scenario::{RunOptions, ScenarioHarness, ScenarioResult};

/// Time to detect the dead connection, fail to reach the origin and switch to another region.
const RELAY_START_TIMEOUT: Duration = Duration::from_secs(45);
const RETURN_TO_DIRECT_LINK_TIMEOUT: Duration = Duration::from_secs(60);
const NETWORK_PARTITION_DURATION: Duration = Duration::from_secs(10);
const SHORT_RUN_NETWORK_PARTITION_DURATION: Duration = Duration::from_secs(2);
/// Message that a node logs when it stops using a relay.
const RETURN_TO_DIRECT_LINK_LOG_MESSAGE: &str = "the origin region is reachable again";

pub fn run(options: RunOptions) -> ScenarioResult {
    ScenarioHarness::run(options, ClusterSpec::default(), PublishLoad::default(), |harness| {
        for (region_a, region_b) in
            [(1, 2), (2, 3), (3, 1)].into_iter().take(options.repeat_count(3, 1) as usize)
        {
            let region_names = [harness.region_name(region_a), harness.region_name(region_b)];
            let reconnects_before = [
                harness.count_returns_to_direct_link(region_b),
                harness.count_returns_to_direct_link(region_a),
            ];
            for (from, to) in [(region_a, region_b), (region_b, region_a)] {
                harness.cluster.wan_simulator.update_link(from, to, |profile| profile.is_up = false);
            }
            harness.log_fault(format!("nothing passes between {} and {}", region_names[0], region_names[1]));
            let started = Instant::now();
            let passed_packets_before =
                harness.cluster.wan_simulator.stats(region_a, region_b).forwarded_packets
                    + harness.cluster.wan_simulator.stats(region_b, region_a).forwarded_packets;
            // Wait for events published from now on, because earlier events may have arrived without the relay.
            let first_event_numbers =
                [harness.sent_event_count(&region_names[0]), harness.sent_event_count(&region_names[1])];
            for (index, first_number) in first_event_numbers.into_iter().enumerate() {
                harness.wait_until_event_consumed(
                    &region_names[1 - index],
                    &region_names[index],
                    first_number,
                    started + RELAY_START_TIMEOUT,
                )?;
            }
            harness.log_step(format!("events flow through the third after {:.1?}", started.elapsed()));
            std::thread::sleep(if options.is_short_run {
                SHORT_RUN_NETWORK_PARTITION_DURATION
            } else {
                NETWORK_PARTITION_DURATION
            });
            for index in 0..2 {
                let next_event_number = harness.sent_event_count(&region_names[index]);
                let deadline = Instant::now() + Duration::from_secs(5);
                harness.wait_until_event_consumed(
                    &region_names[1 - index],
                    &region_names[index],
                    next_event_number,
                    deadline,
                )?;
            }
            let packets_after = harness.cluster.wan_simulator.stats(region_a, region_b).forwarded_packets
                + harness.cluster.wan_simulator.stats(region_b, region_a).forwarded_packets;
            if packets_after != passed_packets_before {
                return Err(ChaosError::harness_failure("packets passed a link that is cut"));
            }
            for (from, to) in [(region_a, region_b), (region_b, region_a)] {
                harness.cluster.wan_simulator.update_link(from, to, |profile| profile.is_up = true);
            }
            harness.log_step("healed");
            let healed_at = Instant::now();
            for (region, reconnect_count) in
                [(region_b, reconnects_before[0]), (region_a, reconnects_before[1])]
            {
                while harness.count_returns_to_direct_link(region) == reconnect_count {
                    if healed_at.elapsed() > RETURN_TO_DIRECT_LINK_TIMEOUT {
                        return Err(ChaosError::violation(format!(
                            "{} takes a relay {RETURN_TO_DIRECT_LINK_TIMEOUT:?} after the link was healed",
                            harness.region_name(region)
                        )));
                    }
                    std::thread::sleep(Duration::from_millis(100));
                }
            }
            harness.log_step(format!(
                "both have them from their origins again after {:.1?}",
                healed_at.elapsed()
            ));
        }
        Ok(())
    })
}

impl ScenarioHarness {
    fn region_name(&self, number: u8) -> String {
        self.cluster.regions()[usize::from(number) - 1].clone()
    }

    /// Counts how often the region's nodes have switched from a relay back to the origin.
    fn count_returns_to_direct_link(&self, region: u8) -> usize {
        self.cluster
            .nodes_of(region)
            .into_iter()
            .map(|index| {
                self.cluster.node(index).read_log().matches(RETURN_TO_DIRECT_LINK_LOG_MESSAGE).count()
            })
            .sum()
    }

    /// Counts the events passed to the region's SDK publisher so far.
    fn sent_event_count(&self, region: &str) -> u64 {
        let event_id_prefix = format!("{region}/0/");
        self.recorder
            .count_entries(|kind| matches!(kind, HistoryEntryKind::PublishRequested { event_id, .. } if event_id.starts_with(&event_id_prefix)))
    }

    /// Waits until the consumer in `consumer_region` receives event `number`, or a later one, from the publisher in
    /// `origin_region`.
    fn wait_until_event_consumed(
        &self,
        consumer_region: &str,
        origin_region: &str,
        number: u64,
        deadline: Instant,
    ) -> Result<(), ChaosError> {
        let event_id_prefix = format!("{origin_region}/0/");
        let is_awaited_event = |kind: &HistoryEntryKind| match kind {
            HistoryEntryKind::EventConsumed { consumer, event_id, .. } if consumer == consumer_region => {
                event_id
                    .strip_prefix(&event_id_prefix)
                    .and_then(|number_text| number_text.parse().ok())
                    .is_some_and(|received: u64| received >= number)
            }
            _ => false,
        };
        while self.recorder.count_entries(is_awaited_event) == 0 {
            if Instant::now() > deadline {
                return Err(ChaosError::violation(format!(
                    "{consumer_region} is given nothing new of {origin_region}"
                )));
            }
            std::thread::sleep(Duration::from_millis(100));
        }
        Ok(())
    }
}
