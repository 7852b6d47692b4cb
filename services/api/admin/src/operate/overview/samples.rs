//! Continuously samples this node and its region, so that the last hour of history is always available.

use std::collections::BTreeMap;
use std::time::Duration;

use meridian_types::NodeId;

use crate::admin::Admin;
use crate::operate::overview::far_regions::ask_node;
use crate::operate::overview::own_region::region_now;
use meridian_overview::SAMPLED_EVERY_MS;
use meridian_reads::own_replicas::blocking;

/// Interval at which the shards' ingest totals are read.
const LOOK_EVERY: Duration = Duration::from_secs(1);
/// Timeout for fetching the region's history from another node.
const HAND_ON_WITHIN: Duration = Duration::from_secs(3);

/// Samples the node and the region periodically. Never returns.
pub async fn keep_samples(admin: Admin) {
    take_over_past(&admin).await;
    let mut looks = tokio::time::interval(LOOK_EVERY);
    looks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    let (mut looked, mut sampled) = (None, None);
    loop {
        looks.tick().await;
        let totals: BTreeMap<_, _> =
            admin.host().all().iter().map(|shard| (shard.id, shard.progress().totals)).collect();
        let notes = admin.reads().world_notes();
        notes.arrivals.lock().note(notes.now(), totals);
        let number = admin.clock().now().0 / SAMPLED_EVERY_MS;
        if looked.replace(number) != Some(number) {
            look_at_disk(&admin).await;
        }
        // Retried on every tick, so that a starting node takes its first sample as soon as it is ready.
        if sampled != Some(number) && sample(&admin, number * SAMPLED_EVERY_MS).await {
            sampled = Some(number);
        }
    }
}

/// Fetches the region's history from another of its nodes after a restart.
async fn take_over_past(admin: &Admin) {
    let home = admin.me().region.as_str();
    let others = admin.node_rows().into_iter().filter(|node| node.region == home);
    for node in others.filter(|node| node.id != admin.me().node.0) {
        let asked = ask_node(admin, NodeId(node.id), 0);
        if let Ok(Ok(mut word)) = tokio::time::timeout(HAND_ON_WITHIN, asked).await {
            let samples = word.region.as_ref().map_or(0, |region| region.history.len());
            tracing::debug!(node = node.id, samples, "received the last hour of history from another node");
            admin.reads().world_notes().history.lock().take_up(&mut word);
            return;
        }
    }
}

async fn look_at_disk(admin: &Admin) {
    let node = admin.reads().clone();
    let looked = blocking(move || Ok((node.surroundings().disk(), node.host().stored_bytes()))).await;
    match looked {
        Ok((Ok(disk), events)) => {
            let notes = admin.reads().world_notes();
            notes.disk.lock().note(notes.now(), disk, events);
        }
        Ok((Err(error), _)) => tracing::debug!(%error, "failed to read disk usage"),
        Err(error) => tracing::debug!(%error, "the disk usage task failed"),
    }
}

/// Adds the region's current report to the history. Returns false if there is no report.
async fn sample(admin: &Admin, at_ms: u64) -> bool {
    let Ok(word) = region_now(admin).await else { return false };
    admin.reads().world_notes().history.lock().note(at_ms, &word);
    true
}
