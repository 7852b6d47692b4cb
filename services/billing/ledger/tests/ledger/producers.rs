//! Tests the frame producers in isolation: `UsageReporter`, `ShardUsageScanner` and `UsageWriter`.

use std::sync::Arc;
use std::time::Duration;

use meridian_ledger::{ShardUsageScanner, UsageCounts, UsageReporter, UsageWriter, UsageWriterInputs};
use meridian_rating::Meter;
use meridian_types::{Boot, NodeId, Seq, ShardId, ShardNo, StreamId, Timestamp};
use meridian_wire::v1::billing_fact::Fact;
use meridian_wire::v1::usage_frame::Frame;
use meridian_wire::{Message as _, v1};

use crate::fixtures::*;

const METERING: v1::Metering = v1::Metering { since_ms: MARCH_START_MS, window_ms: HOUR_MS };
const SHARD: ShardId = ShardId { origin: US, no: ShardNo(0) };

/// Unwraps the frames, asserting that each is under 256 KiB.
fn unwrap_frames(frames: Vec<v1::UsageFrame>) -> Vec<Frame> {
    assert!(frames.iter().all(|frame| frame.encoded_len() < 256 << 10));
    frames.into_iter().filter_map(|frame| frame.frame).collect()
}

fn unwrap_reports(frames: Vec<v1::UsageFrame>) -> Vec<v1::NodeCounts> {
    let unwrap_report = |frame| if let Frame::Counts(report) = frame { report } else { panic!("{frame:?}") };
    unwrap_frames(frames).into_iter().map(unwrap_report).collect()
}

fn egress_counts(egress_bytes: u64) -> [UsageCounts; 1] {
    [UsageCounts { tenant: SHOP_TENANT, egress_bytes, ..Default::default() }]
}

#[test]
fn reports_at_start_then_per_interval_or_idle_window() {
    let mut reporter = UsageReporter::new(NodeId(1), Boot(1), &METERING);
    let mut emitted_reports = Vec::new();
    for second in 0..=7_200 {
        let now = Timestamp(MARCH_START_MS + second * SECOND_MS);
        reporter.add_counts(now, egress_counts(u64::from((1..=12).contains(&second) || second == 3_600)));
        for report in unwrap_reports(reporter.due_reports(now)) {
            let egress_bytes: u64 = report.rows.iter().map(|row| row.egress_bytes).sum();
            assert_eq!(report.through_ms, now.0);
            emitted_reports.push((
                report.number,
                second,
                (report.window_ms - MARCH_START_MS) / HOUR_MS,
                egress_bytes,
            ));
        }
    }
    assert_eq!(
        emitted_reports,
        [(1, 0, 0, 0), (2, 10, 0, 10), (3, 20, 0, 2), (4, 3_600, 0, 1), (5, 7_200, 2, 0)]
    );
}

#[test]
fn blocked_reporter_keeps_all_counts_in_bounded_memory() {
    let mut reporter = UsageReporter::new(NodeId(1), Boot(1), &METERING);
    (0..200).for_each(|hour| {
        reporter.add_counts(Timestamp(MARCH_START_MS + hour * HOUR_MS + MINUTE_MS), egress_counts(1))
    });
    let emitted_reports = unwrap_reports(reporter.final_reports(Timestamp(MARCH_START_MS + 200 * HOUR_MS)));
    assert_eq!(
        (
            emitted_reports.len(),
            emitted_reports.iter().map(|report| report.rows[0].egress_bytes).sum::<u64>()
        ),
        (48, 200)
    );
    assert!(
        emitted_reports
            .iter()
            .all(|report| report.last == (report.number == 48) && report.last == (report.through_ms > 0))
    );
}

#[test]
fn large_reports_are_split_and_sent_less_often() {
    let (now, large_value) = (Timestamp(MARCH_START_MS), u64::MAX - 10_000);
    let mut reporter = UsageReporter::new(NodeId(1), Boot(1), &METERING);
    let build_large_counts = |number: u64| UsageCounts {
        tenant: SHOP_TENANT,
        stream: Some(StreamId(large_value + number)),
        principal: Some(format!("{number:0>60}")),
        ingress_bytes: large_value,
        unknown_outcome_bytes: large_value,
        egress_bytes: large_value,
        request_count: large_value,
    };
    reporter.add_counts(now, (0..7_000).map(build_large_counts));
    let mut ledger = TestLedger::with_defaults();
    ledger.write(US, unwrap_frames(reporter.due_reports(now)));
    assert_eq!(ledger.month_total(US, Meter::Egress, MARCH_START_MS), 7_000 * u128::from(large_value));
    reporter.add_counts(now, (0..7_000).map(build_large_counts));
    assert!(reporter.due_reports(Timestamp(MARCH_START_MS + 4 * MINUTE_MS)).is_empty());
    assert!(!reporter.due_reports(Timestamp(MARCH_START_MS + 5 * MINUTE_MS)).is_empty());

    let mut reader = ShardUsageScanner::new(NodeId(1), SHARD, &METERING);
    let large_lane_reading = |number| v1::LaneReading {
        unfetched_from: large_value,
        unfetched_to: large_value,
        tiered_bytes: large_value,
        filled_bytes: large_value,
        tier_version: large_value,
        ..lane_reading(large_value + number, large_value, large_value, large_value)
    };
    let frames = unwrap_frames(reader.scan(now, Seq(1), (0..6_000).map(large_lane_reading)));
    let completes_scan =
        frames.iter().map(|frame| matches!(frame, Frame::Readings(scan) if scan.through_ms > 0));
    assert_eq!(completes_scan.collect::<Vec<_>>(), [false, false, false, true]);
    assert!(
        !reader.is_scan_due(Timestamp(MARCH_START_MS + MINUTE_MS))
            && reader.is_scan_due(Timestamp(MARCH_START_MS + 5 * MINUTE_MS))
    );
}

#[test]
fn reader_reports_on_change_and_once_per_window_when_idle() {
    let mut reader = ShardUsageScanner::new(NodeId(1), SHARD, &METERING);
    let mut scan_at = |at_ms: u64, lanes: &[v1::LaneReading]| {
        assert!(reader.is_scan_due(Timestamp(at_ms)));
        unwrap_frames(reader.scan(Timestamp(at_ms), Seq(at_ms), lanes.to_vec()))
    };
    let (first_lane, second_lane, grown_lane) =
        (lane_reading(1, 1, 5, 5), lane_reading(2, 1, 5, 5), lane_reading(2, 2, 9, 9));
    assert_eq!(
        scan_at(MARCH_START_MS, &[first_lane, second_lane]),
        [readings_frame(US, MARCH_START_MS, &[first_lane, second_lane])]
    );
    assert_eq!(
        scan_at(MARCH_START_MS + MINUTE_MS, &[first_lane, grown_lane]),
        [readings_frame(US, MARCH_START_MS + MINUTE_MS, &[grown_lane])]
    );
    assert_eq!(scan_at(MARCH_START_MS + HOUR_MS - 1, &[first_lane]), []);
    let window_end_readings =
        v1::ShardReadings { window_ms: MARCH_START_MS, ..shard_readings(US, MARCH_START_MS + HOUR_MS, &[]) };
    assert_eq!(scan_at(MARCH_START_MS + HOUR_MS, &[]), [Frame::Readings(window_end_readings)]);
}

/// A usage writer on node 1 of 3, whose frames are always stored.
struct WriterFixture {
    ledger: TestLedger,
    writer: UsageWriter,
    view: UsageWriterInputs,
}

impl WriterFixture {
    fn new(ledger: TestLedger) -> Self {
        let (nodes, shards) = ([1, 2, 3].map(NodeId).to_vec(), vec![SHARD]);
        let view = UsageWriterInputs {
            node: NodeId(1),
            origin: US,
            metering_config: METERING,
            nodes,
            shards,
            ..Default::default()
        };
        Self { ledger, writer: UsageWriter::default(), view }
    }

    fn receive_reports(&mut self, nodes: &[u32], at_ms: u64) {
        let make_report = |&node| {
            Frame::Counts(v1::NodeCounts { node, ..report(at_ms / SECOND_MS, at_ms, &[usage_row(1, 0, 1)]) })
        };
        self.ledger.write(US, nodes.iter().map(make_report));
    }

    /// Steps the usage writer until it has nothing to write. Returns the time through which usage windows are sealed.
    fn run_until_idle(&mut self, elapsed_ms: u64, now: u64) -> u64 {
        self.view.writer_uptime += Duration::from_millis(elapsed_ms);
        for _ in 0..10 {
            let frames = unwrap_frames(self.writer.step(&self.ledger.inner, &self.view, Timestamp(now)));
            if frames.is_empty() {
                return self.ledger.inner.watermark(US.region).0;
            }
            self.ledger.write(US, frames);
        }
        panic!("the usage writer never became idle");
    }
}

#[test]
fn seals_window_after_all_reports_or_grace_period() {
    let mut fixture = WriterFixture::new(TestLedger::with_defaults());
    fixture.receive_reports(&[1, 2, 3], MARCH_START_MS);
    fixture.run_until_idle(0, MARCH_START_MS);
    let window_end = MARCH_START_MS + HOUR_MS;
    fixture.receive_reports(&[1, 2, 3], window_end);
    assert_eq!(fixture.run_until_idle(HOUR_MS, window_end), MARCH_START_MS);
    fixture.ledger.write(US, [readings_frame(US, window_end, &[])]);
    assert_eq!(fixture.run_until_idle(0, window_end), window_end);

    fixture.receive_reports(&[1, 2], window_end + HOUR_MS);
    fixture.ledger.write(US, [readings_frame(US, window_end + HOUR_MS, &[])]);
    assert_eq!(fixture.run_until_idle(HOUR_MS, window_end + HOUR_MS), window_end);
    assert_eq!(fixture.run_until_idle(4 * MINUTE_MS, window_end + HOUR_MS + 4 * MINUTE_MS), window_end);
    assert_eq!(fixture.run_until_idle(MINUTE_MS, window_end + HOUR_MS + 5 * MINUTE_MS), window_end + HOUR_MS);
    assert!(
        fixture
            .ledger
            .differences()
            .iter()
            .any(|difference| difference.node == 3 && difference.message.contains("has stopped reporting"))
    );
}

#[test]
fn wrong_local_clock_does_not_affect_sealing() {
    for wrong_time in [APRIL_START_MS, 0] {
        let mut fixture = WriterFixture::new(TestLedger::with_defaults());
        fixture.receive_reports(&[2, 3], MARCH_START_MS);
        fixture.run_until_idle(0, wrong_time);
        assert_eq!(fixture.run_until_idle(30 * MINUTE_MS, wrong_time), MARCH_START_MS);
        assert_eq!(fixture.run_until_idle(40 * MINUTE_MS, wrong_time), MARCH_START_MS + HOUR_MS);
    }
}

#[test]
fn writer_waits_for_other_nodes_after_long_outage() {
    let mut fixture = WriterFixture::new(TestLedger::with_defaults());
    fixture.receive_reports(&[1, 2, 3], MARCH_START_MS);
    let restart_time = MARCH_START_MS + 7 * DAY_MS;
    fixture.receive_reports(&[1], restart_time);
    fixture.run_until_idle(0, restart_time);
    fixture.receive_reports(&[2], restart_time + SECOND_MS);
    assert_eq!(fixture.run_until_idle(SECOND_MS, restart_time + SECOND_MS), MARCH_START_MS);
    assert_eq!(
        (fixture.ledger.daily_usage(US, Meter::Egress, MARCH_START_MS)[7], fixture.ledger.adjustments()),
        (2, vec![])
    );
    assert_eq!(fixture.run_until_idle(5 * MINUTE_MS, restart_time + 5 * MINUTE_MS + SECOND_MS), restart_time);
}

#[test]
fn writes_facts_once_and_meters_streams_from_region_start() {
    let mut fixture = WriterFixture::new(TestLedger::default());
    let streams = (1..=12_000)
        .map(|id| (MARCH_START_MS, stream_fact(id, SHOP_TENANT.0, &format!("stream-{id}"), false)));
    let later_facts = [
        (MARCH_START_MS + MINUTE_MS, region_fact(US, "us")),
        (MARCH_START_MS + 2 * MINUTE_MS, tenant_fact(SHOP_TENANT.0, "shop", true)),
    ];
    let all_facts =
        [(MARCH_START_MS, Fact::Metering(METERING))].into_iter().chain(streams).chain(later_facts);
    fixture.view.pending_facts = all_facts
        .zip(1..)
        .map(|((at_ms, kind), number)| Arc::new(build_billing_fact(number, at_ms, kind)))
        .collect();
    fixture.view.last_fact_number = 12_003;
    fixture.receive_reports(&[1, 2, 3], MARCH_START_MS + 3 * MINUTE_MS);
    fixture.run_until_idle(0, MARCH_START_MS + 3 * MINUTE_MS);
    assert_eq!(fixture.ledger.inner.billing_history().last_applied_fact_number(), 12_003);
    assert_eq!(fixture.ledger.month_total(US, Meter::Streams, MARCH_START_MS), 12_000 * 60);

    let written_end_offset = fixture.ledger.inner.next_offset(US);
    fixture.writer = UsageWriter::default();
    fixture.run_until_idle(0, MARCH_START_MS + 3 * MINUTE_MS);
    assert_eq!(fixture.ledger.inner.next_offset(US), written_end_offset);
}
