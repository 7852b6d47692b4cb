//! Test harness that runs catalog nodes in one process, connected by gRPC over loopback links that can be cut.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{SocketAddr, TcpListener};
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use meridian_metadata::catalog::{
    BootstrapCluster, Catalog, CatalogChange, Command, CommandOutcome, CreateStream, MAX_FEATURE_LEVEL,
    NodeRow, RegionRow, StreamRow, StreamSettings,
};
use meridian_metadata::{
    CatalogGroup, CatalogHandle, ConnectError, FatalErrorHandler, PeerChannels, RaftGroupConfig, RaftRole,
    RaftRouter,
};
use meridian_types::{ClusterUuid, DiskUuid, NodeId, RegionId, RegionName, StreamName, TenantId, Timestamp};
use meridian_wire::v1::RaftHeader;
use tempfile::TempDir;
use tokio::net::TcpSocket;
use tokio::runtime::{Builder, Runtime};
use tokio_stream::wrappers::TcpListenerStream;
use tonic::transport::{Channel, Endpoint, Server};
use uuid::Uuid;

pub const CLUSTER: ClusterUuid = ClusterUuid(Uuid::from_u128(0xC1));
/// Timeout for any wait in a test. It is generous so that tests pass on a loaded machine.
pub const TEST_TIMEOUT: Duration = Duration::from_secs(60);

/// Returns a valid header for a message from node 2 to node 1.
pub fn valid_raft_header() -> RaftHeader {
    RaftHeader {
        group: "catalog".into(),
        cluster_uuid: CLUSTER.to_string(),
        from_node: 2,
        from_disk: disk_uuid(2).to_string(),
        to_node: 1,
        to_disk: disk_uuid(1).to_string(),
        generation: 0,
        ..RaftHeader::default()
    }
}

pub fn disk_uuid(node: u32) -> DiskUuid {
    DiskUuid(Uuid::from_u128(0xD0 + u128::from(node)))
}

pub fn command_at(ms: u64, catalog_change: CatalogChange) -> Command {
    Command::new(Timestamp(ms), catalog_change)
}

pub fn create_stream_command(name: &str) -> Command {
    command_at(
        7,
        CatalogChange::CreateStream(CreateStream {
            tenant: TenantId::DEFAULT,
            name: StreamName::new(name).unwrap(),
            settings: StreamSettings { partitions: 4, ..StreamSettings::default() },
        }),
    )
}

pub async fn create_stream(handle: &CatalogHandle, name: &str) -> Arc<StreamRow> {
    match handle.propose(create_stream_command(name), TEST_TIMEOUT).await {
        Ok(Ok(CommandOutcome::StreamCreated { stream, .. })) => stream,
        other => panic!("{name}: {other:?}"),
    }
}

pub fn config(node: u32, dir: impl Into<PathBuf>) -> RaftGroupConfig {
    RaftGroupConfig {
        heartbeat_interval: Duration::from_millis(200),
        min_election_timeout: Duration::from_millis(1000),
        max_election_timeout: Duration::from_millis(2000),
        ..RaftGroupConfig::for_catalog(NodeId(node), disk_uuid(node), dir)
    }
}

/// The nodes' addresses and the links that are cut.
#[derive(Default)]
pub struct TestNetwork {
    addresses: Mutex<BTreeMap<NodeId, SocketAddr>>,
    cut_links: Mutex<BTreeSet<(NodeId, NodeId)>>,
}

impl TestNetwork {
    pub fn cut_links(&self, a: u32, b: u32) {
        let mut cut_links = self.cut_links.lock().unwrap();
        cut_links.insert((NodeId(a), NodeId(b)));
        cut_links.insert((NodeId(b), NodeId(a)));
    }

    pub fn heal(&self) {
        self.cut_links.lock().unwrap().clear();
    }

    pub fn set_address(&self, node: u32, address: SocketAddr) {
        self.addresses.lock().unwrap().insert(NodeId(node), address);
    }

    pub fn address(&self, node: u32) -> SocketAddr {
        self.addresses.lock().unwrap()[&NodeId(node)]
    }
}

pub struct NodeChannels {
    from: NodeId,
    network: Arc<TestNetwork>,
    cache: Mutex<BTreeMap<NodeId, Channel>>,
}

impl PeerChannels for NodeChannels {
    fn channel(&self, node: NodeId) -> Result<Channel, ConnectError> {
        let make_connect_error = |reason: &str| ConnectError { node, reason: reason.into() };
        if self.network.cut_links.lock().unwrap().contains(&(self.from, node)) {
            return Err(make_connect_error("cut"));
        }
        let address = *self
            .network
            .addresses
            .lock()
            .unwrap()
            .get(&node)
            .ok_or_else(|| make_connect_error("unknown"))?;
        Ok(self
            .cache
            .lock()
            .unwrap()
            .entry(node)
            .or_insert_with(|| {
                Endpoint::from_shared(format!("http://{address}"))
                    .unwrap()
                    .connect_timeout(Duration::from_secs(2))
                    .connect_lazy()
            })
            .clone())
    }
}

/// One node and its files.
pub struct TestNode {
    pub id: u32,
    pub config: RaftGroupConfig,
    net: Arc<TestNetwork>,
    _dir: TempDir,
    /// Reserves the node's port: the socket is bound but not listening, so the port is not reassigned while the node is
    /// down.
    _port: TcpSocket,
    running_node: Option<RunningNode>,
}

struct RunningNode {
    group: CatalogGroup,
    /// The gRPC server's runtime. It is shut down with the node, so that connections close as if the process had died.
    server_runtime: Runtime,
}

pub fn abort_on_fatal() -> FatalErrorHandler {
    Arc::new(|description| {
        // A panic would end only one task of the Raft runtime, and the test would continue.
        eprintln!("Raft failed: {description}");
        std::process::abort();
    })
}

impl TestNode {
    pub async fn new(id: u32, net: &Arc<TestNetwork>, configure: impl Fn(&mut RaftGroupConfig)) -> Self {
        let dir = TempDir::new().unwrap();
        let mut config = config(id, dir.path().join("catalog"));
        configure(&mut config);
        let reserved_socket = TcpSocket::new_v4().unwrap();
        reserved_socket.set_reuseaddr(true).unwrap();
        reserved_socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
        let listener = TcpListener::bind(reserved_socket.local_addr().unwrap()).unwrap();
        net.addresses.lock().unwrap().insert(NodeId(id), listener.local_addr().unwrap());
        let mut node =
            Self { id, config, net: Arc::clone(net), _dir: dir, _port: reserved_socket, running_node: None };
        node.run(listener).await;
        node
    }

    async fn run(&mut self, listener: TcpListener) {
        let channels =
            NodeChannels { from: NodeId(self.id), network: Arc::clone(&self.net), cache: Mutex::default() };
        let group =
            CatalogGroup::start(self.config.clone(), Arc::new(channels), abort_on_fatal()).await.unwrap();
        let service = RaftRouter::new(group.server(), None).into_service();
        let server_runtime = Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
        server_runtime.spawn(async move {
            listener.set_nonblocking(true).unwrap();
            let incoming = TcpListenerStream::new(tokio::net::TcpListener::from_std(listener).unwrap());
            Server::builder().add_service(service).serve_with_incoming(incoming).await.unwrap();
        });
        self.running_node = Some(RunningNode { group, server_runtime });
    }

    pub fn handle(&self) -> CatalogHandle {
        self.running_node.as_ref().expect("the node is down").group.handle()
    }

    /// Stops the node without notifying the others.
    pub async fn stop(&mut self) {
        if let Some(running) = self.running_node.take() {
            running.server_runtime.shutdown_background();
            running.group.close().await;
        }
    }

    pub async fn restart(&mut self) {
        let address = self.net.address(self.id);
        let start = Instant::now();
        let listener = loop {
            match TcpListener::bind(address) {
                Ok(listener) => break listener,
                Err(error) => assert!(start.elapsed() < TEST_TIMEOUT, "no way back to {address}: {error}"),
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        };
        self.run(listener).await;
    }

    pub fn is_up(&self) -> bool {
        self.running_node.is_some()
    }
}

pub fn make_genesis(net: &TestNetwork, nodes: &[u32]) -> BootstrapCluster {
    BootstrapCluster {
        cluster: CLUSTER,
        feature_level: MAX_FEATURE_LEVEL,
        regions: nodes
            .iter()
            .map(|&id| {
                RegionRow::at_first_incarnation(
                    RegionId(id as u16),
                    RegionName::new(format!("r{id}")).unwrap(),
                    16,
                )
            })
            .collect(),
        founders: nodes
            .iter()
            .map(|&id| NodeRow {
                id: NodeId(id),
                region: RegionId(id as u16),
                disk: disk_uuid(id),
                peer_address: net.address(id).to_string(),
                client_address: format!("http://127.0.0.1:{}", 8000 + id),
                max_feature_level: MAX_FEATURE_LEVEL,
                added_after_bootstrap: false,
                replaced_node: None,
            })
            .collect(),
    }
}

pub async fn start_nodes(
    count: u32,
    configure: impl Fn(&mut RaftGroupConfig),
) -> (Arc<TestNetwork>, Vec<TestNode>) {
    // RUST_LOG=openraft=debug shows what Raft does.
    let _ = tracing_subscriber::fmt()
        .with_env_filter(tracing_subscriber::EnvFilter::from_default_env())
        .with_test_writer()
        .try_init();
    let net = Arc::new(TestNetwork::default());
    let mut nodes = Vec::new();
    for id in 1..=count {
        nodes.push(TestNode::new(id, &net, &configure).await);
    }
    (net, nodes)
}

pub async fn bootstrap(net: &TestNetwork, nodes: &[TestNode]) {
    let ids: Vec<u32> = nodes.iter().map(|node| node.id).collect();
    let command = command_at(1, CatalogChange::BootstrapCluster(make_genesis(net, &ids)));
    nodes[0].handle().bootstrap(command, TEST_TIMEOUT).await.unwrap();
}

pub async fn start_cluster(
    count: u32,
    configure: impl Fn(&mut RaftGroupConfig),
) -> (Arc<TestNetwork>, Vec<TestNode>) {
    let (net, nodes) = start_nodes(count, configure).await;
    bootstrap(&net, &nodes).await;
    (net, nodes)
}

pub async fn wait_until(description: &str, mut condition: impl FnMut() -> bool) {
    let start = Instant::now();
    while !condition() {
        assert!(start.elapsed() < TEST_TIMEOUT, "not within {TEST_TIMEOUT:?}: {description}");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

/// Waits for a leader and returns its index in `nodes`.
pub async fn wait_for_leader(nodes: &[TestNode]) -> usize {
    let mut leader_index = None;
    wait_until("a leader", || {
        // Choose the leader with the highest term, because an isolated node may still consider itself leader of an
        // older term.
        leader_index = (0..nodes.len())
            .filter(|&i| nodes[i].is_up() && nodes[i].handle().status().role == RaftRole::Leader)
            .max_by_key(|&i| nodes[i].handle().status().term);
        leader_index.is_some()
    })
    .await;
    leader_index.unwrap()
}

/// Waits until all running nodes have the same state, and returns it.
pub async fn wait_for_convergence(nodes: &[TestNode]) -> Arc<Catalog> {
    let read_catalog_states = || -> Vec<Arc<Catalog>> {
        nodes.iter().filter(|node| node.is_up()).map(|node| node.handle().state()).collect()
    };
    wait_until("all have the same state", || {
        let catalog_states = read_catalog_states();
        catalog_states.windows(2).all(|pair| pair[0].to_bytes() == pair[1].to_bytes())
    })
    .await;
    read_catalog_states().remove(0)
}
