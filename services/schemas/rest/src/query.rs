//! Query parameters. Unknown parameters are ignored.

use axum::http::Uri;

use crate::error::{INVALID_REQUEST, RestError, excerpt};

pub(crate) struct Query(Vec<(String, String)>);

/// The part of a list that the `offset` and `limit` parameters select.
#[derive(Clone, Copy)]
pub(crate) struct Page {
    pub offset: usize,
    pub limit: usize,
}

impl Page {
    pub const ALL: Self = Self { offset: 0, limit: usize::MAX };

    pub fn select<T>(self, items: impl IntoIterator<Item = T>) -> Vec<T> {
        items.into_iter().skip(self.offset).take(self.limit).collect()
    }
}

impl Query {
    pub fn parse(uri: &Uri) -> Result<Self, RestError> {
        let pairs = axum::extract::Query::<Vec<(String, String)>>::try_from_uri(uri);
        pairs.map(|pairs| Self(pairs.0)).map_err(|error| RestError::new(400, error.body_text()))
    }

    pub fn all(&self, name: &'static str) -> impl Iterator<Item = &str> {
        self.0.iter().filter(move |(key, _)| key == name).map(|(_, value)| value.as_str())
    }

    /// Returns a parameter's first value that is not empty.
    pub fn text(&self, name: &'static str) -> Option<&str> {
        self.all(name).find(|value| !value.is_empty())
    }

    /// Ignores case, because the Python client sends `True` and `False`.
    pub fn flag(&self, name: &'static str) -> Result<bool, RestError> {
        let Some(value) = self.text(name) else { return Ok(false) };
        value.to_ascii_lowercase().parse().map_err(|_| invalid_value(name, value, "true or false"))
    }

    pub fn page(&self) -> Result<Page, RestError> {
        // A negative number selects the default.
        let number = |name: &'static str, default: usize| match self.text(name) {
            None => Ok(default),
            Some(value) => match value.parse::<i64>() {
                Ok(number) => Ok(usize::try_from(number).unwrap_or(default)),
                Err(_) => Err(invalid_value(name, value, "an integer")),
            },
        };
        Ok(Page { offset: number("offset", 0)?, limit: number("limit", usize::MAX)? })
    }

    /// Whether `format` asks for Protobuf schemas as descriptors in base64.
    pub fn serialized(&self) -> Result<bool, RestError> {
        match self.text("format") {
            None | Some("default") => Ok(false),
            Some("serialized") => Ok(true),
            Some(other) => Err(RestError::new(
                INVALID_REQUEST,
                format!(
                    "format {:?} is not supported: omit the parameter, or use format=serialized",
                    excerpt(other)
                ),
            )),
        }
    }
}

fn invalid_value(name: &str, value: &str, expected: &str) -> RestError {
    RestError::new(
        INVALID_REQUEST,
        format!("invalid value {:?} for {name}: expected {expected}", excerpt(value)),
    )
}
