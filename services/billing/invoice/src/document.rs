//! Code shared by invoices and credit notes: numbers their lines, sums their totals and computes their hash.

use std::collections::BTreeMap;

use meridian_rating::{Amount, Currency};
use meridian_types::{TenantId, Timestamp};
use meridian_wire::{ApiError, Message as _, Reason, v1};

use crate::line::ParsedInvoiceLine;

/// Numbers the lines and adds them to the invoice, with the total and each tenant's amount. Each element of `lines`
/// pairs a computed line with its protobuf message.
pub(crate) fn set_invoice_lines(
    invoice: &mut v1::Invoice,
    currency: Currency,
    lines: Vec<(ParsedInvoiceLine, v1::InvoiceLine)>,
    describe_tenant: impl Fn(TenantId) -> v1::InvoiceTenant,
) -> Result<(), ApiError> {
    let mut tenant_totals: BTreeMap<TenantId, Amount> = BTreeMap::new();
    for (number, (line, wire_line)) in (1..).zip(lines) {
        line.tenant_shares
            .iter()
            .for_each(|(tenant, share)| *tenant_totals.entry(*tenant).or_default() += share.amount);
        invoice.lines.push(v1::InvoiceLine { number, ..wire_line });
    }
    let total = tenant_totals.values().copied().sum();
    if !tenant_totals.values().chain([&total]).all(|amount| currency.is_representable(*amount)) {
        let message = format!(
            "the invoice of {} has an amount of more than 18 digits; check the prices in its rate card",
            invoice.organisation
        );
        return Err(ApiError::new(Reason::BadRateCard, message));
    }
    invoice.currency = currency.to_string();
    invoice.total = currency.format(total);
    let to_wire_tenant =
        |(id, amount)| v1::InvoiceTenant { amount: currency.format(amount), ..describe_tenant(id) };
    invoice.tenants = tenant_totals.into_iter().map(to_wire_tenant).collect();
    Ok(())
}

/// Seals a draft invoice by setting its sealing time and digest. The catalog assigns the invoice number later.
pub fn seal_invoice(draft: v1::Invoice, sealed_at: Timestamp, early: bool) -> v1::Invoice {
    let mut sealed_invoice = v1::Invoice { sealed_at_ms: sealed_at.0, early, ..draft };
    sealed_invoice.digest = invoice_digest(&sealed_invoice);
    sealed_invoice
}

/// Returns the hash of the invoice's protobuf encoding, excluding its number and digest. The encoding is deterministic,
/// because fields are ordered by field number and labels by key.
pub(crate) fn invoice_digest(invoice: &v1::Invoice) -> String {
    let hashed_invoice = v1::Invoice { number: String::new(), digest: String::new(), ..invoice.clone() };
    blake3::hash(&hashed_invoice.encode_to_vec()).to_string()
}

/// Returns the invoice without its lines and tenants, for listings.
pub fn invoice_summary(invoice: &v1::Invoice) -> v1::Invoice {
    v1::Invoice { lines: Vec::new(), tenants: Vec::new(), ..invoice.clone() }
}
