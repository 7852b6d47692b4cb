//! Tests that any node reports the statistics of streams and groups in all regions, as far as the caller may view them.

use meridian_wire::v1::group_service_client::GroupServiceClient;
use meridian_wire::v1::list_stream_stats_request::Sort;
use meridian_wire::v1::stats_service_client::StatsServiceClient;
use meridian_wire::{Reason, v1};
use tonic::transport::Channel;

use crate::access::{create_service_account, owner_admin, read_owner_key, start_with_auth, with_api_key};
use crate::support::*;

fn stats_client(node: &TestNode) -> StatsServiceClient<Channel> {
    StatsServiceClient::new(node.channel.clone())
}

async fn list_streams(node: &TestNode, request: v1::ListStreamStatsRequest) -> v1::ListStreamStatsResponse {
    stats_client(node).list_stream_stats(request).await.unwrap().into_inner()
}

async fn list_groups(node: &TestNode) -> v1::ListGroupStatsResponse {
    stats_client(node).list_group_stats(v1::ListGroupStatsRequest::default()).await.unwrap().into_inner()
}

fn stream_names(response: &v1::ListStreamStatsResponse) -> Vec<&str> {
    let names = response.streams.iter().map(|row| row.stream.as_ref().unwrap().name.as_ref().unwrap());
    names.map(|name| name.stream.as_str()).collect()
}

fn create_group_request(stream: v1::StreamRef, group: &str) -> v1::CreateGroupRequest {
    v1::CreateGroupRequest { stream: Some(stream), group: group.into(), ..Default::default() }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn combines_all_regions_and_reports_one_that_is_down() {
    simulate!();
    let mut nodes = TestNode::start_regions(&["us", "eu"], |_| {}).await;
    for stream in ["clicks", "idle", "orders"] {
        nodes[0].create_stream(stream, 2).await;
    }
    wait_until("eu has the streams", async || {
        list_streams(&nodes[1], v1::ListStreamStatsRequest::default()).await.total == 3
    })
    .await;
    nodes[0].publish_values("clicks", 0, &["a"]).await;
    nodes[0].publish_values("orders", 0, &["a", "b"]).await;
    // A metrics scrape must not take traffic away from the statistics.
    nodes[0].read_metric(r#"meridian_stream_published_events_total{stream="orders"}"#).await;
    nodes[1].publish_values("orders", 1, &["c"]).await;
    let mut eu_groups = GroupServiceClient::new(nodes[1].channel.clone());
    wait_until("eu creates the group", async || {
        eu_groups.create_group(create_group_request(stream_ref("orders"), "billing")).await.is_ok()
    })
    .await;

    let largest_first = v1::ListStreamStatsRequest {
        sort: Sort::Size.into(),
        descending: true,
        page_size: 2,
        ..Default::default()
    };
    wait_until("us reports the events of both regions once, and the group in eu", async || {
        let page = list_streams(&nodes[0], largest_first.clone()).await;
        let lag = page.streams[0].worst_lag.as_ref().and_then(|group| group.lag.as_ref());
        page.streams.iter().map(|row| row.size_events).eq([3, 1])
            && page.streams.iter().all(|row| row.written_bytes_24h == row.size_bytes)
            && lag.is_some_and(|lag| lag.events == 3)
    })
    .await;
    let page = list_streams(&nodes[0], largest_first.clone()).await;
    assert_eq!((stream_names(&page), page.total), (vec!["orders", "clicks"], 3));
    let orders = &page.streams[0];
    assert!(orders.write_rate.unwrap().events > 0.0 && !orders.write_trend.is_empty(), "{orders:?}");
    assert_eq!(orders.groups, 1);
    let request = v1::ListStreamStatsRequest { page_token: page.next_page_token.clone(), ..largest_first };
    let last_page = list_streams(&nodes[0], request).await;
    assert_eq!((stream_names(&last_page), last_page.next_page_token.as_str()), (vec!["idle"], ""));
    assert!(last_page.streams[0].write_trend.is_empty());

    let request = v1::GetStreamHistoryRequest { stream: Some(stream_ref("orders")), history_ms: 0 };
    let samples = stats_client(&nodes[0]).get_stream_history(request).await.unwrap().into_inner().samples;
    let events: f64 = samples
        .iter()
        .map(|sample| sample.write_rate.unwrap().events * sample.interval_ms as f64 / 1_000.0)
        .sum();
    assert!((events - 3.0).abs() < 0.001, "{samples:?}");

    let groups = list_groups(&nodes[0]).await;
    let [group] = &groups.groups[..] else { panic!("{groups:?}") };
    assert_eq!((group.region.as_str(), group.health()), ("eu", v1::GroupHealth::Stalled));
    assert!(!group.lag_trend.is_empty(), "{group:?}");
    for (region, highest_lag) in [("eu", Some(3)), ("us", None)] {
        let request = v1::GetGroupHistoryRequest {
            stream: Some(stream_ref("orders")),
            group: "billing".into(),
            region: region.into(),
            history_ms: 0,
        };
        let samples = stats_client(&nodes[0]).get_group_history(request).await.unwrap().into_inner().samples;
        assert_eq!(samples.iter().map(|sample| sample.lag_events).max(), highest_lag, "{region}");
    }

    nodes[1].request_stop();
    nodes[1].wait_stopped().await;
    wait_until("eu is missing, and its group is listed from the mirror", async || {
        let response = list_groups(&nodes[0]).await;
        let groups = response.groups.iter().map(|group| (group.region.as_str(), group.health()));
        response.coverage.as_ref().unwrap().missing_nodes == [v1::UnheardNode { id: 2, region: "eu".into() }]
            && groups.eq([("eu", v1::GroupHealth::Unspecified)])
    })
    .await;

    nodes[1].restart().await;
    wait_until("the bytes written in eu survive its restart", async || {
        let page = list_streams(&nodes[0], v1::ListStreamStatsRequest::default()).await;
        page.coverage.as_ref().unwrap().missing_nodes.is_empty()
            && page.streams.iter().map(|row| row.size_events).eq([1, 0, 3])
            && page.streams.iter().all(|row| row.written_bytes_24h == row.size_bytes)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lists_only_what_the_principal_may_view() {
    let node = start_with_auth().await;
    let (owner, owner_key) = (owner_admin(&node), read_owner_key(&node));
    owner.create_tenant("shop").await.unwrap();
    let stream_in =
        |tenant: &str, stream: &str| v1::StreamRef { tenant: tenant.into(), stream: stream.into() };
    for stream in [stream_in("default", "clicks"), stream_in("shop", "orders"), stream_in("shop", "secrets")]
    {
        let settings = Some(v1::StreamSettings { partitions: 1, ..Default::default() });
        let request = v1::CreateStreamRequest { stream: Some(stream.clone()), settings, timeout_ms: 0 };
        node.streams().create_stream(with_api_key(request, &owner_key)).await.unwrap();
        let request = with_api_key(create_group_request(stream, "billing"), &owner_key);
        GroupServiceClient::new(node.channel.clone()).create_group(request).await.unwrap();
    }
    let viewer_key = create_service_account(&owner, "viewer", &[("viewer", "shop/orders")]).await;
    let streams_of_groups = async |key: &str| {
        let request = v1::ListGroupStatsRequest { stream: Some(stream_in("shop", "")), ..Default::default() };
        let response =
            stats_client(&node).list_group_stats(with_api_key(request, key)).await.unwrap().into_inner();
        assert_eq!(response.health_counts.iter().map(|count| count.groups).sum::<u64>(), response.total);
        response.groups.into_iter().map(|group| group.stream.unwrap().stream).collect::<Vec<_>>()
    };
    wait_until("the owner sees the tenant's groups", async || {
        streams_of_groups(&owner_key).await == ["orders", "secrets"]
    })
    .await;
    assert_eq!(streams_of_groups(&viewer_key).await, ["orders"]);

    let mut client = stats_client(&node);
    let list_request = |tenant: &str| {
        with_api_key(v1::ListStreamStatsRequest { tenant: tenant.into(), ..Default::default() }, &viewer_key)
    };
    let page = client.list_stream_stats(list_request("")).await.unwrap().into_inner();
    assert_eq!((stream_names(&page), page.total, page.streams[0].groups), (vec!["orders"], 1, 1));
    let result = client.list_stream_stats(list_request("default")).await;
    assert_reason(result.map_err(api_error), Reason::PermissionDenied, "another tenant");
    let stream = Some(stream_in("shop", "secrets"));
    let request = v1::GetStreamHistoryRequest { stream: stream.clone(), history_ms: 0 };
    let result = client.get_stream_history(with_api_key(request, &viewer_key)).await;
    assert_reason(result.map_err(api_error), Reason::PermissionDenied, "another stream");
    let request = v1::GetGroupHistoryRequest { stream, group: "billing".into(), ..Default::default() };
    let result = client.get_group_history(with_api_key(request, &viewer_key)).await;
    assert_reason(result.map_err(api_error), Reason::PermissionDenied, "a group of another stream");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rejects_invalid_requests() {
    let node = TestNode::start().await;
    node.create_stream("orders", 1).await;
    let mut client = stats_client(&node);
    for (request, reason) in [
        (v1::ListStreamStatsRequest { sort: 99, ..Default::default() }, Reason::InvalidArgument),
        (
            v1::ListStreamStatsRequest { page_token: "x".into(), ..Default::default() },
            Reason::InvalidArgument,
        ),
        (v1::ListStreamStatsRequest { name: "a b".into(), ..Default::default() }, Reason::BadName),
        (v1::ListStreamStatsRequest { tenant: "none".into(), ..Default::default() }, Reason::TenantNotFound),
    ] {
        let description = format!("{request:?}");
        assert_reason(client.list_stream_stats(request).await.map_err(api_error), reason, &description);
    }
    for request in [
        v1::ListGroupStatsRequest { region: "mars".into(), ..Default::default() },
        v1::ListGroupStatsRequest { health: Some(99), ..Default::default() },
        v1::ListGroupStatsRequest { kind: -1, ..Default::default() },
    ] {
        let description = format!("{request:?}");
        let result = client.list_group_stats(request).await;
        assert_reason(result.map_err(api_error), Reason::InvalidArgument, &description);
    }
    let request = v1::GetStreamHistoryRequest { stream: Some(stream_ref("orders")), history_ms: u64::MAX };
    let result = client.get_stream_history(request).await;
    assert_reason(result.map_err(api_error), Reason::InvalidArgument, "more than 24 hours");
}
