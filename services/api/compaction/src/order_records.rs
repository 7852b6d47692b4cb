//! Removes the order records that no surviving event needs (docs/internals/compaction.md#order-records).
//!
//! A reader can take its cuts from one replica and its events from another. A node therefore first stores a *plan*, and
//! applies it only after a purge has shown that all copies have removed the same events.

use std::collections::BTreeMap;
use std::ops::Range;

use meridian_gateway::Gateway;
use meridian_metadata::catalog::CompactionHorizon;
use meridian_reads::gather::SHARD_QUERY_TIMEOUT;
use meridian_reads::lane_read::LaneBatch;
use meridian_reads::local_replicas::run_blocking;
use meridian_reads::routed_read::read_lane_in_region;
use meridian_sequencer::OrderedStream;
use meridian_shard::{LaneCompaction, LogReader, ReadError};
use meridian_types::home::{ORDER_PARTITION, StreamHome};
use meridian_types::{Lane, Offset, Partition, StreamId};
use meridian_wire::ApiError;
use roaring::RoaringTreemap;

use crate::lane_scan::BYTES_PER_READ;
use crate::pass_error::{PassError, with_read_timeout};

/// The pending compaction of one order lane. It is stored as the lane's progress, so that it survives a restart.
#[derive(Debug, PartialEq)]
struct Plan {
    /// The horizon's generation after the events were scanned.
    generation: u64,
    /// A later shard restore or mirror repair cancels the plan, because it can replace cuts and events.
    last_shard_restore: u64,
    /// The offset and the HLC of the last survivor. The plan does not cover later records.
    last_record: (Offset, u64),
    survivors: RoaringTreemap,
}

impl Plan {
    fn encode(&self) -> Vec<u8> {
        let (offset, hlc) = self.last_record;
        let mut row =
            [self.generation, self.last_shard_restore, offset.0, hlc].map(u64::to_le_bytes).concat();
        self.survivors.serialize_into(&mut row).expect("writing to a vector cannot fail");
        row
    }

    fn decode(row: &[u8]) -> Option<Self> {
        let fields = *row.as_chunks::<8>().0.first_chunk::<4>()?;
        let survivors = RoaringTreemap::deserialize_from(&row[size_of_val(&fields)..]).ok()?;
        let [generation, last_shard_restore, offset, hlc] = fields.map(u64::from_le_bytes);
        Some(Self { generation, last_shard_restore, last_record: (Offset(offset), hlc), survivors })
    }
}

/// Applies the plans that a purge has reached, and then makes the next ones. Call this after compacting the events.
pub(crate) async fn compact_order_lanes(
    gateway: &Gateway,
    horizon: &CompactionHorizon,
) -> Result<(), PassError> {
    let (catalog, stream) = (gateway.catalog().state(), horizon.compact_before.stream);
    if catalog.homes().home_of_cuts(stream).is_none() {
        return Ok(());
    }
    let (reader, last_restore) =
        (gateway.shard_host().reader(), u64::from(catalog.restores().last_shard_restore()));
    let plans = run_blocking(move || load_plans(&reader, stream, last_restore)).await?;
    if plans.is_empty() || plans.values().flatten().any(|plan| plan.generation > horizon.purge_generation) {
        return Ok(());
    }
    for (lane, plan) in plans {
        let Some(Plan { last_record: (last, _), survivors, .. }) = plan else { continue };
        let compaction = LaneCompaction { lane, before: last.plus(1), survivors, untouched: Vec::new() };
        let report = gateway.shard_host().compact_lanes(vec![compaction]).await?;
        gateway.metrics().log_compaction_removed_bytes.inc_by(report.removed_bytes);
        let reader = gateway.shard_host().reader();
        run_blocking(move || reader.put_compaction_progress(lane, &[])).await?;
    }
    if horizon.pending_purge.is_some() {
        Box::pin(store_plans(gateway, horizon, last_restore)).await?;
    }
    Ok(())
}

/// Returns this node's order lanes, each with its plan if that is still valid.
fn load_plans(
    reader: &LogReader,
    stream: StreamId,
    last_shard_restore: u64,
) -> Result<BTreeMap<Lane, Option<Plan>>, ReadError> {
    let mut plans = BTreeMap::new();
    for (lane, _) in
        reader.lanes_of(stream)?.into_iter().filter(|(lane, _)| lane.partition == ORDER_PARTITION)
    {
        let mut plan = reader.compaction_progress(lane)?.and_then(|row| Plan::decode(&row));
        if let Some((offset, hlc)) = plan.as_ref().map(|plan| plan.last_record)
            && reader.header_at_offset(lane, offset)?.is_none_or(|header| header.received_hlc().0 != hlc)
        {
            plan = None;
        }
        plans.insert(lane, plan.filter(|plan| plan.last_shard_restore == last_shard_restore));
    }
    Ok(plans)
}

async fn store_plans(
    gateway: &Gateway,
    horizon: &CompactionHorizon,
    last_shard_restore: u64,
) -> Result<(), PassError> {
    let stream = horizon.compact_before.stream;
    let Some(order) = gateway.sequencer().ordered_stream(stream) else { return Ok(()) };
    let prefix = with_read_timeout(order.records_before(|cut| {
        horizon.compact_before.lanes().all(|(lane, end)| cut.get(lane.origin, lane.partition) >= end)
    }))
    .await?;
    let (mut needed, ends) = (BTreeMap::new(), Vec::from_iter(prefix.cut.lane_offsets()));
    for (origin, partition, end) in ends {
        add_needed_records(gateway, &order, Lane { stream, partition, origin }, end, &mut needed).await?;
    }
    // The scan may have read a replica that knows a later generation.
    Box::pin(gateway.catalog().read_barrier(SHARD_QUERY_TIMEOUT)).await.map_err(ApiError::from)?;
    let (catalog, reader) = (gateway.catalog().state(), gateway.shard_host().reader());
    let generation = catalog.compaction_horizon(stream).map(|horizon| horizon.generation);
    let Some((generation, home)) = generation.zip(catalog.homes().home_of_cuts(stream).cloned()) else {
        return Ok(());
    };
    let stored = run_blocking(move || {
        for (lane, last) in prefix.ends {
            let Some(header) = reader.header_at_offset(lane, last)? else { continue };
            let mut survivors = needed.remove(&lane).unwrap_or_default();
            survivors.extend(term_ends(&reader, &home, lane)?);
            survivors.insert(last.0);
            let plan = Plan {
                generation,
                last_shard_restore,
                last_record: (last, header.received_hlc().0),
                survivors,
            };
            reader.put_compaction_progress(lane, &plan.encode())?;
        }
        Ok(())
    });
    Ok(stored.await?)
}

/// Returns the offsets of each finished term's last two records. If the last is a marker for lost cuts, the other one
/// stands in for them.
fn term_ends(reader: &LogReader, home: &StreamHome, lane: Lane) -> Result<Vec<u64>, ReadError> {
    let mut offsets = Vec::new();
    // The catalog records the offsets of order lanes under partition 0.
    for term in home.spans(Partition(0)).filter(|term| term.origin == lane.origin) {
        if let Some(last) = reader.header_at_offset(lane, Offset(term.lane_end.0.saturating_sub(1)))? {
            offsets.extend([last.previous_end().0.saturating_sub(1), last.base_offset.0]);
        }
    }
    Ok(offsets)
}

/// Adds the records that the events of `lane` before `end` need.
async fn add_needed_records(
    gateway: &Gateway,
    order: &OrderedStream,
    lane: Lane,
    end: Offset,
    needed: &mut BTreeMap<Lane, RoaringTreemap>,
) -> Result<(), PassError> {
    let mut next = Offset::ZERO;
    while next < end {
        let (batches, _) =
            with_read_timeout(read_lane_in_region(gateway.reads(), lane, next, BYTES_PER_READ)).await?;
        for range in possible_events(&batches, next..end) {
            next = next.max(range.start);
            while next < range.end.min(end) {
                let (records, cut_end) = with_read_timeout(order.records_of_event(lane, next)).await?;
                if cut_end <= next {
                    return Err(PassError::Unordered(lane));
                }
                for (order_lane, offset) in records {
                    needed.entry(order_lane).or_default().insert(offset.0);
                }
                next = cut_end;
            }
        }
    }
    Ok(())
}

/// Returns the ascending ranges outside the holes of a read of `wanted`. They include gaps, and the offsets past the end
/// of the lane, because another region may have those events.
fn possible_events(batches: &[LaneBatch], wanted: Range<Offset>) -> Vec<Range<Offset>> {
    let (mut ranges, mut start) = (Vec::new(), wanted.start);
    for batch in batches.iter().filter(|batch| !batch.hole().is_empty()) {
        ranges.push(start..batch.previous_end());
        start = batch.base_offset;
    }
    let read_end = batches.last().map(LaneBatch::next_offset).filter(|end| *end > wanted.start);
    ranges.push(start..read_end.unwrap_or(wanted.end));
    ranges
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_holes_need_no_order() {
        let event =
            |hole_len, base| LaneBatch { hole_len, event_count: 1, ..LaneBatch::gap_before(Offset(base)) };
        let offsets = |batches: &[LaneBatch]| -> Vec<u64> {
            let ranges = possible_events(batches, Offset(2)..Offset(12));
            ranges.into_iter().flat_map(|range| range.start.0..range.end.0).collect()
        };
        assert_eq!(offsets(&[event(4, 4), event(2, 9), event(0, 10)]), [4, 5, 6, 9, 10]);
        assert_eq!(offsets(&[LaneBatch::gap_before(Offset(4))]), [2, 3]);
        assert_eq!(offsets(&[]), Vec::from_iter(2..12_u64));
    }

    #[test]
    fn plan_survives_encoding() {
        let survivors = RoaringTreemap::from_iter([3_u64, 1 << 40]);
        let plan =
            Plan { generation: 7, last_shard_restore: 2, last_record: (Offset(1 << 40), 9), survivors };
        assert_eq!(Plan::decode(&plan.encode()), Some(plan));
        assert_eq!(Plan::decode(&[]), None);
    }
}
