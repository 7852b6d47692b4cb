//! Detects events that the cluster deleted between two backups, other than by a trim.

use meridian_sdk::{Client, SdkError};
use meridian_types::{Cursor, Lane, Offset};

use crate::BackupError;
use crate::manifest::StreamEntry;
use crate::pack::{LaneGap, LaneKey};

/// How nodes begin the reason for a gap of deleted events. Other gaps are skipped transactions.
const DELETED_REASON_PREFIX: &str = "no reachable node has these events";

/// Whether events that nobody trimmed are in neither `entry` nor the `previous` backup, which has not reported that.
pub(crate) async fn has_lost_events(
    client: &Client,
    entry: &StreamEntry,
    previous: Option<&StreamEntry>,
) -> bool {
    let mut missed = new_gap_ends(entry, previous);
    let mut starts = previous.map(|previous| starts_beyond(entry, previous)).unwrap_or_default();
    if missed.is_empty() && starts.is_empty() {
        return false;
    }
    let retention = match client.admin().retention(&entry.name, None).await {
        Ok(retention) => retention,
        Err(SdkError::Foreign { code, .. }) if code == "Unimplemented" => return false,
        Err(error) => return !BackupError::from(error).is_not_found(),
    };
    // Nodes before release 0.4.0 do not report trims.
    let Ok(trim) = Cursor::from_bytes(&retention.trimmed_before) else { return false };
    // A lane can also begin with unused offsets, which the region has not deleted.
    starts.retain(|(key, start)| {
        retention.lanes.iter().any(|kept| {
            let lane = kept.lane.as_ref().and_then(|lane| Lane::try_from(lane).ok());
            lane == Some(key.to_lane(entry.id)) && kept.first >= start.0
        })
    });
    missed.extend(starts);
    missed.iter().any(|(lane, end)| end.count_since(trim.next(lane.origin(), lane.partition)) > 0)
}

/// Returns the end of each gap of deleted events that `previous` has neither copied nor reported.
fn new_gap_ends(entry: &StreamEntry, previous: Option<&StreamEntry>) -> Vec<(LaneKey, Offset)> {
    // In a stream's first backup, a gap among the restored events comes from the backup that was restored.
    let first_new_era = entry.restored_from.as_ref().map_or(0, |source| source.0.era);
    let is_new = |gap: &&LaneGap| {
        gap.reason.starts_with(DELETED_REASON_PREFIX)
            && match previous {
                Some(previous) => gap.next_offset > copied_end(previous, gap.lane),
                None => gap.next_offset.era() >= first_new_era,
            }
    };
    entry.gaps.iter().filter(is_new).map(|gap| (gap.lane, gap.next_offset)).collect()
}

/// Returns the lanes that start after their end in `previous`. A copy from the oldest retained event records no gap.
fn starts_beyond(entry: &StreamEntry, previous: &StreamEntry) -> Vec<(LaneKey, Offset)> {
    let starts = entry.lanes.iter().filter_map(|lane| Some((lane.lane, lane.first_offset?)));
    starts.filter(|(lane, start)| start.count_since(copied_end(previous, *lane)) > 0).collect()
}

fn copied_end(entry: &StreamEntry, lane: LaneKey) -> Offset {
    entry
        .lanes
        .iter()
        .find(|saved| saved.lane == lane)
        .map_or(Offset::ZERO, |saved| saved.end_position.next_offset)
}

#[cfg(test)]
mod tests {
    use meridian_sdk::v1::StreamSource;
    use meridian_types::{Incarnation, Partition, RegionId};

    use super::*;
    use crate::manifest::{Base64Protobuf, LaneEntry};
    use crate::pack::LanePosition;

    #[test]
    fn finds_the_offsets_that_neither_backup_has() {
        let lane = LaneKey { partition: Partition(0), region: RegionId(1), incarnation: Incarnation(1) };
        let entry = |first, next| {
            let end_position = LanePosition { next_offset: Offset(next), event_count: 1 };
            let lanes = vec![LaneEntry { lane, end_position, first_offset: Some(Offset(first)) }];
            StreamEntry { lanes, ..StreamEntry::default() }
        };
        let with_gap = |reason: &str| {
            let gap =
                LaneGap { lane, first_offset: Offset(5), next_offset: Offset(7), reason: reason.into() };
            StreamEntry { gaps: vec![gap], ..entry(0, 9) }
        };
        let (previous, expired) = (entry(0, 5), with_gap(DELETED_REASON_PREFIX));
        assert_eq!(new_gap_ends(&expired, Some(&previous)), [(lane, Offset(7))]);
        assert!(new_gap_ends(&expired, Some(&expired)).is_empty());
        assert!(new_gap_ends(&with_gap("skipped transaction"), Some(&previous)).is_empty());
        assert!(starts_beyond(&entry(5, 9), &previous).is_empty());
        assert_eq!(starts_beyond(&entry(6, 9), &previous), [(lane, Offset(6))]);
        assert_eq!(starts_beyond(&entry(1, 9), &StreamEntry::default()), [(lane, Offset(1))]);

        assert_eq!(new_gap_ends(&expired, None), [(lane, Offset(7))]);
        let source = StreamSource { era: 1, ..StreamSource::default() };
        let mut restored = StreamEntry { restored_from: Some(Base64Protobuf(source)), ..expired };
        assert!(new_gap_ends(&restored, None).is_empty());
        let end_after_restore = Offset(7).advanced_to_era(1);
        restored.gaps[0].next_offset = end_after_restore;
        assert_eq!(new_gap_ends(&restored, None), [(lane, end_after_restore)]);
    }
}
