//! Implements `meridian shard restore`.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use meridian_connect::names::NodeArg;
use meridian_connect::target::ClusterConnectionFlags;
use meridian_sdk::{SdkError, v1};
use meridian_terminal::exit::{CommandExitCode, CommandFailure, CommandOutcome};
use meridian_terminal::{human, output};
use serde_json::{Value, json};

use crate::shard_wait::{ShardWaitStatus, wait_for_shard_placement};

/// Arguments for `shard restore`.
#[derive(Debug, clap::Args)]
pub struct RestoreShardsArgs {
    /// Name of the region whose shards to restore.
    region: String,
    /// Nodes of the region whose disks are lost or abandoned. These nodes and disks can never rejoin, and any data
    /// stored only on them is lost.
    #[arg(long, value_name = "NODE", value_delimiter = ',')]
    lost: Vec<NodeArg>,
    /// Show which shards would be restored, without changing anything.
    #[arg(long)]
    dry_run: bool,
    /// Print JSON.
    #[arg(long)]
    json: bool,
    /// How long to wait for a node to respond.
    #[arg(long, value_name = "TIME", default_value = "30s", value_parser = human::parse_duration)]
    timeout: Duration,
    #[command(flatten)]
    connection: ClusterConnectionFlags,
}

pub async fn run(args: RestoreShardsArgs) -> CommandOutcome {
    let rejection = |message: String| CommandFailure { exit_code: CommandExitCode::Rejected, message };
    let topology = args.connection.client(Vec::new(), args.timeout)?.admin().topology().await?;
    let names = args.connection.node_names(&topology)?;
    let lost =
        args.lost.iter().map(|node| names.resolve(node).map(|id| id.0)).collect::<Result<Vec<_>, _>>()?;
    let nodes = topology.nodes.iter().filter(|node| node.region == args.region);
    let endpoints: Vec<String> = nodes.map(|node| node.endpoint.clone()).collect();
    if endpoints.is_empty() {
        return Err(rejection(format!(
            "region {:?} does not exist or has no nodes; see `meridian region list`",
            args.region
        )));
    }
    let admin = args.connection.named_region_client(&args.region, endpoints, args.timeout)?.admin();
    let request = v1::RestoreShardsRequest { region: args.region.clone(), lost, dry_run: args.dry_run };
    let restored = match admin.restore_shards(request).await {
        Err(SdkError::Foreign { code, .. }) if code == "Unimplemented" => {
            let message = "the contacted node runs a release that cannot restore single shards; use `meridian region restore`";
            return Err(rejection(message.to_owned()));
        }
        result => result?,
    };
    if args.json {
        let shards: Vec<Value> = restored.iter().map(shard_json).collect();
        output::print_json(&json!({ "region": args.region, "dry_run": args.dry_run, "shards": shards }))?;
    }
    if restored.is_empty() {
        eprintln!("no shard of region {} needs a restore; nothing was changed", args.region);
        return Ok(CommandExitCode::Ok);
    }
    if !args.json {
        for shard in &restored {
            let recovered = match shard.source_node {
                Some(node) => {
                    format!(
                        "recoverable to frame {} from node {}",
                        shard.recovered_seq,
                        names.format_node(node)
                    )
                }
                None => "no copy survives".to_owned(),
            };
            output::print_line(format!(
                "{}: {recovered}; node {} restores it",
                shard.name,
                names.format_node(shard.restorer)
            ))?;
        }
        for risk in merge_risks(&restored) {
            output::print_line(risk)?;
        }
    }
    eprintln!("events that were stored only on lost or damaged replicas cannot be recovered");
    if restored.iter().any(|shard| !shard.risks.is_empty()) {
        eprintln!(
            "consumers may get no gap for lost events, even if they receive the rest of a committed transaction; \
             notify the owners of the listed streams and tenants"
        );
    }
    if args.dry_run {
        return Ok(CommandExitCode::Ok);
    }
    let exit_code = wait_for_shard_placement(&admin, |rows| {
        match restored.iter().find(|shard| !rows.iter().any(|row| is_restored(shard, row))) {
            None => ShardWaitStatus::TargetReached,
            Some(shard) => ShardWaitStatus::Waiting(format!(
                "node {} is restoring shard {}, and logs anything that it waits for",
                names.format_node(shard.restorer),
                shard.name
            )),
        }
    })
    .await?;
    if exit_code == CommandExitCode::Ok {
        eprintln!("restored {}", human::format_count_with_noun(restored.len() as u64, "shard"));
    }
    Ok(exit_code)
}

fn shard_json(shard: &v1::RestoredShard) -> Value {
    json!({
        "name": shard.name, "number": shard.number, "restorer": shard.restorer,
        "source_node": shard.source_node, "recovered_seq": shard.recovered_seq, "risks": shard.risks,
    })
}

/// Returns each risk once, with the names from all shards. A node sends `RISK: a, b` or `RISK: a, b and 3 more`.
fn merge_risks(shards: &[v1::RestoredShard]) -> Vec<String> {
    let mut risks: BTreeMap<&str, (BTreeSet<&str>, bool)> = BTreeMap::new();
    for line in shards.iter().flat_map(|shard| &shard.risks) {
        let (risk, list) = line.split_once(": ").unwrap_or((line.as_str(), ""));
        let shortened = list.strip_suffix(" more").and_then(|list| list.rsplit_once(" and "));
        let (names, has_more) = risks.entry(risk).or_default();
        names.extend(shortened.map_or(list, |(shown, _)| shown).split(", "));
        *has_more |= shortened.is_some();
    }
    risks
        .into_iter()
        .map(|(risk, (names, has_more))| {
            let names: Vec<&str> = names.into_iter().collect();
            format!("{risk}: {}{}", names.join(", "), if has_more { " and more" } else { "" })
        })
        .collect()
}

fn is_restored(shard: &v1::RestoredShard, row: &v1::Shard) -> bool {
    (row.origin, row.number) == (shard.origin, shard.number) && row.version >= shard.version && !row.changing
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lists_each_risk_once() {
        let shards = ["tenants: a, b", "streams: x, y and 3 more", "tenants: b, c"]
            .map(|risk| v1::RestoredShard { risks: vec![risk.to_owned()], ..Default::default() });
        assert_eq!(merge_risks(&shards), ["streams: x, y and more", "tenants: a, b, c"]);
    }
}
