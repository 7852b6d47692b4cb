//! Records the metrics history for the cluster overview. Samples this node and its region continuously, so that the
//! last 24 hours are always available.

use std::collections::BTreeMap;
use std::time::Duration;

use meridian_types::NodeId;

use crate::admin::Admin;
use crate::operate::overview::local_region::current_region_report;
use crate::operate::overview::remote_regions::query_region_via_node;
use meridian_overview::SAMPLE_INTERVAL_MS;
use meridian_reads::local_replicas::run_blocking;

/// Interval at which the shards' ingest totals are read.
const INGEST_TOTALS_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Timeout for fetching the region's history from another node.
const METRICS_HISTORY_FETCH_TIMEOUT: Duration = Duration::from_secs(3);

/// Samples the node and the region periodically. Never returns.
pub async fn run_overview_sampler(admin: Admin) {
    fetch_metrics_history_from_peer(&admin).await;
    let mut ticker = tokio::time::interval(INGEST_TOTALS_POLL_INTERVAL);
    ticker.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    let (mut last_disk_period, mut last_region_period) = (None, None);
    loop {
        ticker.tick().await;
        let totals_by_shard: BTreeMap<_, _> =
            admin.shard_host().all_shards().iter().map(|shard| (shard.id, shard.progress().totals)).collect();
        let overview = admin.reads().overview_state();
        overview.ingest_samples.lock().record(overview.now(), totals_by_shard);
        let sample_period_number = admin.clock().now().0 / SAMPLE_INTERVAL_MS;
        if last_disk_period.replace(sample_period_number) != Some(sample_period_number) {
            sample_disk_usage(&admin).await;
        }
        // If sampling the region's status fails, retry on every tick, so that a starting node takes its first sample
        // as soon as the node is ready.
        if last_region_period != Some(sample_period_number)
            && record_region_sample(&admin, sample_period_number * SAMPLE_INTERVAL_MS).await
        {
            last_region_period = Some(sample_period_number);
        }
    }
}

/// Reloads the region's metrics history after this node restarts, by fetching the history from another node of the
/// region.
async fn fetch_metrics_history_from_peer(admin: &Admin) {
    let local_region_name = admin.local_node().region.as_str();
    let region_nodes = admin.nodes_to_wire().into_iter().filter(|node| node.region == local_region_name);
    for node in region_nodes.filter(|node| node.id != admin.local_node().node.0) {
        let query = query_region_via_node(admin, NodeId(node.id), 0);
        if let Ok(Ok(mut report)) = tokio::time::timeout(METRICS_HISTORY_FETCH_TIMEOUT, query).await {
            let sample_count = report.region.as_ref().map_or(0, |region| region.history.len());
            tracing::debug!(node = node.id, sample_count, "loaded the metrics history from another node");
            admin.reads().overview_state().history.lock().take_samples_from(&mut report);
            return;
        }
    }
}

async fn sample_disk_usage(admin: &Admin) {
    let node = admin.reads().clone();
    let result =
        run_blocking(move || Ok((node.node_info().disk_usage(), node.shard_host().stored_bytes()))).await;
    match result {
        Ok((Ok(disk), stored_bytes)) => {
            let overview = admin.reads().overview_state();
            overview.disk_samples.lock().record_sample(overview.now(), disk, stored_bytes);
        }
        Ok((Err(error), _)) => tracing::debug!(%error, "failed to read disk usage"),
        Err(error) => tracing::debug!(%error, "the disk usage task failed"),
    }
}

/// Adds the region's current report to the history. Returns false if there is no report.
async fn record_region_sample(admin: &Admin, at_ms: u64) -> bool {
    let Ok(report) = current_region_report(admin).await else { return false };
    admin.reads().overview_state().history.lock().record(at_ms, &report);
    true
}
