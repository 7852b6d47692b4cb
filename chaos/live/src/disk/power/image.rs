//! Models the page cache of one file: what readers see, and what survives a power loss.
//!
//! A write never reaches the backing file before a sync. As on Linux, the blocks of a failed sync are not retried: they
//! stay readable while cached but are never written back (fsyncgate).

use std::collections::BTreeMap;
use std::io;

use rand::{Rng, RngExt as _};

/// The granularity of the page cache.
pub const BLOCK: u64 = 4096;
/// The unit that a disk writes atomically.
const SECTOR: usize = 512;

type Block = Box<[u8; BLOCK as usize]>;

/// The durable storage beneath a file's page cache.
pub trait Durable {
    /// Reads the available bytes and leaves the rest of `buf` unchanged.
    fn read(&self, buf: &mut [u8], at: u64) -> io::Result<()>;
    fn write(&mut self, bytes: &[u8], at: u64) -> io::Result<()>;
    /// Truncates the file or extends it with zeros.
    fn set_len(&mut self, len: u64) -> io::Result<()>;
    /// Makes all previous changes durable.
    fn sync(&mut self) -> io::Result<()>;
}

/// The unsynced blocks that a power loss discards.
#[derive(Debug)]
pub enum Loss<'a, R> {
    /// Every unsynced block.
    All,
    /// A random subset, with some blocks torn, because a disk may reorder writes.
    Some(&'a mut R),
}

/// The page cache of one file.
#[derive(Debug)]
pub struct Image {
    /// File length as seen by readers.
    len: u64,
    /// File length on disk.
    synced_len: u64,
    /// Lowest length that the file was truncated to since the last sync, or `u64::MAX`. Disk content beyond it is
    /// hidden.
    cut_at: u64,
    /// Blocks that are written but not synced.
    dirty: BTreeMap<u64, Block>,
    /// Blocks of a failed sync, which stay readable but are never written.
    lost: BTreeMap<u64, Block>,
}

impl Image {
    /// Creates an empty cache for a file of `len` bytes.
    pub fn new(len: u64) -> Self {
        Self { len, synced_len: len, cut_at: u64::MAX, dirty: BTreeMap::new(), lost: BTreeMap::new() }
    }

    /// Returns the file length as seen by readers.
    pub fn len(&self) -> u64 {
        self.len
    }

    /// Returns whether the disk has everything that readers see.
    pub fn is_synced(&self) -> bool {
        self.dirty.is_empty()
            && self.lost.is_empty()
            && self.len == self.synced_len
            && self.cut_at == u64::MAX
    }

    /// Returns the size of the dirty blocks.
    pub fn dirty_bytes(&self) -> u64 {
        self.dirty.len() as u64 * BLOCK
    }

    /// Reads up to `len` bytes.
    pub fn read(&self, disk: &impl Durable, at: u64, len: usize) -> io::Result<Vec<u8>> {
        let end = self.len.min(at.saturating_add(len as u64));
        if end <= at {
            return Ok(Vec::new());
        }
        let mut bytes = vec![0; (end - at) as usize];
        // Read from disk in one piece, then overlay the cached blocks.
        let on_disk = end.min(self.synced_len).min(self.cut_at).saturating_sub(at) as usize;
        disk.read(&mut bytes[..on_disk], at)?;
        for blocks in [&self.lost, &self.dirty] {
            for (number, block) in blocks.range(at / BLOCK..end.div_ceil(BLOCK)) {
                let start = number * BLOCK;
                let (from, to) = (start.max(at), (start + BLOCK).min(end));
                bytes[(from - at) as usize..(to - at) as usize]
                    .copy_from_slice(&block[(from - start) as usize..(to - start) as usize]);
            }
        }
        Ok(bytes)
    }

    /// Writes to the cache only.
    pub fn write(&mut self, disk: &impl Durable, bytes: &[u8], at: u64) -> io::Result<()> {
        let end = at + bytes.len() as u64;
        for number in at / BLOCK..end.div_ceil(BLOCK) {
            let start = number * BLOCK;
            let (from, to) = (start.max(at), (start + BLOCK).min(end));
            let new = &bytes[(from - at) as usize..(to - at) as usize];
            let block = if self.dirty.contains_key(&number) || new.len() as u64 == BLOCK {
                self.dirty.entry(number).or_insert_with(|| Box::new([0; BLOCK as usize]))
            } else {
                let mut block = Box::new([0; BLOCK as usize]);
                let now = self.read(disk, start, BLOCK as usize)?;
                block[..now.len()].copy_from_slice(&now);
                self.dirty.entry(number).or_insert(block)
            };
            block[(from - start) as usize..(to - start) as usize].copy_from_slice(new);
            self.lost.remove(&number);
        }
        self.len = self.len.max(end);
        Ok(())
    }

    /// Truncates or extends the file in the cache only.
    pub fn set_len(&mut self, len: u64) {
        if len < self.len {
            for blocks in [&mut self.dirty, &mut self.lost] {
                blocks.split_off(&len.div_ceil(BLOCK));
                if let Some(block) = blocks.get_mut(&(len / BLOCK)) {
                    block[(len % BLOCK) as usize..].fill(0);
                }
            }
            self.cut_at = self.cut_at.min(len);
        }
        self.len = len;
    }

    /// Writes the dirty blocks and the length to disk.
    pub fn sync(&mut self, disk: &mut impl Durable) -> io::Result<()> {
        self.apply_len(disk, self.len)?;
        for (number, block) in std::mem::take(&mut self.dirty) {
            write_block(disk, number, &block[..], self.len)?;
        }
        disk.sync()
    }

    /// Simulates a failed sync: the dirty blocks will never be written.
    pub fn fail_sync(&mut self) {
        self.lost.append(&mut self.dirty);
    }

    /// Simulates a power loss: writes the surviving blocks and clears the cache.
    pub fn lose_power(&mut self, disk: &mut impl Durable, loss: Loss<'_, impl Rng>) -> io::Result<()> {
        if let Loss::Some(rng) = loss {
            let len =
                if rng.random_bool(0.5) { self.len } else { self.synced_len.min(self.len.min(self.cut_at)) };
            if len != self.synced_len || self.cut_at != u64::MAX {
                self.apply_len(disk, len)?;
            }
            for (number, block) in std::mem::take(&mut self.dirty) {
                let sectors = rng.random_range(0..=BLOCK as usize / SECTOR);
                if rng.random_bool(0.5) {
                    let torn = if rng.random_bool(0.2) { sectors * SECTOR } else { BLOCK as usize };
                    write_block(disk, number, &block[..torn], self.synced_len)?;
                }
            }
            disk.sync()?;
        }
        *self = Self::new(self.synced_len);
        Ok(())
    }

    fn apply_len(&mut self, disk: &mut impl Durable, len: u64) -> io::Result<()> {
        if self.cut_at < self.synced_len {
            disk.set_len(self.cut_at)?;
            self.synced_len = self.cut_at;
        }
        if len != self.synced_len {
            disk.set_len(len)?;
            self.synced_len = len;
        }
        self.cut_at = u64::MAX;
        Ok(())
    }
}

/// Writes the part of `block` that lies within a file of `len` bytes.
fn write_block(disk: &mut impl Durable, number: u64, block: &[u8], len: u64) -> io::Result<()> {
    let start = number * BLOCK;
    let within = (len.saturating_sub(start) as usize).min(block.len());
    disk.write(&block[..within], start)
}

#[cfg(test)]
#[path = "image_tests.rs"]
mod tests;
