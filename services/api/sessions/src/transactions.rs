//! Authorizes and forwards the transaction requests of a non-gRPC client, such as a Kafka producer. The client needs
//! permission to publish to the transaction's lanes, and to consume as the transaction's consumer groups.

use meridian_access::Resource;
use meridian_coordination::transactions::MAX_TRANSACTIONAL_ID_BYTES;
use meridian_groups::confirm_groups_active;
use meridian_metadata::catalog::FeatureLevel;
use meridian_types::{StreamId, StreamName, TenantId};
use meridian_wire::{ApiError, Reason, v1};
use v1::transaction_request::{Add, Ask};

use super::session::ProtocolSession;

impl ProtocolSession {
    /// Sends a request to the transaction coordinator of the session's tenant, filling in the principal.
    ///
    /// # Errors
    /// PERMISSION_DENIED, STREAM_NOT_FOUND, INVALID_ARGUMENT, or CATALOG_REFUSED if a node is too old. Also fails if
    /// the coordinator is unavailable.
    pub async fn send_transaction_request(
        &self,
        request: v1::TransactionRequest,
    ) -> Result<v1::TransactionResponse, ApiError> {
        let transactional_id = (!is_read_only(&request)).then(|| request.id.clone());
        let result = self.authorize_and_forward_transaction(request).await;
        if let (Some(transactional_id), Ok(_)) =
            (transactional_id, self.0.publish_call.authenticated_gateway())
        {
            let principal = self.principal().map(ToString::to_string).unwrap_or_default();
            self.0.group_manager.rejection_logger().log_if_rejected(&transactional_id, &principal, &result);
        }
        result.map_err(|error| self.0.publish_call.record_rejection(error))
    }

    async fn authorize_and_forward_transaction(
        &self,
        request: v1::TransactionRequest,
    ) -> Result<v1::TransactionResponse, ApiError> {
        let is_read_only_request = is_read_only(&request);
        let gateway = if is_read_only_request {
            self.0.describe_call.authenticated_gateway()?
        } else {
            self.0.publish_call.authenticated_gateway()?
        };
        gateway.check_ready()?;
        if is_read_only_request && !gateway.transactions_enabled() {
            return Ok(v1::TransactionResponse::default());
        }
        if !is_read_only_request && !(1..=MAX_TRANSACTIONAL_ID_BYTES).contains(&request.id.len()) {
            return Err(ApiError::new(
                Reason::InvalidArgument,
                format!("invalid transactional id: expected 1 to {MAX_TRANSACTIONAL_ID_BYTES} bytes"),
            ));
        }
        let tenant_name = gateway.default_tenant()?;
        let tenant =
            gateway.catalog().state().tenant_by_name(&tenant_name).map_or(TenantId::DEFAULT, |row| row.id);
        match &request.ask {
            Some(Ask::Init(_)) => gateway.require_feature_level(FeatureLevel::Transactions).await?,
            Some(Ask::Add(add)) => self.authorize_add_to_transaction(add)?,
            Some(Ask::Commit(_) | Ask::MovingGroup(_) | Ask::List(_)) => {}
            Some(
                Ask::Lingering(_) | Ask::AbortForFailover(_) | Ask::Hold(_) | Ask::Release(_) | Ask::Drain(_),
            )
            | None => {
                return Err(ApiError::new(
                    Reason::Internal,
                    "the requested transaction operation is missing or is reserved for Meridian's own nodes",
                ));
            }
        }
        let principal = gateway.principal().map(ToString::to_string).unwrap_or_default();
        let is_privileged = gateway.can_see(&Resource::Tenant(tenant_name));
        let groups = self.0.group_manager.with_gateway(gateway.clone());
        let positions = match &request.ask {
            Some(Ask::Add(add)) => add.positions.clone(),
            _ => Vec::new(),
        };
        let request = v1::TransactionRequest { principal, is_privileged, ..request };
        let response = groups.call_transaction_coordinator(tenant, request).await?;
        if response.refusal() == v1::transaction_response::Refusal::Unspecified {
            confirm_groups_active(&groups, tenant, &positions).await?;
        }
        Ok(response)
    }

    /// Returns whether the client may publish to a stream.
    pub fn can_publish(&self, stream: StreamId) -> bool {
        self.0
            .publish_call
            .authenticated_gateway()
            .and_then(|_| self.0.publish_call.authorized_stream(stream))
            .is_ok()
    }

    fn authorize_add_to_transaction(&self, add: &Add) -> Result<(), ApiError> {
        for lane in &add.lanes {
            self.0.publish_call.authorized_stream(StreamId(lane.stream_id))?;
        }
        let gateway = self.0.read_call.authenticated_gateway()?;
        for positions in &add.positions {
            let group = StreamName::new(positions.group.as_str())
                .map_err(|error| ApiError::new(Reason::BadName, format!("invalid group name: {error}")))?;
            let stream =
                positions.lanes.first().and_then(|first| first.lane).map_or(0, |lane| lane.stream_id);
            let row = self.0.describe_call.authorized_stream(StreamId(stream))?;
            gateway.authorize(&Resource::ConsumerGroup(
                gateway.default_tenant()?,
                row.name.clone(),
                group,
            ))?;
        }
        Ok(())
    }
}

/// Returns whether the request only queries transactions, as opposed to coming from a producer.
fn is_read_only(request: &v1::TransactionRequest) -> bool {
    matches!(request.ask, Some(Ask::MovingGroup(_) | Ask::List(_)))
}
