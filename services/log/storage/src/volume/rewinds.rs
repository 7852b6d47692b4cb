//! Rewinds the log of a diverged mirror past applied frames, which a truncation record cannot do.
//!
//! A rewind hides a shard's later frames in all earlier volume files from every recovery. It takes three steps, each of
//! which is repeated after a crash: [`request_rewinds`], [`prepare_rewinds`] at the next start, and opening the volume.
//! A running node can rewind a log to its start, which deletes a former replica.
//!
//! The file has two equal halves of whole blocks. A half is big-endian: crc32c of the rest u32 ‖ count u32 ‖ count ×
//! (origin u32 ‖ shard number u16 ‖ last kept seq u64 ‖ first new file u64) ‖ zeros.

use std::collections::BTreeMap;
use std::io;

use bytes::{Buf, BufMut};
use meridian_types::checksum::crc32c;
use meridian_types::{Origin, Seq, ShardId, ShardNo, Timestamp};

use super::error::VolumeError;
use super::{ShardLogEnd, Volume};
use crate::aligned::BLOCK_BYTES;
use crate::disk::Disk;
use crate::index::{Index, IndexError, MetadataRowKind};
use crate::record::VolumeRecord;

/// The number in the name is the format version.
const REWINDS_FILE: &str = "rewinds-1";
const TEMPORARY_FILE: &str = "rewinds-1.tmp";
/// The first new file of a rewind that is not finished.
const PENDING: u64 = u64::MAX;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Rewind {
    shard: ShardId,
    last_kept_seq: Seq,
    first_new_file: u64,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Rewinds(Vec<Rewind>);

/// Makes the next start discard each shard's frames after the given seq.
///
/// # Errors
/// Fails if the list of rewinds cannot be read or written.
pub fn request_rewinds(disk: &dyn Disk, last_kept_seqs: &BTreeMap<ShardId, Seq>) -> Result<(), VolumeError> {
    let mut rewinds = Rewinds::read(disk)?;
    for (&shard, &last_kept_seq) in last_kept_seqs {
        rewinds.0.push(Rewind { shard, last_kept_seq, first_new_file: PENDING });
    }
    rewinds.0.dedup();
    rewinds.store(disk)
}

/// Removes the shards with a requested rewind from the index, so that their kept frames are applied again. Call this
/// before opening the volume and the deletion log.
///
/// # Errors
/// Fails if the list of rewinds or the index cannot be read or written.
pub fn prepare_rewinds(disk: &dyn Disk, index: &Index, now: Timestamp) -> Result<(), VolumeError> {
    let index_error = |error: IndexError| VolumeError::Io {
        action: "rewind a mirror in",
        file_name: "the index".into(),
        source: io::Error::other(error.to_string()),
    };
    let (mut rewinds, mut shards) = (Rewinds::read(disk)?, Vec::new());
    for rewind in rewinds.0.iter_mut().filter(|rewind| rewind.first_new_file == PENDING) {
        // A checkpoint cannot be split.
        let run = index.dropped_seq_range(rewind.shard, rewind.last_kept_seq.next()).map_err(index_error)?;
        rewind.last_kept_seq = run.map_or(rewind.last_kept_seq, |(first_seq, ..)| first_seq.prev());
        shards.push(rewind.shard);
    }
    if shards.is_empty() {
        return Ok(());
    }
    rewinds.store(disk)?;
    index.put_metadata_row(MetadataRowKind::ReplayPoint, &[], &[]).map_err(index_error)?;
    for shard in shards {
        index.reset_shard(shard, now).map_err(index_error)?;
    }
    index.flush().map_err(index_error)
}

impl Volume {
    /// Makes all of a shard's frames void, including any that are written before [`Self::finish_log_deletion`].
    pub(crate) fn begin_log_deletion(&mut self, shard: ShardId) -> io::Result<()> {
        let request = || request_rewinds(&*self.disk, &BTreeMap::from([(shard, Seq::ZERO)]));
        request()
            .or_else(|_| self.file_pool.space_reserve().with_reserve_if_full(request))
            .map_err(io::Error::other)?;
        self.log_ends.insert(shard, ShardLogEnd { seq: Seq::ZERO, location: None });
        Ok(())
    }

    /// Starts a file in which the shard's frames count again. The flushed index must have no rows of the shard.
    pub(crate) fn finish_log_deletion(&mut self, shard: ShardId) -> io::Result<()> {
        let (mut rewinds, first_new_file) =
            (Rewinds::read(&*self.disk).map_err(io::Error::other)?, self.next_file_number);
        self.seal_current_file().map_err(io::Error::other)?;
        self.replay_points.record_erased_shard(shard);
        rewinds.0.retain(|rewind| rewind.shard != shard);
        rewinds.0.push(Rewind { shard, last_kept_seq: Seq::ZERO, first_new_file });
        rewinds.store(&*self.disk).map_err(io::Error::other)
    }
}

impl Rewinds {
    /// Reads the rewinds that are finished or prepared.
    pub fn read_effective(
        disk: &dyn Disk,
        applied_seq_of: &dyn Fn(ShardId) -> Seq,
    ) -> Result<Self, VolumeError> {
        let mut rewinds = Self::read(disk)?;
        rewinds
            .0
            .retain(|rewind| rewind.first_new_file != PENDING || applied_seq_of(rewind.shard) == Seq::ZERO);
        Ok(rewinds)
    }

    pub fn has_pending(&self) -> bool {
        self.0.iter().any(|rewind| rewind.first_new_file == PENDING)
    }

    /// Records that all further frames go to `first_new_file` or later files.
    pub fn finish(mut self, disk: &dyn Disk, first_new_file: u64) -> Result<(), VolumeError> {
        for rewind in &mut self.0 {
            rewind.first_new_file = rewind.first_new_file.min(first_new_file);
        }
        self.store(disk)
    }

    /// Returns the seq after which the shard's frames in `file` are void, if there is one.
    pub fn last_kept_seq(&self, shard: ShardId, file: u64) -> Option<Seq> {
        let later = self.0.iter().filter(|rewind| rewind.shard == shard && file < rewind.first_new_file);
        later.map(|rewind| rewind.last_kept_seq).min()
    }

    /// Lowers the seq in a record of `file`, so that it implies no void frame.
    pub fn limit_record(&self, mut record: VolumeRecord, file: u64) -> VolumeRecord {
        match &mut record {
            VolumeRecord::AppliedSeq { shard, through_seq: seq } => {
                *seq = self.last_kept_seq(*shard, file).map_or(*seq, |kept| kept.min(*seq));
            }
            VolumeRecord::Truncation { shard, first_dropped_seq: seq }
            | VolumeRecord::InDoubtStateChange { shard, doubt_start_seq: Some(seq) } => {
                *seq = self.last_kept_seq(*shard, file).map_or(*seq, |kept| kept.next().min(*seq));
            }
            _ => {}
        }
        record
    }

    fn read(disk: &dyn Disk) -> Result<Self, VolumeError> {
        let read = || -> io::Result<Self> {
            let file = match disk.open(REWINDS_FILE) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Self::default()),
                result => result?,
            };
            let half_len = file.len()? / 2;
            let read_half = |byte_offset: u64| {
                let mut bytes = vec![0; half_len as usize];
                file.read_at(&mut bytes, byte_offset).ok()?;
                Self::decode(&bytes)
            };
            let rewinds = [0, half_len].into_iter().find_map(read_half);
            rewinds.ok_or_else(|| io::Error::other("the file is damaged; replace the node"))
        };
        read().map_err(|source| VolumeError::Io { action: "read", file_name: REWINDS_FILE.into(), source })
    }

    fn store(&self, disk: &dyn Disk) -> Result<(), VolumeError> {
        let write = || -> io::Result<()> {
            let file = disk.create(TEMPORARY_FILE)?;
            file.write_at(&self.encode().repeat(2), 0)?;
            file.sync_data()?;
            disk.rename(TEMPORARY_FILE, REWINDS_FILE)?;
            disk.sync_dir()
        };
        write().map_err(|source| VolumeError::Io { action: "write", file_name: REWINDS_FILE.into(), source })
    }

    fn encode(&self) -> Vec<u8> {
        let mut bytes = vec![0_u8; 4];
        bytes.put_u32(self.0.len() as u32);
        for rewind in &self.0 {
            bytes.put_u32(rewind.shard.origin.to_u32());
            bytes.put_u16(rewind.shard.no.0);
            bytes.put_u64(rewind.last_kept_seq.0);
            bytes.put_u64(rewind.first_new_file);
        }
        bytes.resize(bytes.len().next_multiple_of(BLOCK_BYTES), 0);
        let crc = crc32c(&bytes[4..]);
        bytes[..4].copy_from_slice(&crc.to_be_bytes());
        bytes
    }

    fn decode(mut bytes: &[u8]) -> Option<Self> {
        if bytes.try_get_u32().ok()? != crc32c(bytes) {
            return None;
        }
        let mut rewinds = Vec::new();
        for _ in 0..bytes.try_get_u32().ok()? {
            let origin = Origin::from_u32(bytes.try_get_u32().ok()?);
            rewinds.push(Rewind {
                shard: ShardId { origin, no: ShardNo(bytes.try_get_u16().ok()?) },
                last_kept_seq: Seq(bytes.try_get_u64().ok()?),
                first_new_file: bytes.try_get_u64().ok()?,
            });
        }
        Some(Self(rewinds))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::SimDisk;

    #[test]
    fn encoding_is_stable_and_survives_one_damaged_half() {
        let shard = ShardId { origin: Origin::from_u32(0x2_0001), no: ShardNo(3) };
        let rewinds = Rewinds(vec![Rewind { shard, last_kept_seq: Seq(4), first_new_file: 5 }]);
        let fixture: &[u8] = include_bytes!("../../golden/rewinds-1");
        let disk = SimDisk::new(1);
        rewinds.store(&disk).unwrap();
        assert_eq!(&disk.contents(REWINDS_FILE).unwrap()[..], fixture);
        disk.open(REWINDS_FILE).unwrap().write_at(fixture, 0).unwrap();
        assert!(disk.flip_bits(REWINDS_FILE, 9, 1));
        assert_eq!(Rewinds::read(&disk).unwrap(), rewinds);
        assert!(disk.flip_bits(REWINDS_FILE, BLOCK_BYTES as u64 + 9, 1));
        assert!(Rewinds::read(&disk).is_err());
    }
}
