//! Chooses the shards and replicas from which a subscription reads.

use meridian_metadata::catalog::StreamRow;
use meridian_reads::generations::{ReadGeneration, has_whole_copy};
use meridian_reads::read_source::ReadSource;
use meridian_types::ShardId;
use meridian_wire::ApiError;

use super::Subscription;
use crate::subscribe::read_plan::ReadSourceChange;

impl Subscription {
    /// Switches to the stream's new shards, and returns whether it has moved.
    ///
    /// # Errors
    /// STREAM_NOT_FOUND, or PLACEMENT_REFUSED if the stream has left this region.
    pub(super) fn follow_move(&mut self) -> Result<bool, ApiError> {
        if self.generation == Some(ReadGeneration::current(self.gateway.reads(), self.stream)) {
            return Ok(false);
        }
        let row = self
            .gateway
            .readable_stream(self.stream, self.reads_deleted_stream)
            .ok_or_else(|| self.stream_deleted_error())?;
        self.gateway.check_stores_stream(&row)?;
        self.update_lanes(&row);
        Ok(true)
    }

    /// Adds lanes to the read plan for any new partitions, and for the new origins of restored regions. Follows the
    /// stream to other shards.
    pub(super) fn update_lanes(&mut self, row: &StreamRow) {
        let current_row = self.gateway.readable_stream(self.stream, self.reads_deleted_stream);
        let row =
            current_row.as_deref().filter(|current| current.generation() > row.generation()).unwrap_or(row);
        if self.generation.replace(ReadGeneration::of(row)) != Some(ReadGeneration::of(row)) {
            self.plan.shards().into_iter().for_each(|shard| self.local_lane_watch.unwatch(shard));
            self.plan.reset_shards(
                row.placement.as_ref().map(|placement| placement.custodians.clone()).unwrap_or_default(),
            );
            self.peer_watches.clear();
        }
        let catalog_state = self.gateway.catalog().state();
        let origins: Vec<_> = catalog_state.origins_of(row).collect();
        for &origin in &origins {
            if let Some(shards) = catalog_state.shard_range(row.custodian(origin), row.shard_set_shards) {
                self.plan.add_lanes(origin, shards, row.settings.partitions);
            }
        }
        self.update_merge(row, &origins);
        self.update_read_sources();
    }

    /// Chooses the replica from which each shard is read.
    pub(super) fn update_read_sources(&mut self) {
        for shard in self.plan.shards() {
            let mut replicas = self.gateway.region().readable_replicas(shard);
            replicas.is_locally_readable &= has_whole_copy(self.gateway.reads(), self.stream, shard);
            if let Some(change) = self.plan.update_source(shard, &replicas) {
                self.switch_read_source(shard, change);
            }
        }
        let nodes = self.plan.source_nodes();
        self.peer_watches.retain(|node, _| nodes.contains(node));
    }

    /// Stops watching `shard` for new events at its old source, and starts watching at the new source.
    fn switch_read_source(&mut self, shard: ShardId, change: ReadSourceChange) {
        match change.old_source {
            ReadSource::Local => self.local_lane_watch.unwatch(shard),
            ReadSource::Peer(node) => {
                if let Some(watch) = self.peer_watches.get(&node) {
                    watch.remove_shard(shard);
                }
            }
            ReadSource::Unavailable => {}
        }
        match change.new_source {
            ReadSource::Local => {
                if let Some(handle) = self.gateway.shard_host().get(shard) {
                    self.local_lane_watch.watch_shard(&handle);
                    self.plan.on_source_confirmed(shard, ReadSource::Local);
                }
            }
            ReadSource::Peer(node) => {
                let (gateway, stream, notify) = (&self.gateway, self.stream, &self.remote_update_notify);
                let watch = self
                    .peer_watches
                    .entry(node)
                    .or_insert_with(|| gateway.reads().peers().watch_lanes(node, stream, notify.clone()));
                watch.add_shard(shard);
            }
            ReadSource::Unavailable => {
                tracing::debug!(%shard, "a subscription is waiting because the shard's replicas are unavailable");
            }
        }
    }
}
