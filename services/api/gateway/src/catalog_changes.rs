//! Commits changes to the catalog. A caller's change goes through [`Gateway::commit_change`], which returns once every reachable node has
//! applied it, so that the caller reads its own write at any node. Background tasks use [`Gateway::propose_change`].

use std::collections::BTreeSet;
use std::time::Duration;

use meridian_metadata::catalog::FeatureLevel;
use meridian_metadata::catalog::{CatalogChange, CatalogError, Command, CommandOutcome};
use meridian_types::NodeId;
use meridian_types::feature_level::MAX_AUTOMATIC_FEATURE_LEVEL;
use meridian_wire::{ApiError, Reason};
use tokio::time::Instant;

use crate::gateway::Gateway;
use meridian_transport::metrics::QuotaLabel;

/// Timeout for a catalog proposal. It is shorter than client timeouts, so that clients receive the reason for a
/// failure.
pub const CATALOG_PROPOSE_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a change waits for nodes to confirm it, if the request has no `timeout_ms`.
pub const DEFAULT_NODE_CONFIRMATION_TIMEOUT: Duration = Duration::from_secs(3);
/// Minimum time to wait for nodes to confirm a catalog change, even if the proposal itself was slow. An earlier gRPC
/// deadline of the call takes precedence.
const MIN_NODE_CONFIRMATION_TIMEOUT: Duration = Duration::from_secs(1);

impl Gateway {
    /// Changes the catalog, and waits until all reachable nodes have applied the change.
    ///
    /// # Errors
    /// Fails if the catalog rejects the change or has no reachable leader.
    pub async fn commit_change(&self, change: CatalogChange) -> Result<CommandOutcome, ApiError> {
        Ok(self
            .commit_change_with_deadlines(
                change,
                CATALOG_PROPOSE_TIMEOUT,
                Instant::now() + DEFAULT_NODE_CONFIRMATION_TIMEOUT,
            )
            .await?
            .0)
    }

    /// Like [`Gateway::commit_change`], but waits at most `timeout` for the proposal to commit, and until
    /// `confirm_deadline` for the other nodes to confirm that they have applied the change. Also returns the nodes that
    /// have not confirmed.
    ///
    /// # Errors
    /// The same as for [`Gateway::commit_change`].
    pub async fn commit_change_with_deadlines(
        &self,
        change: CatalogChange,
        timeout: Duration,
        confirm_deadline: Instant,
    ) -> Result<(CommandOutcome, BTreeSet<NodeId>), ApiError> {
        let catalog = self.catalog();
        let nodes_before_change: BTreeSet<NodeId> = catalog.state().nodes().map(|node| node.id).collect();
        let may_add_lanes = change.may_add_partitions();
        // A restore makes several of these changes for each stream.
        let down_nodes = match &change {
            CatalogChange::CreateStream(_)
            | CatalogChange::UpdateStream(_)
            | CatalogChange::TrimStream(_)
            | CatalogChange::RestoreStream(_)
            | CatalogChange::Schemas(_) => {
                self.reads().unreachable_nodes().down_during_restore.lock().clone()
            }
            _ => BTreeSet::new(),
        };
        let (outcome, entry_count) = self.propose_returning_entry_count(change, timeout).await?;
        let committed_at = Instant::now();
        let confirm_deadline = confirm_deadline.max(committed_at + MIN_NODE_CONFIRMATION_TIMEOUT);
        let confirm_deadline =
            self.call_deadline().map_or(confirm_deadline, |deadline| deadline.min(confirm_deadline));
        // Do not wait for a node that this change adds (not serving yet) or removes (no longer replicating).
        let (skipped_nodes, nodes): (BTreeSet<NodeId>, BTreeSet<NodeId>) = catalog
            .state()
            .nodes()
            .map(|node| node.id)
            .filter(|id| nodes_before_change.contains(id))
            .partition(|id| down_nodes.contains(id));
        let mut unconfirmed_nodes =
            catalog.wait_for_propagation(entry_count, nodes, confirm_deadline.into_std()).await;
        unconfirmed_nodes.extend(skipped_nodes);
        unconfirmed_nodes.remove(&self.local_node().node);
        if may_add_lanes && !unconfirmed_nodes.is_empty() && self.dry_run().is_none() {
            // Wait for the catalog's read leases to expire. Until then, a node that has just been cut off trusts its
            // old catalog, and reports the added partitions as not found.
            tokio::time::sleep_until(confirm_deadline.min(committed_at + catalog.read_lease_duration()))
                .await;
        }
        Ok((outcome, unconfirmed_nodes))
    }

    /// Changes the catalog. Other nodes may not have applied the change when this returns.
    ///
    /// # Errors
    /// Fails if the catalog rejects the change or has no reachable leader.
    pub async fn propose_change(&self, change: CatalogChange) -> Result<CommandOutcome, ApiError> {
        Ok(self.propose_returning_entry_count(change, CATALOG_PROPOSE_TIMEOUT).await?.0)
    }

    pub(crate) async fn propose_returning_entry_count(
        &self,
        change: CatalogChange,
        timeout: Duration,
    ) -> Result<(CommandOutcome, u64), ApiError> {
        let command = Command::new(self.clock().now(), change);
        match Box::pin(self.catalog().propose_with_index(command, timeout)).await {
            Ok((reply, entry_count)) => {
                Ok((reply.inspect_err(|rejection| self.count_quota_rejection(rejection))?, entry_count))
            }
            Err(error) => Err(ApiError::new(
                Reason::CatalogUnavailable,
                format!("cannot change the catalog: {error}; publishing and reading are not affected"),
            )
            .retry_after(Duration::from_secs(1))),
        }
    }

    /// Counts a rejection by the stream or partition quota. The catalog enforces these two quotas but has no metrics.
    fn count_quota_rejection(&self, rejection: &CatalogError) {
        if self.dry_run().is_some() {
            return;
        }
        let quota_name = rejection.details.get("quota").map(String::as_str);
        let quota_label = ["streams", "partitions"].into_iter().find(|resource| quota_name == Some(resource));
        if let Some((subject, quota_label)) = rejection.details.get("subject").cloned().zip(quota_label) {
            self.metrics().quota_limited.get_or_create(&QuotaLabel { subject, quota: quota_label }).inc();
        }
    }

    /// Raises the feature level for a data-path request. Unlike [`Gateway::raise_feature_level`], never waits for the
    /// catalog to elect a leader.
    ///
    /// # Errors
    /// Fails if a node does not support the level. Fails immediately if the current level is too low and the catalog
    /// has no leader.
    pub async fn require_feature_level(&self, level: FeatureLevel) -> Result<(), ApiError> {
        if !self.catalog().state().has_feature_level(level) && self.catalog().leader().is_none() {
            let level = level.number();
            let message = format!(
                "this request requires feature level {level}, and the cluster cannot move to that level \
                 now because the catalog has no leader. Retry when a majority of the regions is reachable"
            );
            return Err(
                ApiError::new(Reason::CatalogUnavailable, message).retry_after(Duration::from_secs(1))
            );
        }
        self.raise_feature_level(level).await
    }

    /// Raises the cluster's feature level to at least `level`.
    ///
    /// # Errors
    /// Fails if a node does not support that level, or if the level requires the upgrade to be finalised.
    pub async fn raise_feature_level(&self, level: FeatureLevel) -> Result<(), ApiError> {
        loop {
            let state = self.catalog().state();
            let next_level = state.feature_level() + 1;
            if next_level > level.number() {
                return Ok(());
            }
            if level.number() > MAX_AUTOMATIC_FEATURE_LEVEL {
                let message = format!(
                    "this request requires feature level {}; upgrade all nodes, then run `meridian upgrade finalize`",
                    level.number()
                );
                return Err(ApiError::new(Reason::CatalogRefused, message));
            }
            if let Some(node) = state.nodes_and_witnesses().find(|node| !node.supports_feature_level(level)) {
                let message = format!(
                    "node {} runs a release that does not support this feature; upgrade the node",
                    node.id
                );
                return Err(ApiError::new(Reason::CatalogRefused, message));
            }
            self.propose_change(CatalogChange::RaiseFeatureLevel(next_level)).await?;
        }
    }

    /// Returns whether the cluster's feature level allows transactions.
    pub fn transactions_enabled(&self) -> bool {
        self.catalog().state().has_feature_level(FeatureLevel::Transactions)
    }
}
