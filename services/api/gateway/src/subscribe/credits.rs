//! Flow control for subscriptions: receives the credit (in bytes) that a subscriber grants.

use meridian_wire::{ApiError, Reason, v1};
use tonic::Status;
use v1::subscribe_request::Request as RequestKind;

use meridian_transport::request_messages::RequestStream;

/// The source of a subscription's flow-control credit.
pub(crate) enum CreditSource {
    /// The reader grants credit on its request stream.
    GrantedByClient(Box<RequestStream<v1::SubscribeRequest>>),
    /// Credit is granted automatically, for a reader that cannot send further requests (a browser, for example). The
    /// value is the maximum number of bytes in flight. Credit is refunded as the reader consumes those bytes.
    Automatic(i64),
}

impl CreditSource {
    /// Returns the next credit in bytes, or `None` if the reader has closed its request stream. Cancel safe.
    ///
    /// # Errors
    /// Fails if the next message is unreadable or is not a credit.
    pub async fn next_credit(&mut self) -> Result<Option<u64>, ApiError> {
        let Self::GrantedByClient(requests) = self else { return std::future::pending().await };
        match requests.message().await {
            Ok(Some((v1::SubscribeRequest { request: Some(RequestKind::Credit(credit)) }, _))) => {
                Ok(Some(credit.bytes))
            }
            Ok(Some(_)) => Err(ApiError::new(
                Reason::InvalidArgument,
                "only the first message of a subscription may be `start`; later messages must be `credit`",
            )),
            Ok(None) => Ok(None),
            Err(status) => Err(request_status_to_api_error(&status)),
        }
    }
}

/// Converts a failure to read a request into an API error.
pub(crate) fn request_status_to_api_error(status: &Status) -> ApiError {
    ApiError::from_status(status).unwrap_or_else(|| ApiError::new(Reason::InvalidArgument, status.message()))
}
