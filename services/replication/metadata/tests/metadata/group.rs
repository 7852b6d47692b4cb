//! Tests of a multi-node catalog group: applying, forwarding, snapshots, restarts and leader failures.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::{Duration, Instant};

use crate::common::*;
use futures::FutureExt as _;
use meridian_metadata::catalog::{CatalogChange, CatalogErrorCode, CommandOutcome, HomeChange};
use meridian_metadata::{BootstrapError, ProposeError, RaftRole};
use meridian_types::{NodeId, StreamName, TenantId};
use meridian_wire::v1::raft_service_client::RaftServiceClient;
use meridian_wire::v1::{RaftBarrierRequest, RaftHeader, RaftProposeRequest};
use meridian_wire::{ApiError, Reason, v1};

fn has_stream(node: &TestNode, name: &str) -> bool {
    node.handle().state().stream_by_name(TenantId::DEFAULT, &StreamName::new(name).unwrap()).is_some()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn any_node_accepts_commands_and_reads_own_writes() {
    let (net, mut nodes) = start_nodes(3, |_| ()).await;
    assert!(!nodes[0].handle().is_initialized());
    assert_eq!(nodes[1].handle().state().cluster(), None);
    bootstrap(&net, &nodes).await;
    for (i, node) in nodes.iter().enumerate() {
        let name = format!("s{i}");
        let stream = create_stream(&node.handle(), &name).await;
        assert_eq!(stream.id.0, i as u64 + 1);
        assert!(has_stream(node, &name), "who was answered sees it");
    }
    for node in &nodes {
        node.handle().read_barrier(TEST_TIMEOUT).await.unwrap();
        assert!(
            (0..3).all(|i| has_stream(node, &format!("s{i}"))),
            "what was answered before a barrier is seen after it"
        );
        assert!(node.handle().is_initialized());
        wait_until("it knows who votes and who leads", || {
            let status = node.handle().status();
            status.voters == [NodeId(1), NodeId(2), NodeId(3)] && status.leader.is_some()
        })
        .await;
    }
    let second_genesis_reply = nodes[2]
        .handle()
        .propose(command_at(9, CatalogChange::BootstrapCluster(make_genesis(&net, &[1, 2, 3]))), TEST_TIMEOUT)
        .await;
    assert_eq!(second_genesis_reply.unwrap().unwrap_err().code, CatalogErrorCode::AlreadyFounded);
    // Bootstrapping again, as a founder would after a crash, changes nothing.
    bootstrap(&net, &nodes).await;

    let command = create_stream_command("once");
    let first_reply = nodes[0].handle().propose(command.clone(), TEST_TIMEOUT).await.unwrap();
    let retried_reply = nodes[1].handle().propose(command, TEST_TIMEOUT).await.unwrap();
    assert_eq!(first_reply, retried_reply);
    assert!(matches!(first_reply, Ok(CommandOutcome::StreamCreated { is_new: true, .. })));

    let mut applied_rx = nodes[1].handle().watch_applied_entry_count();
    applied_rx.mark_unchanged();
    create_stream(&nodes[0].handle(), "word-of-it").await;
    tokio::time::timeout(TEST_TIMEOUT, applied_rx.changed()).await.unwrap().unwrap();
    wait_for_convergence(&nodes).await;
    for node in &mut nodes {
        node.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_is_alive_if_any_other_node_reaches_it() {
    let (net, mut nodes) = start_cluster(4, |_| ()).await;
    wait_for_convergence(&nodes).await;
    let find_reachable = |suspected_nodes: &[u32]| {
        let suspected_nodes = suspected_nodes.iter().map(|id| NodeId(*id)).collect();
        let observers = (1..=4).map(NodeId).collect();
        let handle = nodes[0].handle();
        async move {
            handle.find_reachable_suspected_nodes(suspected_nodes, observers, Duration::from_secs(5)).await
        }
    };
    assert!(find_reachable(&[1, 4]).await.contains_key(&NodeId(1)), "whoever asks is alive itself");
    net.cut_links(1, 4);
    net.cut_links(2, 4);
    assert_eq!(find_reachable(&[4]).await.get(&NodeId(4)), Some(&NodeId(3)), "one witness is enough");
    net.heal();
    nodes[3].stop().await;
    let handle = nodes[0].handle();
    let live_witnesses = (1..=3).map(NodeId).collect();
    let reachable = handle
        .find_reachable_suspected_nodes([NodeId(3), NodeId(4)].into(), live_witnesses, Duration::from_secs(5))
        .await;
    assert_eq!(reachable.into_keys().collect::<Vec<_>>(), [NodeId(3)]);
    for node in &mut nodes {
        node.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn follower_restored_from_disk_snapshot_catches_up() {
    let (_net, mut nodes) = start_cluster(3, |_| ()).await;
    let leader = wait_for_leader(&nodes).await;
    let follower = (leader + 1) % 3;
    let (dir, backups) = (nodes[follower].config.dir.clone(), tempfile::tempdir().unwrap());
    let snapshot = backups.path().join("snapshot");
    let copy_dir = |from: &Path, to: &Path| {
        assert!(std::process::Command::new("cp").arg("-a").args([from, to]).status().unwrap().success());
    };
    nodes[follower].stop().await;
    copy_dir(&dir, &snapshot);
    nodes[follower].restart().await;
    create_stream(&nodes[leader].handle(), "after-the-snapshot").await;
    wait_for_convergence(&nodes).await;

    nodes[follower].stop().await;
    std::fs::remove_dir_all(&dir).unwrap();
    copy_dir(&snapshot, &dir);
    nodes[follower].restart().await;
    create_stream(&nodes[leader].handle(), "after-the-restore").await;
    wait_for_convergence(&nodes).await;
    assert!(
        has_stream(&nodes[follower], "after-the-snapshot")
            && has_stream(&nodes[follower], "after-the-restore")
    );
    for node in &mut nodes {
        node.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rolled_back_leader_waits_for_the_voter_with_its_lost_entries() {
    Box::pin(roll_back_leader(true)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn follower_log_reveals_a_rollback_within_one_progress_count() {
    Box::pin(roll_back_leader(false)).await;
}

/// The lagging follower knows of either a later progress count or a later entry than the snapshot has.
async fn roll_back_leader(is_count_lost: bool) {
    let (_net, mut nodes) = start_cluster(3, move |config| {
        // An entry is evidence only if the leader keeps its role while the snapshot is taken.
        let speedup: u32 = if is_count_lost { 4 } else { 1 };
        config.heartbeat_interval /= speedup;
        config.min_election_timeout /= speedup;
        config.max_election_timeout /= speedup;
    })
    .await;
    wait_for_convergence(&nodes).await;
    let leader = wait_for_leader(&nodes).await;
    let (current, lagging) = ((leader + 1) % 3, (leader + 2) % 3);
    let dir = nodes[leader].config.dir.clone();
    let snapshot = dir.with_extension("snapshot");
    nodes[leader].stop().await;
    assert!(std::process::Command::new("cp").arg("-a").args([&dir, &snapshot]).status().unwrap().success());
    nodes[leader].restart().await;
    nodes[leader].config.disk_progress.advance_to(1);
    let lagging_id = NodeId(nodes[lagging].id);
    nodes[leader].handle().quorum_status_of(lagging_id, TEST_TIMEOUT).await.unwrap();
    if !is_count_lost {
        create_stream(&nodes[leader].handle(), "on-all-nodes").await;
        wait_for_convergence(&nodes).await;
    }
    nodes[lagging].stop().await;
    create_stream(&nodes[leader].handle(), "after-the-snapshot").await;
    nodes[leader].stop().await;
    nodes[current].stop().await;

    std::fs::remove_dir_all(&dir).unwrap();
    std::fs::rename(&snapshot, &dir).unwrap();
    let file = nodes[leader].config.disk_progress.encode(u64::from(!is_count_lost));
    let progress = std::sync::Arc::new(meridian_metadata::DiskProgress::decode(&file, 2));
    nodes[leader].config.disk_progress = progress.clone();
    nodes[leader].restart().await;
    nodes[lagging].restart().await;
    let (handle, timeout) = (nodes[leader].handle(), 2 * nodes[leader].config.max_election_timeout);
    handle.propose(create_stream_command("undetected"), timeout).await.unwrap_err();
    wait_until("the rollback is detected", || progress.count_after_rollback().is_some()).await;
    handle.begin_rollback_recovery().unwrap();
    progress.resume_after_rollback(progress.count_after_rollback().unwrap());
    nodes[leader].stop().await;
    nodes[leader].restart().await;
    nodes[leader].handle().propose(create_stream_command("recovering"), timeout).await.unwrap_err();
    assert_eq!(progress.count_after_rollback(), None, "the rollback is reported only once");

    nodes[current].restart().await;
    wait_until("the recovery ends", || !dir.join("rolled-back").exists()).await;
    wait_until("all have the stream", || nodes.iter().all(|node| has_stream(node, "after-the-snapshot")))
        .await;
    for node in &mut nodes {
        node.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rollback_recovery_ends_without_a_direct_link_and_on_all_voters_at_once() {
    let (net, mut nodes) = start_cluster(3, |_| ()).await;
    wait_for_convergence(&nodes).await;
    let leader = wait_for_leader(&nodes).await;
    let (follower, other) = (&nodes[(leader + 1) % 3], &nodes[(leader + 2) % 3]);
    let have_recovered = || nodes.iter().all(|node| !node.config.dir.join("rolled-back").exists());
    net.cut_links(follower.id, other.id);
    follower.handle().begin_rollback_recovery().unwrap();
    wait_until("the follower has recovered", have_recovered).await;

    net.heal();
    for node in &nodes {
        node.handle().begin_rollback_recovery().unwrap();
    }
    create_stream(&follower.handle(), "after-the-rollback").await;
    wait_until("all have recovered", have_recovered).await;
    for node in &mut nodes {
        node.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restarted_leader_wins_a_new_term_without_an_election_timeout() {
    let (_net, mut nodes) = start_cluster(3, |_| ()).await;
    wait_for_convergence(&nodes).await;
    let leader = wait_for_leader(&nodes).await;
    let (follower, term) = ((leader + 1) % 3, nodes[leader].handle().status().term);
    for index in [leader, follower, (leader + 2) % 3] {
        nodes[index].stop().await;
        nodes[index].config.min_election_timeout = 100 * TEST_TIMEOUT;
        nodes[index].config.max_election_timeout = 200 * TEST_TIMEOUT;
    }
    nodes[leader].restart().await;
    nodes[follower].restart().await;
    create_stream(&nodes[follower].handle(), "after-the-restart").await;
    assert_eq!((wait_for_leader(&nodes).await, nodes[leader].handle().status().term), (leader, term + 1));
    for index in [leader, follower] {
        nodes[index].stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leader_failures_lose_no_commands() {
    let (_net, mut nodes) = start_cluster(3, |_| ()).await;
    let mut created_count = 0;
    for round in 0..3 {
        let leader = wait_for_leader(&nodes).await;
        let other_index = (leader + 1) % 3;
        for _ in 0..5 {
            create_stream(&nodes[other_index].handle(), &format!("s{created_count}")).await;
            created_count += 1;
        }
        let state_before_stop = nodes[leader].handle().state();
        nodes[leader].stop().await;
        for _ in 0..5 {
            create_stream(&nodes[other_index].handle(), &format!("s{created_count}")).await;
            created_count += 1;
        }
        nodes[leader].restart().await;
        let state_after_restart = nodes[leader].handle().state();
        assert!(
            state_after_restart.revision() >= state_before_stop.revision(),
            "round {round}: what it showed it shows at once again"
        );
        assert!(
            state_before_stop.streams().all(|stream| state_after_restart.stream(stream.id) == Some(stream)),
            "round {round}"
        );
    }
    let state = wait_for_convergence(&nodes).await;
    assert_eq!(state.streams().count(), created_count);
    for node in &mut nodes {
        node.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_behind_purged_log_receives_snapshot() {
    let (_net, mut nodes) = start_cluster(3, |config| {
        config.entries_between_snapshots = 20;
        config.entries_retained_after_snapshot = 5;
    })
    .await;
    create_stream(&nodes[0].handle(), "before").await;
    wait_until("it knows what came before", || has_stream(&nodes[2], "before")).await;
    nodes[2].stop().await;
    let snapshot_dir = nodes[2].config.dir.join("snapshots");
    assert_eq!(std::fs::read_dir(&snapshot_dir).unwrap().count(), 0);
    for i in 0..90 {
        create_stream(&nodes[0].handle(), &format!("s{i}")).await;
    }
    wait_until("the others have let go of what it lacks", || {
        nodes[..2].iter().all(|node| node.handle().status().snapshot_index > Some(60))
    })
    .await;
    nodes[2].restart().await;
    assert!(has_stream(&nodes[2], "before"), "it knows by itself what it knew");
    let state = wait_for_convergence(&nodes).await;
    assert_eq!(state.streams().count(), 91);
    wait_until("it has the others' snapshot, and keeps only one", || {
        nodes[2].handle().status().snapshot_index > Some(60)
            && std::fs::read_dir(&snapshot_dir).unwrap().count() == 1
    })
    .await;

    // With all other nodes stopped, the node must still recover the same state from its own snapshot and log.
    let state_before = nodes[2].handle().state();
    for node in &mut nodes {
        node.stop().await;
    }
    nodes[2].restart().await;
    assert_eq!(nodes[2].handle().state().to_bytes(), state_before.to_bytes());
    nodes[2].stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn serves_reads_and_times_out_commands_without_quorum() {
    let (_net, mut nodes) = start_cluster(3, |_| ()).await;
    create_stream(&nodes[0].handle(), "known").await;
    wait_for_convergence(&nodes).await;
    for node in &nodes[..2] {
        node.handle().stop().await;
        assert_eq!(node.handle().status().role, RaftRole::Stopped);
    }
    let third_handle = nodes[2].handle();
    for phase in ["now", "after a restart"] {
        assert!(has_stream(&nodes[2], "known"), "{phase}");
        let third_handle = nodes[2].handle();
        let timeout = Duration::from_secs(2);
        let start = Instant::now();
        let error = third_handle.propose(create_stream_command("lost"), timeout).await.unwrap_err();
        assert!(start.elapsed() < timeout * 10, "took {:?}", start.elapsed());
        assert!(
            matches!(error, ProposeError::NoLeader { .. } | ProposeError::OutcomeUnknown { .. }),
            "{error}"
        );
        assert_eq!(ApiError::from(error).reason, Reason::CatalogUnavailable);
        assert!(third_handle.read_barrier(Duration::from_millis(500)).await.is_err());
        assert!(has_stream(&nodes[2], "known"), "{phase}");
        nodes[2].stop().await;
        assert!(third_handle.state().cluster().is_some(), "a handle outlives its group");
        assert!(matches!(
            third_handle.propose(create_stream_command("x"), timeout).await,
            Err(ProposeError::Stopped { .. })
        ));
        nodes[2].restart().await;
    }
    assert!(third_handle.state().cluster().is_some());
    let stopped_node_result = nodes[0].handle().propose(create_stream_command("x"), TEST_TIMEOUT).await;
    assert!(matches!(stopped_node_result, Err(ProposeError::Stopped { .. })));
    assert!(has_stream(&nodes[0], "known"), "a stopped node serves what it knows");
    for node in &nodes[..2] {
        node.handle().start().await.unwrap();
    }
    create_stream(&nodes[2].handle(), "again").await;
    wait_for_convergence(&nodes).await;
    for node in &mut nodes {
        node.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn partitioned_leader_cannot_commit_or_read() {
    let (net, mut nodes) = start_cluster(3, |_| ()).await;
    let old_leader = wait_for_leader(&nodes).await;
    let follower_indexes: Vec<usize> = (0..3).filter(|i| *i != old_leader).collect();
    for other in &follower_indexes {
        net.cut_links(nodes[old_leader].id, nodes[*other].id);
    }
    let command = create_stream_command("cut-off");
    let error =
        nodes[old_leader].handle().propose(command.clone(), Duration::from_secs(1)).await.unwrap_err();
    assert!(matches!(error, ProposeError::OutcomeUnknown { .. } | ProposeError::NoLeader { .. }), "{error}");
    assert!(
        nodes[old_leader].handle().read_barrier(Duration::from_secs(1)).await.is_err(),
        "no linearizable read from it"
    );
    create_stream(&nodes[follower_indexes[0]].handle(), "with-the-rest").await;
    assert!(!has_stream(&nodes[old_leader], "with-the-rest"));
    net.heal();
    // A retry on any node applies the command exactly once, whether or not the first attempt's log entry survived.
    nodes[follower_indexes[1]].handle().propose(command.clone(), TEST_TIMEOUT).await.unwrap().unwrap();
    nodes[old_leader].handle().propose(command, TEST_TIMEOUT).await.unwrap().unwrap();
    let state = wait_for_convergence(&nodes).await;
    assert_eq!(state.streams().count(), 2);
    for node in &mut nodes {
        node.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn resumes_interrupted_bootstrap() {
    let (net, mut nodes) = start_nodes(3, |_| ()).await;
    nodes[1].stop().await;
    nodes[2].stop().await;
    let command = command_at(1, CatalogChange::BootstrapCluster(make_genesis(&net, &[1, 2, 3])));
    let error = nodes[0].handle().bootstrap(command.clone(), Duration::from_secs(1)).await.unwrap_err();
    assert!(matches!(error, BootstrapError::Propose(_)), "{error}");
    nodes[0].stop().await;
    for node in &mut nodes {
        node.restart().await;
    }
    let first_handle = nodes[0].handle();
    assert!(first_handle.is_initialized());
    assert_eq!((first_handle.state().cluster(), first_handle.cluster()), (None, Some(CLUSTER)));
    first_handle.bootstrap(command.clone(), TEST_TIMEOUT).await.unwrap();
    first_handle.bootstrap(command, TEST_TIMEOUT).await.unwrap();
    let state = wait_for_convergence(&nodes).await;
    assert_eq!((state.cluster(), state.revision()), (Some(CLUSTER), 1));

    let mut foreign_genesis = make_genesis(&net, &[1, 2, 3]);
    foreign_genesis.cluster = meridian_types::ClusterUuid(uuid::Uuid::from_u128(0xBAD));
    let error = first_handle
        .bootstrap(command_at(1, CatalogChange::BootstrapCluster(foreign_genesis)), TEST_TIMEOUT)
        .await
        .unwrap_err();
    assert!(matches!(error, BootstrapError::Store(_)), "{error}");
    for node in &mut nodes {
        node.stop().await;
    }
}

/// Two founders may try to bootstrap at once. This is allowed because the founder with the lowest id, which normally
/// bootstraps, may be permanently lost.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrent_bootstraps_apply_once() {
    let (net, mut nodes) = start_nodes(3, |_| ()).await;
    nodes[0].stop().await;
    let command = command_at(1, CatalogChange::BootstrapCluster(make_genesis(&net, &[1, 2, 3])));
    let other_command = command_at(2, CatalogChange::BootstrapCluster(make_genesis(&net, &[1, 2, 3])));
    let (second_handle, third_handle) = (nodes[1].handle(), nodes[2].handle());
    let (second_result, third_result) = tokio::join!(
        second_handle.bootstrap(command.clone(), TEST_TIMEOUT),
        third_handle.bootstrap(other_command, TEST_TIMEOUT)
    );
    second_result.unwrap();
    third_result.unwrap();
    nodes[0].restart().await;
    nodes[0].handle().bootstrap(command, TEST_TIMEOUT).await.unwrap();
    let state = wait_for_convergence(&nodes).await;
    assert_eq!((state.cluster(), state.revision()), (Some(CLUSTER), 1));
    let leaders =
        nodes.iter().map(|node| node.handle().status().leader).collect::<std::collections::BTreeSet<_>>();
    assert_eq!(leaders.len(), 1, "{leaders:?}");
    for node in &mut nodes {
        node.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rejects_foreign_nodes_and_wrong_disks() {
    let (net, mut nodes) = start_cluster(3, |_| ()).await;
    create_stream(&nodes[0].handle(), "known").await;
    wait_for_convergence(&nodes).await;
    let valid_header = valid_raft_header();
    let mut client = RaftServiceClient::connect(format!("http://{}", net.address(1))).await.unwrap();
    let barrier_request = |header: Option<RaftHeader>| RaftBarrierRequest { header, timeout_ms: 30_000 };
    client.barrier(barrier_request(Some(valid_header.clone()))).await.expect("a valid header is accepted");
    let wrong_uuid = uuid::Uuid::from_u128(0xBAD).to_string();
    for invalid_header in [
        RaftHeader { cluster_uuid: wrong_uuid.clone(), ..valid_header.clone() },
        RaftHeader { cluster_uuid: String::new(), ..valid_header.clone() },
        RaftHeader { from_disk: wrong_uuid.clone(), ..valid_header.clone() },
        RaftHeader { from_disk: "nonsense".into(), ..valid_header.clone() },
        RaftHeader { to_disk: wrong_uuid, ..valid_header.clone() },
        RaftHeader { to_node: 3, ..valid_header.clone() },
        RaftHeader { generation: 2, ..valid_header.clone() },
        RaftHeader { group: "placement".into(), ..valid_header.clone() },
    ] {
        let status = client
            .barrier(barrier_request(Some(invalid_header.clone())))
            .await
            .expect_err(&format!("{invalid_header:?}"));
        assert_eq!(ApiError::from_status(&status).unwrap().reason, Reason::PeerRefused, "{invalid_header:?}");
    }
    assert!(client.barrier(barrier_request(None)).await.is_err());
    let undecodable_request =
        RaftProposeRequest { header: Some(valid_header), command: vec![0xff; 9].into(), timeout_ms: 30_000 };
    assert!(
        client.propose(undecodable_request).await.is_err(),
        "what no machine reads does not enter the log"
    );

    // A node with a known id but a wiped disk has a new UUID and an empty directory. It receives no entries and has no
    // vote.
    nodes[2].stop().await;
    let wiped_node = TestNode::new(3, &net, |config| config.disk = disk_uuid(9)).await;
    nodes[2] = wiped_node;
    create_stream(&nodes[0].handle(), "with-two-of-three").await;
    tokio::time::sleep(Duration::from_secs(3)).await;
    assert_eq!(nodes[2].handle().state().cluster(), None);
    assert!(!nodes[2].handle().is_initialized());
    // Send a message addressed to the wiped node's old disk from this test. The other nodes cannot deliver one,
    // because their channels still use the wiped node's old port.
    let mut client = RaftServiceClient::connect(format!("http://{}", net.address(3))).await.unwrap();
    let old_disk_header = RaftHeader { to_node: 3, to_disk: disk_uuid(3).to_string(), ..valid_raft_header() };
    client.barrier(barrier_request(Some(old_disk_header))).await.expect_err("it has another disk");
    let stray_message = *nodes[2].handle().watch_misaddressed_messages().borrow();
    let stray_message = stray_message.expect("a message for its old disk is recorded");
    assert_eq!(
        (stray_message.to_node.0, Some(stray_message.cluster)),
        (3, nodes[0].handle().state().cluster())
    );
    for node in &mut nodes {
        node.stop().await;
    }
}

/// After propagation a change is visible on every node, except those reported as unconfirmed.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn change_propagates_to_all_reachable_nodes() {
    let (net, mut nodes) = start_cluster(3, |_| ()).await;
    wait_for_leader(&nodes).await;
    let wait_for_propagation = async || {
        let applied_count = *nodes[0].handle().watch_applied_entry_count().borrow();
        nodes[0]
            .handle()
            .wait_for_propagation(applied_count, [1, 2, 3].map(NodeId).into(), Instant::now() + TEST_TIMEOUT)
            .await
    };
    for round in 0..5 {
        let name = format!("s{round}");
        create_stream(&nodes[0].handle(), &name).await;
        assert_eq!(wait_for_propagation().await, BTreeSet::new());
        assert!(nodes.iter().all(|node| has_stream(node, &name)), "round {round}");
    }
    net.cut_links(1, 3);
    net.cut_links(2, 3);
    create_stream(&nodes[0].handle(), "unheard").await;
    let unconfirmed_nodes = wait_for_propagation().await;
    assert_eq!(unconfirmed_nodes, BTreeSet::from([NodeId(3)]), "and it is not waited for as long as that");
    net.heal();
    assert_eq!(wait_for_propagation().await, BTreeSet::new());
    assert!(has_stream(&nodes[2], "unheard"));
    for node in &mut nodes {
        node.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn read_lease_confirms_state_locally_until_network_partition() {
    let (net, mut nodes) = start_cluster(3, |_| ()).await;
    wait_for_leader(&nodes).await;
    let handle = nodes[2].handle();
    let poll_current = || handle.confirm_state_current().now_or_never();
    let renewal_task = tokio::spawn(handle.clone().renew_read_lease_loop());
    wait_until("the node holds a lease", || poll_current() == Some(Ok(()))).await;

    net.cut_links(1, 3);
    net.cut_links(2, 3);
    create_stream(&nodes[0].handle(), "missed").await;
    tokio::time::sleep(handle.read_lease_duration()).await;
    assert!(
        handle.confirm_state_current().await.is_err(),
        "no lease outlasts a change by more than its duration"
    );
    wait_until("the node refuses without waiting", || matches!(poll_current(), Some(Err(_)))).await;

    net.heal();
    wait_until("the lease is renewed", || poll_current() == Some(Ok(()))).await;
    assert!(has_stream(&nodes[2], "missed"));
    renewal_task.abort();
    for node in &mut nodes {
        node.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn home_without_the_leader_keeps_its_lease_except_for_moved_streams() {
    let (net, mut nodes) = start_cluster(3, |_| ()).await;
    let leader = wait_for_leader(&nodes).await;
    let home = (leader + 1) % 3;
    let (leader_id, home_id) = (leader as u32 + 1, home as u32 + 1);
    let (leader, home) = (nodes[leader].handle(), nodes[home].handle());
    let propose = async |change: HomeChange| {
        let command = command_at(7, CatalogChange::from_home_change(change));
        leader.propose(command, TEST_TIMEOUT).await.unwrap().unwrap()
    };
    let create = async |name: &str| {
        let region = format!("r{home_id}");
        let home = Some(v1::HomeSettings { region, automatic_failover: true, ..Default::default() });
        let settings = Some(v1::StreamSettings { partitions: 1, home, ..Default::default() });
        let create =
            v1::CatalogCreateHomeStream { tenant_id: TenantId::DEFAULT.0, name: name.into(), settings };
        match propose(HomeChange::CreateStream(create)).await {
            CommandOutcome::StreamCreated { stream, .. } => stream.id,
            other => panic!("{other:?}"),
        }
    };
    let (kept, moved) = (create("kept").await, create("moved").await);
    home.read_barrier(TEST_TIMEOUT).await.unwrap();
    assert!(!home.has_home_lease(kept));

    net.cut_links(leader_id, home_id);
    let begin =
        v1::CatalogBeginMove { stream_id: moved.0, region: leader_id, forced: true, ..Default::default() };
    propose(HomeChange::BeginMove(begin)).await;
    let renewal_task = tokio::spawn(home.clone().renew_home_lease_loop());
    // If the third node has become the leader, the home learns of the move through Raft instead.
    let knows_of_move = || home.state().homes().get(moved).unwrap().pending_move.is_some();
    wait_until("only the stream that stays is writable", || {
        home.has_home_lease(kept) && (!home.has_home_lease(moved) || knows_of_move())
    })
    .await;
    renewal_task.abort();
    for node in &mut nodes {
        node.stop().await;
    }
}
