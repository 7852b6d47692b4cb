//! Tests for splitting values across line breaks and read boundaries.

use proptest::prelude::*;

use super::*;

const MAX_VALUE_BYTES: usize = 100;

/// Feeds `parts` one at a time, draining the values in between, and returns the values and the final error.
fn read_with_mode(is_verbatim: bool, parts: &[&str]) -> (Vec<(u64, String)>, Option<SyntaxError>) {
    split_parts(ValueSplitter::new(is_verbatim, MAX_VALUE_BYTES), parts)
}

fn split_parts(mut splitter: ValueSplitter, parts: &[&str]) -> (Vec<(u64, String)>, Option<SyntaxError>) {
    let mut read_values = Vec::new();
    let mut parts = parts.iter();
    loop {
        match splitter.next() {
            SplitResult::Value(RawInputValue { line_number, text }) => {
                read_values.push((line_number, String::from_utf8(text.to_vec()).unwrap()));
            }
            SplitResult::NeedMore => match parts.next() {
                Some(part) => splitter.feed(part.as_bytes()),
                None => splitter.finish(),
            },
            SplitResult::End => return (read_values, None),
            SplitResult::Invalid(error) => return (read_values, Some(error)),
        }
    }
}

fn read(text: &str) -> (Vec<(u64, String)>, Option<SyntaxError>) {
    read_with_mode(false, &[text])
}

fn split_texts(text: &str) -> Vec<String> {
    let (read_values, final_error) = read(text);
    assert_eq!(final_error, None, "{text}");
    read_values.into_iter().map(|(_, text)| text).collect()
}

#[test]
fn returns_line_unchanged_without_line_ending() {
    let (splitter, final_error) = read("{\"a\": 1}\n\n  \r\n {\"b\":2} \r\n3\r\n\"x\"");
    let expected = [(1, "{\"a\": 1}"), (4, " {\"b\":2} "), (5, "3"), (6, "\"x\"")];
    assert_eq!(splitter, expected.map(|(line, text)| (line, text.to_owned())));
    assert_eq!(final_error, None);
    assert!(split_texts("").is_empty() && split_texts(" \n\r\n").is_empty());
    assert_eq!(split_texts("1\n\u{feff}2\n\u{feff}"), ["1", "2"]);
}

#[test]
fn text_mode_returns_any_line() {
    for parts in [&["hello\n\n {\"a\":\r\n[1\n\r\nend"][..], &["hel", "lo\n\n {\"a\":\r", "\n[1\n\r\nend"]] {
        let (lines, final_error) = split_parts(ValueSplitter::for_lines(MAX_VALUE_BYTES), parts);
        let expected = [(1, "hello"), (3, " {\"a\":"), (4, "[1"), (6, "end")];
        assert_eq!(lines, expected.map(|(line, text)| (line, text.to_owned())));
        assert_eq!(final_error, None);
    }
    let (lines, final_error) =
        split_parts(ValueSplitter::for_lines(MAX_VALUE_BYTES), &["a\n", &"x".repeat(2 * MAX_VALUE_BYTES)]);
    assert_eq!((lines.len(), final_error.map(|error| error.line_number)), (1, Some(2)));
}

#[test]
fn splits_multi_line_and_concatenated_values() {
    let (splitter, _) = read("{\n  \"a\": 1\n}\n{\n  \"a\": 2\n}\n{}\n");
    assert_eq!(splitter.iter().map(|(line, _)| *line).collect::<Vec<_>>(), [1, 4, 7]);
    assert_eq!(splitter[1].1, "{\n  \"a\": 2\n}");
    assert_eq!(split_texts("{}\n{\n\"a\":1}\n"), ["{}", "{\n\"a\":1}"]);
    assert_eq!(split_texts(r#"{"a":1}{"a":2} {"a":3}"#), [r#"{"a":1}"#, r#"{"a":2}"#, r#"{"a":3}"#]);
}

#[test]
fn splits_array_unless_line_delimited() {
    assert_eq!(split_texts(r#"[{"a":1},{"a":2}]"#), [r#"{"a":1}"#, r#"{"a":2}"#]);
    assert_eq!(split_texts("[\n  {\"a\":1},\n  {\"a\":2}\n]\n"), [r#"{"a":1}"#, r#"{"a":2}"#]);
    assert_eq!(split_texts("[1, \"a\", [2]]\n\n"), ["1", "\"a\"", "[2]"]);
    assert_eq!(split_texts("[\n1,\n2\n]"), ["1", "2"]);
    assert!(split_texts("[]").is_empty());
    assert_eq!(split_texts("[1,2]\n[3,4]\n"), ["[1,2]", "[3,4]"]);
    assert_eq!(split_texts("[{\"a\":1}]\n\n[{\"a\":2}]\n"), [r#"[{"a":1}]"#, r#"[{"a":2}]"#]);
    assert_eq!(split_texts("{}\n[{}]\n"), ["{}", "[{}]"]);
    let long_array = format!("[{}1]\n2", "1,".repeat(MAX_VALUE_BYTES));
    assert_eq!(split_texts(&long_array).len(), MAX_VALUE_BYTES + 2, "no line of events is so long");
    let (verbatim_values, _) = read_with_mode(true, &["[{\"a\":1},{\"a\":2}]"]);
    assert_eq!(verbatim_values, [(1, r#"[{"a":1},{"a":2}]"#.to_owned())]);
}

#[test]
fn returns_value_as_soon_as_complete() {
    let mut splitter = ValueSplitter::new(false, MAX_VALUE_BYTES);
    let mut feed_and_drain = |part: &str| {
        splitter.feed(part.as_bytes());
        std::iter::from_fn(|| match splitter.next() {
            SplitResult::Value(value) => Some(value.text.len()),
            next => (next != SplitResult::NeedMore).then(|| panic!("{next:?}")),
        })
        .collect::<Vec<_>>()
    };
    assert_eq!(feed_and_drain("{}\n[1"), [2]);
    assert!(feed_and_drain(",2").is_empty());
    assert_eq!(feed_and_drain("]\n3\n"), [5, 1]);
    assert!(feed_and_drain("{\"a\":\n").is_empty());
    assert_eq!(feed_and_drain("1}\n"), [8]);
}

#[test]
fn reports_error_position_and_skippability() {
    let read_error_of = |text: &str| match read(text) {
        (splitter, Some(SyntaxError { line_number, reason, is_line_delimited })) => {
            (splitter.len(), line_number, reason, is_line_delimited)
        }
        unexpected => panic!("{text}: {unexpected:?}"),
    };
    for (text, values_before_error, line_number, reason, is_line_delimited) in [
        ("1\n\n{\"a\":\n4\n5\n", 1, 3, "invalid JSON: EOF while parsing a value (column 5)", true),
        ("{}\n {}}\n", 1, 2, "invalid JSON: trailing characters (column 4)", true),
        ("{'a':1}\n{}\n", 0, 1, "invalid JSON: expected a field name in double quotes (column 2)", true),
        (
            "{\"a\":1,\n{}\n",
            0,
            1,
            "invalid JSON: expected a field name in double quotes (line 2, column 1)",
            false,
        ),
        (
            "{\n\"a\":1,\n}\n",
            0,
            1,
            "invalid JSON: expected a field name in double quotes (line 3, column 1)",
            false,
        ),
        ("[{},{\"a\":01}]", 0, 1, "invalid JSON: invalid number (column 11)", true),
        ("[{},\n{\"a\":01}]", 1, 2, "invalid JSON: invalid number (column 7)", false),
        ("{}\n1,2\n", 1, 2, COMMA_AFTER_VALUE_MESSAGE, true),
        ("[{},\n{},]", 2, 2, TRAILING_COMMA_MESSAGE, false),
        ("[{}\n{}]", 1, 2, MISSING_COMMA_MESSAGE, false),
        ("[{},{}", 2, 1, UNCLOSED_ARRAY_MESSAGE, false),
        ("[1,2,]\n[3,4]\n", 0, 1, "invalid JSON: expected value (column 6)", true),
    ] {
        assert_eq!(
            read_error_of(text),
            (values_before_error, line_number, reason.to_owned(), is_line_delimited),
            "{text}"
        );
    }
    let mut splitter = ValueSplitter::new(false, MAX_VALUE_BYTES);
    splitter.feed(b"1\n{\"a\":1,\n{\"a\":2}\n");
    assert!(matches!(splitter.next(), SplitResult::Value(_)));
    assert!(matches!(splitter.next(), SplitResult::Invalid(SyntaxError { is_line_delimited: true, .. })));
    splitter.skip_line();
    assert!(matches!(splitter.next(), SplitResult::Value(RawInputValue { line_number: 3, .. })));
}

#[test]
fn rejects_unterminated_value_over_limit() {
    let [text, arrays, number, spaces] = ["a", "[", "1", " "].map(|part| part.repeat(2 * MAX_VALUE_BYTES));
    for unterminated in [format!("\"{text}"), arrays, number, spaces] {
        let mut splitter = ValueSplitter::new(false, MAX_VALUE_BYTES);
        splitter.feed(unterminated.as_bytes());
        assert!(
            matches!(splitter.next(), SplitResult::Invalid(SyntaxError { line_number: 1, .. })),
            "{unterminated}"
        );
    }
}

proptest! {
    /// In input with several lines, each line is returned unchanged as one value, even if the line is a JSON array.
    #[test]
    fn preserves_line_delimited_values(
        lines in prop::collection::vec(r#" ?(\{"a": ?[0-9]\}|[0-9]|\[1, 2\]|\[\{\}\]|"x y"|null) ?"#, 2..6),
    ) {
        prop_assert_eq!(split_texts(&lines.join("\n")), lines);
    }

    /// The result does not depend on where the input is split.
    #[test]
    fn result_is_independent_of_chunking(
        lines in prop::collection::vec(r#"(\{"a":[0-9]\}|-1\.5e-3|\[1,-2\]|\[\{\}\]|"x y"|\{\n"b":-1\}|\{|,)( |\r)?"#, 0..6),
        separator in prop::sample::select(vec!["\n", "\r\n", "\n\n", ""]),
        split_index in 0_usize..60,
    ) {
        let text = lines.join(separator);
        let split_index = split_index.min(text.len());
        prop_assert_eq!(read_with_mode(false, &[&text[..split_index], &text[split_index..]]), read(&text));
    }
}
