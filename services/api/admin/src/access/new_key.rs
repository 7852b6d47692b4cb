//! Builds the catalog row of a new API key: its hash and, once all nodes support SCRAM, its SCRAM verifiers.
//!
//! Creating an API key never raises the cluster's feature level. Instead, a node that accepts SCRAM clients raises the
//! feature level to the one that SCRAM needs.

use std::time::Duration;

use meridian_access::{ApiKey, PrincipalName, StoredApiKey};
use meridian_metadata::catalog::FeatureLevel;
use meridian_types::Timestamp;
use meridian_wire::{ApiError, Reason};

use meridian_gateway::Gateway;

/// Interval between attempts to enable SCRAM.
const SCRAM_RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Builds the catalog row for `key`, with SCRAM verifiers if the feature level allows them.
///
/// # Errors
/// Fails if the node is shutting down.
pub(super) async fn build_stored_key(
    gateway: &Gateway,
    key: &ApiKey,
    principal: PrincipalName,
    expires_at: Option<Timestamp>,
) -> Result<StoredApiKey, ApiError> {
    let scram_verifiers = if gateway.catalog().state().has_feature_level(FeatureLevel::Scram) {
        let (key, principal) = (key.clone(), principal.clone());
        let verifiers = tokio::task::spawn_blocking(move || key.verifiers(&principal)).await;
        Some(verifiers.map_err(|error| {
            ApiError::new(Reason::Internal, format!("failed to create the API key: {error}"))
        })?)
    } else {
        None
    };
    let (id, hash, created_at) = (key.id(), key.hash(), gateway.clock().now());
    Ok(StoredApiKey {
        id,
        principal,
        hash,
        scram_verifiers: scram_verifiers.map(Box::new),
        created_at,
        expires_at,
        last_used_at: None,
    })
}

/// Enables SCRAM for keys created from now on. Returns `false` if a node does not support SCRAM or the catalog has no
/// leader.
pub async fn try_enable_scram(gateway: &Gateway) -> bool {
    let result = gateway.raise_feature_level(FeatureLevel::Scram).await;
    result.inspect_err(|error| tracing::debug!(%error, "new API keys do not support SCRAM yet")).is_ok()
}

/// Retries [`try_enable_scram`] until it succeeds.
pub async fn enable_scram(gateway: &Gateway) {
    while !try_enable_scram(gateway).await {
        tokio::time::sleep(SCRAM_RETRY_INTERVAL).await;
    }
}
