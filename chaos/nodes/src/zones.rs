//! Gives nodes zones, crashes them while placement is repaired, and then fails whole zones of the first region while the
//! workloads run. A region that reports that it survives a zone must stay writable.

use std::time::Duration;

use futures::future::{join, join_all, try_join_all};
use meridian_sdk::types::{NodeId, Origin, Partition, RegionId, ShardId, ShardNo};
use meridian_sdk::v1::zone_survival::State;
use meridian_sdk::{Admin, Event, PublisherOptions, v1};
use rand::seq::IndexedRandom as _;
use tokio::time::{Instant, sleep, timeout};

use crate::context::Context;
use crate::node::Node;
use crate::plan::zones::ZoneOptions;
use crate::plan::{Action, Step};
use crate::steps;
use crate::violation::Invariant::{ZoneLossIsSurvived, ZonesAreRepaired};
use crate::violation::Violation;

/// Every partition must accept a write within this time, which is shorter than the connections' keepalive timeout.
const MAX_WRITE_PAUSE: Duration = Duration::from_secs(14);
/// The catalog must accept a change within this time, during which the zone stays down.
const OUTAGE_TIME: Duration = Duration::from_secs(25);
const REPAIR_TIME_LIMIT: Duration = Duration::from_secs(90);
/// A verdict can miss a fault for this long: the heartbeat timeout, plus the lifetime of a cached report.
const VERDICT_DELAY: Duration = Duration::from_millis(2500);
const POLL_INTERVAL: Duration = Duration::from_millis(40);
const MAX_CRASHES_PER_REPAIR: usize = 3;
const PROBE_PARTITIONS: u32 = 16;

struct Scenario<'a> {
    context: &'a Context,
    region: &'static str,
    nodes: Vec<&'a Node>,
    admin: Admin,
}

pub async fn run(context: &Context, options: &ZoneOptions) -> Result<(), Violation> {
    let (cluster, region) = (&context.cluster, context.regions()[0]);
    let scenario =
        Scenario { context, region, nodes: cluster.nodes_in(region).collect(), admin: cluster.admin(region) };
    let stream = context.create_stream("zone-probe", PROBE_PARTITIONS).await?;
    if options.is_set_late {
        for (node, zone) in scenario.nodes.iter().zip(options.layout.chars()) {
            scenario.restart_in_zone(node, zone).await;
        }
    }
    for (index, &(action, during_move)) in options.outages.iter().enumerate() {
        if options.relabels && index == 1 {
            let pair = [scenario.nodes[0], scenario.nodes[scenario.nodes.len() - 1]];
            for (node, zone) in pair.into_iter().rev().zip(pair.map(|node| node.zone.get())) {
                scenario.restart_in_zone(node, zone.expect("every node has a zone")).await;
            }
        }
        Box::pin(scenario.wait_for_survival()).await?;
        let moving = if during_move { Box::pin(scenario.start_move_within_zone()).await } else { None };
        let zone = moving.or_else(|| scenario.nodes.choose(&mut rand::rng())?.zone.get());
        let lost = scenario.nodes.iter().filter(|node| node.zone.get() == zone);
        let outage = join_all(lost.map(|node| scenario.strike(node, action, OUTAGE_TIME)));
        let probe = timeout(OUTAGE_TIME, Box::pin(scenario.check_writable(&stream, index)));
        let (_, outcome) = join(outage, probe).await;
        let outcome = outcome.unwrap_or_else(|_| Err(format!("a write did not finish in {OUTAGE_TIME:?}")));
        outcome.map_err(|fault| ZoneLossIsSurvived.violated(format!("without zone {zone:?}, {fault}")))?;
        context.count("zones: every partition written without a zone");
    }
    Box::pin(scenario.wait_for_survival()).await
}

impl Scenario<'_> {
    async fn strike(&self, node: &Node, action: Action, duration: Duration) {
        let step = Step {
            round: 0,
            at_ms: 0,
            after_confirmation: false,
            during_takeover: false,
            for_ms: duration.as_millis() as u64,
            action,
            region: self.region.into(),
            node: Some(node.number),
            other_region: self.region.into(),
        };
        Box::pin(steps::run(&self.context.cluster, &step)).await;
    }

    async fn restart_in_zone(&self, node: &Node, zone: char) {
        sleep(Duration::from_secs(1)).await;
        node.set_zone(zone).expect("the configuration is writable");
        self.context.cluster.add_to_timeline(format_args!("{} is now in zone {zone}", node.name()));
        self.strike(node, Action::Kill, Duration::from_millis(200)).await;
    }

    async fn shards(&self) -> Vec<v1::Shard> {
        Box::pin(self.admin.list_shards()).await.map(|list| list.shards).unwrap_or_default()
    }

    /// Returns the region's verdict, if every node is live and has reported its current zone.
    async fn verdict(&self) -> Option<v1::ZoneSurvival> {
        let overview = Box::pin(self.admin.world(Duration::ZERO)).await.ok()?;
        let region = overview.regions.into_iter().find(|region| region.name == self.region)?;
        let is_current = |node: &&Node| {
            let mut rows = region.nodes.iter().flat_map(|row| &row.node);
            rows.any(|row| {
                row.id as usize == node.id
                    && row.live == Some(true)
                    && row.zone.chars().next() == node.zone.get()
            })
        };
        region.zone_survival.clone().filter(|_| self.nodes.iter().all(is_current))
    }

    /// Waits until the region reports that it survives a zone. Meanwhile, crashes nodes whose replica sets are changing.
    async fn wait_for_survival(&self) -> Result<(), Violation> {
        let (mut last_fault_at, mut crash_count) = (Instant::now(), 0);
        loop {
            sleep(POLL_INTERVAL * rand::random_range(1..8_u32)).await;
            let shards = self.shards().await;
            let changing =
                shards.iter().filter(|shard| shard.changing && crash_count < MAX_CRASHES_PER_REPAIR);
            let involved: Vec<u32> =
                changing.flat_map(|shard| shard.members.iter().copied().chain(shard.learner)).collect();
            let victim = involved.choose(&mut rand::rng()).copied();
            if let Some(node) = self.nodes.iter().find(|node| Some(node.id as u32) == victim) {
                let action = if rand::random_bool(0.5) { Action::Kill } else { Action::PowerLoss };
                self.strike(node, action, Duration::from_millis(rand::random_range(200..2000))).await;
                self.context.count("zones: node crashed during a repair");
                (last_fault_at, crash_count) = (Instant::now(), crash_count + 1);
            } else if last_fault_at.elapsed() > VERDICT_DELAY {
                let verdict = self.verdict().await;
                if verdict.as_ref().is_some_and(|verdict| verdict.state() == State::Survives) {
                    self.context.cluster.add_to_timeline("the region reports that it survives a zone");
                    self.context.log(format_args!("{shards:?}"));
                    return Ok(());
                }
                if last_fault_at.elapsed() > REPAIR_TIME_LIMIT {
                    return Err(ZonesAreRepaired
                        .violated(format!("the verdict is still {verdict:?}, with {shards:?}")));
                }
            }
        }
    }

    /// Moves a replica, and returns its zone once that zone has two of the shard's four members.
    async fn start_move_within_zone(&self) -> Option<char> {
        let shards = self.shards().await;
        let own_shards = shards.iter().take(self.context.cluster.plan.shards_per_region as usize);
        let mut moves = Vec::new();
        for shard in own_shards.filter(|shard| !shard.changing) {
            let (members, others): (Vec<&Node>, Vec<&Node>) =
                self.nodes.iter().copied().partition(|node| shard.members.contains(&(node.id as u32)));
            for from in members {
                moves.extend(
                    others.iter().filter(|to| to.zone == from.zone).map(|to| (shard.number, from, *to)),
                );
            }
        }
        let &(number, from, to) = moves.choose(&mut rand::rng())?;
        let shard = ShardId { origin: Origin::first(RegionId(1)), no: ShardNo(number as u16) };
        if let Err(error) =
            Box::pin(self.admin.move_shard(shard, NodeId(from.id as u32), NodeId(to.id as u32))).await
        {
            // The balancer may have started to move the shard.
            self.context.log(format_args!("cannot move {shard}: {error}"));
            return None;
        }
        let grown = async {
            while self.shards().await.get(number as usize).is_none_or(|shard| shard.members.len() < 4) {
                sleep(POLL_INTERVAL / 8).await;
            }
        };
        timeout(Duration::from_secs(5), grown).await.ok()?;
        self.context.count("zones: zone lost during a move");
        from.zone.get()
    }

    /// Writes to every partition, and to the catalog.
    async fn check_writable(&self, stream: &str, outage: usize) -> Result<(), String> {
        // The faults start first.
        sleep(POLL_INTERVAL).await;
        let client = self.context.client(self.region);
        let publisher = Box::pin(client.publisher(stream, PublisherOptions::default())).await;
        let publisher = &publisher.map_err(|error| format!("no publisher starts: {error}"))?;
        let writes = (0..PROBE_PARTITIONS).map(|partition| async move {
            let event = Event { partition: Some(Partition(partition)), ..Event::new(partition.to_string()) };
            let delivery = publisher.try_send(event).map_err(|error| error.to_string())?;
            delivery.await.map_err(|error| format!("partition {partition} refuses a write: {error}"))
        });
        let partitions = async {
            timeout(MAX_WRITE_PAUSE, try_join_all(writes))
                .await
                .unwrap_or_else(|_| Err(format!("a partition accepted no write for {MAX_WRITE_PAUSE:?}")))
                .map(|_| self.context.cluster.add_to_timeline("every partition has accepted a write"))
        };
        let name = format!("zone-outage-{outage}");
        let (written, created) = join(partitions, self.context.create_stream(&name, 1)).await;
        written.and(created.map(drop).map_err(|violation| violation.detail))
    }
}
