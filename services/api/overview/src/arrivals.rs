//! Measures the recent rate at which each origin's shards receive events.

use std::collections::{BTreeMap, VecDeque};

use meridian_shard::Totals;
use meridian_types::{ShardId, Timestamp};
use meridian_wire::v1::{Arrivals, Node, NodeWord, Rate};

const OVER_MS: u64 = 10_000;

/// Recent samples of each shard's event and byte totals.
#[derive(Debug, Default)]
pub struct ArrivalLooks(VecDeque<(Timestamp, BTreeMap<ShardId, Totals>)>);

impl ArrivalLooks {
    /// Records a sample of all shards on this node.
    pub fn note(&mut self, now: Timestamp, totals: BTreeMap<ShardId, Totals>) {
        self.0.push_back((now, totals));
        // Keep only one sample that is older than the window.
        while self.0.get(1).is_some_and(|(at, _)| now.0.saturating_sub(at.0) >= OVER_MS) {
            self.0.pop_front();
        }
    }

    /// Returns the combined ingest rate of `shards`, or `None` until there are two samples.
    pub fn of(&self, shards: impl IntoIterator<Item = ShardId>) -> Option<Rate> {
        let ((from, before), (to, after)) = (self.0.front()?, self.0.back()?);
        let passed = to.0.checked_sub(from.0).filter(|passed| *passed > 0)?;
        let (mut events, mut bytes) = (0, 0);
        for shard in shards {
            // A shard that is absent from the older sample started empty.
            let [before, after] = [before, after].map(|look| look.get(&shard).copied().unwrap_or_default());
            events += after.events.saturating_sub(before.events);
            bytes += after.bytes.saturating_sub(before.bytes);
        }
        let each_second = |count: u64| count as f64 * 1_000.0 / passed as f64;
        Some(Rate { events: each_second(events), bytes: each_second(bytes) })
    }
}

/// Sums the rates of a region's nodes by origin. Returns `None` if a node that may lead shards has not reported.
pub fn arrivals_together(nodes: &[(Node, Option<NodeWord>)]) -> Option<BTreeMap<String, Rate>> {
    let mut all: BTreeMap<String, Rate> = BTreeMap::new();
    for (node, word) in nodes {
        let Some(Arrivals { by_origin }) = word.as_ref().and_then(|word| word.arrivals.as_ref()) else {
            let leads_nothing = node.live == Some(false) || node.joined == Some(false) || node.joining;
            if leads_nothing {
                continue;
            }
            return None;
        };
        for arrival in by_origin {
            let more = arrival.rate.unwrap_or_default();
            let rate = all.entry(arrival.origin.clone()).or_default();
            *rate = Rate { events: rate.events + more.events, bytes: rate.bytes + more.bytes };
        }
    }
    Some(all)
}

#[cfg(test)]
mod tests {
    use meridian_types::ShardNo;
    use meridian_wire::v1::Arrival;

    use super::*;

    fn shard(no: u16) -> ShardId {
        ShardId { no: ShardNo(no), ..ShardId::default() }
    }

    #[test]
    fn what_came_in_the_last_ten_seconds_counts() {
        let mut looks = ArrivalLooks::default();
        assert_eq!(looks.of([shard(0)]), None);
        let totals = |events| Totals { events, bytes: 100 * events };
        for second in 0..60 {
            // 50 events per second for the first 40 seconds.
            let held = BTreeMap::from([(shard(0), totals(50 * second.min(40))), (shard(1), totals(7))]);
            looks.note(Timestamp(second * 1_000), held);
            let rate = looks.of([shard(0), shard(1)]);
            let expected = match second {
                0 => None,
                1..=40 => Some(50.0),
                41..50 => Some(5.0 * (50 - second) as f64),
                _ => Some(0.0),
            };
            assert_eq!(rate.map(|rate| rate.events), expected, "{second}");
            assert!(looks.0.len() <= 11);
        }
        looks.note(Timestamp(60_000), BTreeMap::from([(shard(2), totals(30))]));
        assert_eq!(looks.of([shard(2)]), Some(Rate { events: 3.0, bytes: 300.0 }), "a new one");
        assert_eq!(looks.of([shard(0)]).unwrap().events, 0.0, "one that has gone");
    }

    #[test]
    fn a_sum_is_whole_or_is_none() {
        let node = |live| Node { live, joined: Some(true), ..Node::default() };
        let says = |events| {
            let rate = Some(Rate { events, bytes: 0.0 });
            let by_origin = vec![Arrival { origin: "us".into(), rate }];
            Some(NodeWord { arrivals: Some(Arrivals { by_origin }), ..NodeWord::default() })
        };
        let us = |nodes: &[(Node, Option<NodeWord>)]| Some(arrivals_together(nodes)?["us"].events);
        let (live, dead) = (node(Some(true)), node(Some(false)));
        assert_eq!(us(&[(live.clone(), says(3.0)), (live.clone(), says(4.0))]), Some(7.0));
        assert_eq!(us(&[(live.clone(), says(3.0)), (dead, None)]), Some(3.0), "others lead what it led");
        for silent in [live.clone(), node(None)] {
            assert_eq!(us(&[(live.clone(), says(3.0)), (silent, None)]), None);
        }
        let older = Some(NodeWord::default());
        assert_eq!(us(&[(live.clone(), says(3.0)), (live, older)]), None);
    }
}
