//! Exports a sink's usage and invoice records to PostgreSQL.
//!
//! The records and the sink's export position are written in one transaction, and the position in the database is
//! authoritative. Each record is therefore stored exactly once, even after a lost commit response, a lost state file or
//! a database restore.

mod connect;
mod tables;

use std::time::Duration;

use tokio::time::timeout;
use tokio_postgres::Transaction;

use self::connect::{PostgresConnection, PostgresConnector};
use crate::config::{DatabaseConfig, SinkConfig};
use crate::error::format_with_causes;
use crate::outcome::DeliveryError;
use crate::position::ExportPosition;
use crate::record::ExportRecord;

/// Timeout for connecting to PostgreSQL and running one transaction.
const QUERY_TIMEOUT: Duration = Duration::from_secs(60);

pub(crate) struct PostgresReceiver {
    connector: PostgresConnector,
    schema: String,
    /// A cached connection on which the tables have been checked.
    connection: Option<PostgresConnection>,
}

impl From<tokio_postgres::Error> for DeliveryError {
    fn from(error: tokio_postgres::Error) -> Self {
        // SQLSTATE classes 22 (data exception) and 23 (constraint violation) are caused by a row's values, so retrying
        // cannot help.
        match error.code().and_then(|state| state.code().get(..2)) {
            Some("22" | "23") => Self::Rejected(format_with_causes(&error)),
            _ => Self::retryable(format_with_causes(&error)),
        }
    }
}

impl PostgresReceiver {
    pub fn new(sink: &SinkConfig, database: &DatabaseConfig) -> Result<Self, String> {
        Ok(Self {
            connector: PostgresConnector::new(sink, database)?,
            schema: database.schema.clone(),
            connection: None,
        })
    }

    pub async fn store(
        &mut self,
        cluster: &str,
        records: &[ExportRecord],
        current_position: &ExportPosition,
        next_position: &ExportPosition,
    ) -> Result<(), DeliveryError> {
        let store_attempt = async {
            // Take the connection out of the cache, so that it is discarded on any error. The connection is put back
            // only on success.
            let mut connection = match self.connection.take() {
                Some(connection) => connection,
                None => {
                    let mut connection = self.connector.connect().await.map_err(DeliveryError::retryable)?;
                    let transaction = connection.client.transaction().await?;
                    self.prepare_tables(&transaction, cluster).await?;
                    transaction.commit().await?;
                    connection
                }
            };
            let transaction = connection.client.transaction().await?;
            let row = transaction.query_one("SELECT position::text FROM sink FOR UPDATE", &[]).await?;
            let stored_position: ExportPosition = serde_json::from_str(row.try_get(0)?).map_err(|error| {
                DeliveryError::retryable(format!("cannot read the position in table sink: {error}"))
            })?;
            if stored_position != *current_position && stored_position != *next_position {
                return Err(DeliveryError::PositionMismatch(stored_position));
            }
            tables::insert_records(&transaction, records).await?;
            if stored_position != *next_position {
                transaction
                    .execute("UPDATE sink SET position = $1::text::jsonb", &[&position_json(next_position)])
                    .await?;
            }
            transaction.commit().await?;
            self.connection = Some(connection);
            Ok(())
        };
        match Box::pin(timeout(QUERY_TIMEOUT, store_attempt))
            .await
            .unwrap_or_else(|_| Err(query_timeout_error()))
        {
            Err(DeliveryError::Rejected(reason)) if records.is_empty() => {
                Err(DeliveryError::retryable(reason))
            }
            store_attempt => store_attempt,
        }
    }

    /// Checks the database by connecting and creating or migrating the tables in a transaction that is rolled back.
    pub async fn check_connection(&self, cluster: &str) -> Result<String, String> {
        let check_attempt = async {
            let mut connection = self.connector.connect().await.map_err(DeliveryError::retryable)?;
            let transaction = connection.client.transaction().await?;
            let tables_existed = self.prepare_tables(&transaction, cluster).await?;
            let query =
                "SELECT current_setting('server_version'), ssl FROM pg_stat_ssl WHERE pid = pg_backend_pid()";
            let row = transaction.query_one(query, &[]).await?;
            transaction.rollback().await?;
            let version: String = row.try_get(0)?;
            let encryption_status = if row.try_get(1)? { "encrypted" } else { "not encrypted" };
            let tables_status =
                if tables_existed { "the tables exist" } else { "the first run will create the tables" };
            Ok(format!("PostgreSQL {version}, {encryption_status}; {tables_status}"))
        };
        Box::pin(timeout(QUERY_TIMEOUT, check_attempt))
            .await
            .unwrap_or_else(|_| Err(query_timeout_error()))
            .map_err(|error| match error {
                DeliveryError::Retryable { reason, .. } | DeliveryError::Rejected(reason) => reason,
                DeliveryError::PositionMismatch(_) => {
                    "the database records a different export position than the state file".to_owned()
                }
            })
    }

    /// Creates or migrates the tables. Returns whether they already existed.
    async fn prepare_tables(
        &self,
        transaction: &Transaction<'_>,
        cluster: &str,
    ) -> Result<bool, DeliveryError> {
        let schema = &self.schema;
        transaction
            .execute("SELECT pg_advisory_xact_lock(hashtext($1))", &[&format!("meridian sink {schema}")])
            .await?;
        let version = match tables::read_cluster_and_schema_version(transaction).await? {
            None => 0,
            Some((owning_cluster, _)) if owning_cluster != cluster => {
                return Err(DeliveryError::retryable(format!(
                    "schema {schema} belongs to cluster {owning_cluster}, but you are connected to cluster \
                     {cluster}; use a separate schema for each cluster"
                )));
            }
            Some((_, version)) if version > tables::SCHEMA_VERSION => {
                return Err(DeliveryError::retryable(format!(
                    "the tables in schema {schema} were migrated by a newer release of Meridian; run that release"
                )));
            }
            Some((_, version)) => version,
        };
        if version < tables::SCHEMA_VERSION {
            tables::migrate_tables(
                transaction,
                schema,
                version,
                cluster,
                &position_json(&ExportPosition::default()),
            )
            .await?;
        }
        Ok(version > 0)
    }
}

fn position_json(position: &ExportPosition) -> String {
    serde_json::json!(position).to_string()
}

fn query_timeout_error() -> DeliveryError {
    DeliveryError::retryable(format!("the database did not respond within {} s", QUERY_TIMEOUT.as_secs()))
}
