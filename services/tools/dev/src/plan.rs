//! The plan of a local cluster: its regions, nodes and ports, persisted in `dev.json` on the first run.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use meridian_files::{FileReadAccess, replace_file_atomically};
use meridian_node::config::{
    AuthSection, ByteSize, ClusterSection, ConfigDuration, LimitsSection, ListenSection, MAX_FOUNDERS,
    NodeConfig, NodeEntry, NodeSection, RaftSection, RegionEntry, RuntimeSection, StorageSection,
    TieringSection, TlsSection, WanRoundTripTable,
};
use meridian_node::data_dir;
use meridian_node::ports;
use meridian_types::limits::DEFAULT_SHARDS;
use meridian_types::{ClusterUuid, NodeId, RegionId, RegionName, ZoneName};
use serde::{Deserialize, Serialize};

use super::error::io_error;
use super::tiering::provision_bucket;
use super::{DevError, DevOptions, security};

const CLUSTER_PLAN_FILE: &str = "dev.json";
/// Offset of a node's peer port from its client port, when a base port is given. The next constants do the same for the
/// other listeners.
const PEER_PORT_OFFSET: u16 = 100;
const ADMIN_PORT_OFFSET: u16 = 200;
const KAFKA_PORT_OFFSET: u16 = 300;
const SCHEMA_REGISTRY_PORT_OFFSET: u16 = 400;
const DEFAULT_REGIONS: [&str; 3] = ["us", "eu", "ap"];

/// The contents of `dev.json`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ClusterPlan {
    pub cluster: ClusterUuid,
    pub regions: Vec<PlannedRegion>,
    pub nodes: Vec<PlannedNode>,
    /// Zones, which the nodes of each region take in turn.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    zones: Vec<ZoneName>,
    /// Whether this run was given `zones`. Otherwise an existing `node.toml` keeps its zone.
    #[serde(skip)]
    overwrites_zones: bool,
    /// Simulated round-trip times between regions.
    #[serde(rename = "wan")]
    pub wan_round_trip_times: WanRoundTripTable,
    /// Whether TLS and authentication are enabled.
    #[serde(rename = "secure", default, skip_serializing_if = "std::ops::Not::not")]
    pub has_tls_and_auth: bool,
    /// Whether every node's directory has been formatted. After that, an unformatted directory means a lost disk.
    #[serde(rename = "formatted")]
    are_data_dirs_formatted: bool,
}

/// A local cluster that is ready to be started.
pub(super) struct PreparedCluster {
    /// The cluster's plan, updated to exclude removed nodes and to include manually added nodes.
    pub plan: ClusterPlan,
    /// One configuration per node of `plan`, in the same order.
    pub configs: Vec<NodeConfig>,
    /// Path of the CA certificate, if a missing CA had to be recreated.
    pub recreated_ca_path: Option<PathBuf>,
}

/// A region of the plan.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PlannedRegion {
    pub id: RegionId,
    pub name: RegionName,
    #[serde(rename = "shards")]
    pub shard_count: u16,
    /// Whether the region was added after the cluster was bootstrapped. No `[cluster]` section lists such a region.
    #[serde(rename = "added", default, skip_serializing_if = "std::ops::Not::not")]
    pub is_added_after_bootstrap: bool,
    #[serde(rename = "witness", default, skip_serializing_if = "std::ops::Not::not")]
    pub is_witness: bool,
    #[serde(rename = "removed", default, skip_serializing_if = "std::ops::Not::not")]
    pub is_removed: bool,
}

/// The planned identity and ports of one node of a development cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PlannedNode {
    pub id: NodeId,
    /// The node's name, such as `us-1`, which is also the name of its directory.
    pub name: String,
    pub region: RegionName,
    pub client_port: u16,
    pub peer_port: u16,
    pub admin_port: u16,
    /// `None` if the Kafka listener is disabled.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub kafka_port: Option<u16>,
    /// `None` if the schema registry's listener is disabled.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub schema_registry_port: Option<u16>,
}

impl PlannedNode {
    pub(super) fn from_config(name: String, config: &NodeConfig) -> Self {
        Self {
            id: config.node.id,
            name,
            region: config.node.region.clone(),
            client_port: config.listen.client.port(),
            peer_port: config.listen.peer.port(),
            admin_port: config.listen.admin.port(),
            kafka_port: config.listen.kafka.map(|address| address.port()),
            schema_registry_port: config.listen.schema_registry.map(|address| address.port()),
        }
    }

    pub fn admin_url(&self) -> String {
        loopback_url(self.admin_port)
    }

    pub fn dir(&self, cluster_dir: &Path) -> PathBuf {
        cluster_dir.join(&self.name)
    }

    pub fn config_file(&self, cluster_dir: &Path) -> PathBuf {
        self.dir(cluster_dir).join("node.toml")
    }

    pub fn log_file(&self, cluster_dir: &Path) -> PathBuf {
        self.dir(cluster_dir).join("log")
    }

    /// The Kafka listener's address, or `None` if it is disabled.
    pub fn kafka_address(&self) -> Option<String> {
        self.kafka_port.map(|port| format!("127.0.0.1:{port}"))
    }

    pub(super) fn ports(&self) -> Vec<(&'static str, u16)> {
        let required_ports =
            [("client", self.client_port), ("peer", self.peer_port), ("admin", self.admin_port)];
        let kafka_port = self.kafka_port.map(|port| ("kafka", port));
        let registry_port = self.schema_registry_port.map(|port| ("schema_registry", port));
        required_ports.into_iter().chain(kafka_port).chain(registry_port).collect()
    }

    /// Whether the node's ports were derived from a base port.
    fn has_ports_from_base_port(&self) -> bool {
        self.peer_port.checked_sub(self.client_port) == Some(PEER_PORT_OFFSET)
            && self.admin_port.checked_sub(self.client_port) == Some(ADMIN_PORT_OFFSET)
    }
}

fn loopback_url(port: u16) -> String {
    format!("http://127.0.0.1:{port}")
}

impl ClusterPlan {
    /// Loads or creates the plan, and applies the zone, WAN, TLS and listener options. The directory must be locked.
    ///
    /// # Errors
    /// The options are invalid or conflict with the existing cluster.
    pub(super) fn load_or_create(options: &DevOptions) -> Result<Self, DevError> {
        let mut plan = match Self::load(&options.cluster_dir)? {
            Some(plan) => plan.check_matches_options(options).map(|()| plan)?,
            None => Self::new(options)?,
        };
        if let Some(wan) = &options.wan_round_trip_times {
            plan.wan_round_trip_times.clone_from(wan);
        }
        if let Some(zones) = &options.zones {
            plan.zones.clone_from(zones);
            plan.overwrites_zones = true;
        }
        plan.has_tls_and_auth |= options.enable_tls_and_auth;
        if options.enable_kafka {
            plan.assign_kafka_ports(options.base_port)?;
        }
        if options.enable_schema_registry {
            assign_schema_registry_ports(&mut plan.nodes, &[])?;
        }
        let regions: Vec<_> = plan.founding_regions().map(|r| r.name.clone()).collect();
        plan.wan_round_trip_times.resolve_round_trips(&regions)?;
        Ok(plan)
    }

    /// Reads `dev.json`. Returns `None` if it does not exist.
    pub(super) fn load(cluster_dir: &Path) -> Result<Option<Self>, DevError> {
        let file = cluster_dir.join(CLUSTER_PLAN_FILE);
        match std::fs::read(&file) {
            Ok(text) => serde_json::from_slice(&text)
                .map(Some)
                .map_err(|error| DevError::UnreadableClusterPlan { file, reason: error.to_string() }),
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(io_error(&file)(error)),
        }
    }

    pub(super) fn region(&self, name: &RegionName) -> Option<&PlannedRegion> {
        self.regions.iter().find(|region| region.name == *name)
    }

    /// The regions with which the cluster was bootstrapped, including removed ones.
    fn founding_regions(&self) -> impl Iterator<Item = &PlannedRegion> {
        self.regions.iter().filter(|region| !region.is_added_after_bootstrap)
    }

    pub(super) fn is_in_added_region(&self, node: &PlannedNode) -> bool {
        self.region(&node.region).is_some_and(|region| region.is_added_after_bootstrap)
    }

    fn new(options: &DevOptions) -> Result<Self, DevError> {
        let names = match &options.regions {
            Some(names) => names.clone(),
            None => DEFAULT_REGIONS
                .into_iter()
                .map(RegionName::new)
                .collect::<Result<_, _>>()
                .map_err(|error| DevError::InvalidRegions(error.to_string()))?,
        };
        if names.is_empty() {
            return Err(DevError::InvalidRegions("expected at least one region".to_owned()));
        }
        if let Some((i, name)) = names.iter().enumerate().find(|(i, name)| names[..*i].contains(name)) {
            return Err(DevError::InvalidRegions(format!(
                "region {name} is listed twice (again at position {})",
                i + 1
            )));
        }
        let nodes = options.nodes_per_region.unwrap_or(1);
        let (nodes_per_region, region_count) = (nodes as usize, names.len());
        if !(1..=MAX_FOUNDERS).contains(&nodes_per_region.saturating_mul(region_count)) {
            return Err(DevError::InvalidNodeCount { nodes_per_region: nodes, region_count });
        }
        let mut plan = Self {
            cluster: ClusterUuid(uuid::Uuid::new_v4()),
            regions: Vec::new(),
            nodes: Vec::new(),
            zones: Vec::new(),
            overwrites_zones: false,
            wan_round_trip_times: WanRoundTripTable::default(),
            has_tls_and_auth: false,
            are_data_dirs_formatted: false,
        };
        let ports = choose_ports(options.base_port, nodes_per_region * region_count)?;
        for ((region, name), ports) in (1u16..).zip(names).zip(ports.chunks_exact(nodes_per_region)) {
            for (number, &[client, peer, admin]) in (1..).zip(ports) {
                plan.nodes.push(PlannedNode {
                    // Node IDs are unique across all regions.
                    id: NodeId(plan.nodes.len() as u32 + 1),
                    name: format!("{name}-{number}"),
                    region: name.clone(),
                    client_port: client,
                    peer_port: peer,
                    admin_port: admin,
                    kafka_port: None,
                    schema_registry_port: None,
                });
            }
            plan.regions.push(PlannedRegion {
                id: RegionId(region),
                name,
                shard_count: DEFAULT_SHARDS,
                is_added_after_bootstrap: false,
                is_witness: false,
                is_removed: false,
            });
        }
        Ok(plan)
    }

    /// Assigns a Kafka port to each node that has none.
    fn assign_kafka_ports(&mut self, base_port: Option<u16>) -> Result<(), DevError> {
        let node_count = self.nodes.len();
        let ports: Vec<u16> = match base_port {
            Some(base_port) => {
                let first_kafka_port = u32::from(base_port) + u32::from(KAFKA_PORT_OFFSET);
                let ports =
                    (first_kafka_port..).take(node_count).map(u16::try_from).collect::<Result<_, _>>();
                ports.map_err(|_| DevError::BasePortTooHigh {
                    base_port,
                    node_count,
                    last_port: first_kafka_port + node_count as u32 - 1,
                })?
            }
            None => {
                // Exclude ports that the plan already assigns. They are not bound yet, so the search for free ports
                // may return them again.
                let assigned_ports: Vec<u16> =
                    self.nodes.iter().flat_map(PlannedNode::ports).map(|(_, port)| port).collect();
                let ports_to_reserve = node_count + assigned_ports.len();
                let free_ports = ports::reserve_free_ports(ports_to_reserve)
                    .ok_or(DevError::NoFreePorts(ports_to_reserve))?;
                free_ports.into_iter().filter(|port| !assigned_ports.contains(port)).collect()
            }
        };
        for (node, port) in self.nodes.iter_mut().zip(ports) {
            node.kafka_port.get_or_insert(port);
        }
        Ok(())
    }

    /// Checks that the options agree with the existing cluster.
    fn check_matches_options(&self, options: &DevOptions) -> Result<(), DevError> {
        let join_names = |names: &mut dyn Iterator<Item = &RegionName>| {
            names.map(RegionName::as_str).collect::<Vec<_>>().join(",")
        };
        let existing_region_names =
            join_names(&mut self.regions.iter().filter(|r| !r.is_removed && !r.is_witness).map(|r| &r.name));
        // Accept the original regions too, so that the command that created the cluster can still resume it.
        let founding_region_names = join_names(&mut self.founding_regions().map(|r| &r.name));
        if let Some(requested_regions) = &options.regions {
            let requested_regions = join_names(&mut requested_regions.iter());
            if requested_regions != existing_region_names && requested_regions != founding_region_names {
                return Err(DevError::RegionsMismatch {
                    dir: options.cluster_dir.clone(),
                    existing_regions: existing_region_names,
                    requested_regions,
                });
            }
        }
        if let Some(requested_nodes) = options.nodes_per_region {
            for PlannedRegion { name, .. } in self.founding_regions() {
                let existing_nodes = self.nodes_in(name).count();
                if existing_nodes != requested_nodes as usize {
                    let (dir, region) = (options.cluster_dir.clone(), name.clone());
                    return Err(DevError::NodeCountMismatch {
                        dir,
                        region,
                        existing_count: existing_nodes,
                        requested_count: requested_nodes,
                    });
                }
            }
        }
        match (options.base_port, self.nodes.first()) {
            (Some(requested_port), Some(first_node)) if first_node.client_port != requested_port => {
                Err(DevError::BasePortMismatch {
                    dir: options.cluster_dir.clone(),
                    existing_port: first_node.client_port,
                    requested_port,
                })
            }
            _ => Ok(()),
        }
    }

    /// The URL of a node's client listener.
    pub fn endpoint(&self, node: &PlannedNode) -> String {
        self.client_url(node.client_port)
    }

    /// The URL of a node's schema registry listener, or `None` if it is disabled.
    pub fn schema_registry_url(&self, node: &PlannedNode) -> Option<String> {
        node.schema_registry_port.map(|port| self.client_url(port))
    }

    fn client_url(&self, port: u16) -> String {
        let scheme = if self.has_tls_and_auth { "https" } else { "http" };
        format!("{scheme}://127.0.0.1:{port}")
    }

    pub(super) fn nodes_in(&self, region: &RegionName) -> impl Iterator<Item = &PlannedNode> {
        self.nodes.iter().filter(move |node| node.region == *region)
    }

    fn zone_of(&self, node: &PlannedNode) -> Option<ZoneName> {
        let position = self.nodes_in(&node.region).position(|other| other.id == node.id)?;
        self.zones.iter().cycle().nth(position).cloned()
    }

    /// The regions with exactly two nodes, which lose their majority when either node fails.
    pub(super) fn two_node_regions(&self) -> impl Iterator<Item = &RegionName> {
        self.regions.iter().map(|region| &region.name).filter(|name| self.nodes_in(name).count() == 2)
    }

    /// Saves the plan, writes each node's configuration and formats new data directories.
    ///
    /// # Errors
    /// Fails if a node's configuration was edited and no longer matches the plan, or if a data directory that was
    /// formatted earlier is missing.
    pub(super) fn prepare(mut self, cluster_dir: &Path) -> Result<PreparedCluster, DevError> {
        let is_removed = |node: &PlannedNode| {
            data_dir::has_removed_marker(&node.dir(cluster_dir))
                || self.region(&node.region).is_some_and(|region| region.is_removed)
        };
        let mut active_plan = Self {
            nodes: self.nodes.iter().filter(|node| !is_removed(node)).cloned().collect(),
            ..self.clone()
        };
        let added_nodes = active_plan.find_added_nodes(cluster_dir);
        active_plan.nodes.extend(added_nodes.iter().map(|(node, _)| node.clone()));
        active_plan.check_ports_free()?;
        // Save first, so that the ports and UUID stay the same even if this run is interrupted.
        self.save(cluster_dir)?;
        let planned_nodes = self.nodes.iter().filter(|node| !is_removed(node));
        let mut configs = planned_nodes
            .map(|node| self.write_node_config(node, cluster_dir))
            .collect::<Result<Vec<_>, _>>()?;
        if !self.are_data_dirs_formatted {
            configs.iter().try_for_each(format_data_dir_if_new)?;
        }
        let recreated_ca_path = if self.has_tls_and_auth {
            security::provision_credentials(cluster_dir, &configs, !self.are_data_dirs_formatted)?
        } else {
            None
        };
        if !self.are_data_dirs_formatted {
            self.are_data_dirs_formatted = true;
            self.save(cluster_dir)?;
        }
        for config in &configs {
            // Open the data directory only to check it, so that a directory that was formatted but is now empty is
            // rejected before any node starts.
            drop(data_dir::DataDir::open(config)?);
        }
        configs.extend(added_nodes.into_iter().map(|(_, config)| config));
        active_plan.are_data_dirs_formatted = true;
        Ok(PreparedCluster { plan: active_plan, configs, recreated_ca_path })
    }

    /// Finds manually added nodes whose directories are in `cluster_dir`. Nodes that are already running are skipped.
    fn find_added_nodes(&self, cluster_dir: &Path) -> Vec<(PlannedNode, NodeConfig)> {
        let is_planned = |name: &String| self.nodes.iter().any(|node| node.name == *name);
        let unplanned_configs =
            load_node_configs(cluster_dir).into_iter().filter(|(name, _)| !is_planned(name));
        let added_nodes = unplanned_configs.filter_map(|(name, config)| {
            let node = PlannedNode::from_config(name, &config);
            let is_new_member = config.cluster.uuid == self.cluster
                && !self.nodes.iter().any(|other| other.id == node.id)
                && !self.region(&node.region).is_some_and(|region| region.is_removed);
            (is_new_member && data_dir::is_formatted(&config).unwrap_or(false)).then_some((node, config))
        });
        added_nodes.collect()
    }

    pub(super) fn save(&self, cluster_dir: &Path) -> Result<(), DevError> {
        let file = cluster_dir.join(CLUSTER_PLAN_FILE);
        let json_bytes = serde_json::to_vec_pretty(self).map_err(|e| io_error(&file)(e.into()))?;
        replace_file_atomically(&file, &json_bytes, FileReadAccess::SystemDefault).map_err(io_error(&file))
    }

    /// Writes a node's `node.toml` if it is missing. Otherwise keeps the file, and updates its zone, WAN, TLS and
    /// listener settings.
    pub(super) fn write_node_config(
        &self,
        node: &PlannedNode,
        cluster_dir: &Path,
    ) -> Result<NodeConfig, DevError> {
        let file = node.config_file(cluster_dir);
        let dir = node.dir(cluster_dir);
        std::fs::create_dir_all(&dir).map_err(io_error(&dir))?;
        if !file.exists() {
            let is_witness = self.region(&node.region).is_some_and(|region| region.is_witness);
            let tiering = if is_witness {
                TieringSection::default()
            } else {
                provision_bucket(cluster_dir, &node.region)?
            };
            let config = NodeConfig { tiering, ..self.build_config(node, &file) };
            config.validate()?;
            write_config(&config)?;
            return Ok(config);
        }
        let mut config = NodeConfig::load(&file)?;
        let planned_config = self.build_config(node, &file);
        // Compare an optional listener's addresses only if both `node.toml` and the plan have one. `node.toml` has none
        // if the listener is being enabled now, and the plan has none if the user added the listener by hand.
        let optional_setting = |key, found: Option<SocketAddr>, planned: Option<SocketAddr>| {
            let addresses =
                found.zip(planned).map(|(found, planned)| (found.to_string(), planned.to_string()));
            let (found, planned) = addresses.unwrap_or_default();
            (key, found, planned)
        };
        let immutable_settings = [
            ("node.id", config.node.id.to_string(), planned_config.node.id.to_string()),
            ("cluster.uuid", config.cluster.uuid.to_string(), planned_config.cluster.uuid.to_string()),
            ("listen.client", config.listen.client.to_string(), planned_config.listen.client.to_string()),
            ("listen.peer", config.listen.peer.to_string(), planned_config.listen.peer.to_string()),
            ("listen.admin", config.listen.admin.to_string(), planned_config.listen.admin.to_string()),
            optional_setting("listen.kafka", config.listen.kafka, planned_config.listen.kafka),
            optional_setting(
                "listen.schema_registry",
                config.listen.schema_registry,
                planned_config.listen.schema_registry,
            ),
        ];
        if let Some((key, found, expected)) =
            immutable_settings.into_iter().find(|(_, found, planned)| found != planned)
        {
            return Err(DevError::ConfigMismatch { file, key, found, expected });
        }
        let original_config = config.clone();
        if self.overwrites_zones {
            config.node.zone = self.zone_of(node);
        }
        config.listen.kafka = config.listen.kafka.or(planned_config.listen.kafka);
        config.listen.schema_registry =
            config.listen.schema_registry.or(planned_config.listen.schema_registry);
        if config.wan != self.wan_round_trip_times {
            config.wan.clone_from(&self.wan_round_trip_times);
            config.raft = config.raft.adjusted_for_rtt(self.wan_round_trip_times.max_round_trip());
        }
        if self.has_tls_and_auth && config.tls == TlsSection::default() {
            (config.tls, config.auth, config.cluster) =
                (planned_config.tls, planned_config.auth, planned_config.cluster);
            if self.is_in_added_region(node) {
                config.node.advertise_client = planned_config.node.advertise_client;
            }
        }
        if config != original_config {
            config.validate()?;
            write_config(&config)?;
        }
        Ok(config)
    }

    /// Returns the memory, storage and thread settings for a new node. They are reduced if regions have several nodes,
    /// because all nodes share one machine.
    fn resource_settings(&self) -> (LimitsSection, StorageSection, RuntimeSection) {
        if self.nodes.len() <= self.regions.len() {
            return Default::default();
        }
        let limits = LimitsSection {
            index_memory_bytes: ByteSize::from_mib(16),
            tail_bytes: ByteSize::from_mib(16),
            ..LimitsSection::default()
        };
        let storage =
            StorageSection { file_bytes: ByteSize::from_mib(16), stock: 1, ..StorageSection::default() };
        (limits, storage, RuntimeSection { workers: 1 })
    }

    fn build_config(&self, node: &PlannedNode, file: &Path) -> NodeConfig {
        let loopback_addr = |port: u16| SocketAddr::from(([127, 0, 0, 1], port));
        let regions = self.founding_regions();
        let nodes = self.nodes.iter().filter(|node| !self.is_in_added_region(node));
        let is_added = self.is_in_added_region(node);
        let (limits, storage, runtime) = self.resource_settings();
        NodeConfig {
            node: NodeSection {
                id: node.id,
                region: node.region.clone(),
                zone: self.zone_of(node),
                data: ".".into(),
                advertise_peer: is_added.then(|| loopback_url(node.peer_port)),
                advertise_client: is_added.then(|| self.endpoint(node)),
                advertise_kafka: None,
                region_peer_address: None,
            },
            cluster: ClusterSection {
                uuid: self.cluster,
                allow_founding: true,
                // Bootstrap without delay, because the cluster UUID is new and no existing cluster can have it.
                founding_delay: ConfigDuration::from_millis(0),
                founding_disks: Vec::new(),
                regions: regions
                    .map(|r| RegionEntry { id: r.id, name: r.name.clone(), shards: r.shard_count })
                    .collect(),
                nodes: nodes
                    .map(|n| NodeEntry {
                        id: n.id,
                        region: n.region.clone(),
                        peer: loopback_url(n.peer_port),
                        client: self.endpoint(n),
                    })
                    .collect(),
            },
            listen: ListenSection {
                client: loopback_addr(node.client_port),
                peer: loopback_addr(node.peer_port),
                admin: loopback_addr(node.admin_port),
                kafka: node.kafka_port.map(loopback_addr),
                schema_registry: node.schema_registry_port.map(loopback_addr),
                insecure_non_loopback: false,
                extra: Vec::new(),
            },
            tls: if self.has_tls_and_auth { security::tls_section() } else { TlsSection::default() },
            auth: AuthSection { required: self.has_tls_and_auth, ..AuthSection::default() },
            console: Default::default(),
            kafka: Default::default(),
            limits,
            storage,
            raft: RaftSection::default().adjusted_for_rtt(self.wan_round_trip_times.max_round_trip()),
            placement: Default::default(),
            wan: self.wan_round_trip_times.clone(),
            log: Default::default(),
            tiering: Default::default(),
            telemetry: Default::default(),
            runtime,
            file: file.to_owned(),
        }
    }

    /// Checks that every listener's port is currently free.
    pub(super) fn check_ports_free(&self) -> Result<(), DevError> {
        let remedy = "--base-port with a new --data directory";
        for node in &self.nodes {
            for (listener_name, port) in node.ports() {
                ports::check_port_free(port).map_err(|source| DevError::PortInUse {
                    port,
                    listener_name,
                    node: node.name.clone(),
                    remedy,
                    source,
                })?;
            }
        }
        Ok(())
    }
}

/// Returns the name and the configuration of each node directory in `cluster_dir`, ordered by name.
pub(super) fn load_node_configs(cluster_dir: &Path) -> Vec<(String, NodeConfig)> {
    let Ok(entries) = std::fs::read_dir(cluster_dir) else { return Vec::new() };
    let mut names: Vec<String> =
        entries.filter_map(|entry| entry.ok()?.file_name().into_string().ok()).collect();
    names.sort();
    let load = |name: String| {
        let config = NodeConfig::load(&cluster_dir.join(&name).join("node.toml")).ok()?;
        Some((name, config))
    };
    names.into_iter().filter_map(load).collect()
}

pub(super) fn format_data_dir_if_new(config: &NodeConfig) -> Result<(), DevError> {
    if !data_dir::is_formatted(config)? {
        // Format without authentication, so that nodes do not each create an owner key. The cluster has one shared
        // owner key.
        data_dir::format_data_dir(&NodeConfig { auth: AuthSection::default(), ..config.clone() })?;
    }
    Ok(())
}

fn write_config(config: &NodeConfig) -> Result<(), DevError> {
    let text = config.to_toml().map_err(|e| io_error(&config.file)(std::io::Error::other(e)))?;
    let text = format!(
        "# A node of a local cluster created by `meridian dev`. To start it manually: meridian serve \
         --config node.toml\n\n{text}"
    );
    replace_file_atomically(&config.file, text.as_bytes(), FileReadAccess::SystemDefault)
        .map_err(io_error(&config.file))
}

/// Returns the client, peer, admin and Kafka ports of `node_count` more nodes, continuing the pattern of a base port.
/// Returns `None` if no node follows that pattern, or if the ports would be too high.
pub(super) fn next_ports_from_base_port<'a>(
    nodes: impl Iterator<Item = &'a PlannedNode>,
    node_count: usize,
) -> Option<Vec<u16>> {
    let last_port = nodes
        .filter(|node| node.has_ports_from_base_port())
        .map(|node| usize::from(node.client_port))
        .max()?;
    let offsets = [0, PEER_PORT_OFFSET, ADMIN_PORT_OFFSET, KAFKA_PORT_OFFSET].map(usize::from);
    let ports = (1..=node_count).flat_map(|number| offsets.map(|offset| last_port + number + offset));
    ports.map(|port| u16::try_from(port).ok()).collect()
}

/// Assigns a schema registry port to each node that has none, avoiding `used_ports`. The port follows the pattern of the
/// base port if possible. Otherwise any free port is used, because the user has not asked for this listener.
pub(super) fn assign_schema_registry_ports(
    nodes: &mut [PlannedNode],
    used_ports: &[u16],
) -> Result<(), DevError> {
    let mut used_ports = used_ports.to_vec();
    used_ports.extend(nodes.iter().flat_map(PlannedNode::ports).map(|(_, port)| port));
    for node in nodes.iter_mut().filter(|node| node.schema_registry_port.is_none()) {
        let patterned_port = node.client_port.checked_add(SCHEMA_REGISTRY_PORT_OFFSET);
        let patterned_port = patterned_port
            .filter(|port| node.has_ports_from_base_port() && ports::check_port_free(*port).is_ok());
        // Try ports until one is not in `used_ports`, because a stopped node's ports look free. Each attempt reserves
        // its port, so no port is tried twice.
        let free_ports = std::iter::from_fn(|| ports::reserve_free_ports(1)?.pop());
        let port = patterned_port.into_iter().chain(free_ports).find(|port| !used_ports.contains(port));
        node.schema_registry_port = Some(port.ok_or(DevError::NoFreePorts(1))?);
        used_ports.extend(port);
    }
    Ok(())
}

/// Chooses each node's client, peer and admin ports.
fn choose_ports(base_port: Option<u16>, node_count: usize) -> Result<Vec<[u16; 3]>, DevError> {
    if let Some(base_port) = base_port {
        let highest_port = u32::from(base_port) + u32::from(ADMIN_PORT_OFFSET) + node_count as u32 - 1;
        if highest_port > u32::from(u16::MAX) || node_count > usize::from(PEER_PORT_OFFSET) || base_port == 0
        {
            return Err(DevError::BasePortTooHigh { base_port, node_count, last_port: highest_port });
        }
        return Ok((0..node_count as u16)
            .map(|i| [base_port + i, base_port + PEER_PORT_OFFSET + i, base_port + ADMIN_PORT_OFFSET + i])
            .collect());
    }
    let free_ports =
        ports::reserve_free_ports(3 * node_count).ok_or(DevError::NoFreePorts(3 * node_count))?;
    Ok(free_ports.as_chunks().0.to_vec())
}
