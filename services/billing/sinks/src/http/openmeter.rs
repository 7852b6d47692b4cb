//! Sends CloudEvents batches to OpenMeter (openmeter.io/docs/concepts/usage-events). OpenMeter drops duplicates by
//! source and id, but a self-hosted instance does so only if configured to.

use std::time::Duration;

use meridian_types::{Clock as _, SystemClock};
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use super::client::HttpClient;
use super::cloud_event::{self, BATCH_MEDIA_TYPE};
use super::customer::RemoteMeter;
use crate::config::ServiceMapping;
use crate::outcome::DeliveryError;
use crate::record::Record;

/// How long OpenMeter may take to store the test events of the deduplication check.
const STORE_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(500);

pub(super) async fn send(
    client: &HttpClient,
    mapping: &ServiceMapping,
    cluster: &str,
    records: &[Record],
) -> Result<(), DeliveryError> {
    let events = mapping.events(records).into_iter().map(|event| {
        cloud_event::event(
            cluster,
            event.id,
            &event.meter_name,
            event.customer,
            event.usage.used.from,
            event.properties(),
        )
    });
    client
        .post("/api/v1/events", BATCH_MEDIA_TYPE, events.collect::<Value>().to_string())
        .await?
        .into_result()
}

/// Lists OpenMeter's meters, named by the event type that they count.
pub(super) async fn list_meters(client: &HttpClient) -> Result<Vec<RemoteMeter>, String> {
    let required = [("aggregation", "SUM"), ("valueProperty", "$.value")];
    Ok(RemoteMeter::parse_list(&client.get("/api/v1/meters").await?, "eventType", &required))
}

/// Tests deduplication, because no API shows the setting. Sends an unmetered event twice and then a marker, and counts
/// the duplicates once the marker is stored.
pub(super) async fn check_deduplication(client: &HttpClient, cluster: &str) -> Result<(), String> {
    let now = SystemClock.now();
    let prefix = format!("check-{}-{}-", now.0, std::process::id());
    let (repeated, marker) = (format!("{prefix}repeated"), format!("{prefix}marker"));
    let inconclusive =
        |reason: String| format!("cannot test whether OpenMeter drops duplicate events: {reason}");
    for id in [&repeated, &repeated, &marker] {
        let event = cloud_event::event(cluster, id, "meridian.check", "meridian-check", now, json!({}));
        let response = client
            .try_post("/api/v1/events", BATCH_MEDIA_TYPE, json!([event]).to_string())
            .await
            .map_err(inconclusive)?;
        if !response.status.is_success() {
            return Err(inconclusive(response.into_summary()));
        }
    }
    let deadline = Instant::now() + STORE_TIMEOUT;
    while Instant::now() < deadline {
        // One query finds all the test events, because OpenMeter's `id` filter matches part of an id.
        let stored = client.get(&format!("/api/v1/events?id={prefix}")).await.map_err(inconclusive)?;
        let count_stored = |id: &str| {
            stored.as_array().into_iter().flatten().filter(|item| item["event"]["id"] == id).count()
        };
        match (count_stored(&repeated), count_stored(&marker)) {
            (1, 1..) => return Ok(()),
            (2.., _) => {
                return Err(
                    "OpenMeter does not drop duplicate events, so a retry would be billed twice; set \
                 `sink.dedupe.enabled: true` with the redis driver in OpenMeter's configuration"
                        .to_owned(),
                );
            }
            _ => sleep(POLL_INTERVAL).await,
        }
    }
    Err(inconclusive(format!(
        "OpenMeter did not store the test events within {} s; check that its sink worker is running",
        STORE_TIMEOUT.as_secs()
    )))
}
