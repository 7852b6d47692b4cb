//! Converts Avro decimals, which are big-endian integers in two's complement, to and from text.

/// Maximum precision of a decimal that is converted to or from text. Conversion takes quadratic time.
const MAX_PRECISION: usize = 1000;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct DecimalType {
    /// Maximum number of digits.
    pub precision: usize,
    /// Number of digits after the decimal point.
    pub scale: usize,
}

impl DecimalType {
    pub fn has_supported_precision(self) -> bool {
        self.precision <= MAX_PRECISION
    }

    /// Returns whether the integer in `bytes` has at most `precision` digits.
    pub fn fits_precision(self, bytes: &[u8]) -> bool {
        let bytes = without_sign_extension(bytes);
        if bytes.len() > 16 {
            // Each byte adds more than two decimal digits, so check the length before the slow conversion.
            return bytes.len() <= self.precision / 2 + 1
                && absolute_value_digits(bytes).len() <= self.precision;
        }
        let sign = if is_negative(bytes) { -1 } else { 0 };
        let value = bytes.iter().fold(sign, |value: i128, byte| (value << 8) | i128::from(*byte));
        10_u128.checked_pow(self.precision as u32).is_none_or(|limit| value.unsigned_abs() < limit)
    }

    /// Formats a value that [`Self::fits_precision`] accepts, with exactly `scale` digits after the point.
    pub fn format(self, bytes: &[u8]) -> String {
        let mut text = format!(
            "{:0>width$}",
            absolute_value_digits(without_sign_extension(bytes)),
            width = self.scale + 1
        );
        if self.scale > 0 {
            text.insert(text.len() - self.scale, '.');
        }
        if is_negative(bytes) {
            text.insert(0, '-');
        }
        text
    }

    /// Encodes text such as `-12.50` in `size` bytes, or in as few as possible. Returns `None` if the text is not a
    /// number, or has too many digits before or after the point.
    pub fn parse(self, text: &str, size: Option<usize>) -> Option<Vec<u8>> {
        let unsigned = text.strip_prefix('-').unwrap_or(text);
        let (whole, fraction) = unsigned.split_once('.').unwrap_or((unsigned, ""));
        if whole.is_empty() || !whole.bytes().chain(fraction.bytes()).all(|byte| byte.is_ascii_digit()) {
            return None;
        }
        let (whole, fraction) = (whole.trim_start_matches('0'), fraction.trim_end_matches('0'));
        if fraction.len() > self.scale || whole.len() + self.scale > self.precision {
            return None;
        }
        let mut bytes = vec![0_u8; (whole.len() + self.scale) / 2 + 2];
        for digit in format!("{whole}{fraction:0<width$}", width = self.scale).bytes() {
            let mut carry = u16::from(digit - b'0');
            for byte in bytes.iter_mut().rev() {
                carry += u16::from(*byte) * 10;
                (*byte, carry) = (carry as u8, carry >> 8);
            }
        }
        if text.starts_with('-') {
            negate_twos_complement(&mut bytes);
        }
        let shortest = without_sign_extension(&bytes);
        let padding = size.unwrap_or(shortest.len()).checked_sub(shortest.len())?;
        let mut padded = vec![if is_negative(shortest) { 0xff } else { 0 }; padding];
        padded.extend_from_slice(shortest);
        Some(padded)
    }
}

fn is_negative(bytes: &[u8]) -> bool {
    bytes.first().is_some_and(|byte| *byte >= 0x80)
}

fn without_sign_extension(mut bytes: &[u8]) -> &[u8] {
    while let [0, 0..=0x7f, ..] | [0xff, 0x80..=0xff, ..] = bytes {
        bytes = &bytes[1..];
    }
    bytes
}

fn negate_twos_complement(bytes: &mut [u8]) {
    let mut carry = true;
    for byte in bytes.iter_mut().rev() {
        (*byte, carry) = (!*byte).overflowing_add(u8::from(carry));
    }
}

/// Returns the digits of the absolute value, without leading zeros. Zero has no digits.
fn absolute_value_digits(bytes: &[u8]) -> String {
    const DIGIT_GROUP_BASE: u64 = 10_u64.pow(16);
    let mut magnitude = bytes.to_vec();
    if is_negative(bytes) {
        negate_twos_complement(&mut magnitude);
    }
    let mut groups = Vec::new();
    while magnitude.iter().any(|byte| *byte != 0) {
        let mut remainder = 0_u64;
        for byte in &mut magnitude {
            remainder = (remainder << 8) | u64::from(*byte);
            (*byte, remainder) = ((remainder / DIGIT_GROUP_BASE) as u8, remainder % DIGIT_GROUP_BASE);
        }
        groups.push(format!("{remainder:016}"));
    }
    groups.reverse();
    groups.concat().trim_start_matches('0').to_owned()
}
