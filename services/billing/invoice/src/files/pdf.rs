//! Renders an invoice as an A4 PDF.
//!
//! Text is set in Helvetica, which every PDF reader has, or in an embedded font if it goes beyond Windows-1252. A
//! character that neither font has is written as its code point, and a footnote explains this.

use pdf_writer::{Content, Name, Pdf, Rect, Ref, Str, TextStr};

use super::pdf_font::{self, EmbeddedFont};
use super::statement::{Row, Statement, Table};

/// The page size in points. Coordinates start at the lower left corner.
const PAGE_SIZE: (f32, f32) = (595.0, 842.0);
const LEFT: f32 = 56.0;
const RIGHT: f32 = PAGE_SIZE.0 - 56.0;
const TOP: f32 = PAGE_SIZE.1 - 56.0;
const BOTTOM: f32 = 64.0;
/// The left edges of the table columns. Amounts are right-aligned.
const TEXT_X: f32 = LEFT + 22.0;
const QUANTITY_X: f32 = 335.0;
const AMOUNT_X: f32 = 455.0;

const FONTS: [&[u8]; 2] = [b"Helvetica", b"Helvetica-Bold"];

/// The Windows-1252 characters from 0x80, where Latin-1 has control codes. A space marks an unassigned byte.
const WIN_ANSI_HIGH: &str = "€ ‚ƒ„…†‡ˆ‰Š‹Œ Ž  ‘’“”•–—˜™š›œ žŸ";

#[derive(Clone, Copy)]
struct Style {
    size: f32,
    bold: bool,
    gray: f32,
}

const TITLE: Style = Style { size: 20.0, bold: true, gray: 0.0 };
const PLAIN: Style = Style { size: 9.5, bold: false, gray: 0.0 };
const BOLD: Style = Style { bold: true, ..PLAIN };
const FAINT: Style = Style { gray: 0.35, ..PLAIN };
const SMALL: Style = Style { size: 8.0, ..FAINT };

impl Style {
    fn height(self) -> f32 {
        self.size * 1.4
    }

    /// Estimates the width of `text` in points. Exact for amounts, and never an underestimate for other text.
    fn width(self, text: impl IntoIterator<Item = char>) -> f32 {
        let thousandths = |c: char| match c {
            ' ' | '.' | ',' | 'i' | 'j' | 'l' | 'I' | '/' => 278.0,
            '-' | ':' | ';' | '(' | ')' | '[' | ']' | 'f' | 't' => 333.0,
            '0'..='9' => 556.0,
            'm' | 'w' | 'M' => 889.0,
            'a'..='z' | '+' if self.bold => 611.0,
            'a'..='z' | '+' => 584.0,
            'C' | 'G' | 'O' | 'Q' => 778.0,
            'A'..='V' | 'X'..='Z' => 722.0,
            c if win_ansi(c).is_some() => 1015.0,
            c => pdf_font::glyph(c).map_or(0.0, pdf_font::width),
        };
        text.into_iter().map(thousandths).sum::<f32>() * self.size / 1000.0
    }

    /// Wraps `text` to `max_width`, breaking between words, or inside a word that is too long.
    fn wrap(self, mut text: &str, max_width: f32) -> Vec<String> {
        let mut lines = Vec::new();
        while let Some(first) = text.chars().next() {
            let mut width = 0.0;
            let overflow = text.char_indices().find(|(_, c)| {
                width += self.width([*c]);
                width > max_width
            });
            let end = overflow.map_or(text.len(), |(overflow, c)| {
                text[..overflow + c.len_utf8()].rfind(' ').unwrap_or(overflow).max(first.len_utf8())
            });
            lines.push(text[..end].to_owned());
            text = text[end..].trim_ascii_start();
        }
        lines
    }
}

/// The character's byte in Windows-1252.
fn win_ansi(c: char) -> Option<u8> {
    match c {
        ' '..='~' | '\u{a0}'..='\u{ff}' => Some(c as u8),
        _ => WIN_ANSI_HIGH.chars().position(|candidate| candidate == c).map(|index| 0x80 + index as u8),
    }
}

/// Lays out text top to bottom, starting new pages as needed.
struct PageWriter {
    finished_pages: Vec<Content>,
    page: Content,
    /// The baseline of the last printed line.
    y: f32,
    /// Whether any character was written as its code point.
    has_escapes: bool,
    font: EmbeddedFont,
}

impl PageWriter {
    /// Replaces characters that neither font has with their code points.
    fn printable(&mut self, text: &str) -> String {
        let mut printable = String::new();
        for c in text.chars() {
            match c {
                '\t' | '\n' | '\r' => printable.push(' '),
                c if win_ansi(c).is_some() || pdf_font::glyph(c).is_some() => printable.push(c),
                c => {
                    self.has_escapes = true;
                    printable += &format!("[U+{:04X}]", u32::from(c));
                }
            }
        }
        printable
    }

    /// Starts a new page if less than `height` remains. Returns whether it did.
    fn ensure_space(&mut self, height: f32) -> bool {
        let full = self.y - height < BOTTOM;
        if full {
            self.finished_pages.push(std::mem::replace(&mut self.page, Content::new()));
            self.y = TOP;
        }
        full
    }

    /// Prints columns of `(text, left, right, style)` side by side, wrapping each, with `amount` right-aligned on the
    /// first line.
    fn print(&mut self, columns: &[(&str, f32, f32, Style)], amount: &str) {
        let Some(&(.., style)) = columns.first() else { return };
        let wrapped: Vec<_> = columns
            .iter()
            .map(|&(text, left, right, style)| style.wrap(&self.printable(text), right - left))
            .collect();
        for line in 0..wrapped.iter().map(Vec::len).max().unwrap_or(0).max(1) {
            self.ensure_space(style.height());
            self.y -= style.height();
            for (lines, &(_, left, _, style)) in wrapped.iter().zip(columns) {
                if let Some(text) = lines.get(line) {
                    draw_text(&mut self.page, &mut self.font, text, left, self.y, style);
                }
            }
            if line == 0 && !amount.is_empty() {
                // Amounts are never wrapped, so shrink one that is too wide.
                let text = self.printable(amount);
                let width = |style: Style| style.width(text.chars());
                let style =
                    Style { size: style.size * ((RIGHT - AMOUNT_X) / width(style)).min(1.0), ..style };
                draw_text(&mut self.page, &mut self.font, &text, RIGHT - width(style), self.y, style);
            }
        }
    }

    fn draw_rule(&mut self, gray: f32) {
        self.y -= 5.0;
        self.page
            .set_stroke_gray(gray)
            .set_line_width(0.5)
            .move_to(LEFT, self.y)
            .line_to(RIGHT, self.y)
            .stroke();
    }

    fn print_heading(&mut self, table: &Table, statement: &Statement) {
        self.print(&[(&table.heading, LEFT, AMOUNT_X, BOLD)], statement.currency.code());
        self.draw_rule(0.0);
    }

    fn print_table(&mut self, table: &Table, statement: &Statement) {
        self.y -= 18.0;
        self.ensure_space(6.0 * PLAIN.height());
        self.print_heading(table, statement);
        for Row { number, text, steps, quantity, amount } in &table.rows {
            // Reserve space for the total too, so that it is never alone on a page.
            if self.ensure_space(3.0 * PLAIN.height() + steps.len().min(8) as f32 * SMALL.height()) {
                self.print_heading(table, statement);
            }
            let (left, right) =
                if number.is_empty() { (LEFT, AMOUNT_X - 8.0) } else { (TEXT_X, QUANTITY_X - 8.0) };
            self.print(
                &[
                    (text, left, right, PLAIN),
                    (number, LEFT, TEXT_X, FAINT),
                    (quantity, QUANTITY_X, AMOUNT_X, PLAIN),
                ],
                amount,
            );
            for step in steps {
                self.print(&[(step, TEXT_X, AMOUNT_X, SMALL)], "");
            }
            self.draw_rule(0.85);
        }
        self.print(&[("Total", LEFT, AMOUNT_X, BOLD)], &statement.total);
    }
}

fn draw_text(page: &mut Content, embedded: &mut EmbeddedFont, text: &str, x: f32, y: f32, style: Style) {
    let (font, bytes) = match text.chars().map(win_ansi).collect::<Option<Vec<u8>>>() {
        Some(bytes) => (Name(FONTS[usize::from(style.bold)]), bytes),
        None => (pdf_font::NAME, embedded.encode(text)),
    };
    page.set_fill_gray(style.gray)
        .begin_text()
        .set_font(font, style.size)
        .next_line(x, y)
        .show(Str(&bytes))
        .end_text();
}

fn lay_out(statement: &Statement) -> (Vec<Content>, EmbeddedFont) {
    let mut writer = PageWriter {
        finished_pages: Vec::new(),
        page: Content::new(),
        y: TOP,
        has_escapes: false,
        font: EmbeddedFont::default(),
    };
    writer.print(&[(&statement.title, LEFT, RIGHT, TITLE)], "");
    writer.y -= 12.0;
    for (name, value) in &statement.details {
        writer.print(&[(value, LEFT + 64.0, RIGHT, PLAIN), (name, LEFT, LEFT + 64.0, FAINT)], "");
    }
    for table in &statement.tables {
        writer.print_table(table, statement);
    }
    writer.y -= 18.0;
    let escape_note = "[U+…] is the Unicode code point of a character that this font cannot display. The HTML version of \
     the invoice shows the character.";
    for note in statement.notes.iter().map(String::as_str).chain(writer.has_escapes.then_some(escape_note)) {
        writer.print(&[(note, LEFT, RIGHT, SMALL)], "");
    }

    let title = writer.printable(&statement.title);
    let mut pages = writer.finished_pages;
    pages.push(writer.page);
    let count = pages.len();
    for (number, page) in (1..).zip(&mut pages) {
        draw_text(page, &mut writer.font, &format!("{title}, page {number} of {count}"), LEFT, 36.0, SMALL);
    }
    (pages, writer.font)
}

pub(super) fn write(statement: &Statement) -> Vec<u8> {
    let (mut pdf, mut next) = (Pdf::new(), Ref::new(1));
    let [catalog, tree, info, plain, bold] = [(); 5].map(|()| next.bump());
    pdf.catalog(catalog).pages(tree).lang(TextStr("en"));
    pdf.document_info(info).title(TextStr(&statement.title)).producer(TextStr("Meridian"));
    for (id, font) in [plain, bold].into_iter().zip(FONTS) {
        pdf.type1_font(id).base_font(Name(font)).encoding_predefined(Name(b"WinAnsiEncoding"));
    }
    let mut pages = Vec::new();
    let (contents, embedded) = lay_out(statement);
    let embedded = embedded.write(&mut pdf, &mut next).map(|id| (pdf_font::NAME, id));
    for content in contents {
        let (id, stream) = (next.bump(), next.bump());
        pdf.stream(stream, &content.finish());
        let mut page = pdf.page(id);
        page.parent(tree).media_box(Rect::new(0.0, 0.0, PAGE_SIZE.0, PAGE_SIZE.1)).contents(stream);
        page.resources().fonts().pair(Name(FONTS[0]), plain).pair(Name(FONTS[1]), bold).pairs(embedded);
        pages.push(id);
    }
    pdf.pages(tree).count(pages.len() as i32).kids(pages);
    pdf.finish()
}
