//! Moves a tenant's transactions between the coordinators of a failover domain.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use meridian_types::TenantId;
use meridian_wire::v1::stored_transaction::State;
use meridian_wire::v1::{Lane, StoredTransaction, TransactionTableVersion};

use super::{TRANSACTION_KEY_PREFIX, TransactionKey, TransactionTable, transaction_row_key};
use crate::group::CurrentTime;
use crate::stored::encode_row;

/// A domain's cut has 3 MiB for open transactions, and takes up to 70 bytes for each lane of each one.
pub const MAX_TRANSACTION_LANES_PER_DOMAIN: usize = 40_000;

/// How far a decided transaction is completed. Only a failover domain uses the later stages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CompletionStage {
    /// All lanes have their markers.
    Marked,
    /// The decision is confirmed, and the home's readers see it.
    Readable,
    /// The markers are confirmed, and the catalog must record the outcome for the lanes of earlier homes.
    AwaitsCatalog,
}

pub fn tenant_key_prefix(tenant: TenantId) -> Vec<u8> {
    [&TRANSACTION_KEY_PREFIX[..], &tenant.0.to_be_bytes()].concat()
}

/// Returns the key of a tenant's version row. No transactional id has it, because UTF-8 never contains 0xFF.
pub fn version_key(tenant: TenantId) -> Vec<u8> {
    [&tenant_key_prefix(tenant)[..], &[0xFF]].concat()
}

/// Merges the rows of several regions. If two producers have the same id, the one with an unfinished transaction, or
/// else the later one, keeps it. The other's unfinished transaction ends under a new id.
pub fn merge_tables(mut rows: Vec<StoredTransaction>) -> Vec<StoredTransaction> {
    let is_unfinished =
        |row: &StoredTransaction| matches!(row.state(), State::Open | State::Committing | State::Aborting);
    rows.sort_by_key(|row| Reverse((is_unfinished(row), row.changed_ms)));
    let (mut producers, mut ids) = (BTreeSet::new(), BTreeSet::new());
    // An interrupted adoption leaves copies of a row in two logs.
    rows.retain(|row| producers.insert(row.producer.unwrap_or_default().id));
    rows.retain_mut(|row| {
        if ids.insert(row.id.clone()) {
            return true;
        }
        row.id = format!("{} (producer {})", row.id, row.producer.unwrap_or_default().id);
        if row.state() == State::Open {
            row.set_state(State::Aborting);
        }
        is_unfinished(row)
    });
    rows
}

/// Fences the producer of a row that may lack its last changes, and aborts a transaction that may lack events.
///
/// Even an idle row can hide an open transaction, or later epochs. The row therefore takes the last epoch, so that the
/// next producer gets a new producer id.
pub fn fence_after_loss(row: &mut StoredTransaction, is_commit_lost: bool) {
    if row.state() == State::Open || (row.state() == State::Committing && is_commit_lost) {
        row.set_state(State::Aborting);
    }
    if !std::mem::replace(&mut row.fences, true) {
        row.before = row.producer;
    }
    row.producer.get_or_insert_default().epoch = i16::MAX.into();
    row.aborted_lanes.clear();
}

impl TransactionTable {
    pub fn version(&self, tenant: TenantId) -> TransactionTableVersion {
        self.versions.get(&tenant).copied().unwrap_or_default()
    }

    pub fn rows(&self, tenant: TenantId) -> Vec<StoredTransaction> {
        self.tenant_transactions(tenant).cloned().collect()
    }

    /// Discards a tenant that has moved to another shard, without writing any rows.
    pub fn forget_tenant(&mut self, tenant: TenantId) {
        for row in self.rows(tenant) {
            self.remove_from_indexes(&(tenant, row.id));
        }
        self.journals.remove(&tenant);
        self.versions.remove(&tenant);
    }

    /// Whether adding `lanes` to a transaction would take its tenant past [`MAX_TRANSACTION_LANES_PER_DOMAIN`].
    pub fn would_overflow_cut(&self, key: &TransactionKey, lanes: &[Lane]) -> bool {
        let unfinished = self.open_transactions.keys().chain(self.ending_transactions.keys());
        let rows = unfinished.filter(|other| other.0 == key.0).filter_map(|other| self.get(other));
        let used: usize = rows.map(|row| row.lanes.len()).sum();
        let free = MAX_TRANSACTION_LANES_PER_DOMAIN.saturating_sub(used);
        // While its last transaction is ending, the producer is told to retry instead.
        if lanes.len() <= free || self.is_ending(key) {
            return false;
        }
        let id = |lane: &Lane| (lane.stream_id, lane.partition);
        let known: BTreeSet<_> = self.get(key).into_iter().flat_map(|row| &row.lanes).map(id).collect();
        lanes.iter().filter(|lane| !known.contains(&id(lane))).count() > free
    }

    /// Replaces all of a tenant's transactions. Open ones get their full timeout, and decided ones are completed anew.
    /// The version is written last, so a log that has it also has the rows.
    pub fn replace(
        &mut self,
        tenant: TenantId,
        mut rows: Vec<StoredTransaction>,
        version: TransactionTableVersion,
        now: CurrentTime,
    ) {
        let mut obsolete: BTreeSet<String> =
            self.tenant_transactions(tenant).map(|row| row.id.clone()).collect();
        // A renamed row is thus written before its old id is overwritten.
        rows.sort_by_key(|row| Reverse(row.id.len()));
        for row in rows {
            let key = (tenant, row.id.clone());
            obsolete.remove(&row.id);
            if self.get(&key) != Some(&row) {
                self.unwritten_rows.push(encode_row(transaction_row_key(&key), &row));
            }
            self.remove_from_indexes(&key);
            self.insert(key, row, now);
        }
        obsolete.into_iter().for_each(|id| self.delete(&(tenant, id)));
        // A shard may have been restored since the rows were read.
        self.last_shard_restore = 0;
        self.versions.insert(tenant, version);
        self.rewrite_version(tenant);
    }

    /// Writes the tenant's version. The confirmation of that write proves that the term had not ended before this call.
    pub fn rewrite_version(&mut self, tenant: TenantId) {
        let row = encode_row(version_key(tenant), &self.version(tenant));
        self.unwritten_rows.push(row);
    }

    /// Stores the tenant's `closing_revision`. Returns whether the groups have the positions of all its commits.
    pub fn close(&mut self, tenant: TenantId, revision: u64) -> bool {
        let version = self.versions.entry(tenant).or_default();
        if version.closing_revision < revision {
            version.closing_revision = revision;
            self.rewrite_version(tenant);
        }
        self.tenant_transactions(tenant)
            .all(|row| row.state() != State::Committing || row.positions.is_empty())
    }

    pub fn stage(&self, key: &TransactionKey) -> Option<CompletionStage> {
        self.stages.get(key).copied()
    }

    pub fn set_stage(&mut self, key: TransactionKey, stage: CompletionStage) {
        if self.is_ending(&key) {
            self.stages.insert(key, stage);
        }
    }

    /// Returns, by producer id, whether each transaction that awaits the catalog has committed, and its `commit_number`.
    pub fn outcomes_to_record(&self, tenant: TenantId) -> BTreeMap<i64, (bool, u64)> {
        self.stages
            .iter()
            .filter(|(key, stage)| key.0 == tenant && **stage == CompletionStage::AwaitsCatalog)
            .filter_map(|(key, _)| self.get(key))
            .map(|row| {
                (row.producer.unwrap_or_default().id, (row.state() == State::Committing, row.commit_number))
            })
            .collect()
    }
}
