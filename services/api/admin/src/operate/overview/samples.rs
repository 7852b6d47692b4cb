//! Looks at what this node and its region do, all the time: so the last hour is there as soon as somebody asks.

use std::collections::BTreeMap;
use std::time::Duration;

use meridian_types::NodeId;

use crate::gateway::Gateway;
use crate::region::own_replicas::blocking;
use crate::world::SAMPLED_EVERY_MS;

/// How often it is looked what the shards took in.
const LOOK_EVERY: Duration = Duration::from_secs(1);
/// How long a neighbour may take to hand on the region's past.
const HAND_ON_WITHIN: Duration = Duration::from_secs(3);

impl Gateway {
    /// Takes samples for ever.
    pub async fn keep_samples(self) {
        self.take_over_past().await;
        let mut looks = tokio::time::interval(LOOK_EVERY);
        looks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        let (mut looked, mut sampled) = (None, None);
        loop {
            looks.tick().await;
            let totals: BTreeMap<_, _> =
                self.host().all().iter().map(|shard| (shard.id, shard.progress().totals)).collect();
            let notes = self.world_notes();
            notes.arrivals.lock().note(notes.now(), totals);
            let number = self.clock().now().0 / SAMPLED_EVERY_MS;
            if looked.replace(number) != Some(number) {
                self.look_at_disk().await;
            }
            // As soon as it serves somebody, a node that starts takes its first.
            if sampled != Some(number) && self.sample(number * SAMPLED_EVERY_MS).await {
                sampled = Some(number);
            }
        }
    }

    /// After a restart the region's past is still known to its other nodes.
    async fn take_over_past(&self) {
        let home = self.me().region.as_str();
        let others = self.node_rows().into_iter().filter(|node| node.region == home);
        for node in others.filter(|node| node.id != self.me().node.0) {
            let asked = self.ask_node(NodeId(node.id), 0);
            if let Ok(Ok(mut word)) = tokio::time::timeout(HAND_ON_WITHIN, asked).await {
                let samples = word.region.as_ref().map_or(0, |region| region.history.len());
                tracing::debug!(
                    node = node.id,
                    samples,
                    "received the last hour of history from another node"
                );
                self.world_notes().history.lock().take_up(&mut word);
                return;
            }
        }
    }

    async fn look_at_disk(&self) {
        let gateway = self.clone();
        let looked =
            blocking(move || Ok((gateway.surroundings().disk(), gateway.host().stored_bytes()))).await;
        match looked {
            Ok((Ok(disk), events)) => {
                let notes = self.world_notes();
                notes.disk.lock().note(notes.now(), disk, events);
            }
            Ok((Err(error), _)) => tracing::debug!(%error, "failed to read disk usage"),
            Err(error) => tracing::debug!(%error, "the disk usage task failed"),
        }
    }

    /// Whether the region could say something.
    async fn sample(&self, at_ms: u64) -> bool {
        let Ok(word) = self.region_now().await else { return false };
        self.world_notes().history.lock().note(at_ms, &word);
        true
    }
}
