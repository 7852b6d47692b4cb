//! A synthetic `__consumer_offsets` topic, which Kafka tools and clients expect.
//!
//! The topic is always empty, because offsets are stored in native groups. Its lane must never be passed to the
//! backend.

use std::sync::{Arc, LazyLock};

use meridian_types::{
    Lane, Offset, Origin, Partition, RegionId, RegionName, StreamId, StreamName, Timestamp,
};
use meridian_wire::ApiError;

use crate::{Caller, Extent, Given, StreamView, TopicRules, Wanted, Writer};

/// Name of the internal topic. A real stream with this name takes precedence.
pub(crate) const NAME: &str = "__consumer_offsets";
/// The empty stream whose placeholder queues store the settings of share groups below feature level 13.
pub(crate) const PRESETS: &str = "__share_group_state";
/// Stream id of the internal topic. No real stream has this id.
pub(crate) const ID: StreamId = StreamId(0);
/// The internal topic's only lane.
pub(super) const LANE: Lane =
    Lane { stream: ID, partition: Partition(0), origin: Origin::first(RegionId(0)) };
/// Error message for attempts to modify the internal topic.
pub(crate) const ONLY_READ: &str = "topic __consumer_offsets is internal and read-only; change offsets by committing them, or with \
 `meridian group reset`";

/// Returns the synthetic stream behind the internal topic.
pub(super) fn stream() -> Arc<StreamView> {
    static STREAM: LazyLock<Arc<StreamView>> = LazyLock::new(|| {
        let name = StreamName::new(NAME).expect("the internal topic name is a valid stream name");
        let region = RegionName::new("nowhere").expect("the placeholder is a valid region name");
        let writers = vec![Writer { region, origin: LANE.origin, is_closed: false }];
        Arc::new(StreamView {
            id: ID,
            name,
            partitions: 1,
            writers,
            leaders: vec![None],
            rules: TopicRules::default(),
        })
    });
    Arc::clone(&STREAM)
}

/// Like [`Caller::extents`], but also handles the internal topic.
///
/// # Errors
/// As [`Caller::extents`].
pub(crate) async fn extents<C: Caller>(
    caller: &C,
    stream: &Arc<StreamView>,
    since: Option<Timestamp>,
) -> Result<Vec<Extent>, ApiError> {
    if stream.id != ID {
        return caller.extents(stream, since).await;
    }
    Ok(vec![Extent {
        lane: LANE,
        start: Offset::ZERO,
        end: Offset::ZERO,
        stable: Offset::ZERO,
        at: None,
        bytes: 0,
    }])
}

/// Like [`Caller::read`], but also handles the internal topic's lane.
pub(crate) async fn read<C: Caller>(caller: &C, wanted: Vec<Wanted>) -> Vec<Result<Given, ApiError>> {
    let places: Vec<usize> = (0..wanted.len()).filter(|at| wanted[*at].lane == LANE).collect();
    let mut given = caller.read(of_the_bus(wanted)).await;
    for at in places {
        let (start, end, stable) = (Offset::ZERO, Offset::ZERO, Offset::ZERO);
        let nothing = Given {
            batches: Vec::new(),
            start,
            end,
            stable,
            aborted: Vec::new(),
            transactions: Vec::new(),
            held: Box::new(()),
        };
        given.insert(at, Ok(nothing));
    }
    given
}

/// Removes requests for the internal lane, which never has events.
pub(crate) fn of_the_bus(mut wanted: Vec<Wanted>) -> Vec<Wanted> {
    wanted.retain(|one| one.lane != LANE);
    wanted
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fake::{FakeBus, HERE, batch};
    use crate::topic::find;

    #[tokio::test]
    async fn it_is_empty_among_lanes_that_are_not() {
        let bus = FakeBus::default();
        let orders = Lane { stream: bus.stream("orders", 1).id, partition: Partition(0), origin: HERE };
        bus.append(orders, batch(&["a", "b"])).unwrap();
        let wanted = |lane| Wanted { lane, from: Offset::ZERO, bytes: 1, only_stable: false };
        let given = read(&bus.caller(), [LANE, orders, LANE].map(wanted).to_vec()).await;
        assert_eq!(given.into_iter().map(|given| given.unwrap().end.0).collect::<Vec<_>>(), [0, 2, 0]);
        let extents = extents(&bus.caller(), &stream(), None).await.unwrap();
        assert_eq!((extents.len(), extents[0].end), (1, Offset::ZERO));
    }

    #[tokio::test]
    async fn a_stream_of_its_name_takes_its_place() {
        let bus = FakeBus::default();
        let made_up = find::by_name(&bus.caller(), NAME).await.unwrap();
        assert!(made_up.is_internal() && !made_up.is_own());
        assert_eq!(find::by_id(&bus.caller(), made_up.id()).unwrap().name(), NAME);
        bus.stream(NAME, 2);
        assert!(find::by_name(&bus.caller(), NAME).await.unwrap().is_own());
        assert_eq!(find::by_id(&bus.caller(), made_up.id()), None);
    }
}
