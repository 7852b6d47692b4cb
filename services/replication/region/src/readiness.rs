//! Decides when a starting node is ready to serve requests.

use std::time::Duration;

use meridian_mirror::RegionPeers as _;
use meridian_shard::ShardHost;

use crate::region::Region;

const PLACEMENT_POLL_INTERVAL: Duration = Duration::from_millis(50);

impl Region {
    /// Waits until every shard that this region writes is ready on this node. A shard is ready if it is placed only on
    /// other nodes, or if its local replica leads, follows or is known to be damaged.
    ///
    /// A follower in the replica set must also have caught up. Otherwise readers would wrongly be told that they have
    /// reached the end of a lane.
    pub async fn wait_until_ready(&self, host: &ShardHost) {
        let local_origin_shards =
            host.all_shards().into_iter().filter(|shard| shard.id.origin == host.local_origin());
        for shard in local_origin_shards {
            let mut progress_rx = shard.watch_progress();
            // An erased shard is not placed anywhere, and never gets a leader again.
            while !self.is_placed_elsewhere(shard.id)
                && self.0.shard_catalog.may_store(&self.0.identity.region, shard.id)
            {
                let placement = self.placement();
                let is_member =
                    placement.shard(shard.id).is_some_and(|row| row.members.contains(&host.local_node()));
                let wait_for_ready = progress_rx.wait_for(|progress| {
                    let is_following =
                        progress.followed_leader.is_some() && (progress.is_caught_up || !is_member);
                    progress.accepts_writes || progress.is_in_doubt || is_following
                });
                // Stop waiting on a watch error too, because it means that the shard's task has ended and the node is
                // stopping.
                if tokio::time::timeout(PLACEMENT_POLL_INTERVAL, wait_for_ready).await.is_ok() {
                    break;
                }
            }
        }
    }
}
