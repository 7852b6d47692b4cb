//! Sends event batches to Lago (getlago.com/docs/api-reference/events/batch).

use serde_json::{Value, json};

use super::caller::Caller;
use super::customer::RemoteMeter;
use crate::config::Mapping;
use crate::record::Record;
use crate::verdict::NotTaken;

pub(super) async fn send(caller: &Caller, mapping: &Mapping, records: &[Record]) -> Result<(), NotTaken> {
    let events = mapping.events(records).into_iter().map(|event| {
        json!({
            "transaction_id": event.id, "external_subscription_id": event.customer, "code": event.name,
            "timestamp": event.usage.used.from.0 / 1000, "properties": event.properties(),
        })
    });
    let body = json!({ "events": events.collect::<Value>() });
    let answer = caller.post("/api/v1/events/batch", "application/json", body.to_string()).await?;
    // Lago rejects a whole batch if it already has one of the events, so a duplicate error means success only for a
    // single event.
    if records.len() == 1 && answer.status == 422 && answer.text.contains("\"value_already_exist\"") {
        return Ok(());
    }
    answer.verdict()
}

/// Lists Lago's first 100 billable metrics.
pub(super) async fn meters(caller: &Caller) -> Result<Vec<RemoteMeter>, String> {
    // A recurring metric carries its sum into the next billing period.
    let required = [("aggregation_type", "sum_agg"), ("field_name", "value"), ("recurring", "")];
    let list = caller.get("/api/v1/billable_metrics?per_page=100").await?;
    Ok(RemoteMeter::all(&list["billable_metrics"], "code", &required))
}
