//! The groups and work queues that this node coordinates: those whose shards it leads.
//!
//! Flows in: leaderships, and what is asked of groups. Flows out: the groups in memory, each behind its own lock, with what of them is on its way
//! into the log. Must never outlive a leadership, or go on after the log has refused something.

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

/// How often it is looked whose session is over.
const TICK: Duration = Duration::from_millis(250);
/// A group without members that nobody has asked for so long leaves the memory.
const IDLE: Duration = Duration::from_secs(60);

/// Who works for a group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Standing {
    /// Members of this region.
    Here,
    /// Those of another one, and when that was last heard.
    There(RegionId, Instant),
}

/// A work queue, and what this node does for it.
pub struct Work {
    pub queue: Queue,
    /// When a worker has last wanted something.
    pub asked: Instant,
    /// The stream is read for it.
    pub is_read: bool,
    /// All that the region held was read at a time since then.
    pub has_caught_up: bool,
    /// The stalled transactions that its subscription last reported.
    pub stalled: Vec<meridian_wire::v1::StalledTransaction>,
    /// Its leases, delays and dead letters are looked after.
    pub is_attended: bool,
}

impl Work {
    pub fn new(queue: Queue) -> Self {
        let asked = Instant::now();
        Self { queue, asked, is_read: false, has_caught_up: false, stalled: Vec::new(), is_attended: false }
    }
}

/// A group and what is on its way into the log.
pub struct State {
    /// None: there is none, or another region has it.
    pub group: Option<Group>,
    /// Where the group is a work queue.
    pub work: Option<Work>,
    /// Members that have left, also while another region had the group.
    pub departed: Departed,
    /// The highest term that was ever seen of it.
    pub term: u64,
    pub standing: Standing,
    /// When other regions' rows were last looked at.
    pub compared: Instant,
    /// When the other regions were last asked who has it.
    pub asked: Instant,
    /// The last change.
    pub ticket: Ticket,
    /// How many partitions the stream has, as it was last heard.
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

/// The place of a group.
pub struct Cell {
    pub state: OnceCell<Mutex<State>>,
    /// Told whenever anything has changed of who has what.
    pub changed: watch::Sender<()>,
    /// A worker may find an event now.
    pub free: Waiters,
    /// Workers have taken what was read ahead.
    pub taken: Notify,
    /// There is something new to look after.
    pub due: Notify,
    /// Workers that wait for events.
    pub waiting: AtomicUsize,
}

impl Default for Cell {
    fn default() -> Self {
        let (free, taken, due, waiting) = Default::default();
        Self { state: OnceCell::new(), changed: watch::Sender::new(()), free, taken, due, waiting }
    }
}

impl Cell {
    /// Once it is loaded.
    pub fn lock(&self) -> Option<MutexGuard<'_, State>> {
        let mut state = self.state.get()?.lock();
        state.used = Instant::now();
        Some(state)
    }
}

/// The groups of a shard, during one leadership.
pub struct Coordinator {
    pub leader: ShardHandle,
    epoch: LeaderEpoch,
    pub keeper: Keeper,
    /// Of the whole node.
    pub memory: Arc<Memory>,
    pub last_stored: Arc<LastStored>,
    cells: Mutex<HashMap<GroupId, Arc<Cell>>>,
    /// All that the shard keeps, once they are loaded.
    pub transactions: OnceCell<Mutex<Transactions>>,
    /// Told whenever one has ended everywhere.
    pub transaction_ends: watch::Sender<()>,
    /// Locked between reading the version of a Kafka membership row and queueing its replacement.
    pub kafka_writes: tokio::sync::Mutex<()>,
}

impl Coordinator {
    /// A group's place.
    pub fn cell(&self, id: &GroupId) -> Arc<Cell> {
        self.cells.lock().entry(id.clone()).or_default().clone()
    }

    /// The groups in memory.
    pub fn cells(&self) -> Vec<(GroupId, Arc<Cell>)> {
        self.cells.lock().iter().map(|(id, cell)| (id.clone(), cell.clone())).collect()
    }

    /// Has the log keep the group's own row, with what has changed in its queue.
    pub fn keep_group(&self, id: &GroupId, state: &mut State, cell: &Cell) {
        if let Some(group) = &state.group {
            state.term = group.rank();
            let mut rows = vec![group.row(id)];
            // Together: rows of a queue that has another term than its group do not count.
            rows.extend(state.work.iter_mut().flat_map(|work| work.queue.take_rows(id)));
            state.ticket = self.keeper.keep(rows);
            self.count(state);
            cell.changed.send_replace(());
        }
    }

    /// Has the log keep what has changed in a queue.
    pub fn keep_work(&self, id: &GroupId, state: &mut State) {
        let rows = state.work.as_mut().map_or_else(Vec::new, |work| work.queue.take_rows(id));
        if !rows.is_empty() {
            state.ticket = self.keeper.keep(rows);
        }
        self.count(state);
    }

    /// Notes how much memory a group takes by now.
    fn count(&self, state: &mut State) {
        let queue = state.work.as_ref().map_or(0, |work| work.queue.memory());
        let bytes = memory_of(state.group.as_ref()) + queue;
        state.share.get_or_insert_with(|| Share::new(&self.memory)).set(bytes);
    }

    /// Waits until a majority has said, since this was asked, that no other node coordinates these groups: one that is cut off from it does not
    /// hear of its successor, which gives partitions to others once their members' sessions are over there.
    pub async fn until_confirmed(&self) -> Result<(), NotKept> {
        match tokio::time::timeout(KEPT_WITHIN, self.leader.read()).await {
            Ok(Ok(_)) if !self.is_over() => Ok(()),
            Ok(_) => Err(NotKept::Over),
            Err(_) => Err(NotKept::Late),
        }
    }

    /// Whether another one coordinates these groups by now.
    pub fn is_over(&self) -> bool {
        self.keeper.has_failed() || self.leader.progress().leads != Some(self.epoch)
    }

    /// Looks whose session is over, and which groups nobody needs in memory. False: there are none.
    fn tick(&self, now: Now) -> bool {
        for (id, cell) in self.cells() {
            let Some(state) = cell.state.get() else {
                // It is being loaded, or could not be and nobody asks any more.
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

    /// Whether it has groups or transactions in memory.
    fn has_any(&self) -> bool {
        !self.cells.lock().is_empty() || self.transactions.get().is_some_and(|table| !table.lock().is_empty())
    }

    /// Forgets a place that nobody has but the caller and the map.
    fn remove_unused(&self, id: &GroupId, cell: &Arc<Cell>) {
        let mut cells = self.cells.lock();
        // Whoever had it until now may have changed something.
        let is_kept = || cell.state.get().is_none_or(|state| self.keeper.has_kept(state.lock().ticket));
        if Arc::strong_count(cell) == 2 && is_kept() {
            cells.remove(id);
        }
    }
}

/// See the module.
pub struct Coordinators {
    clock: Arc<dyn Clock>,
    memory: Arc<Memory>,
    last_stored: Arc<LastStored>,
    by_shard: Arc<Mutex<HashMap<ShardId, Arc<Coordinator>>>>,
}

impl Coordinators {
    /// Their groups and queues take about so much memory.
    pub fn new(clock: Arc<dyn Clock>, last_stored: LastStored, memory_bytes: u64) -> Self {
        let memory = Memory::new(memory_bytes);
        Self { clock, memory, last_stored: Arc::new(last_stored), by_shard: Arc::default() }
    }

    /// Those of all shards whose groups are in memory.
    pub fn all(&self) -> Vec<Arc<Coordinator>> {
        let mut all: Vec<_> = self.by_shard.lock().values().cloned().collect();
        all.retain(|coordinator| !coordinator.is_over());
        all
    }

    /// The coordinator of a shard's groups; none: this node does not lead the shard.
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

/// Ends with the leadership, or once the shard has no group in memory: an idle shard has no timer.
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
            // Somebody may just have got it: this one, and the map. Two at a time would lease the same events.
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
