//! Reads a schema from a file or standard input, and infers its format.

use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

use meridian_schema::{Format, MAX_SCHEMA_BYTES, Schema};
use meridian_sdk::v1;
use meridian_terminal::exit::CommandFailure;
use meridian_terminal::human;
use serde_json::Value;

use crate::registry::parse_definition;
use crate::values::{SchemaFormat, parse_reference};

/// Read limit for a file. A schema of the maximum size can be four times as large in UTF-16 with CRLF.
const MAX_SCHEMA_FILE_BYTES: u64 = 4 * MAX_SCHEMA_BYTES as u64;

/// The values of `type` that only Avro has.
const AVRO_TYPES: [&str; 10] =
    ["record", "error", "enum", "fixed", "map", "int", "long", "float", "double", "bytes"];
/// A file is expected to have at least one of these keywords if it is a JSON Schema.
const JSON_SCHEMA_KEYWORDS: [&str; 11] =
    ["type", "properties", "$id", "$ref", "$defs", "definitions", "oneOf", "anyOf", "allOf", "enum", "const"];

/// Keywords that identify a schema of type `string` or `array` as JSON Schema, since Avro has those types too.
const JSON_SCHEMA_CONSTRAINT_KEYWORDS: [&str; 10] = [
    "$id",
    "enum",
    "const",
    "pattern",
    "format",
    "minLength",
    "maxLength",
    "minItems",
    "maxItems",
    "uniqueItems",
];

/// Options that describe a schema file.
#[derive(Debug, clap::Args)]
pub struct SchemaFileArgs {
    /// Format of the file: avro, protobuf or json (JSON Schema). Default: inferred from the file's extension and content.
    #[arg(long, visible_alias = "type", value_enum, ignore_case = true, hide_possible_values = true)]
    pub format: Option<SchemaFormat>,
    /// A registered schema that this schema uses. NAME is the Avro type name, the Protobuf import path or the `$ref` URL.
    /// The version defaults to the latest. Can be repeated.
    #[arg(long, value_name = "NAME=SUBJECT[@VERSION]", value_parser = parse_reference)]
    pub reference: Vec<v1::SchemaReference>,
}

/// A schema that was read from a file, and may be invalid.
pub struct SchemaFile {
    /// The file's name, or `stdin`, for messages.
    pub name: String,
    pub definition: v1::SchemaDefinition,
    /// The command-line option for passing the schemas that this one references.
    pub dependency_flag_name: &'static str,
}

impl SchemaFile {
    /// Reads a file, or standard input for `-`.
    pub fn read(path: &Path, args: &SchemaFileArgs) -> Result<Self, CommandFailure> {
        let (name, text) = (file_display_name(path), read_text_file_or_stdin(path)?);
        let format = match args.format {
            Some(format) => format,
            None => infer_format(path, &text)
                .map_err(|reason| CommandFailure::bad_input(format!("{name}: {reason}")))?,
        };
        let references = args.reference.clone();
        let definition =
            v1::SchemaDefinition { format: format.to_api(), text, references, ..Default::default() };
        Ok(Self { name, definition, dependency_flag_name: "--reference NAME=SUBJECT" })
    }

    /// Reads the file of a command whose arguments are a subject and a file. Validates the schema, which is possible
    /// without a cluster only if it has no references.
    pub fn read_for_subject(
        subject: &str,
        path: &Path,
        args: &SchemaFileArgs,
    ) -> Result<Self, CommandFailure> {
        let file = Self::read(path, args).map_err(|mut failure| {
            if path != Path::new("-") && !path.exists() && Path::new(subject).is_file() {
                failure.message += "; put the subject before the file";
            }
            failure
        })?;
        if file.definition.references.is_empty() {
            file.parse(&[])?;
        }
        Ok(file)
    }

    pub fn parse(&self, dependencies: &[v1::SchemaDependency]) -> Result<Schema, CommandFailure> {
        parse_definition(&self.definition, dependencies).map_err(|reason| {
            let format = Format::from(SchemaFormat::of(&self.definition));
            let mut message = format!("{} (read as {format}): {reason}", self.name);
            if reason.contains("add a reference") {
                message +=
                    &format!("\npass each schema that this one uses with {}", self.dependency_flag_name);
            }
            CommandFailure::bad_input(message)
        })
    }
}

fn file_display_name(path: &Path) -> String {
    if path == Path::new("-") {
        "stdin".to_owned()
    } else {
        human::escape_control_chars(&path.to_string_lossy())
    }
}

/// Reads UTF-8 or UTF-16 text from a file, or from standard input for `-`.
pub fn read_text_file_or_stdin(path: &Path) -> Result<String, CommandFailure> {
    let text = if path == Path::new("-") {
        read_schema_text(io::stdin())
    } else {
        File::open(path).and_then(read_schema_text)
    };
    text.map_err(|error| {
        CommandFailure::bad_input(format!("cannot read {}: {error}", file_display_name(path)))
    })
}

fn read_schema_text(reader: impl Read) -> io::Result<String> {
    let too_large = || {
        io::Error::other(format!(
            "the schema is larger than the limit of {}; split it into schemas that reference each other",
            human::format_bytes(MAX_SCHEMA_BYTES as u64)
        ))
    };
    let mut bytes = Vec::new();
    if reader.take(MAX_SCHEMA_FILE_BYTES + 1).read_to_end(&mut bytes)? as u64 > MAX_SCHEMA_FILE_BYTES {
        return Err(too_large());
    }
    // Convert line endings, so that a checkout on Windows registers the same text.
    let text = meridian_files::decode_utf8_or_utf16(&bytes)?.replace("\r\n", "\n").replace('\r', "\n");
    match text.len() {
        length if length > MAX_SCHEMA_BYTES => Err(too_large()),
        _ if text.trim().is_empty() => Err(io::Error::other("it is empty")),
        _ => Ok(text),
    }
}

fn infer_format(path: &Path, text: &str) -> Result<SchemaFormat, String> {
    let extension = path.extension().unwrap_or_default().to_string_lossy().to_lowercase();
    match extension.as_str() {
        "avsc" | "avro" => return Ok(SchemaFormat::Avro),
        "proto" => return Ok(SchemaFormat::Protobuf),
        "avdl" => {
            return Err("Avro IDL is not supported; convert it with `avro-tools idl2schemata`".to_owned());
        }
        "yaml" | "yml" => return Err("YAML is not supported; convert the schema to JSON".to_owned()),
        "json" => {}
        _ if text.trim_start().starts_with(['{', '[', '"']) => {}
        _ => return Ok(SchemaFormat::Protobuf),
    }
    let json: Value = serde_json::from_str(text).map_err(|error| match error.to_string() {
        reason if reason.starts_with("recursion limit") => {
            "the schema is nested too deeply; define nested parts separately, and refer to them".to_owned()
        }
        reason => format!("invalid JSON: {reason}"),
    })?;
    if json["schema"].is_string() && json["type"].is_null() {
        return Err(
            "this is a registry request or response, not a schema; extract the schema with `jq -r .schema`"
                .to_owned(),
        );
    }
    infer_json_format(&json).ok_or_else(|| {
        "cannot tell whether this is an Avro schema or a JSON Schema; add --format avro or --format json"
            .to_owned()
    })
}

/// Returns `None` if the JSON could be a schema of either format, or looks like neither.
fn infer_json_format(json: &Value) -> Option<SchemaFormat> {
    let object = match json {
        Value::String(_) => return Some(SchemaFormat::Avro),
        Value::Array(branches)
            if branches.iter().all(|branch| branch.is_string() || branch["type"].is_string()) =>
        {
            return Some(SchemaFormat::Avro);
        }
        Value::Object(object) => object,
        _ => return None,
    };
    let is_avro_attribute = |key: &String| {
        key == "fields" || key == "logicalType" || key.starts_with("avro.") || key.starts_with("connect.")
    };
    let has_any = |keywords: &[&str]| keywords.iter().any(|keyword| object.contains_key(*keyword));
    match json["type"].as_str() {
        _ if object.contains_key("$schema") => Some(SchemaFormat::Json),
        Some("object" | "integer" | "number") => Some(SchemaFormat::Json),
        Some(name) if AVRO_TYPES.contains(&name) || object.keys().any(is_avro_attribute) => {
            Some(SchemaFormat::Avro)
        }
        Some("string" | "array")
            if has_any(&JSON_SCHEMA_CONSTRAINT_KEYWORDS) && !json["items"].is_string() =>
        {
            Some(SchemaFormat::Json)
        }
        Some("array") if json["items"].is_string() || json["items"].is_object() => {
            infer_json_format(&json["items"])
        }
        Some("string" | "boolean" | "null" | "array") => None,
        _ => has_any(&JSON_SCHEMA_KEYWORDS).then_some(SchemaFormat::Json),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn infers_format_from_extension_or_content() {
        use SchemaFormat::{Avro, Json, Protobuf};
        for (name, text, format) in [
            ("a.AVSC", r#"{"type":"string"}"#, Avro),
            ("a.json", r#"{"type":"record","name":"A","fields":[]}"#, Avro),
            ("a.json", r#"{"type":"recrod","name":"A","fields":[]}"#, Avro),
            ("-", r#" ["null","string"]"#, Avro),
            ("-", r#""long""#, Avro),
            ("-", r#"{"type":"array","items":"string"}"#, Avro),
            ("-", r#"{"type":"string","logicalType":"uuid"}"#, Avro),
            ("a.json", r#"{"type":"object","connect.version":1}"#, Json),
            ("-", r#"{"type":"array","items":{"type":"integer"}}"#, Json),
            ("-", r#"{"$schema":"http://json-schema.org/draft-07/schema#","type":"string"}"#, Json),
            ("-", r#"{"type":"string","pattern":"^a"}"#, Json),
            ("a.txt", r#"{"oneOf":[]}"#, Json),
            ("-", "// Orders\nsyntax = \"proto3\";", Protobuf),
        ] {
            assert_eq!(infer_format(Path::new(name), text), Ok(format), "{text}");
        }
    }

    /// Any JSON object is a valid JSON Schema, so a wrong guess would register a schema that accepts everything.
    #[test]
    fn does_not_guess_the_format() {
        for (name, text, advice) in [
            ("key.json", r#"{"type":"string"}"#, "--format"),
            ("event.json", r#"{"id":17}"#, "--format"),
            ("events.json", r#"[{"id":17}]"#, "--format"),
            ("body.json", r#"{"schema":"\"long\""}"#, "jq -r .schema"),
            ("a.json", "{\n\"type\":}", "line 2"),
            ("a.json", "[".repeat(1000).as_str(), "nested too deeply"),
            ("a.avdl", "protocol A {}", "idl2schemata"),
        ] {
            let message = infer_format(Path::new(name), text).unwrap_err();
            assert!(message.contains(advice), "{text}: {message}");
        }
    }

    #[test]
    fn names_the_option_for_a_missing_dependency() {
        for (format, text) in [
            (SchemaFormat::Avro, r#"["null","Money"]"#),
            (SchemaFormat::Protobuf, r#"syntax = "proto3"; import "money.proto";"#),
            (SchemaFormat::Json, r#"{"$ref":"money.json"}"#),
        ] {
            let definition =
                v1::SchemaDefinition { format: format.to_api(), text: text.into(), ..Default::default() };
            let file = SchemaFile { name: "a".into(), definition, dependency_flag_name: "--option" };
            let message = file.parse(&[]).map(drop).unwrap_err().message;
            assert!(message.ends_with("with --option"), "{message}");
        }
    }

    #[test]
    fn reads_files_saved_on_windows() {
        let text = "\u{feff}// Größe\r\nmessage A {}\r\n";
        let utf16: Vec<u8> = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
        for bytes in [text.as_bytes(), &utf16[..], &utf16[2..]] {
            assert_eq!(read_schema_text(bytes).unwrap(), "// Größe\nmessage A {}\n");
        }
    }

    #[test]
    fn rejects_empty_and_endless_input() {
        assert!(read_schema_text(&b" \n"[..]).unwrap_err().to_string().contains("empty"));
        assert!(
            read_schema_text(io::repeat(b'a')).unwrap_err().to_string().contains("larger than the limit")
        );
    }
}
