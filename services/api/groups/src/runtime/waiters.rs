//! Wakes the workers that wait for events of a queue.

use tokio::sync::Notify;
use tokio::sync::futures::Notified;

/// The workers waiting on one queue.
#[derive(Default)]
pub struct WaitingWorkers {
    /// Wakes the workers that accept events from any lane. A new event wakes only one of these workers, which wakes the
    /// next if events remain.
    any_lane_workers: Notify,
    /// Wakes the workers that accept only some lanes. A new event wakes all of these workers, because any single one
    /// may not accept the event's lane.
    lane_filtered_workers: Notify,
}

impl WaitingWorkers {
    /// Signals that an event may be available.
    pub fn notify_one(&self) {
        self.any_lane_workers.notify_one();
        self.lane_filtered_workers.notify_waiters();
    }

    /// Wakes all workers.
    pub fn notify_waiters(&self) {
        self.any_lane_workers.notify_waiters();
        self.lane_filtered_workers.notify_waiters();
    }

    /// Wakes the next worker to take the events that the previous one left.
    pub fn notify_any_lane_worker(&self) {
        self.any_lane_workers.notify_one();
    }

    /// Returns a future for the next wake-up. Call this before checking the queue, so that no later notification is
    /// missed.
    pub fn notified(&self, accepts_any_lane: bool) -> Notified<'_> {
        if accepts_any_lane {
            self.any_lane_workers.notified()
        } else {
            self.lane_filtered_workers.notified()
        }
    }
}
