//! How a reader says that it takes more.

use meridian_wire::{ApiError, Reason, v1};
use tonic::Status;
use v1::subscribe_request::Request as In;

use meridian_transport::request_messages::RequestStream;

/// See the module.
pub(crate) enum Credits {
    /// It gives credit while it reads.
    Given(Box<RequestStream<v1::SubscribeRequest>>),
    /// It cannot say anything more, as browsers cannot: so many bytes are under way at once, and more once they were taken.
    AsTaken(i64),
}

impl Credits {
    /// The next credit in bytes; none: the reader has closed its side. Cancel safe.
    ///
    /// # Errors
    /// It says something else.
    pub async fn next(&mut self) -> Result<Option<u64>, ApiError> {
        let Self::Given(requests) = self else { return std::future::pending().await };
        match requests.message().await {
            Ok(Some((v1::SubscribeRequest { request: Some(In::Credit(credit)) }, _))) => {
                Ok(Some(credit.bytes))
            }
            Ok(Some(_)) => Err(ApiError::new(
                Reason::InvalidArgument,
                "only the first message of a subscription may be `start`; later messages must be `credit`",
            )),
            Ok(None) => Ok(None),
            Err(status) => Err(unreadable(&status)),
        }
    }
}

/// The error for a request that cannot be read.
pub(crate) fn unreadable(status: &Status) -> ApiError {
    ApiError::from_status(status).unwrap_or_else(|| ApiError::new(Reason::InvalidArgument, status.message()))
}
