//! Maps streams to Kafka topic names and ids.
//!
//! As in MirrorMaker 2, the events that this region writes to stream `orders` form topic `orders`, and the events that
//! region `eu` writes form topic `eu.orders`. If a stream named `eu.orders` also exists, that stream gets the topic
//! name, and the events that `eu` writes to `orders` have no topic.
//!
//! This module does no I/O; [`super::find`] queries the backend.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::sync::Arc;

use kafka_protocol::ResponseError;
use meridian_types::limits::NAME_BYTES;
use meridian_types::{Lane, Origin, Partition, RegionName, StreamId, StreamName};
use uuid::Uuid;

use super::internal;
use crate::{StreamNames, StreamView, WriterRegion};

/// A topic: the lanes of a stream that one region writes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Topic {
    stream: Arc<StreamView>,
    /// Index of the topic's origin in the stream's list of writing regions. Index 0 is this region.
    writer_region_index: usize,
}

impl Topic {
    /// Returns the topic for the lanes that this region writes.
    pub(crate) fn local(stream: Arc<StreamView>) -> Option<Self> {
        Self::for_matching_writer_region(stream, |_| true)
    }

    /// The topic for one origin's lanes of a stream. `None` if the stream has no such origin.
    pub(crate) fn for_origin(stream: Arc<StreamView>, origin: Origin) -> Option<Self> {
        Self::for_matching_writer_region(stream, |writer| writer.origin == origin)
    }

    /// Returns the synthetic `__consumer_offsets` topic.
    fn internal() -> Self {
        Self { stream: internal::stream(), writer_region_index: 0 }
    }

    /// Whether this is the internal topic, which the Kafka listener emulates and the backend does not store.
    pub(crate) fn is_internal(&self) -> bool {
        self.stream.id == internal::STREAM_ID
    }

    /// Whether tools and clients should omit the topic unless it is requested explicitly.
    pub(crate) fn is_hidden(&self) -> bool {
        self.is_internal() || self.stream.name.as_str() == internal::SHARE_STATE_STREAM
    }

    fn for_matching_writer_region(
        stream: Arc<StreamView>,
        predicate: impl Fn(&WriterRegion) -> bool,
    ) -> Option<Self> {
        let writer_region_index = stream.writer_regions.iter().position(predicate)?;
        Some(Self { stream, writer_region_index })
    }

    pub(crate) fn stream(&self) -> &Arc<StreamView> {
        &self.stream
    }

    /// Returns the region and origin that write the topic.
    pub(crate) fn writer_region(&self) -> &WriterRegion {
        &self.stream.writer_regions[self.writer_region_index]
    }

    /// Whether this region writes the topic. All other topics are read-only here.
    pub(crate) fn is_local(&self) -> bool {
        self.writer_region_index == 0 && !self.is_internal()
    }

    pub(crate) fn name(&self) -> String {
        let stream = &self.stream.name;
        if self.writer_region_index == 0 {
            stream.to_string()
        } else {
            remote_name(&self.writer_region().region, stream)
        }
    }

    /// Returns the Kafka topic id. It changes when the region is restored or the stream is recreated.
    pub(crate) fn id(&self) -> Uuid {
        let stream = u128::from(self.stream.id.0) << 32;
        // Lanes from before a region's restore get a different id prefix. Otherwise a client with a cached topic id
        // would mistake them for the live topic.
        let id_prefix = if self.writer_region().is_closed { CLOSED_TOPIC_ID_PREFIX } else { TOPIC_ID_PREFIX };
        Uuid::from_u128((id_prefix << 96) | stream | u128::from(self.writer_region().origin.to_u32()))
    }

    /// Returns the leader epoch that Kafka clients see for every partition of the topic: the incarnation of the region
    /// that writes the topic. Shard elections within an incarnation lose no data, so they do not change this epoch.
    pub(crate) fn leader_epoch(&self) -> i32 {
        i32::from(self.writer_region().origin.incarnation.0)
    }

    /// Returns an error if the client's leader epoch differs from the topic's, which makes the client refresh its
    /// metadata. An `epoch` of -1 means that the client has no epoch, and is always accepted.
    pub(crate) fn epoch_error(&self, epoch: i32) -> Option<ResponseError> {
        let current_epoch = self.leader_epoch();
        if epoch < 0 || epoch == current_epoch {
            None
        } else if epoch < current_epoch {
            Some(ResponseError::FencedLeaderEpoch)
        } else {
            Some(ResponseError::UnknownLeaderEpoch)
        }
    }

    /// Returns the lane of a partition, or `None` if the partition does not exist.
    pub(crate) fn lane(&self, partition: i32) -> Option<Lane> {
        let partition =
            u32::try_from(partition).ok().filter(|&partition| partition < self.stream.partition_count)?;
        Some(Lane {
            stream: self.stream.id,
            partition: Partition(partition),
            origin: self.writer_region().origin,
        })
    }

    /// Returns the length of the region prefix in the topic's name, or 0 for a local topic. If two topics would have
    /// the same name, the name refers to the topic with the shorter prefix.
    fn prefix_len(&self) -> usize {
        if self.is_local() { 0 } else { self.writer_region().region.as_str().len() }
    }
}

/// Returns the name, `REGION.STREAM`, of the Kafka topic that holds the events that another region wrote to a stream.
fn remote_name(region: &RegionName, stream: &StreamName) -> String {
    [region.as_str(), stream.as_str()].join(".")
}

/// The first bytes of each topic id. Never 0, because Kafka reserves the lowest ids.
const TOPIC_ID_PREFIX: u128 = 0x6d65_7231;
/// The first bytes of the id of a topic whose lanes date from before a restore of their region.
const CLOSED_TOPIC_ID_PREFIX: u128 = 0x6d65_7232;

/// Decodes the stream and origin from a [`Topic::id`]. Returns `None` for an id that Meridian did not generate.
pub(crate) fn parse_topic_id(id: Uuid) -> Option<(StreamId, Origin)> {
    let id = id.as_u128();
    matches!(id >> 96, TOPIC_ID_PREFIX | CLOSED_TOPIC_ID_PREFIX)
        .then(|| (StreamId((id >> 32) as u64), Origin::from_u32(id as u32)))
}

/// Resolves a topic name to a local stream, another region's lanes of a stream (`REGION.STREAM`) or the internal topic,
/// in that order. `find_stream` looks up a stream by name.
pub(crate) fn resolve(name: &str, find_stream: impl Fn(&str) -> Option<Arc<StreamView>>) -> Option<Topic> {
    let find_remote_topic = || {
        name.match_indices('.').find_map(|(dot, _)| {
            let (region, stream) = (&name[..dot], &name[dot + 1..]);
            Topic::for_matching_writer_region(find_stream(stream)?, |writer| writer.region.as_str() == region)
                .filter(|topic| !topic.is_local())
        })
    };
    find_stream(name)
        .and_then(Topic::local)
        .or_else(find_remote_topic)
        .or_else(|| (name == internal::TOPIC_NAME).then(Topic::internal))
}

/// Returns the names of the topics in [`listed_topics`], unordered and possibly with duplicates.
pub(crate) fn listed_topic_names(visible_streams: &StreamNames) -> impl Iterator<Item = String> {
    let names = visible_streams.streams.iter().flat_map(|stream| {
        let remote_names = visible_streams.other_regions.iter().map(|region| remote_name(region, stream));
        remote_names.chain([stream.to_string()])
    });
    names.filter(|name| name.len() <= NAME_BYTES).chain([internal::TOPIC_NAME.to_owned()])
}

/// Returns the topics to list for a client: those of `streams`, plus `__consumer_offsets`.
pub(crate) fn listed_topics(streams: &[Arc<StreamView>]) -> BTreeMap<String, Topic> {
    let mut topics = topics_by_name(streams);
    topics.entry(internal::TOPIC_NAME.to_owned()).or_insert_with(Topic::internal);
    topics
}

/// Returns all topics of `streams` by name, omitting names that are too long for Kafka.
pub(crate) fn topics_by_name(streams: &[Arc<StreamView>]) -> BTreeMap<String, Topic> {
    let mut topics = BTreeMap::new();
    for stream in streams {
        for writer_region_index in 0..stream.writer_regions.len() {
            let topic = Topic { stream: stream.clone(), writer_region_index };
            let name = topic.name();
            if name.len() > NAME_BYTES {
                continue;
            }
            match topics.entry(name) {
                Entry::Vacant(vacant) => {
                    vacant.insert(topic);
                }
                Entry::Occupied(mut occupied) if topic.prefix_len() < occupied.get().prefix_len() => {
                    occupied.insert(topic);
                }
                Entry::Occupied(_) => {}
            }
        }
    }
    topics
}

#[cfg(test)]
mod tests {
    use meridian_types::{Incarnation, RegionId};

    use super::*;

    /// Builds a stream as region `us` sees it, with `eu` in its third incarnation.
    fn stream(id: u64, name: &str) -> Arc<StreamView> {
        let writer_region = |region: u16, name: &str, incarnation: u16| WriterRegion {
            region: RegionName::new(name).unwrap(),
            origin: Origin { region: RegionId(region), incarnation: Incarnation(incarnation) },
            is_closed: false,
        };
        Arc::new(StreamView {
            id: StreamId(id),
            name: StreamName::new(name).unwrap(),
            partition_count: 4,
            writer_regions: vec![
                writer_region(1, "us", 1),
                writer_region(3, "ap.east", 1),
                writer_region(2, "eu", 3),
            ],
            partition_leaders: vec![None; 4],
            topic_rules: crate::TopicRules::default(),
        })
    }

    fn resolve_name(streams: &[Arc<StreamView>], name: &str) -> Option<(u64, String)> {
        let find_stream = |name: &str| streams.iter().find(|stream| stream.name.as_str() == name).cloned();
        let topic = resolve(name, find_stream)?;
        assert_eq!(topic.name(), name);
        Some((topic.stream().id.0, topic.writer_region().region.to_string()))
    }

    #[test]
    fn name_prefix_selects_region() {
        let streams = [stream(7, "orders"), stream(8, "web.clicks")];
        let lookup = |name| resolve_name(&streams, name);
        assert_eq!(lookup("orders"), Some((7, "us".into())));
        assert_eq!(lookup("eu.orders"), Some((7, "eu".into())));
        assert_eq!(lookup("ap.east.orders"), Some((7, "ap.east".into())));
        assert_eq!(lookup("eu.web.clicks"), Some((8, "eu".into())));
        for unknown in ["", ".", "eu.", ".orders", "clicks", "mars.orders", "eu.eu.orders", "us.orders", "eu"]
        {
            assert_eq!(lookup(unknown), None, "{unknown}");
        }
    }

    #[test]
    fn stream_name_shadows_remote_topic() {
        let streams = [stream(7, "orders"), stream(9, "eu.orders")];
        assert_eq!(resolve_name(&streams, "eu.orders"), Some((9, "us".into())));
        let all_topics = topics_by_name(&streams);
        let names: Vec<&str> = all_topics.keys().map(String::as_str).collect();
        assert_eq!(names, ["ap.east.eu.orders", "ap.east.orders", "eu.eu.orders", "eu.orders", "orders"]);
        for (name, topic) in &all_topics {
            assert_eq!(
                resolve_name(&streams, name),
                Some((topic.stream().id.0, topic.writer_region().region.to_string()))
            );
        }
    }

    #[test]
    fn omits_names_too_long_for_kafka() {
        let longest_name = "x".repeat(NAME_BYTES);
        let all_topics = topics_by_name(&[stream(7, &longest_name)]);
        assert_eq!(all_topics.keys().collect::<Vec<_>>(), [&longest_name]);
    }

    #[test]
    fn id_encodes_stream_and_origin() {
        let orders = stream(u64::MAX, "orders");
        for writer in &orders.writer_regions {
            let topic = Topic::for_origin(orders.clone(), writer.origin).unwrap();
            assert_eq!(parse_topic_id(topic.id()), Some((orders.id, writer.origin)));
        }
        assert_ne!(
            Topic::local(stream(1, "orders")).unwrap().id(),
            Topic::local(stream(2, "orders")).unwrap().id()
        );
        assert_eq!((parse_topic_id(Uuid::nil()), parse_topic_id(Uuid::max())), (None, None));
        assert_eq!(Topic::for_origin(orders, Origin::first(RegionId(9))), None);
    }

    #[test]
    fn closed_incarnation_is_read_only_topic_with_new_id() {
        let original_topic = Topic::local(stream(7, "orders")).unwrap();
        let mut restored_stream = StreamView::clone(original_topic.stream());
        restored_stream.writer_regions.extend(WriterRegion::for_closed_incarnation(
            &original_topic.writer_region().region,
            original_topic.writer_region().origin,
        ));
        restored_stream.writer_regions[0].origin.incarnation = Incarnation(2);
        let closed_topic = topics_by_name(&[Arc::new(restored_stream)]).remove("us-v1.orders").unwrap();
        assert_eq!((closed_topic.lane(1), closed_topic.is_local()), (original_topic.lane(1), false));
        assert_ne!(closed_topic.id(), original_topic.id());
        assert_eq!(parse_topic_id(closed_topic.id()), parse_topic_id(original_topic.id()));
    }

    #[test]
    fn partition_maps_to_writer_lane() {
        let orders = stream(7, "orders");
        let topic = Topic::for_origin(orders.clone(), orders.writer_regions[2].origin).unwrap();
        let lane =
            Lane { stream: StreamId(7), partition: Partition(3), origin: orders.writer_regions[2].origin };
        assert_eq!((topic.lane(3), topic.lane(4), topic.lane(-1)), (Some(lane), None, None));
        assert_eq!((topic.leader_epoch(), topic.is_local()), (3, false));
        let epoch_error_codes =
            [-1, 2, 3, 4].map(|epoch| topic.epoch_error(epoch).map_or(0, |error| error.code()));
        assert_eq!(epoch_error_codes, [0, 74, 0, 75]);
    }
}
