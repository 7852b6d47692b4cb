//! The errors of a bucket. They reach logs and clients, so they contain neither request URLs nor response bodies, in
//! which stores repeat tokens and signatures.

use std::error::Error;
use std::sync::Arc;

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("cannot {action} in bucket {bucket}: {detail}; {}", .kind.remedy())]
pub struct BucketError {
    pub kind: BucketErrorKind,
    bucket: Arc<str>,
    action: String,
    detail: String,
}

impl BucketError {
    /// Whether the object does not exist. A missing bucket does not count.
    pub fn is_not_found(&self) -> bool {
        self.kind == BucketErrorKind::NotFound
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BucketErrorKind {
    NotFound,
    TimedOut,
    Throttled,
    /// The credentials are missing, invalid or expired, or lack a permission.
    Denied,
    NoSuchBucket,
    /// The prefix belongs to another cluster or region, or contains other data.
    PrefixInUse,
    /// The marker is missing, or is not the one that the region registered.
    WrongStore,
    Unavailable,
}

impl BucketErrorKind {
    /// The kind as a metric label.
    pub fn name(self) -> &'static str {
        match self {
            Self::NotFound => "not_found",
            Self::TimedOut => "timed_out",
            Self::Throttled => "throttled",
            Self::Denied => "denied",
            Self::NoSuchBucket => "no_such_bucket",
            Self::PrefixInUse => "prefix_in_use",
            Self::WrongStore => "wrong_store",
            Self::Unavailable => "unavailable",
        }
    }

    fn remedy(self) -> &'static str {
        match self {
            Self::NotFound => "check that no lifecycle rule or other program changes the bucket",
            Self::TimedOut => "check the store and the network, or raise tiering.request_timeout",
            Self::Throttled => "retry later, or raise the store's request limit",
            Self::Denied => {
                "check the credentials (tiering.credentials_file), their expiry and their permissions"
            }
            Self::NoSuchBucket => "create the bucket, or correct tiering.url",
            Self::PrefixInUse => "set tiering.url to an empty prefix for each region of each cluster",
            Self::WrongStore => {
                "set tiering.url to the region's original location on every node, or restore the marker"
            }
            Self::Unavailable => "check the store, tiering.endpoint and tiering.region",
        }
    }
}

/// An error without the name of its bucket and object.
#[derive(Debug)]
pub(crate) struct Fault(pub BucketErrorKind, pub String);

impl Fault {
    pub fn into_error(self, bucket: &str, action: String) -> BucketError {
        BucketError { kind: self.0, bucket: bucket.into(), action, detail: self.1 }
    }

    /// Classifies an error response, given as `STATUS REASON: BODY`.
    fn from_response(response: &str, is_missing_object: bool) -> Self {
        let (status, body) = response.split_once(':').unwrap_or((response, ""));
        let after_tag = body.split_once("<Code>").map_or("", |(_, rest)| rest);
        let code: String = after_tag.chars().take_while(char::is_ascii_alphanumeric).take(64).collect();
        let kind = match (status.get(..3).unwrap_or_default(), code.as_str()) {
            (_, "NoSuchBucket" | "ContainerNotFound") => BucketErrorKind::NoSuchBucket,
            _ if is_missing_object => BucketErrorKind::NotFound,
            ("401" | "403", _) | (_, "ExpiredToken" | "InvalidToken") => BucketErrorKind::Denied,
            ("429", _) | (_, "SlowDown" | "ServerBusy") => BucketErrorKind::Throttled,
            _ => BucketErrorKind::Unavailable,
        };
        let code = if code.is_empty() { code } else { format!(" ({code})") };
        Self(kind, format!("the store returned {status}{code}"))
    }
}

fn root_cause(mut error: &dyn Error) -> String {
    while let Some(source) = error.source() {
        error = source;
    }
    error.to_string()
}

pub(crate) fn is_range_beyond_object(error: &object_store::Error) -> bool {
    error.to_string().contains("non-2xx status code: 416")
        || root_cause(error).contains("but object was only")
}

impl From<object_store::Error> for Fault {
    /// `object_store` exposes statuses and transport errors only in its messages.
    fn from(error: object_store::Error) -> Self {
        use object_store::Error::{NotFound, PermissionDenied, Unauthenticated};
        if let Some((_, response)) = error.to_string().split_once("non-2xx status code: ") {
            return Self::from_response(response, matches!(error, NotFound { .. }));
        }
        let cause = root_cause(&error);
        // A URL's query starts with `?`, and a response body with `<` or `{`.
        let detail = cause.split(['?', '<', '{']).next().unwrap_or_default();
        let kind = match error {
            NotFound { .. } => return Self(BucketErrorKind::NotFound, "the object does not exist".into()),
            PermissionDenied { .. } | Unauthenticated { .. } => BucketErrorKind::Denied,
            _ if detail.contains("no data was transferred") => BucketErrorKind::TimedOut,
            _ => BucketErrorKind::Unavailable,
        };
        Self(kind, detail.to_owned())
    }
}
