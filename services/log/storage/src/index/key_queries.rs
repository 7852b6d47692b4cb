//! Looks up the idempotency keys in the index, and deletes expired ones.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

use meridian_types::{Lane, ShardId, StreamId, Timestamp};

use super::key_page::{HASHED_KEY_BYTES, HashedKeys};
use super::key_rows::{
    StoredKeyPage, invalid_row, page_key, parse_pointer, pointer_key, read_page, shard_row_key,
};
use super::keys::{self, Family, KEY_PAGE_TAG, LAST_KEYED_BATCH_TAG};
use super::typed::lock_stripe_index;
use super::{Index, IndexError, KeyRange, KvBatch, ScanDirection};
use crate::frame::FRAME_HEADER_BYTES;

/// Number of keys that are deleted at a time. Frames of the shard cannot be applied meanwhile.
const KEYS_EXPIRED_PER_WRITE: usize = 512;
/// Size of a page's row without its keys.
const PAGE_OVERHEAD_BYTES: usize = 57;

/// A page that has some of the requested keys.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyMatches {
    pub stored: StoredKeyPage,
    /// For each of those keys, its index in the request and its index in the page.
    pub indexes: Vec<(usize, usize)>,
}

/// The idempotency keys of one stored lane.
#[derive(Clone, Copy)]
pub struct LaneKeys<'a> {
    pub index: &'a Index,
    pub shard: ShardId,
    pub lane: Lane,
}

impl<'a> LaneKeys<'a> {
    /// Returns the first lane that has keys, or the next after `previous`.
    ///
    /// # Errors
    /// Fails if the index cannot be read.
    pub fn next(index: &'a Index, previous: Option<Self>) -> Result<Option<Self>, IndexError> {
        let start = previous.map_or(vec![KEY_PAGE_TAG], |keys| page_key(keys.shard, keys.lane, u64::MAX));
        let range = KeyRange::with_prefix_starting_at(&[KEY_PAGE_TAG], &start);
        let Some((key, value)) = index.kv.scan(Family::Cursors, &range, ScanDirection::Forward, 1)?.pop()
        else {
            return Ok(None);
        };
        let lane = StoredKeyPage::decode(&key, value)?.page.lane;
        let shard = keys::parse_shard_key(&key[1..=keys::SHARD_KEY_BYTES]).map_err(|_| invalid_row(&key))?;
        Ok(Some(Self { index, shard, lane }))
    }

    /// Returns the latest page of each key, unless that page is from before `not_before`.
    ///
    /// # Errors
    /// Fails if the index cannot be read.
    pub fn find(self, wanted: &HashedKeys, not_before: Timestamp) -> Result<Vec<KeyMatches>, IndexError> {
        let pointer_keys = self.pointer_keys(wanted);
        let mut pages: BTreeMap<u64, Option<KeyMatches>> = BTreeMap::new();
        for (wanted_index, pointer) in
            self.index.kv.get_many(Family::Cursors, &pointer_keys)?.into_iter().enumerate()
        {
            let Some(pointer) = pointer else { continue };
            let (number, page_index) =
                parse_pointer(&pointer).ok_or_else(|| invalid_row(&pointer_keys[wanted_index]))?;
            let matches = match pages.entry(number) {
                Entry::Occupied(entry) => entry.into_mut(),
                Entry::Vacant(entry) => entry.insert(
                    read_page(&*self.index.kv, &page_key(self.shard, self.lane, number))?
                        .filter(|stored| stored.page.hlc.time() >= not_before)
                        .map(|stored| KeyMatches { stored, indexes: Vec::new() }),
                ),
            };
            matches.iter_mut().for_each(|matches| matches.indexes.push((wanted_index, page_index)));
        }
        Ok(pages.into_values().flatten().collect())
    }

    /// Returns the number of the lane's last page, or 0 if it has none.
    ///
    /// # Errors
    /// Fails if the index cannot be read.
    pub fn last_page_number(self) -> Result<u64, IndexError> {
        Ok(self.scan(0, ScanDirection::Reverse)?.map_or(0, |stored| stored.page.number))
    }

    /// Returns the first page whose number exceeds `number`.
    ///
    /// # Errors
    /// Fails if the index cannot be read.
    pub fn page_after(self, number: u64) -> Result<Option<StoredKeyPage>, IndexError> {
        self.scan(number, ScanDirection::Forward)
    }

    /// Deletes the oldest pages, up to the first one from `not_before` or later.
    ///
    /// # Errors
    /// Fails if the index cannot be read or written.
    pub fn expire(self, not_before: Timestamp, now: Timestamp) -> Result<(), IndexError> {
        let (Self { index, shard, lane }, mut last_number) = (self, 0);
        let is_expired = |stored: &StoredKeyPage| stored.page.hlc.time() < not_before;
        while self.page_after(last_number)?.as_ref().is_some_and(is_expired) {
            // A frame that is applied meanwhile could use one of the keys again.
            let _guard = index.row_cache_stripes[lock_stripe_index(shard)].lock();
            let (mut batch, mut dead_bytes) = (KvBatch::default(), BTreeMap::new());
            while batch.changes.len() < KEYS_EXPIRED_PER_WRITE
                && let Some(StoredKeyPage { seq, page }) = self.page_after(last_number)?.filter(is_expired)
            {
                let pointer_keys = self.pointer_keys(&page.keys);
                let pointers = index.kv.get_many(Family::Cursors, &pointer_keys)?;
                for (key, pointer) in pointer_keys.into_iter().zip(pointers) {
                    if pointer.as_deref().and_then(parse_pointer).is_some_and(|(at, _)| at == page.number) {
                        batch.delete(Family::Cursors, key);
                    }
                }
                batch.delete(Family::Cursors, page_key(shard, lane, page.number));
                if let Some(location) = index.frame_location(shard, seq)? {
                    // Copied pages share their frames.
                    let header_bytes = if page.is_copy { 0 } else { FRAME_HEADER_BYTES };
                    *dead_bytes.entry(location.file_number).or_default() +=
                        (header_bytes + PAGE_OVERHEAD_BYTES + page.keys.len() * HASHED_KEY_BYTES) as u64;
                }
                last_number = page.number;
            }
            index.add_dead_bytes(dead_bytes, now, &mut batch);
            index.kv.write(batch)?;
        }
        Ok(())
    }

    fn pointer_keys(self, wanted: &HashedKeys) -> Vec<Vec<u8>> {
        wanted.iter().map(|key| pointer_key(self.shard, self.lane, &key.id)).collect()
    }

    fn scan(self, after: u64, direction: ScanDirection) -> Result<Option<StoredKeyPage>, IndexError> {
        let range = KeyRange {
            start_key: page_key(self.shard, self.lane, after.saturating_add(1)),
            end_key: Some(page_key(self.shard, self.lane, u64::MAX)),
        };
        let row = self.index.kv.scan(Family::Cursors, &range, direction, 1)?.pop();
        row.map(|(key, value)| StoredKeyPage::decode(&key, value)).transpose()
    }
}

/// Whether a shard has any keys of a stream.
///
/// # Errors
/// Fails if the index cannot be read.
pub fn has_key_pages(index: &Index, shard: ShardId, stream: StreamId) -> Result<bool, IndexError> {
    let range = KeyRange::prefix(&shard_row_key(KEY_PAGE_TAG, shard, &keys::stream_key_prefix(stream)));
    Ok(!index.kv.scan(Family::Cursors, &range, ScanDirection::Forward, 1)?.is_empty())
}

/// Returns the last page that a leader of the shard wrote for a batch, unless it has expired.
///
/// # Errors
/// Fails if the index cannot be read.
pub fn last_keyed_batch(index: &Index, shard: ShardId) -> Result<Option<StoredKeyPage>, IndexError> {
    let key = index.kv.get(Family::Cursors, &shard_row_key(LAST_KEYED_BATCH_TAG, shard, &[]))?;
    key.map_or(Ok(None), |key| read_page(&*index.kv, &key))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use meridian_types::{Hlc, LogEpoch, Offset, Origin, Partition, RegionId, Seq, ShardNo, TenantId};

    use super::*;
    use crate::index::key_page::{HashedKey, KeyPage};
    use crate::index::{FrameIndexUpdate, MemoryKeyValueStore};
    use crate::{ChainHash, Frame, FrameHeader, FrameKind, FrameLocation, StateRow};

    const SHARD: ShardId = ShardId { origin: Origin::first(RegionId(1)), no: ShardNo(0) };
    const LANE: Lane = Lane { stream: StreamId(6), partition: Partition(0), origin: SHARD.origin };

    fn keys(ids: &[u8]) -> HashedKeys {
        ids.iter().map(|id| HashedKey { id: [*id; 16], content_hash: 0 }).collect()
    }

    /// Returns a batch's page that was written at the time `number`.
    fn page(number: u64, ids: &[u8]) -> KeyPage {
        let (hlc, base_offset) = (Hlc::at(Timestamp(number)), Some(Offset(number)));
        KeyPage { lane: LANE, number, hlc, write_revision: 0, base_offset, is_copy: false, keys: keys(ids) }
    }

    /// Applies one frame for each row, each in its own volume file.
    fn apply(rows: &[StateRow], frames_per_run: usize) -> (Index, Vec<Frame>) {
        let (mut frames, mut updates) = (Vec::<Frame>::new(), Vec::new());
        for (seq, row) in (1..).zip(rows) {
            let header = FrameHeader {
                kind: FrameKind::CursorCommit,
                origin: SHARD.origin,
                shard: SHARD.no,
                seq: Seq(seq),
                log_epoch: LogEpoch(1),
                hlc: Hlc(seq),
                tenant: TenantId(0),
                stream: StreamId(0),
                partition: Partition(0),
                base_offset: Offset::ZERO,
                event_count: 0,
                payload_len: 0,
                payload_crc: 0,
                extension: Default::default(),
                chain_hash: ChainHash::GENESIS,
            };
            let chain = frames.last().map_or(ChainHash::GENESIS, |last| last.header.chain_hash);
            let frame = Frame::build(header, chain, StateRow::encode_all(std::slice::from_ref(row)));
            updates.push(FrameIndexUpdate {
                header: frame.header,
                location: FrameLocation { file_number: seq, byte_offset: 4096, len: 100 },
                producer: None,
                transaction: None,
                max_timestamp: Timestamp(0),
                state_rows: Some(frame.payload.clone()),
            });
            frames.push(frame);
        }
        let index = Index::open(Arc::new(MemoryKeyValueStore::new())).unwrap();
        updates.chunks(frames_per_run).for_each(|run| index.apply(SHARD, run).unwrap());
        (index, frames)
    }

    /// Returns the page number and the index in the page of keys 1 to 3.
    fn find(index: &Index, not_before: u64) -> [Option<(u64, usize)>; 3] {
        let mut found = [None; 3];
        let lane = LaneKeys { index, shard: SHARD, lane: LANE };
        for matches in lane.find(&keys(&[1, 2, 3]), Timestamp(not_before)).unwrap() {
            for (wanted, in_page) in matches.indexes {
                found[wanted] = Some((matches.stored.page.number, in_page));
            }
        }
        found
    }

    fn live_frames(index: &Index, frames: &[Frame]) -> Vec<u64> {
        let live = frames.iter().filter(|frame| index.has_live_state_rows(frame).unwrap());
        live.map(|frame| frame.header.seq.0).collect()
    }

    #[test]
    fn expiry_frees_frames_and_keeps_a_reused_key() {
        let rows = [page(10, &[2, 1]).to_row(), page(20, &[3, 2]).to_row(), StateRow::purge_marker(Seq(2))];
        let (index, frames) = apply(&rows, 1);
        assert_eq!(find(&index, 10), [Some((10, 1)), Some((20, 1)), Some((20, 0))]);
        assert_eq!(find(&index, 11)[0], None);
        assert_eq!(live_frames(&index, &frames), [1, 2, 3], "a purge of rows leaves the pages");
        assert_eq!(Vec::from_iter(index.seqs_with_live_state_rows(SHARD).unwrap()), [1, 2, 3].map(Seq));

        let lane = LaneKeys::next(&index, None).unwrap().unwrap();
        assert!(LaneKeys::next(&index, Some(lane)).unwrap().is_none());
        lane.expire(Timestamp(20), Timestamp(30)).unwrap();
        assert_eq!(find(&index, 0), [None, Some((20, 1)), Some((20, 0))]);
        assert_eq!((live_frames(&index, &frames), lane.last_page_number().unwrap()), (vec![2, 3], 20));
        assert_eq!(Vec::from_iter(index.dead_bytes_by_file().into_keys()), [1]);

        lane.expire(Timestamp(21), Timestamp(30)).unwrap();
        let pointers = KeyRange::prefix(&[keys::IDEMPOTENCY_KEY_TAG]);
        assert_eq!(index.kv.scan(Family::Cursors, &pointers, ScanDirection::Forward, 1).unwrap(), []);
        assert_eq!(last_keyed_batch(&index, SHARD).unwrap(), None);
    }

    #[test]
    fn repeated_page_does_not_hide_a_later_one() {
        let claim = KeyPage { base_offset: None, ..page(20, &[1]) };
        let rows = [page(10, &[1]), page(20, &[1]), claim.clone(), page(10, &[1])].map(|page| page.to_row());
        for frames_per_run in [1, 2, 4] {
            let (index, frames) = apply(&rows, frames_per_run);
            assert_eq!((find(&index, 0)[0], live_frames(&index, &frames)), (Some((20, 0)), vec![1, 3]));
            assert_eq!(last_keyed_batch(&index, SHARD).unwrap().unwrap().page, claim);
        }
    }

    #[test]
    fn erasing_a_shard_deletes_its_keys() {
        let (index, _) = apply(&[page(10, &[1]).to_row()], 1);
        index.erase_shard(SHARD, &[], Timestamp(0)).unwrap();
        let rows = KeyRange { start_key: vec![KEY_PAGE_TAG], end_key: None };
        assert_eq!(index.kv.scan(Family::Cursors, &rows, ScanDirection::Forward, 1).unwrap(), []);
    }
}
