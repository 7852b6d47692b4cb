//! Encodes the state rows that separate a stream's events before an increase of its partition count from those after it
//! (docs/internals/stream-order.md).
//!
//! A key is kind u8 ‖ stream u64 ‖ partition count u32. A value is HLC u64, followed by partition u32 ‖ end u64 for each
//! lane that has events. All integers are big-endian. A row never changes.

use bytes::{Buf as _, BufMut as _, Bytes};
use meridian_types::limits::PARTITIONS;
use meridian_types::{Hlc, Offset, Partition, StreamId};

use crate::state_row::StateRow;

/// The first byte of a row's key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BarrierRowKind {
    /// Holds what a copied lane's frames do not: a producer's state, or the totals of the copy. Its key has the stored
    /// partition in place of a partition count, followed by the ID of any producer.
    CopiedState = 247,
    /// Like `MoveFence`, for a move to other shards. It also stops markers and order records.
    CopyFence = 248,
    /// Precedes a restored stream's batches, and stops a leader whose catalog lacks the restore. Its key has the era in
    /// place of a partition count.
    EraFence = 249,
    /// Identifies a batch that may be a retry across a forced move. Its key has the batch's partition in place of a
    /// partition count, and further fields (`meridian_shard::retry_rows`).
    Retry = 250,
    /// Ends a home stream's events before a planned move (docs/internals/home-streams.md). Its key has the home's
    /// revision in place of a partition count.
    MoveFence = 251,
    /// Covers the lanes of one shard, which accepts no lower partition count afterwards.
    Seal = 252,
    /// Combines the seals of all of an origin's shards. The shard's later events have a higher HLC.
    Barrier = 253,
}

/// The value of an era fence that a restore from a backup has written. Other fences have the value 1.
pub const BACKUP_ERA_FENCE: &[u8] = &[2];

impl BarrierRowKind {
    /// Returns the key prefix of a stream's rows.
    pub fn stream_prefix(self, stream: StreamId) -> Vec<u8> {
        [&[self as u8][..], &stream.0.to_be_bytes()].concat()
    }

    /// Returns the key of the row for one partition count.
    pub fn key(self, stream: StreamId, partition_count: u32) -> Vec<u8> {
        [&self.stream_prefix(stream)[..], &partition_count.to_be_bytes()].concat()
    }
}

/// Returns the rows that replace a stream's `stored` move fences with one at `revision`. Empty if none is needed.
pub fn move_fence_rows(stream: StreamId, revision: u64, stored: &[StateRow]) -> Vec<StateRow> {
    let key = BarrierRowKind::MoveFence.key(stream, u32::try_from(revision).unwrap_or(u32::MAX));
    if stored.iter().any(|row| row.key[..] >= key[..]) {
        return Vec::new();
    }
    let deletion = stored.last().map(|row| StateRow { key: row.key.clone(), value: Bytes::new() });
    deletion.into_iter().chain([StateRow { key: key.into(), value: Bytes::from_static(&[1]) }]).collect()
}

/// Returns the row that stops all of a stream's batches on a leader whose catalog lacks the write `revision`.
pub fn copy_fence_row(stream: StreamId, revision: u64) -> StateRow {
    let key = BarrierRowKind::CopyFence.key(stream, u32::try_from(revision).unwrap_or(u32::MAX));
    StateRow { key: key.into(), value: Bytes::from_static(&[1]) }
}

/// Returns the stream and the number in the key of a [`BarrierRowKind`], or `None` for any other key.
pub fn parse_barrier_key(mut key: &[u8]) -> Option<(StreamId, u32)> {
    let kinds = (BarrierRowKind::CopiedState as u8)..=(BarrierRowKind::Barrier as u8);
    key.try_get_u8().ok().filter(|kind| kinds.contains(kind))?;
    Some((StreamId(key.try_get_u64().ok()?), key.try_get_u32().ok()?))
}

/// The point at which an origin's lanes switched to a higher partition count.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PartitionBarrier {
    /// No event before the barrier has a higher HLC.
    pub hlc: Hlc,
    /// The end offset of each partition, including the added ones.
    pub ends: Vec<Offset>,
}

impl PartitionBarrier {
    /// Returns a barrier that no event precedes.
    pub fn empty(partition_count: u32) -> Self {
        Self { hlc: Hlc::ZERO, ends: vec![Offset::ZERO; partition_count as usize] }
    }

    /// Returns a shard's seal. `recovered_hlc` covers the shard's events from before its region's restore.
    pub fn seal(ends: Vec<Offset>, last_hlc: Hlc, recovered_hlc: Option<Hlc>) -> Self {
        // A shard without events must not pass on its clock.
        let own_hlc = ends.iter().any(|end| *end > Offset::ZERO).then_some(last_hlc);
        Self { hlc: own_hlc.max(recovered_hlc).unwrap_or(Hlc::ZERO), ends }
    }

    /// Returns the partition count after the barrier.
    pub fn partition_count(&self) -> u32 {
        self.ends.len() as u32
    }

    /// Returns the offset of a partition's first event after the barrier.
    pub fn end(&self, partition: Partition) -> Offset {
        self.ends.get(partition.0 as usize).copied().unwrap_or_default()
    }

    /// Iterates over the ends of the partitions that have events before the barrier.
    pub fn lane_ends(&self) -> impl Iterator<Item = (Partition, Offset)> {
        (0..).map(Partition).zip(self.ends.iter().copied()).filter(|(_, end)| *end > Offset::ZERO)
    }

    /// Extends the barrier to the lanes of another shard.
    pub fn add_seal(&mut self, seal: &Self) {
        self.hlc = self.hlc.max(seal.hlc);
        self.ends.iter_mut().zip(&seal.ends).for_each(|(end, sealed)| *end = (*end).max(*sealed));
    }

    /// Encodes a seal or barrier of `stream`.
    pub fn to_row(&self, kind: BarrierRowKind, stream: StreamId) -> StateRow {
        let mut value = self.hlc.0.to_be_bytes().to_vec();
        for (partition, end) in self.lane_ends() {
            value.put_u32(partition.0);
            value.put_u64(end.0);
        }
        StateRow { key: kind.key(stream, self.partition_count()).into(), value: value.into() }
    }

    /// Returns `None` unless the row is a valid seal or barrier.
    pub fn from_row(row: &StateRow) -> Option<Self> {
        let (_, partition_count) = parse_barrier_key(&row.key).filter(|(_, count)| *count <= PARTITIONS)?;
        let mut value = &row.value[..];
        let mut barrier = Self { hlc: Hlc(value.try_get_u64().ok()?), ..Self::empty(partition_count) };
        while !value.is_empty() {
            let end = barrier.ends.get_mut(value.try_get_u32().ok()? as usize)?;
            *end = Offset(value.try_get_u64().ok()?);
        }
        Some(barrier)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn move_fence_only_advances() {
        let stored = move_fence_rows(StreamId(6), 3, &[]);
        assert!([1, 3].iter().all(|revision| move_fence_rows(StreamId(6), *revision, &stored).is_empty()));
        let describe = |row: &StateRow| (parse_barrier_key(&row.key).unwrap().1, row.value.is_empty());
        let rows: Vec<_> = move_fence_rows(StreamId(6), 256, &stored).iter().map(describe).collect();
        assert_eq!(rows, [(3, true), (256, false)]);
    }

    #[test]
    fn combines_stored_seals() {
        let seal = |hlc, ends: [u64; 3]| PartitionBarrier::seal(ends.map(Offset).to_vec(), Hlc(hlc), None);
        let mut barrier = PartitionBarrier::empty(3);
        for part in [seal(7, [4, 0, 0]), seal(5, [0, 2, 0]), seal(99, [0, 0, 0])] {
            let mut row = part.to_row(BarrierRowKind::Seal, StreamId(6));
            assert_eq!(parse_barrier_key(&row.key), Some((StreamId(6), 3)));
            barrier.add_seal(&PartitionBarrier::from_row(&row).unwrap());
            row.value.truncate(row.value.len() - 1);
            assert_eq!(PartitionBarrier::from_row(&row), None);
        }
        assert_eq!((barrier.hlc, &barrier), (Hlc(7), &seal(7, [4, 2, 0])));
        barrier.add_seal(&PartitionBarrier::seal(vec![Offset::ZERO; 3], Hlc(99), Some(Hlc(8))));
        assert_eq!(barrier.hlc, Hlc(8), "events from before a restore precede the barrier");
        assert_eq!(parse_barrier_key(&[0; 13]), None);
    }
}
