//! Sends CloudEvents batches to OpenMeter (openmeter.io/docs/concepts/usage-events). OpenMeter drops duplicates by
//! source and id, but a self-hosted instance does so only if configured to.

use std::time::Duration;

use meridian_types::{Clock as _, SystemClock};
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use super::caller::Caller;
use super::cloud_event::{self, BATCH};
use super::customer::RemoteMeter;
use crate::config::Mapping;
use crate::record::Record;
use crate::verdict::NotTaken;

/// How long OpenMeter may take to store the events of a check.
const STORE_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(500);

pub(super) async fn send(
    caller: &Caller,
    mapping: &Mapping,
    cluster: &str,
    records: &[Record],
) -> Result<(), NotTaken> {
    let events = mapping.events(records).into_iter().map(|event| {
        cloud_event::event(
            cluster,
            event.id,
            &event.name,
            event.customer,
            event.usage.used.from,
            event.properties(),
        )
    });
    caller.post("/api/v1/events", BATCH, events.collect::<Value>().to_string()).await?.verdict()
}

/// Lists OpenMeter's meters, named by the event type that they count.
pub(super) async fn meters(caller: &Caller) -> Result<Vec<RemoteMeter>, String> {
    let required = [("aggregation", "SUM"), ("valueProperty", "$.value")];
    Ok(RemoteMeter::all(&caller.get("/api/v1/meters").await?, "eventType", &required))
}

/// Tests deduplication, because no API shows the setting. Sends an unmetered event twice and then a marker, and counts
/// the duplicates once the marker is stored.
pub(super) async fn check_deduplication(caller: &Caller, cluster: &str) -> Result<(), String> {
    let now = SystemClock.now();
    let prefix = format!("check-{}-{}-", now.0, std::process::id());
    let (repeated, marker) = (format!("{prefix}repeated"), format!("{prefix}marker"));
    let unknown = |why: String| format!("cannot test whether OpenMeter drops duplicate events: {why}");
    for id in [&repeated, &repeated, &marker] {
        let event = cloud_event::event(cluster, id, "meridian.check", "meridian-check", now, json!({}));
        let answer =
            caller.try_post("/api/v1/events", BATCH, json!([event]).to_string()).await.map_err(unknown)?;
        if !answer.status.is_success() {
            return Err(unknown(answer.told()));
        }
    }
    let deadline = Instant::now() + STORE_TIMEOUT;
    while Instant::now() < deadline {
        // The filter matches part of an id.
        let stored = caller.get(&format!("/api/v1/events?id={prefix}")).await.map_err(unknown)?;
        let copies = |id: &str| {
            stored.as_array().into_iter().flatten().filter(|item| item["event"]["id"] == id).count()
        };
        match (copies(&repeated), copies(&marker)) {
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
    Err(unknown(format!(
        "OpenMeter did not store the test events within {} s; check that its sink worker is running",
        STORE_TIMEOUT.as_secs()
    )))
}
