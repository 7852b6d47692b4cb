//! Verifies a sealed invoice by recomputing it from the ledger, and reports any differences.

use meridian_ledger::Ledger;
use meridian_types::Timestamp;
use meridian_wire::{ApiError, v1};

use crate::document::{invoice_digest, seal_invoice};
use crate::line::parse_invoice_field;
use crate::{credit_note, draft};

/// Recomputes an invoice or credit note. `ledger` must contain exactly the usage frames up to the end offsets recorded
/// in the invoice.
pub fn recompute_and_check_invoice(
    ledger: &Ledger,
    sealed_invoice: &v1::Invoice,
) -> v1::CheckInvoiceResponse {
    let mut response = v1::CheckInvoiceResponse {
        number: sealed_invoice.number.clone(),
        sealed_digest: sealed_invoice.digest.clone(),
        frames: ledger.applied_cut().lanes.iter().fold(0, |sum, lane| sum.saturating_add(lane.end)),
        ..Default::default()
    };
    if invoice_digest(sealed_invoice) != sealed_invoice.digest {
        response.differences.push("the invoice's contents do not match its digest (checksum)".to_owned());
    }
    match recompute_invoice(ledger, sealed_invoice) {
        Ok(recomputed_invoice) => {
            let recomputed_invoice = seal_invoice(
                recomputed_invoice,
                Timestamp(sealed_invoice.sealed_at_ms),
                sealed_invoice.early,
            );
            response.differences.extend(describe_differences(sealed_invoice, &recomputed_invoice));
            if response.differences.is_empty() && recomputed_invoice.digest != sealed_invoice.digest {
                response.differences.push(
                    "cannot verify the whole invoice: the sealed invoice has a field that this release \
                     of Meridian does not compute"
                        .to_owned(),
                );
            }
            response.replayed_digest = recomputed_invoice.digest;
        }
        Err(error) => response.differences.push(format!("cannot recompute the invoice: {}", error.message)),
    }
    response
}

fn recompute_invoice(ledger: &Ledger, sealed_invoice: &v1::Invoice) -> Result<v1::Invoice, ApiError> {
    match sealed_invoice.kind() {
        v1::invoice::Kind::CreditNote => credit_note::recompute_credit_note(ledger, sealed_invoice),
        _ if sealed_invoice.is_final => draft::draft_final_invoice(
            ledger,
            sealed_invoice.organisation_id,
            parse_invoice_field(&sealed_invoice.month)?,
        ),
        _ => draft::draft_invoice(
            ledger,
            sealed_invoice.organisation_id,
            parse_invoice_field(&sealed_invoice.month)?,
        ),
    }
}

fn describe_differences(sealed_invoice: &v1::Invoice, recomputed_invoice: &v1::Invoice) -> Vec<String> {
    let header_fields = |invoice: &v1::Invoice| {
        [
            ("organisation", format!("{} {:?}", invoice.organisation, invoice.display_name)),
            ("issuer", format!("{:?}", invoice.issuer)),
            ("rate card", format!("{}, version {}", invoice.rate_card, invoice.rate_card_version)),
            ("total", format!("{} {}", invoice.total, invoice.currency)),
        ]
    };
    let describe_mismatch = |label: &str, original: &str, replayed: &str| {
        format!("{label}: sealed as {original}, but recomputed as {replayed}")
    };
    let mut differences = Vec::new();
    if sealed_invoice.cut != recomputed_invoice.cut {
        differences
            .push("the invoice was recomputed from different usage data than it was sealed with".to_owned());
    }
    for ((label, original), (_, replayed)) in header_fields(sealed_invoice)
        .into_iter()
        .zip(header_fields(recomputed_invoice))
        .filter(|(original, replayed)| original != replayed)
    {
        differences.push(describe_mismatch(label, &original, &replayed));
    }
    for index in 0..sealed_invoice.lines.len().max(recomputed_invoice.lines.len()) {
        let (original, replayed) = (sealed_invoice.lines.get(index), recomputed_invoice.lines.get(index));
        let [original_text, replayed_text] = [original, replayed].map(|line| match line {
            None => "nothing".to_owned(),
            Some(line) if line.counted.is_empty() => format!("{}, {}", line.description, line.amount),
            Some(line) => format!("{}, {} counted, {}", line.description, line.counted, line.amount),
        });
        if original_text != replayed_text {
            differences.push(describe_mismatch(
                &format!("line {}", index + 1),
                &original_text,
                &replayed_text,
            ));
        } else if original != replayed {
            differences.push(format!(
                "line {}: the amount matches, but the pricing steps or cost shares differ",
                index + 1
            ));
        }
    }
    if sealed_invoice.tenants != recomputed_invoice.tenants {
        differences.push(
            "the tenants' names, labels or amounts differ between the sealed and the recomputed invoice"
                .to_owned(),
        );
    }
    differences
}
