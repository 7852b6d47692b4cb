//! Reports and skips stalled Kafka transactions. A transaction is stalled if it stays open, blocking readers, because
//! its origin region is unreachable.
//!
//! The inputs are the link states, the index's open transactions and the skipped transactions recorded in placement.
//! This module never writes to a lane, and never waits for the catalog or the origin.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::future::join_all;
use meridian_metadata::catalog::FeatureLevel;
use meridian_metadata::placement::{PlacementChange, SkippedTransaction};
use meridian_storage::index::OpenTransaction;
use meridian_types::settings::{Setting as _, SkipStalledAfter};
use meridian_types::{Lane, NodeId, Offset, ProducerId, RegionId};
use meridian_wire::v1::stalled_transaction::State;
use meridian_wire::{ApiError, Reason, v1};
use tokio::time::{MissedTickBehavior, interval};

use crate::admin::Admin;
use crate::operate::overview::local_region::fetch_node_report;
use meridian_gateway::subscribe::subscription::stalls::describe_skipped_transaction;
use meridian_gateway::subscribe::subscription::stalls::describe_stalled_transaction;
use meridian_overview::skipped_transaction_update;
use meridian_reads::local_replicas::run_blocking;
use meridian_reads::open_transactions::awaits_domain;
use meridian_transport::metrics::SourceLabel;

const TRANSACTION_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum number of transactions in a node's report, so that the report fits in one message. Stalled transactions are
/// included first.
const MAX_REPORTED_TRANSACTIONS: usize = 1000;
/// Maximum changes in one placement command.
const MAX_CHANGES_PER_PLACEMENT_COMMAND: usize = 500;
/// How long a transaction stays in the metric `skipped_committed_transactions`, in milliseconds. The metric counts
/// stalled transactions that were skipped but later committed.
const COMMITTED_AFTER_SKIP_ALERT_MS: u64 = 24 * 60 * 60 * 1000;

/// Lanes whose readers are blocked by open transactions, each with its end offset and those transactions.
type BlockedLanes = BTreeMap<Lane, (Offset, Vec<OpenTransaction>)>;

impl Admin {
    /// Polls for stalled transactions until the node stops.
    pub async fn watch_stalled_transactions(self) {
        let mut ticker = interval(TRANSACTION_POLL_INTERVAL);
        ticker.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            ticker.tick().await;
            if let Err(error) = Box::pin(self.poll_stalled_transactions()).await {
                tracing::debug!(%error, "failed to check for stalled transactions; will retry");
            }
        }
    }

    async fn poll_stalled_transactions(&self) -> Result<(), ApiError> {
        let (catalog, overview_state) = (self.catalog().state(), self.reads().overview_state());
        let links = self
            .links()
            .statuses()
            .into_iter()
            .filter(|link| !link.is_lag_known || link.relay_region.is_some());
        let unreachable_region_names: BTreeSet<_> = links.filter_map(|link| link.origin_region).collect();
        let unreachable_regions: BTreeSet<RegionId> = catalog
            .regions()
            .filter(|row| unreachable_region_names.contains(&row.name))
            .map(|row| row.id)
            .collect();
        let blocked_lanes = self.lanes_blocked_by_transactions(&unreachable_regions).await?;
        let now = overview_state.now();
        overview_state.stall_tracker.lock().record_blocked_lanes(
            now,
            &unreachable_regions,
            blocked_lanes.iter().map(|(lane, (end, _))| (*lane, *end)),
        );

        let (mut report, mut overdue_transactions, mut stalled_transactions) =
            (Vec::new(), Vec::new(), BTreeSet::new());
        for (lane, (end, open_transactions)) in
            blocked_lanes.into_iter().filter(|(lane, _)| self.leads_lane(*lane))
        {
            let stalled_for = overview_state.stall_tracker.lock().stall_duration(lane, now);
            let (Some(age), Some(stream)) = (stalled_for, catalog.stream(lane.stream)) else { continue };
            let is_auto_skip_due =
                SkipStalledAfter::get(&stream.settings.labels).is_some_and(|limit| age >= limit.0);
            for OpenTransaction { producer, first_offset, .. } in open_transactions {
                let row = v1::StalledTransaction {
                    producer_id: producer.0,
                    next: end.0,
                    age_ms: u64::try_from(age.as_millis()).unwrap_or(u64::MAX),
                    ..describe_stalled_transaction(self.gateway(), lane, first_offset, State::Stalled)
                };
                overdue_transactions.extend(is_auto_skip_due.then(|| row.clone()));
                stalled_transactions.insert((lane, first_offset));
                report.push(row);
            }
        }
        let skipped_transactions: Vec<SkippedTransaction> = self
            .region()
            .placement()
            .skipped_transactions()
            .filter(|skip| self.leads_lane(skip.lane))
            .copied()
            .collect();
        let unreported_skips = skipped_transactions
            .iter()
            .filter(|skip| !stalled_transactions.contains(&(skip.lane, skip.first_offset)));
        report.extend(unreported_skips.map(|skip| describe_skipped_transaction(self.gateway(), skip)));
        self.update_stalled_transaction_metrics(&report);
        report.truncate(MAX_REPORTED_TRANSACTIONS);
        overview_state.stall_tracker.lock().stalled_transactions = report;

        self.record_skipped_transaction_outcomes(skipped_transactions).await?;
        self.record_skipped_transactions(&overdue_transactions).await
    }

    fn leads_lane(&self, lane: Lane) -> bool {
        let shard = self.reads().shard_of(lane).and_then(|shard| self.shard_host().get(shard));
        shard.is_some_and(|shard| shard.progress().leader_epoch.is_some())
    }

    /// Finds the local lanes from `origins` that an open transaction blocks.
    async fn lanes_blocked_by_transactions(
        &self,
        origins: &BTreeSet<RegionId>,
    ) -> Result<BlockedLanes, ApiError> {
        if origins.is_empty() || !self.gateway().transactions_enabled() {
            return Ok(BlockedLanes::new());
        }
        let (admin, origins) = (self.clone(), origins.clone());
        run_blocking(move || {
            let (reader, mut blocked_lanes) = (admin.shard_host().reader(), BlockedLanes::new());
            for (lane, open_transaction) in reader.open_transactions()? {
                if origins.contains(&lane.origin.region)
                    && !awaits_domain(&admin.catalog().state(), lane)
                    && let Some(state) = reader.lane_state(lane)?
                    && admin.reads().last_stable_offset(
                        lane,
                        reader.last_stable_offset(lane, &state)?,
                        state.end_offset,
                    ) < state.end_offset
                {
                    blocked_lanes
                        .entry(lane)
                        .or_insert((state.end_offset, Vec::new()))
                        .1
                        .push(open_transaction);
                }
            }
            Ok(blocked_lanes)
        })
        .await
    }

    fn update_stalled_transaction_metrics(&self, report: &[v1::StalledTransaction]) {
        let metrics = self.metrics();
        for source in self.links().statuses().into_iter().filter_map(|link| link.origin_region) {
            let label = SourceLabel { source: source.to_string() };
            for (family, state, max_age_ms) in [
                (&metrics.stalled_transactions, State::Stalled, u64::MAX),
                (&metrics.skipped_transactions, State::Skipped, u64::MAX),
                (&metrics.skipped_committed_transactions, State::Committed, COMMITTED_AFTER_SKIP_ALERT_MS),
            ] {
                let rows = report.iter().filter(|row| row.origin_region == label.source);
                let transaction_count =
                    rows.filter(|row| row.state() == state && row.age_ms <= max_age_ms).count();
                family.get_or_create(&label).set(i64::try_from(transaction_count).unwrap_or(i64::MAX));
            }
        }
    }

    /// Records the outcome of each transaction that was skipped for stalling a lane, if its commit or abort marker has
    /// since arrived.
    async fn record_skipped_transaction_outcomes(
        &self,
        skips: Vec<SkippedTransaction>,
    ) -> Result<(), ApiError> {
        if skips.is_empty() {
            return Ok(());
        }
        let (admin, now) = (self.clone(), self.clock().now());
        let placement_changes = run_blocking(move || {
            let (reader, mut placement_changes) = (admin.shard_host().reader(), Vec::new());
            for skip in skips {
                let SkippedTransaction { lane, producer, first_offset, lane_end_offset, .. } = skip;
                if admin.catalog().state().is_stream_deleted(lane.stream) {
                    placement_changes.push(PlacementChange::RemoveSkippedTransaction(skip));
                    continue;
                }
                // Wait until this node has applied the skipped offsets. Before that, the storage index has no entry
                // for the batch and would wrongly report it as committed.
                if reader.lane_state(lane)?.is_none_or(|state| state.end_offset < lane_end_offset) {
                    continue;
                }
                let outcome = reader
                    .transaction_outcomes(lane, first_offset, lane_end_offset)?
                    .status(producer, first_offset);
                let is_stored =
                    reader.lane_state(lane)?.is_some_and(|state| state.start_offset < lane_end_offset);
                placement_changes.extend(skipped_transaction_update(
                    skip,
                    is_stored.then_some(outcome),
                    admin.reads().has_live_origin(lane),
                    now,
                ));
            }
            Ok(placement_changes)
        })
        .await?;
        self.propose_transaction_skips(&placement_changes).await
    }

    /// Implements `SkipTransactions`.
    pub(crate) async fn skip_transactions(
        &self,
        request: v1::SkipTransactionsRequest,
    ) -> Result<v1::SkipTransactionsResponse, ApiError> {
        self.check_ready()?;
        let row = self.gateway().resolve_locally_stored_stream(request.stream.as_ref(), 0).await?;
        let (origin, region) = (request.origin_region, self.local_node().region.to_string());
        if !origin.is_empty() && !self.catalog().state().regions().any(|row| row.name.as_str() == origin) {
            let message = format!("region {origin:?} does not exist; `meridian lag` lists the regions");
            return Err(ApiError::new(Reason::InvalidArgument, message));
        }
        let partitions = row.settings.partitions;
        if let Some(partition) = request.partitions.iter().find(|partition| **partition >= partitions) {
            let message = format!(
                "stream {} has no partition {partition}: the last partition is {}",
                row.name,
                partitions - 1
            );
            return Err(ApiError::new(Reason::InvalidArgument, message));
        }
        let links =
            self.check_transaction_skips_supported().await?.into_iter().flat_map(|status| status.inbound);
        let mut transactions: Vec<_> = links.flat_map(|link| link.transactions).collect();
        let placement = self.region().placement();
        transactions.retain(|transaction| {
            let Some(Ok(lane)) = transaction.lane.as_ref().map(Lane::try_from) else { return false };
            // Also check whether the placement records the transaction as skipped. A node's status report can be a
            // second old, so the report may still list a skipped transaction as stalled.
            let is_stalled = transaction.state() == State::Stalled
                && placement.skipped_transactions_end_offset(lane).0 < transaction.next;
            is_stalled
                && lane.stream == row.id
                && (origin.is_empty() || transaction.origin_region == origin)
                && (request.partitions.is_empty() || request.partitions.contains(&lane.partition.0))
        });
        if !request.dry_run {
            self.record_skipped_transactions(&transactions).await?;
        }
        Ok(v1::SkipTransactionsResponse { region, transactions })
    }

    async fn record_skipped_transactions(
        &self,
        stalled_transactions: &[v1::StalledTransaction],
    ) -> Result<(), ApiError> {
        let skipped_at = self.clock().now();
        let to_skip_change = |row: &v1::StalledTransaction| {
            Some(PlacementChange::PutSkippedTransaction(SkippedTransaction {
                lane: Lane::try_from(row.lane.as_ref()?).ok()?,
                producer: ProducerId(row.producer_id),
                first_offset: Offset(row.first),
                lane_end_offset: Offset(row.next),
                skipped_at,
                commit_discovered_at: None,
            }))
        };
        let changes: Vec<PlacementChange> = stalled_transactions.iter().filter_map(to_skip_change).collect();
        self.propose_transaction_skips(&changes).await
    }

    async fn propose_transaction_skips(&self, changes: &[PlacementChange]) -> Result<(), ApiError> {
        for changes in changes.chunks(MAX_CHANGES_PER_PLACEMENT_COMMAND) {
            self.check_transaction_skips_supported().await?;
            self.region()
                .request_placement_changes(changes.to_vec())
                .await
                .map_err(|error| self.placement_error(error))?;
            for change in changes {
                let PlacementChange::PutSkippedTransaction(SkippedTransaction {
                    lane,
                    first_offset,
                    commit_discovered_at,
                    ..
                }) = change
                else {
                    continue;
                };
                if commit_discovered_at.is_some() {
                    tracing::warn!(%lane, %first_offset, "a transaction that was skipped as stalled turned out to be committed: some readers \
                     may have missed the transaction's events");
                } else {
                    tracing::warn!(%lane, %first_offset, "skipped a stalled transaction: readers receive a gap notice instead of the \
                     transaction's events");
                }
            }
        }
        Ok(())
    }

    /// Checks that every node of this region supports skipping transactions, and returns the reachable nodes' status
    /// reports. The feature level in a node's own report overrides the level in the catalog, because the catalog cannot
    /// record an upgrade without a majority.
    async fn check_transaction_skips_supported(&self) -> Result<Vec<v1::NodeWord>, ApiError> {
        let (mut nodes, region) = (self.nodes_to_wire(), self.local_node().region.to_string());
        nodes.retain(|node| node.region == region);
        let statuses = join_all(nodes.iter().map(|node| fetch_node_report(self, node))).await;
        let catalog = self.catalog().state();
        for (node, status) in nodes.iter().zip(&statuses) {
            let catalog_level = catalog.node(NodeId(node.id)).map_or(0, |row| row.max_feature_level);
            if status.as_ref().map_or(catalog_level, |status| status.max_feature_level)
                < FeatureLevel::V0_3.number()
            {
                let message = format!(
                    "cannot skip transactions: node {} runs a release that does not support skipping; \
                     upgrade the node",
                    node.id
                );
                return Err(ApiError::new(Reason::PlacementRefused, message));
            }
        }
        Ok(statuses.into_iter().flatten().collect())
    }
}
