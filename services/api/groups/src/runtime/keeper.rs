//! Has a shard's log keep rows. What many groups change while a frame is on its way goes into the next one together.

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

/// Bytes of rows in a frame, about.
const FRAME_BYTES: usize = 4 << 20;
/// Bytes of rows that wait. Beyond that nothing new is begun: a region without its majority keeps nothing, for as long as it lasts.
const WAITING_BYTES: usize = 64 << 20;
/// A disk that is full, or a region without its majority, is not waited for any longer.
pub(super) const KEPT_WITHIN: Duration = Duration::from_secs(5);

/// A change on its way into the log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Ticket(u64);

/// Why it is not known whether rows are kept.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NotKept {
    /// This node leads the shard no more, or stops.
    Over,
    /// It takes too long.
    Late,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kept {
    Through(Ticket),
    Failed,
}

/// Rows that are not on their way yet.
struct Waiting {
    last: Ticket,
    backlog: Backlog,
    /// The keys of rows that have come since somebody began to write rows again; none: nobody does.
    changed: Option<BTreeSet<Bytes>>,
    /// Of those that are on their way.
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

    /// Adds rows as the log had them, but for those that have changed since.
    fn add_again(&mut self, mut rows: Vec<KeptRow>) -> Ticket {
        let changed = self.changed.take().unwrap_or_default();
        rows.retain(|row| !changed.contains(&row.key));
        self.add(rows)
    }

    /// Until [`Waiting::written`] they are in memory twice.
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

/// See the module.
pub struct Keeper {
    waiting: Arc<Mutex<Waiting>>,
    /// Tells the task that there are some. It ends with this.
    wake: mpsc::Sender<()>,
    kept: watch::Receiver<Kept>,
    memory: Arc<Memory>,
}

impl Keeper {
    /// For a shard that this node leads, in this leadership.
    pub fn new(leader: ShardHandle, epoch: LeaderEpoch, memory: Arc<Memory>) -> Self {
        let waiting = Arc::new(Mutex::new(Waiting::new(Some(Share::new(&memory)))));
        let (wake, woken) = mpsc::channel(1);
        let (done, kept) = watch::channel(Kept::Through(Ticket(0)));
        tokio::spawn(write((leader, epoch), waiting.clone(), woken, done));
        Self { waiting, wake, kept, memory }
    }

    /// Queues the rows of a change. They are kept together if a frame holds them, and never before those that were queued earlier.
    pub fn keep(&self, rows: Vec<KeptRow>) -> Ticket {
        let ticket = self.waiting.lock().add(rows);
        self.wake();
        ticket
    }

    /// The last change that was queued.
    pub fn last(&self) -> Ticket {
        self.waiting.lock().last
    }

    /// Begins to write rows again as the log has them. One at a time does so.
    pub fn keep_again(&self) -> Again<'_> {
        let mut waiting = self.waiting.lock();
        waiting.changed = Some(BTreeSet::new());
        Again { keeper: self, before: waiting.last }
    }

    fn wake(&self) {
        // Where it was told and has not looked yet it finds these too. Once it has ended, whoever waits is told.
        let _ = self.wake.try_send(());
    }

    /// Waits until these rows, and all before them, are committed.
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

    /// Whether these are kept by now.
    pub fn has_kept(&self, ticket: Ticket) -> bool {
        matches!(*self.kept.borrow(), Kept::Through(through) if through >= ticket)
    }

    /// Whether so much waits that nothing more is to be begun.
    pub fn is_behind(&self) -> bool {
        let most = if self.memory.is_over() { FRAME_BYTES } else { WAITING_BYTES };
        self.waiting.lock().backlog.bytes() > most
    }

    /// Whether something was not kept: what is in memory may be ahead of the log.
    pub fn has_failed(&self) -> bool {
        // The task that writes ends early only by a fault.
        *self.kept.borrow() == Kept::Failed || self.wake.is_closed()
    }
}

/// Rows that are written again. What changes between their reading and their writing stays as it was changed.
pub struct Again<'a> {
    keeper: &'a Keeper,
    before: Ticket,
}

impl Again<'_> {
    /// Waits until the log has all that came before. Once that is applied, the rows are to be read.
    pub async fn until_readable(&self) -> Result<(), NotKept> {
        self.keeper.until_kept(self.before).await
    }

    /// Queues what was read.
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
            // This node may have lost the shard and lead it again: what it knew before is not to be written over what was done since.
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
