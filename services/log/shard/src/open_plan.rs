//! Decides how to recover a shard's log when the shard is opened. It compares the frames found in the volume with the
//! last applied frame in the index.
//!
//! The plan says which frames are quarantined (not served until repaired), in doubt, replayed or discarded. An applied
//! frame is never treated as lost, because it was committed and its effects are in the index.

use meridian_storage::{FrameLocation, RecoveredShard, RecoveredVolume, SeqRanges};
use meridian_types::{Incarnation, LeaderEpoch, Origin, Seq, ShardId};

/// Makes a sealed replica apply its frames up to `seq` when it opens. A region restore must have listed that seq for this
/// node. Without the seal, the log may differ from the one that the restore saw, and nothing changes.
pub fn keep_sealed_frames(volume: &mut RecoveredVolume, shard: ShardId, seq: Seq) {
    if volume
        .epoch_promises
        .get(&shard)
        .is_some_and(|promise| Some(promise.epoch) == shard.origin.seal_epoch())
        && let Some(recovered) = volume.shards.get_mut(&shard)
    {
        recovered.applied_seq = recovered.applied_seq.max(seq);
    }
}

/// The recovery actions needed to open a shard.
#[derive(Debug, Default)]
pub struct ShardOpenPlan {
    /// Applied frames that are damaged. They are not served until they are repaired.
    pub damaged_seqs: SeqRanges,
    /// The first seq from which frames may be missing or stale. See [`crate::Replica::mark_in_doubt_from`].
    pub doubt_start_seq: Option<Seq>,
    /// Whether damage may have destroyed the record of an election promise. See
    /// [`crate::Replica::set_epoch_promise_maybe_lost`].
    pub epoch_promise_maybe_lost: bool,
    /// The frames in the volume that are not yet applied to the index, in order.
    pub frames_to_replay: Vec<(Seq, FrameLocation)>,
    /// The seq from which the shard's frames must be truncated, or `None` if all are kept.
    pub first_seq_to_discard: Option<Seq>,
    /// A description of the damage, for log messages.
    pub damage_reason: Option<&'static str>,
}

impl ShardOpenPlan {
    /// Plans the opening of a shard that is applied up to `applied`.
    ///
    /// `has_hidden_damage` means that the volume has a damaged area with unknown contents. `is_past_incarnation` is the
    /// result of [`ShardOpenPlan::is_past_incarnation`].
    pub fn new(
        recovered: Option<&RecoveredShard>,
        applied: Seq,
        has_hidden_damage: bool,
        is_past_incarnation: bool,
    ) -> Self {
        let mut plan = Self::default();
        match recovered {
            Some(recovered) => plan.add_recovered_shard(recovered, applied, is_past_incarnation),
            None if applied > Seq::ZERO => {
                plan.damaged_seqs.insert(Seq::ZERO.next()..=applied);
                plan.mark_in_doubt_from(
                    applied.next(),
                    "this shard's data is missing from the disk, although the node's index lists the shard",
                );
            }
            None if has_hidden_damage => {
                plan.mark_in_doubt_from(
                    Seq::ZERO.next(),
                    "the volume is damaged, and this shard may have lost all of its data on this node",
                );
            }
            None => {}
        }
        plan
    }

    /// Returns whether the shard belongs to an incarnation before a restore of this region, and this disk has not been
    /// opened since that restore.
    ///
    /// The replica's promised epoch shows whether the disk has been opened since, because a replica must promise a new
    /// epoch before it accepts frames. All frames accepted since the restore were committed.
    pub fn is_past_incarnation(shard: ShardId, local_origin: Origin, promised_epoch: LeaderEpoch) -> bool {
        let next_incarnation =
            Origin { incarnation: Incarnation(shard.origin.incarnation.0.saturating_add(1)), ..shard.origin };
        shard.origin.is_past(local_origin) && promised_epoch <= next_incarnation.epochs_after()
    }

    fn add_recovered_shard(&mut self, recovered: &RecoveredShard, applied: Seq, is_past_incarnation: bool) {
        let recovered_end_seq = recovered.end_seq;
        for range in &recovered.missing_seqs {
            self.damaged_seqs.insert(*range.start()..=applied.min(*range.end()));
        }
        // If unapplied frames are missing, the frames after the gap must not be applied. Mark the log as untrustworthy
        // from the gap on.
        if let Some(range) = recovered.missing_seqs.iter().find(|range| *range.end() > applied) {
            let from = (*range.start()).max(applied.next());
            self.mark_in_doubt_from(from, "the volume is damaged: frames of this shard are missing");
        }
        if recovered_end_seq < applied {
            self.damaged_seqs.insert(recovered_end_seq.next()..=applied);
            for (seq, _) in &recovered.moved_frames {
                self.damaged_seqs.remove(*seq..=*seq);
            }
            self.mark_in_doubt_from(
                applied.next(),
                "the end of the shard's log is lost: some indexed frames are missing from the disk",
            );
        }
        if let Some(from) = recovered.first_in_doubt_seq {
            // The damage may hide acknowledged frames, so mark the replica as in doubt. Appending to its log could
            // make the log diverge from the other replicas.
            let from = from.max(applied.next());
            self.mark_in_doubt_from(
                from,
                "the volume is damaged, and this shard may have lost frames on this node",
            );
        }
        if recovered.epoch_promise_maybe_lost {
            self.epoch_promise_maybe_lost = true;
            self.damage_reason.get_or_insert(
                "the volume is damaged, and this replica may have lost its leader election vote",
            );
        }
        if let Some(from) = recovered.recorded_doubt_start_seq {
            self.mark_in_doubt_from(
                from,
                "this replica may have lost data before the node last stopped, and has not caught up \
                 with its leader yet",
            );
        }
        if is_past_incarnation {
            // Discard the unapplied frames: after a restore they cannot be proven committed, so they must not reach
            // another region (invariant 4 in docs/internals/invariants.md). Any such frames that another region
            // already has are mirrored back to this region. Take the higher of the applied positions in the volume and
            // the index, because the index may lag.
            let highest_applied_seq = recovered.applied_seq.max(applied);
            self.frames_to_replay = recovered
                .unapplied_frames
                .iter()
                .copied()
                .take_while(|(seq, _)| *seq <= highest_applied_seq)
                .collect();
            self.first_seq_to_discard =
                (recovered_end_seq > highest_applied_seq).then_some(highest_applied_seq.next());
        } else {
            self.frames_to_replay.clone_from(&recovered.unapplied_frames);
        }
    }

    /// Marks the log as untrustworthy from `seq` on, because the frame there is unreadable or does not follow its
    /// predecessor.
    pub fn mark_log_broken_at(&mut self, seq: Seq) {
        self.mark_in_doubt_from(
            seq,
            "the shard's log is damaged: all data after the damaged position is quarantined",
        );
    }

    fn mark_in_doubt_from(&mut self, from: Seq, reason: &'static str) {
        self.doubt_start_seq =
            Some(self.doubt_start_seq.map_or(from, |existing_from| existing_from.min(from)));
        self.damage_reason.get_or_insert(reason);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn recovered_shard(frames: std::ops::RangeInclusive<u64>) -> RecoveredShard {
        let header = crate::tests_support::tick_frame(*frames.end()).header;
        let location = FrameLocation { file_number: 1, byte_offset: 4096, len: 100 };
        RecoveredShard {
            last_header: Some(header),
            end_seq: header.seq,
            unapplied_frames: frames.map(|seq| (Seq(seq), location)).collect(),
            ..RecoveredShard::default()
        }
    }

    fn damaged_ranges(plan: &ShardOpenPlan) -> Vec<(u64, u64)> {
        plan.damaged_seqs.iter().map(|range| (range.start().0, range.end().0)).collect()
    }

    #[test]
    fn quarantines_applied_damage_and_distrusts_unapplied_damage() {
        let shard_with_gap = RecoveredShard { missing_seqs: vec![Seq(2)..=Seq(3)], ..recovered_shard(6..=9) };
        let plan_below_mark = ShardOpenPlan::new(Some(&shard_with_gap), Seq(5), false, false);
        assert_eq!(
            (
                damaged_ranges(&plan_below_mark),
                plan_below_mark.doubt_start_seq,
                plan_below_mark.frames_to_replay.len()
            ),
            (vec![(2, 3)], None, 4)
        );
        let shard_with_gap = RecoveredShard { missing_seqs: vec![Seq(4)..=Seq(7)], ..recovered_shard(6..=9) };
        let plan_across_mark = ShardOpenPlan::new(Some(&shard_with_gap), Seq(5), false, false);
        assert_eq!(
            (damaged_ranges(&plan_across_mark), plan_across_mark.doubt_start_seq),
            (vec![(4, 5)], Some(Seq(6)))
        );
    }

    #[test]
    fn in_doubt_range_starts_at_lowest_affected_seq() {
        let shard_damaged_twice = RecoveredShard {
            missing_seqs: vec![Seq(8)..=Seq(8)],
            first_in_doubt_seq: Some(Seq(4)),
            ..recovered_shard(4..=9)
        };
        assert_eq!(
            ShardOpenPlan::new(Some(&shard_damaged_twice), Seq(3), true, false).doubt_start_seq,
            Some(Seq(4))
        );
    }

    #[test]
    fn past_incarnation_is_discarded_only_once() {
        let origin = |incarnation| Origin { incarnation: Incarnation(incarnation), ..Origin::default() };
        let shard = ShardId { origin: origin(2), ..ShardId::default() };
        let first_epoch_of = |incarnation| origin(incarnation).epochs_after().next();
        for (local_origin, epoch, is_past_incarnation) in [
            (2, first_epoch_of(2), false),
            (3, first_epoch_of(2), true),
            (3, LeaderEpoch(0), true),
            (3, first_epoch_of(3), false),
            (4, first_epoch_of(3), false),
            (4, first_epoch_of(2), true),
        ] {
            assert_eq!(
                ShardOpenPlan::is_past_incarnation(shard, origin(local_origin), epoch),
                is_past_incarnation,
                "{local_origin} {epoch:?}"
            );
        }
    }

    #[test]
    fn hidden_damage_and_recorded_doubt_put_log_in_doubt() {
        let maybe_damaged_shard = RecoveredShard {
            first_in_doubt_seq: Some(Seq(3)),
            recorded_doubt_start_seq: Some(Seq(7)),
            ..recovered_shard(6..=9)
        };
        assert_eq!(
            ShardOpenPlan::new(Some(&maybe_damaged_shard), Seq(5), true, false).doubt_start_seq,
            Some(Seq(6))
        );
        let shard_with_doubt =
            RecoveredShard { recorded_doubt_start_seq: Some(Seq(7)), ..recovered_shard(6..=9) };
        assert_eq!(
            ShardOpenPlan::new(Some(&shard_with_doubt), Seq(5), false, false).doubt_start_seq,
            Some(Seq(7))
        );
        let short_log_plan = ShardOpenPlan::new(Some(&recovered_shard(1..=3)), Seq(5), false, false);
        assert_eq!(
            (damaged_ranges(&short_log_plan), short_log_plan.doubt_start_seq),
            (vec![(4, 5)], Some(Seq(6)))
        );
        assert_eq!(ShardOpenPlan::new(None, Seq::ZERO, true, false).doubt_start_seq, Some(Seq(1)));
        assert_eq!(ShardOpenPlan::new(None, Seq::ZERO, false, false).doubt_start_seq, None);
        assert_eq!(damaged_ranges(&ShardOpenPlan::new(None, Seq(4), false, false)), [(1, 4)]);
    }

    /// A frame that was lost to damage has been rewritten, and the log was truncated after that frame. No later frame
    /// can therefore be missing.
    #[test]
    fn truncated_log_is_not_in_doubt() {
        let location = FrameLocation { file_number: 1, byte_offset: 4096, len: 100 };
        let shard_with_moved_frame = RecoveredShard {
            end_seq: Seq(1),
            moved_frames: vec![(Seq(1), location)],
            ..RecoveredShard::default()
        };
        assert_eq!(
            ShardOpenPlan::new(Some(&shard_with_moved_frame), Seq(1), true, false).doubt_start_seq,
            None
        );
        let short_log_plan = RecoveredShard { end_seq: Seq::ZERO, ..shard_with_moved_frame };
        assert_eq!(
            ShardOpenPlan::new(Some(&short_log_plan), Seq(1), true, false).doubt_start_seq,
            Some(Seq(2))
        );
    }

    #[test]
    fn only_a_sealed_replica_keeps_the_frames_that_a_restore_lists() {
        let shard = crate::tests_support::TEST_SHARD;
        let next_origin = Origin { incarnation: Incarnation(2), ..shard.origin };
        for (epoch, first_discarded) in [(LeaderEpoch(3), 6), (shard.origin.seal_epoch().unwrap(), 9)] {
            let mut volume = RecoveredVolume::default();
            volume.shards.insert(shard, recovered_shard(6..=9));
            let promise =
                meridian_storage::EpochPromise { shard, epoch, boot_count: meridian_types::Boot(1) };
            volume.epoch_promises.insert(shard, promise);
            keep_sealed_frames(&mut volume, shard, Seq(8));
            let is_past = ShardOpenPlan::is_past_incarnation(shard, next_origin, epoch);
            let plan = ShardOpenPlan::new(volume.shards.get(&shard), Seq(5), false, is_past);
            assert_eq!(plan.first_seq_to_discard, Some(Seq(first_discarded)));
        }
    }

    #[test]
    fn past_incarnation_keeps_only_applied_frames() {
        let past_plan = ShardOpenPlan::new(Some(&recovered_shard(6..=9)), Seq(5), false, true);
        assert_eq!(
            (past_plan.frames_to_replay.len(), past_plan.first_seq_to_discard, past_plan.doubt_start_seq),
            (0, Some(Seq(6)), None)
        );
        assert_eq!(
            ShardOpenPlan::new(Some(&recovered_shard(4..=5)), Seq(5), false, true).first_seq_to_discard,
            None
        );
        let with_applied_mark =
            |applied| RecoveredShard { applied_seq: Seq(applied), ..recovered_shard(6..=9) };
        let plan_with_applied = |applied| {
            let plan = ShardOpenPlan::new(Some(&with_applied_mark(applied)), Seq(5), false, true);
            (
                plan.frames_to_replay.iter().map(|(seq, _)| seq.0).collect::<Vec<_>>(),
                plan.first_seq_to_discard,
            )
        };
        assert_eq!(
            plan_with_applied(8),
            (vec![6, 7, 8], Some(Seq(9))),
            "the volume knows what the index forgot"
        );
        assert_eq!(plan_with_applied(9), (vec![6, 7, 8, 9], None));
        assert_eq!(plan_with_applied(4), (vec![], Some(Seq(6))));
    }
}
