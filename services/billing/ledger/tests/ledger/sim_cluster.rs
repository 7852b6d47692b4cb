//! Simulates three regions of three nodes, second by second, using the real frame producers.
//!
//! Reports are lost, duplicated, delayed and reordered. Nodes are killed and stopped, and shard leaders and usage
//! writers change. One region is partitioned, and one is restored without the tail of its lane.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use meridian_ledger::{
    Ledger, ShardUsageScanner, UsageCounts, UsageReporter, UsageWriter, UsageWriterInputs,
};
use meridian_types::{
    Boot, Incarnation, NodeId, Offset, Origin, RegionId, Seq, ShardId, ShardNo, StreamId, TenantId, Timestamp,
};
use meridian_wire::v1::billing_fact::Fact;
use meridian_wire::{Message as _, v1};

use crate::fixtures::*;

/// The simulation starts shortly before the end of a month.
pub const START_MS: u64 = APRIL_START_MS - 20 * MINUTE_MS;
const METERING: v1::Metering = v1::Metering { since_ms: START_MS, window_ms: MINUTE_MS };
/// The seconds of traffic and faults. A quiet period follows, so that everything gets reported.
const TRAFFIC_PHASE_SECS: u64 = 2_400;
const QUIET_SECS: u64 = 900;
/// Each stream's id, creation second and deletion second. The first stream predates metering.
pub const STREAM_LIFETIMES: [(u64, u64, Option<u64>); 4] =
    [(1, 0, None), (2, 0, None), (3, 0, Some(1_500)), (4, 700, None)];

pub fn tenant_of(stream: u64) -> TenantId {
    TenantId(1 + stream as u32 % 2)
}

fn shard_of(origin: Origin, stream: u64) -> ShardId {
    ShardId { origin, no: ShardNo(u16::from(stream > 2)) }
}

struct SimNode {
    id: NodeId,
    boot: Boot,
    clock_skew_ms: u64,
    /// The simulated second at which the node is, or will be, running again.
    running_from_second: u64,
    reporter: UsageReporter,
    unsent_frames: Vec<v1::UsageFrame>,
    /// The frames that the node has sent, each with the simulated time at which it was sent, in seconds.
    sent_frames: Vec<(u64, v1::UsageFrame)>,
}

struct SimShardLeader {
    node_index: usize,
    reader: ShardUsageScanner,
    unsent_frames: VecDeque<v1::UsageFrame>,
}

/// A simulated region's part of the `system/usage` stream.
#[derive(Default)]
pub struct UsageLog {
    /// The stored frames, each with the second in which it was stored.
    pub frames: Vec<(Origin, u64, v1::UsageFrame)>,
    delayed_frames: Vec<(u64, v1::UsageFrame)>,
    ledger: Ledger,
}

impl UsageLog {
    fn store(&mut self, origin: Origin, second: u64, frame: v1::UsageFrame) {
        self.ledger.apply(origin, self.ledger.next_offset(origin), &frame.encode_to_vec()).unwrap();
        self.frames.push((origin, second, frame));
    }

    /// Stores, delays or drops a frame at random. Returns whether the publisher gets an acknowledgement.
    fn publish(&mut self, origin: Origin, second: u64, frame: &v1::UsageFrame, rng: &mut Rng) -> bool {
        let dice_roll = rng.next_below(10);
        match dice_roll {
            0 => {}
            1 => self.delayed_frames.push((second + rng.next_below(200), frame.clone())),
            _ => self.store(origin, second, frame.clone()),
        }
        dice_roll > 2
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
    nodes: Vec<SimNode>,
    leaders: BTreeMap<ShardId, SimShardLeader>,
    /// The usage writer, with its node index and start second.
    writer: Option<(usize, u64, UsageWriter)>,
}

pub struct SimCluster {
    pub regions: Vec<SimRegion>,
    /// The egress bytes counted by each boot of each node.
    pub egress_by_boot: BTreeMap<(RegionId, NodeId, Boot), u64>,
    pub killed_boots: BTreeSet<(NodeId, Boot)>,
    rng: Rng,
    current_second: u64,
    facts: Vec<Arc<v1::BillingFact>>,
}

impl SimCluster {
    pub fn run(seed: u64, with_kills: bool) -> Self {
        let mut rng = Rng(seed);
        let regions = (1..=3).map(|region| SimRegion::new(region, &mut rng)).collect();
        let mut cluster = Self {
            regions,
            egress_by_boot: BTreeMap::new(),
            killed_boots: BTreeSet::new(),
            rng,
            current_second: 0,
            facts: Vec::new(),
        };
        cluster.add_fact(Fact::Metering(METERING));
        (1..=3).for_each(|id| cluster.add_fact(region_fact(Origin::first(RegionId(id)), &format!("r{id}"))));
        let restore_second = 600 + cluster.rng.next_below(1_200);
        while cluster.current_second < TRAFFIC_PHASE_SECS + QUIET_SECS {
            for (id, created, deleted) in STREAM_LIFETIMES {
                if created == cluster.current_second || deleted == Some(cluster.current_second) {
                    cluster.add_fact(stream_fact(
                        id,
                        tenant_of(id).0,
                        &format!("s{id}"),
                        created != cluster.current_second,
                    ));
                }
            }
            if with_kills && cluster.current_second == restore_second {
                cluster.restore_first_region();
            }
            for sim_region in 0..3 {
                if cluster.current_second < TRAFFIC_PHASE_SECS {
                    cluster.inject_faults(sim_region, with_kills);
                }
                cluster.generate_traffic(sim_region);
                cluster.mirror_into_region(sim_region);
                cluster.regions[sim_region].publish_frames(
                    cluster.current_second,
                    &cluster.facts,
                    &mut cluster.rng,
                );
            }
            cluster.current_second += 1;
        }
        cluster
    }

    fn add_fact(&mut self, kind: Fact) {
        self.facts.push(Arc::new(build_billing_fact(
            self.facts.len() as u64 + 1,
            START_MS + self.current_second * SECOND_MS,
            kind,
        )));
    }

    fn inject_faults(&mut self, sim_region: usize, with_kills: bool) {
        let (node, downtime_secs) = (self.rng.next_below(3) as usize, self.rng.next_below(400));
        let all_nodes_up =
            self.regions[sim_region].nodes.iter().all(|node| node.running_from_second <= self.current_second);
        if all_nodes_up && self.rng.one_in(500) {
            let is_kill = with_kills && self.rng.one_in(2);
            self.stop_node(sim_region, node, downtime_secs, is_kill);
        }
        let sim_region = &mut self.regions[sim_region];
        sim_region.leaders.retain(|_, _| !self.rng.one_in(300));
        sim_region.writer.take_if(|_| self.rng.one_in(400));
    }

    /// Stops or kills a node. A node that stops cleanly sends its final reports after it restarts.
    fn stop_node(&mut self, sim_region: usize, index: usize, downtime_secs: u64, is_kill: bool) {
        let sim_region = &mut self.regions[sim_region];
        sim_region.leaders.retain(|_, leader| leader.node_index != index);
        sim_region.writer.take_if(|(node, ..)| *node == index);
        let node = &mut sim_region.nodes[index];
        if is_kill {
            self.killed_boots.insert((node.id, node.boot));
            let is_from_boot = |frame: &v1::UsageFrame| matches!(&frame.frame, Some(v1::usage_frame::Frame::Counts(counts)) if counts.boot == node.boot.0);
            node.unsent_frames.retain(|frame| !is_from_boot(frame));
            node.sent_frames.retain(|(_, frame)| !is_from_boot(frame));
        } else {
            node.unsent_frames.extend(
                node.reporter.final_reports(Timestamp(
                    START_MS + self.current_second * SECOND_MS + node.clock_skew_ms,
                )),
            );
        }
        (node.boot, node.running_from_second) = (Boot(node.boot.0 + 1), self.current_second + downtime_secs);
        node.reporter = UsageReporter::new(node.id, node.boot, &METERING);
    }

    fn restore_first_region(&mut self) {
        let backup_second = self.current_second - self.rng.next_below(150);
        (0..3).for_each(|node| self.stop_node(0, node, 90, node == 0));
        let sim_region = &mut self.regions[0];
        for node in &mut sim_region.nodes {
            node.unsent_frames.extend(
                node.sent_frames
                    .drain(..)
                    .filter(|(frame_second, _)| frame_second + 10 >= backup_second)
                    .map(|(_, frame)| frame),
            );
        }
        for (origin, frame_second, frame) in std::mem::take(&mut sim_region.log)
            .frames
            .into_iter()
            .filter(|(_, frame_second, _)| *frame_second < backup_second)
        {
            sim_region.log.store(origin, frame_second, frame);
        }
        sim_region.origin.incarnation = Incarnation(2);
    }

    fn generate_traffic(&mut self, sim_region: usize) {
        let (sim_region, second) = (&mut self.regions[sim_region], self.current_second);
        for node in sim_region.nodes.iter_mut().filter(|node| node.running_from_second <= second) {
            let (stream, created, deleted) = STREAM_LIFETIMES[self.rng.next_below(4) as usize];
            let mut usage_counts = None;
            if (created..deleted.unwrap_or(TRAFFIC_PHASE_SECS)).contains(&second) && self.rng.one_in(2) {
                let (bytes, egress_bytes, is_doubtful) =
                    (1 + self.rng.next_below(999), self.rng.next_below(999), self.rng.one_in(30));
                if !is_doubtful || self.rng.one_in(2) {
                    let empty_lane =
                        v1::LaneReading { tenant: tenant_of(stream).0, stream, ..Default::default() };
                    let lane = sim_region.lanes.entry((sim_region.origin, stream)).or_insert(empty_lane);
                    (lane.end, lane.bytes) = (lane.end + 1, lane.bytes + bytes);
                    lane.kept_bytes = (lane.kept_bytes + bytes) / if self.rng.one_in(50) { 2 } else { 1 };
                }
                *self.egress_by_boot.entry((sim_region.origin.region, node.id, node.boot)).or_default() +=
                    egress_bytes;
                usage_counts = Some(UsageCounts {
                    tenant: tenant_of(stream),
                    stream: Some(StreamId(stream)),
                    principal: Some(format!("user-{}", self.rng.next_below(3))),
                    ingress_bytes: if is_doubtful { 0 } else { bytes },
                    unknown_outcome_bytes: if is_doubtful { bytes } else { 0 },
                    egress_bytes,
                    request_count: 1,
                });
            }
            node.reporter
                .add_counts(Timestamp(START_MS + second * SECOND_MS + node.clock_skew_ms), usage_counts);
        }
    }

    fn mirror_into_region(&mut self, target_index: usize) {
        let source_index = self.rng.next_below(3) as usize;
        let is_partitioned =
            (900..2_000).contains(&self.current_second) && (source_index == 2 || target_index == 2);
        if source_index != target_index && !is_partitioned {
            let origin_lanes = self.regions[source_index]
                .lanes
                .iter()
                .filter(|((origin, _), _)| origin.region == self.regions[source_index].origin.region);
            let fetched_lanes: Vec<_> = origin_lanes.map(|(key, lane)| (*key, *lane)).collect();
            self.regions[target_index].lanes.extend(fetched_lanes);
        }
    }
}

impl SimRegion {
    fn new(region: u16, rng: &mut Rng) -> Self {
        let node = |number| {
            let id = NodeId(u32::from(region) * 10 + number);
            let reporter = UsageReporter::new(id, Boot(1), &METERING);
            SimNode {
                id,
                boot: Boot(1),
                clock_skew_ms: rng.next_below(3_000),
                running_from_second: 0,
                reporter,
                unsent_frames: Vec::new(),
                sent_frames: Vec::new(),
            }
        };
        let preexisting_lane = v1::LaneReading {
            tenant: tenant_of(1).0,
            predates: true,
            ..lane_reading(1, 50, 1_000_000, 400_000)
        };
        Self {
            origin: Origin::first(RegionId(region)),
            lanes: (1..=3).map(|region| ((Origin::first(RegionId(region)), 1), preexisting_lane)).collect(),
            log: UsageLog::default(),
            nodes: (0..3).map(node).collect(),
            leaders: BTreeMap::new(),
            writer: None,
        }
    }

    /// Runs the reporters, readers and usage writer for one second, as a real node does.
    fn publish_frames(&mut self, second: u64, facts: &[Arc<v1::BillingFact>], rng: &mut Rng) {
        let running_nodes: Vec<usize> =
            (0..3).filter(|node_index| self.nodes[*node_index].running_from_second <= second).collect();
        if running_nodes.is_empty() {
            return;
        }
        let (origin, log) = (self.origin, &mut self.log);
        let clock_of =
            |node_index: &SimNode| Timestamp(START_MS + second * SECOND_MS + node_index.clock_skew_ms);
        for (_, frame) in
            log.delayed_frames.extract_if(.., |(frame_second, _)| *frame_second <= second).collect::<Vec<_>>()
        {
            log.store(origin, second, frame);
        }

        for node_index in self.nodes.iter_mut().filter(|node_index| node_index.running_from_second <= second)
        {
            node_index.unsent_frames.extend(node_index.reporter.due_reports(clock_of(node_index)));
            if !node_index.unsent_frames.is_empty() && rng.one_in(2) {
                let index = rng.next_below(node_index.unsent_frames.len() as u64) as usize;
                if log.publish(origin, second, &node_index.unsent_frames[index], rng) {
                    node_index.sent_frames.push((second, node_index.unsent_frames.remove(index)));
                }
            }
        }

        let origins: BTreeSet<Origin> =
            self.lanes.keys().map(|(origin, _)| *origin).chain([origin]).collect();
        let shards: Vec<ShardId> =
            origins.into_iter().flat_map(|origin| [1, 3].map(|stream| shard_of(origin, stream))).collect();
        for &shard in &shards {
            if !self.leaders.contains_key(&shard) && rng.one_in(10) {
                let node_index = running_nodes[rng.next_below(running_nodes.len() as u64) as usize];
                let reader = ShardUsageScanner::new(self.nodes[node_index].id, shard, &METERING);
                self.leaders
                    .insert(shard, SimShardLeader { node_index, reader, unsent_frames: VecDeque::new() });
            }
            let Some(leader) = self.leaders.get_mut(&shard) else { continue };
            let now = clock_of(&self.nodes[leader.node_index]);
            if leader.unsent_frames.is_empty() && leader.reader.is_scan_due(now) {
                let lanes =
                    self.lanes.iter().filter(|((origin, stream), _)| shard_of(*origin, *stream) == shard);
                let seq = Seq(lanes.clone().map(|(_, lane)| lane.end).sum());
                leader.unsent_frames.extend(leader.reader.scan(now, seq, lanes.map(|(_, lane)| *lane)));
            }
            leader.unsent_frames.pop_front_if(|frame| log.publish(origin, second, frame, rng));
        }

        let (node_index, started_second, writer) = self.writer.get_or_insert_with(|| {
            (
                running_nodes[rng.next_below(running_nodes.len() as u64) as usize],
                second,
                UsageWriter::default(),
            )
        });
        let view = UsageWriterInputs {
            node: self.nodes[*node_index].id,
            origin,
            metering_config: METERING,
            nodes: self.nodes.iter().map(|node_index| node_index.id).collect(),
            shards,
            pending_facts: facts.to_vec(),
            last_fact_number: facts.len() as u64,
            writer_uptime: Duration::from_secs(second - *started_second),
        };
        for frame in writer.step(&log.ledger, &view, clock_of(&self.nodes[*node_index])) {
            if !log.publish(origin, second, &frame, rng) {
                break;
            }
        }
    }
}
