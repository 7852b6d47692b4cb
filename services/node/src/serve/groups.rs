//! Runs the node's two Raft groups: the cluster-wide catalog and the region's placement.
//!
//! Each group has its own runtime. Background tasks track node addresses, maintain membership and restore a region that
//! lost its majority. The groups stop last, because everything else reads them.
//!
//! The node serves nothing if a log cannot be opened or the cluster rejects the node. A later disk failure aborts the
//! process.

use std::sync::Arc;
use std::time::Duration;

use meridian_metadata::catalog::{Catalog, RegionRow};
use meridian_metadata::{
    CatalogGroup, Config as RaftConfig, OnFatal, PeerChannels, PlacementGroup, RaftServers,
};
use meridian_mirror::{DurableBoard, NodeIdentity};
use meridian_region::{
    Agent, CatalogShards, ClusterPlan, Founder, FoundingError, RegionConfig, announce_cluster, join_cluster,
    join_region, keep_catalog_members, keep_nodes, keep_restored, report_feature_level, until_excluded,
    vetting,
};
use meridian_types::{Clock, Origin};
use tokio::task::JoinSet;

use super::Node;
use super::error::ServeError;
use super::waiting::WaitReason;
use crate::config::{NodeConfig, RaftSection, Span};
use crate::fatal::fatal;
use crate::folder::Folder;
use crate::peer_dialer::PeerDialer;
use crate::tls::NodeTls;

/// Connect timeout for requests that a client waits for. It allows for one lost packet and a round trip.
const REACH_WITHIN: Duration = Duration::from_secs(2);

/// The catalog and placement Raft groups, and their background tasks.
pub(super) struct Groups {
    catalog: CatalogGroup,
    placement: PlacementGroup,
    keeping: JoinSet<()>,
}

impl Groups {
    /// Starts both groups, after the boot counter has been advanced. Also returns the node's shared state and the agent
    /// that applies placement decisions to the shards.
    ///
    /// # Errors
    /// A Raft log is unreadable or belongs to another node.
    pub async fn start(
        config: NodeConfig,
        mut me: NodeIdentity,
        folder: &Folder,
        tls: NodeTls,
        clock: Arc<dyn Clock>,
    ) -> Result<(Self, Node, Agent), ServeError> {
        // A channel stays on the runtime that created it, so Raft must be the first to create channels from this
        // dialer.
        let links = PeerDialer::new(&config, &me, tls.peers());
        let on_fatal: OnFatal = Arc::new(|what| fatal(what));
        let group =
            CatalogGroup::start(raft_config(&config, &me, folder), links.clone(), on_fatal.clone()).await?;
        let catalog = group.handle();
        // Placement has its own channels, so that its urgent messages do not queue behind the catalog's.
        let near = PeerDialer::new(&config, &me, tls.peers());
        // Reads have their own channels too, so that they delay neither group. Greetings also use these.
        let reads = PeerDialer::within(&config, &me, tls.peers(), REACH_WITHIN);
        let home = home_of(&config, &catalog.state());
        me.incarnation = home.incarnation;
        let placement_config = placement_config(&config, &me, folder);
        let placement = match PlacementGroup::start(placement_config, near.clone(), on_fatal).await {
            Ok(placement) => placement,
            Err(error) => {
                // RocksDB aborts a process that exits with its files open.
                group.close().await;
                return Err(error.into());
            }
        };
        let board = Arc::new(DurableBoard::default());
        let vetting = vetting(catalog.clone(), config.cluster.allow_founding);
        let (region, agent) = Agent::new(
            me.clone(),
            RegionConfig {
                heartbeat: config.placement.heartbeat.into(),
                dead_after: config.placement.dead_after.into(),
                grace: config.placement.grace.into(),
                replication_bytes: config.limits.replication_bytes.0,
                kafka: config.kafka_address().map(String::from),
            },
            placement.handle(),
            near.clone(),
            vetting.clone(),
            board.clone(),
            Arc::new(CatalogShards { catalog: catalog.clone(), home }),
        );
        let mut keeping = JoinSet::new();
        for dialer in [&links, &near, &reads] {
            keeping.spawn(dialer.clone().follow(catalog.clone()));
        }
        let started = clock.now();
        let metrics = Arc::default();
        let node = Node {
            config,
            me,
            home,
            clock,
            started,
            catalog,
            region,
            vetting,
            board,
            links,
            reads,
            tls,
            metrics,
            disk_syncs: Arc::default(),
            traces: None,
        };
        Ok((Self { catalog: group, placement, keeping }, node, agent))
    }

    /// The gRPC servers for both groups' Raft traffic.
    pub fn servers(&self) -> RaftServers {
        RaftServers::new(self.catalog.server(), Some(self.placement.server()))
    }

    /// Starts the membership tasks, and waits until this node has joined its cluster and region.
    ///
    /// # Errors
    /// The node is permanently rejected in its current state.
    pub async fn join(&mut self, node: &Node, waiting: &WaitReason) -> Result<(), FoundingError> {
        let (region, catalog, clock) = (&node.me.region, &node.catalog, &node.clock);
        let placement = self.placement.handle();
        self.keeping.spawn(catalog.clone().keep_lease());
        self.keeping.spawn(keep_catalog_members(catalog.clone()));
        self.keeping.spawn(keep_nodes(region.clone(), placement.clone(), catalog.clone(), clock.clone()));
        self.keeping.spawn(keep_restored(
            region.clone(),
            node.region.clone(),
            placement.clone(),
            catalog.clone(),
            clock.clone(),
        ));
        let plan = cluster_plan(&node.config);
        let report = |reason: String| waiting.set(Some(reason));
        join_cluster(&plan, &node.me, catalog, &placement, &greeted(node), &**clock, report).await?;
        if !node.config.is_founder() {
            let founders = plan.founders.iter().map(|founder| (founder.id, founder.peer_address.clone()));
            self.keeping.spawn(announce_cluster(founders.collect(), catalog.clone()));
        }
        // First, because a region that has skipped a transaction admits a node by its reported level.
        self.keeping.spawn(report_feature_level(node.me.node, catalog.clone(), clock.clone()));
        waiting.set(Some(format!("waiting for a majority of the nodes of region {region}")));
        join_region(&plan, &node.me, catalog, &placement).await?;
        waiting.set(None);
        Ok(())
    }

    /// Stops the background tasks. The groups keep responding until they are closed.
    pub async fn leave_members(&mut self) {
        self.keeping.shutdown().await;
    }

    /// Closes both groups' logs.
    pub async fn close(self) {
        self.placement.close().await;
        self.catalog.close().await;
    }
}

/// Waits until this node is removed, or discovers an earlier bootstrap of its cluster.
pub(super) async fn excluded(node: &Node) -> FoundingError {
    until_excluded(&node.me, &node.catalog, &greeted(node)).await
}

fn greeted(node: &Node) -> Arc<dyn PeerChannels> {
    node.reads.clone()
}

fn raft_config(config: &NodeConfig, me: &NodeIdentity, folder: &Folder) -> RaftConfig {
    RaftConfig {
        heartbeat: config.raft.heartbeat.into(),
        election_min: config.raft.election_min.into(),
        election_max: config.raft.election_max.into(),
        ..RaftConfig::catalog(me.node, me.disk, folder.layout.catalog.clone())
    }
}

fn placement_config(config: &NodeConfig, me: &NodeIdentity, folder: &Folder) -> RaftConfig {
    RaftConfig {
        heartbeat: config.placement.heartbeat.into(),
        election_min: config.placement.election_min.into(),
        election_max: config.placement.election_max.into(),
        generation: me.incarnation.0,
        ..RaftConfig::placement(me.node, me.disk, folder.layout.placement_of(me.incarnation))
    }
}

/// The origin under which this process writes: its region's incarnation at startup. A new incarnation requires a
/// restart.
fn home_of(config: &NodeConfig, state: &Catalog) -> Origin {
    let known = state.region_named(&config.node.region).map(|region| region.origin());
    let first = || config.region_named(&config.node.region).map(|region| Origin::first(region.id));
    known.or_else(first).unwrap_or_default()
}

fn cluster_plan(config: &NodeConfig) -> ClusterPlan {
    let regions = config.cluster.regions.iter();
    let founder = |node: &crate::config::NodeEntry| {
        Some(Founder {
            id: node.id,
            region: config.region_named(&node.region)?.id,
            peer_address: node.peer.clone(),
            client_address: node.client.clone(),
        })
    };
    let min = config.raft.election_min;
    ClusterPlan {
        regions: regions
            .map(|region| RegionRow::first(region.id, region.name.clone(), region.shards))
            .collect(),
        founders: config.cluster.nodes.iter().filter_map(founder).collect(),
        allow_founding: config.cluster.allow_founding,
        founding_delay: config.cluster.founding_delay.into(),
        replication: config.placement.replication,
        own_addresses: config.own_addresses(),
        admission: format!("meridian node add --config {}", config.file.display()),
        check_round_trip: Box::new(move |apart| check_round_trip(min, apart)),
    }
}

fn check_round_trip(min: Span, apart: Duration) -> Result<(), String> {
    let least = RaftSection::least_election(apart);
    if least <= min {
        return Ok(());
    }
    Err(format!(
        "{} away (round trip), too far to bootstrap the catalog with raft.election_min = {min}. On every \
         node, set raft.election_min to at least {least}, and raft.election_max to twice that value",
        Span::rounded(apart)
    ))
}
