//! Exact arithmetic for prices and charges: parses decimals without rounding, and computes products whose intermediate
//! results exceed 128 bits.

use std::fmt;
use std::str::FromStr;

use rust_decimal::Decimal;

/// The maximum number of digits on each side of the decimal point.
pub(crate) const MAX_WHOLE_OR_FRACTION_DIGITS: u32 = 18;
const FIXED_POINT_SCALE: u128 = 10u128.pow(MAX_WHOLE_OR_FRACTION_DIGITS);

/// An error from parsing an amount.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum AmountError {
    #[error("invalid number {0:?}: expected only digits and an optional decimal point, such as 1200.50")]
    NotANumber(String),
    #[error("{0} is too large; a number can have at most 18 digits before the decimal point")]
    TooLarge(String),
    #[error("{0} has too many digits; a number can have at most 18 after the decimal point, and 28 in total")]
    TooManyDigits(String),
    #[error("{0} must not be negative; use a credit to reduce an invoice")]
    Negative(String),
    /// The amount is more precise than the currency's minor unit.
    #[error("{text} is too precise for {currency}, which has {max_decimal_places} decimal places; round it")]
    TooPrecise {
        /// The amount as it was written.
        text: String,
        /// The currency's code.
        currency: &'static str,
        /// The currency's number of decimal places.
        max_decimal_places: u32,
    },
}

/// Parses `12`, `-0.50` or `4e-7` exactly, preserving the number of decimals.
pub fn parse_amount(text: &str) -> Result<Decimal, AmountError> {
    let text = text.trim();
    let not_a_number_error = || AmountError::NotANumber(text.to_owned());
    let (mantissa_text, exponent) = match text.split_once(['e', 'E']) {
        Some((mantissa_text, exponent)) => {
            (mantissa_text, exponent.parse::<i16>().map_err(|_| not_a_number_error())?)
        }
        None => (text, 0),
    };
    let unsigned_text = mantissa_text.strip_prefix(['-', '+']).unwrap_or(mantissa_text);
    let (whole, fraction) = unsigned_text.split_once('.').unwrap_or((unsigned_text, ""));
    let mut digits = [whole, fraction].concat();
    if digits.is_empty() || !digits.bytes().all(|byte| byte.is_ascii_digit()) {
        return Err(not_a_number_error());
    }
    let mut scale = fraction.len() as i64 - i64::from(exponent);
    while scale > i64::from(MAX_WHOLE_OR_FRACTION_DIGITS) && digits.ends_with('0') {
        digits.pop();
        scale -= 1;
    }
    let significant_digits = digits.trim_start_matches('0');
    if significant_digits.is_empty() {
        return Ok(Decimal::new(0, scale.clamp(0, MAX_WHOLE_OR_FRACTION_DIGITS.into()) as u32));
    }
    if significant_digits.len() as i64 - scale > i64::from(MAX_WHOLE_OR_FRACTION_DIGITS) {
        return Err(AmountError::TooLarge(text.to_owned()));
    }
    let too_many_digits_error = || AmountError::TooManyDigits(text.to_owned());
    if scale > i64::from(MAX_WHOLE_OR_FRACTION_DIGITS) || significant_digits.len() > 28 {
        return Err(too_many_digits_error());
    }
    let magnitude = significant_digits.parse::<i128>().map_err(|_| too_many_digits_error())?
        * 10i128.pow((-scale).max(0) as u32);
    let signed_mantissa = if mantissa_text.starts_with('-') { -magnitude } else { magnitude };
    Decimal::try_from_i128_with_scale(signed_mantissa, scale.max(0) as u32)
        .map_err(|_| too_many_digits_error())
}

/// A non-negative number from a rate card, in units of 10⁻¹⁸.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct FixedPoint(pub(crate) u128);

impl FixedPoint {
    pub(crate) const ZERO: Self = Self(0);

    /// Multiplies this number of units by the unit's `size`, rounding down. Saturates on overflow, which is safe
    /// because the result is a usage threshold, and usage never reaches `u128::MAX`.
    pub(crate) fn mul_floor(self, size: u128) -> u128 {
        scale_by_ratio(self.0, size, FIXED_POINT_SCALE)
    }
}

impl FromStr for FixedPoint {
    type Err = AmountError;

    fn from_str(text: &str) -> Result<Self, AmountError> {
        let number = parse_amount(text)?;
        let magnitude =
            u128::try_from(number.mantissa()).map_err(|_| AmountError::Negative(text.to_owned()))?;
        Ok(Self(magnitude * 10u128.pow(MAX_WHOLE_OR_FRACTION_DIGITS - number.scale())))
    }
}

impl fmt::Display for FixedPoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&format_decimal(
            self.0 / FIXED_POINT_SCALE,
            self.0 % FIXED_POINT_SCALE,
            MAX_WHOLE_OR_FRACTION_DIGITS,
        ))
    }
}

/// Formats `whole.fraction` without trailing zeros.
pub(crate) fn format_decimal(whole: u128, fraction: u128, decimal_places: u32) -> String {
    let text = format!("{whole}.{fraction:0width$}", width = decimal_places as usize);
    text.trim_end_matches('0').trim_end_matches('.').to_owned()
}

/// Returns `number × numerator / denominator`, rounded down and saturating. Returns 0 if `denominator` is 0.
pub fn scale_by_ratio(number: u128, numerator: u128, denominator: u128) -> u128 {
    if denominator == 0 {
        0
    } else {
        mul_div(number, numerator, denominator).map_or(u128::MAX, |(quotient, _)| quotient)
    }
}

/// The quotient and the remainder of `a × b / divisor`, if the quotient fits.
pub(crate) fn mul_div(a: u128, b: u128, divisor: u128) -> Option<(u128, u128)> {
    let (low, high) = a.carrying_mul(b, 0);
    if high >= divisor {
        return None;
    }
    if high == 0 {
        return Some((low / divisor, low % divisor));
    }
    let (mut quotient, mut remainder) = (0, high);
    for bit in (0..u128::BITS).rev() {
        let has_carry = remainder >> 127 == 1;
        remainder = (remainder << 1) | ((low >> bit) & 1);
        if has_carry || remainder >= divisor {
            remainder = remainder.wrapping_sub(divisor);
            quotient |= 1 << bit;
        }
    }
    Some((quotient, remainder))
}

/// An unrounded sum of money: `whole_part + remainder / divisor`, in units of 10⁻¹⁸.
#[derive(Clone, Copy, Debug)]
pub(crate) struct UnroundedMoneySum {
    /// The whole part of the sum, in units of 10⁻¹⁸. `None` after an overflow.
    whole_part: Option<u128>,
    remainder: u128,
    divisor: u128,
}

impl UnroundedMoneySum {
    /// Creates a zero sum for prices that are quoted per `divisor` base units of a meter.
    pub(crate) fn with_divisor(divisor: u128) -> Self {
        Self { whole_part: Some(0), remainder: 0, divisor }
    }

    /// Adds `price × count / divisor`.
    pub(crate) fn add_product_over_divisor(&mut self, price: FixedPoint, count: u128) {
        self.whole_part = self.whole_part.zip(mul_div(price.0, count, self.divisor)).and_then(
            |(units, (quotient, leftover))| {
                let remainder = self.remainder + leftover;
                self.remainder = remainder % self.divisor;
                units.checked_add(quotient)?.checked_add(remainder / self.divisor)
            },
        );
    }

    /// Adds `price × times`.
    pub(crate) fn add_product(&mut self, price: FixedPoint, times: u128) {
        self.whole_part = self.whole_part.and_then(|units| units.checked_add(price.0.checked_mul(times)?));
    }

    /// Rounds half to even, to units of 10^-`decimals`. This is the only place where money is rounded.
    pub(crate) fn rounded(self, decimals: u32) -> Option<i128> {
        let (units, minor_unit_size) =
            (self.whole_part?, 10u128.pow(MAX_WHOLE_OR_FRACTION_DIGITS - decimals));
        let (minor_units, leftover) = (units / minor_unit_size, units % minor_unit_size);
        let should_round_up = leftover > minor_unit_size / 2
            || (leftover == minor_unit_size / 2 && (self.remainder > 0 || minor_units % 2 == 1));
        i128::try_from(minor_units + u128::from(should_round_up)).ok()
    }
}
