//! Computes this region's data at risk (RPO): the events written here that other regions have not mirrored yet.

use std::collections::BTreeMap;
use std::time::Duration;

use meridian_types::ShardId;
use meridian_wire::{ApiError, v1};

use crate::admin::Admin;
use crate::operate::gauges::set_at_risk_gauges;
use meridian_reads::backlog::compute_risk_report;
use meridian_reads::backlog::local_data_at_risk;
use meridian_reads::backlog::{DataAtRiskReport, add_backlog, add_data_at_risk};
use meridian_reads::gather::{ShardQueryResponses, parse_unserved_shards};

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
        let (mut led_shards, mut leaderless_count) = (Vec::new(), 0);
        for shard in self.shard_host().all_shards().iter().filter(|shard| shard.id.origin == local_origin) {
            let progress = shard.progress();
            if progress.leader_epoch.is_some() {
                led_shards.push(shard.id);
            } else if progress.followed_leader.is_none() && !self.is_placed_elsewhere(shard.id) {
                leaderless_count += 1;
            }
        }
        if let Ok((_, mut at_risk)) = local_data_at_risk(self.reads(), led_shards).await {
            at_risk.unknown_shards += leaderless_count;
            set_at_risk_gauges(self.metrics(), self.local_node().region.as_str(), &at_risk);
        }
    }

    /// Returns the data at risk: what other regions have not yet replicated from any shard of this region.
    pub(crate) async fn report_data_at_risk(&self) -> Result<DataAtRiskReport, ApiError> {
        let origin = self.shard_host().local_origin();
        let state = self.catalog().state();
        let shards: Vec<ShardId> =
            state.shards_of(origin).filter(|shard| state.may_store_shard(origin.region, shard.no)).collect();
        self.shard_data_at_risk(shards).await
    }

    /// Returns the data at risk: what other regions have not yet replicated from `shards`.
    pub(crate) async fn shard_data_at_risk(
        &self,
        shards: impl IntoIterator<Item = ShardId>,
    ) -> Result<DataAtRiskReport, ApiError> {
        let query_local = |shards| local_data_at_risk(self.reads(), shards);
        let query_remote = |node, shards: Vec<ShardId>| async move {
            let response = self.reads().peers().query_data_at_risk(node, &shards).await?;
            let unhosted_shards = parse_unserved_shards(&response.not_here);
            Ok(((response.outbound, response.at_risk.unwrap_or_default()), unhosted_shards))
        };
        let ShardQueryResponses { mut responses, unreachable_shards } =
            self.reads().gather_from_shards(shards, Duration::ZERO, query_local, query_remote).await?;
        // Add a report that covers no shards, so that the merged result lists every region even if no node reported on
        // it.
        responses.push(compute_risk_report(self.reads(), &[]));
        let (links, mut at_risk) = merge_risk_reports(responses);
        at_risk.unknown_shards += u32::try_from(unreachable_shards.len()).unwrap_or(u32::MAX);
        Ok((links, at_risk))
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
