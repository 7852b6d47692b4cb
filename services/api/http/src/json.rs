//! Splits JSON arrays and objects into unparsed parts, so that values keep their bytes and memory stays bounded.

use std::collections::BTreeSet;
use std::fmt;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use meridian_wire::{MAX_PUBLISH_EVENTS, MAX_PUBLISH_HEADERS};
use serde::de::{self, DeserializeOwned, Deserializer as _, IgnoredAny, MapAccess, SeqAccess, Visitor};
use serde_json::Deserializer;
use serde_json::value::RawValue;

/// A member of a JSON object.
pub(crate) struct Field<'a> {
    pub name: String,
    /// The value's JSON text.
    pub json: &'a str,
}

impl Field<'_> {
    pub fn is_null(&self) -> bool {
        self.json == "null"
    }

    pub fn parse<T: DeserializeOwned>(&self, expected: &str) -> Result<T, String> {
        serde_json::from_str(self.json).map_err(|_| format!("invalid {:?}: expected {expected}", self.name))
    }

    pub fn json_bytes(&self) -> Bytes {
        Bytes::copy_from_slice(self.json.as_bytes())
    }

    pub fn text_bytes(&self) -> Result<Bytes, String> {
        self.parse::<String>("a string").map(Bytes::from)
    }

    pub fn base64_bytes(&self) -> Result<Bytes, String> {
        let bytes = STANDARD.decode(self.text_bytes()?);
        bytes
            .map(Bytes::from)
            .map_err(|_| format!("invalid {:?}: expected standard base64 with padding", self.name))
    }
}

/// Returns an object's fields in their order. Fails if a name is repeated.
pub(crate) fn object_fields(json: &str) -> Result<Vec<Field<'_>>, String> {
    if !json.starts_with('{') {
        return Err("expected a JSON object".to_owned());
    }
    let fields =
        Deserializer::from_str(json).deserialize_map(ObjectVisitor).map_err(|error| error.to_string())?;
    let mut names = BTreeSet::new();
    if let Some(name) = fields.iter().map(|field| &field.name).find(|name| !names.insert(*name)) {
        return Err(format!("{name:?} occurs twice; remove one"));
    }
    Ok(fields)
}

/// Returns the JSON text of an array's items, but at most one more than a request may have events.
pub(crate) fn array_items(json: &str) -> serde_json::Result<Vec<&str>> {
    Deserializer::from_str(json).deserialize_seq(ArrayVisitor)
}

struct ObjectVisitor;

impl<'a> Visitor<'a> for ObjectVisitor {
    type Value = Vec<Field<'a>>;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("an object")
    }

    fn visit_map<A: MapAccess<'a>>(self, mut map: A) -> Result<Self::Value, A::Error> {
        let mut fields = Vec::new();
        while let Some((name, value)) = map.next_entry::<String, &RawValue>()? {
            if fields.len() == MAX_PUBLISH_HEADERS {
                return Err(de::Error::custom(format!("expected at most {MAX_PUBLISH_HEADERS} fields")));
            }
            fields.push(Field { name, json: value.get() });
        }
        Ok(fields)
    }
}

struct ArrayVisitor;

impl<'a> Visitor<'a> for ArrayVisitor {
    type Value = Vec<&'a str>;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("an array of events")
    }

    fn visit_seq<A: SeqAccess<'a>>(self, mut array: A) -> Result<Self::Value, A::Error> {
        let mut items = Vec::new();
        while let Some(item) = array.next_element::<&RawValue>()? {
            items.push(item.get());
            if items.len() > MAX_PUBLISH_EVENTS {
                while array.next_element::<IgnoredAny>()?.is_some() {}
                break;
            }
        }
        Ok(items)
    }
}
