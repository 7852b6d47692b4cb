//! Backs the bank up while it runs, restores one of the backups under new names, and checks the restored books.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::future::join_all;
use tokio::time::sleep;

use super::history::{Entry, History, Ledger, Outcome};
use super::{Bank, END_MARKER_PREFIX, PROCESSOR};
use crate::kafka::{Client, Member, TopicPartition};
use crate::plan::StreamKind;
use crate::violation::Invariant::{self, *};
use crate::violation::Violation;
use crate::workloads::restore::{Restore, create_backup, was_cut};

const BACKUP_RETRY_DELAY: Duration = Duration::from_secs(3);
/// Longer than the session of the member that read the original input.
const JOIN_RETRY_DELAY: Duration = Duration::from_secs(8);

pub struct Backups {
    directory: String,
    successful: Vec<Backup>,
}

struct Backup {
    number: u64,
    /// The transfers that the backup's region had confirmed when the backup started.
    confirmed: BTreeSet<usize>,
}

impl Bank<'_> {
    /// Returns `None` if the plan does not back up the bank.
    pub(super) async fn back_up_during_faults(&self) -> Option<Backups> {
        if !self.context.cluster.plan.storage.backs_up_bank {
            return None;
        }
        let (directory, mut successful) = (format!("{}-{}", self.context.tenant, self.debits), Vec::new());
        while !self.context.is_healed() {
            self.think(300..4_000).await;
            successful.extend(self.back_up(&directory, rand::random_bool(0.4)).await);
        }
        Some(Backups { directory, successful })
    }

    async fn back_up(&self, directory: &str, is_full: bool) -> Option<Backup> {
        let region = self.context.random_region();
        let mut confirmed = BTreeSet::new();
        for (id, transfer) in self.history.borrow().transfers.iter().enumerate() {
            // Under `--survive region`, the producer's region need not be the one that confirms.
            if transfer.outcome == Outcome::Committed
                && transfer.region == region
                && !self.context.cluster.plan.survives
            {
                confirmed.insert(id);
            }
        }
        let number = create_backup(self.context, region, directory, is_full).await;
        self.context.count(if number.is_some() { "bank: backup created" } else { "bank: backup failed" });
        Some(Backup { number: number?, confirmed })
    }

    /// Takes a last backup, which must succeed, but restores it only if all earlier ones failed.
    pub(super) async fn restore_and_check(&self, backups: Backups, original: &Ledger) -> Vec<Violation> {
        let (context, Backups { directory, mut successful }) = (self.context, backups);
        let mut backup = loop {
            match self.back_up(&directory, true).await {
                Some(backup) => break backup,
                None => sleep(BACKUP_RETRY_DELAY).await,
            }
        };
        if !successful.is_empty() {
            context.count("bank: backup of running transfers chosen");
            backup = successful.swap_remove(rand::random_range(0..successful.len()));
        }
        let mut restore = Restore::new(context, &directory, backup.number);
        let restored = Bank {
            context,
            debits: restore.stream(&self.debits).await,
            credits: restore.stream(&self.credits).await,
            partition_count: self.partition_count,
            input: TopicPartition { topic: restore.stream(&self.input.topic).await, index: 0 },
            history: RefCell::default(),
            producers: RefCell::default(),
            delayed_inits: RefCell::default(),
        };
        let is_regional = context.kind() == StreamKind::Regional;
        let mut violations = Vec::from_iter(restore.find_needless_merge());
        if is_regional && !restore.has_kept_offsets() {
            // The input has moved to a topic that the processor does not read.
            return violations;
        }
        let origins = if is_regional { context.live_regions() } else { vec![restore.region] };
        let requests = self.history.borrow().requests.clone();
        let consumed = Box::pin(restored.consumed_requests(origins[0], &requests)).await;
        let markers: Vec<_> = origins
            .into_iter()
            .map(|origin| (origin, format!("{END_MARKER_PREFIX}of restore {origin}")))
            .collect();
        join_all(markers.iter().map(|(origin, marker)| restored.write_marker(origin, marker))).await;
        let ledgers = restored.read_regions(&markers).await;
        let keeps_offsets = restore.has_kept_offsets()
            && !was_cut(context, &self.debits).await
            && !was_cut(context, &self.credits).await;

        context.count("bank: restored books checked");
        let history = self.history.borrow();
        let books =
            Books { history: &history, original, confirmed: backup.confirmed, consumed, keeps_offsets };
        let mut findings = BTreeMap::new();
        for ledger in &ledgers {
            for (invariant, detail) in books.check(ledger) {
                let detail = format!("in restored backup {} in {}, {detail}", backup.number, ledger.region);
                findings.entry(invariant).or_insert(detail);
            }
        }
        violations.extend(findings.into_iter().map(|(invariant, detail)| invariant.violated(detail)));
        violations
    }

    /// Returns the requests before the offset at which a processor in `region` resumes.
    async fn consumed_requests(&self, region: &'static str, requests: &[String]) -> BTreeSet<String> {
        let group = self.context.name(PROCESSOR);
        let position = loop {
            match Box::pin(Member::join(Client::new(self.context, region), &group, self.input.clone())).await
            {
                Ok(member) => break member.position,
                Err(error) => self.context.log(format!("cannot join the restored group: {error}")),
            }
            sleep(JOIN_RETRY_DELAY).await;
        };
        let events = self.read_until(&mut Client::new(self.context, region), &self.input, requests).await;
        events.into_iter().filter(|(offset, _)| *offset < position).map(|(_, request)| request).collect()
    }
}

/// The data against which a restored ledger is checked.
struct Books<'a> {
    history: &'a History,
    original: &'a Ledger,
    confirmed: BTreeSet<usize>,
    /// The requests that precede the restored group's offset.
    consumed: BTreeSet<String>,
    keeps_offsets: bool,
}

impl Books<'_> {
    fn check(&self, restored: &Ledger) -> Vec<(Invariant, String)> {
        let mut findings = Vec::new();
        let mut settlements: BTreeMap<&String, usize> =
            self.consumed.iter().map(|request| (request, 0)).collect();
        for (id, transfer) in self.history.transfers.iter().enumerate() {
            let [before, after] = [self.original, restored]
                .map(|ledger| transfer.entries.each_ref().map(|entry| offsets_of(entry, ledger)));
            let (debits, credits) = (after[0].len(), after[1].len());
            let (is_visible, is_in_original) = (debits + credits > 0, !before[0].is_empty());
            let is_moved = debits == 1 && credits == 1 && before != after;
            for (invariant, is_violated) in [
                (RetriesAreStoredOnce, debits > 1 || credits > 1),
                (TransactionsAreWhole, is_visible && debits.min(credits) == 0),
                (AbortedEventsStayHidden, is_visible && !transfer.may_commit()),
                (BackupsAreComplete, !is_visible && is_in_original && self.confirmed.contains(&id)),
                (RestoresKeepPositions, self.keeps_offsets && is_moved),
            ] {
                if is_violated {
                    let name = format!("transfer {id} ({:?})", transfer.outcome);
                    findings.push((invariant, format!("{name} is at {after:?}, and was at {before:?}")));
                }
            }
            for request in &transfer.requests {
                *settlements.entry(request).or_default() += usize::from(is_visible);
            }
        }
        for (request, count) in settlements {
            let is_consumed = self.consumed.contains(request);
            // The restored group will settle a request that it has not consumed.
            if !self.history.allowed_settlements(request).contains(&(count + usize::from(!is_consumed))) {
                let state = if is_consumed { "consumed" } else { "not consumed" };
                findings.push((
                    InputIsProcessedOnce,
                    format!("{request} is {state}, and took effect {count} times"),
                ));
            }
        }
        findings
    }
}

/// Compares only the values, because the restored topics have other names.
fn offsets_of(entry: &Entry, ledger: &Ledger) -> Vec<i64> {
    ledger.entries.iter().filter(|(_, stored)| stored.1 == entry.1).map(|(offset, _)| *offset).collect()
}

#[cfg(test)]
mod tests {
    use super::super::history::Transfer;
    use super::super::takeovers::Takeover;
    use super::*;

    #[test]
    fn restored_transfers_are_whole_and_match_the_group() {
        let entry = |value: &str| (TopicPartition { topic: String::new(), index: 0 }, value.to_owned());
        let ledger = |values: &str| Ledger {
            region: "us",
            entries: (0..).zip(values.split_whitespace().map(entry)).collect(),
        };
        let (entries, requests) = (["debit", "credit"].map(entry), vec!["request".to_owned()]);
        let transfer =
            Transfer { region: "us", entries, requests: requests.clone(), outcome: Outcome::Committed };
        let mut history = History { requests, transfers: vec![transfer], ..History::default() };
        let original = &ledger("debit credit");
        for (restored, consumed, resumed_at, expected) in [
            ("", "", None, None),
            ("debit credit", "request", None, None),
            ("debit", "request", None, Some(TransactionsAreWhole)),
            ("credit debit", "request", None, Some(RestoresKeepPositions)),
            ("debit credit", "", None, Some(InputIsProcessedOnce)),
            ("debit credit", "", Some(0), None),
            ("debit credit", "", Some(1), Some(InputIsProcessedOnce)),
            ("", "request", None, Some(InputIsProcessedOnce)),
            ("", "request", Some(0), Some(InputIsProcessedOnce)),
        ] {
            let takeover =
                resumed_at.map(|first_request| Takeover { region: "eu", is_exact: false, first_request });
            history.takeovers = Vec::from_iter(takeover);
            let consumed = consumed.split_whitespace().map(String::from).collect();
            let books = Books {
                history: &history,
                original,
                confirmed: BTreeSet::new(),
                consumed,
                keeps_offsets: true,
            };
            assert_eq!(books.check(&ledger(restored)).pop().map(|finding| finding.0), expected, "{restored}");
        }
    }
}
