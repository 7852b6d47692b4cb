//! Gives a restored home stream the segments of its backup (docs/internals/backups.md).

use std::collections::BTreeSet;
use std::sync::Arc;

use meridian_types::home::{HOLE_ORIGIN, Segment, SegmentKind, StreamHome};
use meridian_types::{Cursor, Offset, Partition, Timestamp};
use meridian_wire::{parse_origin, v1};

use super::error::{CatalogError, malformed_error};
use super::fields::parse_cursor;
use super::home_changes::{require_stream_home, stream_home_error};
use super::rows::StreamRow;
use super::state::Catalog;

/// Leaves terms for later moves, because a stream that cannot move would block its tenant's failover.
const MAX_RESTORED_TERM: u32 = 60_000;

/// Changes nothing if it fails.
pub(super) fn install_order(
    catalog: &mut Catalog,
    stream: &StreamRow,
    order: &v1::CatalogRestoredOrder,
    at: Timestamp,
) -> Result<(), CatalogError> {
    let (_, old) = require_stream_home(catalog, stream.id)?;
    if !old.is_ordered() && (old.pending_move.is_some() || old.revision != order.home_revision) {
        return Err(stream_home_error(format!(
            "the home of stream {} moved at the end of its restore; run the command again",
            stream.name
        )));
    }
    let (saved, ends) = (order.saved.clone().unwrap_or_default(), parse_cursor(&order.ends)?);
    let malformed = |problem: &str| {
        malformed_error(format!(
            "cannot restore the order of stream {}: {problem}; delete the stream, and restore it again",
            stream.name
        ))
    };
    let former =
        restored_former_home(&old, &saved, &ends, stream.settings.partitions, at).map_err(malformed)?;
    if old.is_ordered() {
        // Kafka's leader epoch must not decrease.
        let term = catalog.homes.former_home(stream.id).map_or(1, |known| known.term).max(former.term);
        catalog.homes.regional_histories.remove_mut(&stream.id);
        catalog.homes.former_homes.insert_mut(stream.id, Arc::new(StreamHome { term, ..former }));
        return Ok(());
    }
    let home = restored_home(&old, &saved, &ends, stream.settings.partitions, at).map_err(malformed)?;
    if !former.segments.is_empty() {
        catalog.homes.regional_histories.insert_mut(stream.id, Arc::new(former));
    }
    if home == old {
        return Ok(());
    }
    if order.cut_count > 0 {
        let ends = vec![Offset(order.cut_count)];
        let cuts = Segment { origin: home.origin, term: 1, kind: SegmentKind::Planned, ends, ended_at: at };
        let frozen =
            StreamHome { segments: vec![cuts], voters: BTreeSet::from([home.origin]), ..home.clone() };
        catalog.homes.frozen_orders.insert_mut(stream.id, Arc::new(frozen));
    }
    catalog.homes.quarantined_terms.remove_mut(&stream.id);
    if let Some(history) = catalog.homes.transaction_cuts.get_mut(&stream.id) {
        history.first_term = home.term.into();
        history.cuts.clear();
    }
    catalog.homes.insert(stream.id, home);
    Ok(())
}

/// Returns a home with the saved term and only the regional segments. It has no voters, because a restored stream has
/// no forwarded batches to look for.
fn restored_former_home(
    old: &StreamHome,
    saved: &v1::SavedOrder,
    ends: &Cursor,
    partitions: u32,
    ended_at: Timestamp,
) -> Result<StreamHome, &'static str> {
    let mut regional_ends = Cursor::start(ends.stream);
    for segment in &saved.regional_segments {
        let Ok(origin) = parse_origin(segment.origin.as_ref()) else { continue };
        for (partition, &end) in (0..partitions).map(Partition).zip(&segment.ends) {
            regional_ends.advance(origin, partition, Offset(end).min(ends.next(origin, partition)));
        }
    }
    let regional =
        v1::SavedOrder { segments: saved.regional_segments.clone(), term: saved.term, ..Default::default() };
    let home =
        restored_home(&StreamHome::new(old.origin, false), &regional, &regional_ends, partitions, ended_at)?;
    Ok(StreamHome { term: saved.term as u16, revision: 0, ..home })
}

/// Returns `old` with the saved segments, cut off at `ends`. No segment is late or forced: a backup has late events as
/// readers received them, and no open transactions.
fn restored_home(
    old: &StreamHome,
    saved: &v1::SavedOrder,
    ends: &Cursor,
    partitions: u32,
    ended_at: Timestamp,
) -> Result<StreamHome, &'static str> {
    let last_term = saved.term.max(old.term.into());
    if last_term > MAX_RESTORED_TERM
        || !saved.segments.iter().map(|segment| segment.term).chain([last_term]).is_sorted()
    {
        return Err("its terms are too high, or do not ascend");
    }
    // Nodes cache a frozen order, so it must not change.
    let frozen = old.frozen_segments().filter(|segment| segment.ends.iter().any(|end| end.0 > 0));
    let mut home = StreamHome {
        term: last_term as u16 + 1,
        revision: old.revision + 1,
        segments: frozen.cloned().collect(),
        ..old.clone()
    };
    let (was_frozen, mut hole_total) = (!home.segments.is_empty(), 0_u64);
    for segment in &saved.segments {
        let term = segment.term as u16;
        let offsets = (0..partitions)
            .map(|no| (Partition(no), Offset(segment.ends.get(no as usize).copied().unwrap_or(0))));
        let is_hole_of_cuts =
            home.segments.is_empty() && segment.origin == Some(v1::Origin::from(HOLE_ORIGIN));
        if segment.origin.is_none() || is_hole_of_cuts {
            hole_total = hole_total.saturating_add(segment.ends.iter().copied().max().unwrap_or(0));
            if (term == 0 && !is_hole_of_cuts) || Offset(hole_total).era() > Offset::MAX_ERA {
                return Err("a hole is in term 0, or too long");
            }
            let (origin, ends) = (HOLE_ORIGIN, offsets.map(|(_, length)| length).collect());
            home.segments.push(Segment { origin, term, kind: SegmentKind::Late, ends, ended_at });
            continue;
        }
        let origin = parse_origin(segment.origin.as_ref()).map_err(|_| "an origin is invalid")?;
        let (mut segment_ends, mut has_offsets) = (Vec::new(), false);
        for (partition, end) in offsets {
            let (start, end) = (home.ordered_end(partition, origin), end.min(ends.next(origin, partition)));
            has_offsets |= start < end;
            segment_ends.push(end.max(start));
        }
        if !has_offsets {
            // The term still needs an end, for which Kafka consumers ask.
            if term > 0 {
                let ends = (0..partitions).map(|no| home.ordered_end(Partition(no), old.origin)).collect();
                home.segments.push(Segment {
                    origin: old.origin,
                    term,
                    kind: SegmentKind::Planned,
                    ends,
                    ended_at,
                });
            }
        } else if term == 0 && (was_frozen || home.segments.iter().any(|earlier| earlier.origin == origin)) {
            return Err("its cuts are final, but the backup has more");
        } else {
            home.segments.push(Segment {
                origin,
                term,
                kind: SegmentKind::Planned,
                ends: segment_ends,
                ended_at,
            });
        }
    }
    if ends
        .lanes()
        .any(|(lane, end)| lane.origin != home.origin && home.ordered_end(lane.partition, lane.origin) < end)
    {
        return Err("some events are in no segment");
    }
    let never_moved = old.segments.is_empty()
        && home.segments.iter().all(|segment| (segment.origin, segment.term) == (old.origin, old.term));
    Ok(if never_moved { old.clone() } else { home })
}

#[cfg(test)]
mod tests {
    use meridian_types::{Origin, RegionId, StreamId};

    use super::*;

    const US: Origin = Origin::first(RegionId(1));
    const EU: Origin = Origin::first(RegionId(2));

    /// Restores 8 offsets of us and `eu_end` offsets of eu, with the home in us.
    fn restore(segments: &[(Option<Origin>, u32, u64)], eu_end: u64) -> Result<StreamHome, &'static str> {
        let term = segments.last().map_or(0, |last| last.1);
        let segments = segments.iter().map(|&(origin, term, end)| v1::SavedSegment {
            origin: origin.map(Into::into),
            term,
            ends: vec![end],
        });
        let mut ends = Cursor::start(StreamId(1));
        ends.set(US, Partition(0), Offset(8));
        ends.set(EU, Partition(0), Offset(eu_end));
        restored_home(
            &StreamHome::new(US, false),
            &v1::SavedOrder { segments: segments.collect(), term, ..Default::default() },
            &ends,
            1,
            Timestamp(1),
        )
    }

    #[test]
    fn restored_home_keeps_stream_offsets_and_has_no_late_spans() {
        let home = restore(
            &[(Some(US), 1, 6), (None, 1, 100), (Some(EU), 2, 3), (Some(US), 2, 8), (Some(EU), 3, 5)],
            5,
        )
        .unwrap();
        for (origin, offset, expected) in [(US, 5, 5), (EU, 0, 106), (US, 6, 109), (EU, 3, 111), (US, 8, 113)]
        {
            assert_eq!(home.stream_offset(Partition(0), origin, Offset(offset)), Some(Offset(expected)));
        }
        assert!(home.spans(Partition(0)).all(|span| !span.is_late));
        assert_eq!((home.origin, home.term, home.end_of_term(Partition(0), 3)), (US, 4, Some(Offset(113))));
        assert_eq!(restore(&[(Some(US), 1, 8)], 0), Ok(StreamHome::new(US, false)));
    }

    #[test]
    fn invalid_restored_orders_are_rejected() {
        assert!(restore(&[(Some(US), 1, 8), (Some(EU), 2, 4)], 5).is_err());
        assert!(restore(&[(Some(US), 2, 8), (Some(EU), 1, 5)], 5).is_err());
        assert!(restore(&[(Some(US), 0, 4), (Some(US), 0, 8)], 0).is_err());
        assert!(restore(&[(None, 1, u64::MAX)], 0).is_err());
    }
}
