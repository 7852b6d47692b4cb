//! Migrates a running cluster from plaintext to peer TLS, node by node and under load, then rotates certificates and
//! revokes one. Publishers see no errors, and every event is stored once.

use std::path::Path;
use std::time::{Duration, Instant};

use meridian_chaos::{
    AckedEvent, ClusterSetup, LoadGenerator, TestCluster, assert_stores_exactly_acked, get,
    longest_time_between_acks, numbered_events, print_uncaptured_line, wait_until,
};
use meridian_tls::{CertificateAuthority, CertificateInfo, CertificateSubject, NodeName, ValidityPeriod};
use meridian_types::{ClusterUuid, NodeId};

const STREAM: &str = "peer-tls";
const EVENTS_PER_SEC: u32 = 300;
const WAIT_TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum time for which a connection may outlive the revocation of its certificate.
const MAX_REVOCATION_DELAY: Duration = Duration::from_secs(5);
const DAY: Duration = Duration::from_secs(24 * 3600);

/// Reads the cluster UUID from a configuration file.
fn cluster_uuid(config: &Path) -> ClusterUuid {
    let config_toml = std::fs::read_to_string(config).expect("a configuration");
    let table: toml::Table = config_toml.parse().expect("TOML");
    ClusterUuid(table["cluster"]["uuid"].as_str().and_then(|uuid| uuid.parse().ok()).expect("a uuid"))
}

struct Certificates {
    authority: CertificateAuthority,
    cluster_uuid: ClusterUuid,
}

impl Certificates {
    fn new(cluster: &TestCluster) -> Self {
        let authority =
            CertificateAuthority::new("example.com", ValidityPeriod::from_now_for(365 * DAY)).expect("a CA");
        let certificates = Self { authority, cluster_uuid: cluster_uuid(&cluster.config_path("us-1")) };
        std::fs::write(
            cluster.test_file_path("ca.crt"),
            certificates.authority.certificate_and_key().certificate_pem,
        )
        .expect("a file");
        certificates.revoke(cluster, &[]);
        certificates
    }

    /// Writes a new certificate and key to a node's directory.
    fn issue(&self, cluster: &TestCluster, node: &str) {
        let name = NodeName { cluster: self.cluster_uuid, node: NodeId(cluster.node_id(node)) };
        let issued_certificate = self
            .authority
            .issue(&CertificateSubject::Node(name), ValidityPeriod::from_now_for(DAY))
            .expect("a certificate");
        let _ = issued_certificate.write(cluster.node_dir(node), "peer").expect("files");
    }

    fn revoke(&self, cluster: &TestCluster, revoked: &[CertificateInfo]) {
        let revocation_list = self.authority.sign_revocation_list(None, revoked).expect("a list");
        std::fs::write(cluster.test_file_path("revoked.new"), revocation_list).expect("a file");
        std::fs::rename(cluster.test_file_path("revoked.new"), cluster.test_file_path("revoked.crl"))
            .expect("a file");
    }
}

/// Returns the value of a node's metric.
fn read_metric(cluster: &TestCluster, node: &str, name: &str) -> i64 {
    let (_, metrics_text) = get(cluster.admin_url(node), "/metrics").expect("it answers");
    let metric_value = metrics_text
        .lines()
        .find_map(|metric_value| metric_value.strip_prefix(name)?.strip_prefix(' ')?.parse().ok());
    metric_value.unwrap_or_else(|| panic!("{node} does not export {name}:\n{metrics_text}"))
}

#[test]
fn migrates_to_peer_tls_under_load() {
    let mut builder = tokio::runtime::Builder::new_multi_thread();
    let runtime = builder.worker_threads(1).enable_all().build().expect("a runtime");
    let mut cluster = TestCluster::start_with_node_count(
        ClusterSetup { regions: &["us"], wan_rtts: "", edit_settings: None },
        3,
    );
    cluster.create_stream(STREAM, 4);
    let certificates = Certificates::new(&cluster);
    let mut load = LoadGenerator::start(&runtime, &cluster, "us", STREAM, EVENTS_PER_SEC, numbered_events());
    load.wait_for_ack(&runtime);

    for mode in ["allow", "prefer", "require"] {
        for node in cluster.node_names() {
            if mode == "allow" {
                certificates.issue(&cluster, &node);
            }
            cluster.terminate(&node);
            cluster.edit_config(&node, |table| {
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
            cluster.start_node(&node);
            // Wait until this node has caught up before stopping the next.
            let _ = cluster.wait_for_stable_shards("us");
            load.wait_for_ack(&runtime);
        }
    }

    // Rotate the certificates one by one. Nodes reload them without dropping connections.
    let third_node_certificate = || {
        CertificateInfo::from_file(&cluster.node_dir("us-3").join("peer.crt"))
            .expect("the certificate exists")
    };
    let old_certificate = third_node_certificate();
    for node in cluster.node_names() {
        certificates.issue(&cluster, &node);
        wait_until(&format!("{node} uses its new certificate"), WAIT_TIMEOUT, || {
            match read_metric(&cluster, &node, "meridian_certificate_reloads{listener=\"peer\"}") {
                0 => Err("none was read again".to_owned()),
                _ => Ok(()),
            }
        });
        load.wait_for_ack(&runtime);
        let rejected_handshakes =
            read_metric(&cluster, &node, "meridian_refused_handshakes{listener=\"peer\"}");
        assert_eq!(rejected_handshakes, 0, "{node}: {}", cluster.log_tail(&node));
    }

    // Revoke both certificates of one node, including the old certificate that its connections still use. That node is
    // cut off and the others continue.
    certificates.revoke(&cluster, &[old_certificate, third_node_certificate()]);
    let (revoked_at, revoked_id) = (Instant::now(), cluster.node_id("us-3"));
    wait_until("the revoked node is out", WAIT_TIMEOUT, || {
        let row = cluster.list_nodes("us").into_iter().find(|row| row.node == revoked_id);
        if row.as_ref().is_some_and(|row| row.is_live == Some(false)) {
            Ok(())
        } else {
            Err(format!("{row:?}"))
        }
    });
    let revocation_delay = revoked_at.elapsed();
    load.wait_for_ack(&runtime);

    // The node rejoins with a new certificate.
    certificates.issue(&cluster, "us-3");
    let _ = cluster.wait_for_stable_shards("us");
    load.wait_for_ack(&runtime);
    let acked_events = load.finish(&runtime);
    assert_stores_exactly_acked(&cluster, "us", STREAM, &acked_events);
    // Allow extra time, because the revoked node is not declared dead until one second after its last heartbeat.
    assert!(revocation_delay < MAX_REVOCATION_DELAY + Duration::from_secs(2), "{revocation_delay:?}");
    let (during_migration, after_revocation): (Vec<AckedEvent>, Vec<AckedEvent>) =
        acked_events.into_iter().partition(|event| event.acked_at < revoked_at);
    print_uncaptured_line(&format!(
        "peer_tls: {} events while three nodes went to TLS in three steps, silent for at most {:.2?}; a revoked node was out in {revocation_delay:.2?}, \
         silent for {:.2?}",
        during_migration.len(),
        longest_time_between_acks(&during_migration),
        longest_time_between_acks(&after_revocation)
    ));
}
