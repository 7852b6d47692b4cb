//! Selects an invoice by its number, or by organisation and month.

use meridian_rating::Month;
use meridian_sdk::v1::get_invoice_request::Format;
use meridian_sdk::{Admin, v1};
use meridian_terminal::exit::Failure;

use crate::asking::{Name, about};
use crate::words;

/// Arguments that identify an invoice.
#[derive(Debug, clap::Args)]
pub struct Which {
    /// Invoice or credit note number, such as INV-000001 or CN-000001. You can also give an organisation's name, and
    /// select the invoice with --month.
    invoice: String,
    /// Month of the invoice, in UTC: YYYY-MM, `this` or `last`. Applies only if INVOICE is an organisation's name.
    /// Default: the current month.
    #[arg(long, value_name = "MONTH", value_parser = words::parse_month)]
    month: Option<Month>,
}

impl Which {
    /// Converts the arguments to a request reference. With `--month`, the argument is always treated as an organisation
    /// name.
    pub fn named(&self) -> v1::InvoiceRef {
        match number(&self.invoice).filter(|_| self.month.is_none()) {
            Some(number) => v1::InvoiceRef { number, ..Default::default() },
            None => of_month(&self.invoice, self.month),
        }
    }
}

/// Returns a reference to an organisation's invoice for a month.
pub fn of_month(organisation: &str, month: Option<Month>) -> v1::InvoiceRef {
    v1::InvoiceRef {
        number: String::new(),
        organisation: organisation.to_owned(),
        month: words::month_asked(month),
    }
}

/// Normalises an invoice or credit note number, such as `inv-7` to `INV-000007`.
fn number(text: &str) -> Option<String> {
    let (kind, digits) = text.split_once('-')?;
    let kind = ["INV", "CN"].into_iter().find(|known| known.eq_ignore_ascii_case(kind))?;
    Some(format!("{kind}-{:06}", digits.parse::<u64>().ok()?))
}

/// Fetches an invoice in the given format.
pub async fn fetch(
    admin: &Admin,
    named: &v1::InvoiceRef,
    format: Format,
) -> Result<v1::GetInvoiceResponse, Failure> {
    about(admin, [Name::Organisation(&named.organisation)], admin.invoice(named.clone(), format).await).await
}

/// Fetches an invoice, and fails if it is still a draft.
pub async fn sealed(admin: &Admin, named: &v1::InvoiceRef) -> Result<v1::Invoice, Failure> {
    let invoice = fetch(admin, named, Format::Unspecified).await?.invoice.unwrap_or_default();
    if invoice.number.is_empty() {
        let v1::Invoice { organisation, month, .. } = invoice;
        return Err(Failure::input(format!(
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
    fn a_number_is_told_from_an_organisation() {
        let named = |invoice: &str, month: Option<&str>| {
            let named =
                Which { invoice: invoice.into(), month: month.map(|month| month.parse().unwrap()) }.named();
            [named.number, named.organisation, named.month]
        };
        assert_eq!(named("inv-7", None), ["INV-000007", "", ""]);
        assert_eq!(named("CN-1234567", None), ["CN-1234567", "", ""]);
        assert_eq!(named("inv-corp", None), ["", "inv-corp", ""]);
        assert_eq!(named("cn-1", Some("2026-03")), ["", "cn-1", "2026-03"]);
    }
}
