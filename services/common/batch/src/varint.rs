//! Encodes and decodes the variable-length integers in Kafka records. The encoding is zigzag LEB128, as in protobuf's
//! `sint32` and `sint64`.

/// An error from reading a variable-length integer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum VarintError {
    /// The input ends inside the integer.
    Truncated,
    /// The integer is too long or too large for its type.
    Overflow,
}

/// Reads an unsigned integer of at most `bit_count` bits, and advances `input` past it.
#[inline]
fn read_unsigned(input: &mut &[u8], bit_count: u32) -> Result<u64, VarintError> {
    // Fast path: most values fit in one byte.
    if let Some((&byte, rest)) = input.split_first()
        && byte < 0x80
    {
        *input = rest;
        return Ok(u64::from(byte));
    }
    read_multi_byte_varint(input, bit_count)
}

fn read_multi_byte_varint(input: &mut &[u8], bit_count: u32) -> Result<u64, VarintError> {
    let mut value = 0u64;
    let mut shift = 0;
    loop {
        let (&byte, rest) = input.split_first().ok_or(VarintError::Truncated)?;
        let payload_bits = u64::from(byte & 0x7f);
        // Reject a final byte whose bits do not fit in the integer type.
        if shift + 7 > bit_count && payload_bits >> (bit_count - shift) != 0 {
            return Err(VarintError::Overflow);
        }
        value |= payload_bits << shift;
        *input = rest;
        if byte & 0x80 == 0 {
            return Ok(value);
        }
        shift += 7;
        if shift >= bit_count {
            return Err(VarintError::Overflow);
        }
    }
}

/// Reads a `varint` and advances `input` past it. Like Kafka, this accepts encodings that are longer than necessary.
pub(crate) fn read_i32(input: &mut &[u8]) -> Result<i32, VarintError> {
    let zigzag = read_unsigned(input, 32)? as u32;
    Ok((zigzag >> 1) as i32 ^ -((zigzag & 1) as i32))
}

/// Reads a `varlong` and advances `input` past it.
pub(crate) fn read_i64(input: &mut &[u8]) -> Result<i64, VarintError> {
    let zigzag = read_unsigned(input, 64)?;
    Ok((zigzag >> 1) as i64 ^ -((zigzag & 1) as i64))
}

const fn zigzag_encode(value: i64) -> u64 {
    ((value << 1) ^ (value >> 63)) as u64
}

/// Writes a `varint` or `varlong`. A value that fits both has the same encoding in each.
pub(crate) fn write(out: &mut Vec<u8>, value: i64) {
    let mut remaining_bits = zigzag_encode(value);
    while remaining_bits >= 0x80 {
        out.push(remaining_bits as u8 | 0x80);
        remaining_bits >>= 7;
    }
    out.push(remaining_bits as u8);
}

/// Returns the number of bytes that [`write`] writes.
pub(crate) const fn encoded_len(value: i64) -> usize {
    let bit_count = 64 - (zigzag_encode(value) | 1).leading_zeros() as usize;
    bit_count.div_ceil(7)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn varint_round_trips() {
        for value in
            [0, -1, 1, 63, -64, 64, 8191, -8192, i64::from(i32::MAX), i64::from(i32::MIN), i64::MAX, i64::MIN]
        {
            let mut bytes = Vec::new();
            write(&mut bytes, value);
            assert_eq!(bytes.len(), encoded_len(value), "{value}");
            let mut rest = &bytes[..];
            assert_eq!(read_i64(&mut rest), Ok(value));
            assert!(rest.is_empty());
            if let Ok(value_i32) = i32::try_from(value) {
                assert_eq!(read_i32(&mut &bytes[..]), Ok(value_i32));
            } else {
                assert_eq!(read_i32(&mut &bytes[..]), Err(VarintError::Overflow));
            }
        }
    }

    #[test]
    fn matches_protobuf_test_vectors() {
        let encode_to_bytes = |value| {
            let mut bytes = Vec::new();
            write(&mut bytes, value);
            bytes
        };
        assert_eq!(encode_to_bytes(-2), [3]);
        assert_eq!(encode_to_bytes(150), [0xac, 0x02]);
        assert_eq!(encode_to_bytes(i64::from(i32::MIN)), [0xff, 0xff, 0xff, 0xff, 0x0f]);
    }

    #[test]
    fn rejects_overflow_and_truncation() {
        assert_eq!(read_i32(&mut &[0xff, 0xff, 0xff, 0xff, 0x10][..]), Err(VarintError::Overflow));
        assert_eq!(read_i32(&mut &[0x80, 0x80, 0x80, 0x80, 0x80, 0x00][..]), Err(VarintError::Overflow));
        let continuation_bytes = [0xff; 9];
        assert_eq!(read_i64(&mut &[&continuation_bytes[..], &[0x01]].concat()[..]), Ok(i64::MIN));
        assert_eq!(
            read_i64(&mut &[&continuation_bytes[..], &[0x02]].concat()[..]),
            Err(VarintError::Overflow)
        );
        assert_eq!(read_i64(&mut &[0xff; 11][..]), Err(VarintError::Overflow));
        assert_eq!(read_i64(&mut &continuation_bytes[..]), Err(VarintError::Truncated));
        assert_eq!(read_i32(&mut &[][..]), Err(VarintError::Truncated));
        assert_eq!(read_i32(&mut &[0x80, 0x00][..]), Ok(0), "longer than needed, as Kafka reads it");
    }
}
