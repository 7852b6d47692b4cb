//! Implements openraft's log storage on top of [`RaftGroupFiles`].

use std::fmt::Debug;
use std::io;
use std::ops::{Bound, RangeBounds};
use std::sync::Arc;

use openraft::storage::{IOFlushed, LogState, RaftLogReader, RaftLogStorage};

use super::disk::{RaftGroupFiles, run_blocking};
use crate::raft::{
    Entry, LogId, TypeConfig, Vote, log_id_from_wire, log_id_to_wire, vote_from_wire, vote_to_wire,
};

/// Size limit of the entries in one message, unless a single entry is larger.
const MAX_ENTRY_BATCH_BYTES: usize = 256 * 1024;

/// Stores the Raft log and the vote.
#[derive(Clone)]
pub(crate) struct LogStore {
    files: Arc<RaftGroupFiles>,
}

impl LogStore {
    pub(super) fn new(files: Arc<RaftGroupFiles>) -> Self {
        Self { files }
    }
}

impl RaftLogReader<TypeConfig> for LogStore {
    async fn try_get_log_entries<R: RangeBounds<u64> + Clone + Debug + Send>(
        &mut self,
        range: R,
    ) -> Result<Vec<Entry>, io::Error> {
        let start_index = match range.start_bound() {
            Bound::Included(index) => *index,
            Bound::Excluded(index) => index + 1,
            Bound::Unbounded => 0,
        };
        let end_index = match range.end_bound() {
            Bound::Included(index) => index + 1,
            Bound::Excluded(index) => *index,
            Bound::Unbounded => u64::MAX,
        };
        Ok(run_blocking(|| self.files.read_entries(start_index, end_index, None))?)
    }

    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> Result<Vec<Entry>, io::Error> {
        Ok(run_blocking(|| self.files.read_entries(start, end, Some(MAX_ENTRY_BATCH_BYTES)))?)
    }

    async fn read_vote(&mut self) -> Result<Option<Vote>, io::Error> {
        let writer = self.files.lock_writer_state();
        writer
            .anchor
            .anchor()
            .vote
            .as_ref()
            .map(|vote| vote_from_wire(Some(vote)))
            .transpose()
            .map_err(io::Error::other)
    }
}

impl RaftLogStorage<TypeConfig> for LogStore {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> Result<LogState<TypeConfig>, io::Error> {
        let writer = self.files.lock_writer_state();
        Ok(LogState { last_purged_log_id: writer.last_purged_id, last_log_id: writer.last_log_id })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> Result<(), io::Error> {
        let save =
            || self.files.lock_writer_state().anchor.update(|anchor| anchor.vote = Some(vote_to_wire(vote)));
        Ok(self.files.retry_while_disk_full(|| run_blocking(save)).await?)
    }

    async fn save_committed(&mut self, committed: Option<LogId>) -> Result<(), io::Error> {
        let save = || {
            let committed = committed.as_ref().map(log_id_to_wire);
            self.files.lock_writer_state().anchor.update(|anchor| anchor.committed = committed)
        };
        Ok(self.files.retry_while_disk_full(|| run_blocking(save)).await?)
    }

    async fn read_committed(&mut self) -> Result<Option<LogId>, io::Error> {
        Ok(self.files.lock_writer_state().anchor.anchor().committed.as_ref().map(log_id_from_wire))
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<TypeConfig>) -> Result<(), io::Error>
    where
        I: IntoIterator<Item = Entry> + Send,
        I::IntoIter: Send,
    {
        let entries: Vec<Entry> = entries.into_iter().collect();
        match self.files.retry_while_disk_full(|| self.files.append(&entries)).await {
            Ok(()) => {
                callback.io_completed(Ok(()));
                Ok(())
            }
            Err(error) => {
                callback.io_completed(Err(io::Error::other(error.to_string())));
                Err(error.into())
            }
        }
    }

    async fn truncate_after(&mut self, last_log_id: Option<LogId>) -> Result<(), io::Error> {
        Ok(self.files.retry_while_disk_full(|| self.files.truncate(last_log_id)).await?)
    }

    async fn purge(&mut self, log_id: LogId) -> Result<(), io::Error> {
        Ok(self.files.retry_while_disk_full(|| self.files.purge(log_id)).await?)
    }
}
