//! Checks Protobuf schema compatibility. Reports where the reader's schema would reject, lose or misread data written
//! with the writer's schema.
//!
//! Messages are matched by name, and fields by number. The order of messages does not matter, because a consumer resolves
//! a payload's message indexes in the writer's schema.

use std::collections::{HashMap, HashSet, VecDeque};

use prost_reflect::{
    Cardinality, EnumDescriptor, FieldDescriptor, FileDescriptor, Kind, MessageDescriptor, Syntax,
};

use crate::error::Incompatibility;

/// The comparison stops after this many incompatibilities.
const MAX_REPORTED_INCOMPATIBILITIES: usize = 100;

pub(super) fn find_incompatibilities(
    reader: &FileDescriptor,
    writer: &FileDescriptor,
) -> Vec<Incompatibility> {
    let mut comparison = ProtobufCompatibilityChecker::default();
    if reader.package_name() != writer.package_name() {
        let reason = format!(
            "the reader's package is {:?} and the writer's is {:?}, which renames every message; keep the package",
            reader.package_name(),
            writer.package_name()
        );
        comparison.report("package", "PACKAGE_CHANGED", reason);
        return comparison.incompatibilities;
    }
    // Any message can be the type of an event, except map entries and groups.
    let messages = all_messages(writer);
    let groups: HashSet<String> = (messages.iter().flat_map(|message| message.fields()))
        .filter(FieldDescriptor::is_group)
        .map(|field| type_name(&field.kind()))
        .collect();
    for written in
        messages.iter().filter(|message| !message.is_map_entry() && !groups.contains(message.full_name()))
    {
        match reader.parent_pool().get_message_by_name(written.full_name()) {
            Some(read) => comparison.enqueue(read, written.clone(), message_name_without_package(written)),
            None => comparison.report(
                &message_name_without_package(written),
                "MESSAGE_MISSING",
                "the writer can publish this message, but the reader does not define it; keep the message",
            ),
        }
    }
    while comparison.incompatibilities.len() < MAX_REPORTED_INCOMPATIBILITIES
        && let Some((read, written, path)) = comparison.pending_message_pairs.pop_front()
    {
        comparison.compare_messages(&read, &written, &path);
    }
    comparison.incompatibilities
}

/// Returns the fields and enum values of `new` whose numbers `previous` reserves. [`find_incompatibilities`] cannot
/// check this, because it does not know which version is newer, and a newer writer may validly reserve a field that it
/// removed.
pub(super) fn find_reused_reserved_numbers(
    new: &FileDescriptor,
    previous: &FileDescriptor,
) -> Vec<Incompatibility> {
    let mut comparison = ProtobufCompatibilityChecker::default();
    let mut report = |path: String, number: i64| {
        let reason = format!(
            "the earlier version reserves the number {number}, which old events may still use; choose another number"
        );
        comparison.report(&path, "RESERVED_NUMBER_REUSED", reason);
    };
    let mut enums: Vec<EnumDescriptor> = new.enums().collect();
    for message in all_messages(new) {
        enums.extend(message.child_enums());
        let Some(earlier) = previous.parent_pool().get_message_by_name(message.full_name()) else { continue };
        for field in message.fields().filter(|field| message_reserves_number(&earlier, field.number())) {
            report(
                format!("{}.{}", message_name_without_package(&message), field.name()),
                field.number().into(),
            );
        }
    }
    for values in enums {
        let Some(earlier) = previous.parent_pool().get_enum_by_name(values.full_name()) else { continue };
        for value in values.values().filter(|value| enum_reserves_number(&earlier, value.number())) {
            report(format!("{}.{}", enum_name_without_package(&values), value.name()), value.number().into());
        }
    }
    comparison.incompatibilities
}

#[derive(Default)]
struct ProtobufCompatibilityChecker {
    incompatibilities: Vec<Incompatibility>,
    /// The reader's and the writer's messages that are still to be compared, with their path.
    pending_message_pairs: VecDeque<(MessageDescriptor, MessageDescriptor, String)>,
    /// The full names of the pairs of types that were seen. Each pair is compared once, so recursive types terminate.
    seen_type_pairs: HashSet<(String, String)>,
    /// For pairs of enums that were seen, the name of a writer's value that the reader lacks.
    missing_enum_values: HashMap<(String, String), String>,
}

impl ProtobufCompatibilityChecker {
    fn report(&mut self, path: &str, rule_name: &'static str, reason: impl Into<String>) {
        if self.incompatibilities.len() < MAX_REPORTED_INCOMPATIBILITIES {
            self.incompatibilities.push(Incompatibility {
                path: path.to_owned(),
                rule_name,
                reason: reason.into(),
            });
        }
    }

    fn enqueue(&mut self, reader: MessageDescriptor, writer: MessageDescriptor, path: String) {
        if self.seen_type_pairs.insert((reader.full_name().to_owned(), writer.full_name().to_owned())) {
            self.pending_message_pairs.push_back((reader, writer, path));
        }
    }

    fn compare_messages(&mut self, reader: &MessageDescriptor, writer: &MessageDescriptor, path: &str) {
        for read in reader.fields() {
            let path = format!("{path}.{}", read.name());
            let written = writer.get_field(read.number());
            if read.is_required() && !written.as_ref().is_some_and(FieldDescriptor::is_required) {
                let reason = "the reader requires this field, but the writer may omit it; use the same label in \
                              both versions, and add new fields as optional";
                self.report(&path, "REQUIRED_FIELD_MISSING", reason);
            }
            if let Some(namesake) = writer.get_field_by_name(read.name())
                && namesake.number() != read.number()
                && !message_reserves_number(reader, namesake.number())
                && !message_reserves_number(writer, read.number())
            {
                let reason = format!(
                    "the field has the number {} in the reader and {} in the writer; keep the number, or reserve \
                     the old one",
                    read.number(),
                    namesake.number()
                );
                self.report(&path, "FIELD_NUMBER_CHANGED", reason);
            }
            if let Some(written) = written {
                self.compare_fields(&read, &written, &path);
            }
        }
        self.compare_oneofs(reader, writer, path);
    }

    fn compare_fields(&mut self, reader: &FieldDescriptor, writer: &FieldDescriptor, path: &str) {
        if writer.cardinality() == Cardinality::Repeated && reader.cardinality() != Cardinality::Repeated {
            let reason = "the field is repeated in the writer but not in the reader, which would lose values; \
                          add a field with a new number instead";
            self.report(path, "FIELD_NOT_REPEATED", reason);
        }
        if reader.is_group() != writer.is_group() || !self.compare_types(reader, writer, path) {
            let reason = format!(
                "field {} is {} in the reader and {} in the writer; add a field with a new number instead",
                reader.number(),
                describe_type(reader),
                describe_type(writer)
            );
            self.report(path, "FIELD_TYPE_CHANGED", reason);
        } else if [reader, writer].iter().any(|field| field.field_descriptor_proto().default_value.is_some())
            && !reader.is_list()
            && !writer.is_list()
            && !writer.is_required()
        {
            let (read, written) = (reader.default_value().to_string(), writer.default_value().to_string());
            if read != written {
                let reason = "the reader and the writer have different defaults, so an omitted value changes its \
                              meaning; keep the default";
                self.report(path, "FIELD_DEFAULT_CHANGED", reason);
            }
        }
    }

    /// Returns whether the reader's type can decode the writer's. Messages and enums are also compared by content.
    fn compare_types(&mut self, reader: &FieldDescriptor, writer: &FieldDescriptor, path: &str) -> bool {
        use Kind::{
            Bool, Bytes, Fixed32, Fixed64, Int32, Int64, Sfixed32, Sfixed64, Sint32, Sint64, Uint32, Uint64,
        };
        match (reader.kind(), writer.kind()) {
            (Kind::Message(read), Kind::Message(written)) => {
                // A map is a repeated message of a key and a value, whatever that message is called.
                let is_entry = |message: &MessageDescriptor| message.fields().len() == 2;
                if (read.is_map_entry() || written.is_map_entry()) && is_entry(&read) && is_entry(&written) {
                    self.enqueue(read, written, path.to_owned());
                } else if read.full_name() == written.full_name() {
                    let path = message_name_without_package(&read);
                    self.enqueue(read, written, path);
                } else {
                    return false;
                }
                true
            }
            (Kind::Enum(read), Kind::Enum(written)) if read.name() == written.name() => {
                if let Some(value) = self.compare_enums(&read, &written)
                    && reader.is_required()
                    && read.parent_file().syntax() == Syntax::Proto2
                {
                    let reason = format!(
                        "the reader's enum lacks the writer's value {value}, so the reader would reject the \
                         required field; define the value in both versions"
                    );
                    self.report(path, "ENUM_VALUE_MISSING", reason);
                }
                true
            }
            (Int32 | Int64 | Uint32 | Uint64 | Bool, Int32 | Int64 | Uint32 | Uint64 | Bool)
            | (Int32 | Int64 | Uint32 | Uint64, Kind::Enum(_))
            | (Kind::Enum(_), Int32 | Int64 | Uint32 | Uint64)
            | (Sint32 | Sint64, Sint32 | Sint64)
            | (Fixed32 | Sfixed32, Fixed32 | Sfixed32)
            | (Fixed64 | Sfixed64, Fixed64 | Sfixed64)
            | (Bytes, Bytes | Kind::String)
            | (Kind::String, Kind::String)
            | (Kind::Float, Kind::Float)
            | (Kind::Double, Kind::Double) => true,
            _ => false,
        }
    }

    /// Reports renumbered values, and returns the name of a writer's value that the reader lacks.
    fn compare_enums(&mut self, reader: &EnumDescriptor, writer: &EnumDescriptor) -> Option<String> {
        let names = (reader.full_name().to_owned(), writer.full_name().to_owned());
        if self.seen_type_pairs.insert(names.clone()) {
            for written in writer.values() {
                if let Some(read) = reader.get_value_by_name(written.name())
                    && read.number() != written.number()
                    && !enum_reserves_number(reader, written.number())
                    && !enum_reserves_number(writer, read.number())
                {
                    let reason = format!(
                        "the value has the number {} in the reader and {} in the writer; keep the number",
                        read.number(),
                        written.number()
                    );
                    self.report(
                        &format!("{}.{}", enum_name_without_package(reader), read.name()),
                        "ENUM_NUMBER_CHANGED",
                        reason,
                    );
                }
            }
            if let Some(missing) = writer.values().find(|value| reader.get_value(value.number()).is_none()) {
                self.missing_enum_values.insert(names.clone(), missing.name().to_owned());
            }
        }
        self.missing_enum_values.get(&names).cloned()
    }

    fn compare_oneofs(&mut self, reader: &MessageDescriptor, writer: &MessageDescriptor, path: &str) {
        for oneof in reader.oneofs() {
            let mut written = oneof.fields().filter_map(|field| writer.get_field(field.number()));
            let Some(first) = written.next() else { continue };
            let first_oneof = first.containing_oneof();
            if let Some(other) =
                written.find(|other| first_oneof.is_none() || other.containing_oneof() != first_oneof)
            {
                let reason = format!(
                    "the writer can set both {} and {}, but the reader's oneof keeps only one of them; move at \
                     most one existing field into a oneof",
                    first.name(),
                    other.name()
                );
                self.report(&format!("{path}.{}", oneof.name()), "ONEOF_FIELDS_MERGED", reason);
            }
        }
        for oneof in writer.oneofs() {
            let is_in_oneof = |field: FieldDescriptor| field.containing_oneof().is_some();
            if !oneof.fields().any(|field| reader.get_field(field.number()).is_some_and(is_in_oneof)) {
                continue;
            }
            for field in oneof.fields() {
                if reader.get_field(field.number()).is_none()
                    && !message_reserves_number(reader, field.number())
                {
                    let reason = format!(
                        "the reader lacks this alternative of the writer's oneof {}, and would see the oneof as \
                         unset; keep the field, or reserve the number {} in the reader",
                        oneof.name(),
                        field.number()
                    );
                    self.report(&format!("{path}.{}", field.name()), "ONEOF_FIELD_MISSING", reason);
                }
            }
        }
    }
}

/// Returns the messages that a file defines, outermost first.
fn all_messages(file: &FileDescriptor) -> Vec<MessageDescriptor> {
    let mut messages: Vec<MessageDescriptor> = file.messages().collect();
    let mut next = 0;
    while let Some(message) = messages.get(next).cloned() {
        messages.extend(message.child_messages());
        next += 1;
    }
    messages
}

fn message_reserves_number(message: &MessageDescriptor, number: u32) -> bool {
    message.reserved_ranges().any(|range| range.contains(&number))
}

fn enum_reserves_number(values: &EnumDescriptor, number: i32) -> bool {
    values.reserved_ranges().any(|range| range.contains(&number))
}

fn message_name_without_package(message: &MessageDescriptor) -> String {
    without_package(message.full_name(), message.package_name())
}

fn enum_name_without_package(values: &EnumDescriptor) -> String {
    without_package(values.full_name(), values.package_name())
}

fn without_package(full_name: &str, package: &str) -> String {
    full_name.strip_prefix(package).unwrap_or(full_name).trim_start_matches('.').to_owned()
}

/// Returns a scalar's keyword, or the full name of a message or an enum.
fn type_name(kind: &Kind) -> String {
    format!("{kind:?}")
}

fn describe_type(field: &FieldDescriptor) -> String {
    match field.kind() {
        _ if field.is_map() => "a map".to_owned(),
        kind if field.is_group() => format!("the group {}", type_name(&kind)),
        kind => type_name(&kind),
    }
}
