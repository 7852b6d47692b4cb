//! Writes audit records to this region's lane of the audit stream.
//!
//! If the lane is not writable, the catalog buffers the records until some region can publish them.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use meridian_access::{AuditEvent, AuditStage, RESTORED_AUDIT_STREAM_NAME, redact_api_key_secrets};
use meridian_batch::Event;
use meridian_metadata::catalog::FeatureLevel;
use meridian_metadata::catalog::{AuditChange, CatalogChange, CommandOutcome, StreamRow};
use meridian_types::{Partition, Timestamp};
use meridian_wire::{ApiError, Reason};
use tokio::time::Instant;

use crate::audit::changes::AuditedCallOutcome;
use crate::catalog_changes::CATALOG_PROPOSE_TIMEOUT;
use crate::gateway::Gateway;
use crate::gateway::caller::Caller;
use crate::system_events::publish_system_events;

/// Timeout for storing the audit record that must precede a change. Roughly the duration of a leader election.
const AUDIT_WRITE_TIMEOUT: Duration = Duration::from_secs(3);
/// Timeout for audit writes that no caller waits for. The timeout is long because a write that times out may still
/// succeed, and a retry then duplicates the record.
const BACKGROUND_AUDIT_WRITE_TIMEOUT: Duration = Duration::from_secs(3600);
/// Maximum time that the response to a change waits for the change's outcome to be written to the audit stream.
const MAX_WAIT_FOR_OUTCOME_RECORD: Duration = Duration::from_secs(1);
/// Interval between checks for audit records that have not been published yet.
const PENDING_AUDIT_POLL_INTERVAL: Duration = Duration::from_secs(1);
const AUDIT_RETRY_INTERVAL: Duration = Duration::from_secs(5);
/// Regions take turns to publish the audit records that are buffered in the catalog. Each region gets this long before
/// the next one tries.
const AUDIT_PUBLISH_TURN_DURATION: Duration = Duration::from_secs(5);
/// Maximum number of audit records per batch, when the records that were buffered in the catalog are published.
const MAX_AUDIT_RECORDS_PER_BATCH: usize = 100;

/// Serialises an audit record with secrets redacted, because callers sometimes send an API key in place of its id.
fn encode_audit_record(event: &AuditEvent) -> Result<Bytes, ApiError> {
    let json = serde_json::to_string(event);
    let json = json.map_err(|error| ApiError::new(Reason::Internal, error.to_string()))?;
    Ok(redact_api_key_secrets(&json).into())
}

/// Wraps a record in a stream event keyed by its principal.
fn audit_record_to_stream_event(json: Bytes) -> Event {
    // Publish the original bytes, because an audit record from another release may have fields that this one does not
    // know.
    let record: AuditEvent = serde_json::from_slice(&json).unwrap_or_default();
    Event {
        key: record.principal.map(Bytes::from),
        value: Some(json),
        timestamp: Timestamp(record.time_ms),
        ..Event::default()
    }
}

impl Gateway {
    /// Whether changes and denials are audited. Requires authentication, and that all nodes support the audit stream.
    pub fn is_audit_enabled(&self) -> bool {
        self.config().auth_required && self.catalog().state().has_feature_level(FeatureLevel::Audit)
    }

    /// Creates an audit event for the current call, or for this node's own action if there is no call.
    pub fn audit_event(&self, stage: AuditStage) -> AuditEvent {
        let local_node = self.local_node();
        let (time_ms, region) = (self.clock().now().0, local_node.region.to_string());
        let event = AuditEvent { stage, time_ms, node: local_node.node.0, region, ..AuditEvent::default() };
        let Some(call_context) = self.call_context() else {
            let id = format!("{:032x}", rand::random::<u128>());
            return AuditEvent { id, principal: Some(format!("node:{}", local_node.node)), ..event };
        };
        let api_key_id = match self.caller() {
            Caller::Authenticated(caller) => caller.authentication.api_key_id(),
            Caller::Internal | Caller::Anonymous(_) => None,
        };
        let request_id = call_context.request_id();
        AuditEvent {
            id: call_context.audit_id(),
            principal: self.principal().map(ToString::to_string),
            api_key: api_key_id.map(|id| id.to_string()),
            remote_address: call_context.remote_addr.map(|remote_addr| remote_addr.to_string()),
            call_name: call_context.rpc_method.map(|call| call.display_name()),
            request_id: request_id.and_then(|id| id.to_str().ok().map(str::to_owned)),
            ..event
        }
    }

    /// Queues an audit event if `error` is an authentication, authorization or audit failure.
    pub(crate) fn record_denial(&self, error: &ApiError) {
        use Reason::{AuditUnavailable, PermissionDenied, Unauthenticated};
        let should_audit = matches!(error.reason, AuditUnavailable | PermissionDenied | Unauthenticated);
        if self.call_context().is_none() || !should_audit {
            return;
        }
        self.queue_denial(self.audit_event(AuditStage::Refused), error);
    }

    /// Records that the admin listener denied a request for a path such as `/metrics`.
    pub fn record_admin_listener_denial(
        &self,
        path: &str,
        remote_addr: std::net::SocketAddr,
        error: &ApiError,
    ) {
        let event = self
            .with_audit_context(path, &http::HeaderMap::new(), Some(remote_addr))
            .audit_event(AuditStage::Refused);
        self.queue_denial(AuditEvent { call_name: Some(path.to_owned()), ..event }, error);
    }

    fn queue_denial(&self, event: AuditEvent, error: &ApiError) {
        // If the call was rejected before admission, the audit event has no principal, so take the principal from the
        // error's metadata.
        let principal = event.principal.clone().or_else(|| error.metadata.get("principal").cloned());
        let event = AuditEvent { principal, target: error.metadata.get("resource").cloned(), ..event };
        self.denial_aggregator().lock().record(AuditedCallOutcome::from_error(error).apply_to_event(event));
    }

    /// Stores an audit record durably.
    ///
    /// # Errors
    /// AUDIT_UNAVAILABLE if neither the region nor the catalog can store it.
    pub(crate) async fn write_audit_event(&self, event: &AuditEvent) -> Result<(), ApiError> {
        self.write_audit_event_with_timeout(event, AUDIT_WRITE_TIMEOUT).await
    }

    async fn write_audit_event_with_timeout(
        &self,
        event: &AuditEvent,
        timeout: Duration,
    ) -> Result<(), ApiError> {
        let (json, started_at) = (encode_audit_record(event)?, Instant::now());
        let Err(lane_error) = self.publish_audit_records(vec![json.clone()], timeout).await else {
            return Ok(());
        };
        // A node that is cut off must not wait twice, because the client may have several nodes to try.
        let time_without_leader =
            if self.catalog().leader().is_some() { Duration::ZERO } else { started_at.elapsed() };
        let change = CatalogChange::Audit(AuditChange::BufferEvent(json));
        let catalog_error = match self
            .propose_returning_entry_count(
                change,
                CATALOG_PROPOSE_TIMEOUT.saturating_sub(time_without_leader),
            )
            .await
        {
            Ok(_) => {
                tracing::warn!(error = %lane_error, "this region cannot write to the audit stream; audit events are stored in the catalog \
                 until the stream is writable");
                return Ok(());
            }
            Err(error) => error,
        };
        let message = format!(
            "the request was not carried out, because its audit record could not be stored in this \
             region ({}) or in the catalog ({}). Check that a majority of this region's nodes, or a \
             majority of the catalog's nodes, is running and has free disk space",
            lane_error.reason, catalog_error.reason
        );
        Err(ApiError::new(Reason::AuditUnavailable, message).retry_after(Duration::from_secs(1)))
    }

    /// Writes the audit record with the outcome of a change. Waits for at most `MAX_WAIT_FOR_OUTCOME_RECORD`; after that, the
    /// retries continue in the background.
    pub(crate) async fn write_audit_outcome(&self, event: AuditEvent) {
        let gateway = self.clone();
        let task = tokio::spawn(async move {
            let mut timeout = AUDIT_WRITE_TIMEOUT;
            while let Err(error) = gateway.write_audit_event_with_timeout(&event, timeout).await {
                tracing::warn!(%error, id = event.id, "failed to record the outcome of a change in the audit stream; will retry");
                if gateway.is_draining() {
                    return;
                }
                timeout = (2 * timeout).min(BACKGROUND_AUDIT_WRITE_TIMEOUT);
                tokio::time::sleep(AUDIT_RETRY_INTERVAL).await;
            }
        });
        let _ = tokio::time::timeout(MAX_WAIT_FOR_OUTCOME_RECORD, task).await;
    }

    /// Publishes audit records to this region's lane. The future is boxed so that it does not enlarge the futures of
    /// calls that are not audited.
    fn publish_audit_records(
        &self,
        records: Vec<Bytes>,
        timeout: Duration,
    ) -> BoxFuture<'_, Result<(), ApiError>> {
        Box::pin(async move {
            let row = self.open_audit_stream().await?;
            publish_system_events(
                self,
                &row,
                records.into_iter().map(audit_record_to_stream_event).collect(),
                timeout,
            )
            .await
            .map(drop)
        })
    }

    /// Stores the audit records of a backup, apart from the cluster's own.
    ///
    /// # Errors
    /// Fails if the records are invalid or were not acknowledged.
    pub async fn restore_audit_records(&self, records: Vec<Bytes>) -> Result<(), ApiError> {
        if records.is_empty()
            || records.iter().any(|json| serde_json::from_slice::<AuditEvent>(json).is_err())
        {
            return Err(ApiError::new(
                Reason::InvalidArgument,
                "invalid `records`: expected one or more audit records in JSON",
            ));
        }
        self.raise_feature_level(FeatureLevel::V0_4).await?;
        let find_stream = || self.catalog().state().system_stream(RESTORED_AUDIT_STREAM_NAME).cloned();
        if find_stream().is_none() {
            Box::pin(self.commit_change(CatalogChange::Audit(AuditChange::CreateRestoredStream))).await?;
        }
        let row = find_stream().ok_or_else(|| {
            ApiError::new(
                Reason::NotReady,
                "this node has not learnt of system/audit-restored yet; try again",
            )
        })?;
        let events = records.into_iter().map(audit_record_to_stream_event).collect();
        Box::pin(publish_system_events(self, &row, events, AUDIT_WRITE_TIMEOUT)).await.map(drop)
    }

    /// Returns the audit stream, creating it if necessary.
    async fn open_audit_stream(&self) -> Result<Arc<StreamRow>, ApiError> {
        if let Some(row) = self.catalog().state().audit_stream() {
            return Ok(row.clone());
        }
        match self.propose_change(CatalogChange::Audit(AuditChange::CreateStream)).await? {
            CommandOutcome::StreamCreated { stream, .. } => Ok(stream),
            other => Err(ApiError::new(
                Reason::Internal,
                format!("unexpected response from the catalog: {other:?}"),
            )),
        }
    }

    /// Runs the audit background tasks, which create the audit stream, record denied requests, and publish the audit
    /// records that are buffered in the catalog.
    pub async fn run_audit_tasks(self) {
        tokio::join!(
            self.ensure_audit_stream(),
            self.run_denial_audit_writer(),
            self.run_audit_backlog_publisher()
        );
    }

    async fn ensure_audit_stream(&self) {
        while self.config().auth_required {
            let open_stream_future = async {
                self.raise_feature_level(FeatureLevel::Audit).await?;
                self.open_audit_stream().await
            };
            match open_stream_future.await {
                Ok(_) => return,
                Err(error) => tracing::debug!(%error, "failed to open the audit stream; will retry"),
            }
            tokio::time::sleep(AUDIT_RETRY_INTERVAL).await;
        }
    }

    async fn run_denial_audit_writer(&self) {
        while self.config().auth_required {
            tokio::time::sleep(PENDING_AUDIT_POLL_INTERVAL).await;
            let local_region =
                self.catalog().state().region(self.shard_host().local_origin().region).cloned();
            if local_region.is_some_and(|region| region.removal.is_some()) {
                // The region is being removed, so write all pending denials now. Its audit lane will be closed before
                // the node shuts down.
                self.flush_audit().await;
            } else if self.is_audit_enabled() {
                let due_denials = self.denial_aggregator().lock().take_due(self.clock().now());
                self.write_denial_audit_events(due_denials, BACKGROUND_AUDIT_WRITE_TIMEOUT).await;
            }
        }
    }

    /// Writes the remaining aggregated records of denied requests. Call this at shutdown.
    pub async fn flush_audit(&self) {
        if self.is_audit_enabled() {
            let remaining_denials = self.denial_aggregator().lock().take_all_at_shutdown(self.clock().now());
            self.write_denial_audit_events(remaining_denials, AUDIT_WRITE_TIMEOUT).await;
        }
    }

    async fn write_denial_audit_events(&self, events: Vec<AuditEvent>, timeout: Duration) {
        if events.is_empty() {
            return;
        }
        let records = events.iter().map(encode_audit_record).collect::<Result<Vec<_>, _>>();
        let result = match records {
            Ok(records) => self.publish_audit_records(records, timeout).await,
            Err(error) => Err(error),
        };
        if let Err(error) = result {
            tracing::debug!(%error, "failed to record denied requests in the audit stream; will retry");
            let mut denials = self.denial_aggregator().lock();
            events.into_iter().for_each(|event| denials.record(event));
        }
    }

    /// Publishes the audit records that are buffered in the catalog. In each region, only the leader of the audit
    /// lane's shard publishes them. Each region first waits for a different delay, so that regions do not publish the
    /// same records at once.
    async fn run_audit_backlog_publisher(&self) {
        let mut pending_since = None;
        loop {
            tokio::time::sleep(PENDING_AUDIT_POLL_INTERVAL).await;
            let state = self.catalog().state();
            // A region that is being removed does not publish the buffered audit records. The other regions publish
            // them.
            let local_region = self.shard_host().local_origin().region;
            let region_index = state
                .event_storing_regions()
                .filter(|region| region.removal.is_none())
                .position(|region| region.id == local_region);
            let Some(region_index) = region_index.filter(|_| state.pending_audit_events().next().is_some())
            else {
                pending_since = None;
                continue;
            };
            let stagger_delay = AUDIT_PUBLISH_TURN_DURATION * u32::try_from(region_index).unwrap_or(u32::MAX);
            if pending_since.get_or_insert_with(Instant::now).elapsed() >= stagger_delay
                && let Err(error) = self.publish_audit_backlog().await
            {
                tracing::debug!(%error, "failed to publish the audit events stored in the catalog; will retry");
            }
        }
    }

    async fn publish_audit_backlog(&self) -> Result<(), ApiError> {
        let row = self.open_audit_stream().await?;
        let shard = self.shard_host().local_shard_id(row.id, Partition(0), row.shard_set_shards);
        if self.local_leader(shard)?.is_none() {
            return Ok(());
        }
        let state = self.catalog().state();
        let backlog = state
            .pending_audit_events()
            .take(MAX_AUDIT_RECORDS_PER_BATCH)
            .map(|(number, json)| (number, json.clone()));
        let (record_numbers, records): (Vec<u64>, Vec<Bytes>) = backlog.unzip();
        self.publish_audit_records(records, BACKGROUND_AUDIT_WRITE_TIMEOUT).await?;
        // If this proposal fails, the audit records are published again, and readers deduplicate them by id and stage.
        self.propose_change(CatalogChange::Audit(AuditChange::RemovePublishedEvents(record_numbers)))
            .await
            .map(drop)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn publishes_newer_record_format_unchanged() {
        let newer_record = Bytes::from_static(br#"{"id":"1","principal":"user:ada","time_ms":7,"new":[1]}"#);
        let event = audit_record_to_stream_event(newer_record.clone());
        assert_eq!(
            (event.value, event.key, event.timestamp),
            (Some(newer_record), Some("user:ada".into()), Timestamp(7))
        );
        let malformed_event = audit_record_to_stream_event(Bytes::from_static(b"?"));
        assert_eq!((malformed_event.value.as_deref(), malformed_event.key), (Some(&b"?"[..]), None));
    }
}
