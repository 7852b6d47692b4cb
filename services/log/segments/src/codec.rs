//! The binary encoding of tiered objects. Integers are little-endian, a struct is its fields in order, and a list or byte
//! string starts with its length as a u32.

use bytes::{Buf as _, BufMut as _, Bytes};
use meridian_types::{Hlc, Incarnation, Lane, Offset, Origin, Partition, RegionId, StreamId, Timestamp};

use crate::error::FormatError;

pub(crate) trait Encoding: Sized {
    fn write(&self, output: &mut Vec<u8>);

    fn read(input: &mut Bytes) -> Result<Self, FormatError>;

    fn encode(&self) -> Vec<u8> {
        let mut output = Vec::new();
        self.write(&mut output);
        output
    }

    fn decode(mut input: Bytes) -> Result<Self, FormatError> {
        let value = Self::read(&mut input)?;
        if input.is_empty() { Ok(value) } else { Err(FormatError::Malformed) }
    }
}

/// Encodes a struct as the listed fields. Their order is part of the stored format.
macro_rules! encode_fields {
    ($name:ty { $($field:tt),+ }) => {
        impl $crate::codec::Encoding for $name {
            fn write(&self, output: &mut Vec<u8>) {
                $($crate::codec::Encoding::write(&self.$field, output);)+
            }

            fn read(input: &mut bytes::Bytes) -> Result<Self, $crate::error::FormatError> {
                Ok(Self { $($field: $crate::codec::Encoding::read(input)?),+ })
            }
        }
    };
}
pub(crate) use encode_fields;

macro_rules! encode_integers {
    ($($name:ty),+) => {$(
        impl Encoding for $name {
            fn write(&self, output: &mut Vec<u8>) {
                self.to_le_bytes().write(output);
            }

            fn read(input: &mut Bytes) -> Result<Self, FormatError> {
                Ok(Self::from_le_bytes(Encoding::read(input)?))
            }
        }
    )+};
}

encode_integers!(u8, u16, u32, u64);
encode_fields!(Offset { 0 });
encode_fields!(Hlc { 0 });
encode_fields!(Timestamp { 0 });
encode_fields!(StreamId { 0 });
encode_fields!(Partition { 0 });
encode_fields!(RegionId { 0 });
encode_fields!(Incarnation { 0 });
encode_fields!(Origin { region, incarnation });
encode_fields!(Lane { stream, partition, origin });
encode_fields!(std::ops::Range<u64> { start, end });

impl<const N: usize> Encoding for [u8; N] {
    fn write(&self, output: &mut Vec<u8>) {
        output.put_slice(self);
    }

    fn read(input: &mut Bytes) -> Result<Self, FormatError> {
        let mut bytes = [0; N];
        input.try_copy_to_slice(&mut bytes)?;
        Ok(bytes)
    }
}

fn write_length(length: usize, output: &mut Vec<u8>) {
    u32::try_from(length).expect("lists and batches are shorter than 4 GiB").write(output);
}

impl Encoding for Bytes {
    fn write(&self, output: &mut Vec<u8>) {
        write_length(self.len(), output);
        output.put_slice(self);
    }

    fn read(input: &mut Bytes) -> Result<Self, FormatError> {
        let length = u32::read(input)? as usize;
        if length > input.len() { Err(FormatError::Malformed) } else { Ok(input.split_to(length)) }
    }
}

impl<T: Encoding> Encoding for Vec<T> {
    fn write(&self, output: &mut Vec<u8>) {
        write_length(self.len(), output);
        self.iter().for_each(|item| item.write(output));
    }

    fn read(input: &mut Bytes) -> Result<Self, FormatError> {
        (0..u32::read(input)?).map(|_| T::read(input)).collect()
    }
}
