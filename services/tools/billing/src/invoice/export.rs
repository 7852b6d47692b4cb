//! Selects the output format and destination of an invoice, and writes it.

use std::io::{IsTerminal as _, stdout};
use std::path::{Path, PathBuf};

use clap::ValueEnum;
use meridian_sdk::v1::get_invoice_request::Format;
use meridian_sdk::{Admin, v1};
use meridian_terminal::exit::{CommandExitCode, CommandFailure, CommandOutcome};
use meridian_terminal::output;

use super::{page, selector};
use crate::common::{ResourceName, add_name_suggestions};

/// Output options for an invoice.
#[derive(Debug, clap::Args)]
pub struct InvoiceOutputArgs {
    /// Output format. `focus` is CSV that follows the FinOps Open Cost and Usage Specification (FOCUS).
    #[arg(long, value_name = "FORMAT")]
    format: Option<FileFormat>,
    /// Write to this file. Without --format, the extension selects the format: .html, .pdf, .csv or .focus.csv.
    #[arg(long, value_name = "FILE")]
    out: Option<PathBuf>,
    /// Print JSON, with amounts as strings.
    #[arg(long, conflicts_with_all = ["format", "out"])]
    json: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum FileFormat {
    Html,
    Pdf,
    Csv,
    Focus,
}

impl FileFormat {
    fn from_extension(file: &Path) -> Result<Self, CommandFailure> {
        let name = file.to_string_lossy().to_lowercase();
        let extensions =
            [(".html", Self::Html), (".pdf", Self::Pdf), (".focus.csv", Self::Focus), (".csv", Self::Csv)];
        let file_format = extensions
            .into_iter()
            .find_map(|(extension, file_format)| name.ends_with(extension).then_some(file_format));
        file_format.ok_or_else(|| {
            CommandFailure::bad_input(format!(
                "cannot infer the format from the file name {}; add --format html, pdf, csv or focus",
                file.display()
            ))
        })
    }
}

impl InvoiceOutputArgs {
    fn output_path(&self) -> Option<&Path> {
        self.out.as_deref().filter(|out| *out != Path::new("-"))
    }

    fn format(&self, is_terminal: bool) -> Result<Format, CommandFailure> {
        let file_format = match (self.format, &self.out) {
            (Some(file_format), _) => file_format,
            (None, Some(out)) => FileFormat::from_extension(out)?,
            (None, None) => return Ok(Format::Unspecified),
        };
        match file_format {
            FileFormat::Pdf if is_terminal && self.output_path().is_none() => Err(CommandFailure::bad_input(
                "cannot write a PDF to a terminal: add --out FILE, or redirect the output",
            )),
            FileFormat::Pdf => Ok(Format::Pdf),
            FileFormat::Html => Ok(Format::Html),
            FileFormat::Csv => Ok(Format::Csv),
            FileFormat::Focus => Ok(Format::Focus),
        }
    }

    /// Fetches an invoice and writes it in the selected format.
    pub async fn fetch_and_write(&self, admin: &Admin, invoice_ref: &v1::InvoiceRef) -> CommandOutcome {
        let format = self.format(stdout().is_terminal())?;
        let v1::GetInvoiceResponse { invoice, credit_notes, file, .. } =
            selector::fetch_invoice(admin, invoice_ref, format).await?;
        self.write(format, &invoice.unwrap_or_default(), &credit_notes, &file)
    }

    /// Fetches and writes a preview of an organisation's final invoice. If the month is already sealed, writes the
    /// month's sealed invoice instead.
    pub async fn preview_final_invoice(&self, admin: &Admin, invoice_ref: &v1::InvoiceRef) -> CommandOutcome {
        let format = self.format(stdout().is_terminal())?;
        let response = admin.preview_final_invoice(invoice_ref.clone(), format).await;
        let v1::GetInvoiceResponse { invoice, credit_notes, file, .. } =
            add_name_suggestions(admin, [ResourceName::Organisation(&invoice_ref.organisation)], response)
                .await?;
        let invoice = invoice.unwrap_or_default();
        if invoice.number.is_empty() && !invoice.is_final {
            let message = "this node cannot preview a final invoice: upgrade the cluster".to_owned();
            return Err(CommandFailure { exit_code: CommandExitCode::Rejected, message });
        }
        self.write(format, &invoice, &credit_notes, &file)
    }

    /// Renders and writes an invoice that was computed locally.
    pub fn render_and_write(&self, invoice: &v1::Invoice, credit_notes: &[v1::Invoice]) -> CommandOutcome {
        let format = self.format(stdout().is_terminal())?;
        let file =
            meridian_invoice::render_invoice_file(invoice, format).map(|file| file.bytes).unwrap_or_default();
        self.write(format, invoice, credit_notes, &file)
    }

    fn write(
        &self,
        format: Format,
        invoice: &v1::Invoice,
        credit_notes: &[v1::Invoice],
        file: &[u8],
    ) -> CommandOutcome {
        match self.output_path() {
            Some(out) => {
                let to_write_failure =
                    |error| CommandFailure::bad_input(format!("cannot write {}: {error}", out.display()));
                std::fs::write(out, file).map_err(to_write_failure)?;
                eprintln!("{}: {}", out.display(), page::invoice_title(invoice));
            }
            None if format != Format::Unspecified => output::write_bytes_to_stdout(file)?,
            None if self.json => output::print_json(&page::invoice_details_json(invoice, credit_notes))?,
            None => output::print_text(page::render_invoice_details(invoice, credit_notes).as_str())?,
        }
        Ok(CommandExitCode::Ok)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn format(format: Option<FileFormat>, out: Option<&str>, is_terminal: bool) -> Option<Format> {
        InvoiceOutputArgs { format, out: out.map(PathBuf::from), json: false }.format(is_terminal).ok()
    }

    #[test]
    fn rejects_pdf_output_to_terminal() {
        let pdf = Some(FileFormat::Pdf);
        assert_eq!([format(pdf, None, true), format(pdf, Some("-"), true)], [None, None]);
        assert_eq!([format(pdf, None, false), format(pdf, Some("a"), true)], [Some(Format::Pdf); 2]);
        assert_eq!(format(Some(FileFormat::Csv), None, true), Some(Format::Csv));
    }

    #[test]
    fn infers_format_from_extension_unless_given() {
        let infer_format = |name| format(None, Some(name), true);
        assert_eq!(
            [
                infer_format("March.PDF"),
                infer_format("a.csv"),
                infer_format("a.focus.csv"),
                infer_format("a.txt")
            ],
            [Some(Format::Pdf), Some(Format::Csv), Some(Format::Focus), None]
        );
        assert_eq!(format(Some(FileFormat::Focus), Some("a.csv"), true), Some(Format::Focus));
    }
}
