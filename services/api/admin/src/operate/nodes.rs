//! Adds, drains, removes and replaces nodes, and restores regions. Each operation proposes a catalog or placement
//! change, which the leader of that Raft group carries out.

use std::collections::BTreeSet;
use std::time::Duration;

use meridian_metadata::catalog::FeatureLevel;
use meridian_metadata::catalog::{self, Command, NodeRow, Past, RestoreRegion};
use meridian_metadata::placement::{Change, Join, NodeState};
use meridian_region::{Presence, left, who_hears};
use meridian_types::limits::NODE_IDS;
use meridian_types::{DiskUuid, Incarnation, NodeId, Origin, RegionName, Seq};
use meridian_wire::{ApiError, Reason, endpoint, parse_uuid, v1};
use tokio::time::{Instant, timeout_at};

use crate::admin::Admin;
use meridian_gateway::catalog_changes::SPREAD_DEFAULT;

/// Timeout for a catalog change.
const PROPOSE_WITHIN: Duration = Duration::from_secs(10);
/// Maximum timeout of a call, and the default if the request has none.
const PATIENCE: Duration = Duration::from_secs(20);
/// Timeout for other nodes to report whose heartbeats they receive.
const HEARD_WITHIN: Duration = Duration::from_secs(3);
/// Timeout for a removed node to leave the Raft groups.
const LET_GO_WITHIN: Duration = Duration::from_secs(10);

/// Returns the timeout to use for a call. It is shorter than the caller's, so that the caller receives the error.
fn patience(timeout_ms: u64) -> Duration {
    match timeout_ms {
        0 => PATIENCE,
        told => (Duration::from_millis(told) * 4 / 5).min(PATIENCE),
    }
}

impl Admin {
    /// Returns whether a node is draining, or `None` if it is in another region.
    pub(crate) fn is_draining_node(&self, node: NodeId) -> Option<bool> {
        let state = self.region().placement();
        state.node(node).map(|row| row.state == NodeState::Draining)
    }

    /// Returns whether a node has joined this region, or `None` if it is in another region.
    pub(crate) fn is_joined_node(&self, node: &NodeRow) -> Option<bool> {
        let state = self.region().placement();
        let here = state.founded().is_some_and(|founded| founded.region == node.region);
        here.then(|| state.node(node.id).is_some())
    }

    /// Returns the placement group's voter sets, according to this node's Raft state.
    pub(crate) async fn deciders(&self) -> Vec<v1::Deciders> {
        let standing = self.region().standing().await.unwrap_or_default();
        let nodes = |voters: &BTreeSet<NodeId>| voters.iter().map(|node| node.0).collect();
        standing.configs.iter().map(|voters| v1::Deciders { nodes: nodes(voters) }).collect()
    }

    /// Returns a node's liveness, or `None` if it is in another region.
    pub(crate) fn presence(&self, node: &NodeRow) -> Option<Presence> {
        self.is_joined_node(node).map(|_| self.region().presence(node.id))
    }

    /// Admits a node, or updates its addresses.
    pub(crate) async fn add_node(
        &self,
        request: &v1::AddNodeRequest,
    ) -> Result<v1::AddNodeResponse, ApiError> {
        self.check_ready()?;
        let within = patience(request.timeout_ms);
        let cluster = self.me().cluster;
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
        let bad = |message: String| ApiError::new(Reason::InvalidArgument, message);
        if !(1..=NODE_IDS).contains(&request.node) {
            return Err(bad(format!("invalid node id {}: expected 1 to {NODE_IDS}", request.node)));
        }
        let disk = DiskUuid(parse_uuid("disk_uuid", &request.disk_uuid)?);
        let mut addresses =
            [&request.peer, &request.client].map(|address| address.trim_end_matches('/').to_owned());
        for (what, address) in ["peer", "client"].into_iter().zip(&addresses) {
            endpoint(address).map_err(|why| bad(format!("the {what} address {why}")))?;
        }
        let state = self.catalog().state();
        let region = RegionName::new(request.region.as_str()).ok();
        let Some(region) = region.as_ref().and_then(|name| state.region_named(name)) else {
            let names: Vec<&str> = state.regions().map(|row| row.name.as_str()).collect();
            return Err(ApiError::new(
                Reason::CatalogRefused,
                format!(
                    "region {:?} does not exist in this cluster; the regions are: {}",
                    request.region,
                    names.join(", ")
                ),
            ));
        };
        let region = region.id;
        let replaces = (request.replaces > 0).then_some(NodeId(request.replaces));
        let is_said = |old| state.node(NodeId(request.node)).is_some_and(|row| row.replaces == Some(old));
        if let Some(old) = replaces.filter(|old| !is_said(*old)) {
            let instead = format!(
                "add node {} without replacing it, then run `meridian node drain {old}`",
                request.node
            );
            self.refuse_where_alive([old], &instead, within / 3).await?;
        }
        self.allow_changes(within / 3).await?;
        if let Some(old) = replaces.and_then(|old| state.node(old))
            && addresses.iter().any(|address| [&old.peer_address, &old.client_address].contains(&address))
        {
            self.gateway().raise_feature_level(FeatureLevel::V0_3).await.map_err(|mut error| {
                error.message = format!(
                    "cannot reuse the addresses of node {}: {}. Alternatively, give node {} different addresses",
                    old.id, error.message, request.node
                );
                error
            })?;
        }
        let state = self.catalog().state();
        let known = state.node(NodeId(request.node));
        let [peer_address, client_address] = addresses.each_mut().map(std::mem::take);
        let row = NodeRow {
            id: NodeId(request.node),
            region,
            disk,
            peer_address,
            client_address,
            // The node reports its own level once it has joined.
            max_feature_level: known.map_or(state.feature_level(), |known| known.max_feature_level),
            added: known.is_none_or(|known| known.added),
            replaces,
        };
        self.change_catalog(catalog::Change::RegisterNode(row), within / 3).await?;
        Ok(v1::AddNodeResponse { added: known.is_none() })
    }

    /// Drains a node, or undoes that.
    pub(crate) async fn drain_node(
        &self,
        request: &v1::DrainNodeRequest,
    ) -> Result<v1::DrainNodeResponse, ApiError> {
        let node = NodeId(request.node);
        self.wish(if request.undo { Change::Undrain { node } } else { Change::Drain { node } }).await?;
        Ok(v1::DrainNodeResponse {})
    }

    /// Removes a drained node from its region, and then from the cluster.
    pub(crate) async fn remove_node(
        &self,
        request: &v1::RemoveNodeRequest,
    ) -> Result<v1::RemoveNodeResponse, ApiError> {
        let node = NodeId(request.node);
        match self.never_joined(node) {
            // Use one proposal, so that no shard is placed on the node in between.
            Some(join) => {
                self.check_ready()?;
                let changes = vec![Change::Join(join), Change::Drain { node }, Change::Remove { node }];
                self.region().wish_all(changes).await.map_err(|error| self.wish_refused(error))?;
            }
            None => self.wish(Change::Remove { node }).await?,
        }
        self.allow_changes(PROPOSE_WITHIN).await?;
        self.change_catalog(catalog::Change::RemoveNode(node), PROPOSE_WITHIN).await?;
        if node == self.me().node {
            let message = format!(
                "node {node} was removed and cannot report further progress; send the request to another \
                 node of its region"
            );
            return Err(ApiError::new(Reason::NotReady, message).retry_after(Duration::from_millis(200)));
        }
        self.until_let_go(node).await?;
        Ok(v1::RemoveNodeResponse {})
    }

    /// Restores a region under its next incarnation.
    pub(crate) async fn restore_region(
        &self,
        request: v1::RestoreRegionRequest,
    ) -> Result<v1::RestoreRegionResponse, ApiError> {
        let state = self.catalog().state();
        let region = RegionName::new(request.region.as_str()).ok();
        let region = region.as_ref().and_then(|name| state.region_named(name)).ok_or_else(|| {
            ApiError::new(Reason::CatalogRefused, format!("region {:?} does not exist", request.region))
        })?;
        let incarnation = u16::try_from(request.incarnation).map_err(|_| {
            let message = format!("incarnation {} does not exist", request.incarnation);
            ApiError::new(Reason::InvalidArgument, message)
        })?;
        let before = Origin { region: region.id, incarnation: Incarnation(incarnation) };
        let recovered = Past {
            origin: before,
            elsewhere: request.recovered.into_iter().map(Seq).collect(),
            ..Past::default()
        };
        let past = request.past.into_iter().map(Past::try_from).collect::<Result<Vec<_>, _>>()?;
        // Older clients send `recovered` instead of `past`.
        let past = past.into_iter().chain((!recovered.elsewhere.is_empty()).then_some(recovered)).collect();
        let nodes = |ids: Vec<u32>| ids.into_iter().map(NodeId).collect::<Vec<_>>();
        let restore = RestoreRegion {
            region: region.id,
            incarnation: Incarnation(incarnation),
            voters: nodes(request.voters),
            lost: nodes(request.lost),
            past,
        };
        let within = patience(request.timeout_ms);
        let (of, lost) = (region.id, restore.lost.clone());
        self.refuse_where_alive(lost.clone(), "start or drain the nodes that are down", within / 4).await?;
        // The caller may reach fewer nodes than this one.
        let (known, _) = left(&state, &restore, &BTreeSet::new(), within / 4).await;
        let restore = RestoreRegion { past: add_up(restore.past, known), ..restore };
        tracing::warn!(%restore, "restoring a region at an operator's request");
        self.allow_changes(within / 4).await?;
        let changed = self.change_catalog(catalog::Change::RestoreRegion(restore), within / 4).await;
        // An earlier call may have succeeded although its response was lost.
        let state = self.catalog().state();
        let is_next =
            state.region(of).is_some_and(|row| row.incarnation.0.checked_sub(1) == Some(incarnation));
        if !is_next || !lost.iter().all(|node| state.is_removed(*node)) {
            changed?;
        }
        Ok(v1::RestoreRegionResponse { incarnation: u32::from(incarnation) + 1 })
    }

    /// Fails if any node can still reach one of the nodes that are declared lost.
    async fn refuse_where_alive(
        &self,
        lost: impl IntoIterator<Item = NodeId>,
        instead: &str,
        within: Duration,
    ) -> Result<(), ApiError> {
        let within = within.min(HEARD_WITHIN);
        let Some((node, by)) = who_hears(self.catalog(), lost, within).await else { return Ok(()) };
        let by = if by == self.me().node { "this node".to_owned() } else { format!("node {by}") };
        let message = format!(
            "node {node} is still running ({by} can reach it), so its disk is not lost; {instead}. To \
             abandon node {node} permanently, stop it first"
        );
        Err(ApiError::new(Reason::CatalogRefused, message).with("node", node))
    }

    /// Returns the `Join` for a node that was admitted to this region but never joined.
    fn never_joined(&self, node: NodeId) -> Option<Join> {
        let (state, catalog) = (self.region().placement(), self.catalog().state());
        let row = catalog.node(node)?;
        let here = state.founded().is_some_and(|founded| founded.region == row.region);
        (here && state.node(node).is_none() && !state.is_removed(node)).then(|| Join {
            node,
            disk: row.disk,
            peer_address: row.peer_address.clone(),
            client_address: row.client_address.clone(),
        })
    }

    /// Raises an older cluster's feature level to the one that allows nodes to come and go.
    async fn allow_changes(&self, within: Duration) -> Result<(), ApiError> {
        while !self.catalog().state().has_level(FeatureLevel::NodeChanges) {
            let next = self.catalog().state().feature_level() + 1;
            let command = Command::new(self.clock().now(), catalog::Change::RaiseFeatureLevel(next));
            self.catalog().propose(command, within).await??;
        }
        Ok(())
    }

    async fn change_catalog(&self, change: catalog::Change, within: Duration) -> Result<(), ApiError> {
        self.gateway()
            .commit_change_by(change, within, Instant::now() + within.min(SPREAD_DEFAULT))
            .await
            .map(drop)
    }

    /// Waits until a node is a member of neither Raft group. Only then is it safe to stop.
    async fn until_let_go(&self, node: NodeId) -> Result<(), ApiError> {
        let deadline = Instant::now() + LET_GO_WITHIN;
        let (mut catalog, mut placement) = (self.catalog().changed(), self.region().changed());
        loop {
            catalog.mark_unchanged();
            placement.mark_unchanged();
            let status = self.catalog().status();
            let counts = status.voters.contains(&node) || status.learners.contains(&node);
            if !counts && self.region().has_let_go_of(node) {
                return Ok(());
            }
            let changed = async {
                tokio::select! {
                    _ = catalog.changed() => {}
                    _ = placement.changed() => {}
                }
            };
            if timeout_at(deadline, changed).await.is_err() {
                let message = format!(
                    "node {node} was removed, but is still a voter in a Raft group. Check that a \
                     majority of the group's other voters is running, then try again. If node {node} is \
                     running, do not stop it"
                );
                return Err(ApiError::new(Reason::NotReady, message).retry_after(Duration::from_secs(1)));
            }
        }
    }
}

/// Merges two reports of the data that survives from past incarnations.
fn add_up(mut past: Vec<Past>, known: Vec<Past>) -> Vec<Past> {
    for known in known {
        match past.iter_mut().find(|past| past.origin == known.origin) {
            Some(past) => past.add(&known),
            None => past.push(known),
        }
    }
    past
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn who_holds_more_counts_whoever_found_out() {
        let past = |incarnation: u16, elsewhere: &[u64], held: &[u64]| Past {
            origin: Origin { region: meridian_types::RegionId(1), incarnation: Incarnation(incarnation) },
            elsewhere: elsewhere.iter().copied().map(Seq).collect(),
            held: [(NodeId(3), held.iter().copied().map(Seq).collect())].into(),
        };
        let said = vec![past(1, &[5, 0], &[1, 9])];
        let known = vec![past(1, &[4, 7], &[2, 8]), past(2, &[1], &[1])];
        assert_eq!(add_up(said, known.clone()), [past(1, &[5, 7], &[2, 9]), past(2, &[1], &[1])]);
        assert_eq!(add_up(Vec::new(), known.clone()), known, "who asked reached nobody");
    }

    #[test]
    fn whoever_waits_is_answered_before_it_gives_up() {
        for timeout in [100, 2_000, 5_000, 60_000] {
            assert!(patience(timeout) < Duration::from_millis(timeout));
        }
        assert_eq!((patience(0), patience(u64::MAX)), (PATIENCE, PATIENCE), "older clients do not say");
    }
}
