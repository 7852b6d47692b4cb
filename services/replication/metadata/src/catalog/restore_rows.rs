//! The catalog's record of restored streams and shards, which determines eras and translates cursors.

use std::collections::BTreeSet;
use std::sync::Arc;

use meridian_types::{Cursor, Offset, Origin, ShardId, ShardNo, StreamId, TenantId};
use meridian_wire::{parse_origin, v1};
use rpds::RedBlackTreeMapSync;

use super::error::{CatalogError, malformed_error};
use super::fields::field_to_u16;

#[derive(Clone, Debug, Default, PartialEq)]
pub struct Restores {
    pub(super) streams: RedBlackTreeMapSync<StreamId, Arc<v1::CatalogStreamRestore>>,
    pub(super) shard_eras: RedBlackTreeMapSync<ShardId, Vec<ShardEra>>,
    pub(super) order_resets: RedBlackTreeMapSync<StreamId, Vec<v1::CatalogOrderReset>>,
    last_shard_restore: u32,
}

/// One increase of a shard's era. See `CatalogShardEra`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct ShardEra {
    pub next_stream: StreamId,
    pub restore_number: u32,
    pub tenants_at_risk: BTreeSet<TenantId>,
    pub orders_at_risk: Vec<StreamId>,
}

/// The messages contain no floats.
impl Eq for Restores {}

impl Restores {
    pub fn of_stream(&self, stream: StreamId) -> Option<&v1::CatalogStreamRestore> {
        self.streams.get(&stream).map(Arc::as_ref)
    }

    pub fn phase(&self, stream: StreamId) -> v1::RestorePhase {
        self.of_stream(stream).map_or(v1::RestorePhase::Unspecified, v1::CatalogStreamRestore::phase)
    }

    pub fn source(&self, stream: StreamId) -> Option<&v1::StreamSource> {
        self.of_stream(stream)?.source.as_ref()
    }

    /// Returns the offset that separates a stream's restored events from its published ones.
    pub fn restored_before(&self, stream: StreamId) -> Offset {
        Offset::ZERO.advanced_to_era(self.source(stream).map_or(0, |source| source.era))
    }

    /// Returns how often the shard's era has been raised since the stream was created.
    pub(super) fn era_increase(&self, shard: ShardId, stream: StreamId) -> u32 {
        self.shard_eras.get(&shard).into_iter().flatten().filter(|era| stream < era.next_stream).count()
            as u32
    }

    /// Returns the number of the cluster's last shard restore, or 0.
    pub fn last_shard_restore(&self) -> u32 {
        self.last_shard_restore
    }

    /// Returns the number of the last restore of a matching shard that put the tenant's transactions at risk, or 0.
    pub fn last_loss(&self, tenant: TenantId, is_match: impl Fn(ShardId) -> bool) -> u32 {
        let eras = self.shard_eras.iter().filter(|(shard, _)| is_match(**shard)).flat_map(|(_, eras)| eras);
        eras.filter(|era| era.tenants_at_risk.contains(&tenant))
            .map(|era| era.restore_number)
            .max()
            .unwrap_or(0)
    }

    /// Returns how often an ordered stream may have lost decided cuts.
    pub fn order_loss_count(&self, stream: StreamId) -> u64 {
        let eras = self.shard_eras.values().flatten().filter(|era| era.orders_at_risk.contains(&stream));
        (eras.count() + self.order_resets(stream).iter().filter(|reset| reset.loss_number > 0).count()) as u64
    }

    pub fn order_resets(&self, stream: StreamId) -> &[v1::CatalogOrderReset] {
        self.order_resets.get(&stream).map_or(&[][..], Vec::as_slice)
    }

    /// Returns a number that increases whenever a mirror repair or a lost region resets the stream's order.
    pub fn order_reset_revision(&self, stream: StreamId) -> u32 {
        self.order_resets(stream).iter().map(|reset| 2 - u32::from(reset.is_pending)).sum()
    }

    /// Returns the streams whose order resets wait for a repair of the origin's mirrors.
    pub fn streams_awaiting_repair(&self, origin: Origin) -> BTreeSet<StreamId> {
        let resets = self.order_resets.values().flatten();
        resets
            .filter(|reset| reset.is_pending && reset.origin == Some(v1::Origin::from(origin)))
            .map(|reset| StreamId(reset.stream_id))
            .collect()
    }

    pub(super) fn record_order_reset(&mut self, reset: v1::CatalogOrderReset) {
        let stream = StreamId(reset.stream_id);
        let mut resets = self.order_resets(stream).to_vec();
        resets.push(reset);
        self.order_resets.insert_mut(stream, resets);
    }

    /// Whether the shard's last restore put the tenant's transactions at risk.
    pub fn is_at_risk(&self, tenant: TenantId, shard: ShardId) -> bool {
        let last = self.shard_eras.get(&shard).and_then(|eras| eras.last());
        last.is_some_and(|era| era.tenants_at_risk.contains(&tenant))
    }

    /// Returns the restores that lead from the stream `from` to `stream`, oldest first. `None` if the two are unrelated.
    fn chain(&self, from: StreamId, stream: StreamId) -> Option<Vec<&v1::StreamSource>> {
        let newest = self.source(stream)?;
        let mut chain: Vec<_> = std::iter::once(newest).chain(&newest.earlier).collect();
        let oldest = chain.iter().position(|source| source.stream_id == from.0)?;
        chain.truncate(oldest + 1);
        chain.reverse();
        Some(chain)
    }

    /// Converts a cursor of a source stream to one of `stream`, which has `partitions` partitions. Lanes that were not
    /// restored are left out. `None` if the cursor belongs to an unrelated stream.
    pub fn translate_cursor(&self, cursor: &Cursor, stream: StreamId, partitions: u32) -> Option<Cursor> {
        let chain = self.chain(cursor.stream, stream)?;
        // The source may have entered a later era after the backup. Such a position must not skip new events.
        let first_new = Offset::ZERO.advanced_to_era(chain.first()?.era).0;
        let mut translated = Cursor::start(stream);
        for (lane, next) in cursor.lanes().filter(|(lane, _)| lane.partition.0 < partitions) {
            if let Some(origin) = map_origin(&chain, lane.origin) {
                translated.set(origin, lane.partition, next.min(Offset(first_new.saturating_sub(1))));
            }
        }
        Some(translated)
    }

    pub(super) fn record_shard_era(&mut self, shard: ShardId, era: ShardEra) {
        self.last_shard_restore = self.last_shard_restore.max(era.restore_number);
        let mut eras = self.shard_eras.get(&shard).cloned().unwrap_or_default();
        eras.push(era);
        self.shard_eras.insert_mut(shard, eras);
    }

    pub(super) fn record_retention_change(&mut self, stream: StreamId) {
        if let Some(restore) = self.streams.get_mut(&stream) {
            Arc::make_mut(restore).retention_changed = true;
        }
    }

    pub(super) fn write_to_snapshot(&self, state: &mut v1::CatalogState) {
        state.stream_restores = self.streams.values().map(|row| row.as_ref().clone()).collect();
        state.order_resets = self.order_resets.values().flatten().cloned().collect();
        for (shard, eras) in &self.shard_eras {
            state.shard_eras.extend(eras.iter().map(|era| v1::CatalogShardEra {
                origin: Some(shard.origin.into()),
                shard_number: shard.no.0.into(),
                next_stream_id: era.next_stream.0,
                restore_number: era.restore_number,
                tenants_at_risk: era.tenants_at_risk.iter().map(|tenant| tenant.0).collect(),
                orders_at_risk: era.orders_at_risk.iter().map(|stream| stream.0).collect(),
            }));
        }
    }

    pub(super) fn from_snapshot(state: &v1::CatalogState) -> Result<Self, CatalogError> {
        let mut restores = Self::default();
        for row in &state.stream_restores {
            restores.streams.insert_mut(StreamId(row.stream_id), Arc::new(row.clone()));
        }
        for reset in &state.order_resets {
            restores.record_order_reset(reset.clone());
        }
        for era in &state.shard_eras {
            let origin =
                parse_origin(era.origin.as_ref()).map_err(|error| malformed_error(error.to_string()))?;
            let no = ShardNo(field_to_u16("shard", era.shard_number)?);
            let era = ShardEra {
                next_stream: StreamId(era.next_stream_id),
                restore_number: era.restore_number,
                tenants_at_risk: era.tenants_at_risk.iter().copied().map(TenantId).collect(),
                orders_at_risk: era.orders_at_risk.iter().copied().map(StreamId).collect(),
            };
            restores.record_shard_era(ShardId { origin, no }, era);
        }
        Ok(restores)
    }
}

fn map_origin(chain: &[&v1::StreamSource], origin: Origin) -> Option<Origin> {
    chain.iter().try_fold(origin, |origin, source| {
        let mapping =
            source.origins.iter().find(|mapping| mapping.source == Some(v1::Origin::from(origin)))?;
        parse_origin(mapping.target.as_ref()).ok()
    })
}
