//! Tests for parsing and validating `node.toml`. Every error message must name the offending key.

use std::path::Path;

use super::*;

const GOOD: &str = r#"
[node]
id = 2
region = "eu"

[cluster]
uuid = "6f1f7f64-6a39-4c0b-9d2b-53a8a9f3a001"

[[cluster.regions]]
id = 1
name = "us"
shards = 16

[[cluster.regions]]
id = 2
name = "eu"

[[cluster.nodes]]
id = 1
region = "us"
peer = "http://127.0.0.1:7501"
client = "http://127.0.0.1:7401"

[[cluster.nodes]]
id = 2
region = "eu"
peer = "http://127.0.0.1:7502"
client = "http://127.0.0.1:7402"

[listen]
client = "127.0.0.1:7402"
peer = "127.0.0.1:7502"
admin = "127.0.0.1:7602"
"#;

fn parse(text: &str) -> Result<NodeConfig, ConfigError> {
    NodeConfig::parse(Path::new("world/eu-1/node.toml"), text)
}

/// The error message for `VALID_CONFIG` with `from` replaced by `to`.
fn refusal(from: &str, to: &str) -> String {
    assert!(GOOD.contains(from), "{from}");
    parse(&GOOD.replace(from, to)).expect_err(to).to_string()
}

/// The error message for `VALID_CONFIG` with extra sections appended.
fn refusal_with(more: &str) -> String {
    parse(&format!("{GOOD}\n{more}")).expect_err(more).to_string()
}

#[test]
fn reads_a_file_and_fills_in_the_defaults() {
    let config = parse(GOOD).unwrap();
    assert_eq!(config.node.id, NodeId(2));
    assert_eq!(config.region().id, RegionId(2));
    assert_eq!(config.region().shards, DEFAULT_SHARDS);
    assert_eq!(config.data_dir(), Path::new("world/eu-1"));
    assert_eq!(config.limits.publish_bytes_in_flight, ByteSize::mib(64));
    assert_eq!(config.log.format, LogFormat::Text);
    let elsewhere =
        GOOD.replace("region = \"eu\"\n\n[cluster]", "region = \"eu\"\ndata = \"disk\"\n\n[cluster]");
    assert_eq!(parse(&elsewhere).unwrap().data_dir(), Path::new("world/eu-1/disk"));
}

#[test]
fn what_it_writes_it_reads() {
    let mut config = parse(GOOD).unwrap();
    config.wan = "us-eu=80ms".parse().unwrap();
    config.limits.subscribers = 3;
    config.storage.file_bytes = ByteSize::mib(32);
    config.storage.when_full = WhenFull::DropOldest;
    config.log = LogSection { level: "debug".into(), format: LogFormat::Json };
    let text = config.to_toml().unwrap();
    assert_eq!(parse(&text).unwrap(), config, "{text}");
    assert!(!text.contains("[tls]") && !text.contains("[raft]"), "defaults are left out:\n{text}");
}

#[test]
fn an_unknown_key_is_named_with_its_line() {
    for (more, key) in [
        ("[limits]\npublish_bytes_in_fight = \"1MiB\"", "publish_bytes_in_fight"),
        ("[gateway]\nx = 1", "gateway"),
        ("[tls]\ncert = \"x\"", "cert"),
        ("[raft]\nelection = \"1s\"", "election"),
        ("[placement]\nreplicas = 3", "replicas"),
        ("[storage]\nfile = \"1MiB\"", "file"),
        ("[log]\nlevels = \"info\"", "levels"),
        ("[runtime]\nthreads = 1", "threads"),
    ] {
        let message = refusal_with(more);
        assert!(message.starts_with("world/eu-1/node.toml: "), "{message}");
        assert!(message.contains(&format!("unknown field `{key}`")), "{message}");
        assert!(message.contains("line "), "{message}");
    }
    assert!(refusal("[listen]", "[listen]\nhttp = 1").contains("unknown field `http`"));
    assert!(refusal("shards = 16", "shard = 16").contains("unknown field `shard`"));
}

#[test]
fn a_missing_key_and_a_value_of_the_wrong_kind_are_named() {
    assert!(refusal("[node]\nid = 2", "[node]").contains("missing field `id`"));
    assert!(
        refusal("uuid = \"6f1f7f64-6a39-4c0b-9d2b-53a8a9f3a001\"", "uuid = \"x\"").contains("uuid = \"x\"")
    );
    assert!(refusal("client = \"127.0.0.1:7402\"", "client = \"7402\"").contains("client = \"7402\""));
    let message = refusal_with("[limits]\nlink_credit_bytes = \"32 megabytes\"");
    assert!(message.contains("is not a size") && message.contains("link_credit_bytes"), "{message}");
    let message = refusal_with("[storage]\nwhen_full = \"drop\"");
    assert!(message.contains("`refuse`") && message.contains("`drop-oldest`"), "{message}");
    assert!(refusal("name = \"us\"", "name = \"u s\"").contains("invalid character ' '"));
}

#[test]
fn the_console_is_told_what_this_cluster_is_called() {
    let config =
        parse(&format!("{GOOD}\n[console]\nenvironment = \"production\"\ncolour = \"#b3261E\"")).unwrap();
    assert_eq!(config.console.environment, "production");
    assert_eq!(parse(&config.to_toml().unwrap()).unwrap(), config);
    for (line, key) in [
        ("colour = \"red\"", "colour"),
        ("colour = \"#12345g\"", "colour"),
        ("hosts = [\"console.example.com\", \"http://eu-1:7601\"]", "hosts"),
        ("environment = \"two\\nlines\"", "environment"),
    ] {
        let message = refusal_with(&format!("[console]\n{line}"));
        assert!(message.contains(&format!("console.{key}: ")), "{message}");
    }
}

const PEERS: &str = "peer_cert = \"n.crt\"\npeer_key = \"n.key\"\npeer_ca = \"ca.crt\"";
const CLIENTS: &str = "client_cert = \"s.crt\"\nclient_key = \"s.key\"";

#[test]
fn a_listener_with_a_certificate_takes_tls_only_unless_it_says_otherwise() {
    let tls = |text: &str| parse(&format!("{GOOD}\n[tls]\n{text}")).unwrap().tls;
    let section = tls(&format!("{PEERS}\n{CLIENTS}"));
    assert_eq!((section.peers(), section.clients()), (Some(PeerMode::Require), Some(ClientMode::Require)));
    assert!(section.encrypts("peer") && section.encrypts("client") && !section.encrypts("admin"));
    let section = tls(&format!("{PEERS}\npeer_mode = \"prefer\"\n{CLIENTS}\nclient_mode = \"allow\""));
    assert_eq!((section.peers(), section.clients()), (Some(PeerMode::Prefer), Some(ClientMode::Allow)));
    assert!(!section.encrypts("peer") && !section.encrypts("client"));
    assert_eq!((TlsSection::default().peers(), TlsSection::default().clients()), (None, None));
    let config = parse(&format!("{GOOD}\n[tls]\n{PEERS}\nconnection_age = \"90s\"")).unwrap();
    assert_eq!(parse(&config.to_toml().unwrap()).unwrap(), config);
    assert_eq!(config.beside(Path::new("n.crt")), Path::new("world/eu-1/n.crt"));
}

#[test]
fn keys_of_tls_that_do_nothing_alone_are_refused() {
    for (text, key, says) in [
        ("client_cert = \"x\"".to_owned(), "client_key", "the private key for tls.client_cert"),
        ("admin_key = \"x\"".to_owned(), "admin_cert", "the certificate for tls.admin_key"),
        ("client_ca = \"x\"".to_owned(), "client_ca", "without tls.client_cert"),
        (format!("{CLIENTS}\nclient_crl = \"x\""), "client_crl", "without tls.client_ca"),
        ("peer_mode = \"require\"".to_owned(), "peer_mode", "without tls.peer_cert"),
        ("client_mode = \"allow\"".to_owned(), "client_mode", "without tls.client_cert"),
        (PEERS.replace("peer_ca", "admin_key"), "admin_cert", "is missing"),
        (PEERS.replace("\npeer_ca = \"ca.crt\"", ""), "peer_ca", "the CA that signs node certificates"),
        (format!("{PEERS}\nconnection_age = \"10ms\""), "connection_age", "minimum is 1s"),
    ] {
        let message = refusal_with(&format!("[tls]\n{text}"));
        assert!(message.contains(&format!("tls.{key}: ")) && message.contains(says), "{message}");
    }
    assert!(
        refusal_with(&format!("[tls]\n{CLIENTS}\nclient_mode = \"prefer\"")).contains("`allow` or `require`")
    );
}

#[test]
fn on_a_network_a_listener_is_encrypted_and_callers_are_asked() {
    let open = |tls: &str, more: &str| {
        let text = GOOD.replace("\"127.0.0.1:7402\"", "\"0.0.0.0:7402\"");
        let text = text.replace("\"127.0.0.1:7502\"", &format!("\"0.0.0.0:7502\"\n{more}"));
        parse(&format!("{text}\n[tls]\n{tls}"))
    };
    let both = format!("{PEERS}\n{CLIENTS}");
    assert!(open(&both, "").unwrap().auth.required);
    for (tls, listener) in [
        (CLIENTS.to_owned(), "peer"),
        (PEERS.to_owned(), "client"),
        (format!("{both}\npeer_mode = \"prefer\""), "peer"),
        (format!("{both}\nclient_mode = \"allow\""), "client"),
    ] {
        let message = open(&tls, "").unwrap_err().to_string();
        assert!(message.contains(&format!("listen.{listener}: 0.0.0.0:")), "{message}");
        assert!(message.contains(&format!("Set tls.{listener}_cert")), "{message}");
        // Older files set this flag, and must keep working without authentication.
        assert!(!open(&tls, "insecure_non_loopback = true").unwrap().auth.required);
    }
    assert!(!parse(GOOD).unwrap().auth.required);
    let said = open(&format!("{both}\n[auth]\nrequired = false"), "").unwrap();
    assert!(!said.auth.required, "where it is written it decides");
}

#[test]
fn the_cluster_must_fit_itself() {
    for (from, to, key, says) in [
        ("id = 2\nname = \"eu\"", "id = 1\nname = \"eu\"", "cluster.regions[1].id", "already the id"),
        ("id = 2\nname = \"eu\"", "id = 0\nname = \"eu\"", "cluster.regions[1].id", "start at 1"),
        ("id = 2\nname = \"eu\"", "id = 2\nname = \"us\"", "cluster.regions[1].name", "already the name"),
        ("shards = 16", "shards = 0", "cluster.regions[0].shards", "expected 1 to 1024"),
        ("shards = 16", "shards = 1025", "cluster.regions[0].shards", "expected 1 to 1024"),
        ("id = 1\nregion = \"us\"", "id = 2\nregion = \"us\"", "cluster.nodes[1].id", "already the id"),
        ("id = 1\nregion = \"us\"", "id = 0\nregion = \"us\"", "cluster.nodes[0].id", "start at 1"),
        ("id = 1\nregion = \"us\"", "id = 1\nregion = \"ap\"", "cluster.nodes[0].region", "not listed in"),
        ("id = 1\nregion = \"us\"", "id = 1\nregion = \"eu\"", "cluster.nodes", "region us has no node"),
        (
            "name = \"eu\"",
            "name = \"eu\"\n\n[[cluster.regions]]\nid = 3\nname = \"ap\"",
            "cluster.nodes",
            "region ap has no node",
        ),
        (
            "http://127.0.0.1:7502",
            "http://127.0.0.1:7501",
            "cluster.nodes[1].peer",
            "already used by cluster.nodes[0].peer",
        ),
        ("http://127.0.0.1:7402", "127.0.0.1:7402", "cluster.nodes[1].client", "http://host:port"),
        ("http://127.0.0.1:7402", "http://127.0.0.1", "cluster.nodes[1].client", "has no port"),
        ("http://127.0.0.1:7402", "http://127.0.0.1:7402/x", "cluster.nodes[1].client", "after the port"),
        ("[node]\nid = 2", "[node]\nid = 3", "node.id", "3 is not listed in cluster.nodes (1, 2)"),
        ("[node]\nid = 2", "[node]\nid = 1", "node.region", "node 1 in region us"),
    ] {
        let message = refusal(from, to);
        assert!(message.contains(&format!("{key}: ")) && message.contains(says), "{message}");
    }
}

/// `VALID_CONFIG` for node 3, which joins the cluster later.
fn added(more: &str) -> String {
    GOOD.replace("[node]\nid = 2", &format!("[node]\nid = 3\n{more}"))
}

const ADVERTISED: &str =
    "advertise_peer = \"http://127.0.0.1:7503\"\nadvertise_client = \"http://127.0.0.1:7403\"";

#[test]
fn a_node_that_is_added_later_says_where_it_is() {
    let config = parse(&added(ADVERTISED)).unwrap();
    assert!(!config.is_founder());
    let addresses = ("http://127.0.0.1:7503".to_owned(), "http://127.0.0.1:7403".to_owned());
    assert_eq!(config.own_addresses(), addresses);
    assert_eq!(config.neighbours(), 1, "the founder of its region");
    assert_eq!(parse(&config.to_toml().unwrap()).unwrap(), config);
    let founder = parse(GOOD).unwrap();
    assert!(founder.is_founder());
    assert_eq!(founder.own_addresses().0, "http://127.0.0.1:7502");
    // A joining node need not list a founder of every region.
    let seeds = added(ADVERTISED).replace("id = 1\nregion = \"us\"", "id = 1\nregion = \"eu\"");
    assert_eq!(parse(&seeds).unwrap().neighbours(), 2);
    // A replacement node may reuse the addresses of a founder that the file still lists.
    parse(&added(&ADVERTISED.replace("7503", "7501").replace("7403", "7401"))).unwrap();

    for (more, key, says) in [
        ("", "node.id", "set node.advertise_peer and node.advertise_client"),
        ("advertise_peer = \"http://127.0.0.1:7503\"", "node.id", "set node.advertise_peer and"),
        (
            &ADVERTISED.replace("http://127.0.0.1:7503", "127.0.0.1:7503"),
            "node.advertise_peer",
            "does not start with http:// or https://",
        ),
        (&ADVERTISED.replace("7403", "7503"), "node.advertise_client", "differ from node.advertise_peer"),
    ] {
        let message = parse(&added(more)).unwrap_err().to_string();
        assert!(message.contains(&format!("{key}: ")) && message.contains(says), "{message}");
    }
    let founder = refusal("[node]\nid = 2", &format!("[node]\nid = 2\n{ADVERTISED}"));
    assert!(founder.contains("node.advertise_peer: node 2 is a founder"), "{founder}");
    let elsewhere = added(ADVERTISED).replacen("region = \"eu\"", "region = \"ap\"", 1);
    let message = parse(&elsewhere).unwrap_err().to_string();
    assert!(message.contains("node.region: ap is not listed in cluster.regions"), "{message}");
}

/// `VALID_CONFIG` with `extra` more nodes in `region`, numbered from 3.
fn with_nodes(region: &str, more: u16) -> String {
    let entry = |id: u16| {
        let (peer, client) = (8000 + id, 9000 + id);
        format!(
            "[[cluster.nodes]]\nid = {id}\nregion = \"{region}\"\npeer = \"http://127.0.0.1:{peer}\"\nclient = \
             \"http://127.0.0.1:{client}\"\n\n"
        )
    };
    let entries: String = (3..3 + more).map(entry).collect();
    GOOD.replace("[listen]", &format!("{entries}[listen]"))
}

#[test]
fn a_region_has_as_many_nodes_as_it_is_given() {
    for (more, neighbours) in [(0, 0), (1, 1), (2, 2), (62, 62)] {
        let config = parse(&with_nodes("eu", more)).unwrap();
        assert_eq!(config.neighbours(), neighbours);
        assert_eq!(parse(&config.to_toml().unwrap()).unwrap(), config);
    }
    assert_eq!(parse(&with_nodes("us", 2)).unwrap().neighbours(), 0, "they are another region's");
    let message = parse(&with_nodes("eu", 63)).unwrap_err().to_string();
    assert!(message.contains("cluster.nodes: 65 nodes are too many; the maximum is 64"), "{message}");
    // Ids and addresses must also be unique within a region.
    for (from, to, key, says) in [
        ("id = 4", "id = 3", "cluster.nodes[3].id", "already the id of cluster.nodes[2]"),
        (":8004", ":8003", "cluster.nodes[3].peer", "already used by cluster.nodes[2].peer"),
        (":9004", ":8003", "cluster.nodes[3].client", "already used by cluster.nodes[2].peer"),
    ] {
        let message = parse(&with_nodes("eu", 2).replace(from, to)).unwrap_err().to_string();
        assert!(message.contains(&format!("{key}: ")) && message.contains(says), "{message}");
    }
}

#[test]
fn placement_has_its_defaults_and_is_read() {
    let default = parse(GOOD).unwrap();
    assert_eq!(default.limits.replication_bytes, ByteSize::mib(16));
    let text = "heartbeat = \"100ms\"\nelection_min = \"400ms\"\nelection_max = \"800ms\"\ndead_after = \"1s\"\n\
                grace = \"5m\"\nreplication = 3";
    assert_eq!(parse(&format!("{GOOD}\n[placement]\n{text}")).unwrap(), default);
    assert!(!default.to_toml().unwrap().contains("[placement]"), "defaults are left out");
    let five = parse(&format!("{GOOD}\n[placement]\nreplication = 5\ngrace = \"1h\"")).unwrap();
    assert_eq!((five.placement.replication, five.placement.grace), (5, Span::millis(3_600_000)));
    assert_eq!(parse(&five.to_toml().unwrap()).unwrap(), five);
}

#[test]
fn listeners_are_apart_and_on_loopback() {
    let message = refusal("admin = \"127.0.0.1:7602\"", "admin = \"127.0.0.1:7402\"");
    assert!(message.contains("listen.admin: 127.0.0.1:7402 is already used by listen.client"), "{message}");
    let message = refusal("admin = \"127.0.0.1:7602\"", "admin = \"0.0.0.0:7602\"");
    assert!(message.contains("listen.admin") && message.contains("insecure_non_loopback"), "{message}");
    let accepted =
        GOOD.replace("admin = \"127.0.0.1:7602\"", "admin = \"0.0.0.0:7602\"\ninsecure_non_loopback = true");
    assert!(parse(&accepted).is_ok());
    assert!(parse(&GOOD.replace("admin = \"127.0.0.1:7602\"", "admin = \"[::1]:7602\"")).is_ok());
}

#[test]
fn a_port_that_listen_leaves_out_is_that_of_the_nodes_own_address() {
    let (rest, _) = GOOD.split_once("[listen]").unwrap();
    let ports = |text: &str| {
        let listeners = parse(text).unwrap().listen.all().into_iter();
        listeners.map(|(_, address)| address.port()).collect::<Vec<_>>()
    };
    assert_eq!(ports(rest), [7402, 7502, 7601]);
    assert_eq!(ports(&format!("{rest}[listen]\nclient = \"127.0.0.1:9000\"")), [9000, 7502, 7601]);
    // A remote address may be a proxy that forwards to the default port.
    let elsewhere = rest.replace("http://127.0.0.1:7402", "http://eu.example:443");
    assert_eq!(ports(&elsewhere), [7401, 7502, 7601]);
    let added = rest.replace("id = 2\nregion = \"eu\"\n\n[cluster]", "id = 3\nregion = \"eu\"\n\
        advertise_peer = \"http://localhost:7503\"\nadvertise_client = \"http://localhost:7403/\"\n\n[cluster]");
    assert_eq!(ports(&added), [7403, 7503, 7601]);
}

#[test]
fn clients_of_kafka_are_told_where_the_node_is() {
    let with = |listen: &str, node: &str| {
        let text = GOOD.replace("[listen]", &format!("[listen]\n{listen}"));
        parse(&text.replace("[node]", &format!("[node]\n{node}")))
    };
    let told = |listen: &str, node: &str| with(listen, node).unwrap().kafka_address().map(String::from);
    assert_eq!(told("", ""), None);
    let local = "kafka = \"127.0.0.1:9092\"";
    assert_eq!(told(local, "").as_deref(), Some("127.0.0.1:9092"));
    assert_eq!(
        told(local, "advertise_kafka = \"eu-1.example:19092\"").as_deref(),
        Some("eu-1.example:19092")
    );
    let far = GOOD.replace("http://127.0.0.1:7402", "https://eu-1.example:443");
    let far = parse(&far.replace("[listen]", &format!("[listen]\n{local}"))).unwrap();
    assert_eq!(far.kafka_address().map(String::from).as_deref(), Some("eu-1.example:9092"));
    assert_eq!(parse(&far.to_toml().unwrap()).unwrap(), far);
    for (client, kafka, host) in [
        ("10.0.0.1:7402", "0.0.0.0:9092", "eu-1.example"),
        ("0.0.0.0:7402", "10.0.0.1:9092", "eu-1.example"),
        ("10.0.0.1:7402", "192.168.0.1:9092", "192.168.0.1"),
        ("0.0.0.0:7402", "[::1]:9092", "::1"),
    ] {
        let mut config = far.clone();
        (config.listen.client, config.listen.kafka) = (client.parse().unwrap(), kafka.parse().ok());
        assert_eq!(config.kafka_address().unwrap().host, host, "{client} {kafka}");
    }
    for (listen, node, key) in [
        ("", "advertise_kafka = \"eu-1:9092\"", "node.advertise_kafka: "),
        (local, "advertise_kafka = \"http://eu-1:9092\"", "advertise_kafka = "),
        ("kafka = \"127.0.0.1:0\"", "", "listen.kafka: "),
        ("kafka = \"127.0.0.1:7402\"", "", "listen.kafka: "),
    ] {
        let message = with(listen, node).unwrap_err().to_string();
        assert!(message.contains(key), "{message}");
    }
    let open = "kafka = \"0.0.0.0:9092\"";
    let message = with(open, "").unwrap_err().to_string();
    assert!(message.contains("listen.kafka: ") && message.contains("Set tls.client_cert"), "{message}");
    let text = GOOD.replace("[listen]", &format!("[listen]\n{open}"));
    assert!(
        parse(&format!("{text}\n[tls]\n{CLIENTS}")).unwrap().auth.required,
        "they are asked who they are"
    );
}

#[test]
fn numbers_that_cannot_work_are_refused() {
    for (more, key) in [
        ("[limits]\npublish_bytes_in_flight = \"1MiB\"", "limits.publish_bytes_in_flight"),
        ("[limits]\nsubscribers = 0", "limits.subscribers"),
        ("[limits]\nsubscriber_buffer_bytes = \"1KiB\"", "limits.subscriber_buffer_bytes"),
        ("[limits]\nlatest_by_key_bytes = \"1KiB\"", "limits.latest_by_key_bytes"),
        ("[limits]\ngroup_bytes = \"1KiB\"", "limits.group_bytes"),
        ("[limits]\nlink_credit_bytes = \"1MiB\"", "limits.link_credit_bytes"),
        ("[storage]\nfile_bytes = \"1MiB\"", "storage.file_bytes"),
        ("[storage]\nfile_bytes = \"67108865B\"", "storage.file_bytes"),
        ("[storage]\nmax_round_bytes = \"65MiB\"", "storage.max_round_bytes"),
        ("[raft]\nheartbeat = \"0s\"", "raft.heartbeat"),
        ("[raft]\nelection_min = \"600ms\"", "raft.election_min"),
        ("[raft]\nelection_max = \"2s\"", "raft.election_max"),
        ("[raft]\nheartbeat = \"500us\"", "raft.heartbeat"),
        ("[limits]\nreplication_bytes = \"1MiB\"", "limits.replication_bytes"),
        ("[placement]\nheartbeat = \"0s\"", "placement.heartbeat"),
        ("[placement]\nheartbeat = \"201ms\"", "placement.election_min"),
        ("[placement]\nelection_min = \"800ms\"", "placement.election_max"),
        ("[placement]\ndead_after = \"199ms\"", "placement.dead_after"),
        ("[placement]\ngrace = \"999ms\"", "placement.grace"),
        ("[placement]\nreplication = 0", "placement.replication"),
        ("[placement]\nreplication = 8", "placement.replication"),
        ("[log]\nlevel = \"\"", "log.level"),
        ("[log]\nlevel = \"inof\"", "log.level"),
        ("[runtime]\nworkers = 5000", "runtime.workers"),
    ] {
        let message = refusal_with(more);
        assert!(message.contains(&format!("{key}: ")), "{message}");
    }
}

#[test]
fn elections_take_as_long_as_the_simulated_lines_need() {
    let times = |wan: &str| {
        let raft = parse(&format!("{GOOD}\n[wan]\nus-eu = \"{wan}\"")).unwrap().raft;
        (raft.election_min, raft.election_max)
    };
    assert_eq!(times("1s"), (Span::millis(2500), Span::millis(5000)));
    assert_eq!(times("400ms"), (RaftSection::default().election_min, RaftSection::default().election_max));
}

#[test]
fn a_simulated_wan_is_for_one_machine() {
    let wan = "[wan]\nus-eu = \"80ms\"";
    let config = parse(&format!("{GOOD}\n{wan}")).unwrap();
    assert_eq!(
        config.wan.round_trip(&config.cluster.regions[1].name, &config.cluster.regions[0].name).as_millis(),
        80
    );
    assert!(refusal_with("[wan]\nus-mars = \"80ms\"").contains("wan.us-mars: "));
    let far = GOOD.replace("http://127.0.0.1:7501", "http://10.0.0.1:7501");
    parse(&far).expect("a remote peer is valid without simulated latency");
    let message = parse(&format!("{far}\n{wan}")).unwrap_err().to_string();
    assert!(message.contains("wan: ") && message.contains("10.0.0.1:7501"), "{message}");
}

#[test]
fn a_file_that_is_not_there_is_named() {
    let message = NodeConfig::load(Path::new("nowhere/node.toml")).unwrap_err().to_string();
    assert!(message.starts_with("nowhere/node.toml: cannot read the configuration"), "{message}");
}
