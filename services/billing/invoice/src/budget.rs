//! Computes a budget's spending to date and its forecast for the month.

use meridian_ledger::Books;
use meridian_rating::{Amount, Currency, Day, Decimal, Month, parse_amount, scaled};
use meridian_types::Timestamp;
use meridian_wire::{ApiError, v1};

use crate::account::{Account, Used};
use crate::line::Line;
use crate::month;
use crate::past::Past;

/// Alert thresholds, in percent, for a budget that specifies none.
const THRESHOLDS: [u32; 2] = [80, 100];
/// A forecast needs at least one day of usage.
const FORECAST_NEEDS_MS: u64 = 86_400_000;

/// Returns a budget's status for the current month, sealed or not, net of credit notes. Adjustments for other months
/// are excluded. If the month cannot be rated, no spending is reported.
pub fn standing(
    books: &Books,
    organisation_id: u64,
    budget: &v1::Budget,
    now: Timestamp,
) -> v1::BudgetStanding {
    let mut standing = v1::BudgetStanding {
        budget: Some(budget.clone()),
        month: Month::of(now).to_string(),
        ..Default::default()
    };
    if let Ok((currency, spent, forecast)) = spending(books, organisation_id, budget, now) {
        standing.currency = currency.to_string();
        standing.spent = currency.write(spent);
        standing.forecast = forecast.map(|forecast| currency.write(forecast)).unwrap_or_default();
        standing.reached = reached(budget, &standing.spent).unwrap_or(0);
    }
    standing
}

fn reached(budget: &v1::Budget, spent: &str) -> Option<u32> {
    let (amount, spent) = (parse_amount(&budget.amount).ok()?, parse_amount(spent).ok()?);
    let thresholds = if budget.thresholds.is_empty() { &THRESHOLDS } else { &budget.thresholds[..] };
    let is_reached = |threshold: &u32| {
        let limit = amount.checked_mul(Decimal::new((*threshold).into(), 2));
        limit.is_some_and(|limit| spent >= limit)
    };
    thresholds.iter().copied().filter(is_reached).max()
}

fn spending(
    books: &Books,
    id: u64,
    budget: &v1::Budget,
    now: Timestamp,
) -> Result<(Currency, Amount, Option<Amount>), ApiError> {
    let (account, month) = (Account::new(books, id)?, Month::of(now));
    let (prices, carried) = (account.billed_prices(month)?, Past::before(&account, month)?.carried);
    let mut notes = Vec::new();
    for note in account.credit_notes().filter(|note| note.month == month.to_string()) {
        notes.extend(Line::read_all(note)?.into_iter().filter(|line| line.subject.month() == month));
    }
    let cost = |used: &[Used]| {
        let lines = month::lines(prices.card, month, used, account.terms(month), &mut carried.clone())
            .map_err(|error| account.unrated(&prices, &error))?;
        let counts = |tenant| {
            budget.labels.is_empty() || {
                let labels = account.describe(tenant).labels;
                budget.labels.iter().all(|(key, value)| labels.get(key) == Some(value))
            }
        };
        let shares = lines.iter().chain(&notes).flat_map(|line| &line.shares);
        Ok::<Amount, ApiError>(
            shares.filter(|(tenant, _)| counts(**tenant)).map(|(_, share)| share.amount).sum(),
        )
    };
    let mut used = account.used(month);
    let spent = cost(&used)?;

    // Extrapolate usage rather than cost, because a minimum, an allowance or a credit applies only once.
    let passed = now.0.saturating_sub(month.start().max(account.since()).0);
    if passed < FORECAST_NEEDS_MS {
        return Ok((prices.card.currency(), spent, None));
    }
    let to_come: Vec<Day> = month.days().filter(|day| now < day.end() && prices.card.covers(*day)).collect();
    for one in used.iter_mut().filter(|one| account.has(one.tenant, month.last_day())) {
        let so_far = one.total();
        for day in &to_come {
            let more = scaled(so_far, (day.end().0 - now.max(day.start()).0).into(), passed.into());
            one.by_day[day.index()] = one.by_day[day.index()].saturating_add(more);
        }
    }
    Ok((prices.card.currency(), spent, Some(cost(&used).unwrap_or(spent))))
}
