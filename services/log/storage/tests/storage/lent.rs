//! Tests that on a full disk only compaction may borrow from the reserve.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, channel};
use std::thread::JoinHandle;
use std::time::Duration;

use crate::common::{Model, formatted, shard};
use meridian_storage::{
    Entry, Flushed, Frame, SimDisk, Submission, Volume, VolumeConfig, VolumeReader, VolumeWriter,
    WriterConfig, WriterHandle,
};
use meridian_types::{LogEpoch, Seq};

const FILE: u64 = 64 * 4096;
/// The reserve holds six pieces of half a file each.
const CONFIG: VolumeConfig =
    VolumeConfig { file_bytes: FILE, max_round_bytes: 8 * 4096, stock: 1, reserve_bytes: 4 * FILE };
const LONG: Duration = Duration::from_secs(20);

struct Process {
    handle: WriterHandle,
    thread: JoinHandle<()>,
    reader: VolumeReader,
    /// The seq after the recovered log's last frame.
    next: Seq,
}

impl Process {
    fn start(disk: &Arc<SimDisk>) -> Self {
        let (volume, recovered) = Volume::open(disk.clone(), CONFIG, &|_| Seq::ZERO).unwrap();
        assert!(recovered.damage.is_empty());
        let last = recovered.shards.get(&shard(0)).and_then(|shard| shard.last);
        let (next, reader) = (last.map_or(Seq(1), |last| last.seq.next()), volume.reader());
        let on_fatal = Box::new(|error| panic!("{error}"));
        let (handle, thread) = VolumeWriter::spawn(volume, WriterConfig::default(), on_fatal).unwrap();
        Self { handle, thread, reader, next }
    }

    fn end(self) {
        self.handle.shutdown();
        self.thread.join().unwrap();
    }

    /// Submits frames and returns a receiver that fires once all are stored.
    fn publish(&self, frames: &[Frame]) -> Receiver<Flushed> {
        let (send, receive) = channel();
        let entries = frames.iter().cloned().map(Entry::Frame).collect();
        let done = Box::new(move |flushed| drop(send.send(flushed)));
        self.handle.submit(Submission { shard: shard(0), entries, done });
        receive
    }

    /// Rewrites `frames` repeatedly until space runs out. Returns the file number of each copy.
    fn store_again(&self, frames: &[Frame], may_borrow: bool) -> Vec<u64> {
        let moved: Vec<Entry> = frames.iter().cloned().map(Entry::Moved).collect();
        let written = std::iter::from_fn(|| self.handle.write_beside(&moved, may_borrow).unwrap());
        written.flatten().flatten().map(|place| place.file).collect()
    }
}

fn waits(published: &Receiver<Flushed>) -> bool {
    published.recv_timeout(Duration::from_millis(250)).is_err()
}

/// Builds a shard's log. About a hundred frames fill a file.
fn log(frames: usize) -> Vec<Frame> {
    let mut model = Model::default();
    let next = |_| {
        let frame = model.next(shard(0), LogEpoch(1), vec![7; 2000]);
        model.apply(&[Entry::Frame(frame.clone())], None);
        frame
    };
    (0..frames).map(next).collect()
}

#[test]
fn what_waits_for_room_does_not_take_what_is_lent() {
    let disk = formatted(1);
    let process = Process::start(&disk);
    let frames = log(600);
    // Another process has filled the disk.
    disk.set_capacity(disk.used());
    let published = process.publish(&frames);
    assert!(waits(&published) && process.handle.is_full());

    let left = process.store_again(&frames[..8], false);
    let lent = process.store_again(&frames[..8], true);
    assert!(left.len() < lent.len(), "what was left of the last file, and then a whole one");
    assert!(lent.iter().all(|file| *file == lent[0]), "only one: the next is to go on in");
    assert!(waits(&published), "it took what was lent");
    assert_eq!(process.handle.release(&[], &[]).unwrap(), Some(vec![]), "there is one to go on in");
    assert!(waits(&published), "it took that");

    disk.set_capacity(u64::MAX);
    published.recv_timeout(LONG).unwrap();
    process.end();
    let (_, recovered) = Volume::open(disk, CONFIG, &|_| Seq::ZERO).unwrap();
    assert_eq!(recovered.shards[&shard(0)].last, frames.last().map(|frame| frame.header));
}

#[test]
fn what_is_lent_is_kept_for_whoever_makes_room_also_after_a_restart() {
    let disk = formatted(2);
    let frames = log(1_400);
    let process = Process::start(&disk);
    process.publish(&frames[..1_000]).recv_timeout(LONG).unwrap();
    disk.set_capacity(disk.used());
    let published = process.publish(&frames[1_000..]);
    assert!(waits(&published) && process.handle.is_full());
    let (last, _) = process.reader.end();
    while process.reader.end().0 == last {
        let moved = Entry::Moved(frames[0].clone());
        process.handle.write_beside(&[moved], true).unwrap().expect("a file should be borrowed");
    }
    process.end();

    let mut lent = BTreeSet::new();
    for _ in 0..3 {
        let process = Process::start(&disk);
        let published = process.publish(&frames[process.next.0 as usize - 1..][..1]);
        assert!(waits(&published) && process.handle.is_full(), "it took what was lent");
        lent.extend(process.store_again(&frames[..8], true));
        process.end();
    }
    assert!(!lent.is_empty());

    let process = Process::start(&disk);
    let published = process.publish(&frames[process.next.0 as usize - 1..][..1]);
    let files: Vec<(u64, u64)> = (1..=6)
        .map(|file| (file, process.reader.scan(file).unwrap().unwrap().rounds.last().unwrap().header.number))
        .collect();
    let gone = process.handle.release(&files, &[]).unwrap().expect("release should always have a file to roll to");
    assert_eq!(gone.len(), files.len());
    assert!(waits(&published));
    for file in gone {
        process.handle.remove(&process.reader, file).unwrap();
    }
    published.recv_timeout(LONG).expect("publish should resume after space is freed");
    process.end();
}
