//! Checks for consumer groups and queues that can process events in two regions at once. These are only warnings, because
//! both cases can be intended.

use meridian_types::listed;

use super::super::facts::{ClusterDiagnostics, GroupScopes};
use super::super::finding::{Check, Finding};

pub fn check_group_scopes(facts: &ClusterDiagnostics) -> Vec<Finding> {
    let GroupScopes { regional, without_lease, .. } = &facts.group_scopes;
    let repeated = regional.iter().filter(|(_, regions)| regions.len() > 1);
    let repeated: Vec<String> =
        repeated.map(|(name, regions)| format!("{name} ({})", listed(regions))).collect();
    let warn = |risk: &str, groups: &[String]| Finding::warning_about(Check::GroupScope, risk, groups);
    let findings = [
        warn("regional groups or queues exist in several regions, each of which processes every event", &repeated)
            .map(|finding| {
                finding.with_advice(
                    "If each event should be processed in one region, delete the extra groups and make the remaining \
                     one global. Otherwise, pass --skip group-scope",
                    "docs/develop/groups.md#make-an-existing-group-global",
                )
            }),
        warn("global groups or queues can run on both sides of a network partition", without_lease).map(|finding| {
            finding.with_advice(
                "Run `meridian group update` or `meridian queue update` with --majority-lease. If they must continue \
                 in a region that is cut off, pass --skip group-scope",
                "docs/develop/groups.md#majority-lease",
            )
        }),
    ];
    findings.into_iter().flatten().collect()
}
