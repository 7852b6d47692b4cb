//! Replays a volume's entries in write order to reconstruct each shard's log.
//!
//! The result lists the valid frames, the missing ones, and the seq from which the log is uncertain. Replay is
//! pessimistic: any unreadable range may have held a frame or a truncation.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use meridian_types::{Seq, ShardId};

use crate::frame::{FrameHeader, FrameKind};
use crate::place::Place;
use crate::record::{Promise, Record};
use crate::seq_ranges::SeqRanges;

/// The recovered state of one shard's log.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RecoveredShard {
    /// The header of the last frame, whose payload may be missing.
    pub last: Option<FrameHeader>,
    pub last_place: Option<Place>,
    /// The log's last seq according to its latest frame or truncation.
    pub end: Seq,
    /// The frames after the applied mark given to recovery, in order, excluding missing ones.
    pub frames: Vec<(Seq, Place)>,
    /// Damaged frames, in order. They must be quarantined and fetched from another replica.
    pub missing: Vec<RangeInclusive<Seq>>,
    /// From this seq on, damage may have hidden frames or truncations, so frames may be missing or stale. Until another
    /// replica confirms them by their chain, they must not be applied, and the shard answers a fence with "unsure".
    pub unsure_from: Option<Seq>,
    /// The seq up to which the log is recorded as committed and applied. The index may be behind it.
    pub applied: Seq,
    /// Damage may have hidden a promise. Later frames do not reveal it, as they may be from earlier epochs.
    pub promise_hidden: bool,
    /// New locations of rewritten frames at or below the applied mark. An index not flushed since must be updated
    /// again.
    pub moved: Vec<(Seq, Place)>,
    /// An earlier process lost frames from this seq on that it may have reported as flushed, and had not yet caught up
    /// with a leader past them.
    pub doubt: Option<Seq>,
}

impl RecoveredShard {
    /// Whether nothing is damaged or in doubt.
    pub(super) fn is_plain(&self) -> bool {
        let is_whole = self.missing.is_empty() && self.unsure_from.is_none() && !self.promise_hidden;
        is_whole && self.doubt.is_none()
    }
}

/// Re-reads a frame's header, to find the new last frame after a truncation.
pub(super) type ReadHeader<'a> = &'a dyn Fn(Place) -> Option<FrameHeader>;

pub(super) struct Replay<'a> {
    applied_from: &'a dyn Fn(ShardId) -> Seq,
    shards: BTreeMap<ShardId, Shard>,
    promises: BTreeMap<ShardId, Promise>,
    /// The value of `hidden_count` at each shard's last promise.
    promised_at: BTreeMap<ShardId, u64>,
    /// Number of times that damage has hidden entries so far.
    hidden: u64,
}

struct Shard {
    applied: Seq,
    /// The frames after `applied`, and the last one at or before it.
    known: Vec<Known>,
    last: Option<FrameHeader>,
    end: Seq,
    missing: SeqRanges,
    /// Rewritten frames whose latest copy is intact.
    moved: BTreeMap<Seq, (FrameHeader, Place)>,
    unsure_from: Option<Seq>,
    doubt: Option<Seq>,
    marked: Seq,
    /// Frames that do not chain to the frame read before them. Their real predecessor may have been rewritten later in
    /// the volume, with the truncation between them recorded in a released file.
    loose: Vec<FrameHeader>,
    /// The hidden count when this shard's last frame was read. Entries hidden earlier cannot follow that frame.
    hidden: u64,
}

#[derive(Clone, Copy)]
struct Known {
    seq: Seq,
    place: Place,
    good: bool,
}

impl<'a> Replay<'a> {
    pub fn new(applied_from: &'a dyn Fn(ShardId) -> Seq) -> Self {
        Self {
            applied_from,
            shards: BTreeMap::new(),
            promises: BTreeMap::new(),
            promised_at: BTreeMap::new(),
            hidden: 0,
        }
    }

    /// Starts a shard's log after a known last frame, taken from a replay point.
    pub fn begin_after(&mut self, header: FrameHeader, place: Place) {
        let shard = self.shard(header.shard_id());
        shard.known = vec![Known { seq: header.seq, place, good: true }];
        (shard.last, shard.end) = (Some(header), header.last_seq());
    }

    /// Starts a shard whose log was fully truncated before the replay point.
    pub fn begin_empty(&mut self, shard: ShardId) {
        self.shard(shard);
    }

    /// Returns whether a frame's seq is beyond its shard's log so far. Stale frames in a recycled file never are.
    pub fn is_news(&self, header: &FrameHeader) -> bool {
        let known = self.shards.get(&header.shard_id());
        known.is_none_or(|shard| {
            header.seq > shard.marked.max(shard.last.map_or(Seq::ZERO, |last| last.last_seq()))
        })
    }

    /// Records that unidentified entries were lost at this point.
    pub fn hidden(&mut self) {
        self.hidden += 1;
    }

    /// Adds the next frame. If `is_intact` is false, its payload is lost.
    pub fn frame(&mut self, header: FrameHeader, place: Place, good: bool, read: ReadHeader<'_>) {
        let hidden = self.hidden;
        self.shard(header.shard_id()).frame(header, place, good, hidden, read);
    }

    /// Adds a rewritten frame. If `is_intact` is false, this copy is lost too.
    pub fn moved(&mut self, header: FrameHeader, place: Place, good: bool) {
        let shard = self.shard(header.shard_id());
        // A frame that waited for disk space may be written after a checkpoint that already covers it.
        let before = shard.moved.range(..=header.seq).next_back().map(|(_, (known, _))| known);
        if before.is_some_and(|known| {
            known.kind == FrameKind::Checkpoint
                && known.last_seq() >= header.last_seq()
                && (known.seq, known.last_seq()) != (header.seq, header.last_seq())
        }) {
            return;
        }
        // A checkpoint replaces all the frames that it covers.
        shard.moved.retain(|seq, _| !(header.seq..=header.last_seq()).contains(seq));
        if good {
            shard.moved.insert(header.seq, (header, place));
        } else {
            shard.lacks(header.seq..=header.last_seq());
        }
    }

    fn shard(&mut self, id: ShardId) -> &mut Shard {
        let applied_from = self.applied_from;
        self.shards.entry(id).or_insert_with(|| Shard {
            applied: applied_from(id),
            known: Vec::new(),
            last: None,
            end: Seq::ZERO,
            missing: SeqRanges::default(),
            moved: BTreeMap::new(),
            unsure_from: None,
            doubt: None,
            marked: Seq::ZERO,
            loose: Vec::new(),
            // A shard first seen after hidden damage may have started inside it.
            hidden: 0,
        })
    }

    pub fn record(&mut self, record: Record, read: ReadHeader<'_>) {
        match record {
            Record::Promise(promise) => {
                self.promises.insert(promise.shard, promise);
                self.promised_at.insert(promise.shard, self.hidden);
            }
            Record::Truncation { shard, from } => {
                let hidden = self.hidden;
                let shard = self.shard(shard);
                shard.truncate(from, read);
                shard.end = from.prev();
                if hidden > 0 {
                    // Frames before the truncation point existed, regardless of any earlier doubt.
                    let first = shard.last.map_or(Seq::ZERO, |last| last.last_seq()).next();
                    shard.lacks(first..=from.prev());
                }
            }
            Record::Doubt { shard, from } => {
                let hidden = self.hidden;
                self.shard(shard).doubt(from, hidden);
            }
            Record::Applied { shard, through } => {
                let shard = self.shard(shard);
                shard.marked = shard.marked.max(through);
            }
            // Recovery passes the following frame to `add_moved`.
            Record::Moved { .. } => {}
        }
    }

    pub fn finish(self) -> (BTreeMap<ShardId, RecoveredShard>, BTreeMap<ShardId, Promise>) {
        let hidden = self.hidden;
        let promised_at = self.promised_at;
        let finish = |(id, shard): (ShardId, Shard)| {
            let promise_hidden = promised_at.get(&id).copied().unwrap_or(0) < hidden;
            (id, RecoveredShard { promise_hidden, ..shard.finish(hidden) })
        };
        let shards = self.shards.into_iter().map(finish).collect();
        (shards, self.promises)
    }
}

impl Shard {
    fn frame(&mut self, header: FrameHeader, place: Place, good: bool, hidden: u64, read: ReadHeader<'_>) {
        let seq = header.seq;
        let since_hidden = self.hidden < hidden;
        if self.last.is_some_and(|last| seq <= last.last_seq()) {
            // A log goes backwards only through a truncation, so one was hidden.
            self.truncate(seq, read);
        }
        match self.last {
            Some(last) if seq == last.last_seq().next() => {
                if !header.follows(last.chain) {
                    self.loose.push(header);
                }
            }
            Some(last) => {
                self.lacks(last.last_seq().next()..=seq.prev());
                // Frames of one epoch come from one leader, which never truncates its own log, so equal epochs rule
                // out a truncation in the gap. Applied frames are never truncated, and the chain from the applied mark
                // validates the rest.
                if since_hidden && last.log_epoch != header.log_epoch && seq.prev() > self.applied {
                    self.unsure();
                }
            }
            None => {
                // The first frame of an empty log may have any seq. But if entries were hidden, earlier frames may
                // have existed and been applied.
                let first = Seq::ZERO.next();
                if hidden > 0 && first < seq {
                    self.lacks(first..=seq.prev());
                }
            }
        }
        if seq <= self.applied {
            self.known.clear();
        }
        self.known.push(Known { seq, place, good });
        if good {
            // A doubt is rewritten with each frame, even after a truncation below it, so clear what it marked as
            // missing.
            self.missing.remove(seq..=header.last_seq());
        } else {
            self.lacks(seq..=header.last_seq());
        }
        (self.last, self.end) = (Some(header), header.last_seq());
        self.hidden = hidden;
    }

    fn truncate(&mut self, from: Seq, read: ReadHeader<'_>) {
        if self.last.is_none_or(|last| last.last_seq() < from) {
            return;
        }
        while self.known.pop_if(|known| known.seq >= from).is_some() {}
        self.last = self.known.last().and_then(|known| read(known.place));
        self.missing.remove(from..=Seq(u64::MAX));
        self.moved.retain(|seq, _| *seq < from);
        if from <= self.applied.next() {
            self.loose.clear();
        }
        self.unsure_from = self.unsure_from.filter(|unsure| *unsure < from);
    }

    /// Applies a doubt record. Its writer had seen all earlier damage, so that damage no longer makes the log unsure.
    /// Later damage to earlier data still shows up as missing frames.
    fn doubt(&mut self, from: Option<Seq>, hidden: u64) {
        let Some(from) = from else {
            // The replica has caught up with its leader. If that truncated its log, the doubt was about frames that no longer belong to it.
            self.missing.remove(self.end.next()..=Seq(u64::MAX));
            self.doubt = None;
            return;
        };
        let first = self.last.map_or(Seq::ZERO, |last| last.last_seq()).next();
        self.lacks(first..=from.prev());
        self.doubt = Some(self.doubt.map_or(from, |known| known.min(from)));
        self.unsure_from = None;
        self.loose.clear();
        self.hidden = hidden;
    }

    fn lacks(&mut self, range: RangeInclusive<Seq>) {
        self.missing.insert(range);
    }

    /// Marks everything after the applied seq as unsure. Applied frames are committed and never truncated.
    fn unsure(&mut self) {
        let from = self.applied.next();
        self.unsure_from = Some(self.unsure_from.map_or(from, |unsure| unsure.min(from)));
    }

    fn finish(mut self, hidden: u64) -> RecoveredShard {
        let moved = &self.moved;
        let follows_moved = |header: &FrameHeader| {
            let before = moved.range(..header.seq).next_back().map(|(_, (before, _))| before);
            before.is_some_and(|before| {
                // A checkpoint may also cover the frame while its file still exists. That does not prove the chain,
                // but if nothing is hidden, only a released file can have held the truncation.
                (hidden == 0 && before.last_seq() >= header.seq)
                    || (before.last_seq() == header.seq.prev() && header.follows(before.chain))
            })
        };
        if self.hidden < hidden || !self.loose.iter().all(follows_moved) {
            self.unsure();
        }
        if hidden > 0
            && let Some(newest) = self.moved.keys().next_back().copied()
        {
            // A repaired frame shows that the log reached it, though damage may hide all frames after the last one that was read.
            self.lacks(self.last.map_or(Seq::ZERO, |last| last.last_seq()).next()..=newest.prev());
        }
        for (header, _) in self.moved.values() {
            self.missing.remove(header.seq..=header.last_seq());
        }
        let mut last_place = self.last.and(self.known.last()).map(|known| known.place);
        // If the last frames were rewritten and their original files released, the copies define the log's end.
        if let Some((header, place)) = self.moved.values().next_back()
            && header.last_seq() >= self.end
            && self.last.is_none_or(|last| last.last_seq() <= header.last_seq())
        {
            (self.last, self.end, last_place) = (Some(*header), header.last_seq(), Some(*place));
        }
        let again = self.moved.split_off(&self.applied.next());
        let mut frames: BTreeMap<Seq, Place> =
            self.known.iter().filter(|k| k.good && k.seq > self.applied).map(|k| (k.seq, k.place)).collect();
        for (seq, (header, place)) in again {
            if header.last_seq() > seq {
                frames.retain(|known, _| !(seq..=header.last_seq()).contains(known));
            }
            frames.insert(seq, place);
        }
        RecoveredShard {
            last: self.last,
            last_place,
            end: self.end,
            applied: self.marked.max(self.applied),
            frames: frames.into_iter().collect(),
            missing: self.missing.iter().collect(),
            unsure_from: self.unsure_from,
            promise_hidden: false,
            moved: self.moved.into_iter().map(|(seq, (_, place))| (seq, place)).collect(),
            doubt: self.doubt,
        }
    }
}
