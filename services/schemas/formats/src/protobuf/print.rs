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

/// The order of the declarations whose order has no meaning.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Order {
    Declared,
    Sorted,
}

pub(super) struct Printed {
    pub text: String,
    /// The number of an option that was left out, because the descriptor's pool does not define it.
    pub unknown_option: Option<u32>,
}

pub(super) fn print(file: &DynamicMessage, order: Order) -> Printed {
    let file = Node(file);
    let package = file.text("package");
    let mut printer = Printer {
        printed: Printed { text: String::new(), unknown_option: None },
        order,
        is_proto3: file.text("syntax") == "proto3",
        depth: 0,
        scope: if package.is_empty() { ".".to_owned() } else { format!(".{package}.") },
    };
    printer.file(file);
    printer.printed
}

/// A message of `descriptor.proto`. It is dynamic, because generated types drop custom options.
#[derive(Clone, Copy)]
struct Node<'a>(&'a DynamicMessage);

impl<'a> Node<'a> {
    fn get(self, name: &str) -> Option<&'a Value> {
        match self.0.get_field_by_name(name)? {
            Cow::Borrowed(value) => Some(value),
            // The default of a field that is not set.
            Cow::Owned(_) => None,
        }
    }

    fn text(self, name: &str) -> &'a str {
        self.get(name).and_then(Value::as_str).unwrap_or_default()
    }

    /// Returns an integer or an enum.
    fn number(self, name: &str) -> i32 {
        self.get(name).and_then(|value| value.as_i32().or(value.as_enum_number())).unwrap_or_default()
    }

    fn flag(self, name: &str) -> bool {
        self.get(name).and_then(Value::as_bool).unwrap_or_default()
    }

    fn list(self, name: &str) -> &'a [Value] {
        self.get(name).and_then(Value::as_list).unwrap_or_default()
    }

    fn children(self, name: &str) -> Vec<Self> {
        self.list(name).iter().filter_map(Value::as_message).map(Node).collect()
    }

    fn options(self) -> Option<Self> {
        self.get("options").and_then(Value::as_message).map(Node)
    }

    /// Returns the index of a field's oneof, unless that only stands for proto3's `optional`.
    fn oneof_index(self) -> Option<i32> {
        self.get("oneof_index").and_then(Value::as_i32).filter(|_| !self.flag("proto3_optional"))
    }

    fn is_group(self) -> bool {
        self.number("type") == Type::Group as i32
    }

    fn is_repeated(self) -> bool {
        self.number("label") == Label::Repeated as i32
    }

    /// Returns whether `map<…>` in this field's place would generate `entry`.
    fn is_map_of(self, entry: Self) -> bool {
        let name = camel_case(&format!("_{}", self.text("name"))) + "Entry";
        let is_field = |field: &Value, name: &str, number: i32| {
            field.as_message().map(Node).is_some_and(|field| {
                field.text("name") == name && field.number("number") == number && !field.is_repeated()
            })
        };
        self.is_repeated()
            && self.text("extendee").is_empty()
            && entry.text("name") == name
            && entry.options().is_some_and(|options| options.flag("map_entry"))
            && matches!(entry.list("field"), [key, value] if is_field(key, "key", 1) && is_field(value, "value", 2))
    }

    fn type_name(self) -> Cow<'a, str> {
        match (self.text("type_name"), Type::try_from(self.number("type"))) {
            ("", Ok(scalar)) => scalar.as_str_name().trim_start_matches("TYPE_").to_ascii_lowercase().into(),
            (name, _) => name.into(),
        }
    }
}

/// The messages of one scope that are not printed yet.
struct Messages<'a> {
    /// In index order. `None` stands for a map entry or a group, which its field declares.
    slots: VecDeque<Option<Node<'a>>>,
    /// The map entries and groups, by the name of their field.
    by_field: HashMap<&'a str, Node<'a>>,
}

impl<'a> Messages<'a> {
    fn new(scope: &str, messages: Vec<Node<'a>>, fields: impl Iterator<Item = Node<'a>>) -> Self {
        let indexes: HashMap<&str, usize> =
            messages.iter().enumerate().map(|(index, message)| (message.text("name"), index)).collect();
        let mut slots: VecDeque<_> = messages.into_iter().map(Some).collect();
        let mut by_field = HashMap::new();
        for field in fields {
            let name = field.text("type_name");
            if let Some(&index) = indexes.get(name.strip_prefix(scope).unwrap_or(name))
                && let Some(message) =
                    slots[index].take_if(|message| field.is_group() || field.is_map_of(*message))
            {
                by_field.insert(field.text("name"), message);
            }
        }
        Self { slots, by_field }
    }
}

struct Printer {
    printed: Printed,
    order: Order,
    is_proto3: bool,
    depth: usize,
    /// The full name of the current message or package, with a dot at each end.
    scope: String,
}

impl Printer {
    fn line(&mut self, line: &str) {
        self.printed.text.extend(std::iter::repeat_n("  ", self.depth).chain([line, "\n"]));
    }

    fn blank_line(&mut self) {
        let text = &mut self.printed.text;
        if !text.ends_with("\n\n") && !text.ends_with("{\n") {
            text.push('\n');
        }
    }

    fn block(&mut self, head: &str, body: impl FnOnce(&mut Self)) {
        self.line(&format!("{head} {{"));
        self.depth += 1;
        body(self);
        self.depth -= 1;
        self.line("}");
    }

    fn ordered<T, K: Ord>(&self, mut items: Vec<T>, key: impl FnMut(&T) -> K) -> Vec<T> {
        if self.order == Order::Sorted {
            items.sort_by_cached_key(key);
        }
        items
    }

    fn file(&mut self, file: Node<'_>) {
        let syntax = Some(file.text("syntax")).filter(|syntax| !syntax.is_empty()).unwrap_or("proto2");
        self.line(&format!("syntax = {};", quote(syntax)));
        if !file.text("package").is_empty() {
            self.line(&format!("package {};", file.text("package")));
        }
        let indexes =
            |name: &str| -> HashSet<i32> { file.list(name).iter().filter_map(Value::as_i32).collect() };
        let (public, weak) = (indexes("public_dependency"), indexes("weak_dependency"));
        let imports: Vec<(&str, i32)> =
            file.list("dependency").iter().filter_map(Value::as_str).zip(0..).collect();
        if !imports.is_empty() {
            self.blank_line();
        }
        for (path, index) in self.ordered(imports, |import| import.0) {
            let kind = match (public.contains(&index), weak.contains(&index)) {
                (true, _) => "public ",
                (_, true) => "weak ",
                _ => "",
            };
            self.line(&format!("import {kind}{};", quote(path)));
        }
        if !self.options(file).is_empty() {
            self.blank_line();
            self.option_statements(file);
        }
        self.declarations(file, "message_type");
        for service in self.ordered(file.children("service"), |service| service.text("name")) {
            self.service(service);
        }
    }

    /// Prints the fields, extensions, messages and enums of a file or a message.
    fn declarations(&mut self, parent: Node<'_>, messages_field: &str) {
        let fields = self.ordered(parent.children("field"), |field| field.number("number"));
        let extensions = self
            .ordered(parent.children("extension"), |field| (field.text("extendee"), field.number("number")));
        let mut messages = Messages::new(
            &self.scope,
            parent.children(messages_field),
            fields.iter().chain(&extensions).copied(),
        );

        let oneofs = parent.children("oneof_decl");
        let mut members: HashMap<i32, Vec<Node<'_>>> = HashMap::new();
        for field in &fields {
            if let Some(index) = field.oneof_index() {
                members.entry(index).or_default().push(*field);
            }
        }
        for field in fields {
            let Some(index) = field.oneof_index() else {
                self.messages_before(&[field], &mut messages);
                self.field(field, &mut messages);
                continue;
            };
            let Some(members) = members.remove(&index) else { continue };
            let oneof = usize::try_from(index).ok().and_then(|index| oneofs.get(index)).copied();
            self.messages_before(&members, &mut messages);
            self.block(&format!("oneof {}", oneof.map_or("", |oneof| oneof.text("name"))), |printer| {
                if let Some(oneof) = oneof {
                    printer.option_statements(oneof);
                }
                for member in members {
                    printer.field(member, &mut messages);
                }
            });
        }
        for extension in extensions {
            self.messages_before(&[extension], &mut messages);
            self.blank_line();
            let head = format!("extend {}", extension.text("extendee"));
            self.block(&head, |printer| printer.field(extension, &mut messages));
        }
        for message in messages.slots.into_iter().flatten() {
            self.message(message);
        }
        for declaration in self.ordered(parent.children("enum_type"), |declaration| declaration.text("name"))
        {
            self.enumeration(declaration);
        }
    }

    /// If one of `fields` declares a message, prints the messages whose indexes are lower.
    fn messages_before(&mut self, fields: &[Node<'_>], messages: &mut Messages<'_>) {
        if fields.iter().any(|field| messages.by_field.contains_key(field.text("name"))) {
            while let Some(&Some(message)) = messages.slots.front() {
                messages.slots.pop_front();
                self.message(message);
            }
        }
    }

    fn message(&mut self, message: Node<'_>) {
        self.blank_line();
        self.message_block(&format!("message {}", message.text("name")), message);
    }

    fn message_block(&mut self, head: &str, message: Node<'_>) {
        let outer_scope = self.scope.len();
        self.scope.extend([message.text("name"), "."]);
        self.block(head, |printer| {
            printer.option_statements(message);
            printer.reserved(message, 1, MAX_FIELD_NUMBER);
            for range in printer.ordered(message.children("extension_range"), |range| range.number("start")) {
                let end = range_end(range.number("end").saturating_sub(1), MAX_FIELD_NUMBER);
                let options = bracketed(&printer.options(range));
                printer.line(&format!("extensions {} to {end}{options};", range.number("start")));
            }
            printer.declarations(message, "nested_type");
        });
        self.scope.truncate(outer_scope);
    }

    /// Prints reserved numbers and names. `excess` is 1 if the ranges exclude their end.
    fn reserved(&mut self, parent: Node<'_>, excess: i32, max: i32) {
        for range in self.ordered(parent.children("reserved_range"), |range| range.number("start")) {
            match (range.number("start"), range.number("end").saturating_sub(excess)) {
                (start, end) if start == end => self.line(&format!("reserved {start};")),
                (start, end) => self.line(&format!("reserved {start} to {};", range_end(end, max))),
            }
        }
        let names: Vec<&str> = parent.list("reserved_name").iter().filter_map(Value::as_str).collect();
        for name in self.ordered(names, |name| *name) {
            self.line(&format!("reserved {};", quote(name)));
        }
    }

    fn field(&mut self, field: Node<'_>, messages: &mut Messages<'_>) {
        let (name, number) = (field.text("name"), field.number("number"));
        let label = if field.is_repeated() {
            "repeated "
        } else if field.number("label") == Label::Required as i32 {
            "required "
        } else if field.flag("proto3_optional") || (!self.is_proto3 && field.oneof_index().is_none()) {
            "optional "
        } else {
            ""
        };
        let mut options = Vec::new();
        if let Some(default) = field.get("default_value").and_then(Value::as_str) {
            options.push(format!("default = {}", default_literal(field, default)));
        }
        if let Some(json_name) = field.get("json_name").and_then(Value::as_str)
            && json_name != camel_case(name)
        {
            options.push(format!("json_name = {}", quote(json_name)));
        }
        options.extend(self.options(field));
        let tail = format!(" = {number}{}", bracketed(&options));

        let Some(message) = messages.by_field.remove(name) else {
            self.line(&format!("{label}{} {name}{tail};", field.type_name()));
            return;
        };
        if matches!(messages.slots.front(), Some(None)) {
            messages.slots.pop_front();
        }
        if field.is_group() {
            self.message_block(&format!("{label}group {}{tail}", message.text("name")), message);
        } else {
            let types: Vec<_> = message.children("field").into_iter().map(Node::type_name).collect();
            self.line(&format!("map<{}> {name}{tail};", types.join(", ")));
        }
    }

    fn enumeration(&mut self, declaration: Node<'_>) {
        self.blank_line();
        self.block(&format!("enum {}", declaration.text("name")), |printer| {
            printer.option_statements(declaration);
            printer.reserved(declaration, 0, i32::MAX);
            let values: Vec<_> = declaration.children("value").into_iter().enumerate().collect();
            // The first value is the default, so it keeps its place.
            for (_, value) in printer.ordered(values, |(index, value)| (*index > 0, value.number("number"))) {
                let options = bracketed(&printer.options(value));
                printer.line(&format!("{} = {}{options};", value.text("name"), value.number("number")));
            }
        });
    }

    fn service(&mut self, service: Node<'_>) {
        self.blank_line();
        self.block(&format!("service {}", service.text("name")), |printer| {
            printer.option_statements(service);
            for method in printer.ordered(service.children("method"), |method| method.text("name")) {
                let stream = |flag: &str| if method.flag(flag) { "stream " } else { "" };
                let head = format!(
                    "rpc {}({}{}) returns ({}{})",
                    method.text("name"),
                    stream("client_streaming"),
                    method.text("input_type"),
                    stream("server_streaming"),
                    method.text("output_type")
                );
                if printer.options(method).is_empty() {
                    printer.line(&format!("{head};"));
                } else {
                    printer.block(&head, |printer| printer.option_statements(method));
                }
            }
        });
    }

    fn option_statements(&mut self, parent: Node<'_>) {
        for option in self.options(parent) {
            self.line(&format!("option {option};"));
        }
    }

    /// Returns the options of a declaration, each as `name = value`.
    fn options(&mut self, parent: Node<'_>) -> Vec<String> {
        let options = parent.options().map(|options| self.assignments(options.0, ["(.", ")"], " = "));
        options.unwrap_or_default()
    }

    /// Returns an assignment for each value in `message`. `brackets` enclose the name of an extension.
    fn assignments(&mut self, message: &DynamicMessage, brackets: [&str; 2], operator: &str) -> Vec<String> {
        if let Some(unknown) = message.unknown_fields().next() {
            self.printed.unknown_option = Some(unknown.number());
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
            let literals = self.literals(value, &kind);
            assignments.extend(literals.into_iter().map(|literal| format!("{name}{operator}{literal}")));
        }
        assignments
    }

    /// Returns a value in the text format, or each item of a list or a map.
    fn literals(&mut self, value: &Value, kind: &Kind) -> Vec<String> {
        vec![match value {
            Value::List(items) => return items.iter().flat_map(|item| self.literals(item, kind)).collect(),
            Value::Map(map) => {
                let Some(field) = kind.as_message().and_then(|entry| entry.get_field(2)) else {
                    return Vec::new();
                };
                let mut entries = Vec::new();
                for (key, value) in map {
                    let key = self.literals(&Value::from(key.clone()), kind).concat();
                    let value = self.literals(value, &field.kind()).concat();
                    entries.push(format!("{{ key: {key}, value: {value} }}"));
                }
                entries.sort_unstable();
                return entries;
            }
            Value::Message(message) => match self.assignments(message, ["[", "]"], ": ").join(", ") {
                fields if fields.is_empty() => "{}".to_owned(),
                fields => format!("{{ {fields} }}"),
            },
            Value::EnumNumber(number) => match kind.as_enum().and_then(|values| values.get_value(*number)) {
                Some(value) => value.name().to_owned(),
                None => number.to_string(),
            },
            Value::String(text) => quote(text),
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

fn default_literal(field: Node<'_>, default: &str) -> String {
    let literal = match Type::try_from(field.number("type")) {
        Ok(Type::String) => Some(quote(default)),
        // The descriptor has the bytes in escaped form.
        Ok(Type::Bytes) => Some(format!("\"{default}\"")),
        Ok(Type::Float) => default.parse::<f32>().ok().map(float_literal),
        Ok(Type::Double) => default.parse::<f64>().ok().map(float_literal),
        _ => None,
    };
    literal.unwrap_or_else(|| default.to_owned())
}

/// Uses the `Debug` form, which has an exponent where the parser would reject a long integer.
fn float_literal(number: impl std::fmt::Debug) -> String {
    format!("{number:?}").to_ascii_lowercase()
}

fn range_end(end: i32, max: i32) -> String {
    if end >= max { "max".to_owned() } else { end.to_string() }
}

fn bracketed(options: &[String]) -> String {
    if options.is_empty() { String::new() } else { format!(" [{}]", options.join(", ")) }
}

fn quote(text: &str) -> String {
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
fn camel_case(name: &str) -> String {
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
