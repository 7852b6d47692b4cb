//! Writes coordination rows to a shard's log. Changes made while a frame is in flight are batched into the next frame.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use meridian_coordination::backlog::Backlog;
use meridian_shard::ShardHandle;
use meridian_storage::KeptRow;
use meridian_types::{LeaderEpoch, TenantId};
use parking_lot::Mutex;
use tokio::sync::{mpsc, watch};

use super::memory::{Memory, Share};

/// Approximate size of the rows in one frame.
const FRAME_BYTES: usize = 4 << 20;
/// New work is rejected above this backlog, because a region without a quorum commits nothing for as long as the outage
/// lasts.
const WAITING_BYTES: usize = 64 << 20;
/// Maximum wait for a commit, for example when the disk is full or the region has no quorum.
pub(super) const KEPT_WITHIN: Duration = Duration::from_secs(5);

/// Identifies a queued change, so that callers can wait for its commit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Ticket(u64);

/// The reason why a commit could not be confirmed. The rows may still be committed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NotKept {
    /// This node no longer leads the shard, or is stopping.
    Over,
    /// The commit took longer than `COMMIT_TIMEOUT`.
    Late,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kept {
    Through(Ticket),
    Failed,
}

/// Rows that have not been sent to the log yet.
struct Waiting {
    last: Ticket,
    backlog: Backlog,
    /// Keys changed since the current rewrite began, or `None` if no rewrite is running.
    changed: Option<BTreeSet<Bytes>>,
    /// Memory used by the rows that are being written.
    writing: usize,
    share: Option<Share>,
}

impl Waiting {
    fn new(share: Option<Share>) -> Self {
        Self { last: Ticket(0), backlog: Backlog::new(FRAME_BYTES), changed: None, writing: 0, share }
    }

    fn add(&mut self, rows: Vec<KeptRow>) -> Ticket {
        self.last.0 += 1;
        if let Some(changed) = &mut self.changed {
            changed.extend(rows.iter().map(|row| row.key.clone()));
        }
        self.backlog.add(rows);
        self.tell();
        self.last
    }

    /// Adds rows read back from the log, except those changed since the rewrite began.
    fn add_again(&mut self, mut rows: Vec<KeptRow>) -> Ticket {
        let changed = self.changed.take().unwrap_or_default();
        rows.retain(|row| !changed.contains(&row.key));
        self.add(rows)
    }

    /// Takes the backlog as frames. The rows are in memory twice until [`PendingRows::finish_write`].
    fn take(&mut self) -> (Ticket, Vec<Vec<KeptRow>>) {
        self.writing = 2 * self.backlog.bytes();
        let frames = self.backlog.take();
        self.tell();
        (self.last, frames)
    }

    fn written(&mut self) {
        self.writing = 0;
        self.tell();
    }

    fn tell(&mut self) {
        if let Some(share) = &mut self.share {
            share.set(self.backlog.bytes() + self.writing);
        }
    }
}

/// Queues rows for a shard's log and tracks their commit.
pub struct Keeper {
    waiting: Arc<Mutex<Waiting>>,
    /// Wakes the writer task, which exits when this sender is dropped.
    wake: mpsc::Sender<()>,
    kept: watch::Receiver<Kept>,
    memory: Arc<Memory>,
}

impl Keeper {
    /// Starts a writer for a shard that this node leads in `epoch`.
    pub fn new(leader: ShardHandle, epoch: LeaderEpoch, memory: Arc<Memory>) -> Self {
        let waiting = Arc::new(Mutex::new(Waiting::new(Some(Share::new(&memory)))));
        let (wake, woken) = mpsc::channel(1);
        let (done, kept) = watch::channel(Kept::Through(Ticket(0)));
        tokio::spawn(write((leader, epoch), waiting.clone(), woken, done));
        Self { waiting, wake, kept, memory }
    }

    /// Queues the rows of one change. They are committed together if they fit in a frame, and never before rows queued
    /// earlier.
    pub fn keep(&self, rows: Vec<KeptRow>) -> Ticket {
        let ticket = self.waiting.lock().add(rows);
        self.wake();
        ticket
    }

    /// Returns the ticket of the most recently queued change.
    pub fn last(&self) -> Ticket {
        self.waiting.lock().last
    }

    /// Begins rewriting rows that are already in the log. Only one rewrite may run at a time.
    pub fn keep_again(&self) -> Again<'_> {
        let mut waiting = self.waiting.lock();
        waiting.changed = Some(BTreeSet::new());
        Again { keeper: self, before: waiting.last }
    }

    fn wake(&self) {
        // Errors are harmless: a pending wakeup also covers these rows, and waiters are notified if the task has
        // exited.
        let _ = self.wake.try_send(());
    }

    /// Waits until the change with this ticket, and all earlier ones, are committed.
    pub async fn until_kept(&self, ticket: Ticket) -> Result<(), NotKept> {
        let mut kept = self.kept.clone();
        let is_over = |kept: &Kept| match kept {
            Kept::Through(through) => *through >= ticket,
            Kept::Failed => true,
        };
        let over = kept.wait_for(is_over);
        match tokio::time::timeout(KEPT_WITHIN, over).await {
            Ok(Ok(kept)) if matches!(*kept, Kept::Through(_)) => Ok(()),
            Ok(_) => Err(NotKept::Over),
            Err(_) => Err(NotKept::Late),
        }
    }

    pub fn has_kept(&self, ticket: Ticket) -> bool {
        matches!(*self.kept.borrow(), Kept::Through(through) if through >= ticket)
    }

    /// Whether the backlog is so large that new work must be rejected.
    pub fn is_behind(&self) -> bool {
        let most = if self.memory.is_over() { FRAME_BYTES } else { WAITING_BYTES };
        self.waiting.lock().backlog.bytes() > most
    }

    /// Whether a write failed, in which case the in-memory state may be ahead of the log.
    pub fn has_failed(&self) -> bool {
        // The writer task exits early only on failure.
        *self.kept.borrow() == Kept::Failed || self.wake.is_closed()
    }
}

/// A rewrite of existing rows. A row that changes between being read and being rewritten keeps its new value.
pub struct Again<'a> {
    keeper: &'a Keeper,
    before: Ticket,
}

impl Again<'_> {
    /// Waits until all earlier changes are committed. Read the rows once those changes are applied.
    pub async fn until_readable(&self) -> Result<(), NotKept> {
        self.keeper.until_kept(self.before).await
    }

    /// Queues the rows that were read, and ends the rewrite.
    pub fn keep(self, rows: Vec<KeptRow>) -> Ticket {
        let ticket = self.keeper.waiting.lock().add_again(rows);
        self.keeper.wake();
        ticket
    }
}

impl Drop for Again<'_> {
    fn drop(&mut self) {
        self.keeper.waiting.lock().changed = None;
    }
}

async fn write(
    (leader, epoch): (ShardHandle, LeaderEpoch),
    waiting: Arc<Mutex<Waiting>>,
    mut woken: mpsc::Receiver<()>,
    done: watch::Sender<Kept>,
) {
    while woken.recv().await.is_some() {
        let (last, frames) = waiting.lock().take();
        for payload in frames.into_iter().map(|rows| KeptRow::payload(&rows)) {
            // This node may have lost and regained the shard. State from the old epoch must not overwrite newer rows.
            let is_over = leader.progress().leads != Some(epoch);
            if is_over || leader.keep(TenantId(0), payload).await.is_err() {
                done.send_replace(Kept::Failed);
                return;
            }
        }
        waiting.lock().written();
        done.send_replace(Kept::Through(last));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn row(no: u32, len: usize) -> KeptRow {
        KeptRow { key: Bytes::copy_from_slice(&no.to_be_bytes()), value: vec![1; len].into() }
    }

    #[test]
    fn each_change_has_the_next_ticket_also_one_without_rows() {
        let mut waiting = Waiting::new(None);
        assert_eq!(waiting.add(vec![row(9, 3), row(5, 1)]), Ticket(1));
        assert_eq!(waiting.add(vec![row(9, 2)]), Ticket(2));
        assert_eq!(waiting.take(), (Ticket(2), vec![vec![row(5, 1), row(9, 2)]]));
        assert_eq!(waiting.add(Vec::new()), Ticket(3));
        assert_eq!(waiting.take(), (Ticket(3), Vec::new()));
    }

    #[test]
    fn a_row_that_changes_while_it_is_written_again_stays_changed() {
        let mut waiting = Waiting { changed: Some(BTreeSet::new()), ..Waiting::new(None) };
        waiting.add(vec![row(1, 5)]);
        assert_eq!(waiting.take().1, [[row(1, 5)]], "on its way, and no more among those that wait");
        waiting.add_again(vec![row(1, 2), row(2, 2)]);
        assert_eq!(waiting.take().1, [[row(2, 2)]]);
        waiting.add_again(vec![row(1, 5)]);
        assert_eq!(waiting.take().1, [[row(1, 5)]], "what changed before that counts no more");
    }
}
