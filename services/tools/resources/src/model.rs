//! Converts between the API's messages and the fields of YAML and Terraform, as `model.txt` describes. Performs no I/O.

use std::convert::Infallible;
use std::sync::LazyLock;

use meridian_sdk::SdkError;
use meridian_wire::{CLIENT_DESCRIPTORS, Message};
use prost_reflect::{
    DescriptorPool, DeserializeOptions, DynamicMessage, EnumDescriptor, FieldDescriptor, Kind,
    MessageDescriptor, SerializeOptions,
};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use serde_json::{Map, Value, json};

use crate::error::Error;
use crate::units::{ByteSizeText, DurationText, sorted_unique};

const MODEL: &str = include_str!("../model.txt");

static DESCRIPTORS: LazyLock<DescriptorPool> =
    LazyLock::new(|| DescriptorPool::decode(CLIENT_DESCRIPTORS).expect("the compiled descriptors are valid"));

/// The rows of the model, except those of output-only fields.
static ROWS: LazyLock<Vec<Row>> = LazyLock::new(|| {
    let (mut rows, mut message) = (Vec::new(), "");
    for line in MODEL.lines() {
        let words: Vec<&str> = line.split_whitespace().take_while(|word| *word != "#").collect();
        match words[..] {
            [first, ..] if first.starts_with('[') => message = first.trim_matches(['[', ']']),
            [field, value, yaml, terraform] => {
                let field = descriptor(message).get_field_by_name(field).expect("the model names a field");
                let (notation, range) = value.split_once(':').unwrap_or((value, ""));
                rows.push(Row { message, field, notation, range, yaml, terraform });
            }
            _ => {}
        }
    }
    rows
});

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ExportFormat {
    Yaml,
    Terraform,
}

struct Row {
    message: &'static str,
    field: FieldDescriptor,
    notation: &'static str,
    range: &'static str,
    yaml: &'static str,
    terraform: &'static str,
}

fn descriptor(name: &str) -> MessageDescriptor {
    DESCRIPTORS.get_message_by_name(&format!("meridian.v1.{name}")).expect("the API has the message")
}

fn descriptor_of<M: Message>() -> MessageDescriptor {
    descriptor(std::any::type_name::<M>().rsplit("::").next().unwrap_or_default())
}

fn serialize_message<M: Message, S: Serializer>(
    message: &M,
    skip_defaults: bool,
    to: S,
) -> Result<S::Ok, S::Error> {
    let options = SerializeOptions::new().use_proto_field_name(true).stringify_64_bit_integers(false);
    DynamicMessage::decode(descriptor_of::<M>(), message.encode_to_vec().as_slice())
        .expect("a message matches its descriptor")
        .serialize_with_options(to, &options.skip_default_fields(skip_defaults))
}

/// A message that is stored with all its fields, under the API's names. Reading ignores the fields of later releases.
#[derive(Clone, Debug, PartialEq)]
pub struct JsonMessage<M>(pub M);

impl<M: Message> Serialize for JsonMessage<M> {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        serialize_message(&self.0, false, to)
    }
}

impl<'de, M: Message + Default> Deserialize<'de> for JsonMessage<M> {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        let options = DeserializeOptions::new().deny_unknown_fields(false);
        let message = DynamicMessage::deserialize_with_options(descriptor_of::<M>(), from, &options)?;
        message.transcode_to::<M>().map(Self).map_err(serde::de::Error::custom)
    }
}

fn rows_of(message: &str) -> Vec<&'static Row> {
    ROWS.iter().filter(|row| row.message == message).collect()
}

fn enum_prefix(values: &EnumDescriptor) -> String {
    values.default_value().name().trim_end_matches("UNSPECIFIED").to_owned()
}

fn text_of(value: &Value) -> String {
    value.as_str().map_or_else(|| value.to_string(), str::to_owned)
}

impl Row {
    /// Returns the type of the field's value, or of each value in its list or map.
    fn item_kind(&self) -> Kind {
        match self.field.kind() {
            Kind::Message(entry) if entry.is_map_entry() => entry.map_entry_value_field().kind(),
            kind => kind,
        }
    }

    /// Converts the field's value, or each value in its list or map. `convert` also gets `.KEY` for a value in a map.
    fn map_items<E>(
        &self,
        value: &Value,
        mut convert: impl FnMut(&str, &Value) -> Result<Value, E>,
    ) -> Result<Value, E> {
        match value {
            Value::Array(items) => items.iter().map(|item| convert("", item)).collect(),
            Value::Object(entries) if self.field.is_map() => entries
                .iter()
                .map(|(key, item)| convert(&format!(".{key}"), item).map(|item| (key.clone(), item)))
                .collect::<Result<Map<String, Value>, E>>()
                .map(Value::Object),
            item => convert("", item),
        }
    }

    /// Parses a number of a spec, and checks its range.
    fn parse_number(&self, text: &str) -> Result<u64, String> {
        let parse = |text: &str| match self.notation {
            "duration" => DurationText::parse_millis(text),
            "size" => ByteSizeText::parse_bytes(text),
            _ => text.parse::<u64>().map_err(|error| error.to_string()),
        };
        let number = parse(text)?;
        match self.range.split_once("..") {
            Some((min, "")) if number < parse(min)? => Err(format!("expected at least {min}, not {text}")),
            Some((min, max)) if !max.is_empty() && !(parse(min)?..=parse(max)?).contains(&number) => {
                Err(format!("expected {min} to {max}, not {text}"))
            }
            _ => Ok(number),
        }
    }

    /// Converts one value of a spec to Protobuf's JSON.
    fn read_item(&self, path: &str, item: &Value) -> Result<Value, Error> {
        Ok(match self.item_kind() {
            _ if self.notation == "regions" => json!({"name": item, "state": "STATE_ACTIVE"}),
            Kind::Message(message) => Value::Object(read_spec(message.name(), &format!("{path}."), item)?),
            Kind::Enum(values) => {
                let name = enum_prefix(&values) + text_of(item).to_uppercase().replace(',', "_").as_str();
                // A spec's own word for the default, as in `survive: none`, is not in the enum.
                Value::from(values.get_value_by_name(&name).unwrap_or_else(|| values.default_value()).name())
            }
            Kind::Uint32 | Kind::Uint64 => Value::from(
                self.parse_number(&text_of(item)).map_err(|fault| Error::invalid_field(path, fault))?,
            ),
            _ => item.clone(),
        })
    }
}

/// Converts a spec to the fields of a message, in Protobuf's JSON.
fn read_spec(message: &str, path_prefix: &str, spec: &Value) -> Result<Map<String, Value>, Error> {
    let mut fields = Map::new();
    for row in rows_of(message) {
        let name = row.yaml.split(['=', '!']).next().unwrap_or_default();
        let value =
            match (row.field.kind(), spec.get(name)) {
                (Kind::Message(inner), _) if name == "." => {
                    let inner = read_spec(inner.name(), path_prefix, spec)?;
                    (!inner.is_empty()).then_some(Value::Object(inner))
                }
                (_, Some(value)) => Some(row.map_items(value, |key, item| {
                    row.read_item(&format!("{path_prefix}{name}{key}"), item)
                })?),
                (_, None) => None,
            };
        fields.extend(value.map(|value| (row.field.name().to_owned(), value)));
    }
    Ok(fields)
}

/// The fields of messages in one format.
#[derive(Debug, Default)]
pub(crate) struct Fields {
    /// Names and values, in the order of the model.
    pub values: Vec<(&'static str, Value)>,
    /// The API's names of the fields that are set, but that the format cannot express.
    pub omitted: Vec<&'static str>,
}

impl Fields {
    pub(crate) fn of<M: Message>(format: ExportFormat, message: &M) -> Self {
        let (descriptor, mut fields) = (descriptor_of::<M>(), Self::default());
        let json = serialize_message(message, true, serde_json::value::Serializer)
            .expect("a message serialises to JSON");
        fields.write(format, descriptor.name(), &json);
        fields
    }

    fn write(&mut self, format: ExportFormat, message: &str, json: &Value) {
        for row in rows_of(message) {
            let column = if format == ExportFormat::Yaml { row.yaml } else { row.terraform };
            let value = match (json.get(row.field.name()), row.field.kind()) {
                (Some(value), _) => value.clone(),
                (None, _) if !column.ends_with('!') => continue,
                (None, Kind::Bool) => json!(false),
                (None, Kind::String) => json!(""),
                (None, _) => json!(0),
            };
            match (column, row.field.kind()) {
                ("*", _) => {}
                (".", Kind::Message(inner)) => self.write(format, inner.name(), &value),
                _ if column.starts_with(['-', '(']) => self.omitted.push(row.field.name()),
                _ => {
                    let Ok(mut value) =
                        row.map_items::<Infallible>(&value, |_, item| Ok(self.write_item(format, row, item)));
                    if let ("set" | "regions", Some(items)) = (row.notation, value.as_array()) {
                        let names = items.iter().filter_map(Value::as_str).map(str::to_owned).collect();
                        value = Value::from(sorted_unique(names));
                    }
                    let is_default =
                        column.split_once('=').is_some_and(|(_, default)| text_of(&value) == default);
                    if !is_default && !value.is_null() {
                        self.values.push((column.split(['=', '!']).next().unwrap_or_default(), value));
                    }
                }
            }
        }
    }

    /// Converts one value of Protobuf's JSON. Returns null to leave it out.
    fn write_item(&mut self, format: ExportFormat, row: &'static Row, item: &Value) -> Value {
        let is_yaml = format == ExportFormat::Yaml;
        match (row.notation, row.item_kind(), item.as_u64()) {
            ("regions", ..) if item["state"] == "STATE_ACTIVE" => item["name"].clone(),
            ("regions", ..) => Value::Null,
            ("duration", _, Some(millis)) if is_yaml => Value::from(DurationText::from_millis(millis).0),
            ("size", _, Some(bytes)) if is_yaml => Value::from(ByteSizeText::from_bytes(bytes).0),
            (_, Kind::Message(message), _) => {
                let mut inner = Self::default();
                inner.write(format, message.name(), item);
                self.omitted.extend(inner.omitted);
                Value::Object(
                    inner.values.into_iter().map(|(name, value)| (name.to_owned(), value)).collect(),
                )
            }
            // Only a later release has a name for this value.
            (_, Kind::Enum(_), Some(_)) => {
                self.omitted.push(row.field.name());
                Value::Null
            }
            (notation, Kind::Enum(values), None) => {
                let name = text_of(item).replacen(enum_prefix(&values).as_str(), "", 1);
                Value::from(match notation {
                    "upper" if is_yaml => name,
                    "commas" => name.to_lowercase().replace('_', ","),
                    _ => name.to_lowercase(),
                })
            }
            _ => item.clone(),
        }
    }
}

/// Returns `base` with the fields of a message added, in canonical form.
pub(crate) fn to_spec<S: Serialize + DeserializeOwned>(base: S, message: &impl Message) -> Result<S, Error> {
    let mut spec = json!(base);
    for (name, value) in Fields::of(ExportFormat::Yaml, message).values {
        spec[name] = value;
    }
    serde_json::from_value(spec).map_err(|error| Error::Client(SdkError::Protocol(error.to_string())))
}

/// Validates the fields of a spec that belong to message `M`, and converts them. `path_prefix` locates them in errors.
pub(crate) fn to_message<M: Message + Default>(path_prefix: &str, spec: &impl Serialize) -> Result<M, Error> {
    let descriptor = descriptor_of::<M>();
    let fields = Value::Object(read_spec(descriptor.name(), path_prefix, &json!(spec))?);
    let message = DynamicMessage::deserialize(descriptor, fields)
        .map_err(|error| Error::InvalidSpec(format!("invalid spec: {error}")))?;
    Ok(message.transcode_to().expect("a message matches its descriptor"))
}

#[cfg(test)]
#[path = "model_tests.rs"]
mod tests;
