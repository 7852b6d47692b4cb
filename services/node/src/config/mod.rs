//! The node configuration file, `node.toml`.
//!
//! Unknown keys and settings that would have no effect are rejected. Errors name the file, the key and the fix.

mod auth;
mod console;
mod effective;
mod error;
mod extra_listener;
mod host_port;
mod log_level;
mod memory;
mod memory_fit;
mod peer_address_template;
mod telemetry;
mod tiering;
mod tls;
mod units;
mod validate;
mod wan_table;

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use meridian_types::limits::DEFAULT_SHARDS;
use meridian_types::{ClusterUuid, DiskUuid, NodeId, RegionId, RegionName, ZoneName};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

pub use auth::{AuthSection, OidcEntry};
pub use console::ConsoleSection;
pub use error::ConfigError;
pub use extra_listener::ExtraListener;
pub use host_port::{HostPort, HostPortError};
pub use log_level::{
    check_log_filter, expand_renamed_log_targets, format_known_log_targets, unknown_log_targets,
};
pub use memory::ClusterSize;
pub use memory_fit::{MIN_NODE_MEMORY, NonConfigurableLimits, ScalableLimits};
pub use peer_address_template::PeerAddressTemplate;
pub use telemetry::{MAX_TRACE_QUEUE_BYTES, OtlpProtocol, Secret, TelemetrySection};
pub use tiering::TieringSection;
pub use tls::{ClientTlsMode, PeerTlsMode, TlsSection};
pub use units::{ByteSize, ConfigDuration, UnitError};
pub use validate::MAX_FOUNDERS;
pub use wan_table::{WanRoundTripTable, WanTableError};

/// A node's configuration, as in its `node.toml`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct NodeConfig {
    /// This node's identity, data directory and advertised addresses.
    pub node: NodeSection,
    /// The cluster that this node belongs to, and how the cluster is bootstrapped.
    pub cluster: ClusterSection,
    /// Addresses that this node listens on.
    #[serde(default)]
    pub listen: ListenSection,
    /// TLS and mutual TLS (mTLS). A listener uses TLS if it has a certificate. The files are in PEM format, and are
    /// reloaded when they change.
    #[serde(default, skip_serializing_if = "is_default")]
    pub tls: TlsSection,
    /// Client authentication. Use the same values on all nodes.
    #[serde(default, skip_serializing_if = "is_default")]
    pub auth: AuthSection,
    /// The web console, which the admin listener serves at `/`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub console: ConsoleSection,
    /// Settings for Kafka clients, which connect to `listen.kafka`. Use the same values on all nodes.
    #[serde(default, skip_serializing_if = "is_default")]
    pub kafka: KafkaSection,
    /// Limits on memory use and on clients.
    #[serde(default, skip_serializing_if = "is_default")]
    pub limits: LimitsSection,
    /// The volume, which stores this node's events on disk.
    #[serde(default, skip_serializing_if = "is_default")]
    pub storage: StorageSection,
    /// Tiered storage: the bucket that holds the older events of streams with a local retention. Disabled unless `url`
    /// is set. Use the same values on all nodes of a region.
    #[serde(default, skip_serializing_if = "is_default")]
    pub tiering: TieringSection,
    /// Timeouts of the catalog's Raft group.
    #[serde(default, skip_serializing_if = "is_default")]
    pub raft: RaftSection,
    /// Shard placement: the Raft group that assigns the region's shard replicas and leaders to nodes. Use the same
    /// values on all nodes of a region.
    #[serde(default, skip_serializing_if = "is_default")]
    pub placement: PlacementSection,
    /// Simulated round-trip times between regions, for a local cluster on one machine: `us-eu = "80ms"`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub wan: WanRoundTripTable,
    /// Log level and format.
    #[serde(default, skip_serializing_if = "is_default")]
    pub log: LogSection,
    /// OpenTelemetry tracing: exports spans of sampled events to an OTLP collector. The `OTEL_…` environment variables
    /// override these settings.
    #[serde(default, skip_serializing_if = "is_default")]
    pub telemetry: TelemetrySection,
    /// Thread settings.
    #[serde(default, skip_serializing_if = "is_default")]
    pub runtime: RuntimeSection,
    /// The file that the configuration was loaded from. Relative paths are resolved from its directory.
    #[serde(skip)]
    pub file: PathBuf,
}

fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

/// `[node]`
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct NodeSection {
    /// Node id. It must be unique in the cluster and can never be reused, even after the node's disk is lost.
    #[schemars(with = "u32", example = 1)]
    pub id: NodeId,
    /// Name of the region that this node is in.
    #[schemars(with = "String", example = &"us")]
    pub region: RegionName,
    /// Availability zone or rack that this node is in. Replicas and voters are spread over the zones of a region.
    /// Defaults to the environment variable `MERIDIAN_NODE_ZONE`.
    #[serde(default, skip_serializing_if = "is_default")]
    #[schemars(with = "Option<String>", example = &"us-east-1a")]
    pub zone: Option<ZoneName>,
    /// Data directory. A relative path is resolved from the directory of this file.
    #[serde(default = "default_data_dir")]
    pub data: PathBuf,
    /// Address that other nodes use to reach this node, as `http://host:port`. Set it only on a node that joins an
    /// existing cluster; founders take their address from `cluster.nodes`.
    #[serde(default, skip_serializing_if = "is_default")]
    #[schemars(example = "http://10.0.0.4:7501")]
    pub advertise_peer: Option<String>,
    /// Address that clients use to reach this node, as `http://host:port`. Set it only on a node that joins an existing
    /// cluster.
    #[serde(default, skip_serializing_if = "is_default")]
    #[schemars(example = "http://10.0.0.4:7401")]
    pub advertise_client: Option<String>,
    /// Address advertised to Kafka clients, as `host:port`. Defaults to the host of this node's client address with the
    /// port of `listen.kafka`. If `listen.kafka` is bound to a different IP address than `listen.client`, it defaults
    /// to `listen.kafka` itself.
    #[serde(default, skip_serializing_if = "is_default")]
    #[schemars(with = "Option<String>", example = "10.0.0.4:9092")]
    pub advertise_kafka: Option<HostPort>,
    /// Address at which this node reaches the other nodes of its region, instead of their advertised peer addresses.
    /// `{id}` stands for the other node's id. Defaults to the environment variable `MERIDIAN_REGION_PEER_ADDRESS`.
    #[serde(default, skip_serializing_if = "is_default")]
    #[schemars(with = "Option<String>", example = &"http://node-{id}.internal:7501")]
    pub region_peer_address: Option<PeerAddressTemplate>,
}

fn default_data_dir() -> PathBuf {
    PathBuf::from(".")
}

/// `[cluster]`
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct ClusterSection {
    /// Unique id of the cluster, the same on all nodes. Nodes reject peers with a different UUID. Generate one with
    /// `uuidgen`, or read /proc/sys/kernel/random/uuid.
    #[schemars(with = "String", example = "replace with the output of uuidgen")]
    pub uuid: ClusterUuid,
    /// Whether this node may bootstrap a cluster when its disk is empty. Set it to false once the cluster is running,
    /// so that a founder that loses its disk cannot start a second cluster while the other nodes are unreachable.
    #[serde(default = "default_allow_founding")]
    pub allow_founding: bool,
    /// How long a founder with an empty disk listens for an existing cluster before it bootstraps a new one.
    #[serde(default = "default_founding_delay")]
    pub founding_delay: ConfigDuration,
    /// UUIDs of the disks that may bootstrap the cluster, as printed by `meridian format`. A founder that was formatted
    /// with `--if-empty` waits until its disk is listed, and rereads this key while it waits. Any other founder needs
    /// to be listed only if the list is not empty.
    #[serde(default, skip_serializing_if = "is_default")]
    #[schemars(with = "Vec<String>", example = ["0b6a1c2e-5d0f-4c57-9a53-7e2f8c41d9b0"])]
    pub founding_disks: Vec<DiskUuid>,
    /// The regions that the cluster is bootstrapped with.
    pub regions: Vec<RegionEntry>,
    /// The founders: the nodes that bootstrap the cluster and become the catalog's first voters. A node that joins
    /// later does not list itself, and may list only some of the founders; it contacts them to check that it has been
    /// admitted.
    pub nodes: Vec<NodeEntry>,
}

fn default_allow_founding() -> bool {
    true
}

/// Returns 3 seconds, which is long enough for a founder to receive three announcements from an existing cluster.
fn default_founding_delay() -> ConfigDuration {
    ConfigDuration::from_millis(3000)
}

/// `[[cluster.regions]]`
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct RegionEntry {
    /// Region id, starting at 1.
    #[schemars(with = "u16", example = 1)]
    pub id: RegionId,
    /// Region name.
    #[schemars(with = "String", example = &"us")]
    pub name: RegionName,
    /// Number of shards in the region's first incarnation.
    #[serde(default = "default_shard_count")]
    pub shards: u16,
}

fn default_shard_count() -> u16 {
    DEFAULT_SHARDS
}

/// `[[cluster.nodes]]`
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct NodeEntry {
    /// Node id.
    #[schemars(with = "u32", example = 1)]
    pub id: NodeId,
    /// Name of the region that the node is in.
    #[schemars(with = "String", example = &"us")]
    pub region: RegionName,
    /// Address that other nodes use to reach the node, as `http://host:port`.
    #[schemars(example = "http://127.0.0.1:7501")]
    pub peer: String,
    /// Address that clients use to reach the node, as `http://host:port`.
    #[schemars(example = "http://127.0.0.1:7401")]
    pub client: String,
}

/// The `[listen]` section: the addresses on which the node listens. By default, the node listens on loopback. The
/// client and peer ports default to the ports in the node's own addresses, if those addresses are on this machine.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct ListenSection {
    /// Listen address for gRPC and HTTP clients.
    pub client: SocketAddr,
    /// Listen address for other nodes.
    pub peer: SocketAddr,
    /// Listen address for the web console, health and readiness checks, and metrics.
    pub admin: SocketAddr,
    /// Listen address for Kafka clients. It uses the certificates, permissions and limits of the client listener.
    /// Disabled unless set.
    #[schemars(example = "127.0.0.1:9092")]
    pub kafka: Option<SocketAddr>,
    /// Listen address for the schema registry's REST API, which Confluent's serializers use. It uses the certificates
    /// and permissions of the client listener. Disabled unless set.
    #[schemars(example = "127.0.0.1:8081")]
    pub schema_registry: Option<SocketAddr>,
    /// Allows listeners on non-loopback addresses to accept unencrypted connections.
    #[serde(skip_serializing_if = "is_default")]
    pub insecure_non_loopback: bool,
    /// An optional listener for clients on another network. A client that connects to it is given each node's address
    /// for the listener of the same name. It uses the certificates, permissions and limits of the client listener.
    #[serde(skip_serializing_if = "is_default")]
    pub extra: Vec<ExtraListener>,
}

impl Default for ListenSection {
    fn default() -> Self {
        Self {
            client: SocketAddr::from(([127, 0, 0, 1], 7401)),
            peer: SocketAddr::from(([127, 0, 0, 1], 7501)),
            admin: SocketAddr::from(([127, 0, 0, 1], 7601)),
            kafka: None,
            schema_registry: None,
            insecure_non_loopback: false,
            extra: Vec::new(),
        }
    }
}

impl ListenSection {
    /// Returns each configured listener's name in `[listen]` and its address.
    pub fn named_addresses(&self) -> Vec<(&'static str, SocketAddr)> {
        let required_listeners = [("client", self.client), ("peer", self.peer), ("admin", self.admin)];
        let optional_listeners = [("kafka", self.kafka), ("schema_registry", self.schema_registry)];
        let extra_listeners = self
            .extra
            .iter()
            .flat_map(|extra| [("extra.client", extra.client), ("extra.kafka", extra.kafka)]);
        let enabled_listeners = optional_listeners
            .into_iter()
            .chain(extra_listeners)
            .filter_map(|(name, address)| Some((name, address?)));
        required_listeners.into_iter().chain(enabled_listeners).collect()
    }
}

/// The `[kafka]` section: settings of the Kafka listener. Use the same values on all nodes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct KafkaSection {
    /// Whether to create a topic automatically when a client refers to one that does not exist, like Kafka's
    /// `auto.create.topics.enable`. The stream gets 4 partitions in all regions, and the client needs permission to
    /// create it. A mistyped topic name also creates a stream.
    pub auto_create_topics: bool,
    /// Maximum `transaction.timeout.ms` that a producer may request, like Kafka's `transaction.max.timeout.ms`. Flink
    /// requests one hour. An abandoned transaction blocks the consumers of its partitions until it times out.
    pub max_transaction_timeout: ConfigDuration,
    /// Whether the offset reset after a gap applies only to the connection that reached the gap. No consumer can then
    /// skip events because of another one, but franz-go, kafkajs and kafka-go reread events or stop at a gap.
    /// If unset, clients other than Java and librdkafka are recognised by address and `client.id`, and `meridian check`
    /// warns.
    #[schemars(example = true)]
    pub gap_resets_per_connection: Option<bool>,
}

impl Default for KafkaSection {
    fn default() -> Self {
        Self {
            auto_create_topics: false,
            max_transaction_timeout: ConfigDuration::from_millis(15 * 60_000),
            gap_resets_per_connection: None,
        }
    }
}

/// `[limits]`
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct LimitsSection {
    /// Memory that the node may use, at least 256MiB. At startup, the node lowers the defaults of this section until its
    /// memory bound fits. Keys that you set keep their values. Defaults to the memory limit of the node's container or
    /// cgroup, if there is one.
    #[schemars(example = &"2GiB")]
    pub memory: Option<ByteSize>,
    /// Maximum total size of the publish requests in progress, across all clients. Further requests fail with
    /// `RESOURCE_EXHAUSTED`.
    pub publish_bytes_in_flight: ByteSize,
    /// Maximum number of open client connections. Further connections are closed immediately.
    pub connections: usize,
    /// HTTP/2 flow-control window: the number of bytes that a client may have in flight on one connection. A single
    /// request can use half of it.
    pub connection_window_bytes: ByteSize,
    /// Maximum number of concurrent requests, including streaming calls. Further requests fail with
    /// `RESOURCE_EXHAUSTED`.
    pub requests: usize,
    /// Maximum number of open subscriptions.
    pub subscribers: usize,
    /// Maximum total size of the batches being delivered to subscribers. At the limit, deliveries wait for earlier ones
    /// to complete.
    pub delivery_bytes_in_flight: ByteSize,
    /// How long a client may stop reading a response before its call is ended with an error. If the client does not
    /// read the error within the same time again, the call is reset.
    pub slow_reader: ConfigDuration,
    /// Maximum size of one read for a subscription. A larger batch is read on its own.
    pub subscriber_buffer_bytes: ByteSize,
    /// Memory limit for all latest-by-key reads together. Each reader uses 80 bytes per key.
    pub latest_by_key_bytes: ByteSize,
    /// Memory limit for the consumer groups and work queues that this node coordinates. Each leased or delayed event
    /// uses 230 bytes. At the limit, queues deliver no more events until some are acknowledged.
    pub group_bytes: ByteSize,
    /// Flow-control window of a link: the maximum bytes, across all shards, that the other region may have sent and
    /// this node has not yet stored. On a network with packet loss, a link transfers half of the window per round trip.
    pub link_credit_bytes: ByteSize,
    /// Maximum replication data in flight to each other node in the region, across all shards. At the limit, that
    /// node's replicas fall behind and catch up later.
    pub replication_bytes: ByteSize,
    /// Size of the in-memory cache of the newest frames, across all shards.
    pub tail_bytes: ByteSize,
    /// Memory for the index's cache and write buffers.
    pub index_memory_bytes: ByteSize,
    /// The limits that may be lowered to fit `memory`.
    #[serde(skip)]
    pub scalable: ScalableLimits,
    #[serde(skip)]
    pub internal: NonConfigurableLimits,
}

impl Default for LimitsSection {
    fn default() -> Self {
        Self {
            memory: None,
            publish_bytes_in_flight: ByteSize::from_mib(64),
            connections: 1024,
            connection_window_bytes: ByteSize::from_mib(1),
            requests: 2048,
            subscribers: 1024,
            delivery_bytes_in_flight: ByteSize::from_mib(64),
            slow_reader: ConfigDuration::from_millis(30_000),
            subscriber_buffer_bytes: ByteSize(256 << 10),
            latest_by_key_bytes: ByteSize::from_mib(128),
            group_bytes: ByteSize::from_mib(256),
            link_credit_bytes: ByteSize::from_mib(64),
            replication_bytes: ByteSize::from_mib(16),
            tail_bytes: ByteSize::from_mib(32),
            index_memory_bytes: ByteSize::from_mib(64),
            scalable: ScalableLimits::default(),
            internal: NonConfigurableLimits::default(),
        }
    }
}

impl LimitsSection {
    /// `link_credit_bytes` as a `usize`, for sizing windows and buffers.
    pub fn link_credit_bytes_usize(&self) -> usize {
        usize::try_from(self.link_credit_bytes.0).unwrap_or(usize::MAX)
    }
}

/// `[storage]`
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct StorageSection {
    /// Size of each volume file. The minimum is 16MiB.
    pub file_bytes: ByteSize,
    /// Maximum number of bytes in one write and sync to disk.
    pub max_round_bytes: ByteSize,
    /// Number of preallocated, zero-filled volume files to keep ready.
    pub stock: usize,
    /// Interval between checks for events whose retention has expired.
    pub retention_check_every: ConfigDuration,
    /// Maximum time until deleted events are removed from the disk. Most are removed sooner.
    pub dropped_leaves_within: ConfigDuration,
    /// Whether to overwrite volume files with zeros before deleting them, so that deleted events do not stay in free disk
    /// blocks. This writes up to one more byte for each byte stored. If unset, files are only deleted, and
    /// `meridian check` warns if a stream is compacted or restricted to some regions.
    #[schemars(example = true)]
    pub overwrite_deleted: Option<bool>,
    /// Maximum amount of this region's own expired events and replaced group state to retain until every other region has
    /// mirrored them. `0B` disables this. They are not retained when the disk is full.
    pub held_for_regions: ByteSize,
    /// Behaviour when the disk is full. `refuse` rejects publishes until space is available. `drop-oldest` frees space
    /// by deleting the oldest events early, from streams that have a retention limit.
    pub when_full: DiskFullAction,
    /// Maximum rate at which stored data is read in the background to find damage. `0B` turns scrubbing off.
    pub scrub_bytes_per_second: ByteSize,
    /// Time from the start of one scrub of all stored data to the start of the next.
    pub scrub_every: ConfigDuration,
}

/// Behaviour when the disk is full.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub enum DiskFullAction {
    /// Reject publishes until space is available.
    #[default]
    Refuse,
    /// Delete the oldest events early, from streams that have a retention limit.
    DropOldest,
}

impl Default for StorageSection {
    fn default() -> Self {
        Self {
            file_bytes: ByteSize::from_mib(64),
            max_round_bytes: ByteSize::from_mib(4),
            stock: 2,
            retention_check_every: ConfigDuration::from_millis(10_000),
            dropped_leaves_within: ConfigDuration::from_millis(24 * 3_600_000),
            overwrite_deleted: None,
            held_for_regions: ByteSize::from_mib(10 << 10),
            when_full: DiskFullAction::Refuse,
            scrub_bytes_per_second: ByteSize::from_mib(8),
            scrub_every: ConfigDuration::from_millis(7 * 24 * 3_600_000),
        }
    }
}

/// `[raft]`
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct RaftSection {
    /// Interval between heartbeats from the catalog's leader.
    pub heartbeat: ConfigDuration,
    /// Minimum election timeout: how long a voter waits without a heartbeat before it starts an election.
    pub election_min: ConfigDuration,
    /// Maximum election timeout.
    pub election_max: ConfigDuration,
    /// Enables `POST /raft/stop` and `/raft/start` on the admin listener, which stop and start Raft without stopping
    /// the node. For tests only.
    #[serde(skip_serializing_if = "is_default")]
    pub test_switch: bool,
    /// Bootstraps the cluster at this feature level, as if it had been upgraded. For tests only; no file can set it.
    #[serde(skip)]
    pub test_feature_level: Option<u32>,
}

impl RaftSection {
    /// The lowest usable `election_min` for this round-trip time, given that a Raft candidate waits for two consecutive
    /// round trips.
    pub fn min_election_timeout(round_trip: Duration) -> ConfigDuration {
        ConfigDuration::truncated_to_millis(round_trip * 5 / 2)
    }

    /// Raises the election timeouts if they are too short for `round_trip`.
    #[must_use]
    pub fn adjusted_for_rtt(self, round_trip: Duration) -> Self {
        let min_election_timeout = Self::min_election_timeout(round_trip);
        if self.election_min >= min_election_timeout {
            return self;
        }
        Self {
            election_min: min_election_timeout,
            election_max: self
                .election_max
                .max(ConfigDuration::truncated_to_millis(min_election_timeout.get() * 2)),
            ..self
        }
    }
}

impl Default for RaftSection {
    fn default() -> Self {
        Self {
            heartbeat: ConfigDuration::from_millis(500),
            election_min: ConfigDuration::from_millis(2000),
            election_max: ConfigDuration::from_millis(4000),
            test_switch: false,
            test_feature_level: None,
        }
    }
}

/// `[placement]`: settings for the region's placement Raft group and for its decisions about shards. Use the same
/// values on all nodes of a region.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct PlacementSection {
    /// Interval between heartbeats from the placement group's leader.
    pub heartbeat: ConfigDuration,
    /// Minimum election timeout: how long a node waits without a heartbeat before it starts an election.
    pub election_min: ConfigDuration,
    /// Maximum election timeout.
    pub election_max: ConfigDuration,
    /// How long a node may be unreachable before it is considered dead and other nodes take over as leaders of its
    /// shards.
    pub dead_after: ConfigDuration,
    /// How long a node may be dead before its replicas are recreated on other nodes.
    pub grace: ConfigDuration,
    /// Replication factor: the number of replicas of each shard, from 1 to 7. A region with fewer nodes has one replica
    /// per node. A shard needs a majority of its replicas, so prefer an odd number: 4 replicas tolerate no more
    /// failures than 3.
    pub replication: u8,
    /// Whether replacing lost nodes waits for `meridian region restore` or `meridian shard restore`, which can preview
    /// the loss, instead of starting the restore automatically.
    #[serde(skip_serializing_if = "is_default")]
    pub manual_restore: bool,
    /// Whether an automatic region restore starts new offsets above the old ones instead of at 0, like
    /// `meridian region restore --continue-offsets`. Applies from feature level 14.
    #[serde(skip_serializing_if = "is_default")]
    pub continue_offsets: bool,
}

impl Default for PlacementSection {
    fn default() -> Self {
        Self {
            heartbeat: ConfigDuration::from_millis(100),
            election_min: ConfigDuration::from_millis(400),
            election_max: ConfigDuration::from_millis(800),
            dead_after: ConfigDuration::from_millis(1000),
            grace: ConfigDuration::from_millis(300_000),
            replication: 3,
            manual_restore: false,
            continue_offsets: false,
        }
    }
}

/// `[log]`
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct LogSection {
    /// Log level, or `tracing` directives such as `info,meridian_mirror=debug`.
    pub level: String,
    /// Log format: one line of text or one JSON object per message.
    pub format: LogFormat,
}

impl Default for LogSection {
    fn default() -> Self {
        Self { level: "info".to_owned(), format: LogFormat::Text }
    }
}

/// Log format.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum LogFormat {
    /// Human-readable text.
    #[default]
    Text,
    /// One JSON object per line.
    Json,
}

/// `[runtime]`
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct RuntimeSection {
    /// Number of worker threads; 0 means one per CPU. The default is half of the CPUs, because the volume, the index
    /// and Raft have their own threads.
    #[schemars(extend("x-default" = "half of the CPUs"), example = 2)]
    pub workers: usize,
}

impl Default for RuntimeSection {
    fn default() -> Self {
        Self { workers: std::thread::available_parallelism().map_or(1, |cpus| (cpus.get() / 2).max(1)) }
    }
}

impl NodeConfig {
    /// Reads and validates a configuration file.
    ///
    /// # Errors
    /// [`ConfigError`] names the file, the key and the fix.
    pub fn load(file: &Path) -> Result<Self, ConfigError> {
        let toml_text = meridian_files::read_text_file(file)
            .map_err(|source| ConfigError::Read { file: file.to_owned(), source })?;
        Self::parse(file, &toml_text)
    }

    /// Parses and validates `toml_text`. `file` is used in error messages and to resolve relative paths.
    ///
    /// # Errors
    /// [`ConfigError`] if the text is not valid TOML or a setting is invalid.
    pub fn parse(file: &Path, toml_text: &str) -> Result<Self, ConfigError> {
        let mut config: Self = toml::from_str(toml_text)
            .map_err(|source| ConfigError::Parse { file: file.to_owned(), source: Box::new(source) })?;
        file.clone_into(&mut config.file);
        let raw_toml: toml::Table = toml_text.parse().unwrap_or_default();
        config.apply_default_ports(&raw_toml);
        config.apply_default_auth(&raw_toml);
        config.limits.scalable = ScalableLimits::not_set_in(&raw_toml);
        // Raise the election timeouts to suit the simulated latencies, because release 0.1.0 wrote configuration files
        // whose timeouts may be too short.
        config.raft = config.raft.adjusted_for_rtt(config.wan.max_round_trip());
        config.validate()?;
        Ok(config)
    }

    /// If `[listen]` omits the peer or client listener, takes its port from the matching advertised address. This
    /// applies only to loopback addresses, because any other may belong to a proxy with a different port. A single-node
    /// cluster keeps the standard ports, for compatibility.
    fn apply_default_ports(&mut self, raw_toml: &toml::Table) {
        if self.cluster.nodes.len() < 2 {
            return;
        }
        let is_configured =
            |key: &str| raw_toml.get("listen").is_some_and(|listen| listen.get(key).is_some());
        let (peer, client) = self.advertised_addresses();
        let listeners = [("peer", peer, &mut self.listen.peer), ("client", client, &mut self.listen.client)];
        for (key, address, listener) in listeners {
            let is_loopback =
                meridian_wire::endpoint_host(&address).is_ok_and(|host| validate::host_is_loopback(&host));
            let port: Option<u16> =
                address.trim_end_matches('/').rsplit_once(':').and_then(|(_, port)| port.parse().ok());
            if let Some(port) = port.filter(|_| is_loopback && !is_configured(key)) {
                listener.set_port(port);
            }
        }
    }

    /// Defaults `auth.required` to true if a listener other than the admin listener has a non-loopback address. This
    /// default does not apply to a configuration file that sets `insecure_non_loopback`, because such a file may have
    /// been written before Meridian had authentication.
    fn apply_default_auth(&mut self, raw_toml: &toml::Table) {
        let is_auth_configured = raw_toml.get("auth").is_some_and(|auth| auth.get("required").is_some());
        let is_exposed_listener =
            |(name, address): (&str, SocketAddr)| name != "admin" && !address.ip().is_loopback();
        let is_exposed = self.listen.named_addresses().into_iter().any(is_exposed_listener);
        if !is_auth_configured && is_exposed && !self.listen.insecure_non_loopback {
            self.auth.required = true;
        }
    }

    /// Serialises the configuration, omitting sections that have only default values.
    ///
    /// # Errors
    /// Fails if a path in the configuration is not valid UTF-8.
    pub fn to_toml(&self) -> Result<String, toml::ser::Error> {
        toml::to_string_pretty(self)
    }

    /// The resolved path of the data directory.
    pub fn data_dir(&self) -> PathBuf {
        let dir = self.file.parent().unwrap_or(Path::new(""));
        let dir = if dir.as_os_str().is_empty() { Path::new(".") } else { dir };
        if self.node.data == Path::new(".") { dir.to_owned() } else { dir.join(&self.node.data) }
    }

    /// Resolves `file` relative to the configuration file's directory.
    pub fn resolve_path(&self, file: &Path) -> PathBuf {
        self.file.parent().unwrap_or(Path::new("")).join(file)
    }

    /// Whether this node is one of the nodes that bootstrap the cluster.
    pub fn is_founder(&self) -> bool {
        self.cluster.nodes.iter().any(|n| n.id == self.node.id)
    }

    /// The addresses at which peers and clients reach this node, in that order.
    pub fn advertised_addresses(&self) -> (String, String) {
        match self.cluster.nodes.iter().find(|n| n.id == self.node.id) {
            Some(entry) => (entry.peer.clone(), entry.client.clone()),
            None => {
                let address_or_empty = |address: &Option<String>| address.clone().unwrap_or_default();
                (address_or_empty(&self.node.advertise_peer), address_or_empty(&self.node.advertise_client))
            }
        }
    }

    /// The address advertised to Kafka clients, or `None` if the Kafka listener is disabled.
    pub fn kafka_address(&self) -> Option<HostPort> {
        let listener = self.listen.kafka?;
        if let Some(advertised) = &self.node.advertise_kafka {
            return Some(advertised.clone());
        }
        // Avoid `localhost`, for which some clients try ::1 first.
        let client_host = meridian_wire::endpoint_host(&self.advertised_addresses().1)
            .ok()
            .filter(|client_host| client_host != "localhost");
        let (kafka_ip, client_ip) = (listener.ip(), self.listen.client.ip());
        let is_wildcard = kafka_ip.is_unspecified();
        // Advertise the client listener's host name to Kafka clients only if that name also reaches the Kafka
        // listener. The two listeners may be on different networks.
        let shares_client_host =
            is_wildcard || kafka_ip == client_ip || client_ip.is_unspecified() && !kafka_ip.is_loopback();
        let client_host = client_host.filter(|_| shares_client_host);
        let format_listener_host = || if is_wildcard { "127.0.0.1".to_owned() } else { kafka_ip.to_string() };
        Some(HostPort { host: client_host.unwrap_or_else(format_listener_host), port: listener.port() })
    }

    /// Number of other founders in this node's region.
    pub fn region_peer_count(&self) -> usize {
        self.cluster.nodes.iter().filter(|n| n.region == self.node.region && n.id != self.node.id).count()
    }

    pub fn region_by_name(&self, name: &RegionName) -> Option<&RegionEntry> {
        self.cluster.regions.iter().find(|r| r.name == *name)
    }
}

#[cfg(test)]
mod extra_listener_tests;
#[cfg(test)]
mod tests;
#[cfg(test)]
pub(crate) mod tests_support;
