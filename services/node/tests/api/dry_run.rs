//! Tests `ValidateChanges`, and the client's dry runs.

use kafka_protocol::messages::create_topics_request::CreatableTopic;
use kafka_protocol::messages::{CreateTopicsRequest, TopicName};
use meridian_sdk::{Admin, Client, ClientOptions, SdkError};
use meridian_types::NodeId;
use meridian_wire::v1::consequence::Kind;
use meridian_wire::v1::{ChangeResult, ProposedChange};
use meridian_wire::{Reason, v1};

use crate::access::{
    client_with_key, create_service_account, owner_admin, read_owner_key, start_with_auth, stream_settings,
};
use crate::audit::read_audit_log;
use crate::kafka_client::{KafkaClient, add_kafka_listener};
use crate::support::*;

const ORDERS: &str = "default/orders";
const QUEUE: &str = "mails";

fn named(path: &str) -> Option<v1::StreamRef> {
    let (tenant, stream) = path.split_once('/')?;
    Some(v1::StreamRef { tenant: tenant.into(), stream: stream.into() })
}

fn create_tenant(name: &str) -> ProposedChange {
    ProposedChange::new(&v1::CreateTenantRequest { name: name.into() })
}

fn create_with(path: &str, settings: v1::StreamSettings) -> ProposedChange {
    ProposedChange::new(&v1::CreateStreamRequest {
        stream: named(path),
        settings: Some(settings),
        timeout_ms: 0,
    })
}

fn create(path: &str, partitions: u32) -> ProposedChange {
    create_with(path, stream_settings(partitions))
}

fn get(path: &str) -> ProposedChange {
    ProposedChange::new(&v1::GetStreamRequest { stream: named(path) })
}

fn delete(path: &str) -> ProposedChange {
    ProposedChange::new(&v1::DeleteStreamRequest { stream: named(path), ..Default::default() })
}

fn put_queue(path: &str, ordered_by_key: bool) -> ProposedChange {
    let settings = Some(v1::QueueSettings { ordered_by_key, ..Default::default() });
    let (stream, group) = (named(path), QUEUE.into());
    ProposedChange::new(&v1::PutQueueRequest {
        stream,
        group,
        settings,
        start_latest: true,
        ..Default::default()
    })
}

fn protect_queue(path: &str, is_protected: bool) -> ProposedChange {
    let (stream, group, deletion_protection) = (named(path), QUEUE.into(), Some(is_protected));
    ProposedChange::new(&v1::UpdateGroupRequest { stream, group, deletion_protection, ..Default::default() })
}

fn create_group(group: &str) -> ProposedChange {
    ProposedChange::new(&v1::CreateGroupRequest {
        stream: named(ORDERS),
        group: group.into(),
        ..Default::default()
    })
}

fn delete_group(group: &str) -> ProposedChange {
    ProposedChange::new(&v1::DeleteGroupRequest { stream: named(ORDERS), group: group.into() })
}

async fn execute(admin: &Admin, changes: &[ProposedChange]) {
    for change in changes {
        admin.execute_change(change).await.unwrap();
    }
}

/// Repeats the dry run after a temporary error, such as an election.
async fn validate(admin: &Admin, changes: &[ProposedChange]) -> Vec<ChangeResult> {
    let start = std::time::Instant::now();
    loop {
        let results = admin.validate_changes(changes.to_vec()).await.unwrap().unwrap();
        if !results.iter().filter_map(reason).any(Reason::is_passing) {
            return results;
        }
        assert!(start.elapsed() < TEST_TIMEOUT, "{results:?}");
        tokio::time::sleep(std::time::Duration::from_millis(50)).await;
    }
}

async fn accepted(admin: &Admin, changes: &[ProposedChange]) -> Vec<ChangeResult> {
    let results = validate(admin, changes).await;
    for (change, result) in changes.iter().zip(&results) {
        assert_eq!(result.refusal, None, "{}", change.method);
    }
    results
}

fn reason(result: &ChangeResult) -> Option<Reason> {
    result.outcome().err().map(|error| error.reason)
}

#[track_caller]
fn assert_consequence(result: &ChangeResult, kind: Kind, object: &str) {
    assert!(result.consequences.iter().any(|row| row.kind() == kind && row.object == object), "{result:?}");
}

async fn assert_same_refusal(admin: &Admin, change: ProposedChange) -> ChangeResult {
    let result = validate(admin, std::slice::from_ref(&change)).await.remove(0);
    let Err(SdkError::Refused(real)) = admin.execute_change(&change).await else {
        panic!("{change:?} was not refused")
    };
    let predicted = result.outcome().unwrap_err();
    assert_eq!((predicted.reason, predicted.message), (real.reason, real.message));
    result
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn dry_runs_match_real_calls_and_change_nothing() {
    let node = start_with_auth().await;
    let owner = owner_admin(&node);
    execute(&owner, &[create(ORDERS, 2), put_queue(ORDERS, true), protect_queue(ORDERS, true)]).await;
    let streams = owner.list_streams().await.unwrap();

    Box::pin(check_dependent_changes(&owner)).await;
    Box::pin(check_refusals(&owner)).await;
    Box::pin(check_recording(&owner)).await;
    Box::pin(check_permissions(&node, &owner)).await;
    Box::pin(check_viewer(&node, &owner)).await;

    assert_eq!(owner.list_streams().await.unwrap(), streams);
    assert!(owner.list_tenants().await.unwrap().iter().all(|tenant| tenant.name != "ghost"));
    let queue = owner.get_group("orders", QUEUE).await.unwrap();
    assert!(queue.deletion_protection && queue.queue.unwrap().ordered_by_key);
    let audit_log = format!("{:?}", Box::pin(read_audit_log(&node, &read_owner_key(&node))).await.unwrap());
    assert!(audit_log.contains(ORDERS) && !audit_log.contains("ghost"), "{audit_log}");
}

async fn check_dependent_changes(owner: &Admin) {
    let changes = [
        create_tenant("ghost"),
        create("ghost/a", 1),
        put_queue("ghost/a", false),
        protect_queue("ghost/a", true),
        delete("ghost/a"),
        get("ghost/a"),
        protect_queue("ghost/a", false),
        delete("ghost/a"),
        ProposedChange::new(&v1::DeleteTenantRequest { name: "ghost".into() }),
    ];
    for (index, result) in validate(owner, &changes).await.iter().enumerate() {
        assert_eq!(reason(result), (index == 4).then_some(Reason::CatalogRefused), "{index}: {result:?}");
    }

    let changes = [
        put_queue(ORDERS, false),
        protect_queue(ORDERS, false),
        delete_group(QUEUE),
        create_group(QUEUE),
        delete(ORDERS),
        create(ORDERS, 1),
        put_queue(ORDERS, false),
    ];
    let results = accepted(owner, &changes).await;
    assert_consequence(&results[0], Kind::GuaranteeWeakened, "queue default/orders@mails");
    assert_consequence(&results[2], Kind::DataErased, "queue default/orders@mails");
    assert_consequence(&results[4], Kind::DataErased, "stream default/orders");
    assert!(!results[6].response_to::<v1::PutQueueRequest>().unwrap().existed);

    // Larger than the default size limit of a request.
    let many: Vec<_> = (0..600).map(|number| create(&format!("default/ghost{number}"), 1)).collect();
    accepted(owner, &many).await;
    let error = owner.validate_changes(vec![ProposedChange::default(); 20_001]).await.unwrap_err();
    assert!(error.to_string().contains("at most 20000 changes"), "{error}");
}

async fn check_refusals(owner: &Admin) {
    let join = v1::HeartbeatRequest {
        stream: named(ORDERS),
        group: "busy".into(),
        member: "first".into(),
        session_timeout_ms: 1_800_000,
        ..Default::default()
    };
    execute(owner, &[ProposedChange::new(&join)]).await;
    for change in [
        create(ORDERS, 3),
        create("missing/orders", 1),
        delete(ORDERS),
        create_group(QUEUE),
        delete_group(QUEUE),
        delete_group("missing"),
        delete_group("busy"),
        ProposedChange::new(&v1::SetReplicationRequest { replicas: 0 }),
    ] {
        assert!(!assert_same_refusal(owner, change).await.inconclusive);
    }
    let truncated = ProposedChange { request: vec![0x0a_u8, 0x7f].into(), ..get(ORDERS) };
    let publish = ProposedChange::new(&publish_request("orders", vec![event_with_value("x")]));
    for (result, is_inconclusive) in validate(owner, &[truncated, publish]).await.iter().zip([false, true]) {
        assert_eq!((reason(result), result.inconclusive), (Some(Reason::InvalidArgument), is_inconclusive));
    }
}

async fn check_recording(owner: &Admin) {
    let preview = owner.dry_run(async |admin: Admin| {
        admin.create_service_account("service:ghost", "").await?;
        assert_eq!(admin.create_api_key("service:ghost", 0).await?.secret, "");
        admin.create_stream("ghost", stream_settings(1)).await?;
        let stream = admin.get_stream("ghost").await?;
        let refused = admin.delete_stream("orders").await;
        assert!(matches!(refused, Err(SdkError::Refused(error)) if error.reason == Reason::CatalogRefused));
        admin.delete_stream("ghost").await?;
        Ok::<_, SdkError>(stream.name)
    });
    let preview = preview.await.unwrap().unwrap();
    assert_eq!((preview.value, preview.changes.len()), (named("default/ghost"), 4));
    assert!(preview.consequences.iter().any(|row| row.kind() == Kind::DataErased));
}

async fn check_permissions(node: &TestNode, owner: &Admin) {
    execute(owner, &[create_tenant("shop")]).await;
    let key = Box::pin(create_service_account(owner, "dev", &[("developer", "shop/*")])).await;
    let developer = client_with_key(node, &key).admin();
    let changes = [
        create("shop/ghost", 1),
        get(ORDERS),
        create("shop/ghost", 2),
        create_tenant("ghost"),
        delete("shop/missing"),
    ];
    let results = validate(&developer, &changes).await;
    let verdicts: Vec<_> = results.iter().map(|result| (reason(result), result.inconclusive)).collect();
    let denied = (Some(Reason::PermissionDenied), true);
    assert_eq!(
        verdicts,
        [
            (None, false),
            denied,
            (Some(Reason::StreamExists), false),
            denied,
            (Some(Reason::StreamNotFound), true)
        ]
    );
    let result = assert_same_refusal(&developer, delete_group(QUEUE)).await;
    assert!(result.inconclusive && result.consequences.is_empty());
}

fn is_otherwise_valid(result: &ChangeResult) -> bool {
    result.outcome().is_err_and(|error| error.metadata.contains_key("otherwise_valid"))
}

async fn check_viewer(node: &TestNode, owner: &Admin) {
    let roles = [("viewer", "default/*"), ("developer", "default/own"), ("viewer", "shop/seen")];
    let key = Box::pin(create_service_account(owner, "ci", &roles)).await;
    let viewer = client_with_key(node, &key).admin();
    let put_quota = |tenant: &str, principal: &str| {
        let (tenant, principal) = (tenant.to_owned(), principal.to_owned());
        let quota = Some(v1::Quota { tenant, principal, partitions: Some(100), ..Default::default() });
        ProposedChange::new(&v1::PutQuotaRequest { quota })
    };
    let changes = [
        protect_queue(ORDERS, false),
        delete(ORDERS),
        create(ORDERS, 1),
        put_quota("default", ""),
        create("shop/seen", 1),
        // Permitted, but only after changes that are not.
        create("default/own", 1),
        create(ORDERS, 2),
    ];
    let mut results = validate(&viewer, &changes).await;
    let last = results.pop().unwrap();
    assert_eq!((reason(&last), last.inconclusive), (Some(Reason::StreamExists), false));
    for result in &results {
        assert_eq!(reason(result), Some(Reason::PermissionDenied));
        assert!(result.inconclusive && is_otherwise_valid(result), "{result:?}");
    }
    assert_consequence(&results[1], Kind::DataErased, "stream default/orders");
    assert!(is_otherwise_valid(&assert_same_refusal(&viewer, put_queue(ORDERS, false)).await));
    let preview = viewer.dry_run(async |admin: Admin| admin.create_stream("ghost", stream_settings(1)).await);
    assert!(preview.await.is_err());

    execute(owner, &[put_quota("shop", "")]).await;
    let grant =
        v1::Grant { principal: "service:ci".into(), role: "owner".into(), resource: "default/*".into() };
    let unchecked = [
        ProposedChange::new(&v1::CreateGrantRequest { grant: Some(grant) }),
        put_quota("", "service:ci"),
        put_quota("shop", ""),
        delete("shop/missing"),
        // The refusal would show the tenant's quota.
        create("shop/seen", 101),
    ];
    for result in validate(&viewer, &unchecked).await {
        assert_eq!(reason(&result), Some(Reason::PermissionDenied), "{result:?}");
        assert!(!is_otherwise_valid(&result) && result.response.is_empty() && result.consequences.is_empty());
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn dry_runs_span_regions() {
    simulate!();
    let mut nodes = TestNode::start_regions(&["us", "eu", "ap"], |_| {}).await;
    let endpoints = vec![format!("http://{}", nodes[0].config.listen.client)];
    let admin = Client::connect(endpoints, ClientOptions::default()).unwrap().admin();

    // Nothing waits for the moves, which no background task would finish.
    let with_home = |global_order: bool| {
        let home = v1::HomeSettings { region: "us".into(), global_order, ..Default::default() };
        v1::StreamSettings { home: Some(home), ..stream_settings(1) }
    };
    let survive = |goal: v1::survival::Goal, home: &str| {
        let survival = Some(v1::Survival { goal: goal.into(), ..Default::default() });
        ProposedChange::new(&v1::SetSurvivalRequest { tenant: "default".into(), survival, home: home.into() })
    };
    let changes = [
        create_with(ORDERS, with_home(false)),
        create_with("default/ordered", with_home(true)),
        ProposedChange::new(&v1::MoveHomeRequest {
            stream: named(ORDERS),
            region: "eu".into(),
            ..Default::default()
        }),
        survive(v1::survival::Goal::Region, "ap"),
        survive(v1::survival::Goal::Region, "us"),
        survive(v1::survival::Goal::Unspecified, ""),
        ProposedChange::new(&v1::RemoveRegionRequest {
            name: "ap".into(),
            force: true,
            ..Default::default()
        }),
    ];
    let results = accepted(&admin, &changes).await;
    assert_consequence(&results[2], Kind::ClientsStopped, "stream default/orders");
    assert_consequence(&results[5], Kind::GuaranteeWeakened, "tenant default");
    assert!(results[6].response_to::<v1::RemoveRegionRequest>().unwrap().removed);
    assert!(admin.list_streams().await.unwrap().is_empty());
    nodes[0].wait_for_region_state("ap", v1::RegionState::Active).await;

    let regions = Some(v1::StreamRegions { names: vec!["eu".into()] });
    execute(&admin, &[create_with(ORDERS, v1::StreamSettings { regions, ..stream_settings(1) })]).await;
    let results = accepted(&admin, &[delete(ORDERS), create(ORDERS, 1)]).await;
    assert_consequence(&results[1], Kind::DataLeavesRegion, "stream default/orders");

    // Only region eu serves the stream's groups, and knows node 2.
    let in_eu = admin.at([NodeId(2)]);
    assert!(validate(&admin, &[create_group(QUEUE)]).await[0].inconclusive);
    accepted(&in_eu, &[create_group(QUEUE)]).await;
    let undrain = async |admin: Admin| admin.drain_node(NodeId(2), true).await;
    assert!(admin.dry_run(undrain).await.is_err());
    assert!(in_eu.dry_run(undrain).await.unwrap().is_some());

    Box::pin(check_region_lock(&admin)).await;
    Box::pin(check_widened_tenant(&admin)).await;

    let update = Some(v1::LinkUpdate { paused: Some(true), ..Default::default() });
    let (stream, region) = (named("default/home"), "eu".to_owned());
    let changes = vec![
        create_with("default/home", with_home(false)),
        ProposedChange::new(&v1::UpdateLinkRequest { origin: "us".into(), region: "eu".into(), update }),
        ProposedChange::new(&v1::MoveHomeRequest { stream, region, ..Default::default() }),
    ];
    wait_until("a move across a paused link is inconclusive", async || {
        let result = admin.validate_changes(changes.clone()).await.unwrap().unwrap().remove(2);
        result.inconclusive && result.outcome().unwrap_err().message.contains("eu cannot mirror from us")
    })
    .await;

    nodes[2].request_stop();
    nodes[2].wait_stopped().await;
    Box::pin(check_unconfirmed_deletion(&admin)).await;
    nodes[1].request_stop();
    nodes[1].wait_stopped().await;
    Box::pin(check_catalog_outage(&admin)).await;
}

/// Region us cannot know whether the stream has a protected group.
async fn check_widened_tenant(admin: &Admin) {
    let set_regions = |regions: Vec<String>| {
        ProposedChange::new(&v1::SetTenantRegionsRequest {
            name: "clinic".into(),
            regions,
            move_streams: false,
        })
    };
    execute(admin, &[create_tenant("clinic"), set_regions(vec!["eu".into()]), create("clinic/a", 1)]).await;
    for change in [delete("clinic/a"), protect_queue("clinic/a", false)] {
        let results = validate(admin, &[set_regions(vec!["eu".into(), "us".into()]), change]).await;
        assert!(results[0].refusal.is_none() && results[1].inconclusive, "{results:?}");
    }
}

async fn check_unconfirmed_deletion(admin: &Admin) {
    let delete_tenant = ProposedChange::new(&v1::DeleteTenantRequest { name: "ghost".into() });
    accepted(admin, &[create_tenant("ghost"), delete_tenant.clone()]).await;
    let changes = [create_tenant("ghost"), create("ghost/a", 1), delete("ghost/a"), delete_tenant];
    let error = validate(admin, &changes).await[3].outcome().unwrap_err();
    assert!(error.message.contains("still retained"), "{error}");
}

async fn check_region_lock(admin: &Admin) {
    let restrict = |regions: &[&str]| {
        let regions = regions.iter().map(|region| (*region).to_owned()).collect();
        ProposedChange::new(&v1::SetTenantRegionsRequest {
            name: "ghost".into(),
            regions,
            move_streams: false,
        })
    };
    let lock = |regions_locked: bool| {
        ProposedChange::new(&v1::SetTenantRegionsLockRequest { name: "ghost".into(), regions_locked })
    };
    let widen = restrict(&["eu", "us"]);
    let changes = [create_tenant("ghost"), restrict(&["eu"]), lock(true), widen.clone(), lock(false), widen];
    let results = validate(admin, &changes).await;
    for (index, result) in results.iter().enumerate() {
        assert_eq!(
            (result.refusal.is_some(), result.inconclusive),
            (index == 3, false),
            "{index}: {result:?}"
        );
    }
    assert_consequence(&results[4], Kind::GuaranteeWeakened, "tenant ghost");
    assert_consequence(&results[5], Kind::DataLeavesRegion, "tenant ghost");
}

async fn check_catalog_outage(admin: &Admin) {
    let undrain = ProposedChange::new(&v1::DrainNodeRequest { node: 1, undo: true });
    let changes = vec![create("missing/orders", 1), create_tenant("ghost"), undrain];
    let expected =
        [(Some(Reason::TenantNotFound), true), (Some(Reason::CatalogUnavailable), true), (None, false)];
    wait_until("a dry run reports the outage at once, and still checks the placement", async || {
        let start = std::time::Instant::now();
        let results = admin.validate_changes(changes.clone()).await.unwrap().unwrap();
        let verdicts: Vec<_> = results.iter().map(|result| (reason(result), result.inconclusive)).collect();
        verdicts == expected && start.elapsed() < std::time::Duration::from_secs(2)
    })
    .await;
    let preview = admin.dry_run(async |admin: Admin| admin.create_tenant("ghost").await).await;
    let retry_for = ClientOptions::default().retry_for;
    assert!(
        matches!(preview, Err(SdkError::Unreachable { waited, .. }) if waited < retry_for),
        "{preview:?}"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn kafka_validate_only_applies_quotas() {
    let node = TestNode::start_with(add_kafka_listener).await;
    let endpoints = vec![format!("http://{}", node.config.listen.client)];
    let admin = Client::connect(endpoints, ClientOptions::default()).unwrap().admin();
    let quota = v1::Quota { tenant: "default".into(), partitions: Some(2), ..Default::default() };
    execute(&admin, &[ProposedChange::new(&v1::PutQuotaRequest { quota: Some(quota) })]).await;
    let mut client = KafkaClient::connect(&node).await;
    let topics = [("too-large", 3), ("fits", 2), ("fits-only-alone", 1)].map(|(name, partitions)| {
        CreatableTopic::default()
            .with_name(TopicName(name.into()))
            .with_num_partitions(partitions)
            .with_replication_factor(-1)
    });
    let request = CreateTopicsRequest::default().with_topics(topics.to_vec()).with_validate_only(true);
    let response = client.call(5, request).await;
    let accepted: Vec<bool> = response.topics.iter().map(|topic| topic.error_code == 0).collect();
    assert_eq!(accepted, [false, true, false], "{response:?}");
    assert!(admin.list_streams().await.unwrap().is_empty());
}
