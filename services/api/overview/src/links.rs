//! Merges the link reports of a region's nodes, derives each link's state and forecasts when its backlog will clear.

use meridian_wire::v1::{GetLagResponse, Link, link, world_link};

/// A backlog younger than this plus the round-trip time counts as in flight.
const ON_ITS_WAY_MS: u64 = 1_000;
/// The history used for a catch-up forecast.
const FORECAST_FROM_MS: u64 = 60_000;
const FORECAST_NEEDS_MS: u64 = 5_000;

/// Merges the lag reports of a region's nodes. Unreachable nodes are ignored, because they soon lose leadership.
///
/// # Errors
/// Returns the last error if every node failed.
pub fn gather(told: Vec<Result<GetLagResponse, String>>) -> Result<GetLagResponse, String> {
    let (mut all, mut silent) = (None::<GetLagResponse>, String::new());
    for told in told {
        match (told, &mut all) {
            (Err(error), _) => silent = error,
            (Ok(told), None) => all = Some(told),
            (Ok(told), Some(all)) => {
                // Prefer the at-risk figures of the node that reaches the most shards.
                let unknown = |told: &GetLagResponse| told.at_risk.unwrap_or_default().unknown_shards;
                if unknown(&told) < unknown(all) {
                    (all.outbound, all.at_risk) = (told.outbound, told.at_risk);
                }
                all.inbound = together(std::mem::take(&mut all.inbound).into_iter().chain(told.inbound));
            }
        }
    }
    all.ok_or(silent)
}

/// Merges the links of several nodes into one per origin. Each node mirrors only the shards that it leads.
pub fn together(told: impl IntoIterator<Item = Link>) -> Vec<Link> {
    let mut all: Vec<Link> = Vec::new();
    for link in told {
        match all.iter_mut().find(|known| known.origin == link.origin) {
            Some(known) => add(known, link),
            None => all.push(link),
        }
    }
    all
}

/// Merges another node's link from the same origin into `target`. The worse state wins.
fn add(known: &mut Link, other: Link) {
    let badness = |link: &Link| match link.state() {
        link::State::Live => 0,
        link::State::Unspecified | link::State::Connecting => 1,
        link::State::Stalled => 2,
        link::State::Faulted => 3,
    };
    known.known = Some(is_known(known) && is_known(&other));
    if badness(&other) > badness(known) {
        known.state = other.state;
    }
    if let Some(more) = other.backlog {
        let backlog = known.backlog.get_or_insert_default();
        backlog.events += more.events;
        backlog.bytes += more.bytes;
        backlog.oldest_ms = backlog.oldest_ms.max(more.oldest_ms);
        backlog.age_unknown |= more.age_unknown;
    }
    known.round_trip_us = known.round_trip_us.into_iter().chain(other.round_trip_us).min();
    known.reconnects += other.reconnects;
    known.faults.extend(other.faults);
    known.transactions.extend(other.transactions);
    if known.relay.is_empty() {
        known.relay = other.relay;
    }
}

/// Returns whether a link's reported backlog is complete. Nodes of release 0.1.0 do not report this, and their figure
/// may be stale unless they are directly connected.
pub fn is_known(link: &Link) -> bool {
    let is_connected = !matches!(link.state(), link::State::Unspecified | link::State::Connecting);
    link.known.unwrap_or(is_connected && link.relay.is_empty())
}

/// Returns a link's state as seen by the mirroring region.
pub(crate) fn state(link: &Link) -> world_link::State {
    use world_link::State;
    match link.state() {
        link::State::Unspecified => State::Unspecified,
        link::State::Connecting => State::Connecting,
        link::State::Stalled => State::Stalled,
        link::State::Faulted => State::Faulted,
        link::State::Live if !link.relay.is_empty() => State::Relayed,
        link::State::Live if is_behind(link) => State::CatchingUp,
        link::State::Live => State::Live,
    }
}

/// Returns whether the backlog is older than normal in-flight latency.
pub(crate) fn is_behind(link: &Link) -> bool {
    let backlog = link.backlog.unwrap_or_default();
    let on_its_way = ON_ITS_WAY_MS + link.round_trip_us.unwrap_or(0) / 1_000;
    backlog.events > 0 && (backlog.age_unknown || backlog.oldest_ms >= on_its_way)
}

/// Estimates the time until a backlog clears at the last minute's rate. Returns `None` if it is not shrinking.
/// `samples` are `(time, backlog events)` pairs.
pub(crate) fn caught_up_in(
    before: impl IntoIterator<Item = (u64, u64)>,
    now_ms: u64,
    events: u64,
) -> Option<u64> {
    let lately = before.into_iter().filter(|(at, _)| {
        now_ms.checked_sub(*at).is_some_and(|ago| (FORECAST_NEEDS_MS..=FORECAST_FROM_MS).contains(&ago))
    });
    // Measure from the peak, because earlier growth says nothing about the drain rate.
    let (at, most) = lately.max_by_key(|(at, events)| (*events, *at))?;
    let gone = most.checked_sub(events).filter(|gone| *gone > 0 && events > 0)?;
    let left = u128::from(events) * u128::from(now_ms - at) / u128::from(gone);
    u64::try_from(left).ok()
}

#[cfg(test)]
mod tests {
    use meridian_wire::v1::{AtRisk, Backlog};
    use proptest::prelude::*;

    use super::*;

    fn link(origin: &str, region: &str, events: u64) -> Link {
        Link {
            origin: origin.into(),
            region: region.into(),
            state: link::State::Live.into(),
            backlog: Some(Backlog { events, bytes: events * 10, oldest_ms: 1500, age_unknown: false }),
            known: Some(true),
            ..Link::default()
        }
    }

    #[test]
    fn a_regions_nodes_each_tell_a_part() {
        let told = |events| GetLagResponse { inbound: vec![link("eu", "us", events)], ..Default::default() };
        let mut stalled = told(2);
        stalled.inbound[0].state = link::State::Stalled.into();
        let all = gather(vec![Ok(told(1)), Err("no answer".into()), Ok(stalled)]).unwrap();
        assert_eq!(all.inbound.len(), 1);
        assert_eq!(
            (all.inbound[0].backlog.unwrap().events, all.inbound[0].state()),
            (3, link::State::Stalled)
        );
        assert_eq!(gather(vec![Err("no answer".into())]), Err("no answer".into()));
        let risk = |events, unknown_shards| GetLagResponse {
            at_risk: Some(AtRisk { events, unknown_shards, ..AtRisk::default() }),
            ..Default::default()
        };
        let all = gather(vec![Ok(risk(1, 2)), Ok(risk(5, 0)), Ok(risk(3, 1))]).unwrap();
        assert_eq!(all.at_risk, risk(5, 0).at_risk);
    }

    #[test]
    fn what_one_node_does_not_know_its_region_does_not_know() {
        let known = link("eu", "us", 7);
        let unknown = Link { known: Some(false), ..known.clone() };
        assert!(is_known(&known) && !is_known(&unknown));
        assert!(!is_known(&together([known.clone(), unknown])[0]), "one node of several is enough");
        let old = Link { known: None, ..known };
        assert!(is_known(&old), "version 0.1.0 does not say");
        assert!(!is_known(&Link { relay: "ap".into(), ..old.clone() }));
        assert!(!is_known(&Link { state: link::State::Connecting.into(), ..old }));
    }

    #[test]
    fn a_link_is_behind_once_more_is_missing_than_what_is_on_its_way() {
        use world_link::State;
        let missing = |events, oldest_ms, round_trip_ms: u64| Link {
            backlog: Some(Backlog { events, oldest_ms, ..Backlog::default() }),
            round_trip_us: Some(round_trip_ms * 1000),
            ..link("eu", "us", 0)
        };
        assert_eq!(state(&missing(0, 0, 80)), State::Live);
        assert_eq!(state(&missing(900, 1_050, 80)), State::Live, "there and back takes its time");
        assert_eq!(state(&missing(1, 1_080, 80)), State::CatchingUp);
        let mut unknown = missing(1, 0, 80);
        unknown.backlog.as_mut().unwrap().age_unknown = true;
        assert_eq!(state(&unknown), State::CatchingUp);
        assert_eq!(state(&Link { relay: "ap".into(), ..missing(1, 5_000, 80) }), State::Relayed);
        let stalled = Link { state: link::State::Stalled.into(), ..missing(1, 5_000, 80) };
        assert_eq!(state(&stalled), State::Stalled);
    }

    #[test]
    fn a_backlog_is_gone_when_it_shrinks_on_as_it_does() {
        let before = [(10_000, 100), (20_000, 5_000), (30_000, 4_000), (40_000, 3_000)];
        assert_eq!(caught_up_in(before, 50_000, 2_000), Some(20_000), "a thousand each ten seconds");
        assert_eq!(caught_up_in(before, 50_000, 0), None, "there is none");
        assert_eq!(caught_up_in(before, 50_000, 6_000), None, "it grows");
        assert_eq!(caught_up_in(before, 50_000, 5_000), None, "it stays");
        assert_eq!(caught_up_in([(49_000, 9_000)], 50_000, 2_000), None, "a moment says nothing");
        assert_eq!(caught_up_in(before, 110_000, 2_000), None, "nor does what is long ago");
        assert_eq!(caught_up_in(before, 5, 2_000), None, "a clock was set back");
        assert_eq!(caught_up_in([], 50_000, 2_000), None);
    }

    proptest! {
        /// The forecast is exact for any constant drain rate.
        #[test]
        fn of_a_steady_pace_the_end_is_foretold(
            pace in 1_u64..1_000,
            left in 1_u64..100_000,
            looks in prop::collection::btree_set(5_u64..60, 1..6),
        ) {
            let now = 1_000_000;
            let before = looks.iter().map(|ago| (now - ago * 1_000, left + ago * pace));
            let foretold = caught_up_in(before, now, left).unwrap();
            prop_assert_eq!(foretold, left * 1_000 / pace);
        }
    }
}
