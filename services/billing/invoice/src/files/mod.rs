//! An invoice as a file. Each is made of the invoice alone, so the same invoice gives the same bytes.

mod focus;
mod page;
mod pdf;
mod pdf_font;
mod sheet;
mod statement;

use bytes::Bytes;
use meridian_wire::v1;
use meridian_wire::v1::get_invoice_request::Format;

use self::statement::Statement;

/// What is saved or sent.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct File {
    /// As `INV-000001.pdf` or `draft-acme-2026-03.csv`: letters, digits, `.`, `_` and `-`.
    pub name: String,
    /// For `Content-Type`.
    pub media_type: &'static str,
    /// The content.
    pub bytes: Bytes,
}

/// `None` where no format is named, or the invoice is none that this release can read.
pub fn render(invoice: &v1::Invoice, format: Format) -> Option<File> {
    const CSV: &str = "text/csv; charset=utf-8";
    let (ending, media_type, bytes) = match format {
        Format::Unspecified => return None,
        Format::Html => {
            ("html", "text/html; charset=utf-8", page::write(&Statement::of(invoice).ok()?).into_bytes())
        }
        Format::Pdf => ("pdf", "application/pdf", pdf::write(&Statement::of(invoice).ok()?)),
        Format::Csv => ("csv", CSV, sheet::write(invoice).ok()?),
        Format::Focus => ("focus.csv", CSV, focus::write(invoice).ok()?),
    };
    let stem = match invoice.number.as_str() {
        "" => format!("draft-{}-{}", invoice.organisation, invoice.month),
        number => number.to_owned(),
    };
    let stem = stem.replace(|c: char| !c.is_ascii_alphanumeric() && !"._-".contains(c), "_");
    Some(File { name: format!("{stem}.{ending}"), media_type, bytes: bytes.into() })
}
