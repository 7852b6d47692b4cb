//! Replays a volume's entries in write order to reconstruct each shard's log.
//!
//! The result lists the valid frames, the missing ones, and the seq from which the log is uncertain. Replay is
//! pessimistic: any unreadable range may have held a frame or a truncation.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use meridian_types::{Seq, ShardId};

use crate::frame::{FrameHeader, FrameKind};
use crate::location::FrameLocation;
use crate::record::{EpochPromise, VolumeRecord};
use crate::seq_ranges::SeqRanges;

/// The recovered state of one shard's log.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RecoveredShard {
    /// The header of the last frame. That frame's payload may be missing.
    pub last_header: Option<FrameHeader>,
    pub last_location: Option<FrameLocation>,
    /// The log's last seq, as given by the most recent frame or truncation record in the volume.
    pub end_seq: Seq,
    /// The intact frames that the index has not applied yet, in seq order.
    pub unapplied_frames: Vec<(Seq, FrameLocation)>,
    /// Damaged frames, in order. They must be quarantined and fetched from another replica.
    pub missing_seqs: Vec<RangeInclusive<Seq>>,
    /// The first seq from which damage may have destroyed frames or truncation records.
    ///
    /// Frames from this seq on must not be applied until another replica confirms their chain hash. Until then, the
    /// replica answers a fence request by reporting that its log is uncertain.
    pub first_in_doubt_seq: Option<Seq>,
    /// The seq up to which the log is recorded as committed and applied. The index may be behind it.
    pub applied_seq: Seq,
    /// Whether damage may have destroyed the replica's record of the leader epoch that it promised. Intact frames after
    /// the damage do not rule this out, because they may belong to an earlier epoch than the promise.
    pub epoch_promise_maybe_lost: bool,
    /// New locations of applied frames that were rewritten, in case the index lost these locations in a crash.
    pub moved_frames: Vec<(Seq, FrameLocation)>,
    /// By file, the bytes of unapplied frames that a checkpoint or a later copy has replaced. A rebuilt index never
    /// sees these frames, but they must still leave the disk.
    pub replaced_bytes_by_file: BTreeMap<u64, u64>,
    /// The first seq that this node lost before its last restart, but may already have reported as flushed. Cleared
    /// once the replica has caught up with a leader.
    pub recorded_doubt_start_seq: Option<Seq>,
}

impl RecoveredShard {
    /// Whether the log has no damaged frames and no frames that may have been lost.
    pub(super) fn is_complete_and_undamaged(&self) -> bool {
        let is_intact = self.missing_seqs.is_empty()
            && self.first_in_doubt_seq.is_none()
            && !self.epoch_promise_maybe_lost;
        is_intact && self.recorded_doubt_start_seq.is_none()
    }
}

/// Re-reads a frame's header, to find the new last frame after a truncation.
pub(super) type ReadHeaderFn<'a> = &'a dyn Fn(FrameLocation) -> Option<FrameHeader>;

pub(super) struct VolumeReplay<'a> {
    applied_seq_of: &'a dyn Fn(ShardId) -> Seq,
    shards: BTreeMap<ShardId, ShardReplay>,
    epoch_promises: BTreeMap<ShardId, EpochPromise>,
    /// For each shard, the value of `unidentified_damage_count` when the shard's last epoch promise was replayed. Damage
    /// found after that point may have destroyed a newer promise.
    damage_count_at_last_epoch_promise: BTreeMap<ShardId, u64>,
    /// The number of damaged areas of the volume found so far whose entries could not be identified.
    unidentified_damage_count: u64,
}

struct ShardReplay {
    applied_seq: Seq,
    /// The last frame at or before `applied_seq`, followed by all later frames.
    frames: Vec<ReplayedFrame>,
    last_header: Option<FrameHeader>,
    end_seq: Seq,
    missing_seqs: SeqRanges,
    /// Frames that were rewritten at a new location, for example by compaction, and whose latest copy is intact.
    moved_frames: BTreeMap<Seq, (FrameHeader, FrameLocation)>,
    replaced_bytes_by_file: BTreeMap<u64, u64>,
    first_in_doubt_seq: Option<Seq>,
    recorded_doubt_start_seq: Option<Seq>,
    recorded_applied_seq: Seq,
    /// Frames whose chain hash does not follow from the previously read frame. A mismatch does not always mean damage.
    /// The previously read frame may have been truncated by a record in a file that compaction has since deleted, and
    /// the real predecessor may have been copied to a later file.
    chain_mismatched_frames: Vec<FrameHeader>,
    /// The value of `unidentified_damage_count` when this shard's last frame was read. If the count has grown since, the new
    /// damage may hide later frames of the shard.
    damage_count_at_last_frame: u64,
}

#[derive(Clone, Copy)]
struct ReplayedFrame {
    seq: Seq,
    location: FrameLocation,
    is_intact: bool,
}

impl<'a> VolumeReplay<'a> {
    pub fn new(applied_seq_of: &'a dyn Fn(ShardId) -> Seq) -> Self {
        Self {
            applied_seq_of,
            shards: BTreeMap::new(),
            epoch_promises: BTreeMap::new(),
            damage_count_at_last_epoch_promise: BTreeMap::new(),
            unidentified_damage_count: 0,
        }
    }

    /// Starts a shard's replayed log from the frame that a replay point records as the shard's last. Replay continues
    /// after that frame.
    pub fn start_log_after(&mut self, header: FrameHeader, location: FrameLocation) {
        let shard = self.shard(header.shard_id());
        shard.frames = vec![ReplayedFrame { seq: header.seq, location, is_intact: true }];
        (shard.last_header, shard.end_seq) = (Some(header), header.last_seq());
    }

    /// Registers a shard with an empty log. Used for a shard whose frames were all truncated before the point where
    /// recovery starts.
    pub fn start_empty_log(&mut self, shard: ShardId) {
        self.shard(shard);
    }

    /// Returns whether a frame's seq is past the end of its shard's log as replayed so far. Always false for a stale
    /// frame left over in a recycled file.
    pub fn is_past_log_end(&self, header: &FrameHeader) -> bool {
        let shard_replay = self.shards.get(&header.shard_id());
        shard_replay.is_none_or(|shard| {
            header.seq
                > shard
                    .recorded_applied_seq
                    .max(shard.last_header.map_or(Seq::ZERO, |last_header| last_header.last_seq()))
        })
    }

    /// Returns whether the index has applied a frame that was added to this replay.
    pub fn is_applied(&self, header: &FrameHeader) -> bool {
        self.shards.get(&header.shard_id()).is_some_and(|shard| header.seq <= shard.applied_seq)
    }

    /// Records that damage at this point in the volume destroyed entries whose shards and seqs are unknown.
    pub fn record_unidentified_damage(&mut self) {
        self.unidentified_damage_count += 1;
    }

    /// Adds the next frame. If `is_intact` is false, its payload is lost.
    pub fn add_frame(
        &mut self,
        header: FrameHeader,
        location: FrameLocation,
        is_intact: bool,
        read_header: ReadHeaderFn<'_>,
    ) {
        let hidden_damage_count = self.unidentified_damage_count;
        self.shard(header.shard_id()).add_frame(
            header,
            location,
            is_intact,
            hidden_damage_count,
            read_header,
        );
    }

    /// Adds a frame that compaction has rewritten. If `is_intact` is false, the rewritten copy is damaged, so the frame
    /// counts as lost.
    pub fn add_moved_frame(&mut self, header: FrameHeader, location: FrameLocation, is_intact: bool) {
        let shard = self.shard(header.shard_id());
        // Ignore a frame that is covered by a checkpoint which has already been replayed. The frame can come after the
        // checkpoint in the volume if the frame's write had to wait for disk space.
        let previous_header =
            shard.moved_frames.range(..=header.seq).next_back().map(|(_, (existing, _))| existing);
        if previous_header.is_some_and(|existing| {
            existing.kind == FrameKind::Checkpoint
                && existing.last_seq() >= header.last_seq()
                && (header.kind != FrameKind::Checkpoint
                    || (existing.seq, existing.last_seq()) != (header.seq, header.last_seq()))
        }) {
            return;
        }
        // A checkpoint replaces all the frames that it covers.
        for (_, replaced) in remove_seq_range(&mut shard.moved_frames, header.seq..=header.last_seq()) {
            shard.count_replaced_frame(replaced, &header);
        }
        if is_intact {
            shard.moved_frames.insert(header.seq, (header, location));
        } else {
            shard.mark_missing(header.seq..=header.last_seq());
        }
    }

    fn shard(&mut self, id: ShardId) -> &mut ShardReplay {
        let applied_seq_of = self.applied_seq_of;
        self.shards.entry(id).or_insert_with(|| ShardReplay {
            applied_seq: applied_seq_of(id),
            frames: Vec::new(),
            last_header: None,
            end_seq: Seq::ZERO,
            missing_seqs: SeqRanges::default(),
            moved_frames: BTreeMap::new(),
            replaced_bytes_by_file: BTreeMap::new(),
            first_in_doubt_seq: None,
            recorded_doubt_start_seq: None,
            recorded_applied_seq: Seq::ZERO,
            chain_mismatched_frames: Vec::new(),
            // Start at 0 rather than at the current damage count, because damage found before this shard's first
            // readable frame may have hidden earlier frames of the shard.
            damage_count_at_last_frame: 0,
        })
    }

    pub fn add_record(&mut self, record: VolumeRecord, read_header: ReadHeaderFn<'_>) {
        match record {
            VolumeRecord::EpochPromise(promise) => {
                self.epoch_promises.insert(promise.shard, promise);
                self.damage_count_at_last_epoch_promise.insert(promise.shard, self.unidentified_damage_count);
            }
            VolumeRecord::Truncation { shard, first_dropped_seq } => {
                let hidden_damage_count = self.unidentified_damage_count;
                let shard = self.shard(shard);
                shard.truncate(first_dropped_seq, read_header);
                shard.end_seq = first_dropped_seq.prev();
                if hidden_damage_count > 0 {
                    // Frames before the truncation point must have existed, so mark any that were not read as missing.
                    let first_missing_seq =
                        shard.last_header.map_or(Seq::ZERO, |last_header| last_header.last_seq()).next();
                    shard.mark_missing(first_missing_seq..=first_dropped_seq.prev());
                }
            }
            VolumeRecord::InDoubtStateChange { shard, doubt_start_seq } => {
                let hidden_damage_count = self.unidentified_damage_count;
                self.shard(shard).apply_doubt_record(doubt_start_seq, hidden_damage_count);
            }
            VolumeRecord::AppliedSeq { shard, through_seq } => {
                let shard = self.shard(shard);
                shard.recorded_applied_seq = shard.recorded_applied_seq.max(through_seq);
            }
            // Nothing to do for this record: recovery passes the moved frame, which follows the record, to
            // `add_moved_frame`.
            VolumeRecord::MovedFrame { .. } => {}
        }
    }

    pub fn finish(self) -> (BTreeMap<ShardId, RecoveredShard>, BTreeMap<ShardId, EpochPromise>) {
        let hidden_damage_count = self.unidentified_damage_count;
        let damage_count_at_promise = self.damage_count_at_last_epoch_promise;
        let to_recovered_shard = |(id, shard): (ShardId, ShardReplay)| {
            let is_promise_maybe_hidden =
                damage_count_at_promise.get(&id).copied().unwrap_or(0) < hidden_damage_count;
            (
                id,
                RecoveredShard {
                    epoch_promise_maybe_lost: is_promise_maybe_hidden,
                    ..shard.finish(hidden_damage_count)
                },
            )
        };
        let shards = self.shards.into_iter().map(to_recovered_shard).collect();
        (shards, self.epoch_promises)
    }
}

impl ShardReplay {
    fn add_frame(
        &mut self,
        header: FrameHeader,
        location: FrameLocation,
        is_intact: bool,
        hidden_damage_count: u64,
        read_header: ReadHeaderFn<'_>,
    ) {
        let seq = header.seq;
        let has_new_hidden_damage = self.damage_count_at_last_frame < hidden_damage_count;
        if self.last_header.is_some_and(|last_header| seq <= last_header.last_seq()) {
            // Only a truncation makes a log's seq go backwards, so damage must have hidden a truncation record.
            self.truncate(seq, read_header);
        }
        match self.last_header {
            Some(last_header) if seq == last_header.last_seq().next() => {
                if !header.follows_chain_hash(last_header.chain_hash) {
                    self.chain_mismatched_frames.push(header);
                }
            }
            Some(last_header) => {
                self.mark_missing(last_header.last_seq().next()..=seq.prev());
                // The damaged entries between these two frames may include a truncation, but only if the epoch
                // changed, because a leader never truncates its own log. There is no such risk directly after the
                // applied frames: those are never truncated, and their chain hash validates the next frames.
                if has_new_hidden_damage
                    && last_header.log_epoch != header.log_epoch
                    && seq.prev() > self.applied_seq
                {
                    self.mark_unapplied_frames_in_doubt();
                }
            }
            None => {
                // The first frame of an empty log may have any seq. But if damage has made some entries unreadable,
                // earlier frames may have existed and been applied, so mark those seqs as missing.
                let first_missing_seq = Seq::ZERO.next();
                if hidden_damage_count > 0 && first_missing_seq < seq {
                    self.mark_missing(first_missing_seq..=seq.prev());
                }
            }
        }
        if seq <= self.applied_seq {
            self.frames.clear();
        }
        self.frames.push(ReplayedFrame { seq, location, is_intact });
        if is_intact {
            // This frame is intact, so clear any mark that it is missing. An earlier `InDoubtStateChange` record (a record of
            // possibly lost frames) may have marked the frame's seq as missing, because such records outlive
            // truncations.
            self.missing_seqs.remove(seq..=header.last_seq());
        } else {
            self.mark_missing(seq..=header.last_seq());
        }
        (self.last_header, self.end_seq) = (Some(header), header.last_seq());
        self.damage_count_at_last_frame = hidden_damage_count;
    }

    fn truncate(&mut self, from: Seq, read_header: ReadHeaderFn<'_>) {
        if self.last_header.is_none_or(|last_header| last_header.last_seq() < from) {
            return;
        }
        while self.frames.pop_if(|existing| existing.seq >= from).is_some() {}
        self.last_header = self.frames.last().and_then(|existing| read_header(existing.location));
        self.missing_seqs.remove(from..=Seq(u64::MAX));
        self.moved_frames.retain(|seq, _| *seq < from);
        if from <= self.applied_seq.next() {
            self.chain_mismatched_frames.clear();
        }
        self.first_in_doubt_seq = self.first_in_doubt_seq.filter(|unsure_seq| *unsure_seq < from);
    }

    /// Applies an `InDoubtStateChange` record, which says that frames starting at seq `from` may be lost. If `from` is
    /// `None`, the doubt has ended.
    ///
    /// A record with a seq also clears `first_in_doubt_seq`, because the process that wrote the record had seen all earlier
    /// damage. Data that is damaged later is still reported as missing.
    fn apply_doubt_record(&mut self, from: Option<Seq>, hidden_damage_count: u64) {
        let Some(from) = from else {
            // The replica has caught up with its leader, so it is no longer in doubt. Seqs past the log's end are
            // therefore not missing.
            self.missing_seqs.remove(self.end_seq.next()..=Seq(u64::MAX));
            self.recorded_doubt_start_seq = None;
            return;
        };
        let first_missing_seq =
            self.last_header.map_or(Seq::ZERO, |last_header| last_header.last_seq()).next();
        self.mark_missing(first_missing_seq..=from.prev());
        self.recorded_doubt_start_seq =
            Some(self.recorded_doubt_start_seq.map_or(from, |existing| existing.min(from)));
        self.first_in_doubt_seq = None;
        self.chain_mismatched_frames.clear();
        self.damage_count_at_last_frame = hidden_damage_count;
    }

    fn count_replaced_frame(&mut self, location: FrameLocation, replacement: &FrameHeader) {
        if replacement.seq > self.applied_seq {
            *self.replaced_bytes_by_file.entry(location.file_number).or_default() += u64::from(location.len);
        }
    }

    fn mark_missing(&mut self, range: RangeInclusive<Seq>) {
        self.missing_seqs.insert(range);
    }

    /// Marks all frames after the applied seq as in doubt: damage may have hidden their truncation, so another replica
    /// must confirm them. Applied frames are exempt, because they are committed and never truncated.
    fn mark_unapplied_frames_in_doubt(&mut self) {
        let from = self.applied_seq.next();
        self.first_in_doubt_seq =
            Some(self.first_in_doubt_seq.map_or(from, |unsure_seq| unsure_seq.min(from)));
    }

    fn finish(mut self, hidden_damage_count: u64) -> RecoveredShard {
        let moved_frames = &self.moved_frames;
        let follows_moved_frame = |header: &FrameHeader| {
            let previous_header =
                moved_frames.range(..header.seq).next_back().map(|(_, (previous_header, _))| previous_header);
            previous_header.is_some_and(|previous_header| {
                // A frame that a checkpoint covers has no predecessor to verify its chain hash against. Accept it if
                // replay found no damage that could hide a record. The mismatch then has a harmless cause: compaction
                // deleted the file with the record that truncated the previously read frame.
                (hidden_damage_count == 0 && previous_header.last_seq() >= header.seq)
                    || (previous_header.last_seq() == header.seq.prev()
                        && header.follows_chain_hash(previous_header.chain_hash))
            })
        };
        if self.damage_count_at_last_frame < hidden_damage_count
            || !self.chain_mismatched_frames.iter().all(follows_moved_frame)
        {
            self.mark_unapplied_frames_in_doubt();
        }
        if hidden_damage_count > 0
            && let Some(newest_moved_seq) = self.moved_frames.keys().next_back().copied()
        {
            // A repaired frame proves that the log reached its seq, so mark the unread frames before it as missing.
            self.mark_missing(
                self.last_header.map_or(Seq::ZERO, |last_header| last_header.last_seq()).next()
                    ..=newest_moved_seq.prev(),
            );
        }
        for (header, _) in self.moved_frames.values() {
            self.missing_seqs.remove(header.seq..=header.last_seq());
        }
        let mut last_location = self.last_header.and(self.frames.last()).map(|existing| existing.location);
        // Take the log's end from the rewritten frames if they reach furthest. This happens when the log's last frames
        // were rewritten and their original files were released.
        if let Some((header, location)) = self.moved_frames.values().next_back()
            && header.last_seq() >= self.end_seq
            && self.last_header.is_none_or(|last_header| last_header.last_seq() <= header.last_seq())
        {
            (self.last_header, self.end_seq, last_location) =
                (Some(*header), header.last_seq(), Some(*location));
        }
        let unapplied_moved_frames = self.moved_frames.split_off(&self.applied_seq.next());
        let mut frames: BTreeMap<Seq, FrameLocation> = self
            .frames
            .iter()
            .filter(|frame| frame.is_intact && frame.seq > self.applied_seq)
            .map(|frame| (frame.seq, frame.location))
            .collect();
        for (seq, (header, location)) in unapplied_moved_frames {
            for replaced in remove_seq_range(&mut frames, seq..=header.last_seq()) {
                self.count_replaced_frame(replaced, &header);
            }
            frames.insert(seq, location);
        }
        RecoveredShard {
            last_header: self.last_header,
            last_location,
            end_seq: self.end_seq,
            applied_seq: self.recorded_applied_seq.max(self.applied_seq),
            unapplied_frames: frames.into_iter().collect(),
            missing_seqs: self.missing_seqs.iter().collect(),
            first_in_doubt_seq: self.first_in_doubt_seq,
            epoch_promise_maybe_lost: false,
            moved_frames: self.moved_frames.into_iter().map(|(seq, (_, location))| (seq, location)).collect(),
            replaced_bytes_by_file: self.replaced_bytes_by_file,
            recorded_doubt_start_seq: self.recorded_doubt_start_seq,
        }
    }
}

/// Removes and returns the entries of a range of seqs, without visiting the map's other entries.
fn remove_seq_range<T>(map: &mut BTreeMap<Seq, T>, seqs: RangeInclusive<Seq>) -> Vec<T> {
    let mut removed = Vec::new();
    while let Some(seq) = map.range(*seqs.start()..).next().map(|(seq, _)| *seq)
        && seq <= *seqs.end()
    {
        removed.extend(map.remove(&seq));
    }
    removed
}
