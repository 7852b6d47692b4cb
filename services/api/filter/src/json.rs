//! Parses JSON one level at a time, so that the fields that a filter does not use are only skipped.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::fmt;
use std::rc::Rc;

use serde::de::{Error as _, MapAccess, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer as _};
use serde_json::value::RawValue;

use crate::cost::CostMeter;
use crate::error::EvaluationError;
use crate::value::{MapEntry, Value};

/// The name and the JSON of an object's field. The elements of an array have empty names.
type Member<'a> = (Cow<'a, str>, &'a str);

/// Returns a copy of an element of a list or a map, parsed if it is JSON.
pub(crate) fn open<'a>(element: &Value<'a>, meter: &mut CostMeter) -> Result<Value<'a>, EvaluationError> {
    let Value::Json(json, other) = *element else {
        meter.charge_bytes(element.scalar_bytes())?;
        return Ok(element.clone());
    };
    let invalid = || EvaluationError::Operation("a field has an invalid escape or number".to_owned());
    parse(json, other, meter)?.ok_or_else(invalid)
}

/// Parses the top level of `json`, which has no surrounding white space. Returns `None` if it is invalid. `other` is
/// another spelling of the same value.
pub(crate) fn parse<'a>(
    json: &'a str,
    other: Option<&'a str>,
    meter: &mut CostMeter,
) -> Result<Option<Value<'a>>, EvaluationError> {
    meter.charge_bytes(json.len() + other.map_or(0, str::len))?;
    let other = other.filter(|other| *other != json);
    if !json.starts_with(['{', '[']) {
        return Ok(parse_scalar(json).map(|value| match other.and_then(parse_scalar) {
            Some(other) => Value::Spellings(Rc::new([value, other])),
            None => value,
        }));
    }
    let Some(members) = parse_members(json, meter)? else { return Ok(None) };
    let others = match other.filter(|other| other.get(..1) == json.get(..1)) {
        Some(other) => parse_members(other, meter)?.filter(|others| others.len() == members.len()),
        None => None,
    };
    let others = others.unwrap_or_default();
    if json.starts_with('[') {
        let elements = members.iter().enumerate();
        let elements = elements.map(|(index, member)| Value::Json(member.1, others.get(index).map(|o| o.1)));
        return Ok(Some(Value::List(elements.collect())));
    }
    // The entries of a map have the same names in both spellings, and the fields of a message have the same order.
    let others_by_name: BTreeMap<&str, &'a str> =
        others.iter().map(|(name, json)| (&**name, *json)).collect();
    let entries = members.into_iter().enumerate().map(|(index, (name, json))| {
        let (alias, other) = match others_by_name.get(&*name) {
            Some(other) => (None, Some(*other)),
            None => others.get(index).cloned().unzip(),
        };
        MapEntry { key: Value::String(name), alias, value: Value::Json(json, other) }
    });
    Ok(Some(Value::Map(entries.collect())))
}

fn parse_scalar(json: &str) -> Option<Value<'_>> {
    Some(match json {
        "null" => Value::Null,
        "true" => Value::Bool(true),
        "false" => Value::Bool(false),
        _ if json.starts_with('"') => Value::String(serde_json::from_str::<JsonString<'_>>(json).ok()?.0),
        _ if json.starts_with(['{', '[']) => return None,
        _ => {
            // Rust accepts more than JSON does, but rounds exactly as the parser of filters does.
            serde_json::from_str::<&RawValue>(json).ok()?;
            let integer = json.parse().map(Value::Int).or_else(|_| json.parse().map(Value::UInt));
            integer.or_else(|_| json.parse().map(Value::Double)).ok()?
        }
    })
}

fn parse_members<'a>(
    json: &'a str,
    meter: &mut CostMeter,
) -> Result<Option<Vec<Member<'a>>>, EvaluationError> {
    let (mut members, mut parser) = (Vec::new(), serde_json::Deserializer::from_str(json));
    let collector = MemberCollector { members: &mut members, max_members: meter.affordable_elements() };
    let result = parser.deserialize_any(collector).and_then(|()| parser.end());
    meter.charge_elements(members.len())?;
    Ok(result.is_ok().then_some(members))
}

/// A string that is copied only if it has escapes.
#[derive(Deserialize)]
struct JsonString<'a>(#[serde(borrow)] Cow<'a, str>);

/// Collects the members of an object or an array, and fails after one more than `max_members`.
struct MemberCollector<'m, 'a> {
    members: &'m mut Vec<Member<'a>>,
    max_members: usize,
}

impl<'a> Visitor<'a> for MemberCollector<'_, 'a> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object or an array")
    }

    fn visit_map<A: MapAccess<'a>>(self, mut map: A) -> Result<(), A::Error> {
        while self.members.len() <= self.max_members {
            let Some((name, json)) = map.next_entry::<JsonString<'a>, &'a RawValue>()? else { return Ok(()) };
            self.members.push((name.0, json.get()));
        }
        Err(A::Error::custom("too many fields"))
    }

    fn visit_seq<A: SeqAccess<'a>>(self, mut array: A) -> Result<(), A::Error> {
        while self.members.len() <= self.max_members {
            let Some(json) = array.next_element::<&'a RawValue>()? else { return Ok(()) };
            self.members.push((Cow::Borrowed(""), json.get()));
        }
        Err(A::Error::custom("too many elements"))
    }
}
