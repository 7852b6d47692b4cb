//! Implements `meridian backup verify`.

use meridian_backup::{StreamProblem, VerifyReport};
use meridian_terminal::exit::{CommandExitCode, CommandOutcome};
use meridian_terminal::{human, output};
use serde_json::json;

use super::{
    BackupLocationAndFormatArgs, RegionConnectionArgs, backup_error_to_failure, print_backup_omissions,
    progress_printer,
};

/// Arguments for `backup verify`.
#[derive(Debug, clap::Args)]
pub struct Args {
    #[command(flatten)]
    source: BackupLocationAndFormatArgs,
    /// Backup number to verify. Default: the latest backup.
    #[arg(long, value_name = "NUMBER")]
    backup: Option<u64>,
    /// Also verify that the events in the backup match the events on the cluster's disks, by comparing checksums.
    #[arg(long)]
    against_cluster: bool,
    #[command(flatten)]
    target: RegionConnectionArgs,
}

pub async fn run(args: Args) -> CommandOutcome {
    let timeout = args.source.location_args.timeout;
    let client = args.against_cluster.then(|| args.target.client(timeout)).transpose()?;
    let backup_location = args.source.location_args.location()?;
    let print_progress = progress_printer("verified");
    let report = meridian_backup::verify_backup(
        &backup_location,
        args.backup,
        client.as_ref(),
        timeout,
        &print_progress,
    )
    .await
    .map_err(backup_error_to_failure)?;
    let VerifyReport {
        backup_number,
        cluster_uuid,
        stream_count,
        event_count,
        bytes_read: bytes,
        matched_event_count,
        uncompared_streams,
        omissions,
        inconsistencies,
        is_damaged,
        stream_problems: findings,
    } = report;
    print_backup_omissions(&omissions);
    super::print_inconsistencies(&inconsistencies);
    for StreamProblem { stream, message } in &findings {
        eprintln!("{stream}: {message}");
    }
    for (stream, reason) in &uncompared_streams {
        eprintln!("{stream}: {}", reason.message());
    }
    if args.source.json {
        let not_compared: Option<Vec<_>> = args.against_cluster.then(|| {
            uncompared_streams
                .iter()
                .map(|(stream, reason)| json!({ "stream": stream, "reason": reason }))
                .collect()
        });
        let findings: Vec<_> = findings
            .iter()
            .map(|finding| json!({ "stream": finding.stream, "what": finding.message }))
            .collect();
        output::print_json(&json!({
            "backup": backup_number, "cluster": cluster_uuid, "whole": findings.is_empty(), "streams": stream_count, "events": event_count, "bytes": bytes,
            "same_in_cluster": matched_event_count, "lacking": omissions, "inconsistent": inconsistencies, "findings": findings,
            "not_compared": not_compared,
        }))?;
    } else {
        let integrity_label = if findings.is_empty() { "intact" } else { "NOT INTACT" };
        let matched_event_count = matched_event_count.map(|event_count| {
            format!("; identical in the cluster: {}", human::format_event_count(event_count))
        });
        output::print_line(format_args!(
            "backup {backup_number} in {} is {integrity_label}: {}, {} ({}){}",
            backup_location.name(),
            human::format_count_with_noun(stream_count as u64, "stream"),
            human::format_event_count(event_count),
            human::format_bytes(bytes),
            matched_event_count.unwrap_or_default()
        ))?;
    }
    if is_damaged {
        eprintln!(
            "meridian: the backup is damaged. Create a new one with `meridian backup create --full` \
             before you prune any backups"
        );
    }
    Ok(if findings.is_empty() { CommandExitCode::Ok } else { CommandExitCode::CheckFailed })
}
