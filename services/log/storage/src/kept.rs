//! What frames of kind [`CursorCommit`](crate::FrameKind::CursorCommit) hold: rows that stand until a later frame of the shard writes the same key
//! again, as the positions of consumer groups. So each copy of the log comes to the same rows, and a frame none of whose rows stands is dead.
//!
//! The payload, little endian: version u8 ‖ count u16 ‖ count × (key length u16 ‖ key ‖ value length u32 ‖ value). A value of no bytes says that the
//! row is gone; it stands all the same, or an older frame would bring the row back when the index is made anew. So that such rows do not gather
//! for ever, a row may have all [forgotten](KeptRow::forget) that are older than a frame.

use bytes::{Buf, BufMut, Bytes};
use meridian_types::Seq;

const VERSION: u8 = 1;
/// The most rows in a frame.
pub const KEPT_ROWS_MAX: usize = u16::MAX as usize;
/// The longest key, in bytes.
pub const KEPT_KEY_BYTES_MAX: usize = 1024;
/// The key of the row that has others forgotten. No other begins with this byte.
const FORGETS: &[u8] = &[u8::MAX];

/// A row.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct KeptRow {
    /// Whose it is; within the shard.
    pub key: Bytes,
    /// What it says; nothing: it is gone.
    pub value: Bytes,
}

impl KeptRow {
    /// Has all rows forgotten that no frame behind `through` has written. Before that, what is to stay is written again. It stands itself, so a
    /// copy that goes on behind dropped frames, and lacks the one that said that a row is gone, comes to the same rows. `through` never falls.
    pub fn forget(through: Seq) -> Self {
        Self { key: Bytes::from_static(FORGETS), value: Bytes::copy_from_slice(&through.0.to_le_bytes()) }
    }

    /// Up to which frame it has rows forgotten; none: it is a row like others.
    pub fn forgets(&self) -> Option<Seq> {
        let through = <[u8; 8]>::try_from(&self.value[..]).ok().filter(|_| self.key[..] == *FORGETS);
        through.map(|through| Seq(u64::from_le_bytes(through)))
    }

    /// How many bytes of a payload it takes.
    pub fn encoded_len(&self) -> usize {
        6 + self.key.len() + self.value.len()
    }

    /// The payload that says these.
    ///
    /// # Panics
    /// There are more than [`KEPT_ROWS_MAX`], or a key is longer than [`KEPT_KEY_BYTES_MAX`].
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

    /// The inverse of [`payload`](Self::payload), without a copy. None: it is not what this version writes.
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

    /// What is in logs already.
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
