//! The rules of `meridian check`, which turn the data collected from a cluster into findings. The same data always
//! gives the same findings.
//!
//! Each submodule contains related checks and defines their thresholds at the top.

mod access;
mod authentication;
mod clocks;
mod compaction;
mod disks;
mod group_scope;
mod links;
mod nodes;
mod processes;
mod quorum;
mod settings;
mod shards;
mod silent_loss;
mod tenants;
#[cfg(test)]
mod tests;
mod tiering;
mod zones;

use meridian_connect::names::is_loopback_endpoint;

use super::facts::ClusterDiagnostics;
use super::finding::{Check, Finding, Verdict};

/// Runs all checks in order, and omits the findings of those in `skip`.
pub fn evaluate_checks(facts: &ClusterDiagnostics, skip: &[Check]) -> Vec<Finding> {
    let health_checks = [
        nodes::check_nodes,
        shards::check_shards,
        links::check_links,
        tenants::check_survival,
        disks::check_data_integrity,
        disks::check_erasure,
        disks::check_expiry,
        compaction::check_compaction,
        tiering::check_tiering,
        zones::check_zone_survival,
    ];
    let readiness_checks = [
        quorum::check_quorum,
        zones::check_missing_zones,
        disks::check_fsync_latency,
        disks::check_disk_space,
        clocks::check_clocks,
        processes::check_open_files,
        processes::check_memory,
        access::check_certificates,
        access::check_listeners,
        authentication::check_defaults,
        authentication::check_revocation_lists,
        authentication::check_owner_keys,
        group_scope::check_group_scopes,
        settings::check_versions,
        settings::check_settings,
        silent_loss::check_data_loss,
        silent_loss::check_kafka_topics,
        silent_loss::check_free_blocks,
    ];
    let run_checks = |checks: &[fn(&ClusterDiagnostics) -> Vec<Finding>]| {
        checks.iter().flat_map(|check| check(facts)).collect::<Vec<_>>()
    };
    let mut findings = run_checks(&health_checks);
    if is_dev_cluster(facts) && !skip.contains(&Check::Development) {
        // Report a development cluster as one finding. The production readiness checks would only list its
        // consequences.
        findings.insert(0, dev_cluster_finding());
    } else {
        findings.extend(run_checks(&readiness_checks));
    }
    findings.retain(|finding| !skip.contains(&finding.check));
    findings
}

/// Returns whether all nodes advertise local-only addresses, as those of `meridian dev` do.
fn is_dev_cluster(facts: &ClusterDiagnostics) -> bool {
    !facts.nodes.is_empty()
        && facts.nodes.iter().all(|node| is_loopback_endpoint(&node.topology_entry.endpoint))
}

fn dev_cluster_finding() -> Finding {
    let message =
        "this is a development cluster: all nodes run on one machine, which is a single point of failure";
    Finding::new(Check::Development, Verdict::Problem, message).with_advice(
        "In production, run each node on its own machine",
        "docs/get-started/install.md#three-nodes-on-three-hosts",
    )
}
