//! Tests the ledger's reconciliation of gateway counts with shard readings. Each injected mismatch must be reported
//! exactly once, and normal operation must raise no alarm.

use meridian_wire::v1;
use meridian_wire::v1::usage_frame::Frame;

use crate::fixtures::*;

/// Builds a ledger from 20 simulated hours, starting on 1 March. In each of the first six hours, region `us` reports
/// 100 bytes at the gateway and 100 bytes in the log. `inject_fault` alters the usage frames of the sixth hour.
fn run_with_fault(
    inject_fault: impl FnOnce(&mut v1::NodeCounts, &mut v1::ShardReadings) -> Option<Frame>,
) -> TestLedger {
    run_busy_hours(6, 6, inject_fault)
}

fn run_busy_hours(
    busy_hours: u64,
    fault_hour: u64,
    inject_fault: impl FnOnce(&mut v1::NodeCounts, &mut v1::ShardReadings) -> Option<Frame>,
) -> TestLedger {
    let (mut ledger, mut inject_fault, mut bytes, mut next_boot_and_number) =
        (TestLedger::with_defaults(), Some(inject_fault), 0, (1, 1));
    for hour in 1..=20 {
        let (at_ms, new_bytes) = (MARCH_START_MS + hour * HOUR_MS, if hour <= busy_hours { 100 } else { 0 });
        let mut node_counts = v1::NodeCounts {
            boot: next_boot_and_number.0,
            ..report(next_boot_and_number.1, at_ms, &[usage_row(1, new_bytes, 0)])
        };
        let mut scan_readings =
            shard_readings(US, at_ms, &[lane_reading(1, hour.min(busy_hours), bytes + new_bytes, 0)]);
        let extra_frame = inject_fault
            .take_if(|_| hour == fault_hour)
            .and_then(|inject_fault| inject_fault(&mut node_counts, &mut scan_readings));
        (bytes, next_boot_and_number) =
            (scan_readings.lanes[0].bytes, (node_counts.boot, node_counts.number + 1));
        ledger.write(
            US,
            [Frame::Counts(node_counts), Frame::Readings(scan_readings)].into_iter().chain(extra_frame),
        );
        ledger.seal_and_write(US, at_ms, []);
    }
    ledger
}

/// Asserts that there is exactly one difference, with the given check and text, and returns it.
fn expect_single_difference(ledger: &TestLedger, check: &str, expected_text: &str) -> v1::UsageDifference {
    let [difference] = &ledger.differences()[..] else { panic!("{:#?}", ledger.differences()) };
    assert!(difference.check == check && difference.message.contains(expected_text), "{difference:?}");
    difference.clone()
}

#[test]
fn reconciliation_lists_gateway_and_region_totals() {
    let mut ledger = run_with_fault(|_, _| None);
    ledger.write(EU, [readings_frame(US, MARCH_START_MS, &[lane_reading(1, 3, 300, 0)])]);
    assert_eq!(ledger.differences(), []);
    let sums = ledger.inner.reconcile_month(month_of(MARCH_START_MS)).sums;
    let sums: Vec<_> =
        sums.iter().map(|sum| format!("{} {} {} {}", sum.check, sum.place, sum.left, sum.right)).collect();
    assert_eq!(
        sums,
        ["gateways us 600 600", "gateways eu 0 0", "regions us to eu 600 300", "regions eu to us 0 0"]
    );
}

#[test]
fn uncounted_bytes_raise_alarm_unless_doubtful() {
    let run_with_doubtful_bytes = |doubtful_bytes| {
        run_with_fault(|node_counts, scan| {
            node_counts.rows[0].doubtful_bytes = doubtful_bytes;
            scan.lanes[0].bytes += 7;
            None
        })
    };
    let difference = expect_single_difference(&run_with_doubtful_bytes(0), "gateways", "contains 7 bytes");
    assert_eq!([&*difference.region, &*difference.tenant, &*difference.stream], ["us", "shop", "orders"]);
    assert_eq!(
        (difference.window_ms, run_with_doubtful_bytes(0).alarms()),
        (MARCH_START_MS + 6 * HOUR_MS, vec![("gateways".into(), 1)])
    );
    assert!(
        run_with_doubtful_bytes(0)
            .inner
            .unexplained_difference_counts(meridian_types::Timestamp(MARCH_START_MS + DAY_MS))
            .is_empty()
    );
    assert_eq!(run_with_doubtful_bytes(7).differences(), []);
}

#[test]
fn missing_acknowledged_bytes_raise_alarm_unless_stream_deleted() {
    let run_with_missing_bytes = |extra_frame: Option<Frame>| {
        run_with_fault(|node_counts, _| {
            node_counts.rows[0].ingress_bytes += 9;
            extra_frame
        })
    };
    assert!(
        expect_single_difference(&run_with_missing_bytes(None), "gateways", "acknowledged 9 published bytes")
            .alarm
    );
    assert_eq!(
        run_with_missing_bytes(Some(lifecycle_frame(1, MARCH_START_MS + 6 * HOUR_MS, true))).differences(),
        []
    );
}

#[test]
fn killed_node_is_reported_without_alarm() {
    let mut ledger = run_with_fault(|node_counts, _| {
        (node_counts.boot, node_counts.number, node_counts.rows[0].ingress_bytes) = (2, 1, 60);
        None
    });
    let differences = ledger.differences();
    assert_eq!((differences.len(), ledger.alarms()), (2, vec![]));
    assert!(
        differences[0].message.contains("reports of a node are missing: 40 bytes were stored"),
        "{differences:?}"
    );
    assert!(
        differences[1].node == 1
            && differences[1].message.contains("node 1 (boot 1) stopped without a final usage report"),
        "{differences:?}"
    );

    ledger.write(
        US,
        [Frame::Counts(v1::NodeCounts { last: true, ..report(6, MARCH_START_MS + 5 * HOUR_MS, &[]) })],
    );
    expect_single_difference(&ledger, "gateways", "40 bytes");
}

#[test]
fn busy_stream_alarms_only_on_large_unexplained_mismatch() {
    let large_mismatch_ledger = run_busy_hours(20, 6, |_, scan| {
        scan.lanes[0].bytes += 500;
        None
    });
    assert!(expect_single_difference(&large_mismatch_ledger, "gateways", "contains 400 bytes").alarm);

    let preexisting_lane_ledger = run_busy_hours(15, 1, |_, scan| {
        (scan.lanes[0].predates, scan.lanes[0].bytes) = (true, 9_000);
        None
    });
    assert_eq!(preexisting_lane_ledger.differences(), []);

    let killed_node_ledger = run_busy_hours(15, 6, |node_counts, _| {
        (node_counts.boot, node_counts.number, node_counts.rows[0].ingress_bytes) = (2, 1, 60);
        None
    });
    assert!(
        killed_node_ledger.differences()[0].message.contains("40 bytes were stored")
            && killed_node_ledger.alarms().is_empty()
    );
}

#[test]
fn missing_report_raises_alarm_until_it_arrives() {
    let mut ledger = TestLedger::with_defaults();
    ledger.write(US, [1, 4].map(|number| report_frame(number, MARCH_START_MS, &[])));
    assert_eq!(ledger.differences(), []);
    ledger.seal_and_write(US, MARCH_START_MS + 20 * MINUTE_MS, []);
    assert!(
        expect_single_difference(
            &ledger,
            "reports",
            "usage reports of node 1 are missing, so their egress and requests are not billed (boot 1: 2 in \
             total, starting at report 2)"
        )
        .alarm
    );
    ledger.write(US, [3, 2].map(|number| report_frame(number, MARCH_START_MS, &[])));
    assert_eq!(ledger.differences(), []);
}

#[test]
fn unreadable_frame_raises_alarm_with_offset() {
    let invalid_window_seal =
        Frame::Seal(v1::WindowSeal { window_length_ms: 7 * SECOND_MS, ..Default::default() });
    let without_origin = Frame::Readings(v1::ShardReadings::default());
    for value in [
        vec![0xff; 9],
        vec![],
        encode_frame(report_frame(0, MARCH_START_MS, &[])),
        encode_frame(invalid_window_seal),
        encode_frame(without_origin),
    ] {
        let mut ledger = TestLedger::with_defaults();
        ledger.write_value(EU, &value);
        let difference = expect_single_difference(&ledger, "reports", "offset 1 ");
        assert!(difference.alarm && difference.region == "eu" && ledger.inner.next_offset(EU).0 == 2);
    }
}

#[test]
fn mirror_byte_mismatch_raises_alarm() {
    for (end, bytes) in [(5, 499), (5, 501), (4, 600), (6, 400)] {
        let mut ledger = TestLedger::with_defaults();
        ledger.write(US, [readings_frame(US, MARCH_START_MS, &[lane_reading(1, 5, 500, 0)])]);
        ledger.write(EU, [readings_frame(US, MARCH_START_MS, &[lane_reading(1, end, bytes, 0)])]);
        let difference = expect_single_difference(
            &ledger,
            "regions",
            &format!("the mirror has {bytes} bytes up to offset {end}, but origin region us has 500"),
        );
        assert!(difference.alarm && difference.region == "eu" && difference.stream == "orders");
    }
}

#[test]
fn mirror_may_be_ahead_only_until_origin_is_scanned() {
    let mut ledger = TestLedger::with_defaults();
    for end in 1..=20 {
        let at_ms = MARCH_START_MS + end * 10 * MINUTE_MS;
        ledger.seal_and_write(EU, at_ms, [readings_frame(US, at_ms, &[lane_reading(1, end, end, 0)])]);
    }
    assert_eq!(ledger.differences(), [], "us may be cut off");
    let now = MARCH_START_MS + 200 * MINUTE_MS;
    ledger.seal_and_write(US, now, [readings_frame(US, now, &[lane_reading(1, 2, 2, 0)])]);
    assert!(expect_single_difference(&ledger, "regions", "billed as transfer, but not as ingress").alarm);

    let mut restored_ledger = ledger.clone();
    restored_ledger.seal_and_write(meridian_types::Origin { incarnation: 2.into(), ..US }, now, []);
    assert!(
        !expect_single_difference(&restored_ledger, "regions", "origin region when it was restored").alarm
    );
    ledger.write(US, [readings_frame(US, now, &[lane_reading(1, 20, 20, 0)])]);
    assert_eq!(ledger.differences(), []);
}
