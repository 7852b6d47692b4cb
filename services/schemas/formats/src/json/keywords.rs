//! Represents the JSON Schema keywords that constrain a value's type, numeric range or size.

use std::cmp::Ordering;
use std::fmt;
use std::sync::OnceLock;

use jsonschema::Validator;
use jsonschema::json::{JsonTextNode, Node as _};
use serde_json::{Number, Value, json};

/// A set of JSON types, in which numbers are divided into integers and fractions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct JsonTypeSet(pub(super) u8);

impl Default for JsonTypeSet {
    fn default() -> Self {
        Self::ALL
    }
}

impl JsonTypeSet {
    pub(super) const NONE: Self = Self(0);
    pub(super) const NULL: Self = Self(1);
    pub(super) const BOOLEAN: Self = Self(2);
    pub(super) const INTEGER: Self = Self(4);
    pub(super) const NON_INTEGER: Self = Self(8);
    pub(super) const NUMBER: Self = Self(4 | 8);
    pub(super) const STRING: Self = Self(16);
    pub(super) const ARRAY: Self = Self(32);
    pub(super) const OBJECT: Self = Self(64);
    pub(super) const ALL: Self = Self(127);

    pub(super) fn from_name(name: &str) -> Self {
        match name {
            "null" => Self::NULL,
            "boolean" => Self::BOOLEAN,
            "integer" => Self::INTEGER,
            "number" => Self::NUMBER,
            "string" => Self::STRING,
            "array" => Self::ARRAY,
            "object" => Self::OBJECT,
            _ => Self::NONE,
        }
    }

    pub(super) fn of(value: JsonTextNode<'_>) -> Self {
        match value.as_number() {
            Some(number) if number.as_f64().is_some_and(|float| float.fract() != 0.0) => Self::NON_INTEGER,
            Some(_) => Self::INTEGER,
            None => Self::from_name(value.json_type().as_str()),
        }
    }

    pub(super) fn intersection(self, other: Self) -> Self {
        Self(self.0 & other.0)
    }

    pub(super) fn union(self, other: Self) -> Self {
        Self(self.0 | other.0)
    }

    pub(super) fn without(self, other: Self) -> Self {
        Self(self.0 & !other.0)
    }

    pub(super) fn is_empty(self) -> bool {
        self == Self::NONE
    }

    pub(super) fn intersects(self, other: Self) -> bool {
        !self.intersection(other).is_empty()
    }

    pub(super) fn iter(self) -> impl Iterator<Item = Self> {
        (0..7).map(|bit| Self(1 << bit)).filter(move |single| self.intersects(*single))
    }
}

impl fmt::Display for JsonTypeSet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut remaining = *self;
        let mut names = Vec::new();
        for (types, name) in [
            (Self::ALL, "any value"),
            (Self::OBJECT, "an object"),
            (Self::ARRAY, "an array"),
            (Self::STRING, "a string"),
            (Self::NUMBER, "a number"),
            (Self::INTEGER, "an integer"),
            (Self::NON_INTEGER, "a number with a fraction"),
            (Self::BOOLEAN, "a boolean"),
            (Self::NULL, "null"),
        ] {
            if remaining.intersection(types) == types {
                remaining = remaining.without(types);
                names.push(name);
            }
        }
        if names.is_empty() { f.write_str("no value") } else { f.write_str(&names.join(" or ")) }
    }
}

/// A minimum or a maximum.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct NumericBound {
    pub(super) limit: Number,
    /// How the allowed numbers compare with the limit: `Greater` for a minimum.
    pub(super) allowed_side_of_limit: Ordering,
    pub(super) is_exclusive: bool,
}

impl NumericBound {
    pub(super) fn allows(&self, number: &Number) -> bool {
        match compare_numbers(number, &self.limit) {
            Ordering::Equal => !self.is_exclusive,
            side => side == self.allowed_side_of_limit,
        }
    }

    /// Whether every number within this bound is also within `other`.
    pub(super) fn implies(&self, other: &Self) -> bool {
        self.allowed_side_of_limit == other.allowed_side_of_limit
            && (other.allows(&self.limit)
                || self.is_exclusive && compare_numbers(&self.limit, &other.limit).is_eq())
    }

    /// Returns the bound that allows exactly the numbers that this bound excludes.
    pub(super) fn negated(&self) -> Self {
        Self {
            limit: self.limit.clone(),
            allowed_side_of_limit: self.allowed_side_of_limit.reverse(),
            is_exclusive: !self.is_exclusive,
        }
    }

    /// Returns an inclusive bound that allows the same integers, if the limit is an integer.
    pub(super) fn to_inclusive_integer_bound(&self) -> Self {
        let next = self.limit.as_i64().and_then(|limit| limit.checked_add(self.allowed_side_of_limit as i64));
        match next {
            Some(next) if self.is_exclusive => Self {
                limit: next.into(),
                allowed_side_of_limit: self.allowed_side_of_limit,
                is_exclusive: false,
            },
            _ => self.clone(),
        }
    }
}

impl fmt::Display for NumericBound {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let relation = match (self.allowed_side_of_limit, self.is_exclusive) {
            (Ordering::Greater, true) => "greater than",
            (Ordering::Greater, false) => "of at least",
            (_, true) => "less than",
            (_, false) => "of at most",
        };
        write!(f, "a number {relation} {}", self.limit)
    }
}

fn compare_numbers(left: &Number, right: &Number) -> Ordering {
    let float = |number: &Number| number.as_f64().unwrap_or_default();
    let integer = |number: &Number| number.as_i128().unwrap_or(float(number) as i128);
    // Large integers can differ although they round to the same float.
    float(left).partial_cmp(&float(right)).unwrap_or(Ordering::Equal).then(integer(left).cmp(&integer(right)))
}

/// The value of `multipleOf`.
#[derive(Debug)]
pub(super) struct Divisor {
    pub(super) number: Number,
    /// Tests divisibility with the same library as payload validation, for which 0.3 is a multiple of 0.1.
    validator: OnceLock<Option<Validator>>,
}

impl PartialEq for Divisor {
    fn eq(&self, other: &Self) -> bool {
        self.number == other.number
    }
}

impl Divisor {
    pub(super) fn new(number: Number) -> Self {
        Self { number, validator: OnceLock::new() }
    }

    pub(super) fn divides(&self, number: &Number) -> bool {
        self.validator
            .get_or_init(|| jsonschema::validator_for(&json!({ "multipleOf": self.number })).ok())
            .as_ref()
            .is_some_and(|validator| validator.is_valid(&Value::Number(number.clone())))
    }
}

/// The allowed numbers of characters, items or properties, both inclusive.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct CountRange {
    pub(super) min: u64,
    pub(super) max: u64,
}

impl Default for CountRange {
    fn default() -> Self {
        Self { min: 0, max: u64::MAX }
    }
}

impl CountRange {
    pub(super) fn exactly(count: usize) -> Self {
        Self { min: count as u64, max: count as u64 }
    }

    pub(super) fn intersection(self, other: Self) -> Self {
        Self { min: self.min.max(other.min), max: self.max.min(other.max) }
    }

    /// Describes the bound of this range that `actual` can violate, such as "at most 3 items". `unit` has the singular
    /// and the plural noun.
    pub(super) fn describe_exceeded_limit(self, actual: Self, unit: [&str; 2]) -> Option<String> {
        let describe =
            |relation: &str, limit: u64| format!("{relation} {limit} {}", unit[usize::from(limit != 1)]);
        if actual.min < self.min {
            Some(describe("at least", self.min))
        } else {
            (actual.max > self.max).then(|| describe("at most", self.max))
        }
    }
}

pub(super) const CHARACTER_SINGULAR_AND_PLURAL: [&str; 2] = ["character", "characters"];
pub(super) const ITEM_SINGULAR_AND_PLURAL: [&str; 2] = ["item", "items"];
pub(super) const PROPERTY_SINGULAR_AND_PLURAL: [&str; 2] = ["property", "properties"];

/// Returns JSON text that is the same for equal values, such as `1` and `1.0`.
pub(super) fn canonical_json_text(mut value: Value) -> String {
    let mut pending = vec![&mut value];
    while let Some(value) = pending.pop() {
        match value {
            Value::Array(items) => pending.extend(items),
            Value::Object(members) => pending.extend(members.values_mut()),
            Value::Number(number) => {
                let whole = number.as_f64().filter(|float| number.is_f64() && float.fract() == 0.0);
                if let Some(integer) = whole.and_then(|float| Number::from_i128(float as i128)) {
                    *number = integer;
                }
            }
            _ => {}
        }
    }
    value.sort_all_objects();
    value.to_string()
}
