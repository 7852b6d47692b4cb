//! Chooses the stream to move off a busy shard, and its new number of shards.

use std::collections::BTreeMap;

use meridian_types::{NodeId, Partition, ShardNo, StreamId, shard_of};
use meridian_wire::v1;
use meridian_wire::v1::get_balance_response::State;

const MAX_LOAD_PERCENT: u32 = 120;
/// A shard below this rate is not worth a copy.
const MIN_BYTES_PER_SECOND: u64 = 4 << 20;
/// A move must lower the highest rate of a shard by this much.
const MIN_RELIEF_PERCENT: u64 = 25;
/// A move may copy at most as many of the shard's bytes as it diverts in this time.
const PAYBACK_SECONDS: u64 = 7 * 24 * 3600;
const MAX_SHARD_COUNT: u16 = 128;
const MAX_DISK_PERCENT: u64 = 70;

/// A stream's part of the busy shard.
#[derive(Clone, Debug, Default)]
pub struct StreamLoad {
    pub is_movable: bool,
    /// Number of shards over which the stream's partitions are hashed now.
    pub shard_count: u16,
    /// Number of the stream's lanes in all shards and regions.
    pub total_lane_count: u64,
    /// Bytes per second of each lane in the shard.
    pub rates: Vec<(Partition, u64)>,
    pub retained_bytes: u64,
}

impl StreamLoad {
    fn rate(&self) -> u64 {
        self.rates.iter().map(|(_, rate)| rate).sum()
    }

    fn highest_rate_over(&self, stream: StreamId, shard_count: u16) -> u64 {
        let mut rates: BTreeMap<ShardNo, u64> = BTreeMap::new();
        for (partition, rate) in &self.rates {
            *rates.entry(shard_of(stream, *partition, shard_count)).or_default() += rate;
        }
        rates.into_values().max().unwrap_or(0)
    }

    /// Assumes that the stream's other lanes are as large as these.
    fn copied_bytes(&self) -> u64 {
        (self.retained_bytes / self.rates.len().max(1) as u64).saturating_mul(self.total_lane_count)
    }
}

/// Whether `node` is the region's busiest, and no leader or replica move can bring it near the mean.
pub fn is_overloaded(status: &v1::GetBalanceResponse, node: NodeId) -> bool {
    let busiest = status.nodes.iter().max_by_key(|load| load.load_percent);
    status.state() == State::Balanced
        && busiest.is_some_and(|load| {
            load.node == node.0
                && load.load_percent > MAX_LOAD_PERCENT
                && load.write_bytes_per_second >= MIN_BYTES_PER_SECOND
        })
}

/// Returns the bytes that every node of the region has room for.
pub fn room_for_copy(status: &v1::GetBalanceResponse) -> u64 {
    let room = |load: &v1::NodeLoad| {
        (load.used_bytes.saturating_add(load.free_bytes) / 100 * MAX_DISK_PERCENT)
            .saturating_sub(load.used_bytes)
    };
    status.nodes.iter().map(room).min().unwrap_or(0)
}

/// Returns the move that leaves the lowest peak rate, then the one that copies least, with the fewest shards.
pub fn choose_move(streams: &BTreeMap<StreamId, StreamLoad>, room_bytes: u64) -> Option<(StreamId, u16)> {
    let total_rate = Some(streams.values().map(StreamLoad::rate).sum::<u64>())
        .filter(|rate| *rate >= MIN_BYTES_PER_SECOND)?;
    let mut candidates = Vec::new();
    for (&stream, load) in
        streams.iter().filter(|(_, load)| load.is_movable && load.copied_bytes() < room_bytes)
    {
        // A multiple of the count only splits shards, so lanes that are apart stay apart.
        for count in [2, 4].map(|factor| load.shard_count.saturating_mul(factor)) {
            let peak_rate = load.highest_rate_over(stream, count).max(total_rate - load.rate());
            let relief = total_rate - peak_rate;
            if count <= MAX_SHARD_COUNT
                && relief * 100 >= total_rate * MIN_RELIEF_PERCENT
                && load.retained_bytes / PAYBACK_SECONDS <= relief
            {
                candidates.push((peak_rate, load.copied_bytes(), count, stream));
            }
        }
    }
    candidates.into_iter().min().map(|(_, _, count, stream)| (stream, count))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn stream(mib_per_second: &[u64], retained_bytes: u64) -> StreamLoad {
        let rates: Vec<_> = (0..).map(Partition).zip(mib_per_second.iter().map(|rate| rate << 20)).collect();
        StreamLoad {
            is_movable: true,
            shard_count: 1,
            total_lane_count: rates.len() as u64,
            rates,
            retained_bytes,
        }
    }

    fn choose(streams: &[StreamLoad], room_bytes: u64) -> Option<(u64, u16)> {
        let streams = (1..).map(StreamId).zip(streams.iter().cloned()).collect();
        choose_move(&streams, room_bytes).map(|(stream, count)| (stream.0, count))
    }

    #[test]
    fn moves_the_smaller_of_two_busy_streams_or_splits_a_wide_one() {
        assert_eq!(choose(&[stream(&[10], 900), stream(&[10], 100)], 1_000), Some((2, 2)));
        assert_eq!(choose(&[stream(&[1; 64], 0)], 1_000), Some((1, 4)));
    }

    #[test]
    fn makes_no_move_that_is_useless_or_too_costly() {
        let fixed = || StreamLoad { is_movable: false, ..stream(&[10], 0) };
        for (reason, streams, room_bytes) in [
            ("one lane dominates", [stream(&[50], 0), stream(&[5], 0)], 1),
            ("the shard is quiet", [stream(&[1], 0), stream(&[1], 0)], 1),
            ("both have moved before", [fixed(), fixed()], 1),
            ("the copy does not fit", [fixed(), stream(&[10], 100)], 99),
            ("the history is too long", [fixed(), stream(&[10], 1 << 50)], u64::MAX),
            ("too many shards", [fixed(), StreamLoad { shard_count: 128, ..stream(&[10], 0) }], 1),
        ] {
            assert_eq!(choose(&streams, room_bytes), None, "{reason}");
        }
    }

    #[test]
    fn only_the_busiest_node_acts_and_only_when_nothing_else_moves() {
        let load = |node, load_percent| v1::NodeLoad {
            node,
            load_percent,
            write_bytes_per_second: 1 << 30,
            ..v1::NodeLoad::default()
        };
        let mut status =
            v1::GetBalanceResponse { nodes: vec![load(1, 150), load(2, 130)], ..Default::default() };
        for state in [State::Balanced, State::Moving, State::Waiting, State::Paused] {
            status.set_state(state);
            assert_eq!(
                [1, 2].map(|node| is_overloaded(&status, NodeId(node))),
                [state == State::Balanced, false]
            );
        }
    }
}
