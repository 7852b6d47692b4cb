//! The workers that wait for events of a queue, and who of them is woken.

use tokio::sync::Notify;
use tokio::sync::futures::Notified;

/// See the module.
#[derive(Default)]
pub struct Waiters {
    /// Who take any event. One is told; that one tells the next.
    any: Notify,
    /// Who take those of some lanes. All are told, for the first may have no use for what has come.
    choosy: Notify,
}

impl Waiters {
    /// There may be an event.
    pub fn notify_one(&self) {
        self.any.notify_one();
        self.choosy.notify_waiters();
    }

    /// There is news for all.
    pub fn notify_waiters(&self) {
        self.any.notify_waiters();
        self.choosy.notify_waiters();
    }

    /// A worker has left what it did not take to the next.
    pub fn pass_on(&self) {
        self.any.notify_one();
    }

    /// To be called before the worker looks: what comes after wakes it.
    pub fn notified(&self, takes_any: bool) -> Notified<'_> {
        if takes_any { self.any.notified() } else { self.choosy.notified() }
    }
}
