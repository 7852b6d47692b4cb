//! The source's end of a link (sans-IO): validates fetches and picks the frames to push next.
//!
//! Only committed and applied frames are read. Nearly caught-up ("live") shards go first, so that a long catch-up does
//! not delay them. Among the shards that are catching up, the one with the oldest frames goes first: frames written at
//! the same time are adjacent on disk and are then read only once. That order applies within each stream
//! priority, and the priorities share the connection by weight.

use std::collections::BTreeMap;

use meridian_storage::{ChainHash, FRAME_HEADER_BYTES, Frame, MAX_FRAME_PAYLOAD_BYTES};
use meridian_types::{Hlc, Priority, Seq, ShardId, ShardNo};

use crate::durable::DurableMark;
use crate::frames::are_frames_contiguous;
use crate::history::HistoryLimit;
use crate::protocol::{FetchRejectReason, SourcePosition};
use crate::schedule::FairPrioritySchedule;

/// The number of bytes that a feed reads and pushes at a time. It equals the storage layer's largest disk read, so that
/// shards whose frames are adjacent on disk advance together.
const MAX_BYTES_PER_READ: u64 = meridian_storage::VolumeReader::MAX_FILE_SPAN_BYTES;
const MAX_FRAME_BYTES: u64 = (FRAME_HEADER_BYTES + MAX_FRAME_PAYLOAD_BYTES) as u64;
/// Maximum number of reads in flight, each of a different shard, so that one read can wait for the disk while another
/// is copied and checked.
const MAX_CONCURRENT_READS: usize = 2;
/// A shard that lags by fewer frames than this counts as live (nearly caught up), and is read first.
const CAUGHT_UP_THRESHOLD_FRAMES: u64 = 256;
/// Reads for lagging shards normally pick the shard with the oldest frame. Once per this many reads, the shard is
/// picked round-robin instead.
const LAGGING_READS_PER_ROUND_ROBIN_TURN: u64 = 4;
/// Maximum number of consecutive reads of live (nearly caught-up) shards. A lagging shard is read next, so that lagging
/// shards are not starved under load.
const MAX_CONSECUTIVE_CAUGHT_UP_SHARD_READS: u32 = 8;
/// High-priority shards may overdraw the credit by up to this many bytes, so that they need not wait for a grant.
const MAX_CREDIT_OVERDRAFT_BYTES: u64 = 256 * 1024;

/// An input to [`Feed::step`]. `fetch_id` numbers a link's fetches, so that results for an abandoned fetch can be
/// ignored.
#[derive(Clone, Debug)]
pub enum FeedInput {
    /// The mirror requests a shard starting at `from_seq`.
    Fetch {
        shard: ShardId,
        /// The first requested seq.
        from_seq: Seq,
        /// The last requested seq, or `None` to follow the shard indefinitely.
        through_seq: Option<Seq>,
        /// The mirror's chain hash of the frame before `from_seq`.
        prev_chain_hash: ChainHash,
        /// The source's position in the shard's log, or `None` if the source has no replica of the shard.
        source_position: Option<SourcePosition>,
    },
    /// The mirror cancels its fetch of a shard.
    CancelFetch(ShardId),
    /// The local replica has left the shard's replica set and gets no new frames.
    ReplicaRemoved(ShardId),
    /// The mirror allows the source to send this many more bytes.
    CreditGranted(u64),
    /// The mirror asks the source to return up to this many bytes of unused credit.
    WithdrawCredit(u64),
    /// The source's position in a shard's log has advanced.
    PositionAdvanced(ShardId, SourcePosition),
    /// The result of [`FeedEffect::LookUpChainHash`]. If the lookup found corrupt data, `chain_hash` is an error that describes
    /// the damage.
    ChainHashLookedUp {
        shard: ShardId,
        fetch_id: u64,
        /// The chain hash at the requested seq, `Ok(None)` if the source lacks that frame, or a description of the
        /// error.
        chain_hash: Result<Option<ChainHash>, String>,
    },
    /// The result of a [`FeedEffect::ReadFrames`]: contiguous frames, or a description of the corruption that prevented the
    /// read.
    ReadCompleted {
        shard: ShardId,
        fetch_id: u64,
        /// The frames that were read, or an error message. The list is empty only if no frame is readable yet.
        frames: Result<Vec<Frame>, String>,
    },
    /// Send the source's position in each shard where it has advanced since it was last sent, or in all shards as a
    /// heartbeat.
    SendPositions { include_unchanged: bool },
}

/// An action that a [`Feed`] returns for its caller to execute.
#[derive(Clone, Debug)]
pub enum FeedEffect {
    /// Look up the chain hash at `seq`.
    LookUpChainHash {
        shard: ShardId,
        /// Identifies the fetch. Echo it in [`FeedInput::ChainHashLookedUp`].
        fetch_id: u64,
        seq: Seq,
    },
    /// Read frames from the local replica.
    ReadFrames {
        shard: ShardId,
        /// Identifies the fetch. The caller must return this id in [`FeedInput::ReadCompleted`].
        fetch_id: u64,
        /// The first seq to read.
        from_seq: Seq,
        /// Size limit. At least one frame is read even if it is larger.
        max_bytes: u64,
    },
    /// Send frames to the mirror.
    PushFrames { shard: ShardId, frames: Vec<Frame> },
    /// Tell the mirror that the feed gives back this many bytes of flow-control credit.
    ReturnCredit(u64),
    /// Send the source's position in a shard.
    SendPosition(ShardId, SourcePosition),
    /// Reject the fetch of a shard.
    RejectFetch {
        shard: ShardId,
        reason: FetchRejectReason,
        /// The last seq that the source has.
        source_last_seq: Seq,
        /// Human-readable explanation.
        message: String,
    },
}

#[derive(Debug)]
struct ActiveFetch {
    fetch_id: u64,
    next_seq: Seq,
    last_requested_seq: Option<Seq>,
    /// The mirror's chain hash of the frame before the first requested frame. `None` once the hash has been verified.
    prev_chain_hash: Option<ChainHash>,
    source_position: SourcePosition,
    /// The source's last seq, as most recently reported to the mirror.
    last_reported_seq: Seq,
    /// The HLC of the last pushed frame.
    last_pushed_hlc: Hlc,
}

impl ActiveFetch {
    /// Returns the seq of the last frame that the feed may send now: the source's last readable frame, or the last
    /// requested frame if that is earlier.
    fn last_pushable_seq(&self) -> Seq {
        self.last_requested_seq.map_or(self.source_position.last_readable_seq, |through| {
            through.min(self.source_position.last_readable_seq)
        })
    }

    /// Whether the fetch's chain hash is verified and there are frames to push.
    fn has_pushable_frames(&self) -> bool {
        self.prev_chain_hash.is_none() && self.next_seq <= self.last_pushable_seq()
    }
}

/// The scheduling state of the shards of one priority.
#[derive(Clone, Copy, Debug)]
struct ShardReadSchedule {
    /// The shard last picked round-robin, among lagging shards (index 0) and nearly caught-up shards (index 1).
    round_robin_positions: [Option<ShardId>; 2],
    consecutive_caught_up_shard_reads: u32,
    /// The number of reads so far for shards that are catching up.
    lagging_shard_read_count: u64,
}

/// The source's end of one link.
#[derive(Debug)]
pub struct Feed {
    max_bytes_per_read: u64,
    /// The mirror's limit on the size of a push, or `u64::MAX`.
    max_message_bytes: u64,
    max_frame_bytes: u64,
    fetches: BTreeMap<ShardId, ActiveFetch>,
    /// Each shard's latest durability report, until the mirror's log is known to match the source's.
    held_reports: BTreeMap<ShardId, DurableMark>,
    /// Remaining flow-control credit, which goes negative after a frame larger than the credit is sent. The mirror
    /// later returns credit for the whole frame, so clamping at zero would permanently increase the bytes in flight.
    credit_bytes: i64,
    last_fetch_id: u64,
    /// The number of bytes requested by each read in flight, by fetch ID. Each shard has at most one read in flight, so
    /// that its frames are sent in order.
    in_flight_bytes_by_fetch_id: BTreeMap<u64, u64>,
    /// Bytes of flow-control credit that the mirror has asked to have back. The feed replies once the reads in flight
    /// have finished, because they rely on that credit, and starts no new read until then.
    pending_withdrawal_bytes: Option<u64>,
    /// The priority of each shard whose priority is not normal.
    priorities: BTreeMap<ShardNo, Priority>,
    priority_schedule: FairPrioritySchedule,
    /// The state for choosing the next shard to read, for each shard priority.
    read_schedule_by_priority: [ShardReadSchedule; 3],
    /// Bytes that high-priority shards may still send without credit (an overdraft). Each credit grant raises this by
    /// only half of the grant, so that the other shards do not starve.
    available_overdraft_bytes: i64,
    /// The fetch ID of the read in flight that uses the high-priority credit overdraft, if any.
    fetch_id_using_overdraft: Option<u64>,
    history_limit: Option<HistoryLimit>,
}

impl Default for Feed {
    fn default() -> Self {
        Self::with_limits(MAX_BYTES_PER_READ, MAX_FRAME_BYTES)
    }
}

impl Feed {
    /// Creates a feed with the given read size and maximum frame size, in bytes.
    pub fn with_limits(max_bytes_per_read: u64, max_frame_bytes: u64) -> Self {
        Self {
            max_bytes_per_read,
            max_message_bytes: u64::MAX,
            max_frame_bytes,
            fetches: BTreeMap::new(),
            held_reports: BTreeMap::new(),
            credit_bytes: 0,
            last_fetch_id: 0,
            in_flight_bytes_by_fetch_id: BTreeMap::new(),
            pending_withdrawal_bytes: None,
            priorities: BTreeMap::new(),
            priority_schedule: FairPrioritySchedule::default(),
            read_schedule_by_priority: [ShardReadSchedule {
                round_robin_positions: [None; 2],
                consecutive_caught_up_shard_reads: 0,
                lagging_shard_read_count: 1,
            }; 3],
            available_overdraft_bytes: 0,
            fetch_id_using_overdraft: None,
            history_limit: None,
        }
    }

    /// Makes the feed push checkpoints in place of events that are older than the history that the mirror's region
    /// copies.
    #[must_use]
    pub fn with_history_limit(self, history_limit: Option<HistoryLimit>) -> Self {
        Self { history_limit, ..self }
    }

    /// Replaces the shards' priorities. Shards that are not listed have normal priority.
    pub fn set_priorities(&mut self, priorities: BTreeMap<ShardNo, Priority>) {
        self.priorities = priorities;
    }

    /// Limits the size of each push, except that a larger frame is pushed on its own.
    pub fn set_max_message_bytes(&mut self, bytes: Option<u64>) {
        self.max_message_bytes = bytes.unwrap_or(u64::MAX);
    }

    pub(crate) fn priority_of(&self, shard: ShardId) -> Priority {
        self.priorities.get(&shard.no).copied().unwrap_or_default()
    }

    /// Returns the chain hash that the mirror sent with its fetch of `shard`. Returns `None` once that hash has been
    /// verified, or if the shard is not being fetched.
    pub fn prev_chain_hash(&self, shard: ShardId) -> Option<ChainHash> {
        self.fetches.get(&shard)?.prev_chain_hash
    }

    /// Keeps a durability report for [`Feed::take_verified_report`].
    pub(crate) fn hold_report(&mut self, shard: ShardId, mark: DurableMark) {
        self.held_reports.insert(shard, mark);
    }

    /// Returns the held report once the mirror's chain hash is verified. A diverged or longer mirror has other frames
    /// at the reported seqs, so it must not count as a copy.
    pub(crate) fn take_verified_report(&mut self, shard: ShardId) -> Option<DurableMark> {
        let is_verified = self.held_reports.get(&shard)?.seq == Seq::ZERO
            || self
                .fetches
                .get(&shard)
                .is_some_and(|fetch| fetch.prev_chain_hash.is_none() && fetch.last_requested_seq.is_none());
        if is_verified { self.held_reports.remove(&shard) } else { None }
    }

    /// Returns the shards being fetched, so that the caller can check that this node still has a replica of each, and
    /// send [`FeedInput::ReplicaRemoved`] if not.
    pub fn fetched_shards(&self) -> impl Iterator<Item = ShardId> {
        self.fetches.keys().copied()
    }

    /// Handles one input and appends the resulting effects to `effects`. `may_send` tells whether the mirror's region
    /// may store a shard now. The mirror gets neither the frames nor the position of any other shard.
    pub fn step(
        &mut self,
        input: FeedInput,
        may_send: &dyn Fn(ShardId) -> bool,
        effects: &mut Vec<FeedEffect>,
    ) {
        match &input {
            FeedInput::ChainHashLookedUp { shard, .. } | FeedInput::ReadCompleted { shard, .. } => {
                self.reject_if_residency_violated(*shard, may_send, effects);
            }
            FeedInput::SendPositions { include_unchanged } => {
                let due_fetches = self.fetches.iter().filter(|(_, fetch)| {
                    *include_unchanged || fetch.last_reported_seq != fetch.source_position.last_readable_seq
                });
                for shard in due_fetches.map(|(shard, _)| *shard).collect::<Vec<_>>() {
                    self.reject_if_residency_violated(shard, may_send, effects);
                }
            }
            _ => {}
        }
        match input {
            FeedInput::Fetch { shard, .. } if violates_residency(shard, may_send) => {
                self.fetches.remove(&shard);
                effects.push(residency_rejection(shard));
            }
            FeedInput::Fetch { shard, from_seq, through_seq, prev_chain_hash, source_position } => {
                self.on_fetch(shard, (from_seq, through_seq), prev_chain_hash, source_position, effects);
            }
            FeedInput::CancelFetch(shard) => {
                self.fetches.remove(&shard);
            }
            FeedInput::ReplicaRemoved(shard) => {
                // The replica has left this node, so reject the fetch. Otherwise the position reported to the mirror
                // would stop advancing, and the mirror would appear caught up and never switch to another source.
                if let Some(fetch) = self.fetches.remove(&shard) {
                    let (reason, source_last_seq) =
                        (FetchRejectReason::UnknownShard, fetch.source_position.last_readable_seq);
                    let message = "the shard's replica was moved off this node".into();
                    effects.push(FeedEffect::RejectFetch { shard, reason, source_last_seq, message });
                }
            }
            FeedInput::CreditGranted(bytes) => {
                let bytes = i64::try_from(bytes).unwrap_or(i64::MAX);
                self.credit_bytes = self.credit_bytes.saturating_add(bytes);
                self.available_overdraft_bytes = self
                    .available_overdraft_bytes
                    .saturating_add(bytes / 2)
                    .min(MAX_CREDIT_OVERDRAFT_BYTES as i64);
            }
            FeedInput::WithdrawCredit(bytes) => {
                self.pending_withdrawal_bytes =
                    Some(self.pending_withdrawal_bytes.unwrap_or(0).saturating_add(bytes));
                self.return_withdrawn_credit(effects);
            }
            FeedInput::PositionAdvanced(shard, mark) => {
                if let Some(fetch) = self.fetches.get_mut(&shard)
                    && mark.last_readable_seq >= fetch.source_position.last_readable_seq
                {
                    fetch.source_position = mark;
                }
            }
            FeedInput::ChainHashLookedUp { shard, fetch_id, chain_hash } => {
                self.on_chain_hash_lookup(shard, fetch_id, chain_hash, effects)
            }
            FeedInput::ReadCompleted { shard, fetch_id, frames } => {
                self.in_flight_bytes_by_fetch_id.remove(&fetch_id);
                let previous_credit_bytes = self.credit_bytes;
                self.on_read(shard, fetch_id, frames, effects);
                let pushed_bytes = previous_credit_bytes - self.credit_bytes;
                self.priority_schedule.record_sent(self.priority_of(shard), pushed_bytes.unsigned_abs());
                if self.fetch_id_using_overdraft.take_if(|reserve_read| *reserve_read == fetch_id).is_some() {
                    self.available_overdraft_bytes -= pushed_bytes;
                }
                self.return_withdrawn_credit(effects);
            }
            FeedInput::SendPositions { include_unchanged } => {
                // Skip fetches whose chain hash is unverified, because the mirror takes a position report as
                // confirmation that the hashes match.
                let verified_fetches =
                    self.fetches.iter_mut().filter(|(_, fetch)| fetch.prev_chain_hash.is_none());
                for (&shard, fetch) in verified_fetches {
                    if include_unchanged || fetch.last_reported_seq != fetch.source_position.last_readable_seq
                    {
                        fetch.last_reported_seq = fetch.source_position.last_readable_seq;
                        effects.push(FeedEffect::SendPosition(shard, fetch.source_position));
                    }
                }
            }
        }
        self.start_reads(effects);
    }

    /// Ends the fetch of a shard that the mirror's region may no longer store.
    fn reject_if_residency_violated(
        &mut self,
        shard: ShardId,
        may_send: &dyn Fn(ShardId) -> bool,
        effects: &mut Vec<FeedEffect>,
    ) {
        if violates_residency(shard, may_send) && self.fetches.remove(&shard).is_some() {
            effects.push(residency_rejection(shard));
        }
    }

    fn return_withdrawn_credit(&mut self, effects: &mut Vec<FeedEffect>) {
        if !self.in_flight_bytes_by_fetch_id.is_empty() {
            return;
        }
        if let Some(bytes) = self.pending_withdrawal_bytes.take() {
            let returned_bytes = bytes.min(u64::try_from(self.credit_bytes).unwrap_or(0));
            self.credit_bytes =
                self.credit_bytes.saturating_sub(i64::try_from(returned_bytes).unwrap_or(i64::MAX));
            self.available_overdraft_bytes = self.available_overdraft_bytes.min(self.credit_bytes.max(0));
            effects.push(FeedEffect::ReturnCredit(returned_bytes));
        }
    }

    fn on_fetch(
        &mut self,
        shard: ShardId,
        (from, last_requested_seq): (Seq, Option<Seq>),
        chain_before: ChainHash,
        source_mark: Option<SourcePosition>,
        effects: &mut Vec<FeedEffect>,
    ) {
        self.fetches.remove(&shard);
        let mut reject = |reason, source_last_seq, message: String| {
            effects.push(FeedEffect::RejectFetch { shard, reason, source_last_seq, message });
        };
        let Some(source_mark) = source_mark else {
            return reject(
                FetchRejectReason::UnknownShard,
                Seq::ZERO,
                "the source node does not store the requested shard".into(),
            );
        };
        let mirror_end_seq = from.prev();
        if mirror_end_seq > source_mark.last_readable_seq {
            // The mirror has more frames than this source. That means data loss only if the source is the origin's
            // leader, which has every committed frame. Any other source is merely behind.
            let (reason, problem) = if source_mark.is_origin_leader {
                (
                    FetchRejectReason::OriginLogShorter,
                    "the origin region has lost committed data that its mirror still has",
                )
            } else {
                (FetchRejectReason::SourceBehindMirror, "the source node is behind the mirror")
            };
            return reject(
                reason,
                source_mark.last_readable_seq,
                format!(
                    "{problem}: the source is at frame {}, and the mirror at frame {mirror_end_seq}",
                    source_mark.last_readable_seq
                ),
            );
        }
        self.last_fetch_id += 1;
        let fetch_id = self.last_fetch_id;
        self.fetches.insert(
            shard,
            ActiveFetch {
                fetch_id,
                next_seq: from,
                last_requested_seq,
                prev_chain_hash: Some(chain_before),
                source_position: source_mark,
                last_reported_seq: source_mark.last_readable_seq,
                last_pushed_hlc: Hlc(0),
            },
        );
        effects.push(FeedEffect::LookUpChainHash { shard, fetch_id, seq: mirror_end_seq });
    }

    fn on_chain_hash_lookup(
        &mut self,
        shard: ShardId,
        fetch_id: u64,
        chain: Result<Option<ChainHash>, String>,
        effects: &mut Vec<FeedEffect>,
    ) {
        let Some(fetch) = self.fetches.get_mut(&shard).filter(|fetch| fetch.fetch_id == fetch_id) else {
            return;
        };
        let Some(expected_hash) = fetch.prev_chain_hash else { return };
        let (mirror_end_seq, source_last_seq) =
            (fetch.next_seq.prev(), fetch.source_position.last_readable_seq);
        let reason_and_message = match chain {
            Ok(Some(chain)) if chain == expected_hash => {
                fetch.prev_chain_hash = None;
                effects.push(FeedEffect::SendPosition(shard, fetch.source_position));
                return;
            }
            Ok(Some(_)) => (
                FetchRejectReason::ChainHashMismatch,
                format!("the mirror and its source have different data at or before frame {mirror_end_seq}"),
            ),
            Ok(None) => (
                FetchRejectReason::SourceBehindMirror,
                format!(
                    "the source node cannot verify the mirror's data: the source does not have frame \
             {mirror_end_seq}, the last frame in the mirror's log"
                ),
            ),
            Err(damage) => (FetchRejectReason::SourceDamaged, damage),
        };
        self.fetches.remove(&shard);
        effects.push(FeedEffect::RejectFetch {
            shard,
            reason: reason_and_message.0,
            source_last_seq,
            message: reason_and_message.1,
        });
    }

    fn on_read(
        &mut self,
        shard: ShardId,
        fetch_id: u64,
        frames: Result<Vec<Frame>, String>,
        effects: &mut Vec<FeedEffect>,
    ) {
        let Some(fetch) = self.fetches.get_mut(&shard).filter(|fetch| fetch.fetch_id == fetch_id) else {
            return;
        };
        let (expected_seq, mark, last_pushable_seq) =
            (fetch.next_seq, fetch.source_position, fetch.last_pushable_seq());
        let are_contiguous = |frames: &[Frame]| are_frames_contiguous(frames, shard, expected_seq);
        // Do not push frames after `last_pushable_seq`. The feed reads those frames again once the source's known
        // position advances.
        let frames = frames.map(|mut frames| {
            frames.retain(|frame| frame.header.last_seq() <= last_pushable_seq);
            frames
        });
        match frames {
            Ok(frames) if !frames.is_empty() && are_contiguous(&frames) => {
                fetch.next_seq = frames.last().map_or(expected_seq, |last| last.header.last_seq().next());
                fetch.last_pushed_hlc = frames.last().map_or(fetch.last_pushed_hlc, |frame| frame.header.hlc);
                let frames = match &self.history_limit {
                    Some(limit) => limit.replace_excluded_frames(frames),
                    None => frames,
                };
                let pushed_bytes: usize = frames.iter().map(Frame::encoded_len).sum();
                // The credit may become negative, because a single frame can be larger than the remaining credit.
                self.credit_bytes =
                    self.credit_bytes.saturating_sub(i64::try_from(pushed_bytes).unwrap_or(i64::MAX));
                effects.push(FeedEffect::PushFrames { shard, frames });
            }
            Ok(_) => {
                self.fetches.remove(&shard);
                let message = format!(
                    "the shard's index is corrupt: its entry for frame {expected_seq} points to different data"
                );
                effects.push(FeedEffect::RejectFetch {
                    shard,
                    reason: FetchRejectReason::SourceDamaged,
                    source_last_seq: mark.last_readable_seq,
                    message,
                });
            }
            Err(message) => {
                self.fetches.remove(&shard);
                effects.push(FeedEffect::RejectFetch {
                    shard,
                    reason: FetchRejectReason::SourceDamaged,
                    source_last_seq: mark.last_readable_seq,
                    message,
                });
            }
        }
    }

    /// Picks the next shard of a priority: a live (nearly caught-up) shard if `want_live_shard` is set, otherwise a
    /// lagging shard. Also returns whether the shard was picked round-robin.
    ///
    /// Live shards are always picked round-robin. Lagging shards are picked oldest frame first, with a periodic
    /// round-robin turn, because one shard may be far older than the rest or have a wrong clock.
    fn next_shard_to_read(&self, priority: Priority, want_live_shard: bool) -> Option<(ShardId, bool)> {
        let turns = &self.read_schedule_by_priority[priority as usize];
        let last_served_shard = turns.round_robin_positions[usize::from(want_live_shard)];
        let has_pushable_frames = |fetch: &ActiveFetch| {
            fetch.has_pushable_frames() && !self.in_flight_bytes_by_fetch_id.contains_key(&fetch.fetch_id)
        };
        let is_live = |fetch: &ActiveFetch| {
            fetch.source_position.last_readable_seq.0 - fetch.next_seq.0 < CAUGHT_UP_THRESHOLD_FRAMES
        };
        let later_fetches = self.fetches.iter().filter(|(shard, _)| Some(**shard) > last_served_shard);
        let earlier_fetches = self.fetches.iter().filter(|(shard, _)| Some(**shard) <= last_served_shard);
        let mut candidates = later_fetches
            .chain(earlier_fetches)
            .filter(|(_, fetch)| has_pushable_frames(fetch) && is_live(fetch) == want_live_shard)
            .filter(|(shard, _)| self.priority_of(**shard) == priority);
        let is_round_robin = want_live_shard
            || turns.lagging_shard_read_count.is_multiple_of(LAGGING_READS_PER_ROUND_ROBIN_TURN);
        let chosen_fetch = if is_round_robin {
            candidates.next()
        } else {
            candidates.min_by_key(|(_, fetch)| fetch.last_pushed_hlc)
        };
        chosen_fetch.map(|(shard, _)| (*shard, is_round_robin))
    }

    /// Returns the byte limit for the next read, or `None` if no read may start now. Each read in flight reserves
    /// credit for the most that it can return, so that all reads together exceed the credit by at most one frame.
    fn next_read_limit_bytes(&self) -> Option<u64> {
        if self.in_flight_bytes_by_fetch_id.len() >= MAX_CONCURRENT_READS
            || self.pending_withdrawal_bytes.is_some()
        {
            return None;
        }
        let reserved_bytes = self
            .in_flight_bytes_by_fetch_id
            .values()
            .fold(0u64, |sum, requested| sum.saturating_add(*requested.max(&self.max_frame_bytes)));
        let remaining_bytes = u64::try_from(self.credit_bytes).ok()?.checked_sub(reserved_bytes)?;
        (remaining_bytes > 0)
            .then_some(remaining_bytes.min(self.max_bytes_per_read).min(self.max_message_bytes))
    }

    /// Starts the next reads. A high-priority shard that would have to wait for credit or for another read uses the
    /// credit overdraft instead.
    fn start_reads(&mut self, effects: &mut Vec<FeedEffect>) {
        while let Some(max_bytes) = self.next_read_limit_bytes() {
            let priority = self.next_priority_to_read();
            if self.start_read(priority, max_bytes, effects).is_none() {
                break;
            }
            self.priority_schedule.start_turn(priority);
        }
        let is_reserve_free =
            self.fetch_id_using_overdraft.is_none() && self.pending_withdrawal_bytes.is_none();
        if !self.priorities.is_empty() && is_reserve_free && self.available_overdraft_bytes > 0 {
            let max_bytes = self.available_overdraft_bytes.unsigned_abs().min(self.max_bytes_per_read);
            self.fetch_id_using_overdraft = self.start_read(Priority::High, max_bytes, effects);
        }
    }

    /// Returns the shard priority whose turn it is to be read. A priority keeps its turn while its shards wait for
    /// reads in flight.
    fn next_priority_to_read(&self) -> Priority {
        if self.priorities.is_empty() {
            return Priority::Normal;
        }
        let has_frames = |priority: &Priority| {
            self.fetches
                .iter()
                .any(|(shard, fetch)| fetch.has_pushable_frames() && self.priority_of(*shard) == *priority)
        };
        self.priority_schedule.priorities_in_send_order().into_iter().find(has_frames).unwrap_or_default()
    }

    /// Starts reading a shard of this priority, if one has frames to push, and returns the ID of its fetch. Nearly
    /// caught-up shards go first but cannot starve the lagging ones.
    fn start_read(
        &mut self,
        priority: Priority,
        max_bytes: u64,
        effects: &mut Vec<FeedEffect>,
    ) -> Option<u64> {
        let prefers_live_reads = self.read_schedule_by_priority[priority as usize]
            .consecutive_caught_up_shard_reads
            < MAX_CONSECUTIVE_CAUGHT_UP_SHARD_READS;
        let (live, (shard, round_robin)) = [prefers_live_reads, !prefers_live_reads]
            .into_iter()
            .find_map(|live| self.next_shard_to_read(priority, live).map(|next| (live, next)))?;
        let fetch = self.fetches.get(&shard)?;
        let (fetch_id, from_seq) = (fetch.fetch_id, fetch.next_seq);
        self.in_flight_bytes_by_fetch_id.insert(fetch_id, max_bytes);
        let turns = &mut self.read_schedule_by_priority[priority as usize];
        if round_robin {
            turns.round_robin_positions[usize::from(live)] = Some(shard);
        }
        turns.lagging_shard_read_count += u64::from(!live);
        turns.consecutive_caught_up_shard_reads =
            if live { turns.consecutive_caught_up_shard_reads.saturating_add(1) } else { 0 };
        effects.push(FeedEffect::ReadFrames { shard, fetch_id, from_seq, max_bytes });
        Some(fetch_id)
    }
}

/// Whether data residency forbids sending `shard` to the mirror's region.
fn violates_residency(shard: ShardId, may_send: &dyn Fn(ShardId) -> bool) -> bool {
    !may_send(shard)
}

/// Rejects a fetch that data residency forbids. The mirror retries after this rejection, because the source's catalog
/// may merely be behind.
fn residency_rejection(shard: ShardId) -> FeedEffect {
    let message = "the source node's catalog does not allow the mirror's region to store the shard".into();
    FeedEffect::RejectFetch {
        shard,
        reason: FetchRejectReason::UnknownShard,
        source_last_seq: Seq::ZERO,
        message,
    }
}

#[cfg(test)]
#[path = "feed_tests.rs"]
mod tests;
