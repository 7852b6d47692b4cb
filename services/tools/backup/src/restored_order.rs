//! Converts the backed-up order of a home stream or an ordered stream to the origins of the restored stream.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use meridian_sdk::{Admin, v1};
use meridian_types::home::HOLE_ORIGIN;
use meridian_types::{Cursor, Offset, Origin, Partition, StreamId};
use meridian_wire::{Message as _, parse_origin};

use crate::BackupError;
use crate::archive::Archive;
use crate::cut_reader::LaneOffsets;
use crate::homes::is_ordered_stream;
use crate::manifest::StreamEntry;
use crate::origin_map::OriginMap;
use crate::saved_order::{cut_ends, parse_cut, read_cuts};

/// Returns the recorded order. A stream with one origin needs no record.
fn source_order(entry: &StreamEntry) -> Result<v1::SavedOrder, String> {
    if let Some(order) = &entry.order {
        return Ok(order.0.clone());
    }
    let ends = cut_ends(entry);
    let origins: BTreeSet<Origin> = ends.lanes().map(|(lane, _)| lane.origin).collect();
    if origins.len() > 1 || entry.may_have_late_events || entry.lacks_order {
        return Err("the backup does not record the order of the stream's lanes".to_owned());
    }
    let segments = origins.into_iter().map(|origin| v1::SavedSegment {
        origin: Some(origin.into()),
        term: 1,
        ends: (0..entry.partitions).map(|no| ends.next(origin, Partition(no)).0).collect(),
    });
    Ok(v1::SavedOrder { segments: segments.collect(), term: 1, ..Default::default() })
}

/// Returns the `order` for `EndStreamRestore`, or the reason why the lanes must be merged. `settings` are those of the
/// restored stream.
pub(crate) fn restored_order(
    entry: &StreamEntry,
    settings: &v1::StreamSettings,
    origins: &OriginMap,
) -> Result<Bytes, String> {
    if settings.home.is_none() {
        return Ok(Bytes::new());
    }
    let order = map_order(source_order(entry)?, origins);
    let hole_count =
        |segments: &[v1::SavedSegment]| segments.iter().filter(|segment| segment.origin.is_none()).count();
    if is_ordered_stream(settings) && hole_count(&order.segments) > hole_count(entry.segments()) {
        return Err("the ordered stream has offsets that none of its regions can take".to_owned());
    }
    Ok(order.encode_to_vec().into())
}

fn map_order(mut order: v1::SavedOrder, origins: &OriginMap) -> v1::SavedOrder {
    map_segments(&mut order.segments, origins);
    map_segments(&mut order.regional_segments, origins);
    order
}

/// An origin that has no target has no events, so its segments become holes.
fn map_segments(segments: &mut [v1::SavedSegment], origins: &OriginMap) {
    let mut lane_ends: BTreeMap<(Origin, usize), u64> = BTreeMap::new();
    for segment in segments {
        let Ok(source) = parse_origin(segment.origin.as_ref()) else { continue };
        if let Some(&target) = origins.get(&source) {
            segment.origin = Some(target.into());
        } else if segment.ends.iter().any(|end| *end > 0) {
            segment.origin = None;
            for (partition, end) in segment.ends.iter_mut().enumerate() {
                let start = lane_ends.insert((source, partition), *end).unwrap_or(0);
                *end = end.saturating_sub(start);
            }
        }
    }
}

/// Returns the last era that the source's stream offsets can have reached. They are sums of holes and of one offset per
/// origin, each of which can be in `lane_era`.
pub(crate) fn last_stream_era(entry: &StreamEntry, lane_era: u32, region_count: usize) -> u32 {
    if entry.settings().is_ok_and(|settings| settings.home.is_none()) {
        return lane_era;
    }
    let origins: BTreeSet<Origin> = entry.lanes.iter().map(|entry| entry.lane.origin()).collect();
    let old_incarnations = origins.iter().filter(|old| origins.iter().any(|new| old.is_past(*new))).count();
    let holes = entry.segments().iter().filter(|segment| segment.origin.is_none());
    // Half an era is left for the events, and for the fixed part of later holes.
    let hole_total = holes
        .filter_map(|hole| hole.ends.iter().copied().max())
        .fold(Offset::ERA_LENGTH / 2, u64::saturating_add);
    lane_era * Offset::jumps_per_stream_offset((region_count + old_incarnations).max(origins.len()))
        + Offset(hole_total).era()
}

/// Whether the backup's cuts order events beyond `stored_ends`, although the stream's are final because it was converted.
pub(crate) fn exceeds_final_cuts(
    stream: &v1::Stream,
    entry: &StreamEntry,
    stored_ends: &LaneOffsets,
) -> bool {
    let are_cuts_final = !stream.restoring
        && stream.home.as_ref().is_some_and(|home| home.voters.is_empty())
        && stored_ends.values().any(|end| *end > Offset::ZERO);
    let has_later_events = |segment: &v1::SavedSegment| {
        stored_ends.iter().any(|(lane, stored)| {
            segment.origin == Some(v1::Origin::from(lane.origin()))
                && segment.ends.get(lane.partition.0 as usize).is_some_and(|end| *end > stored.0)
        })
    };
    are_cuts_final && entry.segments().iter().filter(|segment| segment.term == 0).any(has_later_events)
}

/// Stores the cuts of an ordered stream. They must precede its events, which the home would otherwise order again.
pub(crate) async fn restore_cuts(
    (admin, name): (&Admin, &str),
    stream: &v1::Stream,
    archive: &Archive,
    entry: &StreamEntry,
    origins: &OriginMap,
) -> Result<(), BackupError> {
    // A home stream has cuts too, if it was converted from an ordered stream.
    if stream.home.is_none() {
        return Ok(());
    }
    let (id, ends) = (StreamId(stream.id), cut_ends(entry));
    let packs = if entry.order.is_some() { entry.order_packs.as_slice() } else { &[] };
    let mut holes = Cursor::start(entry.id);
    for &index in packs {
        let mut cuts = Vec::new();
        for bytes in read_cuts(archive, entry, index).await?.cuts {
            let cut = parse_cut(entry, &bytes)?;
            for (lane, length) in cut.lanes().filter(|(lane, _)| lane.origin == HOLE_ORIGIN) {
                holes.advance(HOLE_ORIGIN, lane.partition, length);
            }
            cuts.extend(map_cut(&cut, &ends, id, origins));
        }
        Box::pin(admin.restore_cuts(name, &cuts)).await?;
    }
    if stream.home.as_ref().is_some_and(|home| !home.voters.is_empty()) {
        let order = source_order(entry).map_err(BackupError::InvalidInput)?;
        let cuts: Vec<Cursor> =
            segments_to_cuts(&order, holes).iter().flat_map(|cut| map_cut(cut, &ends, id, origins)).collect();
        Box::pin(admin.restore_cuts(name, &cuts)).await?;
    }
    Ok(())
}

/// Returns a cut for each segment after a conversion, for a target that is not converted. `holes` are the last cut's.
fn segments_to_cuts(order: &v1::SavedOrder, mut holes: Cursor) -> Vec<Cursor> {
    let mut cuts = Vec::new();
    for segment in order.segments.iter().filter(|segment| segment.term > 0) {
        let ends = (0..).map(Partition).zip(&segment.ends);
        if let Ok(origin) = parse_origin(segment.origin.as_ref()) {
            let mut cut = holes.clone();
            ends.for_each(|(partition, &end)| cut.set(origin, partition, Offset(end)));
            cuts.push(cut);
        } else {
            for (partition, &length) in ends {
                let total = holes.next(HOLE_ORIGIN, partition).0.saturating_add(length);
                holes.set(HOLE_ORIGIN, partition, Offset(total));
            }
        }
    }
    cuts
}

/// Converts a cut, up to `ends`. A cut orders its events by origin, so it is split where the new origins descend.
fn map_cut(cut: &Cursor, ends: &Cursor, stream: StreamId, origins: &OriginMap) -> Vec<Cursor> {
    let (mut cuts, mut current) = (Vec::new(), Cursor::start(stream));
    for (&source, &target) in origins {
        if current.lanes().any(|(lane, _)| lane.origin > target) {
            cuts.push(std::mem::replace(&mut current, Cursor::start(stream)));
        }
        for (lane, end) in cut.lanes().filter(|(lane, _)| lane.origin == source) {
            current.set(target, lane.partition, end.min(ends.next(source, lane.partition)));
        }
    }
    cuts.push(current);
    for (lane, length) in cut.lanes().filter(|(lane, _)| lane.origin == HOLE_ORIGIN) {
        cuts.iter_mut().for_each(|part| part.set(HOLE_ORIGIN, lane.partition, length));
    }
    cuts
}

#[cfg(test)]
mod tests {
    use meridian_types::RegionId;

    use super::*;
    use crate::manifest::{Base64Protobuf, encode_settings};

    const US: Origin = Origin::first(RegionId(1));
    const EU: Origin = Origin::first(RegionId(2));

    fn cursor(lanes: &[(Origin, u64)]) -> Cursor {
        let mut cursor = Cursor::start(StreamId(1));
        lanes.iter().for_each(|&(origin, end)| cursor.set(origin, Partition(0), Offset(end)));
        cursor
    }

    fn order(segments: &[(Option<Origin>, u64)]) -> v1::SavedOrder {
        let segments = segments.iter().map(|&(origin, end)| v1::SavedSegment {
            origin: origin.map(Into::into),
            term: 1,
            ends: vec![end],
        });
        v1::SavedOrder { segments: segments.collect(), term: 1, ..Default::default() }
    }

    #[test]
    fn cut_is_split_if_its_origins_change_places() {
        let (cut, ends) = (cursor(&[(US, 3), (EU, 9)]), cursor(&[(US, 3), (EU, 5)]));
        let map = |us, eu| map_cut(&cut, &ends, StreamId(1), &OriginMap::from([(US, us), (EU, eu)]));
        assert_eq!(map(US, EU), [cursor(&[(US, 3), (EU, 5)])]);
        assert_eq!(map(EU, US), [cursor(&[(EU, 3)]), cursor(&[(US, 5)])]);
    }

    #[test]
    fn hole_of_a_converted_stream_adds_to_those_of_its_cuts() {
        let saved = order(&[(Some(US), 6), (None, 200), (Some(EU), 3)]);
        assert_eq!(
            segments_to_cuts(&saved, cursor(&[(HOLE_ORIGIN, 100)])),
            [cursor(&[(US, 6), (HOLE_ORIGIN, 100)]), cursor(&[(EU, 3), (HOLE_ORIGIN, 300)])]
        );
    }

    #[test]
    fn segments_of_an_origin_without_a_target_become_holes() {
        let saved = order(&[(Some(US), 6), (Some(EU), 3), (Some(US), 8)]);
        assert_eq!(
            map_order(saved, &OriginMap::from([(EU, US)])),
            order(&[(None, 6), (Some(US), 3), (None, 2)])
        );
    }

    #[test]
    fn converted_stream_takes_later_segments_but_no_later_cuts() {
        let stream = v1::Stream { home: Some(v1::HomeStatus::default()), ..Default::default() };
        let mut saved = order(&[(Some(US), 6), (Some(US), 9)]);
        saved.segments[0].term = 0;
        let entry = StreamEntry { order: Some(Base64Protobuf(saved)), ..Default::default() };
        let lane =
            crate::pack::LaneKey { partition: Partition(0), region: US.region, incarnation: US.incarnation };
        let exceeds = |end| exceeds_final_cuts(&stream, &entry, &LaneOffsets::from([(lane, Offset(end))]));
        assert_eq!([0, 5, 6].map(exceeds), [false, true, false]);
    }

    #[test]
    fn order_extends_lanes_and_raises_the_era() {
        let settings = v1::StreamSettings { home: Some(v1::HomeSettings::default()), ..Default::default() };
        let mut entry = StreamEntry {
            id: StreamId(1),
            encoded_settings: encode_settings(&settings),
            ..Default::default()
        };
        assert_eq!([0, 1].map(|era| last_stream_era(&entry, era, 3)), [0, 5]);
        entry.order = Some(Base64Protobuf(order(&[(Some(US), 6), (None, Offset::ERA_LENGTH)])));
        assert_eq!((last_stream_era(&entry, 1, 3), cut_ends(&entry)), (6, cursor(&[(US, 6)])));
    }
}
