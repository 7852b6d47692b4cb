//! Tests a group consumer from the application's side: pausing partitions, assignment callbacks and graceful shutdown.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use meridian_chaos::{ClusterSetup, TestCluster};
use meridian_sdk::{Client, ClientOptions, Event, GroupConsumer, GroupOptions, Publisher, PublisherOptions};
use meridian_types::Partition;
use tokio::time::{sleep, timeout};

const STREAM: &str = "orders";
const GROUP: &str = "billing";
const PARTITIONS: u32 = 4;
/// Number of events published to each partition in each phase of the test.
const EVENTS_PER_STEP: u32 = 50;
const NO_EVENT_WAIT: Duration = Duration::from_secs(1);
const WAIT_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Records assignment callbacks in order: the member, the kind of callback and the partitions.
#[derive(Clone, Default)]
struct CallbackLog(Arc<Mutex<Vec<CallbackEntry>>>);

type CallbackEntry = (&'static str, &'static str, BTreeSet<u32>);

impl CallbackLog {
    fn options(&self, member: &'static str) -> GroupOptions {
        let recording_callback = |kind: &'static str| {
            let callbacks = self.clone();
            move |partitions: &[Partition]| callbacks.record(member, kind, partitions)
        };
        GroupOptions::default()
            .on_assigned(recording_callback("gets"))
            .on_revoked(recording_callback("gives up"))
            .on_lost(recording_callback("has lost"))
    }

    /// Records a callback. Consecutive callbacks of the same member and kind are merged.
    fn record(&self, member: &'static str, kind: &'static str, partitions: &[Partition]) {
        let mut entries = self.0.lock().expect("the lock is not poisoned");
        let partitions = partitions.iter().map(|partition| partition.0);
        match entries.last_mut() {
            Some((last_member, last_kind, last_partitions))
                if (*last_member, *last_kind) == (member, kind) =>
            {
                last_partitions.extend(partitions)
            }
            _ => entries.push((member, kind, partitions.collect())),
        }
    }

    fn entries(&self) -> Vec<CallbackEntry> {
        self.0.lock().expect("the lock is not poisoned").clone()
    }

    /// Waits until the last entry assigns `count` partitions to `member`, and returns them.
    async fn wait_for_assignment(&self, member: &'static str, count: usize) -> BTreeSet<u32> {
        let wait_for_assignment = async {
            loop {
                match self.entries().pop() {
                    Some((last_member, "gets", partitions))
                        if last_member == member && partitions.len() == count =>
                    {
                        return partitions;
                    }
                    _ => sleep(POLL_INTERVAL).await,
                }
            }
        };
        timeout(WAIT_TIMEOUT, wait_for_assignment)
            .await
            .unwrap_or_else(|_| panic!("{member} was not assigned {count} partitions: {:?}", self.entries()))
    }
}

/// Publishes the numbered events to every partition.
async fn publish(publisher: &Publisher, numbers: std::ops::Range<u32>) {
    let mut deliveries = Vec::new();
    for number in numbers {
        for partition in 0..PARTITIONS {
            let event = Event::new(number.to_string()).to_partition(Partition(partition));
            deliveries.push(publisher.send(event).await.expect("the publisher accepts the event"));
        }
    }
    for delivery in deliveries {
        delivery.await.expect("the event is acknowledged");
    }
}

/// Handled event numbers of each partition, in order.
type HandledEventNumbers = BTreeMap<u32, Vec<u32>>;

/// Handles the next event. Returns false once the consumer is stopped.
async fn handle_next_event(consumer: &mut GroupConsumer, handled: &Mutex<HandledEventNumbers>) -> bool {
    let Some(event) = consumer.next().await.expect("the consumer does not fail") else { return false };
    assert!(!event.may_be_repeated, "nobody went without a word: {event:?}");
    let value = event.value.as_deref().expect("a value");
    let event_number = std::str::from_utf8(value).expect("text").parse().expect("a number");
    let mut handled = handled.lock().expect("the lock is not poisoned");
    handled.entry(event.lane.partition.0).or_default().push(event_number);
    true
}

fn expected_numbers(partitions: std::ops::Range<u32>, numbers: std::ops::Range<u32>) -> HandledEventNumbers {
    partitions.map(|partition| (partition, numbers.clone().collect())).collect()
}

/// Waits until exactly the expected events have been handled, by any member.
async fn wait_until_handled(handled: &Mutex<HandledEventNumbers>, expected: &HandledEventNumbers) {
    let snapshot_handled = || handled.lock().expect("the lock is not poisoned").clone();
    let until_all_handled = async {
        while snapshot_handled() != *expected {
            sleep(POLL_INTERVAL).await;
        }
    };
    timeout(WAIT_TIMEOUT, until_all_handled)
        .await
        .unwrap_or_else(|_| panic!("timed out; handled so far: {:?}", snapshot_handled()));
}

async fn run_member(mut consumer: GroupConsumer, handled: Arc<Mutex<HandledEventNumbers>>) {
    while handle_next_event(&mut consumer, &handled).await {}
    consumer.close().await.expect("the final commit succeeds");
}

async fn pause_share_and_stop(client: Client) {
    let publisher = client.publisher(STREAM, PublisherOptions::default()).await.expect("the stream exists");
    let (callbacks, handled) = (CallbackLog::default(), Arc::new(Mutex::new(HandledEventNumbers::new())));
    let join = async |member| {
        let join_future = client.group_consumer(STREAM, GROUP, callbacks.options(member));
        join_future.await.expect("the member joins the group")
    };
    let mut first_member = join("the first").await;
    publish(&publisher, 0..EVENTS_PER_STEP).await;
    for _ in 0..PARTITIONS * EVENTS_PER_STEP {
        assert!(handle_next_event(&mut first_member, &handled).await);
    }

    // Pause one partition. The others continue.
    first_member.pause(&[Partition(0)]);
    publish(&publisher, EVENTS_PER_STEP..2 * EVENTS_PER_STEP).await;
    for _ in 0..(PARTITIONS - 1) * EVENTS_PER_STEP {
        assert!(handle_next_event(&mut first_member, &handled).await);
    }
    let mut expected = expected_numbers(1..PARTITIONS, 0..2 * EVENTS_PER_STEP);
    expected.extend(expected_numbers(0..1, 0..EVENTS_PER_STEP));
    assert_eq!(*handled.lock().expect("the lock is not poisoned"), expected);
    assert!(timeout(NO_EVENT_WAIT, first_member.next()).await.is_err(), "nothing else comes");
    first_member.resume(&[Partition(0)]);
    for _ in 0..EVENTS_PER_STEP {
        assert!(handle_next_event(&mut first_member, &handled).await);
    }
    assert_eq!(
        *handled.lock().expect("the lock is not poisoned"),
        expected_numbers(0..PARTITIONS, 0..2 * EVENTS_PER_STEP)
    );

    // A second member gets half of the partitions, and the rest when the first stops.
    let second_member = join("the second").await;
    let (stop_first, stop_second) = (first_member.stopper(), second_member.stopper());
    let first_member = tokio::spawn(run_member(first_member, Arc::clone(&handled)));
    let second_member = tokio::spawn(run_member(second_member, Arc::clone(&handled)));
    let moved_partitions = callbacks.wait_for_assignment("the second", PARTITIONS as usize / 2).await;
    publish(&publisher, 2 * EVENTS_PER_STEP..3 * EVENTS_PER_STEP).await;
    wait_until_handled(&handled, &expected_numbers(0..PARTITIONS, 0..3 * EVENTS_PER_STEP)).await;
    stop_first.stop();
    first_member.await.expect("the member stops cleanly");
    let second_member_partitions = callbacks.wait_for_assignment("the second", PARTITIONS as usize / 2).await;
    publish(&publisher, 3 * EVENTS_PER_STEP..4 * EVENTS_PER_STEP).await;
    wait_until_handled(&handled, &expected_numbers(0..PARTITIONS, 0..4 * EVENTS_PER_STEP)).await;
    stop_second.stop();
    second_member.await.expect("the member stops cleanly");

    let all_partitions: BTreeSet<u32> = (0..PARTITIONS).collect();
    assert_eq!(&moved_partitions | &second_member_partitions, all_partitions);
    let expected_callbacks = [
        ("the first", "gets", all_partitions.clone()),
        ("the first", "gives up", moved_partitions.clone()),
        ("the second", "gets", moved_partitions),
        ("the first", "gives up", second_member_partitions.clone()),
        ("the second", "gets", second_member_partitions),
        ("the second", "gives up", all_partitions),
    ];
    assert_eq!(callbacks.entries(), expected_callbacks);
}

#[test]
fn member_pauses_rebalances_and_stops_with_ordered_callbacks() {
    let cluster = TestCluster::start(ClusterSetup { regions: &["us"], wan_rtts: "", edit_settings: None });
    cluster.create_stream(STREAM, PARTITIONS);
    let mut builder = tokio::runtime::Builder::new_multi_thread();
    let runtime = builder.worker_threads(2).enable_all().build().expect("a runtime");
    runtime.block_on(async {
        let client = Client::connect(cluster.endpoints("us"), ClientOptions::default()).expect("endpoints");
        pause_share_and_stop(client).await;
    });
}
