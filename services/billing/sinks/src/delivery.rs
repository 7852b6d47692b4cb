//! Delivers usage and invoice records to an external service. The export position advances once each record is
//! accepted, skipped or saved for a later retry.

use meridian_rating::Day;
use meridian_types::{Clock as _, SystemClock};

use crate::config::SinkConfig;
use crate::error::SinkError;
use crate::outcome::{DeliveryError, RecordEligibility};
use crate::position::ExportPosition;
use crate::receiver::SinkReceiver;
use crate::record::ExportRecord;
use crate::retry::{RetryTracker, SinkEvent};
use crate::retry_file::{DeferredRecord, RetryFile};

/// How long the usage of a tenant without an organisation is kept for export after its day ends. A disconnected region
/// may report late that the tenant joined an organisation on that day.
const OWNERLESS_USAGE_RETENTION_MS: u64 = 7 * 86_400_000;

/// The reason that an export pass over the usage stream ended early.
pub(crate) enum ExportPassError {
    /// The usage stream is temporarily unreadable.
    SourceUnreadable(SinkError),
    /// The sink's position changed, so the ledger must be rebuilt.
    ExportPositionChanged,
    /// The sink cannot continue.
    Fatal(SinkError),
}

pub(crate) struct RecordDeliverer<'a> {
    pub sink: &'a SinkConfig,
    pub receiver: SinkReceiver,
    pub retry_tracker: RetryTracker<'a>,
    pub position: ExportPosition,
    /// Usage held back until its tenant has an organisation.
    pub ownerless_usage_file: RetryFile,
}

impl RecordDeliverer<'_> {
    /// Decides whether to send a record, based on the sink's settings and the receiver.
    pub fn eligibility_of(&self, record: &ExportRecord) -> RecordEligibility {
        let is_excluded_meter =
            record.usage().is_some_and(|usage| !self.sink.meters.contains(&usage.entry.meter));
        if record.time() < self.sink.export_since || is_excluded_meter {
            return RecordEligibility::Skip;
        }
        let now = SystemClock.now();
        match self.receiver.eligibility_of(record, now) {
            RecordEligibility::TenantHasNoOrganisation
                if now.0.saturating_sub(Day::of(record.time()).end().0) > OWNERLESS_USAGE_RETENTION_MS =>
            {
                RecordEligibility::Skip
            }
            eligibility => eligibility,
        }
    }

    pub async fn deliver(
        &mut self,
        cluster: &str,
        records: Vec<(ExportRecord, RecordEligibility)>,
        next_position: ExportPosition,
        rejected_file: &RetryFile,
    ) -> Result<(), ExportPassError> {
        let (mut eligible_records, mut ineligible_records, mut rejections) =
            (Vec::new(), Vec::new(), Vec::new());
        let (mut sent_count, mut skipped_count, mut unassigned_records) = (0, 0, Vec::new());
        let to_deferred = |record: &ExportRecord, reason| DeferredRecord {
            id: record.id.clone(),
            reason,
            unresolved_record: record.to_unresolved(),
        };
        for (record, eligibility) in records {
            match eligibility {
                RecordEligibility::Eligible => eligible_records.push(record),
                RecordEligibility::Skip => skipped_count += 1,
                RecordEligibility::TenantHasNoOrganisation => unassigned_records.push(to_deferred(
                    &record,
                    "cannot export the usage record: its tenant belongs to no organisation".to_owned(),
                )),
                RecordEligibility::Ineligible(reason) => {
                    ineligible_records.push(to_deferred(&record, reason))
                }
            }
        }
        // Bisect a rejected batch to find the offending records. Only the last sub-batch carries the new export
        // position.
        let mut pending_batches = vec![&eligible_records[..]];
        while let Some(part) = pending_batches.pop() {
            if pending_batches.is_empty() {
                self.save_rejected_records(&mut rejections, rejected_file)?;
            }
            let position = if pending_batches.is_empty() { &next_position } else { &self.position };
            match (self.receiver.send(cluster, part, &self.position, position).await, part) {
                (Ok(()), []) => {}
                (Ok(()), _) => {
                    sent_count += part.len() as u64;
                    self.retry_tracker.record_success().map_err(ExportPassError::Fatal)?;
                }
                (Err(DeliveryError::Retryable { reason, retry_after }), _) => {
                    self.retry_tracker
                        .back_off(SinkError::DeliveryFailed(reason), retry_after)
                        .await
                        .map_err(ExportPassError::Fatal)?;
                    pending_batches.push(part);
                }
                (Err(DeliveryError::Rejected(reason)), []) => {
                    return Err(ExportPassError::Fatal(SinkError::DeliveryFailed(reason)));
                }
                (Err(DeliveryError::Rejected(reason)), [record]) => {
                    rejections.push(to_deferred(record, reason));
                    if pending_batches.is_empty() {
                        pending_batches.push(&[]);
                    }
                }
                (Err(DeliveryError::Rejected(_)), _) => {
                    let (first_half, second_half) = part.split_at(part.len() / 2);
                    pending_batches.extend([second_half, first_half]);
                }
                (Err(DeliveryError::PositionMismatch(position)), _) => {
                    let mismatch_message = "the database and the state file record different export positions; resuming from \
                     the position in the database";
                    self.retry_tracker.notify(SinkEvent::Notice(mismatch_message.to_owned()));
                    self.commit_position(position, 0, 0)?;
                    return Err(ExportPassError::ExportPositionChanged);
                }
            }
        }
        // Save `ineligible_records` to the retry file only after the sink has accepted all other records. If they were
        // saved first, every export pass that failed during sending would append them again.
        self.save_rejected_records(&mut ineligible_records, rejected_file)?;
        self.ownerless_usage_file.append_if_any(&unassigned_records).map_err(ExportPassError::Fatal)?;
        self.commit_position(next_position, sent_count, skipped_count)
    }

    fn save_rejected_records(
        &self,
        rejections: &mut Vec<DeferredRecord>,
        rejected_file: &RetryFile,
    ) -> Result<(), ExportPassError> {
        rejected_file.append_if_any(rejections).map_err(ExportPassError::Fatal)?;
        let rejected_count = rejections.len();
        if let Some(DeferredRecord { id, reason, .. }) = rejections.drain(..).next() {
            self.retry_tracker.notify(SinkEvent::RecordsRejected {
                record_count: rejected_count,
                first_record_id: id,
                reason,
            });
        }
        Ok(())
    }

    fn commit_position(
        &mut self,
        position: ExportPosition,
        sent_count: u64,
        skipped_count: u64,
    ) -> Result<(), ExportPassError> {
        let write_result = self.retry_tracker.state_file.update_sink(&self.sink.name, |state| {
            state.position = position.clone();
            state.sent_records = state.sent_records.saturating_add(sent_count);
            state.skipped_records = state.skipped_records.saturating_add(skipped_count);
        });
        self.position = position;
        write_result.map_err(ExportPassError::Fatal)
    }
}
