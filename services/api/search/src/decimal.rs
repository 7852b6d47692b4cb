//! Compares JSON numbers by value, without rounding them.

/// A number in a normal form: `digits` × 10^`exponent`. The default is zero.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Decimal {
    is_negative: bool,
    /// The significant digits, without leading or trailing zeros.
    digits: String,
    exponent: i128,
}

impl Decimal {
    /// Returns `None` if `text` is not a decimal number.
    pub fn parse(text: &str) -> Option<Self> {
        let (is_negative, unsigned) = text.strip_prefix('-').map_or((false, text), |rest| (true, rest));
        let (mantissa, exponent) = unsigned.split_once(['e', 'E']).unwrap_or((unsigned, "0"));
        let exponent: i64 = exponent.parse().ok()?;
        let (integer, fraction) = mantissa.split_once('.').unwrap_or((mantissa, ""));
        if integer.is_empty() || !integer.bytes().chain(fraction.bytes()).all(|byte| byte.is_ascii_digit()) {
            return None;
        }
        let all_digits = [integer, fraction].concat();
        let leading_digits = all_digits.trim_end_matches('0');
        if leading_digits.is_empty() {
            return Some(Self::default());
        }
        let shift = i128::try_from(integer.len()).ok()? - i128::try_from(leading_digits.len()).ok()?;
        let digits = leading_digits.trim_start_matches('0').to_owned();
        Some(Self { is_negative, digits, exponent: i128::from(exponent) + shift })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_are_equal_only_if_their_values_are() {
        let values: [&[&str]; 8] = [
            &["1", "1.0", "10e-1", "0.1E+1", "01"],
            &["-1", "-1.00"],
            &["0", "-0", "0.000", "0e99"],
            &["1200", "1.2e3", "1200.0"],
            &["0.012", "12e-3"],
            &["9007199254740992"],
            &["9007199254740993", "9.007199254740993e15"],
            &["1e9223372036854775807"],
        ];
        let numbers =
            || (0..).zip(values).flat_map(|(value, texts)| texts.iter().map(move |text| (value, text)));
        for (left_value, left) in numbers() {
            for (right_value, right) in numbers() {
                let is_equal = Decimal::parse(left).unwrap() == Decimal::parse(right).unwrap();
                assert_eq!(is_equal, left_value == right_value, "{left} and {right}");
            }
        }
    }

    #[test]
    fn rejects_other_text() {
        for text in ["", "-", "e5", "1e", "1.2.3", "0x10", "true", " 1", "1e99999999999999999999"] {
            assert_eq!(Decimal::parse(text), None, "{text}");
        }
    }
}
