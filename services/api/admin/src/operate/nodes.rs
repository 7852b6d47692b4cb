//! Adds, drains, removes and replaces nodes, and restores regions. Each operation proposes a catalog or placement
//! change, which the leader of that Raft group carries out.

use std::collections::BTreeSet;
use std::time::Duration;

use meridian_metadata::catalog::FeatureLevel;
use meridian_metadata::catalog::{self, Command, NodeRow, PastIncarnation, PendingRestore, RestoreRegion};
use meridian_metadata::placement::{JoinRequest, NodeState, PlacementChange};
use meridian_region::{
    NodeLiveness, Region, find_live_suspect_and_witness, seal_region, survey_surviving_data,
};
use meridian_types::limits::NODE_IDS;
use meridian_types::{DiskUuid, Incarnation, NodeId, Origin, RegionName, Seq};
use meridian_wire::{ApiError, Reason, endpoint_host, parse_uuid, v1};
use tokio::time::{Instant, timeout_at};

use crate::admin::Admin;
use meridian_gateway::catalog_changes::DEFAULT_NODE_CONFIRMATION_TIMEOUT;

/// Timeout for a catalog change.
const CATALOG_PROPOSAL_TIMEOUT: Duration = Duration::from_secs(10);
/// The longest time that this node allows for an operator's call. Also used if the request sets no timeout.
const MAX_CALL_TIMEOUT: Duration = Duration::from_secs(20);
/// Timeout for asking other nodes which nodes they receive heartbeats from.
const LIVENESS_CHECK_TIMEOUT: Duration = Duration::from_secs(3);
/// Timeout for a removed node to leave the Raft groups.
const RAFT_LEAVE_TIMEOUT: Duration = Duration::from_secs(10);

/// Returns the server-side timeout for a request whose client waits `timeout_ms`. The result is shorter than the
/// client's timeout, so that the client receives the server's error before it gives up.
fn server_side_timeout(timeout_ms: u64) -> Duration {
    match timeout_ms {
        0 => MAX_CALL_TIMEOUT,
        millis => (Duration::from_millis(millis) * 4 / 5).min(MAX_CALL_TIMEOUT),
    }
}

impl Admin {
    /// Returns whether a node is draining, or `None` if it is in another region.
    pub(crate) fn is_draining_node(&self, node: NodeId) -> Option<bool> {
        let placement = self.region().placement();
        placement.node(node).map(|row| row.state == NodeState::Draining)
    }

    /// Returns whether a node has joined this region, or `None` if it is in another region.
    pub(crate) fn is_joined_node(&self, node: &NodeRow) -> Option<bool> {
        let placement = self.region().placement();
        let is_local = placement.region_info().is_some_and(|region_info| region_info.region == node.region);
        is_local.then(|| placement.node(node.id).is_some())
    }

    /// Returns the placement group's voter sets, according to this node's Raft state.
    pub(crate) async fn placement_voters(&self) -> Vec<v1::Deciders> {
        let membership = self.region().placement_quorum_status().await.unwrap_or_default();
        let nodes = |voters: &BTreeSet<NodeId>| voters.iter().map(|node| node.0).collect();
        membership.voter_sets.iter().map(|voters| v1::Deciders { nodes: nodes(voters) }).collect()
    }

    /// Returns a node's liveness, or `None` if it is in another region.
    pub(crate) fn node_liveness(&self, node: &NodeRow) -> Option<NodeLiveness> {
        self.is_joined_node(node).map(|_| self.region().compute_liveness(node.id))
    }

    /// Admits a node, or updates its addresses.
    pub(crate) async fn add_node(
        &self,
        request: &v1::AddNodeRequest,
    ) -> Result<v1::AddNodeResponse, ApiError> {
        self.check_ready()?;
        let timeout = server_side_timeout(request.timeout_ms);
        let cluster = self.local_node().cluster;
        if !request.cluster_uuid.is_empty() && request.cluster_uuid != cluster.to_string() {
            return Err(ApiError::new(
                Reason::PeerRefused,
                format!(
                    "node {} was formatted for cluster {}, but this is cluster {cluster}; send the \
                     request to a node of that cluster, or format the data directory for this cluster",
                    request.node, request.cluster_uuid
                ),
            ));
        }
        let invalid_argument = |message: String| ApiError::new(Reason::InvalidArgument, message);
        if !(1..=NODE_IDS).contains(&request.node) {
            return Err(invalid_argument(format!(
                "invalid node id {}: expected 1 to {NODE_IDS}",
                request.node
            )));
        }
        let disk = DiskUuid(parse_uuid("disk_uuid", &request.disk_uuid)?);
        let mut addresses =
            [&request.peer, &request.client].map(|address| address.trim_end_matches('/').to_owned());
        for (listener, address) in ["peer", "client"].into_iter().zip(&addresses) {
            endpoint_host(address)
                .map_err(|problem| invalid_argument(format!("the {listener} address {problem}")))?;
        }
        let state = self.catalog().state();
        let region = RegionName::new(request.region.as_str()).ok();
        let Some(region) = region.as_ref().and_then(|name| state.region_by_name(name)) else {
            let names: Vec<&str> = state.event_storing_regions().map(|row| row.name.as_str()).collect();
            return Err(ApiError::new(
                Reason::CatalogRefused,
                format!(
                    "region {:?} does not exist in this cluster; the regions are: {}. Correct node.region, or first \
                     add the region with `meridian region add`",
                    request.region,
                    names.join(", ")
                ),
            ));
        };
        let region = region.id;
        let replaced_node_id = (request.replaces > 0).then_some(NodeId(request.replaces));
        let is_replacement_recorded = |replaced_node| {
            state.node(NodeId(request.node)).is_some_and(|row| row.replaced_node == Some(replaced_node))
        };
        if let Some(replaced_node) =
            replaced_node_id.filter(|replaced_node| !is_replacement_recorded(*replaced_node))
        {
            let suggested_action = format!(
                "add node {} as an extra node, not as a replacement, then run `meridian node drain \
                 {replaced_node}`",
                request.node
            );
            self.reject_if_any_node_alive([replaced_node], &suggested_action, timeout / 3).await?;
        }
        self.enable_node_membership_changes(timeout / 3).await?;
        if let Some(replaced_node) = replaced_node_id.and_then(|replaced_node| state.node(replaced_node))
            && addresses.iter().any(|address| {
                [&replaced_node.peer_address, &replaced_node.client_address].contains(&address)
            })
        {
            self.gateway().raise_feature_level(FeatureLevel::V0_3).await.map_err(|mut error| {
                error.message = format!(
                    "cannot reuse the addresses of node {}: {}. Alternatively, give node {} different addresses",
                    replaced_node.id, error.message, request.node
                );
                error
            })?;
        }
        let state = self.catalog().state();
        let existing_node = state.node(NodeId(request.node));
        let [peer_address, client_address] = addresses.each_mut().map(std::mem::take);
        let row = NodeRow {
            id: NodeId(request.node),
            region,
            disk,
            peer_address,
            client_address,
            // Provisional value: the added node reports its own feature level once it has joined.
            max_feature_level: existing_node
                .map_or(state.feature_level(), |existing_node| existing_node.max_feature_level),
            added_after_bootstrap: existing_node
                .is_none_or(|existing_node| existing_node.added_after_bootstrap),
            replaced_node: replaced_node_id,
        };
        self.change_catalog(catalog::CatalogChange::RegisterNode(row), timeout / 3).await?;
        Ok(v1::AddNodeResponse { added: existing_node.is_none() })
    }

    /// Starts draining a node, or cancels the drain if `request.undo` is set.
    pub(crate) async fn drain_node(
        &self,
        request: &v1::DrainNodeRequest,
    ) -> Result<v1::DrainNodeResponse, ApiError> {
        let node = NodeId(request.node);
        let placement = self.placement_group().state();
        let zones = placement.zones();
        let others = placement.nodes().filter(|(id, _)| *id != node && placement.is_node_active(*id));
        let other_zones: BTreeSet<_> = others.filter_map(|(id, _)| zones.of(id)).collect();
        if let Some(zone) =
            zones.of(node).filter(|zone| other_zones.len() == 2 && !other_zones.contains(zone))
            && placement.is_node_active(node)
            && !request.undo
        {
            self.report_consequence(
                v1::consequence::Kind::GuaranteeWeakened,
                &format!("region {}", self.local_node().region),
                &format!("have no active node in zone {zone}, which leaves too few zones to survive the loss of one"),
            );
        }
        self.propose_placement_change(if request.undo {
            PlacementChange::UndrainNode { node }
        } else {
            PlacementChange::DrainNode { node }
        })
        .await?;
        Ok(v1::DrainNodeResponse {})
    }

    /// Removes a drained node from its region, and then from the cluster.
    pub(crate) async fn remove_node(
        &self,
        request: &v1::RemoveNodeRequest,
    ) -> Result<v1::RemoveNodeResponse, ApiError> {
        let node = NodeId(request.node);
        match self.pending_join_request(node) {
            // Join, drain and remove in one proposal, so that no shard is placed on the node in between.
            Some(join) => {
                self.check_ready()?;
                let changes = vec![
                    PlacementChange::JoinNode(join),
                    PlacementChange::DrainNode { node },
                    PlacementChange::RemoveNode { node },
                ];
                Region::apply_placement_changes(self.placement_group(), changes)
                    .await
                    .map_err(|error| self.placement_error(error))?;
            }
            None => self.propose_placement_change(PlacementChange::RemoveNode { node }).await?,
        }
        self.enable_node_membership_changes(CATALOG_PROPOSAL_TIMEOUT).await?;
        self.change_catalog(catalog::CatalogChange::RemoveNode(node), CATALOG_PROPOSAL_TIMEOUT).await?;
        if self.is_dry_run() {
            return Ok(v1::RemoveNodeResponse {});
        }
        if node == self.local_node().node {
            let message = format!(
                "node {node} has been removed, so it cannot report when its removal is complete; send \
                 the request to another node in the same region"
            );
            return Err(ApiError::new(Reason::NotReady, message).retry_after(Duration::from_millis(200)));
        }
        self.wait_for_raft_removal(node).await?;
        Ok(v1::RemoveNodeResponse {})
    }

    /// Restores a region under its next incarnation.
    pub(crate) async fn restore_region(
        &self,
        request: v1::RestoreRegionRequest,
    ) -> Result<v1::RestoreRegionResponse, ApiError> {
        let state = self.catalog().state();
        let region = RegionName::new(request.region.as_str()).ok();
        let region = region.as_ref().and_then(|name| state.region_by_name(name)).ok_or_else(|| {
            ApiError::new(Reason::CatalogRefused, format!("region {:?} does not exist", request.region))
        })?;
        if region.is_removed() {
            let message =
                format!("cannot restore region {}: it was removed; add a new region instead", region.name);
            return Err(ApiError::new(Reason::CatalogRefused, message));
        }
        if request.continue_offsets && !state.has_feature_level(FeatureLevel::V0_4) {
            let message =
                "continuing the offsets requires feature level 14; restore the region without that option";
            return Err(ApiError::new(Reason::CatalogRefused, message));
        }
        let incarnation = u16::try_from(request.incarnation).map_err(|_| {
            let message = format!("incarnation {} does not exist", request.incarnation);
            ApiError::new(Reason::InvalidArgument, message)
        })?;
        let origin_to_restore = Origin { region: region.id, incarnation: Incarnation(incarnation) };
        let legacy_past_incarnation = PastIncarnation {
            origin: origin_to_restore,
            highest_seqs_in_other_regions: request.recovered.into_iter().map(Seq).collect(),
            ..PastIncarnation::default()
        };
        let past_incarnations =
            request.past.into_iter().map(PastIncarnation::try_from).collect::<Result<Vec<_>, _>>()?;
        // Older clients send `recovered` instead of `past`.
        let past_incarnations = past_incarnations
            .into_iter()
            .chain(
                (!legacy_past_incarnation.highest_seqs_in_other_regions.is_empty())
                    .then_some(legacy_past_incarnation),
            )
            .collect();
        let nodes = |ids: Vec<u32>| ids.into_iter().map(NodeId).collect::<Vec<_>>();
        let restore_command = RestoreRegion {
            region: region.id,
            expected_incarnation: Incarnation(incarnation),
            voters_without_quorum: nodes(request.voters),
            lost_nodes: nodes(request.lost),
            continues_offsets: request.continue_offsets,
            past_incarnations,
        };
        let timeout = server_side_timeout(request.timeout_ms);
        let (region_id, lost_nodes) = (region.id, restore_command.lost_nodes.clone());
        self.reject_if_any_node_alive(
            lost_nodes.clone(),
            "start or drain the nodes that are down",
            timeout / 4,
        )
        .await?;
        // Ask the nodes again which of the region's data has survived, because this node may reach more nodes than the
        // client did.
        let (surveyed_incarnations, unreachable_nodes) = survey_surviving_data(
            &state,
            &restore_command,
            &BTreeSet::new(),
            self.peer_channels(),
            timeout / 4,
        )
        .await;
        let restore_command = RestoreRegion {
            past_incarnations: merge_past_incarnations(
                restore_command.past_incarnations,
                surveyed_incarnations,
            ),
            ..restore_command
        };
        if !self.is_dry_run() {
            tracing::warn!(%restore_command, "restoring a region at an operator's request");
        }
        self.enable_node_membership_changes(timeout / 4).await?;
        // A seal would stop the real logs, so a dry run restores its fork in one step.
        let change_result = if state.restore_seals_logs(region_id) && !self.is_dry_run() {
            let pending = PendingRestore { restore: restore_command, unreachable_nodes };
            Box::pin(self.seal_and_restore_region(pending, timeout / 4)).await
        } else {
            self.change_catalog(catalog::CatalogChange::RestoreRegion(restore_command), timeout / 4).await
        };
        if change_result.is_err() {
            // Another node may just have completed the restore.
            let _ = self.catalog().read_barrier(timeout / 8).await;
        }
        // Ignore an error if the region is already restored, because an earlier call may have succeeded and lost its
        // response.
        let state = self.catalog().state();
        let is_next_incarnation =
            state.region(region_id).is_some_and(|row| row.incarnation.0.checked_sub(1) == Some(incarnation));
        if !is_next_incarnation || !lost_nodes.iter().all(|node| state.is_node_removed(*node)) {
            change_result?;
        }
        Ok(v1::RestoreRegionResponse { incarnation: u32::from(incarnation) + 1 })
    }

    /// Begins a restore, and tries once to complete it. After that, every error is temporary.
    async fn seal_and_restore_region(
        &self,
        pending: PendingRestore,
        timeout: Duration,
    ) -> Result<(), ApiError> {
        let (origin, reported) = (pending.restore.ending_origin(), pending.restore.past_incarnations.clone());
        let begin = Command::new(self.clock().now(), catalog::CatalogChange::BeginRegionRestore(pending));
        self.catalog().propose(begin, timeout).await??;
        let unfinished = |reason: String| {
            let message = format!("the restore has begun and continues in the background: {reason}");
            ApiError::new(Reason::NotReady, message).retry_after(Duration::from_secs(1))
        };
        let restore =
            seal_region(self.region(), origin).await.map_err(|error| unfinished(error.to_string()))?;
        let mut restore = restore.ok_or_else(|| unfinished("check the region's status".to_owned()))?;
        restore.past_incarnations = merge_past_incarnations(reported, restore.past_incarnations);
        let change = catalog::CatalogChange::RestoreRegion(restore);
        self.change_catalog(change, timeout).await.map_err(|error| unfinished(error.to_string()))
    }

    /// Fails if any node can still reach one of the nodes that are declared lost.
    pub(super) async fn reject_if_any_node_alive(
        &self,
        lost_nodes: impl IntoIterator<Item = NodeId>,
        suggested_action: &str,
        timeout: Duration,
    ) -> Result<(), ApiError> {
        let timeout = timeout.min(LIVENESS_CHECK_TIMEOUT);
        let Some((node, witness_node)) =
            find_live_suspect_and_witness(self.catalog(), lost_nodes, timeout).await
        else {
            return Ok(());
        };
        let witness_node = if witness_node == self.local_node().node {
            "this node".to_owned()
        } else {
            format!("node {witness_node}")
        };
        let message = format!(
            "cannot treat node {node} as lost: it is still running and {witness_node} can reach it, so its \
             disk is not lost. Instead, {suggested_action}. To abandon node {node} permanently, stop it \
             first"
        );
        Err(ApiError::new(Reason::CatalogRefused, message).with("node", node))
    }

    /// Builds the join request for a node that the catalog lists in this region, but that has never joined the region's
    /// placement. Returns `None` for any other node.
    fn pending_join_request(&self, node: NodeId) -> Option<JoinRequest> {
        let (state, catalog) = (self.placement_group().state(), self.catalog().state());
        let row = catalog.node(node)?;
        let is_local = state.region_info().is_some_and(|region_info| region_info.region == row.region);
        (is_local && state.node(node).is_none() && !state.is_node_removed(node)).then(|| JoinRequest {
            node,
            disk: row.disk,
            peer_address: row.peer_address.clone(),
            client_address: row.client_address.clone(),
        })
    }

    /// Raises the cluster's feature level, if necessary, until nodes can be added and removed.
    async fn enable_node_membership_changes(&self, timeout: Duration) -> Result<(), ApiError> {
        while !self.catalog().state().has_feature_level(FeatureLevel::NodeMembershipChanges) {
            let next_level = FeatureLevel::NodeMembershipChanges.number();
            let command =
                Command::new(self.clock().now(), catalog::CatalogChange::RaiseFeatureLevel(next_level));
            self.catalog().propose(command, timeout).await??;
        }
        Ok(())
    }

    async fn change_catalog(
        &self,
        change: catalog::CatalogChange,
        timeout: Duration,
    ) -> Result<(), ApiError> {
        self.gateway()
            .commit_change_with_deadlines(
                change,
                timeout,
                Instant::now() + timeout.min(DEFAULT_NODE_CONFIRMATION_TIMEOUT),
            )
            .await
            .map(drop)
    }

    /// Waits until `node` has left both the catalog and placement Raft groups, after which it is safe to stop.
    async fn wait_for_raft_removal(&self, node: NodeId) -> Result<(), ApiError> {
        let deadline = Instant::now() + RAFT_LEAVE_TIMEOUT;
        let (mut catalog, mut placement) =
            (self.catalog().watch_applied_entry_count(), self.region().watch_placement());
        loop {
            catalog.mark_unchanged();
            placement.mark_unchanged();
            let status = self.catalog().status();
            let is_member = status.voters.contains(&node) || status.learners.contains(&node);
            if !is_member && self.region().has_left_placement_group(node) {
                return Ok(());
            }
            let raft_state_changed = async {
                tokio::select! {
                    _ = catalog.changed() => {}
                    _ = placement.changed() => {}
                }
            };
            if timeout_at(deadline, raft_state_changed).await.is_err() {
                let message = format!(
                    "the removal of node {node} has not finished: the node is still a voter in a Raft \
                     group. Check that a majority of the group's other voters is running, then try \
                     again. If node {node} is running, do not stop it"
                );
                return Err(ApiError::new(Reason::NotReady, message).retry_after(Duration::from_secs(1)));
            }
        }
    }
}

/// Merges two reports of the data that survives from past incarnations.
fn merge_past_incarnations(
    mut past_incarnations: Vec<PastIncarnation>,
    surveyed_incarnations: Vec<PastIncarnation>,
) -> Vec<PastIncarnation> {
    for surveyed in surveyed_incarnations {
        match past_incarnations.iter_mut().find(|known| known.origin == surveyed.origin) {
            Some(known) => known.merge(&surveyed),
            None => past_incarnations.push(surveyed),
        }
    }
    past_incarnations
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn merge_takes_highest_seq_from_either_report() {
        let past_incarnations = |incarnation: u16, remote_seqs: &[u64], node_seqs: &[u64]| PastIncarnation {
            origin: Origin { region: meridian_types::RegionId(1), incarnation: Incarnation(incarnation) },
            highest_seqs_in_other_regions: remote_seqs.iter().copied().map(Seq).collect(),
            shard_seqs_by_node: [(NodeId(3), node_seqs.iter().copied().map(Seq).collect())].into(),
            shards_from_shard_sets: Vec::new(),
        };
        let reported_incarnations = vec![past_incarnations(1, &[5, 0], &[1, 9])];
        let surveyed_incarnations =
            vec![past_incarnations(1, &[4, 7], &[2, 8]), past_incarnations(2, &[1], &[1])];
        assert_eq!(
            merge_past_incarnations(reported_incarnations, surveyed_incarnations.clone()),
            [past_incarnations(1, &[5, 7], &[2, 9]), past_incarnations(2, &[1], &[1])]
        );
        assert_eq!(
            merge_past_incarnations(Vec::new(), surveyed_incarnations.clone()),
            surveyed_incarnations,
            "the requester reached no node"
        );
    }

    #[test]
    fn call_timeout_is_shorter_than_callers() {
        for timeout in [100, 2_000, 5_000, 60_000] {
            assert!(server_side_timeout(timeout) < Duration::from_millis(timeout));
        }
        assert_eq!(
            (server_side_timeout(0), server_side_timeout(u64::MAX)),
            (MAX_CALL_TIMEOUT, MAX_CALL_TIMEOUT),
            "older clients do not say"
        );
    }
}
