//! How a node becomes part of its cluster: the first start of all writes the genesis, once; every later one waits for
//! nothing but its own disk, and a moment for anybody who says that it was removed. A node that is added later waits until an
//! operator has admitted it, and the leaders of the Raft groups bring it the rest.
//!
//! A formatted node that has never heard of its cluster greets the others. One that they know by another disk is told so,
//! and ends. Only when all founders have greeted each other, each saying which disk it has, does the lowest of them
//! propose the genesis. So one surviving founder prevents a second founding, even when it is unreachable. [`crate::split_brain`]
//! covers the case that all founders have lost their disks.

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
/// Between two questions that are in no hurry.
const ASK_EVERY: Duration = Duration::from_secs(5);
const ANSWER_WITHIN: Duration = Duration::from_secs(5);
/// The lowest of a region's founders founds it within this, where it lives.
const LOWEST_WITHIN: Duration = Duration::from_secs(5);
const STANDING_WITHIN: Duration = Duration::from_secs(2);
/// How often a distant node is greeted to learn how far it is.
const GREETINGS: usize = 5;
/// How often a node that cannot join yet repeats why.
const REMINDER_INTERVAL: Duration = Duration::from_secs(30);
/// Who does not answer for so long holds up no start.
const WANTED_WITHIN: Duration = Duration::from_secs(2);

/// What a node is told of its cluster before it starts: what a first start founds, and whom a new node greets.
pub struct ClusterPlan {
    /// The regions of the genesis.
    pub regions: Vec<RegionRow>,
    /// The nodes of the first start.
    pub founders: Vec<Founder>,
    /// Whether this node may take part in founding a cluster.
    pub allow_founding: bool,
    /// How long the lowest founder listens for an existing cluster before it founds one.
    pub founding_delay: Duration,
    /// Replicas of each shard, where this node founds its region's placement.
    pub replication: u8,
    /// What the other nodes and what clients dial to reach this node.
    pub own_addresses: (String, String),
    /// The command by which an operator admits this node, or tells of its addresses.
    pub admission: String,
    /// Whether leaders can be elected over lines of this round trip; if not, how far that is and what to do.
    pub check_round_trip: Box<dyn Fn(Duration) -> Result<(), String> + Send + Sync>,
}

/// A node of the first start.
#[derive(Clone, Debug)]
pub struct Founder {
    /// Its number.
    pub id: NodeId,
    /// Its region.
    pub region: RegionId,
    /// What the other nodes dial, as `http://host:port`.
    pub peer_address: String,
    /// What clients dial.
    pub client_address: String,
}

impl ClusterPlan {
    fn others(&self, me: NodeId) -> impl Iterator<Item = NodeId> {
        self.founders.iter().map(|founder| founder.id).filter(move |node| *node != me)
    }
}

/// Why a node is not let into its cluster.
#[derive(Debug, thiserror::Error)]
pub enum FoundingError {
    /// A peer refuses it.
    #[error("node {peer} rejected this node: {error}")]
    Refused {
        /// Which peer.
        peer: NodeId,
        /// Why.
        error: ApiError,
    },
    /// The catalog knows this node's id by another disk, or not at all.
    #[error("{0}")]
    NotThisNode(String),
    /// This node was removed.
    #[error(
        "node {0} was permanently removed; choose a new node id, and format an empty directory with `meridian format`"
    )]
    Removed(NodeId),
    /// This node's cluster was founded while an earlier one with the same UUID still existed.
    #[error(
        "split brain: node {0} belongs to an earlier cluster with the same UUID, so this node stops \
         serving. Events that this node acknowledged are not in the earlier cluster; see \"A founder \
         lost its disk\" in docs/operate/nodes.md"
    )]
    Superseded(NodeId),
    /// No leader could be elected over such a line.
    #[error("node {peer} is {why}")]
    TooFar {
        /// Which node.
        peer: NodeId,
        /// How far, and what to do.
        why: String,
    },
}

impl FoundingError {
    /// Whether the cluster has removed this node: no later start will change that.
    pub fn is_removal(&self) -> bool {
        match self {
            Self::Removed(_) => true,
            Self::Refused { error, .. } => error.reason == Reason::NodeRemoved,
            Self::NotThisNode(_) | Self::Superseded(_) | Self::TooFar { .. } => false,
        }
    }
}

/// Why a node that has no catalog must not take part in a founding, if there is a reason.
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

/// What the catalog knows against a peer.
pub fn vetting(catalog: CatalogHandle, allow_founding: bool) -> Vetting {
    Arc::new(move |peer: &PeerHello| {
        let state = catalog.state();
        if state.cluster().is_none() {
            // Not founded: founders greet each other, and the genesis says which disks are meant.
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

/// Waits until this node is part of a founded cluster; founds it where that is this node's part. `report` is told what the node waits
/// for. Unauthenticated callers see that text, so it has no addresses or paths; the log has those.
///
/// # Errors
/// [`FoundingError`]: this node will never be let in as it is.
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
        // A new node gets the catalog from its first entry on: for a moment it knows the cluster, and not yet itself.
        if state.node(me.node).is_some() {
            break state;
        }
        // Read before the greetings, so that the other founders answer after the whole delay.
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
        // Told by the catalog as soon as it arrives.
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

/// Before a node that knows its cluster serves: nobody who answers soon says that it was removed while it was down. Nodes that
/// were given up with their region are a majority to each other; what they acknowledged would be nobody's. Twice in a row,
/// as in [`until_removed`]: until then it answers in the Raft groups, and has no shards.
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
            // Who was removed once is for ever; only, nobody was there to say it again.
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

/// How far the greetings are.
enum Met {
    /// A founded cluster does not know this node.
    Unknown,
    /// All founders have greeted back, from these disks.
    All(BTreeMap<NodeId, DiskUuid>),
    /// These have not: each with its address and the reason.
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

/// Whether leaders can be elected over the lines to the others. A line is as long as its quickest answer: the first one also
/// makes the connection, and a busy machine answers late.
async fn check_distances(
    plan: &ClusterPlan,
    me: &NodeIdentity,
    peers: &Arc<dyn PeerChannels>,
) -> Result<(), FoundingError> {
    for peer in plan.others(me.node) {
        let mut apart = Duration::MAX;
        for _ in 0..GREETINGS {
            let asked = Instant::now();
            // One that is gone again says nothing of its distance.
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

/// Waits until this node must stop for good: it was removed, or its cluster turns out to be a second founding.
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

/// Waits until another node says that this one was removed for ever. It may have been while it was down, and then nobody
/// tells it unasked. Twice in a row: who goes is needed a moment longer, where Raft needs its voice to do without it.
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
            // Another that was removed with it says nothing against it; who was removed once is for ever.
            _ => told,
        };
    }
}

/// Tells the catalog which commands this build knows, where it is known by another: after an upgrade, or because whoever
/// admitted it could not say.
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

/// Waits until this region's placement is founded; founds it where that is this node's part: that of the lowest of the region's
/// founders that answers. Founding is the same whoever does it, and may be done by two at once: it names the same voters.
///
/// # Errors
/// [`FoundingError`]: this node will never be let in as it is.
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
        // The lowest has its time; who begins later than the others may find them founded.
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

/// Who founds a region's placement; nobody where one of them is gone, for then others have founded it before.
fn founders(state: &Catalog, region: &RegionRow) -> Vec<Join> {
    let nodes: Vec<Join> = state
        .nodes()
        // Those that were added since join a region that is founded.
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

/// Whether a founder that is not the lowest founds: none below it answers, and nobody who does knows of a group.
fn is_my_turn(me: NodeId, founders: &[Join], standings: &BTreeMap<NodeId, Option<Standing>>) -> bool {
    let answer = |node: &NodeId| standings.get(node).is_some_and(Option::is_some);
    let lower = founders.iter().map(|founder| founder.node).filter(|node| *node < me);
    let is_founded = standings.values().flatten().any(|standing| !standing.configs.is_empty());
    !is_founded && !lower.into_iter().any(|node| answer(&node))
}

/// What the file says of the regions is what the cluster was founded with: what differs would be ignored otherwise.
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

/// What does not become better by asking again; but for [`Reason::NodeUnknown`], which an operator can change.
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
