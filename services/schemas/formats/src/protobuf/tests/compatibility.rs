//! Runs the cases in `compatibility.txt`, and those that need imports.

use super::{parse, try_parse};

#[test]
fn cases_have_the_expected_verdicts() {
    let cases: Vec<&str> = include_str!("compatibility.txt").split("\n\n").skip(1).collect();
    assert!(cases.len() > 50);
    for case in cases {
        let values =
            |key: &str| -> Vec<&str> { case.lines().filter_map(|line| line.strip_prefix(key)).collect() };
        let reader = parse(values("reader: ")[0]);
        let found = match values("previous: ").first() {
            Some(previous) => reader.reused_reserved_numbers(&parse(previous)),
            None => reader.incompatibilities_with_writer(&parse(values("writer: ")[0])),
        };
        let found: Vec<String> =
            found.iter().map(|found| format!("{} {}", found.rule_name, found.path)).collect();
        assert_eq!(found, values("expect: "), "{case}");
        assert!(reader.incompatibilities_with_writer(&reader).is_empty(), "{case}");
    }
}

#[test]
fn compares_imported_messages() {
    let with_price = |price: &str| {
        try_parse("import 'price.proto'; message Order { shop.Price price = 1; }", &[("price.proto", price)])
            .unwrap()
    };
    let writer = with_price("package shop; message Price { int64 cents = 1; } message Unused {}");
    let reader = with_price("package shop; message Price { double cents = 1; }");
    let found: Vec<String> =
        reader.incompatibilities_with_writer(&writer).iter().map(ToString::to_string).collect();
    assert_eq!(
        found,
        [
            "Price.cents: field 1 is double in the reader and int64 in the writer; add a field with a new number instead"
        ]
    );
}

#[test]
fn long_chain_of_messages_needs_no_deep_stack() {
    let chain = |last: &str| {
        let links: Vec<String> =
            (0..3000).map(|n| format!("message M{n} {{ M{} next = 1; }}", n + 1)).collect();
        parse(&format!("{} message M3000 {{ {last} end = 1; }}", links.concat()))
    };
    let found = chain("string").incompatibilities_with_writer(&chain("int32"));
    assert_eq!(found.iter().map(|found| found.path.as_str()).collect::<Vec<_>>(), ["M3000.end"]);
}
