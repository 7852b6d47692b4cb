//! Authorizes and forwards a protocol session's transaction requests. The client must be allowed to publish to the
//! transaction's lanes and to consume as its groups.

use meridian_access::Resource;
use meridian_coordination::transactions::ID_BYTES;
use meridian_metadata::catalog::FeatureLevel;
use meridian_types::{StreamId, StreamName, TenantId};
use meridian_wire::{ApiError, Reason, v1};
use v1::transaction_request::{Add, Ask};

use super::guest::Guest;

impl Guest {
    /// Sends a request to the transaction coordinator of the session's tenant, filling in the principal.
    ///
    /// # Errors
    /// PERMISSION_DENIED, STREAM_NOT_FOUND, INVALID_ARGUMENT, or CATALOG_REFUSED if a node is too old. Also fails if
    /// the coordinator is unavailable.
    pub async fn transact(
        &self,
        request: v1::TransactionRequest,
    ) -> Result<v1::TransactionResponse, ApiError> {
        let id = (!only_looks(&request)).then(|| request.id.clone());
        let answer = self.transact_if_allowed(request).await;
        if let (Some(id), Ok(_)) = (id, self.0.publishes.begin()) {
            let principal = self.principal().map(ToString::to_string).unwrap_or_default();
            self.0.groups.transaction_log().answered(&id, &principal, &answer);
        }
        answer.map_err(|error| self.0.publishes.refused(error))
    }

    async fn transact_if_allowed(
        &self,
        request: v1::TransactionRequest,
    ) -> Result<v1::TransactionResponse, ApiError> {
        let only_looks = only_looks(&request);
        let gateway = if only_looks { self.0.looks.begin()? } else { self.0.publishes.begin()? };
        gateway.check_ready()?;
        if only_looks && !gateway.knows_transactions() {
            return Ok(v1::TransactionResponse::default());
        }
        if !only_looks && !(1..=ID_BYTES).contains(&request.id.len()) {
            return Err(ApiError::new(
                Reason::InvalidArgument,
                format!("invalid transactional id: expected 1 to {ID_BYTES} bytes"),
            ));
        }
        let name = gateway.own_tenant()?;
        let tenant = gateway.catalog().state().tenant_named(&name).map_or(TenantId::DEFAULT, |row| row.id);
        match &request.ask {
            Some(Ask::Init(_)) => gateway.require_feature_level(FeatureLevel::Transactions).await?,
            Some(Ask::Add(add)) => self.check_added(add)?,
            Some(Ask::Commit(_) | Ask::MovingGroup(_) | Ask::List(_)) => {}
            Some(Ask::Lingering(_)) | None => {
                return Err(ApiError::new(Reason::Internal, "this operation is not available to clients"));
            }
        }
        let principal = gateway.principal().map(ToString::to_string).unwrap_or_default();
        let is_privileged = gateway.sees(&Resource::Tenant(name));
        let groups = self.0.groups.with_gateway(gateway.clone());
        groups.ask_transactions(tenant, v1::TransactionRequest { principal, is_privileged, ..request }).await
    }

    /// Returns whether the client may publish to a stream.
    pub fn may_publish(&self, stream: StreamId) -> bool {
        self.0.publishes.begin().and_then(|_| self.0.publishes.stream(stream)).is_ok()
    }

    fn check_added(&self, add: &Add) -> Result<(), ApiError> {
        for lane in &add.lanes {
            self.0.publishes.stream(StreamId(lane.stream_id))?;
        }
        let gateway = self.0.reads.begin()?;
        for positions in &add.positions {
            let group = StreamName::new(positions.group.as_str())
                .map_err(|error| ApiError::new(Reason::BadName, format!("invalid group name: {error}")))?;
            let stream =
                positions.lanes.first().and_then(|first| first.lane).map_or(0, |lane| lane.stream_id);
            let row = self.0.looks.stream(StreamId(stream))?;
            gateway.may(&Resource::Group(gateway.own_tenant()?, row.name.clone(), group))?;
        }
        Ok(())
    }
}

/// Returns whether the request only queries transactions, as opposed to coming from a producer.
fn only_looks(request: &v1::TransactionRequest) -> bool {
    matches!(request.ask, Some(Ask::MovingGroup(_) | Ask::List(_)))
}
