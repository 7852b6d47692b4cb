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

const STATE_ROWS_PAYLOAD_VERSION: u8 = 1;
/// Maximum number of rows in a frame.
pub const MAX_STATE_ROWS_PER_FRAME: usize = u16::MAX as usize;
pub const MAX_STATE_KEY_BYTES: usize = 1024;
/// Key of the row that [`StateRow::purge_marker`] creates. No other key starts with this byte.
pub(crate) const PURGE_MARKER_KEY: &[u8] = &[u8::MAX];

/// A key-value pair of replicated state, stored in a shard's log.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct StateRow {
    /// The key, unique within the shard.
    pub key: Bytes,
    /// The value; empty for a tombstone.
    pub value: Bytes,
}

impl StateRow {
    /// Returns a special row that deletes all state rows last written at or before the seq `through`. `through` must
    /// never decrease, and rows that should survive must be rewritten first. Partition barriers are exempt.
    ///
    /// The marker itself is retained, so a replica that missed a compacted tombstone still ends up with the same rows.
    pub fn purge_marker(through: Seq) -> Self {
        Self {
            key: Bytes::from_static(PURGE_MARKER_KEY),
            value: Bytes::copy_from_slice(&through.0.to_le_bytes()),
        }
    }

    /// If this row is a purge marker, returns the seq up to which it purges rows. Returns `None` for an ordinary row.
    pub fn purge_through_seq(&self) -> Option<Seq> {
        let purge_seq_bytes =
            <[u8; 8]>::try_from(&self.value[..]).ok().filter(|_| self.key[..] == *PURGE_MARKER_KEY);
        purge_seq_bytes.map(|purge_seq_bytes| Seq(u64::from_le_bytes(purge_seq_bytes)))
    }

    pub fn encoded_len(&self) -> usize {
        6 + self.key.len() + self.value.len()
    }

    /// Encodes `rows` as a frame payload.
    ///
    /// # Panics
    /// If there are more than [`MAX_STATE_ROWS_PER_FRAME`] rows, or a key exceeds [`MAX_STATE_KEY_BYTES`].
    pub fn encode_all(rows: &[Self]) -> Bytes {
        assert!(rows.len() <= MAX_STATE_ROWS_PER_FRAME, "{} rows in a frame", rows.len());
        let mut out = Vec::with_capacity(3 + rows.iter().map(Self::encoded_len).sum::<usize>());
        out.put_u8(STATE_ROWS_PAYLOAD_VERSION);
        out.put_u16_le(rows.len() as u16);
        for Self { key, value } in rows {
            assert!(key.len() <= MAX_STATE_KEY_BYTES, "a key of {} bytes", key.len());
            out.put_u16_le(key.len() as u16);
            out.put_slice(key);
            out.put_u32_le(value.len() as u32);
            out.put_slice(value);
        }
        out.into()
    }

    /// Decodes a frame payload without copying. `None` if it is malformed or has another version.
    pub fn decode_all(payload: &Bytes) -> Option<Vec<Self>> {
        let mut remaining_bytes = payload.clone();
        if remaining_bytes.try_get_u8().ok()? != STATE_ROWS_PAYLOAD_VERSION {
            return None;
        }
        let row_count = remaining_bytes.try_get_u16_le().ok()?;
        let take_bytes = |len: usize, remaining_bytes: &mut Bytes| {
            (len <= remaining_bytes.len()).then(|| remaining_bytes.split_to(len))
        };
        let mut rows = Vec::with_capacity(usize::from(row_count).min(remaining_bytes.len() / 6));
        for _ in 0..row_count {
            let key_len = usize::from(remaining_bytes.try_get_u16_le().ok()?);
            let key = take_bytes(key_len, &mut remaining_bytes)?;
            let value_len = usize::try_from(remaining_bytes.try_get_u32_le().ok()?).ok()?;
            rows.push(Self { key, value: take_bytes(value_len, &mut remaining_bytes)? });
        }
        remaining_bytes.is_empty().then_some(rows)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn row(key: &'static [u8], value: &'static [u8]) -> StateRow {
        StateRow { key: Bytes::from_static(key), value: Bytes::from_static(value) }
    }

    /// Pins the payload encoding used in existing logs.
    #[test]
    fn payload_encoding_is_stable() {
        let payload = StateRow::encode_all(&[row(b"a", b"xy"), row(b"", b"")]);
        assert_eq!(payload[..], [1, 2, 0, 1, 0, b'a', 2, 0, 0, 0, b'x', b'y', 0, 0, 0, 0, 0, 0]);
        let payload = StateRow::encode_all(&[StateRow::purge_marker(Seq(0x0102))]);
        assert_eq!(payload[..], [1, 1, 0, 1, 0, 255, 8, 0, 0, 0, 2, 1, 0, 0, 0, 0, 0, 0]);
    }

    #[test]
    fn only_purge_marker_purges() {
        assert_eq!(StateRow::purge_marker(Seq(7)).purge_through_seq(), Some(Seq(7)));
        assert_eq!(row(b"a", &[0; 8]).purge_through_seq(), None);
        assert_eq!(row(&[255], b"").purge_through_seq(), None);
    }

    #[test]
    fn rejects_malformed_payloads() {
        let payload = StateRow::encode_all(&[row(b"key", b"value"), row(b"gone", b"")]);
        for len in 0..payload.len() {
            assert_eq!(StateRow::decode_all(&payload.slice(..len)), None, "{len}");
        }
        let overlong_payload = [&payload[..], &[0]].concat();
        assert_eq!(StateRow::decode_all(&overlong_payload.into()), None);
        let newer_version_payload = [&[2], &payload[1..]].concat();
        assert_eq!(StateRow::decode_all(&newer_version_payload.into()), None);
    }

    proptest! {
        #[test]
        fn rows_round_trip(rows in prop::collection::vec((prop::collection::vec(any::<u8>(), 0..40), prop::collection::vec(any::<u8>(), 0..40)), 0..20)) {
            let rows: Vec<StateRow> =
                rows.into_iter().map(|(key, value)| StateRow { key: key.into(), value: value.into() }).collect();
            prop_assert_eq!(StateRow::decode_all(&StateRow::encode_all(&rows)), Some(rows));
        }

        #[test]
        fn decoding_never_panics(bytes in prop::collection::vec(any::<u8>(), 0..60)) {
            let _ = StateRow::decode_all(&bytes.into());
        }
    }
}
