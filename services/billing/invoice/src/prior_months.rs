//! Computes the amounts that an invoice carries over from earlier months: credits already used, spending towards a
//! commitment, and adjustments.
//!
//! Each earlier month is priced again with the usage known now, and compared with everything invoiced for that month.
//! The invoices therefore sum to the same total regardless of when months are sealed or how late usage arrives.

use std::collections::BTreeMap;

use meridian_rating::{Amount, BillingCarryOver, BillingTerms, Currency, Month, PricingError};
use meridian_wire::ApiError;

use crate::account::BillingAccount;
use crate::balances::NetBilledByMonth;
use crate::line::{InvoiceLineKey, ParsedInvoiceLine, TenantShare, parse_invoice_field};
use crate::month;
use crate::opening_balance::parse_balance;

/// Invoiced lines, keyed by month and then by currency and [`InvoiceLineKey`].
pub(crate) type BilledLines = BTreeMap<Month, BTreeMap<(Currency, InvoiceLineKey), ParsedInvoiceLine>>;

pub(crate) struct PriorMonthsBalance {
    pub(crate) carry_over: BillingCarryOver,
    /// The adjustments due for months that are already billed, in month order.
    pub(crate) adjustments: Vec<(Currency, ParsedInvoiceLine)>,
    /// The months that still need an invoice, after the last billed month. A month that cannot be priced is paired with
    /// its error.
    pub(crate) uninvoiced_months: Vec<(Month, Option<ApiError>)>,
}

/// Sums the lines of an organisation's invoices. Credit notes are excluded, so that credited amounts are not billed
/// again.
pub(crate) fn billed_lines(account: &BillingAccount) -> Result<BilledLines, ApiError> {
    let mut invoiced_lines = BilledLines::new();
    for invoice in account.invoices() {
        let currency = parse_invoice_field(&invoice.currency)?;
        for line in ParsedInvoiceLine::parse_all(invoice)? {
            let month_lines = invoiced_lines.entry(line.key.month()).or_default();
            month_lines
                .entry((currency, line.key.clone()))
                .and_modify(|sum| sum.add_tenant_shares(&line, 1))
                .or_insert(line);
        }
    }
    Ok(invoiced_lines)
}

/// Sums, by currency, the adjustments that are not invoiced yet. A month counts only if it is before `end_month` and
/// `includes_month` returns true for it.
pub(crate) fn unbilled_adjustment_totals(
    account: &BillingAccount,
    end_month: Month,
    includes_month: impl Fn(Month) -> bool,
) -> Result<BTreeMap<Currency, Amount>, ApiError> {
    let mut owed_by_currency: BTreeMap<Currency, Amount> = BTreeMap::new();
    for (currency, line) in PriorMonthsBalance::compute_before(account, end_month)?.adjustments {
        if includes_month(line.key.month()) {
            *owed_by_currency.entry(currency).or_default() += line.amount();
        }
    }
    owed_by_currency.retain(|_, amount| *amount != Amount::ZERO);
    Ok(owed_by_currency)
}

impl PriorMonthsBalance {
    pub(crate) fn compute_before(account: &BillingAccount, end_month: Month) -> Result<Self, ApiError> {
        let opening_sums =
            account.latest_organisation_version().opening_balance.as_ref().map(parse_balance).transpose()?;
        let mut prior_months = Self {
            carry_over: opening_sums.unwrap_or_default().into(),
            adjustments: Vec::new(),
            uninvoiced_months: Vec::new(),
        };
        let (mut invoiced_lines, last_billed) = (billed_lines(account)?, account.last_billed_month());
        let mut month = account.first_month;
        while month < end_month && Some(month) <= last_billed {
            prior_months.reprice_billed_month(
                account,
                month,
                end_month,
                invoiced_lines.remove(&month).unwrap_or_default(),
            )?;
            month = month.next();
        }
        if prior_months.adjustments.iter().any(|(_, line)| line.amount() < Amount::ZERO) {
            NetBilledByMonth::for_account(account)?.cap_refunds(&mut prior_months.adjustments);
        }
        while month < end_month {
            prior_months.price_uninvoiced_month(account, month);
            month = month.next();
        }
        Ok(prior_months)
    }

    /// Removes and returns the adjustments in `currency`.
    pub(crate) fn take_adjustments(&mut self, currency: Currency) -> Vec<ParsedInvoiceLine> {
        self.adjustments
            .extract_if(.., |(line_currency, _)| *line_currency == currency)
            .map(|(_, line)| line)
            .collect()
    }

    fn price_uninvoiced_month(&mut self, account: &BillingAccount, month: Month) {
        let Ok(prices) = account.latest_prices(month) else { return };
        match month::price_invoice_lines(
            prices.card,
            month,
            &account.usage(month),
            account.billing_terms(month),
            &mut self.carry_over,
        ) {
            Ok(lines) if self.take_adjustments(prices.card.currency()).is_empty() && lines.is_empty() => {}
            Ok(_) => self.uninvoiced_months.push((month, None)),
            Err(error) => self.uninvoiced_months.push((month, Some(account.rating_error(&prices, &error)))),
        }
    }

    fn reprice_billed_month(
        &mut self,
        account: &BillingAccount,
        month: Month,
        end_month: Month,
        mut invoiced_lines: BTreeMap<(Currency, InvoiceLineKey), ParsedInvoiceLine>,
    ) -> Result<(), ApiError> {
        let tenant_usage = account.usage(month);
        // A month without an invoice had nothing to bill, so no minimum charge applies to that month.
        let terms = if account.invoice(month).is_some() {
            account.billing_terms(month)
        } else {
            BillingTerms::UsageOnly
        };
        if terms == BillingTerms::UsageOnly && tenant_usage.is_empty() && invoiced_lines.is_empty() {
            return Ok(());
        }
        // Late usage may fall on a day that the originally billed rate card version does not price. That version
        // cannot be changed to add the day, so try later versions instead.
        let mut prices = account.billed_prices(month)?;
        let mut rating_result =
            month::price_invoice_lines(prices.card, month, &tenant_usage, terms, &mut self.carry_over);
        for later in [month, end_month] {
            if let Err(PricingError::NoPricingPeriod { .. }) = rating_result
                && let Ok(later) = account.latest_prices(later)
                && later.card.currency() == prices.card.currency()
            {
                prices = later;
                rating_result = month::price_invoice_lines(
                    prices.card,
                    month,
                    &tenant_usage,
                    terms,
                    &mut self.carry_over,
                );
            }
        }
        let currency = prices.card.currency();
        for line in rating_result.map_err(|error| account.rating_error(&prices, &error))? {
            let billed_line = invoiced_lines.remove(&(currency, line.key.clone()));
            self.add_adjustment(currency, line, billed_line.as_ref());
        }
        for ((currency, _), billed_line) in invoiced_lines {
            self.add_adjustment(
                currency,
                ParsedInvoiceLine {
                    pricing_steps: Vec::new(),
                    tenant_shares: BTreeMap::new(),
                    ..billed_line.clone()
                },
                Some(&billed_line),
            );
        }
        Ok(())
    }

    fn add_adjustment(
        &mut self,
        currency: Currency,
        mut line: ParsedInvoiceLine,
        billed_line: Option<&ParsedInvoiceLine>,
    ) {
        let (current_amount, billed_amount) =
            (line.amount(), billed_line.map_or(Amount::ZERO, ParsedInvoiceLine::amount));
        if let Some(billed_line) = billed_line {
            line.add_tenant_shares(billed_line, -1);
        }
        line.tenant_shares.retain(|_, share| *share != TenantShare::default());
        if !line.tenant_shares.is_empty() {
            let (current_amount, billed_amount) =
                (currency.format(current_amount), currency.format(billed_amount));
            line.pricing_steps.push(format!(
                "{current_amount} for all that is known now, less {billed_amount} that was billed"
            ));
            self.adjustments.push((currency, line));
        }
    }
}
