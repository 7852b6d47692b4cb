//! Finds the commits that forced moves have excluded from a home stream: transactional batches that readers treat as
//! aborted, followed by their producer's commit marker. Nothing is stored, so each search reads the old homes' lanes.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Range;

use meridian_batch::{BatchView, TransactionMarker};
use meridian_metadata::catalog::{Catalog, CutOutcome, StreamRow};
use meridian_types::home::{SegmentKind, StreamHome};
use meridian_types::{Lane, Offset, Origin, Partition, ProducerEpoch, ProducerId};
use meridian_wire::{ApiError, v1};

use crate::lane_index::query_local_lane_index;
use crate::lane_read::{LaneBatch, LaneRead, read_with_permit};
use crate::reads::ReadRouter;
use crate::routed_read::read_lane_in_region;
use crate::visibility::quarantine_end;

const READ_BYTES: usize = 256 << 10;
const MAX_READS_PER_PAGE: usize = 16;
/// As many as the storage index remembers, so that both ignore the same duplicate markers.
const MAX_RECENT_MARKERS: usize = 64;
/// A scan starts this many offsets early, to see the markers whose duplicates may follow.
const MARKER_LOOKBACK_OFFSETS: u64 = 1000;

/// The state of a scan, which visits a stream's lanes in order. The default is its start.
#[derive(Debug, Default)]
pub struct ScanPosition {
    pub lane: Lane,
    pub next_offset: u64,
    /// By producer ID: the offsets and the number of the excluded events that have no marker yet.
    pub open: BTreeMap<i64, (Range<u64>, u64)>,
    /// The producer ID and transaction number of each recent marker.
    pub recent_markers: VecDeque<(i64, i32)>,
}

impl ScanPosition {
    /// Returns the offset to read next, or `None` if the lane is finished.
    fn next_read(&self, ranges: &[Range<u64>]) -> Option<Offset> {
        if !self.open.is_empty() {
            return Some(Offset(self.next_offset));
        }
        let start =
            ranges.iter().filter(|range| self.next_offset < range.end).map(|range| range.start).min()?;
        Some(Offset(start.saturating_sub(MARKER_LOOKBACK_OFFSETS).max(self.next_offset)))
    }

    fn add_events(&mut self, producer: ProducerId, offsets: Range<u64>) {
        let (covered, event_count) = self.open.entry(producer.0).or_insert((offsets.clone(), 0));
        covered.end = offsets.end;
        *event_count = event_count.saturating_add(offsets.end - offsets.start);
    }

    /// Returns the excluded events that the marker commits.
    fn add_marker(&mut self, marker: TransactionMarker, commit_hlc: u64) -> Option<v1::ExcludedCommitPart> {
        let id @ (producer_id, transaction_number) = (marker.producer.0, marker.transaction_number);
        if self.recent_markers.contains(&id) {
            return None;
        }
        self.recent_markers.extend((transaction_number != 0).then_some(id));
        if self.recent_markers.len() > MAX_RECENT_MARKERS {
            self.recent_markers.pop_front();
        }
        let (offsets, events) = self.open.remove(&producer_id).filter(|_| marker.is_committed)?;
        let (lane, first, next) = (Some(self.lane.into()), offsets.start, offsets.end);
        Some(v1::ExcludedCommitPart {
            producer_id,
            transaction_number,
            lane,
            first,
            next,
            events,
            commit_hlc,
        })
    }

    /// Applies the outcomes that a failover domain has recorded in place of markers. They have no transaction number.
    fn add_outcomes(&mut self, outcomes: &v1::CatalogCutLane, hlc: u64) -> Vec<v1::ExcludedCommitPart> {
        self.open.retain(|producer, _| !outcomes.aborted.contains(producer));
        let markers = outcomes.committed.iter().map(|&id| TransactionMarker {
            producer: ProducerId(id),
            epoch: ProducerEpoch(0),
            is_committed: true,
            transaction_number: 0,
            fences_previous_epoch: false,
        });
        markers.filter_map(|marker| self.add_marker(marker, hlc)).collect()
    }
}

#[derive(Debug, Default)]
pub struct ScanPage {
    pub parts: Vec<v1::ExcludedCommitPart>,
    /// The origins of the lanes that end before an excluded event or its marker.
    pub incomplete_origins: BTreeSet<Origin>,
    /// `None` on the last page.
    pub next: Option<ScanPosition>,
}

/// Returns the homes that were replaced by force.
pub fn replaced_origins(home: &StreamHome) -> BTreeSet<Origin> {
    let forced = home.segments.iter().filter(|segment| segment.kind == SegmentKind::Forced);
    forced.map(|segment| segment.origin).collect()
}

/// Returns the offsets at which the moves that ended `first_term` or a later term can have excluded batches.
fn candidate_ranges(catalog: &Catalog, home: &StreamHome, lane: Lane, first_term: u16) -> Vec<Range<u64>> {
    let cuts = catalog
        .homes()
        .transaction_cuts(lane.stream, lane.origin)
        .filter(|cut| cut.term >= u32::from(first_term));
    let in_cuts = cuts
        .filter_map(|cut| cut.lanes.get(&lane.partition.0))
        .map(|cut| cut.open_starts.values().copied().fold(cut.stable, u64::min)..cut.end);
    let late = home.spans(lane.partition).filter(|span| {
        span.is_late && span.origin == lane.origin && home.segments[span.segment_index].term >= first_term
    });
    in_cuts
        .chain(
            late.filter(|span| quarantine_end(catalog, lane, span.lane_start).is_none())
                .map(|span| span.lane_start.0..span.lane_end.0),
        )
        .filter(|range| !range.is_empty())
        .collect()
}

/// Returns the producer of a transactional batch that a forced move hides from readers.
pub fn excluded_producer(catalog: &Catalog, lane: Lane, batch: &LaneBatch) -> Option<ProducerId> {
    let view =
        BatchView::new(&batch.batch).ok().filter(|view| view.is_transactional() && !view.is_control())?;
    let span = catalog.homes().get(lane.stream)?.span_of(lane.partition, lane.origin, batch.base_offset)?;
    let outcome =
        catalog.homes().cut_outcome(lane, view.producer_id(), batch.base_offset, batch.next_offset());
    (span.is_late || outcome == CutOutcome::Excluded).then(|| view.producer_id())
}

/// Reads the next batches of a lane, within the memory budget that scans share with digests.
pub async fn read_batches(reads: &ReadRouter, lane: Lane, from: Offset) -> Result<LaneRead, ApiError> {
    let read = move || Box::pin(read_lane_in_region(reads, lane, from, READ_BYTES));
    read_with_permit(reads.digest_memory_budget(), READ_BYTES, read).await
}

/// Returns the lane's end offset if its index shows that it has no transactions.
async fn end_without_transactions(reads: &ReadRouter, lane: Lane) -> Result<Option<u64>, ApiError> {
    let Some(shard) = reads.shard_of(lane) else { return Ok(None) };
    let request = &v1::ReadLaneIndexRequest::default();
    let query_local = |_| query_local_lane_index(reads, lane, request);
    let query_remote = |node, _| async move {
        Ok((reads.peers().query_lane_index(node, lane, request).await?, BTreeSet::new()))
    };
    let response = Box::pin(reads.gather_from_all_shards([shard], query_local, query_remote)).await?.pop();
    // The index knows nothing about evicted transactions.
    let is_tiered =
        reads.catalog().state().tiers().get(lane.stream, reads.shard_host().local_origin().region).is_some();
    Ok(response.filter(|_| !is_tiered).and_then(|response| response.end_without_transactions))
}

/// Continues a scan for a bounded number of reads. Ignores the moves that ended a term before `first_term`.
///
/// # Errors
/// NOT_READY, SHARD_UNREACHABLE, DAMAGED.
pub async fn scan_page(
    reads: &ReadRouter,
    stream: &StreamRow,
    first_term: u16,
    mut position: ScanPosition,
) -> Result<ScanPage, ApiError> {
    let (catalog, mut page, mut read_count) = (reads.catalog().state(), ScanPage::default(), 0);
    let Some(home) = catalog.homes().get(stream.id) else { return Ok(page) };
    let mut lanes: BTreeSet<Lane> = BTreeSet::new();
    for origin in replaced_origins(home) {
        let partitions = (0..stream.settings.partitions).map(Partition);
        lanes.extend(partitions.map(|partition| Lane { stream: stream.id, partition, origin }));
    }
    for lane in lanes.split_off(&position.lane) {
        if lane != position.lane {
            position = ScanPosition { lane, ..ScanPosition::default() };
        }
        let ranges = candidate_ranges(&catalog, home, lane, first_term);
        // In a failover domain, the markers past an earlier home's segments cannot be read.
        let outcomes = catalog.homes().cut_lanes().get(lane).filter(|row| {
            lane.origin != home.origin && row.end == home.ordered_end(lane.partition, lane.origin).0
        });
        while let Some(from) = position.next_read(&ranges) {
            if read_count == MAX_READS_PER_PAGE {
                return Ok(ScanPage { next: Some(position), ..page });
            }
            read_count += 1;
            if position.next_offset == 0
                && let Some(end @ 1..) = end_without_transactions(reads, lane).await?
            {
                position.next_offset = end;
                continue;
            }
            let (batches, _, _memory) = read_batches(reads, lane, from).await?;
            if batches.is_empty() {
                page.incomplete_origins.insert(lane.origin);
                break;
            }
            for batch in batches {
                position.next_offset = batch.next_offset().0;
                if let Some(marker) =
                    BatchView::new(&batch.batch).ok().and_then(|view| TransactionMarker::from_batch(&view))
                {
                    page.parts.extend(position.add_marker(marker, batch.hlc));
                } else if ranges.iter().any(|range| range.contains(&batch.base_offset.0))
                    && let Some(producer) = excluded_producer(&catalog, lane, &batch)
                {
                    position.add_events(producer, batch.base_offset.0..batch.next_offset().0);
                }
                if let Some(row) = outcomes.filter(|row| row.end == position.next_offset) {
                    page.parts.extend(position.add_outcomes(row, batch.hlc));
                }
            }
        }
    }
    Ok(page)
}

#[cfg(test)]
mod tests {
    use super::*;

    const PRODUCER: ProducerId = ProducerId(7);

    fn end(scan: &mut ScanPosition, transaction_number: i32, is_committed: bool) -> Option<[u64; 3]> {
        let marker = TransactionMarker {
            producer: PRODUCER,
            epoch: ProducerEpoch(0),
            is_committed,
            transaction_number,
            fences_previous_epoch: false,
        };
        scan.add_marker(marker, 0).map(|part| [part.first, part.next, part.events])
    }

    #[test]
    fn reports_excluded_events_only_at_their_own_commit_marker() {
        let mut scan = ScanPosition::default();
        assert_eq!(end(&mut scan, 1, true), None, "the late marker of a kept commit");
        scan.add_events(PRODUCER, 1..3);
        assert_eq!(end(&mut scan, 1, true), None, "a duplicate marker");
        assert_eq!(end(&mut scan, 2, false), None);
        scan.add_events(PRODUCER, 5..7);
        scan.add_events(ProducerId(8), 7..9);
        assert_eq!(end(&mut scan, 2, false), None, "a duplicate marker");
        scan.add_events(PRODUCER, 10..11);
        assert_eq!(end(&mut scan, 3, true), Some([5, 11, 3]));
    }

    #[test]
    fn recorded_outcomes_replace_missing_markers() {
        let mut scan = ScanPosition::default();
        for (producer, first) in [(7, 0), (8, 2), (9, 4)] {
            scan.add_events(ProducerId(producer), first..first + 2);
        }
        let outcomes = v1::CatalogCutLane {
            committed: vec![6, 7],
            aborted: vec![8],
            undecided: vec![9],
            ..Default::default()
        };
        let parts = scan.add_outcomes(&outcomes, 0);
        assert_eq!(Vec::from_iter(parts.iter().map(|part| (part.producer_id, part.events))), [(7, 2)]);
        assert_eq!(Vec::from_iter(scan.open.into_keys()), [9]);
    }

    #[test]
    fn reads_past_a_range_only_to_find_a_marker() {
        let ranges = [9000..9010, 2000..2010];
        let at = |next_offset| ScanPosition { next_offset, ..ScanPosition::default() };
        let reads = [0, 2005, 2010, 9010].map(|offset| at(offset).next_read(&ranges).map(|from| from.0));
        assert_eq!(reads, [Some(1000), Some(2005), Some(8000), None]);
        let mut scan = at(9010);
        scan.add_events(PRODUCER, 9009..9010);
        assert_eq!(scan.next_read(&ranges), Some(Offset(9010)));
    }
}
