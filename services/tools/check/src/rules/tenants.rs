//! Checks that the tenants that must survive the loss of a region can fail over.

use super::super::facts::ClusterDiagnostics;
use super::super::finding::{Check, Finding, Verdict};

pub fn check_survival(facts: &ClusterDiagnostics) -> Vec<Finding> {
    let findings = facts.tenants.iter().filter_map(|tenant| {
        let status = tenant.survival_status.as_ref()?;
        let (verdict, state) = match status.in_sync {
            true => (Verdict::Ok, "is in sync, and survives the loss of a region"),
            false => (Verdict::Problem, "is out of sync, and would not survive the loss of this region"),
        };
        let finding = Finding::new(Check::Links, verdict, format!("tenant {} {state}", tenant.name));
        Some(finding.in_region(&status.home).with_advice(
            "Start the tenant's other region, resume its link, or add a region or a witness",
            "docs/operate/runbook.md#meridiantenantoutofsync",
        ))
    });
    findings.collect()
}
