//! Simulates the source's end of links: the I/O that the mirror server performs around the feed core. A source serves
//! only applied frames.

use meridian_mirror::{DurableBoard, DurableMark, FeedEffect, FeedInput, LinkEffect, SourceMark};
use meridian_shard::{Home, Input, ReplicaSet, RequestId};
use meridian_storage::Frame;
use meridian_types::mutant::{self, Mutant};
use meridian_types::{LeaderEpoch, NodeId, RegionName, Seq, ShardId};

use super::placement::Group;
use super::{At, Event, Reply, World, names};
use crate::check::durable_ack::DurableAck;
use crate::check::{Law, committed_leaves};
use crate::host::{Host, Waiting};

pub(super) fn link_request(world: &mut World, connection: u64, request: LinkEffect) {
    let Some(at) = world.connections.get(&connection).map(|it| it.source) else { return };
    let frozen = world.nodes.get(&at.node).map_or(0, |node| node.frozen_until);
    if frozen > world.now {
        return world.at(frozen, Event::LinkRequest(connection, Box::new(request)));
    }
    let elsewhere = match &request {
        LinkEffect::Fetch { shard, .. } => is_placed_elsewhere(world, at, *shard),
        _ => false,
    };
    let Some(process) = world.process(at) else { return };
    let input = match request {
        LinkEffect::Fetch { shard, from, chain_before } => {
            let mark = process.hosts.get(&shard).map(mark_of).filter(|_| !elsewhere);
            if mark.is_some_and(|mark| mark.is_origin_leader && from.prev() > mark.seq) {
                return confirm(world, at, shard, Waiting::Confirm { connection, from, chain_before });
            }
            FeedInput::Fetch { shard, from, through: None, chain_before, mark }
        }
        LinkEffect::Credit(bytes) => FeedInput::Credit(bytes),
        LinkEffect::Withdraw(bytes) => FeedInput::Withdraw(bytes),
        LinkEffect::Stop(shard) => FeedInput::Stop(shard),
        LinkEffect::Durable(shard, mark) => {
            let Some(session) = process.sessions.get(&connection) else { return };
            let region = session.to_region;
            let name = RegionName::new(format!("r{region}")).expect("the region name is valid");
            if mutant::is(Mutant::OldDurableMark) {
                process.board = DurableBoard::default();
            }
            process.board.report(shard, &name, mark);
            let shown = process.board.of(shard).into_iter().find(|(known, _)| *known == name);
            let shown = shown.map(|(_, mark)| mark).unwrap_or_default();
            let verdict = world.laws.marks.told((at.node, at.life, shard, region), mark, shown);
            world.judge(Law::DurableAck, verdict);
            return told_durable(world, at, shard, region, shown);
        }
        LinkEffect::Ping => return world.send_on_link(connection, 1, Ok(Reply::Pong)),
        LinkEffect::Append(..) | LinkEffect::Reconnect => return,
    };
    step_session(world, connection, input);
}

/// Returns whether placement gives this node no replica of `shard`, as in production.
pub(super) fn is_placed_elsewhere(world: &World, at: At, shard: ShardId) -> bool {
    let row = world.nodes.get(&at.node).and_then(|node| node.placement.shard(shard));
    row.is_some_and(|row| !row.is_voter(at.node) && row.learner != Some(at.node))
}

/// Returns the shard's other voters. Unlike production, this ignores heartbeats.
fn holders(world: &World, id: NodeId, shard: ShardId) -> Vec<NodeId> {
    let row = world.nodes.get(&id).and_then(|node| node.placement.shard(shard));
    let mut holders = row.map(|row| row.voters()).unwrap_or_default();
    holders.retain(|holder| *holder != id && world.nodes.contains_key(holder));
    holders
}

/// Starts a linearizable read to confirm leadership, as the mirror server does.
fn confirm(world: &mut World, at: At, shard: ShardId, waiting: Waiting) {
    let Some(process) = world.process(at) else { return };
    process.next_request += 1;
    let request = RequestId(process.next_request);
    if let Some(host) = process.hosts.get_mut(&shard) {
        host.answers.insert(request, waiting);
    }
    world.met.met("feed: a copy holds more than a leader");
    world.after(1_000_000, Event::ConfirmEnds(at, shard, request));
    world.step(at.node, shard, Input::Read { request });
}

/// Resumes a fetch after its leadership check. `committed` is `Some` if a majority confirmed that this node leads.
pub(super) fn confirmed(
    world: &mut World,
    at: At,
    shard: ShardId,
    request: RequestId,
    committed: Option<Seq>,
) {
    let Some(host) = world.process(at).and_then(|process| process.hosts.get_mut(&shard)) else { return };
    let mark = mark_of(host);
    if let Some(Waiting::Confirm { connection, from, chain_before }) = host.answers.remove(&request) {
        let is_origin_leader = committed.is_some_and(|committed| committed < from.prev());
        let mark = Some(SourceMark { is_origin_leader, ..mark });
        step_session(world, connection, FeedInput::Fetch { shard, from, through: None, chain_before, mark });
    }
}

/// Checks that a frame reported as durable in another region is synced at a majority of the mirror's replicas.
fn told_durable(world: &mut World, at: At, shard: ShardId, region: usize, mark: DurableMark) {
    let Some(chain) = world.laws.truth.chain(shard, mark.seq) else { return };
    // Until its replica set has settled, a leader reports what the previous set committed.
    let hosted_by =
        |group: &Group| group.region == region && u32::from(group.origin.incarnation.0) == mark.hosting.0;
    let Some(group) = world.groups.iter().position(hosted_by) else { return };
    let sets = |through| world.sets.range((group, shard, LeaderEpoch(0))..=(group, shard, through));
    let Some(newest) = sets(mark.hosting.1).next_back().map(|(_, set)| set.version) else { return };
    let stored = |id: NodeId| world.stored(id, shard);
    let what = format!("durable in region {region}, by node {}", at.node);
    let of = |set: &ReplicaSet| DurableAck::at_majority(&what, shard, (mark.seq, chain), set, stored);
    // The set may change while a mark crosses the WAN, and a replica that left truncates its log. The frame is still durable if a majority
    // of a later set has it, because only that set elects leaders from then on.
    let all = sets(LeaderEpoch(u32::MAX)).map(|(_, set)| set);
    let mut recent = all.filter(|set| set.version.next() >= newest);
    let verdict = if recent.any(|set| of(set).is_ok()) {
        Ok(())
    } else {
        Err(format!("{what}: frame {} of shard {shard} is at no majority of the last sets", mark.seq))
    };
    world.judge(Law::DurableAck, verdict);
}

/// Steps a feed's core and executes its effects.
pub(super) fn step_session(world: &mut World, connection: u64, input: FeedInput) {
    let Some(at) = world.connections.get(&connection).map(|it| it.source) else { return };
    let Some(session) = world.process(at).and_then(|process| process.sessions.get_mut(&connection)) else {
        return;
    };
    let to = session.to;
    let mut effects = Vec::new();
    let name = names::feed_input(&input);
    session.feed.step(input, &mut effects);
    world.met.met(name);
    for effect in effects {
        let delay = world.some(2_000);
        match effect {
            FeedEffect::LookUp { shard, turn, seq } => {
                let Some(process) = world.process(at) else { return };
                let asked = process.sessions.get(&connection).and_then(|it| it.feed.chain_before(shard));
                let chain = match process.reader.chain_at(shard, seq) {
                    // As in the mirror server: a deleted frame cannot be compared, so accept the mirror's chain hash.
                    Ok(None) => {
                        let is_dropped = process.reader.is_dropped(shard, seq);
                        is_dropped.map(|is_dropped| asked.filter(|_| is_dropped))
                    }
                    chain => chain,
                };
                let chain = chain.map_err(|error| error.to_string());
                let input = FeedInput::LookedUp { shard, turn, chain };
                world.after(delay, Event::SessionLooks(connection, Box::new(input)));
            }
            FeedEffect::Read { shard, turn, from, max_bytes } => {
                let Some(process) = world.process(at) else { return };
                let read =
                    process.reader.frames(shard, from, usize::try_from(max_bytes).unwrap_or(usize::MAX));
                let read = read.map_err(|error| error.to_string());
                let frames = read.map(|read| {
                    process.hosts.get(&shard).map_or_else(Vec::new, |host| shown(host, from, read))
                });
                let input = FeedInput::Read { shard, turn, frames };
                world.after(delay, Event::SessionLooks(connection, Box::new(input)));
            }
            reply => {
                world.met.met(match &reply {
                    FeedEffect::Push { .. } => "feed: Push",
                    FeedEffect::Mark(..) => "feed: Mark",
                    _ => "feed: Refuse",
                });
                if let FeedEffect::Push { frames, .. } = &reply {
                    let name = format!("node {to}");
                    let verdict = committed_leaves::leave(&world.laws.truth, at.node, &name, frames);
                    world.judge(Law::OnlyCommittedLeaves, verdict);
                }
                let reply = match reply {
                    FeedEffect::Refuse { shard, reason, last, message } => {
                        let holders = holders(world, at.node, shard);
                        Reply::Refused { shard, reason, last, message, holders }
                    }
                    reply => Reply::Feed(reply),
                };
                world.send_on_link(connection, 1, Ok(reply));
            }
        }
    }
}

pub(super) fn session_tick(world: &mut World, connection: u64, count: u64) {
    let Some(at) = world.connections.get(&connection).map(|it| it.source) else { return };
    let Some(process) = world.process(at) else { return };
    let marks: Vec<(ShardId, SourceMark)> =
        process.hosts.iter().map(|(shard, host)| (*shard, mark_of(host))).collect();
    for (shard, mark) in marks {
        step_session(world, connection, FeedInput::Advanced(shard, mark));
    }
    let session = world.process(at).and_then(|process| process.sessions.get(&connection));
    let wanted: Vec<ShardId> = session.map(|session| session.feed.wanted().collect()).unwrap_or_default();
    for shard in wanted {
        // As in the mirror server: stop feeding shards that have moved away.
        if is_placed_elsewhere(world, at, shard) {
            step_session(world, connection, FeedInput::Left(shard));
        }
    }
    step_session(world, connection, FeedInput::TellMarks { all: count.is_multiple_of(10) });
    world.after(100_000, Event::SessionTick(connection, count + 1));
}

/// Notifies all mirror sessions that a shard's applied mark has advanced.
pub(super) fn tell_sessions(world: &mut World, at: At, shard: ShardId) {
    let Some(process) = world.process(at) else { return };
    let Some(mark) = process.hosts.get(&shard).map(mark_of) else { return };
    let sessions: Vec<u64> = process.sessions.keys().copied().collect();
    for connection in sessions {
        step_session(world, connection, FeedInput::Advanced(shard, mark));
    }
}

/// Returns the mark up to which a source serves a shard.
fn mark_of(host: &Host) -> SourceMark {
    let marks = host.replica.marks();
    let leaks = mutant::is(Mutant::UncommittedLeaves);
    SourceMark {
        seq: if leaks { marks.appended } else { marks.applied },
        totals: host.totals,
        hlc: host.applied_hlc,
        is_origin_leader: host.home == Home::Origin && host.replica.is_ready(),
        is_all: host.home == Home::Origin && host.replica.is_ready(),
    }
}

/// Returns the frames to serve. These are the frames read, unless a mutant leaks uncommitted ones.
pub(super) fn shown(host: &Host, from: Seq, read: Vec<Frame>) -> Vec<Frame> {
    if mutant::is(Mutant::UncommittedLeaves) { host.log_from(from, 8) } else { read }
}
