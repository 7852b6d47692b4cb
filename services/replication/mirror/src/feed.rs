//! The source's end of a link (sans-IO): validates fetches and picks the frames to push next.
//!
//! Only committed and applied frames are read. Nearly caught-up ("live") shards go first, so that a long catch-up does
//! not delay them. Among the shards that are catching up, the one with the oldest frames goes first: frames written at
//! the same time are adjacent on disk and are then read only once. That order applies within each stream
//! priority, and the priorities share the connection by weight.

use std::collections::BTreeMap;

use meridian_storage::{ChainHash, FRAME_HEADER_BYTES, FRAME_PAYLOAD_BYTES_MAX, Frame};
use meridian_types::{Hlc, Priority, Seq, ShardId, ShardNo};

use crate::frames::is_contiguous;
use crate::history::HistoryLimit;
use crate::protocol::{RejectReason, SourceMark};
use crate::schedule::FairSchedule;

/// The number of bytes that a feed reads and pushes at a time. It equals the storage layer's largest disk read, so that
/// shards whose frames are adjacent on disk advance together.
const READ_CHUNK_BYTES: u64 = meridian_storage::VolumeReader::SPAN_BYTES_MAX;
const MAX_FRAME_BYTES: u64 = (FRAME_HEADER_BYTES + FRAME_PAYLOAD_BYTES_MAX) as u64;
/// Maximum number of reads in flight, each of a different shard, so that one read can wait for the disk while another
/// is copied and checked.
const MAX_CONCURRENT_READS: usize = 2;
/// A shard that lags by fewer frames than this counts as live (nearly caught up), and is read first.
const CAUGHT_UP_LAG_FRAMES: u64 = 256;
/// Reads for lagging shards normally pick the shard with the oldest frame. Once per this many reads, the shard is
/// picked round-robin instead.
const ROUND_ROBIN_INTERVAL_READS: u64 = 4;
/// Maximum number of consecutive reads of live (nearly caught-up) shards. A lagging shard is read next, so that lagging
/// shards are not starved under load.
const MAX_CONSECUTIVE_LIVE_READS: u32 = 8;
/// High-priority shards may overdraw the credit by up to this many bytes, so that they need not wait for a grant.
const MAX_RESERVE_BYTES: u64 = 256 * 1024;

/// An input to [`Feed::step`]. `fetch_id` numbers a link's fetches, so that results for an abandoned fetch can be
/// ignored.
#[derive(Clone, Debug)]
pub enum FeedInput {
    /// The mirror requests a shard starting at `from`.
    Fetch {
        shard: ShardId,
        /// The first requested seq.
        from: Seq,
        /// The last requested seq, or `None` to follow the shard indefinitely.
        through_seq: Option<Seq>,
        /// The mirror's chain hash of the frame before `from`.
        prev_chain_hash: ChainHash,
        /// The source's position in the shard's log, or `None` if the source has no replica of the shard.
        mark: Option<SourceMark>,
    },
    /// The mirror cancels its fetch of a shard.
    Stop(ShardId),
    /// The local replica has left the shard's replica set and gets no new frames.
    ReplicaRemoved(ShardId),
    /// The mirror allows the source to send this many more bytes.
    Credit(u64),
    /// The mirror asks the source to return up to this many bytes of unused credit.
    Withdraw(u64),
    /// The source's position (mark) in a shard has advanced.
    Advanced(ShardId, SourceMark),
    /// The result of [`FeedEffect::LookUp`]. If the lookup found corrupt data, `chain_hash` is an error that describes
    /// the damage.
    LookedUp {
        shard: ShardId,
        fetch_id: u64,
        /// The chain hash at the requested seq, `Ok(None)` if the source lacks that frame, or a description of the
        /// error.
        chain_hash: Result<Option<ChainHash>, String>,
    },
    /// The result of a [`FeedEffect::Read`]: contiguous frames, or a description of the corruption that prevented the
    /// read.
    Read {
        shard: ShardId,
        fetch_id: u64,
        /// The frames that were read, or an error message. The list is empty only if no frame is readable yet.
        frames: Result<Vec<Frame>, String>,
    },
    /// Send the shard positions (marks) that have advanced since they were last sent, or all of them as a heartbeat.
    SendMarks { include_unchanged: bool },
}

/// An action that a [`Feed`] returns for its caller to execute.
#[derive(Clone, Debug)]
pub enum FeedEffect {
    /// Look up the chain hash at `seq`.
    LookUp {
        shard: ShardId,
        /// Identifies the fetch. Echo it in [`FeedInput::LookedUp`].
        fetch_id: u64,
        seq: Seq,
    },
    /// Read frames from the local replica.
    Read {
        shard: ShardId,
        /// Identifies the fetch. The caller must return this id in [`FeedInput::Read`].
        fetch_id: u64,
        /// The first seq to read.
        from: Seq,
        /// Size limit. At least one frame is read even if it is larger.
        max_bytes: u64,
    },
    /// Send frames to the mirror.
    Push { shard: ShardId, frames: Vec<Frame> },
    /// Tell the mirror that the feed gives back this many bytes of flow-control credit.
    Withdrawn(u64),
    /// Send the source's position in a shard.
    Mark(ShardId, SourceMark),
    /// Reject the fetch of a shard.
    Reject {
        shard: ShardId,
        reason: RejectReason,
        /// The last seq that the source has.
        last_seq: Seq,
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
    source_mark: SourceMark,
    /// The source's last seq, as most recently reported to the mirror.
    sent_mark_seq: Seq,
    /// The HLC of the last pushed frame.
    last_pushed_hlc: Hlc,
}

impl ActiveFetch {
    /// Returns the seq of the last frame that the feed may send now: the source's mark, or the last requested frame if
    /// that is earlier.
    fn last_pushable_seq(&self) -> Seq {
        self.last_requested_seq.map_or(self.source_mark.seq, |through| through.min(self.source_mark.seq))
    }

    /// Whether the fetch is verified and has frames to push.
    fn has_frames(&self) -> bool {
        self.prev_chain_hash.is_none() && self.next_seq <= self.last_pushable_seq()
    }
}

/// The scheduling state of the shards of one priority.
#[derive(Clone, Copy, Debug)]
struct Turns {
    /// The round-robin position among catch-up shards (index 0) and live shards (index 1).
    round_robin_positions: [Option<ShardId>; 2],
    consecutive_live_reads: u32,
    /// The number of reads so far for shards that are catching up.
    catch_up_read_count: u64,
}

/// The source's end of one link.
#[derive(Debug)]
pub struct Feed {
    chunk_bytes: u64,
    /// The mirror's limit on the size of a push, or `u64::MAX`.
    max_message_bytes: u64,
    max_frame_bytes: u64,
    fetches: BTreeMap<ShardId, ActiveFetch>,
    /// Remaining flow-control credit, which goes negative after a frame larger than the credit is sent. The mirror
    /// later returns credit for the whole frame, so clamping at zero would permanently increase the bytes in flight.
    credit_bytes: i64,
    last_fetch_id: u64,
    /// The number of bytes requested by each read in flight, by fetch ID. Each shard has at most one read in flight, so
    /// that its frames are sent in order.
    reads_in_flight: BTreeMap<u64, u64>,
    /// Bytes of flow-control credit that the mirror has asked to have back. The feed replies once the reads in flight
    /// have finished, because they rely on that credit, and starts no new read until then.
    pending_withdrawal: Option<u64>,
    /// The priority of each shard, unless it is normal.
    priorities: BTreeMap<ShardNo, Priority>,
    schedule: FairSchedule,
    /// Indexed by priority.
    turns: [Turns; 3],
    /// Bytes that high-priority shards may send without credit. Half of each grant refills the reserve, so the other
    /// half repays the overdraft, and the other shards do not starve.
    reserve_bytes: i64,
    /// The fetch ID of the read in flight that draws on the reserve, if any.
    reserve_read: Option<u64>,
    history_limit: Option<HistoryLimit>,
}

impl Default for Feed {
    fn default() -> Self {
        Self::with_limits(READ_CHUNK_BYTES, MAX_FRAME_BYTES)
    }
}

impl Feed {
    /// Creates a feed with the given read size and maximum frame size, in bytes.
    pub fn with_limits(chunk_bytes: u64, max_frame_bytes: u64) -> Self {
        Self {
            chunk_bytes,
            max_message_bytes: u64::MAX,
            max_frame_bytes,
            fetches: BTreeMap::new(),
            credit_bytes: 0,
            last_fetch_id: 0,
            reads_in_flight: BTreeMap::new(),
            pending_withdrawal: None,
            priorities: BTreeMap::new(),
            schedule: FairSchedule::default(),
            turns: [Turns {
                round_robin_positions: [None; 2],
                consecutive_live_reads: 0,
                catch_up_read_count: 1,
            }; 3],
            reserve_bytes: 0,
            reserve_read: None,
            history_limit: None,
        }
    }

    /// Makes the feed push checkpoints in place of the events that the mirror's region does not copy.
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

    fn priority_of(&self, shard: ShardId) -> Priority {
        self.priorities.get(&shard.no).copied().unwrap_or_default()
    }

    /// Returns the chain hash that the mirror sent with its fetch of `shard`. Returns `None` once that hash has been
    /// verified, or if the shard is not being fetched.
    pub fn prev_chain_hash(&self, shard: ShardId) -> Option<ChainHash> {
        self.fetches.get(&shard)?.prev_chain_hash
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
            FeedInput::LookedUp { shard, .. } | FeedInput::Read { shard, .. } => {
                self.reject_if_forbidden(*shard, may_send, effects);
            }
            FeedInput::SendMarks { .. } => {
                for shard in self.fetched_shards().collect::<Vec<_>>() {
                    self.reject_if_forbidden(shard, may_send, effects);
                }
            }
            _ => {}
        }
        match input {
            FeedInput::Fetch { shard, .. } if is_forbidden(shard, may_send) => {
                self.fetches.remove(&shard);
                effects.push(residency_rejection(shard));
            }
            FeedInput::Fetch { shard, from, through_seq, prev_chain_hash, mark } => {
                self.on_fetch(shard, (from, through_seq), prev_chain_hash, mark, effects);
            }
            FeedInput::Stop(shard) => {
                self.fetches.remove(&shard);
            }
            FeedInput::ReplicaRemoved(shard) => {
                // The replica has left this node, so reject the fetch. Otherwise the position reported to the mirror
                // would stop advancing, and the mirror would appear caught up and never switch to another source.
                if let Some(fetch) = self.fetches.remove(&shard) {
                    let (reason, last_seq) = (RejectReason::UnknownShard, fetch.source_mark.seq);
                    let message = "the shard's replica was moved off this node".into();
                    effects.push(FeedEffect::Reject { shard, reason, last_seq, message });
                }
            }
            FeedInput::Credit(bytes) => {
                let bytes = i64::try_from(bytes).unwrap_or(i64::MAX);
                self.credit_bytes = self.credit_bytes.saturating_add(bytes);
                self.reserve_bytes =
                    self.reserve_bytes.saturating_add(bytes / 2).min(MAX_RESERVE_BYTES as i64);
            }
            FeedInput::Withdraw(bytes) => {
                self.pending_withdrawal = Some(self.pending_withdrawal.unwrap_or(0).saturating_add(bytes));
                self.return_withdrawn_credit(effects);
            }
            FeedInput::Advanced(shard, mark) => {
                if let Some(fetch) = self.fetches.get_mut(&shard)
                    && mark.seq >= fetch.source_mark.seq
                {
                    fetch.source_mark = mark;
                }
            }
            FeedInput::LookedUp { shard, fetch_id, chain_hash } => {
                self.on_chain_hash_lookup(shard, fetch_id, chain_hash, effects)
            }
            FeedInput::Read { shard, fetch_id, frames } => {
                self.reads_in_flight.remove(&fetch_id);
                let previous_credit_bytes = self.credit_bytes;
                self.on_read(shard, fetch_id, frames, effects);
                let pushed_bytes = previous_credit_bytes - self.credit_bytes;
                self.schedule.record_sent(self.priority_of(shard), pushed_bytes.unsigned_abs());
                if self.reserve_read.take_if(|reserve_read| *reserve_read == fetch_id).is_some() {
                    self.reserve_bytes -= pushed_bytes;
                }
                self.return_withdrawn_credit(effects);
            }
            FeedInput::SendMarks { include_unchanged } => {
                // Skip fetches whose chain hash is unverified, because the mirror takes a position report as
                // confirmation that the hashes match.
                let verified_fetches =
                    self.fetches.iter_mut().filter(|(_, fetch)| fetch.prev_chain_hash.is_none());
                for (&shard, fetch) in verified_fetches {
                    if include_unchanged || fetch.sent_mark_seq != fetch.source_mark.seq {
                        fetch.sent_mark_seq = fetch.source_mark.seq;
                        effects.push(FeedEffect::Mark(shard, fetch.source_mark));
                    }
                }
            }
        }
        self.start_reads(effects);
    }

    /// Ends the fetch of a shard that the mirror's region may no longer store.
    fn reject_if_forbidden(
        &mut self,
        shard: ShardId,
        may_send: &dyn Fn(ShardId) -> bool,
        effects: &mut Vec<FeedEffect>,
    ) {
        if is_forbidden(shard, may_send) && self.fetches.remove(&shard).is_some() {
            effects.push(residency_rejection(shard));
        }
    }

    fn return_withdrawn_credit(&mut self, effects: &mut Vec<FeedEffect>) {
        if !self.reads_in_flight.is_empty() {
            return;
        }
        if let Some(bytes) = self.pending_withdrawal.take() {
            let returned_bytes = bytes.min(u64::try_from(self.credit_bytes).unwrap_or(0));
            self.credit_bytes =
                self.credit_bytes.saturating_sub(i64::try_from(returned_bytes).unwrap_or(i64::MAX));
            self.reserve_bytes = self.reserve_bytes.min(self.credit_bytes.max(0));
            effects.push(FeedEffect::Withdrawn(returned_bytes));
        }
    }

    fn on_fetch(
        &mut self,
        shard: ShardId,
        (from, last_requested_seq): (Seq, Option<Seq>),
        chain_before: ChainHash,
        source_mark: Option<SourceMark>,
        effects: &mut Vec<FeedEffect>,
    ) {
        self.fetches.remove(&shard);
        let mut reject = |reason, last_seq, message: String| {
            effects.push(FeedEffect::Reject { shard, reason, last_seq, message });
        };
        let Some(source_mark) = source_mark else {
            return reject(
                RejectReason::UnknownShard,
                Seq::ZERO,
                "the source node does not store the requested shard".into(),
            );
        };
        let mirror_end_seq = from.prev();
        if mirror_end_seq > source_mark.seq {
            // The mirror has more frames than this source. That means data loss only if the source is the origin's
            // leader, which has every committed frame. Any other source is merely behind.
            let (reason, problem) = if source_mark.is_origin_leader {
                (
                    RejectReason::OriginShorter,
                    "the origin region has lost committed data that its mirror still has",
                )
            } else {
                (RejectReason::Behind, "the source node is behind the mirror")
            };
            return reject(
                reason,
                source_mark.seq,
                format!(
                    "{problem}: the source is at frame {}, and the mirror at frame {mirror_end_seq}",
                    source_mark.seq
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
                source_mark,
                sent_mark_seq: source_mark.seq,
                last_pushed_hlc: Hlc(0),
            },
        );
        effects.push(FeedEffect::LookUp { shard, fetch_id, seq: mirror_end_seq });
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
        let (mirror_end_seq, last_seq) = (fetch.next_seq.prev(), fetch.source_mark.seq);
        let reason_and_message = match chain {
            Ok(Some(chain)) if chain == expected_hash => {
                fetch.prev_chain_hash = None;
                effects.push(FeedEffect::Mark(shard, fetch.source_mark));
                return;
            }
            Ok(Some(_)) => (
                RejectReason::ChainDiffers,
                format!("the mirror and its source have different data at or before frame {mirror_end_seq}"),
            ),
            Ok(None) => (
                RejectReason::Behind,
                format!(
                    "the source node cannot verify the mirror's data: the source does not have frame \
             {mirror_end_seq}, the last frame in the mirror's log"
                ),
            ),
            Err(damage) => (RejectReason::Damaged, damage),
        };
        self.fetches.remove(&shard);
        effects.push(FeedEffect::Reject {
            shard,
            reason: reason_and_message.0,
            last_seq,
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
            (fetch.next_seq, fetch.source_mark, fetch.last_pushable_seq());
        let are_contiguous = |frames: &[Frame]| is_contiguous(frames, shard, expected_seq);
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
                let frames = match self.history_limit {
                    Some(limit) => limit.apply(frames),
                    None => frames,
                };
                let pushed_bytes: usize = frames.iter().map(Frame::encoded_len).sum();
                // The credit may become negative, because a single frame can be larger than the remaining credit.
                self.credit_bytes =
                    self.credit_bytes.saturating_sub(i64::try_from(pushed_bytes).unwrap_or(i64::MAX));
                effects.push(FeedEffect::Push { shard, frames });
            }
            Ok(_) => {
                self.fetches.remove(&shard);
                let message = format!(
                    "the shard's index is corrupt: its entry for frame {expected_seq} points to different data"
                );
                effects.push(FeedEffect::Reject {
                    shard,
                    reason: RejectReason::Damaged,
                    last_seq: mark.seq,
                    message,
                });
            }
            Err(message) => {
                self.fetches.remove(&shard);
                effects.push(FeedEffect::Reject {
                    shard,
                    reason: RejectReason::Damaged,
                    last_seq: mark.seq,
                    message,
                });
            }
        }
    }

    /// Picks the next shard of a priority: a live (nearly caught-up) shard if `want_live_shard` is set, otherwise a
    /// lagging shard. Also returns whether the shard was picked round-robin.
    ///
    /// Live shards are always picked round-robin. Lagging shards are picked oldest first, with a periodic round-robin
    /// turn, because one shard may be far older than the rest or have a wrong clock.
    fn next_shard(&self, priority: Priority, want_live_shard: bool) -> Option<(ShardId, bool)> {
        let turns = &self.turns[priority as usize];
        let last_served_shard = turns.round_robin_positions[usize::from(want_live_shard)];
        let has_pushable_frames =
            |fetch: &ActiveFetch| fetch.has_frames() && !self.reads_in_flight.contains_key(&fetch.fetch_id);
        let is_live = |fetch: &ActiveFetch| fetch.source_mark.seq.0 - fetch.next_seq.0 < CAUGHT_UP_LAG_FRAMES;
        let later_fetches = self.fetches.iter().filter(|(shard, _)| Some(**shard) > last_served_shard);
        let earlier_fetches = self.fetches.iter().filter(|(shard, _)| Some(**shard) <= last_served_shard);
        let mut candidates = later_fetches
            .chain(earlier_fetches)
            .filter(|(_, fetch)| has_pushable_frames(fetch) && is_live(fetch) == want_live_shard)
            .filter(|(shard, _)| self.priority_of(**shard) == priority);
        let is_round_robin =
            want_live_shard || turns.catch_up_read_count.is_multiple_of(ROUND_ROBIN_INTERVAL_READS);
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
        if self.reads_in_flight.len() >= MAX_CONCURRENT_READS || self.pending_withdrawal.is_some() {
            return None;
        }
        let reserved_bytes = self
            .reads_in_flight
            .values()
            .fold(0u64, |sum, requested| sum.saturating_add(*requested.max(&self.max_frame_bytes)));
        let remaining_bytes = u64::try_from(self.credit_bytes).ok()?.checked_sub(reserved_bytes)?;
        (remaining_bytes > 0).then_some(remaining_bytes.min(self.chunk_bytes).min(self.max_message_bytes))
    }

    /// Starts the next reads. A high-priority shard that would have to wait for credit or for another read draws on the
    /// reserve instead.
    fn start_reads(&mut self, effects: &mut Vec<FeedEffect>) {
        while let Some(max_bytes) = self.next_read_limit_bytes() {
            let priority = self.next_priority();
            if self.start_read(priority, max_bytes, effects).is_none() {
                break;
            }
            self.schedule.start_turn(priority);
        }
        let is_reserve_free = self.reserve_read.is_none() && self.pending_withdrawal.is_none();
        if !self.priorities.is_empty() && is_reserve_free && self.reserve_bytes > 0 {
            let max_bytes = self.reserve_bytes.unsigned_abs().min(self.chunk_bytes);
            self.reserve_read = self.start_read(Priority::High, max_bytes, effects);
        }
    }

    /// Returns the priority whose turn it is. A priority keeps its turn while its shards wait for reads in flight.
    fn next_priority(&self) -> Priority {
        if self.priorities.is_empty() {
            return Priority::Normal;
        }
        let has_frames = |priority: &Priority| {
            self.fetches
                .iter()
                .any(|(shard, fetch)| fetch.has_frames() && self.priority_of(*shard) == *priority)
        };
        self.schedule.order().into_iter().find(has_frames).unwrap_or_default()
    }

    /// Starts reading a shard of this priority, if one has frames to push, and returns the ID of its fetch. Nearly
    /// caught-up shards go first but cannot starve the lagging ones.
    fn start_read(
        &mut self,
        priority: Priority,
        max_bytes: u64,
        effects: &mut Vec<FeedEffect>,
    ) -> Option<u64> {
        let prefers_live_reads =
            self.turns[priority as usize].consecutive_live_reads < MAX_CONSECUTIVE_LIVE_READS;
        let (live, (shard, round_robin)) = [prefers_live_reads, !prefers_live_reads]
            .into_iter()
            .find_map(|live| self.next_shard(priority, live).map(|next| (live, next)))?;
        let fetch = self.fetches.get(&shard)?;
        let (fetch_id, from) = (fetch.fetch_id, fetch.next_seq);
        self.reads_in_flight.insert(fetch_id, max_bytes);
        let turns = &mut self.turns[priority as usize];
        if round_robin {
            turns.round_robin_positions[usize::from(live)] = Some(shard);
        }
        turns.catch_up_read_count += u64::from(!live);
        turns.consecutive_live_reads = if live { turns.consecutive_live_reads.saturating_add(1) } else { 0 };
        effects.push(FeedEffect::Read { shard, fetch_id, from, max_bytes });
        Some(fetch_id)
    }
}

/// The data residency check.
fn is_forbidden(shard: ShardId, may_send: &dyn Fn(ShardId) -> bool) -> bool {
    !may_send(shard)
}

/// The mirror retries after this rejection, because the source's catalog may merely be behind.
fn residency_rejection(shard: ShardId) -> FeedEffect {
    let message = "the source node's catalog does not allow the mirror's region to store the shard".into();
    FeedEffect::Reject { shard, reason: RejectReason::UnknownShard, last_seq: Seq::ZERO, message }
}

#[cfg(test)]
#[path = "feed_tests.rs"]
mod tests;
