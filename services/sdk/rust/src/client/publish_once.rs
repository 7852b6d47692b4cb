//! Makes one attempt at a `PublishOnce` call. The publisher decides what to retry.

use std::time::Duration;

use meridian_wire::fault::{self, CallFailure};
use meridian_wire::{ApiError, Reason, v1};
use tonic::Code;

use super::retries::{AttemptFailure, Retries};
use super::{Client, NodeIndex, event_client};
use crate::error::node_before_0_4_error;

/// The reason why a call has no results.
pub(crate) enum PublishOnceFailure {
    /// The error applies to every event of the call. It may be transient.
    Refused(ApiError),
    /// The node did not respond, or the credentials have changed. Another attempt may succeed.
    Interrupted(CallFailure),
}

pub(crate) async fn try_publish_once(
    client: &Client,
    request: v1::PublishOnceRequest,
    timeout: Duration,
) -> (NodeIndex, Result<v1::PublishResponse, PublishOnceFailure>) {
    let attempt = Retries::new(client).start_attempt(timeout, timeout);
    let (authorization, mut service) =
        (attempt.channel.authorization(), event_client(attempt.channel.clone()));
    let failure = tokio::select! {
        biased;
        result = service.publish_once(request) => match result {
            Ok(response) => {
                client.mark_healthy(attempt.node);
                return (attempt.node, Ok(response.into_inner()));
            }
            Err(status) => attempt.to_failure(status),
        },
        failure = attempt.wait_for_failure() => failure,
    };
    let (fault, error) = match failure {
        AttemptFailure::Status(status) => (
            client.retry_if_key_rotated(fault::classify_status(&status), authorization.as_ref()),
            ApiError::from_status(&status).filter(|error| error.reason.is_passing()),
        ),
        AttemptFailure::TimedOut => (CallFailure::from_transport_failure("request timed out"), None),
    };
    client.on_call_failed(attempt.node, Some(&fault));
    let failure = match (fault, error) {
        (CallFailure::Rejected(error), _) | (_, Some(error)) => PublishOnceFailure::Refused(error),
        (CallFailure::NonMeridianResponse { code: Code::Unimplemented, .. }, _) => {
            PublishOnceFailure::Refused(node_before_0_4_error("publish with an idempotency key"))
        }
        (CallFailure::NonMeridianResponse { code, message }, _) => {
            PublishOnceFailure::Refused(ApiError::new(Reason::Internal, format!("{code:?}: {message}")))
        }
        (fault @ CallFailure::Retryable { .. }, None) => PublishOnceFailure::Interrupted(fault),
    };
    (attempt.node, Err(failure))
}
