//! Checks that the protobuf schema stays compatible with the clients, peers and stored commands of earlier builds.
//!
//! Nothing in the golden descriptor set may be removed or changed. Record additions with `MERIDIAN_BLESS=1 cargo test
//! -p meridian-wire --test compatibility`, which never removes anything.

use std::collections::BTreeSet;
use std::path::PathBuf;

use meridian_wire::PROTO_DESCRIPTORS;
use prost::Message as _;
use prost_types::field_descriptor_proto::{Label, Type};
use prost_types::{
    DescriptorProto, EnumDescriptorProto, FieldDescriptorProto, FileDescriptorSet, MethodDescriptorProto,
};

/// Returns one line for each schema property that an old reader or writer relies on. Any breaking change removes a
/// line.
fn schema_properties(descriptor_set: &FileDescriptorSet) -> BTreeSet<String> {
    let mut properties = BTreeSet::new();
    for file in &descriptor_set.file {
        for message in &file.message_type {
            add_message_properties(file.package(), message, &mut properties);
        }
        for enum_type in &file.enum_type {
            add_enum_properties(file.package(), enum_type, &mut properties);
        }
        for service in &file.service {
            let name = format!("{}.{}", file.package(), service.name());
            properties.insert(format!("service {name}"));
            properties.extend(service.method.iter().map(|method| describe_method(&name, method)));
        }
    }
    properties
}

fn add_message_properties(scope: &str, message: &DescriptorProto, properties: &mut BTreeSet<String>) {
    let name = format!("{scope}.{}", message.name());
    properties.insert(format!("message {name}"));
    properties.extend(message.field.iter().map(|field| describe_field(&name, message, field)));
    for range in &message.reserved_range {
        properties.insert(format!("reserved {name} {} to {}", range.start(), range.end() - 1));
    }
    properties.extend(message.reserved_name.iter().map(|reserved| format!("reserved {name} {reserved}")));
    for nested in &message.nested_type {
        add_message_properties(&name, nested, properties);
    }
    for nested in &message.enum_type {
        add_enum_properties(&name, nested, properties);
    }
}

fn describe_field(scope: &str, message: &DescriptorProto, field: &FieldDescriptorProto) -> String {
    let label = match (field.label(), field.proto3_optional()) {
        (Label::Repeated, _) => "repeated ",
        (Label::Required, _) => "required ",
        (Label::Optional, true) => "optional ",
        (Label::Optional, false) => "",
    };
    let type_name = match field.r#type() {
        Type::Message | Type::Enum | Type::Group => field.type_name().to_owned(),
        scalar => scalar.as_str_name().to_owned(),
    };
    // Ignore the synthetic oneof that the compiler wraps around each optional field, because the `optional` label
    // already covers it.
    let oneof = field.oneof_index.filter(|_| !field.proto3_optional()).and_then(|index| {
        Some(format!(" in oneof {}", message.oneof_decl.get(usize::try_from(index).ok()?)?.name()))
    });
    let is_packed = field.options.as_ref().and_then(|options| options.packed);
    let is_packed = is_packed.map(|is_packed| format!(" packed {is_packed}")).unwrap_or_default();
    let json_name = field.json_name();
    let (name, number, oneof) = (field.name(), field.number(), oneof.unwrap_or_default());
    format!("field {scope}.{name} = {number} {label}{type_name}{oneof}{is_packed} as {json_name}")
}

fn add_enum_properties(scope: &str, enum_type: &EnumDescriptorProto, properties: &mut BTreeSet<String>) {
    let name = format!("{scope}.{}", enum_type.name());
    properties.insert(format!("enum {name}"));
    properties.extend(enum_type.value.iter().map(|v| format!("value {name}.{} = {}", v.name(), v.number())));
}

fn describe_method(service: &str, method: &MethodDescriptorProto) -> String {
    let stream = |is_streaming: bool| if is_streaming { "stream " } else { "" };
    format!(
        "method {service}.{} ({}{}) returns ({}{})",
        method.name(),
        stream(method.client_streaming()),
        method.input_type(),
        stream(method.server_streaming()),
        method.output_type()
    )
}

/// Returns the schema properties that `new_schema` removes or changes, and those that it adds.
fn diff_schemas(
    old_schema: &FileDescriptorSet,
    new_schema: &FileDescriptorSet,
) -> (Vec<String>, Vec<String>) {
    let (old_schema, new_schema) = (schema_properties(old_schema), schema_properties(new_schema));
    (
        old_schema.difference(&new_schema).cloned().collect(),
        new_schema.difference(&old_schema).cloned().collect(),
    )
}

fn current_descriptors() -> FileDescriptorSet {
    let mut descriptor_set =
        FileDescriptorSet::decode(PROTO_DESCRIPTORS).expect("the compiled descriptors are valid");
    // Leave out the imported `descriptor.proto`, because it belongs to the protobuf compiler.
    descriptor_set.file.retain(|file| file.package() != "google.protobuf");
    for file in &mut descriptor_set.file {
        file.source_code_info = None;
    }
    descriptor_set
}

fn golden_path() -> PathBuf {
    // Use a relative path: Cargo runs tests in the crate's directory, but they may have been compiled in another
    // checkout.
    PathBuf::from("golden/meridian.v1.bin")
}

#[test]
fn schema_is_backward_compatible() {
    let should_update_golden =
        std::env::var("MERIDIAN_BLESS").is_ok_and(|should_update_golden| should_update_golden == "1");
    let new_schema = current_descriptors();
    let old_schema = match std::fs::read(golden_path()) {
        Ok(bytes) => FileDescriptorSet::decode(&bytes[..]).expect("the golden file is a FileDescriptorSet"),
        Err(error) if should_update_golden && error.kind() == std::io::ErrorKind::NotFound => {
            FileDescriptorSet::default()
        }
        Err(error) => panic!("{}: {error}", golden_path().display()),
    };
    let (broken_facts, added_facts) = diff_schemas(&old_schema, &new_schema);
    assert!(
        broken_facts.is_empty(),
        "a breaking change of proto/meridian/v1. These are gone, or are not what they were:\n  {}\n\
         Keep them (deprecate, and add new ones beside them), or begin meridian.v2. Blessing does not help.",
        broken_facts.join("\n  ")
    );
    if should_update_golden {
        std::fs::create_dir_all(golden_path().parent().expect("the golden path has a parent directory"))
            .expect("the golden directory can be created");
        std::fs::write(golden_path(), new_schema.encode_to_vec()).expect("the golden file can be written");
        return;
    }
    assert!(
        added_facts.is_empty(),
        "these are new, and from now on a promise. If they are meant, note them with\n\
         MERIDIAN_BLESS=1 cargo test -p meridian-wire --test compatibility\n  {}",
        added_facts.join("\n  ")
    );
}

#[test]
fn covers_every_proto_file() {
    let descriptor_set = current_descriptors();
    let file_names: Vec<&str> = descriptor_set.file.iter().map(|file| file.name()).collect();
    for name in ["catalog", "cluster", "common", "events", "peer", "raft", "streams"] {
        assert!(file_names.contains(&format!("meridian/v1/{name}.proto").as_str()), "{name}: {file_names:?}");
    }
    let properties = schema_properties(&descriptor_set);
    for fact in [
        "field meridian.v1.Event.key = 1 optional TYPE_BYTES as key",
        "field meridian.v1.Event.headers = 3 repeated .meridian.v1.Header as headers",
        "field meridian.v1.SubscribeStart.cursor = 5 TYPE_BYTES in oneof from as cursor",
        "value meridian.v1.Durability.Level.LEVEL_REGIONS = 2",
        "method meridian.v1.EventService.PublishBatches (stream .meridian.v1.PublishBatchesRequest) returns \
         (stream .meridian.v1.PublishBatchesResponse)",
    ] {
        assert!(properties.contains(fact), "{fact}\n{properties:#?}");
    }
}

/// Finds a top-level message by name.
fn find_message<'a>(descriptor_set: &'a mut FileDescriptorSet, name: &str) -> &'a mut DescriptorProto {
    let mut messages = descriptor_set.file.iter_mut().flat_map(|file| &mut file.message_type);
    messages.find(|message| message.name() == name).unwrap_or_else(|| panic!("message {name} not found"))
}

fn find_field<'a>(
    descriptor_set: &'a mut FileDescriptorSet,
    message_name: &str,
    name: &str,
) -> &'a mut FieldDescriptorProto {
    let mut fields = find_message(descriptor_set, message_name).field.iter_mut();
    fields
        .find(|field| field.name() == name)
        .unwrap_or_else(|| panic!("field {message_name}.{name} not found"))
}

fn find_method<'a>(descriptor_set: &'a mut FileDescriptorSet, name: &str) -> &'a mut MethodDescriptorProto {
    let mut methods =
        descriptor_set.file.iter_mut().flat_map(|file| &mut file.service).flat_map(|s| &mut s.method);
    methods.find(|method| method.name() == name).unwrap_or_else(|| panic!("method {name} not found"))
}

type SchemaChange = fn(&mut FileDescriptorSet);

/// Tests the comparison itself: it must detect each kind of breaking change and name the affected item.
#[test]
fn detects_every_kind_of_breaking_change() {
    let breaking_changes: &[(&str, SchemaChange, &str)] = &[
        (
            "a field is removed",
            |descriptor_set| find_message(descriptor_set, "Event").field.retain(|f| f.name() != "key"),
            "field meridian.v1.Event.key",
        ),
        (
            "a field is renumbered",
            |descriptor_set| find_field(descriptor_set, "Event", "key").number = Some(77),
            "field meridian.v1.Event.key = 1",
        ),
        (
            "a field is renamed",
            |descriptor_set| find_field(descriptor_set, "Event", "key").name = Some("kee".into()),
            "field meridian.v1.Event.key",
        ),
        (
            "a field is retyped",
            |descriptor_set| {
                find_field(descriptor_set, "Position", "offset").r#type = Some(Type::Int64.into())
            },
            "field meridian.v1.Position.offset",
        ),
        (
            "a field gets another message",
            |descriptor_set| {
                find_field(descriptor_set, "Position", "lane").type_name = Some(".meridian.v1.Origin".into())
            },
            "field meridian.v1.Position.lane",
        ),
        (
            "a field is repeated",
            |descriptor_set| {
                find_field(descriptor_set, "Position", "offset").label = Some(Label::Repeated.into())
            },
            "field meridian.v1.Position.offset",
        ),
        (
            "a field is no longer optional",
            |descriptor_set| {
                let key_field = find_field(descriptor_set, "Event", "key");
                (key_field.proto3_optional, key_field.oneof_index) = (None, None);
            },
            "field meridian.v1.Event.key",
        ),
        (
            "a field becomes optional",
            |descriptor_set| find_field(descriptor_set, "Position", "offset").proto3_optional = Some(true),
            "field meridian.v1.Position.offset",
        ),
        (
            "a field leaves its oneof",
            |descriptor_set| find_field(descriptor_set, "SubscribeStart", "cursor").oneof_index = None,
            "field meridian.v1.SubscribeStart.cursor",
        ),
        (
            "a field joins a oneof",
            |descriptor_set| {
                find_field(descriptor_set, "SubscribeStart", "credit_bytes").oneof_index = Some(0)
            },
            "field meridian.v1.SubscribeStart.credit_bytes",
        ),
        (
            "a field changes its JSON name",
            |descriptor_set| find_field(descriptor_set, "Position", "offset").json_name = Some("o".into()),
            "field meridian.v1.Position.offset",
        ),
        (
            "an enum value is removed",
            |descriptor_set| {
                find_message(descriptor_set, "Durability").enum_type[0]
                    .value
                    .retain(|v| v.name() != "LEVEL_REGIONS");
            },
            "value meridian.v1.Durability.Level.LEVEL_REGIONS",
        ),
        (
            "an enum value is renumbered",
            |descriptor_set| {
                find_message(descriptor_set, "Durability").enum_type[0].value[2].number = Some(9);
            },
            "value meridian.v1.Durability.Level.LEVEL_REGIONS = 2",
        ),
        (
            "an enum is removed",
            |descriptor_set| find_message(descriptor_set, "Link").enum_type.clear(),
            "enum meridian.v1.Link.State",
        ),
        (
            "a message is removed",
            |descriptor_set| {
                for file in &mut descriptor_set.file {
                    file.message_type.retain(|m| m.name() != "Gap");
                }
            },
            "message meridian.v1.Gap",
        ),
        (
            "a reservation is given up",
            |descriptor_set| {
                let message = find_message(descriptor_set, "Event");
                message.reserved_name.clear();
                message.reserved_range.clear();
            },
            "reserved meridian.v1.Event",
        ),
        (
            "a method is removed",
            |descriptor_set| {
                for service in descriptor_set.file.iter_mut().flat_map(|file| &mut file.service) {
                    service.method.retain(|m| m.name() != "Subscribe");
                }
            },
            "method meridian.v1.EventService.Subscribe",
        ),
        (
            "a service is removed",
            |descriptor_set| {
                for file in &mut descriptor_set.file {
                    file.service.retain(|s| s.name() != "PeerService");
                }
            },
            "service meridian.v1.PeerService",
        ),
        (
            "a method takes another message",
            |descriptor_set| {
                find_method(descriptor_set, "Publish").input_type = Some(".meridian.v1.Event".into())
            },
            "method meridian.v1.EventService.Publish",
        ),
        (
            "a method answers another message",
            |descriptor_set| {
                find_method(descriptor_set, "Publish").output_type = Some(".meridian.v1.Event".into())
            },
            "method meridian.v1.EventService.Publish",
        ),
        (
            "a method streams its requests",
            |descriptor_set| find_method(descriptor_set, "Publish").client_streaming = Some(true),
            "method meridian.v1.EventService.Publish",
        ),
        (
            "a method streams its answers no more",
            |descriptor_set| find_method(descriptor_set, "Subscribe").server_streaming = Some(false),
            "method meridian.v1.EventService.Subscribe",
        ),
        (
            "the package is renamed",
            |descriptor_set| {
                descriptor_set.file.iter_mut().for_each(|f| f.package = Some("meridian.v2".into()))
            },
            "service meridian.v1.EventService",
        ),
    ];
    let mut old_schema = current_descriptors();
    // Reserve a field name, so that one of the test cases can remove the reservation.
    find_message(&mut old_schema, "Event").reserved_name.push("partition_key".to_owned());
    for (description, change, expected_prefix) in breaking_changes {
        let mut new_schema = old_schema.clone();
        change(&mut new_schema);
        let (broken_facts, _) = diff_schemas(&old_schema, &new_schema);
        assert!(
            broken_facts.iter().any(|fact| fact.starts_with(expected_prefix)),
            "{description} is not reported: {broken_facts:?}"
        );
    }
}

#[test]
fn reports_additions_as_non_breaking() {
    let additive_changes: &[(&str, SchemaChange, &str)] = &[
        (
            "a field",
            |descriptor_set| {
                let mut field = find_field(descriptor_set, "Event", "value").clone();
                (field.name, field.number) = (Some("more".into()), Some(40));
                find_message(descriptor_set, "Event").field.push(field);
            },
            "field meridian.v1.Event.more",
        ),
        (
            "a oneof's member",
            |descriptor_set| {
                let mut field = find_field(descriptor_set, "SubscribeStart", "time_ms").clone();
                (field.name, field.number) = (Some("hlc".into()), Some(41));
                find_message(descriptor_set, "SubscribeStart").field.push(field);
            },
            "field meridian.v1.SubscribeStart.hlc",
        ),
        (
            "an enum value",
            |descriptor_set| {
                let values = &mut find_message(descriptor_set, "Durability").enum_type[0].value;
                let mut value = values[0].clone();
                (value.name, value.number) = (Some("LEVEL_MORE".into()), Some(8));
                values.push(value);
            },
            "value meridian.v1.Durability.Level.LEVEL_MORE",
        ),
        (
            "a method",
            |descriptor_set| {
                let mut method = find_method(descriptor_set, "Publish").clone();
                method.name = Some("PublishMore".into());
                let event_service = descriptor_set
                    .file
                    .iter_mut()
                    .flat_map(|f| &mut f.service)
                    .find(|s| s.name() == "EventService");
                event_service.expect("EventService exists").method.push(method);
            },
            "method meridian.v1.EventService.PublishMore",
        ),
        (
            "a message",
            |descriptor_set| {
                let mut gap_message = find_message(descriptor_set, "Gap").clone();
                gap_message.name = Some("Hole".into());
                descriptor_set.file[0].message_type.push(gap_message);
            },
            "message meridian.v1.Hole",
        ),
    ];
    let old_schema = current_descriptors();
    for (description, change, expected_prefix) in additive_changes {
        let mut new_schema = old_schema.clone();
        change(&mut new_schema);
        let (broken_facts, added_facts) = diff_schemas(&old_schema, &new_schema);
        assert!(broken_facts.is_empty(), "{description} breaks nothing: {broken_facts:?}");
        assert!(
            added_facts.iter().any(|fact| fact.starts_with(expected_prefix)),
            "{description} is not reported: {added_facts:?}"
        );
    }
}
