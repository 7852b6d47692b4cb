//! The simulated catalog: the production state machine over one log, which nodes apply with a delay. As in production,
//! a process restarts gracefully when its region moves to a new incarnation.

use bytes::Bytes;
use meridian_metadata::catalog::{
    BootstrapCluster, Catalog, CatalogChange, CatalogError, Command, CommandOutcome, MAX_FEATURE_LEVEL,
    RegionRow, RegionState, RequestId, ShardWriteKind, shard_accepts_write,
};
use meridian_types::{NodeId, ShardId, Timestamp};
use uuid::Uuid;

use super::{ProcessId, SimCluster, SimEvent, restore};
use crate::catalog_rows::{first_node_ids, node_row, region_id, region_index, region_name};
use crate::check::Invariant;
use crate::node::CLUSTER_UUID;

/// The catalog's entries and the resulting state.
#[derive(Default)]
pub struct CatalogLog {
    pub log: Vec<Bytes>,
    pub state: Catalog,
}

impl SimCluster {
    pub(super) fn bootstrap_catalog(&mut self) {
        let regions = 0..self.randomised_config.region_count;
        let region_rows = regions.clone().map(|r| {
            RegionRow::at_first_incarnation(region_id(r), region_name(r), self.randomised_config.shard_count)
        });
        let nodes = regions.flat_map(|region| {
            let node_count = self.randomised_config.nodes_per_region[region];
            first_node_ids(region, node_count).map(move |id| node_row(id, region))
        });
        let genesis = BootstrapCluster {
            cluster: CLUSTER_UUID,
            feature_level: MAX_FEATURE_LEVEL,
            regions: region_rows.collect(),
            founders: nodes.collect(),
        };
        self.commit_catalog_change(CatalogChange::BootstrapCluster(genesis));
    }

    /// Commits a change that the catalog must accept.
    pub(super) fn commit_catalog_change(&mut self, change: CatalogChange) -> Option<CommandOutcome> {
        match self.try_catalog_change(change) {
            Ok(outcome) => Some(outcome),
            Err(error) => {
                self.record_result(Invariant::NoAssertionFails, Err(format!("the catalog refuses: {error}")));
                None
            }
        }
    }

    /// Commits a catalog entry and schedules every node to apply it after a random delay.
    pub(super) fn try_catalog_change(
        &mut self,
        change: CatalogChange,
    ) -> Result<CommandOutcome, CatalogError> {
        let request_id = RequestId(Uuid::from_u128(self.catalog.log.len() as u128 + 1));
        let command = Command { request_id, proposed_at: Timestamp(1), change };
        self.catalog.log.push(command.to_bytes());
        let outcome = self.catalog.state.apply(command);
        let node_ids: Vec<NodeId> = self.nodes.keys().copied().collect();
        for id in node_ids {
            let apply_delay_us = self.random_up_to(if self.faults_stopped { 50_000 } else { 1_500_000 });
            self.schedule_after(apply_delay_us, SimEvent::ApplyCatalog(id));
        }
        outcome
    }

    /// Returns the regions that are not removed.
    pub(super) fn non_removed_regions(&self) -> Vec<usize> {
        self.catalog.state.event_storing_regions().map(|row| region_index(row.id)).collect()
    }

    /// Returns whether the removal of `region` is in progress or finished.
    pub(super) fn is_region_leaving(&self, region: usize) -> bool {
        let row = self.catalog.state.region(region_id(region));
        row.is_some_and(|row| matches!(row.state, RegionState::Draining | RegionState::Removed))
    }

    /// Returns whether `region` must have a copy of `shard`.
    pub(super) fn region_must_store_shard(&self, region: usize, shard: ShardId) -> bool {
        let (catalog, id) = (&self.catalog.state, region_id(region));
        catalog.event_storing_regions().any(|row| row.id == id) && catalog.may_store_shard(id, shard.no)
    }

    /// Returns the shards of which `region` must have a copy.
    pub(super) fn shards_in(&self, region: usize) -> Vec<ShardId> {
        self.shards().into_iter().filter(|shard| self.region_must_store_shard(region, *shard)).collect()
    }

    /// Returns whether a node's catalog allows this kind of write to `shard`. The production shard task makes the same
    /// check.
    pub(super) fn accepts_write(&self, id: NodeId, shard: ShardId, write: ShardWriteKind) -> bool {
        self.nodes.get(&id).is_some_and(|node| shard_accepts_write(&node.catalog, shard, write))
    }

    /// Returns the shards that a node's process should host.
    pub(super) fn hosted_shards(&self, id: NodeId) -> Vec<ShardId> {
        self.nodes.get(&id).map_or_else(Vec::new, |node| node.catalog.servable_shards(node.origin))
    }

    pub(super) fn apply_catalog(&mut self, id: NodeId) {
        let has_shrunk_to_one_node = self.topology_plan.is_some() && self.nodes.len() == 1;
        let is_connected = has_shrunk_to_one_node
            || self.nodes.keys().any(|peer| *peer != id && self.network.is_connected(id, *peer));
        let Some(node) = self.nodes.get_mut(&id).filter(|node| node.is_up()) else { return };
        let (applied_count, log_len) = (node.applied_catalog_entries, self.catalog.log.len());
        if applied_count >= log_len {
            return;
        }
        if !is_connected {
            return self.schedule_after(200_000, SimEvent::ApplyCatalog(id));
        }
        for command in &self.catalog.log[applied_count..log_len] {
            if let Err(error) = meridian_metadata::StateMachine::apply(&mut node.catalog, command) {
                return self.record_result(Invariant::NoAssertionFails, Err(format!("the catalog: {error}")));
            }
        }
        node.applied_catalog_entries = log_len;
        let (origin, region) = (node.origin, node.region);
        if node.catalog.is_node_removed(id) {
            self.coverage.record_hit("process: stops because its region was removed");
            return self.destroy_node(id);
        }
        if self.origin_in_local_catalog(id) != Some(origin) {
            self.coverage.record_hit("process: restarts after a region restore");
            return restore::restart_in_new_incarnation(self, id);
        }
        let shards = self.hosted_shards(id);
        let Some(pid) = self.running_process(id) else { return };
        let Some(process) = self.process(pid) else { return };
        for shard in &shards {
            process.ensure_shard_host(id, *shard, origin);
        }
        self.trace.write_line(self.now_us, format_args!("{id} of region {region} learns from the catalog"));
        self.step_drivers_on(id, &meridian_driver::DriverInput::DesiredShards(shards));
        for region in self.update_links(pid) {
            self.schedule_after(0, SimEvent::ConnectLink(pid, region));
        }
        self.remove_forbidden_shards_from_links(pid);
        self.schedule_all_mirror_reports(pid);
    }

    /// Returns the origin of a node's region according to that node's catalog.
    pub(super) fn origin_in_local_catalog(&self, id: NodeId) -> Option<meridian_types::Origin> {
        let node = self.nodes.get(&id)?;
        Some(node.catalog.region(region_id(node.region))?.origin())
    }

    /// Schedules a progress report from each mirror shard in the process to the cross-region links.
    pub(super) fn schedule_all_mirror_reports(&mut self, pid: ProcessId) {
        let shards: Vec<ShardId> = self
            .process(pid)
            .map(|process| process.shard_hosts.keys().copied().collect())
            .unwrap_or_default();
        for shard in shards {
            self.schedule_mirror_report(pid, shard);
        }
    }
}
