//! Drafts an organisation's invoice for a month, and checks whether that month can be sealed next.

use meridian_ledger::Books;
use meridian_rating::{Amount, Item, Month, Terms};
use meridian_types::listed;
use meridian_wire::v1::invoice_line::Kind;
use meridian_wire::{ApiError, Reason, v1};

use crate::account::{self, Account};
use crate::line::Line;
use crate::past::{self, Past};
use crate::{document, month};

/// Returns the invoice as it would be sealed now: the month's lines, then adjustments for billed months.
///
/// # Errors
/// The organisation did not exist in that month, has no rate card that prices its usage, or has already been billed for
/// the month.
pub fn draft(books: &Books, organisation_id: u64, month: Month) -> Result<v1::Invoice, ApiError> {
    of(&Account::new(books, organisation_id)?, month)
}

/// The draft of an organisation's last invoice. It also bills the shortfall of a commitment that ends in a later month.
///
/// # Errors
/// As [`draft`].
pub fn final_draft(books: &Books, organisation_id: u64, month: Month) -> Result<v1::Invoice, ApiError> {
    compute(&Account::new(books, organisation_id)?, month, true)
}

pub(crate) fn of(account: &Account, month: Month) -> Result<v1::Invoice, ApiError> {
    compute(account, month, false)
}

fn compute(account: &Account, month: Month, is_final: bool) -> Result<v1::Invoice, ApiError> {
    check_open(account, month)?;
    let terms = match account.terms(month) {
        Terms::All if is_final => Terms::Final,
        terms => terms,
    };
    let prices = account.prices(month)?;
    let (currency, mut past) = (prices.card.currency(), Past::before(account, month)?);
    let own = month::lines(prices.card, month, &account.used(month), terms, &mut past.carried)
        .map_err(|error| account.unrated(&prices, &error))?;
    let own = own.into_iter().map(|line| (line.subject.kind(), line));
    let lines = own.chain(past.take(currency).into_iter().map(|line| (Kind::Adjustment, line)));
    let lines = lines.map(|(kind, line)| {
        let written = line.write(kind, currency);
        (line, written)
    });
    let mut invoice = v1::Invoice {
        kind: v1::invoice::Kind::Invoice.into(),
        organisation: account.name().to_owned(),
        organisation_id: account.id,
        display_name: account.newest().display_name.clone(),
        issuer: prices.card.issuer().to_owned(),
        month: month.to_string(),
        rate_card: prices.name.to_owned(),
        rate_card_version: prices.version,
        cut: Some(account.books.cut()),
        is_final,
        ..Default::default()
    };
    document::fill(&mut invoice, currency, lines.collect(), |tenant| account.describe(tenant))?;
    Ok(invoice)
}

fn check_open(account: &Account, month: Month) -> Result<(), ApiError> {
    account.check_has(month)?;
    let name = account.name();
    let message = match (account.invoice(month), account.last_billed()) {
        (Some(sealed), _) => {
            format!(
                "{name} already has invoice {} for {month}; use a credit note to correct it",
                sealed.number
            )
        }
        (None, Some(last)) if month < last => {
            format!(
                "cannot seal {month} for {name}: the month had nothing to bill, and the organisation is \
                 already billed through {last}. Late usage is billed as an adjustment"
            )
        }
        _ => return Ok(()),
    };
    Err(ApiError::new(Reason::MonthSealed, message))
}

/// Checks that sealing `month` keeps the organisation's months in order. A month with nothing to bill may be skipped.
///
/// # Errors
/// MONTH_SEALED if this month or a later one is billed. MONTH_OPEN if an earlier one is not.
pub fn is_due(books: &Books, organisation_id: u64, month: Month) -> Result<(), ApiError> {
    let account = Account::new(books, organisation_id)?;
    check_open(&account, month)?;
    let Some((earlier, unrated)) = Past::before(&account, month)?.open.into_iter().next() else {
        return Ok(());
    };
    let but = unrated
        .map(|error| format!(", and that month cannot be priced ({})", error.message))
        .unwrap_or_default();
    let message = format!(
        "months must be sealed in order: {} has no invoice for {earlier}{but}; seal that month first",
        account.name()
    );
    Err(ApiError::new(Reason::MonthOpen, message).with("month", earlier))
}

/// Returns the referenced invoice or credit note, or a draft if the month has no invoice.
///
/// # Errors
/// The document does not exist, or the month cannot be drafted.
pub fn find(books: &Books, named: &v1::InvoiceRef, present: Month) -> Result<v1::Invoice, ApiError> {
    if !named.number.is_empty() {
        return account::sealed(books, &named.number).cloned();
    }
    if named.organisation.is_empty() {
        return Err(ApiError::new(Reason::InvalidArgument, "specify an invoice number or an organisation"));
    }
    let (account, month) = meant(books, named, present)?;
    account.invoice(month).cloned().map_or_else(|| of(&account, month), Ok)
}

/// Returns the id of the organisation that [`find`] resolves a name to, and that its errors describe. The organisation
/// may be deleted.
pub fn whose(books: &Books, named: &v1::InvoiceRef, present: Month) -> Option<u64> {
    meant(books, named, present).ok().map(|(account, _)| account.id)
}

fn meant<'a>(
    books: &'a Books,
    named: &v1::InvoiceRef,
    present: Month,
) -> Result<(Account<'a>, Month), ApiError> {
    let month = match named.month.as_str() {
        "" => present,
        month => month
            .parse()
            .map_err(|error| ApiError::new(Reason::InvalidArgument, format!("month: {error}")))?,
    };
    Ok((Account::named(books, &named.organisation, month)?, month))
}

/// Returns the months whose invoices would still charge or refund something, or whose usage cannot be rated. The
/// remainder of a billed month goes on the invoice that follows the last billed month, which may be after
/// `current_month`.
pub fn unbilled(books: &Books, organisation_id: u64, present: Month) -> Vec<Month> {
    let Ok(account) = Account::new(books, organisation_id) else { return Vec::new() };
    let mut month = account.last_billed().map_or(account.first, Month::next);
    let (last, mut months) = (present.max(month), Vec::new());
    // Removing an organisation's rate card does not cancel what it owes.
    if account.prices(month).is_err()
        && past::owed(&account, month, |_| true).is_ok_and(|owed| !owed.is_empty())
    {
        return vec![month];
    }
    while month <= last && account.check_has(month).is_ok() && account.prices(month).is_ok() {
        let costs = |invoice: v1::Invoice| {
            let lines = Line::read_all(&invoice).unwrap_or_default();
            let due = lines.iter().filter(|line| month <= present || line.subject.month() < month);
            due.map(|line| line.amount()).sum::<Amount>() != Amount::ZERO
        };
        if of(&account, month).map_or(true, costs) {
            months.push(month);
        }
        month = month.next();
    }
    months
}

/// Describes the commitment that only a final invoice would bill, if the organisation left in `month`.
fn open_commitment(account: &Account, month: Month) -> Option<String> {
    if account.terms(month) != Terms::All {
        return None;
    }
    let (card, carried) =
        (account.billed_prices(month).ok()?.card, Past::before(account, month).ok()?.carried);
    let shortfall = |terms| {
        let lines = month::lines(card, month, &account.used(month), terms, &mut carried.clone()).ok()?;
        lines.into_iter().find_map(|line| match &line.subject.item {
            Item::Commitment(name) => Some((name.clone(), line.amount())),
            _ => None,
        })
    };
    let (name, amount) = shortfall(Terms::Final).filter(|_| shortfall(Terms::All).is_none())?;
    Some(format!("{} {} of commitment {name:?}", card.currency().write(amount), card.currency()))
}

/// Checks that an organisation can be deleted without leaving cost unbilled.
///
/// # Errors
/// MONTH_OPEN, with the steps that bill the rest.
pub fn check_billed(books: &Books, organisation_id: u64, present: Month) -> Result<(), ApiError> {
    let Ok(account) = Account::new(books, organisation_id) else { return Ok(()) };
    let name = account.name();
    if let Some(commitment) = open_commitment(&account, present) {
        let (last, when) = match account.invoice(present) {
            Some(_) => (present.next(), "once that month has started"),
            None => (present, "after the tenants' last day has ended (UTC)"),
        };
        let message = format!(
            "organisation {name} still owes {commitment}. Remove its tenants, run `meridian invoice seal \
             {name} --month {last} --early --final` {when}, then delete the organisation. If you force \
             the deletion instead, nothing more is billed"
        );
        return Err(ApiError::new(Reason::MonthOpen, message));
    }
    let months = unbilled(books, organisation_id, present);
    let Some(last) = months.last() else { return Ok(()) };
    let steps = if *last > present {
        format!(
            "the cost was recorded after {present} was sealed. Remove the organisation's tenants now, \
             seal {last} early once that month has started, then delete the organisation"
        )
    } else {
        format!(
            "remove the organisation's tenants and wait until their last day has ended (UTC). Then seal \
             {} (the current month needs --early) and delete the organisation",
            listed(&months)
        )
    };
    let message = format!(
        "organisation {name} has unbilled cost: {steps}. If you force the deletion instead, the cost is \
         never billed"
    );
    Err(ApiError::new(Reason::MonthOpen, message))
}
