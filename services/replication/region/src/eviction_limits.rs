//! Tells the cleaner which events the region's bucket holds, and which ones regions without a bucket still need.
//!
//! Such a region could never fill a gap. Mirrors wait for it too, because it fetches from them while the origin is down.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use meridian_metadata::catalog::Catalog;
use meridian_mirror::{DurableMark, DurableMarks};
use meridian_shard::LaneEviction;
use meridian_types::home::ORDER_PARTITION;
use meridian_types::mutant::NodeMutant;
use meridian_types::{Hlc, Lane, LeaderEpoch, NodeId, Offset, Origin, ShardId, StreamId};

use crate::log_copies::survey_logs;
use crate::mirror_floor::min_mirrored_seq_in;
use crate::region::Region;
use crate::tier_coverage::tiered_or_expired_ranges;

const SURVEY_INTERVAL: Duration = Duration::from_secs(2);
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Clone)]
pub struct EvictionLimits {
    local_origin: Origin,
    /// Whether this node has found its bucket to be the one that the catalog describes.
    is_bucket_verified: Arc<AtomicBool>,
    /// The links' reports on the shards of this origin.
    reported_marks: Arc<DurableMarks>,
    /// The survey results for all other shards.
    surveyed_marks: Arc<DurableMarks>,
}

impl EvictionLimits {
    pub fn new(local_origin: Origin, reported_marks: Arc<DurableMarks>) -> Self {
        Self {
            local_origin,
            is_bucket_verified: Arc::default(),
            reported_marks,
            surveyed_marks: Arc::default(),
        }
    }

    /// Returns the limits for each uploaded lane. Empty unless the stream is tiered in this region.
    pub fn of_stream(&self, catalog: &Catalog, stream: StreamId) -> BTreeMap<Lane, LaneEviction> {
        let (region, mut evictions) = (self.local_origin.region, BTreeMap::new());
        if !self.is_bucket_verified.load(Ordering::Relaxed) {
            return evictions;
        }
        let Some(tier) = catalog.tiers().get(stream, region) else { return evictions };
        let Some(policy) = catalog.tiering_policy(stream, region) else { return evictions };
        let mut max_seqs = BTreeMap::new();
        for (&lane, summary) in &tier.lanes {
            let Some(shard) = catalog.shard_of(lane) else { continue };
            // An order lane has no eras, so a repaired mirror notices that its tier is replaced only from the records.
            let waits_for_all = lane.partition == ORDER_PARTITION && shard.origin == self.local_origin;
            let max_seq = *max_seqs.entry((shard, waits_for_all)).or_insert_with(|| {
                let marks = if shard.origin == self.local_origin {
                    &self.reported_marks
                } else {
                    &self.surveyed_marks
                };
                min_mirrored_seq_in(catalog, shard, &marks.marks_for_shard(shard), |other| {
                    waits_for_all || catalog.tiers().store_id(other).is_none()
                })
            });
            let uploaded = tiered_or_expired_ranges(catalog, lane, region);
            let mut eviction = LaneEviction { policy, uploaded, last_hlc: summary.last_hlc, max_seq };
            if NodeMutant::EvictBeforeUpload.is_enabled() {
                eviction.uploaded.push(summary.end..Offset(u64::MAX));
                eviction.last_hlc = Hlc(u64::MAX);
            }
            evictions.insert(lane, eviction);
        }
        evictions
    }

    /// Allows eviction while `is_bucket_verified`, and asks the regions without a bucket how far they have the shards
    /// that this region mirrors. Never returns.
    pub async fn run(self, region: Region, is_bucket_verified: impl Fn() -> bool) {
        loop {
            tokio::time::sleep(SURVEY_INTERVAL).await;
            self.is_bucket_verified.store(is_bucket_verified(), Ordering::Relaxed);
            let Some(cluster) = region.0.cluster.get() else { continue };
            let catalog = cluster.catalog.state();
            let Some((nodes, shards)) = self.plan_survey(&catalog) else { continue };
            let unfenced: Vec<_> = shards.into_iter().map(|shard| (shard, LeaderEpoch(0))).collect();
            let survey = Box::pin(survey_logs(&region, cluster, nodes, &unfenced, 0, RESPONSE_TIMEOUT)).await;
            for (shard, copies) in survey.copies {
                for (node, copy) in copies {
                    let Some(row) = catalog.node(node).and_then(|node| catalog.region(node.region)) else {
                        continue;
                    };
                    let mark = DurableMark {
                        seq: copy.committed_seq.min(copy.end.seq),
                        incarnation_and_epoch: (row.incarnation.0.into(), LeaderEpoch(0)),
                        ..DurableMark::default()
                    };
                    self.surveyed_marks.record_report(shard, &row.name, mark);
                }
            }
        }
    }

    fn plan_survey(&self, catalog: &Catalog) -> Option<(Vec<NodeId>, BTreeSet<ShardId>)> {
        let nodes = catalog.nodes().filter(|node| catalog.tiers().store_id(node.region).is_none());
        let nodes: Vec<NodeId> = nodes.map(|node| node.id).collect();
        if nodes.is_empty() {
            return None;
        }
        let lanes = catalog.tiers().in_region(self.local_origin.region).flat_map(|tier| tier.lanes.keys());
        let shards: BTreeSet<ShardId> = lanes
            .filter_map(|lane| catalog.shard_of(*lane))
            .filter(|shard| shard.origin != self.local_origin)
            .collect();
        (!shards.is_empty()).then_some((nodes, shards))
    }
}

#[cfg(test)]
mod tests {
    use meridian_types::{RegionId, Seq};

    use super::*;
    use crate::tests_support::{TIERED_LANE, build_tiered_catalog, region_name, restrict, upload};

    #[test]
    fn origin_and_mirrors_wait_for_regions_without_a_bucket() {
        let mut catalog = build_tiered_catalog();
        let shard = catalog.shard_of(TIERED_LANE).unwrap();
        let [us, eu] = [1, 2].map(|id| EvictionLimits::new(Origin::first(RegionId(id)), Arc::default()));
        upload(&mut catalog, 1, 0..10);
        upload(&mut catalog, 2, 0..10);
        for limits in [&us, &eu] {
            assert!(limits.of_stream(&catalog, TIERED_LANE.stream).is_empty(), "the bucket is not verified");
            limits.is_bucket_verified.store(true, Ordering::Relaxed);
        }
        let max_seqs = |catalog: &Catalog| {
            [&us, &eu].map(|limits| limits.of_stream(catalog, TIERED_LANE.stream)[&TIERED_LANE].max_seq.0)
        };
        assert_eq!(max_seqs(&catalog), [0, 0]);
        assert_eq!(eu.plan_survey(&catalog), Some((vec![NodeId(3)], [shard].into())));
        let mark =
            |seq| DurableMark { seq, incarnation_and_epoch: (1, LeaderEpoch(0)), ..Default::default() };
        us.reported_marks.record_report(shard, &region_name("ap"), mark(Seq(7)));
        eu.surveyed_marks.record_report(shard, &region_name("ap"), mark(Seq(5)));
        assert_eq!(max_seqs(&catalog), [7, 5]);
        upload(&mut catalog, 3, 0..0);
        assert_eq!(max_seqs(&catalog), [u64::MAX; 2]);
        assert_eq!(eu.plan_survey(&catalog), None);
        restrict(&mut catalog, &["eu"]);
        assert_eq!(max_seqs(&catalog), [u64::MAX; 2], "a stalled move must not fill the disks");
    }
}
