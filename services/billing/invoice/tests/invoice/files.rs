//! Tests HTML, PDF and CSV rendering, including names that attempt injection.

use std::collections::BTreeMap;

use meridian_invoice::render_invoice_file;
use meridian_wire::v1;
use meridian_wire::v1::get_invoice_request::Format;

use crate::harness::{cluster_with_two_invoices, parse_cents};

const INJECTION_TEXT: &str = "=cmd|' /C calc'!A0 <script>\"&\", (Zoë) \\ € 東京\nnext";

fn invoice_with_injection_text() -> v1::Invoice {
    let mut invoice = cluster_with_two_invoices().1;
    (invoice.display_name, invoice.issuer, invoice.reason) =
        (INJECTION_TEXT.into(), INJECTION_TEXT.into(), INJECTION_TEXT.into());
    invoice.lines[0].description = INJECTION_TEXT.into();
    invoice.lines[0].steps.push(INJECTION_TEXT.into());
    invoice.tenants[0].name = "-shop".into();
    invoice.tenants[0]
        .labels
        .extend([(INJECTION_TEXT.into(), INJECTION_TEXT.into()), ("team".into(), "\t@red".into())]);
    invoice
}

fn render_text(invoice: &v1::Invoice, format: Format) -> String {
    String::from_utf8_lossy(&render_invoice_file(invoice, format).unwrap().bytes).into_owned()
}

fn csv_rows(invoice: &v1::Invoice, format: Format) -> Vec<BTreeMap<String, String>> {
    csv::Reader::from_reader(render_text(invoice, format).as_bytes())
        .deserialize()
        .map(Result::unwrap)
        .collect()
}

#[test]
fn files_are_named_and_deterministic() {
    let (cluster, invoice) = cluster_with_two_invoices();
    let formats = [Format::Html, Format::Pdf, Format::Csv, Format::Focus];
    let file_names = formats.map(|format| render_invoice_file(&invoice, format).unwrap().name);
    assert_eq!(file_names, ["INV-000002.html", "INV-000002.pdf", "INV-000002.csv", "INV-000002.focus.csv"]);
    assert_eq!(
        render_invoice_file(&cluster.draft(1, "03"), Format::Pdf).unwrap().name,
        "draft-acme-2026-03.pdf"
    );
    assert!(formats.into_iter().all(|format| render_invoice_file(&invoice, format)
        == render_invoice_file(&cluster_with_two_invoices().1, format)));
    assert_eq!(
        (
            render_invoice_file(&invoice, Format::Unspecified),
            render_invoice_file(&v1::Invoice::default(), Format::Html)
        ),
        (None, None)
    );
}

#[test]
fn html_escapes_text_and_shows_cost_by_label() {
    let html = render_text(&invoice_with_injection_text(), Format::Html);
    assert!(!html.contains("<script") && !html.contains("src=") && !html.contains("href="));
    assert_eq!(html.matches("&lt;script&gt;&quot;&amp;&quot;, (Zoë) \\ € 東京").count(), 7);
    let position_of = |text| html.find(text).unwrap();
    assert!(
        position_of("Cost by project") < position_of("Cost by cost-centre")
            && html.contains("<td>(none)</td>")
    );
}

#[test]
fn csv_sums_to_total_and_escapes_formulas() {
    let (mut cluster, invoice) = cluster_with_two_invoices();
    let credit_note = cluster.issue_credit_note(&invoice.number, 0, "1.01", "sorry").unwrap();
    for invoice in [invoice_with_injection_text(), credit_note] {
        for (format, amount) in [(Format::Csv, "amount"), (Format::Focus, "BilledCost")] {
            let rows = csv_rows(&invoice, format);
            assert_eq!(
                rows.iter().map(|row| parse_cents(&row[amount])).sum::<i64>(),
                parse_cents(&invoice.total)
            );
            for cell in rows.iter().flat_map(|row| row.keys().chain(row.values())) {
                assert!(
                    !cell.starts_with(['=', '+', '-', '@', '\t']) || cell.parse::<f64>().is_ok(),
                    "{cell}"
                );
            }
        }
    }
    let first_row = &csv_rows(&invoice_with_injection_text(), Format::Csv)[0];
    assert_eq!(
        [&first_row["description"], &first_row["tenant"], &first_row["label:team"]],
        [&format!("'{INJECTION_TEXT}"), "'-shop", "'\t@red"]
    );
}

#[test]
fn focus_export_follows_specification() {
    let invoice = invoice_with_injection_text();
    let rows = csv_rows(&invoice, Format::Focus);
    let required_columns = "BilledCost BillingAccountId BillingCurrency BillingPeriodEnd BillingPeriodStart ChargeCategory ChargePeriodEnd \
        ChargePeriodStart ContractedCost EffectiveCost HostProviderName InvoiceIssuerName ListCost ServiceCategory ServiceName ServiceProviderName";
    for row in &rows {
        assert!(required_columns.split(' ').all(|column| !row[column].is_empty()), "{row:?}");
        for column in
            ["PricingQuantity", "PricingUnit", "ConsumedQuantity", "ConsumedUnit", "SkuPriceId", "RegionId"]
        {
            assert_eq!(row[column].is_empty(), row["ChargeCategory"] != "Usage", "{column} of {row:?}");
        }
        if row["ChargeCategory"] == "Usage" && row["ChargeClass"].is_empty() {
            let parse_column = |column: &str| row[column].parse::<f64>().unwrap();
            for (price, cost) in [("ListUnitPrice", "ListCost"), ("ContractedUnitPrice", "ContractedCost")] {
                assert!(
                    (parse_column(price) * parse_column("PricingQuantity") - parse_column(cost)).abs() < 1e-9,
                    "{row:?}"
                );
            }
        }
    }
    let tags: BTreeMap<String, String> = serde_json::from_str(&rows[0]["Tags"]).unwrap();
    assert_eq!(tags, invoice.tenants[0].labels);
    let summarise_row = |row: &BTreeMap<String, String>| {
        let columns = [
            "BillingPeriodEnd",
            "ChargePeriodEnd",
            "ChargeClass",
            "PricingQuantity",
            "PricingUnit",
            "RegionId",
        ];
        columns.map(|column| row[column].as_str()).join("|")
    };
    assert_eq!(summarise_row(&rows[0]), "2026-03-01T00:00:00Z|2026-03-01T00:00:00Z||0.777|KB|global");
    let adjustment_row = rows.iter().find(|row| row["x_InvoiceLine"] == "5").unwrap();
    assert_eq!(
        summarise_row(adjustment_row),
        "2026-03-01T00:00:00Z|2026-01-16T00:00:00Z|Correction|17|Requests|eu"
    );
}

#[test]
fn pdf_paginates_and_notes_missing_glyphs() {
    let one_page_pdf = render_text(&cluster_with_two_invoices().0.draft(1, "03"), Format::Pdf);
    assert!(
        one_page_pdf.starts_with("%PDF-")
            && one_page_pdf.contains("page 1 of 1")
            && !one_page_pdf.contains("U+")
    );

    let mut invoice = cluster_with_two_invoices().1;
    invoice.display_name = "Tokyo 東京".to_owned();
    invoice.lines[0].description = "W".repeat(500);
    invoice.lines = invoice.lines.iter().cycle().take(100).cloned().collect();
    let multi_page_pdf = render_text(&invoice, Format::Pdf);
    assert!(
        multi_page_pdf.contains("Tokyo [U+6771][U+4EAC]")
            && multi_page_pdf.contains("page 5 of ")
            && !multi_page_pdf.contains(&"W".repeat(35))
    );
    // The footnote contains a non-ASCII ellipsis, so the PDF stores it as a hex string.
    let footnote_hex: String =
        "is the Unicode code point".bytes().map(|byte| format!("{byte:02X}")).collect();
    assert!(multi_page_pdf.contains(&footnote_hex));
}

#[test]
fn pdf_embeds_font_only_for_text_beyond_windows_1252() {
    let mut invoice = cluster_with_two_invoices().1;
    invoice.display_name = "Zoë €".to_owned();
    assert!(!render_text(&invoice, Format::Pdf).contains("/FontFile2"));
    invoice.display_name = "Łódź, Київ, Αθήνα, Việt Nam".to_owned();
    let pdf = render_text(&invoice, Format::Pdf);
    assert!(pdf.contains("/FontFile2") && !pdf.contains("[U+"));
    for code in ["<0141>", "<017A>", "<0457>", "<03B8>", "<1EC7>"] {
        assert!(pdf.contains(code), "{code} is missing from the map for copying and searching");
    }
}
