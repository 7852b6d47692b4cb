//! Tests that expired events are retained until other regions have mirrored them, whereas explicit trimming does not
//! wait.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use crate::node::{LOCAL_ORIGIN, Machine, Process, STREAM, partition_in, publish, runtime};
use meridian_shard::{CleanerConfig, DiskFullPolicy, LaneRetention, RetentionLookup};
use meridian_types::{Cursor, Lane, Offset, Seq};

const FAST_CLEANER: CleanerConfig = CleanerConfig {
    interval: Duration::from_millis(10),
    max_dead_age: Duration::ZERO,
    grace: Duration::from_millis(10),
};

/// Runs the cleaner until the lane starts at `expected_start`, and for ten more passes.
async fn clean_until(process: &Process, retention: LaneRetention, expected_start: Offset) {
    let (lane, host) =
        (Lane { stream: STREAM, partition: partition_in(0), origin: LOCAL_ORIGIN }, process.host.clone());
    let retention: RetentionLookup = Arc::new(move |_| Some(retention.clone()));
    let passes = Arc::new(AtomicU64::new(0));
    let counter = passes.clone();
    let on_report = move |_| _ = counter.fetch_add(1, Ordering::Relaxed);
    let cleaner = tokio::spawn(async move {
        host.run_cleaner(FAST_CLEANER, retention, DiskFullPolicy::Reject, on_report).await
    });
    let mut reached_at_pass = None;
    for _ in 0..2_000 {
        let start = process.host.reader().lane(lane).expect("an index").expect("a lane").start;
        assert!(start <= expected_start, "{start} is gone, and {expected_start} was to stay");
        let passes = passes.load(Ordering::Relaxed);
        if start == expected_start && passes >= *reached_at_pass.get_or_insert(passes) + 10 {
            cleaner.abort();
            return;
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    panic!("the lane does not begin at {expected_start}");
}

#[test]
fn retention_waits_for_other_regions_and_trimming_does_not() {
    let mut machine = Machine::new(5);
    let runtime = runtime();
    let process = runtime.block_on(async {
        let process = machine.start().expect("the disk should work");
        assert!(process.wait_ready().await);
        let shard =
            process.host.local_shard(STREAM, partition_in(0)).expect("the local shard should be open");
        for batch_index in 0..100 {
            let ack = shard.publish(publish(partition_in(0), batch_index * 2, 2, 100)).await.expect("an ack");
            assert_eq!(ack.seq, Seq(2 + batch_index as u64), "behind the frame that began the leadership");
        }
        // Other regions have mirrored the first ten batches.
        let mirrored = Arc::new(AtomicU64::new(11));
        let shared_mark = mirrored.clone();
        let reader = process.host.reader();
        reader.holds().set_policy(Arc::new(move |_| Some(Seq(shared_mark.load(Ordering::Relaxed)))), 1 << 20);
        let expire_all = LaneRetention { max_age: Some(Duration::ZERO), ..LaneRetention::default() };
        clean_until(&process, expire_all.clone(), Offset(20)).await;
        assert!(reader.holds().bytes() > 90 * 200);
        mirrored.store(31, Ordering::Relaxed);
        clean_until(&process, expire_all.clone(), Offset(60)).await;
        let mut trimmed = Cursor::start(STREAM);
        trimmed.set(LOCAL_ORIGIN, partition_in(0), Offset(100));
        clean_until(&process, LaneRetention { trimmed_to: Some(trimmed), ..expire_all.clone() }, Offset(100))
            .await;
        mirrored.store(u64::MAX, Ordering::Relaxed);
        clean_until(&process, expire_all, Offset(200)).await;
        process
    });
    drop(runtime);
    machine.shut_down(process);
}
