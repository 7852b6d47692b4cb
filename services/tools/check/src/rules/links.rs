//! Checks that mirroring keeps up, both now and at the peak publish rate of the last hour.

use std::time::Duration;

use meridian_sdk::v1::WorldLink;
use meridian_sdk::v1::link::Control;
use meridian_sdk::v1::world_link::State;
use meridian_terminal::human;

use super::super::facts::ClusterDiagnostics;
use super::super::finding::{Check, Finding, Verdict};

/// A mirror that lags by this much and is not catching up is a problem.
const MAX_MIRROR_LAG: Duration = Duration::from_secs(60);
/// Fraction of a link's capacity in use at which the check warns.
const MAX_LINK_UTILISATION: f64 = 0.7;

pub fn check_links(facts: &ClusterDiagnostics) -> Vec<Finding> {
    let links = facts.overview.links.iter();
    // Links of an unreachable region are covered by that region's own finding.
    let reachable_links = links
        .filter(|link| facts.is_region_reachable(&link.origin) && facts.is_region_reachable(&link.region));
    reachable_links.filter_map(|link| check_link(facts, link)).collect()
}

fn check_link(facts: &ClusterDiagnostics, link: &WorldLink) -> Option<Finding> {
    let status = link.link.as_ref()?;
    let origin = &link.origin;
    let lag = Duration::from_millis(status.backlog.unwrap_or_default().oldest_ms);
    let new_finding =
        |verdict, message: String| Finding::new(Check::Links, verdict, message).in_region(&link.region);
    let network_manual_link = "docs/operate/failures.md#a-link-between-regions-fails";
    Some(match link.state() {
        State::Unspecified => return None,
        State::Faulted => {
            let reason =
                status.faults.first().map(|fault| format!(": {}", fault.message)).unwrap_or_default();
            new_finding(
                Verdict::Problem,
                format!("mirroring from region {origin} has stopped because of an error{reason}"),
            )
            .with_advice(
                "Preserve the data in both regions; do not delete anything",
                "docs/operate/failures.md#a-mirror-diverges-from-its-origin",
            )
        }
        State::Stalled | State::Connecting | State::Unreachable => {
            new_finding(Verdict::Problem, format!("no events are arriving from {origin}"))
                .with_advice("Check the network between the two regions", network_manual_link)
        }
        _ if status.control() == Control::Paused => new_finding(
            Verdict::Warning,
            format!("the link from {origin} is paused"),
        )
        .with_advice(
            "Resume it with `meridian link resume` before retention deletes events that it has not mirrored",
            "docs/operate/links.md#pause-a-link",
        ),
        State::Relayed => new_finding(
            Verdict::Warning,
            format!("events from {origin} are relayed through {}", status.relay),
        )
        .with_advice("Check the direct network link between the two regions", network_manual_link),
        State::CatchingUp if status.control() == Control::Throttled && link.caught_up_in_ms.is_none() => {
            let lag_text = human::format_approx_duration(lag);
            new_finding(
                Verdict::Warning,
                format!("the link from {origin} is throttled, and its mirror is {lag_text} behind"),
            )
            .with_advice(
                "If the lag keeps growing, raise the limit with `meridian link set`",
                "docs/operate/links.md#limit-the-bandwidth",
            )
        }
        State::CatchingUp if link.caught_up_in_ms.is_none() && lag >= MAX_MIRROR_LAG => {
            let lag_text = human::format_approx_duration(lag);
            new_finding(
                Verdict::Problem,
                format!("the mirror of {origin} is {lag_text} behind and is not catching up"),
            )
            .with_measurement(lag.as_secs_f64(), MAX_MIRROR_LAG.as_secs_f64(), "seconds")
            .with_advice(
                "Events are published faster than the link between the regions can carry them",
                "docs/operate/configuration.md#high-latency-links-between-regions",
            )
        }
        State::CatchingUp | State::Live => match LinkUtilisation::estimate(facts, link) {
            Some(load) => load.check_capacity(link),
            None => new_finding(Verdict::Ok, format!("the mirror of {origin} is keeping up")),
        },
    })
}

/// The peak publish rate and the estimated capacity of a link, in bytes per second.
struct LinkUtilisation {
    peak_bytes_per_sec: f64,
    capacity_bytes_per_sec: f64,
    round_trip_time: Duration,
}

impl LinkUtilisation {
    fn estimate(facts: &ClusterDiagnostics, link: &WorldLink) -> Option<Self> {
        let origin = facts.overview.regions.iter().find(|region| region.name == link.origin)?;
        let publish_rate_samples =
            origin.history.iter().map(|sample| &sample.published).chain([&origin.published]);
        let peak_bytes_per_sec = publish_rate_samples.flatten().map(|rate| rate.bytes).fold(0.0, f64::max);
        let round_trip_time = Duration::from_micros(link.link.as_ref()?.round_trip_us?);
        let nodes = facts.nodes_in_service(&link.region).filter_map(|node| node.settings());
        // Add up the flow-control credit of all nodes, because each node has its own connection for the shards that it
        // leads. Count only half of each node's credit, because only half is in flight under packet loss.
        let in_flight_bytes: f64 =
            nodes.map(|settings| settings.limits.link_credit_bytes.0 as f64 / 2.0).sum();
        let capacity_bytes_per_sec =
            in_flight_bytes / round_trip_time.max(Duration::from_micros(1)).as_secs_f64();
        (in_flight_bytes > 0.0).then_some(Self {
            peak_bytes_per_sec,
            capacity_bytes_per_sec,
            round_trip_time,
        })
    }

    fn check_capacity(&self, link: &WorldLink) -> Finding {
        let Self { peak_bytes_per_sec, capacity_bytes_per_sec, round_trip_time } = *self;
        let origin = &link.origin;
        let (peak_text, round_trip_text) =
            (human::format_bytes(peak_bytes_per_sec as u64), human::format_duration(round_trip_time));
        let keeping_up_message = format!(
            "the mirror of {origin} is keeping up (round trip {round_trip_text}, peak publish rate {peak_text}/s in the \
             last hour)"
        );
        let (verdict, message) = if peak_bytes_per_sec >= capacity_bytes_per_sec * MAX_LINK_UTILISATION {
            let capacity_text = human::format_bytes(capacity_bytes_per_sec as u64);
            (
                Verdict::Warning,
                format!(
                    "{keeping_up_message}, but at this latency the link is limited to about {capacity_text}/s"
                ),
            )
        } else {
            (Verdict::Ok, keeping_up_message)
        };
        Finding::new(Check::Links, verdict, message)
            .in_region(&link.region)
            .with_measurement(
                peak_bytes_per_sec,
                capacity_bytes_per_sec * MAX_LINK_UTILISATION,
                "bytes/second",
            )
            .with_advice(
                "Increase limits.link_credit_bytes in the receiving region",
                "docs/operate/configuration.md#high-latency-links-between-regions",
            )
    }
}
