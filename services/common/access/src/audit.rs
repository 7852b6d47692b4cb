//! The events of the audit stream, each recording a call's principal, target, source address, time and outcome.

use serde::{Deserialize, Serialize};
use serde_json::Value;

/// Name of the stream in the tenant `system` that holds audit events.
pub const AUDIT_STREAM_NAME: &str = "audit";

/// Name of the stream in the tenant `system` that holds the audit events of other clusters, from their backups.
pub const RESTORED_AUDIT_STREAM_NAME: &str = "audit-restored";

/// Name of the stream in the tenant `system` from which invoices are computed.
pub const USAGE_STREAM_NAME: &str = "usage";

/// How far an API call had progressed when its audit event was written. Each event repeats the data of earlier stages,
/// so that every event is self-contained.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum AuditStage {
    /// A change has been authorized and is about to be applied.
    #[default]
    Requested,
    /// An audited call that makes a change has finished, successfully or not.
    Completed,
    /// A call was denied access.
    Refused,
}

/// An audit event, stored as JSON. Later releases may add fields, but never change existing ones. A field is omitted if
/// its value is unknown or does not apply.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct AuditEvent {
    /// The ID of the API call. Its `Requested` and `Completed` events share the ID, as do duplicates of an event.
    pub id: String,
    /// The stage that the call had reached.
    pub stage: AuditStage,
    /// The node's time, in milliseconds since the Unix epoch.
    pub time_ms: u64,
    /// The principal that made the call.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub principal: Option<String>,
    /// The id of the API key that the caller presented.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub api_key: Option<String>,
    /// The connection's remote address and port.
    #[serde(rename = "from", skip_serializing_if = "Option::is_none")]
    pub remote_address: Option<String>,
    /// The node that received the call.
    pub node: u32,
    /// The region of the node that received the call.
    pub region: String,
    /// The call's name as listed in docs/reference/permissions.md, such as `StreamService.CreateStream`.
    #[serde(rename = "call", skip_serializing_if = "Option::is_none")]
    pub call_name: Option<String>,
    /// The call's target, such as `default/orders`, `node 3` or `service:billing`.
    #[serde(rename = "on", skip_serializing_if = "Option::is_none")]
    pub target: Option<String>,
    /// Further parameters of the request.
    #[serde(skip_serializing_if = "Value::is_null")]
    pub details: Value,
    /// `OK`, `UNCHANGED` if the call had no effect, or the error's reason code.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub outcome: Option<String>,
    /// The error's message.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub message: Option<String>,
    /// The `x-request-id` metadata of the response, by which the caller can identify the call.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub request_id: Option<String>,
    /// Number of similar denials that this event represents.
    #[serde(rename = "count", skip_serializing_if = "is_one")]
    pub occurrence_count: u64,
}

fn is_one(count: &u64) -> bool {
    *count == 1
}

impl Default for AuditEvent {
    fn default() -> Self {
        Self {
            id: String::new(),
            stage: AuditStage::default(),
            time_ms: 0,
            principal: None,
            api_key: None,
            remote_address: None,
            node: 0,
            region: String::new(),
            call_name: None,
            target: None,
            details: Value::Null,
            outcome: None,
            message: None,
            request_id: None,
            occurrence_count: 1,
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// Applications parse these events, so removing or changing a field breaks them.
    #[test]
    fn json_format_is_stable() {
        let some_string = |text: &str| Some(text.to_owned());
        let event = AuditEvent {
            id: "7f".into(),
            stage: AuditStage::Completed,
            time_ms: 5,
            principal: some_string("user:ada@example.com"),
            api_key: some_string("efb1dc60cafe3809"),
            remote_address: some_string("10.0.0.7:51234"),
            node: 3,
            region: "us".into(),
            call_name: some_string("StreamService.CreateStream"),
            target: some_string("default/orders"),
            details: json!({"partitions": 4}),
            outcome: some_string("CATALOG_REFUSED"),
            message: some_string("no"),
            request_id: some_string("r"),
            occurrence_count: 2,
        };
        let full_json = json!({
            "id": "7f", "stage": "completed", "time_ms": 5, "principal": "user:ada@example.com",
            "api_key": "efb1dc60cafe3809", "from": "10.0.0.7:51234", "node": 3, "region": "us",
            "call": "StreamService.CreateStream", "on": "default/orders", "details": {"partitions": 4},
            "outcome": "CATALOG_REFUSED", "message": "no", "request_id": "r", "count": 2,
        });
        assert_eq!(serde_json::to_value(&event).unwrap(), full_json);
        assert_eq!(serde_json::from_value::<AuditEvent>(full_json).unwrap(), event);
        let minimal_json = json!({"id": "", "stage": "requested", "time_ms": 0, "node": 0, "region": ""});
        assert_eq!(serde_json::to_value(AuditEvent::default()).unwrap(), minimal_json);
        assert_eq!(serde_json::from_str::<AuditEvent>(r#"{"new": 1}"#).unwrap(), AuditEvent::default());
    }
}
