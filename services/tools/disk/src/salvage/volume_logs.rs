//! Reads the logs of a stopped node without its index.

use std::path::Path;
use std::sync::Arc;

use meridian_storage::volume::{recover_volume_read_only, volume_file_name};
use meridian_storage::{ChainHash, Disk as _, Frame, FrameLocation, ReadOnlyDisk, RecoveredVolume};
use meridian_types::{Seq, ShardId};

pub struct VolumeLogs {
    disk: Arc<ReadOnlyDisk>,
    /// Lists every intact frame as unapplied.
    pub recovered: RecoveredVolume,
}

impl VolumeLogs {
    pub fn open(dir: &Path) -> std::io::Result<Self> {
        let disk = Arc::new(ReadOnlyDisk::open(dir)?);
        let recovered = recover_volume_read_only(&disk, None, &|_| Seq::ZERO, &|_, _| {})
            .map_err(std::io::Error::other)?;
        Ok(Self { disk, recovered })
    }

    pub fn read(&self, location: FrameLocation) -> Option<Frame> {
        let mut bytes = vec![0_u8; location.len as usize];
        let file = self.disk.open(&volume_file_name(location.file_number)).ok()?;
        file.read_at(&mut bytes, location.byte_offset).ok()?;
        Frame::parse(bytes.into()).ok()
    }

    /// Returns `None` if the frame is missing or inside a checkpoint.
    pub fn chain_hash_at(&self, shard: ShardId, seq: Seq) -> Option<ChainHash> {
        if seq == Seq::ZERO {
            return Some(ChainHash::GENESIS);
        }
        let frames = &self.recovered.shards.get(&shard)?.unapplied_frames;
        let index = frames.partition_point(|(first_seq, _)| *first_seq <= seq).checked_sub(1)?;
        let header = self.read(frames[index].1)?.header;
        (header.last_seq() == seq).then_some(header.chain_hash)
    }
}
