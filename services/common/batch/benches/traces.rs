//! Measures the cost of tracing per batch: `cargo bench -p meridian-batch --bench traces`.
//!
//! Each result is compared with batch validation, the minimum work of any publish. The variants run in alternating
//! rounds.

use std::hint::black_box;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant, SystemTime};

use bytes::Bytes;
use meridian_batch::{
    BatchBuilder, BatchLimits, BatchStage, BatchStageTracer, Codec, CompletedBatchStage, Event,
    OptionalBatchStageTracer, find_trace_sampled_events, validate_and_fix_non_transactional,
};
use meridian_types::{Lane, Offset};

const BENCHMARK_ROUNDS: usize = 400;
/// The total number of events processed in one benchmark round.
const EVENTS_PER_ROUND: u32 = 6_400;

/// A stand-in for the node's trace queue that counts the bytes of each reported batch and discards it.
#[derive(Default)]
struct CountingTracer(AtomicU64);

impl BatchStageTracer for CountingTracer {
    fn record(&self, step: CompletedBatchStage) -> bool {
        self.0.fetch_add(step.batch.len() as u64, Ordering::Relaxed);
        true
    }
}

fn build_batch(events: u32) -> Bytes {
    let mut batch = BatchBuilder::new(Codec::None);
    let event = Event { key: Some("order-17".into()), value: Some(vec![7; 1024].into()), ..Event::default() };
    for _ in 0..events {
        batch.push(&event).expect("it fits");
    }
    batch.build().expect("a batch")
}

#[inline(never)]
fn validate_only(batch: &Bytes) -> u32 {
    validate_and_fix_non_transactional(batch.clone(), &BatchLimits::DEFAULT)
        .expect("the batch is valid")
        .1
        .event_count
}

/// Mimics a gateway's publish path: validates the batch and, if tracing is on, reports it to the tracer.
#[inline(never)]
fn publish(batch: &Bytes, traces: &OptionalBatchStageTracer) -> u32 {
    let (batch, info) =
        validate_and_fix_non_transactional(batch.clone(), &BatchLimits::DEFAULT).expect("the batch is valid");
    let traced_batch = traces.as_ref().map(|_| batch.clone());
    if let Some((traces, batch)) = traces.as_ref().zip(traced_batch) {
        traces.record(CompletedBatchStage {
            stage: BatchStage::Publish,
            lane: Lane::default(),
            base_offset: Offset(0),
            event_count: info.event_count,
            batch,
            first_traced_offset: Offset(0),
            min_traced_timestamp: None,
            started_at: SystemTime::now(),
            duration: Duration::ZERO,
            latency: None,
        });
    }
    info.event_count
}

fn time_per_batch(batch_count: u32, work: impl Fn() -> u32) -> Duration {
    let start = Instant::now();
    for _ in 0..batch_count {
        black_box(work());
    }
    start.elapsed() / batch_count
}

/// Returns the shortest of the measured times, because the longer measurements were disturbed by other processes.
fn fastest_time(times_per_variant: Vec<Duration>) -> Duration {
    times_per_variant.into_iter().min().unwrap_or_default()
}

fn main() {
    let (tracing_off, tracing_on): (OptionalBatchStageTracer, OptionalBatchStageTracer) =
        (None, Some(Arc::new(CountingTracer::default())));
    for events in [1, 64] {
        let (batch, batch_count) = (build_batch(events), EVENTS_PER_ROUND / events);
        let find_sampled = || {
            find_trace_sampled_events(&batch, &BatchLimits::DEFAULT, 128, |_, _| true)
                .map_or(0, |sampled_events| sampled_events.len() as u32)
        };
        let mut times_per_variant = [const { Vec::new() }; 4];
        for _ in 0..BENCHMARK_ROUNDS {
            times_per_variant[0].push(time_per_batch(batch_count, || validate_only(black_box(&batch))));
            times_per_variant[1]
                .push(time_per_batch(batch_count, || publish(black_box(&batch), black_box(&tracing_off))));
            times_per_variant[2]
                .push(time_per_batch(batch_count, || publish(black_box(&batch), black_box(&tracing_on))));
            times_per_variant[3].push(time_per_batch(batch_count, find_sampled));
        }
        let [baseline, tracing_off, tracing_on, find_sampled_time] = times_per_variant.map(fastest_time);
        let ratio_to_baseline = |time: Duration| time.as_secs_f64() / baseline.as_secs_f64();
        println!("a batch of {events} KiB, an event each: checked in {baseline:?}");
        println!(
            "  traces are off:                {tracing_off:?}, {:.3} of that",
            ratio_to_baseline(tracing_off)
        );
        println!(
            "  traces are on:                 {tracing_on:?}, {:.3} of that",
            ratio_to_baseline(tracing_on)
        );
        println!("  looking into it, on a thread:  {find_sampled_time:?}");
    }
}
