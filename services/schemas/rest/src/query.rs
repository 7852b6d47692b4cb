//! Parses the query parameters of the schema registry's REST requests. Unknown parameters are ignored.

use axum::http::Uri;

use crate::error::{INVALID_REQUEST_CODE, RestError, excerpt_for_error};

pub(crate) struct QueryParams(Vec<(String, String)>);

/// The part of a list that the `offset` and `limit` parameters select.
#[derive(Clone, Copy)]
pub(crate) struct PageRange {
    pub offset: usize,
    pub limit: usize,
}

impl PageRange {
    pub const ALL: Self = Self { offset: 0, limit: usize::MAX };

    pub fn apply_to<T>(self, items: impl IntoIterator<Item = T>) -> Vec<T> {
        items.into_iter().skip(self.offset).take(self.limit).collect()
    }
}

impl QueryParams {
    pub fn parse(uri: &Uri) -> Result<Self, RestError> {
        let pairs = axum::extract::Query::<Vec<(String, String)>>::try_from_uri(uri);
        pairs.map(|pairs| Self(pairs.0)).map_err(|error| RestError::new(400, error.body_text()))
    }

    pub fn all_values(&self, name: &'static str) -> impl Iterator<Item = &str> {
        self.0.iter().filter(move |(key, _)| key == name).map(|(_, value)| value.as_str())
    }

    /// Returns a parameter's first value that is not empty.
    pub fn string_param(&self, name: &'static str) -> Option<&str> {
        self.all_values(name).find(|value| !value.is_empty())
    }

    /// Ignores case, because the Python client sends `True` and `False`.
    pub fn bool_param(&self, name: &'static str) -> Result<bool, RestError> {
        let Some(value) = self.string_param(name) else { return Ok(false) };
        value.to_ascii_lowercase().parse().map_err(|_| invalid_param_error(name, value, "true or false"))
    }

    pub fn page(&self) -> Result<PageRange, RestError> {
        // A negative number selects the default.
        let number = |name: &'static str, default: usize| match self.string_param(name) {
            None => Ok(default),
            Some(value) => match value.parse::<i64>() {
                Ok(number) => Ok(usize::try_from(number).unwrap_or(default)),
                Err(_) => Err(invalid_param_error(name, value, "an integer")),
            },
        };
        Ok(PageRange { offset: number("offset", 0)?, limit: number("limit", usize::MAX)? })
    }

    /// Whether `format` asks for Protobuf schemas as descriptors in base64.
    pub fn wants_serialized_format(&self) -> Result<bool, RestError> {
        match self.string_param("format") {
            None | Some("default") => Ok(false),
            Some("serialized") => Ok(true),
            Some(other) => Err(RestError::new(
                INVALID_REQUEST_CODE,
                format!(
                    "format {:?} is not supported: omit the parameter, or use format=serialized",
                    excerpt_for_error(other)
                ),
            )),
        }
    }
}

fn invalid_param_error(name: &str, value: &str, expected: &str) -> RestError {
    RestError::new(
        INVALID_REQUEST_CODE,
        format!("invalid value {:?} for {name}: expected {expected}", excerpt_for_error(value)),
    )
}
