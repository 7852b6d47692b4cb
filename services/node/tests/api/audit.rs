//! Tests of the audit stream: its contents, who may read it, and the behaviour when it cannot be written.

use std::collections::BTreeSet;

use meridian_access::{AUDIT_STREAM_NAME, ApiKey, AuditEvent, AuditStage, CALLS, KeyId};
use meridian_sdk::verify::{RemoteCopy, verify};
use meridian_sdk::{Admin, Client, ClientOptions, ConsumeError, ConsumerOptions, Item};
use meridian_types::{NodeId, TenantName};
use meridian_wire::{BoundedCodec, Message, REQUEST_ID_KEY, Reason, v1};
use serde_json::json;
use tonic::{Request, Response, Status};

use crate::access::{
    client_with_key, create_service_account, grant, http_get, owner_admin, read_owner_key, start_with_auth,
    stream_settings, with_api_key,
};
use crate::support::*;

/// A client for the `system` tenant.
fn system_client(node: &TestNode, key: &str) -> Client {
    let options = ClientOptions { tenant: TenantName::system(), ..ClientOptions::default() };
    let endpoints = vec![format!("http://{}", node.config.listen.client)];
    Client::connect(endpoints, options).unwrap().with_api_key(&key.parse().unwrap())
}

/// Reads all audit events available in the node's region.
pub async fn read_audit_log(node: &TestNode, key: &str) -> Result<Vec<AuditEvent>, ConsumeError> {
    let mut consumer = system_client(node, key).consumer(AUDIT_STREAM_NAME, ConsumerOptions::default())?;
    let mut events = Vec::new();
    loop {
        match consumer.next().await? {
            Item::Event(event) => {
                let record: AuditEvent = serde_json::from_slice(&event.value.unwrap()).unwrap();
                assert_eq!(event.key.as_deref(), record.principal.as_deref().map(str::as_bytes));
                events.push(record);
            }
            Item::Mark(mark) if mark.caught_up => return Ok(events),
            Item::Mark(_) => {}
            Item::Gap(gap) => panic!("{gap:?}"),
        }
    }
}

/// Makes a unary call and returns only the response's metadata.
async fn call_unary(
    node: &TestNode,
    path: &str,
    request: Request<impl Message + 'static>,
) -> Result<Response<()>, Status> {
    let mut grpc = tonic::client::Grpc::new(node.channel.clone());
    grpc.ready().await.unwrap();
    let path = format!("/meridian.v1.{path}").parse().unwrap();
    // Decode the response as a `WhoAmIRequest` to discard it. That message has no fields, so decoding succeeds for any
    // response.
    let response = grpc.unary(request, path, BoundedCodec::<_, v1::WhoAmIRequest>::default()).await?;
    Ok(response.map(|_| ()))
}

/// Makes calls as the cluster's owner, who has every permission.
struct OwnerClient<'a> {
    node: &'a TestNode,
    key: &'a str,
}

impl OwnerClient<'_> {
    async fn call_unary(&self, path: &str, message: impl Message + 'static) -> Result<Response<()>, Status> {
        call_unary(self.node, path, with_api_key(message, self.key)).await
    }
}

fn find_event<'a>(events: &'a [AuditEvent], call: &str, stage: AuditStage) -> &'a AuditEvent {
    let matching_event =
        events.iter().find(|event| event.call_name.as_deref() == Some(call) && event.stage == stage);
    matching_event.unwrap_or_else(|| panic!("no {call} {stage:?} in {events:#?}"))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn audits_every_change_when_requested_and_when_completed() {
    let node = start_with_auth().await;
    let key = read_owner_key(&node);
    let owner = OwnerClient { node: &node, key: &key };
    let orders_stream_ref = || Some(stream_ref("orders"));
    let settings = |partitions| Some(stream_settings(partitions));
    let create_request =
        v1::CreateStreamRequest { stream: orders_stream_ref(), settings: settings(1), timeout_ms: 0 };
    let mut request_with_id = with_api_key(create_request, &key);
    request_with_id.metadata_mut().insert(REQUEST_ID_KEY, "from-my-gateway/7".parse().unwrap());
    let response = call_unary(&node, "StreamService/CreateStream", request_with_id).await.unwrap();
    assert_eq!(response.metadata().get(REQUEST_ID_KEY).unwrap(), "from-my-gateway/7");
    let update_request = v1::UpdateStreamRequest {
        stream: orders_stream_ref(),
        settings: settings(2),
        expected_version: 9,
        has_region_retention: true,
        has_min_regions: true,
    };
    let error = owner.call_unary("StreamService/UpdateStream", update_request).await.unwrap_err();
    let delete_request = v1::DeleteStreamRequest { stream: orders_stream_ref(), timeout_ms: 0, stream_id: 0 };
    owner.call_unary("StreamService/DeleteStream", delete_request).await.unwrap();
    let billing_principal = || "service:billing".to_owned();
    let create_account_request = v1::CreateServiceAccountRequest {
        name: billing_principal(),
        description: "sends invoices".into(),
        has_description: true,
    };
    owner.call_unary("AccessService/CreateServiceAccount", create_account_request).await.unwrap();
    let home_tenant =
        v1::HomeTenant { principal: billing_principal(), tenant: "default".into(), automatic: false };
    owner
        .call_unary(
            "AccessService/SetHomeTenant",
            v1::SetHomeTenantRequest { home_tenant: Some(home_tenant) },
        )
        .await
        .unwrap();
    let build_viewer_grant = || Some(grant("service:billing", "viewer", "default/*"));
    owner
        .call_unary("AccessService/CreateGrant", v1::CreateGrantRequest { grant: build_viewer_grant() })
        .await
        .unwrap();
    owner
        .call_unary("AccessService/DeleteGrant", v1::DeleteGrantRequest { grant: build_viewer_grant() })
        .await
        .unwrap();
    let create_key_request = v1::CreateApiKeyRequest { principal: billing_principal(), expires_at_ms: 0 };
    owner.call_unary("AccessService/CreateApiKey", create_key_request).await.unwrap();
    // The results do not matter, because every authorized request is audited.
    let _ =
        owner.call_unary("AccessService/RevokeApiKey", v1::RevokeApiKeyRequest { id: "0".repeat(16) }).await;
    let _ = owner
        .call_unary(
            "AccessService/DeleteServiceAccount",
            v1::DeleteServiceAccountRequest { name: billing_principal() },
        )
        .await;
    let _ =
        owner.call_unary("AccessService/CreateTenant", v1::CreateTenantRequest { name: "shop".into() }).await;
    let _ =
        owner.call_unary("AccessService/DeleteTenant", v1::DeleteTenantRequest { name: "shop".into() }).await;
    let _ = owner.call_unary("AccessService/SetTenantRegions", v1::SetTenantRegionsRequest::default()).await;
    let lock_request = v1::SetTenantRegionsLockRequest::default();
    let _ = owner.call_unary("AccessService/SetTenantRegionsLock", lock_request).await;
    let defaults_request = v1::SetKafkaDefaultsRequest { tenant: "default".into(), defaults: None };
    let _ = owner.call_unary("AccessService/SetKafkaDefaults", defaults_request).await;
    let survival_request = v1::SetSurvivalRequest { tenant: "default".into(), ..Default::default() };
    let _ = owner.call_unary("AccessService/SetSurvival", survival_request).await;
    let move_request = v1::MoveHomeRequest { stream: orders_stream_ref(), ..Default::default() };
    let _ = owner.call_unary("TopologyService/MoveHome", move_request).await;
    let shards_request = v1::MoveStreamRequest { stream: orders_stream_ref(), ..Default::default() };
    let _ = owner.call_unary("TopologyService/MoveStream", shards_request).await;
    let convert_request = v1::ConvertStreamRequest { stream: orders_stream_ref(), ..Default::default() };
    let _ = owner.call_unary("TopologyService/ConvertStream", convert_request).await;
    let _ = owner.call_unary("TopologyService/FailOverRegion", v1::FailOverRegionRequest::default()).await;
    let _ = owner.call_unary("TopologyService/FailBackRegion", v1::FailBackRegionRequest::default()).await;
    let trim_request = v1::TrimStreamRequest { stream: orders_stream_ref(), ..Default::default() };
    let _ = owner.call_unary("StreamService/TrimStream", trim_request).await;
    let fill_request = v1::FillStreamRequest { stream: orders_stream_ref(), ..Default::default() };
    let _ = owner.call_unary("TieringService/FillStream", fill_request).await;
    let _ = owner.call_unary("TieringService/RotateTenantKey", v1::RotateTenantKeyRequest::default()).await;
    let settle_request =
        v1::SettleDeletionRequest { tenant: "default".into(), stream_id: 77, ..Default::default() };
    let _ = owner.call_unary("StreamService/SettleDeletion", settle_request).await;
    let (stream, group) = (orders_stream_ref(), "billing".to_owned());
    let create_request =
        v1::CreateGroupRequest { stream: stream.clone(), group: group.clone(), ..Default::default() };
    let _ = owner.call_unary("GroupService/CreateGroup", create_request).await;
    let update_request =
        v1::UpdateGroupRequest { stream: stream.clone(), group: group.clone(), ..Default::default() };
    let _ = owner.call_unary("GroupService/UpdateGroup", update_request).await;
    let reset_request =
        v1::ResetGroupRequest { stream: stream.clone(), group: group.clone(), ..Default::default() };
    let _ = owner.call_unary("GroupService/ResetGroup", reset_request).await;
    let delete_request = v1::DeleteGroupRequest { stream: stream.clone(), group: group.clone() };
    let _ = owner.call_unary("GroupService/DeleteGroup", delete_request).await;
    let put_request =
        v1::PutQueueRequest { stream: stream.clone(), group: group.clone(), ..Default::default() };
    let _ = owner.call_unary("QueueService/PutQueue", put_request).await;
    let _ = owner
        .call_unary("QueueService/PutShareGroupSettings", v1::PutShareGroupSettingsRequest::default())
        .await;
    let restore_queue_request =
        v1::RestoreQueueRequest { stream: stream.clone(), group: group.clone(), ..Default::default() };
    let _ = owner.call_unary("BackupService/RestoreQueue", restore_queue_request).await;
    let begin_request = v1::BeginStreamRestoreRequest { stream: stream.clone(), ..Default::default() };
    let end_request = v1::EndStreamRestoreRequest { stream: stream.clone(), ..Default::default() };
    let _ = owner.call_unary("BackupService/BeginStreamRestore", begin_request).await;
    let _ = owner.call_unary("BackupService/EndStreamRestore", end_request).await;
    let records_request = v1::RestoreAuditRecordsRequest::default();
    let _ = owner.call_unary("BackupService/RestoreAuditRecords", records_request).await;
    let restore_numbers_request = v1::RestoreInvoiceNumbersRequest::default();
    let _ = owner.call_unary("BackupService/RestoreInvoiceNumbers", restore_numbers_request).await;
    let redrive_request =
        v1::RedriveRequest { stream, group, max_events: 1, ..v1::RedriveRequest::default() };
    let _ = owner.call_unary("QueueService/Redrive", redrive_request).await;
    let _ = owner
        .call_unary("ClusterService/AddNode", v1::AddNodeRequest { node: 2, ..Default::default() })
        .await;
    let _ = owner.call_unary("ClusterService/DrainNode", v1::DrainNodeRequest { node: 9, undo: true }).await;
    let skip_request = v1::SkipTransactionsRequest { stream: orders_stream_ref(), ..Default::default() };
    let _ = owner.call_unary("ClusterService/SkipTransactions", skip_request).await;
    let _ = owner.call_unary("ClusterService/RemoveNode", v1::RemoveNodeRequest { node: 9 }).await;
    let origin = Some(v1::Origin { region: 1, incarnation: 1 });
    let _ = owner
        .call_unary("ClusterService/MoveShard", v1::MoveShardRequest { origin, number: 3, from: 1, to: 9 })
        .await;
    let _ =
        owner.call_unary("ClusterService/SetReplication", v1::SetReplicationRequest { replicas: 9 }).await;
    let _ = owner.call_unary("ClusterService/UpdateBalance", v1::UpdateBalanceRequest::default()).await;
    let _ = owner.call_unary("ClusterService/FinalizeUpgrade", v1::FinalizeUpgradeRequest::default()).await;
    let _ = owner.call_unary("TopologyService/AddRegion", v1::AddRegionRequest::default()).await;
    let _ = owner.call_unary("TopologyService/RemoveRegion", v1::RemoveRegionRequest::default()).await;
    let _ = owner.call_unary("TopologyService/SetShardCount", v1::SetShardCountRequest::default()).await;
    let _ = owner.call_unary("LinkService/UpdateLink", v1::UpdateLinkRequest::default()).await;
    let _ = owner.call_unary("ClusterService/RepairMirrors", v1::RepairMirrorsRequest::default()).await;
    let _ = owner.call_unary("ClusterService/RestoreShards", v1::RestoreShardsRequest::default()).await;
    let restore_request = v1::RestoreRegionRequest { region: "mars".into(), ..Default::default() };
    let _ = owner.call_unary("ClusterService/RestoreRegion", restore_request).await;
    let (tenant, subject) = (|| "default".to_owned(), || "orders-value".to_owned());
    let register_request =
        v1::RegisterSchemaRequest { tenant: tenant(), subject: subject(), ..Default::default() };
    let _ = owner.call_unary("SchemaService/RegisterSchema", register_request).await;
    let import_request = v1::ImportSchemasRequest { tenant: tenant(), ..Default::default() };
    let _ = owner.call_unary("SchemaService/ImportSchemas", import_request).await;
    let delete_request =
        v1::DeleteSchemaVersionsRequest { tenant: tenant(), subject: subject(), ..Default::default() };
    let _ = owner.call_unary("SchemaService/DeleteSchemaVersions", delete_request).await;
    let settings_request = v1::UpdateSchemaSettingsRequest { tenant: tenant(), ..Default::default() };
    let _ = owner.call_unary("SchemaService/UpdateSchemaSettings", settings_request).await;
    let contract_request = v1::PutStreamContractRequest { stream: orders_stream_ref(), contract: None };
    let _ = owner.call_unary("SchemaService/PutStreamContract", contract_request).await;
    for billing_call in
        CALLS.iter().filter(|call| call.is_audited_change && call.path.contains("BillingService"))
    {
        // `WhoAmIRequest` has no fields, so its encoding is empty and is valid as the request of any RPC.
        let _ = owner
            .call_unary(billing_call.path.trim_start_matches("/meridian.v1."), v1::WhoAmIRequest {})
            .await;
    }

    let events = read_audit_log(&node, &key).await.unwrap();
    for stage in [AuditStage::Requested, AuditStage::Completed] {
        let audited_calls: BTreeSet<String> = events
            .iter()
            .filter(|event| event.stage == stage)
            .filter_map(|event| event.call_name.clone())
            .collect();
        let mut mutating_calls: BTreeSet<String> =
            CALLS.iter().filter(|call| call.is_audited_change).map(|call| call.display_name()).collect();
        mutating_calls.insert("auth new-owner".to_owned());
        assert_eq!(audited_calls, mutating_calls, "{stage:?}");
    }

    let create_call_name = "StreamService.CreateStream";
    let (requested_event, completed_event) = (
        find_event(&events, create_call_name, AuditStage::Requested),
        find_event(&events, create_call_name, AuditStage::Completed),
    );
    assert_eq!(
        (requested_event.principal.as_deref(), requested_event.target.as_deref()),
        (Some("user:owner"), Some("default/orders"))
    );
    assert_eq!(
        (requested_event.node, requested_event.region.as_str(), &requested_event.details),
        (1, "us", &json!({ "partitions": 1 }))
    );
    assert_eq!(requested_event.api_key.as_ref(), Some(&key.parse::<ApiKey>().unwrap().id().to_string()));
    assert!(
        requested_event.remote_address.as_ref().unwrap().starts_with("127.0.0.1:"),
        "{requested_event:?}"
    );
    assert_eq!(
        (requested_event.request_id.as_deref(), &requested_event.outcome),
        (Some("from-my-gateway/7"), &None)
    );
    let normalised_event = AuditEvent {
        stage: AuditStage::Requested,
        time_ms: requested_event.time_ms,
        outcome: None,
        ..completed_event.clone()
    };
    assert_eq!((normalised_event, completed_event.outcome.as_deref()), (requested_event.clone(), Some("OK")));

    let update_event = find_event(&events, "StreamService.UpdateStream", AuditStage::Completed);
    assert_eq!(update_event.outcome.as_deref(), Some("VERSION_CONFLICT"));
    assert_eq!(update_event.request_id.as_deref(), api_error(error).request_id(), "the caller got it too");
    let first_event = &events[0];
    assert_eq!(
        (first_event.principal.as_deref(), first_event.target.as_deref()),
        (Some("node:1"), Some("user:owner"))
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn records_key_creation_and_revocation() {
    let node = start_with_auth().await;
    let (key, owner) = (read_owner_key(&node), owner_admin(&node));
    let billing_account = "service:billing";
    owner.create_service_account(billing_account, "").await.unwrap();
    let new_key = owner.create_api_key(billing_account, 0).await.unwrap();
    let (id, secret) = (new_key.key.unwrap().id, new_key.secret);
    // A user may paste the whole key instead of its id. The secret must not reach the audit log.
    owner.revoke_api_key(&secret).await.unwrap_err();
    for exists in [true, false] {
        assert_eq!(owner.revoke_api_key(&id).await.unwrap(), exists);
        assert_eq!(owner.delete_service_account(billing_account).await.unwrap(), exists);
    }

    let events = read_audit_log(&node, &key).await.unwrap();
    let completed_events_of = |call: &str| -> Vec<_> {
        let matching_events = events.iter().filter(|event| event.call_name.as_deref() == Some(call));
        let completed_events = matching_events.filter(|event| event.stage == AuditStage::Completed).cloned();
        completed_events.map(|event| (event.target.unwrap(), event.details, event.outcome.unwrap())).collect()
    };
    let expected_entry =
        |resource: &str, details, outcome: &str| (resource.to_owned(), details, outcome.to_owned());
    assert_eq!(
        completed_events_of("AccessService.CreateApiKey"),
        [expected_entry(billing_account, json!({ "new_api_key": id }), "OK")]
    );
    let requested_event = find_event(&events, "AccessService.CreateApiKey", AuditStage::Requested);
    assert_eq!(
        requested_event.details,
        json!({ "new_api_key": id }),
        "also where the node dies before it is done"
    );
    let resource = format!("API key {id}");
    assert_eq!(
        completed_events_of("AccessService.RevokeApiKey"),
        [
            expected_entry(&format!("API key mk_{id}_…"), json!(null), "INVALID_ARGUMENT"),
            expected_entry(&resource, json!({ "principal": billing_account }), "OK"),
            expected_entry(&resource, json!(null), "UNCHANGED"),
        ]
    );
    assert_eq!(
        completed_events_of("AccessService.DeleteServiceAccount"),
        [
            expected_entry(billing_account, json!(null), "OK"),
            expected_entry(billing_account, json!(null), "UNCHANGED")
        ]
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn audit_stream_is_read_only_and_needs_permission() {
    let node = start_with_auth().await;
    let owner_client = owner_admin(&node);
    let system_admin = system_client(&node, &read_owner_key(&node)).admin();
    let message = |error: meridian_sdk::SdkError| error.to_string();
    let streams = system_admin.list_streams().await.unwrap();
    assert_eq!(
        streams.iter().map(|row| row.name.clone().unwrap().stream).collect::<Vec<_>>(),
        [AUDIT_STREAM_NAME]
    );
    assert!(
        message(system_admin.create_stream("more", stream_settings(1)).await.unwrap_err())
            .contains("this permission cannot be granted")
    );
    assert!(
        message(system_admin.update_stream(AUDIT_STREAM_NAME, stream_settings(2), 0).await.unwrap_err())
            .contains("this permission cannot be granted")
    );
    assert!(
        message(system_admin.delete_stream(AUDIT_STREAM_NAME).await.unwrap_err())
            .contains("this permission cannot be granted")
    );
    assert!(
        message(owner_client.delete_tenant("system").await.unwrap_err()).contains("reserved for the cluster")
    );
    let stream = Some(v1::StreamRef { tenant: "system".into(), stream: AUDIT_STREAM_NAME.into() });
    let forged_request =
        v1::PublishRequest { stream, events: vec![event_with_value("{}")], ..Default::default() };
    let publish_result = node.events().publish(with_api_key(forged_request, &read_owner_key(&node))).await;
    assert_eq!(api_error(publish_result.unwrap_err()).reason, Reason::PermissionDenied);

    let developer_key = create_service_account(&owner_client, "developer", &[("developer", "cluster")]).await;
    let denial_message = read_audit_log(&node, &developer_key).await.unwrap_err().to_string();
    assert!(denial_message.contains("service:developer auditor system/audit"), "{denial_message}");
    for (name, role, resource) in [("siem", "auditor", "system/audit"), ("keeper", "operator", "cluster")] {
        let key = create_service_account(&owner_client, name, &[(role, resource)]).await;
        assert!(!read_audit_log(&node, &key).await.unwrap().is_empty(), "{name}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_audit_stream_without_auth() {
    let node = TestNode::start().await;
    let forged_key = ApiKey::new(KeyId(1), [1; 32]).reveal();
    let error = read_audit_log(&node, &forged_key).await.unwrap_err().to_string();
    assert!(error.contains("TENANT_NOT_FOUND") && error.contains("auth.required"), "{error}");
    let create_request = v1::CreateStreamRequest {
        stream: Some(stream_ref("x")),
        settings: Some(stream_settings(1)),
        timeout_ms: 0,
    };
    let response =
        call_unary(&node, "StreamService/CreateStream", Request::new(create_request)).await.unwrap();
    assert!(!response.metadata().contains_key(REQUEST_ID_KEY));
    assert_eq!(client_with_key(&node, &forged_key).admin().list_tenants().await.unwrap().len(), 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn records_and_aggregates_rejections() {
    const REJECTED_ATTEMPTS: u64 = 300;
    let mut node = start_with_auth().await;
    let (owners_key, owner) = (read_owner_key(&node), owner_admin(&node));
    let ungranted_key = create_service_account(&owner, "stranger", &[]).await;
    let forged_key = ApiKey::new(KeyId(0xabc), [1; 32]).reveal();
    owner.create_stream("secrets", stream_settings(1)).await.unwrap();
    let delete_request =
        || v1::DeleteStreamRequest { stream: Some(stream_ref("secrets")), timeout_ms: 0, stream_id: 0 };
    for _ in 0..REJECTED_ATTEMPTS {
        for (key, reason) in
            [(&ungranted_key, Reason::PermissionDenied), (&forged_key, Reason::Unauthenticated)]
        {
            let error = api_error(
                call_unary(&node, "StreamService/DeleteStream", with_api_key(delete_request(), key))
                    .await
                    .unwrap_err(),
            );
            assert!(error.reason == reason && error.request_id().is_some(), "{error:?}");
        }
    }
    // Rejections inside a response stream are recorded too.
    let batches = tokio_stream::once(batch_request("secrets", 0, batch_of(&["x"], None)));
    let mut responses =
        node.events().publish_batches(with_api_key(batches, &ungranted_key)).await.unwrap().into_inner();
    responses.message().await.unwrap().expect("an answer");

    // Rejected cluster operations are also audited.
    let drain_request = with_api_key(v1::DrainNodeRequest { node: 1, undo: true }, &ungranted_key);
    call_unary(&node, "ClusterService/DrainNode", drain_request).await.unwrap_err();

    let read_rejections = async |node: &TestNode| -> Vec<AuditEvent> {
        let events = read_audit_log(node, &owners_key).await.unwrap();
        events.into_iter().filter(|event| event.stage == AuditStage::Refused).collect()
    };
    wait_until("the first of each kind is there", async || read_rejections(&node).await.len() >= 4).await;
    // Restart the node, because stopping flushes the pending rejection counts.
    node.request_stop();
    node.wait_stopped().await;
    node.restart().await;
    let events = read_rejections(&node).await;
    // Only the test's own calls may be audited as rejected, not the reachability checks that nodes send to each other.
    assert!(events.len() <= 6, "{events:#?}");
    let count_events = |principal: Option<&str>, call: &str| -> u64 {
        let matching_events = events.iter().filter(|event| event.principal.as_deref() == principal);
        matching_events
            .filter(|event| event.call_name.as_deref() == Some(call))
            .map(|event| event.occurrence_count)
            .sum()
    };
    assert_eq!(count_events(None, "StreamService.DeleteStream"), REJECTED_ATTEMPTS);
    assert_eq!(count_events(Some("service:stranger"), "StreamService.DeleteStream"), REJECTED_ATTEMPTS);
    assert_eq!(count_events(Some("service:stranger"), "EventService.PublishBatches"), 1);
    assert_eq!(count_events(Some("service:stranger"), "ClusterService.DrainNode"), 1);
    let is_publish_batches =
        |event: &&AuditEvent| event.call_name.as_deref() == Some("EventService.PublishBatches");
    let denial_event = events.iter().find(is_publish_batches).unwrap();
    assert_eq!(
        (denial_event.target.as_deref(), denial_event.outcome.as_deref()),
        (Some("default/secrets"), Some("PERMISSION_DENIED"))
    );
    assert!(owner.get_stream("secrets").await.is_ok());
}

/// The region's replication factor.
async fn replication_factor(node: &TestNode, key: &str) -> u32 {
    let topology = node.cluster().get_topology(with_api_key(v1::GetTopologyRequest {}, key)).await;
    topology.unwrap().into_inner().replication
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn falls_back_to_catalog_and_rejects_unaudited_changes() {
    simulate!();
    let node = TestNode::start_with(|config| {
        config.auth.required = true;
        config.raft.test_switch = true;
    })
    .await;
    let (key, owner) = (read_owner_key(&node), owner_admin(&node));
    owner.create_stream("busy", stream_settings(1)).await.unwrap();
    let writer_key = create_service_account(&owner, "writer", &[("publisher", "default/busy")]).await;
    // Stall the disk and block the volume's writer thread with a large write, so that small audit writes queue behind
    // it.
    let stall_guard = node.disk_staller.stall();
    let large_request = publish_request("busy", vec![event_with_value(&"x".repeat(100_000))]);
    let mut events = node.events();
    let blocked_publish =
        tokio::spawn(
            async move { events.publish(with_api_key(large_request, &writer_key)).await.map(|_| ()) },
        );
    wait_until("it is under way", async || node.read_metric("meridian_request_bytes_in_hand").await > 0)
        .await;

    owner.create_stream("repaired", stream_settings(1)).await.unwrap();
    let replication_before = replication_factor(&node, &key).await;
    let new_replication_factor = if replication_before == 1 { 3 } else { 1 };
    let make_replication_request =
        || with_api_key(v1::SetReplicationRequest { replicas: new_replication_factor }, &key);
    assert!(node.admin_request("POST", "/raft/stop").await.contains("stopped"));
    let error = api_error(node.cluster().set_replication(make_replication_request()).await.unwrap_err());
    assert_eq!(error.reason, Reason::AuditUnavailable, "{error}");
    assert_eq!(replication_factor(&node, &key).await, replication_before, "it was not done");

    assert!(node.admin_request("POST", "/raft/start").await.contains("started"));
    drop(stall_guard);
    blocked_publish.await.unwrap().unwrap();
    // The request is audited twice: once by the write that the stalled disk delayed, and once by the fallback copy
    // buffered in the catalog.
    wait_until("what the catalog kept is published", async || {
        let events = read_audit_log(&node, &key).await.unwrap();
        let count_events = |resource: &str, stage: AuditStage| {
            let is_match =
                |event: &&AuditEvent| event.target.as_deref() == Some(resource) && event.stage == stage;
            events.iter().filter(is_match).count()
        };
        count_events("default/repaired", AuditStage::Requested) >= 2
            && count_events("default/repaired", AuditStage::Completed) >= 1
            && count_events("region us", AuditStage::Refused) == 1
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn all_regions_have_same_audit_log() {
    let nodes = TestNode::start_regions(&["us", "eu"], |config| config.auth.required = true).await;
    let key = read_owner_key(&nodes[0]);
    let admin = |node: &TestNode| -> Admin { client_with_key(node, &key).admin() };
    wait_until("the key is known there", async || admin(&nodes[1]).who_am_i().await.is_ok()).await;
    for (node, stream) in nodes.iter().zip(["of-us", "of-eu"]) {
        admin(node).create_stream(stream, stream_settings(1)).await.unwrap();
    }
    // A forwarded call is recorded once, by the node that first received it.
    let remote_admin = admin(&nodes[0]).at([NodeId(2)]);
    let _ = remote_admin.drain_node(NodeId(2), true).await;
    let _ = remote_admin.set_replication(1).await;
    let has_expected_events = |events: &[AuditEvent]| {
        let stages_of = |resource: &str| {
            let matching_events = events.iter().filter(|event| event.target.as_deref() == Some(resource));
            matching_events.map(|event| (event.region.as_str(), event.stage)).collect::<Vec<_>>()
        };
        let both_stages = |region| vec![(region, AuditStage::Requested), (region, AuditStage::Completed)];
        stages_of("default/of-us") == both_stages("us")
            && stages_of("default/of-eu") == both_stages("eu")
            && stages_of("node 2") == both_stages("us")
            && stages_of("region eu") == both_stages("us")
    };
    for node in &nodes {
        wait_until("every region has it all", async || {
            has_expected_events(&read_audit_log(node, &key).await.unwrap())
        })
        .await;
    }
    wait_until("the copies agree", async || {
        let region_copies = [("us", &nodes[0]), ("eu", &nodes[1])]
            .map(|(region, node)| RemoteCopy::new(region, AUDIT_STREAM_NAME, &system_client(node, &key)));
        let report = verify(AUDIT_STREAM_NAME, &region_copies).await;
        report.agree && report.lanes.len() == 2
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn records_admin_listener_rejections() {
    let node = TestNode::start_with(|config| {
        config.auth.required = true;
        config.listen.insecure_non_loopback = true;
        // Use the IPv6-mapped loopback address, which the node treats as non-loopback.
        config.listen.admin.set_ip(std::net::Ipv4Addr::LOCALHOST.to_ipv6_mapped().into());
    })
    .await;
    let billing = create_service_account(&owner_admin(&node), "billing", &[("viewer", "default/*")]).await;
    for (key, status) in [(None, 401), (Some(billing.as_str()), 403)] {
        let stream = tokio::net::TcpStream::connect(node.config.listen.admin).await.unwrap();
        assert_eq!(http_get(stream, "/metrics", key).await.0, status);
    }
    let read_rejections = async || {
        let mut events = read_audit_log(&node, &read_owner_key(&node)).await.unwrap();
        events
            .retain(|event| event.call_name.as_deref() == Some("/metrics") && event.remote_address.is_some());
        events.into_iter().map(|event| (event.principal, event.outcome.unwrap())).collect::<BTreeSet<_>>()
    };
    let expected = BTreeSet::from([
        (None, "UNAUTHENTICATED".to_owned()),
        (Some("service:billing".to_owned()), "PERMISSION_DENIED".to_owned()),
    ]);
    wait_until("both refusals are recorded", async || read_rejections().await == expected).await;
}
