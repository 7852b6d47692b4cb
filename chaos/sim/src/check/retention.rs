//! Checks that retention deletes no event too early. No replica may lack an event that the retention policies of all
//! regions still keep, and checkpoints must describe the deleted frames correctly.

use std::collections::BTreeMap;

use meridian_shard::LaneRetention;
use meridian_storage::{DroppedFrameRun, Frame, FrameKind};
use meridian_types::{Lane, Offset, Partition, ShardId, StreamId, Timestamp};

use super::reference::ReferenceLog;

#[derive(Debug)]
struct CommittedBatch {
    base_offset: Offset,
    next_offset: Offset,
    payload_bytes: u64,
    appended_at: Timestamp,
}

/// Tracks which events of each lane may have been deleted.
#[derive(Debug, Default)]
pub struct RetentionChecker {
    lane_batches: BTreeMap<Lane, Vec<CommittedBatch>>,
    /// First offset of each lane that every region still retains. Any replica may lack earlier events, because it may
    /// have copied the lane from a region that deleted them.
    first_retained_offsets: BTreeMap<Lane, Offset>,
}

impl RetentionChecker {
    /// Records the next committed frame.
    pub fn record_commit(&mut self, frame: &Frame) {
        let header = &frame.header;
        if header.kind == FrameKind::Events {
            self.lane_batches.entry(header.lane()).or_default().push(CommittedBatch {
                base_offset: header.base_offset,
                next_offset: header.next_offset(),
                payload_bytes: u64::from(header.payload_len),
                appended_at: header.hlc.time(),
            });
        }
    }

    /// Advances the lane's `retained_from` past the events that `policy` lets a node delete. `end` is the lane's end
    /// offset and `now` is the node's clock.
    pub fn apply_policy(&mut self, lane: Lane, policy: &LaneRetention, end: Offset, now: Timestamp) {
        let (mut retention_start, mut newer_bytes) = (end, 0);
        let batches = self.lane_batches.get(&lane).map(Vec::as_slice).unwrap_or_default();
        for batch in batches.iter().rev().filter(|batch| batch.next_offset <= end) {
            let is_within_max_age = policy
                .max_age
                .is_none_or(|age| u128::from(batch.appended_at.0) + age.as_millis() > u128::from(now.0));
            let is_within_size_limit =
                policy.max_retained_bytes.is_none_or(|max_bytes| newer_bytes < max_bytes);
            let trim_offset =
                policy.trim_cursor.as_ref().map(|cursor| cursor.next(lane.origin, lane.partition));
            if !is_within_max_age
                || !is_within_size_limit
                || trim_offset.is_some_and(|trim_offset| batch.next_offset <= trim_offset)
            {
                break;
            }
            (retention_start, newer_bytes) = (batch.base_offset, newer_bytes + batch.payload_bytes);
        }
        let retained_from = self.first_retained_offsets.entry(lane).or_default();
        *retained_from = retention_start.max(*retained_from);
    }

    /// Returns the offset from which every replica must have the lane's events.
    pub fn first_retained_offset(&self, lane: Lane) -> Offset {
        self.first_retained_offsets.get(&lane).copied().unwrap_or_default()
    }

    /// Returns each non-empty lane with its end offset.
    pub fn lane_ends(&self) -> impl Iterator<Item = (Lane, Offset)> {
        self.lane_batches.iter().filter_map(|(lane, batches)| Some((*lane, batches.last()?.next_offset)))
    }

    /// Checks that retention was allowed to delete the missing events in `first..next`.
    pub fn check_gap_allowed(
        &self,
        subject: &str,
        lane: Lane,
        first: Offset,
        next: Offset,
    ) -> Result<(), String> {
        let retained_from = self.first_retained_offset(lane);
        if next <= retained_from {
            return Ok(());
        }
        Err(format!(
            "{subject} has no offsets {first} to {next} of {lane}, which is kept from {retained_from} on"
        ))
    }

    /// Checks that a checkpoint is consistent with the committed frames that it replaces, as recorded in the reference
    /// log.
    pub fn check_checkpoint(
        &self,
        reference: &ReferenceLog,
        node: &str,
        shard: ShardId,
        dropped_run: &DroppedFrameRun,
    ) -> Result<(), String> {
        let context = format!(
            "{node} has a checkpoint for frames {} to {} of shard {shard}",
            dropped_run.first_seq(),
            dropped_run.last_seq()
        );
        let Some(last_header) = reference.frame(shard, dropped_run.last_seq()).map(|frame| frame.header)
        else {
            return Err(format!("{context}, which are not committed"));
        };
        let end = dropped_run.end();
        if (end.log_epoch, end.hlc, end.chain_hash)
            != (last_header.log_epoch, last_header.hlc, last_header.chain_hash)
        {
            return Err(format!("{context}, and the last of them was another"));
        }
        let mut expected_ends: BTreeMap<(StreamId, Partition), Offset> = BTreeMap::new();
        for header in reference
            .frames_between(shard, dropped_run.first_seq(), dropped_run.last_seq())
            .iter()
            .map(|frame| frame.header)
        {
            if header.kind == FrameKind::Events {
                expected_ends.insert((header.stream, header.partition), header.next_offset());
            }
        }
        let checkpoint_ends: BTreeMap<_, _> = dropped_run
            .lanes()
            .map(|(stream, partition, lane)| ((stream, partition), lane.end_offset))
            .collect();
        for ((stream, partition), end) in expected_ends {
            let lane = Lane { stream, partition, origin: shard.origin };
            if checkpoint_ends.get(&(stream, partition)) != Some(&end) {
                return Err(format!(
                    "{context}, after which {lane} ends at {end}, and not at {checkpoint_ends:?}"
                ));
            }
            self.check_gap_allowed(&context, lane, Offset::ZERO, end)?;
        }
        Ok(())
    }
}
