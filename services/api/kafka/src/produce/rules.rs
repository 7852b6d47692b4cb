//! Applies a topic's settings to a produced batch: required keys, timestamp limits and the codec.

use bytes::Bytes;
use kafka_protocol::ResponseError;
use meridian_batch::{
    BatchBuilder, BatchError, BatchLimits, BatchRecordIter, BatchView, Codec, Event,
    clear_transactional_flag, decode_batch, set_transactional_flag, validate_and_fix_non_transactional,
};
use meridian_types::Timestamp;

use crate::TopicRules;
use crate::produce::ProduceError;

/// Maximum number of invalid events that a response lists per batch.
const MAX_RECORD_ERRORS: usize = 1000;

/// Returns the batch to store, decoding it only if a rule requires that. A malformed batch is returned unchanged, for
/// the backend to reject.
///
/// # Errors
/// INVALID_RECORD or INVALID_TIMESTAMP, with the indexes of the invalid events; MESSAGE_TOO_LARGE.
pub(super) fn apply_topic_rules(
    topic: &str,
    rules: TopicRules,
    batch: Bytes,
    now: Timestamp,
) -> Result<Bytes, ProduceError> {
    let TopicRules { is_compacted, codec, max_timestamp_age_ms, max_timestamp_ahead_ms } = rules;
    let Ok(view) = BatchView::new(&batch) else { return Ok(batch) };
    let (codec, is_transactional) =
        (codec.filter(|codec| view.codec() != Some(*codec)), view.is_transactional());
    let has_time_limits = max_timestamp_age_ms.is_some() || max_timestamp_ahead_ms.is_some();
    // Skip decoding if no rule needs the records. Also skip a batch with a bad checksum, because decoding a
    // transactional batch recomputes the checksum and would hide the corruption.
    if !(is_compacted || has_time_limits || codec.is_some()) || view.crc() != view.computed_crc() {
        return Ok(batch);
    }
    let Ok(records) = decode_records(batch.clone()) else { return Ok(batch) };
    if is_compacted {
        reject_invalid_events(&records, |event| event.key.is_none()).map_err(|invalid_event_indexes| {
            let message = format!("topic {topic} has cleanup.policy=compact: give each event a key");
            ProduceError { invalid_event_indexes, ..ProduceError::new(ResponseError::InvalidRecord, message) }
        })?;
    }
    if has_time_limits {
        let earliest_ms = max_timestamp_age_ms.map_or(0, |limit| now.0.saturating_sub(limit));
        let max_timestamp_ms = max_timestamp_ahead_ms.map_or(u64::MAX, |limit| now.0.saturating_add(limit));
        reject_invalid_events(&records, |event| {
            !(earliest_ms..=max_timestamp_ms).contains(&event.timestamp.0)
        })
        .map_err(|invalid_event_indexes| {
            let message = format!(
                "an event's timestamp is out of range: topic {topic} currently accepts timestamps \
                     from {earliest_ms} to {max_timestamp_ms}; check the producer's clock, or raise \
                     message.timestamp.before.max.ms or message.timestamp.after.max.ms"
            );
            ProduceError {
                invalid_event_indexes,
                ..ProduceError::new(ResponseError::InvalidTimestamp, message)
            }
        })?;
    }
    let Some(codec) = codec else { return Ok(batch) };
    let encoded_batch = encode_records(records, codec).map_err(|error| {
        ProduceError::new(
            ResponseError::MessageTooLarge,
            format!("cannot encode the batch as {codec} for topic {topic}: {error}"),
        )
    })?;
    Ok(if is_transactional { set_transactional_flag(encoded_batch) } else { encoded_batch })
}

fn decode_records(batch: Bytes) -> Result<BatchRecordIter, BatchError> {
    // Decode with the permissive `BatchLimits::STORED`, because the backend enforces the event size limit later.
    let (batch, limits) = (clear_transactional_flag(batch), &BatchLimits::FOR_STORED_BATCHES);
    match decode_batch(batch.clone(), limits) {
        // Some clients leave the maximum timestamp for the broker to fill in.
        Err(BatchError::MaxTimestamp { .. }) => validate_and_fix_non_transactional(batch, limits)
            .and_then(|(batch, _)| decode_batch(batch, limits)),
        records => records,
    }
}

/// Fails with the indexes of the events that match `is_invalid`, if there are any.
fn reject_invalid_events(
    records: &BatchRecordIter,
    is_invalid: impl Fn(&Event) -> bool,
) -> Result<(), Vec<i32>> {
    let invalid_records = (0..).zip(records.clone()).filter(|(_, record)| is_invalid(&record.event));
    let events: Vec<i32> = invalid_records.map(|(index, _)| index).take(MAX_RECORD_ERRORS).collect();
    if events.is_empty() { Ok(()) } else { Err(events) }
}

fn encode_records(records: BatchRecordIter, codec: Codec) -> Result<Bytes, BatchError> {
    let mut builder = BatchBuilder::new(codec).with_limits(BatchLimits::FOR_STORED_BATCHES);
    if let Some(producer) = records.info().producer {
        builder = builder.with_producer(producer);
    }
    for record in records {
        builder.push(&record.event)?;
    }
    builder.build()
}

#[cfg(test)]
mod tests {
    use meridian_batch::{IdempotentProducer, ProducerSequence, validate_and_fix_allowing_transactional};
    use meridian_types::{ProducerEpoch, ProducerId};

    use super::*;

    const NOW: Timestamp = Timestamp(1000);
    const PRODUCER: IdempotentProducer = IdempotentProducer {
        id: ProducerId(7),
        epoch: ProducerEpoch(2),
        base_sequence: ProducerSequence::ZERO,
    };

    /// Builds a batch of events with these keys and timestamps.
    fn batch(codec: Codec, events: &[(Option<&'static str>, u64)]) -> Bytes {
        let mut batch = BatchBuilder::new(codec).with_producer(PRODUCER);
        for (key, time) in events {
            let (key, value) = (key.map(Bytes::from), Some(vec![0; 2000].into()));
            batch.push(&Event { key, value, timestamp: Timestamp(*time), ..Event::default() }).unwrap();
        }
        batch.build().unwrap()
    }

    #[test]
    fn reports_missing_keys_but_accepts_empty_key() {
        let rules = TopicRules { is_compacted: true, ..TopicRules::default() };
        for codec in [Codec::None, Codec::Zstd] {
            let keyed_batch = batch(codec, &[(Some("a"), 1), (Some(""), 1)]);
            assert_eq!(apply_topic_rules("users", rules, keyed_batch.clone(), NOW), Ok(keyed_batch));
            let error =
                apply_topic_rules("users", rules, batch(codec, &[(None, 1), (Some("a"), 1), (None, 1)]), NOW)
                    .unwrap_err();
            assert_eq!(
                (error.error, error.invalid_event_indexes),
                (ResponseError::InvalidRecord, vec![0, 2])
            );
        }
    }

    #[test]
    fn reports_out_of_range_timestamps() {
        let rules = TopicRules {
            max_timestamp_age_ms: Some(100),
            max_timestamp_ahead_ms: Some(10),
            ..TopicRules::default()
        };
        let produced_batch = batch(Codec::Lz4, &[899, 900, 1010, 1011].map(|time| (None, time)));
        let error = apply_topic_rules("orders", rules, produced_batch, NOW).unwrap_err();
        assert_eq!((error.error, error.invalid_event_indexes), (ResponseError::InvalidTimestamp, vec![0, 3]));
    }

    #[test]
    fn recompression_preserves_producer_and_transaction() {
        let rules = TopicRules { codec: Some(Codec::Zstd), ..TopicRules::default() };
        let events = [(Some("a"), 5), (None, 3)];
        let produced_batch = set_transactional_flag(batch(Codec::Gzip, &events));
        let stored_batch = apply_topic_rules("orders", rules, produced_batch.clone(), NOW).unwrap();
        assert_eq!(stored_batch, set_transactional_flag(batch(Codec::Zstd, &events)));
        let (_, info) = validate_and_fix_allowing_transactional(stored_batch, &BatchLimits::DEFAULT).unwrap();
        assert_eq!((info.codec, info.producer), (Codec::Zstd, Some(PRODUCER)));
        let mut corrupt_batch = produced_batch.to_vec();
        *corrupt_batch.last_mut().unwrap() ^= 1;
        assert_eq!(
            apply_topic_rules("orders", rules, corrupt_batch.clone().into(), NOW),
            Ok(corrupt_batch.into())
        );
    }
}
