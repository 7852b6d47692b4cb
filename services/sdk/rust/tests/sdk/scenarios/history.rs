//! Records the actions of members in order, and checks the delivery invariants.

use std::collections::{BTreeMap, BTreeSet};

use meridian_sdk::types::{Lane, Offset};
use meridian_sdk::{ConsumedEvent, GroupEvent, Job};
use parking_lot::Mutex;
use tokio::sync::watch;

use super::scenario::Scenario;

/// An event that was delivered to a member.
#[derive(Clone, Debug)]
pub struct Held {
    pub number: u64,
    lane: Lane,
    offset: Offset,
    is_marked: bool,
    tries: u32,
}

impl Held {
    fn new(event: &ConsumedEvent, is_marked: bool, tries: u32) -> Self {
        let value = event.value.as_deref().expect("a value");
        let number = std::str::from_utf8(value).expect("text").parse().expect("a number");
        Self { number, lane: event.lane, offset: event.offset, is_marked, tries }
    }
}

impl From<&GroupEvent> for Held {
    fn from(event: &GroupEvent) -> Self {
        Self::new(event, event.may_be_repeated, 0)
    }
}

impl From<&Job> for Held {
    fn from(job: &Job) -> Self {
        Self::new(job, false, job.tries)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum What {
    Tried,
    Handled,
    Failed,
}

#[derive(Default)]
pub struct History {
    lines: Mutex<Vec<Line>>,
    changed: watch::Sender<()>,
}

#[derive(Clone, Debug)]
enum Line {
    Did(String, What, Held),
    Killed(String),
}

impl History {
    /// Records an action, unless the member was killed.
    pub fn note(&self, member: &str, what: What, held: &Held) {
        let mut lines = self.lines.lock();
        let is_dead = |line: &Line| matches!(line, Line::Killed(dead) if dead == member);
        if !lines.iter().any(is_dead) {
            lines.push(Line::Did(member.to_owned(), what, held.clone()));
        }
        drop(lines);
        self.changed.send_replace(());
    }

    pub fn killed(&self, member: &str) {
        self.lines.lock().push(Line::Killed(member.to_owned()));
    }

    /// Returns how many events a member has handled or failed.
    pub fn finished(&self, member: &str) -> usize {
        let is_its =
            |line: &&Line| matches!(line, Line::Did(by, what, _) if by == member && *what != What::Tried);
        self.lines.lock().iter().filter(is_its).count()
    }

    pub fn handled(&self) -> BTreeSet<u64> {
        let lines = self.lines.lock();
        let handled = lines.iter().filter_map(|line| match line {
            Line::Did(_, What::Handled, held) => Some(held.number),
            _ => None,
        });
        handled.collect()
    }

    /// Waits until `condition` is true.
    pub async fn until(&self, so: impl Fn(&Self) -> bool) {
        let mut changed = self.changed.subscribe();
        while !so(self) {
            changed.changed().await.expect("the history owns the sender");
        }
    }

    /// Checks the invariants of a consumer group.
    pub fn check_group(&self, scenario: &Scenario) {
        let mut furthest: BTreeMap<Lane, Offset> = BTreeMap::new();
        let mut handled = BTreeSet::new();
        for line in self.lines.lock().iter() {
            let Line::Did(member, What::Handled, held) = line else { continue };
            let before = furthest.get(&held.lane).copied();
            assert!(
                held.is_marked || before.is_none_or(|before| held.offset > before),
                "{member} handled {held:?} behind {before:?}, and it was not marked"
            );
            furthest.insert(held.lane, before.unwrap_or_default().max(held.offset));
            let is_first = handled.insert(held.number);
            if scenario.expect.repeats == Some(false) {
                assert!(is_first && !held.is_marked, "{member} handled {held:?} again");
            }
        }
    }

    /// Checks the invariants of a work queue. `next_of_key` maps each event to the next one with the same key.
    pub fn check_queue(&self, scenario: &Scenario, next_of_key: &BTreeMap<u64, u64>) {
        let lines = self.lines.lock();
        let mut killed = BTreeSet::new();
        let mut in_hand: BTreeMap<u64, &str> = BTreeMap::new();
        let mut handled: BTreeMap<u64, &str> = BTreeMap::new();
        let mut tries: BTreeMap<u64, u32> = BTreeMap::new();
        // The history indexes of each event's first and last attempt.
        let mut times: BTreeMap<u64, (usize, usize)> = BTreeMap::new();
        for (time, line) in lines.iter().enumerate() {
            let (member, what, held) = match line {
                Line::Did(member, what, held) => (member.as_str(), *what, held),
                Line::Killed(member) => {
                    killed.insert(member.as_str());
                    in_hand.retain(|_, by| *by != member.as_str());
                    continue;
                }
            };
            let number = held.number;
            match what {
                What::Tried => {
                    let other = in_hand.insert(number, member);
                    assert_eq!(other, None, "{member} got {held:?}, which another has");
                    let before = handled.get(&number);
                    assert!(
                        before.is_none_or(|by| killed.contains(by)),
                        "{member} got {held:?}, which is done"
                    );
                    let tried = tries.insert(number, held.tries).unwrap_or(0);
                    let is_next = held.tries == tried + 1 || (held.tries > tried && !killed.is_empty());
                    assert!(is_next, "{member} got {held:?} after try {tried}");
                    times.entry(number).or_insert((time, time)).1 = time;
                }
                What::Handled | What::Failed => {
                    in_hand.remove(&number);
                    if what == What::Handled {
                        handled.insert(number, member);
                    }
                }
            }
        }
        if scenario.queue.as_ref().is_some_and(|queue| queue.ordered_by_key) {
            assert!(!next_of_key.is_empty(), "there are no keys");
            for (event, next) in next_of_key {
                assert!(times[event].1 < times[next].0, "{next} was tried before {event} was done");
            }
        }
    }
}
