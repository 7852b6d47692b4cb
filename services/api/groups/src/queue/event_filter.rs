//! Applies a queue's filter.
//!
//! The reader settles the events that do not match. The filter is applied again before each delivery, because it may have
//! changed. Only then is an event dead-lettered if the filter fails on it, so that it keeps its delivery time and its
//! place in the order of its key.

use std::collections::BTreeMap;
use std::sync::Arc;

use meridian_coordination::queue::JobOutcome;
use meridian_coordination::queue::jobs::EventPosition;
use meridian_gateway::subscribe::event_filter::{Filter, compile_filter, evaluate_events};
use meridian_types::{Lane, Offset};
use meridian_wire::{ApiError, v1};

use super::handle::QueueHandle;
use crate::content_keys::decrypted_filter;
use crate::errors::not_leader_error;

/// The events that a filter does not accept: `None` for one that does not match, or the reason why the filter fails on it.
pub(super) type FilteredEvents = BTreeMap<EventPosition, Option<String>>;

impl QueueHandle {
    /// Returns the events that the queue's filter does not accept. `events` is consumed only if there is a filter.
    pub(super) async fn apply_filter<'a>(
        &self,
        events: impl Iterator<Item = (Lane, &'a v1::StoredEvent)> + Send,
    ) -> Result<FilteredEvents, ApiError> {
        let mut filtered = FilteredEvents::new();
        let Some(filter) = self.compiled_filter().await? else { return Ok(filtered) };
        let stream = self.source_stream().ok_or_else(not_leader_error)?;
        let mut events_by_lane: BTreeMap<Lane, Vec<v1::StoredEvent>> = BTreeMap::new();
        for (lane, event) in events {
            events_by_lane.entry(lane).or_default().push(event.clone());
        }
        for (lane, events) in events_by_lane {
            let events: Arc<[v1::StoredEvent]> = events.into();
            let gateway = self.manager.gateway();
            let results =
                Box::pin(evaluate_events(gateway, &stream, filter.clone(), lane.partition, events.clone()))
                    .await?;
            for (event, result) in events.iter().zip(results).filter(|(_, result)| *result != Ok(true)) {
                filtered.insert(EventPosition { lane, offset: Offset(event.offset) }, result.err());
            }
        }
        Ok(filtered)
    }

    /// Settles or dead-letters leased events that the filter does not accept. `lease_ids` loses their leases.
    pub(super) fn settle_filtered_events(
        &self,
        filtered: &FilteredEvents,
        lease_ids: &mut BTreeMap<EventPosition, u64>,
    ) -> Result<(), ApiError> {
        let metrics = self.manager.gateway().metrics();
        self.update(|queue_state, now| {
            for (position, failure) in filtered {
                let Some(lease_id) = lease_ids.remove(position) else { continue };
                let outcome = match failure {
                    Some(reason) => {
                        JobOutcome::Reject(format!("cannot evaluate the queue's filter: {reason}"))
                    }
                    None => JobOutcome::Done,
                };
                // If the lease has expired, the job's next lease settles it.
                if queue_state.queue.settle(*position, lease_id, outcome, now).is_ok() {
                    if failure.is_some() {
                        &metrics.filter_failed_events
                    } else {
                        &metrics.filtered_out_events
                    }
                    .inc();
                }
            }
        })?;
        self.group_cell.maintenance_due.notify_one();
        Ok(())
    }

    /// Returns `None` if the queue has no filter.
    pub(super) async fn compiled_filter(&self) -> Result<Option<Arc<Filter>>, ApiError> {
        let source = decrypted_filter(&self.manager, &self.id, &self.group_cell).await?;
        if source.is_empty() {
            return Ok(None);
        }
        let (cached, _) = self.update(|queue_state, _| queue_state.compiled_filter.clone())?;
        if let Some((_, filter)) = cached.filter(|(cached_source, _)| *cached_source == source) {
            return Ok(Some(filter));
        }
        let filter = Box::pin(compile_filter(self.manager.gateway(), &source)).await?;
        self.update(|queue_state, _| {
            queue_state.compiled_filter = filter.clone().map(|filter| (source, filter))
        })?;
        Ok(filter)
    }
}
