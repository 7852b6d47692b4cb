//! Builds JSON responses. The status is 200 only if every event is stored with the requested durability.

use http::header::{ALLOW, CONTENT_TYPE, RETRY_AFTER, WWW_AUTHENTICATE};
use http::{HeaderValue, Response, StatusCode};
use meridian_wire::v1::event_result::Result as Outcome;
use meridian_wire::{ApiError, Reason, v1};
use serde_json::{Value, json};

use crate::error::HttpError;

pub(crate) fn json_response(body: String) -> Response<String> {
    let mut response = Response::new(body);
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
    response
}

/// Responds to a request whose events all failed with one error.
pub(crate) fn error_response(error: &HttpError) -> Response<String> {
    failure_response(error, format!("{{\"error\":{}}}\n", error_json(error)))
}

pub(crate) fn results_response(results: Vec<v1::EventResult>) -> Response<String> {
    let (event_count, mut failed_count, mut may_be_stored) = (results.len(), 0, false);
    let (mut first_error, mut retry_after, mut items) = (None, None, Vec::new());
    for result in results {
        let mut item = json!({});
        let error = match result.result {
            Some(Outcome::Position(position)) => {
                item["position"] = position_json(&position);
                if result.duplicate {
                    item["duplicate"] = true.into();
                }
                durability_error(&position)
            }
            Some(Outcome::Error(error)) => Some(ApiError::from_message(&error)),
            None => Some(ApiError::new(Reason::Internal, "Publish returned no result for the event")),
        };
        let error = error.map(HttpError::from_publish);
        may_be_stored |= error.as_ref().is_none_or(|error| error.may_be_stored);
        if let Some(error) = error {
            item["error"] = error_json(&error);
            failed_count += 1;
            retry_after = error.cause.retry_after.max(retry_after);
            first_error.get_or_insert(error);
        }
        // Text needs a fraction of the memory of a `Value`.
        items.push(item.to_string());
    }
    let items = items.join(",");
    let Some(HttpError { status, cause, .. }) = first_error else {
        return json_response(format!("{{\"results\":[{items}]}}\n"));
    };
    let message = format!(
        "{failed_count} of {event_count} events failed; see results. The first error: {}",
        cause.message
    );
    let error = HttpError { status, cause: ApiError { message, retry_after, ..cause }, may_be_stored };
    failure_response(&error, format!("{{\"error\":{},\"results\":[{items}]}}\n", error_json(&error)))
}

fn durability_error(position: &v1::Position) -> Option<ApiError> {
    (position.missing_regions > 0).then(|| {
        let message = format!(
            "the event is stored in {}, but {} of the required regions did not confirm it before the deadline. \
             Mirroring continues, and a retry without an idempotency key would store the event twice",
            position.regions.join(", "),
            position.missing_regions
        );
        ApiError::new(Reason::DeadlineExceeded, message)
    })
}

fn failure_response(error: &HttpError, body: String) -> Response<String> {
    let mut response = json_response(body);
    *response.status_mut() = error.status;
    let headers = response.headers_mut();
    if let Some(delay) = error.cause.retry_after {
        headers.insert(RETRY_AFTER, HeaderValue::from(delay.as_secs_f64().ceil() as u64));
    }
    if error.status == StatusCode::UNAUTHORIZED {
        headers.insert(WWW_AUTHENTICATE, HeaderValue::from_static("Bearer"));
    } else if error.status == StatusCode::METHOD_NOT_ALLOWED {
        headers.insert(ALLOW, HeaderValue::from_static("POST"));
    }
    response
}

fn error_json(error: &HttpError) -> Value {
    json!({
        "reason": error.cause.reason.as_str(),
        "message": error.cause.message,
        "metadata": error.cause.metadata,
        "may_be_stored": error.may_be_stored,
    })
}

/// Writes 64-bit integers as strings, because JavaScript rounds numbers above 2^53.
fn position_json(position: &v1::Position) -> Value {
    let lane = position.lane.unwrap_or_default();
    let origin = lane.origin.unwrap_or_default();
    json!({
        "stream_id": lane.stream_id.to_string(),
        "partition": lane.partition,
        "origin": { "region": origin.region, "incarnation": origin.incarnation },
        "offset": position.offset.to_string(),
        "hlc": position.hlc.to_string(),
        "regions": position.regions,
    })
}
