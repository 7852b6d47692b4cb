//! Builds a region's status report from the reports of its nodes.

use std::collections::BTreeMap;

use meridian_wire::v1::{
    AtRisk, GetLagResponse, Link, Node, Rate, Region, RegionWord, WorldLink, WorldNode, WorldRegion,
};

use super::history::RegionHistory;
use super::links::{is_backlog_known, is_link_behind, link_state, ms_until_caught_up};

/// The data gathered from a region's nodes.
#[derive(Clone, Debug, Default)]
pub struct RegionStatusParts {
    /// The region's catalog entry.
    pub region: Region,
    /// The links into the region.
    pub inbound_links: Vec<Link>,
    /// The links out of the region, as reported by the mirroring regions.
    pub outbound_links: Vec<Link>,
    /// The data that would be lost if the region were lost.
    pub data_at_risk: Option<AtRisk>,
    pub nodes: Vec<WorldNode>,
    /// Ingest rates by origin. `None` if unknown.
    pub ingest_rates: Option<BTreeMap<String, Rate>>,
}

impl RegionStatusParts {
    /// Builds the status parts for a region whose nodes run release 0.1.0. Such nodes report only their links and
    /// identities.
    pub fn from_legacy_lag_report(region: Region, lag_report: GetLagResponse, nodes: Vec<Node>) -> Self {
        let GetLagResponse { inbound: inbound_links, outbound: outbound_links, at_risk } = lag_report;
        let nodes = nodes.into_iter().map(|node| WorldNode { node: Some(node), usage: None }).collect();
        Self { region, inbound_links, outbound_links, data_at_risk: at_risk, nodes, ingest_rates: None }
    }

    /// Builds the status report without any history.
    pub fn into_report_without_history(self) -> RegionWord {
        self.into_status_report(0, &RegionHistory::default())
    }

    /// Builds the status report at `now_ms`, using `history` for forecasts.
    pub fn into_status_report(self, now_ms: u64, history: &RegionHistory) -> RegionWord {
        let Self {
            region: Region { id, name, incarnation, shards, .. },
            inbound_links,
            outbound_links,
            data_at_risk: at_risk,
            nodes,
            ingest_rates,
        } = self;
        // If rates are known, an origin without an entry has a rate of zero.
        let ingest_rate_from =
            |origin: &str| Some(ingest_rates.as_ref()?.get(origin).copied().unwrap_or_default());
        let publish_rate = ingest_rate_from(&name);
        let inbound_links = inbound_links.into_iter().map(|link| {
            let backlog = link.backlog.unwrap_or_default();
            let caught_up_in_ms = (is_backlog_known(&link) && is_link_behind(&link))
                .then(|| ms_until_caught_up(history.backlog_samples(&link.origin), now_ms, backlog.events))
                .flatten();
            WorldLink {
                origin: link.origin.clone(),
                region: name.clone(),
                state: link_state(&link).into(),
                rate: ingest_rate_from(&link.origin),
                caught_up_in_ms,
                link: Some(link),
                ..WorldLink::default()
            }
        });
        let inbound_links = inbound_links.collect();
        let age_ms = Some(0);
        let region = WorldRegion {
            id,
            name,
            incarnation,
            shards,
            age_ms,
            at_risk,
            published: publish_rate,
            nodes,
            ..WorldRegion::default()
        };
        RegionWord {
            region: Some(region),
            inbound: inbound_links,
            outbound: outbound_links,
            ..RegionWord::default()
        }
    }
}

#[cfg(test)]
mod tests {
    use meridian_wire::v1::{Backlog, link, world_link};

    use super::*;

    fn link_with_backlog(events: u64) -> Link {
        Link {
            origin: "eu".into(),
            state: link::State::Live.into(),
            backlog: Some(Backlog { events, oldest_ms: 9_000, ..Backlog::default() }),
            known: Some(true),
            ..Link::default()
        }
    }

    fn parts(events: u64) -> RegionStatusParts {
        let region = Region { name: "us".into(), ..Region::default() };
        let ingest_rates = Some(BTreeMap::from([("us".to_owned(), Rate { events: 3.0, bytes: 30.0 })]));
        RegionStatusParts {
            region,
            inbound_links: vec![link_with_backlog(events)],
            ingest_rates,
            ..RegionStatusParts::default()
        }
    }

    #[test]
    fn forecasts_catch_up_from_own_history() {
        let mut history = RegionHistory::default();
        for (at_ms, events) in [(10_000, 900), (20_000, 800)] {
            let status = parts(events).into_status_report(at_ms, &history);
            history.record(at_ms, &status);
        }
        let status = parts(700).into_status_report(30_000, &history);
        let link = &status.inbound[0];
        assert_eq!((link.state(), link.caught_up_in_ms), (world_link::State::CatchingUp, Some(70_000)));
        assert_eq!(link.rate, Some(Rate::default()), "nothing comes from there");
        assert_eq!(status.region.unwrap().published.unwrap().events, 3.0);
        let mut relayed_parts = parts(700);
        relayed_parts.inbound_links[0].known = Some(false);
        assert_eq!(relayed_parts.into_status_report(30_000, &history).inbound[0].caught_up_in_ms, None);
    }

    #[test]
    fn rates_are_unknown_for_old_nodes() {
        let lag = GetLagResponse { inbound: vec![link_with_backlog(7)], ..GetLagResponse::default() };
        let status = RegionStatusParts::from_legacy_lag_report(Region::default(), lag, vec![Node::default()])
            .into_report_without_history();
        let region = status.region.unwrap();
        assert_eq!(
            (status.inbound[0].rate, region.published, region.nodes[0].usage.clone()),
            (None, None, None)
        );
    }
}
