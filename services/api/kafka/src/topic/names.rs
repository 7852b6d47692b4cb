//! Streams as Kafka's clients know them. What this region writes of stream `orders` is topic `orders`, what region `eu` does is `eu.orders`, as
//! MirrorMaker 2 names it.
//!
//! A stream may itself be called `eu.orders`. Then that is what the name means, and eu's part of `orders` has no topic. Pure: [`super::find`]
//! asks the bus.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::sync::Arc;

use kafka_protocol::ResponseError;
use meridian_types::limits::NAME_BYTES;
use meridian_types::{Lane, Origin, Partition, RegionName, StreamId, StreamName};
use uuid::Uuid;

use super::internal;
use crate::{Names, StreamView, Writer};

/// A topic: the lanes of a stream that one region writes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Topic {
    stream: Arc<StreamView>,
    /// Which of the stream's writers; this region is the first.
    writer: usize,
}

impl Topic {
    /// What this region writes of a stream.
    pub(crate) fn own(stream: Arc<StreamView>) -> Option<Self> {
        Self::written(stream, |_| true)
    }

    /// The topic for one origin's lanes of a stream. `None` if the stream has no such origin.
    pub(crate) fn of(stream: Arc<StreamView>, origin: Origin) -> Option<Self> {
        Self::written(stream, |writer| writer.origin == origin)
    }

    /// See [`internal`].
    fn internal() -> Self {
        Self { stream: internal::stream(), writer: 0 }
    }

    /// Whether it is that one, which the bus knows nothing of.
    pub(crate) fn is_internal(&self) -> bool {
        self.stream.id == internal::ID
    }

    /// Whether tools and clients are to pass over it, unless they are asked for it.
    pub(crate) fn is_hidden(&self) -> bool {
        self.is_internal() || self.stream.name.as_str() == internal::PRESETS
    }

    fn written(stream: Arc<StreamView>, by: impl Fn(&Writer) -> bool) -> Option<Self> {
        let writer = stream.writers.iter().position(by)?;
        Some(Self { stream, writer })
    }

    /// The stream that it is of.
    pub(crate) fn stream(&self) -> &Arc<StreamView> {
        &self.stream
    }

    /// Who writes it.
    pub(crate) fn writer(&self) -> &Writer {
        &self.stream.writers[self.writer]
    }

    /// Whether this region does: nobody can publish to the others here.
    pub(crate) fn is_own(&self) -> bool {
        self.writer == 0 && !self.is_internal()
    }

    /// Its name for Kafka's clients.
    pub(crate) fn name(&self) -> String {
        let stream = &self.stream.name;
        if self.writer == 0 { stream.to_string() } else { written_in(&self.writer().region, stream) }
    }

    /// Its id for Kafka's clients. Whoever writes on after a restore has another one, and so has a stream that was made anew.
    pub(crate) fn id(&self) -> Uuid {
        let stream = u128::from(self.stream.id.0) << 32;
        // A client that still has the id of `orders` from before a restore must not take the closed lanes for that topic.
        let mark = if self.writer().is_closed { CLOSED_MARK } else { MARK };
        Uuid::from_u128((mark << 96) | stream | u128::from(self.writer().origin.to_u32()))
    }

    /// The leader epoch of all its partitions: how often its region was founded. Elections within lose nothing, so clients need not know of them.
    pub(crate) fn epoch(&self) -> i32 {
        i32::from(self.writer().origin.incarnation.0)
    }

    /// Why a client that takes this for the leader epoch is to ask for the topic's metadata anew. −1: it has none.
    pub(crate) fn fenced(&self, epoch: i32) -> Option<ResponseError> {
        let now = self.epoch();
        if epoch < 0 || epoch == now {
            None
        } else if epoch < now {
            Some(ResponseError::FencedLeaderEpoch)
        } else {
            Some(ResponseError::UnknownLeaderEpoch)
        }
    }

    /// The lane that is a partition of it. None: it has no such partition.
    pub(crate) fn lane(&self, partition: i32) -> Option<Lane> {
        let partition =
            u32::try_from(partition).ok().filter(|&partition| partition < self.stream.partitions)?;
        Some(Lane { stream: self.stream.id, partition: Partition(partition), origin: self.writer().origin })
    }

    /// How much of its name says whose it is. Of two topics of one name that with less is meant.
    fn prefix(&self) -> usize {
        if self.is_own() { 0 } else { self.writer().region.as_str().len() }
    }
}

/// The name of what another region writes of a stream.
fn written_in(region: &RegionName, stream: &StreamName) -> String {
    [region.as_str(), stream.as_str()].join(".")
}

/// The first bytes of each topic id. Never 0, as Kafka keeps the lowest ids for itself.
const MARK: u128 = 0x6d65_7231;
/// The same for topics of closed incarnations.
const CLOSED_MARK: u128 = 0x6d65_7232;

/// What [`Topic::id`] was made of; none: it is of another cluster's making.
pub(crate) fn read_id(id: Uuid) -> Option<(StreamId, Origin)> {
    let id = id.as_u128();
    matches!(id >> 96, MARK | CLOSED_MARK).then(|| (StreamId((id >> 32) as u64), Origin::from_u32(id as u32)))
}

/// The topic that a name means among the streams that are known.
pub(crate) fn meant(name: &str, known: impl Fn(&str) -> Option<Arc<StreamView>>) -> Option<Topic> {
    let others = || {
        name.match_indices('.').find_map(|(dot, _)| {
            let (region, stream) = (&name[..dot], &name[dot + 1..]);
            Topic::written(known(stream)?, |writer| writer.region.as_str() == region)
                .filter(|topic| !topic.is_own())
        })
    };
    known(name)
        .and_then(Topic::own)
        .or_else(others)
        .or_else(|| (name == internal::NAME).then(Topic::internal))
}

/// The names of [`listed`] alone, in no order, and some perhaps twice.
pub(crate) fn of(seen: &Names) -> impl Iterator<Item = String> {
    let all = seen.streams.iter().flat_map(|stream| {
        let others = seen.other_regions.iter().map(|region| written_in(region, stream));
        others.chain([stream.to_string()])
    });
    all.filter(|name| name.len() <= NAME_BYTES).chain([internal::NAME.to_owned()])
}

/// What a client is told that asks for all topics: [`all`], and the internal one.
pub(crate) fn listed(streams: &[Arc<StreamView>]) -> BTreeMap<String, Topic> {
    let mut topics = all(streams);
    topics.entry(internal::NAME.to_owned()).or_insert_with(Topic::internal);
    topics
}

/// All topics of some streams, by name. Those whose names would be too long for Kafka are left out.
pub(crate) fn all(streams: &[Arc<StreamView>]) -> BTreeMap<String, Topic> {
    let mut topics = BTreeMap::new();
    for stream in streams {
        for writer in 0..stream.writers.len() {
            let topic = Topic { stream: stream.clone(), writer };
            let name = topic.name();
            if name.len() > NAME_BYTES {
                continue;
            }
            match topics.entry(name) {
                Entry::Vacant(free) => {
                    free.insert(topic);
                }
                Entry::Occupied(mut taken) if topic.prefix() < taken.get().prefix() => {
                    taken.insert(topic);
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

    /// A stream as region `us` sees it, with `eu` founded for the third time.
    fn stream(id: u64, name: &str) -> Arc<StreamView> {
        let writer = |region: u16, name: &str, incarnation: u16| Writer {
            region: RegionName::new(name).unwrap(),
            origin: Origin { region: RegionId(region), incarnation: Incarnation(incarnation) },
            is_closed: false,
        };
        Arc::new(StreamView {
            id: StreamId(id),
            name: StreamName::new(name).unwrap(),
            partitions: 4,
            writers: vec![writer(1, "us", 1), writer(3, "ap.east", 1), writer(2, "eu", 3)],
            leaders: vec![None; 4],
            rules: crate::TopicRules::default(),
        })
    }

    fn found(streams: &[Arc<StreamView>], name: &str) -> Option<(u64, String)> {
        let known = |name: &str| streams.iter().find(|stream| stream.name.as_str() == name).cloned();
        let topic = meant(name, known)?;
        assert_eq!(topic.name(), name);
        Some((topic.stream().id.0, topic.writer().region.to_string()))
    }

    #[test]
    fn a_name_says_whose_lanes_are_meant() {
        let streams = [stream(7, "orders"), stream(8, "web.clicks")];
        let found = |name| found(&streams, name);
        assert_eq!(found("orders"), Some((7, "us".into())));
        assert_eq!(found("eu.orders"), Some((7, "eu".into())));
        assert_eq!(found("ap.east.orders"), Some((7, "ap.east".into())));
        assert_eq!(found("eu.web.clicks"), Some((8, "eu".into())));
        for unknown in ["", ".", "eu.", ".orders", "clicks", "mars.orders", "eu.eu.orders", "us.orders", "eu"]
        {
            assert_eq!(found(unknown), None, "{unknown}");
        }
    }

    #[test]
    fn a_stream_keeps_its_name_where_a_region_writes_another_under_it() {
        let streams = [stream(7, "orders"), stream(9, "eu.orders")];
        assert_eq!(found(&streams, "eu.orders"), Some((9, "us".into())));
        let all = all(&streams);
        let names: Vec<&str> = all.keys().map(String::as_str).collect();
        assert_eq!(names, ["ap.east.eu.orders", "ap.east.orders", "eu.eu.orders", "eu.orders", "orders"]);
        for (name, topic) in &all {
            assert_eq!(found(&streams, name), Some((topic.stream().id.0, topic.writer().region.to_string())));
        }
    }

    #[test]
    fn a_topic_has_a_name_that_kafka_takes_or_is_not_listed() {
        let longest = "x".repeat(NAME_BYTES);
        let all = all(&[stream(7, &longest)]);
        assert_eq!(all.keys().collect::<Vec<_>>(), [&longest]);
    }

    #[test]
    fn an_id_leads_back_to_the_stream_and_its_writer() {
        let orders = stream(u64::MAX, "orders");
        for writer in &orders.writers {
            let topic = Topic::of(orders.clone(), writer.origin).unwrap();
            assert_eq!(read_id(topic.id()), Some((orders.id, writer.origin)));
        }
        assert_ne!(
            Topic::own(stream(1, "orders")).unwrap().id(),
            Topic::own(stream(2, "orders")).unwrap().id()
        );
        assert_eq!((read_id(Uuid::nil()), read_id(Uuid::max())), (None, None));
        assert_eq!(Topic::of(orders, Origin::first(RegionId(9))), None);
    }

    #[test]
    fn what_a_region_wrote_before_a_restore_is_a_read_only_topic_with_a_new_id() {
        let before = Topic::own(stream(7, "orders")).unwrap();
        let mut restored = StreamView::clone(before.stream());
        restored.writers.extend(Writer::closed(&before.writer().region, before.writer().origin));
        restored.writers[0].origin.incarnation = Incarnation(2);
        let closed = all(&[Arc::new(restored)]).remove("us-v1.orders").unwrap();
        assert_eq!((closed.lane(1), closed.is_own()), (before.lane(1), false));
        assert_ne!(closed.id(), before.id());
        assert_eq!(read_id(closed.id()), read_id(before.id()));
    }

    #[test]
    fn a_partition_is_a_lane_of_the_writer() {
        let orders = stream(7, "orders");
        let topic = Topic::of(orders.clone(), orders.writers[2].origin).unwrap();
        let lane = Lane { stream: StreamId(7), partition: Partition(3), origin: orders.writers[2].origin };
        assert_eq!((topic.lane(3), topic.lane(4), topic.lane(-1)), (Some(lane), None, None));
        assert_eq!((topic.epoch(), topic.is_own()), (3, false));
        let fenced = [-1, 2, 3, 4].map(|epoch| topic.fenced(epoch).map_or(0, |error| error.code()));
        assert_eq!(fenced, [0, 74, 0, 75]);
    }
}
