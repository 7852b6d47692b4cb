//! Tests of the queue worker, over real sockets to a fake region that records the worker's settlements.

use std::sync::Arc;
use std::time::Duration;

use crate::support::{FakeServer, client};
use meridian_sdk::{
    ApiError, ConsumedEvent, Job, JobError, QueueWorker, Reason, SdkError, StartFrom, WorkerOptions, v1,
};
use tokio::sync::{Notify, Semaphore};
use v1::settlement::Outcome;

const LEASE_DURATION: Duration = Duration::from_secs(30);

/// Starts a region whose queue contains `events`.
fn start_region_with_queue(events: &[&str]) -> FakeServer {
    let server = FakeServer::start(1, 1);
    server.fill_queue("thumbnails", LEASE_DURATION, events);
    server
}

fn new_worker(server: &FakeServer, options: WorkerOptions) -> QueueWorker {
    client(&[server.endpoint()]).queue_worker("s", "thumbnails", options)
}

fn value_text(event: &ConsumedEvent) -> String {
    String::from_utf8(event.value.as_ref().unwrap().to_vec()).unwrap()
}

#[tokio::test]
async fn reports_outcome_of_each_event() {
    let server = start_region_with_queue(&["good", "7", "seven", "never", "later", "broken"]);
    let worker = new_worker(&server, WorkerOptions::default().concurrency(3));
    let stopper = worker.stopper();
    let run = worker.run(|job: Job| async move {
        match value_text(&job).as_str() {
            "good" => assert_eq!(job.tries, 1),
            "never" => return Err(JobError::reject("it is no job")),
            "later" => return Err(JobError::retry("busy").after(Duration::from_secs(7))),
            "broken" => panic!("a bug"),
            number => {
                number.parse::<u32>()?;
            }
        }
        Ok(())
    });
    let drive_test = async {
        server.bus.until(|hooks| hooks.settlements.len() == 6).await;
        stopper.stop();
    };
    let (result, ()) = tokio::join!(run, drive_test);
    assert_eq!(result, Ok(()));
    let nack_outcome = |delay_ms, reason: &str| {
        Outcome::GiveBack(v1::GiveBack { delay_ms, reason: reason.into(), untried: false })
    };
    let outcomes =
        ["good", "7", "seven", "never", "later", "broken"].map(|event| server.last_settlement(event));
    let expected = [
        Outcome::Done(true),
        Outcome::Done(true),
        nack_outcome(None, "invalid digit found in string"),
        Outcome::Reject("it is no job".into()),
        nack_outcome(Some(7000), "busy"),
        nack_outcome(None, "the handler panicked: a bug"),
    ];
    assert_eq!(outcomes, expected.map(Some));
    let receive_requests = server.bus.hooks(|hooks| hooks.receives.clone());
    assert!(receive_requests.iter().all(|request| (1..=3).contains(&request.max_events)));
}

#[tokio::test]
async fn stop_finishes_running_jobs_and_returns_the_rest() {
    let server = start_region_with_queue(&["a", "b", "c"]);
    let worker = new_worker(&server, WorkerOptions::default().concurrency(1).prefetch(2));
    let (handler_started, finish_permits) = (Arc::new(Notify::new()), Arc::new(Semaphore::new(0)));
    let run = worker.run({
        let (handler_started, finish_permits) = (Arc::clone(&handler_started), Arc::clone(&finish_permits));
        move |_| {
            let (handler_started, finish_permits) =
                (Arc::clone(&handler_started), Arc::clone(&finish_permits));
            async move {
                handler_started.notify_one();
                finish_permits.acquire().await?.forget();
                Ok(())
            }
        }
    });
    let drive_test = async {
        handler_started.notified().await;
        worker.stopper().stop();
        server.bus.until(|hooks| hooks.settlements.len() == 2).await;
        finish_permits.add_permits(1);
    };
    let (result, ()) = tokio::join!(run, drive_test);
    assert_eq!(result, Ok(()));
    assert_eq!(server.last_settlement("a"), Some(Outcome::Done(true)));
    for event in ["b", "c"] {
        let outcome = server.last_settlement(event);
        assert!(
            matches!(&outcome, Some(Outcome::GiveBack(nack_outcome)) if nack_outcome.untried),
            "{event}: {outcome:?}"
        );
    }
}

struct NotifyOnDrop(Arc<Notify>);

impl Drop for NotifyOnDrop {
    fn drop(&mut self) {
        self.0.notify_one();
    }
}

#[tokio::test]
async fn cancels_handler_when_lease_is_lost() {
    let server = FakeServer::start(1, 1);
    server.fill_queue("thumbnails", Duration::from_secs(1), ["a"]);
    let worker = new_worker(&server, WorkerOptions::default());
    let handler_dropped = Arc::new(Notify::new());
    let run = worker.run({
        let handler_dropped = Arc::clone(&handler_dropped);
        move |_| {
            let guard = NotifyOnDrop(Arc::clone(&handler_dropped));
            async move {
                let _guard = guard;
                std::future::pending().await
            }
        }
    });
    let drive_test = async {
        // Wait for two lease extensions before the lease is lost.
        server.bus.until(|hooks| hooks.settlements.len() == 2).await;
        server.bus.hooks(|hooks| hooks.loses_leases = true);
        handler_dropped.notified().await;
        worker.stopper().stop();
    };
    let (result, ()) = tokio::join!(run, drive_test);
    assert_eq!(result, Ok(()));
    let outcomes = server.settlement_outcomes();
    assert!(outcomes.iter().all(|outcome| *outcome == Outcome::ExtendMs(1000)), "{outcomes:?}");
}

#[tokio::test]
async fn rejection_stops_worker_with_error() {
    let server = FakeServer::start(1, 1);
    let client = client(&[server.endpoint()]);
    client.admin().create_group("s", "thumbnails", StartFrom::Start, None).await.unwrap();
    let rejection =
        ApiError::new(Reason::InvalidArgument, "thumbnails is a consumer group, not a work queue");
    let result = new_worker(&server, WorkerOptions::default()).run(|_| async { Ok(()) }).await;
    assert_eq!(result, Err(SdkError::Refused(rejection)));
    let missing_stream = client.queue_worker("nowhere", "thumbnails", WorkerOptions::default());
    let result = missing_stream.run(|_| async { Ok(()) }).await;
    assert!(
        matches!(&result, Err(SdkError::Refused(error)) if error.reason == Reason::StreamNotFound),
        "{result:?}"
    );
}
