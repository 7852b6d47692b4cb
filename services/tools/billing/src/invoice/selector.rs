//! Selects an invoice by its number, or by organisation and month.

use meridian_rating::Month;
use meridian_sdk::v1::get_invoice_request::Format;
use meridian_sdk::{Admin, v1};
use meridian_terminal::exit::CommandFailure;

use crate::common::{ResourceName, add_name_suggestions};
use crate::text;

/// Arguments that identify an invoice.
#[derive(Debug, clap::Args)]
pub struct InvoiceSelector {
    /// Invoice or credit note number, such as INV-000001 or CN-000001. You can also give an organisation's name, and
    /// select the invoice with --month.
    invoice: String,
    /// Month of the invoice, in UTC: YYYY-MM, `this` or `last`. Applies only if INVOICE is an organisation's name.
    /// Default: the current month.
    #[arg(long, value_name = "MONTH", value_parser = text::parse_month)]
    month: Option<Month>,
}

impl InvoiceSelector {
    /// Converts the arguments to a request reference. With `--month`, the argument is always treated as an organisation
    /// name.
    pub fn to_ref(&self) -> v1::InvoiceRef {
        match parse_invoice_number(&self.invoice).filter(|_| self.month.is_none()) {
            Some(number) => v1::InvoiceRef { number, ..Default::default() },
            None => invoice_ref_for_month(&self.invoice, self.month),
        }
    }
}

/// Returns a reference to an organisation's invoice for a month.
pub fn invoice_ref_for_month(organisation: &str, month: Option<Month>) -> v1::InvoiceRef {
    v1::InvoiceRef {
        number: String::new(),
        organisation: organisation.to_owned(),
        month: text::format_month_param(month),
    }
}

/// Normalises an invoice or credit note number, such as `inv-7` to `INV-000007`.
fn parse_invoice_number(text: &str) -> Option<String> {
    let (number_prefix, digits) = text.split_once('-')?;
    let number_prefix =
        ["INV", "CN"].into_iter().find(|prefix| prefix.eq_ignore_ascii_case(number_prefix))?;
    Some(format!("{number_prefix}-{:06}", digits.parse::<u64>().ok()?))
}

/// Fetches an invoice in the given format.
pub async fn fetch_invoice(
    admin: &Admin,
    invoice_ref: &v1::InvoiceRef,
    format: Format,
) -> Result<v1::GetInvoiceResponse, CommandFailure> {
    add_name_suggestions(
        admin,
        [ResourceName::Organisation(&invoice_ref.organisation)],
        admin.invoice(invoice_ref.clone(), format).await,
    )
    .await
}

/// Fetches an invoice, and fails if it is still a draft.
pub async fn fetch_sealed_invoice(
    admin: &Admin,
    invoice_ref: &v1::InvoiceRef,
) -> Result<v1::Invoice, CommandFailure> {
    let invoice = fetch_invoice(admin, invoice_ref, Format::Unspecified).await?.invoice.unwrap_or_default();
    if invoice.number.is_empty() {
        let v1::Invoice { organisation, month, .. } = invoice;
        return Err(CommandFailure::bad_input(format!(
            "the invoice of {organisation} for {month} is a draft; run `meridian invoice list` to see \
             the sealed invoices"
        )));
    }
    Ok(invoice)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn distinguishes_number_from_organisation() {
        let parse_invoice_ref = |invoice: &str, month: Option<&str>| {
            let invoice_ref =
                InvoiceSelector { invoice: invoice.into(), month: month.map(|month| month.parse().unwrap()) }
                    .to_ref();
            [invoice_ref.number, invoice_ref.organisation, invoice_ref.month]
        };
        assert_eq!(parse_invoice_ref("inv-7", None), ["INV-000007", "", ""]);
        assert_eq!(parse_invoice_ref("CN-1234567", None), ["CN-1234567", "", ""]);
        assert_eq!(parse_invoice_ref("inv-corp", None), ["", "inv-corp", ""]);
        assert_eq!(parse_invoice_ref("cn-1", Some("2026-03")), ["", "cn-1", "2026-03"]);
    }
}
