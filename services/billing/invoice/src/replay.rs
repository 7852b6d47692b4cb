//! Recomputes a sealed invoice and reports how the result differs.

use meridian_ledger::Books;
use meridian_types::Timestamp;
use meridian_wire::{ApiError, v1};

use crate::document::{digest, seal};
use crate::line::field;
use crate::{credit_note, draft};

/// Recomputes an invoice or credit note. `ledger` must hold exactly the frames up to the invoice's cut.
pub fn replay(books: &Books, sealed: &v1::Invoice) -> v1::CheckInvoiceResponse {
    let mut answer = v1::CheckInvoiceResponse {
        number: sealed.number.clone(),
        sealed_digest: sealed.digest.clone(),
        frames: books.cut().lanes.iter().fold(0, |sum, lane| sum.saturating_add(lane.end)),
        ..Default::default()
    };
    if digest(sealed) != sealed.digest {
        answer.differences.push("the digest does not match the invoice's contents".to_owned());
    }
    match again(books, sealed) {
        Ok(again) => {
            let again = seal(again, Timestamp(sealed.sealed_at_ms), sealed.early);
            answer.differences.extend(differences(sealed, &again));
            if answer.differences.is_empty() && again.digest != sealed.digest {
                answer
                    .differences
                    .push("the invoice has a field that this release does not compute".to_owned());
            }
            answer.replayed_digest = again.digest;
        }
        Err(error) => answer.differences.push(format!("cannot recompute the invoice: {}", error.message)),
    }
    answer
}

fn again(books: &Books, sealed: &v1::Invoice) -> Result<v1::Invoice, ApiError> {
    match sealed.kind() {
        v1::invoice::Kind::CreditNote => credit_note::again(books, sealed),
        _ if sealed.is_final => draft::final_draft(books, sealed.organisation_id, field(&sealed.month)?),
        _ => draft::draft(books, sealed.organisation_id, field(&sealed.month)?),
    }
}

fn differences(sealed: &v1::Invoice, again: &v1::Invoice) -> Vec<String> {
    let told = |invoice: &v1::Invoice| {
        [
            ("organisation", format!("{} {:?}", invoice.organisation, invoice.display_name)),
            ("issuer", format!("{:?}", invoice.issuer)),
            ("rate card", format!("{}, version {}", invoice.rate_card, invoice.rate_card_version)),
            ("total", format!("{} {}", invoice.total, invoice.currency)),
        ]
    };
    let differs =
        |what: &str, was: &str, is: &str| format!("{what}: sealed as {was}, but recomputed as {is}");
    let mut all = Vec::new();
    if sealed.cut != again.cut {
        all.push("the recomputation used different usage frames than the sealed invoice".to_owned());
    }
    for ((what, was), (_, is)) in told(sealed).into_iter().zip(told(again)).filter(|(was, is)| was != is) {
        all.push(differs(what, &was, &is));
    }
    for at in 0..sealed.lines.len().max(again.lines.len()) {
        let (was, is) = (sealed.lines.get(at), again.lines.get(at));
        let [was_told, is_told] = [was, is].map(|line| match line {
            None => "nothing".to_owned(),
            Some(line) if line.counted.is_empty() => format!("{}, {}", line.description, line.amount),
            Some(line) => format!("{}, {} counted, {}", line.description, line.counted, line.amount),
        });
        if was_told != is_told {
            all.push(differs(&format!("line {}", at + 1), &was_told, &is_told));
        } else if was != is {
            all.push(format!(
                "line {}: the amount matches, but the pricing steps or cost shares differ",
                at + 1
            ));
        }
    }
    if sealed.tenants != again.tenants {
        all.push("the tenants' names, labels or amounts differ".to_owned());
    }
    all
}
