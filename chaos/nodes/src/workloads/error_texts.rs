//! A worker in the first region fails jobs of a stream that excludes the last region. Its error texts must be readable
//! in the stream's regions, and on no other disk. Those of a deleted queue or stream must leave all disks.

use std::collections::BTreeSet;
use std::error::Error;
use std::time::Duration;

use meridian_sdk::types::{Lane, Offset};
use meridian_sdk::v1::queue_service_client::QueueServiceClient;
use meridian_sdk::v1::settlement::Outcome;
use meridian_sdk::{Admin, ApiError, Event, PublisherOptions, v1};
use tokio::time::{Instant, sleep, timeout};

use super::group::deployment::CALL_TIMEOUT;
use super::writer::Position;
use crate::context::Context;
use crate::plan::{Action, Workload};
use crate::violation::{Invariant, Violation};

/// Outlasts any run, so that a failed job keeps its error text.
const JOB_RETRY_DELAY_MS: u64 = 15 * 60_000;
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// Allows for a purge, a compaction of the volume, and restarts by other workloads.
const ERASURE_BOUND: Duration = Duration::from_secs(180);

struct Queue<'a> {
    context: &'a Context,
    stream: String,
    name: String,
    /// A random text that occurs in all of this queue's error texts, and nowhere else.
    marker: String,
}

pub async fn run(context: &Context) -> Result<Vec<Violation>, Violation> {
    let (excluded, allowed) = context.regions().split_last().expect("there is a region");
    let flag = format!("--regions {}", allowed.join(","));
    let (restricted, public) = Box::pin(futures::future::try_join(
        Queue::create(context, "restricted", &flag),
        Queue::create(context, "public", ""),
    ))
    .await?;
    context.ready().await;
    let mut failed_jobs = BTreeSet::<Position>::new();
    while timeout(Duration::from_millis(rand::random_range(500..4000)), context.healed()).await.is_err() {
        failed_jobs.extend(attempt(context, Box::pin(restricted.fail_job())).await.ok());
    }
    // A clock jump can end a job's delay, and a lease that then expires replaces the error text.
    if context.has_clock_jumps() {
        failed_jobs.clear();
    }
    failed_jobs.insert(eventually(context, Invariant::Progress, || restricted.fail_job()).await?);

    // Queues of the same name share a log. The public text therefore shows that the other rows have been mirrored, and
    // that a search of the disk finds an unencrypted text.
    eventually(context, Invariant::Progress, || public.fail_job()).await?;
    eventually(context, Invariant::ErrorTextsStayReadable, || restricted.read_texts(allowed, &failed_jobs))
        .await?;
    context.count("error texts: read in the stream's regions");
    eventually(context, Invariant::Progress, || std::future::ready(public.find_on_disk(excluded))).await?;
    for node in context.cluster.nodes.iter().filter(|node| !allowed.contains(&node.region)) {
        if let Some(path) = node.find_on_disk(&restricted.marker) {
            let detail =
                format!("{} has an error text of {} in {}", node.name(), restricted.stream, path.display());
            return Err(Invariant::RestrictionsHold.violated(detail));
        }
    }
    eventually(context, Invariant::RestrictionsHold, || restricted.verify_nothing_readable(excluded)).await?;
    context.count("error texts: absent from the excluded region");
    // Nodes that have left keep their files, and damage can postpone the erasure.
    let plan = &context.cluster.plan;
    if plan.erases_quickly()
        && !(plan.has(Action::LoseRegion) || plan.has(Action::Corrupt) || plan.runs(Workload::Regions))
    {
        Box::pin(public.delete_and_await_erasure()).await?;
    }
    Ok(Vec::new())
}

async fn attempt<T>(
    context: &Context,
    work: impl Future<Output = Result<T, Box<dyn Error>>>,
) -> Result<T, String> {
    let error = match timeout(CALL_TIMEOUT, work).await {
        Ok(Ok(value)) => return Ok(value),
        Ok(Err(error)) => error.to_string(),
        Err(elapsed) => elapsed.to_string(),
    };
    context.log(&error);
    Err(error)
}

/// Repeats `work` until it succeeds. Running out of time violates `invariant`.
async fn eventually<T, F>(
    context: &Context,
    invariant: Invariant,
    work: impl Fn() -> F,
) -> Result<T, Violation>
where
    F: Future<Output = Result<T, Box<dyn Error>>>,
{
    let mut last_error = String::new();
    let attempts = async {
        loop {
            match attempt(context, Box::pin(work())).await {
                Ok(value) => return value,
                Err(error) => last_error = error,
            }
            sleep(RETRY_DELAY).await;
        }
    };
    let result = context.within_bound("the check of error texts", attempts).await;
    result.map_err(|overdue| invariant.violated(format!("{}: {last_error}", overdue.detail)))
}

impl<'a> Queue<'a> {
    /// The queue is regional, so that no failover moves it.
    async fn create(context: &'a Context, suffix: &str, stream_flag: &str) -> Result<Self, Violation> {
        let (stream, name, region) = (context.name(suffix), context.name("workers"), context.regions()[0]);
        context.command(region, &format!("stream create {stream} --partitions 1 {stream_flag}")).await?;
        context
            .command(region, &format!("queue create {stream} {name} --scope region --max-attempts 1000"))
            .await?;
        Ok(Self { context, stream, name, marker: format!("{:016x}", rand::random::<u64>()) })
    }

    /// Has the marker twice, in case a block boundary divides one.
    fn error_text(&self, job: Position) -> String {
        format!("{0} in job {1}: {0}", self.marker, job.offset)
    }

    fn admin(&self, region: &str) -> Admin {
        let cluster = &self.context.cluster;
        cluster.client(region, self.context.tenant, cluster.owner_api_key().as_deref()).admin()
    }

    /// Publishes a job, and gives the oldest waiting job back with its error text.
    async fn fail_job(&self) -> Result<Position, Box<dyn Error>> {
        let context = self.context;
        let client = context.client(context.regions()[0]);
        let publisher = Box::pin(client.publisher(&self.stream, PublisherOptions::default())).await?;
        publisher.send(Event::new("job")).await?.await?;

        let endpoint = client.endpoints().split(", ").next().unwrap_or_default().to_owned();
        let mut service = Box::pin(QueueServiceClient::connect(endpoint)).await?;
        let stream = Some(v1::StreamRef { tenant: context.tenant.to_owned(), stream: self.stream.clone() });
        let receive = v1::ReceiveRequest {
            stream: stream.clone(),
            group: self.name.clone(),
            worker: "worker".into(),
            max_events: 1,
            wait_ms: 1000,
            ..v1::ReceiveRequest::default()
        };
        let job =
            service.receive(context.authorise(receive)).await?.into_inner().events.pop().ok_or("no job")?;
        let (lane, event) = job.lane.zip(job.event).ok_or("a job has no lane or no event")?;
        let position = Position { lane: Lane::try_from(&lane)?, offset: Offset(event.offset) };
        let retry = v1::GiveBack {
            delay_ms: Some(JOB_RETRY_DELAY_MS),
            reason: self.error_text(position),
            untried: false,
        };
        let settlements = vec![v1::Settlement { lease: job.lease, outcome: Some(Outcome::GiveBack(retry)) }];
        let settle =
            v1::SettleRequest { stream, group: self.name.clone(), settlements, ..Default::default() };
        let result = service.settle(context.authorise(settle)).await?.into_inner().leases.pop();
        if let Some(error) = result.ok_or("a settlement has no result")?.error {
            return Err(ApiError::from_message(&error).into());
        }
        context.count("error texts: job failed");
        Ok(position)
    }

    /// Reads the texts from the queue's coordinator, and from each region's stored rows, as a backup does.
    async fn read_texts(&self, regions: &[&str], jobs: &BTreeSet<Position>) -> Result<(), Box<dyn Error>> {
        let admin = self.admin(regions[0]);
        for &job in jobs {
            let status = Box::pin(admin.queued_event(&self.stream, &self.name, job.lane, job.offset)).await?;
            if status.reason != self.error_text(job) {
                return Err(format!("the failed job at {job} has the status {status:?}").into());
            }
        }
        for region in regions {
            let admin = self.admin(region);
            let state = Box::pin(admin.group_state(&self.stream, &self.name, regions[0])).await?;
            let texts: BTreeSet<String> = state.jobs.into_iter().map(|job| job.reason).collect();
            if let Some(job) = jobs.iter().find(|job| !texts.contains(&self.error_text(**job))) {
                return Err(format!("{region} lacks the error text of the job at {job}").into());
            }
        }
        Ok(())
    }

    fn find_on_disk(&self, region: &str) -> Result<(), Box<dyn Error>> {
        if self.context.cluster.nodes_in(region).any(|node| node.find_on_disk(&self.marker).is_some()) {
            return Ok(());
        }
        Err(format!("no disk of {region} has an error text of {}", self.stream).into())
    }

    async fn delete_and_await_erasure(&self) -> Result<(), Violation> {
        let (context, Self { stream, name, .. }) = (self.context, self);
        let (args, counter) = if rand::random() {
            (format!("queue delete {stream} {name} --yes"), "error texts: erased with their queue")
        } else {
            (format!("stream delete {stream} --yes"), "error texts: erased with their stream")
        };
        context.command(context.regions()[0], &args).await?;
        let deadline = Instant::now() + ERASURE_BOUND;
        let nodes = || context.cluster.nodes.iter().filter(|node| node.holds.get() == 0);
        while let Some(path) = nodes().find_map(|node| node.find_on_disk(&self.marker)) {
            if Instant::now() > deadline {
                let detail = format!("{} has an error text {ERASURE_BOUND:?} after `{args}`", path.display());
                return Err(Invariant::DeletedGroupStateIsErased.violated(detail));
            }
            sleep(10 * RETRY_DELAY).await;
        }
        context.count(counter);
        Ok(())
    }

    /// Asks a node of an excluded region, as `meridian verify` does.
    async fn verify_nothing_readable(&self, region: &str) -> Result<(), Box<dyn Error>> {
        let admin = self.admin(region);
        let rows = Box::pin(admin.stream_data_on_node(&self.stream)).await?.unencrypted_state_rows;
        if rows == Some(0) {
            return Ok(());
        }
        Err(format!("{region} reports {rows:?} unencrypted rows of {}", self.stream).into())
    }
}
