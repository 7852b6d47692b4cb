//! What a rate card says, once it is read and found whole.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use crate::calendar::{Day, Month};
use crate::currency::Currency;
use crate::exact::Fine;
use crate::meter::Meter;
use crate::money::Amount;
use crate::price::Price;

/// Prices, with the days on which they hold.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Card {
    pub(crate) currency: Currency,
    pub(crate) issuer: String,
    /// In order, each beginning on the day after the one before.
    pub(crate) periods: Vec<Period>,
    /// In order; no month is in two.
    pub(crate) commitments: Vec<Pledge>,
    /// In the order in which they are used.
    pub(crate) credits: Vec<Pledge>,
}

/// A meter's prices by region. `None`: for all the others.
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

/// What is wrong with a card, and what to do.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CardError {
    /// From 1, where it is at one.
    pub line: Option<usize>,
    /// Without the line.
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
    /// What its amounts are in.
    pub fn currency(&self) -> Currency {
        self.currency
    }

    /// Who bills; empty where it does not say.
    pub fn issuer(&self) -> &str {
        &self.issuer
    }

    /// Whether it has prices for that day.
    pub fn covers(&self, day: Day) -> bool {
        self.period(day).is_some()
    }

    /// Whether a region has a price of its own on that day, and so a line of its own.
    pub fn sets_apart(&self, meter: Meter, region: &str, day: Day) -> bool {
        self.period(day).is_some_and(|period| is_named(&period.prices[meter as usize], region))
    }

    /// The regions that have a price of their own on some day.
    pub fn regions(&self) -> BTreeSet<&str> {
        let prices = self.periods.iter().flat_map(|period| &period.prices);
        prices.flat_map(BTreeMap::keys).filter_map(Option::as_deref).collect()
    }

    pub(crate) fn period(&self, day: Day) -> Option<&Period> {
        self.periods.get(self.periods.partition_point(|one| one.until < day)).filter(|one| one.from <= day)
    }

    /// Refuses `new` where it would have billed `billed`, or a month before, otherwise. Days that had no prices may get some: usage
    /// that comes late for them could never be billed otherwise.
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

/// The name of one that is not in both.
fn first_difference(old: Vec<Pledge>, new: Vec<Pledge>) -> Option<String> {
    let lone = old.iter().chain(&new).find(|one| !(old.contains(one) && new.contains(one)));
    lone.map(|one| one.name.clone())
}
