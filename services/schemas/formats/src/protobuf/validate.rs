//! Validates Protobuf payloads in one pass over their bytes, using lookup tables that are built once per schema.
//!
//! A valid payload causes no allocation, unless a message has more than 64 required fields.

use std::collections::HashMap;

use prost::encoding::WireType;
use prost_reflect::{EnumDescriptor, FileDescriptor, Kind, MessageDescriptor, Syntax};

use crate::error::Violation;
use crate::source::MAX_NESTING_DEPTH;

/// The violation is boxed so that results are returned in registers.
type ProtobufValidationResult<T> = Result<T, Box<Violation>>;

#[derive(Debug, Default)]
pub(super) struct Validator {
    /// The file's messages, and all messages that their fields use.
    messages: Vec<MessageRules>,
    /// The positions in `messages` of the file's top-level messages.
    top_level_message_indexes: Vec<usize>,
    /// The sorted numbers of each proto2 enum. A proto3 enum accepts every number.
    closed_enum_numbers: Vec<Vec<i32>>,
}

#[derive(Debug)]
struct MessageRules {
    descriptor: MessageDescriptor,
    /// The message's fields, including extensions, sorted by number.
    fields: Vec<FieldRule>,
    required_field_count: usize,
    /// The indexes of this message's nested message types in the validator's `messages`.
    nested_message_indexes: Vec<usize>,
}

#[derive(Clone, Copy, Debug)]
struct FieldRule {
    number: u32,
    wire_type: WireType,
    constraint: ValueConstraint,
    is_repeated: bool,
    /// The position among the message's required fields.
    index_among_required_fields: Option<u32>,
}

/// What a value must satisfy in addition to its wire type.
#[derive(Clone, Copy, Debug)]
enum ValueConstraint {
    Unconstrained,
    Utf8,
    ClosedEnum(usize),
    Message(usize),
}

/// Maps the full name of each message and enum to its index in a [`Validator`] that is being built.
type TypeIndexByName = HashMap<String, usize>;

impl Validator {
    pub fn new(file: &FileDescriptor) -> Self {
        let (mut validator, mut positions) = (Self::default(), TypeIndexByName::new());
        validator.top_level_message_indexes =
            file.messages().map(|message| validator.add_message(message, &mut positions)).collect();
        // `fill_message_rules` appends the message types that a message uses, so the list grows during this loop.
        let mut position = 0;
        while position < validator.messages.len() {
            validator.fill_message_rules(position, &mut positions);
            position += 1;
        }
        validator
    }

    fn add_message(&mut self, descriptor: MessageDescriptor, positions: &mut TypeIndexByName) -> usize {
        *positions.entry(descriptor.full_name().to_owned()).or_insert_with(|| {
            self.messages.push(MessageRules {
                descriptor,
                fields: Vec::new(),
                required_field_count: 0,
                nested_message_indexes: Vec::new(),
            });
            self.messages.len() - 1
        })
    }

    fn add_closed_enum(&mut self, descriptor: &EnumDescriptor, positions: &mut TypeIndexByName) -> usize {
        *positions.entry(descriptor.full_name().to_owned()).or_insert_with(|| {
            let mut numbers: Vec<i32> = descriptor.values().map(|value| value.number()).collect();
            numbers.sort_unstable();
            self.closed_enum_numbers.push(numbers);
            self.closed_enum_numbers.len() - 1
        })
    }

    fn fill_message_rules(&mut self, position: usize, positions: &mut TypeIndexByName) {
        let descriptor = self.messages[position].descriptor.clone();
        let declared = descriptor.fields().map(|field| {
            (
                field.number(),
                field.kind(),
                field.is_group(),
                field.is_list() || field.is_map(),
                field.is_required(),
            )
        });
        let extensions = descriptor.extensions().map(|field| {
            (field.number(), field.kind(), field.is_group(), field.is_list() || field.is_map(), false)
        });
        let (mut fields, mut required_fields) = (Vec::new(), 0);
        for (number, kind, is_group, is_repeated, is_required) in declared.chain(extensions) {
            let wire_type = if is_group { WireType::StartGroup } else { kind.wire_type() };
            let constraint = match kind {
                Kind::String => ValueConstraint::Utf8,
                Kind::Message(message) => ValueConstraint::Message(self.add_message(message, positions)),
                Kind::Enum(values) if values.parent_file().syntax() == Syntax::Proto2 => {
                    ValueConstraint::ClosedEnum(self.add_closed_enum(&values, positions))
                }
                _ => ValueConstraint::Unconstrained,
            };
            let index_among_required_fields = is_required.then_some(required_fields);
            required_fields += u32::from(is_required);
            fields.push(FieldRule {
                number,
                wire_type,
                constraint,
                is_repeated,
                index_among_required_fields,
            });
        }
        fields.sort_unstable_by_key(|field| field.number);
        let nested_message_indexes =
            descriptor.child_messages().map(|message| self.add_message(message, positions)).collect();
        self.messages[position] = MessageRules {
            descriptor,
            fields,
            required_field_count: required_fields as usize,
            nested_message_indexes,
        };
    }

    /// Returns the message that a payload's indexes name.
    pub fn message_descriptor(&self, indexes: &[u32]) -> Result<&MessageDescriptor, Violation> {
        Ok(&self.message_rules(indexes)?.descriptor)
    }

    fn message_rules(&self, indexes: &[u32]) -> Result<&MessageRules, Violation> {
        let unknown = || Violation::new("expected the message indexes to name a message of the schema");
        let (mut candidates, mut found) = (&self.top_level_message_indexes, None);
        for index in indexes {
            let message = &self.messages[*candidates.get(*index as usize).ok_or_else(unknown)?];
            (candidates, found) = (&message.nested_message_indexes, Some(message));
        }
        found.ok_or_else(unknown)
    }

    pub fn validate(&self, indexes: &[u32], mut body: &[u8]) -> Result<(), Violation> {
        self.check_message(self.message_rules(indexes)?, &mut body, None, 1).map_err(|violation| *violation)
    }

    /// Reads fields up to the end of `input`, or up to the end of the group with the number `group`.
    fn check_message(
        &self,
        message: &MessageRules,
        input: &mut &[u8],
        group: Option<u32>,
        depth: usize,
    ) -> ProtobufValidationResult<()> {
        if depth > MAX_NESTING_DEPTH {
            return Err(Box::new(too_deep_violation()));
        }
        let (mut one_word, mut many_words) = ([0_u64], Vec::new());
        let present: &mut [u64] = if message.required_field_count <= 64 {
            &mut one_word
        } else {
            many_words.resize(message.required_field_count.div_ceil(64), 0);
            &mut many_words
        };
        let start = *input;
        while let Some((number, wire_type)) = read_field_tag(input, group)? {
            let Some(field) = message.field(number) else {
                skip_value(input, number, wire_type, depth)?;
                continue;
            };
            let remaining = input.len();
            if let Err(violation) = self.check_value(field, wire_type, input, depth) {
                let before = &start[..start.len() - remaining];
                return Err(Box::new(message.add_field_to_violation(*violation, field, wire_type, before)));
            }
            if let Some(index) = field.index_among_required_fields {
                present[index as usize / 64] |= 1 << (index % 64);
            }
        }
        if message.required_field_count > 0 {
            let is_absent = |index: u32| present[index as usize / 64] & (1 << (index % 64)) == 0;
            if let Some(field) =
                message.fields.iter().find(|field| field.index_among_required_fields.is_some_and(is_absent))
            {
                let violation = Violation::new("expected a value, because the field is required");
                return Err(Box::new(
                    violation.prepend_field_to_path(&message.field_name_and_type(field.number).0),
                ));
            }
        }
        Ok(())
    }

    #[inline(always)]
    fn check_value(
        &self,
        field: &FieldRule,
        wire_type: WireType,
        input: &mut &[u8],
        depth: usize,
    ) -> ProtobufValidationResult<()> {
        if wire_type != field.wire_type {
            return self.check_packed(field, wire_type, input);
        }
        match (field.constraint, wire_type) {
            (_, WireType::Varint) => self.check_varint(field, input),
            (ValueConstraint::Utf8, _) => {
                let text = read_length_delimited(input)?;
                let is_valid = text.is_ascii() || str::from_utf8(text).is_ok();
                if is_valid { Ok(()) } else { Err(boxed_violation("expected a string in UTF-8")) }
            }
            (ValueConstraint::Message(position), WireType::StartGroup) => {
                self.check_message(&self.messages[position], input, Some(field.number), depth + 1)
            }
            (ValueConstraint::Message(position), _) => self.check_message(
                &self.messages[position],
                &mut read_length_delimited(input)?,
                None,
                depth + 1,
            ),
            _ => skip_value(input, field.number, wire_type, depth),
        }
    }

    #[inline]
    fn check_varint(&self, field: &FieldRule, input: &mut &[u8]) -> ProtobufValidationResult<()> {
        let value = read_varint(input)?;
        match field.constraint {
            ValueConstraint::ClosedEnum(position)
                if self.closed_enum_numbers[position].binary_search(&(value as i32)).is_err() =>
            {
                Err(boxed_violation("expected a number that the enum defines"))
            }
            _ => Ok(()),
        }
    }

    /// Checks a value whose wire type differs from the field's. That is valid only for a packed list.
    fn check_packed(
        &self,
        field: &FieldRule,
        wire_type: WireType,
        input: &mut &[u8],
    ) -> ProtobufValidationResult<()> {
        let is_packed = field.is_repeated && wire_type == WireType::LengthDelimited;
        let item_bytes = match field.wire_type {
            WireType::Varint if is_packed => {
                let mut items = read_length_delimited(input)?;
                while !items.is_empty() {
                    self.check_varint(field, &mut items)?;
                }
                return Ok(());
            }
            WireType::ThirtyTwoBit if is_packed => 4,
            WireType::SixtyFourBit if is_packed => 8,
            expected => {
                let (expected, found) = (wire_type_name(expected), wire_type_name(wire_type));
                return Err(boxed_violation(&format!("expected wire type {expected}, found {found}")));
            }
        };
        if read_length_delimited(input)?.len().is_multiple_of(item_bytes) {
            Ok(())
        } else {
            Err(boxed_violation(&format!("expected a packed list of {item_bytes}-byte values")))
        }
    }
}

impl MessageRules {
    #[inline]
    fn field(&self, number: u32) -> Option<&FieldRule> {
        // Try direct indexing first, because most messages number their fields from 1 without gaps.
        self.fields.get(number as usize - 1).filter(|field| field.number == number).or_else(|| {
            let index = self.fields.binary_search_by_key(&number, |field| field.number).ok()?;
            self.fields.get(index)
        })
    }

    /// Returns the name and the type of a field or an extension.
    fn field_name_and_type(&self, number: u32) -> (String, Option<Kind>) {
        match (self.descriptor.get_field(number), self.descriptor.get_extension(number)) {
            (Some(field), _) => (field.name().to_owned(), Some(field.kind())),
            (_, Some(extension)) => (extension.json_name().to_owned(), Some(extension.kind())),
            _ => (number.to_string(), None),
        }
    }

    /// Adds a field to the path of a violation. `before` is the encoded message up to the field's invalid value.
    #[cold]
    fn add_field_to_violation(
        &self,
        mut violation: Violation,
        field: &FieldRule,
        wire_type: WireType,
        mut before: &[u8],
    ) -> Violation {
        let (name, kind) = self.field_name_and_type(field.number);
        let may_be_packed = field.is_repeated && wire_type == WireType::LengthDelimited;
        if let Some(kind) = kind.filter(|_| wire_type != field.wire_type && !may_be_packed) {
            violation.reason += &format!("; the field's type is {kind:?}");
        }
        if field.is_repeated && wire_type == field.wire_type {
            let mut index = 0;
            while let Ok(Some((number, wire_type))) = read_field_tag(&mut before, None)
                && skip_value(&mut before, number, wire_type, 0).is_ok()
            {
                index += usize::from(number == field.number);
            }
            violation = violation.prepend_index_to_path(index);
        }
        violation.prepend_field_to_path(&name)
    }
}

/// Reads the number and the wire type of the next field. Returns `None` at the end of the message or of `group`.
#[inline(always)]
fn read_field_tag(
    input: &mut &[u8],
    group: Option<u32>,
) -> ProtobufValidationResult<Option<(u32, WireType)>> {
    if input.is_empty() && group.is_none() {
        return Ok(None);
    }
    let tag = u32::try_from(read_varint(input)?).unwrap_or(0);
    let number = tag >> 3;
    let wire_type = match tag & 7 {
        _ if number == 0 => return Err(boxed_violation("expected a field number from 1 to 536870911")),
        0 => WireType::Varint,
        1 => WireType::SixtyFourBit,
        2 => WireType::LengthDelimited,
        3 => WireType::StartGroup,
        4 if group == Some(number) => return Ok(None),
        5 => WireType::ThirtyTwoBit,
        _ => return Err(boxed_violation("expected the tag of a Protobuf field")),
    };
    Ok(Some((number, wire_type)))
}

/// Reads a value, and checks only that it is complete.
#[inline(always)]
fn skip_value(
    input: &mut &[u8],
    number: u32,
    wire_type: WireType,
    depth: usize,
) -> ProtobufValidationResult<()> {
    match wire_type {
        WireType::Varint => read_varint(input).map(drop),
        WireType::SixtyFourBit => read_bytes(input, 8).map(drop),
        WireType::ThirtyTwoBit => read_bytes(input, 4).map(drop),
        WireType::LengthDelimited => read_length_delimited(input).map(drop),
        WireType::StartGroup | WireType::EndGroup => skip_group(input, number, depth + 1),
    }
}

fn skip_group(input: &mut &[u8], group: u32, depth: usize) -> ProtobufValidationResult<()> {
    if depth > MAX_NESTING_DEPTH {
        return Err(Box::new(too_deep_violation()));
    }
    while let Some((number, wire_type)) = read_field_tag(input, Some(group))? {
        skip_value(input, number, wire_type, depth)?;
    }
    Ok(())
}

#[inline(always)]
fn read_varint(input: &mut &[u8]) -> ProtobufValidationResult<u64> {
    let bytes = *input;
    if let [byte @ 0..0x80, rest @ ..] = bytes {
        *input = rest;
        return Ok(u64::from(*byte));
    }
    let mut value = 0;
    for (index, byte) in bytes.iter().enumerate() {
        if index == 9 && *byte > 1 {
            return Err(boxed_violation("expected a varint of at most 64 bits"));
        }
        value |= u64::from(byte & 0x7f) << (7 * index);
        if *byte < 0x80 {
            *input = &bytes[index + 1..];
            return Ok(value);
        }
    }
    Err(truncated_violation())
}

#[inline(always)]
fn read_length_delimited<'a>(input: &mut &'a [u8]) -> ProtobufValidationResult<&'a [u8]> {
    let length = usize::try_from(read_varint(input)?).unwrap_or(usize::MAX);
    read_bytes(input, length)
}

#[inline]
fn read_bytes<'a>(input: &mut &'a [u8], length: usize) -> ProtobufValidationResult<&'a [u8]> {
    let (bytes, rest) = input.split_at_checked(length).ok_or_else(truncated_violation)?;
    *input = rest;
    Ok(bytes)
}

/// Returns the name that the Protobuf specification uses.
fn wire_type_name(wire_type: WireType) -> &'static str {
    match wire_type {
        WireType::Varint => "VARINT",
        WireType::SixtyFourBit => "I64",
        WireType::LengthDelimited => "LEN",
        WireType::StartGroup => "SGROUP",
        WireType::EndGroup => "EGROUP",
        WireType::ThirtyTwoBit => "I32",
    }
}

#[cold]
fn boxed_violation(reason: &str) -> Box<Violation> {
    Box::new(Violation::new(reason))
}

#[cold]
fn truncated_violation() -> Box<Violation> {
    boxed_violation("expected more bytes; the payload is truncated")
}

#[cold]
pub(super) fn too_deep_violation() -> Violation {
    Violation::new(format!("expected at most {MAX_NESTING_DEPTH} levels of nesting"))
}
