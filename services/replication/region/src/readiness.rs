//! When a node that has started may take requests.

use std::time::Duration;

use meridian_mirror::Neighbours as _;
use meridian_shard::ShardHost;

use crate::region::Region;

/// How often it is looked where the shards are placed.
const LOOK: Duration = Duration::from_millis(50);

impl Region {
    /// Waits until every shard at home has a place, and each that has one here leads, or follows, or is known to be damaged. A member
    /// that follows is to have all that was acknowledged while it was away: readers here would be told that they have read to
    /// the end.
    pub async fn until_ready(&self, host: &ShardHost) {
        let home = host.all().into_iter().filter(|shard| shard.id.origin == host.home());
        for shard in home {
            let mut watch = shard.watch();
            while !self.is_placed_elsewhere(shard.id) {
                let state = self.placement();
                let is_member = state.shard(shard.id).is_some_and(|row| row.members.contains(&host.me()));
                let settled = watch.wait_for(|shown| {
                    let follows = shown.follows.is_some() && (shown.level || !is_member);
                    shown.ready || shown.damaged || follows
                });
                // An error means that the task has ended: the node is stopping.
                if tokio::time::timeout(LOOK, settled).await.is_ok() {
                    break;
                }
            }
        }
    }
}
