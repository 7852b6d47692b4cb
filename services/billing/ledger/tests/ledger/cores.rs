//! Tests the frame producers in isolation: `Reporter`, `Reader` and `UsageWriter`.

use std::sync::Arc;
use std::time::Duration;

use meridian_ledger::{Clerk, ClerkView, Counts, Reader, Reporter};
use meridian_rating::Meter;
use meridian_types::{Boot, NodeId, Seq, ShardId, ShardNo, StreamId, Timestamp};
use meridian_wire::v1::billing_fact::Fact;
use meridian_wire::v1::usage_frame::Frame;
use meridian_wire::{Message as _, v1};

use crate::kit::*;

const METERING: v1::Metering = v1::Metering { since_ms: MARCH, window_ms: HOUR };
const SHARD: ShardId = ShardId { origin: US, no: ShardNo(0) };

/// Unwraps the frames, asserting that each is under 256 KiB.
fn opened(frames: Vec<v1::UsageFrame>) -> Vec<Frame> {
    assert!(frames.iter().all(|frame| frame.encoded_len() < 256 << 10));
    frames.into_iter().filter_map(|frame| frame.frame).collect()
}

fn reports(frames: Vec<v1::UsageFrame>) -> Vec<v1::NodeCounts> {
    let report = |frame| if let Frame::Counts(report) = frame { report } else { panic!("{frame:?}") };
    opened(frames).into_iter().map(report).collect()
}

fn sent(egress_bytes: u64) -> [Counts; 1] {
    [Counts { tenant: SHOP, egress_bytes, ..Default::default() }]
}

#[test]
fn a_node_reports_at_once_then_by_intervals_and_when_idle_once_a_window() {
    let mut reporter = Reporter::new(NodeId(1), Boot(1), &METERING);
    let mut told = Vec::new();
    for second in 0..=7_200 {
        let now = Timestamp(MARCH + second * SECOND);
        reporter.add(now, sent(u64::from((1..=12).contains(&second) || second == 3_600)));
        for report in reports(reporter.due(now)) {
            let egress: u64 = report.rows.iter().map(|row| row.egress_bytes).sum();
            assert_eq!(report.through_ms, now.0);
            told.push((report.number, second, (report.window_ms - MARCH) / HOUR, egress));
        }
    }
    assert_eq!(told, [(1, 0, 0, 0), (2, 10, 0, 10), (3, 20, 0, 2), (4, 3_600, 0, 1), (5, 7_200, 2, 0)]);
}

#[test]
fn a_node_that_cannot_write_for_days_loses_nothing_and_holds_little() {
    let mut reporter = Reporter::new(NodeId(1), Boot(1), &METERING);
    (0..200).for_each(|hour| reporter.add(Timestamp(MARCH + hour * HOUR + MINUTE), sent(1)));
    let told = reports(reporter.last(Timestamp(MARCH + 200 * HOUR)));
    assert_eq!((told.len(), told.iter().map(|report| report.rows[0].egress_bytes).sum::<u64>()), (48, 200));
    assert!(
        told.iter()
            .all(|report| report.last == (report.number == 48) && report.last == (report.through_ms > 0))
    );
}

#[test]
fn many_rows_and_lanes_go_into_frames_that_are_small_and_less_often() {
    let (now, large) = (Timestamp(MARCH), u64::MAX - 10_000);
    let mut reporter = Reporter::new(NodeId(1), Boot(1), &METERING);
    let counted = |number: u64| Counts {
        tenant: SHOP,
        stream: Some(StreamId(large + number)),
        principal: Some(format!("{number:0>60}")),
        ingress_bytes: large,
        doubtful_bytes: large,
        egress_bytes: large,
        requests: large,
    };
    reporter.add(now, (0..7_000).map(counted));
    let mut ledger = Ledger::begun();
    ledger.write(US, opened(reporter.due(now)));
    assert_eq!(ledger.used(US, Meter::Egress, MARCH), 7_000 * u128::from(large));
    reporter.add(now, (0..7_000).map(counted));
    assert!(reporter.due(Timestamp(MARCH + 4 * MINUTE)).is_empty());
    assert!(!reporter.due(Timestamp(MARCH + 5 * MINUTE)).is_empty());

    let mut reader = Reader::new(NodeId(1), SHARD, &METERING);
    let wide = |number| v1::LaneReading {
        unfetched_from: large,
        unfetched_to: large,
        ..lane(large + number, large, large, large)
    };
    let frames = opened(reader.look(now, Seq(1), (0..6_000).map(wide)));
    let throughs = frames.iter().map(|frame| matches!(frame, Frame::Readings(look) if look.through_ms > 0));
    assert_eq!(throughs.collect::<Vec<_>>(), [false, false, true]);
    assert!(!reader.is_due(Timestamp(MARCH + MINUTE)) && reader.is_due(Timestamp(MARCH + 5 * MINUTE)));
}

#[test]
fn a_reader_tells_what_has_changed_and_when_idle_once_a_window() {
    let mut reader = Reader::new(NodeId(1), SHARD, &METERING);
    let mut told = |at: u64, lanes: &[v1::LaneReading]| {
        assert!(reader.is_due(Timestamp(at)));
        opened(reader.look(Timestamp(at), Seq(at), lanes.to_vec()))
    };
    let (one, other, grown) = (lane(1, 1, 5, 5), lane(2, 1, 5, 5), lane(2, 2, 9, 9));
    assert_eq!(told(MARCH, &[one, other]), [readings(US, MARCH, &[one, other])]);
    assert_eq!(told(MARCH + MINUTE, &[one, grown]), [readings(US, MARCH + MINUTE, &[grown])]);
    assert_eq!(told(MARCH + HOUR - 1, &[one]), []);
    let over = v1::ShardReadings { window_ms: MARCH, ..look(US, MARCH + HOUR, &[]) };
    assert_eq!(told(MARCH + HOUR, &[]), [Frame::Readings(over)]);
}

/// A usage writer on node 1 of 3, whose frames are always stored.
struct Desk {
    ledger: Ledger,
    clerk: Clerk,
    view: ClerkView,
}

impl Desk {
    fn new(ledger: Ledger) -> Self {
        let (nodes, shards) = ([1, 2, 3].map(NodeId).to_vec(), vec![SHARD]);
        let view = ClerkView {
            node: NodeId(1),
            origin: US,
            metering: METERING,
            nodes,
            shards,
            ..Default::default()
        };
        Self { ledger, clerk: Clerk::default(), view }
    }

    fn hear(&mut self, nodes: &[u32], at: u64) {
        let said = |&node| Frame::Counts(v1::NodeCounts { node, ..report(at / SECOND, at, &[row(1, 0, 1)]) });
        self.ledger.write(US, nodes.iter().map(said));
    }

    /// Steps until there is nothing to write. Returns the watermark.
    fn work(&mut self, passed: u64, now: u64) -> u64 {
        self.view.elapsed += Duration::from_millis(passed);
        for _ in 0..10 {
            let frames = opened(self.clerk.step(&self.ledger.books, &self.view, Timestamp(now)));
            if frames.is_empty() {
                return self.ledger.books.watermark(US.region).0;
            }
            self.ledger.write(US, frames);
        }
        panic!("the usage writer never became idle");
    }
}

#[test]
fn a_window_is_sealed_when_all_have_reported_or_the_grace_is_over() {
    let mut desk = Desk::new(Ledger::begun());
    desk.hear(&[1, 2, 3], MARCH);
    desk.work(0, MARCH);
    let end = MARCH + HOUR;
    desk.hear(&[1, 2, 3], end);
    assert_eq!(desk.work(HOUR, end), MARCH);
    desk.ledger.write(US, [readings(US, end, &[])]);
    assert_eq!(desk.work(0, end), end);

    desk.hear(&[1, 2], end + HOUR);
    desk.ledger.write(US, [readings(US, end + HOUR, &[])]);
    assert_eq!(desk.work(HOUR, end + HOUR), end);
    assert_eq!(desk.work(4 * MINUTE, end + HOUR + 4 * MINUTE), end);
    assert_eq!(desk.work(MINUTE, end + HOUR + 5 * MINUTE), end + HOUR);
    assert!(
        desk.ledger
            .differences()
            .iter()
            .any(|said| said.node == 3 && said.message.contains("has stopped reporting"))
    );
}

#[test]
fn the_clerks_own_clock_seals_nothing_and_holds_nothing_back() {
    for wrong in [APRIL, 0] {
        let mut desk = Desk::new(Ledger::begun());
        desk.hear(&[2, 3], MARCH);
        desk.work(0, wrong);
        assert_eq!(desk.work(30 * MINUTE, wrong), MARCH);
        assert_eq!(desk.work(40 * MINUTE, wrong), MARCH + HOUR);
    }
}

#[test]
fn after_a_week_down_the_clerk_waits_for_the_others_clocks_and_reports() {
    let mut desk = Desk::new(Ledger::begun());
    desk.hear(&[1, 2, 3], MARCH);
    let back = MARCH + 7 * DAY;
    desk.hear(&[1], back);
    desk.work(0, back);
    desk.hear(&[2], back + SECOND);
    assert_eq!(desk.work(SECOND, back + SECOND), MARCH);
    assert_eq!((desk.ledger.days(US, Meter::Egress, MARCH)[7], desk.ledger.adjustments()), (2, vec![]));
    assert_eq!(desk.work(5 * MINUTE, back + 5 * MINUTE + SECOND), back);
}

#[test]
fn facts_and_lives_are_written_once_however_many_and_a_region_has_streams_from_its_start() {
    let mut desk = Desk::new(Ledger::default());
    let streams = (1..=12_000).map(|id| (MARCH, stream(id, SHOP.0, &format!("stream-{id}"), false)));
    let later = [(MARCH + MINUTE, region(US, "us")), (MARCH + 2 * MINUTE, tenant(SHOP.0, "shop", true))];
    let all = [(MARCH, Fact::Metering(METERING))].into_iter().chain(streams).chain(later);
    desk.view.outbox =
        all.zip(1..).map(|((at, decided), number)| Arc::new(fact(number, at, decided))).collect();
    desk.view.last_fact = 12_003;
    desk.hear(&[1, 2, 3], MARCH + 3 * MINUTE);
    desk.work(0, MARCH + 3 * MINUTE);
    assert_eq!(desk.ledger.books.facts().through(), 12_003);
    assert_eq!(desk.ledger.used(US, Meter::Streams, MARCH), 12_000 * 60);

    let written = desk.ledger.books.next(US);
    desk.clerk = Clerk::default();
    desk.work(0, MARCH + 3 * MINUTE);
    assert_eq!(desk.ledger.books.next(US), written);
}
