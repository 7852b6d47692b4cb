//! Simulates a work queue: its coordinator, its dead-letter stream, redrives, and workers that complete, fail, extend
//! leases and crash.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use meridian_batch::ProducerSequence;
use meridian_coordination::queue::dead_letters::DeadLetterBatch;
use meridian_coordination::queue::jobs::EventPosition;
use meridian_coordination::queue::lanes::LaneFilter;
use meridian_coordination::queue::redrive::{DeadLetterToRedrive, RedriveBatch};
use meridian_coordination::queue::rows::QueueLoader;
use meridian_coordination::queue::{JobOutcome, LeaseRequest, Queue, StreamReaderAction, key_hash};
use meridian_coordination::queue_settings::QueueSettings;
use meridian_coordination::stored::GroupId;
use meridian_types::mutant::{self, Mutant};
use meridian_types::{Cursor, Hlc, Lane, Offset, Partition, ProducerId, StreamId};
use meridian_wire::v1;
use rand::RngExt as _;

use super::environment::{DeliverySimEnvironment, STREAM, group_id, lanes_of};
use super::log::CoordinatorLog;
use super::network::LossyNetwork;
use crate::check::Invariant;
use crate::check::handled::HandledEventChecker;
use crate::check::holders::{Lease, LeaseAndPartitionOwnerChecker};
use crate::check::settled::QueueOutcomeChecker;

const LEASE_DURATION_MS: u64 = 1_000;
const DEAD_LETTER_STREAM: StreamId = StreamId(2);
/// Time after which an unacknowledged dead-letter batch is published again.
const DEAD_LETTER_PUBLISH_TIMEOUT_MS: u64 = 500;

#[derive(Clone)]
enum QueueMessage {
    LeaseGranted(Lease),
    ReportJobOutcome(EventPosition, u64, JobOutcome),
    /// The event's completion is committed. Carries the simulation step at which the completion takes effect.
    CompletionCommitted(EventPosition, u64),
    /// A lease extension is committed. Carries the lease number and the new expiry.
    LeaseExtended(EventPosition, u64, u64),
    /// A dead-letter batch, with the generation of the coordinator that publishes it.
    PublishDeadLetters(DeadLetterBatch, u64),
    /// Reports that a batch of dead letters was published. The `Offset` is the batch's end offset in the dead-letter
    /// stream.
    DeadLettersPublished(DeadLetterBatch, u64, Offset),
}

/// The simulated queue: coordinator, workers and checkers.
pub struct QueueSim {
    id: GroupId,
    queue: Queue,
    /// Number of coordinator changes so far.
    coordinator_generation: u64,
    dead_letter_retry_at_ms: u64,
    log: CoordinatorLog<QueueMessage>,
    network: LossyNetwork<QueueMessage>,
    /// Leases that workers currently hold.
    active_leases: Vec<Lease>,
    dead_letters: Vec<EventPosition>,
    /// End offset of each batch in the dead-letter stream.
    dead_letter_batch_end_offsets: BTreeMap<(ProducerId, i32), Offset>,
    ownership_checker: LeaseAndPartitionOwnerChecker,
    handled_event_checker: HandledEventChecker,
    outcome_checker: QueueOutcomeChecker,
}

impl QueueSim {
    pub fn new(env: &mut DeliverySimEnvironment<'_>) -> Self {
        let settings = QueueSettings {
            lease_duration: Duration::from_millis(LEASE_DURATION_MS),
            max_tries: env.rng.random_range(1..4),
            dead_letter_stream: "dead".to_owned(),
            ordered_by_key: env.one_in_chance(2),
            base_retry_delay: Duration::from_millis(100),
            delivery_delay: Duration::from_millis(if env.one_in_chance(4) { 300 } else { 0 }),
        };
        Self {
            id: group_id("mails"),
            queue: Queue::new(settings, 1, Cursor::start(STREAM)),
            coordinator_generation: 0,
            dead_letter_retry_at_ms: 0,
            log: CoordinatorLog::new(env),
            network: LossyNetwork::new(),
            active_leases: Vec::new(),
            dead_letters: Vec::new(),
            dead_letter_batch_end_offsets: BTreeMap::new(),
            ownership_checker: LeaseAndPartitionOwnerChecker::default(),
            handled_event_checker: HandledEventChecker::default(),
            outcome_checker: QueueOutcomeChecker::default(),
        }
    }

    pub fn step(&mut self, env: &mut DeliverySimEnvironment<'_>) {
        self.queue.tick(env.current_times());
        self.read_events(env);
        if env.one_in_chance(3) && self.active_leases.len() < 10 {
            self.lease_events(env);
        }
        self.step_worker(env);
        self.publish_dead_letters(env);
        if env.one_in_chance(if env.faults_stopped { 10 } else { 60 }) {
            self.redrive(env);
        }
        while let Some(message) = self.network.receive(env.now_ms) {
            self.on_message(env, message);
        }
        self.append_changes_to_log();
        for response in self.log.step(env) {
            self.send_response(env, response);
        }
    }

    fn append_changes_to_log(&mut self) {
        self.log.append(self.queue.take_changed_rows(&self.id));
    }

    fn enqueue_response(&mut self, response: QueueMessage) {
        self.append_changes_to_log();
        self.log.queue_response(response);
    }

    fn read_events(&mut self, env: &mut DeliverySimEnvironment<'_>) {
        if env.should_inject_fault(200) {
            self.queue.clear_buffers();
        }
        if self.queue.next_read_action(env.current_times()) == StreamReaderAction::Pause {
            return;
        }
        let lane = env.random_lane();
        let start_offset = self.queue.read_cursor().next(lane.origin, lane.partition);
        let offsets =
            start_offset.0..env.stream_end.next(lane.origin, lane.partition).0.min(start_offset.0 + 4);
        let event = |offset| v1::StoredEvent {
            offset,
            key: Some(ordering_key_bytes(offset)),
            ..v1::StoredEvent::default()
        };
        self.queue.on_events(
            lane,
            Hlc::at(env.current_times().wall_time),
            offsets.map(event).collect(),
            env.current_times(),
        );
    }

    fn lease_events(&mut self, env: &mut DeliverySimEnvironment<'_>) {
        let request = LeaseRequest {
            worker: "worker".into(),
            max_events: env.rng.random_range(1..4),
            max_bytes: 1 << 20,
            lease_duration: None,
            lanes: LaneFilter::default(),
        };
        for leased in self.queue.lease_events(&request, env.current_times()).0 {
            let (position, lease_id, expires_at_ms) =
                (leased.position, leased.lease_id, env.to_simulated_ms(leased.expires_at));
            let key = self.queue.settings.ordered_by_key.then(|| ordering_key(position.offset.0));
            let lease_message = QueueMessage::LeaseGranted(Lease {
                position,
                lease_id,
                ordering_key: key,
                granted_at_ms: env.now_ms,
                expires_at_ms,
            });
            if mutant::is(Mutant::LeasedBeforeKept) {
                self.send_response(env, lease_message)
            } else {
                self.enqueue_response(lease_message)
            }
        }
    }

    /// Lets a random worker complete, release, reject or extend its lease, or crash.
    fn step_worker(&mut self, env: &mut DeliverySimEnvironment<'_>) {
        if self.active_leases.is_empty() || env.should_inject_fault(2) {
            return;
        }
        let lease = self.active_leases.swap_remove(env.rng.random_range(0..self.active_leases.len()));
        let outcome = match if env.faults_stopped { 0 } else { env.rng.random_range(0..10) } {
            0..4 => {
                self.handled_event_checker.record_handled(lease.position);
                JobOutcome::Done
            }
            4 | 5 => JobOutcome::Retry {
                delay: None,
                reason: "it fails".to_owned(),
                is_exempt_from_try_limit: env.one_in_chance(3),
            },
            6 => JobOutcome::Reject("poison".to_owned()),
            7 | 8 => {
                self.active_leases.push(lease);
                JobOutcome::ExtendLease(Duration::from_millis(LEASE_DURATION_MS))
            }
            _ => return env.coverage.record_hit("queue: a worker dies"),
        };
        self.network.send(env, QueueMessage::ReportJobOutcome(lease.position, lease.lease_id, outcome));
    }

    /// Publishes dead letters as the gateway does: each batch is first recorded in the queue's log, so that every retry
    /// publishes an identical batch.
    fn publish_dead_letters(&mut self, env: &mut DeliverySimEnvironment<'_>) {
        let Some((letters, pending_batch)) =
            self.queue.pending_dead_letters(3).filter(|_| env.now_ms >= self.dead_letter_retry_at_ms)
        else {
            return;
        };
        self.dead_letter_retry_at_ms = env.now_ms + DEAD_LETTER_PUBLISH_TIMEOUT_MS;
        let batch = pending_batch.unwrap_or_else(|| {
            let (producer, sequence) = match self.queue.last_dead_letter_batch() {
                Some(last_batch) => (
                    last_batch.producer,
                    last_batch.sequence.plus(last_batch.job_positions_and_lease_ids.len() as u32),
                ),
                None => (ProducerId(env.step_count as i64), ProducerSequence::ZERO),
            };
            let dead_letter_leases =
                letters.iter().map(|letter| (letter.position, letter.lease_id)).collect();
            let batch = DeadLetterBatch {
                stream: DEAD_LETTER_STREAM,
                producer,
                sequence,
                job_positions_and_lease_ids: dead_letter_leases,
            };
            if !mutant::is(Mutant::LettersNotNoted) {
                self.queue.set_dead_letter_batch(Some(batch.clone()));
            }
            batch
        });
        self.enqueue_response(QueueMessage::PublishDeadLetters(batch, self.coordinator_generation));
    }

    /// Returns the offset up to which dead letters have been redriven.
    fn redriven_up_to_offset(&self) -> Offset {
        self.queue
            .redrive_cursor(DEAD_LETTER_STREAM)
            .next(dead_letter_lane().origin, dead_letter_lane().partition)
    }

    fn redrive(&mut self, env: &mut DeliverySimEnvironment<'_>) {
        let (start_offset, request_id) =
            (self.redriven_up_to_offset(), Bytes::from(env.step_count.to_string()));
        let to_redrive_entry = |(index, position): (u64, &EventPosition)| {
            let key = key_hash(Some(&ordering_key_bytes(position.offset.0)));
            (
                Offset(index + 1),
                Some(DeadLetterToRedrive { original_position: *position, key_hash: key, is_lost: false }),
            )
        };
        let dead_letters: Vec<_> = (0..)
            .zip(&self.dead_letters)
            .skip(start_offset.0 as usize)
            .take(5)
            .map(to_redrive_entry)
            .collect();
        if dead_letters.is_empty() {
            return;
        }
        self.queue.redrive(
            RedriveBatch { lane: dead_letter_lane(), start_offset, dead_letters },
            u32::MAX,
            &request_id,
        );
        for position in &self.dead_letters[start_offset.0 as usize..self.redriven_up_to_offset().0 as usize] {
            env.coverage.record_hit("queue: a dead letter is retried");
            self.outcome_checker.record_redrive(*position, env.step_count);
        }
    }

    fn on_message(&mut self, env: &mut DeliverySimEnvironment<'_>, message: QueueMessage) {
        match message {
            QueueMessage::LeaseGranted(lease) => self.active_leases.push(lease),
            QueueMessage::ReportJobOutcome(position, lease_id, outcome) => {
                env.log(format_args!("a worker says of {position:?}, lease {lease_id}: {outcome:?}"));
                if self.queue.settle(position, lease_id, outcome.clone(), env.current_times()).is_err() {
                    return env.coverage.record_hit("queue: a lease is lost");
                }
                match outcome {
                    JobOutcome::ExtendLease(_) => {
                        return self.enqueue_response(QueueMessage::LeaseExtended(
                            position,
                            lease_id,
                            env.now_ms + LEASE_DURATION_MS,
                        ));
                    }
                    // Date the completion to the next simulation step, because any redrive in the current step
                    // happened before the completion.
                    JobOutcome::Done => {
                        self.enqueue_response(QueueMessage::CompletionCommitted(position, env.step_count + 1))
                    }
                    JobOutcome::Retry { .. } | JobOutcome::Reject(_) => {}
                }
                self.ownership_checker.end_lease(position, lease_id);
            }
            QueueMessage::PublishDeadLetters(batch, coordinator) => {
                let end_offset = self.store_dead_letters(env, &batch);
                self.network.send(env, QueueMessage::DeadLettersPublished(batch, coordinator, end_offset));
            }
            QueueMessage::DeadLettersPublished(batch, coordinator, end_offset)
                if coordinator == self.coordinator_generation =>
            {
                self.queue.on_dead_letters_stored(&batch, (dead_letter_lane(), end_offset));
                self.dead_letter_retry_at_ms = 0;
            }
            QueueMessage::DeadLettersPublished(..)
            | QueueMessage::CompletionCommitted(..)
            | QueueMessage::LeaseExtended(..) => {}
        }
    }

    /// Appends a batch to the dead-letter stream, which deduplicates retries by producer and sequence.
    fn store_dead_letters(
        &mut self,
        env: &mut DeliverySimEnvironment<'_>,
        batch: &DeadLetterBatch,
    ) -> Offset {
        let batch_key = (batch.producer, batch.sequence.get());
        if let Some(end_offset) = self.dead_letter_batch_end_offsets.get(&batch_key) {
            env.coverage.record_hit("queue: dead letters are published again");
            return *end_offset;
        }
        for (position, _) in &batch.job_positions_and_lease_ids {
            env.log(format_args!("{position:?} is in the dead letters"));
            env.record_result(
                Invariant::CompletedOrDeadLetteredOnce,
                self.outcome_checker.check_dead_letter(*position),
            );
            self.dead_letters.push(*position);
        }
        *self.dead_letter_batch_end_offsets.entry(batch_key).or_insert(Offset(self.dead_letters.len() as u64))
    }

    /// Handles a response that the log has committed: updates the invariant checkers, then sends the response unless
    /// only the checkers need it.
    fn send_response(&mut self, env: &mut DeliverySimEnvironment<'_>, response: QueueMessage) {
        match response {
            QueueMessage::LeaseGranted(lease) => {
                env.log(format_args!("{lease:?}"));
                env.record_result(Invariant::OneOwnerAtATime, self.ownership_checker.check_lease(lease));
                env.record_result(
                    Invariant::CompletedOrDeadLetteredOnce,
                    self.outcome_checker.check_lease(lease.position),
                );
            }
            QueueMessage::CompletionCommitted(position, step) => {
                return self.outcome_checker.record_completion(position, step);
            }
            QueueMessage::LeaseExtended(position, lease_id, expires_at) => {
                return self.ownership_checker.extend_lease(position, lease_id, expires_at);
            }
            QueueMessage::PublishDeadLetters(..)
            | QueueMessage::ReportJobOutcome(..)
            | QueueMessage::DeadLettersPublished(..) => {}
        }
        self.network.send(env, response);
    }

    pub fn change_coordinator(&mut self, env: &mut DeliverySimEnvironment<'_>) {
        self.log.change_coordinator(env);
        let initial_state = (self.queue.settings.clone(), 1, Cursor::start(STREAM));
        let mut loader = QueueLoader::new(initial_state, &self.id, env.current_times());
        for prefix in loader.row_key_prefixes.clone() {
            self.log.rows_with_prefix(&prefix).iter().for_each(|row| loader.load_row(row));
        }
        let old_queue = std::mem::replace(&mut self.queue, loader.finish());
        if mutant::is(Mutant::QueueReadsOn) {
            old_queue
                .read_cursor()
                .lanes()
                .for_each(|(lane, next)| self.queue.advance_read_offset(lane, next));
        }
        (self.coordinator_generation, self.dead_letter_retry_at_ms) = (self.coordinator_generation + 1, 0);
        if let Some(jump_time) = env.last_clock_jump_ms {
            self.ownership_checker.forget_leases_before_clock_jump(jump_time);
        }
        let result = self
            .handled_event_checker
            .check_handled_before_cursor(&self.queue.settled_cursor(), |position| {
                self.outcome_checker.was_dead_lettered(position)
            });
        env.record_result(Invariant::NoEventLost, result);
    }

    pub fn is_finished(&self, env: &DeliverySimEnvironment<'_>) -> bool {
        let has_pending_redrives = self.redriven_up_to_offset().0 < self.dead_letters.len() as u64;
        self.queue.is_idle()
            && !has_pending_redrives
            && self.queue.settled_cursor().has_reached(&env.stream_end)
    }

    /// Checks that every event was handled. By now all dead letters were redriven to workers that no longer fail.
    pub fn run_final_checks(&self, env: &mut DeliverySimEnvironment<'_>) {
        env.record_result(
            Invariant::NoEventLost,
            self.handled_event_checker.check_handled_before_cursor(&env.stream_end, |_| false),
        );
    }
}

fn ordering_key(offset: u64) -> u64 {
    offset % 7
}

fn ordering_key_bytes(offset: u64) -> Bytes {
    ordering_key(offset).to_string().into()
}

fn dead_letter_lane() -> Lane {
    Lane { stream: DEAD_LETTER_STREAM, ..lanes_of(Partition(0))[0] }
}
