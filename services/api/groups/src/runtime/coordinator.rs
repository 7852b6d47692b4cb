//! Holds the groups and work queues of the shards that this node leads, each behind its own lock.
//!
//! A coordinator never outlives its leader epoch, and stops after a log write fails.

use std::collections::{BTreeMap, HashMap};
use std::sync::atomic::AtomicUsize;
use std::sync::{Arc, OnceLock, Weak};
use std::time::{Duration, Instant};

use meridian_coordination::departed::DepartedMembers;
use meridian_coordination::group::{CurrentTime, Group, TimeAndPartitionHlcs};
use meridian_coordination::queue::Queue;
use meridian_coordination::stored::GroupId;
use meridian_coordination::transactions::TransactionTable;
use meridian_gateway::subscribe::event_filter::Filter;
use meridian_shard::ShardHandle;
use meridian_types::{Clock, Lane, LeaderEpoch, Offset, RegionId, Seq, ShardId, StreamId, TenantId};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{Notify, OnceCell, watch};

use super::last_stored::LatestHlcReader;
use super::memory::{GroupMemoryBudget, MemoryReservation, estimate_group_bytes};
use super::row_locks::RowLocks;
use super::row_writer::{COMMIT_TIMEOUT, CommitError, RewriteKeys, RowWriter, WriteTicket};
use super::waiters::WaitingWorkers;

/// Interval between checks for expired sessions.
const TICK_INTERVAL: Duration = Duration::from_millis(250);
/// A group without members is evicted from memory after this long without a request.
const IDLE_EVICTION_TIMEOUT: Duration = Duration::from_secs(60);

/// The region whose members currently consume for a group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ActiveRegion {
    /// The group is active in this node's region.
    Local,
    /// The group is active in another region. The `Instant` is when that was last confirmed.
    Remote(RegionId, Instant),
}

/// A work queue and the state of the tasks that this node runs for it.
pub struct QueueState {
    pub queue: Queue,
    /// Time of the last request for events, which keeps the reader running.
    pub last_request_at: Instant,
    /// Whether a task is reading the stream for this queue.
    pub has_reader_task: bool,
    /// Whether the reader has caught up with this region's events at least once since it started.
    pub has_caught_up: bool,
    /// The stalled transactions that the queue's subscription last reported.
    pub stalled_transactions: Vec<meridian_wire::v1::StalledTransaction>,
    /// Whether a task is handling the queue's lease expiry, delays and dead letters.
    pub has_maintenance_task: bool,
    /// The filter that was last compiled, with its source.
    pub compiled_filter: Option<(String, Arc<Filter>)>,
    /// Whether a task is looking for scheduled or filtered events on behalf of absent workers.
    pub is_inspecting_lanes: bool,
    /// The offset of each lane that such a task has last looked at.
    pub inspected_offsets: BTreeMap<Lane, Offset>,
    /// When the queue was last offered to another region.
    pub offered_at: Option<Instant>,
}

impl QueueState {
    pub fn new(queue: Queue) -> Self {
        let last_request_at = Instant::now();
        Self {
            queue,
            last_request_at,
            has_reader_task: false,
            has_caught_up: false,
            stalled_transactions: Vec::new(),
            has_maintenance_task: false,
            compiled_filter: None,
            is_inspecting_lanes: false,
            inspected_offsets: BTreeMap::new(),
            offered_at: None,
        }
    }

    /// Prefetched events stay, because the filter is applied again at delivery.
    pub fn on_filter_changed(&mut self) {
        self.inspected_offsets.clear();
    }
}

/// The in-memory state of a group, including changes that are not committed yet.
pub struct GroupState {
    /// `None` if the group does not exist or is active in another region.
    pub group: Option<Group>,
    /// Set if the group is a work queue.
    pub queue_state: Option<QueueState>,
    /// Members that have left the group, including those that left while the group was active in another region.
    pub departed_members: DepartedMembers,
    /// The highest term (ownership generation) seen for this group.
    pub term: u64,
    pub active_region: ActiveRegion,
    /// When the group's state rows that are mirrored from other regions were last checked.
    pub mirrored_rows_checked_at: Instant,
    /// When the other regions were last asked where the group is active.
    pub active_region_queried_at: Instant,
    /// Whether the last such query left open that another region has a global group of this name.
    pub may_exist_elsewhere: bool,
    /// The term in which a global group of this name was deleted, as of that query.
    pub deleted_global_term: u64,
    /// Identifies the group's most recent log write, so that callers can wait for its commit.
    pub last_write_ticket: WriteTicket,
    /// Counts the rewinds that need all regions, so that the confirmation of one does not cover a later one.
    pub rewind_count: u64,
    /// The group's last write when it was offered to another region, and a seq that covers that write.
    pub offered_seq: Option<(WriteTicket, Seq)>,
    /// The times of the first and the latest attempt at a handover that this region's clients are waiting for.
    pub handover_blocked: Option<(Instant, Instant)>,
    /// The group's term and the start of the node's home lease, when no other region was last found to be active.
    pub verified_lease: Option<(u64, Instant)>,
    /// The stream's last known partition count.
    pub partition_count: u32,
    /// Set by [`Coordinator::retire_group`].
    is_retired: bool,
    last_used_at: Instant,
    memory_reservation: Option<MemoryReservation>,
}

impl GroupState {
    pub fn new(group: Option<Group>, term: u64, active_region: ActiveRegion) -> Self {
        let now = Instant::now();
        let last_write_ticket = WriteTicket::default();
        Self {
            group,
            queue_state: None,
            departed_members: DepartedMembers::default(),
            term,
            active_region,
            mirrored_rows_checked_at: now,
            active_region_queried_at: now,
            may_exist_elsewhere: false,
            deleted_global_term: 0,
            last_write_ticket,
            rewind_count: 0,
            offered_seq: None,
            handover_blocked: None,
            verified_lease: None,
            partition_count: 0,
            is_retired: false,
            last_used_at: now,
            memory_reservation: None,
        }
    }
}

/// A group's lazily loaded state and its wakeup signals.
pub struct GroupCell {
    /// The term of the failover domain in which the state is valid, or `None` if no domain covers the group.
    pub domain_term: Option<u64>,
    pub state: OnceCell<Mutex<GroupState>>,
    /// Notified whenever the membership or assignment changes.
    pub membership_changed: watch::Sender<()>,
    /// Wakes workers when an event may be available.
    pub waiting_workers: WaitingWorkers,
    /// Notified when workers take prefetched events.
    pub prefetch_consumed: Notify,
    /// Notified when the maintenance task has new work.
    pub maintenance_due: Notify,
    /// Number of workers waiting for events.
    pub waiting_worker_count: AtomicUsize,
    /// Held while the coordinator handles another region's request for the group.
    pub handover_lock: tokio::sync::Mutex<()>,
    /// Held during an attempt to activate the group in this region, or to verify its majority lease.
    pub takeover_lock: Arc<tokio::sync::Mutex<()>>,
}

impl GroupCell {
    fn new(domain_term: Option<u64>) -> Self {
        let (event_available, prefetch_consumed, maintenance_due, waiting_worker_count) = Default::default();
        Self {
            domain_term,
            state: OnceCell::new(),
            membership_changed: watch::Sender::new(()),
            waiting_workers: event_available,
            prefetch_consumed,
            maintenance_due,
            waiting_worker_count,
            handover_lock: tokio::sync::Mutex::default(),
            takeover_lock: Arc::default(),
        }
    }

    /// Locks the state and marks it as used. Returns `None` if it is not loaded yet, or has been retired.
    pub fn lock(&self) -> Option<MutexGuard<'_, GroupState>> {
        let mut state = self.state.get()?.lock();
        state.last_used_at = Instant::now();
        (!state.is_retired).then_some(state)
    }
}

/// Coordinates the groups of one shard for one leader epoch.
pub struct Coordinator {
    pub shard_leader: ShardHandle,
    pub epoch: LeaderEpoch,
    /// The step in each tenant's move fence, from when this coordinator first read the shard's rows.
    pub inherited_tenant_fences: OnceLock<BTreeMap<TenantId, u64>>,
    /// Each running request holds a receiver of its tenant's signal.
    tenant_stops: Mutex<BTreeMap<TenantId, watch::Sender<()>>>,
    pub row_writer: RowWriter,
    /// The memory budget for groups and queues, shared by all coordinators on this node.
    pub memory_budget: Arc<GroupMemoryBudget>,
    pub latest_hlc_reader: Arc<LatestHlcReader>,
    group_cells: Mutex<HashMap<GroupId, Arc<GroupCell>>>,
    /// The shard's transactions, loaded on first use.
    pub transactions: OnceCell<Mutex<TransactionTable>>,
    /// The home revisions in the move fences that the shard had when `transactions` was loaded.
    pub inherited_move_fences: OnceLock<BTreeMap<StreamId, u32>>,
    /// Notified when a transaction has ended on all its participants.
    pub transaction_ended: watch::Sender<()>,
    /// Makes updates of Kafka membership rows atomic: held from reading a row's version until the new row is queued.
    /// That read waits for a commit, so a lock for the whole shard would allow only one group's update per commit.
    pub kafka_membership_locks: RowLocks,
}

impl Coordinator {
    /// Returns the cell that holds the group's in-memory state, creating an empty cell if necessary.
    ///
    /// # Errors
    /// The cell was not valid in `domain_term`. A retry gets a new one.
    pub async fn group_cell(
        &self,
        id: &GroupId,
        domain_term: Option<u64>,
    ) -> Result<Arc<GroupCell>, CommitError> {
        let cell = self
            .group_cells
            .lock()
            .entry(id.clone())
            .or_insert_with(|| Arc::new(GroupCell::new(domain_term)))
            .clone();
        let is_retired = cell.state.get().is_some_and(|state| state.lock().is_retired);
        if cell.domain_term == domain_term && !is_retired {
            return Ok(cell);
        }
        Box::pin(self.retire_group(id, &cell)).await?;
        Err(CommitError::NotLeader)
    }

    /// Discards a group's in-memory state, and fails the requests and tasks that use it. The cell stays in the map until
    /// its last rows are committed, so that its successor cannot miss them or be overwritten by them.
    pub async fn retire_group(&self, id: &GroupId, cell: &Arc<GroupCell>) -> Result<(), CommitError> {
        self.retire_after(id, cell, |_| {}).await
    }

    /// Like [`Coordinator::retire_group`]. No other change of the state can follow `last_change`.
    async fn retire_after(
        &self,
        id: &GroupId,
        cell: &Arc<GroupCell>,
        last_change: impl FnOnce(&mut GroupState) + Send,
    ) -> Result<(), CommitError> {
        let retired = || GroupState { is_retired: true, ..GroupState::new(None, 0, ActiveRegion::Local) };
        // This waits for a load in progress, which writes rows too.
        let state = cell.state.get_or_init(|| std::future::ready(Mutex::new(retired()))).await;
        let ticket = {
            let mut state = state.lock();
            last_change(&mut state);
            *state = GroupState { last_write_ticket: self.row_writer.last_queued_ticket(), ..retired() };
            state.last_write_ticket
        };
        cell.membership_changed.send_replace(());
        cell.waiting_workers.notify_waiters();
        self.row_writer.wait_committed(ticket).await?;
        remove_cell(&mut self.group_cells.lock(), id, cell);
        Ok(())
    }

    /// Returns the signal of [`Coordinator::stop_tenant`], which waits until it is dropped.
    pub fn watch_tenant_stop(&self, tenant: TenantId) -> watch::Receiver<()> {
        self.tenant_stops.lock().entry(tenant).or_default().subscribe()
    }

    /// Cancels a tenant's requests, suspends its leases and retires its groups, so that their last rows are queued. The
    /// catalog must already refuse new requests.
    pub async fn stop_tenant(&self, tenant: TenantId, now: CurrentTime) -> Result<(), CommitError> {
        let stop = self.tenant_stops.lock().entry(tenant).or_default().clone();
        stop.send_replace(());
        stop.closed().await;
        let (cells, mut retirements) = (self.group_cells(), Vec::new());
        for (id, cell) in &cells {
            if id.tenant == tenant {
                retirements.push(self.retire_after(id, cell, move |state: &mut GroupState| {
                    if let Some(queue_state) = &mut state.queue_state {
                        self.row_writer.enqueue(queue_state.queue.take_rows_with_suspended_leases(id, now));
                    }
                }));
            }
        }
        futures::future::try_join_all(retirements).await.map(drop)
    }

    /// Returns all groups in memory.
    pub fn group_cells(&self) -> Vec<(GroupId, Arc<GroupCell>)> {
        self.group_cells.lock().iter().map(|(id, cell)| (id.clone(), cell.clone())).collect()
    }

    /// Queues a write to the shard's log of the group's row and, for a work queue, of the queue rows that have changed.
    pub fn persist_group(&self, id: &GroupId, state: &mut GroupState, cell: &GroupCell) {
        if let Some(group) = &state.group {
            debug_assert_eq!(
                group.queue_settings.is_some(),
                state.queue_state.is_some(),
                "a group has queue state if and only if it has queue settings"
            );
            state.term = group.effective_term();
            let mut rows = vec![group.encode_row(id)];
            // Write the group and queue rows together, because queue rows are ignored if their term (ownership
            // generation) differs from the group's.
            rows.extend(
                state.queue_state.iter_mut().flat_map(|queue_state| queue_state.queue.take_changed_rows(id)),
            );
            state.last_write_ticket = self.row_writer.enqueue(rows);
            self.update_memory_usage(state);
            cell.membership_changed.send_replace(());
        }
    }

    /// Queues the changed rows of a work queue for the log.
    pub fn persist_queue(&self, id: &GroupId, state: &mut GroupState) {
        let rows = state
            .queue_state
            .as_mut()
            .map_or_else(Vec::new, |queue_state| queue_state.queue.take_changed_rows(id));
        if !rows.is_empty() {
            state.last_write_ticket = self.row_writer.enqueue(rows);
        }
        self.update_memory_usage(state);
    }

    /// Updates the group's memory reservation to its current size.
    fn update_memory_usage(&self, state: &mut GroupState) {
        let queue_bytes =
            state.queue_state.as_ref().map_or(0, |queue_state| queue_state.queue.memory_bytes());
        let total_bytes = estimate_group_bytes(state.group.as_ref()) + queue_bytes;
        state
            .memory_reservation
            .get_or_insert_with(|| MemoryReservation::new(&self.memory_budget))
            .resize(total_bytes);
    }

    /// Waits until a majority confirms, after this call began, that this node still leads the shard. A leader that is
    /// cut off from the network may not know that it was replaced. The new leader reassigns the group's partitions once
    /// the members' sessions have expired on that leader.
    pub async fn confirm_leadership(&self) -> Result<(), CommitError> {
        match tokio::time::timeout(COMMIT_TIMEOUT, self.shard_leader.read_committed_seq()).await {
            Ok(Ok(_)) if !self.is_deposed_or_failed() => Ok(()),
            Ok(_) => Err(CommitError::NotLeader),
            Err(_) => Err(CommitError::TimedOut),
        }
    }

    /// Whether this coordinator has lost its leadership or failed to write to the log.
    pub fn is_deposed_or_failed(&self) -> bool {
        self.row_writer.has_failed() || self.shard_leader.progress().leader_epoch != Some(self.epoch)
    }

    /// Expires sessions and evicts idle groups. Returns `false` if nothing remains in memory.
    fn tick(&self, now: CurrentTime) -> bool {
        self.tenant_stops.lock().retain(|_, stop| !stop.is_closed());
        for (id, cell) in self.group_cells() {
            let Some(state) = cell.state.get() else {
                // The group is still loading, or failed to load. Remove its entry unless a request is using it.
                self.evict_group_if_unused(&id, &cell);
                continue;
            };
            let mut state = state.lock();
            self.update_memory_usage(&mut state);
            let partitions = state.partition_count;
            if let Some(group) = &mut state.group
                && !group.members.is_empty()
            {
                let lookup_last_hlc =
                    |partition| self.latest_hlc_reader.hlc_upper_bound(id.stream, partition);
                if group.tick(partitions, TimeAndPartitionHlcs { now, last_hlc: &lookup_last_hlc }) {
                    self.persist_group(&id, &mut state, &cell);
                }
                continue;
            }
            let is_idle = now.instant.saturating_duration_since(state.last_used_at) > IDLE_EVICTION_TIMEOUT;
            if is_idle && self.row_writer.is_committed(state.last_write_ticket) {
                drop(state);
                self.evict_group_if_unused(&id, &cell);
            }
        }
        self.has_loaded_state()
    }

    /// Whether any groups or transactions are in memory.
    fn has_loaded_state(&self) -> bool {
        !self.group_cells.lock().is_empty()
            || self.transactions.get().is_some_and(|table| !table.lock().is_empty())
    }

    /// Evicts a group from memory if only the caller and the coordinator's map refer to it.
    fn evict_group_if_unused(&self, id: &GroupId, cell: &Arc<GroupCell>) {
        let mut cells = self.group_cells.lock();
        // Do not evict the group while its last change is still uncommitted.
        let is_persisted = || {
            cell.state.get().is_none_or(|state| self.row_writer.is_committed(state.lock().last_write_ticket))
        };
        if Arc::strong_count(cell) == 2 && is_persisted() {
            remove_cell(&mut cells, id, cell);
        }
    }
}

/// Removes `cell`, unless another cell has replaced it.
fn remove_cell(cells: &mut HashMap<GroupId, Arc<GroupCell>>, id: &GroupId, cell: &Arc<GroupCell>) {
    if cells.get(id).is_some_and(|current| Arc::ptr_eq(current, cell)) {
        cells.remove(id);
    }
}

/// The coordinators of all shards that this node leads.
pub struct Coordinators {
    clock: Arc<dyn Clock>,
    memory_budget: Arc<GroupMemoryBudget>,
    latest_hlc_reader: Arc<LatestHlcReader>,
    rewrite_keys: RewriteKeys,
    by_shard: Arc<Mutex<HashMap<ShardId, Arc<Coordinator>>>>,
}

impl Coordinators {
    /// Creates an empty set of coordinators. `memory_bytes` is the approximate memory limit for all groups and queues.
    pub fn new(clock: Arc<dyn Clock>, latest_hlcs: LatestHlcReader, memory_bytes: u64) -> Self {
        let memory_budget = GroupMemoryBudget::new(memory_bytes);
        Self {
            clock,
            memory_budget,
            latest_hlc_reader: Arc::new(latest_hlcs),
            rewrite_keys: RewriteKeys::default(),
            by_shard: Arc::default(),
        }
    }

    pub fn rewrite_keys(&self) -> &RewriteKeys {
        &self.rewrite_keys
    }

    /// Returns the live coordinators of all shards with groups in memory.
    pub fn all(&self) -> Vec<Arc<Coordinator>> {
        let mut coordinators: Vec<_> = self.by_shard.lock().values().cloned().collect();
        coordinators.retain(|coordinator| !coordinator.is_deposed_or_failed());
        coordinators
    }

    /// Returns the shard's coordinator, or `None` if this node does not lead the shard.
    pub fn for_shard(&self, leader: &ShardHandle) -> Option<Arc<Coordinator>> {
        let epoch = leader.progress().leader_epoch?;
        let mut coordinators_by_shard = self.by_shard.lock();
        if let Some(existing) = coordinators_by_shard
            .get(&leader.id)
            .filter(|existing| existing.epoch == epoch && !existing.is_deposed_or_failed())
        {
            return Some(existing.clone());
        }
        let memory_budget = self.memory_budget.clone();
        let row_writer =
            RowWriter::new(leader.clone(), epoch, memory_budget.clone(), self.rewrite_keys.clone());
        let coordinator = Arc::new(Coordinator {
            shard_leader: leader.clone(),
            epoch,
            inherited_tenant_fences: OnceLock::new(),
            tenant_stops: Mutex::default(),
            row_writer,
            memory_budget,
            latest_hlc_reader: self.latest_hlc_reader.clone(),
            group_cells: Mutex::default(),
            transactions: OnceCell::new(),
            inherited_move_fences: OnceLock::new(),
            transaction_ended: watch::Sender::new(()),
            kafka_membership_locks: RowLocks::default(),
        });
        coordinators_by_shard.insert(leader.id, coordinator.clone());
        tokio::spawn(run_coordinator_ticker(
            Arc::downgrade(&coordinator),
            self.clock.clone(),
            Arc::downgrade(&self.by_shard),
        ));
        Some(coordinator)
    }
}

/// Ticks a coordinator periodically. Stops when the node no longer leads the shard or the coordinator has no groups in
/// memory, so that an idle shard needs no timer.
async fn run_coordinator_ticker(
    coordinator: Weak<Coordinator>,
    clock: Arc<dyn Clock>,
    coordinators_by_shard: Weak<Mutex<HashMap<ShardId, Arc<Coordinator>>>>,
) {
    let mut idle_since = Instant::now();
    loop {
        tokio::time::sleep(TICK_INTERVAL).await;
        let Some(coordinator) = coordinator.upgrade() else { return };
        let now = CurrentTime { instant: Instant::now(), wall_time: clock.now() };
        if coordinator.tick(now) {
            idle_since = now.instant;
        }
        if coordinator.is_deposed_or_failed()
            || now.instant.saturating_duration_since(idle_since) > IDLE_EVICTION_TIMEOUT
        {
            let Some(coordinators_by_shard) = coordinators_by_shard.upgrade() else { return };
            let mut coordinators_by_shard = coordinators_by_shard.lock();
            // Keep the coordinator while a request still references it. Otherwise a second coordinator could be
            // created, and both would lease the same events. This task and the map account for two references.
            let is_in_use = Arc::strong_count(&coordinator) > 2 || coordinator.has_loaded_state();
            if is_in_use && !coordinator.is_deposed_or_failed() {
                continue;
            }
            let shard = coordinator.shard_leader.id;
            if coordinators_by_shard.get(&shard).is_some_and(|existing| Arc::ptr_eq(existing, &coordinator)) {
                coordinators_by_shard.remove(&shard);
            }
            return;
        }
    }
}
