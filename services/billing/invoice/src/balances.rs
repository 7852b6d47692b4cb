//! Tracks each month's net billed amount: the invoiced amount minus the refunds from adjustments and credit notes. The
//! total of a month's refunds must never exceed the invoiced amount.

use std::collections::BTreeMap;

use meridian_rating::{Amount, Currency, Month, split_by_weights};
use meridian_wire::ApiError;

use crate::account::BillingAccount;
use crate::line::{ParsedInvoiceLine, TenantShare, parse_invoice_field};

pub(crate) struct NetBilledByMonth(BTreeMap<(Month, Currency), Amount>);

impl NetBilledByMonth {
    pub(crate) fn for_account(account: &BillingAccount) -> Result<Self, ApiError> {
        let mut balances: BTreeMap<_, Amount> = BTreeMap::new();
        for document in account.invoices().chain(account.credit_notes()) {
            let currency = parse_invoice_field(&document.currency)?;
            for line in ParsedInvoiceLine::parse_all(document)? {
                *balances.entry((line.key.month(), currency)).or_default() += line.amount();
            }
        }
        Ok(Self(balances))
    }

    pub(crate) fn net_billed_amount(&self, month: Month, currency: Currency) -> Amount {
        self.0.get(&(month, currency)).copied().unwrap_or_default().max(Amount::ZERO)
    }

    /// Reduces negative adjustments so that they do not refund again what credit notes have already refunded. Only
    /// amounts change, not quantities.
    pub(crate) fn cap_refunds(&self, adjustments: &mut Vec<(Currency, ParsedInvoiceLine)>) {
        let mut lines_by_month: BTreeMap<(Month, Currency), Vec<&mut ParsedInvoiceLine>> = BTreeMap::new();
        for (currency, line) in adjustments.iter_mut() {
            lines_by_month.entry((line.key.month(), *currency)).or_default().push(line);
        }
        for ((month, currency), lines) in lines_by_month {
            let excess_refund =
                -(self.net_billed_amount(month, currency) + lines.iter().map(|line| line.amount()).sum());
            if excess_refund <= Amount::ZERO {
                continue;
            }
            let refund_weights = lines
                .iter()
                .flat_map(|line| line.tenant_shares.values())
                .map(|share| (-share.amount).non_negative_weight());
            let mut excess_parts =
                split_by_weights(excess_refund, &Vec::from_iter(refund_weights)).into_iter();
            for line in lines {
                let uncapped_amount = line.amount();
                line.tenant_shares
                    .values_mut()
                    .zip(&mut excess_parts)
                    .for_each(|(share, part)| share.amount += part);
                line.tenant_shares.retain(|_, share| *share != TenantShare::default());
                if line.amount() != uncapped_amount {
                    let credited_amount_text = currency.format(line.amount() - uncapped_amount);
                    line.pricing_steps
                        .push(format!("{credited_amount_text} of that was given back by credit notes"));
                }
            }
        }
        adjustments.retain(|(_, line)| !line.tenant_shares.is_empty());
    }
}
