//! Carries out a plan's conversions as an operator would, and crashes a region when a node logs the chosen step.

use std::fs::File;
use std::io::{Read as _, Seek as _, SeekFrom};
use std::time::Duration;

use futures::future::{join, join_all};
use meridian_sdk::SdkError;
use meridian_sdk::v1::StreamKind;
use meridian_sim_hosts::control::{Fault, inject};
use tokio::sync::SetOnce;
use tokio::time::{Instant, sleep};

use crate::cluster::Cluster;
use crate::node::Node;
use crate::plan::conversions::{Conversion, Crash, Target};
use crate::violation::Invariant;

const STEP_MESSAGE: &str = "conversion step";
const LOG_POLL_INTERVAL: Duration = Duration::from_millis(5);
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// Outlasts the plan's faults.
const CONVERSION_TIMEOUT: Duration = Duration::from_secs(150);

/// Runs `steps`, and any conversions of the plan.
pub async fn run_with(cluster: &Cluster, steps: impl Future<Output = ()>) {
    let Some(conversions) = &cluster.plan.conversions else { return steps.await };
    let (early, late) =
        conversions.sequence.split_at(usize::from(conversions.sequence[0].to != Target::Survival));
    join(steps, Box::pin(run_all(cluster, &conversions.home, early))).await;
    Box::pin(run_all(cluster, &conversions.home, late)).await;
    sleep(Duration::from_secs(3)).await;
}

async fn run_all(cluster: &Cluster, home: &str, sequence: &[Conversion]) {
    for Conversion { to, crash } in sequence {
        sleep(Duration::from_millis(rand::random_range(1000..3000))).await;
        if !cluster.report.borrow().failures.is_empty() {
            return;
        }
        cluster.add_to_timeline(format_args!("converting to {to:?}"));
        let finished = SetOnce::<()>::new();
        let conversion = async {
            Box::pin(convert(cluster, home, *to)).await;
            finished.set(()).expect("a conversion finishes once");
        };
        let fault = async {
            let Some(crash) = crash else { return };
            if let Some(node) = wait_for_step(cluster, STEP_MESSAGE, &crash.after_step, &finished).await {
                cluster.count(format!("conversion: to {to:?} crashed once {}", crash.after_step));
                crash_region(cluster, crash.region.as_deref().unwrap_or(node.region), crash).await;
            }
        };
        join(fault, conversion).await;
    }
}

async fn convert(cluster: &Cluster, home: &str, to: Target) {
    if to == Target::Survival {
        for tenant in cluster.tenants() {
            let args =
                format!("tenant update {tenant} --survive region --home {home} --convert-streams --yes");
            retry(cluster, tenant, to, async |region| {
                cluster.command(region, &args).await.require_success().map(drop).map_err(|error| error.detail)
            })
            .await;
        }
        return;
    }
    let streams = cluster.growing_streams.borrow().clone();
    join_all(streams.iter().map(|(tenant, stream, _)| {
        retry(cluster, stream, to, async move |region| {
            let result = Box::pin(convert_stream(cluster, region, tenant, stream, home, to)).await;
            result.map_err(|error| error.to_string())
        })
    }))
    .await;
}

async fn convert_stream(
    cluster: &Cluster,
    region: &str,
    tenant: &str,
    stream: &str,
    home: &str,
    to: Target,
) -> Result<(), SdkError> {
    let admin = cluster.client(region, tenant, cluster.owner_api_key().as_deref()).admin();
    let home = if Box::pin(admin.home_region(stream)).await?.is_some() { "" } else { home };
    let kind = if to == Target::Ordered { StreamKind::Ordered } else { StreamKind::Home };
    let status = Box::pin(admin.convert_stream(stream, kind, home)).await?.stream.and_then(|row| row.home);
    if status.as_ref().is_none_or(|status| status.voters.is_empty() != (to == Target::Home)) {
        let detail = format!("the conversion of {stream} to {to:?} succeeded with {status:?}");
        cluster.fail(Invariant::Progress.violated(detail).into());
    }
    if to == Target::Home {
        Box::pin(admin.set_automatic_failover(stream, false)).await?;
    }
    Ok(())
}

/// Makes an attempt in one random region after another.
async fn retry(
    cluster: &Cluster,
    name: &str,
    to: Target,
    attempt: impl AsyncFn(&'static str) -> Result<(), String>,
) {
    let (deadline, regions) = (Instant::now() + CONVERSION_TIMEOUT, cluster.plan.region_names());
    let mut last_error = String::new();
    while let Err(error) = attempt(regions[rand::random_range(0..regions.len())]).await {
        let detail = format!("{name} was not converted to {to:?}: {error}");
        if Instant::now() >= deadline {
            return cluster.fail(Invariant::Progress.violated(detail).into());
        }
        if error != last_error {
            cluster.add_to_timeline(detail);
        }
        last_error = error;
        cluster.count("conversion: attempt failed");
        sleep(RETRY_DELAY).await;
    }
    cluster.add_to_timeline(format_args!("{name} is converted to {to:?}"));
    cluster.count(format!("conversion: to {to:?} finished"));
}

/// Returns the node that next logs `message` with `step`, or `None` if the work finishes without it.
pub async fn wait_for_step<'a>(
    cluster: &'a Cluster,
    message: &str,
    step: &str,
    finished: &SetOnce<()>,
) -> Option<&'a Node> {
    let mut logs = Vec::new();
    for node in &cluster.nodes {
        let mut log = File::open(node.log_path()).expect("every node has started");
        log.seek(SeekFrom::End(0)).expect("a log is a regular file");
        logs.push((node, log));
    }
    while !finished.initialized() {
        sleep(LOG_POLL_INTERVAL).await;
        for (node, log) in &mut logs {
            let mut text = String::new();
            log.read_to_string(&mut text).expect("a log is text");
            if text.lines().any(|line| line.contains(message) && line.contains(step)) {
                return Some(*node);
            }
        }
    }
    None
}

pub async fn crash_region(cluster: &Cluster, region: &str, crash: &Crash) {
    cluster.add_to_timeline(format_args!("{region} crashes: {crash:?}"));
    for node in cluster.nodes_in(region) {
        node.holds.update(|holds| holds + 1);
        node.was_told_to_stop.set(true);
        if crash.loses_power { inject(Fault::PowerLoss(node.host)) } else { node.kill() }
    }
    sleep(Duration::from_millis(crash.for_ms)).await;
    cluster.nodes_in(region).for_each(|node| node.holds.update(|holds| holds - 1));
}
