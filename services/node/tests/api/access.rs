//! Tests of authentication, permissions, and how quickly revocations take effect.

use std::net::Ipv4Addr;
use std::time::{Duration, Instant};

use meridian_access::{ApiKey, CALLS, KeyId, Needs, Scope};
use meridian_node::owner_key;
use meridian_sdk::{Admin, Client, ClientOptions, PublisherOptions, SdkError, read_api_key};
use meridian_types::NodeId;
use meridian_wire::v1::cluster_service_client::ClusterServiceClient;
use meridian_wire::{ApiError, BoundedCodec, CLUSTER_KEY, NODE_KEY, Reason, v1};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::{Channel, Endpoint};
use tonic::{Request, Status, Streaming};

use crate::support::*;

/// Maximum time for a revoked key or grant to end the calls that depend on it.
pub const ENDS_WITHIN: Duration = Duration::from_secs(5);

pub async fn start() -> TestNode {
    TestNode::start_with(|config| config.auth.required = true).await
}

pub fn client(node: &TestNode, key: &str) -> Client {
    let endpoints = vec![format!("http://{}", node.config.listen.client)];
    Client::connect(endpoints, ClientOptions::default()).unwrap().with_api_key(&key.parse().unwrap())
}

/// The owner key that was created when the node was formatted.
pub fn owners_key(node: &TestNode) -> String {
    read_api_key(&owner_key::path(&node.config)).unwrap().reveal()
}

/// An admin client authenticated as the cluster's owner.
pub fn owner(node: &TestNode) -> Admin {
    client(node, &owners_key(node)).admin()
}

pub fn grant(principal: &str, role: &str, resource: &str) -> v1::Grant {
    v1::Grant { principal: principal.into(), role: role.into(), resource: resource.into() }
}

/// Creates a service account with these (role, resource) grants, and returns its API key.
pub async fn service(owner: &Admin, name: &str, roles: &[(&str, &str)]) -> String {
    let name = format!("service:{name}");
    assert!(owner.create_service_account(&name, "").await.unwrap());
    for (role, resource) in roles {
        assert!(owner.create_grant(grant(&name, role, resource)).await.unwrap());
    }
    owner.create_api_key(&name, 0).await.unwrap().secret
}

pub fn with_key<T>(message: T, key: &str) -> Request<T> {
    let mut request = Request::new(message);
    request.metadata_mut().insert("authorization", format!("Bearer {key}").parse().unwrap());
    request
}

pub fn one(partitions: u32) -> v1::StreamSettings {
    v1::StreamSettings { partitions, ..v1::StreamSettings::default() }
}

/// Calls the gRPC method at `path` with an empty message.
async fn call(node: &TestNode, path: &'static str, key: Option<&str>) -> Result<(), Status> {
    let mut grpc = tonic::client::Grpc::new(node.channel.clone());
    grpc.ready().await.unwrap();
    let codec = BoundedCodec::<v1::WhoAmIRequest, v1::WhoAmIRequest>::default();
    let message = v1::WhoAmIRequest {};
    let request = key.map_or_else(|| Request::new(message), |key| with_key(message, key));
    grpc.unary(request, http::uri::PathAndQuery::from_static(path), codec).await.map(|_| ())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_call_asks_for_a_key_and_those_of_operators_for_a_grant() {
    let node = start().await;
    let stranger = service(&owner(&node), "stranger", &[]).await;
    let forged = ApiKey::new(KeyId(1), [1; 32]).reveal();
    for listed in CALLS {
        for key in [None, Some(forged.as_str())] {
            let refused = refusal(call(&node, listed.path, key).await.expect_err(listed.path));
            assert_eq!(refused.reason, Reason::Unauthenticated, "{}", listed.path);
        }
        if matches!(listed.needs, Needs::Permission(_, Scope::Cluster)) {
            let refused = refusal(call(&node, listed.path, Some(&stranger)).await.expect_err(listed.path));
            assert_eq!(refused.reason, Reason::PermissionDenied, "{}", listed.path);
            assert!(refused.message.contains("meridian grant create service:stranger"), "{refused}");
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_principal_does_what_it_was_granted_and_sees_nothing_else() {
    let node = start().await;
    let owner = owner(&node);
    for stream in ["orders", "secrets"] {
        owner.create_stream(stream, one(1)).await.unwrap();
    }
    let key = service(&owner, "billing", &[("publisher", "default/orders")]).await;
    let billing = client(&node, &key);
    let who = billing.admin().who_am_i().await.unwrap();
    assert_eq!((who.principal.as_str(), who.grants.len()), ("service:billing", 1));

    let publish = async |stream: &str| {
        let request = with_key(publish_of(stream, vec![value_event("x")]), &key);
        node.events().publish(request).await.map(|_| ()).map_err(refusal)
    };
    publish("orders").await.unwrap();
    // A publisher first looks up the stream, but the error must suggest the grant for publishing.
    let refused = billing.publisher("secrets", PublisherOptions::default()).await.map(drop).unwrap_err();
    let grant_that_does = "`meridian grant create service:billing publisher default/secrets`";
    assert!(refused.to_string().contains(grant_that_does), "{refused}");
    let denied = assert_reason(publish("secrets").await, Reason::PermissionDenied, "another stream");
    let absent = assert_reason(publish("no-such").await, Reason::PermissionDenied, "one that is not there");
    assert_eq!(denied.message.replace("secrets", "no-such"), absent.message, "both look alike");
    let names =
        |rows: Vec<v1::Stream>| rows.into_iter().map(|row| row.name.unwrap().stream).collect::<Vec<_>>();
    assert_eq!(names(billing.admin().list_streams().await.unwrap()), ["orders"]);
    assert!(billing.admin().get_stream("secrets").await.is_err());
    assert!(billing.admin().create_grant(grant("service:billing", "owner", "cluster")).await.is_err());

    let can = async |admin: &Admin, who, what, on| admin.check_access(who, what, on).await;
    assert!(can(&billing.admin(), None, "publish", "default/orders").await.unwrap().allowed);
    let no = can(&owner, Some("service:billing"), "consume", "default/orders").await.unwrap();
    assert_eq!((no.allowed, no.smallest_role.as_str()), (false, "consumer"));
    assert!(can(&billing.admin(), Some("user:owner"), "publish", "default/orders").await.is_err());

    // The owner of a tenant has no permissions outside it.
    assert!(owner.create_tenant("shop").await.unwrap() && !owner.create_tenant("shop").await.unwrap());
    let keeper = client(&node, &service(&owner, "keeper", &[("owner", "shop/*")]).await).admin();
    assert!(keeper.create_grant(grant("service:billing", "viewer", "shop/*")).await.unwrap());
    assert!(keeper.create_grant(grant("service:billing", "viewer", "default/*")).await.is_err());
    assert_eq!(keeper.list_grants().await.unwrap().len(), 2);
    assert_eq!(keeper.list_tenants().await.unwrap().len(), 1);
    assert!(owner.delete_tenant("shop").await.unwrap());
    let tenants = owner.list_tenants().await.unwrap();
    assert_eq!(tenants.iter().map(|row| row.name.as_str()).collect::<Vec<_>>(), ["default", "system"]);
}

/// Opens a subscription and waits until it has started.
pub async fn subscribe(
    channel: &Channel,
    stream: &str,
    key: Option<&str>,
) -> (mpsc::Sender<v1::SubscribeRequest>, Streaming<v1::SubscribeResponse>) {
    let (requests, queued) = mpsc::channel(4);
    let start = v1::SubscribeStart {
        stream: Some(named(stream)),
        credit_bytes: 1 << 30,
        ..v1::SubscribeStart::default()
    };
    let start = v1::SubscribeRequest { request: Some(v1::subscribe_request::Request::Start(start)) };
    requests.send(start).await.unwrap();
    let queued = ReceiverStream::new(queued);
    let request = match key {
        Some(key) => with_key(queued, key),
        None => Request::new(queued),
    };
    let mut answers = events(channel.clone()).subscribe(request).await.unwrap().into_inner();
    answers.message().await.unwrap().expect("it started");
    (requests, answers)
}

/// Drains a response stream and returns the reason of its final error.
pub async fn end<T>(mut answers: Streaming<T>) -> Reason {
    loop {
        match answers.message().await {
            Ok(Some(_)) => {}
            Ok(None) => panic!("the stream ended without an error"),
            Err(status) => return refusal(status).reason,
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_is_taken_away_ends_open_streams_idle_and_busy() {
    let node = start().await;
    let owner = owner(&node);
    for stream in ["idle", "busy"] {
        owner.create_stream(stream, one(1)).await.unwrap();
    }
    let writer = service(&owner, "writer", &[("publisher", "default/busy")]).await;
    let busy = tokio::spawn({
        let mut events = node.events();
        async move {
            loop {
                let request = with_key(publish_of("busy", vec![value_event("x")]), &writer);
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
        let key = service(&owner, name, &[("developer", "default/*")]).await;
        let (_idle, idle) = subscribe(&node.channel, "idle", Some(&key)).await;
        let (_busy, reading) = subscribe(&node.channel, "busy", Some(&key)).await;
        let (batches, queued) = mpsc::channel(4);
        batches.send(batch_request("idle", 0, batch_of(&["x"], None))).await.unwrap();
        let request = with_key(ReceiverStream::new(queued), &key);
        let mut publishing = node.events().publish_batches(request).await.unwrap().into_inner();
        publishing.message().await.unwrap().expect("the batch is acknowledged");

        let principal = format!("service:{name}");
        let id = key.parse::<ApiKey>().unwrap().id().to_string();
        let begun = Instant::now();
        assert!(match name {
            "revoked" => owner.revoke_api_key(&id).await.unwrap(),
            "denied" => owner.delete_grant(grant(&principal, "developer", "default/*")).await.unwrap(),
            _ => owner.delete_service_account(&principal).await.unwrap(),
        });
        let ended = async { tokio::join!(end(idle), end(reading), end(publishing)) };
        let ended = tokio::time::timeout(WITHIN, ended).await.expect("they end");
        assert_eq!(ended, (expected, expected, expected), "{name}");
        assert!(begun.elapsed() < ENDS_WITHIN, "{name}: {:?}", begun.elapsed());
    }
    assert!(!busy.is_finished(), "others go on");
    busy.abort();
}

/// Builds a request as another node would send it to node 2.
fn of_node<T>(message: T, cluster: &str) -> Request<T> {
    let mut request = Request::new(message);
    request.metadata_mut().insert(NODE_KEY, 2_u32.into());
    request.metadata_mut().insert(CLUSTER_KEY, cluster.parse().unwrap());
    request
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn another_region_decides_the_same_and_a_call_that_is_passed_on_keeps_its_caller() {
    let nodes = TestNode::start_regions(&["us", "eu"], |config| config.auth.required = true).await;
    let owner = owner(&nodes[0]);
    owner.create_stream("orders", one(1)).await.unwrap();
    let key = service(&owner, "reader", &[("viewer", "default/orders")]).await;
    for node in &nodes {
        let reader = client(node, &key).admin();
        for other in [1, 2] {
            let there = reader.at([NodeId(other)]);
            assert_eq!(there.topology().await.unwrap().node, other);
            there.list_lanes("orders").await.unwrap();
            assert!(
                there
                    .list_lanes("secrets")
                    .await
                    .unwrap_err()
                    .to_string()
                    .contains("does not have permission view")
            );
            assert!(there.drain_node(NodeId(1), false).await.is_err());
        }
    }
    // Nodes may make calls that need no permission on their own behalf, as they do before a region is restored.
    let peer = format!("http://{}", nodes[1].config.listen.peer);
    let mut peer = ClusterServiceClient::new(Endpoint::from_shared(peer).unwrap().connect_lazy());
    let cluster = nodes[0].config.cluster.uuid.to_string();
    peer.list_shards(of_node(v1::ListShardsRequest { durable: true }, &cluster)).await.unwrap();
    let drain = of_node(v1::DrainNodeRequest { node: 2, undo: false }, &cluster);
    assert_eq!(refusal(peer.drain_node(drain).await.unwrap_err()).reason, Reason::Unauthenticated);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lost_owner_is_replaced_from_a_founders_folder_while_the_node_runs() {
    let node = start().await;
    let first = owner(&node);
    let id = first.who_am_i().await.unwrap().api_key_id;
    assert!(
        first
            .revoke_api_key(&id)
            .await
            .unwrap_err()
            .to_string()
            .contains("without an owner that has a valid API key")
    );
    owner_key::make(&node.config).unwrap();
    let second = owner(&node);
    until("the new key counts", async || second.who_am_i().await.is_ok()).await;
    assert!(second.revoke_api_key(&id).await.unwrap());
    assert!(first.who_am_i().await.is_err());
    assert_eq!(second.list_api_keys().await.unwrap().len(), 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_does_not_ask_lets_anybody_do_anything() {
    let node = TestNode::start().await;
    assert!(!owner_key::path(&node.config).exists());
    let forged = ApiKey::new(KeyId(1), [1; 32]).reveal();
    let anybody = client(&node, &forged).admin();
    let who = anybody.who_am_i().await.unwrap();
    assert_eq!(who, v1::WhoAmIResponse { tenant: "default".into(), ..v1::WhoAmIResponse::default() });
    anybody.create_stream("orders", one(1)).await.unwrap();
    // This allows owners to be set up before authentication is enabled.
    assert!(anybody.create_grant(grant("user:ada@example.com", "owner", "cluster")).await.unwrap());
    assert!(!anybody.create_api_key("user:ada@example.com", 0).await.unwrap().secret.is_empty());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn who_names_no_tenant_means_its_own_and_names_one_if_it_has_several() {
    let node = start().await;
    let owner = owner(&node);
    let list = async |key: &str| {
        let request = with_key(v1::ListStreamsRequest::default(), key);
        let streams = node.streams().list_streams(request).await.map_err(refusal)?.into_inner().streams;
        Ok::<_, ApiError>(streams.into_iter().map(|row| row.name.unwrap().tenant).collect::<Vec<_>>())
    };
    let tenant = async |key: &str| client(&node, key).admin().who_am_i().await.unwrap().tenant;
    let newcomer = service(&owner, "newcomer", &[]).await;
    assert_eq!(tenant(&newcomer).await, "default");
    assert_eq!(owner.who_am_i().await.unwrap().tenant, "default", "there is no other");

    owner.create_tenant("shop").await.unwrap();
    let keeper = service(&owner, "keeper", &[("owner", "shop/*")]).await;
    let stream = v1::StreamRef { tenant: String::new(), stream: "orders".into() };
    let request = v1::CreateStreamRequest { stream: Some(stream), settings: Some(one(1)), timeout_ms: 0 };
    node.streams().create_stream(with_key(request, &keeper)).await.unwrap();
    assert_eq!((list(&keeper).await.unwrap(), tenant(&keeper).await.as_str()), (vec!["shop".into()], "shop"));

    let both = service(&owner, "both", &[("viewer", "shop/*"), ("viewer", "default/orders")]).await;
    let refused = assert_reason(list(&both).await, Reason::InvalidArgument, "which of them");
    assert!(refused.message.ends_with("specify one of default, shop"), "{refused}");
    assert_eq!(tenant(&both).await, "");
    assert_eq!(owner.who_am_i().await.unwrap().tenant, "default", "another one changes nothing for it");
    let in_own = client(&node, &both).in_own_tenant();
    let SdkError::Refused(refused) = in_own.admin().get_stream("orders").await.unwrap_err() else { panic!() };
    assert_eq!(refused.reason, Reason::InvalidArgument);
    assert!(refused.message.ends_with("specify one of default, shop"), "{refused}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_grant_elsewhere_does_not_change_the_tenant_of_a_running_service() {
    let node = start().await;
    let owner = owner(&node);
    for tenant in ["bank", "shop"] {
        owner.create_tenant(tenant).await.unwrap();
    }
    let keeper = client(&node, &service(&owner, "keeper", &[("owner", "shop/*")]).await).admin();
    let tenant = async |key: &str| client(&node, key).admin().who_am_i().await.unwrap().tenant;

    let lender = service(&owner, "lender", &[("developer", "bank/*")]).await;
    keeper.create_grant(grant("service:lender", "consumer", "shop/orders")).await.unwrap();
    assert_eq!(tenant(&lender).await, "bank");
    let home = v1::HomeTenant { principal: "service:lender".into(), tenant: "shop".into(), automatic: false };
    assert!(keeper.set_home_tenant(home.clone()).await.is_err(), "only an owner of the cluster may");
    assert!(owner.set_home_tenant(home.clone()).await.unwrap());
    assert_eq!(
        (tenant(&lender).await.as_str(), owner.list_home_tenants().await.unwrap()),
        ("shop", vec![home])
    );

    let teller = service(&owner, "teller", &[("developer", "bank/*")]).await;
    owner.create_grant(grant("service:teller", "viewer", "cluster")).await.unwrap();
    assert_eq!(tenant(&teller).await, "bank", "nor does a grant on the cluster");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn that_a_key_is_used_is_known_at_once_and_soon_everywhere() {
    let nodes = TestNode::start_regions(&["us", "eu"], |config| config.auth.required = true).await;
    let owner = owner(&nodes[0]);
    let last_used = async |admin: &Admin, key: &str| {
        let id = key.parse::<ApiKey>().unwrap().id().to_string();
        let keys = admin.list_api_keys().await.unwrap();
        keys.into_iter().find(|key| key.id == id).unwrap().last_used_ms
    };
    let first = read_api_key(&owner_key::path(&nodes[0].config)).unwrap().reveal();
    assert!(last_used(&owner, &first).await > 0, "it is used for this very call");
    let key = service(&owner, "billing", &[("owner", "cluster")]).await;
    assert_eq!(last_used(&owner, &key).await, 0);
    let there = client(&nodes[1], &key).admin();
    assert!(last_used(&there, &key).await > 0);
    until("the other region knows", async || last_used(&owner, &key).await > 0).await;
}

/// Sends a GET request to the admin listener, and returns the status and body.
pub async fn get(
    mut stream: impl AsyncRead + AsyncWrite + Unpin,
    path: &str,
    key: Option<&str>,
) -> (u16, String) {
    let key = key.map(|key| format!("authorization: Bearer {key}\r\n")).unwrap_or_default();
    let request = format!("GET {path} HTTP/1.1\r\nhost: x\r\n{key}connection: close\r\n\r\n");
    stream.write_all(request.as_bytes()).await.unwrap();
    let mut text = String::new();
    stream.read_to_string(&mut text).await.unwrap();
    let (head, body) = text.split_once("\r\n\r\n").unwrap();
    (head.split(' ').nth(1).unwrap().parse().unwrap(), body.to_owned())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn on_a_network_the_admin_listener_asks_for_a_key_but_for_health() {
    let node = TestNode::start_with(|config| {
        config.auth.required = true;
        config.listen.insecure_non_loopback = true;
        // A loopback address that the node does not treat as one.
        config.listen.admin.set_ip(Ipv4Addr::LOCALHOST.to_ipv6_mapped().into());
    })
    .await;
    let owner = owner(&node);
    let viewer = service(&owner, "prometheus", &[("viewer", "cluster")]).await;
    let other = service(&owner, "billing", &[("viewer", "default/*")]).await;
    for (path, key, expected, says) in [
        ("/healthz", None, 200, "ok"),
        ("/readyz", None, 200, "ready"),
        ("/metrics", None, 401, "authorization: Bearer"),
        ("/metrics", Some("mk_x"), 401, "invalid API key"),
        ("/metrics", Some(other.as_str()), 403, "`meridian grant create service:billing viewer cluster`"),
        ("/metrics", Some(viewer.as_str()), 200, "meridian_published_events"),
        ("/raft", None, 401, ""),
        ("/raft", Some(viewer.as_str()), 200, ""),
    ] {
        let stream = TcpStream::connect(node.config.listen.admin).await.unwrap();
        let (status, body) = get(stream, path, key).await;
        assert!(status == expected && body.contains(says), "{path} {key:?}: {status} {body}");
    }
}
