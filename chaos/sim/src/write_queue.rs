//! The queue of pending volume writes on a simulated node. It orders writes as the production volume writer does, but
//! uses no threads.

use std::collections::VecDeque;

use meridian_shard::{LogPoint, VerifiedFrames};
use meridian_storage::{FrameLocation, VolumeEntry};
use meridian_types::{LeaderEpoch, Seq, ShardId};

/// The notification that a shard receives once its whole submission is synced.
#[derive(Clone, Debug)]
pub enum WriteCompletion {
    Frames(Vec<(LogPoint, FrameLocation)>),
    Truncation(LogPoint),
    EpochPromise(LeaderEpoch),
    InDoubtMarker(Option<Seq>),
    Repaired(VerifiedFrames, Vec<Option<FrameLocation>>),
    Compacted(Vec<Option<FrameLocation>>),
    FramesDiscarded,
}

/// Entries of one shard, written in order.
#[derive(Debug)]
pub struct WriteSubmission {
    shard: ShardId,
    entries: Vec<VolumeEntry>,
    completion: WriteCompletion,
    next_entry_index: usize,
    synced_entry_count: usize,
    is_entry_skipped: Vec<bool>,
    frame_locations: Vec<Option<FrameLocation>>,
}

/// The write queue of one volume.
#[derive(Debug, Default)]
pub struct WriteQueue {
    incoming_submissions: VecDeque<WriteSubmission>,
    scheduled_submissions: VecDeque<WriteSubmission>,
    /// Entries of the write round (one write and fsync) in progress.
    current_round: Option<Vec<VolumeEntry>>,
    /// Number of frames not written because a later truncation removed them.
    pub skipped_frame_count: u64,
}

impl WriteQueue {
    pub fn append(&mut self, shard: ShardId, entries: Vec<VolumeEntry>) {
        self.push(shard, entries, WriteCompletion::Frames(Vec::new()));
    }

    pub fn truncate(&mut self, shard: ShardId, after: LogPoint) {
        self.push(
            shard,
            vec![VolumeEntry::Truncation { shard, first_dropped_seq: after.seq.next() }],
            WriteCompletion::Truncation(after),
        );
    }

    pub fn discard_frames_from(&mut self, shard: ShardId, first_dropped_seq: Seq) {
        self.push(
            shard,
            vec![VolumeEntry::Truncation { shard, first_dropped_seq }],
            WriteCompletion::FramesDiscarded,
        );
    }

    pub fn write_epoch_promise(&mut self, promise: meridian_storage::EpochPromise) {
        self.push(
            promise.shard,
            vec![VolumeEntry::EpochPromise(promise)],
            WriteCompletion::EpochPromise(promise.epoch),
        );
    }

    pub fn write_in_doubt_marker(&mut self, shard: ShardId, doubt_start_seq: Option<Seq>) {
        self.push(
            shard,
            vec![VolumeEntry::InDoubtStateChange { shard, doubt_start_seq }],
            WriteCompletion::InDoubtMarker(doubt_start_seq),
        );
    }

    pub fn enqueue_repair(&mut self, shard: ShardId, verified_frames: VerifiedFrames) {
        self.push(shard, verified_frames.entries(), WriteCompletion::Repaired(verified_frames, Vec::new()));
    }

    pub fn enqueue_compaction_write(&mut self, shard: ShardId, entries: Vec<VolumeEntry>) {
        self.push(shard, entries, WriteCompletion::Compacted(Vec::new()));
    }

    fn push(&mut self, shard: ShardId, entries: Vec<VolumeEntry>, completion: WriteCompletion) {
        let (is_entry_skipped, frame_locations) = (vec![false; entries.len()], vec![None; entries.len()]);
        self.incoming_submissions.push_back(WriteSubmission {
            shard,
            entries,
            completion,
            next_entry_index: 0,
            synced_entry_count: 0,
            is_entry_skipped,
            frame_locations,
        });
    }

    /// Returns whether nothing is queued or being written.
    pub fn is_idle(&self) -> bool {
        self.incoming_submissions.is_empty()
            && self.scheduled_submissions.is_empty()
            && self.current_round.is_none()
    }

    /// Returns whether no write is in progress and nothing is queued for `shard`.
    pub fn is_idle_for(&self, shard: ShardId) -> bool {
        let has_nothing_for_shard = |queue: &VecDeque<WriteSubmission>| {
            queue.iter().all(|queued_submission| queued_submission.shard != shard)
        };
        self.current_round.is_none()
            && has_nothing_for_shard(&self.incoming_submissions)
            && has_nothing_for_shard(&self.scheduled_submissions)
    }

    pub fn is_writing(&self) -> bool {
        self.current_round.is_some()
    }

    /// Collects queued entries into the next write round (one write and fsync). Returns false if there is nothing to
    /// write.
    pub fn start_round(&mut self, max_bytes: usize) -> bool {
        for mut submission in std::mem::take(&mut self.incoming_submissions) {
            for index in 0..submission.entries.len() {
                if let VolumeEntry::Truncation { shard, first_dropped_seq } = submission.entries[index] {
                    self.skipped_frame_count += self
                        .scheduled_submissions
                        .iter_mut()
                        .map(|queued_submission| {
                            queued_submission.skip_truncated_frames(shard, first_dropped_seq, usize::MAX)
                        })
                        .sum::<u64>();
                    self.skipped_frame_count +=
                        submission.skip_truncated_frames(shard, first_dropped_seq, index);
                }
            }
            self.scheduled_submissions.push_back(submission);
        }
        let (mut round, mut round_bytes) = (Vec::new(), 0);
        'all: for submission in &mut self.scheduled_submissions {
            while let Some(entry) = submission.entries.get(submission.next_entry_index) {
                if !submission.is_entry_skipped[submission.next_entry_index] {
                    round_bytes += entry.encoded_len();
                    if !round.is_empty() && round_bytes > max_bytes {
                        break 'all;
                    }
                    round.push(entry.clone());
                }
                submission.next_entry_index += 1;
            }
        }
        let has_work = !self.scheduled_submissions.is_empty();
        self.current_round = has_work.then_some(round);
        has_work
    }

    /// Returns the entries of the write round in progress.
    pub fn round_entries(&self) -> &[VolumeEntry] {
        self.current_round.as_deref().unwrap_or_default()
    }

    /// Marks the current write round as synced and returns the completed submissions.
    pub fn finish_round(&mut self, locations: Vec<Option<FrameLocation>>) -> Vec<(ShardId, WriteCompletion)> {
        self.current_round = None;
        let mut locations = locations.into_iter();
        for submission in &mut self.scheduled_submissions {
            for index in submission.synced_entry_count..submission.next_entry_index {
                if !submission.is_entry_skipped[index] {
                    submission.frame_locations[index] = locations.next().flatten();
                }
            }
            submission.synced_entry_count = submission.next_entry_index;
            if submission.next_entry_index < submission.entries.len() {
                break;
            }
        }
        let mut completions = Vec::new();
        while let Some(finished_submission) = self.scheduled_submissions.pop_front_if(|queued_submission| {
            queued_submission.next_entry_index == queued_submission.entries.len()
        }) {
            let completion = match finished_submission.completion {
                WriteCompletion::Frames(_) => {
                    let entry_locations =
                        finished_submission.entries.iter().zip(finished_submission.frame_locations);
                    WriteCompletion::Frames(
                        entry_locations
                            .filter_map(|(entry, location)| Some((log_point_of_entry(entry)?, location?)))
                            .collect(),
                    )
                }
                WriteCompletion::Repaired(verified_frames, _) => {
                    WriteCompletion::Repaired(verified_frames, finished_submission.frame_locations)
                }
                WriteCompletion::Compacted(_) => {
                    WriteCompletion::Compacted(finished_submission.frame_locations)
                }
                other => other,
            };
            completions.push((finished_submission.shard, completion));
        }
        completions
    }
}

impl WriteSubmission {
    fn skip_truncated_frames(&mut self, shard: ShardId, from: Seq, end_index: usize) -> u64 {
        let mut skipped_count = 0;
        for index in self.next_entry_index..end_index.min(self.entries.len()) {
            if let VolumeEntry::Frame(frame) = &self.entries[index]
                && frame.header.shard_id() == shard
                && frame.header.seq >= from
            {
                self.is_entry_skipped[index] = true;
                skipped_count += 1;
            }
        }
        skipped_count
    }
}

fn log_point_of_entry(entry: &VolumeEntry) -> Option<LogPoint> {
    let VolumeEntry::Frame(frame) = entry else { return None };
    let header = &frame.header;
    Some(LogPoint { seq: header.seq, epoch: header.log_epoch, chain_hash: header.chain_hash })
}
