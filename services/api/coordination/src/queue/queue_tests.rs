//! Example-based tests of a work queue's guarantees, and the helpers that the other work queue tests share.

use meridian_batch::ProducerSequence;
use meridian_storage::StateRow;
use meridian_types::{Origin, Partition, ProducerId, RegionId, StreamId, TenantId, Timestamp};
use meridian_wire::Message as _;
use meridian_wire::v1::get_queued_event_response::State;

use super::dead_letters::{DeadLetterBatch, RedriveResult};
use super::jobs::MAX_JOBS;
use super::progress::{EVENTS_PER_BITMAP_CHUNK, MAX_BITMAP_CHUNKS_PER_LANE};
use super::redrive::{DeadLetterToRedrive, RedriveBatch, RedriveNextStep};
use super::rows::QueueLoader;
use super::*;
use crate::stored::GroupId;

#[path = "isolation_tests.rs"]
mod crashes;
#[path = "scheduling_tests.rs"]
mod delivery_times;
#[path = "retention_tests.rs"]
mod dropped_events;
#[path = "merge_tests.rs"]
mod key_order;
#[path = "named_lanes_tests.rs"]
mod named_lanes;
#[path = "simulation_tests.rs"]
mod simulation;

const STREAM: StreamId = StreamId(7);
const DEAD_LETTER_STREAM: StreamId = StreamId(8);

fn queue_id() -> GroupId {
    GroupId { tenant: TenantId(1), name: "billing".into(), stream: STREAM }
}

fn lane(partition: u32) -> Lane {
    Lane { stream: STREAM, partition: Partition(partition), origin: Origin::first(RegionId(1)) }
}

fn position(partition: u32, offset: u64) -> EventPosition {
    EventPosition { lane: lane(partition), offset: Offset(offset) }
}

fn settings(ordered_by_key: bool) -> QueueSettings {
    QueueSettings {
        lease_duration: Duration::from_secs(10),
        max_tries: 3,
        dead_letter_stream: "dead".into(),
        ordered_by_key,
        base_retry_delay: Duration::from_secs(1),
        delivery_delay: Duration::ZERO,
    }
}

fn queue(ordered_by_key: bool) -> Queue {
    Queue::new(settings(ordered_by_key), 1, Cursor::start(STREAM))
}

/// Returns the time `millis` after `start`. The test events are stored at time 0.
fn time_at(start: Instant, millis: u64) -> CurrentTime {
    CurrentTime { instant: start + Duration::from_millis(millis), wall_time: Timestamp(millis) }
}

fn event(offset: u64, key: &str) -> v1::StoredEvent {
    let key = Some(Bytes::copy_from_slice(key.as_bytes())).filter(|key| !key.is_empty());
    v1::StoredEvent { offset, key, ..v1::StoredEvent::default() }
}

/// Feeds events that arrived long ago, so that no delivery delay applies.
fn feed_events(queue: &mut Queue, partition: u32, first_offset: u64, keys: &[&str]) {
    let events = (first_offset..).zip(keys).map(|(offset, key)| event(offset, key)).collect();
    let an_hour_ago = Instant::now().checked_sub(Duration::from_secs(3_600)).unwrap();
    queue.on_events(lane(partition), Hlc::ZERO, events, time_at(an_hour_ago, 0));
}

/// Feeds events to partition 0 that were stored at `stored_ms` by their region's clock.
fn feed_events_at(queue: &mut Queue, first_offset: u64, count: usize, stored_ms: u64, now: CurrentTime) {
    let events = (first_offset..).take(count).map(|offset| event(offset, "")).collect();
    queue.on_events(lane(0), Hlc::at(Timestamp(stored_ms)), events, now);
}

fn lease_request(worker: &str, max_events: usize) -> LeaseRequest {
    LeaseRequest {
        worker: worker.into(),
        max_events,
        max_bytes: 1 << 20,
        lease_duration: None,
        lanes: LaneFilter::default(),
    }
}

fn lease_events(queue: &mut Queue, events: usize, now: CurrentTime) -> Vec<LeasedEvent> {
    queue.lease_events(&lease_request("w", events), now).0
}

fn leased_positions(leased: &[LeasedEvent]) -> Vec<(u32, u64)> {
    leased.iter().map(|leased| (leased.position.lane.partition.0, leased.position.offset.0)).collect()
}

fn queue_counts(queue: &Queue) -> v1::QueueCounts {
    queue.counts(|_| false)
}

/// Dead-letters the failed jobs as one batch in the only lane of `stream`.
fn dead_letter_failed_jobs(queue: &mut Queue, stream: StreamId, end: u64) {
    let (failed_jobs, None) = queue.pending_dead_letters(10).unwrap() else {
        panic!("the failed jobs must not be in a batch yet")
    };
    let job_positions_and_lease_ids =
        failed_jobs.iter().map(|failed_jobs| (failed_jobs.position, failed_jobs.lease_id)).collect();
    let batch = DeadLetterBatch {
        stream,
        producer: ProducerId(5),
        sequence: ProducerSequence::ZERO,
        job_positions_and_lease_ids,
    };
    queue.set_dead_letter_batch(Some(batch.clone()));
    queue.on_dead_letters_stored(&batch, (Lane { stream, ..lane(0) }, Offset(end)));
}

/// Builds a redrive batch of consecutive dead letters in the only lane of `stream`.
fn redrive_batch(stream: StreamId, from: u64, dead_letters: &[Option<EventPosition>]) -> RedriveBatch {
    let to_redrive_entry = |position: &Option<EventPosition>| {
        position.map(|position| DeadLetterToRedrive {
            original_position: position,
            key_hash: None,
            is_lost: false,
        })
    };
    let dead_letters = (from + 1..).map(Offset).zip(dead_letters.iter().map(to_redrive_entry)).collect();
    RedriveBatch { lane: Lane { stream, ..lane(0) }, start_offset: Offset(from), dead_letters }
}

fn lease_and_reject(queue: &mut Queue, now: CurrentTime) {
    let leased = lease_events(queue, 1, now);
    queue.settle(leased[0].position, leased[0].lease_id, JobOutcome::Reject("never".into()), now).unwrap();
}

fn restore_from_rows(queue: &Queue, rows: &[StateRow], now: CurrentTime) -> Queue {
    let config = (queue.settings.clone(), 1, Cursor::start(STREAM));
    let mut loader = QueueLoader::new(config, &queue_id(), now);
    rows.iter().for_each(|row| loader.load_row(row));
    loader.finish()
}

fn retry_outcome(delay: Option<u64>, is_exempt_from_try_limit: bool) -> JobOutcome {
    JobOutcome::Retry {
        delay: delay.map(Duration::from_millis),
        reason: "busy".into(),
        is_exempt_from_try_limit,
    }
}

#[test]
fn leases_events_round_robin_across_lanes() {
    let (mut queue, now) = (queue(false), time_at(Instant::now(), 0));
    // Each partition's events arrive as one batch, which must not affect the order.
    (0..3).for_each(|partition| feed_events(&mut queue, partition, 0, &[""; 40]));
    let first_six_positions: Vec<_> =
        (0..6).flat_map(|_| leased_positions(&lease_events(&mut queue, 1, now))).collect();
    assert_eq!(first_six_positions, [(0, 0), (1, 0), (2, 0), (0, 1), (1, 1), (2, 1)]);
    assert_eq!(lease_events(&mut queue, 1_000, now).len(), 114);
    assert_eq!((lease_events(&mut queue, 1, now).len(), queue_counts(&queue).leased), (0, 120));
}

#[test]
fn suspended_lease_resumes_once_with_its_remaining_time() {
    for (suspended_ms, expires_ms) in [(2_000, 68_000), (9_999, 65_000)] {
        let (mut queue, start) = (queue(false), Instant::now());
        feed_events(&mut queue, 0, 0, &[""]);
        lease_events(&mut queue, 1, time_at(start, 0));
        queue.take_changed_rows(&queue_id());
        let rows = queue.take_rows_with_suspended_leases(&queue_id(), time_at(start, suspended_ms));
        let mut resumed = restore_from_rows(&queue, &rows, time_at(start, 60_000));
        let rows = resumed.take_changed_rows(&queue_id());
        for mut loaded in [resumed, restore_from_rows(&queue, &rows, time_at(start, 64_000))] {
            assert!(!loaded.tick(time_at(start, expires_ms - 1)));
            assert!(loaded.tick(time_at(start, expires_ms + 1)));
        }
    }
}

#[test]
fn expired_lease_goes_to_next_worker() {
    let (mut queue, start) = (queue(false), Instant::now());
    feed_events(&mut queue, 0, 0, &["", ""]);
    let first_leases = lease_events(&mut queue, 2, time_at(start, 0));
    let (leased_none, next_at) = queue.lease_events(&lease_request("v", 1), time_at(start, 9_999));
    assert_eq!((leased_none, next_at), (vec![], Some(time_at(start, 10_000).instant)));
    let extend_result = queue.settle(
        first_leases[1].position,
        first_leases[1].lease_id,
        JobOutcome::ExtendLease(Duration::from_secs(60)),
        time_at(start, 9_999),
    );
    assert_eq!(extend_result, Ok(()));
    let second_leases = lease_events(&mut queue, 2, time_at(start, 10_000));
    assert_eq!((leased_positions(&second_leases), second_leases[0].tries), (vec![(0, 0)], 2));
    let after_expiry = time_at(start, 10_001);
    assert_eq!(
        queue.settle(first_leases[0].position, first_leases[0].lease_id, JobOutcome::Done, after_expiry),
        Err(LeaseLost)
    );
    assert_eq!(
        queue.settle(second_leases[0].position, second_leases[0].lease_id, JobOutcome::Done, after_expiry),
        Ok(())
    );
    assert_eq!(
        queue.settle(second_leases[0].position, second_leases[0].lease_id, JobOutcome::Done, after_expiry),
        Err(LeaseLost)
    );
    assert_eq!(queue.settled_cursor().next(lane(0).origin, Partition(0)), Offset(1));
    // This lease has expired too, but the event was not leased again, so the late result is accepted.
    let much_later = time_at(start, 80_000);
    assert_eq!(
        queue.settle(first_leases[1].position, first_leases[1].lease_id, JobOutcome::Done, much_later),
        Ok(())
    );
    assert!(lease_events(&mut queue, 2, much_later).is_empty() && queue.is_idle());
}

#[test]
fn retry_blocks_only_its_key() {
    let (mut queue, start) = (queue(true), Instant::now());
    feed_events(&mut queue, 0, 0, &["a", "a", "b", "a", "", ""]);
    let now = time_at(start, 0);
    let first_leases = lease_events(&mut queue, 10, now);
    assert_eq!(leased_positions(&first_leases), [(0, 0), (0, 2), (0, 4), (0, 5)]);
    let blocked_status = queue.event_status(position(0, 3));
    assert_eq!((blocked_status.state(), blocked_status.behind), (State::BehindKey, Some(0)));
    assert_eq!(queue_counts(&queue).behind_keys, 2);
    queue
        .settle(first_leases[0].position, first_leases[0].lease_id, retry_outcome(None, false), now)
        .unwrap();
    feed_events(&mut queue, 0, 6, &["b", "c", "a"]);
    assert_eq!(leased_positions(&lease_events(&mut queue, 10, now)), [(0, 7)]);
    queue.settle(first_leases[1].position, first_leases[1].lease_id, JobOutcome::Done, now).unwrap();
    assert_eq!(leased_positions(&lease_events(&mut queue, 10, now)), [(0, 6)]);
    let retry_leases = lease_events(&mut queue, 10, time_at(start, 1_000));
    assert_eq!(leased_positions(&retry_leases), [(0, 0)]);
    queue
        .settle(retry_leases[0].position, retry_leases[0].lease_id, JobOutcome::Done, time_at(start, 1_000))
        .unwrap();
    let next_leases = lease_events(&mut queue, 10, time_at(start, 1_000));
    assert_eq!((leased_positions(&next_leases), next_leases[0].content.is_some()), (vec![(0, 1)], true));
}

#[test]
fn dead_letters_once_after_max_tries_and_redrives() {
    let (mut queue, start) = (queue(false), Instant::now());
    feed_events(&mut queue, 0, 0, &["a", "b"]);
    let mut elapsed_ms = 0;
    for tries in 1..=3 {
        let leased_events = lease_events(&mut queue, 1, time_at(start, elapsed_ms));
        assert_eq!((leased_positions(&leased_events), leased_events[0].tries), (vec![(0, 0)], tries));
        queue
            .settle(
                leased_events[0].position,
                leased_events[0].lease_id,
                retry_outcome(Some(5), false),
                time_at(start, elapsed_ms),
            )
            .unwrap();
        elapsed_ms += 5;
    }
    let rejected = lease_events(&mut queue, 2, time_at(start, elapsed_ms));
    assert_eq!(leased_positions(&rejected), [(0, 1)]);
    let rejection = JobOutcome::Reject("no such customer".into());
    queue.settle(rejected[0].position, rejected[0].lease_id, rejection, time_at(start, elapsed_ms)).unwrap();
    assert_eq!((queue_counts(&queue).dead, queue.event_status(position(0, 0)).state()), (2, State::Dead));

    let (failed_jobs, None) = queue.pending_dead_letters(10).unwrap() else {
        panic!("the failed jobs must not be in a batch yet")
    };
    let failures: Vec<_> = failed_jobs
        .iter()
        .map(|failed_jobs| (failed_jobs.tries, failed_jobs.failure_reason.as_str()))
        .collect();
    assert_eq!(failures, [(3, "busy"), (1, "no such customer")]);
    let job_positions_and_lease_ids =
        failed_jobs.iter().map(|failed_jobs| (failed_jobs.position, failed_jobs.lease_id)).collect();
    let batch = DeadLetterBatch {
        stream: DEAD_LETTER_STREAM,
        producer: ProducerId(5),
        sequence: ProducerSequence::ZERO,
        job_positions_and_lease_ids,
    };
    queue.set_dead_letter_batch(Some(batch.clone()));
    assert_eq!(
        queue.pending_dead_letters(1),
        Some((failed_jobs, Some(batch.clone()))),
        "the same batch until it is known to be stored"
    );
    let dead_letter_end = (Lane { stream: DEAD_LETTER_STREAM, ..lane(0) }, Offset(3));
    queue.on_dead_letters_stored(&batch, dead_letter_end);
    queue.on_dead_letters_stored(&batch, dead_letter_end);
    assert_eq!((queue.pending_dead_letters(10), queue.dead_letter_count(), queue.is_idle()), (None, 2, true));
    assert_eq!(queue.settled_cursor().next(lane(0).origin, Partition(0)), Offset(2));

    let mut batch_to_redrive =
        redrive_batch(DEAD_LETTER_STREAM, 0, &[Some(position(0, 0)), None, Some(position(0, 1))]);
    batch_to_redrive.dead_letters[2].1.as_mut().unwrap().is_lost = true;
    let (first_call_id, second_call_id) = (Bytes::from("one"), Bytes::from("other"));
    assert_eq!(queue.redrive(batch_to_redrive.clone(), 1, &first_call_id), Some(RedriveNextStep::Done));
    assert_eq!(
        queue.finish_redrive(&first_call_id),
        RedriveResult { redriven_count: 1, already_deleted_count: 0 }
    );
    assert_eq!(
        queue.redrive(batch_to_redrive.clone(), 1, &second_call_id),
        None,
        "no letter is driven twice"
    );
    let remaining_batch = RedriveBatch {
        start_offset: Offset(2),
        dead_letters: batch_to_redrive.dead_letters[2..].to_vec(),
        ..batch_to_redrive
    };
    assert_eq!(queue.redrive(remaining_batch, 9, &second_call_id), Some(RedriveNextStep::Continue));
    assert_eq!(
        (queue.finish_redrive(&second_call_id), queue.dead_letter_count()),
        (RedriveResult { redriven_count: 0, already_deleted_count: 1 }, 0)
    );
    let retried_events = lease_events(&mut queue, 9, time_at(start, elapsed_ms));
    assert_eq!((leased_positions(&retried_events), retried_events[0].tries), (vec![(0, 0)], 1));
    queue
        .settle(
            retried_events[0].position,
            retried_events[0].lease_id,
            JobOutcome::Done,
            time_at(start, elapsed_ms),
        )
        .unwrap();
    assert!(queue.is_idle() && lease_events(&mut queue, 9, time_at(start, elapsed_ms + 99_999)).is_empty());
}

#[test]
fn redrive_stops_at_unconfirmed_dead_letter() {
    let (mut queue, now, call) = (queue(false), time_at(Instant::now(), 0), Bytes::from("call"));
    feed_events(&mut queue, 0, 0, &["a"]);
    lease_and_reject(&mut queue, now);
    let dead_letter_batch = redrive_batch(DEAD_LETTER_STREAM, 0, &[None, Some(position(0, 0))]);
    assert_eq!(queue.redrive(dead_letter_batch, 9, &call), Some(RedriveNextStep::RetryLater));
    let next_redrive_offset = queue.redrive_cursor(DEAD_LETTER_STREAM).next(lane(0).origin, Partition(0));
    assert_eq!((next_redrive_offset, queue_counts(&queue).dead), (Offset(1), 1));
    dead_letter_failed_jobs(&mut queue, DEAD_LETTER_STREAM, 2);
    assert_eq!(
        queue.redrive(redrive_batch(DEAD_LETTER_STREAM, 1, &[Some(position(0, 0))]), 9, &call),
        Some(RedriveNextStep::Continue)
    );
    assert_eq!(
        queue.finish_redrive(&call),
        RedriveResult { redriven_count: 1, already_deleted_count: 0 },
        "of all its parts"
    );
    assert_eq!(leased_positions(&lease_events(&mut queue, 9, now)), [(0, 0)]);
}

#[test]
fn tracks_old_dead_letter_stream_until_deleted() {
    let (mut queue, now) = (queue(false), time_at(Instant::now(), 0));
    let (other_stream, call) = (StreamId(9), Bytes::from("call"));
    feed_events(&mut queue, 0, 0, &["", "", ""]);
    lease_and_reject(&mut queue, now);
    lease_and_reject(&mut queue, now);
    dead_letter_failed_jobs(&mut queue, DEAD_LETTER_STREAM, 2);
    queue.set_settings(QueueSettings { dead_letter_stream: "elsewhere".into(), ..settings(false) });
    lease_and_reject(&mut queue, now);
    dead_letter_failed_jobs(&mut queue, other_stream, 1);
    assert_eq!(
        (queue.dead_letter_streams(), queue.dead_letter_count()),
        (vec![DEAD_LETTER_STREAM, other_stream], 3)
    );
    let counts_if_deleted = |deleted: StreamId| queue.counts(|stream| stream == deleted);
    assert_eq!((counts_if_deleted(other_stream).dead, counts_if_deleted(other_stream).lost), (2, 1));
    assert_eq!(
        (counts_if_deleted(DEAD_LETTER_STREAM).dead, counts_if_deleted(DEAD_LETTER_STREAM).lost),
        (1, 2)
    );

    // Retention has deleted one dead letter from the first dead-letter stream, so the batch covers that offset but has
    // no entry for it.
    let mut remaining_batch = redrive_batch(DEAD_LETTER_STREAM, 1, &[Some(position(0, 1))]);
    remaining_batch.start_offset = Offset(0);
    assert_eq!(queue.redrive(remaining_batch, 9, &call), Some(RedriveNextStep::Continue));
    assert_eq!((queue.finish_redrive(&call).redriven_count, queue.dead_letter_count()), (1, 1));
    queue.remove_dead_letter_streams(|stream| stream == other_stream);
    assert_eq!((queue.dead_letter_streams(), queue.dead_letter_count()), (vec![DEAD_LETTER_STREAM], 0));
}

#[test]
fn dead_letter_count_excludes_expired_events() {
    let (mut queue, now, call) = (queue(false), time_at(Instant::now(), 0), Bytes::from("call"));
    feed_events(&mut queue, 0, 0, &["", "", ""]);
    for end in 1..=3 {
        lease_and_reject(&mut queue, now);
        dead_letter_failed_jobs(&mut queue, DEAD_LETTER_STREAM, end);
    }
    let dead_letter_start_offsets = |first_offset: u64| {
        BTreeMap::from([(Lane { stream: DEAD_LETTER_STREAM, ..lane(0) }, Offset(first_offset))])
    };
    queue.set_first_retained_dead_letters(DEAD_LETTER_STREAM, &dead_letter_start_offsets(1));
    assert_eq!((queue.dead_letter_count(), queue_counts(&queue).dead), (2, 2));
    assert_eq!(
        queue.redrive(redrive_batch(DEAD_LETTER_STREAM, 1, &[Some(position(0, 1))]), 9, &call),
        Some(RedriveNextStep::Continue)
    );
    assert_eq!(queue.dead_letter_count(), 1, "what was driven is not dropped as well");
    queue.set_first_retained_dead_letters(DEAD_LETTER_STREAM, &dead_letter_start_offsets(3));
    assert_eq!(queue.dead_letter_count(), 0);
    queue.set_first_retained_dead_letters(DEAD_LETTER_STREAM, &dead_letter_start_offsets(0));
    assert_eq!(queue.dead_letter_count(), 1, "a replica that has more answers again");
}

#[test]
fn redrive_is_idempotent_across_failover() {
    let (mut queue, now, call) = (queue(false), time_at(Instant::now(), 0), Bytes::from("call"));
    feed_events(&mut queue, 0, 0, &["", ""]);
    lease_and_reject(&mut queue, now);
    lease_and_reject(&mut queue, now);
    dead_letter_failed_jobs(&mut queue, DEAD_LETTER_STREAM, 2);
    assert_eq!(
        queue.redrive(redrive_batch(DEAD_LETTER_STREAM, 0, &[Some(position(0, 0))]), 9, &call),
        Some(RedriveNextStep::Continue)
    );
    let rows = queue.take_changed_rows(&queue_id());
    let mut second_coordinator = restore_from_rows(&queue, &rows, now);
    assert_eq!(second_coordinator.dead_letter_count(), 1);
    assert_eq!(
        second_coordinator.redrive(redrive_batch(DEAD_LETTER_STREAM, 1, &[Some(position(0, 1))]), 9, &call),
        Some(RedriveNextStep::Continue)
    );
    let result = second_coordinator.finish_redrive(&call);
    assert_eq!(result, RedriveResult { redriven_count: 2, already_deleted_count: 0 });
    let rows = second_coordinator.take_changed_rows(&queue_id());
    let mut third_coordinator = restore_from_rows(&second_coordinator, &rows, now);
    assert_eq!(
        third_coordinator.redrive(redrive_batch(DEAD_LETTER_STREAM, 2, &[None]), 9, &call),
        Some(RedriveNextStep::Done),
        "it does no more"
    );
    assert_eq!(third_coordinator.finish_redrive(&call), result);
}

#[test]
fn counts_dead_letters_in_legacy_rows() {
    let (queue, now) = (queue(false), time_at(Instant::now(), 0));
    let mut redrive_cursor = Cursor::start(DEAD_LETTER_STREAM);
    redrive_cursor.set(lane(0).origin, Partition(0), Offset(4));
    let stored_dead_letters = v1::StoredLetters {
        term: 1,
        dead: 3,
        driven: vec![redrive_cursor.to_bytes().into()],
        ..v1::StoredLetters::default()
    };
    let row = StateRow {
        key: queue_id().dead_letters_key().into(),
        value: stored_dead_letters.encode_to_vec().into(),
    };
    let restored = restore_from_rows(&queue, &[row], now);
    assert_eq!(
        (restored.dead_letter_count(), restored.redrive_cursor(DEAD_LETTER_STREAM)),
        (3, redrive_cursor)
    );
}

#[test]
fn full_queue_still_retries_existing_jobs() {
    let (mut queue, start) = (queue(true), Instant::now());
    feed_events(&mut queue, 0, 0, &["a", "a"]);
    let first_leases = lease_events(&mut queue, 9, time_at(start, 0));
    assert_eq!(leased_positions(&first_leases), [(0, 0)]);
    let filler_positions = (0..MAX_JOBS as u64 - 1).map(|offset| position(1, offset));
    filler_positions.for_each(|position| assert!(queue.jobs.add(position, Job::new(None))));
    assert!(!queue.jobs.has_capacity());

    // Rejecting the first event unblocks the next event with the same key, but that event cannot be leased while the
    // job table is full.
    queue
        .settle(
            first_leases[0].position,
            first_leases[0].lease_id,
            JobOutcome::Reject("never".into()),
            time_at(start, 0),
        )
        .unwrap();
    assert!(lease_events(&mut queue, 9, time_at(start, 0)).is_empty());
    dead_letter_failed_jobs(&mut queue, DEAD_LETTER_STREAM, 1);
    assert_eq!(leased_positions(&lease_events(&mut queue, 9, time_at(start, 0))), [(0, 1)]);

    let retried_events = lease_events(&mut queue, 9, time_at(start, 10_000));
    assert_eq!((leased_positions(&retried_events), retried_events[0].tries), (vec![(0, 1)], 2));
}

#[test]
fn million_jobs_fit_in_256_mib() {
    let (mut queue, start) = (queue(true), Instant::now());
    for offset in 0..MAX_JOBS as u64 {
        let (position, key) = (position(offset as u32 % 4, offset / 4), KeyHash::new(offset));
        assert!(
            queue.jobs.add(position, Job::new(Some(key))) && queue.per_key_ordering.insert(key, position)
        );
    }
    let bytes_per_job = queue.memory_bytes() / MAX_JOBS;
    assert!(bytes_per_job <= 230, "{bytes_per_job} bytes each: docs/develop/queues.md says 230");
    // A mass expiry is spread over several ticks, so that other work can run in between.
    queue.rebuild_key_order_and_ready_lists();
    let large_request = LeaseRequest { max_bytes: usize::MAX, ..lease_request("w", 5_000) };
    assert_eq!(queue.lease_events(&large_request, time_at(start, 0)).0.len(), 5_000);
    assert!(queue.tick(time_at(start, 10_000)));
    assert_eq!(queue_counts(&queue).leased, 4_000);
    while queue.tick(time_at(start, 10_000)) {}
    assert_eq!(queue_counts(&queue).leased, 0);
}

#[test]
fn abandons_unreadable_job_unless_failed() {
    let (mut queue, start) = (queue(false), Instant::now());
    queue.set_settings(QueueSettings { max_tries: 1, ..settings(false) });
    feed_events(&mut queue, 0, 0, &["", ""]);
    let leased_events = lease_events(&mut queue, 2, time_at(start, 0));
    queue.mark_leased_job_lost(leased_events[0].position, leased_events[0].lease_id);
    queue.tick(time_at(start, 10_000));
    queue.mark_leased_job_lost(leased_events[1].position, leased_events[1].lease_id);
    assert!(queue.has_failed_jobs());
    dead_letter_failed_jobs(&mut queue, DEAD_LETTER_STREAM, 1);
    assert!(!queue.has_failed_jobs() && queue.is_idle());
    assert_eq!(queue.settled_cursor().next(lane(0).origin, Partition(0)), Offset(2));
}

#[test]
fn delay_counts_from_storage_time() {
    let (mut queue, start) = (queue(false), Instant::now());
    queue.set_settings(QueueSettings { delivery_delay: Duration::from_secs(5), ..settings(false) });
    feed_events_at(&mut queue, 0, 1, 0, time_at(start, 1_000));
    assert_eq!(
        queue.lease_events(&lease_request("w", 1), time_at(start, 2_000)),
        (vec![], Some(time_at(start, 5_000).instant))
    );
    assert_eq!(lease_events(&mut queue, 1, time_at(start, 5_000)).len(), 1);
}

#[test]
fn delay_is_unaffected_by_clock_skew() {
    let (mut queue, start) = (queue(false), Instant::now());
    queue.set_settings(QueueSettings { delivery_delay: Duration::from_secs(5), ..settings(false) });
    let hour_ms = 3_600_000;
    // The origin region's clock once ran an hour ahead. HLC times never decrease, so both events get the same time,
    // although they arrive a second apart.
    feed_events_at(&mut queue, 0, 1, hour_ms, time_at(start, 0));
    feed_events_at(&mut queue, 1, 1, hour_ms, time_at(start, 1_000));
    let delay_end_of = |queue: &Queue, offset, now| {
        queue.delayed_until(position(0, offset), Hlc::at(Timestamp(hour_ms)), now)
    };
    assert_eq!(delay_end_of(&queue, 0, time_at(start, 2_000)), Some(Timestamp(5_000)));
    assert_eq!(
        queue.lease_events(&lease_request("w", 9), time_at(start, 4_999)),
        (vec![], Some(time_at(start, 5_000).instant))
    );
    assert_eq!(delay_end_of(&queue, 0, time_at(start, 5_000)), None);
    assert_eq!(leased_positions(&lease_events(&mut queue, 9, time_at(start, 5_000))), [(0, 0)]);
    // Now the coordinator's own clock jumps ahead as well.
    let time_after_jump =
        |millis| CurrentTime { wall_time: Timestamp(9 * hour_ms), ..time_at(start, millis) };
    assert_eq!(
        queue.lease_events(&lease_request("w", 9), time_after_jump(5_999)).1,
        Some(time_at(start, 6_000).instant)
    );
    assert_eq!(leased_positions(&lease_events(&mut queue, 9, time_after_jump(6_000))), [(0, 1)]);
}

#[test]
fn rereading_event_does_not_restart_delay() {
    let (mut queue, start) = (queue(false), Instant::now());
    let (delivery_delay, lease_duration) = (Duration::from_secs(60), Duration::from_secs(600));
    queue.set_settings(QueueSettings { delivery_delay, lease_duration, ..settings(false) });
    let (hour_ms, last_offset) = (3_600_000, MAX_READ_AHEAD_EVENTS as u64);
    feed_events_at(&mut queue, 0, MAX_READ_AHEAD_EVENTS, hour_ms, time_at(start, 0));
    assert_eq!(
        queue.next_read_action(time_at(start, 0)),
        StreamReaderAction::Continue,
        "others have their turn"
    );
    feed_events_at(&mut queue, last_offset, 1, hour_ms, time_at(start, 10_000));
    assert_eq!(queue.next_read_action(time_at(start, 58_000)), StreamReaderAction::Restart);
    feed_events_at(&mut queue, 0, MAX_READ_AHEAD_EVENTS, hour_ms, time_at(start, 58_000));
    assert_eq!(lease_events(&mut queue, MAX_READ_AHEAD_EVENTS, time_at(start, 59_999)), []);
    assert_eq!(
        lease_events(&mut queue, MAX_READ_AHEAD_EVENTS, time_at(start, 60_000)).len(),
        MAX_READ_AHEAD_EVENTS
    );
    feed_events_at(&mut queue, last_offset, 1, hour_ms, time_at(start, 60_000));
    assert_eq!(lease_events(&mut queue, 1, time_at(start, 69_999)), []);
    assert_eq!(leased_positions(&lease_events(&mut queue, 1, time_at(start, 70_000))), [(0, last_offset)]);
}

#[test]
fn recreated_queue_rejects_old_leases() {
    // The clock stands still, so only the queue's term (its ownership generation) distinguishes the lease ids.
    let now = time_at(Instant::now(), 0);
    let lease_in_term = |term| {
        let mut queue = Queue::new(settings(false), term, Cursor::start(STREAM));
        feed_events(&mut queue, 0, 0, &[""]);
        let leased = lease_events(&mut queue, 1, now).remove(0);
        (queue, leased)
    };
    let ((_, old_lease), (mut queue, new_lease)) = (lease_in_term(1), lease_in_term(2));
    assert_eq!(queue.settle(old_lease.position, old_lease.lease_id, JobOutcome::Done, now), Err(LeaseLost));
    assert_eq!(queue.settle(new_lease.position, new_lease.lease_id, JobOutcome::Done, now), Ok(()));
}

#[test]
fn restored_lease_or_retry_delay_never_exceeds_its_duration() {
    let start = Instant::now();
    let clock_at = |millis| CurrentTime { instant: start, wall_time: Timestamp(millis) };
    // The lease is granted at 500,000. Each outcome leaves the job unavailable for 20 s.
    for outcome in [JobOutcome::ExtendLease(Duration::from_secs(20)), retry_outcome(Some(20_000), false)] {
        for (written_ms, loaded_ms, remaining_ms) in [
            (500_000, 504_000, 16_000),
            (500_000, 200_000, 20_000),
            (800_000, 504_000, 20_000),
            (200_000, 204_000, 16_000),
            (500_000, 800_000, 0),
        ] {
            let mut queue = queue(false);
            feed_events(&mut queue, 0, 0, &[""]);
            let leased = lease_events(&mut queue, 1, clock_at(500_000));
            queue
                .settle(leased[0].position, leased[0].lease_id, outcome.clone(), clock_at(written_ms))
                .unwrap();
            let rows = queue.take_changed_rows(&queue_id());
            assert_eq!(
                restore_from_rows(&queue, &rows, clock_at(loaded_ms)).next_deadline(),
                Some(start + Duration::from_millis(remaining_ms)),
                "{outcome:?} written at {written_ms} and loaded at {loaded_ms}"
            );
        }
    }
}

#[test]
fn caps_retry_delay_at_15_minutes_if_row_has_no_write_time() {
    let (mut queue, start) = (queue(false), Instant::now());
    feed_events(&mut queue, 0, 0, &[""]);
    let hour_ms = 3_600_000;
    let leased = lease_events(&mut queue, 1, time_at(start, hour_ms));
    queue
        .settle(
            leased[0].position,
            leased[0].lease_id,
            retry_outcome(Some(5), false),
            time_at(start, hour_ms),
        )
        .unwrap();
    let mut rows = queue.take_changed_rows(&queue_id());
    let page = rows.last_mut().unwrap();
    let jobs = v1::StoredJobs { written_ms: 0, ..v1::StoredJobs::decode(&page.value[..]).unwrap() };
    page.value = jobs.encode_to_vec().into();
    // The next coordinator's clock is an hour behind.
    let mut restored_queue = restore_from_rows(&queue, &rows, time_at(start, 0));
    assert_eq!(lease_events(&mut restored_queue, 1, time_at(start, 899_999)), []);
    assert_eq!(lease_events(&mut restored_queue, 1, time_at(start, 900_000)).len(), 1);
}

#[test]
fn untried_release_does_not_count_as_try() {
    let (mut queue, now) = (queue(false), time_at(Instant::now(), 0));
    feed_events(&mut queue, 0, 0, &[""]);
    for _ in 0..9 {
        let leased = lease_events(&mut queue, 1, now);
        assert_eq!(leased[0].tries, 1);
        queue.settle(leased[0].position, leased[0].lease_id, retry_outcome(None, true), now).unwrap();
    }
}

#[test]
fn stalled_lane_does_not_block_others() {
    let (mut queue, now) = (queue(false), time_at(Instant::now(), 0));
    let max_offsets_ahead = EVENTS_PER_BITMAP_CHUNK * MAX_BITMAP_CHUNKS_PER_LANE;
    feed_events(&mut queue, 0, 0, &[""]);
    let oldest_lease = lease_events(&mut queue, 1, now);
    queue.advance_read_offset(lane(0), Offset(max_offsets_ahead));
    feed_events(&mut queue, 0, max_offsets_ahead, &[""; MAX_READ_AHEAD_EVENTS]);
    assert!(lease_events(&mut queue, 1, now).is_empty(), "it is too far ahead of the oldest");
    assert_eq!(queue.next_read_action(now), StreamReaderAction::Continue);
    feed_events(&mut queue, 0, max_offsets_ahead + MAX_READ_AHEAD_EVENTS as u64, &[""]);
    feed_events(&mut queue, 1, 0, &[""]);
    assert_eq!(leased_positions(&lease_events(&mut queue, 9, now)), [(1, 0)]);
    queue.settle(oldest_lease[0].position, oldest_lease[0].lease_id, JobOutcome::Done, now).unwrap();
    assert_eq!(queue.next_read_action(now), StreamReaderAction::Restart);
    assert_eq!(
        queue.read_cursor().next(lane(0).origin, Partition(0)),
        Offset(max_offsets_ahead),
        "nothing was lost"
    );
    assert_eq!(queue.next_read_action(now), StreamReaderAction::Continue);
}

#[test]
fn delayed_events_do_not_block_others() {
    let (mut queue, start) = (queue(false), Instant::now());
    queue.set_settings(QueueSettings { delivery_delay: Duration::from_secs(60), ..settings(false) });
    feed_events_at(&mut queue, 0, MAX_READ_AHEAD_EVENTS, 0, time_at(start, 0));
    assert_eq!(queue.next_read_action(time_at(start, 1_000)), StreamReaderAction::Continue);
    feed_events_at(&mut queue, MAX_READ_AHEAD_EVENTS as u64, 1, 0, time_at(start, 1_000));
    assert_eq!(queue.next_read_action(time_at(start, 57_000)), StreamReaderAction::Continue);
    assert_eq!(queue.next_read_action(time_at(start, 58_000)), StreamReaderAction::Restart);
    assert_eq!(queue.read_cursor().next(lane(0).origin, Partition(0)), Offset(0), "nothing was lost");
    feed_events_at(&mut queue, 0, MAX_READ_AHEAD_EVENTS, 0, time_at(start, 58_000));
    assert_eq!(
        queue.next_read_action(time_at(start, 58_000)),
        StreamReaderAction::Pause,
        "their time is near"
    );
    assert_eq!(leased_positions(&lease_events(&mut queue, 1, time_at(start, 60_000))), [(0, 0)]);
}

#[test]
fn limits_read_ahead() {
    let (mut queue, now) = (queue(false), time_at(Instant::now(), 0));
    feed_events(&mut queue, 0, 0, &[""; MAX_READ_AHEAD_EVENTS]);
    assert_eq!(queue.next_read_action(now), StreamReaderAction::Pause);
    lease_events(&mut queue, 1, now);
    assert_eq!(queue.next_read_action(now), StreamReaderAction::Continue);
}
