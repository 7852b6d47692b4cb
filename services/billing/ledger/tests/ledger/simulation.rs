//! Tests that totals stay exact and no alarm is raised despite the faults that [`SimCluster`] injects.

use std::collections::BTreeMap;

use meridian_ledger::Ledger;
use meridian_rating::{Meter, UsageQuantity};
use meridian_types::{Boot, NodeId, RegionId, TenantId};
use meridian_wire::v1::usage_frame::Frame;

use crate::fixtures::*;
use crate::sim_cluster::{START_MS, STREAM_LIFETIMES, SimCluster, SimRegion, tenant_of};

fn build_ledger(cluster: &SimCluster) -> TestLedger {
    let mut ledger = TestLedger::default();
    for (origin, _, value) in cluster.regions.iter().flat_map(|sim_region| sim_region.log.events()) {
        ledger.write_value(origin, &value);
    }
    ledger
}

fn total_usage(ledger: &Ledger, region: RegionId, meter: Meter, tenants: &[u32], months: &[u64]) -> u64 {
    let rows = tenants.iter().flat_map(|tenant| {
        months.iter().flat_map(|month_ms| ledger.daily_usage(TenantId(*tenant), month_of(*month_ms)))
    });
    let rows = rows.filter(|row| (row.region, row.meter) == (region, meter));
    rows.flat_map(|row| row.daily_quantities).sum::<UsageQuantity>().try_into().unwrap()
}

/// Returns the bytes appended to a tenant's local or mirrored lanes since metering began.
fn lane_growth(sim_region: &SimRegion, tenant: u32, is_local: bool) -> u64 {
    let lanes = sim_region.lanes.iter().filter(|((origin, _), lane)| {
        lane.tenant == tenant && (origin.region == sim_region.origin.region) == is_local
    });
    let appended_bytes = lanes.map(|((origin, stream), lane)| {
        let first_reading = sim_region.log.frames.iter().find_map(|(_, _, frame)| match &frame.frame {
            Some(Frame::Readings(scan)) if scan.origin == Some((*origin).into()) => {
                scan.lanes.iter().find(|reading| reading.stream == *stream)
            }
            _ => None,
        });
        lane.bytes - if lane.predates { first_reading.unwrap().bytes } else { 0 }
    });
    appended_bytes.sum()
}

/// Returns the egress bytes that node processes had counted, but had not yet reported to the usage log when they were
/// killed.
fn unreported_egress(cluster: &SimCluster, sim_region: &SimRegion) -> u64 {
    let mut egress_by_report = BTreeMap::new();
    for (_, _, frame) in &sim_region.log.frames {
        if let Some(Frame::Counts(counts)) = &frame.frame {
            egress_by_report.insert(
                (NodeId(counts.node), Boot(counts.boot), counts.number),
                counts.rows.iter().map(|row| row.egress_bytes).sum::<u64>(),
            );
        }
    }
    let killed_boot_egress = cluster.egress_by_boot.iter().filter(|((region, node, boot), _)| {
        *region == sim_region.origin.region && cluster.killed_boots.contains(&(*node, *boot))
    });
    let reported_egress = |node, boot| {
        egress_by_report.range((node, boot, 0)..=(node, boot, u64::MAX)).map(|(_, bytes)| bytes).sum::<u64>()
    };
    killed_boot_egress
        .map(|((_, node, boot), counted_bytes)| counted_bytes - reported_egress(*node, *boot))
        .sum()
}

fn check_totals(seed: u64, cluster: &SimCluster) -> TestLedger {
    let ledger = build_ledger(cluster);
    let (inner, months) = (&ledger.inner, [MARCH_START_MS, APRIL_START_MS]);
    for sim_region in &cluster.regions {
        let region = sim_region.origin.region;
        for tenant in [1, 2] {
            assert_eq!(
                total_usage(inner, region, Meter::Ingress, &[tenant], &months),
                lane_growth(sim_region, tenant, true),
                "seed {seed}"
            );
            assert_eq!(
                total_usage(inner, region, Meter::Transfer, &[tenant], &months),
                lane_growth(sim_region, tenant, false),
                "seed {seed}"
            );
            let live_lanes =
                sim_region.lanes.values().filter(|lane| lane.tenant == tenant && lane.stream != 3);
            let stored_bytes: u64 = live_lanes.map(|lane| lane.kept_bytes).sum();
            assert_eq!(inner.stored_bytes(TenantId(tenant), region), stored_bytes, "seed {seed}");
            let tenant_streams =
                STREAM_LIFETIMES.iter().filter(|(stream, ..)| tenant_of(*stream).0 == tenant);
            let stream_seconds: u64 =
                tenant_streams.map(|(_, created, _)| (APRIL_START_MS - START_MS) / SECOND_MS - created).sum();
            assert_eq!(
                total_usage(inner, region, Meter::Streams, &[tenant], &[MARCH_START_MS]),
                stream_seconds,
                "seed {seed}"
            );
        }
        let sent_bytes: u64 =
            cluster.egress_by_boot.iter().filter(|(key, _)| key.0 == region).map(|(_, bytes)| bytes).sum();
        assert_eq!(
            total_usage(inner, region, Meter::Egress, &[1, 2], &months),
            sent_bytes - unreported_egress(cluster, sim_region),
            "seed {seed}"
        );
        assert!(inner.watermark(region).0 >= APRIL_START_MS + 30 * MINUTE_MS, "seed {seed}");
    }
    assert_eq!(
        ledger.alarms(),
        [],
        "seed {seed}: {:#?}",
        months.map(|month_ms| inner.reconcile_month(month_of(month_ms)).differences)
    );
    ledger.check_invariants();
    ledger
}

#[test]
fn restarts_failovers_and_partitions_lose_no_usage() {
    for seed in 0..10 {
        let ledger = check_totals(seed, &SimCluster::run(seed, false)).inner;
        for month_ms in [MARCH_START_MS, APRIL_START_MS] {
            assert_eq!(ledger.reconcile_month(month_of(month_ms)).differences, [], "seed {seed}");
        }
    }
}

#[test]
fn kills_and_restore_lose_only_unreported_usage() {
    let (mut lost_egress_bytes, mut reasons) = (0, Vec::new());
    for seed in 0..30 {
        let cluster = SimCluster::run(seed, true);
        let ledger = check_totals(seed, &cluster);
        lost_egress_bytes +=
            cluster.regions.iter().map(|sim_region| unreported_egress(&cluster, sim_region)).sum::<u64>();
        reasons.extend(ledger.adjustments().into_iter().map(|(.., reason)| reason));
        let differences = [MARCH_START_MS, APRIL_START_MS]
            .map(|month_ms| ledger.inner.reconcile_month(month_of(month_ms)).differences)
            .concat();
        for (_, _, frame) in cluster.regions.iter().flat_map(|sim_region| &sim_region.log.frames) {
            let Some(Frame::Counts(report)) = &frame.frame else { continue };
            let message_prefix = format!("node {} (boot {}) ", report.node, report.boot);
            let is_reported =
                differences.iter().any(|difference| difference.message.starts_with(&message_prefix));
            assert_eq!(
                is_reported,
                cluster.killed_boots.contains(&(NodeId(report.node), Boot(report.boot))),
                "seed {seed}: {message_prefix}"
            );
        }
    }
    assert!(
        lost_egress_bytes > 0 && reasons.contains(&"late") && reasons.contains(&"after a restore"),
        "the faults did not bite"
    );
}

#[test]
fn ledger_is_independent_of_lane_interleaving() {
    for seed in 0..5 {
        let cluster = SimCluster::run(seed, true);
        let (expected, mut rng) = (build_ledger(&cluster), Rng(seed));
        let mut lanes: Vec<_> =
            cluster.regions.iter().map(|sim_region| sim_region.log.events().into_iter()).collect();
        let mut ledger = Ledger::default();
        while lanes.iter().any(|lane| lane.len() > 0) {
            for (origin, offset, value) in
                lanes[rng.next_below(3) as usize].by_ref().take(rng.next_below(200) as usize)
            {
                (0..=rng.next_below(2)).for_each(|_| ledger.apply(origin, offset, &value).unwrap());
            }
        }
        assert!(ledger == expected.inner, "seed {seed}");
    }
}
