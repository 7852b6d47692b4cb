//! Simulates three regions of three nodes, second by second, using the real frame producers.
//!
//! Reports are lost, duplicated, delayed and reordered. Nodes are killed and stopped, and shard leaders and usage
//! writers change. One region is partitioned, and one is restored without the tail of its lane.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use meridian_ledger::{Counts, Ledger, Reader, Reporter, UsageWriter, UsageWriterView};
use meridian_types::{
    Boot, Incarnation, NodeId, Offset, Origin, RegionId, Seq, ShardId, ShardNo, StreamId, TenantId, Timestamp,
};
use meridian_wire::v1::billing_fact::Fact;
use meridian_wire::{Message as _, v1};

use crate::fixtures::*;

/// The simulation starts shortly before the end of a month.
pub const START_MS: u64 = APRIL - 20 * MINUTE;
const METERING: v1::Metering = v1::Metering { since_ms: START_MS, window_ms: MINUTE };
/// The seconds of traffic and faults. A quiet period follows, so that everything gets reported.
const BUSY_SECS: u64 = 2_400;
const QUIET_SECS: u64 = 900;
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
    /// The simulated second at which the node is, or will be, running again.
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
pub struct UsageLog {
    /// The stored frames, each with the second in which it was stored.
    pub frames: Vec<(Origin, u64, v1::UsageFrame)>,
    delayed: Vec<(u64, v1::UsageFrame)>,
    ledger: Ledger,
}

impl UsageLog {
    fn store(&mut self, origin: Origin, second: u64, frame: v1::UsageFrame) {
        self.ledger.apply(origin, self.ledger.next_offset(origin), &frame.encode_to_vec()).unwrap();
        self.frames.push((origin, second, frame));
    }

    /// Stores, delays or drops a frame at random. Returns whether the publisher gets an acknowledgement.
    fn publish(&mut self, origin: Origin, second: u64, frame: &v1::UsageFrame, rng: &mut Rng) -> bool {
        let outcome = rng.below(10);
        match outcome {
            0 => {}
            1 => self.delayed.push((second + rng.below(200), frame.clone())),
            _ => self.store(origin, second, frame.clone()),
        }
        outcome > 2
    }

    /// Returns the frames as stream events.
    pub fn events(&self) -> Vec<(Origin, Offset, Vec<u8>)> {
        let lanes = self.frames.chunk_by(|left, right| left.0 == right.0);
        let events = lanes.flat_map(|lane| lane.iter().zip(0..));
        events.map(|((origin, _, frame), offset)| (*origin, Offset(offset), frame.encode_to_vec())).collect()
    }
}

pub struct SimRegion {
    pub origin: Origin,
    /// The lanes that the region stores, by origin and stream.
    pub lanes: BTreeMap<(Origin, u64), v1::LaneReading>,
    pub log: UsageLog,
    nodes: Vec<Node>,
    leaders: BTreeMap<ShardId, Leader>,
    /// The usage writer, with its node index and start second.
    writer: Option<(usize, u64, UsageWriter)>,
}

pub struct SimCluster {
    pub regions: Vec<SimRegion>,
    /// The egress bytes counted by each boot of each node.
    pub egress: BTreeMap<(RegionId, NodeId, Boot), u64>,
    pub killed: BTreeSet<(NodeId, Boot)>,
    rng: Rng,
    second: u64,
    facts: Vec<Arc<v1::BillingFact>>,
}

impl SimCluster {
    pub fn run(seed: u64, with_kills: bool) -> Self {
        let mut rng = Rng(seed);
        let regions = (1..=3).map(|region| SimRegion::new(region, &mut rng)).collect();
        let mut cluster = Self {
            regions,
            egress: BTreeMap::new(),
            killed: BTreeSet::new(),
            rng,
            second: 0,
            facts: Vec::new(),
        };
        cluster.add_fact(Fact::Metering(METERING));
        (1..=3).for_each(|id| cluster.add_fact(region(Origin::first(RegionId(id)), &format!("r{id}"))));
        let restore_at = 600 + cluster.rng.below(1_200);
        while cluster.second < BUSY_SECS + QUIET_SECS {
            for (id, created, deleted) in STREAMS {
                if created == cluster.second || deleted == Some(cluster.second) {
                    cluster.add_fact(stream(
                        id,
                        tenant_of(id).0,
                        &format!("s{id}"),
                        created != cluster.second,
                    ));
                }
            }
            if with_kills && cluster.second == restore_at {
                cluster.restore();
            }
            for sim_region in 0..3 {
                if cluster.second < BUSY_SECS {
                    cluster.inject_faults(sim_region, with_kills);
                }
                cluster.generate_traffic(sim_region);
                cluster.mirror(sim_region);
                cluster.regions[sim_region].publish_frames(cluster.second, &cluster.facts, &mut cluster.rng);
            }
            cluster.second += 1;
        }
        cluster
    }

    fn add_fact(&mut self, kind: Fact) {
        self.facts.push(Arc::new(fact(self.facts.len() as u64 + 1, START_MS + self.second * SECOND, kind)));
    }

    fn inject_faults(&mut self, sim_region: usize, with_kills: bool) {
        let (node, down_for) = (self.rng.below(3) as usize, self.rng.below(400));
        let all_up = self.regions[sim_region].nodes.iter().all(|node| node.up_at <= self.second);
        if all_up && self.rng.one_in(500) {
            let is_kill = with_kills && self.rng.one_in(2);
            self.stop_node(sim_region, node, down_for, is_kill);
        }
        let sim_region = &mut self.regions[sim_region];
        sim_region.leaders.retain(|_, _| !self.rng.one_in(300));
        sim_region.writer.take_if(|_| self.rng.one_in(400));
    }

    /// Stops or kills a node. A node that stops cleanly sends its final reports after it restarts.
    fn stop_node(&mut self, sim_region: usize, index: usize, down_for: u64, is_kill: bool) {
        let sim_region = &mut self.regions[sim_region];
        sim_region.leaders.retain(|_, leader| leader.node != index);
        sim_region.writer.take_if(|(node, ..)| *node == index);
        let node = &mut sim_region.nodes[index];
        if is_kill {
            self.killed.insert((node.id, node.boot));
            let is_from_boot = |frame: &v1::UsageFrame| matches!(&frame.frame, Some(v1::usage_frame::Frame::Counts(counts)) if counts.boot == node.boot.0);
            node.unsent.retain(|frame| !is_from_boot(frame));
            node.sent.retain(|(_, frame)| !is_from_boot(frame));
        } else {
            node.unsent
                .extend(node.reporter.final_reports(Timestamp(START_MS + self.second * SECOND + node.skew)));
        }
        (node.boot, node.up_at) = (Boot(node.boot.0 + 1), self.second + down_for);
        node.reporter = Reporter::new(node.id, node.boot, &METERING);
    }

    fn restore(&mut self) {
        let backup_time = self.second - self.rng.below(150);
        (0..3).for_each(|node| self.stop_node(0, node, 90, node == 0));
        let sim_region = &mut self.regions[0];
        for node in &mut sim_region.nodes {
            node.unsent
                .extend(node.sent.drain(..).filter(|(at, _)| at + 10 >= backup_time).map(|(_, frame)| frame));
        }
        for (origin, at, frame) in
            std::mem::take(&mut sim_region.log).frames.into_iter().filter(|(_, at, _)| *at < backup_time)
        {
            sim_region.log.store(origin, at, frame);
        }
        sim_region.origin.incarnation = Incarnation(2);
    }

    fn generate_traffic(&mut self, sim_region: usize) {
        let (sim_region, second) = (&mut self.regions[sim_region], self.second);
        for node in sim_region.nodes.iter_mut().filter(|node| node.up_at <= second) {
            let (stream, created, deleted) = STREAMS[self.rng.below(4) as usize];
            let mut counts = None;
            if (created..deleted.unwrap_or(BUSY_SECS)).contains(&second) && self.rng.one_in(2) {
                let (bytes, egress_bytes, is_doubtful) =
                    (1 + self.rng.below(999), self.rng.below(999), self.rng.one_in(30));
                if !is_doubtful || self.rng.one_in(2) {
                    let new = v1::LaneReading { tenant: tenant_of(stream).0, stream, ..Default::default() };
                    let lane = sim_region.lanes.entry((sim_region.origin, stream)).or_insert(new);
                    (lane.end, lane.bytes) = (lane.end + 1, lane.bytes + bytes);
                    lane.kept_bytes = (lane.kept_bytes + bytes) / if self.rng.one_in(50) { 2 } else { 1 };
                }
                *self.egress.entry((sim_region.origin.region, node.id, node.boot)).or_default() +=
                    egress_bytes;
                counts = Some(Counts {
                    tenant: tenant_of(stream),
                    stream: Some(StreamId(stream)),
                    principal: Some(format!("user-{}", self.rng.below(3))),
                    ingress_bytes: if is_doubtful { 0 } else { bytes },
                    doubtful_bytes: if is_doubtful { bytes } else { 0 },
                    egress_bytes,
                    requests: 1,
                });
            }
            node.reporter.add(Timestamp(START_MS + second * SECOND + node.skew), counts);
        }
    }

    fn mirror(&mut self, to: usize) {
        let from = self.rng.below(3) as usize;
        let is_cut_off = (900..2_000).contains(&self.second) && (from == 2 || to == 2);
        if from != to && !is_cut_off {
            let origin_lanes = self.regions[from]
                .lanes
                .iter()
                .filter(|((origin, _), _)| origin.region == self.regions[from].origin.region);
            let fetched: Vec<_> = origin_lanes.map(|(key, lane)| (*key, *lane)).collect();
            self.regions[to].lanes.extend(fetched);
        }
    }
}

impl SimRegion {
    fn new(region: u16, rng: &mut Rng) -> Self {
        let node = |number| {
            let id = NodeId(u32::from(region) * 10 + number);
            let reporter = Reporter::new(id, Boot(1), &METERING);
            Node {
                id,
                boot: Boot(1),
                skew: rng.below(3_000),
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
            log: UsageLog::default(),
            nodes: (0..3).map(node).collect(),
            leaders: BTreeMap::new(),
            writer: None,
        }
    }

    /// Runs the reporters, readers and usage writer for one second, as a real node does.
    fn publish_frames(&mut self, second: u64, facts: &[Arc<v1::BillingFact>], rng: &mut Rng) {
        let up: Vec<usize> = (0..3).filter(|node| self.nodes[*node].up_at <= second).collect();
        if up.is_empty() {
            return;
        }
        let (origin, log) = (self.origin, &mut self.log);
        let now = |node: &Node| Timestamp(START_MS + second * SECOND + node.skew);
        for (_, frame) in log.delayed.extract_if(.., |(at, _)| *at <= second).collect::<Vec<_>>() {
            log.store(origin, second, frame);
        }

        for node in self.nodes.iter_mut().filter(|node| node.up_at <= second) {
            node.unsent.extend(node.reporter.due_reports(now(node)));
            if !node.unsent.is_empty() && rng.one_in(2) {
                let index = rng.below(node.unsent.len() as u64) as usize;
                if log.publish(origin, second, &node.unsent[index], rng) {
                    node.sent.push((second, node.unsent.remove(index)));
                }
            }
        }

        let origins: BTreeSet<Origin> =
            self.lanes.keys().map(|(origin, _)| *origin).chain([origin]).collect();
        let shards: Vec<ShardId> =
            origins.into_iter().flat_map(|origin| [1, 3].map(|stream| shard_of(origin, stream))).collect();
        for &shard in &shards {
            if !self.leaders.contains_key(&shard) && rng.one_in(10) {
                let node = up[rng.below(up.len() as u64) as usize];
                let reader = Reader::new(self.nodes[node].id, shard, &METERING);
                self.leaders.insert(shard, Leader { node, reader, unsent: VecDeque::new() });
            }
            let Some(leader) = self.leaders.get_mut(&shard) else { continue };
            let now = now(&self.nodes[leader.node]);
            if leader.unsent.is_empty() && leader.reader.is_due(now) {
                let lanes =
                    self.lanes.iter().filter(|((origin, stream), _)| shard_of(*origin, *stream) == shard);
                let seq = Seq(lanes.clone().map(|(_, lane)| lane.end).sum());
                leader.unsent.extend(leader.reader.scan(now, seq, lanes.map(|(_, lane)| *lane)));
            }
            leader.unsent.pop_front_if(|frame| log.publish(origin, second, frame, rng));
        }

        let (node, since, writer) = self
            .writer
            .get_or_insert_with(|| (up[rng.below(up.len() as u64) as usize], second, UsageWriter::default()));
        let view = UsageWriterView {
            node: self.nodes[*node].id,
            origin,
            metering: METERING,
            nodes: self.nodes.iter().map(|node| node.id).collect(),
            shards,
            outbox: facts.to_vec(),
            last_fact: facts.len() as u64,
            elapsed: Duration::from_secs(second - *since),
        };
        for frame in writer.step(&log.ledger, &view, now(&self.nodes[*node])) {
            if !log.publish(origin, second, &frame, rng) {
                break;
            }
        }
    }
}
