//! Describes the keys of `node.toml`, using the doc comments, types and defaults in the schema of `NodeConfig`.

use meridian_node::config::NodeConfig;
use schemars::generate::SchemaSettings;
use serde_json::Value;

/// A TOML table in `node.toml`.
#[derive(Debug)]
pub struct Section {
    /// Table header, such as `[limits]` or `[[cluster.nodes]]`.
    pub header: String,
    pub what: String,
    pub keys: Vec<Key>,
    /// Type of the values, if the table accepts user-defined keys.
    pub any_key: Option<String>,
}

/// A configuration key.
#[derive(Debug)]
pub struct Key {
    pub name: String,
    /// Human-readable type, such as `number` or `duration`.
    pub kind: String,
    /// Behaviour if the key is not set.
    pub unset: Unset,
    /// Example value in TOML syntax.
    pub example: Option<String>,
    pub what: String,
}

/// The behaviour of a key that is not set.
#[derive(Debug, PartialEq, Eq)]
pub enum Unset {
    /// The file is rejected without the key.
    Refused,
    /// The key is optional and has no default.
    Nothing,
    /// The default value, in TOML syntax.
    Value(String),
    /// The default depends on the machine and is described in words.
    Words(String),
}

/// Returns all tables in definition order.
pub fn sections() -> Vec<Section> {
    let schema = |settings: SchemaSettings| {
        let settings = settings.with(|settings| settings.inline_subschemas = true);
        settings.into_generator().into_root_schema_for::<NodeConfig>().to_value()
    };
    let read = schema(SchemaSettings::default().for_deserialize());
    let written = schema(SchemaSettings::default().for_serialize());
    let mut sections = Vec::new();
    for name in names(&read, &written) {
        let (read, written) = (&read["properties"][name], &written["properties"][name]);
        add(format!("[{name}]"), name, [read, written], description(read), &mut sections);
    }
    sections
}

/// Returns the property names in definition order. The schema sorts properties by name; only the `required` list of the
/// serialisation schema keeps the original order.
fn names<'a>(read: &'a Value, written: &'a Value) -> Vec<&'a str> {
    let always = written["required"].as_array().into_iter().flatten().filter_map(Value::as_str);
    let mut names: Vec<&str> = always.collect();
    let all = read["properties"].as_object().into_iter().flatten().map(|(name, _)| name.as_str());
    let rest: Vec<&str> = all.filter(|name| !names.contains(name)).collect();
    names.extend(rest);
    names
}

fn add(header: String, path: &str, [read, written]: [&Value; 2], what: String, all: &mut Vec<Section>) {
    let required = |name: &str| {
        read["required"].as_array().into_iter().flatten().any(|required| required.as_str() == Some(name))
    };
    let any = &read["additionalProperties"];
    let mut section = Section { header, what, keys: Vec::new(), any_key: any.is_object().then(|| kind(any)) };
    let mut lists = Vec::new();
    for name in names(read, written) {
        let (read, written) = (&read["properties"][name], &written["properties"][name]);
        if read["items"]["properties"].is_object() {
            lists.push((format!("{path}.{name}"), [&read["items"], &written["items"]], description(read)));
        } else {
            section.keys.push(key(name, read, required(name)));
        }
    }
    all.push(section);
    for (path, items, what) in lists {
        add(format!("[[{path}]]"), &path, items, what, all);
    }
}

fn key(name: &str, schema: &Value, is_required: bool) -> Key {
    let kind = kind(schema);
    let unset = match (&schema["x-default"], &schema["default"]) {
        (Value::String(words), _) => Unset::Words(words.clone()),
        (_, Value::Null) if is_required => Unset::Refused,
        // A value equal to its type's default is omitted from the schema, as it is from a serialised file.
        (_, Value::Null) if schema["type"] == "boolean" => Unset::Value("false".to_owned()),
        (_, Value::Null) => Unset::Nothing,
        // Strings, numbers and booleans have the same syntax in TOML and JSON.
        (_, value) => Unset::Value(value.to_string()),
    };
    let example = schema["examples"].get(0).map(Value::to_string);
    Key { name: name.to_owned(), kind, unset, example, what: description(schema) }
}

fn kind(schema: &Value) -> String {
    // An optional enum is `anyOf` the enum and null.
    if let Some(choice) = schema["anyOf"].get(0) {
        return kind(choice);
    }
    if let Some(variants) = schema["oneOf"].as_array() {
        let names: Vec<String> = variants.iter().map(|variant| format!("`{}`", variant["const"])).collect();
        return names.join(" or ");
    }
    // An optional value has two types: its own and null.
    let kind = schema["type"].get(0).unwrap_or(&schema["type"]);
    match (schema["format"].as_str(), kind.as_str()) {
        (Some(unit @ ("size" | "duration")), _) => unit.to_owned(),
        (_, Some("boolean")) => "true or false".to_owned(),
        (_, Some("integer")) => "number".to_owned(),
        (_, Some("string")) => "text".to_owned(),
        (_, Some("array")) => format!("list of {}", self::kind(&schema["items"])),
        (_, Some("object")) => format!("table of {}", self::kind(&schema["additionalProperties"])),
        (_, other) => other.unwrap_or("?").to_owned(),
    }
}

/// Returns the schema's doc comment as a single line.
fn description(schema: &Value) -> String {
    let text = schema["description"].as_str().unwrap_or_default();
    text.split_whitespace().collect::<Vec<_>>().join(" ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_key_says_what_it_does_and_of_which_type_it_is() {
        for section in sections() {
            assert!(!section.what.is_empty(), "{} has no doc comment", section.header);
            for key in section.keys {
                let name = format!("{} {}", section.header, key.name);
                assert!(!key.what.is_empty(), "{name} has no doc comment");
                assert!(!key.kind.contains('?'), "{name} is of a type that the manual has no word for");
            }
        }
    }

    #[test]
    fn keys_come_with_their_defaults_in_the_order_of_their_definition() {
        let sections = sections();
        let section = |header: &str| sections.iter().find(|section| section.header == header).unwrap();
        let headers: Vec<&str> = sections.iter().map(|section| section.header.as_str()).take(4).collect();
        assert_eq!(headers, ["[node]", "[cluster]", "[[cluster.regions]]", "[[cluster.nodes]]"]);
        let names: Vec<&str> = section("[placement]").keys.iter().map(|key| key.name.as_str()).collect();
        assert_eq!(names[..3], ["heartbeat", "election_min", "election_max"]);
        let key = |header: &str, name: &str| {
            let key = section(header).keys.iter().find(|key| key.name == name).unwrap();
            (key.kind.clone(), format!("{:?}", key.unset))
        };
        let of = |kind: &str, unset: Unset| (kind.to_owned(), format!("{unset:?}"));
        let value = |text: &str| Unset::Value(text.to_owned());
        assert_eq!(key("[node]", "id"), of("number", Unset::Refused));
        assert_eq!(key("[node]", "advertise_peer"), of("text", Unset::Nothing));
        assert_eq!(key("[limits]", "tail_bytes"), of("size", value("\"32MiB\"")));
        assert_eq!(key("[raft]", "heartbeat"), of("duration", value("\"500ms\"")));
        assert_eq!(key("[listen]", "insecure_non_loopback"), of("true or false", value("false")));
        assert_eq!(key("[log]", "format"), of("`\"text\"` or `\"json\"`", value("\"text\"")));
        assert_eq!(section("[wan]").any_key.as_deref(), Some("duration"));
    }
}
