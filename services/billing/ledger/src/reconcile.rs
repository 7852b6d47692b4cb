//! Builds the reconciliation response: pairs of totals, and differences with their ids resolved to names.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use meridian_rating::{Counted, Month};
use meridian_types::{RegionId, Timestamp};
use meridian_wire::v1;

use crate::differences::{Check, Difference};
use crate::ledger::Ledger;
use crate::mirror_check;

const MAX_DIFFERENCES: usize = 1_000;

impl Ledger {
    /// Runs the `gateways`, `regions` and `reports` checks for a month. Totals may differ by bytes in transit.
    pub fn reconciliation(&self, month: Month) -> v1::GetReconciliationResponse {
        let mut matching = Vec::new();
        self.for_each_difference(&mut |region, difference| {
            if Month::of(difference.at) == month {
                matching.push((region, difference));
            }
        });
        matching.sort_by_key(|(_, difference)| Reverse(difference.at));
        let facts = self.facts();
        let rows =
            matching.into_iter().take(MAX_DIFFERENCES).map(|(region, difference)| v1::UsageDifference {
                check: difference.check.as_str().to_owned(),
                region: facts.region_label(region),
                tenant: difference.stream.map(|(tenant, _)| facts.tenant_label(tenant)).unwrap_or_default(),
                stream: difference.stream.map(|(_, stream)| facts.stream_label(stream)).unwrap_or_default(),
                node: difference.node.map_or(0, |node| node.0),
                window_ms: self
                    .regions
                    .get(&region)
                    .map_or(difference.at, |region| region.windows().start_of(difference.at))
                    .0,
                message: difference.message,
                alarm: difference.alarm,
            });
        v1::GetReconciliationResponse {
            month: month.to_string(),
            sums: self.sums(month),
            differences: rows.collect(),
        }
    }

    /// Counts the unexplained differences from `since` onwards, by check. Checks without any are omitted.
    pub fn alarms(&self, since: Timestamp) -> BTreeMap<String, u64> {
        let mut alarms = BTreeMap::new();
        self.for_each_difference(&mut |_, difference| {
            if difference.alarm && difference.at >= since {
                *alarms.entry(difference.check.as_str().to_owned()).or_default() += 1;
            }
        });
        alarms
    }

    fn for_each_difference(&self, emit: &mut dyn FnMut(RegionId, Difference)) {
        // Date no difference before metering began. A difference may have no time if its lane's first frame was
        // unreadable.
        let metering_start = Timestamp(self.facts().metering().map_or(0, |metering| metering.since_ms));
        for (&id, region) in &self.regions {
            let mut emit = |difference: Difference| {
                emit(id, Difference { at: difference.at.max(metering_start), ..difference })
            };
            region.differences.iter().cloned().for_each(&mut emit);
            region.boots.report_differences(region.now(), region.watermark(), &mut emit);
            mirror_check::compare(&self.regions, region, self.facts(), &mut emit);
        }
    }

    fn sums(&self, month: Month) -> Vec<v1::ReconciledSum> {
        let name = |region| self.facts().region_label(region);
        let totals = |region| self.regions.get(&region).and_then(|region| region.totals.get(&month));
        let read =
            |reader, writer| totals(reader).and_then(|totals| totals.read.get(&writer)).copied().unwrap_or(0);
        let sum = |check: Check, location, left: (&str, Counted), right: (&str, Counted)| v1::ReconciledSum {
            check: check.as_str().to_owned(),
            place: location,
            left_name: left.0.to_owned(),
            left: left.1.to_string(),
            right_name: right.0.to_owned(),
            right: right.1.to_string(),
        };
        let mut sums = Vec::new();
        for &region in self.regions.keys() {
            let counted = ("bytes that gateways counted", totals(region).map_or(0, |totals| totals.counted));
            sums.push(sum(
                Check::Gateways,
                name(region),
                counted,
                ("bytes in the log", read(region, region)),
            ));
        }
        for &from in self.regions.keys() {
            for &to in self.regions.keys().filter(|to| **to != from) {
                let location = format!("{} to {}", name(from), name(to));
                sums.push(sum(
                    Check::Regions,
                    location,
                    ("bytes written", read(from, from)),
                    ("bytes fetched", read(to, from)),
                ));
            }
        }
        sums
    }
}
