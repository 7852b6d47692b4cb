//! Delivers records to one receiver and advances the sink's position once each is accepted, skipped or set aside.

use meridian_rating::Day;
use meridian_types::{Clock as _, SystemClock};

use crate::config::SinkConfig;
use crate::error::SinkError;
use crate::outcome::{DeliveryError, Eligibility};
use crate::position::Position;
use crate::receiver::Receiver;
use crate::record::Record;
use crate::retry::{Retry, SinkEvent};
use crate::retry_file::{DeferredRecord, RetryFile};

/// How long usage of a tenant without an organisation is kept for export after its day ends. The tenant may turn out to
/// have joined an organisation that day, because such news can arrive late from a disconnected region.
const UNASSIGNED_RETENTION_MS: u64 = 7 * 86_400_000;

/// The reason that an export pass over the usage stream ended early.
pub(crate) enum RoundError {
    /// The usage stream is temporarily unreadable.
    Source(SinkError),
    /// The sink's position changed, so the ledger must be rebuilt.
    PositionMoved,
    /// The sink cannot continue.
    Fatal(SinkError),
}

pub(crate) struct Deliverer<'a> {
    pub sink: &'a SinkConfig,
    pub receiver: Receiver,
    pub retry: Retry<'a>,
    pub position: Position,
    /// Usage held back until its tenant has an organisation.
    pub unassigned: RetryFile,
}

impl Deliverer<'_> {
    /// Decides whether to send a record, based on the sink's settings and the receiver.
    pub fn classify(&self, record: &Record) -> Eligibility {
        let is_excluded_meter =
            record.usage().is_some_and(|usage| !self.sink.meters.contains(&usage.used.meter));
        if record.time() < self.sink.since || is_excluded_meter {
            return Eligibility::Skip;
        }
        let now = SystemClock.now();
        match self.receiver.classify(record, now) {
            Eligibility::Unassigned
                if now.0.saturating_sub(Day::of(record.time()).end().0) > UNASSIGNED_RETENTION_MS =>
            {
                Eligibility::Skip
            }
            eligibility => eligibility,
        }
    }

    pub async fn deliver(
        &mut self,
        cluster: &str,
        records: Vec<(Record, Eligibility)>,
        to: Position,
        rejected_file: &RetryFile,
    ) -> Result<(), RoundError> {
        let (mut eligible, mut ineligible, mut rejections) = (Vec::new(), Vec::new(), Vec::new());
        let (mut sent, mut skipped, mut unassigned) = (0, 0, Vec::new());
        let to_deferred = |record: &Record, reason| DeferredRecord {
            id: record.id.clone(),
            why: reason,
            entry: record.entry(),
        };
        for (record, eligibility) in records {
            match eligibility {
                Eligibility::Eligible => eligible.push(record),
                Eligibility::Skip => skipped += 1,
                Eligibility::Unassigned => {
                    unassigned.push(to_deferred(&record, "its tenant has no organisation".to_owned()))
                }
                Eligibility::Ineligible(reason) => ineligible.push(to_deferred(&record, reason)),
            }
        }
        // Bisect a rejected batch to find the offending records. The new position is sent with the last part.
        let mut parts = vec![&eligible[..]];
        while let Some(part) = parts.pop() {
            if parts.is_empty() {
                self.set_aside(&mut rejections, rejected_file)?;
            }
            let position = if parts.is_empty() { &to } else { &self.position };
            match (self.receiver.send(cluster, part, &self.position, position).await, part) {
                (Ok(()), []) => {}
                (Ok(()), _) => {
                    sent += part.len() as u64;
                    self.retry.record_success().map_err(RoundError::Fatal)?;
                }
                (Err(DeliveryError::Retryable { reason, retry_after }), _) => {
                    self.retry
                        .back_off(SinkError::DeliveryFailed(reason), retry_after)
                        .await
                        .map_err(RoundError::Fatal)?;
                    parts.push(part);
                }
                (Err(DeliveryError::Rejected(reason)), []) => {
                    return Err(RoundError::Fatal(SinkError::DeliveryFailed(reason)));
                }
                (Err(DeliveryError::Rejected(reason)), [record]) => {
                    rejections.push(to_deferred(record, reason));
                    if parts.is_empty() {
                        parts.push(&[]);
                    }
                }
                (Err(DeliveryError::Rejected(_)), _) => {
                    let (first, second) = part.split_at(part.len() / 2);
                    parts.extend([second, first]);
                }
                (Err(DeliveryError::PositionMismatch(position)), _) => {
                    let note = "the database and the state file record different export positions; resuming from \
                     the position in the database";
                    self.retry.notify(SinkEvent::Note(note.to_owned()));
                    self.commit_position(position, 0, 0)?;
                    return Err(RoundError::PositionMoved);
                }
            }
        }
        // Set aside the ineligible records only after the rest is accepted. Otherwise every run that gives up earlier
        // would add them to the file again.
        self.set_aside(&mut ineligible, rejected_file)?;
        self.unassigned.add(&unassigned).map_err(RoundError::Fatal)?;
        self.commit_position(to, sent, skipped)
    }

    fn set_aside(
        &self,
        rejections: &mut Vec<DeferredRecord>,
        rejected_file: &RetryFile,
    ) -> Result<(), RoundError> {
        rejected_file.add(rejections).map_err(RoundError::Fatal)?;
        let records = rejections.len();
        if let Some(DeferredRecord { id, why: reason, .. }) = rejections.drain(..).next() {
            self.retry.notify(SinkEvent::SetAside { records, first_id: id, reason });
        }
        Ok(())
    }

    fn commit_position(&mut self, position: Position, sent: u64, skipped: u64) -> Result<(), RoundError> {
        let written = self.retry.state.update_sink(&self.sink.name, |state| {
            state.position = position.clone();
            state.sent = state.sent.saturating_add(sent);
            state.passed_over = state.passed_over.saturating_add(skipped);
        });
        self.position = position;
        written.map_err(RoundError::Fatal)
    }
}
