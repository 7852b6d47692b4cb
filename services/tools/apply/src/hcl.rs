//! Generates Terraform configuration (HCL) in the layout of `terraform fmt`.

use std::collections::{BTreeMap, HashSet};
use std::fmt::Write as _;

use meridian_resources::TerraformResource;
use meridian_types::listed;
use serde_json::Value;

/// Writes each resource, preceded by its import block.
pub(crate) fn to_hcl(resources: &[TerraformResource]) -> String {
    let (mut addresses, mut taken) = (BTreeMap::new(), HashSet::new());
    for TerraformResource { kind, import_id, .. } in resources {
        let name = match *kind {
            "link" => import_id.replace('/', "_to_"),
            "grant" => import_id.trim_start_matches("service:").to_owned(),
            "budget" | "schema config" => import_id.trim_end_matches('/').to_owned(),
            _ => import_id.trim_start_matches("default/").to_owned(),
        };
        let base = format!("meridian_{}.{}", kind.replace(' ', "_"), to_hcl_identifier(&name));
        let (mut address, mut number) = (base.clone(), 1);
        while !taken.insert(address.clone()) {
            number += 1;
            address = format!("{base}_{number}");
        }
        addresses.insert((*kind, import_id.clone()), address);
    }
    let mut text =
        "# Add a `terraform` block that configures the provider; see docs/operate/terraform.md.\n".to_owned();
    for resource in resources {
        Block { resource, addresses: &addresses }.write(&mut text);
    }
    text
}

/// One resource, and those that it can refer to. Terraform orders resources by their references.
struct Block<'a> {
    resource: &'a TerraformResource,
    /// The address of each resource, by kind and import ID.
    addresses: &'a BTreeMap<(&'static str, String), String>,
}

impl Block<'_> {
    fn write(&self, text: &mut String) {
        let TerraformResource { kind, import_id, attributes, .. } = self.resource;
        let address = &self.addresses[&(*kind, import_id.clone())];
        let _ = writeln!(text, "\nimport {{\n  to = {address}\n  id = {}\n}}\n", quote_string(import_id));
        let _ = writeln!(text, "resource \"{}\" {{", address.replace('.', "\" \""));
        let arguments = attributes.iter().map(|(name, value)| (*name, self.render(name, value)));
        let (maps, lines): (Vec<_>, Vec<_>) =
            arguments.chain(self.depends_on()).partition(|(_, value)| value.starts_with("{\n"));
        // Only the equals signs of adjacent lines are aligned.
        let width = lines.iter().map(|(name, _)| name.len()).max().unwrap_or(0);
        text.extend(lines.iter().map(|(name, value)| format!("  {name:width$} = {value}\n")));
        text.extend(maps.iter().map(|(name, value)| format!("  {name} = {value}\n")));
        if *kind == "tenant" && self.addresses.contains_key(&("tenant survival", import_id.clone())) {
            // An import reads these attributes, although the other resource manages them.
            text.push_str(
                "  lifecycle {\n    ignore_changes = [survive, preferred_regions, excluded_streams]\n  }\n",
            );
        }
        text.push_str("}\n");
    }

    fn depends_on(&self) -> Option<(&'static str, String)> {
        let own = &self.resource.import_id;
        let explicit = self.resource.depends_on.iter().filter_map(|key| self.addresses.get(key));
        let mut covered: Vec<&str> = explicit.map(String::as_str).collect();
        // A schema config follows the schemas and configs that it covers, because its mode can forbid creating them.
        for kind in ["schema", "schema config"].into_iter().filter(|_| self.resource.kind == "schema config")
        {
            let following = self.addresses.range((kind, own.clone())..);
            for ((_, id), address) in
                following.take_while(|(key, _)| key.0 == kind && key.1.starts_with(own.as_str()))
            {
                let is_covered = if id == own { kind == "schema" } else { own.ends_with(['/', ':']) };
                covered.extend(is_covered.then_some(address.as_str()));
            }
        }
        (!covered.is_empty()).then(|| ("depends_on", format!("[{}]", covered.join(", "))))
    }

    /// Returns the import ID of a stream in this resource's tenant.
    fn sibling_id(&self, name: &str) -> String {
        format!("{}/{name}", self.resource.import_id.split('/').next().unwrap_or_default())
    }

    /// Returns an expression with the value `text`, if the attribute names another exported resource.
    fn reference(&self, attribute: &str, text: &str) -> Option<String> {
        let (kind, id, target) = match attribute {
            "tenant" | "home_tenant" => ("tenant", text.to_owned(), "name"),
            "organisation" => ("organisation", text.to_owned(), "name"),
            "rate_card" => ("rate card", text.to_owned(), "name"),
            "stream" | "dead_letters" | "dead_letters_of" | "excluded_streams" => {
                ("stream", self.sibling_id(text), "name")
            }
            "principal" | "owners" => {
                ("service account", text.strip_prefix("service:")?.to_owned(), "principal")
            }
            "resource" => {
                let (tenant, rest) = text.split_at(text.find('/')?);
                return Some(format!(
                    "\"${{{}}}{}",
                    self.reference("tenant", tenant)?,
                    &quote_string(rest)[1..]
                ));
            }
            _ => return None,
        };
        Some(format!("{}.{target}", self.addresses.get(&(kind, id))?))
    }

    fn render(&self, name: &str, value: &Value) -> String {
        match (name, value) {
            ("order", _) => quote_string("global"),
            ("text", Value::String(text)) => render_heredoc(text).unwrap_or_else(|| quote_string(text)),
            ("tenants", Value::Array(tenants)) => render_multiline_map(tenants.iter().map(|tenant| {
                let mut fields = tenant.as_object().cloned().unwrap_or_default();
                let key = self.render_inline("tenant", &fields.remove("name").unwrap_or_default());
                let key = if key.starts_with('"') { key } else { format!("({key})") };
                (key, self.render_inline("", &Value::Object(fields)))
            })),
            (_, Value::Object(entries)) if !entries.is_empty() => render_multiline_map(
                entries.iter().map(|(key, value)| (quote_string(key), self.render_inline("", value))),
            ),
            _ => self.render_inline(name, value),
        }
    }

    fn render_inline(&self, name: &str, value: &Value) -> String {
        match value {
            Value::String(text) => self.reference(name, text).unwrap_or_else(|| quote_string(text)),
            // The provider's numbers are signed, and its unlimited retention is -1.
            Value::Number(number) if !number.is_i64() => {
                if name.starts_with("retention_") {
                    "-1".to_owned()
                } else {
                    i64::MAX.to_string()
                }
            }
            Value::Array(items) => {
                format!("[{}]", listed(items.iter().map(|item| self.render_inline(name, item))))
            }
            Value::Object(fields) if !fields.is_empty() => {
                let fields = fields.iter().map(|(key, field)| match name {
                    "labels" => format!("{} = {}", quote_string(key), self.render_inline("", field)),
                    _ => format!("{key} = {}", self.render_inline(key, field)),
                });
                format!("{{ {} }}", listed(fields))
            }
            _ => value.to_string(),
        }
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
    use serde_json::json;

    use super::*;

    #[test]
    fn resources_have_import_blocks_and_refer_to_each_other() {
        let resource = |kind: &'static str, id: &str, attributes: Vec<(&'static str, Value)>| {
            TerraformResource { kind, import_id: id.to_owned(), attributes, depends_on: Vec::new() }
        };
        let tenants = json!([{"name": "default"}, {"name": "shop", "labels": {"tenant": "shop"}}]);
        let earlier = vec![("earlier_versions", json!([null, {"references": [], "text": "x"}]))];
        let depends_on = vec![("schema", "shop/a".to_owned()), ("schema", "shop/absent".to_owned())];
        let stream = vec![
            ("name", json!("orders.v2")),
            ("labels", json!({"a": "1", "team": "${x}"})),
            ("region_retention", json!({"eu": {"retention_ms": u64::MAX}})),
            ("partitions", json!(4)),
        ];
        let resources = [
            resource("stream", "default/orders.v2", stream),
            resource("stream", "default/orders_v2", vec![]),
            resource("queue", "default/orders.v2@mails", vec![("stream", json!("orders.v2"))]),
            resource("tenant", "shop", vec![]),
            resource("service account", "erp", vec![]),
            resource("grant", "a", vec![("resource", json!("shop/${x}*"))]),
            resource(
                "organisation",
                "acme",
                vec![("owners", json!(["service:erp", "user:ada"])), ("tenants", tenants)],
            ),
            resource("schema", "shop/a", vec![]),
            TerraformResource { depends_on, ..resource("schema", "shop/ab", earlier) },
            resource("tenant survival", "default", vec![("excluded_streams", json!(["orders.v2"]))]),
            resource("schema config", "shop/", vec![]),
            resource("schema config", "shop/a", vec![]),
        ];
        let text = to_hcl(&resources);
        let stream = r#"

import {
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
  region_retention = {
    "eu" = { retention_ms = -1 }
  }
}

import {
  to = meridian_stream.orders_v2_2
"#;
        let organisation = r#"
  owners = [meridian_service_account.erp.principal, "user:ada"]
  tenants = {
    "default"                   = {}
    (meridian_tenant.shop.name) = { labels = { "tenant" = "shop" } }
  }
"#;
        for expected in [
            stream,
            organisation,
            "\"orders_v2_mails\" {\n  stream = meridian_stream.orders_v2.name\n",
            r#"resource = "${meridian_tenant.shop.name}/$${x}*""#,
            "[null, { references = [], text = \"x\" }]\n  depends_on       = [meridian_schema.shop_a]\n",
            "excluded_streams = [meridian_stream.orders_v2.name]",
            "depends_on = [meridian_schema.shop_a, meridian_schema.shop_ab, meridian_schema_config.shop_a]",
            "depends_on = [meridian_schema.shop_a]",
        ] {
            assert!(text.contains(expected), "expected {expected} in: {text}");
        }
    }

    #[test]
    fn uses_heredoc_only_if_lossless() {
        assert_eq!(render_heredoc("a = \"$\"\n  b\n").unwrap(), "<<EOT\na = \"$\"\n  b\nEOT");
        for unsuitable_text in ["no end", "a\r\n", "${x}\n", "a\nEOT\nb\n"] {
            assert_eq!(render_heredoc(unsuitable_text), None);
        }
    }

    #[test]
    fn escapes_strings_and_identifiers() {
        assert_eq!(quote_string("a\"b\\c\nd${e}%{f}$g\u{1}ü"), r#""a\"b\\c\nd$${e}%%{f}$g\u0001ü""#);
        assert_eq!([to_hcl_identifier("2024.orders"), to_hcl_identifier("a/b*")], ["_2024_orders", "a_b_"]);
    }
}
