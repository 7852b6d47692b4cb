//! A queue worker. It uses the Rust client's gRPC stubs, because `QueueWorker` does not tell the application whether
//! the server confirmed an acknowledgement.

use std::error::Error;
use std::time::Duration;

use meridian_sdk::types::{Lane, Offset};
use meridian_sdk::v1;
use meridian_sdk::v1::queue_service_client::QueueServiceClient;
use meridian_sdk::v1::settlement::Outcome;
use tokio::time::{Instant, sleep, timeout};

use super::always_fails;
use crate::context::Context;
use crate::workloads::group::deployment::{Deployment, Instance};
use crate::workloads::writer::{POLL_INTERVAL, Position};

const LONG_POLL_MS: u64 = 1000;
const CALL_TIMEOUT: Duration = Duration::from_secs(10);

/// Works through one random node of the instance's region, and stops at the first failed call.
pub async fn run(queue: &Deployment<'_>, instance: Instance) -> Result<(), Box<dyn Error>> {
    let (writer, context, region) = (&queue.writer, queue.writer.context, instance.region);
    let client = &writer.clients[region];
    let endpoints: Vec<_> = client.endpoints().split(", ").collect();
    let endpoint = endpoints[rand::random_range(0..endpoints.len())].to_owned();
    let mut service = timeout(CALL_TIMEOUT, QueueServiceClient::connect(endpoint)).await??;
    let stream = v1::StreamRef { tenant: client.tenant().await?.into(), stream: writer.stream.clone() };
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
            timeout(CALL_TIMEOUT, service.receive(authorise(context, receive.clone()))).await??.into_inner();
        let (mut settlements, mut finished_jobs) = (Vec::new(), Vec::new());
        for job in response.events {
            let (lane, event) = job.lane.zip(job.event).ok_or("a job has no lane or no event")?;
            let position = Position { lane: Lane::try_from(&lane)?, offset: Offset(event.offset) };
            let Some(number) = writer.identify(event.key.as_deref(), event.value.as_deref()) else {
                continue;
            };
            queue.record_delivery(region, number, position, requested_at);
            let (what, outcome) = choose_outcome(number, instance);
            writer.trace(what, format_args!("event {number}, attempt {}", job.tries));
            let is_finished = matches!(outcome, Some(Outcome::Done(_)));
            if is_finished {
                // The acknowledgement may take effect even if this worker never receives the response.
                queue.history.borrow_mut().handled.insert(number);
            }
            if outcome.is_some() {
                finished_jobs.push(is_finished.then_some(position));
                settlements.push(v1::Settlement { lease: job.lease, outcome });
            }
        }
        if !settlements.is_empty() {
            let settle = v1::SettleRequest {
                stream: Some(stream.clone()),
                group: queue.name.clone(),
                settlements,
                region: response.region,
            };
            let results =
                timeout(CALL_TIMEOUT, service.settle(authorise(context, settle))).await??.into_inner();
            for (result, finished_job) in results.leases.into_iter().zip(finished_jobs) {
                match (result.error, finished_job) {
                    (Some(error), _) => writer.trace("settlement refused", format_args!("{error:?}")),
                    (None, Some(position)) => queue.record_confirmation(region, position),
                    (None, None) => {}
                }
            }
        }
        sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

/// Returns a label for the coverage report, and the outcome to send. An abandoned job is left until its lease expires.
fn choose_outcome(number: usize, instance: Instance) -> (&'static str, Option<Outcome>) {
    let is_unreliable = instance.stop_at.is_some();
    if is_unreliable && rand::random_bool(0.05) {
        ("job abandoned", None)
    } else if always_fails(number) && rand::random_bool(0.2) {
        ("job rejected", Some(Outcome::Reject("invalid job".into())))
    } else if always_fails(number) || (is_unreliable && rand::random_bool(0.1)) {
        ("job failed", Some(Outcome::GiveBack(v1::GiveBack::default())))
    } else {
        ("job finished", Some(Outcome::Done(true)))
    }
}

fn authorise<T>(context: &Context, message: T) -> tonic::Request<T> {
    let mut request = tonic::Request::new(message);
    if let Some(key) = context.api_key() {
        request
            .metadata_mut()
            .insert("authorization", format!("Bearer {key}").parse().expect("a key is ASCII"));
    }
    request
}
