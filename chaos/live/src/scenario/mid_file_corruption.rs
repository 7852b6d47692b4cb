//! Scenario in which a range in the middle of a node's volume is corrupted, with intact frames after it (fault 6).
//! Nothing may be truncated: the later frames must stay, and the damaged frames must be repaired from another node.

use std::collections::BTreeMap;
use std::time::Duration;

use meridian_sdk::LaneExtent;
use rand::RngExt as _;
use rustix::process::Signal;

use crate::cluster::DiskKind;
use crate::disk::overwrite_with_random_bytes;
use crate::error::ChaosError;
use crate::scenario::corruption::{EventOnDisk, uncompressed_load};
use crate::scenario::quorum::three_node_cluster_spec;
use crate::scenario::{RunOptions, ScenarioHarness, ScenarioResult};

/// Maximum length of the corrupted range. It is large enough to cover the headers of write rounds as well as events.
const MAX_CORRUPT_BYTES: usize = 96 << 10;
const MIN_CORRUPT_BYTES: usize = 512;
/// Minimum number of intact events after the damage.
const MIN_EVENTS_AFTER_DAMAGE: usize = 60;
const ISOLATED_NODE_READ_TIMEOUT: Duration = Duration::from_secs(5);
const EXIT_TIMEOUT: Duration = Duration::from_secs(30);

pub fn run(options: RunOptions) -> ScenarioResult {
    ScenarioHarness::run(options, three_node_cluster_spec(DiskKind::Plain), uncompressed_load(), |harness| {
        for round in 0..options.repeat_count(6, 3) {
            // The first three rounds stop a node gracefully, one round for each kind of node that `pick_node_to_corrupt`
            // selects. Later rounds kill nodes of the three-node region.
            let is_graceful_stop = round < 3;
            let victim = harness.pick_node_to_corrupt(if is_graceful_stop { round } else { round % 2 })?;
            let name = harness.node_name(victim);
            let acked_at = harness.wait_acked_and_applied(8 * MIN_EVENTS_AFTER_DAMAGE as u64)?;
            harness.sleep_random(500);
            let extents_before = harness.lane_extents(victim)?;
            harness.cluster.node_mut(victim).signal(if is_graceful_stop {
                Signal::TERM
            } else {
                Signal::KILL
            });
            harness.cluster.node_mut(victim).wait_for_exit(EXIT_TIMEOUT)?;
            let later_event = corrupt_middle_of_file(harness, victim, acked_at)?;
            // Isolate the node at first, so that the test can read the damaged data before another region repairs it.
            // This works only in a single-node region, which can serve reads while isolated.
            let is_isolated = is_graceful_stop && harness.is_alone_in_region(victim);
            if is_isolated {
                harness.cluster.isolate_from_nodes(victim)?;
            }
            harness.cluster.launch(victim)?;
            if is_graceful_stop {
                // After a graceful stop, the index covers every event that the node had, so the corruption must not
                // have shortened any lane.
                check_not_truncated(harness, victim, &extents_before)?;
            }
            if is_isolated {
                check_reads_past_damage(harness, victim, &later_event)?;
                harness.cluster.firewall.unblock_all()?;
            }
            harness.cluster.wait_all_ready()?;
            let repaired_frames = harness.wait_repaired(victim)?.repaired_frame_count;
            harness.log_step(format!(
                "{name} gives everything as it was published; {repaired_frames} frames are repaired"
            ));
            if is_graceful_stop && repaired_frames == 0 {
                return Err(ChaosError::violation("what was damaged is not counted as repaired"));
            }
            harness.wait_healthy()?;
        }
        Ok(())
    })
}

/// Checks that the node's lanes still cover the ranges in `extents_before`.
fn check_not_truncated(
    harness: &ScenarioHarness,
    victim: usize,
    extents_before: &BTreeMap<String, LaneExtent>,
) -> Result<(), ChaosError> {
    let current_extents = harness.lane_extents(victim)?;
    for (lane, previous) in extents_before {
        if current_extents
            .get(lane)
            .is_none_or(|current| current.end < previous.end || current.start > previous.start)
        {
            let (name, current) = (harness.node_name(victim), current_extents.get(lane));
            return Err(ChaosError::violation(format!(
                "{name} held {previous:?} of {lane}, and after the damage {current:?}"
            )));
        }
    }
    Ok(())
}

/// Checks that the node reads the events after the damage and withholds the damaged ones.
fn check_reads_past_damage(
    harness: &ScenarioHarness,
    victim: usize,
    event_after_damage: &EventOnDisk,
) -> Result<(), ChaosError> {
    let name = harness.node_name(victim);
    let extents = harness.lane_extents(victim)?;
    let extent = extents
        .get(&event_after_damage.lane)
        .ok_or_else(|| ChaosError::violation(format!("{name} has no such lane")))?;
    let digest_after_damage =
        harness.request_digest(victim, extent.lane, event_after_damage.lane_offset + 1, extent.end)?;
    if digest_after_damage.damaged.is_some() || digest_after_damage.events == 0 {
        return Err(ChaosError::violation(format!(
            "{name} does not read what lies behind the damage, from {} of {} on: {digest_after_damage:?}",
            event_after_damage.lane_offset + 1,
            event_after_damage.lane
        )));
    }
    let read_outcome = harness.read_and_verify_events(victim, ISOLATED_NODE_READ_TIMEOUT)?;
    let quarantined_frames = harness.corruption_metrics(victim).unwrap_or_default().quarantined_frame_count;
    if read_outcome.error.is_none() || quarantined_frames == 0 {
        return Err(ChaosError::violation(format!(
            "{name} has read over what is damaged: {quarantined_frames} in quarantine"
        )));
    }
    harness.log_step(format!(
        "alone it holds back {quarantined_frames} frames, and reads {} events behind them",
        digest_after_damage.events
    ));
    Ok(())
}

/// Corrupts a byte range in the middle of a volume file, starting at an event. Returns an intact event that follows the
/// range.
fn corrupt_middle_of_file(
    harness: &mut ScenarioHarness,
    victim: usize,
    acked_at: Duration,
) -> Result<EventOnDisk, ChaosError> {
    let located_events = harness.locate_events_on_disk(victim, acked_at)?;
    // Pick the file with the most events, or the newest on a tie.
    let mut files: Vec<&[EventOnDisk]> = located_events.chunk_by(|a, b| a.file == b.file).collect();
    files.sort_by_key(|events| events.len());
    let events = files.pop().unwrap_or_default();
    if events.len() < 4 * MIN_EVENTS_AFTER_DAMAGE {
        return Err(ChaosError::harness_failure(format!(
            "only {} events lie in one file of that disk",
            events.len()
        )));
    }
    let first_corrupted_event = &events[harness.rng.random_range(events.len() / 8..events.len() / 2)];
    let intact_event = &events[events.len() - MIN_EVENTS_AFTER_DAMAGE];
    let max_bytes =
        usize::try_from(intact_event.file_offset - first_corrupted_event.file_offset).unwrap_or(usize::MAX);
    let corrupt_byte_count = harness.rng.random_range(MIN_CORRUPT_BYTES..=MAX_CORRUPT_BYTES).min(max_bytes);
    overwrite_with_random_bytes(
        &first_corrupted_event.file,
        first_corrupted_event.file_offset,
        corrupt_byte_count,
        &mut harness.rng,
    )?;
    let corruption_end_offset = first_corrupted_event.file_offset + corrupt_byte_count as u64;
    let corrupted_events = events
        .iter()
        .filter(|event| {
            (first_corrupted_event.file_offset..corruption_end_offset).contains(&event.file_offset)
        })
        .count();
    harness.log_fault(format!(
        "on {}: {corrupt_byte_count} bytes are garbled in the middle of {}, with {corrupted_events} events of us in them and {} after them",
        harness.node_name(victim),
        first_corrupted_event.file.file_name().unwrap_or_default().to_string_lossy(),
        events.iter().filter(|event| event.file_offset >= corruption_end_offset).count()
    ));
    Ok(intact_event.clone())
}
