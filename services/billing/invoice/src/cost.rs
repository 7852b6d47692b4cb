//! Breaks down a month's cost by a dimension or label. The rows of every breakdown sum to the same total, to the cent.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use meridian_ledger::Books;
use meridian_rating::{Amount, Card, Counted, Currency, Day, Month, split};
use meridian_types::{TenantId, Timestamp, listed};
use meridian_wire::{ApiError, Reason, v1};

use crate::account::Account;
use crate::credit_note::lines_left;
use crate::draft;
use crate::line::{Line, Subject, field};
use crate::paging::Page;
use crate::past;

const DIMENSIONS: &str = "organisation, tenant, stream, region, principal, meter, day";

/// Maximum number of labels listed in an error, and of organisations listed as omitted.
const NAMED: usize = 100;

#[derive(Clone, Copy, PartialEq, Eq)]
enum By<'a> {
    Organisation,
    Tenant,
    Meter,
    Label(&'a str),
    /// Invoices do not record this dimension or the following ones, so a tenant's share of a line is split by its
    /// usage.
    Stream,
    Region,
    Principal,
    Day,
}

impl<'a> By<'a> {
    fn parse(text: &'a str) -> Self {
        match text {
            "" | "organisation" | "organization" => Self::Organisation,
            "tenant" => Self::Tenant,
            "meter" => Self::Meter,
            "stream" => Self::Stream,
            "region" => Self::Region,
            "principal" => Self::Principal,
            "day" => Self::Day,
            // The prefix lets a label have the same name as a built-in dimension.
            key => Self::Label(key.strip_prefix("label:").unwrap_or(key)),
        }
    }
}

type Rows = BTreeMap<(Currency, String), Amount>;

/// Returns a month's cost for the organisations that `is_visible` allows: their sealed invoices net of credit notes, or
/// their drafts.
///
/// # Errors
/// The requested organisation does not exist, or no organisation or tenant has the label.
pub fn cost(
    books: &Books,
    request: &v1::GetCostRequest,
    month: Month,
    sees: &dyn Fn(u64) -> bool,
) -> Result<v1::GetCostResponse, ApiError> {
    let (by, page) = (By::parse(&request.by), Page::new(request.page_size, &request.page_token)?);
    let is_asked =
        |account: &Account| sees(account.id) && ["", account.name()].contains(&request.organisation.as_str());
    let accounts: Vec<Account> = Account::all(books).filter(is_asked).collect();
    if accounts.is_empty() && !request.organisation.is_empty() {
        return Err(Account::unknown(&request.organisation));
    }

    let mut answer = v1::GetCostResponse { month: month.to_string(), ..Default::default() };
    let (mut rows, mut keys) = (Rows::new(), BTreeSet::from(["project".to_owned()]));
    let (mut sealed, mut open, mut left_out) = (false, false, Vec::new());
    for account in accounts.iter().filter(|account| account.was_there(month)) {
        left_out.extend(came_later(account, month));
        let drafted;
        let invoice = match account.invoice(month) {
            Some(invoice) => invoice,
            None if Some(month) < account.last_billed() => continue,
            None => match draft::of(account, month) {
                Ok(draft) => {
                    drafted = draft;
                    &drafted
                }
                Err(error) => {
                    left_out.push(format!("{}: {}", account.name(), error.message));
                    continue;
                }
            },
        };
        *(if invoice.number.is_empty() { &mut open } else { &mut sealed }) = true;
        add(&mut rows, account, invoice, by, last_day(invoice, month))?;
        if let By::Label(_) = by {
            keys.extend(invoice.tenants.iter().flat_map(|tenant| tenant.labels.keys().cloned()));
        }
    }
    if let By::Label(key) = by {
        keys.extend(accounts.iter().flat_map(Account::label_keys).cloned());
        if !keys.contains(key) {
            let labels = listed(keys.iter().take(NAMED));
            let wrong = if key.contains(',') {
                format!("cannot group by more than one dimension ({key:?})")
            } else {
                format!("no organisation or tenant has the label {key:?}")
            };
            let message = format!("{wrong}; group cost by one of {DIMENSIONS}, or by a label: {labels}");
            return Err(ApiError::new(Reason::InvalidArgument, message));
        }
    }

    let mut totals: BTreeMap<Currency, Amount> = BTreeMap::new();
    rows.iter().for_each(|((currency, _), amount)| *totals.entry(*currency).or_default() += *amount);
    answer.totals =
        totals.into_iter().map(|(currency, total)| (currency.to_string(), currency.write(total))).collect();
    let mut rows = Vec::from_iter(rows);
    rows.retain(|((_, key), amount)| !key.is_empty() || *amount != Amount::ZERO);
    if by != By::Day {
        rows.sort_by_key(|((currency, _), amount)| (*currency, Reverse(*amount)));
    }
    answer.next_page_token = page.next_token(rows.len());
    let row = |((currency, key), amount): ((Currency, String), Amount)| v1::CostRow {
        key,
        currency: currency.to_string(),
        amount: currency.write(amount),
    };
    answer.rows = rows.into_iter().take(page.0.end).skip(page.0.start).map(row).collect();
    answer.sealed = sealed && !open;
    if left_out.len() > NAMED {
        let more = left_out.split_off(NAMED).len();
        left_out.push(format!("and {more} more; specify an organisation to see the reason"));
    }
    answer.left_out = left_out;
    Ok(answer)
}

/// Describes the cost recorded for a month after it was sealed. Such an adjustment counts towards the month that bills
/// it.
fn came_later(account: &Account, month: Month) -> Vec<String> {
    let (name, mut told) = (account.name(), Vec::new());
    let Some(last) = account.last_billed().filter(|last| month <= *last) else { return told };
    let mut tell = |currency: Currency, amount: Amount, place: &str| {
        if amount != Amount::ZERO {
            let amount = currency.write(amount);
            told.push(format!("{name}: {amount} {currency} of late usage for sealed month {month} {place}"));
        }
    };
    for later in account.invoices().filter(|invoice| invoice.month > month.to_string()) {
        let (Ok(currency), Ok(lines)) = (field(&later.currency), Line::read_all(later)) else { continue };
        let amount = lines.iter().filter(|line| line.subject.month() == month).map(Line::amount).sum();
        tell(currency, amount, &format!("is billed on {} for {}", later.number, later.month));
    }
    let place =
        if account.is_deleted() { "will never be billed" } else { "will be billed on the next invoice" };
    match past::owed(account, last.next(), |of| of == month) {
        Ok(owed) => owed.into_iter().for_each(|(currency, amount)| tell(currency, amount, place)),
        Err(error) => told
            .push(format!("{name}: cannot price the late usage for sealed month {month}: {}", error.message)),
    }
    told
}

/// The last day whose usage an invoice can have billed.
fn last_day(invoice: &v1::Invoice, month: Month) -> Day {
    if invoice.early { Day::of(Timestamp(invoice.sealed_at_ms)) } else { month.last_day() }
}

fn add(
    rows: &mut Rows,
    account: &Account,
    document: &v1::Invoice,
    by: By,
    last: Day,
) -> Result<(), ApiError> {
    let (currency, month): (Currency, Month) = (field(&document.currency)?, field(&document.month)?);
    let mut book = |key: &str, amount| *rows.entry((currency, key.to_owned())).or_default() += amount;
    // Subtract credit notes before splitting, so that a fully credited line leaves no rounding remainder in any row.
    let lines = lines_left(account, document)?;
    if by == By::Organisation {
        book(&document.organisation, lines.iter().map(Line::amount).sum());
        return Ok(());
    }
    // Ensures that the currency has a total even if the invoice has no lines.
    book("", Amount::ZERO);
    let tenants: BTreeMap<u32, _> = document.tenants.iter().map(|tenant| (tenant.id, tenant)).collect();
    for Line { subject, shares, .. } in lines {
        // An adjustment belongs to no day of this month.
        let is_split = subject.meter().is_some() && (by != By::Day || subject.month() == month);
        let prices = account.billed_prices(subject.month()).ok().filter(|_| is_split);
        for (id, share) in shares {
            let tenant = tenants.get(&id.0);
            match by {
                By::Organisation | By::Tenant => book(tenant.map_or("", |tenant| &tenant.name), share.amount),
                By::Meter => book(subject.meter().map_or("", |meter| meter.as_str()), share.amount),
                By::Label(key) => {
                    book(
                        tenant.and_then(|tenant| tenant.labels.get(key)).map_or("", String::as_str),
                        share.amount,
                    );
                }
                By::Stream | By::Region | By::Principal | By::Day => {
                    let used =
                        prices.as_ref().map(|prices| weights(account, id, &subject, prices.card, by, last));
                    let used =
                        used.filter(|used| !used.is_empty()).unwrap_or_else(|| [(String::new(), 1)].into());
                    let parts = split(share.amount, &Vec::from_iter(used.values().copied()));
                    used.keys().zip(parts).for_each(|(key, part)| book(key, part));
                }
            }
        }
    }
    Ok(())
}

/// Returns a tenant's usage on a line, by group key. Usage by stream and principal is recorded per month, so it covers
/// the whole month.
fn weights(
    account: &Account,
    tenant: TenantId,
    subject: &Subject,
    card: &Card,
    by: By,
    last: Day,
) -> BTreeMap<String, Counted> {
    let mut weights: BTreeMap<String, Counted> = BTreeMap::new();
    let mut add = |key: String, counted: Counted| {
        let sum = weights.entry(key).or_default();
        *sum = sum.saturating_add(counted);
    };
    if let By::Stream | By::Principal = by {
        let (facts, month) = (account.books.facts(), subject.month());
        // The monthly detail would include days on which the tenant belonged to another organisation, or to none.
        let daily = account.books.days(tenant, month);
        let is_used = |day: &Day| daily.iter().any(|row| row.days[day.index()] > 0);
        if month.days().filter(is_used).any(|day| !account.has(tenant, day)) {
            return weights;
        }
        for one in account.books.detail(tenant, month) {
            if subject.takes(one.meter, facts.region_name(one.region).unwrap_or_default(), card) {
                let stream =
                    |stream| format!("{}/{}", facts.tenant_label(tenant), facts.stream_label(stream));
                let key =
                    if by == By::Stream { one.stream.map(stream) } else { one.principal.map(str::to_owned) };
                add(key.unwrap_or_default(), one.counted);
            }
        }
    } else {
        for one in
            account.used_by(tenant, subject.month()).filter(|one| subject.takes(one.meter, &one.region, card))
        {
            for (day, counted) in one.days().filter(|(day, _)| subject.has(*day) && *day <= last) {
                add(if by == By::Day { day.to_string() } else { one.region.clone() }, counted);
            }
        }
    }
    weights
}
