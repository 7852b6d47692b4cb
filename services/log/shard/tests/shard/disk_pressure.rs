//! Tests a full disk: publishing resumes after events are deleted, even with no free space at all, and the drop-oldest
//! policy frees space for new events.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use crate::cleaner::clean_until;
use crate::node::{LOCAL_ORIGIN, NodeProcess, STREAM, SimNode, build_publish, partition_in_shard, runtime};
use crate::retention_holds::tiered_until;
use meridian_shard::{
    CleanerConfig, DiskFullPolicy, EarlyDeletion, LaneCompaction, LaneRetention, RetentionLookup,
    ShardPublishRequest,
};
use meridian_storage::Disk as _;
use meridian_types::{Lane, Offset, Partition, Seq, StreamId, Timestamp};

const FILE: u64 = 64 << 10;
/// Size of the disk reserve. It consists of six preallocated files, each half the size of a volume file, and
/// unallocated space the size of one volume file.
const RESERVE_BYTES: u64 = 4 * FILE;
/// A stream without a retention limit.
const ARCHIVE_STREAM: StreamId = StreamId(2);
const FAST_CLEANER_CONFIG: CleanerConfig = CleanerConfig {
    lane_scan_interval: Duration::from_millis(10),
    max_dead_data_age: Duration::from_secs(3600),
    file_removal_grace_period: Duration::from_millis(10),
};
const WAIT_TIMEOUT: Duration = Duration::from_secs(30);

fn lane(stream: StreamId, partition: Partition) -> Lane {
    Lane { stream, partition, origin: LOCAL_ORIGIN }
}

/// Returns a lane's start and end offsets.
fn lane_bounds(process: &NodeProcess, lane: Lane) -> (Offset, Offset) {
    let state = process.host.reader().lane_state(lane).expect("an index").expect("a lane");
    (state.start_offset, state.end_offset)
}

/// Publishes a two-event batch to a lane, and waits until it is stored.
async fn publish_and_wait(process: &NodeProcess, lane: Lane, batch_index: i32) {
    let shard =
        process.host.local_shard(lane.stream, lane.partition).expect("the local shard should be open");
    let batch = ShardPublishRequest {
        stream: lane.stream,
        ..build_publish(lane.partition, batch_index * 2, 2, 1_000)
    };
    tokio::time::timeout(WAIT_TIMEOUT, shard.publish(batch)).await.expect("in time").expect("an ack");
}

async fn wait_until(description: &str, condition: impl Fn() -> bool) {
    let poll_future = async {
        while !condition() {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    };
    tokio::time::timeout(WAIT_TIMEOUT, poll_future)
        .await
        .unwrap_or_else(|_| panic!("timed out waiting until {description}"));
}

/// Publishes until the disk is full, and returns the number of batches.
async fn fill_disk(process: &NodeProcess, lane: Lane) -> i32 {
    let mut batch_index = 0;
    while !process.host.is_disk_full() {
        // A publish blocks while the disk is full, so stop waiting at that point. The abandoned batch may be stored
        // later, and a retry of that batch is then a duplicate.
        tokio::select! {
            () = publish_and_wait(process, lane, batch_index) => batch_index += 1,
            () = wait_until("it is full", || process.host.is_disk_full()) => {}
        }
    }
    batch_index
}

/// Returns a retention of one year for `STREAM`, and no limit for other streams.
fn one_year_retention() -> RetentionLookup {
    let one_year = Duration::from_secs(365 * 24 * 3600);
    Arc::new(move |stream| {
        Some(LaneRetention { max_age: (stream == STREAM).then_some(one_year), ..LaneRetention::default() })
    })
}

fn start_with_capacity(node: &mut SimNode, capacity_bytes: u64) -> NodeProcess {
    node.reserve_bytes = RESERVE_BYTES;
    node.disk.set_capacity(capacity_bytes);
    node.start().expect("the disk should work")
}

#[test]
fn drops_oldest_events_but_not_from_streams_without_retention() {
    const BATCH_COUNT: i32 = 300;
    let mut node = SimNode::new(21);
    let runtime = runtime();
    let process = runtime.block_on(async {
        let process = start_with_capacity(&mut node, 20 * FILE);
        assert!(process.wait_ready().await);
        let (host, early_dropped_events) = (process.host.clone(), Arc::new(AtomicU64::new(0)));
        let cleaner_task = tokio::spawn({
            let early_dropped_events = early_dropped_events.clone();
            let on_report = move |report: meridian_shard::CleanupReport| {
                assert!(
                    report.early_deletions.iter().all(|early_drop| early_drop.lane.stream
                        == STREAM
                        && early_drop.first_event_received_at <= early_drop.last_event_received_at)
                );
                early_dropped_events
                    .fetch_add(report.early_deletions.iter().map(EarlyDeletion::event_count).sum(), Ordering::Relaxed);
            };
            let policy = DiskFullPolicy::DropOldest(Arc::new(|_| None));
            async move { host.run_cleaner(FAST_CLEANER_CONFIG, one_year_retention(), policy, on_report).await }
        });
        let lanes = [0, 1].map(|shard| lane(STREAM, partition_in_shard(shard)));
        let archive_lane = lane(ARCHIVE_STREAM, partition_in_shard(0));
        for batch_index in 0..BATCH_COUNT {
            // Wait for space before publishing, as the gateway does.
            wait_until("there is room", || !process.host.is_disk_full()).await;
            for lane in lanes {
                publish_and_wait(&process, lane, batch_index).await;
            }
            if batch_index % 10 == 0 {
                publish_and_wait(&process, archive_lane, batch_index / 10).await;
            }
        }
        let count_deleted_events = || lanes.map(|lane| lane_bounds(&process, lane).0.0).iter().sum::<u64>();
        wait_until("all that went is counted", || {
            early_dropped_events.load(Ordering::Relaxed) == count_deleted_events()
        })
        .await;
        cleaner_task.abort();
        assert_eq!(lane_bounds(&process, archive_lane), (Offset::ZERO, Offset(BATCH_COUNT as u64 / 5)));
        let [(first_start, end), (second_start, _)] = lanes.map(|lane| lane_bounds(&process, lane));
        assert_eq!(end, Offset(2 * BATCH_COUNT as u64), "all were taken");
        assert!(
            first_start > Offset(BATCH_COUNT as u64 / 2) && first_start < end,
            "twice as much came as there is room for: {first_start}"
        );
        assert!(
            first_start.0.abs_diff(second_start.0) < 60,
            "{first_start} and {second_start}: the oldest go, of whichever lane"
        );
        process
    });
    drop(runtime);
    node.shut_down(process);
}

#[test]
fn does_not_drop_unmirrored_events_early() {
    let mut node = SimNode::new(22);
    let runtime = runtime();
    let process = runtime.block_on(async {
        let process = start_with_capacity(&mut node, 24 * FILE);
        assert!(process.wait_ready().await);
        let (host, mirrored_seq) = (process.host.clone(), Arc::new(AtomicU64::new(0)));
        let cleaner_task = tokio::spawn({
            let mirrored_seq = mirrored_seq.clone();
            let policy = DiskFullPolicy::DropOldest(Arc::new(move |_| {
                Some(Seq(mirrored_seq.load(Ordering::Relaxed)))
            }));
            async move { host.run_cleaner(FAST_CLEANER_CONFIG, one_year_retention(), policy, |_| {}).await }
        });
        let lane = lane(STREAM, partition_in_shard(0));
        let stored_batches = fill_disk(&process, lane).await;
        tokio::time::sleep(10 * FAST_CLEANER_CONFIG.lane_scan_interval).await;
        assert!(process.host.is_disk_full());
        assert_eq!(lane_bounds(&process, lane).0, Offset::ZERO);

        mirrored_seq.store(u64::MAX, Ordering::Relaxed);
        wait_until("there is room again", || !process.host.is_disk_full()).await;
        publish_and_wait(&process, lane, stored_batches).await;
        assert!(lane_bounds(&process, lane).0 > Offset::ZERO);
        cleaner_task.abort();
        process
    });
    drop(runtime);
    node.shut_down(process);
}

/// Another application has used all free disk space. The node must recover, even though compaction needs space to
/// rewrite live frames before it can free any.
#[test]
fn completely_full_disk_recovers_after_trim() {
    let mut node = SimNode::new(23);
    let runtime = runtime();
    let process = runtime.block_on(async {
        let process = start_with_capacity(&mut node, u64::MAX);
        assert!(process.wait_ready().await);
        let lane = lane(STREAM, partition_in_shard(0));
        for batch_index in 0..600 {
            publish_and_wait(&process, lane, batch_index).await;
        }
        node.disk.set_capacity(node.disk.used_bytes());
        // The gateway would stop publishing once the disk is reported full. This test keeps publishing until the last
        // volume file is full too.
        let stored_batches = AtomicU64::new(600);
        let publish_future = async {
            loop {
                publish_and_wait(&process, lane, stored_batches.load(Ordering::Relaxed) as i32).await;
                stored_batches.fetch_add(1, Ordering::Relaxed);
            }
        };
        let wait_future = async {
            wait_until("it is full", || process.host.is_disk_full()).await;
            let batch_count_when_full = stored_batches.load(Ordering::Relaxed);
            let (host, retained_bytes) = (process.host.clone(), 20_000);
            let retention: RetentionLookup = Arc::new(move |_| {
                Some(LaneRetention { max_retained_bytes: Some(retained_bytes), ..LaneRetention::default() })
            });
            let cleaner_task = tokio::spawn(async move {
                host.run_cleaner(FAST_CLEANER_CONFIG, retention, DiskFullPolicy::Reject, |_| {}).await
            });
            wait_until("publishing resumes", || {
                stored_batches.load(Ordering::Relaxed) > batch_count_when_full + 20
            })
            .await;
            wait_until("there is room again", || !process.host.is_disk_full()).await;
            cleaner_task.abort();
        };
        tokio::select! {
            () = publish_future => {}
            () = wait_future => {}
        }
        process
    });
    drop(runtime);
    node.shut_down(process);
}

/// The test ends during the first grace period, so it counts the files of a single pass.
#[test]
fn short_scan_interval_does_not_limit_compaction_when_space_is_low() {
    const CONFIG: CleanerConfig = CleanerConfig {
        lane_scan_interval: Duration::from_micros(1),
        file_removal_grace_period: Duration::from_secs(3600),
        ..FAST_CLEANER_CONFIG
    };
    let mut node = SimNode::new(24);
    let runtime = runtime();
    let process = runtime.block_on(async {
        let process = start_with_capacity(&mut node, u64::MAX);
        assert!(process.wait_ready().await);
        for batch_index in 0..600 {
            publish_and_wait(&process, lane(STREAM, partition_in_shard(0)), batch_index).await;
        }
        node.disk.set_capacity(node.disk.used_bytes() + 3 * FILE);
        let (host, compacted_files) = (process.host.clone(), Arc::new(AtomicU64::new(0)));
        let cleaner_task = tokio::spawn({
            let retention: RetentionLookup = Arc::new(|_| {
                Some(LaneRetention { max_retained_bytes: Some(20_000), ..LaneRetention::default() })
            });
            let compacted_files = compacted_files.clone();
            let on_report = move |report: meridian_shard::CleanupReport| {
                compacted_files.fetch_add(report.compacted_file_count, Ordering::Relaxed);
            };
            async move { host.run_cleaner(CONFIG, retention, DiskFullPolicy::Reject, on_report).await }
        });
        wait_until("ten files are compacted", || compacted_files.load(Ordering::Relaxed) >= 10).await;
        cleaner_task.abort();
        process
    });
    drop(runtime);
    node.shut_down(process);
}

#[test]
fn full_disk_evicts_uploaded_events_instead_of_dropping_older_ones() {
    for policy in [DiskFullPolicy::Reject, DiskFullPolicy::DropOldest(Arc::new(|_| None))] {
        let (mut node, runtime) = (SimNode::new(23), runtime());
        let process = runtime.block_on(async {
            let process = start_with_capacity(&mut node, 32 * FILE);
            assert!(process.wait_ready().await);
            let [older, tiered] = [STREAM, ARCHIVE_STREAM].map(|stream| lane(stream, partition_in_shard(0)));
            for batch_index in 0..40 {
                publish_and_wait(&process, older, batch_index).await;
            }
            let batch_count = fill_disk(&process, tiered).await;
            let retention: RetentionLookup = Arc::new(move |stream| match stream {
                ARCHIVE_STREAM => Some(tiered_until(tiered, 2 * batch_count as u64, Default::default())),
                _ => one_year_retention()(stream),
            });
            let evicted_events = AtomicU64::new(0);
            let cleaner = process.host.run_cleaner(FAST_CLEANER_CONFIG, retention, policy, |report| {
                assert_eq!((report.deleted_events, report.early_deletions), (0, Vec::new()));
                evicted_events.fetch_add(report.evicted_events, Ordering::Relaxed);
            });
            tokio::select! {
                () = cleaner => panic!("the cleaner has stopped"),
                () = wait_until("there is room", || !process.host.is_disk_full()) => {}
            }
            assert!(evicted_events.into_inner() > 0);
            assert_eq!(lane_bounds(&process, older).0, Offset::ZERO);
            process
        });
        drop(runtime);
        node.shut_down(process);
    }
}

#[test]
fn log_compaction_frees_a_full_disk_before_the_grace_period_ends() {
    const CONFIG: CleanerConfig =
        CleanerConfig { file_removal_grace_period: WAIT_TIMEOUT, ..FAST_CLEANER_CONFIG };
    let (mut node, runtime) = (SimNode::new(25), runtime());
    let process = runtime.block_on(async {
        let process = start_with_capacity(&mut node, 24 * FILE);
        assert!(process.wait_ready().await);
        let lane = lane(STREAM, partition_in_shard(0));
        // A background thread detects the full disk. Wait for it, or the publishes could use up the last file first.
        let is_spare_file = |name: &String| name.starts_with("stock-") && !name.contains(".part");
        let has_spare_file = || node.disk.list().expect("a disk").iter().any(is_spare_file);
        let mut batch_index = 0;
        while !process.host.is_disk_full() {
            publish_and_wait(&process, lane, batch_index).await;
            batch_index += 1;
            wait_until("the pool has tried to refill", || process.host.is_disk_full() || has_spare_file())
                .await;
        }
        let (_, before) = lane_bounds(&process, lane);
        let survivors = (0..before.0).step_by(100).collect();
        let compaction = LaneCompaction { lane, before, survivors, untouched: Vec::new() };
        process.host.compact_lanes(vec![compaction]).await.expect("the last file has room");
        let cleaner = process.host.run_cleaner(CONFIG, one_year_retention(), DiskFullPolicy::Reject, |_| {});
        let has_room = || !process.host.is_disk_full() && process.host.stored_bytes() < 8 * FILE;
        tokio::select! {
            () = cleaner => panic!("the cleaner has stopped"),
            () = wait_until("there is room", has_room) => {}
        }
        process
    });
    drop(runtime);
    node.shut_down(process);
}

#[test]
fn removed_file_has_no_dead_bytes() {
    let (mut node, runtime) = (SimNode::new(26), runtime());
    let process = runtime.block_on(async {
        let process = start_with_capacity(&mut node, u64::MAX);
        assert!(process.wait_ready().await);
        process.index.record_dead_bytes([(1_000, FILE)].into(), Timestamp(1)).expect("an index");
        assert_eq!(process.host.volume_usage().dead_bytes, 0);
        clean_until(&process, one_year_retention(), |process| process.index.dead_bytes_by_file().is_empty())
            .await;
        process
    });
    drop(runtime);
    node.shut_down(process);
}

#[test]
fn retention_continues_during_a_grace_period() {
    const CONFIG: CleanerConfig =
        CleanerConfig { file_removal_grace_period: Duration::from_secs(3600), ..FAST_CLEANER_CONFIG };
    let (mut node, runtime) = (SimNode::new(27), runtime());
    let process = runtime.block_on(async {
        let process = start_with_capacity(&mut node, u64::MAX);
        assert!(process.wait_ready().await);
        let retention: RetentionLookup =
            Arc::new(|_| Some(LaneRetention { max_retained_bytes: Some(1), ..LaneRetention::default() }));
        let compacted_files = AtomicU64::new(0);
        let cleaner = process.host.run_cleaner(CONFIG, retention, DiskFullPolicy::Reject, |report| {
            compacted_files.fetch_add(report.compacted_file_count, Ordering::Relaxed);
        });
        let publisher = async {
            let lane = lane(STREAM, partition_in_shard(0));
            for batch_index in 0..100 {
                publish_and_wait(&process, lane, batch_index).await;
            }
            wait_until("two files are compacted", || compacted_files.load(Ordering::Relaxed) >= 2).await;
            publish_and_wait(&process, lane, 100).await;
            wait_until("a later pass has run", || lane_bounds(&process, lane).0 >= Offset(200)).await;
        };
        tokio::select! {
            () = cleaner => panic!("the cleaner has stopped"),
            () = publisher => {}
        }
        process
    });
    drop(runtime);
    node.shut_down(process);
}

#[test]
fn backlog_of_files_is_reclaimed_without_a_rest() {
    const INTERVAL: Duration = Duration::from_secs(3600);
    // All files must be due at once. One that holds fewer frames than the average would otherwise wait for three passes.
    const CONFIG: CleanerConfig = CleanerConfig {
        lane_scan_interval: INTERVAL,
        max_dead_data_age: Duration::ZERO,
        ..FAST_CLEANER_CONFIG
    };
    let (mut node, runtime) = (SimNode::new(28), runtime());
    let process = runtime.block_on(async {
        let process = start_with_capacity(&mut node, u64::MAX);
        assert!(process.wait_ready().await);
        let mut batch_index = 0;
        while process.host.stored_bytes() < 16 * FILE {
            publish_and_wait(&process, lane(STREAM, partition_in_shard(0)), batch_index).await;
            batch_index += 1;
        }
        process
    });
    let paused = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build();
    paused.expect("a runtime").block_on(async {
        let retention: RetentionLookup =
            Arc::new(|_| Some(LaneRetention { max_retained_bytes: Some(1), ..LaneRetention::default() }));
        let (count_tx, mut count_rx) = tokio::sync::watch::channel(0);
        let cleaner = process.host.run_cleaner(CONFIG, retention, DiskFullPolicy::Reject, |report| {
            count_tx.send_modify(|count| *count += report.compacted_file_count);
        });
        let observer = async {
            count_rx.wait_for(|count| *count >= 1).await.expect("a cleaner");
            // Use up the time limit of this pass.
            tokio::time::advance(2 * INTERVAL).await;
            let limit_reached_at = tokio::time::Instant::now();
            count_rx.wait_for(|count| *count >= 12).await.expect("a cleaner");
            assert!(limit_reached_at.elapsed() < INTERVAL, "the cleaner rested");
        };
        tokio::select! {
            () = cleaner => panic!("the cleaner has stopped"),
            () = observer => {}
        }
    });
    drop(runtime);
    node.shut_down(process);
}
