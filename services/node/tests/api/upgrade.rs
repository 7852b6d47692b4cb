//! Tests of the finalisation of an upgrade.

use kafka_protocol::ResponseError;
use meridian_batch::DELIVER_AT_HEADER;
use meridian_types::feature_level::MAX_FEATURE_LEVEL;
use meridian_types::{Clock as _, SystemClock};
use meridian_wire::v1::group_service_client::GroupServiceClient;
use meridian_wire::v1::queue_service_client::QueueServiceClient;
use meridian_wire::{ApiError, Reason, v1};

use crate::delivery_time_checks::batch_with_time;
use crate::http_publish::post;
use crate::kafka_client::{KafkaClient, add_kafka_listener};
use crate::support::*;

const STREAM: &str = "orders";

/// Returns the previous feature level, and whether the call changed it.
async fn finalize(node: &TestNode, dry_run: bool) -> Result<(u32, bool), ApiError> {
    let response = node.cluster().finalize_upgrade(v1::FinalizeUpgradeRequest { dry_run }).await;
    let response = response.map_err(api_error)?.into_inner();
    assert_eq!(response.target_feature_level, MAX_FEATURE_LEVEL);
    Ok((response.previous_feature_level, response.changed))
}

/// Starts a node at the feature level of release 0.3.0, with [`STREAM`].
async fn start_before_finalisation() -> TestNode {
    let node = TestNode::start_with(|config| {
        add_kafka_listener(config);
        config.raft.test_feature_level = Some(13);
    })
    .await;
    node.create_stream(STREAM, 1).await;
    node
}

#[track_caller]
fn assert_needs_finalisation<T: std::fmt::Debug>(result: Result<T, ApiError>, reason: Reason) {
    let error = assert_reason(result, reason, "before the finalisation");
    assert!(error.message.contains("meridian upgrade finalize"), "{error}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn idempotency_keys_and_delivery_times_need_finalisation() {
    let node = start_before_finalisation().await;
    let keyed = v1::IdempotentEvent { idempotency_key: "a".into(), event: Some(event_with_value("a")) };
    let once = v1::PublishOnceRequest {
        stream: Some(stream_ref(STREAM)),
        events: vec![keyed],
        ..Default::default()
    };
    let result = Box::pin(node.events().publish_once(once)).await;
    assert_needs_finalisation(result.map_err(api_error), Reason::CatalogRefused);
    let keyed_json = r#"{"value":1,"idempotency_key":"a"}"#;
    post(&node, "", keyed_json).await.assert_error(409, "CATALOG_REFUSED", false);

    let time = SystemClock.now().0 + 3_600_000;
    let header = v1::Header { key: DELIVER_AT_HEADER.into(), value: Some(time.to_string().into()) };
    let delayed = v1::Event { headers: vec![header], ..event_with_value("a") };
    assert_needs_finalisation(node.publish(publish_request(STREAM, vec![delayed])).await, Reason::BadBatch);
    let batch = batch_with_time(time, None);
    let mut request = batch_request(STREAM, 0, batch.clone());
    assert_needs_finalisation(node.publish_batch(request.clone()).await, Reason::BadBatch);
    request.batch_with_delivery_times = std::mem::take(&mut request.batch);
    assert_needs_finalisation(node.publish_batch(request).await, Reason::BadBatch);
    let delayed_json = format!(r#"{{"value":1,"deliver_at":{time}}}"#);
    post(&node, "", &delayed_json).await.assert_error(400, "BAD_BATCH", false);
    let mut kafka = KafkaClient::connect(&node).await;
    assert_eq!(kafka.produce(STREAM, batch.clone(), 60_000).await, Err(ResponseError::InvalidRecord));

    wait_until("the upgrade is finalised", async || finalize(&node, false).await.is_ok()).await;
    // Offset 0 shows that no refused event was stored.
    assert_eq!(kafka.produce(STREAM, batch, 60_000).await, Ok(0));
    for body in [keyed_json, &delayed_json] {
        assert_eq!(post(&node, "", body).await.status, 200);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn filters_of_groups_and_queues_need_finalisation() {
    let node = start_before_finalisation().await;
    let mut groups = GroupServiceClient::new(node.channel.clone());
    let mut queues = QueueServiceClient::new(node.channel.clone());
    let (stream, filter) = (|| Some(stream_ref(STREAM)), || "has(value.a)".to_owned());
    let plain = v1::CreateGroupRequest { stream: stream(), group: "plain".into(), ..Default::default() };
    Box::pin(groups.create_group(plain.clone())).await.unwrap();

    let create = v1::CreateGroupRequest { group: "created".into(), filter: filter(), ..plain };
    let update = v1::UpdateGroupRequest {
        stream: stream(),
        group: "plain".into(),
        filter: Some(filter()),
        ..Default::default()
    };
    let put = v1::PutQueueRequest {
        stream: stream(),
        group: "jobs".into(),
        filter: Some(filter()),
        ..Default::default()
    };
    let join = v1::HeartbeatRequest {
        stream: stream(),
        group: "joined".into(),
        member: "a".into(),
        filter: filter(),
        applies_filter: true,
        ..Default::default()
    };
    let mut send_all = async || {
        [
            Box::pin(groups.check_filter(v1::CheckFilterRequest { filter: filter() })).await.map(drop),
            Box::pin(groups.create_group(create.clone())).await.map(drop),
            Box::pin(groups.update_group(update.clone())).await.map(drop),
            Box::pin(groups.heartbeat(join.clone())).await.map(drop),
            // A later heartbeat also creates a group that is missing.
            Box::pin(groups.heartbeat(v1::HeartbeatRequest { generation: 1, ..join.clone() }))
                .await
                .map(drop),
            Box::pin(queues.put_queue(put.clone())).await.map(drop),
        ]
    };
    for result in send_all().await {
        assert_needs_finalisation(result.map_err(api_error), Reason::CatalogRefused);
    }

    wait_until("the upgrade is finalised", async || finalize(&node, false).await.is_ok()).await;
    // A request would fail if its refusal had left a group without the filter.
    send_all().await.into_iter().for_each(Result::unwrap);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn new_cluster_needs_no_finalisation() {
    simulate!();
    let node = TestNode::start().await;
    assert_eq!(finalize(&node, false).await.unwrap(), (MAX_FEATURE_LEVEL, false));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn finalisation_needs_every_node_and_is_idempotent() {
    simulate!();
    let mut nodes =
        TestNode::start_regions(&["us", "eu", "ap"], |config| config.raft.test_feature_level = Some(12))
            .await;
    nodes[2].request_stop();
    nodes[2].wait_stopped().await;
    wait_until("the stopped node is reported", async || {
        let error = finalize(&nodes[0], false).await.unwrap_err();
        error.reason == Reason::CatalogRefused && error.message.contains("no response from node 3;")
    })
    .await;

    nodes[2].restart().await;
    wait_until("all nodes respond", async || finalize(&nodes[0], true).await.is_ok()).await;
    assert_eq!(finalize(&nodes[0], true).await.unwrap(), (12, false));
    assert_eq!(finalize(&nodes[0], false).await.unwrap(), (12, true));
    assert_eq!(finalize(&nodes[1], false).await.unwrap(), (MAX_FEATURE_LEVEL, false));
}
