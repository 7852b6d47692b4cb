//! Compares the on-disk formats with `golden/*.hex`. Any change requires a new format version.
//!
//! `MERIDIAN_GOLDEN=write` regenerates the files.

use std::fmt::Write as _;
use std::path::PathBuf;
use std::sync::Arc;

use crate::common::{VOLUME_SECRET, VolumeModel, formatted_disk, header_fields, shard};
use bytes::Bytes;
use meridian_storage::index::keys::{Family, SUPERSEDED_ROWS_TAG};
use meridian_storage::index::{
    FrameIndexUpdate, Index, KeyRange, KeyValueStore, MemoryKeyValueStore, RecentProducerBatch, ScanDirection,
};
use meridian_storage::record::VolumeRecord;
use meridian_storage::round::{CrcSeed, RoundBuilder, RoundHeader};
use meridian_storage::volume::{FileHeader, ReleasedFiles, volume_file_name};
use meridian_storage::{
    ChainHash, CopySource, Disk, DiskIdentity, DroppedFrameRun, EpochPromise, Frame, FrameHeader, FrameKind,
    FrameLocation, SavedTailStore, SimDisk, StateRow, Volume, VolumeConfig, VolumeEntry,
};
use meridian_types::{
    Boot, Hlc, LeaderEpoch, LogEpoch, Offset, Origin, Partition, ProducerEpoch, ProducerId, Seq, StreamId,
    TenantId, Timestamp,
};

/// Formats a hex dump of 32 bytes per line, omitting all-zero lines and ending with the length.
fn to_hex(bytes: &[u8]) -> String {
    let mut out = String::new();
    for (line, offset) in bytes.chunks(32).zip((0..).step_by(32)) {
        if line.iter().any(|byte| *byte != 0) {
            let hex: String = line.iter().map(|byte| format!("{byte:02x}")).collect();
            writeln!(out, "{offset:06x}: {hex}").unwrap();
        }
    }
    writeln!(out, "length: {}", bytes.len()).unwrap();
    out
}

/// Reads a dump in the format of [`to_hex`].
fn read_golden(name: &str) -> Vec<u8> {
    let text = std::fs::read_to_string(format!("golden/{name}.hex")).unwrap();
    let mut bytes = Vec::new();
    for (label, value) in text.lines().map(|line| line.split_once(": ").unwrap()) {
        if label == "length" {
            bytes.resize(value.parse().unwrap(), 0);
        } else {
            bytes.resize(usize::from_str_radix(label, 16).unwrap(), 0);
            let parse_byte = |index: usize| u8::from_str_radix(&value[index..index + 2], 16).unwrap();
            bytes.extend((0..value.len()).step_by(2).map(parse_byte));
        }
    }
    bytes
}

fn assert_golden(name: &str, bytes: &[u8]) {
    // Use a relative path: Cargo runs tests in the crate's directory, but they may have been compiled in another
    // checkout.
    let path = PathBuf::from(format!("golden/{name}.hex"));
    let actual_hex = to_hex(bytes);
    if std::env::var("MERIDIAN_GOLDEN").is_ok_and(|value| value == "write") {
        std::fs::write(&path, &actual_hex).unwrap();
    }
    let expected_hex = std::fs::read_to_string(&path).unwrap_or_default();
    assert_eq!(
        actual_hex, expected_hex,
        "{name}: what is written has changed; old volumes could not be read"
    );
}

fn sample_frame(kind: FrameKind) -> Frame {
    let header_fields = FrameHeader {
        kind,
        origin: Origin::from_u32(0x0102_0304),
        shard: meridian_types::ShardNo(0x0506),
        seq: Seq(0x0708_090a_0b0c_0d0e),
        log_epoch: LogEpoch(0x0f10_1112),
        hlc: Hlc(0x1314_1516_1718_191a),
        tenant: TenantId(0x1b1c_1d1e),
        stream: StreamId(0x1f20_2122_2324_2526),
        partition: Partition(0x2728_292a),
        base_offset: Offset(0x2b2c_2d2e_2f30_3132),
        event_count: 0x3334_3536,
        payload_len: 0,
        payload_crc: 0,
        extension: Default::default(),
        chain_hash: ChainHash::GENESIS,
    };
    Frame::build(header_fields, ChainHash([0xee; 16]), Bytes::from(format!("the payload of {kind:?}")))
}

#[test]
fn extended_frame_encoding_is_stable() {
    let Frame { mut header, payload } = sample_frame(FrameKind::Events);
    (header.extension.hole_len, header.extension.original_hlc) =
        (0x0102_0304_0506_0708, Hlc(0x090a_0b0c_0d0e_0f10));
    let frame = Frame::build(header, ChainHash([0xee; 16]), payload);
    let bytes = frame.to_bytes();
    assert_golden("frame_extended", &bytes);
    assert_eq!(Frame::parse(bytes.clone()).unwrap(), frame);
    for position in 0..frame.header.encoded_len() {
        let mut damaged = bytes.to_vec();
        damaged[position] ^= 1;
        assert!(FrameHeader::decode(&damaged).is_err() && FrameHeader::decode(&bytes[..position]).is_err());
    }
}

#[test]
fn compacted_frame_encoding_is_stable() {
    let original = sample_frame(FrameKind::Events);
    let frame = original.compacted("a part".into()).unwrap().compacted("part".into()).unwrap();
    assert_golden("frame_compacted", &frame.to_bytes());
    assert_eq!(Frame::parse(read_golden("frame_compacted").into()).unwrap(), frame);
    assert_eq!(frame.header.original(), original.header);
    assert!(frame.directly_follows(ChainHash([0xee; 16])) && !frame.directly_follows(ChainHash::GENESIS));
}

#[test]
fn copied_frame_encoding_is_stable() {
    for (name, is_gap) in [("frame_copied", false), ("frame_gap", true)] {
        let Frame { mut header, payload } = Frame::parse(read_golden("frame_extended").into()).unwrap();
        header.extension.source = Some(CopySource {
            hlc: Hlc(0x1112_1314_1516_1718),
            origin: Origin::from_u32(0x2122_2324),
            is_gap,
        });
        let frame = Frame::build(header, ChainHash([0xee; 16]), if is_gap { Bytes::new() } else { payload });
        let bytes = frame.to_bytes();
        assert_golden(name, &bytes);
        assert_eq!(Frame::parse(bytes.clone()).unwrap(), frame);
        // Releases 0.1 to 0.3 check this CRC and then reject the version, so they do not take the frame for a torn write.
        assert_eq!(bytes[84..88], meridian_types::checksum::crc32c(&bytes[..84]).to_le_bytes());
        assert_eq!(bytes[1], 4);
        let compacted = Frame::parse(frame.compacted("part".into()).unwrap().to_bytes()).unwrap();
        assert_eq!(compacted.header.original(), frame.header);
        for position in 0..frame.header.encoded_len() {
            let mut damaged = bytes.to_vec();
            damaged[position] ^= 1;
            assert!(
                FrameHeader::decode(&damaged).is_err() && FrameHeader::decode(&bytes[..position]).is_err()
            );
        }
    }
}

#[test]
fn compacted_checkpoint_encoding_is_stable() {
    let header = sample_frame(FrameKind::Events).header;
    let next = FrameHeader { seq: header.seq.next(), base_offset: header.next_offset(), ..header };
    let mut run = DroppedFrameRun::new(&header, Timestamp(0x4142_4344_4546_4748));
    assert!(run.try_append(&DroppedFrameRun::for_compacted_frame(&next)));
    assert_golden("checkpoint_compacted", &run.to_checkpoint().to_bytes());
    let stored = Frame::parse(read_golden("checkpoint_compacted").into()).unwrap();
    let lane = *DroppedFrameRun::from_checkpoint(&stored).unwrap().lanes().next().unwrap().2;
    assert_eq!(
        [lane.start_offset, lane.deleted_end, lane.end_offset],
        [next.base_offset, next.base_offset, next.next_offset()]
    );
}

#[test]
fn checkpoint_of_state_rows_encoding_is_stable() {
    let header = sample_frame(FrameKind::CursorCommit).header;
    let (tick_seq, replaced_at) = (header.seq.next(), Seq(header.seq.0 + 9));
    let mut run = DroppedFrameRun::new(&header, Timestamp(0));
    run.mark_state_replaced_at(replaced_at);
    assert!(run.try_append(&DroppedFrameRun::new(
        &FrameHeader { kind: FrameKind::Tick, seq: tick_seq, ..header },
        Timestamp(0)
    )));
    assert_golden("checkpoint_state_rows", &run.to_checkpoint().to_bytes());
    let stored = Frame::parse(read_golden("checkpoint_state_rows").into()).unwrap();
    let replaced_at_for_replica = |next_seq| {
        let run = DroppedFrameRun::from_checkpoint(&stored).unwrap();
        run.narrow_to_missing_frames(next_seq, |_, _| None).state_replaced_at()
    };
    assert_eq!([header.seq, tick_seq].map(replaced_at_for_replica), [replaced_at, Seq::ZERO]);
}

#[test]
fn index_notes_about_state_rows_are_stable() {
    let (header, store) =
        (sample_frame(FrameKind::CursorCommit).header, Arc::new(MemoryKeyValueStore::new()));
    let (index, shard) = (Index::open(store.clone()).unwrap(), header.shard_id());
    let location = FrameLocation { file_number: 7, byte_offset: 4096, len: 100 };
    let row = StateRow { key: "key".into(), value: "value".into() };
    let mut chain = ChainHash::GENESIS;
    for (seq, row) in (1..).zip([row.clone(), row.clone(), row, StateRow::purge_marker(Seq(1))]) {
        let payload = StateRow::encode_all(&[row]);
        let Frame { header, payload } = Frame::build(FrameHeader { seq: Seq(seq), ..header }, chain, payload);
        let (producer, transaction, max_timestamp) = Default::default();
        let update = FrameIndexUpdate {
            header,
            location,
            producer,
            transaction,
            max_timestamp,
            state_rows: Some(payload),
        };
        index.apply(shard, &[update]).unwrap();
        chain = header.chain_hash;
    }
    index.record_held_frames(shard, 6, &[(Seq(2), location)]).unwrap();
    let mut run = DroppedFrameRun::new(&FrameHeader { seq: Seq(5), ..header }, Timestamp(0));
    run.mark_state_replaced_at(Seq(9));
    index.skip_dropped_frames(shard, &run, location).unwrap();

    let mut notes =
        store.scan(Family::Cursors, &KeyRange::all(), ScanDirection::Forward, usize::MAX).unwrap();
    notes.retain(|(key, _)| key[0] >= SUPERSEDED_ROWS_TAG);
    assert_eq!(notes.iter().map(|(key, _)| key[0]).collect::<Vec<_>>(), [22, 23, 24, 25]);
    assert_golden(
        "index_state_notes",
        &notes.into_iter().flat_map(|(key, value)| [key, value].concat()).collect::<Vec<_>>(),
    );
}

#[test]
fn frame_encoding_is_stable() {
    for kind in FrameKind::ALL {
        let frame = sample_frame(kind);
        assert_golden(&format!("frame_{kind:?}").to_lowercase(), &frame.to_bytes());
        assert_eq!(Frame::parse(frame.to_bytes()).unwrap(), frame);
        let is_checkpoint = kind == FrameKind::Checkpoint;
        assert!(
            frame.directly_follows(ChainHash([0xee; 16]))
                && frame.directly_follows(ChainHash::GENESIS) == is_checkpoint
        );
    }
}

#[test]
fn saved_tail_of_format_1_is_readable() {
    let store = SavedTailStore(Arc::new(SimDisk::new(1)));
    let bytes = [read_golden("frame_events"), read_golden("frame_tick")].concat();
    store.0.create("tail-1-16909060-1286-7-8-2").unwrap().write_at(&bytes, 0).unwrap();
    let (tail, frames) =
        (store.retain(|_| true).unwrap()[0], [FrameKind::Events, FrameKind::Tick].map(sample_frame));
    assert_eq!((tail.shard, tail.first_seq, tail.end.seq), (frames[0].header.shard_id(), Seq(7), Seq(8)));
    assert_eq!(store.read(tail, 0, u64::MAX).unwrap(), frames);
}

#[test]
fn deleted_tail_is_overwritten_even_if_its_deletion_was_interrupted() {
    let dir = tempfile::tempdir().unwrap();
    let disk = meridian_storage::RealDisk::open(dir.path()).unwrap().overwriting_deleted(true);
    let store = SavedTailStore(Arc::new(disk));
    let tail = store.save([sample_frame(FrameKind::Events)].into_iter()).unwrap().unwrap();
    let paths =
        [tail.file_name(), "deleted-tail-1-65537-0-1-1-1".to_owned()].map(|name| dir.path().join(name));
    std::fs::copy(&paths[0], &paths[1]).unwrap();
    let open_files = paths.each_ref().map(|path| std::fs::File::open(path).unwrap());
    assert!(store.retain(|_| false).unwrap().is_empty());
    for (path, file) in paths.iter().zip(open_files) {
        let bytes = std::io::read_to_string(file).unwrap();
        assert!(!path.exists() && !bytes.is_empty() && bytes.bytes().all(|byte| byte == 0));
    }
}

#[test]
fn saved_tail_encoding_is_stable() {
    let name = "tail-1-16909060-1286-506664896818842894-506664896818842894-252711186";
    let frames = [FrameKind::Events, FrameKind::Tick].map(sample_frame);
    let disk = formatted_disk(1);
    SavedTailStore(disk.clone()).save(frames.into_iter()).unwrap();
    assert_golden("saved_tail", &disk.contents(name).unwrap());
}

#[test]
fn checkpoint_encoding_is_stable() {
    let mut run =
        DroppedFrameRun::new(&sample_frame(FrameKind::Events).header, Timestamp(0x4142_4344_4546_4748));
    let batch = RecentProducerBatch {
        first_sequence: 0x5152_5354,
        last_sequence: 0x5556_5758,
        base_offset: Offset(0x595a_5b5c_5d5e_5f60),
        seq: run.first_seq(),
        hlc: Hlc(0x6162_6364_6566_6768),
    };
    let producer = (StreamId(0x6970), Partition(0x7172), ProducerId(0x7374_7576_7778_797a));
    run.record_producer_batch(producer, ProducerEpoch(0x7b7c), batch);
    assert_golden("checkpoint", &run.to_checkpoint().to_bytes());
}

#[test]
fn record_encoding_is_stable() {
    let promise = EpochPromise {
        shard: shard(3),
        epoch: LeaderEpoch(0x0102_0304),
        boot_count: Boot(0x0506_0708_090a_0b0c),
    };
    let truncation =
        VolumeRecord::Truncation { shard: shard(4), first_dropped_seq: Seq(0x0d0e_0f10_1112_1314) };
    let moved_record = VolumeRecord::MovedFrame { shard: shard(5), seq: Seq(0x1516_1718_191a_1b1c) };
    let doubt_record = VolumeRecord::InDoubtStateChange {
        shard: shard(6),
        doubt_start_seq: Some(Seq(0x1d1e_1f20_2122_2324)),
    };
    let cases = [
        ("record_promise", VolumeRecord::EpochPromise(promise)),
        ("record_truncation", truncation),
        ("record_moved", moved_record),
        ("record_doubt", doubt_record),
        (
            "record_applied",
            VolumeRecord::AppliedSeq { shard: shard(7), through_seq: Seq(0x2526_2728_292a_2b2c) },
        ),
        ("record_doubt_over", VolumeRecord::InDoubtStateChange { shard: shard(6), doubt_start_seq: None }),
    ];
    for (name, record) in cases {
        assert_golden(name, &record.encode());
        assert_eq!(VolumeRecord::decode(&record.encode()).unwrap(), record);
    }
}

#[test]
fn write_round_encoding_is_stable() {
    let secret = DiskIdentity::read(&*formatted_disk(1)).unwrap().crc_secret;
    let mut round = RoundBuilder::new(4096);
    assert_golden("round_empty", round.finalise(&secret, 5, 6, 4096));
    round.push(&VolumeEntry::EpochPromise(EpochPromise {
        shard: shard(1),
        epoch: LeaderEpoch(2),
        boot_count: Boot(3),
    }));
    round.push(&VolumeEntry::Truncation { shard: shard(1), first_dropped_seq: Seq(1) });
    round.push(&VolumeEntry::Frame(Frame::build(
        header_fields(shard(1), Seq(1), LogEpoch(2)),
        ChainHash::GENESIS,
        Bytes::from_static(b"an event"),
    )));
    let bytes = round.finalise(&secret, 5, 7, 8192);
    assert_golden("round", bytes);
    let header = RoundHeader::decode(bytes, &secret, 5, 8192).unwrap();
    assert_eq!((header.round_number, header.entry_count, header.body_len), (7, 3, 32 + 32 + 88 + 8));
    assert_eq!(header.encode(CrcSeed::new(&secret, 5)), bytes[..64]);
    assert!(RoundHeader::decode(bytes, &secret, 6, 8192).is_err(), "another generation");
    assert!(RoundHeader::decode(bytes, &secret, 5, 4096).is_err(), "another place");
}

#[test]
fn overlapping_round_encoding_is_stable() {
    let secret = DiskIdentity::read(&*formatted_disk(1)).unwrap().crc_secret;
    let mut round = RoundBuilder::new(4096);
    round.set_overlaps_previous_round(true);
    let bytes = round.finalise(&secret, 5, 6, 4096);
    assert_golden("round_overlapping", bytes);
    assert!(RoundHeader::decode(bytes, &secret, 5, 4096).unwrap().overlaps_previous_round);
}

#[test]
fn moved_frame_encoding_is_stable() {
    let secret = DiskIdentity::read(&*formatted_disk(1)).unwrap().crc_secret;
    let mut round = RoundBuilder::new(4096);
    round.push(&VolumeEntry::InDoubtStateChange { shard: shard(1), doubt_start_seq: Some(Seq(9)) });
    let moved_entry = Frame::build(
        header_fields(shard(1), Seq(3), LogEpoch(2)),
        ChainHash([7; 16]),
        Bytes::from_static(b"again"),
    );
    assert_eq!(round.push(&VolumeEntry::MovedFrame(moved_entry)), 64 + 32 + 32, "the place is the frame's");
    let bytes = round.finalise(&secret, 5, 7, 8192);
    assert_golden("round_moved", bytes);
    let header = RoundHeader::decode(bytes, &secret, 5, 8192).unwrap();
    assert_eq!((header.entry_count, header.body_len), (2, 32 + 32 + 88 + 5));
}

#[test]
fn file_header_encoding_is_stable() {
    let secret = DiskIdentity::read(&*formatted_disk(1)).unwrap().crc_secret;
    let header = FileHeader {
        file_number: 0x0102_0304_0506_0708,
        generation: 0x090a_0b0c_0d0e_0f10,
        first_round_number: 0x1112_1314_1516_1718,
        file_len_bytes: 0x191a_1b1c_1d1e_1f20,
        released_files: ReleasedFiles::default(),
    };
    assert_golden("file_header", &header.encode(&secret));
    assert_eq!(FileHeader::decode(&header.encode(&secret), &secret), Ok(header));
}

/// Pins the encoding of a file header that lists released files. Such a header is stored twice, so the test compares
/// two blocks.
#[test]
fn released_files_encoding_is_stable() {
    let disk = formatted_disk(1);
    let config = VolumeConfig {
        file_bytes: 8 * 4096,
        max_round_bytes: 4096,
        spare_file_count: 0,
        disk_reserve_bytes: 0,
    };
    let (mut volume, _) = Volume::open(disk.clone(), config, &|_| Seq::ZERO).unwrap();
    assert!(volume.release_files(&[], &[]).unwrap().is_empty());
    assert_eq!(volume.release_files(&[(1, 1)], &[]).unwrap(), [1]);
    let file = disk.contents("volume-0000000000000003.rounds").unwrap();
    assert_golden("file_header_released", &file[..2 * 4096]);
}

/// The file names and contents of a whole volume must match the golden (checked-in reference) data.
#[test]
fn volume_layout_is_stable() {
    let disk = formatted_disk(1);
    let config = VolumeConfig {
        file_bytes: 8 * 4096,
        max_round_bytes: 4096,
        spare_file_count: 0,
        disk_reserve_bytes: 0,
    };
    assert_eq!(DiskIdentity::increment_boot_count(&*disk).unwrap(), Boot(1));
    let (mut volume, _) = Volume::open(disk.clone(), config, &|_| Seq::ZERO).unwrap();
    let frame = Frame::build(
        header_fields(shard(0), Seq(1), LogEpoch(1)),
        ChainHash::GENESIS,
        Bytes::from_static(b"x"),
    );
    volume.write_round(&[VolumeEntry::Frame(frame)]).unwrap();
    volume.write_empty_round_if_needed().unwrap();
    let file_names = disk.list().unwrap();
    assert_eq!(file_names, ["volume-0000000000000001.rounds", "volume.boot", "volume.made", "volume.meta"]);
    assert_golden("volume", &disk.contents(&file_names[0]).unwrap());
    assert_golden("boot", &disk.contents("volume.boot").unwrap());
    assert_golden("meta", &disk.contents("volume.meta").unwrap());
    assert_eq!(volume.identity().crc_secret, DiskIdentity::read(&*disk).unwrap().crc_secret);
    assert!(!format!("{:?}", volume.identity()).contains("48"), "the secret {VOLUME_SECRET:?} is not shown");
}

/// Volume format 3: three rounds of one frame each, of which the second and third overlap their predecessors.
#[test]
fn volume_with_overlapping_rounds_is_stable_and_readable() {
    let config = VolumeConfig {
        file_bytes: 8 * 4096,
        max_round_bytes: 4096,
        spare_file_count: 0,
        disk_reserve_bytes: 0,
    };
    let disk = formatted_disk(1);
    let (mut volume, _) = Volume::open(disk.clone(), config, &|_| Seq::ZERO).unwrap();
    let (mut model, mut previous_write) = (VolumeModel::default(), None);
    for _ in 0..3 {
        let entries = [VolumeEntry::Frame(model.next_frame(shard(0), LogEpoch(1), b"x".to_vec()))];
        model.apply(&entries, None);
        assert_eq!(volume.can_start_overlapping_round(89), previous_write.is_some());
        let mut write = volume.begin_round(&entries).unwrap();
        write.run();
        if let Some(write) = previous_write.replace(write) {
            volume.end_round(write).unwrap();
            assert!(volume.take_synced_round().unwrap().is_some());
        }
    }
    assert_golden("volume_overlapping", &disk.contents(&volume_file_name(1)).unwrap());

    let open_stored = |torn_round_offset: Option<u64>| {
        let disk = formatted_disk(1);
        disk.create(&volume_file_name(1)).unwrap().write_at(&read_golden("volume_overlapping"), 0).unwrap();
        if let Some(byte_offset) = torn_round_offset {
            disk.zero_range(&volume_file_name(1), byte_offset, 512);
        }
        Volume::open(disk, config, &|_| Seq::ZERO).unwrap()
    };
    let (volume, recovered) = open_stored(None);
    assert_eq!(model.first_difference(&recovered, &volume.reader(), &|_| Seq::ZERO), None);
    // The third round does not prove that the second was synced.
    let (_, recovered) = open_stored(Some(3 * 4096));
    assert_eq!((recovered.shards[&shard(0)].unapplied_frames.len(), recovered.damage.len()), (1, 0));
}
