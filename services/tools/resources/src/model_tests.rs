//! Checks the model against the API's messages and the YAML specs.

use meridian_sdk::v1;

use super::*;
use crate::{Contract, GroupSpec, Quota, SchemaSpec, ServiceAccountSpec, StreamSpec, TenantSpec};

#[test]
fn model_describes_every_field_once() {
    for section in MODEL.split("\n[").skip(1) {
        let (header, lines) = section.trim().split_once('\n').unwrap();
        let message = descriptor(header.split_once(']').unwrap().0);
        let mut described: Vec<&str> = Vec::new();
        for line in lines.lines() {
            let words: Vec<&str> = line.split_whitespace().take_while(|word| *word != "#").collect();
            assert_eq!(words.len(), if words[1] == "output" { 2 } else { 4 }, "{line}");
            let needs_reason = words[1] == "output" || words.iter().any(|word| word.starts_with(['-', '(']));
            assert!(!needs_reason || line.contains('#') || header.contains('#'), "add the reason to: {line}");
            described.extend(words[0].split(','));
        }
        described.sort_unstable();
        let actual = sorted_unique(message.fields().map(|field| field.name().to_owned()).collect());
        assert_eq!(described, actual, "update [{}] in model.txt", message.name());
    }
    for row in ROWS.iter().filter(|row| row.notation != "regions" && row.terraform != "*") {
        assert!(["plain", "upper", "commas", "duration", "size", "set"].contains(&row.notation));
        if let Kind::Message(inner) = row.item_kind() {
            assert!(!rows_of(inner.name()).is_empty(), "add [{}] to model.txt", inner.name());
        }
    }
}

#[test]
fn provider_has_the_current_model() {
    let copy = include_str!("../../../../terraform/provider/internal/provider/model.txt");
    assert!(copy == MODEL, "run `go generate ./...` in terraform/provider");
}

/// Returns a message in which every field that YAML expresses is set. `variant` selects the values of enums.
fn full_message(message: &str, variant: usize) -> Value {
    let mut fields = Map::new();
    for row in rows_of(message).into_iter().filter(|row| !["-", "*"].contains(&row.yaml)) {
        let item = match row.item_kind() {
            _ if row.notation == "regions" => json!({"name": "eu", "state": "STATE_ACTIVE"}),
            Kind::Message(inner) => full_message(inner.name(), variant),
            Kind::Enum(values) => {
                let default =
                    row.yaml.split_once('=').map_or("?".to_owned(), |(_, text)| text.to_uppercase());
                let names = values.values().skip(1).map(|value| value.name().to_owned());
                let names: Vec<String> = names.filter(|name| !name.ends_with(default.as_str())).collect();
                Value::from(names[variant % names.len()].as_str())
            }
            Kind::Bool => json!(true),
            Kind::String => Value::from(row.field.name()),
            _ if row.notation == "duration" => Value::from(60_000 + row.field.number()),
            _ => Value::from(100 + row.field.number()),
        };
        let item = if row.field.is_map() { json!({"eu": item}) } else { item };
        fields.insert(row.field.name().to_owned(), if row.field.is_list() { json!([item]) } else { item });
    }
    Value::Object(fields)
}

#[test]
fn specs_have_every_field_and_enum_value() {
    fn check<M, S>()
    where
        M: Message + Default + PartialEq + std::fmt::Debug,
        S: Serialize + DeserializeOwned + Default,
    {
        for variant in 0..16 {
            let json = full_message(descriptor_of::<M>().name(), variant);
            let message: M =
                DynamicMessage::deserialize(descriptor_of::<M>(), json).unwrap().transcode_to().unwrap();
            let spec = to_spec(S::default(), &message).unwrap();
            assert_eq!(to_message::<M>("", &spec).unwrap(), message);
        }
    }
    check::<v1::Tenant, TenantSpec>();
    check::<v1::Quota, Quota>();
    check::<v1::Stream, StreamSpec>();
    check::<v1::StreamContract, Contract>();
    check::<v1::Group, GroupSpec>();
    check::<v1::SchemaVersion, SchemaSpec>();
    check::<v1::SchemaDefinition, crate::EarlierSchema>();
    check::<v1::SchemaSettings, SchemaSpec>();
    check::<v1::ServiceAccount, ServiceAccountSpec>();
}

#[test]
fn inexpressible_fields_and_unknown_values_are_reported() {
    let settings =
        v1::SchemaSettings { compatibility: 99, mode: v1::SchemaMode::ReadOnly.into(), ..Default::default() };
    assert_eq!(Fields::of(ExportFormat::Yaml, &settings).omitted, ["compatibility", "mode"]);
    assert_eq!(Fields::of(ExportFormat::Terraform, &settings).values, [("mode", json!("read_only"))]);
}
