//! The RPCs of BackupService.

use std::collections::BTreeSet;
use std::time::Duration;

use meridian_reads::compaction_progress::without_quarantined_tails;
use meridian_types::{Cursor, StreamId};
use meridian_wire::{ApiError, Reason, v1};
use tonic::{Request, Response, Status};
use v1::ask_group_request::Ask;
use v1::ask_group_response::Answer;

use crate::admin::Admin;
use crate::stream_restore::place::place_cuts;
use crate::stream_restore::{begin::begin_restore, end::end_restore, place::place_in_lane};
use meridian_gateway::publish::saved_order::get_stream_order;
use meridian_groups::backup_cut::take_backup_cut;
use meridian_groups::errors::invalid_argument;
use meridian_groups::export::export_group;
use meridian_groups::group_service::{GroupApi, ResolvedGroup, unexpected_response_error};

/// Limits the size of a `RestoreQueue` request, because the queue is locked while the request is applied.
const MAX_COMPLETED_EVENTS_PER_RESTORE: u64 = 1 << 20;
const MAX_QUEUE_JOBS_PER_RESTORE: usize = 1000;
const MAX_COMPACTION_HOLD: Duration = Duration::from_secs(60);
const HORIZON_SYNC_TIMEOUT: Duration = Duration::from_secs(2);

/// Returns the streams from which the request makes a queue read dead letters.
fn letter_streams(request: &v1::RestoreQueueRequest) -> BTreeSet<StreamId> {
    let lanes = request.jobs.iter().filter_map(|job| job.letter_lane.filter(|_| request.jobs_have_letters));
    let end = request.letters.as_ref().and_then(|letters| Cursor::from_bytes(&letters.end).ok());
    lanes.map(|lane| StreamId(lane.stream_id)).chain(end.map(|end| end.stream)).collect()
}

pub struct BackupApi(pub Admin);

impl BackupApi {
    async fn resolve_group(
        &self,
        stream: Option<&v1::StreamRef>,
        group: &str,
    ) -> Result<ResolvedGroup, ApiError> {
        self.0.check_ready()?;
        GroupApi(self.0.groups().clone()).resolve_group(stream, group).await
    }

    async fn export_group_state(
        &self,
        request: v1::GetGroupStateRequest,
    ) -> Result<v1::GetGroupStateResponse, ApiError> {
        let ResolvedGroup { id, .. } = self.resolve_group(request.stream.as_ref(), &request.group).await?;
        let region = self.0.groups().region_or_local(&request.region)?;
        let page = request.page.unwrap_or_default();
        let response = Box::pin(export_group(self.0.groups(), &id, &region, page)).await?;
        let settings = response.state.as_ref().and_then(|state| state.settings.as_ref());
        if !request.supports_filter && settings.is_some_and(|group| !group.filter.is_empty()) {
            return Err(invalid_argument(format!(
                "cannot back up group {}: it has a filter, which this client would omit; use release 0.4.0 or later",
                id.name
            )));
        }
        Ok(response)
    }

    async fn hold_horizon(
        &self,
        request: v1::HoldCompactionRequest,
    ) -> Result<v1::HoldCompactionResponse, ApiError> {
        self.0.check_ready()?;
        let row = self.0.gateway().resolve_locally_stored_stream(request.stream.as_ref(), 0).await?;
        let (id, duration) = (row.id, Duration::from_millis(request.hold_ms.into()));
        if duration > MAX_COMPACTION_HOLD {
            return Err(invalid_argument(format!(
                "invalid value {} for hold_ms: expected at most {}",
                request.hold_ms,
                MAX_COMPACTION_HOLD.as_millis()
            )));
        }
        if !duration.is_zero() && !self.0.reads().compaction_holds().is_held(id) {
            let principal = self.0.gateway().principal().map(tracing::field::display);
            tracing::info!(stream = %row.name, principal, "a backup has paused log compaction");
        }
        self.0.reads().compaction_holds().hold(id, duration);
        // Backups must work while the catalog has no majority, and the horizon cannot advance then.
        Box::pin(self.0.catalog().read_barrier(HORIZON_SYNC_TIMEOUT)).await.ok();
        let (catalog, start) = (self.0.catalog().state(), Cursor::start(id));
        let horizon = catalog.compaction_horizon(id);
        let encode = |cursor: &Cursor| without_quarantined_tails(&catalog, cursor).to_bytes().into();
        Ok(v1::HoldCompactionResponse {
            compact_before: encode(horizon.map_or(&start, |horizon| &horizon.compact_before)),
            purge_before: encode(horizon.map_or(&start, |horizon| &horizon.purge_before)),
        })
    }

    /// Using a dead-letter stream needs only the permission to publish, and it can hold the letters of other streams.
    fn authorize_letters(&self, request: &v1::RestoreQueueRequest) -> Result<(), ApiError> {
        let catalog = self.0.catalog().state();
        for id in letter_streams(request) {
            let may_consume = catalog.stream(id).is_some_and(|row| {
                catalog
                    .tenant(row.tenant)
                    .is_some_and(|tenant| self.0.gateway().can_see_stream(&tenant.name, &row.name))
            });
            if !may_consume && self.0.gateway().principal().is_some() {
                let message = format!(
                    "cannot restore the dead letters of queue {}: that needs the permission to consume its dead-letter stream",
                    request.group
                );
                return Err(ApiError::new(Reason::PermissionDenied, message));
            }
        }
        Ok(())
    }

    async fn restore_queue_state(
        &self,
        request: v1::RestoreQueueRequest,
    ) -> Result<v1::RestoreQueueResponse, ApiError> {
        let ResolvedGroup { id, .. } = self.resolve_group(request.stream.as_ref(), &request.group).await?;
        let range_lengths = request.done.iter().map(|range| range.next.saturating_sub(range.first));
        let (completed_events, job_count) = (range_lengths.fold(0, u64::saturating_add), request.jobs.len());
        if completed_events > MAX_COMPLETED_EVENTS_PER_RESTORE || job_count > MAX_QUEUE_JOBS_PER_RESTORE {
            return Err(invalid_argument(format!(
                "cannot restore the queue: the request is too large, with {completed_events} completed \
                 events (limit {MAX_COMPLETED_EVENTS_PER_RESTORE}) and {job_count} jobs (limit \
                 {MAX_QUEUE_JOBS_PER_RESTORE})"
            )));
        }
        self.authorize_letters(&request)?;
        self.0.gateway().check_disk_space(self.0.groups().shard_of_group(&id))?;
        match self.0.groups().call_coordinator(&id, Vec::new(), Ask::RestoreQueue(request)).await? {
            Answer::QueueRestored(response) => Ok(response),
            other => Err(unexpected_response_error(&other)),
        }
    }
}

#[tonic::async_trait]
impl v1::backup_service_server::BackupService for BackupApi {
    async fn get_group_state(
        &self,
        request: Request<v1::GetGroupStateRequest>,
    ) -> Result<Response<v1::GetGroupStateResponse>, Status> {
        self.0.gateway().to_grpc_response(self.export_group_state(request.into_inner()).await)
    }

    async fn take_backup_cut(
        &self,
        request: Request<v1::TakeBackupCutRequest>,
    ) -> Result<Response<v1::TakeBackupCutResponse>, Status> {
        let request = request.into_inner();
        self.0.gateway().to_grpc_response(Box::pin(take_backup_cut(self.0.groups(), &request)).await)
    }

    async fn hold_compaction(
        &self,
        request: Request<v1::HoldCompactionRequest>,
    ) -> Result<Response<v1::HoldCompactionResponse>, Status> {
        self.0.gateway().to_grpc_response(self.hold_horizon(request.into_inner()).await)
    }

    async fn get_stream_order(
        &self,
        request: Request<v1::GetStreamOrderRequest>,
    ) -> Result<Response<v1::GetStreamOrderResponse>, Status> {
        let order = async {
            self.0.check_ready()?;
            Box::pin(get_stream_order(self.0.gateway(), request.into_inner())).await
        };
        self.0.gateway().to_grpc_response(order.await)
    }

    async fn restore_cuts(
        &self,
        request: Request<v1::RestoreCutsRequest>,
    ) -> Result<Response<v1::RestoreCutsResponse>, Status> {
        self.0.gateway().to_grpc_response(Box::pin(place_cuts(&self.0, request.into_inner())).await)
    }

    async fn restore_queue(
        &self,
        request: Request<v1::RestoreQueueRequest>,
    ) -> Result<Response<v1::RestoreQueueResponse>, Status> {
        self.0.gateway().to_grpc_response(self.restore_queue_state(request.into_inner()).await)
    }

    async fn begin_stream_restore(
        &self,
        request: Request<v1::BeginStreamRestoreRequest>,
    ) -> Result<Response<v1::BeginStreamRestoreResponse>, Status> {
        self.0.gateway().to_grpc_response(Box::pin(begin_restore(&self.0, request.into_inner())).await)
    }

    async fn place_batches(
        &self,
        request: Request<v1::PlaceBatchesRequest>,
    ) -> Result<Response<v1::PlaceBatchesResponse>, Status> {
        self.0.gateway().to_grpc_response(Box::pin(place_in_lane(&self.0, request.into_inner())).await)
    }

    async fn end_stream_restore(
        &self,
        request: Request<v1::EndStreamRestoreRequest>,
    ) -> Result<Response<v1::EndStreamRestoreResponse>, Status> {
        self.0.gateway().to_grpc_response(Box::pin(end_restore(&self.0, request.into_inner())).await)
    }

    async fn restore_audit_records(
        &self,
        request: Request<v1::RestoreAuditRecordsRequest>,
    ) -> Result<Response<v1::RestoreAuditRecordsResponse>, Status> {
        let result = Box::pin(self.0.gateway().restore_audit_records(request.into_inner().records)).await;
        self.0.gateway().to_grpc_response(result.map(|()| v1::RestoreAuditRecordsResponse {}))
    }

    async fn restore_invoice_numbers(
        &self,
        request: Request<v1::RestoreInvoiceNumbersRequest>,
    ) -> Result<Response<v1::RestoreInvoiceNumbersResponse>, Status> {
        self.0
            .gateway()
            .to_grpc_response(self.0.billing().restore_invoice_numbers(request.into_inner()).await)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_the_streams_whose_letters_a_restored_queue_reads() {
        let letter_lane = Some(v1::Lane { stream_id: 3, ..Default::default() });
        let end = Cursor::start(StreamId(4)).to_bytes().into();
        let mut request = v1::RestoreQueueRequest {
            jobs: vec![v1::StoredJob { letter_lane, ..Default::default() }],
            letters: Some(v1::RestoredLetters { end, ..Default::default() }),
            ..Default::default()
        };
        assert_eq!(Vec::from_iter(letter_streams(&request)), [StreamId(4)]);
        request.jobs_have_letters = true;
        assert_eq!(Vec::from_iter(letter_streams(&request)), [StreamId(3), StreamId(4)]);
    }
}
