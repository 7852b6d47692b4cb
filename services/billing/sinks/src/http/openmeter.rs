//! Sends CloudEvents batches to OpenMeter (openmeter.io/docs/concepts/usage-events). OpenMeter drops duplicates by
//! source and id, but a self-hosted instance does so only if configured to.

use std::time::Duration;

use meridian_types::{Clock as _, SystemClock};
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use super::client::HttpClient;
use super::cloud_event::{self, BATCH_MEDIA_TYPE};
use super::customer::BillingProviderMeter;
use crate::config::BillingProviderMapping;
use crate::outcome::DeliveryError;
use crate::record::ExportRecord;

/// How long OpenMeter may take to store the test events of the deduplication check.
const TEST_EVENT_STORAGE_TIMEOUT: Duration = Duration::from_secs(60);
const TEST_EVENT_POLL_INTERVAL: Duration = Duration::from_millis(500);

pub(super) async fn send_records(
    client: &HttpClient,
    mapping: &BillingProviderMapping,
    cluster: &str,
    records: &[ExportRecord],
) -> Result<(), DeliveryError> {
    let events = mapping.billing_events(records).into_iter().map(|event| {
        cloud_event::build_cloud_event(
            cluster,
            event.id,
            &event.meter_name,
            event.customer,
            event.usage.entry.window_start,
            event.properties(),
        )
    });
    client
        .post("/api/v1/events", BATCH_MEDIA_TYPE, events.collect::<Value>().to_string())
        .await?
        .into_result()
}

/// Lists OpenMeter's meters. Each is named after the event type that it counts.
pub(super) async fn list_meters(client: &HttpClient) -> Result<Vec<BillingProviderMeter>, String> {
    let required_settings = [("aggregation", "SUM"), ("valueProperty", "$.value")];
    Ok(BillingProviderMeter::parse_list(
        &client.get("/api/v1/meters").await?,
        "eventType",
        &required_settings,
    ))
}

/// Tests whether OpenMeter drops duplicate events, because no API shows that setting. Sends an unmetered event twice
/// and then a sentinel event, and counts the stored copies once the sentinel appears.
pub(super) async fn check_deduplication(client: &HttpClient, cluster: &str) -> Result<(), String> {
    let now = SystemClock.now();
    let event_id_prefix = format!("check-{}-{}-", now.0, std::process::id());
    let (repeated_id, marker_id) = (format!("{event_id_prefix}repeated"), format!("{event_id_prefix}marker"));
    let inconclusive_error =
        |reason: String| format!("cannot test whether OpenMeter drops duplicate events: {reason}");
    for id in [&repeated_id, &repeated_id, &marker_id] {
        let event =
            cloud_event::build_cloud_event(cluster, id, "meridian.check", "meridian-check", now, json!({}));
        let response = client
            .post_once("/api/v1/events", BATCH_MEDIA_TYPE, json!([event]).to_string())
            .await
            .map_err(inconclusive_error)?;
        if !response.status.is_success() {
            return Err(inconclusive_error(response.into_summary()));
        }
    }
    let deadline = Instant::now() + TEST_EVENT_STORAGE_TIMEOUT;
    while Instant::now() < deadline {
        // One query finds all the test events, because OpenMeter's `id` filter matches part of an id.
        let stored_events =
            client.get(&format!("/api/v1/events?id={event_id_prefix}")).await.map_err(inconclusive_error)?;
        let count_stored = |id: &str| {
            stored_events.as_array().into_iter().flatten().filter(|item| item["event"]["id"] == id).count()
        };
        match (count_stored(&repeated_id), count_stored(&marker_id)) {
            (1, 1..) => return Ok(()),
            (2.., _) => {
                return Err(
                    "OpenMeter does not drop duplicate events, so a retry would be billed twice; set \
                 `sink.dedupe.enabled: true` with the redis driver in OpenMeter's configuration"
                        .to_owned(),
                );
            }
            _ => sleep(TEST_EVENT_POLL_INTERVAL).await,
        }
    }
    Err(inconclusive_error(format!(
        "OpenMeter did not store the test events within {} s; check that its sink worker is running",
        TEST_EVENT_STORAGE_TIMEOUT.as_secs()
    )))
}
