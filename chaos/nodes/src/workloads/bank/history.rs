//! Records and checks the transfers that the bank's clients saw.

use std::collections::{BTreeMap, BTreeSet};
use std::time::SystemTime;

use crate::kafka::TopicPartition;
use crate::report::Circumstance;
use crate::violation::Invariant::{self, *};
use crate::violation::Violation;

/// A debit or a credit. Its value is unique.
pub type Entry = (TopicPartition, String);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// No commit was requested, and no abort was confirmed.
    Abandoned,
    Aborted,
    /// A commit was requested, but not confirmed.
    Unknown,
    Committed,
}

pub struct Transfer {
    pub region: &'static str,
    pub producer: String,
    /// The debit and the credit.
    pub entries: [Entry; 2],
    /// The input whose offset the transaction commits.
    pub requests: Vec<String>,
    pub outcome: Outcome,
    pub confirmed_at: Option<SystemTime>,
    /// Whether an earlier transaction was still open in one of its partitions when it was confirmed.
    pub was_behind_open: bool,
}

/// The committed entries of one region and their offsets, after all transactions have ended.
pub struct Ledger {
    pub region: &'static str,
    pub entries: Vec<(i64, Entry)>,
}

#[derive(Default)]
pub struct History {
    pub requests: Vec<String>,
    pub transfers: Vec<Transfer>,
    /// The entries that a `read_committed` consumer received during the faults.
    pub audited: BTreeSet<Entry>,
}

impl History {
    pub fn set_outcome(&mut self, id: usize, outcome: Outcome, now: SystemTime) {
        let own = &self.transfers[id];
        let in_region = self.transfers.iter().enumerate().filter(|(_, other)| other.region == own.region);
        let latest: BTreeMap<_, _> = in_region.map(|(id, other)| (&other.producer, (id, other))).collect();
        let was_behind_open = latest.into_values().any(|(other_id, other)| {
            other_id < id
                && other.outcome == Outcome::Abandoned
                && other.entries.iter().zip(&own.entries).any(|(a, b)| a.0 == b.0)
        });
        let own = &mut self.transfers[id];
        (own.outcome, own.was_behind_open) = (outcome, was_behind_open);
        own.confirmed_at = (outcome == Outcome::Committed).then_some(now);
    }

    /// Relates each lost commit to the forced move of its region that is closest in time.
    pub fn explain_losses(
        &self,
        ledger: &Ledger,
        moves: &[(String, SystemTime)],
    ) -> Vec<(usize, Circumstance)> {
        let explain = |transfer: &Transfer| {
            let confirmed_at = transfer.confirmed_at?;
            let own_moves = moves.iter().filter(|(region, _)| region == transfer.region).map(|&(_, at)| at);
            let moved_at =
                own_moves.min_by_key(|&at| at.max(confirmed_at).duration_since(at.min(confirmed_at)).ok())?;
            Some(match (confirmed_at > moved_at, transfer.was_behind_open) {
                (true, _) => Circumstance::CommitAfterMove,
                (false, true) => Circumstance::CommitBehindOpenTransaction,
                (false, false) => Circumstance::CommitBeforeMove,
            })
        };
        let is_stored = |entry| ledger.entries.iter().any(|(_, stored)| stored == entry);
        let lost =
            self.transfers.iter().enumerate().filter(|(_, transfer)| !transfer.entries.iter().all(is_stored));
        lost.filter_map(|(id, transfer)| Some((id, explain(transfer)?))).collect()
    }

    /// Returns the first violation of each invariant.
    pub fn check(&self, ledgers: &[Ledger]) -> Vec<Violation> {
        let mut violations = BTreeMap::new();
        let mut report = |invariant: Invariant, detail: String| {
            violations.entry(invariant).or_insert(detail);
        };
        let written: BTreeSet<&Entry> =
            self.transfers.iter().flat_map(|transfer| &transfer.entries).collect();
        let stored = ledgers.iter().flat_map(|ledger| &ledger.entries).map(|(_, entry)| entry);
        if let Some(entry) = stored.chain(&self.audited).find(|entry| !written.contains(entry)) {
            report(EventsAreGenuine, format!("a reader received {entry:?}, which no producer wrote"));
        }
        let mut processed = self.transfers.iter().flat_map(|transfer| &transfer.requests);
        if let Some(request) = processed.find(|request| !self.requests.contains(request)) {
            report(EventsAreGenuine, format!("the processor received {request:?}, which no producer wrote"));
        }
        for ledger in ledgers {
            self.check_ledger(ledger, &mut report);
            let first = &ledgers[0];
            let common = first.entries.iter().zip(&ledger.entries).take_while(|(a, b)| a == b).count();
            let (expected, actual) = (first.entries.get(common), ledger.entries.get(common));
            if expected != actual {
                report(
                    ReadersAgree,
                    format!("{} has {expected:?} where {} has {actual:?}", first.region, ledger.region),
                );
            }
        }
        violations.into_iter().map(|(invariant, detail)| invariant.violated(detail)).collect()
    }

    fn check_ledger(&self, ledger: &Ledger, report: &mut impl FnMut(Invariant, String)) {
        let (region, mut settlements) = (ledger.region, BTreeMap::<&String, Vec<String>>::new());
        for (id, transfer) in self.transfers.iter().enumerate() {
            let [debits, credits] = transfer
                .entries
                .each_ref()
                .map(|entry| ledger.entries.iter().filter(|(_, stored)| stored == entry).count());
            let was_audited = transfer.entries.iter().any(|entry| self.audited.contains(entry));
            let (is_visible, is_whole) = (debits + credits > 0, debits > 0 && credits > 0);
            let may_commit = matches!(transfer.outcome, Outcome::Unknown | Outcome::Committed);
            // Delivery to a `read_committed` consumer also confirms a commit.
            let is_confirmed = transfer.outcome == Outcome::Committed || (may_commit && was_audited);
            let name = format!("transfer {id} ({:?} in {})", transfer.outcome, transfer.region);
            for (invariant, is_violated) in [
                (RetriesAreStoredOnce, debits > 1 || credits > 1),
                (TransactionsAreWhole, is_visible && !is_whole),
                (ConfirmedCommitsSurvive, is_confirmed && !is_whole),
                (AbortedEventsStayHidden, !may_commit && (is_visible || was_audited)),
            ] {
                if is_violated {
                    let audit = if was_audited { ", and was read during the faults" } else { "" };
                    report(
                        invariant,
                        format!("{name} has {debits} debits and {credits} credits in {region}{audit}"),
                    );
                }
            }
            if is_visible {
                for request in &transfer.requests {
                    settlements.entry(request).or_default().push(name.clone());
                }
            }
        }
        for request in &self.requests {
            let transfers = settlements.remove(request).unwrap_or_default();
            if transfers.len() != 1 {
                report(
                    InputIsProcessedOnce,
                    format!("{request} took effect {} times in {region}: {transfers:?}", transfers.len()),
                );
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::Outcome::*;
    use super::*;

    fn entry(value: &str) -> Entry {
        (TopicPartition { topic: value[..1].to_owned(), index: 0 }, value.to_owned())
    }

    /// `d0` and `c0` are the debit and the credit of transfer 0. Transfers 1 and 2 settle the same request.
    fn violated(regions: [&str; 2], audited: &str) -> Vec<Invariant> {
        let requests = vec!["request".to_owned()];
        let outcomes = [Committed, Unknown, Unknown, Aborted, Abandoned].into_iter().enumerate();
        let transfers = outcomes.map(|(id, outcome)| Transfer {
            region: "us",
            entries: ["d", "c"].map(|side| entry(&format!("{side}{id}"))),
            requests: if outcome == Unknown { requests.clone() } else { Vec::new() },
            outcome,
            producer: id.to_string(),
            confirmed_at: None,
            was_behind_open: false,
        });
        let history = History {
            transfers: transfers.collect(),
            requests,
            audited: audited.split_whitespace().map(entry).collect(),
        };
        let ledgers = regions.map(|values| Ledger {
            region: "us",
            entries: (0..).zip(values.split(' ').map(entry)).collect(),
        });
        history.check(&ledgers).into_iter().map(|violation| violation.invariant).collect()
    }

    #[test]
    fn reports_exactly_the_violated_invariants() {
        for (ledger, audited, expected) in [
            ("d0 c0 d1 c1", "d0 c1", vec![]),
            ("d0 c0 d2 c2", "", vec![]),
            ("d0 c0 d1", "", vec![TransactionsAreWhole]),
            ("d0 d1 c1", "", vec![TransactionsAreWhole, ConfirmedCommitsSurvive]),
            ("d1 c1", "", vec![ConfirmedCommitsSurvive]),
            ("d0 c0 d1 c1", "d2", vec![ConfirmedCommitsSurvive]),
            ("d0 c0 d1 c1 d3 c3", "", vec![AbortedEventsStayHidden]),
            ("d0 c0 d1 c1", "c4", vec![AbortedEventsStayHidden]),
            ("d0 c0", "", vec![InputIsProcessedOnce]),
            ("d0 c0 d1 c1 d2 c2", "", vec![InputIsProcessedOnce]),
            ("d0 d0 c0 d1 c1", "", vec![RetriesAreStoredOnce]),
            ("d0 c0 d1 c1 d9", "", vec![EventsAreGenuine]),
        ] {
            assert_eq!(violated([ledger; 2], audited), expected, "{ledger}, audited: {audited}");
        }
        assert_eq!(violated(["d0 d1 c0 c1", "d1 d0 c0 c1"], ""), [ReadersAgree]);
    }
}
