//! Tracks which origins a group reads, and so which lanes count as its lag. It never affects delivery.
//!
//! Meridian's clients read all origins. Kafka clients see each origin as a topic, and may read only some of them.

use std::collections::BTreeSet;

use meridian_types::{Lane, Origin};
use meridian_wire::{parse_origin, v1};

use crate::content_key::client_metadata;

/// Selects lanes by their origin. An empty set matches all lanes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct OriginFilter(pub BTreeSet<Origin>);

impl OriginFilter {
    pub fn from_wire<'a>(origins: impl IntoIterator<Item = &'a v1::Origin>) -> Self {
        Self(origins.into_iter().filter_map(|origin| parse_origin(Some(origin)).ok()).collect())
    }

    pub fn to_wire(&self) -> Vec<v1::Origin> {
        self.0.iter().copied().map(v1::Origin::from).collect()
    }

    /// Later incarnations match too, because a topic's name passes to them when their region is restored.
    pub fn matches(&self, lane: Lane) -> bool {
        self.0.is_empty()
            || self.0.iter().any(|origin| origin.region == lane.origin.region && *origin <= lane.origin)
    }
}

/// A request that shows which origins a group reads.
#[derive(Clone, Debug)]
pub enum Reader {
    /// A member or worker that reads all origins.
    Native,
    /// The members of a Kafka group. Their origins are empty if unknown, as after a coordinator failover.
    KafkaMembers(OriginFilter),
    /// A Kafka client that commits to a group without members.
    KafkaStandalone,
    /// One member of a share group, which may fetch only some of the group's topics.
    ShareMember(OriginFilter),
}

/// Returns a group's new subscription, or `None` if `reader` does not change it. `committed` returns the origins for
/// which the group has offsets.
pub fn changed_subscription(
    current: Option<&OriginFilter>,
    reader: Reader,
    committed: impl FnOnce() -> OriginFilter,
) -> Option<OriginFilter> {
    let is_restricted = current.is_some_and(|current| !current.0.is_empty());
    let new = match reader {
        Reader::Native => return is_restricted.then(OriginFilter::default),
        Reader::KafkaMembers(origins) if is_restricted || !origins.0.is_empty() => origins,
        Reader::KafkaMembers(_) | Reader::KafkaStandalone => committed(),
        Reader::ShareMember(origins) => match current {
            None => origins,
            Some(current) if is_restricted => OriginFilter(&current.0 | &origins.0),
            // A native worker shares the queue.
            Some(_) => return None,
        },
    };
    (!new.0.is_empty() && current != Some(&new)).then_some(new)
}

/// Whether the Kafka listener wrote all of a group's notes, as a leader epoch or a negative offset shows. This identifies
/// a Kafka group of release 0.3.0, which stored no subscription.
pub fn are_kafka_notes<'a>(notes: impl IntoIterator<Item = &'a str>) -> bool {
    notes.into_iter().all(|note| client_metadata(note).len() < note.len())
}

#[cfg(test)]
mod tests {
    use meridian_types::{Incarnation, RegionId};

    use super::Reader::{KafkaMembers, KafkaStandalone, Native, ShareMember};
    use super::*;

    fn regions(ids: &[u16]) -> OriginFilter {
        OriginFilter(ids.iter().map(|id| Origin::first(RegionId(*id))).collect())
    }

    #[test]
    fn subscription_follows_the_readers() {
        let some = |ids: &[u16]| Some(regions(ids));
        for (current, reader, expected) in [
            (None, Native, None),
            (some(&[1]), Native, some(&[])),
            (some(&[]), KafkaMembers(regions(&[1])), some(&[1])),
            (some(&[1, 2]), KafkaMembers(regions(&[1])), some(&[1])),
            (some(&[1]), KafkaMembers(regions(&[1])), None),
            (some(&[1]), KafkaMembers(regions(&[])), None),
            (None, KafkaMembers(regions(&[])), some(&[3])),
            (some(&[1]), KafkaStandalone, some(&[3])),
            (None, ShareMember(regions(&[1])), some(&[1])),
            (some(&[1]), ShareMember(regions(&[2])), some(&[1, 2])),
            (some(&[]), ShareMember(regions(&[2])), None),
        ] {
            let changed = changed_subscription(current.as_ref(), reader.clone(), || regions(&[3]));
            assert_eq!(changed, expected, "{current:?}, {reader:?}");
        }
    }

    #[test]
    fn leader_epochs_identify_a_kafka_group() {
        assert!(are_kafka_notes(["\u{1}0\u{1}", "\u{1}7\u{1}metadata"]));
        assert!(!are_kafka_notes(["\u{1}0\u{1}", ""]));
        assert!(!are_kafka_notes(["metadata"]));
    }

    #[test]
    fn filter_follows_a_topic_through_a_restore() {
        let origin = |region, number| Origin { region: RegionId(region), incarnation: Incarnation(number) };
        let filter = OriginFilter([origin(1, 2)].into());
        let origins = [origin(1, 1), origin(1, 2), origin(1, 3), origin(2, 2)];
        assert_eq!(
            origins.map(|origin| filter.matches(Lane { origin, ..Lane::default() })),
            [false, true, true, false]
        );
    }
}
