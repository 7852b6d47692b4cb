//! The PostgreSQL receiver.
//!
//! Rows and the position are written in one transaction, and the position in the database is authoritative. Each record
//! is therefore stored exactly once, even after a lost commit response, a lost state file or a database restore.

mod connect;
mod tables;

use std::time::Duration;

use tokio::time::timeout;
use tokio_postgres::Transaction;

use self::connect::{Connection, Dialer};
use crate::config::{Database, Sink};
use crate::error::with_causes;
use crate::position::Position;
use crate::record::Record;
use crate::verdict::NotTaken;

/// Covers connecting and one transaction.
const QUERY_TIMEOUT: Duration = Duration::from_secs(60);

pub(crate) struct Postgres {
    dialer: Dialer,
    schema: String,
    /// A cached connection on which the tables have been checked.
    connection: Option<Connection>,
}

impl From<tokio_postgres::Error> for NotTaken {
    fn from(error: tokio_postgres::Error) -> Self {
        // SQLSTATE classes 22 and 23 are caused by a row's values.
        match error.code().and_then(|state| state.code().get(..2)) {
            Some("22" | "23") => Self::Refused(with_causes(&error)),
            _ => Self::later(with_causes(&error)),
        }
    }
}

impl Postgres {
    pub fn new(sink: &Sink, database: &Database) -> Result<Self, String> {
        Ok(Self { dialer: Dialer::new(sink, database)?, schema: database.schema.clone(), connection: None })
    }

    pub async fn store(
        &mut self,
        cluster: &str,
        records: &[Record],
        from: &Position,
        to: &Position,
    ) -> Result<(), NotTaken> {
        let stored = async {
            // The connection is cached again only on success.
            let mut connection = match self.connection.take() {
                Some(connection) => connection,
                None => {
                    let mut connection = self.dialer.connect().await.map_err(NotTaken::later)?;
                    let transaction = connection.client.transaction().await?;
                    self.prepare(&transaction, cluster).await?;
                    transaction.commit().await?;
                    connection
                }
            };
            let transaction = connection.client.transaction().await?;
            let row = transaction.query_one("SELECT position::text FROM sink FOR UPDATE", &[]).await?;
            let there: Position = serde_json::from_str(row.try_get(0)?).map_err(|error| {
                NotTaken::later(format!("cannot read the position in table sink: {error}"))
            })?;
            if there != *from && there != *to {
                return Err(NotTaken::Elsewhere(there));
            }
            tables::insert(&transaction, records).await?;
            if there != *to {
                transaction.execute("UPDATE sink SET position = $1::text::jsonb", &[&json(to)]).await?;
            }
            transaction.commit().await?;
            self.connection = Some(connection);
            Ok(())
        };
        match Box::pin(timeout(QUERY_TIMEOUT, stored)).await.unwrap_or_else(|_| Err(silent())) {
            Err(NotTaken::Refused(why)) if records.is_empty() => Err(NotTaken::later(why)),
            stored => stored,
        }
    }

    /// Performs the setup of a run, then rolls it back.
    pub async fn check(&self, cluster: &str) -> Result<String, String> {
        let checked = async {
            let mut connection = self.dialer.connect().await.map_err(NotTaken::later)?;
            let transaction = connection.client.transaction().await?;
            let were_there = self.prepare(&transaction, cluster).await?;
            let ask =
                "SELECT current_setting('server_version'), ssl FROM pg_stat_ssl WHERE pid = pg_backend_pid()";
            let row = transaction.query_one(ask, &[]).await?;
            transaction.rollback().await?;
            let version: String = row.try_get(0)?;
            let way = if row.try_get(1)? { "encrypted" } else { "not encrypted" };
            let tables = if were_there { "the tables exist" } else { "the first run will create the tables" };
            Ok(format!("PostgreSQL {version}, {way}; {tables}"))
        };
        Box::pin(timeout(QUERY_TIMEOUT, checked)).await.unwrap_or_else(|_| Err(silent())).map_err(|error| {
            match error {
                NotTaken::Later { why, .. } | NotTaken::Refused(why) => why,
                NotTaken::Elsewhere(_) => {
                    "the database records a different export position than the state file".to_owned()
                }
            }
        })
    }

    /// Creates or migrates the tables. Returns whether they already existed.
    async fn prepare(&self, transaction: &Transaction<'_>, cluster: &str) -> Result<bool, NotTaken> {
        let schema = &self.schema;
        transaction
            .execute("SELECT pg_advisory_xact_lock(hashtext($1))", &[&format!("meridian sink {schema}")])
            .await?;
        let version = match tables::found(transaction).await? {
            None => 0,
            Some((own, _)) if own != cluster => {
                return Err(NotTaken::later(format!(
                    "schema {schema} belongs to cluster {own}, but you are connected to cluster \
                     {cluster}; use a separate schema for each cluster"
                )));
            }
            Some((_, version)) if version > tables::VERSION => {
                return Err(NotTaken::later(format!(
                    "the tables in schema {schema} were migrated by a newer release of Meridian; run that release"
                )));
            }
            Some((_, version)) => version,
        };
        if version < tables::VERSION {
            tables::upgrade(transaction, schema, version, cluster, &json(&Position::default())).await?;
        }
        Ok(version > 0)
    }
}

fn json(position: &Position) -> String {
    serde_json::json!(position).to_string()
}

fn silent() -> NotTaken {
    NotTaken::later(format!("the database did not respond within {} s", QUERY_TIMEOUT.as_secs()))
}
