//! Tests that Raft messages are handled on the group's own runtime, so that a stall elsewhere in the node does not
//! delay them.

use std::pin::pin;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use crate::common::*;
use meridian_metadata::{CatalogGroup, ConnectError, PeerChannels, RaftRouter};
use meridian_types::NodeId;
use meridian_wire::v1;
use meridian_wire::v1::raft_service_server::RaftService as _;
use tempfile::TempDir;
use tonic::Request;
use tonic::transport::Channel;

/// Fails every channel request and records the name of the requesting thread.
#[derive(Default)]
struct RecordingChannels(Mutex<Vec<String>>);

impl PeerChannels for RecordingChannels {
    fn channel(&self, node: NodeId) -> Result<Channel, ConnectError> {
        let thread = std::thread::current().name().unwrap_or_default().to_owned();
        self.0.lock().unwrap().push(thread);
        Err(ConnectError { node, reason: "a test".into() })
    }
}

#[test]
fn grants_vote_while_caller_runtime_is_stalled() {
    let caller_runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let dir = TempDir::new().unwrap();
    let config = config(1, dir.path().join("catalog"));
    let group = caller_runtime
        .block_on(CatalogGroup::start(config, Arc::new(RecordingChannels::default()), abort_on_fatal()))
        .unwrap();
    let router = RaftRouter::new(group.server(), None);
    let request = v1::RaftVoteRequest {
        header: Some(valid_raft_header()),
        vote: Some(v1::RaftVote { term: 7, node: 2, committed: false }),
        last_log_id: None,
        leadership_transfer: false,
        pre_vote: false,
    };
    let mut call = pin!(router.vote(Request::new(request)));
    // Poll once and then leave the caller's runtime idle, so that the call can progress only on another runtime.
    let first_poll = caller_runtime.block_on(async { futures::poll!(call.as_mut()) });
    let start = std::time::Instant::now();
    while group.handle().status().term != 7 {
        assert!(start.elapsed() < TEST_TIMEOUT, "the vote waits for the runtime of whoever took the call");
        std::thread::sleep(Duration::from_millis(5));
    }
    let response = match first_poll {
        std::task::Poll::Ready(response) => response,
        std::task::Poll::Pending => caller_runtime.block_on(call),
    };
    assert!(response.unwrap().into_inner().granted);
    caller_runtime.block_on(group.close());
}

#[tokio::test]
async fn requests_channels_only_on_raft_threads() {
    let dir = TempDir::new().unwrap();
    let channels = Arc::new(RecordingChannels::default());
    let config = config(1, dir.path().join("catalog"));
    let group = CatalogGroup::start(config, channels.clone(), abort_on_fatal()).await.unwrap();
    let net = TestNetwork::default();
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    for node in 1..=3 {
        net.set_address(node, listener.local_addr().unwrap());
    }
    // Make the group request channels: `bootstrap` asks the other two nodes for votes, and `read_barrier` contacts the
    // leader if one is known.
    let genesis_command = command_at(
        1,
        meridian_metadata::catalog::CatalogChange::BootstrapCluster(make_genesis(&net, &[1, 2, 3])),
    );
    assert!(group.handle().bootstrap(genesis_command, Duration::from_secs(3)).await.is_err(), "alone");
    assert!(group.handle().read_barrier(Duration::from_millis(100)).await.is_err(), "alone");
    let thread_names = channels.0.lock().unwrap().clone();
    assert!(!thread_names.is_empty());
    assert!(thread_names.iter().all(|thread| thread == "raft-catalog"), "{thread_names:?}");
    group.close().await;
}
