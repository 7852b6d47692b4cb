//! Restores queues from their stored rows, page by page. A large queue may not fit into memory twice, or at all.

use std::sync::Arc;

use meridian_coordination::queue::Queue;
use meridian_coordination::queue::rows::Restoring;
use meridian_coordination::queue_settings::Settings;
use meridian_coordination::stored::GroupId;
use meridian_storage::KeptRow;
use meridian_types::{Cursor, ShardId};
use meridian_wire::ApiError;

use crate::manager::GroupManager;
use crate::runtime::memory::{Memory, Share};
use meridian_reads::kept_rows::Wanted;

/// Rows per page. This many rows of a queue always fit into one message.
const ROWS_AT_ONCE: usize = 100;
/// A queue with less in-flight state than this is loaded under the same memory limit as a consumer group.
const SMALL_BYTES: usize = 64 << 10;

/// Pages through the rows of a shard whose keys share a prefix.
struct Rows {
    shard: ShardId,
    prefix: Vec<u8>,
    after: Option<Vec<u8>>,
    is_over: bool,
}

impl Rows {
    fn new(shard: ShardId, prefix: Vec<u8>) -> Self {
        Self { shard, prefix, after: None, is_over: false }
    }

    /// Returns the next page, or `None` after the last.
    async fn next(&mut self, manager: &GroupManager) -> Result<Option<Vec<KeptRow>>, ApiError> {
        if self.is_over {
            return Ok(None);
        }
        let shard = self.shard;
        let wanted = Wanted { prefix: self.prefix.clone(), after: self.after.take(), limit: ROWS_AT_ONCE };
        let parts = if shard.origin == manager.host().home() {
            manager.reads().kept_here(vec![shard], wanted).await?
        } else {
            manager.reads().kept_rows([shard], &wanted).await?
        };
        if parts.is_empty() {
            return Err(manager.reads().shard_unreachable(shard));
        }
        let rows: Vec<KeptRow> = parts.into_iter().flat_map(|(_, rows)| rows).collect();
        self.is_over = rows.len() < ROWS_AT_ONCE;
        self.after = rows.last().map(|row| row.key.to_vec());
        Ok(Some(rows))
    }
}

/// Restores a queue from a shard's log.
///
/// # Errors
/// SHARD_UNREACHABLE if the log cannot be read. OVERLOADED if there is not enough memory for the queue.
pub(crate) async fn restore_queue(
    manager: &GroupManager,
    begins: (Settings, u64, Cursor),
    id: &GroupId,
    shard: ShardId,
    memory: &Arc<Memory>,
) -> Result<Queue, ApiError> {
    let (mut restoring, mut share) = (Restoring::new(begins, id, manager.now()), Share::new(memory));
    for prefix in restoring.keys.clone() {
        let mut rows = Rows::new(shard, prefix);
        while let Some(part) = rows.next(manager).await? {
            part.iter().for_each(|row| restoring.take(row));
            share.set(restoring.memory());
            if restoring.memory() > SMALL_BYTES && !share.has_room() {
                return Err(memory.full());
            }
        }
    }
    // This can be slow for a queue with a million events.
    tokio::task::spawn_blocking(move || restoring.finish()).await.map_err(|_| manager.not_ready())
}
