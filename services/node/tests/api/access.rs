//! Tests of authentication, permissions, and how quickly revocations take effect.

use std::net::Ipv4Addr;
use std::time::{Duration, Instant};

use meridian_access::{AccessRequirement, ApiKey, CALLS, KeyId, PermissionScope};
use meridian_node::owner_key;
use meridian_sdk::{Admin, Client, ClientOptions, PublisherOptions, SdkError, read_api_key};
use meridian_types::NodeId;
use meridian_wire::v1::cluster_service_client::ClusterServiceClient;
use meridian_wire::{ApiError, BoundedCodec, CLUSTER_METADATA_KEY, NODE_METADATA_KEY, Reason, v1};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::{Channel, Endpoint};
use tonic::{Request, Status, Streaming};

use crate::support::*;

/// Maximum time for a revoked key or grant to end the calls that depend on it.
pub const MAX_REVOCATION_DELAY: Duration = Duration::from_secs(5);

pub async fn start_with_auth() -> TestNode {
    TestNode::start_with(|config| config.auth.required = true).await
}

pub fn client_with_key(node: &TestNode, key: &str) -> Client {
    let endpoints = vec![format!("http://{}", node.config.listen.client)];
    Client::connect(endpoints, ClientOptions::default()).unwrap().with_api_key(&key.parse().unwrap())
}

/// The owner key that was created when the node was formatted.
pub fn read_owner_key(node: &TestNode) -> String {
    read_api_key(&owner_key::owner_key_file_path(&node.config)).unwrap().reveal()
}

/// An admin client authenticated as the cluster's owner.
pub fn owner_admin(node: &TestNode) -> Admin {
    client_with_key(node, &read_owner_key(node)).admin()
}

pub fn grant(principal: &str, role: &str, resource: &str) -> v1::Grant {
    v1::Grant { principal: principal.into(), role: role.into(), resource: resource.into() }
}

/// Creates a service account with these (role, resource) grants, and returns its API key.
pub async fn create_service_account(owner: &Admin, name: &str, roles: &[(&str, &str)]) -> String {
    let name = format!("service:{name}");
    assert!(owner.create_service_account(&name, "").await.unwrap());
    for (role, resource) in roles {
        assert!(owner.create_grant(grant(&name, role, resource)).await.unwrap());
    }
    owner.create_api_key(&name, 0).await.unwrap().secret
}

pub fn with_api_key<T>(message: T, key: &str) -> Request<T> {
    let mut request = Request::new(message);
    request.metadata_mut().insert("authorization", format!("Bearer {key}").parse().unwrap());
    request
}

pub fn stream_settings(partitions: u32) -> v1::StreamSettings {
    v1::StreamSettings { partitions, ..v1::StreamSettings::default() }
}

/// Calls the gRPC method at `path` with an empty message.
async fn call_with_empty_message(
    node: &TestNode,
    path: &'static str,
    key: Option<&str>,
) -> Result<(), Status> {
    let mut grpc = tonic::client::Grpc::new(node.channel.clone());
    grpc.ready().await.unwrap();
    let codec = BoundedCodec::<v1::WhoAmIRequest, v1::WhoAmIRequest>::default();
    let message = v1::WhoAmIRequest {};
    let request = key.map_or_else(|| Request::new(message), |key| with_api_key(message, key));
    grpc.unary(request, http::uri::PathAndQuery::from_static(path), codec).await.map(|_| ())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_call_requires_key_and_cluster_calls_require_grant() {
    let node = start_with_auth().await;
    let key_without_grants = create_service_account(&owner_admin(&node), "stranger", &[]).await;
    let forged_key = ApiKey::new(KeyId(1), [1; 32]).reveal();
    for spec in CALLS {
        for key in [None, Some(forged_key.as_str())] {
            let error = api_error(call_with_empty_message(&node, spec.path, key).await.expect_err(spec.path));
            assert_eq!(error.reason, Reason::Unauthenticated, "{}", spec.path);
        }
        if matches!(spec.requirement, AccessRequirement::Permission(_, PermissionScope::Cluster)) {
            let error = api_error(
                call_with_empty_message(&node, spec.path, Some(&key_without_grants))
                    .await
                    .expect_err(spec.path),
            );
            assert_eq!(error.reason, Reason::PermissionDenied, "{}", spec.path);
            assert!(error.message.contains("meridian grant create service:stranger"), "{error}");
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn principal_is_limited_to_its_grants() {
    let node = start_with_auth().await;
    let owner_client = owner_admin(&node);
    for stream in ["orders", "secrets"] {
        owner_client.create_stream(stream, stream_settings(1)).await.unwrap();
    }
    let key = create_service_account(&owner_client, "billing", &[("publisher", "default/orders")]).await;
    let billing_client = client_with_key(&node, &key);
    let principal = billing_client.admin().who_am_i().await.unwrap();
    assert_eq!((principal.principal.as_str(), principal.grants.len()), ("service:billing", 1));

    let publish_to = async |stream: &str| {
        let request = with_api_key(publish_request(stream, vec![event_with_value("x")]), &key);
        node.events().publish(request).await.map(|_| ()).map_err(api_error)
    };
    publish_to("orders").await.unwrap();
    // Creating a publisher fails at the stream lookup, but the error must still suggest the `publisher` grant.
    let error = billing_client.publisher("secrets", PublisherOptions::default()).await.map(drop).unwrap_err();
    let suggested_grant = "`meridian grant create service:billing publisher default/secrets`";
    assert!(error.to_string().contains(suggested_grant), "{error}");
    let denied_error = assert_reason(publish_to("secrets").await, Reason::PermissionDenied, "another stream");
    let missing_stream_error =
        assert_reason(publish_to("no-such").await, Reason::PermissionDenied, "one that is not there");
    assert_eq!(
        denied_error.message.replace("secrets", "no-such"),
        missing_stream_error.message,
        "both look alike"
    );
    let stream_names_of =
        |rows: Vec<v1::Stream>| rows.into_iter().map(|row| row.name.unwrap().stream).collect::<Vec<_>>();
    assert_eq!(stream_names_of(billing_client.admin().list_streams().await.unwrap()), ["orders"]);
    assert!(billing_client.admin().get_stream("secrets").await.is_err());
    assert!(billing_client.admin().create_grant(grant("service:billing", "owner", "cluster")).await.is_err());

    let check_access = async |admin: &Admin, principal, permission, resource| {
        admin.check_access(principal, permission, resource).await
    };
    assert!(check_access(&billing_client.admin(), None, "publish", "default/orders").await.unwrap().allowed);
    let access_decision =
        check_access(&owner_client, Some("service:billing"), "consume", "default/orders").await.unwrap();
    assert_eq!((access_decision.allowed, access_decision.smallest_role.as_str()), (false, "consumer"));
    assert!(
        check_access(&billing_client.admin(), Some("user:owner"), "publish", "default/orders").await.is_err()
    );

    // The owner of a tenant has no permissions outside it.
    assert!(
        owner_client.create_tenant("shop").await.unwrap()
            && !owner_client.create_tenant("shop").await.unwrap()
    );
    let shop_owner = client_with_key(
        &node,
        &create_service_account(&owner_client, "keeper", &[("owner", "shop/*")]).await,
    )
    .admin();
    assert!(shop_owner.create_grant(grant("service:billing", "viewer", "shop/*")).await.unwrap());
    assert!(shop_owner.create_grant(grant("service:billing", "viewer", "default/*")).await.is_err());
    assert_eq!(shop_owner.list_grants().await.unwrap().len(), 2);
    assert_eq!(shop_owner.list_tenants().await.unwrap().len(), 1);
    assert!(owner_client.delete_tenant("shop").await.unwrap());
    let tenants = owner_client.list_tenants().await.unwrap();
    assert_eq!(tenants.iter().map(|row| row.name.as_str()).collect::<Vec<_>>(), ["default", "system"]);
}

/// Opens a subscription and waits until it has started.
pub async fn subscribe(
    channel: &Channel,
    stream: &str,
    key: Option<&str>,
) -> (mpsc::Sender<v1::SubscribeRequest>, Streaming<v1::SubscribeResponse>) {
    let (requests, request_receiver) = mpsc::channel(4);
    let start = v1::SubscribeStart {
        stream: Some(stream_ref(stream)),
        credit_bytes: 1 << 30,
        ..v1::SubscribeStart::default()
    };
    let start = v1::SubscribeRequest { request: Some(v1::subscribe_request::Request::Start(start)) };
    requests.send(start).await.unwrap();
    let request_receiver = ReceiverStream::new(request_receiver);
    let request = match key {
        Some(key) => with_api_key(request_receiver, key),
        None => Request::new(request_receiver),
    };
    let mut responses = events(channel.clone()).subscribe(request).await.unwrap().into_inner();
    responses.message().await.unwrap().expect("it started");
    (requests, responses)
}

/// Drains a response stream and returns the reason of its final error.
pub async fn final_error_reason<T>(mut responses: Streaming<T>) -> Reason {
    loop {
        match responses.message().await {
            Ok(Some(_)) => {}
            Ok(None) => panic!("the stream ended without an error"),
            Err(status) => return api_error(status).reason,
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn revocation_ends_idle_and_busy_streams() {
    let node = start_with_auth().await;
    let owner_client = owner_admin(&node);
    for stream in ["idle", "busy"] {
        owner_client.create_stream(stream, stream_settings(1)).await.unwrap();
    }
    let writer_key = create_service_account(&owner_client, "writer", &[("publisher", "default/busy")]).await;
    let publisher_task = tokio::spawn({
        let mut events = node.events();
        async move {
            loop {
                let request = with_api_key(publish_request("busy", vec![event_with_value("x")]), &writer_key);
                events.publish(request).await.unwrap();
            }
        }
    });
    // Each way of removing access, and the error that open streams must get.
    for (name, expected) in [
        ("revoked", Reason::Unauthenticated),
        ("denied", Reason::PermissionDenied),
        ("deleted", Reason::Unauthenticated),
    ] {
        let key = create_service_account(&owner_client, name, &[("developer", "default/*")]).await;
        let (_idle, idle_responses) = subscribe(&node.channel, "idle", Some(&key)).await;
        let (_busy, busy_responses) = subscribe(&node.channel, "busy", Some(&key)).await;
        let (batches, request_receiver) = mpsc::channel(4);
        batches.send(batch_request("idle", 0, batch_of(&["x"], None))).await.unwrap();
        let request = with_api_key(ReceiverStream::new(request_receiver), &key);
        let mut publish_responses = node.events().publish_batches(request).await.unwrap().into_inner();
        publish_responses.message().await.unwrap().expect("the batch is acknowledged");

        let principal = format!("service:{name}");
        let id = key.parse::<ApiKey>().unwrap().id().to_string();
        let start = Instant::now();
        assert!(match name {
            "revoked" => owner_client.revoke_api_key(&id).await.unwrap(),
            "denied" => owner_client.delete_grant(grant(&principal, "developer", "default/*")).await.unwrap(),
            _ => owner_client.delete_service_account(&principal).await.unwrap(),
        });
        let final_reasons = async {
            tokio::join!(
                final_error_reason(idle_responses),
                final_error_reason(busy_responses),
                final_error_reason(publish_responses)
            )
        };
        let final_reasons = tokio::time::timeout(TEST_TIMEOUT, final_reasons).await.expect("they end");
        assert_eq!(final_reasons, (expected, expected, expected), "{name}");
        assert!(start.elapsed() < MAX_REVOCATION_DELAY, "{name}: {:?}", start.elapsed());
    }
    assert!(!publisher_task.is_finished(), "other clients are unaffected");
    publisher_task.abort();
}

/// Builds a request as another node would send it to node 2.
fn peer_request<T>(message: T, cluster: &str) -> Request<T> {
    let mut request = Request::new(message);
    request.metadata_mut().insert(NODE_METADATA_KEY, 2_u32.into());
    request.metadata_mut().insert(CLUSTER_METADATA_KEY, cluster.parse().unwrap());
    request
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn forwarded_calls_keep_caller_permissions() {
    let nodes = TestNode::start_regions(&["us", "eu"], |config| config.auth.required = true).await;
    let owner = owner_admin(&nodes[0]);
    owner.create_stream("orders", stream_settings(1)).await.unwrap();
    let key = create_service_account(&owner, "reader", &[("viewer", "default/orders")]).await;
    for node in &nodes {
        let restricted_admin = client_with_key(node, &key).admin();
        for target_node in [1, 2] {
            let remote_admin = restricted_admin.at([NodeId(target_node)]);
            assert_eq!(remote_admin.topology().await.unwrap().node, target_node);
            remote_admin.list_lanes("orders").await.unwrap();
            assert!(
                remote_admin
                    .list_lanes("secrets")
                    .await
                    .unwrap_err()
                    .to_string()
                    .contains("does not have permission view")
            );
            assert!(remote_admin.drain_node(NodeId(1), false).await.is_err());
        }
    }
    // A node may make a call without credentials if the call needs no permission. Nodes do this before restoring a
    // region.
    let peer_url = format!("http://{}", nodes[1].config.listen.peer);
    let mut peer_client = ClusterServiceClient::new(Endpoint::from_shared(peer_url).unwrap().connect_lazy());
    let cluster = nodes[0].config.cluster.uuid.to_string();
    peer_client.list_shards(peer_request(v1::ListShardsRequest { durable: true }, &cluster)).await.unwrap();
    let drain_request = peer_request(v1::DrainNodeRequest { node: 2, undo: false }, &cluster);
    assert_eq!(
        api_error(peer_client.drain_node(drain_request).await.unwrap_err()).reason,
        Reason::Unauthenticated
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replaces_lost_owner_key_while_running() {
    let node = start_with_auth().await;
    let first_owner = owner_admin(&node);
    let id = first_owner.who_am_i().await.unwrap().api_key_id;
    assert!(
        first_owner
            .revoke_api_key(&id)
            .await
            .unwrap_err()
            .to_string()
            .contains("without an owner that has a valid API key")
    );
    owner_key::create_owner_key(&node.config).unwrap();
    let second_owner = owner_admin(&node);
    wait_until("the new key counts", async || second_owner.who_am_i().await.is_ok()).await;
    assert!(second_owner.revoke_api_key(&id).await.unwrap());
    assert!(first_owner.who_am_i().await.is_err());
    assert_eq!(second_owner.list_api_keys().await.unwrap().len(), 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn allows_everything_when_auth_is_disabled() {
    let node = TestNode::start().await;
    assert!(!owner_key::owner_key_file_path(&node.config).exists());
    let forged_key = ApiKey::new(KeyId(1), [1; 32]).reveal();
    let anonymous_admin = client_with_key(&node, &forged_key).admin();
    let identity = anonymous_admin.who_am_i().await.unwrap();
    assert_eq!(identity, v1::WhoAmIResponse { tenant: "default".into(), ..v1::WhoAmIResponse::default() });
    anonymous_admin.create_stream("orders", stream_settings(1)).await.unwrap();
    // Managing access works without authentication, so that owners can be set up before it is enabled.
    assert!(anonymous_admin.create_grant(grant("user:ada@example.com", "owner", "cluster")).await.unwrap());
    assert!(!anonymous_admin.create_api_key("user:ada@example.com", 0).await.unwrap().secret.is_empty());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn infers_tenant_unless_ambiguous() {
    let node = start_with_auth().await;
    let owner_client = owner_admin(&node);
    let list_stream_tenants = async |key: &str| {
        let request = with_api_key(v1::ListStreamsRequest::default(), key);
        let streams = node.streams().list_streams(request).await.map_err(api_error)?.into_inner().streams;
        Ok::<_, ApiError>(streams.into_iter().map(|row| row.name.unwrap().tenant).collect::<Vec<_>>())
    };
    let tenant = async |key: &str| client_with_key(&node, key).admin().who_am_i().await.unwrap().tenant;
    let newcomer_key = create_service_account(&owner_client, "newcomer", &[]).await;
    assert_eq!(tenant(&newcomer_key).await, "default");
    assert_eq!(owner_client.who_am_i().await.unwrap().tenant, "default", "there is no other");

    owner_client.create_tenant("shop").await.unwrap();
    let shop_owner = create_service_account(&owner_client, "keeper", &[("owner", "shop/*")]).await;
    let stream = v1::StreamRef { tenant: String::new(), stream: "orders".into() };
    let request =
        v1::CreateStreamRequest { stream: Some(stream), settings: Some(stream_settings(1)), timeout_ms: 0 };
    node.streams().create_stream(with_api_key(request, &shop_owner)).await.unwrap();
    assert_eq!(
        (list_stream_tenants(&shop_owner).await.unwrap(), tenant(&shop_owner).await.as_str()),
        (vec!["shop".into()], "shop")
    );

    let two_tenant_key =
        create_service_account(&owner_client, "both", &[("viewer", "shop/*"), ("viewer", "default/orders")])
            .await;
    let error =
        assert_reason(list_stream_tenants(&two_tenant_key).await, Reason::InvalidArgument, "which of them");
    assert!(error.message.ends_with("specify one of default, shop"), "{error}");
    assert_eq!(tenant(&two_tenant_key).await, "");
    assert_eq!(
        owner_client.who_am_i().await.unwrap().tenant,
        "default",
        "another one changes nothing for it"
    );
    let default_tenant_client = client_with_key(&node, &two_tenant_key).in_own_tenant();
    let SdkError::Refused(error) = default_tenant_client.admin().get_stream("orders").await.unwrap_err()
    else {
        panic!()
    };
    assert_eq!(error.reason, Reason::InvalidArgument);
    assert!(error.message.ends_with("specify one of default, shop"), "{error}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn grant_in_other_tenant_keeps_home_tenant() {
    let node = start_with_auth().await;
    let owner_client = owner_admin(&node);
    for tenant in ["bank", "shop"] {
        owner_client.create_tenant(tenant).await.unwrap();
    }
    let shop_owner = client_with_key(
        &node,
        &create_service_account(&owner_client, "keeper", &[("owner", "shop/*")]).await,
    )
    .admin();
    let tenant_of = async |key: &str| client_with_key(&node, key).admin().who_am_i().await.unwrap().tenant;

    let lender_key = create_service_account(&owner_client, "lender", &[("developer", "bank/*")]).await;
    shop_owner.create_grant(grant("service:lender", "consumer", "shop/orders")).await.unwrap();
    assert_eq!(tenant_of(&lender_key).await, "bank");
    let home_tenant =
        v1::HomeTenant { principal: "service:lender".into(), tenant: "shop".into(), automatic: false };
    assert!(
        shop_owner.set_home_tenant(home_tenant.clone()).await.is_err(),
        "only an owner of the cluster may"
    );
    assert!(owner_client.set_home_tenant(home_tenant.clone()).await.unwrap());
    assert_eq!(
        (tenant_of(&lender_key).await.as_str(), owner_client.list_home_tenants().await.unwrap()),
        ("shop", vec![home_tenant])
    );

    let teller_key = create_service_account(&owner_client, "teller", &[("developer", "bank/*")]).await;
    owner_client.create_grant(grant("service:teller", "viewer", "cluster")).await.unwrap();
    assert_eq!(tenant_of(&teller_key).await, "bank", "nor does a grant on the cluster");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn key_last_used_time_reaches_all_regions() {
    let nodes = TestNode::start_regions(&["us", "eu"], |config| config.auth.required = true).await;
    let owner = owner_admin(&nodes[0]);
    let key_last_used = async |admin: &Admin, key: &str| {
        let id = key.parse::<ApiKey>().unwrap().id().to_string();
        let keys = admin.list_api_keys().await.unwrap();
        keys.into_iter().find(|key| key.id == id).unwrap().last_used_ms
    };
    let owner_api_key = read_api_key(&owner_key::owner_key_file_path(&nodes[0].config)).unwrap().reveal();
    assert!(key_last_used(&owner, &owner_api_key).await > 0, "it is used for this very call");
    let key = create_service_account(&owner, "billing", &[("owner", "cluster")]).await;
    assert_eq!(key_last_used(&owner, &key).await, 0);
    let remote_admin = client_with_key(&nodes[1], &key).admin();
    assert!(key_last_used(&remote_admin, &key).await > 0);
    wait_until("the other region knows", async || key_last_used(&owner, &key).await > 0).await;
}

/// Sends a GET request to the admin listener, and returns the status and body.
pub async fn http_get(
    mut stream: impl AsyncRead + AsyncWrite + Unpin,
    path: &str,
    key: Option<&str>,
) -> (u16, String) {
    let authorization_header = key.map(|key| format!("authorization: Bearer {key}\r\n")).unwrap_or_default();
    let request =
        format!("GET {path} HTTP/1.1\r\nhost: x\r\n{authorization_header}connection: close\r\n\r\n");
    stream.write_all(request.as_bytes()).await.unwrap();
    let mut response_text = String::new();
    stream.read_to_string(&mut response_text).await.unwrap();
    let (head, body) = response_text.split_once("\r\n\r\n").unwrap();
    (head.split(' ').nth(1).unwrap().parse().unwrap(), body.to_owned())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn loopback_admin_listener_requires_key_only_if_configured() {
    for (setting, expected) in [(None, 200), (Some(true), 401)] {
        let node = TestNode::start_with(|config| {
            config.auth.required = true;
            config.auth.required_for_local_metrics = setting;
        })
        .await;
        let owner_key = read_owner_key(&node);
        for (path, key, expected) in [
            ("/healthz", None, 200),
            ("/metrics", None, expected),
            ("/raft", None, expected),
            ("/metrics", Some(owner_key.as_str()), 200),
        ] {
            let stream = TcpStream::connect(node.config.listen.admin).await.unwrap();
            assert_eq!(http_get(stream, path, key).await.0, expected, "{setting:?} {path}");
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn exposed_admin_listener_requires_key_except_for_health() {
    let node = TestNode::start_with(|config| {
        config.auth.required = true;
        config.listen.insecure_non_loopback = true;
        // Use the IPv6-mapped loopback address, which the node treats as non-loopback.
        config.listen.admin.set_ip(Ipv4Addr::LOCALHOST.to_ipv6_mapped().into());
    })
    .await;
    let owner_client = owner_admin(&node);
    let cluster_viewer_key =
        create_service_account(&owner_client, "prometheus", &[("viewer", "cluster")]).await;
    let tenant_viewer_key =
        create_service_account(&owner_client, "billing", &[("viewer", "default/*")]).await;
    for (path, key, expected, expected_text) in [
        ("/healthz", None, 200, "ok"),
        ("/readyz", None, 200, "ready"),
        ("/metrics", None, 401, "authorization: Bearer"),
        ("/metrics", Some("mk_x"), 401, "invalid API key"),
        (
            "/metrics",
            Some(tenant_viewer_key.as_str()),
            403,
            "`meridian grant create service:billing viewer cluster`",
        ),
        ("/metrics", Some(cluster_viewer_key.as_str()), 200, "meridian_published_events"),
        ("/raft", None, 401, ""),
        ("/raft", Some(cluster_viewer_key.as_str()), 200, ""),
    ] {
        let stream = TcpStream::connect(node.config.listen.admin).await.unwrap();
        let (status, body) = http_get(stream, path, key).await;
        assert!(status == expected && body.contains(expected_text), "{path} {key:?}: {status} {body}");
    }
}
