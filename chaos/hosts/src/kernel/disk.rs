//! A host's disk: real files, their unreadable sectors and snapshot, and what a power loss may undo in them.
//!
//! Each overwritten sector keeps some prefix of its unsynced writes, and each file keeps some prefix of its unsynced
//! appends. Creating, renaming, truncating and removing a file are durable at once.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io;
use std::ops::Range;
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};

use rand::RngExt as _;

use super::Random;

const SECTOR_BYTES: u64 = 512;
pub const DISK_BYTES: u64 = 100 << 30;

#[derive(Debug)]
enum Undo {
    Append { old_length: u64 },
    Overwrite { offset: u64, old_bytes: Vec<u8> },
}

#[derive(Debug)]
struct DirtyFile {
    inode: u64,
    file: File,
    /// Numbered by `Disk::write_count`.
    writes: Vec<(u64, Undo)>,
}

#[derive(Debug)]
struct UnreadableSector {
    inode: u64,
    bytes: Range<u64>,
    /// Keeps another file from getting the inode number after this one is removed.
    _file: File,
}

/// The writes that a sync in progress covers: those that preceded its start.
#[derive(Clone, Copy, Debug)]
pub struct PendingSync {
    inode: u64,
    last_write: u64,
}

#[derive(Debug)]
pub struct Disk {
    directory: PathBuf,
    /// In the order of their first writes, because inode numbers differ between runs.
    dirty_files: Vec<DirtyFile>,
    write_count: u64,
    /// Space is counted only while this is set.
    reduced_size: Option<u64>,
    unreadable_sectors: Vec<UnreadableSector>,
}

fn bytes_in(path: &Path) -> io::Result<u64> {
    if !path.is_dir() {
        return Ok(path.metadata()?.len());
    }
    fs::read_dir(path)?.map(|entry| bytes_in(&entry?.path())).sum()
}

/// Keeps files sparse, and creates the entries of a directory in a fixed order.
fn copy_tree(from: &Path, to: &Path) -> io::Result<()> {
    const ZEROS: &[u8] = &[0; 4096];
    if from.is_dir() {
        fs::create_dir(to)?;
        let names = fs::read_dir(from)?.map(|entry| entry.map(|entry| entry.file_name()));
        for name in names.collect::<io::Result<BTreeSet<_>>>()? {
            copy_tree(&from.join(&name), &to.join(&name))?;
        }
    } else {
        let (bytes, copy) = (fs::read(from)?, File::create(to)?);
        copy.set_len(bytes.len() as u64)?;
        for (index, block) in bytes.chunks(ZEROS.len()).enumerate() {
            if !ZEROS.starts_with(block) {
                copy.write_all_at(block, (index * ZEROS.len()) as u64)?;
            }
        }
    }
    fs::set_permissions(to, from.metadata()?.permissions())
}

impl Disk {
    pub fn new(directory: PathBuf) -> Self {
        Self {
            directory,
            dirty_files: Vec::new(),
            write_count: 0,
            reduced_size: None,
            unreadable_sectors: Vec::new(),
        }
    }

    fn snapshot_path(&self) -> PathBuf {
        let mut path = self.directory.clone();
        path.as_mut_os_string().push(".snapshot");
        path
    }

    pub fn take_snapshot(&self) -> io::Result<()> {
        let snapshot = self.snapshot_path();
        if snapshot.exists() {
            fs::remove_dir_all(&snapshot)?;
        }
        copy_tree(&self.directory, &snapshot)
    }

    pub fn roll_back(&mut self) -> io::Result<()> {
        self.dirty_files.clear();
        fs::remove_dir_all(&self.directory)?;
        fs::rename(self.snapshot_path(), &self.directory)
    }

    pub fn make_unreadable(&mut self, path: &Path, bytes: Range<u64>) -> io::Result<()> {
        let file = File::options().write(true).open(path)?;
        let metadata = file.metadata()?;
        for sector in bytes.start / SECTOR_BYTES..bytes.end.min(metadata.len()).div_ceil(SECTOR_BYTES) {
            let bytes = sector * SECTOR_BYTES..metadata.len().min((sector + 1) * SECTOR_BYTES);
            // Otherwise, a power loss that undoes a rewrite would bring the data back.
            file.write_all_at(&vec![0xa5; (bytes.end - bytes.start) as usize], bytes.start)?;
            self.unreadable_sectors.push(UnreadableSector {
                inode: metadata.ino(),
                bytes,
                _file: file.try_clone()?,
            });
        }
        Ok(())
    }

    /// Call this when `bytes` are rewritten. It affects only the sectors that they cover completely.
    pub fn make_readable(&mut self, file: &File, bytes: Range<u64>) -> io::Result<()> {
        if !self.unreadable_sectors.is_empty() {
            let inode = file.metadata()?.ino();
            self.unreadable_sectors.retain(|sector| {
                sector.inode != inode || sector.bytes.start < bytes.start || sector.bytes.end > bytes.end
            });
        }
        Ok(())
    }

    pub fn is_readable(&self, path: &Path, bytes: Range<u64>) -> io::Result<bool> {
        for sector in &self.unreadable_sectors {
            let overlaps = sector.bytes.start.max(bytes.start) < sector.bytes.end.min(bytes.end);
            if overlaps && sector.inode == path.metadata()?.ino() {
                return Ok(false);
            }
        }
        Ok(true)
    }

    pub fn set_full(&mut self, is_full: bool) -> io::Result<()> {
        self.reduced_size = is_full.then(|| bytes_in(&self.directory)).transpose()?;
        Ok(())
    }

    pub fn free_bytes(&self) -> io::Result<u64> {
        let Some(size) = self.reduced_size else { return Ok(DISK_BYTES) };
        Ok(size.saturating_sub(bytes_in(&self.directory)?))
    }

    pub fn has_room_for(&self, bytes: u64) -> io::Result<bool> {
        Ok(bytes == 0 || bytes <= self.free_bytes()?)
    }

    fn record(&mut self, file: &File, undo: Undo) -> io::Result<()> {
        let inode = file.metadata()?.ino();
        self.write_count += 1;
        let write = (self.write_count, undo);
        match self.dirty_files.iter_mut().find(|dirty| dirty.inode == inode) {
            Some(dirty) => dirty.writes.push(write),
            None => self.dirty_files.push(DirtyFile { inode, file: file.try_clone()?, writes: vec![write] }),
        }
        Ok(())
    }

    /// Call this before a file grows.
    pub fn record_append(&mut self, file: &File) -> io::Result<()> {
        self.record(file, Undo::Append { old_length: file.metadata()?.len() })
    }

    /// Extends a file to at least `length`. Returns false if the disk is full.
    pub fn allocate(&mut self, file: &File, length: u64) -> io::Result<bool> {
        let growth = length.saturating_sub(file.metadata()?.len());
        let has_room = self.has_room_for(growth)?;
        if growth > 0 && has_room {
            self.record_append(file)?;
            file.set_len(length)?;
        }
        Ok(has_room)
    }

    /// Writes within a file's length.
    pub fn overwrite(&mut self, file: &File, offset: u64, bytes: &[u8]) -> io::Result<()> {
        self.make_readable(file, offset..offset + bytes.len() as u64)?;
        let mut old_bytes = vec![0; bytes.len()];
        file.read_exact_at(&mut old_bytes, offset)?;
        // This keeps zero-filled files sparse.
        if old_bytes == bytes {
            return Ok(());
        }
        self.record(file, Undo::Overwrite { offset, old_bytes })?;
        file.write_all_at(bytes, offset)
    }

    pub fn start_sync(&self, path: &Path) -> io::Result<PendingSync> {
        Ok(PendingSync { inode: path.metadata()?.ino(), last_write: self.write_count })
    }

    pub fn finish_sync(&mut self, sync: PendingSync) {
        self.dirty_files.retain_mut(|dirty| {
            if dirty.inode == sync.inode {
                dirty.writes.retain(|&(number, _)| number > sync.last_write);
            }
            !dirty.writes.is_empty()
        });
    }

    pub fn lose_power(&mut self, random: &mut Random) -> io::Result<()> {
        for DirtyFile { file, writes, .. } in self.dirty_files.drain(..) {
            let survival_chance = [0.0, 0.5, 0.9][random.random_range(0..3)];
            let length = file.metadata()?.len();
            let mut synced_length = length;
            let mut surviving_sectors = BTreeSet::new();
            for (_, undo) in writes.into_iter().rev() {
                match undo {
                    Undo::Append { old_length } => synced_length = synced_length.min(old_length),
                    Undo::Overwrite { mut offset, old_bytes } => {
                        let mut rest = old_bytes.as_slice();
                        while !rest.is_empty() {
                            let sector = offset / SECTOR_BYTES;
                            let part;
                            (part, rest) = rest
                                .split_at(rest.len().min((SECTOR_BYTES - offset % SECTOR_BYTES) as usize));
                            if random.random_bool(survival_chance) {
                                surviving_sectors.insert(sector);
                            } else if !surviving_sectors.contains(&sector) {
                                file.write_all_at(part, offset)?;
                            }
                            offset += part.len() as u64;
                        }
                    }
                }
            }
            let surviving_share =
                if random.random_bool(survival_chance) { random.random_range(0..=8) } else { 0 };
            file.set_len(synced_length + (length - synced_length) * surviving_share / 8)?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use rand::SeedableRng as _;

    use super::*;

    #[test]
    fn power_loss_keeps_synced_writes_and_tears_later_ones() {
        let (mut sector_values, mut lengths) = (BTreeSet::new(), BTreeSet::new());
        for seed in 0..300 {
            let file = tempfile::NamedTempFile::new().unwrap();
            let mut disk = Disk::new(file.path().into());
            assert!(disk.allocate(file.as_file(), 1024).unwrap());
            disk.overwrite(file.as_file(), 0, &[1; 1024]).unwrap();
            let sync = disk.start_sync(file.path()).unwrap();
            disk.overwrite(file.as_file(), 0, &[2; 1024]).unwrap();
            disk.finish_sync(sync);
            assert!(disk.allocate(file.as_file(), 1026).unwrap());
            disk.lose_power(&mut Random::seed_from_u64(seed)).unwrap();
            let bytes = fs::read(file.path()).unwrap();
            assert_eq!(bytes[..1024], [[bytes[0]; 512], [bytes[512]; 512]].concat());
            sector_values.insert((bytes[0], bytes[512]));
            lengths.insert(bytes.len());
        }
        assert_eq!(sector_values, [(1, 1), (1, 2), (2, 1), (2, 2)].into());
        assert_eq!(lengths, [1024, 1025, 1026].into());
    }

    #[test]
    fn sector_is_unreadable_until_it_is_rewritten_or_removed() {
        let directory = tempfile::tempdir().unwrap();
        let (mut disk, path) = (Disk::new(directory.path().into()), &directory.path().join("log"));
        let file = File::create_new(path).unwrap();
        file.set_len(2048).unwrap();
        let readable = |disk: &Disk| {
            [0_u64, 512, 1024, 1536].map(|start| disk.is_readable(path, start..start + 512).unwrap())
        };
        disk.make_unreadable(path, 1000..1025).unwrap();
        assert_eq!(readable(&disk), [true, false, false, true]);
        disk.overwrite(&file, 512, &[0; 1000]).unwrap();
        assert_eq!(readable(&disk), [true, true, false, true]);
        fs::remove_file(path).unwrap();
        fs::write(path, [0; 2048]).unwrap();
        assert_eq!(readable(&disk), [true; 4]);
    }

    #[test]
    fn rollback_leaves_exactly_the_snapshot() {
        let directory = tempfile::tempdir().unwrap();
        let (mut disk, volume) =
            (Disk::new(directory.path().join("host")), directory.path().join("host/volume"));
        let bytes = [[0_u8; 5000], [1; 5000], [0; 5000]].concat();
        fs::create_dir_all(&volume).unwrap();
        fs::write(volume.join("old"), &bytes).unwrap();
        disk.take_snapshot().unwrap();
        fs::write(volume.join("old"), "changed").unwrap();
        fs::write(volume.join("new"), "added").unwrap();
        disk.roll_back().unwrap();
        assert_eq!(fs::read(volume.join("old")).unwrap(), bytes);
        assert!(!volume.join("new").exists());
    }

    #[test]
    fn full_disk_has_only_the_space_of_removed_files() {
        let directory = tempfile::tempdir().unwrap();
        fs::write(directory.path().join("reserve"), [0; 10]).unwrap();
        let file = File::create(directory.path().join("log")).unwrap();
        let mut disk = Disk::new(directory.path().into());
        disk.set_full(true).unwrap();
        assert!(!disk.allocate(&file, 1).unwrap());
        fs::remove_file(directory.path().join("reserve")).unwrap();
        assert!(disk.allocate(&file, 10).unwrap());
        assert!(!disk.allocate(&file, 11).unwrap());
        disk.set_full(false).unwrap();
        assert!(disk.allocate(&file, 11).unwrap());
    }
}
