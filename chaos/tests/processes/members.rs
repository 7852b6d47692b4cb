//! Tests a group consumer from the application's side: pausing partitions, assignment callbacks and graceful shutdown.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use meridian_chaos::{Setup, World};
use meridian_sdk::{Client, ClientOptions, Event, GroupConsumer, GroupOptions, Publisher, PublisherOptions};
use meridian_types::Partition;
use tokio::time::{sleep, timeout};

const STREAM: &str = "orders";
const GROUP: &str = "billing";
const PARTITIONS: u32 = 4;
/// Number of events published to each partition per step.
const SOME: u32 = 50;
const SHORTLY: Duration = Duration::from_secs(1);
const WITHIN: Duration = Duration::from_secs(60);
const LOOK_EVERY: Duration = Duration::from_millis(20);

/// Records assignment callbacks in order: the member, the kind of callback and the partitions.
#[derive(Clone, Default)]
struct Diary(Arc<Mutex<Vec<Line>>>);

type Line = (&'static str, &'static str, BTreeSet<u32>);

impl Diary {
    fn options(&self, who: &'static str) -> GroupOptions {
        let note = |what: &'static str| {
            let diary = self.clone();
            move |partitions: &[Partition]| diary.note(who, what, partitions)
        };
        GroupOptions::default()
            .on_assigned(note("gets"))
            .on_revoked(note("gives up"))
            .on_lost(note("has lost"))
    }

    /// Records a callback. Consecutive callbacks of the same member and kind are merged.
    fn note(&self, who: &'static str, what: &'static str, partitions: &[Partition]) {
        let mut lines = self.0.lock().expect("the lock is not poisoned");
        let partitions = partitions.iter().map(|partition| partition.0);
        match lines.last_mut() {
            Some((of, same, known)) if (*of, *same) == (who, what) => known.extend(partitions),
            _ => lines.push((who, what, partitions.collect())),
        }
    }

    fn lines(&self) -> Vec<Line> {
        self.0.lock().expect("the lock is not poisoned").clone()
    }

    /// Waits until the last entry assigns `count` partitions to `member`, and returns them.
    async fn until_gets(&self, who: &'static str, count: usize) -> BTreeSet<u32> {
        let gets = async {
            loop {
                match self.lines().pop() {
                    Some((of, "gets", partitions)) if of == who && partitions.len() == count => {
                        return partitions;
                    }
                    _ => sleep(LOOK_EVERY).await,
                }
            }
        };
        timeout(WITHIN, gets)
            .await
            .unwrap_or_else(|_| panic!("{who} was not assigned {count} partitions: {:?}", self.lines()))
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
type Numbers = BTreeMap<u32, Vec<u32>>;

/// Handles the next event. Returns false once the consumer is stopped.
async fn handle(consumer: &mut GroupConsumer, handled: &Mutex<Numbers>) -> bool {
    let Some(event) = consumer.next().await.expect("the consumer does not fail") else { return false };
    assert!(!event.may_be_repeated, "nobody went without a word: {event:?}");
    let value = event.value.as_deref().expect("a value");
    let number = std::str::from_utf8(value).expect("text").parse().expect("a number");
    let mut handled = handled.lock().expect("the lock is not poisoned");
    handled.entry(event.lane.partition.0).or_default().push(number);
    true
}

fn all(partitions: std::ops::Range<u32>, numbers: std::ops::Range<u32>) -> Numbers {
    partitions.map(|partition| (partition, numbers.clone().collect())).collect()
}

/// Waits until exactly the expected events have been handled, by any member.
async fn until_handled(handled: &Mutex<Numbers>, expected: &Numbers) {
    let now = || handled.lock().expect("the lock is not poisoned").clone();
    let is_so = async {
        while now() != *expected {
            sleep(LOOK_EVERY).await;
        }
    };
    timeout(WITHIN, is_so).await.unwrap_or_else(|_| panic!("timed out; handled so far: {:?}", now()));
}

async fn work(mut consumer: GroupConsumer, handled: Arc<Mutex<Numbers>>) {
    while handle(&mut consumer, &handled).await {}
    consumer.close().await.expect("the final commit succeeds");
}

async fn pause_share_and_stop(client: Client) {
    let publisher = client.publisher(STREAM, PublisherOptions::default()).await.expect("the stream exists");
    let (diary, handled) = (Diary::default(), Arc::new(Mutex::new(Numbers::new())));
    let join = async |who| {
        let joining = client.group_consumer(STREAM, GROUP, diary.options(who));
        joining.await.expect("the member joins the group")
    };
    let mut first = join("the first").await;
    publish(&publisher, 0..SOME).await;
    for _ in 0..PARTITIONS * SOME {
        assert!(handle(&mut first, &handled).await);
    }

    // Pause one partition. The others continue.
    first.pause(&[Partition(0)]);
    publish(&publisher, SOME..2 * SOME).await;
    for _ in 0..(PARTITIONS - 1) * SOME {
        assert!(handle(&mut first, &handled).await);
    }
    let mut expected = all(1..PARTITIONS, 0..2 * SOME);
    expected.extend(all(0..1, 0..SOME));
    assert_eq!(*handled.lock().expect("the lock is not poisoned"), expected);
    assert!(timeout(SHORTLY, first.next()).await.is_err(), "nothing else comes");
    first.resume(&[Partition(0)]);
    for _ in 0..SOME {
        assert!(handle(&mut first, &handled).await);
    }
    assert_eq!(*handled.lock().expect("the lock is not poisoned"), all(0..PARTITIONS, 0..2 * SOME));

    // A second member gets half of the partitions, and the rest when the first stops.
    let second = join("the second").await;
    let (stop_first, stop_second) = (first.stopper(), second.stopper());
    let first = tokio::spawn(work(first, Arc::clone(&handled)));
    let second = tokio::spawn(work(second, Arc::clone(&handled)));
    let share = diary.until_gets("the second", PARTITIONS as usize / 2).await;
    publish(&publisher, 2 * SOME..3 * SOME).await;
    until_handled(&handled, &all(0..PARTITIONS, 0..3 * SOME)).await;
    stop_first.stop();
    first.await.expect("the member stops cleanly");
    let rest = diary.until_gets("the second", PARTITIONS as usize / 2).await;
    publish(&publisher, 3 * SOME..4 * SOME).await;
    until_handled(&handled, &all(0..PARTITIONS, 0..4 * SOME)).await;
    stop_second.stop();
    second.await.expect("the member stops cleanly");

    let every: BTreeSet<u32> = (0..PARTITIONS).collect();
    assert_eq!(&share | &rest, every);
    let told = [
        ("the first", "gets", every.clone()),
        ("the first", "gives up", share.clone()),
        ("the second", "gets", share),
        ("the first", "gives up", rest.clone()),
        ("the second", "gets", rest),
        ("the second", "gives up", every),
    ];
    assert_eq!(diary.lines(), told);
}

#[test]
fn a_member_pauses_shares_and_stops_and_is_told_of_its_partitions_in_order() {
    let world = World::start(Setup { regions: &["us"], wan: "", settings: None });
    world.create_stream(STREAM, PARTITIONS);
    let mut builder = tokio::runtime::Builder::new_multi_thread();
    let runtime = builder.worker_threads(2).enable_all().build().expect("a runtime");
    runtime.block_on(async {
        let client = Client::connect(world.endpoints("us"), ClientOptions::default()).expect("endpoints");
        pause_share_and_stop(client).await;
    });
}
