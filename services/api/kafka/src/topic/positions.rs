//! Converts between Kafka topic offsets and lane offsets, which groups, queues and trims store. The two differ for a
//! home stream or an ordered stream, whose topic combines the lanes of several regions.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use meridian_types::home::StreamHome;
use meridian_types::{Cursor, Lane, Offset};
use meridian_wire::{ApiError, Reason, v1};

use crate::{Caller, StreamView, WriterRegion};

impl StreamView {
    pub(crate) fn is_ordered(&self) -> bool {
        !self.ordered_lane_origins.is_empty()
    }

    /// Returns the writers that have a listed topic.
    pub(crate) fn listed_writers(&self) -> &[WriterRegion] {
        if self.home.is_some() { &self.writer_regions[..1] } else { &self.writer_regions }
    }

    /// Returns the regional history if `epoch` is a leader epoch from before the stream was converted.
    fn history_after_epoch(&self, epoch: i32) -> Option<&StreamHome> {
        let history = self.regional_history.as_deref()?;
        (1..=i32::from(history.regional_segments().next()?.term)).contains(&epoch).then_some(history)
    }

    /// If an offset from leader epoch `epoch` means another event in `view` than it did before the stream's conversion,
    /// returns the lane to which it referred, and that lane's end at the conversion.
    pub(crate) fn renumbered_lane(&self, view: Lane, epoch: i32) -> Option<(Lane, Offset)> {
        let (history, origin) = (self.history_after_epoch(epoch)?, self.writer_regions.get(1)?.origin);
        (StreamHome::is_view_origin(view.origin) && history.is_renumbered(view.partition, origin))
            .then(|| (Lane { origin, ..view }, history.regional_end(view.partition, origin)))
    }

    /// Like [`Self::stored_lane_offsets`], for an offset that a client has read in leader epoch `epoch`.
    pub(crate) async fn committed_lane_offsets(
        &self,
        caller: &impl Caller,
        lane: Lane,
        offset: Offset,
        epoch: i32,
    ) -> Result<Vec<(Lane, Offset)>, ApiError> {
        if let Some((stored, end)) = self.renumbered_lane(lane, epoch) {
            return Ok(vec![(stored, offset.min(end))]);
        }
        self.stored_lane_offsets(caller, lane, self.clamp_offset_to_epoch_end(lane, offset, epoch)).await
    }

    /// Returns the stored lanes that make up a topic's lane, each with the next offset for a reader at topic offset
    /// `offset`.
    pub(crate) async fn stored_lane_offsets(
        &self,
        caller: &impl Caller,
        lane: Lane,
        offset: Offset,
    ) -> Result<Vec<(Lane, Offset)>, ApiError> {
        if self.is_converting && self.home.is_none() {
            // The offset may come from a node that has finished the conversion.
            return Err(ApiError::new(
                Reason::NotLeader,
                format!("stream {} is being converted; try again", self.name),
            ));
        }
        if !StreamHome::is_view_origin(lane.origin) {
            return Ok(vec![(lane, offset)]);
        }
        let cursor = caller.cursor_at(lane, offset).await?;
        Ok(self.stored_lanes(lane).map(|lane| (lane, cursor.next(lane.origin, lane.partition))).collect())
    }

    /// Returns the stored lanes that make up a topic's lane. A home stream or an ordered stream can have several.
    pub(crate) fn stored_lanes(&self, lane: Lane) -> impl Iterator<Item = Lane> + use<> {
        let origins: BTreeSet<_> =
            match self.home.as_ref().filter(|_| StreamHome::is_view_origin(lane.origin)) {
                Some(home) => {
                    home.origins().into_iter().chain(self.ordered_lane_origins.iter().copied()).collect()
                }
                None => BTreeSet::from([lane.origin]),
            };
        origins.into_iter().map(move |origin| Lane { origin, ..lane })
    }

    /// Returns the offset at which a reader with `cursor` continues in a topic's lane.
    pub(crate) async fn topic_offset(
        &self,
        caller: &impl Caller,
        lane: Lane,
        cursor: &Cursor,
    ) -> Result<Offset, ApiError> {
        match StreamHome::is_view_origin(lane.origin) {
            true => caller.first_unread_offset(lane, cursor).await,
            false => Ok(cursor.next(lane.origin, lane.partition)),
        }
    }

    /// Returns the topic offset of a stored event, or `None` if this node does not know it yet.
    pub(crate) async fn event_topic_offset(
        &self,
        caller: &impl Caller,
        stored_lane: Lane,
        offset: Offset,
    ) -> Option<Offset> {
        match &self.home {
            Some(_) => caller.stream_offset(stored_lane, offset).await,
            None => Some(offset),
        }
    }

    /// Limits an offset that a client read in an earlier leader epoch (an earlier term of the stream's home) to that
    /// epoch's end. Offsets past that end are now unused, or hold events that the client has not read.
    pub(crate) fn clamp_offset_to_epoch_end(&self, lane: Lane, offset: Offset, epoch: i32) -> Offset {
        if !StreamHome::is_view_origin(lane.origin) || self.history_after_epoch(epoch).is_some() {
            return offset;
        }
        let home_and_term = self.home.as_ref().zip(u16::try_from(epoch).ok());
        home_and_term
            .and_then(|(home, term)| home.end_of_term(lane.partition, term))
            .map_or(offset, |end| offset.min(end))
    }

    /// A conversion can put lanes that a group has never read before its own. It starts at their first retained events,
    /// because an earlier offset would trigger the client's `auto.offset.reset`.
    async fn start_new_lanes_at_retained_events(
        self: &Arc<Self>,
        caller: &impl Caller,
        cursor: &mut Cursor,
    ) -> Result<(), ApiError> {
        let Some(history) = &self.regional_history else { return Ok(()) };
        let mut regional_ends = BTreeMap::new();
        for (lane, _) in cursor.lanes() {
            let spans = history.spans(lane.partition).filter(|span| span.lane_start < span.lane_end);
            for span in spans.take_while(|span| !cursor.has(span.origin, lane.partition)) {
                regional_ends.insert(
                    Lane { origin: span.origin, ..lane },
                    history.regional_end(lane.partition, span.origin),
                );
            }
        }
        if !regional_ends.is_empty() {
            for extent in caller.lane_offsets(self, None).await? {
                if let Some(end) = regional_ends.get(&extent.lane) {
                    cursor.set(extent.lane.origin, extent.lane.partition, extent.start_offset.min(*end));
                }
            }
        }
        Ok(())
    }

    /// Converts a group's positions in the stored lanes to its offsets in the topics' lanes.
    pub(crate) async fn topic_positions(
        self: &Arc<Self>,
        caller: &impl Caller,
        stored: BTreeMap<Lane, v1::CommittedLane>,
    ) -> Result<BTreeMap<Lane, v1::CommittedLane>, ApiError> {
        let Some(home) = &self.home else { return Ok(stored) };
        let (mut cursor, mut positions) =
            (Cursor::start(self.id), BTreeMap::<Lane, v1::CommittedLane>::new());
        for (lane, position) in stored {
            cursor.set(lane.origin, lane.partition, Offset(position.next));
            if self.regional_history.is_some() {
                positions.insert(lane, position.clone());
            }
            let view = Lane { origin: home.view_origin(), ..lane };
            if self.stored_lanes(view).any(|stored_lane| stored_lane == lane) {
                let last_commit = positions.entry(view).or_default();
                if position.committed_ms >= last_commit.committed_ms {
                    *last_commit = position;
                }
            }
        }
        self.start_new_lanes_at_retained_events(caller, &mut cursor).await?;
        for (lane, position) in &mut positions {
            position.next = self.topic_offset(caller, *lane, &cursor).await?.0;
        }
        Ok(positions)
    }
}

#[cfg(test)]
mod tests {
    use meridian_types::home::Move;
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

    #[test]
    fn offset_past_a_forced_cut_resumes_at_the_cut() {
        let (stream, lane) = moved_stream();
        assert_eq!(
            [-1, 0, 1, 2].map(|epoch| stream.clamp_offset_to_epoch_end(lane, Offset(14), epoch).0),
            [14, 14, 10, 14]
        );
    }
}
