//! Stores the identity of a data directory (cluster, node and disk) and its boot counter.
//!
//! A directory that belongs to another node, or was written by a newer version, is rejected without any write.
//!
//! `volume.meta` is written once; `volume.boot` holds the boot counter. Each file contains the same block twice, so a
//! single bit flip neither loses the volume's secret nor prevents a start. A block is [`BLOCK_BYTES`] bytes, little
//! endian, with zeros between the fields and the CRC:
//!
//! | offset | bytes | volume.meta | volume.boot |
//! | --- | --- | --- | --- |
//! | 0 | 8 | `MRDNMETA` | `MRDNBOOT` |
//! | 8 | 4 | on-disk format version | the same |
//! | 12 | 4 | node | zero |
//! | 16 | 16 | cluster uuid | boot (8 bytes), zero |
//! | 32 | 16 | disk uuid | zero |
//! | 48 | 16 | the volume's secret | zero |
//! | 4092 | 4 | crc32c of bytes 0..4092 | the same |

use std::fmt;
use std::io;
use std::path::Path;

use meridian_types::{Boot, ClusterUuid, DiskUuid, NodeId};
use rand::RngExt;
use uuid::Uuid;

use crate::aligned::BLOCK_BYTES;
use crate::disk::{Disk, ReadOnlyDisk};
use crate::volume::release_reserve_for_startup;

/// The on-disk format that this build writes, and the newest that it reads.
pub const DISK_FORMAT_VERSION: u32 = 1;

/// Marker file that [`crate::Volume`] writes once it has created a volume in the directory.
pub(crate) const VOLUME_CREATED_MARKER_FILE: &str = "volume.made";

const IDENTITY_FILE: &str = "volume.meta";
const BOOT_COUNT_FILE: &str = "volume.boot";
const IDENTITY_FILE_MAGIC: &[u8; 8] = b"MRDNMETA";
const BOOT_COUNT_FILE_MAGIC: &[u8; 8] = b"MRDNBOOT";
const BLOCK_CRC_POSITION: usize = BLOCK_BYTES - 4;
/// Name prefixes of the files in a formatted directory, including preallocated and reserve files.
const DATA_DIR_FILE_PREFIXES: [&str; 3] = ["volume", "stock-", "reserve-"];

/// A random seed for the CRCs of a volume's writes, so that user data cannot be mistaken for the header of a write.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct VolumeCrcSecret(pub(crate) [u8; 16]);

impl fmt::Debug for VolumeCrcSecret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Secret(..)")
    }
}

/// Identifies the cluster, node and disk that a data directory belongs to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DiskIdentity {
    pub cluster: ClusterUuid,
    pub node: NodeId,
    /// The disk's UUID, regenerated each time the directory is formatted.
    pub disk: DiskUuid,
    pub crc_secret: VolumeCrcSecret,
}

/// An error from formatting a data directory or loading its identity.
#[derive(Debug, thiserror::Error)]
pub enum IdentityError {
    /// The directory has no identity file.
    #[error(
        "the data directory is not formatted. If this node is new, run `meridian format`. If the node \
         lost its disk, it must rejoin as a new node: give it a new id"
    )]
    NotFormatted,
    /// The directory already contains a node's file.
    #[error("the data directory is not empty (it contains {0}): use an empty directory for a new node")]
    DirectoryNotEmpty(String),
    /// The directory belongs to another node.
    #[error(
        "the data directory belongs to node {found}, not to node {expected}: check node.data and node.id"
    )]
    OtherNode {
        /// The configured node.
        expected: NodeId,
        /// The node recorded in the directory.
        found: NodeId,
    },
    /// The directory belongs to another cluster.
    #[error(
        "the data directory belongs to cluster {found}, not to cluster {expected}: check node.data and cluster.uuid"
    )]
    OtherCluster {
        /// The configured cluster.
        expected: ClusterUuid,
        /// The cluster recorded in the directory.
        found: ClusterUuid,
    },
    /// Written by a newer version of Meridian.
    #[error(
        "the data directory has on-disk format {0}, but this release supports up to {DISK_FORMAT_VERSION}: \
         upgrade the node; nothing was written"
    )]
    NewerFormat(u32),
    /// Both copies of the block in the named file are corrupt.
    #[error("{} is damaged: {}", .0, file_recovery_advice(.0))]
    DamagedFile(&'static str),
    /// The named file is missing although other files of the node exist.
    #[error("{} is missing: {}", .0, file_recovery_advice(.0))]
    MissingFile(&'static str),
    /// A disk operation failed.
    #[error("cannot {action} {file_name}: {source}")]
    Io {
        /// The operation that failed.
        action: &'static str,
        /// The file name.
        file_name: &'static str,
        source: io::Error,
    },
}

impl DiskIdentity {
    /// Durably creates a new identity in an empty directory.
    ///
    /// # Errors
    /// Fails if the directory already has volume files, or on an I/O error.
    pub fn format_disk(disk: &dyn Disk, cluster: ClusterUuid, node: NodeId) -> Result<Self, IdentityError> {
        if let Some(name) = find_file_from_previous_use(disk)? {
            return Err(IdentityError::DirectoryNotEmpty(name));
        }
        let mut rng = rand::rng();
        let identity = Self {
            cluster,
            node,
            disk: DiskUuid(uuid::Builder::from_random_bytes(rng.random()).into_uuid()),
            crc_secret: VolumeCrcSecret(rng.random()),
        };
        identity.store(disk)?;
        Ok(identity)
    }

    /// Like [`DiskIdentity::format_disk`], but with a given UUID and secret, for deterministic simulations.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn format_disk_with_secret(
        disk: &dyn Disk,
        cluster: ClusterUuid,
        node: NodeId,
        uuid: DiskUuid,
        secret: [u8; 16],
    ) -> Result<Self, IdentityError> {
        let identity = Self { cluster, node, disk: uuid, crc_secret: VolumeCrcSecret(secret) };
        identity.store(disk)?;
        Ok(identity)
    }

    /// Reads the identity and checks that it matches `cluster` and `node`. Writes nothing.
    ///
    /// # Errors
    /// Fails if the identity is absent, mismatched, corrupt or too new, or on an I/O error.
    pub fn read_and_check_owner(
        disk: &dyn Disk,
        cluster: ClusterUuid,
        node: NodeId,
    ) -> Result<Self, IdentityError> {
        Self::read(disk)?.check_owner(cluster, node)
    }

    /// Returns `self` if it matches `cluster` and `node`.
    ///
    /// # Errors
    /// Fails if the identity belongs to another node or cluster.
    pub fn check_owner(self, cluster: ClusterUuid, node: NodeId) -> Result<Self, IdentityError> {
        if self.cluster != cluster {
            return Err(IdentityError::OtherCluster { expected: cluster, found: self.cluster });
        }
        if self.node != node {
            return Err(IdentityError::OtherNode { expected: node, found: self.node });
        }
        Ok(self)
    }

    /// Reads the identity without checking its owner.
    ///
    /// # Errors
    /// Same as [`DiskIdentity::read_and_check_owner`], except for owner mismatches.
    pub fn read(disk: &dyn Disk) -> Result<Self, IdentityError> {
        match read_file(disk, IDENTITY_FILE)? {
            Some(bytes) => Self::parse(&bytes),
            None if find_file_from_previous_use(disk)?.is_some() => {
                Err(IdentityError::MissingFile(IDENTITY_FILE))
            }
            None => Err(IdentityError::NotFormatted),
        }
    }

    /// Reads the identity without locking or writing, so the directory may be in use by a running node.
    ///
    /// # Errors
    /// Same as [`DiskIdentity::read`].
    pub fn read_without_locking(dir: &Path) -> Result<Self, IdentityError> {
        match ReadOnlyDisk::open(dir) {
            Ok(disk) => Self::read(&disk),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Err(IdentityError::NotFormatted),
            Err(error) => Err(io_error("read", IDENTITY_FILE)(error)),
        }
    }

    fn parse(bytes: &[u8]) -> Result<Self, IdentityError> {
        let block = first_valid_block(bytes, IDENTITY_FILE_MAGIC, IDENTITY_FILE)?;
        Ok(Self {
            cluster: ClusterUuid(Uuid::from_bytes(bytes_at(block, 16))),
            node: NodeId(u32::from_le_bytes(bytes_at(block, 12))),
            disk: DiskUuid(Uuid::from_bytes(bytes_at(block, 32))),
            crc_secret: VolumeCrcSecret(bytes_at(block, 48)),
        })
    }

    /// Returns the boot counter: the number of process starts on this disk. Writes nothing.
    ///
    /// # Errors
    /// Fails if the counter file has too new a format, is corrupt or is missing, or on an I/O error. A missing counter
    /// is accepted only if the volume was never used, because counting from 1 again would reuse boot numbers and the
    /// ids derived from them.
    pub fn last_boot_count(disk: &dyn Disk) -> Result<Boot, IdentityError> {
        match read_file(disk, BOOT_COUNT_FILE)? {
            None if disk
                .list()
                .map_err(io_error("list", "the directory"))?
                .iter()
                .any(|name| name == VOLUME_CREATED_MARKER_FILE) =>
            {
                Err(IdentityError::MissingFile(BOOT_COUNT_FILE))
            }
            None => Ok(Boot(0)),
            Some(bytes) => Ok(Boot(u64::from_le_bytes(bytes_at(
                first_valid_block(&bytes, BOOT_COUNT_FILE_MAGIC, BOOT_COUNT_FILE)?,
                16,
            )))),
        }
    }

    /// Durably increments the boot counter. A starting process calls this first.
    ///
    /// # Errors
    /// Same as [`DiskIdentity::last_boot_count`].
    pub fn increment_boot_count(disk: &dyn Disk) -> Result<Boot, IdentityError> {
        let last_boot = Self::last_boot_count(disk)?;
        release_reserve_for_startup(disk).map_err(io_error("free space for", BOOT_COUNT_FILE))?;
        let boot_number = Boot(last_boot.0 + 1);
        let mut block = new_block_with_header(BOOT_COUNT_FILE_MAGIC);
        block[16..24].copy_from_slice(&boot_number.0.to_le_bytes());
        write_crc(&mut block);
        replace_file_atomically(disk, BOOT_COUNT_FILE, "volume.boot.part", &block.repeat(2))?;
        Ok(boot_number)
    }

    fn store(&self, disk: &dyn Disk) -> Result<(), IdentityError> {
        replace_file_atomically(disk, IDENTITY_FILE, "volume.meta.part", &self.encode().repeat(2))
    }

    fn encode(&self) -> [u8; BLOCK_BYTES] {
        let mut block = new_block_with_header(IDENTITY_FILE_MAGIC);
        block[12..16].copy_from_slice(&self.node.0.to_le_bytes());
        block[16..32].copy_from_slice(self.cluster.0.as_bytes());
        block[32..48].copy_from_slice(self.disk.0.as_bytes());
        block[48..64].copy_from_slice(&self.crc_secret.0);
        write_crc(&mut block);
        block
    }
}

/// Returns operator advice for a missing or corrupt identity file.
fn file_recovery_advice(name: &str) -> &'static str {
    match name {
        BOOT_COUNT_FILE => {
            "this file records how many times the node has started, and is required. Restore the file \
             from a backup taken after the node's last start. Without such a backup, replace the node \
             with one that has a new id"
        }
        _ => {
            "the volume cannot be read without this file. Restore the file from any backup of this disk. \
             Without a backup, replace the node with one that has a new id"
        }
    }
}

/// Returns the name of a file that shows that a node has used this directory. Temporary files of an interrupted format
/// do not count.
fn find_file_from_previous_use(disk: &dyn Disk) -> Result<Option<String>, IdentityError> {
    let file_names = disk.list().map_err(io_error("list", "the directory"))?;
    let is_node_file = |name: &String| {
        DATA_DIR_FILE_PREFIXES.iter().any(|prefix| name.starts_with(prefix)) && !name.ends_with(".part")
    };
    Ok(file_names.into_iter().find(is_node_file))
}

fn new_block_with_header(magic: &[u8; 8]) -> [u8; BLOCK_BYTES] {
    let mut block = [0u8; BLOCK_BYTES];
    block[..8].copy_from_slice(magic);
    block[8..12].copy_from_slice(&DISK_FORMAT_VERSION.to_le_bytes());
    block
}

fn write_crc(block: &mut [u8; BLOCK_BYTES]) {
    let crc = crc32c::crc32c(&block[..BLOCK_CRC_POSITION]);
    block[BLOCK_CRC_POSITION..].copy_from_slice(&crc.to_le_bytes());
}

/// Returns the first intact copy of the block in `bytes`.
fn first_valid_block<'a>(
    bytes: &'a [u8],
    magic: &[u8; 8],
    name: &'static str,
) -> Result<&'a [u8; BLOCK_BYTES], IdentityError> {
    bytes
        .as_chunks::<BLOCK_BYTES>()
        .0
        .iter()
        .find_map(|block| verify_block(block, magic).transpose())
        .ok_or(IdentityError::DamagedFile(name))?
}

/// Returns the block, or `None` if it is too short or has the wrong magic bytes or CRC.
fn verify_block<'a>(
    block: &'a [u8],
    magic: &[u8; 8],
) -> Result<Option<&'a [u8; BLOCK_BYTES]>, IdentityError> {
    let Some(block) = block.first_chunk::<BLOCK_BYTES>() else { return Ok(None) };
    if block[..8] != *magic
        || crc32c::crc32c(&block[..BLOCK_CRC_POSITION])
            != u32::from_le_bytes(bytes_at(block, BLOCK_CRC_POSITION))
    {
        return Ok(None);
    }
    match u32::from_le_bytes(bytes_at(block, 8)) {
        DISK_FORMAT_VERSION => Ok(Some(block)),
        newer_format => Err(IdentityError::NewerFormat(newer_format)),
    }
}

fn bytes_at<const N: usize>(block: &[u8; BLOCK_BYTES], byte_offset: usize) -> [u8; N] {
    let mut out = [0u8; N];
    out.copy_from_slice(&block[byte_offset..byte_offset + N]);
    out
}

fn read_file(disk: &dyn Disk, name: &'static str) -> Result<Option<Vec<u8>>, IdentityError> {
    let file = match disk.open(name) {
        Ok(file) => file,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(io_error("open", name)(error)),
    };
    let read_len = file.len().map_err(io_error("read", name))?.min(2 * BLOCK_BYTES as u64);
    let mut bytes = vec![0; read_len as usize];
    file.read_at(&mut bytes, 0).map_err(io_error("read", name))?;
    Ok(Some(bytes))
}

/// Replaces a file atomically: writes a temporary file, syncs it, renames it and syncs the directory.
fn replace_file_atomically(
    disk: &dyn Disk,
    name: &'static str,
    temp_name: &str,
    bytes: &[u8],
) -> Result<(), IdentityError> {
    let file = disk.create(temp_name).map_err(io_error("create", name))?;
    file.write_at(bytes, 0).map_err(io_error("write", name))?;
    file.sync_data().map_err(io_error("sync", name))?;
    disk.rename(temp_name, name).map_err(io_error("rename", name))?;
    disk.sync_dir().map_err(io_error("sync the directory of", name))
}

fn io_error(action: &'static str, file_name: &'static str) -> impl FnOnce(io::Error) -> IdentityError {
    move |source| IdentityError::Io { action, file_name, source }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::{PowerLossMode, SimDisk};

    const CLUSTER: ClusterUuid = ClusterUuid(Uuid::from_u128(7));

    #[test]
    fn directory_is_bound_to_one_node() {
        let disk = SimDisk::new(1);
        assert!(matches!(
            DiskIdentity::read_and_check_owner(&disk, CLUSTER, NodeId(1)),
            Err(IdentityError::NotFormatted)
        ));
        let identity = DiskIdentity::format_disk(&disk, CLUSTER, NodeId(1)).unwrap();
        assert!(matches!(
            DiskIdentity::format_disk(&disk, CLUSTER, NodeId(1)),
            Err(IdentityError::DirectoryNotEmpty(_))
        ));
        disk.lose_power(PowerLossMode::KeepNone);
        assert_eq!(DiskIdentity::read_and_check_owner(&disk, CLUSTER, NodeId(1)).unwrap(), identity);
        let other_cluster = ClusterUuid(Uuid::from_u128(8));
        assert!(matches!(
            DiskIdentity::read_and_check_owner(&disk, other_cluster, NodeId(1)),
            Err(IdentityError::OtherCluster { expected, found }) if expected == other_cluster && found == CLUSTER
        ));
        assert!(matches!(
            DiskIdentity::read_and_check_owner(&disk, CLUSTER, NodeId(2)),
            Err(IdentityError::OtherNode { found: NodeId(1), .. })
        ));
    }

    /// A directory that lacks the identity file but has other node files is not treated as new, and cannot be
    /// formatted.
    #[test]
    fn directory_with_missing_identity_is_not_empty() {
        for leftover_file in
            ["volume.made", "volume.boot", "volume-0000000000000007.rounds", "stock-1", "reserve-0"]
        {
            let disk = SimDisk::new(1);
            disk.create(leftover_file).unwrap();
            let error = DiskIdentity::read(&disk).unwrap_err();
            assert!(matches!(error, IdentityError::MissingFile(IDENTITY_FILE)), "{leftover_file}: {error}");
            let error = DiskIdentity::format_disk(&disk, CLUSTER, NodeId(1)).unwrap_err();
            assert!(
                matches!(&error, IdentityError::DirectoryNotEmpty(name) if name == leftover_file),
                "{leftover_file}: {error}"
            );
        }
        let disk = SimDisk::new(1);
        disk.create("volume.meta.part").unwrap();
        assert!(matches!(DiskIdentity::read(&disk), Err(IdentityError::NotFormatted)));
        assert!(DiskIdentity::format_disk(&disk, CLUSTER, NodeId(1)).is_ok());
    }

    #[test]
    fn identity_survives_bit_flip() {
        for byte_offset in 0..2 * BLOCK_BYTES as u64 {
            let disk = SimDisk::new(byte_offset);
            let identity = DiskIdentity::format_disk(&disk, CLUSTER, NodeId(1)).unwrap();
            assert!(disk.flip_bits(IDENTITY_FILE, byte_offset, 1 << (byte_offset % 8)));
            assert_eq!(DiskIdentity::read(&disk).unwrap(), identity);
        }
        let disk = SimDisk::new(0);
        DiskIdentity::format_disk(&disk, CLUSTER, NodeId(1)).unwrap();
        disk.flip_bits(IDENTITY_FILE, 100, 1);
        disk.flip_bits(IDENTITY_FILE, BLOCK_BYTES as u64 + 100, 1);
        assert!(matches!(DiskIdentity::read(&disk), Err(IdentityError::DamagedFile(_))));
    }

    #[test]
    fn boot_counter_survives_bit_flip_and_detects_loss() {
        for byte_offset in 0..2 * BLOCK_BYTES as u64 {
            let disk = SimDisk::new(byte_offset);
            DiskIdentity::increment_boot_count(&disk).unwrap();
            assert!(disk.flip_bits(BOOT_COUNT_FILE, byte_offset, 1 << (byte_offset % 8)));
            assert_eq!(DiskIdentity::increment_boot_count(&disk).unwrap(), Boot(2));
        }
        let disk = SimDisk::new(0);
        DiskIdentity::increment_boot_count(&disk).unwrap();
        disk.create(VOLUME_CREATED_MARKER_FILE).unwrap();
        assert!(disk.lose_file(BOOT_COUNT_FILE));
        assert!(matches!(
            DiskIdentity::increment_boot_count(&disk),
            Err(IdentityError::MissingFile(BOOT_COUNT_FILE))
        ));
    }

    #[test]
    fn rejects_newer_format_without_writing() {
        let disk = SimDisk::new(1);
        let mut block = DiskIdentity::format_disk(&disk, CLUSTER, NodeId(1)).unwrap().encode();
        block[8..12].copy_from_slice(&(DISK_FORMAT_VERSION + 1).to_le_bytes());
        write_crc(&mut block);
        disk.open(IDENTITY_FILE).unwrap().write_at(&block.repeat(2), 0).unwrap();
        let ops_before = disk.op_count();
        assert!(matches!(DiskIdentity::read(&disk), Err(IdentityError::NewerFormat(2))));
        assert_eq!(disk.op_count(), ops_before);
    }

    #[test]
    fn boot_counter_increases_across_power_loss() {
        for ops_until_crash in 0..12u64 {
            for seed in 0..40 {
                let disk = SimDisk::new(seed);
                let mut last_boot = Boot(0);
                for _ in 0..2 {
                    last_boot = DiskIdentity::increment_boot_count(&disk).unwrap();
                }
                disk.crash_at_operation(disk.op_count() + ops_until_crash + 1);
                while let Ok(boot) = DiskIdentity::increment_boot_count(&disk) {
                    last_boot = boot;
                }
                disk.lose_power(PowerLossMode::KeepRandom);
                let next_boot = DiskIdentity::increment_boot_count(&disk).unwrap();
                assert!(
                    next_boot > last_boot,
                    "seed {seed}, crash {ops_until_crash}: {next_boot} after {last_boot}"
                );
            }
        }
    }

    /// After a failed fsync the page cache still returns the unwritten data, so the identity and boot counter must not
    /// depend on it.
    #[test]
    fn ignores_data_from_failed_sync() {
        for seed in 0..20 {
            let disk = SimDisk::new(seed);
            disk.fail_sync_after(0);
            assert!(DiskIdentity::format_disk(&disk, CLUSTER, NodeId(1)).is_err());
            disk.kill();
            let identity = DiskIdentity::format_disk(&disk, CLUSTER, NodeId(1)).unwrap();
            let mut last_boot = DiskIdentity::increment_boot_count(&disk).unwrap();
            for _ in 0..3 {
                disk.fail_sync_after(0);
                assert!(DiskIdentity::increment_boot_count(&disk).is_err());
                disk.kill();
                let next_boot = DiskIdentity::increment_boot_count(&disk).unwrap();
                assert!(next_boot > last_boot, "seed {seed}: {next_boot} after {last_boot}");
                last_boot = next_boot;
                disk.lose_power(PowerLossMode::KeepNone);
                assert_eq!(DiskIdentity::read_and_check_owner(&disk, CLUSTER, NodeId(1)).unwrap(), identity);
            }
        }
    }
}
