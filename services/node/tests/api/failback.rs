//! Tests `FailBackRegion`, the report of what a failover leaves behind, and the resumption of an interrupted failover.

use meridian_wire::v1;
use meridian_wire::v1::group_service_client::GroupServiceClient;

use crate::link_controls::{pause, resume};
use crate::support::*;

async fn create_home_stream(node: &TestNode, stream: &str, region: &str, automatic_failover: bool) {
    let home = Some(v1::HomeSettings { region: region.into(), automatic_failover, ..Default::default() });
    let settings = Some(v1::StreamSettings { partitions: 1, home, ..Default::default() });
    let request = v1::CreateStreamRequest { stream: Some(stream_ref(stream)), settings, timeout_ms: 0 };
    node.streams().create_stream(request).await.unwrap();
}

async fn create_group(node: &TestNode, group: &str, scope: v1::GroupScope) {
    let (stream, group, scope) = (Some(stream_ref("orders")), group.into(), scope.into());
    let request = v1::CreateGroupRequest { stream, group, scope, ..Default::default() };
    GroupServiceClient::new(node.channel.clone()).create_group(request).await.unwrap();
}

/// Returns the region in which the group `billing` is active, or an empty string if the request fails.
async fn billing_region(node: &TestNode) -> String {
    let request = v1::GetGroupRequest { stream: Some(stream_ref("orders")), group: "billing".into() };
    let response = GroupServiceClient::new(node.channel.clone()).get_group(request).await;
    response.ok().and_then(|response| response.into_inner().group).unwrap_or_default().active_region
}

async fn fail_over(node: &TestNode, from: &str, to: &str, dry_run: bool) -> v1::FailOverRegionResponse {
    let request = v1::FailOverRegionRequest { from: from.into(), to: to.into(), force: false, dry_run };
    node.topology().fail_over_region(request).await.unwrap().into_inner()
}

/// Returns "SOURCE STREAM/GROUP" for each move of a failback, followed by any error. Returns the error of a failed call.
async fn fail_back(node: &TestNode, region: &str, dry_run: bool) -> Vec<String> {
    let request = v1::FailBackRegionRequest { region: region.into(), dry_run };
    let transfers = match node.topology().fail_back_region(request).await {
        Ok(response) => response.into_inner().transfers,
        Err(status) => return vec![status.to_string()],
    };
    let mut moves = Vec::new();
    for transfer in transfers {
        let result = transfer.result.unwrap();
        for entry in result.moves.into_iter().chain(result.group_moves) {
            moves.push(format!(
                "{} {}/{}{}",
                transfer.from,
                entry.stream.unwrap().stream,
                entry.group,
                entry.error
            ));
        }
    }
    moves
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn failback_returns_only_what_failovers_took() {
    simulate!();
    let nodes = TestNode::start_regions(&["us", "eu", "ap"], |_| {}).await;
    let (us, eu, ap) = (&nodes[0], &nodes[1], &nodes[2]);
    for (stream, region) in [("orders", "us"), ("kept", "us"), ("carts", "eu")] {
        create_home_stream(us, stream, region, false).await;
    }
    create_group(us, "billing", v1::GroupScope::Global).await;
    create_group(us, "invoicer", v1::GroupScope::Region).await;
    create_group(eu, "shipping", v1::GroupScope::Global).await;
    for dry_run in [true, false] {
        let response = fail_over(eu, "us", "eu", dry_run).await;
        let left_behind: Vec<&str> = response.left_behind.iter().map(|entry| entry.name.as_str()).collect();
        assert_eq!(left_behind, ["invoicer"], "{response:?}");
    }
    fail_over(ap, "eu", "ap", false).await;
    let keep =
        v1::MoveHomeRequest { stream: Some(stream_ref("kept")), region: "ap".into(), ..Default::default() };
    ap.topology().move_home(keep).await.unwrap();

    for dry_run in [true, false] {
        assert_eq!(fail_back(us, "us", dry_run).await, ["ap orders/", "ap orders/billing"]);
    }
    assert!(fail_back(us, "us", false).await.is_empty());
    assert_eq!(fail_back(eu, "eu", false).await, ["ap carts/", "ap orders/shipping"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn failback_undoes_an_automatic_failover() {
    simulate!();
    let mut nodes = TestNode::start_regions(&["us", "eu", "ap"], |_| {}).await;
    let mut us = nodes.remove(0);
    create_home_stream(&us, "orders", "us", true).await;
    create_group(&us, "billing", v1::GroupScope::Global).await;
    // A dry run waits until the serving region has mirrored the group.
    assert_eq!(fail_over(&nodes[0], "us", "eu", true).await.moved_group_count, 1);
    us.request_stop();
    us.wait_stopped().await;
    wait_until("eu takes over the group", async || billing_region(&nodes[0]).await == "eu").await;
    us.restart().await;
    let expected = ["eu orders/", "eu orders/billing"];
    wait_until("a dry run lists both", async || fail_back(&us, "us", true).await == expected).await;
    assert_eq!(fail_back(&us, "us", false).await, expected);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn failover_finishes_after_its_caller_has_gone() {
    simulate!();
    let nodes = TestNode::start_regions(&["us", "eu"], |_| {}).await;
    let (us, eu) = (&nodes[0], &nodes[1]);
    create_home_stream(us, "orders", "us", false).await;
    create_group(us, "billing", v1::GroupScope::Global).await;
    // The home cannot move while this event is not mirrored, and the group waits for the home.
    pause(eu).await;
    us.publish_values("orders", 0, &["unmirrored"]).await;
    let move_has_begun = wait_until("the home is moving", async || {
        let request = v1::GetStreamRequest { stream: Some(stream_ref("orders")) };
        let stream = us.streams().get_stream(request).await.unwrap().into_inner().stream.unwrap();
        stream.home.unwrap().moving_to == "eu"
    });
    tokio::select! {
        response = Box::pin(fail_over(us, "us", "eu", false)) => panic!("the failover ended early: {response:?}"),
        () = Box::pin(move_has_begun) => {}
    }
    resume(eu).await;
    wait_until("the group moves too", async || billing_region(eu).await == "eu").await;
}
