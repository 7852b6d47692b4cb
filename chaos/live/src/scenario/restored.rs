//! Fault 22: a region permanently loses two of its three disks and an operator restores the region.
//!
//! The restored region must mirror all of its earlier events that any surviving node has, and write new events under
//! its next incarnation. If the catalog has no majority, the restore and every manual workaround must be rejected, and
//! the region only serves reads. The old disks must be rejected permanently.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use meridian_sdk::v1::GetTopologyRequest;
use meridian_sdk::v1::cluster_service_client::ClusterServiceClient;
use rand::seq::SliceRandom as _;

use crate::cluster::{ClusterSpec, CommandOutput};
use crate::error::{ChaosError, Context as _};
use crate::invariants::AcceptedLoss;
use crate::record::{HistoryEntryKind, PublishLoad, StoredEvent, read_stream_from_node};
use crate::scenario::harness::{PARTITIONS, STREAM};
use crate::scenario::quorum::US_REGION;
use crate::scenario::raw::RawGrpcClient;
use crate::scenario::{RunOptions, ScenarioHarness, ScenarioResult};
use crate::shell::run_program;

/// Number of the region's nodes that lose their disks.
const LOST_DISK_COUNT: usize = 2;
const RESTORE_REPETITIONS: u8 = 2;
/// Error reason when the catalog has no majority.
const CATALOG_UNAVAILABLE_REASON: &str = "CATALOG_UNAVAILABLE";
const READ_TIMEOUT: Duration = Duration::from_secs(30);
const NO_ACK_CHECK_DURATION: Duration = Duration::from_secs(3);
/// Time for which a manual workaround is watched to confirm that it fails.
const WORKAROUND_FAILURE_CHECK_DURATION: Duration = Duration::from_secs(12);
const PUBLISH_RESUME_TIMEOUT: Duration = Duration::from_secs(90);
const OPERATOR_ACTION_TIMEOUT: Duration = Duration::from_secs(40);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
const PUBLISH_ATTEMPT_INTERVAL: Duration = Duration::from_millis(300);

/// The permanent loss of two nodes' disks in one region.
struct DiskLoss {
    /// Indexes of the affected nodes.
    lost_nodes: Vec<usize>,
    /// The incarnation in which the disks were lost.
    incarnation: u32,
    /// The events that the region's surviving node serves.
    surviving_events: BTreeMap<String, Vec<StoredEvent>>,
}

/// Returns a cluster with five catalog voters, so that the catalog keeps its majority after losing two disks.
fn cluster_spec(spare_node_count: u8) -> ClusterSpec {
    ClusterSpec { nodes_per_region: vec![3, 1], spare_node_count, ..ClusterSpec::default() }
}

/// Destroys two of a region's disks and restores the region under load, then does the same to the restored region.
pub fn restore_under_load(options: RunOptions) -> ScenarioResult {
    ScenarioHarness::run(
        options,
        cluster_spec(RESTORE_REPETITIONS * LOST_DISK_COUNT as u8),
        PublishLoad::default(),
        |harness| {
            let mut lost_nodes = Vec::new();
            for round in 0..options.repeat_count(RESTORE_REPETITIONS.into(), 1) {
                let mut nodes = harness.cluster.nodes_of(US_REGION);
                if round == 0 {
                    nodes.shuffle(&mut harness.rng);
                }
                // Destroy the disks of the newest nodes. After the first iteration, these are the nodes that the
                // previous iteration added.
                let loss = lose_disks(harness, nodes.split_off(nodes.len() - LOST_DISK_COUNT))?;
                add_spare_nodes(harness)?;
                let started = Instant::now();
                let (first_output, second_output) = restore_concurrently(harness, &loss)?;
                if !first_output.success && !second_output.success {
                    return Err(ChaosError::violation(format!(
                        "it is not restored: {}\n{}",
                        first_output.stdout_and_stderr, second_output.stdout_and_stderr
                    )));
                }
                check_new_incarnation(harness, &loss, started)?;
                lost_nodes.extend(loss.lost_nodes.iter().copied());
                // Include the disks lost in earlier rounds.
                check_old_disks_rejected(harness, &lost_nodes)?;
            }
            Ok(())
        },
    )
}

/// Loses two disks while the WAN is down, so the restore must wait until the catalog is reachable.
pub fn lose_disks_while_wan_down(options: RunOptions) -> ScenarioResult {
    ScenarioHarness::run(options, cluster_spec(LOST_DISK_COUNT as u8), PublishLoad::default(), |harness| {
        let mut nodes = harness.cluster.nodes_of(US_REGION);
        nodes.shuffle(&mut harness.rng);
        harness.cluster.wan_simulator.update_all_links(|profile| profile.is_up = false);
        harness.log_fault("the WAN is down");
        // Publish while the WAN is down, so that no other region has these events.
        harness.wait_for_region_acks("us", 200, Duration::from_secs(20))?;
        let loss = lose_disks(harness, nodes.split_off(nodes.len() - LOST_DISK_COUNT))?;
        let acks_before_restore = harness.count_region_acks("us");
        let output = run_restore_command(harness, &loss)?;
        expect_rejected("a restore without a majority of the catalog", &output, CATALOG_UNAVAILABLE_REASON)?;
        harness.log_step(format!("refused: {}", output.stdout_and_stderr.lines().last().unwrap_or_default()));
        for workaround in
            [OperatorWorkaround::FreshDisks, OperatorWorkaround::CopiedDisk, OperatorWorkaround::NewNodes]
        {
            try_operator_workaround(harness, &loss, workaround)?;
            check_region_read_only(harness, &loss)?;
        }
        if harness.count_region_acks("us") > acks_before_restore {
            return Err(ChaosError::violation(
                "a region without its majority and without a catalog acknowledges",
            ));
        }
        harness.cluster.wan_simulator.update_all_links(|profile| profile.is_up = true);
        harness.log_step("the WAN is back");
        add_spare_nodes(harness)?;
        let started = Instant::now();
        retry_until_success("the restore", OPERATOR_ACTION_TIMEOUT, || run_restore_command(harness, &loss))?;
        check_new_incarnation(harness, &loss, started)?;
        check_old_disks_rejected(harness, &loss.lost_nodes)
    })
}

/// Kills `lost_nodes` simultaneously under load and removes their disks. Records the data that the surviving nodes
/// still have.
fn lose_disks(harness: &mut ScenarioHarness, lost_nodes: Vec<usize>) -> Result<DiskLoss, ChaosError> {
    harness.wait_healthy()?;
    harness.wait_for_region_acks("us", 100, Duration::from_secs(30))?;
    harness.sleep_random(700);
    let incarnation = fetch_region_incarnation(harness)?;
    harness.cluster.kill(&lost_nodes)?;
    let names: Vec<String> = lost_nodes.iter().map(|index| harness.node_name(*index)).collect();
    for index in &lost_nodes {
        harness.cluster.retire_node(*index)?;
        let (data_dir, backup) =
            (harness.cluster.node(*index).data_dir(), data_dir_backup_path(harness, *index));
        std::fs::rename(&data_dir, &backup).context(data_dir.display())?;
    }
    harness.log_fault(format!("the disks of {} are gone", names.join(" and ")));
    // Let in-flight acks and frames arrive.
    std::thread::sleep(Duration::from_millis(500));
    let incarnation_ended_at_micros = harness.recorder.elapsed().as_micros() as u64;
    harness.expect_no_acks(NO_ACK_CHECK_DURATION)?;
    let (origin, mut surviving_events, mut survivor_lanes) =
        (format!("r{US_REGION}.{incarnation}"), BTreeMap::new(), BTreeMap::new());
    for index in harness.cluster.active_nodes() {
        let node_contents = read_stream_from_node(&harness.cluster, index, STREAM, READ_TIMEOUT)?;
        if let Some(error) = node_contents.error {
            return Err(ChaosError::violation(format!(
                "{} is not read to its end: {error}",
                harness.node_name(index)
            )));
        }
        if harness.cluster.node(index).region_and_node_number().0 == US_REGION {
            survivor_lanes.clone_from(&node_contents.events_by_lane);
        }
        for (lane, rows) in
            node_contents.events_by_lane.into_iter().filter(|(lane, _)| lane.ends_with(&format!("@{origin}")))
        {
            let longest_copy: &mut Vec<StoredEvent> = surviving_events.entry(lane).or_default();
            if rows.len() > longest_copy.len() {
                *longest_copy = rows;
            }
        }
    }
    let events: usize = surviving_events.values().map(Vec::len).sum();
    harness.log_step(format!("{events} events of {origin} are held by somebody who is left"));
    harness.accepted_losses.push(AcceptedLoss {
        origin,
        region: "us".to_owned(),
        surviving_events,
        incarnation_ended_at_micros,
    });
    Ok(DiskLoss { lost_nodes, incarnation, surviving_events: survivor_lanes })
}

fn data_dir_backup_path(harness: &ScenarioHarness, index: usize) -> PathBuf {
    harness.cluster.node(index).data_dir().with_extension("aside")
}

/// Returns the region's incarnation as reported by one of its nodes.
fn fetch_region_incarnation(harness: &ScenarioHarness) -> Result<u32, ChaosError> {
    let endpoint = harness.cluster.endpoints(US_REGION).into_iter().next();
    let endpoint = endpoint.ok_or_else(|| ChaosError::harness_failure("no node is in use"))?;
    harness.cluster.client_runtime.run(async move {
        let mut client = ClusterServiceClient::connect(endpoint).await.context("connecting")?;
        let topology = client.get_topology(GetTopologyRequest {}).await.context("topology")?.into_inner();
        let row = topology.regions.iter().find(|row| row.id == u32::from(US_REGION));
        row.map(|row| row.incarnation).ok_or_else(|| ChaosError::violation("the region is not known"))
    })?
}

/// Returns the IDs of `nodes` and the endpoints of all active nodes, both comma-separated.
fn node_ids_and_endpoints(harness: &ScenarioHarness, nodes: &[usize]) -> (String, String) {
    let node_ids: Vec<String> = nodes.iter().map(|index| (index + 1).to_string()).collect();
    let endpoints: Vec<String> =
        harness.cluster.active_nodes().into_iter().map(|index| harness.cluster.endpoint(index)).collect();
    (node_ids.join(","), endpoints.join(","))
}

fn run_restore_command(harness: &ScenarioHarness, loss: &DiskLoss) -> Result<CommandOutput, ChaosError> {
    let (lost_node_ids, endpoints) = node_ids_and_endpoints(harness, &loss.lost_nodes);
    harness.cluster.run_cli(&["region", "restore", "us", "--lost", &lost_node_ids, "--endpoint", &endpoints])
}

/// Runs two restore commands concurrently, and returns both outputs. Together they must create only one new
/// incarnation, whether or not the second command reports success.
fn restore_concurrently(
    harness: &ScenarioHarness,
    loss: &DiskLoss,
) -> Result<(CommandOutput, CommandOutput), ChaosError> {
    std::thread::scope(|scope| {
        let second_output = scope.spawn(|| run_restore_command(harness, loss));
        let first_output = run_restore_command(harness, loss);
        let second_output =
            second_output.join().map_err(|_| ChaosError::harness_failure("a thread panicked"))?;
        Ok((first_output?, second_output?))
    })
}

fn expect_rejected(label: &str, output: &CommandOutput, reason: &str) -> Result<(), ChaosError> {
    if output.success || !output.stdout_and_stderr.contains(reason) {
        return Err(ChaosError::violation(format!(
            "{label} should be refused with {reason}:\n{}",
            output.stdout_and_stderr
        )));
    }
    Ok(())
}

/// Retries a command until it succeeds, as an operator would while the catalog elects a leader.
fn retry_until_success(
    label: &str,
    timeout: Duration,
    command: impl Fn() -> Result<CommandOutput, ChaosError>,
) -> Result<(), ChaosError> {
    let deadline = Instant::now() + timeout;
    loop {
        let output = command()?;
        if output.success {
            return Ok(());
        }
        if Instant::now() > deadline {
            return Err(ChaosError::violation(format!("{label} is refused: {}", output.stdout_and_stderr)));
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// Replaces each lost node with a spare node, which is formatted, started and added to the cluster. Returns the indices
/// of the spare nodes, which then wait for the restore.
fn add_spare_nodes(harness: &mut ScenarioHarness) -> Result<Vec<usize>, ChaosError> {
    let spare_node_indexes = unused_spare_nodes(harness);
    for spare in &spare_node_indexes {
        if !harness.cluster.node_mut(*spare).is_running() {
            harness.cluster.format_node_data_dir(*spare)?;
            harness.cluster.launch(*spare)?;
        }
        let (_, endpoints) = node_ids_and_endpoints(harness, &[]);
        let config = harness.cluster.node(*spare).config_path().to_string_lossy().into_owned();
        retry_until_success("adding a node", OPERATOR_ACTION_TIMEOUT, || {
            harness.cluster.run_cli(&["node", "add", "--config", &config, "--endpoint", &endpoints])
        })?;
    }
    let names: Vec<String> = spare_node_indexes.iter().map(|index| harness.node_name(*index)).collect();
    harness.log_step(format!("{} are admitted", names.join(" and ")));
    Ok(spare_node_indexes)
}

/// Returns the indexes of the next spare nodes of `us` that have never been part of the region, one for each lost disk.
fn unused_spare_nodes(harness: &ScenarioHarness) -> Vec<usize> {
    let inactive_nodes = harness.cluster.inactive_nodes_of(US_REGION).into_iter();
    inactive_nodes
        .filter(|index| !data_dir_backup_path(harness, *index).exists())
        .take(LOST_DISK_COUNT)
        .collect()
}

/// Checks that the region writes to all lanes under its next incarnation and becomes healthy.
fn check_new_incarnation(
    harness: &mut ScenarioHarness,
    loss: &DiskLoss,
    started: Instant,
) -> Result<(), ChaosError> {
    let start_time = harness.recorder.elapsed();
    for index in unused_spare_nodes(harness) {
        harness.cluster.activate_spare_node(index);
    }
    harness.cluster.wait_all_ready()?;
    let origin = format!("r{US_REGION}.{}", loss.incarnation + 1);
    let deadline = Instant::now() + PUBLISH_RESUME_TIMEOUT;
    for partition in 0..PARTITIONS {
        let lane = format!("{partition}@{origin}");
        let is_new_ack = |kind: &HistoryEntryKind| matches!(kind, HistoryEntryKind::PublishAcked { lane: acked_lane, duplicate: false, .. } if *acked_lane == lane);
        while harness.recorder.count_entries(is_new_ack) < 20 {
            if Instant::now() > deadline {
                return Err(ChaosError::violation(format!("nothing is acknowledged in {lane}")));
            }
            std::thread::sleep(POLL_INTERVAL);
        }
    }
    harness.log_step(format!(
        "us writes as {origin} in all lanes {:.1?} after it was restored, {:.1?} after its nodes were ready",
        started.elapsed(),
        harness.recorder.elapsed().saturating_sub(start_time)
    ));
    harness.wait_healthy()?;
    match fetch_region_incarnation(harness)? {
        current if current == loss.incarnation + 1 => Ok(()),
        current => Err(ChaosError::violation(format!("incarnation {current} follows {}", loss.incarnation))),
    }
}

/// Restarts the old nodes together on their old disks, where they form a majority. They must acknowledge nothing, learn
/// that they were removed and exit.
fn check_old_disks_rejected(harness: &mut ScenarioHarness, nodes: &[usize]) -> Result<(), ChaosError> {
    for index in nodes {
        let data_dir = harness.cluster.node(*index).data_dir();
        std::fs::rename(data_dir_backup_path(harness, *index), &data_dir).context(data_dir.display())?;
        harness.cluster.launch(*index)?;
    }
    harness.log_fault("the disks that were given up are back");
    let started = Instant::now();
    expect_no_acks_until(harness, nodes, started + OPERATOR_ACTION_TIMEOUT)?;
    for index in nodes {
        let (name, output) = (harness.node_name(*index), harness.cluster.node(*index).log_tail());
        if harness.cluster.node_mut(*index).is_running() || !output.contains("was permanently removed") {
            return Err(ChaosError::violation(format!(
                "{name} was abandoned, but is still running or gave no reason:\n{output}"
            )));
        }
        let data_dir = harness.cluster.node(*index).data_dir();
        std::fs::rename(&data_dir, data_dir_backup_path(harness, *index)).context(data_dir.display())?;
    }
    harness.log_step(format!("they were refused, and have ended after {:.1?}", started.elapsed()));
    Ok(())
}

/// Publishes to `nodes` until they exit or `deadline` passes, and fails if any event is acknowledged.
fn expect_no_acks_until(
    harness: &mut ScenarioHarness,
    nodes: &[usize],
    deadline: Instant,
) -> Result<(), ChaosError> {
    let (mut raw, mut send_tasks) = (RawGrpcClient::new(harness, US_REGION)?, Vec::new());
    while Instant::now() < deadline {
        let mut any_running = false;
        for index in nodes {
            if !harness.cluster.node_mut(*index).is_running() {
                continue;
            }
            any_running = true;
            raw.switch_to_node(harness, *index);
            for partition in 0..PARTITIONS {
                let batch = raw.batch_for_partition(&harness.recorder, partition, None, 1);
                send_tasks.push((*index, raw.send(harness, &batch)?));
            }
        }
        if !any_running {
            break;
        }
        std::thread::sleep(PUBLISH_ATTEMPT_INTERVAL);
    }
    let (mut acked_count, mut first_ack) = (0, None);
    for (index, task) in send_tasks {
        // Errors are expected, because the node may have exited before the request arrived.
        if let Ok(Ok(positions)) = harness.cluster.client_runtime.join(task)? {
            acked_count += 1;
            first_ack.get_or_insert_with(|| format!("{}: {positions:?}", harness.node_name(index)));
        }
    }
    match first_ack {
        None => Ok(()),
        Some(first_ack) => Err(ChaosError::violation(format!(
            "{acked_count} events are acknowledged, the first by {first_ack}"
        ))),
    }
}

/// A manual workaround that an operator might try when a restore is rejected.
#[derive(Clone, Copy, Debug)]
enum OperatorWorkaround {
    /// Replaces the lost disks with freshly formatted ones under the same node IDs. These nodes would form a majority.
    FreshDisks,
    /// Starts the lost nodes, under their old IDs, from copies of the surviving node's disk.
    CopiedDisk,
    /// Adds new nodes with new IDs.
    NewNodes,
}

fn try_operator_workaround(
    harness: &mut ScenarioHarness,
    loss: &DiskLoss,
    workaround: OperatorWorkaround,
) -> Result<(), ChaosError> {
    harness.log_fault(format!("the operator tries {workaround:?}"));
    let nodes = if matches!(workaround, OperatorWorkaround::NewNodes) {
        unused_spare_nodes(harness)
    } else {
        loss.lost_nodes.clone()
    };
    for index in &nodes {
        let data_dir = harness.cluster.node(*index).data_dir();
        match workaround {
            OperatorWorkaround::FreshDisks => {
                std::fs::create_dir_all(&data_dir).context(data_dir.display())?;
                harness.cluster.format_node_data_dir(*index)?;
            }
            OperatorWorkaround::CopiedDisk => {
                let survivor = harness.cluster.nodes_of(US_REGION).into_iter().next();
                let survivor = survivor.ok_or_else(|| ChaosError::harness_failure("nobody is left"))?;
                let from = harness.cluster.node(survivor).data_dir();
                // Ignore errors, because the running node creates and deletes files during the copy.
                let _ = run_program("cp", &["-a", &from.to_string_lossy(), &data_dir.to_string_lossy()]);
            }
            OperatorWorkaround::NewNodes => harness.cluster.format_node_data_dir(*index)?,
        }
        harness.cluster.launch(*index)?;
    }
    let deadline = Instant::now() + WORKAROUND_FAILURE_CHECK_DURATION;
    if let (OperatorWorkaround::NewNodes, Some(spare)) = (workaround, nodes.first()) {
        let (_, endpoints) = node_ids_and_endpoints(harness, &[]);
        let config = harness.cluster.node(*spare).config_path().to_string_lossy().into_owned();
        let arguments = ["node", "add", "--config", &config, "--endpoint", &endpoints];
        expect_rejected(
            "adding a node without a majority of the catalog",
            &harness.cluster.run_cli(&arguments)?,
            CATALOG_UNAVAILABLE_REASON,
        )?;
    }
    expect_no_acks_until(harness, &nodes, deadline)?;
    for index in &nodes {
        let process_state_text =
            if harness.cluster.node_mut(*index).is_running() { "and waits" } else { "and has ended" };
        let output = harness.cluster.node(*index).log_tail();
        let last_log_line = output.lines().last().unwrap_or_default();
        harness.log_step(format!(
            "{} takes nothing, {process_state_text}: {last_log_line}",
            harness.node_name(*index)
        ));
    }
    if !matches!(workaround, OperatorWorkaround::NewNodes) {
        harness.cluster.kill(&nodes)?;
        for index in &nodes {
            let data_dir = harness.cluster.node(*index).data_dir();
            std::fs::remove_dir_all(&data_dir).context(data_dir.display())?;
        }
    }
    Ok(())
}

/// Checks that the surviving node still serves exactly the same events. The publisher keeps retrying meanwhile, so
/// unchanged events show that the node accepts no writes.
fn check_region_read_only(harness: &ScenarioHarness, loss: &DiskLoss) -> Result<(), ChaosError> {
    for index in harness.cluster.nodes_of(US_REGION) {
        let node_contents = read_stream_from_node(&harness.cluster, index, STREAM, READ_TIMEOUT)?;
        if node_contents.error.is_some() || node_contents.events_by_lane != loss.surviving_events {
            return Err(ChaosError::violation(format!(
                "{} does not give what it gave: {:?}",
                harness.node_name(index),
                node_contents.error
            )));
        }
    }
    Ok(())
}
