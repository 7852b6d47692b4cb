//! Keeps the offsets of a restored stream's new events above those of earlier restores from the same location.

use meridian_sdk::{Admin, v1};
use meridian_types::Offset;

use crate::BackupError;
use crate::archive::Archive;
use crate::manifest::StreamEntry;
use crate::restored_order::last_stream_era;

/// Returns the last era in which the cluster is sure to accept the restore of a stream.
pub(crate) fn max_era(topology: &v1::GetTopologyResponse, has_home: bool) -> u32 {
    let regions = topology.regions.iter().chain(&topology.removed_regions);
    let origin_count: usize = regions.map(|region| region.incarnation as usize).sum();
    if has_home { Offset::max_restored_era_with_home(origin_count) } else { Offset::MAX_RESTORED_ERA }
}

/// Returns the era of the events that follow a backup whose offsets can reach `last_era`. It leaves room for the source's
/// shard and region restores after the backup, because a Kafka offset does not tell which cluster issued it.
pub(crate) fn era_after_backup(last_era: u32, topology: &v1::GetTopologyResponse, has_home: bool) -> u32 {
    // Each restore multiplies the eras of a stream with a home.
    let spare_eras = if has_home { 4 } else { 16 };
    (last_era + spare_eras + 1).min(max_era(topology, has_home))
}

fn max_repeated_era(topology: &v1::GetTopologyResponse, has_home: bool) -> u32 {
    Offset::last_era_for_repeated_restores(has_home).min(max_era(topology, has_home))
}

fn shared_offsets_message(name: &str, reason: &str) -> String {
    format!(
        "another restore of {name} can use the same offsets for new events, so do not move stored positions between \
         them: {reason}"
    )
}

/// Raises `era` to `first_unclaimed`, but leaves eras for later backups of the stream `name`. Returns a warning if it
/// stays lower.
pub(crate) fn skip_claimed_eras(
    era: &mut u32,
    first_unclaimed: u32,
    topology: &v1::GetTopologyResponse,
    (name, has_home): (&str, bool),
) -> Option<String> {
    *era = first_unclaimed.min(max_repeated_era(topology, has_home)).max(*era);
    let reason = format!(
        "earlier restores have used all offset ranges; if they were drills, remove restores/{name} from the backup location"
    );
    (*era < first_unclaimed).then(|| shared_offsets_message(name, &reason))
}

/// Records the eras of a stream whose restore has begun. Returns a warning if another restore may share them.
pub(crate) async fn claim_eras(
    archive: &Archive,
    admin: &Admin,
    (tenant, name): (&str, &str),
    entry: &StreamEntry,
    planned_era: u32,
) -> Result<Option<String>, BackupError> {
    let (row, topology) = (Box::pin(admin.get_stream(name)).await?, Box::pin(admin.topology()).await?);
    // The cluster raises the era above that of a deleted stream of this name, as far as it can.
    let era = row.restored_from.as_ref().map_or(planned_era, |source| source.era);
    let (name, owner) = (format!("{tenant}/{name}"), format!("{}/{}", topology.cluster_uuid, row.id));
    let last_era = last_stream_era(entry, era.max(row.era), topology.regions.len());
    let reason = match archive.claim_eras(&name, &owner, last_era).await {
        Ok(true) if era < max_era(&topology, row.home.is_some()) => return Ok(None),
        Ok(true) => "the stream has reached the last offset range".to_owned(),
        Ok(false) => "it has taken the same offset range".to_owned(),
        Err(error) => error.to_string(),
    };
    Ok(Some(shared_offsets_message(&name, &reason)))
}

/// Whether a merge renumbers a lane's events. The new stream then needs another id, so that it rejects old cursors.
pub(crate) fn merge_changes_lane_offsets(entry: &StreamEntry) -> bool {
    let lanes: Vec<_> =
        entry.lanes.iter().filter(|lane| lane.end_position.next_offset > Offset::ZERO).collect();
    lanes.iter().any(|lane| {
        lane.lane.origin() != lanes[0].lane.origin()
            || lane.end_position.next_offset.0 != lane.end_position.event_count
    })
}

#[cfg(test)]
mod tests {
    use meridian_types::{Incarnation, Partition, RegionId};

    use super::*;
    use crate::manifest::LaneEntry;
    use crate::pack::{LaneKey, LanePosition};

    #[test]
    fn merge_keeps_only_the_dense_offsets_of_one_origin() {
        let lane = |region, event_count| LaneEntry {
            lane: LaneKey { partition: Partition(0), region: RegionId(region), incarnation: Incarnation(1) },
            end_position: LanePosition { next_offset: Offset(5), event_count },
            first_offset: None,
        };
        let changes = |lanes| merge_changes_lane_offsets(&StreamEntry { lanes, ..Default::default() });
        assert_eq!(
            [vec![lane(1, 5)], vec![lane(1, 3)], vec![lane(1, 5), lane(2, 5)]].map(changes),
            [false, true, true]
        );
    }

    #[test]
    fn new_events_follow_the_eras_that_the_source_entered_after_the_backup() {
        let topology = v1::GetTopologyResponse::default();
        assert_eq!([0, 17, 790].map(|era| era_after_backup(era, &topology, false)), [17, 34, 799]);
        assert_eq!([0, 25, 150].map(|era| era_after_backup(era, &topology, true)), [5, 30, 155]);
    }

    #[test]
    fn repeated_restores_start_above_summed_offsets_or_warn() {
        let regions = vec![v1::Region { incarnation: 1, ..Default::default() }; 3];
        let topology = v1::GetTopologyResponse { regions, ..Default::default() };
        let (mut first_unclaimed, jumps) = (1, Offset::jumps_per_stream_offset(3));
        for expected in [(5, false), (26, false), (31, true)] {
            let mut era = era_after_backup(0, &topology, true);
            let warning = skip_claimed_eras(&mut era, first_unclaimed, &topology, ("shop/orders", true));
            assert_eq!((era, warning.is_some()), expected);
            first_unclaimed = era * jumps + 1;
        }
        assert!(first_unclaimed <= max_era(&topology, true), "the stream's own backup keeps its offsets");
        assert!(max_era(&topology, true) * jumps < Offset::MAX_ERA);
    }
}
