//! Tests that the scrub finds damage, and that a repaired volume restarts and rebuilds its index cleanly.

use std::sync::Arc;
use std::time::Duration;

use meridian_shard::{CheckpointRepair, FileRetirer, ScrubConfig, Scrubber, extend_dropped_frame_run};
use meridian_storage::index::MemoryKeyValueStore;
use meridian_storage::volume::volume_file_name;
use meridian_storage::{BLOCK_BYTES, Frame, FrameLocation, StateRow};
use meridian_types::{Lane, Offset, Seq, SystemClock, TenantId, Timestamp};

use crate::cleaner::clean_until;
use crate::node::{
    LOCAL_ORIGIN, NodeProcess, STREAM, SimNode, build_publish, local_shard, partition_in_shard, runtime,
};

/// Number of frames: the start of the epoch, and then one per event.
const LOG_LEN: u64 = 31;

async fn wait_until(mut condition: impl AsyncFnMut() -> bool) {
    for _ in 0..6_000 {
        if condition().await {
            return;
        }
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    panic!("timed out");
}

fn run_process<T>(node: &mut SimNode, step: impl AsyncFnOnce(&SimNode, &NodeProcess) -> T) -> T {
    let runtime = runtime();
    let (result, process) = runtime.block_on(async {
        let process = node.start().expect("the disk should work");
        assert!(process.wait_ready().await);
        (step(node, &process).await, process)
    });
    drop(runtime);
    node.shut_down(process);
    result
}

async fn read_frames(process: &NodeProcess, first_seq: u64) -> Vec<Frame> {
    let shard = process.host.get(local_shard(0)).unwrap();
    wait_until(async || shard.progress().applied_seq >= Seq(LOG_LEN)).await;
    let read = |seq| process.host.reader().read_applied_frames(shard.id, Seq(seq), 1).unwrap().remove(0);
    (first_seq..=LOG_LEN).map(read).collect()
}

async fn write_log(process: &NodeProcess) -> Vec<Frame> {
    write_log_with_event_size(process, 5_000).await
}

async fn write_log_with_event_size(process: &NodeProcess, event_bytes: usize) -> Vec<Frame> {
    let shard = process.host.get(local_shard(0)).unwrap();
    for sequence in 0..LOG_LEN as i32 - 1 {
        shard.publish(build_publish(partition_in_shard(0), sequence, 1, event_bytes)).await.unwrap();
    }
    let log = read_frames(process, 1).await;
    process.host.flush_index().await;
    log
}

fn location_of(process: &NodeProcess, seq: u64) -> FrameLocation {
    process.index.frame_location(local_shard(0), Seq(seq)).unwrap().unwrap()
}

fn flip_bit(node: &SimNode, location: FrameLocation, byte: u64) {
    assert!(node.disk.flip_bits(&volume_file_name(location.file_number), location.byte_offset + byte, 1));
}

/// Repairs the range around `seq` from `source`, and returns the number of stored entries.
async fn repair(process: &NodeProcess, seq: Seq, source: &[Frame]) -> u64 {
    let reader = process.host.reader();
    let range = reader.damaged_range(local_shard(0), seq).unwrap().unwrap();
    if reader.unquarantine_range_if_intact(&range) {
        return 0;
    }
    let mut repair = CheckpointRepair::new(reader, range.clone());
    let mut frames = source.iter().filter(|frame| frame.header.last_seq() >= range.first_seq);
    assert!(frames.any(|frame| repair.push(frame.clone()).unwrap()));
    process.host.store_checkpoint_repair(repair).await.unwrap()
}

/// Completes the first scrub, and returns the number of damaged files.
async fn scrub(process: &NodeProcess) -> u64 {
    let config = ScrubConfig { max_bytes_per_second: 1 << 30, interval: Duration::from_secs(3600) };
    let (host, writer) = (process.host.clone(), process.writer.clone());
    tokio::spawn(Scrubber { config, host, writer, clock: Arc::new(SystemClock) }.run());
    let quarantine = process.host.reader().quarantine().clone();
    wait_until(async || quarantine.scrub_status().is_some_and(|status| status.has_completed_pass)).await;
    quarantine.damaged_file_count()
}

fn start_retirer(process: &NodeProcess) {
    let retirer = FileRetirer {
        host: process.host.clone(),
        writer: process.writer.clone(),
        clock: Arc::new(SystemClock),
        voting_shards: Arc::new(|| vec![local_shard(0), local_shard(1)]),
        file_removal_grace_period: Duration::ZERO,
    };
    tokio::spawn(retirer.run(process.recovery.damage.clone()));
}

async fn repair_and_retire(process: &NodeProcess, source: &[Frame]) {
    start_retirer(process);
    let quarantine = process.host.reader().quarantine().clone();
    wait_until(async || {
        if let Some(seq) = quarantine.first_damaged_seq_from(local_shard(0), Seq::ZERO) {
            repair(process, seq, source).await;
        }
        quarantine.damaged_file_count() == 0
    })
    .await;
}

fn assert_restarts_cleanly(node: &mut SimNode, frames: &[Frame]) {
    for is_index_lost in [false, true] {
        if is_index_lost {
            node.kv = Arc::new(MemoryKeyValueStore::new());
        }
        run_process(node, async |_, process| {
            assert!(process.recovery.damage.is_empty(), "{:?}", process.recovery.damage);
            assert!(process.host.all_shards().iter().all(|shard| !shard.progress().is_in_doubt));
            assert_eq!(read_frames(process, frames[0].header.seq.0).await, frames);
        });
    }
}

#[test]
fn intact_volume_passes_and_is_not_read_again_after_a_restart() {
    let mut node = SimNode::new(1);
    for is_first_start in [true, false] {
        run_process(&mut node, async |_, process| {
            if is_first_start {
                write_log(process).await;
            }
            assert_eq!(scrub(process).await, 0);
            assert_eq!(process.host.reader().quarantine().scrubbed_bytes() > 0, is_first_start);
            process.host.flush_index().await;
        });
    }
}

#[test]
fn finds_repairs_and_retires_each_kind_of_damage() {
    for kind in ["payload", "frame header", "file header", "all rounds", "missing file", "newest frame"] {
        let mut node = SimNode::new(2);
        let log = run_process(&mut node, async |node, process| {
            let log = write_log(process).await;
            let location = location_of(process, 15);
            let name = volume_file_name(location.file_number);
            match kind {
                "payload" => flip_bit(node, location, 4_500),
                "frame header" => flip_bit(node, location, 16),
                "file header" => assert!(node.disk.flip_bits(&name, 20, 1)),
                "all rounds" => node.disk.zero_range(&name, BLOCK_BYTES as u64, 15 * BLOCK_BYTES as u64),
                "missing file" => assert!(node.disk.lose_file(&name)),
                _ => flip_bit(node, location_of(process, LOG_LEN), 200),
            }
            assert_eq!(scrub(process).await, 1, "{kind}");
            repair_and_retire(process, &log).await;
            log
        });
        assert_restarts_cleanly(&mut node, &log);
    }
}

#[test]
fn compaction_reports_damage_in_a_live_payload_that_its_scan_skipped() {
    let mut node = SimNode { file_bytes: 2 << 20, ..SimNode::new(6) };
    let log = run_process(&mut node, async |node, process| {
        let log = write_log_with_event_size(process, 300_000).await;
        assert_eq!(location_of(process, 2).file_number, location_of(process, 5).file_number);
        flip_bit(node, location_of(process, 5), 100_000);
        let lane = Lane { stream: STREAM, partition: partition_in_shard(0), origin: LOCAL_ORIGIN };
        process.index.trim(lane, Offset(2), Timestamp(1)).unwrap();
        let is_reported =
            |process: &NodeProcess| process.host.reader().quarantine().damaged_file_count() == 1;
        clean_until(process, Arc::new(|_| None), is_reported).await;
        repair_and_retire(process, &log).await;
        log
    });
    assert_restarts_cleanly(&mut node, &log[3..]);
}

#[test]
fn keeps_a_file_whose_frame_has_no_other_copy() {
    run_process(&mut SimNode::new(3), async |node, process| {
        write_log(process).await;
        let location = location_of(process, 15);
        flip_bit(node, location, 16);
        assert_eq!(scrub(process).await, 1);
        start_retirer(process);
        let reader = process.host.reader();
        wait_until(async || reader.quarantine().damaged_and_repaired_counts(local_shard(0)) == (1, 0)).await;
        tokio::time::sleep(Duration::from_millis(300)).await;
        assert!(node.disk.contents(&volume_file_name(location.file_number)).is_some());
        assert!(reader.read_applied_frames(local_shard(0), Seq(15), 1).is_err());
    });
}

#[test]
fn rebuilds_checkpoints_but_never_drops_live_events() {
    let mut node = SimNode::new(4);
    let log = run_process(&mut node, async |node, process| {
        let log = write_log(process).await;
        let source_without_first = |count: usize| {
            let mut run = extend_dropped_frame_run(None, &log[0]);
            for frame in &log[1..count] {
                run = extend_dropped_frame_run(Some(run), frame);
            }
            [vec![run.to_checkpoint()], log[count..].to_vec()].concat()
        };
        flip_bit(node, location_of(process, 12), 16);
        assert_eq!(repair(process, Seq(12), &source_without_first(14)).await, 0, "the events are live here");
        let lane = Lane { stream: STREAM, partition: partition_in_shard(0), origin: LOCAL_ORIGIN };
        process.index.trim(lane, Offset(19), Timestamp(1)).unwrap();
        // First a dead frame is replaced. Then the checkpoint is, from frames, a shorter and a longer checkpoint.
        for (dropped_count, last_seq) in [(14, 14), (1, 14), (13, 14), (18, 18)] {
            assert_eq!(repair(process, Seq(12), &source_without_first(dropped_count)).await, 1);
            assert_eq!(
                process.index.entry_bounds(local_shard(0), Seq(13)).unwrap(),
                (Seq(12), Seq(last_seq))
            );
            flip_bit(node, location_of(process, 12), 16);
        }
        scrub(process).await;
        repair_and_retire(process, &log).await;
        log
    });
    assert_restarts_cleanly(&mut node, &log[20..]);
}

#[test]
fn live_state_rows_survive_repair_and_retirement() {
    let rows = [1_u8, 2].map(|key| StateRow { key: vec![0xf0, key].into(), value: vec![key; 50].into() });
    let mut node = SimNode::new(5);
    let log = run_process(&mut node, async |node, process| {
        let shard = process.host.get(local_shard(0)).unwrap();
        for row in rows.chunks(1) {
            shard.store_state_rows(TenantId::DEFAULT, StateRow::encode_all(row)).await.unwrap();
        }
        let log = write_log(process).await;
        flip_bit(node, location_of(process, 2), 16);
        let checkpoint = extend_dropped_frame_run(None, &log[1]).to_checkpoint();
        let compacted_log = [vec![checkpoint], log[2..].to_vec()].concat();
        assert_eq!(repair(process, Seq(2), &compacted_log).await, 0, "the row is live here");
        assert_eq!(scrub(process).await, 1);
        repair_and_retire(process, &log).await;
        log
    });
    assert_restarts_cleanly(&mut node, &log[1..]);
    run_process(&mut node, async |_, process| {
        read_frames(process, LOG_LEN).await;
        assert_eq!(process.index.state_rows(local_shard(0), &[0xf0], None, 10).unwrap(), rows);
    });
}
