//! Tests a full disk: publishing resumes after events are deleted, even with no free space at all, and the drop-oldest
//! policy frees space for new events.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use crate::node::{HOME, Machine, Process, STREAM, partition_in, publish, runtime};
use meridian_shard::{DroppingConfig, EarlyDrop, Keeping, KeepingOf, Publish, WhenFull};
use meridian_types::{Lane, Offset, Partition, Seq, StreamId};

const FILE: u64 = 64 << 10;
/// Six reserve pieces of half a file each, plus two pieces' worth that is only left free.
const RESERVE: u64 = 4 * FILE;
/// A stream without a retention limit.
const ARCHIVE: StreamId = StreamId(2);
const SOON: DroppingConfig = DroppingConfig {
    every: Duration::from_millis(10),
    at_last: Duration::from_secs(3600),
    grace: Duration::from_millis(10),
};
const LONG: Duration = Duration::from_secs(30);

fn lane(stream: StreamId, partition: Partition) -> Lane {
    Lane { stream, partition, origin: HOME }
}

/// Returns a lane's start and end offsets.
fn extent(process: &Process, lane: Lane) -> (Offset, Offset) {
    let state = process.host.reader().lane(lane).expect("an index").expect("a lane");
    (state.start, state.end)
}

/// Publishes a two-event batch to a lane, and waits until it is stored.
async fn store(process: &Process, lane: Lane, number: i32) {
    let shard = process.host.home_shard(lane.stream, lane.partition).expect("the local shard should be open");
    let batch = Publish { stream: lane.stream, ..publish(lane.partition, number * 2, 2, 1_000) };
    tokio::time::timeout(LONG, shard.publish(batch)).await.expect("in time").expect("an ack");
}

async fn until(what: &str, is_so: impl Fn() -> bool) {
    let waited = async {
        while !is_so() {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    };
    tokio::time::timeout(LONG, waited).await.unwrap_or_else(|_| panic!("timed out waiting until {what}"));
}

/// Publishes until the disk is full, and returns the number of batches.
async fn fill(process: &Process, lane: Lane) -> i32 {
    let mut number = 0;
    while !process.host.is_full() {
        // A publish waits if there is no space. It may be stored later, and its retry is then a duplicate.
        tokio::select! {
            () = store(process, lane, number) => number += 1,
            () = until("it is full", || process.host.is_full()) => {}
        }
    }
    number
}

/// Returns a retention of one year for `STREAM`, and no limit for other streams.
fn a_year() -> KeepingOf {
    let year = Duration::from_secs(365 * 24 * 3600);
    Arc::new(move |stream| Some(Keeping { age: (stream == STREAM).then_some(year), ..Keeping::default() }))
}

fn start(machine: &mut Machine, capacity: u64) -> Process {
    machine.reserve_bytes = RESERVE;
    machine.disk.set_capacity(capacity);
    machine.start().expect("the disk should work")
}

#[test]
fn the_oldest_events_make_room_and_what_is_kept_for_ever_stays() {
    const BATCHES: i32 = 300;
    let mut machine = Machine::new(21);
    let runtime = runtime();
    let process = runtime.block_on(async {
        let process = start(&mut machine, 20 * FILE);
        assert!(process.settled().await);
        let (host, early) = (process.host.clone(), Arc::new(AtomicU64::new(0)));
        let dropping = tokio::spawn({
            let early = early.clone();
            let told = move |dropped: meridian_shard::Dropped| {
                assert!(
                    dropped.early.iter().all(|gone| gone.lane.stream == STREAM && gone.oldest <= gone.newest)
                );
                early.fetch_add(dropped.early.iter().map(EarlyDrop::events).sum(), Ordering::Relaxed);
            };
            let when_full = WhenFull::DropOldest(Arc::new(|_| None));
            async move { host.keep_dropping(SOON, a_year(), when_full, told).await }
        });
        let lanes = [0, 1].map(|shard| lane(STREAM, partition_in(shard)));
        let archive = lane(ARCHIVE, partition_in(0));
        for number in 0..BATCHES {
            // Wait for space before publishing, as the gateway does.
            until("there is room", || !process.host.is_full()).await;
            for lane in lanes {
                store(&process, lane, number).await;
            }
            if number % 10 == 0 {
                store(&process, archive, number / 10).await;
            }
        }
        let gone = || lanes.map(|lane| extent(&process, lane).0.0).iter().sum::<u64>();
        until("all that went is counted", || early.load(Ordering::Relaxed) == gone()).await;
        dropping.abort();
        assert_eq!(extent(&process, archive), (Offset::ZERO, Offset(BATCHES as u64 / 5)));
        let [(one, end), (other, _)] = lanes.map(|lane| extent(&process, lane));
        assert_eq!(end, Offset(2 * BATCHES as u64), "all were taken");
        assert!(
            one > Offset(BATCHES as u64 / 2) && one < end,
            "twice as much came as there is room for: {one}"
        );
        assert!(one.0.abs_diff(other.0) < 60, "{one} and {other}: the oldest go, of whichever lane");
        process
    });
    drop(runtime);
    machine.end(process);
}

#[test]
fn what_another_region_has_not_read_stays_until_it_has() {
    let mut machine = Machine::new(22);
    let runtime = runtime();
    let process = runtime.block_on(async {
        let process = start(&mut machine, 24 * FILE);
        assert!(process.settled().await);
        let (host, read) = (process.host.clone(), Arc::new(AtomicU64::new(0)));
        let dropping = tokio::spawn({
            let read = read.clone();
            let when_full = WhenFull::DropOldest(Arc::new(move |_| Some(Seq(read.load(Ordering::Relaxed)))));
            async move { host.keep_dropping(SOON, a_year(), when_full, |_| {}).await }
        });
        let lane = lane(STREAM, partition_in(0));
        let stored = fill(&process, lane).await;
        tokio::time::sleep(10 * SOON.every).await;
        assert!(process.host.is_full());
        assert_eq!(extent(&process, lane).0, Offset::ZERO);

        read.store(u64::MAX, Ordering::Relaxed);
        until("there is room again", || !process.host.is_full()).await;
        store(&process, lane, stored).await;
        assert!(extent(&process, lane).0 > Offset::ZERO);
        dropping.abort();
        process
    });
    drop(runtime);
    machine.end(process);
}

/// Another application has used all free space. Releasing files needs space too, for their live frames and for the next
/// file.
#[test]
fn a_disk_without_a_byte_left_has_room_again_once_something_was_trimmed() {
    let mut machine = Machine::new(23);
    let runtime = runtime();
    let process = runtime.block_on(async {
        let process = start(&mut machine, u64::MAX);
        assert!(process.settled().await);
        let lane = lane(STREAM, partition_in(0));
        for number in 0..600 {
            store(&process, lane, number).await;
        }
        machine.disk.set_capacity(machine.disk.used());
        // Unlike the gateway, keep publishing until the last file is full too.
        let stored = AtomicU64::new(600);
        let publishing = async {
            loop {
                store(&process, lane, stored.load(Ordering::Relaxed) as i32).await;
                stored.fetch_add(1, Ordering::Relaxed);
            }
        };
        let waiting = async {
            until("it is full", || process.host.is_full()).await;
            let last = stored.load(Ordering::Relaxed);
            let (host, newest) = (process.host.clone(), 20_000);
            let trimmed: KeepingOf =
                Arc::new(move |_| Some(Keeping { bytes: Some(newest), ..Keeping::default() }));
            let dropping =
                tokio::spawn(
                    async move { host.keep_dropping(SOON, trimmed, WhenFull::Refuse, |_| {}).await },
                );
            until("publishing goes on", || stored.load(Ordering::Relaxed) > last + 20).await;
            until("there is room again", || !process.host.is_full()).await;
            dropping.abort();
        };
        tokio::select! {
            () = publishing => {}
            () = waiting => {}
        }
        process
    });
    drop(runtime);
    machine.end(process);
}
