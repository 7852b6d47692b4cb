//! Prints a `FileDescriptorProto` as `.proto` source.
//!
//! The output does not depend on the file's name, on comments, or on whether the descriptor spells out defaults. It keeps
//! the index of each message, because payloads name their message by index. The descriptor may be invalid: the printer
//! assumes nothing, and leaves it to the parser to reject the text.

use std::borrow::Cow;
use std::collections::{HashMap, HashSet, VecDeque};

use prost_reflect::{DynamicMessage, Kind, Value};
use prost_types::field_descriptor_proto::{Label, Type};

const MAX_FIELD_NUMBER: i32 = 536_870_911;

/// How to order the declarations that can be reordered without changing the schema's meaning.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum DeclarationOrder {
    Original,
    Sorted,
}

pub(super) struct PrintedFile {
    pub text: String,
    /// The number of an option that was left out, because the descriptor's pool does not define it.
    pub omitted_option_number: Option<u32>,
}

pub(super) fn print_proto_source(file: &DynamicMessage, order: DeclarationOrder) -> PrintedFile {
    let file = DescriptorNode(file);
    let package = file.string_field("package");
    let mut printer = Printer {
        output: PrintedFile { text: String::new(), omitted_option_number: None },
        order,
        is_proto3: file.string_field("syntax") == "proto3",
        indent_level: 0,
        current_scope_name: if package.is_empty() { ".".to_owned() } else { format!(".{package}.") },
    };
    printer.print_file(file);
    printer.output
}

/// A message of `descriptor.proto`. It is dynamic, because generated types drop custom options.
#[derive(Clone, Copy)]
struct DescriptorNode<'a>(&'a DynamicMessage);

impl<'a> DescriptorNode<'a> {
    fn get(self, name: &str) -> Option<&'a Value> {
        match self.0.get_field_by_name(name)? {
            Cow::Borrowed(value) => Some(value),
            // An owned value is the default of a field that is not set.
            Cow::Owned(_) => None,
        }
    }

    fn string_field(self, name: &str) -> &'a str {
        self.get(name).and_then(Value::as_str).unwrap_or_default()
    }

    /// Returns an integer or an enum.
    fn int_field(self, name: &str) -> i32 {
        self.get(name).and_then(|value| value.as_i32().or(value.as_enum_number())).unwrap_or_default()
    }

    fn bool_field(self, name: &str) -> bool {
        self.get(name).and_then(Value::as_bool).unwrap_or_default()
    }

    fn repeated_field(self, name: &str) -> &'a [Value] {
        self.get(name).and_then(Value::as_list).unwrap_or_default()
    }

    fn children(self, name: &str) -> Vec<Self> {
        self.repeated_field(name).iter().filter_map(Value::as_message).map(DescriptorNode).collect()
    }

    fn options(self) -> Option<Self> {
        self.get("options").and_then(Value::as_message).map(DescriptorNode)
    }

    /// Returns the index of a field's oneof, unless it is the synthetic oneof of a proto3 `optional` field.
    fn oneof_index(self) -> Option<i32> {
        self.get("oneof_index").and_then(Value::as_i32).filter(|_| !self.bool_field("proto3_optional"))
    }

    fn is_group(self) -> bool {
        self.int_field("type") == Type::Group as i32
    }

    fn is_repeated(self) -> bool {
        self.int_field("label") == Label::Repeated as i32
    }

    /// Returns whether declaring this field as `map<…>` would generate the message `entry`.
    fn is_map_field_for(self, entry: Self) -> bool {
        let name = default_json_name(&format!("_{}", self.string_field("name"))) + "Entry";
        let is_field = |field: &Value, name: &str, number: i32| {
            field.as_message().map(DescriptorNode).is_some_and(|field| {
                field.string_field("name") == name
                    && field.int_field("number") == number
                    && !field.is_repeated()
            })
        };
        self.is_repeated()
            && self.string_field("extendee").is_empty()
            && entry.string_field("name") == name
            && entry.options().is_some_and(|options| options.bool_field("map_entry"))
            && matches!(entry.repeated_field("field"), [key, value] if is_field(key, "key", 1) && is_field(value, "value", 2))
    }

    fn type_name(self) -> Cow<'a, str> {
        match (self.string_field("type_name"), Type::try_from(self.int_field("type"))) {
            ("", Ok(scalar)) => scalar.as_str_name().trim_start_matches("TYPE_").to_ascii_lowercase().into(),
            (name, _) => name.into(),
        }
    }
}

/// The messages of one scope that are not printed yet.
struct UnprintedMessages<'a> {
    /// The messages in index order. `None` stands for a map entry or a group, which is printed as part of its field.
    messages_in_index_order: VecDeque<Option<DescriptorNode<'a>>>,
    /// The map entries and groups, by the name of their field.
    map_entries_and_groups_by_field: HashMap<&'a str, DescriptorNode<'a>>,
}

impl<'a> UnprintedMessages<'a> {
    fn new(
        scope: &str,
        messages: Vec<DescriptorNode<'a>>,
        fields: impl Iterator<Item = DescriptorNode<'a>>,
    ) -> Self {
        let indexes: HashMap<&str, usize> = messages
            .iter()
            .enumerate()
            .map(|(index, message)| (message.string_field("name"), index))
            .collect();
        let mut messages_in_index_order: VecDeque<_> = messages.into_iter().map(Some).collect();
        let mut map_entries_and_groups_by_field = HashMap::new();
        for field in fields {
            let name = field.string_field("type_name");
            if let Some(&index) = indexes.get(name.strip_prefix(scope).unwrap_or(name))
                && let Some(message) = messages_in_index_order[index]
                    .take_if(|message| field.is_group() || field.is_map_field_for(*message))
            {
                map_entries_and_groups_by_field.insert(field.string_field("name"), message);
            }
        }
        Self { messages_in_index_order, map_entries_and_groups_by_field }
    }
}

struct Printer {
    output: PrintedFile,
    order: DeclarationOrder,
    is_proto3: bool,
    indent_level: usize,
    /// The full name of the current message or package, with a dot at each end.
    current_scope_name: String,
}

impl Printer {
    fn print_line(&mut self, line: &str) {
        self.output.text.extend(std::iter::repeat_n("  ", self.indent_level).chain([line, "\n"]));
    }

    fn print_blank_line(&mut self) {
        let text = &mut self.output.text;
        if !text.ends_with("\n\n") && !text.ends_with("{\n") {
            text.push('\n');
        }
    }

    fn print_block(&mut self, head: &str, body: impl FnOnce(&mut Self)) {
        self.print_line(&format!("{head} {{"));
        self.indent_level += 1;
        body(self);
        self.indent_level -= 1;
        self.print_line("}");
    }

    fn in_print_order<T, K: Ord>(&self, mut items: Vec<T>, key: impl FnMut(&T) -> K) -> Vec<T> {
        if self.order == DeclarationOrder::Sorted {
            items.sort_by_cached_key(key);
        }
        items
    }

    fn print_file(&mut self, file: DescriptorNode<'_>) {
        let syntax =
            Some(file.string_field("syntax")).filter(|syntax| !syntax.is_empty()).unwrap_or("proto2");
        self.print_line(&format!("syntax = {};", string_literal(syntax)));
        if !file.string_field("package").is_empty() {
            self.print_line(&format!("package {};", file.string_field("package")));
        }
        let indexes = |name: &str| -> HashSet<i32> {
            file.repeated_field(name).iter().filter_map(Value::as_i32).collect()
        };
        let (public, weak) = (indexes("public_dependency"), indexes("weak_dependency"));
        let imports: Vec<(&str, i32)> =
            file.repeated_field("dependency").iter().filter_map(Value::as_str).zip(0..).collect();
        if !imports.is_empty() {
            self.print_blank_line();
        }
        for (path, index) in self.in_print_order(imports, |import| import.0) {
            let kind = match (public.contains(&index), weak.contains(&index)) {
                (true, _) => "public ",
                (_, true) => "weak ",
                _ => "",
            };
            self.print_line(&format!("import {kind}{};", string_literal(path)));
        }
        if !self.format_options(file).is_empty() {
            self.print_blank_line();
            self.print_option_statements(file);
        }
        self.print_declarations(file, "message_type");
        for service in self.in_print_order(file.children("service"), |service| service.string_field("name")) {
            self.print_service(service);
        }
    }

    /// Prints the fields, extensions, messages and enums of a file or a message.
    fn print_declarations(&mut self, parent: DescriptorNode<'_>, messages_field: &str) {
        let fields = self.in_print_order(parent.children("field"), |field| field.int_field("number"));
        let extensions = self.in_print_order(parent.children("extension"), |field| {
            (field.string_field("extendee"), field.int_field("number"))
        });
        let mut messages = UnprintedMessages::new(
            &self.current_scope_name,
            parent.children(messages_field),
            fields.iter().chain(&extensions).copied(),
        );

        let oneofs = parent.children("oneof_decl");
        let mut members: HashMap<i32, Vec<DescriptorNode<'_>>> = HashMap::new();
        for field in &fields {
            if let Some(index) = field.oneof_index() {
                members.entry(index).or_default().push(*field);
            }
        }
        for field in fields {
            let Some(index) = field.oneof_index() else {
                self.print_preceding_messages(&[field], &mut messages);
                self.print_field(field, &mut messages);
                continue;
            };
            let Some(members) = members.remove(&index) else { continue };
            let oneof = usize::try_from(index).ok().and_then(|index| oneofs.get(index)).copied();
            self.print_preceding_messages(&members, &mut messages);
            self.print_block(
                &format!("oneof {}", oneof.map_or("", |oneof| oneof.string_field("name"))),
                |printer| {
                    if let Some(oneof) = oneof {
                        printer.print_option_statements(oneof);
                    }
                    for member in members {
                        printer.print_field(member, &mut messages);
                    }
                },
            );
        }
        for extension in extensions {
            self.print_preceding_messages(&[extension], &mut messages);
            self.print_blank_line();
            let head = format!("extend {}", extension.string_field("extendee"));
            self.print_block(&head, |printer| printer.print_field(extension, &mut messages));
        }
        for message in messages.messages_in_index_order.into_iter().flatten() {
            self.print_message(message);
        }
        for declaration in
            self.in_print_order(parent.children("enum_type"), |declaration| declaration.string_field("name"))
        {
            self.print_enum(declaration);
        }
    }

    /// If one of `fields` declares a message (a map entry or a group), first prints the messages with lower indexes, so
    /// that all indexes are preserved.
    fn print_preceding_messages(
        &mut self,
        fields: &[DescriptorNode<'_>],
        messages: &mut UnprintedMessages<'_>,
    ) {
        if fields
            .iter()
            .any(|field| messages.map_entries_and_groups_by_field.contains_key(field.string_field("name")))
        {
            while let Some(&Some(message)) = messages.messages_in_index_order.front() {
                messages.messages_in_index_order.pop_front();
                self.print_message(message);
            }
        }
    }

    fn print_message(&mut self, message: DescriptorNode<'_>) {
        self.print_blank_line();
        self.print_message_block(&format!("message {}", message.string_field("name")), message);
    }

    fn print_message_block(&mut self, head: &str, message: DescriptorNode<'_>) {
        let outer_scope = self.current_scope_name.len();
        self.current_scope_name.extend([message.string_field("name"), "."]);
        self.print_block(head, |printer| {
            printer.print_option_statements(message);
            printer.print_reserved(message, 1, MAX_FIELD_NUMBER);
            for range in
                printer.in_print_order(message.children("extension_range"), |range| range.int_field("start"))
            {
                let end = format_range_end(range.int_field("end").saturating_sub(1), MAX_FIELD_NUMBER);
                let options = format_bracketed_options(&printer.format_options(range));
                printer.print_line(&format!("extensions {} to {end}{options};", range.int_field("start")));
            }
            printer.print_declarations(message, "nested_type");
        });
        self.current_scope_name.truncate(outer_scope);
    }

    /// Prints reserved numbers and names. `excess` is 1 if the ranges exclude their end.
    fn print_reserved(&mut self, parent: DescriptorNode<'_>, excess: i32, max: i32) {
        for range in self.in_print_order(parent.children("reserved_range"), |range| range.int_field("start"))
        {
            match (range.int_field("start"), range.int_field("end").saturating_sub(excess)) {
                (start, end) if start == end => self.print_line(&format!("reserved {start};")),
                (start, end) => {
                    self.print_line(&format!("reserved {start} to {};", format_range_end(end, max)))
                }
            }
        }
        let names: Vec<&str> =
            parent.repeated_field("reserved_name").iter().filter_map(Value::as_str).collect();
        for name in self.in_print_order(names, |name| *name) {
            self.print_line(&format!("reserved {};", string_literal(name)));
        }
    }

    fn print_field(&mut self, field: DescriptorNode<'_>, messages: &mut UnprintedMessages<'_>) {
        let (name, number) = (field.string_field("name"), field.int_field("number"));
        let label = if field.is_repeated() {
            "repeated "
        } else if field.int_field("label") == Label::Required as i32 {
            "required "
        } else if field.bool_field("proto3_optional") || (!self.is_proto3 && field.oneof_index().is_none()) {
            "optional "
        } else {
            ""
        };
        let mut options = Vec::new();
        if let Some(default) = field.get("default_value").and_then(Value::as_str) {
            options.push(format!("default = {}", default_value_literal(field, default)));
        }
        if let Some(json_name) = field.get("json_name").and_then(Value::as_str)
            && json_name != default_json_name(name)
        {
            options.push(format!("json_name = {}", string_literal(json_name)));
        }
        options.extend(self.format_options(field));
        let tail = format!(" = {number}{}", format_bracketed_options(&options));

        let Some(message) = messages.map_entries_and_groups_by_field.remove(name) else {
            self.print_line(&format!("{label}{} {name}{tail};", field.type_name()));
            return;
        };
        if matches!(messages.messages_in_index_order.front(), Some(None)) {
            messages.messages_in_index_order.pop_front();
        }
        if field.is_group() {
            self.print_message_block(
                &format!("{label}group {}{tail}", message.string_field("name")),
                message,
            );
        } else {
            let types: Vec<_> =
                message.children("field").into_iter().map(DescriptorNode::type_name).collect();
            self.print_line(&format!("map<{}> {name}{tail};", types.join(", ")));
        }
    }

    fn print_enum(&mut self, declaration: DescriptorNode<'_>) {
        self.print_blank_line();
        self.print_block(&format!("enum {}", declaration.string_field("name")), |printer| {
            printer.print_option_statements(declaration);
            printer.print_reserved(declaration, 0, i32::MAX);
            let values: Vec<_> = declaration.children("value").into_iter().enumerate().collect();
            // The first enum value is the default, so it stays first when the values are sorted.
            for (_, value) in
                printer.in_print_order(values, |(index, value)| (*index > 0, value.int_field("number")))
            {
                let options = format_bracketed_options(&printer.format_options(value));
                printer.print_line(&format!(
                    "{} = {}{options};",
                    value.string_field("name"),
                    value.int_field("number")
                ));
            }
        });
    }

    fn print_service(&mut self, service: DescriptorNode<'_>) {
        self.print_blank_line();
        self.print_block(&format!("service {}", service.string_field("name")), |printer| {
            printer.print_option_statements(service);
            for method in
                printer.in_print_order(service.children("method"), |method| method.string_field("name"))
            {
                let stream = |flag: &str| if method.bool_field(flag) { "stream " } else { "" };
                let head = format!(
                    "rpc {}({}{}) returns ({}{})",
                    method.string_field("name"),
                    stream("client_streaming"),
                    method.string_field("input_type"),
                    stream("server_streaming"),
                    method.string_field("output_type")
                );
                if printer.format_options(method).is_empty() {
                    printer.print_line(&format!("{head};"));
                } else {
                    printer.print_block(&head, |printer| printer.print_option_statements(method));
                }
            }
        });
    }

    fn print_option_statements(&mut self, parent: DescriptorNode<'_>) {
        for option in self.format_options(parent) {
            self.print_line(&format!("option {option};"));
        }
    }

    /// Returns the options of a declaration, each as `name = value`.
    fn format_options(&mut self, parent: DescriptorNode<'_>) -> Vec<String> {
        let options = parent.options().map(|options| self.format_assignments(options.0, ["(.", ")"], " = "));
        options.unwrap_or_default()
    }

    /// Returns an assignment for each value in `message`. `brackets` enclose the name of an extension.
    fn format_assignments(
        &mut self,
        message: &DynamicMessage,
        brackets: [&str; 2],
        operator: &str,
    ) -> Vec<String> {
        if let Some(unknown) = message.unknown_fields().next() {
            self.output.omitted_option_number = Some(unknown.number());
        }
        let fields = message.fields().map(|(field, value)| match field.kind() {
            Kind::Message(group) if field.is_group() => (group.name().to_owned(), field.kind(), value),
            kind => (field.name().to_owned(), kind, value),
        });
        let [open, close] = brackets;
        let extensions = message
            .extensions()
            .map(|(field, value)| (format!("{open}{}{close}", field.full_name()), field.kind(), value));
        let mut assignments = Vec::new();
        for (name, kind, value) in fields.chain(extensions) {
            let literals = self.format_literals(value, &kind);
            assignments.extend(literals.into_iter().map(|literal| format!("{name}{operator}{literal}")));
        }
        assignments
    }

    /// Returns a value in the text format, or each item of a list or a map.
    fn format_literals(&mut self, value: &Value, kind: &Kind) -> Vec<String> {
        vec![match value {
            Value::List(items) => {
                return items.iter().flat_map(|item| self.format_literals(item, kind)).collect();
            }
            Value::Map(map) => {
                let Some(field) = kind.as_message().and_then(|entry| entry.get_field(2)) else {
                    return Vec::new();
                };
                let mut entries = Vec::new();
                for (key, value) in map {
                    let key = self.format_literals(&Value::from(key.clone()), kind).concat();
                    let value = self.format_literals(value, &field.kind()).concat();
                    entries.push(format!("{{ key: {key}, value: {value} }}"));
                }
                entries.sort_unstable();
                return entries;
            }
            Value::Message(message) => match self.format_assignments(message, ["[", "]"], ": ").join(", ") {
                fields if fields.is_empty() => "{}".to_owned(),
                fields => format!("{{ {fields} }}"),
            },
            Value::EnumNumber(number) => match kind.as_enum().and_then(|values| values.get_value(*number)) {
                Some(value) => value.name().to_owned(),
                None => number.to_string(),
            },
            Value::String(text) => string_literal(text),
            Value::Bytes(bytes) => format!("\"{}\"", bytes.escape_ascii()),
            Value::F32(number) => float_literal(number),
            Value::F64(number) => float_literal(number),
            Value::Bool(flag) => flag.to_string(),
            Value::I32(number) => number.to_string(),
            Value::I64(number) => number.to_string(),
            Value::U32(number) => number.to_string(),
            Value::U64(number) => number.to_string(),
        }]
    }
}

fn default_value_literal(field: DescriptorNode<'_>, default: &str) -> String {
    let literal = match Type::try_from(field.int_field("type")) {
        Ok(Type::String) => Some(string_literal(default)),
        // The descriptor already stores a bytes default in escaped form.
        Ok(Type::Bytes) => Some(format!("\"{default}\"")),
        Ok(Type::Float) => default.parse::<f32>().ok().map(float_literal),
        Ok(Type::Double) => default.parse::<f64>().ok().map(float_literal),
        _ => None,
    };
    literal.unwrap_or_else(|| default.to_owned())
}

/// Formats a float with `Debug`, which gives large values an exponent. The parser would reject them as long integers.
fn float_literal(number: impl std::fmt::Debug) -> String {
    format!("{number:?}").to_ascii_lowercase()
}

fn format_range_end(end: i32, max: i32) -> String {
    if end >= max { "max".to_owned() } else { end.to_string() }
}

fn format_bracketed_options(options: &[String]) -> String {
    if options.is_empty() { String::new() } else { format!(" [{}]", options.join(", ")) }
}

fn string_literal(text: &str) -> String {
    let mut quoted = String::from('"');
    for character in text.chars() {
        if character.is_ascii() || character.is_control() {
            quoted.extend(character.encode_utf8(&mut [0; 4]).as_bytes().escape_ascii().map(char::from));
        } else {
            quoted.push(character);
        }
    }
    quoted + "\""
}

/// Returns the default JSON name of the field `name`.
fn default_json_name(name: &str) -> String {
    let mut result = String::new();
    let mut follows_underscore = false;
    for character in name.chars() {
        if character != '_' {
            result.push(if follows_underscore { character.to_ascii_uppercase() } else { character });
        }
        follows_underscore = character == '_';
    }
    result
}
