//! Batches a node's gateway counts into numbered reports.
//!
//! The caller publishes the frames in order, retrying each until it is stored. A frame that is stored twice counts
//! once, and no count is ever put into two frames.

use std::collections::BTreeMap;

use meridian_types::{Boot, NodeId, StreamId, TenantId, Timestamp};
use meridian_wire::v1;
use meridian_wire::v1::usage_frame::Frame;

use crate::time::{MINUTE_MS, WindowGrid, add_ms};

/// Maximum rows in one usage report. A row takes at most 70 bytes, so with its principal names the frame stays under
/// 256 KiB.
const MAX_ROWS_PER_FRAME: usize = 2_000;
const MAX_NAME_BYTES_PER_FRAME: usize = 100_000;
/// Maximum number of usage windows buffered while reports cannot be written. Beyond that, the oldest windows are
/// merged.
const MAX_PENDING_WINDOWS: usize = 48;
const MAX_PENDING_ROWS: usize = 500_000;

/// A gateway's counts for one principal on one stream.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct UsageCounts {
    pub tenant: TenantId,
    /// `None` if the usage belongs to no stream.
    pub stream: Option<StreamId>,
    /// `None` if the caller was not authenticated.
    pub principal: Option<String>,
    /// Bytes of acknowledged batches, excluding duplicates.
    pub ingress_bytes: u64,
    /// Bytes of batches that may or may not have been stored.
    pub doubtful_bytes: u64,
    /// Bytes sent to readers.
    pub egress_bytes: u64,
    pub requests: u64,
}

type UsageKey = (TenantId, Option<StreamId>, Option<String>);
/// Ingress bytes, bytes with an unknown publish outcome, egress bytes and requests, by tenant, stream and principal.
type CountsByKey = BTreeMap<UsageKey, [u64; 4]>;

fn add(rows: &mut CountsByKey, key: UsageKey, counts: [u64; 4]) {
    for (sum, delta) in rows.entry(key).or_default().iter_mut().zip(counts) {
        *sum = sum.saturating_add(delta);
    }
}

/// Produces the numbered reports of one boot of a node.
#[derive(Clone, Debug)]
pub struct Reporter {
    node: NodeId,
    boot: Boot,
    metering_start: Timestamp,
    window_grid: WindowGrid,
    last_report_number: u64,
    /// Counts not yet reported, by the start of their usage window.
    pending_counts: BTreeMap<Timestamp, CountsByKey>,
    /// All usage counted before this time has been passed to `add`.
    counted_through: Option<Timestamp>,
    /// The creation time of the last report, and the time up to which it was complete.
    last_report: Option<(Timestamp, Timestamp)>,
}

impl Reporter {
    pub fn new(node: NodeId, boot: Boot, metering: &v1::Metering) -> Self {
        Self {
            node,
            boot,
            metering_start: Timestamp(metering.since_ms),
            window_grid: WindowGrid::new(metering.window_ms).unwrap_or_default(),
            last_report_number: 0,
            pending_counts: BTreeMap::new(),
            counted_through: None,
            last_report: None,
        }
    }

    /// Adds everything counted since the previous call. Call it about once a second, even without counts, to advance
    /// `through_ms`.
    pub fn add(&mut self, now: Timestamp, counts: impl IntoIterator<Item = UsageCounts>) {
        let now = now.max(self.metering_start);
        let window =
            self.window_grid.window_for_counts(self.counted_through.replace(now).unwrap_or(now), now);
        let is_full = self.pending_rows() >= MAX_PENDING_ROWS;
        for row in counts {
            let counts = [row.ingress_bytes, row.doubtful_bytes, row.egress_bytes, row.requests];
            if counts != [0; 4] {
                let key = (row.tenant, row.stream, row.principal.filter(|_| !is_full));
                add(self.pending_counts.entry(window).or_default(), key, counts);
            }
        }
        while (self.pending_counts.len() > MAX_PENDING_WINDOWS || (is_full && self.pending_counts.len() > 1))
            && let Some((_, oldest_rows)) = self.pending_counts.pop_first()
            && let Some(mut next_window) = self.pending_counts.first_entry()
        {
            oldest_rows.into_iter().for_each(|(key, counts)| add(next_window.get_mut(), key, counts));
        }
    }

    /// Returns the usage reports that are due: one at startup, one at the end of each usage window, and one per
    /// interval while there are counts. Do not call it until earlier reports are stored; counts accumulate in the
    /// meantime.
    pub fn due_reports(&mut self, now: Timestamp) -> Vec<v1::UsageFrame> {
        let now = now.max(self.metering_start);
        let counted_through = self.counted_through.unwrap_or(now);
        let is_due = self.last_report.is_none_or(|(reported_at, previous_through)| {
            let interval = self.window_grid.scaled_interval_ms(self.pending_rows(), 5 * MINUTE_MS);
            self.window_grid.start_of(counted_through) != self.window_grid.start_of(previous_through)
                || (!self.pending_counts.is_empty()
                    && (now < reported_at || now >= add_ms(reported_at, interval)))
        });
        if is_due { self.build_reports(now, counted_through, false) } else { Vec::new() }
    }

    /// Returns all remaining counts when the node stops.
    pub fn final_reports(&mut self, now: Timestamp) -> Vec<v1::UsageFrame> {
        let now = now.max(self.metering_start);
        self.build_reports(now, now, true)
    }

    fn pending_rows(&self) -> usize {
        self.pending_counts.values().map(CountsByKey::len).sum()
    }

    fn build_reports(
        &mut self,
        now: Timestamp,
        counted_through: Timestamp,
        is_final: bool,
    ) -> Vec<v1::UsageFrame> {
        let previous_through = self
            .last_report
            .replace((now, counted_through))
            .map_or(0, |(_, previous_through)| previous_through.0);
        let mut reports = Vec::new();
        for (window, rows) in std::mem::take(&mut self.pending_counts) {
            let mut rows = rows.into_iter().peekable();
            while rows.peek().is_some() {
                let mut report = self.new_report(window, now, previous_through);
                fill_report(&mut report, &mut rows);
                reports.push(report);
            }
        }
        // Only the last report of the series advances `through_ms`, because the usage is incomplete without that
        // report.
        let report = reports
            .pop()
            .unwrap_or_else(|| self.new_report(self.window_grid.start_of(now), now, previous_through));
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
fn fill_report(report: &mut v1::NodeCounts, rows: &mut impl Iterator<Item = (UsageKey, [u64; 4])>) {
    let mut principal_indexes: BTreeMap<String, u32> = BTreeMap::new();
    let mut name_bytes = 0;
    while report.rows.len() < MAX_ROWS_PER_FRAME
        && name_bytes < MAX_NAME_BYTES_PER_FRAME
        && let Some(((tenant, stream, name), [ingress_bytes, doubtful_bytes, egress_bytes, requests])) =
            rows.next()
    {
        let principal = name.map_or(0, |name| {
            *principal_indexes.entry(name).or_insert_with_key(|name| {
                name_bytes += name.len() + 4;
                report.principals.push(name.clone());
                report.principals.len() as u32
            })
        });
        report.rows.push(v1::CountedRow {
            tenant: tenant.0,
            stream: stream.map_or(0, StreamId::get),
            principal,
            ingress_bytes,
            doubtful_bytes,
            egress_bytes,
            requests,
        });
    }
}
