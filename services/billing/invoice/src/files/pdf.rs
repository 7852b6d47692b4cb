//! Renders an invoice as an A4 PDF.
//!
//! Text is set in Helvetica, which every PDF reader has, or in an embedded font if it goes beyond Windows-1252. A
//! character that neither font has is written as its code point, and a footnote explains this.

use pdf_writer::{Content, Name, Pdf, Rect, Ref, Str, TextStr};

use super::pdf_font::{self, EmbeddedFont};
use super::statement::{InvoiceTable, InvoiceTableRow, PrintableInvoice};

/// The page size in points. Coordinates start at the lower left corner.
const PAGE_SIZE_PT: (f32, f32) = (595.0, 842.0);
const CONTENT_LEFT_X: f32 = 56.0;
const CONTENT_RIGHT_X: f32 = PAGE_SIZE_PT.0 - 56.0;
const CONTENT_TOP_Y: f32 = PAGE_SIZE_PT.1 - 56.0;
const CONTENT_BOTTOM_Y: f32 = 64.0;
/// The x coordinates of the left edges of the table's columns. Amounts are right-aligned within their column.
const TEXT_COLUMN_X: f32 = CONTENT_LEFT_X + 22.0;
const QUANTITY_COLUMN_X: f32 = 335.0;
const AMOUNT_COLUMN_X: f32 = 455.0;

const STANDARD_FONT_NAMES: [&[u8]; 2] = [b"Helvetica", b"Helvetica-Bold"];

/// The Windows-1252 characters from 0x80, where Latin-1 has control codes. A space marks an unassigned byte.
const WINDOWS_1252_HIGH_CHARS: &str = "€ ‚ƒ„…†‡ˆ‰Š‹Œ Ž  ‘’“”•–—˜™š›œ žŸ";

#[derive(Clone, Copy)]
struct TextStyle {
    font_size_pt: f32,
    bold: bool,
    gray_level: f32,
}

const TITLE_STYLE: TextStyle = TextStyle { font_size_pt: 20.0, bold: true, gray_level: 0.0 };
const PLAIN_STYLE: TextStyle = TextStyle { font_size_pt: 9.5, bold: false, gray_level: 0.0 };
const BOLD_STYLE: TextStyle = TextStyle { bold: true, ..PLAIN_STYLE };
const FAINT_STYLE: TextStyle = TextStyle { gray_level: 0.35, ..PLAIN_STYLE };
const SMALL_STYLE: TextStyle = TextStyle { font_size_pt: 8.0, ..FAINT_STYLE };

impl TextStyle {
    fn line_height(self) -> f32 {
        self.font_size_pt * 1.4
    }

    /// Estimates the width of `text` in points. Exact for amounts, and never an underestimate for other text.
    fn estimate_width(self, text: impl IntoIterator<Item = char>) -> f32 {
        let char_width_thousandths = |c: char| match c {
            ' ' | '.' | ',' | 'i' | 'j' | 'l' | 'I' | '/' => 278.0,
            '-' | ':' | ';' | '(' | ')' | '[' | ']' | 'f' | 't' => 333.0,
            '0'..='9' => 556.0,
            'm' | 'w' | 'M' => 889.0,
            'a'..='z' | '+' if self.bold => 611.0,
            'a'..='z' | '+' => 584.0,
            'C' | 'G' | 'O' | 'Q' => 778.0,
            'A'..='V' | 'X'..='Z' => 722.0,
            c if win_ansi_byte(c).is_some() => 1015.0,
            c => pdf_font::glyph_id(c).map_or(0.0, pdf_font::glyph_width),
        };
        text.into_iter().map(char_width_thousandths).sum::<f32>() * self.font_size_pt / 1000.0
    }

    /// Wraps `text` to `max_width`, breaking between words, or inside a word that is too long.
    fn wrap(self, mut text: &str, max_width: f32) -> Vec<String> {
        let mut lines = Vec::new();
        while let Some(first_char) = text.chars().next() {
            let mut width = 0.0;
            let overflowing_char = text.char_indices().find(|(_, c)| {
                width += self.estimate_width([*c]);
                width > max_width
            });
            let line_end = overflowing_char.map_or(text.len(), |(index, c)| {
                text[..index + c.len_utf8()].rfind(' ').unwrap_or(index).max(first_char.len_utf8())
            });
            lines.push(text[..line_end].to_owned());
            text = text[line_end..].trim_ascii_start();
        }
        lines
    }
}

/// The character's byte in Windows-1252.
fn win_ansi_byte(c: char) -> Option<u8> {
    match c {
        ' '..='~' | '\u{a0}'..='\u{ff}' => Some(c as u8),
        _ => WINDOWS_1252_HIGH_CHARS
            .chars()
            .position(|candidate| candidate == c)
            .map(|index| 0x80 + index as u8),
    }
}

/// Lays out text top to bottom, starting new pages as needed.
struct PdfPageWriter {
    finished_pages: Vec<Content>,
    current_page: Content,
    /// The baseline of the last printed line.
    baseline_y: f32,
    /// Whether any character that the fonts lack was replaced with its code point, in the form `[U+XXXX]`.
    has_escaped_chars: bool,
    font: EmbeddedFont,
}

impl PdfPageWriter {
    /// Replaces characters that neither font has with their code points.
    fn escape_unprintable(&mut self, text: &str) -> String {
        let mut printable_text = String::new();
        for c in text.chars() {
            match c {
                '\t' | '\n' | '\r' => printable_text.push(' '),
                c if win_ansi_byte(c).is_some() || pdf_font::glyph_id(c).is_some() => printable_text.push(c),
                c => {
                    self.has_escaped_chars = true;
                    printable_text += &format!("[U+{:04X}]", u32::from(c));
                }
            }
        }
        printable_text
    }

    /// Starts a new page if less than `height` remains. Returns whether it did.
    fn ensure_space(&mut self, height: f32) -> bool {
        let is_page_full = self.baseline_y - height < CONTENT_BOTTOM_Y;
        if is_page_full {
            self.finished_pages.push(std::mem::replace(&mut self.current_page, Content::new()));
            self.baseline_y = CONTENT_TOP_Y;
        }
        is_page_full
    }

    /// Prints columns of `(text, left, right, style)` side by side, wrapping each, with `amount` right-aligned on the
    /// first line.
    fn print_columns(&mut self, columns: &[(&str, f32, f32, TextStyle)], amount: &str) {
        let Some(&(.., style)) = columns.first() else { return };
        let wrapped_columns: Vec<_> = columns
            .iter()
            .map(|&(text, left, right, style)| style.wrap(&self.escape_unprintable(text), right - left))
            .collect();
        for line in 0..wrapped_columns.iter().map(Vec::len).max().unwrap_or(0).max(1) {
            self.ensure_space(style.line_height());
            self.baseline_y -= style.line_height();
            for (lines, &(_, left, _, style)) in wrapped_columns.iter().zip(columns) {
                if let Some(text) = lines.get(line) {
                    draw_text(&mut self.current_page, &mut self.font, text, left, self.baseline_y, style);
                }
            }
            if line == 0 && !amount.is_empty() {
                // Amounts are never wrapped, so shrink one that is too wide.
                let text = self.escape_unprintable(amount);
                let text_width_in = |style: TextStyle| style.estimate_width(text.chars());
                let style = TextStyle {
                    font_size_pt: style.font_size_pt
                        * ((CONTENT_RIGHT_X - AMOUNT_COLUMN_X) / text_width_in(style)).min(1.0),
                    ..style
                };
                draw_text(
                    &mut self.current_page,
                    &mut self.font,
                    &text,
                    CONTENT_RIGHT_X - text_width_in(style),
                    self.baseline_y,
                    style,
                );
            }
        }
    }

    fn draw_horizontal_line(&mut self, gray_level: f32) {
        self.baseline_y -= 5.0;
        self.current_page
            .set_stroke_gray(gray_level)
            .set_line_width(0.5)
            .move_to(CONTENT_LEFT_X, self.baseline_y)
            .line_to(CONTENT_RIGHT_X, self.baseline_y)
            .stroke();
    }

    fn print_heading(&mut self, table: &InvoiceTable, statement: &PrintableInvoice) {
        self.print_columns(
            &[(&table.heading, CONTENT_LEFT_X, AMOUNT_COLUMN_X, BOLD_STYLE)],
            statement.currency.code(),
        );
        self.draw_horizontal_line(0.0);
    }

    fn print_table(&mut self, table: &InvoiceTable, statement: &PrintableInvoice) {
        self.baseline_y -= 18.0;
        self.ensure_space(6.0 * PLAIN_STYLE.line_height());
        self.print_heading(table, statement);
        for InvoiceTableRow { line_number, description, pricing_steps, quantity, amount } in &table.rows {
            // Reserve space for the invoice total as well as this line, so that the total is never alone on a page.
            if self.ensure_space(
                3.0 * PLAIN_STYLE.line_height()
                    + pricing_steps.len().min(8) as f32 * SMALL_STYLE.line_height(),
            ) {
                self.print_heading(table, statement);
            }
            let (left, right) = if line_number.is_empty() {
                (CONTENT_LEFT_X, AMOUNT_COLUMN_X - 8.0)
            } else {
                (TEXT_COLUMN_X, QUANTITY_COLUMN_X - 8.0)
            };
            self.print_columns(
                &[
                    (description, left, right, PLAIN_STYLE),
                    (line_number, CONTENT_LEFT_X, TEXT_COLUMN_X, FAINT_STYLE),
                    (quantity, QUANTITY_COLUMN_X, AMOUNT_COLUMN_X, PLAIN_STYLE),
                ],
                amount,
            );
            for step in pricing_steps {
                self.print_columns(&[(step, TEXT_COLUMN_X, AMOUNT_COLUMN_X, SMALL_STYLE)], "");
            }
            self.draw_horizontal_line(0.85);
        }
        self.print_columns(&[("Total", CONTENT_LEFT_X, AMOUNT_COLUMN_X, BOLD_STYLE)], &statement.total);
    }
}

fn draw_text(
    page: &mut Content,
    embedded_font: &mut EmbeddedFont,
    text: &str,
    x: f32,
    y: f32,
    style: TextStyle,
) {
    let (font, bytes) = match text.chars().map(win_ansi_byte).collect::<Option<Vec<u8>>>() {
        Some(bytes) => (Name(STANDARD_FONT_NAMES[usize::from(style.bold)]), bytes),
        None => (pdf_font::FONT_NAME, embedded_font.encode(text)),
    };
    page.set_fill_gray(style.gray_level)
        .begin_text()
        .set_font(font, style.font_size_pt)
        .next_line(x, y)
        .show(Str(&bytes))
        .end_text();
}

fn lay_out_pages(statement: &PrintableInvoice) -> (Vec<Content>, EmbeddedFont) {
    let mut writer = PdfPageWriter {
        finished_pages: Vec::new(),
        current_page: Content::new(),
        baseline_y: CONTENT_TOP_Y,
        has_escaped_chars: false,
        font: EmbeddedFont::default(),
    };
    writer.print_columns(&[(&statement.title, CONTENT_LEFT_X, CONTENT_RIGHT_X, TITLE_STYLE)], "");
    writer.baseline_y -= 12.0;
    for (name, value) in &statement.header_fields {
        writer.print_columns(
            &[
                (value, CONTENT_LEFT_X + 64.0, CONTENT_RIGHT_X, PLAIN_STYLE),
                (name, CONTENT_LEFT_X, CONTENT_LEFT_X + 64.0, FAINT_STYLE),
            ],
            "",
        );
    }
    for table in &statement.tables {
        writer.print_table(table, statement);
    }
    writer.baseline_y -= 18.0;
    let escape_note = "[U+…] is the Unicode code point of a character that this font cannot display. The HTML version of \
     the invoice shows the character.";
    for note in
        statement.footnotes.iter().map(String::as_str).chain(writer.has_escaped_chars.then_some(escape_note))
    {
        writer.print_columns(&[(note, CONTENT_LEFT_X, CONTENT_RIGHT_X, SMALL_STYLE)], "");
    }

    let title = writer.escape_unprintable(&statement.title);
    let mut pages = writer.finished_pages;
    pages.push(writer.current_page);
    let page_count = pages.len();
    for (number, page) in (1..).zip(&mut pages) {
        draw_text(
            page,
            &mut writer.font,
            &format!("{title}, page {number} of {page_count}"),
            CONTENT_LEFT_X,
            36.0,
            SMALL_STYLE,
        );
    }
    (pages, writer.font)
}

pub(super) fn render_pdf(statement: &PrintableInvoice) -> Vec<u8> {
    let (mut pdf, mut next_ref) = (Pdf::new(), Ref::new(1));
    let [catalog, page_tree, info, plain_font, bold] = [(); 5].map(|()| next_ref.bump());
    pdf.catalog(catalog).pages(page_tree).lang(TextStr("en"));
    pdf.document_info(info).title(TextStr(&statement.title)).producer(TextStr("Meridian"));
    for (id, font) in [plain_font, bold].into_iter().zip(STANDARD_FONT_NAMES) {
        pdf.type1_font(id).base_font(Name(font)).encoding_predefined(Name(b"WinAnsiEncoding"));
    }
    let mut pages = Vec::new();
    let (contents, embedded_font) = lay_out_pages(statement);
    let embedded_font = embedded_font.write(&mut pdf, &mut next_ref).map(|id| (pdf_font::FONT_NAME, id));
    for content in contents {
        let (id, stream) = (next_ref.bump(), next_ref.bump());
        pdf.stream(stream, &content.finish());
        let mut page = pdf.page(id);
        page.parent(page_tree)
            .media_box(Rect::new(0.0, 0.0, PAGE_SIZE_PT.0, PAGE_SIZE_PT.1))
            .contents(stream);
        page.resources()
            .fonts()
            .pair(Name(STANDARD_FONT_NAMES[0]), plain_font)
            .pair(Name(STANDARD_FONT_NAMES[1]), bold)
            .pairs(embedded_font);
        pages.push(id);
    }
    pdf.pages(page_tree).count(pages.len() as i32).kids(pages);
    pdf.finish()
}
