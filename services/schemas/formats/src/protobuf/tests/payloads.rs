//! Tests of payload validation and of the conversion to and from JSON.

use prost::Message as _;
use prost_reflect::DynamicMessage;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use super::parse;
use crate::protobuf::ProtobufSchema;
use crate::source::MAX_NESTING_DEPTH;

const ORDER: &str = "import 'google/protobuf/timestamp.proto';
    message Order {
      string order_id = 1; int64 total = 2; repeated Item items = 3; repeated sint32 counts = 4;
      repeated double weights = 5; map<string, bool> flags = 6; Order parent = 7; bytes raw = 8; State state = 9;
      google.protobuf.Timestamp at = 1000;
      message Item { string sku = 1; fixed32 price = 2; }
    }
    enum State { NEW = 0; PAID = 1; }";
const ORDER_JSON: &str = r#"{"orderId":"é1","total":"-5","items":[{"sku":"a","price":3},{}],"counts":[-1,300],"weights":[0.5],"flags":{"gift":true},"parent":{"total":"1"},"raw":"/wA=","state":"PAID","at":"2026-01-02T03:04:05Z"}"#;

const LEGACY: &str = "syntax = 'proto2';
    message M {
      required int32 id = 1; repeated E kinds = 2; repeated group Point = 3 { required int32 x = 1; }
      extensions 10 to 20;
    }
    extend M { optional string note = 10; }
    enum E { A = 1; B = -1; }";
const LEGACY_JSON: &str = r#"{"id":1,"kinds":["A","B"],"point":[{"x":1},{"x":2}],"[note]":"n"}"#;

fn verdict(schema: &ProtobufSchema, body: &[u8]) -> String {
    schema.validate(&[0], body).map_or_else(|violation| violation.to_string(), |()| "valid".to_owned())
}

#[test]
fn json_round_trips() {
    for (text, json) in [(ORDER, ORDER_JSON), (LEGACY, LEGACY_JSON)] {
        let schema = parse(text);
        assert_eq!(schema.to_json(&[0], &schema.encode_json(&[0], json).unwrap()).unwrap(), json);
    }
    let schema = parse(ORDER);
    assert_eq!(schema.encode_json(&[0], r#"{"order_id":"a","total":1}"#).unwrap(), b"\x0a\x01a\x10\x01");
    assert_eq!(schema.to_json(&[0, 1], b"\x0a\x01a").unwrap(), r#"{"sku":"a"}"#);
}

#[test]
fn rejects_json_that_does_not_match() {
    let schema = parse(ORDER);
    for (json, expected) in
        [(r#"{"nope":1}"#, "nope"), (r#"{"total":true}"#, "integer"), ("{} {}", "trailing")]
    {
        let reason = schema.encode_json(&[0], json).unwrap_err().reason;
        assert!(reason.contains(expected), "{reason}");
    }
    assert_eq!(parse(LEGACY).encode_json(&[0], "{}").unwrap_err().path, "$.id");
}

#[test]
fn violations_have_a_path_and_an_expectation() {
    let truncated = "expected more bytes; the payload is truncated";
    let cases: &[(&[u8], &str)] = &[
        (b"", "valid"),
        // Unpacked items, an unknown number of an open enum, and unknown fields of each wire type.
        (b"\x20\x01\x20\x02\x48\x07", "valid"),
        (b"\x78\x01\x7a\x01x\x7d1234\x7912345678\x7b\x08\x01\x7c", "valid"),
        (b"\x08\x01", "at $.order_id: expected wire type LEN, found VARINT; the field's type is string"),
        (b"\x12\x00", "at $.total: expected wire type VARINT, found LEN; the field's type is int64"),
        (b"\x1a\x00\x10\x01\x1a\x03\x0a\x01\xff", "at $.items[1].sku: expected a string in UTF-8"),
        (b"\x32\x03\x0a\x01\xff", "at $.flags[0].key: expected a string in UTF-8"),
        (b"\x2a\x03abc", "at $.weights: expected a packed list of 8-byte values"),
        (b"\x22\x01\x80", &format!("at $.counts: {truncated}")),
        (b"\x0a\x05abc", &format!("at $.order_id: {truncated}")),
        (b"\x3a\x04\x1a\x02\x15\x00", &format!("at $.parent.items[0].price: {truncated}")),
        (b"\x7b\x08\x01", &format!("at $: {truncated}")),
        (b"\x10\xff\xff\xff\xff\xff\xff\xff\xff\xff\x02", "at $.total: expected a varint of at most 64 bits"),
        (b"\x00\x00", "at $: expected a field number from 1 to 536870911"),
        (b"\x0f", "at $: expected the tag of a Protobuf field"),
        (b"\x7b\x74", "at $: expected the tag of a Protobuf field"),
    ];
    let schema = parse(ORDER);
    for (body, expected) in cases {
        assert_eq!(verdict(&schema, body), *expected, "{}", body.escape_ascii());
    }
    for indexes in [&[][..], &[1], &[0, 2], &[0, 0, 0]] {
        assert!(schema.validate(indexes, b"").unwrap_err().reason.contains("message indexes"));
    }
}

#[test]
fn checks_required_fields_closed_enums_groups_and_extensions() {
    let schema = parse(LEGACY);
    let required = "expected a value, because the field is required";
    assert_eq!(verdict(&schema, b""), format!("at $.id: {required}"));
    assert_eq!(verdict(&schema, b"\x08\x01\x1b\x08\x01\x1c\x1b\x1c"), format!("at $.point[1].x: {required}"));
    assert_eq!(
        verdict(&schema, b"\x08\x01\x12\x02\x01\x02"),
        "at $.kinds: expected a number that the enum defines"
    );
    assert_eq!(verdict(&schema, b"\x08\x01\x52\x01\xff"), "at $.[note]: expected a string in UTF-8");
}

#[test]
fn checks_more_than_64_required_fields() {
    let fields: Vec<String> = (1..=70).map(|number| format!("required bool f{number} = {number};")).collect();
    let schema = parse(&format!("syntax = 'proto2'; message M {{ {} }}", fields.concat()));
    let mut body = Vec::new();
    for number in 1..=70 {
        assert_eq!(schema.validate(&[0], &body).unwrap_err().path, format!("$.f{number}"));
        prost::encoding::bool::encode(number, &true, &mut body);
    }
    assert_eq!(verdict(&schema, &body), "valid");
}

#[test]
fn limits_nesting() {
    let schema = parse(ORDER);
    let nested = |levels: usize| {
        (1..levels).fold(Vec::new(), |inner: Vec<u8>, _| {
            let mut outer = Vec::new();
            prost::encoding::bytes::encode(7, &inner, &mut outer);
            outer
        })
    };
    assert_eq!(
        schema.to_json(&[0], &nested(MAX_NESTING_DEPTH)).unwrap().matches('{').count(),
        MAX_NESTING_DEPTH
    );
    assert!(verdict(&schema, &nested(MAX_NESTING_DEPTH + 1)).ends_with("levels of nesting"));
    assert!(verdict(&schema, &vec![0x7b; 100_000]).ends_with("levels of nesting"));
}

#[test]
fn limits_nesting_through_any() {
    let schema = parse("import 'google/protobuf/any.proto'; message M { google.protobuf.Any any = 1; }");
    let nested = |levels: usize| {
        (0..levels).fold(Vec::new(), |value, _| {
            let any = prost_types::Any { type_url: "type.googleapis.com/M".to_owned(), value };
            let mut message = Vec::new();
            prost::encoding::message::encode(1, &any, &mut message);
            message
        })
    };
    assert_eq!(schema.to_json(&[0], &nested(1)).unwrap(), r#"{"any":{"@type":"type.googleapis.com/M"}}"#);
    assert!(schema.to_json(&[0], &nested(3000)).unwrap_err().reason.ends_with("levels of nesting"));
}

/// Without required fields and closed enums, a payload is valid exactly if prost-reflect can decode it.
#[test]
fn agrees_with_a_decoder_on_damaged_payloads() {
    let mut rng = StdRng::seed_from_u64(39);
    for (text, json) in [(ORDER, ORDER_JSON), (LEGACY, LEGACY_JSON)] {
        let schema = parse(text);
        let (message, original) =
            (schema.validator.message_descriptor(&[0]).unwrap(), schema.encode_json(&[0], json).unwrap());
        let mut valid = 0;
        for _ in 0..5000 {
            let mut body = original.clone();
            for _ in 0..rng.random_range(1..4) {
                let position = rng.random_range(0..body.len());
                match rng.random_range(0..4) {
                    0 => body.truncate(position + 1),
                    1 => body.insert(position, rng.random()),
                    _ => body[position] = rng.random(),
                }
            }
            let decoded = DynamicMessage::decode(message.clone(), &body[..]);
            match (schema.validate(&[0], &body), decoded) {
                (Ok(()), Ok(decoded)) => {
                    assert_eq!(verdict(&schema, &decoded.encode_to_vec()), "valid");
                    valid += usize::from(schema.to_json(&[0], &body).is_ok());
                }
                (Err(_), Err(_)) => {}
                (Err(violation), Ok(_))
                    if violation.reason.contains("required") || violation.reason.contains("enum defines") => {
                }
                // prost-reflect ignores the wire type of a map.
                (Err(violation), Ok(_))
                    if violation.path.ends_with("flags") && violation.reason.contains("wire type") => {}
                (ours, theirs) => panic!("{}: {ours:?} but {theirs:?}", body.escape_ascii()),
            }
        }
        assert!(valid > 100, "{valid}");
    }
}
