//! The RPCs of BackupService.

use std::ops::Range;

use meridian_coordination::queue::jobs::Place;
use meridian_metadata::catalog::RegionRow;
use meridian_types::{Lane, Offset};
use meridian_wire::{ApiError, Reason, v1};
use tonic::{Request, Response, Status};
use v1::ask_group_request::Ask;
use v1::ask_group_response::Answer;

use super::group_service::{Groups, Named, unexpected};
use super::queue::desk::Desk;
use super::refusals::invalid;
use crate::gateway::Gateway;

/// Limits of one RestoreQueue request, which is applied under the queue's lock.
const MAX_DONE_EVENTS: u64 = 1 << 20;
const MAX_JOBS: usize = 1000;

/// Implements BackupService.
pub(crate) struct Backups(pub Gateway);

impl Backups {
    async fn named(&self, stream: Option<&v1::StreamRef>, group: &str) -> Result<Named, ApiError> {
        self.0.check_ready()?;
        Groups(self.0.clone()).named(stream, group).await
    }

    async fn export(&self, request: v1::GetGroupStateRequest) -> Result<v1::GetGroupStateResponse, ApiError> {
        let Named { id, .. } = self.named(request.stream.as_ref(), &request.group).await?;
        let region = self.0.region_or_own(&request.region)?;
        Box::pin(self.0.export_group(&id, &region, request.page.unwrap_or_default())).await
    }

    async fn restore(&self, request: v1::RestoreQueueRequest) -> Result<v1::RestoreQueueResponse, ApiError> {
        let Named { id, .. } = self.named(request.stream.as_ref(), &request.group).await?;
        let lengths = request.done.iter().map(|range| range.next.saturating_sub(range.first));
        let (events, jobs) = (lengths.fold(0, u64::saturating_add), request.jobs.len());
        if events > MAX_DONE_EVENTS || jobs > MAX_JOBS {
            return Err(invalid(format!(
                "the request has {events} completed events and {jobs} jobs: the limits per request are \
                 {MAX_DONE_EVENTS} and {MAX_JOBS}"
            )));
        }
        self.0.check_room(self.0.shard_of_group(&id))?;
        match self.0.ask_group(&id, Vec::new(), Ask::RestoreQueue(request)).await? {
            Answer::QueueRestored(answer) => Ok(answer),
            other => Err(unexpected(&other)),
        }
    }
}

impl Gateway {
    /// The region of this name; with an empty name, this node's.
    pub(super) fn region_or_own(&self, name: &str) -> Result<std::sync::Arc<RegionRow>, ApiError> {
        let (state, home) = (self.catalog().state(), self.host().home().region);
        let is_meant =
            |row: &RegionRow| if name.is_empty() { row.id == home } else { row.name.as_str() == name };
        let region = state.regions().find(|row| is_meant(row)).cloned();
        region.ok_or_else(|| {
            invalid(format!("region {name:?} does not exist; `meridian lag` lists the regions"))
        })
    }
}

impl Desk {
    /// Applies a RestoreQueue request at the queue's coordinator.
    pub async fn restore(
        &self,
        request: &v1::RestoreQueueRequest,
    ) -> Result<v1::RestoreQueueResponse, ApiError> {
        if self.coordinator.memory.is_full() {
            return Err(self.coordinator.memory.full());
        }
        let mut done: Vec<(Lane, Range<u64>)> = Vec::new();
        for range in &request.done {
            done.push((self.known_lane(&range.lane.unwrap_or_default())?, range.first..range.next));
        }
        let mut jobs = Vec::new();
        for job in &request.jobs {
            let lane = v1::Lane { stream_id: self.id.stream.0, partition: job.partition, origin: job.origin };
            jobs.push((Place { lane: self.known_lane(&lane)?, offset: Offset(job.offset) }, job.clone()));
        }
        let (repeated, ticket) = self.change(|work, now| {
            let is_unused = !work.is_read && work.queue.workers().is_empty();
            is_unused.then(|| work.queue.restore(&done, &jobs, now))
        })?;
        let repeated = repeated.ok_or_else(|| {
            let message =
                format!("queue {} has active workers: stop them before you restore the queue", self.id.name);
            ApiError::new(Reason::GroupInUse, message)
        })?;
        self.begin(false)?;
        self.cell.due.notify_one();
        self.until_kept(ticket).await?;
        Ok(v1::RestoreQueueResponse { repeated })
    }

    fn known_lane(&self, lane: &v1::Lane) -> Result<Lane, ApiError> {
        let (lane, state) = (Lane::try_from(lane)?, self.gateway.catalog().state());
        let has_partition =
            state.stream(self.id.stream).is_some_and(|row| lane.partition.0 < row.settings.partitions);
        let has_origin = state.regions().any(|region| region.origins().any(|origin| origin == lane.origin));
        if lane.stream == self.id.stream && has_partition && has_origin {
            return Ok(lane);
        }
        Err(invalid(format!("lane {lane} does not belong to the stream of queue {}", self.id.name)))
    }
}

#[tonic::async_trait]
impl v1::backup_service_server::BackupService for Backups {
    async fn get_group_state(
        &self,
        request: Request<v1::GetGroupStateRequest>,
    ) -> Result<Response<v1::GetGroupStateResponse>, Status> {
        self.0.answer(self.export(request.into_inner()).await)
    }

    async fn restore_queue(
        &self,
        request: Request<v1::RestoreQueueRequest>,
    ) -> Result<Response<v1::RestoreQueueResponse>, Status> {
        self.0.answer(self.restore(request.into_inner()).await)
    }

    async fn restore_invoice_numbers(
        &self,
        request: Request<v1::RestoreInvoiceNumbersRequest>,
    ) -> Result<Response<v1::RestoreInvoiceNumbersResponse>, Status> {
        self.0.answer(self.0.restore_invoice_numbers(request.into_inner()).await)
    }
}
