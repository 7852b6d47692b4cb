//! Computes a budget's spending to date and its forecast for the month.

use meridian_ledger::Ledger;
use meridian_rating::{Amount, Currency, Day, Decimal, Month, parse_amount, scale_by_ratio};
use meridian_types::Timestamp;
use meridian_wire::{ApiError, v1};

use crate::account::{BillingAccount, TenantUsage};
use crate::line::ParsedInvoiceLine;
use crate::month;
use crate::prior_months::PriorMonthsBalance;

/// Alert thresholds, in percent, for a budget that specifies none.
const DEFAULT_ALERT_PERCENTAGES: [u32; 2] = [80, 100];
/// A forecast needs at least one day of usage.
const MIN_FORECAST_HISTORY_MS: u64 = 86_400_000;

/// Returns the spending against a budget in the current month, whether or not the month is sealed. Credit notes are
/// deducted, and adjustments for other months are excluded. If the month's usage cannot be priced, no spending is
/// reported.
pub fn budget_status(
    ledger: &Ledger,
    organisation_id: u64,
    budget: &v1::Budget,
    now: Timestamp,
) -> v1::BudgetStanding {
    let mut status = v1::BudgetStanding {
        budget: Some(budget.clone()),
        month: Month::of(now).to_string(),
        ..Default::default()
    };
    if let Ok((currency, spent_amount, forecast)) = spend_and_forecast(ledger, organisation_id, budget, now) {
        status.currency = currency.to_string();
        status.spent = currency.format(spent_amount);
        status.forecast = forecast.map(|forecast| currency.format(forecast)).unwrap_or_default();
        status.reached = highest_threshold_reached(budget, &status.spent).unwrap_or(0);
    }
    status
}

fn highest_threshold_reached(budget: &v1::Budget, spent_amount: &str) -> Option<u32> {
    let (amount, spent_amount) = (parse_amount(&budget.amount).ok()?, parse_amount(spent_amount).ok()?);
    let thresholds =
        if budget.thresholds.is_empty() { &DEFAULT_ALERT_PERCENTAGES } else { &budget.thresholds[..] };
    let is_threshold_reached = |threshold: &u32| {
        let threshold_amount = amount.checked_mul(Decimal::new((*threshold).into(), 2));
        threshold_amount.is_some_and(|threshold_amount| spent_amount >= threshold_amount)
    };
    thresholds.iter().copied().filter(is_threshold_reached).max()
}

fn spend_and_forecast(
    ledger: &Ledger,
    organisation_id: u64,
    budget: &v1::Budget,
    now: Timestamp,
) -> Result<(Currency, Amount, Option<Amount>), ApiError> {
    let (account, month) = (BillingAccount::new(ledger, organisation_id)?, Month::of(now));
    let (prices, carry_over) =
        (account.billed_prices(month)?, PriorMonthsBalance::compute_before(&account, month)?.carry_over);
    let mut credit_note_lines = Vec::new();
    for note in account.credit_notes().filter(|note| note.month == month.to_string()) {
        credit_note_lines
            .extend(ParsedInvoiceLine::parse_all(note)?.into_iter().filter(|line| line.key.month() == month));
    }
    let compute_cost = |usage: &[TenantUsage]| {
        let lines = month::price_invoice_lines(
            prices.card,
            month,
            usage,
            account.billing_terms(month),
            &mut carry_over.clone(),
        )
        .map_err(|error| account.rating_error(&prices, &error))?;
        let matches_labels = |tenant| {
            budget.labels.is_empty() || {
                let labels = account.invoice_tenant(tenant).labels;
                budget.labels.iter().all(|(key, value)| labels.get(key) == Some(value))
            }
        };
        let tenant_shares = lines.iter().chain(&credit_note_lines).flat_map(|line| &line.tenant_shares);
        Ok::<Amount, ApiError>(
            tenant_shares.filter(|(tenant, _)| matches_labels(**tenant)).map(|(_, share)| share.amount).sum(),
        )
    };
    let mut usage = account.usage(month);
    let spent_amount = compute_cost(&usage)?;

    // Extrapolate usage rather than cost. Cost is not proportional to usage, because a minimum charge, a free
    // allowance or a credit applies only once.
    let elapsed_ms = now.0.saturating_sub(month.start().max(account.metered_since()).0);
    if elapsed_ms < MIN_FORECAST_HISTORY_MS {
        return Ok((prices.card.currency(), spent_amount, None));
    }
    let remaining_days: Vec<Day> =
        month.days().filter(|day| now < day.end() && prices.card.has_period_for(*day)).collect();
    for entry in usage.iter_mut().filter(|entry| account.owns_tenant_on(entry.tenant, month.last_day())) {
        let total_to_date = entry.total_quantity();
        for day in &remaining_days {
            let projected_quantity = scale_by_ratio(
                total_to_date,
                (day.end().0 - now.max(day.start()).0).into(),
                elapsed_ms.into(),
            );
            entry.daily_quantities[day.index_in_month()] =
                entry.daily_quantities[day.index_in_month()].saturating_add(projected_quantity);
        }
    }
    Ok((prices.card.currency(), spent_amount, Some(compute_cost(&usage).unwrap_or(spent_amount))))
}
