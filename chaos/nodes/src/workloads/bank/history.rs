//! Records and checks the transfers that the bank's clients saw.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

use meridian_sdk::types::home::HOLE_LENGTH;

use super::takeovers::Takeover;
use crate::kafka::TopicPartition;
use crate::violation::Invariant::{self, *};
use crate::violation::Violation;

/// A debit or a credit. Its value is unique.
pub type Entry = (TopicPartition, String);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// No commit was requested, and no abort was confirmed.
    Abandoned,
    Aborted,
    /// A commit was requested, but the request failed or got no response.
    Unknown,
    Committed,
}

pub struct Transfer {
    pub region: &'static str,
    /// The debit and the credit.
    pub entries: [Entry; 2],
    /// The input whose offset the transaction commits.
    pub requests: Vec<String>,
    pub outcome: Outcome,
}

impl Transfer {
    pub fn may_commit(&self) -> bool {
        matches!(self.outcome, Outcome::Unknown | Outcome::Committed)
    }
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
    /// Whether a forced move may exclude a confirmed commit.
    pub may_exclude_commits: bool,
    /// The entries of each commit that `transaction excluded` lists, debits first.
    pub excluded: Vec<Vec<Entry>>,
    /// Empty unless the streams are ordered, because no other takeover may repeat input.
    pub takeovers: Vec<Takeover>,
    /// The offsets and entries that any consumer received under `--survive region`.
    pub strict_reads: BTreeSet<(i64, Entry)>,
    /// The violations that the clients have noticed themselves.
    pub violations: BTreeMap<Invariant, String>,
}

impl History {
    fn was_audited(&self, transfer: &Transfer) -> bool {
        transfer.entries.iter().any(|entry| self.audited.contains(entry))
    }

    fn is_excluded(&self, transfer: &Transfer) -> bool {
        self.excluded.iter().any(|entries| *entries == transfer.entries)
    }

    /// Whether `ledger` lacks an entry of a commit that had to survive.
    pub fn is_lost(&self, transfer: &Transfer, ledger: &Ledger) -> bool {
        // Delivery to a `read_committed` consumer also confirms a commit.
        let is_confirmed =
            transfer.outcome == Outcome::Committed || (transfer.may_commit() && self.was_audited(transfer));
        let may_be_absent = self.may_exclude_commits && self.is_excluded(transfer);
        let is_stored = |entry: &Entry| ledger.entries.iter().any(|(_, stored)| stored == entry);
        is_confirmed && !may_be_absent && !transfer.entries.iter().all(is_stored)
    }

    /// The takeovers that resumed at or before `request`.
    fn takeovers_before(&self, request: &str) -> impl Iterator<Item = &Takeover> {
        let index = self.requests.iter().position(|other| other == request);
        self.takeovers
            .iter()
            .filter(move |takeover| index.is_some_and(|index| takeover.first_request <= index))
    }

    /// How often `request` may take effect: once, and again for each takeover that lacked its offset commit.
    pub fn allowed_settlements(&self, request: &str) -> RangeInclusive<usize> {
        1..=1 + self.takeovers_before(request).filter(|takeover| !takeover.is_exact).count()
    }

    /// Whether one transfer in each of `regions` may settle `request`. A region may do so once per takeover.
    fn may_settle_in(&self, request: &str, regions: &[&str]) -> bool {
        let has_enough_takeovers = |region: &&str| {
            let takeovers = self.takeovers_before(request).filter(|takeover| takeover.region == *region);
            regions.iter().filter(|other| *other == region).count() <= takeovers.count()
        };
        self.allowed_settlements(request).contains(&regions.len())
            && (regions.len() == 1 || regions.iter().all(has_enough_takeovers))
    }

    /// Returns the first violation of each invariant.
    pub fn check(&self, ledgers: &[Ledger]) -> Vec<Violation> {
        let mut violations = self.violations.clone();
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
        for (index, entries) in self.excluded.iter().enumerate() {
            let is_commit =
                self.transfers.iter().any(|transfer| transfer.may_commit() && *entries == transfer.entries);
            if !is_commit || self.excluded[..index].contains(entries) {
                let detail = format!(
                    "the excluded commit {entries:?} is listed twice, or is not a whole committed transfer"
                );
                report(ExcludedCommitsAreRecoverable, detail);
            }
        }
        for read @ (offset, entry) in &self.strict_reads {
            if offset.cast_unsigned() >= HOLE_LENGTH {
                report(FailoversAreTransparent, format!("{entry:?} follows a hole, at offset {offset}"));
            }
            if let Some(Ledger { region, .. }) = ledgers.iter().find(|ledger| !ledger.entries.contains(read))
            {
                let detail = format!("{entry:?} was read at offset {offset}, but is not there in {region}");
                report(ReceivedEventsSurvive, detail);
            }
        }
        let have_same_entries = ledgers.iter().all(|ledger| {
            ledger
                .entries
                .iter()
                .map(|(_, entry)| entry)
                .eq(ledgers[0].entries.iter().map(|(_, entry)| entry))
        });
        for ledger in ledgers {
            self.check_ledger(ledger, &mut report);
            let first = &ledgers[0];
            let pairs = first.entries.iter().zip(&ledger.entries);
            let common =
                pairs.take_while(|(a, b)| if have_same_entries { a.0 == b.0 } else { a.1 == b.1 }).count();
            let (expected, actual) = (first.entries.get(common), ledger.entries.get(common));
            if expected != actual {
                let kind =
                    if have_same_entries { "the same entries at other offsets" } else { "different entries" };
                report(
                    ReadersAgree,
                    format!(
                        "{kind}: {} has {expected:?} where {} has {actual:?}",
                        first.region, ledger.region
                    ),
                );
            }
        }
        violations.into_iter().map(|(invariant, detail)| invariant.violated(detail)).collect()
    }

    fn check_ledger(&self, ledger: &Ledger, report: &mut impl FnMut(Invariant, String)) {
        let (region, mut settlements) = (ledger.region, BTreeMap::<&String, Vec<(&str, String)>>::new());
        for (id, transfer) in self.transfers.iter().enumerate() {
            let [debits, credits] = transfer
                .entries
                .each_ref()
                .map(|entry| ledger.entries.iter().filter(|(_, stored)| stored == entry).count());
            let was_audited = self.was_audited(transfer);
            let (is_visible, is_whole) = (debits + credits > 0, debits > 0 && credits > 0);
            let name = format!("transfer {id} ({:?} in {})", transfer.outcome, transfer.region);
            for (invariant, is_violated) in [
                (RetriesAreStoredOnce, debits > 1 || credits > 1),
                (TransactionsAreWhole, is_visible && !is_whole),
                (ConfirmedCommitsSurvive, self.is_lost(transfer, ledger)),
                (ExcludedCommitsAreRecoverable, is_visible && self.is_excluded(transfer)),
                (AbortedEventsStayHidden, !transfer.may_commit() && (is_visible || was_audited)),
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
                    settlements.entry(request).or_default().push((transfer.region, name.clone()));
                }
            }
        }
        for request in &self.requests {
            let (regions, transfers): (Vec<&str>, Vec<String>) =
                settlements.remove(request).unwrap_or_default().into_iter().unzip();
            if !self.may_settle_in(request, &regions) {
                let (count, takeovers) = (transfers.len(), &self.takeovers);
                report(
                    InputIsProcessedOnce,
                    format!(
                        "{request} took effect {count} times in {region}: {transfers:?}; takeovers: {takeovers:?}"
                    ),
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
    fn history(audited: &str) -> History {
        let requests = vec!["request".to_owned()];
        let outcomes = [Committed, Unknown, Unknown, Aborted, Abandoned].into_iter().enumerate();
        let transfers = outcomes.map(|(id, outcome)| Transfer {
            region: "us",
            entries: ["d", "c"].map(|side| entry(&format!("{side}{id}"))),
            requests: if outcome == Unknown { requests.clone() } else { Vec::new() },
            outcome,
        });
        let audited = audited.split_whitespace().map(entry).collect();
        History { transfers: transfers.collect(), requests, audited, ..History::default() }
    }

    fn ledger(first_offset: i64, values: &str) -> Ledger {
        Ledger { region: "us", entries: (first_offset..).zip(values.split(' ').map(entry)).collect() }
    }

    fn violated(regions: [&str; 2], history: &History) -> Vec<Invariant> {
        let ledgers = regions.map(|values| ledger(0, values));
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
            assert_eq!(violated([ledger; 2], &history(audited)), expected, "{ledger}, audited: {audited}");
        }
        assert_eq!(violated(["d0 d1 c0 c1", "d1 d0 c0 c1"], &history("")), [ReadersAgree]);
    }

    #[test]
    fn a_commit_may_be_absent_only_if_it_is_listed_whole() {
        for (values, may_exclude_commits, listed, expected) in [
            ("d1 c1", true, "d0 c0", vec![]),
            ("d1 c1", false, "d0 c0", vec![ConfirmedCommitsSurvive]),
            ("d1 c1", true, "d2 c2", vec![ConfirmedCommitsSurvive]),
            ("d1 c1", true, "d0,c0", vec![ConfirmedCommitsSurvive, ExcludedCommitsAreRecoverable]),
            ("d1 c1", true, "d0 c0,d0 c0", vec![ExcludedCommitsAreRecoverable]),
            ("d1 c1", true, "d0 c0,d3 c3", vec![ExcludedCommitsAreRecoverable]),
            ("d0 c0 d1 c1", true, "d0 c0", vec![ExcludedCommitsAreRecoverable]),
        ] {
            let excluded = listed.split(',').map(|commit| commit.split(' ').map(entry).collect()).collect();
            let history = History { may_exclude_commits, excluded, ..history("d0 c0") };
            assert_eq!(violated([values; 2], &history), expected, "{values}, listed: {listed}");
        }
    }

    #[test]
    fn input_may_repeat_only_after_a_reported_takeover_that_lacked_its_commit() {
        let (twice, created) = ("d0 c0 d1 c1 d2 c2", ("us", true, 0));
        for (values, second_region, takeovers, is_allowed) in [
            (twice, "eu", vec![created, ("eu", false, 0)], true),
            (twice, "us", vec![created, ("eu", false, 0), ("us", true, 0)], true),
            (twice, "eu", vec![created], false),
            (twice, "eu", vec![created, ("eu", true, 0)], false),
            (twice, "eu", vec![created, ("eu", false, 1)], false),
            (twice, "us", vec![created, ("eu", false, 0)], false),
            (twice, "ap", vec![created, ("eu", false, 0)], false),
            ("d0 c0", "eu", vec![created, ("eu", false, 0)], false),
        ] {
            let mut history = history("");
            history.transfers[2].region = second_region;
            for (region, is_exact, first_request) in takeovers {
                history.takeovers.push(Takeover { region, is_exact, first_request });
            }
            let expected = if is_allowed { vec![] } else { vec![InputIsProcessedOnce] };
            assert_eq!(violated([values; 2], &history), expected, "{second_region}, {:?}", history.takeovers);
        }
    }

    #[test]
    fn a_strict_read_keeps_its_offset_and_follows_no_hole() {
        let hole = HOLE_LENGTH.cast_signed();
        for (offset, expected) in [
            (1, vec![]),
            (2, vec![ReceivedEventsSurvive]),
            (hole, vec![ReceivedEventsSurvive, FailoversAreTransparent]),
        ] {
            let history = History { strict_reads: [(offset, entry("c0"))].into(), ..history("c0") };
            assert_eq!(violated(["d0 c0 d1 c1"; 2], &history), expected);
        }
    }

    #[test]
    fn other_offsets_do_not_hide_different_entries() {
        for (third, expected) in [("d0 c0 d1 c1", true), ("d0 c0 d2 c2", false)] {
            let ledgers = [ledger(0, "d0 c0 d1 c1"), ledger(5, "d0 c0 d1 c1"), ledger(0, third)];
            assert_eq!(history("").check(&ledgers)[0].detail.contains("at other offsets"), expected);
        }
    }
}
