//! A process's queue of volume writes. Follows the ordering of the production volume writer, without its threads.

use std::collections::VecDeque;

use meridian_shard::{LogPoint, VerifiedFrames};
use meridian_storage::{Entry, FrameLocation};
use meridian_types::{LeaderEpoch, Seq, ShardId};

/// The notification that a shard receives once its whole submission is synced.
#[derive(Clone, Debug)]
pub enum WriteCompletion {
    Frames(Vec<(LogPoint, FrameLocation)>),
    Truncation(LogPoint),
    Promise(LeaderEpoch),
    Doubt(Option<Seq>),
    Repaired(VerifiedFrames, Vec<Option<FrameLocation>>),
    Settled(Vec<Option<FrameLocation>>),
    Discarded,
}

/// Entries of one shard, written in order.
#[derive(Debug)]
pub struct Submission {
    shard: ShardId,
    entries: Vec<Entry>,
    completion: WriteCompletion,
    next_entry_index: usize,
    synced_count: usize,
    is_entry_skipped: Vec<bool>,
    locations: Vec<Option<FrameLocation>>,
}

/// The write queue of one volume.
#[derive(Debug, Default)]
pub struct WriteQueue {
    incoming: VecDeque<Submission>,
    pending: VecDeque<Submission>,
    /// Entries of the write round (one write and fsync) in progress.
    current_round: Option<Vec<Entry>>,
    /// Number of frames not written because a later truncation removed them.
    pub skipped_frames: u64,
}

impl WriteQueue {
    pub fn append(&mut self, shard: ShardId, entries: Vec<Entry>) {
        self.push(shard, entries, WriteCompletion::Frames(Vec::new()));
    }

    pub fn truncate(&mut self, shard: ShardId, after: LogPoint) {
        self.push(
            shard,
            vec![Entry::Truncation { shard, from: after.seq.next() }],
            WriteCompletion::Truncation(after),
        );
    }

    pub fn discard(&mut self, shard: ShardId, from: Seq) {
        self.push(shard, vec![Entry::Truncation { shard, from }], WriteCompletion::Discarded);
    }

    pub fn write_promise(&mut self, promise: meridian_storage::Promise) {
        self.push(promise.shard, vec![Entry::Promise(promise)], WriteCompletion::Promise(promise.epoch));
    }

    pub fn write_doubt(&mut self, shard: ShardId, from: Option<Seq>) {
        self.push(shard, vec![Entry::Doubt { shard, from }], WriteCompletion::Doubt(from));
    }

    pub fn queue_repair(&mut self, shard: ShardId, verified_frames: VerifiedFrames) {
        self.push(shard, verified_frames.entries(), WriteCompletion::Repaired(verified_frames, Vec::new()));
    }

    pub fn enqueue_compaction_write(&mut self, shard: ShardId, entries: Vec<Entry>) {
        self.push(shard, entries, WriteCompletion::Settled(Vec::new()));
    }

    fn push(&mut self, shard: ShardId, entries: Vec<Entry>, completion: WriteCompletion) {
        let (is_entry_skipped, locations) = (vec![false; entries.len()], vec![None; entries.len()]);
        self.incoming.push_back(Submission {
            shard,
            entries,
            completion,
            next_entry_index: 0,
            synced_count: 0,
            is_entry_skipped,
            locations,
        });
    }

    /// Returns whether nothing is queued or being written.
    pub fn is_idle(&self) -> bool {
        self.incoming.is_empty() && self.pending.is_empty() && self.current_round.is_none()
    }

    /// Returns whether no write is in progress and nothing is queued for `shard`.
    pub fn is_idle_for(&self, shard: ShardId) -> bool {
        let has_nothing_for_shard = |queue: &VecDeque<Submission>| {
            queue.iter().all(|queued_submission| queued_submission.shard != shard)
        };
        self.current_round.is_none()
            && has_nothing_for_shard(&self.incoming)
            && has_nothing_for_shard(&self.pending)
    }

    pub fn is_writing(&self) -> bool {
        self.current_round.is_some()
    }

    /// Collects queued entries into the next write round (one write and fsync). Returns false if there is nothing to
    /// write.
    pub fn start_round(&mut self, max_bytes: usize) -> bool {
        for mut submission in std::mem::take(&mut self.incoming) {
            for index in 0..submission.entries.len() {
                if let Entry::Truncation { shard, from } = submission.entries[index] {
                    self.skipped_frames += self
                        .pending
                        .iter_mut()
                        .map(|queued_submission| queued_submission.skip_truncated(shard, from, usize::MAX))
                        .sum::<u64>();
                    self.skipped_frames += submission.skip_truncated(shard, from, index);
                }
            }
            self.pending.push_back(submission);
        }
        let (mut round, mut round_bytes) = (Vec::new(), 0);
        'all: for submission in &mut self.pending {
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
        let has_work = !self.pending.is_empty();
        self.current_round = has_work.then_some(round);
        has_work
    }

    /// Returns the entries of the write round in progress.
    pub fn round_entries(&self) -> &[Entry] {
        self.current_round.as_deref().unwrap_or_default()
    }

    /// Marks the current write round as synced and returns the completed submissions.
    pub fn finish_round(&mut self, locations: Vec<Option<FrameLocation>>) -> Vec<(ShardId, WriteCompletion)> {
        self.current_round = None;
        let mut locations = locations.into_iter();
        for submission in &mut self.pending {
            for index in submission.synced_count..submission.next_entry_index {
                if !submission.is_entry_skipped[index] {
                    submission.locations[index] = locations.next().flatten();
                }
            }
            submission.synced_count = submission.next_entry_index;
            if submission.next_entry_index < submission.entries.len() {
                break;
            }
        }
        let mut completions = Vec::new();
        while let Some(finished_submission) = self.pending.pop_front_if(|queued_submission| {
            queued_submission.next_entry_index == queued_submission.entries.len()
        }) {
            let completion = match finished_submission.completion {
                WriteCompletion::Frames(_) => {
                    let entry_locations =
                        finished_submission.entries.iter().zip(finished_submission.locations);
                    WriteCompletion::Frames(
                        entry_locations
                            .filter_map(|(entry, location)| Some((log_point(entry)?, location?)))
                            .collect(),
                    )
                }
                WriteCompletion::Repaired(verified_frames, _) => {
                    WriteCompletion::Repaired(verified_frames, finished_submission.locations)
                }
                WriteCompletion::Settled(_) => WriteCompletion::Settled(finished_submission.locations),
                other => other,
            };
            completions.push((finished_submission.shard, completion));
        }
        completions
    }
}

impl Submission {
    fn skip_truncated(&mut self, shard: ShardId, from: Seq, end_index: usize) -> u64 {
        let mut skipped_count = 0;
        for index in self.next_entry_index..end_index.min(self.entries.len()) {
            if let Entry::Frame(frame) = &self.entries[index]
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

fn log_point(entry: &Entry) -> Option<LogPoint> {
    let Entry::Frame(frame) = entry else { return None };
    let header = &frame.header;
    Some(LogPoint { seq: header.seq, epoch: header.log_epoch, chain_hash: header.chain_hash })
}
