//! Parses and formats numbers, durations and sizes in human-readable form.

use std::time::Duration;

pub use meridian_types::{format_bytes, format_exact_duration, parse_duration};

/// Parses a size as in YAML resources, such as `64KiB` or `1.5Gi`. Without a unit, it must be a whole number.
///
/// # Errors
/// A message for the user, if the text is not a size.
pub fn parse_bytes(text: &str) -> Result<u64, String> {
    if text.contains(char::is_alphabetic) {
        meridian_types::parse_byte_quantity(text)
    } else {
        meridian_types::parse_bytes(text)
    }
}

/// Formats a number with thousands separators, such as `336,776`.
pub fn format_count(number: u64) -> String {
    let digits = number.to_string();
    let mut grouped_digits = String::with_capacity(digits.len() + digits.len() / 3);
    for (index, digit) in digits.chars().enumerate() {
        if index > 0 && (digits.len() - index).is_multiple_of(3) {
            grouped_digits.push(',');
        }
        grouped_digits.push(digit);
    }
    grouped_digits
}

/// Formats an event count, such as `1 event`.
pub fn format_event_count(number: u64) -> String {
    format_count_with_noun(number, "event")
}

/// Formats a count with a noun in singular or plural, such as `2 lanes`.
pub fn format_count_with_noun(number: u64, noun: &str) -> String {
    format!("{} {noun}{}", format_count(number), if number == 1 { "" } else { "s" })
}

/// Joins words as `a, b or c`.
pub fn join_with_or(words: impl IntoIterator<Item = &'static str>) -> String {
    let words: Vec<&str> = words.into_iter().collect();
    match &words[..] {
        [leading_words @ .., last_word] if !leading_words.is_empty() => {
            format!("{} or {last_word}", leading_words.join(", "))
        }
        _ => words.concat(),
    }
}

/// Formats a duration in a unit that suits its magnitude.
pub fn format_duration(time: Duration) -> String {
    let seconds = time.as_secs_f64();
    match seconds {
        s if s < 0.001 => format!("{:.0} µs", s * 1e6),
        s if s < 1.0 => format!("{:.1} ms", s * 1e3),
        s if s < 120.0 => format!("{s:.1} s"),
        s => format!("{} min {:02} s", (s / 60.0) as u64, s as u64 % 60),
    }
}

/// Formats an approximate duration compactly: `0.3 s`, `42 s`, `12 min`, `5 h`, `12 d`.
pub fn format_approx_duration(time: Duration) -> String {
    let seconds = time.as_secs();
    match seconds {
        0..10 => format!("{:.1} s", time.as_secs_f64()),
        10..120 => format!("{seconds} s"),
        120..7_200 => format!("{} min", seconds / 60),
        7_200..172_800 => format!("{} h", seconds / 3_600),
        _ => format!("{} d", seconds / 86_400),
    }
}

/// Formats a number in about six characters: `9,999`, `238k`, `1.2M`.
pub fn format_short_count(number: u64) -> String {
    match number {
        0..10_000 => format_count(number),
        10_000..1_000_000 => format!("{}k", number / 1_000),
        1_000_000..100_000_000 => format!("{:.1}M", number as f64 / 1e6),
        _ => format!("{}M", number / 1_000_000),
    }
}

/// Parses a label of the form `KEY=VALUE`.
///
/// # Errors
/// Fails if the `=` or the key is missing.
pub fn parse_label(text: &str) -> Result<(String, String), String> {
    // Trim surrounding whitespace, which is never intended and would be invisible.
    match text.split_once('=').map(|(key, value)| (key.trim(), value.trim())) {
        Some((key, value)) if !key.is_empty() => Ok((key.to_owned(), value.to_owned())),
        _ => Err(format!("invalid label {text:?}: expected KEY=VALUE")),
    }
}

/// Escapes control characters, so that untrusted text cannot move the terminal's cursor or fake another line.
pub fn escape_control_chars(text: &str) -> String {
    let escape_char = |c: char| {
        let escaped = c.escape_debug();
        let is_printable = escaped.len() == 1 || matches!(c, '"' | '\'' | '\\');
        if is_printable { c.to_string() } else { escaped.to_string() }
    };
    text.chars().map(escape_char).collect()
}

/// Like `escape_control_chars`, but keeps line breaks and tabs.
pub fn escape_multiline_text(text: &str) -> String {
    let escape_line = |line: &str| line.split('\t').map(escape_control_chars).collect::<Vec<_>>().join("\t");
    text.replace("\r\n", "\n").split('\n').map(escape_line).collect::<Vec<_>>().join("\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fractional_sizes_need_a_unit() {
        for text in ["1536", "1536B", "1.5Ki", "1.5 KiB"] {
            assert_eq!(parse_bytes(text), Ok(1536), "{text}");
        }
        assert!(parse_bytes("1.536").is_err());
    }

    #[test]
    fn formats_counts_sizes_and_durations() {
        assert_eq!(
            [format_count(0), format_count(999), format_count(1000), format_count(336_776)],
            ["0", "999", "1,000", "336,776"]
        );
        assert_eq!(
            [format_bytes(5), format_bytes(1536), format_bytes(83 << 20)],
            ["5 B", "1.5 KiB", "83.0 MiB"]
        );
        assert_eq!(format_duration(Duration::from_micros(250)), "250 µs");
        assert_eq!(format_duration(Duration::from_millis(12)), "12.0 ms");
        assert_eq!(format_duration(Duration::from_secs(150)), "2 min 30 s");
        assert_eq!(
            [join_with_or([]), join_with_or(["a"]), join_with_or(["a", "b", "c"])],
            ["", "a", "a, b or c"]
        );
    }

    #[test]
    fn formats_approximate_values_compactly() {
        let format_approx = |seconds: f64| format_approx_duration(Duration::from_secs_f64(seconds));
        let formatted = [0.25, 9.9, 119.0, 120.0, 7_199.0, 7_200.0, 90_000.0, 1e7].map(format_approx);
        assert_eq!(formatted, ["0.2 s", "9.9 s", "119 s", "2 min", "119 min", "2 h", "25 h", "115 d"]);
        let formatted = [7, 9_999, 10_000, 999_999, 1_250_000, 100_000_000].map(format_short_count);
        assert_eq!(formatted, ["7", "9,999", "10k", "999k", "1.2M", "100M"]);
    }

    #[test]
    fn escape_lines_keeps_newlines_and_tabs() {
        assert_eq!(escape_multiline_text("a\t\"é\"\r\nb\r\u{1b}[2J\n"), "a\t\"é\"\nb\\r\\u{1b}[2J\n");
    }

    #[test]
    fn exact_time_round_trips() {
        for text in ["7d", "36h", "90m", "61s", "1500ms", "0ms"] {
            assert_eq!(format_exact_duration(parse_duration(text).unwrap()), text);
        }
    }

    #[test]
    fn parse_time_requires_number_and_known_unit() {
        assert_eq!(parse_duration("2m"), Ok(Duration::from_secs(120)));
        assert_eq!(parse_duration("500ms"), Ok(Duration::from_millis(500)));
        assert_eq!(parse_duration("1.5s"), Ok(Duration::from_millis(1500)));
        for invalid_text in ["", "2", "m", "-1s", "2 fortnights", "1e400s"] {
            assert!(parse_duration(invalid_text).is_err(), "{invalid_text:?}");
        }
    }
}
