//! Computes an organisation's opening balance for a cluster that is restored from a backup. The balance holds the
//! totals that the original cluster had already invoiced.
//!
//! The totals exclude credit notes, so that credited amounts are not billed again.

use meridian_rating::{ChargeItem, Currency, InvoicedMonthCharges, PreviouslyInvoicedTotals};
use meridian_wire::{ApiError, Reason, v1};

use crate::line::{ParsedInvoiceLine, parse_amount, parse_invoice_field};

/// Computes the opening balance that a restored cluster starts from: the organisation's existing opening balance plus
/// the totals of `invoices`. The result has no invoice numbers. `None` if nothing was ever invoiced.
///
/// # Errors
/// Fails if an invoice cannot be parsed.
pub fn opening_balance<'a>(
    organisation: &v1::Organisation,
    invoices: impl IntoIterator<Item = &'a v1::Invoice>,
) -> Result<Option<v1::OpeningBalance>, ApiError> {
    let previous_balance = organisation.opening_balance.clone().unwrap_or_default();
    let (mut invoiced_sums, mut invoiced_through) =
        (parse_balance(&previous_balance)?, previous_balance.invoiced_through);
    for invoice in invoices.into_iter().filter(|invoice| invoice.kind() == v1::invoice::Kind::Invoice) {
        invoiced_through = invoiced_through.max(invoice.month.clone());
        let currency: Currency = parse_invoice_field(&invoice.currency)?;
        for line in ParsedInvoiceLine::parse_all(invoice)? {
            let (month, amount) = ((currency, line.key.month()), line.amount());
            match line.key.item {
                ChargeItem::Usage(..) => {
                    invoiced_sums.charges_by_month.entry(month).or_default().usage_charge += amount
                }
                ChargeItem::MinimumShortfall | ChargeItem::CommitmentShortfall(_) => {
                    invoiced_sums.charges_by_month.entry(month).or_default().shortfall_charge += amount
                }
                ChargeItem::Credit(name) => {
                    *invoiced_sums.credits_used.entry((currency, name)).or_default() += -amount
                }
            }
        }
    }
    let months =
        invoiced_sums.charges_by_month.into_iter().map(|((currency, month), sum)| v1::OpeningBalanceMonth {
            month: month.to_string(),
            currency: currency.to_string(),
            usage: currency.format(sum.usage_charge),
            shortfall: currency.format(sum.shortfall_charge),
        });
    let used_credits = invoiced_sums.credits_used.into_iter().map(|((currency, name), used)| {
        v1::OpeningBalanceCredit { name, currency: currency.to_string(), used: currency.format(used) }
    });
    let (months, used_credits) = (months.collect(), used_credits.collect());
    let balance =
        v1::OpeningBalance { invoiced_through, months, credits: used_credits, ..Default::default() };
    Ok(Some(balance).filter(|balance| !balance.invoiced_through.is_empty()))
}

/// Checks that invoices can be computed from an opening balance.
///
/// # Errors
/// INVALID_ARGUMENT if a month, currency or amount cannot be parsed.
pub fn check_opening_balance(balance: &v1::OpeningBalance) -> Result<(), ApiError> {
    let message = "invalid opening_balance: expected months like 2026-03, currency codes like EUR, and amounts like 12.50";
    parse_balance(balance).map(drop).map_err(|_| ApiError::new(Reason::InvalidArgument, message))
}

pub(crate) fn parse_balance(balance: &v1::OpeningBalance) -> Result<PreviouslyInvoicedTotals, ApiError> {
    let mut invoiced_sums = PreviouslyInvoicedTotals::default();
    for row in &balance.months {
        let currency = parse_invoice_field(&row.currency)?;
        let (usage_charge, shortfall_charge) =
            (parse_amount(currency, &row.usage)?, parse_amount(currency, &row.shortfall)?);
        invoiced_sums.charges_by_month.insert(
            (currency, parse_invoice_field(&row.month)?),
            InvoicedMonthCharges { usage_charge, shortfall_charge },
        );
    }
    for row in &balance.credits {
        let currency = parse_invoice_field(&row.currency)?;
        invoiced_sums.credits_used.insert((currency, row.name.clone()), parse_amount(currency, &row.used)?);
    }
    Ok(invoiced_sums)
}
