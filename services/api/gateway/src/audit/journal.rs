//! Writes audit records to this region's lane of the audit stream.
//!
//! If the lane is not writable, the catalog buffers the records until some region can publish them.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use meridian_access::{AuditEvent, AuditStage, without_secrets};
use meridian_batch::Event;
use meridian_metadata::catalog::FeatureLevel;
use meridian_metadata::catalog::{AuditChange, Change, Outcome, StreamRow};
use meridian_types::{Partition, Timestamp};
use meridian_wire::{ApiError, Reason};
use tokio::time::Instant;

use crate::audit::changes::Ended;
use crate::gateway::Gateway;
use crate::gateway::caller::Caller;
use crate::own_events::publish_own;

/// Timeout for storing a record that a change waits for. Roughly the duration of an election.
const STORED_WITHIN: Duration = Duration::from_secs(3);
/// Timeout for writes that no caller waits for. A write that times out may still succeed, which duplicates the record.
const STORED_AT_LAST: Duration = Duration::from_secs(3600);
/// Maximum time that a response is delayed while its outcome is recorded.
const ANSWER_AFTER: Duration = Duration::from_secs(1);
/// Interval between checks for pending records.
const LOOK_EVERY: Duration = Duration::from_secs(1);
const AGAIN: Duration = Duration::from_secs(5);
/// Time that each region gets to publish the records buffered in the catalog before the next region tries.
const TURN: Duration = Duration::from_secs(5);
/// Maximum number of catalog-buffered records published in one batch.
const AT_ONCE: usize = 100;

/// Serialises a record with secrets redacted. Callers sometimes send a key in place of its id, and audit readers must
/// not see it.
fn json(event: &AuditEvent) -> Result<Bytes, ApiError> {
    let json = serde_json::to_string(event);
    let json = json.map_err(|error| ApiError::new(Reason::Internal, error.to_string()))?;
    Ok(without_secrets(&json).into())
}

/// Wraps a record in a stream event keyed by its principal.
fn event_of(json: Bytes) -> Event {
    // A record from another release may have unknown fields, so the original bytes are published.
    let known: AuditEvent = serde_json::from_slice(&json).unwrap_or_default();
    Event {
        key: known.principal.map(Bytes::from),
        value: Some(json),
        timestamp: Timestamp(known.time_ms),
        ..Event::default()
    }
}

impl Gateway {
    /// Whether changes and denials are audited. Requires authentication, and that all nodes support the audit stream.
    pub fn keeps_audit(&self) -> bool {
        self.config().authentication && self.catalog().state().has_level(FeatureLevel::Audit)
    }

    /// Creates an audit event for the current call, or for this node's own action if there is no call.
    pub fn audit_event(&self, stage: AuditStage) -> AuditEvent {
        let me = self.me();
        let (time_ms, region) = (self.clock().now().0, me.region.to_string());
        let event = AuditEvent { stage, time_ms, node: me.node.0, region, ..AuditEvent::default() };
        let Some(incoming) = self.incoming() else {
            let id = format!("{:032x}", rand::random::<u128>());
            return AuditEvent { id, principal: Some(format!("node:{}", me.node)), ..event };
        };
        let key = match self.caller() {
            Caller::Known(known) => known.key(),
            Caller::Nobody | Caller::Anyone(_) => None,
        };
        let request_id = incoming.request_id();
        AuditEvent {
            id: incoming.id(),
            principal: self.principal().map(ToString::to_string),
            api_key: key.map(|id| id.to_string()),
            from: incoming.from.map(|from| from.to_string()),
            call: incoming.call.map(|call| call.name()),
            request_id: request_id.and_then(|id| id.to_str().ok().map(str::to_owned)),
            ..event
        }
    }

    /// Queues an audit event if `error` is an authentication, authorization or audit failure.
    pub(crate) fn note_refusal(&self, error: &ApiError) {
        use Reason::{AuditUnavailable, PermissionDenied, Unauthenticated};
        let is_recorded = matches!(error.reason, AuditUnavailable | PermissionDenied | Unauthenticated);
        if self.incoming().is_none() || !is_recorded {
            return;
        }
        self.queue_refusal(self.audit_event(AuditStage::Refused), error);
    }

    /// Records that the admin listener denied a request for a path such as `/metrics`.
    pub fn note_admin_refusal(&self, path: &str, from: std::net::SocketAddr, error: &ApiError) {
        let event = self.for_call(path, &http::HeaderMap::new(), Some(from)).audit_event(AuditStage::Refused);
        self.queue_refusal(AuditEvent { call: Some(path.to_owned()), ..event }, error);
    }

    fn queue_refusal(&self, event: AuditEvent, error: &ApiError) {
        // If the call was never admitted, only the error names the principal.
        let principal = event.principal.clone().or_else(|| error.metadata.get("principal").cloned());
        let event = AuditEvent { principal, on: error.metadata.get("resource").cloned(), ..event };
        self.refusals().lock().note(Ended::with(error).put_into(event));
    }

    /// Stores an audit record durably.
    ///
    /// # Errors
    /// AUDIT_UNAVAILABLE if neither the region nor the catalog can store it.
    pub(crate) async fn write_audit(&self, event: &AuditEvent) -> Result<(), ApiError> {
        self.write_within(event, STORED_WITHIN).await
    }

    async fn write_within(&self, event: &AuditEvent, within: Duration) -> Result<(), ApiError> {
        let json = json(event)?;
        let Err(lane) = self.publish_audit(vec![json.clone()], within).await else { return Ok(()) };
        let catalog = match self.propose_change(Change::Audit(AuditChange::Keep(json))).await {
            Ok(_) => {
                tracing::warn!(error = %lane, "this region cannot write to the audit stream; audit events are stored in the catalog \
                 until the stream is writable");
                return Ok(());
            }
            Err(error) => error,
        };
        let message = format!(
            "cannot apply the change, because its audit record could not be stored in this region ({}) \
             or in the catalog ({}). Check that a majority of the nodes of the region, or of the \
             catalog, is running and has free disk space",
            lane.reason, catalog.reason
        );
        Err(ApiError::new(Reason::AuditUnavailable, message).retry_after(Duration::from_secs(1)))
    }

    /// Stores the outcome of a change, retrying in the background. Waits for at most `OUTCOME_WAIT_TIMEOUT`.
    pub(crate) async fn write_outcome(&self, event: AuditEvent) {
        let gateway = self.clone();
        let written = tokio::spawn(async move {
            let mut within = STORED_WITHIN;
            while let Err(error) = gateway.write_within(&event, within).await {
                tracing::warn!(%error, id = event.id, "failed to record the outcome of a change in the audit stream; will retry");
                if gateway.is_draining() {
                    return;
                }
                within = (2 * within).min(STORED_AT_LAST);
                tokio::time::sleep(AGAIN).await;
            }
        });
        let _ = tokio::time::timeout(ANSWER_AFTER, written).await;
    }

    /// Publishes records to this region's lane. The future is boxed so that it does not enlarge every call, as few
    /// calls are changes.
    fn publish_audit(&self, records: Vec<Bytes>, within: Duration) -> BoxFuture<'_, Result<(), ApiError>> {
        Box::pin(async move {
            let row = self.open_audit().await?;
            publish_own(self, &row, records.into_iter().map(event_of).collect(), within).await.map(drop)
        })
    }

    /// Returns the audit stream, creating it if necessary.
    async fn open_audit(&self) -> Result<Arc<StreamRow>, ApiError> {
        if let Some(row) = self.catalog().state().audit_stream() {
            return Ok(row.clone());
        }
        match self.propose_change(Change::Audit(AuditChange::Open)).await? {
            Outcome::StreamCreated { stream, .. } => Ok(stream),
            other => Err(ApiError::new(
                Reason::Internal,
                format!("unexpected response from the catalog: {other:?}"),
            )),
        }
    }

    /// Runs the audit background tasks: creates the stream, then writes denials and the records buffered in the
    /// catalog.
    pub async fn keep_audit(self) {
        tokio::join!(self.keep_audit_open(), self.keep_writing_refusals(), self.keep_publishing_waiting());
    }

    async fn keep_audit_open(&self) {
        while self.config().authentication {
            let opened = async {
                self.raise_feature_level(FeatureLevel::Audit).await?;
                self.open_audit().await
            };
            match opened.await {
                Ok(_) => return,
                Err(error) => tracing::debug!(%error, "failed to open the audit stream; will retry"),
            }
            tokio::time::sleep(AGAIN).await;
        }
    }

    async fn keep_writing_refusals(&self) {
        while self.config().authentication {
            tokio::time::sleep(LOOK_EVERY).await;
            if self.keeps_audit() {
                let due = self.refusals().lock().take(self.clock().now());
                self.write_refusals(due, STORED_AT_LAST).await;
            }
        }
    }

    /// Writes the remaining aggregated denials. Call this at shutdown, once no more can arrive.
    pub async fn finish_audit(&self) {
        if self.keeps_audit() {
            let last = self.refusals().lock().take_last(self.clock().now());
            self.write_refusals(last, STORED_WITHIN).await;
        }
    }

    async fn write_refusals(&self, events: Vec<AuditEvent>, within: Duration) {
        if events.is_empty() {
            return;
        }
        let records = events.iter().map(json).collect::<Result<Vec<_>, _>>();
        let written = match records {
            Ok(records) => self.publish_audit(records, within).await,
            Err(error) => Err(error),
        };
        if let Err(error) = written {
            tracing::debug!(%error, "failed to record denied requests in the audit stream; will retry");
            let mut refusals = self.refusals().lock();
            events.into_iter().for_each(|event| refusals.note(event));
        }
    }

    /// Publishes the records buffered in the catalog. One node per region does this, and regions start one after
    /// another.
    async fn keep_publishing_waiting(&self) {
        let mut since = None;
        loop {
            tokio::time::sleep(LOOK_EVERY).await;
            let state = self.catalog().state();
            if state.audit_waiting().next().is_none() {
                since = None;
                continue;
            }
            let home = self.host().home().region;
            let before = state.regions().take_while(|region| region.id != home).count();
            let turn = TURN * u32::try_from(before).unwrap_or(u32::MAX);
            if since.get_or_insert_with(Instant::now).elapsed() >= turn
                && let Err(error) = self.publish_waiting().await
            {
                tracing::debug!(%error, "failed to publish the audit events stored in the catalog; will retry");
            }
        }
    }

    async fn publish_waiting(&self) -> Result<(), ApiError> {
        let row = self.open_audit().await?;
        let shard = self.host().home_shard_id(row.id, Partition(0));
        if self.leader_here(shard)?.is_none() {
            return Ok(());
        }
        let state = self.catalog().state();
        let waiting = state.audit_waiting().take(AT_ONCE).map(|(number, json)| (number, json.clone()));
        let (numbers, records): (Vec<u64>, Vec<Bytes>) = waiting.unzip();
        self.publish_audit(records, STORED_AT_LAST).await?;
        // If this fails, the records are published again. Readers deduplicate them by id and stage.
        self.propose_change(Change::Audit(AuditChange::Published(numbers))).await.map(drop)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_record_of_a_later_build_is_published_as_it_is() {
        let later = Bytes::from_static(br#"{"id":"1","principal":"user:ada","time_ms":7,"new":[1]}"#);
        let event = event_of(later.clone());
        assert_eq!(
            (event.value, event.key, event.timestamp),
            (Some(later), Some("user:ada".into()), Timestamp(7))
        );
        let strange = event_of(Bytes::from_static(b"?"));
        assert_eq!((strange.value.as_deref(), strange.key), (Some(&b"?"[..]), None));
    }
}
