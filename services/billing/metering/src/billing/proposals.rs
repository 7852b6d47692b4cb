//! Commits billing changes to the catalog. When a call returns, its change is visible on every reachable node.

use std::time::Duration;

use meridian_metadata::catalog::FeatureLevel;
use meridian_metadata::catalog::{BillingChange, CatalogChange, CommandOutcome};
use meridian_wire::{ApiError, Reason, v1};
use tokio::time::Instant;

use crate::billing::state::BillingManager;

/// Total time for which a change is retried after version conflicts.
const CONFLICT_RETRY_TIMEOUT: Duration = Duration::from_secs(20);
const MAX_CONFLICT_BACKOFF_MS: u64 = 100;

/// The result of a committed billing change.
#[derive(Clone, Copy)]
pub(super) struct BillingChangeOutcome {
    /// `false` if the change was a no-op.
    pub has_changed_catalog: bool,
    /// Sequence number of the first invoice or credit note that the change issued.
    pub first_invoice_number: u64,
}

impl BillingManager {
    pub(super) async fn commit_billing_change(
        &self,
        change: BillingChange,
        expected_version: Option<u64>,
    ) -> Result<BillingChangeOutcome, ApiError> {
        self.check_serves_reads()?;
        self.gateway().raise_feature_level(FeatureLevel::Billing).await?;
        match self
            .gateway()
            .commit_change(CatalogChange::from_billing_change(change, expected_version))
            .await?
        {
            CommandOutcome::BillingChanged { has_changed: changed, revision, first_invoice_number } => {
                if self.catalog().state().revision() < revision {
                    return Err(retryable_error(
                        "the billing change was committed, but this node has not applied it yet",
                    ));
                }
                Ok(BillingChangeOutcome { has_changed_catalog: changed, first_invoice_number })
            }
            unexpected_outcome => Err(ApiError::new(
                Reason::Internal,
                format!("unexpected response from the catalog: {unexpected_outcome:?}"),
            )),
        }
    }

    /// Handles the `BackupService.RestoreInvoiceNumbers` RPC, which continues invoice numbering from a backup.
    pub async fn restore_invoice_numbers(
        &self,
        request: v1::RestoreInvoiceNumbersRequest,
    ) -> Result<v1::RestoreInvoiceNumbersResponse, ApiError> {
        let v1::RestoreInvoiceNumbersRequest { invoices, credit_notes, organisation, opening_balance } =
            request;
        opening_balance.iter().try_for_each(meridian_invoice::check_opening_balance)?;
        if invoices == 0 || invoices.max(credit_notes) > u64::from(u32::MAX) {
            let message = format!(
                "cannot restore invoice numbers: `invoices` must be from 1 to {0}, and `credit_notes` \
                 must be at most {0}",
                u32::MAX
            );
            return Err(ApiError::new(Reason::InvalidArgument, message));
        }
        self.gateway().raise_feature_level(FeatureLevel::V0_3).await?;
        let restored_numbers =
            v1::CatalogInvoiceNumbers { invoices, credit_notes, organisation, opening_balance };
        let change = BillingChange::ContinueNumbers(restored_numbers);
        Ok(v1::RestoreInvoiceNumbersResponse {
            changed: self.commit_billing_change(change, None).await?.has_changed_catalog,
        })
    }

    /// Commits a deletion, and returns `false` if the object did not exist. Below `FeatureLevel::Billing` no billing
    /// object can exist, so this never raises the cluster's feature level.
    pub(super) async fn commit_billing_delete(&self, change: BillingChange) -> Result<bool, ApiError> {
        self.check_serves_reads()?;
        if !self.catalog().state().has_feature_level(FeatureLevel::Billing) {
            return Ok(false);
        }
        Ok(self.commit_billing_change(change, None).await?.has_changed_catalog)
    }
}

/// Returns an error that asks the client to retry. Every `BillingService` call is safe to retry.
pub(super) fn retryable_error(reason: &str) -> ApiError {
    ApiError::new(Reason::CatalogUnavailable, format!("{reason}; retry the request"))
        .retry_after(Duration::from_secs(1))
}

/// Retries `attempt` while it fails with VERSION_CONFLICT. Each attempt reads the billing terms and proposes a change
/// against their version.
pub(super) async fn retry_on_conflict<T, F>(attempt: impl Fn() -> F) -> Result<T, ApiError>
where
    F: Future<Output = Result<T, ApiError>>,
{
    let deadline = Instant::now() + CONFLICT_RETRY_TIMEOUT;
    loop {
        match attempt().await {
            Err(error) if error.reason == Reason::VersionConflict => {}
            result => return result,
        }
        if Instant::now() >= deadline {
            return Err(retryable_error(
                "the request kept conflicting with concurrent changes to organisations, rate cards or invoices",
            ));
        }
        // Jitter keeps conflicting callers from colliding again.
        tokio::time::sleep(Duration::from_millis(rand::random_range(0..MAX_CONFLICT_BACKOFF_MS))).await;
    }
}
