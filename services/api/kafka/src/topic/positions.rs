//! Converts between a topic's offsets and the positions that groups, queues and trims store for a stream's lanes. The
//! two differ only for a home stream, whose topic combines the lanes of all its homes.

use std::collections::{BTreeMap, BTreeSet};

use meridian_types::{Cursor, Lane, Offset};
use meridian_wire::v1;

use crate::StreamView;

impl StreamView {
    /// Returns the stored lanes behind a topic's lane, with their positions for a reader at `offset`.
    pub(crate) fn stored_positions(&self, lane: Lane, offset: Offset) -> Vec<(Lane, Offset)> {
        let Some(home) = &self.home else { return vec![(lane, offset)] };
        let positions = home.lane_positions(lane.partition, offset).into_iter();
        positions.map(|(origin, position)| (Lane { origin, ..lane }, position)).collect()
    }

    /// Returns the stored lanes behind a topic's lane.
    pub(crate) fn stored_lanes(&self, lane: Lane) -> impl Iterator<Item = Lane> + use<> {
        self.stored_positions(lane, Offset::ZERO).into_iter().map(|(lane, _)| lane)
    }

    /// Returns the offset at which a reader with `cursor` continues in a topic's lane.
    pub(crate) fn topic_offset(&self, lane: Lane, cursor: &Cursor) -> Offset {
        match &self.home {
            Some(home) => {
                home.first_unread_offset(lane.partition, |span| cursor.next(span.origin, lane.partition))
            }
            None => cursor.next(lane.origin, lane.partition),
        }
    }

    /// Returns the topic offset of a stored event, or `None` if this node does not know it yet.
    pub(crate) fn event_offset(&self, stored_lane: Lane, offset: Offset) -> Option<Offset> {
        let Some(home) = &self.home else { return Some(offset) };
        home.stream_offset(stored_lane.partition, stored_lane.origin, offset)
    }

    /// Limits an offset that a client read in an earlier leader epoch to that epoch's end. Later offsets now belong to
    /// other events, which the client has not read.
    pub(crate) fn limit_to_epoch(&self, lane: Lane, offset: Offset, epoch: i32) -> Offset {
        let home_and_term = self.home.as_ref().zip(u16::try_from(epoch).ok());
        home_and_term
            .and_then(|(home, term)| home.end_of_term(lane.partition, term))
            .map_or(offset, |end| offset.min(end))
    }

    /// Converts a group's positions in the stored lanes to its offsets in the topics' lanes.
    pub(crate) fn topic_positions(
        &self,
        stored: BTreeMap<Lane, v1::CommittedLane>,
    ) -> BTreeMap<Lane, v1::CommittedLane> {
        let Some(home) = &self.home else { return stored };
        let mut cursor = Cursor::start(self.id);
        stored
            .iter()
            .for_each(|(lane, position)| cursor.set(lane.origin, lane.partition, Offset(position.next)));
        let (origins, lanes): (_, BTreeSet<Lane>) = (
            home.origins(),
            stored.keys().map(|lane| Lane { origin: home.view_origin(), ..*lane }).collect(),
        );
        let to_position = |lane: Lane| {
            let positions = origins.iter().filter_map(|origin| stored.get(&Lane { origin: *origin, ..lane }));
            let last_commit = positions.max_by_key(|position| position.committed_ms)?;
            Some((
                lane,
                v1::CommittedLane { next: self.topic_offset(lane, &cursor).0, ..last_commit.clone() },
            ))
        };
        lanes.into_iter().filter_map(to_position).collect()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use meridian_types::home::{Move, StreamHome};
    use meridian_types::{Partition, Timestamp};

    use super::*;
    use crate::fake::{FakeBackend, LOCAL_ORIGIN, REMOTE_ORIGIN};

    /// The home was moved by force at offset 10 of the old home.
    fn moved_stream() -> (StreamView, Lane) {
        let mut stream = StreamView::clone(&FakeBackend::default().create_stream("orders", 1));
        let (mut home, mut ends) = (StreamHome::new(REMOTE_ORIGIN, false), Cursor::start(stream.id));
        ends.set(REMOTE_ORIGIN, Partition(0), Offset(10));
        home.begin_move(Move { to: LOCAL_ORIGIN.region, is_forced: true });
        home.finish_move(LOCAL_ORIGIN, &ends, Timestamp(1));
        let lane = Lane { stream: stream.id, partition: Partition(0), origin: home.view_origin() };
        stream.home = Some(Arc::new(home));
        (stream, lane)
    }

    fn committed(positions: Vec<(Lane, Offset)>) -> BTreeMap<Lane, v1::CommittedLane> {
        let to_committed =
            |(lane, next): (Lane, Offset)| (lane, v1::CommittedLane { next: next.0, ..Default::default() });
        positions.into_iter().map(to_committed).collect()
    }

    #[test]
    fn committed_offset_is_fetched_unchanged() {
        let (stream, lane) = moved_stream();
        for offset in [0, 9, 10, 11, 500] {
            let stored = committed(stream.stored_positions(lane, Offset(offset)));
            assert_eq!(stream.topic_positions(stored)[&lane].next, offset);
        }
    }

    #[test]
    fn offset_past_a_forced_cut_resumes_at_the_cut() {
        let (stream, lane) = moved_stream();
        let stored = committed(vec![(Lane { origin: REMOTE_ORIGIN, ..lane }, Offset(14))]);
        assert_eq!(stream.topic_positions(stored)[&lane].next, 10);
        assert_eq!(
            [-1, 0, 1, 2].map(|epoch| stream.limit_to_epoch(lane, Offset(14), epoch).0),
            [14, 14, 10, 14]
        );
    }
}
