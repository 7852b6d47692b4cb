//! Tests of the matcher.

use bytes::Bytes;
use meridian_filter::DecodeFault;
use meridian_schema::framing::{Payload, SchemaId};
use meridian_schema::{Format, Schema};
use v1::PayloadDecoder as Wire;

use super::*;

const EQUALS: Comparison = Comparison::Unspecified;
const CONTAINS: Comparison = Comparison::Contains;
const EXISTS: Comparison = Comparison::Exists;

fn condition(target: TargetKind, name: &str, comparison: Comparison, text: &[u8]) -> v1::SearchCondition {
    let (name, text) = (name.to_owned(), Bytes::copy_from_slice(text));
    v1::SearchCondition { target: target.into(), name, comparison: comparison.into(), text }
}

fn request(conditions: Vec<v1::SearchCondition>) -> v1::SearchEventsRequest {
    v1::SearchEventsRequest { conditions, ..Default::default() }
}

fn is_match(event: &v1::StoredEvent, condition: v1::SearchCondition) -> bool {
    EventMatcher::new(&request(vec![condition])).unwrap().matches(event, |_| Ok(None)) == Ok(true)
}

fn event_with_value(value: &[u8]) -> v1::StoredEvent {
    v1::StoredEvent { value: Some(Bytes::copy_from_slice(value)), ..Default::default() }
}

fn field_matches(json: &str, path: &str, comparison: Comparison, text: &str) -> bool {
    is_match(
        &event_with_value(json.as_bytes()),
        condition(TargetKind::Field, path, comparison, text.as_bytes()),
    )
}

#[test]
fn tests_keys_values_and_headers() {
    let header = |key: &str, value: Option<&'static str>| v1::Header {
        key: key.into(),
        value: value.map(Bytes::from),
    };
    let event = v1::StoredEvent {
        key: Some("Order-7".into()),
        headers: vec![header("hop", Some("us")), header("hop", Some("eu")), header("flag", None)],
        ..event_with_value(b"Paid")
    };
    for (target, name, comparison, text, expected) in [
        (TargetKind::Key, "", EQUALS, "Order-7", true),
        (TargetKind::Key, "", EQUALS, "order-7", false),
        (TargetKind::Key, "", CONTAINS, "oRDER", true),
        (TargetKind::Key, "", CONTAINS, "paid", false),
        (TargetKind::Value, "", CONTAINS, "paid", true),
        (TargetKind::Header, "hop", EQUALS, "us", true),
        (TargetKind::Header, "hop", EQUALS, "eu", true),
        (TargetKind::Header, "Hop", EXISTS, "", false),
        (TargetKind::Header, "flag", EXISTS, "", true),
        (TargetKind::Header, "flag", EQUALS, "", false),
        (TargetKind::Any, "", CONTAINS, "-7", true),
        (TargetKind::Any, "", EQUALS, "Paid", true),
        (TargetKind::Any, "", EQUALS, "flag", true),
        (TargetKind::Any, "", CONTAINS, "EU", true),
        (TargetKind::Any, "", CONTAINS, "7Paid", false),
    ] {
        let condition = condition(target, name, comparison, text.as_bytes());
        assert_eq!(is_match(&event, condition.clone()), expected, "{condition:?}");
    }
}

#[test]
fn tests_binary_data() {
    let event = event_with_value(b"\xff\x00\xc4");
    assert!(is_match(&event, condition(TargetKind::Value, "", EQUALS, b"\xff\x00\xc4")));
    assert!(is_match(&event, condition(TargetKind::Value, "", CONTAINS, b"\x00\xc4")));
    assert!(!is_match(&event, condition(TargetKind::Value, "", CONTAINS, b"\xe4")));
    assert!(!is_match(&event, condition(TargetKind::Field, "a", EXISTS, b"")));
}

#[test]
fn tombstone_differs_from_an_empty_value() {
    for comparison in [EQUALS, CONTAINS, EXISTS] {
        assert!(is_match(&event_with_value(b""), condition(TargetKind::Value, "", comparison, b"")));
        for target in [TargetKind::Key, TargetKind::Value, TargetKind::Field, TargetKind::Any] {
            assert!(!is_match(&v1::StoredEvent::default(), condition(target, "a", comparison, b"")));
        }
    }
}

#[test]
fn tests_json_fields() {
    let json = r#" {"id": 9007199254740993, "price": 1.0, "zip": "01", "note": "a\"b\u00e9\n", "gone": null,
        "a.b": true, "\u006b": 1, "items": [{"sku": "x"}, 5, {"sku": "y"}], "tags": ["Red"]} "#;
    for (path, comparison, text, expected) in [
        ("id", EQUALS, "9007199254740993", true),
        ("id", EQUALS, "9007199254740992", false),
        ("price", EQUALS, "1", true),
        ("price", EQUALS, "1.5", false),
        ("zip", EQUALS, "01", true),
        ("zip", EQUALS, "1", false),
        ("note", EQUALS, "a\"bé\n", true),
        ("note", CONTAINS, "u00e9", false),
        ("gone", EXISTS, "", true),
        ("gone", EQUALS, "null", true),
        ("missing", EXISTS, "", false),
        ("[\"a.b\"]", EQUALS, "true", true),
        ("a.b", EXISTS, "", false),
        ("k", EQUALS, "1", true),
        ("items[0].sku", EQUALS, "y", false),
        ("items[2].sku", EQUALS, "y", true),
        ("items[*].sku", EQUALS, "y", true),
        ("items[3]", EXISTS, "", false),
        ("items.sku", EXISTS, "", false),
        ("zip[0]", EXISTS, "", false),
        ("tags", CONTAINS, "\"red\"", true),
    ] {
        assert_eq!(field_matches(json, path, comparison, text), expected, "{path} {comparison:?} {text}");
    }
    assert!(field_matches("\u{feff}{\"a\": 1}", "a", EQUALS, "1"), "a byte order mark is ignored");
}

#[test]
fn ignores_how_json_is_escaped() {
    let json = br#"{"\ud800": 0, "name": "M\u00fcller", "tags": ["a\/b"]}"#;
    let header = v1::Header { key: "h".into(), value: Some(r#"["\u00e9"]"#.into()) };
    let event =
        v1::StoredEvent { key: Some(r#""k\u00f6""#.into()), headers: vec![header], ..event_with_value(json) };
    for (target, name, comparison, text) in [
        (TargetKind::Any, "", CONTAINS, "müller"),
        (TargetKind::Value, "", CONTAINS, r#""name": "Müller""#),
        (TargetKind::Value, "", CONTAINS, r"\u00fc"),
        (TargetKind::Field, "tags", CONTAINS, "a/b"),
        (TargetKind::Key, "", EQUALS, "kö"),
        (TargetKind::Header, "h", CONTAINS, "é"),
    ] {
        assert!(is_match(&event, condition(target, name, comparison, text.as_bytes())), "{text}");
    }
    assert!(!is_match(&event_with_value(br"C:\temp"), condition(TargetKind::Value, "", CONTAINS, b"\t")));
}

/// Encodes `json` with a schema, and checks which conditions on its fields it meets.
fn assert_field_matches(format: Format, schema: &str, json: &str, cases: &[(&str, Comparison, &str, bool)]) {
    let schema = Schema::parse(format, schema, &[]).unwrap();
    let body = schema.encode_json(json, None).unwrap();
    for &(path, comparison, text, expected) in cases {
        let conditions = vec![condition(TargetKind::Field, path, comparison, text.as_bytes())];
        let result =
            EventMatcher::new(&request(conditions)).unwrap().matches(&event_with_value(&body), |_| {
                Ok(Some(schema.to_json_variants(&Payload::without_id(&body)).unwrap()))
            });
        assert_eq!(result, Ok(expected), "{path} {comparison:?} {text}");
    }
}

#[test]
fn finds_protobuf_fields_by_any_name_and_by_default_values() {
    let schema = "syntax = 'proto3'; import 'google/protobuf/timestamp.proto';
        message Order {
          enum Status { PENDING = 0; DONE = 1; }
          message Item { int64 unit_price = 1; bool is_gift = 2; }
          string order_id = 1; bool paid = 2; Status status = 3; repeated Item line_items = 4;
          map<string, int32> counts = 5; optional bool insured = 6; google.protobuf.Timestamp at = 7;
        }";
    let json = r#"{"order_id": "a", "line_items": [{}, {"unit_price": "9007199254740993"}],
        "counts": {"fooBar": 1, "b": 2}, "at": "2024-03-04T13:00:00.50+01:00"}"#;
    let cases = [
        ("order_id", EQUALS, "a", true),
        ("orderId", EQUALS, "a", true),
        ("paid", EQUALS, "false", true),
        ("paid", EQUALS, "true", false),
        ("status", EQUALS, "PENDING", true),
        ("status", EQUALS, "0", true),
        ("status", EQUALS, "DONE", false),
        ("line_items[0].isGift", EQUALS, "false", true),
        ("lineItems[*].unit_price", EQUALS, "9.007199254740993e15", true),
        ("lineItems[*].unit_price", EQUALS, "9007199254740992", false),
        ("counts.fooBar", EQUALS, "2", false),
        ("counts.foo_bar", EXISTS, "", false),
        ("insured", EXISTS, "", false),
        ("at", EQUALS, "2024-03-04T13:00:00.50+01:00", true),
    ];
    assert_field_matches(Format::Protobuf, schema, json, &cases);
}

#[test]
fn finds_avro_unions_and_logical_types_in_any_notation() {
    let schema = r#"{"type": "record", "name": "R", "fields": [
        {"name": "count", "type": ["int", "long"]},
        {"name": "note", "type": ["null", "string"]},
        {"name": "price", "type": {"type": "bytes", "logicalType": "decimal", "precision": 6, "scale": 2}},
        {"name": "at", "type": ["null", {"type": "long", "logicalType": "timestamp-millis"}]}]}"#;
    let json = r#"{"count": {"long": 5}, "note": "a", "price": "12.50", "at": 1709553600000}"#;
    let cases = [
        ("count", EQUALS, "5", true),
        ("count.long", EQUALS, "5", true),
        ("count.int", EXISTS, "", false),
        ("note", EQUALS, "a", true),
        ("note.string", EQUALS, "a", true),
        ("note", CONTAINS, "string", false),
        ("price", EQUALS, "12.5", true),
        ("price", EQUALS, "1250", false),
        ("at", EQUALS, "1709553600000", true),
        ("at", EQUALS, "2024-03-04T12:00:00.000Z", true),
        ("at", CONTAINS, "2024-03-04", true),
    ];
    assert_field_matches(Format::Avro, schema, json, &cases);
}

#[test]
fn tests_keys_with_the_chosen_decoder() {
    let event = v1::StoredEvent { key: Some(42_i64.to_be_bytes().to_vec().into()), ..Default::default() };
    for (decoder, comparison, text, expected) in [
        (Wire::Long, EQUALS, "42", Ok(true)),
        (Wire::Long, CONTAINS, "*", Ok(false)),
        (Wire::Hex, CONTAINS, "00 2A", Ok(true)),
        (Wire::Base64, EQUALS, "AAAAAAAAACo=", Ok(true)),
        (Wire::Text, EQUALS, "42", Ok(false)),
        (Wire::Int, EXISTS, "", Ok(true)),
        (Wire::Int, EQUALS, "42", Err(DecodeFault::RejectedByDecoder(Decoder::Int))),
        (Wire::Schema, EQUALS, "42", Err(DecodeFault::RejectedByDecoder(Decoder::Schema))),
        (Wire::Unspecified, EQUALS, "42", Err(DecodeFault::Binary)),
        (Wire::Unspecified, EQUALS, "\0\0\0\0\0\0\0+", Ok(false)),
    ] {
        let conditions = vec![condition(TargetKind::Key, "", comparison, text.as_bytes())];
        let request = v1::SearchEventsRequest { key_decoder: decoder.into(), ..request(conditions) };
        let result = EventMatcher::new(&request).unwrap().matches(&event, |_| Ok(None));
        assert_eq!(result.map_err(|error| error.fault), expected, "{decoder:?} {text}");
    }
}

#[test]
fn rejects_text_that_the_decoder_never_produces() {
    for (decoder, valid, invalid) in [
        (Wire::Short, "-32768", "32768"),
        (Wire::Int, "42", "1.5"),
        (Wire::Long, "-42", "abc"),
        (Wire::Float, "-Infinity", ""),
        (Wire::Double, "-1.5e-7", "1,5"),
        (Wire::Hex, "00 2A", "0x2a"),
        (Wire::Uuid, "123E4567-e89b-12d3-a456-426614174000", "123e4567e89b12d3"),
    ] {
        for target in [TargetKind::Key, TargetKind::Value] {
            let matcher = |comparison: Comparison, text: &str| {
                EventMatcher::new(&v1::SearchEventsRequest {
                    key_decoder: decoder.into(),
                    value_decoder: decoder.into(),
                    ..request(vec![condition(target, "", comparison, text.as_bytes())])
                })
            };
            matcher(EQUALS, valid).unwrap();
            matcher(CONTAINS, invalid).unwrap();
            let error = matcher(EQUALS, invalid).unwrap_err();
            assert!(error.message.contains(&format!("invalid text {invalid:?} for the decoder")), "{error}");
        }
    }
}

#[test]
fn event_is_undecodable_only_if_it_might_match() {
    let unknown = DecodeFault::UnknownSchema(SchemaId::Number(9));
    let event = v1::StoredEvent { key: Some("k".into()), ..event_with_value(b"\0\0\0\0\x09T") };
    let field = condition(TargetKind::Field, "id", EQUALS, b"42");
    let key = |text: &[u8]| condition(TargetKind::Key, "", EQUALS, text);
    for (conditions, expected) in [
        (vec![field.clone(), key(b"k")], Err(unknown)),
        (vec![field.clone(), key(b"other")], Ok(false)),
        (vec![condition(TargetKind::Any, "", CONTAINS, b"42")], Err(unknown)),
        (vec![condition(TargetKind::Any, "", CONTAINS, b"k")], Ok(true)),
    ] {
        let result = EventMatcher::new(&request(conditions.clone()))
            .unwrap()
            .matches(&event, |part| if part == EventPart::Key { Ok(None) } else { Err(unknown) });
        assert_eq!(result.map_err(|error| error.fault), expected, "{conditions:?}");
    }
    let matcher = EventMatcher::new(&request(vec![field])).unwrap();
    for (value, is_undecodable) in [("{\"id\": 4", true), ("text", true), ("{}", false), ("", false)] {
        let result = matcher.matches(&event_with_value(value.as_bytes()), |_| Ok(None));
        assert_eq!(result.is_err(), is_undecodable, "{value}");
    }
}

#[test]
fn invalid_json_has_no_fields() {
    let unclosed = format!("{{\"a\": {}", "[".repeat(200_000));
    for json in ["", "a", "{\"a\": 1", "{\"a\": 1} x", "{\"a\": 1, \"b\": }", unclosed.as_str()] {
        assert!(!field_matches(json, "a", EXISTS, ""));
    }
}

#[test]
fn deep_nesting_does_not_overflow_the_stack() {
    let json = format!("{{\"deep\": {}{}, \"a\": 1}}", "[".repeat(200_000), "]".repeat(200_000));
    assert!(field_matches(&json, "a", EQUALS, "1"));
    assert!(!field_matches(&json, "deep[*][*]", EQUALS, "1"));
}

#[test]
fn payload_with_a_schema_is_decoded_once() {
    let conditions = vec![
        condition(TargetKind::Field, "id", EQUALS, b"42"),
        condition(TargetKind::Value, "", CONTAINS, b"42"),
        condition(TargetKind::Key, "", EQUALS, b"k"),
    ];
    let event =
        v1::StoredEvent { key: Some("\0\0\0\0\x02\x02k".into()), ..event_with_value(b"\0\0\0\0\x01T") };
    let decode_count = std::cell::Cell::new(0);
    let result = EventMatcher::new(&request(conditions)).unwrap().matches(&event, |part| {
        decode_count.set(decode_count.get() + 1);
        Ok(Some(if matches!(part, EventPart::Key) { "\"k\"" } else { "{\"id\":42}" }.to_owned().into()))
    });
    assert_eq!((result, decode_count.get()), (Ok(true), 2));
}

#[test]
fn event_must_meet_all_conditions_and_the_time_range() {
    let conditions = [b"a", b"b"].map(|text| condition(TargetKind::Value, "", CONTAINS, text)).to_vec();
    let request = v1::SearchEventsRequest { from_ms: Some(10), to_ms: Some(20), ..request(conditions) };
    let matcher = EventMatcher::new(&request).unwrap();
    for (value, timestamp_ms, expected) in
        [("ab", 9, false), ("ab", 10, true), ("ab", 19, true), ("ab", 20, false), ("a", 10, false)]
    {
        let event = v1::StoredEvent { timestamp_ms, ..event_with_value(value.as_bytes()) };
        assert_eq!(matcher.matches(&event, |_| Ok(None)), Ok(expected), "{value} at {timestamp_ms}");
    }
}

#[test]
fn rejects_invalid_requests() {
    let valid = condition(TargetKind::Key, "", EXISTS, b"");
    let with_second = |second| request(vec![valid.clone(), second]);
    for (request, expected) in [
        (request(vec![valid.clone(); 17]), "17 conditions"),
        (with_second(v1::SearchCondition::default()), "condition 2: the target"),
        (with_second(v1::SearchCondition { target: 99, ..valid.clone() }), "the target"),
        (with_second(v1::SearchCondition { comparison: 99, ..valid.clone() }), "comparison 99"),
        (with_second(condition(TargetKind::Header, "", EXISTS, b"")), "header name"),
        (with_second(condition(TargetKind::Field, "a[", EXISTS, b"")), "invalid field path `a[`"),
        (with_second(condition(TargetKind::Key, "", EQUALS, &[0; 4097])), "4097 bytes"),
        (v1::SearchEventsRequest { key_decoder: 99, ..Default::default() }, "decoder 99"),
        (
            v1::SearchEventsRequest {
                value_decoder: Wire::Long.into(),
                ..with_second(condition(TargetKind::Field, "a", EXISTS, b""))
            },
            "no fields with the decoder long",
        ),
        (v1::SearchEventsRequest { from_ms: Some(2), to_ms: Some(1), ..Default::default() }, "time range"),
    ] {
        let error = EventMatcher::new(&request).unwrap_err();
        assert!(error.reason == Reason::InvalidArgument && error.message.contains(expected), "{error}");
    }
}
