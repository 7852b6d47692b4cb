//! Formats numbers and Markdown tables for the reports.

use crate::latency::LatencyQuantiles;

/// Formats a number with thousands separators, as in `12,345`.
pub fn format_count(number: u64) -> String {
    let digits = number.to_string();
    let mut text = String::new();
    for (index, digit) in digits.chars().enumerate() {
        if index > 0 && (digits.len() - index).is_multiple_of(3) {
            text.push(',');
        }
        text.push(digit);
    }
    text
}

/// Formats a positive number with three significant digits, and at most two decimals.
pub fn format_number(value: f64) -> String {
    match value {
        1000.0.. => {
            let unit = 10_f64.powi(value.log10() as i32 - 2);
            format_count(((value / unit).round() * unit) as u64)
        }
        100.0.. => format!("{value:.0}"),
        10.0.. => format!("{value:.1}"),
        _ => format!("{value:.2}"),
    }
}

/// Formats microseconds as milliseconds, with about three significant digits.
pub fn format_ms(micros: u64) -> String {
    let ms = micros as f64 / 1000.0;
    match micros {
        0..10_000 => format!("{ms:.2}"),
        10_000..100_000 => format!("{ms:.1}"),
        _ => format_count(ms.round() as u64),
    }
}

/// Formats latencies as `p50 / p99 / max` in milliseconds.
pub fn format_quantiles(latencies: &LatencyQuantiles) -> String {
    format!(
        "{} / {} / {}",
        format_ms(latencies.p50_micros),
        format_ms(latencies.p99_micros),
        format_ms(latencies.max_micros)
    )
}

/// Formats bytes (or bytes per second) as MiB.
pub fn format_mib(bytes: f64) -> String {
    let mib = bytes / f64::from(1 << 20);
    if mib < 10.0 { format!("{mib:.1}") } else { format_count(mib.round() as u64) }
}

/// A Markdown table. Every row must have one cell per column.
pub struct Table {
    text: String,
    column_count: usize,
}

impl Table {
    /// Creates a table. The first column is left-aligned and the others are right-aligned.
    pub fn new(headers: &[&str]) -> Self {
        let mut table = Self { text: String::new(), column_count: headers.len() };
        table.add_row(headers.iter().map(|header| (*header).to_owned()).collect());
        let separator_cells = (0..headers.len()).map(|index| if index == 0 { " --- |" } else { " ---: |" });
        table.text.push('|');
        table.text.extend(separator_cells);
        table.text.push('\n');
        table
    }

    pub fn add_row(&mut self, cells: Vec<String>) {
        assert_eq!(cells.len(), self.column_count, "a row has a cell for each column");
        self.text.push('|');
        for cell in cells {
            self.text.push(' ');
            self.text.push_str(&cell);
            self.text.push_str(" |");
        }
        self.text.push('\n');
    }

    /// Returns the table's text, followed by a blank line.
    pub fn finish(mut self) -> String {
        self.text.push('\n');
        self.text
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn formats_numbers() {
        assert_eq!([0, 999, 1000, 1_234_567].map(format_count), ["0", "999", "1,000", "1,234,567"]);
        assert_eq!([0.456, 45.67, 456.7, 238_499.0].map(format_number), ["0.46", "45.7", "457", "238,000"]);
        assert_eq!([7, 1_234, 45_678, 1_234_567].map(format_ms), ["0.01", "1.23", "45.7", "1,235"]);
        assert_eq!([format_mib(1.5 * 1048576.0), format_mib(123.4 * 1048576.0)], ["1.5", "123"]);
        let latencies = LatencyQuantiles {
            p50_micros: 1_000,
            p99_micros: 20_000,
            max_micros: 300_000,
            micros_by_percentile: vec![],
        };
        assert_eq!(format_quantiles(&latencies), "1.00 / 20.0 / 300");
    }

    #[test]
    fn renders_markdown_table() {
        let mut table = Table::new(&["a", "b"]);
        table.add_row(vec!["x".to_owned(), "1".to_owned()]);
        assert_eq!(table.finish(), "| a | b |\n| --- | ---: |\n| x | 1 |\n\n");
    }
}
