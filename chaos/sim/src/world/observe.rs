//! Passes the actions of replicas to the checkers as they happen.

use std::collections::BTreeMap;

use meridian_shard::{Ack, Home, Reject, RequestId};
use meridian_storage::Frame;
use meridian_types::{NodeId, Seq, ShardId};

use super::{At, Event, World, sessions};
use crate::check::durable_ack::DurableAck;
use crate::check::hlc_rises::HlcRises;
use crate::check::no_hole_no_twin::NoHoleNoTwin;
use crate::check::{Law, committed_leaves, reads, same_bytes};
use crate::host::Waiting;

/// Checks a frame that a replica is about to append.
pub(super) fn appends(world: &mut World, at: At, shard: ShardId, frame: &Frame) {
    let Some(host) = world.process(at).and_then(|process| process.hosts.get(&shard)) else { return };
    let (leads, follows) = (host.replica.leads(), host.replica.follows().map(|(_, epoch)| epoch));
    let (home, before) = (host.home, host.view.last().cloned());
    let own = leads.is_some() && home == Home::Origin;
    let boot = world.process(at).map(|process| process.boot).unwrap_or_default();
    if let Some(epoch) = leads.or(follows) {
        world.acts(at, shard, "appends", epoch);
    }
    let verdict = NoHoleNoTwin::appended(at.node, before.as_ref(), frame);
    world.judge(Law::NoHoleNoTwin, verdict);
    if own {
        let verdict = world.laws.one_writer.wrote((at.node, boot), home == Home::Origin, leads, frame);
        world.judge(Law::OneWriter, verdict);
        let verdict = DurableAck::appended(&world.laws.truth, at.node, frame);
        world.judge(Law::DurableAck, verdict);
        let verdict = HlcRises::appended(before.as_ref(), frame);
        world.judge(Law::HlcRises, verdict);
    }
    if home == Home::Copy {
        let verdict =
            committed_leaves::leave(&world.laws.truth, at.node, "a copy", std::slice::from_ref(frame));
        world.judge(Law::OnlyCommittedLeaves, verdict);
    }
}

/// Checks the seqs that a leader counts as flushed on each node, including itself.
pub(super) fn counts(world: &mut World, at: At, shard: ShardId) {
    let region = World::region_of(at.node);
    let ids: Vec<NodeId> =
        world.nodes.values().filter(|node| node.region == region).map(|node| node.id).collect();
    let Some(host) = world.process(at).and_then(|process| process.hosts.get_mut(&shard)) else { return };
    let Some(epoch) = host.replica.leads() else { return };
    if host.counted.0 != epoch {
        host.counted = (epoch, BTreeMap::new());
    }
    let mut risen = Vec::new();
    for node in ids {
        let seq = host.replica.flushed_by(node).unwrap_or_default();
        if seq > host.counted.1.get(&node).copied().unwrap_or_default()
            && let Some(point) = host.point(seq)
        {
            host.counted.1.insert(node, seq);
            risen.push((node, (seq, point.chain)));
        }
    }
    for (node, point) in risen {
        let stored = world.stored(node, shard);
        let verdict = DurableAck::counted(at.node, (shard, epoch), node, point, stored);
        world.judge(Law::DurableAck, verdict);
    }
}

/// Checks a replica's committed mark and extends the reference log.
pub(super) fn observe(world: &mut World, at: At, shard: ShardId) {
    let Some(host) = world.process(at).and_then(|process| process.hosts.get_mut(&shard)) else { return };
    // Some effects of this step may not have run yet. Frames that they append are checked afterwards.
    let committed = host.replica.marks().committed.min(Seq(host.view.len() as u64));
    if committed <= host.seen {
        return;
    }
    let seen = std::mem::replace(&mut host.seen, committed);
    let epoch = host.replica.leads();
    let leads = epoch.is_some();
    let home = host.home;
    let index = |seq: Seq| usize::try_from(seq.0 - 1).unwrap_or(usize::MAX);
    let last = host.view.get(index(committed)).cloned();
    let set = host.set.clone();
    // Frames that a mirror skipped were committed at the source, but its other replicas may not have them yet.
    let is_counted = committed > host.skipped;
    if leads
        && is_counted
        && let (Some(set), Some(last)) = (&set, &last)
    {
        let point = (committed, last.header.chain);
        let stored = |id| world.stored(id, shard);
        let verdict = DurableAck::at_majority("committed", shard, point, set, stored);
        world.judge(Law::DurableAck, verdict);
    }
    if let (Some(epoch), Home::Origin, Some(last)) = (epoch, home, &last) {
        let verdict = DurableAck::counts(at.node, epoch, last);
        world.judge(Law::DurableAck, verdict);
    }
    let end = world.laws.truth.end(shard);
    if leads && home == Home::Origin && committed > end {
        let Some(host) = world.process(at).and_then(|process| process.hosts.get(&shard)) else { return };
        let fresh: Vec<Frame> =
            host.view.get(index(end.next())..=index(committed)).map(<[Frame]>::to_vec).unwrap_or_default();
        world
            .trace
            .line(world.now, format_args!("{} commits {shard} from {seen} up to {committed}", at.node));
        for frame in fresh {
            let verdict = world.laws.lanes.committed(&frame);
            world.judge(Law::NoHoleNoTwin, verdict);
            let verdict = world.laws.hlc.committed(&frame);
            world.judge(Law::HlcRises, verdict);
            if world.past.made.get(&shard).is_some_and(|made| !made.contains(&frame.header.chain.0)) {
                let seq = frame.header.seq;
                let what = format!(
                    "node {} commits frame {seq} of shard {shard}, whose incarnation was over",
                    at.node
                );
                world.judge(Law::OneWriter, Err(what));
            }
            if world.retention.is_some() {
                world.laws.kept.committed(&frame);
            }
            world.laws.rows.committed(&frame);
            world.laws.truth.push(shard, frame, epoch.unwrap_or_default());
        }
    }
    let law = if home == Home::Copy { Law::OnlyCommittedLeaves } else { Law::SameBytes };
    let verdict = same_bytes::committed(&world.laws.truth, at.node, shard, committed, last.as_ref());
    world.judge(law, verdict);
}

pub(super) fn acks(world: &mut World, at: At, shard: ShardId, request: RequestId, ack: Ack) {
    let Some(process) = world.process(at) else { return };
    let Some(host) = process.hosts.get_mut(&shard) else { return };
    let waiting = host.answers.remove(&request);
    let (leads, set) = (host.replica.leads(), host.set.clone());
    let chain = host.point(ack.seq).map(|point| point.chain);
    world.trace.line(
        world.now,
        format_args!("{} acknowledges {}+{} at {}", at.node, ack.lane, ack.base_offset, ack.seq),
    );
    if let Some(epoch) = leads {
        world.acts(at, shard, "acknowledges", epoch);
    }
    let is_past = ack.lane.origin != shard.origin;
    if is_past {
        world.met.met("effect: Ack of what a past incarnation wrote");
    }
    if let (Some(set), Some(chain), false) = (&set, chain, is_past) {
        let stored = |id| world.stored(id, shard);
        let verdict = DurableAck::at_majority("acknowledged", shard, (ack.seq, chain), set, stored);
        world.judge(Law::DurableAck, verdict);
    }
    let Some(Waiting::Publish { client, ticket: batch, publish }) = waiting else { return };
    let written = ShardId { origin: ack.lane.origin, ..shard };
    let verdict = world.laws.durable.acked(&world.laws.truth, written, &ack, &publish.batch);
    world.judge(Law::DurableAck, verdict);
    answer_client(world, client, batch, Ok(ack));
}

pub(super) fn rejects(world: &mut World, at: At, shard: ShardId, request: RequestId, reject: Reject) {
    world.met.met(match &reject {
        Reject::NotLeader => "reject: NotLeader",
        Reject::ProducerFenced { .. } => "reject: ProducerFenced",
        Reject::ProducerExpired => "reject: ProducerExpired",
        Reject::OutOfSequence { .. } => "reject: OutOfSequence",
        Reject::PartitionsChanged { .. } => "reject: PartitionsChanged",
        Reject::Damaged => "reject: Damaged",
    });
    let Some(host) = world.process(at).and_then(|process| process.hosts.get_mut(&shard)) else { return };
    match host.answers.get(&request) {
        Some(Waiting::Publish { client, ticket: batch, .. }) => {
            let (client, batch) = (*client, *batch);
            host.answers.remove(&request);
            answer_client(world, client, batch, Err(reject));
        }
        Some(Waiting::Confirm { .. }) => sessions::confirmed(world, at, shard, request, None),
        Some(Waiting::Read { .. }) | None => drop(host.answers.remove(&request)),
    }
}

pub(super) fn readable(world: &mut World, at: At, shard: ShardId, request: RequestId, committed: Seq) {
    let Some(host) = world.process(at).and_then(|process| process.hosts.get_mut(&shard)) else { return };
    if let Some(Waiting::Confirm { .. }) = host.answers.get(&request) {
        return sessions::confirmed(world, at, shard, request, Some(committed));
    }
    if let Some(Waiting::Read { acknowledged }) = host.answers.remove(&request) {
        let verdict = reads::answered(at.node, shard, committed, acknowledged);
        world.judge(Law::LinearizableReads, verdict);
    }
}

fn answer_client(world: &mut World, client: usize, batch: u64, answer: Result<Ack, Reject>) {
    let doomed = world.doomed.contains_key(&world.clients.region_of(client));
    if doomed || world.chance(if world.calm { 0 } else { 4 }) {
        world.met.met("network: answer lost");
        return;
    }
    let delay = 100 + world.some(world.swarm.way);
    world.after(delay, Event::Answer { client, batch, answer });
}
