//! Builds self-checking event values: an ID followed by padding derived from it, so that readers detect any corruption.

use bytes::Bytes;

/// Prefix of the ID under which a corrupt event is recorded.
const CORRUPT_ID_PREFIX: &str = "garbled";
/// The fixed padding in the values that `RawGrpcClient` publishes. Values published through the SDK have padding derived
/// from the event ID instead.
pub(crate) const RAW_CLIENT_VALUE_PADDING: &str = "raw";

/// Returns the value for event `id`, with `bytes` bytes of padding.
pub(crate) fn event_value(id: &str, bytes: usize) -> String {
    format!("{id} {}", padding_for_event_id(id, bytes))
}

/// Extracts the event ID from a value. A corrupt value yields an ID that was never published.
pub(crate) fn event_id_from_value(value: Option<&Bytes>) -> String {
    let text = String::from_utf8_lossy(value.map_or(&[][..], |value| value));
    match text.split_once(' ') {
        Some((id, padding_text))
            if padding_text == RAW_CLIENT_VALUE_PADDING
                || padding_text == padding_for_event_id(id, padding_text.len()) =>
        {
            id.to_owned()
        }
        _ => format!("{CORRUPT_ID_PREFIX} {:.80}", text.escape_debug()),
    }
}

/// Returns incompressible text derived from `id`.
fn padding_for_event_id(id: &str, bytes: usize) -> String {
    let seed = id.bytes().fold(0u64, |sum, byte| sum.wrapping_mul(0x0100_0000_01b3) ^ u64::from(byte));
    let mut xorshift_state = seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1;
    let mut text = String::with_capacity(bytes);
    for _ in 0..bytes {
        // xorshift64: Marsaglia, 2003.
        xorshift_state ^= xorshift_state << 13;
        xorshift_state ^= xorshift_state >> 7;
        xorshift_state ^= xorshift_state << 17;
        text.push(char::from(b'!' + (xorshift_state % 90) as u8));
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn detects_every_single_bit_flip() {
        for value in [event_value("us/0/7", 20), format!("us/1-4/3 {RAW_CLIENT_VALUE_PADDING}")] {
            let id = event_id_from_value(Some(&Bytes::from(value.clone())));
            assert!(!id.is_empty() && value.starts_with(&id), "{id}");
            for bit in 0..value.len() * 8 {
                let mut corrupted_value = value.clone().into_bytes();
                corrupted_value[bit / 8] ^= 1 << (bit % 8);
                assert_ne!(event_id_from_value(Some(&corrupted_value.into())), id, "bit {bit} of {value}");
            }
        }
        assert!(event_id_from_value(None).starts_with(CORRUPT_ID_PREFIX));
    }
}
