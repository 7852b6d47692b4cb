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

/// Reports the regions without zones. It warns only if zones would change which nodes store a shard.
pub fn check_missing_zones(facts: &ClusterDiagnostics) -> Vec<Finding> {
    let check_region = |region: &WorldRegion| {
        if region.zone_survival.as_ref()?.state() != State::NoZones || has_configured_zone(facts, region) {
            return None;
        }
        let replicas = facts.region(&region.name)?.topology.replication as usize;
        let finding = if facts.nodes_in_service(&region.name).count() > replicas {
            let message = "no node has a zone, so one zone may hold a majority of a shard's replicas";
            Finding::new(Check::Zones, Verdict::Warning, message)
                .with_advice("Set node.zone on every node", MANUAL_PAGE)
        } else {
            let message = "no node has a zone; every node stores every shard, so the region survives a zone that \
                           has fewer than half of the nodes";
            Finding::new(Check::Zones, Verdict::Ok, message)
        };
        Some(finding.in_region(&region.name))
    };
    facts.overview.regions.iter().filter_map(check_region).collect()
}

fn has_configured_zone(facts: &ClusterDiagnostics, region: &WorldRegion) -> bool {
    facts
        .nodes_in_service(&region.name)
        .any(|node| node.settings().is_some_and(|config| config.node.zone.is_some()))
}
