//! Encodes JSON as an Avro payload, and checks the defaults of a schema by encoding them.

use serde_json::{Map, Value};

use super::decimal::Decimal;
use super::model::{JsonType, Kind, Record, Type, TypeId, Types, Union};
use super::parse::quote;
use super::validate::too_deep;
use crate::error::Violation;
use crate::source::MAX_DEPTH;

/// Encoding may take this many steps, plus `STEPS_PER_INPUT_BYTE` for each byte of JSON. Without a limit, nested defaults
/// and the search for union branches could take exponential time.
const BASE_STEPS: usize = 1_000_000;
const STEPS_PER_INPUT_BYTE: usize = 8;
/// Number of bytes of a string that count as one step.
const BYTES_PER_STEP: usize = 4;
/// Number of digits that a JSON number with a fraction keeps when it is parsed.
const EXACT_FLOAT_DIGITS: usize = 15;
/// Maximum number of symbols or branches that a message lists.
const MAX_LISTED_NAMES: usize = 10;

pub(super) fn encode_json(types: &Types, root: TypeId, json: &str) -> Result<Vec<u8>, Violation> {
    let value: Value =
        serde_json::from_str(json).map_err(|error| Violation::new(format!("expected JSON: {error}")))?;
    let mut encoder = Encoder::new(types, json.len());
    encoder.value(&types[root], &value, Position { depth: 0, is_default: false })?;
    Ok(encoder.body)
}

#[derive(Clone, Copy)]
struct Position {
    /// Number of enclosing records, arrays and maps.
    depth: usize,
    /// Whether the value is in a field's default, where unions are never tagged and decimals are written as bytes.
    is_default: bool,
}

pub(super) struct Encoder<'a> {
    types: &'a Types,
    body: Vec<u8>,
    remaining_steps: usize,
}

impl<'a> Encoder<'a> {
    pub fn new(types: &'a Types, input_bytes: usize) -> Self {
        Self { types, body: Vec::new(), remaining_steps: BASE_STEPS + STEPS_PER_INPUT_BYTE * input_bytes }
    }

    /// Checks that `default` is a valid default for the type `expected`. All calls share the limit of steps.
    pub fn check_default(&mut self, expected: &Type, default: &Value) -> Result<(), Violation> {
        self.body.clear();
        self.value(expected, default, Position { depth: 0, is_default: true })
    }

    fn spend(&mut self, steps: usize) -> Result<(), Violation> {
        self.remaining_steps = self.remaining_steps.saturating_sub(steps);
        if self.remaining_steps == 0 {
            return Err(Violation::new(
                "the value is too complex: use fewer nested defaults, or tag its unions",
            ));
        }
        Ok(())
    }

    fn value(&mut self, expected: &Type, value: &Value, position: Position) -> Result<(), Violation> {
        self.spend(1 + value.as_str().map_or(0, str::len) / BYTES_PER_STEP)?;
        if position.depth > MAX_DEPTH {
            return Err(too_deep());
        }
        let (types, inner) = (self.types, Position { depth: position.depth + 1, ..position });
        match (&expected.kind, value) {
            (Kind::Union(union), _) => return self.branch(expected, union, value, position),
            (Kind::Record(record), Value::Object(entries)) => return self.record(record, entries, inner),
            (Kind::Array(item), Value::Array(items)) => {
                self.write_long(items.len() as i64);
                for (index, value) in items.iter().enumerate() {
                    self.value(&types[*item], value, inner).map_err(|violation| violation.in_item(index))?;
                }
                self.body.extend((!items.is_empty()).then_some(0_u8));
            }
            (Kind::Map(item), Value::Object(entries)) => {
                self.write_long(entries.len() as i64);
                for (key, value) in entries {
                    self.spend(key.len() / BYTES_PER_STEP)?;
                    self.write_bytes(key.as_bytes());
                    self.value(&types[*item], value, inner)
                        .map_err(|violation| violation.in_field(&quote(key)))?;
                }
                self.body.extend((!entries.is_empty()).then_some(0_u8));
            }
            _ => {
                if self.scalar(expected, value, position).is_none() {
                    return Err(mismatch(types, expected, position));
                }
            }
        }
        Ok(())
    }

    fn scalar(&mut self, expected: &Type, value: &Value, position: Position) -> Option<()> {
        match &expected.kind {
            Kind::Null => value.as_null()?,
            Kind::Boolean => self.body.push(value.as_bool()?.into()),
            Kind::Int => self.write_long(i32::try_from(value.as_i64()?).ok()?.into()),
            Kind::Long => self.write_long(value.as_i64()?),
            Kind::Float => {
                let wide = to_float(value, position)?;
                let narrow = Some(wide as f32).filter(|narrow| narrow.is_finite() == wide.is_finite())?;
                self.body.extend(narrow.to_le_bytes());
            }
            Kind::Double => self.body.extend(to_float(value, position)?.to_le_bytes()),
            Kind::String => self.write_bytes(value.as_str()?.as_bytes()),
            Kind::Enum(enumeration) => self.write_long(enumeration.find(value.as_str()?)? as i64),
            Kind::Bytes => {
                let bytes = self.bytes_of(expected, value, None, position)?;
                self.write_bytes(&bytes);
            }
            Kind::Fixed(size) => {
                let bytes = self.bytes_of(expected, value, Some(*size), position)?;
                self.body.extend(bytes);
            }
            Kind::Array(_) | Kind::Map(_) | Kind::Union(_) | Kind::Record(_) => return None,
        }
        Some(())
    }

    fn bytes_of(
        &mut self,
        expected: &Type,
        value: &Value,
        size: Option<usize>,
        position: Position,
    ) -> Option<Vec<u8>> {
        if let Some(decimal) = expected.decimal().filter(|_| !position.is_default) {
            self.spend((decimal.scale + size.unwrap_or(0)) / BYTES_PER_STEP).ok()?;
            return to_decimal(decimal, value, size);
        }
        let bytes: Vec<u8> =
            value.as_str()?.chars().map(|next| u8::try_from(next).ok()).collect::<Option<_>>()?;
        size.is_none_or(|size| size == bytes.len()).then_some(bytes)
    }

    fn record(
        &mut self,
        record: &Record,
        entries: &Map<String, Value>,
        position: Position,
    ) -> Result<(), Violation> {
        if !position.is_default {
            self.spend(entries.len())?;
            if let Some(key) = entries.keys().find(|key| record.find(key).is_none()) {
                return Err(Violation::new(format!(
                    "expected only the record's fields, but found {}",
                    quote(key)
                )));
            }
        }
        let types = self.types;
        for field in &record.fields {
            let field_type = &types[field.type_id];
            let result = match (entries.get(&field.name), &field.default) {
                (Some(value), _) => self.value(field_type, value, position),
                (None, Some(default)) => {
                    self.value(field_type, default, Position { is_default: true, ..position })
                }
                (None, None) => Err(Violation::new("expected a value, because the field has no default")),
            };
            result.map_err(|violation| violation.in_field(&field.name))?;
        }
        Ok(())
    }

    /// Encodes a value as the first branch that accepts it: the one that its tag names, then those of its JSON type, and
    /// then the others, because a decimal also accepts a number, and a float accepts `"NaN"`.
    fn branch(
        &mut self,
        expected: &Type,
        union: &Union,
        value: &Value,
        position: Position,
    ) -> Result<(), Violation> {
        let (types, json_type) = (self.types, json_type_of(value));
        self.spend(union.branches.len() / 8)?;
        let tagged = value
            .as_object()
            .filter(|entries| entries.len() == 1 && !position.is_default)
            .and_then(|entries| entries.iter().next())
            .and_then(|(tag, value)| Some((types.find_branch(union, tag)?, value)));
        let has_json_type = |index: &usize| types[union.branches[*index]].kind.json_type() == json_type;
        // A double keeps digits that a float would lose.
        let is_lossy = |index: &usize| {
            matches!(types[union.branches[*index]].kind, Kind::Float)
                && !position.is_default
                && types.find_branch(union, "double").is_some()
        };
        let indexes = (0..union.branches.len()).filter(|index| !is_lossy(index));
        let untagged =
            indexes.clone().filter(has_json_type).chain(indexes.filter(|index| !has_json_type(index)));
        let (start, mut first_violation) = (self.body.len(), None);
        for (index, value) in tagged.into_iter().chain(untagged.map(|index| (index, value))) {
            self.write_long(index as i64);
            match self.value(&types[union.branches[index]], value, position) {
                Err(violation) if self.remaining_steps > 0 => {
                    first_violation = first_violation.or(Some(violation))
                }
                result => return result,
            }
            self.body.truncate(start);
        }
        let is_branch_clear = tagged.is_some() || union.branch_counts[json_type as usize] == 1;
        Err(first_violation
            .filter(|_| is_branch_clear)
            .unwrap_or_else(|| mismatch(types, expected, position)))
    }

    fn write_long(&mut self, value: i64) {
        prost::encoding::encode_varint(((value << 1) ^ (value >> 63)).cast_unsigned(), &mut self.body);
    }

    fn write_bytes(&mut self, bytes: &[u8]) {
        self.write_long(bytes.len() as i64);
        self.body.extend_from_slice(bytes);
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

/// A default may be any number in quotes, as in Avro's Java library.
fn to_float(value: &Value, position: Position) -> Option<f64> {
    match value.as_str() {
        Some(text) if position.is_default || matches!(text, "NaN" | "Infinity" | "-Infinity") => {
            text.parse().ok()
        }
        _ => value.as_f64(),
    }
}

fn to_decimal(decimal: Decimal, value: &Value, size: Option<usize>) -> Option<Vec<u8>> {
    match value {
        Value::String(text) => decimal.parse(text, size),
        Value::Number(number) if number.is_f64() => {
            let text = number.as_f64()?.to_string();
            let digits = text.trim_start_matches(['-', '0', '.']).bytes().filter(u8::is_ascii_digit).count();
            decimal.parse(&text, size).filter(|_| digits <= EXACT_FLOAT_DIGITS)
        }
        Value::Number(number) => decimal.parse(&number.to_string(), size),
        _ => None,
    }
}

fn mismatch(types: &Types, expected: &Type, position: Position) -> Violation {
    let json = match (&expected.kind, expected.decimal().filter(|_| !position.is_default)) {
        (_, Some(Decimal { precision, scale })) => format!(
            "a number with at most {} digits before the point and {scale} after it, in quotes if it has more \
             than {EXACT_FLOAT_DIGITS} digits",
            precision - scale
        ),
        (Kind::Null | Kind::String | Kind::Array(_), _) => {
            return Violation::new(format!("expected {}", expected.describe()));
        }
        (Kind::Boolean, _) => "true or false".to_owned(),
        (Kind::Int, _) => "an integer of at most 32 bits".to_owned(),
        (Kind::Long, _) => "an integer of at most 64 bits".to_owned(),
        (Kind::Float | Kind::Double, _) => "a number in its range".to_owned(),
        (Kind::Bytes, _) => "a string of code points up to U+00FF".to_owned(),
        (Kind::Fixed(size), _) => format!("a string of {size} code points up to U+00FF"),
        (Kind::Map(_) | Kind::Record(_), _) => "an object".to_owned(),
        (Kind::Enum(enumeration), _) => {
            format!("one of {}", list(enumeration.symbols.iter().map(String::as_str)))
        }
        (Kind::Union(union), _) => {
            format!("one of {}", list(union.branches.iter().map(|id| types[*id].name())))
        }
    };
    Violation::new(format!("expected {}: {json}", expected.describe()))
}

/// Joins the first few names with commas.
pub(super) fn list<'a>(names: impl Iterator<Item = &'a str>) -> String {
    let mut names: Vec<&str> = names.take(MAX_LISTED_NAMES + 1).collect();
    if let Some(extra) = names.get_mut(MAX_LISTED_NAMES) {
        *extra = "…";
    }
    names.join(", ")
}
