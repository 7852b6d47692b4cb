//! Tests that snapshots and the archive change no result, and that unusable ones are rejected.

use std::fs::File;
use std::io::{self, Cursor, Read, Seek, SeekFrom, Write};

use meridian_ledger::{Ledger, LedgerArchive, SnapshotError};
use meridian_rating::Month;
use meridian_wire::v1;
use meridian_wire::v1::billing_fact::Fact;
use meridian_wire::v1::usage_frame::Frame;

use crate::fixtures::*;
use crate::sim_cluster::SimCluster;

const SOURCE: &str = "the tests";
const JULY_START_MS: u64 = MARCH_START_MS + 122 * DAY_MS;

pub fn archive_of(bytes: &[u8]) -> LedgerArchive {
    LedgerArchive::new(Cursor::new(bytes.to_vec()))
}

/// Archives old data, and replaces the ledger with its restored snapshot.
pub fn save_and_restore(ledger: &mut Ledger, archive: &LedgerArchive) {
    ledger.archive_old_data().unwrap();
    let restored = Ledger::from_snapshot(&ledger.snapshot(SOURCE).unwrap(), SOURCE, archive).unwrap();
    assert!(restored == *ledger);
    *ledger = restored;
}

pub fn assert_same_results(ledger: &Ledger, expected: &Ledger, months: impl IntoIterator<Item = Month>) {
    assert_eq!((ledger.applied_cut(), ledger.tenants()), (expected.applied_cut(), expected.tenants()));
    assert_eq!(ledger.billing_history().invoices_of(1), expected.billing_history().invoices_of(1));
    for month in months {
        for tenant in expected.tenants() {
            assert_eq!(ledger.daily_usage(tenant, month), expected.daily_usage(tenant, month));
            assert_eq!(
                ledger.usage_by_stream_and_principal(tenant, month),
                expected.usage_by_stream_and_principal(tenant, month)
            );
            assert_eq!(ledger.transferred_bytes(tenant, month), expected.transferred_bytes(tenant, month));
        }
        assert_eq!(ledger.reconcile_month(month), expected.reconcile_month(month));
    }
    assert!(!ledger.is_damaged());
}

pub fn months_from_march(count: usize) -> impl Iterator<Item = Month> {
    std::iter::successors(Some(month_of(MARCH_START_MS)), |month| Some(month.next())).take(count)
}

/// Writes a report and readings of both regions' lanes, whose totals grow with `number`.
fn write_usage(ledger: &mut TestLedger, number: u64, at_ms: u64) {
    let rows = [v1::CountedRow { principal: 1, requests: 3, ..usage_row(1, 100, 7) }, usage_row(2, 0, 9)];
    let counts = v1::NodeCounts { principals: vec!["ann".into()], ..report(number, at_ms, &rows) };
    let lanes = [v1::LaneReading {
        tiered_bytes: 20 + number % 3,
        filled_bytes: number,
        tier_version: number,
        ..lane_reading(1, number, 100 * number, 10 + number % 7)
    }];
    ledger.write(
        US,
        [Frame::Counts(counts), readings_frame(US, at_ms, &lanes), readings_frame(EU, at_ms, &lanes)],
    );
}

/// Builds a ledger with four months of usage, late usage for March, an invoice and a parked frame.
fn sample_ledger(inner: Ledger) -> Ledger {
    let mut ledger = TestLedger { inner, events: Vec::new() };
    let invoice = v1::Invoice {
        number: "INV-000001".into(),
        kind: v1::invoice::Kind::Invoice.into(),
        organisation_id: 1,
        month: "2026-03".into(),
        ..Default::default()
    };
    let facts = [
        Fact::Metering(v1::Metering { since_ms: MARCH_START_MS, window_ms: HOUR_MS }),
        region_fact(US, "us"),
        tenant_fact(SHOP_TENANT.0, "shop", false),
        stream_fact(1, SHOP_TENANT.0, "orders", false),
        organisation_fact(1, "acme", &[SHOP_TENANT.0]),
        Fact::RateCard(v1::RateCard { name: "list".into(), version: 1, ..Default::default() }),
        Fact::Invoice(invoice),
    ];
    ledger.add_facts(MARCH_START_MS, facts);
    ledger.seal_and_write(US, MARCH_START_MS, [lifecycle_frame(1, MARCH_START_MS, false)]);
    for (number, day) in (1..).zip([1, 20, 40, 70, 100]) {
        ledger.seal_and_write(US, MARCH_START_MS + day * DAY_MS, []);
        write_usage(&mut ledger, number, MARCH_START_MS + day * DAY_MS);
    }
    ledger.seal_and_write(US, JULY_START_MS, []);
    ledger.inner.archive_old_data().unwrap();
    for number in [6, 7] {
        ledger.write(US, [report_frame(number, MARCH_START_MS + 20 * DAY_MS, &[usage_row(1, 0, 1_000)])]);
        if number == 6 {
            ledger.inner.archive_old_data().unwrap();
        }
    }
    ledger.write(US, [report_frame(8, JULY_START_MS + DAY_MS, &[])]);
    ledger.write_value(US, b"\xff");
    ledger.inner
}

/// Returns the snapshot and the archive of [`sample_ledger`].
fn sample_files() -> (Vec<u8>, Vec<u8>) {
    let (mut file, mut archive): (File, _) = (tempfile::tempfile().unwrap(), Vec::new());
    let ledger = sample_ledger(Ledger::with_archive(LedgerArchive::new(file.try_clone().unwrap())));
    let snapshot = ledger.snapshot(SOURCE).unwrap();
    file.rewind().unwrap();
    file.read_to_end(&mut archive).unwrap();
    (snapshot, archive)
}

/// The fixture has two lines: the snapshot and the archive. `MERIDIAN_GOLDEN=write` rewrites it.
#[test]
fn format_3_matches_fixture() {
    let to_hex = |bytes: &[u8]| bytes.iter().map(|byte| format!("{byte:02x}")).collect::<String>();
    let (snapshot, archive) = sample_files();
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/ledger/snapshot-3.hex");
    let text = format!("{}\n{}\n", to_hex(&snapshot), to_hex(&archive));
    if std::env::var_os("MERIDIAN_GOLDEN").is_some_and(|value| value == "write") {
        std::fs::write(path, &text).unwrap();
    }
    assert_eq!(text, std::fs::read_to_string(path).unwrap(), "increment SNAPSHOT_FORMAT_VERSION");
}

fn from_hex(hex: &str) -> Vec<u8> {
    (0..hex.len()).step_by(2).map(|at| u8::from_str_radix(&hex[at..at + 2], 16).unwrap()).collect()
}

#[test]
fn format_2_is_still_readable() {
    let files: Vec<Vec<u8>> = include_str!("snapshot-2.hex").lines().map(from_hex).collect();
    let archive = archive_of(&files[1]);
    let mut ledger = Ledger::from_snapshot(&files[0], SOURCE, &archive).unwrap();
    save_and_restore(&mut ledger, &archive);
    assert_same_results(&ledger, &sample_ledger(Ledger::default()), months_from_march(6));
}

/// A node uses no snapshot of another release, and builds its ledger from the frames instead.
#[test]
fn format_1_is_not_mistaken_for_the_current_format() {
    let snapshot = from_hex(include_str!("snapshot-1.hex").lines().next().unwrap());
    assert_eq!(
        Ledger::from_snapshot(&snapshot, SOURCE, &archive_of(&[])).err(),
        Some(SnapshotError::UnsupportedFormat(1))
    );
}

#[test]
fn archived_months_with_late_usage_give_the_same_results() {
    let (snapshot, archive) = sample_files();
    let ledger = Ledger::from_snapshot(&snapshot, SOURCE, &archive_of(&archive)).unwrap();
    assert_same_results(&ledger, &sample_ledger(Ledger::default()), months_from_march(6));
    assert!(
        ledger.matches_last_applied_frame(US, b"\xff") && !ledger.matches_last_applied_frame(US, b"\xfe")
    );
    assert!(!ledger.matches_last_applied_frame(EU, b"\xff"));
}

#[test]
fn snapshots_during_faults_and_a_restore_change_nothing() {
    for seed in 0..2 {
        let (cluster, archive, mut rng) = (SimCluster::run(seed, true), archive_of(&[]), Rng(seed));
        let mut expected = Ledger::with_archive(archive.clone());
        let mut ledger = expected.clone();
        for (origin, offset, value) in cluster.regions.iter().flat_map(|sim_region| sim_region.log.events()) {
            expected.apply(origin, offset, &value).unwrap();
            ledger.apply(origin, offset, &value).unwrap();
            if rng.one_in(100) {
                save_and_restore(&mut ledger, &archive);
            }
        }
        assert_same_results(&ledger, &expected, months_from_march(2));
    }
}

#[test]
fn rejects_corrupt_and_foreign_snapshots() {
    let (snapshot, archive) = sample_files();
    let restore = |snapshot: &[u8], source: &str, archive: &[u8]| {
        Ledger::from_snapshot(snapshot, source, &archive_of(archive)).err()
    };
    for index in 0..snapshot.len() {
        let mut changed = snapshot.clone();
        changed[index] ^= 1;
        assert!(restore(&changed, SOURCE, &archive).is_some(), "byte {index}");
        assert_eq!(restore(&snapshot[..index], SOURCE, &archive), Some(SnapshotError::Corrupt));
    }
    assert_eq!(restore(b"MERLEDGR\x04\0\0\0", SOURCE, &archive), Some(SnapshotError::UnsupportedFormat(4)));
    assert_eq!(
        restore(&snapshot, "another cluster", &archive),
        Some(SnapshotError::DifferentStreamOrRelease(SOURCE.into()))
    );
    for other_archive in [&archive[..archive.len() - 1], &archive[..0], &vec![1; archive.len()][..]] {
        assert_eq!(restore(&snapshot, SOURCE, other_archive), Some(SnapshotError::ArchiveMismatch));
    }
}

#[test]
fn corrupt_archive_record_marks_the_ledger_as_damaged() {
    let (snapshot, mut archive) = sample_files();
    // The first record has March's daily sums.
    archive[3] ^= 1;
    let ledger = Ledger::from_snapshot(&snapshot, SOURCE, &archive_of(&archive)).unwrap();
    ledger.daily_usage(SHOP_TENANT, month_of(JULY_START_MS));
    assert!(!ledger.is_damaged(), "recent months do not need the archive");
    ledger.daily_usage(SHOP_TENANT, month_of(MARCH_START_MS));
    assert!(ledger.is_damaged() && ledger.snapshot(SOURCE).is_err());
}

/// A file that accepts `capacity` bytes.
struct FullDisk {
    file: Cursor<Vec<u8>>,
    capacity: usize,
}

impl Read for FullDisk {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.file.read(buffer)
    }
}

impl Write for FullDisk {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let free_bytes = self.capacity - self.file.get_ref().len();
        self.file.write(&bytes[..bytes.len().min(free_bytes)])
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Seek for FullDisk {
    fn seek(&mut self, position: SeekFrom) -> io::Result<u64> {
        self.file.seek(position)
    }
}

#[test]
fn full_disk_leaves_old_data_in_memory() {
    for capacity in (0..400).step_by(25) {
        let archive = LedgerArchive::new(FullDisk { file: Cursor::default(), capacity });
        let mut ledger = TestLedger { inner: Ledger::with_archive(archive), events: Vec::new() };
        let mut unarchived = TestLedger::default();
        for ledger in [&mut ledger, &mut unarchived] {
            for (number, day) in (1..).zip([1, 40, 70, 100, 130]) {
                ledger.seal_and_write(US, MARCH_START_MS + day * DAY_MS, []);
                write_usage(ledger, number, MARCH_START_MS + day * DAY_MS);
                let _ = ledger.inner.archive_old_data();
            }
        }
        assert_same_results(&ledger.inner, &unarchived.inner, months_from_march(5));
    }
}

#[test]
fn memory_does_not_grow_with_archived_months() {
    let archive = archive_of(&[]);
    let mut ledger = TestLedger { inner: Ledger::with_archive(archive.clone()), events: Vec::new() };
    let mut unarchived = TestLedger::default();
    let mut sizes = Vec::new();
    for day in 0..=306 {
        for ledger in [&mut ledger, &mut unarchived] {
            let rows = Vec::from_iter((1..=20).map(|tenant| v1::CountedRow { tenant, ..usage_row(1, 0, 5) }));
            let at_ms = MARCH_START_MS + day * DAY_MS;
            ledger.seal_and_write(US, at_ms, [report_frame(day + 1, at_ms, &rows)]);
        }
        // 1 April, and 1 January.
        if day == 31 || day == 306 {
            save_and_restore(&mut ledger.inner, &archive);
            sizes.push(ledger.inner.estimated_memory_bytes());
        }
    }
    assert!(sizes[1] < sizes[0] * 5 / 4, "{sizes:?}");
    assert!(unarchived.inner.estimated_memory_bytes() > 5 * sizes[1], "{sizes:?}");
}
