//! Fences the producers whose batches, markers or rows a shard restore may have lost.

use meridian_types::TenantId;

use super::adoption::fence_after_loss;
use super::{TransactionKey, TransactionTable};
use crate::commit_journal::CommitJournal;
use crate::group::CurrentTime;

impl TransactionTable {
    /// Applies the restores up to number `last_restore`. Call this before every change. `last_loss` returns the number
    /// of the last restore that put a tenant's transactions at risk.
    pub fn follow_shard_restores(
        &mut self,
        last_restore: u32,
        last_loss: impl Fn(TenantId) -> u32,
        now: CurrentTime,
    ) {
        if last_restore <= self.last_shard_restore {
            return;
        }
        self.last_shard_restore = last_restore;
        self.journals.values_mut().for_each(CommitJournal::forget_log_ends);
        let outdated =
            self.transactions_by_key.iter().filter(|(key, row)| row.last_shard_restore < last_loss(key.0));
        let outdated: Vec<(TransactionKey, _)> =
            outdated.map(|(key, row)| (key.clone(), row.clone())).collect();
        for (key, mut row) in outdated {
            // A decided transaction keeps its outcome, and the task that completes it.
            let (is_claimed, stage) = (self.ending_transactions.get(&key).copied(), self.stage(&key));
            fence_after_loss(&mut row, false);
            self.update(key.clone(), row, now);
            self.ending_transactions.extend(is_claimed.map(|is_claimed| (key.clone(), is_claimed)));
            self.stages.extend(stage.map(|stage| (key, stage)));
        }
    }
}
