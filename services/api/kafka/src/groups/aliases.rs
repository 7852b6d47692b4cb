//! Makes a consumer group read each lane under one topic name, even if its members subscribe to several, such as
//! `orders` and `us.orders` in `us`. Otherwise the group would process each event twice, and the topics would overwrite
//! each other's committed offsets.
//!
//! In the classic protocol, a client assigns the partitions. The redundant aliases are removed from the subscriptions
//! that this leader receives, so that it balances only the partitions that are read. They are also removed from the
//! assignments that it returns, because some assignors, such as that of KafkaJS, ignore the members' subscriptions.

use std::collections::BTreeSet;

use bytes::{Buf as _, Bytes, BytesMut};
use kafka_protocol::messages::{ConsumerProtocolAssignment, ConsumerProtocolSubscription};
use kafka_protocol::protocol::{Decodable, Encodable, StrBytes};

use crate::topic::names;
use crate::{Caller, messages};

/// Size of the version number that precedes a classic subscription or assignment.
const VERSION_BYTES: usize = 2;

/// The subscribed aliases whose lanes a group reads under another name.
pub(super) struct RedundantAliases(BTreeSet<String>);

impl RedundantAliases {
    /// Finds the redundant aliases among topic names, which may repeat.
    pub fn among<'a, C: Caller>(caller: &C, topic_names: impl Iterator<Item = &'a str>) -> Self {
        let topic_names: BTreeSet<&str> = topic_names.collect();
        let mut topics: Vec<_> = topic_names
            .into_iter()
            .filter_map(|name| names::resolve_topic_name(name, |stream| caller.cached_stream(stream)))
            .collect();
        Self(names::remove_redundant_aliases(&mut topics).iter().map(names::Topic::name).collect())
    }

    /// Finds the redundant aliases in the encoded subscriptions of a classic group's members.
    pub fn in_subscriptions<C: Caller>(caller: &C, subscriptions: impl Iterator<Item = Bytes>) -> Self {
        let topic_names: Vec<StrBytes> = subscriptions.flat_map(topics_in_subscription).collect();
        Self::among(caller, topic_names.iter().map(|name| &**name))
    }

    pub fn contains(&self, topic_name: &str) -> bool {
        self.0.contains(topic_name)
    }

    /// Removes the aliases from an encoded subscription, unless no topic would remain: librdkafka cannot parse an empty
    /// subscription.
    pub fn remove_from_subscription(&self, encoded: &mut Bytes) {
        self.rewrite(encoded, |subscription: &mut ConsumerProtocolSubscription| {
            if !subscription.topics.iter().all(|name| self.contains(name)) {
                subscription.topics.retain(|name| !self.contains(name));
            }
        });
    }

    /// Removes the aliases' partitions from an encoded assignment.
    pub fn remove_from_assignment(&self, encoded: &mut Bytes) {
        self.rewrite(encoded, |assignment: &mut ConsumerProtocolAssignment| {
            assignment.assigned_partitions.retain(|assigned| !self.contains(&assigned.topic));
        });
    }

    /// Edits the fields of version 0, and keeps the version number and all later fields. Bytes in any other format stay
    /// unchanged.
    fn rewrite<M: Decodable + Encodable>(&self, encoded: &mut Bytes, edit: impl FnOnce(&mut M)) {
        if self.0.is_empty() {
            return;
        }
        let rewritten = decode_version_0::<M>(encoded.clone()).and_then(|mut message| {
            let later_fields = encoded.get(VERSION_BYTES + message.compute_size(0).ok()?..)?;
            edit(&mut message);
            let mut rewritten = BytesMut::from(&encoded[..VERSION_BYTES]);
            message.encode(&mut rewritten, 0).ok()?;
            rewritten.extend_from_slice(later_fields);
            Some(rewritten.freeze())
        });
        if let Some(rewritten) = rewritten {
            *encoded = rewritten;
        }
    }
}

/// Returns the topics in an encoded subscription, or none if it is not in the standard format.
pub(super) fn topics_in_subscription(encoded: Bytes) -> Vec<StrBytes> {
    let subscription = decode_version_0::<ConsumerProtocolSubscription>(encoded);
    subscription.map(|subscription| subscription.topics).unwrap_or_default()
}

/// Decodes a subscription or an assignment of any version as version 0. Later versions only append fields.
fn decode_version_0<M: Decodable>(mut encoded: Bytes) -> Option<M> {
    encoded.try_get_i16().ok()?;
    messages::decode_message(encoded, 0).ok()
}

#[cfg(test)]
mod tests {
    use bytes::BufMut as _;
    use kafka_protocol::messages::TopicName;
    use kafka_protocol::messages::consumer_protocol_subscription::TopicPartition;

    use super::*;
    use crate::fake::FakeBackend;
    use crate::groups::str_bytes;

    /// Encodes the subscription of a cooperative member that owns a partition.
    fn subscription(topics: &[&str]) -> Bytes {
        let owned =
            TopicPartition::default().with_topic(TopicName(str_bytes("orders"))).with_partitions(vec![1]);
        let subscription = ConsumerProtocolSubscription::default()
            .with_topics(topics.iter().map(str_bytes).collect())
            .with_user_data(Some(Bytes::from_static(b"sticky")))
            .with_owned_partitions(vec![owned])
            .with_generation_id(7);
        let mut encoded = BytesMut::new();
        encoded.put_i16(3);
        subscription.encode(&mut encoded, 3).unwrap();
        encoded.freeze()
    }

    #[test]
    fn removes_only_aliases_that_the_group_reads_under_another_name() {
        let backend = FakeBackend::default();
        backend.create_stream("orders", 2);
        backend.create_stream("bills", 2);
        let members = [
            (subscription(&["us.orders", "orders", "none"]), subscription(&["orders", "none"])),
            (subscription(&["us-v1.orders", "eu.orders"]), subscription(&["eu.orders"])),
            (subscription(&["us-v1.bills", "us.bills"]), subscription(&["us.bills"])),
            (subscription(&["us.orders"]), subscription(&["us.orders"])),
            (Bytes::from_static(b"custom"), Bytes::from_static(b"custom")),
            (Bytes::new(), Bytes::new()),
        ];
        let subscriptions = members.iter().map(|(sent, _)| sent.clone());
        let aliases = RedundantAliases::in_subscriptions(&backend.caller(), subscriptions);
        for (mut sent, expected) in members {
            aliases.remove_from_subscription(&mut sent);
            assert_eq!(sent, expected);
        }
    }
}
