//! Tests of usage in regions that are added and removed, and of streams that only some regions store.

use std::time::Duration;

use meridian_ledger::{UsageReporter, UsageWriter, UsageWriterInputs};
use meridian_rating::{Meter, UsageQuantity};
use meridian_types::{Boot, NodeId, Origin, RegionId, Timestamp};
use meridian_wire::v1;
use meridian_wire::v1::billing_fact::Fact;

use crate::fixtures::*;

const AP: Origin = Origin::first(RegionId(3));
const METERING: v1::Metering = v1::Metering { since_ms: MARCH_START_MS, window_ms: HOUR_MS };

fn hour(number: u64) -> u64 {
    MARCH_START_MS + number * HOUR_MS
}

fn stream_regions(id: u64, regions: &[u32]) -> Fact {
    Fact::StreamRegions(v1::StreamRegionsFact { id, tenant: SHOP_TENANT.0, regions: regions.to_vec() })
}

/// Runs a region's usage writer at `at_ms`, and returns the region's stream-hours so far.
fn stream_hours(ledger: &mut TestLedger, origin: Origin, at_ms: u64) -> UsageQuantity {
    let view = UsageWriterInputs {
        node: NodeId(1),
        origin,
        metering_config: METERING,
        nodes: vec![NodeId(1)],
        writer_uptime: Duration::ZERO,
        ..Default::default()
    };
    let frames = UsageWriter::default().step(&ledger.inner, &view, Timestamp(at_ms));
    ledger.write(origin, frames.into_iter().filter_map(|frame| frame.frame));
    ledger.check_invariants();
    ledger.month_total(origin, Meter::Streams, at_ms) / 3600
}

#[test]
fn added_region_is_metered_from_its_start() {
    let mut ledger = TestLedger::with_defaults();
    ledger.add_facts(hour(1), [stream_fact(2, SHOP_TENANT.0, "clicks", true)]);
    [US, EU].into_iter().for_each(|origin| ledger.seal_and_write(origin, hour(5), []));
    ledger.add_facts(hour(5) + MINUTE_MS, [region_fact(AP, "ap")]);
    assert_eq!(ledger.inner.sealed_through().0, hour(5), "the new region has no earlier usage");
    assert_eq!(stream_hours(&mut ledger, AP, hour(8) + MINUTE_MS), 3);
    assert_eq!(stream_hours(&mut ledger, US, hour(8)), 8 + 1);
}

#[test]
fn stream_is_metered_only_while_region_stores_it() {
    let mut ledger = TestLedger::with_defaults();
    let deletions = [1, 2].map(|id| stream_fact(id, SHOP_TENANT.0, "deleted", true));
    ledger.add_facts(hour(0), deletions);
    ledger.add_facts(hour(0), [stream_regions(3, &[2]), stream_fact(3, SHOP_TENANT.0, "payments", false)]);
    ledger.seal_and_write(EU, hour(1), [readings_frame(EU, hour(1), &[lane_reading(3, 1, 10, 10)])]);
    ledger.add_facts(hour(1), [region_fact(AP, "ap")]);
    ledger.add_facts(hour(2), [stream_regions(3, &[2, 3])]);
    ledger.add_facts(hour(4), [stream_regions(3, &[3])]);
    let hours = [US, EU, AP].map(|origin| stream_hours(&mut ledger, origin, hour(10)));
    assert_eq!(hours, [0, 4, 8]);
    assert_eq!(ledger.inner.stored_bytes(SHOP_TENANT, EU.region), 0);
    assert_eq!(ledger.month_total(EU, Meter::Storage, hour(0)), 10 * 3 * 3600);

    ledger.add_facts(hour(10), [stream_regions(3, &[])]);
    assert_eq!(stream_hours(&mut ledger, US, hour(12)), 2);
}

#[test]
fn removed_region_stops_accruing_and_does_not_hold_back_sealing() {
    let mut ledger = TestLedger::with_defaults();
    ledger.seal_and_write(EU, hour(1), [readings_frame(EU, hour(1), &[lane_reading(1, 1, 10, 10)])]);
    ledger.write(EU, [report_frame(1, hour(1) + MINUTE_MS, &[usage_row(1, 0, 7)])]);
    let usage = ledger.inner.daily_usage(SHOP_TENANT, month_of(MARCH_START_MS));
    assert_eq!(ledger.inner.final_usage_of_removed_regions(), []);

    ledger.add_facts(hour(2), [Fact::RegionRemoved(2)]);
    ledger.seal_and_write(US, APRIL_START_MS + HOUR_MS, []);
    assert_eq!(ledger.inner.sealed_through().0, APRIL_START_MS + HOUR_MS);
    assert_eq!(ledger.inner.daily_usage(SHOP_TENANT, month_of(MARCH_START_MS)), usage);
    assert_eq!(ledger.inner.daily_usage(SHOP_TENANT, month_of(APRIL_START_MS)), []);
    let (origin, final_usage) = ledger.inner.final_usage_of_removed_regions().remove(0);
    let mut quantities: Vec<_> = final_usage.iter().map(|usage| (usage.quantity, usage.meter)).collect();
    quantities.sort_unstable();
    assert_eq!(
        (origin, quantities),
        (EU, vec![(7, Meter::Egress), (10, Meter::Ingress), (600, Meter::Storage)])
    );
}

#[test]
fn immediate_reports_do_not_wait_for_interval() {
    let mut reporter = UsageReporter::new(NodeId(1), Boot(1), &METERING);
    let now = Timestamp(hour(1) + MINUTE_MS);
    assert_eq!(reporter.due_reports(now).len(), 1);
    assert!(reporter.flush_reports(now).is_empty());
    let counts = meridian_ledger::UsageCounts { tenant: SHOP_TENANT, request_count: 1, ..Default::default() };
    reporter.add_counts(now, [counts]);
    assert!(reporter.due_reports(now).is_empty());
    assert_eq!(reporter.flush_reports(now).len(), 1);
}
