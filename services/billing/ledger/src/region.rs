//! Applies one region's usage frames, deciding when their usage is recorded and in which accounts.
//!
//! It never consults other regions or the facts, because those may have been read to a different point.

use std::collections::{BTreeMap, VecDeque};

use meridian_rating::{Counted, Month};
use meridian_types::{Incarnation, NodeId, RegionId, Seq, ShardId, ShardNo, TenantId, Timestamp};
use meridian_wire::v1;

use crate::accounts::Accounts;
use crate::booked::{AdjustmentReason, Booked, FrameAt, Watcher};
use crate::boots::{Arrival, Boots};
use crate::differences::{Check, Difference, Differences};
use crate::gateway_check::{Excuse, GatewayCheck};
use crate::posting::{Dating, Posting};
use crate::present::{Belief, Present};
use crate::streams::{Look, Streams};
use crate::time::{AHEAD, DAY, LEAP, Windows, after, claimed, spelled};

/// The number of months before the watermark for which per-stream usage is retained.
const DETAIL_MONTHS: usize = 13;
/// The maximum total size of the frames that wait for a seal.
const PARKED_BYTES: usize = 32 << 20;

/// A frame that carries a node's timestamp.
#[derive(Clone, Debug, PartialEq)]
enum Claim {
    Counts(v1::NodeCounts),
    Readings(ShardId, v1::ShardReadings),
}

impl Claim {
    /// Returns the reporting node, the window and the frame's creation time.
    fn times(&self) -> (NodeId, Timestamp, Timestamp) {
        let (node, window, at) = match self {
            Self::Counts(frame) => (frame.node, frame.window_ms, frame.at_ms),
            Self::Readings(_, frame) => (frame.node, frame.window_ms, frame.at_ms),
        };
        (NodeId(node), claimed(window), claimed(at.max(window)))
    }
}

/// A month's byte totals across all tenants.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Totals {
    /// The ingress that gateways have counted.
    pub counted: Counted,
    /// Bytes read, by origin region. This region's own bytes are ingress, and the rest are transfer.
    pub read: BTreeMap<RegionId, Counted>,
}

#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Region {
    pub last: FrameAt,
    pub accounts: Accounts,
    pub streams: Streams,
    pub boots: Boots,
    pub totals: BTreeMap<Month, Totals>,
    pub found: Differences,
    /// The stream creations and deletions of all facts up to this number have been applied.
    pub lives_through: u64,
    /// The `through_ms` of the last seal, whether or not its time was accepted.
    pub told_through: Timestamp,
    present: Present,
    /// The time up to which each shard has been fully scanned.
    shards: BTreeMap<ShardId, Timestamp>,
    /// Frames with future timestamps, and their sizes. The next seal shows whether the node's clock is wrong or the
    /// region was down.
    parked: VecDeque<(FrameAt, Claim, usize)>,
    parked_bytes: usize,
    check: GatewayCheck,
    /// The time of the first seal after the last restore, or `u64::MAX` until that seal arrives.
    restored_at: Option<Timestamp>,
    /// When a lane's baseline was last taken.
    baseline_at: Option<Timestamp>,
    /// The time of the last warning about each node's clock.
    wrong_clocks: BTreeMap<NodeId, Timestamp>,
}

impl Region {
    pub fn go_on_to(&mut self, frame: FrameAt) {
        if frame.origin != self.last.origin && frame.origin.incarnation > Incarnation(1) {
            self.restored_at = Some(Timestamp(u64::MAX));
            self.check.excuse(Excuse::Restore);
        }
        self.last = frame;
    }

    pub fn unreadable(&mut self) {
        let FrameAt { origin, offset } = self.last;
        let message = format!(
            "this release cannot read the usage frame at offset {offset} of system/usage (incarnation \
             {}), so the usage in that frame is not billed",
            origin.incarnation
        );
        self.found.push(Difference::alarm(Check::Reports, self.now(), message));
    }

    pub fn counts(&mut self, report: v1::NodeCounts, size: usize, watcher: &mut Watcher<'_>) {
        if report.number == 0 {
            return self.unreadable();
        }
        self.boots.hear(&report);
        self.take(Claim::Counts(report), size, watcher);
    }

    pub fn readings(&mut self, readings: v1::ShardReadings, size: usize, watcher: &mut Watcher<'_>) {
        let (Ok(origin), Ok(no)) =
            (meridian_wire::origin(readings.origin.as_ref()), u16::try_from(readings.shard))
        else {
            return self.unreadable();
        };
        self.take(Claim::Readings(ShardId { origin, no: ShardNo(no) }, readings), size, watcher);
    }

    fn take(&mut self, claim: Claim, size: usize, watcher: &mut Watcher<'_>) {
        let (_, _, at) = claim.times();
        if self.present.admits(at) {
            return self.book(self.last, &claim, watcher);
        }
        self.parked.push_back((self.last, claim, size));
        self.parked_bytes += size;
        self.unpark(PARKED_BYTES, watcher);
    }

    /// Posts the oldest parked frames until at most `bytes` remain parked.
    fn unpark(&mut self, bytes: usize, watcher: &mut Watcher<'_>) {
        while self.parked_bytes > bytes
            && let Some((frame, claim, size)) = self.parked.pop_front()
        {
            self.parked_bytes -= size;
            self.book(frame, &claim, watcher);
        }
    }

    fn book(&mut self, frame: FrameAt, claim: &Claim, watcher: &mut Watcher<'_>) {
        let (node, window, at) = claim.times();
        let dating = self.date(window, at);
        if let Some(reason) = dating.moved {
            self.say_wrong_clock(node, at, reason);
        }
        let latest = if dating.moved.is_some() { dating.at } else { self.present.limit() };
        // If the node's clock is wrong, treat the frame as complete up to the present.
        let told = |ms| if ms != 0 && dating.moved.is_some() { latest } else { claimed(ms).min(latest) };
        let mut posting = Posting::new(frame, dating, watcher);
        match claim {
            Claim::Counts(report) => self.count(report, told(report.through_ms), &mut posting),
            Claim::Readings(shard, readings) => {
                self.read(*shard, readings, &mut posting);
                if readings.through_ms != 0 {
                    let through = self.shards.entry(*shard).or_default();
                    // Discard progress that was reported by a fast clock once that clock is corrected.
                    *through = told(readings.through_ms).max(*through).min(latest);
                }
            }
        }
        self.accounts.post(posting);
    }

    fn count(&mut self, report: &v1::NodeCounts, through: Timestamp, posting: &mut Posting<'_, '_>) {
        let window = posting.dating.window;
        let restored = self.restored_at.is_some_and(|at| window <= at);
        let Some(arrival) = self.boots.count(report, through, self.now(), restored) else { return };
        match arrival {
            Arrival::Seamless => {}
            Arrival::NewNode => {
                self.check.excuse(Excuse::Start);
                if report.boot > 1 {
                    self.check.excuse(Excuse::EarlierBoots);
                }
            }
            Arrival::AfterKill => self.check.excuse(Excuse::NodeMissing),
        }
        // However late the report is, it may cover bytes that the log has lost or that are part of a baseline.
        if restored {
            self.check.excuse(Excuse::Restore);
        }
        if self.baseline_at.is_some_and(|at| window <= at) {
            self.check.excuse(Excuse::Start);
        }
        self.totals.entry(posting.day.month()).or_default().counted += self.streams.count(report, posting);
    }

    fn read(&mut self, shard: ShardId, readings: &v1::ShardReadings, posting: &mut Posting<'_, '_>) {
        let looked_at = (posting.frame.origin.incarnation, Seq(readings.seq));
        let look = Look { shard, looked_at, is_first: !self.shards.contains_key(&shard) };
        let is_own = shard.origin.region == posting.frame.origin.region;
        if is_own && look.is_first && readings.lanes.iter().any(|lane| lane.predates) {
            self.baseline_at = Some(posting.dating.at);
            self.check.excuse(Excuse::Start);
        }
        let lanes = readings.lanes.iter().filter(|lane| lane.tenant != TenantId::SYSTEM.0);
        let bytes: Counted = lanes.map(|lane| Counted::from(self.streams.read(look, lane, posting))).sum();
        if bytes > 0 {
            *self
                .totals
                .entry(posting.day.month())
                .or_default()
                .read
                .entry(shard.origin.region)
                .or_default() += bytes;
        }
    }

    /// Decides when to record a frame that reports `window` and time `at`.
    fn date(&mut self, window: Timestamp, at: Timestamp) -> Dating {
        let moved = if !self.present.admits(at) {
            Some(AdjustmentReason::ClockAhead)
        } else {
            (after(window, LEAP) < self.present.get()).then_some(AdjustmentReason::ClockBehind)
        };
        let booked = self.windows().of(self.present.get());
        let (window, at) = if moved.is_some() { (booked, self.present.get()) } else { (window, at) };
        let late = if self.is_sealed_ahead() {
            AdjustmentReason::SealedAhead
        } else if self.restored_at.is_some_and(|restored| window <= restored) {
            AdjustmentReason::AfterRestore
        } else {
            AdjustmentReason::Late
        };
        Dating { window, at, booked, sealed: self.accounts.sealed, moved, late }
    }

    /// Records a difference for a wrong clock, at most once a day per node.
    fn say_wrong_clock(&mut self, node: NodeId, claims: Timestamp, reason: AdjustmentReason) {
        let present = self.present.get();
        if self.wrong_clocks.get(&node).is_none_or(|said| said.0.abs_diff(present.0) >= DAY) {
            self.wrong_clocks.insert(node, present);
            let message = format!(
                "{reason}: node {node} reported the time {} when the cluster's time was {}. The node's \
                 usage is recorded at the time of arrival. Correct the node's clock",
                spelled(claims),
                spelled(present)
            );
            self.found.push(Difference {
                node: Some(node),
                ..Difference::explained(Check::Reports, present, message)
            });
        }
    }

    pub fn lives(&mut self, lives: &v1::StreamLives, watcher: &mut Watcher<'_>) {
        if lives.after_fact <= self.lives_through {
            self.lives_through = self.lives_through.max(lives.through_fact);
        }
        let metered =
            || lives.lives.iter().filter(|life| life.tenant != TenantId::SYSTEM.0 && life.stream != 0);
        let Some(first) = metered().map(|life| claimed(life.at_ms)).min() else { return };
        let mut posting = Posting::new(self.last, self.date(first, first), watcher);
        for life in metered() {
            let at = claimed(life.at_ms);
            let at = self.date(at, at).at;
            self.streams.live(life, at, &mut posting);
        }
        self.accounts.post(posting);
    }

    pub fn seal(&mut self, seal: &v1::WindowSeal, watcher: &mut Watcher<'_>) {
        let known = self.accounts.windows;
        let Some(windows) =
            Windows::new(seal.window_length_ms).filter(|told| known.is_none_or(|known| known == *told))
        else {
            return self.unreadable();
        };
        self.accounts.windows = Some(windows);
        self.told_through = claimed(seal.through_ms);
        let present = claimed(if seal.present_ms == 0 { seal.through_ms } else { seal.present_ms });
        let (was, was_ahead) = (self.present.get(), self.is_sealed_ahead());
        let belief = self.present.tell(present);
        let wrong = if belief == Belief::Leapt {
            Some(
                "the jump is ignored and sealing of usage windows is paused. Sealing resumes when the \
                 clocks are corrected, or after a week at the new time",
            )
        } else if self.is_sealed_ahead() && !was_ahead {
            Some("windows were sealed too early, so usage in those windows is recorded as adjustments")
        } else {
            None
        };
        if let Some(follows) = wrong {
            let message = format!(
                "the clocks of most nodes jumped from {} to {}: {follows}",
                spelled(was),
                spelled(present)
            );
            self.found.push(Difference::alarm(Check::Reports, self.present.get(), message));
        }
        self.unpark(0, watcher);
        if belief != Belief::Believed {
            return;
        }
        self.restored_at = self.restored_at.map(|at| at.min(present));
        if !self.accounts.seal(self.last, self.told_through.min(present), watcher) {
            return;
        }

        let through = self.accounts.sealed;
        if self.boots.misses(through) || seal.nodes_missing {
            self.check.excuse(Excuse::NodeMissing);
        }
        if !seal.shards_missing
            && let Some(round) = self.check.round(through, self.present.latest())
        {
            self.streams.judge(self.last.origin.region, round, &mut self.found);
        }
        let oldest = (0..DETAIL_MONTHS).fold(Month::of(through), |month, _| month.previous());
        self.streams.forget_before(oldest);
        self.accounts.adjustments.retain(|month, _| *month >= oldest);
    }

    fn is_sealed_ahead(&self) -> bool {
        self.accounts.sealed > after(self.present.get(), AHEAD)
    }

    pub fn windows(&self) -> Windows {
        self.accounts.windows.unwrap_or_default()
    }

    /// Returns the time up to which windows are both sealed and in the past.
    pub fn watermark(&self) -> Timestamp {
        if self.is_sealed_ahead() { self.windows().of(self.present.get()) } else { self.accounts.sealed }
    }

    /// Returns the latest time that the region has reported.
    pub fn now(&self) -> Timestamp {
        self.present.latest()
    }

    /// Returns the time up to which levels are counted.
    pub fn horizon(&self) -> Timestamp {
        self.accounts.horizon(self.now())
    }

    pub fn accruing(&self, watcher: &mut dyn FnMut(Booked)) {
        self.accounts.accruing(self.last, self.horizon(), watcher);
    }

    pub fn told_present(&self) -> Option<Timestamp> {
        self.present.told
    }

    pub fn has_parked(&self) -> bool {
        !self.parked.is_empty()
    }

    pub fn shard_through(&self, shard: ShardId) -> Timestamp {
        self.shards.get(&shard).copied().unwrap_or_default()
    }
}
