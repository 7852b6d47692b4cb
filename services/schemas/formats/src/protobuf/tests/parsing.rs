//! Tests of parsing, printing, imports and limits.

use base64::prelude::{BASE64_STANDARD, Engine as _};
use prost::Message as _;
use prost_types::FileDescriptorProto;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use super::{parse, try_parse};
use crate::protobuf::{ProtobufSchema, builtin};

const PROTO3: &str = r#"syntax = "proto3";
package shop;

import "google/protobuf/timestamp.proto";
import public "confluent/meta.proto";

option java_package = "com.shop";

message Order {
  option deprecated = true;
  reserved 20 to 29;
  reserved "old";
  string order_id = 2 [json_name = "id", (.confluent.field_meta) = { doc: "é \"q\"\n", params: { key: "a", value: "1" }, params: { key: "b", value: "2" }, tags: "PII" }];
  optional int32 count = 1;

  message Item {
    repeated sint64 sizes = 1 [packed = false];
  }
  map<string, .shop.Order.Item> items_by_sku = 3;
  oneof payment {
    string card = 4;
    .google.protobuf.Timestamp due = 5;
  }

  message Note {
  }
}

enum State {
  option allow_alias = true;
  reserved 5 to max;
  NEW = 0;
  PAID = 2;
  OPEN = 0 [deprecated = true];
}

service Orders {
  rpc Watch(.shop.Order) returns (stream .shop.Order) {
    option deprecated = true;
  }
}
"#;

const PROTO2: &str = r#"syntax = "proto2";

import "google/protobuf/descriptor.proto";

option (.weights) = 0.5;
option (.weights) = -1e30;

extend .google.protobuf.FileOptions {
  repeated double weights = 50000;
}

message M {
  extensions 100 to max;
  required bytes a = 1 [default = "\000\"x"];
  optional string b = 2 [default = "line\n"];
  optional double c = 3 [default = 1e300];
  optional float d = 4 [default = -inf];
  optional .M.E e = 5 [default = Y];
  repeated group Point = 6 {
    optional int32 x = 1 [default = -1];
  }

  extend .M {
    optional int32 extra = 100;
  }

  enum E {
    Y = 2;
    X = 1;
  }
}
"#;

fn error(text: &str) -> String {
    try_parse(text, &[]).map(drop).unwrap_err().0
}

fn descriptor(schema: &ProtobufSchema) -> FileDescriptorProto {
    FileDescriptorProto::decode(&BASE64_STANDARD.decode(schema.serialized()).unwrap()[..]).unwrap()
}

fn parse_descriptor(file: &FileDescriptorProto) -> Result<ProtobufSchema, String> {
    ProtobufSchema::parse(&BASE64_STANDARD.encode(file.encode_to_vec()), &[]).map_err(|error| error.0)
}

#[test]
fn text_and_descriptor_print_alike() {
    for text in [PROTO3, PROTO2] {
        let schema = parse(text);
        assert_eq!(schema.identity(), text);
        let from_descriptor = ProtobufSchema::parse(&schema.serialized(), &[]).unwrap();
        assert_eq!(from_descriptor.text(), text);
        assert_eq!(from_descriptor.identity(), text);
        assert_eq!(parse(&schema.normalized()).identity(), schema.normalized());
    }
}

#[test]
fn spelling_does_not_change_the_identity() {
    let schema = parse("package p; message M { map<string, M> by_id = 1; optional int32 a_b = 2; }");
    let verbose = parse(
        "package p; // A comment.
         message M {
           repeated ByIdEntry by_id = 1 [json_name = 'byId'];
           optional int32 a_b = 0x2;
           message ByIdEntry { option map_entry = true; string key = 1; p.M value = 2; }
         }",
    );
    assert_eq!(verbose.identity(), schema.identity());

    let mut file = descriptor(&schema);
    file.name = Some("other/name.proto".to_owned());
    file.message_type[0].oneof_decl[0].name = Some("X_a_b".to_owned());
    for field in &mut file.message_type[0].field {
        field.json_name = None;
    }
    assert_eq!(parse_descriptor(&file).unwrap().identity(), schema.identity());
    assert_eq!(
        ProtobufSchema::parse("message M {}", &[]).unwrap().identity(),
        parse("syntax='proto2';message M{}").identity()
    );
}

#[test]
fn normalizing_sorts_fields_but_keeps_message_indexes() {
    let one = parse("message M { map<int32, bool> b = 2; message N {} int32 a = 1; } message A {}");
    let other = parse("message M { int32 a = 1; map<int32, bool> b = 2; message N {} } message A {}");
    assert_ne!(one.identity(), other.identity());
    assert_eq!(one.normalized(), other.normalized());
    let normalized = parse(&one.normalized());
    assert_eq!(normalized.message_indexes(Some("M.N")).unwrap(), [0, 1]);
    assert_eq!(normalized.message_indexes(Some("A")).unwrap(), [1]);
}

#[test]
fn pretty_keeps_comments_unless_lines_are_crowded() {
    let commented = "syntax = 'proto3';\nmessage M {\n  int32 a = 1; // One; two.\n}";
    assert_eq!(parse(commented).pretty(), commented);
    assert_eq!(
        parse("message M { int32 a = 1; }").pretty(),
        "syntax = \"proto3\";\n\nmessage M {\n  int32 a = 1;\n}\n"
    );
}

#[test]
fn finds_messages_by_name() {
    let schema = parse(PROTO3);
    assert_eq!(schema.message_indexes(None).unwrap(), [0]);
    assert_eq!(schema.message_indexes(Some("shop.Order.Note")).unwrap(), [0, 2]);
    assert_eq!(schema.message_indexes(Some("Order.Item")).unwrap(), [0, 0]);
    assert!(schema.message_indexes(Some("google.protobuf.Timestamp")).is_err());
    assert!(parse("enum E { A = 0; }").message_indexes(None).is_err());
}

#[test]
fn imports_built_in_files() {
    let others = ["google/protobuf/api.proto", "confluent/meta.proto", "confluent/type/decimal.proto"];
    let paths: Vec<String> = builtin::google_type_paths().chain(others.map(str::to_owned)).collect();
    let imports: Vec<String> = paths.iter().map(|path| format!("import '{path}';")).collect();
    let schema = parse(&format!("{} message M {{ google.type.Money price = 1; }}", imports.concat()));
    assert_eq!(descriptor(&schema).dependency, paths);

    let implicit = parse("message M { bytes a = 1 [(confluent.field_meta).tags = 'PII']; }");
    assert_eq!(descriptor(&implicit).dependency, ["confluent/meta.proto"]);
}

#[test]
fn accepts_registered_copies_of_well_known_files() {
    for path in ["google/protobuf/descriptor.proto", "google/protobuf/timestamp.proto"] {
        let file = prost_reflect::DescriptorPool::global().get_file_by_name(path).unwrap();
        let copy = parse_descriptor(file.file_descriptor_proto()).unwrap();
        assert!(copy.text().contains("package google.protobuf;"));
        try_parse(&format!("import '{path}';"), &[(path, copy.text())]).unwrap();
    }
}

#[test]
fn follows_chains_of_public_imports() {
    let files = [
        ("a.proto", "message A {}"),
        ("b.proto", "import public 'a.proto';"),
        ("c.proto", "import public 'b.proto';"),
        ("private.proto", "import 'c.proto';"),
    ];
    let schema = try_parse("import 'c.proto'; message M { A a = 1; }", &files).unwrap();
    assert_eq!(descriptor(&schema).dependency, ["c.proto"]);
    assert!(try_parse("import 'private.proto'; message M { A a = 1; }", &files).is_err());
}

#[test]
fn errors_name_the_place_and_the_fault() {
    assert!(error("\nmessage M { int32 a = ; }").starts_with("line 2:23: expected an integer"));
    assert_eq!(error("\nmessage M { Missing a = 1; }"), "line 2:13: name 'Missing' is not defined");
    assert!(error("import 'Cargo.toml';").starts_with("import \"Cargo.toml\" is not found"));
    assert!(error("/* é */ message\u{a0}M {}").ends_with("invalid token; remove the character U+00A0"));
    assert!(error("import 'default';").contains("cyclic"));
    let cycle = [("a.proto", "import 'b.proto';"), ("b.proto", "import 'a.proto';")];
    let cyclic = try_parse("import 'a.proto';", &cycle).unwrap_err().0;
    assert!(cyclic.starts_with("in reference \"a.proto\": import \"b.proto\" is not found"), "{cyclic}");
    assert!(ProtobufSchema::parse("////", &[]).unwrap_err().0.contains("FileDescriptorProto in base64"));
}

#[test]
fn refuses_editions_by_name() {
    let text = ProtobufSchema::parse("// Orders.\nedition = \"2023\"; message M {}", &[]).unwrap_err().0;
    let file = FileDescriptorProto { syntax: Some("editions".to_owned()), ..FileDescriptorProto::default() };
    assert!(text.contains("editions are not supported"));
    assert_eq!(parse_descriptor(&file).unwrap_err(), text);
}

#[test]
fn refuses_an_option_without_a_definition() {
    let mut encoded = descriptor(&parse("message M {}")).encode_to_vec();
    // File options, with the varint field 2000.
    encoded.extend([0x42, 3, 0x80, 0x7d, 1]);
    let error = ProtobufSchema::parse(&BASE64_STANDARD.encode(encoded), &[]).unwrap_err().0;
    assert!(error.contains("option number 2000"), "{error}");
}

#[test]
fn refuses_what_the_libraries_cannot_handle() {
    let option =
        "syntax = 'proto2'; import 'google/protobuf/descriptor.proto'; message R { optional R r = 1; }
                  extend google.protobuf.FileOptions { optional R o = 5000; }";
    let cases = [
        ("message M {".repeat(1000), "levels of nesting"),
        (format!("{option} option (o) = {{ {} }};", "r <".repeat(1000)), "levels of nesting"),
        (format!("{option} option (o){} = {{}};", ".r".repeat(1000)), "parts in a name"),
        (format!("option java_package = '{}';", "é".repeat(50_000)), "non-ASCII bytes"),
        (format!("package {};", "p".repeat(1000)), "bytes of names"),
        (format!("message {0} {{ message {0} {{}} }}", "M".repeat(300)), "full name"),
        (format!("enum E {{ {} }}", "A = 0;".repeat(30_000)), "enum values"),
        (format!("message M {{ extensions {} 1; }}", "1,".repeat(100)), "extensions statement"),
        (format!("message M {{ reserved {} 1; }}", "1,".repeat(2000)), "merge them"),
        ("message M { reserved 1 to 5, 5; }".to_owned(), "overlaps"),
        (
            format!("{option} extend google.protobuf.FileOptions {{ repeated bool p = 5000; }}"),
            "another extension",
        ),
        ("package google.protobuf; message FileOptions { int32 java_package = 1; }".to_owned(), "built in"),
        ("message M { option map_entry = true; }".to_owned(), "map entry"),
        ("message M { option map_entry = true; float key = 1; bool value = 2; }".to_owned(), "map entry"),
    ];
    for (text, expected) in cases {
        let error = error(&text);
        assert!(error.contains(expected), "{expected}: {error}");
    }
    // The deepest option that the limits allow can be printed.
    let deepest =
        format!("{option} option (o){} = {{ {}{} }};", ".r".repeat(40), "r {".repeat(39), "}".repeat(39));
    assert_eq!(parse(&deepest).identity().matches("r: ").count(), 79);
}

#[test]
fn brackets_in_comments_and_strings_are_not_nesting() {
    // The string has as many non-ASCII bytes as the limit allows.
    let (comment, text) = ("{é".repeat(50_000), "{é".repeat(2048));
    let schema =
        parse(&format!("// {comment}\n/* {comment} */ option java_package = \"\\\"{text}\"; message M {{}}"));
    assert!(schema.identity().contains(&text));
}

#[test]
fn damaged_schemas_never_panic() {
    let mut rng = StdRng::seed_from_u64(39);
    let mut accepted = 0;
    for source in [PROTO3, PROTO2] {
        let encoded = BASE64_STANDARD.decode(parse(source).serialized()).unwrap();
        for _ in 0..150 {
            let (mut text, mut encoded) = (source.as_bytes().to_vec(), encoded.clone());
            let (from, to) = (rng.random_range(0..text.len()), rng.random_range(0..text.len()));
            text[to] = text[from];
            let position = rng.random_range(0..encoded.len());
            encoded[position] ^= 1 << rng.random_range(0..8_u32);
            for input in [String::from_utf8_lossy(&text).into_owned(), BASE64_STANDARD.encode(encoded)] {
                if let Ok(schema) = ProtobufSchema::parse(&input, &[]) {
                    assert_eq!(parse(&schema.identity()).identity(), schema.identity());
                    accepted += 1;
                }
            }
        }
    }
    assert!(accepted > 20, "{accepted}");
}
