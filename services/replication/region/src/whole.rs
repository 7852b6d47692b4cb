//! Whether this node has all of a shard that was acknowledged, but for what is on its way: other regions ask, who cannot know.

use std::collections::BTreeSet;
use std::sync::Weak;

use meridian_metadata::placement::majority;
use meridian_types::{NodeId, RegionName, ShardId};

use crate::region::Region;

impl Region {
    /// See the module. False also where this node cannot know.
    pub(crate) fn is_whole(&self, shard: ShardId) -> bool {
        let Some(host) = self.0.host.get() else { return false };
        let (Some(replica), state) = (host.get(shard), self.placement()) else { return false };
        let Some(row) = state.shard(shard) else { return false };
        let progress = replica.progress();
        let leader = progress.follows.map(|(leader, _)| leader);
        // A leader that is cut off from most of the others may have been deposed without having heard of it.
        let in_reach = row.members.iter().filter(|node| self.is_live(**node)).count();
        let is_level = progress.level
            && leader.is_none_or(|leader| self.is_live(leader))
            && in_reach >= majority(&row.members);
        is_level && (shard.origin == host.home() || self.is_brought(shard, leader))
    }

    /// Whether the link that brings a copy, here or to the node that leads it, has all of its origin.
    fn is_brought(&self, copy: ShardId, leader: Option<NodeId>) -> bool {
        let links = self.0.links.get().and_then(Weak::upgrade);
        let Some(origin) = links.and_then(|links| links.origin_of(copy)) else { return false };
        let abreast = leader.map_or_else(|| self.abreast(), |leader| self.abreast_of(leader));
        abreast.contains(&origin)
    }

    /// The regions whose events this node's links bring as they come.
    pub(crate) fn abreast(&self) -> BTreeSet<RegionName> {
        self.0.links.get().and_then(Weak::upgrade).map(|links| links.abreast()).unwrap_or_default()
    }
}
