//! Records this node's zone in the catalog and in placement, and answers questions about the region's zones.
//!
//! The node reports to both groups separately, so that its region can repair placement without the catalog's quorum.

mod survival;

use std::sync::Arc;
use std::time::Duration;

use meridian_metadata::catalog::{CatalogChange, Command, FeatureLevel};
use meridian_metadata::placement::{Placement, PlacementChange};
use meridian_metadata::zones::NodeZone;
use meridian_metadata::{CatalogHandle, PlacementHandle};
use meridian_types::{Clock, NodeId, ShardId};
use meridian_wire::v1;

use crate::Region;
use survival::RegionLayout;

const PROPOSE_TIMEOUT: Duration = Duration::from_secs(10);
const REPORT_RETRY_DELAY: Duration = Duration::from_millis(200);
/// How long a starting node delays its first heartbeat for placement to record its zone.
const STARTUP_REPORT_TIMEOUT: Duration = Duration::from_secs(3);

/// Keeps this node's recorded zone equal to its setting, from feature level 14. It keeps watching, because the local
/// state may be stale, and a report of an earlier process may still be applied.
pub async fn report_zone(
    report: NodeZone,
    catalog: CatalogHandle,
    placement: PlacementHandle,
    clock: Arc<dyn Clock>,
) {
    let mut catalog_changes = catalog.watch_applied_entry_count();
    while !catalog.state().has_feature_level(FeatureLevel::V0_4) {
        if catalog_changes.changed().await.is_err() {
            return;
        }
    }
    tokio::join!(report_to_catalog(&report, &catalog, &*clock), report_to_placement(&report, &placement));
}

async fn report_to_catalog(report: &NodeZone, catalog: &CatalogHandle, clock: &dyn Clock) {
    let mut changes = catalog.watch_applied_entry_count();
    let is_outdated = || {
        let state = catalog.state();
        state.node(report.node).is_some() && state.zones().of(report.node) != report.zone.as_ref()
    };
    loop {
        if is_outdated() {
            let command = Command::new(clock.now(), CatalogChange::SetNodeZone(report.clone()));
            if let Err(error) = catalog.propose(command, PROPOSE_TIMEOUT).await {
                tracing::debug!(%error, "failed to record this node's zone in the catalog; retrying");
            }
            tokio::time::sleep(REPORT_RETRY_DELAY).await;
        } else if changes.changed().await.is_err() {
            return;
        }
    }
}

async fn report_to_placement(report: &NodeZone, placement: &PlacementHandle) {
    let mut changes = placement.watch_applied_entry_count();
    loop {
        let recorded_zone = placement.state().zones().of(report.node).cloned();
        if recorded_zone != report.zone && placement.state().node(report.node).is_some() {
            let change = PlacementChange::SetNodeZone(report.clone());
            let zone = report.zone.as_ref().map_or("none", |zone| zone.as_str());
            match (Region::apply_placement_changes(placement, vec![change]).await, recorded_zone) {
                (Ok(()), None) => tracing::info!(zone, "recorded this node's zone"),
                (Ok(()), Some(previous)) => {
                    tracing::warn!(zone, %previous, "node.zone has changed; replicas and voters may move")
                }
                (Err(error), _) => {
                    tracing::debug!(%error, "failed to record this node's zone in placement; retrying")
                }
            }
            tokio::time::sleep(REPORT_RETRY_DELAY).await;
        } else if changes.changed().await.is_err() {
            return;
        }
    }
}

/// Waits briefly for [`report_zone`], so that the first replicas of a new node need no repair.
pub async fn wait_for_zone_report(report: &NodeZone, catalog: &CatalogHandle, placement: &PlacementHandle) {
    let Some(zone) = &report.zone else { return };
    if !catalog.state().has_feature_level(FeatureLevel::V0_4) {
        tracing::info!(%zone, "node.zone takes effect after `meridian upgrade finalize`");
        return;
    }
    let mut changes = placement.watch_applied_entry_count();
    let is_recorded = || placement.state().zones().of(report.node) == Some(zone);
    let recorded = async { while !is_recorded() && changes.changed().await.is_ok() {} };
    let _ = tokio::time::timeout(STARTUP_REPORT_TIMEOUT, recorded).await;
}

impl Region {
    /// Reports whether this region survives the loss of a zone. Returns `None` if the node is stopping.
    pub async fn zone_survival(&self, catalog: &CatalogHandle) -> Option<v1::ZoneSurvival> {
        let placement = self.placement();
        if placement.zones().is_empty() {
            let state = v1::zone_survival::State::NoZones.into();
            return Some(v1::ZoneSurvival { state, ..v1::ZoneSurvival::default() });
        }
        let placement_quorum = self.placement_quorum_status().await?;
        let catalog_quorum = catalog.quorum_status_of(self.0.identity.node, Duration::ZERO).await?;
        let nodes = || placement.nodes().map(|(node, _)| node);
        let is_past =
            |shard: &ShardId| self.0.local_origin().is_some_and(|origin| shard.origin.is_past(origin));
        let past_shards = placement.shards().map(|(shard, _)| shard).filter(is_past);
        let layout = RegionLayout {
            placement: &placement,
            desired_shards: self.0.shard_catalog.desired_shards(),
            past_shards: past_shards
                .chain(self.0.shard_catalog.past_incarnation_replicas().into_keys())
                .collect(),
            placement_quorum,
            catalog_quorum,
            dead_nodes: nodes().filter(|node| !self.is_live(*node)).collect(),
            full_nodes: nodes().filter(|node| self.is_disk_full(*node)).collect(),
            has_other_regions: catalog.state().active_regions().count() > 1,
        };
        Some(layout.zone_survival())
    }

    /// Refuses a move that weakens a shard's spread over zones, unless it evacuates a dead, full or draining node.
    pub(crate) fn check_move_keeps_spread(
        &self,
        placement: &Placement,
        change: &PlacementChange,
    ) -> Result<(), String> {
        let &PlacementChange::MoveReplica { shard, from_node, to_node } = change else { return Ok(()) };
        let is_usable =
            |node: NodeId| placement.is_node_active(node) && self.is_live(node) && !self.is_disk_full(node);
        let zones = placement.zones();
        let harms_spread = placement.shard(shard).is_some_and(|row| {
            !row.members.contains(&to_node) && !zones.move_keeps_spread(&row.members, from_node, to_node)
        });
        if !(harms_spread && is_usable(from_node) && is_usable(to_node)) {
            return Ok(());
        }
        let fault = match zones.of(to_node) {
            Some(zone) => format!("zone {zone} would have too many of its replicas"),
            None => "that node has no zone".to_owned(),
        };
        Err(format!(
            "cannot move shard {shard} to node {to_node}: {fault}; choose a node in the zone of node {from_node}, \
             or in a zone without a replica"
        ))
    }
}
