//! Generates Terraform configuration (HCL) in the layout of `terraform fmt`.

use std::collections::BTreeMap;
use std::fmt::Write as _;

/// The value of a resource argument.
pub(super) enum Value {
    Text(String),
    Number(i64),
    Bool(bool),
    /// Multi-line text. Must be the last argument in its block.
    Multiline(String),
    List(Vec<Value>),
    Map(Vec<(String, String)>),
    /// A map from names to objects that contain labels.
    Labelled(Vec<(Value, Vec<(String, String)>)>),
    /// A map from names to objects with numeric fields.
    Objects(Vec<(String, Vec<(&'static str, i64)>)>),
    /// An expression that refers to another resource's attribute, followed by a literal suffix. Terraform uses such
    /// references to order resources.
    Reference {
        attribute: String,
        suffix: String,
    },
}

impl Value {
    pub(super) fn text(text: &str) -> Self {
        Self::Text(text.to_owned())
    }

    /// Returns whether the value is rendered with one line per entry.
    fn has_entries(&self) -> bool {
        matches!(self, Self::Map(_) | Self::Objects(_) | Self::Labelled(_))
    }

    fn render(&self) -> String {
        match self {
            Self::Text(text) => quoted(text),
            Self::Multiline(text) => heredoc(text).unwrap_or_else(|| quoted(text)),
            Self::Number(number) => number.to_string(),
            Self::Bool(flag) => flag.to_string(),
            Self::Reference { attribute, suffix } if suffix.is_empty() => attribute.clone(),
            Self::Reference { attribute, suffix } => {
                format!("\"${{{attribute}}}{}", quoted(suffix).trim_start_matches('"'))
            }
            Self::List(values) => {
                format!("[{}]", values.iter().map(Self::render).collect::<Vec<_>>().join(", "))
            }
            Self::Map(entries) => {
                multiline_map(entries.iter().map(|(key, value)| (quoted(key), quoted(value))))
            }
            Self::Objects(objects) => multiline_map(objects.iter().map(|(key, fields)| {
                (quoted(key), inline_map(fields.iter().map(|(name, number)| format!("{name} = {number}"))))
            })),
            Self::Labelled(objects) => multiline_map(objects.iter().map(|(key, labels)| {
                let key =
                    if matches!(key, Self::Text(_)) { key.render() } else { format!("({})", key.render()) };
                let entries =
                    labels.iter().map(|(key, value)| format!("{} = {}", quoted(key), quoted(value)));
                let labels = (!labels.is_empty()).then(|| format!("labels = {}", inline_map(entries)));
                (key, inline_map(labels.into_iter()))
            })),
        }
    }
}

/// The arguments of a resource.
#[derive(Default)]
pub(super) struct Block(Vec<(&'static str, Value)>);

impl Block {
    pub(super) fn new() -> Self {
        Self::default()
    }

    pub(super) fn with(self, name: &'static str, value: Value) -> Self {
        self.with_some(name, Some(value))
    }

    pub(super) fn with_some(mut self, name: &'static str, value: Option<Value>) -> Self {
        self.0.extend(value.map(|value| (name, value)));
        self
    }
}

/// A configuration file of resources, each preceded by its import block.
#[derive(Default)]
pub(super) struct Document {
    text: String,
    /// Import ID of each resource, by resource address.
    addresses: BTreeMap<String, String>,
}

impl Document {
    /// Adds a resource that is imported by `id`. `name` is converted to a valid, unique identifier.
    pub(super) fn add(&mut self, kind: &str, name: &str, id: &str, block: Block) {
        let address = self.unique_address(kind, &identifier(name));
        self.addresses.insert(address.clone(), id.to_owned());
        let id = quoted(id);
        let mut text = format!("import {{\n  to = {address}\n  id = {id}\n}}\n\n");
        let (kind, name) = address.split_once('.').unwrap_or((kind, name));
        let _ = writeln!(text, "resource \"{kind}\" \"{name}\" {{");
        // Align the equals signs of adjacent lines.
        let single_line = block.0.iter().filter(|(_, value)| !value.has_entries());
        let width = single_line.map(|(name, _)| name.len()).max().unwrap_or(0);
        for (name, value) in block.0 {
            let width = if value.has_entries() { 0 } else { width };
            let _ = writeln!(text, "  {name:width$} = {}", value.render());
        }
        text += "}\n";
        if !self.text.is_empty() {
            self.text.push('\n');
        }
        self.text += &text;
    }

    /// Returns a reference to an attribute of the resource added under `id`, followed by `suffix`. Falls back to the
    /// literal `text` if there is no such resource.
    pub(super) fn reference(&self, kind: &str, id: &str, attribute: &str, text: &str, suffix: &str) -> Value {
        let has_kind =
            |address: &str| address.split_once('.').is_some_and(|(address_kind, _)| address_kind == kind);
        match self.addresses.iter().find(|(address, import_id)| *import_id == id && has_kind(address)) {
            Some((address, _)) => {
                Value::Reference { attribute: format!("{address}.{attribute}"), suffix: suffix.to_owned() }
            }
            None => Value::Text(format!("{text}{suffix}")),
        }
    }

    pub(super) fn text(self) -> String {
        let header = "# Add a `terraform` block that configures the provider; see docs/operate/terraform.md.";
        format!("{header}\n\n{}", self.text)
    }

    fn unique_address(&mut self, kind: &str, name: &str) -> String {
        let numbered = (2..).map(|number| format!("{kind}.{name}_{number}"));
        let mut names = std::iter::once(format!("{kind}.{name}")).chain(numbered);
        names.find(|name| !self.addresses.contains_key(name)).unwrap_or_default()
    }
}

/// Renders a map with one aligned line per entry.
fn multiline_map(entries: impl Iterator<Item = (String, String)>) -> String {
    let entries: Vec<(String, String)> = entries.collect();
    let width = entries.iter().map(|(key, _)| key.chars().count()).max().unwrap_or(0);
    let lines: String = entries.iter().map(|(key, value)| format!("    {key:width$} = {value}\n")).collect();
    format!("{{\n{lines}  }}")
}

/// Renders a map on a single line.
fn inline_map(entries: impl Iterator<Item = String>) -> String {
    let entries: Vec<String> = entries.collect();
    if entries.is_empty() { "{}".to_owned() } else { format!("{{ {} }}", entries.join(", ")) }
}

/// Renders text as a heredoc, or returns `None` if that would change its value.
fn heredoc(text: &str) -> Option<String> {
    let is_plain = text.ends_with('\n')
        && !text.contains(|ch: char| ch.is_control() && !matches!(ch, '\n' | '\t'))
        && !["${", "%{", "EOT"].iter().any(|special| text.contains(special));
    is_plain.then(|| format!("<<EOT\n{text}EOT"))
}

/// Converts a name to an HCL identifier: letters, digits, `_` and `-`, starting with a letter or an underscore.
fn identifier(name: &str) -> String {
    let is_valid = |ch: char| ch.is_ascii_alphanumeric() || matches!(ch, '_' | '-');
    let name: String = name.chars().map(|ch| if is_valid(ch) { ch } else { '_' }).collect();
    if name.starts_with(|first: char| first.is_ascii_alphabetic() || first == '_') {
        name
    } else {
        format!("_{name}")
    }
}

/// Quotes a string literal and escapes template sequences.
fn quoted(text: &str) -> String {
    let mut quoted = String::from('"');
    let mut chars = text.chars().peekable();
    while let Some(ch) = chars.next() {
        match ch {
            '"' | '\\' => quoted.extend(['\\', ch]),
            '\n' => quoted += "\\n",
            '\r' => quoted += "\\r",
            '\t' => quoted += "\\t",
            '$' | '%' if chars.peek() == Some(&'{') => quoted.extend([ch, ch]),
            ch if ch.is_control() => {
                let _ = write!(quoted, "\\u{:04x}", u32::from(ch));
            }
            ch => quoted.push(ch),
        }
    }
    quoted.push('"');
    quoted
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn writes_resource_with_import_block() {
        let mut document = Document::default();
        let labels = vec![("a".to_owned(), "1".to_owned()), ("team".to_owned(), "${x}".to_owned())];
        let block = Block::new()
            .with("name", Value::text("orders.v2"))
            .with("partitions", Value::Number(4))
            .with("labels", Value::Map(labels))
            .with("regions", Value::Objects(vec![("eu".to_owned(), vec![("ms", 1), ("bytes", -1)])]));
        document.add("meridian_stream", "orders.v2", "default/orders.v2", block);
        document.add("meridian_stream", "orders_v2", "default/orders_v2", Block::new());
        let text = document.text();
        let (_, text) = text.split_once("\n\n").unwrap();
        let first = r#"import {
  to = meridian_stream.orders_v2
  id = "default/orders.v2"
}

resource "meridian_stream" "orders_v2" {
  name       = "orders.v2"
  partitions = 4
  labels = {
    "a"    = "1"
    "team" = "$${x}"
  }
  regions = {
    "eu" = { ms = 1, bytes = -1 }
  }
}

import {
  to = meridian_stream.orders_v2_2
"#;
        assert!(text.starts_with(first), "{text}");
    }

    #[test]
    fn references_added_resources() {
        let mut document = Document::default();
        document.add("meridian_tenant", "shop", "shop", Block::new());
        let tenant_ref = |id, suffix| document.reference("meridian_tenant", id, "name", id, suffix);
        let block = Block::new()
            .with("tenant", tenant_ref("shop", ""))
            .with("resource", tenant_ref("shop", "/${x}*"))
            .with("other", tenant_ref("default", "/*"));
        document.add("meridian_grant", "a", "a", block);
        let text = document.text();
        let lines = r#"  tenant   = meridian_tenant.shop.name
  resource = "${meridian_tenant.shop.name}/$${x}*"
  other    = "default/*"
"#;
        assert!(text.contains(lines), "{text}");
    }

    #[test]
    fn uses_heredoc_only_if_lossless() {
        let render = |text: &str| Value::Multiline(text.to_owned()).render();
        assert_eq!(render("a = \"$\"\n  b\n"), "<<EOT\na = \"$\"\n  b\nEOT");
        for other in ["no end", "a\r\n", "${x}\n", "a\nEOT\nb\n"] {
            assert_eq!(render(other), quoted(other));
        }
    }

    #[test]
    fn escapes_strings_and_identifiers() {
        assert_eq!(quoted("a\"b\\c\nd${e}%{f}$g\u{1}ü"), r#""a\"b\\c\nd$${e}%%{f}$g\u0001ü""#);
        assert_eq!([identifier("2024.orders"), identifier("a/b*")], ["_2024_orders", "a_b_"]);
    }
}
