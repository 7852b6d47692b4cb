//! Computes what earlier months carry into an invoice: credits used, commitment spend and adjustments.
//!
//! Each month is re-rated with the usage known now and compared with everything invoiced for it. The invoices therefore
//! sum to the same total regardless of when months are sealed or how late usage arrives.

use std::collections::BTreeMap;

use meridian_rating::{Amount, CarryOver, Currency, Month, RateError, Terms};
use meridian_wire::ApiError;

use crate::account::Account;
use crate::balances::MonthBalances;
use crate::line::{Line, LineSubject, Share, parse_field};
use crate::month;
use crate::opening_balance::read as read_balance;

/// Invoiced lines by month, then by currency and subject.
pub(crate) type BilledLines = BTreeMap<Month, BTreeMap<(Currency, LineSubject), Line>>;

pub(crate) struct PriorMonths {
    pub(crate) carried: CarryOver,
    /// The adjustments due for months that are already billed, in month order.
    pub(crate) adjustments: Vec<(Currency, Line)>,
    /// Months after the last billed one that need an invoice, each with the error that prevents rating it, if any.
    pub(crate) open_months: Vec<(Month, Option<ApiError>)>,
}

/// Sums the lines of an organisation's invoices. Credit notes are excluded, so that credited amounts are not billed
/// again.
pub(crate) fn billed_lines(account: &Account) -> Result<BilledLines, ApiError> {
    let mut billed = BilledLines::new();
    for invoice in account.invoices() {
        let currency = parse_field(&invoice.currency)?;
        for line in Line::read_all(invoice)? {
            let month_lines = billed.entry(line.subject.month()).or_default();
            month_lines
                .entry((currency, line.subject.clone()))
                .and_modify(|sum| sum.add(&line, 1))
                .or_insert(line);
        }
    }
    Ok(billed)
}

/// Returns the pending adjustments for the selected months before `end`, summed by currency.
pub(crate) fn unbilled_amounts(
    account: &Account,
    end: Month,
    is_selected: impl Fn(Month) -> bool,
) -> Result<BTreeMap<Currency, Amount>, ApiError> {
    let mut owed: BTreeMap<Currency, Amount> = BTreeMap::new();
    for (currency, line) in PriorMonths::before(account, end)?.adjustments {
        if is_selected(line.subject.month()) {
            *owed.entry(currency).or_default() += line.amount();
        }
    }
    owed.retain(|_, amount| *amount != Amount::ZERO);
    Ok(owed)
}

impl PriorMonths {
    pub(crate) fn before(account: &Account, end: Month) -> Result<Self, ApiError> {
        let invoiced = account.latest().opening_balance.as_ref().map(read_balance).transpose()?;
        let mut prior = Self {
            carried: invoiced.unwrap_or_default().into(),
            adjustments: Vec::new(),
            open_months: Vec::new(),
        };
        let (mut billed, last_billed) = (billed_lines(account)?, account.last_billed());
        let mut month = account.first_month;
        while month < end && Some(month) <= last_billed {
            prior.rerate(account, month, end, billed.remove(&month).unwrap_or_default())?;
            month = month.next();
        }
        if prior.adjustments.iter().any(|(_, line)| line.amount() < Amount::ZERO) {
            MonthBalances::for_account(account)?.cap_refunds(&mut prior.adjustments);
        }
        while month < end {
            prior.rate_open(account, month);
            month = month.next();
        }
        Ok(prior)
    }

    /// Removes and returns the adjustments in `currency`.
    pub(crate) fn take_adjustments(&mut self, currency: Currency) -> Vec<Line> {
        self.adjustments
            .extract_if(.., |(line_currency, _)| *line_currency == currency)
            .map(|(_, line)| line)
            .collect()
    }

    fn rate_open(&mut self, account: &Account, month: Month) {
        let Ok(prices) = account.prices(month) else { return };
        match month::rate_lines(
            prices.card,
            month,
            &account.usage(month),
            account.terms(month),
            &mut self.carried,
        ) {
            Ok(lines) if self.take_adjustments(prices.card.currency()).is_empty() && lines.is_empty() => {}
            Ok(_) => self.open_months.push((month, None)),
            Err(error) => self.open_months.push((month, Some(account.rating_error(&prices, &error)))),
        }
    }

    fn rerate(
        &mut self,
        account: &Account,
        month: Month,
        end: Month,
        mut billed: BTreeMap<(Currency, LineSubject), Line>,
    ) -> Result<(), ApiError> {
        let used = account.usage(month);
        // A month that was skipped had nothing to bill, so no minimum applies.
        let terms = if account.invoice(month).is_some() { account.terms(month) } else { Terms::UsageOnly };
        if terms == Terms::UsageOnly && used.is_empty() && billed.is_empty() {
            return Ok(());
        }
        // If the rate card version that billed the month has no price for a day that now has usage, try later
        // versions, because a version cannot be amended.
        let mut prices = account.billed_prices(month)?;
        let mut rated = month::rate_lines(prices.card, month, &used, terms, &mut self.carried);
        for later in [month, end] {
            if let Err(RateError::Uncovered { .. }) = rated
                && let Ok(later) = account.prices(later)
                && later.card.currency() == prices.card.currency()
            {
                prices = later;
                rated = month::rate_lines(prices.card, month, &used, terms, &mut self.carried);
            }
        }
        let currency = prices.card.currency();
        for line in rated.map_err(|error| account.rating_error(&prices, &error))? {
            let billed_line = billed.remove(&(currency, line.subject.clone()));
            self.adjust(currency, line, billed_line.as_ref());
        }
        for ((currency, _), billed_line) in billed {
            self.adjust(
                currency,
                Line { steps: Vec::new(), shares: BTreeMap::new(), ..billed_line.clone() },
                Some(&billed_line),
            );
        }
        Ok(())
    }

    fn adjust(&mut self, currency: Currency, mut line: Line, billed_line: Option<&Line>) {
        let (current_amount, billed_amount) = (line.amount(), billed_line.map_or(Amount::ZERO, Line::amount));
        if let Some(billed_line) = billed_line {
            line.add(billed_line, -1);
        }
        line.shares.retain(|_, share| *share != Share::default());
        if !line.shares.is_empty() {
            let (current_amount, billed_amount) =
                (currency.format(current_amount), currency.format(billed_amount));
            line.steps.push(format!(
                "{current_amount} for all that is known now, less {billed_amount} that was billed"
            ));
            self.adjustments.push((currency, line));
        }
    }
}
