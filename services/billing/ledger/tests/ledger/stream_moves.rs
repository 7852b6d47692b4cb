//! Tests the metering of streams that move to other shards and regions.

use meridian_rating::Meter::{Ingress, Streams, Transfer};
use meridian_wire::v1;
use meridian_wire::v1::usage_frame::Frame;

use crate::fixtures::*;

/// A reading in a shard whose seqs are lower with each generation.
fn reading(generation: u32, bytes: u64) -> Frame {
    let lane = v1::LaneReading { generation, ..lane_reading(1, bytes, bytes, bytes) };
    let seq = u64::from(10 - generation);
    Frame::Readings(v1::ShardReadings {
        shard: generation,
        seq,
        ..shard_readings(US, MARCH_START_MS, &[lane])
    })
}

fn life(second: u64, deleted: bool, returns: u32) -> Frame {
    let at_ms = MARCH_START_MS + second * SECOND_MS;
    let lives = vec![v1::StreamLife { tenant: SHOP_TENANT.0, stream: 1, at_ms, deleted, returns }];
    Frame::Lives(v1::StreamLives { lives, ..Default::default() })
}

#[test]
fn copies_are_not_billed_again() {
    let mut ledger = TestLedger::with_defaults();
    let mirrored = lane_reading(1, 7, 7, 7);
    let adopted = v1::LaneReading { generation: 1, origin: Some(EU.into()), ..mirrored };
    ledger.write(US, [reading(0, 100), readings_frame(EU, MARCH_START_MS, &[mirrored])]);
    ledger.write(US, [reading(1, 130), reading(0, 110), readings_frame(US, MARCH_START_MS, &[adopted])]);
    assert_eq!(ledger.inner.stored_bytes(SHOP_TENANT, US.region), 137);
    assert_eq!([Ingress, Transfer].map(|meter| ledger.month_total(US, meter, MARCH_START_MS)), [130, 7]);
    ledger.check_invariants();
}

#[test]
fn returning_stream_is_billed_again_despite_early_readings_and_repeated_frames() {
    let mut ledger = TestLedger::with_defaults();
    ledger.write(US, [life(0, false, 0), reading(0, 100), life(10, true, 0), reading(2, 120)]);
    assert_eq!(ledger.inner.stored_bytes(SHOP_TENANT, US.region), 0);
    ledger.write(US, [life(30, false, 1), life(10, true, 0)]);
    assert_eq!(ledger.inner.stored_bytes(SHOP_TENANT, US.region), 120);
    ledger.write(US, [life(35, true, 1), life(30, false, 1)]);
    assert_eq!(ledger.inner.stored_bytes(SHOP_TENANT, US.region), 0);
    assert_eq!(ledger.month_total(US, Streams, MARCH_START_MS), 15);
    ledger.check_invariants();
}

#[test]
fn returning_region_is_billed_for_filling_its_bucket_again() {
    let filled = |generation, filled_bytes| {
        readings_frame(
            US,
            MARCH_START_MS,
            &[v1::LaneReading { generation, filled_bytes, ..lane_reading(1, 9, 9, 9) }],
        )
    };
    let mut ledger = TestLedger::with_defaults();
    ledger.write(US, [life(0, false, 0), filled(0, 50), life(10, true, 0), life(30, false, 1)]);
    ledger.write(US, [filled(2, 20), filled(0, 50), filled(2, 30), filled(3, 30)]);
    assert_eq!(ledger.month_total(US, Transfer, MARCH_START_MS), 80);
    ledger.check_invariants();
}
