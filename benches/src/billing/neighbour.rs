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

use super::{Figure, Scale, median, run_order, start_cluster, turn_timings};
use crate::error::BenchError;
use crate::latency::Latencies;
use crate::measure::Bench;
use crate::meridian::{Region, connect};
use crate::plan::{Bound, PublishLoad, Topology};
use crate::text::{mib, ms};

const PACED_STREAM: &str = "paced";
const RATE: u64 = 2_000;
const TURNS: u64 = 8;
const NOISY_TENANT: &str = "noisy";
/// Ingress and egress quota, in bytes per second.
const QUOTA: u64 = 1 << 20;
const BATCH_BYTES: usize = 32 * 1024;
/// Number of the noisy tenant's publishers, each of which sends at the full quota. Half use streaming calls and half
/// unary calls.
const PUBLISHERS: usize = 10;
const READERS: usize = 64;

pub async fn measure(bench: &Bench<'_>, scale: Scale) -> Result<Vec<Figure>, BenchError> {
    let mut cluster = start_cluster(bench, Topology::SingleNode, "shared").await?;
    cluster.create_stream(PACED_STREAM).await?;
    create_noisy_tenant(&cluster.meridian()?.regions()[0]).await?;
    let (load, timings) =
        (PublishLoad { readers: 0, ..PublishLoad::paced(RATE) }, turn_timings(bench, scale, 1.0, 3.5));
    bench.send(&cluster, PACED_STREAM, load, timings).await?;
    let (mut turns, stored, mut noise_duration) = (Vec::new(), Arc::new(AtomicU64::new(0)), Duration::ZERO);
    for number in 0..scale.count(TURNS) {
        let mut pair = [0.0; 2];
        for index in run_order(number) {
            let region = &cluster.meridian()?.regions()[0];
            let mut noise =
                if index == 0 { spawn_noisy_clients(region, &stored).await? } else { JoinSet::new() };
            let published = bench.send(&cluster, PACED_STREAM, load, timings).await?;
            if let Some(result) = noise.try_join_next() {
                result??;
            }
            noise.shutdown().await;
            noise_duration += if index == 0 { timings.warm_up + timings.measured } else { Duration::ZERO };
            pair[index] = p99(&published.ack)?;
        }
        turns.push(pair);
    }
    cluster.shutdown().await?;
    let median_of = |value: fn(&[f64; 2]) -> f64| median(turns.iter().map(value));
    let stored = stored.load(Relaxed) as f64 / noise_duration.as_secs_f64();
    Ok(vec![Figure {
        label: format!(
            "p99 of an acknowledgement beside a tenant at ten times its quota, with {READERS} readers that take nothing, which stored {} MiB a second, \
             bursts included; beside that alone",
            mib(stored)
        ),
        ours: format!("{} ms", ms(median_of(|pair| pair[0]) as u64)),
        baseline: format!("{} ms", ms(median_of(|pair| pair[1]) as u64)),
        value: median_of(|pair| pair[0] / pair[1]),
        bound: Some(Bound::AtMost(1.2)),
    }])
}

fn p99(latencies: &Latencies) -> Result<f64, BenchError> {
    let quantiles = latencies.quantiles().ok_or_else(|| BenchError::other("nothing was acknowledged"))?;
    Ok(quantiles.p99.max(1) as f64)
}

fn stream() -> Option<StreamRef> {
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
    let (ingress_bytes_per_second, egress_bytes_per_second) = (Some(QUOTA), Some(QUOTA));
    let quota = Quota { ingress_bytes_per_second, egress_bytes_per_second, ..Quota::default() };
    admin.put_quota(Quota { tenant: NOISY_TENANT.to_owned(), ..quota }).await?;
    Ok(())
}

/// Returns a timer that ticks at the rate at which one batch per tick exactly uses up the quota.
fn pace() -> Interval {
    let mut pace = interval(Duration::from_secs_f64(BATCH_BYTES as f64 / QUOTA as f64));
    pace.set_missed_tick_behavior(MissedTickBehavior::Skip);
    pace
}

/// Spawns the noisy tenant's clients, each on its own connection. They exit only on error, and add their acknowledged
/// bytes to `stored_bytes`.
async fn spawn_noisy_clients(
    region: &Region,
    stored: &Arc<AtomicU64>,
) -> Result<JoinSet<Result<(), BenchError>>, BenchError> {
    let value = Some(Bytes::from(vec![7; BATCH_BYTES]));
    let mut batch = BatchBuilder::new(Codec::None);
    let to_error = |error| BenchError::other(format!("an event makes no batch: {error}"));
    batch.push(&Event { value: value.clone(), ..Event::default() }).map_err(to_error)?;
    let batch = v1::PublishBatchesRequest {
        stream: stream(),
        batch: batch.build().map_err(to_error)?,
        ..Default::default()
    };
    let events = vec![v1::Event { value, ..v1::Event::default() }];
    let call = v1::PublishRequest { stream: stream(), events, ..v1::PublishRequest::default() };
    let mut noise = JoinSet::new();
    for _ in 0..PUBLISHERS / 2 {
        let (mut client, batch, acknowledged) = (connect(region).await?, batch.clone(), stored.clone());
        noise.spawn(async move {
            let ((batches, receiver), mut pace) = (mpsc::channel(1), pace());
            let mut responses = client.publish_batches(ReceiverStream::new(receiver)).await?.into_inner();
            loop {
                tokio::select! {
                    // Drop the batch if the connection is not ready for it.
                    _ = pace.tick() => drop(batches.try_send(batch.clone())),
                    response = responses.message() => match response?.and_then(|response| response.result) {
                        Some(v1::publish_batches_response::Result::Published(_)) => {
                            acknowledged.fetch_add(BATCH_BYTES as u64, Relaxed);
                        }
                        _ => return Err(BenchError::other("a batch was refused, and not held back")),
                    },
                }
            }
        });
        let (mut client, call, acknowledged) = (connect(region).await?, call.clone(), stored.clone());
        noise.spawn(async move {
            let mut pace = pace();
            loop {
                pace.tick().await;
                match client.publish(call.clone()).await {
                    Ok(_) => _ = acknowledged.fetch_add(BATCH_BYTES as u64, Relaxed),
                    Err(status) if status.code() == tonic::Code::ResourceExhausted => {}
                    Err(status) => return Err(status.into()),
                }
            }
        });
    }
    for _ in 0..READERS {
        let start = v1::SubscribeStart { stream: stream(), ..v1::SubscribeStart::default() };
        let unread = connect(region).await?.read(start).await?;
        noise.spawn(async move {
            let _unread = unread;
            std::future::pending().await
        });
    }
    Ok(noise)
}
