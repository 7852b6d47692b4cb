//! Checks that invoices match the recorded usage, by comparing a month's usage in the ledger with the usage invoiced
//! for that month. This is the `invoices` check of reconciliation.

use std::collections::BTreeMap;

use meridian_ledger::Ledger;
use meridian_rating::{BillingCarryOver, Meter, Month, UsageQuantity};
use meridian_types::{TenantId, listed};
use meridian_wire::{ApiError, v1};

use crate::account::{BillingAccount, saturating_sum};
use crate::document::invoice_digest;
use crate::line::ParsedInvoiceLine;
use crate::month;
use crate::prior_months::{self, PriorMonthsBalance};

const INVOICE_RECONCILIATION_NAME: &str = "invoices";
/// The maximum number of differences in a response.
const MAX_REPORTED_DIFFERENCES: usize = 1_000;

/// Two values of one usage quantity: the first according to the usage log, and the second according to the invoices.
type LoggedAndBilledQuantities = (i128, i128);

fn usage_difference(tenant: String, message: String, alarm: bool) -> v1::UsageDifference {
    v1::UsageDifference {
        check: INVOICE_RECONCILIATION_NAME.to_owned(),
        tenant,
        message,
        alarm,
        ..Default::default()
    }
}

/// Compares a month's logged usage with its invoices, or with the draft invoices if the month is not sealed. Only
/// organisations with a rate card are compared.
///
/// Adds the totals per meter and any discrepancies to `response`. A discrepancy is marked as an alarm if no later
/// invoice will correct it automatically.
pub fn reconcile_usage_with_invoices(
    ledger: &Ledger,
    month: Month,
    response: &mut v1::GetReconciliationResponse,
) {
    let (mut totals_by_meter, differences) = (BTreeMap::new(), &mut response.differences);
    for account in BillingAccount::all_accounts(ledger).filter(|account| account.existed_in(month)) {
        let documents = account.invoice(month).into_iter().chain(account.credit_notes());
        for modified_invoice in documents
            .filter(|entry| entry.month == month.to_string() && invoice_digest(entry) != entry.digest)
        {
            let message = format!(
                "invoice {0} has changed since it was sealed; run `meridian invoice replay {0}` to see \
                 the differences",
                modified_invoice.number
            );
            differences.push(usage_difference(String::new(), message, true));
        }
        if let Err(error) = compare_with_invoices(&account, month, &mut totals_by_meter, differences) {
            let message =
                format!("cannot bill organisation {} for {month}: {}", account.name(), error.message);
            differences.push(usage_difference(String::new(), message, !account.is_deleted()));
        }
    }
    differences.extend(
        ledger
            .tenants()
            .into_iter()
            .filter_map(|tenant| find_usage_without_organisation(ledger, tenant, month)),
    );
    if differences.len() > MAX_REPORTED_DIFFERENCES {
        differences.sort_by_key(|entry| !entry.alarm);
        differences.truncate(MAX_REPORTED_DIFFERENCES);
    }
    response.sums.extend(totals_by_meter.into_iter().map(
        |(meter, (logged_quantity, billed_quantity)): (Meter, LoggedAndBilledQuantities)| v1::ReconciledSum {
            check: INVOICE_RECONCILIATION_NAME.to_owned(),
            place: meter.to_string(),
            left_name: "log".to_owned(),
            left: logged_quantity.to_string(),
            right_name: "invoices".to_owned(),
            right: billed_quantity.to_string(),
        },
    ));
}

fn compare_with_invoices(
    account: &BillingAccount,
    month: Month,
    totals_by_meter: &mut BTreeMap<Meter, LoggedAndBilledQuantities>,
    differences: &mut Vec<v1::UsageDifference>,
) -> Result<(), ApiError> {
    let (usage_totals, last_billed) =
        (account.usage(month), account.last_billed_month().filter(|last_month| month <= *last_month));
    let lines: Result<Vec<ParsedInvoiceLine>, ApiError> = match last_billed {
        Some(_) => prior_months::billed_lines(account).map(|mut lines_by_month| {
            lines_by_month.remove(&month).unwrap_or_default().into_values().collect()
        }),
        None if account.rate_card_for_month(month).is_none() => return Ok(()),
        None => account.latest_prices(month).and_then(|prices| {
            let lines = month::price_invoice_lines(
                prices.card,
                month,
                &usage_totals,
                account.billing_terms(month),
                &mut BillingCarryOver::default(),
            );
            lines.map_err(|error| account.rating_error(&prices, &error))
        }),
    };
    let mut totals: BTreeMap<(TenantId, Meter), LoggedAndBilledQuantities> = BTreeMap::new();
    let mut add_to_totals = |tenant, meter, logged_quantity: i128, billed_quantity: i128| {
        for sum in [totals.entry((tenant, meter)).or_default(), totals_by_meter.entry(meter).or_default()] {
            *sum = (sum.0.saturating_add(logged_quantity), sum.1.saturating_add(billed_quantity));
        }
    };
    usage_totals.iter().for_each(|usage| {
        add_to_totals(usage.tenant, usage.meter, usage.total_quantity().try_into().unwrap_or(i128::MAX), 0)
    });
    for line in lines? {
        let Some(meter) = line.key.meter() else { continue };
        line.tenant_shares
            .iter()
            .for_each(|(tenant, share)| add_to_totals(*tenant, meter, 0, share.quantity_in_meter_units));
    }
    totals.retain(|_, (logged_quantity, billed_quantity)| logged_quantity != billed_quantity);
    if totals.is_empty() {
        return Ok(());
    }

    let (alarm, consequence) = match last_billed {
        None => (true, "the draft invoice is wrong: do not seal it, and report this as a bug".to_owned()),
        Some(_) if account.is_deleted() => (
            false,
            "the organisation was deleted, so no later invoice will correct the billed quantity".to_owned(),
        ),
        Some(last_month) => {
            let next_currency =
                account.latest_prices(last_month.next()).ok().map(|prices| prices.card.currency());
            let mut due_adjustments =
                PriorMonthsBalance::compute_before(account, last_month.next())?.adjustments.into_iter();
            match due_adjustments
                .find(|(currency, line)| line.key.month() == month && Some(*currency) != next_currency)
            {
                Some((currency, _)) => (
                    true,
                    format!(
                        "an adjustment will correct the billed quantity once the organisation has a rate \
                         card in {currency} again"
                    ),
                ),
                None => {
                    (false, "an adjustment on the next invoice will correct the billed quantity".to_owned())
                }
            }
        }
    };
    for ((tenant, meter), (logged_quantity, billed_quantity)) in totals {
        let (unit, name) = (meter.unit_name(), account.name());
        let message = format!(
            "{meter} usage in {month} differs: {logged_quantity} {unit} were metered, but the invoices of \
             organisation {name} show {billed_quantity}; {consequence}"
        );
        differences.push(usage_difference(
            account.ledger.billing_history().tenant_display_name(tenant),
            message,
            alarm,
        ));
    }
    Ok(())
}

fn find_usage_without_organisation(
    ledger: &Ledger,
    tenant: TenantId,
    month: Month,
) -> Option<v1::UsageDifference> {
    let unowned_days: Vec<_> =
        month.days().filter(|day| ledger.billing_history().billing_owner(tenant, *day).is_none()).collect();
    let mut usage_totals: BTreeMap<Meter, UsageQuantity> = BTreeMap::new();
    for row in if unowned_days.is_empty() { Vec::new() } else { ledger.daily_usage(tenant, month) } {
        let meter_total = usage_totals.entry(row.meter).or_default();
        *meter_total = saturating_sum(
            unowned_days.iter().map(|day| row.daily_quantities[day.index_in_month()]).chain([*meter_total]),
        );
    }
    usage_totals.retain(|_, meter_total| *meter_total > 0);
    let usage_summary = listed(
        usage_totals
            .iter()
            .map(|(meter, meter_total)| format!("{meter} {}", meter.format_human(*meter_total))),
    );
    let message = format!(
        "some of the tenant's usage is not billed, because the tenant belonged to no organisation on \
         some days of {month}. Unbilled usage: {usage_summary}"
    );
    (!usage_totals.is_empty())
        .then(|| usage_difference(ledger.billing_history().tenant_display_name(tenant), message, false))
}
