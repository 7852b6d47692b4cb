//! The `invoices` reconciliation check, which compares a month's logged usage with what was invoiced for it.

use std::collections::BTreeMap;

use meridian_ledger::Books;
use meridian_rating::{Carried, Counted, Meter, Month};
use meridian_types::{TenantId, listed};
use meridian_wire::{ApiError, v1};

use crate::account::{Account, sum};
use crate::document::digest;
use crate::line::Line;
use crate::month;
use crate::past::{self, Past};

const CHECK: &str = "invoices";
/// The maximum number of differences in a response.
const DIFFERENCES: usize = 1_000;

/// A quantity according to the usage log, and according to invoices.
type Sides = (i128, i128);

fn difference(tenant: String, message: String, alarm: bool) -> v1::UsageDifference {
    v1::UsageDifference { check: CHECK.to_owned(), tenant, message, alarm, ..Default::default() }
}

/// Adds per-meter sums and any differences to `response`, covering the organisations that have a rate card. An open
/// month is compared with its draft. A difference is an alarm if no later invoice will correct it automatically.
pub fn reconcile(books: &Books, month: Month, answer: &mut v1::GetReconciliationResponse) {
    let (mut sums, found) = (BTreeMap::new(), &mut answer.differences);
    for account in Account::all(books).filter(|account| account.was_there(month)) {
        let documents = account.invoice(month).into_iter().chain(account.credit_notes());
        for changed in documents.filter(|one| one.month == month.to_string() && digest(one) != one.digest) {
            let message = format!(
                "{0} has changed since it was sealed; run `meridian invoice replay {0}` to see the differences",
                changed.number
            );
            found.push(difference(String::new(), message, true));
        }
        if let Err(error) = compare(&account, month, &mut sums, found) {
            let message = format!("{} cannot be billed for {month}: {}", account.name(), error.message);
            found.push(difference(String::new(), message, !account.is_deleted()));
        }
    }
    found.extend(books.tenants().into_iter().filter_map(|tenant| unowned(books, tenant, month)));
    if found.len() > DIFFERENCES {
        found.sort_by_key(|one| !one.alarm);
        found.truncate(DIFFERENCES);
    }
    answer.sums.extend(sums.into_iter().map(|(meter, (log, billed)): (Meter, Sides)| v1::ReconciledSum {
        check: CHECK.to_owned(),
        place: meter.to_string(),
        left_name: "log".to_owned(),
        left: log.to_string(),
        right_name: "invoices".to_owned(),
        right: billed.to_string(),
    }));
}

fn compare(
    account: &Account,
    month: Month,
    sums: &mut BTreeMap<Meter, Sides>,
    found: &mut Vec<v1::UsageDifference>,
) -> Result<(), ApiError> {
    let (used, last_billed) = (account.used(month), account.last_billed().filter(|last| month <= *last));
    let lines: Result<Vec<Line>, ApiError> = match last_billed {
        Some(_) => past::billed(account)
            .map(|mut all| all.remove(&month).unwrap_or_default().into_values().collect()),
        None if account.card_name(month).is_none() => return Ok(()),
        None => account.prices(month).and_then(|prices| {
            let lines =
                month::lines(prices.card, month, &used, account.terms(month), &mut Carried::default());
            lines.map_err(|error| account.unrated(&prices, &error))
        }),
    };
    let mut sides: BTreeMap<(TenantId, Meter), Sides> = BTreeMap::new();
    let mut add = |tenant, meter, log: i128, billed: i128| {
        for sum in [sides.entry((tenant, meter)).or_default(), sums.entry(meter).or_default()] {
            *sum = (sum.0.saturating_add(log), sum.1.saturating_add(billed));
        }
    };
    used.iter().for_each(|one| add(one.tenant, one.meter, one.total().try_into().unwrap_or(i128::MAX), 0));
    for line in lines? {
        let Some(meter) = line.subject.meter() else { continue };
        line.shares.iter().for_each(|(tenant, share)| add(*tenant, meter, 0, share.counted));
    }
    sides.retain(|_, (log, billed)| log != billed);
    if sides.is_empty() {
        return Ok(());
    }

    let (alarm, follows) = match last_billed {
        None => (true, "the draft invoice is wrong: do not seal it, and report this as a bug".to_owned()),
        Some(_) if account.is_deleted() => {
            (false, "the organisation was deleted, so the difference will not be adjusted".to_owned())
        }
        Some(last) => {
            let next = account.prices(last.next()).ok().map(|prices| prices.card.currency());
            let mut due = Past::before(account, last.next())?.adjustments.into_iter();
            match due.find(|(currency, line)| line.subject.month() == month && Some(*currency) != next) {
                Some((currency, _)) => (
                    true,
                    format!(
                        "the difference will be adjusted once the organisation has a rate card in {currency} again"
                    ),
                ),
                None => (false, "the difference will be an adjustment on the next invoice".to_owned()),
            }
        }
    };
    for ((tenant, meter), (log, billed)) in sides {
        let (unit, name) = (meter.unit(), account.name());
        let message = format!(
            "{meter} usage in {month} differs: the log has {log} {unit}, but the invoices of {name} have \
             {billed}; {follows}"
        );
        found.push(difference(account.books.facts().tenant_label(tenant), message, alarm));
    }
    Ok(())
}

fn unowned(books: &Books, tenant: TenantId, month: Month) -> Option<v1::UsageDifference> {
    let days: Vec<_> = month.days().filter(|day| books.facts().owner(tenant, *day).is_none()).collect();
    let mut used: BTreeMap<Meter, Counted> = BTreeMap::new();
    for row in if days.is_empty() { Vec::new() } else { books.days(tenant, month) } {
        let counted = used.entry(row.meter).or_default();
        *counted = sum(days.iter().map(|day| row.days[day.index()]).chain([*counted]));
    }
    used.retain(|_, counted| *counted > 0);
    let told = listed(used.iter().map(|(meter, counted)| format!("{meter} {}", meter.human(*counted))));
    let message = format!(
        "the tenant belonged to no organisation on some days of {month}, so this usage is not billed: {told}"
    );
    (!used.is_empty()).then(|| difference(books.facts().tenant_label(tenant), message, false))
}
