//! Tests of a multi-node catalog group: applying, forwarding, snapshots, restarts and leader failures.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::{Duration, Instant};

use crate::common::*;
use futures::FutureExt as _;
use meridian_metadata::catalog::{Change, Outcome, RefusalCode};
use meridian_metadata::{BootstrapError, ProposeError, Role};
use meridian_types::{NodeId, StreamName, TenantId};
use meridian_wire::v1::raft_service_client::RaftServiceClient;
use meridian_wire::v1::{RaftBarrierRequest, RaftHeader, RaftProposeRequest};
use meridian_wire::{ApiError, Reason};

fn has(node: &Node, name: &str) -> bool {
    node.handle().state().stream_named(TenantId::DEFAULT, &StreamName::new(name).unwrap()).is_some()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn any_node_takes_commands_and_shows_them_at_once() {
    let (net, mut nodes) = nodes(3, |_| ()).await;
    assert!(!nodes[0].handle().is_initialized());
    assert_eq!(nodes[1].handle().state().cluster(), None);
    found(&net, &nodes).await;
    for (i, node) in nodes.iter().enumerate() {
        let name = format!("s{i}");
        let stream = make(&node.handle(), &name).await;
        assert_eq!(stream.id.0, i as u64 + 1);
        assert!(has(node, &name), "who was answered sees it");
    }
    for node in &nodes {
        node.handle().barrier(LONG).await.unwrap();
        assert!(
            (0..3).all(|i| has(node, &format!("s{i}"))),
            "what was answered before a barrier is seen after it"
        );
        assert!(node.handle().is_initialized());
        until("it knows who votes and who leads", || {
            let status = node.handle().status();
            status.voters == [NodeId(1), NodeId(2), NodeId(3)] && status.leader.is_some()
        })
        .await;
    }
    let refused = nodes[2].handle().propose(at(9, Change::Genesis(genesis(&net, &[1, 2, 3]))), LONG).await;
    assert_eq!(refused.unwrap().unwrap_err().code, RefusalCode::AlreadyFounded);
    // Bootstrapping again, as a founder would after a crash, changes nothing.
    found(&net, &nodes).await;

    let command = create("once");
    let first = nodes[0].handle().propose(command.clone(), LONG).await.unwrap();
    let again = nodes[1].handle().propose(command, LONG).await.unwrap();
    assert_eq!(first, again);
    assert!(matches!(first, Ok(Outcome::StreamCreated { created: true, .. })));

    let mut changed = nodes[1].handle().changed();
    changed.mark_unchanged();
    make(&nodes[0].handle(), "word-of-it").await;
    tokio::time::timeout(LONG, changed.changed()).await.unwrap().unwrap();
    agree(&nodes).await;
    for node in &mut nodes {
        node.down().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn whoever_anybody_hears_is_alive() {
    let (net, mut nodes) = cluster(4, |_| ()).await;
    agree(&nodes).await;
    let heard = |suspects: &[u32]| {
        let suspects = suspects.iter().map(|id| NodeId(*id)).collect();
        let witnesses = (1..=4).map(NodeId).collect();
        let handle = nodes[0].handle();
        async move { handle.heard(suspects, witnesses, Duration::from_secs(5)).await }
    };
    assert!(heard(&[1, 4]).await.contains_key(&NodeId(1)), "whoever asks is alive itself");
    net.cut(1, 4);
    net.cut(2, 4);
    assert_eq!(heard(&[4]).await.get(&NodeId(4)), Some(&NodeId(3)), "one witness is enough");
    net.heal();
    nodes[3].down().await;
    let handle = nodes[0].handle();
    let all = (1..=3).map(NodeId).collect();
    let heard = handle.heard([NodeId(3), NodeId(4)].into(), all, Duration::from_secs(5)).await;
    assert_eq!(heard.into_keys().collect::<Vec<_>>(), [NodeId(3)]);
    for node in &mut nodes {
        node.down().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_follower_that_is_restored_from_a_disk_snapshot_catches_up() {
    let (_net, mut nodes) = cluster(3, |_| ()).await;
    let leader = leader(&nodes).await;
    let follower = (leader + 1) % 3;
    let (dir, backups) = (nodes[follower].config.dir.clone(), tempfile::tempdir().unwrap());
    let snapshot = backups.path().join("snapshot");
    let copy = |from: &Path, to: &Path| {
        assert!(std::process::Command::new("cp").arg("-a").args([from, to]).status().unwrap().success());
    };
    nodes[follower].down().await;
    copy(&dir, &snapshot);
    nodes[follower].up().await;
    make(&nodes[leader].handle(), "after-the-snapshot").await;
    agree(&nodes).await;

    nodes[follower].down().await;
    std::fs::remove_dir_all(&dir).unwrap();
    copy(&snapshot, &dir);
    nodes[follower].up().await;
    make(&nodes[leader].handle(), "after-the-restore").await;
    agree(&nodes).await;
    assert!(has(&nodes[follower], "after-the-snapshot") && has(&nodes[follower], "after-the-restore"));
    for node in &mut nodes {
        node.down().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leaders_die_and_nothing_is_lost() {
    let (_net, mut nodes) = cluster(3, |_| ()).await;
    let mut made = 0;
    for round in 0..3 {
        let leader = leader(&nodes).await;
        let other = (leader + 1) % 3;
        for _ in 0..5 {
            make(&nodes[other].handle(), &format!("s{made}")).await;
            made += 1;
        }
        let before = nodes[leader].handle().state();
        nodes[leader].down().await;
        for _ in 0..5 {
            make(&nodes[other].handle(), &format!("s{made}")).await;
            made += 1;
        }
        nodes[leader].up().await;
        let after = nodes[leader].handle().state();
        assert!(
            after.revision() >= before.revision(),
            "round {round}: what it showed it shows at once again"
        );
        assert!(before.streams().all(|stream| after.stream(stream.id) == Some(stream)), "round {round}");
    }
    let state = agree(&nodes).await;
    assert_eq!(state.streams().count(), made);
    for node in &mut nodes {
        node.down().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_was_away_for_longer_than_the_log_gets_a_snapshot() {
    let (_net, mut nodes) = cluster(3, |config| {
        config.snapshot_after = 20;
        config.keep_entries = 5;
    })
    .await;
    make(&nodes[0].handle(), "before").await;
    until("it knows what came before", || has(&nodes[2], "before")).await;
    nodes[2].down().await;
    let snapshots = nodes[2].config.dir.join("snapshots");
    assert_eq!(std::fs::read_dir(&snapshots).unwrap().count(), 0);
    for i in 0..90 {
        make(&nodes[0].handle(), &format!("s{i}")).await;
    }
    until("the others have let go of what it lacks", || {
        nodes[..2].iter().all(|node| node.handle().status().snapshot_index > Some(60))
    })
    .await;
    nodes[2].up().await;
    assert!(has(&nodes[2], "before"), "it knows by itself what it knew");
    let state = agree(&nodes).await;
    assert_eq!(state.streams().count(), 91);
    until("it has the others' snapshot, and keeps only one", || {
        nodes[2].handle().status().snapshot_index > Some(60)
            && std::fs::read_dir(&snapshots).unwrap().count() == 1
    })
    .await;

    // The node also recovers from its own snapshot and log alone.
    let before = nodes[2].handle().state();
    for node in &mut nodes {
        node.down().await;
    }
    nodes[2].up().await;
    assert_eq!(nodes[2].handle().state().to_bytes(), before.to_bytes());
    nodes[2].down().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn without_a_quorum_the_state_is_served_and_commands_fail_in_time() {
    let (_net, mut nodes) = cluster(3, |_| ()).await;
    make(&nodes[0].handle(), "known").await;
    agree(&nodes).await;
    for node in &nodes[..2] {
        node.handle().stop().await;
        assert_eq!(node.handle().status().role, Role::Stopped);
    }
    let third = nodes[2].handle();
    for change in ["now", "after a restart"] {
        assert!(has(&nodes[2], "known"), "{change}");
        let third = nodes[2].handle();
        let within = Duration::from_secs(2);
        let start = Instant::now();
        let error = third.propose(create("lost"), within).await.unwrap_err();
        assert!(start.elapsed() < within * 10, "took {:?}", start.elapsed());
        assert!(matches!(error, ProposeError::NoLeader { .. } | ProposeError::Unknown { .. }), "{error}");
        assert_eq!(ApiError::from(error).reason, Reason::CatalogUnavailable);
        assert!(third.barrier(Duration::from_millis(500)).await.is_err());
        assert!(has(&nodes[2], "known"), "{change}");
        nodes[2].down().await;
        assert!(third.state().cluster().is_some(), "a handle outlives its group");
        assert!(matches!(third.propose(create("x"), within).await, Err(ProposeError::Stopped { .. })));
        nodes[2].up().await;
    }
    assert!(third.state().cluster().is_some());
    let stopped = nodes[0].handle().propose(create("x"), LONG).await;
    assert!(matches!(stopped, Err(ProposeError::Stopped { .. })));
    assert!(has(&nodes[0], "known"), "a stopped node serves what it knows");
    for node in &nodes[..2] {
        node.handle().start().await.unwrap();
    }
    make(&nodes[2].handle(), "again").await;
    agree(&nodes).await;
    for node in &mut nodes {
        node.down().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_that_is_cut_off_does_nothing_more() {
    let (net, mut nodes) = cluster(3, |_| ()).await;
    let old = leader(&nodes).await;
    let others: Vec<usize> = (0..3).filter(|i| *i != old).collect();
    for other in &others {
        net.cut(nodes[old].id, nodes[*other].id);
    }
    let lost = create("cut-off");
    let error = nodes[old].handle().propose(lost.clone(), Duration::from_secs(1)).await.unwrap_err();
    assert!(matches!(error, ProposeError::Unknown { .. } | ProposeError::NoLeader { .. }), "{error}");
    assert!(
        nodes[old].handle().barrier(Duration::from_secs(1)).await.is_err(),
        "no linearizable read from it"
    );
    make(&nodes[others[0]].handle(), "with-the-rest").await;
    assert!(!has(&nodes[old], "with-the-rest"));
    net.heal();
    // Retrying the command on any node applies it once, whether or not the first entry survived.
    nodes[others[1]].handle().propose(lost.clone(), LONG).await.unwrap().unwrap();
    nodes[old].handle().propose(lost, LONG).await.unwrap().unwrap();
    let state = agree(&nodes).await;
    assert_eq!(state.streams().count(), 2);
    for node in &mut nodes {
        node.down().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_founding_that_was_cut_short_goes_on() {
    let (net, mut nodes) = nodes(3, |_| ()).await;
    nodes[1].down().await;
    nodes[2].down().await;
    let command = at(1, Change::Genesis(genesis(&net, &[1, 2, 3])));
    let error = nodes[0].handle().bootstrap(command.clone(), Duration::from_secs(1)).await.unwrap_err();
    assert!(matches!(error, BootstrapError::Propose(_)), "{error}");
    nodes[0].down().await;
    for node in &mut nodes {
        node.up().await;
    }
    let first = nodes[0].handle();
    assert!(first.is_initialized());
    assert_eq!((first.state().cluster(), first.cluster()), (None, Some(CLUSTER)));
    first.bootstrap(command.clone(), LONG).await.unwrap();
    first.bootstrap(command, LONG).await.unwrap();
    let state = agree(&nodes).await;
    assert_eq!((state.cluster(), state.revision()), (Some(CLUSTER), 1));

    let mut other = genesis(&net, &[1, 2, 3]);
    other.cluster = meridian_types::ClusterUuid(uuid::Uuid::from_u128(0xBAD));
    let error = first.bootstrap(at(1, Change::Genesis(other)), LONG).await.unwrap_err();
    assert!(matches!(error, BootstrapError::Store(_)), "{error}");
    for node in &mut nodes {
        node.down().await;
    }
}

/// Other founders can bootstrap, because the lowest one may be permanently lost.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn two_that_found_the_same_found_it_once() {
    let (net, mut nodes) = nodes(3, |_| ()).await;
    nodes[0].down().await;
    let command = at(1, Change::Genesis(genesis(&net, &[1, 2, 3])));
    let other = at(2, Change::Genesis(genesis(&net, &[1, 2, 3])));
    let (second, third) = (nodes[1].handle(), nodes[2].handle());
    let (one, two) = tokio::join!(second.bootstrap(command.clone(), LONG), third.bootstrap(other, LONG));
    one.unwrap();
    two.unwrap();
    nodes[0].up().await;
    nodes[0].handle().bootstrap(command, LONG).await.unwrap();
    let state = agree(&nodes).await;
    assert_eq!((state.cluster(), state.revision()), (Some(CLUSTER), 1));
    let terms =
        nodes.iter().map(|node| node.handle().status().leader).collect::<std::collections::BTreeSet<_>>();
    assert_eq!(terms.len(), 1, "{terms:?}");
    for node in &mut nodes {
        node.down().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn strangers_and_nodes_with_another_disk_are_refused() {
    let (net, mut nodes) = cluster(3, |_| ()).await;
    make(&nodes[0].handle(), "known").await;
    agree(&nodes).await;
    let good = header();
    let mut client = RaftServiceClient::connect(format!("http://{}", net.address(1))).await.unwrap();
    let ask = |header: Option<RaftHeader>| RaftBarrierRequest { header, timeout_ms: 30_000 };
    client.barrier(ask(Some(good.clone()))).await.expect("a valid header is accepted");
    let uuid = uuid::Uuid::from_u128(0xBAD).to_string();
    for bad in [
        RaftHeader { cluster_uuid: uuid.clone(), ..good.clone() },
        RaftHeader { cluster_uuid: String::new(), ..good.clone() },
        RaftHeader { from_disk: uuid.clone(), ..good.clone() },
        RaftHeader { from_disk: "nonsense".into(), ..good.clone() },
        RaftHeader { to_disk: uuid, ..good.clone() },
        RaftHeader { to_node: 3, ..good.clone() },
        RaftHeader { generation: 2, ..good.clone() },
        RaftHeader { group: "placement".into(), ..good.clone() },
    ] {
        let status = client.barrier(ask(Some(bad.clone()))).await.expect_err(&format!("{bad:?}"));
        assert_eq!(ApiError::from_status(&status).unwrap().reason, Reason::PeerRefused, "{bad:?}");
    }
    assert!(client.barrier(ask(None)).await.is_err());
    let nonsense =
        RaftProposeRequest { header: Some(good), command: vec![0xff; 9].into(), timeout_ms: 30_000 };
    assert!(client.propose(nonsense).await.is_err(), "what no machine reads does not enter the log");

    // A node with a known id but a wiped disk has a new UUID and an empty directory. It receives no entries and has no
    // vote.
    nodes[2].down().await;
    let wiped = Node::new(3, &net, |config| config.disk = disk(9)).await;
    nodes[2] = wiped;
    make(&nodes[0].handle(), "with-two-of-three").await;
    tokio::time::sleep(Duration::from_secs(3)).await;
    assert_eq!(nodes[2].handle().state().cluster(), None);
    assert!(!nodes[2].handle().is_initialized());
    // The node has a new port but the others' channels use the old one, so send their message by hand.
    let mut client = RaftServiceClient::connect(format!("http://{}", net.address(3))).await.unwrap();
    let for_old_disk = RaftHeader { to_node: 3, to_disk: disk(3).to_string(), ..header() };
    client.barrier(ask(Some(for_old_disk))).await.expect_err("it has another disk");
    let stray = *nodes[2].handle().stray_messages().borrow();
    let stray = stray.expect("a message for its old disk is recorded");
    assert_eq!((stray.to.0, Some(stray.cluster)), (3, nodes[0].handle().state().cluster()));
    for node in &mut nodes {
        node.down().await;
    }
}

/// After propagation a change is visible on every node, except those reported as unconfirmed.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_change_is_known_to_all_in_reach_before_somebody_is_told() {
    let (net, mut nodes) = cluster(3, |_| ()).await;
    leader(&nodes).await;
    let spread = async || {
        let entries = *nodes[0].handle().changed().borrow();
        nodes[0].handle().spread(entries, [1, 2, 3].map(NodeId).into(), Instant::now() + LONG).await
    };
    for round in 0..5 {
        let name = format!("s{round}");
        make(&nodes[0].handle(), &name).await;
        assert_eq!(spread().await, BTreeSet::new());
        assert!(nodes.iter().all(|node| has(node, &name)), "round {round}");
    }
    net.cut(1, 3);
    net.cut(2, 3);
    make(&nodes[0].handle(), "unheard").await;
    let unheard = spread().await;
    assert_eq!(unheard, BTreeSet::from([NodeId(3)]), "and it is not waited for as long as that");
    net.heal();
    assert_eq!(spread().await, BTreeSet::new());
    assert!(has(&nodes[2], "unheard"));
    for node in &mut nodes {
        node.down().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lease_confirms_the_state_without_a_round_trip_until_the_node_is_cut_off() {
    let (net, mut nodes) = cluster(3, |_| ()).await;
    leader(&nodes).await;
    let handle = nodes[2].handle();
    let at_once = || handle.confirm_current().now_or_never();
    let renewing = tokio::spawn(handle.clone().keep_lease());
    until("the node holds a lease", || at_once() == Some(Ok(()))).await;

    net.cut(1, 3);
    net.cut(2, 3);
    make(&nodes[0].handle(), "missed").await;
    tokio::time::sleep(handle.lease_duration()).await;
    assert!(handle.confirm_current().await.is_err(), "no lease outlasts a change by more than its duration");
    until("the node refuses without waiting", || matches!(at_once(), Some(Err(_)))).await;

    net.heal();
    until("the lease is renewed", || at_once() == Some(Ok(()))).await;
    assert!(has(&nodes[2], "missed"));
    renewing.abort();
    for node in &mut nodes {
        node.down().await;
    }
}
