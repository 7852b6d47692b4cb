//! Tests of the fake bus as applications use it in unit tests. `scenarios` checks that it behaves like a real cluster.

use std::time::Duration;

use futures::StreamExt as _;
use meridian_sdk::fake::FakeBus;
use meridian_sdk::types::{Clock as _, Offset, SystemClock, Timestamp};
use meridian_sdk::v1::get_queued_event_response::State;
use meridian_sdk::{
    Client, ConsumedEvent, ConsumerOptions, Event, GroupOptions, Item, Job, JobError, PublisherOptions,
    Reason, SdkError, StartFrom, Stored, WorkerOptions, v1,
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
async fn read_events(client: &Client, stream: &str, from: StartFrom, events: usize) -> Vec<ConsumedEvent> {
    let options = ConsumerOptions { from, ..ConsumerOptions::default() };
    let mut consumer = client.consumer(stream, options).unwrap();
    let mut received = Vec::new();
    while received.len() < events {
        if let Item::Event(event) = consumer.next().await.unwrap() {
            received.push(event);
        }
    }
    received
}

fn value_texts(events: &[ConsumedEvent]) -> Vec<&str> {
    events.iter().map(|event| std::str::from_utf8(event.value.as_ref().unwrap()).unwrap()).collect()
}

#[tokio::test]
async fn reads_events_in_order_from_start_or_cursor() {
    let bus = FakeBus::new().with_stream("orders", 3);
    let client = bus.client();
    publish(&client, "orders", &["a", "b", "c"]).await;
    let events = read_events(&bus.client(), "orders", StartFrom::Start, 3).await;
    assert_eq!(value_texts(&events), ["a", "b", "c"]);
    assert_eq!(events[2].offset, Offset(2));
    let mut cursor = client.latest("orders").await.unwrap().cursor;
    let lane = events[1].lane;
    cursor.set(lane.origin, lane.partition, events[1].offset);
    assert_eq!(value_texts(&read_events(&client, "orders", StartFrom::Cursor(cursor), 2).await), ["b", "c"]);
    let missing_stream = client.publisher("nowhere", PublisherOptions::default()).await;
    assert!(missing_stream.err().unwrap().to_string().contains("stream nowhere does not exist"));
}

/// Runs on a paused clock, so the delays take no real time.
#[tokio::test(start_paused = true)]
async fn handles_delayed_event_after_its_delay() {
    let client = FakeBus::new().with_stream("jobs", 1).client();
    let settings = v1::QueueSettings { delay_ms: 600_000, ..v1::QueueSettings::default() };
    client.admin().put_queue("jobs", "later", settings, StartFrom::Start).await.unwrap();
    publish(&client, "jobs", &["a"]).await;
    let started_at = Instant::now();
    let worker = client.queue_worker("jobs", "later", WorkerOptions::default());
    let stopper = worker.stopper();
    let result = worker.run(move |job: Job| {
        stopper.stop();
        async move {
            // Run for longer than the lease.
            tokio::time::sleep(2 * MINUTE).await;
            assert_eq!(job.tries, 1);
            Ok(())
        }
    });
    result.await.unwrap();
    let elapsed = started_at.elapsed();
    assert!(elapsed.abs_diff(12 * MINUTE) < MINUTE / 10, "{elapsed:?}");
    let group = client.admin().get_group("jobs", "later").await.unwrap();
    assert_eq!(group.lag.unwrap().events, 0, "it is done");
}

#[tokio::test(start_paused = true)]
async fn reports_event_state_and_redrives_dead_letters() {
    let client = FakeBus::new().with_stream("jobs", 1).client();
    let admin = client.admin();
    let settings = v1::QueueSettings { max_tries: 1, ..v1::QueueSettings::default() };
    let (effective_settings, is_new) =
        admin.put_queue("jobs", "work", settings.clone(), StartFrom::Start).await.unwrap();
    assert!(
        is_new
            && effective_settings.dead_letters == "jobs.work.dead"
            && effective_settings.lease_ms == 30_000
    );
    assert!(!admin.put_queue("jobs", "work", settings, StartFrom::End).await.unwrap().1);
    publish(&client, "jobs", &["a", "b"]).await;
    let lane = read_events(&client, "jobs", StartFrom::Start, 1).await[0].lane;
    let query_event_state =
        async |offset| admin.queued_event("jobs", "work", lane, Offset(offset)).await.unwrap();
    assert_eq!(query_event_state(0).await.state(), State::Waiting);

    let run_worker = |handler_fails: bool| {
        let worker = client.queue_worker("jobs", "work", WorkerOptions::default().concurrency(1));
        let stopper = worker.stopper();
        async move {
            let run = worker.run(move |job: Job| {
                let is_last_job = job.value.as_deref() == Some(&b"b"[..]) || !handler_fails;
                if is_last_job {
                    stopper.stop();
                }
                async move { if handler_fails { Err(JobError::retry("broken")) } else { Ok(()) } }
            });
            run.await.unwrap();
        }
    };
    run_worker(true).await;
    let dead_letter = query_event_state(1).await;
    assert_eq!(
        (dead_letter.state(), dead_letter.tries, dead_letter.reason.as_str()),
        (State::Dead, 1, "broken")
    );
    assert_eq!(value_texts(&read_events(&client, "jobs.work.dead", StartFrom::Start, 2).await), ["a", "b"]);
    assert_eq!(admin.redrive("jobs", "work", 1).await.unwrap().redriven, 1);
    run_worker(false).await;
    assert_eq!(
        (query_event_state(0).await.state(), query_event_state(1).await.state()),
        (State::Done, State::Dead)
    );
}

#[tokio::test]
async fn queue_honours_start_position_and_is_distinct_from_group() {
    let client = FakeBus::new().with_stream("jobs", 1).client();
    publish(&client, "jobs", &["a"]).await;
    let admin = client.admin();
    let future_start = StartFrom::Time(Timestamp(u64::MAX >> 1));
    admin.put_queue("jobs", "new", v1::QueueSettings::default(), future_start).await.unwrap();
    let group = admin.get_group("jobs", "new").await.unwrap();
    assert_eq!(group.lag.unwrap().events, 0, "all is older");
    let join_result = client.group_consumer("jobs", "new", GroupOptions::default()).await;
    assert!(join_result.err().unwrap().to_string().contains("is a work queue"));
    admin.create_group("jobs", "members", StartFrom::Start, None).await.unwrap();
    let worker = client.queue_worker("jobs", "members", WorkerOptions::default());
    let result = worker.run(|_| async { Ok(()) }).await;
    assert!(
        matches!(&result, Err(SdkError::Refused(error)) if error.reason == Reason::InvalidArgument),
        "{result:?}"
    );
    let names: Vec<String> =
        admin.list_groups(Some("jobs")).await.unwrap().into_iter().map(|row| row.group).collect();
    assert_eq!(names, ["members", "new"]);
}

#[tokio::test]
async fn rejects_two_region_durability() {
    let client = FakeBus::new().with_stream("orders", 1).client();
    let publisher =
        client.publisher("orders", PublisherOptions::default()).await.unwrap().in_regions(2, MINUTE);
    let error = publisher.send(Event::new("a")).await.unwrap().await.unwrap_err();
    assert!(error.to_string().contains("2 regions are required"), "{error}");
}

#[tokio::test]
async fn member_event_stream_ends_on_stop() {
    let client = FakeBus::new().with_stream("orders", 1).client();
    publish(&client, "orders", &["a", "b"]).await;
    let mut consumer = client.group_consumer("orders", "billing", GroupOptions::default()).await.unwrap();
    let stopper = consumer.stopper();
    let mut events = consumer.events().map(|event| event.unwrap().offset.0);
    assert_eq!([events.next().await, events.next().await], [Some(0), Some(1)]);
    stopper.stop();
    assert_eq!(events.next().await, None);
}

#[tokio::test]
async fn only_streams_with_a_home_have_stream_offsets() {
    let client = FakeBus::new().with_stream("clicks", 1).client();
    let home = v1::HomeSettings { global_order: true, ..Default::default() };
    let settings = v1::StreamSettings { partitions: 1, ..Default::default() };
    client.admin().create_home_stream("orders", home, settings).await.unwrap();
    for (stream, expected) in [("orders", [Some(Offset(0)), Some(Offset(1))]), ("clicks", [None, None])] {
        publish(&client, stream, &["a", "b"]).await;
        let mut consumer = client.group_consumer(stream, "billing", GroupOptions::default()).await.unwrap();
        let mut offsets = consumer.events().map(|event| event.unwrap().stream_offset());
        assert_eq!([offsets.next().await, offsets.next().await], expected.map(Some));
    }
}

#[tokio::test]
async fn updates_keep_the_home() {
    let admin = FakeBus::new().with_stream("clicks", 1).client().admin();
    let home = v1::HomeSettings { region: "us".to_owned(), ..Default::default() };
    let settings = |partitions| v1::StreamSettings { partitions, ..Default::default() };
    let (created, _) = admin.create_home_stream("orders", home, settings(1)).await.unwrap();
    let modified = v1::StreamSettings { partitions: 2, ..created.settings.unwrap() };
    admin.update_stream("orders", modified, 1).await.unwrap();
    admin.update_stream("orders", settings(3), 2).await.unwrap();
    // An update that is repeated after a lost response succeeds, although the stream reports its home.
    admin.update_stream("orders", settings(3), 2).await.unwrap();
    assert_eq!(admin.home_region("orders").await.unwrap().as_deref(), Some("us"));
    assert_eq!(admin.home_region("clicks").await.unwrap(), None);
}

#[tokio::test(start_paused = true)]
async fn idempotency_key_is_remembered_across_publishers_for_a_day() {
    let client = FakeBus::new().with_stream("orders", 2).client();
    let publish_once = async |key: &str, value: &'static str| {
        let publisher = client.publisher("orders", PublisherOptions::default()).await.unwrap();
        publisher.send(Event::new(value).with_idempotency_key(key)).await?.await
    };
    let (first, repeat) = (publish_once("a", "1").await.unwrap(), publish_once("a", "1").await.unwrap());
    assert_eq!((first.duplicate, repeat.duplicate, repeat.hlc), (false, true, first.hlc));
    for (key, fault) in [("a", "different event"), ("", "1 to 256 bytes")] {
        let error = publish_once(key, "2").await.unwrap_err();
        assert!(error.to_string().contains(fault) && error.stored() == Stored::No, "{error}");
    }
    tokio::time::advance(24 * 60 * MINUTE).await;
    assert!(!publish_once("a", "2").await.unwrap().duplicate);
    let events = read_events(&client, "orders", StartFrom::Start, 2).await;
    assert_eq!((value_texts(&events), events[0].headers.len()), (vec!["1", "2"], 0));
}

#[tokio::test(start_paused = true)]
async fn job_waits_for_its_delivery_time() {
    let client = FakeBus::new().with_stream("jobs", 1).client();
    let (started_at, now) = (Instant::now(), SystemClock.now());
    let in_days = |days: u64| Event::new("later").deliver_at(Timestamp(now.0 + days * 86_400_000));
    client.admin().put_queue("jobs", "q", v1::QueueSettings::default(), StartFrom::Start).await.unwrap();
    let publisher = client.publisher("jobs", PublisherOptions::default()).await.unwrap();
    assert!(publisher.send(in_days(31)).await.unwrap_err().to_string().contains("30 days"));
    publisher.send(in_days(1)).await.unwrap().await.unwrap();
    let scheduled = client.admin().scheduled_events("jobs", "q", 0).await.unwrap();
    assert_eq!(Vec::from_iter(scheduled.iter().map(|event| event.deliver_at_ms)), [now.0 + 86_400_000]);
    tokio::time::advance((24 * 60 - 2) * MINUTE).await;
    let worker = client.queue_worker("jobs", "q", WorkerOptions::default());
    let stopper = worker.stopper();
    let handler = move |_: Job| {
        stopper.stop();
        async { Ok(()) }
    };
    worker.run(handler).await.unwrap();
    assert!(started_at.elapsed() >= 24 * 60 * MINUTE);
}

#[tokio::test]
async fn filters_are_refused() {
    let client = FakeBus::new().with_stream("orders", 1).client();
    let mut consumer = client.consumer("orders", ConsumerOptions::default()).unwrap().filter("true");
    let member = client.group_consumer("orders", "g", GroupOptions::default().filter("true")).await;
    for message in [consumer.next().await.unwrap_err().to_string(), member.err().unwrap().to_string()] {
        assert!(message.contains("does not support filters"), "{message}");
    }
}
