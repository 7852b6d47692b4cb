//! Sets the idempotency key and the delivery time of each input event.

use std::time::Duration;

use meridian_sdk::Event;
use meridian_types::{Clock as _, SystemClock, Timestamp};

use crate::fields::KeyAndTimeFieldNames;

/// The sources of the events' idempotency keys and delivery times. At most one of each kind is set.
#[derive(Clone, Debug, Default)]
pub struct KeyAndDeliveryOptions {
    /// The idempotency key of the first event. Event `n` has this key followed by `#n`.
    pub idempotency_key: Option<String>,
    pub deliver_at: Option<Timestamp>,
    pub delay: Option<Duration>,
    /// The JSON fields that provide the idempotency key and the delivery time.
    pub field_names: KeyAndTimeFieldNames,
}

impl KeyAndDeliveryOptions {
    /// Applies the options to the input's event with this number, counted from 1.
    pub(crate) fn apply(&self, mut event: Event, event_number: u64) -> Result<Event, String> {
        let mut key = self.idempotency_key.as_ref().map(|key| match event_number {
            1 => key.clone(),
            number => format!("{key}#{number}"),
        });
        let after_delay = |delay: Duration| {
            Timestamp(SystemClock.now().0.saturating_add(delay.as_millis().try_into().unwrap_or(u64::MAX)))
        };
        let mut time = self.deliver_at.or_else(|| self.delay.map(after_delay));
        let KeyAndTimeFieldNames { key_field, time_field } = &self.field_names;
        if key_field.is_some() || time_field.is_some() {
            let value = event.value.as_deref().unwrap_or(b"null");
            let fields = self.field_names.extract(value).map_err(|error| error.to_string())?;
            if let Some(name) = key_field {
                let text = fields.key.ok_or_else(|| {
                    format!("field {name:?} is missing or null; every event needs an idempotency key")
                })?;
                key = Some(String::from_utf8_lossy(&text).into_owned());
            }
            if let Some(name) = time_field.as_ref().filter(|_| !fields.has_time) {
                return Err(format!(
                    "field {name:?} is missing; set it to null for an event without a delivery time"
                ));
            }
            time = time.or(fields.event_time);
        }
        if let Some(key) = key {
            event = event.with_idempotency_key(key);
        }
        Ok(match time {
            Some(time) => event.deliver_at(time),
            None => event,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_the_keys_of_later_events() {
        let options = KeyAndDeliveryOptions { idempotency_key: Some("run".into()), ..Default::default() };
        for (number, key) in [(1, "run"), (2, "run#2")] {
            assert_eq!(options.apply(Event::new("1"), number), Ok(Event::new("1").with_idempotency_key(key)));
        }
    }

    #[test]
    fn every_event_needs_the_named_fields() {
        let field_names =
            KeyAndTimeFieldNames { key_field: Some("id".into()), time_field: Some("at".into()) };
        let options = KeyAndDeliveryOptions { field_names, ..Default::default() };
        let apply = |json: &'static str| options.apply(Event::new(json), 1);
        let (scheduled, immediate) = (r#"{"id":7,"at":"2026-06-15T12:00:00Z"}"#, r#"{"id":"a","at":null}"#);
        let expected =
            Event::new(scheduled).with_idempotency_key("7").deliver_at(Timestamp(1_781_524_800_000));
        assert_eq!(apply(scheduled), Ok(expected));
        assert_eq!(apply(immediate), Ok(Event::new(immediate).with_idempotency_key("a")));
        assert!(apply(r#"{"id":null,"at":null}"#).unwrap_err().contains("needs an idempotency key"));
        assert!(apply(r#"{"id":1}"#).unwrap_err().contains("\"at\" is missing"));
    }
}
