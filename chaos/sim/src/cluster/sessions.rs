//! Simulates the source's end of links: the I/O that the mirror server performs around the feed core. A source serves
//! only applied frames.

use meridian_mirror::{DurableMark, DurableMarks, FeedEffect, FeedInput, LinkEffect, SourceMark};
use meridian_shard::{Input, ReplicaSet, RequestId, ShardKind};
use meridian_storage::Frame;
use meridian_types::mutant::{self, Mutant};
use meridian_types::{LeaderEpoch, NodeId, Seq, ShardId};

use super::placement::PlacementGroup;
use super::{Event, ProcessId, SimCluster, SourceMessage, labels};
use crate::catalog_rows::{region_id, region_name};
use crate::check::durable_ack::DurableAckChecker;
use crate::check::{Invariant, committed_visible};
use crate::host::{PendingRequest, ShardHost};
use crate::node::Node;

pub(super) fn on_link_request(cluster: &mut SimCluster, connection: u64, request: LinkEffect) {
    let Some(pid) = cluster.connections.get(&connection).map(|entry| entry.source) else { return };
    let frozen_until_us = cluster.nodes.get(&pid.node).map_or(0, |node| node.frozen_until_us);
    if frozen_until_us > cluster.now_us {
        return cluster.schedule_at(frozen_until_us, Event::LinkRequest(connection, Box::new(request)));
    }
    let is_shard_placed_elsewhere = match &request {
        LinkEffect::Fetch { shard, .. } => is_placed_elsewhere(cluster, pid, *shard),
        _ => false,
    };
    let Some(process) = cluster.process(pid) else { return };
    let input = match request {
        LinkEffect::Fetch { shard, from_seq, prev_chain_hash: chain_hash_before } => {
            let current_source_mark =
                process.hosts.get(&shard).map(source_mark).filter(|_| !is_shard_placed_elsewhere);
            if current_source_mark.is_some_and(|current_source_mark| {
                current_source_mark.is_origin_leader && from_seq.prev() > current_source_mark.seq
            }) {
                return confirm_leadership(
                    cluster,
                    pid,
                    shard,
                    PendingRequest::Confirm { connection, from: from_seq, chain_hash_before },
                );
            }
            FeedInput::Fetch {
                shard,
                from: from_seq,
                through_seq: None,
                prev_chain_hash: chain_hash_before,
                mark: current_source_mark,
            }
        }
        LinkEffect::Credit(bytes) => FeedInput::Credit(bytes),
        LinkEffect::Withdraw(bytes) => FeedInput::Withdraw(bytes),
        LinkEffect::Stop(shard) => FeedInput::Stop(shard),
        LinkEffect::Durable(shard, mark) => {
            let Some(session) = process.sessions.get(&connection) else { return };
            let region = session.mirror_region;
            let name = region_name(region);
            if mutant::is(Mutant::OldDurableMark) {
                process.durable_marks = DurableMarks::default();
            }
            process.durable_marks.report(shard, &name, mark);
            let reported_mark = process
                .durable_marks
                .for_shard(shard)
                .into_iter()
                .find(|(region_name, _)| *region_name == name);
            let reported_mark = reported_mark.map(|(_, mark)| mark).unwrap_or_default();
            let result = cluster.checkers.durable_marks.check_mark(
                (pid.node, pid.generation, shard, region),
                mark,
                reported_mark,
            );
            cluster.record_result(Invariant::DurableAck, result);
            return check_durable_mark(cluster, pid, shard, region, reported_mark);
        }
        LinkEffect::Ping => return cluster.send_on_link(connection, 1, Ok(SourceMessage::Pong)),
        LinkEffect::Append(..) | LinkEffect::Reconnect => return,
    };
    step_session(cluster, connection, input);
}

/// Returns whether `shard` is placed, but has no replica on this node. Production nodes make the same check. A replica
/// that a production node would have erased does not count.
pub(super) fn is_placed_elsewhere(cluster: &SimCluster, pid: ProcessId, shard: ShardId) -> bool {
    let Some(node) = cluster.nodes.get(&pid.node) else { return false };
    let row = node.placement.shard(shard);
    row.is_some_and(|row| !row.is_voter(pid.node) && row.learner != Some(pid.node))
        || node.catalog.must_erase(node.origin.region, shard.no)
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
    let request = RequestId(process.last_request_id);
    if let Some(host) = process.hosts.get_mut(&shard) {
        host.pending_requests.insert(request, pending);
    }
    cluster.coverage.record_hit("feed: a copy holds more than a leader");
    cluster.schedule_after(1_000_000, Event::ConfirmTimeout(pid, shard, request));
    cluster.step_replica(pid.node, shard, Input::Read { request });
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
    let Some(host) = cluster.process(pid).and_then(|process| process.hosts.get_mut(&shard)) else { return };
    let mark = source_mark(host);
    if let Some(PendingRequest::Confirm { connection, from, chain_hash_before }) =
        host.pending_requests.remove(&request)
    {
        let is_origin_leader = committed_seq.is_some_and(|committed_seq| committed_seq < from.prev());
        let mark = Some(SourceMark { is_origin_leader, ..mark });
        step_session(
            cluster,
            connection,
            FeedInput::Fetch { shard, from, through_seq: None, prev_chain_hash: chain_hash_before, mark },
        );
    }
}

/// Checks that a frame reported as durable in another region is synced at a majority of the mirror's replicas.
fn check_durable_mark(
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
        DurableAckChecker::check_majority(&status, shard, (mark.seq, chain_hash), set, stored_log)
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
    cluster.record_result(Invariant::DurableAck, result);
}

/// Passes an input to the source's feed state machine and executes the resulting effects.
pub(super) fn step_session(cluster: &mut SimCluster, connection: u64, input: FeedInput) {
    let Some(source_pid) = cluster.connections.get(&connection).map(|entry| entry.source) else { return };
    let Some(Node { process, catalog, .. }) = cluster.nodes.get_mut(&source_pid.node) else { return };
    let Some(session) = process.as_mut().and_then(|process| process.sessions.get_mut(&connection)) else {
        return;
    };
    let (mirror_node, mirror_region) = (session.mirror_node, region_id(session.mirror_region));
    let mut effects = Vec::new();
    let name = labels::feed_input_label(&input);
    let may_send =
        |shard: ShardId| catalog.may_store(mirror_region, shard.no) || mutant::is(Mutant::ResidencyIgnored);
    session.feed.step(input, &may_send, &mut effects);
    cluster.coverage.record_hit(name);
    for effect in effects {
        let delay_us = cluster.random_up_to(2_000);
        match effect {
            FeedEffect::LookUp { shard, fetch_id, seq } => {
                let Some(process) = cluster.process(source_pid) else { return };
                let mirror_chain_hash =
                    process.sessions.get(&connection).and_then(|entry| entry.feed.prev_chain_hash(shard));
                let chain_hash = match process.reader.chain_hash_at(shard, seq) {
                    // A deleted frame has no chain hash to compare, so accept the hash that the mirror sent. The
                    // production mirror server does the same.
                    Ok(None) => {
                        let is_dropped = process.reader.is_dropped(shard, seq);
                        is_dropped.map(|is_dropped| mirror_chain_hash.filter(|_| is_dropped))
                    }
                    chain_hash => chain_hash,
                };
                let chain_hash = chain_hash.map_err(|error| error.to_string());
                let input = FeedInput::LookedUp { shard, fetch_id, chain_hash };
                cluster.schedule_after(delay_us, Event::SessionInput(connection, Box::new(input)));
            }
            FeedEffect::Read { shard, fetch_id, from, max_bytes } => {
                let Some(process) = cluster.process(source_pid) else { return };
                let read_result =
                    process.reader.frames(shard, from, usize::try_from(max_bytes).unwrap_or(usize::MAX));
                let read_result = read_result.map_err(|error| error.to_string());
                let frames = read_result.map(|stored_frames| {
                    process
                        .hosts
                        .get(&shard)
                        .map_or_else(Vec::new, |host| visible_frames(host, from, stored_frames))
                });
                let input = FeedInput::Read { shard, fetch_id, frames };
                cluster.schedule_after(delay_us, Event::SessionInput(connection, Box::new(input)));
            }
            reply => {
                cluster.coverage.record_hit(match &reply {
                    FeedEffect::Push { .. } => "feed: Push",
                    FeedEffect::Mark(..) => "feed: Mark",
                    _ => "feed: Refuse",
                });
                if let FeedEffect::Push { frames, .. } = &reply {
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
                    FeedEffect::Reject { shard, reason, last_seq, message } => {
                        let replica_nodes = other_voters(cluster, source_pid.node, shard);
                        SourceMessage::Rejected { shard, reason, last_seq, message, replica_nodes }
                    }
                    reply => SourceMessage::Feed(reply),
                };
                cluster.send_on_link(connection, 1, Ok(reply));
            }
        }
    }
}

pub(super) fn on_session_tick(cluster: &mut SimCluster, connection: u64, tick_count: u64) {
    let Some(pid) = cluster.connections.get(&connection).map(|entry| entry.source) else { return };
    let Some(process) = cluster.process(pid) else { return };
    let marks: Vec<(ShardId, SourceMark)> =
        process.hosts.iter().map(|(shard, host)| (*shard, source_mark(host))).collect();
    for (shard, mark) in marks {
        step_session(cluster, connection, FeedInput::Advanced(shard, mark));
    }
    let session = cluster.process(pid).and_then(|process| process.sessions.get(&connection));
    let fetched_shards: Vec<ShardId> =
        session.map(|session| session.feed.fetched_shards().collect()).unwrap_or_default();
    for shard in fetched_shards {
        // As in the mirror server: stop feeding shards that have moved away.
        if is_placed_elsewhere(cluster, pid, shard) {
            step_session(cluster, connection, FeedInput::ReplicaRemoved(shard));
        }
    }
    step_session(
        cluster,
        connection,
        FeedInput::SendMarks { include_unchanged: tick_count.is_multiple_of(10) },
    );
    cluster.schedule_after(100_000, Event::SessionTick(connection, tick_count + 1));
}

/// Notifies all mirror sessions that a shard's applied mark has advanced.
pub(super) fn notify_sessions(cluster: &mut SimCluster, pid: ProcessId, shard: ShardId) {
    let Some(process) = cluster.process(pid) else { return };
    let Some(mark) = process.hosts.get(&shard).map(source_mark) else { return };
    let sessions: Vec<u64> = process.sessions.keys().copied().collect();
    for connection in sessions {
        step_session(cluster, connection, FeedInput::Advanced(shard, mark));
    }
}

/// Returns the position up to which a source may serve a shard to mirrors, which is the source's applied seq.
pub(super) fn source_mark(host: &ShardHost) -> SourceMark {
    let marks = host.replica.log_positions();
    let should_mirror_uncommitted = mutant::is(Mutant::UncommittedLeaves);
    SourceMark {
        seq: if should_mirror_uncommitted { marks.appended } else { marks.applied },
        totals: host.totals,
        hlc: host.applied_hlc,
        is_origin_leader: host.kind == ShardKind::Origin && host.replica.is_ready(),
        is_complete: host.kind == ShardKind::Origin && host.replica.is_ready(),
    }
}

/// Returns the frames to serve to a mirror. These are the frames in `read`, unless the injected bug
/// `Mutant::UncommittedLeaves` is active, which serves uncommitted frames too.
pub(super) fn visible_frames(host: &ShardHost, from: Seq, read: Vec<Frame>) -> Vec<Frame> {
    if mutant::is(Mutant::UncommittedLeaves) { host.log_from(from, 8) } else { read }
}
