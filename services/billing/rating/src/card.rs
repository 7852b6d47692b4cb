//! A parsed and validated rate card.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use crate::calendar::{Day, Month};
use crate::currency::Currency;
use crate::exact::FixedPoint;
use crate::meter::Meter;
use crate::money::Amount;
use crate::price::Price;

/// A rate card: prices and the days on which they apply.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RateCard {
    pub(crate) currency: Currency,
    pub(crate) issuer: String,
    /// The pricing periods, sorted and contiguous: each starts on the day after the previous one ends.
    pub(crate) periods: Vec<PricingPeriod>,
    /// The spend commitments, sorted by date. No two share a month.
    pub(crate) commitments: Vec<CommitmentOrCredit>,
    /// The credits, in the order in which they are consumed.
    pub(crate) credits: Vec<CommitmentOrCredit>,
}

/// A meter's prices by region. The `None` key applies to all other regions.
pub(crate) type PricesByRegion = BTreeMap<Option<String>, Price>;

pub(crate) fn has_regional_price(prices: &PricesByRegion, region: &str) -> bool {
    prices.keys().any(|key| key.as_deref() == Some(region))
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct PricingPeriod {
    pub(crate) first_day: Day,
    pub(crate) last_day: Day,
    pub(crate) monthly_minimum: FixedPoint,
    /// The prices of each meter, in the order of [`Meter::ALL`].
    pub(crate) prices: [PricesByRegion; Meter::ALL.len()],
}

impl PricingPeriod {
    /// Whether the prices of storage also cover tiered storage, as in a card that predates that meter.
    pub(crate) fn shares_storage_prices(&self) -> bool {
        self.prices[Meter::TieredStorage as usize].is_empty()
    }

    pub(crate) fn effective_prices(&self, meter: Meter) -> &PricesByRegion {
        let is_shared = meter == Meter::TieredStorage && self.shares_storage_prices();
        let meter = if is_shared { Meter::Storage } else { meter };
        &self.prices[meter as usize]
    }
}

/// A named amount with a date range: a spend commitment or a credit.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct CommitmentOrCredit {
    pub(crate) name: String,
    pub(crate) first_day: Day,
    pub(crate) last_day: Day,
    pub(crate) amount: Amount,
}

/// A problem with a rate card, and how to fix it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RateCardError {
    /// The one-based line number, if known.
    pub line_number: Option<usize>,
    /// The message, without the line number.
    pub message: String,
}

impl RateCardError {
    pub(crate) fn new(message: impl Into<String>) -> Self {
        Self { line_number: None, message: message.into() }
    }
}

impl fmt::Display for RateCardError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.line_number.map_or(Ok(()), |line| write!(f, "line {line}: "))?;
        f.write_str(&self.message)
    }
}

impl std::error::Error for RateCardError {}

impl RateCard {
    pub fn currency(&self) -> Currency {
        self.currency
    }

    /// Returns the name of the issuer, or an empty string if the card has none.
    pub fn issuer(&self) -> &str {
        &self.issuer
    }

    /// Whether the rate card has a pricing period that includes `day`.
    pub fn has_period_for(&self, day: Day) -> bool {
        self.period(day).is_some()
    }

    /// Whether `region` has its own price on `day`, and therefore its own invoice line.
    pub fn has_regional_invoice_line(&self, meter: Meter, region: &str, day: Day) -> bool {
        self.period(day).is_some_and(|period| has_regional_price(period.effective_prices(meter), region))
    }

    /// Whether any period has a price for `meter`.
    pub fn has_price_for(&self, meter: Meter) -> bool {
        self.periods.iter().any(|period| !period.prices[meter as usize].is_empty())
    }

    /// Returns the regions that have their own price in any period.
    pub fn regions(&self) -> BTreeSet<&str> {
        let prices = self.periods.iter().flat_map(|period| &period.prices);
        prices.flat_map(BTreeMap::keys).filter_map(Option::as_deref).collect()
    }

    pub(crate) fn period(&self, day: Day) -> Option<&PricingPeriod> {
        self.periods
            .get(self.periods.partition_point(|period| period.last_day < day))
            .filter(|period| period.first_day <= day)
    }

    /// Rejects `new_card` if it would change the charges of any month up to `last_billed_month`. Adding prices to
    /// unpriced days is allowed, because late usage on those days could not be billed otherwise.
    pub fn check_billed_prices_unchanged(
        &self,
        new_card: &Self,
        last_billed_month: Month,
    ) -> Result<(), RateCardError> {
        let (last_billed_day, first_open_day) =
            (last_billed_month.last_day(), last_billed_month.next().first_day());
        let reject_change = |description: String, remedy: String| {
            Err(RateCardError::new(format!(
                "cannot change the rate card for billed months (through {last_billed_month}): {description}; {remedy}"
            )))
        };
        if self.currency != new_card.currency {
            let description = format!("the currency changes from {} to {}", self.currency, new_card.currency);
            return reject_change(description, "create a separate rate card for the new currency".to_owned());
        }

        let period_boundaries = self
            .periods
            .iter()
            .chain(&new_card.periods)
            .flat_map(|entry| [entry.first_day, entry.last_day.next()]);
        let describe_change = |day: Day| match (self.period(day), new_card.period(day)) {
            (Some(_), None) => Some("the prices are removed".to_owned()),
            (old, Some(new_card))
                if old.map_or(FixedPoint::ZERO, |old| old.monthly_minimum) != new_card.monthly_minimum =>
            {
                Some("the monthly minimum changes".to_owned())
            }
            (Some(old), Some(new_card)) => Meter::ALL
                .into_iter()
                .find(|&meter| old.prices[meter as usize] != new_card.prices[meter as usize])
                .map(|meter| format!("the price of {meter} changes")),
            (None, _) => None,
        };
        if let Some((day, description)) = period_boundaries
            .filter(|day| *day <= last_billed_day)
            .filter_map(|day| Some((day, describe_change(day)?)))
            .min()
        {
            let remedy = format!(
                "leave those days unchanged, and add a period with `from = {first_open_day}` or later"
            );
            return reject_change(format!("{description} on {day}"), remedy);
        }

        let list_ended_commitments = |card: &Self| {
            card.commitments.iter().filter(|entry| entry.last_day <= last_billed_day).cloned().collect()
        };
        if let Some(name) =
            first_changed_commitment_or_credit(list_ended_commitments(self), list_ended_commitments(new_card))
        {
            return reject_change(format!("commitment {name:?} changes"), "leave it unchanged".to_owned());
        }
        let started_credits_of = |card: &Self| {
            let started_credits = card.credits.iter().filter(|entry| entry.first_day <= last_billed_day);
            started_credits
                .map(|entry| CommitmentOrCredit {
                    last_day: entry.last_day.min(last_billed_day),
                    ..entry.clone()
                })
                .collect()
        };
        if let Some(name) =
            first_changed_commitment_or_credit(started_credits_of(self), started_credits_of(new_card))
        {
            let remedy =
                format!("leave it unchanged, and add another credit with `from = {first_open_day}` or later");
            return reject_change(format!("credit {name:?} changes"), remedy);
        }
        Ok(())
    }
}

/// Returns the name of the first entry that appears in only one of the two lists.
fn first_changed_commitment_or_credit(
    old_entries: Vec<CommitmentOrCredit>,
    new_entries: Vec<CommitmentOrCredit>,
) -> Option<String> {
    let unmatched_entry = old_entries
        .iter()
        .chain(&new_entries)
        .find(|entry| !(old_entries.contains(entry) && new_entries.contains(entry)));
    unmatched_entry.map(|entry| entry.name.clone())
}
