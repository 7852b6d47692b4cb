//! Builds the overview of all regions and links from each region's last report.

use meridian_wire::v1::world_link::State;
use meridian_wire::v1::{Link, RegionWord, WorldLink, WorldRegion};

/// The latest known status of one region.
#[derive(Clone, Debug, Default)]
pub struct Heard {
    /// The region's catalog entry, with its nodes.
    pub row: WorldRegion,
    /// The region's last status report, with its age.
    pub word: Option<RegionWord>,
    /// Why the region is unreachable. Empty if it is reachable.
    pub silent: String,
}

impl Heard {
    fn speaks(&self) -> bool {
        self.silent.is_empty() && self.word.is_some()
    }

    fn age_ms(&self) -> u64 {
        let region = self.word.as_ref().and_then(|word| word.region.as_ref());
        region.and_then(|region| region.age_ms).unwrap_or(0)
    }

    fn region(&self) -> WorldRegion {
        let WorldRegion { id, name, incarnation, shards, .. } = self.row.clone();
        let unreachable = self.silent.clone();
        let Some(told) = self.word.as_ref().and_then(|word| word.region.clone()) else {
            return WorldRegion { unreachable, ..self.row.clone() };
        };
        let mut region = WorldRegion { id, name, incarnation, shards, unreachable, ..told };
        if !self.speaks() {
            // Nodes that were live in the stale report may have died since.
            region.nodes.iter_mut().flat_map(|node| &mut node.node).for_each(|node| node.live = None);
        }
        region
    }

    /// Returns this region's report on its mirror of `origin`.
    fn says_of_copy(&self, origin: &str) -> Option<WorldLink> {
        let mut told = self.word.as_ref()?.inbound.iter().find(|link| link.origin == origin)?.clone();
        (told.reported_by, told.age_ms) = (self.row.name.clone(), self.age_ms());
        Some(told)
    }

    /// Returns this region's last information about its mirror in `region`.
    fn says_of_other(&self, region: &str) -> Option<WorldLink> {
        let told: &Link = self.word.as_ref()?.outbound.iter().find(|link| link.region == region)?;
        Some(WorldLink {
            origin: self.row.name.clone(),
            region: region.to_owned(),
            link: Some(told.clone()),
            reported_by: self.row.name.clone(),
            age_ms: self.age_ms(),
            ..WorldLink::default()
        })
    }
}

/// Returns all regions, and a link for each ordered pair of them. Both ends report on a link. The mirror's report is
/// used unless the mirror is unreachable, in which case the origin's is.
pub fn view(heard: &[Heard]) -> (Vec<WorldRegion>, Vec<WorldLink>) {
    let pairs = heard.iter().flat_map(|origin| heard.iter().map(move |region| (origin, region)));
    let pairs = pairs.filter(|(origin, region)| origin.row.name != region.row.name);
    let mut links: Vec<WorldLink> = pairs.map(|(origin, region)| link(origin, region)).collect();
    let without_source: Vec<usize> =
        (0..links.len()).filter(|at| has_no_source(&links, &links[*at])).collect();
    without_source.into_iter().for_each(|at| links[at].set_state(State::Unreachable));
    (heard.iter().map(Heard::region).collect(), links)
}

/// Returns whether a link's chain of relays never reaches the origin, for example because mirrors relay for each other
/// in a cycle.
fn has_no_source(links: &[WorldLink], link: &WorldLink) -> bool {
    let mut at = link;
    for _ in 0..links.len() {
        if at.state() != State::Relayed {
            return at.state() == State::Unreachable;
        }
        let relay = at.link.as_ref().map_or("", |link| &link.relay);
        match links.iter().find(|other| other.origin == link.origin && other.region == relay) {
            Some(next) => at = next,
            None => return false,
        }
    }
    true
}

fn link(origin: &Heard, region: &Heard) -> WorldLink {
    let (from, to) = (&origin.row.name, &region.row.name);
    let of_copy = region.says_of_copy(from);
    let of_origin = || origin.says_of_other(to);
    let (told, state) = match (region.speaks(), origin.speaks()) {
        (true, origin_speaks) => {
            let state = of_copy.as_ref().map_or(State::Unspecified, WorldLink::state);
            let is_cut_off = matches!(state, State::Connecting | State::Unspecified) && !origin_speaks;
            (of_copy, if is_cut_off { State::Unreachable } else { state })
        }
        (false, true) => (of_origin().or(of_copy), State::Unspecified),
        (false, false) => (of_copy.or_else(of_origin), State::Unreachable),
    };
    let mut link = WorldLink { state: state.into(), ..told.unwrap_or_default() };
    (link.origin, link.region) = (from.clone(), to.clone());
    if !region.speaks() {
        link.caught_up_in_ms = None;
    }
    link
}

#[cfg(test)]
mod tests {
    use meridian_wire::v1::{AtRisk, Backlog, GetLagResponse, Node, Region, link};

    use super::*;
    use crate::RegionParts;

    fn link_of(origin: &str, region: &str, events: u64) -> Link {
        Link {
            origin: origin.into(),
            region: region.into(),
            state: link::State::Live.into(),
            backlog: Some(Backlog { events, ..Backlog::default() }),
            known: Some(true),
            ..Link::default()
        }
    }

    fn heard(name: &str, lag: Option<GetLagResponse>, silent: &str) -> Heard {
        let region = Region { name: name.into(), ..Region::default() };
        let node = Node { live: Some(true), ..Node::default() };
        let word = lag.map(|lag| RegionParts::of_lag(region, lag, vec![node]).into_word());
        let row = WorldRegion { name: name.into(), incarnation: 2, ..WorldRegion::default() };
        Heard { row, word, silent: silent.into() }
    }

    /// Builds the overview of three regions, of which `us` and `eu` have reported and `ap` never has.
    fn world(eu_is_silent: &str) -> (Vec<WorldRegion>, Vec<WorldLink>) {
        let us = GetLagResponse {
            inbound: vec![link_of("eu", "us", 1), link_of("ap", "us", 2)],
            outbound: vec![link_of("us", "eu", 30), link_of("us", "ap", 40)],
            at_risk: Some(AtRisk { events: 3, ..AtRisk::default() }),
        };
        let eu = GetLagResponse {
            inbound: vec![link_of("us", "eu", 5)],
            outbound: vec![link_of("eu", "ap", 6)],
            ..GetLagResponse::default()
        };
        view(&[
            heard("us", Some(us), ""),
            heard("eu", Some(eu), eu_is_silent),
            heard("ap", None, "no answer"),
        ])
    }

    fn told(links: &[WorldLink]) -> Vec<(String, State, Option<u64>, &str)> {
        let events = |link: &WorldLink| Some(link.link.as_ref()?.backlog?.events);
        let pair = |link: &WorldLink| format!("{} {}", link.origin, link.region);
        links.iter().map(|link| (pair(link), link.state(), events(link), link.reported_by.as_str())).collect()
    }

    #[test]
    fn copies_that_relay_for_each_other_have_no_source() {
        let through = |relay: &str, link: Link| Link { relay: relay.into(), ..link };
        let lag = |inbound| GetLagResponse { inbound, ..GetLagResponse::default() };
        let states = |ap_from_eu: Link| {
            let us = lag(vec![through("ap", link_of("eu", "us", 0))]);
            let ap = lag(vec![ap_from_eu]);
            let all = [heard("us", Some(us), ""), heard("ap", Some(ap), ""), heard("eu", None, "no answer")];
            let state = |link: WorldLink| (link.origin == "eu").then(|| link.state());
            view(&all).1.into_iter().filter_map(state).collect::<Vec<_>>()
        };
        assert_eq!(states(link_of("eu", "ap", 0)), [State::Relayed, State::Live], "ap reaches it");
        assert_eq!(states(through("us", link_of("eu", "ap", 0))), [State::Unreachable; 2]);
    }

    #[test]
    fn the_copys_own_word_counts_and_the_origins_where_it_is_silent() {
        let (regions, links) = world("");
        let row = |pair: &str, state, events, by| (pair.to_owned(), state, events, by);
        assert_eq!(
            told(&links),
            [
                row("us eu", State::Live, Some(5), "eu"),
                row("us ap", State::Unspecified, Some(40), "us"),
                row("eu us", State::Live, Some(1), "us"),
                row("eu ap", State::Unspecified, Some(6), "eu"),
                row("ap us", State::Live, Some(2), "us"),
                row("ap eu", State::Unreachable, None, ""),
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
    fn of_a_region_that_is_cut_off_the_old_word_is_told_and_marked() {
        let (regions, links) = world("refused");
        let row = |pair: &str, state, events, by| (pair.to_owned(), state, events, by);
        let told = told(&links);
        assert_eq!(told[0], row("us eu", State::Unspecified, Some(30), "us"));
        assert_eq!(told[2], row("eu us", State::Live, Some(1), "us"), "us hears it all the same");
        assert_eq!(told[3], row("eu ap", State::Unreachable, Some(6), "eu"));
        let live = |region: &WorldRegion| region.nodes[0].node.as_ref().unwrap().live;
        assert_eq!((live(&regions[0]), live(&regions[1])), (Some(true), None));
        assert_eq!((regions[1].unreachable.as_str(), regions[1].age_ms), ("refused", Some(0)));
    }
}
