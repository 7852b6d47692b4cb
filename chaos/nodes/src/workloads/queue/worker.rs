//! A queue worker. It uses the Rust client's gRPC stubs, because `QueueWorker` does not tell the application whether
//! the server confirmed an acknowledgement.

use std::cell::RefCell;
use std::error::Error;
use std::time::Duration;

use futures::future::join;
use meridian_sdk::types::{Clock as _, Lane, Offset, SystemClock};
use meridian_sdk::v1;
use meridian_sdk::v1::queue_service_client::QueueServiceClient;
use meridian_sdk::v1::settlement::Outcome;
use tokio::time::{Instant, sleep, timeout};

use super::leases::Lease;
use super::schedule::check_not_early;
use super::{MAX_ATTEMPTS, always_fails};
use crate::violation::Invariant;
use crate::workloads::group::deployment::{CALL_TIMEOUT, Deployment, Instance};
use crate::workloads::writer::{POLL_INTERVAL, Position};

const LONG_POLL_MS: u64 = 1000;
/// Longer than the queue's lease, so that an extension with an unknown outcome cannot shorten it.
const EXTENSION_MS: u64 = 3000;
/// Allows for the rounding of stored deadlines.
const EXPIRY_MARGIN_MS: u64 = 20;
/// The share of leases and acknowledgements that release waiting steps, about as many as there are dead letters.
const STEP_TRIGGER_PROBABILITY: f64 = 0.3;
/// The majority lease of 3 s, and a margin.
const MAJORITY_LEASE_GRACE_PERIOD: Duration = Duration::from_secs(4);

/// Works through one random node of the instance's region, and stops at the first failed call.
pub async fn run(
    queue: &Deployment<'_>,
    instance: Instance,
    leases: &RefCell<Vec<Lease>>,
) -> Result<(), Box<dyn Error>> {
    let (writer, context, region) = (&queue.writer, queue.writer.context, instance.region);
    let mut service =
        timeout(CALL_TIMEOUT, QueueServiceClient::connect(writer.random_endpoint(region))).await??;
    let stream = writer.stream_ref(region).await?;
    let receive = v1::ReceiveRequest {
        stream: Some(stream.clone()),
        group: queue.name.clone(),
        worker: region.into(),
        worker_id: rand::random::<u64>().to_string(),
        max_events: rand::random_range(4..=16),
        wait_ms: LONG_POLL_MS,
        ..v1::ReceiveRequest::default()
    };
    while !instance.should_stop(context) {
        let requested_at = Instant::now();
        let response =
            timeout(CALL_TIMEOUT, service.receive(queue.authorise(receive.clone()))).await??.into_inner();
        let (mut settlements, mut outcomes) = (Vec::new(), Vec::new());
        for job in response.events {
            let (lane, event) = job.lane.zip(job.event).ok_or("a job has no lane or no event")?;
            let position = Position { lane: Lane::try_from(&lane)?, offset: Offset(event.offset) };
            let Some(number) = writer.identify(event.key.as_deref(), event.value.as_deref()) else {
                continue;
            };
            check_not_isolated(queue, region, requested_at, "leased");
            check_delivery_time(queue, number);
            queue.record_delivery(region, number, position, requested_at);
            let (what, outcome) = choose_outcome(number, instance);
            writer.trace(what, format_args!("event {number}, attempt {}", job.tries));
            if let Some(outcome) = outcome {
                outcomes.push((leases.borrow().len(), outcome.clone()));
                settlements.push(v1::Settlement { lease: job.lease, outcome: Some(outcome) });
            }
            leases.borrow_mut().push(Lease {
                number,
                position,
                attempt: job.tries,
                requested_at,
                received_at: Instant::now(),
                held_until: earliest_expiry(requested_at, job.lease_ms),
            });
        }
        if !settlements.is_empty() {
            if rand::random_bool(STEP_TRIGGER_PROBABILITY) {
                context.on_confirmation();
            }
            sleep(Duration::from_millis(rand::random_range(1..150))).await;
            let settle = v1::SettleRequest {
                stream: Some(stream.clone()),
                group: queue.name.clone(),
                settlements,
                region: response.region,
            };
            let sent_at = Instant::now();
            for (index, outcome) in &outcomes {
                record_settlement(queue, &mut leases.borrow_mut()[*index], outcome);
            }
            let trigger_steps_during_write = async {
                if rand::random_bool(STEP_TRIGGER_PROBABILITY) {
                    sleep(Duration::from_millis(1)).await;
                    context.on_confirmation();
                }
            };
            let call = timeout(CALL_TIMEOUT, service.settle(queue.authorise(settle)));
            let results = join(call, trigger_steps_during_write).await.0??.into_inner();
            for (result, (index, outcome)) in results.leases.into_iter().zip(outcomes) {
                match result.error {
                    Some(error) => writer.trace("settlement refused", format_args!("{error:?}")),
                    None => {
                        record_acceptance(queue, region, &mut leases.borrow_mut()[index], &outcome, sent_at)
                    }
                }
            }
        }
        sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

fn check_delivery_time(queue: &Deployment<'_>, number: usize) {
    let (writer, job) = (&queue.writer, &queue.writer.sent()[number]);
    if job.deliver_at.is_some() {
        writer.count("job with a delivery time leased");
    }
    let clock_lead_ms = writer.context.cluster.max_clock_lead_ms.get();
    if let Some(violation) = check_not_early(number, job, SystemClock.now(), clock_lead_ms) {
        writer.report(violation);
    }
}

/// Call this when a request that was sent at `sent_at` has just succeeded.
fn check_not_isolated(queue: &Deployment<'_>, region: &str, sent_at: Instant, action: &str) {
    let cluster = &queue.writer.context.cluster;
    if !queue.is_global || !cluster.plan.majority_lease {
        return;
    }
    for (isolated, period) in &*cluster.isolations.borrow() {
        let delay = sent_at.saturating_duration_since(period.start);
        if isolated == region && delay >= MAJORITY_LEASE_GRACE_PERIOD && Instant::now() < period.end {
            let detail = format!("{region} {action} a job at least {delay:?} after it was isolated");
            queue.writer.report(Invariant::IsolatedQueuesStop.violated(detail));
        }
    }
}

fn earliest_expiry(requested_at: Instant, lease_ms: u64) -> Instant {
    requested_at + Duration::from_millis(lease_ms.saturating_sub(EXPIRY_MARGIN_MS))
}

/// A settlement may take effect even if the worker never receives the response.
fn record_settlement(queue: &Deployment<'_>, lease: &mut Lease, outcome: &Outcome) {
    if !matches!(outcome, Outcome::ExtendMs(_)) {
        lease.held_until = lease.held_until.min(Instant::now());
    }
    if matches!(outcome, Outcome::Done(_)) {
        queue.history.borrow_mut().handled.insert(lease.number);
    }
}

fn record_acceptance(
    queue: &Deployment<'_>,
    region: &'static str,
    lease: &mut Lease,
    outcome: &Outcome,
    sent_at: Instant,
) {
    check_not_isolated(queue, region, sent_at, "settled");
    match outcome {
        Outcome::Done(_) => queue.record_confirmation(region, lease.position),
        Outcome::ExtendMs(lease_ms) => lease.held_until = earliest_expiry(sent_at, *lease_ms),
        Outcome::GiveBack(_) if lease.attempt < MAX_ATTEMPTS => {}
        // The coordinator is now publishing the dead letter.
        Outcome::GiveBack(_) | Outcome::Reject(_) => queue.writer.context.on_confirmation(),
    }
}

/// Returns a label for the coverage report, and the outcome to send. An abandoned job is left until its lease expires.
fn choose_outcome(number: usize, instance: Instance) -> (&'static str, Option<Outcome>) {
    let is_unreliable = instance.stop_at.is_some();
    if is_unreliable && rand::random_bool(0.05) {
        ("job abandoned", None)
    } else if is_unreliable && rand::random_bool(0.03) {
        ("job extended and abandoned", Some(Outcome::ExtendMs(EXTENSION_MS)))
    } else if always_fails(number) && rand::random_bool(0.5) {
        ("job rejected", Some(Outcome::Reject("invalid job".into())))
    } else if always_fails(number) || (is_unreliable && rand::random_bool(0.1)) {
        ("job failed", Some(Outcome::GiveBack(v1::GiveBack::default())))
    } else {
        ("job finished", Some(Outcome::Done(true)))
    }
}
