//! Merges the responses of a lane watch on another node.

use std::collections::BTreeSet;

use meridian_types::{Lane, ShardId};
use meridian_wire::{ApiError, v1};
use tonic::Status;

/// Pending updates from a node whose lanes are being watched. Updates are merged, so their total size is bounded by the
/// number of lanes.
#[derive(Debug, Default)]
pub struct LaneUpdates {
    /// Shards that the node has confirmed that it serves. Any lane of these shards may have new events, even if the
    /// lane is not in `appended_lanes`.
    pub served_shards: BTreeSet<ShardId>,
    /// Shards that the node does not serve.
    pub unserved_shards: BTreeSet<ShardId>,
    /// Lanes with new events.
    pub appended_lanes: BTreeSet<Lane>,
    /// Whether the connection was lost.
    pub is_disconnected: bool,
}

impl LaneUpdates {
    pub(crate) fn merge(&mut self, response: &v1::WatchLanesResponse) -> Result<(), Status> {
        let to_status = |error: meridian_wire::WireError| Status::from(ApiError::from(error));
        for shard in &response.here {
            let shard = ShardId::try_from(shard).map_err(to_status)?;
            self.unserved_shards.remove(&shard);
            self.served_shards.insert(shard);
        }
        for shard in &response.not_here {
            let shard = ShardId::try_from(shard).map_err(to_status)?;
            self.served_shards.remove(&shard);
            self.unserved_shards.insert(shard);
        }
        for lane in &response.grown {
            self.appended_lanes.insert(Lane::try_from(lane).map_err(to_status)?);
        }
        Ok(())
    }
}
