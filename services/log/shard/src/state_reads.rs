//! Reads a shard's state rows. The calls block on the index.

use meridian_storage::StateRow;
use meridian_types::{Seq, ShardId, StreamId, Timestamp};

use crate::{LogReader, ReadError};

impl LogReader {
    /// Returns up to `limit` of a shard's state rows (such as consumer group state) whose keys start with `prefix`.
    ///
    /// # Errors
    /// Fails if the index cannot be read.
    pub fn state_rows(
        &self,
        shard: ShardId,
        prefix: &[u8],
        after: Option<&[u8]>,
        limit: usize,
    ) -> Result<Vec<StateRow>, ReadError> {
        Ok(self.index().state_rows(shard, prefix, after, limit)?)
    }

    /// See [`meridian_storage::index::Index::state_complete_at`].
    ///
    /// # Errors
    /// Fails if the index cannot be read.
    pub fn state_complete_at(&self, shard: ShardId) -> Result<Seq, ReadError> {
        Ok(self.index().state_complete_at(shard)?)
    }

    /// Calls `read`, and returns whether the shard's state rows were [complete](meridian_storage::index::Index::state_complete_at) throughout.
    ///
    /// # Errors
    /// Fails if `read` fails, or the index cannot be read.
    pub fn with_state_completeness<T>(
        &self,
        shard: ShardId,
        read: impl FnOnce() -> Result<T, ReadError>,
    ) -> Result<(T, bool), ReadError> {
        let applied_seq = self.index().last_applied_frame(shard)?.map_or(Seq::ZERO, |mark| mark.seq);
        Ok((read()?, self.index().state_complete_at(shard)? <= applied_seq))
    }

    /// See [`meridian_storage::index::Index::state_rows_superseded_since`].
    ///
    /// # Errors
    /// Fails if the index cannot be read.
    pub fn state_rows_superseded_since(&self, shard: ShardId) -> Result<Option<Timestamp>, ReadError> {
        Ok(self.index().state_rows_superseded_since(shard)?)
    }

    /// See [`meridian_storage::index::Index::compact_purged_state_rows`].
    ///
    /// # Errors
    /// Fails if the index cannot be written.
    pub fn compact_purged_state_rows(&self) -> Result<(), ReadError> {
        Ok(self.index().compact_purged_state_rows()?)
    }

    /// Returns whether the shard has applied the fence of a stream's era. False if the index cannot be read.
    pub fn has_era_fence(&self, shard: ShardId, stream: StreamId, era: u32) -> bool {
        let key = meridian_storage::partition_barrier::BarrierRowKind::EraFence.key(stream, era);
        self.state_rows(shard, &key, None, 1).is_ok_and(|rows| !rows.is_empty())
    }
}
