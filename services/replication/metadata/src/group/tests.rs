//! Tests that need the group's internals, such as injecting a disk failure.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use meridian_types::{NodeId, Timestamp};
use tokio::sync::mpsc;
use tonic::transport::Channel;

use super::*;
use crate::catalog::{CatalogChange, Command};
use crate::tests_support::{bootstrap_command, disk_uuid};

struct NoPeers;

impl PeerChannels for NoPeers {
    fn channel(&self, node: NodeId) -> Result<Channel, ConnectError> {
        Err(ConnectError { node, reason: "a group of one".into() })
    }
}

fn config(dir: &std::path::Path) -> RaftGroupConfig {
    RaftGroupConfig {
        heartbeat_interval: Duration::from_millis(50),
        min_election_timeout: Duration::from_millis(150),
        max_election_timeout: Duration::from_millis(300),
        ..RaftGroupConfig::for_catalog(NodeId(1), disk_uuid(1), dir)
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn disk_failure_is_fatal_but_stop_is_not() {
    let dir = tempfile::tempdir().unwrap();
    let fatal_handler_calls = Arc::new(AtomicU32::new(0));
    let (fatal_tx, mut fatal_rx) = mpsc::unbounded_channel();
    let on_fatal: FatalErrorHandler = {
        let fatal_handler_calls = Arc::clone(&fatal_handler_calls);
        Arc::new(move |reason| {
            fatal_handler_calls.fetch_add(1, Ordering::SeqCst);
            let _ = fatal_tx.send(reason.to_owned());
        })
    };
    let group = CatalogGroup::start(config(dir.path()), Arc::new(NoPeers), on_fatal).await.unwrap();
    let handle = group.handle();
    let genesis_command =
        Command::new(Timestamp(1), CatalogChange::BootstrapCluster(bootstrap_command(&[1])));
    handle.bootstrap(genesis_command, Duration::from_secs(10)).await.unwrap();
    handle.stop().await;
    handle.start().await.unwrap();
    handle.read_barrier(Duration::from_secs(10)).await.unwrap();
    assert_eq!(fatal_handler_calls.load(Ordering::SeqCst), 0);

    // From here on every write fails, as with EIO.
    group.shared.store.files.close();
    let raise_level_command = Command::new(Timestamp(2), CatalogChange::RaiseFeatureLevel(1));
    assert!(handle.propose(raise_level_command, Duration::from_secs(1)).await.is_err());
    let reason = tokio::time::timeout(Duration::from_secs(10), fatal_rx.recv()).await.unwrap().unwrap();
    assert!(reason.contains("closed"), "{reason}");
    assert_eq!(fatal_handler_calls.load(Ordering::SeqCst), 1);
    assert!(handle.state().cluster().is_some(), "what is known is served all the same");
    group.close().await;
}
