//! Step-by-step tests of the queue worker's state machine.

use std::time::{Duration, Instant};

use bytes::Bytes;
use meridian_wire::v1::settlement::Outcome;
use meridian_wire::v1::{GiveBack, Settlement};

use super::core::{Core, Effect, Input, Leased, Rules};

const LEASE: Duration = Duration::from_secs(30);
const MAX_HANDLING: Duration = Duration::from_secs(300);
const SECOND: Duration = Duration::from_secs(1);

/// A worker core with a manual clock.
struct Worker {
    core: Core<&'static str>,
    now: Instant,
}

impl Worker {
    fn new(concurrency: usize, prefetch: usize) -> Self {
        let (rules, now) = (Rules { concurrency, prefetch, max_handling: MAX_HANDLING }, Instant::now());
        Self { core: Core::new(rules, now), now }
    }

    /// Creates a worker that has already received `events`.
    fn with(concurrency: usize, events: &[&'static str]) -> Self {
        let mut worker = Self::new(concurrency, events.len() - concurrency);
        worker.step(Input::Look);
        worker.receive(events);
        worker
    }

    fn step(&mut self, input: Input<&'static str>) -> Vec<Effect<&'static str>> {
        self.core.step(input, self.now)
    }

    fn receive(&mut self, events: &[&'static str]) -> Vec<Effect<&'static str>> {
        let leased = |event: &&'static str| Leased { lease: lease(event), time: LEASE, event: *event };
        self.step(Input::Received(events.iter().map(leased).collect()))
    }

    fn done(&mut self, number: u64) -> Vec<Effect<&'static str>> {
        self.step(Input::Ended { number, outcome: Outcome::Done(true) })
    }

    /// Advances the clock to the core's next deadline. Returns the elapsed time and the effects.
    fn sleep(&mut self) -> (Duration, Vec<Effect<&'static str>>) {
        let (begun, at) = (self.now, self.core.look_at(self.now));
        assert!(at > self.now, "it would look for ever");
        self.now = at;
        (at - begun, self.step(Input::Look))
    }
}

fn lease(event: &str) -> Bytes {
    Bytes::copy_from_slice(event.as_bytes())
}

fn settle(words: &[(&'static str, Outcome)]) -> Effect<&'static str> {
    let word = |(event, outcome): &(&'static str, Outcome)| Settlement {
        lease: lease(event),
        outcome: Some(outcome.clone()),
    };
    Effect::Settle(words.iter().map(word).collect())
}

fn untried() -> Outcome {
    Outcome::GiveBack(GiveBack { delay_ms: Some(0), reason: String::new(), untried: true })
}

#[test]
fn it_receives_as_many_as_it_has_room_for_and_handles_as_many_as_it_may() {
    let mut worker = Worker::new(2, 1);
    assert_eq!(worker.step(Input::Look), [Effect::Receive { most: 3 }]);
    assert_eq!(worker.step(Input::Look), [], "one call at a time");
    let begun = worker.receive(&["a", "b", "c"]);
    assert_eq!(begun, [Effect::Begin { number: 1, event: "a" }, Effect::Begin { number: 2, event: "b" }]);
    let next = [
        Effect::Begin { number: 3, event: "c" },
        Effect::Receive { most: 1 },
        settle(&[("b", Outcome::Done(true))]),
    ];
    assert_eq!(worker.done(2), next);
    assert_eq!(worker.step(Input::NotReceived), [], "no node answers");
    assert_eq!(worker.sleep(), (SECOND, vec![Effect::Receive { most: 1 }]));
}

#[test]
fn what_ends_while_a_call_is_under_way_goes_with_the_next_one() {
    let mut worker = Worker::with(3, &["a", "b", "c"]);
    assert!(worker.done(1).contains(&settle(&[("a", Outcome::Done(true))])), "at once");
    assert_eq!(worker.done(3), []);
    assert_eq!(worker.done(2), []);
    let both = settle(&[("c", Outcome::Done(true)), ("b", Outcome::Done(true))]);
    assert_eq!(worker.step(Input::Settled { lost: vec![false] }), [both]);
}

#[test]
fn leases_are_extended_while_functions_run_and_a_lost_one_ends_its_function() {
    let mut worker = Worker::with(1, &["a", "b"]);
    let extended = settle(&[("a", Outcome::ExtendMs(30_000)), ("b", Outcome::ExtendMs(30_000))]);
    for _ in 0..3 {
        assert_eq!(worker.sleep(), (LEASE / 2, vec![extended.clone()]), "that which waits, too");
        assert_eq!(worker.step(Input::Settled { lost: vec![false, false] }), []);
    }
    assert_eq!(worker.sleep(), (LEASE / 2, vec![extended]));
    let lost = worker.step(Input::Settled { lost: vec![true, false] });
    let next =
        [Effect::End { number: 1 }, Effect::Begin { number: 2, event: "b" }, Effect::Receive { most: 1 }];
    assert_eq!(lost, next);
    assert_eq!(worker.done(1), [], "it is another worker's to settle");
}

#[test]
fn a_short_lease_is_extended_by_no_less_than_the_queue_allows() {
    let mut worker = Worker::new(1, 0);
    worker.step(Input::Look);
    let left = Duration::from_millis(997);
    worker.step(Input::Received(vec![Leased { lease: lease("a"), time: left, event: "a" }]));
    assert_eq!(worker.sleep(), (SECOND / 2, vec![settle(&[("a", Outcome::ExtendMs(1000))])]));
}

#[test]
fn a_function_has_its_time_and_no_more() {
    let mut worker = Worker::with(2, &["a", "b"]);
    worker.step(Input::Longer { number: 2, time: 2 * MAX_HANDLING });
    let begun = worker.now;
    let mut ended = Vec::new();
    while worker.now < begun + 3 * MAX_HANDLING && ended.len() < 2 {
        let (_, effects) = worker.sleep();
        for effect in effects {
            match effect {
                Effect::End { number } => ended.push((number, worker.now - begun)),
                Effect::Settle(words) => {
                    worker.step(Input::Settled { lost: vec![false; words.len()] });
                }
                Effect::Receive { .. } | Effect::Begin { .. } => {}
            }
        }
    }
    assert_eq!(ended, [(1, MAX_HANDLING), (2, 2 * MAX_HANDLING)]);
}

#[test]
fn a_stop_gives_back_what_was_not_begun_and_waits_for_the_rest() {
    let mut worker = Worker::with(1, &["a", "b"]);
    assert_eq!(worker.step(Input::Stop), [settle(&[("b", untried())])]);
    assert_eq!(worker.step(Input::Settled { lost: vec![false] }), []);
    assert!(!worker.core.is_over(worker.now));
    assert_eq!(worker.done(1), [settle(&[("a", Outcome::Done(true))])]);
    assert!(!worker.core.is_over(worker.now), "the queue does not know yet");
    worker.step(Input::Settled { lost: vec![false] });
    assert!(worker.core.is_over(worker.now));
}

#[test]
fn events_that_are_on_their_way_at_a_stop_are_given_back() {
    let mut worker = Worker::new(2, 0);
    worker.step(Input::Look);
    assert_eq!(worker.step(Input::Stop), []);
    assert!(!worker.core.is_over(worker.now));
    assert_eq!(worker.receive(&["a"]), [settle(&[("a", untried())])]);
    worker.step(Input::Settled { lost: vec![false] });
    assert!(worker.core.is_over(worker.now));

    let mut idle = Worker::new(2, 0);
    idle.step(Input::Look);
    idle.step(Input::Stop);
    let (waited, _) = idle.sleep();
    assert!(idle.core.is_over(idle.now) && waited < SECOND, "nothing is on its way");
}

#[test]
fn what_could_not_be_settled_is_tried_again_until_the_lease_is_over() {
    let mut worker = Worker::with(1, &["a"]);
    let done = settle(&[("a", Outcome::Done(true))]);
    assert_eq!(worker.done(1), [Effect::Receive { most: 1 }, done.clone()]);
    let begun = worker.now;
    while worker.now < begun + LEASE {
        assert_eq!(worker.step(Input::NotSettled), []);
        assert_eq!(worker.sleep(), (SECOND, vec![done.clone()]));
    }
    worker.step(Input::NotSettled);
    worker.step(Input::Stop);
    worker.step(Input::NotReceived);
    assert!(worker.core.is_over(worker.now), "it is another worker's now");
}
