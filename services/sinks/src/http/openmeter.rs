//! OpenMeter's batches of CloudEvents (openmeter.io/docs/concepts/usage-events). It drops what it has, by source and id.

use serde_json::Value;

use super::caller::Caller;
use super::cloud_event::{self, BATCH};
use super::customer::each;
use crate::config::Mapping;
use crate::record::Record;
use crate::verdict::NotTaken;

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

/// The types of event that its meters count.
pub(super) async fn meters(caller: &Caller) -> Result<Vec<String>, String> {
    Ok(each(&caller.get("/api/v1/meters").await?, "eventType"))
}
