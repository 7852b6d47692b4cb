//! Renders an invoice as CSV, with one row per tenant share of each line. Text is escaped so that spreadsheets never
//! treat it as a formula.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use meridian_rating::Currency;
use meridian_wire::{ApiError, Reason, v1};

use crate::line::{ParsedInvoiceLine, parse_invoice_field};

/// The maximum number of label columns. The labels used by the most tenants are chosen.
const MAX_CSV_LABEL_COLUMNS: usize = 100;

/// The value of a CSV cell.
pub(super) enum CsvCell<'a> {
    Text(&'a str),
    Number(String),
}

/// One tenant's share of an invoice line, formatted for a CSV row.
pub(super) struct TenantShareCsvRow<'a> {
    pub(super) wire_line: &'a v1::InvoiceLine,
    pub(super) line: &'a ParsedInvoiceLine,
    pub(super) tenant: &'a v1::InvoiceTenant,
    pub(super) quantity_in_meter_units: String,
    pub(super) quantity: String,
    pub(super) amount: String,
}

pub(super) struct CsvSheet(csv::Writer<Vec<u8>>);

fn csv_error(error: impl std::fmt::Display) -> ApiError {
    ApiError::new(Reason::Internal, format!("cannot write CSV: {error}"))
}

impl CsvSheet {
    pub(super) fn write_row<'a>(
        &mut self,
        cells: impl IntoIterator<Item = CsvCell<'a>>,
    ) -> Result<(), ApiError> {
        let escape_formula = |cell| match cell {
            CsvCell::Text(text)
                if text.trim_start_matches(' ').starts_with(['=', '+', '-', '@', '\t', '\r', '\n']) =>
            {
                format!("'{text}")
            }
            CsvCell::Text(text) => text.to_owned(),
            CsvCell::Number(number) => number,
        };
        self.0.write_record(cells.into_iter().map(escape_formula)).map_err(csv_error)
    }

    /// Builds a CSV file with the header `columns`, calling `write_share_row` for each tenant's share of each invoice
    /// line.
    pub(super) fn build<'a>(
        invoice: &v1::Invoice,
        columns: impl IntoIterator<Item = &'a str>,
        mut write_share_row: impl FnMut(&mut Self, TenantShareCsvRow) -> Result<(), ApiError>,
    ) -> Result<Vec<u8>, ApiError> {
        let mut builder = csv::WriterBuilder::new();
        builder.terminator(csv::Terminator::CRLF);
        let mut sheet = Self(builder.from_writer(Vec::new()));
        sheet.write_row(columns.into_iter().map(CsvCell::Text))?;
        let currency: Currency = parse_invoice_field(&invoice.currency)?;
        let tenants: BTreeMap<u32, _> = invoice.tenants.iter().map(|tenant| (tenant.id, tenant)).collect();
        let unknown_tenant = v1::InvoiceTenant::default();
        for (wire_line, line) in invoice.lines.iter().zip(&ParsedInvoiceLine::parse_all(invoice)?) {
            for (tenant, share) in &line.tenant_shares {
                let share_entry = TenantShareCsvRow {
                    wire_line,
                    line,
                    tenant: tenants.get(&tenant.0).copied().unwrap_or(&unknown_tenant),
                    quantity_in_meter_units: line
                        .unit
                        .map(|_| share.quantity_in_meter_units.to_string())
                        .unwrap_or_default(),
                    quantity: line.format_quantity(share.quantity_in_meter_units),
                    amount: currency.format(share.amount),
                };
                write_share_row(&mut sheet, share_entry)?;
            }
        }
        sheet.0.into_inner().map_err(csv_error)
    }
}

pub(super) fn render_csv(invoice: &v1::Invoice) -> Result<Vec<u8>, ApiError> {
    let mut tenants_per_label: BTreeMap<&str, usize> = BTreeMap::new();
    for key in invoice.tenants.iter().flat_map(|tenant| tenant.labels.keys()) {
        *tenants_per_label.entry(key).or_default() += 1;
    }
    let mut label_keys: Vec<&str> = tenants_per_label.keys().copied().collect();
    label_keys.sort_by_key(|key| Reverse(tenants_per_label[key]));
    label_keys.truncate(MAX_CSV_LABEL_COLUMNS);
    label_keys.sort_unstable();

    let fixed_columns = "invoice,organisation,month,line,kind,description,meter,region,first_day,last_day,tenant,quantity,unit,counted,amount,currency";
    let label_columns: Vec<String> = label_keys.iter().map(|key| format!("label:{key}")).collect();
    CsvSheet::build(
        invoice,
        fixed_columns.split(',').chain(label_columns.iter().map(String::as_str)),
        |sheet, entry| {
            use CsvCell::{Number, Text};
            let TenantShareCsvRow { wire_line: line, tenant, .. } = entry;
            let kind = line.kind().as_str_name().trim_start_matches("KIND_").to_lowercase();
            let cells = [
                Text(&invoice.number),
                Text(&invoice.organisation),
                Text(&invoice.month),
                Number(line.number.to_string()),
                Text(&kind),
                Text(&line.description),
                Text(&line.meter),
                Text(&line.region),
                Text(&line.first_day),
                Text(&line.last_day),
                Text(&tenant.name),
                Number(entry.quantity),
                Text(&line.unit),
                Number(entry.quantity_in_meter_units),
                Number(entry.amount),
                Text(&invoice.currency),
            ];
            let to_label_cell = |key: &&str| Text(tenant.labels.get(*key).map_or("", String::as_str));
            sheet.write_row(cells.into_iter().chain(label_keys.iter().map(to_label_cell)))
        },
    )
}
