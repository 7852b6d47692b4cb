//! Decides how much of a stored lane readers may receive. A failover domain's home streams show only confirmed events,
//! and all other streams show everything (docs/internals/failover-domains.md).

use std::sync::Arc;

use meridian_metadata::catalog::{Catalog, FailoverDomain};
use meridian_shard::{LogReader, ReadError};
use meridian_types::home::ORDER_PARTITION;
use meridian_types::mutant::NodeMutant;
use meridian_types::{Lane, Offset, Seq, ShardId, StreamId};
use meridian_wire::v1::RestorePhase;

use crate::context::NodeContext;

/// Returns the failover domain of a home stream, if its first move has ended.
pub fn started_domain(catalog: &Catalog, stream: StreamId) -> Option<&Arc<FailoverDomain>> {
    catalog.domain_of(stream).filter(|domain| domain.has_started())
}

/// Returns the term of [`started_domain`], or 0.
pub fn domain_term(catalog: &Catalog, stream: StreamId) -> u64 {
    started_domain(catalog, stream).map_or(0, |domain| domain.term)
}

/// Returns the end of the quarantined range that contains `offset`, if there is one.
pub fn quarantine_end(catalog: &Catalog, lane: Lane, offset: Offset) -> Option<Offset> {
    catalog.homes().quarantined_ranges(lane).find(|range| range.contains(&offset)).map(|range| range.end)
}

fn confirmed_seq(
    node: &NodeContext,
    catalog: &Catalog,
    domain: &FailoverDomain,
    shard: ShardId,
) -> Option<Seq> {
    if NodeMutant::ReadsUnconfirmed.is_enabled() {
        return Some(Seq(u64::MAX));
    }
    node.receipts().confirmed_seq(catalog, domain, shard)
}

/// Returns the seq, at most `applied_seq`, after which the stream's events in a shard wait for receipts.
pub fn visible_seq(
    node: &NodeContext,
    catalog: &Catalog,
    stream: StreamId,
    shard: ShardId,
    applied_seq: Seq,
) -> Seq {
    match started_domain(catalog, stream).filter(|domain| domain.home == shard.origin) {
        Some(domain) => confirmed_seq(node, catalog, domain, shard).unwrap_or_default().min(applied_seq),
        None => applied_seq,
    }
}

/// The part of a stored lane that a node lets readers receive.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LaneVisibility {
    /// The offset after the last event that the node knows to be confirmed.
    pub end_offset: Offset,
    /// The seq of the lane's last stored frame, or 0 if it has none.
    pub last_seq: Seq,
    /// Whether `end_offset` may be far too low, because the node has no receipts yet or the home is moving.
    pub is_uncertain: bool,
}

/// Returns `None` if the whole lane is always visible. `catalog` must be read after `stored_end`. Blocks on the index.
///
/// # Errors
/// The index cannot be read.
pub fn lane_visibility(
    node: &NodeContext,
    catalog: &Catalog,
    lane: Lane,
    stored_end: Offset,
) -> Result<Option<LaneVisibility>, ReadError> {
    let Some(limit) = ReadLimit::for_lane(node, catalog, lane, stored_end) else { return Ok(None) };
    let reader = node.shard_host().reader();
    let last_seq = reader.seq_before_offset(lane, stored_end)?.unwrap_or_default();
    let end_offset = limit.visible_end(&reader)?;
    Ok(Some(LaneVisibility {
        end_offset,
        last_seq,
        is_uncertain: limit.is_uncertain && end_offset < stored_end,
    }))
}

/// The inputs that decide the visible end of a failover domain's lane.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ReadLimit {
    lane: Lane,
    stored_end: Offset,
    /// The end of the stored events that a cut contains.
    ordered_end: Offset,
    /// The last confirmed frame, if the lane is the home's.
    confirmed_frame: Option<(ShardId, Seq)>,
    is_uncertain: bool,
}

impl ReadLimit {
    /// Returns `None` if the whole lane is always visible. `catalog` must be read after `stored_end`.
    pub(crate) fn for_lane(
        node: &NodeContext,
        catalog: &Catalog,
        lane: Lane,
        stored_end: Offset,
    ) -> Option<Self> {
        let domain = started_domain(catalog, lane.stream).filter(|_| lane.partition != ORDER_PARTITION)?;
        if catalog.restores().phase(lane.stream) == RestorePhase::Placing {
            // Readers wait, and the restore must see lanes that are in no segment yet.
            return None;
        }
        let ordered_end =
            catalog.homes().get(lane.stream)?.ordered_end(lane.partition, lane.origin).min(stored_end);
        let home_shard =
            catalog.shard_of(lane).filter(|shard| shard.origin == domain.home && lane.origin == domain.home);
        let seq = home_shard.and_then(|shard| confirmed_seq(node, catalog, domain, shard));
        Some(Self {
            lane,
            stored_end,
            ordered_end,
            confirmed_frame: home_shard.map(|shard| (shard, seq.unwrap_or_default())),
            is_uncertain: home_shard.is_some() && (seq.is_none() || domain.pending_move.is_some()),
        })
    }

    /// Like [`ReadLimit::visible_end`], but returns `None` instead of reading the index.
    pub(crate) fn cached_visible_end(&self, reader: &LogReader) -> Option<Offset> {
        let Some((shard, seq)) = self.confirmed_frame else { return Some(self.ordered_end) };
        Some(reader.cached_lane_end_at(shard, self.lane, seq)?.clamp(self.ordered_end, self.stored_end))
    }

    pub(crate) fn visible_end(&self, reader: &LogReader) -> Result<Offset, ReadError> {
        let Some((_, seq)) = self.confirmed_frame else { return Ok(self.ordered_end) };
        Ok(reader.lane_end_at(self.lane, seq, self.stored_end)?.max(self.ordered_end))
    }
}
