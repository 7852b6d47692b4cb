//! Records the events on which a reader or a group was told that its filter cannot be evaluated.

use std::collections::BTreeSet;
use std::sync::Arc;

use meridian_sdk::FilterFailure;
use parking_lot::Mutex;

use super::content::Verdict;
use super::writer::{Position, SentEvent, acknowledged_events};
use crate::violation::{Invariant, Violation};

#[derive(Default)]
pub struct FilterFailures(Arc<Mutex<BTreeSet<Position>>>);

impl FilterFailures {
    /// Returns the callback for a client's `on_filter_failure`.
    pub fn recorder(&self) -> impl Fn(&FilterFailure) + Send + Sync + use<> {
        let positions = Arc::clone(&self.0);
        move |failure: &FilterFailure| {
            let lane = failure.lane;
            positions.lock().extend(failure.offsets.iter().map(|&offset| Position { lane, offset }));
        }
    }

    #[cfg(test)]
    pub fn at(offsets: &[u64]) -> Self {
        Self(Arc::new(Mutex::new(offsets.iter().copied().map(Position::at).collect())))
    }

    pub fn is_empty(&self) -> bool {
        self.0.lock().is_empty()
    }

    pub fn contains(&self, position: Position) -> bool {
        self.0.lock().contains(&position)
    }

    /// Whether a reported event can be a copy of the one at `position`, which another home has stored.
    pub fn may_contain_retry_of(&self, position: Position, sent: &[SentEvent]) -> bool {
        self.0.lock().iter().any(|reported| {
            reported.lane.origin != position.lane.origin
                && acknowledged_events(sent).all(|(_, acknowledged)| acknowledged != *reported)
        })
    }

    pub fn find_false_report(&self, reader: &str, sent: &[SentEvent]) -> Option<Violation> {
        let (number, position) = acknowledged_events(sent)
            .find(|&(number, at)| self.contains(at) && sent[number].content.verdict() != Verdict::Failure)?;
        Some(Invariant::FiltersAreExact.violated(format!(
            "{reader} was told that its filter fails on event {number} at {position}, which is {:?}",
            sent[number].content
        )))
    }
}
