//! Looks at what this node and its region do, all the time: so the last hour is there as soon as somebody asks.

use std::collections::BTreeMap;
use std::time::Duration;

use meridian_types::NodeId;

use crate::admin::Admin;
use crate::operate::overview::far_regions::ask_node;
use crate::operate::overview::own_region::region_now;
use meridian_overview::SAMPLED_EVERY_MS;
use meridian_reads::own_replicas::blocking;

/// How often it is looked what the shards took in.
const LOOK_EVERY: Duration = Duration::from_secs(1);
/// How long a neighbour may take to hand on the region's past.
const HAND_ON_WITHIN: Duration = Duration::from_secs(3);

/// Takes samples for ever.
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
        // As soon as it serves somebody, a node that starts takes its first.
        if sampled != Some(number) && sample(&admin, number * SAMPLED_EVERY_MS).await {
            sampled = Some(number);
        }
    }
}

/// After a restart the region's past is still known to its other nodes.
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

/// Whether the region could say something.
async fn sample(admin: &Admin, at_ms: u64) -> bool {
    let Ok(word) = region_now(admin).await else { return false };
    admin.reads().world_notes().history.lock().note(at_ms, &word);
    true
}
