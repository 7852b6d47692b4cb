//! Tests the stored format against a bucket in memory.

use std::collections::BTreeSet;
use std::fmt::Write as _;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use meridian_batch::TransactionMarker;
use meridian_bucket::Bucket;
use meridian_storage::index::TransactionStatus;
use meridian_types::{Hlc, Lane, Offset, Partition, ProducerId, StreamId, TenantId, Timestamp};
use proptest::prelude::*;

use crate::manifest::PIECES_PER_PAGE;
use crate::{
    KeyError, LruCache, Manifest, MasterKeys, ObjectName, ObjectRef, STREAMS_PREFIX, SecretKey, Seek,
    SegmentBuilder, SegmentError, SegmentStore, TieredBatch,
};

const STREAM: StreamId = StreamId(7);
const TENANT: TenantId = TenantId(3);

fn lane(partition: u32) -> Lane {
    Lane { stream: STREAM, partition: Partition(partition), ..Lane::default() }
}

fn batch(base: u64, hole_len: u64, time: u64) -> TieredBatch {
    let statuses = [TransactionStatus::Committed, TransactionStatus::Aborted, TransactionStatus::Unknown];
    let marker = TransactionMarker { producer: ProducerId(1), ..TransactionMarker::FILLER };
    TieredBatch {
        hole_len,
        base_offset: Offset(base),
        event_count: 1,
        hlc: base + 1,
        transaction_status: statuses[base as usize % 3],
        batch: marker.to_batch(Timestamp(time)).unwrap(),
    }
}

fn new_store() -> SegmentStore {
    SegmentStore::new(Bucket::in_memory(), 8 << 20)
}

async fn add(store: &SegmentStore, manifest: &mut Manifest, batches: &[TieredBatch]) -> ObjectRef {
    let mut builder = SegmentBuilder::new(STREAM, 1);
    batches.iter().for_each(|batch| builder.push(lane(0), batch.clone()));
    manifest.segments.push(store.upload(builder, Timestamp(9)).await.unwrap());
    store.write_manifest(STREAM, 1, manifest).await.unwrap()
}

async fn read_all(store: &SegmentStore, root: &ObjectRef) -> Result<Vec<TieredBatch>, SegmentError> {
    let mut all = Vec::new();
    loop {
        let from = all.last().map_or(Offset::ZERO, TieredBatch::next_offset);
        match store.read(root, Seek::offset(lane(0), from), 1).await? {
            batches if batches.is_empty() => return Ok(all),
            batches => all.extend(batches),
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(16))]

    #[test]
    fn seeks_match_a_linear_search(
        steps in prop::collection::vec((0..3_u64, prop::bool::weighted(0.002), 1..5000_u64), 1..3000),
        seeks in prop::collection::vec((0..6000_u64, 0..5100_u64, 0..3000_u64), 30),
    ) {
        let (mut batches, mut end) = (Vec::new(), 0);
        for (hole_len, follows_gap, time) in steps {
            end += hole_len + u64::from(follows_gap) + 1;
            batches.push(batch(end - 1, hole_len, time));
        }
        tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(async {
            let (store, mut manifest, mut root) = (new_store(), Manifest::default(), None);
            for chunk in batches.chunks(1400).rev() {
                root = Some(add(&store, &mut manifest, chunk).await);
            }
            let root = root.unwrap();
            assert_eq!(read_all(&store, &root).await.unwrap(), batches);
            for (offset, time, hlc) in seeks {
                let seek = Seek { lane: lane(0), offset: Offset(offset), timestamp: Timestamp(time), hlc: Hlc(hlc) };
                let expected = batches.iter().find(|batch| {
                    batch.base_offset.0 >= offset && batch.summary().max_timestamp.0 >= time && batch.hlc >= hlc
                });
                assert_eq!(store.read(&root, seek, 1).await.unwrap().first(), expected);
            }
        });
    }
}

#[tokio::test]
async fn full_pages_are_reused_and_healed_offsets_are_found() {
    let (store, mut manifest) = (new_store(), Manifest::default());
    let even: Vec<_> = (0..PIECES_PER_PAGE as u64).map(|index| batch(2 * index, 0, 1)).collect();
    add(&store, &mut manifest, &even).await;
    let before: BTreeSet<_> = manifest.stored_objects().map(|object| object.name).collect();
    let root = add(&store, &mut manifest, &[batch(5, 0, 1)]).await;
    assert_eq!(manifest.stored_objects().filter(|object| before.contains(&object.name)).count(), 2);
    for (from, expected) in [(3, 4), (5, 5), (7, 8)] {
        let batches = store.read(&root, Seek::offset(lane(0), Offset(from)), 1).await.unwrap();
        assert_eq!(batches, [batch(expected, 0, 1)]);
    }
    manifest.segments[0].pieces.remove(0);
    let root = store.write_manifest(STREAM, 2, &mut manifest).await.unwrap();
    assert_eq!(store.load_manifest(&root).await.unwrap().segments, manifest.segments);
}

#[tokio::test]
async fn narrowed_piece_hides_its_other_batches() {
    let (store, mut manifest) = (new_store(), Manifest::default());
    add(&store, &mut manifest, &[batch(0, 0, 1), batch(4, 3, 1), batch(5, 0, 1)]).await;
    let summary = &mut manifest.segments[0].pieces[0].summary;
    (summary.start, summary.end) = (Offset(2), Offset(5));
    let root = store.write_manifest(STREAM, 2, &mut manifest).await.unwrap();
    assert_eq!(read_all(&store, &root).await.unwrap(), [batch(4, 2, 1)]);
}

#[tokio::test]
async fn any_damage_to_any_object_fails_the_read() {
    let (store, mut manifest) = (new_store(), Manifest::default());
    let root = add(&store, &mut manifest, &[batch(0, 0, 1)]).await;
    let bucket = store.bucket();
    for object in manifest.stored_objects() {
        let path = object.name.path();
        let intact = bucket.get_range(&path, 0..object.len).await.unwrap();
        for position in 0..intact.len() {
            let mut flipped = intact.to_vec();
            flipped[position] ^= 1;
            for damaged in [Bytes::from(flipped), intact.slice(..position)] {
                bucket.put(&path, vec![damaged]).await.unwrap();
                let error = read_all(&SegmentStore::new(bucket.clone(), 0), &root).await.unwrap_err();
                assert!(error.is_damage() && error.to_string().contains(&path), "byte {position}: {error}");
            }
        }
        bucket.delete(&path).await.unwrap();
        assert!(read_all(&SegmentStore::new(bucket.clone(), 0), &root).await.unwrap_err().is_not_found());
        bucket.put(&path, vec![intact]).await.unwrap();
    }
}

#[test]
fn tenant_keys_survive_a_change_of_master_key() {
    let [old_text, new_text] = [(); 2].map(|()| MasterKeys::generate_file_text());
    let (old, key) = (MasterKeys::parse(&old_text).unwrap(), SecretKey::generate());
    let wrapped = old.wrap_key(TENANT, &key);
    let both = MasterKeys::parse(&format!("# keys\r\n {} # new\r\n\r\n{old_text}", new_text.trim())).unwrap();
    assert_eq!(both.unwrap_key(TENANT, &wrapped), Ok(key));
    assert!(old.is_current(&wrapped) && !both.is_current(&wrapped));
    assert!(matches!(both.unwrap_key(TenantId(4), &wrapped), Err(KeyError::InvalidTenantKey(..))));
    let new = MasterKeys::parse(&new_text).unwrap();
    assert_eq!(new.unwrap_key(TENANT, &wrapped), Err(KeyError::MissingMasterKey(old.current_id())));
    assert_eq!(MasterKeys::parse("\r\nc2hvcnQ="), Err(KeyError::InvalidLine(2)));
    assert_eq!(MasterKeys::parse("# none"), Err(KeyError::NoKeys));
}

#[test]
fn only_exact_paths_are_object_names() {
    let name = ObjectName { stream: STREAM, version: 2, id: u64::MAX };
    assert_eq!(ObjectName::parse(&name.path()), Some(name));
    for path in [format!("{}.bak", name.path()), format!("x{}", name.path()), "streams/7/2-1".to_owned()] {
        assert_eq!(ObjectName::parse(&path), None);
    }
}

#[test]
fn cache_evicts_the_least_recently_used_value() {
    let mut cache = LruCache::new(2);
    let values = (0..).zip("abacab".chars()).map(|(value, key)| cache.get_or_insert_with(key, 1, || value));
    assert_eq!(values.collect::<Vec<_>>(), [0, 1, 0, 3, 0, 5]);
}

/// The fixture has a master key, a tenant key, a sealed root, and then each object's path and contents.
#[tokio::test]
async fn format_1_stays_readable() {
    const FIXTURE: &str = "golden/format-1.txt";
    let batches = [batch(3, 3, 20), batch(4, 0, 10), batch(8, 1, 30)];
    if std::env::var("MERIDIAN_GOLDEN").is_ok_and(|mode| mode == "write") {
        let (store, mut text, key) = (new_store(), MasterKeys::generate_file_text(), SecretKey::generate());
        let root = add(&store, &mut Manifest::default(), &batches).await;
        let wrapped = MasterKeys::parse(&text).unwrap().wrap_key(TENANT, &key);
        writeln!(text, "{}\n{}", STANDARD.encode(wrapped), STANDARD.encode(root.seal(&key))).unwrap();
        for (path, len) in store.bucket().list(STREAMS_PREFIX).await.unwrap() {
            let contents = store.bucket().get_range(&path, 0..len).await.unwrap();
            writeln!(text, "{path} {}", STANDARD.encode(contents)).unwrap();
        }
        std::fs::write(FIXTURE, text).unwrap();
    }
    let (store, text) = (new_store(), std::fs::read_to_string(FIXTURE).unwrap());
    let (lines, decode) = (Vec::from_iter(text.lines()), |text: &str| STANDARD.decode(text).unwrap());
    let key = MasterKeys::parse(lines[0]).unwrap().unwrap_key(TENANT, &decode(lines[1])).unwrap();
    for (path, contents) in lines[3..].iter().map(|line| line.split_once(' ').unwrap()) {
        store.bucket().put(path, vec![decode(contents).into()]).await.unwrap();
    }
    let root = ObjectRef::unseal(STREAM, &decode(lines[2]), &key).unwrap();
    assert_eq!(read_all(&store, &root).await.unwrap(), batches);
    let segment = &store.load_manifest(&root).await.unwrap().segments[0];
    assert_eq!((segment.written_at, segment.dead_since), (Timestamp(9), Timestamp(0)));
    assert_eq!(segment.pieces[0].summary, batches[0].summary().merge(batches[1].summary()));
}
