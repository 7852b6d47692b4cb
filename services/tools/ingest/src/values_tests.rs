//! Tests for splitting values across line breaks and read boundaries.

use proptest::prelude::*;

use super::*;

const LONGEST: usize = 100;

/// Feeds `parts` one at a time, draining the values in between, and returns the values and the final error.
fn read_with(is_verbatim: bool, parts: &[&str]) -> (Vec<(u64, String)>, Option<Fault>) {
    read_from(Values::new(is_verbatim, LONGEST), parts)
}

fn read_from(mut values: Values, parts: &[&str]) -> (Vec<(u64, String)>, Option<Fault>) {
    let mut read = Vec::new();
    let mut parts = parts.iter();
    loop {
        match values.next() {
            Next::Value(Value { line, text }) => {
                read.push((line, String::from_utf8(text.to_vec()).unwrap()));
            }
            Next::More => match parts.next() {
                Some(part) => values.put(part.as_bytes()),
                None => values.end(),
            },
            Next::End => return (read, None),
            Next::Broken(fault) => return (read, Some(fault)),
        }
    }
}

fn read(text: &str) -> (Vec<(u64, String)>, Option<Fault>) {
    read_with(false, &[text])
}

fn texts(text: &str) -> Vec<String> {
    let (read, end) = read(text);
    assert_eq!(end, None, "{text}");
    read.into_iter().map(|(_, text)| text).collect()
}

#[test]
fn a_line_is_a_value_as_it_stands_but_for_its_end() {
    let (values, end) = read("{\"a\": 1}\n\n  \r\n {\"b\":2} \r\n3\r\n\"x\"");
    let expected = [(1, "{\"a\": 1}"), (4, " {\"b\":2} "), (5, "3"), (6, "\"x\"")];
    assert_eq!(values, expected.map(|(line, text)| (line, text.to_owned())));
    assert_eq!(end, None);
    assert!(texts("").is_empty() && texts(" \n\r\n").is_empty());
    assert_eq!(texts("1\n\u{feff}2\n\u{feff}"), ["1", "2"]);
}

#[test]
fn lines_of_text_are_values_whatever_is_in_them() {
    for parts in [&["hello\n\n {\"a\":\r\n[1\n\r\nend"][..], &["hel", "lo\n\n {\"a\":\r", "\n[1\n\r\nend"]] {
        let (lines, end) = read_from(Values::of_lines(LONGEST), parts);
        let expected = [(1, "hello"), (3, " {\"a\":"), (4, "[1"), (6, "end")];
        assert_eq!(lines, expected.map(|(line, text)| (line, text.to_owned())));
        assert_eq!(end, None);
    }
    let (lines, end) = read_from(Values::of_lines(LONGEST), &["a\n", &"x".repeat(2 * LONGEST)]);
    assert_eq!((lines.len(), end.map(|fault| fault.line)), (1, Some(2)));
}

#[test]
fn values_may_go_over_lines_or_follow_each_other() {
    let (values, _) = read("{\n  \"a\": 1\n}\n{\n  \"a\": 2\n}\n{}\n");
    assert_eq!(values.iter().map(|(line, _)| *line).collect::<Vec<_>>(), [1, 4, 7]);
    assert_eq!(values[1].1, "{\n  \"a\": 2\n}");
    assert_eq!(texts("{}\n{\n\"a\":1}\n"), ["{}", "{\n\"a\":1}"]);
    assert_eq!(texts(r#"{"a":1}{"a":2} {"a":3}"#), [r#"{"a":1}"#, r#"{"a":2}"#, r#"{"a":3}"#]);
}

#[test]
fn an_array_stands_for_its_elements_unless_lines_are_arrays() {
    assert_eq!(texts(r#"[{"a":1},{"a":2}]"#), [r#"{"a":1}"#, r#"{"a":2}"#]);
    assert_eq!(texts("[\n  {\"a\":1},\n  {\"a\":2}\n]\n"), [r#"{"a":1}"#, r#"{"a":2}"#]);
    assert_eq!(texts("[1, \"a\", [2]]\n\n"), ["1", "\"a\"", "[2]"]);
    assert_eq!(texts("[\n1,\n2\n]"), ["1", "2"]);
    assert!(texts("[]").is_empty());
    assert_eq!(texts("[1,2]\n[3,4]\n"), ["[1,2]", "[3,4]"]);
    assert_eq!(texts("[{\"a\":1}]\n\n[{\"a\":2}]\n"), [r#"[{"a":1}]"#, r#"[{"a":2}]"#]);
    assert_eq!(texts("{}\n[{}]\n"), ["{}", "[{}]"]);
    let long = format!("[{}1]\n2", "1,".repeat(LONGEST));
    assert_eq!(texts(&long).len(), LONGEST + 2, "no line of events is so long");
    let (whole, _) = read_with(true, &["[{\"a\":1},{\"a\":2}]"]);
    assert_eq!(whole, [(1, r#"[{"a":1},{"a":2}]"#.to_owned())]);
}

#[test]
fn a_value_is_given_once_it_is_whole() {
    let mut values = Values::new(false, LONGEST);
    let mut after = |part: &str| {
        values.put(part.as_bytes());
        std::iter::from_fn(|| match values.next() {
            Next::Value(value) => Some(value.text.len()),
            next => (next != Next::More).then(|| panic!("{next:?}")),
        })
        .collect::<Vec<_>>()
    };
    assert_eq!(after("{}\n[1"), [2]);
    assert!(after(",2").is_empty());
    assert_eq!(after("]\n3\n"), [5, 1]);
    assert!(after("{\"a\":\n").is_empty());
    assert_eq!(after("1}\n"), [8]);
}

#[test]
fn what_is_no_value_says_where_and_whether_it_is_one_of_many_lines() {
    let broken = |text: &str| match read(text) {
        (values, Some(Fault { line, reason, is_line })) => (values.len(), line, reason, is_line),
        other => panic!("{text}: {other:?}"),
    };
    for (text, before, line, reason, is_line) in [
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
        ("{}\n1,2\n", 1, 2, COMMA_BEHIND, true),
        ("[{},\n{},]", 2, 2, LAST_COMMA, false),
        ("[{}\n{}]", 1, 2, NO_COMMA, false),
        ("[{},{}", 2, 1, CUT_ARRAY, false),
        ("[1,2,]\n[3,4]\n", 0, 1, "invalid JSON: expected value (column 6)", true),
    ] {
        assert_eq!(broken(text), (before, line, reason.to_owned(), is_line), "{text}");
    }
    let mut values = Values::new(false, LONGEST);
    values.put(b"1\n{\"a\":1,\n{\"a\":2}\n");
    assert!(matches!(values.next(), Next::Value(_)));
    assert!(matches!(values.next(), Next::Broken(Fault { is_line: true, .. })));
    values.pass_line();
    assert!(matches!(values.next(), Next::Value(Value { line: 3, .. })));
}

#[test]
fn what_has_no_end_is_given_up() {
    let [text, arrays, number, spaces] = ["a", "[", "1", " "].map(|part| part.repeat(2 * LONGEST));
    for endless in [format!("\"{text}"), arrays, number, spaces] {
        let mut values = Values::new(false, LONGEST);
        values.put(endless.as_bytes());
        assert!(matches!(values.next(), Next::Broken(Fault { line: 1, .. })), "{endless}");
    }
}

proptest! {
    /// Each of several lines is returned unchanged, even if it is an array.
    #[test]
    fn lines_stay_as_they_stand(
        lines in prop::collection::vec(r#" ?(\{"a": ?[0-9]\}|[0-9]|\[1, 2\]|\[\{\}\]|"x y"|null) ?"#, 2..6),
    ) {
        prop_assert_eq!(texts(&lines.join("\n")), lines);
    }

    /// The result does not depend on where the input is split.
    #[test]
    fn parts_make_no_difference(
        lines in prop::collection::vec(r#"(\{"a":[0-9]\}|-1\.5e-3|\[1,-2\]|\[\{\}\]|"x y"|\{\n"b":-1\}|\{|,)( |\r)?"#, 0..6),
        between in prop::sample::select(vec!["\n", "\r\n", "\n\n", ""]),
        cut in 0_usize..60,
    ) {
        let text = lines.join(between);
        let cut = cut.min(text.len());
        prop_assert_eq!(read_with(false, &[&text[..cut], &text[cut..]]), read(&text));
    }
}
