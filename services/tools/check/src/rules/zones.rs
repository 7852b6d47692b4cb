//! Checks that each region survives the loss of a zone. Running in one zone is a valid choice, so no finding is a problem.

use meridian_sdk::v1::WorldRegion;
use meridian_sdk::v1::zone_survival::State;

use super::super::facts::ClusterDiagnostics;
use super::super::finding::{Check, Finding, Verdict};

const MANUAL_PAGE: &str = "docs/operate/zones.md#check-a-region";

pub fn check_zone_survival(facts: &ClusterDiagnostics) -> Vec<Finding> {
    let check_region = |region: &WorldRegion| {
        let survival = region.zone_survival.as_ref()?;
        let finding = match survival.state() {
            State::Survives => {
                let message = format!("survives the loss of any one zone ({})", survival.zones.join(", "));
                Finding::new(Check::Zones, Verdict::Ok, message)
            }
            State::AtRisk => {
                let message = format!("does not survive the loss of a zone: {}", survival.reasons.join("; "));
                Finding::new(Check::Zones, Verdict::Warning, message)
                    .with_advice(format!("To survive a zone, {}", survival.remedy), MANUAL_PAGE)
            }
            State::NoZones if has_configured_zone(facts, region) => {
                Finding::new(Check::Zones, Verdict::Warning, "node.zone is set, but not in effect yet")
                    .with_advice("Upgrade every node, then run `meridian upgrade finalize`", MANUAL_PAGE)
            }
            State::NoZones | State::Unspecified => return None,
        };
        Some(finding.in_region(&region.name))
    };
    facts.overview.regions.iter().filter_map(check_region).collect()
}

/// Notes the regions without zones, whose verdict must stay as in earlier releases. The note belongs to `quorum`, so
/// that `zones` is not listed as passed.
pub fn check_missing_zones(facts: &ClusterDiagnostics) -> Vec<Finding> {
    let message = "zone survival is unknown, because no node has a zone; see docs/operate/zones.md";
    let has_no_zones = |region: &&WorldRegion| {
        region.zone_survival.as_ref().is_some_and(|survival| survival.state() == State::NoZones)
    };
    let regions = facts.overview.regions.iter().filter(has_no_zones);
    regions.map(|region| Finding::new(Check::Quorum, Verdict::Ok, message).in_region(&region.name)).collect()
}

fn has_configured_zone(facts: &ClusterDiagnostics, region: &WorldRegion) -> bool {
    facts
        .nodes_in_service(&region.name)
        .any(|node| node.settings().is_some_and(|config| config.node.zone.is_some()))
}
