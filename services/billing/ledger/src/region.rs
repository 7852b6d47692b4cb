//! Applies one region's usage frames, and decides the time and the tenant under which each frame's usage is recorded.
//!
//! This code never consults other regions' usage or the billing history. Those come from other lanes, which each reader
//! may have read to a different position.

use std::collections::{BTreeMap, VecDeque};

use meridian_rating::{Month, UsageQuantity};
use meridian_types::{Incarnation, NodeId, RegionId, Seq, ShardId, ShardNo, TenantId, Timestamp};
use meridian_wire::v1;

use crate::accounts::RegionUsageAccounts;
use crate::boots::{NodeReportTracker, ReportContinuity};
use crate::codec::{LedgerDecoder, Persist, persist_struct};
use crate::differences::{RecentDiscrepancies, ReconciliationCheck, UsageDiscrepancy};
use crate::events::{AdjustmentReason, LedgerEvent, LedgerWatcher, UsageFramePosition};
use crate::gateway_check::{GatewayIngressCheck, KnownMismatchCause};
use crate::posting::{FrameUsageCollector, UsageRecordingTimes};
use crate::region_clock::{RegionClock, SealTimeVerdict};
use crate::streams::{ShardUsageScan, UsageByStream};
use crate::time::{
    DAY_MS, MAX_CLOCK_JUMP_MS, MAX_FRAME_TIME_AHEAD_MS, UsageWindowSchedule, add_ms,
    clamp_and_floor_to_second, format_utc,
};

/// Number of months for which per-stream usage is kept, counted back from the last sealed usage window.
const STREAM_USAGE_RETENTION_MONTHS: usize = 13;
/// Maximum total size of the future-dated usage frames that are set aside until the next seal frame.
const MAX_DEFERRED_FRAME_BYTES: usize = 32 << 20;

/// A usage frame that is timestamped by the clock of the node that reported it.
#[derive(Clone, Debug, PartialEq)]
enum TimestampedUsageFrame {
    NodeCounts(v1::NodeCounts),
    ShardReadings(ShardId, v1::ShardReadings),
}

impl TimestampedUsageFrame {
    /// Returns the reporting node, the start of the frame's usage window, and the frame's creation time.
    fn node_window_and_time(&self) -> (NodeId, Timestamp, Timestamp) {
        let (node, window, at) = match self {
            Self::NodeCounts(frame) => (frame.node, frame.window_ms, frame.at_ms),
            Self::ShardReadings(_, frame) => (frame.node, frame.window_ms, frame.at_ms),
        };
        (NodeId(node), clamp_and_floor_to_second(window), clamp_and_floor_to_second(at.max(window)))
    }
}

/// A month's byte totals across all tenants.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct MonthlyByteTotals {
    /// The ingress that gateways have counted.
    pub gateway_ingress_bytes: UsageQuantity,
    /// Bytes measured in the shards' logs, by origin region. Bytes that originate in this region are metered as
    /// ingress, and the rest as transfer.
    pub bytes_by_origin: BTreeMap<RegionId, UsageQuantity>,
}

#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct RegionLedger {
    pub last_frame_position: UsageFramePosition,
    pub accounts: RegionUsageAccounts,
    pub usage_by_stream: UsageByStream,
    pub report_tracker: NodeReportTracker,
    pub month_totals: BTreeMap<Month, MonthlyByteTotals>,
    pub recent_discrepancies: RecentDiscrepancies,
    /// The number of the last billing fact (a catalog change in the usage stream) up to which stream creations and
    /// deletions have been applied.
    pub last_lifecycle_fact_number: u64,
    /// The time up to which the latest seal frame requested that usage be finalised. It is recorded even if the ledger
    /// did not trust the frame's timestamp.
    pub seal_requested_through: Timestamp,
    clock: RegionClock,
    /// The time up to which each shard has been fully scanned.
    shard_scan_times: BTreeMap<ShardId, Timestamp>,
    /// Usage frames with future timestamps, each with its size in bytes. These frames are held until the next seal
    /// frame, which shows whether the node's clock is wrong or the region was down.
    deferred_frames: VecDeque<(UsageFramePosition, TimestampedUsageFrame, usize)>,
    deferred_frame_bytes: usize,
    gateway_check: GatewayIngressCheck,
    /// When the region was last restored, taken from the first frame that seals a usage window after the restore.
    /// `u64::MAX` until that frame arrives, and `None` if the region was never restored.
    restored_at: Option<Timestamp>,
    /// The latest time of a baseline scan: the first scan of a lane that existed before metering started. Bytes found
    /// in a baseline scan are not billed as ingress.
    preexisting_lanes_scanned_at: Option<Timestamp>,
    /// The time of the last warning about each node's clock.
    last_clock_warning_times: BTreeMap<NodeId, Timestamp>,
}

impl RegionLedger {
    pub fn advance_to_frame(&mut self, frame: UsageFramePosition) {
        if frame.origin != self.last_frame_position.origin && frame.origin.incarnation > Incarnation(1) {
            self.restored_at = Some(Timestamp(u64::MAX));
            self.gateway_check.add_known_cause(KnownMismatchCause::Restore);
        }
        self.last_frame_position = frame;
    }

    pub fn record_unreadable_frame(&mut self) {
        let UsageFramePosition { origin, offset } = self.last_frame_position;
        let message = format!(
            "some usage is not billed: this release cannot read the usage frame at offset {offset} of \
             stream system/usage (incarnation {})",
            origin.incarnation
        );
        self.recent_discrepancies.push(UsageDiscrepancy::unexplained(
            ReconciliationCheck::MissingReports,
            self.latest_frame_time(),
            message,
        ));
    }

    pub fn apply_node_counts(
        &mut self,
        report: v1::NodeCounts,
        frame_bytes: usize,
        watcher: &mut LedgerWatcher<'_>,
    ) {
        if report.number == 0 {
            return self.record_unreadable_frame();
        }
        self.report_tracker.record_node_clock(&report);
        self.record_or_defer_frame(TimestampedUsageFrame::NodeCounts(report), frame_bytes, watcher);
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
        self.record_or_defer_frame(
            TimestampedUsageFrame::ShardReadings(ShardId { origin, no: ShardNo(shard_no) }, readings),
            frame_bytes,
            watcher,
        );
    }

    fn record_or_defer_frame(
        &mut self,
        timed_frame: TimestampedUsageFrame,
        frame_bytes: usize,
        watcher: &mut LedgerWatcher<'_>,
    ) {
        let (_, _, at) = timed_frame.node_window_and_time();
        if self.clock.try_accept_frame_time(at) {
            return self.record_frame(self.last_frame_position, &timed_frame, watcher);
        }
        self.deferred_frames.push_back((self.last_frame_position, timed_frame, frame_bytes));
        self.deferred_frame_bytes += frame_bytes;
        self.record_deferred_frames(MAX_DEFERRED_FRAME_BYTES, watcher);
    }

    /// Records the usage of the deferred (future-dated) frames, oldest first, until at most `max_deferred_bytes` of
    /// them remain.
    fn record_deferred_frames(&mut self, max_deferred_bytes: usize, watcher: &mut LedgerWatcher<'_>) {
        while self.deferred_frame_bytes > max_deferred_bytes
            && let Some((frame, timed_frame, frame_bytes)) = self.deferred_frames.pop_front()
        {
            self.deferred_frame_bytes -= frame_bytes;
            self.record_frame(frame, &timed_frame, watcher);
        }
    }

    fn record_frame(
        &mut self,
        frame: UsageFramePosition,
        timed_frame: &TimestampedUsageFrame,
        watcher: &mut LedgerWatcher<'_>,
    ) {
        let (node, window, at) = timed_frame.node_window_and_time();
        let posting_time = self.recording_times_for(window, at);
        if let Some(reason) = posting_time.time_override_reason {
            self.warn_wrong_clock(node, at, reason);
        }
        let max_allowed_time = if posting_time.time_override_reason.is_some() {
            posting_time.gauge_change_at
        } else {
            self.clock.max_allowed_frame_time()
        };
        // If the node's clock is wrong, assume that the frame covers usage up to the region's current time.
        let clamp_covered_time = |ms| {
            if ms != 0 && posting_time.time_override_reason.is_some() {
                max_allowed_time
            } else {
                clamp_and_floor_to_second(ms).min(max_allowed_time)
            }
        };
        let mut posting = FrameUsageCollector::new(frame, posting_time, watcher);
        match timed_frame {
            TimestampedUsageFrame::NodeCounts(report) => {
                self.record_node_counts(report, clamp_covered_time(report.through_ms), &mut posting)
            }
            TimestampedUsageFrame::ShardReadings(shard, readings) => {
                self.record_readings(*shard, readings, &mut posting);
                if readings.through_ms != 0 {
                    let scanned_through = self.shard_scan_times.entry(*shard).or_default();
                    // Cap `scanned_through` at the latest plausible time. This undoes a future scan time from a fast
                    // clock, once that clock is corrected.
                    *scanned_through =
                        clamp_covered_time(readings.through_ms).max(*scanned_through).min(max_allowed_time);
                }
            }
        }
        self.accounts.record_frame_usage(posting);
    }

    fn record_node_counts(
        &mut self,
        report: &v1::NodeCounts,
        through: Timestamp,
        posting: &mut FrameUsageCollector<'_, '_>,
    ) {
        let window_start = posting.recording_times.window_start;
        let predates_restore = self.restored_at.is_some_and(|at| window_start <= at);
        let Some(arrival) =
            self.report_tracker.record_report(report, through, self.latest_frame_time(), predates_restore)
        else {
            return;
        };
        match arrival {
            ReportContinuity::NoLoss => {}
            ReportContinuity::NewNode => {
                self.gateway_check.add_known_cause(KnownMismatchCause::MeteringStart);
                if report.boot > 1 {
                    self.gateway_check.add_known_cause(KnownMismatchCause::UnreportedEarlierBoots);
                }
            }
            ReportContinuity::AfterUncleanStop => {
                self.gateway_check.add_known_cause(KnownMismatchCause::MissingNodeReports)
            }
        }
        // Allow the gateways' ingress count to differ from the bytes in the logs if the report predates a restore or a
        // lane's first scan. Such a report may count bytes that the restore lost, or that were published before
        // metering began.
        if predates_restore {
            self.gateway_check.add_known_cause(KnownMismatchCause::Restore);
        }
        if self.preexisting_lanes_scanned_at.is_some_and(|at| window_start <= at) {
            self.gateway_check.add_known_cause(KnownMismatchCause::MeteringStart);
        }
        self.month_totals.entry(posting.day.month()).or_default().gateway_ingress_bytes +=
            self.usage_by_stream.apply_report(report, posting);
    }

    fn record_readings(
        &mut self,
        shard: ShardId,
        readings: &v1::ShardReadings,
        posting: &mut FrameUsageCollector<'_, '_>,
    ) {
        let scan_version = (posting.frame.origin.incarnation, Seq(readings.seq));
        let scan = ShardUsageScan {
            shard,
            scan_version,
            is_first_scan: !self.shard_scan_times.contains_key(&shard),
        };
        let is_local = shard.origin.region == posting.frame.origin.region;
        if is_local && scan.is_first_scan && readings.lanes.iter().any(|lane| lane.predates) {
            self.preexisting_lanes_scanned_at = Some(posting.recording_times.gauge_change_at);
            self.gateway_check.add_known_cause(KnownMismatchCause::MeteringStart);
        }
        for lane in readings.lanes.iter().filter(|lane| lane.tenant != TenantId::SYSTEM.0) {
            let bytes = UsageQuantity::from(self.usage_by_stream.apply_reading(scan, lane, posting));
            if bytes > 0 {
                let totals = self.month_totals.entry(posting.day.month()).or_default();
                *totals
                    .bytes_by_origin
                    .entry(crate::lane::origin_of_reading(lane, shard).region)
                    .or_default() += bytes;
            }
        }
    }

    /// Decides the time and usage window in which to record a frame's usage. If the frame's time is implausibly far
    /// ahead of or behind the region's clock, the region's current time is used instead.
    fn recording_times_for(
        &mut self,
        window_start: Timestamp,
        level_change_at: Timestamp,
    ) -> UsageRecordingTimes {
        let redating_reason = if !self.clock.try_accept_frame_time(level_change_at) {
            Some(AdjustmentReason::ClockAhead)
        } else {
            (add_ms(window_start, MAX_CLOCK_JUMP_MS) < self.clock.current_time())
                .then_some(AdjustmentReason::ClockBehind)
        };
        let current_window_start = self.window_schedule().window_start_of(self.clock.current_time());
        let (window_start, level_change_at) = if redating_reason.is_some() {
            (current_window_start, self.clock.current_time())
        } else {
            (window_start, level_change_at)
        };
        let late_adjustment_reason = if self.is_sealed_ahead_of_clock() {
            AdjustmentReason::SealedTooEarly
        } else if self.restored_at.is_some_and(|restored_at| window_start <= restored_at) {
            AdjustmentReason::AfterRestore
        } else {
            AdjustmentReason::Late
        };
        UsageRecordingTimes {
            window_start,
            gauge_change_at: level_change_at,
            current_window_start,
            sealed_through: self.accounts.sealed_through,
            time_override_reason: redating_reason,
            reason_if_window_sealed: late_adjustment_reason,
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
                ..UsageDiscrepancy::explained(ReconciliationCheck::MissingReports, current_time, message)
            });
        }
    }

    pub fn apply_stream_lifecycle(
        &mut self,
        lifecycle_frame: &v1::StreamLives,
        watcher: &mut LedgerWatcher<'_>,
    ) {
        if lifecycle_frame.after_fact <= self.last_lifecycle_fact_number {
            self.last_lifecycle_fact_number =
                self.last_lifecycle_fact_number.max(lifecycle_frame.through_fact);
        }
        let iter_metered_events = || {
            lifecycle_frame
                .lives
                .iter()
                .filter(|event| event.tenant != TenantId::SYSTEM.0 && event.stream != 0)
        };
        let Some(earliest_time) =
            iter_metered_events().map(|event| clamp_and_floor_to_second(event.at_ms)).min()
        else {
            return;
        };
        let mut usage_posting = FrameUsageCollector::new(
            self.last_frame_position,
            self.recording_times_for(earliest_time, earliest_time),
            watcher,
        );
        for event in iter_metered_events() {
            let event_time = clamp_and_floor_to_second(event.at_ms);
            let event_time = self.recording_times_for(event_time, event_time).gauge_change_at;
            self.usage_by_stream.apply_stream_lifecycle(event, event_time, &mut usage_posting);
        }
        self.accounts.record_frame_usage(usage_posting);
    }

    pub fn apply_seal(&mut self, seal: &v1::WindowSeal, watcher: &mut LedgerWatcher<'_>) {
        let current_window_grid = self.accounts.window_schedule;
        let Some(windows) = UsageWindowSchedule::new(seal.window_length_ms).filter(|reported_value| {
            current_window_grid.is_none_or(|current_window_grid| current_window_grid == *reported_value)
        }) else {
            return self.record_unreadable_frame();
        };
        self.accounts.window_schedule = Some(windows);
        self.seal_requested_through = clamp_and_floor_to_second(seal.through_ms);
        let current_time =
            clamp_and_floor_to_second(if seal.present_ms == 0 { seal.through_ms } else { seal.present_ms });
        let (previous_time, was_ahead) = (self.clock.current_time(), self.is_sealed_ahead_of_clock());
        let clock_verdict = self.clock.observe_seal(current_time);
        let problem = if clock_verdict == SealTimeVerdict::JumpedAhead {
            Some(
                "Usage is not finalised (sealed) until the clocks are corrected, or until they have run \
                 on the new time for a week",
            )
        } else if self.is_sealed_ahead_of_clock() && !was_ahead {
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
            self.recent_discrepancies.push(UsageDiscrepancy::unexplained(
                ReconciliationCheck::MissingReports,
                self.clock.current_time(),
                message,
            ));
        }
        self.record_deferred_frames(0, watcher);
        if clock_verdict != SealTimeVerdict::Accepted {
            return;
        }
        self.restored_at = self.restored_at.map(|at| at.min(current_time));
        if !self.accounts.seal_windows(
            self.last_frame_position,
            self.seal_requested_through.min(current_time),
            watcher,
        ) {
            return;
        }

        let sealed_through = self.accounts.sealed_through;
        if self.report_tracker.mark_boots_that_missed_seal(sealed_through) || seal.nodes_missing {
            self.gateway_check.add_known_cause(KnownMismatchCause::MissingNodeReports);
        }
        if !seal.shards_missing
            && let Some(round) =
                self.gateway_check.start_comparison_if_due(sealed_through, self.clock.latest_frame_time())
        {
            self.usage_by_stream.run_gateway_check(
                self.last_frame_position.origin.region,
                round,
                &mut self.recent_discrepancies,
            );
        }
        let oldest_detail_month =
            (0..STREAM_USAGE_RETENTION_MONTHS).fold(Month::of(sealed_through), |month, _| month.previous());
        self.usage_by_stream.prune_before(oldest_detail_month);
        self.accounts.adjustments.retain(|month, _| *month >= oldest_detail_month);
    }

    fn is_sealed_ahead_of_clock(&self) -> bool {
        self.accounts.sealed_through > add_ms(self.clock.current_time(), MAX_FRAME_TIME_AHEAD_MS)
    }

    pub fn window_schedule(&self) -> UsageWindowSchedule {
        self.accounts.window_schedule.unwrap_or_default()
    }

    /// Returns the end of the sealed usage windows. If windows were sealed ahead of the region's clock, returns the
    /// start of the current window instead.
    pub fn watermark(&self) -> Timestamp {
        if self.is_sealed_ahead_of_clock() {
            self.window_schedule().window_start_of(self.clock.current_time())
        } else {
            self.accounts.sealed_through
        }
    }

    /// Returns the latest time that the region has reported.
    pub fn latest_frame_time(&self) -> Timestamp {
        self.clock.latest_frame_time()
    }

    /// Returns the time up to which storage and stream usage has accrued.
    pub fn accrued_through(&self) -> Timestamp {
        self.accounts.accrued_through(self.latest_frame_time())
    }

    pub fn emit_unsealed_accrued_usage(&self, watcher: &mut dyn FnMut(LedgerEvent)) {
        self.accounts.emit_unsealed_accrued_usage(self.last_frame_position, self.accrued_through(), watcher);
    }

    pub fn last_seal_time(&self) -> Option<Timestamp> {
        self.clock.last_seal_time
    }

    pub fn has_deferred_frames(&self) -> bool {
        !self.deferred_frames.is_empty()
    }

    pub fn shard_scanned_through(&self, shard: ShardId) -> Timestamp {
        self.shard_scan_times.get(&shard).copied().unwrap_or_default()
    }
}

persist_struct!(MonthlyByteTotals { gateway_ingress_bytes, bytes_by_origin });
persist_struct!(RegionLedger {
    last_frame_position,
    accounts,
    usage_by_stream,
    report_tracker,
    month_totals,
    recent_discrepancies,
    last_lifecycle_fact_number,
    seal_requested_through,
    clock,
    shard_scan_times,
    deferred_frames,
    deferred_frame_bytes,
    gateway_check,
    restored_at,
    preexisting_lanes_scanned_at,
    last_clock_warning_times,
});

impl Persist for TimestampedUsageFrame {
    fn persist(&self, out: &mut Vec<u8>) {
        match self {
            Self::NodeCounts(report) => {
                None::<ShardId>.persist(out);
                report.persist(out);
            }
            Self::ShardReadings(shard, readings) => {
                Some(*shard).persist(out);
                readings.persist(out);
            }
        }
    }

    fn restore(input: &mut LedgerDecoder<'_>) -> Option<Self> {
        Some(match Option::<ShardId>::restore(input)? {
            None => Self::NodeCounts(Persist::restore(input)?),
            Some(shard) => Self::ShardReadings(shard, Persist::restore(input)?),
        })
    }

    fn heap_bytes(&self) -> usize {
        match self {
            Self::NodeCounts(report) => report.heap_bytes(),
            Self::ShardReadings(_, readings) => readings.heap_bytes(),
        }
    }
}
