//! Classifies failed calls as retryable or final.

use std::time::Duration;

use meridian_wire::{ApiError, Reason, is_passing, v1};
use tonic::{Code, Status};

use crate::SdkError;

/// A failure, classified by whether to retry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Fault {
    /// Another attempt may succeed.
    Retry {
        /// The minimum delay that the server requested.
        after: Option<Duration>,
        /// The server's reason, or `None` if the connection broke.
        reason: Option<Reason>,
        /// Human-readable description.
        text: String,
    },
    /// The server rejected the request, and retrying cannot help.
    Refused(ApiError),
    /// A final error that does not come from Meridian's API.
    Foreign { code: Code, message: String },
}

/// A connection failure that needs an operator, since retrying alone cannot fix it.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{what}")]
pub(crate) struct Barred {
    /// Describes the problem and its remedy.
    pub what: String,
    /// Whether the client's own certificate was rejected or has expired, which also locks out a client that connected
    /// before.
    pub is_own: bool,
}

/// Classifies a gRPC status.
pub(crate) fn of_status(status: &Status) -> Fault {
    if let Some(error) = ApiError::from_status(status) {
        return of_error(error, status.code());
    }
    match status.code() {
        // The code of a broken connection depends on when it broke.
        code if is_passing(code) || matches!(code, Code::Unknown | Code::Internal | Code::Cancelled) => {
            Fault::broken(text_of(status))
        }
        Code::Unimplemented if status.message().is_empty() => {
            let message =
                "the server does not support this call and may run an older version than this client"
                    .to_owned();
            Fault::Foreign { code: Code::Unimplemented, message }
        }
        code => Fault::Foreign { code, message: status.message().to_owned() },
    }
}

/// Classifies an error embedded in a response stream.
pub(crate) fn of_message(message: &v1::Error) -> Fault {
    let code = i32::try_from(message.code).map_or(Code::Unknown, Code::from_i32);
    of_error(ApiError::from_message(message), code)
}

/// Classifies by the sender's code, which also works for reasons that this build does not know.
fn of_error(error: ApiError, code: Code) -> Fault {
    if is_passing(code) {
        Fault::Retry { after: error.retry_after, reason: Some(error.reason), text: error.to_string() }
    } else {
        Fault::Refused(error)
    }
}

/// Formats a status with its chain of sources, since a transport status says little by itself.
pub(crate) fn text_of(status: &Status) -> String {
    let mut text = status.message().to_owned();
    let mut source = std::error::Error::source(status);
    while let Some(error) = source {
        let more = error.to_string();
        if !more.is_empty() && !text.contains(&more) {
            text = if text.is_empty() { more } else { format!("{text}: {more}") };
        }
        source = error.source();
    }
    if text.is_empty() { status.code().to_string() } else { text }
}

impl Fault {
    /// Builds the fault for a connection that broke or timed out.
    pub(crate) fn broken(text: impl Into<String>) -> Self {
        Self::Retry { after: None, reason: None, text: text.into() }
    }

    /// Converts the fault into the error to return when no more retries follow.
    pub(crate) fn give_up(self, endpoints: &str, waited: Duration) -> SdkError {
        let endpoints = endpoints.to_owned();
        match self {
            Self::Retry { text, .. } => SdkError::Unreachable { endpoints, waited, last: text },
            Self::Refused(error) => SdkError::Refused(error),
            Self::Foreign { code, message } => {
                SdkError::Foreign { endpoints, code: format!("{code:?}"), message }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_server_that_says_not_now_is_asked_again_when_it_said() {
        for reason in [Reason::Overloaded, Reason::NotLeader, Reason::DiskFull, Reason::DeadlineExceeded] {
            let error = ApiError::new(reason, "later").retry_after(Duration::from_millis(70));
            let expected = Fault::Retry {
                after: Some(Duration::from_millis(70)),
                reason: Some(reason),
                text: format!("{reason}: later"),
            };
            assert_eq!(of_status(&Status::from(error.clone())), expected);
            assert_eq!(of_message(&v1::Error::from(error)), expected);
        }
    }

    #[test]
    fn a_refusal_is_final() {
        for reason in [Reason::StreamNotFound, Reason::BadBatch, Reason::VersionConflict, Reason::Internal] {
            let error = ApiError::new(reason, "no");
            assert_eq!(of_status(&Status::from(error.clone())), Fault::Refused(error));
        }
    }

    #[test]
    fn a_broken_connection_is_tried_again_but_another_service_is_not() {
        assert!(matches!(of_status(&Status::unknown("transport error")), Fault::Retry { .. }));
        assert!(matches!(of_status(&Status::unavailable("refused")), Fault::Retry { .. }));
        let unknown = of_status(&Status::unimplemented(""));
        assert!(
            matches!(unknown, Fault::Foreign { message, .. } if message.contains("older version than this client"))
        );
    }

    #[test]
    fn an_unknown_reason_is_judged_by_its_code() {
        let mut error = v1::Error::from(ApiError::new(Reason::Overloaded, "later"));
        error.reason = "TOO_MANY_MOONS".into();
        assert!(matches!(of_message(&error), Fault::Retry { .. }));
    }
}
