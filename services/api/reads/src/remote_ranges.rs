//! Finds which other regions can supply the events that this region deleted early or never received, and at which
//! offsets.
//!
//! An unreachable node is skipped until it responds again, so that it does not delay readers.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::Duration;

use futures::future::join_all;
use meridian_region::{Gap, GapStatus, unfilled_gaps};
use meridian_types::{Cursor, Lane, NodeId, Offset, RegionName, ShardId, StreamId, Timestamp};
use meridian_wire::v1;

use crate::bucket::errors::is_tier_error;
use crate::extents::{StoredLaneExtent, extents_from_wire};
use crate::gather::parse_unserved_shards;
use crate::peers::PeerError;
use crate::reads::ReadRouter;
use crate::unreachable_nodes::MAX_SKIP_DURATION;

const PROBE_INTERVAL: Duration = Duration::from_millis(500);

/// The offset range of a lane that a node of another region stores.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RemoteOffsetRange {
    pub region: RegionName,
    pub node: NodeId,
    pub start_offset: Offset,
    pub end_offset: Offset,
    /// The lane's gaps in that region. Release 0.3.0 reports none.
    pub gaps: Vec<Range<Offset>>,
}

/// For each lane, the offset ranges that must be read from other regions.
pub type RemoteOffsetRanges = BTreeMap<Lane, Vec<RemoteOffsetRange>>;

/// The older events that this region is missing: events that it should have, but that precede the first local offset of
/// their lane.
#[derive(Debug, Default)]
pub struct MissingOlderEvents {
    /// The gaps in this region's copy of the stream, sorted by lane and offset.
    gaps: Vec<Gap>,
    /// The first offset of each lane in any other region.
    remote_start_offsets: BTreeMap<Lane, Offset>,
    /// Events received before this time do not count as missing.
    retention_cutoff_time: Timestamp,
    trim_cursor: Option<Cursor>,
}

impl MissingOlderEvents {
    /// Returns the offset at which a reader starts, given the lane's first local offset `start`. The result can be
    /// lower than `start`: events before `start` are fetched from other regions, or reported as gaps if no region has
    /// them.
    pub fn reader_start_offset(&self, lane: Lane, start: Offset) -> Offset {
        let remote_start_offset = self.remote_start_offsets.get(&lane).copied();
        let mut offset = start;
        for gap in self
            .gaps
            .iter()
            .rev()
            .filter(|gap| gap.lane == lane && gap.newest_event_received_at >= self.retention_cutoff_time)
        {
            // Ignore a gap that begins before `retention_cutoff_time` if another region stores the gap's last events.
            // That region's start offset is more exact, because it is the first offset after the cutoff.
            let is_stored_remotely = gap.earliest_event_received_at() < self.retention_cutoff_time
                && remote_start_offset.is_some_and(|first| first < gap.end_offset);
            if gap.end_offset >= offset && !is_stored_remotely {
                offset = offset.min(gap.start_offset);
            }
        }
        let offset = remote_start_offset.map_or(offset, |first| offset.min(first));
        offset.max(trimmed_before_offset(self.trim_cursor.as_ref(), lane)).min(start)
    }

    /// Returns the lane's first offset that can be read in this region or another. `start` is the first offset that
    /// this region has.
    pub fn first_available_offset(&self, lane: Lane, start: Offset) -> Offset {
        let remote_start = self.remote_start_offsets.get(&lane).copied().unwrap_or(start);
        remote_start.max(trimmed_before_offset(self.trim_cursor.as_ref(), lane)).min(start)
    }
}

impl ReadRouter {
    /// Returns whether a node is in another region.
    pub fn is_node_in_other_region(&self, node: NodeId) -> bool {
        let local_region = self.shard_host().local_origin().region;
        self.catalog().state().node(node).is_some_and(|row| row.region != local_region)
    }

    /// Asks the reachable nodes of other regions which ranges of `stream` they store in `shards`. If `since` is set,
    /// the ranges start at that time.
    pub async fn remote_offset_ranges(
        &self,
        stream: StreamId,
        shards: &BTreeSet<ShardId>,
        since: Option<Timestamp>,
    ) -> RemoteOffsetRanges {
        self.remote_ranges_and_silent_regions(stream, shards, since).await.0
    }

    /// Like [`Self::remote_offset_ranges`], and also returns the regions whose answer is incomplete: a node did not
    /// respond, or none serves one of the shards.
    pub async fn remote_ranges_and_silent_regions(
        &self,
        stream: StreamId,
        shards: &BTreeSet<ShardId>,
        since: Option<Timestamp>,
    ) -> (RemoteOffsetRanges, BTreeSet<RegionName>) {
        let (state, local_region) = (self.catalog().state(), self.shard_host().local_origin().region);
        if shards.is_empty() {
            return Default::default();
        }
        // Regions learn of a move at different times, so each node chooses the shards.
        let may_have_moved = state.moves().get(stream).is_some() || state.moves().cleanup(stream).is_some();
        let requested: Vec<ShardId> =
            if may_have_moved { Vec::new() } else { shards.iter().copied().collect() };
        let remote_nodes = state.nodes().filter(|node| node.region != local_region);
        let requests = remote_nodes.filter_map(|node| {
            let (region, requested) = (state.region(node.region)?, &requested);
            Some(
                async move { (region, node.id, self.query_extents(node.id, stream, requested, since).await) },
            )
        });
        let (mut ranges, mut silent, mut unserved) =
            (RemoteOffsetRanges::new(), BTreeSet::new(), BTreeMap::new());
        for (region, node, answer) in join_all(requests).await {
            let Some((extents, response)) = answer else {
                silent.insert(region.name.clone());
                continue;
            };
            let not_here = parse_unserved_shards(&response.not_here);
            let unserved = unserved.entry(&region.name).or_insert_with(|| shards.clone());
            unserved.retain(|shard| not_here.contains(shard) && state.may_store_shard(region.id, shard.no));
            let gaps: Vec<Gap> = response.gaps.iter().filter_map(Gap::from_wire).collect();
            for StoredLaneExtent { lane, start_offset, end_offset, offset_at_time, .. } in extents {
                let start_offset =
                    if since.is_some() { start_offset.max(offset_at_time) } else { start_offset };
                if start_offset < end_offset {
                    let gaps = gaps.iter().filter(|gap| gap.lane == lane).map(Gap::offsets).collect();
                    let range = RemoteOffsetRange {
                        region: region.name.clone(),
                        node,
                        start_offset,
                        end_offset,
                        gaps,
                    };
                    ranges.entry(lane).or_default().push(range);
                }
            }
        }
        silent.extend(
            unserved.into_iter().filter(|(_, shards)| !shards.is_empty()).map(|(name, _)| name.clone()),
        );
        (ranges, silent)
    }

    /// Returns `None` if the node of another region fails, or is skipped.
    async fn query_extents(
        &self,
        node: NodeId,
        stream: StreamId,
        shards: &[ShardId],
        since: Option<Timestamp>,
    ) -> Option<(Vec<StoredLaneExtent>, v1::ReadExtentsResponse)> {
        if self.unreachable_nodes().is_skipped(node) {
            return None;
        }
        let mut response = self.peers().lane_extents(node, stream, shards, since.map(|since| since.0)).await;
        if matches!(&response, Err(PeerError::Rejected(error)) if is_tier_error(error)) {
            // That region's bucket cannot look up the time. An early start skips nothing.
            response = self.peers().lane_extents(node, stream, shards, None).await;
            for extent in response.iter_mut().flat_map(|response| &mut response.lanes) {
                extent.at = Some(extent.start);
            }
        }
        let answer = response.ok().and_then(|response| Some((extents_from_wire(&response).ok()?, response)));
        if answer.is_none() {
            self.skip_node_until_it_responds(node, stream, shards.to_vec());
        }
        answer
    }

    /// Skips a node whose query for extents has failed, until the query succeeds in the background. Readers would otherwise
    /// be told of gaps that the node can fill again.
    fn skip_node_until_it_responds(&self, node: NodeId, stream: StreamId, shards: Vec<ShardId>) {
        if !self.unreachable_nodes().record_failure(node) {
            return;
        }
        let reads = self.clone();
        tokio::spawn(async move {
            let probe = async {
                loop {
                    tokio::time::sleep(PROBE_INTERVAL).await;
                    if reads.peers().lane_extents(node, stream, &shards, None).await.is_ok() {
                        return reads.unreachable_nodes().record_response(node);
                    }
                }
            };
            tokio::select! {
                biased;
                () = reads.wait_until_draining() => {}
                _ = tokio::time::timeout(MAX_SKIP_DURATION, probe) => {}
            }
        });
    }

    /// Returns the events of `stream` that this region lacks. A reader that starts at the beginning of the stream, or
    /// at `since`, must either receive those events or be told that it missed them.
    pub async fn missing_older_events(
        &self,
        stream: StreamId,
        since: Option<Timestamp>,
    ) -> MissingOlderEvents {
        let (state, gaps) = (self.catalog().state(), self.gaps_within_retention(stream));
        let may_lack_events = self.drops_oldest_events_when_full() || !gaps.is_empty();
        let Some(row) = state.stream(stream).filter(|_| may_lack_events) else {
            return MissingOlderEvents::default();
        };
        let retention = state.retention_policy(stream, self.shard_host().local_origin().region);
        let since = self.retention_cutoff_time(stream).max(since);
        let ranges_by_lane = match retention.max_bytes_per_lane {
            // If retention has a size limit, do not ask other regions, because only this region knows how much of a
            // lane it would retain.
            Some(_) => RemoteOffsetRanges::new(),
            None => self.remote_offset_ranges(stream, &self.shards_of_stream(row), since).await,
        };
        let lane_start = |(lane, ranges): (Lane, Vec<RemoteOffsetRange>)| {
            Some((lane, ranges.iter().map(|range| range.start_offset).min()?))
        };
        let remote_start_offsets = ranges_by_lane.into_iter().filter_map(lane_start).collect();
        MissingOlderEvents {
            gaps,
            remote_start_offsets,
            retention_cutoff_time: since.unwrap_or_default(),
            trim_cursor: retention.trim_cursor,
        }
    }

    /// Returns the time from which this region should retain a stream's events, or `None` if it has no age limit.
    pub fn retention_cutoff_time(&self, stream: StreamId) -> Option<Timestamp> {
        let max_age = self
            .catalog()
            .state()
            .retention_policy(stream, self.shard_host().local_origin().region)
            .max_age_at(self.clock().now())?;
        Some(Timestamp(
            self.clock().now().0.saturating_sub(u64::try_from(max_age.as_millis()).unwrap_or(u64::MAX)),
        ))
    }

    /// The first offset of a lane that was not trimmed.
    pub fn first_untrimmed_offset(&self, lane: Lane) -> Offset {
        let retention =
            self.catalog().state().retention_policy(lane.stream, self.shard_host().local_origin().region);
        trimmed_before_offset(retention.trim_cursor.as_ref(), lane)
    }

    /// Returns the unfilled gaps whose status is not `NoLongerRelevant`, each with its status.
    pub fn active_gaps(&self) -> Vec<(Gap, GapStatus)> {
        self.gaps_of_streams(|_| true)
    }

    /// Like [`Self::active_gaps`], for the selected streams.
    pub fn gaps_of_streams(&self, is_selected: impl Fn(StreamId) -> bool) -> Vec<(Gap, GapStatus)> {
        let (state, local_region, now) =
            (self.catalog().state(), self.shard_host().local_origin().region, self.clock().now());
        let gaps = self.region().gaps().all_gaps().into_iter().filter(|gap| is_selected(gap.lane.stream));
        let gaps = gaps.flat_map(|gap| unfilled_gaps(&gap, &state, local_region, now));
        gaps.filter(|(_, status)| *status != GapStatus::NoLongerRelevant).collect()
    }

    /// Returns a stream's gaps, except those whose events this region would have deleted by now anyway.
    pub fn gaps_within_retention(&self, stream: StreamId) -> Vec<Gap> {
        let gaps = self.gaps_of_streams(|id| id == stream).into_iter();
        gaps.filter(|(_, status)| *status == GapStatus::WithinRetention).map(|(gap, _)| gap).collect()
    }
}

fn trimmed_before_offset(trim_cursor: Option<&Cursor>, lane: Lane) -> Offset {
    trim_cursor.map_or(Offset::ZERO, |cursor| cursor.next(lane.origin, lane.partition))
}

#[cfg(test)]
mod tests {
    use meridian_region::GapCause;
    use meridian_types::{Origin, Partition, RegionId};

    use super::*;

    #[test]
    fn reader_starts_where_region_should_have_events() {
        let lane = Lane { stream: StreamId(1), partition: Partition(0), origin: Origin::first(RegionId(1)) };
        // In this test, an event's receive time equals its offset.
        let build_dropped_gap = |first, next| Gap {
            lane,
            start_offset: Offset(first),
            end_offset: Offset(next),
            skipped_at: Timestamp(500),
            newest_event_received_at: Timestamp(next - 1),
            unreachable_regions: Vec::new(),
            cause: GapCause::DroppedBeforeExpiry { earliest_received_at: Timestamp(first) },
        };
        let find_reader_start = |start, since, remote_start_offsets: Option<u64>| {
            let gaps = vec![build_dropped_gap(0, 10), build_dropped_gap(20, 30), build_dropped_gap(30, 40)];
            let remote_start_offsets =
                remote_start_offsets.map(|first| (lane, Offset(first))).into_iter().collect();
            MissingOlderEvents {
                gaps,
                remote_start_offsets,
                retention_cutoff_time: Timestamp(since),
                trim_cursor: None,
            }
            .reader_start_offset(lane, Offset(start))
            .0
        };
        assert_eq!(find_reader_start(40, 0, None), 20, "all drops up to here are reported");
        assert_eq!(find_reader_start(40, 0, Some(35)), 20, "also where another region has a part");
        assert_eq!(find_reader_start(40, 0, Some(5)), 5);
        assert_eq!(find_reader_start(50, 0, None), 50, "retention has gone on behind them");
        assert_eq!(
            (
                find_reader_start(40, 25, None),
                find_reader_start(40, 25, Some(25)),
                find_reader_start(40, 30, None)
            ),
            (20, 25, 30)
        );
        let mut trim_cursor = Cursor::start(lane.stream);
        trim_cursor.set(lane.origin, lane.partition, Offset(33));
        let history = MissingOlderEvents {
            gaps: vec![build_dropped_gap(30, 40)],
            trim_cursor: Some(trim_cursor),
            ..MissingOlderEvents::default()
        };
        assert_eq!(history.reader_start_offset(lane, Offset(40)), Offset(33));
    }
}
