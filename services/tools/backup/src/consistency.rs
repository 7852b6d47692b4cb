//! Judges whether a backup is consistent, and gives the groups of a region that missed the cut a safe position.

use std::collections::{BTreeMap, BTreeSet};

use meridian_sdk::v1;
use meridian_types::settings::{LogCompaction, Setting as _};
use meridian_types::{Lane, Offset, RegionId};

use crate::compaction::was_compacted;
use crate::manifest::{GroupEntry, LaneEntry, StreamEntry};

const NO_CUT_REASON: &str =
    "the backup has no consistent cut, which needs the command of release 0.4.0 and a finalised upgrade";
const UNCHECKED_FAULT: &str = "a release before 0.4.0 backed up this compacted stream, so the backup may lack keys or revive \
 deleted ones; create a new backup with this release";
/// The start of the gap reason that nodes send to the command of an earlier release.
const PURGE_GAP_PREFIX: &str = "log compaction may have purged unread tombstones,";

/// The cluster's report on a tenant's cut. See [`v1::TakeBackupCutResponse`].
#[derive(Default)]
pub(crate) struct CutReport {
    pub was_taken: bool,
    pub has_transactions: bool,
    pub inconsistency: Option<String>,
    pub unchecked_regions: Vec<u32>,
    pub absent_regions: Vec<String>,
    /// The absent regions that have a transaction without an outcome in the cut, such as a skipped one.
    pub undecided_regions: BTreeMap<RegionId, String>,
}

impl CutReport {
    /// Returns why the transactions of a tenant with these copied streams may be split.
    pub fn transaction_risk(&self, entries: &[&mut StreamEntry]) -> Option<String> {
        let mut regions = entries.iter().flat_map(|entry| transactional_regions(entry));
        if !self.was_taken {
            return (self.has_transactions || regions.next().is_some()).then(|| self.no_cut_reason());
        }
        self.inconsistency.clone().or_else(|| {
            let is_unchecked = regions.any(|region| self.unchecked_regions.contains(&u32::from(region.0)));
            (is_unchecked || !self.undecided_regions.is_empty()).then(|| self.absence_reason())
        })
    }

    /// Whether a stream can hold the committed part of a transaction whose other part the backup omits.
    pub fn indicates_split(&self, entry: &StreamEntry) -> bool {
        let writers = transactional_regions(entry);
        if !self.was_taken {
            // The cut failed, so the streams were copied at different times.
            return self.inconsistency.is_some() && self.has_transactions && !writers.is_empty();
        }
        self.undecided_regions.iter().any(|(id, name)| {
            let may_have_offsets = |group: &GroupEntry| {
                let settings = group.settings();
                settings.queue.is_none()
                    && (group.region == *name || settings.scope() == v1::GroupScope::Global)
            };
            writers.contains(id) || entry.groups.iter().any(may_have_offsets)
        })
    }

    /// Rewinds the groups of absent regions to their state in `earlier`, and records whether any other group is at risk.
    /// A group of a reachable region is, because it may publish its results to an absent one.
    pub fn secure_groups(&self, entry: &mut StreamEntry, earlier: &[GroupEntry]) {
        // An exactly-once application would repeat its results, although its mirrored state is usually complete.
        let may_rewind = entry.inconsistency.is_none();
        for group in &mut entry.groups {
            if may_rewind
                && self.absent_regions.contains(&group.region)
                && let Some(safe) = earlier.iter().find(|safe| precedes(safe, group))
            {
                group.state = v1::GroupState { settings: group.state.settings.take(), ..safe.state.clone() };
                entry.rewound_groups.insert((group.name.clone(), group.region.clone()));
            } else if !self.was_taken {
                entry.group_inconsistency = Some(self.no_cut_reason());
            } else if !self.absent_regions.is_empty() {
                entry.group_inconsistency = Some(self.absence_reason());
            }
        }
    }

    fn no_cut_reason(&self) -> String {
        self.inconsistency.clone().unwrap_or_else(|| NO_CUT_REASON.to_owned())
    }

    fn absence_reason(&self) -> String {
        format!("these regions were unreachable, or their mirrors lagged: {}", self.absent_regions.join(", "))
    }
}

/// Returns the groups whose results are all in the entry's backup, and so in the incremental backups that follow it.
pub(crate) fn consistent_groups(entry: &StreamEntry) -> Vec<GroupEntry> {
    let is_consistent =
        entry.cut.is_some() && entry.inconsistency.is_none() && entry.group_inconsistency.is_none();
    let mut groups = entry.groups.clone();
    groups.retain(|group| {
        is_consistent || entry.rewound_groups.contains(&(group.name.clone(), group.region.clone()))
    });
    groups
}

/// Whether `earlier` is a state of the same group, which has not moved or gone back since.
fn precedes(earlier: &GroupEntry, group: &GroupEntry) -> bool {
    let identity = |group: &GroupEntry| (group.settings().term, group.settings().queue.is_some());
    if earlier.name != group.name || earlier.region != group.region || identity(earlier) != identity(group) {
        return false;
    }
    let current = positions(group);
    positions(earlier).iter().all(|(lane, next)| *next <= current.get(lane).copied().unwrap_or(0))
}

fn positions(group: &GroupEntry) -> BTreeMap<Lane, u64> {
    let mut positions = BTreeMap::<Lane, u64>::new();
    for range in group.state.handled.iter().filter(|range| range.first == 0) {
        if let Some(Ok(lane)) = range.lane.as_ref().map(Lane::try_from) {
            let next = positions.entry(lane).or_default();
            *next = range.next.max(*next);
        }
    }
    positions
}

/// Returns the regions that may have written transactions to a stream. Reads clear a batch's transactional flag, but
/// markers take up offsets that are neither events nor gaps.
pub(crate) fn transactional_regions(entry: &StreamEntry) -> BTreeSet<RegionId> {
    let has_markers = |saved: &&LaneEntry| {
        let first = saved.first_offset.unwrap_or(Offset::ZERO);
        let gaps = entry.gaps.iter().filter(|gap| gap.lane == saved.lane);
        let missing: u64 = gaps.map(|gap| gap.next_offset.count_since(gap.first_offset.max(first))).sum();
        saved.end_position.next_offset.count_since(first) > saved.end_position.event_count + missing
    };
    entry.lanes.iter().filter(has_markers).map(|saved| saved.lane.region).collect()
}

/// Whether a release before 0.4.0 has skipped offsets of a stream whose settings allow log compaction. Such a backup does
/// not say whether they were compacted, or belonged to transactions.
fn has_unchecked_holes(entry: &StreamEntry, compacts_by_default: bool) -> bool {
    !entry.is_horizon_checked
        && entry
            .settings()
            .is_ok_and(|settings| LogCompaction::applies(&settings.labels, compacts_by_default))
        && !transactional_regions(entry).is_empty()
}

/// Returns the fault of an unchecked copy that has passed a purge, or that log compaction may have overtaken, because its
/// settings or the `source` stream show that compaction was active.
pub(crate) fn unchecked_compaction_fault(entry: &StreamEntry, source: Option<&v1::Stream>) -> Option<String> {
    let has_passed_purge =
        !entry.is_horizon_checked && entry.gaps.iter().any(|gap| gap.reason.starts_with(PURGE_GAP_PREFIX));
    let settings = source.filter(|row| was_compacted(row)).and_then(|row| row.settings.as_ref());
    let compacts_by_default = settings.is_some_and(|settings| LogCompaction::get(&settings.labels).is_none());
    (has_passed_purge || has_unchecked_holes(entry, compacts_by_default)).then(|| UNCHECKED_FAULT.to_owned())
}

/// Describes how the streams of a backup may be inconsistent, whichever release wrote it.
pub(crate) fn inconsistency_messages(entries: &[StreamEntry]) -> Vec<String> {
    let mut messages = BTreeSet::new();
    for entry in entries.iter().filter(|entry| !entry.is_usage_stream()) {
        if has_unchecked_holes(entry, true) {
            messages.insert(format!(
                "a release before 0.4.0 backed up {}; if the cluster already compacted that stream, the backup may lack \
                 keys that were updated while it ran",
                entry.qualified_name()
            ));
        }
        let has_transactions = !transactional_regions(entry).is_empty();
        for (recorded, needs_cut, risk) in [
            (&entry.inconsistency, has_transactions, "split transactions"),
            (
                &entry.group_inconsistency,
                !entry.groups.is_empty(),
                "lack the last results of groups and queues",
            ),
        ] {
            let implied = (needs_cut && entry.cut.is_none()).then_some(NO_CUT_REASON);
            if let Some(reason) = recorded.as_deref().or(implied) {
                messages.insert(format!("the backup of tenant {} may {risk}: {reason}", entry.tenant));
            }
        }
    }
    messages.into_iter().collect()
}

#[cfg(test)]
mod tests {
    use meridian_types::{Origin, Partition, StreamId};

    use super::*;
    use crate::manifest::encode_settings;
    use crate::pack::{LaneGap, LanePosition};
    use crate::stream_cut::StreamCut;

    const LANE: Lane =
        Lane { stream: StreamId(1), partition: Partition(0), origin: Origin::first(RegionId(2)) };

    /// A stream with ten offsets, and a group at each of these regions and positions.
    fn stream(event_count: u64, groups: &[(&str, u64)]) -> StreamEntry {
        let groups = groups.iter().map(|&(region, next)| {
            let handled = vec![v1::OffsetRange { lane: Some(LANE.into()), first: 0, next }];
            let state = v1::GroupState { handled, ..Default::default() };
            GroupEntry { name: "billing".into(), region: region.into(), state }
        });
        let end_position = LanePosition { next_offset: Offset(10), event_count };
        StreamEntry {
            lanes: vec![LaneEntry { lane: LANE.into(), end_position, first_offset: Some(Offset::ZERO) }],
            groups: groups.collect(),
            cut: Some(StreamCut::default()),
            ..StreamEntry::default()
        }
    }

    fn back_up_without_eu(mut entry: StreamEntry, previous: &StreamEntry) -> StreamEntry {
        let report = CutReport {
            was_taken: true,
            unchecked_regions: vec![2],
            absent_regions: vec!["eu".into()],
            ..CutReport::default()
        };
        let risk = report.transaction_risk(&[&mut entry]);
        entry.inconsistency = risk;
        report.secure_groups(&mut entry, &consistent_groups(previous));
        serde_json::from_str(&serde_json::to_string(&entry).unwrap()).unwrap()
    }

    #[test]
    fn group_of_an_absent_region_is_rewound_or_reported() {
        let consistent = stream(10, &[("eu", 3)]);
        let rewound = back_up_without_eu(stream(10, &[("eu", 5), ("us", 5)]), &consistent);
        assert!(rewound.group_inconsistency.is_some(), "the group in us may publish to eu");
        let reported = back_up_without_eu(stream(10, &[("eu", 5)]), &StreamEntry::default());
        let released = StreamEntry { cut: None, ..consistent.clone() };
        for (case, event_count, position, previous, expected) in [
            ("after a consistent backup", 10, 8, &consistent, (3, 0)),
            ("later in the outage", 10, 8, &rewound, (3, 0)),
            ("after a reported backup", 10, 8, &reported, (8, 1)),
            ("after a backup without a cut", 10, 8, &released, (8, 1)),
            ("the group went back", 10, 2, &consistent, (2, 1)),
            ("the region's first transaction", 9, 8, &consistent, (8, 2)),
        ] {
            let entry = back_up_without_eu(stream(event_count, &[("eu", position)]), previous);
            let saved = entry.groups[0].state.handled[0].next;
            assert_eq!((saved, inconsistency_messages(&[entry]).len()), expected, "{case}");
        }
    }

    #[test]
    fn undecided_transaction_or_failed_cut_indicates_a_split() {
        let streams = [stream(10, &[("us", 3)]), stream(10, &[("eu", 3)]), stream(9, &[])];
        let judge = |report: CutReport| streams.each_ref().map(|entry| report.indicates_split(entry));
        let failed = || CutReport {
            has_transactions: true,
            inconsistency: Some("down".into()),
            ..CutReport::default()
        };
        let undecided_regions = [(RegionId(2), "eu".to_owned())].into();
        assert_eq!(judge(CutReport { was_taken: true, undecided_regions, ..failed() }), [false, true, true]);
        assert_eq!(judge(CutReport { was_taken: true, ..failed() }), [false; 3]);
        assert_eq!(judge(failed()), [false, false, true]);
        assert_eq!(judge(CutReport::default()), [false; 3], "the cluster takes no cuts");
    }

    #[test]
    fn backup_without_a_cut_is_reported_if_it_has_transactions_or_groups() {
        for (entry, count) in [(stream(10, &[]), 0), (stream(9, &[]), 1), (stream(9, &[("eu", 3)]), 2)] {
            assert_eq!(inconsistency_messages(&[StreamEntry { cut: None, ..entry.clone() }]).len(), count);
            assert!(inconsistency_messages(&[entry]).is_empty());
        }
    }

    #[test]
    fn gap_at_a_purge_is_a_fault_whatever_the_settings() {
        let is_fault = |reason: &str| {
            let gap = LaneGap {
                lane: LANE.into(),
                first_offset: Offset(9),
                next_offset: Offset(10),
                reason: reason.to_owned(),
            };
            unchecked_compaction_fault(&StreamEntry { gaps: vec![gap], ..stream(9, &[]) }, None).is_some()
        };
        assert!(is_fault(
            "log compaction may have purged unread tombstones, so a backup may contain deleted keys"
        ));
        assert!(!is_fault("no reachable node has these events any more"));
    }

    #[test]
    fn reports_compacted_streams_that_an_earlier_release_has_copied() {
        let settings = |opt_in: Option<bool>| {
            let mut settings = v1::StreamSettings::default();
            settings.labels.insert("kafka.cleanup.policy".to_owned(), "compact".to_owned());
            if let Some(is_on) = opt_in {
                LogCompaction(is_on).set(&mut settings.labels);
            }
            settings
        };
        let source = |opt_in| v1::Stream {
            settings: Some(settings(opt_in)),
            compaction: Some(v1::LogCompactionStatus { generation: 1, ..Default::default() }),
            ..Default::default()
        };
        for (case, event_count, opt_in, source, expected) in [
            ("no holes", 10, Some(true), None, (false, false)),
            ("opted out", 5, Some(false), None, (false, false)),
            ("opted in", 5, Some(true), None, (true, true)),
            ("unknown source", 5, None, None, (true, false)),
            ("opted in after the backup", 5, None, Some(source(Some(true))), (true, false)),
            ("compacted by default", 5, None, Some(source(None)), (true, true)),
        ] {
            let warns_and_fails = |is_horizon_checked| {
                let encoded_settings = encode_settings(&settings(opt_in));
                let entry = StreamEntry { encoded_settings, is_horizon_checked, ..stream(event_count, &[]) };
                let fails = unchecked_compaction_fault(&entry, source.as_ref()).is_some();
                (!inconsistency_messages(&[entry]).is_empty(), fails)
            };
            assert_eq!([false, true].map(warns_and_fails), [expected, (false, false)], "{case}");
        }
    }
}
