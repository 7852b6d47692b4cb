//! Converts between encoded messages and Protobuf's standard JSON mapping.

use prost::Message as _;
use prost_reflect::{DynamicMessage, MessageDescriptor, ReflectMessage as _, Value};

use super::validate::too_deep_violation;
use crate::error::Violation;
use crate::source::MAX_NESTING_DEPTH;

pub(super) fn decode_to_json(descriptor: &MessageDescriptor, body: &[u8]) -> Result<String, Violation> {
    let unconvertible = |error: &dyn std::error::Error| {
        Violation::new(format!("cannot convert the message to JSON: {error}"))
    };
    let message = DynamicMessage::decode(descriptor.clone(), body).map_err(|error| unconvertible(&error))?;
    if !is_within_nesting_depth(&message, MAX_NESTING_DEPTH) {
        return Err(too_deep_violation());
    }
    serde_json::to_string(&message).map_err(|error| unconvertible(&error))
}

pub(super) fn encode_from_json(descriptor: &MessageDescriptor, json: &str) -> Result<Vec<u8>, Violation> {
    let mut deserializer = serde_json::Deserializer::from_str(json);
    let message = DynamicMessage::deserialize(descriptor.clone(), &mut deserializer)
        .and_then(|message| deserializer.end().map(|()| message))
        .map_err(|error| {
            // Omit "line 1" from the error, because callers report the line number within their own input.
            let reason = error.to_string().replace(" at line 1 column ", " at column ");
            Violation::new(format!("expected JSON for message {}: {reason}", descriptor.full_name()))
        })?;
    Ok(message.encode_to_vec())
}

/// Returns whether a message has at most `levels` levels, including the messages inside `google.protobuf.Any`.
/// prost-reflect unpacks those recursively, without a limit.
fn is_within_nesting_depth(message: &DynamicMessage, levels: usize) -> bool {
    let Some(levels) = levels.checked_sub(1) else { return false };
    if let Some(packed) = unpack_any(message) {
        return is_within_nesting_depth(&packed, levels);
    }
    let fits =
        |value: &Value| value.as_message().is_none_or(|message| is_within_nesting_depth(message, levels));
    let fields = message.fields().map(|(_, value)| value);
    fields.chain(message.extensions().map(|(_, value)| value)).all(|value| match value {
        Value::List(items) => items.iter().all(fits),
        Value::Map(map) => map.values().all(fits),
        _ => fits(value),
    })
}

fn unpack_any(message: &DynamicMessage) -> Option<DynamicMessage> {
    let descriptor = Some(message.descriptor()).filter(|found| found.full_name() == "google.protobuf.Any")?;
    let any: prost_types::Any = message.transcode_to().ok()?;
    let packed = descriptor.parent_pool().get_message_by_name(any.type_url.rsplit('/').next()?)?;
    DynamicMessage::decode(packed, any.value.as_slice()).ok()
}
