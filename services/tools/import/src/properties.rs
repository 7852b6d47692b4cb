//! Parses Java properties files and the options of a JAAS entry.

use std::collections::BTreeMap;
use std::str::Chars;

pub(crate) type Properties = BTreeMap<String, String>;

/// Parses a file as `java.util.Properties` does, and trims values as Kafka does. The last value of a key wins.
pub(crate) fn parse_properties(text: &str) -> Properties {
    let mut properties = Properties::new();
    let mut lines = text.lines().map(str::trim_start);
    while let Some(first_line) = lines.next() {
        if first_line.is_empty() || first_line.starts_with(['#', '!']) {
            continue;
        }
        let mut line = first_line.to_owned();
        while ends_with_continuation(&line) {
            line.truncate(line.trim_end().len() - 1);
            let Some(next) = lines.next() else { break };
            line += next;
        }
        let mut line_chars = line.chars();
        let (key, delimiter) =
            unescape_until(&mut line_chars, |next| next.is_whitespace() || matches!(next, '=' | ':'));
        let mut raw_value = line_chars.as_str().trim_start();
        if delimiter.is_some_and(char::is_whitespace) {
            raw_value = raw_value.strip_prefix(['=', ':']).unwrap_or(raw_value);
        }
        properties.insert(key, unescape_until(&mut raw_value.chars(), |_| false).0.trim().to_owned());
    }
    properties
}

/// Returns whether a line continues on the next one. Whitespace after the backslash is tolerated, because it is
/// invisible.
fn ends_with_continuation(line: &str) -> bool {
    line.trim_end().chars().rev().take_while(|last| *last == '\\').count() % 2 == 1
}

/// Unescapes text up to the first unescaped delimiter. Returns the text and that delimiter.
fn unescape_until(chars: &mut Chars<'_>, is_delimiter: impl Fn(char) -> bool) -> (String, Option<char>) {
    // Collect UTF-16 units, because two Java escapes can form one character.
    let mut utf16_units = Vec::new();
    let delimiter = loop {
        let next_char = match chars.next() {
            Some('\\') => match chars.next() {
                Some('u') => {
                    let hex_digits: String = chars.by_ref().take(4).collect();
                    utf16_units.push(u16::from_str_radix(&hex_digits, 16).unwrap_or(0xfffd));
                    continue;
                }
                Some('t') => '\t',
                Some('n') => '\n',
                Some('r') => '\r',
                Some('f') => '\x0c',
                Some(escaped_char) => escaped_char,
                None => break None,
            },
            Some(next_char) if !is_delimiter(next_char) => next_char,
            delimiter => break delimiter,
        };
        utf16_units.extend_from_slice(next_char.encode_utf16(&mut [0; 2]));
    };
    (String::from_utf16_lossy(&utf16_units), delimiter)
}

/// Parses the options of `…LoginModule required username="ada" password="secret";`.
pub(crate) fn parse_jaas_options(entry: &str) -> Properties {
    let (mut options, mut unparsed) = (Properties::new(), entry);
    while let Some((before_equals, after_equals)) = unparsed.split_once('=') {
        let option_name = before_equals.split_whitespace().last().unwrap_or_default();
        let mut after_equals = after_equals.trim_start().chars();
        let (value, _) = match after_equals.clone().next() {
            Some(quote @ ('"' | '\'')) => {
                after_equals.next();
                unescape_until(&mut after_equals, |next_char| next_char == quote)
            }
            _ => unescape_until(&mut after_equals, |next_char| next_char.is_whitespace() || next_char == ';'),
        };
        options.insert(option_name.to_owned(), value);
        unparsed = after_equals.as_str();
    }
    options
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key_value_pairs(properties: &Properties) -> Vec<(&str, &str)> {
        properties.iter().map(|(key, value)| (key.as_str(), value.as_str())).collect()
    }

    #[test]
    fn parses_all_separators_and_escapes() {
        let text = "# no\r\n! nor \\\r\n\r\n  a = 1  \r\nb:x=y\nc 3\nd\ne=old\ne==\nf\\ g=C:\\\\ca\\u00e9\\ud83d\\ude00\\\\\nh=\\";
        let expected =
            [("a", "1"), ("b", "x=y"), ("c", "3"), ("d", ""), ("e", "="), ("f g", "C:\\caé😀\\"), ("h", "")];
        assert_eq!(key_value_pairs(&parse_properties(text)), expected);
    }

    #[test]
    fn joins_continued_lines() {
        let text = "sasl.jaas.config=a.b.ScramLoginModule required \\\r\n   username=\"ada\" \\ \r\n  password='x y=\";#';\r\n";
        let options = parse_jaas_options(&parse_properties(text)["sasl.jaas.config"]);
        assert_eq!(key_value_pairs(&options), [("password", "x y=\";#"), ("username", "ada")]);
    }

    #[test]
    fn parses_quoted_and_unquoted_jaas_options() {
        let options = parse_jaas_options(r#"Module required password = "a\"b\\" username=ada;"#);
        assert_eq!(key_value_pairs(&options), [("password", "a\"b\\"), ("username", "ada")]);
    }
}
