//! Measures ack latency with and without a noisy tenant, which offers ten times its quota and has stalled readers.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use bytes::Bytes;
use meridian_batch::{BatchBuilder, Codec, Event};
use meridian_sdk::ClientOptions;
use meridian_sdk::v1::{self, Quota, StreamRef, StreamSettings};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::{Interval, MissedTickBehavior, interval};
use tokio_stream::wrappers::ReceiverStream;

use super::{
    BenchMeasurement, WorkloadScale, alternating_run_order, median, repetition_timings, start_cluster,
};
use crate::error::BenchError;
use crate::latency::Latencies;
use crate::measure::BenchRunner;
use crate::meridian::{Region, connect_event_client};
use crate::plan::{PublishLoad, TargetBound, Topology};
use crate::text::{format_mib, format_ms};

const FIXED_RATE_STREAM: &str = "paced";
const FIXED_RATE_EVENTS_PER_SEC: u64 = 2_000;
const REPETITIONS: u64 = 8;
const NOISY_TENANT: &str = "noisy";
/// Ingress and egress quota, in bytes per second.
const QUOTA_BYTES_PER_SEC: u64 = 1 << 20;
const NOISY_BATCH_BYTES: usize = 32 * 1024;
/// Number of the noisy tenant's publishers, each of which sends at the full quota. Half use streaming calls and half
/// unary calls.
const NOISY_PUBLISHER_COUNT: usize = 10;
const STALLED_READER_COUNT: usize = 64;

pub async fn measure(
    bench: &BenchRunner<'_>,
    scale: WorkloadScale,
) -> Result<Vec<BenchMeasurement>, BenchError> {
    let mut cluster = start_cluster(bench, Topology::SingleNode, "shared").await?;
    cluster.create_stream(FIXED_RATE_STREAM).await?;
    create_noisy_tenant(&cluster.as_meridian()?.regions()[0]).await?;
    let (load, timings) = (
        PublishLoad { reader_count: 0, ..PublishLoad::at_fixed_rate(FIXED_RATE_EVENTS_PER_SEC) },
        repetition_timings(bench, scale, 1.0, 3.5),
    );
    bench.send_load(&cluster, FIXED_RATE_STREAM, load, timings).await?;
    let (mut p99_pairs, stored_bytes, mut noise_duration) =
        (Vec::new(), Arc::new(AtomicU64::new(0)), Duration::ZERO);
    for turn in 0..scale.scale_count(REPETITIONS) {
        let mut p99_pair = [0.0; 2];
        for variant in alternating_run_order(turn) {
            let region = &cluster.as_meridian()?.regions()[0];
            let mut noisy_clients =
                if variant == 0 { spawn_noisy_clients(region, &stored_bytes).await? } else { JoinSet::new() };
            let publish_stats = bench.send_load(&cluster, FIXED_RATE_STREAM, load, timings).await?;
            if let Some(result) = noisy_clients.try_join_next() {
                result??;
            }
            noisy_clients.shutdown().await;
            noise_duration +=
                if variant == 0 { timings.warm_up_period + timings.measured_period } else { Duration::ZERO };
            p99_pair[variant] = p99_latency(&publish_stats.ack_latency)?;
        }
        p99_pairs.push(p99_pair);
    }
    cluster.shutdown().await?;
    let median_over_pairs = |value: fn(&[f64; 2]) -> f64| median(p99_pairs.iter().map(value));
    let stored_bytes_per_sec = stored_bytes.load(Relaxed) as f64 / noise_duration.as_secs_f64();
    Ok(vec![BenchMeasurement {
        label: format!(
            "p99 of an acknowledgement beside a tenant at ten times its quota, with {STALLED_READER_COUNT} readers that take nothing, which stored {} MiB a second, \
             bursts included; compared with that alone",
            format_mib(stored_bytes_per_sec)
        ),
        measured_text: format!("{} ms", format_ms(median_over_pairs(|p99_pair| p99_pair[0]) as u64)),
        baseline_text: format!("{} ms", format_ms(median_over_pairs(|p99_pair| p99_pair[1]) as u64)),
        value_checked_against_target: median_over_pairs(|p99_pair| p99_pair[0] / p99_pair[1]),
        target_bound: Some(TargetBound::AtMost(1.2)),
    }])
}

fn p99_latency(latencies: &Latencies) -> Result<f64, BenchError> {
    let quantiles = latencies.quantiles().ok_or_else(|| BenchError::other("nothing was acknowledged"))?;
    Ok(quantiles.p99_micros.max(1) as f64)
}

fn noisy_tenant_stream() -> Option<StreamRef> {
    Some(StreamRef { tenant: NOISY_TENANT.to_owned(), stream: NOISY_TENANT.to_owned() })
}

/// Creates the noisy tenant with its stream and quota.
async fn create_noisy_tenant(region: &Region) -> Result<(), BenchError> {
    let admin = region.client.admin();
    admin.create_tenant(NOISY_TENANT).await?;
    let tenant = NOISY_TENANT.parse().map_err(|error| BenchError::other(format!("{error}")))?;
    let options = ClientOptions { tenant, ..ClientOptions::default() };
    let settings = StreamSettings { partitions: 1, ..StreamSettings::default() };
    region.client.with_options(options)?.admin().create_stream(NOISY_TENANT, settings).await?;
    let (ingress_bytes_per_second, egress_bytes_per_second) =
        (Some(QUOTA_BYTES_PER_SEC), Some(QUOTA_BYTES_PER_SEC));
    let quota = Quota { ingress_bytes_per_second, egress_bytes_per_second, ..Quota::default() };
    admin.put_quota(Quota { tenant: NOISY_TENANT.to_owned(), ..quota }).await?;
    Ok(())
}

/// Returns a timer whose period is such that sending one batch per tick uses exactly the quota.
fn ticker_at_quota_rate() -> Interval {
    let mut ticker = interval(Duration::from_secs_f64(NOISY_BATCH_BYTES as f64 / QUOTA_BYTES_PER_SEC as f64));
    ticker.set_missed_tick_behavior(MissedTickBehavior::Skip);
    ticker
}

/// Spawns the noisy tenant's clients, each on its own connection. They exit only on error, and add their acknowledged
/// bytes to `stored_bytes`.
async fn spawn_noisy_clients(
    region: &Region,
    stored_bytes: &Arc<AtomicU64>,
) -> Result<JoinSet<Result<(), BenchError>>, BenchError> {
    let value = Some(Bytes::from(vec![7; NOISY_BATCH_BYTES]));
    let mut batch = BatchBuilder::new(Codec::None);
    let to_error = |error| BenchError::other(format!("an event makes no batch: {error}"));
    batch.push(&Event { value: value.clone(), ..Event::default() }).map_err(to_error)?;
    let batch = v1::PublishBatchesRequest {
        stream: noisy_tenant_stream(),
        batch: batch.build().map_err(to_error)?,
        ..Default::default()
    };
    let events = vec![v1::Event { value, ..v1::Event::default() }];
    let unary_request =
        v1::PublishRequest { stream: noisy_tenant_stream(), events, ..v1::PublishRequest::default() };
    let mut noisy_clients = JoinSet::new();
    for _ in 0..NOISY_PUBLISHER_COUNT / 2 {
        let (mut client, batch, acked_bytes) =
            (connect_event_client(region).await?, batch.clone(), stored_bytes.clone());
        noisy_clients.spawn(async move {
            let ((batch_tx, receiver), mut ticker) = (mpsc::channel(1), ticker_at_quota_rate());
            let mut responses = client.publish_batches(ReceiverStream::new(receiver)).await?.into_inner();
            loop {
                tokio::select! {
                    // Drop the batch if the connection is not ready for it.
                    _ = ticker.tick() => drop(batch_tx.try_send(batch.clone())),
                    response = responses.message() => match response?.and_then(|response| response.result) {
                        Some(v1::publish_batches_response::Result::Published(_)) => {
                            acked_bytes.fetch_add(NOISY_BATCH_BYTES as u64, Relaxed);
                        }
                        _ => return Err(BenchError::other("a batch was refused, and not held back")),
                    },
                }
            }
        });
        let (mut client, unary_request, acked_bytes) =
            (connect_event_client(region).await?, unary_request.clone(), stored_bytes.clone());
        noisy_clients.spawn(async move {
            let mut ticker = ticker_at_quota_rate();
            loop {
                ticker.tick().await;
                match client.publish(unary_request.clone()).await {
                    Ok(_) => _ = acked_bytes.fetch_add(NOISY_BATCH_BYTES as u64, Relaxed),
                    Err(status) if status.code() == tonic::Code::ResourceExhausted => {}
                    Err(status) => return Err(status.into()),
                }
            }
        });
    }
    for _ in 0..STALLED_READER_COUNT {
        let start = v1::SubscribeStart { stream: noisy_tenant_stream(), ..v1::SubscribeStart::default() };
        let stalled_subscription = connect_event_client(region).await?.read(start).await?;
        noisy_clients.spawn(async move {
            let _unread = stalled_subscription;
            std::future::pending().await
        });
    }
    Ok(noisy_clients)
}
