//! Tests of packs and backups in a directory, with interrupted runs, concurrent runs and pruning.

use std::collections::HashMap;
use std::num::NonZeroUsize;

use meridian_sdk::{ApiError, Gap, Mark, RangeDigest, StoredBatch, StoredItem};
use meridian_types::{Cursor, Offset, Partition};
use tempfile::TempDir;

use super::*;
use crate::pack::tests::batch;
use crate::stream_copier::{OPEN_TRANSACTION_REASON, stalled_lanes_error};
use crate::{BackupRetentionPolicy, execute_prune, plan_prune};

const STREAM: StreamId = StreamId(7);

fn dir_location(dir: &TempDir) -> BackupLocation {
    BackupLocation::new(dir.path().to_str().unwrap(), Duration::from_secs(9)).unwrap()
}

async fn open_archive(dir: &TempDir) -> Archive {
    Archive::open_or_create(&dir_location(dir), "c").await.unwrap()
}

/// Starts copying a stream for a backup.
async fn new_copier<'a>(
    archive: &'a Archive,
    id: StreamId,
    backup_number: u64,
    previous_entry: Option<&StreamEntry>,
) -> StreamCopier<'a> {
    StreamCopier::new(archive, id, backup_number, previous_entry, &archive.list_packs().await.unwrap())
        .await
        .unwrap()
}

impl StreamCopier<'_> {
    /// Starts a partition whose events before `offset` were deleted.
    fn start_at(&mut self, partition: u32, offset: u64) {
        let (lane, mut start) = (batch(partition, 0, 1).lane, Cursor::start(self.stream_id));
        start.set(lane.origin, lane.partition, Offset(offset));
        self.pack_builder.set_lane_starts(&start, &self.positions);
    }

    /// Writes `batches` as one pack and waits until it is stored.
    async fn store_pack(&mut self, batches: &[StoredBatch]) {
        batches.iter().for_each(|batch| self.pack_builder.add_batch(batch, &self.positions));
        self.flush_pack().await.unwrap();
        self.wait_for_write().await.unwrap();
    }

    async fn into_entry(self) -> StreamEntry {
        let name = format!("s{}", self.stream_id);
        self.finish("default", &name, &v1::StreamSettings::default()).await.unwrap()
    }
}

fn test_manifest(backup_number: u64, begun_at_ms: u64, streams: &[&StreamEntry]) -> Manifest {
    Manifest {
        backup_number,
        cluster_id: "c".into(),
        region: "us".into(),
        begun_at_ms,
        ended_at_ms: begun_at_ms + 1,
        release_version: "v".into(),
        regions: BTreeMap::new(),
        tenants: vec!["default".into()],
        streams: streams.iter().map(|entry| (*entry).clone()).collect(),
        ..Manifest::default()
    }
}

/// Reads a backed-up stream. Returns its offsets by partition, or the first error.
async fn read_offsets(archive: &Archive, entry: &StreamEntry) -> Result<BTreeMap<u32, Vec<u64>>, String> {
    let packs: Vec<_> = archive.read_packs(entry).try_collect().await.unwrap();
    let mut offsets: BTreeMap<u32, Vec<u64>> = BTreeMap::new();
    for pack in packs {
        for batch in pack?.batches() {
            let batch = batch?;
            offsets
                .entry(batch.lane.partition.0)
                .or_default()
                .extend(batch.base_offset.0..batch.end_offset().0);
        }
    }
    Ok(offsets)
}

#[tokio::test]
async fn home_stream_is_restored_in_the_order_that_was_read() {
    let dir = TempDir::new().unwrap();
    let archive = open_archive(&dir).await;
    let home_batch = |region, base, hlc| {
        let mut batch = batch(0, base, 1);
        (batch.lane.origin.region, batch.hlc) = (RegionId(region), meridian_types::Hlc(hlc));
        batch
    };
    // The second home's clock is behind, and the last event is late.
    let mut copier = new_copier(&archive, STREAM, 1, None).await;
    copier.store_pack(&[home_batch(1, 0, 50), home_batch(2, 0, 40)]).await;
    copier.store_pack(&[home_batch(2, 1, 90), home_batch(1, 1, 51)]).await;
    let settings = v1::StreamSettings { home: Some(v1::HomeSettings::default()), ..Default::default() };
    let entry = copier.finish("default", "orders", &settings).await.unwrap();
    let (mut batches, mut order) = (crate::merge::MergedBatches::new(&archive, &entry), Vec::new());
    while let Some(batch) = batches.next().await.unwrap() {
        order.push(batch.hlc.0);
    }
    assert_eq!(order, [50, 40, 90, 51]);
}

#[tokio::test]
async fn concurrent_interrupted_runs_leave_no_gap() {
    let dir = TempDir::new().unwrap();
    let archive = open_archive(&dir).await;
    // Two concurrent runs of the same backup each store a different partition first.
    let mut shorter_run_copier = new_copier(&archive, STREAM, 1, None).await;
    let mut longer_run = new_copier(&archive, STREAM, 1, None).await;
    shorter_run_copier.store_pack(&[batch(0, 0, 10)]).await;
    longer_run.store_pack(&[batch(1, 0, 5)]).await;
    longer_run.store_pack(&[batch(1, 5, 4), batch(0, 0, 3)]).await;

    let next_run = new_copier(&archive, STREAM, 1, None).await;
    assert_eq!(next_run.packs, longer_run.packs, "the longer one is taken up");
    assert_eq!(next_run.positions, longer_run.positions);
    let complete_entry = next_run.into_entry().await;
    let expected = BTreeMap::from([(0, vec![0, 1, 2]), (1, (0..9).collect())]);
    assert_eq!(read_offsets(&archive, &complete_entry).await, Ok(expected));

    // Reading must fail if a backup mixes packs from the two runs.
    let mut entry_with_mixed_packs = complete_entry.clone();
    entry_with_mixed_packs.packs[0] = shorter_run_copier.packs[0].clone();
    assert!(
        read_offsets(&archive, &entry_with_mixed_packs).await.unwrap_err().contains("events are missing")
    );
    entry_with_mixed_packs.packs.remove(0);
    assert!(
        read_offsets(&archive, &entry_with_mixed_packs).await.unwrap_err().contains("events are missing")
    );
}

#[tokio::test]
async fn prune_removes_unneeded_packs_but_spares_running_backup() {
    let dir = TempDir::new().unwrap();
    let archive = open_archive(&dir).await;
    let (location, deleted_stream_id) = (&dir_location(&dir), StreamId(8));
    let mut first_backup = new_copier(&archive, STREAM, 1, None).await;
    first_backup.store_pack(&[batch(0, 0, 10)]).await;
    let first_backup = first_backup.into_entry().await;
    let mut deleted_entry = new_copier(&archive, deleted_stream_id, 1, None).await;
    deleted_entry.store_pack(&[batch(0, 0, 2)]).await;
    let deleted_entry = deleted_entry.into_entry().await;
    archive.commit_backup(&test_manifest(1, 1000, &[&first_backup, &deleted_entry])).await.unwrap();

    // Two runs create backup 2, and only one of them commits.
    let mut uncommitted_run = new_copier(&archive, STREAM, 2, Some(&first_backup)).await;
    let mut second_backup = new_copier(&archive, STREAM, 2, Some(&first_backup)).await;
    uncommitted_run.store_pack(&[batch(0, 10, 1)]).await;
    second_backup.store_pack(&[batch(0, 10, 2)]).await;
    let second_backup = second_backup.into_entry().await;
    archive.commit_backup(&test_manifest(2, 2000, &[&second_backup])).await.unwrap();

    // Simulate an unfinished backup 3, which has stored one pack for the existing stream and one for a new stream.
    let mut third_backup = new_copier(&archive, STREAM, 3, Some(&second_backup)).await;
    third_backup.store_pack(&[batch(0, 12, 3)]).await;
    let mut new_stream = new_copier(&archive, StreamId(9), 3, None).await;
    new_stream.store_pack(&[batch(0, 0, 4)]).await;

    let keep_two_policy = BackupRetentionPolicy { min_backups_to_keep: NonZeroUsize::new(2), max_age: None };
    let plan = plan_prune(location, keep_two_policy).await.unwrap();
    assert!(plan.all_backups.iter().all(|backup| backup.is_kept_by_policy));
    assert_eq!(
        plan.packs_to_remove,
        [(STREAM, uncommitted_run.packs[1].clone())],
        "that of the one that was too late"
    );
    let plan = plan_prune(
        location,
        BackupRetentionPolicy {
            max_age: Some(Duration::from_millis(1000)),
            ..BackupRetentionPolicy::default()
        },
    )
    .await;
    assert_eq!(plan.unwrap().removed_backups(), [0; 0]);

    let keep_one_policy = BackupRetentionPolicy {
        min_backups_to_keep: NonZeroUsize::new(1),
        max_age: Some(Duration::from_millis(999)),
    };
    let plan = plan_prune(location, keep_one_policy).await.unwrap();
    assert_eq!(plan.removed_backups(), [1]);
    assert_eq!(
        plan.packs_to_remove,
        [(STREAM, uncommitted_run.packs[1].clone()), (deleted_stream_id, deleted_entry.packs[0].clone())]
    );
    // Simulate a prune that was killed after removing the manifests. The next one removes the packs.
    archive.remove(&plan.removed_backups(), &[]).await.unwrap();
    let plan = plan_prune(location, keep_one_policy).await.unwrap();
    assert_eq!((plan.removed_backups().len(), plan.packs_to_remove.len(), plan.is_empty()), (0, 2, false));
    execute_prune(&plan).await.unwrap();
    execute_prune(&plan).await.unwrap();
    assert!(plan_prune(location, keep_one_policy).await.unwrap().is_empty());
    assert!(!dir.path().join("streams/8").exists());

    // The run that lost the race cannot commit under the backup number that pruning has freed.
    let uncommitted_run = uncommitted_run.into_entry().await;
    assert!(
        archive
            .commit_backup(&test_manifest(1, 1500, &[&uncommitted_run]))
            .await
            .unwrap_err()
            .to_string()
            .contains("another process")
    );
    let (third_backup, new_stream) = (third_backup.into_entry().await, new_stream.into_entry().await);
    archive.commit_backup(&test_manifest(3, 3000, &[&third_backup, &new_stream])).await.unwrap();
    let stored_packs = archive.list_packs().await.unwrap();
    assert_eq!(
        archive
            .find_missing_pack(&third_backup, &stored_packs)
            .or(archive.find_missing_pack(&new_stream, &stored_packs)),
        None
    );
    assert_eq!(read_offsets(&archive, &third_backup).await, Ok(BTreeMap::from([(0, (0..15).collect())])));
    assert_eq!(archive.backup_numbers().await.unwrap(), [2, 3]);
}

#[tokio::test]
async fn events_trimmed_before_first_backup_are_not_a_gap_in_next() {
    let dir = TempDir::new().unwrap();
    let archive = open_archive(&dir).await;
    // Partition 0 was trimmed in part, partition 1 entirely, and partition 2 never had events.
    let retained_batch = batch(0, 8, 2);
    let origin = retained_batch.lane.origin;
    let mut cursor = Cursor::start(STREAM);
    cursor.set(origin, Partition(0), Offset(10));
    cursor.set(origin, Partition(1), Offset(5));
    let mut first_backup = new_copier(&archive, STREAM, 1, None).await;
    first_backup.start_at(0, 8);
    first_backup.start_at(1, 5);
    first_backup.store_pack(&[retained_batch]).await;
    let first_backup = first_backup.into_entry().await;

    let mut second_backup = new_copier(&archive, STREAM, 2, Some(&first_backup)).await;
    assert_eq!(second_backup.positions.cursor(STREAM), cursor);
    second_backup.store_pack(&[batch(1, 5, 1), batch(2, 0, 1)]).await;
    let second_backup = second_backup.into_entry().await;
    assert_eq!((second_backup.total_events(), second_backup.gaps.len()), (4, 0));
    let expected = BTreeMap::from([(0, vec![8, 9]), (1, vec![5]), (2, vec![0])]);
    assert_eq!(read_offsets(&archive, &second_backup).await, Ok(expected));
}

#[tokio::test]
async fn leading_transaction_offsets_are_not_deleted_history() {
    let dir = TempDir::new().unwrap();
    let archive = open_archive(&dir).await;
    let mut copier = new_copier(&archive, STREAM, 1, None).await;
    // Only partitions 3 and 4 were trimmed. The others first appear in a batch, a gap and a mark, after the cut.
    copier.start_at(3, 5);
    copier.start_at(4, 5);
    let (lane, mut cursor) = (batch(1, 0, 1).lane, Cursor::start(STREAM));
    cursor.set(lane.origin, Partition(2), Offset(1));
    for item in [
        StoredItem::Batch(batch(0, 2, 1)),
        StoredItem::Gap(Gap { lane, first: Offset(2), next: Offset(4), reason: "skipped".into() }),
        StoredItem::Mark(Mark { cursor, caught_up: false }),
        StoredItem::Batch(batch(3, 7, 1)),
        StoredItem::Batch(batch(4, 4, 2)),
    ] {
        copier.add_item(item, &mut HashMap::new());
    }
    let first = copier.into_entry().await;
    // A run that resumes an interrupted one has only its packs.
    let resumed = new_copier(&archive, STREAM, 1, None).await.into_entry().await;
    let incremental = new_copier(&archive, STREAM, 2, Some(&first)).await.into_entry().await;
    for entry in [first, resumed, incremental] {
        let starts: Vec<u64> = entry.lanes.iter().map(|lane| lane.first_offset.unwrap().0).collect();
        assert_eq!(starts, [0, 0, 0, 5, 4]);
        let expected = BTreeMap::from([(0, vec![2]), (3, vec![7]), (4, vec![4, 5])]);
        assert_eq!(read_offsets(&archive, &entry).await, Ok(expected));
    }
}

#[tokio::test]
async fn full_backup_makes_earlier_packs_prunable() {
    let dir = TempDir::new().unwrap();
    let archive = open_archive(&dir).await;
    let mut first_backup = new_copier(&archive, STREAM, 1, None).await;
    first_backup.store_pack(&[batch(0, 0, 10)]).await;
    let first_backup = first_backup.into_entry().await;
    archive.commit_backup(&test_manifest(1, 1000, &[&first_backup])).await.unwrap();
    // The full backup is interrupted and then resumed.
    let mut full_backup = new_copier(&archive, STREAM, 2, None).await;
    full_backup.start_at(0, 8);
    full_backup.store_pack(&[batch(0, 8, 2)]).await;
    let mut full_backup = new_copier(&archive, STREAM, 2, None).await;
    full_backup.store_pack(&[batch(0, 10, 5)]).await;
    let full_backup = full_backup.into_entry().await;
    assert_eq!((full_backup.packs.len(), full_backup.total_events()), (2, 7));
    archive.commit_backup(&test_manifest(2, 2000, &[&full_backup])).await.unwrap();
    let plan = plan_prune(&dir_location(&dir), BackupRetentionPolicy::default()).await.unwrap();
    assert_eq!(
        (plan.removed_backups(), plan.packs_to_remove),
        (vec![1], vec![(STREAM, first_backup.packs[0].clone())])
    );
}

#[tokio::test]
async fn inaccessible_stream_survives_pruning() {
    let dir = TempDir::new().unwrap();
    let archive = open_archive(&dir).await;
    let (hidden_stream_id, deleted_stream_id) = (StreamId(8), StreamId(9));
    let mut first_backup_entries = Vec::new();
    for id in [STREAM, hidden_stream_id, deleted_stream_id] {
        let mut stream = new_copier(&archive, id, 1, None).await;
        stream.store_pack(&[batch(0, 0, 4)]).await;
        first_backup_entries.push(stream.into_entry().await);
    }
    archive
        .commit_backup(&test_manifest(1, 1000, &first_backup_entries.iter().collect::<Vec<_>>()))
        .await
        .unwrap();
    for number in [2, 3] {
        let previous = archive.find_backup(None).await.unwrap().unwrap();
        let mut streams = vec![first_backup_entries[0].clone()];
        for entry in previous.streams.into_iter().filter(|entry| entry.id != STREAM) {
            let reason =
                if entry.id == deleted_stream_id { Reason::StreamNotFound } else { Reason::PermissionDenied };
            let result = Err(SdkError::Refused(ApiError::new(reason, "no")).into());
            streams.extend(carry_forward_stream(previous.backup_number, entry, result).unwrap());
        }
        archive
            .commit_backup(&test_manifest(number, number * 1000, &streams.iter().collect::<Vec<_>>()))
            .await
            .unwrap();
    }

    let plan = plan_prune(&dir_location(&dir), BackupRetentionPolicy::default()).await.unwrap();
    assert_eq!(
        (plan.removed_backups(), &plan.packs_to_remove[..]),
        (vec![1, 2], &[(deleted_stream_id, first_backup_entries[2].packs[0].clone())][..])
    );
    execute_prune(&plan).await.unwrap();
    // With credentials that can see the stream, the backup resumes where it stopped.
    let latest_manifest = archive.require_backup(None).await.unwrap();
    assert_eq!(
        (latest_manifest.streams.len(), latest_manifest.streams[1].carried_over_from_backup),
        (2, Some(1))
    );
    let mut resumed_copy = new_copier(&archive, hidden_stream_id, 4, Some(&latest_manifest.streams[1])).await;
    resumed_copy.store_pack(&[batch(0, 4, 2)]).await;
    let resumed_copy = resumed_copy.into_entry().await;
    assert_eq!((resumed_copy.carried_over_from_backup, resumed_copy.total_events()), (None, 6));
    assert_eq!(read_offsets(&archive, &resumed_copy).await, Ok(BTreeMap::from([(0, (0..6).collect())])));
}

#[tokio::test]
async fn prune_keeps_last_complete_backup_and_reports_losses() {
    let dir = TempDir::new().unwrap();
    let archive = open_archive(&dir).await;
    let (location, deleted_stream_id) = (&dir_location(&dir), StreamId(8));
    let mut first_backup = new_copier(&archive, STREAM, 1, None).await;
    first_backup.store_pack(&[batch(0, 0, 10)]).await;
    let first_backup = first_backup.into_entry().await;
    let mut deleted_entry = new_copier(&archive, deleted_stream_id, 1, None).await;
    deleted_entry.store_pack(&[batch(0, 0, 2)]).await;
    let deleted_entry = deleted_entry.into_entry().await;
    archive.commit_backup(&test_manifest(1, 1000, &[&first_backup, &deleted_entry])).await.unwrap();
    // The region had deleted the first events by the time of the full backup.
    let mut full_backup = new_copier(&archive, STREAM, 2, None).await;
    full_backup.start_at(0, 7);
    full_backup.store_pack(&[batch(0, 7, 5)]).await;
    let full_backup = full_backup.into_entry().await;
    archive.commit_backup(&test_manifest(2, 2000, &[&full_backup])).await.unwrap();

    let keep_latest_policy = |backup_count| BackupRetentionPolicy {
        min_backups_to_keep: NonZeroUsize::new(backup_count),
        max_age: None,
    };
    let expected_losses = [("default/s7", 7), ("default/s8", 2)]
        .map(|(stream, event_count)| StreamEventCount { stream: stream.to_owned(), event_count });
    assert_eq!(plan_prune(location, keep_latest_policy(1)).await.unwrap().lost_events, expected_losses);
    assert!(plan_prune(location, keep_latest_policy(2)).await.unwrap().lost_events.is_empty());

    // Truncate a pack of the latest backup.
    let file = dir.path().join(format!("streams/7/00000002-{}", full_backup.packs[0].blake3));
    let bytes = std::fs::read(&file).unwrap();
    std::fs::write(&file, &bytes[1..]).unwrap();
    let message = plan_prune(location, keep_latest_policy(1)).await.err().unwrap().to_string();
    assert!(message.contains("nothing was deleted") && message.contains("create --full"), "{message}");
    assert_eq!(archive.backup_numbers().await.unwrap(), [1, 2]);

    // Add a complete third backup. The damaged second backup then no longer counts as one of the two latest backups to
    // keep.
    let mut third_copier = new_copier(&archive, STREAM, 3, None).await;
    third_copier.start_at(0, 7);
    third_copier.store_pack(&[batch(0, 7, 6)]).await;
    archive.commit_backup(&test_manifest(3, 3000, &[&third_copier.into_entry().await])).await.unwrap();
    let plan = plan_prune(location, keep_latest_policy(2)).await.unwrap();
    assert_eq!(plan.removed_backups(), [0; 0]);
    assert_eq!(
        plan.all_backups.iter().map(|backup| backup.is_complete).collect::<Vec<_>>(),
        [true, false, true]
    );
    assert_eq!(plan_prune(location, keep_latest_policy(1)).await.unwrap().removed_backups(), [1, 2]);
}

#[tokio::test]
async fn transaction_offsets_do_not_count_as_lost_events() {
    let dir = TempDir::new().unwrap();
    let archive = open_archive(&dir).await;
    // The offsets between batches are markers and aborted events, which readers never receive.
    let mut first_backup = new_copier(&archive, STREAM, 1, None).await;
    first_backup.store_pack(&[batch(0, 0, 10), batch(0, 11, 4)]).await;
    let first_backup = first_backup.into_entry().await;
    archive.commit_backup(&test_manifest(1, 1000, &[&first_backup])).await.unwrap();
    let mut second_backup = new_copier(&archive, STREAM, 2, Some(&first_backup)).await;
    second_backup.store_pack(&[batch(0, 20, 5)]).await;
    let second_backup = second_backup.into_entry().await;
    archive.commit_backup(&test_manifest(2, 2000, &[&second_backup])).await.unwrap();

    assert!(
        LaneRanges::from_entry(&second_backup)
            .all_start_at_zero(&second_backup.lane_positions().cursor(STREAM))
    );
    let plan = plan_prune(&dir_location(&dir), BackupRetentionPolicy::default()).await.unwrap();
    assert_eq!(plan.removed_backups(), [1]);
    assert!(plan.lost_events.is_empty(), "{:?}", plan.lost_events);
}

#[tokio::test]
async fn next_backup_skips_trailing_transaction_offsets() {
    let dir = TempDir::new().unwrap();
    let archive = open_archive(&dir).await;
    // Partition 0 ends with a marker, and partition 1 has nothing but an aborted transaction.
    let committed_batch = batch(0, 0, 2);
    let mut end_cursor = Cursor::start(STREAM);
    end_cursor.set(committed_batch.lane.origin, Partition(0), Offset(3));
    end_cursor.set(committed_batch.lane.origin, Partition(1), Offset(5));
    let new_cursor_mark = || StoredItem::Mark(Mark { cursor: end_cursor.clone(), caught_up: true });
    let mut pending_lane_ends = end_cursor.lanes().collect();
    let mut first_backup = new_copier(&archive, STREAM, 1, None).await;
    first_backup.add_item(StoredItem::Batch(committed_batch), &mut pending_lane_ends);
    first_backup.add_item(new_cursor_mark(), &mut pending_lane_ends);
    assert!(pending_lane_ends.is_empty());
    let first_backup = first_backup.into_entry().await;

    let mut second_backup = new_copier(&archive, STREAM, 2, Some(&first_backup)).await;
    assert_eq!(
        second_backup.positions.cursor(STREAM),
        end_cursor,
        "a region that has dropped these would name a gap"
    );
    second_backup.add_item(new_cursor_mark(), &mut pending_lane_ends);
    assert!(second_backup.pack_builder.is_empty(), "nothing is new");
    second_backup.add_item(StoredItem::Batch(batch(1, 5, 1)), &mut pending_lane_ends);
    second_backup.add_item(new_cursor_mark(), &mut pending_lane_ends);
    let second_backup = second_backup.into_entry().await;
    assert_eq!((second_backup.total_events(), second_backup.gaps.len()), (3, 0));
    assert_eq!(
        read_offsets(&archive, &second_backup).await,
        Ok(BTreeMap::from([(0, vec![0, 1]), (1, vec![5])]))
    );
}

#[tokio::test]
async fn lane_that_ends_with_a_marker_completes_while_others_are_busy() {
    let dir = TempDir::new().unwrap();
    let archive = open_archive(&dir).await;
    let (idle_lane, busy_lane) = (batch(0, 0, 1).lane, batch(1, 0, 1).lane);
    let mut pending_lane_ends = HashMap::from([(idle_lane, Offset(3))]);
    let mut copier = new_copier(&archive, STREAM, 1, None).await;
    let mut read_cursor = Cursor::start(STREAM);
    // The consumer skips the marker at offset 2 before the last batch, and never receives a mark.
    for (next_batch, idle_offset, busy_offset, is_complete) in
        [(batch(0, 0, 2), 2, 0, false), (batch(1, 0, 1), 2, 1, false), (batch(1, 1, 1), 3, 2, true)]
    {
        read_cursor.set(idle_lane.origin, idle_lane.partition, Offset(idle_offset));
        read_cursor.set(busy_lane.origin, busy_lane.partition, Offset(busy_offset));
        copier.add_consumed_item(StoredItem::Batch(next_batch), Some(&read_cursor), &mut pending_lane_ends);
        assert_eq!(pending_lane_ends.is_empty(), is_complete);
    }
    let entry = copier.into_entry().await;
    assert_eq!((entry.total_events(), entry.lane_positions().cursor(STREAM)), (4, read_cursor));
}

#[tokio::test]
async fn compares_the_last_batch_below_a_changed_lane_end() {
    let dir = TempDir::new().unwrap();
    let archive = open_archive(&dir).await;
    let mut copier = new_copier(&archive, STREAM, 1, None).await;
    copier.store_pack(&[batch(0, 0, 3)]).await;
    copier.store_pack(&[batch(0, 3, 3), batch(0, 6, 3)]).await;
    copier.store_pack(&[batch(1, 0, 1)]).await;
    let entry = copier.into_entry().await;
    let mut ends = entry.lane_positions().cursor(STREAM);
    for (end, expected) in [
        (12, vec![(6, 9)]),
        (9, vec![]),
        (4, vec![(3, 6)]),
        (3, vec![(0, 3)]),
        (Offset::ERA_LENGTH + 4, vec![]),
    ] {
        ends.set(batch(0, 0, 1).lane.origin, Partition(0), Offset(end));
        let batches = crate::divergence::last_shared_batches(&archive, &entry, &ends).await.unwrap();
        let ranges: Vec<(u64, u64)> = batches.iter().map(|(range, _)| (range.start.0, range.end.0)).collect();
        assert_eq!(ranges, expected, "the lane ends at {end}");
    }
}

#[tokio::test]
async fn refuses_to_build_on_corrupt_pack() {
    let dir = TempDir::new().unwrap();
    let archive = open_archive(&dir).await;
    let mut first_backup = new_copier(&archive, STREAM, 1, None).await;
    first_backup.store_pack(&[batch(0, 0, 10)]).await;
    let first_backup = first_backup.into_entry().await;
    let next_run = new_copier(&archive, STREAM, 2, Some(&first_backup)).await;
    next_run.check_last_pack().await.unwrap();
    let file = dir.path().join(format!("streams/7/00000001-{}", first_backup.packs[0].blake3));
    let mut bytes = std::fs::read(&file).unwrap();
    *bytes.last_mut().unwrap() ^= 1;
    std::fs::write(&file, &bytes).unwrap();
    let message = next_run.check_last_pack().await.unwrap_err().to_string();
    assert!(message.contains("the file has changed") && message.contains("create --full"), "{message}");
}

#[tokio::test]
async fn newer_format_is_rejected_and_not_pruned() {
    let dir = TempDir::new().unwrap();
    let archive = open_archive(&dir).await;
    archive.commit_backup(&test_manifest(1, 1000, &[])).await.unwrap();
    std::fs::write(dir.path().join("backups/00000002.json"), r#"{"format":4,"parts":[]}"#).unwrap();
    let message = archive.require_backup(None).await.unwrap_err().to_string();
    assert!(message.contains("format 4") && message.contains("Do not remove the file"), "{message}");
    assert!(plan_prune(&dir_location(&dir), BackupRetentionPolicy::default()).await.is_err());
    assert_eq!(archive.require_backup(Some(1)).await.unwrap().backup_number, 1);
}

#[tokio::test]
async fn defers_the_rest_of_a_damaged_stream() {
    let dir = TempDir::new().unwrap();
    let archive = open_archive(&dir).await;
    let mut pending = HashMap::from([(batch(0, 0, 1).lane, Offset(10))]);
    let mut copier = new_copier(&archive, STREAM, 1, None).await;
    copier.add_item(StoredItem::Batch(batch(0, 0, 4)), &mut pending);
    let digest = |damaged| RangeDigest { blake3: [0; 32], events: 0, frames: 0, bytes: 0, damaged };
    assert!(!copier.defer_damaged_stream(&[Ok(digest(None))], &mut pending));
    assert!(copier.defer_damaged_stream(&[Ok(digest(Some((Offset(4), String::new()))))], &mut pending));
    let gaps = copier.into_entry().await.gaps_to_retry;
    assert_eq!((gaps[0].first_offset, gaps[0].next_offset), (Offset(4), Offset(10)));
}

#[tokio::test]
async fn defers_lane_blocked_by_open_transaction() {
    let dir = TempDir::new().unwrap();
    let archive = open_archive(&dir).await;
    let lane = batch(3, 0, 1).lane;
    let regions = BTreeMap::from([(lane.origin.region, "eu".to_owned())]);
    let mut pending_lane_ends = HashMap::from([(lane, Offset(10))]);
    let mut first_backup = new_copier(&archive, STREAM, 1, None).await;
    first_backup.add_item(StoredItem::Batch(batch(3, 0, 4)), &mut pending_lane_ends);
    assert!(
        !first_backup.defer_open_transactions(&[(lane, Offset(10))], &mut pending_lane_ends),
        "it began after what is waited for"
    );
    assert!(
        stalled_lanes_error("s", &pending_lane_ends, &regions, Duration::from_secs(9))
            .to_string()
            .contains("shard list")
    );
    assert!(
        first_backup.defer_open_transactions(&[(lane, Offset(4))], &mut pending_lane_ends)
            && pending_lane_ends.is_empty()
    );
    let first_backup = first_backup.into_entry().await;
    let result: Vec<String> = first_backup.omissions(0, &regions).collect();
    assert_eq!(
        result,
        [format!("default/s7: offsets 4 to 9 of partition 3 from eu: {OPEN_TRANSACTION_REASON}")]
    );

    let mut second_backup = new_copier(&archive, STREAM, 2, Some(&first_backup)).await;
    second_backup.store_pack(&[batch(3, 4, 6)]).await;
    let second_backup = second_backup.into_entry().await;
    assert_eq!((second_backup.total_events(), second_backup.omissions(0, &regions).count()), (10, 0));
}

#[tokio::test]
async fn recopies_to_fill_gap_unless_events_would_be_lost() {
    let dir = TempDir::new().unwrap();
    let archive = open_archive(&dir).await;
    let events = |partition, base, count| StoredItem::Batch(batch(partition, base, count));
    let new_gap_item = |partition, first_backup, next_run| {
        let (lane, reason) = (batch(partition, 0, 1).lane, "skipped".to_owned());
        StoredItem::Gap(Gap { lane, first: Offset(first_backup), next: Offset(next_run), reason })
    };
    let mut first_backup = new_copier(&archive, STREAM, 1, None).await;
    first_backup.store_pack(&[batch(0, 0, 4)]).await;
    // Partition 1 first appears in the second pack, and starts with a gap.
    for item in [events(0, 4, 2), new_gap_item(1, 0, 2), events(1, 2, 3)] {
        first_backup.add_item(item, &mut HashMap::new());
    }
    let first_backup = first_backup.into_entry().await;
    let recopy_stream = async |items: Vec<StoredItem>| {
        let mut resumed_copy =
            StreamCopier::for_filling_gaps(&archive, 2, &first_backup, &first_backup.gaps).await.unwrap();
        let start_offsets: Vec<u64> =
            resumed_copy.positions.0.values().map(|reached| reached.next_offset.0).collect();
        assert_eq!(start_offsets, [4, 0]);
        for item in items {
            resumed_copy.add_item(item, &mut HashMap::new());
        }
        if resumed_copy.can_replace_earlier_entry().await.unwrap() {
            Some((resumed_copy.copied_events, resumed_copy.into_entry().await))
        } else {
            None
        }
    };

    let items_with_new_gap = vec![new_gap_item(0, 4, 5), events(0, 5, 9), events(1, 0, 5)];
    assert!(
        recopy_stream(items_with_new_gap).await.is_none(),
        "retention has dropped an event of the second pack"
    );
    assert!(recopy_stream(vec![events(1, 0, 5)]).await.is_none(), "partition 0 was not read to its end");
    let (_, partly_filled) =
        recopy_stream(vec![events(0, 4, 2), new_gap_item(1, 0, 1), events(1, 1, 4)]).await.unwrap();
    assert_eq!(partly_filled.gaps.len(), 1);
    let (new_events, filled_entry) = recopy_stream(vec![events(0, 4, 2), events(1, 0, 5)]).await.unwrap();
    assert_eq!((new_events, filled_entry.gaps.len(), &filled_entry.packs[0]), (2, 0, &first_backup.packs[0]));
    let expected = BTreeMap::from([(0, (0..6).collect()), (1, (0..5).collect())]);
    assert_eq!(read_offsets(&archive, &filled_entry).await, Ok(expected));
}

#[test]
fn rejects_file_as_location() {
    let dir = TempDir::new().unwrap();
    let file = dir.path().join("file");
    std::fs::write(&file, "x").unwrap();
    let file = file.to_str().unwrap();
    let result =
        [BackupLocation::create_dir(file).err(), BackupLocation::new(file, Duration::from_secs(1)).err()];
    assert!(result.into_iter().all(|error| error.unwrap().to_string().contains("is a file")));
}
