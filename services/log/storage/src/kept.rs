//! Encodes the key-value rows in [`CursorCommit`](crate::FrameKind::CursorCommit) frames, such as consumer group
//! positions.
//!
//! A row is live until a later frame of the shard writes the same key, so all replicas derive the same rows. A frame
//! without live rows is dead.
//!
//! The payload is little endian: version u8 ‖ count u16 ‖ count × (key length u16 ‖ key ‖ value length u32 ‖ value). An
//! empty value is a tombstone. Tombstones stay live, or an older frame would restore the row when the index is rebuilt.
//! A [purge marker](StateRow::purge_marker) removes all rows up to a frame, so that tombstones do not accumulate.

use bytes::{Buf, BufMut, Bytes};
use meridian_types::Seq;

const VERSION: u8 = 1;
/// Maximum number of rows in a frame.
pub const KEPT_ROWS_MAX: usize = u16::MAX as usize;
pub const KEPT_KEY_BYTES_MAX: usize = 1024;
/// Key of the purge marker. No other key starts with this byte.
const FORGETS: &[u8] = &[u8::MAX];

/// A key-value pair of replicated state, stored in a shard's log.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct KeptRow {
    /// The key, unique within the shard.
    pub key: Bytes,
    /// The value; empty for a tombstone.
    pub value: Bytes,
}

impl KeptRow {
    /// Returns a marker that purges all rows last written at or before `through`, which must never decrease. Rewrite
    /// the rows to retain first.
    ///
    /// The marker itself stays live, so a replica that skipped a dropped tombstone still derives the same rows.
    pub fn forget(through: Seq) -> Self {
        Self { key: Bytes::from_static(FORGETS), value: Bytes::copy_from_slice(&through.0.to_le_bytes()) }
    }

    /// Returns the seq up to which this marker purges rows, or `None` for an ordinary row.
    pub fn forgets(&self) -> Option<Seq> {
        let through = <[u8; 8]>::try_from(&self.value[..]).ok().filter(|_| self.key[..] == *FORGETS);
        through.map(|through| Seq(u64::from_le_bytes(through)))
    }

    pub fn encoded_len(&self) -> usize {
        6 + self.key.len() + self.value.len()
    }

    /// Encodes `rows` as a frame payload.
    ///
    /// # Panics
    /// If there are more than [`MAX_STATE_ROWS`] rows, or a key exceeds [`MAX_STATE_KEY_BYTES`].
    pub fn payload(rows: &[Self]) -> Bytes {
        assert!(rows.len() <= KEPT_ROWS_MAX, "{} rows in a frame", rows.len());
        let mut out = Vec::with_capacity(3 + rows.iter().map(Self::encoded_len).sum::<usize>());
        out.put_u8(VERSION);
        out.put_u16_le(rows.len() as u16);
        for Self { key, value } in rows {
            assert!(key.len() <= KEPT_KEY_BYTES_MAX, "a key of {} bytes", key.len());
            out.put_u16_le(key.len() as u16);
            out.put_slice(key);
            out.put_u32_le(value.len() as u32);
            out.put_slice(value);
        }
        out.into()
    }

    /// Decodes a frame payload without copying. `None` if it is malformed or has another version.
    pub fn read(payload: &Bytes) -> Option<Vec<Self>> {
        let mut rest = payload.clone();
        if rest.try_get_u8().ok()? != VERSION {
            return None;
        }
        let count = rest.try_get_u16_le().ok()?;
        let take = |len: usize, rest: &mut Bytes| (len <= rest.len()).then(|| rest.split_to(len));
        let mut rows = Vec::with_capacity(usize::from(count).min(rest.len() / 6));
        for _ in 0..count {
            let len = usize::from(rest.try_get_u16_le().ok()?);
            let key = take(len, &mut rest)?;
            let len = usize::try_from(rest.try_get_u32_le().ok()?).ok()?;
            rows.push(Self { key, value: take(len, &mut rest)? });
        }
        rest.is_empty().then_some(rows)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn row(key: &'static [u8], value: &'static [u8]) -> KeptRow {
        KeptRow { key: Bytes::from_static(key), value: Bytes::from_static(value) }
    }

    /// Pins the payload encoding used in existing logs.
    #[test]
    fn golden_payload() {
        let payload = KeptRow::payload(&[row(b"a", b"xy"), row(b"", b"")]);
        assert_eq!(payload[..], [1, 2, 0, 1, 0, b'a', 2, 0, 0, 0, b'x', b'y', 0, 0, 0, 0, 0, 0]);
        let payload = KeptRow::payload(&[KeptRow::forget(Seq(0x0102))]);
        assert_eq!(payload[..], [1, 1, 0, 1, 0, 255, 8, 0, 0, 0, 2, 1, 0, 0, 0, 0, 0, 0]);
    }

    #[test]
    fn one_row_alone_has_others_forgotten() {
        assert_eq!(KeptRow::forget(Seq(7)).forgets(), Some(Seq(7)));
        assert_eq!(row(b"a", &[0; 8]).forgets(), None);
        assert_eq!(row(&[255], b"").forgets(), None);
    }

    #[test]
    fn what_is_cut_off_too_long_or_of_another_version_is_refused() {
        let payload = KeptRow::payload(&[row(b"key", b"value"), row(b"gone", b"")]);
        for len in 0..payload.len() {
            assert_eq!(KeptRow::read(&payload.slice(..len)), None, "{len}");
        }
        let longer = [&payload[..], &[0]].concat();
        assert_eq!(KeptRow::read(&longer.into()), None);
        let other = [&[2], &payload[1..]].concat();
        assert_eq!(KeptRow::read(&other.into()), None);
    }

    proptest! {
        #[test]
        fn rows_come_back(rows in prop::collection::vec((prop::collection::vec(any::<u8>(), 0..40), prop::collection::vec(any::<u8>(), 0..40)), 0..20)) {
            let rows: Vec<KeptRow> =
                rows.into_iter().map(|(key, value)| KeptRow { key: key.into(), value: value.into() }).collect();
            prop_assert_eq!(KeptRow::read(&KeptRow::payload(&rows)), Some(rows));
        }

        #[test]
        fn bytes_do_not_panic(bytes in prop::collection::vec(any::<u8>(), 0..60)) {
            let _ = KeptRow::read(&bytes.into());
        }
    }
}
