//! Applies one region's usage frames, deciding when their usage is recorded and in which accounts.
//!
//! It never consults other regions or the facts, because those may have been read to a different point.

use std::collections::{BTreeMap, VecDeque};

use meridian_rating::{Counted, Month};
use meridian_types::{Incarnation, NodeId, RegionId, Seq, ShardId, ShardNo, TenantId, Timestamp};
use meridian_wire::v1;

use crate::accounts::Accounts;
use crate::boots::{Arrival, Boots};
use crate::differences::{Check, Difference, Differences};
use crate::events::{AdjustmentReason, FramePosition, LedgerEvent, Watcher};
use crate::gateway_check::{Exemption, GatewayCheck};
use crate::posting::{Posting, Timing};
use crate::region_clock::{ClockVerdict, RegionClock};
use crate::streams::{ShardScan, Streams};
use crate::time::{DAY, MAX_CLOCK_JUMP_MS, MAX_CLOCK_LEAD_MS, Windows, after, format_utc, frame_time};

/// Number of months for which per-stream usage is kept, counted back from the last sealed usage window.
const DETAIL_MONTHS: usize = 13;
/// Maximum total size of the future-dated usage frames that are set aside until the next seal frame.
const MAX_PARKED_BYTES: usize = 32 << 20;

/// A frame that carries a node's timestamp.
#[derive(Clone, Debug, PartialEq)]
enum TimedFrame {
    Counts(v1::NodeCounts),
    Readings(ShardId, v1::ShardReadings),
}

impl TimedFrame {
    /// Returns the reporting node, the start of the frame's usage window, and the frame's creation time.
    fn times(&self) -> (NodeId, Timestamp, Timestamp) {
        let (node, window, at) = match self {
            Self::Counts(frame) => (frame.node, frame.window_ms, frame.at_ms),
            Self::Readings(_, frame) => (frame.node, frame.window_ms, frame.at_ms),
        };
        (NodeId(node), frame_time(window), frame_time(at.max(window)))
    }
}

/// A month's byte totals across all tenants.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct MonthTotals {
    /// The ingress that gateways have counted.
    pub counted: Counted,
    /// Bytes found in shard scans, by origin region. Bytes from this region are ingress, and the rest are transfer.
    pub read: BTreeMap<RegionId, Counted>,
}

#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct RegionLedger {
    pub last_frame: FramePosition,
    pub accounts: Accounts,
    pub streams: Streams,
    pub boots: Boots,
    pub totals: BTreeMap<Month, MonthTotals>,
    pub differences: Differences,
    /// The number of the last billing fact whose stream creations and deletions have been applied.
    pub lifecycle_through: u64,
    /// The `through_ms` of the last seal frame, even if that frame's time was rejected.
    pub reported_through: Timestamp,
    clock: RegionClock,
    /// The time up to which each shard has been fully scanned.
    shards: BTreeMap<ShardId, Timestamp>,
    /// Usage frames with future timestamps, with their sizes in bytes. They wait for the next seal frame, which shows
    /// whether the node's clock is wrong or the region was down.
    parked: VecDeque<(FramePosition, TimedFrame, usize)>,
    parked_bytes: usize,
    gateway_check: GatewayCheck,
    /// The time of the first seal frame after the region was last restored, or `u64::MAX` until that frame arrives.
    restored_at: Option<Timestamp>,
    /// When a lane that predates metering was last scanned for the first time. Its existing bytes are not billed as
    /// ingress.
    baseline_at: Option<Timestamp>,
    /// The time of the last warning about each node's clock.
    clock_warnings: BTreeMap<NodeId, Timestamp>,
}

impl RegionLedger {
    pub fn advance_to(&mut self, frame: FramePosition) {
        if frame.origin != self.last_frame.origin && frame.origin.incarnation > Incarnation(1) {
            self.restored_at = Some(Timestamp(u64::MAX));
            self.gateway_check.add_exemption(Exemption::Restore);
        }
        self.last_frame = frame;
    }

    pub fn record_unreadable(&mut self) {
        let FramePosition { origin, offset } = self.last_frame;
        let message = format!(
            "this release cannot read the usage frame at offset {offset} of system/usage (incarnation \
             {}), so the usage in that frame is not billed",
            origin.incarnation
        );
        self.differences.push(Difference::alarm(Check::Reports, self.now(), message));
    }

    pub fn apply_counts(&mut self, report: v1::NodeCounts, size: usize, watcher: &mut Watcher<'_>) {
        if report.number == 0 {
            return self.record_unreadable();
        }
        self.boots.record_clock(&report);
        self.post_or_park(TimedFrame::Counts(report), size, watcher);
    }

    pub fn apply_readings(&mut self, readings: v1::ShardReadings, size: usize, watcher: &mut Watcher<'_>) {
        let (Ok(origin), Ok(no)) =
            (meridian_wire::parse_origin(readings.origin.as_ref()), u16::try_from(readings.shard))
        else {
            return self.record_unreadable();
        };
        self.post_or_park(TimedFrame::Readings(ShardId { origin, no: ShardNo(no) }, readings), size, watcher);
    }

    fn post_or_park(&mut self, timed: TimedFrame, size: usize, watcher: &mut Watcher<'_>) {
        let (_, _, at) = timed.times();
        if self.clock.try_admit(at) {
            return self.post_frame(self.last_frame, &timed, watcher);
        }
        self.parked.push_back((self.last_frame, timed, size));
        self.parked_bytes += size;
        self.unpark(MAX_PARKED_BYTES, watcher);
    }

    /// Records the usage of the oldest set-aside frames until at most `max_parked_bytes` remain.
    fn unpark(&mut self, bytes: usize, watcher: &mut Watcher<'_>) {
        while self.parked_bytes > bytes
            && let Some((frame, timed, size)) = self.parked.pop_front()
        {
            self.parked_bytes -= size;
            self.post_frame(frame, &timed, watcher);
        }
    }

    fn post_frame(&mut self, frame: FramePosition, timed: &TimedFrame, watcher: &mut Watcher<'_>) {
        let (node, window, at) = timed.times();
        let timing = self.timing_for(window, at);
        if let Some(reason) = timing.moved_reason {
            self.warn_wrong_clock(node, at, reason);
        }
        let latest = if timing.moved_reason.is_some() { timing.at } else { self.clock.limit() };
        // If the node's clock is wrong, treat the frame as complete up to the present.
        let clamp_through =
            |ms| if ms != 0 && timing.moved_reason.is_some() { latest } else { frame_time(ms).min(latest) };
        let mut posting = Posting::new(frame, timing, watcher);
        match timed {
            TimedFrame::Counts(report) => {
                self.post_report(report, clamp_through(report.through_ms), &mut posting)
            }
            TimedFrame::Readings(shard, readings) => {
                self.post_readings(*shard, readings, &mut posting);
                if readings.through_ms != 0 {
                    let through = self.shards.entry(*shard).or_default();
                    // Cap the shard's scan time, so that progress reported by a fast clock is discarded once the clock
                    // is corrected.
                    *through = clamp_through(readings.through_ms).max(*through).min(latest);
                }
            }
        }
        self.accounts.post(posting);
    }

    fn post_report(&mut self, report: &v1::NodeCounts, through: Timestamp, posting: &mut Posting<'_, '_>) {
        let window = posting.timing.window;
        let restored = self.restored_at.is_some_and(|at| window <= at);
        let Some(arrival) = self.boots.record_report(report, through, self.now(), restored) else { return };
        match arrival {
            Arrival::Seamless => {}
            Arrival::NewNode => {
                self.gateway_check.add_exemption(Exemption::Start);
                if report.boot > 1 {
                    self.gateway_check.add_exemption(Exemption::EarlierBoots);
                }
            }
            Arrival::AfterKill => self.gateway_check.add_exemption(Exemption::NodeMissing),
        }
        // Excuse mismatches from a report dated before a restore or a first scan, because it may count bytes that the
        // log lost or that predate metering.
        if restored {
            self.gateway_check.add_exemption(Exemption::Restore);
        }
        if self.baseline_at.is_some_and(|at| window <= at) {
            self.gateway_check.add_exemption(Exemption::Start);
        }
        self.totals.entry(posting.day.month()).or_default().counted +=
            self.streams.apply_report(report, posting);
    }

    fn post_readings(&mut self, shard: ShardId, readings: &v1::ShardReadings, posting: &mut Posting<'_, '_>) {
        let scan_version = (posting.frame.origin.incarnation, Seq(readings.seq));
        let scan = ShardScan { shard, scan_version, is_first: !self.shards.contains_key(&shard) };
        let is_local = shard.origin.region == posting.frame.origin.region;
        if is_local && scan.is_first && readings.lanes.iter().any(|lane| lane.predates) {
            self.baseline_at = Some(posting.timing.at);
            self.gateway_check.add_exemption(Exemption::Start);
        }
        let lanes = readings.lanes.iter().filter(|lane| lane.tenant != TenantId::SYSTEM.0);
        let bytes: Counted =
            lanes.map(|lane| Counted::from(self.streams.apply_reading(scan, lane, posting))).sum();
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

    /// Decides the time and usage window in which to record a frame that reports `window` and time `at`.
    fn timing_for(&mut self, window: Timestamp, at: Timestamp) -> Timing {
        let moved_reason = if !self.clock.try_admit(at) {
            Some(AdjustmentReason::ClockAhead)
        } else {
            (after(window, MAX_CLOCK_JUMP_MS) < self.clock.get()).then_some(AdjustmentReason::ClockBehind)
        };
        let current_window = self.windows().start_of(self.clock.get());
        let (window, at) =
            if moved_reason.is_some() { (current_window, self.clock.get()) } else { (window, at) };
        let late_reason = if self.is_sealed_ahead() {
            AdjustmentReason::SealedAhead
        } else if self.restored_at.is_some_and(|restored| window <= restored) {
            AdjustmentReason::AfterRestore
        } else {
            AdjustmentReason::Late
        };
        Timing {
            window,
            at,
            current_window,
            sealed_through: self.accounts.sealed_through,
            moved_reason,
            late_reason,
        }
    }

    /// Records a difference for a wrong clock, at most once a day per node.
    fn warn_wrong_clock(&mut self, node: NodeId, reported: Timestamp, reason: AdjustmentReason) {
        let present = self.clock.get();
        if self.clock_warnings.get(&node).is_none_or(|warned_at| warned_at.0.abs_diff(present.0) >= DAY) {
            self.clock_warnings.insert(node, present);
            let message = format!(
                "{reason}: node {node} reported the time {} when the cluster's time was {}. The node's \
                 usage is recorded at the time of arrival. Correct the node's clock",
                format_utc(reported),
                format_utc(present)
            );
            self.differences.push(Difference {
                node: Some(node),
                ..Difference::explained(Check::Reports, present, message)
            });
        }
    }

    pub fn apply_lifecycle(&mut self, lives: &v1::StreamLives, watcher: &mut Watcher<'_>) {
        if lives.after_fact <= self.lifecycle_through {
            self.lifecycle_through = self.lifecycle_through.max(lives.through_fact);
        }
        let metered =
            || lives.lives.iter().filter(|event| event.tenant != TenantId::SYSTEM.0 && event.stream != 0);
        let Some(first) = metered().map(|event| frame_time(event.at_ms)).min() else { return };
        let mut posting = Posting::new(self.last_frame, self.timing_for(first, first), watcher);
        for event in metered() {
            let at = frame_time(event.at_ms);
            let at = self.timing_for(at, at).at;
            self.streams.apply_lifecycle(event, at, &mut posting);
        }
        self.accounts.post(posting);
    }

    pub fn apply_seal(&mut self, seal: &v1::WindowSeal, watcher: &mut Watcher<'_>) {
        let current = self.accounts.windows;
        let Some(windows) = Windows::new(seal.window_length_ms)
            .filter(|reported| current.is_none_or(|current| current == *reported))
        else {
            return self.record_unreadable();
        };
        self.accounts.windows = Some(windows);
        self.reported_through = frame_time(seal.through_ms);
        let present = frame_time(if seal.present_ms == 0 { seal.through_ms } else { seal.present_ms });
        let (previous, was_ahead) = (self.clock.get(), self.is_sealed_ahead());
        let verdict = self.clock.observe_seal(present);
        let problem = if verdict == ClockVerdict::Jumped {
            Some(
                "the jump is ignored and sealing of usage windows is paused. Sealing resumes when the \
                 clocks are corrected, or after a week at the new time",
            )
        } else if self.is_sealed_ahead() && !was_ahead {
            Some("windows were sealed too early, so usage in those windows is recorded as adjustments")
        } else {
            None
        };
        if let Some(consequence) = problem {
            let message = format!(
                "the clocks of most nodes jumped from {} to {}: {consequence}",
                format_utc(previous),
                format_utc(present)
            );
            self.differences.push(Difference::alarm(Check::Reports, self.clock.get(), message));
        }
        self.unpark(0, watcher);
        if verdict != ClockVerdict::Accepted {
            return;
        }
        self.restored_at = self.restored_at.map(|at| at.min(present));
        if !self.accounts.seal(self.last_frame, self.reported_through.min(present), watcher) {
            return;
        }

        let through = self.accounts.sealed_through;
        if self.boots.mark_missed(through) || seal.nodes_missing {
            self.gateway_check.add_exemption(Exemption::NodeMissing);
        }
        if !seal.shards_missing
            && let Some(round) = self.gateway_check.start_round(through, self.clock.latest())
        {
            self.streams.run_check(self.last_frame.origin.region, round, &mut self.differences);
        }
        let oldest = (0..DETAIL_MONTHS).fold(Month::of(through), |month, _| month.previous());
        self.streams.prune_before(oldest);
        self.accounts.adjustments.retain(|month, _| *month >= oldest);
    }

    fn is_sealed_ahead(&self) -> bool {
        self.accounts.sealed_through > after(self.clock.get(), MAX_CLOCK_LEAD_MS)
    }

    pub fn windows(&self) -> Windows {
        self.accounts.windows.unwrap_or_default()
    }

    /// Returns the time up to which usage windows are both sealed and in the past.
    pub fn watermark(&self) -> Timestamp {
        if self.is_sealed_ahead() {
            self.windows().start_of(self.clock.get())
        } else {
            self.accounts.sealed_through
        }
    }

    /// Returns the latest time that the region has reported.
    pub fn now(&self) -> Timestamp {
        self.clock.latest()
    }

    /// Returns the time up to which storage and stream usage has accrued.
    pub fn horizon(&self) -> Timestamp {
        self.accounts.horizon(self.now())
    }

    pub fn report_accruing(&self, watcher: &mut dyn FnMut(LedgerEvent)) {
        self.accounts.report_accruing(self.last_frame, self.horizon(), watcher);
    }

    pub fn reported_present(&self) -> Option<Timestamp> {
        self.clock.last_reported
    }

    pub fn has_parked(&self) -> bool {
        !self.parked.is_empty()
    }

    pub fn shard_through(&self, shard: ShardId) -> Timestamp {
        self.shards.get(&shard).copied().unwrap_or_default()
    }
}
