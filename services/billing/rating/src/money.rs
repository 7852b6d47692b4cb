//! Monetary amounts, and splitting them without losing or creating a cent.

use std::cmp::Reverse;
use std::iter::Sum;
use std::ops::{Add, AddAssign, Neg, Sub};

use crate::exact::mul_div;

/// An amount in a currency's minor unit, such as cents. Parsed and rated amounts are small enough that their sums never
/// overflow.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Amount(pub i128);

impl Amount {
    pub const ZERO: Self = Self(0);

    /// Returns the amount's weight in a [`split_by_weights`]. Negative amounts weigh 0.
    pub fn non_negative_weight(self) -> u128 {
        self.0.max(0).unsigned_abs()
    }
}

/// Splits `total` in proportion to `weights`, so that the parts sum to exactly `total`. Each part is rounded towards 0,
/// and the leftover units go to the parts with the largest remainders; in a tie, the earlier part wins. If all weights
/// are 0, the split is even.
pub fn split_by_weights(total: Amount, weights: &[u128]) -> Vec<Amount> {
    let sum_shifted_weights =
        |shift: u32| weights.iter().try_fold(0u128, |sum, weight| sum.checked_add(weight >> shift));
    let (shift, sum) = sum_shifted_weights(0)
        .map_or_else(|| (64, sum_shifted_weights(64).unwrap_or(u128::MAX)), |sum| (0, sum));
    let absolute_total = total.0.unsigned_abs();
    let share_and_remainder_of = |weight: &u128| match sum {
        0 => mul_div(absolute_total, 1, weights.len() as u128),
        _ => mul_div(absolute_total, weight >> shift, sum),
    };
    let mut shares_and_remainders: Vec<(u128, u128)> =
        weights.iter().map(|weight| share_and_remainder_of(weight).unwrap_or_default()).collect();
    let leftover_units = absolute_total - shares_and_remainders.iter().map(|(part, _)| part).sum::<u128>();
    let mut by_largest_remainder: Vec<usize> = (0..shares_and_remainders.len()).collect();
    by_largest_remainder.sort_by_key(|&index| Reverse(shares_and_remainders[index].1));
    for index in by_largest_remainder.into_iter().take(leftover_units as usize) {
        shares_and_remainders[index].0 += 1;
    }
    shares_and_remainders
        .into_iter()
        .map(|(part, _)| Amount((part as i128).wrapping_mul(total.0.signum())))
        .collect()
}

impl Add for Amount {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        Self(self.0.saturating_add(other.0))
    }
}

impl AddAssign for Amount {
    fn add_assign(&mut self, other: Self) {
        *self = *self + other;
    }
}

impl Sub for Amount {
    type Output = Self;

    fn sub(self, other: Self) -> Self {
        Self(self.0.saturating_sub(other.0))
    }
}

impl Neg for Amount {
    type Output = Self;

    fn neg(self) -> Self {
        Self(self.0.saturating_neg())
    }
}

impl Sum for Amount {
    fn sum<I: Iterator<Item = Self>>(amounts: I) -> Self {
        amounts.fold(Self::ZERO, Add::add)
    }
}
