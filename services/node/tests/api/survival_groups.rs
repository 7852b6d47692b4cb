//! Tests the consumer groups and queues of a tenant that survives the loss of a region.

use meridian_sdk::{Client, ClientOptions};
use meridian_types::{Cursor, Offset, Origin, Partition, RegionId, StreamId};
use meridian_wire::v1::group_service_client::GroupServiceClient;
use meridian_wire::v1::queue_service_client::QueueServiceClient;
use meridian_wire::v1::settlement::Outcome;
use meridian_wire::{ApiError, Reason, v1};
use tonic::transport::Channel;

use crate::support::*;
use crate::survival::survive;

const STREAM: &str = "orders";
const GROUP: &str = "billing";

/// Starts three regions, with the home in the first and four events in the stream.
async fn start() -> ([TestNode; 3], StreamId) {
    let mut nodes = TestNode::start_regions(&["us", "eu", "ap"], |_| {}).await;
    set_home(&nodes[0], "us").await;
    let stream = StreamId(nodes[0].create_stream(STREAM, 1).await.id);
    nodes[0].publish_values(STREAM, 0, &["a", "b", "c", "d"]).await;
    (std::array::from_fn(|_| nodes.remove(0)), stream)
}

async fn set_home(node: &TestNode, home: &str) {
    Box::pin(survive(&node.config.listen.client.to_string(), home)).await;
}

async fn switch_off(node: &TestNode) {
    let endpoints = vec![format!("http://{}", node.config.listen.client)];
    let admin = Client::connect(endpoints, ClientOptions::default()).unwrap().admin();
    let survival = Some(v1::Survival::default());
    let request = v1::SetSurvivalRequest { tenant: "default".into(), survival, ..Default::default() };
    Box::pin(admin.set_survival(request)).await.unwrap();
}

fn groups(node: &TestNode) -> GroupServiceClient<Channel> {
    GroupServiceClient::new(node.channel.clone())
}

fn queues(node: &TestNode) -> QueueServiceClient<Channel> {
    QueueServiceClient::new(node.channel.clone())
}

async fn get_group(node: &TestNode) -> Result<v1::Group, ApiError> {
    let request = v1::GetGroupRequest { stream: Some(stream_ref(STREAM)), group: GROUP.into() };
    Ok(groups(node).get_group(request).await.map_err(api_error)?.into_inner().group.unwrap())
}

/// Returns the group's active region and committed offset.
async fn position(node: &TestNode) -> (String, u64) {
    let group = get_group(node).await.unwrap();
    (group.active_region, group.committed[0].next)
}

/// Joins as a member that asks for a regional group, and returns its epoch of the only partition.
async fn join(node: &TestNode) -> u64 {
    let request = v1::HeartbeatRequest {
        stream: Some(stream_ref(STREAM)),
        group: GROUP.into(),
        member: "m".into(),
        scope: v1::GroupScope::Region.into(),
        session_timeout_ms: 600_000,
        ..Default::default()
    };
    groups(node).heartbeat(request).await.unwrap().into_inner().partitions[0].epoch
}

async fn commit(node: &TestNode, stream: StreamId, epoch: u64, next: u64) {
    let mut cursor = Cursor::start(stream);
    cursor.set(Origin::first(RegionId(1)), Partition(0), Offset(next));
    let request = v1::CommitRequest {
        stream: Some(stream_ref(STREAM)),
        group: GROUP.into(),
        member: "m".into(),
        holds: vec![v1::HeldPartition { partition: 0, epoch }],
        cursor: cursor.to_bytes().into(),
        ..Default::default()
    };
    assert!(groups(node).commit(request).await.unwrap().into_inner().lost.is_empty());
}

async fn receive(node: &TestNode) -> v1::LeasedEvent {
    let request = v1::ReceiveRequest {
        stream: Some(stream_ref(STREAM)),
        group: GROUP.into(),
        worker: "w".into(),
        wait_ms: 20_000,
        lease_ms: 600_000,
        ..Default::default()
    };
    let mut leased = None;
    wait_until("an event is leased", async || {
        leased = queues(node).receive(request.clone()).await.unwrap().into_inner().events.pop();
        leased.is_some()
    })
    .await;
    leased.unwrap()
}

async fn settle(node: &TestNode, event: &v1::LeasedEvent, outcome: Outcome) {
    let request = v1::SettleRequest {
        stream: Some(stream_ref(STREAM)),
        group: GROUP.into(),
        settlements: vec![v1::Settlement { lease: event.lease.clone(), outcome: Some(outcome) }],
        ..Default::default()
    };
    assert_eq!(queues(node).settle(request).await.unwrap().into_inner().leases[0].error, None);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn member_keeps_its_partition_and_commits_across_homes() {
    simulate!();
    let ([mut us, mut eu, ap], stream) = Box::pin(start()).await;
    switch_off(&ap).await;
    let epoch = join(&ap).await;
    commit(&ap, stream, epoch, 1).await;
    set_home(&ap, "us").await;
    assert_eq!(position(&eu).await, ("us".into(), 1), "the regional group is adopted");
    assert_eq!(join(&eu).await, epoch);

    set_home(&ap, "eu").await;
    commit(&us, stream, epoch, 2).await;
    set_home(&ap, "us").await;
    assert_eq!(position(&us).await, ("us".into(), 2), "the returning home discards its stale state");

    switch_off(&us).await;
    commit(&us, stream, epoch, 3).await;
    set_home(&ap, "eu").await;
    assert_eq!(position(&ap).await, ("eu".into(), 3));

    commit(&ap, stream, epoch, 4).await;
    eu.request_stop();
    eu.wait_stopped().await;
    wait_until("another region is the home", async || {
        get_group(&ap)
            .await
            .inspect_err(|error| assert_eq!(error.reason.code(), tonic::Code::Unavailable, "{error}"))
            .is_ok()
    })
    .await;
    set_home(&ap, "ap").await;
    assert_eq!(position(&ap).await, ("ap".into(), 4));

    us.request_stop();
    us.wait_stopped().await;
    assert_reason(get_group(&ap).await, Reason::NotReady, "a home without a majority may have been replaced");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leases_dead_letters_and_deletion_survive_moves() {
    simulate!();
    let ([us, eu, ap], _) = Box::pin(start()).await;
    let mut leased = Vec::new();
    for node in [&ap, &eu, &us, &ap] {
        leased.push(Box::pin(receive(node)).await);
    }
    settle(&eu, &leased[0], Outcome::Reject("invalid".into())).await;
    set_home(&ap, "eu").await;
    settle(&us, &leased[1], Outcome::Reject("invalid".into())).await;
    settle(&ap, &leased[2], Outcome::Done(true)).await;
    set_home(&ap, "us").await;
    settle(&ap, &leased[3], Outcome::Done(true)).await;
    let counts = get_group(&ap).await.unwrap().queue_counts.unwrap();
    assert_eq!((counts.dead, counts.leased), (2, 0));

    let stream = Some(stream_ref(STREAM));
    let redrive = v1::RedriveRequest { stream: stream.clone(), group: GROUP.into(), ..Default::default() };
    let mut redriven = 0;
    wait_until("both dead letters are redriven", async || {
        redriven += queues(&eu).redrive(redrive.clone()).await.unwrap().into_inner().redriven;
        redriven == 2
    })
    .await;
    groups(&ap).delete_group(v1::DeleteGroupRequest { stream, group: GROUP.into() }).await.unwrap();
    set_home(&ap, "eu").await;
    assert_reason(get_group(&eu).await, Reason::GroupNotFound, "the old rows do not revive the queue");
}
