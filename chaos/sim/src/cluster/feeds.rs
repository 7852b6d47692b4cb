//! Simulates the sending side of each link: the I/O that the mirror server performs for the feed state machine. A
//! source serves only applied frames.

use meridian_mirror::{DurableMark, DurableMarks, FeedEffect, FeedInput, LinkEffect, SourcePosition};
use meridian_shard::{ReplicaInput, ReplicaSet, RequestId, ShardKind};
use meridian_storage::Frame;
use meridian_types::mutant::{self, Mutant};
use meridian_types::{LeaderEpoch, NodeId, Seq, ShardId};

use super::placement::PlacementGroup;
use super::{LinkSourceMessage, ProcessId, SimCluster, SimEvent, labels};
use crate::catalog_rows::{region_id, region_name};
use crate::check::durable_ack::DurableAckChecker;
use crate::check::{Invariant, committed_visible};
use crate::host::{PendingRequest, ShardHost};
use crate::node::Node;

pub(super) fn on_link_request(cluster: &mut SimCluster, connection_id: u64, request: LinkEffect) {
    let Some(pid) = cluster.connections.get(&connection_id).map(|entry| entry.source_process) else { return };
    let frozen_until_us = cluster.nodes.get(&pid.node).map_or(0, |node| node.frozen_until_us);
    if frozen_until_us > cluster.now_us {
        return cluster.schedule_at(frozen_until_us, SimEvent::LinkRequest(connection_id, Box::new(request)));
    }
    let is_shard_placed_elsewhere = match &request {
        LinkEffect::Fetch { shard, .. } => is_shard_only_on_other_nodes(cluster, pid, *shard),
        _ => false,
    };
    let Some(process) = cluster.process(pid) else { return };
    let input = match request {
        LinkEffect::Fetch { shard, from_seq, prev_chain_hash: chain_hash_before } => {
            let current_source_mark =
                process.shard_hosts.get(&shard).map(source_position).filter(|_| !is_shard_placed_elsewhere);
            if current_source_mark.is_some_and(|current_source_mark| {
                current_source_mark.is_origin_leader
                    && from_seq.prev() > current_source_mark.last_readable_seq
            }) {
                return confirm_leadership(
                    cluster,
                    pid,
                    shard,
                    PendingRequest::ConfirmLeadership { connection_id, from_seq, chain_hash_before },
                );
            }
            FeedInput::Fetch {
                shard,
                from_seq,
                through_seq: None,
                prev_chain_hash: chain_hash_before,
                source_position: current_source_mark,
            }
        }
        LinkEffect::GrantCredit(bytes) => FeedInput::CreditGranted(bytes),
        LinkEffect::WithdrawCredit(bytes) => FeedInput::WithdrawCredit(bytes),
        LinkEffect::CancelFetch(shard) => FeedInput::CancelFetch(shard),
        LinkEffect::ReportDurable(shard, mark) => {
            let Some(session) = process.feed_sessions.get(&connection_id) else { return };
            let region = session.mirror_region;
            let name = region_name(region);
            if mutant::is(Mutant::OldDurableMark) {
                process.mirror_durable_seq_checker = DurableMarks::default();
            }
            process.mirror_durable_seq_checker.record_report(shard, &name, mark);
            let reported_mark = process
                .mirror_durable_seq_checker
                .marks_for_shard(shard)
                .into_iter()
                .find(|(region_name, _)| *region_name == name);
            let reported_mark = reported_mark.map(|(_, mark)| mark).unwrap_or_default();
            let result = cluster.checkers.mirror_durable_seqs.check_newest_seq_reported(
                (pid.node, pid.generation, shard, region),
                mark,
                reported_mark,
            );
            cluster.record_result(Invariant::AckedFramesAreDurable, result);
            return check_mirror_durable_seq(cluster, pid, shard, region, reported_mark);
        }
        LinkEffect::Ping => return cluster.send_on_link(connection_id, 1, Ok(LinkSourceMessage::Pong)),
        LinkEffect::Append(..) | LinkEffect::Reconnect => return,
    };
    step_feed_session(cluster, connection_id, input);
}

/// Returns whether the placement gives this node no replica of `shard`, or the catalog requires the node to erase the
/// shard. Production nodes make the same check.
pub(super) fn is_shard_only_on_other_nodes(cluster: &SimCluster, pid: ProcessId, shard: ShardId) -> bool {
    let Some(node) = cluster.nodes.get(&pid.node) else { return false };
    let row = node.placement.shard(shard);
    row.is_some_and(|row| !row.is_voter(pid.node) && row.learner != Some(pid.node))
        || node.catalog.must_erase_shard(node.origin.region, shard.no)
}

/// Returns the shard's voters other than node `id`. Unlike in production, voters are included even if their heartbeats
/// have stopped.
fn other_voters(cluster: &SimCluster, id: NodeId, shard: ShardId) -> Vec<NodeId> {
    let row = cluster.nodes.get(&id).and_then(|node| node.placement.shard(shard));
    let mut voters = row.map(|row| row.voters()).unwrap_or_default();
    voters.retain(|holder| *holder != id && cluster.nodes.contains_key(holder));
    voters
}

/// Starts a linearizable read to confirm leadership, as the mirror server does.
fn confirm_leadership(cluster: &mut SimCluster, pid: ProcessId, shard: ShardId, pending: PendingRequest) {
    let Some(process) = cluster.process(pid) else { return };
    process.last_request_id += 1;
    let request_id = RequestId(process.last_request_id);
    if let Some(host) = process.shard_hosts.get_mut(&shard) {
        host.pending_requests.insert(request_id, pending);
    }
    cluster.coverage.record_hit("feed: a copy holds more than a leader");
    cluster.schedule_after(1_000_000, SimEvent::LeadershipConfirmationTimeout(pid, shard, request_id));
    cluster.step_replica(pid.node, shard, ReplicaInput::ReadCommittedSeq { request_id });
}

/// Resumes a mirror's fetch after the source's leadership check. `committed_seq` is `Some` if a majority confirmed that
/// this node leads.
pub(super) fn on_leadership_confirmed(
    cluster: &mut SimCluster,
    pid: ProcessId,
    shard: ShardId,
    request: RequestId,
    committed_seq: Option<Seq>,
) {
    let Some(host) = cluster.process(pid).and_then(|process| process.shard_hosts.get_mut(&shard)) else {
        return;
    };
    let mark = source_position(host);
    if let Some(PendingRequest::ConfirmLeadership { connection_id, from_seq, chain_hash_before }) =
        host.pending_requests.remove(&request)
    {
        let is_origin_leader = committed_seq.is_some_and(|committed_seq| committed_seq < from_seq.prev());
        let mark = Some(SourcePosition { is_origin_leader, ..mark });
        step_feed_session(
            cluster,
            connection_id,
            FeedInput::Fetch {
                shard,
                from_seq,
                through_seq: None,
                prev_chain_hash: chain_hash_before,
                source_position: mark,
            },
        );
    }
}

/// Checks that a frame reported as durable in another region is synced at a majority of the mirror's replicas.
fn check_mirror_durable_seq(
    cluster: &mut SimCluster,
    pid: ProcessId,
    shard: ShardId,
    region: usize,
    mark: DurableMark,
) {
    let Some(chain_hash) = cluster.checkers.reference_log.chain_hash(shard, mark.seq) else { return };
    // Find the mirror's placement group in order to look up its earlier replica sets. The durability report may refer
    // to an earlier set: until a membership change completes, a leader reports what the previous set committed.
    let hosts_mirror = |group: &PlacementGroup| {
        group.region == region && u32::from(group.origin.incarnation.0) == mark.incarnation_and_epoch.0
    };
    let Some(group) = cluster.placement_groups.iter().position(hosts_mirror) else { return };
    let replica_sets_through_epoch =
        |through| cluster.replica_sets.range((group, shard, LeaderEpoch(0))..=(group, shard, through));
    let Some(newest_version) =
        replica_sets_through_epoch(mark.incarnation_and_epoch.1).next_back().map(|(_, set)| set.version)
    else {
        return;
    };
    let stored_log = |id: NodeId| cluster.stored_log(id, shard);
    let status = format!("durable in region {region}, by node {}", pid.node);
    let check_replica_set = |set: &ReplicaSet| {
        DurableAckChecker::check_synced_on_majority(&status, shard, (mark.seq, chain_hash), set, stored_log)
    };
    // The replica set may change while a durable mark crosses the WAN, and a replica that left the set truncates its
    // log. The marked frame is still durable if a majority of a later set has the frame, because only that set elects
    // leaders from then on.
    let all_sets = replica_sets_through_epoch(LeaderEpoch(u32::MAX)).map(|(_, set)| set);
    let mut recent_replica_sets = all_sets.filter(|set| set.version.next() >= newest_version);
    let result = if recent_replica_sets.any(|set| check_replica_set(set).is_ok()) {
        Ok(())
    } else {
        Err(format!("{status}: frame {} of shard {shard} is at no majority of the last sets", mark.seq))
    };
    cluster.record_result(Invariant::AckedFramesAreDurable, result);
}

/// Passes an input to the source's feed state machine and executes the resulting effects.
pub(super) fn step_feed_session(cluster: &mut SimCluster, connection: u64, input: FeedInput) {
    let Some(source_pid) = cluster.connections.get(&connection).map(|entry| entry.source_process) else {
        return;
    };
    let Some(Node { process, catalog, .. }) = cluster.nodes.get_mut(&source_pid.node) else { return };
    let Some(session) = process.as_mut().and_then(|process| process.feed_sessions.get_mut(&connection))
    else {
        return;
    };
    let (mirror_node, mirror_region) = (session.mirror_node, region_id(session.mirror_region));
    let mut effects = Vec::new();
    let name = labels::feed_input_label(&input);
    let may_send = |shard: ShardId| {
        catalog.may_store_shard(mirror_region, shard.no) || mutant::is(Mutant::ResidencyIgnored)
    };
    session.feed.step(input, &may_send, &mut effects);
    cluster.coverage.record_hit(name);
    for effect in effects {
        let delay_us = cluster.random_up_to(2_000);
        match effect {
            FeedEffect::LookUpChainHash { shard, fetch_id, seq } => {
                let Some(process) = cluster.process(source_pid) else { return };
                let mirror_chain_hash = process
                    .feed_sessions
                    .get(&connection)
                    .and_then(|entry| entry.feed.prev_chain_hash(shard));
                let chain_hash = match process.frame_reader.chain_hash_at(shard, seq) {
                    // A deleted frame has no chain hash to compare, so accept the hash that the mirror sent. The
                    // production mirror server does the same.
                    Ok(None) => {
                        let is_dropped = process.frame_reader.is_frame_dropped(shard, seq);
                        is_dropped.map(|is_dropped| mirror_chain_hash.filter(|_| is_dropped))
                    }
                    chain_hash => chain_hash,
                };
                let chain_hash = chain_hash.map_err(|error| error.to_string());
                let input = FeedInput::ChainHashLookedUp { shard, fetch_id, chain_hash };
                cluster.schedule_after(delay_us, SimEvent::FeedSessionInput(connection, Box::new(input)));
            }
            FeedEffect::ReadFrames { shard, fetch_id, from_seq, max_bytes } => {
                let Some(process) = cluster.process(source_pid) else { return };
                let read_result = process.frame_reader.read_applied_frames(
                    shard,
                    from_seq,
                    usize::try_from(max_bytes).unwrap_or(usize::MAX),
                );
                let read_result = read_result.map_err(|error| error.to_string());
                let frames = read_result.map(|stored_frames| {
                    process
                        .shard_hosts
                        .get(&shard)
                        .map_or_else(Vec::new, |host| frames_visible_to_mirror(host, from_seq, stored_frames))
                });
                let input = FeedInput::ReadCompleted { shard, fetch_id, frames };
                cluster.schedule_after(delay_us, SimEvent::FeedSessionInput(connection, Box::new(input)));
            }
            reply => {
                cluster.coverage.record_hit(match &reply {
                    FeedEffect::PushFrames { .. } => "feed: Push",
                    FeedEffect::SendPosition(..) => "feed: Mark",
                    _ => "feed: Refuse",
                });
                if let FeedEffect::PushFrames { frames, .. } = &reply {
                    let name = format!("node {mirror_node}");
                    let verdict = committed_visible::check_sent_frames_committed(
                        &cluster.checkers.reference_log,
                        source_pid.node,
                        &name,
                        frames,
                    );
                    cluster.record_result(Invariant::OnlyCommittedVisible, verdict);
                }
                let reply = match reply {
                    FeedEffect::RejectFetch { shard, reason, source_last_seq: last_seq, message } => {
                        let replica_nodes = other_voters(cluster, source_pid.node, shard);
                        LinkSourceMessage::Rejected { shard, reason, last_seq, message, replica_nodes }
                    }
                    reply => LinkSourceMessage::FeedEffect(reply),
                };
                cluster.send_on_link(connection, 1, Ok(reply));
            }
        }
    }
}

pub(super) fn on_feed_session_tick(cluster: &mut SimCluster, connection: u64, tick_count: u64) {
    let Some(pid) = cluster.connections.get(&connection).map(|entry| entry.source_process) else { return };
    let Some(process) = cluster.process(pid) else { return };
    let marks: Vec<(ShardId, SourcePosition)> =
        process.shard_hosts.iter().map(|(shard, host)| (*shard, source_position(host))).collect();
    for (shard, mark) in marks {
        step_feed_session(cluster, connection, FeedInput::PositionAdvanced(shard, mark));
    }
    let session = cluster.process(pid).and_then(|process| process.feed_sessions.get(&connection));
    let fetched_shards: Vec<ShardId> =
        session.map(|session| session.feed.fetched_shards().collect()).unwrap_or_default();
    for shard in fetched_shards {
        // As in the mirror server: stop feeding shards that have moved away.
        if is_shard_only_on_other_nodes(cluster, pid, shard) {
            step_feed_session(cluster, connection, FeedInput::ReplicaRemoved(shard));
        }
    }
    step_feed_session(
        cluster,
        connection,
        FeedInput::SendPositions { include_unchanged: tick_count.is_multiple_of(10) },
    );
    cluster.schedule_after(100_000, SimEvent::FeedSessionTick(connection, tick_count + 1));
}

/// Notifies all mirror sessions that a shard's applied seq has advanced.
pub(super) fn notify_feed_sessions(cluster: &mut SimCluster, pid: ProcessId, shard: ShardId) {
    let Some(process) = cluster.process(pid) else { return };
    let Some(mark) = process.shard_hosts.get(&shard).map(source_position) else { return };
    let sessions: Vec<u64> = process.feed_sessions.keys().copied().collect();
    for connection in sessions {
        step_feed_session(cluster, connection, FeedInput::PositionAdvanced(shard, mark));
    }
}

/// Returns the position up to which a source may serve a shard to mirrors, which is the source's applied seq.
pub(super) fn source_position(host: &ShardHost) -> SourcePosition {
    let marks = host.replica.log_positions();
    let should_mirror_uncommitted = mutant::is(Mutant::UncommittedLeaves);
    SourcePosition {
        last_readable_seq: if should_mirror_uncommitted { marks.appended_seq } else { marks.applied_seq },
        totals: host.totals,
        last_frame_hlc: host.applied_hlc,
        is_origin_leader: host.kind == ShardKind::Origin && host.replica.accepts_writes(),
        is_up_to_date: host.kind == ShardKind::Origin && host.replica.accepts_writes(),
    }
}

/// Returns the frames to serve to a mirror. These are the frames in `read`, unless the injected bug
/// `Mutant::UncommittedLeaves` is active, which serves uncommitted frames too.
pub(super) fn frames_visible_to_mirror(host: &ShardHost, from: Seq, read: Vec<Frame>) -> Vec<Frame> {
    if mutant::is(Mutant::UncommittedLeaves) { host.log_from(from, 8) } else { read }
}
