//! Describes the keys of `node.toml`, using the doc comments, types and defaults in the schema of `NodeConfig`.

use meridian_node::config::NodeConfig;
use schemars::generate::SchemaSettings;
use serde_json::Value;

/// A TOML table in `node.toml`.
#[derive(Debug)]
pub struct ConfigSection {
    /// Table header, such as `[limits]` or `[[cluster.nodes]]`.
    pub header: String,
    pub description: String,
    pub keys: Vec<ConfigKey>,
    /// Type of the values, if the table accepts user-defined keys.
    pub user_defined_value_type: Option<String>,
}

/// A configuration key.
#[derive(Debug)]
pub struct ConfigKey {
    pub name: String,
    /// Human-readable type, such as `number` or `duration`.
    pub type_name: String,
    /// Behaviour if the key is not set.
    pub default: KeyDefault,
    /// Example value in TOML syntax.
    pub example: Option<String>,
    pub description: String,
}

/// The behaviour of a key that is not set.
#[derive(Debug, PartialEq, Eq)]
pub enum KeyDefault {
    /// The key must be set, or `node.toml` is rejected.
    Required,
    /// The key is optional and has no default.
    Unset,
    /// The default value, in TOML syntax.
    Value(String),
    /// The default depends on the machine and is described in words.
    MachineDependent(String),
}

/// Returns all tables of `node.toml`, in the order in which `NodeConfig` declares them.
pub fn config_sections() -> Vec<ConfigSection> {
    let generate_schema = |settings: SchemaSettings| {
        let settings = settings.with(|settings| settings.inline_subschemas = true);
        settings.into_generator().into_root_schema_for::<NodeConfig>().to_value()
    };
    let deserialize_schema = generate_schema(SchemaSettings::default().for_deserialize());
    let ser_schema = generate_schema(SchemaSettings::default().for_serialize());
    let mut sections = Vec::new();
    for name in ordered_property_names(&deserialize_schema, &ser_schema) {
        let (deserialize_schema, ser_schema) =
            (&deserialize_schema["properties"][name], &ser_schema["properties"][name]);
        add_config_section(
            format!("[{name}]"),
            name,
            [deserialize_schema, ser_schema],
            single_line_description(deserialize_schema),
            &mut sections,
        );
    }
    sections
}

/// Returns the property names in definition order. The schema sorts properties by name; only the `required` list of the
/// serialisation schema keeps the original order.
fn ordered_property_names<'a>(de_schema: &'a Value, ser_schema: &'a Value) -> Vec<&'a str> {
    let ordered_names = ser_schema["required"].as_array().into_iter().flatten().filter_map(Value::as_str);
    let mut names: Vec<&str> = ordered_names.collect();
    let properties = de_schema["properties"].as_object().into_iter().flatten().map(|(name, _)| name.as_str());
    let remaining_names: Vec<&str> = properties.filter(|name| !names.contains(name)).collect();
    names.extend(remaining_names);
    names
}

fn add_config_section(
    header: String,
    path: &str,
    [de_schema, ser_schema]: [&Value; 2],
    summary: String,
    sections: &mut Vec<ConfigSection>,
) {
    let is_required = |name: &str| {
        de_schema["required"]
            .as_array()
            .into_iter()
            .flatten()
            .any(|required_name| required_name.as_str() == Some(name))
    };
    let map_value_schema = &de_schema["additionalProperties"];
    let mut section = ConfigSection {
        header,
        description: summary,
        keys: Vec::new(),
        user_defined_value_type: map_value_schema.is_object().then(|| config_type_name(map_value_schema)),
    };
    let mut table_arrays = Vec::new();
    for name in ordered_property_names(de_schema, ser_schema) {
        let (de_schema, ser_schema) = (&de_schema["properties"][name], &ser_schema["properties"][name]);
        if de_schema["items"]["properties"].is_object() {
            table_arrays.push((
                format!("{path}.{name}"),
                [&de_schema["items"], &ser_schema["items"]],
                single_line_description(de_schema),
            ));
        } else {
            section.keys.push(config_key_from_schema(name, de_schema, is_required(name)));
        }
    }
    sections.push(section);
    for (path, items, summary) in table_arrays {
        add_config_section(format!("[[{path}]]"), &path, items, summary, sections);
    }
}

fn config_key_from_schema(name: &str, schema: &Value, is_required: bool) -> ConfigKey {
    let type_label = config_type_name(schema);
    let default = match (&schema["x-default"], &schema["default"]) {
        (Value::String(text), _) => KeyDefault::MachineDependent(text.clone()),
        (_, Value::Null) if is_required => KeyDefault::Required,
        // The schema omits a default that equals the type's `Default`, so a boolean without one defaults to `false`.
        (_, Value::Null) if schema["type"] == "boolean" => KeyDefault::Value("false".to_owned()),
        (_, Value::Null) => KeyDefault::Unset,
        // Strings, numbers and booleans have the same syntax in TOML and JSON.
        (_, value) => KeyDefault::Value(value.to_string()),
    };
    let example = schema["examples"].get(0).map(Value::to_string);
    ConfigKey {
        name: name.to_owned(),
        type_name: type_label,
        default,
        example,
        description: single_line_description(schema),
    }
}

fn config_type_name(schema: &Value) -> String {
    // The JSON schema of an optional enum is `anyOf: [enum, null]`, so describe the first choice.
    if let Some(choice) = schema["anyOf"].get(0) {
        return config_type_name(choice);
    }
    if let Some(variants) = schema["oneOf"].as_array() {
        let names: Vec<String> = variants.iter().map(|variant| format!("`{}`", variant["const"])).collect();
        return names.join(" or ");
    }
    // The JSON schema of an optional value has `type: [T, null]`, so take the first element, `T`.
    let json_type = schema["type"].get(0).unwrap_or(&schema["type"]);
    match (schema["format"].as_str(), json_type.as_str()) {
        (Some(unit @ ("size" | "duration")), _) => unit.to_owned(),
        (_, Some("boolean")) => "true or false".to_owned(),
        (_, Some("integer")) => "number".to_owned(),
        (_, Some("string")) => "text".to_owned(),
        (_, Some("array")) => format!("list of {}", self::config_type_name(&schema["items"])),
        (_, Some("object")) => {
            format!("table of {}", self::config_type_name(&schema["additionalProperties"]))
        }
        (_, other) => other.unwrap_or("?").to_owned(),
    }
}

/// Returns the schema's doc comment as a single line.
fn single_line_description(schema: &Value) -> String {
    let text = schema["description"].as_str().unwrap_or_default();
    text.split_whitespace().collect::<Vec<_>>().join(" ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_key_has_description_and_type() {
        for section in config_sections() {
            assert!(!section.description.is_empty(), "{} has no doc comment", section.header);
            for key in section.keys {
                let name = format!("{} {}", section.header, key.name);
                assert!(!key.description.is_empty(), "{name} has no doc comment");
                assert!(!key.type_name.contains('?'), "{name} is of a type that the manual has no word for");
            }
        }
    }

    #[test]
    fn lists_keys_in_definition_order_with_defaults() {
        let sections = config_sections();
        let find_section = |header: &str| sections.iter().find(|section| section.header == header).unwrap();
        let headers: Vec<&str> = sections.iter().map(|section| section.header.as_str()).take(4).collect();
        assert_eq!(headers, ["[node]", "[cluster]", "[[cluster.regions]]", "[[cluster.nodes]]"]);
        let names: Vec<&str> = find_section("[placement]").keys.iter().map(|key| key.name.as_str()).collect();
        assert_eq!(names[..3], ["heartbeat", "election_min", "election_max"]);
        let type_and_default_of = |header: &str, name: &str| {
            let key = find_section(header).keys.iter().find(|key| key.name == name).unwrap();
            (key.type_name.clone(), format!("{:?}", key.default))
        };
        let format_expected = |kind: &str, default: KeyDefault| (kind.to_owned(), format!("{default:?}"));
        let default_value = |text: &str| KeyDefault::Value(text.to_owned());
        assert_eq!(type_and_default_of("[node]", "id"), format_expected("number", KeyDefault::Required));
        assert_eq!(
            type_and_default_of("[node]", "advertise_peer"),
            format_expected("text", KeyDefault::Unset)
        );
        assert_eq!(
            type_and_default_of("[limits]", "tail_bytes"),
            format_expected("size", default_value("\"32MiB\""))
        );
        assert_eq!(
            type_and_default_of("[raft]", "heartbeat"),
            format_expected("duration", default_value("\"500ms\""))
        );
        assert_eq!(
            type_and_default_of("[listen]", "insecure_non_loopback"),
            format_expected("true or false", default_value("false"))
        );
        assert_eq!(
            type_and_default_of("[log]", "format"),
            format_expected("`\"text\"` or `\"json\"`", default_value("\"text\""))
        );
        assert_eq!(find_section("[wan]").user_defined_value_type.as_deref(), Some("duration"));
    }
}
