//! Reformats JSON text without changing its numbers, and shortens text for messages.

use std::collections::BTreeMap;

use serde_json::Value;
use serde_json::value::RawValue;

/// Maximum number of characters that an error message quotes.
const MAX_ERROR_EXCERPT_CHARS: usize = 200;

/// Returns each character of JSON text, and whether it belongs to a string.
fn chars_with_in_string_flag(json: &str) -> impl Iterator<Item = (char, bool)> {
    let (mut in_string, mut is_escaped) = (false, false);
    json.chars().map(move |character| {
        let was_in_string = in_string;
        in_string ^= character == '"' && !is_escaped;
        is_escaped = in_string && character == '\\' && !is_escaped;
        (character, was_in_string || in_string)
    })
}

pub(super) fn nesting_depth(json: &str) -> usize {
    let (mut depth, mut deepest) = (0_usize, 0);
    for character in chars_with_in_string_flag(json) {
        match character {
            ('{' | '[', false) => depth += 1,
            ('}' | ']', false) => depth = depth.saturating_sub(1),
            _ => {}
        }
        deepest = deepest.max(depth);
    }
    deepest
}

pub(super) fn minify(json: &str) -> String {
    chars_with_in_string_flag(json)
        .filter(|(character, in_string)| *in_string || !character.is_ascii_whitespace())
        .map(|(character, _)| character)
        .collect()
}

/// Puts each member and item of minified JSON on its own line.
pub(super) fn indent_json(json: &str) -> String {
    let mut indented = String::new();
    let mut depth = 0_usize;
    let mut previous = (' ', false);
    for current in chars_with_in_string_flag(json) {
        let follows_opening = matches!(previous, ('{' | '[', false));
        let is_closing = matches!(current, ('}' | ']', false));
        depth = (depth + usize::from(follows_opening)).saturating_sub(usize::from(is_closing));
        if follows_opening != is_closing || previous == (',', false) {
            indented.push('\n');
            indented.push_str(&"  ".repeat(depth));
        } else if previous == (':', false) {
            indented.push(' ');
        }
        indented.push(current.0);
        previous = current;
    }
    indented
}

/// Sorts the members of each object of minified JSON, and writes each string with as few escapes as possible.
pub(super) fn sort_keys(json: &str) -> String {
    let sorted = match json.as_bytes().first() {
        Some(b'{') => serde_json::from_str::<BTreeMap<String, &RawValue>>(json).map(|members| {
            let members: Vec<String> = members
                .into_iter()
                .map(|(name, value)| format!("{}:{}", Value::String(name), sort_keys(value.get())))
                .collect();
            format!("{{{}}}", members.join(","))
        }),
        Some(b'[') => serde_json::from_str::<Vec<&RawValue>>(json).map(|items| {
            let items: Vec<String> = items.iter().map(|item| sort_keys(item.get())).collect();
            format!("[{}]", items.join(","))
        }),
        Some(b'"') => serde_json::from_str::<Value>(json).map(|string| string.to_string()),
        _ => return json.to_owned(),
    };
    sorted.unwrap_or_else(|_| json.to_owned())
}

/// Returns the start of `text`, without control characters.
pub(super) fn excerpt_for_error(text: &str) -> String {
    let mut characters =
        text.chars().map(|character| if character.is_control() { '\u{fffd}' } else { character });
    let mut start: String = characters.by_ref().take(MAX_ERROR_EXCERPT_CHARS).collect();
    start.extend(characters.next().map(|_| '…'));
    start
}

pub(super) fn quote_for_error(text: &str) -> String {
    format!("\"{}\"", excerpt_for_error(text))
}

/// Returns a property's name as it appears in a path.
pub(super) fn property_path_segment(name: &str) -> String {
    let is_plain = |character: char| character.is_alphanumeric() || "_-$@".contains(character);
    if !name.is_empty() && name.chars().take(MAX_ERROR_EXCERPT_CHARS).all(is_plain) {
        excerpt_for_error(name)
    } else {
        quote_for_error(name)
    }
}

/// Lists the first few of some JSON values.
pub(super) fn format_value_list<'a>(values: impl ExactSizeIterator<Item = &'a str>) -> String {
    const MAX_LISTED_VALUES: usize = 10;
    let count = values.len();
    let listed = values.take(MAX_LISTED_VALUES).map(excerpt_for_error).collect::<Vec<_>>().join(", ");
    if count > MAX_LISTED_VALUES {
        format!("{listed} and {} more", count - MAX_LISTED_VALUES)
    } else {
        listed
    }
}
