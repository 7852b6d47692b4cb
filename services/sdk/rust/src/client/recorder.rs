//! Turns the calls of a channel into dry runs, and records them. A call reaches the node unchanged only if its name
//! shows that it is a read.

use std::sync::Arc;

use bytes::Bytes;
use futures::future::BoxFuture;
use http_body::Frame;
use http_body_util::{BodyExt as _, StreamBody};
use meridian_wire::dry_run::DRY_RUN_READS;
use meridian_wire::{ApiError, GRPC_PREFIX_BYTES, NODE_METADATA_KEY, v1};
use parking_lot::Mutex;
use tonic::body::Body;
use tonic::codegen::http;
use tonic::metadata::MetadataMap;
use tonic::{Code, Request, Response, Status};

/// Size limit of a `ValidateChanges` response.
pub(super) const MAX_DRY_RUN_RESPONSE_BYTES: usize = 64 << 20;

const READ_VERBS: &[&str] = &[
    "Get",
    "List",
    "Lookup",
    "Check",
    "Preview",
    "Validate",
    "WhoAmI",
    "Latest",
    "Read",
    "Subscribe",
    "Digest",
    "Decode",
    "Export",
];

/// A `ValidateChanges` call in progress.
pub(super) type Validation = BoxFuture<'static, Result<Response<v1::ValidateChangesResponse>, Status>>;

#[derive(Default)]
pub(crate) struct Recording {
    /// The accepted changes.
    pub changes: Vec<v1::ProposedChange>,
    pub consequences: Vec<v1::Consequence>,
    pub is_node_too_old: bool,
    pub is_inconclusive: bool,
    /// Whether a change that lacks only a permission counts as accepted.
    defers_denials: bool,
    pub denial: Option<ApiError>,
}

impl Recording {
    fn outcome(&mut self, result: &v1::ChangeResult) -> Result<Bytes, ApiError> {
        match result.outcome() {
            Err(error) if self.defers_denials && error.metadata.contains_key("otherwise_valid") => {
                self.denial.get_or_insert(error);
                Ok(result.response.clone())
            }
            outcome => outcome,
        }
    }
}

#[derive(Clone, Default)]
pub(crate) struct Recorder(Arc<Mutex<Recording>>);

fn is_read(path: &str) -> bool {
    let method = path.rsplit('/').next().unwrap_or_default();
    READ_VERBS.iter().any(|verb| method.starts_with(verb))
}

impl Recorder {
    pub(crate) fn new(defers_denials: bool) -> Self {
        Self(Arc::new(Mutex::new(Recording { defers_denials, ..Recording::default() })))
    }

    pub(crate) fn take(&self) -> Recording {
        std::mem::take(&mut *self.0.lock())
    }

    /// Whether a call must be answered by [`Recorder::answer`].
    pub(super) fn intercepts(&self, path: &str) -> bool {
        !is_read(path) || (DRY_RUN_READS.contains(&path) && !self.0.lock().changes.is_empty())
    }

    /// Answers a unary call by validating it after the recorded changes.
    pub(super) async fn answer(
        self,
        request: http::Request<Body>,
        validate: impl FnOnce(Request<v1::ValidateChangesRequest>) -> Validation,
    ) -> Result<http::Response<Body>, Status> {
        let (parts, body) = request.into_parts();
        let frame = body.collect().await?.to_bytes();
        let request = frame.slice(GRPC_PREFIX_BYTES.min(frame.len())..);
        let change = v1::ProposedChange { method: parts.uri.path().to_owned(), request };
        let mut changes = self.0.lock().changes.clone();
        changes.push(change.clone());
        let mut request = Request::new(v1::ValidateChangesRequest { changes });
        *request.metadata_mut() = MetadataMap::from_headers(parts.headers);
        let response = validate(request).await;

        let mut recording = self.0.lock();
        recording.is_node_too_old |=
            response.as_ref().is_err_and(|status| status.code() == Code::Unimplemented);
        let (metadata, mut response, _) = response?.into_parts();
        let result = response.results.pop().ok_or_else(|| Status::data_loss("the dry run has no result"))?;
        // The last result is meaningless if an earlier change is no longer accepted.
        for earlier in &response.results {
            recording.outcome(earlier)?;
        }
        let outcome = recording.outcome(&result);
        // A temporary refusal is retried, or ends as `SdkError::Unreachable`.
        let is_final = outcome.as_ref().is_err_and(|error| !error.reason.is_passing());
        recording.is_inconclusive |= result.inconclusive && is_final && !is_read(&change.method);
        let mut response = unary_response(&outcome?);
        if let Some(node) = metadata.into_headers().remove(NODE_METADATA_KEY) {
            response.headers_mut().insert(NODE_METADATA_KEY, node);
        }
        if !is_read(&change.method) {
            recording.changes.push(change);
            recording.consequences.extend(result.consequences);
        }
        Ok(response)
    }
}

fn unary_response(message: &[u8]) -> http::Response<Body> {
    let mut frame = vec![0_u8];
    frame.extend_from_slice(&(message.len() as u32).to_be_bytes());
    frame.extend_from_slice(message);
    let mut trailers = http::HeaderMap::new();
    trailers.insert("grpc-status", http::HeaderValue::from_static("0"));
    let frames = [Frame::data(Bytes::from(frame)), Frame::trailers(trailers)];
    http::Response::new(Body::new(StreamBody::new(futures::stream::iter(frames.map(Ok::<_, Status>)))))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Like release 0.3.0, the fake has no `DryRunService`.
    #[cfg(feature = "fake")]
    #[tokio::test]
    async fn older_node_never_receives_the_change() {
        let admin = crate::fake::FakeBus::new().with_stream("orders", 1).client().admin();
        let preview = admin.dry_run(async |admin: crate::Admin| admin.delete_stream("orders").await).await;
        assert!(preview.unwrap().is_none());
        assert_eq!(admin.validate_changes(Vec::new()).await, Ok(None));
        admin.get_stream("orders").await.unwrap();
    }

    #[test]
    fn intercepts_every_change_and_write() {
        let writes = ["Publish", "Commit", "Heartbeat", "Receive", "Settle", "PlaceBatches", "RestoreCuts"];
        for call in meridian_access::CALLS {
            if call.is_audited_change || writes.contains(&call.method_name()) {
                assert!(Recorder::default().intercepts(call.path), "{}", call.path);
            }
        }
        assert!(DRY_RUN_READS.iter().all(|path| is_read(path)));
    }
}
