//! Renders an invoice as a file. The output depends only on the invoice, so the same invoice always gives the same
//! bytes.

mod focus;
mod html;
mod pdf;
mod pdf_font;
mod sheet;
mod statement;

use bytes::Bytes;
use meridian_wire::v1;
use meridian_wire::v1::get_invoice_request::Format;

use self::statement::PrintableInvoice;

/// A rendered invoice, ready to be saved or sent.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InvoiceFile {
    /// File name, such as `INV-000001.pdf` or `draft-acme-2026-03.csv`. Contains only letters, digits, `.`, `_` and
    /// `-`.
    pub name: String,
    /// Value of the `Content-Type` header.
    pub media_type: &'static str,
    /// The file's content.
    pub bytes: Bytes,
}

/// Renders an invoice. Returns `None` if no format is specified, or if this release cannot read the invoice.
pub fn render_invoice_file(invoice: &v1::Invoice, format: Format) -> Option<InvoiceFile> {
    const CSV_MEDIA_TYPE: &str = "text/csv; charset=utf-8";
    let (extension, media_type, bytes) = match format {
        Format::Unspecified => return None,
        Format::Html => (
            "html",
            "text/html; charset=utf-8",
            html::render_html(&PrintableInvoice::from_invoice(invoice).ok()?).into_bytes(),
        ),
        Format::Pdf => {
            ("pdf", "application/pdf", pdf::render_pdf(&PrintableInvoice::from_invoice(invoice).ok()?))
        }
        Format::Csv => ("csv", CSV_MEDIA_TYPE, sheet::render_csv(invoice).ok()?),
        Format::Focus => ("focus.csv", CSV_MEDIA_TYPE, focus::render_focus_csv(invoice).ok()?),
    };
    let file_stem = match invoice.number.as_str() {
        "" => format!("draft-{}-{}", invoice.organisation, invoice.month),
        number => number.to_owned(),
    };
    let file_stem = file_stem.replace(|c: char| !c.is_ascii_alphanumeric() && !"._-".contains(c), "_");
    Some(InvoiceFile { name: format!("{file_stem}.{extension}"), media_type, bytes: bytes.into() })
}
