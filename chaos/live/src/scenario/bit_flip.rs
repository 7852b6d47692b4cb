//! Fault 4: bits flip in frames on one node, while intact copies exist in the same or another region. A corrupt frame
//! must never be served, even by an isolated node. It must be repaired from another node and counted in a metric.

use std::time::Duration;

use rand::RngExt as _;
use rustix::process::Signal;

use crate::cluster::DiskKind;
use crate::disk::flip_bit_at;
use crate::error::ChaosError;
use crate::scenario::corruption::{EventOnDisk, uncompressed_load};
use crate::scenario::quorum::three_node_cluster_spec;
use crate::scenario::{RunOptions, ScenarioHarness, ScenarioResult};

/// Number of frames corrupted in each round.
const BIT_FLIPS_PER_REPETITION: usize = 4;
/// Events whose numbers differ by this much are always in different frames, because a batch holds about 2 KiB.
const MIN_EVENTS_BETWEEN_BIT_FLIPS: u64 = 150;
const ISOLATED_NODE_READ_TIMEOUT: Duration = Duration::from_secs(6);
const EXIT_TIMEOUT: Duration = Duration::from_secs(30);

pub fn run(options: RunOptions) -> ScenarioResult {
    ScenarioHarness::run(options, three_node_cluster_spec(DiskKind::Plain), uncompressed_load(), |harness| {
        for round in 0..options.repeat_count(9, 3) {
            let victim = harness.pick_node_to_corrupt(round % 3)?;
            let name = harness.node_name(victim);
            let acked_at = harness
                .wait_acked_and_applied(2 * BIT_FLIPS_PER_REPETITION as u64 * MIN_EVENTS_BETWEEN_BIT_FLIPS)?;
            harness.sleep_random(500);
            match (round / 3) % 3 {
                0 => flip_bit_while_running(harness, victim, acked_at)?,
                1 => flip_bit_while_stopped(harness, victim, acked_at, Signal::TERM)?,
                _ => flip_bit_while_stopped(harness, victim, acked_at, Signal::KILL)?,
            }
            harness.wait_healthy()?;
            harness.log_step(format!("{name} gives everything as it was published"));
        }
        Ok(())
    })
}

/// Corrupts a running node's disk while the node is isolated, then reconnects it for repair.
fn flip_bit_while_running(
    harness: &mut ScenarioHarness,
    victim: usize,
    acked_at: Duration,
) -> Result<(), ChaosError> {
    let name = harness.node_name(victim);
    // Restart first, because a node may serve recently received events from memory and not from the corrupted disk.
    stop_node(harness, victim, Signal::TERM)?;
    harness.restart(&[victim])?;
    harness.wait_healthy()?;
    harness.cluster.isolate_from_nodes(victim)?;
    let metrics_before = harness
        .corruption_metrics(victim)
        .ok_or_else(|| ChaosError::harness_failure(format!("{name} does not answer")))?;
    let corrupted_events = flip_event_bits(harness, victim, acked_at)?;
    let isolated_read = harness.read_and_verify_events(victim, ISOLATED_NODE_READ_TIMEOUT)?;
    let was_served =
        |event: &EventOnDisk| isolated_read.events_by_lane.values().flatten().any(|row| row.id == event.id);
    if let Some(event) = corrupted_events.iter().find(|event| was_served(event)) {
        return Err(ChaosError::violation(format!(
            "{name} gives {}, which is damaged on its disk",
            event.id
        )));
    }
    let quarantined_frames = harness.corruption_metrics(victim).unwrap_or_default().quarantined_frame_count;
    if isolated_read.error.is_none() || quarantined_frames == 0 {
        return Err(ChaosError::violation(format!(
            "{name} has read over what is damaged: {:?}, {quarantined_frames} frames in quarantine",
            isolated_read.error
        )));
    }
    harness.log_step(format!(
        "alone it holds back {quarantined_frames}: {}",
        isolated_read.error.unwrap_or_default()
    ));
    harness.cluster.firewall.unblock_all()?;
    let repaired_frames =
        harness.wait_repaired(victim)?.repaired_frame_count - metrics_before.repaired_frame_count;
    harness.log_step(format!("it is among the others again; {repaired_frames} frames are repaired"));
    if repaired_frames < corrupted_events.len() as u64 {
        return Err(ChaosError::violation(format!(
            "{} frames were hit, {repaired_frames} are counted",
            corrupted_events.len()
        )));
    }
    Ok(())
}

/// Corrupts a stopped node's disk. The damage is detected at start-up or on read.
fn flip_bit_while_stopped(
    harness: &mut ScenarioHarness,
    victim: usize,
    acked_at: Duration,
    signal: Signal,
) -> Result<(), ChaosError> {
    stop_node(harness, victim, signal)?;
    let corrupted_events = flip_event_bits(harness, victim, acked_at)?;
    harness.restart(&[victim])?;
    let repaired_frames = harness.wait_repaired(victim)?.repaired_frame_count;
    let stop_description = if signal == Signal::TERM { "its end in order" } else { "a kill" };
    harness.log_step(format!("it is back after {stop_description}; {repaired_frames} frames are repaired"));
    // Check the count only after a clean stop. After a kill, the index may lack some applied frames, which are then
    // fetched again and not counted as repaired.
    if signal == Signal::TERM && repaired_frames < corrupted_events.len() as u64 {
        return Err(ChaosError::violation(format!(
            "{} frames were hit, {repaired_frames} are counted",
            corrupted_events.len()
        )));
    }
    Ok(())
}

fn stop_node(harness: &mut ScenarioHarness, victim: usize, signal: Signal) -> Result<(), ChaosError> {
    harness.cluster.node_mut(victim).signal(signal);
    harness.cluster.node_mut(victim).wait_for_exit(EXIT_TIMEOUT)
}

/// Flips one bit inside an event in each of several frames.
fn flip_event_bits(
    harness: &mut ScenarioHarness,
    victim: usize,
    acked_at: Duration,
) -> Result<Vec<EventOnDisk>, ChaosError> {
    let mut candidates = harness.locate_events_on_disk(victim, acked_at)?;
    let mut corrupted_events: Vec<EventOnDisk> = Vec::new();
    while corrupted_events.len() < BIT_FLIPS_PER_REPETITION && !candidates.is_empty() {
        let event = candidates.swap_remove(harness.rng.random_range(0..candidates.len()));
        candidates
            .retain(|other| other.event_number.abs_diff(event.event_number) > MIN_EVENTS_BETWEEN_BIT_FLIPS);
        corrupted_events.push(event);
    }
    if corrupted_events.len() < BIT_FLIPS_PER_REPETITION {
        return Err(ChaosError::harness_failure("too few events lie on that disk"));
    }
    for event in &corrupted_events {
        let byte_offset =
            harness.rng.random_range(0..event.id.len() as u64 + 1 + uncompressed_load().padding_bytes as u64);
        flip_bit_at(&event.file, event.file_offset + byte_offset, harness.rng.random_range(0..8))?;
    }
    let ids: Vec<&str> = corrupted_events.iter().map(|event| event.id.as_str()).collect();
    harness.log_fault(format!(
        "on {}: a bit flips in the frames of {}",
        harness.node_name(victim),
        ids.join(", ")
    ));
    Ok(corrupted_events)
}
