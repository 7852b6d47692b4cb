//! Models the page cache of one file: what readers see, and what survives a power loss.
//!
//! A write never reaches the backing file before a sync. As on Linux, the blocks of a failed sync are not retried: they
//! stay readable while cached but are never written back (fsyncgate).

use std::collections::BTreeMap;
use std::io;

use rand::{Rng, RngExt as _};

/// The granularity of the page cache.
pub const BLOCK_BYTES: u64 = 4096;
/// The unit that a disk writes atomically.
const SECTOR_BYTES: usize = 512;

type Block = Box<[u8; BLOCK_BYTES as usize]>;

/// The durable storage beneath a file's page cache.
pub trait BackingStore {
    /// Reads the available bytes and leaves the rest of `buf` unchanged.
    fn read(&self, buf: &mut [u8], offset: u64) -> io::Result<()>;
    fn write(&mut self, bytes: &[u8], offset: u64) -> io::Result<()>;
    /// Truncates the file or extends it with zeros.
    fn set_len(&mut self, len: u64) -> io::Result<()>;
    /// Makes all previous changes durable.
    fn sync(&mut self) -> io::Result<()>;
}

/// The unsynced blocks that a power loss discards.
#[derive(Debug)]
pub enum UnsyncedBlockLoss<'a, R> {
    /// Every unsynced block is lost.
    All,
    /// A random subset of the unsynced blocks is lost or torn, because a disk may reorder writes.
    Partial(&'a mut R),
}

/// The page cache of one file.
#[derive(Debug)]
pub struct PageCache {
    /// File length as seen by readers.
    len: u64,
    /// File length on disk.
    synced_len: u64,
    /// Lowest length that the file was truncated to since the last sync, or `u64::MAX`. Disk content beyond it is
    /// hidden.
    shortest_len_since_sync: u64,
    /// Blocks that are written but not synced.
    dirty_blocks: BTreeMap<u64, Block>,
    /// Blocks of a failed sync, which stay readable but are never written.
    failed_sync_blocks: BTreeMap<u64, Block>,
}

impl PageCache {
    /// Creates an empty cache for a file of `len` bytes.
    pub fn new(len: u64) -> Self {
        Self {
            len,
            synced_len: len,
            shortest_len_since_sync: u64::MAX,
            dirty_blocks: BTreeMap::new(),
            failed_sync_blocks: BTreeMap::new(),
        }
    }

    /// Returns the file length as seen by readers.
    pub fn len(&self) -> u64 {
        self.len
    }

    /// Returns whether the disk has everything that readers see.
    pub fn is_synced(&self) -> bool {
        self.dirty_blocks.is_empty()
            && self.failed_sync_blocks.is_empty()
            && self.len == self.synced_len
            && self.shortest_len_since_sync == u64::MAX
    }

    /// Returns the size of the dirty blocks.
    pub fn dirty_bytes(&self) -> u64 {
        self.dirty_blocks.len() as u64 * BLOCK_BYTES
    }

    /// Reads up to `len` bytes.
    pub fn read(&self, disk: &impl BackingStore, offset: u64, len: usize) -> io::Result<Vec<u8>> {
        let end = self.len.min(offset.saturating_add(len as u64));
        if end <= offset {
            return Ok(Vec::new());
        }
        let mut bytes = vec![0; (end - offset) as usize];
        // Read from disk in one piece, then overlay the cached blocks.
        let disk_len =
            end.min(self.synced_len).min(self.shortest_len_since_sync).saturating_sub(offset) as usize;
        disk.read(&mut bytes[..disk_len], offset)?;
        for blocks in [&self.failed_sync_blocks, &self.dirty_blocks] {
            for (block_number, block) in blocks.range(offset / BLOCK_BYTES..end.div_ceil(BLOCK_BYTES)) {
                let block_start = block_number * BLOCK_BYTES;
                let (copy_start, copy_end) = (block_start.max(offset), (block_start + BLOCK_BYTES).min(end));
                bytes[(copy_start - offset) as usize..(copy_end - offset) as usize].copy_from_slice(
                    &block[(copy_start - block_start) as usize..(copy_end - block_start) as usize],
                );
            }
        }
        Ok(bytes)
    }

    /// Writes to the cache only.
    pub fn write(&mut self, disk: &impl BackingStore, bytes: &[u8], offset: u64) -> io::Result<()> {
        let end = offset + bytes.len() as u64;
        for block_number in offset / BLOCK_BYTES..end.div_ceil(BLOCK_BYTES) {
            let block_start = block_number * BLOCK_BYTES;
            let (copy_start, copy_end) = (block_start.max(offset), (block_start + BLOCK_BYTES).min(end));
            let chunk = &bytes[(copy_start - offset) as usize..(copy_end - offset) as usize];
            let block = if self.dirty_blocks.contains_key(&block_number) || chunk.len() as u64 == BLOCK_BYTES
            {
                self.dirty_blocks.entry(block_number).or_insert_with(|| Box::new([0; BLOCK_BYTES as usize]))
            } else {
                let mut block = Box::new([0; BLOCK_BYTES as usize]);
                let existing_bytes = self.read(disk, block_start, BLOCK_BYTES as usize)?;
                block[..existing_bytes.len()].copy_from_slice(&existing_bytes);
                self.dirty_blocks.entry(block_number).or_insert(block)
            };
            block[(copy_start - block_start) as usize..(copy_end - block_start) as usize]
                .copy_from_slice(chunk);
            self.failed_sync_blocks.remove(&block_number);
        }
        self.len = self.len.max(end);
        Ok(())
    }

    /// Truncates or extends the file in the cache only.
    pub fn set_len(&mut self, len: u64) {
        if len < self.len {
            for blocks in [&mut self.dirty_blocks, &mut self.failed_sync_blocks] {
                blocks.split_off(&len.div_ceil(BLOCK_BYTES));
                if let Some(block) = blocks.get_mut(&(len / BLOCK_BYTES)) {
                    block[(len % BLOCK_BYTES) as usize..].fill(0);
                }
            }
            self.shortest_len_since_sync = self.shortest_len_since_sync.min(len);
        }
        self.len = len;
    }

    /// Writes the dirty blocks and the length to disk.
    pub fn sync(&mut self, disk: &mut impl BackingStore) -> io::Result<()> {
        self.write_len_to_disk(disk, self.len)?;
        for (block_number, block) in std::mem::take(&mut self.dirty_blocks) {
            write_block(disk, block_number, &block[..], self.len)?;
        }
        disk.sync()
    }

    /// Simulates a failed sync: the dirty blocks will never be written.
    pub fn fail_sync(&mut self) {
        self.failed_sync_blocks.append(&mut self.dirty_blocks);
    }

    /// Simulates a power loss: writes the surviving blocks and clears the cache.
    pub fn lose_power(
        &mut self,
        disk: &mut impl BackingStore,
        loss: UnsyncedBlockLoss<'_, impl Rng>,
    ) -> io::Result<()> {
        if let UnsyncedBlockLoss::Partial(rng) = loss {
            let len = if rng.random_bool(0.5) {
                self.len
            } else {
                self.synced_len.min(self.len.min(self.shortest_len_since_sync))
            };
            if len != self.synced_len || self.shortest_len_since_sync != u64::MAX {
                self.write_len_to_disk(disk, len)?;
            }
            for (block_number, block) in std::mem::take(&mut self.dirty_blocks) {
                let written_sector_count = rng.random_range(0..=BLOCK_BYTES as usize / SECTOR_BYTES);
                if rng.random_bool(0.5) {
                    let written_len = if rng.random_bool(0.2) {
                        written_sector_count * SECTOR_BYTES
                    } else {
                        BLOCK_BYTES as usize
                    };
                    write_block(disk, block_number, &block[..written_len], self.synced_len)?;
                }
            }
            disk.sync()?;
        }
        *self = Self::new(self.synced_len);
        Ok(())
    }

    fn write_len_to_disk(&mut self, disk: &mut impl BackingStore, len: u64) -> io::Result<()> {
        if self.shortest_len_since_sync < self.synced_len {
            disk.set_len(self.shortest_len_since_sync)?;
            self.synced_len = self.shortest_len_since_sync;
        }
        if len != self.synced_len {
            disk.set_len(len)?;
            self.synced_len = len;
        }
        self.shortest_len_since_sync = u64::MAX;
        Ok(())
    }
}

/// Writes the part of `block` that lies within a file of `len` bytes.
fn write_block(disk: &mut impl BackingStore, block_number: u64, block: &[u8], len: u64) -> io::Result<()> {
    let block_start = block_number * BLOCK_BYTES;
    let valid_len = (len.saturating_sub(block_start) as usize).min(block.len());
    disk.write(&block[..valid_len], block_start)
}

#[cfg(test)]
#[path = "page_cache_tests.rs"]
mod tests;
