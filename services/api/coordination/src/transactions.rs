//! The coordinator's state machine for Kafka transactions.
//!
//! Rows must be written to the log before a response is sent or a decision is acted on. A decision never changes, and a
//! producer is fenced once a newer one has its transactional id.
//!
//! A row's key is kind 5 ‖ tenant u32 ‖ the transactional id.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use bytes::Bytes;
use meridian_storage::KeptRow;
use meridian_types::TenantId;
use meridian_wire::{Message as _, v1};
use v1::stored_transaction::State;
use v1::transaction_request::{Add, Ask, Init, Lingering};
use v1::transaction_response::Refusal;
use v1::{StoredTransaction, TransactionProducer, TransactionRequest, TransactionResponse};

use crate::group::Now;
use crate::stored::row;

/// Key prefix of all transaction rows.
pub const KEYS: [u8; 1] = [5];
/// A tenant's transactions use the coordinator that a group of this name would have.
pub const COORDINATED_AS: &str = "transactions";
/// Maximum length of a transactional id.
pub const ID_BYTES: usize = 512;
/// Matches Kafka's `transaction.max.timeout.ms`. The next constant matches `transactional.id.expiration.ms`.
const TIMEOUT_MOST_MS: u32 = 15 * 60_000;
const EXPIRES_MS: u64 = 7 * 24 * 3_600_000;
/// Maximum number of idle ids per tenant. Beyond it, the id that has been idle longest is evicted.
const IDS: usize = 100_000;
const ROW_BYTES: usize = 1 << 20;
/// Limit on the total size of a coordinator's open transactions.
const OPEN_BYTES: usize = 64 << 20;
/// One tenant's share of `MAX_OPEN_BYTES`, so that it cannot block the transactions of other tenants.
const TENANT_OPEN_BYTES: usize = OPEN_BYTES / 4;
/// Size limit of a response that lists transactions.
const LISTED_BYTES: usize = 2 << 20;
const SUSPECTS: usize = 10_000;

/// A tenant and one of its transactional ids.
pub type Key = (TenantId, String);

/// The reason why the coordinator aborted a transaction and fenced its producer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cause {
    /// A new producer was initialised with the same transactional id.
    Replaced,
    /// The transaction exceeded its timeout.
    Late,
    /// A batch is open in a lane that is not part of the transaction.
    Lingering,
}

/// A report of a forced abort, for operators.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Fenced {
    /// The transaction's key. The id is empty if no transactional id has this producer.
    pub key: Key,
    /// The producer that started the transaction.
    pub producer: TransactionProducer,
    pub cause: Cause,
}

/// The transactions of one coordinator, indexed by state.
#[derive(Debug, Default)]
pub struct Transactions {
    all: BTreeMap<Key, StoredTransaction>,
    /// The deadline and row size of each open transaction.
    open: BTreeMap<Key, (Instant, usize)>,
    /// Decided transactions, and whether a task has been started to complete each.
    ending: BTreeMap<Key, bool>,
    /// Each tenant's remaining ids, ordered by last use.
    idle: BTreeMap<TenantId, BTreeSet<(u64, String)>>,
    /// Batches reported once as open in a lane outside their producer's transaction: producer, stream, partition and
    /// offset.
    suspects: BTreeSet<(i64, u64, u32, u64)>,
    /// Aborts for open batches whose producer has no transactional id.
    orphans: Vec<StoredTransaction>,
    rows: Vec<KeptRow>,
    fenced: Vec<Fenced>,
}

impl Transactions {
    /// Loads a stored row. An open transaction gets its full timeout again, because clocks may differ.
    pub fn restore(&mut self, row: &KeptRow, now: Now) {
        let tenant =
            row.key.get(KEYS.len()..).and_then(|rest| rest.first_chunk()).map(|id| u32::from_be_bytes(*id));
        let stored =
            StoredTransaction::decode(&row.value[..]).ok().filter(|stored| stored.producer.is_some());
        if let (Some(tenant), Some(stored)) = (tenant, stored) {
            self.place((TenantId(tenant), stored.id.clone()), stored, now);
        }
    }

    /// Whether the coordinator has no transactional ids.
    pub fn is_empty(&self) -> bool {
        self.all.is_empty()
    }

    /// Whether an id's transaction is decided but not yet completed in all lanes and groups.
    pub fn is_ending(&self, key: &Key) -> bool {
        self.ending.contains_key(key)
    }

    /// Makes an id available to others if its owner is no longer valid. The id's next change stores that.
    pub fn release_unless(&mut self, key: &Key, is_valid: impl FnOnce(&str) -> bool) {
        if let Some(stored) = self.all.get_mut(key).filter(|stored| !is_valid(&stored.owner)) {
            stored.owner.clear();
        }
    }

    /// Handles a request. The response may be sent only after [the rows](Self::take_rows) are in the log.
    pub fn ask(&mut self, tenant: TenantId, request: &TransactionRequest, now: Now) -> TransactionResponse {
        let (key, mut answer) = ((tenant, request.id.clone()), TransactionResponse::default());
        let done = match &request.ask {
            Some(Ask::Init(init)) => {
                self.init(key, request, init, now).map(|given| answer.producer = Some(given))
            }
            Some(Ask::Add(add)) => self.of(&key, request).and_then(|stored| self.add(key, stored, add, now)),
            Some(Ask::Commit(commit)) => {
                self.of(&key, request).and_then(|stored| self.end(key, stored, *commit, now))
            }
            Some(Ask::MovingGroup(group)) => {
                answer.moving = self.moving(tenant, group);
                Ok(())
            }
            Some(Ask::List(list)) => {
                answer.listed = self.list(tenant, request, &list.ids);
                Ok(())
            }
            Some(Ask::Lingering(lingering)) => {
                self.look_at(tenant, request.producer.unwrap_or_default(), lingering, now);
                Ok(())
            }
            None => Err(Refusal::WrongState),
        };
        answer.set_refusal(done.err().unwrap_or_default());
        answer
    }

    fn init(
        &mut self,
        key: Key,
        request: &TransactionRequest,
        init: &Init,
        now: Now,
    ) -> Result<TransactionProducer, Refusal> {
        let max_timeout_ms = if init.max_timeout_ms == 0 { TIMEOUT_MOST_MS } else { init.max_timeout_ms };
        if !(1..=max_timeout_ms).contains(&init.timeout_ms) {
            return Err(Refusal::TimeoutTooLong);
        }
        let mut next = TransactionProducer { id: init.unused_producer, epoch: 0 };
        let known = self.all.get(&key).cloned();
        if let Some(known) = known.clone() {
            if !may_touch(request, &known) {
                return Err(Refusal::NotOwner);
            }
            let is_before = request.producer.is_some() && request.producer == known.before;
            if request.producer.is_some() && request.producer != known.producer && !is_before {
                return Err(Refusal::Fenced);
            }
            let current = known.producer.unwrap_or_default();
            match known.state() {
                // The producer missed the response and is retrying.
                _ if is_before && !known.fences => return Ok(current),
                State::Open => {
                    self.fence(key, known, request.producer, Cause::Replaced, now);
                    return Err(Refusal::Ending);
                }
                State::Committing | State::Aborting => return Err(Refusal::Ending),
                State::Unspecified | State::Committed | State::Aborted => {}
            }
            // One epoch is reserved for a forced abort.
            if current.epoch + 1 < i32::from(i16::MAX) {
                next = TransactionProducer { epoch: current.epoch + 1, ..current };
            }
        } else {
            self.make_room(key.0, &request.principal);
        }
        // An administrator who terminates another principal's transaction releases the id, and does not lock its producer out.
        let releases =
            known.as_ref().is_some_and(|known| !known.owner.is_empty() && known.owner != request.principal);
        let stored = StoredTransaction {
            id: key.1.clone(),
            owner: if releases { String::new() } else { request.principal.clone() },
            producer: Some(next),
            before: request.producer,
            timeout_ms: init.timeout_ms,
            number: known.map_or(0, |known| known.number),
            ..StoredTransaction::default()
        };
        self.change(key, stored, now);
        Ok(next)
    }

    /// Returns the state of a transactional id, if the requesting producer is its current one.
    fn of(&self, key: &Key, request: &TransactionRequest) -> Result<StoredTransaction, Refusal> {
        let id = |producer: Option<TransactionProducer>| producer.map(|producer| producer.id);
        match self.all.get(key).filter(|known| id(known.producer) == id(request.producer)) {
            None => Err(Refusal::UnknownProducer),
            Some(known) if !may_touch(request, known) => Err(Refusal::NotOwner),
            Some(known) if known.producer != request.producer || known.fences => Err(Refusal::Fenced),
            Some(known) => Ok(known.clone()),
        }
    }

    fn add(&mut self, key: Key, mut stored: StoredTransaction, add: &Add, now: Now) -> Result<(), Refusal> {
        match stored.state() {
            State::Committing | State::Aborting => return Err(Refusal::Ending),
            // Positions follow the request that adds their group. These arrived late, and must not start a new
            // transaction.
            State::Unspecified | State::Committed | State::Aborted if !add.positions.is_empty() => {
                return Err(Refusal::WrongState);
            }
            State::Unspecified | State::Committed | State::Aborted => begin(&mut stored, now),
            State::Open => {}
        }
        let order = |lane: &v1::Lane| (lane.stream_id, lane.partition);
        stored.lanes.extend(&add.lanes);
        stored.lanes.sort_by_key(order);
        stored.lanes.dedup();
        add.positions.iter().for_each(|positions| merge(&mut stored.positions, positions));
        let (mut all, mut own) = (0, 0);
        for ((tenant, _), (_, bytes)) in &self.open {
            all += *bytes;
            own += if *tenant == key.0 { *bytes } else { 0 };
        }
        if stored.encoded_len() > ROW_BYTES || all > OPEN_BYTES || own > TENANT_OPEN_BYTES {
            return Err(Refusal::TooMuch);
        }
        self.change(key, stored, now);
        Ok(())
    }

    fn end(
        &mut self,
        key: Key,
        mut stored: StoredTransaction,
        commit: bool,
        now: Now,
    ) -> Result<(), Refusal> {
        match (stored.state(), commit) {
            (State::Open, _) => {
                stored.set_state(if commit { State::Committing } else { State::Aborting });
                self.change(key, stored, now);
                Ok(())
            }
            (State::Committing | State::Committed, true) | (State::Aborting | State::Aborted, false) => {
                Ok(())
            }
            _ => Err(Refusal::WrongState),
        }
    }

    /// Aborts a transaction under a new epoch, so that further requests from its producer are rejected.
    /// `previous_producer` may still request the next epoch.
    fn fence(
        &mut self,
        key: Key,
        mut stored: StoredTransaction,
        before: Option<TransactionProducer>,
        cause: Cause,
        now: Now,
    ) {
        let current = stored.producer.unwrap_or_default();
        self.fenced.push(Fenced { key: key.clone(), producer: current, cause });
        let epoch = (current.epoch + 1).min(i16::MAX.into());
        (stored.producer, stored.before, stored.fences) =
            (Some(TransactionProducer { epoch, ..current }), before, true);
        stored.set_state(State::Aborting);
        self.change(key, stored, now);
    }

    /// Aborts a batch that arrived after its transaction's marker, and would block the lane's readers forever. Two
    /// reports are required, because the first may date from just before the marker.
    fn look_at(&mut self, tenant: TenantId, producer: TransactionProducer, lingering: &Lingering, now: Now) {
        let Some(lane) = lingering.lane else { return };
        let is_its =
            |stored: &&StoredTransaction| stored.producer.is_some_and(|known| known.id == producer.id);
        let known = self.of_tenant(tenant).find(is_its).cloned();
        let will_end = |known: &StoredTransaction| {
            known.lanes.contains(&lane) || self.is_ending(&(tenant, known.id.clone()))
        };
        if known.as_ref().is_some_and(will_end) {
            return;
        }
        let suspect = (producer.id, lane.stream_id, lane.partition, lingering.first);
        if !self.suspects.remove(&suspect) {
            if self.suspects.len() >= SUSPECTS {
                self.suspects.pop_first();
            }
            self.suspects.insert(suspect);
            return;
        }
        let Some(mut stored) = known else {
            self.fenced.push(Fenced { key: (tenant, String::new()), producer, cause: Cause::Lingering });
            let (producer, state) = (Some(producer), State::Aborting.into());
            self.orphans.push(StoredTransaction {
                producer,
                state,
                lanes: vec![lane],
                ..StoredTransaction::default()
            });
            return;
        };
        if stored.state() != State::Open {
            begin(&mut stored, now);
        }
        stored.lanes.push(lane);
        let before = if stored.fences { stored.before } else { stored.producer };
        self.fence((tenant, stored.id.clone()), stored, before, Cause::Lingering, now);
    }

    fn of_tenant(&self, tenant: TenantId) -> impl Iterator<Item = &StoredTransaction> {
        let from = self.all.range((tenant, String::new())..);
        from.take_while(move |((of, _), _)| *of == tenant).map(|(_, stored)| stored)
    }

    fn moving(&self, tenant: TenantId, group: &str) -> Vec<v1::Lane> {
        let keys = self.open.keys().chain(self.ending.keys()).filter(|key| key.0 == tenant);
        let positions = keys.filter_map(|key| self.all.get(key)).flat_map(|stored| &stored.positions);
        let lanes =
            positions.filter(|positions| positions.group == group).flat_map(|positions| &positions.lanes);
        lanes.filter_map(|position| position.lane).collect()
    }

    /// Lists transactions, unfinished ones first, because the response may not fit all of them.
    fn list(&self, tenant: TenantId, request: &TransactionRequest, ids: &[String]) -> Vec<StoredTransaction> {
        let mut listed: Vec<&StoredTransaction> = match ids {
            [] => self.of_tenant(tenant).collect(),
            ids => ids.iter().filter_map(|id| self.all.get(&(tenant, id.clone()))).collect(),
        };
        listed.retain(|stored| may_touch(request, stored));
        listed.sort_by_key(|stored| {
            !matches!(stored.state(), State::Open | State::Committing | State::Aborting)
        });
        let shown = |stored: &StoredTransaction| {
            let lanes = if ids.is_empty() { Vec::new() } else { stored.lanes.clone() };
            StoredTransaction {
                lanes,
                positions: Vec::new(),
                owner: String::new(),
                id: stored.id.clone(),
                ..*stored
            }
        };
        let mut bytes = 0;
        let has_room = |shown: &StoredTransaction| {
            bytes += shown.encoded_len();
            bytes <= LISTED_BYTES
        };
        listed.into_iter().map(shown).take_while(has_room).collect()
    }

    /// Aborts timed-out transactions and deletes expired ids.
    pub fn pass(&mut self, now: Now) {
        let late =
            self.open.iter().filter(|(_, (until, _))| *until <= now.instant).map(|(key, _)| key.clone());
        for key in late.collect::<Vec<Key>>() {
            if let Some(stored) = self.all.get(&key).cloned() {
                let before = stored.producer;
                self.fence(key, stored, before, Cause::Late, now);
            }
        }
        let expired = self.idle.iter().flat_map(|(tenant, ids)| {
            let old = ids.iter().take_while(|(used, _)| used.saturating_add(EXPIRES_MS) <= now.time.0);
            old.map(|(_, id)| (*tenant, id.clone()))
        });
        expired.collect::<Vec<Key>>().into_iter().for_each(|key| self.forget(&key));
    }

    /// Returns each decided transaction once. Notify its lanes and groups only after the rows are in the log.
    pub fn take_decided(&mut self) -> Vec<(Option<Key>, StoredTransaction)> {
        let new = self
            .ending
            .iter_mut()
            .filter_map(|(key, is_taken)| (!std::mem::replace(is_taken, true)).then_some(key));
        let decided = new.filter_map(|key| Some((Some(key.clone()), self.all.get(key)?.clone())));
        decided.chain(self.orphans.drain(..).map(|orphan| (None, orphan))).collect()
    }

    /// Records that all lanes and groups of a transaction have applied its decision.
    pub fn ended(&mut self, key: Key, now: Now) {
        let Some(mut stored) = self.all.get(&key).filter(|_| self.is_ending(&key)).cloned() else { return };
        stored.set_state(if stored.state() == State::Committing { State::Committed } else { State::Aborted });
        (stored.lanes, stored.positions) = Default::default();
        self.change(key, stored, now);
    }

    /// Returns the rows that have changed since the last call, to be written to the log.
    pub fn take_rows(&mut self) -> Vec<KeptRow> {
        std::mem::take(&mut self.rows)
    }

    /// Returns the producers that were fenced since the last call.
    pub fn take_fenced(&mut self) -> Vec<Fenced> {
        std::mem::take(&mut self.fenced)
    }

    /// Evicts the principal's own oldest id if it has one, so that it cannot evict all ids of others.
    fn make_room(&mut self, tenant: TenantId, principal: &str) {
        let Some(ids) = self.idle.get(&tenant).filter(|ids| ids.len() >= IDS) else { return };
        let own = ids.iter().find(|(_, id)| {
            self.all.get(&(tenant, id.clone())).is_some_and(|stored| stored.owner == principal)
        });
        if let Some((_, id)) = own.or(ids.first()).cloned() {
            self.forget(&(tenant, id));
        }
    }

    fn forget(&mut self, key: &Key) {
        self.remove(key);
        self.rows.push(KeptRow { key: key_of(key).into(), value: Bytes::new() });
    }

    fn change(&mut self, key: Key, mut stored: StoredTransaction, now: Now) {
        stored.changed_ms = now.time.0;
        self.rows.push(row(key_of(&key), &stored));
        self.place(key, stored, now);
    }

    fn place(&mut self, key: Key, stored: StoredTransaction, now: Now) {
        let until =
            self.remove(&key).unwrap_or(now.instant + Duration::from_millis(stored.timeout_ms.into()));
        match stored.state() {
            State::Open => drop(self.open.insert(key.clone(), (until, stored.encoded_len()))),
            State::Committing | State::Aborting => drop(self.ending.insert(key.clone(), false)),
            State::Unspecified | State::Committed | State::Aborted => {
                self.idle.entry(key.0).or_default().insert((stored.changed_ms, key.1.clone()));
            }
        }
        self.all.insert(key, stored);
    }

    /// Removes an id from all indexes. Returns the deadline of its open transaction, if any.
    fn remove(&mut self, key: &Key) -> Option<Instant> {
        if let (Some(known), Some(idle)) = (self.all.remove(key), self.idle.get_mut(&key.0)) {
            idle.remove(&(known.changed_ms, known.id));
        }
        self.ending.remove(key);
        self.open.remove(key).map(|(until, _)| until)
    }
}

fn key_of((tenant, id): &Key) -> Vec<u8> {
    [&KEYS[..], &tenant.0.to_be_bytes(), id.as_bytes()].concat()
}

fn may_touch(request: &TransactionRequest, stored: &StoredTransaction) -> bool {
    request.is_privileged || stored.owner.is_empty() || stored.owner == request.principal
}

fn begin(stored: &mut StoredTransaction, now: Now) {
    stored.set_state(State::Open);
    (stored.number, stored.began_ms) = (stored.number.checked_add(1).unwrap_or(1), now.time.0);
}

/// Merges positions into a transaction. A lane's newest position wins.
fn merge(all: &mut Vec<v1::TransactionPositions>, new: &v1::TransactionPositions) {
    let stream =
        |of: &v1::TransactionPositions| of.lanes.first().and_then(|first| Some(first.lane?.stream_id));
    match all.iter_mut().find(|known| known.group == new.group && stream(known) == stream(new)) {
        Some(known) => {
            known.lanes.retain(|old| new.lanes.iter().all(|position| position.lane != old.lane));
            known.lanes.extend_from_slice(&new.lanes);
        }
        None => all.push(new.clone()),
    }
}

#[cfg(test)]
#[path = "transactions_tests.rs"]
mod tests;
