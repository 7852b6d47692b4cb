//! Computes this region's data at risk (RPO): the events that no other region stores.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::future::join_all;
use meridian_types::{NodeId, ShardId};
use meridian_wire::{ApiError, v1};

use crate::admin::Admin;
use crate::operate::gauges::set_at_risk_gauges;
use meridian_reads::backlog::compute_risk_report;
use meridian_reads::backlog::local_data_at_risk;
use meridian_reads::backlog::{DataAtRiskReport, add_backlog, add_data_at_risk, add_unknown_shard};
use meridian_reads::gather::{ShardQueryResponses, parse_unserved_shards};
use meridian_reads::peers::PeerError;

/// Interval at which this region's shards are checked for new events, to estimate the events' age.
const SHARD_END_SAMPLE_INTERVAL: Duration = Duration::from_secs(1);

impl Admin {
    /// Periodically records the end of each shard that originates in this region, so that the age of the shards' events
    /// can be estimated. Never returns.
    pub async fn run_shard_end_sampler(self) {
        let mut ticker = tokio::time::interval(SHARD_END_SAMPLE_INTERVAL);
        ticker.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        loop {
            ticker.tick().await;
            let local_origin = self.shard_host().local_origin();
            for shard in self.shard_host().all_shards().iter().filter(|shard| shard.id.origin == local_origin)
            {
                self.reads().frame_ages_by_shard().sample_applied_seq(shard);
            }
        }
    }

    /// Sets the data-at-risk gauges for the shards that this node leads. The sum over all nodes is the region's total.
    pub(crate) async fn update_at_risk_gauges(&self) {
        let local_origin = self.shard_host().local_origin();
        let (mut led_shards, mut leaderless) = (Vec::new(), v1::AtRisk::default());
        for shard in self.shard_host().all_shards() {
            let progress = shard.progress();
            if progress.leader_epoch.is_some() {
                led_shards.push(shard.id);
            } else if progress.followed_leader.is_none() && !self.is_placed_elsewhere(shard.id) {
                add_unknown_shard(&mut leaderless, shard.id.origin == local_origin);
            }
        }
        if let Ok((_, mut at_risk)) = local_data_at_risk(self.reads(), led_shards).await {
            add_data_at_risk(&mut at_risk, &leaderless);
            set_at_risk_gauges(self.metrics(), self.local_node().region.as_str(), &at_risk);
        }
    }

    /// Returns the data at risk in all shards that this region stores. Asks their leaders, because a follower may lag.
    pub(crate) async fn report_data_at_risk(&self) -> Result<DataAtRiskReport, ApiError> {
        let origin = self.shard_host().local_origin();
        let shards = self.catalog().state().servable_shards(origin);
        let (mut shards_by_node, mut unanswered) = (BTreeMap::<NodeId, Vec<ShardId>>::new(), Vec::new());
        for shard in shards {
            let replicas = self.region().readable_replicas(shard);
            match replicas.leader.or(replicas.is_locally_readable.then_some(self.local_node().node)) {
                Some(node) => shards_by_node.entry(node).or_default().push(shard),
                None => unanswered.push(shard),
            }
        }
        let queries = shards_by_node.into_iter().map(|(node, shards)| async move {
            (Box::pin(self.node_data_at_risk(node, shards.clone())).await, shards)
        });
        let mut reports = Vec::new();
        for (response, shards) in join_all(queries).await {
            if let Ok((report, unserved)) = response {
                reports.push(report);
                unanswered.extend(unserved);
            } else {
                unanswered.extend(shards);
            }
        }
        // Another replica still knows a lower bound of the backlog.
        let (own, mirrored): (Vec<ShardId>, Vec<ShardId>) =
            unanswered.into_iter().partition(|shard| shard.origin == origin);
        reports.push(Box::pin(self.shard_data_at_risk(own)).await?);
        let (links, mut at_risk) = merge_risk_reports(reports);
        mirrored.iter().for_each(|_| add_unknown_shard(&mut at_risk, false));
        Ok((links, at_risk))
    }

    /// Returns the data at risk in some of the shards that this region writes, as any of their replicas reports it.
    pub(crate) async fn shard_data_at_risk(
        &self,
        shards: impl IntoIterator<Item = ShardId>,
    ) -> Result<DataAtRiskReport, ApiError> {
        let query_local = |shards| local_data_at_risk(self.reads(), shards);
        let query_remote = |node, shards| self.node_data_at_risk(node, shards);
        let ShardQueryResponses { mut responses, unreachable_shards } =
            self.reads().gather_from_shards(shards, Duration::ZERO, query_local, query_remote).await?;
        // Add a report that covers no shards, so that the merged result lists every region even if no node reported on
        // it.
        responses.push(compute_risk_report(self.reads(), &[]));
        let (links, mut at_risk) = merge_risk_reports(responses);
        unreachable_shards.iter().for_each(|_| add_unknown_shard(&mut at_risk, true));
        Ok((links, at_risk))
    }

    /// Returns a node's report on `shards`, and those of them that it does not serve.
    async fn node_data_at_risk(
        &self,
        node: NodeId,
        shards: Vec<ShardId>,
    ) -> Result<(DataAtRiskReport, BTreeSet<ShardId>), PeerError> {
        if node == self.local_node().node {
            let report = local_data_at_risk(self.reads(), shards).await.map_err(PeerError::Rejected)?;
            return Ok((report, BTreeSet::new()));
        }
        let response = self.reads().peers().query_data_at_risk(node, &shards).await?;
        let (mut at_risk, unserved) =
            (response.at_risk.unwrap_or_default(), parse_unserved_shards(&response.not_here));
        if at_risk.sole_copies.is_none() {
            // The node runs a release before 0.4.0.
            (unserved.len()..shards.len()).for_each(|_| add_unknown_shard(&mut at_risk, false));
        }
        Ok(((response.outbound, at_risk), unserved))
    }
}

/// Sums the reports of several nodes.
fn merge_risk_reports(node_reports: Vec<DataAtRiskReport>) -> DataAtRiskReport {
    let mut links: BTreeMap<String, v1::Link> = BTreeMap::new();
    let mut total_at_risk = v1::AtRisk::default();
    for (outbound, at_risk) in node_reports {
        for link in outbound {
            let Some(merged_link) = links.get_mut(&link.region) else {
                links.insert(link.region.clone(), link);
                continue;
            };
            add_backlog(merged_link.backlog.get_or_insert_default(), &link.backlog.unwrap_or_default());
            merged_link.known = merged_link.known.zip(link.known).map(|(left, right)| left && right);
        }
        add_data_at_risk(&mut total_at_risk, &at_risk);
    }
    (links.into_values().collect(), total_at_risk)
}

#[cfg(test)]
mod tests {
    use super::*;
    use meridian_reads::backlog::data_at_risk_from_backlog;

    #[test]
    fn merges_reports_by_region() {
        let build_backlog =
            |events| v1::Backlog { events, bytes: 10 * events, oldest_ms: events, age_unknown: false };
        let build_link = |region: &str, events, known| v1::Link {
            region: region.to_owned(),
            backlog: Some(build_backlog(events)),
            known,
            ..v1::Link::default()
        };
        let build_at_risk =
            |events| v1::AtRisk { unknown_shards: 1, ..data_at_risk_from_backlog(build_backlog(events)) };
        let node_reports = vec![
            (vec![build_link("eu", 1, Some(true)), build_link("ap", 2, Some(true))], build_at_risk(1)),
            (vec![build_link("eu", 5, Some(false))], build_at_risk(7)),
        ];
        let (links, total_at_risk) = merge_risk_reports(node_reports);
        let combined_backlog = v1::Backlog { oldest_ms: 5, ..build_backlog(6) };
        assert_eq!(
            links,
            [
                build_link("ap", 2, Some(true)),
                v1::Link { backlog: Some(combined_backlog), ..build_link("eu", 0, Some(false)) }
            ]
        );
        assert_eq!(
            total_at_risk,
            v1::AtRisk { oldest_ms: 7, unknown_shards: 2, ..data_at_risk_from_backlog(build_backlog(8)) }
        );
    }
}
