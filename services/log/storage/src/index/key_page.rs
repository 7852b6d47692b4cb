//! Encodes *key pages*: the idempotency keys that one step recorded in a lane (docs/internals/idempotency-keys.md).
//!
//! A page travels as a state row, but the index stores it apart from other rows, and deletes it when it expires.
//!
//! ```text
//! key    246 ‖ stored lane ‖ number u64
//! value  version u8 ‖ is copy u8 ‖ hlc u64 ‖ write revision u64 ‖ base offset u64 ‖ hashed keys
//! ```
//!
//! All integers are big-endian. The base offset of a claim is `u64::MAX`.

use bytes::{Buf as _, BufMut as _, Bytes};
use meridian_types::{Hlc, Lane, Offset};
use xxhash_rust::xxh3::{xxh3_64, xxh3_128};

use super::keys::{lane_and_number_key, parse_lane_and_number_key};
use crate::state_row::StateRow;

/// The first byte of a page's row key.
pub(crate) const KEY_PAGE_ROW_KIND: u8 = 246;
const KEY_PAGE_VERSION: u8 = 1;
const CLAIM_BASE_OFFSET: u64 = u64::MAX;
const KEY_ID_BYTES: usize = 16;
pub const HASHED_KEY_BYTES: usize = KEY_ID_BYTES + 8;

/// The hash of an idempotency key.
pub type KeyId = [u8; KEY_ID_BYTES];

/// An idempotency key, and the content with which it is used.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HashedKey {
    pub id: KeyId,
    pub content_hash: u64,
}

impl HashedKey {
    /// The hashes are stored, so they must not change.
    pub fn new(key: &str, content: &[u8]) -> Self {
        Self { id: xxh3_128(key.as_bytes()).to_be_bytes(), content_hash: xxh3_64(content) }
    }
}

/// A list of [`HashedKey`]s in its stored form.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HashedKeys(Bytes);

impl HashedKeys {
    /// Returns `None` unless `bytes` has a whole number of keys.
    pub fn from_bytes(bytes: Bytes) -> Option<Self> {
        bytes.len().is_multiple_of(HASHED_KEY_BYTES).then_some(Self(bytes))
    }

    pub fn into_bytes(self) -> Bytes {
        self.0
    }

    pub fn len(&self) -> usize {
        self.0.len() / HASHED_KEY_BYTES
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn get(&self, index: usize) -> Option<HashedKey> {
        let (id, rest) = self.0.get(index.checked_mul(HASHED_KEY_BYTES)?..)?.split_first_chunk()?;
        Some(HashedKey { id: *id, content_hash: u64::from_be_bytes(*rest.first_chunk()?) })
    }

    pub fn iter(&self) -> impl Iterator<Item = HashedKey> {
        (0..self.len()).filter_map(|index| self.get(index))
    }
}

impl FromIterator<HashedKey> for HashedKeys {
    fn from_iter<I: IntoIterator<Item = HashedKey>>(keys: I) -> Self {
        let mut bytes = Vec::new();
        for key in keys {
            bytes.put_slice(&key.id);
            bytes.put_u64(key.content_hash);
        }
        Self(bytes.into())
    }
}

/// The keys of one batch, or keys that are only *claimed*: bound to their content before their events are stored.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyPage {
    /// The stored lane.
    pub lane: Lane,
    /// Increases with each page of the lane.
    pub number: u64,
    /// When the keys were used. For a batch, this is its HLC.
    pub hlc: Hlc,
    pub write_revision: u64,
    /// The offset of the first key's event, or `None` for a claim. The batch directly follows the page in the log.
    pub base_offset: Option<Offset>,
    /// Whether a stream's move has written the page, in which case no batch follows it.
    pub is_copy: bool,
    pub keys: HashedKeys,
}

impl KeyPage {
    /// Whether the page names a batch that a lane with this end lacks.
    pub fn is_past(&self, lane_end: Offset) -> bool {
        self.base_offset.is_some_and(|offset| offset >= lane_end)
    }

    pub fn to_row(&self) -> StateRow {
        let mut value = vec![KEY_PAGE_VERSION, self.is_copy.into()];
        value.put_u64(self.hlc.0);
        value.put_u64(self.write_revision);
        value.put_u64(self.base_offset.map_or(CLAIM_BASE_OFFSET, |offset| offset.0));
        value.put_slice(&self.keys.0);
        let key = [&[KEY_PAGE_ROW_KIND][..], &lane_and_number_key(self.lane, self.number)].concat();
        StateRow { key: key.into(), value: value.into() }
    }

    /// Returns `None` unless the row is a valid page.
    pub fn from_row(row: &StateRow) -> Option<Self> {
        let (lane, number) = parse_lane_and_number_key(row.key.strip_prefix(&[KEY_PAGE_ROW_KIND])?).ok()?;
        let mut value = row.value.clone();
        value.try_get_u8().ok().filter(|version| *version == KEY_PAGE_VERSION)?;
        Some(Self {
            lane,
            number,
            is_copy: value.try_get_u8().ok()? == 1,
            hlc: Hlc(value.try_get_u64().ok()?),
            write_revision: value.try_get_u64().ok()?,
            base_offset: Some(value.try_get_u64().ok()?)
                .filter(|base| *base != CLAIM_BASE_OFFSET)
                .map(Offset),
            keys: HashedKeys::from_bytes(value)?,
        })
    }
}

#[cfg(test)]
mod tests {
    use meridian_types::{Origin, Partition, RegionId, StreamId};

    use super::*;

    #[test]
    fn hashes_are_those_of_xxh3() {
        let id = 0x99aa_06d3_0147_98d8_6001_c324_468d_497f_u128.to_be_bytes();
        assert_eq!(HashedKey::new("", b""), HashedKey { id, content_hash: 0x2d06_8005_38d3_94c2 });
    }

    #[test]
    fn page_encoding_is_stable() {
        let key = HashedKey { id: *b"0123456789abcdef", content_hash: 9 };
        let page = KeyPage {
            lane: Lane { stream: StreamId(6), partition: Partition(2), origin: Origin::first(RegionId(1)) },
            number: 3,
            hlc: Hlc(4),
            write_revision: 5,
            base_offset: Some(Offset(7)),
            is_copy: false,
            keys: [key].into_iter().collect(),
        };
        let mut row = page.to_row();
        assert_eq!(row.key[..], *b"\xf6\0\0\0\0\0\0\0\x06\0\0\0\x02\0\x01\0\x01\0\0\0\0\0\0\0\x03");
        assert_eq!(row.value[..26], *b"\x01\0\0\0\0\0\0\0\0\x04\0\0\0\0\0\0\0\x05\0\0\0\0\0\0\0\x07");
        assert_eq!(row.value[26..], *b"0123456789abcdef\0\0\0\0\0\0\0\x09");
        assert_eq!([0, 1].map(|index| page.keys.get(index)), [Some(key), None]);
        let claim = KeyPage { base_offset: None, is_copy: true, ..page.clone() };
        assert_eq!([&row, &claim.to_row()].map(KeyPage::from_row), [Some(page), Some(claim)]);
        row.value.truncate(30);
        assert_eq!(KeyPage::from_row(&row), None);
    }
}
