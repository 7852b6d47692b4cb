//! Maps streams to Kafka topic names and ids.
//!
//! As in MirrorMaker 2, the events that this region writes to stream `orders` form topic `orders`, and the events that
//! region `eu` writes form topic `eu.orders`. If a stream named `eu.orders` also exists, that stream gets the topic
//! name, and the events that `eu` writes to `orders` have no listed topic.
//!
//! Two kinds of read-only [`TopicAlias`] give the same lanes a name that is valid in every region. They resolve by name and
//! by id but are never listed, so a pattern subscription matches each lane once. Each name has its own topic id,
//! because clients map ids to names.
//!
//! This module does no I/O; [`super::find`] queries the backend.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use kafka_protocol::ResponseError;
use meridian_types::limits::NAME_BYTES;
use meridian_types::{Lane, Origin, Partition, RegionName, StreamId, StreamName};
use uuid::Uuid;

use super::internal;
use crate::{StreamView, VisibleStreamNames, WriterRegion};

/// A topic: the lanes of a stream that one region writes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Topic {
    stream: Arc<StreamView>,
    /// Index of the topic's origin in the stream's list of writing regions. Index 0 is this region.
    writer_region_index: usize,
    /// The kind of alias, or `None` if this is the topic's main name, which appears in topic lists.
    alias: Option<TopicAlias>,
}

/// An alternative topic name for the lanes of a region's current incarnation. Topic lists omit aliases.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum TopicAlias {
    /// A name such as `us.orders` used within region `us`. The other regions list the same lanes under this name.
    RegionPrefixed,
    /// A name such as `us-v1.orders`, valid in any region. The lanes are listed under this name and its id if `us` is
    /// restored.
    IncarnationPrefixed,
}

impl Topic {
    /// Returns the topic for the lanes that this region writes.
    pub(crate) fn for_local_region(stream: Arc<StreamView>) -> Option<Self> {
        Self::for_matching_writer_region(stream, |_| true)
    }

    /// The topic for one origin's lanes of a stream. `None` if the stream has no such origin.
    pub(crate) fn for_origin(stream: Arc<StreamView>, origin: Origin) -> Option<Self> {
        let has_one_topic = stream.home.is_some();
        Self::for_matching_writer_region(stream, |writer| has_one_topic || writer.origin == origin)
    }

    /// Returns the synthetic `__consumer_offsets` topic.
    fn internal() -> Self {
        Self { stream: internal::internal_stream(), writer_region_index: 0, alias: None }
    }

    /// Whether this is the internal topic, which the Kafka listener emulates and the backend does not store.
    pub(crate) fn is_internal(&self) -> bool {
        self.stream.id == internal::INTERNAL_STREAM_ID
    }

    /// Whether tools and clients should omit the topic unless it is requested explicitly.
    pub(crate) fn is_hidden(&self) -> bool {
        self.is_internal() || self.stream.name.as_str() == internal::SHARE_GROUP_STATE_STREAM
    }

    fn for_matching_writer_region(
        stream: Arc<StreamView>,
        predicate: impl Fn(&WriterRegion) -> bool,
    ) -> Option<Self> {
        let writer_region_index = stream.listed_writers().iter().position(predicate)?;
        Some(Self { stream, writer_region_index, alias: None })
    }

    /// Returns the aliases of the topic's lanes. For a converted stream, these are the former topics of all regions.
    fn aliases(self) -> Vec<Self> {
        let (is_view, mut aliases) = (self.stream.home.is_some(), Vec::new());
        for (index, writer) in self.stream.writer_regions.iter().enumerate() {
            let is_included = if is_view { index > 0 } else { index == self.writer_region_index };
            let has_incarnation_name = !writer.is_closed_incarnation
                && WriterRegion::for_closed_incarnation(&writer.region, writer.origin).is_some();
            for (alias, exists) in [
                (TopicAlias::RegionPrefixed, self.is_written_here()),
                (TopicAlias::IncarnationPrefixed, has_incarnation_name),
            ] {
                if is_included && exists {
                    aliases.push(Self {
                        stream: self.stream.clone(),
                        writer_region_index: index,
                        alias: Some(alias),
                    });
                }
            }
        }
        aliases
    }

    pub(crate) fn stream(&self) -> &Arc<StreamView> {
        &self.stream
    }

    /// Returns the region and origin that write the topic.
    pub(crate) fn writer_region(&self) -> &WriterRegion {
        &self.stream.writer_regions[self.writer_region_index]
    }

    /// Whether this is the topic with the stream's name, which clients can write and change. All other topics,
    /// including its aliases, are read-only.
    pub(crate) fn is_writable_by_clients(&self) -> bool {
        self.is_written_here() && self.alias.is_none()
    }

    /// Whether the topic is an alias, which does not reserve its name: a new stream can take it.
    pub(crate) fn is_alias(&self) -> bool {
        self.alias.is_some()
    }

    /// Whether this region writes the topic's lanes, so that they are not mirrors.
    pub(crate) fn is_written_here(&self) -> bool {
        self.writer_region_index == 0 && !self.is_internal()
    }

    /// Whether this region's end offset for the topic is authoritative, which means that no other region can have a
    /// later one.
    pub(crate) fn has_authoritative_end_offset(&self) -> bool {
        self.is_written_here()
            && !self.stream.is_converting
            && (self.stream.home.is_none() || self.stream.is_home_region)
    }

    /// Whether `batch` was appended after a conversion that this topic predates, so that its offset may be wrong.
    pub(crate) fn predates(&self, batch: &[u8]) -> bool {
        self.stream.home.is_none()
            && self.is_writable_by_clients()
            && meridian_batch::is_after_home_revision(batch, self.stream.write_revision)
    }

    pub(crate) fn name(&self) -> String {
        let (stream, WriterRegion { region, origin, .. }) = (&self.stream.name, self.writer_region());
        match self.alias {
            None if self.writer_region_index == 0 => stream.to_string(),
            None | Some(TopicAlias::RegionPrefixed) => remote_topic_name(region, stream),
            Some(TopicAlias::IncarnationPrefixed) => format!("{region}-v{}.{stream}", origin.incarnation.0),
        }
    }

    /// Returns the Kafka topic id. The id changes whenever the topic's name starts to refer to different lanes: when
    /// the region is restored or the stream is recreated.
    pub(crate) fn id(&self) -> Uuid {
        let stream = u128::from(self.stream.id.0) << 32;
        let writer = self.writer_region();
        // A home stream's topic has the same id in every region and term. After a conversion, that is the id of its first
        // lanes. The other topics keep their ids too, because some clients stop when an id changes.
        let history = self.stream.regional_history.as_ref();
        let first_origin =
            history.and_then(|home| home.regional_segments().next()).map(|segment| segment.origin);
        // Lanes from before a region's restore get a different id prefix. Otherwise a client with a cached topic id
        // would mistake them for the live topic.
        let id_prefix = match self.alias {
            _ if writer.is_closed_incarnation => INCARNATION_TOPIC_ID_PREFIX,
            Some(TopicAlias::IncarnationPrefixed) => INCARNATION_TOPIC_ID_PREFIX,
            Some(TopicAlias::RegionPrefixed)
                if self.writer_region_index <= 1 || first_origin == Some(writer.origin) =>
            {
                REGION_ALIAS_ID_PREFIX
            }
            None | Some(TopicAlias::RegionPrefixed) => TOPIC_ID_PREFIX,
        };
        let origin = match self.stream.home.is_some() && self.alias.is_none() {
            true => first_origin.map_or(0, Origin::to_u32),
            false => writer.origin.to_u32(),
        };
        Uuid::from_u128((id_prefix << 96) | stream | u128::from(origin))
    }

    /// Returns the leader epoch that Kafka clients see for every partition of the topic: the incarnation of the region
    /// that writes the topic. Shard elections within an incarnation lose no data, so they do not change this epoch.
    /// For a home stream, it is the home's term.
    pub(crate) fn leader_epoch(&self) -> i32 {
        i32::from(self.writer_region().origin.incarnation.0)
    }

    /// Returns an error if the client's leader epoch differs from the topic's, which makes the client refresh its
    /// metadata. An `epoch` of -1 means that the client has no epoch, and is always accepted.
    pub(crate) fn leader_epoch_error(&self, epoch: i32) -> Option<ResponseError> {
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
    fn region_prefix_len(&self) -> usize {
        if self.is_writable_by_clients() { 0 } else { self.writer_region().region.as_str().len() }
    }
}

/// Returns the name, `REGION.STREAM`, of the Kafka topic that holds the events that a region wrote to a stream.
fn remote_topic_name(region: &RegionName, stream: &StreamName) -> String {
    [region.as_str(), stream.as_str()].join(".")
}

/// Whether `name` starts with `REGION.` or `REGION-vINCARNATION.`, so that a stream with that name could hide a topic.
pub(crate) fn has_region_prefix(name: &str, region: &RegionName) -> bool {
    let suffix = name.strip_prefix(region.as_str()).and_then(|rest| rest.split_once('.'));
    suffix.is_some_and(|(suffix, _)| {
        suffix.is_empty() || suffix.strip_prefix("-v").is_some_and(|number| number.parse::<u16>().is_ok())
    })
}

/// The first bytes of each topic id. Never 0, because Kafka reserves the lowest ids.
const TOPIC_ID_PREFIX: u128 = 0x6d65_7231;
/// The first bytes of the id of a topic whose name includes an incarnation, such as `us-v1.orders`.
const INCARNATION_TOPIC_ID_PREFIX: u128 = 0x6d65_7232;
/// The first bytes of the id of an [`TopicAlias::RegionPrefixed`].
const REGION_ALIAS_ID_PREFIX: u128 = 0x6d65_7233;

/// Decodes the stream and origin from a [`Topic::id`]. Returns `None` for an id that Meridian did not generate.
pub(crate) fn parse_topic_id(id: Uuid) -> Option<(StreamId, Origin)> {
    let id = id.as_u128();
    matches!(id >> 96, TOPIC_ID_PREFIX | INCARNATION_TOPIC_ID_PREFIX | REGION_ALIAS_ID_PREFIX)
        .then(|| (StreamId((id >> 32) as u64), Origin::from_u32(id as u32)))
}

/// Resolves a topic name to a local stream, another region's lanes of a stream (`REGION.STREAM`), an alias or the
/// internal topic, in that order. `find_stream` looks up a stream by name.
pub(crate) fn resolve_topic_name(
    name: &str,
    find_stream: impl Fn(&str) -> Option<Arc<StreamView>>,
) -> Option<Topic> {
    let find_remote_topic = || {
        name.match_indices('.').find_map(|(dot, _)| {
            let (region, stream) = (&name[..dot], &name[dot + 1..]);
            Topic::for_matching_writer_region(find_stream(stream)?, |writer| writer.region.as_str() == region)
                .filter(|topic| !topic.is_writable_by_clients())
        })
    };
    let find_alias = || {
        let streams = name.match_indices('.').filter_map(|(dot, _)| find_stream(&name[dot + 1..]));
        streams.flat_map(topics_for_stream).flat_map(Topic::aliases).find(|alias| alias.name() == name)
    };
    find_stream(name)
        .and_then(Topic::for_local_region)
        .or_else(find_remote_topic)
        .or_else(find_alias)
        .or_else(|| (name == internal::INTERNAL_TOPIC_NAME).then(Topic::internal))
}

/// Returns the alias of `stream` that has this id, unless the alias's name refers to another topic.
pub(crate) fn resolve_alias_id(
    id: Uuid,
    stream: Arc<StreamView>,
    find_stream: impl Fn(&str) -> Option<Arc<StreamView>>,
) -> Option<Topic> {
    let alias = topics_for_stream(stream).flat_map(Topic::aliases).find(|alias| alias.id() == id)?;
    resolve_topic_name(&alias.name(), find_stream).filter(|topic| topic.id() == id)
}

/// Removes topics from a subscription so that no two of them refer to the same lanes. A listed topic is kept in
/// preference to an alias. Returns the aliases that were removed.
pub(crate) fn remove_redundant_aliases(topics: &mut Vec<Topic>) -> Vec<Topic> {
    topics.sort_by_key(|topic| (topic.stream.id, topic.writer_region().origin, topic.alias));
    topics.dedup_by_key(|topic| topic.id());
    let mut seen_writers = BTreeSet::new();
    topics
        .extract_if(.., |topic| !seen_writers.insert((topic.stream.id, topic.writer_region().origin)))
        .collect()
}

/// Returns a stream's topics, without aliases.
fn topics_for_stream(stream: Arc<StreamView>) -> impl Iterator<Item = Topic> {
    (0..stream.listed_writers().len()).map(move |writer_region_index| Topic {
        stream: stream.clone(),
        writer_region_index,
        alias: None,
    })
}

/// Returns the names of the topics in [`listed_topics`], unordered and possibly with duplicates.
pub(crate) fn listed_topic_names(visible_streams: &VisibleStreamNames) -> impl Iterator<Item = String> {
    let names = visible_streams.streams.iter().flat_map(|stream| {
        let remote_names =
            visible_streams.other_regions.iter().map(|region| remote_topic_name(region, stream));
        remote_names.chain([stream.to_string()])
    });
    names.filter(|name| name.len() <= NAME_BYTES).chain([internal::INTERNAL_TOPIC_NAME.to_owned()])
}

/// Returns the topics to list for a client: those of `streams`, plus `__consumer_offsets`.
pub(crate) fn listed_topics(streams: &[Arc<StreamView>]) -> BTreeMap<String, Topic> {
    let mut topics = topics_by_name(streams);
    topics.entry(internal::INTERNAL_TOPIC_NAME.to_owned()).or_insert_with(Topic::internal);
    topics
}

/// Returns all topics of `streams` by name, omitting aliases and names that are too long for Kafka.
pub(crate) fn topics_by_name(streams: &[Arc<StreamView>]) -> BTreeMap<String, Topic> {
    let mut topics = BTreeMap::new();
    for stream in streams {
        for topic in topics_for_stream(stream.clone()) {
            let name = topic.name();
            if name.len() > NAME_BYTES {
                continue;
            }
            match topics.entry(name) {
                Entry::Vacant(vacant) => {
                    vacant.insert(topic);
                }
                Entry::Occupied(mut occupied)
                    if topic.region_prefix_len() < occupied.get().region_prefix_len() =>
                {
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
            is_closed_incarnation: false,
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
            home: None,
            is_home_region: false,
            ordered_lane_origins: Vec::new(),
            regional_history: None,
            is_converting: false,
            write_revision: 0,
        })
    }

    fn resolve_name(streams: &[Arc<StreamView>], name: &str) -> Option<(u64, String)> {
        let find_stream = |name: &str| streams.iter().find(|stream| stream.name.as_str() == name).cloned();
        let topic = resolve_topic_name(name, find_stream)?;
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
        for unknown in
            ["", ".", "eu.", ".orders", "clicks", "mars.orders", "eu.eu.orders", "us.us.orders", "eu"]
        {
            assert_eq!(lookup(unknown), None, "{unknown}");
        }
    }

    fn find_topic(streams: &[Arc<StreamView>], name: &str) -> Option<Topic> {
        resolve_topic_name(name, |name| streams.iter().find(|stream| stream.name.as_str() == name).cloned())
    }

    #[test]
    fn aliases_are_read_only_and_unlisted_and_have_their_own_ids() {
        let streams = [stream(7, "orders")];
        let mut ids: BTreeSet<Uuid> = topics_by_name(&streams).values().map(Topic::id).collect();
        for (name, listed_name) in [
            ("us.orders", "orders"),
            ("us-v1.orders", "orders"),
            ("eu-v3.orders", "eu.orders"),
            ("ap.east-v1.orders", "ap.east.orders"),
        ] {
            let [alias, listed] = [name, listed_name].map(|name| find_topic(&streams, name).unwrap());
            assert_eq!((alias.name().as_str(), alias.is_writable_by_clients()), (name, false));
            assert_eq!((alias.lane(1), alias.leader_epoch()), (listed.lane(1), listed.leader_epoch()));
            assert_eq!(parse_topic_id(alias.id()), parse_topic_id(listed.id()));
            assert!(ids.insert(alias.id()) && !listed_topics(&streams).contains_key(name), "{name}");
        }
        for unknown in ["us-v2.orders", "us-v01.orders", "us-v1-v1.orders", "us.__consumer_offsets"] {
            assert_eq!(find_topic(&streams, unknown), None, "{unknown}");
        }
    }

    #[test]
    fn incarnation_name_keeps_its_id_and_lanes_after_restore() {
        let original = stream(7, "orders");
        let (mut restored, us) = (StreamView::clone(&original), &original.writer_regions[0]);
        restored.writer_regions.extend(WriterRegion::for_closed_incarnation(&us.region, us.origin));
        restored.writer_regions[0].origin.incarnation = Incarnation(2);
        let (before, after) = ([original], [Arc::new(restored)]);
        let identity = |streams: &[Arc<StreamView>], name: &str| {
            find_topic(streams, name).map(|topic| (topic.id(), topic.lane(0).unwrap())).unwrap()
        };
        assert_eq!(identity(&before, "us-v1.orders"), identity(&after, "us-v1.orders"));
        assert_ne!(identity(&before, "us.orders").0, identity(&after, "us.orders").0);
        for name in ["us.orders", "us-v2.orders"] {
            assert_eq!(identity(&after, name).1, identity(&after, "orders").1, "{name}");
        }
        assert_eq!(find_topic(&after, "us-v1-v1.orders"), None);
    }

    #[test]
    fn region_prefix_may_include_incarnation() {
        let us = RegionName::new("us").unwrap();
        let names = ["us.a", "us-v12.a.b", "us", "usa.b", "us-vip.a", "a.us.b"];
        assert_eq!(names.map(|name| has_region_prefix(name, &us)), [true, true, false, false, false, false]);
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
            Topic::for_local_region(stream(1, "orders")).unwrap().id(),
            Topic::for_local_region(stream(2, "orders")).unwrap().id()
        );
        assert_eq!((parse_topic_id(Uuid::nil()), parse_topic_id(Uuid::max())), (None, None));
        assert_eq!(Topic::for_origin(orders, Origin::first(RegionId(9))), None);
    }

    #[test]
    fn closed_incarnation_is_read_only_topic_with_new_id() {
        let original_topic = Topic::for_local_region(stream(7, "orders")).unwrap();
        let mut restored_stream = StreamView::clone(original_topic.stream());
        restored_stream.writer_regions.extend(WriterRegion::for_closed_incarnation(
            &original_topic.writer_region().region,
            original_topic.writer_region().origin,
        ));
        restored_stream.writer_regions[0].origin.incarnation = Incarnation(2);
        let closed_topic = topics_by_name(&[Arc::new(restored_stream)]).remove("us-v1.orders").unwrap();
        assert_eq!(
            (closed_topic.lane(1), closed_topic.is_writable_by_clients()),
            (original_topic.lane(1), false)
        );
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
        assert_eq!((topic.leader_epoch(), topic.is_writable_by_clients()), (3, false));
        let epoch_error_codes =
            [-1, 2, 3, 4].map(|epoch| topic.leader_epoch_error(epoch).map_or(0, |error| error.code()));
        assert_eq!(epoch_error_codes, [0, 74, 0, 75]);
    }
}
