//! Writes the state rows of groups, queues and transactions to a shard's log. Changes made while a frame is in flight
//! are batched into the next frame.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use meridian_coordination::backlog::StateRowBacklog;
use meridian_coordination::content_key::ContentKey;
use meridian_coordination::stored::barrier_row;
use meridian_coordination::unencrypted::encrypt_row;
use meridian_shard::ShardHandle;
use meridian_storage::StateRow;
use meridian_types::{LeaderEpoch, Seq, StreamId, TenantId};
use parking_lot::Mutex;
use tokio::sync::{mpsc, watch};

use super::memory::{GroupMemoryBudget, MemoryReservation};

/// Approximate size of the rows in one frame.
const TARGET_FRAME_BYTES: usize = 4 << 20;
/// Maximum size of uncommitted state rows before new work is rejected. Without a limit, the backlog would keep growing
/// while the region has no quorum.
const MAX_UNCOMMITTED_ROW_BYTES: usize = 64 << 20;
/// Maximum wait for a commit, for example when the disk is full or the region has no quorum.
pub(super) const COMMIT_TIMEOUT: Duration = Duration::from_secs(5);

/// The keys with which a node's writers encrypt all readable content of the streams that are being restricted.
pub type RewriteKeys = Arc<Mutex<BTreeMap<StreamId, ContentKey>>>;

/// Identifies a queued change, so that callers can wait for its commit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct WriteTicket(u64);

/// The reason why a commit could not be confirmed. The rows may still be committed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CommitError {
    /// This node no longer leads the shard, or is stopping.
    NotLeader,
    /// The commit took longer than `COMMIT_TIMEOUT`.
    TimedOut,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum CommitProgress {
    CommittedThrough(WriteTicket),
    Failed,
}

/// Rows that have not been sent to the log yet.
struct PendingRows {
    last_write_ticket: WriteTicket,
    /// The ticket of the last change that had any rows.
    last_nonempty_ticket: WriteTicket,
    /// The seq of this writer's last committed frame.
    committed_seq: Seq,
    backlog: StateRowBacklog,
    /// Row keys changed since the current compaction rewrite began, or `None` if no rewrite is running.
    keys_changed_during_rewrite: Option<BTreeSet<Bytes>>,
    /// Memory used by the rows that are being written.
    in_flight_bytes: usize,
    has_encrypted_rows: bool,
    is_closed: bool,
    memory_reservation: Option<MemoryReservation>,
}

impl PendingRows {
    fn new(memory_reservation: Option<MemoryReservation>) -> Self {
        Self {
            last_write_ticket: WriteTicket(0),
            last_nonempty_ticket: WriteTicket(0),
            committed_seq: Seq::ZERO,
            backlog: StateRowBacklog::new(TARGET_FRAME_BYTES),
            keys_changed_during_rewrite: None,
            in_flight_bytes: 0,
            has_encrypted_rows: false,
            is_closed: false,
            memory_reservation,
        }
    }

    fn add(&mut self, rows: Vec<StateRow>) -> WriteTicket {
        self.last_write_ticket.0 += 1;
        if !rows.is_empty() {
            self.last_nonempty_ticket = self.last_write_ticket;
        }
        if let Some(changed_keys) = &mut self.keys_changed_during_rewrite {
            changed_keys.extend(rows.iter().map(|row| row.key.clone()));
        }
        self.backlog.add_state_change(rows);
        self.update_memory_reservation();
        self.last_write_ticket
    }

    /// Queues the rows that compaction read back from the log, so that they are written again. Skips rows whose keys
    /// have changed since the rewrite began.
    fn add_rewritten_rows(&mut self, mut rows: Vec<StateRow>) -> WriteTicket {
        let changed_keys = self.keys_changed_during_rewrite.take().unwrap_or_default();
        rows.retain(|row| !changed_keys.contains(&row.key));
        self.add(rows)
    }

    /// Takes the pending rows, split into frames. The rows count twice against the memory reservation until
    /// [`PendingRows::finish_write`] is called.
    fn take_frames(&mut self) -> (WriteTicket, Vec<Vec<StateRow>>) {
        self.in_flight_bytes = 2 * self.backlog.size_bytes();
        let frames = self.backlog.take_rows();
        self.update_memory_reservation();
        (self.last_write_ticket, frames)
    }

    fn finish_write(&mut self) {
        self.in_flight_bytes = 0;
        self.update_memory_reservation();
    }

    fn update_memory_reservation(&mut self) {
        if let Some(memory_reservation) = &mut self.memory_reservation {
            memory_reservation.resize(self.backlog.size_bytes() + self.in_flight_bytes);
        }
    }
}

/// Queues rows for a shard's log and tracks their commit.
pub struct RowWriter {
    pending_rows: Arc<Mutex<PendingRows>>,
    /// Wakes the writer task, which exits when this sender is dropped.
    wake_writer_task: mpsc::Sender<()>,
    progress: watch::Receiver<CommitProgress>,
    memory_budget: Arc<GroupMemoryBudget>,
}

impl RowWriter {
    /// Starts a writer for a shard that this node leads in `epoch`.
    pub fn new(
        leader: ShardHandle,
        epoch: LeaderEpoch,
        memory_budget: Arc<GroupMemoryBudget>,
        keys: RewriteKeys,
    ) -> Self {
        let pending_rows =
            Arc::new(Mutex::new(PendingRows::new(Some(MemoryReservation::new(&memory_budget)))));
        let (wake_writer_task, wake_rx) = mpsc::channel(1);
        let (progress_tx, progress) = watch::channel(CommitProgress::CommittedThrough(WriteTicket(0)));
        tokio::spawn(run_row_writer((leader, epoch), pending_rows.clone(), wake_rx, progress_tx, keys));
        Self { pending_rows, wake_writer_task, progress, memory_budget }
    }

    /// Queues the state rows of one change for the shard log. They are committed atomically if they fit in one log
    /// frame, and always in queue order.
    pub fn enqueue(&self, rows: Vec<StateRow>) -> WriteTicket {
        let ticket = self.pending_rows.lock().add(rows);
        self.wake_writer_task();
        ticket
    }

    /// Returns the ticket of the most recently queued change, which can be passed to `wait_committed`.
    pub fn last_queued_ticket(&self) -> WriteTicket {
        self.pending_rows.lock().last_write_ticket
    }

    /// Queues a barrier row, unless any row has been queued after `ticket`.
    pub fn ensure_write_after(&self, ticket: WriteTicket) {
        let has_later_write = self.pending_rows.lock().last_nonempty_ticket > ticket;
        if !has_later_write {
            self.enqueue(vec![barrier_row()]);
        }
    }

    /// Returns a seq that covers all of this writer's committed changes.
    pub fn committed_seq(&self) -> Seq {
        self.pending_rows.lock().committed_seq
    }

    /// Begins rewriting rows that are already in the log. Only one rewrite may run at a time.
    pub fn begin_rewrite(&self) -> RowRewrite<'_> {
        let mut pending = self.pending_rows.lock();
        debug_assert!(pending.keys_changed_during_rewrite.is_none(), "only one rewrite runs at a time");
        pending.keys_changed_during_rewrite = Some(BTreeSet::new());
        RowRewrite { writer: self, write_ticket_at_start: pending.last_write_ticket }
    }

    /// Makes the writer fail once the frames in flight are committed. The other queued rows are never written.
    pub fn close(&self) {
        self.pending_rows.lock().is_closed = true;
        self.wake_writer_task();
    }

    /// Whether this writer has used one of the [`RewriteKeys`].
    pub fn has_encrypted_rows(&self) -> bool {
        self.pending_rows.lock().has_encrypted_rows
    }

    fn wake_writer_task(&self) {
        // Ignore errors. If the channel is full, the pending wakeup makes the writer task write these rows too. If the
        // task has exited, callers that wait for the commit are notified of the failure.
        let _ = self.wake_writer_task.try_send(());
    }

    /// Waits until the change with this ticket, and all earlier ones, are committed.
    pub async fn wait_committed(&self, ticket: WriteTicket) -> Result<(), CommitError> {
        debug_assert!(
            ticket <= self.last_queued_ticket(),
            "a ticket is awaited on the writer that issued it"
        );
        let mut progress_rx = self.progress.clone();
        let is_committed_or_failed = |progress: &CommitProgress| match progress {
            CommitProgress::CommittedThrough(committed_ticket) => *committed_ticket >= ticket,
            CommitProgress::Failed => true,
        };
        let commit_wait = progress_rx.wait_for(is_committed_or_failed);
        match tokio::time::timeout(COMMIT_TIMEOUT, commit_wait).await {
            Ok(Ok(progress)) if matches!(*progress, CommitProgress::CommittedThrough(_)) => Ok(()),
            Ok(_) => Err(CommitError::NotLeader),
            Err(_) => Err(CommitError::TimedOut),
        }
    }

    pub fn is_committed(&self, ticket: WriteTicket) -> bool {
        matches!(*self.progress.borrow(), CommitProgress::CommittedThrough(committed_ticket) if committed_ticket >= ticket)
    }

    /// Whether the backlog is so large that new work must be rejected.
    pub fn is_backlogged(&self) -> bool {
        let limit_bytes = if self.memory_budget.is_full_including_headroom() {
            TARGET_FRAME_BYTES
        } else {
            MAX_UNCOMMITTED_ROW_BYTES
        };
        self.pending_rows.lock().backlog.size_bytes() > limit_bytes
    }

    /// Whether a write failed, in which case the in-memory state may be ahead of the log.
    pub fn has_failed(&self) -> bool {
        // The writer task exits early only on failure.
        *self.progress.borrow() == CommitProgress::Failed || self.wake_writer_task.is_closed()
    }
}

/// A rewrite of existing rows. A row that changes between being read and being rewritten keeps its new value.
pub struct RowRewrite<'a> {
    writer: &'a RowWriter,
    write_ticket_at_start: WriteTicket,
}

impl RowRewrite<'_> {
    /// Waits until all changes queued before the rewrite are committed. Before reading the state rows, the caller must
    /// also wait until these changes are applied.
    pub async fn wait_for_earlier_writes(&self) -> Result<(), CommitError> {
        self.writer.wait_committed(self.write_ticket_at_start).await
    }

    /// Queues the state rows that were read back from the shard log for writing again, and ends the rewrite.
    pub fn enqueue(self, rows: Vec<StateRow>) -> WriteTicket {
        let ticket = self.writer.pending_rows.lock().add_rewritten_rows(rows);
        self.writer.wake_writer_task();
        ticket
    }
}

impl Drop for RowRewrite<'_> {
    fn drop(&mut self) {
        self.writer.pending_rows.lock().keys_changed_during_rewrite = None;
    }
}

async fn run_row_writer(
    (leader, epoch): (ShardHandle, LeaderEpoch),
    pending: Arc<Mutex<PendingRows>>,
    mut wake_rx: mpsc::Receiver<()>,
    progress_tx: watch::Sender<CommitProgress>,
    keys: RewriteKeys,
) {
    while wake_rx.recv().await.is_some() {
        if pending.lock().is_closed {
            progress_tx.send_replace(CommitProgress::Failed);
            return;
        }
        let (last_ticket, mut frames) = pending.lock().take_frames();
        if !keys.lock().is_empty() {
            for row in frames.iter_mut().flatten() {
                let was_readable = encrypt_row(row, &keys.lock());
                pending.lock().has_encrypted_rows |= was_readable;
            }
        }
        for payload in frames.into_iter().map(|rows| StateRow::encode_all(&rows)) {
            // This node may have lost and regained the shard. State from the old epoch must not overwrite newer rows.
            if leader.progress().leader_epoch == Some(epoch)
                && let Ok(ack) = leader.store_state_rows(TenantId(0), payload).await
            {
                pending.lock().committed_seq = ack.seq;
            } else {
                progress_tx.send_replace(CommitProgress::Failed);
                return;
            }
        }
        pending.lock().finish_write();
        debug_assert!(
            matches!(*progress_tx.borrow(), CommitProgress::CommittedThrough(ticket) if ticket <= last_ticket),
            "tickets are committed in order, and never after a failed write"
        );
        progress_tx.send_replace(CommitProgress::CommittedThrough(last_ticket));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn state_row(key: u32, len: usize) -> StateRow {
        StateRow { key: Bytes::copy_from_slice(&key.to_be_bytes()), value: vec![1; len].into() }
    }

    #[test]
    fn assigns_consecutive_tickets_even_without_rows() {
        let mut pending = PendingRows::new(None);
        assert_eq!(pending.add(vec![state_row(9, 3), state_row(5, 1)]), WriteTicket(1));
        assert_eq!(pending.add(vec![state_row(9, 2)]), WriteTicket(2));
        assert_eq!(pending.take_frames(), (WriteTicket(2), vec![vec![state_row(5, 1), state_row(9, 2)]]));
        assert_eq!(pending.add(Vec::new()), WriteTicket(3));
        assert_eq!(pending.take_frames(), (WriteTicket(3), Vec::new()));
    }

    #[test]
    fn rewrite_skips_concurrently_changed_rows() {
        let mut pending =
            PendingRows { keys_changed_during_rewrite: Some(BTreeSet::new()), ..PendingRows::new(None) };
        pending.add(vec![state_row(1, 5)]);
        assert_eq!(
            pending.take_frames().1,
            [[state_row(1, 5)]],
            "on its way, and no more among those that wait"
        );
        pending.add_rewritten_rows(vec![state_row(1, 2), state_row(2, 2)]);
        assert_eq!(pending.take_frames().1, [[state_row(2, 2)]]);
        pending.add_rewritten_rows(vec![state_row(1, 5)]);
        assert_eq!(pending.take_frames().1, [[state_row(1, 5)]], "what changed before that counts no more");
    }
}
