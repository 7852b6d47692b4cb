//! Builds the lag report from the regions' link status and data at risk. Unknown values are marked as unknown.

use meridian_node::overview::is_backlog_known;
use meridian_sdk::v1::{AtRisk, Backlog, GetWorldResponse, Link, WorldLink, WorldRegion, link, world_link};
use serde::Serialize;

use crate::transaction::StalledTransactionRow;

/// The output of `meridian lag`.
#[derive(Debug, PartialEq, Serialize)]
pub(super) struct LagReport {
    pub links: Vec<LinkLagRow>,
    #[serde(rename = "at_risk")]
    pub data_at_risk: Vec<DataAtRiskRow>,
    #[serde(rename = "unreachable")]
    pub unreachable_regions: Vec<UnreachableRegionRow>,
}

/// The lag of `region`'s mirror of `origin`.
#[derive(Debug, PartialEq, Serialize)]
pub(super) struct LinkLagRow {
    pub origin: String,
    pub region: String,
    pub state: &'static str,
    /// Whether the backlog is known. If not, `backlog_events` and `backlog_bytes` are `None`.
    #[serde(rename = "backlog")]
    pub backlog_certainty: ValueCertainty,
    #[serde(rename = "events")]
    pub backlog_events: Option<u64>,
    #[serde(rename = "bytes")]
    pub backlog_bytes: Option<u64>,
    /// Age of the oldest missing event. `None` if unknown.
    #[serde(rename = "seconds")]
    pub oldest_event_age_seconds: Option<f64>,
    /// Lower bound on the number of missing events.
    #[serde(rename = "at_least")]
    pub min_backlog_events: u64,
    pub round_trip_ms: Option<f64>,
    /// The region that relays events while the origin is unreachable. Empty for a direct link.
    #[serde(rename = "relay")]
    pub relay_region: String,
    #[serde(rename = "reconnects")]
    pub reconnect_count: u64,
    pub faults: Vec<LinkFaultRow>,
    /// The origin's transactions that block this region's readers or were skipped here.
    #[serde(rename = "transactions")]
    pub blocking_or_skipped_transactions: Vec<StalledTransactionRow>,
    /// The region that reported this link: either the mirroring region, or the origin region using its last known state
    /// of the mirror.
    #[serde(rename = "reported_by")]
    pub reporting_region: String,
}

/// Whether a backlog or data-at-risk value is fully known.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum ValueCertainty {
    Known,
    Unknown,
}

impl From<bool> for ValueCertainty {
    fn from(known: bool) -> Self {
        if known { Self::Known } else { Self::Unknown }
    }
}

#[derive(Debug, PartialEq, Serialize)]
pub(super) struct LinkFaultRow {
    pub shard: u32,
    pub seq: u64,
    pub reason: String,
    pub message: String,
}

/// The data that would be lost if the region failed now.
#[derive(Debug, PartialEq, Serialize)]
pub(super) struct DataAtRiskRow {
    pub region: String,
    /// Whether `events` covers all of the region's shards.
    #[serde(rename = "state")]
    pub certainty: ValueCertainty,
    /// Number of events known to be stored in no other region.
    pub events: u64,
    pub bytes: u64,
    /// The number of events at risk that the other regions never mirrored, because those regions were added with
    /// `--from`. Included in `events`.
    #[serde(rename = "skipped_events")]
    pub events_skipped_by_mirrors: u64,
    /// Age of the oldest event at risk, in seconds, ignoring `events_skipped_by_mirrors`. `None` if unknown.
    #[serde(rename = "seconds")]
    pub oldest_event_age_seconds: Option<f64>,
    /// Number of shards whose data at risk is unknown and not included.
    #[serde(rename = "unknown_shards")]
    pub shards_with_unknown_risk: u32,
    /// `None` if the region runs a release before 0.4.0.
    pub sole_copies: Option<SoleCopiesRow>,
}

/// The events that only the region stores, in addition to those that wait to be mirrored.
#[derive(Debug, Default, PartialEq, Serialize)]
pub(super) struct SoleCopiesRow {
    pub events: u64,
    pub bytes: u64,
    pub unknown_shards: u32,
    /// Age of the comparison with the other regions.
    pub age_ms: u64,
}

#[derive(Debug, PartialEq, Serialize)]
pub(super) struct UnreachableRegionRow {
    pub region: String,
    pub error: String,
}

fn age_seconds_if_known(oldest_ms: u64, is_unknown: bool) -> Option<f64> {
    (!is_unknown).then_some(oldest_ms as f64 / 1000.0)
}

/// Builds the lag report from the cluster overview. Data reported by regions that are now unreachable is omitted,
/// because it is stale.
pub(super) fn build_lag_report(overview: &GetWorldResponse) -> LagReport {
    let (reachable_regions, unreachable_regions): (Vec<_>, Vec<_>) =
        overview.regions.iter().partition(|region| region.unreachable.is_empty());
    let is_reachable = |name: &str| reachable_regions.iter().any(|region| region.name == name);
    let current_links = overview.links.iter().filter(|link| is_reachable(&link.reported_by));
    let mut links: Vec<LinkLagRow> = current_links.filter_map(link_row_from_overview).collect();
    links.sort_by(|a, b| (&a.origin, &a.region).cmp(&(&b.origin, &b.region)));
    let to_risk_row =
        |region: &&WorldRegion| region.at_risk.map(|at_risk| data_at_risk_row(&region.name, &at_risk));
    let to_unreachable_row = |region: &WorldRegion| UnreachableRegionRow {
        region: region.name.clone(),
        error: region.unreachable.clone(),
    };
    LagReport {
        links,
        data_at_risk: reachable_regions.iter().filter_map(to_risk_row).collect(),
        unreachable_regions: unreachable_regions.into_iter().map(to_unreachable_row).collect(),
    }
}

fn link_row_from_overview(reported: &WorldLink) -> Option<LinkLagRow> {
    let row = build_link_row(reported.link.as_ref()?, &reported.reported_by);
    // Show a relayed link as unreachable if the relay region cannot reach the origin either, because then no events
    // arrive.
    let is_origin_unreachable =
        reported.state() == world_link::State::Unreachable && !row.relay_region.is_empty();
    Some(if is_origin_unreachable { LinkLagRow { state: "unreachable", ..row } } else { row })
}

fn data_at_risk_row(region: &str, risk: &AtRisk) -> DataAtRiskRow {
    DataAtRiskRow {
        region: region.to_owned(),
        certainty: (risk.unknown_shards == 0).into(),
        events: risk.events,
        bytes: risk.bytes,
        events_skipped_by_mirrors: risk.skipped_events,
        oldest_event_age_seconds: age_seconds_if_known(risk.oldest_ms, risk.age_unknown),
        shards_with_unknown_risk: risk.unknown_shards,
        sole_copies: risk.sole_copies.map(|sole| SoleCopiesRow {
            events: sole.events,
            bytes: sole.bytes,
            unknown_shards: sole.unknown_shards,
            age_ms: sole.age_ms,
        }),
    }
}

fn build_link_row(link: &Link, reported_by: &str) -> LinkLagRow {
    let Backlog { events, bytes, oldest_ms, age_unknown } = link.backlog.unwrap_or_default();
    let has_known_backlog = is_backlog_known(link);
    // The reported backlog is a lower bound unless the origin reports it for an unreachable mirror. Such a mirror may
    // have fetched events from other regions, so its real backlog may be smaller.
    let has_lag_lower_bound = has_known_backlog || link.region == reported_by;
    LinkLagRow {
        origin: link.origin.clone(),
        region: link.region.clone(),
        state: match link.state() {
            link::State::Unspecified => "unknown",
            link::State::Connecting => "connecting",
            link::State::Live => meridian_topology::link::paused_or_throttled_label(link).unwrap_or("live"),
            link::State::Stalled => "stalled",
            link::State::Faulted => "faulted",
        },
        backlog_certainty: has_known_backlog.into(),
        backlog_events: has_known_backlog.then_some(events),
        backlog_bytes: has_known_backlog.then_some(bytes),
        oldest_event_age_seconds: age_seconds_if_known(oldest_ms, age_unknown || !has_known_backlog),
        min_backlog_events: if has_lag_lower_bound { events } else { 0 },
        round_trip_ms: link.round_trip_us.map(|us| us as f64 / 1000.0),
        relay_region: link.relay.clone(),
        reconnect_count: link.reconnects,
        faults: link
            .faults
            .iter()
            .map(|fault| LinkFaultRow {
                shard: fault.shard,
                seq: fault.seq,
                reason: fault.reason.clone(),
                message: fault.message.clone(),
            })
            .collect(),
        blocking_or_skipped_transactions: link
            .transactions
            .iter()
            .map(|row| StalledTransactionRow::new(&link.region, row))
            .collect(),
        reporting_region: reported_by.to_owned(),
    }
}

#[cfg(test)]
mod tests {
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
    fn ignores_reports_of_unreachable_region() {
        let new_region = |name: &str, unreachable: &str| WorldRegion {
            name: name.into(),
            unreachable: unreachable.into(),
            at_risk: Some(AtRisk { events: 3, bytes: 30, oldest_ms: 20, ..AtRisk::default() }),
            ..WorldRegion::default()
        };
        let reported_link = |origin: &str, region: &str, reporter: &str| WorldLink {
            link: Some(link(origin, region, 5)),
            reported_by: reporter.into(),
            ..WorldLink::default()
        };
        let report = build_lag_report(&GetWorldResponse {
            regions: vec![new_region("us", ""), new_region("eu", "no answer")],
            links: vec![
                reported_link("us", "eu", "us"),
                reported_link("eu", "us", "us"),
                reported_link("us", "eu", "eu"),
                WorldLink::default(),
            ],
            ..GetWorldResponse::default()
        });
        let links: Vec<(&str, &str, &str)> = report
            .links
            .iter()
            .map(|l| (l.origin.as_str(), l.region.as_str(), l.reporting_region.as_str()))
            .collect();
        assert_eq!(links, [("eu", "us", "us"), ("us", "eu", "us")]);
        assert_eq!(
            (report.links[0].backlog_events, report.links[0].oldest_event_age_seconds),
            (Some(5), Some(1.5))
        );
        assert_eq!((report.data_at_risk.len(), report.data_at_risk[0].events), (1, 3));
        assert_eq!(
            (report.data_at_risk[0].certainty, report.data_at_risk[0].oldest_event_age_seconds),
            (ValueCertainty::Known, Some(0.02))
        );
        assert_eq!(
            (report.unreachable_regions[0].region.as_str(), report.unreachable_regions.len()),
            ("eu", 1)
        );
    }

    #[test]
    fn paused_link_has_its_own_state_and_a_known_backlog() {
        let paused_link = Link { control: link::Control::Paused.into(), ..link("eu", "us", 7) };
        let row = build_link_row(&paused_link, "us");
        assert_eq!((row.state, row.backlog_events), ("paused", Some(7)));
    }

    #[test]
    fn unknown_backlog_omits_event_byte_and_age_values() {
        let backlog_fields = |link: &Link| {
            let row = build_link_row(link, "us");
            (
                row.backlog_certainty,
                row.backlog_events,
                row.backlog_bytes,
                row.oldest_event_age_seconds,
                row.min_backlog_events,
            )
        };
        let unknown_backlog = |at_least| (ValueCertainty::Unknown, None, None, None, at_least);
        let inbound_link = link("eu", "us", 7);
        assert_eq!(backlog_fields(&inbound_link), (ValueCertainty::Known, Some(7), Some(70), Some(1.5), 7));
        assert_eq!(backlog_fields(&Link { known: Some(false), ..inbound_link.clone() }), unknown_backlog(7));
        assert_eq!(
            backlog_fields(&Link { known: Some(false), ..link("us", "eu", 7) }),
            unknown_backlog(0),
            "eu may have it from others"
        );
        let legacy_link = Link { known: None, ..inbound_link.clone() };
        assert_eq!(backlog_fields(&legacy_link).1, Some(7), "version 0.1.0 does not report this");
        assert_eq!(backlog_fields(&Link { relay: "ap".into(), ..legacy_link.clone() }), unknown_backlog(7));
        assert_eq!(
            backlog_fields(&Link { state: link::State::Connecting.into(), ..legacy_link }),
            unknown_backlog(7)
        );

        let backlog = Backlog { age_unknown: true, ..inbound_link.backlog.unwrap() };
        assert_eq!(
            backlog_fields(&Link { backlog: Some(backlog), ..inbound_link }).3,
            None,
            "a clock was corrected"
        );
        let risk = data_at_risk_row(
            "us",
            &AtRisk { events: 3, age_unknown: true, unknown_shards: 2, ..AtRisk::default() },
        );
        assert_eq!(
            (risk.certainty, risk.events, risk.oldest_event_age_seconds),
            (ValueCertainty::Unknown, 3, None)
        );
    }
}
