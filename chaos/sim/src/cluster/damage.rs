//! Simulates disk corruption and its repair. Bits flip in synced data on at most a minority of a shard's replicas at a
//! time. Damaged replicas query placement and fetch frames from peers, as in production.

use std::collections::{BTreeSet, VecDeque};

use meridian_metadata::placement::ShardRow;
use meridian_shard::{DamagedRange, RepairVerifier, ReplicaInput, VerifiedFrames};
use meridian_storage::record::{MIN_RECORD_KIND_BYTE, VOLUME_RECORD_BYTES};
use meridian_storage::round::{ROUND_HEADER_BYTES, RoundHeader};
use meridian_storage::volume::{parse_volume_file_number, volume_file_name};
use meridian_storage::{BLOCK_BYTES, Disk as _, DiskIdentity, FRAME_HEADER_BYTES, FrameHeader};
use meridian_types::mutant::{self, Mutant};
use meridian_types::{NodeId, Seq, ShardId};
use rand::RngExt as _;

use super::{ProcessId, SimCluster, SimEvent};
use crate::node::Node;

/// The location and header of a write round (one write and fsync) on disk.
struct WriteRoundLocation {
    file_number: u64,
    byte_offset: u64,
    header: RoundHeader,
}

/// Flips bits on a node's disk in `region`, usually after crashing the node. Returns false if no disk could be damaged.
pub(super) fn flip_bits(cluster: &mut SimCluster, region: usize) -> bool {
    remove_repaired_from_damaged_nodes(cluster);
    // Inject no damage after a region loss, because another region may hold the only remaining replica.
    if cluster.placement_group_index_by_region.len() < cluster.placement_groups.len()
        || !cluster.lost_nodes_by_region.is_empty()
    {
        return false;
    }
    let running_nodes: Vec<NodeId> =
        cluster.nodes.values().filter(|node| node.is_up()).map(|node| node.id).collect();
    let region_nodes: Vec<NodeId> =
        running_nodes.into_iter().filter(|id| SimCluster::region_of(*id) == region).collect();
    let Some(id) = cluster.pick_random(&region_nodes) else { return false };
    let can_damage_all_shards = may_damage_node(cluster, id, |_| true);
    let damageable_shards: BTreeSet<ShardId> = cluster
        .shards()
        .into_iter()
        .filter(|shard| may_damage_node(cluster, id, |other| other == *shard))
        .collect();
    if !can_damage_all_shards && damageable_shards.is_empty() {
        return false;
    }
    if cluster.percent_chance(80) {
        let power_loss = cluster.percent_chance(50);
        cluster.crash(id, power_loss);
    }
    let flip_count = cluster.rng.random_range(1..4);
    let Some(node) = cluster.nodes.get(&id) else { return false };
    let last_written_round = node.process.as_ref().map(|process| process.volume.next_round_number() - 1);
    let last_synced_round = last_written_round.unwrap_or(node.last_synced_round);
    // Recovery can discard a damaged last round whole, which affects every shard.
    let rounds = write_rounds_before(node, last_synced_round + u64::from(can_damage_all_shards));
    let Some(last_round_index) = rounds.len().checked_sub(1) else { return false };
    let mut flipped_count = 0;
    for _ in 0..flip_count {
        // Prefer the most recent write rounds, because damage there is the most likely to expose bugs.
        let first_candidate = if cluster.percent_chance(60) { last_round_index.saturating_sub(4) } else { 0 };
        let round = &rounds[cluster.rng.random_range(first_candidate..=last_round_index)];
        let mask = 1u8 << cluster.rng.random_range(0..8);
        let Some(node) = cluster.nodes.get(&id) else { return false };
        let body_bytes = u64::from(round.header.body_len);
        let byte_offset = if !can_damage_all_shards {
            let damageable_ranges = frame_payload_ranges(node, round, &damageable_shards);
            let Some((byte_offset, len)) = cluster.pick_random(&damageable_ranges) else { continue };
            byte_offset + cluster.rng.random_range(0..len)
        } else if cluster.percent_chance(4) {
            cluster.rng.random_range(0..64)
        } else if body_bytes == 0 || cluster.percent_chance(20) {
            round.byte_offset + cluster.rng.random_range(0..ROUND_HEADER_BYTES as u64)
        } else {
            round.byte_offset + ROUND_HEADER_BYTES as u64 + cluster.rng.random_range(0..body_bytes)
        };
        let Some(node) = cluster.nodes.get_mut(&id) else { return false };
        node.has_damaged_last_round |= round.header.round_number == last_synced_round;
        flipped_count +=
            u64::from(node.disk.flip_bits(&volume_file_name(round.file_number), byte_offset, mask));
    }
    if flipped_count == 0 {
        return false;
    }
    cluster.coverage.record_hit(if can_damage_all_shards {
        "fault: bits flip"
    } else {
        "fault: bits flip in the only copy"
    });
    cluster.trace.write_line(cluster.now_us, format_args!("bits flip on the disk of {id}"));
    let last_id = cluster.last_allocated_id;
    if let Some(node) = cluster.nodes.get_mut(&id) {
        node.has_flipped_bits = true;
    }
    cluster.last_id_at_damage_by_node.insert(id, last_id);
    true
}

/// Returns whether node `id` may be damaged: every selected shard must keep a majority of undamaged replicas. A mirror
/// with a single replica is exempt, because the mirror's origin still has the data.
fn may_damage_node(cluster: &SimCluster, id: NodeId, is_selected: impl Fn(ShardId) -> bool) -> bool {
    let local_origin = cluster.node_origin(id);
    let placement = &cluster.placement_groups[cluster.placement_group_of(id)].state;
    let leaves_a_majority = |members: &Vec<NodeId>, shard: ShardId| {
        let damaged_peers = members
            .iter()
            .filter(|node| **node != id && cluster.last_id_at_damage_by_node.contains_key(*node))
            .count();
        let is_sole_mirror = members.len() == 1 && shard.origin != local_origin;
        !members.contains(&id) || is_sole_mirror || 2 * (damaged_peers + 1) < members.len()
    };
    cluster.shards().into_iter().filter(|shard| is_selected(*shard)).all(|shard| {
        placement.shard(shard).is_some_and(|row: &ShardRow| {
            leaves_a_majority(&row.members, shard)
                && row.previous_members.as_ref().is_none_or(|members| leaves_a_majority(members, shard))
                // Do not damage a learner, because the learner could become the only replica before it restarts and
                // detects the damage.
                && (shard.origin != local_origin || row.learner != Some(id))
        })
    })
}

/// Stops counting a node as damaged once it has restarted and all its frames and logs are repaired.
pub(super) fn remove_repaired_from_damaged_nodes(cluster: &mut SimCluster) {
    let nodes = &cluster.nodes;
    cluster.last_id_at_damage_by_node.retain(|id, last_id_at_damage| {
        let process = nodes.get(id).and_then(|node| node.process.as_ref());
        let may_lack_last_round = nodes.get(id).is_some_and(|node| node.has_damaged_last_round)
            && process
                .is_some_and(|process| process.shard_hosts.values().any(|host| host.replica.is_unsure()));
        may_lack_last_round
            || !process.is_some_and(|process| {
                process.generation > *last_id_at_damage && process.has_no_known_damage()
            })
    });
}

/// Asks the placement group, with a linearizable read, for the shard's latest leader epoch, as a damaged replica does
/// in production.
pub(super) fn query_latest_epoch(cluster: &mut SimCluster, pid: ProcessId, shard: ShardId) {
    let group = cluster.placement_group_of(pid.node);
    let Some(host) = cluster.process(pid).and_then(|process| process.shard_hosts.get_mut(&shard)) else {
        return;
    };
    if mutant::is(Mutant::DoubtFollowsAtOnce) {
        let epoch = host.replica.promised_epoch();
        return cluster.step_replica(
            pid.node,
            shard,
            ReplicaInput::LatestEpoch { epoch, never_had_leader: false },
        );
    }
    if std::mem::replace(&mut host.is_querying_latest_epoch, true) {
        return;
    }
    let read_index = cluster.placement_groups[group].log.len();
    let leader = cluster.placement_groups[group].leader_and_leadership_id.map(|(leader, _)| leader);
    let is_reachable = leader.is_some_and(|leader| {
        cluster.network.is_connected(leader, pid.node) && cluster.reaches_majority(group, leader)
    });
    let delay_us = if is_reachable {
        500 + cluster.random_up_to(2 * cluster.randomised_config.max_lan_delay_us)
    } else {
        1_000_000
    };
    let read_index = is_reachable.then_some(read_index);
    cluster.schedule_after(delay_us, SimEvent::LatestEpochResponse { pid, shard, read_index });
}

/// Handles the result of a damaged replica's query for the latest epoch. `read_index` is the number of placement
/// commands that the node must have applied for its answer to be current, or `None` if the query failed.
pub(super) fn on_latest_epoch_response(
    cluster: &mut SimCluster,
    pid: ProcessId,
    shard: ShardId,
    read_index: Option<usize>,
) {
    cluster.apply_placement(pid.node);
    let Some(host) = cluster.process(pid).and_then(|process| process.shard_hosts.get_mut(&shard)) else {
        return;
    };
    host.is_querying_latest_epoch = false;
    if !host.replica.awaits_latest_epoch() {
        return;
    }
    let Some(node) = cluster.nodes.get(&pid.node) else { return };
    if read_index.is_none_or(|read_index| node.applied_placement_commands < read_index) {
        return query_latest_epoch(cluster, pid, shard);
    }
    let Some(row) = node.placement.shard(shard).cloned() else { return };
    cluster.coverage.record_hit("replica: asked placement what it has begun");
    cluster.step_replica(
        pid.node,
        shard,
        ReplicaInput::LatestEpoch {
            epoch: row.latest_epoch,
            never_had_leader: row.last_elected_leader.is_none(),
        },
    );
    if let Some(elected) = row.leader() {
        cluster.on_elected(pid.node, shard, elected, row.replica_set_version, &row.members, row.learner);
    }
}

/// Requests each damaged range from the other local replicas, then from other regions, like the production repair task.
pub(super) fn start_repairs(cluster: &mut SimCluster, pid: ProcessId) {
    let Some(process) = cluster.process(pid) else { return };
    let mut ranges = Vec::new();
    for (shard, first) in process.frame_reader.quarantine().first_damaged_seq_per_shard() {
        let mut next_seq = Some(first);
        while let Some(seq) = next_seq {
            let range = process.frame_reader.damaged_range(shard, seq).ok().flatten();
            let seq_after_range = range.as_ref().map_or(seq, |range| range.last_seq).next();
            ranges.extend(range);
            next_seq = process.frame_reader.quarantine().first_damaged_seq_from(shard, seq_after_range);
        }
    }
    for range in ranges {
        if cluster
            .process(pid)
            .is_some_and(|process| process.frame_reader.unquarantine_range_if_intact(&range))
        {
            cluster.coverage.record_hit("repair: the frames are whole");
            continue;
        }
        let sources = repair_source_nodes(cluster, pid.node, range.shard);
        request_repair(cluster, pid, sources, Box::new(range));
    }
    let repair_delay_us = 200_000 + cluster.random_up_to(500_000);
    cluster.schedule_after(repair_delay_us, SimEvent::StartRepairs(pid));
}

/// Returns repair sources in production order: the shard's other local replicas, other local nodes, the origin's nodes,
/// then the rest.
fn repair_source_nodes(cluster: &SimCluster, id: NodeId, shard: ShardId) -> VecDeque<NodeId> {
    let Some(node) = cluster.nodes.get(&id) else { return VecDeque::new() };
    let voters = node.placement.shard(shard).map(|row| row.voters()).unwrap_or_default();
    let is_origin_region = |region: usize| crate::catalog_rows::region_id(region) == shard.origin.region;
    let mut peers: Vec<&Node> = cluster.nodes.values().filter(|other| other.id != id).collect();
    peers.sort_by_key(|other| {
        let is_same_region = other.region == node.region;
        (
            !is_same_region,
            is_same_region && !voters.contains(&other.id),
            !is_origin_region(other.region),
            other.region,
            other.id,
        )
    });
    peers.into_iter().map(|other| other.id).collect()
}

fn request_repair(
    cluster: &mut SimCluster,
    pid: ProcessId,
    sources: VecDeque<NodeId>,
    range: Box<DamagedRange>,
) {
    let Some(source) = sources.front() else { return };
    cluster.trace.write_line(
        cluster.now_us,
        format_args!(
            "{} asks {source} for {} to {} of {}",
            pid.node, range.first_seq, range.last_seq, range.shard
        ),
    );
    let repair_delay_us = 500 + cluster.random_up_to(2 * cluster.randomised_config.max_wan_delay_us);
    cluster.schedule_after(repair_delay_us, SimEvent::RepairFromNodes(pid, sources, range));
}

/// Fetches the damaged range from the first node in `sources`, or from the next on failure. A source serves only
/// applied frames with a matching chain hash.
pub(super) fn repair_from_nodes(
    cluster: &mut SimCluster,
    pid: ProcessId,
    mut sources: VecDeque<NodeId>,
    range: Box<DamagedRange>,
) {
    let Some(source) = sources.pop_front() else { return };
    let DamagedRange { shard, first_seq, last_seq, previous_chain_hash, .. } = *range;
    let is_connected = cluster.network.is_connected(pid.node, source);
    let process =
        cluster.running_process(source).filter(|_| is_connected).and_then(|source| cluster.process(source));
    let verified_frames = process.and_then(|process| {
        let applied_seq = process
            .shard_hosts
            .get(&shard)
            .map_or(Seq::ZERO, |host| host.replica.log_positions().applied_seq);
        let chain_hash = process.frame_reader.chain_hash_at(shard, first_seq.prev());
        let chain_hash_matches =
            matches!(chain_hash, Ok(Some(chain_hash)) if chain_hash == previous_chain_hash);
        if applied_seq < last_seq || !chain_hash_matches {
            None
        } else {
            fetch_verified_frames(process, &range)
        }
    });
    let Some(verified_frames) = verified_frames else {
        cluster.coverage.record_hit("repair: the source cannot help");
        let message = format_args!("{source} cannot help with {first_seq} to {last_seq} of {shard}");
        cluster.trace.write_line(cluster.now_us, message);
        return request_repair(cluster, pid, sources, range);
    };
    let Some(process) = cluster.process(pid) else { return };
    process.write_queue.enqueue_repair(shard, verified_frames);
    cluster.coverage.record_hit("repair: frames are stored again");
    cluster.wake_writer(pid);
}

fn fetch_verified_frames(source: &crate::node::Process, range: &DamagedRange) -> Option<VerifiedFrames> {
    let mut verifier = RepairVerifier::new(range.clone());
    let mut next_seq = range.first_seq;
    loop {
        for frame in source.frame_reader.read_applied_frames(range.shard, next_seq, 2_000).ok()? {
            next_seq = frame.header.seq.next();
            if verifier.push(frame).ok()? {
                return verifier.finish().ok();
            }
        }
    }
}

/// Returns the write rounds with a number below `end_round`, in order.
fn write_rounds_before(node: &Node, end_round: u64) -> Vec<WriteRoundLocation> {
    let Ok(DiskIdentity { crc_secret, .. }) = DiskIdentity::read(&node.disk) else { return Vec::new() };
    let mut rounds = Vec::new();
    for name in node.disk.list().unwrap_or_default() {
        let (Some(file), Some(bytes)) = (parse_volume_file_number(&name), node.disk.contents(&name)) else {
            continue;
        };
        for (block, i) in bytes.as_chunks::<BLOCK_BYTES>().0.iter().zip(0u64..) {
            let byte_offset = i * BLOCK_BYTES as u64;
            let header = RoundHeader::decode_any_generation(block, &crc_secret, byte_offset).ok();
            if let Some(header) = header.filter(|header| header.round_number < end_round) {
                rounds.push(WriteRoundLocation { file_number: file, byte_offset, header });
            }
        }
    }
    rounds.sort_by_key(|round| round.header.round_number);
    rounds
}

/// Returns the byte offset and length of each frame payload of `shards` in a write round.
fn frame_payload_ranges(
    node: &Node,
    round: &WriteRoundLocation,
    shards: &BTreeSet<ShardId>,
) -> Vec<(u64, u64)> {
    let Some(bytes) = node.disk.contents(&volume_file_name(round.file_number)) else { return Vec::new() };
    let body_start = round.byte_offset as usize + ROUND_HEADER_BYTES;
    let body = bytes.get(body_start..body_start + round.header.body_len as usize).unwrap_or_default();
    let (mut byte_offset, mut ranges) = (0, Vec::new());
    while let Some(kind) = body.get(byte_offset) {
        if *kind >= MIN_RECORD_KIND_BYTE {
            byte_offset += VOLUME_RECORD_BYTES;
            continue;
        }
        let Ok(header) = FrameHeader::decode(&body[byte_offset..]) else { break };
        if shards.contains(&header.shard_id()) && header.payload_len > 0 {
            ranges.push((
                (body_start + byte_offset + FRAME_HEADER_BYTES) as u64,
                u64::from(header.payload_len),
            ));
        }
        byte_offset += header.frame_len();
    }
    ranges
}
