//! Simulates three regions of three nodes, second by second, using the real frame producers.
//!
//! Reports are lost, duplicated, delayed and reordered. Nodes are killed and stopped, and shard leaders and usage
//! writers change. One region is partitioned, and one is restored without the tail of its lane.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use meridian_ledger::{Books, Clerk, ClerkView, Counts, Reader, Reporter};
use meridian_types::{
    Boot, Incarnation, NodeId, Offset, Origin, RegionId, Seq, ShardId, ShardNo, StreamId, TenantId, Timestamp,
};
use meridian_wire::v1::billing_fact::Fact;
use meridian_wire::{Message as _, v1};

use crate::kit::*;

/// The simulation starts shortly before the end of a month.
pub const BEGIN: u64 = APRIL - 20 * MINUTE;
const METERING: v1::Metering = v1::Metering { since_ms: BEGIN, window_ms: MINUTE };
/// The seconds of traffic and faults. A quiet period follows, so that everything gets reported.
const BUSY: u64 = 2_400;
const QUIET: u64 = 900;
/// Each stream's id, creation second and deletion second. The first stream predates metering.
pub const STREAMS: [(u64, u64, Option<u64>); 4] =
    [(1, 0, None), (2, 0, None), (3, 0, Some(1_500)), (4, 700, None)];

pub fn tenant_of(stream: u64) -> TenantId {
    TenantId(1 + stream as u32 % 2)
}

fn shard_of(origin: Origin, stream: u64) -> ShardId {
    ShardId { origin, no: ShardNo(u16::from(stream > 2)) }
}

struct Node {
    id: NodeId,
    boot: Boot,
    skew: u64,
    /// The second from which the node is running.
    up_at: u64,
    reporter: Reporter,
    unsent: Vec<v1::UsageFrame>,
    /// The frames that the node has sent, with the second of each.
    sent: Vec<(u64, v1::UsageFrame)>,
}

struct Leader {
    node: usize,
    reader: Reader,
    unsent: VecDeque<v1::UsageFrame>,
}

/// A region's lanes of system/usage.
#[derive(Default)]
pub struct Log {
    /// The stored frames, each with the second in which it was stored.
    pub frames: Vec<(Origin, u64, v1::UsageFrame)>,
    delayed: Vec<(u64, v1::UsageFrame)>,
    books: Books,
}

impl Log {
    fn store(&mut self, origin: Origin, second: u64, frame: v1::UsageFrame) {
        self.books.apply(origin, self.books.next(origin), &frame.encode_to_vec()).unwrap();
        self.frames.push((origin, second, frame));
    }

    /// Stores, delays or drops a frame at random. Returns whether the publisher gets an acknowledgement.
    fn publish(&mut self, origin: Origin, second: u64, frame: &v1::UsageFrame, dice: &mut Dice) -> bool {
        let fate = dice.below(10);
        match fate {
            0 => {}
            1 => self.delayed.push((second + dice.below(200), frame.clone())),
            _ => self.store(origin, second, frame.clone()),
        }
        fate > 2
    }

    /// Returns the frames as stream events.
    pub fn events(&self) -> Vec<(Origin, Offset, Vec<u8>)> {
        let lanes = self.frames.chunk_by(|one, other| one.0 == other.0);
        let events = lanes.flat_map(|lane| lane.iter().zip(0..));
        events.map(|((origin, _, frame), offset)| (*origin, Offset(offset), frame.encode_to_vec())).collect()
    }
}

pub struct Site {
    pub origin: Origin,
    /// The lanes that the region stores, by origin and stream.
    pub lanes: BTreeMap<(Origin, u64), v1::LaneReading>,
    pub log: Log,
    nodes: Vec<Node>,
    leaders: BTreeMap<ShardId, Leader>,
    /// The usage writer, with its node index and start second.
    clerk: Option<(usize, u64, Clerk)>,
}

pub struct World {
    pub sites: Vec<Site>,
    /// The egress that each boot has counted, by its region.
    pub egress: BTreeMap<(RegionId, NodeId, Boot), u64>,
    pub killed: BTreeSet<(NodeId, Boot)>,
    dice: Dice,
    second: u64,
    facts: Vec<Arc<v1::BillingFact>>,
}

impl World {
    pub fn run(seed: u64, with_kills: bool) -> Self {
        let mut dice = Dice(seed);
        let sites = (1..=3).map(|region| Site::new(region, &mut dice)).collect();
        let mut world = Self {
            sites,
            egress: BTreeMap::new(),
            killed: BTreeSet::new(),
            dice,
            second: 0,
            facts: Vec::new(),
        };
        world.decide(Fact::Metering(METERING));
        (1..=3).for_each(|id| world.decide(region(Origin::first(RegionId(id)), &format!("r{id}"))));
        let restore_at = 600 + world.dice.below(1_200);
        while world.second < BUSY + QUIET {
            for (id, made, deleted) in STREAMS {
                if made == world.second || deleted == Some(world.second) {
                    world.decide(stream(id, tenant_of(id).0, &format!("s{id}"), made != world.second));
                }
            }
            if with_kills && world.second == restore_at {
                world.restore();
            }
            for site in 0..3 {
                if world.second < BUSY {
                    world.disturb(site, with_kills);
                }
                world.serve(site);
                world.mirror(site);
                world.sites[site].write(world.second, &world.facts, &mut world.dice);
            }
            world.second += 1;
        }
        world
    }

    fn decide(&mut self, decided: Fact) {
        self.facts.push(Arc::new(fact(self.facts.len() as u64 + 1, BEGIN + self.second * SECOND, decided)));
    }

    fn disturb(&mut self, site: usize, with_kills: bool) {
        let (node, down_for) = (self.dice.below(3) as usize, self.dice.below(400));
        let all_up = self.sites[site].nodes.iter().all(|node| node.up_at <= self.second);
        if all_up && self.dice.one_in(500) {
            let is_kill = with_kills && self.dice.one_in(2);
            self.end(site, node, down_for, is_kill);
        }
        let site = &mut self.sites[site];
        site.leaders.retain(|_, _| !self.dice.one_in(300));
        site.clerk.take_if(|_| self.dice.one_in(400));
    }

    /// Stops or kills a node. A node that stops cleanly sends its final reports after it restarts.
    fn end(&mut self, site: usize, place: usize, down_for: u64, is_kill: bool) {
        let site = &mut self.sites[site];
        site.leaders.retain(|_, leader| leader.node != place);
        site.clerk.take_if(|(node, ..)| *node == place);
        let node = &mut site.nodes[place];
        if is_kill {
            self.killed.insert((node.id, node.boot));
            let is_its = |frame: &v1::UsageFrame| matches!(&frame.frame, Some(v1::usage_frame::Frame::Counts(it)) if it.boot == node.boot.0);
            node.unsent.retain(|frame| !is_its(frame));
            node.sent.retain(|(_, frame)| !is_its(frame));
        } else {
            node.unsent.extend(node.reporter.last(Timestamp(BEGIN + self.second * SECOND + node.skew)));
        }
        (node.boot, node.up_at) = (Boot(node.boot.0 + 1), self.second + down_for);
        node.reporter = Reporter::new(node.id, node.boot, &METERING);
    }

    fn restore(&mut self) {
        let copied_until = self.second - self.dice.below(150);
        (0..3).for_each(|node| self.end(0, node, 90, node == 0));
        let site = &mut self.sites[0];
        for node in &mut site.nodes {
            node.unsent.extend(
                node.sent.drain(..).filter(|(at, _)| at + 10 >= copied_until).map(|(_, frame)| frame),
            );
        }
        for (origin, at, frame) in
            std::mem::take(&mut site.log).frames.into_iter().filter(|(_, at, _)| *at < copied_until)
        {
            site.log.store(origin, at, frame);
        }
        site.origin.incarnation = Incarnation(2);
    }

    fn serve(&mut self, site: usize) {
        let (site, second) = (&mut self.sites[site], self.second);
        for node in site.nodes.iter_mut().filter(|node| node.up_at <= second) {
            let (stream, made, deleted) = STREAMS[self.dice.below(4) as usize];
            let mut counts = None;
            if (made..deleted.unwrap_or(BUSY)).contains(&second) && self.dice.one_in(2) {
                let (bytes, egress_bytes, is_doubtful) =
                    (1 + self.dice.below(999), self.dice.below(999), self.dice.one_in(30));
                if !is_doubtful || self.dice.one_in(2) {
                    let new = v1::LaneReading { tenant: tenant_of(stream).0, stream, ..Default::default() };
                    let lane = site.lanes.entry((site.origin, stream)).or_insert(new);
                    (lane.end, lane.bytes) = (lane.end + 1, lane.bytes + bytes);
                    lane.kept_bytes = (lane.kept_bytes + bytes) / if self.dice.one_in(50) { 2 } else { 1 };
                }
                *self.egress.entry((site.origin.region, node.id, node.boot)).or_default() += egress_bytes;
                counts = Some(Counts {
                    tenant: tenant_of(stream),
                    stream: Some(StreamId(stream)),
                    principal: Some(format!("user-{}", self.dice.below(3))),
                    ingress_bytes: if is_doubtful { 0 } else { bytes },
                    doubtful_bytes: if is_doubtful { bytes } else { 0 },
                    egress_bytes,
                    requests: 1,
                });
            }
            node.reporter.add(Timestamp(BEGIN + second * SECOND + node.skew), counts);
        }
    }

    fn mirror(&mut self, to: usize) {
        let from = self.dice.below(3) as usize;
        let is_cut_off = (900..2_000).contains(&self.second) && (from == 2 || to == 2);
        if from != to && !is_cut_off {
            let own = self.sites[from]
                .lanes
                .iter()
                .filter(|((origin, _), _)| origin.region == self.sites[from].origin.region);
            let fetched: Vec<_> = own.map(|(key, lane)| (*key, *lane)).collect();
            self.sites[to].lanes.extend(fetched);
        }
    }
}

impl Site {
    fn new(region: u16, dice: &mut Dice) -> Self {
        let node = |number| {
            let id = NodeId(u32::from(region) * 10 + number);
            let reporter = Reporter::new(id, Boot(1), &METERING);
            Node {
                id,
                boot: Boot(1),
                skew: dice.below(3_000),
                up_at: 0,
                reporter,
                unsent: Vec::new(),
                sent: Vec::new(),
            }
        };
        let old =
            v1::LaneReading { tenant: tenant_of(1).0, predates: true, ..lane(1, 50, 1_000_000, 400_000) };
        Self {
            origin: Origin::first(RegionId(region)),
            lanes: (1..=3).map(|region| ((Origin::first(RegionId(region)), 1), old)).collect(),
            log: Log::default(),
            nodes: (0..3).map(node).collect(),
            leaders: BTreeMap::new(),
            clerk: None,
        }
    }

    /// Runs the reporters, readers and usage writer for one second, as a real node does.
    fn write(&mut self, second: u64, facts: &[Arc<v1::BillingFact>], dice: &mut Dice) {
        let up: Vec<usize> = (0..3).filter(|node| self.nodes[*node].up_at <= second).collect();
        if up.is_empty() {
            return;
        }
        let (origin, log) = (self.origin, &mut self.log);
        let now = |node: &Node| Timestamp(BEGIN + second * SECOND + node.skew);
        for (_, frame) in log.delayed.extract_if(.., |(at, _)| *at <= second).collect::<Vec<_>>() {
            log.store(origin, second, frame);
        }

        for node in self.nodes.iter_mut().filter(|node| node.up_at <= second) {
            node.unsent.extend(node.reporter.due(now(node)));
            if !node.unsent.is_empty() && dice.one_in(2) {
                let place = dice.below(node.unsent.len() as u64) as usize;
                if log.publish(origin, second, &node.unsent[place], dice) {
                    node.sent.push((second, node.unsent.remove(place)));
                }
            }
        }

        let origins: BTreeSet<Origin> =
            self.lanes.keys().map(|(origin, _)| *origin).chain([origin]).collect();
        let shards: Vec<ShardId> =
            origins.into_iter().flat_map(|origin| [1, 3].map(|stream| shard_of(origin, stream))).collect();
        for &shard in &shards {
            if !self.leaders.contains_key(&shard) && dice.one_in(10) {
                let node = up[dice.below(up.len() as u64) as usize];
                let reader = Reader::new(self.nodes[node].id, shard, &METERING);
                self.leaders.insert(shard, Leader { node, reader, unsent: VecDeque::new() });
            }
            let Some(leader) = self.leaders.get_mut(&shard) else { continue };
            let now = now(&self.nodes[leader.node]);
            if leader.unsent.is_empty() && leader.reader.is_due(now) {
                let lanes =
                    self.lanes.iter().filter(|((origin, stream), _)| shard_of(*origin, *stream) == shard);
                let seq = Seq(lanes.clone().map(|(_, lane)| lane.end).sum());
                leader.unsent.extend(leader.reader.look(now, seq, lanes.map(|(_, lane)| *lane)));
            }
            leader.unsent.pop_front_if(|frame| log.publish(origin, second, frame, dice));
        }

        let (node, since, clerk) = self
            .clerk
            .get_or_insert_with(|| (up[dice.below(up.len() as u64) as usize], second, Clerk::default()));
        let view = ClerkView {
            node: self.nodes[*node].id,
            origin,
            metering: METERING,
            nodes: self.nodes.iter().map(|node| node.id).collect(),
            shards,
            outbox: facts.to_vec(),
            last_fact: facts.len() as u64,
            elapsed: Duration::from_secs(second - *since),
        };
        for frame in clerk.step(&log.books, &view, now(&self.nodes[*node])) {
            if !log.publish(origin, second, &frame, dice) {
                break;
            }
        }
    }
}
