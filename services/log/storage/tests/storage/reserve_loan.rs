//! Tests that on a full disk only compaction may borrow from the reserve.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, channel};
use std::thread::JoinHandle;
use std::time::Duration;

use crate::common::{VolumeModel, formatted_disk, shard};
use meridian_storage::{
    FlushedSubmission, Frame, SimDisk, Volume, VolumeConfig, VolumeEntry, VolumeReader, VolumeWriter,
    WriteSubmission, WriterConfig, WriterHandle,
};
use meridian_types::{LogEpoch, Seq};

const FILE: u64 = 64 * 4096;
/// A volume whose disk reserve is six files, each half the size of a volume file.
const CONFIG: VolumeConfig = VolumeConfig {
    file_bytes: FILE,
    max_round_bytes: 8 * 4096,
    spare_file_count: 1,
    disk_reserve_bytes: 4 * FILE,
};
const FLUSH_TIMEOUT: Duration = Duration::from_secs(20);

struct RunningWriter {
    handle: WriterHandle,
    thread: JoinHandle<()>,
    reader: VolumeReader,
    /// The seq after the recovered log's last frame.
    next_seq: Seq,
}

impl RunningWriter {
    fn start(disk: &Arc<SimDisk>) -> Self {
        let (volume, recovered) = Volume::open(disk.clone(), CONFIG, &|_| Seq::ZERO).unwrap();
        assert!(recovered.damage.is_empty());
        let last_header = recovered.shards.get(&shard(0)).and_then(|shard| shard.last_header);
        let (next_seq, reader) =
            (last_header.map_or(Seq(1), |last_header| last_header.seq.next()), volume.reader());
        let on_fatal = Box::new(|error| panic!("{error}"));
        let (handle, thread) = VolumeWriter::spawn(volume, WriterConfig::default(), on_fatal).unwrap();
        Self { handle, thread, reader, next_seq }
    }

    fn stop(self) {
        self.handle.shutdown();
        self.thread.join().unwrap();
    }

    /// Submits frames and returns a receiver that fires once all are stored.
    fn publish(&self, frames: &[Frame]) -> Receiver<FlushedSubmission> {
        let (sender, receiver) = channel();
        let entries = frames.iter().cloned().map(VolumeEntry::Frame).collect();
        let on_flushed = Box::new(move |flushed| drop(sender.send(flushed)));
        self.handle.submit(WriteSubmission { shard: shard(0), entries, on_flushed });
        receiver
    }

    /// Rewrites `frames` repeatedly until space runs out. Returns the file number of each copy.
    fn rewrite_until_full(&self, frames: &[Frame], may_borrow: bool) -> Vec<u64> {
        let moved_entries: Vec<VolumeEntry> = frames.iter().cloned().map(VolumeEntry::MovedFrame).collect();
        let written_locations =
            std::iter::from_fn(|| self.handle.write_priority_entries(&moved_entries, may_borrow).unwrap());
        written_locations.flatten().flatten().map(|location| location.file_number).collect()
    }
}

fn is_blocked(flush_rx: &Receiver<FlushedSubmission>) -> bool {
    flush_rx.recv_timeout(Duration::from_millis(250)).is_err()
}

/// Builds a shard's log. About a hundred frames fill a file.
fn build_log(frames: usize) -> Vec<Frame> {
    let mut model = VolumeModel::default();
    let build_frame = |_| {
        let frame = model.next_frame(shard(0), LogEpoch(1), vec![7; 2000]);
        model.apply(&[VolumeEntry::Frame(frame.clone())], None);
        frame
    };
    (0..frames).map(build_frame).collect()
}

#[test]
fn blocked_writes_do_not_use_borrowed_file() {
    let disk = formatted_disk(1);
    let writer = RunningWriter::start(&disk);
    let frames = build_log(600);
    // Another process has filled the disk.
    disk.set_capacity(disk.used_bytes());
    let flush_rx = writer.publish(&frames);
    assert!(is_blocked(&flush_rx) && writer.handle.is_disk_full());

    let files_without_loan = writer.rewrite_until_full(&frames[..8], false);
    let files_with_loan = writer.rewrite_until_full(&frames[..8], true);
    assert!(
        files_without_loan.len() < files_with_loan.len(),
        "what was left of the last file, and then a whole one"
    );
    assert!(
        files_with_loan.iter().all(|file| *file == files_with_loan[0]),
        "only one file is lent; the next stays in reserve"
    );
    assert!(is_blocked(&flush_rx), "a publish must not use the lent file");
    assert_eq!(
        writer.handle.release_files(&[], &[]).unwrap(),
        Some(vec![]),
        "a file is available for further writes"
    );
    assert!(is_blocked(&flush_rx), "it took that");

    disk.set_capacity(u64::MAX);
    flush_rx.recv_timeout(FLUSH_TIMEOUT).unwrap();
    writer.stop();
    let (_, recovered) = Volume::open(disk, CONFIG, &|_| Seq::ZERO).unwrap();
    assert_eq!(recovered.shards[&shard(0)].last_header, frames.last().map(|frame| frame.header));
}

#[test]
fn borrowed_file_stays_reserved_after_restart() {
    let disk = formatted_disk(2);
    let frames = build_log(1_400);
    let writer = RunningWriter::start(&disk);
    writer.publish(&frames[..1_000]).recv_timeout(FLUSH_TIMEOUT).unwrap();
    disk.set_capacity(disk.used_bytes());
    let flush_rx = writer.publish(&frames[1_000..]);
    assert!(is_blocked(&flush_rx) && writer.handle.is_disk_full());
    let (last_file, _) = writer.reader.write_position();
    while writer.reader.write_position().0 == last_file {
        let moved_entry = VolumeEntry::MovedFrame(frames[0].clone());
        writer
            .handle
            .write_priority_entries(&[moved_entry], true)
            .unwrap()
            .expect("a file should be borrowed");
    }
    writer.stop();

    let mut files_with_loan = BTreeSet::new();
    for _ in 0..3 {
        let writer = RunningWriter::start(&disk);
        let flush_rx = writer.publish(&frames[writer.next_seq.0 as usize - 1..][..1]);
        assert!(
            is_blocked(&flush_rx) && writer.handle.is_disk_full(),
            "a publish must not use the lent file"
        );
        files_with_loan.extend(writer.rewrite_until_full(&frames[..8], true));
        writer.stop();
    }
    assert!(!files_with_loan.is_empty());

    let writer = RunningWriter::start(&disk);
    let flush_rx = writer.publish(&frames[writer.next_seq.0 as usize - 1..][..1]);
    let files: Vec<(u64, u64)> = (1..=6)
        .map(|file| {
            (file, writer.reader.scan(file).unwrap().unwrap().rounds.last().unwrap().header.round_number)
        })
        .collect();
    let released_files = writer
        .handle
        .release_files(&files, &[])
        .unwrap()
        .expect("release should always have a file to roll to");
    assert_eq!(released_files.len(), files.len());
    assert!(is_blocked(&flush_rx));
    for file in released_files {
        writer.handle.recycle_file(&writer.reader, file).unwrap();
    }
    flush_rx.recv_timeout(FLUSH_TIMEOUT).expect("publish should resume after space is freed");
    writer.stop();
}
