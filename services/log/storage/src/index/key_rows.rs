//! Writes [key pages](crate::index::key_page) to the index when their frames are applied, with a row for each key that points
//! to the key's latest page.

use std::collections::BTreeMap;

use bytes::Bytes;
use meridian_types::{Lane, Seq, ShardId};

use super::key_page::{KEY_PAGE_ROW_KIND, KeyId, KeyPage};
use super::keys::{self, Family, IDEMPOTENCY_KEY_TAG, KEY_PAGE_TAG, LAST_KEYED_BATCH_TAG};
use super::{IndexError, KeyValueStore, KvBatch, RowError};
use crate::state_row::StateRow;

/// An applied page, and the seq of the frame that last wrote it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoredKeyPage {
    pub seq: Seq,
    pub page: KeyPage,
}

impl StoredKeyPage {
    pub(super) fn decode(key: &[u8], value: Vec<u8>) -> Result<Self, IndexError> {
        let decode = || {
            let seq = Seq(u64::from_le_bytes(*value.first_chunk()?));
            let key = [&[KEY_PAGE_ROW_KIND], key.get(1 + keys::SHARD_KEY_BYTES..)?].concat().into();
            Some(Self {
                seq,
                page: KeyPage::from_row(&StateRow { key, value: Bytes::from(value).slice(8..) })?,
            })
        };
        decode().ok_or_else(|| invalid_row(key))
    }
}

pub(super) fn invalid_row(key: &[u8]) -> IndexError {
    let error = RowError::InvalidValue("not a row of idempotency keys");
    IndexError::InvalidRow { family: Family::Cursors, key: key.to_vec(), error }
}

/// Returns `tag ‖ shard ‖ suffix`.
pub(super) fn shard_row_key(tag: u8, shard: ShardId, suffix: &[u8]) -> Vec<u8> {
    [&[tag][..], &keys::shard_key(shard), suffix].concat()
}

pub(super) fn page_key(shard: ShardId, lane: Lane, number: u64) -> Vec<u8> {
    shard_row_key(KEY_PAGE_TAG, shard, &keys::lane_and_number_key(lane, number))
}

pub(super) fn pointer_key(shard: ShardId, lane: Lane, id: &KeyId) -> Vec<u8> {
    [&[IDEMPOTENCY_KEY_TAG][..], &keys::shard_key(shard), &keys::lane_key(lane), id].concat()
}

/// Returns the number of a key's page, and the key's index in the page.
pub(super) fn parse_pointer(value: &[u8]) -> Option<(u64, usize)> {
    let (number, index) = value.split_first_chunk()?;
    Some((u64::from_le_bytes(*number), u32::from_le_bytes(index.try_into().ok()?) as usize))
}

pub(super) fn read_page(kv: &dyn KeyValueStore, key: &[u8]) -> Result<Option<StoredKeyPage>, IndexError> {
    kv.get(Family::Cursors, key)?.map(|value| StoredKeyPage::decode(key, value)).transpose()
}

/// Adds pages to `batch`, in log order. Adds the bytes that are no longer needed to `dead_bytes_by_seq`.
///
/// Only a page's first frame writes its pointers, so that a repeated copy cannot hide a key's later page.
pub(super) fn write_key_pages(
    kv: &dyn KeyValueStore,
    shard: ShardId,
    pages: Vec<StoredKeyPage>,
    dead_bytes_by_seq: &mut BTreeMap<Seq, u64>,
    batch: &mut KvBatch,
) -> Result<(), IndexError> {
    let (mut written, mut last_batch_key) = (BTreeMap::new(), None);
    for new in pages {
        let (key, value) = (page_key(shard, new.page.lane, new.page.number), new.page.to_row().value);
        let old = match written.get(&key) {
            Some(old) => Some(StoredKeyPage::clone(old)),
            None => read_page(kv, &key)?,
        };
        if let Some(old) = old {
            let is_repeated = old.page == new.page;
            *dead_bytes_by_seq.entry(if is_repeated { new.seq } else { old.seq }).or_default() +=
                value.len() as u64;
            if is_repeated {
                continue;
            }
        } else {
            // Sorted keys are inserted faster.
            let mut ids: Vec<(KeyId, u32)> = new.page.keys.iter().map(|key| key.id).zip(0..).collect();
            ids.sort_unstable();
            for (id, index) in ids {
                let pointer = [&new.page.number.to_le_bytes()[..], &index.to_le_bytes()].concat();
                batch.put(Family::Cursors, pointer_key(shard, new.page.lane, &id), pointer);
            }
        }
        if new.page.base_offset.is_some() && !new.page.is_copy {
            last_batch_key = Some(key.clone());
        }
        batch.put(Family::Cursors, key.clone(), [&new.seq.0.to_le_bytes()[..], &value].concat());
        written.insert(key, new);
    }
    if let Some(key) = last_batch_key {
        batch.put(Family::Cursors, shard_row_key(LAST_KEYED_BATCH_TAG, shard, &[]), key);
    }
    Ok(())
}
