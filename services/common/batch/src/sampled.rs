//! Finds the events in a stored batch that are sampled for distributed tracing.

use std::borrow::Cow;

use meridian_types::Timestamp;

use crate::decompress::decompress;
use crate::record_reader::RecordReader;
use crate::trace_context::{TRACEPARENT_HEADER, TraceContext};
use crate::{BatchError, BatchLimits, BatchView, Codec};

/// An event that belongs to a sampled trace.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TraceSampledEvent {
    /// The event's zero-based index in the batch.
    pub index_in_batch: u32,
    /// The trace context from the event's `traceparent` header.
    pub trace_context: TraceContext,
}

/// Returns up to `max_events` events of `batch` that belong to a sampled trace. `filter` selects events by index and
/// timestamp. Events with an invalid `traceparent` are skipped.
///
/// # Errors
/// Fails if the records cannot be decoded. The CRC is not checked.
pub fn find_trace_sampled_events(
    batch: &[u8],
    limits: &BatchLimits,
    max_events: usize,
    filter: impl Fn(u32, Timestamp) -> bool,
) -> Result<Vec<TraceSampledEvent>, BatchError> {
    let view = BatchView::new(batch)?;
    let records = match view.codec().ok_or(BatchError::UnknownCodec(view.attributes() as u8))? {
        Codec::None => Cow::Borrowed(view.records()),
        codec => Cow::Owned(decompress(codec, view.records(), limits.max_uncompressed_bytes)?),
    };
    let mut reader = RecordReader::new(&records, 0, view.base_timestamp());
    let mut sampled_events = Vec::new();
    for index_in_batch in 0.. {
        if reader.unread_bytes().is_empty() || sampled_events.len() == max_events {
            break;
        }
        let mut traceparent = None;
        let record = reader.read_record(limits, |key, value| {
            if key == TRACEPARENT_HEADER && traceparent.is_none() {
                traceparent = value;
            }
        })?;
        let context = traceparent.and_then(|traceparent| std::str::from_utf8(traceparent).ok()?.parse().ok());
        if let Some(context) = context.filter(TraceContext::is_sampled)
            && filter(index_in_batch, Timestamp(record.timestamp.unsigned_abs()))
        {
            sampled_events.push(TraceSampledEvent { index_in_batch, trace_context: context });
        }
    }
    Ok(sampled_events)
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::{BatchBuilder, Event, Header};

    fn header(key: &str, value: &str) -> Header {
        Header { key: key.to_owned(), value: Some(Bytes::copy_from_slice(value.as_bytes())) }
    }

    fn traceparent_header(number: u32, flags: u8) -> Header {
        let context = TraceContext { trace_id: 7, span_id: number.into(), flags };
        header(TRACEPARENT_HEADER, &context.to_string())
    }

    /// Builds a batch of six events, of which those at indexes 1, 4 and 5 are sampled.
    fn traced_batch(codec: Codec) -> Bytes {
        let mut batch = BatchBuilder::new(codec);
        let headers_per_event = [
            vec![],
            vec![header("a", "b"), traceparent_header(1, 1)],
            vec![traceparent_header(2, 0)],
            vec![header(TRACEPARENT_HEADER, "nonsense"), header("traceParent", "x")],
            vec![traceparent_header(4, 3), traceparent_header(9, 1)],
            vec![traceparent_header(5, 1)],
        ];
        for (time, headers) in (0..).zip(headers_per_event) {
            let event = Event { headers, timestamp: Timestamp(time), value: Some("v".into()), key: None };
            batch.push(&event).unwrap();
        }
        batch.build().unwrap()
    }

    fn sampled_span_ids(
        batch: &[u8],
        limit: usize,
        filter: impl Fn(u32, Timestamp) -> bool,
    ) -> Vec<(u32, u64)> {
        let sampled_events = find_trace_sampled_events(batch, &BatchLimits::DEFAULT, limit, filter).unwrap();
        sampled_events.iter().map(|event| (event.index_in_batch, event.trace_context.span_id)).collect()
    }

    #[test]
    fn sampled_events_are_found_whatever_the_codec() {
        for codec in Codec::ALL {
            assert_eq!(
                sampled_span_ids(&traced_batch(codec), 10, |_, _| true),
                [(1, 1), (4, 4), (5, 5)],
                "{codec}"
            );
        }
    }

    #[test]
    fn sampled_search_honours_limit_and_filter() {
        let batch = traced_batch(Codec::None);
        assert_eq!(sampled_span_ids(&batch, 2, |_, _| true), [(1, 1), (4, 4)]);
        assert_eq!(sampled_span_ids(&batch, 0, |_, _| true), []);
        assert_eq!(sampled_span_ids(&batch, 10, |index, _| index >= 4), [(4, 4), (5, 5)]);
        assert_eq!(sampled_span_ids(&batch, 10, |_, time| time < Timestamp(5)), [(1, 1), (4, 4)]);
    }

    #[test]
    fn corrupt_batch_fails_without_panic() {
        for codec in Codec::ALL {
            let valid_batch = traced_batch(codec);
            for position in crate::HEADER_BYTES..valid_batch.len() {
                let mut corrupt_batch = valid_batch.to_vec();
                corrupt_batch[position] ^= 0x55;
                let _ = find_trace_sampled_events(&corrupt_batch, &BatchLimits::DEFAULT, 10, |_, _| true);
                assert!(
                    find_trace_sampled_events(&valid_batch[..position], &BatchLimits::DEFAULT, 10, |_, _| {
                        true
                    })
                    .is_err()
                );
            }
        }
        let small_limits = BatchLimits { max_uncompressed_bytes: 10, ..BatchLimits::DEFAULT };
        let result = find_trace_sampled_events(&traced_batch(Codec::Zstd), &small_limits, 10, |_, _| true);
        assert_eq!(result, Err(BatchError::Uncompressed { limit: 10 }));
    }
}
