//! Mock receivers on loopback, based on the vendors' documentation. They reject what the real services are known to
//! reject.

use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard};

use aws_lc_rs::digest::{SHA256, digest};
use axum::extract::Query;
use axum::response::{IntoResponse as _, Response};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use http::{HeaderMap, StatusCode, Uri};
use meridian_types::{Clock as _, SystemClock};
use serde_json::{Value, json};

use crate::fixture::{API_KEY, SIGNING_KEY};

#[derive(Default)]
pub struct MockState {
    /// The accepted events, by id.
    pub accepted_events: BTreeMap<String, Value>,
    /// The number of duplicate events received.
    pub duplicate_count: usize,
    pub request_count: usize,
    /// The mock returns 503 once it has accepted this many events.
    pub outage_after_events: Option<usize>,
    /// The status and `Retry-After` value of the next responses.
    pub scripted_responses: VecDeque<(u16, String)>,
    /// If set, the next request is processed but its response is lost.
    pub lose_next_response: bool,
    /// Requests that contain this text are rejected.
    pub rejection_trigger_text: Option<&'static str>,
    /// JSON fields that override the defaults of the meter that the mock's list-meters endpoint returns.
    pub meter_settings: Value,
    /// Disables deduplication, like OpenMeter's default configuration.
    pub keeps_duplicates: bool,
    /// The test events sent by `meridian sink check`, in the format of OpenMeter's list-events response.
    pub sink_check_events: Vec<Value>,
}

pub struct MockService {
    pub address: SocketAddr,
    pub url: String,
    state: Arc<Mutex<MockState>>,
}

pub struct MockRequest {
    path: String,
    headers: HeaderMap,
    body: String,
}

type MockResponse = (u16, Value);

impl MockService {
    pub async fn start(handler: fn(&mut MockState, &MockRequest) -> MockResponse) -> Self {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let (address, state) = (listener.local_addr().unwrap(), Arc::<Mutex<MockState>>::default());
        let shared_state = state.clone();
        let handle_request = move |uri: Uri, headers: HeaderMap, body: String| {
            let request = MockRequest { path: uri.path().to_owned(), headers, body };
            std::future::ready(shared_state.lock().unwrap().respond(handler, &request))
        };
        tokio::spawn(axum::serve(listener, axum::Router::new().fallback(handle_request)).into_future());
        Self { address, url: format!("http://{address}"), state }
    }

    pub fn state(&self) -> MutexGuard<'_, MockState> {
        self.state.lock().unwrap()
    }

    pub fn accepted_count(&self) -> usize {
        self.state().accepted_events.len()
    }

    /// Sums one field over all accepted events. `pointer` is the JSON pointer to the field, a numeric string.
    pub fn sum_field(&self, pointer: &str) -> i128 {
        let parse_field =
            |event: &Value| Some(event.pointer(pointer)?.as_str().unwrap().parse::<i128>().unwrap());
        self.state().accepted_events.values().filter_map(parse_field).sum()
    }
}

impl MockState {
    fn respond(
        &mut self,
        handler: fn(&mut Self, &MockRequest) -> MockResponse,
        request: &MockRequest,
    ) -> Response {
        let status = |status_code| StatusCode::from_u16(status_code).unwrap();
        self.request_count += 1;
        if let Some((status_code, retry_after)) = self.scripted_responses.pop_front() {
            return (status(status_code), [("retry-after", retry_after)]).into_response();
        }
        if self.outage_after_events.is_some_and(|count| self.accepted_events.len() >= count) {
            return status(503).into_response();
        }
        let (status_code, body) = handler(self, request);
        let status_code = if std::mem::take(&mut self.lose_next_response) { 504 } else { status_code };
        (status(status_code), body.to_string()).into_response()
    }

    fn build_meter_list(&self, mut meter: Value) -> Value {
        for (key, value) in self.meter_settings.as_object().into_iter().flatten() {
            meter[key] = value.clone();
        }
        json!([meter])
    }

    fn accept(&mut self, id: &Value, event: &Value) {
        let id = id.as_str().unwrap();
        self.duplicate_count += usize::from(self.accepted_events.contains_key(id));
        self.accepted_events.entry(id.to_owned()).or_insert_with(|| event.clone());
    }
}

impl MockRequest {
    fn header(&self, name: &str) -> &str {
        self.headers.get(name).map_or("", |value| value.to_str().unwrap())
    }

    fn media_type(&self) -> &str {
        self.header("content-type").split(';').next().unwrap()
    }

    fn reject_bad_key(&self) -> Option<MockResponse> {
        let credentials = self.header("authorization");
        (credentials != format!("Bearer {API_KEY}"))
            .then(|| (401, json!({ "error": format!("Invalid API Key: {credentials}") })))
    }

    /// Parses the body. `None` if it does not match its media type or lacks an attribute that CloudEvents 1.0 requires.
    fn parse_cloud_events(&self) -> Option<Vec<Value>> {
        let events = match (self.media_type(), serde_json::from_str(&self.body).ok()?) {
            ("application/cloudevents+json", single @ Value::Object(_)) => vec![single],
            ("application/cloudevents-batch+json", Value::Array(batch)) => batch,
            _ => return None,
        };
        let is_valid = |event: &Value| {
            event["specversion"] == "1.0"
                && ["id", "source", "type", "subject"].iter().all(|key| is_non_empty_string(&event[key]))
                && event["time"].as_str().is_some_and(|time| time.parse::<jiff::Timestamp>().is_ok())
        };
        events.iter().all(is_valid).then_some(events)
    }
}

fn is_non_empty_string(value: &Value) -> bool {
    value.as_str().is_some_and(|text| !text.is_empty())
}

/// Implements HMAC-SHA256 from RFC 2104, independently of the library that the sink signs with.
fn compute_signature(key: &[u8], message: &str) -> String {
    let pad_key = |pad: u8| (0..64).map(|index| key.get(index).unwrap_or(&0) ^ pad).collect::<Vec<u8>>();
    let inner_digest = digest(&SHA256, &[&pad_key(0x36), message.as_bytes()].concat());
    format!("v1,{}", STANDARD.encode(digest(&SHA256, &[&pad_key(0x5c), inner_digest.as_ref()].concat())))
}

#[test]
fn mock_signature_matches_python_hmac() {
    assert_eq!(compute_signature(&SIGNING_KEY, "id.1.{}"), "v1,eqEradDQyJwjzx3o0+GZJuXoqg0ilMf1FVbgDmFiik4=");
}

pub fn handle_webhook(state: &mut MockState, request: &MockRequest) -> MockResponse {
    let [id, time, signatures] =
        ["webhook-id", "webhook-timestamp", "webhook-signature"].map(|name| request.header(name));
    let expected_signature = compute_signature(&SIGNING_KEY, &format!("{id}.{time}.{}", request.body));
    let is_fresh = time.parse::<u64>().is_ok_and(|time| time.abs_diff(SystemClock.now().0 / 1000) < 300);
    if id.contains('.')
        || !is_fresh
        || !signatures.split(' ').any(|signature| signature == expected_signature)
    {
        return (401, json!("no signature fits"));
    }
    match request.parse_cloud_events() {
        Some(_) if state.rejection_trigger_text.is_some_and(|text| request.body.contains(text)) => {
            (422, json!("not that one"))
        }
        Some(events) => {
            events.iter().for_each(|event| state.accept(&event["id"], event));
            (200, Value::Null)
        }
        None => (400, json!("no CloudEvents")),
    }
}

pub fn handle_stripe_request(state: &mut MockState, request: &MockRequest) -> MockResponse {
    let reject =
        |message: &str| (400, json!({ "error": { "type": "invalid_request_error", "message": message } }));
    if let Some(response) = request.reject_bad_key() {
        return response;
    }
    match (request.path.as_str(), request.media_type()) {
        ("/v1/billing/meters", _) => {
            let meter = json!({
                "event_name": "meridian_egress", "default_aggregation": { "formula": "sum" }, "event_time_window": null,
                "value_settings": { "event_payload_key": "value" }, "customer_mapping": { "event_payload_key": "stripe_customer_id" },
            });
            return (200, json!({ "data": state.build_meter_list(meter) }));
        }
        ("/v1/billing/meter_events", "application/x-www-form-urlencoded") => {}
        _ => return (404, Value::Null),
    }
    let Query(form) =
        Query::<BTreeMap<String, String>>::try_from_uri(&format!("/?{}", request.body).parse().unwrap())
            .unwrap();
    let expected_keys =
        ["event_name", "identifier", "payload[stripe_customer_id]", "payload[value]", "timestamp"];
    if !form.keys().eq(expected_keys) || form["event_name"].len() > 100 || form["identifier"].len() > 100 {
        return reject("A parameter is unknown, missing or too long.");
    }
    if !form["payload[value]"]
        .replacen('.', "", 1)
        .parse::<i64>()
        .is_ok_and(|value| value.abs() < 10_i64.pow(15))
    {
        return reject("The value must be a number of at most 15 significant digits.");
    }
    let now = SystemClock.now().0 / 1000;
    if !form["timestamp"].parse().is_ok_and(|time: u64| (now - 35 * 86_400..now + 300).contains(&time)) {
        return reject("The timestamp must be within the past 35 days.");
    }
    if state.accepted_events.contains_key(&form["identifier"]) {
        state.duplicate_count += 1;
        return reject(&format!("An event already exists with identifier {}.", form["identifier"]));
    }
    let event = json!(form);
    state.accept(&event["identifier"], &event);
    (200, json!({ "object": "billing.meter_event" }))
}

pub fn handle_lago(state: &mut MockState, request: &MockRequest) -> MockResponse {
    let validation_error_response = |details: Value| {
        (422, json!({ "status": 422, "code": "validation_errors", "error_details": details }))
    };
    if let Some(response) = request.reject_bad_key() {
        return response;
    }
    match (request.path.as_str(), request.media_type()) {
        ("/api/v1/billable_metrics", _) => {
            let meter = json!({ "code": "meridian_egress", "aggregation_type": "sum_agg", "field_name": "value", "recurring": false });
            return (200, json!({ "billable_metrics": state.build_meter_list(meter) }));
        }
        ("/api/v1/events/batch", "application/json") => {}
        _ => return (404, Value::Null),
    }
    let body: Value = serde_json::from_str(&request.body).unwrap();
    let events = body["events"].as_array().unwrap();
    if !(1..=100).contains(&events.len()) {
        return validation_error_response(json!({ "events": ["too_many_events"] }));
    }
    for (index, event) in events.iter().enumerate() {
        let has_required_fields = ["transaction_id", "external_subscription_id", "code"]
            .iter()
            .all(|key| is_non_empty_string(&event[key]));
        if !has_required_fields
            || event["timestamp"].as_u64().is_none_or(|time| time >= SystemClock.now().0 / 100)
        {
            return validation_error_response(
                json!({ index.to_string(): { "timestamp": ["invalid_format"] } }),
            );
        }
        // A duplicate makes Lago discard the whole batch.
        if state.accepted_events.contains_key(event["transaction_id"].as_str().unwrap()) {
            state.duplicate_count += 1;
            return validation_error_response(
                json!({ index.to_string(): { "transaction_id": ["value_already_exist"] } }),
            );
        }
    }
    events.iter().for_each(|event| state.accept(&event["transaction_id"], event));
    (200, body)
}

pub fn handle_openmeter(state: &mut MockState, request: &MockRequest) -> MockResponse {
    match (request.reject_bad_key(), request.path.as_str(), request.parse_cloud_events()) {
        (Some(response), ..) => response,
        (None, "/api/v1/meters", _) => {
            let meter = json!({ "slug": "egress", "eventType": "meridian_egress", "aggregation": "SUM", "valueProperty": "$.value" });
            (200, state.build_meter_list(meter))
        }
        (None, "/api/v1/events", None) if request.body.is_empty() => (200, json!(state.sink_check_events)),
        (None, "/api/v1/events", Some(events)) if events[0]["type"] == "meridian.check" => {
            let stored_event = json!({ "event": events[0] });
            if state.keeps_duplicates || !state.sink_check_events.contains(&stored_event) {
                state.sink_check_events.push(stored_event);
            }
            (204, Value::Null)
        }
        (None, "/api/v1/events", Some(events)) => {
            events.iter().for_each(|event| state.accept(&event["id"], event));
            (204, Value::Null)
        }
        (None, "/api/v1/events", None) => (400, json!({ "title": "Bad Request" })),
        _ => (404, Value::Null),
    }
}
