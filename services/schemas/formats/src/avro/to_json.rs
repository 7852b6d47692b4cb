//! Converts a valid Avro payload to JSON. The `encode` module can convert that JSON back to the same Avro value.
//!
//! A union's value is written plainly, unless that is ambiguous. It is then tagged, as in `{"long": 5}`.

use std::fmt::Write as _;
use std::num::NonZeroU64;

use serde::Serialize;

use super::model::{JsonType, Type, TypeId, TypeKind, TypeTable, Union};
use super::reader::Reader;
use crate::error::Violation;
use crate::source::MAX_NESTING_DEPTH;

/// The JSON may have this many bytes, plus `MAX_JSON_BYTES_PER_PAYLOAD_BYTE` for each byte of the payload. Without a limit, field names and
/// zero-width types could expand a few bytes to gigabytes.
const BASE_MAX_JSON_BYTES: usize = 1 << 20;
const MAX_JSON_BYTES_PER_PAYLOAD_BYTE: usize = 64;

pub(super) fn payload_to_json(types: &TypeTable, root: TypeId, body: &[u8]) -> Result<String, Violation> {
    let max_json_bytes = BASE_MAX_JSON_BYTES + MAX_JSON_BYTES_PER_PAYLOAD_BYTE * body.len();
    let mut converter = AvroToJsonConverter {
        types,
        reader: Reader { remaining_bytes: body },
        json: String::new(),
        max_json_bytes,
    };
    match converter.convert_value(&types[root], 0) {
        Some(()) => Ok(converter.json),
        None => Err(Violation::new(format!(
            "expected a payload whose JSON has at most {max_json_bytes} bytes and {MAX_NESTING_DEPTH} levels"
        ))),
    }
}

/// Converts an Avro payload to JSON. Its methods return `None` if the JSON exceeds a limit.
struct AvroToJsonConverter<'a> {
    types: &'a TypeTable,
    reader: Reader<'a>,
    json: String,
    max_json_bytes: usize,
}

impl AvroToJsonConverter<'_> {
    fn convert_value(&mut self, value_type: &Type, depth: usize) -> Option<()> {
        if depth > MAX_NESTING_DEPTH || self.json.len() > self.max_json_bytes {
            return None;
        }
        let (types, reader, json) = (self.types, &mut self.reader, &mut self.json);
        match &value_type.kind {
            TypeKind::Null => json.push_str("null"),
            TypeKind::Boolean => write!(json, "{}", reader.read_boolean()?).ok()?,
            TypeKind::Int | TypeKind::Long => write!(json, "{}", reader.read_long()?).ok()?,
            TypeKind::Float => write_float_as_json(json, f32::from_le_bytes(reader.read_byte_array()?))?,
            TypeKind::Double => write_float_as_json(json, f64::from_le_bytes(reader.read_byte_array()?))?,
            TypeKind::Bytes => write_bytes_as_json(json, value_type, reader.read_bytes()?)?,
            TypeKind::Fixed(size) => write_bytes_as_json(json, value_type, reader.take(*size)?)?,
            TypeKind::String => write_string_as_json(json, reader.read_bytes()?)?,
            TypeKind::Enum(enumeration) => {
                write!(json, "\"{}\"", enumeration.symbols.get(reader.read_length_or_index()?)?).ok()?
            }
            TypeKind::Array(item) => self.convert_array_or_map(&types[*item], false, depth + 1)?,
            TypeKind::Map(item) => self.convert_array_or_map(&types[*item], true, depth + 1)?,
            TypeKind::Union(union) => self.convert_union(union, depth)?,
            TypeKind::Record(record) => {
                json.push('{');
                for (position, field) in record.fields.iter().enumerate() {
                    write!(self.json, "{}\"{}\":", if position == 0 { "" } else { "," }, field.name).ok()?;
                    self.convert_value(&types[field.type_id], depth + 1)?;
                }
                self.json.push('}');
            }
        }
        Some(())
    }

    fn convert_array_or_map(&mut self, item: &Type, has_keys: bool, depth: usize) -> Option<()> {
        self.json.push(if has_keys { '{' } else { '[' });
        let start = self.json.len();
        while let Some(count) = NonZeroU64::new(self.reader.read_block_header()?.item_count) {
            for _ in 0..count.get() {
                if self.json.len() > start {
                    self.json.push(',');
                }
                if has_keys {
                    write_string_as_json(&mut self.json, self.reader.read_bytes()?)?;
                    self.json.push(':');
                }
                self.convert_value(item, depth)?;
            }
        }
        self.json.push(if has_keys { '}' } else { ']' });
        Some(())
    }

    fn convert_union(&mut self, union: &Union, depth: usize) -> Option<()> {
        let types = self.types;
        let branch = &types[*union.branches.get(self.reader.read_length_or_index()?)?];
        let start = self.json.len();
        self.convert_value(branch, depth)?;
        let (written, json_type) = (&self.json[start..], branch.kind.json_type());
        let first_key = written.strip_prefix("{\"").and_then(|rest| rest.split('"').next());
        let looks_tagged = first_key.is_some_and(|key| types.find_branch(union, key).is_some());
        let looks_like_string = json_type == JsonType::Number
            && written.starts_with('"')
            && union.branch_counts_by_json_type[JsonType::String as usize] > 0;
        if union.branch_counts_by_json_type[json_type as usize] > 1 || looks_tagged || looks_like_string {
            self.json.insert_str(start, &format!("{{\"{}\":", branch.name()));
            self.json.push('}');
        }
        Some(())
    }
}

fn write_float_as_json<T: Copy + Into<f64> + Serialize>(json: &mut String, value: T) -> Option<()> {
    let wide: f64 = value.into();
    if wide.is_finite() {
        json.push_str(&serde_json::to_string(&value).ok()?);
    } else if wide.is_nan() {
        json.push_str("\"NaN\"");
    } else {
        json.push_str(if wide > 0.0 { "\"Infinity\"" } else { "\"-Infinity\"" });
    }
    Some(())
}

fn write_string_as_json(json: &mut String, utf8: &[u8]) -> Option<()> {
    json.push_str(&serde_json::to_string(std::str::from_utf8(utf8).ok()?).ok()?);
    Some(())
}

/// Writes a decimal as a string of digits, and other bytes as a string with one code point for each byte.
fn write_bytes_as_json(json: &mut String, value_type: &Type, bytes: &[u8]) -> Option<()> {
    if let Some(decimal) = value_type.decimal() {
        return write!(json, "\"{}\"", decimal.format(bytes)).ok();
    }
    json.push('"');
    for byte in bytes {
        match byte {
            b'"' | b'\\' => json.extend(['\\', char::from(*byte)]),
            b' '..=b'~' => json.push(char::from(*byte)),
            _ => write!(json, "\\u{byte:04x}").ok()?,
        }
    }
    json.push('"');
    Some(())
}
