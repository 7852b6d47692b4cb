//! Simulates a work queue: its coordinator, its dead-letter stream, redrives, and workers that complete, fail, extend
//! leases and crash.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use meridian_batch::Sequence;
use meridian_coordination::queue::jobs::Place;
use meridian_coordination::queue::lanes::Lanes;
use meridian_coordination::queue::letters::LetterBatch;
use meridian_coordination::queue::redrive::{Driven, Part};
use meridian_coordination::queue::rows::Restoring;
use meridian_coordination::queue::{Outcome, Queue, Wants, Wish, hash_of};
use meridian_coordination::queue_settings::Settings;
use meridian_coordination::stored::GroupId;
use meridian_types::mutant::{self, Mutant};
use meridian_types::{Cursor, Hlc, Lane, Offset, Partition, ProducerId, StreamId};
use meridian_wire::v1;
use rand::RngExt as _;

use super::log::Log;
use super::post::Post;
use super::scene::{STREAM, Scene, group_id, lanes_of};
use crate::check::Law;
use crate::check::handled::Handled;
use crate::check::holders::{Holders, Lease};
use crate::check::settled::Settled;

const LEASE: u64 = 1_000;
const DEAD: StreamId = StreamId(2);
/// Time after which an unacknowledged dead-letter batch is published again.
const BURIED_WITHIN: u64 = 500;

#[derive(Clone)]
enum Message {
    Leased(Lease),
    Settle(Place, u64, Outcome),
    /// The event's completion is committed, effective from the given step.
    Done(Place, u64),
    /// A lease extension is committed. Carries the lease number and the new expiry.
    Extended(Place, u64, u64),
    /// A dead-letter batch, with the number of the coordinator that publishes it.
    Publish(LetterBatch, u64),
    /// Acknowledges a dead-letter batch with its end offset.
    Published(LetterBatch, u64, Offset),
}

/// The simulated queue: coordinator, workers and checkers.
pub struct Workers {
    id: GroupId,
    queue: Queue,
    /// Number of the current coordinator, starting at 0.
    coordinator: u64,
    buries_after: u64,
    log: Log<Message>,
    post: Post<Message>,
    /// Leases that workers currently hold.
    at_work: Vec<Lease>,
    letters: Vec<Place>,
    /// End offset of each batch in the dead-letter stream.
    batches: BTreeMap<(ProducerId, i32), Offset>,
    holders: Holders,
    handled: Handled,
    settled: Settled,
}

impl Workers {
    pub fn new(scene: &mut Scene<'_>) -> Self {
        let settings = Settings {
            lease: Duration::from_millis(LEASE),
            max_tries: scene.rng.random_range(1..4),
            dead_letters: "dead".to_owned(),
            ordered_by_key: scene.chance(2),
            retry_after: Duration::from_millis(100),
            delay: Duration::from_millis(if scene.chance(4) { 300 } else { 0 }),
        };
        Self {
            id: group_id("mails"),
            queue: Queue::new(settings, 1, Cursor::start(STREAM)),
            coordinator: 0,
            buries_after: 0,
            log: Log::new(scene),
            post: Post::new(),
            at_work: Vec::new(),
            letters: Vec::new(),
            batches: BTreeMap::new(),
            holders: Holders::default(),
            handled: Handled::default(),
            settled: Settled::default(),
        }
    }

    pub fn step(&mut self, scene: &mut Scene<'_>) {
        self.queue.pass(scene.clocks());
        self.read(scene);
        if scene.chance(3) && self.at_work.len() < 10 {
            self.lease(scene);
        }
        self.work(scene);
        self.bury(scene);
        if scene.chance(if scene.is_calm { 10 } else { 60 }) {
            self.redrive(scene);
        }
        while let Some(message) = self.post.arrived(scene.now) {
            self.take(scene, message);
        }
        self.keep();
        for answer in self.log.step(scene) {
            self.leaves(scene, answer);
        }
    }

    fn keep(&mut self) {
        self.log.keep(self.queue.take_rows(&self.id));
    }

    fn answer(&mut self, answer: Message) {
        self.keep();
        self.log.answer(answer);
    }

    fn read(&mut self, scene: &mut Scene<'_>) {
        if scene.fault(200) {
            self.queue.rest();
        }
        if self.queue.wants(scene.clocks()) == Wants::Nothing {
            return;
        }
        let lane = scene.some_lane();
        let from = self.queue.reading().next(lane.origin, lane.partition);
        let offsets = from.0..scene.end.next(lane.origin, lane.partition).0.min(from.0 + 4);
        let event =
            |offset| v1::StoredEvent { offset, key: Some(key_bytes(offset)), ..v1::StoredEvent::default() };
        self.queue.arrive(lane, Hlc::at(scene.clocks().time), offsets.map(event).collect(), scene.clocks());
    }

    fn lease(&mut self, scene: &mut Scene<'_>) {
        let wish = Wish {
            worker: "worker".into(),
            events: scene.rng.random_range(1..4),
            bytes: 1 << 20,
            lease: None,
            lanes: Lanes::default(),
        };
        for leased in self.queue.take(&wish, scene.clocks()).0 {
            let (place, number, until) = (leased.place, leased.number, scene.time_of(leased.until));
            let key = self.queue.settings.ordered_by_key.then(|| key_of(place.offset.0));
            let leased = Message::Leased(Lease { place, number, key, from: scene.now, until });
            if mutant::is(Mutant::LeasedBeforeKept) {
                self.leaves(scene, leased)
            } else {
                self.answer(leased)
            }
        }
    }

    /// Lets a random worker complete, release, reject or extend its lease, or crash.
    fn work(&mut self, scene: &mut Scene<'_>) {
        if self.at_work.is_empty() || scene.fault(2) {
            return;
        }
        let lease = self.at_work.swap_remove(scene.rng.random_range(0..self.at_work.len()));
        let outcome = match if scene.is_calm { 0 } else { scene.rng.random_range(0..10) } {
            0..4 => {
                self.handled.add(lease.place);
                Outcome::Done
            }
            4 | 5 => {
                Outcome::GiveBack { delay: None, reason: "it fails".to_owned(), untried: scene.chance(3) }
            }
            6 => Outcome::Reject("poison".to_owned()),
            7 | 8 => {
                self.at_work.push(lease);
                Outcome::Extend(Duration::from_millis(LEASE))
            }
            _ => return scene.met.met("queue: a worker dies"),
        };
        self.post.send(scene, Message::Settle(lease.place, lease.number, outcome));
    }

    /// Publishes dead letters as the gateway does: a batch is logged before it is published, and is identical on every
    /// retry.
    fn bury(&mut self, scene: &mut Scene<'_>) {
        let Some((letters, before)) = self.queue.dying(3).filter(|_| scene.now >= self.buries_after) else {
            return;
        };
        self.buries_after = scene.now + BURIED_WITHIN;
        let batch = before.unwrap_or_else(|| {
            let (producer, sequence) = match self.queue.last_letters() {
                Some(last) => (last.producer, last.sequence.plus(last.letters.len() as u32)),
                None => (ProducerId(scene.step as i64), Sequence::ZERO),
            };
            let letters = letters.iter().map(|letter| (letter.place, letter.number)).collect();
            let batch = LetterBatch { stream: DEAD, producer, sequence, letters };
            if !mutant::is(Mutant::LettersNotNoted) {
                self.queue.bury(Some(batch.clone()));
            }
            batch
        });
        self.answer(Message::Publish(batch, self.coordinator));
    }

    /// Returns the offset up to which dead letters have been redriven.
    fn driven(&self) -> Offset {
        self.queue.driven(DEAD).next(dead_lane().origin, dead_lane().partition)
    }

    fn redrive(&mut self, scene: &mut Scene<'_>) {
        let (from, call) = (self.driven(), Bytes::from(scene.step.to_string()));
        let letter = |(at, place): (u64, &Place)| {
            let key = hash_of(Some(&key_bytes(place.offset.0)));
            (Offset(at + 1), Some(Driven { place: *place, key, is_gone: false }))
        };
        let letters: Vec<_> = (0..).zip(&self.letters).skip(from.0 as usize).take(5).map(letter).collect();
        if letters.is_empty() {
            return;
        }
        self.queue.drive(Part { lane: dead_lane(), from, letters }, u32::MAX, &call);
        for place in &self.letters[from.0 as usize..self.driven().0 as usize] {
            scene.met.met("queue: a dead letter is tried anew");
            self.settled.driven(*place, scene.step);
        }
    }

    fn take(&mut self, scene: &mut Scene<'_>, message: Message) {
        match message {
            Message::Leased(lease) => self.at_work.push(lease),
            Message::Settle(place, number, outcome) => {
                scene.say(format_args!("a worker says of {place:?}, lease {number}: {outcome:?}"));
                if self.queue.settle(place, number, outcome.clone(), scene.clocks()).is_err() {
                    return scene.met.met("queue: a lease is lost");
                }
                match outcome {
                    Outcome::Extend(_) => {
                        return self.answer(Message::Extended(place, number, scene.now + LEASE));
                    }
                    // Effective from the next step, because any redrive in this step came first.
                    Outcome::Done => self.answer(Message::Done(place, scene.step + 1)),
                    Outcome::GiveBack { .. } | Outcome::Reject(_) => {}
                }
                self.holders.ended(place, number);
            }
            Message::Publish(batch, coordinator) => {
                let end = self.store(scene, &batch);
                self.post.send(scene, Message::Published(batch, coordinator, end));
            }
            Message::Published(batch, coordinator, end) if coordinator == self.coordinator => {
                self.queue.buried(&batch, (dead_lane(), end));
                self.buries_after = 0;
            }
            Message::Published(..) | Message::Done(..) | Message::Extended(..) => {}
        }
    }

    /// Appends a batch to the dead-letter stream, which deduplicates retries by producer and sequence.
    fn store(&mut self, scene: &mut Scene<'_>, batch: &LetterBatch) -> Offset {
        let known = (batch.producer, batch.sequence.get());
        if let Some(end) = self.batches.get(&known) {
            scene.met.met("queue: dead letters are published again");
            return *end;
        }
        for (place, _) in &batch.letters {
            scene.say(format_args!("{place:?} is in the dead letters"));
            scene.judge(Law::SettledOnce, self.settled.buried(*place));
            self.letters.push(*place);
        }
        *self.batches.entry(known).or_insert(Offset(self.letters.len() as u64))
    }

    /// Checks a committed response and sends it.
    fn leaves(&mut self, scene: &mut Scene<'_>, answer: Message) {
        match answer {
            Message::Leased(lease) => {
                scene.say(format_args!("{lease:?}"));
                scene.judge(Law::OneHolder, self.holders.leased(lease));
                scene.judge(Law::SettledOnce, self.settled.leased(lease.place));
            }
            Message::Done(place, step) => return self.settled.done(place, step),
            Message::Extended(place, number, until) => return self.holders.extended(place, number, until),
            Message::Publish(..) | Message::Settle(..) | Message::Published(..) => {}
        }
        self.post.send(scene, answer);
    }

    pub fn change_coordinator(&mut self, scene: &mut Scene<'_>) {
        self.log.change_coordinator(scene);
        let begins = (self.queue.settings.clone(), 1, Cursor::start(STREAM));
        let mut restoring = Restoring::new(begins, &self.id, scene.clocks());
        for prefix in restoring.keys.clone() {
            self.log.rows(&prefix).iter().for_each(|row| restoring.take(row));
        }
        let before = std::mem::replace(&mut self.queue, restoring.finish());
        if mutant::is(Mutant::QueueReadsOn) {
            before.reading().lanes().for_each(|(lane, next)| self.queue.pass_over(lane, next));
        }
        (self.coordinator, self.buries_after) = (self.coordinator + 1, 0);
        if let Some(at) = scene.set_ahead {
            self.holders.clock_was_set_ahead(at);
        }
        let verdict = self.handled.all_before(&self.queue.cursor(), |place| self.settled.has_died(place));
        scene.judge(Law::NoEventLost, verdict);
    }

    pub fn is_through(&self, scene: &Scene<'_>) -> bool {
        let has_letters = self.driven().0 < self.letters.len() as u64;
        self.queue.is_idle() && !has_letters && self.queue.cursor().has_reached(&scene.end)
    }

    /// Checks that every event was handled. By now all dead letters were redriven to workers that no longer fail.
    pub fn last_checks(&self, scene: &mut Scene<'_>) {
        scene.judge(Law::NoEventLost, self.handled.all_before(&scene.end, |_| false));
    }
}

fn key_of(offset: u64) -> u64 {
    offset % 7
}

fn key_bytes(offset: u64) -> Bytes {
    key_of(offset).to_string().into()
}

fn dead_lane() -> Lane {
    Lane { stream: DEAD, ..lanes_of(Partition(0))[0] }
}
