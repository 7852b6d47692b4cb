//! Checks invariant 9 for the outcomes of work queue events. A completed event is not redelivered, and a failed event
//! is dead-lettered once. Each redrive allows one more delivery cycle.

use std::collections::BTreeMap;

use meridian_coordination::queue::jobs::EventPosition;

/// The delivery history of one queue event. Times are counted in simulation steps.
#[derive(Debug, Default)]
struct QueueEventHistory {
    dead_letter_count: u32,
    redrive_count: u32,
    redriven_at_step: u64,
    completed_at_step: u64,
}

/// Tracks the delivery history of each queue event.
#[derive(Debug, Default)]
pub struct QueueOutcomeChecker(BTreeMap<EventPosition, QueueEventHistory>);

impl QueueOutcomeChecker {
    /// Records that the event's completion was acknowledged, effective from `step`.
    pub fn record_completion(&mut self, position: EventPosition, step: u64) {
        self.0.entry(position).or_default().completed_at_step = step;
    }

    /// Records that the event's dead letter was redriven at `step`.
    pub fn record_redrive(&mut self, position: EventPosition, step: u64) {
        let history = self.0.entry(position).or_default();
        (history.redrive_count, history.redriven_at_step) = (history.redrive_count + 1, step);
    }

    /// Checks that a newly leased event has not already been completed.
    pub fn check_lease(&self, position: EventPosition) -> Result<(), String> {
        match self.0.get(&position) {
            Some(history) if history.completed_at_step > history.redriven_at_step => {
                Err(format!("{position:?} is done, and is leased"))
            }
            _ => Ok(()),
        }
    }

    /// Records a dead letter, and checks that the event is dead-lettered at most once, plus once for each redrive.
    pub fn check_dead_letter(&mut self, position: EventPosition) -> Result<(), String> {
        let history = self.0.entry(position).or_default();
        history.dead_letter_count += 1;
        if history.dead_letter_count > history.redrive_count + 1 {
            Err(format!("{position:?} has {history:?}"))
        } else {
            Ok(())
        }
    }

    /// Returns whether the event was ever dead-lettered.
    pub fn was_dead_lettered(&self, position: EventPosition) -> bool {
        self.0.get(&position).is_some_and(|history| history.dead_letter_count > 0)
    }
}
