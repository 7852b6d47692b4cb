//! Evaluates the collected facts and produces findings. The same facts always give the same findings.
//!
//! Each submodule contains related checks and defines their thresholds at the top.

mod access;
mod clocks;
mod disks;
mod links;
mod nodes;
mod processes;
mod quorum;
mod settings;
mod shards;
#[cfg(test)]
mod tests;

use meridian_connect::names::is_local;

use super::facts::Facts;
use super::finding::{Check, Finding, Verdict};

/// Runs all checks in order, and omits the findings of those in `skip`.
pub fn judge(facts: &Facts, skip: &[Check]) -> Vec<Finding> {
    let works = [nodes::judge, shards::judge, links::judge, disks::judge_data];
    let lasts = [
        quorum::judge,
        disks::judge_syncs,
        disks::judge_space,
        clocks::judge,
        processes::judge_files,
        processes::judge_memory,
        access::judge_certificates,
        access::judge_listeners,
        settings::judge_versions,
        settings::judge,
    ];
    let of = |checks: &[fn(&Facts) -> Vec<Finding>]| {
        checks.iter().flat_map(|check| check(facts)).collect::<Vec<_>>()
    };
    let mut findings = of(&works);
    if is_for_development(facts) && !skip.contains(&Check::Development) {
        // All other readiness findings would only be consequences of this one.
        findings.insert(0, development());
    } else {
        findings.extend(of(&lasts));
    }
    findings.retain(|finding| !skip.contains(&finding.check));
    findings
}

/// Returns whether all nodes advertise local-only addresses, as those of `meridian dev` do.
fn is_for_development(facts: &Facts) -> bool {
    !facts.nodes.is_empty() && facts.nodes.iter().all(|node| is_local(&node.row.endpoint))
}

fn development() -> Finding {
    let found =
        "this is a development cluster: all nodes run on one machine, which is a single point of failure";
    Finding::new(Check::Development, Verdict::Problem, found).advise(
        "In production, run each node on its own machine",
        "docs/get-started/install.md#three-nodes-on-three-hosts",
    )
}
