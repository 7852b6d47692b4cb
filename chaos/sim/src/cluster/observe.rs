//! Passes the actions of replicas to the checkers as they happen.

use std::collections::BTreeMap;

use meridian_shard::{Ack, PublishRejection, RequestId, ShardKind};
use meridian_storage::Frame;
use meridian_types::{NodeId, Seq, ShardId};

use super::{Event, ProcessId, SimCluster, sessions};
use crate::check::contiguity::ContiguityChecker;
use crate::check::durable_ack::DurableAck;
use crate::check::monotonic_hlc::MonotonicHlc;
use crate::check::{Invariant, committed_visible, reads, same_bytes};
use crate::host::PendingRequest;

/// Checks a frame that a replica is about to append.
pub(super) fn check_append(cluster: &mut SimCluster, pid: ProcessId, shard: ShardId, frame: &Frame) {
    let Some(host) = cluster.process(pid).and_then(|process| process.hosts.get(&shard)) else { return };
    let (leader_epoch, followed_epoch) =
        (host.replica.leader_epoch(), host.replica.followed_leader().map(|(_, epoch)| epoch));
    let (shard_kind, previous_frame) = (host.kind, host.log.last().cloned());
    let is_origin_leader = leader_epoch.is_some() && shard_kind == ShardKind::Origin;
    let boot = cluster.process(pid).map(|process| process.boot).unwrap_or_default();
    if let Some(epoch) = leader_epoch.or(followed_epoch) {
        cluster.check_promise(pid, shard, "appends", epoch);
    }
    let result = ContiguityChecker::check_append(pid.node, previous_frame.as_ref(), frame);
    cluster.record_result(Invariant::NoGapOrDuplicate, result);
    if is_origin_leader {
        let result = cluster.checkers.one_writer.check_write(
            (pid.node, boot),
            shard_kind == ShardKind::Origin,
            leader_epoch,
            frame,
        );
        cluster.record_result(Invariant::OneWriter, result);
        let result = DurableAck::check_append(&cluster.checkers.reference, pid.node, frame);
        cluster.record_result(Invariant::DurableAck, result);
        let result = MonotonicHlc::check_append(previous_frame.as_ref(), frame);
        cluster.record_result(Invariant::MonotonicHlc, result);
    }
    if shard_kind == ShardKind::Mirror {
        let result = committed_visible::check_sent(
            &cluster.checkers.reference,
            pid.node,
            "a copy",
            std::slice::from_ref(frame),
        );
        cluster.record_result(Invariant::OnlyCommittedVisible, result);
    }
}

/// Checks that every frame which a leader counts as flushed on a node, including itself, is on that node's disk.
pub(super) fn check_flush_counts(cluster: &mut SimCluster, pid: ProcessId, shard: ShardId) {
    let region = SimCluster::region_of(pid.node);
    let node_ids: Vec<NodeId> =
        cluster.nodes.values().filter(|node| node.region == region).map(|node| node.id).collect();
    let Some(host) = cluster.process(pid).and_then(|process| process.hosts.get_mut(&shard)) else { return };
    let Some(epoch) = host.replica.leader_epoch() else { return };
    if host.counted_flushes.0 != epoch {
        host.counted_flushes = (epoch, BTreeMap::new());
    }
    let mut new_flushes = Vec::new();
    for node in node_ids {
        let seq = host.replica.flushed_by(node).unwrap_or_default();
        if seq > host.counted_flushes.1.get(&node).copied().unwrap_or_default()
            && let Some(point) = host.log_point(seq)
        {
            host.counted_flushes.1.insert(node, seq);
            new_flushes.push((node, (seq, point.chain_hash)));
        }
    }
    for (node, point) in new_flushes {
        let stored_log = cluster.stored_log(node, shard);
        let result = DurableAck::check_flushed(pid.node, (shard, epoch), node, point, stored_log);
        cluster.record_result(Invariant::DurableAck, result);
    }
}

/// Checks the frames that a replica has newly committed. An origin leader's frames are added to the reference log.
pub(super) fn check_committed(cluster: &mut SimCluster, pid: ProcessId, shard: ShardId) {
    let Some(host) = cluster.process(pid).and_then(|process| process.hosts.get_mut(&shard)) else { return };
    // Check only frames already in `host.log`, because some of the replica's append effects may not have run yet.
    let committed = host.replica.marks().committed.min(Seq(host.log.len() as u64));
    if committed <= host.checked_committed {
        return;
    }
    let last_checked = std::mem::replace(&mut host.checked_committed, committed);
    let epoch = host.replica.leader_epoch();
    let is_leader = epoch.is_some();
    let shard_kind = host.kind;
    let index_of = |seq: Seq| usize::try_from(seq.0 - 1).unwrap_or(usize::MAX);
    let last_frame = host.log.get(index_of(committed)).cloned();
    let replica_set = host.replica_set.clone();
    // Frames that a mirror skipped need no local majority, because they were committed at the source.
    let needs_majority = committed > host.last_skipped_seq;
    if is_leader
        && needs_majority
        && let (Some(replica_set), Some(last_frame)) = (&replica_set, &last_frame)
    {
        let point = (committed, last_frame.header.chain_hash);
        let stored_log = |id| cluster.stored_log(id, shard);
        let result = DurableAck::check_majority("committed", shard, point, replica_set, stored_log);
        cluster.record_result(Invariant::DurableAck, result);
    }
    if let (Some(epoch), ShardKind::Origin, Some(last_frame)) = (epoch, shard_kind, &last_frame) {
        let result = DurableAck::check_commit_epoch(pid.node, epoch, last_frame);
        cluster.record_result(Invariant::DurableAck, result);
    }
    let reference_end = cluster.checkers.reference.last_seq(shard);
    if is_leader && shard_kind == ShardKind::Origin && committed > reference_end {
        let Some(host) = cluster.process(pid).and_then(|process| process.hosts.get(&shard)) else { return };
        let new_frames: Vec<Frame> = host
            .log
            .get(index_of(reference_end.next())..=index_of(committed))
            .map(<[Frame]>::to_vec)
            .unwrap_or_default();
        cluster.trace.write_line(
            cluster.now_us,
            format_args!("{} commits {shard} from {last_checked} up to {committed}", pid.node),
        );
        for frame in new_frames {
            let result = cluster.checkers.contiguity.check_commit(&frame);
            cluster.record_result(Invariant::NoGapOrDuplicate, result);
            let result = cluster.checkers.hlc.check_commit(&frame);
            cluster.record_result(Invariant::MonotonicHlc, result);
            if cluster
                .past_incarnations
                .known_chain_hashes
                .get(&shard)
                .is_some_and(|known_chains| !known_chains.contains(&frame.header.chain_hash.0))
            {
                let seq = frame.header.seq;
                let message = format!(
                    "node {} commits frame {seq} of shard {shard}, whose incarnation was over",
                    pid.node
                );
                cluster.record_result(Invariant::OneWriter, Err(message));
            }
            if cluster.retention.is_some() {
                cluster.checkers.retention.record_commit(&frame);
            }
            cluster.checkers.rows.record_commit(&frame);
            cluster.checkers.reference.push(shard, frame, epoch.unwrap_or_default());
        }
    }
    let invariant =
        if shard_kind == ShardKind::Mirror { Invariant::OnlyCommittedVisible } else { Invariant::SameBytes };
    let result = same_bytes::check_commit(
        &cluster.checkers.reference,
        pid.node,
        shard,
        committed,
        last_frame.as_ref(),
    );
    cluster.record_result(invariant, result);
}

pub(super) fn on_ack(cluster: &mut SimCluster, pid: ProcessId, shard: ShardId, request: RequestId, ack: Ack) {
    let Some(process) = cluster.process(pid) else { return };
    let Some(host) = process.hosts.get_mut(&shard) else { return };
    let pending = host.pending_requests.remove(&request);
    let (leader_epoch, replica_set) = (host.replica.leader_epoch(), host.replica_set.clone());
    let chain_hash = host.log_point(ack.seq).map(|point| point.chain_hash);
    cluster.trace.write_line(
        cluster.now_us,
        format_args!("{} acknowledges {}+{} at {}", pid.node, ack.lane, ack.base_offset, ack.seq),
    );
    if let Some(epoch) = leader_epoch {
        cluster.check_promise(pid, shard, "acknowledges", epoch);
    }
    let is_past = ack.lane.origin != shard.origin;
    if is_past {
        cluster.coverage.hit("effect: Ack of what a past incarnation wrote");
    }
    if let (Some(replica_set), Some(chain_hash), false) = (&replica_set, chain_hash, is_past) {
        let stored_log = |id| cluster.stored_log(id, shard);
        let result =
            DurableAck::check_majority("acknowledged", shard, (ack.seq, chain_hash), replica_set, stored_log);
        cluster.record_result(Invariant::DurableAck, result);
    }
    let Some(PendingRequest::Publish { client, batch_id: batch, publish }) = pending else { return };
    let origin_shard = ShardId { origin: ack.lane.origin, ..shard };
    let result = cluster.checkers.durable_ack.check_ack(
        &cluster.checkers.reference,
        origin_shard,
        &ack,
        &publish.batch,
    );
    cluster.record_result(Invariant::DurableAck, result);
    respond_to_client(cluster, client, batch, Ok(ack));
}

pub(super) fn on_reject(
    cluster: &mut SimCluster,
    pid: ProcessId,
    shard: ShardId,
    request: RequestId,
    rejection: PublishRejection,
) {
    cluster.coverage.hit(match &rejection {
        PublishRejection::NotLeader => "reject: NotLeader",
        PublishRejection::ProducerFenced { .. } => "reject: ProducerFenced",
        PublishRejection::ProducerExpired => "reject: ProducerExpired",
        PublishRejection::OutOfSequence { .. } => "reject: OutOfSequence",
        PublishRejection::PartitionsChanged { .. } => "reject: PartitionsChanged",
        PublishRejection::Damaged => "reject: Damaged",
    });
    let Some(host) = cluster.process(pid).and_then(|process| process.hosts.get_mut(&shard)) else { return };
    match host.pending_requests.get(&request) {
        Some(PendingRequest::Publish { client, batch_id: batch, .. }) => {
            let (client, batch) = (*client, *batch);
            host.pending_requests.remove(&request);
            respond_to_client(cluster, client, batch, Err(rejection));
        }
        Some(PendingRequest::Confirm { .. }) => {
            sessions::on_leadership_confirmed(cluster, pid, shard, request, None)
        }
        Some(PendingRequest::Read { .. }) | None => drop(host.pending_requests.remove(&request)),
    }
}

pub(super) fn on_readable(
    cluster: &mut SimCluster,
    pid: ProcessId,
    shard: ShardId,
    request: RequestId,
    committed: Seq,
) {
    let Some(host) = cluster.process(pid).and_then(|process| process.hosts.get_mut(&shard)) else { return };
    if let Some(PendingRequest::Confirm { .. }) = host.pending_requests.get(&request) {
        return sessions::on_leadership_confirmed(cluster, pid, shard, request, Some(committed));
    }
    if let Some(PendingRequest::Read { acked_seq }) = host.pending_requests.remove(&request) {
        let result = reads::check_read(pid.node, shard, committed, acked_seq);
        cluster.record_result(Invariant::LinearizableReads, result);
    }
}

fn respond_to_client(
    cluster: &mut SimCluster,
    client: usize,
    batch_id: u64,
    response: Result<Ack, PublishRejection>,
) {
    let is_failing = cluster.failing_regions.contains_key(&cluster.clients.region_of(client));
    if is_failing || cluster.percent_chance(if cluster.faults_stopped { 0 } else { 4 }) {
        cluster.coverage.hit("network: answer lost");
        return;
    }
    let delay = 100 + cluster.random_up_to(cluster.swarm_config.max_lan_delay_us);
    cluster.schedule_after(delay, Event::PublishResponse { client, batch_id, response });
}
