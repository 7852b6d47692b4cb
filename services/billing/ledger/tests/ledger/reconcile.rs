//! Tests that each injected difference is found and reported once, and that normal events raise no alarm.

use meridian_wire::v1;
use meridian_wire::v1::usage_frame::Frame;

use crate::kit::*;

/// Simulates 20 hours from 1 March. Region us counts and stores 100 bytes in each of the first six, and `inject` alters
/// the sixth.
fn hours(plant: impl FnOnce(&mut v1::NodeCounts, &mut v1::ShardReadings) -> Option<Frame>) -> Ledger {
    busy_hours(6, 6, plant)
}

fn busy_hours(
    busy: u64,
    planted: u64,
    plant: impl FnOnce(&mut v1::NodeCounts, &mut v1::ShardReadings) -> Option<Frame>,
) -> Ledger {
    let (mut ledger, mut plant, mut bytes, mut next) = (Ledger::begun(), Some(plant), 0, (1, 1));
    for hour in 1..=20 {
        let (at, new) = (MARCH + hour * HOUR, if hour <= busy { 100 } else { 0 });
        let mut counted = v1::NodeCounts { boot: next.0, ..report(next.1, at, &[row(1, new, 0)]) };
        let mut read = look(US, at, &[lane(1, hour.min(busy), bytes + new, 0)]);
        let more = plant.take_if(|_| hour == planted).and_then(|plant| plant(&mut counted, &mut read));
        (bytes, next) = (read.lanes[0].bytes, (counted.boot, counted.number + 1));
        ledger.write(US, [Frame::Counts(counted), Frame::Readings(read)].into_iter().chain(more));
        ledger.at(US, at, []);
    }
    ledger
}

/// Asserts that there is exactly one difference, with the given check and text, and returns it.
fn only(ledger: &Ledger, check: &str, words: &str) -> v1::UsageDifference {
    let [difference] = &ledger.differences()[..] else { panic!("{:#?}", ledger.differences()) };
    assert!(difference.check == check && difference.message.contains(words), "{difference:?}");
    difference.clone()
}

#[test]
fn equal_counts_are_shown_side_by_side() {
    let mut ledger = hours(|_, _| None);
    ledger.write(EU, [readings(US, MARCH, &[lane(1, 3, 300, 0)])]);
    assert_eq!(ledger.differences(), []);
    let sums = ledger.books.reconciliation(month(MARCH)).sums;
    let sums: Vec<_> =
        sums.iter().map(|sum| format!("{} {} {} {}", sum.check, sum.place, sum.left, sum.right)).collect();
    assert_eq!(
        sums,
        ["gateways us 600 600", "gateways eu 0 0", "regions us to eu 600 300", "regions eu to us 0 0"]
    );
}

#[test]
fn bytes_that_no_gateway_counted_are_an_alarm_unless_they_were_doubtful() {
    let plant = |doubtful_bytes| {
        hours(|counted, read| {
            counted.rows[0].doubtful_bytes = doubtful_bytes;
            read.lanes[0].bytes += 7;
            None
        })
    };
    let difference = only(&plant(0), "gateways", "contains 7 bytes");
    assert_eq!([&*difference.region, &*difference.tenant, &*difference.stream], ["us", "shop", "orders"]);
    assert_eq!((difference.window_ms, plant(0).alarms()), (MARCH + 6 * HOUR, vec![("gateways".into(), 1)]));
    assert!(plant(0).books.alarms(meridian_types::Timestamp(MARCH + DAY)).is_empty());
    assert_eq!(plant(7).differences(), []);
}

#[test]
fn acknowledged_bytes_that_the_log_lacks_are_an_alarm_unless_the_stream_is_deleted() {
    let plant = |more: Option<Frame>| {
        hours(|counted, _| {
            counted.rows[0].ingress_bytes += 9;
            more
        })
    };
    assert!(only(&plant(None), "gateways", "acknowledged 9 bytes").alarm);
    assert_eq!(plant(Some(life(1, MARCH + 6 * HOUR, true))).differences(), []);
}

#[test]
fn a_kill_is_named_and_is_no_alarm() {
    let mut ledger = hours(|counted, _| {
        (counted.boot, counted.number, counted.rows[0].ingress_bytes) = (2, 1, 60);
        None
    });
    let said = ledger.differences();
    assert_eq!((said.len(), ledger.alarms()), (2, vec![]));
    assert!(said[0].message.contains("reports of a node are missing: the log contains 40 bytes"), "{said:?}");
    assert!(
        said[1].node == 1 && said[1].message.contains("boot 1 of node 1 ended without a final report"),
        "{said:?}"
    );

    ledger.write(US, [Frame::Counts(v1::NodeCounts { last: true, ..report(6, MARCH + 5 * HOUR, &[]) })]);
    only(&ledger, "gateways", "40 bytes");
}

#[test]
fn under_load_a_large_difference_shows_and_an_excuse_holds_until_a_small_one_does() {
    let large = busy_hours(20, 6, |_, read| {
        read.lanes[0].bytes += 500;
        None
    });
    assert!(only(&large, "gateways", "contains 400 bytes").alarm);

    let baseline = busy_hours(15, 1, |_, read| {
        (read.lanes[0].predates, read.lanes[0].bytes) = (true, 9_000);
        None
    });
    assert_eq!(baseline.differences(), []);

    let killed = busy_hours(15, 6, |counted, _| {
        (counted.boot, counted.number, counted.rows[0].ingress_bytes) = (2, 1, 60);
        None
    });
    assert!(killed.differences()[0].message.contains("contains 40 bytes") && killed.alarms().is_empty());
}

#[test]
fn a_number_that_stays_missing_is_an_alarm_until_it_comes() {
    let mut ledger = Ledger::begun();
    ledger.write(US, [1, 4].map(|number| counts(number, MARCH, &[])));
    assert_eq!(ledger.differences(), []);
    ledger.at(US, MARCH + 20 * MINUTE, []);
    assert!(
        only(
            &ledger,
            "reports",
            "usage reports of node 1 (boot 1) are missing: 2 in total, starting at report 2"
        )
        .alarm
    );
    ledger.write(US, [3, 2].map(|number| counts(number, MARCH, &[])));
    assert_eq!(ledger.differences(), []);
}

#[test]
fn a_frame_that_cannot_be_read_is_an_alarm_with_its_offset() {
    let odd_window = Frame::Seal(v1::WindowSeal { window_length_ms: 7 * SECOND, ..Default::default() });
    let nowhere = Frame::Readings(v1::ShardReadings::default());
    for value in
        [vec![0xff; 9], vec![], encoded(counts(0, MARCH, &[])), encoded(odd_window), encoded(nowhere)]
    {
        let mut ledger = Ledger::begun();
        ledger.write_value(EU, &value);
        let difference = only(&ledger, "reports", "offset 1 ");
        assert!(difference.alarm && difference.region == "eu" && ledger.books.next(EU).0 == 2);
    }
}

#[test]
fn a_copy_has_the_bytes_of_its_origin() {
    for (end, bytes) in [(5, 499), (5, 501), (4, 600), (6, 400)] {
        let mut ledger = Ledger::begun();
        ledger.write(US, [readings(US, MARCH, &[lane(1, 5, 500, 0)])]);
        ledger.write(EU, [readings(US, MARCH, &[lane(1, end, bytes, 0)])]);
        let difference = only(
            &ledger,
            "regions",
            &format!("us. The mirror has {bytes} bytes before offset {end}, but us has 500"),
        );
        assert!(difference.alarm && difference.region == "eu" && difference.stream == "orders");
    }
}

#[test]
fn a_copy_may_be_ahead_only_until_its_origin_has_been_read() {
    let mut ledger = Ledger::begun();
    for end in 1..=20 {
        let at = MARCH + end * 10 * MINUTE;
        ledger.at(EU, at, [readings(US, at, &[lane(1, end, end, 0)])]);
    }
    assert_eq!(ledger.differences(), [], "us may be cut off");
    let now = MARCH + 200 * MINUTE;
    ledger.at(US, now, [readings(US, now, &[lane(1, 2, 2, 0)])]);
    assert!(only(&ledger, "regions", "billed as transfer, but not as ingress").alarm);

    let mut restored = ledger.clone();
    restored.at(meridian_types::Origin { incarnation: 2.into(), ..US }, now, []);
    assert!(!only(&restored, "regions", "lost in a restore of the origin").alarm);
    ledger.write(US, [readings(US, now, &[lane(1, 20, 20, 0)])]);
    assert_eq!(ledger.differences(), []);
}
