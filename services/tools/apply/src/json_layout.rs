//! Indents JSON schemas, which the registry stores on one line. Only whitespace changes, because the order of keys and
//! the spelling of numbers are part of a schema's identity.

use serde::de::IgnoredAny;

/// Returns a JSON object or array with one member on each line, or `None` for any other text.
pub(crate) fn indent_json(json: &str) -> Option<String> {
    if !json.trim_start().starts_with(['{', '[']) || serde_json::from_str::<IgnoredAny>(json).is_err() {
        return None;
    }
    let (mut text, mut depth) = (String::new(), 0_usize);
    let (mut is_in_string, mut is_escaped) = (false, false);
    for character in json.chars() {
        if is_in_string {
            is_in_string = is_escaped || character != '"';
            is_escaped = !is_escaped && character == '\\';
        } else if character.is_whitespace() {
            continue;
        } else {
            let (has_opened, closes) = (text.ends_with(['{', '[']), matches!(character, '}' | ']'));
            depth = depth + usize::from(has_opened) - usize::from(closes);
            if has_opened != closes || text.ends_with(',') {
                text.push('\n');
                text.push_str(&"  ".repeat(depth));
            } else if text.ends_with(':') {
                text.push(' ');
            }
            is_in_string = character == '"';
        }
        text.push(character);
    }
    Some(text + "\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn changes_only_whitespace_outside_strings() {
        let expected = "{\n  \"z\": [\n    1.50,\n    {}\n  ],\n  \"a\": \"{\\\", \\\\\"\n}\n";
        assert_eq!(indent_json(r#"{"z":[1.50, { }],"a":"{\", \\"}"#).as_deref(), Some(expected));
        assert_eq!(
            [indent_json("syntax = \"proto3\";"), indent_json("{"), indent_json("1")],
            [None, None, None]
        );
    }
}
