//! Checks that the protobuf schema stays compatible with the clients, peers and stored commands of earlier builds.
//!
//! Nothing in the golden descriptor set may be removed or changed. Record additions with `MERIDIAN_BLESS=1 cargo test
//! -p meridian-wire --test compatibility`, which never removes anything.

use std::collections::BTreeSet;
use std::path::PathBuf;

use meridian_wire::DESCRIPTORS;
use prost::Message as _;
use prost_types::field_descriptor_proto::{Label, Type};
use prost_types::{
    DescriptorProto, EnumDescriptorProto, FieldDescriptorProto, FileDescriptorSet, MethodDescriptorProto,
};

/// Returns one line for each schema property that an old reader or writer relies on. Any breaking change removes a
/// line.
fn schema_facts(set: &FileDescriptorSet) -> BTreeSet<String> {
    let mut facts = BTreeSet::new();
    for file in &set.file {
        for message in &file.message_type {
            add_message_facts(file.package(), message, &mut facts);
        }
        for enum_type in &file.enum_type {
            add_enum_facts(file.package(), enum_type, &mut facts);
        }
        for service in &file.service {
            let name = format!("{}.{}", file.package(), service.name());
            facts.insert(format!("service {name}"));
            facts.extend(service.method.iter().map(|method| method_fact(&name, method)));
        }
    }
    facts
}

fn add_message_facts(scope: &str, message: &DescriptorProto, facts: &mut BTreeSet<String>) {
    let name = format!("{scope}.{}", message.name());
    facts.insert(format!("message {name}"));
    facts.extend(message.field.iter().map(|field| field_fact(&name, message, field)));
    for range in &message.reserved_range {
        facts.insert(format!("reserved {name} {} to {}", range.start(), range.end() - 1));
    }
    facts.extend(message.reserved_name.iter().map(|reserved| format!("reserved {name} {reserved}")));
    for nested in &message.nested_type {
        add_message_facts(&name, nested, facts);
    }
    for nested in &message.enum_type {
        add_enum_facts(&name, nested, facts);
    }
}

fn field_fact(scope: &str, message: &DescriptorProto, field: &FieldDescriptorProto) -> String {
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
    let packed = field.options.as_ref().and_then(|options| options.packed);
    let packed = packed.map(|packed| format!(" packed {packed}")).unwrap_or_default();
    let json_name = field.json_name();
    let (name, number, oneof) = (field.name(), field.number(), oneof.unwrap_or_default());
    format!("field {scope}.{name} = {number} {label}{type_name}{oneof}{packed} as {json_name}")
}

fn add_enum_facts(scope: &str, enum_type: &EnumDescriptorProto, facts: &mut BTreeSet<String>) {
    let name = format!("{scope}.{}", enum_type.name());
    facts.insert(format!("enum {name}"));
    facts.extend(enum_type.value.iter().map(|v| format!("value {name}.{} = {}", v.name(), v.number())));
}

fn method_fact(service: &str, method: &MethodDescriptorProto) -> String {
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
    let (old_schema, new_schema) = (schema_facts(old_schema), schema_facts(new_schema));
    (
        old_schema.difference(&new_schema).cloned().collect(),
        new_schema.difference(&old_schema).cloned().collect(),
    )
}

fn current_descriptors() -> FileDescriptorSet {
    let mut set = FileDescriptorSet::decode(DESCRIPTORS).expect("the compiled descriptors are valid");
    // Leave out the imported `descriptor.proto`, because it belongs to the protobuf compiler.
    set.file.retain(|file| file.package() != "google.protobuf");
    for file in &mut set.file {
        file.source_code_info = None;
    }
    set
}

fn golden_path() -> PathBuf {
    // Use a relative path: Cargo runs tests in the crate's directory, but they may have been compiled in another
    // checkout.
    PathBuf::from("golden/meridian.v1.bin")
}

#[test]
fn schema_is_backward_compatible() {
    let bless = std::env::var("MERIDIAN_BLESS").is_ok_and(|bless| bless == "1");
    let new_schema = current_descriptors();
    let old_schema = match std::fs::read(golden_path()) {
        Ok(bytes) => FileDescriptorSet::decode(&bytes[..]).expect("the golden file is a FileDescriptorSet"),
        Err(error) if bless && error.kind() == std::io::ErrorKind::NotFound => FileDescriptorSet::default(),
        Err(error) => panic!("{}: {error}", golden_path().display()),
    };
    let (broken_facts, added_facts) = diff_schemas(&old_schema, &new_schema);
    assert!(
        broken_facts.is_empty(),
        "a breaking change of proto/meridian/v1. These are gone, or are not what they were:\n  {}\n\
         Keep them (deprecate, and add new ones beside them), or begin meridian.v2. Blessing does not help.",
        broken_facts.join("\n  ")
    );
    if bless {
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
    let set = current_descriptors();
    let names: Vec<&str> = set.file.iter().map(|file| file.name()).collect();
    for name in ["catalog", "cluster", "common", "events", "peer", "raft", "streams"] {
        assert!(names.contains(&format!("meridian/v1/{name}.proto").as_str()), "{name}: {names:?}");
    }
    let facts = schema_facts(&set);
    for fact in [
        "field meridian.v1.Event.key = 1 optional TYPE_BYTES as key",
        "field meridian.v1.Event.headers = 3 repeated .meridian.v1.Header as headers",
        "field meridian.v1.SubscribeStart.cursor = 5 TYPE_BYTES in oneof from as cursor",
        "value meridian.v1.Durability.Level.LEVEL_REGIONS = 2",
        "method meridian.v1.EventService.PublishBatches (stream .meridian.v1.PublishBatchesRequest) returns \
         (stream .meridian.v1.PublishBatchesResponse)",
    ] {
        assert!(facts.contains(fact), "{fact}\n{facts:#?}");
    }
}

/// Finds a top-level message by name.
fn find_message<'a>(set: &'a mut FileDescriptorSet, name: &str) -> &'a mut DescriptorProto {
    let mut messages = set.file.iter_mut().flat_map(|file| &mut file.message_type);
    messages.find(|message| message.name() == name).unwrap_or_else(|| panic!("message {name} not found"))
}

fn find_field<'a>(
    set: &'a mut FileDescriptorSet,
    message_name: &str,
    name: &str,
) -> &'a mut FieldDescriptorProto {
    let mut fields = find_message(set, message_name).field.iter_mut();
    fields
        .find(|field| field.name() == name)
        .unwrap_or_else(|| panic!("field {message_name}.{name} not found"))
}

fn find_method<'a>(set: &'a mut FileDescriptorSet, name: &str) -> &'a mut MethodDescriptorProto {
    let mut methods = set.file.iter_mut().flat_map(|file| &mut file.service).flat_map(|s| &mut s.method);
    methods.find(|method| method.name() == name).unwrap_or_else(|| panic!("method {name} not found"))
}

type SchemaChange = fn(&mut FileDescriptorSet);

/// Tests the comparison itself: it must detect each kind of breaking change and name the affected item.
#[test]
fn detects_every_kind_of_breaking_change() {
    let changes: &[(&str, SchemaChange, &str)] = &[
        (
            "a field is removed",
            |set| find_message(set, "Event").field.retain(|f| f.name() != "key"),
            "field meridian.v1.Event.key",
        ),
        (
            "a field is renumbered",
            |set| find_field(set, "Event", "key").number = Some(77),
            "field meridian.v1.Event.key = 1",
        ),
        (
            "a field is renamed",
            |set| find_field(set, "Event", "key").name = Some("kee".into()),
            "field meridian.v1.Event.key",
        ),
        (
            "a field is retyped",
            |set| find_field(set, "Position", "offset").r#type = Some(Type::Int64.into()),
            "field meridian.v1.Position.offset",
        ),
        (
            "a field gets another message",
            |set| find_field(set, "Position", "lane").type_name = Some(".meridian.v1.Origin".into()),
            "field meridian.v1.Position.lane",
        ),
        (
            "a field is repeated",
            |set| find_field(set, "Position", "offset").label = Some(Label::Repeated.into()),
            "field meridian.v1.Position.offset",
        ),
        (
            "a field is no longer optional",
            |set| {
                let key = find_field(set, "Event", "key");
                (key.proto3_optional, key.oneof_index) = (None, None);
            },
            "field meridian.v1.Event.key",
        ),
        (
            "a field becomes optional",
            |set| find_field(set, "Position", "offset").proto3_optional = Some(true),
            "field meridian.v1.Position.offset",
        ),
        (
            "a field leaves its oneof",
            |set| find_field(set, "SubscribeStart", "cursor").oneof_index = None,
            "field meridian.v1.SubscribeStart.cursor",
        ),
        (
            "a field joins a oneof",
            |set| find_field(set, "SubscribeStart", "credit_bytes").oneof_index = Some(0),
            "field meridian.v1.SubscribeStart.credit_bytes",
        ),
        (
            "a field changes its JSON name",
            |set| find_field(set, "Position", "offset").json_name = Some("o".into()),
            "field meridian.v1.Position.offset",
        ),
        (
            "an enum value is removed",
            |set| {
                find_message(set, "Durability").enum_type[0].value.retain(|v| v.name() != "LEVEL_REGIONS");
            },
            "value meridian.v1.Durability.Level.LEVEL_REGIONS",
        ),
        (
            "an enum value is renumbered",
            |set| {
                find_message(set, "Durability").enum_type[0].value[2].number = Some(9);
            },
            "value meridian.v1.Durability.Level.LEVEL_REGIONS = 2",
        ),
        (
            "an enum is removed",
            |set| find_message(set, "Link").enum_type.clear(),
            "enum meridian.v1.Link.State",
        ),
        (
            "a message is removed",
            |set| {
                for file in &mut set.file {
                    file.message_type.retain(|m| m.name() != "Gap");
                }
            },
            "message meridian.v1.Gap",
        ),
        (
            "a reservation is given up",
            |set| {
                let message = find_message(set, "Event");
                message.reserved_name.clear();
                message.reserved_range.clear();
            },
            "reserved meridian.v1.Event",
        ),
        (
            "a method is removed",
            |set| {
                for service in set.file.iter_mut().flat_map(|file| &mut file.service) {
                    service.method.retain(|m| m.name() != "Subscribe");
                }
            },
            "method meridian.v1.EventService.Subscribe",
        ),
        (
            "a service is removed",
            |set| {
                for file in &mut set.file {
                    file.service.retain(|s| s.name() != "PeerService");
                }
            },
            "service meridian.v1.PeerService",
        ),
        (
            "a method takes another message",
            |set| find_method(set, "Publish").input_type = Some(".meridian.v1.Event".into()),
            "method meridian.v1.EventService.Publish",
        ),
        (
            "a method answers another message",
            |set| find_method(set, "Publish").output_type = Some(".meridian.v1.Event".into()),
            "method meridian.v1.EventService.Publish",
        ),
        (
            "a method streams its requests",
            |set| find_method(set, "Publish").client_streaming = Some(true),
            "method meridian.v1.EventService.Publish",
        ),
        (
            "a method streams its answers no more",
            |set| find_method(set, "Subscribe").server_streaming = Some(false),
            "method meridian.v1.EventService.Subscribe",
        ),
        (
            "the package is renamed",
            |set| set.file.iter_mut().for_each(|f| f.package = Some("meridian.v2".into())),
            "service meridian.v1.EventService",
        ),
    ];
    let mut old_schema = current_descriptors();
    // Reserve a field name, so that one of the test cases can remove the reservation.
    find_message(&mut old_schema, "Event").reserved_name.push("partition_key".to_owned());
    for (description, change, expected_prefix) in changes {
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
    let additions: &[(&str, SchemaChange, &str)] = &[
        (
            "a field",
            |set| {
                let mut field = find_field(set, "Event", "value").clone();
                (field.name, field.number) = (Some("more".into()), Some(40));
                find_message(set, "Event").field.push(field);
            },
            "field meridian.v1.Event.more",
        ),
        (
            "a oneof's member",
            |set| {
                let mut field = find_field(set, "SubscribeStart", "time_ms").clone();
                (field.name, field.number) = (Some("hlc".into()), Some(41));
                find_message(set, "SubscribeStart").field.push(field);
            },
            "field meridian.v1.SubscribeStart.hlc",
        ),
        (
            "an enum value",
            |set| {
                let values = &mut find_message(set, "Durability").enum_type[0].value;
                let mut value = values[0].clone();
                (value.name, value.number) = (Some("LEVEL_MORE".into()), Some(8));
                values.push(value);
            },
            "value meridian.v1.Durability.Level.LEVEL_MORE",
        ),
        (
            "a method",
            |set| {
                let mut method = find_method(set, "Publish").clone();
                method.name = Some("PublishMore".into());
                let event_service =
                    set.file.iter_mut().flat_map(|f| &mut f.service).find(|s| s.name() == "EventService");
                event_service.expect("EventService exists").method.push(method);
            },
            "method meridian.v1.EventService.PublishMore",
        ),
        (
            "a message",
            |set| {
                let mut gap = find_message(set, "Gap").clone();
                gap.name = Some("Hole".into());
                set.file[0].message_type.push(gap);
            },
            "message meridian.v1.Hole",
        ),
    ];
    let old_schema = current_descriptors();
    for (description, change, expected_prefix) in additions {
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
