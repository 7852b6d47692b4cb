//! Tests of compiling and evaluating filters.

use meridian_batch::BorrowedRecord;
use meridian_enforcement::EventPart;
use meridian_schema::framing::Payload;
use meridian_schema::{Format, Schema};
use meridian_types::{Offset, Partition, Timestamp};
use proptest::prelude::*;

use super::*;
use crate::{MAX_COST_PER_EVENT, SchemaDecodeResult};

const ORDER: &str = r#" {"amount": 120, "price": 2.5, "note": null, "name": "M\u00fcller", "big": 18446744073709551615,
    "items": [{"sku": "a", "n": 1}, {"sku": "b", "n": 2}, {}], "a-b": {"c": true}} "#;

fn evaluate_with(
    source: &str,
    value: Option<&[u8]>,
    decode: &dyn Fn(EventPart) -> SchemaDecodeResult,
) -> Evaluation {
    let headers: [(&str, Option<&[u8]>); 5] = [
        ("type", Some(b"order")),
        ("type", Some(b"refund")),
        ("retry-count", Some(b"3")),
        ("binary", Some(b"\xff")),
        ("flag", None),
    ];
    let (offset, timestamp) = (Offset(7), Timestamp(1000));
    let record = BorrowedRecord { offset, timestamp, key: Some(b"42"), value, headers: &headers };
    let filter = Filter::compile(source).unwrap_or_else(|error| panic!("{source}: {error}"));
    filter.matches(
        FilterInput { record: &record, partition: Partition(2), decode_with_schema: decode },
        MAX_COST_PER_EVENT,
    )
}

fn evaluate(source: &str, value: impl AsRef<[u8]>) -> Result<bool, EvaluationError> {
    evaluate_with(source, Some(value.as_ref()), &|_| Ok(None)).result
}

#[test]
fn reads_every_part_of_an_event() {
    for source in [
        "headers.type == 'refund' && value.amount > 100",
        "int(headers['retry-count']) == 3 && headers.binary == b'\\xff' && headers.flag == null",
        "headers.type in ['order', 'refund'] && 'order' != headers.type && !(headers.type in [])",
        "headers.flag != '' && headers.binary != 'x' && (headers.type == b'refund') == true",
        "has(headers.flag) && !has(headers.other) && 'type' in headers && size(headers) == 4",
        "headers.exists(name, name.startsWith('retry') && headers[name] == '3')",
        "key == '42' && raw_key == b'42' && raw_value.contains('amount')",
        "partition == 2 && offset == 7 && timestamp_ms == 1000",
        "value.amount == 120.0 && value.amount < 120.5 && value.price > 2 && value.price * 2 == 5",
        "value.big > 9223372036854775807 && value.big == 18446744073709551615u",
        "value.name == 'Müller' && size(value.name) == 6 && value.name.matches('^M.l+er$')",
        "value['a-b'].c && value.items[1].sku in ['b', 'c'] && value.items[0] == {'n': 1, 'sku': 'a'}",
        "value.items.exists(item, item.n > 1) && value.items.filter(item, item.n > 0).map(i, i.sku) == ['a', 'b']",
        "has(value.note) && value.note == null && !has(value.absent.deeper)",
    ] {
        assert_eq!(evaluate(source, ORDER), Ok(true), "{source}");
        assert_eq!(evaluate(&format!("!({source})"), ORDER), Ok(false), "{source}");
    }
    assert_eq!(evaluate("value.contains('disk') && value != 'disk'", "{disk full"), Ok(true));
    assert_eq!(evaluate_with("value == null", None, &|_| Ok(None)).result, Ok(true));
}

#[test]
fn missing_data_is_neither_true_nor_false() {
    for unknown in [
        "headers.other == 'x'",
        "headers.other != 'x'",
        "value.absent > 1",
        "value.note > 1",
        "value.note.deeper == 1",
        "value.items[9].n == 1",
        "value.items.all(item, item.n > 0)",
        "(value.absent || false) == true",
    ] {
        let results = ["@", "!(@)", "@ || true", "!(@ && false)"]
            .map(|form| evaluate(&form.replace('@', unknown), ORDER));
        assert_eq!(results, [Ok(false), Ok(false), Ok(true), Ok(true)], "{unknown}");
    }
    assert_eq!(evaluate_with("value.amount > 1", None, &|_| Ok(None)).result, Ok(false));
    assert_eq!(evaluate("value.amount > 1", ""), Ok(false));
}

#[test]
fn failure_is_reported_exactly_if_the_event_could_match() {
    for value in [&b"\xff\xfe"[..], b"not JSON", br#"{"amount": "high"}"#, br#"{"amount": 1"#, b"[1]"] {
        for source in [
            "value.amount > 1",
            "value.amount > 1 || headers.other == 'x'",
            "headers.other == 'x' || value.amount > 1",
        ] {
            assert!(evaluate(source, value).is_err(), "{source}");
        }
        assert_eq!(evaluate("value.amount > 1 && headers.other == 'x'", value), Ok(false));
        assert_eq!(evaluate("value.amount > 1 || key == '42'", value), Ok(true));
    }
    for (source, reason) in [
        ("value.name > 1", "cannot apply `>` to a string and an integer"),
        ("value.amount / 0 == 1", "division by zero"),
        ("value.amount * 9223372036854775807 > 0", "the result of `*` does not fit in 64 bits"),
        ("-9223372036854775808 % -1 == 0", "the result of `%` does not fit in 64 bits"),
        ("-9223372036854775808 / -1 == 0", "the result of `/` does not fit in 64 bits"),
        ("-(-9223372036854775807 - 1) == 0", "cannot apply `-` to an operand that is an integer"),
        ("int(value.price * 1e300) == 0", "cannot apply `int` to an operand that is a double"),
        ("value.amount", "expected a boolean, but found an integer"),
        ("value.items.exists(item, item.sku > 1)", "cannot apply `>` to a string and an integer"),
    ] {
        assert_eq!(evaluate(source, ORDER).unwrap_err().to_string(), reason);
    }
}

#[test]
fn value_is_decoded_only_if_needed() {
    let source = "headers.type == 'order' && value.amount > 1";
    let evaluation = evaluate_with(source, Some(b"{}"), &|_| panic!("decoded"));
    assert_eq!(evaluation.result, Ok(false));
    assert!(evaluation.cost < 16, "{evaluation:?}");
}

#[test]
fn schema_fields_match_in_each_spelling() {
    let protobuf = "syntax = 'proto3'; enum State { NEW = 0; PAID = 1; }
        message M { int64 order_id = 1; State state = 2; bool urgent = 3; map<string, State> by_shop = 4; }";
    let avro = r#"{"type": "record", "name": "R", "fields": [{"name": "n", "type": ["null", "int", "long"]},
        {"name": "at", "type": {"type": "long", "logicalType": "timestamp-millis"}}]}"#;
    for (format, schema, json, source) in [
        (
            Format::Protobuf,
            protobuf,
            r#"{"order_id": 7, "state": "PAID", "by_shop": {"a": "NEW", "b": "PAID", "c": "NEW"}}"#,
            "value.order_id > 5 && value.orderId + 1 == 8 && value.state == 'PAID' && value.state == 1 \
             && value.state != 'NEW' && value.state.startsWith('P') && !value.urgent && value.byShop.b in ['PAID']",
        ),
        (
            Format::Avro,
            avro,
            r#"{"n": {"long": 5}, "at": 1709553600000}"#,
            "value.n == 5 && value.at > 1709553500000 && value.at.startsWith('2024-03-04')",
        ),
    ] {
        let schema = Schema::parse(format, schema, &[]).unwrap();
        let body = schema.encode_json(json, None).unwrap();
        let decode = |_| Ok(schema.to_json_variants(&Payload::without_id(&body)).ok());
        assert_eq!(evaluate_with(source, Some(&body), &decode).result, Ok(true), "{source}");
    }
}

#[test]
fn agrees_with_the_interpreter_of_the_library() {
    let operands = [
        "0",
        "-3",
        "7",
        "2u",
        "9223372036854775807",
        "'a'",
        "'ab'",
        "[1, 2]",
        "[1.0, 2u]",
        "{'a': 1}",
        "true",
    ];
    let mut sources = Vec::from(
        [
            "[1, 2, 3].exists_one(x, x > 2) && ![1, 2].exists_one(x, x > 0)",
            "[1, 2, 3].map(x, x > 1, x * 2) == [4, 6] && [[1], [2]].all(x, x.all(x, x > 0))",
            "int('12') + int(2.9) == 14 && string(1.5) == '1.5' && double('1e3') == 1000 && -(1 + 1) == -2",
            "1 < 1.5 && 2u > 1.5 && 0.0 / 0.0 != 0.0 / 0.0 && !(0.0 / 0.0 < 1)",
            "(1 > 2 ? 'a' : 'b') == 'b' && size(bytes('ü')) == 2 && bool('true')",
        ]
        .map(str::to_owned),
    );
    for (left, right) in operands.iter().flat_map(|left| operands.map(|right| (left, right))) {
        // Indexing hides the types from the compiler.
        let (left, right) = (format!("[{left}][0]"), format!("[{right}][0]"));
        sources.extend(["==", "<", "in"].map(|operator| format!("{left} {operator} {right}")));
        sources.extend(["+", "/"].map(|operator| format!("{left} {operator} {right} == {left}")));
    }
    let (env, context) = (cel::Env::stdlib(), cel::Context::default());
    for source in sources {
        // The library fails on some operands that filters accept.
        if let Ok(expected) = env.compile(&source).unwrap().execute(&context) {
            assert_eq!(evaluate(&source, "").map(cel::Value::Bool), Ok(expected), "{source}");
        }
    }
}

#[test]
fn invalid_expressions_are_refused_with_their_position() {
    for (source, expected) in [
        (" ", "invalid filter: it is empty"),
        ("key = 'a'", "line 1, column 5: syntax error"),
        ("key == 'ü' &&\n  'ü' == amount", "line 2, column 10: unknown variable `amount`"),
        ("key.lower() == 'a'", "unknown function `lower`"),
        ("contains(key, 'a')", "unknown function `contains`"),
        ("headers.type", "expected a boolean, but this is a string"),
        ("offset + 1", "expected a boolean, but this is a number"),
        ("headers.count > 5", "column 15: cannot apply `>` to a string and a number"),
        ("partition == '1'", "cannot apply `==` to a number and a string"),
        ("[1].all(x, true) && x", "unknown variable `x`"),
        ("headers.trace-id == 'a'", "write a name with a hyphen as"),
        ("has(key)", "`has` needs a field"),
        ("key.matches(value)", "must be a string literal"),
        ("key.matches('(')", "invalid regular expression"),
        ("key.matches('(a{1000}){1000}')", "invalid regular expression"),
        ("Order{id: 1} == value", "cannot create a message"),
        (&["key.matches('a')"; 17].join("||"), "at most 16 regular expressions"),
        (&" ".repeat(5000), "it has 5000 bytes, but the limit is 4096"),
    ] {
        let message = Filter::compile(source).unwrap_err().to_string();
        assert!(message.contains(expected), "{source}: {message}");
    }
}

#[test]
fn nesting_cannot_overflow_the_stack() {
    for (open, close) in
        [("(", ")"), ("[", "]"), ("!(", ")"), ("", ".a"), ("", "+1"), ("", "[0]"), ("key?1:", "")]
    {
        let source = format!("{}value{}", open.repeat(600), close.repeat(600));
        let message = Filter::compile(&source).unwrap_err().to_string();
        assert!(message.contains("nested more than 32 levels"), "{open}{close}: {message}");
    }
    assert_eq!(evaluate(&format!("{}true{}", "[1].all(x, ".repeat(30), ")".repeat(30)), ""), Ok(true));
    assert_eq!(evaluate(&["key!=''"; 400].join("&&"), ""), Ok(true));
    assert_eq!(evaluate(&format!("{}true", "!".repeat(4000)), ""), Ok(true));
    let deep = format!(r#"{{"a": 1, "b": {}{}}}"#, "[".repeat(20_000), "]".repeat(20_000));
    assert_eq!(evaluate("value.a == 1", &deep), Ok(true));
    assert!(evaluate("value.b == value.b", &deep).unwrap_err().to_string().contains("nested"));
}

#[test]
fn panic_in_the_parser_only_refuses_the_filter() {
    let result = run_on_parser_thread(|| {
        if is_parser_thread() { panic!("a fault in the parser") } else { compile("true") }
    });
    assert!(result.unwrap_err().to_string().starts_with("invalid filter: the parser failed"));
    assert!(!is_parser_thread());
}

#[test]
fn expensive_filters_reach_the_cost_limit() {
    let numbers = format!("[{}0]", "0,".repeat(2000));
    let text = format!("\"{}\"", "a".repeat(1 << 20));
    for (source, value) in [
        ("value.all(a, value.all(b, value.all(c, true))) || true".to_owned(), &numbers),
        (format!("size([value]{}) > 0", ".map(x, x + x + x + x)".repeat(12)), &text),
        (format!("size([value]{}) > 0", ".map(x, x + x + x + x)".repeat(12)), &numbers),
        (format!("[[0]{}].all(x, x == x)", ".map(x, [x, x, x, x, x, x])".repeat(14)), &numbers),
        ("value.matches('(a|b)*c')".to_owned(), &text),
        ("size(value) > 0".to_owned(), &format!("[{}0]", "0,".repeat(200_000))),
    ] {
        assert_eq!(evaluate(&source, value), Err(EvaluationError::CostLimit), "{source}");
    }
    assert_eq!(evaluate("value.a == 1", format!(r#"{{"a": 1, "b": {text}}}"#)), Ok(true));
}

proptest! {
    #[test]
    fn no_expression_or_value_causes_a_panic(
        tokens in prop::collection::vec(
            prop::sample::select(vec![
                "value", "key", "headers", ".a", "[0]", "(", ")", "[", "]", "{", "}", ",", ":", "?", "!", "-", "+", "%",
                "==", "<", " in ", "&&", "1", "1u", "1.5", "'ü'", "b'\\xff'", "null", "size(", "int(", "has(", ".all(x,",
                "x", ".", "`", "'", "\\", "\n", "é", "😀", "||", "0x", "//", "\"\"\"", "'\\u12'", "99999999999999999999",
                "r'", "'\\ud800'", "\0", "\u{10ffff}", "1e999", "-1", "a{b:", ".matches(", "'(?i)[é'",
            ]),
            1..12,
        ),
        opening in prop::sample::select(vec!["(", "[", "size(", "{1:", "key?1:"]),
        // Recovery from a syntax error differs at the nesting limit.
        depth in prop_oneof![7 => Just(0_usize), 1 => 30..35_usize],
        value in r#"[\[\]{}":,a0-9.e\\u -]{0,12}"#,
    ) {
        let source = opening.repeat(depth) + &tokens.concat();
        match Filter::compile(&source) {
            Ok(_) => prop_assert_ne!(evaluate(&source, &value), Err(EvaluationError::CostLimit)),
            Err(error) => prop_assert!(error.to_string().starts_with("invalid filter")),
        }
        prop_assert_ne!(evaluate("value.a == value[0] || value > 1", &value), Err(EvaluationError::CostLimit));
    }
}
