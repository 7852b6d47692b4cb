//! Batches the usage counts of a node's gateway into numbered reports, which are usage frames.
//!
//! The caller publishes the frames in order, retrying each frame until it is stored. The ledger ignores a second copy
//! of a frame, and each usage count goes into only one frame.

use std::collections::BTreeMap;

use meridian_types::{Boot, NodeId, StreamId, TenantId, Timestamp};
use meridian_wire::v1;
use meridian_wire::v1::usage_frame::Frame;

use crate::time::{MINUTE_MS, UsageWindowSchedule, add_ms};

/// Maximum number of rows in one usage report. Each row takes at most 70 bytes, so the rows and the principal names
/// (`MAX_PRINCIPAL_NAME_BYTES_PER_FRAME`) together stay under 256 KiB.
const MAX_ROWS_PER_FRAME: usize = 2_000;
const MAX_PRINCIPAL_NAME_BYTES_PER_FRAME: usize = 100_000;
/// Maximum number of usage windows buffered while reports cannot be written. Beyond that, the oldest windows are
/// merged.
const MAX_UNREPORTED_WINDOWS: usize = 48;
const MAX_UNREPORTED_ROWS: usize = 500_000;

/// A gateway's counts for one principal on one stream.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct UsageCounts {
    pub tenant: TenantId,
    /// The stream that the usage belongs to, if any.
    pub stream: Option<StreamId>,
    /// `None` if the caller was not authenticated.
    pub principal: Option<String>,
    /// Bytes of acknowledged batches, excluding duplicates.
    pub ingress_bytes: u64,
    /// Bytes of batches that may or may not have been stored.
    pub unknown_outcome_bytes: u64,
    /// Bytes sent to readers.
    pub egress_bytes: u64,
    pub request_count: u64,
}

type UsageKey = (TenantId, Option<StreamId>, Option<String>);
/// Usage counts by tenant, stream and principal. Each array holds, in order: ingress bytes, bytes with an unknown
/// publish outcome, egress bytes and requests.
type UsageCountsByKey = BTreeMap<UsageKey, [u64; 4]>;

fn add_counts(rows: &mut UsageCountsByKey, key: UsageKey, counts: [u64; 4]) {
    for (sum, delta) in rows.entry(key).or_default().iter_mut().zip(counts) {
        *sum = sum.saturating_add(delta);
    }
}

/// Produces the numbered reports of one boot of a node.
#[derive(Clone, Debug)]
pub struct UsageReporter {
    node: NodeId,
    boot: Boot,
    metering_start: Timestamp,
    window_schedule: UsageWindowSchedule,
    last_report_number: u64,
    /// Counts not yet reported, by the start of their usage window.
    unreported_counts: BTreeMap<Timestamp, UsageCountsByKey>,
    /// All usage counted before this time has been passed to `add_counts`.
    counted_through: Option<Timestamp>,
    /// When the last usage report was created, and the time up to which it covered all usage.
    last_report_time_and_watermark: Option<(Timestamp, Timestamp)>,
}

impl UsageReporter {
    pub fn new(node: NodeId, boot: Boot, metering: &v1::Metering) -> Self {
        Self {
            node,
            boot,
            metering_start: Timestamp(metering.since_ms),
            window_schedule: UsageWindowSchedule::new(metering.window_ms).unwrap_or_default(),
            last_report_number: 0,
            unreported_counts: BTreeMap::new(),
            counted_through: None,
            last_report_time_and_watermark: None,
        }
    }

    /// Adds the usage counted since the previous call. Call this about once a second, even if `counts` is empty, so
    /// that the time through which reports are complete (`through_ms`) advances.
    pub fn add_counts(&mut self, now: Timestamp, counts: impl IntoIterator<Item = UsageCounts>) {
        let now = now.max(self.metering_start);
        let window = self
            .window_schedule
            .window_start_for_counts(self.counted_through.replace(now).unwrap_or(now), now);
        let is_full = self.unreported_row_count() >= MAX_UNREPORTED_ROWS;
        for row in counts {
            let counts = [row.ingress_bytes, row.unknown_outcome_bytes, row.egress_bytes, row.request_count];
            if counts != [0; 4] {
                let key = (row.tenant, row.stream, row.principal.filter(|_| !is_full));
                add_counts(self.unreported_counts.entry(window).or_default(), key, counts);
            }
        }
        while (self.unreported_counts.len() > MAX_UNREPORTED_WINDOWS
            || (is_full && self.unreported_counts.len() > 1))
            && let Some((_, oldest_rows)) = self.unreported_counts.pop_first()
            && let Some(mut next_window) = self.unreported_counts.first_entry()
        {
            oldest_rows.into_iter().for_each(|(key, counts)| add_counts(next_window.get_mut(), key, counts));
        }
    }

    /// Returns the usage reports that are due: one at startup, one at the end of each usage window, and periodic ones
    /// while there is unreported usage. Call this only after earlier reports are stored; usage accumulates in the
    /// meantime.
    pub fn due_reports(&mut self, now: Timestamp) -> Vec<v1::UsageFrame> {
        let now = now.max(self.metering_start);
        let counted_through = self.counted_through.unwrap_or(now);
        let is_report_due =
            self.last_report_time_and_watermark.is_none_or(|(reported_at, previous_through)| {
                let report_interval_ms = self
                    .window_schedule
                    .report_interval_ms_for_rows(self.unreported_row_count(), 5 * MINUTE_MS);
                self.window_schedule.window_start_of(counted_through)
                    != self.window_schedule.window_start_of(previous_through)
                    || (!self.unreported_counts.is_empty()
                        && (now < reported_at || now >= add_ms(reported_at, report_interval_ms)))
            });
        if is_report_due { self.build_reports(now, counted_through, false) } else { Vec::new() }
    }

    /// Like [`UsageReporter::due_reports`], but reports any usage now instead of at the end of the interval.
    pub fn flush_reports(&mut self, now: Timestamp) -> Vec<v1::UsageFrame> {
        match self.counted_through.filter(|_| !self.unreported_counts.is_empty()) {
            Some(counted_through) => self.build_reports(now.max(self.metering_start), counted_through, false),
            None => self.due_reports(now),
        }
    }

    /// Builds the last usage frames of a stopping node, which contain all usage that has not been reported yet.
    pub fn final_reports(&mut self, now: Timestamp) -> Vec<v1::UsageFrame> {
        let now = now.max(self.metering_start);
        self.build_reports(now, now, true)
    }

    fn unreported_row_count(&self) -> usize {
        self.unreported_counts.values().map(UsageCountsByKey::len).sum()
    }

    fn build_reports(
        &mut self,
        now: Timestamp,
        counted_through: Timestamp,
        is_final: bool,
    ) -> Vec<v1::UsageFrame> {
        let previous_counted_through_ms = self
            .last_report_time_and_watermark
            .replace((now, counted_through))
            .map_or(0, |(_, previous_counted_through_ms)| previous_counted_through_ms.0);
        let mut reports = Vec::new();
        for (window, rows) in std::mem::take(&mut self.unreported_counts) {
            let mut rows = rows.into_iter().peekable();
            while rows.peek().is_some() {
                let mut report = self.new_report(window, now, previous_counted_through_ms);
                fill_report_with_rows(&mut report, &mut rows);
                reports.push(report);
            }
        }
        // Advance `through_ms` only in the last of these reports, because the usage up to that time is complete only
        // once all of them are stored.
        let report = reports.pop().unwrap_or_else(|| {
            self.new_report(self.window_schedule.window_start_of(now), now, previous_counted_through_ms)
        });
        reports.push(v1::NodeCounts { through_ms: counted_through.0, last: is_final, ..report });
        reports.into_iter().map(|report| v1::UsageFrame { frame: Some(Frame::Counts(report)) }).collect()
    }

    fn new_report(&mut self, window: Timestamp, now: Timestamp, through_ms: u64) -> v1::NodeCounts {
        self.last_report_number += 1;
        v1::NodeCounts {
            node: self.node.0,
            boot: self.boot.0,
            number: self.last_report_number,
            window_ms: window.0,
            at_ms: now.0,
            through_ms,
            ..Default::default()
        }
    }
}

/// Moves rows into `report` until it is full.
fn fill_report_with_rows(report: &mut v1::NodeCounts, rows: &mut impl Iterator<Item = (UsageKey, [u64; 4])>) {
    let mut principal_indexes: BTreeMap<String, u32> = BTreeMap::new();
    let mut name_bytes = 0;
    while report.rows.len() < MAX_ROWS_PER_FRAME
        && name_bytes < MAX_PRINCIPAL_NAME_BYTES_PER_FRAME
        && let Some(((tenant, stream, name), [ingress_bytes, doubtful_bytes, egress_bytes, requests])) =
            rows.next()
    {
        let principal_index = name.map_or(0, |name| {
            *principal_indexes.entry(name).or_insert_with_key(|name| {
                name_bytes += name.len() + 4;
                report.principals.push(name.clone());
                report.principals.len() as u32
            })
        });
        report.rows.push(v1::CountedRow {
            tenant: tenant.0,
            stream: stream.map_or(0, StreamId::get),
            principal: principal_index,
            ingress_bytes,
            doubtful_bytes,
            egress_bytes,
            requests,
        });
    }
}
