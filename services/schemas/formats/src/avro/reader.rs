//! Reads the primitives of Avro's binary encoding. Each method returns `None` if the bytes are truncated or malformed.

pub(super) struct Reader<'a> {
    /// The bytes that have not been read.
    pub remaining_bytes: &'a [u8],
}

/// The header of a block of array items or map entries.
pub(super) struct BlockHeader {
    /// Number of items. 0 ends the array or map.
    pub item_count: u64,
    /// Size of the items in bytes, if the writer recorded it.
    pub size_bytes: Option<usize>,
}

impl<'a> Reader<'a> {
    #[inline]
    pub fn take(&mut self, length: usize) -> Option<&'a [u8]> {
        let (taken, rest) = self.remaining_bytes.split_at_checked(length)?;
        self.remaining_bytes = rest;
        Some(taken)
    }

    #[inline]
    pub fn read_byte_array<const N: usize>(&mut self) -> Option<[u8; N]> {
        self.take(N)?.try_into().ok()
    }

    /// Reads a varint of at most `BITS` bits, and undoes its zigzag encoding.
    #[inline]
    fn read_varint<const BITS: u32>(&mut self) -> Option<i64> {
        let (mut zigzag, mut shift) = (0_u64, 0);
        loop {
            let [byte] = self.read_byte_array::<1>()?;
            if shift + 7 > BITS && byte >> (BITS - shift) != 0 {
                return None;
            }
            zigzag |= u64::from(byte & 0x7f) << shift;
            if byte < 0x80 {
                return Some((zigzag >> 1).cast_signed() ^ -(zigzag & 1).cast_signed());
            }
            shift += 7;
        }
    }

    #[inline]
    pub fn read_int(&mut self) -> Option<i64> {
        self.read_varint::<32>()
    }

    #[inline]
    pub fn read_long(&mut self) -> Option<i64> {
        self.read_varint::<64>()
    }

    #[inline]
    pub fn read_boolean(&mut self) -> Option<bool> {
        let [byte] = self.read_byte_array::<1>()?;
        (byte <= 1).then_some(byte == 1)
    }

    /// Reads a length, or the index of a union branch or an enum symbol.
    #[inline]
    pub fn read_length_or_index(&mut self) -> Option<usize> {
        usize::try_from(self.read_long()?).ok()
    }

    #[inline]
    pub fn read_bytes(&mut self) -> Option<&'a [u8]> {
        let length = self.read_length_or_index()?;
        self.take(length)
    }

    #[inline]
    pub fn read_block_header(&mut self) -> Option<BlockHeader> {
        let count = self.read_long()?;
        let size_bytes = if count < 0 { Some(self.read_length_or_index()?) } else { None };
        Some(BlockHeader { item_count: count.unsigned_abs(), size_bytes })
    }
}
