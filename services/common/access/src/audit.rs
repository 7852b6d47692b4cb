//! An event of the audit stream: who did what, on what, from where, when, and what it came to.

use serde::{Deserialize, Serialize};
use serde_json::Value;

/// The stream of the tenant `system` that holds them.
pub const AUDIT_STREAM: &str = "audit";

/// The other stream of that tenant: all that bills are computed from.
pub const USAGE_STREAM: &str = "usage";

/// How far a call was. Each event says all that is known by then, so that it can be read alone.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum AuditStage {
    /// A change that is let in, and will be made next.
    #[default]
    Requested,
    /// The same once it has ended, well or not.
    Completed,
    /// A call that was not let in.
    Refused,
}

/// An event, as JSON. Fields are added and never change. What is not known, or does not apply, is left out.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct AuditEvent {
    /// Names the call. Both events of a change have it, and so has an event that is there twice.
    pub id: String,
    /// How far the call was.
    pub stage: AuditStage,
    /// When, by the clock of the node, in milliseconds since 1970.
    pub time_ms: u64,
    /// Who calls.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub principal: Option<String>,
    /// The id of the API key that was shown.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub api_key: Option<String>,
    /// The address that the connection comes from, with its port.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub from: Option<String>,
    /// The node that took the call.
    pub node: u32,
    /// Its region.
    pub region: String,
    /// `StreamService.CreateStream`, as docs/reference/permissions.md lists them.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub call: Option<String>,
    /// What the call is about: `default/orders`, `node 3`, `service:billing`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub on: Option<String>,
    /// What else it asks for.
    #[serde(skip_serializing_if = "Value::is_null")]
    pub details: Value,
    /// `OK`, `UNCHANGED` where it was so before, or the reason of the error.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub outcome: Option<String>,
    /// The error's message.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub message: Option<String>,
    /// What the caller knows the call by: the metadata `x-request-id` of its answer.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub request_id: Option<String>,
    /// How many refusals of the same kind this one stands for.
    #[serde(skip_serializing_if = "is_one")]
    pub count: u64,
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
            from: None,
            node: 0,
            region: String::new(),
            call: None,
            on: None,
            details: Value::Null,
            outcome: None,
            message: None,
            request_id: None,
            count: 1,
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// Programs read these: a field that is gone or changed breaks them.
    #[test]
    fn an_event_is_json_with_these_fields() {
        let text = |text: &str| Some(text.to_owned());
        let event = AuditEvent {
            id: "7f".into(),
            stage: AuditStage::Completed,
            time_ms: 5,
            principal: text("user:ada@example.com"),
            api_key: text("efb1dc60cafe3809"),
            from: text("10.0.0.7:51234"),
            node: 3,
            region: "us".into(),
            call: text("StreamService.CreateStream"),
            on: text("default/orders"),
            details: json!({"partitions": 4}),
            outcome: text("CATALOG_REFUSED"),
            message: text("no"),
            request_id: text("r"),
            count: 2,
        };
        let all = json!({
            "id": "7f", "stage": "completed", "time_ms": 5, "principal": "user:ada@example.com",
            "api_key": "efb1dc60cafe3809", "from": "10.0.0.7:51234", "node": 3, "region": "us",
            "call": "StreamService.CreateStream", "on": "default/orders", "details": {"partitions": 4},
            "outcome": "CATALOG_REFUSED", "message": "no", "request_id": "r", "count": 2,
        });
        assert_eq!(serde_json::to_value(&event).unwrap(), all);
        assert_eq!(serde_json::from_value::<AuditEvent>(all).unwrap(), event);
        let least = json!({"id": "", "stage": "requested", "time_ms": 0, "node": 0, "region": ""});
        assert_eq!(serde_json::to_value(AuditEvent::default()).unwrap(), least);
        assert_eq!(serde_json::from_str::<AuditEvent>(r#"{"new": 1}"#).unwrap(), AuditEvent::default());
    }
}
