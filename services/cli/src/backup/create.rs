//! Implements `meridian backup create`, which writes a full or incremental backup.

use std::collections::BTreeMap;

use meridian_access::shell_word;
use meridian_backup::{BackupLocation, BackupSummary, DeletedData, DeletionCause, StreamEventCount};
use meridian_terminal::exit::{CommandExitCode, CommandOutcome};
use meridian_terminal::{human, output};
use serde_json::{Value, json};

use super::{
    BackupLocationAndFormatArgs, MAX_LISTED_ITEMS, RegionConnectionArgs, backup_error_to_failure,
    format_schema_count_suffix, format_stream_event_counts, print_backup_omissions, progress_printer,
    stream_event_counts_json,
};

/// `backup create`.
#[derive(Debug, clap::Args)]
pub struct Args {
    #[command(flatten)]
    destination: BackupLocationAndFormatArgs,
    /// Create a full backup instead of an incremental one. A full backup does not depend on earlier backups, so `backup
    /// prune` can delete all of their data.
    #[arg(long)]
    full: bool,
    /// Exit with code 1 if grants, billing data, link settings or the audit log are copied from an earlier backup, even
    /// if your credentials could never read them.
    #[arg(long)]
    fail_if_stale: bool,
    #[command(flatten)]
    target: RegionConnectionArgs,
}

pub async fn run(args: Args) -> CommandOutcome {
    let client = args.target.client(args.destination.location_args.timeout)?;
    BackupLocation::create_dir(&args.destination.location_args.place).map_err(backup_error_to_failure)?;
    let location = args.destination.location_args.location()?;
    let summary = Box::pin(meridian_backup::create_backup(
        &location,
        &client,
        args.full,
        args.destination.location_args.timeout,
        &progress_printer("copied"),
    ))
    .await
    .map_err(backup_error_to_failure)?;
    let BackupSummary {
        backup_number,
        cluster_uuid,
        stream_count,
        inaccessible_stream_count,
        event_count,
        new_event_count,
        new_bytes,
        omissions,
        ..
    } = summary;
    print_backup_omissions(&omissions);
    print_missing_data_warnings(
        &location,
        backup_number,
        &summary.deleted_streams,
        &summary.events_older_than_backup_by_region,
        &summary.unreachable_regions,
    );
    print_deleted_data(&args.destination.location_args.place, backup_number, &summary.deleted_data);
    if let Some(error) = &summary.deleted_data_error {
        eprintln!(
            "meridian: cannot check whether the backups contain deleted events; the next backup checks again: {error}"
        );
    }
    if args.destination.json {
        let deleted_data =
            summary.deleted_data_error.is_none().then(|| deleted_data_json(&summary.deleted_data));
        output::print_json(&json!({
            "backup": backup_number, "cluster": cluster_uuid, "streams": stream_count, "groups": summary.group_count, "schemas": summary.schema_count, "unseen": inaccessible_stream_count, "events": event_count,
            "new_events": new_event_count, "new_bytes": new_bytes, "lacking": omissions, "incomplete": summary.incomplete_stream_count, "deleted": stream_event_counts_json(&summary.deleted_streams),
            "inconsistent": summary.inconsistencies, "failed_cuts": summary.tenants_with_failed_cuts,
            "deleted_data": deleted_data,
            "lost": summary.streams_with_lost_events, "stale": summary.stale_items.iter().map(|item| item.name).collect::<Vec<_>>(),
            "kept_elsewhere": summary.events_older_than_backup_by_region.iter().map(|(region, entries)| (region, stream_event_counts_json(entries))).collect::<BTreeMap<_, _>>(),
        }))?;
    } else {
        output::print_line(format_args!(
            "backup {backup_number} in {}: {}, {}{}; new: {} ({})",
            location.name(),
            human::format_count_with_noun(stream_count as u64, "stream"),
            human::format_event_count(event_count),
            format_schema_count_suffix(summary.schema_count),
            human::format_event_count(new_event_count),
            human::format_bytes(new_bytes)
        ))?;
    }
    if inaccessible_stream_count > 0 {
        eprintln!(
            "meridian: cannot back up {}: permission denied. For the next backup, use credentials that \
             can read all streams",
            human::format_count_with_noun(inaccessible_stream_count as u64, "stream")
        );
    }
    if summary.incomplete_stream_count > 0 {
        let stream_count = human::format_count_with_noun(summary.incomplete_stream_count as u64, "stream");
        eprintln!(
            "meridian: backup {backup_number} was created but is incomplete: events may be missing from {stream_count}"
        );
    }
    super::print_inconsistencies(&summary.inconsistencies);
    for tenant in &summary.tenants_with_failed_cuts {
        eprintln!(
            "meridian: backup {backup_number} was created, but the cut of tenant {tenant} failed. Check `meridian lag`, and \
             run the command again"
        );
    }
    for stream in &summary.streams_with_lost_events {
        eprintln!(
            "meridian: backup {backup_number} was created, but events of {stream} were deleted before they were backed \
             up. Back up more often, or extend the stream's retention"
        );
    }
    let stale_items = summary.stale_items.iter().filter(|item| item.was_readable || args.fail_if_stale);
    let stale_names: Vec<&str> = stale_items.map(|item| item.name).collect();
    if !stale_names.is_empty() {
        eprintln!(
            "meridian: backup {backup_number} was created, but has only an earlier copy of: {}. Use credentials that \
             can read them",
            stale_names.join(", ")
        );
    }
    let is_incomplete = !stale_names.is_empty()
        || !summary.streams_with_lost_events.is_empty()
        || inaccessible_stream_count > 0
        || summary.incomplete_stream_count > 0;
    Ok(if is_incomplete || !summary.tenants_with_failed_cuts.is_empty() {
        CommandExitCode::CheckFailed
    } else {
        CommandExitCode::Ok
    })
}

/// Names the streams whose deleted events are still in the backups at `place`, and the commands that remove them.
fn print_deleted_data(place: &str, latest_backup_number: u64, deleted_data: &[DeletedData]) {
    if deleted_data.is_empty() {
        return;
    }
    for DeletedData { stream, cause, backup_number } in deleted_data.iter().take(MAX_LISTED_ITEMS) {
        let events = match cause {
            DeletionCause::Trim => "trimmed events of",
            DeletionCause::StreamDeletion => "events of the deleted stream",
        };
        eprintln!("meridian: backup {backup_number} still contains {events} {stream}");
    }
    if deleted_data.len() > MAX_LISTED_ITEMS {
        eprintln!("meridian: and {} more (--json lists all)", deleted_data.len() - MAX_LISTED_ITEMS);
    }
    let place = shell_word(place);
    let full_backup_step = if deleted_data.iter().any(|data| data.backup_number == latest_backup_number) {
        format!("`meridian backup create {place} --full`, then ")
    } else {
        String::new()
    };
    eprintln!(
        "meridian: a restore can bring these events back. To erase them, run {full_backup_step}`meridian backup prune \
         {place} --keep-last 1`, which removes all earlier backups"
    );
}

fn deleted_data_json(deleted_data: &[DeletedData]) -> Vec<Value> {
    let to_json = |data: &DeletedData| {
        let cause = match data.cause {
            DeletionCause::Trim => "trim",
            DeletionCause::StreamDeletion => "stream_deletion",
        };
        json!({ "stream": data.stream, "cause": cause, "backup": data.backup_number })
    };
    deleted_data.iter().map(to_json).collect()
}

/// Warns about data that the user may expect in this backup but that it lacks.
fn print_missing_data_warnings(
    location: &BackupLocation,
    backup_number: u64,
    deleted_streams: &[StreamEventCount],
    retained_in_other_regions: &BTreeMap<String, Vec<StreamEventCount>>,
    unreachable_regions: &[String],
) {
    if backup_number == 1 {
        let name = location.name();
        eprintln!(
            "meridian: this is the first backup in {name}; if you expected earlier backups there, check \
             that the location is correct and mounted"
        );
    }
    if !deleted_streams.is_empty() {
        let previous_backup_number = backup_number - 1;
        eprintln!(
            "meridian: this backup omits streams that were deleted from the cluster: {}. Backup {previous_backup_number} \
             still contains those streams. A stream that was restored or recreated under the same name is \
             backed up as a new stream",
            format_stream_event_counts(deleted_streams)
        );
    }
    for (region, streams) in retained_in_other_regions {
        eprintln!(
            "meridian: region {region} stores events that are not in this backup, in these streams: {}. \
             To include them, create a backup with `--full --region {region}`",
            format_stream_event_counts(streams)
        );
    }
    for region in unreachable_regions {
        eprintln!(
            "meridian: region {region} did not respond, so it may store events that are not in this backup"
        );
    }
}
