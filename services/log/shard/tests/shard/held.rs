//! Tests that expired events are held until other regions have mirrored them, and that trimmed events are not.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use crate::node::{HOME, Machine, Process, STREAM, partition_in, publish, runtime};
use meridian_shard::{DroppingConfig, Keeping, KeepingOf, WhenFull};
use meridian_types::{Cursor, Lane, Offset, Seq};

const SOON: DroppingConfig = DroppingConfig {
    every: Duration::from_millis(10),
    at_last: Duration::ZERO,
    grace: Duration::from_millis(10),
};

/// Runs the cleaner until the lane starts at `expected_start`, and for ten more passes.
async fn drop_until(process: &Process, keeping: Keeping, begins: Offset) {
    let (lane, host) =
        (Lane { stream: STREAM, partition: partition_in(0), origin: HOME }, process.host.clone());
    let keeping: KeepingOf = Arc::new(move |_| Some(keeping.clone()));
    let passes = Arc::new(AtomicU64::new(0));
    let counted = passes.clone();
    let told = move |_| _ = counted.fetch_add(1, Ordering::Relaxed);
    let dropping =
        tokio::spawn(async move { host.keep_dropping(SOON, keeping, WhenFull::Refuse, told).await });
    let mut since = None;
    for _ in 0..2_000 {
        let start = process.host.reader().lane(lane).expect("an index").expect("a lane").start;
        assert!(start <= begins, "{start} is gone, and {begins} was to stay");
        let passes = passes.load(Ordering::Relaxed);
        if start == begins && passes >= *since.get_or_insert(passes) + 10 {
            dropping.abort();
            return;
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    panic!("the lane does not begin at {begins}");
}

#[test]
fn retention_waits_for_other_regions_and_trimming_does_not() {
    let mut machine = Machine::new(5);
    let runtime = runtime();
    let process = runtime.block_on(async {
        let process = machine.start().expect("the disk should work");
        assert!(process.settled().await);
        let shard = process.host.home_shard(STREAM, partition_in(0)).expect("the local shard should be open");
        for number in 0..100 {
            let ack = shard.publish(publish(partition_in(0), number * 2, 2, 100)).await.expect("an ack");
            assert_eq!(ack.seq, Seq(2 + number as u64), "behind the frame that began the leadership");
        }
        // Other regions have mirrored the first ten batches.
        let read = Arc::new(AtomicU64::new(11));
        let by_all = read.clone();
        let reader = process.host.reader();
        reader.held().keep(Arc::new(move |_| Some(Seq(by_all.load(Ordering::Relaxed)))), 1 << 20);
        let none = Keeping { age: Some(Duration::ZERO), ..Keeping::default() };
        drop_until(&process, none.clone(), Offset(20)).await;
        assert!(reader.held().bytes() > 90 * 200);
        read.store(31, Ordering::Relaxed);
        drop_until(&process, none.clone(), Offset(60)).await;
        let mut trimmed = Cursor::start(STREAM);
        trimmed.set(HOME, partition_in(0), Offset(100));
        drop_until(&process, Keeping { trimmed: Some(trimmed), ..none.clone() }, Offset(100)).await;
        read.store(u64::MAX, Ordering::Relaxed);
        drop_until(&process, none, Offset(200)).await;
        process
    });
    drop(runtime);
    machine.end(process);
}
