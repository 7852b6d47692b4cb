//! Receives the flow-control credit of a subscriber.

use meridian_wire::{ApiError, Reason, v1};
use tonic::Status;
use v1::subscribe_request::Request as In;

use meridian_transport::request_messages::RequestStream;

/// The source of a subscription's flow-control credit.
pub(crate) enum Credits {
    /// The reader grants credit on its request stream.
    Given(Box<RequestStream<v1::SubscribeRequest>>),
    /// The reader cannot send further requests (a browser, for example). Up to this many bytes are in flight, and
    /// credit is refunded as they are consumed.
    AsTaken(i64),
}

impl Credits {
    /// Returns the next credit in bytes, or `None` if the reader has closed its request stream. Cancel safe.
    ///
    /// # Errors
    /// Fails if the next message is unreadable or is not a credit.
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

/// Converts a failure to read a request into an API error.
pub(crate) fn unreadable(status: &Status) -> ApiError {
    ApiError::from_status(status).unwrap_or_else(|| ApiError::new(Reason::InvalidArgument, status.message()))
}
