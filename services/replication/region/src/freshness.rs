//! Determines whether this node's replica of a shard is up to date: it has every acknowledged frame, apart from those
//! in flight. The result is sent to the regions that mirror from this node, which cannot determine it themselves.

use std::collections::BTreeSet;
use std::sync::Weak;

use meridian_metadata::placement::majority_size;
use meridian_types::{NodeId, RegionName, ShardId};

use crate::region::Region;

impl Region {
    /// Whether this node has every acknowledged frame of `shard`, apart from frames still in flight to this node. False
    /// if unknown.
    pub(crate) fn has_all_acked_frames(&self, shard: ShardId) -> bool {
        let Some(host) = self.0.shard_host.get() else { return false };
        let (Some(replica), state) = (host.get(shard), self.placement()) else { return false };
        let Some(row) = state.shard(shard) else { return false };
        let progress = replica.progress();
        let leader = progress.followed_leader.map(|(leader, _)| leader);
        // Require a live majority of the replicas, because a leader cut off from the majority may have been deposed
        // without knowing.
        let live_member_count = row.members.iter().filter(|node| self.is_live(**node)).count();
        let is_caught_up = progress.is_caught_up
            && leader.is_none_or(|leader| self.is_live(leader))
            && live_member_count >= majority_size(&row.members);
        is_caught_up && (shard.origin == host.local_origin() || self.is_link_up_to_date(shard, leader))
    }

    /// Whether a mirrored shard's link is up to date with the origin. The link runs on `leader`, or on this node if
    /// that is `None`.
    fn is_link_up_to_date(&self, mirror: ShardId, leader: Option<NodeId>) -> bool {
        let links = self.0.links.get().and_then(Weak::upgrade);
        let Some(origin) = links.and_then(|links| links.origin_of(mirror)) else { return false };
        let regions =
            leader.map_or_else(|| self.up_to_date_regions(), |leader| self.up_to_date_regions_of(leader));
        regions.contains(&origin)
    }

    /// Returns the regions that this node's links mirror without a backlog.
    pub(crate) fn up_to_date_regions(&self) -> BTreeSet<RegionName> {
        self.0.links.get().and_then(Weak::upgrade).map(|links| links.up_to_date_regions()).unwrap_or_default()
    }
}
