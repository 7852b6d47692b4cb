//! Tests the usage that each kind of frame adds, and the time at which it is recorded.

use meridian_ledger::{Booked, OutOfOrder};
use meridian_rating::Meter::{Egress, Ingress, Storage, Streams, Transfer};
use meridian_types::{Incarnation, Offset, Origin, Timestamp};
use meridian_wire::v1;
use meridian_wire::v1::usage_frame::Frame;

use crate::kit::*;

const RESTORED: Origin = Origin { incarnation: Incarnation(2), ..US };

#[test]
fn a_report_counts_once_in_whatever_order() {
    let mut ledger = Ledger::begun();
    ledger.write(US, [3, 1, 3, 5, 2, 1, 4, 5].map(|number| counts(number, MARCH, &[row(1, 0, 1 << number)])));
    ledger.write(US, [Frame::Counts(v1::NodeCounts { boot: 2, ..report(1, MARCH, &[row(1, 0, 1)]) })]);
    assert_eq!(ledger.used(US, Egress, MARCH), 63);
    ledger.check_laws();
}

#[test]
fn readings_only_rise_and_an_older_look_moves_no_level() {
    let mut ledger = Ledger::begun();
    let [first, second] =
        [(1, 100), (2, 250)].map(|(end, bytes)| readings(US, MARCH + end, &[lane(1, end, bytes, bytes)]));
    let trimmed = readings(US, MARCH + 2, &[lane(1, 2, 250, 150)]);
    ledger.write(US, [second.clone(), first.clone(), trimmed, second.clone()]);
    ledger.write(EU, [first.clone(), first]);
    assert_eq!([Ingress, Transfer].map(|meter| ledger.used(US, meter, MARCH)), [250, 0]);
    assert_eq!([Ingress, Transfer].map(|meter| ledger.used(EU, meter, MARCH)), [0, 100]);
    assert_eq!(ledger.books.stored_bytes(SHOP, US.region), 150);
    assert_eq!(
        (ledger.books.transferred(SHOP, month(MARCH)), ledger.books.transferred(SHOP, month(APRIL))),
        (100, 0)
    );
}

#[test]
fn what_a_lane_had_before_metering_is_stored_and_is_no_ingress() {
    let mut ledger = Ledger::begun();
    let old = |stream, bytes| v1::LaneReading { predates: true, ..lane(stream, bytes, bytes, bytes) };
    // The first leader dies in the middle of its scan.
    ledger.write(
        US,
        [Frame::Readings(v1::ShardReadings { through_ms: 0, ..look(US, MARCH, &[old(1, 5_000)]) })],
    );
    ledger.write(US, [readings(US, MARCH + 1, &[old(1, 5_001), old(2, 7_000), lane(3, 20, 20, 20)])]);
    // This lane was empty during the first scan.
    ledger.write(US, [readings(US, MARCH + 2, &[old(4, 300)])]);
    assert_eq!(ledger.used(US, Ingress, MARCH), 321);
    assert_eq!(ledger.books.stored_bytes(SHOP, US.region), 12_321);
}

#[test]
fn bytes_that_were_dropped_before_they_were_fetched_are_no_transfer() {
    let mut ledger = Ledger::begun();
    let skipped =
        |bytes| v1::LaneReading { unfetched_from: 100, unfetched_to: 900, ..lane(1, bytes, bytes, 0) };
    ledger
        .write(EU, [lane(1, 60, 60, 0), skipped(950), skipped(990)].map(|lane| readings(US, MARCH, &[lane])));
    ledger.write(US, [readings(US, MARCH, &[lane(1, 990, 985, 0)])]);
    assert_eq!(ledger.used(EU, Transfer, MARCH), 190);
    assert_eq!(ledger.differences(), []);
}

#[test]
fn levels_are_split_at_midnight_and_end_with_their_stream() {
    let mut ledger = Ledger::begun();
    let (made, deleted) = (APRIL - 10 * SECOND, APRIL + DAY + 5 * SECOND);
    ledger.at(US, made, [life(1, made, false), readings(US, made, &[lane(1, 1, 3, 3)])]);
    ledger.at(US, deleted, [life(1, deleted, true), life(1, made, false)]);
    ledger.at(US, deleted + HOUR, [readings(US, deleted + HOUR, &[lane(1, 2, 8, 8)])]);
    ledger.at(US, APRIL + 9 * DAY, []);
    assert_eq!((ledger.days(US, Storage, MARCH)[30], ledger.used(US, Streams, MARCH)), (30, 10));
    assert_eq!(ledger.days(US, Storage, APRIL)[..3], [3 * 86_400, 15, 0]);
    assert_eq!((ledger.used(US, Streams, APRIL), ledger.used(US, Ingress, APRIL)), (86_405, 5));
    assert_eq!(ledger.books.stored_bytes(SHOP, US.region), 0);
    ledger.check_laws();
}

#[test]
fn an_open_window_shows_at_once_and_is_told_when_it_is_sealed() {
    let mut ledger = Ledger::begun();
    ledger.write(
        US,
        [readings(US, MARCH, &[lane(1, 1, 10, 10)]), counts(1, MARCH + 7 * SECOND, &[row(1, 10, 4)])],
    );
    assert_eq!([Ingress, Egress, Storage].map(|meter| ledger.used(US, meter, MARCH)), [10, 4, 70]);
    ledger.check_laws();
    ledger.told.clear();
    ledger.at(US, MARCH + 3 * HOUR, []);
    let sealed = ledger.told.iter().filter_map(|booked| match booked {
        Booked::Sealed(it) => {
            Some((it.meter, (it.from.0 - MARCH) / HOUR, (it.until.0 - MARCH) / HOUR, it.counted))
        }
        _ => None,
    });
    let expected = [(Ingress, 0, 1, 10), (Egress, 0, 1, 4), (Storage, 0, 1, 36_000), (Storage, 1, 3, 72_000)];
    assert_eq!(sealed.collect::<Vec<_>>(), expected);
}

#[test]
fn what_comes_for_a_sealed_window_is_an_adjustment_of_its_day() {
    let mut ledger = Ledger::begun();
    ledger.write(US, [readings(US, MARCH, &[lane(1, 1, 10, 10)])]);
    let late = APRIL - HOUR;
    ledger.at(US, APRIL + HOUR, [counts(1, late, &[row(1, 0, 9)]), readings(US, late, &[lane(1, 1, 10, 4)])]);
    let expected = [
        (Egress, late, 9, "late"),
        (Storage, late, -6 * 3_600, "late"),
        (Storage, APRIL, -6 * 3_600, "late"),
    ];
    assert_eq!(ledger.adjustments(), expected);
    assert_eq!(ledger.days(US, Egress, MARCH)[30], 9);
    let shown = ledger.books.usage(&Default::default(), month(MARCH), &|_, _| true).unwrap().adjustments;
    assert_eq!(
        (shown.len(), &*shown[0].counted, &*shown[0].tenant, shown[0].booked_ms),
        (2, "-21600", "shop", APRIL + HOUR)
    );
    ledger.check_laws();
}

#[test]
fn what_a_clock_claims_that_is_ahead_or_years_behind_is_booked_now() {
    let mut ledger = Ledger::begun();
    let now = MARCH + 2 * MINUTE;
    ledger.write(
        US,
        [counts(1, APRIL, &[row(1, 0, 5)]), readings(US, u64::MAX, &[lane(1, 1, 6, 6)]), seal(MARCH, now)],
    );
    ledger.write(US, [counts(2, SECOND, &[row(1, 0, 7)]), seal(MARCH, now + SECOND)]);
    let expected = [
        (Egress, MARCH, 5, "clock ahead"),
        (Ingress, MARCH, 6, "clock ahead"),
        (Egress, MARCH, 7, "clock behind"),
    ];
    assert_eq!(ledger.adjustments(), expected);
    assert_eq!([Egress, Storage].map(|meter| ledger.used(US, meter, MARCH)), [12, 6]);
    assert_eq!(ledger.books.days(SHOP, month(APRIL)), []);
    let said = ledger.differences();
    assert_eq!((said.len(), said[0].node), (1, 1));
    assert!(
        said[0].message.contains(
            "reported the time 2026-04-01 00:00:00 UTC when the cluster's time was 2026-03-01 00:02:00 UTC"
        ),
        "{said:?}"
    );
    ledger.check_laws();
}

#[test]
fn a_region_that_was_down_for_a_week_books_on_the_day_of_its_return() {
    let mut ledger = Ledger::begun();
    ledger.write(US, [readings(US, MARCH, &[lane(1, 1, 10, 10)])]);
    let back = MARCH + 7 * DAY;
    ledger.write(US, [readings(US, back, &[lane(1, 2, 30, 30)]), seal(back, back + SECOND)]);
    assert_eq!(ledger.days(US, Ingress, MARCH)[7], 20);
    assert_eq!(ledger.used(US, Storage, MARCH), 7 * 864_000 + 30);
    assert_eq!((ledger.adjustments(), ledger.differences()), (vec![], vec![]));
    ledger.check_laws();
}

#[test]
fn a_seal_that_is_years_ahead_seals_nothing_unless_clocks_keep_to_it() {
    let mut ledger = Ledger::begun();
    ledger.write(US, [readings(US, MARCH, &[lane(1, 1, 10, 10)])]);
    let ahead = MARCH + 1_000 * DAY;
    ledger.at(US, ahead, []);
    ledger.at(US, ahead + HOUR, []);
    assert_eq!(
        (ledger.books.watermark(US.region), ledger.alarms()),
        (Timestamp(MARCH), vec![("reports".into(), 1)])
    );
    ledger.at(US, MARCH + HOUR, [counts(1, MARCH + HOUR, &[row(1, 0, 5)])]);
    assert_eq!((ledger.used(US, Storage, MARCH), ledger.adjustments()), (36_000, vec![]));

    (0..10).for_each(|day| ledger.at(US, ahead + day * DAY, []));
    assert_eq!(ledger.books.watermark(US.region), Timestamp(ahead + 9 * DAY));
    ledger.check_laws();
}

#[test]
fn clocks_that_are_set_back_reopen_no_window_and_lose_nothing() {
    let mut ledger = Ledger::begun();
    ledger.at(US, APRIL + DAY, []);
    let now = MARCH + DAY;
    ledger.at(US, now, [counts(1, now, &[row(1, 0, 5)]), readings(US, now, &[lane(1, 1, 1, 1)])]);
    assert_eq!(ledger.books.watermark(US.region), Timestamp(now), "March is not over");
    assert_eq!(ledger.adjustments()[0], (Egress, now, 5, "sealed while clocks were ahead"));
    assert_eq!(ledger.alarms(), [("reports".into(), 1)]);
    ledger.at(US, APRIL + 2 * DAY, []);
    assert_eq!(ledger.used(US, Storage, MARCH), 30 * 86_400);
    ledger.check_laws();
}

#[test]
fn the_next_incarnation_goes_on_where_the_lane_before_ends() {
    let mut ledger = Ledger::begun();
    ledger.write(US, [counts(1, MARCH, &[row(1, 0, 1)]), readings(US, MARCH, &[lane(1, 9, 90, 90)])]);
    let shorter = v1::ShardReadings { seq: 3, ..look(US, MARCH + HOUR, &[lane(1, 3, 30, 30)]) };
    let again = [1, 2].map(|number| counts(number, MARCH, &[row(1, 0, number)]));
    ledger.at(RESTORED, MARCH + HOUR, again.into_iter().chain([Frame::Readings(shorter)]));
    assert_eq!([Ingress, Egress].map(|meter| ledger.used(US, meter, MARCH)), [90, 3]);
    assert_eq!(ledger.books.stored_bytes(SHOP, US.region), 30);
    assert_eq!(ledger.adjustments(), [(Egress, MARCH, 2, "after a restore")]);

    let (before, value) = (ledger.books.clone(), encoded(counts(3, MARCH, &[row(1, 0, 4)])));
    assert_eq!(ledger.books.apply(US, Offset::ZERO, &value), Ok(()));
    assert_eq!(
        ledger.books.apply(US, before.next(US), &value),
        Err(OutOfOrder { origin: US, later: RESTORED })
    );
    assert_eq!(ledger.books, before);
}

#[test]
fn usage_of_zero_and_the_clusters_own_leave_no_trace_and_the_largest_is_exact() {
    let mut ledger = Ledger::begun();
    let own = v1::CountedRow { tenant: u32::MAX, ..row(1, 5, 5) };
    ledger.write(US, [counts(1, MARCH, &[row(1, 0, 0), own]), readings(US, MARCH, &[lane(1, 0, 0, 0)])]);
    assert_eq!((ledger.books.tenants().len(), ledger.told.len()), (0, 0));

    let full = [1, 2].map(|stream| lane(stream, 1, u64::MAX, u64::MAX));
    ledger.write(US, [readings(US, MARCH + 1, &full), seal(APRIL, APRIL)]);
    assert_eq!(ledger.used(US, Storage, MARCH), 2 * u128::from(u64::MAX) * 31 * 86_400);
    assert_eq!(ledger.books.stored_bytes(SHOP, US.region), u64::MAX);
    ledger.check_laws();
}

#[test]
fn detail_is_kept_for_thirteen_months_and_days_for_ever() {
    let mut ledger = Ledger::begun();
    ledger.write(US, [readings(US, MARCH, &[lane(1, 1, 10, 10)])]);
    let has_stream =
        |ledger: &Ledger, at| ledger.books.detail(SHOP, month(at)).iter().all(|row| row.stream.is_some());
    ledger.at(US, MARCH + 400 * DAY, []);
    assert!(has_stream(&ledger, MARCH));
    ledger.at(US, MARCH + 430 * DAY, []);
    assert!(!has_stream(&ledger, MARCH) && has_stream(&ledger, APRIL));
    assert_eq!(ledger.used(US, Ingress, MARCH), 10);
    ledger.check_laws();
}
