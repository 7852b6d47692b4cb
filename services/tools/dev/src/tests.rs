//! Tests for local cluster management, using fake nodes that only report readiness.

use std::path::Path;

use meridian_node::certificates::AuthorityFolder;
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
    // Simulate the catalog registering the owner key.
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
                    let answer = b"HTTP/1.1 200 OK\r\ncontent-length: 0\r\nconnection: close\r\n\r\n";
                    let _ = stream.write_all(answer).await;
                });
            }
        }
    }
}

fn in_process() -> Launcher {
    Launcher::InProcess(Arc::new(|config, stop| Box::pin(fake_node(config, stop))))
}

/// Writes the script from a child process. A write handle in this process could be inherited by a child that another
/// test forks, and the script cannot be executed while that handle is open.
fn write_script(path: &Path, text: &str) {
    let write = ["-c", "printf %s \"$1\" >\"$0\" && chmod 755 \"$0\"", path.to_str().unwrap(), text];
    assert!(std::process::Command::new("sh").args(write).status().unwrap().success());
}

/// Launches this test binary as a node: `serve --config X` runs only the test `as_a_process`.
fn processes(folder: &Path) -> Launcher {
    let exe = folder.join("fake-meridian");
    let me = std::env::current_exe().unwrap();
    let script = format!(
        "#!/bin/sh\nset -u\nexport FAKE_NODE=\"$3\"\nexec '{}' --exact tests::as_a_process --nocapture\n",
        me.display()
    );
    write_script(&exe, &script);
    Launcher::Processes { exe }
}

/// Acts as a fake node when launched by [`process_launcher`], and does nothing otherwise.
#[tokio::test]
async fn as_a_process() {
    let Ok(config) = std::env::var("FAKE_NODE") else { return };
    let config = NodeConfig::load(Path::new(&config)).unwrap();
    let stop = CancellationToken::new();
    let mut term = tokio::signal::unix::signal(tokio::signal::unix::SignalKind::terminate()).unwrap();
    let told = stop.clone();
    tokio::spawn(async move {
        term.recv().await;
        told.cancel();
    });
    // Stop when stdin closes, like `--until-stdin-ends`.
    let orphaned = stop.clone();
    std::thread::spawn(move || {
        let _ = std::io::copy(&mut std::io::stdin(), &mut std::io::sink());
        orphaned.cancel();
    });
    let folder = config.data_dir();
    fake_node(config, stop).await.unwrap();
    std::fs::write(folder.join("drained"), "").unwrap();
}

fn options(folder: &Path) -> DevOptions {
    DevOptions { ready_within: Duration::from_secs(20), ..DevOptions::new(folder) }
}

fn regions(names: &[&str]) -> Option<Vec<RegionName>> {
    Some(names.iter().map(|n| RegionName::new(*n).unwrap()).collect())
}

type Events = mpsc::UnboundedReceiver<DevEvent>;

async fn start(options: DevOptions, launcher: Launcher) -> Result<(World, Events), DevError> {
    let (tell, events) = mpsc::unbounded_channel();
    World::start(options, launcher, tell).await.map(|world| (world, events))
}

async fn until(events: &mut Events, what: impl Fn(&DevEvent) -> bool) -> DevEvent {
    let next = async {
        loop {
            let event = events.recv().await.expect("the cluster is still running");
            if what(&event) {
                return event;
            }
        }
    };
    tokio::time::timeout(Duration::from_secs(20), next).await.expect("in time")
}

#[tokio::test]
async fn a_second_run_finds_the_same_world() {
    let dir = tempfile::tempdir().unwrap();
    let wan: WanTable = "us-eu=80ms".parse().unwrap();
    let asked = DevOptions { wan: Some(wan.clone()), ..options(dir.path()) };
    let (world, _events) = start(asked, in_process()).await.unwrap();
    let first = world.plan().clone();
    assert_eq!(ClusterFile::read(world.cluster_path()).unwrap(), world.cluster());
    let names: Vec<_> = world.cluster().regions.iter().map(|r| r.name.to_string()).collect();
    assert_eq!(names, ["us", "eu", "ap"]);
    let us = &world.cluster().regions[0].nodes[0];
    assert_eq!(us.pid, std::process::id());
    assert_eq!(us.endpoint, first.endpoint(&first.nodes[0]));
    let config = NodeConfig::load(&Path::new(&us.dir).join("node.toml")).unwrap();
    assert_eq!(config.wan, wan);
    assert_eq!(config.listen.client.port(), first.nodes[0].client_port);
    world.end().await;

    // Manual edits are preserved.
    let file = dir.path().join("us-1/node.toml");
    let text = std::fs::read_to_string(&file).unwrap();
    std::fs::write(&file, format!("{text}\n[limits]\nsubscribers = 7\n")).unwrap();
    let (world, _events) = start(options(dir.path()), in_process()).await.unwrap();
    assert_eq!(world.plan(), &first);
    world.end().await;
    assert_eq!(NodeConfig::load(&file).unwrap().limits.subscribers, 7);

    // Round-trip times may be changed on a later run.
    let asked = DevOptions { wan: Some("us-ap=150ms".parse().unwrap()), ..options(dir.path()) };
    let (world, _events) = start(asked, in_process()).await.unwrap();
    world.end().await;
    let config = NodeConfig::load(&file).unwrap();
    assert_eq!(config.wan, "us-ap=150ms".parse().unwrap());
    assert_eq!(config.limits.subscribers, 7);
}

#[tokio::test]
async fn a_world_listens_for_clients_of_kafka_from_when_that_is_asked_for() {
    let dir = tempfile::tempdir().unwrap();
    let begun = async |kafka| {
        let asked = DevOptions { kafka, regions: regions(&["us"]), nodes: Some(2), ..options(dir.path()) };
        let (world, _events) = start(asked, in_process()).await.unwrap();
        let plan = world.plan().clone();
        let nodes = world.cluster().regions.remove(0).nodes;
        world.end().await;
        (plan, nodes.into_iter().map(|node| node.kafka).collect::<Vec<_>>())
    };
    let config = || NodeConfig::load(&dir.path().join("us-2/node.toml")).unwrap();
    assert_eq!(begun(false).await.1, [None, None]);
    assert_eq!(config().listen.kafka, None);
    let (plan, addresses) = begun(true).await;
    let mut ports: Vec<u16> =
        plan.nodes.iter().flat_map(|node| [node.client_port, node.kafka_port.unwrap()]).collect();
    ports.sort_unstable();
    ports.dedup();
    assert_eq!(ports.len(), 4, "each has its own");
    assert_eq!(config().listen.kafka.map(|address| address.to_string()), addresses[1]);
    assert_eq!(begun(false).await, (plan, addresses), "it stays");
}

#[tokio::test]
async fn a_world_that_is_secure_once_stays_so_wherever_it_is_moved() {
    let dir = tempfile::tempdir().unwrap();
    let (first, second) = (dir.path().join("first"), dir.path().join("second"));
    let with_events = async |folder: &Path, secure| {
        let asked = DevOptions { secure, regions: regions(&["us", "eu"]), ..options(folder) };
        let (world, mut events) = start(asked, in_process()).await.unwrap();
        let cluster = ClusterFile::read(world.cluster_path()).unwrap();
        world.end().await;
        let mut warned = false;
        while let Ok(event) = events.try_recv() {
            warned |= matches!(event, DevEvent::NewAuthority { .. });
        }
        (cluster, warned)
    };
    let begun = async |folder: &Path, secure| {
        let (cluster, warned) = with_events(folder, secure).await;
        assert!(!warned, "nobody relied on another CA");
        cluster
    };
    let config = |folder: &Path, node: &str| NodeConfig::load(&folder.join(node).join("node.toml")).unwrap();
    let read = |folder: &Path, file: &str| std::fs::read(folder.join(file)).unwrap();

    let plain = begun(&first, false).await;
    assert_eq!((plain.tls_ca, plain.api_key_file), (None, None));
    assert!(plain.regions[0].nodes[0].endpoint.starts_with("http://"));
    let text = String::from_utf8(read(&first, "dev.json")).unwrap();
    assert!(!text.contains("secure"), "a version that does not know the word reads it: {text}");

    // A plaintext cluster can be made secure.
    let secure = begun(&first, true).await;
    let node = config(&first, "eu-1");
    assert!(node.auth.required && node.tls.encrypts("client") && node.tls.encrypts("peer"));
    assert!(secure.regions[1].nodes[0].endpoint.starts_with("https://127.0.0.1:"));
    for file in [&secure.tls_ca, &secure.api_key_file] {
        assert!(first.join(file.as_ref().unwrap()).is_file() && file.as_ref().unwrap().is_relative());
    }

    let (ca, key) = (read(&first, "pki/ca.crt"), read(&first, "owner.key"));
    std::fs::rename(&first, &second).unwrap();
    std::fs::remove_dir_all(second.join("us-1/tls")).unwrap();
    assert_eq!(begun(&second, false).await.tls_ca, secure.tls_ca);
    assert_eq!((read(&second, "pki/ca.crt"), read(&second, "owner.key")), (ca.clone(), key.clone()));
    assert!(second.join("us-1/tls/peer.crt").is_file(), "what is lost is made again");

    // Certificates from another CA are replaced, and so is the owner key of a deleted cluster.
    std::fs::remove_dir_all(second.join("pki")).unwrap();
    let before = read(&second, "eu-1/tls/peer.crt");
    assert!(with_events(&second, false).await.1, "it is said that there is another CA");
    assert_ne!((read(&second, "pki/ca.crt"), read(&second, "eu-1/tls/peer.crt")), (ca, before));

    // Simulate a manually created CA.
    let other =
        AuthorityFolder::found(&second.join("pki"), "example.com", Duration::from_secs(3600)).unwrap();
    let before = read(&second, "eu-1/tls/peer.crt");
    begun(&second, false).await;
    assert_ne!(read(&second, "eu-1/tls/peer.crt"), before, "nodes trust {}", other.certificate().display());
    for part in ["dev.json", "us-1", "eu-1"] {
        let part = second.join(part);
        if part.is_dir() {
            std::fs::remove_dir_all(part).unwrap()
        } else {
            std::fs::remove_file(part).unwrap()
        }
    }
    begun(&second, true).await;
    assert_ne!(read(&second, "owner.key"), key);
}

#[tokio::test]
async fn no_world_is_founded_in_the_folder_of_a_node() {
    // An installed node keeps its configuration elsewhere, so any one of these files identifies a node.
    for name in ["node.toml", "node.lock", "volume"] {
        let dir = tempfile::tempdir().unwrap();
        std::fs::create_dir(dir.path().join(name)).unwrap();
        let Err(error) = start(options(dir.path()), in_process()).await else { panic!("a node's data directory must be rejected") };
        assert!(matches!(error, DevError::NodeFolder { .. }), "{error}");
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 1, "nothing is made there");
    }
}

#[tokio::test]
async fn a_world_opens_again_after_nodes_were_replaced_in_it() {
    let dir = tempfile::tempdir().unwrap();
    let asked = || DevOptions { regions: regions(&["us"]), nodes: Some(3), ..options(dir.path()) };
    let (world, _events) = start(asked(), in_process()).await.unwrap();
    let [first, second] =
        [1, 2].map(|node| NodeConfig::load(&dir.path().join(format!("us-{node}/node.toml"))).unwrap());
    world.end().await;

    // One node has recorded its removal, and another has been added in the cluster's directory.
    meridian_node::folder::Folder::take(&first).unwrap().note_removed().unwrap();
    let ports = ports::free(3).unwrap();
    let listen =
        ports.iter().map(|port| std::net::SocketAddr::from(([127, 0, 0, 1], *port))).collect::<Vec<_>>();
    let mut added = NodeConfig { file: dir.path().join("spare/node.toml"), ..first.clone() };
    added.node.id = meridian_types::NodeId(9);
    (added.listen.client, added.listen.peer, added.listen.admin) = (listen[0], listen[1], listen[2]);
    added.node.advertise_peer = Some(format!("http://{}", listen[1]));
    added.node.advertise_client = Some(format!("http://{}", listen[0]));
    std::fs::create_dir(dir.path().join("spare")).unwrap();
    std::fs::write(&added.file, added.to_toml().unwrap()).unwrap();
    meridian_node::folder::format(&added).unwrap();

    let (world, mut events) = start(asked(), in_process()).await.unwrap();
    let names: Vec<&str> = world.plan().nodes.iter().map(|node| node.name.as_str()).collect();
    assert_eq!(names, ["us-2", "us-3", "spare"]);
    world.ready("spare", Duration::from_secs(20)).await.unwrap();
    let known: Vec<u32> = world.cluster().regions[0].nodes.iter().map(|node| node.id.0).collect();
    assert_eq!(known, [2, 3, 9]);

    // A node is removed while it runs, and the cluster continues without it.
    std::fs::write(second.data_dir().join("removed"), "").unwrap();
    std::fs::write(dir.path().join("us-2/die"), "").unwrap();
    until(&mut events, |e| matches!(e, DevEvent::Removed { node } if node == "us-2")).await;
    world.ready("us-2", Duration::ZERO).await.unwrap();
    world.end().await;
}

#[tokio::test]
async fn what_cannot_be_is_refused_by_name() {
    let dir = tempfile::tempdir().unwrap();
    let refused = async |options: DevOptions| start(options, in_process()).await.unwrap_err().to_string();
    let with = || options(dir.path());
    for nodes in [0, 22, u32::MAX] {
        let message = refused(DevOptions { nodes: Some(nodes), ..with() }).await;
        assert!(message.contains(&format!("--nodes {nodes}: with 3 regions")), "{message}");
    }
    assert!(refused(DevOptions { regions: Some(vec![]), ..with() }).await.contains("--regions"));
    let twice = refused(DevOptions { regions: regions(&["us", "eu", "us"]), ..with() }).await;
    assert!(twice.contains("us is listed twice"), "{twice}");
    assert!(refused(DevOptions { base_port: Some(65_400), ..with() }).await.contains("65602"));
    let wan = refused(DevOptions { wan: Some("us-mars=1s".parse().unwrap()), ..with() }).await;
    assert!(wan.contains("--wan") && wan.contains("us-mars"), "{wan}");
    assert!(!dir.path().join("dev.json").exists(), "nothing was laid out by what was refused");

    let (world, _events) = start(with(), in_process()).await.unwrap();
    let again = start(with(), in_process()).await.unwrap_err();
    assert!(matches!(again, DevError::Lock(LockError::InUse { .. })), "{again}");
    let kept = world.plan().nodes[0].client_port;
    world.end().await;
    let other = refused(DevOptions { regions: regions(&["us", "eu"]), ..with() }).await;
    assert!(other.contains("regions us,eu,ap, not us,eu"), "{other}");
    let other = refused(DevOptions { base_port: Some(kept - 1), ..with() }).await;
    assert!(other.contains(&format!("with base port {kept}")), "{other}");

    let busy = std::net::TcpListener::bind(("127.0.0.1", kept)).unwrap();
    let message = refused(with()).await;
    assert!(message.contains(&format!("port {kept} (client listener of us-1) is in use")), "{message}");
    drop(busy);

    std::fs::remove_dir_all(dir.path().join("eu-1")).unwrap();
    let lost = refused(with()).await;
    assert!(
        lost.contains("eu-1: this directory contains no node data") && lost.contains("give it a new id"),
        "{lost}"
    );
}

#[tokio::test]
async fn a_region_has_as_many_nodes_as_asked_for() {
    let dir = tempfile::tempdir().unwrap();
    let asked = || DevOptions { regions: regions(&["us", "eu"]), ..options(dir.path()) };
    let (world, mut events) = start(DevOptions { nodes: Some(3), ..asked() }, in_process()).await.unwrap();
    while let Ok(event) = events.try_recv() {
        assert!(!matches!(event, DevEvent::NoneMayFail { .. }), "{event}");
    }
    let plan = world.plan().clone();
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

    let cluster = ClusterFile::read(world.cluster_path()).unwrap();
    for (region, of) in cluster.regions.iter().zip(["us", "eu"]) {
        assert_eq!(region.name.as_str(), of);
        assert_eq!(region.nodes.len(), 3);
        for node in &region.nodes {
            let planned = plan.nodes.iter().find(|n| n.id == node.id).unwrap();
            assert_eq!((&node.name, &node.endpoint), (&planned.name, &plan.endpoint(planned)));
            assert_eq!(Path::new(&node.dir), planned.folder(world.folder()));
            let config = NodeConfig::load(&Path::new(&node.dir).join("node.toml")).unwrap();
            assert_eq!((config.node.id, config.neighbours()), (node.id, 2));
            assert_eq!(config.cluster.nodes.len(), 6);
            assert_eq!(config.runtime.workers, 1);
            assert_eq!(config.limits.index_memory_bytes, ByteSize::mib(16));
            assert_eq!(config.limits.tail_bytes, ByteSize::mib(16));
            assert_eq!((config.storage.file_bytes, config.storage.stock), (ByteSize::mib(16), 1));
        }
    }

    // The cluster survives the death of a node.
    std::fs::write(dir.path().join("us-2/die"), "").unwrap();
    let died = until(&mut events, |e| matches!(e, DevEvent::Died { .. })).await;
    assert_eq!(died, DevEvent::Died { node: "us-2".into(), how: "told to die".into() });
    std::fs::remove_file(dir.path().join("us-2/die")).unwrap();
    world.start_node("us-2").await.unwrap();
    world.ready("us-2", Duration::from_secs(20)).await.unwrap();
    world.end().await;

    let other = start(DevOptions { nodes: Some(1), ..asked() }, in_process()).await.unwrap_err().to_string();
    assert!(other.contains("with 3 in region us, not 1"), "{other}");
    let (world, _events) = start(asked(), in_process()).await.unwrap();
    assert_eq!(world.plan(), &plan, "it goes on with what is there");
    world.end().await;
}

#[tokio::test]
async fn two_nodes_are_warned_about_and_one_is_as_ever() {
    let dir = tempfile::tempdir().unwrap();
    let of = |nodes, name: &str| DevOptions {
        nodes: Some(nodes),
        regions: regions(&["us"]),
        ..options(&dir.path().join(name))
    };
    let (world, mut events) = start(of(2, "two"), in_process()).await.unwrap();
    let warning = until(&mut events, |e| matches!(e, DevEvent::NoneMayFail { .. })).await.to_string();
    assert!(warning.starts_with("us: warning: a region with two nodes cannot tolerate"), "{warning}");
    world.end().await;

    let (world, mut events) = start(of(1, "one"), in_process()).await.unwrap();
    let node = &world.plan().nodes[0];
    assert_eq!((node.id.get(), node.name.as_str()), (1, "us-1"));
    let config = NodeConfig::load(&node.config_file(world.folder())).unwrap();
    assert_eq!((config.limits, config.storage), Default::default(), "it has the machine for itself");
    world.end().await;
    while let Ok(event) = events.try_recv() {
        assert!(!matches!(event, DevEvent::NoneMayFail { .. }), "{event}");
    }
}

#[tokio::test]
async fn base_port_sets_every_port() {
    for _ in 0..100 {
        let dir = tempfile::tempdir().unwrap();
        let base = ports::free(1).unwrap()[0];
        let asked = DevOptions {
            base_port: Some(base),
            regions: regions(&["a"]),
            nodes: Some(2),
            ..options(dir.path())
        };
        match start(asked, in_process()).await {
            Ok((world, _events)) => {
                for (node, base) in world.plan().nodes.iter().zip([base, base + 1]) {
                    let ports = (node.client_port, node.peer_port, node.admin_port);
                    assert_eq!(ports, (base, base + 100, base + 200));
                }
                return world.end().await;
            }
            // One of the ports is in use. Check that the error names it, and try another base port.
            Err(DevError::PortInUse { port, .. }) => {
                let all = [base, base + 1].map(|port| [port, port + 100, port + 200]);
                assert!(all.as_flattened().contains(&port), "{port} of {base}");
            }
            Err(error) => panic!("{error}"),
        }
    }
    panic!("found no base port with six free ports");
}

#[tokio::test]
async fn the_world_outlives_a_death_and_starts_again_only_when_asked() {
    let dir = tempfile::tempdir().unwrap();
    let (world, mut events) = start(options(dir.path()), in_process()).await.unwrap();
    std::fs::write(dir.path().join("eu-1/die"), "").unwrap();
    let died = until(&mut events, |e| matches!(e, DevEvent::Died { .. })).await;
    assert_eq!(died, DevEvent::Died { node: "eu-1".into(), how: "told to die".into() });
    assert!(matches!(world.kill("us-1").await, Err(DevError::NotAProcess(_))));
    assert!(matches!(world.start_node("us-1").await, Err(DevError::Running(_))));
    assert!(matches!(world.start_node("mars-1").await, Err(DevError::NoSuchNode(_))));
    std::fs::remove_file(dir.path().join("eu-1/die")).unwrap();
    world.start_node("eu-1").await.unwrap();
    world.ready("eu-1", Duration::from_secs(20)).await.unwrap();
    world.end().await;

    let asked = DevOptions { respawn: true, ..options(dir.path()) };
    let (world, mut events) = start(asked, in_process()).await.unwrap();
    std::fs::write(dir.path().join("eu-1/die"), "").unwrap();
    until(&mut events, |e| matches!(e, DevEvent::Respawning { .. })).await;
    std::fs::remove_file(dir.path().join("eu-1/die")).unwrap();
    until(&mut events, |e| matches!(e, DevEvent::Ready { node, .. } if node == "eu-1")).await;
    world.end().await;
}

#[tokio::test]
async fn processes_are_killed_started_again_and_ended() {
    let dir = tempfile::tempdir().unwrap();
    let folder = dir.path().join("world");
    let asked = DevOptions { regions: regions(&["us", "eu"]), ..options(&folder) };
    let (world, mut events) = start(asked, processes(dir.path())).await.unwrap();
    let before = ClusterFile::read(world.cluster_path()).unwrap();
    let pids = |file: &ClusterFile| [file.regions[0].nodes[0].pid, file.regions[1].nodes[0].pid];
    assert!(!pids(&before).contains(&std::process::id()));

    tokio::time::sleep(Duration::from_millis(200)).await;
    assert!(events.try_recv().is_ok_and(|e| matches!(e, DevEvent::Started { .. })));
    while let Ok(event) = events.try_recv() {
        assert!(!matches!(event, DevEvent::Died { .. }), "{event}");
    }
    world.kill("us-1").await.unwrap();
    let died = until(&mut events, |e| matches!(e, DevEvent::Died { .. })).await;
    assert!(died.to_string().contains("signal: 9"), "{died}");
    world.start_node("us-1").await.unwrap();
    world.ready("us-1", Duration::from_secs(20)).await.unwrap();
    let after = ClusterFile::read(world.cluster_path()).unwrap();
    assert_ne!(pids(&after)[0], pids(&before)[0]);
    assert_eq!(pids(&after)[1], pids(&before)[1]);

    world.end().await;
    assert!(folder.join("us-1/drained").exists() && folder.join("eu-1/drained").exists());
    for pid in pids(&after) {
        let alive = nix::sys::signal::kill(nix::unistd::Pid::from_raw(pid as i32), None);
        assert!(alive.is_err(), "process {pid} is left");
    }
}

#[tokio::test]
async fn one_of_three_is_killed_and_started_again_by_its_name() {
    let dir = tempfile::tempdir().unwrap();
    let folder = dir.path().join("world");
    let asked = DevOptions { regions: regions(&["us"]), nodes: Some(3), ..options(&folder) };
    let (world, mut events) = start(asked, processes(dir.path())).await.unwrap();
    let pids =
        || ClusterFile::read(world.cluster_path()).unwrap().regions[0].nodes.iter().map(|n| n.pid).collect();
    let before: Vec<u32> = pids();
    world.kill("us-2").await.unwrap();
    let died = until(&mut events, |e| matches!(e, DevEvent::Died { .. })).await;
    assert!(matches!(&died, DevEvent::Died { node, .. } if node == "us-2"), "{died}");
    assert!(matches!(world.kill("us").await, Err(DevError::NoSuchNode(_))), "a region is no node");
    world.start_node("us-2").await.unwrap();
    world.ready("us-2", Duration::from_secs(20)).await.unwrap();
    let after: Vec<u32> = pids();
    assert_eq!((after[0], after[2]), (before[0], before[2]));
    assert_ne!(after[1], before[1]);
    while let Ok(event) = events.try_recv() {
        assert!(!matches!(event, DevEvent::Died { .. }), "{event}");
    }
    world.end().await;
    assert!(["us-1", "us-2", "us-3"].iter().all(|node| folder.join(node).join("drained").exists()));
}

#[tokio::test]
async fn a_node_that_dies_at_its_start_is_shown_with_its_log() {
    let dir = tempfile::tempdir().unwrap();
    let exe = dir.path().join("broken");
    write_script(&exe, "#!/bin/sh\necho 'the volume is damaged' >&2\nexit 3\n");
    let folder = dir.path().join("world");
    let error = start(options(&folder), Launcher::Processes { exe }).await.unwrap_err().to_string();
    assert!(error.contains("us-1 exited before it was ready: exit status: 3"), "{error}");
    assert!(error.contains("the volume is damaged"), "{error}");
    assert!(!folder.join("cluster.json").exists());

    let exe = dir.path().join("absent");
    let error = start(options(&folder), Launcher::Processes { exe }).await.unwrap_err().to_string();
    assert!(error.contains("absent"), "{error}");
}
