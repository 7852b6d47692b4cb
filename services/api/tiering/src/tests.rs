//! Changes a tier in an in-memory bucket, and compares it with a list of batches.

use std::ops::Range;

use meridian_batch::{BatchBuilder, BatchView, Codec, Event, with_offset_and_epoch};
use meridian_bucket::Bucket;
use meridian_metadata::catalog::StreamTier;
use meridian_reads::lane_read::LaneBatch;
use meridian_reads::tier::batches::from_tiered;
use meridian_segments::{Manifest, ObjectRef, Seek, SegmentStore, TieredBatch};
use meridian_storage::index::TransactionStatus;
use meridian_types::{Hlc, Lane, LogEpoch, Offset, Timestamp};
use proptest::prelude::*;

use crate::batches::{clip_batch, decided_end, first_run, reopen_skipped_transactions};
use crate::draft::Draft;
use crate::error::TierError;
use crate::expiry::expired_end;
use crate::pieces::uncached_store;
use crate::plan::objects::{Inventory, next_rewrite};
use crate::plan::ranges::{first_stored_offset, unlisted_ranges};
use crate::plan::retention::ExceededLimits;
use crate::repair::salvage_segment;
use crate::rewrite::rewrite_segments;

/// Four blocks of three batches.
const SEGMENT_BYTES: u64 = 256 << 10;
const BATCH_COUNT: u64 = 40;

/// Batch `number` is received at that time, and takes ten offsets: a hole of seven, and three events.
fn batch(number: u64) -> TieredBatch {
    let (mut builder, base_offset) = (BatchBuilder::new(Codec::None), Offset(number * 10 + 7));
    let event = Event { value: Some(vec![number as u8; 7500].into()), ..Event::default() };
    (0..3).for_each(|_| builder.push(&event).unwrap());
    TieredBatch {
        hole_len: 7,
        base_offset,
        event_count: 3,
        hlc: Hlc::at(Timestamp(number)).0,
        transaction_status: TransactionStatus::Committed,
        batch: with_offset_and_epoch(builder.build().unwrap(), base_offset, LogEpoch(1)),
    }
}

fn offsets(batches: &Range<u64>) -> Range<Offset> {
    Offset(batches.start * 10)..Offset(batches.end * 10)
}

struct TestTier {
    store: SegmentStore,
    row: StreamTier,
    root: Option<ObjectRef>,
    manifest: Manifest,
}

impl TestTier {
    async fn with_batches(count: u64) -> Self {
        let (row, root, manifest) = Default::default();
        let mut tier = Self { store: uncached_store(Bucket::in_memory()), row, root, manifest };
        tier.commit(tier.draft_with(0..count).await).await;
        tier
    }

    async fn draft_with(&self, batches: Range<u64>) -> Draft {
        let mut draft = Draft::new(
            self.store.clone(),
            self.row.clone(),
            self.manifest.clone(),
            SEGMENT_BYTES,
            Timestamp(1),
        );
        for number in batches {
            draft.write(Lane::default(), batch(number)).await.unwrap();
        }
        draft
    }

    /// Commits, and then sweeps the bucket.
    async fn commit(&mut self, mut draft: Draft) {
        self.root = draft.finish().await.unwrap();
        (self.row, self.manifest) =
            (StreamTier { version: self.row.version + 1, ..draft.row }, draft.manifest);
        let expected = self.manifest.stored_objects().map(|object| (object.name, object.len)).collect();
        let inventory =
            Inventory::new(self.row.version, expected, self.store.bucket().list("").await.unwrap());
        assert_eq!((inventory.missing, inventory.uncommitted), (vec![], vec![]));
        for path in inventory.orphans {
            self.store.bucket().delete(&path).await.unwrap();
        }
    }

    async fn read_all(&self) -> Vec<TieredBatch> {
        let (store, mut all) = (uncached_store(self.store.bucket().clone()), Vec::new());
        let Some(root) = &self.root else { return all };
        loop {
            let from = all.last().map_or(Offset::ZERO, TieredBatch::next_offset);
            let batches = store.read(root, Seek::offset(Lane::default(), from), 1 << 20).await.unwrap();
            if batches.is_empty() {
                return all;
            }
            all.extend(batches);
        }
    }

    async fn expired_end(&self, limits: ExceededLimits, size_counts_from: u64, max_held_bytes: u64) -> u64 {
        let pieces = self.manifest.pieces_by_lane().remove(&Lane::default()).unwrap_or_default();
        let lane = &self.row.lanes[&Lane::default()];
        expired_end(&self.store, lane, &pieces, limits, Offset(size_counts_from), max_held_bytes)
            .await
            .unwrap()
            .0
    }
}

#[derive(Clone, Copy, Debug)]
enum Change {
    Write,
    CrashBeforeCommit,
    Lose,
    Expire,
    Truncate,
    Rewrite,
}

async fn check_changes(changes: Vec<(Change, u64, u64)>) {
    let (mut tier, lane, mut expected) =
        (TestTier::with_batches(30).await, Lane::default(), Vec::from_iter(0..30));
    for (change, first, count) in changes {
        let before = tier.row.lanes[&lane].clone();
        let first = first.max(before.expired_before.0 / 10);
        let (numbers, mut draft) = (first..first + count, tier.draft_with(0..0).await);
        match change {
            Change::Write => {
                draft = tier.draft_with(numbers.clone()).await;
                expected.extend(numbers);
            }
            Change::CrashBeforeCommit => drop(tier.draft_with(numbers).await.finish().await.unwrap()),
            Change::Lose => {
                draft.remove(lane, offsets(&numbers));
                expected.retain(|number| !numbers.contains(number));
            }
            Change::Expire => {
                let limits = ExceededLimits { age_cutoff: Some(Timestamp(count)), ..Default::default() };
                draft.expire_before(lane, Offset(tier.expired_end(limits, 0, 0).await));
                expected.retain(|number| *number > count);
            }
            Change::Truncate => {
                draft.truncate(lane, offsets(&numbers).start.min(before.end));
                expected.retain(|number| *number < first);
            }
            Change::Rewrite => {
                let segments = next_rewrite(&tier.manifest.segments, SEGMENT_BYTES, |_| true);
                rewrite_segments(&mut draft, tier.store.bucket(), segments).await.unwrap();
            }
        }
        tier.commit(draft).await;
        expected.sort_unstable();
        expected.dedup();
        let (row, stored) = (&tier.row.lanes[&lane], tier.read_all().await);
        assert!(
            stored == Vec::from_iter(expected.iter().copied().map(batch)),
            "{change:?} should leave {expected:?}"
        );
        assert_eq!(row.bytes, stored.iter().map(|batch| batch.batch.len() as u64).sum::<u64>());
        for number in 0..2 * BATCH_COUNT {
            assert_eq!(row.covered_until(Offset(number * 10)).0 > number * 10, expected.contains(&number));
        }
        if matches!(change, Change::Lose) {
            assert_eq!(row.start..row.end, before.start..before.end, "a loss must be visible as a gap");
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(24))]

    #[test]
    fn row_and_manifest_describe_exactly_the_stored_batches(
        changes in prop::collection::vec((
            prop::sample::select(vec![
                Change::Write, Change::Write, Change::CrashBeforeCommit, Change::Lose, Change::Expire, Change::Truncate,
                Change::Rewrite,
            ]),
            0..BATCH_COUNT,
            1..15_u64,
        ), 1..10),
    ) {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap();
        runtime.block_on(Box::pin(check_changes(changes)));
    }
}

#[tokio::test]
async fn retention_removes_whole_batches_and_holds_yield_to_trims() {
    let (tier, none) = (TestTier::with_batches(BATCH_COUNT).await, ExceededLimits::default());
    let by_size = ExceededLimits { excess_bytes: Some(17 * batch(0).batch.len() as u64 - 1), ..none };
    assert_eq!(tier.expired_end(by_size, 0, 0).await, 160);
    assert_eq!(tier.expired_end(by_size, 170, 0).await, 0, "restored events do not count");
    let held = ExceededLimits { age_cutoff: Some(Timestamp(31)), held_from: Some(Offset(130)), ..none };
    assert_eq!(tier.expired_end(held, 0, 0).await, 320);
    assert_eq!(tier.expired_end(held, 0, 300_000).await, 240);
    assert_eq!(tier.expired_end(held, 0, u64::MAX).await, 120);
    assert_eq!(tier.expired_end(ExceededLimits { trim: Some(Offset(209)), ..held }, 0, u64::MAX).await, 200);
}

#[tokio::test]
async fn rewrite_erases_the_objects_of_deleted_events() {
    let mut tier = TestTier::with_batches(10).await;
    let mut draft = tier.draft_with(0..0).await;
    draft.expire_before(Lane::default(), Offset(90));
    tier.commit(draft).await;
    assert!(next_rewrite(&tier.manifest.segments, SEGMENT_BYTES, |_| false).is_empty());
    let (mut draft, due) =
        (tier.draft_with(0..0).await, next_rewrite(&tier.manifest.segments, SEGMENT_BYTES, |_| true));
    rewrite_segments(&mut draft, tier.store.bucket(), due).await.unwrap();
    tier.commit(draft).await;
    let stored_bytes: u64 = tier.store.bucket().list("").await.unwrap().iter().map(|(_, size)| size).sum();
    assert_eq!(stored_bytes / batch(9).batch.len() as u64, 1);
}

#[tokio::test]
async fn change_that_splits_a_batch_is_refused() {
    let tier = TestTier::with_batches(3).await;
    for range in [Offset(0)..Offset(18), Offset(18)..Offset(30), Offset(12)..Offset(30)] {
        let mut draft = tier.draft_with(0..0).await;
        draft.remove(Lane::default(), range);
        assert!(matches!(draft.finish().await, Err(TierError::Misaligned(..))));
    }
}

#[tokio::test]
async fn damage_loses_only_its_own_offsets() {
    let (tier, lane) = (TestTier::with_batches(20).await, Lane::default());
    let (bucket, segment) = (tier.store.bucket(), &tier.manifest.segments[0]);
    assert!(salvage_segment(bucket, segment).await.unwrap().lost.is_empty());

    let path = segment.object.name.path();
    let mut bytes = bucket.get_range(&path, 0..segment.object.len).await.unwrap().to_vec();
    bytes[100_000] ^= 1;
    bucket.put(&path, vec![bytes.into()]).await.unwrap();
    let salvage = salvage_segment(bucket, segment).await.unwrap();
    assert_eq!((salvage.lost, salvage.batches.len()), (vec![(lane, offsets(&(3..6)))], 9));

    bucket.delete(&path).await.unwrap();
    assert_eq!(salvage_segment(bucket, segment).await.unwrap().lost, [(lane, offsets(&(0..12)))]);

    let readable = Manifest::new(vec![segment.clone()]);
    assert_eq!(
        unlisted_ranges(&tier.row.lanes[&lane], readable.pieces_by_lane().get(&lane)),
        [offsets(&(12..20))]
    );
}

#[test]
fn clipped_batch_covers_exactly_its_part_of_the_range() {
    for (start, end) in
        (10..20).flat_map(|start| (start + 1..=20).map(move |end| (Offset(start), Offset(end))))
    {
        let clipped = clip_batch(from_tiered(batch(1)), &(start..end)).unwrap().unwrap();
        let view = BatchView::new(&clipped.batch).unwrap();
        assert_eq!(
            (clipped.previous_end(), clipped.next_offset(), clipped.is_filler()),
            (start, end, end.0 <= 17)
        );
        assert_eq!(
            (view.base_offset(), view.records_count().unsigned_abs()),
            (clipped.base_offset, clipped.event_count)
        );
    }
    let unknown = LaneBatch { transaction_status: TransactionStatus::Unknown, ..from_tiered(batch(1)) };
    assert_eq!(
        clip_batch(unknown, &(Offset(10)..Offset(15))).unwrap(),
        None,
        "its hole can stand for lost events"
    );
}

#[test]
fn run_ends_at_a_gap_or_an_open_transaction() {
    let (mut batches, range) = ([0, 1, 3].map(batch).map(from_tiered), offsets(&(0..4)));
    assert_eq!(first_run(batches.to_vec(), &range).unwrap().len(), 2);
    batches[1].transaction_status = TransactionStatus::Open;
    assert_eq!(
        (first_run(batches.to_vec(), &range).unwrap().len(), decided_end(&batches)),
        (1, Some(Offset(10)))
    );
}

#[test]
fn unknown_outcome_starts_a_new_run() {
    let (mut batches, range) = ([0, 1, 2].map(batch).map(from_tiered), offsets(&(0..3)));
    batches[1].transaction_status = TransactionStatus::Unknown;
    assert_eq!(first_run(batches.to_vec(), &range).unwrap().len(), 1);
    assert_eq!(first_run(batches[1..].to_vec(), &range).unwrap().len(), 2);
}

#[test]
fn run_ends_at_a_skipped_transaction_but_not_at_a_lost_marker() {
    let unknown =
        |number| LaneBatch { transaction_status: TransactionStatus::Unknown, ..from_tiered(batch(number)) };
    let mut batches = [0, 1, 2].map(unknown);
    reopen_skipped_transactions(&mut batches, batch(1).base_offset);
    assert_eq!(first_run(batches.to_vec(), &offsets(&(0..3))).unwrap(), [unknown(0)]);
    assert_eq!(decided_end(&batches), Some(Offset(10)));
}

#[tokio::test]
async fn expiry_up_to_a_gap_keeps_the_gap() {
    let (mut tier, lane, gap) = (TestTier::with_batches(2).await, Lane::default(), offsets(&(2..5)));
    tier.commit(tier.draft_with(5..7).await).await;
    for (expired_end, gaps, first_stored) in [(20, vec![gap], 50), (60, vec![], 60)] {
        let mut draft = tier.draft_with(0..0).await;
        draft.expire_before(lane, Offset(expired_end));
        tier.commit(draft).await;
        let row = &tier.row.lanes[&lane];
        assert_eq!((row.start.0, &row.gaps, first_stored_offset(row).0), (expired_end, &gaps, first_stored));
    }
}
