//! Implements `meridian backup verify`.

use meridian_backup::{Finding, Verified};
use meridian_terminal::exit::{Exit, Outcome};
use meridian_terminal::{human, output};
use serde_json::json;

use super::{Where, Whom, say_lacking, telling, to_failure};

/// Arguments for `backup verify`.
#[derive(Debug, clap::Args)]
pub struct Args {
    #[command(flatten)]
    from: Where,
    /// Backup number to verify. Default: the latest backup.
    #[arg(long, value_name = "NUMBER")]
    backup: Option<u64>,
    /// Also verify that the events in the backup match the events on the cluster's disks, by comparing checksums.
    #[arg(long)]
    against_cluster: bool,
    #[command(flatten)]
    whom: Whom,
}

pub async fn run(args: Args) -> Outcome {
    let patience = args.from.backups.timeout;
    let client = args.against_cluster.then(|| args.whom.client(patience)).transpose()?;
    let place = args.from.backups.place()?;
    let told = telling("verified");
    let verified = meridian_backup::verify(&place, args.backup, client.as_ref(), patience, &told)
        .await
        .map_err(to_failure)?;
    let Verified { number, cluster, streams, events, bytes, proven, lacking, is_damaged, findings } =
        verified;
    say_lacking(&lacking);
    for Finding { stream, what } in &findings {
        eprintln!("{stream}: {what}");
    }
    if args.from.json {
        let findings: Vec<_> = findings
            .iter()
            .map(|finding| json!({ "stream": finding.stream, "what": finding.what }))
            .collect();
        output::json(&json!({
            "backup": number, "cluster": cluster, "whole": findings.is_empty(), "streams": streams, "events": events, "bytes": bytes,
            "same_in_cluster": proven, "lacking": lacking, "findings": findings,
        }))?;
    } else {
        let state = if findings.is_empty() { "intact" } else { "NOT INTACT" };
        let proven = proven.map(|events| format!("; identical in the cluster: {}", human::events(events)));
        output::line(format_args!(
            "backup {number} in {} is {state}: {}, {} ({}){}",
            place.name(),
            human::counted(streams as u64, "stream"),
            human::events(events),
            human::bytes(bytes),
            proven.unwrap_or_default()
        ))?;
    }
    if is_damaged {
        eprintln!(
            "meridian: the backup is damaged. Create a new one with `meridian backup create --full` \
             before you prune any backups"
        );
    }
    Ok(if findings.is_empty() { Exit::Ok } else { Exit::NotSo })
}
