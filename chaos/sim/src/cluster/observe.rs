//! Passes the appends, flushes and commits of simulated replicas to the invariant checkers as they happen.

use std::collections::BTreeMap;

use meridian_shard::{PublishAck, PublishRejection, ReplicaSet, RequestId, ShardKind};
use meridian_storage::{ChainHash, Frame};
use meridian_types::{LeaderEpoch, NodeId, Seq, ShardId};

use super::{ProcessId, SimCluster, SimEvent, feeds};
use crate::check::contiguity::ContiguityChecker;
use crate::check::durable_ack::DurableAckChecker;
use crate::check::monotonic_hlc::MonotonicHlcChecker;
use crate::check::{Invariant, committed_visible, reads, same_bytes};
use crate::host::PendingRequest;

/// Checks a frame that a replica is about to append.
pub(super) fn check_frame_append(cluster: &mut SimCluster, pid: ProcessId, shard: ShardId, frame: &Frame) {
    let Some(host) = cluster.process(pid).and_then(|process| process.shard_hosts.get(&shard)) else { return };
    let (leader_epoch, followed_epoch) =
        (host.replica.leader_epoch(), host.replica.followed_leader().map(|(_, epoch)| epoch));
    let (shard_kind, previous_frame) = (host.kind, host.log.last().cloned());
    let is_origin_leader = leader_epoch.is_some() && shard_kind == ShardKind::Origin;
    let boot = cluster.process(pid).map(|process| process.boot_number).unwrap_or_default();
    if let Some(epoch) = leader_epoch.or(followed_epoch) {
        cluster.check_epoch_promise(pid, shard, "appends", epoch);
    }
    let result =
        cluster.checkers.residency.check_storage_allowed(pid.node, SimCluster::region_of(pid.node), shard);
    cluster.record_result(Invariant::DataResidency, result);
    let result = ContiguityChecker::check_append(pid.node, previous_frame.as_ref(), frame);
    cluster.record_result(Invariant::NoGapOrDuplicate, result);
    if is_origin_leader {
        let result = cluster.checkers.single_writer.check_write(
            (pid.node, boot),
            shard_kind == ShardKind::Origin,
            leader_epoch,
            frame,
        );
        cluster.record_result(Invariant::OneWriterPerEpoch, result);
        let result = DurableAckChecker::check_append(&cluster.checkers.reference_log, pid.node, frame);
        cluster.record_result(Invariant::AckedFramesAreDurable, result);
        let result = MonotonicHlcChecker::check_append(previous_frame.as_ref(), frame);
        cluster.record_result(Invariant::MonotonicHlc, result);
    }
    if shard_kind == ShardKind::Mirror {
        let result = committed_visible::check_sent_frames_committed(
            &cluster.checkers.reference_log,
            pid.node,
            "a copy",
            std::slice::from_ref(frame),
        );
        cluster.record_result(Invariant::OnlyCommittedVisible, result);
    }
}

/// Checks that if a leader considers a frame flushed on a node (the leader or a follower), the frame is really on that
/// node's disk.
pub(super) fn check_flushed_frames_on_disk(cluster: &mut SimCluster, pid: ProcessId, shard: ShardId) {
    let region = SimCluster::region_of(pid.node);
    let node_ids: Vec<NodeId> =
        cluster.nodes.values().filter(|node| node.region == region).map(|node| node.id).collect();
    let Some(host) = cluster.process(pid).and_then(|process| process.shard_hosts.get_mut(&shard)) else {
        return;
    };
    let Some(epoch) = host.replica.leader_epoch() else { return };
    if host.flushed_seqs_seen_by_leader.0 != epoch {
        host.flushed_seqs_seen_by_leader = (epoch, BTreeMap::new());
    }
    let mut new_flushes = Vec::new();
    for node in node_ids {
        let seq = host.replica.flushed_seq_of(node).unwrap_or_default();
        if seq > host.flushed_seqs_seen_by_leader.1.get(&node).copied().unwrap_or_default()
            && let Some(point) = host.log_point(seq)
        {
            host.flushed_seqs_seen_by_leader.1.insert(node, seq);
            new_flushes.push((node, (seq, point.chain_hash)));
        }
    }
    for (node, point) in new_flushes {
        let stored_log = cluster.stored_log(node, shard);
        let result =
            DurableAckChecker::check_flushed_frame_on_disk(pid.node, (shard, epoch), node, point, stored_log);
        cluster.record_result(Invariant::AckedFramesAreDurable, result);
    }
}

/// Checks that a frame is synced at a majority of its leader's replica set, or of a set that has replaced it. A frozen
/// leader can count a flush report after its sender has left the set and truncated its log.
fn check_durable(
    cluster: &mut SimCluster,
    pid: ProcessId,
    shard: ShardId,
    status: &str,
    point: (Seq, ChainHash),
    leader_set: &ReplicaSet,
) {
    let group = cluster.placement_group_of(pid.node);
    let check_set = |set: &ReplicaSet| {
        DurableAckChecker::check_synced_on_majority(status, shard, point, set, |id| {
            cluster.stored_log(id, shard)
        })
    };
    let result = check_set(leader_set).or_else(|error| {
        let sets = cluster
            .replica_sets
            .range((group, shard, LeaderEpoch(0))..=(group, shard, LeaderEpoch(u32::MAX)));
        let mut later_sets = sets.map(|(_, set)| set).filter(|set| set.version > leader_set.version);
        if later_sets.any(|set| check_set(set).is_ok()) { Ok(()) } else { Err(error) }
    });
    cluster.record_result(Invariant::AckedFramesAreDurable, result);
}

/// Checks the frames that a replica has newly committed. An origin leader's frames are added to the reference log.
pub(super) fn check_newly_committed_frames(cluster: &mut SimCluster, pid: ProcessId, shard: ShardId) {
    let Some(host) = cluster.process(pid).and_then(|process| process.shard_hosts.get_mut(&shard)) else {
        return;
    };
    // Check only frames already in `host.log`, because some of the replica's append effects may not have run yet.
    let committed_seq = host.replica.log_positions().committed_seq.min(Seq(host.log.len() as u64));
    if committed_seq <= host.invariants_checked_through_seq {
        return;
    }
    let last_checked_seq = std::mem::replace(&mut host.invariants_checked_through_seq, committed_seq);
    let epoch = host.replica.leader_epoch();
    let is_leader = epoch.is_some();
    let shard_kind = host.kind;
    let seq_to_index = |seq: Seq| usize::try_from(seq.0 - 1).unwrap_or(usize::MAX);
    let last_frame = host.log.get(seq_to_index(committed_seq)).cloned();
    let replica_set = host.replica_set.clone();
    // Frames that a mirror skipped need no local majority, because they were committed at the source.
    let needs_majority = committed_seq > host.last_skipped_seq;
    if is_leader
        && needs_majority
        && let (Some(replica_set), Some(last_frame)) = (&replica_set, &last_frame)
    {
        let committed_point = (committed_seq, last_frame.header.chain_hash);
        check_durable(cluster, pid, shard, "committed", committed_point, replica_set);
    }
    if let (Some(epoch), ShardKind::Origin, Some(last_frame)) = (epoch, shard_kind, &last_frame) {
        let result = DurableAckChecker::check_commit_epoch(pid.node, epoch, last_frame);
        cluster.record_result(Invariant::AckedFramesAreDurable, result);
    }
    let reference_end = cluster.checkers.reference_log.last_seq(shard);
    if is_leader && shard_kind == ShardKind::Origin && committed_seq > reference_end {
        let Some(host) = cluster.process(pid).and_then(|process| process.shard_hosts.get(&shard)) else {
            return;
        };
        let new_frames: Vec<Frame> = host
            .log
            .get(seq_to_index(reference_end.next())..=seq_to_index(committed_seq))
            .map(<[Frame]>::to_vec)
            .unwrap_or_default();
        cluster.trace.write_line(
            cluster.now_us,
            format_args!("{} commits {shard} from {last_checked_seq} up to {committed_seq}", pid.node),
        );
        for frame in new_frames {
            let result = cluster.checkers.contiguity.check_commit(&frame);
            cluster.record_result(Invariant::NoGapOrDuplicate, result);
            let result = cluster.checkers.region_departures.check_no_commit_after_departure(&frame);
            cluster.record_result(Invariant::DrainLosesNothing, result);
            let result = cluster.checkers.hlc_checker.check_commit(&frame);
            cluster.record_result(Invariant::MonotonicHlc, result);
            if cluster
                .past_incarnations
                .chain_hashes_at_incarnation_end
                .get(&shard)
                .is_some_and(|known_chains| !known_chains.contains(&frame.header.chain_hash.0))
            {
                let seq = frame.header.seq;
                let message = format!(
                    "node {} commits frame {seq} of shard {shard}, whose incarnation was over",
                    pid.node
                );
                cluster.record_result(Invariant::OneWriterPerEpoch, Err(message));
            }
            if cluster.retention.is_some() {
                cluster.checkers.retention.record_commit(&frame);
            }
            cluster.checkers.row_checker.record_commit(&frame);
            cluster.checkers.reference_log.push(shard, frame, epoch.unwrap_or_default());
        }
    }
    let invariant = if shard_kind == ShardKind::Mirror {
        Invariant::OnlyCommittedVisible
    } else {
        Invariant::ReplicasAgree
    };
    let result = same_bytes::check_commit_matches_reference(
        &cluster.checkers.reference_log,
        pid.node,
        shard,
        committed_seq,
        last_frame.as_ref(),
    );
    cluster.record_result(invariant, result);
}

pub(super) fn on_publish_ack(
    cluster: &mut SimCluster,
    pid: ProcessId,
    shard: ShardId,
    request: RequestId,
    ack: PublishAck,
) {
    let Some(process) = cluster.process(pid) else { return };
    let Some(host) = process.shard_hosts.get_mut(&shard) else { return };
    let pending = host.pending_requests.remove(&request);
    let (leader_epoch, replica_set) = (host.replica.leader_epoch(), host.replica_set.clone());
    let chain_hash = host.log_point(ack.seq).map(|point| point.chain_hash);
    cluster.trace.write_line(
        cluster.now_us,
        format_args!("{} acknowledges {}+{} at {}", pid.node, ack.lane, ack.base_offset, ack.seq),
    );
    if let Some(epoch) = leader_epoch {
        cluster.check_epoch_promise(pid, shard, "acknowledges", epoch);
    }
    let is_past_incarnation = ack.lane.origin != shard.origin;
    if is_past_incarnation {
        cluster.coverage.record_hit("effect: Ack of what a past incarnation wrote");
    }
    if let (Some(replica_set), Some(chain_hash), false) = (&replica_set, chain_hash, is_past_incarnation) {
        check_durable(cluster, pid, shard, "acknowledged", (ack.seq, chain_hash), replica_set);
    }
    let Some(PendingRequest::Publish { client, batch_id: batch, publish }) = pending else { return };
    let origin_shard = ShardId { origin: ack.lane.origin, ..shard };
    let result = cluster.checkers.durable_ack.check_ack(
        &cluster.checkers.reference_log,
        origin_shard,
        &ack,
        &publish.batch,
    );
    cluster.record_result(Invariant::AckedFramesAreDurable, result);
    respond_to_client(cluster, client, batch, Ok(ack));
}

pub(super) fn on_publish_rejected(
    cluster: &mut SimCluster,
    pid: ProcessId,
    shard: ShardId,
    request: RequestId,
    rejection: PublishRejection,
) {
    cluster.coverage.record_hit(match &rejection {
        PublishRejection::NotLeader | PublishRejection::Switching => "reject: NotLeader",
        PublishRejection::ProducerFenced { .. } => "reject: ProducerFenced",
        PublishRejection::ProducerExpired => "reject: ProducerExpired",
        PublishRejection::OutOfSequence { .. } => "reject: OutOfSequence",
        PublishRejection::PartitionsChanged { .. } => "reject: PartitionsChanged",
        PublishRejection::LogDamaged => "reject: Damaged",
        PublishRejection::RegionLeaving => "reject: Closed",
        PublishRejection::StreamRestoring
        | PublishRejection::LaneEndMismatch { .. }
        | PublishRejection::InvalidPosition
        | PublishRejection::HlcInFuture => "reject: Restore",
    });
    let Some(host) = cluster.process(pid).and_then(|process| process.shard_hosts.get_mut(&shard)) else {
        return;
    };
    match host.pending_requests.get(&request) {
        Some(PendingRequest::Publish { client, batch_id: batch, .. }) => {
            let (client, batch) = (*client, *batch);
            host.pending_requests.remove(&request);
            respond_to_client(cluster, client, batch, Err(rejection));
        }
        Some(PendingRequest::ConfirmLeadership { .. }) => {
            feeds::on_leadership_confirmed(cluster, pid, shard, request, None)
        }
        Some(PendingRequest::Read { .. }) | None => drop(host.pending_requests.remove(&request)),
    }
}

pub(super) fn on_read_confirmed(
    cluster: &mut SimCluster,
    pid: ProcessId,
    shard: ShardId,
    request: RequestId,
    committed_seq: Seq,
) {
    let Some(host) = cluster.process(pid).and_then(|process| process.shard_hosts.get_mut(&shard)) else {
        return;
    };
    if let Some(PendingRequest::ConfirmLeadership { .. }) = host.pending_requests.get(&request) {
        return feeds::on_leadership_confirmed(cluster, pid, shard, request, Some(committed_seq));
    }
    if let Some(PendingRequest::Read { acked_seq }) = host.pending_requests.remove(&request) {
        let result = reads::check_read_sees_acked_frames(pid.node, shard, committed_seq, acked_seq);
        cluster.record_result(Invariant::LinearizableReads, result);
    }
}

fn respond_to_client(
    cluster: &mut SimCluster,
    client: usize,
    batch_id: u64,
    response: Result<PublishAck, PublishRejection>,
) {
    let is_failing = cluster.spared_node_by_failing_region.contains_key(&cluster.clients.region_of(client));
    if is_failing || cluster.percent_chance(if cluster.faults_stopped { 0 } else { 4 }) {
        cluster.coverage.record_hit("network: answer lost");
        return;
    }
    let response_delay_us = 100 + cluster.random_up_to(cluster.randomised_config.max_lan_delay_us);
    cluster.schedule_after(response_delay_us, SimEvent::PublishResponse { client, batch_id, response });
}
