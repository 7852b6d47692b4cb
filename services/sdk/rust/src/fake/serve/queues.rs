//! The fake bus's work queue service.

use meridian_types::{Lane, Offset};
use meridian_wire::v1::queue_service_server::QueueService;
use meridian_wire::{ApiError, Reason, v1};
use tonic::{Request, Response, Status};

use super::super::region::{Asked, cursor_of};
use super::Face;
use crate::StartFrom;

#[tonic::async_trait]
impl QueueService for Face {
    async fn put_queue(
        &self,
        request: Request<v1::PutQueueRequest>,
    ) -> Result<Response<v1::PutQueueResponse>, Status> {
        let v1::PutQueueRequest { stream, group, settings, start_cursor, start_latest } =
            request.into_inner();
        let start = match start_cursor {
            Some(cursor) => StartFrom::Cursor(cursor_of(&cursor)?),
            None if start_latest => StartFrom::End,
            None => StartFrom::Start,
        };
        let settings = settings.unwrap_or_default();
        let (settings, existed) =
            self.0.act(|state, now| state.put_queue((stream.as_ref(), &group), settings, &start, now))?;
        Ok(Response::new(v1::PutQueueResponse { settings: Some(settings), existed }))
    }

    async fn receive(
        &self,
        request: Request<v1::ReceiveRequest>,
    ) -> Result<Response<v1::ReceiveResponse>, Status> {
        let request = request.into_inner();
        let of = (request.stream.as_ref(), request.group.as_str());
        self.0.act(|state, _| state.record(|hooks| hooks.receives.push(request.clone())));
        let mut until = None;
        let events = self.0.ask(|state, now| {
            let until = *until.get_or_insert(now + request.wait_ms);
            state.begin_queue(of, now)?;
            let (events, due) =
                state.with_queue(of, now, |queue| (queue.lease(&request, now), queue.next_due(now)))?;
            let again = due.map_or(until, |due| due.min(until));
            Ok(if events.is_empty() && now < until { Asked::Again(again) } else { Asked::Answer(events) })
        });
        let events = events.await?;
        self.0.act(|state, _| state.record(|hooks| hooks.leases.extend_from_slice(&events)));
        Ok(Response::new(v1::ReceiveResponse { events, ..Default::default() }))
    }

    async fn settle(
        &self,
        request: Request<v1::SettleRequest>,
    ) -> Result<Response<v1::SettleResponse>, Status> {
        let v1::SettleRequest { stream, group, settlements, .. } = request.into_inner();
        let leases = self.0.act(|state, now| {
            state.record(|hooks| hooks.settlements.extend_from_slice(&settlements));
            let is_lost = state.is_on(|hooks| hooks.loses_leases);
            state.has_changed();
            state.with_queue((stream.as_ref(), &group), now, |queue| {
                let settled =
                    settlements.into_iter().map(|settlement| !is_lost && queue.settle(settlement, now));
                let lost = || {
                    ApiError::new(Reason::LeaseLost, "the lease has expired or was already settled").into()
                };
                settled.map(|kept| v1::SettledLease { error: (!kept).then(lost) }).collect::<Vec<_>>()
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
        let answer = self.0.act(|state, now| {
            let of = (stream.as_ref(), group.as_str());
            state.with_queue(of, now, |queue| queue.explain(lane, Offset(offset), now))
        })?;
        Ok(Response::new(answer))
    }

    async fn redrive(
        &self,
        request: Request<v1::RedriveRequest>,
    ) -> Result<Response<v1::RedriveResponse>, Status> {
        let v1::RedriveRequest { stream, group, max_events, .. } = request.into_inner();
        let redriven = self.0.act(|state, now| {
            state.has_changed();
            state.with_queue((stream.as_ref(), &group), now, |queue| queue.redrive(max_events, now))
        })?;
        Ok(Response::new(v1::RedriveResponse { redriven, gone: 0 }))
    }
}
