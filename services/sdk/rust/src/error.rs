//! The error type of calls to the cluster.

use std::collections::BTreeSet;
use std::time::Duration;

use meridian_types::NameError;
use meridian_wire::fault::CallFailure;
use meridian_wire::{ApiError, Reason, v1};

/// An error from a call to the cluster.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SdkError {
    /// No endpoint was given.
    #[error("no endpoint given; specify at least one node as https://HOST:PORT or http://HOST:PORT")]
    NoEndpoints,
    /// An endpoint is invalid.
    #[error("invalid endpoint {endpoint:?}: {reason}; expected https://HOST:PORT or http://HOST:PORT")]
    Endpoint {
        /// The endpoint as given.
        endpoint: String,
        /// The reason why the endpoint is invalid.
        reason: String,
    },
    /// A name is invalid.
    #[error(transparent)]
    Name(#[from] NameError),
    /// The server rejected the request.
    #[error(transparent)]
    Refused(#[from] ApiError),
    /// No node was reachable and able to serve the request before the retries timed out.
    #[error(
        "request to {endpoints} failed after retrying for {:.1} s (last error: {last}){}",
        waited.as_secs_f64(),
        advice_after(last)
    )]
    Unreachable {
        /// The endpoints that were tried.
        endpoints: String,
        /// The time spent retrying.
        waited: Duration,
        /// The last error.
        last: String,
    },
    /// A failure outside Meridian's API that retrying cannot fix: the server is not a Meridian node, does not support
    /// the call, or one side rejected the connection.
    #[error("{}", describe_non_meridian_response(endpoints, code, message))]
    Foreign {
        /// The endpoints that were tried.
        endpoints: String,
        /// The gRPC status code. Empty if the connection failed before the call, for example because of an untrusted
        /// certificate.
        code: String,
        /// The error message.
        message: String,
    },
    /// The server's response violates the protocol.
    #[error("invalid response from the server: {0}; check that the client and node versions are compatible")]
    Protocol(String),
}

impl SdkError {
    /// Converts the last failure of a call into the error to return when no more retries follow.
    pub(crate) fn from_failure(failure: CallFailure, endpoints: &str, waited: Duration) -> Self {
        let endpoints = endpoints.to_owned();
        match failure {
            CallFailure::Retryable { description, .. } => {
                Self::Unreachable { endpoints, waited, last: description }
            }
            CallFailure::Rejected(error) => Self::Refused(error),
            CallFailure::NonMeridianResponse { code, message } => {
                Self::Foreign { endpoints, code: format!("{code:?}"), message }
            }
        }
    }

    /// If the request failed because the node's region does not store the stream or tenant, returns the regions that do.
    pub fn allowed_regions(&self) -> Option<Vec<&str>> {
        match self {
            Self::Refused(error) => error.allowed_regions(),
            _ => None,
        }
    }

    /// If the schema registry rejected the request, returns the `error_code` of its REST API, such as 40401 for an
    /// unknown subject or 409 for an incompatible schema.
    pub fn registry_code(&self) -> Option<u32> {
        let Self::Refused(error) = self else { return None };
        error.metadata.get("registry_code")?.parse().ok()
    }
}

/// A node that reports another one as unreachable is running and ready.
fn advice_after(last_error: &str) -> &'static str {
    match last_error.split_once(':').and_then(|(reason, _)| Reason::parse(reason)) {
        Some(Reason::NodeUnreachable) => "",
        _ => "; check that a node is running at that address and is ready",
    }
}

/// Builds the error for an `action` that a node's release does not support.
pub(crate) fn node_too_old_error(action: &str) -> SdkError {
    let message = format!("cannot {action}: a node runs a release older than 0.3.0; upgrade all nodes");
    ApiError::new(Reason::VersionUnsupported, message).into()
}

/// Replaces the error for an unimplemented call with [`node_too_old_error`].
pub(crate) fn explain_unimplemented(error: SdkError, action: &str) -> SdkError {
    match error {
        SdkError::Foreign { code, .. } if code == "Unimplemented" => node_too_old_error(action),
        error => error,
    }
}

/// Builds the error for an `action` that needs release 0.4.0.
pub(crate) fn node_before_0_4_error(action: &str) -> ApiError {
    let message = format!("cannot {action}: a node runs a release older than 0.4.0; upgrade all nodes");
    ApiError::new(Reason::VersionUnsupported, message)
}

/// Replaces the error for an unimplemented call with [`node_before_0_4_error`].
pub(crate) fn explain_unimplemented_before_0_4(error: SdkError, action: &str) -> SdkError {
    match error {
        SdkError::Foreign { code, .. } if code == "Unimplemented" => node_before_0_4_error(action).into(),
        error => error,
    }
}

/// Builds the error for a principal that has grants in several tenants, so that the node cannot pick a default one.
pub(crate) fn ambiguous_tenant_error(identity: &v1::WhoAmIResponse) -> SdkError {
    let tenants = identity.grants.iter().filter_map(|grant| Some(grant.resource.split_once('/')?.0));
    let tenant_names = Vec::from_iter(tenants.collect::<BTreeSet<&str>>());
    let message = format!(
        "principal {} has access to several tenants; specify one of {}",
        identity.principal,
        tenant_names.join(", ")
    );
    ApiError::new(Reason::InvalidArgument, message).into()
}

fn describe_non_meridian_response(endpoints: &str, code: &str, message: &str) -> String {
    match code {
        "" => format!("{endpoints}: {message}"),
        code => format!(
            "{endpoints} responded with {code}: {message}; check that the endpoint is a Meridian client listener"
        ),
    }
}
