//! Tests of each compatibility rule.

use serde_json::{Value, json};

use super::tests::{DRAFT_4, DRAFT_2020, chain, parse};
use crate::source::JsonCompatibilityPolicy::{self, Lenient, Strict};

/// Returns the path and the rule of each incompatibility. Schemas default to 2020-12.
fn issues(policy: JsonCompatibilityPolicy, reader: &Value, writer: &Value) -> String {
    let [reader, writer] = [reader, writer].map(|schema| {
        let mut schema = schema.clone();
        if let Some(keywords) = schema.as_object_mut() {
            keywords.entry("$schema").or_insert_with(|| DRAFT_2020.into());
        }
        parse(&schema)
    });
    let issues = reader.incompatibilities_with_writer(&writer, policy);
    issues.iter().map(|issue| format!("{} {}", issue.path, issue.rule_name)).collect::<Vec<_>>().join(", ")
}

/// Asserts that `wide` can read `narrow`, and that the opposite direction has the `expected` issues.
#[track_caller]
fn assert_narrows(wide: Value, narrow: Value, expected: &str) {
    assert_eq!(issues(Strict, &wide, &narrow), "", "{wide} reading {narrow}");
    assert_eq!(issues(Strict, &narrow, &wide), expected, "{narrow} reading {wide}");
}

#[track_caller]
fn assert_equivalent(left: Value, right: Value) {
    assert_narrows(left, right, "");
}

fn closed(properties: Value) -> Value {
    json!({"type": "object", "properties": properties, "additionalProperties": false})
}

fn open(properties: Value) -> Value {
    json!({"type": "object", "properties": properties})
}

fn typed(name: &str) -> Value {
    json!({ "type": name })
}

fn variant(kind: &str, mut properties: Value) -> Value {
    properties["kind"] = json!({ "const": kind });
    json!({"type": "object", "required": ["kind"], "properties": properties})
}

#[test]
fn types_and_values() {
    assert_narrows(typed("number"), typed("integer"), "$ TYPE_NARROWED");
    assert_narrows(json!({"type": ["string", "null"]}), typed("string"), "$ TYPE_NARROWED");
    assert_narrows(json!(true), typed("array"), "$ TYPE_NARROWED");
    assert_narrows(typed("array"), json!(false), "$ TYPE_NARROWED");
    assert_narrows(json!({"enum": ["a", "b"]}), json!({"const": "a"}), "$ VALUE_NOT_ALLOWED");
    assert_narrows(json!({"type": "string", "maxLength": 1}), json!({"enum": ["a"]}), "$ ENUM_ADDED");
    assert_equivalent(json!({"enum": [1, 2, "a"], "type": "integer"}), json!({"enum": [2.0, 1]}));
    assert_equivalent(typed("boolean"), json!({"enum": [true, false]}));
    assert_equivalent(json!({"type": "string", "title": "a", "default": "b"}), typed("string"));
    assert_equivalent(json!({"type": "string", "minimum": 1, "required": ["a"]}), typed("string"));
}

#[test]
fn numbers() {
    assert_narrows(json!({"minimum": 0}), json!({"exclusiveMinimum": 0}), "$ RANGE_NARROWED");
    assert_narrows(json!({"exclusiveMaximum": 2}), json!({"maximum": 1.5}), "$ RANGE_NARROWED");
    assert_narrows(json!({"maximum": u64::MAX}), json!({"maximum": u64::MAX - 1}), "$ RANGE_NARROWED");
    assert_equivalent(
        json!({"type": "integer", "minimum": 1}),
        json!({"type": "integer", "exclusiveMinimum": 0}),
    );
    assert_equivalent(
        json!({"$schema": DRAFT_4, "maximum": 1, "exclusiveMaximum": true}),
        json!({"exclusiveMaximum": 1}),
    );
    assert_narrows(json!({"multipleOf": 2}), json!({"multipleOf": 6}), "$ MULTIPLE_OF_CHANGED");
    assert_narrows(json!({"multipleOf": 0.01}), json!({"multipleOf": 0.1}), "$ MULTIPLE_OF_CHANGED");
    assert_equivalent(json!({"type": "integer", "multipleOf": 0.5}), typed("integer"));
}

#[test]
fn strings() {
    assert_narrows(json!({"minLength": 1}), json!({"minLength": 2}), "$ SIZE_NARROWED");
    assert_narrows(json!({}), json!({"maxLength": 2}), "$ SIZE_NARROWED");
    assert_narrows(json!({}), json!({"pattern": "^a"}), "$ PATTERN_CHANGED");
    assert_narrows(json!({"pattern": "^a"}), json!({"pattern": "^a", "maxLength": 2}), "$ SIZE_NARROWED");
    assert_narrows(json!({}), json!({"format": "date"}), "$ STRING_FORMAT_CHANGED");
    assert_eq!(issues(Strict, &json!({"pattern": "^a"}), &json!({"pattern": "^b"})), "$ PATTERN_CHANGED");
}

#[test]
fn properties_of_open_closed_and_partially_open_objects() {
    let (one, two) = (json!({"a": typed("string")}), json!({"a": typed("string"), "b": typed("integer")}));
    assert_narrows(closed(two.clone()), closed(one.clone()), "$.b PROPERTY_NOT_ALLOWED");
    assert_narrows(open(one.clone()), open(two), "$.b PROPERTY_ADDED_TO_OPEN_MODEL");
    assert_narrows(open(one.clone()), closed(one.clone()), "$.* ADDITIONAL_PROPERTIES_REMOVED");
    assert_equivalent(open(one), open(json!({"a": typed("string"), "b": {"description": "anything"}})));
    assert_narrows(
        json!({"additionalProperties": typed("number")}),
        json!({"additionalProperties": typed("number"), "properties": {"a": typed("integer")}}),
        "$.a TYPE_NARROWED",
    );
    assert_narrows(
        json!({"additionalProperties": typed("number")}),
        json!({"additionalProperties": typed("integer")}),
        "$.* TYPE_NARROWED",
    );
    assert_narrows(
        json!({"required": ["a"]}),
        json!({"required": ["a", "b c"]}),
        "$.\"b c\" PROPERTY_REQUIRED",
    );
    assert_narrows(json!({"minProperties": 1}), json!({"required": ["a"]}), "$.a PROPERTY_REQUIRED");
    assert_narrows(json!({}), json!({"maxProperties": 1}), "$ SIZE_NARROWED");
}

#[test]
fn pattern_properties_and_names() {
    let patterns = |patterns: Value| json!({"patternProperties": patterns, "additionalProperties": false});
    let numbers = patterns(json!({"^n_": typed("number")}));
    assert_narrows(numbers.clone(), patterns(json!({"^n_": typed("integer")})), "$.* TYPE_NARROWED");
    assert_narrows(
        patterns(json!({"^n_": typed("number"), "^s_": typed("string")})),
        numbers.clone(),
        "$.* ADDITIONAL_PROPERTIES_REMOVED",
    );
    assert_eq!(issues(Strict, &numbers, &closed(json!({"n_a": typed("integer")}))), "");
    assert_eq!(issues(Strict, &numbers, &closed(json!({"n_a": typed("string")}))), "$.n_a TYPE_NARROWED");
    let overlapping = patterns(json!({"^n_": typed("number"), "s$": typed("string")}));
    assert_eq!(issues(Strict, &overlapping, &numbers), "$.* TYPE_NARROWED");
    assert_narrows(
        json!({"propertyNames": {"maxLength": 9}}),
        json!({"propertyNames": {"maxLength": 5}}),
        "$ PROPERTY_NAMES_CHANGED",
    );
}

#[test]
fn dependencies() {
    let needs = |names: Value| json!({"dependentRequired": {"a": names}});
    assert_narrows(needs(json!(["b"])), needs(json!(["b", "c"])), "$ DEPENDENCY_ADDED");
    assert_narrows(needs(json!(["b"])), json!({"required": ["b"]}), "$.b PROPERTY_REQUIRED");
    assert_equivalent(needs(json!(["b"])), json!({"$schema": DRAFT_4, "dependencies": {"a": ["b"]}}));
    assert_eq!(issues(Strict, &needs(json!(["b"])), &closed(json!({"c": true}))), "");
    let implies = |name: &str| json!({"dependentSchemas": {"a": {"properties": {"b": typed(name)}}}});
    assert_narrows(implies("number"), implies("integer"), "$.b TYPE_NARROWED");
}

#[test]
fn arrays() {
    assert_narrows(
        json!({"items": typed("number")}),
        json!({"items": typed("integer")}),
        "$[] TYPE_NARROWED",
    );
    let tuple = |items: Value| json!({"prefixItems": items, "items": false});
    assert_narrows(tuple(json!([typed("number")])), tuple(json!([typed("integer")])), "$[0] TYPE_NARROWED");
    assert_narrows(tuple(json!([true, true])), tuple(json!([true])), "$[1] ITEM_NOT_ALLOWED");
    assert_narrows(
        json!({"prefixItems": [true]}),
        json!({"prefixItems": [true, typed("null")]}),
        "$[1] TYPE_NARROWED",
    );
    assert_equivalent(tuple(json!([true])), json!({"maxItems": 1}));
    assert_equivalent(
        tuple(json!([typed("string")])),
        json!({"$schema": DRAFT_4, "items": [typed("string")], "additionalItems": false}),
    );
    assert_narrows(json!({}), json!({"minItems": 1}), "$ SIZE_NARROWED");
    assert_narrows(json!({}), json!({"uniqueItems": true}), "$ UNIQUE_ITEMS_ADDED");
    assert_narrows(
        json!({"contains": typed("number")}),
        json!({"contains": typed("integer")}),
        "$ CONTAINS_CHANGED",
    );
    assert_narrows(
        json!({"contains": true}),
        json!({"contains": true, "maxContains": 2}),
        "$ CONTAINS_CHANGED",
    );
}

#[test]
fn combinators() {
    let (string, nothing) = (typed("string"), typed("null"));
    assert_equivalent(json!({"oneOf": [nothing, string]}), json!({"type": ["string", "null"]}));
    assert_equivalent(json!({"anyOf": [nothing, string]}), json!({"oneOf": [string, nothing]}));
    assert_equivalent(
        json!({"allOf": [string, {"minLength": 1}]}),
        json!({"type": "string", "minLength": 1}),
    );
    assert_narrows(
        json!({"anyOf": [string, typed("array")]}),
        json!({"anyOf": [string]}),
        "$ ALTERNATIVE_MISSING",
    );
    assert_narrows(
        json!({"anyOf": [typed("integer"), typed("number")]}),
        json!({"oneOf": [typed("integer"), typed("number")]}),
        "$ ONE_OF_AMBIGUOUS",
    );
    let (cat, dog) = (variant("cat", json!({})), variant("dog", json!({"age": typed("number")})));
    assert_narrows(json!({"oneOf": [dog, cat]}), json!({"oneOf": [cat]}), "$ ALTERNATIVE_MISSING");
    assert_narrows(
        json!({"oneOf": [cat, dog]}),
        json!({"oneOf": [cat, variant("dog", json!({"age": typed("integer")}))]}),
        "$.age TYPE_NARROWED",
    );
    let (a, b) = (json!({"required": ["a"]}), json!({"required": ["b"]}));
    assert_equivalent(json!({"oneOf": [a, b]}), json!({"oneOf": [b, a]}));
}

#[test]
fn negations_and_conditions() {
    assert_narrows(json!({"not": typed("integer")}), json!({"not": typed("number")}), "$ NOT_CHANGED");
    assert_narrows(json!({"not": typed("null")}), typed("string"), "$ TYPE_NARROWED");
    let conditional =
        |name: &str| json!({"if": {"required": ["a"]}, "then": {"properties": {"b": typed(name)}}});
    assert_narrows(conditional("number"), conditional("integer"), "$.b TYPE_NARROWED");
    assert_narrows(json!({}), json!({"if": typed("string"), "else": {"minimum": 0}}), "$ RANGE_NARROWED");
    assert_eq!(issues(Strict, &conditional("number"), &closed(json!({"b": true}))), "");
}

#[test]
fn unevaluated_properties_and_items() {
    let extended = |properties: Value| json!({"allOf": [open(properties)], "unevaluatedProperties": false});
    assert_narrows(
        extended(json!({"a": true, "b": true})),
        extended(json!({"a": true})),
        "$.b PROPERTY_NOT_ALLOWED",
    );
    assert_equivalent(extended(json!({"a": true})), closed(json!({"a": true})));
    let tuple = |max: u8| json!({"allOf": [{"prefixItems": [true]}], "unevaluatedItems": typed("null"), "maxItems": max});
    assert_narrows(tuple(5), tuple(4), "$ SIZE_NARROWED");
    assert_narrows(json!({}), json!({"unevaluatedItems": false}), "$[] ITEM_NOT_ALLOWED");
}

#[test]
fn references_and_recursion() {
    let tree = |name: &str| closed(json!({"children": {"items": {"$ref": "#"}}, "value": typed(name)}));
    assert_narrows(tree("number"), tree("integer"), "$.value TYPE_NARROWED");
    assert_equivalent(
        json!({"items": {"$ref": "#/$defs/id"}, "$defs": {"id": typed("string"), "unused": false}}),
        json!({"items": typed("string")}),
    );
    assert_equivalent(
        json!({"type": "array", "items": {"$ref": "#"}}),
        json!({"type": "array", "items": {"type": "array", "items": {"$ref": "#"}}}),
    );
    // The failed first alternative must not leave behind the assumption that `a` is compatible.
    let looped = |name: &str, alternatives: Value| {
        let list = json!({"properties": {"a": {"items": {"$ref": "#/$defs/list"}}, "z": typed(name)}});
        json!({"$defs": {"list": list}, "properties": {"first": {"anyOf": alternatives}, "second": {"$ref": "#/$defs/list/properties/a"}}})
    };
    let list = json!({"$ref": "#/$defs/list"});
    let (reader, writer) = (looped("integer", json!([list, true])), looped("number", json!([list])));
    assert_eq!(issues(Strict, &reader, &writer), "$.second[].z TYPE_NARROWED");
}

#[test]
fn large_schemas_are_compared_quickly() {
    let variants = |count: usize| -> Vec<Value> {
        (0..count).map(|index| variant(&index.to_string(), json!({"a": typed("string")}))).collect()
    };
    assert_eq!(issues(Strict, &json!({"oneOf": variants(101)}), &json!({"oneOf": variants(100)})), "");

    let diamond = |name: &str| chain(40, typed(name), |next| open(json!({"a": next, "b": next})));
    assert_eq!(issues(Strict, &diamond("number"), &diamond("integer")), "");
    assert_eq!(issues(Strict, &diamond("integer"), &diamond("number")).matches("TYPE_NARROWED").count(), 20);

    let long = chain(500, json!(true), |next| json!({ "items": next }));
    assert_equivalent(long.clone(), long);
}

#[test]
fn lenient_policy_allows_adding_and_removing_optional_properties() {
    let old = json!({"a": typed("string")});
    let new = json!({"a": typed("string"), "b": typed("integer")});
    let wrappers: [fn(Value) -> Value; 5] = [
        open,
        |properties| json!({"items": open(json!({"nested": open(properties)}))}),
        |properties| json!({"anyOf": [typed("null"), open(properties)]}),
        |properties| json!({"allOf": [open(json!({"id": true})), open(properties)]}),
        |properties| json!({"oneOf": [variant("cat", json!({"b": true})), variant("dog", properties)]}),
    ];
    for wrap in wrappers {
        let (old, new) = (wrap(old.clone()), wrap(new.clone()));
        assert_eq!(issues(Lenient, &new, &old), "", "{new}");
        assert_eq!(issues(Lenient, &old, &new), "", "{new}");
        assert!(issues(Strict, &new, &old).ends_with(".b PROPERTY_ADDED_TO_OPEN_MODEL"), "{new}");
    }
    assert_eq!(issues(Lenient, &closed(old.clone()), &open(old)), "");
}

#[test]
fn lenient_policy_still_checks_declared_properties() {
    let integer = open(json!({"a": typed("integer")}));
    for (reader, writer, expected) in [
        (integer.clone(), open(json!({"a": typed("string")})), "$.a TYPE_NARROWED"),
        (integer.clone(), json!({"type": "object", "required": ["a"]}), "$.a TYPE_NARROWED"),
        (
            integer.clone(),
            json!({"type": "object", "additionalProperties": typed("string")}),
            "$.a TYPE_NARROWED",
        ),
        (
            integer.clone(),
            json!({"type": "object", "anyOf": [open(json!({"a": true}))]}),
            "$.a TYPE_NARROWED",
        ),
        (json!({"required": ["b"]}), integer.clone(), "$.b PROPERTY_REQUIRED"),
        (closed(json!({})), integer, "$.a PROPERTY_NOT_ALLOWED"),
        (closed(json!({})), typed("object"), "$.* ADDITIONAL_PROPERTIES_REMOVED"),
    ] {
        assert_eq!(issues(Lenient, &reader, &writer), expected, "{reader} reading {writer}");
    }
}

#[test]
fn a_message_names_the_field_the_fault_and_the_remedy() {
    let order = |name: &str| parse(&open(json!({"lines": {"items": open(json!({"price": typed(name)}))}})));
    assert_eq!(
        order("integer").incompatibilities_with_writer(&order("number"), Strict)[0].to_string(),
        "$.lines[].price: the reader expects an integer, but the writer allows a number; widen the reader's type"
    );
}
