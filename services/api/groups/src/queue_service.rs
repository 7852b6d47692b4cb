//! The RPCs of QueueService.

use std::time::Duration;

use meridian_access::{Permission, Resource};
use meridian_coordination::queue_settings::{
    check_lease_duration, default_dead_letter_stream_name, legacy_dead_letter_stream_name,
    resolve_queue_settings, saturating_millis,
};
use meridian_coordination::stored::GroupId;
use meridian_gateway::admission::redaction::redact_unless_consumer;
use meridian_metadata::catalog::FeatureLevel;
use meridian_metadata::catalog::StreamRow;
use meridian_types::{StreamName, TenantId};
use meridian_wire::{ApiError, Reason, v1};
use tokio::time::Instant;
use tonic::{Request, Response, Status};
use v1::ask_group_request::Ask;
use v1::ask_group_response::Answer;
use v1::get_queued_event_response::State;
use v1::group_start::From;

use super::errors::invalid_argument;
use super::group_service::{GroupApi, ResolvedGroup, check_filter, unexpected_response_error};
use crate::domain::is_covered;
use crate::fallback::{check_fallback, fallback_source, known_fallback_source, wrong_region_error};
use crate::manager::GroupManager;
use crate::queue::exposure::dlq_exposes_source_events;
use crate::queue::residency::check_dead_letter_regions;
use meridian_gateway::gateway::observed_clients::ClientRole;
use meridian_gateway::gateway::quota_table::limit::FETCH_RATE_LIMIT_KINDS;
use meridian_gateway::quorum::check_quorum;
use meridian_gateway::quotas::accounting::charge_for_read;

/// Maximum number of events that one request leases, settles or lists.
const MAX_EVENTS_PER_REQUEST: usize = 1000;
const DEFAULT_LISTED_SCHEDULED_EVENTS: u32 = 100;
/// Maximum time that a worker may wait for an event.
const MAX_RECEIVE_WAIT_MS: u64 = 20_000;
const MAX_WORKER_NAME_BYTES: usize = 255;
/// Maximum length of a call id or a worker id.
const MAX_CALL_OR_WORKER_ID_BYTES: usize = 64;

/// Implements QueueService.
pub struct QueueApi(pub GroupManager);

impl QueueApi {
    async fn resolve_queue(
        &self,
        stream: Option<&v1::StreamRef>,
        queue: &str,
    ) -> Result<ResolvedGroup, ApiError> {
        self.0.check_ready()?;
        let resolved_group = GroupApi(self.0.clone()).resolve_group(stream, queue).await?;
        if resolved_group.stream_row.tenant == TenantId::SYSTEM {
            let message = format!(
                "cannot create a queue on system stream {}: clients cannot write dead letters to the \
                 system tenant; use a consumer group",
                resolved_group.stream_row.name
            );
            return Err(invalid_argument(message));
        }
        Ok(resolved_group)
    }

    async fn handle_put(
        &self,
        mut request: v1::PutQueueRequest,
        fallback_from: Option<String>,
    ) -> Result<v1::PutQueueResponse, ApiError> {
        let ResolvedGroup { id, stream_row } =
            self.resolve_queue(request.stream.as_ref(), &request.group).await?;
        if let Some(endpoint) = &fallback_from {
            Box::pin(check_fallback(&self.0, &id, endpoint, true)).await?;
        }
        let mut requested_settings = request.settings.take().unwrap_or_default();
        let (mut default_name, legacy_name) = (
            default_dead_letter_stream_name(&stream_row.name, &id.name),
            legacy_dead_letter_stream_name(&stream_row.name, &id.name),
        );
        if legacy_name != default_name
            && self
                .find_queue(&id)
                .await?
                .and_then(|group| group.queue)
                .is_some_and(|existing| existing.dead_letters == legacy_name)
        {
            // A queue created with the former default dead-letter stream name keeps that name.
            if requested_settings.dead_letters.is_empty() {
                requested_settings.dead_letters.clone_from(&legacy_name);
            }
            default_name = legacy_name;
        }
        let settings = resolve_queue_settings(requested_settings, &stream_row.name, &id.name)
            .map_err(invalid_argument)?;
        if settings.dead_letters != default_name
            || dlq_exposes_source_events(&self.0, &stream_row, &default_name)
        {
            self.authorize_dead_letter_stream(&stream_row, &settings.dead_letters)?;
        }
        let state = self.0.catalog().state();
        let dead_letter_name = StreamName::new(settings.dead_letters.as_str()).ok();
        if let Some(dead_letters) = dead_letter_name.and_then(|name| state.stream_by_name(id.tenant, &name)) {
            check_dead_letter_regions(&self.0, &stream_row, dead_letters)?;
        }
        let from = match request.start_cursor.take() {
            Some(_) if request.start_latest => {
                return Err(invalid_argument("start_cursor and start_latest are mutually exclusive"));
            }
            Some(cursor) => Some(From::Cursor(cursor)),
            None => request.start_latest.then(|| From::Latest(v1::Latest {})),
        };
        let start_cursor =
            GroupApi(self.0.clone()).start_cursor(&stream_row, Some(&v1::GroupStart { from })).await?;
        check_filter(&self.0, request.filter.as_deref().unwrap_or_default()).await?;
        self.0.gateway().raise_feature_level(FeatureLevel::ConsumerGroups).await?;
        let request = v1::PutQueueRequest { settings: Some(settings), ..request };
        match self.0.call_coordinator(&id, start_cursor, Ask::PutQueue(request)).await? {
            Answer::PutQueue(response) => Ok(response),
            other => Err(unexpected_response_error(&other)),
        }
    }

    /// Returns the group or queue as this region sees it.
    async fn find_queue(&self, id: &GroupId) -> Result<Option<v1::Group>, ApiError> {
        match self.0.call_coordinator(id, Vec::new(), Ask::Get(v1::GetGroupRequest::default())).await {
            Ok(Answer::Group(response)) => Ok(response.group),
            Ok(other) => Err(unexpected_response_error(&other)),
            Err(error) if error.reason == Reason::GroupNotFound => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Rejects a worker that connects outside the region of its regional queue, because the worker would create a
    /// second queue here and reprocess the stream's history.
    ///
    /// # Errors
    /// NOT_LEADER, or NOT_READY without a quorum, so that the client tries its other endpoints.
    async fn check_worker_region(
        &self,
        id: &GroupId,
        region: &str,
        fallback_from: Option<&str>,
    ) -> Result<(), ApiError> {
        check_quorum(&self.0, id.stream, self.0.shard_of_group(id))?;
        if region.is_empty() {
            let Some(endpoint) = fallback_from else { return Ok(()) };
            return check_fallback(&self.0, id, endpoint, true).await;
        }
        if region == self.0.local_node().region.as_str()
            || is_covered(&self.0, id)
            || self.find_queue(id).await?.is_some_and(|group| group.scope() == v1::GroupScope::Global)
        {
            return Ok(());
        }
        Err(wrong_region_error(id, region, true))
    }

    /// Checks that the caller may publish to the chosen dead-letter stream, since the queue publishes there on its
    /// behalf.
    fn authorize_dead_letter_stream(&self, row: &StreamRow, stream: &str) -> Result<(), ApiError> {
        let Some(identity) = self.0.gateway().identity() else { return Ok(()) };
        let state = self.0.catalog().state();
        let Some(tenant) = state.tenant(row.tenant) else { return Ok(()) };
        let name =
            StreamName::new(stream).map_err(|error| ApiError::new(Reason::BadName, error.to_string()))?;
        let resource = Resource::Stream(tenant.name.clone(), name);
        state.access().authorize(identity, Permission::Publish, &resource).or_else(|denied| {
            let message = format!(
                "cannot use {stream} as the dead-letter stream: {denied}. Get access to it, or choose another stream"
            );
            let error = ApiError::new(Reason::PermissionDenied, message)
                .with("principal", &denied.principal)
                .with("permission", Permission::Publish)
                .with("resource", &resource);
self.0.gateway().deny(&resource, error)
        })
    }

    async fn handle_receive(
        &self,
        mut request: v1::ReceiveRequest,
        fallback_from: Option<String>,
    ) -> Result<v1::ReceiveResponse, ApiError> {
        if request.worker.len() > MAX_WORKER_NAME_BYTES {
            let message = format!(
                "worker name is too long: {} bytes (limit: {MAX_WORKER_NAME_BYTES})",
                request.worker.len()
            );
            return Err(invalid_argument(message));
        }
        if request.worker_id.len() > MAX_CALL_OR_WORKER_ID_BYTES {
            let worker_id_bytes = request.worker_id.len();
            return Err(invalid_argument(format!(
                "worker_id is too long: {worker_id_bytes} bytes, and the limit is {MAX_CALL_OR_WORKER_ID_BYTES}"
            )));
        }
        if request.max_events as usize > MAX_EVENTS_PER_REQUEST {
            return Err(invalid_argument(format!(
                "invalid value {} for max_events: expected at most {MAX_EVENTS_PER_REQUEST}",
                request.max_events
            )));
        }
        if request.wait_ms > MAX_RECEIVE_WAIT_MS {
            return Err(invalid_argument(format!(
                "invalid value {} for wait_ms: expected at most {MAX_RECEIVE_WAIT_MS}",
                request.wait_ms
            )));
        }
        if request.lease_ms > 0 {
            check_lease_duration(request.lease_ms, "lease_ms").map_err(invalid_argument)?;
        }
        let ResolvedGroup { id, .. } = self.resolve_queue(request.stream.as_ref(), &request.group).await?;
        // `failed_over` reports a fallback without naming the first endpoint.
        let fallback_from = fallback_from.as_deref().or_else(|| request.failed_over.then_some("unknown"));
        Box::pin(self.check_worker_region(&id, &request.region, fallback_from)).await?;
        self.0.gateway().check_disk_space(self.0.shard_of_group(&id))?;
        self.0.gateway().require_feature_level(FeatureLevel::ConsumerGroups).await?;
        self.0.gateway().observe_client(id.stream, ClientRole::Consumer);
        // Time spent waiting for the quota counts against the request's `wait_ms`.
        let (started, max_wait) = (Instant::now(), Duration::from_millis(request.wait_ms));
        self.0.gateway().wait_for_quota(id.tenant, FETCH_RATE_LIMIT_KINDS, max_wait).await?;
        request.wait_ms = request.wait_ms.saturating_sub(saturating_millis(started.elapsed()));
        match self.0.call_coordinator(&id, Vec::new(), Ask::Receive(request)).await? {
            Answer::Received(response) => {
                let events = response.events.iter().filter_map(|leased| leased.event.as_ref());
                let metered_requests = u64::from(!response.events.is_empty());
                charge_for_read(
                    self.0.gateway(),
                    (id.tenant, id.stream),
                    events.map(event_size_bytes).sum(),
                    metered_requests,
                );
                Ok(v1::ReceiveResponse { region: self.0.local_node().region.to_string(), ..response })
            }
            other => Err(unexpected_response_error(&other)),
        }
    }

    async fn handle_settle(&self, request: v1::SettleRequest) -> Result<v1::SettleResponse, ApiError> {
        if request.settlements.len() > MAX_EVENTS_PER_REQUEST {
            let settlement_count = request.settlements.len();
            return Err(invalid_argument(format!(
                "too many events in one Settle request: {settlement_count} events, and the limit is {MAX_EVENTS_PER_REQUEST}"
            )));
        }
        let ResolvedGroup { id, .. } = self.resolve_queue(request.stream.as_ref(), &request.group).await?;
        Box::pin(self.check_worker_region(&id, &request.region, None)).await?;
        self.0.gateway().check_disk_space(self.0.shard_of_group(&id))?;
        match self.0.call_coordinator(&id, Vec::new(), Ask::Settle(request)).await? {
            Answer::Settled(response) => Ok(response),
            other => Err(unexpected_response_error(&other)),
        }
    }

    async fn look_up_event(
        &self,
        request: v1::GetQueuedEventRequest,
    ) -> Result<v1::GetQueuedEventResponse, ApiError> {
        let ResolvedGroup { id, stream_row } =
            self.resolve_queue(request.stream.as_ref(), &request.group).await?;
        match self.0.call_coordinator(&id, Vec::new(), Ask::QueuedEvent(request)).await? {
            Answer::QueuedEvent(mut response) => {
                // In the other states, the reason is a worker's error message, which can quote the event.
                let is_explained_by_queue = matches!(
                    response.state(),
                    State::Done | State::Lost | State::NoEvent | State::BehindTransaction
                );
                if !is_explained_by_queue {
                    redact_unless_consumer(
                        self.0.gateway(),
                        &stream_row,
                        Some(&id.name),
                        [&mut response.reason],
                    );
                }
                Ok(response)
            }
            other => Err(unexpected_response_error(&other)),
        }
    }

    async fn list_scheduled(
        &self,
        mut request: v1::ListScheduledEventsRequest,
    ) -> Result<v1::ListScheduledEventsResponse, ApiError> {
        if request.limit as usize > MAX_EVENTS_PER_REQUEST {
            return Err(invalid_argument(format!(
                "invalid value {} for limit: expected at most {MAX_EVENTS_PER_REQUEST}",
                request.limit
            )));
        }
        if request.limit == 0 {
            request.limit = DEFAULT_LISTED_SCHEDULED_EVENTS;
        }
        let ResolvedGroup { id, .. } = self.resolve_queue(request.stream.as_ref(), &request.group).await?;
        self.0.gateway().require_feature_level(FeatureLevel::V0_4).await?;
        match self.0.call_coordinator(&id, Vec::new(), Ask::ScheduledEvents(request)).await? {
            Answer::ScheduledEvents(response) => Ok(response),
            other => Err(unexpected_response_error(&other)),
        }
    }

    async fn handle_redrive(&self, request: v1::RedriveRequest) -> Result<v1::RedriveResponse, ApiError> {
        if request.call_id.len() > MAX_CALL_OR_WORKER_ID_BYTES {
            let call_id_len = request.call_id.len();
            return Err(invalid_argument(format!(
                "call_id is too long: {call_id_len} bytes, and the limit is {MAX_CALL_OR_WORKER_ID_BYTES}"
            )));
        }
        let ResolvedGroup { id, .. } = self.resolve_queue(request.stream.as_ref(), &request.group).await?;
        self.0.gateway().check_disk_space(self.0.shard_of_group(&id))?;
        match self.0.call_coordinator(&id, Vec::new(), Ask::Redrive(request)).await? {
            Answer::Redriven(response) => Ok(response),
            other => Err(unexpected_response_error(&other)),
        }
    }
}

/// Returns the total size of an event's key, value and headers.
fn event_size_bytes(event: &v1::StoredEvent) -> u64 {
    let byte_len = |part: &Option<bytes::Bytes>| part.as_ref().map_or(0, bytes::Bytes::len);
    let header_bytes: usize =
        event.headers.iter().map(|header| header.key.len() + byte_len(&header.value)).sum();
    (byte_len(&event.key) + byte_len(&event.value) + header_bytes) as u64
}

#[tonic::async_trait]
impl v1::queue_service_server::QueueService for QueueApi {
    async fn put_queue(
        &self,
        request: Request<v1::PutQueueRequest>,
    ) -> Result<Response<v1::PutQueueResponse>, Status> {
        let fallback_from = known_fallback_source(&self.0, request.metadata());
        self.0.gateway().to_grpc_response(self.handle_put(request.into_inner(), fallback_from).await)
    }

    async fn receive(
        &self,
        request: Request<v1::ReceiveRequest>,
    ) -> Result<Response<v1::ReceiveResponse>, Status> {
        let fallback_from = fallback_source(request.metadata());
        self.0.gateway().to_grpc_response(self.handle_receive(request.into_inner(), fallback_from).await)
    }

    async fn settle(
        &self,
        request: Request<v1::SettleRequest>,
    ) -> Result<Response<v1::SettleResponse>, Status> {
        self.0.gateway().to_grpc_response(self.handle_settle(request.into_inner()).await)
    }

    async fn put_share_group_settings(
        &self,
        request: Request<v1::PutShareGroupSettingsRequest>,
    ) -> Result<Response<v1::PutShareGroupSettingsResponse>, Status> {
        let gateway = self.0.gateway();
        gateway.to_grpc_response(
            crate::share_groups::put_share_group_settings(gateway, request.into_inner()).await,
        )
    }

    async fn list_share_group_settings(
        &self,
        request: Request<v1::ListShareGroupSettingsRequest>,
    ) -> Result<Response<v1::ListShareGroupSettingsResponse>, Status> {
        let gateway = self.0.gateway();
        gateway.to_grpc_response(crate::share_groups::list_share_group_settings(gateway, request.get_ref()))
    }

    async fn get_queued_event(
        &self,
        request: Request<v1::GetQueuedEventRequest>,
    ) -> Result<Response<v1::GetQueuedEventResponse>, Status> {
        self.0.gateway().to_grpc_response(self.look_up_event(request.into_inner()).await)
    }

    async fn list_scheduled_events(
        &self,
        request: Request<v1::ListScheduledEventsRequest>,
    ) -> Result<Response<v1::ListScheduledEventsResponse>, Status> {
        self.0.gateway().to_grpc_response(self.list_scheduled(request.into_inner()).await)
    }

    async fn redrive(
        &self,
        request: Request<v1::RedriveRequest>,
    ) -> Result<Response<v1::RedriveResponse>, Status> {
        self.0.gateway().to_grpc_response(self.handle_redrive(request.into_inner()).await)
    }
}
