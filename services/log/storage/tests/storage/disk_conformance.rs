//! Checks that the simulated disk and the real disk behave alike.

use std::io::ErrorKind;
use std::path::Path;

use meridian_storage::disk::DirectoryMovedError;
use meridian_storage::{BLOCK_BYTES, Disk, RealDisk, SimDisk};

fn check_conformance(disk: &dyn Disk) {
    assert!(disk.list().unwrap().is_empty());
    let error_kind = |result: std::io::Result<()>| result.map_err(|error| error.kind());
    assert_eq!(disk.open("none").map(drop).map_err(|error| error.kind()), Err(ErrorKind::NotFound));
    assert_eq!(error_kind(disk.remove("none")), Err(ErrorKind::NotFound));
    assert_eq!(error_kind(disk.rename("none", "other")), Err(ErrorKind::NotFound));

    let file = disk.create("one.part").unwrap();
    assert!(file.is_empty().unwrap());
    let bytes: Vec<u8> = (0..4 * BLOCK_BYTES).map(|i| (i / 7) as u8).collect();
    file.write_at(&bytes, 0).unwrap();
    file.write_at(b"in the middle", 5000).unwrap();
    file.sync_data().unwrap();
    let mut expected_contents = bytes;
    expected_contents[5000..5013].copy_from_slice(b"in the middle");
    assert_eq!(file.len().unwrap(), expected_contents.len() as u64);
    // Read aligned and unaligned ranges, with and without the page cache.
    for (position, len) in [(0, 4 * BLOCK_BYTES), (4096, 4096), (1, 1), (4990, 40), (8191, 2), (16000, 384)] {
        let mut read_buf = vec![0; len];
        file.read_at(&mut read_buf, position as u64).unwrap();
        assert_eq!(read_buf, expected_contents[position..position + len]);
        read_buf.fill(0);
        file.read_at_uncached(&mut read_buf, position as u64).unwrap();
        assert_eq!(read_buf, expected_contents[position..position + len]);
    }
    for position in [16380u64, 16384, 1 << 40] {
        let mut read_buf = [0; 10];
        assert_eq!(
            error_kind(file.read_at(&mut read_buf, position)),
            Err(ErrorKind::UnexpectedEof),
            "{position}"
        );
        assert_eq!(
            error_kind(file.read_at_uncached(&mut read_buf, position)),
            Err(ErrorKind::UnexpectedEof),
            "{position}"
        );
    }

    // Zero ranges in the middle and at the end of the file.
    for (position, len) in [(4096, 0), (4096, 4096), (8192, 8192)] {
        file.zero_range(position, len).unwrap();
        file.sync_data().unwrap();
        expected_contents[position as usize..(position + len) as usize].fill(0);
        let mut read_buf = vec![1; 4 * BLOCK_BYTES];
        file.read_at(&mut read_buf, 0).unwrap();
        assert_eq!((&read_buf, file.len().unwrap()), (&expected_contents, 4 * BLOCK_BYTES as u64));
        file.read_at_uncached(&mut read_buf, 0).unwrap();
        assert_eq!(read_buf, expected_contents);
    }
    file.write_at(b"in the middle", 5000).unwrap();

    // A rename replaces the target, and open handles stay valid.
    disk.create("one").unwrap().write_at(b"old", 0).unwrap();
    disk.rename("one.part", "one").unwrap();
    disk.sync_dir().unwrap();
    assert_eq!(disk.list().unwrap(), ["one"]);
    let mut read_buf = [0; 13];
    disk.open("one").unwrap().read_at(&mut read_buf, 5000).unwrap();
    assert_eq!(&read_buf, b"in the middle");
    file.read_at(&mut read_buf, 5000).unwrap();
    assert_eq!(&read_buf, b"in the middle");

    // Recreating a file truncates it, and writing past the end fills the gap with zeros.
    let file = disk.create("one").unwrap();
    assert_eq!(file.len().unwrap(), 0);
    file.write_at(b"x", 9).unwrap();
    let mut read_buf = [1; 10];
    file.read_at(&mut read_buf, 0).unwrap();
    assert_eq!(&read_buf, b"\0\0\0\0\0\0\0\0\0x");
    assert!(disk.available_bytes().unwrap() > 0);
    disk.remove("one").unwrap();
    disk.sync_dir().unwrap();
    assert!(disk.list().unwrap().is_empty());
}

/// Checks that readers see uncached writes, even to ranges that they read before.
fn check_uncached_writes_are_visible(disk: &dyn Disk) {
    let backing_buffer = vec![7u8; 5 * BLOCK_BYTES];
    let alignment_offset = backing_buffer.as_ptr().align_offset(BLOCK_BYTES);
    let aligned_blocks = &backing_buffer[alignment_offset..alignment_offset + 2 * BLOCK_BYTES];
    let reader = disk.create("two").unwrap();
    reader.write_at(&vec![1; 16 * BLOCK_BYTES], 0).unwrap();
    assert_eq!(disk.open_uncached("none").map(drop).map_err(|error| error.kind()), Err(ErrorKind::NotFound));
    let writer = disk.open_uncached("two").unwrap();
    let mut read_buf = vec![0; 16 * BLOCK_BYTES];
    let mut expected_contents = vec![1; 16 * BLOCK_BYTES];
    for first_block in [0, 3, 7, 14] {
        reader.read_at(&mut read_buf, 0).unwrap();
        assert_eq!(read_buf, expected_contents);
        writer.write_at(aligned_blocks, (first_block * BLOCK_BYTES) as u64).unwrap();
        writer.sync_data().unwrap();
        expected_contents[first_block * BLOCK_BYTES..(first_block + 2) * BLOCK_BYTES].fill(7);
    }
    // Unaligned writes also succeed.
    writer.write_at(b"here", 5001).unwrap();
    expected_contents[5001..5005].copy_from_slice(b"here");
    for file in [&reader, &writer] {
        file.read_at(&mut read_buf, 0).unwrap();
        assert_eq!(read_buf, expected_contents);
        file.read_at_uncached(&mut read_buf, 0).unwrap();
        assert_eq!(read_buf, expected_contents);
    }
    // The volume's data files may be written with or without the page cache. Readers must see the writes either way.
    let synced_write_file = disk.open_for_synced_writes("two").unwrap();
    let mut backing_buffer = vec![0u8; 3 * BLOCK_BYTES];
    let aligned_start = backing_buffer.as_ptr().align_offset(BLOCK_BYTES);
    for round in 0..100 {
        let first_block = round * 5 % 14;
        let aligned_blocks = &mut backing_buffer[aligned_start..][..2 * BLOCK_BYTES];
        aligned_blocks.fill(round as u8);
        synced_write_file.write_at(aligned_blocks, (first_block * BLOCK_BYTES) as u64).unwrap();
        synced_write_file.sync_data().unwrap();
        expected_contents[first_block * BLOCK_BYTES..(first_block + 2) * BLOCK_BYTES].fill(round as u8);
        for file in [&reader, &synced_write_file] {
            file.read_at(&mut read_buf, 0).unwrap();
            assert_eq!(read_buf, expected_contents);
            file.read_at_uncached(&mut read_buf, 0).unwrap();
            assert_eq!(read_buf, expected_contents);
        }
    }
    disk.remove("two").unwrap();
}

#[test]
fn sim_disk_conforms() {
    let disk = SimDisk::new(1);
    check_conformance(&disk);
    check_uncached_writes_are_visible(&disk);
}

#[test]
fn real_disk_conforms() {
    let dir = tempfile::tempdir().unwrap();
    let disk = RealDisk::open(dir.path().join("made")).unwrap();
    check_conformance(&disk);
    check_uncached_writes_are_visible(&disk);
}

/// An open handle shows what the device still holds after a file is deleted.
#[test]
fn erased_file_is_overwritten_only_on_request() {
    for (overwrites_deleted, remaining_byte) in [(false, 7), (true, 0)] {
        let dir = tempfile::tempdir().unwrap();
        let disk = RealDisk::open(dir.path()).unwrap().overwriting_deleted(overwrites_deleted);
        let mut bytes = vec![7; 300 * BLOCK_BYTES + 5];
        let file = disk.create("events").unwrap();
        file.write_at(&bytes, 0).unwrap();
        disk.erase("events").unwrap();
        file.read_at(&mut bytes, 0).unwrap();
        assert!(bytes.iter().all(|byte| *byte == remaining_byte));
        assert_eq!(disk.erase("events").map_err(|error| error.kind()), Err(ErrorKind::NotFound));
        check_conformance(&disk);
    }
}

/// Runs the conformance checks on an in-memory file system, which lacks direct I/O on some kernels.
#[test]
fn real_disk_conforms_without_direct_io() {
    let dir =
        if Path::new("/dev/shm").is_dir() { tempfile::tempdir_in("/dev/shm") } else { tempfile::tempdir() };
    let dir = dir.unwrap();
    let disk = RealDisk::open(dir.path()).unwrap();
    check_conformance(&disk);
    check_uncached_writes_are_visible(&disk);
}

#[test]
fn directory_lock_is_exclusive() {
    let dir = tempfile::tempdir().unwrap();
    let lock_holder = RealDisk::open(dir.path()).unwrap();
    let second_open_result = RealDisk::open(dir.path()).map(drop).map_err(|error| error.kind());
    assert_eq!(second_open_result, Err(ErrorKind::WouldBlock));
    drop(lock_holder);
    RealDisk::open(dir.path()).unwrap();
}

#[test]
fn distinguishes_moved_directory_from_missing_file() {
    let dir = tempfile::tempdir().unwrap();
    let (original_dir, moved_dir) = (dir.path().join("home"), dir.path().join("elsewhere"));
    let disk = RealDisk::open(&original_dir).unwrap();
    disk.create("one").unwrap();
    let try_open = |name| {
        disk.open(name).map(drop).map_err(|error| (error.kind(), DirectoryMovedError::is_cause_of(&error)))
    };
    assert_eq!(try_open("two"), Err((ErrorKind::NotFound, false)));
    std::fs::rename(&original_dir, &moved_dir).unwrap();
    assert_eq!(try_open("one"), Err((ErrorKind::NotFound, true)));
    std::fs::create_dir(&original_dir).unwrap();
    assert_eq!(try_open("one"), Err((ErrorKind::NotFound, true)), "the directory was replaced");
    std::fs::remove_dir(&original_dir).unwrap();
    std::fs::rename(&moved_dir, &original_dir).unwrap();
    assert_eq!(try_open("one"), Ok(()));
}
