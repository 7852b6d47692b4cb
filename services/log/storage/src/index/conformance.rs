//! Conformance suite for [`KeyValueStore`] implementations, and a differential test between two of them.

use proptest::prelude::*;
use proptest::test_runner::{Config, TestRunner};

use super::{Family, KeyRange, KeyValuePair, KeyValueStore, KvBatch, ScanDirection};

/// A key-value store under test that can simulate a crash.
pub(super) trait TestStore: Sized {
    fn kv(&self) -> &dyn KeyValueStore;
    /// Discards unflushed writes and reopens the store.
    #[must_use]
    fn crash(self) -> Self;
}

/// Runs every conformance check, each on a fresh store.
pub(super) fn run_suite<S: TestStore>(new_store: impl Fn() -> S) {
    starts_empty(new_store());
    last_write_wins(new_store());
    families_are_independent(new_store());
    scans_range_in_both_directions(new_store());
    crash_rolls_back_to_last_flush(new_store());
    delete_is_durable_only_after_flush(new_store());
    empty_flush_succeeds(new_store());
}

fn put(kv: &dyn KeyValueStore, family: Family, key: &[u8], value: &[u8]) {
    let mut batch = KvBatch::default();
    batch.put(family, key, value);
    kv.write(batch).expect("a write");
}

fn delete(kv: &dyn KeyValueStore, family: Family, key: &[u8]) {
    let mut batch = KvBatch::default();
    batch.delete(family, key);
    kv.write(batch).expect("a write");
}

fn get(kv: &dyn KeyValueStore, family: Family, key: &[u8]) -> Option<Vec<u8>> {
    kv.get(family, key).expect("a read")
}

fn scan_all(kv: &dyn KeyValueStore, family: Family) -> Vec<KeyValuePair> {
    kv.scan(family, &KeyRange::all(), ScanDirection::Forward, usize::MAX).expect("a scan")
}

fn starts_empty(store: impl TestStore) {
    for &family in Family::ALL {
        assert_eq!(scan_all(store.kv(), family), []);
        assert_eq!(get(store.kv(), family, b"key"), None);
    }
}

fn last_write_wins(store: impl TestStore) {
    let kv = store.kv();
    let mut batch = KvBatch::default();
    batch.put(Family::Lanes, *b"a", *b"1");
    batch.put(Family::Lanes, *b"a", *b"2");
    batch.put(Family::Lanes, *b"b", *b"1");
    batch.delete(Family::Lanes, *b"b");
    batch.delete(Family::Lanes, *b"c");
    batch.put(Family::Lanes, *b"c", *b"");
    kv.write(batch).expect("a write");
    let expected_pairs = [(b"a".to_vec(), b"2".to_vec()), (b"c".to_vec(), Vec::new())];
    assert_eq!(scan_all(kv, Family::Lanes), expected_pairs);
    assert_eq!(get(kv, Family::Lanes, b"c"), Some(Vec::new()), "an empty value is a value");
}

fn families_are_independent(store: impl TestStore) {
    let kv = store.kv();
    for (number, &family) in (0u8..).zip(Family::ALL) {
        put(kv, family, b"key", &[number]);
    }
    for (number, &family) in (0u8..).zip(Family::ALL) {
        assert_eq!(scan_all(kv, family), [(b"key".to_vec(), vec![number])]);
    }
}

fn scans_range_in_both_directions(store: impl TestStore) {
    let kv = store.kv();
    let keys: [&[u8]; 7] = [b"a", b"b", b"b\0", b"ba", b"b\xff", b"c", b"\xff\xff"];
    // Flush only half of the keys, so that a scan must merge flushed and unflushed rows.
    for key in keys.iter().step_by(2) {
        put(kv, Family::Offsets, key, key);
    }
    kv.flush().expect("a flush");
    for key in keys.iter().skip(1).step_by(2) {
        put(kv, Family::Offsets, key, key);
    }
    let scan_keys = |range: &KeyRange, direction, limit| -> Vec<Vec<u8>> {
        let pairs = kv.scan(Family::Offsets, range, direction, limit).expect("a scan");
        pairs.into_iter().map(|(key, _)| key).collect()
    };
    let keys_starting_with_b = KeyRange::prefix(b"b");
    assert_eq!(
        scan_keys(&keys_starting_with_b, ScanDirection::Forward, 9),
        [&b"b"[..], b"b\0", b"ba", b"b\xff"]
    );
    assert_eq!(
        scan_keys(&keys_starting_with_b, ScanDirection::Reverse, 9),
        [&b"b\xff"[..], b"ba", b"b\0", b"b"]
    );
    assert_eq!(scan_keys(&keys_starting_with_b, ScanDirection::Forward, 2), [&b"b"[..], b"b\0"]);
    assert_eq!(scan_keys(&keys_starting_with_b, ScanDirection::Reverse, 1), [b"b\xff"]);
    assert!(scan_keys(&keys_starting_with_b, ScanDirection::Reverse, 0).is_empty());
    assert_eq!(
        scan_keys(&KeyRange::with_prefix_starting_at(b"b", b"ba"), ScanDirection::Forward, 9),
        [&b"ba"[..], b"b\xff"]
    );
    assert_eq!(scan_keys(&KeyRange::with_prefix_ending_at(b"b", b"b"), ScanDirection::Reverse, 9), [b"b"]);
    assert_eq!(scan_keys(&KeyRange::with_prefix_ending_at(b"b", b"bz"), ScanDirection::Reverse, 1), [b"ba"]);
    assert_eq!(scan_keys(&KeyRange::prefix(b"\xff"), ScanDirection::Reverse, 9), [b"\xff\xff"]);
    assert!(scan_keys(&KeyRange::prefix(b"d"), ScanDirection::Reverse, 9).is_empty());
    assert!(
        scan_keys(&KeyRange::with_prefix_starting_at(b"b", b"x"), ScanDirection::Forward, 9).is_empty(),
        "it ends before it begins"
    );
    assert_eq!(scan_keys(&KeyRange::all(), ScanDirection::Forward, usize::MAX), keys);
}

fn crash_rolls_back_to_last_flush(store: impl TestStore) {
    let store = store.crash();
    let write_value = |kv: &dyn KeyValueStore, value: &[u8]| {
        let mut batch = KvBatch::default();
        for &family in Family::ALL {
            batch.put(family, *b"key", value);
        }
        kv.write(batch).expect("a write");
    };
    write_value(store.kv(), b"flushed");
    store.kv().flush().expect("a flush");
    write_value(store.kv(), b"lost");
    put(store.kv(), Family::Marks, b"lost", b"too");
    let store = store.crash();
    for &family in Family::ALL {
        assert_eq!(scan_all(store.kv(), family), [(b"key".to_vec(), b"flushed".to_vec())]);
    }
    write_value(store.kv(), b"after");
    store.kv().flush().expect("a flush");
    let store = store.crash().crash();
    for &family in Family::ALL {
        assert_eq!(get(store.kv(), family, b"key"), Some(b"after".to_vec()));
    }
}

fn delete_is_durable_only_after_flush(store: impl TestStore) {
    put(store.kv(), Family::Usage, b"a", b"1");
    put(store.kv(), Family::Usage, b"b", b"1");
    store.kv().flush().expect("a flush");
    delete(store.kv(), Family::Usage, b"a");
    store.kv().flush().expect("a flush");
    delete(store.kv(), Family::Usage, b"b");
    assert_eq!(scan_all(store.kv(), Family::Usage), []);
    let store = store.crash();
    assert_eq!(scan_all(store.kv(), Family::Usage), [(b"b".to_vec(), b"1".to_vec())]);
}

fn empty_flush_succeeds(store: impl TestStore) {
    store.kv().flush().expect("a flush");
    put(store.kv(), Family::Cursors, b"a", b"1");
    store.kv().flush().expect("a flush");
    store.kv().flush().expect("a flush");
    let store = store.crash();
    assert_eq!(get(store.kv(), Family::Cursors, b"a"), Some(b"1".to_vec()));
}

#[derive(Clone, Debug)]
enum StoreOperation {
    Write(Vec<(Family, Vec<u8>, Option<Vec<u8>>)>),
    Get(Family, Vec<u8>),
    Scan(Family, Vec<u8>, Option<Vec<u8>>, bool, usize),
    Flush,
    Crash,
}

fn store_operations_strategy() -> impl Strategy<Value = Vec<StoreOperation>> {
    // Use few, short keys so that they collide and are prefixes of each other.
    let any_family = || prop::sample::select(&Family::ALL[..4]);
    let any_key = || prop::collection::vec(prop::sample::select(&[0u8, 1, 0x7f, 0xff][..]), 0..3);
    let any_value = || prop::option::weighted(0.7, prop::collection::vec(any::<u8>(), 0..40));
    let any_change =
        (any_family(), any_key().prop_filter("RocksDB's keys", |key| !key.is_empty()), any_value());
    let any_step = prop_oneof![
        8 => prop::collection::vec(any_change, 0..6).prop_map(StoreOperation::Write),
        4 => (any_family(), any_key()).prop_map(|(family, key)| StoreOperation::Get(family, key)),
        6 => (any_family(), any_key(), prop::option::of(any_key()), any::<bool>(), 0usize..5)
            .prop_map(|(family, from, to, forward, limit)| StoreOperation::Scan(family, from, to, forward, limit)),
        2 => Just(StoreOperation::Flush),
        1 => Just(StoreOperation::Crash),
    ];
    prop::collection::vec(any_step, 1..60)
}

/// Applies the same random steps to both stores and checks that results and final contents match.
pub(super) fn compare_stores<A: TestStore, B: TestStore>(a: impl Fn() -> A, b: impl Fn() -> B) {
    let mut runner = TestRunner::new(Config { cases: 48, source_file: Some(file!()), ..Config::default() });
    let result = runner.run(&store_operations_strategy(), |steps| {
        let (mut a, mut b) = (a(), b());
        for step in steps {
            match step {
                StoreOperation::Write(changes) => {
                    let mut batch = KvBatch::default();
                    for (family, key, value) in changes {
                        match value {
                            Some(value) => batch.put(family, key, value),
                            None => batch.delete(family, key),
                        }
                    }
                    prop_assert_eq!(a.kv().write(batch.clone()), b.kv().write(batch));
                }
                StoreOperation::Get(family, key) => {
                    prop_assert_eq!(a.kv().get(family, &key), b.kv().get(family, &key))
                }
                StoreOperation::Scan(family, start_key, end_key, forward, limit) => {
                    let range = KeyRange { start_key, end_key };
                    let direction = if forward { ScanDirection::Forward } else { ScanDirection::Reverse };
                    let actual_pairs = a.kv().scan(family, &range, direction, limit);
                    prop_assert_eq!(actual_pairs, b.kv().scan(family, &range, direction, limit));
                }
                StoreOperation::Flush => prop_assert_eq!(a.kv().flush(), b.kv().flush()),
                StoreOperation::Crash => (a, b) = (a.crash(), b.crash()),
            }
        }
        let (a, b) = (a.crash(), b.crash());
        for &family in Family::ALL {
            prop_assert_eq!(scan_all(a.kv(), family), scan_all(b.kv(), family));
        }
        Ok(())
    });
    if let Err(failure) = result {
        panic!("{failure}");
    }
}
