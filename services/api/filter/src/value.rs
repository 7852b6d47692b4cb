//! The values of an evaluation, which borrow from the event and the filter.

use std::borrow::Cow;
use std::rc::Rc;

use cel::common::ast::LiteralValue;

#[derive(Clone, Debug)]
pub(crate) enum Value<'a> {
    Null,
    Bool(bool),
    Int(i64),
    UInt(u64),
    Double(f64),
    String(Cow<'a, str>),
    Bytes(Cow<'a, [u8]>),
    List(Rc<[Value<'a>]>),
    /// If a key occurs several times, the last entry counts.
    Map(Rc<[MapEntry<'a>]>),
    /// JSON that has not been parsed, and another spelling of it. Occurs only inside a list or a map.
    Json(&'a str, Option<&'a str>),
    /// A scalar that its schema spells in two ways, such as the number and the name of an enum. The first is the default.
    Spellings(Rc<[Value<'a>; 2]>),
}

#[derive(Debug)]
pub(crate) struct MapEntry<'a> {
    pub key: Value<'a>,
    /// The JSON name of a Protobuf field, if it differs from the declared name.
    pub alias: Option<Cow<'a, str>>,
    pub value: Value<'a>,
}

impl<'a> Value<'a> {
    pub fn from_literal(literal: &'a LiteralValue) -> Self {
        match literal {
            LiteralValue::Null => Self::Null,
            LiteralValue::Boolean(value) => Self::Bool(*value.inner()),
            LiteralValue::Int(value) => Self::Int(*value.inner()),
            LiteralValue::UInt(value) => Self::UInt(*value.inner()),
            LiteralValue::Double(value) => Self::Double(*value.inner()),
            LiteralValue::String(value) => Self::String(value.inner().into()),
            LiteralValue::Bytes(value) => Self::Bytes(value.inner().into()),
        }
    }

    /// Returns a string if `data` is UTF-8, and otherwise bytes.
    pub fn from_stored(data: Option<&'a [u8]>) -> Self {
        let Some(data) = data else { return Self::Null };
        str::from_utf8(data).map_or(Self::Bytes(data.into()), |text| Self::String(text.into()))
    }

    /// Returns the contents of a string or of bytes.
    pub fn as_bytes(&self) -> Option<&[u8]> {
        match self {
            Self::String(text) => Some(text.as_bytes()),
            Self::Bytes(bytes) => Some(bytes),
            _ => None,
        }
    }

    pub fn as_double(&self) -> Option<f64> {
        match self {
            Self::Int(number) => Some(*number as f64),
            Self::UInt(number) => Some(*number as f64),
            Self::Double(number) => Some(*number),
            _ => None,
        }
    }

    /// Returns the number of bytes that an operation on this value may scan or copy, excluding elements.
    pub fn scalar_bytes(&self) -> usize {
        match self {
            Self::Spellings(spellings) => spellings.iter().map(Self::scalar_bytes).sum(),
            other => other.as_bytes().map_or(0, <[u8]>::len),
        }
    }

    /// Picks the spelling that is text, or the one that is not.
    pub fn spelled(self, as_text: bool) -> Self {
        let Self::Spellings(spellings) = &self else { return self };
        let fitting = spellings.iter().find(|spelling| spelling.as_bytes().is_some() == as_text);
        fitting.unwrap_or(&spellings[0]).clone()
    }

    pub fn type_name(&self) -> &'static str {
        match self {
            Self::Null => "null",
            Self::Bool(_) => "a boolean",
            Self::Int(_) | Self::UInt(_) => "an integer",
            Self::Double(_) => "a double",
            Self::String(_) => "a string",
            Self::Bytes(_) => "bytes",
            Self::List(_) => "a list",
            Self::Map(_) => "a map",
            Self::Json(..) => "JSON",
            Self::Spellings(spellings) => spellings[0].type_name(),
        }
    }
}
