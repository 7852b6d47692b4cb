//! Records the actions of members in order, and checks the delivery invariants.

use std::collections::{BTreeMap, BTreeSet};

use meridian_sdk::types::{Lane, Offset};
use meridian_sdk::{ConsumedEvent, GroupEvent, Job};
use parking_lot::Mutex;
use tokio::sync::watch;

use super::scenario::Scenario;

/// An event that was delivered to a member.
#[derive(Clone, Debug)]
pub struct DeliveredEvent {
    pub number: u64,
    lane: Lane,
    offset: Offset,
    may_be_repeated: bool,
    tries: u32,
}

impl DeliveredEvent {
    fn new(event: &ConsumedEvent, may_be_repeated: bool, tries: u32) -> Self {
        let value = event.value.as_deref().expect("a value");
        let number = std::str::from_utf8(value).expect("text").parse().expect("a number");
        Self { number, lane: event.lane, offset: event.offset, may_be_repeated, tries }
    }
}

impl From<&GroupEvent> for DeliveredEvent {
    fn from(event: &GroupEvent) -> Self {
        Self::new(event, event.may_be_repeated, 0)
    }
}

impl From<&Job> for DeliveredEvent {
    fn from(job: &Job) -> Self {
        Self::new(job, false, job.tries)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    Started,
    Handled,
    Failed,
}

#[derive(Default)]
pub struct History {
    entries: Mutex<Vec<Entry>>,
    changed: watch::Sender<()>,
}

#[derive(Clone, Debug)]
enum Entry {
    Action(String, Action, DeliveredEvent),
    Killed(String),
}

impl History {
    /// Records an action, unless the member was killed.
    pub fn record(&self, member: &str, action: Action, delivered: &DeliveredEvent) {
        let mut entries = self.entries.lock();
        let is_dead = |entry: &Entry| matches!(entry, Entry::Killed(dead) if dead == member);
        if !entries.iter().any(is_dead) {
            entries.push(Entry::Action(member.to_owned(), action, delivered.clone()));
        }
        drop(entries);
        self.changed.send_replace(());
    }

    pub fn record_kill(&self, member: &str) {
        self.entries.lock().push(Entry::Killed(member.to_owned()));
    }

    /// Returns how many events a member has handled or failed.
    pub fn finished(&self, member: &str) -> usize {
        let is_finished_by_member = |entry: &&Entry| matches!(entry, Entry::Action(owner, action, _) if owner == member && *action != Action::Started);
        self.entries.lock().iter().filter(is_finished_by_member).count()
    }

    pub fn handled(&self) -> BTreeSet<u64> {
        let entries = self.entries.lock();
        let handled = entries.iter().filter_map(|entry| match entry {
            Entry::Action(_, Action::Handled, delivered) => Some(delivered.number),
            _ => None,
        });
        handled.collect()
    }

    /// Waits until `condition` is true.
    pub async fn wait_until(&self, condition: impl Fn(&Self) -> bool) {
        let mut changed = self.changed.subscribe();
        while !condition(self) {
            changed.changed().await.expect("the history owns the sender");
        }
    }

    /// Checks the invariants of a consumer group.
    pub fn check_group(&self, scenario: &Scenario) {
        let mut max_offsets: BTreeMap<Lane, Offset> = BTreeMap::new();
        let mut handled = BTreeSet::new();
        for entry in self.entries.lock().iter() {
            let Entry::Action(member, Action::Handled, delivered) = entry else { continue };
            let before = max_offsets.get(&delivered.lane).copied();
            assert!(
                delivered.may_be_repeated || before.is_none_or(|before| delivered.offset > before),
                "{member} handled {delivered:?} behind {before:?}, and it was not marked"
            );
            max_offsets.insert(delivered.lane, before.unwrap_or_default().max(delivered.offset));
            let is_first = handled.insert(delivered.number);
            if scenario.expect.repeats == Some(false) {
                assert!(is_first && !delivered.may_be_repeated, "{member} handled {delivered:?} again");
            }
        }
    }

    /// Checks the invariants of a work queue. `next_with_same_key` maps each event to the next event with the same key.
    pub fn check_queue(&self, scenario: &Scenario, next_of_key: &BTreeMap<u64, u64>) {
        let entries = self.entries.lock();
        let mut killed = BTreeSet::new();
        let mut in_progress: BTreeMap<u64, &str> = BTreeMap::new();
        let mut handled: BTreeMap<u64, &str> = BTreeMap::new();
        let mut tries: BTreeMap<u64, u32> = BTreeMap::new();
        // The history indexes of each event's first and last attempt.
        let mut attempt_spans: BTreeMap<u64, (usize, usize)> = BTreeMap::new();
        for (time, entry) in entries.iter().enumerate() {
            let (member, action, delivered) = match entry {
                Entry::Action(member, action, delivered) => (member.as_str(), *action, delivered),
                Entry::Killed(member) => {
                    killed.insert(member.as_str());
                    in_progress.retain(|_, owner| *owner != member.as_str());
                    continue;
                }
            };
            let number = delivered.number;
            match action {
                Action::Started => {
                    let other = in_progress.insert(number, member);
                    assert_eq!(other, None, "{member} got {delivered:?}, which another has");
                    let before = handled.get(&number);
                    assert!(
                        before.is_none_or(|owner| killed.contains(owner)),
                        "{member} got {delivered:?}, which is done"
                    );
                    let previous_attempt = tries.insert(number, delivered.tries).unwrap_or(0);
                    let is_next = delivered.tries == previous_attempt + 1
                        || (delivered.tries > previous_attempt && !killed.is_empty());
                    assert!(is_next, "{member} got {delivered:?} after try {previous_attempt}");
                    attempt_spans.entry(number).or_insert((time, time)).1 = time;
                }
                Action::Handled | Action::Failed => {
                    in_progress.remove(&number);
                    if action == Action::Handled {
                        handled.insert(number, member);
                    }
                }
            }
        }
        if scenario.queue.as_ref().is_some_and(|queue| queue.ordered_by_key) {
            assert!(!next_of_key.is_empty(), "there are no keys");
            for (event, next) in next_of_key {
                assert!(
                    attempt_spans[event].1 < attempt_spans[next].0,
                    "{next} was tried before {event} was done"
                );
            }
        }
    }
}
