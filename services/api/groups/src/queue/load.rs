//! Loads work queues from the shard's log. State rows are read page by page, because a large queue and all its rows may
//! not fit in memory together. Even the queue alone may not fit.

use std::sync::Arc;

use meridian_coordination::queue::Queue;
use meridian_coordination::queue::rows::{QueueLoader, schedule_key_prefix};
use meridian_coordination::queue_settings::QueueSettings;
use meridian_coordination::stored::GroupId;
use meridian_metadata::catalog::FeatureLevel;
use meridian_storage::StateRow;
use meridian_types::Cursor;
use meridian_types::mutant::NodeMutant;
use meridian_wire::ApiError;

use crate::content_keys::{ContentReader, encryption_key, has_erased_keys, key_id_of_job_row};
use crate::errors::not_leader_error;
use crate::lookup::RowSource;
use crate::manager::GroupManager;
use crate::runtime::memory::{GroupMemoryBudget, MemoryReservation};
use meridian_reads::state_rows::StateRowQuery;

/// Number of a queue's state rows that are loaded per page. This many rows always fit into one message.
const ROWS_PER_PAGE: usize = 100;
/// A queue larger than this size fails to load if the memory budget is full. A smaller queue is subject to the same
/// memory limit as a consumer group.
const LARGE_QUEUE_THRESHOLD_BYTES: usize = 64 << 10;

/// Pages through the rows of a shard whose keys share a prefix.
struct RowPager {
    source: RowSource,
    key_prefix: Vec<u8>,
    last_key: Option<Vec<u8>>,
    is_done: bool,
}

impl RowPager {
    fn new(source: RowSource, key_prefix: Vec<u8>) -> Self {
        Self { source, key_prefix, last_key: None, is_done: false }
    }

    /// Returns the next page, or `None` after the last.
    async fn next_page(&mut self, manager: &GroupManager) -> Result<Option<Vec<StateRow>>, ApiError> {
        if self.is_done {
            return Ok(None);
        }
        if self.source.node.is_some() {
            self.is_done = true;
            return manager.scan_rows_of(self.source, self.key_prefix.clone()).await.map(Some);
        }
        let shard = self.source.shard;
        let query = StateRowQuery {
            key_prefix: self.key_prefix.clone(),
            after_key: self.last_key.take(),
            max_rows_per_shard: ROWS_PER_PAGE,
        };
        let (reads, is_own_log) = (manager.reads(), shard.origin == manager.shard_host().local_origin());
        let node = is_own_log.then_some(reads.local_node().node);
        // A queue's position could otherwise be past jobs whose rows were skipped.
        let rows = reads.read_replica(node, shard, &query).await?.into_complete(reads)?;
        self.is_done = rows.len() < ROWS_PER_PAGE;
        self.last_key = rows.last().map(|row| row.key.to_vec());
        Ok(Some(rows))
    }
}

/// Restores a queue from a shard's log.
///
/// # Errors
/// SHARD_UNREACHABLE if the log cannot be read. NOT_READY if its rows are incomplete. OVERLOADED if there is not enough memory for the queue.
pub(crate) async fn load_queue_from_log(
    manager: &GroupManager,
    initial_state: (QueueSettings, u64, Cursor),
    id: &GroupId,
    source: RowSource,
    memory: &Arc<GroupMemoryBudget>,
) -> Result<Queue, ApiError> {
    let (is_ordered_by_key, term) = (initial_state.0.ordered_by_key, initial_state.1);
    // A region that has left the stream only hands the queue over. It leaves the pages that it cannot read in its log.
    let omits_encrypted_jobs =
        source.shard == manager.shard_of_group(id) && has_erased_keys(manager, id.stream);
    let mut content = ContentReader::new(manager, id.stream);
    let (mut loader, mut reservation) =
        (QueueLoader::new(initial_state, id, manager.now()), MemoryReservation::new(memory));
    for prefix in loader.row_key_prefixes.clone() {
        let has_jobs = prefix == id.jobs_key_prefix();
        let mut pager = RowPager::new(source, prefix);
        while let Some(mut page) = pager.next_page(manager).await? {
            if NodeMutant::ScheduledJobsForgotten.is_enabled() {
                page.retain(|row| !row.key.starts_with(&schedule_key_prefix(id)));
            }
            if has_jobs && omits_encrypted_jobs {
                page.retain(|row| key_id_of_job_row(row).is_none());
            } else if has_jobs {
                content.decrypt_job_rows(&mut page, term, is_ordered_by_key).await?;
            }
            page.iter().for_each(|row| loader.load_row(row));
            reservation.resize(loader.memory_bytes());
            if loader.memory_bytes() > LARGE_QUEUE_THRESHOLD_BYTES && !reservation.can_grow() {
                return Err(memory.memory_limit_error());
            }
        }
    }
    if content.has_seen_encrypted_content() {
        // Encrypted rows prove that the level has been raised. With an older catalog, this node would rewrite them
        // unencrypted.
        if !manager.catalog().state().has_feature_level(FeatureLevel::V0_4) {
            return Err(not_leader_error());
        }
        loader.set_content_key(encryption_key(manager, id).await?);
    }
    // Finish on a blocking thread, because this is slow for a queue with a million events.
    let mut queue =
        tokio::task::spawn_blocking(move || loader.finish()).await.map_err(|_| manager.not_ready_error())?;
    if NodeMutant::QueueReadsOn.is_enabled() {
        for extent in Box::pin(manager.stream_extents(id.stream)).await? {
            queue.advance_read_offset(extent.lane, extent.end_offset);
        }
    }
    Ok(queue)
}
