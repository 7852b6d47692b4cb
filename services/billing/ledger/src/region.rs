//! Applies one region's usage frames, and decides the time and the tenant under which each frame's usage is recorded.
//!
//! This code never consults other regions' usage or the billing history. Those come from other lanes, which each reader
//! may have read to a different position.

use std::collections::{BTreeMap, VecDeque};

use meridian_rating::{Month, UsageQuantity};
use meridian_types::{Incarnation, NodeId, RegionId, Seq, ShardId, ShardNo, TenantId, Timestamp};
use meridian_wire::v1;

use crate::accounts::Accounts;
use crate::boots::{BootTracker, ReportArrival};
use crate::codec::{Decoder, Persist, persist_struct};
use crate::differences::{RecentDiscrepancies, ReconciliationCheck, UsageDiscrepancy};
use crate::events::{AdjustmentReason, FramePosition, LedgerEvent, LedgerWatcher};
use crate::gateway_check::{GatewayIngressCheck, MismatchExemption};
use crate::posting::{PostingTime, UsagePosting};
use crate::region_clock::{ClockVerdict, RegionClock};
use crate::streams::{ShardScan, UsageByStream};
use crate::time::{
    DAY_MS, MAX_CLOCK_JUMP_MS, MAX_CLOCK_LEAD_MS, WindowGrid, add_ms, format_utc, normalise_frame_time,
};

/// Number of months for which per-stream usage is kept, counted back from the last sealed usage window.
const DETAIL_RETENTION_MONTHS: usize = 13;
/// Maximum total size of the future-dated usage frames that are set aside until the next seal frame.
const MAX_PARKED_BYTES: usize = 32 << 20;

/// A usage frame that is timestamped by the clock of the node that reported it.
#[derive(Clone, Debug, PartialEq)]
enum TimedFrame {
    Counts(v1::NodeCounts),
    Readings(ShardId, v1::ShardReadings),
}

impl TimedFrame {
    /// Returns the reporting node, the start of the frame's usage window, and the frame's creation time.
    fn node_window_and_time(&self) -> (NodeId, Timestamp, Timestamp) {
        let (node, window, at) = match self {
            Self::Counts(frame) => (frame.node, frame.window_ms, frame.at_ms),
            Self::Readings(_, frame) => (frame.node, frame.window_ms, frame.at_ms),
        };
        (NodeId(node), normalise_frame_time(window), normalise_frame_time(at.max(window)))
    }
}

/// A month's byte totals across all tenants.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct MonthTotals {
    /// The ingress that gateways have counted.
    pub gateway_ingress_bytes: UsageQuantity,
    /// Bytes measured in the shards' logs, by origin region. Bytes that originate in this region are metered as
    /// ingress, and the rest as transfer.
    pub bytes_by_origin: BTreeMap<RegionId, UsageQuantity>,
}

#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct RegionLedger {
    pub last_frame: FramePosition,
    pub accounts: Accounts,
    pub streams: UsageByStream,
    pub boots: BootTracker,
    pub month_totals: BTreeMap<Month, MonthTotals>,
    pub recent_discrepancies: RecentDiscrepancies,
    /// The number of the last billing fact (a catalog change in the usage stream) up to which stream creations and
    /// deletions have been applied.
    pub last_lifecycle_fact: u64,
    /// The time up to which the latest seal frame requested that usage be finalised. It is recorded even if the ledger
    /// did not trust the frame's timestamp.
    pub reported_through: Timestamp,
    clock: RegionClock,
    /// The time up to which each shard has been fully scanned.
    shard_scan_times: BTreeMap<ShardId, Timestamp>,
    /// Usage frames with future timestamps, each with its size in bytes. These frames are held until the next seal
    /// frame, which shows whether the node's clock is wrong or the region was down.
    parked_frames: VecDeque<(FramePosition, TimedFrame, usize)>,
    parked_frame_bytes: usize,
    gateway_check: GatewayIngressCheck,
    /// When the region was last restored, taken from the first frame that seals a usage window after the restore.
    /// `u64::MAX` until that frame arrives, and `None` if the region was never restored.
    restored_at: Option<Timestamp>,
    /// The latest time of a baseline scan: the first scan of a lane that existed before metering started. Bytes found
    /// in a baseline scan are not billed as ingress.
    baseline_scan_at: Option<Timestamp>,
    /// The time of the last warning about each node's clock.
    last_clock_warning_times: BTreeMap<NodeId, Timestamp>,
}

impl RegionLedger {
    pub fn advance_to(&mut self, frame: FramePosition) {
        if frame.origin != self.last_frame.origin && frame.origin.incarnation > Incarnation(1) {
            self.restored_at = Some(Timestamp(u64::MAX));
            self.gateway_check.add_exemption(MismatchExemption::Restore);
        }
        self.last_frame = frame;
    }

    pub fn record_unreadable_frame(&mut self) {
        let FramePosition { origin, offset } = self.last_frame;
        let message = format!(
            "some usage is not billed: this release cannot read the usage frame at offset {offset} of \
             stream system/usage (incarnation {})",
            origin.incarnation
        );
        self.recent_discrepancies.push(UsageDiscrepancy::is_unexplained(
            ReconciliationCheck::Reports,
            self.now(),
            message,
        ));
    }

    pub fn apply_counts(
        &mut self,
        report: v1::NodeCounts,
        frame_bytes: usize,
        watcher: &mut LedgerWatcher<'_>,
    ) {
        if report.number == 0 {
            return self.record_unreadable_frame();
        }
        self.boots.record_node_clock(&report);
        self.post_or_defer_frame(TimedFrame::Counts(report), frame_bytes, watcher);
    }

    pub fn apply_readings(
        &mut self,
        readings: v1::ShardReadings,
        frame_bytes: usize,
        watcher: &mut LedgerWatcher<'_>,
    ) {
        let (Ok(origin), Ok(shard_no)) =
            (meridian_wire::parse_origin(readings.origin.as_ref()), u16::try_from(readings.shard))
        else {
            return self.record_unreadable_frame();
        };
        self.post_or_defer_frame(
            TimedFrame::Readings(ShardId { origin, no: ShardNo(shard_no) }, readings),
            frame_bytes,
            watcher,
        );
    }

    fn post_or_defer_frame(
        &mut self,
        timed_frame: TimedFrame,
        frame_bytes: usize,
        watcher: &mut LedgerWatcher<'_>,
    ) {
        let (_, _, at) = timed_frame.node_window_and_time();
        if self.clock.try_admit(at) {
            return self.post_frame(self.last_frame, &timed_frame, watcher);
        }
        self.parked_frames.push_back((self.last_frame, timed_frame, frame_bytes));
        self.parked_frame_bytes += frame_bytes;
        self.post_parked_frames(MAX_PARKED_BYTES, watcher);
    }

    /// Records the usage of the parked (deferred) frames, oldest first, until at most `max_parked_bytes` of frames
    /// remain parked.
    fn post_parked_frames(&mut self, max_parked_bytes: usize, watcher: &mut LedgerWatcher<'_>) {
        while self.parked_frame_bytes > max_parked_bytes
            && let Some((frame, timed_frame, frame_bytes)) = self.parked_frames.pop_front()
        {
            self.parked_frame_bytes -= frame_bytes;
            self.post_frame(frame, &timed_frame, watcher);
        }
    }

    fn post_frame(
        &mut self,
        frame: FramePosition,
        timed_frame: &TimedFrame,
        watcher: &mut LedgerWatcher<'_>,
    ) {
        let (node, window, at) = timed_frame.node_window_and_time();
        let posting_time = self.timing_for(window, at);
        if let Some(reason) = posting_time.redated_reason {
            self.warn_wrong_clock(node, at, reason);
        }
        let max_allowed_time = if posting_time.redated_reason.is_some() {
            posting_time.level_change_at
        } else {
            self.clock.max_frame_time()
        };
        // If the node's clock is wrong, assume that the frame covers usage up to the region's current time.
        let clamp_covered_time = |ms| {
            if ms != 0 && posting_time.redated_reason.is_some() {
                max_allowed_time
            } else {
                normalise_frame_time(ms).min(max_allowed_time)
            }
        };
        let mut posting = UsagePosting::new(frame, posting_time, watcher);
        match timed_frame {
            TimedFrame::Counts(report) => {
                self.post_node_counts(report, clamp_covered_time(report.through_ms), &mut posting)
            }
            TimedFrame::Readings(shard, readings) => {
                self.post_readings(*shard, readings, &mut posting);
                if readings.through_ms != 0 {
                    let scanned_through = self.shard_scan_times.entry(*shard).or_default();
                    // Cap `scanned_through` at the latest plausible time. This discards progress that a clock reported
                    // while running ahead, once that clock is corrected.
                    *scanned_through =
                        clamp_covered_time(readings.through_ms).max(*scanned_through).min(max_allowed_time);
                }
            }
        }
        self.accounts.record_posting(posting);
    }

    fn post_node_counts(
        &mut self,
        report: &v1::NodeCounts,
        through: Timestamp,
        posting: &mut UsagePosting<'_, '_>,
    ) {
        let window_start = posting.timing.window_start;
        let predates_restore = self.restored_at.is_some_and(|at| window_start <= at);
        let Some(arrival) = self.boots.record_report(report, through, self.now(), predates_restore) else {
            return;
        };
        match arrival {
            ReportArrival::NoLoss => {}
            ReportArrival::NewNode => {
                self.gateway_check.add_exemption(MismatchExemption::MeteringStart);
                if report.boot > 1 {
                    self.gateway_check.add_exemption(MismatchExemption::EarlierBoots);
                }
            }
            ReportArrival::AfterKill => self.gateway_check.add_exemption(MismatchExemption::NodeMissing),
        }
        // Allow the gateways' ingress count to differ from the bytes in the logs if the report predates a restore or a
        // lane's first scan. Such a report may count bytes that the restore lost, or that were published before
        // metering began.
        if predates_restore {
            self.gateway_check.add_exemption(MismatchExemption::Restore);
        }
        if self.baseline_scan_at.is_some_and(|at| window_start <= at) {
            self.gateway_check.add_exemption(MismatchExemption::MeteringStart);
        }
        self.month_totals.entry(posting.day.month()).or_default().gateway_ingress_bytes +=
            self.streams.apply_report(report, posting);
    }

    fn post_readings(
        &mut self,
        shard: ShardId,
        readings: &v1::ShardReadings,
        posting: &mut UsagePosting<'_, '_>,
    ) {
        let scan_version = (posting.frame.origin.incarnation, Seq(readings.seq));
        let scan =
            ShardScan { shard, scan_version, is_first_scan: !self.shard_scan_times.contains_key(&shard) };
        let is_local = shard.origin.region == posting.frame.origin.region;
        if is_local && scan.is_first_scan && readings.lanes.iter().any(|lane| lane.predates) {
            self.baseline_scan_at = Some(posting.timing.level_change_at);
            self.gateway_check.add_exemption(MismatchExemption::MeteringStart);
        }
        let lanes = readings.lanes.iter().filter(|lane| lane.tenant != TenantId::SYSTEM.0);
        let bytes: UsageQuantity =
            lanes.map(|lane| UsageQuantity::from(self.streams.apply_reading(scan, lane, posting))).sum();
        if bytes > 0 {
            *self
                .month_totals
                .entry(posting.day.month())
                .or_default()
                .bytes_by_origin
                .entry(shard.origin.region)
                .or_default() += bytes;
        }
    }

    /// Decides the time and usage window in which to record a frame's usage. If the frame's time is implausibly far
    /// ahead of or behind the region's clock, the region's current time is used instead.
    fn timing_for(&mut self, window_start: Timestamp, level_change_at: Timestamp) -> PostingTime {
        let redating_reason = if !self.clock.try_admit(level_change_at) {
            Some(AdjustmentReason::ClockAhead)
        } else {
            (add_ms(window_start, MAX_CLOCK_JUMP_MS) < self.clock.current_time())
                .then_some(AdjustmentReason::ClockBehind)
        };
        let current_window_start = self.window_grid().window_start_of(self.clock.current_time());
        let (window_start, level_change_at) = if redating_reason.is_some() {
            (current_window_start, self.clock.current_time())
        } else {
            (window_start, level_change_at)
        };
        let late_adjustment_reason = if self.is_sealed_ahead() {
            AdjustmentReason::SealedAhead
        } else if self.restored_at.is_some_and(|restored_at| window_start <= restored_at) {
            AdjustmentReason::AfterRestore
        } else {
            AdjustmentReason::Late
        };
        PostingTime {
            window_start,
            level_change_at,
            current_window_start,
            sealed_through: self.accounts.sealed_through,
            redated_reason: redating_reason,
            reason_if_sealed: late_adjustment_reason,
        }
    }

    /// Records a usage discrepancy that reports a node's wrong clock, at most once a day per node.
    fn warn_wrong_clock(&mut self, node: NodeId, reported_value: Timestamp, reason: AdjustmentReason) {
        let current_time = self.clock.current_time();
        if self
            .last_clock_warning_times
            .get(&node)
            .is_none_or(|warned_at| warned_at.0.abs_diff(current_time.0) >= DAY_MS)
        {
            self.last_clock_warning_times.insert(node, current_time);
            let message = format!(
                "{reason}: node {node} reported the time {} when the cluster's time was {}. The node's \
                 usage is recorded at the time of arrival. Correct the node's clock",
                format_utc(reported_value),
                format_utc(current_time)
            );
            self.recent_discrepancies.push(UsageDiscrepancy {
                node: Some(node),
                ..UsageDiscrepancy::explained(ReconciliationCheck::Reports, current_time, message)
            });
        }
    }

    pub fn apply_lifecycle(&mut self, lifecycle_frame: &v1::StreamLives, watcher: &mut LedgerWatcher<'_>) {
        if lifecycle_frame.after_fact <= self.last_lifecycle_fact {
            self.last_lifecycle_fact = self.last_lifecycle_fact.max(lifecycle_frame.through_fact);
        }
        let iter_metered_events = || {
            lifecycle_frame
                .lives
                .iter()
                .filter(|event| event.tenant != TenantId::SYSTEM.0 && event.stream != 0)
        };
        let Some(earliest_time) = iter_metered_events().map(|event| normalise_frame_time(event.at_ms)).min()
        else {
            return;
        };
        let mut usage_posting =
            UsagePosting::new(self.last_frame, self.timing_for(earliest_time, earliest_time), watcher);
        for event in iter_metered_events() {
            let event_time = normalise_frame_time(event.at_ms);
            let event_time = self.timing_for(event_time, event_time).level_change_at;
            self.streams.apply_lifecycle(event, event_time, &mut usage_posting);
        }
        self.accounts.record_posting(usage_posting);
    }

    pub fn apply_seal(&mut self, seal: &v1::WindowSeal, watcher: &mut LedgerWatcher<'_>) {
        let current_window_grid = self.accounts.window_grid;
        let Some(windows) = WindowGrid::new(seal.window_length_ms).filter(|reported_value| {
            current_window_grid.is_none_or(|current_window_grid| current_window_grid == *reported_value)
        }) else {
            return self.record_unreadable_frame();
        };
        self.accounts.window_grid = Some(windows);
        self.reported_through = normalise_frame_time(seal.through_ms);
        let current_time =
            normalise_frame_time(if seal.present_ms == 0 { seal.through_ms } else { seal.present_ms });
        let (previous_time, was_ahead) = (self.clock.current_time(), self.is_sealed_ahead());
        let clock_verdict = self.clock.observe_seal(current_time);
        let problem = if clock_verdict == ClockVerdict::Jumped {
            Some(
                "Usage is not finalised (sealed) until the clocks are corrected, or until they have run \
                 on the new time for a week",
            )
        } else if self.is_sealed_ahead() && !was_ahead {
            Some(
                "As a result, usage windows were sealed too early, and their usage is recorded as adjustments",
            )
        } else {
            None
        };
        if let Some(consequence) = problem {
            let message = format!(
                "the clocks of most nodes jumped from {} to {}. {consequence}",
                format_utc(previous_time),
                format_utc(current_time)
            );
            self.recent_discrepancies.push(UsageDiscrepancy::is_unexplained(
                ReconciliationCheck::Reports,
                self.clock.current_time(),
                message,
            ));
        }
        self.post_parked_frames(0, watcher);
        if clock_verdict != ClockVerdict::Accepted {
            return;
        }
        self.restored_at = self.restored_at.map(|at| at.min(current_time));
        if !self.accounts.seal_windows(self.last_frame, self.reported_through.min(current_time), watcher) {
            return;
        }

        let sealed_through = self.accounts.sealed_through;
        if self.boots.mark_missed_seal(sealed_through) || seal.nodes_missing {
            self.gateway_check.add_exemption(MismatchExemption::NodeMissing);
        }
        if !seal.shards_missing
            && let Some(round) =
                self.gateway_check.start_round(sealed_through, self.clock.latest_frame_time())
        {
            self.streams.run_gateway_check(
                self.last_frame.origin.region,
                round,
                &mut self.recent_discrepancies,
            );
        }
        let oldest_detail_month =
            (0..DETAIL_RETENTION_MONTHS).fold(Month::of(sealed_through), |month, _| month.previous());
        self.streams.prune_before(oldest_detail_month);
        self.accounts.adjustments.retain(|month, _| *month >= oldest_detail_month);
    }

    fn is_sealed_ahead(&self) -> bool {
        self.accounts.sealed_through > add_ms(self.clock.current_time(), MAX_CLOCK_LEAD_MS)
    }

    pub fn window_grid(&self) -> WindowGrid {
        self.accounts.window_grid.unwrap_or_default()
    }

    /// Returns the end of the sealed usage windows. If windows were sealed ahead of the region's clock, returns the
    /// start of the current window instead.
    pub fn watermark(&self) -> Timestamp {
        if self.is_sealed_ahead() {
            self.window_grid().window_start_of(self.clock.current_time())
        } else {
            self.accounts.sealed_through
        }
    }

    /// Returns the latest time that the region has reported.
    pub fn now(&self) -> Timestamp {
        self.clock.latest_frame_time()
    }

    /// Returns the time up to which storage and stream usage has accrued.
    pub fn accrued_through(&self) -> Timestamp {
        self.accounts.accrued_through(self.now())
    }

    pub fn report_accruing_usage(&self, watcher: &mut dyn FnMut(LedgerEvent)) {
        self.accounts.report_accrued_usage(self.last_frame, self.accrued_through(), watcher);
    }

    pub fn last_seal_time(&self) -> Option<Timestamp> {
        self.clock.last_seal_time
    }

    pub fn has_parked_frames(&self) -> bool {
        !self.parked_frames.is_empty()
    }

    pub fn shard_scanned_through(&self, shard: ShardId) -> Timestamp {
        self.shard_scan_times.get(&shard).copied().unwrap_or_default()
    }
}

persist_struct!(MonthTotals { gateway_ingress_bytes, bytes_by_origin });
persist_struct!(RegionLedger {
    last_frame,
    accounts,
    streams,
    boots,
    month_totals,
    recent_discrepancies,
    last_lifecycle_fact,
    reported_through,
    clock,
    shard_scan_times,
    parked_frames,
    parked_frame_bytes,
    gateway_check,
    restored_at,
    baseline_scan_at,
    last_clock_warning_times,
});

impl Persist for TimedFrame {
    fn persist(&self, out: &mut Vec<u8>) {
        match self {
            Self::Counts(report) => {
                None::<ShardId>.persist(out);
                report.persist(out);
            }
            Self::Readings(shard, readings) => {
                Some(*shard).persist(out);
                readings.persist(out);
            }
        }
    }

    fn restore(input: &mut Decoder<'_>) -> Option<Self> {
        Some(match Option::<ShardId>::restore(input)? {
            None => Self::Counts(Persist::restore(input)?),
            Some(shard) => Self::Readings(shard, Persist::restore(input)?),
        })
    }

    fn heap_bytes(&self) -> usize {
        match self {
            Self::Counts(report) => report.heap_bytes(),
            Self::Readings(_, readings) => readings.heap_bytes(),
        }
    }
}
