//! Batches a node's gateway counts into numbered reports.
//!
//! The caller publishes the frames in order, retrying each until it is stored. A frame that is stored twice counts
//! once, and no count is ever put into two frames.

use std::collections::BTreeMap;

use meridian_types::{Boot, NodeId, StreamId, TenantId, Timestamp};
use meridian_wire::v1;
use meridian_wire::v1::usage_frame::Frame;

use crate::time::{MINUTE, Windows, after};

/// A row takes 70 bytes at most, so with its principals a frame stays under 256 KiB.
const FRAME_ROWS: usize = 2_000;
const FRAME_NAME_BYTES: usize = 100_000;
/// Limits for when reports cannot be written: excess windows are merged, and excess rows lose their principal.
const WAITING_WINDOWS: usize = 48;
const WAITING_ROWS: usize = 500_000;

/// A gateway's counts for one principal on one stream.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Counts {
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

type Key = (TenantId, Option<StreamId>, Option<String>);
/// Ingress bytes, doubtful bytes, egress bytes and requests, by key.
type Rows = BTreeMap<Key, [u64; 4]>;

fn add(rows: &mut Rows, key: Key, counts: [u64; 4]) {
    for (sum, more) in rows.entry(key).or_default().iter_mut().zip(counts) {
        *sum = sum.saturating_add(more);
    }
}

/// Produces the numbered reports of one boot of a node.
#[derive(Clone, Debug)]
pub struct Reporter {
    node: NodeId,
    boot: Boot,
    since: Timestamp,
    windows: Windows,
    number: u64,
    /// Unreported counts, by window.
    waiting: BTreeMap<Timestamp, Rows>,
    /// Everything counted before this time has been added.
    added_at: Option<Timestamp>,
    /// The creation time of the last report, and the time up to which it was complete.
    reported: Option<(Timestamp, Timestamp)>,
}

impl Reporter {
    pub fn new(node: NodeId, boot: Boot, metering: &v1::Metering) -> Self {
        Self {
            node,
            boot,
            since: Timestamp(metering.since_ms),
            windows: Windows::new(metering.window_ms).unwrap_or_default(),
            number: 0,
            waiting: BTreeMap::new(),
            added_at: None,
            reported: None,
        }
    }

    /// Adds everything counted since the previous call. Call it about once a second, even without counts, to advance
    /// `through_ms`.
    pub fn add(&mut self, now: Timestamp, counts: impl IntoIterator<Item = Counts>) {
        let now = now.max(self.since);
        let window = self.windows.between(self.added_at.replace(now).unwrap_or(now), now);
        let full = self.rows() >= WAITING_ROWS;
        for row in counts {
            let counts = [row.ingress_bytes, row.doubtful_bytes, row.egress_bytes, row.requests];
            if counts != [0; 4] {
                let key = (row.tenant, row.stream, row.principal.filter(|_| !full));
                add(self.waiting.entry(window).or_default(), key, counts);
            }
        }
        while (self.waiting.len() > WAITING_WINDOWS || (full && self.waiting.len() > 1))
            && let Some((_, oldest)) = self.waiting.pop_first()
            && let Some(mut next) = self.waiting.first_entry()
        {
            oldest.into_iter().for_each(|(key, counts)| add(next.get_mut(), key, counts));
        }
    }

    /// Returns the reports that are due: one at the start, one at the end of each window, and one per interval while
    /// there are counts. Do not call it while earlier reports are unstored; counts accumulate in the meantime.
    pub fn due(&mut self, now: Timestamp) -> Vec<v1::UsageFrame> {
        let now = now.max(self.since);
        let through = self.added_at.unwrap_or(now);
        let is_due = self.reported.is_none_or(|(at, told)| {
            let interval = self.windows.stretched(self.rows(), 5 * MINUTE);
            self.windows.of(through) != self.windows.of(told)
                || (!self.waiting.is_empty() && (now < at || now >= after(at, interval)))
        });
        if is_due { self.report(now, through, false) } else { Vec::new() }
    }

    /// Returns all remaining counts when the node stops.
    pub fn last(&mut self, now: Timestamp) -> Vec<v1::UsageFrame> {
        let now = now.max(self.since);
        self.report(now, now, true)
    }

    fn rows(&self) -> usize {
        self.waiting.values().map(Rows::len).sum()
    }

    fn report(&mut self, now: Timestamp, through: Timestamp, last: bool) -> Vec<v1::UsageFrame> {
        let told = self.reported.replace((now, through)).map_or(0, |(_, told)| told.0);
        let mut reports = Vec::new();
        for (window, rows) in std::mem::take(&mut self.waiting) {
            let mut rows = rows.into_iter().peekable();
            while rows.peek().is_some() {
                let mut report = self.begin(window, now, told);
                fill(&mut report, &mut rows);
                reports.push(report);
            }
        }
        // Only the last report may advance `through_ms`.
        let report = reports.pop().unwrap_or_else(|| self.begin(self.windows.of(now), now, told));
        reports.push(v1::NodeCounts { through_ms: through.0, last, ..report });
        reports.into_iter().map(|report| v1::UsageFrame { frame: Some(Frame::Counts(report)) }).collect()
    }

    fn begin(&mut self, window: Timestamp, now: Timestamp, through_ms: u64) -> v1::NodeCounts {
        self.number += 1;
        v1::NodeCounts {
            node: self.node.0,
            boot: self.boot.0,
            number: self.number,
            window_ms: window.0,
            at_ms: now.0,
            through_ms,
            ..Default::default()
        }
    }
}

/// Moves rows into `report` until it is full.
fn fill(report: &mut v1::NodeCounts, rows: &mut impl Iterator<Item = (Key, [u64; 4])>) {
    let mut places: BTreeMap<String, u32> = BTreeMap::new();
    let mut name_bytes = 0;
    while report.rows.len() < FRAME_ROWS
        && name_bytes < FRAME_NAME_BYTES
        && let Some(((tenant, stream, name), [ingress_bytes, doubtful_bytes, egress_bytes, requests])) =
            rows.next()
    {
        let principal = name.map_or(0, |name| {
            *places.entry(name).or_insert_with_key(|name| {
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
