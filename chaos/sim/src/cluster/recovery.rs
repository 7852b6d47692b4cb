//! The final phase of a simulation run: stops all faults, waits for the cluster to converge, and verifies every disk.

use std::collections::BTreeMap;

use meridian_shard::ShardKind;
use meridian_types::{Lane, NodeId, Offset, Seq, ShardId};

use super::{SimCluster, SimEvent, link_controls, restore, topology};
use crate::check::{Invariant, incarnations, rows, same_bytes};

/// Stops injecting faults, restarts every node and heals the network.
pub(super) fn stop_faults(cluster: &mut SimCluster) {
    cluster.faults_stopped = true;
    cluster.spared_node_by_failing_region.clear();
    cluster.trace.write_line(cluster.now_us, format_args!("all faults end"));
    let node_ids: Vec<NodeId> = cluster.nodes.keys().copied().collect();
    for id in &node_ids {
        let Some(node) = cluster.nodes.get_mut(id) else { continue };
        node.frozen_until_us = cluster.now_us;
        node.is_disk_full = false;
        node.disk.set_capacity(u64::MAX);
        // Restart the node, so that any pending injected disk crash is cleared.
        if node.is_up() {
            cluster.crash(*id, false);
        }
    }
    let lost_regions: Vec<usize> = cluster.lost_nodes_by_region.keys().copied().collect();
    for region in lost_regions {
        restore::restore_region(cluster, region);
    }
    link_controls::lift_link_limits_blocking_recovery(cluster);
    let healed_connections = cluster.network.heal_all();
    for (from, to) in healed_connections {
        cluster.reset_connection(from, to);
    }
    for id in node_ids {
        cluster.schedule_after(50_000, SimEvent::StartNode(id));
        cluster.schedule_after(100_000, SimEvent::ApplyCatalog(id));
    }
}

/// Returns a description of each client, node and shard that has not recovered yet.
pub(super) fn remaining_recovery_problems(cluster: &SimCluster) -> Vec<String> {
    let mut problems = topology::unfinished_topology_changes(cluster);
    if cluster.clients.pending_count() > 0 {
        problems.push(format!("{} batches are not acknowledged", cluster.clients.pending_count()));
    }
    for (id, node) in &cluster.nodes {
        if node.placement_group != cluster.placement_group_index_by_region[node.region] {
            problems.push(format!("node {id} still writes as {}", node.origin));
        }
    }
    for region in cluster.non_removed_regions() {
        for shard in cluster.shards_in(region) {
            if let Some(problem) = find_shard_problem(cluster, region, shard) {
                problems.push(format!("region {region}, shard {shard}: {problem}"));
            }
        }
    }
    problems
}

fn find_shard_problem(cluster: &SimCluster, region: usize, shard: ShardId) -> Option<String> {
    let placement_leader = cluster.placement_groups[cluster.placement_group_index_by_region[region]]
        .leader_and_leadership_id
        .map(|(node, _)| node);
    let Some(leader_node) =
        placement_leader.and_then(|placement_leader| cluster.nodes.get(&placement_leader))
    else {
        return Some("its placement group has no leader".into());
    };
    let Some(row) = leader_node.placement.shard(shard) else { return Some("it is not placed".into()) };
    let Some(elected) = row.leader() else {
        return Some(format!("nobody is elected in {}", row.latest_epoch));
    };
    // Ignore a shard whose replicas are all damaged, because only another region could repair it. See the limits in
    // docs/internals/placement.md.
    let damaged_frames_of = |id: &NodeId| {
        let process = cluster.nodes.get(id).and_then(|node| node.process.as_ref());
        process.map_or(0, |process| process.frame_reader.quarantine().damaged_and_repaired_counts(shard).0)
    };
    if cluster.randomised_config.region_count == 1 && row.members.iter().all(|id| damaged_frames_of(id) > 0) {
        return None;
    }
    if row.previous_members.is_some() || row.learner.is_some() {
        return Some(format!("its set is changing: {row:?}"));
    }
    let end_seq = restore::shard_end_seq(cluster, shard);
    for id in &row.members {
        let process = cluster.nodes.get(id).and_then(|node| node.process.as_ref());
        let Some(host) = process.and_then(|process| process.shard_hosts.get(&shard)) else {
            return Some(format!("node {id} does not have it"));
        };
        let marks = host.replica.log_positions();
        if let Some(from) = host.replica.doubt_start_seq() {
            return Some(format!("node {id} is in doubt from {from}"));
        }
        let damaged_frames = damaged_frames_of(id);
        if damaged_frames > 0 {
            let first_damaged_frame = process
                .and_then(|process| process.frame_reader.quarantine().first_damaged_seq_from(shard, Seq(1)));
            return Some(format!(
                "{damaged_frames} frames are damaged at node {id}, from {first_damaged_frame:?}"
            ));
        }
        if *id == elected.node && host.replica.leader_epoch() != Some(elected.epoch) {
            return Some(format!(
                "node {id} is elected in {} and leads {:?}",
                elected.epoch,
                host.replica.leader_epoch()
            ));
        }
        if *id == elected.node && host.kind == ShardKind::Origin && !host.replica.accepts_writes() {
            return Some(format!("node {id} is not ready: {marks:?}"));
        }
        if *id != elected.node && host.replica.followed_leader() != Some((elected.node, elected.epoch)) {
            return Some(format!("node {id} does not follow"));
        }
        // In a shard that has ended, a replica may hold extra frames that no node applied, so do not check its appended
        // seq.
        let has_ended = cluster.catalog.state.shard_has_ended(shard);
        if marks.applied_seq != end_seq || (marks.appended_seq != end_seq && !has_ended) {
            return Some(format!("node {id} is at {marks:?} of {end_seq}"));
        }
    }
    None
}

/// Checks that the disk of every replica and mirror holds the committed log, byte for byte.
pub(super) fn run_final_checks(cluster: &mut SimCluster) {
    let (mut compared_frames, mut retained) = (0, 0);
    for region in cluster.non_removed_regions() {
        for shard in cluster.shards_in(region) {
            let current_nodes = cluster
                .nodes
                .values()
                .filter(|node| node.placement_group == cluster.placement_group_index_by_region[region]);
            let most_current_node = current_nodes.max_by_key(|node| node.applied_placement_commands);
            let members =
                most_current_node.and_then(|node| node.placement.shard(shard)).map(|row| row.members.clone());
            for id in members.unwrap_or_default() {
                let process = cluster.nodes.get(&id).and_then(|node| node.process.as_ref());
                if process.is_some_and(|process| {
                    process.frame_reader.quarantine().damaged_and_repaired_counts(shard).0 > 0
                }) {
                    cluster.coverage.record_hit("end: damaged, and nobody to repair it");
                    continue;
                }
                let mut rows = Vec::new();
                let result = read_all_frames(cluster, id, shard).and_then(|read| {
                    compared_frames += read.len() as u64;
                    rows = rows::latest_state_rows(&read);
                    let models = (&cluster.checkers.reference_log, &cluster.checkers.retention);
                    same_bytes::check_log_matches_reference(
                        models,
                        id,
                        shard,
                        restore::shard_end_seq(cluster, shard),
                        &read,
                    )
                });
                cluster.record_result(Invariant::ReplicasAgree, result);
                let (replica_name, log) =
                    (format!("the disk of node {id}"), (shard, restore::shard_end_seq(cluster, shard)));
                let result = cluster.checkers.row_checker.check_rows(&replica_name, log, &rows, true);
                cluster.record_result(Invariant::StateRowsMatchLog, result);
                retained += rows.len() as u64;
                let result = check_retained_events_readable(cluster, id, shard);
                cluster.record_result(Invariant::RetainedEventsStayReadable, result);
            }
        }
    }
    cluster.coverage.add("end: frame compared", compared_frames);
    cluster.coverage.add("end: kept row compared", retained);
    let surviving_seqs: Vec<(ShardId, Seq)> = cluster
        .past_incarnations
        .seqs_that_must_survive
        .iter()
        .map(|(shard, retained)| (*shard, *retained))
        .collect();
    for (shard, retained) in surviving_seqs {
        let result = incarnations::check_applied_frames_survived(
            shard,
            retained,
            restore::shard_end_seq(cluster, shard),
        );
        cluster.record_result(Invariant::SurvivorDataRetained, result);
    }
    let shard_seq_ranges: Vec<(ShardId, Seq, Seq)> = cluster
        .shards()
        .into_iter()
        .map(|shard| {
            let end_seq = restore::shard_end_seq(cluster, shard);
            (
                shard,
                end_seq,
                cluster
                    .past_incarnations
                    .seqs_reported_to_operator
                    .get(&shard)
                    .copied()
                    .unwrap_or(end_seq)
                    .min(end_seq),
            )
        })
        .collect();
    let result = incarnations::check_no_duplicates(&cluster.checkers.reference_log, &shard_seq_ranges);
    cluster.record_result(Invariant::NoGapOrDuplicate, result);
}

fn read_all_frames(
    cluster: &SimCluster,
    id: NodeId,
    shard: ShardId,
) -> Result<Vec<meridian_storage::Frame>, String> {
    let process = cluster.nodes.get(&id).and_then(|node| node.process.as_ref()).ok_or("it is down")?;
    let (mut frames, mut next_seq) = (Vec::new(), Seq(1));
    loop {
        let chunk = process
            .frame_reader
            .read_applied_frames(shard, next_seq, 1 << 20)
            .map_err(|error| error.to_string())?;
        let Some(last) = chunk.last() else { return Ok(frames) };
        next_seq = last.header.last_seq().next();
        frames.extend(chunk);
    }
}

/// Checks that a node can read every event of `shard` that all regions retain.
fn check_retained_events_readable(cluster: &SimCluster, id: NodeId, shard: ShardId) -> Result<(), String> {
    let process = cluster.nodes.get(&id).and_then(|node| node.process.as_ref()).ok_or("it is down")?;
    let committed_frames =
        cluster.checkers.reference_log.frames_between(shard, Seq(1), restore::shard_end_seq(cluster, shard));
    let event_headers =
        committed_frames.iter().map(|frame| frame.header).filter(|header| header.event_count > 0);
    let lane_ends: BTreeMap<Lane, Offset> =
        event_headers.map(|header| (header.lane(), header.next_offset())).collect();
    for (lane, end) in lane_ends.into_iter().filter(|_| cluster.retention.is_some()) {
        let mut next_offset = cluster.checkers.retention.first_retained_offset(lane);
        while next_offset < end {
            let lane_read = process
                .frame_reader
                .lane_frames(lane, next_offset, 1 << 20)
                .map_err(|error| error.to_string())?;
            let first_offset = lane_read.frames.first().map_or(end, |frame| frame.header.base_offset);
            if first_offset > next_offset {
                return cluster.checkers.retention.check_gap_allowed(
                    &format!("node {id}"),
                    lane,
                    next_offset,
                    first_offset,
                );
            }
            next_offset = lane_read
                .frames
                .iter()
                .map(|frame| frame.header.next_offset())
                .fold(next_offset, Offset::max);
        }
    }
    Ok(())
}
