//! Reads the state rows of many groups with few storage reads, for the groups' statistics.
//!
//! All kinds of rows sort by tenant, group name and stream. A scan visits the groups in that order, so a page that was
//! read for one group usually also has the rows of the following groups.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use meridian_reads::state_rows::StateRowQuery;
use meridian_storage::StateRow;
use meridian_types::ShardId;
use parking_lot::Mutex;
use tokio::time::{Instant, timeout_at};

use crate::manager::GroupManager;

/// Number of group, position or queue rows to read per page. This many rows always fit into one message.
pub(super) const ROWS_PER_PAGE: usize = 100;
/// Timeout for reading a page of rows from a shard that this node leads. It only guards against a stalled disk.
const LOCAL_PAGE_READ_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for reading a page of rows from a shard that this node does not lead.
const PAGE_READ_TIMEOUT: Duration = Duration::from_secs(1);

/// A shard did not return its rows in time.
#[derive(Debug)]
pub(super) struct ShardUnreadable;

/// Reads pages of rows for one pass. A shard that fails once is not asked again.
pub(super) struct RowPageSource<'a> {
    manager: &'a GroupManager,
    led_shards: BTreeSet<ShardId>,
    /// After this time, only the shards that this node leads (`led_shards`) are read.
    deadline: Instant,
    failed_shards: Mutex<BTreeSet<ShardId>>,
}

impl<'a> RowPageSource<'a> {
    pub fn new(manager: &'a GroupManager, led_shards: BTreeSet<ShardId>, deadline: Instant) -> Self {
        Self { manager, led_shards, deadline, failed_shards: Mutex::default() }
    }

    async fn read(&self, shard: ShardId, query: &StateRowQuery) -> Result<Vec<StateRow>, ShardUnreadable> {
        let now = Instant::now();
        let deadline = if self.led_shards.contains(&shard) {
            now + LOCAL_PAGE_READ_TIMEOUT
        } else {
            self.deadline.min(now + PAGE_READ_TIMEOUT)
        };
        let has_failed = self.failed_shards.lock().contains(&shard);
        if has_failed || deadline <= now {
            return Err(ShardUnreadable);
        }
        let result = timeout_at(deadline, Box::pin(self.manager.reads().read_rows([shard], query))).await;
        let Some((_, rows)) = result.ok().and_then(Result::ok).and_then(|mut pages| pages.pop()) else {
            self.failed_shards.lock().insert(shard);
            return Err(ShardUnreadable);
        };
        Ok(rows)
    }
}

/// The rows of one kind that have been read ahead from one shard.
#[derive(Default)]
struct ReadAheadBuffer {
    rows: VecDeque<StateRow>,
    last_key: Option<Vec<u8>>,
    is_at_end: bool,
}

/// Returns rows by key prefix. For each shard and kind of row, prefixes must be requested in ascending order.
pub(super) struct RowReader<'a> {
    source: &'a RowPageSource<'a>,
    /// Length of the key prefix that all requests for one kind of row share. Reading ahead stops at the first key
    /// without that prefix.
    shared_key_prefix_len: usize,
    /// Keyed by shard and by the first byte of the keys, which is the kind of row.
    read_ahead: BTreeMap<(ShardId, u8), ReadAheadBuffer>,
}

impl<'a> RowReader<'a> {
    pub fn new(source: &'a RowPageSource<'a>, shared_key_prefix_len: usize) -> Self {
        Self { source, shared_key_prefix_len, read_ahead: BTreeMap::new() }
    }

    /// Returns the next row whose key starts with `prefix`, or `None` after the last.
    pub async fn next_row(
        &mut self,
        shard: ShardId,
        prefix: &[u8],
        page_size: usize,
    ) -> Result<Option<StateRow>, ShardUnreadable> {
        let read_ahead = self.read_ahead.entry((shard, prefix[0])).or_default();
        loop {
            while read_ahead.rows.front().is_some_and(|row| row.key[..] < *prefix) {
                read_ahead.rows.pop_front();
            }
            if let Some(row) = read_ahead.rows.front() {
                let is_match = row.key.starts_with(prefix);
                return Ok(if is_match { read_ahead.rows.pop_front() } else { None });
            }
            if read_ahead.is_at_end {
                return Ok(None);
            }
            // Skip the rows of groups that were not requested, such as the jobs of a large queue that is in memory.
            let key_before_prefix =
                (prefix.len() > self.shared_key_prefix_len).then(|| prefix[..prefix.len() - 1].to_vec());
            let query = StateRowQuery {
                key_prefix: prefix[..self.shared_key_prefix_len].to_vec(),
                after_key: read_ahead.last_key.clone().max(key_before_prefix),
                max_rows_per_shard: page_size,
            };
            let rows = self.source.read(shard, &query).await?;
            read_ahead.is_at_end = rows.len() < page_size;
            read_ahead.last_key = rows.last().map(|row| row.key.to_vec());
            read_ahead.rows = rows.into();
        }
    }
}
