//! Merges the link reports of a region's nodes, derives each link's state and forecasts when its backlog will clear.

use meridian_wire::v1::{GetLagResponse, Link, link, world_link};

/// A link does not count as behind until its oldest unmirrored event is this old, plus the link's round-trip time.
const LINK_LAG_TOLERANCE_MS: u64 = 1_000;
/// How far back the samples for a catch-up forecast reach.
const FORECAST_WINDOW_MS: u64 = 60_000;
const MIN_FORECAST_HISTORY_MS: u64 = 5_000;

/// Merges the lag reports of a region's nodes. Unreachable nodes are ignored, because other nodes soon take over the
/// shards that they lead.
///
/// # Errors
/// Returns the last error if every node failed.
pub fn merge_lag_reports(
    node_reports: Vec<Result<GetLagResponse, String>>,
) -> Result<GetLagResponse, String> {
    let (mut merged_links, mut last_error) = (None::<GetLagResponse>, String::new());
    for report in node_reports {
        match (report, &mut merged_links) {
            (Err(error), _) => last_error = error,
            (Ok(report), None) => merged_links = Some(report),
            (Ok(report), Some(merged_links)) => {
                // Take the outbound links and the data at risk (RPO) from the node whose report has the fewest unknown
                // shards.
                let count_unknown_shards =
                    |report: &GetLagResponse| report.at_risk.unwrap_or_default().unknown_shards;
                if count_unknown_shards(&report) < count_unknown_shards(merged_links) {
                    (merged_links.outbound, merged_links.at_risk) = (report.outbound, report.at_risk);
                }
                merged_links.inbound =
                    merge_links(std::mem::take(&mut merged_links.inbound).into_iter().chain(report.inbound));
            }
        }
    }
    merged_links.ok_or(last_error)
}

/// Merges the links of several nodes into one per origin. Each node mirrors only the shards that it leads.
pub fn merge_links(links: impl IntoIterator<Item = Link>) -> Vec<Link> {
    let mut merged_links: Vec<Link> = Vec::new();
    for link in links {
        match merged_links.iter_mut().find(|existing| existing.origin == link.origin) {
            Some(existing) => merge_link_into(existing, link),
            None => merged_links.push(link),
        }
    }
    merged_links
}

/// Merges `other_link`, which another node reported for the same origin, into `target`. The merged link has the worse
/// of the two states.
fn merge_link_into(target: &mut Link, other_link: Link) {
    let state_severity = |link: &Link| match link.state() {
        link::State::Live => 0,
        link::State::Unspecified | link::State::Connecting => 1,
        link::State::Stalled => 2,
        link::State::Faulted => 3,
    };
    target.known = Some(is_backlog_known(target) && is_backlog_known(&other_link));
    if state_severity(&other_link) > state_severity(target) {
        target.state = other_link.state;
    }
    if let Some(other_backlog) = other_link.backlog {
        let backlog = target.backlog.get_or_insert_default();
        backlog.events += other_backlog.events;
        backlog.bytes += other_backlog.bytes;
        backlog.oldest_ms = backlog.oldest_ms.max(other_backlog.oldest_ms);
        backlog.age_unknown |= other_backlog.age_unknown;
    }
    target.round_trip_us = target.round_trip_us.into_iter().chain(other_link.round_trip_us).min();
    target.reconnects += other_link.reconnects;
    target.wire_bytes += other_link.wire_bytes;
    if other_link.control() == link::Control::Paused || target.control() == link::Control::Unspecified {
        target.control = other_link.control;
    }
    target.faults.extend(other_link.faults);
    target.transactions.extend(other_link.transactions);
    if target.relay.is_empty() {
        target.relay = other_link.relay;
    }
}

/// Returns whether a link's reported backlog is complete. Nodes of release 0.1.0 do not report completeness, so their
/// backlog is trusted only while the link is connected and not relayed.
pub fn is_backlog_known(link: &Link) -> bool {
    let is_connected = !matches!(link.state(), link::State::Unspecified | link::State::Connecting);
    link.known.unwrap_or(is_connected && link.relay.is_empty())
}

/// Returns a link's state as seen by the mirroring region.
pub(crate) fn link_state(link: &Link) -> world_link::State {
    use world_link::State;
    match link.state() {
        link::State::Unspecified => State::Unspecified,
        link::State::Connecting => State::Connecting,
        link::State::Stalled => State::Stalled,
        link::State::Faulted => State::Faulted,
        link::State::Live if !link.relay.is_empty() => State::Relayed,
        link::State::Live if is_link_behind(link) => State::CatchingUp,
        link::State::Live => State::Live,
    }
}

/// Returns whether the backlog is older than normal in-flight latency.
pub(crate) fn is_link_behind(link: &Link) -> bool {
    let backlog = link.backlog.unwrap_or_default();
    let behind_threshold_ms = LINK_LAG_TOLERANCE_MS + link.round_trip_us.unwrap_or(0) / 1_000;
    backlog.events > 0 && (backlog.age_unknown || backlog.oldest_ms >= behind_threshold_ms)
}

/// Estimates the time until a backlog clears at the last minute's rate. Returns `None` if it is not shrinking.
/// `samples` are `(time, backlog events)` pairs.
pub(crate) fn ms_until_caught_up(
    samples: impl IntoIterator<Item = (u64, u64)>,
    now_ms: u64,
    events: u64,
) -> Option<u64> {
    let recent_samples = samples.into_iter().filter(|(sampled_at_ms, _)| {
        now_ms
            .checked_sub(*sampled_at_ms)
            .is_some_and(|sample_age| (MIN_FORECAST_HISTORY_MS..=FORECAST_WINDOW_MS).contains(&sample_age))
    });
    // Measure the catch-up rate from the backlog's peak, because samples from while the backlog was growing do not
    // show how fast it shrinks.
    let (sampled_at_ms, peak_events) =
        recent_samples.max_by_key(|(sampled_at_ms, events)| (*events, *sampled_at_ms))?;
    let backlog_decrease =
        peak_events.checked_sub(events).filter(|backlog_decrease| *backlog_decrease > 0 && events > 0)?;
    let remaining_ms = u128::from(events) * u128::from(now_ms - sampled_at_ms) / u128::from(backlog_decrease);
    u64::try_from(remaining_ms).ok()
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
    fn merges_reports_of_a_regions_nodes() {
        let make_lag_report =
            |events| GetLagResponse { inbound: vec![link("eu", "us", events)], ..Default::default() };
        let mut stalled_report = make_lag_report(2);
        stalled_report.inbound[0].state = link::State::Stalled.into();
        let merged_links =
            merge_lag_reports(vec![Ok(make_lag_report(1)), Err("no answer".into()), Ok(stalled_report)])
                .unwrap();
        assert_eq!(merged_links.inbound.len(), 1);
        assert_eq!(
            (merged_links.inbound[0].backlog.unwrap().events, merged_links.inbound[0].state()),
            (3, link::State::Stalled)
        );
        assert_eq!(merge_lag_reports(vec![Err("no answer".into())]), Err("no answer".into()));
        let report_with_risk = |events, unknown_shards| GetLagResponse {
            at_risk: Some(AtRisk { events, unknown_shards, ..AtRisk::default() }),
            ..Default::default()
        };
        let merged_links = merge_lag_reports(vec![
            Ok(report_with_risk(1, 2)),
            Ok(report_with_risk(5, 0)),
            Ok(report_with_risk(3, 1)),
        ])
        .unwrap();
        assert_eq!(merged_links.at_risk, report_with_risk(5, 0).at_risk);
    }

    #[test]
    fn link_is_throttled_or_paused_if_any_node_is() {
        use link::Control::{Paused, Throttled, Unspecified};
        let merge = |controls: [link::Control; 2]| {
            let report = |control: link::Control| Link { control: control.into(), ..link("eu", "us", 1) };
            merge_links(controls.map(report))[0].control()
        };
        assert_eq!([merge([Unspecified, Throttled]), merge([Throttled, Unspecified])], [Throttled; 2]);
        assert_eq!([merge([Paused, Throttled]), merge([Throttled, Paused])], [Paused; 2]);
    }

    #[test]
    fn backlog_is_unknown_if_any_node_does_not_know() {
        let known_link = link("eu", "us", 7);
        let unknown_link = Link { known: Some(false), ..known_link.clone() };
        assert!(is_backlog_known(&known_link) && !is_backlog_known(&unknown_link));
        assert!(
            !is_backlog_known(&merge_links([known_link.clone(), unknown_link])[0]),
            "one node of several is enough"
        );
        let old_release_link = Link { known: None, ..known_link };
        assert!(is_backlog_known(&old_release_link), "version 0.1.0 does not say");
        assert!(!is_backlog_known(&Link { relay: "ap".into(), ..old_release_link.clone() }));
        assert!(!is_backlog_known(&Link { state: link::State::Connecting.into(), ..old_release_link }));
    }

    #[test]
    fn link_is_behind_when_backlog_exceeds_in_flight_time() {
        use world_link::State;
        let link_with_backlog = |events, oldest_ms, round_trip_ms: u64| Link {
            backlog: Some(Backlog { events, oldest_ms, ..Backlog::default() }),
            round_trip_us: Some(round_trip_ms * 1000),
            ..link("eu", "us", 0)
        };
        assert_eq!(link_state(&link_with_backlog(0, 0, 80)), State::Live);
        assert_eq!(
            link_state(&link_with_backlog(900, 1_050, 80)),
            State::Live,
            "there and back takes its time"
        );
        assert_eq!(link_state(&link_with_backlog(1, 1_080, 80)), State::CatchingUp);
        let mut link_with_unknown_age = link_with_backlog(1, 0, 80);
        link_with_unknown_age.backlog.as_mut().unwrap().age_unknown = true;
        assert_eq!(link_state(&link_with_unknown_age), State::CatchingUp);
        assert_eq!(
            link_state(&Link { relay: "ap".into(), ..link_with_backlog(1, 5_000, 80) }),
            State::Relayed
        );
        let stalled_report = Link { state: link::State::Stalled.into(), ..link_with_backlog(1, 5_000, 80) };
        assert_eq!(link_state(&stalled_report), State::Stalled);
    }

    #[test]
    fn forecasts_catch_up_only_for_shrinking_backlog() {
        let samples = [(10_000, 100), (20_000, 5_000), (30_000, 4_000), (40_000, 3_000)];
        assert_eq!(ms_until_caught_up(samples, 50_000, 2_000), Some(20_000), "a thousand each ten seconds");
        assert_eq!(ms_until_caught_up(samples, 50_000, 0), None, "there is none");
        assert_eq!(ms_until_caught_up(samples, 50_000, 6_000), None, "it grows");
        assert_eq!(ms_until_caught_up(samples, 50_000, 5_000), None, "it stays");
        assert_eq!(ms_until_caught_up([(49_000, 9_000)], 50_000, 2_000), None, "a moment says nothing");
        assert_eq!(ms_until_caught_up(samples, 110_000, 2_000), None, "nor does what is long ago");
        assert_eq!(ms_until_caught_up(samples, 5, 2_000), None, "a clock was set back");
        assert_eq!(ms_until_caught_up([], 50_000, 2_000), None);
    }

    proptest! {
        /// The forecast is exact for any constant drain rate.
        #[test]
        fn forecast_is_exact_at_steady_rate(
            rate in 1_u64..1_000,
            backlog in 1_u64..100_000,
            sample_ages in prop::collection::btree_set(5_u64..60, 1..6),
        ) {
            let now = 1_000_000;
            let samples = sample_ages.iter().map(|sample_age| (now - sample_age * 1_000, backlog + sample_age * rate));
            let catch_up_ms = ms_until_caught_up(samples, now, backlog).unwrap();
            prop_assert_eq!(catch_up_ms, backlog * 1_000 / rate);
        }
    }
}
