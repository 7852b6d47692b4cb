//! Detects missing usage reports. Each node numbers its reports, and this module tracks which numbers the ledger has
//! counted for each boot (run) of a node.

use std::collections::BTreeMap;

use meridian_types::{Boot, NodeId, Timestamp};
use meridian_wire::v1;

use crate::codec::{persist_newtype, persist_struct};
use crate::differences::{ReconciliationCheck, UsageDiscrepancy};
use crate::time::{MINUTE_MS, add_ms, format_utc};

/// How long a node's usage report may be missing before reconciliation flags it.
const MISSING_REPORT_GRACE_MS: u64 = 10 * MINUTE_MS;

/// A set of positive integers, stored as the first and last number of each run.
#[derive(Clone, Debug, Default, PartialEq)]
struct RangeSet(BTreeMap<u64, u64>);

impl RangeSet {
    fn contains(&self, number: u64) -> bool {
        self.0.range(..=number).next_back().is_some_and(|(_, run_end)| *run_end >= number)
    }

    /// Inserts `number`, which must be positive and not yet in the set.
    fn insert(&mut self, number: u64) {
        let run_end = number.checked_add(1).and_then(|next| self.0.remove(&next)).unwrap_or(number);
        match self.0.range_mut(..number).next_back() {
            Some((_, end)) if *end == number - 1 => *end = run_end,
            _ => {
                self.0.insert(number, run_end);
            }
        }
    }

    fn highest_number(&self) -> u64 {
        self.0.last_key_value().map_or(0, |(_, run_end)| *run_end)
    }

    fn first_missing_number(&self) -> Option<u64> {
        let contiguous_end = self.0.get(&1).copied().unwrap_or(0);
        (contiguous_end < self.highest_number()).then(|| contiguous_end + 1)
    }

    fn missing_count(&self) -> u64 {
        self.highest_number() - self.0.iter().map(|(first, run_end)| run_end - first + 1).sum::<u64>()
    }
}

#[derive(Clone, Debug, Default, PartialEq)]
struct NodeBootReports {
    report_numbers: RangeSet,
    /// The time up to which this node boot has reported usage, according to its highest-numbered report.
    reported_through: Timestamp,
    has_final_report: bool,
    /// When a gap in the report numbers was first seen, and whether a region restore explains it. `None` if no report
    /// is missing.
    missing_since_and_after_restore: Option<(Timestamp, bool)>,
    /// Whether usage reports of this node boot (one run of a node) were missing when a usage window was sealed. Cleared
    /// once none is missing.
    missed_window_seal: bool,
}

/// How a report relates to the node's earlier reports.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ReportContinuity {
    /// No usage was lost: the node's current boot has reported before, or its previous boot sent a final report.
    NoLoss,
    /// This is the first report from the node.
    NewNode,
    /// The node has restarted, and its previous run ended without a final usage report.
    AfterUncleanStop,
}

#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct NodeReportTracker {
    reports_by_boot: BTreeMap<(NodeId, Boot), NodeBootReports>,
    /// The boot, report number and clock reading of each node's newest report, even if that clock was not trusted.
    newest_clock_reading_by_node: BTreeMap<NodeId, (u64, u64, Timestamp)>,
}

impl NodeReportTracker {
    pub fn record_node_clock(&mut self, report: &v1::NodeCounts) {
        let newest_report = self.newest_clock_reading_by_node.entry(NodeId(report.node)).or_default();
        *newest_report = (*newest_report).max((report.boot, report.number, Timestamp(report.at_ms)));
    }

    /// Records a report, whose number must be positive. Returns `None` for a duplicate.
    pub fn record_report(
        &mut self,
        report: &v1::NodeCounts,
        through: Timestamp,
        now: Timestamp,
        after_restore: bool,
    ) -> Option<ReportContinuity> {
        let (node, boot) = (NodeId(report.node), Boot(report.boot));
        let arrival = match self.reports_by_boot.range((node, Boot(0))..=(node, boot)).next_back() {
            None => ReportContinuity::NewNode,
            Some(((_, previous_boot), reports))
                if *previous_boot == boot || (reports.has_final_report && previous_boot.0 + 1 == boot.0) =>
            {
                ReportContinuity::NoLoss
            }
            Some(_) => ReportContinuity::AfterUncleanStop,
        };
        let reports = self.reports_by_boot.entry((node, boot)).or_default();
        if reports.report_numbers.contains(report.number) {
            return None;
        }
        reports.report_numbers.insert(report.number);
        if report.number == reports.report_numbers.highest_number() {
            reports.reported_through = through;
        }
        reports.has_final_report |= report.last;
        // Clear `missed_window_seal` once no report is missing. Otherwise a late report that has since arrived could
        // be taken as the explanation for a new discrepancy.
        reports.missed_window_seal &= reports.missing_since_and_after_restore.is_some();
        reports.missing_since_and_after_restore = reports
            .report_numbers
            .first_missing_number()
            .map(|_| reports.missing_since_and_after_restore.unwrap_or((now, after_restore)));
        Some(arrival)
    }

    /// Flags each node boot (one run of a node) whose usage reports are incomplete: a report is missing, or the boot
    /// has neither sent its final report nor reported up to `through`. Returns whether `missed_window_seal` was newly
    /// set on any boot.
    pub fn mark_boots_that_missed_seal(&mut self, through: Timestamp) -> bool {
        let mut any_boot_newly_marked = false;
        for reports in self.reports_by_boot.values_mut() {
            if reports.missing_since_and_after_restore.is_some()
                || (!reports.has_final_report && reports.reported_through < through)
            {
                any_boot_newly_marked |= !std::mem::replace(&mut reports.missed_window_seal, true);
            }
        }
        any_boot_newly_marked
    }

    fn newest_boot(&self, node: NodeId) -> Option<&NodeBootReports> {
        self.reports_by_boot
            .range((node, Boot(0))..=(node, Boot(u64::MAX)))
            .next_back()
            .map(|(_, reports)| reports)
    }

    /// Returns the time up to which the node has reported all its usage.
    pub fn reported_through(&self, node: NodeId) -> Timestamp {
        self.newest_boot(node).map(|reports| reports.reported_through).unwrap_or_default()
    }

    pub fn has_stopped(&self, node: NodeId) -> bool {
        self.newest_boot(node).is_some_and(|reports| reports.has_final_report)
    }

    /// Returns the time on the node's clock, as given in its newest usage report.
    pub fn newest_node_clock(&self, node: NodeId) -> Option<Timestamp> {
        self.newest_clock_reading_by_node.get(&node).map(|(_, _, clock)| *clock)
    }

    /// Emits a reconciliation difference for each node boot whose usage reports are still missing.
    pub fn emit_missing_report_discrepancies(
        &self,
        now: Timestamp,
        watermark: Timestamp,
        emit: &mut dyn FnMut(UsageDiscrepancy),
    ) {
        for (&(node, boot), reports) in &self.reports_by_boot {
            let is_superseded =
                self.newest_boot(node).is_some_and(|newest_report| !std::ptr::eq(newest_report, reports));
            let is_final_report_lost =
                !reports.has_final_report && (is_superseded || reports.reported_through < watermark);
            if let (Some((missing_since, after_restore)), Some(first_missing)) =
                (reports.missing_since_and_after_restore, reports.report_numbers.first_missing_number())
                && now >= add_ms(missing_since, MISSING_REPORT_GRACE_MS)
            {
                let cause = if after_restore { "were lost in a restore" } else { "are missing" };
                let message = format!(
                    "usage reports of node {node} {cause}, so their egress and requests are not billed \
                     (boot {boot}: {} in total, starting at report {first_missing})",
                    reports.report_numbers.missing_count()
                );
                let discrepancy = UsageDiscrepancy::unexplained(
                    ReconciliationCheck::MissingReports,
                    missing_since,
                    message,
                );
                emit(UsageDiscrepancy {
                    node: Some(node),
                    is_unexplained: !after_restore && !is_final_report_lost,
                    ..discrepancy
                });
            }
            if is_final_report_lost {
                let problem = if is_superseded {
                    "stopped without a final usage report"
                } else {
                    "has stopped reporting usage"
                };
                let message = format!(
                    "node {node} (boot {boot}) {problem}, so the egress and requests that it served \
                     after {} in that run are not billed",
                    format_utc(reports.reported_through)
                );
                emit(UsageDiscrepancy {
                    node: Some(node),
                    ..UsageDiscrepancy::explained(
                        ReconciliationCheck::MissingReports,
                        reports.reported_through,
                        message,
                    )
                });
            }
        }
    }
}

persist_newtype!(RangeSet);
persist_struct!(NodeBootReports {
    report_numbers,
    reported_through,
    has_final_report,
    missing_since_and_after_restore,
    missed_window_seal
});
persist_struct!(NodeReportTracker { reports_by_boot, newest_clock_reading_by_node });
