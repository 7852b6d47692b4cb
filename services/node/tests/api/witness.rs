//! Tests of witnesses, and of the catalog's voters as regions are added and removed.

use meridian_wire::{Reason, v1};

use crate::support::*;

async fn overview(node: &TestNode) -> Option<v1::GetWorldResponse> {
    Some(node.cluster().get_world(v1::GetWorldRequest::default()).await.ok()?.into_inner())
}

/// Waits until `node` has applied a membership in which exactly `voters` vote.
pub async fn wait_for_voters(node: &TestNode, voters: &[&TestNode]) {
    let ids: Vec<_> = voters.iter().map(|voter| voter.config.node.id).collect();
    let expected = format!(" voters: {ids:?},");
    wait_until(&expected, async || {
        let status = node.admin_request("GET", "/raft").await;
        status.contains(&expected) && status.contains("is_changing: false")
    })
    .await;
}

async fn wait_until_catalog_changes(node: &TestNode, stream: &str) {
    let settings = v1::StreamSettings { partitions: 1, ..Default::default() };
    let request =
        v1::CreateStreamRequest { stream: Some(stream_ref(stream)), settings: Some(settings), timeout_ms: 0 };
    wait_until("a stream is created", async || node.streams().create_stream(request.clone()).await.is_ok())
        .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn witness_keeps_catalog_available_without_first_region() {
    let mut us = TestNode::start().await;
    let eu = us.add_region("eu").await;
    let request = v1::AddRegionRequest { name: "tiebreak".into(), witness: true, ..Default::default() };
    let mut witness = us.add_region_with(request).await;
    wait_for_voters(&eu, &[&us, &eu, &witness]).await;
    wait_until("the witness is ready", async || {
        witness.admin_request("GET", "/readyz").await.starts_with("HTTP/1.1 200")
    })
    .await;
    wait_until("the witness turns clients away", async || {
        let error = witness.cluster().get_topology(v1::GetTopologyRequest {}).await.unwrap_err();
        error.message().contains("it is a witness") && api_error(error).reason == Reason::NotReady
    })
    .await;
    crate::http_publish::post(&witness, "", "{}").await.assert_error(503, "NOT_READY", false);
    let topology = eu.cluster().get_topology(v1::GetTopologyRequest {}).await.unwrap().into_inner();
    assert_eq!((topology.regions.len(), topology.nodes.len()), (2, 2));
    assert_eq!(topology.witnesses.iter().map(|node| node.region.as_str()).collect::<Vec<_>>(), ["tiebreak"]);

    us.request_stop();
    us.wait_stopped().await;
    wait_until_catalog_changes(&eu, "without-us").await;

    us.restart().await;
    witness.request_stop();
    witness.wait_stopped().await;
    wait_until("the overview reports the witness as down", async || {
        overview(&eu).await.is_some_and(|overview| overview.witnesses[0].live == Some(false))
    })
    .await;
    let removal = v1::RemoveRegionRequest { name: "tiebreak".into(), ..Default::default() };
    wait_until("the witness is removed", async || {
        eu.topology().remove_region(removal.clone()).await.is_ok_and(|response| response.get_ref().removed)
    })
    .await;
    wait_until("one region has the vote", async || {
        overview(&eu)
            .await
            .is_some_and(|overview| overview.catalog_voters.len() == 1 && overview.witnesses.is_empty())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn removed_founder_hands_catalog_to_added_region() {
    simulate!();
    let us = TestNode::start().await;
    let eu = us.add_region("eu").await;
    wait_for_voters(&eu, &[&us]).await;
    let removal = v1::RemoveRegionRequest { name: "us".into(), ..Default::default() };
    wait_until("the removal starts", async || eu.topology().remove_region(removal.clone()).await.is_ok())
        .await;
    wait_for_voters(&eu, &[&eu]).await;
    drop(us);
    wait_until_catalog_changes(&eu, "without-us").await;
}
