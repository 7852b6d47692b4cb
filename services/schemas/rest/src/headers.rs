//! Reads a request's credentials and media types.

use axum::http::HeaderMap;
use axum::http::header::{ACCEPT, AUTHORIZATION, CONTENT_TYPE};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;

use crate::error::{RestError, excerpt_for_error};

pub(crate) const DEFAULT_MEDIA_TYPE: &str = "application/vnd.schemaregistry.v1+json";
const MEDIA_TYPES: [&str; 3] =
    [DEFAULT_MEDIA_TYPE, "application/vnd.schemaregistry+json", "application/json"];
const API_KEY_PREFIX: &str = "mk_";

/// Returns the API key in the `Authorization` header, if there is one.
pub(crate) fn api_key_from_headers(headers: &HeaderMap) -> Result<Option<String>, RestError> {
    let Some(value) = headers.get(AUTHORIZATION) else { return Ok(None) };
    let key =
        value.to_str().ok().and_then(|value| value.split_once(' ')).and_then(|(scheme, token)| match scheme
            .to_ascii_lowercase()
            .as_str()
        {
            "bearer" => Some(token.trim().to_owned()),
            "basic" => parse_basic_auth(token.trim()),
            _ => None,
        });
    let message = "invalid Authorization header: expected Basic authentication with an API key as the password, or \
                   an API key as a bearer token";
    key.map(Some).ok_or_else(|| RestError::new(401, message))
}

/// Accepts `ANY:mk_ID_SECRET`, `ID:SECRET` and `mk_ID:SECRET`.
fn parse_basic_auth(token: &str) -> Option<String> {
    let credentials = String::from_utf8(STANDARD.decode(token).ok()?).ok()?;
    // Split at the last colon, because a principal's name may contain one and a key does not.
    let (user, password) = credentials.rsplit_once(':')?;
    if password.starts_with(API_KEY_PREFIX) {
        return Some(password.to_owned());
    }
    Some(format!("{API_KEY_PREFIX}{}_{password}", user.strip_prefix(API_KEY_PREFIX).unwrap_or(user)))
}

/// Chooses the response's media type from the `Accept` header.
pub(crate) fn response_media_type(headers: &HeaderMap) -> Result<&'static str, RestError> {
    let values = headers.get_all(ACCEPT).into_iter().filter_map(|value| value.to_str().ok());
    let ranges: Vec<&str> =
        values.flat_map(|value| value.split(',')).filter(|range| !range.trim().is_empty()).collect();
    if ranges.is_empty() {
        return Ok(DEFAULT_MEDIA_TYPE);
    }
    let offers = ranges.into_iter().filter_map(|range| {
        let mut parts = range.split(';').map(str::trim);
        let media_type = match parts.next()? {
            name if name.starts_with('*') || name == "application/*" => DEFAULT_MEDIA_TYPE,
            name => MEDIA_TYPES.into_iter().find(|known| known.eq_ignore_ascii_case(name))?,
        };
        let weight = parts.find_map(|part| part.strip_prefix("q=")?.parse::<f32>().ok()).unwrap_or(1.0);
        (weight > 0.0).then_some((media_type, weight))
    });
    // `max_by` returns the last of equal items, so reverse the order to prefer the first.
    let best = offers.rev().max_by(|a, b| a.1.total_cmp(&b.1));
    best.map(|(media_type, _)| media_type).ok_or_else(|| {
        RestError::new(
            406,
            format!("unsupported Accept header: expected {DEFAULT_MEDIA_TYPE} or application/json"),
        )
    })
}

/// Checks the `Content-Type` of a request that has a body.
pub(crate) fn check_content_type(headers: &HeaderMap) -> Result<(), RestError> {
    let Some(value) = headers.get(CONTENT_TYPE) else { return Ok(()) };
    let name = value.to_str().unwrap_or_default().split(';').next().unwrap_or_default().trim();
    if MEDIA_TYPES
        .into_iter()
        .chain(["application/octet-stream"])
        .any(|known| known.eq_ignore_ascii_case(name))
    {
        return Ok(());
    }
    let message = format!(
        "unsupported Content-Type {:?}: expected {DEFAULT_MEDIA_TYPE} or application/json",
        excerpt_for_error(name)
    );
    Err(RestError::new(415, message))
}
