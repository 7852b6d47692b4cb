//! Bootstraps a cluster and joins nodes to it.
//!
//! The very first start writes the genesis, once. Later starts need only the local disk, plus a brief check that no
//! peer reports the node as removed. A node added later waits until an operator admits it, and the Raft leaders then
//! send it the state.
//!
//! A formatted node without a catalog greets the others, and exits if they know its ID with another disk. The lowest
//! founder proposes the genesis only after all founders have exchanged their disk IDs. One surviving founder therefore
//! prevents a second bootstrap, even while unreachable. [`crate::split_brain`] covers the case that all founders have
//! lost their disks.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::future::join_all;
use meridian_metadata::catalog::{Catalog, Change, Command, Genesis, MAX_FEATURE_LEVEL, NodeRow, RegionRow};
use meridian_metadata::placement::{Found, Join};
use meridian_metadata::{CatalogHandle, GroupHandle, Machine, PeerChannels, PlacementHandle, Standing};
use meridian_mirror::{NodeIdentity, PeerHello, Vetting};
use meridian_types::{Clock, ClusterUuid, DiskUuid, NodeId, RegionId, RegionName};
use meridian_wire::v1::peer_service_client::PeerServiceClient;
use meridian_wire::{ApiError, Reason};
use tokio::task::JoinSet;

use crate::split_brain::{existing_member, until_superseded};

const AGAIN_AFTER: Duration = Duration::from_millis(300);
/// Interval between non-urgent checks and retries.
const ASK_EVERY: Duration = Duration::from_secs(5);
const ANSWER_WITHIN: Duration = Duration::from_secs(5);
/// How long the other founders of a region wait for the lowest one to bootstrap it.
const LOWEST_WITHIN: Duration = Duration::from_secs(5);
const STANDING_WITHIN: Duration = Duration::from_secs(2);
/// Maximum number of greetings used to measure the round trip to a node.
const GREETINGS: usize = 5;
/// How often a node that cannot join yet logs the reason again.
const REMINDER_INTERVAL: Duration = Duration::from_secs(30);
/// How long a starting node waits for peers to report that it was removed.
const WANTED_WITHIN: Duration = Duration::from_secs(2);

/// The configured description of the cluster, used to bootstrap it and to find the nodes to greet.
pub struct ClusterPlan {
    /// The regions of the genesis.
    pub regions: Vec<RegionRow>,
    /// The nodes that bootstrap the cluster.
    pub founders: Vec<Founder>,
    /// Whether this node may take part in bootstrapping a cluster.
    pub allow_founding: bool,
    /// How long the lowest founder listens for an existing cluster before it bootstraps one.
    pub founding_delay: Duration,
    /// Replicas per shard, used if this node bootstraps its region's placement.
    pub replication: u8,
    /// This node's peer address and client address.
    pub own_addresses: (String, String),
    /// The command with which an operator admits this node or updates its addresses.
    pub admission: String,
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

impl ClusterPlan {
    fn others(&self, me: NodeId) -> impl Iterator<Item = NodeId> {
        self.founders.iter().map(|founder| founder.id).filter(move |node| *node != me)
    }
}

/// The reason why a node cannot join or stay in its cluster.
#[derive(Debug, thiserror::Error)]
pub enum FoundingError {
    /// A peer rejected this node.
    #[error("node {peer} rejected this node: {error}")]
    Refused {
        peer: NodeId,
        error: ApiError,
    },
    /// The catalog disagrees with this node's disk or configured regions.
    #[error("{0}")]
    NotThisNode(String),
    /// This node was removed.
    #[error(
        "node {0} was permanently removed; choose a new node id, and format an empty directory with `meridian format`"
    )]
    Removed(NodeId),
    /// This node's cluster was bootstrapped while an earlier one with the same UUID still existed.
    #[error(
        "split brain: node {0} belongs to an earlier cluster with the same UUID, so this node stops \
         serving. Events that this node acknowledged are not in the earlier cluster; see \"A founder \
         lost its disk\" in docs/operate/nodes.md"
    )]
    Superseded(NodeId),
    /// The round trip to a peer is too long for leader election.
    #[error("node {peer} is {why}")]
    TooFar {
        peer: NodeId,
        /// The measured delay and the remedy.
        why: String,
    },
}

impl FoundingError {
    /// Whether the cluster has permanently removed this node.
    pub fn is_removal(&self) -> bool {
        match self {
            Self::Removed(_) => true,
            Self::Refused { error, .. } => error.reason == Reason::NodeRemoved,
            Self::NotThisNode(_) | Self::Superseded(_) | Self::TooFar { .. } => false,
        }
    }
}

/// Returns the reason, if any, why a node without a catalog must not help to bootstrap a cluster.
fn founding_veto(
    cluster: ClusterUuid,
    allow_founding: bool,
    group: &GroupHandle<impl Machine>,
) -> Option<String> {
    match existing_member(cluster, group) {
        Some(member) => {
            Some(format!("cluster {cluster} already exists (its node {member} contacted this node)"))
        }
        None => (!allow_founding).then(|| "cluster.allow_founding is false".to_owned()),
    }
}

/// Builds the check that validates a peer against the catalog.
pub fn vetting(catalog: CatalogHandle, allow_founding: bool) -> Vetting {
    Arc::new(move |peer: &PeerHello| {
        let state = catalog.state();
        if state.cluster().is_none() {
            // Before the bootstrap, founders accept each other. The genesis then records their disks.
            return founding_veto(peer.identity.cluster, allow_founding, &catalog).map_or(Ok(()), |veto| {
                Err(ApiError::new(
                    Reason::NotReady,
                    format!("the remote node has no catalog and will not bootstrap a cluster: {veto}"),
                ))
            });
        }
        let id = &peer.identity;
        if state.is_removed(id.node) || state.is_removed_disk(id.disk) {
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
        let refuse = |message: String| Err(ApiError::new(Reason::PeerRefused, message));
        if node.disk != id.disk {
            return refuse(format!(
                "node {} is registered with disk {}, but has disk {}: a node that lost its disk must \
                 rejoin as a new node; give it a new id",
                id.node, node.disk, id.disk
            ));
        }
        match state.region(node.region) {
            Some(region) if region.name == id.region => Ok(()),
            _ => refuse(format!("node {} is not in region {}", id.node, id.region)),
        }
    })
}

/// Waits until this node belongs to a bootstrapped cluster, and bootstraps it if this node is the lowest founder.
/// `report` receives what the node is waiting for. Unauthenticated callers see that text, so addresses and paths go
/// only to the log.
///
/// # Errors
/// [`BootstrapError`] if this node can never join as it is.
pub async fn join_cluster(
    plan: &ClusterPlan,
    me: &NodeIdentity,
    catalog: &CatalogHandle,
    placement: &PlacementHandle,
    peers: &Arc<dyn PeerChannels>,
    clock: &dyn Clock,
    report: impl Fn(String),
) -> Result<(), FoundingError> {
    let mut logged: BTreeMap<String, Instant> = BTreeMap::new();
    let mut is_due = |message: &str| {
        logged.retain(|_, at| at.elapsed() < REMINDER_INTERVAL);
        !logged.contains_key(message) && logged.insert(message.to_owned(), Instant::now()).is_none()
    };
    let is_founder = plan.founders.iter().any(|founder| founder.id == me.node);
    let lowest = plan.founders.iter().map(|founder| founder.id).min().unwrap_or(me.node);
    let began = Instant::now();
    let mut veto = None;
    let mut measured = false;
    let mut changed = catalog.changed();
    let state = loop {
        changed.mark_unchanged();
        let state = catalog.state();
        if state.is_removed(me.node) {
            return Err(FoundingError::Removed(me.node));
        }
        // A new node replays the catalog from the start, so it briefly knows the cluster but not itself.
        if state.node(me.node).is_some() {
            break state;
        }
        // Read before the greetings, so that the other founders respond after the whole delay.
        let has_listened = began.elapsed() >= plan.founding_delay;
        let met = meet(plan, me, peers).await?;
        let may_found = is_founder && state.cluster().is_none();
        if matches!(met, Met::All(_)) && state.cluster().is_none() && !std::mem::replace(&mut measured, true)
        {
            check_distances(plan, me, peers).await?;
        }
        veto = veto.or_else(|| founding_veto(me.cluster, plan.allow_founding, catalog));
        // Nodes of release 0.2.0 do not announce themselves, and their placement elects a leader much sooner than their catalog.
        veto = veto.or_else(|| founding_veto(me.cluster, plan.allow_founding, placement));
        report(match (&met, &veto) {
            (Met::Unknown, _) => "waiting to be admitted with `meridian node add`".to_owned(),
            _ if !may_found => "waiting to be admitted and to receive the catalog".to_owned(),
            (_, Some(_)) => {
                "this node has no catalog and must not bootstrap a cluster; see its log".to_owned()
            }
            (Met::Missing(missing), None) => {
                let nodes: Vec<String> = missing.keys().map(|node| format!("node {node}")).collect();
                format!(
                    "bootstrapping needs all founders: waiting for {}; see this node's log",
                    nodes.join(", ")
                )
            }
            (Met::All(_), None) => {
                format!("all founders are connected: waiting for node {lowest} to bootstrap the cluster")
            }
        });
        let waiting = match (met, &veto) {
            (Met::Unknown, _) => Some(format!(
                "node {} is not a member of the cluster yet and is waiting to be admitted: {}",
                me.node, plan.admission
            )),
            _ if !may_found => {
                Some(format!("node {} is waiting to be admitted and to receive the catalog", me.node))
            }
            (_, Some(veto)) => {
                let message = format!(
                    "node {} has no catalog and will not bootstrap a cluster: {veto}. This node serves \
                     no requests. A node that lost its disk must rejoin as a new node: give it a new id, \
                     and admit it with `meridian node add --replaces {}`",
                    me.node, me.node
                );
                if is_due(&message) {
                    tracing::warn!("{message}");
                }
                None
            }
            (Met::Missing(missing), None) => Some(format!(
                "the cluster is not bootstrapped yet, and this node serves no requests until all \
                 founders are connected: waiting for {}",
                missing.into_values().collect::<Vec<_>>().join("; ")
            )),
            (Met::All(_), None) if me.node != lowest => Some(format!(
                "all founders are connected: waiting for node {lowest} to bootstrap the cluster"
            )),
            (Met::All(_), None) if !has_listened => Some(
                "checking for an existing cluster before bootstrapping a new one (cluster.founding_delay)"
                    .to_owned(),
            ),
            (Met::All(disks), None) => {
                found(plan, me, catalog, &disks, clock).await;
                None
            }
        };
        if let Some(message) = waiting.filter(|message| is_due(message)) {
            tracing::info!("{message}");
        }
        // Wake up early if the catalog arrives.
        let _ = tokio::time::timeout(AGAIN_AFTER, changed.changed()).await;
    };
    check_regions(plan, &state)?;
    match state.node(me.node) {
        Some(node) if node.disk != me.disk => Err(FoundingError::NotThisNode(format!(
            "node {} is registered with disk {}, but this data directory has disk {}: a node that lost \
             its disk must rejoin as a new node; give it a new id",
            me.node, node.disk, me.disk
        ))),
        Some(node) => {
            let (peer, client) = &plan.own_addresses;
            if (peer, client) != (&node.peer_address, &node.client_address) {
                tracing::warn!(
                    peer,
                    client,
                    known_peer = node.peer_address,
                    known_client = node.client_address,
                    "this node is registered with different addresses; to update them, run: {}",
                    plan.admission
                );
            }
            still_wanted(me, catalog, peers).await
        }
        None => Ok(()),
    }
}

/// Checks before serving that no peer reports this node as removed while it was down. Nodes removed together with their
/// region still form a majority, and writes they acknowledged would be lost. As in [`until_removed`], two reports are
/// needed; until then the node takes part in the Raft groups but has no shards.
async fn still_wanted(
    me: &NodeIdentity,
    catalog: &CatalogHandle,
    peers: &Arc<dyn PeerChannels>,
) -> Result<(), FoundingError> {
    let mut told = false;
    loop {
        let state = catalog.state();
        let mut asked = JoinSet::new();
        for peer in state.nodes().map(|node| node.id).filter(|node| *node != me.node) {
            let (me, peers) = (me.clone(), peers.clone());
            asked.spawn(async move { (peer, greet(&me, &peers, peer).await) });
        }
        let refused = async {
            while let Some(answer) = asked.join_next().await {
                match answer {
                    Ok((peer, Err(Greeting::Refused(error)))) if error.reason == Reason::NodeRemoved => {
                        return Some(FoundingError::Refused { peer, error });
                    }
                    _ => {}
                }
            }
            None
        };
        match tokio::time::timeout(WANTED_WITHIN, refused).await.ok().flatten() {
            None if !told => return Ok(()),
            // Removal is permanent, so keep waiting for a peer to confirm it.
            None => {}
            Some(error) if told => return Err(error),
            Some(error) => {
                tracing::warn!(%error, "this node is not serving requests");
                told = true;
            }
        }
        tokio::time::sleep(ASK_EVERY).await;
    }
}

/// The result of greeting the other founders.
enum Met {
    /// The cluster exists and does not know this node.
    Unknown,
    /// All founders responded, with these disks.
    All(BTreeMap<NodeId, DiskUuid>),
    /// These founders did not respond. Each value gives the address and the reason.
    Missing(BTreeMap<NodeId, String>),
}

async fn meet(
    plan: &ClusterPlan,
    me: &NodeIdentity,
    peers: &Arc<dyn PeerChannels>,
) -> Result<Met, FoundingError> {
    let others: Vec<&Founder> = plan.founders.iter().filter(|founder| founder.id != me.node).collect();
    let answers = join_all(others.iter().map(|founder| greet(me, peers, founder.id))).await;
    let mut disks = BTreeMap::from([(me.node, me.disk)]);
    let (mut unknown, mut missing) = (false, BTreeMap::new());
    for (founder, answer) in others.into_iter().zip(answers) {
        let peer = founder.id;
        match answer {
            Ok(disk) => drop(disks.insert(peer, disk)),
            Err(Greeting::Refused(error)) if error.reason == Reason::NodeUnknown => unknown = true,
            Err(Greeting::Refused(error)) => return Err(FoundingError::Refused { peer, error }),
            Err(Greeting::NoAnswer(why)) => {
                missing.insert(peer, format!("node {peer} at {} ({why})", founder.peer_address));
            }
        }
    }
    Ok(match (unknown, missing.is_empty()) {
        (true, _) => Met::Unknown,
        (false, true) => Met::All(disks),
        (false, false) => Met::Missing(missing),
    })
}

/// Checks that the round trip to each other founder allows leader election. Uses the fastest sample, because the first
/// includes connecting and a busy machine responds late.
async fn check_distances(
    plan: &ClusterPlan,
    me: &NodeIdentity,
    peers: &Arc<dyn PeerChannels>,
) -> Result<(), FoundingError> {
    for peer in plan.others(me.node) {
        let mut apart = Duration::MAX;
        for _ in 0..GREETINGS {
            let asked = Instant::now();
            // A failed greeting says nothing about the round trip, so let the check pass.
            if greet(me, peers, peer).await.is_err() {
                apart = Duration::ZERO;
            }
            apart = apart.min(asked.elapsed());
            if (plan.check_round_trip)(apart).is_ok() {
                break;
            }
        }
        (plan.check_round_trip)(apart).map_err(|why| FoundingError::TooFar { peer, why })?;
    }
    Ok(())
}

/// Waits until this node must stop permanently, because it was removed or its cluster duplicates an earlier one.
pub async fn until_excluded(
    me: &NodeIdentity,
    catalog: &CatalogHandle,
    peers: &Arc<dyn PeerChannels>,
) -> FoundingError {
    tokio::select! {
        error = until_removed(me, catalog, peers) => error,
        member = until_superseded(me, catalog) => FoundingError::Superseded(member),
    }
}

/// Polls peers until two responses say that this node was removed, which may have happened while it was down. Waiting
/// for the second keeps the node up while Raft may still need its vote for the removal.
async fn until_removed(
    me: &NodeIdentity,
    catalog: &CatalogHandle,
    peers: &Arc<dyn PeerChannels>,
) -> FoundingError {
    let (mut asked, mut told) = (NodeId(0), false);
    loop {
        tokio::time::sleep(ASK_EVERY).await;
        let state = catalog.state();
        let others = || state.nodes().map(|node| node.id).filter(|node| *node != me.node);
        let Some(peer) = others().find(|node| *node > asked).or_else(|| others().next()) else { continue };
        asked = peer;
        told = match greet(me, peers, peer).await {
            Err(Greeting::Refused(error)) if error.reason == Reason::NodeRemoved => {
                if told {
                    return FoundingError::Refused { peer, error };
                }
                true
            }
            // Removal is permanent, and a peer that was removed too would not report it.
            _ => told,
        };
    }
}

/// Updates this node's feature level in the catalog if it differs from this build's, as after an upgrade or an
/// admission that did not know it.
pub async fn report_feature_level(me: NodeId, catalog: CatalogHandle, clock: Arc<dyn Clock>) {
    loop {
        let Some(known) = catalog.state().node(me).cloned() else { return };
        if known.max_feature_level == MAX_FEATURE_LEVEL {
            return;
        }
        let row = NodeRow { max_feature_level: MAX_FEATURE_LEVEL, ..NodeRow::clone(&known) };
        let command = Command::new(clock.now(), Change::RegisterNode(row));
        match catalog.propose(command, Duration::from_secs(10)).await {
            Ok(Ok(_)) => return,
            Ok(Err(refusal)) => {
                tracing::warn!(%refusal, "the catalog refused to record the feature level that this node supports");
                return;
            }
            Err(_) => tokio::time::sleep(ASK_EVERY).await,
        }
    }
}

/// Waits until this region's placement is bootstrapped, and bootstraps it if this node is the region's lowest reachable
/// founder. Two founders may do so concurrently, because they name the same voters.
///
/// # Errors
/// [`BootstrapError`] if this node can never join as it is.
pub async fn join_region(
    plan: &ClusterPlan,
    me: &NodeIdentity,
    catalog: &CatalogHandle,
    placement: &PlacementHandle,
) -> Result<(), FoundingError> {
    let mut changed = placement.changed();
    let began = Instant::now();
    while placement.state().founded().is_none() {
        let state = catalog.state();
        let Some(region) = state.region_named(&me.region) else {
            return Err(FoundingError::NotThisNode(format!(
                "region {} does not exist in the catalog",
                me.region
            )));
        };
        let nodes = founders(&state, region);
        let is_founder = nodes.iter().any(|node| node.node == me.node);
        let is_lowest = is_founder && nodes.iter().all(|node| node.node >= me.node);
        // The lowest founder gets a head start. One that starts late may find the group bootstrapped.
        let mut founds = is_lowest;
        if is_founder && !is_lowest && began.elapsed() >= LOWEST_WITHIN {
            let of_it = || state.nodes().filter(|node| node.region == region.id && node.id != me.node);
            let asked = of_it().map(|node| placement.standing_of(node.id, STANDING_WITHIN));
            let standings = of_it().map(|node| node.id).zip(join_all(asked).await).collect();
            founds = is_my_turn(me.node, &nodes, &standings);
        }
        if founds {
            let found =
                Found { cluster: me.cluster, region: region.id, replication: plan.replication, nodes };
            if let Err(error) = placement.bootstrap(found, Duration::from_secs(10)).await {
                tracing::warn!(%error, "the region's placement group is not bootstrapped yet; retrying");
            }
        }
        let _ = tokio::time::timeout(AGAIN_AFTER, changed.changed()).await;
    }
    Ok(())
}

/// Returns the founders of a region's placement. Empty if one was removed, which implies that the group was
/// bootstrapped earlier.
fn founders(state: &Catalog, region: &RegionRow) -> Vec<Join> {
    let nodes: Vec<Join> = state
        .nodes()
        // Nodes added later join a region that is already bootstrapped.
        .filter(|node| match &region.founders[..] {
            [] => node.region == region.id && !node.added,
            founders => founders.contains(&node.id),
        })
        .map(|node| Join {
            node: node.id,
            disk: node.disk,
            peer_address: node.peer_address.clone(),
            client_address: node.client_address.clone(),
        })
        .collect();
    if region.founders.len() > nodes.len() { Vec::new() } else { nodes }
}

/// Whether a founder other than the lowest should bootstrap: no lower founder responds, and no responding node knows of
/// a group.
fn is_my_turn(me: NodeId, founders: &[Join], standings: &BTreeMap<NodeId, Option<Standing>>) -> bool {
    let answer = |node: &NodeId| standings.get(node).is_some_and(Option::is_some);
    let lower = founders.iter().map(|founder| founder.node).filter(|node| *node < me);
    let is_founded = standings.values().flatten().any(|standing| !standing.configs.is_empty());
    !is_founded && !lower.into_iter().any(|node| answer(&node))
}

/// Checks that the configured regions match those of the bootstrap. A difference would otherwise be silently ignored.
fn check_regions(plan: &ClusterPlan, state: &Catalog) -> Result<(), FoundingError> {
    let founded: BTreeMap<_, _> =
        state.regions().map(|region| (region.id, (region.name.clone(), region.shards))).collect();
    let configured: BTreeMap<_, _> =
        plan.regions.iter().map(|region| (region.id, (region.name.clone(), region.shards))).collect();
    if founded == configured {
        return Ok(());
    }
    let list = |regions: &BTreeMap<RegionId, (RegionName, u16)>| {
        let all = regions.iter().map(|(id, (name, shards))| format!("{id} = {name} with {shards} shards"));
        all.collect::<Vec<_>>().join(", ")
    };
    Err(FoundingError::NotThisNode(format!(
        "cluster.regions differs from the cluster's regions: the cluster was bootstrapped with {}, but \
         this file has {}; change the file to match",
        list(&founded),
        list(&configured)
    )))
}

async fn found(
    plan: &ClusterPlan,
    me: &NodeIdentity,
    catalog: &CatalogHandle,
    disks: &BTreeMap<NodeId, DiskUuid>,
    clock: &dyn Clock,
) {
    let nodes = plan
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
                added: false,
                replaces: None,
            })
        })
        .collect();
    let (cluster, regions) = (me.cluster, plan.regions.clone());
    let genesis = Genesis { cluster, feature_level: MAX_FEATURE_LEVEL, regions, nodes };
    tracing::info!(%cluster, "all founders are connected: bootstrapping the cluster");
    let command = Command::new(clock.now(), Change::Genesis(genesis));
    if let Err(error) = catalog.bootstrap(command, Duration::from_secs(20)).await {
        tracing::warn!(%error, "the bootstrap has not completed yet; retrying");
    }
}

/// Whether retrying cannot fix a rejection. [`Reason::NodeUnknown`] is included, although an operator can fix it.
fn is_final(reason: Reason) -> bool {
    use Reason::{NodeRemoved, NodeUnknown, PeerRefused, VersionUnsupported};
    matches!(reason, PeerRefused | NodeUnknown | NodeRemoved | VersionUnsupported)
}

enum Greeting {
    Refused(ApiError),
    NoAnswer(String),
}

/// The innermost cause of a failed call, such as "Connection refused".
fn root_cause(status: &tonic::Status) -> String {
    let causes = std::iter::successors(std::error::Error::source(status), |&error| error.source());
    causes.last().map_or_else(|| status.message().to_owned(), ToString::to_string)
}

async fn greet(me: &NodeIdentity, peers: &Arc<dyn PeerChannels>, node: NodeId) -> Result<DiskUuid, Greeting> {
    let channel = peers.channel(node).map_err(|error| Greeting::NoAnswer(error.to_string()))?;
    let mut client = PeerServiceClient::new(channel);
    let answer = tokio::time::timeout(ANSWER_WITHIN, client.greet(me.to_hello())).await;
    let hello = match answer {
        Ok(Ok(hello)) => hello.into_inner(),
        Ok(Err(status)) => {
            return Err(match ApiError::from_status(&status) {
                Some(error) if is_final(error.reason) => Greeting::Refused(error),
                Some(error) => Greeting::NoAnswer(error.message),
                None => Greeting::NoAnswer(root_cause(&status)),
            });
        }
        Err(_) => return Err(Greeting::NoAnswer("timed out".to_owned())),
    };
    let peer = PeerHello::read(&hello).and_then(|peer| peer.check(me).map(|()| peer));
    match peer {
        Ok(peer) if peer.identity.node == node => Ok(peer.identity.disk),
        Ok(peer) => Err(Greeting::NoAnswer(format!("its address leads to node {}", peer.identity.node))),
        Err(error) => Err(Greeting::Refused(error)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_lowest_founder_that_answers_founds_and_nobody_where_a_group_is_known_of() {
        let founder = |id: u32| Join {
            node: NodeId(id),
            disk: DiskUuid::default(),
            peer_address: String::new(),
            client_address: String::new(),
        };
        let founders: Vec<Join> = [3, 4, 5].map(founder).into();
        let turn = |me: u32, answers: &[(u32, Option<&[u32]>)]| {
            let standing = |voters: &[u32]| Standing {
                configs: if voters.is_empty() {
                    vec![]
                } else {
                    vec![voters.iter().map(|id| NodeId(*id)).collect()]
                },
                leader: None,
            };
            let answers = answers.iter().map(|(node, voters)| (NodeId(*node), voters.map(standing)));
            is_my_turn(NodeId(me), &founders, &answers.collect())
        };
        assert!(turn(4, &[(3, None), (5, Some(&[]))]));
        assert!(turn(4, &[(3, None), (5, None)]));
        assert!(turn(5, &[(3, None), (4, None)]));
        assert!(!turn(4, &[(3, Some(&[])), (5, Some(&[]))]), "the lowest lives");
        assert!(!turn(5, &[(3, None), (4, Some(&[]))]));
        assert!(!turn(4, &[(3, None), (5, Some(&[3, 4, 5]))]), "it was founded before the lowest died");
        assert!(!turn(4, &[(3, None), (5, None), (9, Some(&[5, 8, 9]))]), "and others have come since");
    }
}
