//! Tests of mutual TLS between nodes.

use std::path::Path;
use std::time::{Duration, Instant};

use hyper_util::rt::TokioIo;
use meridian_node::config::{ConfigDuration, NodeConfig, PeerTlsMode, TlsSection};
use meridian_tls::{
    CertificateAuthority, CertificateInfo, CertificateSubject, ClientTls, NodeName, ServerIdentity, TlsFiles,
    ValidityPeriod,
};
use meridian_types::{ClusterUuid, NodeId, RegionName};
use meridian_wire::v1::address_service_client::AddressServiceClient;
use meridian_wire::v1::cluster_service_client::ClusterServiceClient;
use meridian_wire::v1::peer_service_client::PeerServiceClient;
use meridian_wire::v1::raft_service_client::RaftServiceClient;
use meridian_wire::v1::read_service_client::ReadServiceClient;
use meridian_wire::v1::region_service_client::RegionServiceClient;
use meridian_wire::{ApiError, CLUSTER_METADATA_KEY, NODE_METADATA_KEY, Reason, v1};
use tokio::net::TcpStream;
use tonic::transport::{Channel, Endpoint};
use tonic::{Request, Status};

use crate::support::{TestNode, api_error, assert_reason, event_with_value, publish_request, wait_until};

const DAY: Duration = Duration::from_secs(24 * 3600);

fn new_authority() -> CertificateAuthority {
    CertificateAuthority::new("example.com", ValidityPeriod::from_now_for(DAY)).unwrap()
}

/// Issues a node certificate into `dir`.
fn issue_certificate(authority: &CertificateAuthority, dir: &Path, name: NodeName) -> TlsFiles {
    let ca_path = dir.join("ca.crt");
    std::fs::write(&ca_path, authority.certificate_and_key().certificate_pem).unwrap();
    let issued_certificate =
        authority.issue(&CertificateSubject::Node(name), ValidityPeriod::from_now_for(DAY)).unwrap();
    TlsFiles { ca: Some(ca_path), ..issued_certificate.write(dir, &format!("node-{}", name.node)).unwrap() }
}

/// Configures a node to require TLS between nodes.
fn enable_peer_tls(authority: &CertificateAuthority, config: &mut NodeConfig) {
    let name = NodeName { cluster: config.cluster.uuid, node: config.node.id };
    let certificate_files = issue_certificate(authority, config.file.parent().unwrap(), name);
    config.tls = TlsSection {
        peer_cert: certificate_files.certificate,
        peer_key: certificate_files.key,
        peer_ca: certificate_files.ca,
        peer_mode: Some(PeerTlsMode::Require),
        ..TlsSection::default()
    };
}

/// A channel to a node's peer listener that presents the certificate in `files`.
fn peer_channel(node: &TestNode, files: TlsFiles) -> Channel {
    let server_identity =
        ServerIdentity::Node(NodeName { cluster: node.config.cluster.uuid, node: node.config.node.id });
    let (tls, address) = (ClientTls::read(files).unwrap(), node.config.listen.peer);
    let connector = tower::service_fn(move |_| {
        let (tls, server_identity) = (tls.clone(), server_identity.clone());
        async move {
            let stream = tls.connect(TcpStream::connect(address).await?, &server_identity).await;
            stream.map(TokioIo::new).map_err(std::io::Error::other)
        }
    });
    Endpoint::from_static("http://node").connect_with_connector_lazy(connector)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn mirroring_survives_connection_renewal() {
    simulate!();
    let authority = new_authority();
    let nodes = TestNode::start_regions(&["us", "eu"], |config| {
        enable_peer_tls(&authority, config);
        config.tls.connection_age = ConfigDuration::from_millis(1000);
        config.wan = "us-eu=20ms".parse().unwrap();
    })
    .await;
    nodes[0].create_stream("orders", 1).await;
    let (start, mut published_count) = (Instant::now(), 0);
    while start.elapsed() < Duration::from_secs(5) {
        nodes[0].publish_values("orders", 0, &["a", "b", "c"]).await;
        published_count += 3;
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    wait_until("eu has it all", async || nodes[1].end_offset("orders", 0).await == published_count).await;
    // Wait, because the link may be renewing its connection at this moment.
    wait_until("the link is live", async || {
        nodes[1].read_metric("meridian_link_live{source=\"us\"}").await == 1
    })
    .await;
    for node in &nodes {
        assert_eq!(node.read_metric("meridian_refused_handshakes{listener=\"peer\"}").await, 0);
        let seconds_left = node
            .read_metric("meridian_certificate_expires_seconds{listener=\"peer\",certificate=\"own\"}")
            .await;
        assert!((80_000..=86_400).contains(&seconds_left), "{seconds_left}");
    }
}

/// Publishes cross the peer connection, because each node leads only some shards and forwards the publishes for the
/// remaining shards.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn publishes_survive_peer_connection_renewal() {
    let authority = new_authority();
    let us = RegionName::new("us").unwrap();
    let nodes = TestNode::start_regions(&["us", "eu"], |config| {
        enable_peer_tls(&authority, config);
        config.tls.connection_age = ConfigDuration::from_millis(1000);
        config.node.region = us.clone();
        config.cluster.regions.truncate(1);
        config.cluster.nodes.iter_mut().for_each(|node| node.region = us.clone());
    })
    .await;
    // If one node starts late, the shards are created without it. Adding its replicas then takes an election, which
    // rejects the publishes in flight.
    wait_until("every shard has a replica on both nodes", async || {
        let response = nodes[0].cluster().list_shards(v1::ListShardsRequest::default()).await.unwrap();
        response.get_ref().shards.iter().all(|shard| shard.members.len() == 2 && !shard.changing)
    })
    .await;
    nodes[0].create_stream("orders", 8).await;
    let handshake_count = async || nodes[0].read_metric("meridian_handshakes{listener=\"peer\"}").await;
    let (handshakes_before, start) = (handshake_count().await, Instant::now());
    let publishers = (0..8).map(|partition| {
        let mut events = nodes[partition as usize % 2].events();
        tokio::spawn(async move {
            let mut published_count = 0;
            while start.elapsed() < Duration::from_secs(6) || published_count <= 20 {
                let event = v1::Event { partition: Some(partition), ..event_with_value("x") };
                events.publish(publish_request("orders", vec![event])).await.unwrap();
                published_count += 1;
            }
            published_count
        })
    });
    for (partition, publisher) in (0..).zip(publishers.collect::<Vec<_>>()) {
        let published_count = publisher.await.unwrap();
        assert!(
            handshake_count().await >= handshakes_before + 8,
            "both peer connections are renewed at least four times"
        );
        wait_until("both have it", async || {
            nodes[0].end_offset("orders", partition).await == published_count
                && nodes[1].end_offset("orders", partition).await == published_count
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn greeting_must_match_certificate() {
    let authority = new_authority();
    let node = TestNode::start_with(|config| enable_peer_tls(&authority, config)).await;
    let (dir, cluster) = (node.config.file.parent().unwrap(), node.config.cluster.uuid);
    let node_two_channel =
        peer_channel(&node, issue_certificate(&authority, dir, NodeName { cluster, node: NodeId(2) }));
    let uuid = "00000000-0000-4000-8000-0000000000d4".to_owned();
    let hello = v1::Hello {
        cluster_uuid: cluster.to_string(),
        region: "us".to_owned(),
        node: 1,
        disk_uuid: uuid.clone(),
        boot: 1,
        min_version: 1,
        max_version: 1,
        incarnation: 1,
    };
    let header = v1::RaftHeader {
        group: "catalog".to_owned(),
        cluster_uuid: cluster.to_string(),
        from_node: 1,
        from_disk: uuid,
        to_node: 1,
        ..v1::RaftHeader::default()
    };
    let assert_rejected = |method: &str, result: Result<(), Status>| {
        let error: ApiError = api_error(result.expect_err(method));
        assert_eq!(error.reason, Reason::PeerRefused, "{method}: {error}");
        assert!(error.message.contains("node 1 presented the certificate of node 2"), "{method}: {error}");
    };
    let greet_result = PeerServiceClient::new(node_two_channel.clone()).greet(hello.clone()).await;
    assert_rejected("greet", greet_result.map(drop));
    let hello_message = v1::LinkRequest { request: Some(v1::link_request::Request::Hello(hello.clone())) };
    assert_rejected(
        "link",
        PeerServiceClient::new(node_two_channel.clone())
            .link(tokio_stream::once(hello_message))
            .await
            .map(drop),
    );
    let hello_message = v1::Word { word: Some(v1::word::Word::Hello(hello.clone())) };
    assert_rejected(
        "speak",
        RegionServiceClient::new(node_two_channel.clone())
            .speak(tokio_stream::once(hello_message))
            .await
            .map(drop),
    );
    let address_check_result =
        AddressServiceClient::new(node_two_channel.clone()).check_addresses(hello.clone()).await;
    assert_rejected("check_addresses", address_check_result.map(drop));
    let call = Some(v1::ReadCall { from: Some(hello), to_node: 1, ..Default::default() });
    let read_request = v1::ReadExtentsRequest { call, ..v1::ReadExtentsRequest::default() };
    assert_rejected(
        "read",
        ReadServiceClient::new(node_two_channel.clone()).read_extents(read_request).await.map(drop),
    );
    let vote_request = v1::RaftVoteRequest { header: Some(header), ..v1::RaftVoteRequest::default() };
    assert_rejected("vote", RaftServiceClient::new(node_two_channel).vote(vote_request).await.map(drop));

    // Clients from another cluster, and plaintext clients, fail at the TLS handshake.
    let foreign_peer = NodeName { cluster: ClusterUuid::default(), node: NodeId(2) };
    let foreign_peer_channel = peer_channel(&node, issue_certificate(&authority, dir, foreign_peer));
    let plaintext_channel =
        Endpoint::from_shared(format!("http://{}", node.config.listen.peer)).unwrap().connect_lazy();
    for (channel, expected) in
        [(foreign_peer_channel, "is not valid for this port"), (plaintext_channel, "plaintext on a TLS port")]
    {
        let status = PeerServiceClient::new(channel).greet(v1::Hello::default()).await.unwrap_err();
        let (mut message, mut source) = (status.to_string(), std::error::Error::source(&status));
        while let Some(cause) = source {
            message = format!("{message}: {cause}");
            source = cause.source();
        }
        assert!(message.contains(expected), "{expected}: {message}");
    }
    let rejected_count = async || node.read_metric("meridian_refused_handshakes{listener=\"peer\"}").await;
    wait_until("both are counted", async || rejected_count().await >= 2).await;
}

/// A removed node is rejected even though its certificate is still valid.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rejects_calls_forwarded_by_removed_node() {
    simulate!();
    let authority = new_authority();
    let node = TestNode::start_with(|config| enable_peer_tls(&authority, config)).await;
    let (dir, cluster) = (node.config.file.parent().unwrap(), node.config.cluster.uuid);
    let node_two_channel =
        peer_channel(&node, issue_certificate(&authority, dir, NodeName { cluster, node: NodeId(2) }));
    let forward_call = async || {
        let mut request = Request::new(v1::GetTopologyRequest {});
        for (key, value) in [(NODE_METADATA_KEY, "1".to_owned()), (CLUSTER_METADATA_KEY, cluster.to_string())]
        {
            request.metadata_mut().insert(key, value.parse().unwrap());
        }
        ClusterServiceClient::new(node_two_channel.clone())
            .get_topology(request)
            .await
            .map(drop)
            .map_err(api_error)
    };
    let add_node_request = v1::AddNodeRequest {
        node: 2,
        region: "us".to_owned(),
        disk_uuid: "00000000-0000-4000-8000-0000000000d4".to_owned(),
        peer: "http://127.0.0.1:1".to_owned(),
        client: "http://127.0.0.1:2".to_owned(),
        ..v1::AddNodeRequest::default()
    };
    node.cluster().add_node(add_node_request).await.unwrap();
    forward_call().await.unwrap();
    node.cluster().remove_node(v1::RemoveNodeRequest { node: 2 }).await.unwrap();
    assert_reason(forward_call().await, Reason::NodeRemoved, "its certificate is still good");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_with_revoked_certificate_reports_cut_off() {
    let authority = new_authority();
    let dir = tempfile::tempdir().unwrap();
    let crl_path = dir.path().join("ca.crl");
    let write_revocation_list = |revoked: &[CertificateInfo]| {
        std::fs::write(&crl_path, authority.sign_revocation_list(None, revoked).unwrap()).unwrap();
    };
    write_revocation_list(&[]);
    let nodes = TestNode::start_regions(&["us", "eu", "ap"], |config| {
        enable_peer_tls(&authority, config);
        config.tls.peer_crl = Some(crl_path.clone());
    })
    .await;
    let is_cut_off = async |index: usize| {
        let topology =
            nodes[index].cluster().get_topology(v1::GetTopologyRequest {}).await.unwrap().into_inner();
        let cut_off_ids: Vec<u32> =
            topology.nodes.iter().filter(|node| node.cut_off).map(|node| node.id).collect();
        assert!(
            cut_off_ids.is_empty() || cut_off_ids == [topology.node],
            "of others it cannot say that: {cut_off_ids:?}"
        );
        !cut_off_ids.is_empty()
    };
    wait_until("all hear a leader", async || {
        !is_cut_off(0).await && !is_cut_off(1).await && !is_cut_off(2).await
    })
    .await;
    write_revocation_list(&[
        CertificateInfo::from_file(nodes[0].config.tls.peer_cert.as_ref().unwrap()).unwrap()
    ]);
    wait_until("the revoked one hears none", async || is_cut_off(0).await).await;
    wait_until("the other nodes are connected", async || !is_cut_off(1).await && !is_cut_off(2).await).await;
}
