//! Selects the output format and destination of an invoice, and writes it.

use std::io::{IsTerminal as _, stdout};
use std::path::{Path, PathBuf};

use clap::ValueEnum;
use meridian_sdk::v1::get_invoice_request::Format;
use meridian_sdk::{Admin, v1};
use meridian_terminal::exit::{Exit, Failure, Outcome};
use meridian_terminal::output;

use super::{page, which};
use crate::asking::{Name, about};

/// Output options for an invoice.
#[derive(Debug, clap::Args)]
pub struct Form {
    /// Output format. `focus` is CSV that follows the FinOps Open Cost and Usage Specification (FOCUS).
    #[arg(long, value_name = "FORMAT")]
    format: Option<Kind>,
    /// Write to this file. Without --format, the extension selects the format: .html, .pdf, .csv or .focus.csv.
    #[arg(long, value_name = "FILE")]
    out: Option<PathBuf>,
    /// Print JSON, with amounts as strings.
    #[arg(long, conflicts_with_all = ["format", "out"])]
    json: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Kind {
    Html,
    Pdf,
    Csv,
    Focus,
}

impl Kind {
    fn of_name(file: &Path) -> Result<Self, Failure> {
        let name = file.to_string_lossy().to_lowercase();
        let ends =
            [(".html", Self::Html), (".pdf", Self::Pdf), (".focus.csv", Self::Focus), (".csv", Self::Csv)];
        let kind = ends.into_iter().find_map(|(end, kind)| name.ends_with(end).then_some(kind));
        kind.ok_or_else(|| {
            Failure::input(format!(
                "cannot infer the format from the file name {}; add --format html, pdf, csv or focus",
                file.display()
            ))
        })
    }
}

impl Form {
    fn file(&self) -> Option<&Path> {
        self.out.as_deref().filter(|out| *out != Path::new("-"))
    }

    fn format(&self, is_terminal: bool) -> Result<Format, Failure> {
        let kind = match (self.format, &self.out) {
            (Some(kind), _) => kind,
            (None, Some(out)) => Kind::of_name(out)?,
            (None, None) => return Ok(Format::Unspecified),
        };
        match kind {
            Kind::Pdf if is_terminal && self.file().is_none() => Err(Failure::input(
                "cannot write a PDF to a terminal: add --out FILE, or redirect the output",
            )),
            Kind::Pdf => Ok(Format::Pdf),
            Kind::Html => Ok(Format::Html),
            Kind::Csv => Ok(Format::Csv),
            Kind::Focus => Ok(Format::Focus),
        }
    }

    /// Fetches an invoice and writes it in the selected format.
    pub async fn hand_out(&self, admin: &Admin, named: &v1::InvoiceRef) -> Outcome {
        let format = self.format(stdout().is_terminal())?;
        let v1::GetInvoiceResponse { invoice, credit_notes, file, .. } =
            which::fetch(admin, named, format).await?;
        self.write(format, &invoice.unwrap_or_default(), &credit_notes, &file)
    }

    /// Fetches and writes the draft of a final invoice, or the month's invoice if it is already sealed.
    pub async fn preview_final(&self, admin: &Admin, named: &v1::InvoiceRef) -> Outcome {
        let format = self.format(stdout().is_terminal())?;
        let answer = admin.preview_final_invoice(named.clone(), format).await;
        let v1::GetInvoiceResponse { invoice, credit_notes, file, .. } =
            about(admin, [Name::Organisation(&named.organisation)], answer).await?;
        let invoice = invoice.unwrap_or_default();
        if invoice.number.is_empty() && !invoice.is_final {
            let message = "this node cannot preview a final invoice: upgrade the cluster".to_owned();
            return Err(Failure { exit: Exit::Refused, message });
        }
        self.write(format, &invoice, &credit_notes, &file)
    }

    /// Renders and writes an invoice that was computed locally.
    pub fn render(&self, invoice: &v1::Invoice, credit_notes: &[v1::Invoice]) -> Outcome {
        let format = self.format(stdout().is_terminal())?;
        let file = meridian_invoice::render(invoice, format).map(|file| file.bytes).unwrap_or_default();
        self.write(format, invoice, credit_notes, &file)
    }

    fn write(
        &self,
        format: Format,
        invoice: &v1::Invoice,
        credit_notes: &[v1::Invoice],
        file: &[u8],
    ) -> Outcome {
        match self.file() {
            Some(out) => {
                let failed = |error| Failure::input(format!("cannot write {}: {error}", out.display()));
                std::fs::write(out, file).map_err(failed)?;
                eprintln!("{}: {}", out.display(), page::title(invoice));
            }
            None if format != Format::Unspecified => output::file(file)?,
            None if self.json => output::json(&page::whole_json(invoice, credit_notes))?,
            None => output::text(page::whole(invoice, credit_notes).text())?,
        }
        Ok(Exit::Ok)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn format(format: Option<Kind>, out: Option<&str>, is_terminal: bool) -> Option<Format> {
        Form { format, out: out.map(PathBuf::from), json: false }.format(is_terminal).ok()
    }

    #[test]
    fn no_pdf_goes_onto_a_terminal() {
        let pdf = Some(Kind::Pdf);
        assert_eq!([format(pdf, None, true), format(pdf, Some("-"), true)], [None, None]);
        assert_eq!([format(pdf, None, false), format(pdf, Some("a"), true)], [Some(Format::Pdf); 2]);
        assert_eq!(format(Some(Kind::Csv), None, true), Some(Format::Csv));
    }

    #[test]
    fn a_name_says_what_a_file_is_to_be_unless_that_is_said() {
        let of = |name| format(None, Some(name), true);
        assert_eq!(
            [of("March.PDF"), of("a.csv"), of("a.focus.csv"), of("a.txt")],
            [Some(Format::Pdf), Some(Format::Csv), Some(Format::Focus), None]
        );
        assert_eq!(format(Some(Kind::Focus), Some("a.csv"), true), Some(Format::Focus));
    }
}
