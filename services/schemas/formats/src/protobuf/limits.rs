//! Rejects the files on which protox or prost-reflect would panic, overflow the stack, or need unbounded time or memory.
//!
//! Both libraries assume trusted input. A file passes [`check_source_limits`] before it is parsed, [`check_declarations`] before
//! it is linked, and [`check_map_entries`] before it is used.

use std::collections::HashSet;

use prost_reflect::{Cardinality, FileDescriptor, Kind, MessageDescriptor};
use prost_types::{DescriptorProto, EnumDescriptorProto, FieldDescriptorProto, FileDescriptorProto};

/// Maximum depth of brackets, and maximum number of dots in a name. Both add nesting levels to an option's value, so
/// their sum must stay below prost's recursion limit of 100.
const MAX_NESTING_DEPTH: usize = 40;
const MAX_NAME_BYTES: usize = 512;
/// Maximum number of non-ASCII bytes in a string literal. The lexer recurses for each such byte.
const MAX_NON_ASCII_BYTES_PER_LITERAL: usize = 4096;
/// Maximum number of fields, enum values and options in a file.
const MAX_FIELDS_ENUM_VALUES_AND_OPTIONS: usize = 20_000;
/// Maximum number of ranges in one `extensions` statement. The parser copies the statement's options to each range.
const MAX_EXTENSION_RANGES_PER_STATEMENT: usize = 32;
/// Maximum number of reserved and extension ranges in a message or an enum.
const MAX_NUMBER_RANGES_PER_TYPE: usize = 1000;
/// Maximum number of extensions in a schema and its imports.
const MAX_EXTENSIONS: usize = 500;

pub(super) const EDITIONS_UNSUPPORTED_MESSAGE: &str =
    "Protobuf editions are not supported; use syntax = \"proto3\" or syntax = \"proto2\"";

/// The extensions of all files so far, as the extended message's unqualified name and the field number.
pub(super) type ExtensionNumbers = HashSet<(String, i32)>;

/// Checks the limits that must hold before a file is parsed. Syntax errors are left to the parser.
pub(super) fn check_source_limits(text: &str) -> Result<(), String> {
    let (mut depth, mut dots, mut name_bytes, mut assignments) = (0, 0, 0, 0);
    let mut extension_ranges = None;
    for (index, token) in tokenise_source(text.as_bytes()).enumerate() {
        match token {
            b"edition" if index == 0 => return Err(EDITIONS_UNSUPPORTED_MESSAGE.to_owned()),
            b"extensions" => extension_ranges = Some(1),
            b"," => extension_ranges = extension_ranges.map(|ranges| ranges + 1),
            b";" | b"=" | b":" | b"{" | b"[" => extension_ranges = None,
            _ => {}
        }
        match token {
            b"{" | b"[" | b"<" => depth += 1,
            b"}" | b"]" | b">" => depth = usize::saturating_sub(depth, 1),
            b"=" => assignments += 1,
            _ => {}
        }
        match token {
            b"." => dots += 1,
            b"(" | b")" => {}
            _ if token.first().is_some_and(is_identifier_byte) => name_bytes += token.len(),
            _ => (dots, name_bytes) = (0, 0),
        }
        let (limit, what) = if depth > MAX_NESTING_DEPTH {
            (MAX_NESTING_DEPTH, "levels of nesting; move nested types to the top level")
        } else if dots > MAX_NESTING_DEPTH {
            (MAX_NESTING_DEPTH, "parts in a name; shorten the name")
        } else if name_bytes > MAX_NAME_BYTES {
            (MAX_NAME_BYTES, "bytes of names in a declaration; shorten the names")
        } else if token.iter().filter(|byte| !byte.is_ascii()).count() > MAX_NON_ASCII_BYTES_PER_LITERAL {
            (MAX_NON_ASCII_BYTES_PER_LITERAL, "non-ASCII bytes in a string; shorten the string")
        } else if assignments > MAX_FIELDS_ENUM_VALUES_AND_OPTIONS {
            (
                MAX_FIELDS_ENUM_VALUES_AND_OPTIONS,
                "fields, enum values and options; split it into files that import each other",
            )
        } else if extension_ranges > Some(MAX_EXTENSION_RANGES_PER_STATEMENT) {
            (MAX_EXTENSION_RANGES_PER_STATEMENT, "ranges in an extensions statement; split the statement")
        } else {
            continue;
        };
        return Err(format!("the file has more than {limit} {what}"));
    }
    Ok(())
}

fn is_identifier_byte(byte: &u8) -> bool {
    byte.is_ascii_alphanumeric() || *byte == b'_'
}

/// Splits source text into words, strings and single bytes, without whitespace and comments.
pub(super) fn tokenise_source(mut rest: &[u8]) -> impl Iterator<Item = &[u8]> {
    std::iter::from_fn(move || {
        loop {
            let (length, is_token) = match rest {
                [] => return None,
                [b'/', b'/', ..] | [b'#', ..] => (rest.iter().position(|byte| *byte == b'\n'), false),
                [b'/', b'*', comment @ ..] => {
                    (comment.windows(2).position(|pair| pair == b"*/").map(|end| end + 4), false)
                }
                [quote @ (b'"' | b'\''), string @ ..] => {
                    let mut escaped = false;
                    let end = string.iter().position(|byte| {
                        let is_end = !escaped && byte == quote;
                        escaped = !escaped && *byte == b'\\';
                        is_end || *byte == b'\n'
                    });
                    (end.map(|end| end + 2), true)
                }
                [first, ..] if is_identifier_byte(first) => {
                    (rest.iter().position(|byte| !is_identifier_byte(byte)), true)
                }
                [first, ..] => (Some(1), !first.is_ascii_whitespace() && *first != 0x0b),
            };
            let (token, tail) = rest.split_at(length.unwrap_or(rest.len()));
            rest = tail;
            if is_token {
                return Some(token);
            }
        }
    })
}

/// Checks a parsed file, and adds its extensions to `extensions`.
pub(super) fn check_declarations(
    file: &FileDescriptorProto,
    extensions: &mut ExtensionNumbers,
) -> Result<(), String> {
    check_scope_declarations(file.package(), &file.message_type, &file.enum_type, &file.extension, extensions)
}

fn check_scope_declarations(
    scope: &str,
    messages: &[DescriptorProto],
    enums: &[EnumDescriptorProto],
    declared_extensions: &[FieldDescriptorProto],
    extensions: &mut ExtensionNumbers,
) -> Result<(), String> {
    for extension in declared_extensions {
        let extended = extension.extendee().rsplit('.').next().unwrap_or_default();
        if !extensions.insert((extended.to_owned(), extension.number())) {
            return Err(format!(
                "extension {} of {extended} has the number {}, which another extension uses; change the number",
                extension.name(),
                extension.number()
            ));
        }
        if extensions.len() > MAX_EXTENSIONS {
            return Err(format!(
                "the schema and its imports have more than {MAX_EXTENSIONS} extensions; remove some"
            ));
        }
    }
    for declaration in enums {
        let ranges = declaration.reserved_range.iter().map(|range| (range.start(), range.end()));
        check_number_ranges(declaration.name(), ranges.collect())?;
    }
    for message in messages {
        let name =
            if scope.is_empty() { message.name().to_owned() } else { format!("{scope}.{}", message.name()) };
        if name.len() > MAX_NAME_BYTES {
            return Err(format!(
                "the full name of message {} has more than {MAX_NAME_BYTES} bytes; shorten it",
                message.name()
            ));
        }
        // Reject a redefinition of an options message, because prost-reflect would use it to read the options of every
        // file.
        if scope == "google.protobuf" && name.ends_with("Options") {
            return Err(format!("{name} is built in; import google/protobuf/descriptor.proto instead"));
        }
        let reserved = message.reserved_range.iter().map(|range| (range.start(), range.end() - 1));
        let extendable = message.extension_range.iter().map(|range| (range.start(), range.end() - 1));
        check_number_ranges(&name, reserved.chain(extendable).collect())?;
        check_scope_declarations(
            &name,
            &message.nested_type,
            &message.enum_type,
            &message.extension,
            extensions,
        )?;
    }
    Ok(())
}

/// Checks the inclusive ranges of the message or enum `name`.
fn check_number_ranges(name: &str, mut ranges: Vec<(i32, i32)>) -> Result<(), String> {
    if ranges.len() > MAX_NUMBER_RANGES_PER_TYPE {
        return Err(format!(
            "{name} has more than {MAX_NUMBER_RANGES_PER_TYPE} reserved and extension ranges; merge them"
        ));
    }
    ranges.sort_unstable();
    let mut previous_end = None;
    for (start, end) in ranges {
        if end < start || previous_end >= Some(start) {
            return Err(format!(
                "the range {start} to {end} of {name} is empty or overlaps another range; correct or remove it"
            ));
        }
        previous_end = Some(end);
    }
    Ok(())
}

/// Checks the messages with `option map_entry = true`, which is how Confluent's Java client spells a map.
pub(super) fn check_map_entries(file: &FileDescriptor) -> Result<(), String> {
    let mut messages: Vec<MessageDescriptor> = file.messages().collect();
    while let Some(message) = messages.pop() {
        messages.extend(message.child_messages());
        if message.is_map_entry() && !is_valid_map_entry(&message) {
            return Err(format!(
                "{} has option map_entry, but is not a valid map entry; declare the field as map<KEY, VALUE>",
                message.full_name()
            ));
        }
    }
    Ok(())
}

fn is_valid_map_entry(entry: &MessageDescriptor) -> bool {
    let is_key = |kind: Kind| {
        !matches!(kind, Kind::Double | Kind::Float | Kind::Bytes | Kind::Message(_) | Kind::Enum(_))
    };
    entry.fields().map(|field| field.number()).eq([1, 2])
        && entry.fields().all(|field| field.cardinality() == Cardinality::Optional && !field.is_group())
        && entry.get_field(1).is_some_and(|key| is_key(key.kind()))
}
