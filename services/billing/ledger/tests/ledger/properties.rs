//! Property tests that must hold for any frames, however malformed.

use meridian_ledger::Ledger;
use meridian_rating::Meter;
use meridian_types::Timestamp;
use meridian_wire::v1;
use meridian_wire::v1::usage_frame::Frame;
use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::select;

use crate::fixtures::*;
use crate::snapshots::{archive_of, assert_same_results, months_from_march, save_and_restore};

fn any_number() -> impl Strategy<Value = u64> {
    prop_oneof![6 => 0..5_u64, 3 => 0..1_000_u64, 1 => select(vec![u64::MAX, u64::MAX - 1, 1 << 63])]
}

fn any_time() -> impl Strategy<Value = u64> {
    prop_oneof![
        12 => MARCH_START_MS..MARCH_START_MS + 3 * HOUR_MS,
        4 => MARCH_START_MS..MARCH_START_MS + 40 * DAY_MS,
        1 => select(vec![0, 1, MARCH_START_MS - 500 * DAY_MS, MARCH_START_MS + 390 * DAY_MS, MARCH_START_MS + 9_000 * DAY_MS, u64::MAX]),
    ]
}

fn any_frame() -> impl Strategy<Value = Vec<u8>> {
    let row = (6..9_u32, 0..3_u64, 0..3_u32, [any_number(), any_number(), any_number()]).prop_map(
        |(tenant, stream, principal, numbers)| v1::CountedRow {
            tenant,
            principal,
            doubtful_bytes: numbers[2],
            requests: numbers[2],
            ..usage_row(stream, numbers[0], numbers[1])
        },
    );
    let counts_frame_strategy =
        ([any_number(), any_number()], [any_time(), any_time(), any_time()], any::<bool>(), vec(row, 0..3))
            .prop_map(|(numbers, at_ms, last, rows)| {
                let principals = vec!["ann".to_owned()];
                Frame::Counts(v1::NodeCounts {
                    boot: numbers[0],
                    window_ms: at_ms[0],
                    through_ms: at_ms[1],
                    last,
                    principals,
                    ..report(numbers[1], at_ms[2], &rows)
                })
            });
    let lane = (0..3_u64, 0..2_u32, any::<bool>(), vec(any_number(), 8)).prop_map(
        |(stream, partition, predates, numbers)| v1::LaneReading {
            partition,
            predates,
            unfetched_from: numbers[3],
            unfetched_to: numbers[4],
            tiered_bytes: numbers[5],
            filled_bytes: numbers[6],
            tier_version: numbers[7],
            ..lane_reading(stream, numbers[0], numbers[1], numbers[2])
        },
    );
    let readings = (select(vec![US, EU]), any_number(), [any_time(), any_time()], vec(lane, 0..3)).prop_map(
        |(origin, seq, at_ms, lanes)| {
            Frame::Readings(v1::ShardReadings {
                seq,
                through_ms: at_ms[0],
                ..shard_readings(origin, at_ms[1], &lanes)
            })
        },
    );
    let lifecycle_frames = (0..3_u64, any_time(), any::<bool>())
        .prop_map(|(stream, at_ms, deleted)| lifecycle_frame(stream, at_ms, deleted));
    let seals = (any_time(), any_time()).prop_map(|(through, present)| seal_frame(through, present));
    let facts = (any_number(), any_time()).prop_map(|(number, at_ms)| {
        Frame::Facts(v1::BillingFacts {
            facts: vec![build_billing_fact(number, at_ms, organisation_fact(number, "acme", &[7, 7]))],
        })
    });
    let frames =
        prop_oneof![3 => counts_frame_strategy, 4 => readings, 2 => lifecycle_frames, 3 => seals, 1 => facts];
    prop_oneof![20 => frames.prop_map(encode_frame), 1 => vec(any::<u8>(), 0..20)]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(300))]

    #[test]
    fn arbitrary_frames_preserve_invariants(frames in vec((select(vec![US, EU]), any_frame()), 0..40)) {
        let (mut ledger, mut unwatched) = (TestLedger::default(), Ledger::default());
        for (origin, value) in &frames {
            ledger.write_value(*origin, value);
            unwatched.apply(*origin, unwatched.next_offset(*origin), value).unwrap();
        }
        prop_assert_eq!(&ledger.inner, &unwatched);
        ledger.check_invariants();
        let request = v1::GetUsageRequest { by: vec!["organisation".into(), "principal".into()], ..Default::default() };
        prop_assert!(ledger.inner.usage(&request, month_of(MARCH_START_MS), &|_, _| true).is_ok());
        let listed_alarms = ledger.differences().iter().filter(|difference| difference.alarm).count() as u64;
        prop_assert!(listed_alarms <= ledger.inner.unexplained_difference_counts(Timestamp(0)).values().sum());
    }

    /// Storage usage equals the stored bytes summed minute by minute, regardless of when the usage windows are sealed.
    #[test]
    fn storage_is_integral_of_stored_bytes(steps in vec((1..600_u64, 1..4_u64, 0..1_000_u64, 0..3_000_u64), 1..30)) {
        let (mut ledger, mut minute, mut stored, mut expected) = (TestLedger::with_defaults(), 0, [0; 4], [0; 31]);
        for (minutes, stream, bytes, late) in steps {
            for past_minute in minute..minute + minutes {
                expected[(past_minute / 1_440) as usize] += 60 * u128::from(stored.iter().sum::<u64>());
            }
            minute += minutes;
            stored[stream as usize] = bytes;
            let at_ms = MARCH_START_MS + minute * MINUTE_MS;
            ledger.seal_and_write(US, at_ms + late * MINUTE_MS, [readings_frame(US, at_ms, &[lane_reading(stream, 1, 1_000, bytes)])]);
        }
        for past_minute in minute..31 * 1_440 {
            expected[(past_minute / 1_440) as usize] += 60 * u128::from(stored.iter().sum::<u64>());
        }
        ledger.seal_and_write(US, APRIL_START_MS, []);
        prop_assert_eq!(ledger.daily_usage(US, Meter::Storage, MARCH_START_MS), expected);
        ledger.check_invariants();
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(50))]

    /// Each round ends with a seal in July, so the next round's frames are late usage for archived months.
    #[test]
    fn archiving_changes_no_result(rounds in vec(vec((select(vec![US, EU]), any_frame()), 0..12), 1..4)) {
        let archive = archive_of(&[]);
        let mut ledger = TestLedger { inner: Ledger::with_archive(archive.clone()), events: Vec::new() };
        let mut expected = TestLedger::default();
        for frames in &rounds {
            for ledger in [&mut ledger, &mut expected] {
                frames.iter().for_each(|(origin, value)| ledger.write_value(*origin, value));
                ledger.seal_and_write(US, MARCH_START_MS + 125 * DAY_MS, []);
                ledger.seal_and_write(EU, MARCH_START_MS + 125 * DAY_MS, []);
            }
            assert_same_results(&ledger.inner, &expected.inner, months_from_march(5));
            save_and_restore(&mut ledger.inner, &archive);
        }
        assert_same_results(&ledger.inner, &expected.inner, months_from_march(5));
        prop_assert_eq!(ledger.events, expected.events);
    }
}
