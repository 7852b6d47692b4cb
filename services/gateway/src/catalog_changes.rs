//! Changes of the catalog on behalf of callers, who are answered once every node in reach knows of them.

use std::collections::BTreeSet;
use std::time::Duration;

use meridian_metadata::catalog::{Catalog, Change, Command, Outcome, Refusal};
use meridian_types::NodeId;
use meridian_wire::{ApiError, Reason};
use tokio::time::Instant;

use crate::gateway::Gateway;
use crate::metrics::QuotaLabel;

/// Shorter than callers are patient, so that they hear why nothing happens; they try again all the same.
const PROPOSE_WITHIN: Duration = Duration::from_secs(3);
/// What nodes are given to answer in any case.
const SPREAD_LEAST: Duration = Duration::from_secs(1);

impl Gateway {
    /// Has the catalog changed.
    ///
    /// # Errors
    /// It refuses, or has no leader within reach.
    pub(crate) async fn propose_change(&self, change: Change) -> Result<Outcome, ApiError> {
        let command = Command::new(self.clock().now(), change);
        match self.catalog().propose(command, PROPOSE_WITHIN).await {
            Ok(reply) => Ok(reply.inspect_err(|refusal| self.count_used_up(refusal))?),
            Err(error) => Err(ApiError::new(
                Reason::CatalogUnavailable,
                format!("the catalog cannot be changed now: {error}; publishing and reading go on"),
            )
            .retry_after(Duration::from_secs(1))),
        }
    }

    /// The catalog keeps two of the quotas, and has no metrics.
    fn count_used_up(&self, refusal: &Refusal) {
        let named = refusal.details.get("quota").map(String::as_str);
        let quota = ["streams", "partitions"].into_iter().find(|quota| named == Some(quota));
        if let Some((subject, quota)) = refusal.details.get("subject").cloned().zip(quota) {
            self.metrics().quota_limited.get_or_create(&QuotaLabel { subject, quota }).inc();
        }
    }

    /// Waits until all nodes in reach know what this one does; gives the others.
    pub(crate) async fn spread(
        &self,
        until: Instant,
        is_known: impl Fn(&Catalog) -> bool,
    ) -> BTreeSet<NodeId> {
        let until = until.max(Instant::now() + SPREAD_LEAST);
        let catalog = self.catalog();
        let mut changed = catalog.changed();
        let here = async { while !is_known(&catalog.state()) && changed.changed().await.is_ok() {} };
        // Who is answered finds its change here at once, but where the time was up.
        let _ = tokio::time::timeout_at(until, here).await;
        let state = catalog.state();
        let all = state.nodes().map(|node| node.id).filter(|node| *node != self.me().node).collect();
        if is_known(&state) { catalog.spread(all, until.into_std()).await } else { all }
    }

    /// Raises the cluster's feature level, where it is lower.
    ///
    /// # Errors
    /// A node does not know that level yet.
    pub(crate) async fn raise_feature_level(&self, to: u32) -> Result<(), ApiError> {
        loop {
            let state = self.catalog().state();
            let next = state.feature_level() + 1;
            if next > to {
                return Ok(());
            }
            if let Some(node) = state.nodes().find(|node| node.max_feature_level < to) {
                let message =
                    format!("node {} is of a release that does not know this yet; upgrade it", node.id);
                return Err(ApiError::new(Reason::CatalogRefused, message));
            }
            self.propose_change(Change::RaiseFeatureLevel(next)).await?;
        }
    }
}
