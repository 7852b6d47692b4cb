//! Computes what earlier months carry into an invoice: credits used, commitment spend and adjustments.
//!
//! Each month is re-rated with the usage known now and compared with everything invoiced for it. The invoices therefore
//! sum to the same total regardless of when months are sealed or how late usage arrives.

use std::collections::BTreeMap;

use meridian_rating::{Amount, Carried, Currency, Month, RateError, Terms};
use meridian_wire::ApiError;

use crate::account::Account;
use crate::left::MonthsLeft;
use crate::line::{Line, Share, Subject, field};
use crate::month;
use crate::opening_balance::read as read_balance;

/// Invoiced lines by month, then by currency and subject.
pub(crate) type Billed = BTreeMap<Month, BTreeMap<(Currency, Subject), Line>>;

pub(crate) struct Past {
    pub(crate) carried: Carried,
    /// The adjustments due for months that are already billed, in month order.
    pub(crate) adjustments: Vec<(Currency, Line)>,
    /// Months after the last billed one that need an invoice, each with the error that prevents rating it, if any.
    pub(crate) open: Vec<(Month, Option<ApiError>)>,
}

/// Sums the lines of an organisation's invoices. Credit notes are excluded, so that credited amounts are not billed
/// again.
pub(crate) fn billed(account: &Account) -> Result<Billed, ApiError> {
    let mut billed = Billed::new();
    for invoice in account.invoices() {
        let currency = field(&invoice.currency)?;
        for line in Line::read_all(invoice)? {
            let of_month = billed.entry(line.subject.month()).or_default();
            of_month
                .entry((currency, line.subject.clone()))
                .and_modify(|sum| sum.add(&line, 1))
                .or_insert(line);
        }
    }
    Ok(billed)
}

/// Returns the pending adjustments for the selected months before `end`, summed by currency.
pub(crate) fn owed(
    account: &Account,
    end: Month,
    is_asked: impl Fn(Month) -> bool,
) -> Result<BTreeMap<Currency, Amount>, ApiError> {
    let mut owed: BTreeMap<Currency, Amount> = BTreeMap::new();
    for (currency, line) in Past::before(account, end)?.adjustments {
        if is_asked(line.subject.month()) {
            *owed.entry(currency).or_default() += line.amount();
        }
    }
    owed.retain(|_, amount| *amount != Amount::ZERO);
    Ok(owed)
}

impl Past {
    pub(crate) fn before(account: &Account, end: Month) -> Result<Self, ApiError> {
        let invoiced = account.newest().opening_balance.as_ref().map(read_balance).transpose()?;
        let mut past =
            Self { carried: invoiced.unwrap_or_default().into(), adjustments: Vec::new(), open: Vec::new() };
        let (mut billed, last_billed) = (billed(account)?, account.last_billed());
        let mut month = account.first;
        while month < end && Some(month) <= last_billed {
            past.rate_again(account, month, end, billed.remove(&month).unwrap_or_default())?;
            month = month.next();
        }
        if past.adjustments.iter().any(|(_, line)| line.amount() < Amount::ZERO) {
            MonthsLeft::of(account)?.limit(&mut past.adjustments);
        }
        while month < end {
            past.rate_open(account, month);
            month = month.next();
        }
        Ok(past)
    }

    /// Removes and returns the adjustments in `currency`.
    pub(crate) fn take(&mut self, currency: Currency) -> Vec<Line> {
        self.adjustments.extract_if(.., |(theirs, _)| *theirs == currency).map(|(_, line)| line).collect()
    }

    fn rate_open(&mut self, account: &Account, month: Month) {
        let Ok(prices) = account.prices(month) else { return };
        match month::lines(prices.card, month, &account.used(month), account.terms(month), &mut self.carried)
        {
            Ok(lines) if self.take(prices.card.currency()).is_empty() && lines.is_empty() => {}
            Ok(_) => self.open.push((month, None)),
            Err(error) => self.open.push((month, Some(account.unrated(&prices, &error)))),
        }
    }

    fn rate_again(
        &mut self,
        account: &Account,
        month: Month,
        end: Month,
        mut billed: BTreeMap<(Currency, Subject), Line>,
    ) -> Result<(), ApiError> {
        let used = account.used(month);
        // A month that was skipped had nothing to bill, so no minimum applies.
        let terms = if account.invoice(month).is_some() { account.terms(month) } else { Terms::UsageOnly };
        if terms == Terms::UsageOnly && used.is_empty() && billed.is_empty() {
            return Ok(());
        }
        // Card versions are immutable. If the billed version does not cover a day that now has usage, fall back to a
        // later one.
        let mut prices = account.billed_prices(month)?;
        let mut rated = month::lines(prices.card, month, &used, terms, &mut self.carried);
        for later in [month, end] {
            if let Err(RateError::Uncovered { .. }) = rated
                && let Ok(later) = account.prices(later)
                && later.card.currency() == prices.card.currency()
            {
                prices = later;
                rated = month::lines(prices.card, month, &used, terms, &mut self.carried);
            }
        }
        let currency = prices.card.currency();
        for line in rated.map_err(|error| account.unrated(&prices, &error))? {
            let before = billed.remove(&(currency, line.subject.clone()));
            self.adjust(currency, line, before.as_ref());
        }
        for ((currency, _), before) in billed {
            self.adjust(
                currency,
                Line { steps: Vec::new(), shares: BTreeMap::new(), ..before.clone() },
                Some(&before),
            );
        }
        Ok(())
    }

    fn adjust(&mut self, currency: Currency, mut line: Line, before: Option<&Line>) {
        let (now, then) = (line.amount(), before.map_or(Amount::ZERO, Line::amount));
        if let Some(before) = before {
            line.add(before, -1);
        }
        line.shares.retain(|_, share| *share != Share::default());
        if !line.shares.is_empty() {
            let (now, then) = (currency.write(now), currency.write(then));
            line.steps.push(format!("{now} for all that is known now, less {then} that was billed"));
            self.adjustments.push((currency, line));
        }
    }
}
