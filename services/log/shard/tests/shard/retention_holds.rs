//! Tests that expired events and replaced state are retained until other regions have mirrored them, whereas explicit trimming does not
//! wait.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use crate::cleaner::{catch_up_mirror, clean_until};
use crate::node::{
    LOCAL_ORIGIN, NodeProcess, STREAM, SimNode, build_publish, local_shard, partition_in_shard, runtime,
};
use meridian_shard::{CleanerConfig, DiskFullPolicy, LaneEviction, LaneRetention, RetentionLookup};
use meridian_storage::StateRow;
use meridian_storage::index::DeadBytes;
use meridian_types::settings::TieringPolicy;
use meridian_types::{Cursor, Hlc, Lane, Offset, Origin, RegionId, Seq, TenantId};

const FAST_CLEANER_CONFIG: CleanerConfig = CleanerConfig {
    lane_scan_interval: Duration::from_millis(10),
    max_dead_data_age: Duration::ZERO,
    file_removal_grace_period: Duration::from_millis(10),
};

/// Runs the cleaner until the lane's start offset is `expected_start`, then lets the cleaner run ten more passes.
async fn clean_until_lane_start(process: &NodeProcess, retention: LaneRetention, expected_start: Offset) {
    let (lane, host) = (
        Lane { stream: STREAM, partition: partition_in_shard(0), origin: LOCAL_ORIGIN },
        process.host.clone(),
    );
    let retention: RetentionLookup = Arc::new(move |_| Some(retention.clone()));
    let pass_count = Arc::new(AtomicU64::new(0));
    let pass_counter = pass_count.clone();
    let on_report = move |_| _ = pass_counter.fetch_add(1, Ordering::Relaxed);
    let cleaner_task = tokio::spawn(async move {
        host.run_cleaner(FAST_CLEANER_CONFIG, retention, DiskFullPolicy::Reject, on_report).await
    });
    let mut reached_at_pass = None;
    for _ in 0..2_000 {
        let start_offset =
            process.host.reader().lane_state(lane).expect("an index").expect("a lane").start_offset;
        assert!(start_offset <= expected_start, "{start_offset} is gone, and {expected_start} was to stay");
        let pass_count = pass_count.load(Ordering::Relaxed);
        if start_offset == expected_start && pass_count >= *reached_at_pass.get_or_insert(pass_count) + 10 {
            cleaner_task.abort();
            return;
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    panic!("the lane does not begin at {expected_start}");
}

#[test]
fn retention_waits_for_other_regions_and_trimming_does_not() {
    let mut node = SimNode::new(5);
    let runtime = runtime();
    let process = runtime.block_on(async {
        let process = node.start().expect("the disk should work");
        assert!(process.wait_ready().await);
        let shard =
            process.host.local_shard(STREAM, partition_in_shard(0)).expect("the local shard should be open");
        for batch_index in 0..100 {
            let ack = shard
                .publish(build_publish(partition_in_shard(0), batch_index * 2, 2, 100))
                .await
                .expect("an ack");
            assert_eq!(ack.seq, Seq(2 + batch_index as u64), "behind the frame that began the leadership");
        }
        // Other regions have mirrored the first ten batches.
        let mirrored_seq = Arc::new(AtomicU64::new(11));
        let shared_mirrored_seq = mirrored_seq.clone();
        let reader = process.host.reader();
        reader
            .retention_holds()
            .set_policy(Arc::new(move |_| Some(Seq(shared_mirrored_seq.load(Ordering::Relaxed)))), 1 << 20);
        let zero_retention = LaneRetention { max_age: Some(Duration::ZERO), ..LaneRetention::default() };
        clean_until_lane_start(&process, zero_retention.clone(), Offset(20)).await;
        assert!(reader.retention_holds().held_bytes() > 90 * 200);
        mirrored_seq.store(31, Ordering::Relaxed);
        clean_until_lane_start(&process, zero_retention.clone(), Offset(60)).await;
        let mut trim_cursor = Cursor::start(STREAM);
        trim_cursor.set(LOCAL_ORIGIN, partition_in_shard(0), Offset(100));
        clean_until_lane_start(
            &process,
            LaneRetention { trim_cursor: Some(trim_cursor), ..zero_retention.clone() },
            Offset(100),
        )
        .await;
        // The limit is lifted, but the other replicas have applied it already.
        let lane = Lane { stream: STREAM, partition: partition_in_shard(0), origin: LOCAL_ORIGIN };
        reader.retention_holds().set_majority_starts([(lane, Offset(140))].into());
        clean_until_lane_start(&process, LaneRetention::default(), Offset(100)).await;
        mirrored_seq.store(u64::MAX, Ordering::Relaxed);
        clean_until_lane_start(&process, LaneRetention::default(), Offset(140)).await;
        assert_eq!(meridian_shard::expired_prefixes(&reader, |_| true)[0].before_offset, Offset(140));
        clean_until_lane_start(&process, zero_retention, Offset(200)).await;
        process
    });
    drop(runtime);
    node.shut_down(process);
}

/// Returns unlimited retention for a lane whose events before `end` are uploaded.
pub fn tiered_until(lane: Lane, end: u64, policy: TieringPolicy) -> LaneRetention {
    let uploaded = Vec::from_iter(Some(Offset::ZERO..Offset(end)));
    let eviction = LaneEviction { policy, uploaded, last_hlc: Hlc(u64::MAX), max_seq: Seq(u64::MAX) };
    LaneRetention { evictions: [(lane, eviction)].into(), ..LaneRetention::default() }
}

#[test]
fn eviction_waits_for_uploads_and_other_regions_and_is_no_expiry() {
    let (mut node, runtime) = (SimNode::new(6), runtime());
    let process = runtime.block_on(async {
        let process = node.start().expect("the disk should work");
        assert!(process.wait_ready().await);
        let lane = Lane { stream: STREAM, partition: partition_in_shard(0), origin: LOCAL_ORIGIN };
        let shard = process.host.local_shard(STREAM, lane.partition).expect("the local shard should be open");
        for sequence in 0..20 {
            shard.publish(build_publish(lane.partition, sequence, 1, 100)).await.expect("an ack");
        }
        let reader = process.host.reader();
        reader.retention_holds().set_policy(Arc::new(|_| Some(Seq(11))), 1 << 20);
        let by_age =
            |secs| TieringPolicy { max_local_age: Some(Duration::from_secs(secs)), ..Default::default() };
        let by_size = TieringPolicy { max_local_bytes_per_lane: Some(0), ..Default::default() };
        for (uploaded, policy, start) in [(20, by_age(3600), 0), (4, by_age(0), 4), (20, by_size, 10)] {
            clean_until_lane_start(&process, tiered_until(lane, uploaded, policy), Offset(start)).await;
        }
        assert!(reader.retention_holds().held_bytes() > 1_000);
        assert_eq!(meridian_shard::expired_prefixes(&reader, |_| true), []);
        process
    });
    drop(runtime);
    node.shut_down(process);
}

/// Writes ten values of one row, and returns the seq of each.
async fn replace_a_row(process: &NodeProcess) -> Vec<Seq> {
    assert!(process.wait_ready().await);
    let (shard, mut seqs) = (process.host.get(local_shard(0)).expect("an open shard"), Vec::new());
    for value in 1..=10 {
        let payload = StateRow::encode_all(&[StateRow { key: "position".into(), value: vec![value].into() }]);
        seqs.push(shard.store_state_rows(TenantId(0), payload).await.expect("an ack").seq);
    }
    shard.watch_progress().wait_for(|progress| progress.applied_seq >= seqs[9]).await.expect("a task");
    seqs
}

fn is_dropped(process: &NodeProcess, seq: Seq) -> bool {
    process.index.dropped_seq_range(local_shard(0), seq).expect("an index").is_some()
}

#[test]
fn lagging_mirror_receives_every_value_of_a_row() {
    let (mut node, mut remote_node) = (SimNode::new(11), SimNode::new(12));
    remote_node.local_origin = Origin::first(RegionId(2));
    let runtime = runtime();
    let processes = runtime.block_on(async {
        let process = node.start().expect("the disk should work");
        let seqs = replace_a_row(&process).await;
        let mirrored_seq = Arc::new(AtomicU64::new(seqs[2].0));
        let (reader, shared_seq) = (process.host.reader(), mirrored_seq.clone());
        let holds = reader.retention_holds();
        holds.set_policy(Arc::new(move |_| Some(Seq(shared_seq.load(Ordering::Relaxed)))), 1 << 20);
        clean_until(&process, Arc::new(|_| None), |process| is_dropped(process, seqs[2])).await;
        assert!(holds.held_bytes() > 0);

        // Wherever the mirror stops, it has the value that the origin had at that point.
        let mirror = remote_node.start().expect("the disk should work");
        catch_up_mirror(&process, &mirror).await;
        assert_eq!(
            seqs.iter().filter(|seq| is_dropped(&mirror, **seq)).collect::<Vec<_>>(),
            Vec::from_iter(&seqs[..3])
        );

        mirrored_seq.store(seqs[9].0, Ordering::Relaxed);
        clean_until(&process, Arc::new(|_| None), |process| {
            is_dropped(process, seqs[8]) && holds.held_bytes() == 0
        })
        .await;
        assert!(!is_dropped(&process, seqs[9]));
        (process, mirror)
    });
    drop(runtime);
    drop(processes);
}

#[test]
fn replaced_state_is_not_held_beyond_the_limit() {
    let (mut node, runtime) = (SimNode::new(13), runtime());
    let process = runtime.block_on(async {
        let process = node.start().expect("the disk should work");
        let seqs = replace_a_row(&process).await;
        process.host.reader().retention_holds().set_policy(Arc::new(|_| Some(Seq::ZERO)), 0);
        clean_until(&process, Arc::new(|_| None), |process| is_dropped(process, seqs[8])).await;
        process
    });
    drop(runtime);
    drop(process);
}

#[test]
fn purge_of_state_waits_for_mirrors_but_not_for_a_region_that_joins_later() {
    let (mut node, runtime) = (SimNode::new(14), runtime());
    let process = runtime.block_on(async {
        let process = node.start().expect("the disk should work");
        let seqs = replace_a_row(&process).await;
        let mirrored_seq = Arc::new(AtomicU64::new(0));
        let (reader, shared_seq, host) = (process.host.reader(), mirrored_seq.clone(), process.host.clone());
        let holds = reader.retention_holds();
        holds.set_policy(Arc::new(move |_| Some(Seq(shared_seq.load(Ordering::Relaxed)))), 1 << 20);
        let purge = tokio::spawn(async move { host.purge_dead_state_rows([local_shard(0)].into()).await });
        clean_until(&process, Arc::new(|_| None), |_| holds.held_bytes() > 0).await;
        assert!(!purge.is_finished() && !is_dropped(&process, seqs[0]));

        // No cleaner runs until the purge has chosen its files.
        mirrored_seq.store(u64::MAX, Ordering::Relaxed);
        let is_urgent = |dead: &DeadBytes| dead.dead_since == DeadBytes::URGENT_COMPACTION_TIMESTAMP;
        while !process.index.dead_bytes_by_file().values().any(is_urgent) {
            assert!(!purge.is_finished());
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        mirrored_seq.store(0, Ordering::Relaxed);
        clean_until(&process, Arc::new(|_| None), |_| purge.is_finished()).await;
        assert_eq!(purge.await.expect("a task").expect("a purge"), None);
        assert!(is_dropped(&process, seqs[8]));
        process
    });
    drop(runtime);
    drop(process);
}
