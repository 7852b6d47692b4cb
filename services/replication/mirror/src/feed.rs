//! The source's end of a link (sans-IO): validates fetches and picks the frames to push next.
//!
//! Only committed and applied frames are read. Nearly caught-up ("live") shards go first, so that a long catch-up does
//! not delay them. Among the shards that are catching up, the one with the oldest frames goes first: frames written at
//! the same time are adjacent on disk and are then read only once.

use std::collections::BTreeMap;

use meridian_storage::{Chain, FRAME_HEADER_BYTES, FRAME_PAYLOAD_BYTES_MAX, Frame};
use meridian_types::{Hlc, Seq, ShardId};

use crate::frames::is_run;
use crate::protocol::{RefusedReason, SourceMark};

/// Bytes read and pushed at a time. Equal to the volume's read span, so that shards that are adjacent on disk advance
/// together.
const CHUNK_BYTES: u64 = meridian_storage::VolumeReader::SPAN_BYTES_MAX;
const LARGEST_BYTES: u64 = (FRAME_HEADER_BYTES + FRAME_PAYLOAD_BYTES_MAX) as u64;
/// Maximum number of reads in flight, each of a different shard. While one waits for the disk, another is copied and
/// checked.
const READS_MAX: usize = 2;
/// A shard that lags by fewer frames than this counts as live.
const LIVE_WITHIN: u64 = 256;
/// Every nth catch-up read picks its shard round-robin instead of by age.
const IN_TURN_EVERY: u64 = 4;
/// After this many consecutive live reads, a catch-up read runs. Under load, live shards would otherwise starve it.
const LIVE_IN_A_ROW: u32 = 8;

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
        through: Option<Seq>,
        /// The mirror's chain hash of the frame before `from`.
        chain_before: Chain,
        /// The source's position in the shard, or `None` if it does not hold the shard.
        mark: Option<SourceMark>,
    },
    /// The mirror cancels its fetch of a shard.
    Stop(ShardId),
    /// The local replica has left the shard's replica set and gets no new frames.
    Left(ShardId),
    /// The mirror grants this many more bytes.
    Credit(u64),
    /// The mirror asks for up to this much unused credit back.
    Withdraw(u64),
    /// The source's mark for a shard has advanced.
    Advanced(ShardId, SourceMark),
    /// The result of [`FeedEffect::LookUp`]. An error describes the corruption.
    LookedUp {
        shard: ShardId,
        turn: u64,
        /// The chain hash, or `None` if the source lacks the frame.
        chain: Result<Option<Chain>, String>,
    },
    /// The contiguous frames from a [`FeedEffect::Read`]. An error describes the corruption.
    Read {
        shard: ShardId,
        turn: u64,
        /// At least one frame, unless none is readable yet.
        frames: Result<Vec<Frame>, String>,
    },
    /// Send the marks that have advanced since they were last sent, or all marks as a heartbeat.
    TellMarks {
        /// Whether to include unchanged marks.
        all: bool,
    },
}

/// An action that a [`Feed`] asks its driver to perform.
#[derive(Clone, Debug)]
pub enum FeedEffect {
    /// Look up the chain hash at `seq`.
    LookUp {
        shard: ShardId,
        /// To be echoed in the result.
        turn: u64,
        seq: Seq,
    },
    /// Read frames from the local replica.
    Read {
        shard: ShardId,
        /// To be echoed in the result.
        turn: u64,
        /// The first seq to read.
        from: Seq,
        /// Size limit. At least one frame is read even if it is larger.
        max_bytes: u64,
    },
    /// Send frames to the mirror.
    Push {
        shard: ShardId,
        frames: Vec<Frame>,
    },
    /// Tell the mirror that this much credit is returned.
    Withdrawn(u64),
    /// Send the source's position in a shard.
    Mark(ShardId, SourceMark),
    /// Reject the fetch of a shard.
    Refuse {
        shard: ShardId,
        reason: RefusedReason,
        /// The last seq that the source has.
        last: Seq,
        /// Human-readable explanation.
        message: String,
    },
}

#[derive(Debug)]
struct Wanted {
    turn: u64,
    next: Seq,
    through: Option<Seq>,
    /// The mirror's chain hash, set only until it has been verified.
    chain_before: Option<Chain>,
    mark: SourceMark,
    /// The seq of the last mark sent to the mirror.
    told: Seq,
    /// The HLC of the last pushed frame.
    hlc: Hlc,
}

impl Wanted {
    /// The last frame that may be pushed now.
    fn end(&self) -> Seq {
        self.through.map_or(self.mark.seq, |through| through.min(self.mark.seq))
    }
}

/// The source's end of one link.
#[derive(Debug)]
pub struct Feed {
    chunk: u64,
    largest: u64,
    wanted: BTreeMap<ShardId, Wanted>,
    /// Remaining credit in bytes; negative after a frame larger than the remainder. The mirror refunds the whole frame,
    /// so forgetting the overdraft would permanently raise the bytes in flight.
    credit: i64,
    turn: u64,
    /// Requested bytes of each read in flight, by fetch ID. A shard has one read at a time, so that its frames are sent
    /// in order.
    reads: BTreeMap<u64, u64>,
    /// Credit that the mirror wants back. The reply waits for the reads in flight, which rely on the credit they
    /// started with, and no new read starts until then.
    asked_back: Option<u64>,
    /// The round-robin position among catch-up shards (index 0) and live shards (index 1).
    last_read: [Option<ShardId>; 2],
    live_in_a_row: u32,
    /// Counts the reads of shards that are catching up.
    turns: u64,
}

impl Default for Feed {
    fn default() -> Self {
        Self::of(CHUNK_BYTES, LARGEST_BYTES)
    }
}

impl Feed {
    /// Creates a feed with the given read size and maximum frame size, in bytes.
    pub fn of(chunk: u64, largest: u64) -> Self {
        Self {
            chunk,
            largest,
            wanted: BTreeMap::new(),
            credit: 0,
            turn: 0,
            reads: BTreeMap::new(),
            asked_back: None,
            last_read: [None; 2],
            live_in_a_row: 0,
            turns: 1,
        }
    }

    /// Returns the chain hash that the mirror sent with its fetch, until it has been verified.
    pub fn chain_before(&self, shard: ShardId) -> Option<Chain> {
        self.wanted.get(&shard)?.chain_before
    }

    /// The shards being fetched. The driver checks that each is still replicated here (see
    /// [`FeedInput::ReplicaRemoved`]).
    pub fn wanted(&self) -> impl Iterator<Item = ShardId> {
        self.wanted.keys().copied()
    }

    /// Handles one input and appends the resulting effects to `out`.
    pub fn step(&mut self, input: FeedInput, out: &mut Vec<FeedEffect>) {
        match input {
            FeedInput::Fetch { shard, from, through, chain_before, mark } => {
                self.fetch(shard, (from, through), chain_before, mark, out);
            }
            FeedInput::Stop(shard) => {
                self.wanted.remove(&shard);
            }
            FeedInput::Left(shard) => {
                // Without a rejection the mark would freeze, and the mirror would look caught up and never fail over.
                if let Some(wanted) = self.wanted.remove(&shard) {
                    let (reason, last) = (RefusedReason::UnknownShard, wanted.mark.seq);
                    let message = "the shard's replica was moved off this node".into();
                    out.push(FeedEffect::Refuse { shard, reason, last, message });
                }
            }
            FeedInput::Credit(bytes) => {
                self.credit = self.credit.saturating_add(i64::try_from(bytes).unwrap_or(i64::MAX));
            }
            FeedInput::Withdraw(bytes) => {
                self.asked_back = Some(self.asked_back.unwrap_or(0).saturating_add(bytes));
                self.give_back(out);
            }
            FeedInput::Advanced(shard, mark) => {
                if let Some(wanted) = self.wanted.get_mut(&shard)
                    && mark.seq >= wanted.mark.seq
                {
                    wanted.mark = mark;
                }
            }
            FeedInput::LookedUp { shard, turn, chain } => self.looked_up(shard, turn, chain, out),
            FeedInput::Read { shard, turn, frames } => {
                self.reads.remove(&turn);
                self.read(shard, turn, frames, out);
                self.give_back(out);
            }
            FeedInput::TellMarks { all } => {
                // A mark also confirms that the chain matches, so none is sent before the lookup.
                let agreed = self.wanted.iter_mut().filter(|(_, wanted)| wanted.chain_before.is_none());
                for (&shard, wanted) in agreed {
                    if all || wanted.told != wanted.mark.seq {
                        wanted.told = wanted.mark.seq;
                        out.push(FeedEffect::Mark(shard, wanted.mark));
                    }
                }
            }
        }
        self.read_next(out);
    }

    fn give_back(&mut self, out: &mut Vec<FeedEffect>) {
        if !self.reads.is_empty() {
            return;
        }
        if let Some(bytes) = self.asked_back.take() {
            let back = bytes.min(u64::try_from(self.credit).unwrap_or(0));
            self.credit = self.credit.saturating_sub(i64::try_from(back).unwrap_or(i64::MAX));
            out.push(FeedEffect::Withdrawn(back));
        }
    }

    fn fetch(
        &mut self,
        shard: ShardId,
        (from, through): (Seq, Option<Seq>),
        chain_before: Chain,
        mark: Option<SourceMark>,
        out: &mut Vec<FeedEffect>,
    ) {
        self.wanted.remove(&shard);
        let mut refuse = |reason, last, message: String| {
            out.push(FeedEffect::Refuse { shard, reason, last, message });
        };
        let Some(mark) = mark else {
            return refuse(RefusedReason::UnknownShard, Seq::ZERO, "this node has no such shard".into());
        };
        let held = from.prev();
        if held > mark.seq {
            // Only the origin's leader knows that no node can have more frames. Any other source is merely behind.
            let (reason, what) = if mark.is_origin_leader {
                (RefusedReason::OriginShorter, "the origin has fewer committed frames than its mirror")
            } else {
                (RefusedReason::Behind, "this source is behind")
            };
            return refuse(
                reason,
                mark.seq,
                format!("{what}: the source is at frame {}, and the mirror at frame {held}", mark.seq),
            );
        }
        self.turn += 1;
        let turn = self.turn;
        self.wanted.insert(
            shard,
            Wanted {
                turn,
                next: from,
                through,
                chain_before: Some(chain_before),
                mark,
                told: mark.seq,
                hlc: Hlc(0),
            },
        );
        out.push(FeedEffect::LookUp { shard, turn, seq: held });
    }

    fn looked_up(
        &mut self,
        shard: ShardId,
        turn: u64,
        chain: Result<Option<Chain>, String>,
        out: &mut Vec<FeedEffect>,
    ) {
        let Some(wanted) = self.wanted.get_mut(&shard).filter(|wanted| wanted.turn == turn) else { return };
        let Some(expected) = wanted.chain_before else { return };
        let (held, last) = (wanted.next.prev(), wanted.mark.seq);
        let refused = match chain {
            Ok(Some(chain)) if chain == expected => {
                wanted.chain_before = None;
                out.push(FeedEffect::Mark(shard, wanted.mark));
                return;
            }
            Ok(Some(_)) => (
                RefusedReason::ChainDiffers,
                format!("the mirror and its source differ at or before frame {held}"),
            ),
            Ok(None) => (RefusedReason::Behind, format!("this source is missing frame {held}")),
            Err(damage) => (RefusedReason::Damaged, damage),
        };
        self.wanted.remove(&shard);
        out.push(FeedEffect::Refuse { shard, reason: refused.0, last, message: refused.1 });
    }

    fn read(
        &mut self,
        shard: ShardId,
        turn: u64,
        frames: Result<Vec<Frame>, String>,
        out: &mut Vec<FeedEffect>,
    ) {
        let Some(wanted) = self.wanted.get_mut(&shard).filter(|wanted| wanted.turn == turn) else { return };
        let (expected, mark, end) = (wanted.next, wanted.mark, wanted.end());
        let contiguous = |frames: &[Frame]| is_run(frames, shard, expected);
        // The read may include frames beyond the known mark. They wait for the next mark.
        let frames = frames.map(|mut frames| {
            frames.retain(|frame| frame.header.last_seq() <= end);
            frames
        });
        match frames {
            Ok(frames) if !frames.is_empty() && contiguous(&frames) => {
                wanted.next = frames.last().map_or(expected, |last| last.header.last_seq().next());
                wanted.hlc = frames.last().map_or(wanted.hlc, |frame| frame.header.hlc);
                let bytes: usize = frames.iter().map(Frame::encoded_len).sum();
                // The last push may overdraw, because one frame can exceed the remaining credit.
                self.credit = self.credit.saturating_sub(i64::try_from(bytes).unwrap_or(i64::MAX));
                out.push(FeedEffect::Push { shard, frames });
            }
            Ok(_) => {
                self.wanted.remove(&shard);
                let message = format!("frame {expected} is not at its indexed location");
                out.push(FeedEffect::Refuse {
                    shard,
                    reason: RefusedReason::Damaged,
                    last: mark.seq,
                    message,
                });
            }
            Err(message) => {
                self.wanted.remove(&shard);
                out.push(FeedEffect::Refuse {
                    shard,
                    reason: RefusedReason::Damaged,
                    last: mark.seq,
                    message,
                });
            }
        }
    }

    /// Picks the next live or catch-up shard to read, and returns whether it was picked round-robin. Live shards always
    /// are. Catch-up shards go oldest first, but periodically round-robin, because one may be far older than the rest
    /// or have a wrong clock.
    fn next_of(&self, live: bool) -> Option<(ShardId, bool)> {
        let last = self.last_read[usize::from(live)];
        let ready = |wanted: &Wanted| {
            wanted.chain_before.is_none()
                && wanted.next <= wanted.end()
                && !self.reads.contains_key(&wanted.turn)
        };
        let is_live = |wanted: &Wanted| wanted.mark.seq.0 - wanted.next.0 < LIVE_WITHIN;
        let after = self.wanted.iter().filter(|(shard, _)| Some(**shard) > last);
        let before = self.wanted.iter().filter(|(shard, _)| Some(**shard) <= last);
        let mut in_turn = after.chain(before).filter(|(_, wanted)| ready(wanted) && is_live(wanted) == live);
        let by_turn = live || self.turns.is_multiple_of(IN_TURN_EVERY);
        let next = if by_turn { in_turn.next() } else { in_turn.min_by_key(|(_, wanted)| wanted.hlc) };
        next.map(|(shard, _)| (*shard, by_turn))
    }

    /// Returns the size limit for one more read, if one may start. The worst case of the reads in flight is reserved,
    /// so that all reads together overdraw by at most one frame.
    fn room(&self) -> Option<u64> {
        if self.reads.len() >= READS_MAX || self.asked_back.is_some() {
            return None;
        }
        let under_way =
            self.reads.values().fold(0u64, |sum, asked| sum.saturating_add(*asked.max(&self.largest)));
        let left = u64::try_from(self.credit).ok()?.checked_sub(under_way)?;
        (left > 0).then_some(left.min(self.chunk))
    }

    /// Starts the next reads. Live shards have priority but cannot starve the others.
    fn read_next(&mut self, out: &mut Vec<FeedEffect>) {
        while let Some(max_bytes) = self.room() {
            let live_first = self.live_in_a_row < LIVE_IN_A_ROW;
            let chosen = [live_first, !live_first]
                .into_iter()
                .find_map(|live| self.next_of(live).map(|next| (live, next)));
            let Some((live, (shard, by_turn))) = chosen else { return };
            let Some(wanted) = self.wanted.get(&shard) else { return };
            let (turn, from) = (wanted.turn, wanted.next);
            self.reads.insert(turn, max_bytes);
            if by_turn {
                self.last_read[usize::from(live)] = Some(shard);
            }
            self.turns += u64::from(!live);
            self.live_in_a_row = if live { self.live_in_a_row.saturating_add(1) } else { 0 };
            out.push(FeedEffect::Read { shard, turn, from, max_bytes });
        }
    }
}

#[cfg(test)]
#[path = "feed_tests.rs"]
mod tests;
