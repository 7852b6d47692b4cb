//! Formats text tables whose columns fit their contents. Cells may contain untrusted text and are escaped.

use crate::human;
use crate::output::TextPage;

/// A column's heading and alignment.
#[derive(Clone, Copy)]
pub enum Column<'a> {
    /// A left-aligned column.
    Text(&'a str),
    /// A right-aligned column.
    Number(&'a str),
}

/// Appends a table to a page. An empty cell is shown as `-`, so that scripts can count columns.
pub fn append_table(
    page: &mut TextPage,
    columns: &[Column<'_>],
    rows: impl IntoIterator<Item = Vec<String>>,
) {
    let format_cell =
        |cell: &str| if cell.is_empty() { "-".to_owned() } else { human::escape_control_chars(cell) };
    let header =
        columns.iter().map(|(Column::Text(name) | Column::Number(name))| format_cell(&name.to_uppercase()));
    let mut lines: Vec<Vec<String>> = vec![header.collect()];
    lines.extend(rows.into_iter().map(|row| row.iter().map(|cell| format_cell(cell)).collect()));
    let width_of =
        |index: usize| lines.iter().filter_map(|line| Some(line.get(index)?.chars().count())).max();
    let column_widths: Vec<usize> = (0..columns.len()).map(|index| width_of(index).unwrap_or(0)).collect();
    for line in &lines {
        let cells = line.iter().zip(columns).zip(&column_widths).map(|((cell, column), width)| {
            let padding = " ".repeat(width - cell.chars().count());
            match column {
                Column::Text(_) => format!("{cell}{padding}"),
                Column::Number(_) => format!("{padding}{cell}"),
            }
        });
        page.append_line(cells.collect::<Vec<_>>().join("  ").trim_end());
    }
}

/// Returns a page that contains only the table.
pub fn table_page(columns: &[Column<'_>], rows: impl IntoIterator<Item = Vec<String>>) -> TextPage {
    let mut page = TextPage::default();
    append_table(&mut page, columns, rows);
    page
}

#[cfg(test)]
mod tests {
    use super::Column::{Number, Text};
    use super::*;

    #[test]
    fn aligns_columns_and_escapes_cells() {
        let rows = [["größer", "1.50", ""], ["a\u{1b}[2J\n", "100.00", "x"]];
        let page = table_page(
            &[Text("team"), Number("cost"), Text("note")],
            rows.map(|row| row.map(String::from).into()),
        );
        let expected_output = r"TEAM            COST  NOTE
größer          1.50  -
a\u{1b}[2J\n  100.00  x
";
        assert_eq!(page.as_str(), expected_output);
    }
}
