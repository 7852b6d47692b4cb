//! Lists the calls that a dry run can make, and converts them to and from the messages of `ValidateChanges`.

use bytes::Bytes;

use crate::{ApiError, Rpc, decode_message, v1};

/// The changes that have a dry run. Before you add one, see "Add a gRPC call" in CONTRIBUTING.md.
pub const DRY_RUN_CHANGES: &[&str] = &[
    v1::CreateStreamRequest::PATH,
    v1::UpdateStreamRequest::PATH,
    v1::DeleteStreamRequest::PATH,
    v1::TrimStreamRequest::PATH,
    v1::SettleDeletionRequest::PATH,
    v1::FillStreamRequest::PATH,
    v1::RotateTenantKeyRequest::PATH,
    v1::CreateGroupRequest::PATH,
    v1::UpdateGroupRequest::PATH,
    v1::ResetGroupRequest::PATH,
    v1::DeleteGroupRequest::PATH,
    v1::PutQueueRequest::PATH,
    v1::PutShareGroupSettingsRequest::PATH,
    v1::CreateTenantRequest::PATH,
    v1::SetTenantRegionsRequest::PATH,
    v1::SetTenantRegionsLockRequest::PATH,
    v1::SetKafkaDefaultsRequest::PATH,
    v1::SetSurvivalRequest::PATH,
    v1::DeleteTenantRequest::PATH,
    v1::CreateServiceAccountRequest::PATH,
    v1::DeleteServiceAccountRequest::PATH,
    v1::SetHomeTenantRequest::PATH,
    v1::CreateApiKeyRequest::PATH,
    v1::RevokeApiKeyRequest::PATH,
    v1::CreateGrantRequest::PATH,
    v1::DeleteGrantRequest::PATH,
    v1::StartMeteringRequest::PATH,
    v1::PutOrganisationRequest::PATH,
    v1::DeleteOrganisationRequest::PATH,
    v1::PutQuotaRequest::PATH,
    v1::DeleteQuotaRequest::PATH,
    v1::PutBudgetRequest::PATH,
    v1::DeleteBudgetRequest::PATH,
    v1::PutRateCardRequest::PATH,
    v1::DeleteRateCardRequest::PATH,
    v1::CreateCreditNoteRequest::PATH,
    v1::RegisterSchemaRequest::PATH,
    v1::ImportSchemasRequest::PATH,
    v1::DeleteSchemaVersionsRequest::PATH,
    v1::UpdateSchemaSettingsRequest::PATH,
    v1::PutStreamContractRequest::PATH,
    v1::UpdateLinkRequest::PATH,
    v1::AddRegionRequest::PATH,
    v1::RemoveRegionRequest::PATH,
    v1::SetShardCountRequest::PATH,
    v1::MoveHomeRequest::PATH,
    v1::ConvertStreamRequest::PATH,
    v1::MoveStreamRequest::PATH,
    v1::AddNodeRequest::PATH,
    v1::DrainNodeRequest::PATH,
    v1::RemoveNodeRequest::PATH,
    v1::MoveShardRequest::PATH,
    v1::SetReplicationRequest::PATH,
    v1::UpdateBalanceRequest::PATH,
    v1::FinalizeUpgradeRequest::PATH,
    v1::SealInvoicesRequest::PATH,
    v1::RedriveRequest::PATH,
    v1::RestoreRegionRequest::PATH,
    // These run with their own `dry_run` field set, independently of the other changes.
    v1::FailOverRegionRequest::PATH,
    v1::FailBackRegionRequest::PATH,
    v1::RestoreShardsRequest::PATH,
    v1::SkipTransactionsRequest::PATH,
];

/// The reads that see the earlier changes of a dry run.
pub const DRY_RUN_READS: &[&str] = &[
    v1::GetStreamRequest::PATH,
    v1::ListStreamsRequest::PATH,
    v1::ListShareGroupSettingsRequest::PATH,
    v1::CheckAccessRequest::PATH,
    v1::ListTenantsRequest::PATH,
    v1::ListServiceAccountsRequest::PATH,
    v1::ListHomeTenantsRequest::PATH,
    v1::ListApiKeysRequest::PATH,
    v1::ListGrantsRequest::PATH,
    v1::ListOrganisationsRequest::PATH,
    v1::ListQuotasRequest::PATH,
    v1::ListBudgetsRequest::PATH,
    v1::ListRateCardsRequest::PATH,
    v1::LookupSchemaRequest::PATH,
    v1::GetSchemaRequest::PATH,
    v1::GetSchemaVersionRequest::PATH,
    v1::ListSchemaVersionsRequest::PATH,
    v1::ListSchemaContextsRequest::PATH,
    v1::GetSchemaSettingsRequest::PATH,
    v1::ListSchemaSettingsRequest::PATH,
    v1::GetStreamContractRequest::PATH,
    v1::ListLinksRequest::PATH,
];

impl v1::ProposedChange {
    /// Describes the call that `request` belongs to.
    pub fn new<R: Rpc>(request: &R) -> Self {
        Self { method: R::PATH.to_owned(), request: request.encode_to_vec().into() }
    }

    /// Whether the call belongs to `ClusterService`, whose calls can be addressed to a node.
    pub fn is_cluster_call(&self) -> bool {
        self.method.starts_with("/meridian.v1.ClusterService/")
    }
}

impl v1::ChangeResult {
    /// Returns the call's encoded response.
    ///
    /// # Errors
    /// The call's refusal.
    pub fn outcome(&self) -> Result<Bytes, ApiError> {
        match &self.refusal {
            Some(refusal) => Err(ApiError::from_message(refusal)),
            None => Ok(self.response.clone()),
        }
    }

    /// Returns the response of a call whose request is an `R`.
    ///
    /// # Errors
    /// The call's refusal.
    pub fn response_to<R: Rpc>(&self) -> Result<R::Response, ApiError> {
        decode_message(self.outcome()?)
    }
}
