//! Tests of the finalisation of an upgrade.

use meridian_types::feature_level::MAX_FEATURE_LEVEL;
use meridian_wire::{ApiError, Reason, v1};

use crate::support::*;

/// Returns the previous feature level, and whether the call changed it.
async fn finalize(node: &TestNode, dry_run: bool) -> Result<(u32, bool), ApiError> {
    let response = node.cluster().finalize_upgrade(v1::FinalizeUpgradeRequest { dry_run }).await;
    let response = response.map_err(api_error)?.into_inner();
    assert_eq!(response.target_feature_level, MAX_FEATURE_LEVEL);
    Ok((response.previous_feature_level, response.changed))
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
