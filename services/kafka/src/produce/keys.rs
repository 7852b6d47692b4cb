//! Finds events without a key, which a compacted topic does not take. Pure.

use bytes::Bytes;
use kafka_protocol::ResponseError;
use meridian_batch::{BatchError, Limits, accept, decode, outside_transaction};

use crate::produce::Refusal;

/// So many of a batch's events are named in an answer.
const NAMED: usize = 1000;

/// Walks a batch once more than the bus does, so it is for compacted topics alone. Whatever else is wrong with it the bus says.
///
/// # Errors
/// INVALID_RECORD, with the events that have no key.
pub(super) fn check(topic: &str, batch: &Bytes) -> Result<(), Refusal> {
    // How large an event may be is for the bus to say.
    let limits = &Limits::STORED;
    let batch = outside_transaction(batch.clone());
    let records = match decode(batch.clone(), limits) {
        // Some clients leave that to the broker.
        Err(BatchError::MaxTimestamp { .. }) => {
            accept(batch, limits).and_then(|(batch, _)| decode(batch, limits))
        }
        records => records,
    };
    let Ok(records) = records else { return Ok(()) };
    let keyless = (0..).zip(records).filter(|(_, record)| record.event.key.is_none());
    let events: Vec<i32> = keyless.map(|(index, _)| index).take(NAMED).collect();
    if events.is_empty() {
        return Ok(());
    }
    let message = format!("topic {topic} has cleanup.policy=compact: give each event a key");
    Err(Refusal { events, ..Refusal::new(ResponseError::InvalidRecord, message) })
}

#[cfg(test)]
mod tests {
    use meridian_batch::{BatchBuilder, Codec, Event};

    use super::*;

    fn batch(codec: Codec, keys: &[Option<&'static str>]) -> Bytes {
        let mut batch = BatchBuilder::new(codec);
        for key in keys {
            batch.push(&Event { key: key.map(Bytes::from), ..Event::default() }).unwrap();
        }
        batch.build().unwrap()
    }

    #[test]
    fn events_without_a_key_are_named_and_an_empty_key_is_one() {
        for codec in [Codec::None, Codec::Zstd] {
            assert_eq!(check("users", &batch(codec, &[Some("a"), Some("")])), Ok(()));
            let refusal = check("users", &batch(codec, &[None, Some("a"), None])).unwrap_err();
            assert_eq!((refusal.error, refusal.events), (ResponseError::InvalidRecord, vec![0, 2]));
        }
    }
}
