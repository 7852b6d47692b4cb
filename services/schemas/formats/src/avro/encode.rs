//! Encodes JSON as an Avro payload, and checks the defaults of a schema by encoding them.

use serde_json::{Map, Value};

use super::decimal::DecimalType;
use super::model::{JsonType, Record, Type, TypeId, TypeKind, TypeTable, Union};
use super::parse::quote_for_error;
use super::validate::too_deep_violation;
use crate::error::Violation;
use crate::source::MAX_NESTING_DEPTH;

/// Encoding may take this many steps, plus `ENCODING_STEPS_PER_INPUT_BYTE` for each byte of JSON. Without a limit, nested defaults
/// and the search for union branches could take exponential time.
const BASE_ENCODING_STEP_LIMIT: usize = 1_000_000;
const ENCODING_STEPS_PER_INPUT_BYTE: usize = 8;
/// Number of bytes of a string that count as one step.
const STRING_BYTES_PER_ENCODING_STEP: usize = 4;
/// Number of significant digits that survive when a fractional JSON number is parsed as an `f64`.
const MAX_EXACT_FLOAT_DIGITS: usize = 15;
/// Maximum number of enum symbols or union branches that an error message lists.
const MAX_NAMES_LISTED_IN_ERROR: usize = 10;

pub(super) fn encode_json(types: &TypeTable, root: TypeId, json: &str) -> Result<Vec<u8>, Violation> {
    let value: Value =
        serde_json::from_str(json).map_err(|error| Violation::new(format!("expected JSON: {error}")))?;
    let mut encoder = Encoder::new(types, json.len());
    encoder.encode_value(&types[root], &value, EncodeContext { depth: 0, is_in_field_default: false })?;
    Ok(encoder.encoded_body)
}

#[derive(Clone, Copy)]
struct EncodeContext {
    /// Number of enclosing records, arrays and maps.
    depth: usize,
    /// Whether the value is in a field's default, where unions are never tagged and decimals are written as bytes.
    is_in_field_default: bool,
}

pub(super) struct Encoder<'a> {
    types: &'a TypeTable,
    encoded_body: Vec<u8>,
    remaining_steps: usize,
}

impl<'a> Encoder<'a> {
    pub fn new(types: &'a TypeTable, input_bytes: usize) -> Self {
        Self {
            types,
            encoded_body: Vec::new(),
            remaining_steps: BASE_ENCODING_STEP_LIMIT + ENCODING_STEPS_PER_INPUT_BYTE * input_bytes,
        }
    }

    /// Checks that `default` is a valid default for the type `expected`. All calls share one limit on encoding steps.
    pub fn check_default(&mut self, expected: &Type, default: &Value) -> Result<(), Violation> {
        self.encoded_body.clear();
        self.encode_value(expected, default, EncodeContext { depth: 0, is_in_field_default: true })
    }

    fn spend_steps(&mut self, steps: usize) -> Result<(), Violation> {
        self.remaining_steps = self.remaining_steps.saturating_sub(steps);
        if self.remaining_steps == 0 {
            return Err(Violation::new(
                "the value is too complex: use fewer nested defaults, or tag its unions",
            ));
        }
        Ok(())
    }

    fn encode_value(
        &mut self,
        expected: &Type,
        value: &Value,
        position: EncodeContext,
    ) -> Result<(), Violation> {
        self.spend_steps(1 + value.as_str().map_or(0, str::len) / STRING_BYTES_PER_ENCODING_STEP)?;
        if position.depth > MAX_NESTING_DEPTH {
            return Err(too_deep_violation());
        }
        let (types, inner) = (self.types, EncodeContext { depth: position.depth + 1, ..position });
        match (&expected.kind, value) {
            (TypeKind::Union(union), _) => return self.encode_union(expected, union, value, position),
            (TypeKind::Record(record), Value::Object(entries)) => {
                return self.encode_record(record, entries, inner);
            }
            (TypeKind::Array(item), Value::Array(items)) => {
                self.write_long(items.len() as i64);
                for (index, value) in items.iter().enumerate() {
                    self.encode_value(&types[*item], value, inner)
                        .map_err(|violation| violation.prepend_index_to_path(index))?;
                }
                self.encoded_body.extend((!items.is_empty()).then_some(0_u8));
            }
            (TypeKind::Map(item), Value::Object(entries)) => {
                self.write_long(entries.len() as i64);
                for (key, value) in entries {
                    self.spend_steps(key.len() / STRING_BYTES_PER_ENCODING_STEP)?;
                    self.write_bytes(key.as_bytes());
                    self.encode_value(&types[*item], value, inner)
                        .map_err(|violation| violation.prepend_field_to_path(&quote_for_error(key)))?;
                }
                self.encoded_body.extend((!entries.is_empty()).then_some(0_u8));
            }
            _ => {
                if self.encode_scalar(expected, value, position).is_none() {
                    return Err(type_mismatch_violation(types, expected, position));
                }
            }
        }
        Ok(())
    }

    fn encode_scalar(&mut self, expected: &Type, value: &Value, position: EncodeContext) -> Option<()> {
        match &expected.kind {
            TypeKind::Null => value.as_null()?,
            TypeKind::Boolean => self.encoded_body.push(value.as_bool()?.into()),
            TypeKind::Int => self.write_long(i32::try_from(value.as_i64()?).ok()?.into()),
            TypeKind::Long => self.write_long(value.as_i64()?),
            TypeKind::Float => {
                let wide = json_to_float(value, position)?;
                let narrow = Some(wide as f32).filter(|narrow| narrow.is_finite() == wide.is_finite())?;
                self.encoded_body.extend(narrow.to_le_bytes());
            }
            TypeKind::Double => self.encoded_body.extend(json_to_float(value, position)?.to_le_bytes()),
            TypeKind::String => self.write_bytes(value.as_str()?.as_bytes()),
            TypeKind::Enum(enumeration) => self.write_long(enumeration.find(value.as_str()?)? as i64),
            TypeKind::Bytes => {
                let bytes = self.json_to_bytes(expected, value, None, position)?;
                self.write_bytes(&bytes);
            }
            TypeKind::Fixed(size) => {
                let bytes = self.json_to_bytes(expected, value, Some(*size), position)?;
                self.encoded_body.extend(bytes);
            }
            TypeKind::Array(_) | TypeKind::Map(_) | TypeKind::Union(_) | TypeKind::Record(_) => return None,
        }
        Some(())
    }

    fn json_to_bytes(
        &mut self,
        expected: &Type,
        value: &Value,
        size: Option<usize>,
        position: EncodeContext,
    ) -> Option<Vec<u8>> {
        if let Some(decimal) = expected.decimal().filter(|_| !position.is_in_field_default) {
            self.spend_steps((decimal.scale + size.unwrap_or(0)) / STRING_BYTES_PER_ENCODING_STEP).ok()?;
            return json_to_decimal_bytes(decimal, value, size);
        }
        let bytes: Vec<u8> =
            value.as_str()?.chars().map(|next| u8::try_from(next).ok()).collect::<Option<_>>()?;
        size.is_none_or(|size| size == bytes.len()).then_some(bytes)
    }

    fn encode_record(
        &mut self,
        record: &Record,
        entries: &Map<String, Value>,
        position: EncodeContext,
    ) -> Result<(), Violation> {
        if !position.is_in_field_default {
            self.spend_steps(entries.len())?;
            if let Some(key) = entries.keys().find(|key| record.find(key).is_none()) {
                return Err(Violation::new(format!(
                    "expected only the record's fields, but found {}",
                    quote_for_error(key)
                )));
            }
        }
        let types = self.types;
        for field in &record.fields {
            let field_type = &types[field.type_id];
            let result = match (entries.get(&field.name), &field.default) {
                (Some(value), _) => self.encode_value(field_type, value, position),
                (None, Some(default)) => self.encode_value(
                    field_type,
                    default,
                    EncodeContext { is_in_field_default: true, ..position },
                ),
                (None, None) => Err(Violation::new("expected a value, because the field has no default")),
            };
            result.map_err(|violation| violation.prepend_field_to_path(&field.name))?;
        }
        Ok(())
    }

    /// Encodes a value as the first union branch that accepts it. Tries the branch that the value's tag names, then the
    /// branches of the value's JSON type, and then the others. The others can match because a decimal also accepts a
    /// number, and a float accepts `"NaN"`.
    fn encode_union(
        &mut self,
        expected: &Type,
        union: &Union,
        value: &Value,
        position: EncodeContext,
    ) -> Result<(), Violation> {
        let (types, json_type) = (self.types, json_type_of(value));
        self.spend_steps(union.branches.len() / 8)?;
        let tagged = value
            .as_object()
            .filter(|entries| entries.len() == 1 && !position.is_in_field_default)
            .and_then(|entries| entries.iter().next())
            .and_then(|(tag, value)| Some((types.find_branch(union, tag)?, value)));
        let has_json_type = |index: &usize| types[union.branches[*index]].kind.json_type() == json_type;
        // Skip a float branch if the union also has a double, which keeps digits that a float would lose.
        let is_lossy = |index: &usize| {
            matches!(types[union.branches[*index]].kind, TypeKind::Float)
                && !position.is_in_field_default
                && types.find_branch(union, "double").is_some()
        };
        let indexes = (0..union.branches.len()).filter(|index| !is_lossy(index));
        let untagged =
            indexes.clone().filter(has_json_type).chain(indexes.filter(|index| !has_json_type(index)));
        let (start, mut first_violation) = (self.encoded_body.len(), None);
        for (index, value) in tagged.into_iter().chain(untagged.map(|index| (index, value))) {
            self.write_long(index as i64);
            match self.encode_value(&types[union.branches[index]], value, position) {
                Err(violation) if self.remaining_steps > 0 => {
                    first_violation = first_violation.or(Some(violation))
                }
                result => return result,
            }
            self.encoded_body.truncate(start);
        }
        let is_branch_clear = tagged.is_some() || union.branch_counts_by_json_type[json_type as usize] == 1;
        Err(first_violation
            .filter(|_| is_branch_clear)
            .unwrap_or_else(|| type_mismatch_violation(types, expected, position)))
    }

    fn write_long(&mut self, value: i64) {
        prost::encoding::encode_varint(
            ((value << 1) ^ (value >> 63)).cast_unsigned(),
            &mut self.encoded_body,
        );
    }

    fn write_bytes(&mut self, bytes: &[u8]) {
        self.write_long(bytes.len() as i64);
        self.encoded_body.extend_from_slice(bytes);
    }
}

fn json_type_of(value: &Value) -> JsonType {
    match value {
        Value::Null => JsonType::Null,
        Value::Bool(_) => JsonType::Boolean,
        Value::Number(_) => JsonType::Number,
        Value::String(_) => JsonType::String,
        Value::Array(_) => JsonType::Array,
        Value::Object(_) => JsonType::Object,
    }
}

/// Converts JSON to a float. In a field's default, any number may be quoted, as in Avro's Java library.
fn json_to_float(value: &Value, position: EncodeContext) -> Option<f64> {
    match value.as_str() {
        Some(text) if position.is_in_field_default || matches!(text, "NaN" | "Infinity" | "-Infinity") => {
            text.parse().ok()
        }
        _ => value.as_f64(),
    }
}

fn json_to_decimal_bytes(decimal: DecimalType, value: &Value, size: Option<usize>) -> Option<Vec<u8>> {
    match value {
        Value::String(text) => decimal.parse(text, size),
        Value::Number(number) if number.is_f64() => {
            let text = number.as_f64()?.to_string();
            let digits = text.trim_start_matches(['-', '0', '.']).bytes().filter(u8::is_ascii_digit).count();
            decimal.parse(&text, size).filter(|_| digits <= MAX_EXACT_FLOAT_DIGITS)
        }
        Value::Number(number) => decimal.parse(&number.to_string(), size),
        _ => None,
    }
}

fn type_mismatch_violation(types: &TypeTable, expected: &Type, position: EncodeContext) -> Violation {
    let json = match (&expected.kind, expected.decimal().filter(|_| !position.is_in_field_default)) {
        (_, Some(DecimalType { precision, scale })) => format!(
            "a number with at most {} digits before the point and {scale} after it, in quotes if it has more \
             than {MAX_EXACT_FLOAT_DIGITS} digits",
            precision - scale
        ),
        (TypeKind::Null | TypeKind::String | TypeKind::Array(_), _) => {
            return Violation::new(format!("expected {}", expected.describe()));
        }
        (TypeKind::Boolean, _) => "true or false".to_owned(),
        (TypeKind::Int, _) => "an integer of at most 32 bits".to_owned(),
        (TypeKind::Long, _) => "an integer of at most 64 bits".to_owned(),
        (TypeKind::Float | TypeKind::Double, _) => "a number in its range".to_owned(),
        (TypeKind::Bytes, _) => "a string of code points up to U+00FF".to_owned(),
        (TypeKind::Fixed(size), _) => format!("a string of {size} code points up to U+00FF"),
        (TypeKind::Map(_) | TypeKind::Record(_), _) => "an object".to_owned(),
        (TypeKind::Enum(enumeration), _) => {
            format!("one of {}", format_name_list(enumeration.symbols.iter().map(String::as_str)))
        }
        (TypeKind::Union(union), _) => {
            format!("one of {}", format_name_list(union.branches.iter().map(|id| types[*id].name())))
        }
    };
    Violation::new(format!("expected {}: {json}", expected.describe()))
}

/// Joins the first few names with commas.
pub(super) fn format_name_list<'a>(names: impl Iterator<Item = &'a str>) -> String {
    let mut names: Vec<&str> = names.take(MAX_NAMES_LISTED_IN_ERROR + 1).collect();
    if let Some(extra) = names.get_mut(MAX_NAMES_LISTED_IN_ERROR) {
        *extra = "…";
    }
    names.join(", ")
}
