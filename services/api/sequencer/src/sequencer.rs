//! Defines [`Sequencer`], which runs a task for each ordered stream that is in use on this node, and none for the others.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use meridian_reads::reads::ReadRouter;
use meridian_types::StreamId;
use parking_lot::Mutex;
use tokio::task::AbortHandle;

use crate::follower::follow_order_lanes;
use crate::order::StreamOrder;
use crate::state::OrderedStreamState;
use crate::writer::run_order_writer;

/// How long a stream's task keeps running after its last reader has left and its last event has arrived.
const STREAM_TASK_IDLE_TIMEOUT: Duration = Duration::from_secs(15);

struct OrderedStreamTask {
    state: Arc<OrderedStreamState>,
    task: AbortHandle,
}

impl Drop for OrderedStreamTask {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// The ordered streams that are in use on this node. Cheap to clone.
#[derive(Clone)]
pub struct Sequencer {
    pub(crate) read_router: ReadRouter,
    active_streams: Arc<Mutex<HashMap<StreamId, OrderedStreamTask>>>,
}

impl Sequencer {
    pub fn new(read_router: ReadRouter) -> Self {
        Self { read_router, active_streams: Arc::default() }
    }

    /// Returns a handle to a stream's order, or `None` if it is not an ordered stream.
    pub fn order_of(&self, stream: StreamId) -> Option<StreamOrder> {
        self.read_router.catalog().state().homes().home_of_ordered_stream(stream)?;
        let mut active = self.active_streams.lock();
        let OrderedStreamTask { state, .. } = active.entry(stream).or_insert_with(|| {
            let state = Arc::new(OrderedStreamState::new(self.read_router.clone(), stream));
            let task_state = state.clone();
            let task = tokio::spawn(async move {
                tokio::join!(
                    Box::pin(follow_order_lanes(&task_state)),
                    Box::pin(run_order_writer(&task_state))
                );
            });
            OrderedStreamTask { state, task: task.abort_handle() }
        });
        state.mark_used();
        Some(StreamOrder::new(state.clone()))
    }

    pub(crate) fn active_state(&self, stream: StreamId) -> Option<Arc<OrderedStreamState>> {
        self.active_streams.lock().get(&stream).map(|active| active.state.clone())
    }

    pub(crate) fn stop_idle_streams(&self) {
        self.active_streams.lock().retain(|_, OrderedStreamTask { state, .. }| {
            state.decided_order.receiver_count() > 0
                || state.last_used_at.lock().elapsed() < STREAM_TASK_IDLE_TIMEOUT
        });
    }

    pub(crate) fn stop_all(&self) {
        self.active_streams.lock().clear();
    }
}
