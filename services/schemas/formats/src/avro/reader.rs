//! Reads the primitives of Avro's binary encoding. Each method returns `None` if the bytes are truncated or malformed.

pub(super) struct Reader<'a> {
    /// The bytes that have not been read.
    pub rest: &'a [u8],
}

/// The header of a block of array items or map entries.
pub(super) struct Block {
    /// Number of items. 0 ends the array or map.
    pub count: u64,
    /// Size of the items in bytes, if the writer recorded it.
    pub size: Option<usize>,
}

impl<'a> Reader<'a> {
    #[inline]
    pub fn take(&mut self, length: usize) -> Option<&'a [u8]> {
        let (taken, rest) = self.rest.split_at_checked(length)?;
        self.rest = rest;
        Some(taken)
    }

    #[inline]
    pub fn array<const N: usize>(&mut self) -> Option<[u8; N]> {
        self.take(N)?.try_into().ok()
    }

    /// Reads a varint of at most `BITS` bits, and undoes its zigzag encoding.
    #[inline]
    fn varint<const BITS: u32>(&mut self) -> Option<i64> {
        let (mut zigzag, mut shift) = (0_u64, 0);
        loop {
            let [byte] = self.array::<1>()?;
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
    pub fn int(&mut self) -> Option<i64> {
        self.varint::<32>()
    }

    #[inline]
    pub fn long(&mut self) -> Option<i64> {
        self.varint::<64>()
    }

    #[inline]
    pub fn boolean(&mut self) -> Option<bool> {
        let [byte] = self.array::<1>()?;
        (byte <= 1).then_some(byte == 1)
    }

    /// Reads a length, or the index of a union branch or an enum symbol.
    #[inline]
    pub fn unsigned(&mut self) -> Option<usize> {
        usize::try_from(self.long()?).ok()
    }

    #[inline]
    pub fn bytes(&mut self) -> Option<&'a [u8]> {
        let length = self.unsigned()?;
        self.take(length)
    }

    #[inline]
    pub fn block(&mut self) -> Option<Block> {
        let count = self.long()?;
        let size = if count < 0 { Some(self.unsigned()?) } else { None };
        Some(Block { count: count.unsigned_abs(), size })
    }
}
