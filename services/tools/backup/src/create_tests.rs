//! Tests of packs and backups in a directory, with interrupted runs, concurrent runs and pruning.

use std::num::NonZeroUsize;

use futures::TryStreamExt as _;
use meridian_sdk::{ApiError, Gap, Mark, StoredBatch};
use meridian_types::Partition;
use tempfile::TempDir;

use super::*;
use crate::pack::tests::batch;
use crate::{Keep, prunable, prune};

const STREAM: StreamId = StreamId(7);

fn place(folder: &TempDir) -> Place {
    Place::new(folder.path().to_str().unwrap(), Duration::from_secs(9)).unwrap()
}

async fn archive(folder: &TempDir) -> Archive {
    Archive::of_cluster(&place(folder), "c").await.unwrap()
}

/// Starts copying a stream for a backup.
async fn copying<'a>(
    archive: &'a Archive,
    id: StreamId,
    backup: u64,
    before: Option<&StreamEntry>,
) -> Copying<'a> {
    Copying::new(archive, id, backup, before, &archive.packs().await.unwrap()).await.unwrap()
}

impl Copying<'_> {
    /// Writes `batches` as one pack and waits until it is stored.
    async fn stores(&mut self, batches: &[StoredBatch]) {
        batches.iter().for_each(|batch| self.packer.add(batch, &self.positions));
        self.store().await.unwrap();
        self.stored().await.unwrap();
    }

    async fn ends(self) -> StreamEntry {
        let name = format!("s{}", self.id);
        self.finish("default", &name, &v1::StreamSettings::default()).await.unwrap()
    }
}

fn backup(number: u64, begun_at_ms: u64, streams: &[&StreamEntry]) -> Manifest {
    Manifest {
        number,
        cluster: "c".into(),
        region: "us".into(),
        begun_at_ms,
        ended_at_ms: begun_at_ms + 1,
        version: "v".into(),
        regions: BTreeMap::new(),
        tenants: vec!["default".into()],
        access: None,
        access_as_of: None,
        terms: None,
        share_groups: BTreeMap::new(),
        streams: streams.iter().map(|entry| (*entry).clone()).collect(),
    }
}

/// Reads a backed-up stream. Returns its offsets by partition, or the first error.
async fn read(archive: &Archive, entry: &StreamEntry) -> Result<BTreeMap<u32, Vec<u64>>, String> {
    let packs: Vec<_> = archive.read(entry).try_collect().await.unwrap();
    let mut offsets: BTreeMap<u32, Vec<u64>> = BTreeMap::new();
    for pack in packs {
        for batch in pack?.batches() {
            let batch = batch?;
            offsets.entry(batch.lane.partition.0).or_default().extend(batch.base.0..batch.next().0);
        }
    }
    Ok(offsets)
}

#[tokio::test]
async fn two_that_ran_at_once_and_were_interrupted_leave_no_hole() {
    let folder = TempDir::new().unwrap();
    let archive = archive(&folder).await;
    // The two runs start with different partitions.
    let mut one = copying(&archive, STREAM, 1, None).await;
    let mut other = copying(&archive, STREAM, 1, None).await;
    one.stores(&[batch(0, 0, 10)]).await;
    other.stores(&[batch(1, 0, 5)]).await;
    other.stores(&[batch(1, 5, 4), batch(0, 0, 3)]).await;

    let next = copying(&archive, STREAM, 1, None).await;
    assert_eq!(next.packs, other.packs, "the longer one is taken up");
    assert_eq!(next.positions, other.positions);
    let whole = next.ends().await;
    let all = BTreeMap::from([(0, vec![0, 1, 2]), (1, (0..9).collect())]);
    assert_eq!(read(&archive, &whole).await, Ok(all));

    // Reading detects a backup that mixes the two chains.
    let mut mixed = whole.clone();
    mixed.packs[0] = one.packs[0].clone();
    assert!(read(&archive, &mixed).await.unwrap_err().contains("events are missing"));
    mixed.packs.remove(0);
    assert!(read(&archive, &mixed).await.unwrap_err().contains("events are missing"));
}

#[tokio::test]
async fn what_only_old_backups_need_goes_and_a_run_that_goes_on_misses_nothing() {
    let folder = TempDir::new().unwrap();
    let archive = archive(&folder).await;
    let (place, deleted) = (&place(&folder), StreamId(8));
    let mut first = copying(&archive, STREAM, 1, None).await;
    first.stores(&[batch(0, 0, 10)]).await;
    let first = first.ends().await;
    let mut gone = copying(&archive, deleted, 1, None).await;
    gone.stores(&[batch(0, 0, 2)]).await;
    let gone = gone.ends().await;
    archive.seal(&backup(1, 1000, &[&first, &gone])).await.unwrap();

    // Two runs create backup 2, and only one of them commits.
    let mut late = copying(&archive, STREAM, 2, Some(&first)).await;
    let mut second = copying(&archive, STREAM, 2, Some(&first)).await;
    late.stores(&[batch(0, 10, 1)]).await;
    second.stores(&[batch(0, 10, 2)]).await;
    let second = second.ends().await;
    archive.seal(&backup(2, 2000, &[&second])).await.unwrap();

    // Backup 3 is in progress, with the existing stream and a new one.
    let mut third = copying(&archive, STREAM, 3, Some(&second)).await;
    third.stores(&[batch(0, 12, 3)]).await;
    let mut new = copying(&archive, StreamId(9), 3, None).await;
    new.stores(&[batch(0, 0, 4)]).await;

    let all = Keep { last: NonZeroUsize::new(2), within: None };
    let found = prunable(place, all).await.unwrap();
    assert!(found.backups.iter().all(|backup| backup.is_kept));
    assert_eq!(found.packs, [(STREAM, late.packs[1].clone())], "that of the one that was too late");
    let found = prunable(place, Keep { within: Some(Duration::from_millis(1000)), ..Keep::default() }).await;
    assert_eq!(found.unwrap().going(), [0; 0]);

    let one = Keep { last: NonZeroUsize::new(1), within: Some(Duration::from_millis(999)) };
    let found = prunable(place, one).await.unwrap();
    assert_eq!(found.going(), [1]);
    assert_eq!(found.packs, [(STREAM, late.packs[1].clone()), (deleted, gone.packs[0].clone())]);
    // Simulate a prune that was killed after removing the manifests. The next one removes the packs.
    archive.remove(&found.going(), &[]).await.unwrap();
    let found = prunable(place, one).await.unwrap();
    assert_eq!((found.going().len(), found.packs.len(), found.is_empty()), (0, 2, false));
    prune(&found).await.unwrap();
    prune(&found).await.unwrap();
    assert!(prunable(place, one).await.unwrap().is_empty());
    assert!(!folder.path().join("streams/8").exists());

    // The run that lost the race cannot take the number that pruning has freed.
    let late = late.ends().await;
    assert!(
        archive.seal(&backup(1, 1500, &[&late])).await.unwrap_err().to_string().contains("another process")
    );
    let (third, new) = (third.ends().await, new.ends().await);
    archive.seal(&backup(3, 3000, &[&third, &new])).await.unwrap();
    let there = archive.packs().await.unwrap();
    assert_eq!(archive.missing(&third, &there).or(archive.missing(&new, &there)), None);
    assert_eq!(read(&archive, &third).await, Ok(BTreeMap::from([(0, (0..15).collect())])));
    assert_eq!(archive.numbers().await.unwrap(), [2, 3]);
}

#[tokio::test]
async fn the_next_backup_goes_on_behind_what_was_dropped_before_the_first() {
    let folder = TempDir::new().unwrap();
    let archive = archive(&folder).await;
    // Partition 0 was trimmed in part, partition 1 entirely, and partition 2 never had events.
    let kept = batch(0, 8, 2);
    let origin = kept.lane.origin;
    let mut cursor = Cursor::start(STREAM);
    cursor.set(origin, Partition(0), Offset(10));
    cursor.set(origin, Partition(1), Offset(5));
    let mut first = copying(&archive, STREAM, 1, None).await;
    first.packer.add(&kept, &first.positions);
    first.packer.begin_at(&cursor, &first.positions);
    let first = first.ends().await;

    let mut second = copying(&archive, STREAM, 2, Some(&first)).await;
    assert_eq!(second.positions.cursor(STREAM), cursor);
    second.stores(&[batch(1, 5, 1), batch(2, 0, 1)]).await;
    let second = second.ends().await;
    assert_eq!((second.events(), second.lacking.len()), (4, 0));
    let all = BTreeMap::from([(0, vec![8, 9]), (1, vec![5]), (2, vec![0])]);
    assert_eq!(read(&archive, &second).await, Ok(all));
}

#[tokio::test]
async fn a_full_backup_begins_anew_and_frees_what_was_before() {
    let folder = TempDir::new().unwrap();
    let archive = archive(&folder).await;
    let mut first = copying(&archive, STREAM, 1, None).await;
    first.stores(&[batch(0, 0, 10)]).await;
    let first = first.ends().await;
    archive.seal(&backup(1, 1000, &[&first])).await.unwrap();
    // The full backup is interrupted and then resumed.
    let mut full = copying(&archive, STREAM, 2, None).await;
    full.stores(&[batch(0, 8, 2)]).await;
    let mut full = copying(&archive, STREAM, 2, None).await;
    full.stores(&[batch(0, 10, 5)]).await;
    let full = full.ends().await;
    assert_eq!((full.packs.len(), full.events()), (2, 7));
    archive.seal(&backup(2, 2000, &[&full])).await.unwrap();
    let found = prunable(&place(&folder), Keep::default()).await.unwrap();
    assert_eq!((found.going(), found.packs), (vec![1], vec![(STREAM, first.packs[0].clone())]));
}

#[tokio::test]
async fn what_a_narrower_key_is_not_shown_outlives_the_backups_that_have_read_it() {
    let folder = TempDir::new().unwrap();
    let archive = archive(&folder).await;
    let (hidden, deleted) = (StreamId(8), StreamId(9));
    let mut first = Vec::new();
    for id in [STREAM, hidden, deleted] {
        let mut stream = copying(&archive, id, 1, None).await;
        stream.stores(&[batch(0, 0, 4)]).await;
        first.push(stream.ends().await);
    }
    archive.seal(&backup(1, 1000, &first.iter().collect::<Vec<_>>())).await.unwrap();
    for number in [2, 3] {
        let mut before = Before::new(archive.backup(None).await.unwrap());
        let mut streams = vec![first[0].clone()];
        for entry in before.take_unlisted(&[STREAM].into()) {
            let reason = if entry.id == deleted { Reason::StreamNotFound } else { Reason::PermissionDenied };
            let said = Err(SdkError::Refused(ApiError::new(reason, "no")).into());
            streams.extend(Before::take_over(before.number, entry, said).unwrap());
        }
        archive.seal(&backup(number, number * 1000, &streams.iter().collect::<Vec<_>>())).await.unwrap();
    }

    let found = prunable(&place(&folder), Keep::default()).await.unwrap();
    assert_eq!((found.going(), &found.packs[..]), (vec![1, 2], &[(deleted, first[2].packs[0].clone())][..]));
    prune(&found).await.unwrap();
    // With credentials that can see the stream, the backup resumes where it stopped.
    let last = archive.existing(None).await.unwrap();
    assert_eq!((last.streams.len(), last.streams[1].as_of), (2, Some(1)));
    let mut again = copying(&archive, hidden, 4, Some(&last.streams[1])).await;
    again.stores(&[batch(0, 4, 2)]).await;
    let again = again.ends().await;
    assert_eq!((again.as_of, again.events()), (None, 6));
    assert_eq!(read(&archive, &again).await, Ok(BTreeMap::from([(0, (0..6).collect())])));
}

#[tokio::test]
async fn the_last_whole_backup_stays_and_what_only_the_others_have_is_named() {
    let folder = TempDir::new().unwrap();
    let archive = archive(&folder).await;
    let (place, deleted) = (&place(&folder), StreamId(8));
    let mut first = copying(&archive, STREAM, 1, None).await;
    first.stores(&[batch(0, 0, 10)]).await;
    let first = first.ends().await;
    let mut gone = copying(&archive, deleted, 1, None).await;
    gone.stores(&[batch(0, 0, 2)]).await;
    let gone = gone.ends().await;
    archive.seal(&backup(1, 1000, &[&first, &gone])).await.unwrap();
    // The region had deleted the first events by the time of the full backup.
    let mut full = copying(&archive, STREAM, 2, None).await;
    full.stores(&[batch(0, 7, 5)]).await;
    let full = full.ends().await;
    archive.seal(&backup(2, 2000, &[&full])).await.unwrap();

    let keep = |last| Keep { last: NonZeroUsize::new(last), within: None };
    let lost = [("default/s7", 7), ("default/s8", 2)]
        .map(|(stream, events)| EventsOf { stream: stream.to_owned(), events });
    assert_eq!(prunable(place, keep(1)).await.unwrap().lost, lost);
    assert!(prunable(place, keep(2)).await.unwrap().lost.is_empty());

    // Truncate a pack of the latest backup.
    let file = folder.path().join(format!("streams/7/00000002-{}", full.packs[0].blake3));
    let bytes = std::fs::read(&file).unwrap();
    std::fs::write(&file, &bytes[1..]).unwrap();
    let refused = prunable(place, keep(1)).await.err().unwrap().to_string();
    assert!(refused.contains("nothing was deleted") && refused.contains("create --full"), "{refused}");
    assert_eq!(archive.numbers().await.unwrap(), [1, 2]);

    // Once a complete backup follows it, the damaged one does not count towards the two to keep.
    let mut third = copying(&archive, STREAM, 3, None).await;
    third.stores(&[batch(0, 7, 6)]).await;
    archive.seal(&backup(3, 3000, &[&third.ends().await])).await.unwrap();
    let found = prunable(place, keep(2)).await.unwrap();
    assert_eq!(found.going(), [0; 0]);
    assert_eq!(found.backups.iter().map(|backup| backup.is_whole).collect::<Vec<_>>(), [true, false, true]);
    assert_eq!(prunable(place, keep(1)).await.unwrap().going(), [1, 2]);
}

#[tokio::test]
async fn offsets_that_transactions_took_are_not_taken_for_lost_events() {
    let folder = TempDir::new().unwrap();
    let archive = archive(&folder).await;
    // The offsets between batches are markers and aborted events, which readers never receive.
    let mut first = copying(&archive, STREAM, 1, None).await;
    first.stores(&[batch(0, 0, 10), batch(0, 11, 4)]).await;
    let first = first.ends().await;
    archive.seal(&backup(1, 1000, &[&first])).await.unwrap();
    let mut second = copying(&archive, STREAM, 2, Some(&first)).await;
    second.stores(&[batch(0, 20, 5)]).await;
    let second = second.ends().await;
    archive.seal(&backup(2, 2000, &[&second])).await.unwrap();

    assert!(Extents::of(&second).are_from_the_start(&second.positions().cursor(STREAM)));
    let found = prunable(&place(&folder), Keep::default()).await.unwrap();
    assert_eq!(found.going(), [1]);
    assert!(found.lost.is_empty(), "{:?}", found.lost);
}

#[tokio::test]
async fn the_next_backup_does_not_ask_for_what_transactions_left_at_the_end() {
    let folder = TempDir::new().unwrap();
    let archive = archive(&folder).await;
    // Partition 0 ends with a marker, and partition 1 has nothing but an aborted transaction.
    let committed = batch(0, 0, 2);
    let mut end = Cursor::start(STREAM);
    end.set(committed.lane.origin, Partition(0), Offset(3));
    end.set(committed.lane.origin, Partition(1), Offset(5));
    let mark = || StoredItem::Mark(Mark { cursor: end.clone(), caught_up: true });
    let mut left = end.lanes().collect();
    let mut first = copying(&archive, STREAM, 1, None).await;
    first.add(StoredItem::Batch(committed), &mut left);
    first.add(mark(), &mut left);
    assert!(left.is_empty());
    let first = first.ends().await;

    let mut second = copying(&archive, STREAM, 2, Some(&first)).await;
    assert_eq!(second.positions.cursor(STREAM), end, "a region that has dropped these would name a gap");
    second.add(mark(), &mut left);
    assert!(second.packer.is_empty(), "nothing is new");
    second.add(StoredItem::Batch(batch(1, 5, 1)), &mut left);
    second.add(mark(), &mut left);
    let second = second.ends().await;
    assert_eq!((second.events(), second.lacking.len()), (3, 0));
    assert_eq!(read(&archive, &second).await, Ok(BTreeMap::from([(0, vec![0, 1]), (1, vec![5])])));
}

#[tokio::test]
async fn nothing_goes_on_behind_a_pack_that_has_changed() {
    let folder = TempDir::new().unwrap();
    let archive = archive(&folder).await;
    let mut first = copying(&archive, STREAM, 1, None).await;
    first.stores(&[batch(0, 0, 10)]).await;
    let first = first.ends().await;
    let next = copying(&archive, STREAM, 2, Some(&first)).await;
    next.check_last().await.unwrap();
    let file = folder.path().join(format!("streams/7/00000001-{}", first.packs[0].blake3));
    let mut bytes = std::fs::read(&file).unwrap();
    *bytes.last_mut().unwrap() ^= 1;
    std::fs::write(&file, &bytes).unwrap();
    let refused = next.check_last().await.unwrap_err().to_string();
    assert!(refused.contains("the file has changed") && refused.contains("create --full"), "{refused}");
}

#[tokio::test]
async fn a_backup_of_a_newer_version_is_left_where_it_is() {
    let folder = TempDir::new().unwrap();
    let archive = archive(&folder).await;
    archive.seal(&backup(1, 1000, &[])).await.unwrap();
    std::fs::write(folder.path().join("backups/00000002.json"), r#"{"format":2,"parts":[]}"#).unwrap();
    let refused = archive.existing(None).await.unwrap_err().to_string();
    assert!(refused.contains("format 2") && refused.contains("Do not remove the file"), "{refused}");
    assert!(prunable(&place(&folder), Keep::default()).await.is_err());
    assert_eq!(archive.existing(Some(1)).await.unwrap().number, 1);
}

#[tokio::test]
async fn a_lane_behind_an_open_transaction_is_left_to_the_next_backup() {
    let folder = TempDir::new().unwrap();
    let archive = archive(&folder).await;
    let lane = batch(3, 0, 1).lane;
    let regions = BTreeMap::from([(lane.origin.region, "eu".to_owned())]);
    let mut left = HashMap::from([(lane, Offset(10))]);
    let mut first = copying(&archive, STREAM, 1, None).await;
    first.add(StoredItem::Batch(batch(3, 0, 4)), &mut left);
    assert!(!first.defer_open(&[(lane, Offset(10))], &mut left), "it began after what is waited for");
    assert!(stalled("s", &left, &regions, Duration::from_secs(9)).to_string().contains("shard list"));
    assert!(first.defer_open(&[(lane, Offset(4))], &mut left) && left.is_empty());
    let first = first.ends().await;
    let said: Vec<String> = first.lacking(0, &regions).collect();
    assert_eq!(said, [format!("default/s7: offsets 4 to 9 of partition 3 from eu: {OPEN}")]);

    let mut second = copying(&archive, STREAM, 2, Some(&first)).await;
    second.stores(&[batch(3, 4, 6)]).await;
    let second = second.ends().await;
    assert_eq!((second.events(), second.lacking(0, &regions).count()), (10, 0));
}

#[tokio::test]
async fn a_gap_is_filled_by_copying_again_unless_that_loses_other_events() {
    let folder = TempDir::new().unwrap();
    let archive = archive(&folder).await;
    let events = |partition, base, count| StoredItem::Batch(batch(partition, base, count));
    let gap = |partition, first, next| {
        let (lane, reason) = (batch(partition, 0, 1).lane, "skipped".to_owned());
        StoredItem::Gap(Gap { lane, first: Offset(first), next: Offset(next), reason })
    };
    let mut first = copying(&archive, STREAM, 1, None).await;
    first.stores(&[batch(0, 0, 4)]).await;
    // Partition 1 begins with the gap, in the second pack.
    for item in [events(0, 4, 2), gap(1, 0, 2), events(1, 2, 3)] {
        first.add(item, &mut HashMap::new());
    }
    let first = first.ends().await;
    let copy_again = async |items: Vec<StoredItem>| {
        let mut again = Copying::rewound(&archive, 2, &first, &first.lacking).await.unwrap();
        let starts: Vec<u64> = again.positions.0.values().map(|reached| reached.next.0).collect();
        assert_eq!(starts, [4, 0]);
        for item in items {
            again.add(item, &mut HashMap::new());
        }
        if again.replaces_earlier().await.unwrap() { Some((again.events, again.ends().await)) } else { None }
    };

    let dropped = vec![gap(0, 4, 5), events(0, 5, 9), events(1, 0, 5)];
    assert!(copy_again(dropped).await.is_none(), "retention has dropped an event of the second pack");
    assert!(copy_again(vec![events(1, 0, 5)]).await.is_none(), "partition 0 was not read to its end");
    let (_, partly) = copy_again(vec![events(0, 4, 2), gap(1, 0, 1), events(1, 1, 4)]).await.unwrap();
    assert_eq!(partly.lacking.len(), 1);
    let (new_events, filled) = copy_again(vec![events(0, 4, 2), events(1, 0, 5)]).await.unwrap();
    assert_eq!((new_events, filled.lacking.len(), &filled.packs[0]), (2, 0, &first.packs[0]));
    let all = BTreeMap::from([(0, (0..6).collect()), (1, (0..5).collect())]);
    assert_eq!(read(&archive, &filled).await, Ok(all));
}

#[test]
fn a_file_is_no_place() {
    let folder = TempDir::new().unwrap();
    let file = folder.path().join("file");
    std::fs::write(&file, "x").unwrap();
    let file = file.to_str().unwrap();
    let said = [Place::make(file).err(), Place::new(file, Duration::from_secs(1)).err()];
    assert!(said.into_iter().all(|error| error.unwrap().to_string().contains("is a file")));
}
