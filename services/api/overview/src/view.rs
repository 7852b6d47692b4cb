//! Builds the overview of all regions and links from each region's last report.

use meridian_wire::v1::world_link::State;
use meridian_wire::v1::{Link, RegionWord, WorldLink, WorldRegion};

/// The latest known status of one region.
#[derive(Clone, Debug, Default)]
pub struct RegionReport {
    /// The region's catalog entry, with its nodes.
    pub catalog_entry: WorldRegion,
    /// The region's last status report, with its age.
    pub status: Option<RegionWord>,
    /// Why the region is unreachable. Empty if it is reachable.
    pub unreachable_reason: String,
}

impl RegionReport {
    fn is_reachable(&self) -> bool {
        self.unreachable_reason.is_empty() && self.status.is_some()
    }

    fn age_ms(&self) -> u64 {
        let region = self.status.as_ref().and_then(|status| status.region.as_ref());
        region.and_then(|region| region.age_ms).unwrap_or(0)
    }

    fn region(&self) -> WorldRegion {
        let WorldRegion { id, name, incarnation, shards, .. } = self.catalog_entry.clone();
        let unreachable_reason = self.unreachable_reason.clone();
        let Some(reported_status) = self.status.as_ref().and_then(|status| status.region.clone()) else {
            return WorldRegion { unreachable: unreachable_reason, ..self.catalog_entry.clone() };
        };
        let mut region =
            WorldRegion { id, name, incarnation, shards, unreachable: unreachable_reason, ..reported_status };
        if !self.is_reachable() {
            // Mark the nodes' liveness as unknown, because nodes that were live in the stale report may have died
            // since.
            region.nodes.iter_mut().flat_map(|node| &mut node.node).for_each(|node| node.live = None);
            region.zone_survival = None;
        }
        region
    }

    /// Returns this region's report on its mirror of `origin`.
    fn inbound_link(&self, origin: &str) -> Option<WorldLink> {
        let mut inbound = self.status.as_ref()?.inbound.iter().find(|link| link.origin == origin)?.clone();
        (inbound.reported_by, inbound.age_ms) = (self.catalog_entry.name.clone(), self.age_ms());
        Some(inbound)
    }

    /// Returns the link that carries this region's events to `region`, as this region last reported it.
    fn outbound_link(&self, region: &str) -> Option<WorldLink> {
        let outbound_link: &Link =
            self.status.as_ref()?.outbound.iter().find(|link| link.region == region)?;
        Some(WorldLink {
            origin: self.catalog_entry.name.clone(),
            region: region.to_owned(),
            link: Some(outbound_link.clone()),
            reported_by: self.catalog_entry.name.clone(),
            age_ms: self.age_ms(),
            ..WorldLink::default()
        })
    }
}

/// Returns all regions, and a link for each ordered pair of regions. A link's status comes from the mirroring region's
/// report, or from the origin's report if the mirroring region is unreachable.
pub fn build_overview(reports: &[RegionReport]) -> (Vec<WorldRegion>, Vec<WorldLink>) {
    let region_pairs = reports.iter().flat_map(|origin| reports.iter().map(move |region| (origin, region)));
    let region_pairs =
        region_pairs.filter(|(origin, region)| origin.catalog_entry.name != region.catalog_entry.name);
    let mut links: Vec<WorldLink> = region_pairs.map(|(origin, region)| build_link(origin, region)).collect();
    let sourceless_link_indexes: Vec<usize> =
        (0..links.len()).filter(|index| is_origin_unreachable_via_relays(&links, &links[*index])).collect();
    sourceless_link_indexes.into_iter().for_each(|index| links[index].set_state(State::Unreachable));
    (reports.iter().map(RegionReport::region).collect(), links)
}

/// Returns whether a link's chain of relays never reaches the origin, for example because mirrors relay for each other
/// in a cycle.
fn is_origin_unreachable_via_relays(links: &[WorldLink], link: &WorldLink) -> bool {
    let mut current_link = link;
    for _ in 0..links.len() {
        if current_link.state() != State::Relayed {
            return current_link.state() == State::Unreachable;
        }
        let relay = current_link.link.as_ref().map_or("", |link| &link.relay);
        match links.iter().find(|other_link| other_link.origin == link.origin && other_link.region == relay) {
            Some(relay_link) => current_link = relay_link,
            None => return false,
        }
    }
    true
}

fn build_link(origin: &RegionReport, region: &RegionReport) -> WorldLink {
    let (origin_name, mirror_name) = (&origin.catalog_entry.name, &region.catalog_entry.name);
    let mirror_report = region.inbound_link(origin_name);
    let origin_report = || origin.outbound_link(mirror_name);
    let (reported_status, state) = match (region.is_reachable(), origin.is_reachable()) {
        (true, is_origin_reachable) => {
            let state = mirror_report.as_ref().map_or(State::Unspecified, WorldLink::state);
            let is_cut_off = matches!(state, State::Connecting | State::Unspecified) && !is_origin_reachable;
            (mirror_report, if is_cut_off { State::Unreachable } else { state })
        }
        (false, true) => (origin_report().or(mirror_report), State::Unspecified),
        (false, false) => (mirror_report.or_else(origin_report), State::Unreachable),
    };
    let mut link = WorldLink { state: state.into(), ..reported_status.unwrap_or_default() };
    (link.origin, link.region) = (origin_name.clone(), mirror_name.clone());
    if !region.is_reachable() {
        link.caught_up_in_ms = None;
    }
    link
}

#[cfg(test)]
mod tests {
    use meridian_wire::v1::{AtRisk, Backlog, GetLagResponse, Node, Region, link};

    use super::*;
    use crate::RegionStatusParts;

    fn live_link(origin: &str, region: &str, events: u64) -> Link {
        Link {
            origin: origin.into(),
            region: region.into(),
            state: link::State::Live.into(),
            backlog: Some(Backlog { events, ..Backlog::default() }),
            known: Some(true),
            ..Link::default()
        }
    }

    fn report(name: &str, lag: Option<GetLagResponse>, error: &str) -> RegionReport {
        let region = Region { name: name.into(), ..Region::default() };
        let node = Node { live: Some(true), ..Node::default() };
        let status = lag.map(|lag| {
            RegionStatusParts::from_legacy_lag_report(region, lag, vec![node]).into_report_without_history()
        });
        let catalog_entry = WorldRegion { name: name.into(), incarnation: 2, ..WorldRegion::default() };
        RegionReport { catalog_entry, status, unreachable_reason: error.into() }
    }

    /// Builds the overview of three regions, of which `us` and `eu` have reported and `ap` never has.
    fn three_region_overview(eu_error: &str) -> (Vec<WorldRegion>, Vec<WorldLink>) {
        let us_lag = GetLagResponse {
            inbound: vec![live_link("eu", "us", 1), live_link("ap", "us", 2)],
            outbound: vec![live_link("us", "eu", 30), live_link("us", "ap", 40)],
            at_risk: Some(AtRisk { events: 3, ..AtRisk::default() }),
        };
        let eu_lag = GetLagResponse {
            inbound: vec![live_link("us", "eu", 5)],
            outbound: vec![live_link("eu", "ap", 6)],
            ..GetLagResponse::default()
        };
        build_overview(&[
            report("us", Some(us_lag), ""),
            report("eu", Some(eu_lag), eu_error),
            report("ap", None, "no answer"),
        ])
    }

    fn summarise(links: &[WorldLink]) -> Vec<(String, State, Option<u64>, &str)> {
        let events = |link: &WorldLink| Some(link.link.as_ref()?.backlog?.events);
        let region_pair = |link: &WorldLink| format!("{} {}", link.origin, link.region);
        links
            .iter()
            .map(|link| (region_pair(link), link.state(), events(link), link.reported_by.as_str()))
            .collect()
    }

    #[test]
    fn relay_cycle_is_unreachable() {
        let via_relay = |relay: &str, link: Link| Link { relay: relay.into(), ..link };
        let lag_response_with = |inbound| GetLagResponse { inbound, ..GetLagResponse::default() };
        let link_states = |ap_from_eu: Link| {
            let us_lag = lag_response_with(vec![via_relay("ap", live_link("eu", "us", 0))]);
            let ap_lag = lag_response_with(vec![ap_from_eu]);
            let reports = [
                report("us", Some(us_lag), ""),
                report("ap", Some(ap_lag), ""),
                report("eu", None, "no answer"),
            ];
            let state_if_from_eu = |link: WorldLink| (link.origin == "eu").then(|| link.state());
            build_overview(&reports).1.into_iter().filter_map(state_if_from_eu).collect::<Vec<_>>()
        };
        assert_eq!(link_states(live_link("eu", "ap", 0)), [State::Relayed, State::Live], "ap reaches it");
        assert_eq!(link_states(via_relay("us", live_link("eu", "ap", 0))), [State::Unreachable; 2]);
    }

    #[test]
    fn prefers_mirror_report_and_falls_back_to_origin() {
        let (regions, links) = three_region_overview("");
        let link_summary = |region_pair: &str, state, events, reported_by| {
            (region_pair.to_owned(), state, events, reported_by)
        };
        assert_eq!(
            summarise(&links),
            [
                link_summary("us eu", State::Live, Some(5), "eu"),
                link_summary("us ap", State::Unspecified, Some(40), "us"),
                link_summary("eu us", State::Live, Some(1), "us"),
                link_summary("eu ap", State::Unspecified, Some(6), "eu"),
                link_summary("ap us", State::Live, Some(2), "us"),
                link_summary("ap eu", State::Unreachable, None, ""),
            ]
        );
        assert_eq!((regions[0].at_risk.unwrap().events, regions[0].age_ms), (3, Some(0)));
        assert_eq!(
            (regions[2].at_risk, regions[2].age_ms, regions[2].unreachable.as_str()),
            (None, None, "no answer")
        );
        assert_eq!(regions[0].incarnation, 2, "as the catalog has it");
    }

    #[test]
    fn marks_stale_report_of_unreachable_region() {
        let (regions, links) = three_region_overview("refused");
        let link_summary = |region_pair: &str, state, events, reported_by| {
            (region_pair.to_owned(), state, events, reported_by)
        };
        let summary = summarise(&links);
        assert_eq!(summary[0], link_summary("us eu", State::Unspecified, Some(30), "us"));
        assert_eq!(summary[2], link_summary("eu us", State::Live, Some(1), "us"), "us hears it all the same");
        assert_eq!(summary[3], link_summary("eu ap", State::Unreachable, Some(6), "eu"));
        let first_node_liveness = |region: &WorldRegion| region.nodes[0].node.as_ref().unwrap().live;
        assert_eq!((first_node_liveness(&regions[0]), first_node_liveness(&regions[1])), (Some(true), None));
        assert_eq!((regions[1].unreachable.as_str(), regions[1].age_ms), ("refused", Some(0)));
    }
}
