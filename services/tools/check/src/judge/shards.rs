//! Checks that every shard in a region, including mirrors, has a leader and all its replicas.

use meridian_sdk::v1::Shard;
use meridian_terminal::human;

use super::super::facts::{Facts, RegionFacts};
use super::super::finding::{Check, Finding, Verdict};

pub fn judge(facts: &Facts) -> Vec<Finding> {
    facts.regions.iter().map(|region| judge_region(facts, region)).collect()
}

fn judge_region(facts: &Facts, region: &RegionFacts) -> Finding {
    let shards = &region.shards.shards;
    let count = |is: &dyn Fn(&Shard) -> bool| shards.iter().filter(|shard| is(shard)).count() as u64;
    let replicas = facts.in_use(&region.name).count().min(region.topology.replication as usize);
    let leaderless = count(&|shard| shard.leader.is_none());
    let damaged = count(&|shard| shard.damaged);
    let short = count(&|shard| !shard.members.is_empty() && shard.members.len() < replicas);
    let finding = |verdict, found| Finding::new(Check::Shards, verdict, found).in_region(&region.name);
    if leaderless > 0 {
        let found = format!(
            "{} without a leader; a shard needs a leader to accept events",
            human::counted(leaderless, "shard")
        );
        finding(Verdict::Problem, found).measured(leaderless as f64, 1.0, "shards").advise(
            "Start the nodes that are down; a majority of each shard's replicas must be running",
            "docs/operate/runbook.md#meridianshardwithoutleader",
        )
    } else if damaged > 0 {
        let found = format!("one node has damaged logs for {}", human::counted(damaged, "shard"));
        finding(Verdict::Problem, found).measured(damaged as f64, 1.0, "shards").advise(
            "Make sure that all nodes are running; the logs are repaired from other replicas",
            "docs/operate/failures.md#data-is-damaged",
        )
    } else if short > 0 {
        let found = format!("{} with fewer than {replicas} replicas", human::counted(short, "shard"));
        finding(Verdict::Warning, found).measured(short as f64, 1.0, "shards").advise(
            "Follow the progress of the missing replicas with `meridian shard list`",
            "docs/operate/nodes.md#rebalance-shards",
        )
    } else {
        let found =
            format!("{}, each with a leader and all replicas", human::counted(shards.len() as u64, "shard"));
        finding(Verdict::Ok, found)
    }
}
