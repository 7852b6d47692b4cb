//! Tests a step of a mirror repair in a region of several nodes. The simulation runs whole repairs on one node.

use meridian_wire::v1;
use meridian_wire::v1::group_service_client::GroupServiceClient;
use meridian_wire::v1::mirror_repair::Phase;

use crate::support::*;

async fn first_shard(node: &TestNode) -> v1::Shard {
    node.cluster().list_shards(v1::ListShardsRequest::default()).await.unwrap().into_inner().shards.remove(0)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn shard_leader_on_another_node_rewrites_its_rows_before_the_rewind() {
    simulate!();
    let leader = TestNode::start_with(|config| config.placement.replication = 1).await;
    let mut other = leader.format_node_in("us");
    leader.admit(&other).await;
    other.restart().await;
    // The new node forwards this once it has heard the leader's heartbeats.
    other.create_stream("orders", 1).await;
    let group = v1::CreateGroupRequest {
        stream: Some(stream_ref("orders")),
        group: "billing".into(),
        ..Default::default()
    };
    GroupServiceClient::new(other.channel.clone()).create_group(group).await.unwrap();
    let shard = first_shard(&leader).await;
    assert_eq!(shard.role(), v1::shard::Role::Leader);

    let repair = v1::MirrorRepair {
        origin: shard.origin,
        number: shard.number,
        phase: Phase::Published.into(),
        ..Default::default()
    };
    let request = v1::RepairMirrorsRequest { region: "us".into(), dry_run: false, shards: vec![repair] };
    let response = other.cluster().repair_mirrors(request).await.unwrap().into_inner();
    assert_eq!(response.shards[0].phase(), Phase::Rewound);
    assert!(first_shard(&leader).await.committed > shard.committed);
}
