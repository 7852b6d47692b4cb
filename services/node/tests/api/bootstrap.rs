//! Tests of cluster bootstrap: a founder that lost its disk, a second bootstrap, and a replacement at a dead node's
//! addresses.

use std::time::{Duration, Instant};

use meridian_access::{ApiKey, KeyId};
use meridian_node::config::{ConfigDuration, NodeConfig};
use meridian_node::data_dir::{self, DataDirError, FormatOptions};
use meridian_node::{ServeError, owner_key, serve};
use meridian_sdk::{Client, ClientOptions};
use meridian_wire::v1::cluster_service_client::ClusterServiceClient;
use meridian_wire::{ApiError, BOOTSTRAP_ID_KEY, Reason, v1};
use tempfile::TempDir;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;
use tonic::Request;
use tonic::transport::{Channel, Endpoint};
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::health_client::HealthClient;

use crate::support::{TEST_TIMEOUT, api_error, wait_until};

/// One region with ports for three nodes, of which the first `founders` bootstrap it.
struct TestCluster {
    uuid: uuid::Uuid,
    founder_count: usize,
    ports: Vec<u16>,
}

impl TestCluster {
    fn new(founder_count: usize) -> Self {
        Self {
            uuid: uuid::Uuid::new_v4(),
            founder_count,
            ports: meridian_node::ports::reserve_free_ports(9).unwrap(),
        }
    }

    /// Returns the client, peer and admin addresses of one node. `slot` (1, 2 or 3) selects which of the three sets of
    /// ports to use.
    fn addresses(&self, slot: usize) -> [String; 3] {
        [0, 1, 2].map(|listener| format!("127.0.0.1:{}", self.ports[3 * (slot - 1) + listener]))
    }

    /// Creates node `id` with a freshly formatted disk. The node listens on the addresses reserved for node number
    /// `slot`, which may differ from `id`.
    fn format_node(&self, id: usize, slot: usize) -> BootstrapNode {
        self.format_node_with(id, slot, &FormatOptions::default())
    }

    fn format_node_with(&self, id: usize, slot: usize, options: &FormatOptions) -> BootstrapNode {
        let format_founder_entry = |id: usize| {
            let [client, peer, _] = self.addresses(id);
            format!("{{ id = {id}, region = 'us', peer = 'http://{peer}', client = 'http://{client}' }}")
        };
        let founders = (1..=self.founder_count).map(format_founder_entry).collect::<Vec<_>>().join(", ");
        let (uuid, [client, peer, admin]) = (self.uuid, self.addresses(slot));
        let advertise_settings = if id > self.founder_count {
            format!("advertise_peer = 'http://{peer}'\nadvertise_client = 'http://{client}'")
        } else {
            String::new()
        };
        let config_toml = format!(
            "[node]\nid = {id}\nregion = 'us'\n{advertise_settings}
             [cluster]\nuuid = '{uuid}'\nregions = [{{ id = 1, name = 'us', shards = 1 }}]\nnodes = [{founders}]
             [listen]\nclient = '{client}'\npeer = '{peer}'\nadmin = '{admin}'
             [storage]\nfile_bytes = '16MiB'\n"
        );
        let disk = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
        let config = NodeConfig::parse(&disk.path().join("node.toml"), &config_toml).unwrap();
        data_dir::format_with_options(&config, options).unwrap();
        BootstrapNode { config, running_task: None, _disk: disk }
    }

    /// Starts node 1 alone and adds node 2, which does not vote and so sends no Raft traffic of its own.
    async fn start_two_nodes(&self) -> (BootstrapNode, BootstrapNode) {
        let (mut founder, mut added_node) = (self.format_node(1, 1), self.format_node(2, 2));
        founder.config.cluster.founding_delay = ConfigDuration::from_millis(0);
        founder.start();
        founder.wait_until_ready().await;
        founder.add_to_cluster(&added_node, 0).await;
        added_node.start();
        added_node.wait_until_ready().await;
        (founder, added_node)
    }
}

struct BootstrapNode {
    config: NodeConfig,
    running_task: Option<(CancellationToken, JoinHandle<Result<(), ServeError>>)>,
    _disk: TempDir,
}

impl BootstrapNode {
    fn start(&mut self) {
        let stop_token = CancellationToken::new();
        self.running_task =
            Some((stop_token.clone(), tokio::spawn(Box::pin(serve(self.config.clone(), stop_token)))));
    }

    async fn wait_for_exit(&mut self) -> Result<(), ServeError> {
        let (_, task) = self.running_task.take().expect("the node was started");
        tokio::time::timeout(TEST_TIMEOUT, task).await.expect("the node exits in time").unwrap()
    }

    async fn stop(&mut self) {
        self.running_task.as_ref().expect("the node was started").0.cancel();
        self.wait_for_exit().await.unwrap();
    }

    fn channel(&self) -> Channel {
        Endpoint::from_shared(self.config.advertised_addresses().1).unwrap().connect_lazy()
    }

    async fn is_ready_within(&self, timeout: Duration) -> bool {
        let wait_for_serving = async {
            loop {
                let mut health = HealthClient::new(self.channel());
                let response = health.check(HealthCheckRequest { service: String::new() }).await;
                if response.is_ok_and(|response| response.into_inner().status() == ServingStatus::Serving) {
                    return;
                }
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
        };
        tokio::time::timeout(timeout, wait_for_serving).await.is_ok()
    }

    async fn wait_until_ready(&self) {
        assert!(self.is_ready_within(TEST_TIMEOUT).await, "node {} is not ready", self.config.node.id);
    }

    /// Returns the admin listener's response for `path`, or an empty string if the node is not listening.
    async fn http_get(&self, path: &str) -> String {
        let mut response = String::new();
        if let Ok(mut admin) = tokio::net::TcpStream::connect(self.config.listen.admin).await {
            let request = format!("GET {path} HTTP/1.1\r\nhost: x\r\nconnection: close\r\n\r\n");
            admin.write_all(request.as_bytes()).await.unwrap();
            admin.read_to_string(&mut response).await.unwrap();
        }
        response
    }

    async fn add_to_cluster(&self, node: &BootstrapNode, replaces: u32) {
        let (peer, client) = node.config.advertised_addresses();
        let request = v1::AddNodeRequest {
            node: node.config.node.id.0,
            region: "us".into(),
            disk_uuid: data_dir::read_identity(&node.config).unwrap().disk.to_string(),
            peer,
            client,
            replaces,
            ..v1::AddNodeRequest::default()
        };
        ClusterServiceClient::new(self.channel()).add_node(request).await.unwrap();
    }

    async fn node_ids(&self) -> Vec<u32> {
        let response =
            ClusterServiceClient::new(self.channel()).get_topology(v1::GetTopologyRequest {}).await;
        response.unwrap().into_inner().nodes.iter().map(|node| node.id).collect()
    }

    /// Calls the node and returns the bootstrap id in the response's metadata. The request carries `known_id`, as a
    /// request from a client that has connected before would.
    async fn fetch_bootstrap_id(&self, known_id: Option<&str>) -> Result<String, Reason> {
        let mut request = Request::new(v1::GetTopologyRequest {});
        if let Some(known_id) = known_id {
            request.metadata_mut().insert(BOOTSTRAP_ID_KEY, known_id.parse().unwrap());
        }
        let response = ClusterServiceClient::new(self.channel()).get_topology(request).await;
        let response = response.map_err(|status| api_error(status).reason)?;
        Ok(response.metadata().get(BOOTSTRAP_ID_KEY).unwrap().to_str().unwrap().to_owned())
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn wiped_founder_does_not_bootstrap_while_cluster_runs() {
    simulate!();
    let cluster = TestCluster::new(1);
    let (mut founder, mut added_node) = cluster.start_two_nodes().await;
    founder.stop().await;
    let mut wiped_founder = cluster.format_node(1, 1);
    wiped_founder.start();
    assert!(!wiped_founder.is_ready_within(wiped_founder.config.cluster.founding_delay.get() * 2).await);
    // `stop` also checks the result: it would fail if the wiped node had bootstrapped a second cluster.
    wiped_founder.stop().await;
    added_node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn second_bootstrap_rejects_old_clients_and_stops_on_contact() {
    let cluster = TestCluster::new(1);
    let (mut founder, mut added_node) = cluster.start_two_nodes().await;
    let first_bootstrap_id = founder.fetch_bootstrap_id(None).await.unwrap();
    assert_eq!(
        added_node.fetch_bootstrap_id(Some(&first_bootstrap_id)).await,
        Ok(first_bootstrap_id.clone())
    );
    added_node.stop().await;
    founder.stop().await;

    let mut wiped_founder = cluster.format_node(1, 1);
    wiped_founder.config.cluster.founding_delay = ConfigDuration::from_millis(0);
    wiped_founder.start();
    wiped_founder.wait_until_ready().await;
    assert_eq!(wiped_founder.fetch_bootstrap_id(Some(&first_bootstrap_id)).await, Err(Reason::NotReady));
    assert!(wiped_founder.fetch_bootstrap_id(Some("another-cluster/1")).await.is_ok());

    added_node.start();
    let error = wiped_founder.wait_for_exit().await.unwrap_err().to_string();
    assert!(error.contains("same UUID as the original cluster, which node 2 belongs to"), "{error}");
    added_node.stop().await;
    wiped_founder.start();
    assert!(matches!(
        wiped_founder.wait_for_exit().await,
        Err(ServeError::DataDir(DataDirError::Superseded { .. }))
    ));
}

#[tokio::test(flavor = "multi_thread")]
async fn any_founder_can_forbid_bootstrap() {
    simulate!();
    for forbidding_index in [0, 1] {
        let cluster = TestCluster::new(2);
        let mut nodes = [cluster.format_node(1, 1), cluster.format_node(2, 2)];
        nodes[forbidding_index].config.cluster.allow_founding = false;
        for node in &mut nodes {
            node.config.cluster.founding_delay = ConfigDuration::from_millis(0);
            node.start();
        }
        assert!(!nodes[0].is_ready_within(Duration::from_secs(3)).await);
        for node in &mut nodes {
            node.stop().await;
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn replacement_reuses_dead_node_addresses() {
    let cluster = TestCluster::new(3);
    let mut nodes = [1, 2, 3].map(|id| cluster.format_node(id, id));
    for node in &mut nodes {
        node.config.cluster.founding_delay = ConfigDuration::from_millis(0);
        node.start();
    }
    for node in &nodes {
        node.wait_until_ready().await;
    }
    nodes[2].stop().await;
    nodes[2] = cluster.format_node(4, 3);
    nodes[0].add_to_cluster(&nodes[2], 3).await;
    nodes[2].start();
    nodes[2].wait_until_ready().await;
    let start = Instant::now();
    while nodes[0].node_ids().await != [1, 2, 4] {
        assert!(start.elapsed() < TEST_TIMEOUT, "node 3 is not removed");
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    for node in &mut nodes {
        node.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn waiting_founder_reports_missing_node() {
    simulate!();
    let cluster = TestCluster::new(2);
    let mut nodes = [1, 2].map(|id| cluster.format_node(id, id));
    for node in &mut nodes {
        node.config.cluster.founding_delay = ConfigDuration::from_millis(0);
    }
    nodes[0].start();
    let mut client = ClusterServiceClient::new(nodes[0].channel());
    wait_until("a call is refused with the reason", async || {
        let status = client.get_topology(v1::GetTopologyRequest {}).await.unwrap_err();
        ApiError::from_status(&status).is_some_and(|error| {
            error.reason == Reason::NotReady && error.message.contains("waiting for node 2")
        })
    })
    .await;

    let response = nodes[0].http_get("/readyz").await;
    assert!(response.starts_with("HTTP/1.1 503") && response.contains("waiting for node 2"), "{response}");
    assert!(!response.contains("127.0.0.1"), "an unauthenticated caller learns no addresses: {response}");

    nodes[1].start();
    wait_until("the same client is served", async || {
        client.get_topology(v1::GetTopologyRequest {}).await.is_ok()
    })
    .await;
    for node in &mut nodes {
        node.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn unattended_founders_wait_until_their_disks_are_listed() {
    let cluster = TestCluster::new(2);
    let options = FormatOptions { is_auto_format: true, first_owner_key: None };
    let mut nodes = [1, 2].map(|id| cluster.format_node_with(id, id, &options));
    let disks = nodes.each_ref().map(|node| data_dir::read_identity(&node.config).unwrap().disk);
    let list_disks_in_file = |node: &BootstrapNode| {
        let mut config = node.config.clone();
        config.cluster.founding_disks = disks.to_vec();
        std::fs::write(&config.file, config.to_toml().unwrap()).unwrap();
    };
    for node in &mut nodes {
        node.config.cluster.founding_delay = ConfigDuration::from_millis(0);
        node.start();
    }
    for node in &nodes {
        wait_until("the founder waits for its disk to be listed", async || {
            node.http_get("/readyz").await.contains("waiting for cluster.founding_disks")
        })
        .await;
    }
    list_disks_in_file(&nodes[0]);
    wait_until("the unlisted founder holds up the listed one", async || {
        nodes[0].http_get("/readyz").await.contains("waiting for node 2")
    })
    .await;
    list_disks_in_file(&nodes[1]);
    for node in &nodes {
        node.wait_until_ready().await;
    }
    for node in &mut nodes {
        node.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn founders_share_a_first_owner_key_that_stays_revoked() {
    let (cluster, first_key) = (TestCluster::new(3), ApiKey::new(KeyId(7), [7; 32]));
    let options = FormatOptions { is_auto_format: false, first_owner_key: Some(first_key.clone()) };
    let mut nodes = [1, 2, 3].map(|id| cluster.format_node_with(id, id, &options));
    let pending_key_file = nodes[2].config.data_dir().join("first-owner.key.waiting");
    let pending_key = std::fs::read(&pending_key_file).unwrap();
    for node in &mut nodes {
        node.config.cluster.founding_delay = ConfigDuration::from_millis(0);
        node.config.auth.required = true;
        node.start();
    }
    for node in &nodes {
        node.wait_until_ready().await;
        wait_until("the key is registered", async || !owner_key::has_pending_owner_key(&node.config)).await;
    }
    let endpoint = nodes[0].config.advertised_addresses().1;
    let admin_with = |key: &ApiKey| {
        Client::connect(vec![endpoint.clone()], ClientOptions::default()).unwrap().with_api_key(key).admin()
    };
    assert_eq!(admin_with(&first_key).list_api_keys().await.unwrap().len(), 1);
    let second_key = admin_with(&first_key).create_api_key("user:owner", 0).await.unwrap().secret;
    let owner = admin_with(&second_key.parse().unwrap());
    assert!(owner.revoke_api_key(&first_key.id().to_string()).await.unwrap());

    // Node 3 starts as if it had been down ever since the bootstrap, with the key still pending.
    nodes[2].stop().await;
    std::fs::write(&pending_key_file, pending_key).unwrap();
    nodes[2].start();
    wait_until("the key is discarded", async || !pending_key_file.exists()).await;
    wait_until("only the second key exists", async || {
        owner.list_api_keys().await.is_ok_and(|keys| keys.len() == 1)
    })
    .await;
    assert!(admin_with(&first_key).who_am_i().await.is_err());
    for node in &mut nodes {
        node.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn node_runs_with_limits_lowered_to_fit_its_memory() {
    let mut node = TestCluster::new(1).format_node(1, 1);
    node.config.cluster.founding_delay = ConfigDuration::from_millis(0);
    node.config.limits.memory = Some("1536MiB".parse().unwrap());
    node.start();
    node.wait_until_ready().await;
    let metrics = node.http_get("/metrics").await;
    let bound = metrics.lines().find_map(|line| line.strip_prefix("meridian_memory_bound_bytes "));
    let bound_mib = bound.unwrap().parse::<u64>().unwrap() >> 20;
    assert!((1280..=1536).contains(&bound_mib), "{bound_mib} MiB");
    node.stop().await;
}
