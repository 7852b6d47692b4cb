//! Checks that all regions have identical lanes, both on disk and as read by consumers.

use meridian_sdk::verify::RegionStatus;

use super::ScenarioEvidence;

pub(super) fn check_regions_identical(evidence: &ScenarioEvidence) -> Vec<String> {
    let (final_state, report) = (&evidence.final_state, &evidence.final_state.verify_report);
    let mut violations = Vec::new();
    for region in report.regions.iter().filter(|region| region.status != RegionStatus::Answered) {
        violations.push(format!("bytes: {} does not say what it holds: {:?}", region.region, region.status));
    }
    for lane in report.disagreeing() {
        violations.push(format!(
            "bytes: partition {} of {} is not alike: {:?}",
            lane.partition, lane.origin, lane.copies
        ));
    }
    let mut regions = final_state.events_by_region_and_lane.iter();
    if let Some((first_region, expected_lanes)) = regions.next() {
        for (region, lanes) in regions.filter(|(_, lanes)| *lanes != expected_lanes) {
            let count_events = |lanes: &std::collections::BTreeMap<String, Vec<_>>| {
                lanes.values().map(Vec::len).sum::<usize>()
            };
            violations.push(format!(
                "bytes: {region} gives other events ({}) than {first_region} ({})",
                count_events(lanes),
                count_events(expected_lanes)
            ));
        }
    }
    violations
}
