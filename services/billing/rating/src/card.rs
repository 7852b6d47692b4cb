//! A parsed and validated rate card.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use crate::calendar::{Day, Month};
use crate::currency::Currency;
use crate::exact::Fine;
use crate::meter::Meter;
use crate::money::Amount;
use crate::price::Price;

/// A rate card: prices and the days on which they apply.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Card {
    pub(crate) currency: Currency,
    pub(crate) issuer: String,
    /// Sorted and contiguous: each period starts on the day after the previous one ends.
    pub(crate) periods: Vec<Period>,
    /// Sorted by date. Commitments never share a month.
    pub(crate) commitments: Vec<Pledge>,
    /// Sorted in the order in which the credits are consumed.
    pub(crate) credits: Vec<Pledge>,
}

/// A meter's prices by region. The `None` key applies to all other regions.
pub(crate) type Prices = BTreeMap<Option<String>, Price>;

pub(crate) fn is_named(prices: &Prices, region: &str) -> bool {
    prices.keys().any(|named| named.as_deref() == Some(region))
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Period {
    pub(crate) from: Day,
    pub(crate) until: Day,
    pub(crate) minimum: Fine,
    /// In the order of [`Meter::ALL`].
    pub(crate) prices: [Prices; Meter::ALL.len()],
}

/// A commitment or a credit.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Pledge {
    pub(crate) name: String,
    pub(crate) from: Day,
    pub(crate) until: Day,
    pub(crate) amount: Amount,
}

/// A problem with a rate card, and how to fix it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CardError {
    /// The one-based line number, if known.
    pub line: Option<usize>,
    /// The message, without the line number.
    pub message: String,
}

impl CardError {
    pub(crate) fn new(message: impl Into<String>) -> Self {
        Self { line: None, message: message.into() }
    }
}

impl fmt::Display for CardError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.line.map_or(Ok(()), |line| write!(f, "line {line}: "))?;
        f.write_str(&self.message)
    }
}

impl std::error::Error for CardError {}

impl Card {
    pub fn currency(&self) -> Currency {
        self.currency
    }

    /// Returns the name of the issuer, or an empty string if the card has none.
    pub fn issuer(&self) -> &str {
        &self.issuer
    }

    /// Whether the card has a period for `day`.
    pub fn covers(&self, day: Day) -> bool {
        self.period(day).is_some()
    }

    /// Whether `region` has its own price on `day`, and therefore its own invoice line.
    pub fn sets_apart(&self, meter: Meter, region: &str, day: Day) -> bool {
        self.period(day).is_some_and(|period| is_named(&period.prices[meter as usize], region))
    }

    /// Returns the regions that have their own price in any period.
    pub fn regions(&self) -> BTreeSet<&str> {
        let prices = self.periods.iter().flat_map(|period| &period.prices);
        prices.flat_map(BTreeMap::keys).filter_map(Option::as_deref).collect()
    }

    pub(crate) fn period(&self, day: Day) -> Option<&Period> {
        self.periods.get(self.periods.partition_point(|one| one.until < day)).filter(|one| one.from <= day)
    }

    /// Rejects `new` if it would change the charges of `billed` or an earlier month. Days that had no prices may gain
    /// some, because late usage on those days could not be billed otherwise.
    pub fn same_through(&self, new: &Self, billed: Month) -> Result<(), CardError> {
        let (last, open) = (billed.last_day(), billed.next().first_day());
        let refuse = |what: String, remedy: String| {
            Err(CardError::new(format!(
                "{what}, but the months through {billed} are already billed; {remedy}"
            )))
        };
        if self.currency != new.currency {
            let what = format!("the currency changes from {} to {}", self.currency, new.currency);
            return refuse(what, "create a separate rate card for the new currency".to_owned());
        }

        let edges = self.periods.iter().chain(&new.periods).flat_map(|one| [one.from, one.until.next()]);
        let change = |day: Day| match (self.period(day), new.period(day)) {
            (Some(_), None) => Some("the prices are removed".to_owned()),
            (old, Some(new)) if old.map_or(Fine::ZERO, |old| old.minimum) != new.minimum => {
                Some("the minimum changes".to_owned())
            }
            (Some(old), Some(new)) => Meter::ALL
                .into_iter()
                .find(|&meter| old.prices[meter as usize] != new.prices[meter as usize])
                .map(|meter| format!("the price of {meter} changes")),
            (None, _) => None,
        };
        if let Some((day, what)) =
            edges.filter(|day| *day <= last).filter_map(|day| Some((day, change(day)?))).min()
        {
            let remedy =
                format!("leave those days unchanged, and add a period with `from = {open}` or later");
            return refuse(format!("{what} on {day}"), remedy);
        }

        let ended = |card: &Self| card.commitments.iter().filter(|one| one.until <= last).cloned().collect();
        if let Some(name) = first_difference(ended(self), ended(new)) {
            return refuse(format!("commitment {name:?} changes"), "leave it unchanged".to_owned());
        }
        let begun = |card: &Self| {
            let begun = card.credits.iter().filter(|one| one.from <= last);
            begun.map(|one| Pledge { until: one.until.min(last), ..one.clone() }).collect()
        };
        if let Some(name) = first_difference(begun(self), begun(new)) {
            let remedy = format!("leave it unchanged, and add another credit with `from = {open}` or later");
            return refuse(format!("credit {name:?} changes"), remedy);
        }
        Ok(())
    }
}

/// Returns the name of the first entry that is not in both lists.
fn first_difference(old: Vec<Pledge>, new: Vec<Pledge>) -> Option<String> {
    let lone = old.iter().chain(&new).find(|one| !(old.contains(one) && new.contains(one)));
    lone.map(|one| one.name.clone())
}
