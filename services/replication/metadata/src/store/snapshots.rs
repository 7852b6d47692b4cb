//! Reads and writes snapshot files, which contain the encoded state machine and its last applied log id.
//!
//! ```text
//!   0  magic "MRDNSNAP"
//!   8  version, u32 LE
//!  12  crc32c of the whole file with these 4 bytes zero, u32 LE
//!  16  length of the body, u64 LE
//!  24  body: protobuf RaftSnapshotFile
//! ```

use std::fs::{self, File};
use std::io::Write as _;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use meridian_wire::v1::RaftSnapshotFile;
use prost::Message as _;

use super::anchor::sync_parent_dir;
use super::disk::{RaftGroupFiles, run_blocking};
use super::error::StoreError;
use crate::raft::{
    LogId, Snapshot, SnapshotMeta, log_id_from_wire, log_id_to_wire, snapshot_meta_from_wire,
    snapshot_meta_to_wire,
};

const SNAPSHOT_MAGIC: &[u8; 8] = b"MRDNSNAP";
const SNAPSHOT_FORMAT_VERSION: u32 = 1;
const SNAPSHOT_HEADER_BYTES: usize = 24;
const CRC_BYTE_RANGE: std::ops::Range<usize> = 12..16;

impl RaftGroupFiles {
    /// Saves a snapshot and deletes the previous one. Ignores a snapshot that is not newer than the stored one.
    pub(super) fn save_snapshot(&self, meta: &SnapshotMeta, state: Bytes) -> Result<(), StoreError> {
        let Some(id) = meta.last_log_id else { return Ok(()) };
        run_blocking(|| {
            let mut writer = self.lock_writer_state();
            let previous_id = writer.anchor.anchor().snapshot.as_ref().map(log_id_from_wire);
            if previous_id.is_some_and(|previous_id| previous_id >= id) {
                return Ok(());
            }
            write_snapshot_file(&snapshot_path(&self.dir, &id), meta, state)?;
            writer.anchor.update(|anchor| anchor.snapshot = Some(log_id_to_wire(&id)))?;
            if let Some(previous_id) = previous_id {
                let path = snapshot_path(&self.dir, &previous_id);
                fs::remove_file(&path).map_err(StoreError::io(path))?;
            }
            Ok(())
        })
    }

    /// Loads the current snapshot, if there is one.
    pub(super) fn load_snapshot(&self) -> Result<Option<Snapshot>, StoreError> {
        run_blocking(|| {
            let writer = self.lock_writer_state();
            let id = writer.anchor.anchor().snapshot.as_ref().map(log_id_from_wire);
            id.map(|id| read_snapshot_file(&self.dir, &id)).transpose()
        })
    }
}

fn snapshot_path(dir: &Path, id: &LogId) -> PathBuf {
    let name = format!("{:020}-{}-{}.snapshot", id.index, id.leader_id.term, id.leader_id.node_id);
    RaftGroupFiles::snapshot_dir(dir).join(name)
}

fn write_snapshot_file(path: &Path, meta: &SnapshotMeta, state: Bytes) -> Result<(), StoreError> {
    let body = RaftSnapshotFile { meta: Some(snapshot_meta_to_wire(meta)), state }.encode_to_vec();
    let mut header = [0; SNAPSHOT_HEADER_BYTES];
    header[..8].copy_from_slice(SNAPSHOT_MAGIC);
    header[8..12].copy_from_slice(&SNAPSHOT_FORMAT_VERSION.to_le_bytes());
    header[16..].copy_from_slice(&(body.len() as u64).to_le_bytes());
    let crc = crc32c::crc32c_append(crc32c::crc32c(&header), &body);
    header[CRC_BYTE_RANGE].copy_from_slice(&crc.to_le_bytes());

    let temp_path = path.with_extension("new");
    let mut file = File::create(&temp_path).map_err(StoreError::io(&temp_path))?;
    file.write_all(&header)
        .and_then(|()| file.write_all(&body))
        .inspect_err(|_| _ = fs::remove_file(&temp_path))
        .map_err(StoreError::io(&temp_path))?;
    file.sync_all().map_err(StoreError::failed_sync(&temp_path))?;
    fs::rename(&temp_path, path).map_err(StoreError::io(path))?;
    sync_parent_dir(path)
}

/// Reads the snapshot at `id`. A missing file counts as damage.
pub(super) fn read_snapshot_file(dir: &Path, id: &LogId) -> Result<Snapshot, StoreError> {
    let path = snapshot_path(dir, id);
    let damaged_error = |reason: &str| StoreError::damaged(&path, reason);
    let bytes = match fs::read(&path) {
        Ok(bytes) => Bytes::from(bytes),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => {
            return Err(damaged_error("it is missing"));
        }
        Err(error) => return Err(StoreError::io(&path)(error)),
    };
    if bytes.len() < SNAPSHOT_HEADER_BYTES {
        return Err(damaged_error("it is truncated"));
    }
    let mut header = [0; SNAPSHOT_HEADER_BYTES];
    header.copy_from_slice(&bytes[..SNAPSHOT_HEADER_BYTES]);
    let read_u32 = |byte_offset: usize| {
        u32::from_le_bytes([
            bytes[byte_offset],
            bytes[byte_offset + 1],
            bytes[byte_offset + 2],
            bytes[byte_offset + 3],
        ])
    };
    let body_len = u64::from(read_u32(16)) | u64::from(read_u32(20)) << 32;
    header[CRC_BYTE_RANGE].fill(0);
    let body = bytes.slice(SNAPSHOT_HEADER_BYTES..);
    let crc = crc32c::crc32c_append(crc32c::crc32c(&header), &body);
    if &header[..8] != SNAPSHOT_MAGIC
        || body.len() as u64 != body_len
        || crc != read_u32(CRC_BYTE_RANGE.start)
    {
        return Err(damaged_error("it is truncated or fails its checksum"));
    }
    if read_u32(8) != SNAPSHOT_FORMAT_VERSION {
        return Err(StoreError::NewerVersion { path, detail: format!("snapshot version {}", read_u32(8)) });
    }
    let file = RaftSnapshotFile::decode(body).map_err(|error| damaged_error(&error.to_string()))?;
    let meta = file
        .meta
        .ok_or_else(|| damaged_error("it has no metadata"))
        .and_then(|meta| snapshot_meta_from_wire(meta).map_err(|error| damaged_error(error.0)))?;
    if meta.last_log_id.as_ref() != Some(id) {
        return Err(damaged_error("the snapshot does not end at the expected Raft log entry"));
    }
    Ok(Snapshot { meta, snapshot: file.state })
}
