//! Bootstraps a cluster and joins nodes to it.
//!
//! The cluster's first start writes the genesis, the catalog's initial state. Later starts need only the local disk,
//! plus a brief check that no peer reports the node as removed. A node added later waits until an operator admits it,
//! and the Raft leaders then send it the state.
//!
//! A formatted node without a catalog contacts its peers, and exits if a peer has the node's ID registered with another
//! disk. The founder with the lowest ID proposes the genesis only after all founders have exchanged their disk IDs. One
//! surviving founder therefore prevents a second bootstrap, even while unreachable. [`crate::split_brain`] covers the
//! case that all founders have lost their disks.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::future::join_all;
use meridian_metadata::catalog::{
    BootstrapCluster, Catalog, CatalogChange, Command, MAX_FEATURE_LEVEL, NodeRow, RegionRow,
};
use meridian_metadata::placement::{BootstrapPlacement, JoinRequest};
use meridian_metadata::{
    CatalogHandle, PeerChannels, PlacementHandle, QuorumStatus, RaftGroupHandle, StateMachine,
};
use meridian_mirror::{NodeIdentity, PeerHello, PeerValidator};
use meridian_types::{Clock, ClusterUuid, DiskUuid, NodeId, RegionId, RegionName};
use meridian_wire::v1::peer_service_client::PeerServiceClient;
use meridian_wire::{ApiError, Reason};
use tokio::task::JoinSet;

use crate::split_brain::{find_member_of_existing_cluster, wait_until_cluster_superseded};

const BOOTSTRAP_RETRY_INTERVAL: Duration = Duration::from_millis(300);
/// How long to wait before repeating a check or a failed step that is not urgent.
const BACKGROUND_CHECK_INTERVAL: Duration = Duration::from_secs(5);
const PEER_HELLO_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a region's other founders wait for the founder with the lowest node ID to bootstrap the region's placement.
const WAIT_FOR_FIRST_FOUNDER_TIMEOUT: Duration = Duration::from_secs(5);
const QUORUM_STATUS_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum number of `Hello` exchanges used to measure the round trip to a node.
const MAX_ROUND_TRIP_SAMPLES: usize = 5;
/// How often a node that cannot join yet logs the reason again.
const LOG_REPEAT_INTERVAL: Duration = Duration::from_secs(30);
/// How long a starting node waits for peers to report that it was removed.
const NODE_REMOVAL_CHECK_TIMEOUT: Duration = Duration::from_secs(2);

/// The configured description of the cluster, used to bootstrap it and to find the founders to contact.
pub struct BootstrapPlan {
    /// The regions that the cluster is bootstrapped with.
    pub regions: Vec<RegionRow>,
    /// The nodes that bootstrap the cluster.
    pub founders: Vec<Founder>,
    /// Whether this node may take part in bootstrapping a cluster.
    pub allow_founding: bool,
    /// Checks that this node's disk may bootstrap a cluster. The result can change while the node waits. The error is a
    /// message for the log.
    pub check_founding_disk: Box<dyn Fn() -> Result<(), String> + Send + Sync>,
    /// How long the founder with the lowest id listens for an existing cluster before it bootstraps one.
    pub wait_before_founding: Duration,
    /// The feature level of the cluster, used if this node bootstraps it.
    pub feature_level: u32,
    /// Replicas per shard, used if this node bootstraps its region's placement.
    pub replication_factor: u8,
    /// This node's peer address and client address.
    pub peer_and_client_addresses: (String, String),
    /// The command with which an operator admits this node or updates its addresses.
    pub admit_node_command_line: String,
    /// Checks that leaders can be elected with a given round-trip time. The error states the delay and the remedy.
    pub check_round_trip: Box<dyn Fn(Duration) -> Result<(), String> + Send + Sync>,
}

/// One of the nodes that bootstrap the cluster.
#[derive(Clone, Debug)]
pub struct Founder {
    pub id: NodeId,
    pub region: RegionId,
    /// The address that other nodes dial, as `http://host:port`.
    pub peer_address: String,
    /// The address that clients dial.
    pub client_address: String,
}

impl BootstrapPlan {
    fn other_founders(&self, local: NodeId) -> impl Iterator<Item = NodeId> {
        self.founders.iter().map(|founder| founder.id).filter(move |node| *node != local)
    }
}

/// The reason why a node cannot join or stay in its cluster.
#[derive(Debug, thiserror::Error)]
pub enum BootstrapError {
    /// A peer rejected this node.
    #[error("node {peer} rejected this node: {error}")]
    Rejected { peer: NodeId, error: ApiError },
    /// The catalog disagrees with this node's disk or configured regions.
    #[error("{0}")]
    CatalogMismatch(String),
    /// This node was removed.
    #[error(
        "node {0} was permanently removed; choose a new node id, and format an empty directory with `meridian format`"
    )]
    NodeRemoved(NodeId),
    /// This node's cluster was bootstrapped while an earlier one with the same UUID still existed.
    #[error(
        "split brain: this node bootstrapped a second cluster with the same UUID as the original \
         cluster, which node {0} belongs to. This node stops serving. The original cluster does not have \
         the events that this node acknowledged. See \"A founder lost its disk\" in docs/operate/nodes.md"
    )]
    ClusterSuperseded(NodeId),
    /// The round trip to a peer is too long for leader election.
    #[error("node {peer} is {reason}")]
    RoundTripTooLong {
        peer: NodeId,
        /// A message that states the measured network delay and how to fix the problem.
        reason: String,
    },
}

impl BootstrapError {
    /// Whether the cluster has permanently removed this node.
    pub fn is_removal(&self) -> bool {
        match self {
            Self::NodeRemoved(_) => true,
            Self::Rejected { error, .. } => error.reason == Reason::NodeRemoved,
            Self::CatalogMismatch(_) | Self::ClusterSuperseded(_) | Self::RoundTripTooLong { .. } => false,
        }
    }
}

/// Returns the reason, if any, why a node without a catalog must not help to bootstrap a cluster.
fn reason_not_to_bootstrap(
    cluster: ClusterUuid,
    allow_founding: bool,
    group: &RaftGroupHandle<impl StateMachine>,
) -> Option<String> {
    match find_member_of_existing_cluster(cluster, group) {
        Some(member) => {
            Some(format!("cluster {cluster} already exists (its node {member} contacted this node)"))
        }
        None => (!allow_founding).then(|| "cluster.allow_founding is false".to_owned()),
    }
}

/// Builds the function that accepts or rejects a peer's `Hello`, based on the catalog. `is_founding_disk` returns
/// whether [`BootstrapPlan::check_founding_disk`] passes.
pub fn build_peer_validator(
    catalog: CatalogHandle,
    allow_founding: bool,
    is_founding_disk: impl Fn() -> bool + Send + Sync + 'static,
) -> PeerValidator {
    Arc::new(move |peer: &PeerHello| {
        let state = catalog.state();
        if state.cluster().is_none() {
            // Until the cluster is bootstrapped, founders accept each other without a check of disk UUIDs. The
            // catalog's first command, `BootstrapCluster`, then records those UUIDs.
            let veto_reason = reason_not_to_bootstrap(peer.identity.cluster, allow_founding, &catalog)
                .or_else(|| {
                    (!is_founding_disk())
                        .then(|| "its disk is not listed in cluster.founding_disks".to_owned())
                });
            return veto_reason.map_or(
                Ok(()),
                |veto_reason| {
                    Err(ApiError::new(
                        Reason::NotReady,
                        format!(
                            "the contacted node is not in a cluster yet, and must not bootstrap one: {veto_reason}"
                        ),
                    ))
                },
            );
        }
        let id = &peer.identity;
        if state.is_node_removed(id.node) || state.is_removed_disk(id.disk) {
            let message =
                format!("node {} was permanently removed; its id and its disk cannot be reused", id.node);
            return Err(ApiError::new(Reason::NodeRemoved, message));
        }
        let Some(node) = state.node(id.node) else {
            return Err(ApiError::new(
                Reason::NodeUnknown,
                format!("node {} is not a member of the cluster", id.node),
            ));
        };
        let reject = |message: String| Err(ApiError::new(Reason::PeerRefused, message));
        if node.disk != id.disk {
            return reject(format!(
                "node {} is registered with disk {}, but has disk {}: a node that lost its disk must \
                 rejoin as a new node; give it a new id",
                id.node, node.disk, id.disk
            ));
        }
        match state.region(node.region) {
            Some(region) if region.name == id.region => Ok(()),
            _ => reject(format!("node {} is not in region {}", id.node, id.region)),
        }
    })
}

/// Waits until this node belongs to a bootstrapped cluster. The founder with the lowest ID bootstraps the cluster.
///
/// `report_status` receives a description of what the node is waiting for. Unauthenticated callers see that text, so
/// addresses and paths go only to the log.
///
/// # Errors
/// [`BootstrapError`] if this node can never join in its current state.
pub async fn join_cluster(
    plan: &BootstrapPlan,
    local_identity: &NodeIdentity,
    catalog: &CatalogHandle,
    placement: &PlacementHandle,
    peers: &Arc<dyn PeerChannels>,
    clock: &dyn Clock,
    report_status: impl Fn(String),
) -> Result<(), BootstrapError> {
    let mut last_logged_at: BTreeMap<String, Instant> = BTreeMap::new();
    let mut should_log = |message: &str| {
        last_logged_at.retain(|_, logged_at| logged_at.elapsed() < LOG_REPEAT_INTERVAL);
        !last_logged_at.contains_key(message)
            && last_logged_at.insert(message.to_owned(), Instant::now()).is_none()
    };
    let is_founder = plan.founders.iter().any(|founder| founder.id == local_identity.node);
    let lowest_founder = plan.founders.iter().map(|founder| founder.id).min().unwrap_or(local_identity.node);
    let started_at = Instant::now();
    let mut veto_reason = None;
    let mut has_checked_round_trips = false;
    let mut catalog_changes = catalog.watch_applied_entry_count();
    let state = loop {
        catalog_changes.mark_unchanged();
        let state = catalog.state();
        if state.is_node_removed(local_identity.node) {
            return Err(BootstrapError::NodeRemoved(local_identity.node));
        }
        // Wait until the catalog lists this node, because a new node replays the catalog from the start and briefly
        // knows the cluster but not itself.
        if state.node(local_identity.node).is_some() {
            break state;
        }
        // Check `wait_before_founding` before contacting the other founders, so that a decision to bootstrap uses only
        // responses that were sent after the delay had elapsed.
        let founding_delay_elapsed = started_at.elapsed() >= plan.wait_before_founding;
        let greeting_outcome = handshake_with_founders(plan, local_identity, peers).await?;
        let may_bootstrap = is_founder && state.cluster().is_none();
        if matches!(greeting_outcome, FounderHandshakeOutcome::AllConnected(_))
            && state.cluster().is_none()
            && !std::mem::replace(&mut has_checked_round_trips, true)
        {
            check_founder_round_trips(plan, local_identity, peers).await?;
        }
        veto_reason = veto_reason
            .or_else(|| reason_not_to_bootstrap(local_identity.cluster, plan.allow_founding, catalog));
        // Check the placement Raft group too. Nodes of release 0.2.0 do not announce an existing cluster, and their
        // placement group elects a leader much sooner than their catalog group.
        veto_reason = veto_reason
            .or_else(|| reason_not_to_bootstrap(local_identity.cluster, plan.allow_founding, placement));
        let unlisted_disk_message = (plan.check_founding_disk)().err();
        report_status(match (&greeting_outcome, &veto_reason) {
            (FounderHandshakeOutcome::NodeNotAdmitted, _) => "waiting to be admitted with `meridian node add`".to_owned(),
            _ if !may_bootstrap => "waiting to be admitted and to receive the catalog".to_owned(),
            (_, Some(_)) => {
                "this node has no catalog and must not bootstrap a cluster; see this node's log for the reason".to_owned()
            }
            _ if unlisted_disk_message.is_some() => {
                "waiting for cluster.founding_disks to list this node's disk; see this node's log".to_owned()
            }
            (FounderHandshakeOutcome::FoundersUnreachable(missing_founders), None) => {
                let nodes: Vec<String> = missing_founders.keys().map(|node| format!("node {node}")).collect();
                format!(
                    "bootstrapping needs all founders: waiting for {}; see this node's log",
                    nodes.join(", ")
                )
            }
            (FounderHandshakeOutcome::AllConnected(_), None) => {
                format!(
                    "all founders are connected: waiting for node {lowest_founder} to bootstrap the cluster"
                )
            }
        });
        let wait_message = match (greeting_outcome, &veto_reason) {
            (FounderHandshakeOutcome::NodeNotAdmitted, _) => Some(format!(
                "node {} is not a member of the cluster yet and is waiting to be admitted: {}",
                local_identity.node, plan.admit_node_command_line
            )),
            (FounderHandshakeOutcome::FoundersUnreachable(missing_founders), _) if !may_bootstrap => {
                Some(format!(
                    "node {} is waiting to be admitted and to receive the catalog; no response from {}",
                    local_identity.node,
                    missing_founders.into_values().collect::<Vec<_>>().join("; ")
                ))
            }
            _ if !may_bootstrap => Some(format!(
                "node {} is waiting to be admitted and to receive the catalog",
                local_identity.node
            )),
            (_, Some(veto_reason)) => {
                let message = format!(
                    "node {} has no catalog and will not bootstrap a cluster: {veto_reason}. This node serves \
                     no requests. A node that lost its disk must rejoin as a new node: give it a new id, \
                     and admit it with `meridian node add --replaces {}`",
                    local_identity.node, local_identity.node
                );
                if should_log(&message) {
                    tracing::warn!("{message}");
                }
                None
            }
            _ if unlisted_disk_message.is_some() => unlisted_disk_message,
            (FounderHandshakeOutcome::FoundersUnreachable(missing_founders), None) => Some(format!(
                "the cluster is not bootstrapped yet, and this node serves no requests until all \
                 founders are connected: waiting for {}",
                missing_founders.into_values().collect::<Vec<_>>().join("; ")
            )),
            (FounderHandshakeOutcome::AllConnected(_), None) if local_identity.node != lowest_founder => {
                Some(format!(
                    "all founders are connected: waiting for node {lowest_founder} to bootstrap the cluster"
                ))
            }
            (FounderHandshakeOutcome::AllConnected(_), None) if !founding_delay_elapsed => Some(
                "checking for an existing cluster before bootstrapping a new one (cluster.founding_delay)"
                    .to_owned(),
            ),
            (FounderHandshakeOutcome::AllConnected(disks), None) => {
                bootstrap_cluster(plan, local_identity, catalog, &disks, clock).await;
                None
            }
        };
        if let Some(message) = wait_message.filter(|message| should_log(message)) {
            tracing::info!("{message}");
        }
        // Wake up early if the catalog arrives.
        let _ = tokio::time::timeout(BOOTSTRAP_RETRY_INTERVAL, catalog_changes.changed()).await;
    };
    check_regions_match_catalog(plan, &state)?;
    match state.node(local_identity.node) {
        Some(node) if node.disk != local_identity.disk => Err(BootstrapError::CatalogMismatch(format!(
            "node {} is registered with disk {}, but this data directory has disk {}: a node that lost \
             its disk must rejoin as a new node; give it a new id",
            local_identity.node, node.disk, local_identity.disk
        ))),
        Some(node) => {
            let (peer, client) = &plan.peer_and_client_addresses;
            if (peer, client) != (&node.peer_address, &node.client_address) {
                tracing::warn!(
                    peer,
                    client,
                    known_peer = node.peer_address,
                    known_client = node.client_address,
                    "this node is registered with different addresses; to update them, run: {}",
                    plan.admit_node_command_line
                );
            }
            check_node_not_removed(local_identity, catalog, peers).await
        }
        None => Ok(()),
    }
}

/// Checks, before serving, that this node was not removed while it was down. Otherwise nodes removed together with
/// their region could still form a majority and acknowledge writes that would be lost.
///
/// As in [`wait_until_removed`], the node accepts that it was removed only after two reports from peers. Between the
/// first and second report, the node takes part in the Raft groups but opens no shards.
async fn check_node_not_removed(
    local: &NodeIdentity,
    catalog: &CatalogHandle,
    peers: &Arc<dyn PeerChannels>,
) -> Result<(), BootstrapError> {
    let mut removal_reported = false;
    loop {
        let state = catalog.state();
        let mut greeting_tasks = JoinSet::new();
        for peer in state.nodes().map(|node| node.id).filter(|node| *node != local.node) {
            let (local, peers) = (local.clone(), peers.clone());
            greeting_tasks.spawn(async move { (peer, exchange_hello(&local, &peers, peer).await) });
        }
        let wait_for_rejection = async {
            while let Some(response) = greeting_tasks.join_next().await {
                match response {
                    Ok((peer, Err(HandshakeError::Rejected(error))))
                        if error.reason == Reason::NodeRemoved =>
                    {
                        return Some(BootstrapError::Rejected { peer, error });
                    }
                    _ => {}
                }
            }
            None
        };
        match tokio::time::timeout(NODE_REMOVAL_CHECK_TIMEOUT, wait_for_rejection).await.ok().flatten() {
            None if !removal_reported => return Ok(()),
            // No peer reported this node's removal in this poll, but one did earlier. Removal is permanent, so keep
            // polling until a second report confirms it.
            None => {}
            Some(error) if removal_reported => return Err(error),
            Some(error) => {
                tracing::warn!(%error, "this node is not serving requests");
                removal_reported = true;
            }
        }
        tokio::time::sleep(BACKGROUND_CHECK_INTERVAL).await;
    }
}

/// The result of the `Hello` handshakes with the other founders.
enum FounderHandshakeOutcome {
    /// The cluster exists and does not know this node.
    NodeNotAdmitted,
    /// All founders responded, with these disks.
    AllConnected(BTreeMap<NodeId, DiskUuid>),
    /// These founders did not respond. Each value gives the address and the reason.
    FoundersUnreachable(BTreeMap<NodeId, String>),
}

async fn handshake_with_founders(
    plan: &BootstrapPlan,
    local_identity: &NodeIdentity,
    peers: &Arc<dyn PeerChannels>,
) -> Result<FounderHandshakeOutcome, BootstrapError> {
    let other_founders: Vec<&Founder> =
        plan.founders.iter().filter(|founder| founder.id != local_identity.node).collect();
    let responses =
        join_all(other_founders.iter().map(|founder| exchange_hello(local_identity, peers, founder.id)))
            .await;
    let mut founder_disks = BTreeMap::from([(local_identity.node, local_identity.disk)]);
    let (mut is_unknown, mut missing_founders) = (false, BTreeMap::new());
    for (founder, response) in other_founders.into_iter().zip(responses) {
        let peer = founder.id;
        match response {
            Ok(disk) => drop(founder_disks.insert(peer, disk)),
            Err(HandshakeError::Rejected(error)) if error.reason == Reason::NodeUnknown => is_unknown = true,
            Err(HandshakeError::Rejected(error)) => return Err(BootstrapError::Rejected { peer, error }),
            Err(HandshakeError::NoResponse(reason)) => {
                missing_founders.insert(peer, format!("node {peer} at {} ({reason})", founder.peer_address));
            }
        }
    }
    Ok(match (is_unknown, missing_founders.is_empty()) {
        (true, _) => FounderHandshakeOutcome::NodeNotAdmitted,
        (false, true) => FounderHandshakeOutcome::AllConnected(founder_disks),
        (false, false) => FounderHandshakeOutcome::FoundersUnreachable(missing_founders),
    })
}

/// Checks that the round-trip time to each other founder is short enough for leader election.
///
/// Uses the fastest of several samples, because the first sample includes the time to connect, and a busy machine may
/// respond late.
async fn check_founder_round_trips(
    plan: &BootstrapPlan,
    local: &NodeIdentity,
    peers: &Arc<dyn PeerChannels>,
) -> Result<(), BootstrapError> {
    for peer in plan.other_founders(local.node) {
        let mut min_round_trip = Duration::MAX;
        for _ in 0..MAX_ROUND_TRIP_SAMPLES {
            let sent_at = Instant::now();
            // A failed request does not measure the round-trip time, so use zero, which passes the check.
            if exchange_hello(local, peers, peer).await.is_err() {
                min_round_trip = Duration::ZERO;
            }
            min_round_trip = min_round_trip.min(sent_at.elapsed());
            if (plan.check_round_trip)(min_round_trip).is_ok() {
                break;
            }
        }
        (plan.check_round_trip)(min_round_trip)
            .map_err(|reason| BootstrapError::RoundTripTooLong { peer, reason })?;
    }
    Ok(())
}

/// Waits until this node must stop permanently, because the node was removed or its cluster is superseded by an earlier
/// one. Returns the reason.
pub async fn wait_until_removed_or_superseded(
    local_identity: &NodeIdentity,
    catalog: &CatalogHandle,
    peers: &Arc<dyn PeerChannels>,
) -> BootstrapError {
    tokio::select! {
        error = wait_until_removed(local_identity, catalog, peers) => error,
        member = wait_until_cluster_superseded(local_identity, catalog) => BootstrapError::ClusterSuperseded(member),
    }
}

/// Polls peers until two responses say that this node was removed from the cluster, possibly while it was down. Waiting
/// for the second response keeps this node running while Raft may still need its vote to commit the removal.
async fn wait_until_removed(
    local_identity: &NodeIdentity,
    catalog: &CatalogHandle,
    peers: &Arc<dyn PeerChannels>,
) -> BootstrapError {
    let (mut last_peer, mut removal_reported) = (NodeId(0), false);
    loop {
        tokio::time::sleep(BACKGROUND_CHECK_INTERVAL).await;
        let state = catalog.state();
        let iter_other_nodes =
            || state.nodes().map(|node| node.id).filter(|node| *node != local_identity.node);
        let Some(peer) =
            iter_other_nodes().find(|node| *node > last_peer).or_else(|| iter_other_nodes().next())
        else {
            continue;
        };
        last_peer = peer;
        removal_reported = match exchange_hello(local_identity, peers, peer).await {
            Err(HandshakeError::Rejected(error)) if error.reason == Reason::NodeRemoved => {
                if removal_reported {
                    return BootstrapError::Rejected { peer, error };
                }
                true
            }
            // Keep any earlier report that this node was removed. Removal is permanent, and a peer that has itself
            // been removed would not repeat the report.
            _ => removal_reported,
        };
    }
}

/// Records this build's maximum feature level in this node's catalog row, if the row has another level. The levels
/// differ after an upgrade, or if the node's level was unknown when the node was admitted.
pub async fn report_feature_level(local: NodeId, catalog: CatalogHandle, clock: Arc<dyn Clock>) {
    let mut state_changes = catalog.watch_applied_entry_count();
    loop {
        let Some(registered_node) = catalog.state().node(local).cloned() else { return };
        if registered_node.max_feature_level == MAX_FEATURE_LEVEL {
            // The local catalog may still lack a report that this node made while it ran another release.
            if state_changes.changed().await.is_err() {
                return;
            }
            continue;
        }
        let row = NodeRow { max_feature_level: MAX_FEATURE_LEVEL, ..NodeRow::clone(&registered_node) };
        let command = Command::new(clock.now(), CatalogChange::RegisterNode(row));
        match catalog.propose(command, Duration::from_secs(10)).await {
            Ok(Ok(_)) => return,
            Ok(Err(error)) => {
                tracing::warn!(%error, "failed to record this node's supported feature level in the catalog");
                return;
            }
            Err(_) => tokio::time::sleep(BACKGROUND_CHECK_INTERVAL).await,
        }
    }
}

/// Waits until this region's placement is bootstrapped. This node does the bootstrap if it has the lowest ID of the
/// region's reachable founders. It is safe for two founders to bootstrap concurrently, because both propose the same
/// voters.
///
/// # Errors
/// [`BootstrapError`] if this node can never join with its current configuration and state.
pub async fn join_region(
    plan: &BootstrapPlan,
    local_identity: &NodeIdentity,
    catalog: &CatalogHandle,
    placement: &PlacementHandle,
) -> Result<(), BootstrapError> {
    let mut state_changes = placement.watch_applied_entry_count();
    let started_at = Instant::now();
    while placement.state().region_info().is_none() {
        let state = catalog.state();
        let Some(region) = state.region_by_name(&local_identity.region) else {
            return Err(BootstrapError::CatalogMismatch(format!(
                "region {} does not exist in the catalog",
                local_identity.region
            )));
        };
        let nodes = region_founders(&state, region);
        let is_founder = nodes.iter().any(|node| node.node == local_identity.node);
        let is_lowest_founder = is_founder && nodes.iter().all(|node| node.node >= local_identity.node);
        // The founder with the lowest id bootstraps the placement, and the other founders may do so only after a grace
        // period. If the lowest founder starts late, it may therefore find the placement already bootstrapped.
        let mut is_bootstrapper = is_lowest_founder;
        if is_founder && !is_lowest_founder && started_at.elapsed() >= WAIT_FOR_FIRST_FOUNDER_TIMEOUT {
            let region_peers =
                || state.nodes().filter(|node| node.region == region.id && node.id != local_identity.node);
            let queries =
                region_peers().map(|node| placement.quorum_status_of(node.id, QUORUM_STATUS_TIMEOUT));
            let statuses = region_peers().map(|node| node.id).zip(join_all(queries).await).collect();
            is_bootstrapper = should_bootstrap_placement(local_identity.node, &nodes, &statuses);
        }
        if is_bootstrapper {
            let command = BootstrapPlacement {
                cluster: local_identity.cluster,
                region: region.id,
                replication_factor: plan.replication_factor,
                nodes,
            };
            if let Err(error) = placement.bootstrap(command, Duration::from_secs(10)).await {
                tracing::warn!(%error, "the region's placement group is not bootstrapped yet; retrying");
            }
        }
        let _ = tokio::time::timeout(BOOTSTRAP_RETRY_INTERVAL, state_changes.changed()).await;
    }
    Ok(())
}

/// Returns the founders of a region's placement group. Returns an empty list if a founder has since been removed,
/// because a removal shows that the group was already bootstrapped.
fn region_founders(state: &Catalog, region: &RegionRow) -> Vec<JoinRequest> {
    let nodes: Vec<JoinRequest> = state
        .nodes()
        // Exclude nodes that were added later, because those nodes join a region that is already bootstrapped.
        .filter(|node| match &region.founders[..] {
            [] => node.region == region.id && !node.added_after_bootstrap,
            founders => founders.contains(&node.id),
        })
        .map(|node| JoinRequest {
            node: node.id,
            disk: node.disk,
            peer_address: node.peer_address.clone(),
            client_address: node.client_address.clone(),
        })
        .collect();
    if region.founders.len() > nodes.len() { Vec::new() } else { nodes }
}

/// Whether a founder that does not have the lowest id should bootstrap the placement: no founder with a lower id
/// responds, and no responding node knows of an existing placement group.
fn should_bootstrap_placement(
    local_node_id: NodeId,
    founders: &[JoinRequest],
    statuses: &BTreeMap<NodeId, Option<QuorumStatus>>,
) -> bool {
    let has_responded = |node: &NodeId| statuses.get(node).is_some_and(Option::is_some);
    let founders_with_lower_id =
        founders.iter().map(|founder| founder.node).filter(|node| *node < local_node_id);
    let is_bootstrapped = statuses.values().flatten().any(|status| !status.voter_sets.is_empty());
    !is_bootstrapped && !founders_with_lower_id.into_iter().any(|node| has_responded(&node))
}

/// Checks that the configured regions match the regions that the catalog recorded at bootstrap. A difference would
/// otherwise be silently ignored. Regions that were added later appear in no configuration file.
fn check_regions_match_catalog(plan: &BootstrapPlan, state: &Catalog) -> Result<(), BootstrapError> {
    let genesis_regions = state.regions_and_witnesses().filter(|region| region.added_at.is_none());
    let registered_regions: BTreeMap<_, _> =
        genesis_regions.map(|region| (region.id, (region.name.clone(), region.shard_count))).collect();
    let configured_regions: BTreeMap<_, _> =
        plan.regions.iter().map(|region| (region.id, (region.name.clone(), region.shard_count))).collect();
    if registered_regions == configured_regions {
        return Ok(());
    }
    let format_regions = |regions: &BTreeMap<RegionId, (RegionName, u16)>| {
        let region_descriptions =
            regions.iter().map(|(id, (name, shards))| format!("{id} = {name} with {shards} shards"));
        region_descriptions.collect::<Vec<_>>().join(", ")
    };
    Err(BootstrapError::CatalogMismatch(format!(
        "cluster.regions differs from the cluster's regions: the cluster was bootstrapped with {}, but \
         this file has {}; change the file to match. Do not list regions that were added later, or their nodes, in \
         [cluster]",
        format_regions(&registered_regions),
        format_regions(&configured_regions)
    )))
}

async fn bootstrap_cluster(
    plan: &BootstrapPlan,
    local_identity: &NodeIdentity,
    catalog: &CatalogHandle,
    disks: &BTreeMap<NodeId, DiskUuid>,
    clock: &dyn Clock,
) {
    let founders = plan
        .founders
        .iter()
        .filter_map(|node| {
            Some(NodeRow {
                id: node.id,
                region: node.region,
                disk: *disks.get(&node.id)?,
                peer_address: node.peer_address.clone(),
                client_address: node.client_address.clone(),
                max_feature_level: MAX_FEATURE_LEVEL,
                added_after_bootstrap: false,
                replaced_node: None,
            })
        })
        .collect();
    let (cluster, regions) = (local_identity.cluster, plan.regions.clone());
    let genesis = BootstrapCluster { cluster, feature_level: plan.feature_level, regions, founders };
    tracing::info!(%cluster, "all founders are connected: bootstrapping the cluster");
    let command = Command::new(clock.now(), CatalogChange::BootstrapCluster(genesis));
    if let Err(error) = catalog.bootstrap(command, Duration::from_secs(20)).await {
        tracing::warn!(%error, "the bootstrap has not completed yet; retrying");
    }
}

/// Whether a rejection is permanent, so that retrying is pointless. [`Reason::NodeUnknown`] counts as permanent,
/// because only an operator can fix it.
fn is_permanent_rejection(reason: Reason) -> bool {
    use Reason::{NodeRemoved, NodeUnknown, PeerRefused, VersionUnsupported};
    matches!(reason, PeerRefused | NodeUnknown | NodeRemoved | VersionUnsupported)
}

enum HandshakeError {
    Rejected(ApiError),
    NoResponse(String),
}

/// The innermost cause of a failed call, such as "Connection refused".
fn root_cause(status: &tonic::Status) -> String {
    let causes = std::iter::successors(std::error::Error::source(status), |&error| error.source());
    causes.last().map_or_else(|| status.message().to_owned(), ToString::to_string)
}

async fn exchange_hello(
    local_identity: &NodeIdentity,
    peers: &Arc<dyn PeerChannels>,
    node: NodeId,
) -> Result<DiskUuid, HandshakeError> {
    let channel = peers.channel(node).map_err(|error| HandshakeError::NoResponse(error.to_string()))?;
    let mut client = PeerServiceClient::new(channel);
    let response = tokio::time::timeout(PEER_HELLO_TIMEOUT, client.greet(local_identity.to_hello())).await;
    let hello = match response {
        Ok(Ok(hello)) => hello.into_inner(),
        Ok(Err(status)) => {
            return Err(match ApiError::from_status(&status) {
                Some(error) if is_permanent_rejection(error.reason) => HandshakeError::Rejected(error),
                Some(error) => HandshakeError::NoResponse(error.message),
                None => HandshakeError::NoResponse(root_cause(&status)),
            });
        }
        Err(_) => return Err(HandshakeError::NoResponse("timed out".to_owned())),
    };
    let peer = PeerHello::parse(&hello).and_then(|peer| peer.check_compatible(local_identity).map(|()| peer));
    match peer {
        Ok(peer) if peer.identity.node == node => Ok(peer.identity.disk),
        Ok(peer) => {
            Err(HandshakeError::NoResponse(format!("its address leads to node {}", peer.identity.node)))
        }
        Err(error) => Err(HandshakeError::Rejected(error)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lowest_reachable_founder_bootstraps_unless_group_exists() {
        let founder_join_request = |id: u32| JoinRequest {
            node: NodeId(id),
            disk: DiskUuid::default(),
            peer_address: String::new(),
            client_address: String::new(),
        };
        let founders: Vec<JoinRequest> = [3, 4, 5].map(founder_join_request).into();
        let would_bootstrap = |local: u32, responses: &[(u32, Option<&[u32]>)]| {
            let status = |voters: &[u32]| QuorumStatus {
                voter_sets: if voters.is_empty() {
                    vec![]
                } else {
                    vec![voters.iter().map(|id| NodeId(*id)).collect()]
                },
                leader: None,
            };
            let responses = responses.iter().map(|(node, voters)| (NodeId(*node), voters.map(status)));
            should_bootstrap_placement(NodeId(local), &founders, &responses.collect())
        };
        assert!(would_bootstrap(4, &[(3, None), (5, Some(&[]))]));
        assert!(would_bootstrap(4, &[(3, None), (5, None)]));
        assert!(would_bootstrap(5, &[(3, None), (4, None)]));
        assert!(!would_bootstrap(4, &[(3, Some(&[])), (5, Some(&[]))]), "the lowest lives");
        assert!(!would_bootstrap(5, &[(3, None), (4, Some(&[]))]));
        assert!(
            !would_bootstrap(4, &[(3, None), (5, Some(&[3, 4, 5]))]),
            "it was founded before the lowest died"
        );
        assert!(
            !would_bootstrap(4, &[(3, None), (5, None), (9, Some(&[5, 8, 9]))]),
            "and others have come since"
        );
    }
}
