//! Derives a stream's size limits from its `max.message.bytes`. Nothing is parsed or allocated for a stream without
//! that setting.

use std::collections::BTreeMap;

use meridian_batch::Limits;
use meridian_metadata::catalog::FeatureLevel;
use meridian_metadata::catalog::StreamRow;
use meridian_shard::Choice;
use meridian_types::limits::{event_bytes, message_bytes};

use crate::gateway::Gateway;

/// The kind of client that sent a batch.
#[derive(Clone, Copy)]
pub enum Sender {
    /// A native client, with the partition choice if it partitioned by key.
    Client(Option<Choice>),
    /// A Kafka client. The batch may be part of a transaction.
    Guest,
}

/// Returns the limits for a batch that is published to this stream.
pub fn limits_of(gateway: &Gateway, stream: &StreamRow, sender: Sender) -> Limits {
    by_labels(&stream.settings.labels, sender, || gateway.catalog().state().feature_level())
}

fn by_labels(labels: &BTreeMap<String, String>, sender: Sender, level: impl FnOnce() -> u32) -> Limits {
    let mut limits = Limits::DEFAULT;
    let Some(message_bytes) = message_bytes(labels) else { return limits };
    // Nodes of earlier releases would treat a larger event as corruption.
    if level() >= FeatureLevel::LargeEvents.number() {
        limits.event_bytes = event_bytes(labels);
    }
    // Only Kafka clients size their batches by this setting. Other clients and restores may send batches of any valid
    // size.
    if matches!(sender, Sender::Guest) {
        limits.batch_bytes = message_bytes;
    }
    limits
}

#[cfg(test)]
mod tests {
    use meridian_batch::{BatchBuilder, Codec, Event, Header, accept};
    use meridian_types::limits::{BATCH_BYTES, EVENT_BYTES, LARGE_EVENT_BYTES, MESSAGE_BYTES_LABEL};

    use super::*;

    fn limits(set: &str, sender: Sender, level: u32) -> Limits {
        by_labels(&[(MESSAGE_BYTES_LABEL.to_owned(), set.to_owned())].into(), sender, || level)
    }

    #[test]
    fn a_stream_takes_what_its_setting_says_within_what_a_batch_can_have() {
        for (set, event_bytes, batch_bytes) in [
            ("1000", EVENT_BYTES, 1000),
            ("3000000", 3_000_000, 3_000_000),
            ("10485760", LARGE_EVENT_BYTES, BATCH_BYTES),
            ("many", EVENT_BYTES, BATCH_BYTES),
        ] {
            let wanted = Limits { event_bytes, ..Limits::DEFAULT };
            assert_eq!(limits(set, Sender::Client(None), FeatureLevel::LargeEvents.number()), wanted);
            assert_eq!(
                limits(set, Sender::Guest, FeatureLevel::LargeEvents.number()),
                Limits { batch_bytes, ..wanted }
            );
        }
        assert_eq!(
            by_labels(&BTreeMap::new(), Sender::Guest, || FeatureLevel::LargeEvents.number()),
            Limits::DEFAULT
        );
    }

    #[test]
    fn no_large_event_is_taken_that_some_node_could_not_read() {
        assert_eq!(
            limits("10485760", Sender::Guest, FeatureLevel::LargeEvents.number() - 1),
            Limits::DEFAULT
        );
    }

    #[test]
    fn the_largest_event_fits_a_batch_with_all_the_headers_that_it_may_have() {
        let limits = limits("10485760", Sender::Guest, FeatureLevel::LargeEvents.number());
        let half = limits.event_bytes / limits.event_headers / 2;
        let header = Header { key: "k".repeat(half), value: Some(vec![0; half].into()) };
        let event = Event { headers: vec![header; limits.event_headers], ..Event::default() };
        assert_eq!(event.bytes(), LARGE_EVENT_BYTES);
        let mut builder = BatchBuilder::new(Codec::None).with_limits(limits);
        builder.push(&event).unwrap();
        assert_eq!(accept(builder.build().unwrap(), &limits).unwrap().1.events, 1);
    }
}
