//! Decodes an event of an `application/json` request.

use meridian_batch::DELIVER_AT_HEADER;
use meridian_wire::v1;

use crate::idempotency::check_key;
use crate::json::{Field, object_fields};

pub(crate) fn decode_json_event(json: &str) -> Result<v1::IdempotentEvent, String> {
    let (mut event, mut keys, mut values) = (v1::Event::default(), Vec::new(), Vec::new());
    let (mut idempotency_key, mut delivery_time) = (String::new(), None);
    for field in object_fields(json)? {
        match field.name.as_str() {
            "key" if field.is_null() => {}
            "key" => keys.push(field.text_bytes()?),
            "key_base64" => keys.push(field.base64_bytes()?),
            "value" => values.push((!field.is_null()).then(|| field.json_bytes())),
            "value_text" => values.push(Some(field.text_bytes()?)),
            "value_base64" => values.push(Some(field.base64_bytes()?)),
            "headers" => {
                event.headers = decode_headers(field.json).map_err(|fault| format!("headers: {fault}"))?
            }
            "partition" => event.partition = Some(field.parse("a non-negative integer")?),
            "timestamp_ms" => event.timestamp_ms = Some(field.parse("milliseconds since the Unix epoch")?),
            "idempotency_key" => idempotency_key = check_key("idempotency_key", field.parse("a string")?)?,
            "deliver_at" if field.json.starts_with('"') => delivery_time = Some(field.text_bytes()?),
            "deliver_at" => {
                let time_ms: u64 = field.parse("milliseconds since the Unix epoch, or an RFC 3339 time")?;
                delivery_time = Some(time_ms.to_string().into());
            }
            name => {
                return Err(format!(
                    "unknown field {name:?}: put your data in \"value\". The other fields are value_text, \
                     value_base64, key, key_base64, headers, partition, timestamp_ms, idempotency_key and deliver_at. \
                     A CloudEvent needs Content-Type: application/cloudevents+json"
                ));
            }
        }
    }
    if keys.len() > 1 {
        return Err("expected only one of key and key_base64".to_owned());
    }
    // A forgotten value must not become a tombstone.
    if values.len() != 1 {
        return Err("expected exactly one of value, value_text and value_base64".to_owned());
    }
    event.headers.extend(
        delivery_time.map(|time| v1::Header { key: DELIVER_AT_HEADER.to_owned(), value: Some(time) }),
    );
    let event = v1::Event { key: keys.pop(), value: values.pop().flatten(), ..event };
    Ok(v1::IdempotentEvent { idempotency_key, event: Some(event) })
}

fn decode_headers(json: &str) -> Result<Vec<v1::Header>, String> {
    let to_header =
        |field: Field<'_>| field.text_bytes().map(|value| v1::Header { key: field.name, value: Some(value) });
    object_fields(json)?.into_iter().map(to_header).collect()
}
