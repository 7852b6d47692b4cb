//! Tracks the shards whose state rows are incomplete, because this replica has skipped frames whose replacements it has
//! not applied yet. Earlier releases ignore these index rows.
//!
//! The state rows of such a replica are a mixture of older and newer values. It defers purges, which would otherwise
//! delete the rows whose rewrite it has skipped.

use meridian_types::{Seq, ShardId};

use super::key_rows::shard_row_key;
use super::keys::{Family, INCOMPLETE_STATE_TAG};
use super::rows::{FieldReader, IndexRow, read_row};
use super::{IndexError, KeyValueStore, KvBatch, RowError};

/// A replica's progress towards complete state rows. Both fields are zero if it has skipped none.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct IncompleteState {
    /// The last frame that replaces a skipped row.
    pub complete_at: Seq,
    deferred_purge: Seq,
}

impl IndexRow for IncompleteState {
    const COLUMN_FAMILY: Family = Family::Cursors;

    fn encode_fields(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.complete_at.0.to_le_bytes());
        out.extend_from_slice(&self.deferred_purge.0.to_le_bytes());
    }

    fn decode_fields(fields: &mut FieldReader<'_>) -> Result<Self, RowError> {
        Ok(Self { complete_at: Seq(fields.read_u64()?), deferred_purge: Seq(fields.read_u64()?) })
    }
}

impl IncompleteState {
    pub fn read(kv: &dyn KeyValueStore, shard: ShardId) -> Result<Self, IndexError> {
        Ok(read_row(kv, &shard_row_key(INCOMPLETE_STATE_TAG, shard, &[]))?.unwrap_or_default())
    }

    /// Advances the shard to `applied_seq`, past frames that purge the rows through `purge_seq` or whose skipped rows are
    /// replaced at `replaced_at`. Returns the seq through which to purge now. Zero stands for none.
    pub fn advance(
        &mut self,
        shard: ShardId,
        applied_seq: Seq,
        (purge_seq, replaced_at): (Seq, Seq),
        batch: &mut KvBatch,
    ) -> Seq {
        let pending = Self {
            complete_at: self.complete_at.max(replaced_at),
            deferred_purge: self.deferred_purge.max(purge_seq),
        };
        let is_complete = applied_seq >= pending.complete_at;
        let next = if is_complete { Self { deferred_purge: Seq::ZERO, ..*self } } else { pending };
        if std::mem::replace(self, next) != next {
            batch.put(Family::Cursors, shard_row_key(INCOMPLETE_STATE_TAG, shard, &[]), next.encode());
        }
        if is_complete { pending.deferred_purge } else { Seq::ZERO }
    }
}
