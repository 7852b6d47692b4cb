//! Measures the recent rate at which each origin's shards receive events.

use std::collections::{BTreeMap, VecDeque};

use meridian_shard::ShardTotals;
use meridian_types::{ShardId, Timestamp};
use meridian_wire::v1::{Arrivals, Node, NodeWord, Rate};

const RATE_WINDOW_MS: u64 = 10_000;

/// Recent samples of each shard's event and byte totals.
#[derive(Debug, Default)]
pub struct IngestSamples(VecDeque<(Timestamp, BTreeMap<ShardId, ShardTotals>)>);

impl IngestSamples {
    /// Records a sample of all shards on this node.
    pub fn record(&mut self, now: Timestamp, totals: BTreeMap<ShardId, ShardTotals>) {
        self.0.push_back((now, totals));
        // Keep only one sample that is older than `RATE_WINDOW_MS`, as the start of the measurement.
        while self
            .0
            .get(1)
            .is_some_and(|(sampled_at, _)| now.0.saturating_sub(sampled_at.0) >= RATE_WINDOW_MS)
        {
            self.0.pop_front();
        }
    }

    /// Returns the combined ingest rate of `shards`, or `None` until there are two samples.
    pub fn rate(&self, shards: impl IntoIterator<Item = ShardId>) -> Option<Rate> {
        let ((start_time, start_totals), (end_time, end_totals)) = (self.0.front()?, self.0.back()?);
        let elapsed_ms = end_time.0.checked_sub(start_time.0).filter(|elapsed_ms| *elapsed_ms > 0)?;
        let (mut events, mut bytes) = (0, 0);
        for shard in shards {
            // A shard that is absent from the older sample started empty.
            let [start_totals, end_totals] =
                [start_totals, end_totals].map(|sample| sample.get(&shard).copied().unwrap_or_default());
            events += end_totals.event_count.saturating_sub(start_totals.event_count);
            bytes += end_totals.payload_bytes.saturating_sub(start_totals.payload_bytes);
        }
        let to_per_second_rate = |count: u64| count as f64 * 1_000.0 / elapsed_ms as f64;
        Some(Rate { events: to_per_second_rate(events), bytes: to_per_second_rate(bytes) })
    }
}

/// Sums the rates of a region's nodes by origin. Returns `None` if a node that may lead shards has not reported.
pub fn sum_ingest_rates(nodes: &[(Node, Option<NodeWord>)]) -> Option<BTreeMap<String, Rate>> {
    let mut rates_by_origin: BTreeMap<String, Rate> = BTreeMap::new();
    for (node, status) in nodes {
        let Some(Arrivals { by_origin }) = status.as_ref().and_then(|status| status.arrivals.as_ref()) else {
            let cannot_lead_shards = node.live == Some(false) || node.joined == Some(false) || node.joining;
            if cannot_lead_shards {
                continue;
            }
            return None;
        };
        for arrival in by_origin {
            let node_rate = arrival.rate.unwrap_or_default();
            let origin_rate = rates_by_origin.entry(arrival.origin.clone()).or_default();
            *origin_rate = Rate {
                events: origin_rate.events + node_rate.events,
                bytes: origin_rate.bytes + node_rate.bytes,
            };
        }
    }
    Some(rates_by_origin)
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
    fn rate_covers_last_ten_seconds() {
        let mut samples = IngestSamples::default();
        assert_eq!(samples.rate([shard(0)]), None);
        let make_totals = |events| ShardTotals { event_count: events, payload_bytes: 100 * events };
        for second in 0..60 {
            // 50 events per second for the first 40 seconds.
            let shard_totals =
                BTreeMap::from([(shard(0), make_totals(50 * second.min(40))), (shard(1), make_totals(7))]);
            samples.record(Timestamp(second * 1_000), shard_totals);
            let rate = samples.rate([shard(0), shard(1)]);
            let expected = match second {
                0 => None,
                1..=40 => Some(50.0),
                41..50 => Some(5.0 * (50 - second) as f64),
                _ => Some(0.0),
            };
            assert_eq!(rate.map(|rate| rate.events), expected, "{second}");
            assert!(samples.0.len() <= 11);
        }
        samples.record(Timestamp(60_000), BTreeMap::from([(shard(2), make_totals(30))]));
        assert_eq!(samples.rate([shard(2)]), Some(Rate { events: 3.0, bytes: 300.0 }), "a new one");
        assert_eq!(samples.rate([shard(0)]).unwrap().events, 0.0, "one that has gone");
    }

    #[test]
    fn sum_is_none_if_a_possible_leader_is_missing() {
        let node = |live_node| Node { live: live_node, joined: Some(true), ..Node::default() };
        let status_with_rate = |events| {
            let rate = Some(Rate { events, bytes: 0.0 });
            let by_origin = vec![Arrival { origin: "us".into(), rate }];
            Some(NodeWord { arrivals: Some(Arrivals { by_origin }), ..NodeWord::default() })
        };
        let us_rate = |nodes: &[(Node, Option<NodeWord>)]| Some(sum_ingest_rates(nodes)?["us"].events);
        let (live_node, dead_node) = (node(Some(true)), node(Some(false)));
        assert_eq!(
            us_rate(&[
                (live_node.clone(), status_with_rate(3.0)),
                (live_node.clone(), status_with_rate(4.0))
            ]),
            Some(7.0)
        );
        assert_eq!(
            us_rate(&[(live_node.clone(), status_with_rate(3.0)), (dead_node, None)]),
            Some(3.0),
            "others lead what it led"
        );
        for unreported in [live_node.clone(), node(None)] {
            assert_eq!(us_rate(&[(live_node.clone(), status_with_rate(3.0)), (unreported, None)]), None);
        }
        let old_release_report = Some(NodeWord::default());
        assert_eq!(
            us_rate(&[(live_node.clone(), status_with_rate(3.0)), (live_node, old_release_report)]),
            None
        );
    }
}
