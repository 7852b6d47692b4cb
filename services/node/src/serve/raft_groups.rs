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
use meridian_metadata::zones::NodeZone;
use meridian_metadata::{
    CatalogGroup, FatalErrorHandler, PeerChannels, PlacementGroup, PlacementHandle,
    RaftGroupConfig as RaftConfig, RaftRouter,
};
use meridian_mirror::{DurableMarks, LinkMemory, NodeIdentity};
use meridian_region::{
    BootstrapError, BootstrapPlan, CatalogBackedShardCatalog, ClusterAccess, Founder, RegionAgent,
    RegionConfig, announce_cluster_to_founders, build_peer_validator, join_cluster, join_region,
    reconcile_catalog_members, reconcile_nodes, report_feature_level, report_zone, run_auto_restore,
    run_region_restores, wait_for_zone_report, wait_until_removed_or_superseded,
};
use meridian_types::feature_level::MAX_FEATURE_LEVEL;
use meridian_types::{Clock, DiskUuid, Origin};
use tokio::task::JoinSet;

use super::Node;
use super::disk_progress::load_disk_progress;
use super::error::ServeError;
use super::waiting::JoinWaitReason;
use super::witness::is_witness;
use crate::config::{ConfigDuration, NodeConfig, RaftSection};
use crate::data_dir::{DataDir, check_disk_may_bootstrap_cluster};
use crate::fatal::log_and_abort;
use crate::peer_dialer::PeerDialer;
use crate::tls::NodeTls;

/// Connect timeout for requests that a client waits for. It allows for one lost packet and a round trip.
const CLIENT_REQUEST_CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// The catalog and placement Raft groups, and their background tasks.
pub(super) struct RaftGroups {
    catalog: CatalogGroup,
    placement: PlacementGroup,
    tasks: JoinSet<()>,
}

impl RaftGroups {
    /// Starts the catalog and placement Raft groups. The node's boot counter must already have been advanced. Also
    /// returns the node's shared state and the agent that applies placement decisions to the shards.
    ///
    /// # Errors
    /// Fails if a Raft log is unreadable or belongs to another node.
    pub async fn start(
        config: NodeConfig,
        mut local_node: NodeIdentity,
        data_dir: &DataDir,
        tls: NodeTls,
        clock: Arc<dyn Clock>,
    ) -> Result<(Self, Node, RegionAgent), ServeError> {
        // A gRPC channel runs on the runtime that created it. The catalog's Raft group must therefore be the first to
        // create channels from this dialer, so that they run on the group's own runtime.
        let catalog_and_link_dialer = PeerDialer::new(&config, &local_node, tls.outbound_tls());
        let on_fatal: FatalErrorHandler = Arc::new(|message| log_and_abort(message));
        let disk_progress = load_disk_progress(&*data_dir.volume_disk);
        let catalog_group = CatalogGroup::start(
            RaftConfig {
                disk_progress: disk_progress.clone(),
                ..catalog_raft_config(&config, &local_node, data_dir)
            },
            catalog_and_link_dialer.clone(),
            on_fatal.clone(),
        )
        .await?;
        let catalog = catalog_group.handle();
        // Placement has its own channels, so that its urgent messages do not queue behind the catalog's.
        let placement_dialer = PeerDialer::new(&config, &local_node, tls.outbound_tls());
        // Client reads and `Hello` requests to other nodes use their own dialer, so that they delay neither the catalog
        // nor the placement Raft group.
        let client_request_dialer = PeerDialer::with_connect_timeout(
            &config,
            &local_node,
            tls.outbound_tls(),
            CLIENT_REQUEST_CONNECT_TIMEOUT,
        );
        let startup_origin = local_origin(&config, &catalog.state());
        local_node.incarnation = startup_origin.incarnation;
        let placement_config = RaftConfig {
            disk_progress: disk_progress.clone(),
            ..placement_raft_config(&config, &local_node, data_dir)
        };
        let placement =
            match PlacementGroup::start(placement_config, placement_dialer.clone(), on_fatal).await {
                Ok(placement) => placement,
                Err(error) => {
                    // Close the catalog before returning the error, because RocksDB aborts a process that exits with
                    // its files open.
                    catalog_group.close().await;
                    return Err(error.into());
                }
            };
        let durable_marks = Arc::new(DurableMarks::default());
        let peer_validator = build_peer_validator(catalog.clone(), config.cluster.allow_founding, {
            let (config, disk) = (config.clone(), local_node.disk);
            move || check_disk_may_bootstrap_cluster(&config, disk).is_ok()
        });
        let (region, agent) = RegionAgent::new(
            local_node.clone(),
            RegionConfig {
                heartbeat_interval: config.placement.heartbeat.into(),
                dead_node_timeout: config.placement.dead_after.into(),
                replica_rebuild_delay: config.placement.grace.into(),
                max_queued_replication_bytes: config.limits.replication_bytes.0,
                kafka_address: config.kafka_address().map(String::from),
                extra_listeners: config.listen.extra.iter().map(|extra| extra.to_wire()).collect(),
            },
            placement.handle(),
            placement_dialer.clone(),
            peer_validator.clone(),
            durable_marks.clone(),
            Arc::new(CatalogBackedShardCatalog {
                catalog: catalog.clone(),
                region: local_node.region.clone(),
                incarnation: startup_origin.incarnation,
            }),
        );
        let mut tasks = JoinSet::new();
        for dialer in [&catalog_and_link_dialer, &placement_dialer, &client_request_dialer] {
            tasks.spawn(dialer.clone().sync_addresses_with_catalog(catalog.clone()));
        }
        let started_at = clock.now();
        let metrics = Arc::default();
        for warning in config.auth.warnings() {
            tracing::warn!("{warning}");
        }
        let token_verifier = config.token_verifier();
        tasks.spawn(token_verifier.clone().run_key_refresh());
        let node = Node {
            link_memory: Arc::new(LinkMemory::new(config.limits.link_credit_bytes_usize())),
            config,
            local_node,
            local_origin: startup_origin,
            clock,
            started_at,
            catalog,
            region,
            peer_validator,
            durable_marks,
            catalog_and_link_dialer,
            client_request_dialer,
            tls,
            master_keys: None,
            token_verifier,
            metrics,
            disk_sync_latencies: Arc::default(),
            disk_progress,
            step_tracer: None,
        };
        Ok((Self { catalog: catalog_group, placement, tasks }, node, agent))
    }

    pub fn placement(&self) -> PlacementHandle {
        self.placement.handle()
    }

    /// The gRPC servers for both groups' Raft traffic.
    pub fn raft_router(&self) -> RaftRouter {
        RaftRouter::new(self.catalog.server(), Some(self.placement.server()))
    }

    /// Starts the membership tasks, and waits until this node has joined its cluster and region.
    ///
    /// # Errors
    /// Fails if the node is rejected, and retrying cannot succeed while the node's state stays the same.
    pub async fn join(&mut self, node: &Node, wait_reason: &JoinWaitReason) -> Result<(), BootstrapError> {
        let (region, catalog, clock) = (&node.local_node.region, &node.catalog, &node.clock);
        let placement = self.placement.handle();
        self.tasks.spawn(catalog.clone().renew_read_lease_loop());
        self.tasks.spawn(catalog.clone().renew_home_lease_loop());
        self.tasks.spawn(reconcile_catalog_members(catalog.clone()));
        self.tasks.spawn(reconcile_nodes(region.clone(), placement.clone(), catalog.clone(), clock.clone()));
        node.region.set_cluster_access(ClusterAccess {
            catalog: catalog.clone(),
            peers: node.client_request_dialer.clone(),
            clock: clock.clone(),
        });
        self.tasks.spawn(meridian_region::watch_draining_nodes(node.region.clone()));
        self.tasks.spawn(meridian_region::adopt_majority_starts(node.region.clone()));
        self.tasks.spawn(meridian_region::delete_former_replicas(node.region.clone()));
        self.tasks.spawn(run_region_restores(node.region.clone()));
        self.tasks.spawn(run_auto_restore(
            meridian_region::AutoRestoreConfig {
                is_manual: node.config.placement.manual_restore,
                continues_offsets: node.config.placement.continue_offsets,
            },
            region.clone(),
            node.region.clone(),
            placement.clone(),
            catalog.clone(),
            node.client_request_dialer.clone(),
            clock.clone(),
        ));
        let bootstrap_plan = cluster_bootstrap_plan(&node.config, node.local_node.disk);
        let report_wait_reason = |reason: String| wait_reason.set(Some(reason));
        join_cluster(
            &bootstrap_plan,
            &node.local_node,
            catalog,
            &placement,
            &peer_channels_for_hello(node),
            &**clock,
            report_wait_reason,
        )
        .await?;
        if !node.config.is_founder() {
            let founders =
                bootstrap_plan.founders.iter().map(|founder| (founder.id, founder.peer_address.clone()));
            self.tasks.spawn(announce_cluster_to_founders(founders.collect(), catalog.clone()));
        }
        // Report this node's feature level before joining the region. A region that has let its readers skip a stalled
        // Kafka transaction admits only nodes whose feature level is high enough.
        self.tasks.spawn(report_feature_level(node.local_node.node, catalog.clone(), clock.clone()));
        let zone = NodeZone { node: node.local_node.node, zone: node.config.node.zone.clone() };
        self.tasks.spawn(report_zone(zone.clone(), catalog.clone(), placement.clone(), clock.clone()));
        if is_witness(catalog) {
            // A witness has no placement group. It is ready whenever the catalog has a leader.
            wait_reason.set(Some("this witness cannot reach the catalog's leader".to_owned()));
            return Ok(());
        }
        wait_reason.set(Some(format!("waiting for a majority of the nodes of region {region}")));
        join_region(&bootstrap_plan, &node.local_node, catalog, &placement).await?;
        wait_for_zone_report(&zone, catalog, &placement).await;
        wait_reason.set(None);
        Ok(())
    }

    /// Stops the background tasks. The Raft groups keep responding until they are closed.
    pub async fn stop_tasks(&mut self) {
        self.tasks.shutdown().await;
    }

    /// Closes the logs of both Raft groups.
    pub async fn close(self) {
        self.placement.close().await;
        self.catalog.close().await;
    }
}

/// Waits until this node is removed, or discovers an earlier bootstrap of its cluster.
pub(super) async fn wait_until_excluded_from_cluster(node: &Node) -> BootstrapError {
    wait_until_removed_or_superseded(&node.local_node, &node.catalog, &peer_channels_for_hello(node)).await
}

fn peer_channels_for_hello(node: &Node) -> Arc<dyn PeerChannels> {
    node.client_request_dialer.clone()
}

fn catalog_raft_config(config: &NodeConfig, local_node: &NodeIdentity, data_dir: &DataDir) -> RaftConfig {
    RaftConfig {
        heartbeat_interval: config.raft.heartbeat.into(),
        min_election_timeout: config.raft.election_min.into(),
        max_election_timeout: config.raft.election_max.into(),
        ..RaftConfig::for_catalog(local_node.node, local_node.disk, data_dir.layout.catalog_dir.clone())
    }
}

fn placement_raft_config(config: &NodeConfig, local_node: &NodeIdentity, data_dir: &DataDir) -> RaftConfig {
    RaftConfig {
        heartbeat_interval: config.placement.heartbeat.into(),
        min_election_timeout: config.placement.election_min.into(),
        max_election_timeout: config.placement.election_max.into(),
        group_generation: local_node.incarnation.0,
        ..RaftConfig::for_placement(
            local_node.node,
            local_node.disk,
            data_dir.layout.placement_dir(local_node.incarnation),
        )
    }
}

/// Returns the origin under which this process writes: its region and that region's incarnation at startup. A new
/// incarnation requires a restart. At the first start of a node in an added region, the region id is a placeholder
/// until the node has joined.
fn local_origin(config: &NodeConfig, state: &Catalog) -> Origin {
    let catalog_origin = state.region_by_name(&config.node.region).map(|region| region.origin());
    let configured_id = config.region_by_name(&config.node.region).map(|region| region.id);
    catalog_origin.unwrap_or(Origin::first(configured_id.unwrap_or_default()))
}

fn cluster_bootstrap_plan(config: &NodeConfig, disk: DiskUuid) -> BootstrapPlan {
    let regions = config.cluster.regions.iter();
    let to_founder = |node: &crate::config::NodeEntry| {
        Some(Founder {
            id: node.id,
            region: config.region_by_name(&node.region)?.id,
            peer_address: node.peer.clone(),
            client_address: node.client.clone(),
        })
    };
    let min_election_timeout = config.raft.election_min;
    BootstrapPlan {
        regions: regions
            .map(|region| RegionRow::at_first_incarnation(region.id, region.name.clone(), region.shards))
            .collect(),
        founders: config.cluster.nodes.iter().filter_map(to_founder).collect(),
        allow_founding: config.cluster.allow_founding,
        check_founding_disk: Box::new({
            let config = config.clone();
            move || check_disk_may_bootstrap_cluster(&config, disk)
        }),
        wait_before_founding: config.cluster.founding_delay.into(),
        feature_level: config.raft.test_feature_level.unwrap_or(MAX_FEATURE_LEVEL),
        replication_factor: config.placement.replication,
        peer_and_client_addresses: config.advertised_addresses(),
        admit_node_command_line: format!("meridian node add --config {}", config.file.display()),
        check_round_trip: Box::new(move |round_trip| {
            check_election_timeout(min_election_timeout, round_trip)
        }),
    }
}

fn check_election_timeout(election_min: ConfigDuration, round_trip: Duration) -> Result<(), String> {
    let required_timeout = RaftSection::min_election_timeout(round_trip);
    if required_timeout <= election_min {
        return Ok(());
    }
    Err(format!(
        "{} away (round trip), too far to bootstrap the catalog with raft.election_min = {election_min}. On every \
         node, set raft.election_min to at least {required_timeout}, and raft.election_max to twice that value",
        ConfigDuration::truncated_to_millis(round_trip)
    ))
}
