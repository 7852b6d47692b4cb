//! Defines whether a sink can export a record, and the ways in which delivery to the external service can fail.

use std::time::Duration;

use crate::position::ExportPosition;

/// Whether a record can be sent to a receiver, as far as is known without a request.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum RecordEligibility {
    Eligible,
    /// The record does not apply to this receiver.
    Skip,
    /// The receiver needs a customer for the record, but no organisation yet owns the record's tenant on the day of the
    /// usage.
    TenantHasNoOrganisation,
    /// The record applies to this receiver but cannot be sent, for the given reason.
    Ineligible(String),
}

/// The reason that a receiver did not accept records.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum DeliveryError {
    /// The receiver is down, busy or misconfigured, so any other record would fail too.
    Retryable { reason: String, retry_after: Option<Duration> },
    /// The receiver permanently rejects at least one of the records.
    Rejected(String),
    /// The export position that the receiver has stored differs from the sink's. Holds the receiver's position.
    PositionMismatch(ExportPosition),
}

impl DeliveryError {
    pub fn retryable(reason: impl Into<String>) -> Self {
        Self::Retryable { reason: reason.into(), retry_after: None }
    }
}
