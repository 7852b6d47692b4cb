//! Derives a stream's size limits from its `max.message.bytes` setting. If the setting is absent, computing the limits
//! needs no parsing or allocation.

use std::collections::BTreeMap;

use meridian_batch::BatchLimits;
use meridian_metadata::catalog::FeatureLevel;
use meridian_metadata::catalog::StreamRow;
use meridian_shard::KeyPartitioning;
use meridian_types::limits::{event_bytes, message_bytes};

use crate::gateway::Gateway;

/// The kind of client that sent a batch.
#[derive(Clone, Copy)]
pub enum BatchSource {
    /// A Meridian (non-Kafka) client. Contains a `KeyPartitioning` if the client chose the partition from the events'
    /// keys.
    MeridianClient(Option<KeyPartitioning>),
    /// A Kafka client. The batch may be part of a transaction.
    KafkaClient,
    /// A tool that copies events from another log. Their delivery times are not checked.
    Import,
}

/// Returns the limits for a batch that is published to this stream.
pub fn batch_limits(gateway: &Gateway, stream: &StreamRow, source: BatchSource) -> BatchLimits {
    batch_limits_from_labels(&stream.settings.labels, source, || gateway.catalog().state().feature_level())
}

fn batch_limits_from_labels(
    labels: &BTreeMap<String, String>,
    source: BatchSource,
    read_feature_level: impl FnOnce() -> u32,
) -> BatchLimits {
    let mut limits = BatchLimits::DEFAULT;
    let Some(message_bytes) = message_bytes(labels) else { return limits };
    // Allow large events only once all nodes support them, because older releases would treat them as corruption.
    if read_feature_level() >= FeatureLevel::LargeEvents.number() {
        limits.max_event_bytes = event_bytes(labels);
    }
    // Only Kafka clients size their batches by `max.message.bytes`. Other clients and restores may send batches of any
    // valid size.
    if matches!(source, BatchSource::KafkaClient) {
        limits.max_batch_bytes = message_bytes;
    }
    limits
}

#[cfg(test)]
mod tests {
    use meridian_batch::{BatchBuilder, Codec, Event, Header, validate_and_fix_non_transactional};
    use meridian_types::limits::{BATCH_BYTES, EVENT_BYTES, LARGE_EVENT_BYTES, MESSAGE_BYTES_LABEL};

    use super::*;

    fn limits_for_setting(setting: &str, source: BatchSource, feature_level: u32) -> BatchLimits {
        batch_limits_from_labels(
            &[(MESSAGE_BYTES_LABEL.to_owned(), setting.to_owned())].into(),
            source,
            || feature_level,
        )
    }

    #[test]
    fn limits_follow_max_message_bytes_up_to_batch_maximum() {
        for (setting, max_event_bytes, max_batch_bytes) in [
            ("1000", EVENT_BYTES, 1000),
            ("3000000", 3_000_000, 3_000_000),
            ("10485760", LARGE_EVENT_BYTES, BATCH_BYTES),
            ("many", EVENT_BYTES, BATCH_BYTES),
        ] {
            let expected = BatchLimits { max_event_bytes, ..BatchLimits::DEFAULT };
            assert_eq!(
                limits_for_setting(
                    setting,
                    BatchSource::MeridianClient(None),
                    FeatureLevel::LargeEvents.number()
                ),
                expected
            );
            assert_eq!(
                limits_for_setting(setting, BatchSource::KafkaClient, FeatureLevel::LargeEvents.number()),
                BatchLimits { max_batch_bytes, ..expected }
            );
        }
        assert_eq!(
            batch_limits_from_labels(&BTreeMap::new(), BatchSource::KafkaClient, || {
                FeatureLevel::LargeEvents.number()
            }),
            BatchLimits::DEFAULT
        );
    }

    #[test]
    fn large_events_require_feature_level() {
        assert_eq!(
            limits_for_setting("10485760", BatchSource::KafkaClient, FeatureLevel::LargeEvents.number() - 1),
            BatchLimits::DEFAULT
        );
    }

    #[test]
    fn largest_event_with_max_headers_fits_in_batch() {
        let limits =
            limits_for_setting("10485760", BatchSource::KafkaClient, FeatureLevel::LargeEvents.number());
        let half_header_bytes = limits.max_event_bytes / limits.max_headers_per_event / 2;
        let header =
            Header { key: "k".repeat(half_header_bytes), value: Some(vec![0; half_header_bytes].into()) };
        let event = Event { headers: vec![header; limits.max_headers_per_event], ..Event::default() };
        assert_eq!(event.payload_bytes(), LARGE_EVENT_BYTES);
        let mut builder = BatchBuilder::new(Codec::None).with_limits(limits);
        builder.push(&event).unwrap();
        assert_eq!(
            validate_and_fix_non_transactional(builder.build().unwrap(), &limits).unwrap().1.event_count,
            1
        );
    }
}
