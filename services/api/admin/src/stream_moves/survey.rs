//! Collects the leaders, lane ends and state rows of a move from all regions.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::stream::FuturesUnordered;
use futures::{FutureExt as _, StreamExt as _};
use meridian_coordination::content_key::CONTENT_KEY_ROW_PREFIX;
use meridian_reads::known_barriers::KnownBarriers;
use meridian_storage::StateRow;
use meridian_storage::partition_barrier::{BarrierRowKind, PartitionBarrier};
use meridian_types::{Lane, NodeId, RegionId, ShardId};
use meridian_wire::v1::copy_step::Action;
use meridian_wire::{ApiError, Reason, v1};
use tokio::time::{Instant, timeout_at};

use super::layout::{LaneRoute, MoveLayout, blocked, lag_obstacle, parse_shard};
use super::rules::required_free_bytes;
use super::step_io::{row_to_wire, rows_from_wire};
use super::steps::call;
use super::tier_fill::{max_filled_bytes, unfilled_bytes};
use crate::admin::Admin;
use crate::stream_message::region_name;

const MAX_EXCESS_BYTES: u64 = 1 << 30;
const SURVEY_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a complete survey waits for the free space of the nodes that lead no shard.
const FOLLOWER_TIMEOUT: Duration = Duration::from_millis(100);

struct NodeDisk {
    node: NodeId,
    region: RegionId,
    target_shards: Vec<v1::ShardRef>,
    free_bytes: u64,
}

impl NodeDisk {
    fn lanes(&self, layout: &MoveLayout) -> Vec<Lane> {
        let routes =
            layout.routes.values().filter(|route| self.target_shards.contains(&route.target_shard.into()));
        routes.map(|route| route.lane).collect()
    }
}

#[derive(Default)]
pub(super) struct Survey {
    leaders: BTreeMap<(RegionId, ShardId), NodeId>,
    applied_seqs: BTreeMap<(RegionId, ShardId), u64>,
    disks: Vec<NodeDisk>,
    sources: BTreeMap<(RegionId, Lane), v1::CopyLane>,
    copies: BTreeMap<(RegionId, Lane), v1::CopyLane>,
    rows: BTreeMap<ShardId, Vec<StateRow>>,
    /// Why the writes must not switch now.
    obstacle: Option<String>,
}

impl Survey {
    /// Asks all nodes of the move's regions, until every shard has a leader or the time is up.
    pub async fn collect(admin: &Admin, layout: &MoveLayout, includes_state: bool) -> Self {
        let (mut survey, mut responses) = (Self::default(), FuturesUnordered::new());
        for &region in layout.source_regions.union(&layout.target_regions) {
            for node in admin.reads().nodes_in(|other| other == region) {
                let response = call(admin, node, layout.step(Action::Survey(true), includes_state));
                responses.push(response.map(move |result| (region, node, result)).boxed());
            }
        }
        let mut deadline = Instant::now() + SURVEY_TIMEOUT;
        while let Ok(Some((region, node, result))) = timeout_at(deadline, responses.next()).await {
            if let Err(error) = result.and_then(|result| survey.add(layout, region, node, result)) {
                tracing::debug!(stream = %layout.row.name, %error, "a node did not report its part of a stream's move");
            }
            match survey.check_complete(layout) {
                Ok(()) if layout.switch_revision.is_some() => break,
                Ok(()) => deadline = deadline.min(Instant::now() + FOLLOWER_TIMEOUT),
                Err(_) => {}
            }
        }
        survey
    }

    fn add(
        &mut self,
        layout: &MoveLayout,
        region: RegionId,
        node: NodeId,
        result: v1::CopyResult,
    ) -> Result<(), ApiError> {
        self.disks.push(NodeDisk {
            node,
            region,
            target_shards: result.hosted_shards,
            free_bytes: result.free_bytes,
        });
        for source in result.lanes {
            self.sources.insert((region, layout.route(&source)?.lane), source);
        }
        for copy in result.copies {
            self.copies.insert((region, layout.route(&copy)?.lane), copy);
        }
        if !result.obstacle.is_empty() {
            self.obstacle = Some(result.obstacle);
        }
        for report in &result.shards {
            let shard = parse_shard(report)?;
            self.leaders.insert((region, shard), node);
            self.applied_seqs.insert((region, shard), report.seq);
            if shard.origin.region == region || layout.catalog.shard_has_ended(shard) {
                self.rows.entry(shard).or_default().extend(rows_from_wire(&report.rows));
            }
        }
        Ok(())
    }

    pub fn leader(&self, layout: &MoveLayout, region: RegionId, shard: ShardId) -> Result<NodeId, ApiError> {
        self.leaders.get(&(region, shard)).copied().ok_or_else(|| {
            let (region, shard) = (region_name(&layout.catalog, region), layout.catalog.shard_name(shard));
            blocked(format!(
                "region {region} is unreachable, or has no leader for shard {shard}; check `meridian top`"
            ))
        })
    }

    fn check_region(&self, layout: &MoveLayout, region: RegionId) -> Result<(), ApiError> {
        layout
            .shards_in(region)
            .into_iter()
            .try_for_each(|shard| self.leader(layout, region, shard).map(drop))
    }

    pub fn check_complete(&self, layout: &MoveLayout) -> Result<(), ApiError> {
        layout
            .source_regions
            .union(&layout.target_regions)
            .try_for_each(|region| self.check_region(layout, *region))
    }

    pub fn check_no_obstacle(&self) -> Result<(), ApiError> {
        self.obstacle.clone().map_or(Ok(()), |obstacle| Err(blocked(obstacle)))
    }

    /// Fails if a replica of the target lacks the disk space for the rest of the copy.
    pub fn check_free_space(&self, layout: &MoveLayout) -> Result<(), ApiError> {
        let is_short = |disk: &&NodeDisk| {
            let uncopied = disk.lanes(layout).into_iter().map(|lane| {
                let copy_end = self.copies.get(&(disk.region, lane)).map_or(0, |copy| copy.end);
                let on_disk =
                    self.source_bytes(layout, lane).saturating_sub(self.copy_bytes(disk.region, lane));
                on_disk.max(unfilled_bytes(layout, lane, copy_end))
            });
            disk.free_bytes < required_free_bytes(uncopied.sum())
        };
        let Some(disk) = self.disks.iter().filter(is_short).min_by_key(|disk| disk.node) else {
            return Ok(());
        };
        // Each new message costs a catalog command, so it has no figures.
        Err(blocked(format!(
            "node {} in region {} lacks the disk space for the copy; free some space, add nodes, or cancel the move",
            disk.node,
            region_name(&layout.catalog, disk.region)
        )))
    }

    /// Returns a node whose full disk has part of the copy.
    pub fn full_node_with_copy(&self, layout: &MoveLayout) -> Option<NodeId> {
        let has_copy = |disk: &NodeDisk| {
            disk.lanes(layout).into_iter().any(|lane| self.copy_bytes(disk.region, lane) > 0)
        };
        self.disks.iter().find(|disk| disk.free_bytes == 0 && has_copy(disk)).map(|disk| disk.node)
    }

    fn applied_seq(&self, region: RegionId, shard: ShardId) -> u64 {
        self.applied_seqs.get(&(region, shard)).copied().unwrap_or(0)
    }

    /// Fails if a region has not mirrored the target shards up to their `earlier` ends. Returns their current ends.
    pub fn check_mirrored(
        &self,
        layout: &MoveLayout,
        earlier: &BTreeMap<ShardId, u64>,
    ) -> Result<BTreeMap<ShardId, u64>, ApiError> {
        let mut ends = BTreeMap::new();
        for &shard in &layout.target_shards {
            let end = self.applied_seq(shard.origin.region, shard);
            let required = earlier.get(&shard).copied().unwrap_or(0).min(end);
            if let Some(region) =
                layout.target_regions.iter().find(|region| self.applied_seq(**region, shard) < required)
            {
                return Err(blocked(lag_obstacle(region_name(&layout.catalog, *region))));
            }
            ends.insert(shard, end);
        }
        Ok(ends)
    }

    fn source_bytes(&self, layout: &MoveLayout, lane: Lane) -> u64 {
        let sources = layout.source_regions.iter().filter_map(|region| self.sources.get(&(*region, lane)));
        sources.map(|source| source.retained_bytes).max().unwrap_or(0)
    }

    fn copy_bytes(&self, region: RegionId, lane: Lane) -> u64 {
        self.copies.get(&(region, lane)).map_or(0, |copy| copy.retained_bytes)
    }

    /// Returns the highest HLC that this move or an earlier one has copied, by packed origin.
    pub fn last_hlcs(&self, layout: &MoveLayout) -> BTreeMap<u32, u64> {
        let earlier = layout.row.placement.iter().flat_map(|placement| &placement.last_copied_hlcs);
        let mut hlcs: BTreeMap<u32, u64> = earlier.map(|(origin, hlc)| (origin.to_u32(), hlc.0)).collect();
        for &lane in layout.routes.keys() {
            let sources =
                layout.source_regions.iter().filter_map(|region| self.sources.get(&(*region, lane)));
            let last = hlcs.entry(lane.origin.to_u32()).or_default();
            *last = sources.map(|source| source.last_hlc).fold(*last, u64::max);
        }
        hlcs
    }

    fn source_end(&self, region: RegionId, lane: Lane) -> u64 {
        self.sources.get(&(region, lane)).map_or(0, |source| source.end)
    }

    /// Returns how far to copy a lane, and from which nodes. Its shard's origin decides, or else the longest mirror.
    pub fn goal(&self, layout: &MoveLayout, route: &LaneRoute) -> Result<v1::CopyLane, ApiError> {
        let LaneRoute { lane, source_shard, target_shard, .. } = *route;
        let writer = (!layout.catalog.shard_has_ended(source_shard)).then_some(source_shard.origin.region);
        let mut regions = Vec::from_iter(layout.source_regions.iter().copied());
        regions.sort_by_key(|&region| {
            std::cmp::Reverse((
                Some(region) == writer,
                self.source_end(region, lane),
                self.sources.get(&(region, lane)).map(|source| source.last_key_page),
                region == target_shard.origin.region,
            ))
        });
        let first = regions.first().and_then(|region| self.sources.get(&(*region, lane)));
        let mut goal = v1::CopyLane { lane: Some(lane.into()), ..first.cloned().unwrap_or_default() };
        for region in regions {
            goal.nodes.push(self.leader(layout, region, source_shard)?.0);
        }
        Ok(goal)
    }

    /// Fails if a mirror or the copy of a fenced lane continues past its `end`.
    pub fn check_final_end(&self, layout: &MoveLayout, route: &LaneRoute, end: u64) -> Result<(), ApiError> {
        let lane = route.lane;
        if let Some(region) =
            layout.source_regions.iter().find(|region| self.source_end(**region, lane) > end)
        {
            let region = region_name(&layout.catalog, *region);
            return Err(blocked(format!(
                "region {region} has events of lane {lane} that its origin lacks; run `meridian shard repair`"
            )));
        }
        if self.copies.get(&(route.target_shard.origin.region, lane)).is_some_and(|copy| copy.end > end) {
            return Err(ApiError::new(
                Reason::Damaged,
                format!("the copy of lane {lane} is longer than its source"),
            ));
        }
        Ok(())
    }

    /// Whether a region's copy is far larger than the source. Retention does not apply to it while the switch waits.
    pub fn has_outgrown_source(&self, layout: &MoveLayout) -> bool {
        let limit = 2 * self.copied_and_total_bytes(layout).1 + max_filled_bytes(layout) + MAX_EXCESS_BYTES;
        layout.target_regions.iter().any(|region| {
            let copies = self.copies.iter().filter(|((other, _), _)| other == region);
            copies.map(|(_, copy)| copy.retained_bytes).sum::<u64>() > limit
        })
    }

    /// Estimates the bytes that all of the target's regions have, and the bytes of the source.
    pub fn copied_and_total_bytes(&self, layout: &MoveLayout) -> (u64, u64) {
        let (mut copied, mut total) = (0, 0);
        for &lane in layout.routes.keys() {
            let source = self.source_bytes(layout, lane);
            copied += layout
                .target_regions
                .iter()
                .map(|region| self.copy_bytes(*region, lane))
                .fold(source, u64::min);
            total += source;
        }
        (copied, total)
    }

    /// Returns the state rows that a target shard needs. Barriers and era fences name no origin, so a custodian gets none
    /// for its adopted lanes.
    pub fn rows_for(&self, layout: &MoveLayout, target: ShardId) -> Vec<v1::CopyRow> {
        let (mut rows, mut barriers) = (BTreeMap::new(), KnownBarriers::default());
        for (source, row) in
            self.rows.iter().flat_map(|(source, rows)| rows.iter().map(move |row| (source, row)))
        {
            let is_needed = match row.key.starts_with(&CONTENT_KEY_ROW_PREFIX) {
                true => {
                    target
                        == ShardId {
                            origin: layout.target_row.custodian(source.origin),
                            no: layout.target_row.first_shard(),
                        }
                }
                false => source.origin == target.origin,
            };
            if !is_needed {
                continue;
            }
            if row.key.starts_with(&[BarrierRowKind::Barrier as u8])
                && let Some(barrier) = PartitionBarrier::from_row(row)
            {
                barriers.insert(target.origin, barrier);
            } else if rows.get(&row.key).is_none_or(|known: &StateRow| known.value < row.value) {
                // Of two era fences, that of a backup has the higher value.
                rows.insert(row.key.clone(), row.clone());
            }
        }
        let barrier_rows = barriers
            .of_origin(target.origin)
            .map(|barrier| barrier.to_row(BarrierRowKind::Barrier, layout.row.id));
        rows.into_values().chain(barrier_rows).map(row_to_wire).collect()
    }
}
