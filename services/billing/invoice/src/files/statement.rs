//! The invoice content shared by the HTML and PDF renderers, so that both show the same text.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use meridian_rating::{Amount, Currency, Day};
use meridian_types::Timestamp;
use meridian_wire::{ApiError, v1};

use crate::line::{parse_amount, parse_invoice_field};

pub(super) struct PrintableInvoice {
    pub(super) title: String,
    pub(super) header_fields: Vec<(&'static str, String)>,
    pub(super) currency: Currency,
    pub(super) total: String,
    /// The invoice lines, then the cost by project and by each other label. Every table sums to the total.
    pub(super) tables: Vec<InvoiceTable>,
    pub(super) footnotes: Vec<String>,
}

pub(super) struct InvoiceTable {
    pub(super) heading: String,
    pub(super) rows: Vec<InvoiceTableRow>,
}

#[derive(Default)]
pub(super) struct InvoiceTableRow {
    pub(super) line_number: String,
    pub(super) description: String,
    pub(super) pricing_steps: Vec<String>,
    pub(super) quantity: String,
    pub(super) amount: String,
}

impl PrintableInvoice {
    pub(super) fn from_invoice(invoice: &v1::Invoice) -> Result<Self, ApiError> {
        let currency = parse_invoice_field(&invoice.currency)?;
        let title = match (invoice.kind(), invoice.number.as_str()) {
            (v1::invoice::Kind::CreditNote, number) => format!("Credit note {number}"),
            (_, "") => "Draft invoice".to_owned(),
            (_, number) => format!("Invoice {number}"),
        };
        let recipient = match invoice.display_name.as_str() {
            name if name.is_empty() || name == invoice.organisation => invoice.organisation.clone(),
            name => format!("{name} ({})", invoice.organisation),
        };
        let seal_date =
            (invoice.sealed_at_ms > 0).then(|| Day::of(Timestamp(invoice.sealed_at_ms)).to_string());
        let header_fields = [
            ("From", invoice.issuer.clone()),
            ("To", recipient),
            ("Month", invoice.month.clone()),
            ("Date", seal_date.unwrap_or_default()),
            ("Corrects", invoice.corrects.clone()),
            ("Reason", invoice.reason.clone()),
            ("Rate card", format!("{}, version {}", invoice.rate_card, invoice.rate_card_version)),
            ("Total", format!("{} {currency}", invoice.total)),
        ];

        let to_table_row = |line: &v1::InvoiceLine| InvoiceTableRow {
            line_number: line.number.to_string(),
            description: line.description.clone(),
            pricing_steps: line.steps.clone(),
            quantity: format!("{} {}", line.quantity, line.unit).trim().to_owned(),
            amount: line.amount.clone(),
        };
        let mut tables = vec![InvoiceTable {
            heading: "Lines".to_owned(),
            rows: invoice.lines.iter().map(to_table_row).collect(),
        }];
        tables.extend(cost_by_label_tables(invoice, currency)?);

        let mut footnotes = vec![
            "Days are in UTC. Each line is rounded once, half to even. Taxes are not computed.".to_owned(),
        ];
        if invoice.is_final {
            footnotes.push(
                "This is the final invoice. It includes any shortfall of a running commitment.".to_owned(),
            );
        } else if invoice.early {
            footnotes.push(
                "This invoice was sealed early. The rest of the month is billed as an adjustment on the \
                 next invoice."
                    .to_owned(),
            );
        }
        footnotes.push(match invoice.number.as_str() {
            "" => "This is a draft: it can change until it is sealed.".to_owned(),
            number => {
                format!(
                    "Digest {}. To verify this document, run: meridian invoice replay {number}",
                    invoice.digest
                )
            }
        });
        let header_fields = header_fields.into_iter().filter(|(_, value)| !value.is_empty()).collect();
        Ok(Self { title, header_fields, currency, total: invoice.total.clone(), tables, footnotes })
    }
}

fn cost_by_label_tables(invoice: &v1::Invoice, currency: Currency) -> Result<Vec<InvoiceTable>, ApiError> {
    let total = parse_amount(currency, &invoice.total)?;
    let mut amounts_by_label: BTreeMap<(bool, &str), BTreeMap<&str, Amount>> = BTreeMap::new();
    for tenant in &invoice.tenants {
        let tenant_amount = parse_amount(currency, &tenant.amount)?;
        for (key, value) in &tenant.labels {
            *amounts_by_label.entry((key != "project", key)).or_default().entry(value).or_default() +=
                tenant_amount;
        }
    }
    let build_label_table = |((_, key), amounts_by_value): ((bool, &str), BTreeMap<&str, Amount>)| {
        let unlabelled_amount = total - amounts_by_value.values().copied().sum();
        let mut amounts_by_value = Vec::from_iter(amounts_by_value);
        amounts_by_value.sort_by_key(|(_, amount)| Reverse(*amount));
        amounts_by_value.extend((unlabelled_amount != Amount::ZERO).then_some(("(none)", unlabelled_amount)));
        let to_table_row = |(value, amount): (&str, Amount)| InvoiceTableRow {
            description: value.to_owned(),
            amount: currency.format(amount),
            ..InvoiceTableRow::default()
        };
        InvoiceTable {
            heading: format!("Cost by {key}"),
            rows: amounts_by_value.into_iter().map(to_table_row).collect(),
        }
    };
    Ok(amounts_by_label.into_iter().map(build_label_table).collect())
}
