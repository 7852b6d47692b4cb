//! Tests that expired events free their disk space, that mirrors continue after them, and that both survive a restart,
//! even without the index.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use crate::node::{HOME, Machine, Process, STREAM, home, partition_in, publish, runtime};
use meridian_batch::{BatchBuilder, Codec, Event};
use meridian_shard::{Ack, DroppingConfig, Keeping, KeepingOf, Publish, WhenFull};
use meridian_storage::index::MemoryKeyValue;
use meridian_storage::{Disk, Frame, FrameKind};
use meridian_types::{Incarnation, Lane, Offset, Origin, RegionId, Seq, Timestamp};

const BATCHES: i32 = 300;
const SOON: DroppingConfig = DroppingConfig {
    every: Duration::from_millis(10),
    at_last: Duration::ZERO,
    grace: Duration::from_millis(10),
};

fn lane() -> Lane {
    Lane { stream: STREAM, partition: partition_in(0), origin: HOME }
}

/// Returns a retention that keeps the newest `bytes` of each lane.
fn newest(bytes: u64) -> KeepingOf {
    Arc::new(move |_| Some(Keeping { bytes: Some(bytes), ..Keeping::default() }))
}

async fn drop_until(process: &Process, keeping: KeepingOf, is_done: impl Fn(&Process) -> bool) {
    let host = process.host.clone();
    let dropping =
        tokio::spawn(async move { host.keep_dropping(SOON, keeping, WhenFull::Refuse, |_| {}).await });
    for _ in 0..2_000 {
        if is_done(process) {
            dropping.abort();
            return;
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    let dead = process.index.dead_files();
    panic!("{} bytes are left; dead: {dead:?}", process.host.stored_bytes());
}

/// Returns the lane's start offset, end offset and frames.
fn kept(process: &Process) -> (Offset, Offset, Vec<Frame>) {
    let reader = process.host.reader();
    let state = reader.lane(lane()).expect("an index").expect("a lane");
    let (mut frames, mut next): (Vec<Frame>, _) = (Vec::new(), state.start);
    while next < state.end {
        frames.extend(reader.lane_frames(lane(), next, 1 << 20).expect("readable").frames);
        next = frames.last().expect("a frame").header.next_offset();
    }
    (state.start, state.end, frames)
}

/// Returns whether the process has all the given frames. It may have more, because dead frames in an uncompacted file
/// are mirrored too.
fn holds(process: &Process, (start, end, frames): &(Offset, Offset, Vec<Frame>)) -> bool {
    let held = kept(process);
    held.0 <= *start && held.1 == *end && held.2.ends_with(frames)
}

/// Returns whether all frames before the lane's start are dropped, so that a mirror cannot receive them.
fn is_all_dropped(process: &Process) -> bool {
    let dropped = process.index.dropped(home(0), Seq(1)).expect("an index");
    let first = kept(process).2.first().map(|frame| frame.header.seq);
    dropped.map(|(_, last, _)| last.next()) == first
}

/// Sends all missing frames from one process to its mirror, as a link does.
async fn mirror(from: &Process, to: &Process) {
    let shard = home(0);
    let copy = to.host.ensure(shard).expect("a copy");
    let mut watch = copy.watch();
    watch.wait_for(|progress| progress.leads.is_some()).await.expect("a task");
    let end = from.host.get(shard).expect("open").progress().applied;
    loop {
        let progress = copy.progress();
        if progress.applied >= end {
            return;
        }
        let frames = from.host.reader().frames(shard, progress.appended.next(), 20_000).expect("readable");
        let last = frames.last().expect("a frame").header.last_seq();
        assert!(copy.copy(progress.leads.expect("it leads"), frames).await);
        let applied = watch.wait_for(|progress| progress.applied >= last);
        tokio::time::timeout(Duration::from_secs(20), applied).await.expect("the mirror should apply the frames").expect("a task");
    }
}

#[test]
fn what_is_not_kept_gives_its_room_back_and_copies_go_on_behind_it() {
    let mut machine = Machine::new(1);
    let mut elsewhere = Machine::new(2);
    elsewhere.home = Origin::first(RegionId(2));
    let runtime_of_both = runtime();
    let (process, copy, before) = runtime_of_both.block_on(async {
        let process = machine.start().expect("the disk should work");
        assert!(process.settled().await);
        let shard = process.host.home_shard(STREAM, partition_in(0)).expect("the local shard should be open");
        for number in 0..BATCHES {
            shard.publish(publish(partition_in(0), number * 2, 2, 1_000)).await.expect("an ack");
        }
        let full = process.host.stored_bytes();
        let is_done = |process: &Process| process.host.stored_bytes() < full / 4 && is_all_dropped(process);
        drop_until(&process, newest(20_000), is_done).await;
        let before = kept(&process);
        assert!(
            before.0 > Offset::ZERO && before.1 == Offset(2 * BATCHES as u64),
            "{:?}",
            (before.0, before.1)
        );
        assert!(before.2.iter().map(|frame| u64::from(frame.header.payload_len)).sum::<u64>() >= 20_000);

        let cached = process.host.reader().cached_lane(home(0), lane(), Offset::ZERO, 1 << 20);
        assert!(cached.is_none(), "what went is served from memory");

        let copy = elsewhere.start().expect("the disk should work");
        mirror(&process, &copy).await;
        assert!(holds(&copy, &before), "the copy holds the same");
        // Publishing and mirroring continue normally.
        for number in BATCHES..BATCHES + 5 {
            shard.publish(publish(partition_in(0), number * 2, 2, 1_000)).await.expect("an ack");
        }
        mirror(&process, &copy).await;
        let before = kept(&process);
        assert!(holds(&copy, &before), "the copy goes on");
        process.host.flush_index().await;
        copy.host.flush_index().await;
        (process, copy, before)
    });
    drop(runtime_of_both);
    machine.end(process);
    elsewhere.end(copy);

    for is_index_lost in [false, true] {
        for machine in [&mut machine, &mut elsewhere] {
            if is_index_lost {
                machine.kv = Arc::new(MemoryKeyValue::new());
            }
            let runtime = runtime();
            let process = runtime.block_on(async {
                let process = machine.start().expect("the disk should work");
                assert!(process.settled().await);
                let mut watch = process.host.get(home(0)).expect("open").watch();
                let all = watch
                    .wait_for(|progress| progress.leads.is_some() && progress.applied == progress.appended);
                tokio::time::timeout(Duration::from_secs(20), all)
                    .await
                    .expect("all frames should be applied")
                    .expect("a task");
                assert!(holds(&process, &before), "without its index: {is_index_lost}");
                process
            });
            drop(runtime);
            machine.end(process);
        }
    }
}

/// Covers the node that stored the batch, after it rebuilds its index, and a mirror that received only the checkpoint
/// and then takes over the region.
#[test]
fn a_retry_is_known_when_its_events_are_gone() {
    const SENT: i32 = 80;
    async fn retry(process: &Process) -> Ack {
        let shard = process.host.home_shard(STREAM, partition_in(0)).expect("the local shard should be open");
        shard.publish(publish(partition_in(0), (SENT - 1) * 2, 2, 1_000)).await.expect("an ack")
    }
    let mut machine = Machine::new(5);
    let mut elsewhere = Machine::new(6);
    elsewhere.home = Origin::first(RegionId(2));
    let runtime_of_both = runtime();
    let (process, copy, first) = runtime_of_both.block_on(async {
        let process = machine.start().expect("the disk should work");
        assert!(process.settled().await);
        let shard = process.host.home_shard(STREAM, partition_in(0)).expect("the local shard should be open");
        for number in 0..SENT - 1 {
            shard.publish(publish(partition_in(0), number * 2, 2, 1_000)).await.expect("an ack");
        }
        let first = retry(&process).await;
        assert!(!first.duplicate);
        let is_gone =
            |process: &Process| process.index.dropped(home(0), first.seq).expect("an index").is_some();
        drop_until(&process, newest(0), is_gone).await;
        let copy = elsewhere.start().expect("the disk should work");
        mirror(&process, &copy).await;
        process.host.flush_index().await;
        copy.host.flush_index().await;
        (process, copy, first)
    });
    drop(runtime_of_both);
    machine.end(process);
    elsewhere.end(copy);
    machine.kv = Arc::new(MemoryKeyValue::new());
    elsewhere.home = Origin { incarnation: Incarnation(2), ..HOME };
    for machine in [&mut machine, &mut elsewhere] {
        let runtime = runtime();
        let process = runtime.block_on(async {
            let process = machine.start().expect("the disk should work");
            assert!(process.settled().await);
            assert_eq!(retry(&process).await, Ack { duplicate: true, ..first });
            process
        });
        drop(runtime);
        machine.end(process);
    }
}

#[test]
fn a_retention_that_becomes_shorter_holds_at_once_also_for_events_from_2090() {
    let mut machine = Machine::new(4);
    let runtime = runtime();
    let process = runtime.block_on(async {
        let process = machine.start().expect("the disk should work");
        assert!(process.settled().await);
        let shard = process.host.home_shard(STREAM, partition_in(0)).expect("the local shard should be open");
        let mut batch = BatchBuilder::new(Codec::None);
        let event = Event { timestamp: Timestamp(3_786_912_000_000), ..Event::default() };
        [&event, &event].into_iter().for_each(|event| batch.push(event).expect("a small event"));
        let batch = batch.build().expect("a small batch");
        let of_2090 = Publish { batch, producer: None, ..publish(partition_in(0), 0, 2, 0) };
        shard.publish(of_2090).await.expect("an ack");
        let asked = Arc::new(AtomicU32::new(0));
        let of = asked.clone();
        let shorter: KeepingOf = Arc::new(move |_| {
            let age = if of.fetch_add(1, Ordering::Relaxed) < 5 { 3_600 } else { 0 };
            Some(Keeping { age: Some(Duration::from_secs(age)), ..Keeping::default() })
        });
        drop_until(&process, shorter, |process| kept(process).0 == Offset(2)).await;
        assert!(asked.load(Ordering::Relaxed) > 5);
        process
    });
    drop(runtime);
    machine.end(process);
}

#[test]
fn of_a_deleted_stream_nothing_is_left() {
    let mut machine = Machine::new(3);
    let runtime = runtime();
    let process = runtime.block_on(async {
        let process = machine.start().expect("the disk should work");
        assert!(process.settled().await);
        let shard = process.host.home_shard(STREAM, partition_in(0)).expect("the local shard should be open");
        for number in 0..20 {
            shard.publish(publish(partition_in(0), number * 2, 2, 1_000)).await.expect("an ack");
        }
        let deleted: KeepingOf = Arc::new(|_| Some(Keeping { is_deleted: true, ..Keeping::default() }));
        let disk = machine.disk.clone();
        let has_events = move |name: String| {
            disk.contents(&name).is_some_and(|bytes| bytes.windows(200).any(|part| part == [b'.'; 200]))
        };
        let disk = machine.disk.clone();
        let is_gone = move |_: &Process| !disk.list().expect("a folder").into_iter().any(&has_events);
        let host = process.host.clone();
        assert!(!is_gone(&process), "the events are on the disk");
        drop_until(&process, deleted, is_gone).await;
        assert_eq!(host.reader().lane(lane()).expect("an index").map(|lane| lane.start), Some(Offset(40)));
        let reader = host.reader();
        let frames = reader.frames(home(0), Seq(1), 1 << 20).expect("readable");
        assert!(frames.iter().any(|frame| frame.header.kind == FrameKind::Checkpoint));
        process
    });
    drop(runtime);
    machine.end(process);
}
