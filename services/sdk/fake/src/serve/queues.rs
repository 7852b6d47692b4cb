//! The gRPC service for work queues on the fake bus (the in-memory test server).

use meridian_types::{Lane, Offset};
use meridian_wire::v1::queue_service_server::QueueService;
use meridian_wire::{ApiError, Reason, v1};
use tonic::{Request, Response, Status};

use super::super::region::{PollResult, parse_cursor};
use super::FakeService;
use crate::StartFrom;

#[tonic::async_trait]
impl QueueService for FakeService {
    async fn put_queue(
        &self,
        request: Request<v1::PutQueueRequest>,
    ) -> Result<Response<v1::PutQueueResponse>, Status> {
        let v1::PutQueueRequest { stream, group, settings, start_cursor, start_latest, .. } =
            request.into_inner();
        let start_position = match start_cursor {
            Some(cursor) => StartFrom::Cursor(parse_cursor(&cursor)?),
            None if start_latest => StartFrom::End,
            None => StartFrom::Start,
        };
        let settings = settings.unwrap_or_default();
        let (settings, existed) = self.0.with_state(|state, now| {
            state.put_queue((stream.as_ref(), &group), settings, &start_position, now)
        })?;
        Ok(Response::new(v1::PutQueueResponse { settings: Some(settings), existed, filter: String::new() }))
    }

    async fn receive(
        &self,
        request: Request<v1::ReceiveRequest>,
    ) -> Result<Response<v1::ReceiveResponse>, Status> {
        let request = request.into_inner();
        let queue_ref = (request.stream.as_ref(), request.group.as_str());
        self.0.with_state(|state, _| state.record_call(|hooks| hooks.receives.push(request.clone())));
        let mut deadline_ms = None;
        let events = self.0.poll_until_ready(|state, now| {
            let deadline_ms = *deadline_ms.get_or_insert(now + request.wait_ms);
            state.ensure_queue(queue_ref, now)?;
            let (events, next_due_ms) = state.with_queue(queue_ref, now, |queue| {
                (queue.lease(&request, now), queue.next_deadline_ms(now))
            })?;
            let retry_at_ms = next_due_ms.map_or(deadline_ms, |next_due_ms| next_due_ms.min(deadline_ms));
            Ok(if events.is_empty() && now < deadline_ms {
                PollResult::RetryAt(retry_at_ms)
            } else {
                PollResult::Ready(events)
            })
        });
        let events = events.await?;
        self.0.with_state(|state, _| state.record_call(|hooks| hooks.leases.extend_from_slice(&events)));
        Ok(Response::new(v1::ReceiveResponse { events, ..Default::default() }))
    }

    async fn settle(
        &self,
        request: Request<v1::SettleRequest>,
    ) -> Result<Response<v1::SettleResponse>, Status> {
        let v1::SettleRequest { stream, group, settlements, .. } = request.into_inner();
        let leases = self.0.with_state(|state, now| {
            state.record_call(|hooks| hooks.settlements.extend_from_slice(&settlements));
            let simulates_lease_loss = state.is_hook_enabled(|hooks| hooks.loses_leases);
            state.mark_changed();
            state.with_queue((stream.as_ref(), &group), now, |queue| {
                let lease_validity = settlements
                    .into_iter()
                    .map(|settlement| !simulates_lease_loss && queue.apply_lease_outcome(settlement, now));
                let lease_lost_error = || {
                    ApiError::new(Reason::LeaseLost, "the lease has expired or was already settled").into()
                };
                lease_validity
                    .map(|is_valid| v1::SettledLease { error: (!is_valid).then(lease_lost_error) })
                    .collect::<Vec<_>>()
            })
        })?;
        Ok(Response::new(v1::SettleResponse { leases }))
    }

    async fn put_share_group_settings(
        &self,
        _: Request<v1::PutShareGroupSettingsRequest>,
    ) -> Result<Response<v1::PutShareGroupSettingsResponse>, Status> {
        Err(Status::unimplemented("the fake has no share groups"))
    }

    async fn list_share_group_settings(
        &self,
        _: Request<v1::ListShareGroupSettingsRequest>,
    ) -> Result<Response<v1::ListShareGroupSettingsResponse>, Status> {
        Err(Status::unimplemented("the fake has no share groups"))
    }

    async fn get_queued_event(
        &self,
        request: Request<v1::GetQueuedEventRequest>,
    ) -> Result<Response<v1::GetQueuedEventResponse>, Status> {
        let v1::GetQueuedEventRequest { stream, group, lane, offset } = request.into_inner();
        let lane = lane.as_ref().and_then(|lane| Lane::try_from(lane).ok());
        let lane = lane.ok_or_else(|| {
            ApiError::new(Reason::InvalidArgument, "the request must specify the event's lane")
        })?;
        let response = self.0.with_state(|state, now| {
            let queue_ref = (stream.as_ref(), group.as_str());
            state.with_queue(queue_ref, now, |queue| queue.describe_event(lane, Offset(offset), now))
        })?;
        Ok(Response::new(response))
    }

    async fn list_scheduled_events(
        &self,
        request: Request<v1::ListScheduledEventsRequest>,
    ) -> Result<Response<v1::ListScheduledEventsResponse>, Status> {
        let v1::ListScheduledEventsRequest { stream, group, limit } = request.into_inner();
        let mut events = self.0.with_state(|state, now| {
            state.with_queue((stream.as_ref(), &group), now, |queue| queue.scheduled_events(now))
        })?;
        events.truncate(if limit == 0 { 100 } else { limit.min(1000) as usize });
        Ok(Response::new(v1::ListScheduledEventsResponse { events }))
    }

    async fn redrive(
        &self,
        request: Request<v1::RedriveRequest>,
    ) -> Result<Response<v1::RedriveResponse>, Status> {
        let v1::RedriveRequest { stream, group, max_events, .. } = request.into_inner();
        let redriven_count = self.0.with_state(|state, now| {
            state.mark_changed();
            state.with_queue((stream.as_ref(), &group), now, |queue| queue.redrive(max_events, now))
        })?;
        Ok(Response::new(v1::RedriveResponse { redriven: redriven_count, gone: 0 }))
    }
}
