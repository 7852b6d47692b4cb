//! Runs one sink's export loop, which reads `system/usage` and sends the resulting records. Each pass of the loop stops
//! at the end that the stream had when the pass started.
//!
//! Each sink builds its own ledger, and stops reading while its destination is down. The backlog therefore stays in the
//! stream, not in memory.

use std::collections::BTreeSet;

use meridian_ledger::{Ledger, LedgerEvent};
use meridian_rating::Day;
use meridian_types::{Clock as _, Offset, Origin, SystemClock};
use tokio::time::sleep;

use crate::delivery::{ExportPassError, RecordDeliverer};
use crate::error::SinkError;
use crate::facts_reader::BillingFactReader;
use crate::outcome::RecordEligibility;
use crate::position::{AdjustmentExportProgress, ExportPosition, LanePosition};
use crate::record::{ExportRecord, UnresolvedExportRecord, UsageEntry};
use crate::restore;
use crate::retry::SinkEvent;
use crate::retry_file::{DeferredRecord, RetryFile};
use crate::source::{UsageStreamInfo, UsageStreamSource, read_usage_frames};

/// Maximum number of records that a sink processes before it saves its export position. Records that need no request to
/// the receiving system also count.
const MAX_RECORDS_BEFORE_SAVING_POSITION: usize = 1000;

pub(crate) struct UsageStreamFollower<'a, S> {
    source: &'a S,
    deliverer: RecordDeliverer<'a>,
    facts_reader: BillingFactReader,
    /// The sink's own usage ledger, which never runs ahead of the sink's export position. Usage frames before that
    /// position are applied to the ledger, but are not sent to the receiver.
    ledger: Ledger,
    rejected_records_file: RetryFile,
    has_retried_rejected_records: bool,
    /// The number of organisation versions, and the day, at the last retry of the usage whose tenant has no
    /// organisation. A change in either value triggers another retry.
    last_retry_version_count_and_day: Option<(usize, Day)>,
    /// The origins for which a warning has already been logged that their lane ends before the sink's export position.
    origins_warned_as_truncated: BTreeSet<Origin>,
}

impl<'a, S: UsageStreamSource> UsageStreamFollower<'a, S> {
    pub fn new(source: &'a S, deliverer: RecordDeliverer<'a>) -> Self {
        let rejected_records_file =
            RetryFile::for_rejected_records(deliverer.retry_tracker.state_file.path(), &deliverer.sink.name);
        let (facts_reader, ledger, origins_warned_as_truncated) = Default::default();
        Self {
            source,
            deliverer,
            facts_reader,
            ledger,
            rejected_records_file,
            has_retried_rejected_records: false,
            last_retry_version_count_and_day: None,
            origins_warned_as_truncated,
        }
    }

    pub async fn follow(mut self) -> Result<(), SinkError> {
        let options = self.deliverer.retry_tracker.options;
        loop {
            match Box::pin(self.run_export_pass()).await {
                Ok(()) if options.run_once_retry_timeout.is_some() => return Ok(()),
                Ok(()) => sleep(options.poll_interval).await,
                Err(ExportPassError::SourceUnreadable(error)) => {
                    self.deliverer.retry_tracker.back_off(error, None).await?
                }
                Err(ExportPassError::ExportPositionChanged) => self.ledger = Ledger::default(),
                Err(ExportPassError::Fatal(error)) => return Err(error),
            }
        }
    }

    async fn run_export_pass(&mut self) -> Result<(), ExportPassError> {
        let extent = self.refresh_stream_info().await?;
        // Send an empty batch first, so that a receiver that stores the export position can correct this follower's
        // position. This avoids applying frames needlessly.
        self.deliverer
            .deliver(
                &extent.cluster_uuid,
                Vec::new(),
                self.deliverer.position.clone(),
                &self.rejected_records_file,
            )
            .await?;
        if !self.has_retried_rejected_records {
            self.retry_rejected_records(&extent).await?;
            self.has_retried_rejected_records = true;
        }
        Box::pin(self.retry_ownerless_usage(&extent)).await?;
        // Finish sending the adjustments for a region restore before any lane advances, because the adjustments are
        // computed from the current export position.
        if let Some(repair) = self.deliverer.position.adjustments_in_progress {
            self.send_adjustments_after_restore(&extent, repair).await?;
        }
        self.warn_if_past_lane_end(&extent);
        for (&origin, &end) in &extent.lane_ends {
            let position = &self.deliverer.position;
            let end = if position.is_origin_superseded(origin) {
                end.min(position.lane(origin).next_offset)
            } else {
                end
            };
            self.follow_lane(&extent, origin, end).await?;
        }
        for (&origin, &lane_end) in &extent.lane_ends {
            if self.deliverer.position.lane(origin).next_offset < lane_end {
                self.send_adjustments_after_restore(
                    &extent,
                    AdjustmentExportProgress { origin, end_offset: lane_end, delivered_adjustment_count: 0 },
                )
                .await?;
            }
        }
        if !extent.is_region_joining {
            Box::pin(self.send_usage_of_removed_regions(&extent)).await?;
        }
        let delivered_invoices = self.deliverer.position.delivered_invoice_count;
        let invoices = self.facts_reader.billing_history().invoices().iter().skip(delivered_invoices);
        let entries: Vec<UnresolvedExportRecord> =
            invoices.map(|invoice| UnresolvedExportRecord::Invoice(invoice.load().number.clone())).collect();
        self.send_records(&extent, &entries, None, |position, through| {
            position.delivered_invoice_count = delivered_invoices + through
        })
        .await?;
        let sealed_through = self.ledger.sealed_through();
        let retry_state = &mut self.deliverer.retry_tracker;
        retry_state
            .state_file
            .update_sink(retry_state.sink_name, |state| {
                state.delivered_through = state.delivered_through.max(sealed_through)
            })
            .map_err(ExportPassError::Fatal)?;
        retry_state.record_success().map_err(ExportPassError::Fatal)
    }

    async fn refresh_stream_info(&mut self) -> Result<UsageStreamInfo, ExportPassError> {
        let extent = self.source.stream_info().await.map_err(ExportPassError::SourceUnreadable)?;
        self.deliverer
            .retry_tracker
            .state_file
            .bind_to_cluster(&extent.cluster_uuid)
            .map_err(ExportPassError::Fatal)?;
        self.facts_reader.catch_up(self.source, &extent).await.map_err(ExportPassError::SourceUnreadable)?;
        Ok(extent)
    }

    async fn follow_lane(
        &mut self,
        extent: &UsageStreamInfo,
        origin: Origin,
        end: Offset,
    ) -> Result<(), ExportPassError> {
        while self.ledger.next_offset(origin) < end {
            let frames =
                read_usage_frames(self.source, extent, origin, self.ledger.next_offset(origin), end).await;
            for (offset, value) in frames.map_err(ExportPassError::SourceUnreadable)? {
                let lane_position = self.deliverer.position.lane(origin);
                let mut entries = Vec::new();
                let apply_result = if offset < lane_position.next_offset {
                    self.ledger.apply(origin, offset, &value)
                } else {
                    let mut collect_entry = |event| {
                        entries.extend(UsageEntry::from_event(event).map(UnresolvedExportRecord::Usage))
                    };
                    self.ledger.apply_with_watcher(origin, offset, &value, &mut collect_entry)
                };
                if apply_result.is_err() {
                    // An older incarnation's lane has regained frames that it had lost. They were already exported,
                    // but the ledger must be rebuilt to apply them in order.
                    return Err(ExportPassError::ExportPositionChanged);
                }
                let delivered_count = if offset == lane_position.next_offset {
                    lane_position.records_delivered_from_frame.min(entries.len())
                } else {
                    0
                };
                let lane = |sent_count| match delivered_count + sent_count {
                    total_sent if total_sent == entries.len() => {
                        LanePosition { origin, next_offset: offset.plus(1), records_delivered_from_frame: 0 }
                    }
                    delivered_count => LanePosition {
                        origin,
                        next_offset: offset,
                        records_delivered_from_frame: delivered_count,
                    },
                };
                let unsent_entries = &entries[delivered_count..];
                if let Err(error) = self
                    .send_records(extent, unsent_entries, None, |position, sent_count| {
                        position.set_lane(lane(sent_count))
                    })
                    .await
                {
                    // The ledger includes a frame that was not fully delivered, so rebuild it.
                    self.ledger = Ledger::default();
                    return Err(error);
                }
            }
        }
        if self.deliverer.position.lane(origin).next_offset < end {
            let mut next_position = self.deliverer.position.clone();
            next_position.set_lane(LanePosition {
                origin,
                next_offset: end,
                records_delivered_from_frame: 0,
            });
            self.deliverer
                .deliver(&extent.cluster_uuid, Vec::new(), next_position, &self.rejected_records_file)
                .await?;
        }
        Ok(())
    }

    /// Sends the usage that removed regions had not sealed. No usage frame carries these records, so the export
    /// position treats them as one extra frame after the end of the region's lane.
    async fn send_usage_of_removed_regions(
        &mut self,
        extent: &UsageStreamInfo,
    ) -> Result<(), ExportPassError> {
        for (origin, usage) in self.ledger.final_usage_of_removed_regions() {
            let lane = self.deliverer.position.lane(origin);
            if lane.next_offset != self.ledger.next_offset(origin) {
                continue;
            }
            let events =
                usage.into_iter().skip(lane.records_delivered_from_frame).map(LedgerEvent::WindowSealed);
            let entries: Vec<UnresolvedExportRecord> =
                events.filter_map(UsageEntry::from_event).map(UnresolvedExportRecord::Usage).collect();
            self.send_records(extent, &entries, None, |position, sent_count| {
                position.set_lane(LanePosition {
                    records_delivered_from_frame: lane.records_delivered_from_frame + sent_count,
                    ..lane
                })
            })
            .await?;
        }
        Ok(())
    }

    async fn send_adjustments_after_restore(
        &mut self,
        extent: &UsageStreamInfo,
        repair: AdjustmentExportProgress,
    ) -> Result<(), ExportPassError> {
        let AdjustmentExportProgress { origin, end_offset, delivered_adjustment_count } = repair;
        let adjustments =
            restore::compute_adjustments_after_restore(self.source, extent, &self.deliverer.position, repair)
                .await;
        let entries: Vec<UnresolvedExportRecord> = adjustments
            .map_err(ExportPassError::SourceUnreadable)?
            .into_iter()
            .skip(delivered_adjustment_count)
            .map(UnresolvedExportRecord::Usage)
            .collect();
        let mut next_position = self.deliverer.position.clone();
        next_position.adjustments_in_progress = Some(repair);
        self.deliverer
            .deliver(&extent.cluster_uuid, Vec::new(), next_position, &self.rejected_records_file)
            .await?;
        let advance_position = |position: &mut ExportPosition, through| {
            position.adjustments_in_progress = Some(AdjustmentExportProgress {
                delivered_adjustment_count: delivered_adjustment_count + through,
                ..repair
            })
        };
        self.send_records(extent, &entries, None, advance_position).await?;
        let mut next_position = self.deliverer.position.clone();
        next_position.adjustments_in_progress = None;
        next_position.set_lane(LanePosition {
            origin,
            next_offset: end_offset,
            records_delivered_from_frame: 0,
        });
        self.deliverer
            .deliver(&extent.cluster_uuid, Vec::new(), next_position, &self.rejected_records_file)
            .await?;
        Err(ExportPassError::ExportPositionChanged)
    }

    async fn retry_rejected_records(&mut self, extent: &UsageStreamInfo) -> Result<(), ExportPassError> {
        let replacement_file =
            self.rejected_records_file.create_replacement().map_err(ExportPassError::Fatal)?;
        let rejections = self.rejected_records_file.read().map_err(ExportPassError::Fatal)?;
        self.resend_deferred_records(extent, rejections, Some(&replacement_file)).await?;
        self.rejected_records_file.replace_with(&replacement_file).map_err(ExportPassError::Fatal)
    }

    /// Sends the deferred usage of tenants that have since joined an organisation, and drops expired deferred usage.
    async fn retry_ownerless_usage(&mut self, extent: &UsageStreamInfo) -> Result<(), ExportPassError> {
        let organisation_version_count: usize =
            self.facts_reader.billing_history().organisations().map(|history| history.versions().len()).sum();
        let retry_trigger = Some((organisation_version_count, Day::of(SystemClock.now())));
        if self.last_retry_version_count_and_day == retry_trigger {
            return Ok(());
        }
        let waiting_records = self.deliverer.ownerless_usage_file.read().map_err(ExportPassError::Fatal)?;
        let new_unassigned_file =
            self.deliverer.ownerless_usage_file.create_replacement().map_err(ExportPassError::Fatal)?;
        let file = std::mem::replace(&mut self.deliverer.ownerless_usage_file, new_unassigned_file);
        let resend_result = self.resend_deferred_records(extent, waiting_records, None).await;
        let new_unassigned_file = std::mem::replace(&mut self.deliverer.ownerless_usage_file, file);
        resend_result?;
        self.deliverer
            .ownerless_usage_file
            .replace_with(&new_unassigned_file)
            .map_err(ExportPassError::Fatal)?;
        self.last_retry_version_count_and_day = retry_trigger;
        Ok(())
    }

    async fn resend_deferred_records(
        &mut self,
        extent: &UsageStreamInfo,
        records: impl Iterator<Item = Result<DeferredRecord, SinkError>>,
        rejected_file: Option<&RetryFile>,
    ) -> Result<(), ExportPassError> {
        let mut records = records.peekable();
        while records.peek().is_some() {
            let entries: Result<Vec<UnresolvedExportRecord>, _> = records
                .by_ref()
                .take(MAX_RECORDS_BEFORE_SAVING_POSITION)
                .map(|deferred| deferred.map(|record| record.unresolved_record))
                .collect();
            self.send_records(extent, &entries.map_err(ExportPassError::Fatal)?, rejected_file, |_, _| {})
                .await?;
        }
        Ok(())
    }

    /// Sends `entries` to the sink in batches. For each batch, calls `advance` with the export position to update and
    /// the number of entries covered so far.
    async fn send_records(
        &mut self,
        extent: &UsageStreamInfo,
        entries: &[UnresolvedExportRecord],
        rejected_file: Option<&RetryFile>,
        advance: impl Fn(&mut ExportPosition, usize),
    ) -> Result<(), ExportPassError> {
        let (mut records, mut eligible_count) = (Vec::new(), 0);
        for (sent_count, entry) in (1..).zip(entries) {
            let record = self.resolve_record(extent, entry).await?;
            let eligibility = self.deliverer.eligibility_of(&record);
            eligible_count += usize::from(eligibility == RecordEligibility::Eligible);
            records.push((record, eligibility));
            if eligible_count == self.deliverer.receiver.max_records_per_batch()
                || records.len() == MAX_RECORDS_BEFORE_SAVING_POSITION
                || sent_count == entries.len()
            {
                let mut next_position = self.deliverer.position.clone();
                advance(&mut next_position, sent_count);
                let rejected_file = rejected_file.unwrap_or(&self.rejected_records_file);
                self.deliverer
                    .deliver(&extent.cluster_uuid, std::mem::take(&mut records), next_position, rejected_file)
                    .await?;
                eligible_count = 0;
            }
        }
        Ok(())
    }

    /// Builds the record to export for a usage entry. Waits until the names of the entry's tenant and region have been
    /// mirrored to this region.
    async fn resolve_record(
        &mut self,
        extent: &UsageStreamInfo,
        entry: &UnresolvedExportRecord,
    ) -> Result<ExportRecord, ExportPassError> {
        let mut error = None;
        loop {
            if let Some(record) =
                ExportRecord::resolve(entry, &extent.cluster_uuid, self.facts_reader.billing_history())
            {
                return Ok(record);
            }
            if let Some(error) = error {
                self.deliverer.retry_tracker.back_off(error, None).await.map_err(ExportPassError::Fatal)?;
            }
            error = Some(match self.refresh_stream_info().await {
                Ok(_) => SinkError::MissingFrames(
                    "cannot export usage: a usage record refers to a tenant or region whose name has not \
                     been mirrored to this region yet; check `meridian lag`"
                        .to_owned(),
                ),
                Err(ExportPassError::SourceUnreadable(error)) => error,
                Err(round_error) => return Err(round_error),
            });
        }
    }

    fn warn_if_past_lane_end(&mut self, extent: &UsageStreamInfo) {
        for lane in self.deliverer.position.lanes() {
            let (origin, end) = (lane.origin, extent.lane_end(lane.origin));
            if end < lane.next_offset && self.origins_warned_as_truncated.insert(origin) {
                self.deliverer.retry_tracker.notify(SinkEvent::Notice(format!(
                    "the sink has processed more usage frames than this region stores (origin {origin}: \
                     {end} stored, {} processed). A restore may have lost frames; if so, compare the \
                     totals in the sink's destination with `meridian usage`",
                    lane.next_offset
                )));
            }
        }
    }
}
