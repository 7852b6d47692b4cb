//! Computes this region's data at risk (RPO): the other regions' replication backlog over all of its shards.

use std::collections::BTreeMap;
use std::time::Duration;

use meridian_types::{ShardId, ShardNo};
use meridian_wire::{ApiError, v1};

use crate::admin::Admin;
use crate::operate::gauges::show_at_risk;
use meridian_reads::backlog::at_risk_here;
use meridian_reads::backlog::read_at_risk;
use meridian_reads::backlog::{AtRisk, add_backlog, add_risk};
use meridian_reads::gather::{Gathered, not_here};

/// Interval at which the ends of this region's shards are sampled.
const LOOK_EVERY: Duration = Duration::from_secs(1);

impl Admin {
    /// Records when this region's shards grow, so that the age of their events is known. Never returns.
    pub async fn keep_looking_at_growth(self) {
        let mut looks = tokio::time::interval(LOOK_EVERY);
        looks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        loop {
            looks.tick().await;
            let home = self.host().home();
            for shard in self.host().all().iter().filter(|shard| shard.id.origin == home) {
                self.reads().shard_ages().look(shard);
            }
        }
    }

    /// Sets the data-at-risk gauges for the shards that this node leads. The sum over all nodes is the region's total.
    pub(crate) async fn collect_at_risk(&self) {
        let home = self.host().home();
        let (mut led, mut leaderless) = (Vec::new(), 0);
        for shard in self.host().all().iter().filter(|shard| shard.id.origin == home) {
            let progress = shard.progress();
            if progress.leads.is_some() {
                led.push(shard.id);
            } else if progress.follows.is_none() && !self.is_placed_elsewhere(shard.id) {
                leaderless += 1;
            }
        }
        if let Ok((_, mut at_risk)) = at_risk_here(self.reads(), led).await {
            at_risk.unknown_shards += leaderless;
            show_at_risk(self.metrics(), self.me().region.as_str(), &at_risk);
        }
    }

    /// Returns the other regions' backlog over all shards of this region.
    pub(crate) async fn at_risk(&self) -> Result<AtRisk, ApiError> {
        let origin = self.host().home();
        let state = self.catalog().state();
        let shards = state.region(origin.region).map_or(0, |region| region.shards);
        self.at_risk_of((0..shards).map(|no| ShardId { origin, no: ShardNo(no) })).await
    }

    /// Returns the other regions' backlog over the given shards.
    pub(crate) async fn at_risk_of(
        &self,
        shards: impl IntoIterator<Item = ShardId>,
    ) -> Result<AtRisk, ApiError> {
        let here = |shards| at_risk_here(self.reads(), shards);
        let there = |node, shards: Vec<ShardId>| async move {
            let answer = self.reads().peers().at_risk(node, &shards).await?;
            let not_here = not_here(&answer.not_here);
            Ok(((answer.outbound, answer.at_risk.unwrap_or_default()), not_here))
        };
        let Gathered { mut parts, missing } =
            self.reads().gather(shards, Duration::ZERO, here, there).await?;
        // Add an empty report so that every region has a row.
        parts.push(read_at_risk(self.reads(), &[]));
        let (links, mut at_risk) = add_up(parts);
        at_risk.unknown_shards += u32::try_from(missing.len()).unwrap_or(u32::MAX);
        Ok((links, at_risk))
    }
}

/// Sums the reports of several nodes.
fn add_up(parts: Vec<AtRisk>) -> AtRisk {
    let mut links: BTreeMap<String, v1::Link> = BTreeMap::new();
    let mut all = v1::AtRisk::default();
    for (outbound, at_risk) in parts {
        for link in outbound {
            let Some(known) = links.get_mut(&link.region) else {
                links.insert(link.region.clone(), link);
                continue;
            };
            add_backlog(known.backlog.get_or_insert_default(), &link.backlog.unwrap_or_default());
            known.known = known.known.zip(link.known).map(|(one, other)| one && other);
        }
        add_risk(&mut all, &at_risk);
    }
    (links.into_values().collect(), all)
}

#[cfg(test)]
mod tests {
    use super::*;
    use meridian_reads::backlog::of_backlog;

    #[test]
    fn parts_add_up_by_region() {
        let backlog =
            |events| v1::Backlog { events, bytes: 10 * events, oldest_ms: events, age_unknown: false };
        let link = |region: &str, events, known| v1::Link {
            region: region.to_owned(),
            backlog: Some(backlog(events)),
            known,
            ..v1::Link::default()
        };
        let risk = |events| v1::AtRisk { unknown_shards: 1, ..of_backlog(backlog(events)) };
        let parts = vec![
            (vec![link("eu", 1, Some(true)), link("ap", 2, Some(true))], risk(1)),
            (vec![link("eu", 5, Some(false))], risk(7)),
        ];
        let (links, all) = add_up(parts);
        let both = v1::Backlog { oldest_ms: 5, ..backlog(6) };
        assert_eq!(
            links,
            [link("ap", 2, Some(true)), v1::Link { backlog: Some(both), ..link("eu", 0, Some(false)) }]
        );
        assert_eq!(all, v1::AtRisk { oldest_ms: 7, unknown_shards: 2, ..of_backlog(backlog(8)) });
    }
}
