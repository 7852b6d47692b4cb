//! Measures the failover time of home streams and ordered streams: how long delivery stops after the home region is
//! killed or paused.
//!
//! The clients of the two other regions stay connected. Each of these regions publishes an event right after the signal,
//! and the failover is complete when both have read both events.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::future::try_join_all;
use meridian_sdk::{Event, Publisher, PublisherOptions};
use nix::sys::signal::Signal;
use tokio::time::{sleep, timeout};

use super::{REGIONS, StreamKind, node_specs, start_cluster};
use crate::DEFAULT_STEP_TIMEOUT;
use crate::error::BenchError;
use crate::figures::{BenchMeasurement, WorkloadScale};
use crate::measure::BenchRunner;
use crate::meridian::{MeridianCluster, Reader};
use crate::plan::TargetBound;
use crate::results::median;

const FAILOVER_STREAM_KINDS: [StreamKind; 2] = [StreamKind::Home, StreamKind::Ordered];
const TRIALS: u64 = 3;
/// Wait before the home is killed or paused, so that the other regions have probed it while it was healthy.
pub const WAIT_BEFORE_HOME_FAILURE: Duration = Duration::from_secs(1);

pub async fn measure(
    bench: &BenchRunner<'_>,
    scale: WorkloadScale,
) -> Result<Vec<BenchMeasurement>, BenchError> {
    let mut figures = Vec::new();
    for signal in [Signal::SIGKILL, Signal::SIGSTOP] {
        let mut trials = Vec::new();
        for _ in 0..scale.scale_count(TRIALS) {
            trials.push(Box::pin(run_trial(bench, signal)).await?);
        }
        for (index, kind) in FAILOVER_STREAM_KINDS.iter().enumerate() {
            let seconds: Vec<f64> = trials.iter().map(|times| times[index].as_secs_f64()).collect();
            let label = format!("{} stream: slowest failover after {signal} of the home", kind.name());
            figures.push(slowest_failover(label, seconds, Some(TargetBound::AtMost(10.0))));
        }
    }
    Ok(figures)
}

/// Reports the longest and the median of the trials' failover times.
pub fn slowest_failover(
    label: String,
    seconds: Vec<f64>,
    target_bound: Option<TargetBound>,
) -> BenchMeasurement {
    let slowest = seconds.iter().copied().fold(0.0, f64::max);
    BenchMeasurement {
        label,
        measured_text: format!("{slowest:.2} s (median: {:.2} s)", median(seconds).unwrap_or(f64::NAN)),
        baseline_text: "–".to_owned(),
        value_checked_against_target: slowest,
        target_bound,
    }
}

/// Returns the failover time of each of [`FAILOVER_STREAM_KINDS`].
async fn run_trial(bench: &BenchRunner<'_>, signal: Signal) -> Result<Vec<Duration>, BenchError> {
    let cluster = start_cluster(bench, &node_specs()?, &FAILOVER_STREAM_KINDS).await?;
    let mut clients =
        try_join_all(FAILOVER_STREAM_KINDS.map(|kind| FailoverClients::connect(&cluster, kind.name())))
            .await?;
    try_join_all(clients.iter_mut().map(|clients| clients.measure_delivery_time("before"))).await?;
    sleep(WAIT_BEFORE_HOME_FAILURE).await;

    cluster.all_nodes()[0].signal(signal)?;
    let times =
        try_join_all(clients.iter_mut().map(|clients| clients.measure_delivery_time("after"))).await?;
    for stream in FAILOVER_STREAM_KINDS.map(StreamKind::name) {
        let home = cluster.regions()[1].client.admin().home_region(stream).await?;
        if home.as_deref() == Some(REGIONS[0]) {
            return Err(BenchError::other(format!(
                "the {stream} stream delivered events without a failover"
            )));
        }
    }
    drop(clients);
    // Kill the nodes first, because a paused node would not react to the SIGTERM that `shutdown` sends.
    cluster.all_nodes().iter().try_for_each(|node| node.signal(Signal::SIGKILL))?;
    cluster.shutdown().await?;
    Ok(times.iter().map(|time| time.until_read).collect())
}

/// Times from the start of publishing.
pub struct DeliveryTime {
    pub until_acknowledged: Duration,
    until_read: Duration,
}

/// A publisher and a reader of one stream in each region except the home.
pub struct FailoverClients {
    stream: &'static str,
    publishers: Vec<Publisher>,
    readers: Vec<Reader>,
}

impl FailoverClients {
    pub async fn connect(cluster: &MeridianCluster, stream: &'static str) -> Result<Self, BenchError> {
        let (mut publishers, mut readers) = (Vec::new(), Vec::new());
        for region in &cluster.regions()[1..] {
            publishers.push(region.client.publisher(stream, PublisherOptions::default()).await?);
            readers.push(Reader::new(region, stream).await?);
        }
        Ok(Self { stream, publishers, readers })
    }

    /// Publishes one event per publisher, and returns the time until all are acknowledged and every reader has them
    /// all.
    pub async fn measure_delivery_time(&mut self, phase: &str) -> Result<DeliveryTime, BenchError> {
        let (stream, started) = (self.stream, Instant::now());
        let acknowledged_at = timeout(DEFAULT_STEP_TIMEOUT, Box::pin(self.publish_and_await_delivery(phase)))
            .await
            .map_err(|_| {
                BenchError::other(format!(
                    "the {stream} stream did not deliver its events {phase} the signal"
                ))
            })??;
        Ok(DeliveryTime { until_acknowledged: acknowledged_at - started, until_read: started.elapsed() })
    }

    /// Returns the time of the last acknowledgement.
    async fn publish_and_await_delivery(&mut self, phase: &str) -> Result<Instant, BenchError> {
        let (mut values, mut deliveries) = (BTreeSet::new(), Vec::new());
        for (number, publisher) in self.publishers.iter().enumerate() {
            let value = Bytes::from(format!("{phase}-{number}"));
            deliveries.push(publisher.send(Event::new(value.clone())).await?);
            values.insert(value);
        }
        try_join_all(deliveries).await?;
        let acknowledged_at = Instant::now();
        for reader in &mut self.readers {
            let mut missing = values.clone();
            while !missing.is_empty() {
                if !missing.remove(&reader.next().await?) {
                    let message = format!("the {} stream delivered an event twice", self.stream);
                    return Err(BenchError::other(message));
                }
            }
        }
        Ok(acknowledged_at)
    }
}
