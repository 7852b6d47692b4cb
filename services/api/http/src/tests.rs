//! Tests of request decoding and of responses.

use std::time::Duration;

use bytes::Bytes;
use meridian_wire::v1::event_result::Result as Outcome;
use meridian_wire::{ApiError, MAX_PUBLISH_EVENTS, Reason, v1};
use serde_json::Value;

use crate::error::HttpError;
use crate::idempotency::{KeyScope, PublishCall};
use crate::request::PublishHead;
use crate::response::results_response;

const JSON: &str = "content-type: application/json";
const STRUCTURED: &str = "content-type: application/cloudevents+json";
const BATCH: &str = "content-type: application/cloudevents-batch+json";
const BINARY: &str = "ce-specversion: 1.0\nce-id: 1\nce-source: /s\nce-type: t";

fn decode(query: &str, headers: &str, body: &str) -> Result<v1::PublishRequest, HttpError> {
    decode_call(query, headers, body).map(|call| match call {
        PublishCall::Publish(request) => request,
        PublishCall::PublishOnce(..) => panic!("the request has no idempotency keys: {call:?}"),
    })
}

fn decode_call(query: &str, headers: &str, body: &str) -> Result<PublishCall, HttpError> {
    let mut request = http::Request::post(format!("/v1/streams/orders/events?{query}"));
    for (name, value) in headers.lines().map(|line| line.split_once(": ").unwrap()) {
        request = request.header(name, value);
    }
    PublishHead::parse(&request.body(()).unwrap().into_parts().0)?.with_body(body.to_owned().into())
}

fn events(headers: &str, body: &str) -> Vec<v1::Event> {
    decode("", headers, body).unwrap().events
}

fn cloud_event(fields: &str) -> String {
    format!(r#"{{"specversion":"1.0","id":"1","source":"/s","type":"t",{fields}}}"#)
}

#[track_caller]
fn assert_refused(result: Result<v1::PublishRequest, HttpError>, status: u16, text: &str) {
    let error = result.expect_err(text);
    assert!(
        error.status == status && error.cause.message.contains(text) && !error.may_be_stored,
        "{error:?}"
    );
}

#[test]
fn json_values_keep_their_bytes() {
    let deep = "[".repeat(100_000) + &"]".repeat(100_000);
    for value in [r#"{"z": 1.10,  "a":18446744073709551617, "z":1E400}"#, r#""\u00e9""#, deep.as_str()] {
        let body = format!("\u{feff} [ {{\"value\": {value} }} ]\n");
        let event = events("content-type: Application/JSON; charset=\"UTF-8\"", &body).remove(0);
        assert_eq!(event.value.unwrap(), value);
        assert_eq!(
            events(STRUCTURED, &cloud_event(&format!("\"data\": {value}"))).remove(0).value.unwrap(),
            value
        );
    }
}

#[test]
fn decodes_every_field_and_parameter() {
    let body = r#"[{"key_base64":"/w==","value_base64":"AP8=","headers":{"h":"v"},"partition":2,"timestamp_ms":7},
        {"key":"k","value":null}, {"key":null,"value_text":"a\n"}]"#;
    let request = decode("tenant=shop&regions=2&deadline_ms=50", JSON, body).unwrap();
    assert_eq!(request.stream, Some(v1::StreamRef { tenant: "shop".into(), stream: "orders".into() }));
    assert_eq!((request.durability.unwrap().regions, request.deadline_ms), (2, 50));
    let binary = v1::Event {
        key: Some(Bytes::from_static(b"\xff")),
        value: Some(Bytes::from_static(b"\0\xff")),
        headers: vec![v1::Header { key: "h".into(), value: Some("v".into()) }],
        partition: Some(2),
        timestamp_ms: Some(7),
    };
    let tombstone = v1::Event { key: Some("k".into()), ..Default::default() };
    assert_eq!(
        request.events,
        [binary, tombstone, v1::Event { value: Some("a\n".into()), ..Default::default() }]
    );
}

#[test]
fn all_cloud_event_modes_store_the_same_event() {
    let headers = format!("{BINARY}\ncontent-type: text/plain\nce-n: 5\nce-partitionkey: \"%e2%82%ac \\\"\"");
    let binary = events(&headers, "hi");
    for data in [r#""data":"hi""#, r#""data_base64":"aGk=""#] {
        let event = cloud_event(&format!(
            r#"{data},"datacontenttype":"text/plain","n":5,"partitionkey":"€ \"","time":null"#
        ));
        assert_eq!(events(STRUCTURED, &event), binary);
        assert_eq!(events(BATCH, &format!("[{event}]")), binary);
    }
    let names: Vec<&str> = binary[0].headers.iter().map(|header| header.key.as_str()).collect();
    assert_eq!(names.join(" "), "content-type ce_id ce_n ce_partitionkey ce_source ce_specversion ce_type");
    assert_eq!(binary[0].key, Some(Bytes::from("€ \"")));
    assert_eq!(
        events(STRUCTURED, &cloud_event(r#""data":null"#)),
        events(&format!("{BINARY}\n{JSON}"), "null")
    );
    assert_eq!(events(BINARY, "")[0].value, None);
}

#[test]
fn refuses_invalid_heads() {
    for (query, text) in [
        ("region=2", "unknown"),
        ("regions=0", "positive"),
        ("tenant=", "empty"),
        ("regions=2&regions=1", "repeated"),
    ] {
        assert_refused(decode(query, JSON, ""), 400, text);
    }
    for (headers, status, text) in [
        ("", 415, "expected application/json"),
        ("content-type: application/json; charset=utf-16", 415, "UTF-8"),
        ("ce-id: 1", 400, "specversion"),
    ] {
        assert_refused(decode("", headers, ""), status, text);
    }
    for (header, status, text) in [
        ("content-type: application/x-www-form-urlencoded", 415, "curl --json"),
        ("content-type: application/cloudevents+avro", 415, "avro"),
        ("content-encoding: gzip", 415, "uncompressed"),
        ("idempotency-key: \"\"", 400, "1 to 256 bytes"),
        ("idempotency-key: 1\nidempotency-key: 2", 400, "twice"),
        ("origin: null", 403, "web pages"),
        ("sec-fetch-site: same-origin", 403, "web pages"),
        ("ce-id: 2", 400, "twice"),
        ("ce-subject: %C0%A0", 400, "UTF-8"),
        ("ce-datacontenttype: a/b", 400, "use Content-Type"),
    ] {
        assert_refused(decode("", &format!("{BINARY}\n{header}"), ""), status, text);
    }
}

#[test]
fn refuses_invalid_bodies() {
    for (body, text) in [
        ("", "invalid JSON"),
        (r#"{"value":1} {"value":2}"#, "trailing"),
        (r#"[{"value":1},{"order":2}]"#, "event 1: unknown field \"order\""),
        ("[[]]", "object"),
        (r#"{"key":"k"}"#, "exactly one"),
        (r#"{"value":1,"value_text":""}"#, "exactly one"),
        (r#"{"value":1,"key":"","key_base64":""}"#, "only one"),
        (r#"{"value":1,"value":2}"#, "twice"),
        (r#"{"value_base64":"*"}"#, "standard base64"),
        (r#"{"value":1,"headers":{"a":1}}"#, "a string"),
    ] {
        assert_refused(decode("", JSON, body), 400, text);
    }
    for (fields, text) in [
        (r#""data":1,"data_base64":"""#, "only one"),
        (r#""data":{},"datacontenttype":"text/xml""#, "not JSON"),
        (r#""datacontenttype":"application/cloudevents+json""#, "itself"),
        (r#""time":"2026-02-30T12:00:00Z""#, "RFC 3339"),
        (r#""time":"2026-06-15T12:00Z""#, "RFC 3339"),
        (r#""partitionKey":"k""#, "lower-case"),
        (r#""x":{}"#, "an integer"),
    ] {
        assert_refused(decode("", STRUCTURED, &cloud_event(fields)), 400, text);
    }
    assert_refused(decode("", &BINARY.replace("1.0", "0.3"), ""), 400, "1.0");
}

#[test]
fn limits_events_and_headers() {
    let batch = |event: &str, count| format!("[{}]", vec![event; count].join(","));
    assert_eq!(events(JSON, &batch(r#"{"value":1}"#, MAX_PUBLISH_EVENTS)).len(), MAX_PUBLISH_EVENTS);
    for excess in [1, 9] {
        assert_refused(decode("", JSON, &batch("0", MAX_PUBLISH_EVENTS + excess)), 413, "10000 events");
    }
    let event = cloud_event(r#""a":1,"b":1,"c":1,"d":1,"e":1,"f":1,"g":1"#);
    assert_refused(decode("", BATCH, &batch(&event, MAX_PUBLISH_EVENTS)), 413, "headers");
}

#[test]
fn response_succeeds_only_if_every_event_does() {
    let stored = |missing_regions| {
        Outcome::Position(v1::Position { offset: u64::MAX, missing_regions, ..Default::default() })
    };
    let failed =
        |reason| Outcome::Error(ApiError::new(reason, "").retry_after(Duration::from_millis(1001)).into());
    for (outcomes, status, may_be_stored) in [
        ([stored(0), stored(0)], 200_u16, [None, None, None]),
        ([stored(0), stored(1)], 504, [Some(true), None, Some(true)]),
        ([stored(0), failed(Reason::QuotaExceeded)], 429, [Some(true), None, Some(false)]),
        ([failed(Reason::BadBatch), failed(Reason::NotLeader)], 400, [Some(true), Some(false), Some(true)]),
        ([failed(Reason::DiskFull), failed(Reason::BadBatch)], 503, [Some(false); 3]),
    ] {
        let response = results_response(
            outcomes.map(|outcome| v1::EventResult { result: Some(outcome), duplicate: false }).into(),
        );
        let body: Value = serde_json::from_str(response.body()).unwrap();
        assert_eq!(response.status(), status);
        let levels = [&body, &body["results"][0], &body["results"][1]];
        assert_eq!(levels.map(|level| level["error"]["may_be_stored"].as_bool()), may_be_stored);
        if status == 429 {
            assert_eq!(response.headers()["retry-after"], "2");
            assert_eq!(body["results"][0]["position"]["offset"], "18446744073709551615");
        }
    }
}

#[test]
fn idempotency_keys_come_from_the_header_or_from_every_event() {
    let (plain, keyed) = (r#"{"value":1}"#, r#"{"value":1,"idempotency_key":"a"}"#);
    for (header, event, key, expected_scope) in [
        ("", keyed, "a", KeyScope::Event),
        ("idempotency-key: b c", plain, "b c", KeyScope::Batch),
        (r#"idempotency-key: "b\"c""#, plain, "b\"c", KeyScope::Batch),
    ] {
        let call = decode_call("regions=2", &format!("{JSON}\n{header}"), &format!("[{event},{event}]"));
        let Ok(PublishCall::PublishOnce(request, scope)) = call else { panic!("{call:?}") };
        let keys = Vec::from_iter(request.events.iter().map(|event| event.idempotency_key.as_str()));
        assert_eq!((keys, scope, request.durability.unwrap().regions), (vec![key; 2], expected_scope, 2));
    }
    assert_refused(decode("", JSON, &format!("[{keyed},{plain}]")), 400, "only some events");
    assert_refused(decode("", &format!("{JSON}\nidempotency-key: b"), keyed), 400, "only one kind");
    assert_refused(decode("", JSON, r#"{"value":1,"idempotency_key":""}"#), 400, "1 to 256 bytes");
}

#[test]
fn delivery_time_becomes_a_header_in_every_format() {
    let time = "2026-06-15T12:00:00Z";
    for (headers, body, expected) in [
        (
            JSON.to_owned(),
            r#"{"deliver_at":1781524800000,"headers":{},"value":1}"#.to_owned(),
            "1781524800000",
        ),
        (JSON.to_owned(), format!(r#"{{"deliver_at":"{time}","value":1}}"#), time),
        (STRUCTURED.to_owned(), cloud_event(&format!(r#""deliverat":"{time}""#)), time),
        (format!("{BINARY}\nce-deliverat: {time}"), String::new(), time),
    ] {
        let header = v1::Header { key: "meridian-deliver-at".into(), value: Some(expected.into()) };
        assert!(events(&headers, &body)[0].headers.contains(&header), "{headers} {body}");
    }
    assert_refused(decode("", JSON, r#"{"deliver_at":1.5,"value":1}"#), 400, "milliseconds");
}
