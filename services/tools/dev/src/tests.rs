//! Tests for local cluster management, using fake nodes that only report readiness.

use std::path::Path;

use meridian_node::certificates::CertificateAuthorityDir;
use meridian_node::config::ByteSize;
use meridian_node::lock::LockError;
use meridian_node::ports;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpListener;
use tokio::sync::mpsc;

use super::*;

/// A node that serves only `/readyz`. It exits when cancelled, or when a file named `die` appears in its directory.
async fn fake_node(config: NodeConfig, stop: CancellationToken) -> Result<(), NodeError> {
    let listener = TcpListener::bind(config.listen.admin).await?;
    // Simulate the catalog's registration of the owner's API key, by deleting the file that marks the key as pending.
    let _ = std::fs::remove_file(config.data_dir().join("owner.key.waiting"));
    loop {
        tokio::select! {
            () = stop.cancelled() => return Ok(()),
            () = tokio::time::sleep(Duration::from_millis(20)) => {
                if config.data_dir().join("die").exists() {
                    return Err("told to die".into());
                }
            }
            accepted = listener.accept() => {
                // Clients that disconnect or send nothing must not affect the node.
                let Ok((mut stream, _)) = accepted else { continue };
                tokio::spawn(async move {
                    let mut request = [0; 256];
                    let _ = stream.read(&mut request).await;
                    let response = b"HTTP/1.1 200 OK\r\ncontent-length: 0\r\nconnection: close\r\n\r\n";
                    let _ = stream.write_all(response).await;
                });
            }
        }
    }
}

fn in_process_launcher() -> NodeLauncher {
    NodeLauncher::InProcess(Arc::new(|config, stop| Box::pin(fake_node(config, stop))))
}

/// Writes an executable script through a child process. If this process opened the file, a child forked by another test
/// could inherit the write handle, and the script could not be executed while that handle is open.
fn write_script(path: &Path, text: &str) {
    let shell_args = ["-c", "printf %s \"$1\" >\"$0\" && chmod 755 \"$0\"", path.to_str().unwrap(), text];
    assert!(std::process::Command::new("sh").args(shell_args).status().unwrap().success());
}

/// Returns a launcher that starts this test binary in place of `meridian serve --config X`. The binary then runs only
/// the test `as_a_process`, which acts as the node.
fn process_launcher(dir: &Path) -> NodeLauncher {
    let exe = dir.join("fake-meridian");
    let test_binary = std::env::current_exe().unwrap();
    let script = format!(
        "#!/bin/sh\nset -u\nexport FAKE_NODE=\"$3\"\nexec '{}' --exact tests::as_a_process --nocapture\n",
        test_binary.display()
    );
    write_script(&exe, &script);
    NodeLauncher::Processes { exe }
}

/// Acts as a fake node when launched by [`child_process_launcher`], and does nothing otherwise.
#[tokio::test]
async fn as_a_process() {
    let Ok(config) = std::env::var("FAKE_NODE") else { return };
    let config = NodeConfig::load(Path::new(&config)).unwrap();
    let stop = CancellationToken::new();
    let mut sigterm = tokio::signal::unix::signal(tokio::signal::unix::SignalKind::terminate()).unwrap();
    let stop_token = stop.clone();
    tokio::spawn(async move {
        sigterm.recv().await;
        stop_token.cancel();
    });
    // Stop when stdin closes, like `--until-stdin-ends`.
    let stop_on_stdin_close = stop.clone();
    std::thread::spawn(move || {
        let _ = std::io::copy(&mut std::io::stdin(), &mut std::io::sink());
        stop_on_stdin_close.cancel();
    });
    let dir = config.data_dir();
    fake_node(config, stop).await.unwrap();
    std::fs::write(dir.join("drained"), "").unwrap();
}

fn test_options(dir: &Path) -> DevOptions {
    DevOptions { ready_timeout: Duration::from_secs(20), ..DevOptions::new(dir) }
}

fn region_names(names: &[&str]) -> Option<Vec<RegionName>> {
    Some(names.iter().map(|n| RegionName::new(*n).unwrap()).collect())
}

type DevEventReceiver = mpsc::UnboundedReceiver<DevEvent>;

async fn start_cluster(
    options: DevOptions,
    launcher: NodeLauncher,
) -> Result<(LocalCluster, DevEventReceiver), DevError> {
    let (sender, events) = mpsc::unbounded_channel();
    LocalCluster::start(options, launcher, sender).await.map(|local_cluster| (local_cluster, events))
}

async fn wait_for_event(events: &mut DevEventReceiver, predicate: impl Fn(&DevEvent) -> bool) -> DevEvent {
    let next_matching_event = async {
        loop {
            let event = events.recv().await.expect("the cluster is still running");
            if predicate(&event) {
                return event;
            }
        }
    };
    tokio::time::timeout(Duration::from_secs(20), next_matching_event).await.expect("in time")
}

#[tokio::test]
async fn second_run_resumes_same_cluster() {
    let dir = tempfile::tempdir().unwrap();
    let wan: WanRoundTripTable = "us-eu=80ms".parse().unwrap();
    let dev_options = DevOptions { wan_round_trip_times: Some(wan.clone()), ..test_options(dir.path()) };
    let (local_cluster, _events) = start_cluster(dev_options, in_process_launcher()).await.unwrap();
    let first_plan = local_cluster.plan().clone();
    assert_eq!(ClusterFile::read(local_cluster.cluster_file_path()).unwrap(), local_cluster.cluster_file());
    let actual_region_names: Vec<_> =
        local_cluster.cluster_file().regions.iter().map(|r| r.name.to_string()).collect();
    assert_eq!(actual_region_names, ["us", "eu", "ap"]);
    let us_node = &local_cluster.cluster_file().regions[0].nodes[0];
    assert_eq!(us_node.pid, std::process::id());
    assert_eq!(us_node.endpoint, first_plan.endpoint(&first_plan.nodes[0]));
    let config = NodeConfig::load(&Path::new(&us_node.dir).join("node.toml")).unwrap();
    assert_eq!(config.wan, wan);
    assert_eq!(config.listen.client.port(), first_plan.nodes[0].client_port);
    local_cluster.stop().await;

    // Manual edits to `node.toml` survive the next run.
    let file = dir.path().join("us-1/node.toml");
    let text = std::fs::read_to_string(&file).unwrap();
    std::fs::write(&file, format!("{text}\n[limits]\nsubscribers = 7\n")).unwrap();
    let (local_cluster, _events) =
        start_cluster(test_options(dir.path()), in_process_launcher()).await.unwrap();
    assert_eq!(local_cluster.plan(), &first_plan);
    local_cluster.stop().await;
    assert_eq!(NodeConfig::load(&file).unwrap().limits.subscribers, 7);

    // Round-trip times may be changed on a later run.
    let dev_options =
        DevOptions { wan_round_trip_times: Some("us-ap=150ms".parse().unwrap()), ..test_options(dir.path()) };
    let (local_cluster, _events) = start_cluster(dev_options, in_process_launcher()).await.unwrap();
    local_cluster.stop().await;
    let config = NodeConfig::load(&file).unwrap();
    assert_eq!(config.wan, "us-ap=150ms".parse().unwrap());
    assert_eq!(config.limits.subscribers, 7);
}

#[tokio::test]
async fn kafka_listeners_stay_enabled() {
    let dir = tempfile::tempdir().unwrap();
    let run_cluster_once = async |enable_kafka| {
        let dev_options = DevOptions {
            enable_kafka,
            regions: region_names(&["us"]),
            nodes_per_region: Some(2),
            ..test_options(dir.path())
        };
        let (local_cluster, _events) = start_cluster(dev_options, in_process_launcher()).await.unwrap();
        let plan = local_cluster.plan().clone();
        let nodes = local_cluster.cluster_file().regions.remove(0).nodes;
        local_cluster.stop().await;
        (plan, nodes.into_iter().map(|node| node.kafka_address).collect::<Vec<_>>())
    };
    let config = || NodeConfig::load(&dir.path().join("us-2/node.toml")).unwrap();
    assert_eq!(run_cluster_once(false).await.1, [None, None]);
    assert_eq!(config().listen.kafka, None);
    let (plan, addresses) = run_cluster_once(true).await;
    let mut ports: Vec<u16> =
        plan.nodes.iter().flat_map(|node| [node.client_port, node.kafka_port.unwrap()]).collect();
    ports.sort_unstable();
    ports.dedup();
    assert_eq!(ports.len(), 4, "each has its own");
    assert_eq!(config().listen.kafka.map(|address| address.to_string()), addresses[1]);
    assert_eq!(run_cluster_once(false).await, (plan, addresses), "the plan and addresses are unchanged");
}

#[tokio::test]
async fn nodes_take_zones_in_turn_and_keep_them_until_others_are_given() {
    let dir = tempfile::tempdir().unwrap();
    for (zones, expected) in
        [(None, ""), (Some("a,b"), "abaaba"), (None, "abaaba"), (Some("a,b,c"), "abcabc")]
    {
        let options = DevOptions {
            regions: region_names(&["us", "eu"]),
            nodes_per_region: Some(3),
            zones: zones.map(|names: &str| names.split(',').map(|name| name.parse().unwrap()).collect()),
            ..test_options(dir.path())
        };
        let (cluster, _events) = start_cluster(options, in_process_launcher()).await.unwrap();
        let nodes = cluster.cluster_file().regions.into_iter().flat_map(|region| region.nodes);
        let actual: String = nodes.filter_map(|node| Some(node.zone?.to_string())).collect();
        assert_eq!(actual, expected, "--zones {zones:?}");
        cluster.stop().await;
    }
}

#[test]
fn schema_registry_port_follows_the_base_port_unless_it_is_in_use() {
    let registry_port = |occupied_port: u16, peer_offset: u16| {
        let client_port = occupied_port - 400;
        let mut nodes = [PlannedNode {
            id: meridian_types::NodeId(1),
            name: "us-1".to_owned(),
            region: RegionName::new("us").unwrap(),
            client_port,
            peer_port: client_port + peer_offset,
            admin_port: client_port + 200,
            kafka_port: None,
            schema_registry_port: None,
        }];
        crate::plan::assign_schema_registry_ports(&mut nodes, &[]).unwrap();
        nodes[0].schema_registry_port.unwrap()
    };
    let port = ports::reserve_free_ports(1).unwrap()[0];
    assert_eq!(registry_port(port, 100), port);
    assert_ne!(registry_port(port, 1), port, "the cluster has no base port");
    let _listener = std::net::TcpListener::bind(("127.0.0.1", port)).unwrap();
    assert_ne!(registry_port(port, 100), port);
}

#[tokio::test]
async fn secure_cluster_stays_secure_after_move() {
    let dir = tempfile::tempdir().unwrap();
    let (original_dir, moved_dir) = (dir.path().join("first"), dir.path().join("second"));
    let run_with_events = async |cluster_dir: &Path, secure| {
        let dev_options = DevOptions {
            enable_tls_and_auth: secure,
            regions: region_names(&["us", "eu"]),
            ..test_options(cluster_dir)
        };
        let (local_cluster, mut events) = start_cluster(dev_options, in_process_launcher()).await.unwrap();
        let cluster = ClusterFile::read(local_cluster.cluster_file_path()).unwrap();
        local_cluster.stop().await;
        let mut was_ca_recreated = false;
        while let Ok(event) = events.try_recv() {
            was_ca_recreated |= matches!(event, DevEvent::CaRecreated { .. });
        }
        (cluster, was_ca_recreated)
    };
    let run_once = async |cluster_dir: &Path, secure| {
        let (cluster, was_ca_recreated) = run_with_events(cluster_dir, secure).await;
        assert!(!was_ca_recreated, "nobody relied on another CA");
        cluster
    };
    let config =
        |cluster_dir: &Path, node: &str| NodeConfig::load(&cluster_dir.join(node).join("node.toml")).unwrap();
    let read_file_bytes = |cluster_dir: &Path, file: &str| std::fs::read(cluster_dir.join(file)).unwrap();

    let plaintext_cluster = run_once(&original_dir, false).await;
    assert_eq!((plaintext_cluster.tls_ca, plaintext_cluster.api_key_file), (None, None));
    assert!(plaintext_cluster.regions[0].nodes[0].endpoint.starts_with("http://"));
    let text = String::from_utf8(read_file_bytes(&original_dir, "dev.json")).unwrap();
    assert!(!text.contains("secure"), "a version that does not know the word reads it: {text}");

    // A plaintext cluster can be made secure.
    let secure_cluster = run_once(&original_dir, true).await;
    let node = config(&original_dir, "eu-1");
    assert!(node.auth.required && node.tls.requires_tls("client") && node.tls.requires_tls("peer"));
    assert!(secure_cluster.regions[1].nodes[0].endpoint.starts_with("https://127.0.0.1:"));
    for file in [&secure_cluster.tls_ca, &secure_cluster.api_key_file] {
        assert!(original_dir.join(file.as_ref().unwrap()).is_file() && file.as_ref().unwrap().is_relative());
    }

    let (ca, key) =
        (read_file_bytes(&original_dir, "pki/ca.crt"), read_file_bytes(&original_dir, "owner.key"));
    std::fs::rename(&original_dir, &moved_dir).unwrap();
    std::fs::remove_dir_all(moved_dir.join("us-1/tls")).unwrap();
    assert_eq!(run_once(&moved_dir, false).await.tls_ca, secure_cluster.tls_ca);
    assert_eq!(
        (read_file_bytes(&moved_dir, "pki/ca.crt"), read_file_bytes(&moved_dir, "owner.key")),
        (ca.clone(), key.clone())
    );
    assert!(moved_dir.join("us-1/tls/peer.crt").is_file(), "a lost certificate is recreated");

    // Certificates from another CA are replaced, and so is the owner key of a deleted cluster.
    std::fs::remove_dir_all(moved_dir.join("pki")).unwrap();
    let old_peer_cert = read_file_bytes(&moved_dir, "eu-1/tls/peer.crt");
    assert!(run_with_events(&moved_dir, false).await.1, "the new CA is reported");
    assert_ne!(
        (read_file_bytes(&moved_dir, "pki/ca.crt"), read_file_bytes(&moved_dir, "eu-1/tls/peer.crt")),
        (ca, old_peer_cert)
    );

    // Simulate a manually created CA.
    let manual_ca =
        CertificateAuthorityDir::create(&moved_dir.join("pki"), "example.com", Duration::from_secs(3600))
            .unwrap();
    let old_peer_cert = read_file_bytes(&moved_dir, "eu-1/tls/peer.crt");
    run_once(&moved_dir, false).await;
    assert_ne!(
        read_file_bytes(&moved_dir, "eu-1/tls/peer.crt"),
        old_peer_cert,
        "nodes trust {}",
        manual_ca.certificate_path().display()
    );
    for entry_path in ["dev.json", "us-1", "eu-1"] {
        let entry_path = moved_dir.join(entry_path);
        if entry_path.is_dir() {
            std::fs::remove_dir_all(entry_path).unwrap()
        } else {
            std::fs::remove_file(entry_path).unwrap()
        }
    }
    run_once(&moved_dir, true).await;
    assert_ne!(read_file_bytes(&moved_dir, "owner.key"), key);
}

#[tokio::test]
async fn rejects_single_node_data_directory() {
    // Any one of these files marks a node's data directory, because an installed node keeps its `node.toml` elsewhere.
    for name in ["node.toml", "node.lock", "volume"] {
        let dir = tempfile::tempdir().unwrap();
        std::fs::create_dir(dir.path().join(name)).unwrap();
        let Err(error) = start_cluster(test_options(dir.path()), in_process_launcher()).await else {
            panic!("a node's data directory must be rejected")
        };
        assert!(matches!(error, DevError::SingleNodeDataDir { .. }), "{error}");
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 1, "nothing is created in the directory");
    }
}

#[test]
fn added_nodes_continue_the_pattern_of_the_base_port() {
    let node = |client_port: u16, step: u16| PlannedNode {
        id: meridian_types::NodeId(1),
        name: "us-1".to_owned(),
        region: RegionName::new("us").unwrap(),
        client_port,
        peer_port: client_port + step,
        admin_port: client_port + 2 * step,
        kafka_port: None,
        schema_registry_port: None,
    };
    let next_ports = |nodes: &[PlannedNode]| crate::plan::next_ports_from_base_port(nodes.iter(), 2);
    let expected_ports = vec![7403, 7503, 7603, 7703, 7404, 7504, 7604, 7704];
    assert_eq!(next_ports(&[node(7401, 100), node(7402, 100), node(20_000, 1)]), Some(expected_ports));
    assert_eq!(next_ports(&[node(20_000, 1)]), None);
    assert_eq!(next_ports(&[node(65_300, 100)]), None);
}

#[tokio::test]
async fn added_and_removed_regions_persist() {
    const TIMEOUT: Duration = Duration::from_secs(20);
    let dir = tempfile::tempdir().unwrap();
    let options = || DevOptions { regions: region_names(&["us", "eu"]), ..test_options(dir.path()) };
    let [eu, sa] = ["eu", "sa"].map(|name| RegionName::new(name).unwrap());
    let listed_nodes = |cluster: &LocalCluster| -> Vec<(String, u32)> {
        let regions = ClusterFile::read(cluster.cluster_file_path()).unwrap().regions;
        regions.into_iter().flat_map(|region| region.nodes).map(|node| (node.name, node.id.0)).collect()
    };
    let expected_nodes = [("us-1".to_owned(), 1), ("sa-1".to_owned(), 3)];
    assert!(matches!(LocalRegionEditor::open(dir.path()), Err(DevError::NotRunning { .. })));
    let (mut cluster, _events) = start_cluster(options(), in_process_launcher()).await.unwrap();

    // A second attempt reuses the node of an interrupted one.
    let files = LocalRegionEditor::open(dir.path()).unwrap().prepare_region(&sa, None, false).unwrap();
    let mut editor = LocalRegionEditor::open(dir.path()).unwrap();
    assert_eq!(editor.prepare_region(&sa, None, false).unwrap(), files);
    let config = NodeConfig::load(&files[0]).unwrap();
    assert_eq!(config.cluster, NodeConfig::load(&dir.path().join("us-1/node.toml")).unwrap().cluster);
    let edit = async {
        editor.start_region(&sa, TIMEOUT).await.unwrap();
        editor.stop_region(&eu, TIMEOUT).await.unwrap();
    };
    let follow_edits = async {
        loop {
            cluster.apply_saved_region_changes().await;
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    tokio::select! {
        () = edit => {}
        () = follow_edits => {}
    }
    assert!(editor.prepare_region(&eu, None, false).unwrap_err().to_string().contains("was removed"));
    assert_eq!(listed_nodes(&cluster), expected_nodes);
    cluster.stop().await;

    let (cluster, _events) = start_cluster(options(), in_process_launcher()).await.unwrap();
    assert_eq!(listed_nodes(&cluster), expected_nodes);
    assert_eq!(cluster.plan().nodes.len(), 2);
    cluster.stop().await;
}

#[tokio::test]
async fn resumes_after_node_replacement() {
    let dir = tempfile::tempdir().unwrap();
    let make_dev_options = || DevOptions {
        regions: region_names(&["us"]),
        nodes_per_region: Some(3),
        ..test_options(dir.path())
    };
    let (local_cluster, _events) = start_cluster(make_dev_options(), in_process_launcher()).await.unwrap();
    let [first_config, second_config] =
        [1, 2].map(|node| NodeConfig::load(&dir.path().join(format!("us-{node}/node.toml"))).unwrap());
    local_cluster.stop().await;

    // Mark the first node as removed, and add a replacement node in the cluster's directory.
    meridian_node::data_dir::DataDir::open(&first_config).unwrap().mark_removed().unwrap();
    let ports = ports::reserve_free_ports(3).unwrap();
    let listen_addresses =
        ports.iter().map(|port| std::net::SocketAddr::from(([127, 0, 0, 1], *port))).collect::<Vec<_>>();
    let mut added_config = NodeConfig { file: dir.path().join("spare/node.toml"), ..first_config.clone() };
    added_config.node.id = meridian_types::NodeId(9);
    (added_config.listen.client, added_config.listen.peer, added_config.listen.admin) =
        (listen_addresses[0], listen_addresses[1], listen_addresses[2]);
    added_config.node.advertise_peer = Some(format!("http://{}", listen_addresses[1]));
    added_config.node.advertise_client = Some(format!("http://{}", listen_addresses[0]));
    std::fs::create_dir(dir.path().join("spare")).unwrap();
    std::fs::write(&added_config.file, added_config.to_toml().unwrap()).unwrap();
    meridian_node::data_dir::format_data_dir(&added_config).unwrap();

    let (local_cluster, mut events) = start_cluster(make_dev_options(), in_process_launcher()).await.unwrap();
    let names: Vec<&str> = local_cluster.plan().nodes.iter().map(|node| node.name.as_str()).collect();
    assert_eq!(names, ["us-2", "us-3", "spare"]);
    local_cluster.wait_ready("spare", Duration::from_secs(20)).await.unwrap();
    let node_ids: Vec<u32> =
        local_cluster.cluster_file().regions[0].nodes.iter().map(|node| node.id.0).collect();
    assert_eq!(node_ids, [2, 3, 9]);

    // A node is removed while it runs, and the cluster continues without it.
    std::fs::write(second_config.data_dir().join("removed"), "").unwrap();
    std::fs::write(dir.path().join("us-2/die"), "").unwrap();
    wait_for_event(&mut events, |e| matches!(e, DevEvent::Removed { node } if node == "us-2")).await;
    local_cluster.wait_ready("us-2", Duration::ZERO).await.unwrap();
    local_cluster.stop().await;
}

#[tokio::test]
async fn rejects_invalid_options_with_specific_errors() {
    let dir = tempfile::tempdir().unwrap();
    let start_error = async |options: DevOptions| {
        start_cluster(options, in_process_launcher()).await.unwrap_err().to_string()
    };
    let default_options = || test_options(dir.path());
    for nodes in [0, 22, u32::MAX] {
        let message = start_error(DevOptions { nodes_per_region: Some(nodes), ..default_options() }).await;
        assert!(message.contains(&format!("--nodes {nodes} is out of range: 3 regions")), "{message}");
    }
    assert!(
        start_error(DevOptions { regions: Some(vec![]), ..default_options() }).await.contains("--regions")
    );
    let duplicate_region_error =
        start_error(DevOptions { regions: region_names(&["us", "eu", "us"]), ..default_options() }).await;
    assert!(duplicate_region_error.contains("us is listed twice"), "{duplicate_region_error}");
    assert!(start_error(DevOptions { base_port: Some(65_400), ..default_options() }).await.contains("65602"));
    let wan_error = start_error(DevOptions {
        wan_round_trip_times: Some("us-mars=1s".parse().unwrap()),
        ..default_options()
    })
    .await;
    assert!(wan_error.contains("--wan") && wan_error.contains("us-mars"), "{wan_error}");
    assert!(!dir.path().join("dev.json").exists(), "a rejected start writes no plan");

    let (local_cluster, _events) = start_cluster(default_options(), in_process_launcher()).await.unwrap();
    let lock_error = start_cluster(default_options(), in_process_launcher()).await.unwrap_err();
    assert!(matches!(lock_error, DevError::Lock(LockError::InUse { .. })), "{lock_error}");
    let existing_port = local_cluster.plan().nodes[0].client_port;
    local_cluster.stop().await;
    let mismatch_error =
        start_error(DevOptions { regions: region_names(&["us", "eu"]), ..default_options() }).await;
    assert!(mismatch_error.contains("regions us,eu,ap, not us,eu"), "{mismatch_error}");
    let mismatch_error =
        start_error(DevOptions { base_port: Some(existing_port - 1), ..default_options() }).await;
    assert!(mismatch_error.contains(&format!("has base port {existing_port}")), "{mismatch_error}");

    let blocking_listener = std::net::TcpListener::bind(("127.0.0.1", existing_port)).unwrap();
    let message = start_error(default_options()).await;
    assert!(
        message.contains(&format!("port {existing_port} (client listener of us-1) is in use")),
        "{message}"
    );
    drop(blocking_listener);

    std::fs::remove_dir_all(dir.path().join("eu-1")).unwrap();
    let lost_data_error = start_error(default_options()).await;
    assert!(
        lost_data_error.contains("eu-1: this directory contains no node data")
            && lost_data_error.contains("give it a new id"),
        "{lost_data_error}"
    );
}

#[tokio::test]
async fn starts_requested_nodes_per_region() {
    let dir = tempfile::tempdir().unwrap();
    let two_region_options =
        || DevOptions { regions: region_names(&["us", "eu"]), ..test_options(dir.path()) };
    let (local_cluster, mut events) = start_cluster(
        DevOptions { nodes_per_region: Some(3), ..two_region_options() },
        in_process_launcher(),
    )
    .await
    .unwrap();
    while let Ok(event) = events.try_recv() {
        assert!(!matches!(event, DevEvent::NoFaultTolerance { .. }), "{event}");
    }
    let plan = local_cluster.plan().clone();
    let names: Vec<_> = plan.nodes.iter().map(|n| (n.id.get(), n.name.as_str(), n.region.as_str())).collect();
    assert_eq!(
        names,
        [
            (1, "us-1", "us"),
            (2, "us-2", "us"),
            (3, "us-3", "us"),
            (4, "eu-1", "eu"),
            (5, "eu-2", "eu"),
            (6, "eu-3", "eu")
        ]
    );
    let mut ports: Vec<_> =
        plan.nodes.iter().flat_map(|n| [n.client_port, n.peer_port, n.admin_port]).collect();
    ports.sort_unstable();
    ports.dedup();
    assert_eq!(ports.len(), 18, "each listener has its own");

    let cluster = ClusterFile::read(local_cluster.cluster_file_path()).unwrap();
    for (region, expected_name) in cluster.regions.iter().zip(["us", "eu"]) {
        assert_eq!(region.name.as_str(), expected_name);
        assert_eq!(region.nodes.len(), 3);
        for node in &region.nodes {
            let planned_node = plan.nodes.iter().find(|n| n.id == node.id).unwrap();
            assert_eq!((&node.name, &node.endpoint), (&planned_node.name, &plan.endpoint(planned_node)));
            assert_eq!(Path::new(&node.dir), planned_node.dir(local_cluster.dir()));
            let config = NodeConfig::load(&Path::new(&node.dir).join("node.toml")).unwrap();
            assert_eq!((config.node.id, config.region_peer_count()), (node.id, 2));
            assert_eq!(config.cluster.nodes.len(), 6);
            assert_eq!(config.runtime.workers, 1);
            assert_eq!(config.limits.index_memory_bytes, ByteSize::from_mib(16));
            assert_eq!(config.limits.tail_bytes, ByteSize::from_mib(16));
            assert_eq!((config.storage.file_bytes, config.storage.stock), (ByteSize::from_mib(16), 1));
        }
    }

    // Make a fake node exit by creating its `die` file, and check that the cluster survives.
    std::fs::write(dir.path().join("us-2/die"), "").unwrap();
    let death_event = wait_for_event(&mut events, |e| matches!(e, DevEvent::NodeExited { .. })).await;
    assert_eq!(death_event, DevEvent::NodeExited { node: "us-2".into(), reason: "told to die".into() });
    std::fs::remove_file(dir.path().join("us-2/die")).unwrap();
    local_cluster.start_node("us-2").await.unwrap();
    local_cluster.wait_ready("us-2", Duration::from_secs(20)).await.unwrap();
    local_cluster.stop().await;

    let mismatch_error = start_cluster(
        DevOptions { nodes_per_region: Some(1), ..two_region_options() },
        in_process_launcher(),
    )
    .await
    .unwrap_err()
    .to_string();
    assert!(mismatch_error.contains("node count is 3 in region us, not 1"), "{mismatch_error}");
    let (local_cluster, _events) = start_cluster(two_region_options(), in_process_launcher()).await.unwrap();
    assert_eq!(local_cluster.plan(), &plan, "the existing plan is reused");
    local_cluster.stop().await;
}

#[tokio::test]
async fn warns_about_two_nodes_but_not_one() {
    let dir = tempfile::tempdir().unwrap();
    let options_with_nodes = |nodes, name: &str| DevOptions {
        nodes_per_region: Some(nodes),
        regions: region_names(&["us"]),
        ..test_options(&dir.path().join(name))
    };
    let (local_cluster, mut events) =
        start_cluster(options_with_nodes(2, "two"), in_process_launcher()).await.unwrap();
    let warning =
        wait_for_event(&mut events, |e| matches!(e, DevEvent::NoFaultTolerance { .. })).await.to_string();
    assert!(warning.starts_with("us: warning: a region with two nodes cannot tolerate"), "{warning}");
    local_cluster.stop().await;

    let (local_cluster, mut events) =
        start_cluster(options_with_nodes(1, "one"), in_process_launcher()).await.unwrap();
    let node = &local_cluster.plan().nodes[0];
    assert_eq!((node.id.get(), node.name.as_str()), (1, "us-1"));
    let config = NodeConfig::load(&node.config_file(local_cluster.dir())).unwrap();
    assert_eq!((config.limits, config.storage), Default::default(), "it has the machine for itself");
    local_cluster.stop().await;
    while let Ok(event) = events.try_recv() {
        assert!(!matches!(event, DevEvent::NoFaultTolerance { .. }), "{event}");
    }
}

#[tokio::test]
async fn base_port_sets_every_port() {
    for _ in 0..100 {
        let dir = tempfile::tempdir().unwrap();
        let base_port = ports::reserve_free_ports(1).unwrap()[0];
        let dev_options = DevOptions {
            base_port: Some(base_port),
            regions: region_names(&["a"]),
            nodes_per_region: Some(2),
            ..test_options(dir.path())
        };
        match start_cluster(dev_options, in_process_launcher()).await {
            Ok((local_cluster, _events)) => {
                for (node, base_port) in local_cluster.plan().nodes.iter().zip([base_port, base_port + 1]) {
                    let ports = (node.client_port, node.peer_port, node.admin_port);
                    assert_eq!(ports, (base_port, base_port + 100, base_port + 200));
                }
                return local_cluster.stop().await;
            }
            // One of the ports is in use. Check that the error names it, and try another base port.
            Err(DevError::PortInUse { port, .. }) => {
                let expected_ports = [base_port, base_port + 1].map(|port| [port, port + 100, port + 200]);
                assert!(expected_ports.as_flattened().contains(&port), "{port} of {base_port}");
            }
            Err(error) => panic!("{error}"),
        }
    }
    panic!("found no base port with six free ports");
}

#[tokio::test]
async fn restarts_dead_node_only_on_request() {
    let dir = tempfile::tempdir().unwrap();
    let (local_cluster, mut events) =
        start_cluster(test_options(dir.path()), in_process_launcher()).await.unwrap();
    std::fs::write(dir.path().join("eu-1/die"), "").unwrap();
    let death_event = wait_for_event(&mut events, |e| matches!(e, DevEvent::NodeExited { .. })).await;
    assert_eq!(death_event, DevEvent::NodeExited { node: "eu-1".into(), reason: "told to die".into() });
    assert!(matches!(local_cluster.kill("us-1").await, Err(DevError::NodeRunsInProcess(_))));
    assert!(matches!(local_cluster.start_node("us-1").await, Err(DevError::NodeAlreadyRunning(_))));
    assert!(matches!(local_cluster.start_node("mars-1").await, Err(DevError::NoSuchNode(_))));
    std::fs::remove_file(dir.path().join("eu-1/die")).unwrap();
    local_cluster.start_node("eu-1").await.unwrap();
    local_cluster.wait_ready("eu-1", Duration::from_secs(20)).await.unwrap();
    local_cluster.stop().await;

    let dev_options = DevOptions { respawn_dead_nodes: true, ..test_options(dir.path()) };
    let (local_cluster, mut events) = start_cluster(dev_options, in_process_launcher()).await.unwrap();
    std::fs::write(dir.path().join("eu-1/die"), "").unwrap();
    wait_for_event(&mut events, |e| matches!(e, DevEvent::Respawning { .. })).await;
    std::fs::remove_file(dir.path().join("eu-1/die")).unwrap();
    wait_for_event(&mut events, |e| matches!(e, DevEvent::Ready { node, .. } if node == "eu-1")).await;
    local_cluster.stop().await;
}

#[tokio::test]
async fn kills_restarts_and_stops_processes() {
    let dir = tempfile::tempdir().unwrap();
    let cluster_dir = dir.path().join("world");
    let dev_options = DevOptions { regions: region_names(&["us", "eu"]), ..test_options(&cluster_dir) };
    let (local_cluster, mut events) = start_cluster(dev_options, process_launcher(dir.path())).await.unwrap();
    let file_before_kill = ClusterFile::read(local_cluster.cluster_file_path()).unwrap();
    let node_pids_of = |file: &ClusterFile| [file.regions[0].nodes[0].pid, file.regions[1].nodes[0].pid];
    assert!(!node_pids_of(&file_before_kill).contains(&std::process::id()));

    tokio::time::sleep(Duration::from_millis(200)).await;
    assert!(events.try_recv().is_ok_and(|e| matches!(e, DevEvent::Started { .. })));
    while let Ok(event) = events.try_recv() {
        assert!(!matches!(event, DevEvent::NodeExited { .. }), "{event}");
    }
    local_cluster.kill("us-1").await.unwrap();
    let death_event = wait_for_event(&mut events, |e| matches!(e, DevEvent::NodeExited { .. })).await;
    assert!(death_event.to_string().contains("signal: 9"), "{death_event}");
    local_cluster.start_node("us-1").await.unwrap();
    local_cluster.wait_ready("us-1", Duration::from_secs(20)).await.unwrap();
    let file_after_restart = ClusterFile::read(local_cluster.cluster_file_path()).unwrap();
    assert_ne!(node_pids_of(&file_after_restart)[0], node_pids_of(&file_before_kill)[0]);
    assert_eq!(node_pids_of(&file_after_restart)[1], node_pids_of(&file_before_kill)[1]);

    local_cluster.stop().await;
    assert!(cluster_dir.join("us-1/drained").exists() && cluster_dir.join("eu-1/drained").exists());
    for pid in node_pids_of(&file_after_restart) {
        let signal_result = nix::sys::signal::kill(nix::unistd::Pid::from_raw(pid as i32), None);
        assert!(signal_result.is_err(), "process {pid} is left");
    }
}

#[tokio::test]
async fn kills_and_restarts_node_by_name() {
    let dir = tempfile::tempdir().unwrap();
    let cluster_dir = dir.path().join("world");
    let dev_options = DevOptions {
        regions: region_names(&["us"]),
        nodes_per_region: Some(3),
        ..test_options(&cluster_dir)
    };
    let (local_cluster, mut events) = start_cluster(dev_options, process_launcher(dir.path())).await.unwrap();
    let read_node_pids = || {
        ClusterFile::read(local_cluster.cluster_file_path()).unwrap().regions[0]
            .nodes
            .iter()
            .map(|n| n.pid)
            .collect()
    };
    let pids_before: Vec<u32> = read_node_pids();
    local_cluster.kill("us-2").await.unwrap();
    let death_event = wait_for_event(&mut events, |e| matches!(e, DevEvent::NodeExited { .. })).await;
    assert!(matches!(&death_event, DevEvent::NodeExited { node, .. } if node == "us-2"), "{death_event}");
    assert!(
        matches!(local_cluster.kill("us").await, Err(DevError::NoSuchNode(_))),
        "a region name is not a node name"
    );
    local_cluster.start_node("us-2").await.unwrap();
    local_cluster.wait_ready("us-2", Duration::from_secs(20)).await.unwrap();
    let pids_after_restart: Vec<u32> = read_node_pids();
    assert_eq!((pids_after_restart[0], pids_after_restart[2]), (pids_before[0], pids_before[2]));
    assert_ne!(pids_after_restart[1], pids_before[1]);
    while let Ok(event) = events.try_recv() {
        assert!(!matches!(event, DevEvent::NodeExited { .. }), "{event}");
    }
    local_cluster.stop().await;
    assert!(["us-1", "us-2", "us-3"].iter().all(|node| cluster_dir.join(node).join("drained").exists()));
}

#[tokio::test]
async fn startup_failure_includes_log_tail() {
    let dir = tempfile::tempdir().unwrap();
    let exe = dir.path().join("broken");
    write_script(&exe, "#!/bin/sh\necho 'the volume is damaged' >&2\nexit 3\n");
    let cluster_dir = dir.path().join("world");
    let error = start_cluster(test_options(&cluster_dir), NodeLauncher::Processes { exe })
        .await
        .unwrap_err()
        .to_string();
    assert!(error.contains("us-1 exited before it was ready: exit status: 3"), "{error}");
    assert!(error.contains("the volume is damaged"), "{error}");
    assert!(!cluster_dir.join("cluster.json").exists());

    let exe = dir.path().join("absent");
    let error = start_cluster(test_options(&cluster_dir), NodeLauncher::Processes { exe })
        .await
        .unwrap_err()
        .to_string();
    assert!(error.contains("absent"), "{error}");
}
