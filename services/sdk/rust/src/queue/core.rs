//! A pure state machine that decides what a queue worker receives, extends and settles next.
//!
//! The number of running handlers never exceeds the concurrency limit. A lease is extended until its handler finishes
//! or times out. The event is then settled without waiting to fill a batch. No handler starts after a stop.

use std::collections::{BTreeMap, VecDeque};
use std::time::{Duration, Instant};

use bytes::Bytes;
use meridian_wire::v1::settlement::Outcome;
use meridian_wire::v1::{GiveBack, Settlement};

/// The maximum number of events or settlements in one call.
const MOST: usize = 1000;
/// The shortest allowed lease extension. A one-second lease has slightly less than that left when it arrives.
const SHORTEST_LEASE: Duration = Duration::from_secs(1);
const LONGEST_LEASE: Duration = Duration::from_secs(12 * 3600);
/// The delay before retrying a call that failed on every node.
const AGAIN_AFTER: Duration = Duration::from_secs(1);
/// How long to wait after a stop for an in-flight receive, so that its events can be returned to the queue.
const UNDER_WAY: Duration = Duration::from_millis(500);
/// Caps configured durations, so that adding them to an `Instant` cannot overflow.
const FOREVER: Duration = Duration::from_secs(100 * 365 * 86_400);
/// The sleep time when no deadline is pending.
const IDLE: Duration = Duration::from_secs(3600);

/// The limits that a worker observes.
#[derive(Clone, Copy, Debug)]
pub(super) struct Rules {
    /// The maximum number of concurrent handlers.
    pub(super) concurrency: usize,
    /// The number of events that can be leased in addition to those being handled.
    pub(super) prefetch: usize,
    /// The time limit for one handler.
    pub(super) max_handling: Duration,
}

/// An event with its lease.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Leased<E> {
    pub(super) lease: Bytes,
    /// The duration of the lease.
    pub(super) time: Duration,
    pub(super) event: E,
}

/// An input to the worker's state machine.
#[derive(Debug)]
pub(super) enum Input<E> {
    /// Time has passed.
    Look,
    Received(Vec<Leased<E>>),
    /// The receive call failed on every node.
    NotReceived,
    /// A handler returned or panicked.
    Ended {
        number: u64,
        outcome: Outcome,
    },
    /// A handler moved its deadline to `duration` from now.
    Longer {
        number: u64,
        time: Duration,
    },
    /// The settle call succeeded. `lost` has one flag per settlement, set if its lease was lost.
    Settled {
        lost: Vec<bool>,
    },
    /// The settle call failed on every node.
    NotSettled,
    /// Starts a graceful shutdown, in which running handlers finish.
    Stop,
}

/// An action for the worker to perform.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum Effect<E> {
    /// Requests events. At most one receive call is in flight.
    Receive {
        most: usize,
    },
    Begin {
        number: u64,
        event: E,
    },
    /// Cancels a handler whose event this worker no longer owns.
    End {
        number: u64,
    },
    /// Sends settlements. At most one settle call is in flight.
    Settle(Vec<Settlement>),
}

#[derive(Debug)]
struct Held<E> {
    /// `None` while the event's handler is running.
    event: Option<E>,
    lease: Bytes,
    time: Duration,
    until: Instant,
    is_extending: bool,
    /// The time at which the running handler times out.
    give_up: Option<Instant>,
}

/// A result or lease extension to report to the queue.
#[derive(Debug)]
struct Word {
    number: u64,
    lease_until: Instant,
    settlement: Settlement,
}

/// The state of a worker: its leased events in arrival order, and its pending calls.
#[derive(Debug)]
pub(super) struct Core<E> {
    rules: Rules,
    held: BTreeMap<u64, Held<E>>,
    /// The id assigned to the most recently received event.
    last: u64,
    is_receiving: bool,
    receive_again: Instant,
    to_tell: VecDeque<Word>,
    /// The settlements of the call that was sent at `settle_sent_at`.
    telling: Vec<Word>,
    told_at: Instant,
    tell_again: Instant,
    stopped: Option<Instant>,
}

impl<E> Core<E> {
    pub(super) fn new(rules: Rules, now: Instant) -> Self {
        Self {
            rules,
            held: BTreeMap::new(),
            last: 0,
            is_receiving: false,
            receive_again: now,
            to_tell: VecDeque::new(),
            telling: Vec::new(),
            told_at: now,
            tell_again: now,
            stopped: None,
        }
    }

    /// Applies an input and returns the actions to perform.
    pub(super) fn step(&mut self, input: Input<E>, now: Instant) -> Vec<Effect<E>> {
        let mut effects = Vec::new();
        match input {
            Input::Look => {}
            Input::Received(events) => {
                self.is_receiving = false;
                events.into_iter().for_each(|leased| self.take(leased, now));
            }
            Input::NotReceived => {
                self.is_receiving = false;
                self.receive_again = now + AGAIN_AFTER;
            }
            Input::Ended { number, outcome } => self.settle(number, outcome),
            Input::Longer { number, time } => {
                if let Some(held) = self.held.get_mut(&number) {
                    held.give_up = Some(now + time.min(FOREVER));
                }
            }
            Input::Settled { lost } => self.told(&lost, &mut effects),
            Input::NotSettled => self.not_told(now),
            Input::Stop => self.stopped = self.stopped.or(Some(now)),
        }
        self.end_stuck(now, &mut effects);
        if self.stopped.is_some() {
            self.give_back_untried();
        } else {
            self.begin(now, &mut effects);
        }
        self.extend(now);
        let room = self.room();
        if room > 0 && !self.is_receiving && now >= self.receive_again {
            self.is_receiving = true;
            effects.push(Effect::Receive { most: room });
        }
        if self.may_tell() && now >= self.tell_again {
            let words = self.to_tell.len().min(MOST);
            self.telling = self.to_tell.drain(..words).collect();
            self.told_at = now;
            effects.push(Effect::Settle(self.telling.iter().map(|word| word.settlement.clone()).collect()));
        }
        effects
    }

    /// Returns the time at which the next `Input::Tick` is due.
    pub(super) fn look_at(&self, now: Instant) -> Instant {
        let receive = (self.room() > 0 && !self.is_receiving).then_some(self.receive_again);
        let tell = self.may_tell().then_some(self.tell_again);
        let under_way = self.stopped.map(|at| at + UNDER_WAY).filter(|at| *at > now);
        let held = self.held.values().flat_map(|held| {
            let extend = (!held.is_extending).then(|| held.extend_at());
            [extend, held.give_up]
        });
        let all = held.chain([receive, tell, under_way]).flatten();
        all.min().unwrap_or(now + IDLE)
    }

    /// Returns whether the worker was stopped and has no work left.
    pub(super) fn is_over(&self, now: Instant) -> bool {
        let has_nothing = self.held.is_empty() && self.to_tell.is_empty() && self.telling.is_empty();
        let comes_nothing = |at| !self.is_receiving || now >= at + UNDER_WAY;
        has_nothing && self.stopped.is_some_and(comes_nothing)
    }

    /// Returns how many more events the worker can lease now.
    fn room(&self) -> usize {
        let most = self.rules.concurrency.saturating_add(self.rules.prefetch);
        if self.stopped.is_some() { 0 } else { most.saturating_sub(self.held.len()).min(MOST) }
    }

    fn may_tell(&self) -> bool {
        self.telling.is_empty() && !self.to_tell.is_empty()
    }

    fn take(&mut self, leased: Leased<E>, now: Instant) {
        let time = leased.time.clamp(SHORTEST_LEASE, LONGEST_LEASE);
        self.last += 1;
        let held = Held {
            event: Some(leased.event),
            lease: leased.lease,
            time,
            until: now + time,
            is_extending: false,
            give_up: None,
        };
        self.held.insert(self.last, held);
    }

    /// Releases an event and queues its outcome for reporting.
    fn settle(&mut self, number: u64, outcome: Outcome) {
        // The entry is missing if the lease was lost or the handler timed out.
        if let Some(Held { lease, until: lease_until, .. }) = self.held.remove(&number) {
            let settlement = Settlement { lease, outcome: Some(outcome) };
            self.to_tell.push_back(Word { number, lease_until, settlement });
        }
    }

    fn end_stuck(&mut self, now: Instant, effects: &mut Vec<Effect<E>>) {
        let is_stuck = |held: &Held<E>| held.give_up.is_some_and(|at| now >= at);
        let stuck: Vec<u64> =
            self.held.iter().filter(|(_, held)| is_stuck(held)).map(|(number, _)| *number).collect();
        for number in stuck {
            let reason = "the function took longer than the worker allows (`max_handling`)".to_owned();
            let given_back = GiveBack { delay_ms: None, reason, untried: false };
            self.settle(number, Outcome::GiveBack(given_back));
            effects.push(Effect::End { number });
        }
    }

    fn begin(&mut self, now: Instant, effects: &mut Vec<Effect<E>>) {
        let running = self.held.values().filter(|held| held.event.is_none()).count();
        let free = self.rules.concurrency.saturating_sub(running);
        let give_up = now + self.rules.max_handling.min(FOREVER);
        let waiting = self.held.iter_mut().filter(|(_, held)| held.event.is_some());
        for (&number, held) in waiting.take(free) {
            if let Some(event) = held.event.take() {
                held.give_up = Some(give_up);
                effects.push(Effect::Begin { number, event });
            }
        }
    }

    /// Returns unstarted events to the queue, so that other workers can receive them immediately.
    fn give_back_untried(&mut self) {
        let waiting = self.held.iter().filter(|(_, held)| held.event.is_some());
        let waiting: Vec<u64> = waiting.map(|(number, _)| *number).collect();
        for number in waiting {
            let given_back = GiveBack { delay_ms: Some(0), reason: String::new(), untried: true };
            self.settle(number, Outcome::GiveBack(given_back));
        }
    }

    fn extend(&mut self, now: Instant) {
        for (&number, held) in &mut self.held {
            if held.is_extending || now < held.extend_at() {
                continue;
            }
            held.is_extending = true;
            let time = u64::try_from(held.time.as_millis()).unwrap_or(u64::MAX);
            let settlement = Settlement { lease: held.lease.clone(), outcome: Some(Outcome::ExtendMs(time)) };
            self.to_tell.push_back(Word { number, lease_until: held.until, settlement });
        }
    }

    fn told(&mut self, lost: &[bool], effects: &mut Vec<Effect<E>>) {
        for (word, is_lost) in std::mem::take(&mut self.telling).into_iter().zip(lost) {
            // Only extensions have an entry. Other settlements concern events that were already released.
            let Some(held) = self.held.get_mut(&word.number) else { continue };
            if !is_lost {
                (held.until, held.is_extending) = (self.told_at + held.time, false);
                continue;
            }
            if held.event.is_none() {
                effects.push(Effect::End { number: word.number });
            }
            self.held.remove(&word.number);
        }
    }

    fn not_told(&mut self, now: Instant) {
        self.tell_again = now + AGAIN_AFTER;
        for word in std::mem::take(&mut self.telling).into_iter().rev() {
            if let Some(held) = self.held.get_mut(&word.number) {
                // This was an extension, which `extend_leases` will request again.
                held.is_extending = false;
            } else if now < word.lease_until && !is_extension(&word) {
                self.to_tell.push_front(word);
            }
        }
    }
}

fn is_extension(word: &Word) -> bool {
    matches!(word.settlement.outcome, Some(Outcome::ExtendMs(_)))
}

impl<E> Held<E> {
    /// Returns when to extend the lease. Half of its duration is left for retries.
    fn extend_at(&self) -> Instant {
        self.until - self.time / 2
    }
}
