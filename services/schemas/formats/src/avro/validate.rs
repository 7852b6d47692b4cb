//! Checks that bytes are the binary encoding of an Avro type. Valid payloads need no allocation, except for decimals of
//! more than 128 bits.
//!
//! Time is linear in the payload's size, because zero-width types are never visited, and all others consume a byte.

use super::model::{Kind, Type, TypeId, Types};
use super::reader::Reader;
use crate::error::Violation;
use crate::source::MAX_DEPTH;

/// Maximum number of array items in a payload that take no bytes. A consumer has to allocate each of them.
const MAX_ZERO_WIDTH_ITEMS: u64 = 100_000;

/// The violation is boxed so that the result fits in a register.
type Checked = Result<(), Box<Violation>>;

pub(super) fn validate(types: &Types, root: TypeId, body: &[u8]) -> Result<(), Violation> {
    let mut validator = Validator { types, reader: Reader { rest: body }, zero_width_items: 0 };
    validator.value(root, 0).map_err(|violation| *violation)?;
    match validator.reader.rest.len() {
        0 => Ok(()),
        extra => Err(Violation::new(format!(
            "expected the payload to end after the {}, but it has {extra} more byte{}",
            types[root].describe(),
            if extra == 1 { "" } else { "s" }
        ))),
    }
}

struct Validator<'a> {
    types: &'a Types,
    reader: Reader<'a>,
    zero_width_items: u64,
}

impl Validator<'_> {
    /// Inlined, so that only records, arrays and maps cost a call.
    #[inline(always)]
    fn value(&mut self, id: TypeId, depth: usize) -> Checked {
        let types = self.types;
        let mut expected = &types[id];
        let mut remaining = self.reader.rest.len();
        if let Kind::Union(union) = &expected.kind {
            match self.reader.unsigned().and_then(|index| union.branches.get(index)) {
                Some(branch) => (expected, remaining) = (&types[*branch], self.reader.rest.len()),
                None => return Err(mismatch(expected, remaining)),
            }
        }
        let reader = &mut self.reader;
        let is_in_range = |bytes: &[u8]| expected.decimal().is_none_or(|decimal| decimal.admits(bytes));
        let is_valid = match &expected.kind {
            Kind::Null => true,
            Kind::Boolean => reader.boolean().is_some(),
            Kind::Int => reader.int().is_some(),
            Kind::Long => reader.long().is_some(),
            Kind::Float => reader.take(4).is_some(),
            Kind::Double => reader.take(8).is_some(),
            Kind::Bytes => reader.bytes().is_some_and(is_in_range),
            Kind::String => reader.bytes().is_some_and(is_utf8),
            Kind::Fixed(size) => reader.take(*size).is_some_and(is_in_range),
            Kind::Enum(enumeration) => {
                reader.unsigned().is_some_and(|index| index < enumeration.symbols.len())
            }
            Kind::Array(_) | Kind::Map(_) | Kind::Record(_) | Kind::Union(_) => {
                return self.container(expected, depth + 1);
            }
        };
        if is_valid { Ok(()) } else { Err(mismatch(expected, remaining)) }
    }

    #[inline(never)]
    fn container(&mut self, expected: &Type, depth: usize) -> Checked {
        if depth > MAX_DEPTH {
            return Err(Box::new(too_deep()));
        }
        match &expected.kind {
            Kind::Record(record) => {
                for (id, position) in &record.encoded_fields {
                    self.value(*id, depth)
                        .map_err(|violation| Box::new(violation.in_field(&record.fields[*position].name)))?;
                }
                Ok(())
            }
            Kind::Array(item) | Kind::Map(item) => self.blocks(expected, *item, depth),
            _ => unreachable!("the parser rejects a union in a union"),
        }
    }

    /// Checks an array or a map. A map's entry is located by its index, because its key is part of the payload.
    fn blocks(&mut self, expected: &Type, item: TypeId, depth: usize) -> Checked {
        let has_keys = matches!(expected.kind, Kind::Map(_));
        let mut index = 0;
        loop {
            let remaining = self.reader.rest.len();
            let block = self.reader.block().ok_or_else(|| mismatch(expected, remaining))?;
            if block.count == 0 {
                return Ok(());
            }
            let remaining = self.reader.rest.len();
            if !has_keys && self.types[item].is_zero_width {
                self.zero_width_items = self.zero_width_items.saturating_add(block.count);
                if self.zero_width_items > MAX_ZERO_WIDTH_ITEMS {
                    let reason =
                        format!("expected at most {MAX_ZERO_WIDTH_ITEMS} array items that take no bytes");
                    return Err(Box::new(Violation::new(reason)));
                }
            } else {
                for _ in 0..block.count {
                    if has_keys && !self.reader.bytes().is_some_and(is_utf8) {
                        return Err(Box::new(Violation::new("expected a map key in UTF-8").in_item(index)));
                    }
                    self.value(item, depth).map_err(|violation| Box::new(violation.in_item(index)))?;
                    index += 1;
                }
            }
            if block.size.is_some_and(|size| size != remaining - self.reader.rest.len()) {
                return Err(Box::new(Violation::new("expected a block's size to match its items")));
            }
        }
    }
}

#[inline]
fn is_utf8(bytes: &[u8]) -> bool {
    bytes.is_ascii() || std::str::from_utf8(bytes).is_ok()
}

pub(super) fn too_deep() -> Violation {
    Violation::new(format!("expected at most {MAX_DEPTH} levels of nested records, arrays and maps"))
}

/// Describes a value that could not be read. `remaining` is the number of bytes from the value's start to the end.
#[cold]
fn mismatch(expected: &Type, remaining: usize) -> Box<Violation> {
    let name = expected.describe();
    let encoding = match &expected.kind {
        _ if remaining == 0 => {
            return Box::new(Violation::new(format!("expected {name}, but the payload ends")));
        }
        Kind::Boolean => "the byte 0 or 1".to_owned(),
        Kind::Int => "a varint of at most 32 bits".to_owned(),
        Kind::Long => "a varint of at most 64 bits".to_owned(),
        Kind::Float => "4 bytes".to_owned(),
        Kind::Double => "8 bytes".to_owned(),
        Kind::Bytes => "a length and that many bytes".to_owned(),
        Kind::String => "a length and that many bytes of UTF-8".to_owned(),
        Kind::Fixed(size) => format!("{size} bytes"),
        Kind::Enum(enumeration) => format!("a symbol index below {}", enumeration.symbols.len()),
        Kind::Union(union) => format!("a branch index below {}", union.branches.len()),
        Kind::Null | Kind::Array(_) | Kind::Map(_) | Kind::Record(_) => "an item count".to_owned(),
    };
    let range = expected.decimal().map(|decimal| format!(", with at most {} digits", decimal.precision));
    Box::new(Violation::new(format!("expected {name}: {encoding}{}", range.unwrap_or_default())))
}
