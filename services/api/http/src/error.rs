//! Maps API errors to HTTP statuses.

use http::StatusCode;
use meridian_wire::{ApiError, Reason};
use tonic::Code;

/// Limits messages that quote the request.
const MAX_MESSAGE_BYTES: usize = 512;

#[derive(Clone, Debug)]
pub(crate) struct HttpError {
    pub status: StatusCode,
    pub cause: ApiError,
    pub may_be_stored: bool,
}

impl HttpError {
    /// Creates an INVALID_ARGUMENT error with a specific status.
    pub fn new(status: StatusCode, message: impl AsRef<str>) -> Self {
        let message = message.as_ref();
        let message = &message[..message.floor_char_boundary(MAX_MESSAGE_BYTES)];
        Self { status, ..ApiError::new(Reason::InvalidArgument, message).into() }
    }

    pub fn bad_request(message: impl AsRef<str>) -> Self {
        Self::new(StatusCode::BAD_REQUEST, message)
    }

    pub fn too_large(unit: &str, limit: usize) -> Self {
        let message = format!("the request has more than {limit} {unit}; send fewer or smaller events");
        ApiError::new(Reason::BatchTooLarge, message).with("limit", limit).into()
    }

    /// Converts an error that `Publish` returned after it had received the events.
    pub fn from_publish(cause: ApiError) -> Self {
        let error = Self::from(cause);
        let is_rejection =
            error.status.is_client_error() || error.cause.reason.code() == Code::ResourceExhausted;
        Self { may_be_stored: !is_rejection, ..error }
    }
}

impl From<ApiError> for HttpError {
    fn from(cause: ApiError) -> Self {
        let status = match (cause.reason, cause.reason.code()) {
            (Reason::EventTooLarge | Reason::BatchTooLarge, _) => StatusCode::PAYLOAD_TOO_LARGE,
            (Reason::QuotaExceeded, _) => StatusCode::TOO_MANY_REQUESTS,
            _ if cause.metadata.get("cause").is_some_and(|cause| cause == "idempotency_key_reused") => {
                StatusCode::UNPROCESSABLE_ENTITY
            }
            (_, Code::InvalidArgument | Code::OutOfRange) => StatusCode::BAD_REQUEST,
            (_, Code::Unauthenticated) => StatusCode::UNAUTHORIZED,
            (_, Code::PermissionDenied) => StatusCode::FORBIDDEN,
            (_, Code::NotFound) => StatusCode::NOT_FOUND,
            (_, Code::FailedPrecondition | Code::Unimplemented) => StatusCode::CONFLICT,
            (_, Code::Unavailable | Code::ResourceExhausted) => StatusCode::SERVICE_UNAVAILABLE,
            (_, Code::DeadlineExceeded) => StatusCode::GATEWAY_TIMEOUT,
            _ => StatusCode::INTERNAL_SERVER_ERROR,
        };
        Self { status, cause, may_be_stored: false }
    }
}
