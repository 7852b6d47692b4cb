//! `meridian backup create`.

use std::collections::BTreeMap;

use meridian_backup::{BackupSummary, Location, StreamEventCount};
use meridian_terminal::exit::{Exit, Outcome};
use meridian_terminal::{human, output};
use serde_json::json;

use super::{
    LocationOutputArgs, RegionArgs, format_streams, print_missing, progress_printer, streams_json, to_failure,
};

/// `backup create`.
#[derive(Debug, clap::Args)]
pub struct Args {
    #[command(flatten)]
    to: LocationOutputArgs,
    /// Create a full backup instead of an incremental one. A full backup does not depend on earlier backups, so `backup
    /// prune` can delete all of their data.
    #[arg(long)]
    full: bool,
    #[command(flatten)]
    target: RegionArgs,
}

pub async fn run(args: Args) -> Outcome {
    let client = args.target.client(args.to.backups.timeout)?;
    Location::create_dir(&args.to.backups.place).map_err(to_failure)?;
    let location = args.to.backups.location()?;
    let created = meridian_backup::create(
        &location,
        &client,
        args.full,
        args.to.backups.timeout,
        &progress_printer("copied"),
    )
    .await
    .map_err(to_failure)?;
    let BackupSummary {
        number,
        cluster,
        streams,
        inaccessible_streams,
        events,
        new_events,
        new_bytes,
        omissions,
        ..
    } = created;
    print_missing(&omissions);
    print_warnings(
        &location,
        number,
        &created.deleted,
        &created.retained_elsewhere,
        &created.unreachable_regions,
    );
    if args.to.json {
        output::json(&json!({
            "backup": number, "cluster": cluster, "streams": streams, "groups": created.groups, "unseen": inaccessible_streams, "events": events,
            "new_events": new_events, "new_bytes": new_bytes, "lacking": omissions, "incomplete": created.incomplete_streams, "deleted": streams_json(&created.deleted),
            "kept_elsewhere": created.retained_elsewhere.iter().map(|(region, entries)| (region, streams_json(entries))).collect::<BTreeMap<_, _>>(),
        }))?;
    } else {
        output::line(format_args!(
            "backup {number} in {}: {}, {}; new: {} ({})",
            location.name(),
            human::pluralise(streams as u64, "stream"),
            human::events(events),
            human::events(new_events),
            human::bytes(new_bytes)
        ))?;
    }
    if inaccessible_streams > 0 {
        eprintln!(
            "meridian: cannot back up {}: permission denied. For the next backup, use credentials that \
             can read all streams",
            human::pluralise(inaccessible_streams as u64, "stream")
        );
    }
    if created.incomplete_streams > 0 {
        let streams = human::pluralise(created.incomplete_streams as u64, "stream");
        eprintln!(
            "meridian: backup {number} was created but is incomplete: events may be missing from {streams}"
        );
    }
    Ok(if inaccessible_streams > 0 || created.incomplete_streams > 0 { Exit::CheckFailed } else { Exit::Ok })
}

/// Warns about data that the user may expect in this backup but that it lacks.
fn print_warnings(
    location: &Location,
    number: u64,
    deleted: &[StreamEventCount],
    kept_elsewhere: &BTreeMap<String, Vec<StreamEventCount>>,
    unreachable: &[String],
) {
    if number == 1 {
        let name = location.name();
        eprintln!(
            "meridian: this is the first backup in {name}; if you expected earlier backups there, check \
             that the location is correct and mounted"
        );
    }
    if !deleted.is_empty() {
        let previous = number - 1;
        eprintln!(
            "meridian: this backup omits streams that were deleted from the cluster: {}. Backup {previous} \
             still contains those streams",
            format_streams(deleted)
        );
    }
    for (region, streams) in kept_elsewhere {
        eprintln!(
            "meridian: some events in region {region} are not in this backup: {}. To include them, \
             create a backup with `--full --region {region}`",
            format_streams(streams)
        );
    }
    for region in unreachable {
        eprintln!(
            "meridian: cannot check region {region} for events that are not in this backup: the region \
             did not respond"
        );
    }
}
