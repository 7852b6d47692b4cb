//! Reports a queue's scheduled and filtered events, and finds them while the queue has no workers.

use std::sync::Arc;
use std::time::Duration;

use meridian_coordination::queue::jobs::EventPosition;
use meridian_coordination::queue::scheduling::{deleted_before_delivery_status, delivery_time};
use meridian_coordination::stored::GroupId;
use meridian_metadata::catalog::FeatureLevel;
use meridian_types::Lane;
use meridian_wire::{ApiError, Reason, v1};
use tokio::time::Instant;
use v1::get_queued_event_response::State;

use super::handle::QueueHandle;
use crate::content_keys::encryption_key;
use crate::manager::GroupManager;
use crate::runtime::coordinator::{Coordinator, GroupCell};

/// Number of lanes whose next event one inspection reads.
const MAX_LANES_PER_INSPECTION: usize = 16;
const MAX_BYTES_PER_INSPECTION: usize = 1 << 20;
/// The longest time for which a query waits for an inspection, and for the reader that it starts.
const INSPECTION_TIMEOUT: Duration = Duration::from_millis(500);
const INSPECTION_POLL_INTERVAL: Duration = Duration::from_millis(2);

/// Calls [`QueueHandle::start_lane_inspection`] if `cell` holds a queue.
pub fn inspect_lanes_of(
    manager: &GroupManager,
    coordinator: Arc<Coordinator>,
    id: GroupId,
    cell: Arc<GroupCell>,
) {
    let queue = cell
        .lock()
        .and_then(|state| Some((state.queue_state.as_ref()?.queue.term, state.group.as_ref()?.created_at)));
    if let Some((ownership_term, created_at)) = queue {
        let manager = manager.for_internal_caller();
        QueueHandle { manager, coordinator, group_cell: cell, id, ownership_term, created_at }
            .start_lane_inspection();
    }
}

impl QueueHandle {
    /// Returns the earliest events that wait for their delivery time.
    pub async fn list_scheduled_events(
        &self,
        limit: u32,
    ) -> Result<v1::ListScheduledEventsResponse, ApiError> {
        self.wait_for_lane_inspection().await;
        Box::pin(self.manager.refresh_first_retained_offsets(&self.group_cell)).await;
        let (events, ticket) =
            self.update(|queue_state, now| queue_state.queue.scheduled_events(limit as usize, now))?;
        self.wait_persisted(ticket).await?;
        Ok(v1::ListScheduledEventsResponse { events })
    }

    fn can_store_schedule(&self) -> bool {
        self.manager.catalog().state().has_feature_level(FeatureLevel::V0_4)
    }

    /// Whether the queue honours the delivery times of `events`. Below feature level 14 it does not, like the older node
    /// that accepted them. This node's catalog may lag, so it is refreshed before any time is ignored.
    pub(super) async fn honours_delivery_times<'a>(
        &self,
        mut events: impl Iterator<Item = (Lane, &'a v1::StoredEvent)> + Send,
    ) -> Result<bool, ApiError> {
        if !self.can_store_schedule()
            && events.any(|(_, event)| delivery_time(event) > Some(self.manager.clock().now()))
        {
            Box::pin(self.manager.catalog().confirm_state_current()).await.map_err(|error| {
                ApiError::new(Reason::CatalogUnavailable, format!("cannot query the catalog: {error}"))
            })?;
        }
        Ok(self.can_store_schedule())
    }

    /// Starts the reader of a queue without workers if a lane's next event is not for delivery now. Such events would
    /// otherwise count as lag until a worker starts.
    pub(super) fn start_lane_inspection(&self) {
        let is_stored =
            self.source_stream().is_some_and(|row| self.manager.check_stores_stream(&row).is_ok());
        if !is_stored || !self.can_store_schedule() {
            return;
        }
        let is_needed = self.update(|queue_state, _| {
            !queue_state.has_reader_task && !std::mem::replace(&mut queue_state.is_inspecting_lanes, true)
        });
        if is_needed.is_ok_and(|(is_needed, _)| is_needed) {
            let queue = self.clone();
            self.spawn_until_node_drains(async move {
                if let Err(error) = Box::pin(queue.inspect_lanes()).await {
                    tracing::debug!(queue = %queue.id.name, %error, "failed to read the next events of a queue");
                }
                // A failure means that the queue was deleted or reset.
                let _ = queue.update(|queue_state, _| queue_state.is_inspecting_lanes = false);
            });
        }
    }

    /// Like [`Self::start_lane_inspection`], but waits briefly, so that a query includes the events that it finds.
    pub(super) async fn wait_for_lane_inspection(&self) {
        let Ok((false, _)) = self.update(|queue_state, _| queue_state.has_reader_task) else { return };
        self.start_lane_inspection();
        let deadline = Instant::now() + INSPECTION_TIMEOUT;
        while Instant::now() < deadline
            && let Ok((true, _)) = self.update(|queue_state, _| {
                queue_state.is_inspecting_lanes || queue_state.has_reader_task && !queue_state.has_caught_up
            })
        {
            tokio::time::sleep(INSPECTION_POLL_INTERVAL).await;
        }
    }

    async fn inspect_lanes(&self) -> Result<(), ApiError> {
        let extents = self.manager.stream_extents(self.id.stream).await?;
        let (mut positions, _) = self.update(|queue_state, _| {
            let (cursor, mut positions) = (queue_state.queue.read_cursor(), Vec::new());
            for extent in &extents {
                let lane = extent.lane;
                let offset = cursor.next(lane.origin, lane.partition).max(extent.start_offset);
                if offset < extent.end_offset && queue_state.inspected_offsets.get(&lane) != Some(&offset) {
                    positions.push(EventPosition { lane, offset });
                }
            }
            positions
        })?;
        positions.truncate(MAX_LANES_PER_INSPECTION);
        let fetched = self.fetch_events(positions.clone(), MAX_BYTES_PER_INSPECTION).await;
        let events: Vec<_> =
            fetched.contents.iter().map(|(position, content)| (position.lane, &content.event)).collect();
        let filtered = self.apply_filter(events.into_iter()).await?;
        let (must_read, _) = self.update(|queue_state, now| {
            let mut must_read = false;
            for position in positions {
                let event = fetched.contents.get(&position).map(|content| &content.event);
                // Each position is inspected once, even if the reader cannot pass it.
                if !fetched.positions_over_byte_limit.contains(&position)
                    && !fetched.unavailable_lanes.contains(&position.lane)
                {
                    queue_state.inspected_offsets.insert(position.lane, position.offset);
                }
                must_read |= filtered.get(&position) == Some(&None)
                    || event.is_some_and(|event| queue_state.queue.must_schedule(event, now));
            }
            must_read
        })?;
        if !must_read {
            return Ok(());
        }
        if let Some(key) = encryption_key(&self.manager, &self.id).await? {
            self.update(|queue_state, _| {
                if !queue_state.queue.has_content_key() {
                    queue_state.queue.start_encrypting(key);
                }
            })?;
        }
        self.start_background_tasks(true)
    }

    /// Corrects the status of an event that was never leased with what only its content shows: its delivery time, the
    /// filter's result, or that compaction has deleted it from the schedule.
    pub(super) async fn explain_from_content(
        &self,
        position: EventPosition,
        status: v1::GetQueuedEventResponse,
    ) -> Result<v1::GetQueuedEventResponse, ApiError> {
        let is_done = status.state() == State::Done;
        if !self.can_store_schedule() || is_done && self.compiled_filter().await?.is_none() {
            return Ok(status);
        }
        let mut fetched = self.fetch_events(vec![position], MAX_BYTES_PER_INSPECTION).await;
        let Some(content) = fetched.contents.remove(&position) else {
            let is_deleted = fetched.unavailable_lanes.is_empty() && fetched.hidden_positions.is_empty();
            let (is_scheduled, _) =
                self.update(|queue_state, _| is_deleted && queue_state.queue.is_scheduled(position))?;
            return Ok(if is_scheduled { deleted_before_delivery_status() } else { status });
        };
        let filtered = self.apply_filter(std::iter::once((position.lane, &content.event))).await?;
        if filtered.get(&position) == Some(&None) {
            let reason = "the event does not match the queue's filter".to_owned();
            return Ok(v1::GetQueuedEventResponse {
                state: State::Done.into(),
                reason,
                ..Default::default()
            });
        }
        let is_waiting = matches!(status.state(), State::Waiting | State::Delayed);
        Ok(
            match delivery_time(&content.event)
                .filter(|time| is_waiting && *time > self.manager.clock().now())
            {
                Some(time) => v1::GetQueuedEventResponse {
                    state: State::Delayed.into(),
                    until_ms: time.0.max(status.until_ms),
                    ..status
                },
                None => status,
            },
        )
    }
}
