//! Encodes the ledger's state for its snapshot and archive, and estimates the memory that the state uses.
//!
//! Integers are LEB128, with zigzag for signed ones. A collection is its length followed by its items, and a struct is
//! its fields in order. Any change to the encoding needs a new [`SNAPSHOT_FORMAT_VERSION`](crate::SNAPSHOT_FORMAT_VERSION).

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::hash::Hash;
use std::sync::Arc;

use meridian_rating::{Day, Meter, Month};
use meridian_types::{
    Boot, Incarnation, NodeId, Offset, Origin, Partition, RegionId, Seq, ShardId, ShardNo, StreamId,
    TenantId, Timestamp,
};
use meridian_wire::{Message as _, v1};

use crate::archive::LedgerArchive;
use crate::id_map::IdMap;
use crate::time::{DAY_MS, UsageWindowSchedule};

/// The allocator's bookkeeping and rounding for each allocation.
const ALLOCATION_OVERHEAD_BYTES: usize = 16;
/// A node of the standard library's B-tree has room for 11 entries, and is about half full at worst.
const B_TREE_NODE_CAPACITY: usize = 11;
const ESTIMATED_ENTRIES_PER_B_TREE_NODE: usize = 6;

/// A part of the ledger's state that can be encoded for a snapshot or the archive, and decoded again.
pub(crate) trait Persist: Sized {
    fn persist(&self, out: &mut Vec<u8>);

    /// Returns `None` if the input is invalid.
    fn restore(input: &mut LedgerDecoder<'_>) -> Option<Self>;

    /// Estimates the heap memory that the value owns.
    fn heap_bytes(&self) -> usize {
        0
    }
}

pub(crate) struct LedgerDecoder<'a> {
    remaining_bytes: &'a [u8],
    /// The archive to which decoded references point.
    pub archive: &'a LedgerArchive,
    /// Whether the input has snapshot format 2, which lacks the fields for stream moves.
    pub is_format_2: bool,
    /// Principal names, which rows share.
    interned_principal_names: BTreeSet<Arc<str>>,
}

impl<'a> LedgerDecoder<'a> {
    /// Decodes a value that fills `remaining_bytes`.
    pub fn restore_all<T: Persist>(remaining_bytes: &'a [u8], archive: &'a LedgerArchive) -> Option<T> {
        Self::restore_snapshot(remaining_bytes, archive, false)
    }

    /// Like [`Self::restore_all`], for either format of a snapshot. Archive records are the same in both.
    pub fn restore_snapshot<T: Persist>(
        remaining_bytes: &'a [u8],
        archive: &'a LedgerArchive,
        is_format_2: bool,
    ) -> Option<T> {
        let mut input =
            Self { remaining_bytes, archive, is_format_2, interned_principal_names: BTreeSet::new() };
        T::restore(&mut input).filter(|_| input.remaining_bytes.is_empty())
    }

    /// Reads the length of a collection, whose items take at least one byte each.
    fn read_length(&mut self) -> Option<usize> {
        usize::restore(self).filter(|length| *length <= self.remaining_bytes.len())
    }

    fn read_slice(&mut self) -> Option<&'a [u8]> {
        let length = self.read_length()?;
        let (slice, rest) = self.remaining_bytes.split_at(length);
        self.remaining_bytes = rest;
        Some(slice)
    }
}

fn persist_slice(slice: &[u8], out: &mut Vec<u8>) {
    slice.len().persist(out);
    out.extend_from_slice(slice);
}

fn persist_items<'a, T: Persist + 'a>(items: impl ExactSizeIterator<Item = &'a T>, out: &mut Vec<u8>) {
    items.len().persist(out);
    items.for_each(|item| item.persist(out));
}

fn persist_entries<'a, K: Persist + 'a, V: Persist + 'a>(
    entries: impl ExactSizeIterator<Item = (&'a K, &'a V)>,
    out: &mut Vec<u8>,
) {
    entries.len().persist(out);
    for (key, value) in entries {
        key.persist(out);
        value.persist(out);
    }
}

fn estimated_allocation_bytes(size: usize) -> usize {
    if size == 0 { 0 } else { size + ALLOCATION_OVERHEAD_BYTES }
}

fn estimated_b_tree_bytes<Entry>(length: usize) -> usize {
    length.div_ceil(ESTIMATED_ENTRIES_PER_B_TREE_NODE)
        * estimated_allocation_bytes(B_TREE_NODE_CAPACITY * size_of::<Entry>())
}

/// Implements [`Persist`] for a struct. Omitting a field is a compile error. The fields of the second list have their
/// default values in format 2.
macro_rules! persist_struct {
    ($type:ty { $($field:tt),+ $(,)? } $(since_format_3 { $($added:ident),+ })?) => {
        impl $crate::codec::Persist for $type {
            fn persist(&self, out: &mut Vec<u8>) {
                $($crate::codec::Persist::persist(&self.$field, out);)+
                $($($crate::codec::Persist::persist(&self.$added, out);)+)?
            }

            fn restore(input: &mut $crate::codec::LedgerDecoder<'_>) -> Option<Self> {
                Some(Self {
                    $($field: $crate::codec::Persist::restore(input)?,)+
                    $($($added: match input.is_format_2 {
                        true => Default::default(),
                        false => $crate::codec::Persist::restore(input)?,
                    },)+)?
                })
            }

            fn heap_bytes(&self) -> usize {
                let sizes = [
                    $($crate::codec::Persist::heap_bytes(&self.$field),)+
                    $($($crate::codec::Persist::heap_bytes(&self.$added),)+)?
                ];
                sizes.iter().sum()
            }
        }
    };
}
pub(crate) use persist_struct;

/// Implements [`Persist`] for an enum without fields, given a tag below 128 for each variant.
macro_rules! persist_enum {
    ($type:ty { $($variant:ident = $tag:literal),+ $(,)? }) => {
        impl $crate::codec::Persist for $type {
            fn persist(&self, out: &mut Vec<u8>) {
                out.push(match self { $(Self::$variant => $tag),+ });
            }

            fn restore(input: &mut $crate::codec::LedgerDecoder<'_>) -> Option<Self> {
                match <u8 as $crate::codec::Persist>::restore(input)? {
                    $($tag => Some(Self::$variant),)+
                    _ => None,
                }
            }
        }
    };
}
pub(crate) use persist_enum;

impl Persist for u128 {
    fn persist(&self, out: &mut Vec<u8>) {
        let mut rest = *self;
        while rest >= 0x80 {
            out.push(rest as u8 | 0x80);
            rest >>= 7;
        }
        out.push(rest as u8);
    }

    fn restore(input: &mut LedgerDecoder<'_>) -> Option<Self> {
        let (mut value, mut shift) = (0, 0);
        loop {
            let (byte, rest) = input.remaining_bytes.split_first()?;
            input.remaining_bytes = rest;
            value |= Self::from(*byte & 0x7f).checked_shl(shift)?;
            if *byte < 0x80 {
                return Some(value);
            }
            shift += 7;
        }
    }
}

/// Implements [`Persist`] for a type by converting it to and from the type `$stored`.
macro_rules! persist_as {
    ($type:ty, $stored:ty, $to_stored:expr, $from_stored:expr) => {
        impl Persist for $type {
            fn persist(&self, out: &mut Vec<u8>) {
                let to_stored: fn(Self) -> $stored = $to_stored;
                to_stored(*self).persist(out);
            }

            fn restore(input: &mut LedgerDecoder<'_>) -> Option<Self> {
                <$stored>::restore(input).and_then($from_stored)
            }
        }
    };
}

persist_as!(u8, u128, u128::from, |number| number.try_into().ok());
persist_as!(u16, u128, u128::from, |number| number.try_into().ok());
persist_as!(u32, u128, u128::from, |number| number.try_into().ok());
persist_as!(u64, u128, u128::from, |number| number.try_into().ok());
persist_as!(usize, u128, |number| number as u128, |number| number.try_into().ok());
persist_as!(bool, u128, u128::from, |number| (number < 2).then_some(number == 1));
persist_as!(i128, u128, |number| ((number << 1) ^ (number >> 127)) as u128, |number| {
    Some((number >> 1) as i128 ^ -((number & 1) as i128))
});
persist_as!(Day, u64, |day| day.start().0 / DAY_MS, |days| Some(Day::of(Timestamp(
    days.checked_mul(DAY_MS)?
))));
persist_as!(UsageWindowSchedule, u64, UsageWindowSchedule::length_ms, UsageWindowSchedule::new);
persist_as!(Month, Day, Month::first_day, |day| Some(day.month()));

/// Implements [`Persist`] for structs with one unnamed field.
macro_rules! persist_newtype {
    ($($type:ty),+) => {$(
        impl $crate::codec::Persist for $type {
            fn persist(&self, out: &mut Vec<u8>) {
                $crate::codec::Persist::persist(&self.0, out);
            }

            fn restore(input: &mut $crate::codec::LedgerDecoder<'_>) -> Option<Self> {
                $crate::codec::Persist::restore(input).map(Self)
            }

            fn heap_bytes(&self) -> usize {
                $crate::codec::Persist::heap_bytes(&self.0)
            }
        }
    )+};
}
pub(crate) use persist_newtype;

persist_newtype!(Boot, Incarnation, NodeId, Offset, Partition, RegionId, Seq, ShardNo, StreamId, TenantId);
persist_newtype!(Timestamp);
persist_struct!(Origin { region, incarnation });
persist_struct!(ShardId { origin, no });
persist_enum!(Meter { Ingress = 0, Egress = 1, Transfer = 2, Storage = 3, Streams = 4, Requests = 5, TieredStorage = 6 });

/// Implements [`Persist`] for protobuf messages. The number after each type estimates its heap bytes per encoded byte.
macro_rules! persist_messages {
    ($($type:ty => $expansion:literal),+ $(,)?) => {$(
        impl Persist for $type {
            fn persist(&self, out: &mut Vec<u8>) {
                persist_slice(&self.encode_to_vec(), out);
            }

            fn restore(input: &mut LedgerDecoder<'_>) -> Option<Self> {
                Self::decode(input.read_slice()?).ok()
            }

            fn heap_bytes(&self) -> usize {
                self.encoded_len().saturating_mul($expansion)
            }
        }
    )+};
}

persist_messages!(
    v1::BillingFact => 16,
    v1::Invoice => 8,
    v1::Metering => 0,
    v1::NodeCounts => 8,
    v1::Organisation => 16,
    v1::RateCard => 8,
    v1::ShardReadings => 8,
    v1::StreamLife => 0,
    v1::UsageCut => 4,
);

impl Persist for String {
    fn persist(&self, out: &mut Vec<u8>) {
        persist_slice(self.as_bytes(), out);
    }

    fn restore(input: &mut LedgerDecoder<'_>) -> Option<Self> {
        Self::from_utf8(input.read_slice()?.to_vec()).ok()
    }

    fn heap_bytes(&self) -> usize {
        estimated_allocation_bytes(self.capacity())
    }
}

impl Persist for Arc<str> {
    fn persist(&self, out: &mut Vec<u8>) {
        persist_slice(self.as_bytes(), out);
    }

    fn restore(input: &mut LedgerDecoder<'_>) -> Option<Self> {
        let name = std::str::from_utf8(input.read_slice()?).ok()?;
        if !input.interned_principal_names.contains(name) {
            input.interned_principal_names.insert(name.into());
        }
        input.interned_principal_names.get(name).cloned()
    }

    fn heap_bytes(&self) -> usize {
        estimated_allocation_bytes(size_of::<[usize; 2]>() + self.len()).div_ceil(Arc::strong_count(self))
    }
}

impl<T: Persist> Persist for Arc<T> {
    fn persist(&self, out: &mut Vec<u8>) {
        T::persist(self, out);
    }

    fn restore(input: &mut LedgerDecoder<'_>) -> Option<Self> {
        T::restore(input).map(Self::new)
    }

    fn heap_bytes(&self) -> usize {
        (estimated_allocation_bytes(size_of::<([usize; 2], T)>()) + T::heap_bytes(self))
            .div_ceil(Arc::strong_count(self))
    }
}

impl<T: Persist> Persist for Option<T> {
    fn persist(&self, out: &mut Vec<u8>) {
        persist_items(self.iter(), out);
    }

    fn restore(input: &mut LedgerDecoder<'_>) -> Option<Self> {
        if bool::restore(input)? { T::restore(input).map(Some) } else { Some(None) }
    }

    fn heap_bytes(&self) -> usize {
        self.as_ref().map_or(0, T::heap_bytes)
    }
}

macro_rules! persist_tuple {
    ($($type:ident $index:tt),+) => {
        impl<$($type: Persist),+> Persist for ($($type),+) {
            fn persist(&self, out: &mut Vec<u8>) {
                $(self.$index.persist(out);)+
            }

            fn restore(input: &mut LedgerDecoder<'_>) -> Option<Self> {
                Some(($($type::restore(input)?),+))
            }

            fn heap_bytes(&self) -> usize {
                [$(self.$index.heap_bytes()),+].iter().sum()
            }
        }
    };
}

persist_tuple!(A 0, B 1);
persist_tuple!(A 0, B 1, C 2);

impl<T: Persist + Copy + Default, const N: usize> Persist for [T; N] {
    fn persist(&self, out: &mut Vec<u8>) {
        self.iter().for_each(|item| item.persist(out));
    }

    fn restore(input: &mut LedgerDecoder<'_>) -> Option<Self> {
        let mut items = [T::default(); N];
        for item in &mut items {
            *item = T::restore(input)?;
        }
        Some(items)
    }
}

impl<T: Persist> Persist for Vec<T> {
    fn persist(&self, out: &mut Vec<u8>) {
        persist_items(self.iter(), out);
    }

    fn restore(input: &mut LedgerDecoder<'_>) -> Option<Self> {
        let length = input.read_length()?;
        let mut items = Self::with_capacity(length);
        for _ in 0..length {
            items.push(T::restore(input)?);
        }
        Some(items)
    }

    fn heap_bytes(&self) -> usize {
        estimated_allocation_bytes(self.capacity() * size_of::<T>())
            + self.iter().map(T::heap_bytes).sum::<usize>()
    }
}

impl<T: Persist> Persist for VecDeque<T> {
    fn persist(&self, out: &mut Vec<u8>) {
        persist_items(self.iter(), out);
    }

    fn restore(input: &mut LedgerDecoder<'_>) -> Option<Self> {
        Vec::<T>::restore(input).map(Self::from)
    }

    fn heap_bytes(&self) -> usize {
        estimated_allocation_bytes(self.capacity() * size_of::<T>())
            + self.iter().map(T::heap_bytes).sum::<usize>()
    }
}

impl<T: Persist + Ord> Persist for BTreeSet<T> {
    fn persist(&self, out: &mut Vec<u8>) {
        persist_items(self.iter(), out);
    }

    fn restore(input: &mut LedgerDecoder<'_>) -> Option<Self> {
        Vec::<T>::restore(input).map(Self::from_iter)
    }

    fn heap_bytes(&self) -> usize {
        estimated_b_tree_bytes::<T>(self.len()) + self.iter().map(T::heap_bytes).sum::<usize>()
    }
}

impl<K: Persist + Ord, V: Persist> Persist for BTreeMap<K, V> {
    fn persist(&self, out: &mut Vec<u8>) {
        persist_entries(self.iter(), out);
    }

    fn restore(input: &mut LedgerDecoder<'_>) -> Option<Self> {
        Vec::<(K, V)>::restore(input).map(Self::from_iter)
    }

    fn heap_bytes(&self) -> usize {
        estimated_b_tree_bytes::<(K, V)>(self.len())
            + self.iter().map(|(key, value)| key.heap_bytes() + value.heap_bytes()).sum::<usize>()
    }
}

impl<K: Persist + Ord + Hash, V: Persist> Persist for IdMap<K, V> {
    /// Sorts the entries, so that equal ledgers have equal snapshots.
    fn persist(&self, out: &mut Vec<u8>) {
        let mut entries = Vec::from_iter(self);
        entries.sort_unstable_by_key(|(key, _)| *key);
        persist_entries(entries.into_iter(), out);
    }

    fn restore(input: &mut LedgerDecoder<'_>) -> Option<Self> {
        Vec::<(K, V)>::restore(input).map(Self::from_iter)
    }

    /// A hash table has a control byte per slot, and leaves an eighth of its slots empty.
    fn heap_bytes(&self) -> usize {
        estimated_allocation_bytes(self.capacity() * 8 / 7 * (size_of::<(K, V)>() + 1))
            + self.values().map(V::heap_bytes).sum::<usize>()
    }
}

#[cfg(test)]
mod tests {
    use std::io::Cursor;

    use super::*;

    #[test]
    fn extreme_values_round_trip_and_truncations_are_rejected() {
        type Value = (Vec<i128>, [u128; 2], (Month, Option<Day>, String));
        let value: Value = (
            vec![i128::MIN, -1, 0, 1, i128::MAX],
            [0x80, u128::MAX],
            (Month::FIRST, Some(Month::LAST.last_day()), "für".to_owned()),
        );
        let (mut bytes, archive) = (Vec::new(), LedgerArchive::new(Cursor::new(Vec::<u8>::new())));
        value.persist(&mut bytes);
        assert_eq!(LedgerDecoder::restore_all::<Value>(&bytes, &archive), Some(value));
        for length in 0..bytes.len() {
            assert_eq!(LedgerDecoder::restore_all::<Value>(&bytes[..length], &archive), None, "{length}");
        }
    }
}
