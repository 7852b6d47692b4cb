//! The tree of a compiled filter, in which all names are resolved.

use cel::common::ast::LiteralValue;
use meridian_enforcement::EventPart;

use crate::pattern::Pattern;

#[derive(Debug)]
pub(crate) enum Expression {
    Literal(LiteralValue),
    Variable(Variable),
    /// The variable of an enclosing macro. The outermost has index 0.
    Local(usize),
    /// `headers.name` or `headers["name"]`, which needs no map of all headers.
    Header(String),
    HasHeader(String),
    /// `headers.name == "a"` or `headers.name in ["a", "b"]`. The most common conditions compare the stored bytes.
    HeaderIn(String, Vec<Vec<u8>>),
    List(Vec<Self>),
    Map(Vec<[Self; 2]>),
    /// `container.field` or `container[index]`.
    Index(Box<[Self; 2]>),
    /// `has(container.field)`.
    Has(Box<[Self; 2]>),
    Not(Box<Self>),
    /// `&&` or `||`.
    Logic(Quantifier, Box<[Self; 2]>),
    Conditional(Box<[Self; 3]>),
    Unary(UnaryOperator, Box<Self>),
    Binary(BinaryOperator, Box<[Self; 2]>),
    Matches(Box<Self>, Pattern),
    /// `range.all(x, condition)` or `range.exists(x, condition)`.
    Quantified(Quantifier, Box<[Self; 2]>),
    /// `range.map(x, condition, result)`, which also implements `filter` and `exists_one`.
    Collect(Box<[Self; 3]>),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Variable {
    Decoded(EventPart),
    Raw(EventPart),
    Headers,
    Partition,
    Offset,
    TimestampMs,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Quantifier {
    All,
    Any,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum UnaryOperator {
    Negate,
    Size,
    /// A conversion function of the standard library, such as `int`.
    Convert(&'static str),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum BinaryOperator {
    Equal,
    NotEqual,
    Less,
    LessOrEqual,
    Greater,
    GreaterOrEqual,
    In,
    Add,
    Subtract,
    Multiply,
    Divide,
    Remainder,
    Contains,
    StartsWith,
    EndsWith,
}

impl BinaryOperator {
    pub const NAMES: [(&str, Self); 15] = [
        ("==", Self::Equal),
        ("!=", Self::NotEqual),
        ("<", Self::Less),
        ("<=", Self::LessOrEqual),
        (">", Self::Greater),
        (">=", Self::GreaterOrEqual),
        ("in", Self::In),
        ("+", Self::Add),
        ("-", Self::Subtract),
        ("*", Self::Multiply),
        ("/", Self::Divide),
        ("%", Self::Remainder),
        ("contains", Self::Contains),
        ("startsWith", Self::StartsWith),
        ("endsWith", Self::EndsWith),
    ];

    pub fn name(self) -> &'static str {
        Self::NAMES.iter().find(|(_, operator)| *operator == self).map_or("", |(name, _)| name)
    }

    pub fn is_string_method(self) -> bool {
        matches!(self, Self::Contains | Self::StartsWith | Self::EndsWith)
    }
}
