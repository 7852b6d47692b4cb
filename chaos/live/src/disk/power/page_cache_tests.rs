//! Tests the page cache against a model of two byte vectors: the visible content and the last synced content.

use proptest::prelude::*;
use rand::SeedableRng as _;
use rand::rngs::StdRng;

use super::*;

impl BackingStore for Vec<u8> {
    fn read(&self, buf: &mut [u8], at: u64) -> io::Result<()> {
        let from = self.get(at as usize..).unwrap_or_default();
        let len = from.len().min(buf.len());
        buf[..len].copy_from_slice(&from[..len]);
        Ok(())
    }

    fn write(&mut self, bytes: &[u8], at: u64) -> io::Result<()> {
        if !bytes.is_empty() {
            let end = at as usize + bytes.len();
            self.resize(self.len().max(end), 0);
            self[at as usize..end].copy_from_slice(bytes);
        }
        Ok(())
    }

    fn set_len(&mut self, len: u64) -> io::Result<()> {
        self.resize(len as usize, 0);
        Ok(())
    }

    fn sync(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[derive(Clone, Debug)]
enum CacheOperation {
    Write { at: u64, len: usize, byte: u8 },
    SetLen(u64),
    Sync,
    LosePower,
    Read { at: u64, len: usize },
}

fn arbitrary_operation() -> impl Strategy<Value = CacheOperation> {
    const MAX_OFFSET: u64 = 5 * BLOCK_BYTES;
    prop_oneof![
        4 => (0..MAX_OFFSET, 0..9000usize, 1..=255u8).prop_map(|(at, len, byte)| CacheOperation::Write { at, len, byte }),
        1 => (0..MAX_OFFSET).prop_map(CacheOperation::SetLen),
        1 => Just(CacheOperation::Sync),
        1 => Just(CacheOperation::LosePower),
        2 => (0..MAX_OFFSET, 0..9000usize).prop_map(|(at, len)| CacheOperation::Read { at, len }),
    ]
}

proptest! {
    #[test]
    fn reads_see_latest_write_and_power_loss_reverts_to_sync(steps in prop::collection::vec(arbitrary_operation(), 1..60)) {
        let (mut cache, mut disk) = (PageCache::new(0), Vec::new());
        let (mut visible, mut synced): (Vec<u8>, Vec<u8>) = Default::default();
        for step in steps {
            match step {
                CacheOperation::Write { at, len, byte } => {
                    cache.write(&disk, &vec![byte; len], at).unwrap();
                    if len > 0 {
                        let write_end = at as usize + len;
                        visible.resize(visible.len().max(write_end), 0);
                        visible[at as usize..write_end].fill(byte);
                    } else {
                        cache.set_len(cache.len().max(visible.len() as u64));
                        visible.resize(cache.len() as usize, 0);
                    }
                }
                CacheOperation::SetLen(len) => {
                    cache.set_len(len);
                    visible.resize(len as usize, 0);
                }
                CacheOperation::Sync => {
                    cache.sync(&mut disk).unwrap();
                    synced.clone_from(&visible);
                    prop_assert!(cache.is_synced() && disk == synced);
                }
                CacheOperation::LosePower => {
                    cache.lose_power(&mut disk, UnsyncedBlockLoss::<StdRng>::All).unwrap();
                    visible.clone_from(&synced);
                }
                CacheOperation::Read { at, len } => {
                    let read_end = visible.len().min(at as usize + len);
                    let expected = visible.get(at as usize..read_end).unwrap_or_default();
                    prop_assert_eq!(cache.read(&disk, at, len).unwrap(), expected);
                }
            }
            prop_assert_eq!(cache.len(), visible.len() as u64);
            prop_assert!(disk == synced, "only a sync changes the disk");
        }
        prop_assert_eq!(cache.read(&disk, 0, 1 << 20).unwrap(), visible);
    }

    #[test]
    fn partial_loss_leaves_each_sector_old_or_new(seed in any::<u64>(), blocks in prop::collection::btree_set(0..16u64, 0..16)) {
        let (mut cache, mut disk) = (PageCache::new(0), Vec::new());
        cache.write(&disk, &vec![1; 10 * BLOCK_BYTES as usize], 0).unwrap();
        cache.sync(&mut disk).unwrap();
        for block in &blocks {
            cache.write(&disk, &vec![2; BLOCK_BYTES as usize], block * BLOCK_BYTES).unwrap();
        }
        let cached_len = cache.len() as usize;
        cache.lose_power(&mut disk, UnsyncedBlockLoss::Partial(&mut StdRng::seed_from_u64(seed))).unwrap();
        prop_assert!(cache.is_synced() && cache.len() == disk.len() as u64);
        prop_assert!(disk.len() == cached_len || disk.len() == 10 * BLOCK_BYTES as usize);
        for (number, sector) in disk.chunks(SECTOR_BYTES).enumerate() {
            let byte_offset = (number * SECTOR_BYTES) as u64;
            let is_block_written = blocks.contains(&(byte_offset / BLOCK_BYTES));
            let old_byte = if byte_offset < 10 * BLOCK_BYTES { 1 } else { 0 };
            prop_assert!(sector.iter().all(|byte| *byte == old_byte) || is_block_written && sector.iter().all(|byte| *byte == 2));
        }
    }
}

#[test]
fn write_lost_by_failed_sync_stays_readable_but_never_reaches_disk() {
    let (mut cache, mut disk) = (PageCache::new(0), Vec::new());
    cache.write(&disk, b"old", 0).unwrap();
    cache.sync(&mut disk).unwrap();
    cache.write(&disk, b"new", 0).unwrap();
    cache.fail_sync();
    assert_eq!(cache.read(&disk, 0, 9).unwrap(), b"new");
    cache.sync(&mut disk).unwrap();
    assert_eq!((disk.as_slice(), cache.is_synced()), (&b"old"[..], false), "the next sync says yes and lies");
    cache.lose_power(&mut disk, UnsyncedBlockLoss::<StdRng>::All).unwrap();
    assert_eq!(cache.read(&disk, 0, 9).unwrap(), b"old");
}
