//! Brings queues back from their rows, a part at a time: a large one does not fit into memory twice, nor one for which the node has no room.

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

/// So many of a queue's rows fit into a message in any case.
const ROWS_AT_ONCE: usize = 100;
/// A queue with less under way comes into memory for as long as groups do.
const SMALL_BYTES: usize = 64 << 10;

/// Rows of a shard whose keys begin alike.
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

    /// The next part; none: those were all.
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

/// A queue as a shard's log has it.
///
/// # Errors
/// SHARD_UNREACHABLE; OVERLOADED: there is no room for it.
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
    // With a million events that takes a moment.
    tokio::task::spawn_blocking(move || restoring.finish()).await.map_err(|_| manager.not_ready())
}
