//! A common interface to a sink's *receiver*, the HTTP service or PostgreSQL database to which the sink exports
//! records.

use meridian_types::Timestamp;

use crate::config::{SinkConfig, SinkDestination};
use crate::http::HttpReceiver;
use crate::outcome::{DeliveryError, RecordEligibility};
use crate::position::ExportPosition;
use crate::postgres::PostgresReceiver;
use crate::record::ExportRecord;

pub(crate) enum SinkReceiver {
    Http(Box<HttpReceiver>),
    Postgres(Box<PostgresReceiver>),
}

impl SinkReceiver {
    /// Reads the sink's secret and TLS files without connecting.
    pub fn new(sink: &SinkConfig) -> Result<Self, String> {
        Ok(match &sink.destination {
            SinkDestination::Http(url, kind) => Self::Http(Box::new(HttpReceiver::new(sink, url, kind)?)),
            SinkDestination::Postgres(database) => {
                Self::Postgres(Box::new(PostgresReceiver::new(sink, database)?))
            }
        })
    }

    /// Returns the maximum number of records per request.
    pub fn max_records_per_batch(&self) -> usize {
        match self {
            Self::Http(service) => service.max_records_per_batch(),
            Self::Postgres(_) => 1000,
        }
    }

    pub fn eligibility_of(&self, record: &ExportRecord, now: Timestamp) -> RecordEligibility {
        match self {
            Self::Http(service) => service.eligibility_of(record, now),
            Self::Postgres(_) => RecordEligibility::Eligible,
        }
    }

    /// Delivers `records`, which are the usage and invoice records between the positions `from` and `to` in
    /// `system/usage`. `records` may be empty.
    pub async fn send(
        &mut self,
        cluster: &str,
        records: &[ExportRecord],
        from: &ExportPosition,
        to: &ExportPosition,
    ) -> Result<(), DeliveryError> {
        match self {
            Self::Http(_) if records.is_empty() => Ok(()),
            Self::Http(service) => Box::pin(service.send(cluster, records)).await,
            Self::Postgres(postgres) => Box::pin(postgres.store(cluster, records, from, to)).await,
        }
    }

    /// Tests the connection and the secret without sending usage. Returns a description of the result.
    pub async fn check_connection(&mut self, cluster: &str) -> Result<String, String> {
        match self {
            Self::Http(service) => Box::pin(service.check_connection(cluster)).await,
            Self::Postgres(postgres) => Box::pin(postgres.check_connection(cluster)).await,
        }
    }
}
