//! The calls that backups use to save and restore groups, work queues and invoice numbers.

use bytes::Bytes;
use meridian_types::limits::{BATCH_BYTES, PLACED_BATCHES};
use meridian_types::{Cursor, Lane, Offset};
use meridian_wire::v1;
use meridian_wire::v1::backup_service_client::BackupServiceClient;
use meridian_wire::v1::group_service_client::GroupServiceClient;

use crate::calls::{all_rows, call, service};
use crate::client::{Channel, MAX_MESSAGE_BYTES};
use crate::{Admin, SdkError};

/// Maximum size of one response page of a consumer group's state.
const MAX_GROUP_STATE_PAGE_BYTES: usize = 64 << 20;
/// Maximum size of a tenant's cut, which takes about 25 bytes for each lane of each group.
const MAX_CUT_BYTES: usize = 1 << 30;

impl Admin {
    service!(call_backup_service, BackupServiceClient, MAX_GROUP_STATE_PAGE_BYTES);
    service!(call_backup_cut, BackupServiceClient, MAX_CUT_BYTES);
    service!(call_group_listing, GroupServiceClient, MAX_MESSAGE_BYTES);

    /// Lists the tenant's groups in another region, using this region's mirrors. Nodes before release 0.3.0 list the
    /// groups of their own region instead.
    ///
    /// # Errors
    /// [`SdkError`] if the request fails.
    pub async fn list_groups_of_region(&self, region: &str) -> Result<Vec<v1::GroupSummary>, SdkError> {
        let stream = v1::StreamRef { tenant: self.client().tenant().await?.into(), stream: String::new() };
        let request =
            v1::ListGroupsRequest { stream: Some(stream), region: region.to_owned(), ..Default::default() };
        all_rows!(self.call_group_listing, list_groups, request, groups)
    }

    /// Returns the settings and progress that a group or work queue has in `region`. The state is read from the mirrors
    /// in the region to which this client is connected.
    ///
    /// # Errors
    /// [`SdkError`], with [`Reason::GroupNotFound`](crate::Reason::GroupNotFound) if the group does not exist.
    pub async fn group_state(
        &self,
        stream: &str,
        group: &str,
        region: &str,
    ) -> Result<v1::GroupState, SdkError> {
        let mut request = v1::GetGroupStateRequest {
            stream: Some(self.client().stream_ref(stream).await?),
            group: group.to_owned(),
            region: region.to_owned(),
            page: None,
            supports_filter: true,
        };
        let mut merged_state = v1::GroupState::default();
        loop {
            let response = call!(self.call_backup_service, get_group_state, request)?;
            let page_state = response.state.unwrap_or_default();
            merged_state.settings = page_state.settings;
            merged_state.handled.extend(page_state.handled);
            merged_state.committed_partitions.extend(page_state.committed_partitions);
            merged_state.lost.extend(page_state.lost);
            merged_state.notes.extend(page_state.notes);
            merged_state.jobs.extend(page_state.jobs);
            request.page = response.next_page;
            if request.page.is_none() {
                return Ok(merged_state);
            }
        }
    }

    /// Returns the ends of the tenant's streams and the positions of its consumer groups, between two commits of its
    /// Kafka transactions. The client's `attempt_timeout` must exceed the wait for mirrors. Requires release 0.4.0.
    ///
    /// # Errors
    /// [`SdkError`] if the request fails.
    pub async fn take_backup_cut(
        &self,
        mirror_timeout_ms: u32,
    ) -> Result<v1::TakeBackupCutResponse, SdkError> {
        let request =
            v1::TakeBackupCutRequest { tenant: self.client().tenant().await?.into(), mirror_timeout_ms };
        call!(self.call_backup_cut, take_backup_cut, request)
    }

    /// Returns a stream's log compaction horizon, and keeps it from advancing for `duration`, which is at most a minute.
    /// Requires release 0.4.0.
    ///
    /// # Errors
    /// [`SdkError`] if the request fails.
    pub async fn hold_compaction(
        &self,
        stream: &str,
        duration: std::time::Duration,
    ) -> Result<v1::HoldCompactionResponse, SdkError> {
        let stream = Some(self.client().stream_ref(stream).await?);
        let hold_ms = u32::try_from(duration.as_millis()).unwrap_or(u32::MAX);
        let request = v1::HoldCompactionRequest { stream, hold_ms };
        call!(self.call_backup_service, hold_compaction, request)
    }

    /// Returns the order of a home stream or an ordered stream, or a page of its cuts. Fills in the request's stream.
    ///
    /// # Errors
    /// [`SdkError`] if the request fails.
    pub async fn stream_order(
        &self,
        stream: &str,
        mut request: v1::GetStreamOrderRequest,
    ) -> Result<v1::GetStreamOrderResponse, SdkError> {
        request.stream = Some(self.client().stream_ref(stream).await?);
        call!(self.call_backup_service, get_stream_order, request)
    }

    /// Appends cuts to an ordered stream that is being restored. Each cursor has the lanes that one cut advances.
    ///
    /// # Errors
    /// [`SdkError`] if the request fails, or this region is not the stream's home.
    pub async fn restore_cuts(&self, stream: &str, cuts: &[Cursor]) -> Result<(), SdkError> {
        const FULL_REQUEST_BYTES: usize = 32 * 1024;
        let stream = Some(self.client().stream_ref(stream).await?);
        let (mut request, mut request_bytes) = (v1::RestoreCutsRequest { stream, cuts: Vec::new() }, 0);
        for (index, cut) in cuts.iter().enumerate() {
            let bytes = cut.to_bytes();
            request_bytes += bytes.len();
            request.cuts.push(bytes.into());
            if request.cuts.len() == meridian_types::limits::RESTORED_CUTS
                || request_bytes >= FULL_REQUEST_BYTES
                || index + 1 == cuts.len()
            {
                call!(self.call_backup_service, restore_cuts, request)?;
                request.cuts.clear();
                request_bytes = 0;
            }
        }
        Ok(())
    }

    /// Restores a work queue's progress: marks events as completed and adds jobs. Returns the number of completed
    /// events that will still be redelivered.
    ///
    /// # Errors
    /// [`SdkError`], with [`Reason::GroupInUse`](crate::Reason::GroupInUse) if the queue has workers.
    pub async fn restore_queue(
        &self,
        stream: &str,
        queue: &str,
        done: &[v1::OffsetRange],
        jobs: &[v1::StoredJob],
    ) -> Result<u64, SdkError> {
        /// The maximum number of ranges or jobs in one request, and of events in one range.
        const MAX_ITEMS_PER_REQUEST: usize = 1000;
        let stream = Some(self.client().stream_ref(stream).await?);
        let request_template =
            v1::RestoreQueueRequest { stream, group: queue.to_owned(), ..Default::default() };
        let mut split_ranges = Vec::new();
        for range in done {
            let chunk_starting_at = |first: u64| v1::OffsetRange {
                first,
                next: range.next.min(first + MAX_ITEMS_PER_REQUEST as u64),
                ..*range
            };
            split_ranges
                .extend((range.first..range.next).step_by(MAX_ITEMS_PER_REQUEST).map(chunk_starting_at));
        }
        let mut redelivered_count = 0;
        for done in split_ranges.chunks(MAX_ITEMS_PER_REQUEST) {
            let request = v1::RestoreQueueRequest { done: done.to_vec(), ..request_template.clone() };
            redelivered_count += call!(self.call_backup_service, restore_queue, request)?.repeated;
        }
        for jobs in jobs.chunks(MAX_ITEMS_PER_REQUEST) {
            let request = v1::RestoreQueueRequest { jobs: jobs.to_vec(), ..request_template.clone() };
            call!(self.call_backup_service, restore_queue, request)?;
        }
        Ok(redelivered_count)
    }

    /// Restores up to 1,000 jobs whose events exist only as the dead letters that they name. Returns the name of the queue's
    /// dead-letter stream, which is created if it is missing. Requires release 0.4.0.
    ///
    /// # Errors
    /// Same as [`Admin::restore_queue`].
    pub async fn restore_jobs_from_letters(
        &self,
        stream: &str,
        queue: &str,
        jobs: &[v1::StoredJob],
    ) -> Result<String, SdkError> {
        let request = v1::RestoreQueueRequest {
            stream: Some(self.client().stream_ref(stream).await?),
            group: queue.to_owned(),
            jobs: jobs.to_vec(),
            jobs_have_letters: true,
            ..Default::default()
        };
        Ok(call!(self.call_backup_service, restore_queue, request)?.dead_letter_stream)
    }

    /// Prepares a stream for the lanes of a backup. It rejects publishes until [`Admin::end_stream_restore`].
    ///
    /// # Errors
    /// [`SdkError`], with [`Reason::CatalogRefused`](crate::Reason::CatalogRefused) if events were published to it.
    pub async fn begin_stream_restore(&self, stream: &str, source: v1::StreamSource) -> Result<(), SdkError> {
        let stream = Some(self.client().stream_ref(stream).await?);
        let request = v1::BeginStreamRestoreRequest { stream, source: Some(source) };
        call!(self.call_backup_service, begin_stream_restore, request)?;
        Ok(())
    }

    /// Stores batches at their own offsets in a lane that ends at `previous_end`. Returns the end of the last batch or,
    /// without batches, of the lane.
    ///
    /// # Errors
    /// [`SdkError`], with [`Reason::OutOfSequence`](crate::Reason::OutOfSequence) if the lane ends elsewhere, or has
    /// other events at those offsets.
    pub async fn place_batches(
        &self,
        stream: &str,
        lane: Lane,
        previous_end: Offset,
        batches: Vec<v1::PlacedBatch>,
    ) -> Result<Offset, SdkError> {
        let mut request = v1::PlaceBatchesRequest {
            stream: Some(self.client().stream_ref(stream).await?),
            lane: Some(lane.into()),
            previous_end: previous_end.0,
            batches: Vec::new(),
        };
        let mut request_bytes = 0;
        for placed in batches {
            // Outside a restore, the node commits one batch at a time, and all must fit in the call's timeout.
            let max_batches = if placed.hlc == 0 { 16 } else { PLACED_BATCHES };
            if request.batches.len() >= max_batches
                || (request_bytes > 0 && request_bytes + placed.batch.len() > BATCH_BYTES)
            {
                let response = call!(self.call_backup_service, place_batches, request)?;
                (request.previous_end, request_bytes) = (response.end, 0);
                request.batches.clear();
            }
            request_bytes += placed.batch.len();
            request.batches.push(placed);
        }
        let response = call!(self.call_backup_service, place_batches, request)?;
        Ok(Offset(response.end))
    }

    /// Opens a restored stream for publishes. Waits for the other regions for as long as their mirrors make progress.
    ///
    /// # Errors
    /// [`SdkError`], with [`Reason::CatalogRefused`](crate::Reason::CatalogRefused) if the lanes do not end at `ends`,
    /// or mirroring has stalled.
    pub async fn end_stream_restore(
        &self,
        stream: &str,
        ends: &Cursor,
        order: Bytes,
    ) -> Result<(), SdkError> {
        self.trim_and_end_stream_restore(stream, &Cursor::start(ends.stream), ends, order).await
    }

    /// Like [`Admin::end_stream_restore`], but the stream is trimmed before `starts` by the time that it opens.
    ///
    /// # Errors
    /// The same errors as [`Admin::end_stream_restore`].
    pub async fn trim_and_end_stream_restore(
        &self,
        stream: &str,
        starts: &Cursor,
        ends: &Cursor,
        order: Bytes,
    ) -> Result<(), SdkError> {
        let stream = Some(self.client().stream_ref(stream).await?);
        let (starts, ends) = (starts.to_bytes().into(), ends.to_bytes().into());
        let request = v1::EndStreamRestoreRequest { stream, starts, ends, order };
        let mut previous_backlog = u64::MAX;
        loop {
            let result = call!(self.call_backup_service, end_stream_restore, request);
            let Err(SdkError::Refused(error)) = &result else { return result.map(drop) };
            match error.metadata.get("unmirrored_offsets").and_then(|count| count.parse::<u64>().ok()) {
                Some(backlog) if backlog < previous_backlog => previous_backlog = backlog,
                _ => return result.map(drop),
            }
        }
    }

    /// Gives a restored work queue the dead letters that its restored dead-letter stream already has.
    ///
    /// # Errors
    /// The same errors as [`Admin::restore_queue`].
    pub async fn restore_dead_letters(
        &self,
        stream: &str,
        queue: &str,
        letters: v1::RestoredLetters,
    ) -> Result<(), SdkError> {
        let request = v1::RestoreQueueRequest {
            stream: Some(self.client().stream_ref(stream).await?),
            group: queue.to_owned(),
            letters: Some(letters),
            ..Default::default()
        };
        call!(self.call_backup_service, restore_queue, request)?;
        Ok(())
    }

    /// Appends at most 1 MiB of another cluster's audit records to `system/audit-restored`.
    ///
    /// # Errors
    /// [`SdkError`] if the request fails.
    pub async fn restore_audit_records(&self, cluster: &str, records: Vec<Bytes>) -> Result<(), SdkError> {
        let request = v1::RestoreAuditRecordsRequest { cluster_uuid: cluster.to_owned(), records };
        call!(self.call_backup_service, restore_audit_records, request)?;
        Ok(())
    }

    /// Continues the numbering of invoices and credit notes after the given counts. Returns `false` if the cluster has
    /// already issued an invoice or credit note number.
    ///
    /// # Errors
    /// [`SdkError`] if the request fails.
    pub async fn restore_invoice_numbers(&self, invoices: u64, credit_notes: u64) -> Result<bool, SdkError> {
        let request = v1::RestoreInvoiceNumbersRequest { invoices, credit_notes, ..Default::default() };
        Ok(call!(self.call_backup_service, restore_invoice_numbers, request)?.changed)
    }

    /// Sets the amounts that another cluster already invoiced to an organisation. Has no effect if the organisation
    /// does not exist or this cluster has invoiced it.
    ///
    /// # Errors
    /// [`SdkError`] if the request fails.
    pub async fn restore_opening_balance(
        &self,
        organisation: &str,
        balance: v1::OpeningBalance,
    ) -> Result<(), SdkError> {
        let request = v1::RestoreInvoiceNumbersRequest {
            invoices: balance.invoices,
            credit_notes: balance.credit_notes,
            organisation: organisation.to_owned(),
            opening_balance: Some(balance),
        };
        call!(self.call_backup_service, restore_invoice_numbers, request)?;
        Ok(())
    }
}
