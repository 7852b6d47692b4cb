//! Wakes the workers that wait for events of a queue.

use tokio::sync::Notify;
use tokio::sync::futures::Notified;

/// The workers waiting on one queue.
#[derive(Default)]
pub struct Waiters {
    /// Workers that accept any event. One is woken, and it wakes the next.
    any: Notify,
    /// Workers that accept only some lanes. All are woken, because the first may not want the new event.
    choosy: Notify,
}

impl Waiters {
    /// Signals that an event may be available.
    pub fn notify_one(&self) {
        self.any.notify_one();
        self.choosy.notify_waiters();
    }

    /// Wakes all workers.
    pub fn notify_waiters(&self) {
        self.any.notify_waiters();
        self.choosy.notify_waiters();
    }

    /// Wakes the next worker to take the events that the previous one left.
    pub fn pass_on(&self) {
        self.any.notify_one();
    }

    /// Call this before checking the queue, so that no later notification is missed.
    pub fn notified(&self, takes_any: bool) -> Notified<'_> {
        if takes_any { self.any.notified() } else { self.choosy.notified() }
    }
}
