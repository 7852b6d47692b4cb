//! Builds the reconciliation response, which compares a month's usage totals from independent sources and lists the
//! differences, with IDs resolved to names.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use meridian_rating::{Month, UsageQuantity};
use meridian_types::{RegionId, Timestamp};
use meridian_wire::v1;

use crate::differences::{ReconciliationCheck, UsageDiscrepancy};
use crate::ledger::Ledger;
use crate::mirror_check;

const MAX_DIFFERENCES_PER_RESPONSE: usize = 1_000;

impl Ledger {
    /// Reports the usage discrepancies that the `gateways`, `regions` and `reports` checks found for a month. The
    /// compared totals may differ by bytes that are still in transit.
    pub fn reconcile_month(&self, month: Month) -> v1::GetReconciliationResponse {
        let mut month_differences = Vec::new();
        self.for_each_difference(&mut |region, difference| {
            if Month::of(difference.occurred_at) == month {
                month_differences.push((region, difference));
            }
        });
        month_differences.sort_by_key(|(_, difference)| Reverse(difference.occurred_at));
        let facts = self.billing_history();
        let rows =
            month_differences.into_iter().take(MAX_DIFFERENCES_PER_RESPONSE).map(|(region, difference)| {
                v1::UsageDifference {
                    check: difference.check.as_str().to_owned(),
                    region: facts.region_display_name(region),
                    tenant: difference
                        .stream
                        .map(|(tenant, _)| facts.tenant_display_name(tenant))
                        .unwrap_or_default(),
                    stream: difference
                        .stream
                        .map(|(_, stream)| facts.stream_display_name(stream))
                        .unwrap_or_default(),
                    node: difference.node.map_or(0, |node| node.0),
                    window_ms: self
                        .regions
                        .get(&region)
                        .map_or(difference.occurred_at, |region| {
                            region.window_schedule().window_start_of(difference.occurred_at)
                        })
                        .0,
                    message: difference.message,
                    alarm: difference.is_unexplained,
                }
            });
        v1::GetReconciliationResponse {
            month: month.to_string(),
            sums: self.reconciled_sums(month),
            differences: rows.collect(),
        }
    }

    /// Counts the unexplained usage differences since `since`, keyed by the name of the reconciliation check that found
    /// them. Checks that found none are omitted.
    pub fn unexplained_difference_counts(&self, since: Timestamp) -> BTreeMap<String, u64> {
        let mut alarms = BTreeMap::new();
        self.for_each_difference(&mut |_, difference| {
            if difference.is_unexplained && difference.occurred_at >= since {
                *alarms.entry(difference.check.as_str().to_owned()).or_default() += 1;
            }
        });
        alarms
    }

    fn for_each_difference(&self, emit: &mut dyn FnMut(RegionId, UsageDiscrepancy)) {
        // Date each discrepancy no earlier than the start of metering. A discrepancy would otherwise have no valid
        // time if its lane's first frame was unreadable.
        let metering_start =
            Timestamp(self.billing_history().metering_config().map_or(0, |metering| metering.since_ms));
        for (&id, region) in &self.regions {
            let mut emit_in_region = |difference: UsageDiscrepancy| {
                emit(
                    id,
                    UsageDiscrepancy {
                        occurred_at: difference.occurred_at.max(metering_start),
                        ..difference
                    },
                )
            };
            region.recent_discrepancies.iter().cloned().for_each(&mut emit_in_region);
            region.report_tracker.emit_missing_report_discrepancies(
                region.latest_frame_time(),
                region.watermark(),
                &mut emit_in_region,
            );
            mirror_check::compare_mirrors_with_origins(
                &self.regions,
                region,
                self.billing_history(),
                &mut emit_in_region,
            );
        }
    }

    fn reconciled_sums(&self, month: Month) -> Vec<v1::ReconciledSum> {
        let region_name = |region| self.billing_history().region_display_name(region);
        let month_totals_of =
            |region| self.regions.get(&region).and_then(|region| region.month_totals.get(&month));
        let bytes_read = |reader, writer| {
            month_totals_of(reader)
                .and_then(|month_totals| month_totals.bytes_by_origin.get(&writer))
                .copied()
                .unwrap_or(0)
        };
        let build_sum = |check: ReconciliationCheck,
                         location,
                         left: (&str, UsageQuantity),
                         right: (&str, UsageQuantity)| {
            v1::ReconciledSum {
                check: check.as_str().to_owned(),
                place: location,
                left_name: left.0.to_owned(),
                left: left.1.to_string(),
                right_name: right.0.to_owned(),
                right: right.1.to_string(),
            }
        };
        let mut sums = Vec::new();
        for &region in self.regions.keys() {
            let labelled_gateway_total = (
                "bytes that gateways counted",
                month_totals_of(region).map_or(0, |month_totals| month_totals.gateway_ingress_bytes),
            );
            sums.push(build_sum(
                ReconciliationCheck::GatewayIngress,
                region_name(region),
                labelled_gateway_total,
                ("bytes in the log", bytes_read(region, region)),
            ));
        }
        for &source_region in self.regions.keys() {
            for &mirror_region in self.regions.keys().filter(|mirror_region| **mirror_region != source_region)
            {
                let region_pair_label =
                    format!("{} to {}", region_name(source_region), region_name(mirror_region));
                sums.push(build_sum(
                    ReconciliationCheck::MirroredUsage,
                    region_pair_label,
                    ("bytes written", bytes_read(source_region, source_region)),
                    ("bytes fetched", bytes_read(mirror_region, source_region)),
                ));
            }
        }
        sums
    }
}
