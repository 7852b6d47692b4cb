//! Tests of the fake bus as applications use it in unit tests. `scenarios` checks that it behaves like a real cluster.

use std::time::Duration;

use futures::StreamExt as _;
use meridian_sdk::fake::FakeBus;
use meridian_sdk::types::{Offset, Timestamp};
use meridian_sdk::v1::get_queued_event_response::State;
use meridian_sdk::{
    Client, ConsumedEvent, ConsumerOptions, Event, GroupOptions, Item, Job, JobError, PublisherOptions,
    Reason, SdkError, StartFrom, WorkerOptions, v1,
};
use tokio::time::Instant;

const MINUTE: Duration = Duration::from_secs(60);

async fn publish(client: &Client, stream: &str, values: &[&'static str]) {
    let publisher = client.publisher(stream, PublisherOptions::default()).await.unwrap();
    for value in values {
        publisher.send(Event::new(*value).with_key("one")).await.unwrap().await.unwrap();
    }
}

/// Reads `events` events, starting at `from`.
async fn read(client: &Client, stream: &str, from: StartFrom, events: usize) -> Vec<ConsumedEvent> {
    let options = ConsumerOptions { from, ..ConsumerOptions::default() };
    let mut consumer = client.consumer(stream, options).unwrap();
    let mut read = Vec::new();
    while read.len() < events {
        if let Item::Event(event) = consumer.next().await.unwrap() {
            read.push(event);
        }
    }
    read
}

fn texts(events: &[ConsumedEvent]) -> Vec<&str> {
    events.iter().map(|event| std::str::from_utf8(event.value.as_ref().unwrap()).unwrap()).collect()
}

#[tokio::test]
async fn events_are_read_as_they_were_published_and_from_where_one_likes() {
    let bus = FakeBus::new().with_stream("orders", 3);
    let client = bus.client();
    publish(&client, "orders", &["a", "b", "c"]).await;
    let all = read(&bus.client(), "orders", StartFrom::Start, 3).await;
    assert_eq!(texts(&all), ["a", "b", "c"]);
    assert_eq!(all[2].offset, Offset(2));
    let mut cursor = client.latest("orders").await.unwrap().cursor;
    let lane = all[1].lane;
    cursor.set(lane.origin, lane.partition, all[1].offset);
    assert_eq!(texts(&read(&client, "orders", StartFrom::Cursor(cursor), 2).await), ["b", "c"]);
    let nowhere = client.publisher("nowhere", PublisherOptions::default()).await;
    assert!(nowhere.err().unwrap().to_string().contains("stream nowhere does not exist"));
}

/// Runs on a paused clock, so the delays take no real time.
#[tokio::test(start_paused = true)]
async fn a_delayed_event_is_handled_when_its_time_has_come() {
    let client = FakeBus::new().with_stream("jobs", 1).client();
    let settings = v1::QueueSettings { delay_ms: 600_000, ..v1::QueueSettings::default() };
    client.admin().put_queue("jobs", "later", settings, StartFrom::Start).await.unwrap();
    publish(&client, "jobs", &["a"]).await;
    let begun = Instant::now();
    let worker = client.queue_worker("jobs", "later", WorkerOptions::default());
    let stopper = worker.stopper();
    let end = worker.run(move |job: Job| {
        stopper.stop();
        async move {
            // Run for longer than the lease.
            tokio::time::sleep(2 * MINUTE).await;
            assert_eq!(job.tries, 1);
            Ok(())
        }
    });
    end.await.unwrap();
    let waited = begun.elapsed();
    assert!(waited.abs_diff(12 * MINUTE) < MINUTE / 10, "{waited:?}");
    let group = client.admin().get_group("jobs", "later").await.unwrap();
    assert_eq!(group.lag.unwrap().events, 0, "it is done");
}

#[tokio::test(start_paused = true)]
async fn an_operator_sees_why_an_event_is_where_it_is_and_has_dead_ones_tried_anew() {
    let client = FakeBus::new().with_stream("jobs", 1).client();
    let admin = client.admin();
    let settings = v1::QueueSettings { max_tries: 1, ..v1::QueueSettings::default() };
    let (effective, is_new) =
        admin.put_queue("jobs", "work", settings.clone(), StartFrom::Start).await.unwrap();
    assert!(is_new && effective.dead_letters == "jobs.work.dead" && effective.lease_ms == 30_000);
    assert!(!admin.put_queue("jobs", "work", settings, StartFrom::End).await.unwrap().1);
    publish(&client, "jobs", &["a", "b"]).await;
    let lane = read(&client, "jobs", StartFrom::Start, 1).await[0].lane;
    let state = async |offset| admin.queued_event("jobs", "work", lane, Offset(offset)).await.unwrap();
    assert_eq!(state(0).await.state(), State::Waiting);

    let work = |is_broken: bool| {
        let worker = client.queue_worker("jobs", "work", WorkerOptions::default().concurrency(1));
        let stopper = worker.stopper();
        async move {
            let run = worker.run(move |job: Job| {
                let is_last = job.value.as_deref() == Some(&b"b"[..]) || !is_broken;
                if is_last {
                    stopper.stop();
                }
                async move { if is_broken { Err(JobError::retry("broken")) } else { Ok(()) } }
            });
            run.await.unwrap();
        }
    };
    work(true).await;
    let dead = state(1).await;
    assert_eq!((dead.state(), dead.tries, dead.reason.as_str()), (State::Dead, 1, "broken"));
    assert_eq!(texts(&read(&client, "jobs.work.dead", StartFrom::Start, 2).await), ["a", "b"]);
    assert_eq!(admin.redrive("jobs", "work", 1).await.unwrap().redriven, 1);
    work(false).await;
    assert_eq!((state(0).await.state(), state(1).await.state()), (State::Done, State::Dead));
}

#[tokio::test]
async fn a_queue_begins_where_it_is_told_and_is_no_group() {
    let client = FakeBus::new().with_stream("jobs", 1).client();
    publish(&client, "jobs", &["a"]).await;
    let admin = client.admin();
    let soon = StartFrom::Time(Timestamp(u64::MAX >> 1));
    admin.put_queue("jobs", "new", v1::QueueSettings::default(), soon).await.unwrap();
    let group = admin.get_group("jobs", "new").await.unwrap();
    assert_eq!(group.lag.unwrap().events, 0, "all is older");
    let joined = client.group_consumer("jobs", "new", GroupOptions::default()).await;
    assert!(joined.err().unwrap().to_string().contains("is a work queue"));
    admin.create_group("jobs", "members", StartFrom::Start, None).await.unwrap();
    let worker = client.queue_worker("jobs", "members", WorkerOptions::default());
    let end = worker.run(|_| async { Ok(()) }).await;
    assert!(
        matches!(&end, Err(SdkError::Refused(error)) if error.reason == Reason::InvalidArgument),
        "{end:?}"
    );
    let names: Vec<String> =
        admin.list_groups(Some("jobs")).await.unwrap().into_iter().map(|row| row.group).collect();
    assert_eq!(names, ["members", "new"]);
}

#[tokio::test]
async fn a_bus_of_one_region_promises_no_second_one() {
    let client = FakeBus::new().with_stream("orders", 1).client();
    let publisher =
        client.publisher("orders", PublisherOptions::default()).await.unwrap().in_regions(2, MINUTE);
    let refused = publisher.send(Event::new("a")).await.unwrap().await.unwrap_err();
    assert!(refused.to_string().contains("2 regions are required"), "{refused}");
}

#[tokio::test]
async fn a_member_is_a_stream_of_events_that_ends_when_it_is_stopped() {
    let client = FakeBus::new().with_stream("orders", 1).client();
    publish(&client, "orders", &["a", "b"]).await;
    let mut consumer = client.group_consumer("orders", "billing", GroupOptions::default()).await.unwrap();
    let stopper = consumer.stopper();
    let mut events = consumer.events().map(|event| event.unwrap().offset.0);
    assert_eq!([events.next().await, events.next().await], [Some(0), Some(1)]);
    stopper.stop();
    assert_eq!(events.next().await, None);
}
