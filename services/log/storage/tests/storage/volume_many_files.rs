//! Tests a volume with more files than the process's descriptor limit.

use std::path::Path;
use std::process::Command;
use std::sync::Arc;

use crate::common::{VolumeModel, shard};
use meridian_storage::{Disk, DiskIdentity, RealDisk, Volume, VolumeConfig, VolumeEntry};
use meridian_types::{ClusterUuid, LogEpoch, NodeId, Seq};
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use uuid::Uuid;

/// Environment variable that tells the test that it is already running in its own child process.
const CHILD_PROCESS_ENV_VAR: &str = "MERIDIAN_TEST_ISOLATED";
const CONFIG: VolumeConfig = VolumeConfig {
    file_bytes: 8 * 4096,
    max_round_bytes: 16 * 1024,
    spare_file_count: 1,
    disk_reserve_bytes: 0,
};
/// Enough descriptors for the harness and one volume, but far fewer than the number of files.
const FD_LIMIT: u64 = 64;
const FILE_COUNT: u64 = 3 * FD_LIMIT;

#[test]
fn is_written_opened_and_read() {
    // The descriptor limit applies to the whole process, so the test runs in a child process.
    if std::env::var_os(CHILD_PROCESS_ENV_VAR).is_none() {
        let output = Command::new(std::env::current_exe().unwrap())
            .args(["--exact", "volume_many_files::is_written_opened_and_read"])
            .env(CHILD_PROCESS_ENV_VAR, "1")
            .output()
            .unwrap();
        let child_stdout = String::from_utf8_lossy(&output.stdout);
        assert!(
            child_stdout.contains("ok. 1 passed"),
            "{child_stdout}{}",
            String::from_utf8_lossy(&output.stderr)
        );
        return;
    }
    let (_, hard_limit) = getrlimit(Resource::RLIMIT_NOFILE).unwrap();
    setrlimit(Resource::RLIMIT_NOFILE, FD_LIMIT, hard_limit).unwrap();
    // Prefer tmpfs, since hundreds of real syncs would add nothing to this test.
    let tmpfs = Path::new("/dev/shm");
    let dir = if tmpfs.is_dir() { tempfile::tempdir_in(tmpfs) } else { tempfile::tempdir() }.unwrap();
    let disk: Arc<dyn Disk> = Arc::new(RealDisk::open(dir.path()).unwrap());
    DiskIdentity::format_disk(&*disk, ClusterUuid(Uuid::from_u128(7)), NodeId(1)).unwrap();
    let mut model = VolumeModel::default();
    let (mut volume, _) = Volume::open(disk.clone(), CONFIG, &|_| Seq::ZERO).unwrap();
    for _ in 0..FILE_COUNT {
        let entries = [VolumeEntry::Frame(model.next_frame(shard(0), LogEpoch(1), vec![7; 15 * 1024]))];
        let locations = volume.write_round(&entries).unwrap();
        model.apply(&entries, Some(&locations));
    }
    for (frame, location) in &model.shards[&shard(0)] {
        assert_eq!(volume.reader().read(location.unwrap()).unwrap(), *frame);
    }
    drop(volume);
    for _ in 0..2 {
        let (volume, recovered) = Volume::open(disk.clone(), CONFIG, &|_| Seq::ZERO).unwrap();
        assert_eq!(model.first_difference(&recovered, &volume.reader(), &|_| Seq::ZERO), None);
    }
    let volume_file_count = disk.list().unwrap().into_iter().filter(|name| name.ends_with(".rounds")).count();
    assert!(volume_file_count as u64 >= FILE_COUNT, "{volume_file_count} files");
}
