//! Tests of adding, promoting and removing nodes in a running group, with leader failures in between.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use crate::common::*;
use meridian_metadata::catalog::{CatalogChange, MAX_FEATURE_LEVEL, NodeRow};
use meridian_metadata::members::{
    DesiredMember, VoterPolicy, next_membership_step, next_step_towards_voters,
};
use meridian_metadata::{DesiredMembersFn, RaftRole};
use meridian_types::{NodeId, RegionId};
use meridian_wire::v1::raft_service_client::RaftServiceClient;
use meridian_wire::v1::{RaftBarrierRequest, RaftHeader};
use meridian_wire::{ApiError, Reason};

/// Returns a function that lists the nodes in the catalog of `node`.
fn catalog_members(node: &TestNode) -> DesiredMembersFn {
    let catalog = node.handle();
    let list_desired_members = move || -> BTreeMap<NodeId, DesiredMember> {
        let state = catalog.state();
        let to_desired_member = |node: &Arc<NodeRow>| {
            (node.id, DesiredMember { region: node.region, peer_address: node.peer_address.clone() })
        };
        state.nodes().map(to_desired_member).collect()
    };
    Arc::new(list_desired_members)
}

/// Spawns a task that reconciles the group's membership with the catalog whenever `node` leads.
fn spawn_reconciler(node: &TestNode) {
    tokio::spawn(node.handle().reconcile_members_with(catalog_members(node), |members, view| {
        next_membership_step(VoterPolicy::Catalog, members, view)
    }));
}

fn register_node_change(net: &TestNetwork, id: u32, region: u16) -> CatalogChange {
    CatalogChange::RegisterNode(NodeRow {
        id: NodeId(id),
        region: RegionId(region),
        disk: disk_uuid(id),
        peer_address: net.address(id).to_string(),
        client_address: format!("http://127.0.0.1:{}", 8000 + id),
        max_feature_level: MAX_FEATURE_LEVEL,
        added_after_bootstrap: false,
        replaced_node: None,
    })
}

async fn propose(node: &TestNode, change: CatalogChange) {
    node.handle().propose(command_at(5, change), TEST_TIMEOUT).await.unwrap().unwrap();
}

/// Waits until all running nodes, apart from `except`, report these voters and learners.
async fn wait_for_members(nodes: &[TestNode], except: Option<u32>, voters: &[u32], learners: &[u32]) {
    let to_node_ids = |ids: &[u32]| ids.iter().map(|&id| NodeId(id)).collect::<Vec<_>>();
    wait_until(&format!("voters {voters:?}, learners {learners:?}"), || {
        nodes.iter().filter(|node| node.is_up() && Some(node.id) != except).all(|node| {
            let status = node.handle().status();
            !status.is_joint_consensus
                && (status.voters, status.learners) == (to_node_ids(voters), to_node_ids(learners))
        })
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn membership_changes_survive_leader_failures() {
    let (net, mut nodes) = start_cluster(3, |_| ()).await;
    nodes.iter().for_each(spawn_reconciler);
    create_stream(&nodes[0].handle(), "before").await;

    // The fourth node stays a learner, because four voters tolerate no more failures than three.
    nodes.push(TestNode::new(4, &net, |_| ()).await);
    spawn_reconciler(&nodes[3]);
    assert!(nodes[3].handle().state().cluster().is_none());
    propose(&nodes[1], register_node_change(&net, 4, 1)).await;
    wait_for_members(&nodes, None, &[1, 2, 3], &[4]).await;
    wait_until("it knows itself", || nodes[3].handle().state().node(NodeId(4)).is_some()).await;
    assert_eq!(nodes[3].handle().status().role, RaftRole::Learner);
    create_stream(&nodes[3].handle(), "asked-of-a-learner").await;

    // Stop the leader and add a fifth node. Nodes 4 and 5 must both become voters despite the leader's failure.
    let stopped_leader_index = wait_for_leader(&nodes).await;
    nodes[stopped_leader_index].stop().await;
    nodes.push(TestNode::new(5, &net, |_| ()).await);
    spawn_reconciler(&nodes[4]);
    let other_index = (stopped_leader_index + 1) % 3;
    propose(&nodes[other_index], register_node_change(&net, 5, 2)).await;
    wait_for_members(&nodes, None, &[1, 2, 3, 4, 5], &[]).await;
    create_stream(&nodes[4].handle(), "with-four-of-five").await;
    nodes[stopped_leader_index].restart().await;
    spawn_reconciler(&nodes[stopped_leader_index]);
    wait_for_members(&nodes, None, &[1, 2, 3, 4, 5], &[]).await;

    // Remove a permanently lost node, and then the leader.
    nodes[stopped_leader_index].stop().await;
    let lost_id = nodes[stopped_leader_index].id;
    propose(&nodes[other_index], CatalogChange::RemoveNode(NodeId(lost_id))).await;
    let remaining_ids: Vec<u32> = (1..=5).filter(|id| *id != lost_id).collect();
    wait_for_members(&nodes, None, &remaining_ids, &[]).await;
    let leader_index = wait_for_leader(&nodes).await;
    let removed_id = nodes[leader_index].id;
    propose(&nodes[leader_index], CatalogChange::RemoveNode(NodeId(removed_id))).await;
    let remaining_ids: Vec<u32> = remaining_ids.into_iter().filter(|id| *id != removed_id).collect();
    wait_for_members(&nodes, Some(removed_id), &remaining_ids, &[]).await;
    nodes[leader_index].stop().await;

    let survivor_index = nodes.iter().position(|node| node.id == remaining_ids[0]).unwrap();
    create_stream(&nodes[survivor_index].handle(), "with-three").await;
    let state = wait_for_convergence(&nodes).await;
    assert_eq!(state.nodes().map(|node| node.id.0).collect::<Vec<_>>(), remaining_ids);
    assert_eq!(state.streams().count(), 4);

    // Messages from a removed node are rejected.
    let header = RaftHeader {
        group: "catalog".into(),
        cluster_uuid: CLUSTER.to_string(),
        from_node: removed_id,
        from_disk: disk_uuid(removed_id).to_string(),
        to_node: remaining_ids[0],
        to_disk: disk_uuid(remaining_ids[0]).to_string(),
        generation: 0,
        ..RaftHeader::default()
    };
    let mut client =
        RaftServiceClient::connect(format!("http://{}", net.address(remaining_ids[0]))).await.unwrap();
    let request = RaftBarrierRequest { header: Some(header), timeout_ms: 1000 };
    let status = client.barrier(request).await.unwrap_err();
    assert_eq!(ApiError::from_status(&status).unwrap().reason, Reason::NodeRemoved);

    // The three remaining voters still tolerate one failure.
    nodes[survivor_index].stop().await;
    let running_index = nodes.iter().position(TestNode::is_up).unwrap();
    create_stream(&nodes[running_index].handle(), "with-two-of-three").await;
    for node in &mut nodes {
        node.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn shrinks_from_two_voters_to_one() {
    let (_net, mut nodes) = start_cluster(2, |_| ()).await;
    nodes.iter().for_each(spawn_reconciler);
    let leader_index = wait_for_leader(&nodes).await;
    propose(&nodes[leader_index], CatalogChange::RemoveNode(NodeId(nodes[leader_index].id))).await;
    let (removed_id, survivor_index) = (nodes[leader_index].id, 1 - leader_index);
    wait_for_members(&nodes, Some(removed_id), &[nodes[survivor_index].id], &[]).await;
    nodes[leader_index].stop().await;
    create_stream(&nodes[survivor_index].handle(), "alone").await;
    tokio::time::timeout(Duration::from_secs(30), nodes[survivor_index].handle().read_barrier(TEST_TIMEOUT))
        .await
        .unwrap()
        .unwrap();
    nodes[survivor_index].stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn grows_from_one_voter_to_three() {
    let (net, mut nodes) = start_cluster(1, |_| ()).await;
    spawn_reconciler(&nodes[0]);
    for id in [2, 3] {
        assert_eq!(nodes[0].handle().status().voters, [NodeId(1)], "two voters are worse than one");
        nodes.push(TestNode::new(id, &net, |_| ()).await);
        spawn_reconciler(&nodes[id as usize - 1]);
        propose(&nodes[0], register_node_change(&net, id, 1)).await;
        wait_until("it has the catalog", || {
            nodes[id as usize - 1].handle().state().node(NodeId(id)).is_some()
        })
        .await;
    }
    wait_for_members(&nodes, None, &[1, 2, 3], &[]).await;
    nodes[0].stop().await;
    create_stream(&nodes[2].handle(), "without-the-first").await;
    for node in &mut nodes {
        node.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn demoted_followers_and_leader_end_as_learners() {
    let (_net, mut nodes) = start_cluster(3, |_| ()).await;
    let first_leader = nodes[wait_for_leader(&nodes).await].id;
    let sole_voter = Arc::new(AtomicU32::new(first_leader));
    for node in &nodes {
        let sole_voter = sole_voter.clone();
        tokio::spawn(node.handle().reconcile_members_with(catalog_members(node), move |members, view| {
            next_step_towards_voters(
                BTreeSet::from([NodeId(sole_voter.load(Ordering::Relaxed))]),
                members,
                view,
            )
        }));
    }
    for voter in [first_leader, first_leader % 3 + 1] {
        sole_voter.store(voter, Ordering::Relaxed);
        let learners: Vec<u32> = (1..=3).filter(|id| *id != voter).collect();
        wait_for_members(&nodes, None, &[voter], &learners).await;
    }
    let former_leader = nodes.iter().find(|node| node.id == first_leader).unwrap().handle();
    wait_until("the demoted leader steps down", || former_leader.status().role == RaftRole::Learner).await;
    create_stream(&former_leader, "asked-of-the-former-leader").await;
    for node in &mut nodes {
        node.stop().await;
    }
}
