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
    change_tx: watch::Sender<()>,
}

#[derive(Clone, Debug)]
enum Entry {
    Action(String, Action, DeliveredEvent),
    Killed(String),
}

impl History {
    /// Records an action, unless the member was killed.
    pub fn record(&self, member: &str, action: Action, delivered_event: &DeliveredEvent) {
        let mut entries = self.entries.lock();
        let is_kill_of_member =
            |entry: &Entry| matches!(entry, Entry::Killed(killed_member) if killed_member == member);
        if !entries.iter().any(is_kill_of_member) {
            entries.push(Entry::Action(member.to_owned(), action, delivered_event.clone()));
        }
        drop(entries);
        self.change_tx.send_replace(());
    }

    pub fn record_kill(&self, member: &str) {
        self.entries.lock().push(Entry::Killed(member.to_owned()));
    }

    /// Returns how many events a member has handled or failed.
    pub fn finished_count(&self, member: &str) -> usize {
        let is_finished_by_member = |entry: &&Entry| matches!(entry, Entry::Action(owner, action, _) if owner == member && *action != Action::Started);
        self.entries.lock().iter().filter(is_finished_by_member).count()
    }

    pub fn handled_events(&self) -> BTreeSet<u64> {
        let entries = self.entries.lock();
        let handled_numbers = entries.iter().filter_map(|entry| match entry {
            Entry::Action(_, Action::Handled, delivered_event) => Some(delivered_event.number),
            _ => None,
        });
        handled_numbers.collect()
    }

    /// Waits until `condition` is true.
    pub async fn wait_until(&self, condition: impl Fn(&Self) -> bool) {
        let mut change_rx = self.change_tx.subscribe();
        while !condition(self) {
            change_rx.changed().await.expect("the history owns the sender");
        }
    }

    /// Checks the invariants of a consumer group.
    pub fn check_group(&self, scenario: &Scenario) {
        let mut max_offsets: BTreeMap<Lane, Offset> = BTreeMap::new();
        let mut handled_event_numbers = BTreeSet::new();
        for entry in self.entries.lock().iter() {
            let Entry::Action(member, Action::Handled, delivered_event) = entry else { continue };
            let previous_max_offset = max_offsets.get(&delivered_event.lane).copied();
            assert!(
                delivered_event.may_be_repeated
                    || previous_max_offset
                        .is_none_or(|previous_max_offset| delivered_event.offset > previous_max_offset),
                "{member} handled {delivered_event:?} behind {previous_max_offset:?}, and it was not marked"
            );
            max_offsets.insert(
                delivered_event.lane,
                previous_max_offset.unwrap_or_default().max(delivered_event.offset),
            );
            let is_first_delivery = handled_event_numbers.insert(delivered_event.number);
            if scenario.expect.repeats == Some(false) {
                assert!(
                    is_first_delivery && !delivered_event.may_be_repeated,
                    "{member} handled {delivered_event:?} again"
                );
            }
        }
    }

    /// Checks the invariants of a work queue. `next_with_same_key` maps each event to the next event with the same key.
    pub fn check_queue(&self, scenario: &Scenario, next_with_same_key: &BTreeMap<u64, u64>) {
        let entries = self.entries.lock();
        let mut killed_members = BTreeSet::new();
        let mut owner_by_active_event: BTreeMap<u64, &str> = BTreeMap::new();
        let mut handler_by_event: BTreeMap<u64, &str> = BTreeMap::new();
        let mut last_attempt_by_event: BTreeMap<u64, u32> = BTreeMap::new();
        // The history indexes of each event's first and last attempt.
        let mut attempt_spans: BTreeMap<u64, (usize, usize)> = BTreeMap::new();
        for (entry_index, entry) in entries.iter().enumerate() {
            let (member, action, delivered_event) = match entry {
                Entry::Action(member, action, delivered_event) => (member.as_str(), *action, delivered_event),
                Entry::Killed(member) => {
                    killed_members.insert(member.as_str());
                    owner_by_active_event.retain(|_, owner| *owner != member.as_str());
                    continue;
                }
            };
            let number = delivered_event.number;
            match action {
                Action::Started => {
                    let other_owner = owner_by_active_event.insert(number, member);
                    assert_eq!(other_owner, None, "{member} got {delivered_event:?}, which another has");
                    let previous_handler = handler_by_event.get(&number);
                    assert!(
                        previous_handler.is_none_or(|owner| killed_members.contains(owner)),
                        "{member} got {delivered_event:?}, which is done"
                    );
                    let previous_attempt =
                        last_attempt_by_event.insert(number, delivered_event.tries).unwrap_or(0);
                    let is_next_attempt = delivered_event.tries == previous_attempt + 1
                        || (delivered_event.tries > previous_attempt && !killed_members.is_empty());
                    assert!(is_next_attempt, "{member} got {delivered_event:?} after try {previous_attempt}");
                    attempt_spans.entry(number).or_insert((entry_index, entry_index)).1 = entry_index;
                }
                Action::Handled | Action::Failed => {
                    owner_by_active_event.remove(&number);
                    if action == Action::Handled {
                        handler_by_event.insert(number, member);
                    }
                }
            }
        }
        if scenario.queue.as_ref().is_some_and(|queue| queue.ordered_by_key) {
            assert!(!next_with_same_key.is_empty(), "there are no keys");
            for (event, next_event) in next_with_same_key {
                assert!(
                    attempt_spans[event].1 < attempt_spans[next_event].0,
                    "{next_event} was tried before {event} was done"
                );
            }
        }
    }
}
