//! The sink's tables: made, brought to this release's version, and filled. Values reach the server as parameters alone.

use serde_json::Value;
use tokio_postgres::{Error, Transaction};

use crate::record::{Body, Record};

/// What leads to each version from the one before.
const STEPS: [&str; 1] = [include_str!("version_1.sql")];
pub(super) const VERSION: i32 = STEPS.len() as i32;

/// Whose the tables are, and their version. None: there are none.
pub(super) async fn found(transaction: &Transaction<'_>) -> Result<Option<(String, i32)>, Error> {
    if !transaction.query_one("SELECT to_regclass('sink') IS NOT NULL", &[]).await?.try_get::<_, bool>(0)? {
        return Ok(None);
    }
    let row = transaction.query_one("SELECT cluster, version FROM sink", &[]).await?;
    Ok(Some((row.try_get(0)?, row.try_get(1)?)))
}

/// From a version, or from none.
pub(super) async fn upgrade(
    transaction: &Transaction<'_>,
    schema: &str,
    from: i32,
    cluster: &str,
    start: &str,
) -> Result<(), Error> {
    // Even IF NOT EXISTS asks for the right to make schemas, which the owner of one need not have.
    if transaction.query_one("SELECT current_schema() IS NULL", &[]).await?.try_get(0)? {
        transaction.batch_execute(&format!("CREATE SCHEMA \"{schema}\"")).await?;
    }
    for (_, step) in (1..).zip(STEPS).filter(|(version, _)| *version > from) {
        transaction.batch_execute(step).await?;
    }
    let note = "INSERT INTO sink (version, cluster, position) VALUES ($1, $2, $3::text::jsonb) \
                ON CONFLICT (only_row) DO UPDATE SET version = $1";
    transaction.execute(note, &[&VERSION, &cluster, &start]).await.map(drop)
}

/// What is there stays as it is.
pub(super) async fn insert(transaction: &Transaction<'_>, records: &[Record]) -> Result<(), Error> {
    let [mut usage, mut adjustments, mut invoices, mut lines] = [const { Vec::new() }; 4];
    for record in records {
        let mut row = without_nul(record.data());
        row["id"] = record.id.as_str().into();
        match &record.body {
            Body::Usage(its) if its.used.reason.is_some() => adjustments.push(row),
            Body::Usage(_) => usage.push(row),
            Body::Invoice(invoice) => {
                for line in row["lines"].take().as_array_mut().into_iter().flatten() {
                    line["invoice"] = invoice.number.as_str().into();
                    lines.push(line.take());
                }
                invoices.push(row);
            }
        }
    }
    let all =
        [("usage", usage), ("adjustments", adjustments), ("invoices", invoices), ("invoice_lines", lines)];
    for (table, rows) in all.into_iter().filter(|(_, rows)| !rows.is_empty()) {
        // Fields go to the columns of their names, and decimal text becomes NUMERIC without a float in between.
        let insert = format!(
            "INSERT INTO {table} SELECT * FROM jsonb_populate_recordset(NULL::{table}, $1::text::jsonb) ON CONFLICT DO NOTHING"
        );
        transaction.execute(&insert, &[&Value::from(rows).to_string()]).await?;
    }
    Ok(())
}

/// PostgreSQL's text cannot have U+0000.
fn without_nul(value: Value) -> Value {
    let mended = |text: String| text.replace('\0', "\u{fffd}");
    match value {
        Value::String(text) => mended(text).into(),
        Value::Array(items) => items.into_iter().map(without_nul).collect(),
        Value::Object(fields) => {
            fields.into_iter().map(|(key, value)| (mended(key), without_nul(value))).collect()
        }
        other => other,
    }
}
