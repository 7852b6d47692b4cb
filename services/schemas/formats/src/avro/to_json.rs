//! Converts a valid Avro payload to JSON that `encode` turns into the same value.
//!
//! A union's value is written plainly, unless that is ambiguous. It is then tagged, as in `{"long": 5}`.

use std::fmt::Write as _;
use std::num::NonZeroU64;

use serde::Serialize;

use super::model::{JsonType, Kind, Type, TypeId, Types, Union};
use super::reader::Reader;
use crate::error::Violation;
use crate::source::MAX_DEPTH;

/// The JSON may have this many bytes, plus `MAX_EXPANSION` for each byte of the payload. Without a limit, field names and
/// zero-width types could expand a few bytes to gigabytes.
const BASE_JSON_BYTES: usize = 1 << 20;
const MAX_EXPANSION: usize = 64;

pub(super) fn to_json(types: &Types, root: TypeId, body: &[u8]) -> Result<String, Violation> {
    let max_bytes = BASE_JSON_BYTES + MAX_EXPANSION * body.len();
    let mut converter = Converter { types, reader: Reader { rest: body }, json: String::new(), max_bytes };
    match converter.value(&types[root], 0) {
        Some(()) => Ok(converter.json),
        None => Err(Violation::new(format!(
            "expected a payload whose JSON has at most {max_bytes} bytes and {MAX_DEPTH} levels"
        ))),
    }
}

/// Its methods return `None` if the JSON exceeds a limit.
struct Converter<'a> {
    types: &'a Types,
    reader: Reader<'a>,
    json: String,
    max_bytes: usize,
}

impl Converter<'_> {
    fn value(&mut self, value_type: &Type, depth: usize) -> Option<()> {
        if depth > MAX_DEPTH || self.json.len() > self.max_bytes {
            return None;
        }
        let (types, reader, json) = (self.types, &mut self.reader, &mut self.json);
        match &value_type.kind {
            Kind::Null => json.push_str("null"),
            Kind::Boolean => write!(json, "{}", reader.boolean()?).ok()?,
            Kind::Int | Kind::Long => write!(json, "{}", reader.long()?).ok()?,
            Kind::Float => write_float(json, f32::from_le_bytes(reader.array()?))?,
            Kind::Double => write_float(json, f64::from_le_bytes(reader.array()?))?,
            Kind::Bytes => write_bytes(json, value_type, reader.bytes()?)?,
            Kind::Fixed(size) => write_bytes(json, value_type, reader.take(*size)?)?,
            Kind::String => write_string(json, reader.bytes()?)?,
            Kind::Enum(enumeration) => {
                write!(json, "\"{}\"", enumeration.symbols.get(reader.unsigned()?)?).ok()?
            }
            Kind::Array(item) => self.blocks(&types[*item], false, depth + 1)?,
            Kind::Map(item) => self.blocks(&types[*item], true, depth + 1)?,
            Kind::Union(union) => self.branch(union, depth)?,
            Kind::Record(record) => {
                json.push('{');
                for (position, field) in record.fields.iter().enumerate() {
                    write!(self.json, "{}\"{}\":", if position == 0 { "" } else { "," }, field.name).ok()?;
                    self.value(&types[field.type_id], depth + 1)?;
                }
                self.json.push('}');
            }
        }
        Some(())
    }

    fn blocks(&mut self, item: &Type, has_keys: bool, depth: usize) -> Option<()> {
        self.json.push(if has_keys { '{' } else { '[' });
        let start = self.json.len();
        while let Some(count) = NonZeroU64::new(self.reader.block()?.count) {
            for _ in 0..count.get() {
                if self.json.len() > start {
                    self.json.push(',');
                }
                if has_keys {
                    write_string(&mut self.json, self.reader.bytes()?)?;
                    self.json.push(':');
                }
                self.value(item, depth)?;
            }
        }
        self.json.push(if has_keys { '}' } else { ']' });
        Some(())
    }

    fn branch(&mut self, union: &Union, depth: usize) -> Option<()> {
        let types = self.types;
        let branch = &types[*union.branches.get(self.reader.unsigned()?)?];
        let start = self.json.len();
        self.value(branch, depth)?;
        let (written, json_type) = (&self.json[start..], branch.kind.json_type());
        let first_key = written.strip_prefix("{\"").and_then(|rest| rest.split('"').next());
        let looks_tagged = first_key.is_some_and(|key| types.find_branch(union, key).is_some());
        let looks_like_string = json_type == JsonType::Number
            && written.starts_with('"')
            && union.branch_counts[JsonType::String as usize] > 0;
        if union.branch_counts[json_type as usize] > 1 || looks_tagged || looks_like_string {
            self.json.insert_str(start, &format!("{{\"{}\":", branch.name()));
            self.json.push('}');
        }
        Some(())
    }
}

fn write_float<T: Copy + Into<f64> + Serialize>(json: &mut String, value: T) -> Option<()> {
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

fn write_string(json: &mut String, utf8: &[u8]) -> Option<()> {
    json.push_str(&serde_json::to_string(std::str::from_utf8(utf8).ok()?).ok()?);
    Some(())
}

/// Writes a decimal as a string of digits, and other bytes as a string with one code point for each byte.
fn write_bytes(json: &mut String, value_type: &Type, bytes: &[u8]) -> Option<()> {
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
