//! Classifies failed calls as retryable or final.

use std::time::Duration;

use tonic::{Code, Status};

use crate::{ApiError, Reason, is_transient_code, v1};

/// A failure, classified by whether to retry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CallFailure {
    /// Another attempt may succeed.
    Retryable {
        /// The minimum delay before a retry, if the server requested one.
        retry_after: Option<Duration>,
        /// The server's reason, or `None` if the connection broke.
        reason: Option<Reason>,
        /// Human-readable description.
        description: String,
    },
    /// The server rejected the request, and retrying cannot help.
    Rejected(ApiError),
    /// A gRPC error that does not come from Meridian's API and is not retried.
    NonMeridianResponse { code: Code, message: String },
}

/// A connection failure that needs an operator, since retrying alone cannot fix it.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct ConnectError {
    /// Describes the problem and its remedy.
    pub message: String,
    /// Whether the client's own certificate was rejected or has expired. This failure can affect even a client that has
    /// connected successfully before.
    pub is_client_cert_error: bool,
}

/// Classifies a gRPC status.
pub fn classify_status(status: &Status) -> CallFailure {
    if let Some(error) = ApiError::from_status(status) {
        return classify_error(error, status.code());
    }
    match status.code() {
        // Retry these codes too, because a broken connection yields different codes depending on when it broke.
        code if is_transient_code(code)
            || matches!(code, Code::Unknown | Code::Internal | Code::Cancelled) =>
        {
            CallFailure::from_transport_failure(describe_status(status))
        }
        Code::Unimplemented if status.message().is_empty() => {
            let message =
                "the server does not support this call and may run an older version than this client"
                    .to_owned();
            CallFailure::NonMeridianResponse { code: Code::Unimplemented, message }
        }
        code => CallFailure::NonMeridianResponse { code, message: status.message().to_owned() },
    }
}

/// Classifies an error embedded in a response stream.
pub fn classify_embedded_error(message: &v1::Error) -> CallFailure {
    let code = i32::try_from(message.code).map_or(Code::Unknown, Code::from_i32);
    classify_error(ApiError::from_message(message), code)
}

/// Classifies an API error by its gRPC status code, which also works for reasons that this build does not know.
fn classify_error(error: ApiError, code: Code) -> CallFailure {
    if is_transient_code(code) {
        CallFailure::Retryable {
            retry_after: error.retry_after,
            reason: Some(error.reason),
            description: error.to_string(),
        }
    } else {
        CallFailure::Rejected(error)
    }
}

/// Formats a status with its chain of sources, since a transport status says little by itself.
pub fn describe_status(status: &Status) -> String {
    let mut description = status.message().to_owned();
    let mut source = std::error::Error::source(status);
    while let Some(error) = source {
        let cause = error.to_string();
        if !cause.is_empty() && !description.contains(&cause) {
            description = if description.is_empty() { cause } else { format!("{description}: {cause}") };
        }
        source = error.source();
    }
    if description.is_empty() { status.code().to_string() } else { description }
}

impl CallFailure {
    /// Builds the fault for a connection that broke or timed out.
    pub fn from_transport_failure(text: impl Into<String>) -> Self {
        Self::Retryable { retry_after: None, reason: None, description: text.into() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn transient_error_is_retried_after_requested_delay() {
        for reason in [Reason::Overloaded, Reason::NotLeader, Reason::DiskFull, Reason::DeadlineExceeded] {
            let error = ApiError::new(reason, "later").retry_after(Duration::from_millis(70));
            let expected = CallFailure::Retryable {
                retry_after: Some(Duration::from_millis(70)),
                reason: Some(reason),
                description: format!("{reason}: later"),
            };
            assert_eq!(classify_status(&Status::from(error.clone())), expected);
            assert_eq!(classify_embedded_error(&v1::Error::from(error)), expected);
        }
    }

    #[test]
    fn rejection_is_not_retried() {
        for reason in [Reason::StreamNotFound, Reason::BadBatch, Reason::VersionConflict, Reason::Internal] {
            let error = ApiError::new(reason, "no");
            assert_eq!(classify_status(&Status::from(error.clone())), CallFailure::Rejected(error));
        }
    }

    #[test]
    fn retries_transport_error_but_not_unimplemented_call() {
        assert!(matches!(
            classify_status(&Status::unknown("transport error")),
            CallFailure::Retryable { .. }
        ));
        assert!(matches!(classify_status(&Status::unavailable("refused")), CallFailure::Retryable { .. }));
        let unimplemented_fault = classify_status(&Status::unimplemented(""));
        assert!(
            matches!(unimplemented_fault, CallFailure::NonMeridianResponse { message, .. } if message.contains("older version than this client"))
        );
    }

    #[test]
    fn classifies_unknown_reason_by_status_code() {
        let mut error = v1::Error::from(ApiError::new(Reason::Overloaded, "later"));
        error.reason = "TOO_MANY_MOONS".into();
        assert!(matches!(classify_embedded_error(&error), CallFailure::Retryable { .. }));
    }
}
