//! Checks that bytes are the binary encoding of an Avro type. Valid payloads need no allocation, except for decimals of
//! more than 128 bits.
//!
//! Time is linear in the payload's size, because zero-width types are never visited, and all others consume a byte.

use super::model::{Type, TypeId, TypeKind, TypeTable};
use super::reader::Reader;
use crate::error::Violation;
use crate::source::MAX_NESTING_DEPTH;

/// Maximum number of zero-width array items (such as nulls) in a payload. They take no bytes, but a consumer has to
/// allocate each of them.
const MAX_ZERO_WIDTH_ITEMS: u64 = 100_000;

/// The violation is boxed so that the result fits in a register.
type AvroValidationResult = Result<(), Box<Violation>>;

pub(super) fn validate_payload(types: &TypeTable, root: TypeId, body: &[u8]) -> Result<(), Violation> {
    let mut validator =
        Validator { types, reader: Reader { remaining_bytes: body }, zero_width_item_count: 0 };
    validator.validate_value(root, 0).map_err(|violation| *violation)?;
    match validator.reader.remaining_bytes.len() {
        0 => Ok(()),
        extra => Err(Violation::new(format!(
            "expected the payload to end after the {}, but it has {extra} more byte{}",
            types[root].describe(),
            if extra == 1 { "" } else { "s" }
        ))),
    }
}

struct Validator<'a> {
    types: &'a TypeTable,
    reader: Reader<'a>,
    zero_width_item_count: u64,
}

impl Validator<'_> {
    /// Inlined, so that only records, arrays and maps cost a call.
    #[inline(always)]
    fn validate_value(&mut self, id: TypeId, depth: usize) -> AvroValidationResult {
        let types = self.types;
        let mut expected = &types[id];
        let mut remaining = self.reader.remaining_bytes.len();
        if let TypeKind::Union(union) = &expected.kind {
            match self.reader.read_length_or_index().and_then(|index| union.branches.get(index)) {
                Some(branch) => (expected, remaining) = (&types[*branch], self.reader.remaining_bytes.len()),
                None => return Err(malformed_value_violation(expected, remaining)),
            }
        }
        let reader = &mut self.reader;
        let is_in_range =
            |bytes: &[u8]| expected.decimal().is_none_or(|decimal| decimal.fits_precision(bytes));
        let is_valid = match &expected.kind {
            TypeKind::Null => true,
            TypeKind::Boolean => reader.read_boolean().is_some(),
            TypeKind::Int => reader.read_int().is_some(),
            TypeKind::Long => reader.read_long().is_some(),
            TypeKind::Float => reader.take(4).is_some(),
            TypeKind::Double => reader.take(8).is_some(),
            TypeKind::Bytes => reader.read_bytes().is_some_and(is_in_range),
            TypeKind::String => reader.read_bytes().is_some_and(is_utf8),
            TypeKind::Fixed(size) => reader.take(*size).is_some_and(is_in_range),
            TypeKind::Enum(enumeration) => {
                reader.read_length_or_index().is_some_and(|index| index < enumeration.symbols.len())
            }
            TypeKind::Array(_) | TypeKind::Map(_) | TypeKind::Record(_) | TypeKind::Union(_) => {
                return self.validate_container(expected, depth + 1);
            }
        };
        if is_valid { Ok(()) } else { Err(malformed_value_violation(expected, remaining)) }
    }

    #[inline(never)]
    fn validate_container(&mut self, expected: &Type, depth: usize) -> AvroValidationResult {
        if depth > MAX_NESTING_DEPTH {
            return Err(Box::new(too_deep_violation()));
        }
        match &expected.kind {
            TypeKind::Record(record) => {
                for (id, position) in &record.non_zero_width_fields {
                    self.validate_value(*id, depth).map_err(|violation| {
                        Box::new(violation.prepend_field_to_path(&record.fields[*position].name))
                    })?;
                }
                Ok(())
            }
            TypeKind::Array(item) | TypeKind::Map(item) => self.validate_array_or_map(expected, *item, depth),
            _ => unreachable!("the parser rejects a union in a union"),
        }
    }

    /// Checks an array or a map. A map's entry is located by its index, because its key is part of the payload.
    fn validate_array_or_map(&mut self, expected: &Type, item: TypeId, depth: usize) -> AvroValidationResult {
        let has_keys = matches!(expected.kind, TypeKind::Map(_));
        let mut index = 0;
        loop {
            let remaining = self.reader.remaining_bytes.len();
            let block = self
                .reader
                .read_block_header()
                .ok_or_else(|| malformed_value_violation(expected, remaining))?;
            if block.item_count == 0 {
                return Ok(());
            }
            let remaining = self.reader.remaining_bytes.len();
            if !has_keys && self.types[item].is_zero_width {
                self.zero_width_item_count = self.zero_width_item_count.saturating_add(block.item_count);
                if self.zero_width_item_count > MAX_ZERO_WIDTH_ITEMS {
                    let reason =
                        format!("expected at most {MAX_ZERO_WIDTH_ITEMS} array items that take no bytes");
                    return Err(Box::new(Violation::new(reason)));
                }
            } else {
                for _ in 0..block.item_count {
                    if has_keys && !self.reader.read_bytes().is_some_and(is_utf8) {
                        return Err(Box::new(
                            Violation::new("expected a map key in UTF-8").prepend_index_to_path(index),
                        ));
                    }
                    self.validate_value(item, depth)
                        .map_err(|violation| Box::new(violation.prepend_index_to_path(index)))?;
                    index += 1;
                }
            }
            if block.size_bytes.is_some_and(|size| size != remaining - self.reader.remaining_bytes.len()) {
                return Err(Box::new(Violation::new("expected a block's size to match its items")));
            }
        }
    }
}

#[inline]
fn is_utf8(bytes: &[u8]) -> bool {
    bytes.is_ascii() || std::str::from_utf8(bytes).is_ok()
}

pub(super) fn too_deep_violation() -> Violation {
    Violation::new(format!("expected at most {MAX_NESTING_DEPTH} levels of nested records, arrays and maps"))
}

/// Describes a value that could not be read. `remaining` is the number of bytes from the value's start to the end.
#[cold]
fn malformed_value_violation(expected: &Type, remaining: usize) -> Box<Violation> {
    let name = expected.describe();
    let encoding = match &expected.kind {
        _ if remaining == 0 => {
            return Box::new(Violation::new(format!("expected {name}, but the payload ends")));
        }
        TypeKind::Boolean => "the byte 0 or 1".to_owned(),
        TypeKind::Int => "a varint of at most 32 bits".to_owned(),
        TypeKind::Long => "a varint of at most 64 bits".to_owned(),
        TypeKind::Float => "4 bytes".to_owned(),
        TypeKind::Double => "8 bytes".to_owned(),
        TypeKind::Bytes => "a length and that many bytes".to_owned(),
        TypeKind::String => "a length and that many bytes of UTF-8".to_owned(),
        TypeKind::Fixed(size) => format!("{size} bytes"),
        TypeKind::Enum(enumeration) => format!("a symbol index below {}", enumeration.symbols.len()),
        TypeKind::Union(union) => format!("a branch index below {}", union.branches.len()),
        TypeKind::Null | TypeKind::Array(_) | TypeKind::Map(_) | TypeKind::Record(_) => {
            "an item count".to_owned()
        }
    };
    let range = expected.decimal().map(|decimal| format!(", with at most {} digits", decimal.precision));
    Box::new(Violation::new(format!("expected {name}: {encoding}{}", range.unwrap_or_default())))
}
