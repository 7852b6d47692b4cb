//! Counts the dead frames that compaction has moved instead of dropping them, because another region lacks them.
//! Earlier releases ignore these rows.

use std::collections::BTreeMap;

use meridian_types::{Seq, ShardId, Timestamp};

use super::key_rows::shard_row_key;
use super::keys::{Family, HELD_FRAMES_TAG, SHARD_KEY_BYTES, parse_shard_key};
use super::rows::{FieldReader, IndexRow, read_row};
use super::{Index, IndexError, KeyRange, KvBatch, RowError, ScanDirection};
use crate::FrameLocation;

/// A shard's held frames in one volume file.
#[derive(Clone, Copy, Default)]
struct HeldFrames {
    last_seq: Seq,
    bytes: u64,
}

impl IndexRow for HeldFrames {
    const COLUMN_FAMILY: Family = Family::Cursors;

    fn encode_fields(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.last_seq.0.to_le_bytes());
        out.extend_from_slice(&self.bytes.to_le_bytes());
    }

    fn decode_fields(fields: &mut FieldReader<'_>) -> Result<Self, RowError> {
        Ok(Self { last_seq: Seq(fields.read_u64()?), bytes: fields.read_u64()? })
    }
}

fn row_key(shard: ShardId, file: u64) -> Vec<u8> {
    shard_row_key(HELD_FRAMES_TAG, shard, &file.to_be_bytes())
}

fn parse_row_key(key: &[u8]) -> Result<(ShardId, u64), RowError> {
    let invalid = || RowError::InvalidValue("not a key of held frames");
    let (shard, file) =
        key.get(1..).and_then(|key| key.split_at_checked(SHARD_KEY_BYTES)).ok_or_else(invalid)?;
    Ok((parse_shard_key(shard)?, u64::from_be_bytes(file.try_into().map_err(|_| invalid())?)))
}

impl Index {
    /// Notes where the compaction of `source_file` has moved some of a shard's held frames.
    ///
    /// # Errors
    /// Fails if the index cannot be read or written.
    pub fn record_held_frames(
        &self,
        shard: ShardId,
        source_file: u64,
        frames: &[(Seq, FrameLocation)],
    ) -> Result<(), IndexError> {
        let mut batch = KvBatch::default();
        if self.kv.get(Family::Cursors, &row_key(shard, source_file))?.is_some() {
            batch.delete(Family::Cursors, row_key(shard, source_file));
        }
        for frames in frames.chunk_by(|(_, left), (_, right)| left.file_number == right.file_number) {
            let key = row_key(shard, frames[0].1.file_number);
            let mut held = read_row::<HeldFrames>(&*self.kv, &key)?.unwrap_or_default();
            for (seq, location) in frames {
                held = HeldFrames {
                    last_seq: held.last_seq.max(*seq),
                    bytes: held.bytes + u64::from(location.len),
                };
            }
            batch.put(Family::Cursors, key, held.encode());
        }
        if batch.changes.is_empty() { Ok(()) } else { Ok(self.kv.write(batch)?) }
    }

    /// Counts held frames as dead, once all of a shard's in one file are at or before `released_through`. Returns the
    /// bytes that stay held.
    ///
    /// # Errors
    /// Fails if the index cannot be read or written.
    pub fn release_held_frames(
        &self,
        released_through: impl Fn(ShardId) -> Seq,
        now: Timestamp,
    ) -> Result<u64, IndexError> {
        let range = KeyRange::prefix(&[HELD_FRAMES_TAG]);
        let rows =
            self.scan_rows::<HeldFrames, _>(&range, ScanDirection::Forward, usize::MAX, parse_row_key)?;
        let (mut batch, mut dead_bytes, mut held_bytes) = (KvBatch::default(), BTreeMap::new(), 0);
        for ((shard, file), held) in rows {
            if held.last_seq <= released_through(shard) {
                batch.delete(Family::Cursors, row_key(shard, file));
                *dead_bytes.entry(file).or_default() += held.bytes;
            } else {
                held_bytes += held.bytes;
            }
        }
        if !dead_bytes.is_empty() {
            self.add_dead_bytes(dead_bytes, now, &mut batch);
            self.kv.write(batch)?;
        }
        Ok(held_bytes)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use meridian_types::{Origin, RegionId, ShardNo};

    use super::*;
    use crate::index::MemoryKeyValueStore;

    #[test]
    fn held_frames_count_once_across_moves_and_restarts_until_they_are_released() {
        let shard = ShardId { origin: Origin::first(RegionId(1)), no: ShardNo(3) };
        let frame = |seq, file_number| (Seq(seq), FrameLocation { file_number, byte_offset: 0, len: 100 });
        let index = Index::open(Arc::new(MemoryKeyValueStore::new())).unwrap();
        index.record_held_frames(shard, 1, &[frame(5, 2), frame(6, 2), frame(7, 3)]).unwrap();
        index.record_held_frames(shard, 3, &[frame(7, 4)]).unwrap();

        let index = Index::open(index.kv.clone()).unwrap();
        let release_through = |seq| {
            let held_bytes = index.release_held_frames(|_| Seq(seq), Timestamp(1)).unwrap();
            let dead_bytes = index.dead_bytes_by_file().into_iter().map(|(file, dead)| (file, dead.bytes));
            (held_bytes, dead_bytes.collect::<Vec<_>>())
        };
        assert_eq!(release_through(5), (300, vec![]));
        assert_eq!(release_through(6), (100, vec![(2, 200)]));
        assert_eq!(release_through(7), (0, vec![(2, 200), (4, 100)]));
    }
}
