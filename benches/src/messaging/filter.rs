//! Measures the rate at which a subscription with a header filter scans a stream, compared with an unfiltered read.

use std::time::{Duration, Instant};

use meridian_sdk::{ConsumedEvent, ConsumerOptions, Event, Item};

use super::load::{SMALL_VALUE_BYTES, STREAM, publish_events, start_node};
use crate::error::BenchError;
use crate::figures::{BenchMeasurement, WorkloadScale};
use crate::measure::BenchRunner;
use crate::meridian::MeridianCluster;
use crate::pace::{EventGenerator, ValueHeader};
use crate::plan::{TargetBound, VALUE_BYTES};
use crate::results::median;
use crate::text::{format_count, format_number};

const TRIALS: u64 = 3;
const EVENT_COUNT_BY_VALUE_BYTES: [(usize, u64); 2] =
    [(VALUE_BYTES, 1_000_000), (SMALL_VALUE_BYTES, 2_000_000)];
/// The values of the header `type` that are filtered for, and their percentages of the events.
const FILTERED_TYPES: [(&str, u32); 2] = [("refund", 1), ("order", 50)];

/// Spreads each type over all keys, and therefore over all batches.
fn event_type(index: u64) -> &'static str {
    match (index + index / 1000) % 100 {
        0 => "refund",
        percentile if percentile.is_multiple_of(2) => "view",
        _ => "order",
    }
}

pub async fn measure(
    bench: &BenchRunner<'_>,
    scale: WorkloadScale,
    results: &mut Vec<BenchMeasurement>,
) -> Result<(), BenchError> {
    for (value_bytes, full_count) in EVENT_COUNT_BY_VALUE_BYTES {
        let (events, count) = (EventGenerator::new(value_bytes), scale.scale_count(full_count));
        let event_at = |index: u64| {
            let value = events.value(ValueHeader { index, scheduled_send_time: Duration::ZERO });
            Event::new(value).with_key(events.key(index)).with_header("type", event_type(index))
        };
        let cluster = start_node(bench).await?;
        Box::pin(publish_events(&cluster, count, None, event_at)).await?;
        let mut unfiltered_rates = Vec::new();
        let mut filtered_rates: [Vec<f64>; FILTERED_TYPES.len()] = Default::default();
        for _ in 0..scale.scale_count(TRIALS) {
            unfiltered_rates.push(Box::pin(scan_rate(&cluster, count, None)).await?);
            for ((wanted_type, _), rates) in FILTERED_TYPES.into_iter().zip(&mut filtered_rates) {
                rates.push(Box::pin(scan_rate(&cluster, count, Some(wanted_type))).await?);
            }
        }
        let baseline = median(unfiltered_rates).unwrap_or(f64::NAN);
        for ((_, percent), rates) in FILTERED_TYPES.into_iter().zip(filtered_rates) {
            let (rate, size) = (median(rates).unwrap_or(f64::NAN), format_count(value_bytes as u64));
            results.push(BenchMeasurement {
                label: format!("events of {size} B scanned per second by a header filter that matches {percent} %; unfiltered"),
                measured_text: format_number(rate),
                baseline_text: format_number(baseline),
                value_checked_against_target: rate / baseline,
                target_bound: Some(TargetBound::AtLeast(0.8)),
            });
        }
        cluster.shutdown().await?;
    }
    Ok(())
}

/// Reads a stream of `count` events to its end, and returns the events passed per second. Fails unless it receives
/// exactly the events of `wanted_type`.
async fn scan_rate(
    cluster: &MeridianCluster,
    count: u64,
    wanted_type: Option<&str>,
) -> Result<f64, BenchError> {
    let mut consumer = cluster.regions()[0].client.consumer(STREAM, ConsumerOptions::default())?;
    if let Some(wanted_type) = wanted_type {
        consumer = consumer.filter(format!("headers.type == {wanted_type:?}"));
    }
    let index_of = |event: ConsumedEvent| Some(ValueHeader::parse(&event.value?)?.index);
    let (started_at, mut indexes) = (Instant::now(), Vec::with_capacity(count as usize));
    loop {
        while let Some(event) = consumer.try_next() {
            indexes.extend(index_of(event));
        }
        match consumer.next().await? {
            Item::Event(event) => indexes.extend(index_of(event)),
            Item::Gap(gap) => return Err(BenchError::other(format!("offsets are missing: {gap:?}"))),
            Item::Mark(mark) if mark.caught_up => break,
            Item::Mark(_) => {}
        }
    }
    let rate = count as f64 / started_at.elapsed().as_secs_f64();
    indexes.sort_unstable();
    let expected = (0..count).filter(|index| wanted_type.is_none_or(|wanted| event_type(*index) == wanted));
    if !indexes.iter().copied().eq(expected) {
        let message =
            format!("the {} events read for type {wanted_type:?} are the wrong ones", indexes.len());
        return Err(BenchError::other(message));
    }
    Ok(rate)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn types_have_their_stated_percentages() {
        for (name, percent) in FILTERED_TYPES {
            assert_eq!(
                (0..10_000).filter(|index| event_type(*index) == name).count(),
                percent as usize * 100
            );
        }
    }
}
