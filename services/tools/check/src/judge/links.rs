//! Checks that mirroring keeps up, both now and at the peak publish rate of the last hour.

use std::time::Duration;

use meridian_sdk::v1::WorldLink;
use meridian_sdk::v1::world_link::State;
use meridian_terminal::human;

use super::super::facts::Facts;
use super::super::finding::{Check, Finding, Verdict};

/// A mirror that lags by this much and is not catching up is a problem.
const BEHIND: Duration = Duration::from_secs(60);
/// Fraction of a link's capacity at which the check warns.
const NEEDED: f64 = 0.7;

pub fn judge(facts: &Facts) -> Vec<Finding> {
    let links = facts.world.links.iter();
    // Links of an unreachable region are covered by that region's own finding.
    let known = links.filter(|link| facts.speaks(&link.origin) && facts.speaks(&link.region));
    known.filter_map(|link| judge_link(facts, link)).collect()
}

fn judge_link(facts: &Facts, link: &WorldLink) -> Option<Finding> {
    let told = link.link.as_ref()?;
    let origin = &link.origin;
    let behind = Duration::from_millis(told.backlog.unwrap_or_default().oldest_ms);
    let finding = |verdict, found: String| Finding::new(Check::Links, verdict, found).in_region(&link.region);
    let network = "docs/operate/failures.md#a-link-between-regions-fails";
    Some(match link.state() {
        State::Unspecified => return None,
        State::Faulted => {
            let why = told.faults.first().map(|fault| format!(": {}", fault.message)).unwrap_or_default();
            finding(Verdict::Problem, format!("mirroring from {origin} has stopped with a fault{why}"))
                .advise(
                    "Preserve the data in both regions; do not delete anything",
                    "docs/operate/failures.md#a-mirror-diverges-from-its-origin",
                )
        }
        State::Stalled | State::Connecting | State::Unreachable => {
            finding(Verdict::Problem, format!("no events are arriving from {origin}"))
                .advise("Check the network between the two regions", network)
        }
        State::Relayed => {
            finding(Verdict::Warning, format!("events from {origin} are relayed through {}", told.relay))
                .advise("Check the direct network link between the two regions", network)
        }
        State::CatchingUp if link.caught_up_in_ms.is_none() && behind >= BEHIND => {
            let behind_by = human::about(behind);
            finding(
                Verdict::Problem,
                format!("the mirror of {origin} is {behind_by} behind and is not catching up"),
            )
            .measured(behind.as_secs_f64(), BEHIND.as_secs_f64(), "seconds")
            .advise(
                "The publish rate exceeds the throughput of the link",
                "docs/operate/configuration.md#high-latency-links-between-regions",
            )
        }
        State::CatchingUp | State::Live => match Load::of(facts, link) {
            Some(load) => load.judge(link),
            None => finding(Verdict::Ok, format!("the mirror of {origin} is keeping up")),
        },
    })
}

/// The peak publish rate and the estimated capacity of a link, in bytes per second.
struct Load {
    needed: f64,
    carried: f64,
    round_trip: Duration,
}

impl Load {
    fn of(facts: &Facts, link: &WorldLink) -> Option<Self> {
        let origin = facts.world.regions.iter().find(|region| region.name == link.origin)?;
        let samples = origin.history.iter().map(|sample| &sample.published).chain([&origin.published]);
        let needed = samples.flatten().map(|rate| rate.bytes).fold(0.0, f64::max);
        let round_trip = Duration::from_micros(link.link.as_ref()?.round_trip_us?);
        let nodes = facts.in_use(&link.region).filter_map(|node| node.settings());
        // Each node has its own connection for the shards it leads. With packet loss, half of the credit is in flight.
        let credit: f64 = nodes.map(|settings| settings.limits.link_credit_bytes.0 as f64 / 2.0).sum();
        let carried = credit / round_trip.max(Duration::from_micros(1)).as_secs_f64();
        (credit > 0.0).then_some(Self { needed, carried, round_trip })
    }

    fn judge(&self, link: &WorldLink) -> Finding {
        let Self { needed, carried, round_trip } = *self;
        let origin = &link.origin;
        let (needs, over) = (human::bytes(needed as u64), human::time(round_trip));
        let busiest = format!(
            "the mirror of {origin} is keeping up (round trip {over}, peak publish rate {needs}/s in the \
             last hour)"
        );
        let (verdict, found) = if needed >= carried * NEEDED {
            let carries = human::bytes(carried as u64);
            (
                Verdict::Warning,
                format!("{busiest}, but at this latency the link is limited to about {carries}/s"),
            )
        } else {
            (Verdict::Ok, busiest)
        };
        Finding::new(Check::Links, verdict, found)
            .in_region(&link.region)
            .measured(needed, carried * NEEDED, "bytes/second")
            .advise(
                "Increase limits.link_credit_bytes in the receiving region",
                "docs/operate/configuration.md#high-latency-links-between-regions",
            )
    }
}
