//! Tracks which shards of the region's past incarnations are replicated again after a restore.
//!
//! A retry of a recovered batch is acknowledged without a write, so a shard accepts no publishes until a majority has
//! its past incarnations. The restore entry gives only a lower bound on their length, because they may have been
//! written after the survey. Heartbeats give the rest: a node that has restarted no longer writes them.

use std::collections::BTreeMap;

use meridian_driver::LeaderReport;
use meridian_types::{Origin, Seq, ShardId};
use parking_lot::RwLock;

/// The seq up to which each past shard was replicated. It is set once, so that frames that turn up later do not
/// interrupt publishing.
#[derive(Debug, Default)]
pub(crate) struct ReplicatedPastShards(RwLock<BTreeMap<ShardId, Seq>>);

impl ReplicatedPastShards {
    /// Records a leader's report. `surviving_seq` returns the shard's last frame that is known to survive.
    pub fn record(&self, local_origin: Origin, report: LeaderReport, surviving_seq: impl FnOnce() -> Seq) {
        // The majority of a leader from before the restore can include lost disks.
        if !report.shard.origin.is_past(local_origin)
            || report.epoch <= local_origin.epochs_after()
            || self.0.read().contains_key(&report.shard)
        {
            return;
        }
        let seq = surviving_seq();
        if report.durable_seq >= seq {
            self.0.write().insert(report.shard, seq);
        }
    }

    /// Whether both a majority and a replica that has applied `applied_seq` have the surviving frames.
    ///
    /// The record is lost in a restart. `successor_has_events` tells whether the current incarnation's shard has
    /// accepted a publish, which proves that a majority had the frames. The past shard then needs no leader.
    pub fn is_recovered(
        &self,
        shard: ShardId,
        applied_seq: Seq,
        successor_has_events: impl FnOnce() -> bool,
    ) -> bool {
        let replicated_seq = self.0.read().get(&shard).copied();
        replicated_seq.map_or_else(successor_has_events, |seq| applied_seq >= seq)
    }
}

#[cfg(test)]
mod tests {
    use meridian_types::{Incarnation, LeaderEpoch, RegionId, ShardNo};

    use super::*;

    #[test]
    fn shard_with_events_does_not_wait_again_after_a_restart() {
        let (shards, shard) = (ReplicatedPastShards::default(), ShardId::default());
        assert!(shards.is_recovered(shard, Seq(9), || true));
        assert!(!shards.is_recovered(shard, Seq(9), || false));
        shards.0.write().insert(shard, Seq(10));
        assert!(!shards.is_recovered(shard, Seq(9), || true), "a lagging replica cannot deduplicate");
    }

    #[test]
    fn past_shard_is_recovered_once_a_new_majority_has_it() {
        let shard = ShardId { origin: Origin::first(RegionId(1)), no: ShardNo(0) };
        let local_origin = Origin { incarnation: Incarnation(2), ..shard.origin };
        let new_epoch = local_origin.epochs_after().next();
        let shards = ReplicatedPastShards::default();
        for (epoch, durable, surviving, expected) in [
            (LeaderEpoch(1), 9, 9, false),
            (new_epoch, 8, 9, false),
            (new_epoch, 9, 9, true),
            (new_epoch, 12, 12, true),
        ] {
            let report = LeaderReport {
                shard,
                epoch,
                has_committed_in_epoch: true,
                durable_seq: Seq(durable),
                caught_up_learner: None,
            };
            shards.record(local_origin, report, || Seq(surviving));
            assert_eq!(shards.is_recovered(shard, Seq(9), || false), expected, "{report:?}");
            assert!(!shards.is_recovered(shard, Seq(8), || false), "a lagging replica cannot deduplicate");
        }
    }
}
