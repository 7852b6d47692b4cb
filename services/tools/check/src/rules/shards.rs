//! Checks that every shard in a region, including mirrors, has a leader and all its replicas.

use meridian_sdk::v1::Shard;
use meridian_terminal::human;

use super::super::facts::{ClusterDiagnostics, RegionDiagnostics};
use super::super::finding::{Check, Finding, Verdict};

pub fn check_shards(facts: &ClusterDiagnostics) -> Vec<Finding> {
    facts.regions.iter().map(|region| check_region_shards(facts, region)).collect()
}

fn check_region_shards(facts: &ClusterDiagnostics, region: &RegionDiagnostics) -> Finding {
    let shards = &region.shards.shards;
    let count_shards =
        |predicate: &dyn Fn(&Shard) -> bool| shards.iter().filter(|shard| predicate(shard)).count() as u64;
    let expected_replicas =
        facts.nodes_in_service(&region.name).count().min(region.topology.replication as usize);
    let leaderless_count = count_shards(&|shard| shard.leader.is_none());
    let damaged_count = count_shards(&|shard| shard.damaged);
    let under_replicated_count =
        count_shards(&|shard| !shard.members.is_empty() && shard.members.len() < expected_replicas);
    let new_finding =
        |verdict, message| Finding::new(Check::Shards, verdict, message).in_region(&region.name);
    if leaderless_count > 0 {
        let message = format!(
            "{} without a leader; a shard needs a leader to accept events",
            human::format_count_with_noun(leaderless_count, "shard")
        );
        new_finding(Verdict::Problem, message)
            .with_measurement(leaderless_count as f64, 1.0, "shards")
            .with_advice(
                "Start the nodes that are down; a majority of each shard's replicas must be running. If replicas \
                 are lost or damaged, run `meridian shard restore REGION --dry-run`",
                "docs/operate/runbook.md#meridianshardwithoutleader",
            )
    } else if damaged_count > 0 {
        let message = format!(
            "one node has damaged logs for {}",
            human::format_count_with_noun(damaged_count, "shard")
        );
        new_finding(Verdict::Problem, message)
            .with_measurement(damaged_count as f64, 1.0, "shards")
            .with_advice(
                "Make sure that all nodes are running; the logs are repaired from other replicas. If no intact \
                 replica exists, run `meridian shard restore REGION --dry-run`",
                "docs/operate/failures.md#data-is-damaged",
            )
    } else if under_replicated_count > 0 {
        let message = format!(
            "{} with fewer than {expected_replicas} replicas",
            human::format_count_with_noun(under_replicated_count, "shard")
        );
        new_finding(Verdict::Warning, message)
            .with_measurement(under_replicated_count as f64, 1.0, "shards")
            .with_advice(
                "Run `meridian shard list` to see whether the missing replicas have been added",
                "docs/operate/nodes.md#rebalance-shards",
            )
    } else {
        let message = format!(
            "{}, each with a leader and all replicas",
            human::format_count_with_noun(shards.len() as u64, "shard")
        );
        new_finding(Verdict::Ok, message)
    }
}
