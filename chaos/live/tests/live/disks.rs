//! Tests two fault-injection file systems through real mounts: `PowerLossFs`, which simulates a power loss, and
//! `SizeLimitedDisk`, which is small enough to fill.

use std::fs::{self, File, OpenOptions};
use std::io::{ErrorKind, Read as _, Write as _};
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _};
use std::path::Path;
use std::time::{Duration, Instant};

use meridian_chaos_live::disk::{BlockedSyncOutcome, PowerLossFs, PowerLossMode, SizeLimitedDisk};
use meridian_chaos_live::{HostLock, print_uncaptured_line, unwrap_or_skip};

const O_DIRECT: i32 = 0o40000;
const O_DSYNC: i32 = 0o10000;

/// Mounts a file system that simulates power loss.
///
/// Callers must destructure the tuple. The bindings then drop in reverse order, which unmounts the file system before
/// its directory is removed.
fn mount_power_loss_fs(test_name: &str) -> Option<(HostLock, tempfile::TempDir, PowerLossFs)> {
    let lock = unwrap_or_skip(test_name, HostLock::acquire())?;
    let dir = tempfile::tempdir().unwrap();
    let power_loss_fs = PowerLossFs::mount(&dir.path().join("backing"), &dir.path().join("mount"));
    let power_loss_fs = unwrap_or_skip(test_name, power_loss_fs)?;
    Some((lock, dir, power_loss_fs))
}

fn sync_dir(path: &Path) {
    File::open(path).unwrap().sync_all().unwrap();
}

#[test]
fn power_loss_keeps_only_synced_data() {
    let Some((_lock, dir, disk)) = mount_power_loss_fs("power_loss_keeps_only_synced_data") else { return };
    let (path, backing_path) = (disk.path().join("file"), dir.path().join("backing/file"));
    let file = OpenOptions::new().read(true).write(true).create(true).truncate(true).open(&path).unwrap();
    sync_dir(disk.path());
    file.write_all_at(b"synced", 0).unwrap();
    file.sync_data().unwrap();
    file.write_all_at(b"not synced", 3000).unwrap();
    file.write_all_at(&[7; 10_000], 100_000).unwrap();
    assert_eq!(file.metadata().unwrap().len(), 110_000);
    let mut buffer = [0; 10];
    file.read_exact_at(&mut buffer, 3000).unwrap();
    assert_eq!(&buffer, b"not synced");
    let direct_io_file = OpenOptions::new().read(true).custom_flags(O_DIRECT).open(&path).unwrap();
    let mut block = vec![0; 4096];
    direct_io_file.read_exact_at(&mut block, 0).unwrap();
    assert_eq!(&block[3000..3010], b"not synced", "a direct read sees it too");
    assert_eq!(fs::read(&backing_path).unwrap(), b"synced", "and the disk does not");
    assert!(disk.unsynced_bytes("") > 10_000);
    drop((file, direct_io_file));

    disk.lose_power(PowerLossMode::AllUnsyncedData).unwrap();
    assert_eq!(fs::read(&path).unwrap(), b"synced");
    assert_eq!(disk.unsynced_bytes(""), 0);

    // O_DSYNC writes are durable without an explicit sync.
    let mut dsync_file = OpenOptions::new().append(true).custom_flags(O_DSYNC).open(&path).unwrap();
    dsync_file.write_all(b" at once").unwrap();
    drop(dsync_file);
    disk.lose_power(PowerLossMode::AllUnsyncedData).unwrap();
    assert_eq!(fs::read(&path).unwrap(), b"synced at once");
}

#[test]
fn file_names_are_durable_only_after_directory_sync() {
    let Some((_lock, _dir, disk)) = mount_power_loss_fs("file_names_are_durable_only_after_directory_sync")
    else {
        return;
    };
    let path_of = |name: &str| disk.path().join(name);
    fs::create_dir(path_of("d")).unwrap();
    sync_dir(disk.path());
    let write_and_sync = |name: &str, text: &str| {
        let mut file = File::create(path_of(name)).unwrap();
        file.write_all(text.as_bytes()).unwrap();
        file.sync_all().unwrap();
    };
    write_and_sync("d/kept", "old");
    sync_dir(&path_of("d"));
    write_and_sync("d/new", "new");
    fs::rename(path_of("d/new"), path_of("d/kept")).unwrap();
    write_and_sync("d/lost", "its bytes were synced, its name was not");
    let mut open_file = File::open(path_of("d/kept")).unwrap();
    fs::remove_file(path_of("d/kept")).unwrap();
    let mut text = String::new();
    open_file.read_to_string(&mut text).unwrap();
    assert_eq!(text, "new", "who has a removed file open reads on");
    drop(open_file);
    disk.lose_power(PowerLossMode::AllUnsyncedData).unwrap();
    assert_eq!(fs::read_to_string(path_of("d/kept")).unwrap(), "old");
    assert_eq!(fs::read_dir(path_of("d")).unwrap().count(), 1);
}

#[test]
fn syncs_can_fail_slow_down_and_block() {
    let Some((_lock, _dir, disk)) = mount_power_loss_fs("syncs_can_fail_slow_down_and_block") else { return };
    let path = disk.path().join("volume-1");
    let file = File::create(&path).unwrap();
    sync_dir(disk.path());
    file.write_all_at(b"one", 0).unwrap();
    disk.fail_syncs("volume", 1);
    let error = file.sync_data().unwrap_err();
    assert_eq!((error.raw_os_error(), disk.injected_sync_failure_count()), (Some(5), 1));
    file.sync_data().unwrap();
    file.write_all_at(b"two", 4096).unwrap();
    file.sync_data().unwrap();

    disk.set_sync_delay(Some(("volume", Duration::from_millis(200))));
    let started = Instant::now();
    file.sync_data().unwrap();
    assert!(started.elapsed() >= Duration::from_millis(200));
    disk.set_sync_delay(None);

    disk.block_syncs("volume");
    file.write_all_at(b"three", 8192).unwrap();
    let blocked_sync_thread = std::thread::spawn({
        let file = file.try_clone().unwrap();
        move || file.sync_data()
    });
    let deadline = Instant::now() + Duration::from_secs(5);
    while disk.blocked_sync_count() == 0 && Instant::now() < deadline {
        std::thread::sleep(Duration::from_millis(5));
    }
    assert_eq!(disk.blocked_sync_count(), 1);
    assert_eq!(fs::metadata(&path).unwrap().len(), 8197, "other operations still work");
    disk.release_syncs(BlockedSyncOutcome::SucceedWithoutSync);
    blocked_sync_thread.join().unwrap().unwrap();
    drop(file);
    disk.lose_power(PowerLossMode::AllUnsyncedData).unwrap();
    let content = fs::read(&path).unwrap();
    assert_eq!((content.len(), &content[..3], &content[4096..]), (4099, &[0; 3][..], &b"two"[..]));
}

#[test]
fn small_disk_fills_and_frees() {
    let Some(_lock) = unwrap_or_skip("small_disk_fills_and_frees", HostLock::acquire()) else { return };
    let dir = tempfile::tempdir().unwrap();
    let result = SizeLimitedDisk::create(dir.path(), &dir.path().join("mount"), 32);
    let Some(disk) = unwrap_or_skip("small_disk_fills_and_frees", result) else { return };
    disk.fill_until_bytes_free(1 << 20).unwrap();
    let error = fs::write(disk.path().join("more"), vec![1; 4 << 20]).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::StorageFull);
    fs::remove_file(disk.path().join("more")).unwrap();
    disk.remove_filler_file().unwrap();
    fs::write(disk.path().join("more"), vec![1; 4 << 20]).unwrap();
    print_uncaptured_line(&format!(
        "small disk: {} of 32 MiB are free in the end",
        disk.free_bytes().unwrap() >> 20
    ));
}
