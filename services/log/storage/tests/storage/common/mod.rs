//! Shared volume test helpers: frame builders and a model of the expected contents.

use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use meridian_storage::{
    ChainHash, Disk as _, DiskIdentity, EpochPromise, Frame, FrameHeader, FrameKind, FrameLocation,
    RecoveredVolume, SimDisk, VolumeEntry, VolumeReader,
};
use meridian_types::{
    ClusterUuid, DiskUuid, Hlc, LogEpoch, NodeId, Offset, Origin, Partition, RegionId, Seq, ShardId, ShardNo,
    StreamId, TenantId,
};
use uuid::Uuid;

pub const VOLUME_SECRET: [u8; 16] = *b"0123456789abcdef";

/// Returns the seeds to run. Their number is `base_count` multiplied by the environment variable `MERIDIAN_SEEDS`.
pub fn seeds_to_run(base_count: u64) -> std::ops::Range<u64> {
    let seed_multiplier =
        std::env::var("MERIDIAN_SEEDS").map_or(1, |n| n.parse().expect("MERIDIAN_SEEDS is a number"));
    // `MERIDIAN_SEED=n` reruns a single seed.
    match std::env::var("MERIDIAN_SEED") {
        Ok(seed) => {
            let seed = seed.parse().expect("MERIDIAN_SEED is a number");
            seed..seed + 1
        }
        Err(_) => 0..base_count * seed_multiplier,
    }
}

pub fn shard(no: u16) -> ShardId {
    ShardId { origin: Origin::first(RegionId(1 + no % 2)), no: ShardNo(no) }
}

pub fn formatted_disk(seed: u64) -> Arc<SimDisk> {
    let disk = SimDisk::new(seed);
    DiskIdentity::format_disk_with_secret(
        &disk,
        ClusterUuid(Uuid::from_u128(1)),
        NodeId(1),
        DiskUuid(Uuid::from_u128(2)),
        VOLUME_SECRET,
    )
    .expect("format empty disk");
    Arc::new(disk)
}

pub fn header_fields(shard: ShardId, seq: Seq, epoch: LogEpoch) -> FrameHeader {
    FrameHeader {
        kind: FrameKind::Events,
        origin: shard.origin,
        shard: shard.no,
        seq,
        log_epoch: epoch,
        hlc: Hlc(seq.0.wrapping_shl(16)),
        tenant: TenantId::DEFAULT,
        stream: StreamId(7),
        partition: Partition(u32::from(shard.no.0)),
        base_offset: Offset(seq.0.wrapping_mul(10)),
        event_count: 10,
        payload_len: 0,
        payload_crc: 0,
        extension: Default::default(),
        chain_hash: ChainHash::GENESIS,
    }
}

pub fn frame(shard: ShardId, seq: Seq, epoch: LogEpoch, prev: ChainHash, payload: Vec<u8>) -> Frame {
    Frame::build(header_fields(shard, seq, epoch), prev, Bytes::from(payload))
}

/// Copies a simulated disk's files into a real directory.
pub fn copy_files_to_dir(disk: &SimDisk, dir: &Path) {
    for name in disk.list().expect("list simulated disk") {
        let bytes = disk.contents(&name).expect("read simulated file");
        std::fs::write(dir.join(&name), bytes).expect("write file");
    }
}

/// Captures a directory's file names, contents and change times, to check that inspection modifies nothing.
pub fn snapshot_dir(dir: &Path) -> BTreeMap<PathBuf, (Vec<u8>, [i64; 4])> {
    let snapshot_entry = |path: PathBuf| {
        let metadata = path.metadata().expect("read metadata");
        let bytes = if metadata.is_dir() { Vec::new() } else { std::fs::read(&path).expect("read file") };
        (path, (bytes, [metadata.mtime(), metadata.mtime_nsec(), metadata.ctime(), metadata.ctime_nsec()]))
    };
    let files = std::fs::read_dir(dir).expect("read directory").map(|file| file.expect("a file").path());
    files.chain([dir.to_owned()]).map(snapshot_entry).collect()
}

/// The expected state of a volume: each shard's frames, with their locations once acknowledged, and its leader-epoch
/// promise.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct VolumeModel {
    pub shards: BTreeMap<ShardId, Vec<(Frame, Option<FrameLocation>)>>,
    pub promises: BTreeMap<ShardId, EpochPromise>,
}

impl VolumeModel {
    pub fn apply(&mut self, entries: &[VolumeEntry], locations: Option<&[Option<FrameLocation>]>) {
        for (i, entry) in entries.iter().enumerate() {
            match entry {
                VolumeEntry::Frame(frame) => {
                    let log = self.shards.entry(frame.header.shard_id()).or_default();
                    assert_eq!(frame.header.seq.0, log.len() as u64 + 1, "the test itself is wrong");
                    log.push((frame.clone(), locations.and_then(|locations| locations[i])));
                }
                VolumeEntry::EpochPromise(promise) => {
                    self.promises.insert(promise.shard, *promise);
                }
                VolumeEntry::Truncation { shard, first_dropped_seq } => {
                    self.shards.entry(*shard).or_default().truncate(first_dropped_seq.prev().0 as usize);
                }
                // These entries do not change a log's contents.
                VolumeEntry::MovedFrame(_)
                | VolumeEntry::InDoubtStateChange { .. }
                | VolumeEntry::AppliedSeq { .. } => {}
            }
        }
    }

    /// Builds the shard's next frame.
    pub fn next_frame(&self, shard: ShardId, epoch: LogEpoch, payload: Vec<u8>) -> Frame {
        let last_frame = self.shards.get(&shard).and_then(|log| log.last());
        let (seq, chain_hash) = last_frame
            .map_or((Seq(1), ChainHash::GENESIS), |(f, _)| (f.header.seq.next(), f.header.chain_hash));
        frame(shard, seq, epoch, chain_hash, payload)
    }

    /// Returns the first difference from the recovered volume, or `None` if it matches and is undamaged.
    pub fn first_difference(
        &self,
        recovered: &RecoveredVolume,
        reader: &VolumeReader,
        applied_seq_of: &dyn Fn(ShardId) -> Seq,
    ) -> Option<String> {
        if recovered.has_unidentified_damage || !recovered.damage.is_empty() {
            return Some(format!("damage: {:?}", recovered.damage));
        }
        if recovered.epoch_promises != self.promises {
            return Some(format!("promises {:?}, not {:?}", recovered.epoch_promises, self.promises));
        }
        if let Some(unknown_shard) = recovered.shards.keys().find(|id| !self.shards.contains_key(id)) {
            return Some(format!("shard {unknown_shard} is none of ours"));
        }
        for (id, log) in &self.shards {
            let recovered_shard = recovered.shards.get(id).cloned().unwrap_or_default();
            if !recovered_shard.missing_seqs.is_empty() || recovered_shard.first_in_doubt_seq.is_some() {
                return Some(format!(
                    "{id}: missing {:?}, unsure {:?}",
                    recovered_shard.missing_seqs, recovered_shard.first_in_doubt_seq
                ));
            }
            if recovered_shard.last_header != log.last().map(|(frame, _)| frame.header) {
                return Some(format!(
                    "{id}: last {:?}, expected {} frames",
                    recovered_shard.last_header,
                    log.len()
                ));
            }
            let expected_frames = &log[log.len().min(applied_seq_of(*id).0 as usize)..];
            if recovered_shard.unapplied_frames.len() != expected_frames.len() {
                return Some(format!(
                    "{id}: {} frames, expected {}",
                    recovered_shard.unapplied_frames.len(),
                    expected_frames.len()
                ));
            }
            for ((seq, location), (frame, acked_location)) in
                recovered_shard.unapplied_frames.iter().zip(expected_frames)
            {
                let read_result = reader.read_expected_frame(*location, *id, *seq);
                if read_result.as_ref().ok() != Some(frame) || *seq != frame.header.seq {
                    return Some(format!("{id}:{seq} reads {read_result:?}"));
                }
                if acked_location.is_some_and(|acked_location| acked_location != *location) {
                    return Some(format!("{id}:{seq} has moved from {acked_location:?} to {location:?}"));
                }
            }
            // Every frame location that a write has returned must stay readable.
            for (frame, location) in log {
                if let Some(location) = location
                    && reader.read_expected_frame_uncached(*location, *id, frame.header.seq).ok().as_ref()
                        != Some(frame)
                {
                    return Some(format!("{id}:{} cannot be read at {location:?}", frame.header.seq));
                }
            }
        }
        None
    }
}
