//! Reads a stream up to its horizon as consumers see it, and passes the events to a [`Selector`].

use std::collections::BTreeMap;
use std::time::Duration;

use futures::future::join;
use meridian_batch::{
    BatchError, BatchLimits, BatchRecordIter, BatchView, TransactionMarker, clear_transactional_flag,
    decode_batch, is_possibly_superseded,
};
use meridian_gateway::Gateway;
use meridian_gateway::late_events::resolve_late_batches;
use meridian_metadata::catalog::CompactionHorizon;
use meridian_reads::excluded_commits::excluded_producer;
use meridian_reads::gap_search::ReadMode;
use meridian_reads::lane_read::{LaneBatch, damaged_batch_error};
use meridian_reads::lane_reader::{LaneReader, RemoteRangesCache};
use meridian_reads::local_replicas::run_blocking;
use meridian_reads::read_source::ReadSource;
use meridian_reads::residency::other_nodes_of_stream;
use meridian_reads::visibility::quarantine_end;
use meridian_sequencer::Ranker;
use meridian_storage::index::TransactionStatus;
use meridian_transport::byte_budget::ByteBudget;
use meridian_types::merge::Rank;
use meridian_types::mutant::NodeMutant;
use meridian_types::settings::CleanupPolicy;
use meridian_types::{Hlc, Lane, NodeId, Offset, Timestamp};

use crate::key_table::KeyTableBudget;
use crate::pass_error::{PassError, with_read_timeout};
use crate::selection::{LaneHorizon, ScannedEvent, Selection, Selector};

pub(crate) const BYTES_PER_READ: usize = 1 << 20;
const LATE_FILTER_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// What log compaction may do with a batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Treatment {
    Compact,
    /// The events survive and supersede nothing. Other events of the same frame can still be removed.
    Keep,
    /// Like `Keep`, but the frame is not rewritten, because that would commit its transaction.
    LeaveUntouched,
}

/// Selects the survivors of the local lanes. A lane is read from its node in `references`, or else from this region.
pub(crate) async fn select_survivors(
    gateway: &Gateway,
    key_table: &KeyTableBudget,
    stream: &CompactionHorizon,
    mut horizons: Vec<LaneHorizon>,
    references: &BTreeMap<Lane, NodeId>,
) -> Result<Selection, PassError> {
    let order = with_read_timeout(gateway.sequencer().order_of(stream.compact_before.stream)).await?;
    for &LaneHorizon { lane, compact_before, .. } in &horizons {
        if order.as_ref().is_some_and(|order| order.ordered_end(lane.origin, lane.partition) < compact_before)
        {
            return Err(PassError::Unordered(lane));
        }
    }
    // The stream may have been converted since the caller read its horizon.
    let catalog = gateway.catalog().state();
    let current = catalog.compaction_horizon(stream.compact_before.stream);
    if current.is_some_and(|current| stream.purge_generation < current.min_purge_generation) {
        horizons.iter_mut().for_each(|horizon| horizon.purge_before = Offset::ZERO);
    }
    let has_order = order.is_some();
    let table_bytes = key_table.0.lock().await;
    let mut selector = Selector::new(horizons, has_order, *table_bytes);
    let mut scanner = LaneScanner {
        gateway,
        has_order,
        newest_purged_time: stream.newest_purged_time,
        ranker: Ranker::new(order),
        remote_ranges: RemoteRangesCache::default(),
    };
    while let Some(lanes) = selector.next_scan() {
        for (index, horizon) in lanes {
            let source =
                references.get(&horizon.lane).copied().map_or(ReadSource::Unavailable, ReadSource::Peer);
            selector = scanner.scan(selector, index, horizon, source).await?;
        }
        selector = run_blocking(move || {
            selector.finish_scan();
            Ok(selector)
        })
        .await?;
    }
    Ok(selector.into_selection())
}

struct LaneScanner<'a> {
    gateway: &'a Gateway,
    has_order: bool,
    newest_purged_time: Timestamp,
    ranker: Ranker,
    remote_ranges: RemoteRangesCache,
}

impl LaneScanner<'_> {
    async fn scan(
        &mut self,
        mut selector: Selector,
        lane_index: usize,
        horizon: LaneHorizon,
        source: ReadSource,
    ) -> Result<Selector, PassError> {
        let (lane, reads) = (horizon.lane, self.gateway.reads());
        let (budget, mut next, mut known_gap) = (ByteBudget::new(BYTES_PER_READ as u64), Offset::ZERO, None);
        let (mut from, mut parts) = (next, Vec::new());
        while next < horizon.compact_before {
            let started_at = std::time::Instant::now();
            // The previous read's events are added during this read.
            let adding = add_batches(selector, (lane, lane_index), from, std::mem::take(&mut parts));
            from = next;
            let reader = LaneReader {
                read_router: reads,
                lane,
                start_offset: from,
                max_bytes: BYTES_PER_READ,
                read_mode: ReadMode::Committed,
                source,
                remote_ranges_cache: Some(&self.remote_ranges),
                memory_budget: &budget,
                holds_memory_permit: false,
            };
            let (added, read) = join(adding, with_read_timeout(reader.read(&mut known_gap))).await;
            selector = added?;
            let batches = read?.map_or_else(Vec::new, |(batches, ..)| batches);
            next = batches.last().map_or(from, LaneBatch::next_offset);
            if next <= from {
                return Err(PassError::ShortLane(lane, from));
            }
            if batches[0].previous_end() > from {
                self.check_gap_is_final(lane, batches[0].previous_end())?;
            }
            let bytes = batches.iter().map(|batch| batch.batch.len()).sum();
            reads.shard_host().reader().yield_after_read(bytes, started_at).await;
            parts.reserve(batches.len());
            for batch in batches.into_iter().take_while(|batch| batch.previous_end() < horizon.compact_before)
            {
                if Hlc(batch.hlc).time() > self.newest_purged_time && !batch.is_filler() {
                    selector.end_purge_at(lane_index, batch.base_offset);
                }
                self.classify(horizon, batch, &mut parts).await?;
            }
        }
        add_batches(selector, (lane, lane_index), from, parts).await
    }

    /// Fails if an unreachable region may fill a gap, which could hold the tombstone of a local value.
    fn check_gap_is_final(&self, lane: Lane, gap_end: Offset) -> Result<(), PassError> {
        let reads = self.gateway.reads();
        if gap_end <= reads.first_untrimmed_offset(lane) {
            return Ok(());
        }
        let nodes = other_nodes_of_stream(reads, lane.stream);
        let mut regions = nodes.chunk_by(|(left, _), (right, _)| left == right);
        match regions.find(|nodes| nodes.iter().all(|(_, node)| reads.unreachable_nodes().contains(*node))) {
            Some(nodes) => Err(PassError::NodeNeeded(nodes[0].1, lane)),
            None => Ok(()),
        }
    }

    /// Appends a stored batch to `parts`. A late batch is split into its hidden and visible runs.
    async fn classify(
        &mut self,
        LaneHorizon { lane, compact_before, .. }: LaneHorizon,
        batch: LaneBatch,
        parts: &mut Vec<(LaneBatch, Rank, Treatment)>,
    ) -> Result<(), PassError> {
        let (gateway, offset) = (self.gateway, batch.base_offset);
        if batch.event_count == 0 || offset >= compact_before {
            let hole = LaneBatch { event_count: 0, ..batch };
            parts.push((hole, Rank::default(), Treatment::LeaveUntouched));
            return Ok(());
        }
        let rank = match self.has_order {
            true => with_read_timeout(self.ranker.rank(lane, offset, Hlc(batch.hlc))).await?,
            false => Rank::from(Hlc(batch.hlc)),
        };
        let catalog = gateway.catalog().state();
        let is_quarantined = quarantine_end(&catalog, lane, offset).is_some();
        if is_quarantined || excluded_producer(&catalog, lane, &batch).is_some() {
            // An excluded commit was acknowledged, and must stay recoverable. A quarantined write never was.
            let treatment = if is_quarantined { Treatment::Compact } else { Treatment::LeaveUntouched };
            parts.push((
                LaneBatch { transaction_status: TransactionStatus::Aborted, ..batch },
                rank,
                treatment,
            ));
            return Ok(());
        }
        let treatment = match batch.transaction_status {
            TransactionStatus::Open => return Err(PassError::OpenTransaction(lane, offset)),
            TransactionStatus::Unknown => Treatment::LeaveUntouched,
            _ if batch.next_offset() > compact_before => Treatment::LeaveUntouched,
            _ if self.has_order && rank.stage == 0 && offset >= catalog.homes().regional_end(lane) => {
                Treatment::Keep
            }
            _ => Treatment::Compact,
        };
        let late_home = catalog.homes().get(lane.stream).filter(|home| {
            treatment == Treatment::Compact
                && home.span_of(lane.partition, lane.origin, offset).is_some_and(|span| span.is_late)
        });
        let Some(home) = late_home else {
            parts.push((batch, rank, treatment));
            return Ok(());
        };
        let runs = with_read_timeout(async {
            loop {
                match resolve_late_batches(gateway, home, lane, offset, vec![batch.clone()]).await.transpose()
                {
                    Some(result) => return result,
                    None => tokio::time::sleep(LATE_FILTER_POLL_INTERVAL).await,
                }
            }
        })
        .await?;
        // Removing `compact` from the policy reveals late events that other replicas have already removed.
        let hides_late_events = [&catalog, &gateway.catalog().state()].iter().all(|catalog| {
            catalog
                .stream(lane.stream)
                .is_some_and(|row| CleanupPolicy::effective(&row.settings.labels, false).compact)
        });
        let treatment = if hides_late_events { Treatment::Compact } else { Treatment::Keep };
        parts.extend(runs.into_iter().map(|run| (run, rank, treatment)));
        Ok(())
    }
}

pub(crate) fn decode(batch: LaneBatch) -> Result<BatchRecordIter, BatchError> {
    decode_batch(clear_transactional_flag(batch.batch), &BatchLimits::FOR_STORED_BATCHES)
}

/// Runs [`add_batch`] for each part, on a blocking thread.
async fn add_batches(
    mut selector: Selector,
    (lane, lane_index): (Lane, usize),
    from: Offset,
    parts: Vec<(LaneBatch, Rank, Treatment)>,
) -> Result<Selector, PassError> {
    let added = run_blocking(move || {
        let result = parts.into_iter().try_for_each(|part| add_batch(&mut selector, lane_index, from, part));
        Ok(result.map(|()| selector))
    });
    Ok(added.await?.map_err(|error| damaged_batch_error(lane, from, &error))?)
}

/// Adds a batch of a read that started at `from`, and the hole before it.
fn add_batch(
    selector: &mut Selector,
    lane_index: usize,
    from: Offset,
    (batch, rank, treatment): (LaneBatch, Rank, Treatment),
) -> Result<(), BatchError> {
    let (base_offset, status) = (batch.base_offset, batch.transaction_status);
    selector.cover(lane_index, batch.previous_end().max(from)..batch.hole().end);
    if batch.event_count == 0 {
        return Ok(());
    }
    let view = BatchView::new(&batch.batch)?;
    // Apart from fillers, the markers of this producer record lost data.
    let is_loss_marker =
        view.is_control() && view.producer_id() == TransactionMarker::FILLER.producer && !batch.is_filler();
    if treatment != Treatment::LeaveUntouched && !is_loss_marker {
        selector.cover(lane_index, base_offset.max(from)..batch.next_offset());
    } else if view.is_transactional() && !view.is_control() {
        selector.add_untouched_transaction(lane_index, view.producer_id());
    }
    if view.is_control() {
        // At a filler's offset, another replica can still have a superseded event.
        if !batch.is_filler() {
            selector.add_marker(lane_index, base_offset, view.producer_id());
        }
        return Ok(());
    }
    if view.records_count() == 0
        || (status == TransactionStatus::Aborted && !NodeMutant::AbortedEventSupersedes.is_enabled())
    {
        return Ok(());
    }
    let is_uncertain = treatment != Treatment::Compact || is_possibly_superseded(&batch.batch);
    for (event, offset) in decode(batch)?.borrowed_events([]).zip((base_offset.0..).map(Offset)) {
        if offset >= from {
            let (key, is_tombstone) = (event.key, event.value.is_none());
            selector.add_event(lane_index, ScannedEvent { offset, rank, key, is_tombstone, is_uncertain });
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use meridian_batch::{BatchBuilder, Codec, Event, mark_possibly_superseded};

    use super::*;

    #[test]
    fn only_committed_events_supersede() {
        let mut builder = BatchBuilder::new(Codec::None);
        builder
            .push(&Event { key: Some("key".into()), value: Some("value".into()), ..Event::default() })
            .unwrap();
        let (value, committed) = (builder.build().unwrap(), TransactionStatus::Committed);
        let marker = |marker: TransactionMarker| marker.to_batch(Timestamp(1)).unwrap();
        let horizon = LaneHorizon {
            lane: Lane::default(),
            compact_before: Offset(14),
            purge_before: Offset(0),
            is_local: true,
        };
        let mut selector = Selector::new(vec![horizon], false, 1 << 20);
        for (offset, batch, transaction_status, treatment) in [
            (1, value.clone(), committed, Treatment::Compact),
            (3, value.clone(), committed, Treatment::Compact),
            (5, value.clone(), TransactionStatus::Aborted, Treatment::Compact),
            (7, value.clone(), TransactionStatus::Unknown, Treatment::LeaveUntouched),
            (9, mark_possibly_superseded(&value).unwrap(), committed, Treatment::Compact),
            (11, marker(TransactionMarker::LOSS), committed, Treatment::Compact),
            (13, marker(TransactionMarker::FILLER), committed, Treatment::Compact),
        ] {
            let batch = LaneBatch {
                hole_len: 1,
                base_offset: Offset(offset),
                event_count: 1,
                hlc: 0,
                batch,
                transaction_status,
            };
            add_batch(&mut selector, 0, Offset::ZERO, (batch, Rank::default(), treatment)).unwrap();
        }
        selector.finish_scan();
        let lane = selector.into_selection().lanes.remove(0);
        assert_eq!(lane.untouched, [Offset(6)..Offset(8), Offset(11)..Offset(12)]);
        assert_eq!(Vec::from_iter(lane.survivors), [3, 7, 9, 11]);
    }
}
