//! Follows `system/usage` for one sink. Each export pass reads up to where the stream ended when the pass started.
//!
//! Each sink has its own ledger, which pauses while its receiver is down, so the backlog exists only in the stream.

use std::collections::BTreeSet;

use meridian_ledger::{Ledger, LedgerEvent};
use meridian_rating::Day;
use meridian_types::{Clock as _, Offset, Origin, SystemClock};
use tokio::time::sleep;

use crate::delivery::{ExportPassError, RecordDeliverer};
use crate::error::SinkError;
use crate::facts_reader::FactsReader;
use crate::outcome::RecordEligibility;
use crate::position::{ExportPosition, LanePosition, RestoreRepair};
use crate::record::{ExportRecord, RecordEntry, UsageEntry};
use crate::restore;
use crate::retry::SinkEvent;
use crate::retry_file::{DeferredRecord, RetryFile};
use crate::source::{UsageSource, UsageStreamExtent, read_chunk};

/// Maximum number of records that a sink processes before it saves its export position. Records that need no request to
/// the receiving system also count.
const MAX_RECORDS_PER_STEP: usize = 1000;

pub(crate) struct SinkFollower<'a, S> {
    source: &'a S,
    deliverer: RecordDeliverer<'a>,
    facts_reader: FactsReader,
    /// The sink's own usage ledger, which never runs ahead of the sink's export position. Usage frames before that
    /// position are applied to the ledger, but are not sent to the receiver.
    ledger: Ledger,
    rejected_file: RetryFile,
    has_retried_rejected_records: bool,
    /// The number of organisation versions and the current day when usage without an organisation was last retried. A
    /// change in either value triggers another retry.
    last_retry_trigger: Option<(usize, Day)>,
    /// The origins for which a warning has already been logged that their lane ends before the sink's export position.
    warned_short_origins: BTreeSet<Origin>,
}

impl<'a, S: UsageSource> SinkFollower<'a, S> {
    pub fn new(source: &'a S, deliverer: RecordDeliverer<'a>) -> Self {
        let rejected_file =
            RetryFile::for_rejected_records(deliverer.retry_tracker.state_file.path(), &deliverer.sink.name);
        let (facts_reader, ledger, warned_short_origins) = Default::default();
        Self {
            source,
            deliverer,
            facts_reader,
            ledger,
            rejected_file,
            has_retried_rejected_records: false,
            last_retry_trigger: None,
            warned_short_origins,
        }
    }

    pub async fn follow(mut self) -> Result<(), SinkError> {
        let options = self.deliverer.retry_tracker.options;
        loop {
            match Box::pin(self.run_export_pass()).await {
                Ok(()) if options.run_once_timeout.is_some() => return Ok(()),
                Ok(()) => sleep(options.poll_interval).await,
                Err(ExportPassError::Source(error)) => {
                    self.deliverer.retry_tracker.back_off(error, None).await?
                }
                Err(ExportPassError::PositionMoved) => self.ledger = Ledger::default(),
                Err(ExportPassError::Fatal(error)) => return Err(error),
            }
        }
    }

    async fn run_export_pass(&mut self) -> Result<(), ExportPassError> {
        let extent = self.refresh_extent().await?;
        // Send an empty batch first, so that a receiver that stores the export position can correct this follower's
        // position. This avoids applying frames needlessly.
        self.deliverer
            .deliver(&extent.cluster, Vec::new(), self.deliverer.position.clone(), &self.rejected_file)
            .await?;
        if !self.has_retried_rejected_records {
            self.retry_rejected(&extent).await?;
            self.has_retried_rejected_records = true;
        }
        Box::pin(self.retry_deferred_usage(&extent)).await?;
        // Finish sending the adjustments for a region restore before any lane advances, because the adjustments are
        // computed from the current export position.
        if let Some(repair) = self.deliverer.position.mending {
            self.send_restore_adjustments(&extent, repair).await?;
        }
        self.warn_if_past_end(&extent);
        for (&origin, &end) in &extent.lane_ends {
            let position = &self.deliverer.position;
            let end = if position.is_superseded(origin) { end.min(position.lane(origin).next) } else { end };
            self.follow_lane(&extent, origin, end).await?;
        }
        for (&origin, &lane_end) in &extent.lane_ends {
            if self.deliverer.position.lane(origin).next < lane_end {
                self.send_restore_adjustments(&extent, RestoreRepair { origin, until: lane_end, done: 0 })
                    .await?;
            }
        }
        if !extent.is_joining {
            Box::pin(self.send_final_usage(&extent)).await?;
        }
        let delivered_invoices = self.deliverer.position.invoices;
        let invoices = self.facts_reader.facts().invoices().iter().skip(delivered_invoices);
        let entries: Vec<RecordEntry> =
            invoices.map(|invoice| RecordEntry::Invoice(invoice.load().number.clone())).collect();
        self.send(&extent, &entries, None, |position, through| {
            position.invoices = delivered_invoices + through
        })
        .await?;
        let sealed_through = self.ledger.sealed_through();
        let retry_state = &mut self.deliverer.retry_tracker;
        retry_state
            .state_file
            .update_sink(retry_state.sink_name, |state| state.through = state.through.max(sealed_through))
            .map_err(ExportPassError::Fatal)?;
        retry_state.record_success().map_err(ExportPassError::Fatal)
    }

    async fn refresh_extent(&mut self) -> Result<UsageStreamExtent, ExportPassError> {
        let extent = self.source.extent().await.map_err(ExportPassError::Source)?;
        self.deliverer
            .retry_tracker
            .state_file
            .bind_to_cluster(&extent.cluster)
            .map_err(ExportPassError::Fatal)?;
        self.facts_reader.catch_up(self.source, &extent).await.map_err(ExportPassError::Source)?;
        Ok(extent)
    }

    async fn follow_lane(
        &mut self,
        extent: &UsageStreamExtent,
        origin: Origin,
        end: Offset,
    ) -> Result<(), ExportPassError> {
        while self.ledger.next_offset(origin) < end {
            let frames = read_chunk(self.source, extent, origin, self.ledger.next_offset(origin), end).await;
            for (offset, value) in frames.map_err(ExportPassError::Source)? {
                let lane_position = self.deliverer.position.lane(origin);
                let mut entries = Vec::new();
                let apply_result = if offset < lane_position.next {
                    self.ledger.apply(origin, offset, &value)
                } else {
                    let mut collect_entry =
                        |event| entries.extend(UsageEntry::from_event(event).map(RecordEntry::Used));
                    self.ledger.apply_with_watcher(origin, offset, &value, &mut collect_entry)
                };
                if apply_result.is_err() {
                    // An older incarnation's lane has regained frames that it had lost. They were already exported,
                    // but the ledger must be rebuilt to apply them in order.
                    return Err(ExportPassError::PositionMoved);
                }
                let delivered_count =
                    if offset == lane_position.next { lane_position.done.min(entries.len()) } else { 0 };
                let lane = |sent_count| match delivered_count + sent_count {
                    total_sent if total_sent == entries.len() => {
                        LanePosition { origin, next: offset.plus(1), done: 0 }
                    }
                    delivered_count => LanePosition { origin, next: offset, done: delivered_count },
                };
                let unsent_entries = &entries[delivered_count..];
                if let Err(error) = self
                    .send(extent, unsent_entries, None, |position, sent_count| {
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
        if self.deliverer.position.lane(origin).next < end {
            let mut next_position = self.deliverer.position.clone();
            next_position.set_lane(LanePosition { origin, next: end, done: 0 });
            self.deliverer.deliver(&extent.cluster, Vec::new(), next_position, &self.rejected_file).await?;
        }
        Ok(())
    }

    /// Sends the usage that removed regions had not sealed. The export position counts these records as those of a
    /// frame after the end of the region's lane.
    async fn send_final_usage(&mut self, extent: &UsageStreamExtent) -> Result<(), ExportPassError> {
        for (origin, usage) in self.ledger.final_usage_of_removed_regions() {
            let lane = self.deliverer.position.lane(origin);
            if lane.next != self.ledger.next_offset(origin) {
                continue;
            }
            let events = usage.into_iter().skip(lane.done).map(LedgerEvent::Sealed);
            let entries: Vec<RecordEntry> =
                events.filter_map(UsageEntry::from_event).map(RecordEntry::Used).collect();
            self.send(extent, &entries, None, |position, sent_count| {
                position.set_lane(LanePosition { done: lane.done + sent_count, ..lane })
            })
            .await?;
        }
        Ok(())
    }

    async fn send_restore_adjustments(
        &mut self,
        extent: &UsageStreamExtent,
        repair: RestoreRepair,
    ) -> Result<(), ExportPassError> {
        let RestoreRepair { origin, until, done } = repair;
        let adjustments =
            restore::compute_adjustments(self.source, extent, &self.deliverer.position, repair).await;
        let entries: Vec<RecordEntry> = adjustments
            .map_err(ExportPassError::Source)?
            .into_iter()
            .skip(done)
            .map(RecordEntry::Used)
            .collect();
        let mut next_position = self.deliverer.position.clone();
        next_position.mending = Some(repair);
        self.deliverer.deliver(&extent.cluster, Vec::new(), next_position, &self.rejected_file).await?;
        let advance_position = |position: &mut ExportPosition, through| {
            position.mending = Some(RestoreRepair { done: done + through, ..repair })
        };
        self.send(extent, &entries, None, advance_position).await?;
        let mut next_position = self.deliverer.position.clone();
        next_position.mending = None;
        next_position.set_lane(LanePosition { origin, next: until, done: 0 });
        self.deliverer.deliver(&extent.cluster, Vec::new(), next_position, &self.rejected_file).await?;
        Err(ExportPassError::PositionMoved)
    }

    async fn retry_rejected(&mut self, extent: &UsageStreamExtent) -> Result<(), ExportPassError> {
        let replacement_file = self.rejected_file.create_replacement().map_err(ExportPassError::Fatal)?;
        let rejections = self.rejected_file.read().map_err(ExportPassError::Fatal)?;
        self.resend(extent, rejections, Some(&replacement_file)).await?;
        self.rejected_file.replace_with(&replacement_file).map_err(ExportPassError::Fatal)
    }

    /// Sends the deferred usage of tenants that have since joined an organisation, and drops expired deferred usage.
    async fn retry_deferred_usage(&mut self, extent: &UsageStreamExtent) -> Result<(), ExportPassError> {
        let organisation_version_count: usize =
            self.facts_reader.facts().organisations().map(|history| history.versions().len()).sum();
        let retry_trigger = Some((organisation_version_count, Day::of(SystemClock.now())));
        if self.last_retry_trigger == retry_trigger {
            return Ok(());
        }
        let waiting_records = self.deliverer.unassigned_usage_file.read().map_err(ExportPassError::Fatal)?;
        let new_unassigned_file =
            self.deliverer.unassigned_usage_file.create_replacement().map_err(ExportPassError::Fatal)?;
        let file = std::mem::replace(&mut self.deliverer.unassigned_usage_file, new_unassigned_file);
        let resend_result = self.resend(extent, waiting_records, None).await;
        let new_unassigned_file = std::mem::replace(&mut self.deliverer.unassigned_usage_file, file);
        resend_result?;
        self.deliverer
            .unassigned_usage_file
            .replace_with(&new_unassigned_file)
            .map_err(ExportPassError::Fatal)?;
        self.last_retry_trigger = retry_trigger;
        Ok(())
    }

    async fn resend(
        &mut self,
        extent: &UsageStreamExtent,
        records: impl Iterator<Item = Result<DeferredRecord, SinkError>>,
        rejected_file: Option<&RetryFile>,
    ) -> Result<(), ExportPassError> {
        let mut records = records.peekable();
        while records.peek().is_some() {
            let entries: Result<Vec<RecordEntry>, _> = records
                .by_ref()
                .take(MAX_RECORDS_PER_STEP)
                .map(|deferred| deferred.map(|record| record.entry))
                .collect();
            self.send(extent, &entries.map_err(ExportPassError::Fatal)?, rejected_file, |_, _| {}).await?;
        }
        Ok(())
    }

    /// Sends `entries` to the sink in batches. For each batch, calls `advance` with the export position to update and
    /// the number of entries covered so far.
    async fn send(
        &mut self,
        extent: &UsageStreamExtent,
        entries: &[RecordEntry],
        rejected_file: Option<&RetryFile>,
        advance: impl Fn(&mut ExportPosition, usize),
    ) -> Result<(), ExportPassError> {
        let (mut records, mut eligible_count) = (Vec::new(), 0);
        for (sent_count, entry) in (1..).zip(entries) {
            let record = self.resolve_record(extent, entry).await?;
            let eligibility = self.deliverer.classify(&record);
            eligible_count += usize::from(eligibility == RecordEligibility::Eligible);
            records.push((record, eligibility));
            if eligible_count == self.deliverer.receiver.batch_size()
                || records.len() == MAX_RECORDS_PER_STEP
                || sent_count == entries.len()
            {
                let mut next_position = self.deliverer.position.clone();
                advance(&mut next_position, sent_count);
                let rejected_file = rejected_file.unwrap_or(&self.rejected_file);
                self.deliverer
                    .deliver(&extent.cluster, std::mem::take(&mut records), next_position, rejected_file)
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
        extent: &UsageStreamExtent,
        entry: &RecordEntry,
    ) -> Result<ExportRecord, ExportPassError> {
        let mut error = None;
        loop {
            if let Some(record) = ExportRecord::resolve(entry, &extent.cluster, self.facts_reader.facts()) {
                return Ok(record);
            }
            if let Some(error) = error {
                self.deliverer.retry_tracker.back_off(error, None).await.map_err(ExportPassError::Fatal)?;
            }
            error = Some(match self.refresh_extent().await {
                Ok(_) => SinkError::MissingFrames(
                    "cannot export usage: a usage record refers to a tenant or region whose name has not \
                     been mirrored to this region yet; check `meridian lag`"
                        .to_owned(),
                ),
                Err(ExportPassError::Source(error)) => error,
                Err(round_error) => return Err(round_error),
            });
        }
    }

    fn warn_if_past_end(&mut self, extent: &UsageStreamExtent) {
        for lane in self.deliverer.position.lanes() {
            let (origin, end) = (lane.origin, extent.lane_end(lane.origin));
            if end < lane.next && self.warned_short_origins.insert(origin) {
                self.deliverer.retry_tracker.notify(SinkEvent::Notice(format!(
                    "the sink has processed more usage frames than this region stores (origin {origin}: \
                     {end} stored, {} processed). A restore may have lost frames; if so, compare the \
                     totals in the sink's destination with `meridian usage`",
                    lane.next
                )));
            }
        }
    }
}
