//! Tests of automatic balancing and its controls.

use std::time::{Duration, Instant};

use meridian_wire::v1::get_balance_response::State;
use meridian_wire::{ApiError, Reason, v1};

use crate::support::*;

const NOTHING: v1::UpdateBalanceRequest =
    v1::UpdateBalanceRequest { pause: false, resume: false, unpin: false };
const PAUSE: v1::UpdateBalanceRequest = v1::UpdateBalanceRequest { pause: true, ..NOTHING };

async fn status(node: &TestNode) -> v1::GetBalanceResponse {
    node.cluster().get_balance(v1::GetBalanceRequest {}).await.unwrap().into_inner()
}

async fn update(node: &TestNode, request: v1::UpdateBalanceRequest) -> Result<(), ApiError> {
    node.cluster().update_balance(request).await.map(|_| ()).map_err(api_error)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pause_needs_a_finalised_upgrade_and_survives_a_restart() {
    simulate!();
    let mut node = TestNode::start_with(|config| config.raft.test_feature_level = Some(13)).await;
    assert!(status(&node).await.wait_reason.contains("upgrade finalize"));
    assert_reason(update(&node, PAUSE).await, Reason::CatalogRefused, "not finalised");
    wait_until("the upgrade is finalised", async || {
        node.cluster().finalize_upgrade(v1::FinalizeUpgradeRequest::default()).await.is_ok()
    })
    .await;
    for request in [NOTHING, v1::UpdateBalanceRequest { resume: true, ..PAUSE }] {
        assert_reason(update(&node, request).await, Reason::InvalidArgument, "not exactly one action");
    }
    update(&node, PAUSE).await.unwrap();
    update(&node, PAUSE).await.unwrap();
    node.request_stop();
    node.wait_stopped().await;
    node.restart().await;
    assert_eq!(status(&node).await.state(), State::Paused);
    assert_eq!(node.read_metric("meridian_balance_paused").await, 1);
    update(&node, v1::UpdateBalanceRequest { resume: true, ..NOTHING }).await.unwrap();
    assert_ne!(status(&node).await.state(), State::Paused);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn added_node_gets_replicas_and_a_manual_move_pins_its_shard() {
    simulate!();
    let first = TestNode::start_with(|config| config.placement.replication = 1).await;
    first.create_stream("orders", 8).await;
    let mut second = first.format_node_in("us");
    first.admit(&second).await;
    second.restart().await;
    let (started_at, mut round_count) = (Instant::now(), 0);
    tokio::time::sleep(Duration::from_secs(55)).await;
    while status(&second).await.state() != State::Balanced {
        assert!(started_at.elapsed() < Duration::from_secs(90), "{:?}", status(&second).await);
        first.publish_values("orders", round_count % 8, &["a"]).await;
        round_count += 1;
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    let loads = status(&second).await.nodes;
    assert_eq!(Vec::from_iter(loads.iter().map(|load| (load.leaders, load.replicas))), [(2, 2), (2, 2)]);
    for partition in 0..8 {
        let published_count = (0..round_count).filter(|round| round % 8 == partition).count();
        assert_eq!(second.end_offset("orders", partition).await, published_count as u64);
    }

    let shard = first
        .cluster()
        .list_shards(v1::ListShardsRequest::default())
        .await
        .unwrap()
        .into_inner()
        .shards
        .remove(0);
    let from = shard.members[0];
    let to = loads.iter().find(|load| load.node != from).unwrap().node;
    first
        .cluster()
        .move_shard(v1::MoveShardRequest { origin: shard.origin, number: shard.number, from, to })
        .await
        .unwrap();
    assert_eq!(status(&first).await.pinned_shards, ["us/0"]);
    update(&first, v1::UpdateBalanceRequest { unpin: true, ..NOTHING }).await.unwrap();
    assert!(status(&first).await.pinned_shards.is_empty());
}
