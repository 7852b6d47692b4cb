//! Formats invoices as terminal text and as JSON. Performs no I/O.

use meridian_sdk::v1::{self, invoice};
use meridian_terminal::output::TextPage;
use meridian_terminal::table::Column::{Number, Text};
use meridian_terminal::{human, table, timestamp};
use serde_json::{Value, json};

use crate::text;

/// Returns a title with the invoice's number (or "draft"), organisation and month.
pub fn invoice_title(invoice: &v1::Invoice) -> String {
    let v1::Invoice { number, organisation, month, .. } = invoice;
    let document_name = match invoice.kind() {
        _ if number.is_empty() && invoice.is_final => "draft final invoice".to_owned(),
        _ if number.is_empty() => "draft invoice".to_owned(),
        invoice::Kind::CreditNote => format!("credit note {number}"),
        _ if invoice.is_final => format!("final invoice {number}"),
        _ => format!("invoice {number}"),
    };
    if number.is_empty() {
        return human::escape_control_chars(&format!("{document_name} for {organisation}, {month}"));
    }
    human::escape_control_chars(&format!("{document_name} of {organisation} for {month}"))
}

/// Formats a full invoice with its credit notes.
pub fn render_invoice_details(invoice: &v1::Invoice, credit_notes: &[v1::Invoice]) -> TextPage {
    let mut page = TextPage::default();
    page.append_line(invoice_title(invoice));
    let early_suffix = if invoice.early { ", before the end of the month" } else { "" };
    let sealed_at_text = (invoice.sealed_at_ms > 0)
        .then(|| format!("{}{early_suffix}", timestamp::format_utc(invoice.sealed_at_ms)));
    let rate_card_text = (!invoice.rate_card.is_empty())
        .then(|| format!("{}, version {}", invoice.rate_card, invoice.rate_card_version));
    for (name, value) in [
        ("from:", &invoice.issuer),
        ("to:", &invoice.display_name),
        ("corrects:", &invoice.corrects),
        ("reason:", &invoice.reason),
        ("rate card:", &rate_card_text.unwrap_or_default()),
        ("sealed:", &sealed_at_text.unwrap_or_default()),
        ("digest:", &invoice.digest),
    ] {
        if !value.is_empty() {
            page.append_line(format_args!("{name:<10} {}", human::escape_control_chars(value)));
        }
    }
    page.append_line("");
    add_lines_table(&mut page, &invoice.lines, &invoice.currency);
    page.append_line(human::escape_control_chars(&format!("total: {} {}", invoice.total, invoice.currency)));
    if !invoice.tenants.is_empty() {
        page.append_line("");
        let rows = invoice
            .tenants
            .iter()
            .map(|row| vec![row.name.clone(), row.amount.clone(), text::format_labels(&row.labels)]);
        table::append_table(&mut page, &[Text("tenant"), Number(&invoice.currency), Text("labels")], rows);
    }
    if !credit_notes.is_empty() {
        page.append_line("");
        let rows = credit_notes
            .iter()
            .map(|note| vec![note.number.clone(), note.total.clone(), note.reason.clone()]);
        table::append_table(
            &mut page,
            &[Text("credit note"), Number(&invoice.currency), Text("reason")],
            rows,
        );
    }
    page
}

pub fn add_lines_table(page: &mut TextPage, lines: &[v1::InvoiceLine], currency: &str) {
    let rows = lines.iter().cloned().map(|line| {
        vec![
            line.number.to_string(),
            line.description,
            line.first_day,
            line.last_day,
            line.quantity,
            line.unit,
            line.amount,
        ]
    });
    let columns = [
        Number("line"),
        Text("item"),
        Text("from"),
        Text("through"),
        Number("quantity"),
        Text("unit"),
        Number(currency),
    ];
    table::append_table(page, &columns, rows);
}

/// Formats a table with one row per invoice.
pub fn render_invoice_list(invoices: &[v1::Invoice]) -> TextPage {
    let rows = invoices.iter().cloned().map(|row| {
        let sealed_at_text = timestamp::format_utc(row.sealed_at_ms);
        vec![row.number, row.organisation, row.month, row.total, row.currency, sealed_at_text, row.corrects]
    });
    let columns = [
        Text("number"),
        Text("organisation"),
        Text("month"),
        Number("total"),
        Text("currency"),
        Text("sealed"),
        Text("corrects"),
    ];
    table::table_page(&columns, rows)
}

/// Converts a protobuf enum name such as `KIND_CREDIT_NOTE` to `credit_note`.
fn kind_enum_name_to_snake_case(name: &str) -> String {
    name.trim_start_matches("KIND_").to_lowercase()
}

/// Returns the invoice fields that appear in a list, as JSON.
pub fn invoice_summary_json(invoice: &v1::Invoice) -> Value {
    json!({
        "number": invoice.number, "kind": kind_enum_name_to_snake_case(invoice.kind().as_str_name()), "organisation": invoice.organisation,
        "display_name": invoice.display_name, "issuer": invoice.issuer, "month": invoice.month, "currency": invoice.currency, "total": invoice.total,
        "rate_card": invoice.rate_card, "rate_card_version": invoice.rate_card_version, "sealed_at_ms": invoice.sealed_at_ms,
        "early": invoice.early, "final": invoice.is_final, "corrects": invoice.corrects, "reason": invoice.reason, "digest": invoice.digest,
    })
}

/// Returns a full invoice with its credit notes as JSON.
pub fn invoice_details_json(invoice: &v1::Invoice, credit_notes: &[v1::Invoice]) -> Value {
    let tenant_to_json = |row: &v1::InvoiceTenant| json!({ "id": row.id, "name": row.name, "labels": row.labels, "amount": row.amount });
    let lane_to_json =
        |lane: &v1::UsageCutLane| json!({ "origin": lane.origin.map(origin_json), "end": lane.end });
    let mut invoice_json = invoice_summary_json(invoice);
    invoice_json["lines"] = invoice.lines.iter().map(invoice_line_to_json).collect();
    invoice_json["tenants"] = invoice.tenants.iter().map(tenant_to_json).collect();
    invoice_json["cut"] = invoice.cut.iter().flat_map(|cut| &cut.lanes).map(lane_to_json).collect();
    invoice_json["credit_notes"] = credit_notes.iter().map(invoice_summary_json).collect();
    invoice_json
}

/// Returns the origin of a `system/usage` lane as JSON.
pub fn origin_json(origin: v1::Origin) -> Value {
    json!({ "region": origin.region, "incarnation": origin.incarnation })
}

pub fn invoice_line_to_json(line: &v1::InvoiceLine) -> Value {
    let shares = line.shares.iter().map(
        |share| json!({ "tenant_id": share.tenant_id, "counted": share.counted, "amount": share.amount }),
    );
    json!({
        "number": line.number, "kind": kind_enum_name_to_snake_case(line.kind().as_str_name()), "description": line.description, "meter": line.meter,
        "region": line.region, "first_day": line.first_day, "last_day": line.last_day, "quantity": line.quantity, "unit": line.unit,
        "counted": line.counted, "amount": line.amount,"name": line.name,  "steps": line.steps, "shares": shares.collect::<Value>(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn title_marks_final_invoice() {
        let invoice = v1::Invoice { number: "INV-000001".into(), is_final: true, ..sample_draft_invoice() };
        assert!(
            invoice_title(&invoice).starts_with("final invoice INV-000001 "),
            "{}",
            invoice_title(&invoice)
        );
        let preview = v1::Invoice { is_final: true, ..sample_draft_invoice() };
        assert!(
            invoice_title(&preview).starts_with("draft final invoice for "),
            "{}",
            invoice_title(&preview)
        );
    }

    fn sample_draft_invoice() -> v1::Invoice {
        let line = v1::InvoiceLine {
            number: 1,
            kind: v1::invoice_line::Kind::Usage.into(),
            description: "Ingress".into(),
            first_day: "2024-03-01".into(),
            last_day: "2024-03-31".into(),
            quantity: "1.5".into(),
            unit: "GiB".into(),
            amount: "0.15".into(),
            ..Default::default()
        };
        v1::Invoice {
            kind: invoice::Kind::Invoice.into(),
            organisation: "acme".into(),
            display_name: "Acme\u{1b}[31m".into(),
            month: "2024-03".into(),
            currency: "EUR".into(),
            rate_card: "list".into(),
            rate_card_version: 2,
            lines: vec![line],
            total: "0.15".into(),
            ..Default::default()
        }
    }

    #[test]
    fn draft_is_labelled_as_draft() {
        let expected = r"draft invoice for acme, 2024-03
to:        Acme\u{1b}[31m
rate card: list, version 2

LINE  ITEM     FROM        THROUGH     QUANTITY  UNIT   EUR
   1  Ingress  2024-03-01  2024-03-31       1.5  GiB   0.15
total: 0.15 EUR
";
        assert_eq!(render_invoice_details(&sample_draft_invoice(), &[]).as_str(), expected);
    }

    #[test]
    fn sealed_invoice_shows_number_and_credit_notes() {
        let sealed_invoice = v1::Invoice {
            number: "INV-000001".into(),
            sealed_at_ms: 1_709_553_600_000,
            early: true,
            ..sample_draft_invoice()
        };
        let kind = invoice::Kind::CreditNote.into();
        let credit_notes = [v1::Invoice {
            number: "CN-000001".into(),
            kind,
            total: "-0.05".into(),
            reason: "a\nb".into(),
            ..sample_draft_invoice()
        }];
        let page = render_invoice_details(&sealed_invoice, &credit_notes);
        for part in [
            "invoice INV-000001 of acme",
            "12:00:00Z, before the end of the month",
            r"CN-000001    -0.05  a\nb",
        ] {
            assert!(page.as_str().contains(part), "{part}: {}", page.as_str());
        }
        let json = invoice_details_json(&sealed_invoice, &credit_notes);
        assert_eq!(
            [&json["kind"], &json["lines"][0]["kind"], &json["credit_notes"][0]["kind"]],
            ["invoice", "usage", "credit_note"]
        );
    }
}
