//! Tests the usage that each kind of frame adds, and the time at which it is recorded.

use meridian_ledger::{FrameOutOfOrderError, LedgerEvent};
use meridian_rating::Meter::{Egress, Ingress, Storage, Streams, Transfer};
use meridian_types::{Incarnation, Offset, Origin, Timestamp};
use meridian_wire::v1;
use meridian_wire::v1::usage_frame::Frame;

use crate::fixtures::*;

const RESTORED_US: Origin = Origin { incarnation: Incarnation(2), ..US };

#[test]
fn counts_each_report_once_in_any_order() {
    let mut ledger = TestLedger::with_defaults();
    ledger.write(
        US,
        [3, 1, 3, 5, 2, 1, 4, 5]
            .map(|number| report_frame(number, MARCH_START_MS, &[usage_row(1, 0, 1 << number)])),
    );
    ledger.write(
        US,
        [Frame::Counts(v1::NodeCounts { boot: 2, ..report(1, MARCH_START_MS, &[usage_row(1, 0, 1)]) })],
    );
    assert_eq!(ledger.month_total(US, Egress, MARCH_START_MS), 63);
    ledger.check_invariants();
}

#[test]
fn ignores_stale_readings() {
    let mut ledger = TestLedger::with_defaults();
    let [first_reading, second_reading] = [(1, 100), (2, 250)]
        .map(|(end, bytes)| readings_frame(US, MARCH_START_MS + end, &[lane_reading(1, end, bytes, bytes)]));
    let trimmed_reading = readings_frame(US, MARCH_START_MS + 2, &[lane_reading(1, 2, 250, 150)]);
    ledger
        .write(US, [second_reading.clone(), first_reading.clone(), trimmed_reading, second_reading.clone()]);
    ledger.write(EU, [first_reading.clone(), first_reading]);
    assert_eq!([Ingress, Transfer].map(|meter| ledger.month_total(US, meter, MARCH_START_MS)), [250, 0]);
    assert_eq!([Ingress, Transfer].map(|meter| ledger.month_total(EU, meter, MARCH_START_MS)), [0, 100]);
    assert_eq!(ledger.inner.stored_bytes(SHOP_TENANT, US.region), 150);
    assert_eq!(
        (
            ledger.inner.transferred_bytes(SHOP_TENANT, month_of(MARCH_START_MS)),
            ledger.inner.transferred_bytes(SHOP_TENANT, month_of(APRIL_START_MS))
        ),
        (100, 0)
    );
}

#[test]
fn bytes_before_metering_count_as_storage_only() {
    let mut ledger = TestLedger::with_defaults();
    let preexisting_lane =
        |stream, bytes| v1::LaneReading { predates: true, ..lane_reading(stream, bytes, bytes, bytes) };
    // The first shard leader dies before it has read all lanes, so its frame has a `through_ms` of 0.
    ledger.write(
        US,
        [Frame::Readings(v1::ShardReadings {
            through_ms: 0,
            ..shard_readings(US, MARCH_START_MS, &[preexisting_lane(1, 5_000)])
        })],
    );
    ledger.write(
        US,
        [readings_frame(
            US,
            MARCH_START_MS + 1,
            &[preexisting_lane(1, 5_001), preexisting_lane(2, 7_000), lane_reading(3, 20, 20, 20)],
        )],
    );
    // Stream 4 predates metering but was empty during the first scan. Its bytes were therefore published after
    // metering began, and count as ingress.
    ledger.write(US, [readings_frame(US, MARCH_START_MS + 2, &[preexisting_lane(4, 300)])]);
    assert_eq!(ledger.month_total(US, Ingress, MARCH_START_MS), 321);
    assert_eq!(ledger.inner.stored_bytes(SHOP_TENANT, US.region), 12_321);
}

#[test]
fn unfetched_bytes_are_not_transfer() {
    let mut ledger = TestLedger::with_defaults();
    let reading_with_unfetched = |bytes| v1::LaneReading {
        unfetched_from: 100,
        unfetched_to: 900,
        ..lane_reading(1, bytes, bytes, 0)
    };
    ledger.write(
        EU,
        [lane_reading(1, 60, 60, 0), reading_with_unfetched(950), reading_with_unfetched(990)]
            .map(|lane| readings_frame(US, MARCH_START_MS, &[lane])),
    );
    ledger.write(US, [readings_frame(US, MARCH_START_MS, &[lane_reading(1, 990, 985, 0)])]);
    assert_eq!(ledger.month_total(EU, Transfer, MARCH_START_MS), 190);
    assert_eq!(ledger.differences(), []);
}

#[test]
fn storage_usage_splits_at_midnight_and_ends_on_stream_deletion() {
    let mut ledger = TestLedger::with_defaults();
    let (created_at, deleted_at) = (APRIL_START_MS - 10 * SECOND_MS, APRIL_START_MS + DAY_MS + 5 * SECOND_MS);
    ledger.seal_and_write(
        US,
        created_at,
        [lifecycle_frame(1, created_at, false), readings_frame(US, created_at, &[lane_reading(1, 1, 3, 3)])],
    );
    ledger.seal_and_write(
        US,
        deleted_at,
        [lifecycle_frame(1, deleted_at, true), lifecycle_frame(1, created_at, false)],
    );
    ledger.seal_and_write(
        US,
        deleted_at + HOUR_MS,
        [readings_frame(US, deleted_at + HOUR_MS, &[lane_reading(1, 2, 8, 8)])],
    );
    ledger.seal_and_write(US, APRIL_START_MS + 9 * DAY_MS, []);
    assert_eq!(
        (
            ledger.daily_usage(US, Storage, MARCH_START_MS)[30],
            ledger.month_total(US, Streams, MARCH_START_MS)
        ),
        (30, 10)
    );
    assert_eq!(ledger.daily_usage(US, Storage, APRIL_START_MS)[..3], [3 * 86_400, 15, 0]);
    assert_eq!(
        (ledger.month_total(US, Streams, APRIL_START_MS), ledger.month_total(US, Ingress, APRIL_START_MS)),
        (86_405, 5)
    );
    assert_eq!(ledger.inner.stored_bytes(SHOP_TENANT, US.region), 0);
    ledger.check_invariants();
}

#[test]
fn open_window_is_visible_and_emitted_when_sealed() {
    let mut ledger = TestLedger::with_defaults();
    ledger.write(
        US,
        [
            readings_frame(US, MARCH_START_MS, &[lane_reading(1, 1, 10, 10)]),
            report_frame(1, MARCH_START_MS + 7 * SECOND_MS, &[usage_row(1, 10, 4)]),
        ],
    );
    assert_eq!(
        [Ingress, Egress, Storage].map(|meter| ledger.month_total(US, meter, MARCH_START_MS)),
        [10, 4, 70]
    );
    ledger.check_invariants();
    ledger.events.clear();
    ledger.seal_and_write(US, MARCH_START_MS + 3 * HOUR_MS, []);
    let sealed_windows = ledger.events.iter().filter_map(|event| match event {
        LedgerEvent::WindowSealed(usage) => Some((
            usage.meter,
            (usage.start_time.0 - MARCH_START_MS) / HOUR_MS,
            (usage.end_time.0 - MARCH_START_MS) / HOUR_MS,
            usage.quantity,
        )),
        _ => None,
    });
    let expected = [(Ingress, 0, 1, 10), (Egress, 0, 1, 4), (Storage, 0, 1, 36_000), (Storage, 1, 3, 72_000)];
    assert_eq!(sealed_windows.collect::<Vec<_>>(), expected);
}

#[test]
fn late_usage_adjusts_its_day() {
    let mut ledger = TestLedger::with_defaults();
    ledger.write(US, [readings_frame(US, MARCH_START_MS, &[lane_reading(1, 1, 10, 10)])]);
    let late_window_start_ms = APRIL_START_MS - HOUR_MS;
    ledger.seal_and_write(
        US,
        APRIL_START_MS + HOUR_MS,
        [
            report_frame(1, late_window_start_ms, &[usage_row(1, 0, 9)]),
            readings_frame(US, late_window_start_ms, &[lane_reading(1, 1, 10, 4)]),
        ],
    );
    let expected = [
        (Egress, late_window_start_ms, 9, "late"),
        (Storage, late_window_start_ms, -6 * 3_600, "late"),
        (Storage, APRIL_START_MS, -6 * 3_600, "late"),
    ];
    assert_eq!(ledger.adjustments(), expected);
    assert_eq!(ledger.daily_usage(US, Egress, MARCH_START_MS)[30], 9);
    let adjustments =
        ledger.inner.usage(&Default::default(), month_of(MARCH_START_MS), &|_, _| true).unwrap().adjustments;
    assert_eq!(
        (adjustments.len(), &*adjustments[0].counted, &*adjustments[0].tenant, adjustments[0].booked_ms),
        (2, "-21600", "shop", APRIL_START_MS + HOUR_MS)
    );
    ledger.check_invariants();
}

#[test]
fn records_usage_from_wrong_clock_at_current_time() {
    let mut ledger = TestLedger::with_defaults();
    let now = MARCH_START_MS + 2 * MINUTE_MS;
    ledger.write(
        US,
        [
            report_frame(1, APRIL_START_MS, &[usage_row(1, 0, 5)]),
            readings_frame(US, u64::MAX, &[lane_reading(1, 1, 6, 6)]),
            seal_frame(MARCH_START_MS, now),
        ],
    );
    ledger.write(
        US,
        [report_frame(2, SECOND_MS, &[usage_row(1, 0, 7)]), seal_frame(MARCH_START_MS, now + SECOND_MS)],
    );
    let expected = [
        (Egress, MARCH_START_MS, 5, "clock ahead"),
        (Ingress, MARCH_START_MS, 6, "clock ahead"),
        (Egress, MARCH_START_MS, 7, "clock behind"),
    ];
    assert_eq!(ledger.adjustments(), expected);
    assert_eq!([Egress, Storage].map(|meter| ledger.month_total(US, meter, MARCH_START_MS)), [12, 6]);
    assert_eq!(ledger.inner.daily_usage(SHOP_TENANT, month_of(APRIL_START_MS)), []);
    let differences = ledger.differences();
    assert_eq!((differences.len(), differences[0].node), (1, 1));
    assert!(
        differences[0].message.contains(
            "reported the time 2026-04-01 00:00:00 UTC when the cluster's time was 2026-03-01 00:02:00 UTC"
        ),
        "{differences:?}"
    );
    ledger.check_invariants();
}

#[test]
fn records_usage_on_day_of_restart_after_outage() {
    let mut ledger = TestLedger::with_defaults();
    ledger.write(US, [readings_frame(US, MARCH_START_MS, &[lane_reading(1, 1, 10, 10)])]);
    let restart_time = MARCH_START_MS + 7 * DAY_MS;
    ledger.write(
        US,
        [
            readings_frame(US, restart_time, &[lane_reading(1, 2, 30, 30)]),
            seal_frame(restart_time, restart_time + SECOND_MS),
        ],
    );
    assert_eq!(ledger.daily_usage(US, Ingress, MARCH_START_MS)[7], 20);
    assert_eq!(ledger.month_total(US, Storage, MARCH_START_MS), 7 * 864_000 + 30);
    assert_eq!((ledger.adjustments(), ledger.differences()), (vec![], vec![]));
    ledger.check_invariants();
}

#[test]
fn ignores_large_clock_jump_unless_it_persists() {
    let mut ledger = TestLedger::with_defaults();
    ledger.write(US, [readings_frame(US, MARCH_START_MS, &[lane_reading(1, 1, 10, 10)])]);
    let jumped_time = MARCH_START_MS + 1_000 * DAY_MS;
    ledger.seal_and_write(US, jumped_time, []);
    ledger.seal_and_write(US, jumped_time + HOUR_MS, []);
    assert_eq!(
        (ledger.inner.watermark(US.region), ledger.alarms()),
        (Timestamp(MARCH_START_MS), vec![("reports".into(), 1)])
    );
    ledger.seal_and_write(
        US,
        MARCH_START_MS + HOUR_MS,
        [report_frame(1, MARCH_START_MS + HOUR_MS, &[usage_row(1, 0, 5)])],
    );
    assert_eq!((ledger.month_total(US, Storage, MARCH_START_MS), ledger.adjustments()), (36_000, vec![]));

    (0..10).for_each(|day| ledger.seal_and_write(US, jumped_time + day * DAY_MS, []));
    assert_eq!(ledger.inner.watermark(US.region), Timestamp(jumped_time + 9 * DAY_MS));
    ledger.check_invariants();
}

#[test]
fn clock_rollback_keeps_windows_sealed_and_loses_no_usage() {
    let mut ledger = TestLedger::with_defaults();
    ledger.seal_and_write(US, APRIL_START_MS + DAY_MS, []);
    let now = MARCH_START_MS + DAY_MS;
    ledger.seal_and_write(
        US,
        now,
        [report_frame(1, now, &[usage_row(1, 0, 5)]), readings_frame(US, now, &[lane_reading(1, 1, 1, 1)])],
    );
    assert_eq!(ledger.inner.watermark(US.region), Timestamp(now), "March is not over");
    assert_eq!(ledger.adjustments()[0], (Egress, now, 5, "sealed while clocks were ahead"));
    assert_eq!(ledger.alarms(), [("reports".into(), 1)]);
    ledger.seal_and_write(US, APRIL_START_MS + 2 * DAY_MS, []);
    assert_eq!(ledger.month_total(US, Storage, MARCH_START_MS), 30 * 86_400);
    ledger.check_invariants();
}

#[test]
fn new_incarnation_continues_from_previous_lane() {
    let mut ledger = TestLedger::with_defaults();
    ledger.write(
        US,
        [
            report_frame(1, MARCH_START_MS, &[usage_row(1, 0, 1)]),
            readings_frame(US, MARCH_START_MS, &[lane_reading(1, 9, 90, 90)]),
        ],
    );
    let shorter_scan = v1::ShardReadings {
        seq: 3,
        ..shard_readings(US, MARCH_START_MS + HOUR_MS, &[lane_reading(1, 3, 30, 30)])
    };
    let resent_reports =
        [1, 2].map(|number| report_frame(number, MARCH_START_MS, &[usage_row(1, 0, number)]));
    ledger.seal_and_write(
        RESTORED_US,
        MARCH_START_MS + HOUR_MS,
        resent_reports.into_iter().chain([Frame::Readings(shorter_scan)]),
    );
    assert_eq!([Ingress, Egress].map(|meter| ledger.month_total(US, meter, MARCH_START_MS)), [90, 3]);
    assert_eq!(ledger.inner.stored_bytes(SHOP_TENANT, US.region), 30);
    assert_eq!(ledger.adjustments(), [(Egress, MARCH_START_MS, 2, "after a restore")]);

    let (ledger_before, value) =
        (ledger.inner.clone(), encode_frame(report_frame(3, MARCH_START_MS, &[usage_row(1, 0, 4)])));
    assert_eq!(ledger.inner.apply(US, Offset::ZERO, &value), Ok(()));
    assert_eq!(
        ledger.inner.apply(US, ledger_before.next_offset(US), &value),
        Err(FrameOutOfOrderError { origin: US, later_origin: RESTORED_US })
    );
    assert_eq!(ledger.inner, ledger_before);
}

#[test]
fn ignores_zero_and_system_usage_and_survives_u64_max_bytes() {
    let mut ledger = TestLedger::with_defaults();
    let system_tenant_row = v1::CountedRow { tenant: u32::MAX, ..usage_row(1, 5, 5) };
    ledger.write(
        US,
        [
            report_frame(1, MARCH_START_MS, &[usage_row(1, 0, 0), system_tenant_row]),
            readings_frame(US, MARCH_START_MS, &[lane_reading(1, 0, 0, 0)]),
        ],
    );
    assert_eq!((ledger.inner.tenants().len(), ledger.events.len()), (0, 0));

    let max_size_lanes = [1, 2].map(|stream| lane_reading(stream, 1, u64::MAX, u64::MAX));
    ledger.write(
        US,
        [readings_frame(US, MARCH_START_MS + 1, &max_size_lanes), seal_frame(APRIL_START_MS, APRIL_START_MS)],
    );
    assert_eq!(ledger.month_total(US, Storage, MARCH_START_MS), 2 * u128::from(u64::MAX) * 31 * 86_400);
    assert_eq!(ledger.inner.stored_bytes(SHOP_TENANT, US.region), u64::MAX);
    ledger.check_invariants();
}

#[test]
fn prunes_stream_detail_after_thirteen_months_but_keeps_daily_totals() {
    let mut ledger = TestLedger::with_defaults();
    ledger.write(US, [readings_frame(US, MARCH_START_MS, &[lane_reading(1, 1, 10, 10)])]);
    let has_stream_detail = |ledger: &TestLedger, at| {
        ledger
            .inner
            .usage_by_stream_and_principal(SHOP_TENANT, month_of(at))
            .iter()
            .all(|row| row.stream.is_some())
    };
    ledger.seal_and_write(US, MARCH_START_MS + 400 * DAY_MS, []);
    assert!(has_stream_detail(&ledger, MARCH_START_MS));
    ledger.seal_and_write(US, MARCH_START_MS + 430 * DAY_MS, []);
    assert!(!has_stream_detail(&ledger, MARCH_START_MS) && has_stream_detail(&ledger, APRIL_START_MS));
    assert_eq!(ledger.month_total(US, Ingress, MARCH_START_MS), 10);
    ledger.check_invariants();
}
