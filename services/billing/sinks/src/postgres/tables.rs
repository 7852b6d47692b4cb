//! Creates and migrates the PostgreSQL sink's tables, and inserts the exported records. Values are only ever sent as
//! query parameters.

use serde_json::Value;
use tokio_postgres::{Error, Transaction};

use crate::record::{ExportRecord, RecordBody};

/// The migration scripts. The script at index `n` upgrades the schema from version `n` to `n + 1`.
const MIGRATIONS: [&str; 1] = [include_str!("version_1.sql")];
pub(super) const SCHEMA_VERSION: i32 = MIGRATIONS.len() as i32;

/// Returns the UUID of the Meridian cluster that owns the tables, and the schema version. `None` if the tables do not
/// exist.
pub(super) async fn read_cluster_and_schema_version(
    transaction: &Transaction<'_>,
) -> Result<Option<(String, i32)>, Error> {
    if !transaction.query_one("SELECT to_regclass('sink') IS NOT NULL", &[]).await?.try_get::<_, bool>(0)? {
        return Ok(None);
    }
    let row = transaction.query_one("SELECT cluster, version FROM sink", &[]).await?;
    Ok(Some((row.try_get(0)?, row.try_get(1)?)))
}

/// Migrates the tables from `from_version`, where 0 means that they do not exist.
pub(super) async fn migrate_tables(
    transaction: &Transaction<'_>,
    schema: &str,
    from_version: i32,
    cluster: &str,
    initial_position: &str,
) -> Result<(), Error> {
    // Even `IF NOT EXISTS` needs the privilege to create schemas, which a schema's owner may lack.
    if transaction.query_one("SELECT current_schema() IS NULL", &[]).await?.try_get(0)? {
        transaction.batch_execute(&format!("CREATE SCHEMA \"{schema}\"")).await?;
    }
    for (_, migration) in (1..).zip(MIGRATIONS).filter(|(version, _)| *version > from_version) {
        transaction.batch_execute(migration).await?;
    }
    let upsert_sql = "INSERT INTO sink (version, cluster, position) VALUES ($1, $2, $3::text::jsonb) \
                ON CONFLICT (only_row) DO UPDATE SET version = $1";
    transaction.execute(upsert_sql, &[&SCHEMA_VERSION, &cluster, &initial_position]).await.map(drop)
}

/// Inserts the records, leaving existing rows unchanged.
pub(super) async fn insert_records(
    transaction: &Transaction<'_>,
    records: &[ExportRecord],
) -> Result<(), Error> {
    let [mut usage, mut adjustments, mut invoices, mut lines] = [const { Vec::new() }; 4];
    for record in records {
        let mut row = replace_nul_chars(record.to_json());
        row["id"] = record.id.as_str().into();
        match &record.body {
            RecordBody::ResolvedUsage(record_usage) if record_usage.entry.adjustment_reason.is_some() => {
                adjustments.push(row)
            }
            RecordBody::ResolvedUsage(_) => usage.push(row),
            RecordBody::Invoice(invoice) => {
                for line in row["lines"].take().as_array_mut().into_iter().flatten() {
                    line["invoice"] = invoice.number.as_str().into();
                    lines.push(line.take());
                }
                invoices.push(row);
            }
        }
    }
    let tables =
        [("usage", usage), ("adjustments", adjustments), ("invoices", invoices), ("invoice_lines", lines)];
    for (table, rows) in tables.into_iter().filter(|(_, rows)| !rows.is_empty()) {
        // Fields map to columns by name, and decimal text becomes NUMERIC without passing through a float.
        let insert_sql = format!(
            "INSERT INTO {table} SELECT * FROM jsonb_populate_recordset(NULL::{table}, $1::text::jsonb) ON CONFLICT DO NOTHING"
        );
        transaction.execute(&insert_sql, &[&Value::from(rows).to_string()]).await?;
    }
    Ok(())
}

/// Replaces U+0000, which PostgreSQL text cannot contain.
fn replace_nul_chars(value: Value) -> Value {
    let sanitise = |text: String| text.replace('\0', "\u{fffd}");
    match value {
        Value::String(text) => sanitise(text).into(),
        Value::Array(items) => items.into_iter().map(replace_nul_chars).collect(),
        Value::Object(fields) => {
            fields.into_iter().map(|(key, value)| (sanitise(key), replace_nul_chars(value))).collect()
        }
        other => other,
    }
}
