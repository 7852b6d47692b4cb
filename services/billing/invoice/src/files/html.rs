//! Renders an invoice as one HTML page, without scripts or external resources. All text is escaped with [`HtmlEscaped`].

use std::fmt::{self, Write as _};

use super::statement::{InvoiceTable, InvoiceTableRow, PrintableInvoice};

const HTML_HEAD: &str = r#"<!doctype html>
<html lang="en">
<head>
<meta charset="utf-8">
<meta http-equiv="Content-Security-Policy" content="default-src 'none'; style-src 'unsafe-inline'">
<meta name="viewport" content="width=device-width, initial-scale=1">
<style>
body { font: 15px/1.45 system-ui, sans-serif; color: #1a1a1a; background: #fff; max-width: 52rem; margin: 2.5rem auto; padding: 0 1rem; overflow-wrap: anywhere }
h1 { font-size: 1.7rem; margin: 0 0 1rem }
dl { display: grid; grid-template-columns: max-content 1fr; gap: .2rem 1.5rem }
dt, small, footer { color: #555 }
dd { margin: 0 }
table { width: 100%; border-collapse: collapse; margin-top: 2rem }
th, td { padding: .4rem .5rem; border-bottom: 1px solid #ddd; text-align: left; vertical-align: top }
thead th { border-bottom-color: #1a1a1a }
small { display: block }
.number { width: 1%; white-space: nowrap; color: #555 }
.figure { text-align: right; white-space: nowrap; font-variant-numeric: tabular-nums }
.total th { border-top: 1px solid #1a1a1a; border-bottom: 0 }
tr { break-inside: avoid }
footer { margin-top: 2rem; font-size: .85rem }
@page { margin: 18mm }
@media print { body { margin: 0; padding: 0; max-width: none; font-size: 10pt } }
</style>
"#;

/// Displays a string with HTML special characters escaped.
struct HtmlEscaped<'a>(&'a str);

impl fmt::Display for HtmlEscaped<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.chars().try_for_each(|c| match c {
            '&' => f.write_str("&amp;"),
            '<' => f.write_str("&lt;"),
            '>' => f.write_str("&gt;"),
            '"' => f.write_str("&quot;"),
            '\'' => f.write_str("&#39;"),
            c => f.write_char(c),
        })
    }
}

pub(super) fn render_html(statement: &PrintableInvoice) -> String {
    let title = HtmlEscaped(&statement.title);
    let mut html_page =
        format!("{HTML_HEAD}<title>{title}</title>\n</head>\n<body>\n<main>\n<h1>{title}</h1>\n<dl>\n");
    for (name, value) in &statement.header_fields {
        html_page += &format!("<dt>{name}</dt><dd>{}</dd>\n", HtmlEscaped(value));
    }
    html_page += "</dl>\n";
    for section in &statement.tables {
        html_page += &render_table(section, statement);
    }
    html_page += "</main>\n<footer>\n";
    for note in &statement.footnotes {
        html_page += &format!("<p>{}</p>\n", HtmlEscaped(note));
    }
    html_page + "</footer>\n</body>\n</html>\n"
}

fn render_table(table: &InvoiceTable, statement: &PrintableInvoice) -> String {
    let has_line_numbers = table.rows.iter().any(|row| !row.line_number.is_empty());
    let (heading_colspan, quantity) =
        if has_line_numbers { (2, "<th scope=\"col\" class=\"figure\">Quantity</th>") } else { (1, "") };
    let render_row = |row: &InvoiceTableRow| {
        let pricing_steps_html: String =
            row.pricing_steps.iter().map(|step| format!("<small>{}</small>", HtmlEscaped(step))).collect();
        let mut cells_html = format!("<td>{}{pricing_steps_html}</td>", HtmlEscaped(&row.description));
        if has_line_numbers {
            let (number, quantity) = (HtmlEscaped(&row.line_number), HtmlEscaped(&row.quantity));
            cells_html =
                format!("<td class=\"number\">{number}</td>{cells_html}<td class=\"figure\">{quantity}</td>");
        }
        format!("<tr>{cells_html}<td class=\"figure\">{}</td></tr>\n", HtmlEscaped(&row.amount))
    };
    format!(
        "<table>\n<thead><tr><th scope=\"col\" colspan=\"{heading_colspan}\">{}</th>{quantity}<th scope=\"col\" class=\"figure\">{}</th></tr></thead>\n\
         <tbody>\n{}<tr class=\"total\"><th scope=\"row\" colspan=\"{}\">Total</th><th class=\"figure\">{}</th></tr>\n</tbody>\n</table>\n",
        HtmlEscaped(&table.heading),
        statement.currency,
        table.rows.iter().map(render_row).collect::<String>(),
        2 * heading_colspan - 1,
        HtmlEscaped(&statement.total),
    )
}
