//! The part of a subscription that reads a home stream. It reads the lanes in the stream's order, and follows moves of
//! the home.

use std::sync::Arc;

use meridian_reads::lane_read::LaneBatch;
use meridian_reads::visibility::{quarantine_end, started_domain};
use meridian_types::home::{Span, StreamHome};
use meridian_types::mutant::NodeMutant;
use meridian_types::{Cursor, Lane, Offset, Partition, ShardId};
use meridian_wire::{ApiError, Reason};

use super::Subscription;
use crate::late_events::resolve_late_batches;
use crate::subscribe::home_order::{
    first_event_read_past_cut, is_cursor_from_newer_home, next_readable_lane_range, truncate_batches_at,
};

/// A subscription's state for reading a home stream in order.
pub(super) struct HomeStreamReadState {
    pub home: Arc<StreamHome>,
    /// Whether each partition's events are delivered in the stream's order. False for a work queue, which orders the
    /// events itself.
    pub delivers_in_order: bool,
    /// Whether partitions were added, so that a key's events can be in several of them.
    pub has_added_partitions: bool,
    /// The number of segments (runs of one origin's events in the stream's order) that the reader is known to have
    /// finished in all of its partitions.
    pub finished_segment_count: usize,
    /// Whether the reader's cursor comes from a home move that this node has not applied yet. The reader must then wait
    /// for this node to catch up.
    pub reader_knows_newer_home: bool,
    /// The shards for which [`Subscription::expect_unconfirmed_events`] has run since the last move.
    pub shards_with_expected_ends: Vec<ShardId>,
}

impl Subscription {
    /// Reloads the stream's home from the catalog, and updates the lanes to read if the home has moved.
    ///
    /// # Errors
    /// BAD_CURSOR if the reader has read past a forced cut.
    pub(super) fn refresh_home(&mut self) -> Result<(), ApiError> {
        let Some(state) = &mut self.home_state else { return Ok(()) };
        let catalog = self.gateway.catalog().state();
        let (Some(home), Some(row)) = (catalog.homes().get(self.stream), catalog.stream(self.stream)) else {
            return Ok(());
        };
        state.has_added_partitions = !row.past_partition_counts.is_empty();
        if home.revision != state.home.revision {
            state.home = home.clone();
            state.shards_with_expected_ends.clear();
            self.restart_merge();
            self.update_lanes(row);
            self.plan.resume_paused_lanes();
            self.plan.requeue_lagging_lanes();
            return self.check_cursor_not_past_cut();
        }
        Ok(())
    }

    /// Starts at a position that was computed for each lane separately, after moving it to a point in the stream's order.
    pub(super) fn start_in_stream_order(&mut self, mut cursor: Cursor) {
        let catalog = self.gateway.catalog().state();
        if let Some(state) = self.home_state.as_mut().filter(|state| state.delivers_in_order)
            && let Some(home) = catalog.homes().get(self.stream)
        {
            // The home may have moved while the position was looked up.
            state.home = home.clone();
            cursor = home.longest_prefix(&cursor);
        }
        self.plan.start_at(cursor);
    }

    /// Checks that the reader's start cursor in a home stream is not past the cut of a forced move.
    ///
    /// # Errors
    /// Same as [`Subscription::refresh_home`].
    pub(super) async fn check_start_in_home_order(&mut self) -> Result<(), ApiError> {
        let Some(state) = self.home_state.as_mut().filter(|state| state.delivers_in_order) else {
            return Ok(());
        };
        if first_event_read_past_cut(&state.home, self.plan.cursor()).is_some() {
            // Update the catalog first, because the cursor may come from a node that has applied more home moves than
            // this one. If the update fails, assume that it does until the cursor is checked.
            state.reader_knows_newer_home =
                self.gateway.catalog().read_barrier_failing_on_outage().await.is_err();
            self.refresh_home()?;
        }
        self.check_cursor_not_past_cut()
    }

    /// Fails if the reader has read past the cut of a forced home move, and so has received events that are now late
    /// events. A group member continues instead, because it cannot choose its position. The member still receives every
    /// event once.
    fn check_cursor_not_past_cut(&mut self) -> Result<(), ApiError> {
        let Some(HomeStreamReadState { home, delivers_in_order: true, reader_knows_newer_home, .. }) =
            &mut self.home_state
        else {
            return Ok(());
        };
        let (catalog, may_be_stale) = (self.gateway.catalog().state(), *reader_knows_newer_home);
        // No reader passes the cut of a failover domain, so such a cursor comes from after a failback.
        let is_after_failback = may_be_stale
            && started_domain(&catalog, self.stream).is_some()
            && self.plan.cursor().lanes().any(|(lane, next)| {
                lane.origin != home.origin && next > home.ordered_end(lane.partition, lane.origin)
            });
        *reader_knows_newer_home =
            is_after_failback || is_cursor_from_newer_home(home, self.plan.cursor(), may_be_stale);
        if *reader_knows_newer_home || NodeMutant::ReaderNotToldOfCut.is_enabled() {
            return Ok(());
        }
        let Some((lane, cut)) = first_event_read_past_cut(home, self.plan.cursor()) else { return Ok(()) };
        if quarantine_end(&catalog, lane, cut).is_some() {
            return Ok(());
        }
        let (stream, partition) = (&self.stream_row.name, lane.partition);
        let region = catalog.origin_name(lane.origin);
        if self.partition_count_at_assignment > 0 {
            tracing::warn!(%stream, %partition, region, %cut, "a consumer group read past a forced move of the stream's home, so it received some events earlier than other readers do");
            return Ok(());
        }
        let cursor = home.longest_prefix(self.plan.cursor());
        let message = format!(
            "this reader is past a forced move of the home of stream {stream}: it received events of region {region} \
             from offset {cut} of partition {partition}, which other readers receive later, marked as late. To continue \
             in the same order as they do, resume from cursor {cursor}"
        );
        Err(ApiError::new(Reason::BadCursor, message).with("cursor", cursor))
    }

    /// Pauses a lane of a home stream if earlier events in other lanes must be delivered first, or if the home is
    /// moving. Returns whether the lane was paused.
    pub(super) fn pause_lane_for_home_order(&mut self, lane: Lane) -> bool {
        if self.home_state.is_none() || self.next_readable_lane_range(lane).is_some() {
            return false;
        }
        self.plan.pause_lane(lane);
        if self.home_state.as_ref().is_some_and(|state| {
            state.home.pauses_readers()
                || (state.reader_knows_newer_home
                    && started_domain(&self.gateway.catalog().state(), self.stream).is_some())
        }) {
            self.plan.mark_lane_lagging(lane);
        }
        true
    }

    /// Returns the end of the quarantined range in which the reader is, if there is one.
    pub(super) fn quarantine_end_at_cursor(&self, lane: Lane) -> Option<Offset> {
        let home = &self.home_state.as_ref().filter(|state| !state.home.segments.is_empty())?.home;
        let next = self.plan.cursor().next(lane.origin, lane.partition);
        // The catalog can be newer than `home`.
        quarantine_end(&self.gateway.catalog().state(), lane, next)
            .filter(|end| *end <= home.ordered_end(lane.partition, lane.origin))
    }

    /// Keeps the reader of a failover domain from catching up before it has the events that the lane's shard stored at its
    /// first read. They may be acknowledged, although this node lacks their receipts.
    async fn expect_unconfirmed_events(&mut self, lane: Lane) -> Result<(), ApiError> {
        let (Some(state), Some(shard)) = (&mut self.home_state, self.plan.shard(lane)) else { return Ok(()) };
        if lane.origin != state.home.origin || state.shards_with_expected_ends.contains(&shard) {
            return Ok(());
        }
        if started_domain(&self.gateway.catalog().state(), self.stream).is_some() {
            for extent in self.gateway.reads().expected_lane_extents(self.stream, [shard]).await? {
                self.plan.expect_end(extent.lane, extent.end_offset);
            }
        }
        state.shards_with_expected_ends.push(shard);
        Ok(())
    }

    fn next_readable_lane_range(&mut self, lane: Lane) -> Option<Span> {
        let ignores_lag = NodeMutant::LaggingNodeDelivers.is_enabled();
        let state = self.home_state.as_mut().filter(|state| !state.reader_knows_newer_home || ignores_lag)?;
        let own_partition = state.delivers_in_order.then_some(lane.partition);
        let span = next_readable_lane_range(&state.home, self.plan.cursor(), lane, own_partition)?;
        if state.delivers_in_order
            && state.has_added_partitions
            && span.segment_index > state.finished_segment_count
        {
            next_readable_lane_range(
                &state.home,
                self.plan.cursor(),
                lane,
                self.plan.partitions(lane.origin).map(Partition),
            )?;
            state.finished_segment_count = span.segment_index;
        }
        Some(span)
    }

    /// Limits the batches read from a home stream to the range that the reader may receive next, and prepares late
    /// events. Returns the end offset to report, or `None` if the lane must now wait.
    ///
    /// # Errors
    /// Same as [`Subscription::refresh_home`] and [`resolve_late_batches`].
    pub(super) async fn restrict_to_home_order(
        &mut self,
        lane: Lane,
        batches: &mut Vec<LaneBatch>,
        end: Offset,
    ) -> Result<Option<Offset>, ApiError> {
        // The home may have moved during the read.
        self.refresh_home()?;
        match self.expect_unconfirmed_events(lane).await {
            Err(error) if error.reason == Reason::ShardUnreachable => return Ok(None),
            result => result?,
        }
        let Some(home) = self.home_state.as_ref().map(|state| state.home.clone()) else {
            return Ok(Some(end));
        };
        let Some(span) = self.next_readable_lane_range(lane) else { return Ok(None) };
        let from = self.plan.cursor().next(lane.origin, lane.partition);
        let end = truncate_batches_at(span.lane_end, from, batches, end);
        if span.is_late {
            if self.quarantine_end_at_cursor(lane).is_some() {
                return Ok(None);
            }
            let resolved =
                resolve_late_batches(&self.gateway, &home, lane, from, std::mem::take(batches)).await?;
            let Some(resolved) = resolved else { return Ok(None) };
            *batches = resolved;
        }
        Ok(Some(end))
    }

    /// Resumes the paused lanes of a home stream if the read that started at `from` has reached the end of the readable
    /// range of `lane`.
    pub(super) fn advance_home_order(&mut self, lane: Lane, from: Offset) {
        let Some(state) = &self.home_state else { return };
        let next = self.plan.cursor().next(lane.origin, lane.partition);
        if state.home.span_of(lane.partition, lane.origin, from).is_some_and(|span| next >= span.lane_end) {
            self.plan.resume_paused_lanes();
            self.plan.requeue_lane(lane);
        }
    }
}
