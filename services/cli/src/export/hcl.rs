//! Generates Terraform configuration (HCL) in the layout of `terraform fmt`.

use std::collections::BTreeMap;
use std::fmt::Write as _;

/// The value of a resource argument.
pub(super) enum HclValue {
    Text(String),
    Number(i64),
    Bool(bool),
    /// Multi-line text. Must be the last argument in its block.
    MultilineText(String),
    List(Vec<HclValue>),
    Map(Vec<(String, String)>),
    /// A map from names to objects that contain labels.
    LabelsByName(Vec<(HclValue, Vec<(String, String)>)>),
    /// A map from names to objects with numeric fields.
    NumericFieldsByName(Vec<(String, Vec<(&'static str, i64)>)>),
    /// An expression that refers to another resource's attribute, followed by a literal suffix. Terraform uses such
    /// references to order resources.
    Reference {
        attribute: String,
        suffix: String,
    },
}

impl HclValue {
    pub(super) fn text(text: &str) -> Self {
        Self::Text(text.to_owned())
    }

    /// Returns whether the value is rendered with one line per entry.
    fn is_multiline(&self) -> bool {
        match self {
            Self::Map(entries) => !entries.is_empty(),
            _ => matches!(self, Self::NumericFieldsByName(_) | Self::LabelsByName(_)),
        }
    }

    fn render(&self) -> String {
        match self {
            Self::Text(text) => quote_string(text),
            Self::MultilineText(text) => render_heredoc(text).unwrap_or_else(|| quote_string(text)),
            Self::Number(number) => number.to_string(),
            Self::Bool(flag) => flag.to_string(),
            Self::Reference { attribute, suffix } if suffix.is_empty() => attribute.clone(),
            Self::Reference { attribute, suffix } => {
                format!("\"${{{attribute}}}{}", quote_string(suffix).trim_start_matches('"'))
            }
            Self::List(values) => {
                format!("[{}]", values.iter().map(Self::render).collect::<Vec<_>>().join(", "))
            }
            Self::Map(entries) if entries.is_empty() => "{}".to_owned(),
            Self::Map(entries) => render_multiline_map(
                entries.iter().map(|(key, value)| (quote_string(key), quote_string(value))),
            ),
            Self::NumericFieldsByName(objects) => {
                render_multiline_map(objects.iter().map(|(key, fields)| {
                    (
                        quote_string(key),
                        render_inline_map(fields.iter().map(|(name, number)| format!("{name} = {number}"))),
                    )
                }))
            }
            Self::LabelsByName(objects) => render_multiline_map(objects.iter().map(|(key, labels)| {
                let key =
                    if matches!(key, Self::Text(_)) { key.render() } else { format!("({})", key.render()) };
                let entries = labels
                    .iter()
                    .map(|(key, value)| format!("{} = {}", quote_string(key), quote_string(value)));
                let labels = (!labels.is_empty()).then(|| format!("labels = {}", render_inline_map(entries)));
                (key, render_inline_map(labels.into_iter()))
            })),
        }
    }
}

/// The arguments of a resource.
#[derive(Default)]
pub(super) struct ResourceBlock(Vec<(&'static str, HclValue)>);

impl ResourceBlock {
    pub(super) fn new() -> Self {
        Self::default()
    }

    pub(super) fn with_attribute(self, name: &'static str, value: HclValue) -> Self {
        self.with_optional(name, Some(value))
    }

    pub(super) fn with_optional(mut self, name: &'static str, value: Option<HclValue>) -> Self {
        self.0.extend(value.map(|value| (name, value)));
        self
    }
}

/// A configuration file of resources, each preceded by its import block.
#[derive(Default)]
pub(super) struct HclDocument {
    text: String,
    /// Import ID of each resource, by resource address.
    import_ids: BTreeMap<String, String>,
}

impl HclDocument {
    /// Adds a resource that is imported by `id`. `name` is converted to a valid, unique identifier.
    pub(super) fn add(&mut self, resource_type: &str, name: &str, id: &str, block: ResourceBlock) {
        let address = self.unique_resource_address(resource_type, &to_hcl_identifier(name));
        self.import_ids.insert(address.clone(), id.to_owned());
        let id = quote_string(id);
        let mut text = format!("import {{\n  to = {address}\n  id = {id}\n}}\n\n");
        let (resource_type, name) = address.split_once('.').unwrap_or((resource_type, name));
        let _ = writeln!(text, "resource \"{resource_type}\" \"{name}\" {{");
        // Align the equals signs of adjacent lines.
        let single_line_args = block.0.iter().filter(|(_, value)| !value.is_multiline());
        let name_width = single_line_args.map(|(name, _)| name.len()).max().unwrap_or(0);
        for (name, value) in block.0 {
            let name_width = if value.is_multiline() { 0 } else { name_width };
            let _ = writeln!(text, "  {name:name_width$} = {}", value.render());
        }
        text += "}\n";
        if !self.text.is_empty() {
            self.text.push('\n');
        }
        self.text += &text;
    }

    /// Returns a Terraform reference to `attribute` of the resource with import ID `id`, or the literal `text` if the
    /// document has no such resource. Either result is followed by `suffix`.
    pub(super) fn reference_or_literal(
        &self,
        resource_type: &str,
        id: &str,
        attribute: &str,
        text: &str,
        suffix: &str,
    ) -> HclValue {
        let has_resource_type = |address: &str| {
            address.split_once('.').is_some_and(|(address_kind, _)| address_kind == resource_type)
        };
        match self
            .import_ids
            .iter()
            .find(|(address, import_id)| *import_id == id && has_resource_type(address))
        {
            Some((address, _)) => {
                HclValue::Reference { attribute: format!("{address}.{attribute}"), suffix: suffix.to_owned() }
            }
            None => HclValue::Text(format!("{text}{suffix}")),
        }
    }

    pub(super) fn into_text(self) -> String {
        let header = "# Add a `terraform` block that configures the provider; see docs/operate/terraform.md.";
        format!("{header}\n\n{}", self.text)
    }

    fn unique_resource_address(&mut self, resource_type: &str, name: &str) -> String {
        let numbered_addresses = (2..).map(|number| format!("{resource_type}.{name}_{number}"));
        let mut candidate_addresses =
            std::iter::once(format!("{resource_type}.{name}")).chain(numbered_addresses);
        candidate_addresses.find(|name| !self.import_ids.contains_key(name)).unwrap_or_default()
    }
}

/// Renders a map with one aligned line per entry.
fn render_multiline_map(entries: impl Iterator<Item = (String, String)>) -> String {
    let entries: Vec<(String, String)> = entries.collect();
    let max_key_width = entries.iter().map(|(key, _)| key.chars().count()).max().unwrap_or(0);
    let lines: String =
        entries.iter().map(|(key, value)| format!("    {key:max_key_width$} = {value}\n")).collect();
    format!("{{\n{lines}  }}")
}

/// Renders a map on a single line.
fn render_inline_map(entries: impl Iterator<Item = String>) -> String {
    let entries: Vec<String> = entries.collect();
    if entries.is_empty() { "{}".to_owned() } else { format!("{{ {} }}", entries.join(", ")) }
}

/// Renders text as a heredoc, or returns `None` if that would change its value.
fn render_heredoc(text: &str) -> Option<String> {
    let is_heredoc_safe = text.ends_with('\n')
        && !text.contains(|ch: char| ch.is_control() && !matches!(ch, '\n' | '\t'))
        && !["${", "%{", "EOT"].iter().any(|special| text.contains(special));
    is_heredoc_safe.then(|| format!("<<EOT\n{text}EOT"))
}

/// Converts a name to an HCL identifier: letters, digits, `_` and `-`, starting with a letter or an underscore.
fn to_hcl_identifier(name: &str) -> String {
    let is_identifier_char = |ch: char| ch.is_ascii_alphanumeric() || matches!(ch, '_' | '-');
    let name: String = name.chars().map(|ch| if is_identifier_char(ch) { ch } else { '_' }).collect();
    if name.starts_with(|first: char| first.is_ascii_alphabetic() || first == '_') {
        name
    } else {
        format!("_{name}")
    }
}

/// Quotes a string literal and escapes template sequences.
fn quote_string(text: &str) -> String {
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
        let mut document = HclDocument::default();
        let labels = vec![("a".to_owned(), "1".to_owned()), ("team".to_owned(), "${x}".to_owned())];
        let block = ResourceBlock::new()
            .with_attribute("name", HclValue::text("orders.v2"))
            .with_attribute("partitions", HclValue::Number(4))
            .with_attribute("labels", HclValue::Map(labels))
            .with_attribute(
                "regions",
                HclValue::NumericFieldsByName(vec![("eu".to_owned(), vec![("ms", 1), ("bytes", -1)])]),
            );
        document.add("meridian_stream", "orders.v2", "default/orders.v2", block);
        document.add("meridian_stream", "orders_v2", "default/orders_v2", ResourceBlock::new());
        let text = document.into_text();
        let (_, text) = text.split_once("\n\n").unwrap();
        let expected_prefix = r#"import {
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
        assert!(text.starts_with(expected_prefix), "{text}");
    }

    #[test]
    fn references_added_resources() {
        let mut document = HclDocument::default();
        document.add("meridian_tenant", "shop", "shop", ResourceBlock::new());
        let build_tenant_reference =
            |id, suffix| document.reference_or_literal("meridian_tenant", id, "name", id, suffix);
        let block = ResourceBlock::new()
            .with_attribute("tenant", build_tenant_reference("shop", ""))
            .with_attribute("resource", build_tenant_reference("shop", "/${x}*"))
            .with_attribute("other", build_tenant_reference("default", "/*"));
        document.add("meridian_grant", "a", "a", block);
        let text = document.into_text();
        let lines = r#"  tenant   = meridian_tenant.shop.name
  resource = "${meridian_tenant.shop.name}/$${x}*"
  other    = "default/*"
"#;
        assert!(text.contains(lines), "{text}");
    }

    #[test]
    fn uses_heredoc_only_if_lossless() {
        let render_multiline = |text: &str| HclValue::MultilineText(text.to_owned()).render();
        assert_eq!(render_multiline("a = \"$\"\n  b\n"), "<<EOT\na = \"$\"\n  b\nEOT");
        for unsuitable_text in ["no end", "a\r\n", "${x}\n", "a\nEOT\nb\n"] {
            assert_eq!(render_multiline(unsuitable_text), quote_string(unsuitable_text));
        }
    }

    #[test]
    fn escapes_strings_and_identifiers() {
        assert_eq!(quote_string("a\"b\\c\nd${e}%{f}$g\u{1}ü"), r#""a\"b\\c\nd$${e}%%{f}$g\u0001ü""#);
        assert_eq!([to_hcl_identifier("2024.orders"), to_hcl_identifier("a/b*")], ["_2024_orders", "a_b_"]);
    }
}
