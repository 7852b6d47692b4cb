//! Wakes the publisher's tasks when there is work: the affected connection if it exists, otherwise the task that opens
//! connections. A wake-up is remembered until a task waits for it.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::Waker;

use futures::task::AtomicWaker;
use parking_lot::RwLock;
use tokio::sync::Notify;

use crate::client::NodeIndex;

/// Wakes the two halves of a connection. The task applies responses and checks timeouts. The outgoing half pulls
/// requests from the core directly, so that no event waits for the task.
#[derive(Default)]
pub(super) struct ConnectionWaker {
    task: Notify,
    outgoing: AtomicWaker,
    /// Set once the outgoing half has started. Until then, the task takes the first request.
    flows: AtomicBool,
    /// Set if the task's timer fires early enough to cover a request that is sent now.
    watched: AtomicBool,
    ended: AtomicBool,
}

impl ConnectionWaker {
    /// Waits until the connection's task is woken.
    pub(super) async fn woken(&self) {
        self.task.notified().await;
    }

    pub(super) fn wake_task(&self) {
        self.task.notify_one();
    }

    /// Wakes the outgoing half to check for a request to send.
    pub(super) fn wake_outgoing(&self) {
        self.outgoing.wake();
    }

    /// Registers the waker of the outgoing half, and marks that half as started.
    pub(super) fn outgoing_waits(&self, waker: &Waker) {
        self.outgoing.register(waker);
        self.flows.store(true, Ordering::SeqCst);
    }

    pub(super) fn flows(&self) -> bool {
        self.flows.load(Ordering::SeqCst)
    }

    /// Records whether the task's timer covers a request that is sent now.
    pub(super) fn set_watched(&self, watched: bool) {
        self.watched.store(watched, Ordering::SeqCst);
    }

    pub(super) fn is_watched(&self) -> bool {
        self.watched.load(Ordering::SeqCst)
    }

    /// Stops the outgoing half from taking requests. Call this before notifying the core of the disconnect, or a
    /// request taken afterwards would count towards the next connection.
    pub(super) fn end(&self) {
        self.ended.store(true, Ordering::SeqCst);
        self.outgoing.wake();
    }

    /// Ends the connection, and returns whether anything may have been sent on it.
    fn close(&self) -> bool {
        // The order matters: an outgoing half that starts after this sees that the connection has ended.
        self.end();
        self.flows()
    }

    pub(super) fn is_ended(&self) -> bool {
        self.ended.load(Ordering::SeqCst)
    }

    fn wake(&self, waits: bool) {
        self.outgoing.wake();
        if waits || !self.flows() {
            self.task.notify_one();
        }
    }
}

/// Ends a connection even if its task is aborted. Otherwise the request body and the connection would keep each other
/// alive.
pub(super) struct EndOnDrop(pub(super) Arc<ConnectionWaker>);

impl Drop for EndOnDrop {
    fn drop(&mut self) {
        self.0.end();
    }
}

/// The wakers of a publisher's tasks.
#[derive(Default)]
pub(super) struct Wake {
    opener: Notify,
    links: RwLock<HashMap<NodeIndex, Arc<ConnectionWaker>>>,
}

impl Wake {
    /// Waits until the task that opens connections is woken.
    pub(super) async fn opener(&self) {
        self.opener.notified().await;
    }

    /// Registers a new connection to `node`.
    pub(super) fn begin(&self, node: NodeIndex) -> Arc<ConnectionWaker> {
        let link = Arc::new(ConnectionWaker::default());
        self.links.write().insert(node, Arc::clone(&link));
        link
    }

    /// Ends and removes the connection to `node`. Returns `false` if it was never established, so nothing was sent on
    /// it.
    pub(super) fn end(&self, node: NodeIndex) -> bool {
        let link = self.links.write().remove(&node);
        link.is_none_or(|link| link.close())
    }

    /// Ends and removes all connections. Returns the nodes whose connections were never established.
    pub(super) fn end_all(&self) -> Vec<NodeIndex> {
        let links = std::mem::take(&mut *self.links.write());
        links.into_iter().filter(|(_, link)| !link.close()).map(|(node, _)| node).collect()
    }

    /// Signals that there is a batch for `node`. If `is_delayed`, the batch cannot be sent yet, so the connection's
    /// task is woken to schedule it.
    pub(super) fn one(&self, node: NodeIndex, waits: bool) {
        match self.links.read().get(&node) {
            Some(link) => link.wake(waits),
            None => self.opener.notify_one(),
        }
    }

    /// Wakes every task.
    pub(super) fn all(&self) {
        self.opener.notify_one();
        for link in self.links.read().values() {
            link.wake_outgoing();
            link.wake_task();
        }
    }
}
