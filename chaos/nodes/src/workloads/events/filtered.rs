//! Compares the readers that have a filter with one that has none.

use super::history::{History, ReadEvent, Reading};
use crate::violation::{Invariant, Violation};
use crate::workloads::content::Verdict;
use crate::workloads::writer::{SentEvent, Writer};

/// The rules for all readers already cover order, duplicates and stream offsets.
pub fn check(writer: &Writer<'_>, history: &History) {
    let Some((unfiltered, _)) = history.replays.first() else { return };
    for reading in &history.live {
        let Some(failures) = &reading.filter_failures else { continue };
        writer.count("filtered reader checked");
        if !failures.is_empty() {
            writer.count("filter failure reported");
        }
        if let Some(violation) = compare(reading, unfiltered, &writer.sent()) {
            writer.report(violation);
        }
    }
}

fn compare(filtered: &Reading, unfiltered: &Reading, sent: &[SentEvent]) -> Option<Violation> {
    let (failures, received) = (filtered.filter_failures.as_ref()?, filtered.numbers());
    let describe = |verb: &str, &ReadEvent { number, position, .. }: &ReadEvent| {
        format!("{} {verb} event {number} at {position}, which is {:?}", filtered.name, sent[number].content)
    };
    let verdict = |event: &ReadEvent| sent[event.number].content.verdict();
    if let Some(event) = filtered.events.iter().find(|event| verdict(event) != Verdict::Match) {
        return Some(Invariant::FiltersAreExact.violated(describe("received", event)));
    }
    let mut passed = unfiltered
        .events
        .iter()
        .filter(|event| filtered.has_passed(event.position) && !filtered.has_gap_at(event.position));
    let omission = passed.find_map(|event| match verdict(event) {
        Verdict::Match if !received.contains(&event.number) => {
            Some(Invariant::FiltersAreExact.violated(describe("skipped", event)))
        }
        Verdict::Failure if !failures.contains(event.position) => {
            Some(Invariant::FilterFailuresAreReported.violated(describe("was not told of", event)))
        }
        _ => None,
    });
    omission.or_else(|| failures.find_false_report(&filtered.name, sent))
}

#[cfg(test)]
mod tests {
    use meridian_sdk::types::{Lane, Offset};

    use super::*;
    use crate::violation::Invariant::{FilterFailuresAreReported, FiltersAreExact};
    use crate::workloads::content::Content;
    use crate::workloads::events::history::tests::reading;
    use crate::workloads::filter_failures::FilterFailures;

    #[test]
    fn reports_wrong_missing_and_unreported_events() {
        let sent = [(0, Content::LargeRefund), (1, Content::NoAmount), (2, Content::NotJson)]
            .map(|(offset, content)| SentEvent { content, ..SentEvent::acknowledged(offset) });
        for (received, reported, gap_end, expected) in [
            (&[0_usize][..], &[2_u64][..], 0_u64, None),
            (&[], &[], 3, None),
            (&[0, 1], &[2], 0, Some(FiltersAreExact)),
            (&[0, 2], &[2], 0, Some(FiltersAreExact)),
            (&[], &[2], 0, Some(FiltersAreExact)),
            (&[0], &[1, 2], 0, Some(FiltersAreExact)),
            (&[0], &[], 0, Some(FilterFailuresAreReported)),
        ] {
            let mut filtered = reading(&[0, 1, 2]);
            filtered.events.retain(|event| received.contains(&event.number));
            filtered.gaps.push((Lane::default(), Offset(0)..Offset(gap_end)));
            filtered.filter_failures = Some(FilterFailures::at(reported));
            let found = compare(&filtered, &reading(&[0, 1, 2]), &sent);
            assert_eq!(found.map(|violation| violation.invariant), expected, "{received:?}, {reported:?}");
        }
    }
}
