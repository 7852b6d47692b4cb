//! Caches the leader of each shard in the region. The highest reported epoch wins, so a lagging node cannot revert an
//! entry.

use std::collections::HashMap;

use meridian_types::{
    Incarnation, LeaderEpoch, NodeId, Origin, Partition, RegionId, ShardNo, ShardRange, StreamId,
};
use meridian_wire::v1::{GetTopologyResponse, ListShardsResponse, Stream};

/// The leader of each shard that one region writes as the origin.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct ShardLeaderCache {
    /// The region's current origin (its ID and incarnation) and its number of shards.
    origin_and_shard_count: Option<(Origin, u16)>,
    leaders: HashMap<ShardNo, (LeaderEpoch, Option<NodeId>)>,
    /// The shards of each stream that has its own shard set, instead of using the region's default shards.
    stream_shards: HashMap<StreamId, ShardRange>,
}

impl ShardLeaderCache {
    /// Applies a node's report. `shards` is `None` if the node's release does not report shard leaders.
    pub(crate) fn update(&mut self, topology: &GetTopologyResponse, shards: Option<&ListShardsResponse>) {
        let origin_and_shard_count = parse_origin_and_shard_count(topology);
        if self.origin_and_shard_count != origin_and_shard_count {
            (self.origin_and_shard_count, self.leaders) = (origin_and_shard_count, HashMap::new());
        }
        let (Some((origin, _)), Some(shards)) = (origin_and_shard_count, shards) else { return };
        for row in &shards.shards {
            let (Some(row_origin), Ok(number)) = (&row.origin, u16::try_from(row.number)) else { continue };
            if (row_origin.region, row_origin.incarnation)
                != (u32::from(origin.region.0), u32::from(origin.incarnation.0))
            {
                continue;
            }
            let reported_leader = (LeaderEpoch(row.epoch), row.leader.map(NodeId));
            let cached_leader = self.leaders.entry(ShardNo(number)).or_insert(reported_leader);
            if reported_leader.0 > cached_leader.0
                || (reported_leader.0 == cached_leader.0 && cached_leader.1.is_none())
            {
                *cached_leader = reported_leader;
            }
        }
    }

    /// Records a stream's shards. After a move, outdated ones only cost an extra hop.
    pub(crate) fn record_stream_shards(&mut self, stream: &Stream) {
        let shards = stream.shards.and_then(|shards| {
            let (first, count) = (u16::try_from(shards.first).ok()?, u16::try_from(shards.count).ok()?);
            first.checked_add(count.checked_sub(1)?).map(|_| ShardRange { first, count })
        });
        self.stream_shards.remove(&StreamId(stream.id));
        self.stream_shards.extend(shards.map(|shards| (StreamId(stream.id), shards)));
    }

    /// The node that leads the shard of a partition.
    pub(crate) fn leader(&self, stream: StreamId, partition: Partition) -> Option<NodeId> {
        let (_, count) = self.origin_and_shard_count?;
        let shards = self.stream_shards.get(&stream).copied().unwrap_or(ShardRange { first: 0, count });
        self.leaders.get(&shards.shard_of(stream, partition))?.1
    }
}

fn parse_origin_and_shard_count(topology: &GetTopologyResponse) -> Option<(Origin, u16)> {
    let local_region = topology.regions.iter().find(|local_region| local_region.name == topology.region)?;
    let region = RegionId(u16::try_from(local_region.id).ok()?);
    let incarnation = Incarnation(u16::try_from(local_region.incarnation).ok()?);
    let shard_count = u16::try_from(local_region.shards).ok().filter(|shard_count| *shard_count > 0)?;
    Some((Origin { region, incarnation }, shard_count))
}

#[cfg(test)]
mod tests {
    use meridian_wire::v1;

    use super::*;

    const STREAM: StreamId = StreamId(1);

    fn topology(incarnation: u32) -> GetTopologyResponse {
        let region = v1::Region { id: 1, name: "us".into(), incarnation, shards: 1, ..Default::default() };
        GetTopologyResponse { region: "us".into(), regions: vec![region], ..GetTopologyResponse::default() }
    }

    fn shard_list(region: u32, epoch: u32, leader: Option<u32>) -> ListShardsResponse {
        let origin = Some(v1::Origin { region, incarnation: 1 });
        let shard = v1::Shard { origin, number: 0, epoch, leader, ..v1::Shard::default() };
        ListShardsResponse { shards: vec![shard], ..ListShardsResponse::default() }
    }

    #[test]
    fn routes_stream_to_the_leaders_of_its_own_shards() {
        let (mut routes, mut shards) = (ShardLeaderCache::default(), shard_list(1, 1, Some(1)));
        shards.shards.push(v1::Shard { number: 1024, leader: Some(2), ..shards.shards[0].clone() });
        let range = Some(v1::ShardRange { first: 1024, count: 1 });
        routes.record_stream_shards(&Stream { id: 9, shards: range, ..Stream::default() });
        routes.update(&topology(1), Some(&shards));
        let leaders = [STREAM, StreamId(9)].map(|stream| routes.leader(stream, Partition(0)));
        assert_eq!(leaders, [Some(NodeId(1)), Some(NodeId(2))]);
    }

    #[test]
    fn keeps_leader_reported_with_highest_epoch() {
        let mut routes = ShardLeaderCache::default();
        let leader_id_in = |routes: &ShardLeaderCache| routes.leader(STREAM, Partition(0)).map(|node| node.0);
        assert_eq!(leader_id_in(&routes), None);
        routes.update(&topology(1), Some(&shard_list(1, 3, Some(1))));
        assert_eq!(leader_id_in(&routes), Some(1));
        routes.update(&topology(1), Some(&shard_list(1, 2, Some(2))));
        assert_eq!(leader_id_in(&routes), Some(1), "that node is behind");
        routes.update(&topology(1), Some(&shard_list(1, 4, None)));
        assert_eq!(leader_id_in(&routes), None, "an election is under way");
        routes.update(&topology(1), Some(&shard_list(1, 4, Some(3))));
        assert_eq!(leader_id_in(&routes), Some(3));
        routes.update(&topology(1), Some(&shard_list(1, 4, None)));
        assert_eq!(leader_id_in(&routes), Some(3), "a stale report is ignored");
        routes.update(&topology(1), Some(&shard_list(2, 9, Some(2))));
        assert_eq!(leader_id_in(&routes), Some(3), "that is a copy of another region's shard");
        routes.update(&topology(1), None);
        assert_eq!(leader_id_in(&routes), Some(3));
        routes.update(&topology(2), None);
        assert_eq!(leader_id_in(&routes), None, "a new incarnation resets the routes");
    }
}
