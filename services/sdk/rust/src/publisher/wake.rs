//! Wakes the publisher's tasks when there is work. If the work's node has a connection, that connection is woken;
//! otherwise the task that opens connections is woken. A wake-up is not lost if the task is not waiting yet.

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
    /// Set once the streaming gRPC request body has started to pull publish requests. Until then, the connection's task
    /// takes the first publish request itself.
    is_streaming: AtomicBool,
    /// Whether the connection task's timer is already set to fire early enough to detect a slow response to a request
    /// sent now.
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

    /// Records whether the connection task's timer is already set to fire early enough to detect a slow response to a
    /// request sent now.
    pub(super) fn set_timer_armed(&self, armed: bool) {
        self.timer_armed.store(armed, Ordering::SeqCst);
    }

    pub(super) fn is_timer_armed(&self) -> bool {
        self.timer_armed.load(Ordering::SeqCst)
    }

    /// Stops the connection's request body from taking more requests. Call this before reporting the disconnect to the
    /// publisher's state machine. Otherwise the state machine would treat a request that this connection takes
    /// afterwards as sent on the next connection.
    pub(super) fn end_connection(&self) {
        self.is_ended.store(true, Ordering::SeqCst);
        self.request_body_waker.wake();
    }

    /// Ends the connection, and returns whether any request may have been sent over it.
    fn end_and_report_if_requests_sent(&self) -> bool {
        // End the connection before reading `is_streaming`. A request body that starts streaming between the two steps
        // then sees that the connection has ended, and sends nothing.
        self.end_connection();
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
pub(super) struct EndConnectionOnDrop(pub(super) Arc<ConnectionWaker>);

impl Drop for EndConnectionOnDrop {
    fn drop(&mut self) {
        self.0.end_connection();
    }
}

/// The wakers of a publisher's tasks.
#[derive(Default)]
pub(super) struct PublisherTaskWakers {
    connect_task_notify: Notify,
    connection_wakers: RwLock<HashMap<NodeIndex, Arc<ConnectionWaker>>>,
}

impl PublisherTaskWakers {
    /// Waits until the task that opens connections is woken.
    pub(super) async fn wait_for_connect_task_wake(&self) {
        self.connect_task_notify.notified().await;
    }

    /// Registers a new connection to `node`.
    pub(super) fn register(&self, node: NodeIndex) -> Arc<ConnectionWaker> {
        let connection = Arc::new(ConnectionWaker::default());
        self.connection_wakers.write().insert(node, Arc::clone(&connection));
        connection
    }

    /// Ends and removes the connection to `node`. Returns `false` if it was never established, so nothing was sent on
    /// it.
    pub(super) fn remove(&self, node: NodeIndex) -> bool {
        let connection = self.connection_wakers.write().remove(&node);
        connection.is_none_or(|connection| connection.end_and_report_if_requests_sent())
    }

    /// Ends and removes all connections. Returns the nodes whose connections were never established.
    pub(super) fn remove_all(&self) -> Vec<NodeIndex> {
        let connections = std::mem::take(&mut *self.connection_wakers.write());
        connections
            .into_iter()
            .filter(|(_, connection)| !connection.end_and_report_if_requests_sent())
            .map(|(node, _)| node)
            .collect()
    }

    /// Signals that there is a batch for `node`. If `is_delayed`, the batch cannot be sent yet, so the connection's
    /// task is woken to schedule it.
    pub(super) fn wake_node(&self, node: NodeIndex, is_delayed: bool) {
        match self.connection_wakers.read().get(&node) {
            Some(connection) => connection.wake(is_delayed),
            None => self.connect_task_notify.notify_one(),
        }
    }

    /// Wakes every task.
    pub(super) fn wake_all(&self) {
        self.connect_task_notify.notify_one();
        for connection in self.connection_wakers.read().values() {
            connection.wake_request_body();
            connection.wake_task();
        }
    }
}
