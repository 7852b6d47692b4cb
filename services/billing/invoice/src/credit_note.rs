//! Creates credit notes. A note never exceeds the remaining amount of its sealed invoice, or of any month that the
//! invoice bills.

use std::collections::BTreeMap;

use meridian_ledger::Books;
use meridian_rating::{Amount, Currency, Month, split};
use meridian_types::{TenantId, Timestamp};
use meridian_wire::v1::invoice_line::Kind;
use meridian_wire::{ApiError, Reason, v1};

use crate::account::{self, Account};
use crate::document::{self, seal};
use crate::left::MonthsLeft;
use crate::line::{Line, Share, amount, field};

const MAX_REASON: usize = 1_000;

fn invalid(message: impl Into<String>) -> ApiError {
    ApiError::new(Reason::InvalidArgument, message)
}

/// Returns the requested credit note, sealed but not yet numbered. If the same request has already created a note,
/// returns that note with its number.
///
/// # Errors
/// The invoice or line does not exist, or the amount is not between 0 and the remaining amount.
pub fn credit_note(
    books: &Books,
    request: &v1::CreateCreditNoteRequest,
    at: Timestamp,
) -> Result<v1::Invoice, ApiError> {
    if request.reason.trim().is_empty() || request.reason.chars().count() > MAX_REASON {
        return Err(invalid(format!("a credit note requires a reason of at most {MAX_REASON} characters")));
    }
    let left = Left::of(books, &request.invoice)?;
    let (currency, most) = (left.currency, left.most(request.line)?);
    let asked = match request.amount.as_str() {
        "" => None,
        text => Some(currency.read(text).map_err(|error| invalid(format!("amount: {error}")))?),
    };
    if asked.is_some_and(|asked| asked <= Amount::ZERO) {
        return Err(invalid("amount: the amount to credit must be greater than 0"));
    }
    let is_same = |note: &&&v1::Invoice| {
        (&note.reason, note.corrects_line) == (&request.reason, request.line)
            && asked.map_or(most == Amount::ZERO, |asked| note.total == currency.write(-asked))
    };
    if let Some(note) = left.notes.iter().rev().find(is_same) {
        return Ok((*note).clone());
    }
    Ok(seal(left.note(books, request.line, asked.unwrap_or(most), &request.reason)?, at, false))
}

/// Recomputes a credit note, unsealed, from the request that it records.
pub(crate) fn again(books: &Books, note: &v1::Invoice) -> Result<v1::Invoice, ApiError> {
    let left = Left::of(books, &note.corrects)?;
    left.note(books, note.corrects_line, -amount(left.currency, &note.total)?, &note.reason)
}

/// Returns an invoice's lines net of its credit notes.
pub(crate) fn lines_left(account: &Account, invoice: &v1::Invoice) -> Result<Vec<Line>, ApiError> {
    let (currency, mut lines) = (field(&invoice.currency)?, Line::read_all(invoice)?);
    let notes = account.credit_notes().filter(|note| note.corrects == invoice.number);
    for correction in notes.flat_map(|note| &note.lines) {
        if let Some(line) = lines.get_mut((correction.corrects_line as usize).wrapping_sub(1)) {
            line.add(&Line::read(correction, currency)?, 1);
        }
    }
    Ok(lines)
}

/// An invoice net of its credit notes.
struct Left<'a> {
    invoice: &'a v1::Invoice,
    notes: Vec<&'a v1::Invoice>,
    currency: Currency,
    lines: Vec<Line>,
    months: MonthsLeft,
}

impl<'a> Left<'a> {
    fn of(books: &'a Books, number: &str) -> Result<Self, ApiError> {
        let invoice = account::sealed(books, number)?;
        if invoice.kind() != v1::invoice::Kind::Invoice {
            return Err(invalid(format!(
                "{} is a credit note; specify an invoice, such as {}",
                invoice.number, invoice.corrects
            )));
        }
        let account = Account::new(books, invoice.organisation_id)?;
        let notes: Vec<_> = account.credit_notes().filter(|note| note.corrects == invoice.number).collect();
        let (currency, lines) = (field(&invoice.currency)?, lines_left(&account, invoice)?);
        Ok(Self { invoice, notes, currency, lines, months: MonthsLeft::of(&account)? })
    }

    /// Returns the lines that a note for `line` can credit, grouped by month, with each month's limit. Line 0 means the
    /// whole invoice.
    fn sources(&self, line: u32) -> Vec<(Amount, Vec<usize>)> {
        let mut months: BTreeMap<Month, Vec<usize>> = BTreeMap::new();
        for (at, one) in self.lines.iter().enumerate() {
            if (line == 0 || line as usize == at + 1) && one.amount() > Amount::ZERO {
                months.entry(one.subject.month()).or_default().push(at);
            }
        }
        let with_room = |(month, places): (Month, Vec<usize>)| {
            let billed: Amount = places.iter().map(|at| self.lines[*at].amount()).sum();
            (billed.min(self.months.get(month, self.currency)), places)
        };
        months.into_iter().map(with_room).collect()
    }

    /// Splits the requested amount across the invoice's lines.
    fn parts(&self, line: u32, asked: Amount) -> Vec<Amount> {
        let (sources, mut parts) = (self.sources(line), vec![Amount::ZERO; self.lines.len()]);
        let of_months = split(-asked, &Vec::from_iter(sources.iter().map(|(room, _)| room.weight())));
        for ((_, places), part) in sources.into_iter().zip(of_months) {
            let weights = Vec::from_iter(places.iter().map(|at| self.lines[*at].amount().weight()));
            places.into_iter().zip(split(part, &weights)).for_each(|(at, part)| parts[at] = part);
        }
        parts
    }

    /// Whether a note of this amount can cancel the remainder of every line.
    fn is_ended_by(&self, asked: Amount) -> bool {
        let mut months: BTreeMap<Month, Amount> = BTreeMap::new();
        self.lines.iter().for_each(|one| *months.entry(one.subject.month()).or_default() += one.amount());
        asked == months.values().copied().sum()
            && months.into_iter().all(|(month, billed)| billed <= self.months.get(month, self.currency))
    }

    /// Returns the amount that can be credited on `line`, or on the whole invoice for line 0. Amounts paid by credits
    /// are not refunded.
    fn most(&self, line: u32) -> Result<Amount, ApiError> {
        let whole: Amount = self.lines.iter().map(Line::amount).sum();
        if line > 0 {
            account::line_index(self.invoice, line)?;
        }
        let most = whole.min(self.sources(line).into_iter().map(|(room, _)| room).sum());
        Ok(most.max(Amount::ZERO))
    }

    fn note(&self, books: &Books, line: u32, asked: Amount, reason: &str) -> Result<v1::Invoice, ApiError> {
        let (invoice, currency, most) = (self.invoice, self.currency, self.most(line)?);
        let what =
            if line == 0 { invoice.number.clone() } else { format!("line {line} of {}", invoice.number) };
        if most == Amount::ZERO {
            return Err(invalid(format!("{what} has no remaining amount to credit")));
        }
        if asked > most {
            return Err(invalid(format!(
                "the amount exceeds the {} {currency} that can still be credited on {what}",
                currency.write(most)
            )));
        }

        let parts = self.parts(line, asked);
        // A note that cancels the invoice or a line reverses each share exactly, including negative shares, which have
        // no weight.
        let ends_all = self.is_ended_by(asked);
        let mut lines = Vec::new();
        for ((left, billed), part) in self.lines.iter().zip(&invoice.lines).zip(parts) {
            let owed = left.shares.values().map(|share| share.amount);
            let parts = if ends_all || (part != Amount::ZERO && part == -left.amount()) {
                owed.map(|amount| -amount).collect()
            } else {
                split(part, &Vec::from_iter(owed.map(Amount::weight)))
            };
            if parts.iter().all(|part| *part == Amount::ZERO) {
                continue;
            }
            let shares = left.shares.keys().zip(parts).filter(|(_, amount)| amount.0 != 0);
            let correction = Line {
                subject: left.subject.clone(),
                unit: None,
                steps: vec![format!(
                    "of {} that is left of line {}",
                    currency.write(left.amount()),
                    billed.number
                )],
                shares: shares.map(|(tenant, amount)| (*tenant, Share { counted: 0, amount })).collect(),
            };
            let written = v1::InvoiceLine {
                description: format!("Correction: {}", billed.description),
                corrects_line: billed.number,
                ..correction.write(Kind::Correction, currency)
            };
            lines.push((correction, written));
        }

        let mut note = v1::Invoice {
            number: String::new(),
            kind: v1::invoice::Kind::CreditNote.into(),
            cut: Some(books.cut()),
            corrects: invoice.number.clone(),
            corrects_line: line,
            is_final: false,
            reason: reason.to_owned(),
            ..document::summary(invoice)
        };
        let tenants: BTreeMap<u32, _> = invoice.tenants.iter().map(|tenant| (tenant.id, tenant)).collect();
        let describe = |id: TenantId| tenants.get(&id.0).copied().cloned().unwrap_or_default();
        document::fill(&mut note, currency, lines, describe)?;
        Ok(note)
    }
}
