//! Runs log compaction on this node, for one stream at a time.

use std::collections::BTreeMap;
use std::time::Duration;

use meridian_gateway::Gateway;
use meridian_reads::residency::stores_stream;
use meridian_types::StreamId;
use tokio::time::{Instant, sleep};

use crate::key_table::KeyTableBudget;
use crate::order_records::compact_order_lanes;
use crate::pass::compact_stream;

const HORIZON_POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How often a stream whose horizon has not advanced is checked for new or repaired frames before it.
const MIN_RECHECK_INTERVAL: Duration = Duration::from_secs(5);
/// Limits those checks to 100 per second.
const RECHECK_INTERVAL_PER_STREAM: Duration = Duration::from_millis(10);
/// Retry delays double for this many failures, after which the stream's error is logged as a warning.
const MAX_BACKOFF_STEPS: u32 = 5;
const MIN_RETRY_DELAY: Duration = Duration::from_millis(500);

/// The result of a stream's last pass.
#[derive(Default)]
struct LastAttempt {
    generation: u64,
    consecutive_failures: u32,
    next_attempt_at: Option<Instant>,
}

/// Applies the catalog's horizons to this node's lanes. Never returns.
pub async fn run_compactor(gateway: Gateway, key_table: KeyTableBudget) {
    let mut attempts: BTreeMap<StreamId, LastAttempt> = BTreeMap::new();
    loop {
        sleep(HORIZON_POLL_INTERVAL).await;
        if !gateway.is_ready() {
            continue;
        }
        let streams = local_streams_with_horizon(&gateway);
        attempts.retain(|stream, _| streams.binary_search(stream).is_ok());
        let recheck_interval = MIN_RECHECK_INTERVAL.max(RECHECK_INTERVAL_PER_STREAM * streams.len() as u32);
        for stream in streams {
            compact_if_due(
                &gateway,
                &key_table,
                stream,
                attempts.entry(stream).or_default(),
                recheck_interval,
            )
            .await;
        }
        let failing_count = attempts.values().filter(|attempt| attempt.consecutive_failures > 0).count();
        gateway.metrics().log_compaction_failing_streams.set(failing_count as i64);
    }
}

/// Includes streams whose policy has changed back, so that all their replicas end with the same events. Sorted.
fn local_streams_with_horizon(gateway: &Gateway) -> Vec<StreamId> {
    let (catalog, region) = (gateway.catalog().state(), gateway.shard_host().local_origin().region);
    let rows =
        catalog.compaction_horizons().filter_map(|horizon| catalog.stream(horizon.compact_before.stream));
    let mut streams: Vec<_> =
        rows.filter(|row| stores_stream(&catalog, region, row)).map(|row| row.id).collect();
    streams.sort_unstable();
    streams
}

async fn compact_if_due(
    gateway: &Gateway,
    key_table: &KeyTableBudget,
    stream: StreamId,
    last: &mut LastAttempt,
    recheck_interval: Duration,
) {
    let (catalog, started_at) = (gateway.catalog().state(), Instant::now());
    let (Some(row), Some(horizon)) = (catalog.stream(stream), catalog.compaction_horizon(stream)) else {
        return;
    };
    let has_new_work = horizon.generation != last.generation && last.consecutive_failures == 0;
    if !has_new_work && last.next_attempt_at.is_some_and(|due_at| started_at < due_at) {
        return;
    }
    let mut result = compact_stream(gateway, key_table, horizon).await;
    if result.is_ok() && horizon.generation != last.generation {
        result = Box::pin(compact_order_lanes(gateway, horizon)).await;
    }
    let delay = match result {
        Ok(()) => {
            (last.generation, last.consecutive_failures) = (horizon.generation, 0);
            recheck_interval
        }
        Err(error) => {
            let backoff = MIN_RETRY_DELAY * (1 << last.consecutive_failures.min(MAX_BACKOFF_STEPS));
            last.consecutive_failures += 1;
            if last.consecutive_failures > MAX_BACKOFF_STEPS && last.consecutive_failures.is_power_of_two() {
                tracing::warn!(stream = %row.name, %error, "log compaction keeps failing on this node");
            } else {
                tracing::debug!(stream = %row.name, %error, "log compaction will be retried");
            }
            // A stream that fails slowly leaves at least as much time to the others.
            backoff.max(started_at.elapsed())
        }
    };
    last.next_attempt_at = Some(Instant::now() + delay);
}
