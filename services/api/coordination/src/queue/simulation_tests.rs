//! Tests the guarantees of a work queue with random schedules of workers, timeouts, crashes and restores.

use proptest::prelude::*;

use super::*;
use crate::queue_settings::saturating_millis;

/// A lease as its worker knows it.
#[derive(Clone, Copy, Debug)]
struct ActiveLease {
    lease_id: u64,
    expires_at_ms: u64,
}

/// A simulated queue with its log, stream, workers and dead letters.
struct Simulation {
    queue: Queue,
    is_ordered_by_key: bool,
    log: BTreeMap<Bytes, Bytes>,
    start: Instant,
    time_ms: u64,
    /// The keys of each lane's events.
    event_keys_by_lane: [Vec<String>; 2],
    /// All leases that workers have received, including old ones.
    issued_leases: Vec<(EventPosition, u64)>,
    active_leases: BTreeMap<EventPosition, ActiveLease>,
    /// Events that a worker reported as done. `confirmed_done` holds those whose report was persisted.
    events_reported_done: BTreeSet<EventPosition>,
    confirmed_done: BTreeSet<EventPosition>,
    /// The positions of the dead-lettered events, by the id of the producer that published them. A second publish with
    /// the same producer id is ignored as a duplicate.
    dead_letters: BTreeMap<i64, Vec<EventPosition>>,
}

impl Simulation {
    fn new(is_ordered_by_key: bool, keys: &[(bool, u8)]) -> Self {
        let collect_lane_keys = |lane: bool| {
            let keys = keys.iter().filter(|(other, _)| *other == lane);
            keys.map(|(_, key)| if *key == 0 { String::new() } else { format!("k{key}") }).collect()
        };
        let (log, issued_leases, active, events_reported_done) = Default::default();
        let (confirmed_done, dead_letters) = Default::default();
        let (queue, event_keys_by_lane) =
            (queue(is_ordered_by_key), [collect_lane_keys(false), collect_lane_keys(true)]);
        Self {
            queue,
            is_ordered_by_key,
            log,
            start: Instant::now(),
            time_ms: 0,
            event_keys_by_lane,
            issued_leases,
            active_leases: active,
            events_reported_done,
            confirmed_done,
            dead_letters,
        }
    }

    fn now(&self) -> CurrentTime {
        time_at(self.start, self.time_ms)
    }

    fn key(&self, position: EventPosition) -> &str {
        &self.event_keys_by_lane[position.lane.partition.0 as usize][position.offset.0 as usize]
    }

    /// Writes the changed rows to the log, or simulates a crash after `crash_after` rows. Returns `false` after a
    /// crash, in which case no worker gets a response.
    fn persist(&mut self, crash_after: Option<usize>) -> bool {
        let rows: BTreeMap<Bytes, Bytes> =
            self.queue.take_changed_rows(&queue_id()).into_iter().map(|row| (row.key, row.value)).collect();
        self.log.extend(rows.into_iter().take(crash_after.unwrap_or(usize::MAX)));
        if crash_after.is_some() {
            self.restart();
        }
        crash_after.is_none()
    }

    fn restart(&mut self) {
        let to_state_row =
            |(key, value): (&Bytes, &Bytes)| StateRow { key: key.clone(), value: value.clone() };
        let rows: Vec<_> = self.log.iter().map(to_state_row).collect();
        self.queue = restore_from_rows(&self.queue, &rows, self.now());
    }

    fn feed_events(&mut self, limit: usize) {
        for partition in 0..2 {
            let unread_keys = self.event_keys_by_lane[partition as usize].clone();
            let next_read_offset =
                self.queue.read_cursor().next(lane(partition).origin, Partition(partition)).0;
            let unread_keys: Vec<&str> =
                unread_keys.iter().skip(next_read_offset as usize).take(limit).map(String::as_str).collect();
            feed_events(&mut self.queue, partition, next_read_offset, &unread_keys);
        }
    }

    fn lease_events(&mut self, events: usize, crash_after: Option<usize>) {
        let now = self.now();
        let leased_events = lease_events(&mut self.queue, events, now);
        if !self.persist(crash_after) {
            return;
        }
        for LeasedEvent { position, lease_id, .. } in leased_events {
            assert!(!self.confirmed_done.contains(&position), "{position:?} comes again after it was done");
            assert!(!self.pending_dead_letters().contains(&position), "{position:?} is dead");
            let is_active = |active: &ActiveLease| active.expires_at_ms > self.time_ms;
            assert!(
                !self.active_leases.get(&position).is_some_and(is_active),
                "{position:?} has two workers"
            );
            self.active_leases.remove(&position);
            if self.is_ordered_by_key && !self.key(position).is_empty() {
                let key = self.key(position);
                let has_same_key = |other: &EventPosition| self.key(*other) == key;
                let same_key_lease = self
                    .active_leases
                    .iter()
                    .find(|(other, active)| has_same_key(other) && is_active(active));
                assert!(same_key_lease.is_none(), "{position:?} and {same_key_lease:?} have the same key");
                for offset in 0..position.offset.0 {
                    let earlier_position = EventPosition { offset: Offset(offset), ..position };
                    let is_failed = self
                        .queue
                        .jobs
                        .get(&earlier_position)
                        .is_some_and(|job| job.state == JobState::Failed);
                    let is_finished = self.events_reported_done.contains(&earlier_position)
                        || is_failed
                        || self.dead_letters.values().flatten().any(|dead| *dead == earlier_position);
                    assert!(
                        !has_same_key(&earlier_position) || is_finished,
                        "{position:?} comes before {earlier_position:?}"
                    );
                }
            }
            self.issued_leases.push((position, lease_id));
            self.active_leases
                .insert(position, ActiveLease { lease_id, expires_at_ms: self.time_ms + 10_000 });
        }
    }

    fn settle(&mut self, index: usize, outcome: JobOutcome, crash_after: Option<usize>) {
        let Some(&(position, lease_id)) = self.issued_leases.get(index % self.issued_leases.len().max(1))
        else {
            return;
        };
        let now = self.now();
        if self.queue.settle(position, lease_id, outcome.clone(), now).is_err() {
            return;
        }
        assert!(!self.confirmed_done.contains(&position), "{position:?} was done");
        let is_same_lease = |active: &ActiveLease| active.lease_id == lease_id;
        assert!(
            self.active_leases.get(&position).is_none_or(is_same_lease),
            "{position:?} is another worker's"
        );
        if outcome == JobOutcome::Done {
            self.events_reported_done.insert(position);
        }
        let is_persisted = self.persist(crash_after);
        match outcome {
            JobOutcome::ExtendLease(time) if is_persisted => {
                self.active_leases.insert(
                    position,
                    ActiveLease { lease_id, expires_at_ms: self.time_ms + saturating_millis(time) },
                );
            }
            // A crash lost this lease extension. The lease is still valid until at least its previous deadline.
            JobOutcome::ExtendLease(_) => {}
            JobOutcome::Done if is_persisted => {
                self.confirmed_done.insert(position);
                self.active_leases.remove(&position);
            }
            // The outcome was not persisted, so the lease may belong to this worker or to another. Stop tracking the
            // lease.
            _ => {
                self.active_leases.remove(&position);
            }
        }
    }

    fn publish_dead_letters(&mut self, crash_after: Option<usize>) {
        let Some((failed_jobs, previous_batch)) = self.queue.pending_dead_letters(3) else { return };
        let job_positions_and_lease_ids: Vec<(EventPosition, u64)> =
            failed_jobs.iter().map(|failed_jobs| (failed_jobs.position, failed_jobs.lease_id)).collect();
        let producer = ProducerId(self.dead_letters.len() as i64 * 1_000 + self.time_ms as i64 % 1_000 + 1);
        let batch = previous_batch.clone().unwrap_or(DeadLetterBatch {
            stream: DEAD_LETTER_STREAM,
            producer,
            sequence: ProducerSequence::ZERO,
            job_positions_and_lease_ids,
        });
        if previous_batch.is_none() {
            self.queue.set_dead_letter_batch(Some(batch.clone()));
            if !self.persist(crash_after.filter(|after| after % 2 == 0)) {
                return;
            }
        }
        let positions = || batch.job_positions_and_lease_ids.iter().map(|(position, _)| *position).collect();
        self.dead_letters.entry(batch.producer.0).or_insert_with(positions);
        let dead_letter_end_offset = self.dead_letters.values().map(Vec::len).sum::<usize>() as u64;
        self.queue.on_dead_letters_stored(
            &batch,
            (Lane { stream: DEAD_LETTER_STREAM, ..lane(0) }, Offset(dead_letter_end_offset)),
        );
        self.persist(crash_after);
    }

    /// Returns the dead letters that have not been redriven.
    fn pending_dead_letters(&self) -> Vec<EventPosition> {
        let next_redrive_offset =
            self.queue.redrive_cursor(DEAD_LETTER_STREAM).next(lane(0).origin, Partition(0));
        self.dead_letters.values().flatten().copied().skip(next_redrive_offset.0 as usize).collect()
    }

    fn redrive(&mut self, limit: u32, crash: bool) {
        let lane = Lane { stream: DEAD_LETTER_STREAM, ..lane(0) };
        let start_offset = self.queue.redrive_cursor(DEAD_LETTER_STREAM).next(lane.origin, lane.partition);
        let to_redrive_entry = |original_position: EventPosition| {
            let key = key_hash(event(0, self.key(original_position)).key.as_ref());
            Some(DeadLetterToRedrive { original_position, key_hash: key, is_lost: false })
        };
        let dead_letters = (start_offset.0 + 1..)
            .map(Offset)
            .zip(self.pending_dead_letters().into_iter().map(to_redrive_entry))
            .collect();
        let call_id = Bytes::from(format!("{} {start_offset}", self.time_ms));
        assert!(
            self.queue.redrive(RedriveBatch { lane, start_offset, dead_letters }, limit, &call_id).is_some()
        );
        // A redrive is written in one frame, so a crash loses all of it or none.
        self.persist(crash.then_some(0));
    }

    /// Asserts that the incremental counts match a scan of all events.
    fn check_invariants(&self) {
        let queue = &self.queue;
        queue.jobs.check_invariants();
        let jobs = queue.jobs.iter().filter(|(_, job)| job.state != JobState::Failed);
        let keyed_positions = jobs.filter_map(|(position, job)| Some((position, job.key_hash?)));
        let keyed_positions = keyed_positions
            .chain(queue.blocked_events.iter().map(|(position, blocked)| (*position, blocked.key_hash)));
        let is_blocked = |(position, key): &(EventPosition, KeyHash)| {
            self.is_ordered_by_key && queue.per_key_ordering.active_event_for_key(*key) != Some(*position)
        };
        assert_eq!(queue_counts(queue).behind_keys, keyed_positions.filter(is_blocked).count() as u64);
        let settled_bytes: usize =
            queue.lanes.values().map(|lane_state| lane_state.progress.memory_bytes()).sum();
        let buffered_bytes: usize = queue
            .lanes
            .values()
            .flat_map(|lane_state| &lane_state.read_ahead_buffer)
            .map(EventContent::memory_bytes)
            .sum();
        let blocked_bytes: usize = queue
            .blocked_events
            .values()
            .filter_map(|blocked| blocked.content.as_deref())
            .map(EventContent::memory_bytes)
            .sum();
        let tracked_bytes =
            (queue.lane_progress_memory_bytes, queue.buffer_usage.bytes, queue.blocked_event_bytes);
        assert_eq!(tracked_bytes, (settled_bytes, buffered_bytes, blocked_bytes));
    }

    /// Handles all remaining events, and asserts that none is lost.
    fn drain_and_check(&mut self) {
        for _ in 0..1_000 {
            self.time_ms += 1_000_000;
            self.feed_events(1_000);
            self.lease_events(1_000, None);
            for index in (0..self.issued_leases.len()).rev() {
                self.settle(index, JobOutcome::Done, None);
            }
            self.publish_dead_letters(None);
            let end_offsets =
                (0..2).map(|partition| (partition, self.event_keys_by_lane[partition as usize].len() as u64));
            let cursor = self.queue.settled_cursor();
            let is_at_end = |(partition, end): (u32, u64)| {
                cursor.next(lane(partition).origin, Partition(partition)) == Offset(end)
            };
            if end_offsets.into_iter().all(is_at_end) && self.queue.is_idle() {
                break;
            }
        }
        let mut dead_positions = self.pending_dead_letters();
        let dead_letter_count = dead_positions.len();
        dead_positions.sort_unstable();
        dead_positions.dedup();
        assert_eq!(dead_positions.len(), dead_letter_count, "a dead letter is there twice");
        for partition in 0..2 {
            for offset in 0..self.event_keys_by_lane[partition as usize].len() as u64 {
                let position = position(partition, offset);
                assert!(
                    self.events_reported_done.contains(&position) || dead_positions.contains(&position),
                    "{position:?} is lost"
                );
            }
        }
        assert!(
            self.confirmed_done.iter().all(|done| !dead_positions.contains(done)),
            "what is done is not dead"
        );
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(400))]

    #[test]
    fn no_event_is_lost_shared_or_repeated(
        ordered in any::<bool>(),
        keys in prop::collection::vec((any::<bool>(), 0_u8..4), 1..40),
        steps in prop::collection::vec((0_u8..11, any::<u8>(), 0_usize..40), 1..150),
    ) {
        let mut sim = Simulation::new(ordered, &keys);
        for (step, number, crash) in steps {
            let (index, crash_after) = (usize::from(number), (crash < 4).then_some(crash));
            match step {
                0 => sim.feed_events(index % 10),
                1 | 2 => sim.lease_events(index % 5 + 1, crash_after),
                3 => sim.settle(index, JobOutcome::Done, crash_after),
                4 => sim.settle(index, retry_outcome(None, number % 2 == 0), crash_after),
                5 => sim.settle(index, JobOutcome::ExtendLease(Duration::from_secs(20)), crash_after),
                6 => sim.settle(index, JobOutcome::Reject("never".into()), crash_after),
                7 => sim.time_ms += u64::from(number) * 60,
                8 => sim.publish_dead_letters(crash_after),
                9 => sim.redrive(u32::from(number) % 4 + 1, crash_after.is_some()),
                _ => sim.queue.clear_buffers(),
            }
            sim.check_invariants();
        }
        sim.drain_and_check();
        assert_eq!(sim.queue.jobs.memory_bytes(), 0);
    }
}
