//! Migrates a running cluster from plaintext to peer TLS, node by node and under load, then rotates certificates and
//! revokes one. Publishers see no errors, and every event is stored once.

use std::path::Path;
use std::time::{Duration, Instant};

use meridian_chaos::{Acked, Load, Setup, World, get, holds_exactly, longest_silence, numbers, say, until};
use meridian_tls::{Authority, CertificateNames, NodeName, Subject, Validity};
use meridian_types::{ClusterUuid, NodeId};

const STREAM: &str = "peer-tls";
const RATE: u32 = 300;
const WITHIN: Duration = Duration::from_secs(60);
/// Maximum time for which a connection may outlive the revocation of its certificate.
const ENDS_WITHIN: Duration = Duration::from_secs(5);
const DAY: Duration = Duration::from_secs(24 * 3600);

/// Reads the cluster UUID from a configuration file.
fn cluster_of(config: &Path) -> ClusterUuid {
    let text = std::fs::read_to_string(config).expect("a configuration");
    let table: toml::Table = text.parse().expect("TOML");
    ClusterUuid(table["cluster"]["uuid"].as_str().and_then(|uuid| uuid.parse().ok()).expect("a uuid"))
}

struct Certificates {
    authority: Authority,
    cluster: ClusterUuid,
}

impl Certificates {
    fn new(world: &World) -> Self {
        let authority = Authority::new("example.com", Validity::lasting(365 * DAY)).expect("a CA");
        let this = Self { authority, cluster: cluster_of(&world.config("us-1")) };
        std::fs::write(world.path("ca.crt"), this.authority.issued().certificate).expect("a file");
        this.revoke(world, &[]);
        this
    }

    /// Writes a new certificate and key to a node's directory.
    fn issue(&self, world: &World, node: &str) {
        let name = NodeName { cluster: self.cluster, node: NodeId(world.id_of(node)) };
        let issued =
            self.authority.issue(&Subject::Node(name), Validity::lasting(DAY)).expect("a certificate");
        let _ = issued.write(world.node_folder(node), "peer").expect("files");
    }

    fn revoke(&self, world: &World, revoked: &[CertificateNames]) {
        let list = self.authority.revocation_list(None, revoked).expect("a list");
        std::fs::write(world.path("revoked.new"), list).expect("a file");
        std::fs::rename(world.path("revoked.new"), world.path("revoked.crl")).expect("a file");
    }
}

/// Returns the value of a node's metric.
fn metric(world: &World, node: &str, name: &str) -> i64 {
    let (_, text) = get(world.admin(node), "/metrics").expect("it answers");
    let line = text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' ')?.parse().ok());
    line.unwrap_or_else(|| panic!("{node} does not export {name}:\n{text}"))
}

#[test]
fn a_cluster_moves_to_tls_node_by_node_under_load() {
    let mut builder = tokio::runtime::Builder::new_multi_thread();
    let runtime = builder.worker_threads(1).enable_all().build().expect("a runtime");
    let mut world = World::start_with(Setup { regions: &["us"], wan: "", settings: None }, 3);
    world.create_stream(STREAM, 4);
    let certificates = Certificates::new(&world);
    let mut load = Load::start(&runtime, &world, "us", STREAM, RATE, numbers());
    load.next_answer(&runtime);

    for mode in ["allow", "prefer", "require"] {
        for node in world.names() {
            if mode == "allow" {
                certificates.issue(&world, &node);
            }
            world.terminate(&node);
            world.edit_config(&node, |table| {
                let mut tls = toml::Table::new();
                for (key, value) in [
                    ("peer_cert", "peer.crt"),
                    ("peer_key", "peer.key"),
                    ("peer_ca", "../ca.crt"),
                    ("peer_crl", "../revoked.crl"),
                    ("peer_mode", mode),
                ] {
                    tls.insert(key.to_owned(), value.into());
                }
                table.insert("tls".to_owned(), tls.into());
            });
            world.start_again(&node);
            // Wait until this node has caught up before stopping the next.
            let _ = world.settled_shards("us");
            load.next_answer(&runtime);
        }
    }

    // Rotate the certificates one by one. Nodes reload them without dropping connections.
    let of_third =
        || CertificateNames::of_file(&world.node_folder("us-3").join("peer.crt")).expect("the certificate exists");
    let first = of_third();
    for node in world.names() {
        certificates.issue(&world, &node);
        until(&format!("{node} uses its new certificate"), WITHIN, || {
            match metric(&world, &node, "meridian_certificate_reloads{listener=\"peer\"}") {
                0 => Err("none was read again".to_owned()),
                _ => Ok(()),
            }
        });
        load.next_answer(&runtime);
        let refused = metric(&world, &node, "meridian_refused_handshakes{listener=\"peer\"}");
        assert_eq!(refused, 0, "{node}: {}", world.log_tail(&node));
    }

    // Revoke both certificates of one node, including the one that its connections use. It is cut off and the others
    // continue.
    certificates.revoke(&world, &[first, of_third()]);
    let (begun, out) = (Instant::now(), world.id_of("us-3"));
    until("the revoked node is out", WITHIN, || {
        let row = world.nodes_listed("us").into_iter().find(|row| row.node == out);
        if row.as_ref().is_some_and(|row| row.live == Some(false)) { Ok(()) } else { Err(format!("{row:?}")) }
    });
    let ended = begun.elapsed();
    load.next_answer(&runtime);

    // The node rejoins with a new certificate.
    certificates.issue(&world, "us-3");
    let _ = world.settled_shards("us");
    load.next_answer(&runtime);
    let acked = load.finish(&runtime);
    holds_exactly(&world, "us", STREAM, &acked);
    // A node is declared dead one second after its last heartbeat.
    assert!(ended < ENDS_WITHIN + Duration::from_secs(2), "{ended:?}");
    let (moving, after): (Vec<Acked>, Vec<Acked>) = acked.into_iter().partition(|acked| acked.at < begun);
    say(&format!(
        "peer_tls: {} events while three nodes went to TLS in three steps, silent for at most {:.2?}; a revoked node was out in {ended:.2?}, \
         silent for {:.2?}",
        moving.len(),
        longest_silence(&moving),
        longest_silence(&after)
    ));
}
