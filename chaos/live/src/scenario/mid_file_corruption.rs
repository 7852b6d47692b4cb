//! Fault 6: a range in the middle of a node's volume is corrupted, with intact frames after it. Nothing may be
//! truncated: the later frames must stay, and the damaged ones must be repaired from another node.

use std::collections::BTreeMap;
use std::time::Duration;

use meridian_sdk::LaneExtent;
use rand::RngExt as _;
use rustix::process::Signal;

use crate::cluster::DiskKind;
use crate::disk::overwrite_random;
use crate::error::ChaosError;
use crate::scenario::corruption::{EventOnDisk, uncompressed_load};
use crate::scenario::quorum::three_node_spec;
use crate::scenario::{Harness, RunOptions, ScenarioResult};

/// Upper limit of the corrupted range, large enough to hit the headers of write rounds as well as events.
const MAX_CORRUPT_BYTES: usize = 96 << 10;
const MIN_CORRUPT_BYTES: usize = 512;
/// Minimum number of intact events after the damage.
const MIN_EVENTS_AFTER: usize = 60;
const ISOLATED_READ_TIMEOUT: Duration = Duration::from_secs(5);
const EXIT_TIMEOUT: Duration = Duration::from_secs(30);

pub fn run(options: RunOptions) -> ScenarioResult {
    Harness::run(options, three_node_spec(DiskKind::Plain), uncompressed_load(), |harness| {
        for round in 0..options.rounds(6, 3) {
            // The first three rounds stop each kind of victim gracefully. Later rounds kill nodes of the three-node
            // region.
            let is_graceful_stop = round < 3;
            let victim = harness.pick_victim(if is_graceful_stop { round } else { round % 2 })?;
            let name = harness.node_name(victim);
            let acked_at = harness.wait_applied(8 * MIN_EVENTS_AFTER as u64)?;
            harness.sleep_random(500);
            let extents_before = harness.extents(victim)?;
            harness.cluster.node_mut(victim).signal(if is_graceful_stop {
                Signal::TERM
            } else {
                Signal::KILL
            });
            harness.cluster.node_mut(victim).wait_exit(EXIT_TIMEOUT)?;
            let later_event = corrupt_middle(harness, victim, acked_at)?;
            // A single-node region can serve by itself, so isolate it at first to prevent repair.
            let is_isolated = is_graceful_stop && harness.is_only_node(victim);
            if is_isolated {
                harness.cluster.isolate_from_nodes(victim)?;
            }
            harness.cluster.launch(victim)?;
            if is_graceful_stop {
                // After a graceful stop, the index covers everything that the node had.
                check_not_truncated(harness, victim, &extents_before)?;
            }
            if is_isolated {
                check_reads_past_damage(harness, victim, &later_event)?;
                harness.cluster.firewall.unblock_all()?;
            }
            harness.cluster.wait_all_ready()?;
            let repaired_frames = harness.wait_repaired(victim)?.repaired_frames;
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
    harness: &Harness,
    victim: usize,
    extents_before: &BTreeMap<String, LaneExtent>,
) -> Result<(), ChaosError> {
    let current = harness.extents(victim)?;
    for (lane, previous) in extents_before {
        if current
            .get(lane)
            .is_none_or(|current| current.end < previous.end || current.start > previous.start)
        {
            let (name, current) = (harness.node_name(victim), current.get(lane));
            return Err(ChaosError::violation(format!(
                "{name} held {previous:?} of {lane}, and after the damage {current:?}"
            )));
        }
    }
    Ok(())
}

/// Checks that the node reads the events after the damage and withholds the damaged ones.
fn check_reads_past_damage(
    harness: &Harness,
    victim: usize,
    later_event: &EventOnDisk,
) -> Result<(), ChaosError> {
    let name = harness.node_name(victim);
    let extents = harness.extents(victim)?;
    let extent = extents
        .get(&later_event.lane)
        .ok_or_else(|| ChaosError::violation(format!("{name} has no such lane")))?;
    let read = harness.digest(victim, extent.lane, later_event.lane_offset + 1, extent.end)?;
    if read.damaged.is_some() || read.events == 0 {
        return Err(ChaosError::violation(format!(
            "{name} does not read what lies behind the damage, from {} of {} on: {read:?}",
            later_event.lane_offset + 1,
            later_event.lane
        )));
    }
    let node_read = harness.read_checked(victim, ISOLATED_READ_TIMEOUT)?;
    let quarantined = harness.damage_metrics(victim).unwrap_or_default().quarantined_frames;
    if node_read.error.is_none() || quarantined == 0 {
        return Err(ChaosError::violation(format!(
            "{name} has read over what is damaged: {quarantined} in quarantine"
        )));
    }
    harness.log_step(format!(
        "alone it holds back {quarantined} frames, and reads {} events behind them",
        read.events
    ));
    Ok(())
}

/// Corrupts a range that starts at an event, and returns an intact event after it.
fn corrupt_middle(
    harness: &mut Harness,
    victim: usize,
    acked_at: Duration,
) -> Result<EventOnDisk, ChaosError> {
    let located_events = harness.locate_events(victim, acked_at)?;
    // Pick the file with the most events, or the newest on a tie.
    let mut files: Vec<&[EventOnDisk]> = located_events.chunk_by(|a, b| a.file == b.file).collect();
    files.sort_by_key(|events| events.len());
    let events = files.pop().unwrap_or_default();
    if events.len() < 4 * MIN_EVENTS_AFTER {
        return Err(ChaosError::tool(format!("only {} events lie in one file of that disk", events.len())));
    }
    let first_corrupted = &events[harness.rng.random_range(events.len() / 8..events.len() / 2)];
    let intact_event = &events[events.len() - MIN_EVENTS_AFTER];
    let max_bytes =
        usize::try_from(intact_event.file_offset - first_corrupted.file_offset).unwrap_or(usize::MAX);
    let bytes = harness.rng.random_range(MIN_CORRUPT_BYTES..=MAX_CORRUPT_BYTES).min(max_bytes);
    overwrite_random(&first_corrupted.file, first_corrupted.file_offset, bytes, &mut harness.rng)?;
    let end = first_corrupted.file_offset + bytes as u64;
    let corrupted_events =
        events.iter().filter(|event| (first_corrupted.file_offset..end).contains(&event.file_offset)).count();
    harness.log_fault(format!(
        "on {}: {bytes} bytes are garbled in the middle of {}, with {corrupted_events} events of us in them and {} after them",
        harness.node_name(victim),
        first_corrupted.file.file_name().unwrap_or_default().to_string_lossy(),
        events.iter().filter(|event| event.file_offset >= end).count()
    ));
    Ok(intact_event.clone())
}
