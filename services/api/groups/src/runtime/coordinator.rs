//! Holds the groups and work queues of the shards that this node leads, each behind its own lock.
//!
//! A coordinator never outlives its leader epoch, and stops after a log write fails.

use std::collections::HashMap;
use std::sync::atomic::AtomicUsize;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use meridian_coordination::departed::Departed;
use meridian_coordination::group::{Group, Moment, Now};
use meridian_coordination::queue::Queue;
use meridian_coordination::stored::GroupId;
use meridian_coordination::transactions::Transactions;
use meridian_shard::ShardHandle;
use meridian_types::{Clock, LeaderEpoch, RegionId, ShardId};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{Notify, OnceCell, watch};

use super::keeper::{KEPT_WITHIN, Keeper, NotKept, Ticket};
use super::last_stored::LastStored;
use super::memory::{Memory, Share, memory_of};
use super::waiters::Waiters;

/// Interval between checks for expired sessions.
const TICK: Duration = Duration::from_millis(250);
/// A group without members is evicted from memory after this long without a request.
const IDLE: Duration = Duration::from_secs(60);

/// The region whose members currently consume for a group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Standing {
    /// This region.
    Here,
    /// Another region, and when it was last known to be active.
    There(RegionId, Instant),
}

/// A work queue and the state of the tasks that this node runs for it.
pub struct Work {
    pub queue: Queue,
    /// Time of the last request from a worker.
    pub asked: Instant,
    /// Whether a task is reading the stream for this queue.
    pub is_read: bool,
    /// Whether the reader has caught up with this region's events at least once since it started.
    pub has_caught_up: bool,
    /// The stalled transactions that the queue's subscription last reported.
    pub stalled: Vec<meridian_wire::v1::StalledTransaction>,
    /// Whether a task is handling the queue's lease expiry, delays and dead letters.
    pub is_attended: bool,
}

impl Work {
    pub fn new(queue: Queue) -> Self {
        let asked = Instant::now();
        Self { queue, asked, is_read: false, has_caught_up: false, stalled: Vec::new(), is_attended: false }
    }
}

/// The in-memory state of a group, including changes that are not committed yet.
pub struct State {
    /// `None` if the group does not exist or is active in another region.
    pub group: Option<Group>,
    /// Set if the group is a work queue.
    pub work: Option<Work>,
    /// Members that have left, including while the group was active in another region.
    pub departed: Departed,
    /// The highest term seen for this group.
    pub term: u64,
    pub standing: Standing,
    /// When the rows mirrored from other regions were last checked.
    pub compared: Instant,
    /// When the other regions were last asked where the group is active.
    pub asked: Instant,
    /// Ticket of the most recent change.
    pub ticket: Ticket,
    /// The stream's last known partition count.
    pub partitions: u32,
    used: Instant,
    share: Option<Share>,
}

impl State {
    pub fn new(group: Option<Group>, term: u64, standing: Standing) -> Self {
        let now = Instant::now();
        let ticket = Ticket::default();
        Self {
            group,
            work: None,
            departed: Departed::default(),
            term,
            standing,
            compared: now,
            asked: now,
            ticket,
            partitions: 0,
            used: now,
            share: None,
        }
    }
}

/// A group's lazily loaded state and its wakeup signals.
pub struct Cell {
    pub state: OnceCell<Mutex<State>>,
    /// Notified whenever the membership or assignment changes.
    pub changed: watch::Sender<()>,
    /// Wakes workers when an event may be available.
    pub free: Waiters,
    /// Notified when workers take prefetched events.
    pub taken: Notify,
    /// Notified when the maintenance task has new work.
    pub due: Notify,
    /// Number of workers waiting for events.
    pub waiting: AtomicUsize,
}

impl Default for Cell {
    fn default() -> Self {
        let (free, taken, due, waiting) = Default::default();
        Self { state: OnceCell::new(), changed: watch::Sender::new(()), free, taken, due, waiting }
    }
}

impl Cell {
    /// Locks the state and marks it as used. Returns `None` if it is not loaded yet.
    pub fn lock(&self) -> Option<MutexGuard<'_, State>> {
        let mut state = self.state.get()?.lock();
        state.used = Instant::now();
        Some(state)
    }
}

/// Coordinates the groups of one shard for one leader epoch.
pub struct Coordinator {
    pub leader: ShardHandle,
    epoch: LeaderEpoch,
    pub keeper: Keeper,
    /// Shared by all coordinators on this node.
    pub memory: Arc<Memory>,
    pub last_stored: Arc<LastStored>,
    cells: Mutex<HashMap<GroupId, Arc<Cell>>>,
    /// The shard's transactions, loaded on first use.
    pub transactions: OnceCell<Mutex<Transactions>>,
    /// Notified when a transaction has ended on all its participants.
    pub transaction_ends: watch::Sender<()>,
    /// Locked between reading the version of a Kafka membership row and queueing its replacement.
    pub kafka_writes: tokio::sync::Mutex<()>,
}

impl Coordinator {
    /// Returns the group's cell, creating an empty one if necessary.
    pub fn cell(&self, id: &GroupId) -> Arc<Cell> {
        self.cells.lock().entry(id.clone()).or_default().clone()
    }

    /// Returns all groups in memory.
    pub fn cells(&self) -> Vec<(GroupId, Arc<Cell>)> {
        self.cells.lock().iter().map(|(id, cell)| (id.clone(), cell.clone())).collect()
    }

    /// Queues the group's row and its queue's changed rows for the log.
    pub fn keep_group(&self, id: &GroupId, state: &mut State, cell: &Cell) {
        if let Some(group) = &state.group {
            state.term = group.rank();
            let mut rows = vec![group.row(id)];
            // Write them together: queue rows are ignored if their term differs from the group's.
            rows.extend(state.work.iter_mut().flat_map(|work| work.queue.take_rows(id)));
            state.ticket = self.keeper.keep(rows);
            self.count(state);
            cell.changed.send_replace(());
        }
    }

    /// Queues the changed rows of a work queue for the log.
    pub fn keep_work(&self, id: &GroupId, state: &mut State) {
        let rows = state.work.as_mut().map_or_else(Vec::new, |work| work.queue.take_rows(id));
        if !rows.is_empty() {
            state.ticket = self.keeper.keep(rows);
        }
        self.count(state);
    }

    /// Updates the group's memory reservation to its current size.
    fn count(&self, state: &mut State) {
        let queue = state.work.as_ref().map_or(0, |work| work.queue.memory());
        let bytes = memory_of(state.group.as_ref()) + queue;
        state.share.get_or_insert_with(|| Share::new(&self.memory)).set(bytes);
    }

    /// Waits until a majority confirms, after this call began, that this node still leads the shard. A partitioned
    /// leader is unaware of its successor, which reassigns partitions once the members' sessions expire there.
    pub async fn until_confirmed(&self) -> Result<(), NotKept> {
        match tokio::time::timeout(KEPT_WITHIN, self.leader.read()).await {
            Ok(Ok(_)) if !self.is_over() => Ok(()),
            Ok(_) => Err(NotKept::Over),
            Err(_) => Err(NotKept::Late),
        }
    }

    /// Whether this coordinator has lost its leadership or failed to write to the log.
    pub fn is_over(&self) -> bool {
        self.keeper.has_failed() || self.leader.progress().leads != Some(self.epoch)
    }

    /// Expires sessions and evicts idle groups. Returns `false` if nothing remains in memory.
    fn tick(&self, now: Now) -> bool {
        for (id, cell) in self.cells() {
            let Some(state) = cell.state.get() else {
                // The group is still loading, or loading failed and no request is waiting for it.
                self.remove_unused(&id, &cell);
                continue;
            };
            let mut state = state.lock();
            self.count(&mut state);
            let partitions = state.partitions;
            if let Some(group) = &mut state.group
                && !group.members.is_empty()
            {
                let last = |partition| self.last_stored.of(id.stream, partition);
                if group.pass(partitions, Moment { now, last: &last }) {
                    self.keep_group(&id, &mut state, &cell);
                }
                continue;
            }
            let is_idle = now.instant.saturating_duration_since(state.used) > IDLE;
            if is_idle && self.keeper.has_kept(state.ticket) {
                drop(state);
                self.remove_unused(&id, &cell);
            }
        }
        self.has_any()
    }

    /// Whether any groups or transactions are in memory.
    fn has_any(&self) -> bool {
        !self.cells.lock().is_empty() || self.transactions.get().is_some_and(|table| !table.lock().is_empty())
    }

    /// Evicts a cell that only the caller and the map refer to.
    fn remove_unused(&self, id: &GroupId, cell: &Arc<Cell>) {
        let mut cells = self.cells.lock();
        // The last holder may have made a change that is not committed yet.
        let is_kept = || cell.state.get().is_none_or(|state| self.keeper.has_kept(state.lock().ticket));
        if Arc::strong_count(cell) == 2 && is_kept() {
            cells.remove(id);
        }
    }
}

/// The coordinators of all shards that this node leads.
pub struct Coordinators {
    clock: Arc<dyn Clock>,
    memory: Arc<Memory>,
    last_stored: Arc<LastStored>,
    by_shard: Arc<Mutex<HashMap<ShardId, Arc<Coordinator>>>>,
}

impl Coordinators {
    /// `memory_bytes` is the approximate memory limit for all groups and queues.
    pub fn new(clock: Arc<dyn Clock>, last_stored: LastStored, memory_bytes: u64) -> Self {
        let memory = Memory::new(memory_bytes);
        Self { clock, memory, last_stored: Arc::new(last_stored), by_shard: Arc::default() }
    }

    /// Returns the live coordinators of all shards with groups in memory.
    pub fn all(&self) -> Vec<Arc<Coordinator>> {
        let mut all: Vec<_> = self.by_shard.lock().values().cloned().collect();
        all.retain(|coordinator| !coordinator.is_over());
        all
    }

    /// Returns the shard's coordinator, or `None` if this node does not lead the shard.
    pub fn of(&self, leader: &ShardHandle) -> Option<Arc<Coordinator>> {
        let epoch = leader.progress().leads?;
        let mut by_shard = self.by_shard.lock();
        if let Some(known) = by_shard.get(&leader.id).filter(|known| known.epoch == epoch && !known.is_over())
        {
            return Some(known.clone());
        }
        let memory = self.memory.clone();
        let keeper = Keeper::new(leader.clone(), epoch, memory.clone());
        let coordinator = Arc::new(Coordinator {
            leader: leader.clone(),
            epoch,
            keeper,
            memory,
            last_stored: self.last_stored.clone(),
            cells: Mutex::default(),
            transactions: OnceCell::new(),
            transaction_ends: watch::Sender::new(()),
            kafka_writes: tokio::sync::Mutex::default(),
        });
        by_shard.insert(leader.id, coordinator.clone());
        tokio::spawn(watch_over(
            Arc::downgrade(&coordinator),
            self.clock.clone(),
            Arc::downgrade(&self.by_shard),
        ));
        Some(coordinator)
    }
}

/// Ticks a coordinator until its leadership ends or it has no groups in memory, so an idle shard has no timer.
async fn watch_over(
    coordinator: Weak<Coordinator>,
    clock: Arc<dyn Clock>,
    by_shard: Weak<Mutex<HashMap<ShardId, Arc<Coordinator>>>>,
) {
    let mut idle_since = Instant::now();
    loop {
        tokio::time::sleep(TICK).await;
        let Some(coordinator) = coordinator.upgrade() else { return };
        let now = Now { instant: Instant::now(), time: clock.now() };
        if coordinator.tick(now) {
            idle_since = now.instant;
        }
        if coordinator.is_over() || now.instant.saturating_duration_since(idle_since) > IDLE {
            let Some(by_shard) = by_shard.upgrade() else { return };
            let mut by_shard = by_shard.lock();
            // This task and the map hold two references, and any more belong to a request. Two coordinators at once
            // would lease the same events.
            let is_used = Arc::strong_count(&coordinator) > 2 || coordinator.has_any();
            if is_used && !coordinator.is_over() {
                continue;
            }
            let shard = coordinator.leader.id;
            if by_shard.get(&shard).is_some_and(|known| Arc::ptr_eq(known, &coordinator)) {
                by_shard.remove(&shard);
            }
            return;
        }
    }
}
