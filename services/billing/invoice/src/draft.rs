//! Drafts an organisation's invoice for a month, and checks whether that month can be sealed next.

use std::sync::Arc;

use meridian_ledger::Ledger;
use meridian_rating::{Amount, BillingTerms, ChargeItem, Month};
use meridian_types::listed;
use meridian_wire::v1::invoice_line::Kind;
use meridian_wire::{ApiError, Reason, v1};

use crate::account::{self, BillingAccount};
use crate::line::ParsedInvoiceLine;
use crate::prior_months::{self, PriorMonthsBalance};
use crate::{document, month};

/// Returns the invoice as it would be if it were sealed now: the month's lines, followed by adjustments for months that
/// are already billed.
///
/// # Errors
/// The organisation did not exist in that month, has no rate card that prices its usage, or has already been billed for
/// the month.
pub fn draft_invoice(ledger: &Ledger, organisation_id: u64, month: Month) -> Result<v1::Invoice, ApiError> {
    draft_invoice_for_account(&BillingAccount::new(ledger, organisation_id)?, month)
}

/// Drafts an organisation's last invoice, which also bills the shortfall of any spend commitment that ends in a later
/// month.
///
/// # Errors
/// As [`draft_invoice`].
pub fn draft_final_invoice(
    ledger: &Ledger,
    organisation_id: u64,
    month: Month,
) -> Result<v1::Invoice, ApiError> {
    compute_draft(&BillingAccount::new(ledger, organisation_id)?, month, true)
}

pub(crate) fn draft_invoice_for_account(
    account: &BillingAccount,
    month: Month,
) -> Result<v1::Invoice, ApiError> {
    compute_draft(account, month, false)
}

fn compute_draft(account: &BillingAccount, month: Month, is_final: bool) -> Result<v1::Invoice, ApiError> {
    check_month_open(account, month)?;
    let billing_terms = match account.billing_terms(month) {
        BillingTerms::WithMinimumAndCommitments if is_final => BillingTerms::FinalMonth,
        billing_terms => billing_terms,
    };
    let prices = account.latest_prices(month)?;
    let (currency, mut prior) = (prices.card.currency(), PriorMonthsBalance::compute_before(account, month)?);
    let month_lines = month::price_invoice_lines(
        prices.card,
        month,
        &account.usage(month),
        billing_terms,
        &mut prior.carry_over,
    )
    .map_err(|error| account.rating_error(&prices, &error))?;
    let month_lines = month_lines.into_iter().map(|line| (line.key.kind(), line));
    let lines =
        month_lines.chain(prior.take_adjustments(currency).into_iter().map(|line| (Kind::Adjustment, line)));
    let lines = lines.map(|(kind, line)| {
        let wire_line = line.to_wire(kind, currency);
        (line, wire_line)
    });
    let mut invoice = v1::Invoice {
        kind: v1::invoice::Kind::Invoice.into(),
        organisation: account.name().to_owned(),
        organisation_id: account.organisation_id,
        display_name: account.latest_organisation_version().display_name.clone(),
        issuer: prices.card.issuer().to_owned(),
        month: month.to_string(),
        rate_card: prices.name.to_owned(),
        rate_card_version: prices.version,
        cut: Some(account.ledger.applied_cut()),
        is_final,
        ..Default::default()
    };
    document::set_invoice_lines(&mut invoice, currency, lines.collect(), |tenant| {
        account.invoice_tenant(tenant)
    })?;
    Ok(invoice)
}

fn check_month_open(account: &BillingAccount, month: Month) -> Result<(), ApiError> {
    account.check_billable(month)?;
    let name = account.name();
    let message = match (account.invoice(month), account.last_billed_month()) {
        (Some(sealed_invoice), _) => {
            format!(
                "organisation {name} already has invoice {} for {month}; use a credit note to correct it",
                sealed_invoice.number
            )
        }
        (None, Some(last_billed)) if month < last_billed => {
            format!(
                "cannot seal {month} for organisation {name}: the organisation had nothing to bill in \
                 {month}, and is already billed through {last_billed}. Usage that arrives late is billed \
                 as an adjustment"
            )
        }
        _ => return Ok(()),
    };
    Err(ApiError::new(Reason::MonthSealed, message))
}

/// Checks that sealing `month` keeps the organisation's invoices in month order. A month with nothing to bill may be
/// skipped.
///
/// # Errors
/// MONTH_SEALED if `month` or a later month is already billed. MONTH_OPEN if an earlier month still needs an invoice.
pub fn check_sealable(ledger: &Ledger, organisation_id: u64, month: Month) -> Result<(), ApiError> {
    let account = BillingAccount::new(ledger, organisation_id)?;
    check_month_open(&account, month)?;
    let Some((earlier_month, rating_error)) =
        PriorMonthsBalance::compute_before(&account, month)?.uninvoiced_months.into_iter().next()
    else {
        return Ok(());
    };
    let error_detail = rating_error
        .map(|error| format!(", and that month cannot be priced ({})", error.message))
        .unwrap_or_default();
    let message = format!(
        "months must be sealed in order: organisation {} has no invoice for \
         {earlier_month}{error_detail}; seal that month first",
        account.name()
    );
    Err(ApiError::new(Reason::MonthOpen, message).with("month", earlier_month))
}

/// Returns the referenced invoice or credit note, or a draft if the month has no invoice.
///
/// # Errors
/// The document does not exist, or the month cannot be drafted.
pub fn find_invoice(
    ledger: &Ledger,
    invoice_ref: &v1::InvoiceRef,
    current_month: Month,
) -> Result<v1::Invoice, ApiError> {
    if !invoice_ref.number.is_empty() {
        return account::find_sealed_invoice(ledger, &invoice_ref.number).map(Arc::unwrap_or_clone);
    }
    if invoice_ref.organisation.is_empty() {
        return Err(ApiError::new(Reason::InvalidArgument, "specify an invoice number or an organisation"));
    }
    let (account, month) = resolve_invoice_ref(ledger, invoice_ref, current_month)?;
    account.invoice(month).cloned().map_or_else(|| draft_invoice_for_account(&account, month), Ok)
}

/// Returns the ID of the organisation that `invoice_ref` names, even if that organisation is deleted. The name is
/// resolved as in [`find_invoice`].
pub fn resolve_organisation_id(
    ledger: &Ledger,
    invoice_ref: &v1::InvoiceRef,
    current_month: Month,
) -> Option<u64> {
    resolve_invoice_ref(ledger, invoice_ref, current_month).ok().map(|(account, _)| account.organisation_id)
}

fn resolve_invoice_ref<'a>(
    ledger: &'a Ledger,
    invoice_ref: &v1::InvoiceRef,
    current_month: Month,
) -> Result<(BillingAccount<'a>, Month), ApiError> {
    let month = match invoice_ref.month.as_str() {
        "" => current_month,
        month => month
            .parse()
            .map_err(|error| ApiError::new(Reason::InvalidArgument, format!("month: {error}")))?,
    };
    Ok((BillingAccount::by_name(ledger, &invoice_ref.organisation, month)?, month))
}

/// Returns the months that still need an invoice, because they have a charge, a refund or usage that cannot be rated.
/// The result may include a month after `current_month`, because late usage for a billed month goes on the next
/// invoice.
pub fn unbilled_months(ledger: &Ledger, organisation_id: u64, current_month: Month) -> Vec<Month> {
    let Ok(account) = BillingAccount::new(ledger, organisation_id) else { return Vec::new() };
    let mut month = account.last_billed_month().map_or(account.first_month, Month::next);
    let (last_month, mut months) = (current_month.max(month), Vec::new());
    // Removing an organisation's rate card does not cancel what it owes.
    if account.latest_prices(month).is_err()
        && prior_months::unbilled_adjustment_totals(&account, month, |_| true)
            .is_ok_and(|owed| !owed.is_empty())
    {
        return vec![month];
    }
    while month <= last_month && account.check_billable(month).is_ok() && account.latest_prices(month).is_ok()
    {
        let has_cost = |invoice: v1::Invoice| {
            let lines = ParsedInvoiceLine::parse_all(&invoice).unwrap_or_default();
            let due_lines = lines.iter().filter(|line| month <= current_month || line.key.month() < month);
            due_lines.map(|line| line.amount()).sum::<Amount>() != Amount::ZERO
        };
        if draft_invoice_for_account(&account, month).map_or(true, has_cost) {
            months.push(month);
        }
        month = month.next();
    }
    months
}

/// Describes the unmet part of a spend commitment, which the organisation would owe if `month` were its last invoiced
/// month.
fn describe_unmet_spend_commitment(account: &BillingAccount, month: Month) -> Option<String> {
    if account.billing_terms(month) != BillingTerms::WithMinimumAndCommitments {
        return None;
    }
    let (card, carry_over) = (
        account.billed_prices(month).ok()?.card,
        PriorMonthsBalance::compute_before(account, month).ok()?.carry_over,
    );
    let commitment_shortfall = |billing_terms| {
        let invoice_lines = month::price_invoice_lines(
            card,
            month,
            &account.usage(month),
            billing_terms,
            &mut carry_over.clone(),
        )
        .ok()?;
        invoice_lines.into_iter().find_map(|line| match &line.key.item {
            ChargeItem::CommitmentShortfall(name) => Some((name.clone(), line.amount())),
            _ => None,
        })
    };
    let (name, amount) = commitment_shortfall(BillingTerms::FinalMonth)
        .filter(|_| commitment_shortfall(BillingTerms::WithMinimumAndCommitments).is_none())?;
    Some(format!("{} {} on commitment {name:?}", card.currency().format(amount), card.currency()))
}

/// Checks that an organisation can be deleted without leaving cost unbilled.
///
/// # Errors
/// MONTH_OPEN if some cost is unbilled. The message lists the steps that bill the remaining cost.
pub fn check_fully_billed(
    ledger: &Ledger,
    organisation_id: u64,
    current_month: Month,
) -> Result<(), ApiError> {
    let Ok(account) = BillingAccount::new(ledger, organisation_id) else { return Ok(()) };
    let name = account.name();
    if let Some(commitment) = describe_unmet_spend_commitment(&account, current_month) {
        let (last_month, timing) = match account.invoice(current_month) {
            Some(_) => (current_month.next(), "once that month has started"),
            None => {
                (current_month, "after the end of the last day (UTC) on which the organisation had tenants")
            }
        };
        let message = format!(
            "organisation {name} still owes {commitment}. Before you delete the organisation, remove its \
             tenants, and run `meridian invoice seal {name} --month {last_month} --early --final` \
             {timing}. If you force the deletion instead, nothing more is billed"
        );
        return Err(ApiError::new(Reason::MonthOpen, message));
    }
    let months_to_bill = unbilled_months(ledger, organisation_id, current_month);
    let Some(last_month) = months_to_bill.last() else { return Ok(()) };
    let remedy_steps = if *last_month > current_month {
        format!(
            "The cost was recorded after {current_month} was sealed. Before you delete the organisation, \
             remove its tenants now, and seal {last_month} with --early once that month has started"
        )
    } else {
        format!(
            "Remove the organisation's tenants and wait until the end of the day of their removal (UTC). \
             Then seal {} (the current month needs --early) and delete the organisation",
            listed(&months_to_bill)
        )
    };
    let message = format!(
        "organisation {name} has unbilled cost. {remedy_steps}. If you force the deletion instead, the cost is \
         never billed"
    );
    Err(ApiError::new(Reason::MonthOpen, message))
}
