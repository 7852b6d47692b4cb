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

/// Wakes a connection's task and its HTTP/2 request body. The task applies responses and checks timeouts. The request
/// body pulls requests directly from the publisher's state machine, so that no event waits for the task.
#[derive(Default)]
pub(super) struct ConnectionWaker {
    task_notify: Notify,
    request_body_waker: AtomicWaker,
    /// Set once the request body has started to pull requests. Until then, the connection's task takes the first
    /// request.
    is_streaming: AtomicBool,
    /// Set if the connection task's timer fires soon enough to detect a slow response to a request that is sent now.
    timer_armed: AtomicBool,
    is_ended: AtomicBool,
}

impl ConnectionWaker {
    /// Waits until the connection's task is woken.
    pub(super) async fn wait_for_wake(&self) {
        self.task_notify.notified().await;
    }

    pub(super) fn wake_task(&self) {
        self.task_notify.notify_one();
    }

    /// Wakes the connection's request body, so that it checks for a request to send.
    pub(super) fn wake_request_body(&self) {
        self.request_body_waker.wake();
    }

    /// Registers the waker of the connection's request body, and records that the body has started streaming.
    pub(super) fn register_request_body(&self, waker: &Waker) {
        self.request_body_waker.register(waker);
        self.is_streaming.store(true, Ordering::SeqCst);
    }

    pub(super) fn is_streaming(&self) -> bool {
        self.is_streaming.load(Ordering::SeqCst)
    }

    /// Records whether the connection task's timer fires soon enough to detect a slow response to a new request.
    pub(super) fn set_timer_armed(&self, armed: bool) {
        self.timer_armed.store(armed, Ordering::SeqCst);
    }

    pub(super) fn is_timer_armed(&self) -> bool {
        self.timer_armed.load(Ordering::SeqCst)
    }

    /// Stops the connection's request body from taking more requests. Call this before reporting the disconnect to the
    /// publisher's state machine, or a request taken afterwards would count towards the next connection.
    pub(super) fn end(&self) {
        self.is_ended.store(true, Ordering::SeqCst);
        self.request_body_waker.wake();
    }

    /// Ends the connection, and returns whether anything may have been sent on it.
    fn close(&self) -> bool {
        // End the connection before reading `is_streaming`, so that a request body that starts in between sends
        // nothing.
        self.end();
        self.is_streaming()
    }

    pub(super) fn is_ended(&self) -> bool {
        self.is_ended.load(Ordering::SeqCst)
    }

    fn wake(&self, is_delayed: bool) {
        self.request_body_waker.wake();
        if is_delayed || !self.is_streaming() {
            self.task_notify.notify_one();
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
pub(super) struct Wakers {
    connector_notify: Notify,
    connections: RwLock<HashMap<NodeIndex, Arc<ConnectionWaker>>>,
}

impl Wakers {
    /// Waits until the task that opens connections is woken.
    pub(super) async fn wait_for_connector_wake(&self) {
        self.connector_notify.notified().await;
    }

    /// Registers a new connection to `node`.
    pub(super) fn register(&self, node: NodeIndex) -> Arc<ConnectionWaker> {
        let connection = Arc::new(ConnectionWaker::default());
        self.connections.write().insert(node, Arc::clone(&connection));
        connection
    }

    /// Ends and removes the connection to `node`. Returns `false` if it was never established, so nothing was sent on
    /// it.
    pub(super) fn remove(&self, node: NodeIndex) -> bool {
        let connection = self.connections.write().remove(&node);
        connection.is_none_or(|connection| connection.close())
    }

    /// Ends and removes all connections. Returns the nodes whose connections were never established.
    pub(super) fn remove_all(&self) -> Vec<NodeIndex> {
        let connections = std::mem::take(&mut *self.connections.write());
        connections.into_iter().filter(|(_, connection)| !connection.close()).map(|(node, _)| node).collect()
    }

    /// Signals that there is a batch for `node`. If `is_delayed`, the batch cannot be sent yet, so the connection's
    /// task is woken to schedule it.
    pub(super) fn wake_node(&self, node: NodeIndex, is_delayed: bool) {
        match self.connections.read().get(&node) {
            Some(connection) => connection.wake(is_delayed),
            None => self.connector_notify.notify_one(),
        }
    }

    /// Wakes every task.
    pub(super) fn wake_all(&self) {
        self.connector_notify.notify_one();
        for connection in self.connections.read().values() {
            connection.wake_request_body();
            connection.wake_task();
        }
    }
}
