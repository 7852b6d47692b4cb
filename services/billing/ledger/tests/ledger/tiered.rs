//! Tests the metering of tiered storage and of filled gaps.

use meridian_rating::Meter::{Ingress, Storage, TieredStorage, Transfer};
use meridian_wire::v1;
use meridian_wire::v1::usage_frame::Frame;

use crate::fixtures::*;

/// A reading of an idle lane, to which 100 bytes were published.
fn idle_reading(second: u64, kept_bytes: u64, tiered_bytes: u64, tier_version: u64) -> Frame {
    let lane = v1::LaneReading { tiered_bytes, tier_version, ..lane_reading(1, 1, 100, kept_bytes) };
    Frame::Readings(v1::ShardReadings {
        seq: 1,
        ..shard_readings(US, MARCH_START_MS + second * SECOND_MS, &[lane])
    })
}

#[test]
fn eviction_moves_bytes_between_meters_and_stale_readings_change_nothing() {
    let mut ledger = TestLedger::with_defaults();
    let (uploaded, evicted, expired) =
        (idle_reading(0, 100, 0, 1), idle_reading(10, 30, 70, 1), idle_reading(20, 30, 5, 2));
    ledger.write(US, [uploaded.clone(), evicted.clone(), uploaded]);
    assert_eq!(ledger.inner.stored_bytes(SHOP_TENANT, US.region), 100);
    ledger.write(US, [expired, evicted]);
    assert_eq!(ledger.inner.stored_bytes(SHOP_TENANT, US.region), 35);
    ledger.write(US, [lifecycle_frame(1, MARCH_START_MS + 30 * SECOND_MS, true), idle_reading(40, 30, 5, 3)]);
    assert_eq!(ledger.inner.stored_bytes(SHOP_TENANT, US.region), 0);
    assert_eq!(
        [Ingress, Storage, TieredStorage].map(|meter| ledger.month_total(US, meter, MARCH_START_MS)),
        [100, 100 * 10 + 30 * 20, 70 * 10 + 5 * 10]
    );
    ledger.check_invariants();
}

#[test]
fn filled_gaps_count_once_as_transfer() {
    let mut ledger = TestLedger::with_defaults();
    let skipped = v1::LaneReading { unfetched_to: 80, ..lane_reading(1, 10, 100, 20) };
    let reading =
        |filled_bytes| readings_frame(EU, MARCH_START_MS, &[v1::LaneReading { filled_bytes, ..skipped }]);
    ledger.write(US, [0, 50, 80, 50, 80].map(reading));
    assert_eq!([Ingress, Transfer].map(|meter| ledger.month_total(US, meter, MARCH_START_MS)), [0, 100]);
    ledger.check_invariants();
}
