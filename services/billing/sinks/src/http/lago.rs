//! Sends event batches to Lago (getlago.com/docs/api-reference/events/batch).

use serde_json::{Value, json};

use super::client::HttpClient;
use super::customer::BillingProviderMeter;
use crate::config::BillingProviderMapping;
use crate::outcome::DeliveryError;
use crate::record::ExportRecord;

pub(super) async fn send_records(
    client: &HttpClient,
    mapping: &BillingProviderMapping,
    records: &[ExportRecord],
) -> Result<(), DeliveryError> {
    let events = mapping.billing_events(records).into_iter().map(|event| {
        json!({
            "transaction_id": event.id, "external_subscription_id": event.customer, "code": event.meter_name,
            "timestamp": event.usage.entry.window_start.0 / 1000, "properties": event.properties(),
        })
    });
    let body = json!({ "events": events.collect::<Value>() });
    let response = client.post("/api/v1/events/batch", "application/json", body.to_string()).await?;
    // Lago rejects a whole batch if it already has one of the events, so a duplicate error means success only for a
    // single event.
    if records.len() == 1 && response.status == 422 && response.body_text.contains("\"value_already_exist\"")
    {
        return Ok(());
    }
    response.into_result()
}

/// Lists Lago's first 100 billable metrics.
pub(super) async fn list_meters(client: &HttpClient) -> Result<Vec<BillingProviderMeter>, String> {
    // `recurring` must be unset, because a recurring metric carries its sum into the next billing period.
    let required_settings = [("aggregation_type", "sum_agg"), ("field_name", "value"), ("recurring", "")];
    let metrics_response = client.get("/api/v1/billable_metrics?per_page=100").await?;
    Ok(BillingProviderMeter::parse_list(&metrics_response["billable_metrics"], "code", &required_settings))
}
