//! Keeps a moved key in order in an ordered stream's cuts while publishers may still use the old partition count
//! (docs/internals/stream-order.md). No barrier separates their events, so a cut takes each origin's batches only below
//! the lowest HLC that it leaves out.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::future::{BoxFuture, try_join_all};
use meridian_order::Cut;
use meridian_reads::extents::StoredLaneExtent;
use meridian_reads::known_barriers::KnownBarriers;
use meridian_reads::origin_ends_cache::{OriginLaneEnds, SharedOriginEnds};
use meridian_reads::reads::ReadRouter;
use meridian_reads::routed_read::read_lane_in_region;
use meridian_storage::partition_barrier::PartitionBarrier;
use meridian_types::merge::MAX_PUBLISHER_METADATA_AGE_MS;
use meridian_types::{Hlc, Lane, Offset, Origin, Partition, Timestamp};
use meridian_wire::{ApiError, Reason};
use tokio::time::{Instant, timeout};

use crate::state::OrderedStreamState;

const MAX_CONCURRENT_LANE_READS: usize = 16;
/// Limits the reads that date an increase, whose batches may be in object storage. A failure only prolongs the window.
const WINDOW_LOOKUP_TIMEOUT: Duration = Duration::from_millis(500);

/// The home's state for each origin that has written after a partition barrier.
#[derive(Default)]
pub(crate) struct KeyOrderWindows(BTreeMap<Origin, KeyOrderWindow>);

impl KeyOrderWindows {
    /// Returns the part of `cut` that overtakes no older batch of the same origin. `ordered` is the previous cut.
    pub async fn limit_cut(
        &mut self,
        state: &OrderedStreamState,
        barriers: &KnownBarriers,
        extents: &[StoredLaneExtent],
        ordered: &Cut,
        cut: &Cut,
    ) -> Cut {
        let (mut limited, origins) = (ordered.clone(), Vec::from_iter(cut.offsets_by_origin()));
        for (origin, ends) in origins {
            let mut ends = ends.to_vec();
            if let Some(barrier) = last_passed_barrier(barriers, origin, &ends) {
                ends.resize(ends.len().max(barrier.ends.len()), Offset::ZERO);
                let first_lane = Lane { stream: state.stream, partition: Partition(0), origin };
                let lanes = lane_advances(first_lane, extents, ordered, &ends);
                if lanes.iter().all(|lane| lane.to <= lane.from) {
                    continue;
                }
                let mut window = match self.0.remove(&origin) {
                    Some(window) if window.partition_count == barrier.partition_count() => window,
                    _ => Box::pin(KeyOrderWindow::load(state, origin, barrier, &lanes)).await,
                };
                if window.closing_cut.as_ref().is_none_or(|closing| !ordered.has_reached(closing)) {
                    ends = Box::pin(window.limit_ends(state, origin, &lanes)).await.unwrap_or_else(|error| {
                        tracing::debug!(stream = %state.stream, %error, "failed to read events to order them; retrying");
                        Vec::new()
                    });
                }
                self.0.insert(origin, window);
            }
            (0..).zip(ends).for_each(|(no, end)| limited.advance(origin, Partition(no), end));
        }
        limited
    }
}

fn last_passed_barrier<'a>(
    barriers: &'a KnownBarriers,
    origin: Origin,
    ends: &[Offset],
) -> Option<&'a PartitionBarrier> {
    barriers
        .of_origin(origin)
        .filter(|barrier| (0..).zip(ends).any(|(no, end)| *end > barrier.end(Partition(no))))
        .last()
}

/// The period after a barrier in which one origin's publishers may use different partition counts.
struct KeyOrderWindow {
    partition_count: u32,
    end_hlc: Option<Hlc>,
    /// A cut that includes all of the window's batches.
    closing_cut: Option<Cut>,
    shared_ends: Arc<SharedOriginEnds>,
    /// Kept until a cut can reach them, because a lagging mirror may never reach the origin's latest ends.
    pinned_ends: Arc<OriginLaneEnds>,
}

fn window_end_after(hlc: Hlc) -> Hlc {
    Hlc::at(Timestamp(hlc.time().0 + MAX_PUBLISHER_METADATA_AGE_MS))
}

impl KeyOrderWindow {
    async fn load(
        state: &OrderedStreamState,
        origin: Origin,
        barrier: &PartitionBarrier,
        lanes: &[LaneAdvance],
    ) -> Self {
        let shared_ends = state.read_router.origin_ends_cache().get(state.stream, origin);
        let mut window = Self {
            partition_count: barrier.partition_count(),
            end_hlc: None,
            closing_cut: None,
            pinned_ends: shared_ends.latest(),
            shared_ends,
        };
        let _ = timeout(WINDOW_LOOKUP_TIMEOUT, window.find_end(&state.read_router, barrier, lanes)).await;
        window
    }

    /// Dates the window by a batch after the barrier, and closes it if a batch after its end is already ordered.
    async fn find_end(
        &mut self,
        reads: &ReadRouter,
        barrier: &PartitionBarrier,
        lanes: &[LaneAdvance],
    ) -> Option<()> {
        let busiest = *lanes
            .iter()
            .max_by_key(|lane| lane.to.0.saturating_sub(barrier.end(lane.stored.lane.partition).0))?;
        let advancing = *lanes.iter().find(|lane| lane.from < lane.to)?;
        let start = barrier.end(busiest.stored.lane.partition);
        self.end_hlc = Some(window_end_after(reads.next_hlc(busiest.stored.lane, start).await.ok()??));
        for lane in [busiest, advancing] {
            if lane.from > lane.stored.start_offset
                && reads.next_hlc(lane.stored.lane, Offset(lane.from.0 - 1)).await.ok()? > self.end_hlc
            {
                self.closing_cut = Some(Cut::default());
                break;
            }
        }
        Some(())
    }

    /// Returns the offset up to which each lane can be ordered. Asks the origin for newer ends if batches must wait.
    async fn limit_ends(
        &mut self,
        state: &OrderedStreamState,
        origin: Origin,
        lanes: &[LaneAdvance],
    ) -> Result<Vec<Offset>, ApiError> {
        let (reads, latest) = (&state.read_router, self.shared_ends.latest());
        let (newest, limit) = hlc_bounds(reads, lanes, &self.pinned_ends, &latest).await?;
        if lanes
            .iter()
            .all(|lane| lane.to >= self.pinned_ends.end_offsets.next(origin, lane.stored.lane.partition))
        {
            self.pinned_ends = latest.clone();
        }
        self.end_hlc = self.end_hlc.or(newest.map(window_end_after));
        if self.end_hlc.is_some_and(|end| limit > end) {
            self.closing_cut =
                Some(lanes.iter().map(|lane| (origin, lane.stored.lane.partition, lane.to)).collect());
        } else if let Some(newest) = newest.filter(|newest| *newest >= limit) {
            if self.shared_ends.request_refresh(&latest, newest, &state.writer_wakeup, Instant::now()) {
                reads.spawn_origin_lookups(state.stream, origin, self.shared_ends.clone());
            }
            return ends_below(reads, lanes, limit).await;
        }
        Ok(lanes.iter().map(|lane| lane.to).collect())
    }
}

trait HlcSource: Sync {
    /// Returns the HLC of the first retained batch that contains or follows `offset`.
    fn next_hlc(&self, lane: Lane, offset: Offset) -> BoxFuture<'_, Result<Option<Hlc>, ApiError>>;
}

impl HlcSource for ReadRouter {
    fn next_hlc(&self, lane: Lane, offset: Offset) -> BoxFuture<'_, Result<Option<Hlc>, ApiError>> {
        Box::pin(async move {
            let (batches, end) = Box::pin(read_lane_in_region(self, lane, offset, 1)).await?;
            if end <= offset {
                let message = format!("a replica of lane {lane} has not reached offset {offset}; try again");
                return Err(ApiError::new(Reason::NotReady, message));
            }
            Ok(batches.iter().find(|batch| batch.event_count > 0).map(|batch| Hlc(batch.hlc)))
        })
    }
}

/// The range of a lane that a cut would add.
#[derive(Clone, Copy)]
struct LaneAdvance {
    /// Empty if the lane is unreachable.
    stored: StoredLaneExtent,
    from: Offset,
    to: Offset,
}

/// Returns the ranges from `ordered` to `ends` in the lanes of one origin, by partition.
fn lane_advances(
    first_lane: Lane,
    extents: &[StoredLaneExtent],
    ordered: &Cut,
    ends: &[Offset],
) -> Vec<LaneAdvance> {
    let mut lanes = Vec::new();
    for (partition, &to) in (0..).map(Partition).zip(ends) {
        let stored = StoredLaneExtent::empty(Lane { partition, ..first_lane });
        lanes.push(LaneAdvance { stored, from: ordered.get(first_lane.origin, partition), to });
    }
    for extent in extents.iter().filter(|extent| extent.lane.origin == first_lane.origin) {
        if let Some(lane) = lanes.get_mut(extent.lane.partition.0 as usize) {
            lane.stored = *extent;
        }
    }
    lanes
}

impl LaneAdvance {
    /// Returns the range's highest HLC, and a lower bound for the later batches that other lanes must wait for.
    async fn hlc_bounds(
        self,
        source: &impl HlcSource,
        pinned: &OriginLaneEnds,
        latest: &OriginLaneEnds,
    ) -> Result<(Option<Hlc>, Hlc), ApiError> {
        let Self { stored, from, to } = self;
        let (lane, end) = (stored.lane, stored.end_offset);
        let newest = if from < to { source.next_hlc(lane, Offset(to.0 - 1)).await? } else { None };
        let next = if to < end { source.next_hlc(lane, to).await? } else { None };
        let mut bound = match next {
            Some(hlc) => hlc,
            // The origin's ends stop at an open transaction, so they prove nothing about a replica that lags.
            None if stored.last_stable_offset < to => Hlc::ZERO,
            None => {
                let reported = pinned.hlc_lower_bound(lane, end).max(latest.hlc_lower_bound(lane, end));
                newest.map_or(reported, |newest| reported.max(Hlc(newest.0 + 1)))
            }
        };
        // An unreachable origin can neither end its transactions nor supply missing events.
        if stored.last_stable_offset <= to && latest.is_unanswered_for(bound) {
            bound = latest.hlc_lower_bound(lane, to);
        }
        Ok((newest, bound))
    }

    /// Returns the offset of the range's first batch whose HLC is at least `limit`, or else its end.
    async fn end_below(self, source: &impl HlcSource, limit: Hlc) -> Result<Offset, ApiError> {
        let (mut low, mut high, mut end) = (self.from.0, self.to.0, self.to);
        // Often the whole range must wait, so try its first batch before bisecting.
        let mut probe = low;
        while low < high {
            match source.next_hlc(self.stored.lane, Offset(probe)).await? {
                Some(hlc) if hlc < limit => low = probe + 1,
                Some(_) => (high, end) = (probe, Offset(probe)),
                None => high = probe,
            }
            probe = low.midpoint(high);
        }
        Ok(end)
    }
}

/// Combines [`LaneAdvance::hlc_bounds`] of an origin's lanes.
async fn hlc_bounds(
    source: &impl HlcSource,
    lanes: &[LaneAdvance],
    pinned: &OriginLaneEnds,
    latest: &OriginLaneEnds,
) -> Result<(Option<Hlc>, Hlc), ApiError> {
    let mut combined: (Option<Hlc>, Hlc) = (None, Hlc(u64::MAX));
    for chunk in lanes.chunks(MAX_CONCURRENT_LANE_READS) {
        let lookups: Vec<_> = chunk.iter().map(|lane| lane.hlc_bounds(source, pinned, latest)).collect();
        for (newest, bound) in try_join_all(lookups).await? {
            combined = (combined.0.max(newest), combined.1.min(bound));
        }
    }
    Ok(combined)
}

async fn ends_below(
    source: &impl HlcSource,
    lanes: &[LaneAdvance],
    limit: Hlc,
) -> Result<Vec<Offset>, ApiError> {
    let mut ends = Vec::new();
    for chunk in lanes.chunks(MAX_CONCURRENT_LANE_READS) {
        let lookups: Vec<_> = chunk.iter().map(|lane| lane.end_below(source, limit)).collect();
        ends.extend(try_join_all(lookups).await?);
    }
    Ok(ends)
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    /// The HLC of each event in two lanes. Equal values form a batch.
    struct Lanes([[u64; 4]; 2]);

    impl HlcSource for Lanes {
        fn next_hlc(&self, lane: Lane, offset: Offset) -> BoxFuture<'_, Result<Option<Hlc>, ApiError>> {
            Box::pin(async move { Ok(Some(Hlc(self.0[lane.partition.0 as usize][offset.0 as usize]))) })
        }
    }

    fn origin_ends(ends: &[u64], hlc: u64) -> OriginLaneEnds {
        let lane = Lane::default();
        let mut origin = OriginLaneEnds::with_unknown_offsets(lane.stream, Hlc(hlc));
        for (no, end) in (0..).zip(ends) {
            origin.end_offsets.set(lane.origin, Partition(no), Offset(*end));
        }
        origin
    }

    /// The first lane is ordered up to offset 1. `first` has its offset in the cut, its last stable offset and its end.
    /// Returns how far the second lane, which is complete, can be ordered.
    fn second_lane_end(first: [u64; 3], pinned: &OriginLaneEnds, latest: &OriginLaneEnds) -> u64 {
        let lanes = [(0, 1, first), (1, 0, [4; 3])].map(|(no, from, offsets)| {
            let [to, last_stable_offset, end_offset] = offsets.map(Offset);
            let empty = StoredLaneExtent::empty(Lane { partition: Partition(no), ..Lane::default() });
            LaneAdvance {
                stored: StoredLaneExtent { last_stable_offset, end_offset, ..empty },
                from: Offset(from),
                to,
            }
        });
        let source = Lanes([[10, 30, 50, 55], [20, 40, 40, 60]]);
        let (_, limit) = hlc_bounds(&source, &lanes, pinned, latest).now_or_never().unwrap().unwrap();
        ends_below(&source, &lanes, limit).now_or_never().unwrap().unwrap()[1].0
    }

    #[test]
    fn cut_overtakes_no_older_batch() {
        for (first, ends, expected, case) in [
            ([4, 4, 4], origin_ends(&[4, 4], 60), 4, "everything has arrived"),
            ([1, 1, 1], origin_ends(&[1, 4], 60), 4, "the lane is idle"),
            ([1, 1, 1], origin_ends(&[], 0), 0, "the origin has yet to answer"),
            ([2, 2, 2], origin_ends(&[4, 4], 60), 1, "the mirror lags"),
            ([2, 4, 4], origin_ends(&[4, 4], 60), 3, "a majority lacks a batch"),
            ([1, 1, 4], origin_ends(&[2, 4], 60), 1, "a transaction is open"),
            ([1, 0, 0], origin_ends(&[1, 4], 60), 0, "the shard is unreachable"),
        ] {
            assert_eq!(second_lane_end(first, &ends, &ends), expected, "{case}");
        }
    }

    #[test]
    fn lagging_mirror_advances_by_earlier_origin_ends() {
        assert_eq!(second_lane_end([2; 3], &origin_ends(&[2, 3], 45), &origin_ends(&[4, 4], 60)), 3);
    }

    #[test]
    fn unreachable_origin_waits_only_for_batches_that_can_be_ordered() {
        let (pinned, unanswered) = (origin_ends(&[4, 4], 60), origin_ends(&[], 60));
        let ends =
            [[1, 1, 1], [1, 1, 4], [1, 4, 4]].map(|first| second_lane_end(first, &pinned, &unanswered));
        assert_eq!(ends, [4, 4, 1]);
    }
}
