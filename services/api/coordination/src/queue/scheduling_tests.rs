//! Tests of delivery times and of events that a filter excludes, including random schedules with crashes.

use meridian_batch::DELIVER_AT_HEADER;
use meridian_wire::v1::group_state_page::Part;
use proptest::prelude::*;

use super::super::rows::schedule_key_prefix;
use super::super::schedule_page::EVENTS_PER_SCHEDULE_PAGE;
use super::super::scheduling::DUE_JOBS_PER_STEP;
use super::*;
use crate::export::decode_queue_jobs;
use crate::subscription::OriginFilter;

const DAY_MS: u64 = 86_400_000;

fn with_header(event: v1::StoredEvent, value: String) -> v1::StoredEvent {
    v1::StoredEvent {
        headers: vec![v1::Header { key: DELIVER_AT_HEADER.into(), value: Some(value.into()) }],
        ..event
    }
}

/// A queue with its log and clock.
struct Harness {
    queue: Queue,
    log: BTreeMap<Bytes, Bytes>,
    start: Instant,
    time_ms: u64,
}

impl Harness {
    fn new(is_ordered: bool) -> Self {
        Self { queue: queue(is_ordered), log: BTreeMap::new(), start: Instant::now(), time_ms: 1_000 }
    }

    fn now(&self) -> CurrentTime {
        time_at(self.start, self.time_ms)
    }

    /// Feeds one batch of events, each given by its key and delivery time. 0 means that it has none.
    fn feed(&mut self, partition: u32, first_offset: u64, events: &[(&str, u64)]) {
        let to_event = |(offset, &(key, time)): (u64, &(&str, u64))| match time {
            0 => event(offset, key),
            time => with_header(event(offset, key), time.to_string()),
        };
        let now = self.now();
        self.queue.on_events(
            lane(partition),
            Hlc::ZERO,
            (first_offset..).zip(events).map(to_event).collect(),
            now,
        );
        self.store(usize::MAX);
    }

    /// Stores the first `limit` changed rows.
    fn store(&mut self, limit: usize) {
        self.log.extend(
            self.queue.take_changed_rows(&queue_id()).into_iter().take(limit).map(|row| (row.key, row.value)),
        );
    }

    fn rows(&self) -> Vec<StateRow> {
        self.log.iter().map(|(key, value)| StateRow { key: key.clone(), value: value.clone() }).collect()
    }

    fn schedule_row_count(&self) -> usize {
        let prefix = schedule_key_prefix(&queue_id());
        self.log.iter().filter(|(key, value)| key.starts_with(&prefix) && !value.is_empty()).count()
    }

    fn restart(&mut self) {
        self.queue = restore_from_rows(&self.queue, &self.rows(), self.now());
    }

    fn release(&mut self, lanes: &LaneFilter) {
        let now = self.now();
        self.queue.release_due_events(lanes, now);
        self.store(usize::MAX);
    }

    fn lease(&mut self, limit: usize) -> Vec<LeasedEvent> {
        self.release(&LaneFilter::default());
        let now = self.now();
        let request = LeaseRequest { max_bytes: usize::MAX, ..lease_request("w", limit) };
        let (leased, _) = self.queue.lease_events(&request, now);
        self.store(usize::MAX);
        leased
    }

    fn settle(&mut self, leased: &LeasedEvent, outcome: JobOutcome) {
        let now = self.now();
        self.queue.settle(leased.position, leased.lease_id, outcome, now).unwrap();
    }

    /// Finishes all events that can be delivered now, and returns them in order.
    fn drain(&mut self) -> Vec<(u32, u64)> {
        let mut finished = Vec::new();
        loop {
            let leased = self.lease(1000);
            if leased.is_empty() {
                return finished;
            }
            leased.iter().for_each(|leased| self.settle(leased, JobOutcome::Done));
            self.store(usize::MAX);
            finished.extend(leased_positions(&leased));
        }
    }

    /// Returns the numbers of scheduled, due and dropped events.
    fn counts(&mut self) -> (u64, u64, u64) {
        let now = self.now();
        self.queue.tick(now);
        let counts = queue_counts(&self.queue);
        (counts.scheduled, counts.due, counts.dropped)
    }

    fn listed(&self, limit: usize) -> Vec<(u64, u64)> {
        self.queue
            .scheduled_events(limit, self.now())
            .iter()
            .map(|event| (event.offset, event.deliver_at_ms))
            .collect()
    }
}

#[test]
fn event_waits_for_its_time_and_blocks_no_other() {
    let mut harness = Harness::new(false);
    harness.feed(0, 0, &[("a", 9_000), ("a", 0), ("a", 5_000), ("a", 500)]);
    assert_eq!(harness.drain(), [(0, 1), (0, 3)]);
    assert_eq!(harness.queue.settled_cursor().next(lane(0).origin, Partition(0)), Offset(4));
    assert_eq!(harness.queue.unfinished_cursor().next(lane(0).origin, Partition(0)), Offset(0));
    harness.restart();
    assert_eq!((harness.counts(), harness.listed(1)), ((2, 0, 0), vec![(2, 5_000)]));
    let status = harness.queue.event_status(position(0, 0));
    assert_eq!((status.state(), status.until_ms), (State::Delayed, 9_000));
    let now = harness.now();
    assert_eq!(
        harness.queue.lease_events(&lease_request("w", 1), now).1,
        Some(time_at(harness.start, 5_000).instant)
    );

    harness.time_ms = 4_999;
    assert_eq!(harness.drain(), []);
    harness.time_ms = 5_000;
    assert_eq!((harness.counts(), harness.listed(9)), ((1, 1, 0), vec![(0, 9_000)]));
    assert_eq!(harness.drain(), [(0, 2)]);
    harness.time_ms = 9_000;
    assert_eq!(harness.drain(), [(0, 0)]);
    assert_eq!((harness.counts(), harness.schedule_row_count()), ((0, 0, 0), 0));
}

#[test]
fn malformed_time_is_ignored_and_distant_one_is_kept() {
    let mut harness = Harness::new(false);
    let values = ["tomorrow", "9999-01-01T00:00:00Z"];
    let events =
        (0..).zip(values).map(|(offset, value)| with_header(event(offset, ""), value.into())).collect();
    let now = harness.now();
    harness.queue.on_events(lane(0), Hlc::ZERO, events, now);
    assert_eq!((harness.drain(), harness.counts()), (vec![(0, 0)], (1, 0, 0)));
}

#[test]
fn queue_delay_applies_to_an_earlier_delivery_time() {
    let mut harness = Harness::new(false);
    harness.queue.set_settings(QueueSettings { delivery_delay: Duration::from_secs(4), ..settings(false) });
    harness.feed(0, 0, &[("", 2_000), ("", 4_500)]);
    for (time_ms, delivered) in [(3_999, vec![]), (4_000, vec![(0, 0)]), (4_500, vec![(0, 1)])] {
        harness.time_ms = time_ms;
        assert_eq!(harness.drain(), delivered);
    }
}

#[test]
fn more_events_than_can_be_blocked_follow_their_key() {
    let (mut harness, followers) = (Harness::new(true), MAX_BLOCKED_EVENTS as u64 + 10);
    harness.feed(0, 0, &[("a", DAY_MS)]);
    harness.feed(0, 1, &vec![("a", 0); followers as usize]);
    harness.feed(0, followers + 1, &[("b", 0)]);
    assert_eq!(harness.drain(), [(0, followers + 1)]);
    let status = harness.queue.event_status(position(0, 7));
    assert_eq!((status.state(), status.behind), (State::BehindKey, Some(0)));
    assert_eq!(harness.counts(), (followers + 1, 0, 0));
    harness.restart();
    harness.time_ms = DAY_MS + 2;
    assert_eq!(harness.drain(), [(0, 0), (0, 1), (0, 2)]);
}

#[test]
fn keys_with_the_same_short_hash_do_not_wait_for_each_other() {
    let mut keys_by_hash = BTreeMap::new();
    let (first, second) = (0_u64..)
        .map(|number| format!("{:016x}", number.wrapping_mul(0x9E37_79B9_7F4A_7C15)))
        .find_map(|key| Some((keys_by_hash.insert(murmur2(key.as_bytes()), key.clone())?, key)))
        .unwrap();
    let mut harness = Harness::new(true);
    harness.feed(0, 0, &[(&first, DAY_MS), (&second, 0)]);
    assert_eq!(harness.drain(), [(0, 1)]);
}

#[test]
fn worker_of_one_lane_is_not_held_up_by_due_events_of_another() {
    let mut harness = Harness::new(false);
    harness.feed(0, 0, &[("", 2_000); 2 * DUE_JOBS_PER_STEP]);
    harness.feed(1, 0, &[("", 3_000)]);
    harness.time_ms = 3_000;
    let request = LeaseRequest { lanes: LaneFilter([lane(1)].into()), ..lease_request("w", 9) };
    harness.release(&LaneFilter([lane(0)].into()));
    harness.release(&request.lanes);
    let now = harness.now();
    assert_eq!(leased_positions(&harness.queue.lease_events(&request, now).0), [(1, 0)]);
}

#[test]
fn deleted_events_are_lost_once() {
    let mut harness = Harness::new(false);
    harness.feed(0, 0, &[("", 5_000); 4]);
    // A trim deletes the first event, retention the second, and compaction the third.
    harness.queue.set_first_retained_offsets(lane(0), Offset(2), Offset(1));
    assert_eq!((harness.counts(), harness.listed(9).len()), ((2, 0, 2), 2));
    assert_eq!(harness.queue.event_status(position(0, 1)).state(), State::Lost);
    let backlog = harness.queue.backlog(&[(lane(0), Offset(3))].into(), &OriginFilter::default(), |_| false);
    assert_eq!((backlog.counts.scheduled, backlog.counts.dropped), (1, 3));

    harness.time_ms = 5_000;
    let leased = harness.lease(9);
    assert_eq!(leased_positions(&leased), [(0, 1), (0, 2), (0, 3)]);
    leased[..2].iter().for_each(|job| harness.queue.mark_leased_job_lost(job.position, job.lease_id));
    harness.store(usize::MAX);
    harness.restart();
    assert_eq!(harness.counts(), (0, 1, 3));
    assert_eq!(harness.queue.event_status(position(0, 2)).state(), State::Lost);
}

#[test]
fn redrive_does_not_wait_again() {
    let mut harness = Harness::new(false);
    harness.feed(0, 0, &[("", 5_000)]);
    harness.time_ms = 5_000;
    let job = harness.lease(1).remove(0);
    harness.settle(&job, JobOutcome::Reject("never".into()));
    dead_letter_failed_jobs(&mut harness.queue, DEAD_LETTER_STREAM, 1);
    assert_eq!(harness.counts(), (0, 0, 0));
    harness
        .queue
        .redrive(redrive_batch(DEAD_LETTER_STREAM, 0, &[Some(job.position)]), 1, &Bytes::new())
        .unwrap();
    assert_eq!((job.is_redriven, harness.lease(1)[0].is_redriven), (false, true));
}

#[test]
fn reset_and_load_delete_the_rows_of_earlier_terms() {
    for is_interrupted in [false, true] {
        let mut harness = Harness::new(false);
        harness.feed(0, 0, &[("", 5_000); EVENTS_PER_SCHEDULE_PAGE + 1]);
        assert_eq!(harness.schedule_row_count(), 2);
        harness.queue = harness.queue.reset_to(2, Cursor::start(STREAM));
        if is_interrupted {
            let mut loader =
                QueueLoader::new((settings(false), 2, Cursor::start(STREAM)), &queue_id(), harness.now());
            harness.rows().iter().for_each(|row| loader.load_row(row));
            harness.queue = loader.finish();
        }
        harness.store(usize::MAX);
        assert_eq!((harness.counts(), harness.schedule_row_count()), ((0, 0, 0), 0));
    }
}

#[test]
fn backup_restores_times_and_key_order() {
    let mut source = Harness::new(true);
    source.feed(1, 0, &[("a", 2_000)]);
    assert_eq!(source.drain(), []);
    source.feed(0, 0, &[("a", 0), ("a", DAY_MS)]);
    assert_eq!(source.drain(), []);
    source.time_ms = 3_000;
    source.release(&LaneFilter::default());
    let mut jobs = Vec::new();
    for part in [Part::Schedule, Part::DueJobs] {
        let prefix = queue_id().jobs_key_prefix();
        let rows = source.rows().into_iter().filter(|row| row.key.starts_with(&prefix));
        let saved = rows.flat_map(|row| decode_queue_jobs(part, 1, &row).unwrap_or_default());
        jobs.extend(saved.map(|job| (position(job.partition, job.offset), job)));
    }

    let mut restored = Harness { time_ms: 3_000, ..Harness::new(true) };
    restored.feed(1, 0, &[("a", 2_000)]);
    let now = restored.now();
    for _ in 0..2 {
        restored.queue.restore(&[(lane(0), 0..2), (lane(1), 0..1)], &jobs, now);
    }
    restored.feed(0, 2, &[("a", 0)]);
    assert_eq!(restored.drain(), [(1, 0), (0, 0)]);
    assert_eq!(restored.listed(9), [(1, DAY_MS), (2, DAY_MS + 1)]);
}

#[test]
fn keys_of_a_restricted_stream_are_encrypted() {
    let (mut harness, key) = (Harness::new(true), ContentKey::new([1; 8], [2; 32]));
    harness.feed(0, 0, &[("a", DAY_MS)]);
    harness.drain();
    let page = |harness: &Harness| {
        let (_, value) = harness.log.last_key_value().unwrap();
        v1::StoredJobs::decode(&value[..]).unwrap()
    };
    let readable = page(&harness);
    harness.queue.start_encrypting(key.clone());
    harness.store(usize::MAX);
    let mut encrypted = page(&harness);
    let has_keys = |page: &v1::StoredJobs| !page.schedule.as_ref().unwrap().keys.is_empty();
    assert!(has_keys(&readable) && !has_keys(&encrypted));
    key.decrypt_jobs(&mut encrypted);
    assert_eq!(encrypted, readable);
}

#[test]
fn excluded_events_are_settled_without_a_lease() {
    let mut harness = Harness::new(false);
    assert_eq!(harness.queue.exclude_events(lane(0), [0, 2].map(Offset)), 2);
    harness.feed(0, 0, &[("", 0), ("", 0), ("", DAY_MS)]);
    harness.restart();
    harness.feed(0, 1, &[("", 0), ("", DAY_MS)]);
    assert_eq!((harness.drain(), harness.counts()), (vec![(0, 1)], (0, 0, 0)));
}

/// Returns one of the times that are spread over 30 days, in no order.
fn scattered_time(offset: u64) -> u64 {
    10_000_000_000 + (offset.wrapping_mul(0x9E37_79B9_7F4A_7C15) >> 20) % (30 * DAY_MS)
}

/// Returns the memory that each further waiting event takes in a key-ordered queue that already has many.
fn bytes_per_ordered_event(key_count: u64) -> f64 {
    const EVENTS_PER_BATCH: u64 = 1_024;
    const EVENTS_PER_HALF: u64 = 32 * EVENTS_PER_BATCH;
    let mut harness = Harness::new(true);
    let [first_half, both_halves] = [0, EVENTS_PER_HALF].map(|start| {
        for first in (start..start + EVENTS_PER_HALF).step_by(EVENTS_PER_BATCH as usize) {
            let offsets = first..first + EVENTS_PER_BATCH;
            let keys: Vec<_> =
                offsets.clone().map(|offset| format!("order-{}", offset % key_count)).collect();
            let events: Vec<_> = keys.iter().map(String::as_str).zip(offsets.map(scattered_time)).collect();
            harness.feed(0, first, &events);
            assert_eq!(harness.drain(), []);
        }
        harness.queue.memory_bytes()
    });
    let end = 2 * EVENTS_PER_HALF;
    harness.feed(0, end, &[("order-7", 0), ("other", 0)]);
    assert_eq!((harness.drain(), harness.counts()), (vec![(0, end + 1)], (end + 1, 0, 0)));
    (both_halves - first_half) as f64 / EVENTS_PER_HALF as f64
}

#[test]
fn ordered_event_takes_under_9_bytes_if_keys_are_few() {
    let bytes = bytes_per_ordered_event(1_000);
    assert!(bytes < 9.0, "{bytes}");
}

#[test]
fn ordered_event_takes_under_21_bytes_if_keys_are_distinct() {
    let bytes = bytes_per_ordered_event(u64::MAX);
    assert!(bytes < 21.0, "{bytes}");
}

/// The events outnumber both the job table and the bitmap's range.
#[test]
fn large_schedule_takes_under_ten_bytes_per_event_and_drains_in_bounded_memory() {
    let (mut harness, count) = (Harness::new(false), MAX_JOBS as u64 + 5_000);
    for first in (0..count).step_by(10_000) {
        let events: Vec<_> =
            (first..count.min(first + 10_000)).map(|offset| ("", scattered_time(offset))).collect();
        harness.feed(0, first, &events);
    }
    harness.feed(0, count, &[("", 0)]);
    assert_eq!((harness.drain(), harness.counts()), (vec![(0, count)], (count, 0, 0)));
    let bytes = harness.queue.memory_bytes();
    assert!(bytes < count as usize * 8, "{bytes}");
    assert_eq!(harness.listed(1)[0].1, (0..count).map(scattered_time).min().unwrap());

    harness.time_ms = 20_000_000_000;
    for _ in 0..20 {
        let leased = harness.lease(100);
        assert_eq!(leased.len(), 100);
        leased.iter().for_each(|leased| harness.settle(leased, JobOutcome::Done));
        harness.store(usize::MAX);
        assert!(harness.queue.memory_bytes() < bytes + (100 << 10));
    }
}

#[test]
fn sparse_pages_merge() {
    let (mut harness, count) = (Harness::new(false), 20 * EVENTS_PER_SCHEDULE_PAGE);
    let events: Vec<_> = (0..count).map(|index| ("", if index % 32 == 0 { DAY_MS } else { 2_000 })).collect();
    harness.feed(0, 0, &events);
    harness.time_ms = 2_000;
    assert_eq!(harness.drain().len(), count - count / 32);
    assert!(harness.schedule_row_count() <= 2, "{}", harness.schedule_row_count());
    harness.restart();
    harness.time_ms = DAY_MS;
    assert_eq!(harness.drain().len(), count / 32);
}

/// An event of the model: its position, key and delivery time. Events are stored in the order of their indexes.
type ModelEvent = (EventPosition, String, u64);

/// Passes the unread events among the first `published` to the queue, as its reader would.
fn read_events(harness: &mut Harness, events: &[ModelEvent], published: usize) {
    let (now, events) = (harness.now(), &events[..published]);
    harness.queue.set_end_offsets(events.iter().map(|(at, ..)| (at.lane, at.offset.plus(1))), true);
    for (stored_ms, (at, key, time)) in (1..).zip(events) {
        let event = with_header(event(at.offset.0, key), time.to_string());
        harness.queue.on_events(at.lane, Hlc::at(Timestamp(stored_ms)), vec![event], now);
    }
    harness.queue.schedule_buffered_events(now);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(300))]

    #[test]
    fn no_event_is_early_lost_repeated_or_out_of_order(
        is_ordered in any::<bool>(),
        shapes in prop::collection::vec((0_u32..2, 0_u8..4, prop_oneof![Just(0), 0_u64..60_000]), 1..40),
        steps in prop::collection::vec((0_u8..6, 0_usize..256, 0_usize..24), 1..120),
    ) {
        let (mut harness, mut next_offsets) = (Harness::new(is_ordered), [0; 2]);
        let events: Vec<ModelEvent> = shapes.into_iter().map(|(partition, key, time)| {
            next_offsets[partition as usize] += 1;
            (position(partition, next_offsets[partition as usize] - 1), "k".repeat(key.into()), time)
        }).collect();
        let (mut published, mut held) = (0, Vec::<LeasedEvent>::new());
        // A report that a crash interrupts may or may not take effect.
        let (mut reported, mut confirmed) = (BTreeSet::new(), BTreeSet::new());
        let final_steps = (0..4 * events.len()).flat_map(|_| [0, 4, 1, 2].map(|step| (step, 254, usize::MAX)));
        for (step, number, crash_after) in steps.into_iter().chain(final_steps) {
            let (now, is_crash) = (harness.now(), crash_after < 4);
            let (mut leased, mut finished) = (Vec::new(), None);
            match step {
                0 => {
                    published = events.len().min(published + number % 7);
                    read_events(&mut harness, &events, published);
                }
                1 | 5 => {
                    harness.release(&LaneFilter::default());
                    let request = LeaseRequest { lease_duration: Some(Duration::from_secs(3600)), ..lease_request("w", number % 3 + 1) };
                    leased = harness.queue.lease_events(&request, now).0;
                }
                2 | 3 if !held.is_empty() => {
                    let job = held.swap_remove(number % held.len());
                    let outcome = if step == 2 { JobOutcome::Done } else { retry_outcome(Some(0), true) };
                    if harness.queue.settle(job.position, job.lease_id, outcome, now).is_ok() && step == 2 {
                        finished = Some(job.position);
                        reported.insert(job.position);
                    }
                    held.extend(is_crash.then_some(job));
                }
                _ => harness.time_ms += number as u64 * 20 + if crash_after == usize::MAX { 20_000 } else { 0 },
            }
            for job in &leased {
                let index = events.iter().position(|(at, ..)| *at == job.position).unwrap();
                let (_, key, time) = &events[index];
                prop_assert!(*time <= harness.time_ms, "{:?} is early", job.position);
                prop_assert!(!confirmed.contains(&job.position), "{:?} is repeated", job.position);
                let overtaken = events[..index].iter().find(|(at, other, _)| other == key && !reported.contains(at));
                prop_assert!(!is_ordered || key.is_empty() || overtaken.is_none(), "{:?} overtakes {:?}", job.position, overtaken);
            }
            // The worker keeps a lease that a crash may have lost, so that it need not expire.
            held.extend(leased);
            // A change that leases a job and schedules its key's next event may end after any of its rows.
            harness.store(if is_crash { crash_after } else { usize::MAX });
            if is_crash {
                harness.restart();
                read_events(&mut harness, &events, published);
                harness.store(usize::MAX);
            } else {
                confirmed.extend(finished);
            }
            if crash_after == usize::MAX && step == 2 {
                for job in std::mem::take(&mut held) {
                    if harness.queue.settle(job.position, job.lease_id, JobOutcome::Done, now).is_ok() {
                        reported.insert(job.position);
                        confirmed.insert(job.position);
                    }
                }
                harness.store(usize::MAX);
            }
        }
        prop_assert_eq!(reported.len(), events.len());
        prop_assert!(harness.queue.is_idle());
        prop_assert_eq!(harness.schedule_row_count(), 0);
    }
}
