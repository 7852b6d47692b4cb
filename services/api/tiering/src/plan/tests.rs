//! Tests of the owner's decisions.

use std::time::Duration;

use meridian_metadata::catalog::{RetentionPolicy, TierLane};
use meridian_segments::{ObjectName, ObjectRef, Segment};
use meridian_types::settings::TieringPolicy;
use meridian_types::{Hlc, Lane, NodeId, Offset, StreamId, Timestamp};
use proptest::prelude::*;

use super::objects::{Inventory, SEGMENTS_PER_MERGE, next_rewrite};
use super::retention::ExceededLimits;
use super::schedule::{UploadLimits, owner_of};

fn name(version: u64, id: u64) -> ObjectName {
    ObjectName { stream: StreamId(1), version, id }
}

#[test]
fn streams_spread_evenly_and_only_those_of_a_failed_node_move() {
    let (nodes, mut moved_count) = ([1, 2, 3].map(NodeId), 0);
    for stream in (0..300).map(StreamId) {
        let has_moved = owner_of(stream, &nodes) != owner_of(stream, &nodes[1..]);
        assert_eq!(has_moved, owner_of(stream, &nodes) == Some(nodes[0]));
        moved_count += u32::from(has_moved);
    }
    assert!((70..130).contains(&moved_count), "{moved_count}");
}

#[test]
fn upload_is_due_at_the_first_limit() {
    let seconds = Duration::from_secs;
    let local = TieringPolicy { max_local_age: Some(seconds(60)), max_local_bytes_per_lane: Some(400) };
    let limits = UploadLimits::new(seconds(600), 1000, &local, &RetentionPolicy::default());
    assert!(!limits.are_reached(seconds(59), &[399, 399]));
    assert!(limits.are_reached(seconds(60), &[1]));
    assert!(limits.are_reached(seconds(0), &[400]));
    assert!(limits.are_reached(seconds(0), &[399, 399, 399]));
    let total = RetentionPolicy { max_age: Some(seconds(80)), ..RetentionPolicy::default() };
    assert_eq!(UploadLimits::new(seconds(600), 1000, &local, &total).max_wait, seconds(40));
}

#[test]
fn age_of_restored_events_counts_from_the_restore() {
    let hlc = Hlc::at(Timestamp(50));
    let tier = TierLane { end: Offset(9), first_hlc: hlc, last_hlc: hlc, ..TierLane::default() };
    let has_expired = |restored_at: Option<u64>, now| {
        let (max_age, restored_at) = (Some(Duration::from_millis(100)), restored_at.map(Timestamp));
        let policy = RetentionPolicy { max_age, restored_at, ..RetentionPolicy::default() };
        ExceededLimits::find(&policy, Lane::default(), &tier, 1, Timestamp(now)).is_some()
    };
    assert_eq!([has_expired(None, 0), has_expired(None, 149), has_expired(None, 150)], [false, false, true]);
    assert_eq!([has_expired(Some(900), 999), has_expired(Some(900), 1000)], [false, true]);
}

#[test]
fn sweep_spares_what_a_manifest_lists_or_may_yet_list() {
    let (intact, truncated, absent) = (name(1, 1), name(2, 1), name(3, 1));
    let orphans = vec![intact.path() + "#1", name(5, 2).path()];
    let others =
        [intact.path(), truncated.path(), name(6, 1).path(), name(7, 1).path(), "streams/notes".into()];
    let listing = orphans.iter().cloned().chain(others).map(|path| (path, 10)).collect();
    assert_eq!(
        Inventory::new(5, [(intact, 10), (truncated, 11), (absent, 10)].into(), listing),
        Inventory { orphans, uncommitted: vec![name(6, 1).path()], missing: vec![truncated, absent] }
    );
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(16))]

    #[test]
    fn merging_bounds_the_small_segments_and_the_rewritten_bytes(sizes in prop::collection::vec(64..20_000_u64, 300)) {
        const SEGMENT_BYTES: u64 = 1 << 20;
        const SIZE_CLASSES: usize = 4;
        let (mut segments, mut rewritten_bytes) = (Vec::new(), 0);
        for (id, mut size) in (0..).zip(sizes.iter().copied()) {
            while size > 0 {
                let (object, time) = (ObjectRef::with_unknown_key(name(size, id), size), Timestamp(0));
                segments.push(Segment { object, written_at: time, dead_since: time, pieces: Vec::new() });
                let merged = next_rewrite(&segments, SEGMENT_BYTES, |_| true);
                segments.retain(|segment| !merged.contains(segment));
                size = merged.iter().map(|segment| segment.object.len).sum();
                rewritten_bytes += size;
                prop_assert!(size <= 2 * SEGMENT_BYTES);
            }
        }
        segments.retain(|segment| segment.object.len < SEGMENT_BYTES / 4);
        prop_assert!(segments.len() < SIZE_CLASSES * SEGMENTS_PER_MERGE);
        prop_assert!(rewritten_bytes <= SIZE_CLASSES as u64 * sizes.iter().sum::<u64>());
    }
}
