//! Formats a sink's exported records as CloudEvents 1.0 JSON.

use meridian_types::Timestamp;
use serde_json::{Value, json};

use crate::record::format_rfc3339;

pub(super) const SINGLE_EVENT_MEDIA_TYPE: &str = "application/cloudevents+json";
pub(super) const BATCH_MEDIA_TYPE: &str = "application/cloudevents-batch+json";

pub(super) fn build_cloud_event(
    cluster: &str,
    id: &str,
    event_type: &str,
    subject: &str,
    time: Timestamp,
    data: Value,
) -> Value {
    json!({
        "specversion": "1.0", "id": id, "source": format!("urn:uuid:{cluster}"), "type": event_type, "subject": subject,
        "time": format_rfc3339(time), "datacontenttype": "application/json", "data": data,
    })
}
