//! Defines [`Sequencer`], which runs a task for each ordered stream that is in use on this node, and none for the others.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use meridian_order::Cut;
use meridian_order::log::{cut_count_in_finished_terms, index_of_next_cut};
use meridian_reads::reads::ReadRouter;
use meridian_types::home::{HOLE_ORIGIN, StreamHome};
use meridian_types::{Cursor, Lane, Offset, StreamId};
use meridian_wire::ApiError;
use parking_lot::Mutex;
use tokio::task::AbortHandle;

use crate::cut_log::CutLog;
use crate::follower::follow_order_lanes;
use crate::home_order::HomeOrder;
use crate::ordered_stream::OrderedStream;
use crate::ranks::Ranker;
use crate::state::{DecidedOrder, OrderedStreamState};
use crate::stream_order::StreamOrder;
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

fn cut_to_cursor(stream: StreamId, cut: &Cut) -> Cursor {
    let mut cursor = Cursor::start(stream);
    for (origin, partition, end) in cut.lane_offsets() {
        cursor.set(origin, partition, end);
        if let length @ 1.. = cut.hole_length(partition) {
            cursor.set(HOLE_ORIGIN, partition, Offset(length));
        }
    }
    cursor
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

    /// Returns a stream's order, or `None` for an ordinary or deleted stream.
    ///
    /// # Errors
    /// NOT_READY if the order cannot be read in this region.
    pub async fn order_of(&self, stream: StreamId) -> Result<Option<StreamOrder>, ApiError> {
        let Some(mut order) = self.order_without_cuts(stream) else { return Ok(None) };
        order.load_decided_cuts().await?;
        Ok(Some(order))
    }

    /// Returns a ranker for the events that are ordered now. Fails like [`Sequencer::order_of`].
    pub async fn ranker(&self, stream: StreamId) -> Result<Ranker, ApiError> {
        self.order_of(stream).await.map(Ranker::new)
    }

    /// Like [`Sequencer::order_of`], but an ordered stream is empty until [`StreamOrder::load_decided_cuts`].
    pub fn order_without_cuts(&self, stream: StreamId) -> Option<StreamOrder> {
        let catalog = self.read_router.catalog().state();
        let Some(home) = catalog.homes().home_of_ordered_stream(stream).cloned() else {
            let mut order = HomeOrder::new(&catalog, stream)?;
            if catalog.homes().home_of_cuts(stream).is_some() {
                let handle = self.follow(stream);
                order.frozen_cuts = handle.state.frozen_order(&catalog).map(|frozen| (handle, frozen));
            }
            return Some(StreamOrder::Home(order));
        };
        let decided = DecidedOrder { end_cut: Arc::default(), last_cut_entry: None, home };
        Some(StreamOrder::Ordered(self.follow(stream), decided))
    }

    /// Returns a handle to the cuts of an ordered or converted stream, or `None` if the stream has none.
    pub fn ordered_stream(&self, stream: StreamId) -> Option<OrderedStream> {
        let catalog = self.read_router.catalog().state();
        catalog.homes().home_of_cuts(stream).map(|_| self.follow(stream))
    }

    /// Reads the last cut of the terms that have finished in `home`, which the catalog need not have stored yet.
    ///
    /// # Errors
    /// The cut cannot be read now.
    pub async fn last_finished_cut(&self, stream: StreamId, home: &StreamHome) -> Result<Cursor, ApiError> {
        let count = cut_count_in_finished_terms(home);
        if count == 0 {
            return Ok(Cursor::start(stream));
        }
        // The cut may never be decided, so it must stay out of the readers' cache.
        let cut_log = CutLog::new(self.read_router.clone(), stream);
        let last = Box::pin(cut_log.last_decided_entry(home, count, count)).await?;
        Ok(cut_to_cursor(stream, &last.cut))
    }

    /// Implements [`meridian_region::PrecedingCutLookup`]. The stream's start stands in for an expired cut.
    ///
    /// # Errors
    /// The cut cannot be read now.
    pub async fn cut_before_record(self, lane: Lane, offset: Offset) -> Result<Option<Cursor>, ApiError> {
        let home = self.read_router.catalog().state().homes().home_of_ordered_stream(lane.stream).cloned();
        let Some(home) = home else { return Ok(None) };
        let Some(index) = index_of_next_cut(&home, lane.origin, offset) else { return Ok(None) };
        let cut_log = CutLog::new(self.read_router.clone(), lane.stream);
        let entry = if index > 0 { Box::pin(cut_log.load(&home, index - 1, false)).await? } else { None };
        Ok(Some(
            entry.map_or_else(|| Cursor::start(lane.stream), |entry| cut_to_cursor(lane.stream, &entry.cut)),
        ))
    }

    fn follow(&self, stream: StreamId) -> OrderedStream {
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
        OrderedStream::new(state.clone())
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
