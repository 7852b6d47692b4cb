//! Tests that span reads, cached reads and scans return the same frames as individual reads.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use crate::common::{VolumeModel, formatted_disk, shard};
use meridian_storage::disk::{DiskObserver, ObservedDisk};
use meridian_storage::volume::{ReadPurpose, volume_file_name};
use meridian_storage::{
    DiskIdentity, FrameLocation, ReadError, ScannedFile, SimDisk, Volume, VolumeConfig, VolumeEntry,
    VolumeReader,
};
use meridian_types::{LogEpoch, Seq, ShardId};
use rand::rngs::Xoshiro256PlusPlus as Rng;
use rand::seq::SliceRandom;
use rand::{RngExt, SeedableRng};

const CONFIG: VolumeConfig = VolumeConfig {
    file_bytes: 4 << 20,
    max_round_bytes: 1 << 20,
    spare_file_count: 1,
    disk_reserve_bytes: 0,
};

type WrittenFrameLocations = Vec<(ShardId, Seq, FrameLocation)>;

/// Writes several volume files with frames of many sizes. Some frames are longer than a span, the chunk of a file that
/// is read and cached as a unit.
fn build_volume(disk: &Arc<SimDisk>) -> (Volume, WrittenFrameLocations) {
    let (mut volume, _) = Volume::open(disk.clone(), CONFIG, &|_| Seq::ZERO).unwrap();
    let mut rng = Rng::seed_from_u64(1);
    let (mut model, mut frames) = (VolumeModel::default(), Vec::new());
    for round in 0..60 {
        let max_payload_bytes = [300, 20_000, 200_000, 1_500_000][round % 4];
        let payload = vec![rng.random(); rng.random_range(0..max_payload_bytes)];
        let frame = model.next_frame(shard(rng.random_range(0..3)), LogEpoch(1), payload);
        let (id, seq) = (frame.header.shard_id(), frame.header.seq);
        let entries = [VolumeEntry::Frame(frame)];
        let locations = volume.write_round(&entries).unwrap();
        model.apply(&entries, Some(&locations));
        frames.push((id, seq, locations[0].unwrap()));
    }
    assert!(frames.last().unwrap().2.file_number > 3, "several files");
    (volume, frames)
}

#[test]
fn concurrent_span_reads_match_single_reads() {
    let disk = formatted_disk(1);
    let (volume, frames) = build_volume(&disk);
    let reader = volume.reader();
    let span_bytes = reader.file_span_bytes();
    std::thread::scope(|scope| {
        for thread in 0..3 {
            let (reader, mut frames) = (reader.clone(), frames.clone());
            scope.spawn(move || {
                let mut span_reader = reader.file_span_reader();
                for pass in 0..4 {
                    if pass > 0 {
                        frames.shuffle(&mut Rng::seed_from_u64(thread * 10 + pass));
                    }
                    for &(id, seq, location) in &frames {
                        let expected_frame = reader.read_expected_frame(location, id, seq).unwrap();
                        if seq.0 % 3 == thread {
                            reader.prefetch_next_file_span();
                            span_reader = reader.file_span_reader();
                        }
                        assert_eq!(span_reader.read(location, id, seq).unwrap(), expected_frame);
                        assert!(
                            pass > 0
                                || location.byte_offset / span_bytes > 14
                                || reader.cached_file_span_count() > 0
                        );
                    }
                    reader.evict_idle_file_spans();
                }
            });
        }
    });
    for &(id, seq, location) in &frames {
        let wrong_seq_result = reader.file_span_reader().read(location, id, seq.next());
        assert!(matches!(wrong_seq_result, Err(ReadError::WrongFrame { .. })), "{wrong_seq_result:?}");
        let unknown_file = FrameLocation { file_number: location.file_number + 99, ..location };
        assert!(matches!(
            reader.file_span_reader().read(unknown_file, id, seq),
            Err(ReadError::OutOfBounds(_))
        ));
    }
}

#[test]
fn damage_affects_only_the_damaged_frame() {
    let disk = formatted_disk(2);
    let (volume, frames) = build_volume(&disk);
    let reader = volume.reader();
    let (_, _, damaged_location) = frames[1];
    assert!(disk.flip_bits(
        &volume_file_name(damaged_location.file_number),
        damaged_location.byte_offset + u64::from(damaged_location.len) - 1,
        4
    ));
    for (number, &(id, seq, location)) in frames.iter().enumerate() {
        let read_result = reader.file_span_reader().read(location, id, seq);
        assert_eq!(read_result.is_err(), number == 1, "{read_result:?}");
    }
    // A cached span (a chunk of a volume file) keeps serving the bytes that it read, and is evicted once idle.
    let (id, seq, location) = frames[0];
    assert!(reader.file_span_reader().read(location, id, seq).is_ok());
    assert!(disk.flip_bits(&volume_file_name(location.file_number), location.byte_offset + 40, 4));
    assert!(reader.read_expected_frame(location, id, seq).is_err());
    assert!(reader.file_span_reader().read(location, id, seq).is_ok(), "from memory");
    reader.evict_idle_file_spans();
    assert!(reader.cached_file_span_count() > 0, "it was used");
    reader.evict_idle_file_spans();
    assert_eq!(reader.cached_file_span_count(), 0);
    assert!(reader.file_span_reader().read(location, id, seq).is_err());
}

#[test]
fn does_not_cache_unsynced_spans() {
    let disk = formatted_disk(3);
    let (mut volume, _) = Volume::open(disk, CONFIG, &|_| Seq::ZERO).unwrap();
    let reader = volume.reader();
    let mut model = VolumeModel::default();
    for _ in 0..40 {
        let frame = model.next_frame(shard(0), LogEpoch(1), vec![7; 60_000]);
        let seq = frame.header.seq;
        let entries = [VolumeEntry::Frame(frame.clone())];
        let locations = volume.write_round(&entries).unwrap();
        model.apply(&entries, Some(&locations));
        // The frame is in a file chunk that is still being written. If that chunk were cached, it would lack the later
        // frames.
        assert_eq!(reader.file_span_reader().read(locations[0].unwrap(), shard(0), seq).unwrap(), frame);
    }
}

#[test]
fn cached_reads_match_single_reads_and_report_damage() {
    let disk = formatted_disk(4);
    let (volume, frames) = build_volume(&disk);
    let reader = volume.reader();
    let is_large = |location: &FrameLocation| location.len >= VolumeReader::MIN_LARGE_FRAME_BYTES;
    let damaged = frames.iter().map(|(_, _, location)| *location).find(is_large).unwrap();
    assert!(disk.flip_bits(&volume_file_name(damaged.file_number), damaged.byte_offset + 1000, 4));
    for &(id, seq, location) in &frames {
        if seq.0 % 2 == 0 {
            reader.schedule_read_ahead(location, ReadPurpose::Delivery);
            reader.read_scheduled_frames();
        }
        let read = |location, seq| reader.read_cached_frame(location, id, seq, ReadPurpose::Delivery);
        if location == damaged {
            assert!(matches!(read(location, seq), Err(ReadError::Damaged { .. })));
            continue;
        }
        assert_eq!(read(location, seq).unwrap(), reader.read(location).unwrap());
        assert!(matches!(read(location, seq.next()), Err(ReadError::WrongFrame { .. })));
        let unsynced = FrameLocation { byte_offset: location.byte_offset + CONFIG.file_bytes, ..location };
        assert!(matches!(read(unsynced, seq), Err(ReadError::OutOfBounds(_))));
    }
}

#[derive(Default)]
struct DirectReadCount(AtomicUsize);

impl DiskObserver for DirectReadCount {
    fn before_uncached_read(&self, _bytes: usize) {
        self.0.fetch_add(1, Ordering::Relaxed);
    }
}

#[test]
fn large_frame_is_read_ahead_directly_and_reread_through_page_cache() {
    let direct_reads = Arc::new(DirectReadCount::default());
    let disk = Arc::new(ObservedDisk::new(formatted_disk(5), direct_reads.clone()));
    let (mut volume, _) = Volume::open(disk, CONFIG, &|_| Seq::ZERO).unwrap();
    let frame = VolumeModel::default().next_frame(shard(0), LogEpoch(1), vec![7; 200_000]);
    let location = volume.write_round(&[VolumeEntry::Frame(frame.clone())]).unwrap()[0].unwrap();
    let reader = volume.reader();
    let count_direct_reads = |purpose| {
        direct_reads.0.store(0, Ordering::Relaxed);
        assert_eq!(reader.read_cached_frame(location, shard(0), frame.header.seq, purpose).unwrap(), frame);
        direct_reads.0.load(Ordering::Relaxed)
    };
    let evict = || (0..2).for_each(|_| reader.evict_idle_file_spans());

    direct_reads.0.store(0, Ordering::Relaxed);
    reader.schedule_read_ahead(location, ReadPurpose::Delivery);
    assert!(reader.has_pending_read_ahead());
    reader.read_scheduled_frames();
    assert_eq!((reader.has_pending_read_ahead(), direct_reads.0.load(Ordering::Relaxed)), (false, 1));
    assert_eq!(count_direct_reads(ReadPurpose::Replication), 0, "the frame is cached");
    evict();
    assert_eq!(count_direct_reads(ReadPurpose::Delivery), 0, "a consumer's second read fills the page cache");
    evict();
    assert_eq!(count_direct_reads(ReadPurpose::Replication), 1);
}

#[test]
fn consumers_share_small_frames_from_the_second_read_until_they_are_idle() {
    let disk = formatted_disk(6);
    let (volume, frames) = build_volume(&disk);
    let (reader, (id, seq, location)) = (volume.reader(), frames[0]);
    let read = |purpose| reader.read_cached_frame(location, id, seq, purpose);
    // While the frame is damaged on the disk, only a read from memory succeeds.
    let toggle_damage =
        || assert!(disk.flip_bits(&volume_file_name(location.file_number), location.byte_offset + 40, 4));
    let frame = read(ReadPurpose::Delivery).unwrap();
    toggle_damage();
    assert!(read(ReadPurpose::Delivery).is_err(), "a single consumer fills no cache");
    toggle_damage();
    read(ReadPurpose::Delivery).unwrap();
    toggle_damage();
    assert_eq!(read(ReadPurpose::Delivery).unwrap(), frame);
    assert!(read(ReadPurpose::Replication).is_err());
    (0..2).for_each(|_| reader.evict_idle_file_spans());
    assert!(read(ReadPurpose::Delivery).is_err());
}

fn parse_whole_file(disk: &SimDisk, volume: &Volume, file: u64) -> ScannedFile {
    let (_, len) =
        volume.reader().file_numbers_and_lengths().into_iter().find(|(other, _)| *other == file).unwrap();
    let bytes = disk.contents(&volume_file_name(file)).unwrap();
    ScannedFile::parse(&bytes[..len as usize], &DiskIdentity::read(disk).unwrap().crc_secret, file)
}

#[test]
fn scan_finds_the_same_entries_and_header_damage_as_a_whole_read() {
    let disk = formatted_disk(7);
    let (volume, frames) = build_volume(&disk);
    for &(_, _, FrameLocation { file_number, byte_offset, .. }) in frames.iter().step_by(3) {
        let scan = || volume.reader().scan(file_number).unwrap().unwrap();
        assert_eq!(scan(), parse_whole_file(&disk, &volume, file_number));
        assert!(scan().next_round_number().is_some());
        // Damage the frame's header, and then the round's.
        for position in [byte_offset + 40, byte_offset - 20] {
            assert!(disk.flip_bits(&volume_file_name(file_number), position, 4));
            assert_eq!(scan(), parse_whole_file(&disk, &volume, file_number));
            assert!(disk.flip_bits(&volume_file_name(file_number), position, 4));
        }
    }
}

#[derive(Default)]
struct DirectReadBytes(AtomicUsize);

impl DiskObserver for DirectReadBytes {
    fn before_uncached_read(&self, bytes: usize) {
        self.0.fetch_add(bytes, Ordering::Relaxed);
    }
}

#[test]
fn scan_skips_large_payloads() {
    let (disk, read_bytes) = (formatted_disk(8), Arc::new(DirectReadBytes::default()));
    let observed_disk = Arc::new(ObservedDisk::new(disk.clone(), read_bytes.clone()));
    let (mut volume, _) = Volume::open(observed_disk, CONFIG, &|_| Seq::ZERO).unwrap();
    let mut model = VolumeModel::default();
    for _ in 0..5 {
        let frame = |no| VolumeEntry::Frame(model.next_frame(shard(no), LogEpoch(1), vec![7; 250_000]));
        let entries =
            [VolumeEntry::AppliedSeq { shard: shard(0), through_seq: Seq::ZERO }, frame(0), frame(1)];
        let locations = volume.write_round(&entries).unwrap();
        model.apply(&entries, Some(&locations));
    }
    let (file, written_bytes) = volume.reader().write_position();
    read_bytes.0.store(0, Ordering::Relaxed);
    assert_eq!(volume.reader().scan(file).unwrap().unwrap(), parse_whole_file(&disk, &volume, file));
    assert!(read_bytes.0.load(Ordering::Relaxed) < written_bytes as usize / 5);
    assert_eq!(volume.reader().scan_up_to(file, 15).unwrap(), volume.reader().scan(file).unwrap());
    assert_eq!(volume.reader().scan_up_to(file, 14).unwrap(), None, "a partial scan is not returned");
}
