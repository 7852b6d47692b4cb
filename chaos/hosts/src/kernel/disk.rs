//! A host's disk: real files, and what a power loss may undo in them.
//!
//! Each overwritten sector keeps some prefix of its unsynced writes, and each file keeps some prefix of its unsynced
//! appends. Creating, renaming, truncating and removing a file are durable at once.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io;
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
}

fn bytes_in(path: &Path) -> io::Result<u64> {
    if !path.is_dir() {
        return Ok(path.metadata()?.len());
    }
    fs::read_dir(path)?.map(|entry| bytes_in(&entry?.path())).sum()
}

impl Disk {
    pub fn new(directory: PathBuf) -> Self {
        Self { directory, dirty_files: Vec::new(), write_count: 0, reduced_size: None }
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
